"""Custom event kinds, from the schema file to the database."""

import asyncio
import gc
import json
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from fleet import Device, as_owner, enrol, local_operator, stored
from postseal.database.access import Access
from postseal.errors import AdminError, Outcome, Reason, Receipt, Refusal, StartupError
from postseal.registry.kind_schemas import infer_schema, kinds_of
from postseal.registry.kinds import KindName, NewKind, TenantKinds, put_kind, remove_kind
from postseal.service.compose import running_service
from postseal.settings import Settings
from postseal.wire.payload import Kind

pytestmark = pytest.mark.anyio

SCHEMA: dict[str, Any] = {
    "$schema": "https://json-schema.org/draft/2020-12/schema",
    "type": "object",
    "additionalProperties": False,
    "required": ["kind", "note"],
    "properties": {"kind": {"const": "acme.note"}, "note": {"type": "string", "maxLength": 9}},
}
GOOD = {"kind": "acme.note", "note": "\u00fcber\n"}


def kinds_dir(folder: Path, schema: dict[str, Any]) -> Settings:
    """Settings with a directory that defines one kind."""
    (folder / "acme.note.json").write_text(json.dumps(schema))
    return Settings(kinds_dir=str(folder))


async def test_custom_kind_is_validated_and_stored(access: Access, device: Device, tmp_path: Path):
    """Valid data is accepted and kept; data that its schema refuses is `payload_invalid` and audited."""
    async with running_service(kinds_dir(tmp_path, SCHEMA), access) as service:
        good = await service.inbox.receive(device.inbound(device.envelope(1, data=GOOD)))
        bad = await service.inbox.receive(device.inbound(device.envelope(2, data=GOOD | {"note": "0123456789"})))
        built_in = await service.inbox.receive(device.inbound(device.envelope(2)))
        assert list(service.kinds) == ["acme.note"]
    assert isinstance(good, Receipt)
    assert good.outcome is Outcome.ACCEPTED
    assert isinstance(bad, Refusal)
    assert bad.reason == Reason.PAYLOAD_INVALID
    assert bad.detail.startswith("$.data.note is invalid: ")
    assert isinstance(built_in, Receipt)
    kept = stored(access, device)
    assert kept.payloads == {1, 2}
    assert ("refused", "payload_invalid") in kept.audits


async def test_open_schema_prevents_startup_and_its_location_is_reported(access: Access, tmp_path: Path):
    settings = kinds_dir(tmp_path, SCHEMA | {"additionalProperties": True})
    with pytest.raises(StartupError, match=r"^kind schema acme\.note\.json, at #/additionalProperties: "):
        async with running_service(settings, access):
            pass


async def test_a_running_service_follows_changes_of_a_tenants_kind(access: Access, device: Device):
    now_s = 0.0
    stranger = enrol(access, tenant="other")
    async with running_service(Settings(), access) as service:
        service.inbox._tenant_kinds = TenantKinds(lambda: now_s)
        operator = local_operator(service.admin, device.tenant)

        async def send(sender: Device, sequence: int) -> str:
            verdict = await service.inbox.receive(sender.inbound(sender.envelope(sequence, data=GOOD)))
            return verdict.outcome if isinstance(verdict, Receipt) else verdict.reason

        assert await send(device, 1) == "kind_unknown"
        await put_kind(operator, NewKind(SCHEMA))
        assert [await send(device, 1), await send(stranger, 1)] == ["accepted", "kind_unknown"]
        await put_kind(operator, NewKind(infer_schema([GOOD | {"note": 1}])))
        now_s += 4
        assert await send(device, 2) == "payload_invalid"
        await remove_kind(operator, KindName("acme.note"))
        now_s += 4
        assert await send(device, 2) == "kind_unknown"


async def test_a_widened_kind_applies_at_once(access: Access, device: Device):
    """Regression: a retry right after `kind put` met the cached schema, and the events stayed rejected."""
    longer = GOOD | {"note": "x" * 10}
    async with running_service(Settings(), access) as service:
        kinds = service.inbox._tenant_kinds = TenantKinds(lambda: 0.0)
        operator = local_operator(service.admin, device.tenant)

        async def send(*data: dict[str, str]) -> list[str]:
            lines = [device.envelope(number, data=each) for number, each in enumerate(data, 1)]
            verdicts = await service.inbox.receive_batch(device.inbound(b"\n".join(lines)))
            assert isinstance(verdicts, list)
            return [each.outcome if isinstance(each, Receipt) else each.reason for each in verdicts]

        await put_kind(operator, NewKind(SCHEMA))
        with patch.object(kinds, "read", wraps=kinds.read) as read:
            assert [await send(longer, longer, longer) for _ in range(2)] == [["payload_invalid"] * 3] * 2
            assert read.call_count == 2  # One query for each request.
        await put_kind(operator, NewKind(infer_schema([longer])))
        assert await send(longer) == ["accepted"]


def test_a_slow_schema_in_a_file_causes_a_warning(tmp_path: Path):
    numbers = {"type": "array", "maxItems": 15, "uniqueItems": True, "items": {"type": "number"}}
    with capture_logs() as logged:
        kinds_of(kinds_dir(tmp_path, SCHEMA))
        kinds = kinds_of(kinds_dir(tmp_path, SCHEMA | {"properties": SCHEMA["properties"] | {"note": numbers}}))
    assert not kinds["acme.note"].is_fast
    assert [(line["event"], line["kind"]) for line in logged] == [("kind_too_slow", "acme.note")]


@pytest.mark.parametrize("reason", [Reason.PAYLOAD_INVALID, Reason.KIND_UNKNOWN])
async def test_a_repeat_is_a_duplicate_after_its_kind_has_changed(
    access: Access, device: Device, tmp_path: Path, reason: Reason
):
    """Regression: after a lost acknowledgement, the stored event was rejected, and an operator sent it again."""
    first, other = (device.envelope(1, data=GOOD | {"note": note}) for note in "ab")
    async with running_service(kinds_dir(tmp_path, SCHEMA), access) as service:
        await service.inbox.receive(device.inbound(first))
    narrowed = kinds_dir(tmp_path, infer_schema([GOOD | {"note": 1}]))
    async with running_service(narrowed if reason is Reason.PAYLOAD_INVALID else Settings(), access) as service:
        verdicts = [await service.inbox.receive(device.inbound(each)) for each in (first, other)]
    assert [each.outcome if isinstance(each, Receipt) else each.reason for each in verdicts] == ["duplicate", reason]


def large_kind(name: str) -> NewKind:
    """A kind whose estimated size is between a seventh and a sixth of a tenant's limit."""
    note = {"anyOf": [{"type": "string", "pattern": "^a{42}$"}] * 40}
    return NewKind(SCHEMA | {"properties": {"kind": {"const": name}, "note": note}})


async def test_a_tenants_kinds_have_a_total_size(access: Access, device: Device):
    async with running_service(Settings(), access) as service:
        operator = local_operator(service.admin, device.tenant)
        for number in (*range(6), 0):
            await put_kind(operator, large_kind(f"large.k{number}"))
        with pytest.raises(AdminError, match=r"memory.* The largest kinds are large\.k"):
            await put_kind(operator, large_kind("large.k6"))


async def test_other_tenants_run_while_the_total_size_is_estimated(
    access: Access, device: Device, monkeypatch: pytest.MonkeyPatch
):
    async with running_service(Settings(), access) as service:
        for number in range(3):
            monkeypatch.setattr("postseal.registry.kinds.pause_if_busy", pause := AsyncMock())
            await put_kind(
                local_operator(service.admin, device.tenant), NewKind(infer_schema([{"kind": f"a.k{number}"}]))
            )
            assert [call.args for call in pause.await_args_list] == [(device.tenant,)] * (number + 1)


async def test_removed_kinds_do_not_pile_up_in_memory(access: Access, device: Device):
    async with running_service(Settings(), access) as service:
        operator = local_operator(service.admin, device.tenant)
        for number in range(8):
            name = f"removed.k{number}"
            await put_kind(operator, large_kind(name))
            read = partial(service.inbox._tenant_kinds.read, tenant=device.tenant, names=[name])
            assert await service.inbox._database.transact(read, tenant=device.tenant)
            await remove_kind(operator, KindName(name))
        assert sum(type(each) is Kind and each.name.startswith("removed.") for each in gc.get_objects()) <= 6


async def test_groups_of_large_payloads_are_bounded_in_bytes(access: Access, device: Device, tmp_path: Path):
    data = GOOD | {"note": "x" * 261_000}
    settings = replace(kinds_dir(tmp_path, infer_schema([data])), max_payload_bytes=262_144)
    async with running_service(settings, access) as service:
        entries = [
            await service.inbox._check(device.inbound(b"").caller, device.envelope(n, data=data), {})
            for n in range(1, 18)
        ]
        await asyncio.gather(*(service.committer.commit([entry]) for entry in entries))
    with as_owner(access) as owner:
        groups = owner.execute("SELECT count(*) FROM payloads GROUP BY xmin::text ORDER BY 1").fetchall()
    assert groups == [(1,), (8,), (8,)]
