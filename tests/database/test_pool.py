"""Connections and pools: host selection, restarts, poolers, tenant shares and cancellation."""

import asyncio
import gc
import json
import logging
import math
import os
import resource
import signal
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import psycopg
import pytest
import structlog
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg_pool import PoolTimeout
from structlog.testing import capture_logs

from fleet import as_owner, enrol
from postseal import limits, logs
from postseal.database import pool, session, transaction
from postseal.database.access import Access, connect_at_startup
from postseal.database.exchange import Call, Statement, exchange
from postseal.database.pool import FAILURES_IN_A_ROW, Connection, Database, Part, Shares, connect
from postseal.database.schema import read_schema_words
from postseal.delivery import schedule
from postseal.errors import Unavailable
from postseal.feed import pusher
from postseal.ingest.store import BEGIN_GROUP
from postseal.registry.authentication import TokenVerifier
from postseal.wire.proofs import generate_credential
from until import LoopClock, read_until_closed, until, until_async

pytestmark = pytest.mark.anyio

CONNECTIONS = 4


@pytest.fixture(autouse=True)
def long_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "POOL_WAIT_S", 60)


@pytest.fixture
async def single(shared_access: Access) -> AsyncIterator[Database]:
    """A pool of one connection."""
    async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=1) as database:
        yield database


async def cancel(task: asyncio.Task[object]) -> None:
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def pid(connection: Connection) -> int:
    """Return the backend process id."""
    row = await (await connection.execute("SELECT pg_backend_pid()")).fetchone()
    assert row is not None
    return row[0]


@pytest.mark.parametrize("looks_open", [False, True])
async def test_calls_succeed_after_a_restart_closes_connections(
    shared_access: Access, monkeypatch: pytest.MonkeyPatch, looks_open: bool
):
    """If the client has not seen the close yet, it retries the transaction on another connection."""
    if looks_open:
        monkeypatch.setattr(pool, "has_ended", lambda _connection: False)
    all_there = asyncio.Barrier(CONNECTIONS)

    async def hold(connection: Connection) -> int:
        number = await pid(connection)
        await all_there.wait()
        return number

    async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=CONNECTIONS) as database:
        before = await asyncio.gather(*(database.transact(hold, tenant=None) for _ in range(CONNECTIONS)))
        with as_owner(shared_access) as owner:
            owner.execute("SELECT pg_terminate_backend(pid, 5000) FROM unnest(%s::int[]) AS pid", [before])
        after = await asyncio.gather(*(database.transact(hold, tenant=None) for _ in range(CONNECTIONS)))
        assert not {*before} & {*after}


async def test_nothing_is_prepared_behind_a_pooler(shared_access: Access, monkeypatch: pytest.MonkeyPatch):
    """PgBouncer reports a process id that differs from the backend's."""
    monkeypatch.setattr(session, "SET_UP", session.SET_UP.replace("pg_backend_pid()", "0"))
    async with await connect(shared_access.of(Part.DELIVERY), prepare=True) as connection:
        assert connection.prepare_threshold is None


async def test_a_pooler_that_returns_to_a_superseded_primary_loses_its_connections(
    shared_access: Access, monkeypatch: pytest.MonkeyPatch
):
    """A pooler changes its server without closing its clients' connections, usually during a pause."""
    pooled, conninfo = session.SET_UP.replace("pg_backend_pid()", "0"), shared_access.of(Part.DELIVERY)
    monkeypatch.setattr(session.Session, "_newest_timelines", {})
    monkeypatch.setattr(session, "COMPARE_EVERY_S", 0.01)
    monkeypatch.setattr(session, "RETRY_WATCH_S", 3600)
    monkeypatch.setattr(session, "first_line", on_failure := Mock(return_value="paused"))
    monkeypatch.setattr(session, "SET_UP", pooled.replace("pg_walfile_name(pg_current_wal_lsn())", "'000000FF'"))
    following = asyncio.create_task(session.Session.follow_promotions(conninfo))
    try:
        async with await connect(conninfo, prepare=False) as connection:
            monkeypatch.setattr(session.Session, "_last_endpoint", ("another pooler", "", ""))
            monkeypatch.setattr(session, "SET_UP", "SELECT pg_terminate_backend(pg_backend_pid())")
            with capture_logs() as logged:
                await until_async(lambda: on_failure.called)
            assert "database_host_unusable" not in str(logged)
            monkeypatch.setattr(session, "SET_UP", pooled)
            await until_async(lambda: transaction.is_discarded(connection))
    finally:
        following.cancel()
        await asyncio.wait([following])


async def read_in(flow: str, connection: Connection, read: Call) -> list[tuple[Any, ...]]:
    """Return the rows of `read` in one of the three kinds of transaction."""
    if flow == "transaction":
        results = await transaction.in_transaction(connection, lambda each: exchange(each, [read]))
    elif flow == "exchange":
        results = await transaction.in_one_exchange(connection, [read])
    else:
        results = await exchange(connection, [*BEGIN_GROUP, read])
    return results[-1].rows


@pytest.mark.parametrize("flow", ["transaction", "exchange", "group"])
async def test_a_transaction_behind_a_pooler_has_the_settings_of_its_session(shared_access: Access, flow: str):
    """Regression: on a new server connection, the statement of a departed caller kept running."""
    wanted = {"client_connection_check_interval": "100ms", "IntervalStyle": "postgres", "array_nulls": "on"}
    read = Statement("SELECT name, current_setting(name) FROM pg_settings")()
    async with await connect(shared_access.of(Part.INGEST), prepare=False) as connection:
        await connection.execute("RESET ALL; SET IntervalStyle = iso_8601; SET array_nulls = off")
        assert dict(await read_in(flow, connection, read)).items() >= wanted.items()


LEFT_BEHIND = """
CREATE TEMP TABLE payloads (LIKE postseal.payloads);
CREATE TEMP TABLE pg_depend ();
CREATE TEMP TABLE pg_stat_activity ();
CREATE DOMAIN pg_temp.uuid AS boolean;
SET synchronous_commit = local;
SET search_path = pg_temp, pg_catalog
"""
READ_STATE = """
SELECT 'payloads'::regclass = 'postseal.payloads'::regclass, 'uuid'::regtype = 'pg_catalog.uuid'::regtype,
       current_setting('synchronous_commit')
"""


@pytest.mark.parametrize("flow", ["transaction", "exchange", "group"])
async def test_a_transaction_ignores_what_another_client_of_a_pooler_left_behind(access: Access, flow: str):
    """Regression: the payloads of acknowledged events went to a temporary table."""
    read = Statement(READ_STATE)()
    with as_owner(access) as owner:
        owner.execute(f"GRANT TEMPORARY ON DATABASE {owner.info.dbname} TO postseal_ingest".encode())
    async with await connect(access.of(Part.INGEST), prepare=False) as connection:
        await connection.execute(LEFT_BEHIND)
        assert await read_in(flow, connection, read) == [(True, True, "on")]


@pytest.mark.parametrize("flow", ["transaction", "exchange", "group"])
@pytest.mark.parametrize(("at_login", "used"), [("off", "on"), ("local", "on"), ("remote_apply", "remote_apply")])
async def test_a_commit_waits_for_the_standby_whatever_the_setting_was_at_login(
    shared_access: Access, flow: str, at_login: str, used: str
):
    """Regression: a session kept `local` after the operator had corrected it, and a failover lost its events."""
    conninfo = make_conninfo(shared_access.of(Part.INGEST), options=f"-c synchronous_commit={at_login}")
    async with await connect(conninfo, prepare=False) as connection:
        assert await read_in(flow, connection, Statement("SHOW synchronous_commit")()) == [(used,)]


async def test_an_unresponsive_first_host_does_not_delay_connecting(
    shared_access: Access, monkeypatch: pytest.MonkeyPatch
):
    """The next host is tried in parallel. Later connections try that host first."""
    monkeypatch.setattr(session.Session, "_last_endpoint", ("", "", ""))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        parameters = conninfo_to_dict(shared_access.of(Part.DELIVERY))
        hosts = {"host": f"127.0.0.1,{parameters['host']}", "port": f"{silent.getsockname()[1]},{parameters['port']}"}
        conninfo = make_conninfo("", **{**parameters, **hosts, "connect_timeout": "60"})
        async with asyncio.timeout(30), await connect(conninfo, prepare=True) as connection:
            assert connection.info.host == parameters["host"]
        monkeypatch.setattr(session, "NEXT_HOST_S", 60)
        async with asyncio.timeout(30), await connect(conninfo, prepare=True) as connection:
            assert connection.info.host == parameters["host"]


@pytest.mark.parametrize(("valid_s", "comparisons"), [(600, 1), (0, 3)])
async def test_a_silent_host_is_not_waited_for_at_each_connection(
    shared_access: Access, monkeypatch: pytest.MonkeyPatch, valid_s: float, comparisons: int
):
    """A command opens five connections, and each waited one second. The host may be the primary, so it is retried."""
    monkeypatch.setattr(session, "COMPARE_EVERY_S", valid_s)
    monkeypatch.setattr(session.Session, "_compare", compare := AsyncMock(return_value=False))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        parameters = conninfo_to_dict(shared_access.of(Part.DELIVERY))
        hosts = {"host": f"127.0.0.1,{parameters['host']}", "port": f"{silent.getsockname()[1]},{parameters['port']}"}
        for _ in range(3):
            await (await connect(make_conninfo("", **{**parameters, **hosts}), prepare=True)).close()
    assert compare.await_count == comparisons


async def test_the_pool_keeps_connecting_while_a_request_waits(shared_access: Access, monkeypatch: pytest.MonkeyPatch):
    """After the pool had given up, a waiting request failed although the database was back."""
    real, refusals = session.Session.connect, [psycopg.OperationalError("refused")] * 20

    async def refuse_at_first(conninfo: str, **options: object) -> Connection:
        if refusals:
            raise refusals.pop()
        return await real(conninfo, **options)

    monkeypatch.setattr(pool, "RECONNECT_S", 0.01)
    monkeypatch.setattr(session.Session, "connect", refuse_at_first)
    async with Database(shared_access.of(Part.DELIVERY), prepare=True) as database:
        assert await database.transact(pid, tenant=None)


async def test_the_pool_retries_as_soon_as_the_race_between_hosts_does(monkeypatch: pytest.MonkeyPatch):
    """A longer pause added a second to a failover."""
    monkeypatch.setattr(session.Session, "connect", AsyncMock(side_effect=psycopg.OperationalError("refused")))
    database = Database("host=127.0.0.1", prepare=True)
    monkeypatch.setattr(database._pool, "schedule_task", schedule := AsyncMock())
    await database._pool._add_connection(None)
    [(_, pause_s)] = [call.args for call in schedule.await_args_list]
    assert round(pause_s, 3) <= session.RETRY_HOST_S


async def test_the_log_says_why_there_is_no_connection(shared_access: Access, monkeypatch: pytest.MonkeyPatch):
    """The pool reports only a time-out. Only a later connection of the same login clears the cause."""
    monkeypatch.setattr(pool, "POOL_WAIT_S", 0.1)
    missing = make_conninfo(shared_access.owner, dbname="missing")
    with pytest.raises(psycopg.OperationalError):
        await connect(missing, prepare=True)
    monkeypatch.setitem(session.Session.last_failures, shared_access.owner, "refused")
    async with Database(missing, prepare=True) as database:
        with capture_logs() as logs, pytest.raises(Unavailable):
            await database.transact(pid, tenant=None)
    assert 'database "missing" does not exist' in logs[0]["why"]
    assert database.stats().timeouts == 1
    async with await connect(shared_access.owner, prepare=True):
        assert shared_access.owner not in session.Session.last_failures
        assert database.connect_failure


async def test_a_long_wait_for_the_tenants_share_is_no_database_failure(
    single: Database, monkeypatch: pytest.MonkeyPatch
):
    await single.transact(pid, tenant=None)
    monkeypatch.setattr(pool, "POOL_WAIT_S", 0.01)  # The share keeps its long wait, so it is granted too late.
    async with single._shares.permit("acme"):
        late = asyncio.create_task(single.transact(pid, tenant="acme"))
        await asyncio.sleep(0)
        await asyncio.sleep(0.02)
    with capture_logs() as logged, pytest.raises(Unavailable, match="its full share"):
        await late
    assert (logged, single.stats().timeouts, single.failing()) == ([], 0, None)


async def test_a_long_wait_behind_a_request_that_hangs_is_a_database_failure(
    single: Database, monkeypatch: pytest.MonkeyPatch
):
    await single.transact(pid, tenant=None)
    monkeypatch.setattr(pool, "POOL_WAIT_S", 0.01)
    late = asyncio.create_task(single.transact(pid, tenant="acme"))
    with suppress(Unavailable):
        async with single._shares.permit("acme"):
            await asyncio.sleep(0)
            await asyncio.sleep(0.02)
            raise Unavailable
    with pytest.raises(Unavailable, match="the database cannot be used"):
        await late


@pytest.mark.new_database
async def test_a_success_hides_no_failure_of_a_function_with_the_same_name(access: Access):
    """Regression: the scan for deliveries kept `/readyz` green while the scan for webhooks failed."""
    with as_owner(access) as owner:
        owner.execute("ALTER TABLE webhooks RENAME TO moved")
    async with Database(access.of(Part.DELIVERY), prepare=True, size=1) as database:
        for _ in range(FAILURES_IN_A_ROW):
            with pytest.raises(psycopg.errors.UndefinedTable):
                await database.exchange(pusher.find_due, tenant=None)
            await database.exchange(partial(schedule.find_due, after=schedule.START, limit=1), tenant=None)
        assert "UndefinedTable" in str(database.failing())


async def test_a_transaction_pauses_ahead_of_its_tenants_other_work(single: Database, monkeypatch: pytest.MonkeyPatch):
    """A transaction kept its connection and its locks while each of the tenant's callers took a turn."""
    monkeypatch.setattr(limits.LoopShare, "charge", lambda _share: True)
    began, resumed = asyncio.Event(), list[str]()

    async def pause(name: str) -> None:
        limits.current_caller.set(name)
        await limits.pause_if_busy("acme")
        resumed.append(name)

    async def work(_: Connection) -> None:
        began.set()
        await pause("transaction")

    monkeypatch.setattr(limits, "TIME_SLICE_S", -math.inf)  # Nothing resumes.
    monkeypatch.setattr(limits, "CONTENDED_S", math.inf)
    monkeypatch.setattr(limits, "_steps", limits._Steps(light_s=0))
    tasks = [asyncio.create_task(pause(f"caller-{number}")) for number in range(10)]
    tasks.append(asyncio.create_task(single.transact(work, tenant="acme")))
    await began.wait()
    monkeypatch.setattr(limits, "TIME_SLICE_S", math.inf)
    await asyncio.gather(*tasks)
    assert resumed.index("transaction") == 1


@pytest.mark.parametrize("last", ["statement", "exchange"])
async def test_a_client_that_freezes_keeps_no_locks(shared_access: Access, single: Database, last: str):
    """The server's idle timeout runs after each kind of operation."""
    shorten = "SELECT set_config('idle_in_transaction_session_timeout', '50ms', true)"
    ended = asyncio.Event()

    async def freeze(connection: Connection) -> None:
        backend = connection.info.backend_pid
        assert await (await connection.execute("SHOW idle_in_transaction_session_timeout")).fetchone() == ("10s",)
        await connection.execute(
            "SELECT set_config(name, '0', true) FROM pg_settings WHERE name = 'transaction_timeout'"
        )
        if last == "exchange":
            await exchange(connection, [Statement(shorten)()])
        else:
            await connection.execute(shorten)
        with as_owner(shared_access) as owner:
            query = "SELECT FROM pg_stat_activity WHERE pid = %s"
            until(lambda: not owner.execute(query, [backend]).rowcount)
        ended.set()

    with pytest.raises((Unavailable, psycopg.Error)):
        await single.transact(freeze, tenant=None)
    assert ended.is_set()  # The client's own deadline also raises Unavailable, and hides a failure in `freeze`.


def test_no_module_uses_a_pipeline_of_psycopg():
    """It sends Sync in a later write. PostgreSQL 15 and 16 have no timeout for a client that freezes before that."""
    modules = Path(session.__file__).parents[1].rglob("*.py")
    assert [module.name for module in modules if ".pipeline(" in module.read_text()] == []


@pytest.fixture
async def database(shared_access: Access) -> AsyncIterator[Database]:
    """A pool of four."""
    async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=4) as database:
        yield database


class Gate:
    """Holds connections until the test opens the gate."""

    def __init__(self) -> None:
        self.open = asyncio.Event()
        self.inside = 0

    async def wait(self, _connection: Connection) -> None:
        """Hold a connection."""
        self.inside += 1
        await self.open.wait()


async def test_the_server_watches_for_a_client_that_vanishes(single: Database):
    """A Unix socket shows every TCP setting as 0, so only their source can be checked."""

    async def read(connection: Connection) -> tuple[int, dict[str, str]]:
        settings = await connection.execute("SELECT name, setting FROM pg_settings WHERE source = 'session'")
        return connection.info.server_version, dict(await settings.fetchall())

    version, settings = await single.transact(read, tenant=None)
    assert {"tcp_keepalives_idle", "tcp_keepalives_interval", "tcp_keepalives_count", "tcp_user_timeout"} <= {*settings}
    assert (0 < int(settings.get("transaction_timeout", 0)) < 15_000) == (version >= 170_000)


async def test_only_the_services_roles_give_up_on_a_server_within_seconds(access: Access):
    """A pause of 4.5 s aborted a restore."""

    async def read_timeouts(conninfo: str) -> tuple[str, str]:
        async with await connect(conninfo, prepare=False) as connection:
            parameters = connection.info.get_parameters()
        with connect_at_startup(conninfo) as blocking:
            assert blocking.info.get_parameters() == parameters
        return parameters["tcp_user_timeout"], parameters["keepalives_count"]

    assert await read_timeouts(access.owner) == ("60000", "60")
    assert await read_timeouts(access.of(Part.INGEST)) == ("3000", "3")
    chosen = replace(access, owner=make_conninfo(access.owner, tcp_user_timeout=7000))
    assert await read_timeouts(chosen.owner) == ("7000", "60")
    assert await read_timeouts(chosen.of(Part.INGEST)) == ("7000", "3")


async def test_a_tenant_uses_at_most_half_of_the_pool(database: Database) -> None:
    gate = Gate()
    asked = [asyncio.create_task(database.transact(gate.wait, tenant="acme")) for _ in range(8)]
    try:
        await until_async(lambda: gate.inside == 2)
        await database.transact(pid, tenant="globex")
        await database.transact(pid, tenant=None)
        assert gate.inside == 2
    finally:
        gate.open.set()
        await asyncio.gather(*asked)
    assert gate.inside == 8
    assert not database._shares._semaphores


async def test_three_blocked_tenants_leave_a_connection_to_the_others(shared_access: Access) -> None:
    """Their requests waited for row locks on all connections. Readiness failed, and other tenants had to wait."""
    gates = {tenant: Gate() for tenant in ("acme", "globex", "initech")}
    async with Database(shared_access.of(Part.DELIVERY), prepare=True) as database:
        blocked = [
            asyncio.create_task(database.transact(gate.wait, tenant=tenant))
            for _ in range(8)
            for tenant, gate in gates.items()
        ]
        try:
            await until_async(lambda: sum(gate.inside for gate in gates.values()) >= 7)
            assert not database.stats().waiting
            await database.transact(pid, tenant="umbrella")
            await database.transact(pid, tenant=None)
            assert sum(gate.inside for gate in gates.values()) == 7
            gates["acme"].open.set()
            await until_async(lambda: gates["globex"].inside + gates["initech"].inside == 7)
        finally:
            for gate in gates.values():
                gate.open.set()
            await asyncio.gather(*blocked)


async def test_a_late_tenant_uses_the_reserved_permit_only_until_another_is_released() -> None:
    shares, holders = Shares(4, wait_s=600, total=8), dict[str, list[asyncio.Task[None]]]()

    async def hold(tenant: str) -> None:
        async with shares.permit(tenant):
            await asyncio.Event().wait()

    try:
        for tenant, total in ("acme", 4), ("globex", 7), ("initech", 8):
            holders[tenant] = [asyncio.create_task(hold(tenant)) for _ in range(4)]
            await until_async(lambda total=total: shares._held.total() == total)
        for tenant in ("acme", "initech"):  # Their requests reach the lock timeout.
            holders[tenant][0].cancel()
            await asyncio.wait([holders[tenant][0]])
            assert shares._held == {"acme": 3, "globex": 3, "initech": 1}
    finally:
        tasks = [task for each in holders.values() for task in each]
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


@pytest.mark.parametrize(
    ("other_error", "is_excess"),
    [(None, True), (Unavailable(is_excess=True), True)]
    + [(error, False) for error in (Unavailable(), psycopg.OperationalError(), asyncio.CancelledError())],
)
async def test_a_wait_for_the_share_blames_the_tenant_only_if_the_database_works(
    other_error: BaseException | None, is_excess: bool
) -> None:
    """Regression: while the database hung, devices with one open request were told to send fewer requests."""
    shares = Shares(1, wait_s=0.01)

    async def run(tenant: str, error: BaseException | None = None) -> None:
        async with shares.permit(tenant):
            if error:
                raise error

    async with shares.permit("acme"):
        refusal, _ = await asyncio.gather(run("acme"), run("globex", other_error), return_exceptions=True)
    assert isinstance(refusal, Unavailable)
    assert refusal.is_excess == is_excess


async def test_waiting_for_a_connection_share_times_out(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(database, "_shares", Shares(1, wait_s=0.1))
    gate = Gate()
    first = asyncio.create_task(database.transact(gate.wait, tenant="acme"))
    try:
        await until_async(lambda: gate.inside == 1)
        with pytest.raises(Unavailable):
            await database.transact(gate.wait, tenant="acme")
    finally:
        gate.open.set()
        await first
    assert gate.inside == 1


async def test_a_wait_for_a_share_names_an_outage(shared_access: Access, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: while PostgreSQL was stopped, readers were told to send fewer requests."""
    async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=1) as database:
        monkeypatch.setattr(database._shares, "_wait_s", 0.01)
        monkeypatch.setattr(Database, "connect_failure", "connection refused")
        async with database._shares.permit("acme"):
            with pytest.raises(Unavailable, match="the database cannot be used"):
                await database.transact(Gate().wait, tenant="acme")


async def test_invented_credentials_do_not_delay_a_valid_one(access: Access, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postseal.database.pool.SLOW_LOOKUP_S", 60)
    credentials = [*(generate_credential() for _ in range(500)), enrol(access).token]
    async with Database(access.of(Part.INGEST), prepare=True) as ingest:
        verifier = TokenVerifier(ingest)
        *invented, valid = await asyncio.gather(*(verifier.verify(each.reveal()) for each in credentials))
        assert (any(invented), bool(valid), ingest._pool.get_stats()["requests_num"]) == (False, True, 1)


async def test_a_frozen_connection_does_not_stop_the_lookup_of_credentials(
    access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postseal.database.pool.SLOW_LOOKUP_S", 0.05)
    credential = enrol(access).token.reveal()
    async with Database(access.of(Part.INGEST), prepare=True) as ingest:
        await ingest._pool.wait()
        [frozen] = [each.info.backend_pid for each in ingest._pool._pool]
        os.kill(frozen, signal.SIGSTOP)
        try:
            assert await TokenVerifier(ingest).verify(credential)
        finally:
            os.kill(frozen, signal.SIGCONT)
        await until_async(lambda: ingest.stats().idle == ingest.stats().connections)


@pytest.mark.parametrize("limit", [1, 2], ids=["waits for the limit", "waits for the total"])
@pytest.mark.parametrize("after_steps", range(6))
async def test_a_cancelled_caller_releases_its_share(after_steps: int, limit: int) -> None:
    """Covers cancellation before, during and after acquisition."""
    held = Shares(limit, wait_s=5, total=2)

    async def hold(work: Callable[[], Awaitable[object]]) -> None:
        async with held.permit("acme"):
            await work()

    gate = asyncio.Event()
    first = asyncio.create_task(hold(gate.wait))
    second = asyncio.create_task(hold(asyncio.Event().wait))
    await asyncio.sleep(0)
    gate.set()
    for _ in range(after_steps):
        await asyncio.sleep(0)
    second.cancel()
    await asyncio.wait({first, second})
    await hold(lambda: asyncio.sleep(0))
    assert (held._held, held._waiting) == ({}, {})


async def test_a_connection_is_not_closed_while_its_interrupted_work_runs(single: Database):
    """A deadline and a disconnect at once closed a socket that the loop still watched. uvloop aborted the process."""
    gate, borrowed = Gate(), list[Connection]()

    async def work(connection: Connection) -> None:
        borrowed.append(connection)
        await gate.wait(connection)

    caller = asyncio.create_task(single.exchange(work, tenant=None))
    await until_async(lambda: gate.inside == 1)
    for _ in range(20):
        caller.cancel()
        await asyncio.sleep(0)
    was_closed = borrowed[0].closed
    gate.open.set()
    await asyncio.wait([caller])
    assert (was_closed, caller.cancelled(), borrowed[0].closed) == (False, True, True)


async def test_cancelling_after_the_response_keeps_the_connection(single: Database):
    answered = asyncio.Event()

    async def ask(connection: Connection) -> int:
        cursor = await connection.execute("SELECT 1")
        row = await cursor.fetchone()
        assert row is not None
        answered.set()
        return row[0]

    cancelled = asyncio.create_task(single.exchange(ask, tenant=None))
    await answered.wait()
    await cancel(cancelled)
    assert await single.exchange(ask, tenant=None) == 1


async def test_a_caller_that_is_cancelled_while_it_returns_its_connection_does_not_lose_it(single: Database):
    """psycopg_pool then neither reuses nor replaces the connection. Callers that disconnected emptied the pool."""
    lock = single._pool._lock

    async def lock_the_pool(_: Connection) -> None:
        await lock.acquire()

    returning = asyncio.create_task(single.exchange(lock_the_pool, tenant=None))
    await until_async(lambda: vars(lock)["_waiters"])
    await cancel(returning)
    lock.release()
    await until_async(lambda: single.stats().idle == 1)


async def test_cancelling_twice_leaves_no_unhandled_exception(single: Database):
    complaints: list[str] = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: complaints.append(context["message"]))
    asking, cut, last, ended = (asyncio.Event() for _ in range(4))

    async def ask(connection: Connection) -> None:
        asking.set()
        try:
            await connection.execute("SELECT pg_sleep(5)")
        finally:
            cut.set()
            await last.wait()
            asyncio.get_running_loop().call_soon(ended.set)

    cancelled = asyncio.create_task(single.exchange(ask, tenant=None))
    await asking.wait()
    cancelled.cancel()
    await cut.wait()
    await cancel(cancelled)
    last.set()
    await ended.wait()
    del cancelled
    gc.collect()
    assert complaints == []


async def test_waiting_for_a_connection_can_be_cancelled(single: Database):
    """Includes the moment when the connection returns to the pool."""

    async def ask_on() -> None:
        while True:
            await single.exchange(pid, tenant=None)

    for steps in range(12):  # event loop iterations from the release until the next use
        back = asyncio.Event()
        holding = asyncio.create_task(single.exchange(lambda _connection, back=back: back.wait(), tenant=None))
        await asyncio.sleep(0)
        asking = asyncio.create_task(ask_on())
        while not single.stats().waiting:
            await asyncio.sleep(0)
        back.set()
        await holding
        for _ in range(steps):
            await asyncio.sleep(0)
        asking.cancel()
        await asyncio.wait({asking}, timeout=30)
        assert asking.cancelled()


async def test_a_connection_aborted_between_statements_is_not_reused(single: Database):
    """The connection looks idle when its caller is cancelled."""
    idle = asyncio.Event()

    async def ask_and_wait(connection: Connection) -> None:
        await connection.execute("SELECT 1")
        idle.set()
        await asyncio.Event().wait()

    cancelled = asyncio.create_task(single.exchange(ask_and_wait, tenant=None))
    await idle.wait()
    await cancel(cancelled)
    await single.exchange(pid, tenant=None)


async def test_a_commit_on_a_discarded_connection_is_not_confirmed(database: Database):
    """An old primary's response may already be buffered when the process finds the new one."""
    async with await database.connect_unpooled() as connection:
        transaction.discard(connection)
        with pytest.raises(Unavailable, match="given up"):
            transaction.CommitWitness(connection).require_commit("COMMIT")


async def test_an_aborted_connection_logs_no_warning(
    shared_access: Access, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    """Cancellation is normal. Warnings from other libraries are still logged."""
    asking = asyncio.Event()

    async def ask(connection: Connection) -> None:
        asking.set()
        await connection.execute("SELECT pg_sleep(5)")

    monkeypatch.setattr(logging.root, "handlers", [])
    level = logging.root.level
    logs.configure("info")
    try:
        async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=1) as database:
            cancelled = asyncio.create_task(database.exchange(ask, tenant=None))
            await asking.wait()
            await cancel(cancelled)
        logging.getLogger("urllib3").info("a URL with a token")
        logging.getLogger("psycopg.pool").warning("something else")
        [line] = capsys.readouterr().err.splitlines()
        assert json.loads(line).items() >= {"event": "library_message", "message": "something else"}.items()
    finally:
        structlog.reset_defaults()
        logging.root.setLevel(level)


async def test_closing_does_not_wait_for_an_attempt_to_connect():
    """Each pool of a process waited five seconds for a frozen database, one after another."""
    loop, before = asyncio.get_running_loop(), asyncio.all_tasks()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(0)
        async with Database(f"host=127.0.0.1 port={listener.getsockname()[1]}", prepare=True):
            silent, _ = await loop.sock_accept(listener)
            began_s = loop.time()
        took_s = loop.time() - began_s
    silent.close()
    await until_async(lambda: asyncio.all_tasks() <= before)
    assert took_s < 4.9


def test_a_repeated_warning_of_psycopg_is_logged_once(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
):
    caplog.set_level(logging.WARNING)
    monkeypatch.setattr(caplog.handler, "filters", [partial(logs._filter_libraries, logs.Throttle(3600))])
    for name in ("psycopg.pool", "other"):
        for attempt in range(3):
            logging.getLogger(name).warning("attempt %d failed", attempt)
    names = [record.name for record in caplog.records if record.msg == "attempt %d failed"]
    assert names == ["psycopg.pool", "other", "other", "other"]


async def test_a_connection_is_discarded_without_a_free_descriptor(shared_access: Access) -> None:
    """The OSError ended the sweep for good, and left a timed-out transaction open."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    async with await connect(shared_access.of(Part.DELIVERY), prepare=False) as connection:
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        try:
            transaction.discard(connection)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        assert transaction.has_ended(connection)


async def test_the_log_keeps_the_cause_of_a_failure(single: Database) -> None:
    async def lose(connection: Connection) -> None:
        transaction.discard(connection)
        await connection.execute("SELECT 1")

    async def divide(connection: Connection) -> None:
        await connection.execute("SELECT 1 / 0")

    async def fill(connection: Connection) -> None:
        await connection.execute("DO $$ BEGIN RAISE disk_full; END $$")

    with capture_logs() as logged:
        for work in (lose, divide, fill):
            with logs.logging_errors("step_failed", step=work.__name__):
                await single.transact(work, tenant=None, kind="step")
    lost, unavailable, divided, full, _unavailable = logged
    assert "free some space" in full["advice"]
    assert (lost["kind"], bool(lost["why"])) == ("step", True)
    assert "database_failed" in unavailable["why"]
    assert (divided["sqlstate"], divided["why"]) == ("22012", None)


async def test_a_pooler_that_changes_to_statement_mode_fails_a_request_at_once(single: Database) -> None:
    """Regression: the retries outlasted the readiness probe, which then blamed the database's load."""
    refusal = "the server ended the session: transaction blocks not allowed in statement pooling mode"
    work = AsyncMock(side_effect=[transaction.NotBegun(refusal), None])
    with capture_logs() as logged, pytest.raises(Unavailable, match="database_failed"):
        await single.exchange(work, tenant=None, kind="step")
    assert [line["why"] for line in logged] == [why := f"{refusal}. Set PgBouncer's pool_mode to transaction"]
    assert pool.explain_failure(session.NotConnected(why)) == why


async def test_a_standby_stays_the_cause_if_the_last_retry_gets_no_connection(single: Database):
    work = AsyncMock(side_effect=[transaction.NotPrimary(), PoolTimeout("couldn't get a connection after 0.01 sec")])
    with capture_logs() as logged, pytest.raises(Unavailable) as raised:
        await single.exchange(work, tenant=None, kind="step")
    assert isinstance(raised.value.__context__, transaction.NotPrimary)
    assert [line["error"] for line in logged] == ["NotPrimary"]


async def test_a_login_that_times_out_closes_its_socket():
    """Regression: the socket stayed open until a garbage collection, and the server kept a connection slot for it."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        with pytest.raises(session.NotConnected, match="timeout") as _kept:
            await session.Session.connect(f"host=127.0.0.1 port={silent.getsockname()[1]} connect_timeout=2")
        read_until_closed(silent)


async def test_callers_that_have_given_up_do_not_accumulate_during_an_outage(monkeypatch: pytest.MonkeyPatch):
    """Regression: the pool kept each of them with its traceback, so memory grew for the whole outage."""
    monkeypatch.setattr("postseal.database.pool.POOL_WAIT_S", 0.02)
    async with Database("host=127.0.0.1 port=1", prepare=True) as database:
        for _ in range(10):
            with pytest.raises(Unavailable):
                await database.transact(lambda connection: connection.execute("SELECT"), tenant=None)
        assert database.stats().waiting <= 2


@pytest.mark.parametrize("frozen_s", [9.5, 10.2, 600])
async def test_a_frozen_process_does_not_blame_the_database(
    access: Access, monkeypatch: pytest.MonkeyPatch, frozen_s: float
) -> None:
    async def freeze(connection: Connection) -> None:
        clock.advance(frozen_s)
        await connection.execute("SELECT pg_sleep(2)")

    clock = LoopClock(monkeypatch)
    async with Database(access.of(Part.INGEST), prepare=True) as ingest:
        with pytest.raises(Unavailable, match="process was frozen"):
            await ingest.transact(freeze, tenant=None)


def test_the_words_of_the_schema_need_no_descriptor() -> None:
    """Regression: a failed listing was cached, so every NOT NULL violation counted as a fault of the database."""
    read_schema_words.cache_clear()
    with patch("os.scandir", side_effect=OSError):
        assert "idempotency_key" in read_schema_words()


async def test_a_cancelled_commit_does_not_count_as_rolled_back(access: Access) -> None:
    """A caller deletes its new key file after DatabaseBusy."""
    with as_owner(access) as owner:
        owner.execute("CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE query_canceled; END'")
        owner.execute(
            "CREATE CONSTRAINT TRIGGER fail AFTER INSERT ON tenants INITIALLY DEFERRED"
            " FOR EACH ROW EXECUTE FUNCTION fail()"
        )
    async with Database(access.of(Part.ADMIN), prepare=True) as admin:
        with pytest.raises(Unavailable, match="the commit was cancelled") as raised:
            await admin.transact(lambda each: each.execute("INSERT INTO tenants (tenant) VALUES ('acme')"), tenant=None)
    assert raised.type is Unavailable
