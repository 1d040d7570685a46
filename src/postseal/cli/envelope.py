"""`postseal envelope`: sign or inspect an envelope, without a database."""

import secrets
import sys
import time
import uuid
from pathlib import Path
from typing import Any

from postseal.cli.output import echo, print_json, print_record
from postseal.cli.parsing import JSON, Between, Parameter, command, flag
from postseal.errors import AdminError, Reason
from postseal.wire import ed25519
from postseal.wire.envelope import MAX_INTEGER, canonical_json, parse_object, sign_payload, unwrap, wrap
from postseal.wire.payload import parse_payload


@command(
    "envelope seal",
    Parameter("tenant", "The tenant."),
    Parameter("project", "The project."),
    Parameter("device", "The device; with --delivery, the destination."),
    Parameter("sequence", "The stream's next sequence.", type=Between(1, MAX_INTEGER)),
    Parameter("--key", "The private key, PKCS#8 PEM.", metavar="FILE", type=Path, required=True),
    Parameter("--data", "The event's data; by default a heartbeat.", metavar="JSON"),
    Parameter("--event-id", "Default: random.", metavar="UUID"),
    Parameter("--idempotency-key", "Default: random.", metavar="KEY"),
    flag("--delivery", "Sign a delivery. The key must be one of the tenant's signing keys."),
)
def seal(
    *,
    tenant: str,
    project: str,
    device: str,
    sequence: int,
    key: Path,
    data: str | None,
    event_id: str | None,
    idempotency_key: str | None,
    delivery: bool,
) -> None:
    """Sign an event or a delivery and print its envelope."""
    try:
        seed = ed25519.seed_from_pem(key.read_bytes())
    except ValueError:
        raise AdminError(Reason.REQUEST_INVALID, f"{key} is not an Ed25519 private key in PKCS#8 PEM") from None
    parties = {"producer": "controlplane", "audience": device} if delivery else {"producer": device}
    payload = {
        "protocol": "controlplane/v1",
        "schemaVersion": 1,
        "route": {"tenant": tenant, "project": project, **parties},
        "eventId": str(uuid.uuid4()) if event_id is None else event_id,
        "idempotencyKey": secrets.token_hex(16) if idempotency_key is None else idempotency_key,
        "sequence": sequence,
        "issuedAtMs": time.time_ns() // 1_000_000,
        "data": _heartbeat() if data is None else _parse_data(data),
    }
    try:
        envelope = sign_payload(canonical_json(payload), seed)
    except ValueError as error:
        raise AdminError(Reason.REQUEST_INVALID, f"The payload cannot be signed: {error}") from None
    echo(wrap(envelope.payload, envelope.keyid, envelope.signature).decode())


@command("envelope open", Parameter("file", "Default: standard input.", nargs="?", type=Path), JSON)
def open_envelope(*, file: Path | None, as_json: bool) -> None:
    """Print an envelope without verifying its signature."""
    body = (sys.stdin.buffer.read() if file is None else file.read_bytes()).rstrip(b"\n")
    envelope = unwrap(body)
    shown = {
        "eventIdentity": envelope.identity.hex(),
        "keyid": envelope.keyid,
        "payload": parse_payload(envelope.payload).members,
    }
    if as_json:
        print_json(shown)
    else:
        print_record(shown)


def _parse_data(data: str) -> dict[str, Any]:
    try:
        return parse_object(data)
    except ValueError, RecursionError:
        raise AdminError(Reason.REQUEST_INVALID, "--data must be one JSON object without repeated members") from None


def _heartbeat() -> dict[str, Any]:
    uptime_ms = time.monotonic_ns() // 1_000_000
    return {"kind": "heartbeat", "bootId": str(uuid.uuid4()), "uptimeMs": uptime_ms, "queueDepth": 0}
