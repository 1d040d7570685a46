"""A primary with a real standby: the warning about asynchronous replication, and connections across a promotion."""

import asyncio
import errno
import shutil
import socket
import subprocess
import sys
from collections.abc import AsyncGenerator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import psycopg
import pytest
import structlog
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from raw_http import get
from served import running_site
from structlog.testing import capture_logs

from fleet import as_owner
from own_server import OwnServer, own_server
from postseal import names
from postseal.cli import output
from postseal.database import session, transaction
from postseal.database.access import Access, Reaper, WriteGate, connect_at_startup
from postseal.database.migrate import find_failover_risk
from postseal.database.pool import Database, Part, connect
from postseal.database.wal_positions import FILE_NAME, Positions, positions
from postseal.delivery import failover
from postseal.errors import StartupError
from postseal.logs import Throttle
from postseal.settings import Settings
from until import LoopClock, until, until_async

pytestmark = pytest.mark.system

Pair = tuple[OwnServer, OwnServer]


@pytest.fixture
def pair() -> Iterator[Pair]:
    """A primary and its asynchronous standby."""
    with own_server() as primary, own_server(standby_of=primary) as standby:
        yield primary, standby


def execute(server: OwnServer, *statements: str) -> None:
    with psycopg.connect(server.access.owner, autocommit=True, target_session_attrs="any") as owner:
        for statement in statements:
            owner.execute(statement)


def test_service_warns_while_commits_do_not_wait_for_the_standby(pair: Pair, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(failover, "CHECK_EVERY_S", 0.05)
    primary, _ = pair
    with capture_logs() as logged, running_site(primary.access, Settings()) as site:

        def wait_for_warning(text: str) -> None:
            until(lambda: text in site.ask(get("/readyz")).document.get("warning", ""))
            until(lambda: b"postseal_failover_unsafe 1" in site.ask(get("/metrics")).body)

        wait_for_warning("synchronous_standby_names")
        execute(primary, "ALTER SYSTEM SET synchronous_standby_names = '*'", "SELECT pg_reload_conf()")
        until(lambda: site.ask(get("/readyz")).document == {"status": "ready"})
        until(lambda: b"postseal_failover_unsafe 0" in site.ask(get("/metrics")).body)
        with psycopg.connect(primary.access.owner, replication="true", application_name="pg_receivewal"):
            wait_for_warning("matches pg_receivewal")
    assert len({entry["why"] for entry in logged if entry["event"] == "failover_unsafe"}) == 2


def test_the_old_passwords_work_while_a_migration_waits_for_the_standby(monkeypatch: pytest.MonkeyPatch):
    """Regression: the command was silent, and had already replaced the roles file."""
    monkeypatch.setattr(transaction, "SLOW_COMMIT_S", 0.01)
    with ThreadPoolExecutor(1) as thread, own_server() as server, capture_logs() as logged:
        execute(server, "ALTER SYSTEM SET synchronous_standby_names = 'missing'")
        server.stop()
        server.start()
        migrating = thread.submit(server.access.migrate, new_passwords=True)
        with psycopg.connect(server.access.owner, autocommit=True) as owner:
            until(lambda: owner.execute("SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'").rowcount)
        server.access.check()
        until(lambda: "commit_waiting" in [entry["event"] for entry in logged])
        execute(server, "ALTER SYSTEM RESET synchronous_standby_names", "SELECT pg_reload_conf()")
        assert migrating.result() == []
        server.access.check()


def test_service_is_ready_although_it_may_not_read_the_state_of_replication(
    access: Access, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(failover, "CHECK_EVERY_S", 0.01)
    with psycopg.connect(access.owner, autocommit=True) as owner:
        owner.execute("REVOKE ALL ON pg_stat_replication FROM PUBLIC")
        try:
            with capture_logs() as logged, running_site(access, Settings()) as site:
                until(lambda: owner.execute("SELECT FROM postseal.timelines").rowcount == 1)
                until(lambda: "database_failed" in [entry["event"] for entry in logged])
                assert site.ask(get("/readyz")).status == 200
        finally:
            owner.execute("GRANT SELECT ON pg_stat_replication TO PUBLIC")


@pytest.mark.anyio
async def test_backups_and_logical_replication_cause_no_warning():
    with (
        own_server() as server,
        psycopg.connect(server.access.owner, replication="true", application_name="pg_basebackup"),
        psycopg.connect(server.access.owner, replication="true", application_name="pg_receivewal"),
        psycopg.connect(server.access.owner, replication="database"),
    ):
        async with await connect(server.access.of(Part.DELIVERY), prepare=False) as connection:
            assert await find_failover_risk(connection) is None


@pytest.mark.anyio
async def test_connections_follow_a_promotion_while_the_old_primary_is_frozen(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
):
    """A connection attempt waited for the frozen host's timeout, and each open connection for its own deadline."""
    primary, standby = pair
    hosts = [conninfo_to_dict(server.access.owner)["host"] for server in pair]
    conninfo = make_conninfo(primary.access.of(Part.INGEST), host=",".join(hosts), connect_timeout=600)
    connect_host, has_refused = session.Session._connect_host, asyncio.Event()

    async def observe(*arguments: object) -> session.Session:
        try:
            return await connect_host(*arguments)
        except psycopg.OperationalError:
            has_refused.set()
            raise

    async with (
        await connect(conninfo, prepare=False) as old,
        await connect(primary.access.owner, prepare=False) as unrelated,
        asyncio.timeout(60),
    ):
        monkeypatch.setattr(session.Session, "_connect_host", observe)
        with primary.frozen():
            connecting = asyncio.create_task(connect(conninfo, prepare=False))
            await has_refused.wait()
            execute(standby, "SELECT pg_promote()")
            async with await connecting as new, await connect(conninfo, prepare=False):
                assert new.info.host == hosts[1]
                assert [transaction.is_discarded(each) for each in (old, new, unrelated)] == [True, False, False]


@asynccontextmanager
async def stale_pooler(server: OwnServer, address: str = "127.0.0.1", port: int = 0) -> AsyncGenerator[str]:
    """Yield the port of a proxy that reports the server's role from before a switchover, as PgBouncer does."""
    on, off = b"S\0\0\0\x16in_hot_standby\0on\0", b"S\0\0\0\x17in_hot_standby\0off\0"

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            while data := await reader.read(2**16):
                writer.write(data.replace(on, off) if on in data else data.replace(off, on))

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_server, to_server = await asyncio.open_unix_connection(server.home.run / ".s.PGSQL.5432")
        await asyncio.gather(copy(reader, to_server), copy(from_server, writer))

    async with await asyncio.start_server(serve, address, port) as proxy:
        yield str(proxy.sockets[0].getsockname()[1])


async def check_roles_behind_poolers(pair: Pair) -> None:
    """After a failover, libpq refused the new primary and accepted the standby. Open connections stayed there."""

    def port_at_startup(conninfo: str) -> str:
        with connect_at_startup(conninfo) as connection:
            return str(connection.info.port)

    async with stale_pooler(pair[0]) as primary, stale_pooler(pair[1]) as standby:
        both = make_conninfo(pair[0].access.owner, host="127.0.0.1,127.0.0.1", port=f"{standby},{primary}")
        for target, port in ("read-write", primary), ("standby", standby), ("primary", primary), ("read-only", standby):
            conninfo = make_conninfo(both, target_session_attrs=target)
            async with await connect(conninfo, prepare=False) as connection:
                assert str(connection.info.port) == port
            assert await asyncio.to_thread(port_at_startup, conninfo) == port
        assert await asyncio.to_thread(port_at_startup, make_conninfo(both, host="127.0.0.1", port=primary)) == primary
        demoted = make_conninfo(both, host="127.0.0.1", port=standby)
        with pytest.raises(StartupError, match=r"is a standby, not the primary. Check that `database_url`"):
            await asyncio.to_thread(port_at_startup, demoted)

        # These connections stand for those that a pooler kept open while its server became a standby.
        demoted = make_conninfo(demoted, target_session_attrs="any")
        for transact in (
            partial(transaction.in_transaction, work=find_failover_risk),
            partial(transaction.in_one_exchange, calls=[]),
        ):
            async with await connect(demoted, prepare=False) as connection:
                with pytest.raises(transaction.NotBegun) as refused:
                    await transact(connection)
                assert connection.closed
            assert str(output._explain_database_error(refused.value, "", {})).endswith("must lead to the primary")
        await Reaper(pair[0].access, structlog.get_logger())._watch(demoted, Mock(is_set=Mock(side_effect=[False])))


# The loop's clock stands still until two servers have answered. Then the time for the comparison is over.
STARTS = """
import asyncio, sys, time
from postseal.database.access import connect_at_startup
from postseal.database.session import COMPARE_HOSTS_S, Session
close, closed_at_s = Session.close, {}
Session.close = lambda session: closed_at_s.setdefault(session, time.monotonic()) and close(session)
def now_s(_loop):
    return COMPARE_HOSTS_S + time.monotonic() - sorted(closed_at_s.values())[1] if len(closed_at_s) > 1 else 0
asyncio.BaseEventLoop.time = now_s
with connect_at_startup(sys.argv[1]) as connection:
    print(connection.info.host)
"""


@pytest.mark.anyio
async def test_a_process_chooses_neither_a_standby_nor_a_superseded_primary(pair: Pair):
    """While the new primary restarted, all sessions moved to the old one, where a revoked credential still worked."""
    await check_roles_behind_poolers(pair)  # A pair of its own would take two seconds to start.
    primary, standby = pair
    hosts = [conninfo_to_dict(server.access.owner)["host"] for server in pair]
    conninfo = make_conninfo(primary.access.of(Part.INGEST), host=",".join(hosts))

    async def connect_once() -> str:
        async with await connect(conninfo, prepare=False) as connection:
            return connection.info.host

    primary.stop()
    execute(standby, "SELECT pg_promote()")
    assert await connect_once() == hosts[1]
    primary.start()
    standby.stop()
    with pytest.raises(psycopg.OperationalError, match="superseded"):
        await connect_once()
    standby.start()
    assert await connect_once() == hosts[1]

    # A new process took the first host that accepted writes. A silent host must not hold up the comparison.
    with socket.create_server(("127.0.0.1", 0)) as silent:
        ports = f"5432,{silent.getsockname()[1]},5432"
        conninfo = make_conninfo(conninfo, host=",127.0.0.1,".join(hosts), port=ports, connect_timeout=600)
        assert subprocess.check_output([sys.executable, "-c", STARTS, conninfo], text=True).strip() == hosts[1]


@pytest.mark.anyio
async def test_a_promoted_server_supersedes_the_old_primary_even_if_it_is_read_only(pair: Pair):
    hosts = [str(conninfo_to_dict(each.access.owner)["host"]) for each in pair]
    conninfo = make_conninfo(pair[0].access.owner, host=",".join(hosts), target_session_attrs="read-write")
    await asyncio.to_thread(execute, pair[1], "SELECT pg_promote()")
    await asyncio.to_thread(execute, pair[1], "ALTER ROLE CURRENT_USER SET default_transaction_read_only = on")
    with pytest.raises(psycopg.OperationalError, match=r"superseded by a promotion.*read_only is on\. Turn"):
        await connect(conninfo, prepare=False)


async def port_of(connection: transaction.Connection) -> str:
    return str(connection.info.port)


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_processes_leave_an_old_primary_that_still_answers(pair: Pair, monkeypatch: pytest.MonkeyPatch):
    """A running process stayed there. A new process chose it if a lookup was slow or had failed once."""
    monkeypatch.setattr(session, "COMPARE_EVERY_S", 0.01)
    monkeypatch.setattr(session, "COMPARE_HOSTS_S", 30)
    monkeypatch.setattr(session, "COMPARE_LAG_S", 90)
    base, clock, addresses = pair[0].access.owner, LoopClock(monkeypatch), {"moving": ["127.0.0.1"], "lost": []}

    async def resolve(host: str, **_: float) -> list[str]:
        if host == "slow" and host not in addresses:
            clock.advance(31)
            await asyncio.sleep(0.01)
        if not (found := addresses.get(host, ["127.0.0.1"])):
            raise socket.gaierror
        return found

    async def choose(hosts: str) -> str:
        conninfo = make_conninfo(base, host=hosts, port=f"{old},{new}", connect_timeout=600)
        async with await connect(conninfo, prepare=False) as connection:
            return await port_of(connection)

    monkeypatch.setattr(names, "resolve", resolve)
    async with (
        stale_pooler(pair[0]) as old,
        stale_pooler(pair[1]) as new,
        stale_pooler(pair[1], "127.0.0.2", int(old)),
        Database(make_conninfo(base, host="a,b", port=f"{old},{new}"), prepare=False) as listed,
        Database(make_conninfo(base, host="moving", port=old), prepare=False) as named,
    ):
        stale = [await each.connect_unpooled() for each in (listed, named)]
        with capture_logs() as logged:
            await asyncio.to_thread(execute, pair[1], "SELECT pg_promote()")
            await until_async(lambda: transaction.is_discarded(stale[0]))
            assert not transaction.is_discarded(stale[1])
            addresses["moving"] = ["127.0.0.2"]
            await until_async(lambda: transaction.is_discarded(stale[1]))
        assert [entry["event"] for entry in logged] == ["database_promoted"] * 2
        assert await listed.transact(port_of, tenant=None) == new
        for connection in stale:
            assert connection.is_superseded
            await connection.close()

        assert await choose("a,lost") == old
        del addresses["lost"]
        await asyncio.sleep(2 * session.COMPARE_EVERY_S)  # An incomplete comparison is not repeated any sooner.
        monkeypatch.setattr(session.Session, "_last_endpoint", ("a", old, "127.0.0.1"))
        assert await choose("a,lost") == new
    async with stale_pooler(pair[0]) as old, stale_pooler(pair[1]) as new:
        monkeypatch.setattr(session, "SET_UP_TIMEOUT_S", 600)
        assert await choose("a,slow") == new
        addresses["slow"] = ["127.0.0.1"]

        # A later timeline of another cluster says nothing about this one.
        async with await connect(make_conninfo(base, host="a,slow", port=f"{old},{new}"), prepare=False) as own:
            foreign = session.SET_UP.replace("(pg_control_system()).system_identifier", "1")
            monkeypatch.setattr(session, "SET_UP", foreign.replace("pg_walfile_name(pg_current_wal_lsn())", "'9'"))
            await choose("a,slow")
            assert not transaction.is_discarded(own)


@pytest.mark.anyio
async def test_a_refused_login_and_a_second_primary_are_logged_once(pair: Pair, monkeypatch: pytest.MonkeyPatch):
    """Nothing was logged until a failover failed, or until a restart moved the service to the other primary."""
    monkeypatch.setattr(session, "COMPARE_EVERY_S", 0.01)
    monkeypatch.setattr(session, "RETRY_WATCH_S", 0.01)
    # Both servers report the same timeline, as they do after two promotions from one parent.
    monkeypatch.setattr(session, "SET_UP", session.SET_UP.replace("pg_walfile_name(pg_current_wal_lsn())", "'2'"))
    opened, set_up, steps = session.Session._opened, session.Session._set_up, list[str]()
    monkeypatch.setattr(
        session.Session, "_opened", Mock(side_effect=lambda at, info: steps.append(at[1]) or opened(at, info))
    )
    monkeypatch.setattr(
        session.Session, "_set_up", lambda at, info: steps.append(str(at.info.port)) or set_up(at, info)
    )

    async def watch(port: str, conninfo: str) -> list[str]:
        steps.clear()
        with capture_logs() as logged:
            watcher = asyncio.create_task(session.Session._watch(("127.0.0.1", port, ""), conninfo))
            await until_async(lambda: steps.count(port) > 4)
            watcher.cancel()
            await asyncio.wait([watcher])
        return [entry["event"] for entry in logged]

    async with stale_pooler(pair[0]) as used, stale_pooler(pair[0]) as alias, stale_pooler(pair[1]) as other:
        conninfo = make_conninfo(pair[0].access.of(Part.INGEST), host="127.0.0.1", port=used)
        async with await connect(conninfo, prepare=False):
            assert await watch(other, make_conninfo(conninfo, user="unknown")) == ["database_host_unusable"]
            assert await watch(other, conninfo) == []
            await asyncio.to_thread(execute, pair[1], "SELECT pg_promote()")
            assert await watch(alias, conninfo) == []
            assert await watch(other, conninfo) == ["database_has_two_primaries"]


async def went_back(server: OwnServer, conninfo: str) -> bool:
    """Whether the server is found to have lost commits. The log must agree with the database."""
    host = conninfo_to_dict(server.access.owner)["host"]
    async with Database(make_conninfo(conninfo, host=host), prepare=False, size=1) as database:
        with capture_logs() as logged:
            await database.transact(failover.detect_rollback, tenant=None)
        is_recorded = await database.transact(failover.last_rollback, tenant=None) is not None
    assert is_recorded == ("database_went_back" in [entry["event"] for entry in logged])
    return is_recorded


@pytest.mark.anyio
async def test_a_process_that_starts_after_a_promotion_notices_it(pair: Pair, monkeypatch: pytest.MonkeyPatch):
    primary, standby = pair
    conninfo = primary.access.of(Part.DELIVERY)
    assert not await went_back(primary, conninfo)
    with psycopg.connect(standby.access.owner, autocommit=True, target_session_attrs="any") as owner:
        until(lambda: owner.execute("SELECT FROM postseal.timelines").rowcount == 1)
        owner.execute("SELECT pg_promote()")
    monkeypatch.setattr(positions, "_seen", {})
    assert await went_back(standby, conninfo)


@pytest.mark.anyio
@pytest.mark.parametrize("has_later_wal", [False, True])
async def test_older_files_of_the_same_server_are_noticed_but_a_restart_is_not(*, has_later_wal: bool):
    """An ANALYZE on the restored server, before the service could connect, hid the rollback."""
    with own_server() as server:
        conninfo, data = server.access.of(Part.DELIVERY), server.home.data
        assert not await went_back(server, conninfo)
        server.stop()
        subprocess.run(["cp", "-a", data, f"{data}.old"], check=True)
        server.start()
        execute(server, "SELECT pg_switch_wal()")
        if has_later_wal:
            execute(server, "UPDATE postseal.timelines SET seen_at = seen_at - interval '1 minute'")
            async with Database(conninfo, prepare=False, size=1) as database:
                await database.transact(partial(failover.check_clock, lease_s=60), tenant=None)
        assert not await went_back(server, conninfo)
        server.stop()
        shutil.rmtree(data)
        shutil.move(f"{data}.old", data)
        server.start()
        if has_later_wal:
            execute(server, *["SELECT pg_switch_wal()", "ANALYZE postseal.timelines"] * 3)
        assert await went_back(server, conninfo)


async def watch(server: OwnServer, conninfo: str, until_sql: str) -> None:
    """Watch the server like a service, until two checks have followed the statement's first row."""
    host = conninfo_to_dict(server.access.owner)["host"]
    async with (
        Database(make_conninfo(conninfo, host=host), prepare=False, size=1) as database,
        failover.watched_database(database, gate := WriteGate(None), lease_s=60),
    ):
        with psycopg.connect(server.access.owner, autocommit=True) as owner:
            await until_async(lambda: owner.execute(until_sql.encode()).rowcount)
        for _ in range(3):
            checked_s = gate._checked_s
            await until_async(lambda: gate._checked_s > checked_s)  # noqa: B023 - it is awaited at once


@pytest.mark.anyio
@pytest.mark.parametrize("fault", ["none", "older files", "old primary", "damaged record", "readable record"])
async def test_a_restarted_service_notices_a_server_that_is_behind_its_record(
    pair: Pair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
):
    """Regression: the service reused delivery numbers, and deleted the payloads of a lost legal hold."""
    primary, standby = pair
    conninfo, data = primary.access.of(Part.DELIVERY), primary.home.data

    def restart_service() -> None:
        monkeypatch.setattr(positions, "_seen", {})
        monkeypatch.setattr(positions, "_file", None)
        positions.load(tmp_path)

    monkeypatch.setattr(failover, "CHECK_EVERY_S", 0.01)
    restart_service()
    await watch(primary, conninfo, "SELECT FROM postseal.timelines")
    if fault == "old primary":
        with psycopg.connect(standby.access.owner, autocommit=True, target_session_attrs="any") as owner:
            until(lambda: owner.execute("SELECT FROM postseal.timelines").rowcount)
            owner.execute("SELECT pg_promote()")
        assert await went_back(standby, conninfo)  # A command, or another machine, begins the new timeline.
        restart_service()
        await watch(standby, conninfo, "SELECT FROM postseal.timelines WHERE timeline = 2")
    else:
        primary.stop()
        subprocess.run(["cp", "-a", data, f"{data}.old"], check=True)
        primary.start()
        execute(primary, "UPDATE postseal.timelines SET seen_at = seen_at - interval '1 minute'")
        await watch(primary, conninfo, "SELECT FROM postseal.timelines WHERE ticks > 0")
    if fault == "readable record":
        (tmp_path / FILE_NAME).chmod(0o644)
    if fault in ("older files", "readable record"):
        primary.stop()
        shutil.rmtree(data)
        shutil.move(f"{data}.old", data)
        primary.start()
    if fault == "damaged record":
        (tmp_path / FILE_NAME).write_bytes(b"\xff")
    restart_service()
    assert await went_back(primary, conninfo) == (fault not in ("none", "damaged record"))


@pytest.mark.parametrize(
    ("newest", "ended"),
    [("1/2/3/00000002", 1), ("1/2/3/00000001", 0), ("1/9/9/00000001", 0)],
    ids=["promoted", "same", "copy"],
)
def test_only_a_promotion_ends_a_timeline(access: Access, newest: str, ended: int):
    """A service on a restored copy must not make the original look like an old primary."""
    with as_owner(access) as owner:
        owner.execute("INSERT INTO timelines (timeline, server) VALUES (1, '1/2/3/00000001'), (2, %s)", [newest])
        assert owner.execute(failover.ENDED_TIMELINES).rowcount == ended


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("number", "advice"), [(errno.ENOENT, "writable"), (errno.ENOSPC, "space"), (errno.EMFILE, "limit")]
)
async def test_a_service_warns_if_it_cannot_save_the_position(
    access: Access, monkeypatch: pytest.MonkeyPatch, number: int, advice: str
):
    monkeypatch.setattr(type(positions), "save", Mock(side_effect=OSError(number, "the cause")))
    monkeypatch.setattr(failover, "SAVE_EVERY_S", 0.01)
    monkeypatch.setattr(failover, "_save_throttle", Throttle())
    with capture_logs() as logged:
        async with (
            Database(access.of(Part.DELIVERY), prepare=False, size=1) as database,
            failover.watched_database(database, WriteGate(None), lease_s=60),
        ):
            await until_async(lambda: "wal_positions_not_saved" in [entry["event"] for entry in logged])
    assert advice in next(entry["advice"] for entry in logged if entry["event"] == "wal_positions_not_saved")


def test_a_save_that_another_process_interrupts_is_no_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Each process deletes the other's unfinished file. The log then advised to make the directory writable."""
    (own := Positions()).load(tmp_path)
    own.advance(datetime.now(UTC), (1, 1))
    with monkeypatch.context() as patched:
        patched.setattr("postseal.private_files.sync_folder", lambda _: (tmp_path / f"{FILE_NAME}.new").unlink())
        own.save()
    own.save()
    (later := Positions()).load(tmp_path)
    assert later.copy() == own.copy()


@pytest.mark.anyio
async def test_each_host_of_a_url_without_ports_is_tried():
    """The error was "could not match 2 port numbers to 1 hosts"."""
    with pytest.raises(psycopg.OperationalError, match=r"(/missing-[ab]/\.s\.PGSQL\.5432.*){2}"):
        await connect("postgresql://%2Fmissing-a,%2Fmissing-b/postseal", prepare=False)
