"""No credential, signature, payload or password appears in audit events, logs, errors or reprs.

Each outcome and reason is triggered with marker strings. The test then searches audit rows, the most verbose logs, the
server log, errors and reprs for the markers.
"""

# Clears the service's caches and rate limits:
# pyright: reportPrivateUsage=false

import base64
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import structlog
from psycopg.conninfo import conninfo_to_dict

from fleet import PEER, Device, as_owner, issue
from postseal import logs
from postseal.database.access import Access
from postseal.database.migrate import read_passwords
from postseal.errors import REASONS_OF_ENVELOPES, Outcome, Reason, Refused, Verdict
from postseal.ingest import store
from postseal.ingest.commit import Committer
from postseal.ingest.receive import Inbound
from postseal.ingest.store import Entry
from postseal.service.compose import Service
from postseal.wire import ed25519
from postseal.wire.envelope import unwrap, wrap
from postseal.wire.proofs import PlainCredential, generate_credential

pytestmark = pytest.mark.anyio

FREE_TEXT = "canary-in-the-payload"
CANARY_KEY = "canary-idempotency-key"
CANARY_BOOT = "deadbeef-dead-4ead-8ead-deadbeefcafe"
BEYOND = 5000
POISON = 77


@pytest.fixture
def debug_log(capfd: pytest.CaptureFixture[str]) -> Iterator[pytest.CaptureFixture[str]]:
    """Send all logging, including that of libraries, to the captured stderr."""
    root = logging.getLogger()
    before, level, configured = root.handlers[:], root.level, structlog.get_config()
    logs.configure("debug")
    yield capfd
    root.handlers[:] = before
    root.setLevel(level)
    structlog.configure(**configured)


class Witnessed:
    """Records the repr of everything submitted for commit."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.seen: list[str] = []
        self.bodies: list[bytes] = []
        commit, close = Committer.commit, store.commit_group

        async def noting_commit(committer: Committer, entries: list[Entry]) -> list[Verdict]:
            self.seen.append(repr(entries))
            return await commit(committer, entries)

        async def noting_close(*args: Any) -> None:
            self.seen.append(repr(args[2:]))
            await close(*args)

        monkeypatch.setattr(Committer, "commit", noting_commit)
        monkeypatch.setattr("postseal.ingest.commit.commit_group", noting_close)

    async def send(self, service: Service, credential: str, body: bytes) -> str:
        """Send one envelope; returns its outcome or reason."""
        self.bodies.append(body)
        try:
            inbound = Inbound(await service.authenticator.identify(PEER, credential), body)
            self.seen.append(repr(inbound))
            verdict = await service.inbox.receive(inbound)
        except Refused as refused:
            self.seen += [str(refused), repr(refused), repr(refused.__cause__), repr(refused.__context__)]
            return refused.reason
        self.seen.append(repr(verdict))
        return getattr(verdict, "outcome", None) or verdict.reason  # type: ignore[union-attr]  # one of two


async def test_no_secret_is_ever_shown(
    access: Access,
    service: Service,
    device: Device,
    debug_log: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
):
    """After every outcome and every reason that an envelope can meet, and a write that fails with its row."""
    witnessed = Witnessed(monkeypatch)
    stranger, operator = generate_credential(), issue(access, "acme", None, ["apollo"], role="operator")
    results = await _everything(access, service, device, witnessed, stranger, operator)
    of_the_adapter = {Reason.BODY_TOO_LARGE, Reason.REQUEST_TIMEOUT, Reason.UNSUPPORTED_MEDIA_TYPE}
    expected = set(REASONS_OF_ENVELOPES) - of_the_adapter
    assert results == expected | set(Outcome)

    with as_owner(access) as owner:
        audit = owner.execute("SELECT audit_events::text FROM audit_events").fetchall()
    shown = {
        "audit": "\n".join(row for (row,) in audit),
        "log": debug_log.readouterr().err,
        "repr or error": "\n".join([*witnessed.seen, repr(service), repr(device), repr(stranger)]),
        "server log": _server_log(access),
    }
    assert "group_failed" in shown["log"]
    for place, text in shown.items():
        for kind, canary in _canaries(access, device, witnessed.bodies, stranger, operator):
            assert canary not in text, f"a {kind} stands in the {place}"


async def _everything(
    access: Access,
    service: Service,
    device: Device,
    witnessed: Witnessed,
    stranger: PlainCredential,
    operator: PlainCredential,
) -> set[str]:
    results: set[str] = set()
    token, canaries = device.token.reveal(), dict[str, Any](data=_data(), idempotencyKey=CANARY_KEY)

    async def send(body: bytes, credential: str = token) -> None:
        results.add(await witnessed.send(service, credential, body))

    first = device.payload(1, **canaries)
    envelope = device.envelope(1, **first)
    for body in (envelope, envelope, device.envelope(3), device.envelope(2), device.envelope(9)):
        await send(body)
    await send(device.envelope(4, eventId=first["eventId"], data=_data()))
    await send(device.envelope(4, idempotencyKey=CANARY_KEY))
    await send(device.envelope(3))
    await send(device.envelope(BEYOND))
    await send(device.envelope(4, schemaVersion=FREE_TEXT))
    await send(device.envelope(4, data={"kind": FREE_TEXT}))
    await send(device.envelope(4, data=_data() | {"bootId": FREE_TEXT}))
    await send(device.envelope(4, sequence=FREE_TEXT))
    await send(device.envelope(4, route={"tenant": FREE_TEXT, "project": FREE_TEXT, "producer": FREE_TEXT}))
    await send(FREE_TEXT.encode())
    await send(device.envelope(4, seed=ed25519.generate()))
    sealed = unwrap(device.envelope(4))
    await send(wrap(sealed.payload, sealed.keyid, ed25519.sign(bytes(32), b"other")))
    await send(device.envelope(4), stranger.reveal())
    await send(device.envelope(4), operator.reveal())
    with as_owner(access) as owner:
        owner.execute(f"ALTER TABLE payloads ADD CHECK (sequence <> {POISON}) NOT VALID".encode())
        await send(device.envelope(POISON, data=_data()))
        owner.execute("UPDATE streams SET floor = 3")
        await send(device.envelope(2))
        for state in ("revoked", "verify-only"):
            owner.execute("UPDATE keys SET state = %s", [state])
            await send(device.envelope(4))
        owner.execute("UPDATE streams SET retired = true")
        await send(device.envelope(4))
    for limiter, key, credential in (
        (service.inbox.limiter, "acme/owner-1/device/device-01", token),
        (service.authenticator.limiter, PEER, stranger.reveal()),
    ):
        limiter.charge(key, 1000 * limiter.rate.burst)
        await send(envelope, credential)
    return results


def _data() -> dict[str, Any]:
    return {"kind": "heartbeat", "bootId": CANARY_BOOT, "uptimeMs": 1, "queueDepth": 1}


def _canaries(
    access: Access, device: Device, bodies: list[bytes], stranger: PlainCredential, operator: PlainCredential
) -> Iterator[tuple[str, str]]:
    for token in (device.token, stranger, operator):
        yield "credential", token.reveal()[36:]
    for password in read_passwords(access.passfile).values():
        yield "password", password
    yield "private key", device.seed.hex()
    for text in (FREE_TEXT, CANARY_KEY, CANARY_BOOT):
        yield from _spellings("payload", text.encode())
    for body in bodies:
        if body.startswith(b"{"):
            envelope = unwrap(body)
            yield from _spellings("signature", envelope.signature)
            yield from _spellings("payload", envelope.payload[:60])


def _spellings(kind: str, secret: bytes) -> Iterator[tuple[str, str]]:
    yield kind, secret.decode("latin-1")
    yield kind, secret.hex()
    yield kind, base64.b64encode(secret).decode().rstrip("=")[:-1]
    yield kind, repr(secret)[2:-1]


def _server_log(access: Access) -> str:
    passfile = conninfo_to_dict(access.owner)["passfile"]
    assert isinstance(passfile, str)
    return (Path(passfile).parent / "log" / "postgres.log").read_text("utf-8", errors="replace")
