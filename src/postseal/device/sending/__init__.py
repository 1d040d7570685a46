"""Events, from `Device.send` to the service's acknowledgement.

`outbox` signs and stores each event. A `sync` runs one `sender` for each project, which uploads the events in
`batches` and records the verdicts.
"""
