"""Requests to the service, through proxies and gateways that may drop them or respond in its place.

`http` makes each request on a `connection`. `responses` decides who responded, and `failover` chooses the next address.
The consumer and the remote command line use these modules too.
"""
