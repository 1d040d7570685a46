"""The audit of limited callers, off the request path."""

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from fleet import Device, as_owner
from postseal.correlation import text
from postseal.database.access import Access
from postseal.errors import Reason, Refusal
from postseal.ingest.commit import Committer
from postseal.ingest.receive import BYTES_PER_EXTRA_PERMIT, MAX_BATCH_LINES, Inbound
from postseal.ingest.store import AuditOnly
from postseal.registry.authentication import RateLimited, Role, caller_key
from postseal.service.compose import running_service
from postseal.settings import Settings
from postseal.wire import ed25519
from postseal.wire.envelope import canonical_json, sign_payload, unwrap, wrap

pytestmark = pytest.mark.anyio


async def test_refusal_counts_are_committed_at_shutdown(access: Access, device: Device):
    """The first refusal is audited immediately under the id that its caller got. The rest share one count."""
    limited: list[RateLimited] = []
    async with running_service(Settings(sync_burst=100, sync_permits_per_s=0.001), access) as service:
        await service.inbox.receive_batch(device.inbound(b"\n".join(device.envelope(n) for n in range(1, 101))))
        for _ in range(8):
            with pytest.raises(RateLimited) as refused:
                await service.inbox.receive(device.inbound(device.envelope(101)))
            limited.append(refused.value)
    with as_owner(access) as owner:
        rows = owner.execute(
            "SELECT occurrences, correlation_id FROM audit_events WHERE reason = 'sync_rate_limited' ORDER BY 1"
        ).fetchall()
    assert [count for count, _ in rows] == [1, 7]
    assert str(rows[0][1]) == text(limited[0].correlation_id)


def count_audited(access: Access, reason: Reason) -> int:
    """How many refusals the audit log has for a reason."""
    with as_owner(access) as owner:
        return sum(
            n for (n,) in owner.execute("SELECT occurrences FROM audit_events WHERE reason = %s", [reason.value])
        )


async def test_refusals_of_the_adapter_are_audited_beyond_the_limit(access: Access, device: Device):
    """A caller could hide its refusals by using up its permits first."""
    async with running_service(Settings(sync_burst=100, sync_permits_per_s=0.001), access) as service:
        for _ in range(105):
            await service.inbox.refuse(device.inbound(b""), Reason.BODY_TOO_LARGE, "")
    assert count_audited(access, Reason.BODY_TOO_LARGE) == 105


async def test_an_audit_event_that_failed_is_tried_again(
    access: Access, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """A full commit queue dropped the event."""
    failed = asyncio.Event()

    async def fail(_self: Committer, entry: AuditOnly) -> Refusal:
        failed.set()
        return Refusal(Reason.UNAVAILABLE, entry.correlation_id, "")

    async with running_service(Settings(), access) as service:
        with monkeypatch.context() as patched:
            patched.setattr(Committer, "audit", fail)
            service.inbox.refusals.count(device.inbound(b"").caller, Reason.NOT_FOUND, bytes(16), action="request")
            await failed.wait()
    assert count_audited(access, Reason.NOT_FOUND) == 1


async def test_a_stop_during_an_outage_logs_how_many_refusals_are_lost(
    access: Access, device: Device, monkeypatch: pytest.MonkeyPatch
):
    async def fail(_self: Committer, entry: AuditOnly) -> Refusal:
        return Refusal(Reason.UNAVAILABLE, entry.correlation_id, "")

    monkeypatch.setattr(Committer, "audit", fail)
    with capture_logs() as logged:
        async with running_service(Settings(), access) as service:
            for _ in range(20):
                service.inbox.refusals.count(device.inbound(b"").caller, Reason.NOT_FOUND, bytes(16), action="request")
    lost = [line for line in logged if line["event"] == "audit_lost"]
    assert sum(line["occurrences"] for line in lost) == 20
    assert {line["tenant"] for line in lost} == {"acme"}


@pytest.mark.parametrize("fault", ["role", "lines", "adapter"])
async def test_a_body_that_is_refused_as_a_whole_costs_its_size(access: Access, device: Device, fault: str):
    """The service reads and hashes it all the same."""
    inbound = device.inbound((b"x" * BYTES_PER_EXTRA_PERMIT + b"\n") * 101)
    if fault == "role":
        inbound = Inbound(replace(inbound.caller, role=Role.CONSUMER, device=None), inbound.body)
    async with running_service(Settings(sync_burst=1_000, sync_permits_per_s=0.001), access) as service:
        if fault == "adapter":
            await service.inbox.refuse(inbound, Reason.BODY_TOO_LARGE, "")
        else:
            await service.inbox.receive_batch(inbound)
        spent = 1_000 - int(service.inbox.limiter.remaining(caller_key(inbound.caller)))
    assert spent == 101 + (1 if fault == "adapter" else MAX_BATCH_LINES)


async def test_a_device_named_like_a_credential_does_not_share_its_limit(access: Access, device: Device):
    """Regression: an operator of one project enrolled such a device, and locked out the tenant's operator."""
    operator = replace(device.inbound(b"").caller, role=Role.OPERATOR, device=None)
    impostor = replace(operator, role=Role.DEVICE, device=operator.credential_id)
    async with running_service(Settings(), access) as service:
        service.authenticator.charge_caller(impostor, 1_000_000)
        service.authenticator.take_permits(operator, 1)
        with pytest.raises(RateLimited):
            service.authenticator.take_permits(impostor, 1)


async def test_envelopes_with_an_unknown_key_cost_more(access: Access, device: Device):
    """Each one needs a query, and costs four times the processor time of a valid envelope."""
    unknown = sign_payload(unwrap(device.envelope(1)).payload, ed25519.generate())
    line = wrap(unknown.payload, unknown.keyid, unknown.signature)
    async with running_service(Settings(sync_burst=100, sync_permits_per_s=0.001), access) as service:
        await service.inbox.receive_batch(device.inbound(b"\n".join([line] * 25)))
        with pytest.raises(RateLimited):
            await service.inbox.receive(device.inbound(device.envelope(1)))


async def test_slow_checks_follow_the_signature_and_cost_permits(
    access: Access, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """A thief without the key made the service encode thousands of slow numbers for a few permits."""
    payload = canonical_json(device.payload(1, data={"kind": "acme.reading", "values": [1e-7] * 500}))
    signed = sign_payload(payload, device.seed)
    encode = Mock(wraps=canonical_json)
    monkeypatch.setattr("postseal.wire.payload.canonical_json", encode)
    async with running_service(Settings(sync_burst=100, sync_permits_per_s=0.001), access) as service:
        forged = await service.inbox.receive(device.inbound(wrap(payload, signed.keyid, bytes(64))))
        assert isinstance(forged, Refusal)
        assert (forged.reason, encode.called) == (Reason.SIGNATURE_INVALID, False)
        monkeypatch.setattr("postseal.ingest.receive.CPU_S_PER_EXTRA_PERMIT", 1e-9)
        await service.inbox.receive(device.inbound(wrap(payload, signed.keyid, signed.signature)))
        assert encode.called
        with pytest.raises(RateLimited):
            await service.inbox.receive(device.inbound(device.envelope(1)))


@pytest.mark.parametrize(("slow_s", "accepted"), [(0, 2), (1000, 4)])
async def test_a_slow_batch_ends_once_its_caller_is_in_debt(
    access: Access, device: Device, monkeypatch: pytest.MonkeyPatch, slow_s: int, accepted: int
):
    """Regression: twelve batches with a slow schema ran for a minute, and most of their debt was forgiven."""
    lines = [device.envelope(sequence) for sequence in range(1, 5)]
    monkeypatch.setattr("postseal.ingest.receive.SLOW_BATCH_S", slow_s)
    monkeypatch.setattr("postseal.ingest.receive.BYTES_PER_EXTRA_PERMIT", len(lines[0]) // 60)
    async with running_service(Settings(sync_burst=100, sync_permits_per_s=0.001), access) as service:
        verdicts = await service.inbox.receive_batch(device.inbound(b"\n".join(lines)))
    assert isinstance(verdicts, list)
    results = [each.reason if isinstance(each, Refusal) else each.outcome for each in verdicts]
    assert results == ["accepted"] * accepted + ["unavailable"] * (4 - accepted)
