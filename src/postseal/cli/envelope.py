"""`postseal envelope`: sign or inspect an envelope, without a database."""

import secrets
import sys
import time
import uuid
from pathlib import Path
from typing import Annotated, Any

from typer import Argument, Option, Typer

from postseal.cli.output import echo, one_line_errors, print_json, print_record
from postseal.errors import AdminError, Reason
from postseal.wire import ed25519
from postseal.wire.envelope import canonical_json, parse_object, sign_payload, unwrap, wrap
from postseal.wire.payload import parse_payload

app = Typer()


@app.command()
@one_line_errors()
def seal(
    tenant: Annotated[str, Argument(metavar="TENANT", description="The tenant.")],
    project: Annotated[str, Argument(metavar="PROJECT", description="The project.")],
    device: Annotated[str, Argument(metavar="DEVICE", description="The device; with --delivery, the destination.")],
    sequence: Annotated[int, Argument(ge=1, metavar="SEQUENCE", description="The stream's next sequence.")],
    *,
    key: Annotated[Path, Option(metavar="FILE", description="The private key, PKCS#8 PEM.", show_default=False)],
    data: Annotated[str | None, Option(metavar="JSON", description="The event's data; by default a heartbeat.")] = None,
    event_id: Annotated[str | None, Option(metavar="UUID", description="Default: random.")] = None,
    idempotency_key: Annotated[str | None, Option(metavar="KEY", description="Default: random.")] = None,
    delivery: Annotated[
        bool, Option("--delivery", description="Sign a delivery. The key must be one of the tenant's signing keys.")
    ] = False,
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


@app.command("open")
@one_line_errors()
def open_envelope(
    file: Annotated[Path | None, Argument(metavar="[FILE]", description="Default: standard input.")] = None,
    *,
    as_json: Annotated[bool, Option("--json", description="Print JSON.")] = False,
) -> None:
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
