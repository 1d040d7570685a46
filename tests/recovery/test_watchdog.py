"""Long commands do not wait in silence for a frozen server or for a standby."""

import asyncio
import gc
import os
import select
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from threading import Event
from typing import LiteralString
from unittest.mock import Mock

import psycopg
import pytest
from psycopg.conninfo import make_conninfo
from structlog.testing import capture_logs

from fleet import as_owner
from own_server import own_server
from postseal.database.access import Access
from postseal.recovery import watchdog
from postseal.recovery.backup import back_up
from postseal.recovery.cells import open_cell
from postseal.recovery.verify import verify
from until import WAIT_LIMIT_S, read_until_closed, until, until_async


async def read_queue(access: Access) -> None:
    async with open_cell(access, "acme") as cell, cell.transaction():
        await cell.query("SELECT FROM queue")


def test_commands_give_up_on_a_frozen_server(archive: Path, monkeypatch: pytest.MonkeyPatch):
    wait_for_silence, is_frozen = watchdog._wait_for_silence, Event()

    async def probe_once_frozen(conninfo: str) -> None:
        await until_async(is_frozen.is_set)
        await wait_for_silence(conninfo)

    monkeypatch.setattr(watchdog, "_wait_for_silence", probe_once_frozen)
    monkeypatch.setattr(watchdog, "PROBE_EVERY_S", 0)
    monkeypatch.setattr(watchdog, "SILENT_S", 0.1)
    with own_server() as server, ThreadPoolExecutor() as threads, as_owner(server.access) as owner:
        access = server.access
        owner.execute("BEGIN; LOCK TABLE queue")
        commands = [threads.submit(asyncio.run, flow) for flow in (verify(access), read_queue(access))]
        commands.append(threads.submit(back_up, access, archive))
        until(lambda: owner.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount == len(commands))
        with server.frozen():
            is_frozen.set()
            for command in commands:
                with pytest.raises(watchdog.ServerSilent, match="did not answer"):
                    command.result(WAIT_LIMIT_S)
    assert list(archive.parent.iterdir()) == []


@pytest.mark.parametrize(
    "statement", [b"COPY (SELECT repeat('x', 50000000)) TO STDOUT", b"CREATE TEMP TABLE t (); COPY t FROM STDIN"]
)
def test_the_server_ends_a_command_that_froze_in_a_copy(
    access: Access, monkeypatch: pytest.MonkeyPatch, statement: bytes
):
    """No timeout applies on a Unix socket, and the service may not end the owner's sessions."""
    monkeypatch.setattr(watchdog, "FROZEN_AFTER_S", 0.1)
    monkeypatch.setattr(watchdog, "GUARD_EVERY_S", 0.02)
    sessions = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'frozen'"
    conninfo = f"{access.owner} application_name=frozen options=-crole={access.prefix}_owner"  # A default role.
    with as_owner(access) as owner, closing(psycopg.connect(conninfo)) as client, watchdog.watching(client, conninfo):
        guards = f"{sessions} AND query LIKE '%DO $$%'"
        until(lambda: owner.execute(guards).rowcount == 1)
        [lost] = owner.execute(guards).fetchall()
        owner.execute("SELECT pg_terminate_backend(%s)", lost)
        until(lambda: owner.execute(guards).fetchall() not in ([], [lost]))
        client.execute("SELECT pg_sleep(0.3)")  # Only a wait for the client counts.
        client.pgconn.send_query(statement)
        client.pgconn.flush()
        until(lambda: (client.info.backend_pid,) not in owner.execute(sessions).fetchall())


@pytest.mark.parametrize(
    "restriction", ["ALTER ROLE nightly CONNECTION LIMIT 1", "REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC"]
)
def test_a_backup_without_its_guard_warns_once_and_succeeds(
    archive: Path, monkeypatch: pytest.MonkeyPatch, restriction: LiteralString
):
    monkeypatch.setattr(watchdog, "GUARD_EVERY_S", 0.01)
    watchdog._report_missing_guard.cache_clear()
    with own_server() as server, ThreadPoolExecutor() as threads, as_owner(server.access) as owner:
        owner.execute("RESET ROLE; CREATE ROLE nightly LOGIN PASSWORD 'x' BYPASSRLS IN ROLE pg_read_all_data")
        owner.execute(restriction)
        access = replace(server.access, owner=make_conninfo(server.access.owner, user="nightly", password="x"))
        connect = Mock(wraps=psycopg.connect)
        monkeypatch.setattr(psycopg, "connect", connect)
        with capture_logs() as logged:
            with owner.transaction():
                owner.execute("LOCK TABLE queue")
                backup = threads.submit(back_up, access, archive)
                until(lambda: connect.call_count > 4 or backup.done())
            backup.result(WAIT_LIMIT_S)
    assert [(entry["event"], entry["log_level"]) for entry in logged] == [("freeze_guard_missing", "error")]
    assert all(remedy in logged[0]["advice"] for remedy in ("CONNECTION LIMIT", "plpgsql", "track_activities"))


def test_a_guard_that_cannot_see_the_command_is_reported(access: Access, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(watchdog, "_report_missing_guard", report := Mock())
    conninfo = f"{access.owner} options=-ctrack_activities=off"
    with closing(psycopg.connect(conninfo)) as client, watchdog.watching(client, conninfo):
        until(lambda: report.called)


def test_a_server_that_stops_is_not_reported_as_a_missing_guard(monkeypatch: pytest.MonkeyPatch):
    """Regression: in a failover, the log said that the command continues, and blamed the limits of its login."""
    monkeypatch.setattr(watchdog, "GUARD_EVERY_S", 0.01)
    monkeypatch.setattr(watchdog, "_report_missing_guard", report := Mock())
    guards = "SELECT FROM pg_stat_activity WHERE query LIKE '%DO $$%' AND pid <> pg_backend_pid()"
    with (
        own_server() as server,
        closing(psycopg.connect(server.access.owner, autocommit=True)) as client,
        watchdog.watching(client, server.access.owner),
    ):
        until(lambda: client.execute(guards).rowcount)
        monkeypatch.setattr(psycopg, "connect", connect := Mock(wraps=psycopg.connect))
        server.stop()
        connect.reset_mock()
        until(lambda: connect.call_count > 2)
        server.start()
    report.assert_not_called()


def test_short_commands_leave_no_connection(access: Access):
    """Regression: a guard that was stopped during its login kept the socket until the next garbage collection."""

    def count_descriptors() -> int:
        return len(list(Path("/proc/self/fd").iterdir()))

    with closing(psycopg.connect(access.owner)) as client:
        before = count_descriptors()
        gc.disable()
        try:
            for _ in range(20):
                with watchdog.watching(client, access.owner):
                    client.execute("SELECT 1")
            until(lambda: count_descriptors() <= before)
        finally:
            gc.enable()


@pytest.mark.anyio
async def test_a_long_statement_outlasts_a_server_that_refuses_logins(access: Access, monkeypatch: pytest.MonkeyPatch):
    refusals: list[str] = []

    async def refuse(conninfo: str) -> None:
        refusals.append(conninfo)
        raise psycopg.OperationalError("too many clients")

    monkeypatch.setattr(watchdog, "PROBE_EVERY_S", 0.01)
    async with open_cell(access, "acme") as cell:
        monkeypatch.setattr(psycopg.AsyncConnection, "connect", refuse)
        while len(refusals) < 20:
            await cell.query("SELECT pg_sleep(0.05)")


@pytest.mark.anyio
async def test_a_slow_commit_is_reported_and_goes_on(access: Access, monkeypatch: pytest.MonkeyPatch):
    """A deferred constraint holds up the commit, as a missing standby does."""
    monkeypatch.setattr("postseal.database.transaction.SLOW_COMMIT_S", 0.01)

    async def insert() -> None:
        async with open_cell(access, "acme") as cell, cell.transaction():
            await cell.query("INSERT INTO slow VALUES (1)")

    with as_owner(access) as owner, capture_logs() as logged:
        owner.execute("CREATE TABLE slow (id int UNIQUE INITIALLY DEFERRED); GRANT INSERT ON slow TO PUBLIC")
        with owner.transaction(force_rollback=True):
            owner.execute("INSERT INTO slow VALUES (1)")
            inserting = asyncio.create_task(insert())
            await until_async(lambda: bool(logged) or inserting.done())
        await inserting
        owner.execute("DROP TABLE slow")
    assert [entry["event"] for entry in logged] == ["commit_waiting"]


@pytest.mark.anyio
async def test_a_cancelled_probe_closes_its_socket(monkeypatch: pytest.MonkeyPatch):
    """Regression: the unfinished login blocked DROP DATABASE on the whole server for a minute."""
    monkeypatch.setattr(watchdog, "PROBE_EVERY_S", 0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        probing = asyncio.create_task(watchdog._wait_for_silence(f"host=127.0.0.1 port={silent.getsockname()[1]}"))
        await until_async(lambda: bool(select.select([silent], [], [], 0)[0]))
        probing.cancel()
        await asyncio.wait([probing])
        read_until_closed(silent)


def test_a_cancelled_guard_still_ends_a_frozen_command(access: Access):
    """Regression: a job that cancels long queries ended the guard, and the frozen command could not restart it."""
    select_wait = "SELECT wait_event FROM pg_stat_activity WHERE pid = %s"
    with as_owner(access) as owner, closing(psycopg.connect(access.owner, autocommit=True)) as guard:
        with closing(psycopg.connect(access.owner)) as client:
            pid, guard_pid = client.info.backend_pid, guard.info.backend_pid
            client.pgconn.send_query(b"CREATE TEMP TABLE t (); COPY t FROM STDIN")
            until(lambda: owner.execute("SELECT FROM pg_stat_progress_copy WHERE pid = %s", [pid]).rowcount)
            guard.pgconn.send_query(watchdog.GUARD.format(pid=pid, after_s=0, every_s=3_600).encode())

            def cancel_if_asleep() -> None:
                if owner.execute(select_wait, [guard_pid]).fetchone() == ("PgSleep",):
                    guard.cancel_safe()

            until(lambda: cancel_if_asleep() or not owner.execute(select_wait, [pid]).rowcount)
        owner.execute("SELECT pg_terminate_backend(%s)", [guard_pid])


@pytest.mark.new_database
def test_the_guard_runs_no_function_of_another_schema(access: Access):
    with psycopg.connect(access.owner, autocommit=True) as guard:
        guard.execute("CREATE FUNCTION public.concat_ws(text, timestamptz, bigint) RETURNS text RETURN 1 / 0")
        guard.execute(watchdog.GUARD.format(pid="0", after_s="1", every_s="1"))


def test_the_server_ends_a_command_that_froze_at_the_end_of_a_result(access: Access, monkeypatch: pytest.MonkeyPatch):
    """The session is already `idle in transaction` when it writes the last bytes, and no timeout ends that write."""
    monkeypatch.setattr(watchdog, "FROZEN_AFTER_S", 0.1)
    monkeypatch.setattr(watchdog, "GUARD_EVERY_S", 0.02)
    select_state, query = "SELECT state, wait_event FROM pg_stat_activity WHERE pid = %s", b"SELECT repeat('x', 7000)\0"
    with as_owner(access) as owner, closing(psycopg.connect(access.owner)) as client:
        [pid] = client.execute("SELECT pg_backend_pid()")
        os.write(client.fileno(), (b"Q" + (4 + len(query)).to_bytes(4) + query) * 2_000)
        until(lambda: owner.execute(select_state, pid).fetchone() == ("idle in transaction", "ClientWrite"))
        with watchdog.watching(client, access.owner):
            until(lambda: not owner.execute(select_state, pid).rowcount)
