"""The database's clock is set back, or differs from this machine's."""

import asyncio
import math
import time
from collections import OrderedDict
from datetime import timedelta
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from fleet import as_owner
from orders import empty, new_recipient, settled, transact
from postseal.database import clock
from postseal.database.access import Access, WriteGate
from postseal.database.pool import Database, Part
from postseal.database.transaction import Connection
from postseal.delivery import failover
from postseal.delivery.failover import START, ClockScan, begin_timeline, check_clock, watched_database
from postseal.delivery.pending import find_expired
from postseal.delivery.queue import Mode
from postseal.delivery.sweep import composed_sweep
from postseal.errors import AdminError
from postseal.recovery.archive import Folder, archive
from postseal.rules.delivery import Code, Verdict
from postseal.settings import Settings
from until import until_async


def set_back(access: Access) -> None:
    """Simulate setting the clock back an hour by moving stored times forward."""
    with as_owner(access) as owner:
        owner.execute("UPDATE queue SET due_at = due_at + interval '1 hour'")
        owner.execute("UPDATE intents SET due_at = due_at + interval '1 hour'")
        owner.execute("UPDATE destination_health SET paused_until = clock_timestamp() + interval '1 hour'")
        owner.execute("UPDATE timelines SET seen_at = clock_timestamp() + interval '1 hour'")


def check(access: Access, scan: ClockScan = START) -> ClockScan:
    """Run one step of the clock adjustment."""
    return transact(access, lambda c: check_clock(c, scan, lease_s=60))


def shift_own_clock(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Move this machine's clock, but not the database's."""
    monkeypatch.setattr(clock, "unix_time", lambda: time.time() + seconds)


def waits(access: Access, table: str = "queue") -> list[float]:
    """For how many seconds each delivery or intent still waits."""
    statement = f"SELECT date_part('epoch', due_at) - date_part('epoch', clock_timestamp()) FROM {table}"  # noqa: S608
    with as_owner(access) as owner:
        return [wait_s for (wait_s,) in owner.execute(statement.encode())]


def serve_until_due(access: Access) -> None:
    """Watch the database as `serve` does, until all deliveries are due."""

    async def serve() -> None:
        async with (
            Database(access.of(Part.DELIVERY), prepare=True, size=1) as database,
            watched_database(database, WriteGate(None), lease_s=60),
        ):
            await until_async(lambda: max(waits(access)) <= 0)

    asyncio.run(serve())


@pytest.mark.parametrize("cause", ["correction", "failover"])
def test_setting_the_clock_back_delays_nothing(access: Access, cause: str) -> None:
    """Due times and leases are adjusted once, however many processes check the clock."""
    orders = new_recipient(access)
    orders.publish(3)
    orders.settle(settled(orders.lease(fresh=1), Verdict.RETRY, Code.STATUS_5XX, delay_s=5))
    orders.lease(fresh=1, retries=0)
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO intents (tenant, project, destination, idempotency_key, data, code, due_at) VALUES "
            "('acme', 'apollo', 'orders', 'new-intent', '{}', NULL, clock_timestamp()), "
            "('acme', 'apollo', 'orders', 'refused-intent', '{}', 'destination_full', clock_timestamp()), "
            "('acme', 'apollo', 'orders', 'given-up-intent', '{}', 'expired', 'infinity')"
        )
    set_back(access)
    if cause == "failover":
        transact(access, begin_timeline)
    with capture_logs() as logs:
        scan = check(access)
        assert check(access, check(access, scan)) == START
    assert [line["event"] for line in logs] == ["database_clock_set_back"]
    new_s, retry_s, leased_s = sorted(waits(access))
    assert new_s <= 0
    assert retry_s <= 5
    assert 5 < leased_s <= 60
    new_s, refused_s, given_up_s = sorted(waits(access, "intents"))
    assert new_s <= 0
    assert refused_s <= 300
    assert given_up_s == math.inf
    assert orders.rows("paused_until", "destination_health", "stream") == [(None,)]


def test_a_large_backlog_is_adjusted_in_batches(shared_access: Access) -> None:
    """Each batch fits in the statement timeout, waits for no lock and blocks no other session."""
    empty(shared_access)
    orders = new_recipient(shared_access, max_pending=10_000)
    orders.publish(2)
    with as_owner(shared_access) as owner:
        owner.execute(
            "INSERT INTO queue (tenant, stream, sequence, mode, due_at, attempt_limit) "
            "SELECT tenant, stream, g, mode, due_at, 1 FROM queue, generate_series(3, 2500) g WHERE sequence = 1"
        )
    set_back(shared_access)
    with as_owner(shared_access) as other, other.transaction():
        other.execute("SELECT FROM queue WHERE sequence = 1 FOR UPDATE")
        scan, late = START, []
        while (scan := check(shared_access, scan)) != START:
            late.append(sum(wait_s > 0 for wait_s in waits(shared_access)))
    assert late == [1501, 501, 1]

    serve_until_due(shared_access)


def test_a_locked_destination_is_skipped_until_the_next_check(shared_access: Access) -> None:
    empty(shared_access)
    orders = new_recipient(shared_access)
    set_back(shared_access)
    with as_owner(shared_access) as other, other.transaction():
        other.execute("SELECT FROM destination_health FOR UPDATE")
        assert check(shared_access) == START
    assert check(shared_access) == START
    assert orders.rows("paused_until", "destination_health", "stream") == [(None,)]


@pytest.mark.parametrize("mode", ["push", "pull"])
def test_an_impossible_time_reveals_a_jump_that_no_process_saw(shared_access: Access, mode: Mode) -> None:
    """A delivery that was enqueued during a brief jump of 30 days waited for 30 days."""
    empty(shared_access)
    orders = new_recipient(shared_access, mode=mode)
    orders.publish()
    orders.as_owner(
        "INSERT INTO intents (tenant, project, destination, idempotency_key, data, code) "
        "VALUES ('acme', 'apollo', 'orders', 'refused-intent', '{}', 'destination_full')"
    )
    longest_waits_s = {
        "queue SET stage = 'fresh', due_at": 5,
        "queue SET stage = 'retry', due_at": 3600,
        "queue SET stage = 'leased', token = gen_random_uuid(), due_at": 3600,
        "intents SET due_at": 300,
        "destination_health SET paused_until": 3600,
    }
    is_set_back = "SELECT seen_at > now() + interval '10 seconds' FROM timelines ORDER BY timeline DESC LIMIT 1"

    async def infer(connection: Connection) -> bool:
        assert await failover.infer_clock(connection, ("", 0)) == ("", 0)
        return await (await connection.execute(is_set_back)).fetchone() == (True,)

    for column, wait_s in longest_waits_s.items():
        orders.as_owner(f"UPDATE {column} = now() + interval '{wait_s} seconds'")
        assert not transact(shared_access, infer), column
        orders.as_owner(f"UPDATE {column} = now() + interval '{wait_s + 600} seconds'")
        assert transact(shared_access, infer), column
        assert check(shared_access, check(shared_access)) == START
    assert not transact(shared_access, infer)


def test_serve_searches_all_destinations_for_impossible_times(
    shared_access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    empty(shared_access)
    monkeypatch.setattr(failover, "DESTINATIONS_PER_CHECK", 1)
    monkeypatch.setattr(failover, "CHECK_EVERY_S", 0.01)
    new_recipient(shared_access, "idle")
    orders = new_recipient(shared_access)
    orders.publish()
    orders.as_owner("UPDATE queue SET due_at = now() + interval '30 days'")
    serve_until_due(shared_access)


def test_a_success_in_the_future_does_not_excuse_throttling(shared_access: Access) -> None:
    empty(shared_access)
    orders = new_recipient(shared_access)
    orders.publish()
    orders.as_owner("UPDATE destination_health SET last_success_at = now() + interval '1 day'")
    orders.settle(settled(orders.lease(), Verdict.RELEASE, Code.RATE_LIMITED))
    assert orders.rows("failing_since IS NOT NULL", "destination_health", "stream") == [(True,)]


def test_clock_skew_is_logged_once_an_hour_with_its_size(
    shared_access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    empty(shared_access)
    new_recipient(shared_access).publish()
    real, now_s = time.time, 0
    monkeypatch.setattr(failover._skew_throttle._logged, "_values", OrderedDict())
    monkeypatch.setattr(failover._skew_throttle._logged, "_clock", lambda: now_s)
    monkeypatch.setattr(failover.time, "time", lambda: real() - 600)
    with capture_logs() as logs:
        check(shared_access)
        check(shared_access)
        now_s = 3_600
        check(shared_access)
    assert [line["database_ahead_s"] for line in logs if line["event"] == "clocks_differ"] == [600, 600]


@pytest.mark.parametrize("wrong", ["ahead of", "behind", "jumped forward"])
def test_the_sweep_waits_for_a_wrong_clock(shared_access: Access, monkeypatch: pytest.MonkeyPatch, wrong: str) -> None:
    """A database clock that was 100 days ahead deleted all payloads."""
    empty(shared_access)
    orders = new_recipient(shared_access)
    orders.kill()
    orders.as_owner("UPDATE payloads SET expires_at = now()")
    orders.as_owner("UPDATE settlements SET has_expiry = true")

    async def sweep() -> int:
        async with composed_sweep(Settings(), shared_access) as sweeper:
            shift_own_clock(monkeypatch, {"ahead of": -7200, "behind": 7200}.get(wrong, 0))
            if wrong == "jumped forward":  # Both clocks agree, but the process started in another time.
                monkeypatch.setattr(clock, "_BOOTED_S", time.time() - clock.boot_time() - 7200)
            with pytest.raises(AdminError, match=wrong):
                await sweeper.once()
        monkeypatch.undo()
        async with composed_sweep(Settings(), shared_access) as sweeper:
            return (await sweeper.once()).swept

    assert asyncio.run(sweep()) == 1


def test_expiry_and_archiving_wait_for_a_wrong_clock(
    shared_access: Access, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    empty(shared_access)
    orders = new_recipient(shared_access)
    orders.publish()
    orders.as_owner("UPDATE queue SET expires_at = now()")
    shift_own_clock(monkeypatch, -7200)
    with pytest.raises(AdminError, match="synchronise both clocks"):
        transact(shared_access, find_expired)
    with pytest.raises(AdminError, match="synchronise both clocks"):
        asyncio.run(archive(shared_access, Folder(tmp_path), timedelta(days=1), "operator"))
