"""A key's last use is recorded with the envelopes, once a minute per key and stream."""

from datetime import datetime
from typing import Any

import psycopg
import pytest

from fleet import Device, add_key, as_owner
from postseal.database.access import Access
from postseal.errors import Outcome, Reason
from postseal.ingest.commit import KEY_USE_INTERVAL_S, RecentKeyUses
from postseal.ingest.store import KeyUse, LookupNames, RetainedRow
from postseal.rules.stream import StreamKey
from postseal.service.compose import Service
from postseal.wire import ed25519

pytestmark = pytest.mark.anyio

DAY_S = 86_400


def uses(access: Access) -> dict[tuple[int, str], tuple[datetime, datetime]]:
    """When each key was last used in each stream, and until when payloads of it are kept."""
    with as_owner(access) as owner:
        rows = owner.execute("SELECT stream, keyid, last_at, kept_until FROM key_uses").fetchall()
    return {(stream, keyid): (last_at, kept_until) for stream, keyid, last_at, kept_until in rows}


async def send(service: Service, device: Device, *sequences: int, **options: Any) -> list[Outcome | Reason]:
    """Send each in a group of its own; outcomes and reasons."""
    verdicts = [await service.inbox.receive(device.inbound(device.envelope(n, **options))) for n in sequences]
    return [getattr(verdict, "outcome", None) or verdict.reason for verdict in verdicts]


def row(keyid: str, stream: int = 1, retention_s: int = DAY_S) -> RetainedRow:
    """A new envelope by a key."""
    names = LookupNames(StreamKey("acme", stream), keyid, b"e" * 16, b"h" * 16)
    return RetainedRow(names, 1, b"i" * 32, b"", b"", retention_s)


async def test_only_the_first_use_is_recorded_immediately(access: Access, service: Service, device: Device) -> None:
    """The record has the envelope's time and expiry."""
    assert await send(service, device, 1) == [Outcome.ACCEPTED]
    [(place, (last_at, kept_until))] = uses(access).items()
    assert place == (device.stream, device.keyid)
    with as_owner(access) as owner:
        found = owner.execute("SELECT accepted_at, expires_at FROM identities JOIN payloads USING (stream, sequence)")
        accepted_at, expires_at = found.fetchone() or (None, None)
        assert abs((last_at - accepted_at).total_seconds()) < 1
        assert abs((kept_until - expires_at).total_seconds()) < 1
        before = owner.execute("SELECT xmin::text, ctid FROM key_uses").fetchall()
        assert await send(service, device, 2, 3) == [Outcome.ACCEPTED] * 2
        assert owner.execute("SELECT xmin::text, ctid FROM key_uses").fetchall() == before


async def test_each_key_is_recorded_separately(access: Access, service: Service, device: Device) -> None:
    """Only new envelopes count as a use."""
    other = ed25519.generate()
    keyid = add_key(access, device, other)
    body = device.envelope(1)
    for _ in range(2):
        await service.inbox.receive(device.inbound(body))
    assert await send(service, device, 1, seed=other) == [Reason.SEQUENCE_CONFLICT]
    assert set(uses(access)) == {(device.stream, device.keyid)}
    assert await send(service, device, 2, seed=other) == [Outcome.ACCEPTED]
    assert set(uses(access)) == {(device.stream, device.keyid), (device.stream, keyid)}


async def test_use_is_recorded_with_the_next_group_after_a_failed_commit(
    access: Access, service: Service, device: Device
) -> None:
    with as_owner(access) as owner:
        owner.execute("ALTER TABLE key_uses ADD CONSTRAINT broken CHECK (last_at IS NULL)")
        assert await send(service, device, 1) == [Reason.UNAVAILABLE]
        assert owner.execute("SELECT count(*) FROM identities").fetchone() == (0,)
        owner.execute("ALTER TABLE key_uses DROP CONSTRAINT broken")
    assert await send(service, device, 1) == [Outcome.ACCEPTED]
    assert set(uses(access)) == {(device.stream, device.keyid)}


async def test_longer_retention_is_recorded_immediately(access: Access, service: Service, device: Device) -> None:
    """A longer retention extends how long the key is kept. A shorter one does not reduce it."""
    await send(service, device, 1)
    [(_, first)] = uses(access).values()
    with as_owner(access) as owner:
        owner.execute("UPDATE projects SET payload_retention = interval '400 days'")
    await send(service, device, 2)
    [(_, longer)] = uses(access).values()
    assert (longer - first).days in (309, 310)
    with as_owner(access) as owner:
        owner.execute("UPDATE projects SET payload_retention = interval '1 day'")
    await send(service, device, 3)
    [(_, after)] = uses(access).values()
    assert after == longer


def test_use_is_due_after_a_minute_or_for_a_longer_retention() -> None:
    now = [0.0]
    noted = RecentKeyUses(lambda: now[0])
    rows = [row("a"), row("a", retention_s=5 * DAY_S), row("a"), row("b"), row("a", stream=2)]
    first = noted.due(rows)
    assert sorted((use.keyid, use.stream, use.retention_s) for use in first) == [
        ("a", 1, 5 * DAY_S),
        ("a", 2, DAY_S),
        ("b", 1, DAY_S),
    ]
    assert noted.due([row("a")]) == [KeyUse("acme", "a", 1, DAY_S)]  # nothing was committed yet
    noted.remember(first)
    assert noted.due([row("a"), row("b"), row("a", stream=2)]) == []
    assert [use.keyid for use in noted.due([row("a"), row("b", retention_s=2 * DAY_S)])] == ["b"]
    now[0] = KEY_USE_INTERVAL_S
    assert [use.keyid for use in noted.due([row("b")])] == ["b"]


async def test_recorded_times_never_decrease(access: Access, service: Service, device: Device) -> None:
    """The clock may be set back, or a second process may write."""
    with as_owner(access) as owner:
        later = "clock_timestamp() + interval '1000 days'"
        owner.execute(
            psycopg.sql.SQL("INSERT INTO key_uses VALUES ('acme', {}, {}, {later}, {later})").format(
                device.keyid, device.stream, later=psycopg.sql.SQL(later)
            )
        )
    before = uses(access)
    await send(service, device, 1)
    assert uses(access) == before
