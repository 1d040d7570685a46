"""Commands, from the claim to the settlement.

`receive` takes commands through `claims`. `dispatch` verifies each command with the keys in `trust`, and calls the
handler. `results` stores the answer as an event, and only then does `settlements` report the verdict.
"""
