"""Sessions that no timeout of PostgreSQL ends are terminated, and working sessions are not."""

import asyncio
import os
import re
import signal
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psycopg
import pytest
import structlog
from structlog.testing import capture_logs

from fleet import as_owner
from own_server import own_server
from postseal.database import access as module
from postseal.database.access import Access, Reaper, open_access
from postseal.database.data_dir import Home
from postseal.database.embedded import Disk
from postseal.database.migrate import migrate
from postseal.database.pool import Database, Part, connect
from postseal.private_files import replace_private
from postseal.recovery.cells import allow_long_work
from postseal.settings import Settings
from until import until

LOG = structlog.get_logger()


def embedded_reaper(access: Access) -> Reaper:
    return Reaper(replace(access, disk=Disk(Home(access.passfile.parent), min_free_bytes=0, log=LOG)), LOG)


def check(reaper: Reaper, access: Access, now_s: float) -> None:
    async def run() -> None:
        async with await connect(access.owner, prepare=False) as connection:
            await reaper.check(connection, now_s)

    asyncio.run(run())


def wait_event(access: Access, client: psycopg.Connection[Any]) -> str | None:
    """The state and wait event of the client's session; None once it has ended."""
    query = "SELECT concat(state, '/', wait_event) FROM pg_stat_activity WHERE pid = %s"
    with as_owner(access) as owner:
        row = owner.execute(query, [client.info.backend_pid]).fetchone()
    return row and row[0]


@pytest.mark.parametrize(("size", "event"), [(1, "active/ClientRead"), (5_000_000, "active/ClientWrite")])
def test_a_client_frozen_in_a_pipeline_is_terminated(
    access: Access, monkeypatch: pytest.MonkeyPatch, size: int, event: str
):
    """Any other process does it, without the owner's login."""
    monkeypatch.setattr(module, "CHECK_EVERY_S", 0.02)
    monkeypatch.setattr(module, "FROZEN_AFTER_S", 0.1)
    settings = Settings(database_url=f"{access.owner} user=nobody", roles_file=str(access.passfile))
    with closing(psycopg.connect(access.of(Part.DELIVERY))) as client:
        client.pgconn.enter_pipeline_mode()
        client.pgconn.send_query_params(b"SELECT repeat('x', %d)" % size, None)
        client.pgconn.flush()
        until(lambda: wait_event(access, client) == event)
        with open_access(settings, log=LOG):
            until(lambda: wait_event(access, client) is None)


def test_a_migration_gets_past_a_client_that_stopped_reading(monkeypatch: pytest.MonkeyPatch):
    """A command ends too soon to watch the session, and the embedded database migrates while it is opened."""
    monkeypatch.setattr(module, "CHECK_EVERY_S", 0.02)
    monkeypatch.setattr(module, "FROZEN_AFTER_S", 0.1)
    monkeypatch.setattr(module, "time", Mock(monotonic=lambda: 0))  # No time passes between the checks.
    with own_server() as server, closing(psycopg.connect(server.access.of(Part.INGEST))) as client:
        client.pgconn.send_query(b"SELECT repeat('x', 5000000), (SELECT count(*) FROM postseal.payloads)")
        until(lambda: wait_event(server.access, client) == "active/ClientWrite")

        def migrate(connection: psycopg.Connection, *_: object, **__: object) -> list[object]:
            connection.execute("BEGIN; SET LOCAL lock_timeout = '20s'; LOCK postseal.payloads; COMMIT")
            return []

        monkeypatch.setattr(module, "migrate", migrate)
        with open_access(Settings(data_dir=str(server.home.root)), log=LOG):
            until(lambda: wait_event(server.access, client) is None)


def test_the_reaper_leaves_a_server_that_does_not_answer(access: Access, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "CHECK_EVERY_S", 0.02)
    monkeypatch.setattr(module, "CHECK_DEADLINE_S", 0.2)
    monkeypatch.setattr(module, "TRANSACTIONS", "SELECT pg_advisory_xact_lock(1), 1")
    waiting = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"
    sessions = set[object]()

    def has_reconnected() -> bool:
        sessions.update(owner.execute(waiting))  # The server may end one session before the next begins.
        return len(sessions) > 1

    with as_owner(access) as owner:
        owner.execute("SELECT pg_advisory_lock(1)")
        with Reaper(access, LOG).running(as_owner=True):
            until(has_reconnected)


def test_a_default_role_does_not_hide_the_logins_frozen_session(access: Access):
    limited = replace(access, owner=f"{access.owner} options=-crole={access.prefix}_owner")
    reaper = Reaper(limited, LOG)
    with closing(psycopg.connect(access.owner)) as client, capture_logs() as logs:
        client.pgconn.exec_(b"CREATE TEMP TABLE lines (); COPY lines FROM STDIN")
        until(lambda: wait_event(access, client) == "active/ClientRead")
        for now_s in (0, module.FROZEN_AFTER_S):
            check(reaper, limited, now_s)
        assert [event["backend"] for event in logs] == [client.info.backend_pid]


def test_a_copy_is_terminated_only_when_it_stops(access: Access):
    """An idle connection and another program's transaction are left alone."""
    reaper = Reaper(access, LOG)
    with (
        closing(psycopg.connect(access.owner)) as client,
        psycopg.connect(access.of(Part.DELIVERY)),
        psycopg.connect(access.owner, application_name="psql") as person,
        as_owner(access) as owner,
        capture_logs() as logs,
    ):
        person.execute("SELECT 1")
        client.pgconn.exec_(b"CREATE TABLE lines (line text); COPY lines FROM STDIN")
        progress = "SELECT FROM pg_stat_progress_copy WHERE datname = current_database() AND bytes_processed = %s"
        for minute in (1, 2, 3):
            client.pgconn.put_copy_data(b"x\n")
            client.pgconn.flush()
            until(lambda size=2 * minute: owner.execute(progress, [size]).rowcount == 1)
            until(lambda: wait_event(access, client) == "active/ClientRead")
            check(reaper, access, 60 * minute)
        assert logs == []
        check(reaper, access, 180 + module.FROZEN_AFTER_S)
        assert [event["backend"] for event in logs] == [client.info.backend_pid]


@pytest.mark.new_database
def test_the_reaper_runs_no_function_of_another_schema(access: Access):
    """A function with the exact argument types is preferred to the catalogue's, even if its schema comes later."""
    reaper = embedded_reaper(access)
    with closing(psycopg.connect(access.owner, autocommit=True)) as client, capture_logs() as logs:
        client.execute("CREATE FUNCTION public.concat_ws(text, int, timestamptz, bigint) RETURNS text RETURN $2 / 0")
        client.execute("BEGIN")
        until(lambda: wait_event(access, client) == "idle in transaction/ClientRead")
        check(reaper, access, 0)
        check(reaper, access, 60)
    assert [line["why"] for line in logs] == ["frozen"]


def test_a_working_session_is_left_alone_without_track_activities(access: Access):
    """Regression: the session's state never changed, so it counted as frozen."""
    untracked = replace(access, owner=f"{access.owner} options='-c track_activities=off'")
    reaper = Reaper(untracked, LOG)
    with closing(psycopg.connect(untracked.owner)) as client, capture_logs() as logs:
        for minute in range(3):
            client.execute("SELECT 1")
            until(lambda: wait_event(access, client) == "disabled/ClientRead")
            check(reaper, untracked, 60 * minute)
        client.commit()
    assert [(line["event"], line["why"]) for line in logs] == [
        ("database_sessions_unchecked", "track_activities is off")
    ]


def test_a_backend_that_survives_its_termination_is_reported_once(access: Access):
    reaper = Reaper(access, LOG)
    with closing(psycopg.connect(access.owner)) as client, capture_logs() as logs:
        client.execute("SELECT 1")
        until(lambda: wait_event(access, client) == "idle in transaction/ClientRead")
        os.kill(client.info.backend_pid, signal.SIGSTOP)
        try:
            for minute in range(5):
                check(reaper, access, 60 * minute)
        finally:
            os.kill(client.info.backend_pid, signal.SIGCONT)
    assert [event["event"] for event in logs] == ["database_session_terminated", "database_session_stuck"]


def test_a_role_that_cannot_be_checked_is_reported_once(access: Access, monkeypatch: pytest.MonkeyPatch):
    """The server may have no free connection, so a frozen session of that role would keep its locks."""

    async def refuse(*_: object, **__: object) -> None:
        raise psycopg.OperationalError

    reaper = Reaper(access, LOG)
    monkeypatch.setattr(module, "connect", refuse)
    with psycopg.connect(access.of(Part.DELIVERY)) as client, capture_logs() as logs:
        client.execute("SELECT 1")
        for minute in range(3):
            check(reaper, access, 60 * minute)
    assert [(event["event"], event["role"]) for event in logs] == [("database_sessions_unchecked", "postseal_delivery")]


def test_a_stale_roles_file_is_named_as_the_reason_for_unchecked_sessions(access: Access, tmp_path: Path):
    """Regression: the advice was to free a connection. An earlier failure with another cause must not hide this one."""
    stale = replace(access, passfile=tmp_path / "roles.pgpass")
    reaper = Reaper(stale, LOG)
    with psycopg.connect(access.of(Part.DELIVERY)) as client, capture_logs() as logs:
        client.execute("SELECT 1")
        check(reaper, access, 0)
        replace_private(stale.passfile, b"*:*:*:postseal_delivery:earlier\n")
        check(reaper, access, 60)
    assert "no password supplied" in logs[0]["why"]
    assert "copy the current roles file here" in logs[1]["why"]


def test_the_server_ends_idle_snapshots_by_itself(access: Access):
    """A frozen backup, restore, verify or recover has the same idle timeout as the service."""
    with psycopg.connect(access.owner) as connection:
        connection.execute(allow_long_work(0))
        assert connection.execute("SHOW idle_in_transaction_session_timeout").fetchone() == ("10s",)


@pytest.mark.parametrize(
    ("why", "statement", "event"),
    [
        ("table_lock", b"CREATE RULE r AS ON INSERT TO postseal.audit_events DO NOTHING", "active/relation"),
        (
            "too_many_locks",
            b"BEGIN;" + b"SAVEPOINT s;" * 200 + b"INSERT INTO own VALUES (1)",
            "idle in transaction/ClientRead",
        ),
    ],
    ids=["rule", "savepoints"],
)
def test_an_application_that_abuses_locks_is_terminated(
    access: Access, application_login: str, monkeypatch: pytest.MonkeyPatch, why: str, statement: bytes, event: str
):
    """Its other session, which locks a table of its own, is left alone, and so is a migration."""
    monkeypatch.setattr(module, "MAX_LOCKS_PER_LOGIN", 100)
    reaper = embedded_reaper(access)
    with (
        closing(psycopg.connect(application_login)) as abusive,
        psycopg.connect(application_login) as other,
        psycopg.connect(access.owner) as migration,
        as_owner(access) as owner,
        capture_logs() as logs,
    ):
        owner.execute("CREATE TABLE public.own (n int); GRANT ALL ON public.own TO PUBLIC")
        migration.execute("LOCK postseal.queue")
        other.execute("LOCK own IN SHARE UPDATE EXCLUSIVE MODE; PREPARE p AS DELETE FROM postseal.audit_events")
        abusive.pgconn.send_query(statement)
        until(lambda: wait_event(access, abusive) == event)
        check(reaper, access, 0)
        assert [(line["backend"], line["why"]) for line in logs] == [(abusive.info.backend_pid, why)]
        until(lambda: wait_event(access, abusive) is None)


def test_a_serializable_transaction_of_an_application_is_left_alone(access: Access, application_login: str):
    """Its predicate locks block nobody, but they counted as table locks."""
    reaper = embedded_reaper(access)
    with psycopg.connect(application_login) as application, as_owner(access) as owner, capture_logs() as logs:
        owner.execute("GRANT SELECT ON tenants TO PUBLIC")
        application.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        application.execute("SELECT FROM postseal.tenants")
        check(reaper, access, 0)
        assert logs == []


@pytest.mark.new_database
@pytest.mark.parametrize(("fault", "advice"), [("privilege", "pg_terminate_backend"), ("login", "can connect")])
def test_a_reaper_that_cannot_work_says_so_once(
    access: Access, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, fault: str, advice: str
):
    monkeypatch.setattr(module, "CHECK_EVERY_S", 0.01)
    monkeypatch.setattr(module, "connect", attempts := Mock(wraps=connect))
    with as_owner(access) as owner:
        owner.execute("RESET ROLE; REVOKE EXECUTE ON FUNCTION pg_terminate_backend FROM PUBLIC")
    reaper = Reaper(replace(access, passfile=tmp_path / "missing") if fault == "login" else access, log := Mock())
    with psycopg.connect(access.of(Part.ADMIN)) as client, reaper.running(as_owner=False):
        client.execute("SELECT 1")
        until(lambda: attempts.call_count > 3)
    [warning] = log.warning.call_args_list
    assert (warning.args, advice in warning.kwargs["advice"]) == (("database_sessions_unchecked",), True)


def test_a_migration_sends_each_query_as_one_message(access: Access, tmp_path: Path):
    """Regression: a stall before the Sync message kept a table locked. The service cannot end the owner's sessions."""
    with (tmp_path / "trace").open("w") as file, module.connect_at_startup(access.owner) as connection:
        connection.pgconn.trace(file.fileno())
        migrate(connection, access.prefix, access.passfile)
        connection.pgconn.untrace()
    assert set(re.findall(r"\tF\t\d+\t(\w+)", (tmp_path / "trace").read_text())) == {"Query"}


@pytest.mark.anyio
async def test_the_reaper_sends_each_query_as_one_message(access: Access, tmp_path: Path):
    """Regression: after a stall before the Sync message, nothing ended the transaction of an owner's reaper."""
    async with await connect(access.owner, prepare=False) as connection:
        with (tmp_path / "trace").open("w") as file:
            connection.pgconn.trace(file.fileno())
            await Reaper(access, LOG).check(connection, 0)
            connection.pgconn.untrace()
    assert set(re.findall(r"\tF\t\d+\t(\w+)", (tmp_path / "trace").read_text())) == {"Query"}


@pytest.mark.anyio
@pytest.mark.parametrize("prepare", [False, True])
async def test_a_full_server_does_not_protect_a_frozen_session(
    access: Access, monkeypatch: pytest.MonkeyPatch, *, prepare: bool
):
    """Regression: the reaper needed a new connection, so the locks stayed until a slot was free."""
    monkeypatch.setattr(module, "FROZEN_AFTER_S", 0)
    monkeypatch.setattr(module, "connect", Mock(side_effect=psycopg.OperationalError("too many clients already")))
    async with Database(access.of(Part.INGEST), prepare=prepare):
        with closing(psycopg.connect(access.of(Part.INGEST))) as client, capture_logs() as logs:
            client.pgconn.enter_pipeline_mode()
            client.pgconn.send_query_params(b"SELECT 1", None)
            client.pgconn.flush()
            until(lambda: wait_event(access, client) == "active/ClientRead")
            await asyncio.to_thread(check, Reaper(access, LOG), access, 0)
            assert [(each["event"], each["backend"]) for each in logs] == [
                ("database_session_terminated", client.info.backend_pid)
            ]


def test_an_outage_is_not_reported_as_a_frozen_process(access: Access, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "CHECK_EVERY_S", 0.01)
    monkeypatch.setattr(module, "connect", attempts := Mock(side_effect=psycopg.OperationalError("Connection refused")))
    with Reaper(access, log := Mock()).running(as_owner=False):
        until(lambda: attempts.call_count > 1)
    log.warning.assert_not_called()
