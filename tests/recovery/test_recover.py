"""`recover` releases expired leases and reports gaps."""

import asyncio
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import psycopg
import pytest
import structlog

from fleet import as_owner, enrol
from healthy import Healthy, dump
from outgoing import delivery_request
from postseal.database.access import Access, Reaper
from postseal.database.pool import Database, Part, connect
from postseal.delivery.enqueue import Enqueued, Outbox
from postseal.delivery.failover import SKIP_LOST
from postseal.delivery.queue import ClaimLimit, Settlement, claim, settle
from postseal.delivery.schedule import START, find_due
from postseal.delivery.sweep import composed_sweep
from postseal.ingest.receive import Inbound
from postseal.recovery.recover import Recovery, recover
from postseal.recovery.verify import verify
from postseal.registry.signing_keys import PemFolder
from postseal.rules.delivery import Verdict
from postseal.service.compose import running_service
from postseal.settings import Settings
from postseal.wire.payload import NO_KINDS
from until import until

ACCOUNT = "os:operator"


def recovered(access: Access, *, since: datetime | None = None, skip: bool = False, writes: bool = True) -> Recovery:
    """Run a recovery and return its report."""

    async def flow() -> Recovery:
        async with Database(access.of(Part.DELIVERY), prepare=True, size=1) as delivery:
            return await recover(access.of(Part.ADMIN), delivery, ACCOUNT, since=since, skip=skip, writes=writes)

    return asyncio.run(flow())


def queue_of(access: Access) -> dict[tuple[str, int, int], tuple[object, ...]]:
    """Stage, attempt, limit, whether there is a token, and code, by place."""
    with as_owner(access) as owner:
        rows = owner.execute(
            "SELECT tenant, stream, sequence, stage, attempt, attempt_limit, token IS NOT NULL, code, mode FROM queue"
        ).fetchall()
    return {(tenant, stream, sequence): tuple(row) for tenant, stream, sequence, *row in rows}


def test_expired_leases_are_released_without_costing_an_attempt(healthy: Healthy, copy: Access):
    before, orders = dump(copy), healthy.orders.stream
    queue = queue_of(copy)
    assert recovered(copy).released == 2
    five, six = ("acme", orders, 5), ("acme", orders, 6)
    assert (queue[five], queue[six]) == (("leased", 1, 8, True, None, "push"), ("leased", 1, 1, True, None, "push"))
    assert queue_of(copy) == queue | {
        five: ("retry", 1, 9, False, "lease_expired", "push"),
        six: ("retry", 1, 2, False, "lease_expired", "push"),
    }
    after = dump(copy)
    changed = {table for table in after if after[table] != before[table]} - {"timelines"}
    assert changed == {"queue", "attempts", "audit_events", "audit_events_id_seq"}
    tried = [row for row in after["attempts"] if row not in before["attempts"]]
    assert sorted((*row[:4], row[-2]) for row in tried) == [(*place, 1, "lease_expired") for place in (five, six)]
    assert len(after["attempts"]) == len(before["attempts"]) + 2
    assert len(after["audit_events"]) == len(before["audit_events"]) + 1
    with as_owner(copy) as owner:
        act = owner.execute("SELECT tenant, account, action, detail FROM audit_events ORDER BY id DESC").fetchone()
    assert act == ("acme", "os:operator", "lease.release", {"released": 2})
    assert asyncio.run(verify(copy)).violations == []
    assert recovered(copy).released == 0
    assert dump(copy) == after


def test_extreme_values_do_not_prevent_a_recovery(copy: Access):
    with as_owner(copy) as owner:
        owner.execute("""
            UPDATE queue SET attempt_limit = 2147483647, due_at = CASE sequence WHEN 5 THEN 'infinity' ELSE due_at END
        """)
    assert recovered(copy).released == 1


@pytest.mark.anyio
async def test_extreme_values_fail_no_background_work_that_spans_tenants(copy: Access):
    with as_owner(copy) as owner:
        owner.execute("""
            UPDATE queue SET due_at = '-infinity', stage = 'fresh', token = NULL;
            UPDATE destination_health SET paused_until = '-infinity';
            UPDATE settlements SET has_expiry = false;
            UPDATE projects SET payload_retention = '1000000 years';
            UPDATE feed_ranges SET last_position = -9223372036854775808
            WHERE ctid = (SELECT min(ctid) FROM feed_ranges)""")
    async with Database(copy.of(Part.DELIVERY), prepare=True, size=1) as delivery:
        due = await delivery.exchange(lambda c: find_due(c, after=START, limit=10), tenant=None)
    assert any(each.fresh_due for each in due)
    async with composed_sweep(Settings(), copy) as sweeper:
        assert (await sweeper.once()).expiries_set


def test_the_reaper_spares_a_long_scan_that_is_sending_its_rows(copy: Access, monkeypatch: pytest.MonkeyPatch):
    """Regression: the reaper judged the scan by its age, like the short statements of the service."""
    sending = "SELECT FROM pg_stat_activity WHERE pid = %s AND wait_event = 'ClientWrite'"

    async def scan(connection: psycopg.AsyncConnection) -> None:
        connection.pgconn.send_query(b"SELECT repeat('x', 20000000)")
        with as_owner(copy) as owner:
            until(lambda: owner.execute(sending, [connection.info.backend_pid]).rowcount)
        async with await connect(copy.owner, prepare=False) as other:
            await Reaper(copy, structlog.get_logger()).check(other, 0)
        while connection.pgconn.get_result():
            pass

    monkeypatch.setattr("postseal.database.access.FROZEN_AFTER_S", 0)
    monkeypatch.setattr("postseal.recovery.recover.find_rollback", scan)
    assert recovered(copy, writes=False).leases.total


def test_dry_run_changes_nothing(copy: Access):
    before = dump(copy)
    looked = recovered(copy, writes=False)
    assert dump(copy) == before
    [leases] = looked.leases.rows
    assert (leases.active, leases.expired, leases.exhausted) == (1, 2, 0)
    assert looked.released == 0


def test_released_delivery_is_claimable_and_its_old_holder_is_fenced(healthy: Healthy, copy: Access):
    orders = healthy.orders.stream
    with as_owner(copy) as owner:
        [(attempt, token)] = owner.execute(
            "SELECT attempt, token FROM queue WHERE stream = %s AND sequence = 5", [orders]
        ).fetchall()
    recovered(copy)

    async def flow() -> tuple[set[tuple[int, int]], list[tuple[int, int]]]:
        async with Database(copy.of(Part.DELIVERY), prepare=True, size=1) as database:
            late = [Settlement(orders, 5, attempt, token, Verdict.DELIVERED)]
            settled = await database.transact(lambda connection: settle(connection, "acme", late), tenant=None)
            wanted = [ClaimLimit(orders, 0, 10)]
            claimed = await database.transact(
                lambda connection: claim(connection, "acme", wanted, mode="push", lease_s=60), tenant=None
            )
            return settled.fenced, sorted((lease.sequence, lease.attempt) for lease in claimed.leases)

    assert asyncio.run(flow()) == ({(orders, 5)}, [(5, 2), (6, 2), (7, 2)])


def test_dead_letters_and_gaps_are_reported(healthy: Healthy, copy: Access):
    found = recovered(copy)
    [dead] = found.dead_letters.rows
    assert (dead.tenant, dead.destination, dead.code, dead.count) == ("acme", "orders", "rejected", 1)
    assert [(stream.producer, stream.cursor.gaps()) for stream in found.gaps.rows] == [
        ("device-01", [(11, 11), (14, 14)]),
        ("device-02", [(4, 4)]),
    ]
    assert (found.dead_letters.total, found.gaps.total) == (1, 2)
    assert (found.since, found.quiet) == (None, None)


@pytest.mark.parametrize("noticed_by", ["service", "operator"])
def test_destinations_skip_the_sequences_that_a_lost_database_may_have_given_out(
    copy: Access, signing: Path, noticed_by: str
):
    """The skip happens once and covers any backup. The pending count and all invariants are preserved."""
    before_ms = time.time_ns() // 1_000_000
    assert recovered(copy).went_back is None
    if noticed_by == "service":
        with as_owner(copy) as owner:  # simulates a different previous server
            owner.execute("UPDATE timelines SET server = 'primary'")
    else:
        assert recovered(copy, skip=True).went_back is not None

    async def enqueue(number: int) -> list[int]:
        async with Database(copy.of(Part.DELIVERY), prepare=True, size=1) as database:
            outbox = Outbox(database, PemFolder(signing), kinds=NO_KINDS, attempt_limit=8)
            results = await outbox.enqueue(
                "acme", "apollo", [delivery_request("orders") for _ in range(number)], "owner-1"
            )
            return [each.sequence for each in results if isinstance(each, Enqueued)]

    first = asyncio.run(enqueue(2))
    assert first[0] > before_ms
    assert first + asyncio.run(enqueue(1)) == [first[0], first[0] + 1, first[0] + 2]
    report = asyncio.run(verify(copy))
    assert (report.violations, report.went_back) == ([], recovered(copy).went_back)
    assert report.went_back is not None


def test_two_restores_of_one_backup_skip_to_different_sequences(copy: Access):
    """Regression: soon after an earlier skip, both added the same number. Receivers refused the second delivery."""
    with as_owner(copy) as owner:
        recent = (
            "UPDATE destinations SET highest = extract(epoch FROM now()) * 1000 + 86400000 RETURNING tenant, stream"
        )
        tenant, stream = owner.execute(recent).fetchone()

        def skip() -> int:
            with owner.transaction(force_rollback=True):
                return owner.execute(SKIP_LOST, {"tenant": tenant, "streams": [stream], "timeline": 0}).fetchone()[1]

        first = skip()
        until(lambda: skip() != first)


def test_reports_show_a_restore_that_is_not_recorded_yet(copy: Access):
    """Regression: after a point-in-time recovery, they showed the restore before it, or none."""
    recovered(copy)
    with as_owner(copy) as owner:
        owner.execute("UPDATE timelines SET server = 'earlier'")
    report = recovered(copy, writes=False)
    assert report.went_back == report.at
    assert (asyncio.run(verify(copy)).went_back or report.at) > report.at


def test_a_restore_in_a_tenants_earlier_cell_is_reported(copy: Access):
    before = recovered(copy).since
    with as_owner(copy) as owner:
        owner.execute("UPDATE tenants SET went_back_at = '2100-01-01Z'")
        [[at]] = owner.execute("UPDATE tenants SET went_back_at = now() WHERE tenant = 'acme' RETURNING went_back_at")
        assert recovered(copy).since == asyncio.run(verify(copy)).went_back == at
        owner.execute("INSERT INTO fences (tenant, state) VALUES ('acme', 'deleting')")
    assert recovered(copy).since == before


def test_quiet_streams_are_reported(healthy: Healthy, copy: Access):

    async def written(*bodies: Inbound) -> None:
        async with running_service(Settings(window=64), copy) as service:
            for body in bodies:
                await service.inbox.receive(body)

    def quiet(since: datetime | None = None) -> list[tuple[str, str]]:
        found = recovered(copy, since=since).quiet
        assert found is not None
        assert found.total == len(found.rows)
        return [(stream.key.tenant, stream.producer) for stream in found.rows]

    whole, raised, foreign = healthy.whole, healthy.raised, healthy.foreign
    first = raised.envelope(6)
    asyncio.run(written(raised.inbound(first)))
    recovered(copy, skip=True)
    everyone = [("acme", "device-01"), ("acme", "device-02"), ("umbra", "device-01")]
    assert quiet() == everyone
    asyncio.run(written(raised.inbound(first), foreign.inbound(foreign.envelope(1))))  # the other is a conflict
    assert quiet() == [("acme", "device-01"), ("umbra", "device-01")]
    asyncio.run(written(whole.inbound(whole.envelope(11))))
    assert quiet() == [("umbra", "device-01")]
    assert quiet(datetime.now(UTC) + timedelta(days=1)) == everyone
    assert quiet(datetime.now(UTC) - timedelta(days=1)) == []
    with as_owner(copy) as owner:
        owner.execute("UPDATE streams SET retired = true WHERE tenant = 'umbra'")
    assert quiet() == []


def test_thousands_of_leases_are_released_in_bounded_steps(healthy: Healthy, copy: Access):
    """No transaction moves more than a thousand, each is audited, and tenants are done one after the other."""
    with as_owner(copy) as owner:
        owner.execute("DELETE FROM queue")
        owner.execute(
            "INSERT INTO queue (tenant, stream, sequence, mode, stage, due_at, attempt, attempt_limit, token)"
            " SELECT tenant, stream, n, 'push', 'leased', now() - interval '1 hour', 1, 8, gen_random_uuid()"
            " FROM destinations, generate_series(1001, 2100) AS n WHERE destination = 'orders'"
        )
    assert recovered(copy).released == 2200
    with as_owner(copy) as owner:
        acts = owner.execute(
            "SELECT tenant, (detail->>'released')::int FROM audit_events WHERE action = 'lease.release' ORDER BY id"
        ).fetchall()
        left = owner.execute("SELECT count(*) FROM queue WHERE stage = 'leased'").fetchone()
    assert acts == [("acme", 1000), ("acme", 100), ("umbra", 1000), ("umbra", 100)]
    assert left == (0,)


def test_the_last_rollback_is_the_newest_timeline_even_if_the_clock_was_ahead(access: Access):
    """Regression: `recover` reported the future time after every later restore, so all streams looked quiet."""
    recovered(access)
    with as_owner(access) as owner:
        [[server]] = owner.execute("DELETE FROM timelines RETURNING server").fetchall()[-1:]
        owner.execute("INSERT INTO timelines VALUES (2, '', '2090-01-01Z'), (3, %s, '2020-01-01Z')", [server])
    assert recovered(access, writes=False).went_back == datetime(2020, 1, 1, tzinfo=UTC)


@pytest.mark.anyio
async def test_one_tenant_does_not_fill_a_list(access: Access, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postseal.recovery.recover.MAX_LISTED", 3)
    for tenant, device in (("acme", "a"), ("acme", "b"), ("acme", "c"), ("zeta", "z")):
        enrol(access, device, tenant=tenant)
    async with Database(access.of(Part.DELIVERY), prepare=False, size=1) as delivery:
        quiet = (await recover(access.of(Part.ADMIN), delivery, ACCOUNT, skip=True)).quiet
    assert (quiet.total, [each.key.tenant for each in quiet.rows]) == (4, ["acme", "acme", "zeta"])
