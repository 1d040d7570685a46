"""Explanations of failed deliveries. Every word is ours, because a receiver's own text can contain secrets."""

from http.client import responses
from typing import Final

from postseal.rules.delivery import ADVICE, Code, EnqueueCode

BY_CODE: Final[dict[str, str]] = ADVICE | {
    Code.DNS_FAILED: "the host name was not found: check the URL, and DNS on the sending machine",
    Code.CONNECT_TIMEOUT: "the connection timed out: check the URL, the network and firewalls",
    Code.CONNECT_FAILED: "the connection failed: check the URL, and whether the receiver is running",
    Code.TLS_FAILED: "the TLS handshake failed: check the receiver's certificate, or set `ca_file` for a private CA",
    Code.STATUS_3XX: "the receiver sent a redirect, which is not followed: change the URL",
    Code.STATUS_4XX: "the receiver refused the request: see its own log",
    Code.STATUS_5XX: "the receiver answered with a server error: see its own log",
    Code.REJECTED: "the device refused the command: see its own log",
    Code.DEFERRED: "the device postponed the command: see its own log",
    Code.INVALID: "the device found the signature, payload or route invalid: see its own log",
    Code.UNTRUSTED: "the device does not trust the signing key: if the key was revoked, send a new command",
    Code.LEASE_EXPIRED: "the worker or the device crashed or hung during the attempt: see its log",
    Code.ATTEMPTS_EXHAUSTED: "the worker or the device crashed or hung during the last attempt: see its log",
    Code.SENDER_FAILED: "the push was interrupted or hit an internal error: see the worker's log",
    EnqueueCode.DESTINATION_UNKNOWN: "the project has no such destination: check its name, or whether it is retired",
    EnqueueCode.DESTINATION_FULL: "the destination's backlog is full: fix the receiver, or raise the limit",
    EnqueueCode.IDEMPOTENCY_CONFLICT: "the idempotency key was used for other content: use a new key",
    EnqueueCode.PAYLOAD_INVALID: "the data does not match its kind: compare it with the kind's schema",
    EnqueueCode.SIGNING_KEY_MISSING: "the worker has no signing key: create one, or copy its file to the worker",
    EnqueueCode.SIGNING_FAILED: "the signing key is unusable: check its file on the worker's machine",
    EnqueueCode.EXPIRED: "the intent expired before a worker signed it: enqueue a new one",
}
BY_STATUS: Final = {
    401: "the receiver did not accept the signature: check its secret and its clock",
    403: "the receiver denied access: check its secret, its clock and its firewall",
    404: "the receiver does not know this path: check the URL",
    405: "the receiver does not accept POST at this path: check the URL",
    413: "the request is too large for the receiver: raise its limit",
    500: "the request arrived, but the receiver's code failed: see its own log",
    502: "a proxy got no valid response from the receiver: check that the receiver is running",
    503: "the receiver is overloaded or down: see its own log",
    504: "a proxy stopped waiting for the receiver: check why the receiver is slow",
}


def explain(code: str, status: int | None = None) -> str:
    """Return the likely cause of a failure, then its fix."""
    return BY_STATUS.get(status or 0) or BY_CODE.get(code, code)


def status_line(status: int) -> str:
    """Format 503 as `HTTP 503 Service Unavailable`."""
    return f"HTTP {status} {responses.get(status, '')}".strip()
