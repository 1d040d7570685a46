"""A key's last use is recorded with the envelopes, once a minute per key and stream."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg
import pytest

from fleet import Device, add_key, as_owner
from postseal.database.access import Access
from postseal.errors import Outcome, Reason
from postseal.feed.events import FeedReader
from postseal.ingest import commit
from postseal.registry.feed import FeedKey
from postseal.service.compose import Service, running_service
from postseal.settings import Settings
from postseal.wire import ed25519

pytestmark = pytest.mark.anyio


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    now_s = [0.0]
    monkeypatch.setattr(commit, "boot_time", lambda: now_s[0])
    return now_s


@pytest.fixture
async def service(access: Access, clock: list[float]) -> AsyncIterator[Service]:
    """A service with one commit connection, because each connection records uses by itself."""
    async with running_service(Settings(commit_connections=1), access) as service:
        yield service


def uses(access: Access) -> dict[tuple[int, str], tuple[datetime, datetime]]:
    """When each key was last used in each stream, and until when payloads of it are kept."""
    with as_owner(access) as owner:
        rows = owner.execute("SELECT stream, keyid, last_at, kept_until FROM key_uses").fetchall()
    return {(stream, keyid): (last_at, kept_until) for stream, keyid, last_at, kept_until in rows}


async def send(service: Service, device: Device, *sequences: int, **options: Any) -> list[Outcome | Reason]:
    """Send each in a group of its own; outcomes and reasons."""
    verdicts = [await service.inbox.receive(device.inbound(device.envelope(n, **options))) for n in sequences]
    return [getattr(verdict, "outcome", None) or verdict.reason for verdict in verdicts]


async def test_use_is_recorded_once_a_minute(
    access: Access, service: Service, device: Device, clock: list[float]
) -> None:
    """The record has the envelope's time and expiry."""
    assert await send(service, device, 1) == [Outcome.ACCEPTED]
    [(place, (last_at, kept_until))] = uses(access).items()
    assert place == (device.stream, device.keyid)
    with as_owner(access) as owner:
        found = owner.execute("SELECT accepted_at, expires_at FROM identities JOIN payloads USING (stream, sequence)")
        accepted_at, expires_at = found.fetchone() or (None, None)
        assert abs((last_at - accepted_at).total_seconds()) < 30
        assert abs((kept_until - expires_at).total_seconds()) < 30
        before = owner.execute("SELECT xmin::text, ctid FROM key_uses").fetchall()
        assert await send(service, device, 2, 3) == [Outcome.ACCEPTED] * 2
        assert owner.execute("SELECT xmin::text, ctid FROM key_uses").fetchall() == before
    clock[0] = commit.KEY_USE_INTERVAL_S
    await send(service, device, 4)
    assert uses(access)[place][0] > last_at


async def test_a_database_clock_that_is_behind_does_not_shorten_retention(
    access: Access, service: Service, device: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    right = datetime.now(UTC) + timedelta(days=365)
    monkeypatch.setattr("postseal.database.clock.unix_time", right.timestamp)
    assert await send(service, device, 1) == [Outcome.ACCEPTED]
    with as_owner(access) as owner:
        [[first]] = owner.execute("SELECT least(expires_at, kept_until) FROM payloads, key_uses")
    assert first > right + timedelta(days=89)


async def test_a_database_clock_that_is_ahead_does_not_hide_payloads(
    access: Access, service: Service, device: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A consumer would move its cursor past an `expired` item."""
    await send(service, device, 1)
    with as_owner(access) as owner:
        owner.execute("UPDATE payloads SET expires_at = now()")
    monkeypatch.setattr("postseal.database.clock.unix_time", lambda: 0.0)
    page = await FeedReader(service.reads, FeedKey(device.tenant, device.project)).read(0)
    assert [item.type for item in page.items] == ["event"]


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


async def test_use_is_recorded_again_after_a_failover(access: Access, service: Service, device: Device) -> None:
    """Regression: the key could be removed, although it had signed retained payloads."""
    await send(service, device, 1)
    with as_owner(access) as owner:
        owner.execute("DELETE FROM key_uses")
        owner.execute(
            "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity"
            " WHERE datname = current_database() AND usename = 'postseal_ingest'"
        )
    assert await send(service, device, 2) == [Outcome.ACCEPTED]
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
