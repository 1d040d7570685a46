"""The statements that set payload expiries and delete expired payloads."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import LiteralString
from uuid import UUID

import psycopg
import pytest

from fleet import as_owner
from orders import Recipient, delivered, empty, new_recipient, run_operation, settled, transact
from postseal.database.access import Access
from postseal.database.pool import Part, connect
from postseal.database.transaction import SET_SEARCH_PATH, Connection
from postseal.delivery.dead_letters import DeadFilter, RedriveOne, redrive, redrive_one, redrive_some
from postseal.delivery.deliveries import Cancelled, cancel
from postseal.delivery.sweep import Expired, Swept, delete_expired, next_expired, set_expiries
from postseal.errors import AdminError
from postseal.rules.delivery import Code, Verdict

DAY_S = 86_400


@pytest.fixture
def access(shared_access: Access) -> Access:
    """A database that the tests of this module share, emptied."""
    empty(shared_access)
    return shared_access


def expiries_set(access: Access, *, most: int = 1000, default_s: int = 90 * DAY_S) -> int:
    """Set a batch of payload expiries with the admin role."""
    return transact(access, lambda c: set_expiries(c, default_retention_s=default_s, most=most), Part.ADMIN)


def swept(access: Access, *, after: str = "", most: int = 1000) -> Swept:
    """Delete a batch of payloads with the sweep role."""
    return transact(access, lambda c: delete_expired(c, after=after, most=most), Part.SWEEP)


def redriven(orders: Recipient, delivery: UUID) -> bool:
    """Redrive one dead letter as an administrator."""
    return transact(
        orders.access, lambda c: redrive_one(c, orders.tenant, orders.project, delivery, budget=2), Part.ADMIN
    )


def add_payloads(access: Access, tenant: str, count: int, *, ago_s: float = 60.0) -> None:
    """Insert payloads that expired one millisecond apart, starting `ago_s` seconds ago."""
    with as_owner(access) as owner:
        owner.execute("INSERT INTO tenants VALUES (%s) ON CONFLICT DO NOTHING", [tenant])
        owner.execute(
            "INSERT INTO payloads SELECT %s, 1, n, clock_timestamp() - make_interval(secs => %s - n / 1000.0), '', ''"
            " FROM generate_series(1, %s) AS n",
            [tenant, ago_s, count],
        )


def left(access: Access) -> dict[str, int]:
    """Count payloads by tenant, omitting tenants without any."""
    with as_owner(access) as owner:
        return dict(owner.execute("SELECT tenant, count(*) FROM payloads GROUP BY 1").fetchall())


def hold(access: Access, tenant: str) -> None:
    """Insert a legal hold directly."""
    with as_owner(access) as owner:
        owner.execute("INSERT INTO holds (tenant, hold, reason, account) VALUES (%s, 'case', '', '')", [tenant])


@contextmanager
def locked(access: Access, tenant: str, strength: LiteralString) -> Iterator[None]:
    """A transaction that has locked a tenant: as a batch does with NO KEY UPDATE, or as a redrive with SHARE."""
    with as_owner(access) as owner, owner.transaction():
        owner.execute(f"SELECT FROM tenants WHERE tenant = %s FOR {strength}", [tenant])
        yield


def test_only_settled_deliveries_get_an_expiry(access: Access):
    orders = new_recipient(access)
    *_, cancelled = orders.publish(4)
    done, dead, overdue = orders.claim(fresh=3).leases
    orders.settle(*delivered([done]), settled(dead, Verdict.DEAD, Code.STATUS_5XX))
    orders.settle(settled(overdue, Verdict.RETRY, Code.STATUS_5XX))
    assert (
        transact(access, lambda c: cancel(c, orders.tenant, orders.project, cancelled), Part.ADMIN)
        is Cancelled.CANCELLED
    )
    orders.expire()
    assert orders.claim().ended == 1
    orders.publish(2)
    orders.lease(fresh=1)
    assert expiries_set(access) == 4
    assert expiries_set(access) == 0
    rows = orders.rows(
        "(SELECT state FROM settlements s WHERE (s.stream, s.sequence) = (payloads.stream, payloads.sequence)),"
        " expires_at - (SELECT settled_at FROM settlements s WHERE (s.stream, s.sequence) = (payloads.stream,"
        " payloads.sequence)) = interval '90 days'",
        "payloads",
    )
    ended = [("delivered", True), ("dead", True), ("expired", True), ("cancelled", True)]
    assert rows == [*ended, (None, None), (None, None)]


def test_project_retention_overrides_tenant_and_default(access: Access):
    own, of_tenant = new_recipient(access), new_recipient(access, project="gemini")
    default = new_recipient(access, tenant="beta")
    for each in (own, of_tenant, default):
        each.publish()
        each.settle(*delivered(each.claim().leases))
    with as_owner(access) as owner:
        owner.execute("UPDATE tenants SET payload_retention = '2 days' WHERE tenant = 'acme'")
        owner.execute("UPDATE projects SET payload_retention = '1 day' WHERE project = 'apollo' AND tenant = 'acme'")
        assert expiries_set(access, default_s=3 * DAY_S) == 3
        rows = owner.execute(
            "SELECT expires_at - settled_at FROM payloads JOIN settlements USING (tenant, stream, sequence) ORDER BY 1"
        ).fetchall()
    assert [interval.days for (interval,) in rows] == [1, 2, 3]


def test_expiries_are_set_oldest_first_skipping_locked_rows(access: Access):
    orders = new_recipient(access)
    orders.kill(4)
    orders.as_owner("UPDATE settlements SET settled_at = settled_at - sequence * interval '1 hour'")
    assert expiries_set(access, most=1) == 1
    with as_owner(access) as owner:
        assert owner.execute("SELECT sequence FROM settlements WHERE has_expiry").fetchall() == [(4,)]
        with owner.transaction():
            owner.execute("SELECT FROM settlements WHERE sequence = 3 FOR UPDATE")
            assert expiries_set(access) == 2
        assert expiries_set(access) == 1


def test_a_settlement_under_a_slow_clock_keeps_its_payload(access: Access):
    orders = new_recipient(access)
    orders.kill()
    orders.as_owner("UPDATE settlements SET settled_at = settled_at - interval '1 year'")
    assert expiries_set(access, default_s=DAY_S) == 1
    assert swept(access) == Swept(0, "")


def test_redrive_clears_the_payload_expiry(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.kill()
    assert expiries_set(access, default_s=DAY_S) == 1
    assert redriven(orders, delivery)
    assert swept(access) == Swept(0, "")
    assert orders.rows("expires_at", "payloads") == [(None,)]
    orders.settle(*delivered([orders.lease()]))
    assert expiries_set(access, default_s=0) == 1
    assert swept(access) == Swept(1, "")


def test_a_dead_letter_without_payload_is_not_redriven(access: Access):
    orders = new_recipient(access)
    gone, _ = orders.kill(2)
    orders.as_owner("UPDATE settlements SET settled_at = settled_at - interval '50 minutes' WHERE sequence = 1")
    assert expiries_set(access, default_s=1800) == 2
    assert swept(access) == Swept(1, "")

    async def rest(connection: Connection) -> int:
        return await redrive_some(connection, "acme", "apollo", DeadFilter(), budget=2, limit=1)

    assert not redriven(orders, gone)
    with pytest.raises(AdminError, match="the payload has expired"):
        run_operation(access, redrive, RedriveOne("apollo", str(gone)))
    assert transact(access, rest, Part.ADMIN) == 1
    assert orders.rows("sequence", "queue") == [(2,)]
    assert orders.rows("sequence", "settlements") == [(1,)]


def test_only_a_legal_hold_lets_an_expired_payload_be_redriven_before_the_sweep(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.kill()
    assert expiries_set(access, default_s=0) == 1
    hold(access, new_recipient(access, tenant="beta").tenant)
    with pytest.raises(AdminError, match="the payload has expired"):
        run_operation(access, redrive, RedriveOne("apollo", str(delivery)))
    hold(access, "acme")
    assert redriven(orders, delivery)


def test_unexpired_payloads_are_kept(access: Access):
    add_payloads(access, "acme", 3)
    add_payloads(access, "beta", 2, ago_s=-3600)
    new_recipient(access, tenant="gamma").publish()
    assert swept(access) == Swept(3, "")
    assert left(access) == {"beta": 2, "gamma": 1}


def test_a_batch_is_bounded_and_shared_equally_between_tenants(access: Access):
    add_payloads(access, "acme", 50, ago_s=1000)
    add_payloads(access, "beta", 3)
    add_payloads(access, "gamma", 30)
    assert swept(access, most=30) == Swept(10 + 3 + 10, "")
    assert left(access) == {"acme": 40, "gamma": 20}
    assert swept(access, most=30) == Swept(15 + 15, "")
    assert swept(access, most=30) == Swept(15 + 5, "")
    assert swept(access, most=30) == Swept(10, "")
    assert swept(access, most=30) == Swept(0, "")


def test_the_oldest_payload_is_deleted_first(access: Access):
    add_payloads(access, "acme", 5)
    assert swept(access, most=2) == Swept(2, "")
    with as_owner(access) as owner:
        assert owner.execute("SELECT sequence FROM payloads ORDER BY 1").fetchall() == [(3,), (4,), (5,)]


def test_the_next_batch_starts_after_the_last_tenant(access: Access, monkeypatch: pytest.MonkeyPatch):
    for number in range(5):
        add_payloads(access, f"tenant-{number}", 1)
    monkeypatch.setattr("postseal.delivery.sweep.MAX_TENANTS", 2)
    assert swept(access) == Swept(2, "tenant-1")
    monkeypatch.setattr("postseal.delivery.sweep.MAX_SCANNED", 1)
    assert swept(access) == Swept(0, "tenant-0")
    assert swept(access, after="tenant-1") == Swept(1, "tenant-2")
    assert swept(access, after="tenant-4") == Swept(0, "")
    assert left(access) == {"tenant-3": 1, "tenant-4": 1}


def test_a_legal_hold_prevents_deletion(access: Access):
    add_payloads(access, "acme", 50)
    add_payloads(access, "beta", 30)
    hold(access, "acme")
    assert swept(access, most=30) == Swept(30, "")
    assert left(access) == {"acme": 50}
    with as_owner(access) as owner:
        owner.execute("DELETE FROM holds")
    assert swept(access) == Swept(50, "")


def test_a_locked_tenant_is_skipped(access: Access):
    for strength in ("SHARE", "NO KEY UPDATE"):
        add_payloads(access, "acme", 1)
        add_payloads(access, "beta", 2)
        with locked(access, "acme", strength):
            assert swept(access) == Swept(2, "", has_skipped=True)
            assert swept(access) == Swept(0, "", has_skipped=True)
        assert swept(access) == Swept(1, "")


def test_overlapping_redrives_delay_only_the_sweep_of_their_tenant(access: Access):
    """The sweep needed one lock for all tenants, which was never free while any redrive ran."""
    first, second = new_recipient(access), new_recipient(access, name="bills")
    dead = [each for pair in zip(first.kill(2), second.kill(2), strict=True) for each in pair]
    first.as_owner("INSERT INTO payloads VALUES (%(tenant)s, %(stream)s, 99, 'epoch', '', '')")

    async def sweep_during_redrives() -> None:
        admin = access.of(Part.ADMIN)
        async with await connect(admin, prepare=False) as one, await connect(admin, prepare=False) as other:
            for delivery, (beginning, ending) in zip(dead, [(one, other), (other, one)] * 2, strict=True):
                await beginning.execute(f"BEGIN; {SET_SEARCH_PATH}")
                assert await redrive_one(beginning, first.tenant, first.project, delivery, budget=2)
                await ending.commit()
                add_payloads(access, "beta", 2)
                assert await asyncio.to_thread(swept, access) == Swept(2, "", has_skipped=True)

    asyncio.run(sweep_during_redrives())
    assert swept(access) == Swept(1, "")


def test_a_flood_of_redrives_for_unknown_deliveries_delays_no_sweep(access: Access):
    """The transaction stays open, as one always does in a flood."""
    add_payloads(access, "acme", 1)
    add_payloads(access, "beta", 2)

    async def sweep_during_redrives(connection: Connection) -> Swept:
        for number in range(24):
            assert await redrive_one(connection, "acme", "apollo", UUID(int=number), budget=2) is None
        return await asyncio.to_thread(swept, access)

    assert transact(access, sweep_during_redrives, Part.ADMIN) == Swept(3, "")


def test_redrive_waits_for_the_current_batch(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.kill()
    with locked(access, orders.tenant, "NO KEY UPDATE"), pytest.raises(psycopg.errors.LockNotAvailable):
        redriven(orders, delivery)
    with locked(access, orders.tenant, "SHARE"):
        assert redriven(orders, delivery)


def test_a_dry_run_counts_by_tenant(access: Access):
    add_payloads(access, "acme", 4)
    add_payloads(access, "beta", 2, ago_s=-3600)
    add_payloads(access, "gamma", 3)
    hold(access, "gamma")

    def behind(after: str) -> Expired | None:
        return transact(access, lambda c: next_expired(c, after=after), Part.SWEEP)

    first, second = behind(""), behind("acme")
    assert first is not None
    assert second is not None
    assert (first.tenant, first.expired, first.on_hold) == ("acme", 4, False)
    assert (second.tenant, second.expired, second.on_hold) == ("gamma", 3, True)
    assert behind("gamma") is None
    with as_owner(access) as owner:
        assert owner.execute("SELECT min(expires_at) FROM payloads").fetchone() == (first.first_expired_at,)
    assert left(access) == {"acme": 4, "beta": 2, "gamma": 3}
