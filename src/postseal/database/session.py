"""Connections to the primary: the choice among several hosts, the session's settings, and promotions.

Each promotion raises PostgreSQL's timeline. A process remembers the latest timeline that it has seen, and refuses a
server with an earlier one, because the new primary would lack that server's commits.
"""

import asyncio
import math
import os
import re
import time
import traceback
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Final, LiteralString, NamedTuple, Self
from weakref import WeakKeyDictionary, WeakSet

import msgspec
import psycopg
import structlog
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.rows import TupleRow
from structlog.typing import FilteringBoundLogger

from postseal import names
from postseal.database import arrays, timestamps
from postseal.database.transaction import (
    CATALOG_PATH,
    LIMIT_IDLE_TIME,
    SET_CATALOG_PATH,
    SET_SESSION,
    discard,
    is_discarded,
    read_catalog,
    within_deadline,
)
from postseal.errors import StartupError, Unavailable
from postseal.logs import logging_errors

_log: FilteringBoundLogger = structlog.get_logger("postseal.database")


type Endpoint = tuple[str, str, str]
"""Host, port and IP address. An empty value is left to libpq."""


class Cluster(NamedTuple):
    """Identifies a cluster by its configured hosts and its system identifier. Timelines compare only within one."""

    listed: frozenset[Endpoint] = frozenset()
    system_identifier: int = 0


DEFAULT_PORT = "5432"
SET_UP_TIMEOUT_S = 5.0
"""For the first statement of a connection, which `connect_timeout` does not cover."""
NEXT_HOST_S = 0.3
"""How long one host may take before the next one is tried as well."""
RETRY_HOST_S = 0.5
COMPARE_HOSTS_S = 1.0
"""How long a new process waits for a resolved host to answer. A silent host may be a newer primary than the others."""
COMPARE_LAG_S = 3.0
"""How long the other hosts' probes may take after the first has ended. A request waits only 5 s for its connection."""
COMPARE_EVERY_S = 2.0
RETRY_WATCH_S = 10.0
"""The pause after connecting to a watched server failed. It is long, because the server may log each refused login."""
SLOW_CONNECT_S = 2.0
"""Connecting counts as slow after this time. A readiness probe must wait longer, or it would blame a slow commit."""
PROMOTED_ADVICE = (
    "This process has left the earlier primary. Stop that server if it still runs. If the promotion was a mistake, "
    "stop the promoted server and postseal, and follow the checklist for a restore in docs/recovery.md. "
    "Commits on the server that you stop may be lost."
)
TWO_PRIMARIES_ADVICE = (
    "Both servers accept writes on the same timeline, so postseal may use either. Stop the wrong one now, "
    "and rebuild it as a standby. Commits on the server that you stop are lost."
)
UNUSABLE_ADVICE = (
    "A failover to this server would fail, unless another of its addresses works. "
    "Check that it runs as a standby, and that its pg_hba.conf admits postseal. "
    "Do not restart an earlier primary. Rebuild it as a standby, or remove it from database_url."
)
SERVER_FULL = "too many (clients|connections)|remaining connection slots|no more connections"
STATEMENT_MODE = "statement pooling mode"
WRONG_PASSWORD = "password retrieved from file|no password supplied|(password|SASL) authentication failed"  # noqa: S105
"""The first two texts are libpq's, so the server's language does not matter. The last text is PgBouncer's."""
NO_LOGIN = "is not permitted to log in"
CONNECT_ADVICE: Final = {
    WRONG_PASSWORD: "Check the user and the password in `database_url`",
    SERVER_FULL: "Close other sessions, or raise the connection limit",
    "on socket .*Connection refused": "Check that PostgreSQL is running, and see its log",
    "^(?!.*on socket ).*Connection refused": (
        "Check that PostgreSQL is running, and check the host and port in `database_url`"
    ),
    # psycopg also gives this text if a distant server refuses the connection, or does not respond.
    "closed the connection unexpectedly": "Check that PostgreSQL is running and reachable, and see its log",
    "failed to resolve host": "Check the host in `database_url`, and this machine's DNS",
    STATEMENT_MODE: "Set PgBouncer's pool_mode to transaction",
    "server_login_retry": "PgBouncer cannot log in to PostgreSQL. Check that PostgreSQL is running, and see both logs",
    "bouncer config error": "See PgBouncer's log, and check its `auth_query` and `auth_user`",
    "permission denied for database": "Grant CONNECT on the database to the owner and to each role in the roles file",
    NO_LOGIN: "Allow it with `ALTER ROLE … LOGIN`",
    "out of shared memory": "The server's lock table may be full. See its log, and end the session with the most locks",
    "is a standby": (
        "Check that `database_url` includes the primary. If this server should be the primary, promote it"
    ),
    "default_transaction_read_only is on": (
        "Turn that setting off, and check the server's free disk space. If you use PgBouncer, also run `RECONNECT`"
    ),
    "certificate verify failed": (
        "Check this machine's clock, that the server's certificate has not expired, and that `sslrootcert` has its CA"
    ),
    "does not match host name": "Use a host name from the certificate in `database_url`, or replace the certificate",
    "root certificate file": "Set `sslrootcert` in `database_url` to a readable PEM file with the server's CA",
    "server does not support SSL": "Turn on TLS in the server, or check the host and `sslmode` in `database_url`",
    "alert (certificate|unknown ca|bad certificate)|valid client certificate": (
        "The server requires a valid client certificate. Check `sslcert` and `sslkey` in `database_url`"
    ),
    "pg_hba.conf|(certificate|Peer|Ident) authentication failed": (
        "Check that pg_hba.conf admits the owner, and accepts a password from each role in the roles file"
    ),
}
"""By a pattern in the message, because libpq reports a failed login without an SQLSTATE."""
REFUSED_BY_POOLER = "authentication failed(?! for user)"
"""PostgreSQL names the user, and PgBouncer does not."""
OWNER_TIMEOUTS: Final = {"tcp_user_timeout": "60000", "keepalives_count": "60"}
"""How long a client waits for a silent server, unless its connection string says otherwise.

Long commands, such as a restore, must outlast a pause of the server. TCP's defaults would wait for 15 minutes or more.
"""

SET_UP: LiteralString = """
SELECT pg_backend_pid(), (pg_control_system()).system_identifier,
       CASE WHEN NOT pg_is_in_recovery() THEN left(pg_walfile_name(pg_current_wal_lsn()), 8) END AS timeline,
       current_setting('transaction_read_only')::boolean, extract(epoch FROM pg_postmaster_start_time()),
       session_user,
       {session},
       set_config('row_security', 'off', false), set_config('client_min_messages', 'warning', false),
       set_config('default_transaction_isolation', 'read committed', false),
       set_config('default_transaction_deferrable', 'off', false)
""".replace("{session}", SET_SESSION.format(local="false"))
KEEP_CATALOG_PATH: LiteralString = f"SET search_path = {CATALOG_PATH}"
"""Only for a direct connection. Behind a pooler, it would change the search path of other clients."""

TARGETS: Final = {
    "read-write": {"writable"},
    "primary": {"writable", "read-only"},
    "read-only": {"read-only", "a standby"},
    "standby": {"a standby"},
}
"""The servers that each value of `target_session_attrs` accepts.

We check this ourselves. libpq relies on the parameters sent at login, which PgBouncer caches even across a failover.
"""


class NotConnected(psycopg.OperationalError):
    """An attempt to connect failed, so no statement was sent. The message has the cause and any known remedy."""

    def __init__(self, cause: str, *, has_wrong_password: bool = False) -> None:
        super().__init__(cause)
        self.has_wrong_password = has_wrong_password


def _find_roles_file(conninfo: str) -> str | None:
    """Return the roles file of a service's role, or None for the owner. See `conninfo_for`."""
    parameters = conninfo_to_dict(conninfo)
    return str(parameters["passfile"]) if parameters.get("password") == "" and parameters.get("passfile") else None


def is_password_refused(conninfo: str, error: psycopg.OperationalError) -> bool:
    """Whether a login failed because the roles file did not supply the right password."""
    if isinstance(error, NotConnected):
        return error.has_wrong_password
    return bool(_find_roles_file(conninfo) and re.search(WRONG_PASSWORD, str(error)))


def explain_connect_error(conninfo: str, error: psycopg.OperationalError) -> str:
    """Return one line with the cause. The server refuses an expired password with the same words as a wrong one."""
    problem, parameters = first_line(error), conninfo_to_dict(conninfo)
    if isinstance(error, NotConnected):
        return problem
    if not is_password_refused(conninfo, error):
        return ". ".join([problem, *(advice for text, advice in CONNECT_ADVICE.items() if re.search(text, problem))])
    if fault := _find_roles_file_fault(conninfo):
        return f"{problem}. {fault}"
    if re.search(REFUSED_BY_POOLER, problem):
        problem += ". If the passwords have changed, update PgBouncer's `auth_file` and reload PgBouncer"
    return (
        f"{problem}. If PostgreSQL's log says that the password has expired, run "
        f"`ALTER ROLE {parameters.get('user')} VALID UNTIL 'infinity'`. "
        "Otherwise check that `database_url` and `roles_file` belong to the same cell. If they do, copy the current "
        "roles file here. If every copy is lost, run `postseal migrate --new-passwords`, which overwrites the file and "
        "locks out all services that have the old passwords"
    )


def _find_roles_file_fault(conninfo: str) -> str | None:
    """Return why libpq would ignore the login's existing roles file, and the remedy."""
    if not (file := _find_roles_file(conninfo)):
        return None
    with suppress(OSError):
        if (mode := Path(file).stat().st_mode & 0o777) & 0o077:
            return f"The roles file {file} has mode {mode:o}, so it is ignored. Run chmod 600 on it"
        if not os.access(file, os.R_OK):
            return f"The roles file {file} is not readable. Change its owner to the user that runs postseal"
    return None


@contextmanager
def closing_failed_login() -> Generator[None]:
    """Close the socket of a login that is cancelled or times out in the block.

    psycopg leaves that to the garbage collector. The server would keep the login for up to a minute, in which it uses
    a connection slot and blocks DROP DATABASE. Only the traceback's frames refer to the socket.
    """
    try:
        yield
    except BaseException as error:
        traceback.clear_frames(error.__traceback__)
        raise


class SetUp(NamedTuple):
    """The first columns of SET_UP."""

    pid: int
    system: int
    timeline: str | None
    is_read_only: bool
    server_started: object
    login: str

    @classmethod
    def of(cls, row: TupleRow) -> Self:
        """Decode the statement's row."""
        return cls(*row[: len(cls._fields)])


def require_target(conninfo: str, info: psycopg.ConnectionInfo, set_up: SetUp) -> None:
    """Raise psycopg.OperationalError unless the server that returned this row of SET_UP suits `conninfo`."""
    state = "a standby" if set_up.timeline is None else "read-only" if set_up.is_read_only else "writable"
    if (target := _target_of(conninfo)) in TARGETS and state not in TARGETS[target]:
        why = "not the primary" if set_up.timeline is None else f"but target_session_attrs is {target}"
        if (state, target) == ("read-only", "read-write"):
            why = "because default_transaction_read_only is on"
        raise psycopg.OperationalError(f"the server at {info.host}, port {info.port} is {state}, {why}")


def require_login(conninfo: str, login: str) -> None:
    """Raise psycopg.OperationalError if a pooler replaced a service's role. The other login may be more privileged."""
    if _find_roles_file(conninfo) and login != (role := conninfo_to_dict(conninfo).get("user", login)):
        raise psycopg.OperationalError(
            f"the service's sessions run as {login!r} instead of {role!r}: "
            "remove `user=` from the database's entry in the pooler's configuration"
        )


# Finds a role that has objects in the search path or can add some. A missing schema, such as "$user", can be created.
# Members of this login have nothing to gain, and the owner of our own schema is trusted.
FIND_ROLE_IN_PATH: LiteralString = """
SELECT rolname FROM pg_roles r
WHERE rolname !~ '^pg_' AND NOT pg_has_role(r.oid, session_user, 'MEMBER')
  AND NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'postseal' AND nspowner = r.oid)
  AND (has_database_privilege(r.oid, current_database(), 'CREATE') OR EXISTS (
      SELECT FROM pg_namespace n
      WHERE nspname = ANY (%s) AND (nspowner = r.oid OR has_schema_privilege(r.oid, n.oid, 'CREATE') OR EXISTS (
          SELECT FROM pg_depend contained JOIN pg_shdepend owned USING (classid, objid)
          WHERE contained.refobjid = n.oid AND owned.refobjid = r.oid AND owned.deptype = 'o'
      ))
  ))
ORDER BY rolcanlogin DESC LIMIT 1
"""


def require_safe_path(conninfo: str, connection: psycopg.Connection) -> None:
    """Raise StartupError if a pooler's session would let another role overload the functions that the owner calls.

    The service's roles are exempt, because they set the search path in each transaction.
    """
    if _find_roles_file(conninfo) or connection.execute("SHOW search_path").fetchone() == ("pg_catalog",):
        return
    with connection.transaction():
        connection.execute(LIMIT_IDLE_TIME)
        [[path]] = connection.execute("SELECT pg_catalog.current_schemas(false)")
        connection.execute(SET_CATALOG_PATH)
        for [role] in connection.execute(FIND_ROLE_IN_PATH, [path]):
            raise StartupError(
                f"Behind a connection pooler, this command could run functions of the role {role}. "
                "Connect to PostgreSQL directly, or set this login's search_path to pg_catalog."
            )


class Session(psycopg.AsyncConnection[TupleRow]):
    """A connection to the primary. Behind a pooler `prepare_threshold` is None, and no session state may be kept."""

    _last_endpoint: ClassVar[Endpoint] = ("", "", "")
    _by_loop: ClassVar = WeakKeyDictionary[asyncio.AbstractEventLoop, WeakSet["Session"]]()
    _newest_timelines: ClassVar = dict[Cluster, int]()
    _compared_until_s: ClassVar = dict[frozenset[Endpoint], float]()  # When the hosts must be compared again.
    _followed: ClassVar = set[tuple[asyncio.AbstractEventLoop, frozenset[Endpoint]]]()
    _endpoint: Endpoint
    _login: str
    _cluster: Cluster = Cluster()  # On a standby, `_cluster` and `_timeline` keep their defaults.
    _timeline: int = 0
    _is_pooled: bool = False
    _server_started: object = None  # The same for all addresses of one server.
    last_failures: ClassVar = dict[str, str]()
    """By connection string, the cause if the latest attempt to connect failed or is slow. Each login has its own."""

    @property
    def is_superseded(self) -> bool:
        """Whether this process has seen a later primary of the same cluster. Each promotion raises the timeline."""
        return self._timeline < self._newest_timelines.get(self._cluster, 0)

    @classmethod
    def export_timelines(cls) -> bytes:
        """Return one line with the latest timelines, for `import_timelines` in another process."""
        return msgspec.json.encode([*cls._newest_timelines.items()]) + b"\n"

    @classmethod
    def import_timelines(cls, line: bytes) -> None:
        """Remember the promotions that another process has seen. Any other line is ignored."""
        with suppress(msgspec.DecodeError):
            for cluster, timeline in msgspec.json.decode(line, type=list[tuple[Cluster, int]]):
                cls._newest_timelines[cluster] = max(timeline, cls._newest_timelines.get(cluster, 0))

    @classmethod
    async def connect(cls, conninfo: str = "", **options: Any) -> Self:
        """Race the hosts, starting with the one that last worked. Raises NotConnected."""

        def on_slow() -> None:
            cls.last_failures.setdefault(conninfo, "connecting is slow: check the server, and any DNS or network")

        hosts, loop, last = _hosts(conninfo), asyncio.get_running_loop(), cls._last_endpoint
        listed, slow = frozenset(hosts), loop.call_later(SLOW_CONNECT_S, on_slow)
        try:
            if len(hosts) == 1:
                hosts = await _resolve(hosts[0])
            hosts.sort(key=lambda host: (host[:2] != last[:2], host != last))
            until_s = cls._compared_until_s.get(listed, -math.inf)
            if len(hosts) > 1 and time.monotonic() >= until_s:
                # Reuse even an incomplete comparison briefly, or a silent host delays each connection of a command.
                until_s = math.inf if await cls._compare(hosts, conninfo) else time.monotonic() + COMPARE_EVERY_S
            connection = await _race([partial(cls._connect_host, host, conninfo, options) for host in hosts])
        except psycopg.OperationalError as error:
            cls.last_failures[conninfo] = cause = explain_connect_error(conninfo, error)
            raise NotConnected(cause, has_wrong_password=is_password_refused(conninfo, error)) from None
        finally:
            slow.cancel()
        cls.last_failures.pop(conninfo, None)
        is_settled = len(hosts) == 1 or (loop, listed) in cls._followed  # `follow_promotions` tries the silent hosts.
        cls._compared_until_s[listed] = math.inf if is_settled else until_s
        return connection

    @classmethod
    async def _compare(cls, hosts: Sequence[Endpoint], conninfo: str) -> bool:
        """Learn each host's timeline, so that an old primary cannot win the race. Return whether all have answered."""
        probes = [asyncio.create_task(cls._probe(host, conninfo)) for host in hosts]
        try:
            for probe in asyncio.as_completed(probes):
                if await probe is not None:
                    break
            answered, silent = await asyncio.wait(probes, timeout=COMPARE_LAG_S)
            return not silent and all(probe.result() for probe in answered)
        finally:
            for probe in probes:
                probe.cancel()

    @classmethod
    async def _probe(cls, host: Endpoint, conninfo: str) -> bool | None:
        """Learn the timeline at each address of a host. Return False if one is silent, and None if the lookup fails."""

        async def ask(endpoint: Endpoint) -> None:
            with suppress(psycopg.Error):  # The race reports failures.
                async with cls._opened(endpoint, conninfo) as connection:
                    await connection._set_up(conninfo)  # noqa: SLF001 - the same class

        try:
            endpoints = await _resolve(host)
            async with asyncio.timeout(COMPARE_HOSTS_S):
                await asyncio.gather(*map(ask, endpoints))
        except psycopg.Error:
            return None
        except OSError:  # A timeout is an OSError.
            return False
        return True

    @classmethod
    async def follow_promotions(cls, conninfo: str) -> None:
        """Watch for promotions until cancelled. Sessions miss a promotion if the old primary still runs.

        Of all callers with the same hosts and event loop, only one works at a time.
        """
        hosts = frozenset(_hosts(conninfo))
        key = asyncio.get_running_loop(), hosts
        while key in cls._followed:  # noqa: ASYNC110 - the other caller ends only when its pool closes
            await asyncio.sleep(COMPARE_EVERY_S)
        cls._followed.add(key)
        watchers: dict[Endpoint, asyncio.Task[None]] = {}
        try:
            while True:
                await asyncio.sleep(COMPARE_EVERY_S)
                with logging_errors("task_failed", task="promotions"):
                    wanted = await cls._choose_watched(hosts)
                    for endpoint in watchers.keys() - wanted:
                        watchers.pop(endpoint).cancel()
                    for endpoint in wanted - watchers.keys():
                        watchers[endpoint] = asyncio.create_task(cls._watch(endpoint, conninfo))
        finally:
            cls._followed.remove(key)
            for watcher in watchers.values():
                watcher.cancel()
            await asyncio.gather(*watchers.values(), return_exceptions=True)

    @classmethod
    async def _choose_watched(cls, hosts: frozenset[Endpoint]) -> set[Endpoint]:
        """Return the poolers in use, and the hosts' unused addresses unless there is only one address in all.

        A pooler can change its server while its sessions stay open.
        """
        endpoints = set[Endpoint]()

        async def look_up(host: Endpoint) -> None:
            with suppress(psycopg.Error, TimeoutError):
                async with asyncio.timeout(COMPARE_HOSTS_S):  # A name that hangs must not delay the others.
                    endpoints.update(await _resolve(host, max_stale_s=math.inf))

        await asyncio.gather(*map(look_up, hosts))
        sessions = [each for each in cls._open_sessions() if each._cluster.listed == hosts]  # noqa: SLF001
        used = {each._endpoint for each in sessions}  # noqa: SLF001
        poolers = {each._endpoint for each in sessions if each._is_pooled}  # noqa: SLF001
        return poolers | (endpoints - used if len(endpoints | used) > 1 else set())

    @classmethod
    async def _watch(cls, endpoint: Endpoint, conninfo: str) -> None:
        """Keep asking a server for its timeline. The connection stays open, because a server may log each login."""
        (host, port, address), cause = endpoint, None
        while True:
            with logging_errors("task_failed", task="promotions"):
                try:
                    async with cls._opened(endpoint, conninfo) as connection:
                        compared = set[tuple[Endpoint, object]]()
                        while True:
                            try:
                                await connection._set_up(conninfo)  # noqa: SLF001 - the same class
                            except psycopg.OperationalError:  # A standby is refused until its promotion.
                                if connection.closed:
                                    raise
                                if connection.is_superseded:  # A pooler has led its sessions back to this server.
                                    for each in cls._sessions_at(endpoint):
                                        discard(each)
                            else:
                                await connection._report_second_primary(conninfo, compared)  # noqa: SLF001
                            cause = None
                            await asyncio.sleep(COMPARE_EVERY_S)
                except (psycopg.Error, OSError) as error:
                    previous, cause = cause, first_line(error)
                    # The advice is for a standby. It fits neither a pooler in use nor another address of a host in use.
                    is_in_use = (host, port) == cls._last_endpoint[:2] or cls._sessions_at(endpoint)
                    if cause != previous and not is_in_use:
                        place = {"host": host or address, "address": address, "port": port}
                        _log.warning("database_host_unusable", **place, why=cause, advice=UNUSABLE_ADVICE)
            # A pooler's pause ends this connection, and the pooler may then resume with another server.
            await asyncio.sleep(COMPARE_EVERY_S if cls._sessions_at(endpoint) else RETRY_WATCH_S)

    @classmethod
    def _sessions_at(cls, endpoint: Endpoint) -> list[Session]:
        return [each for each in cls._open_sessions() if each._endpoint == endpoint]  # noqa: SLF001

    async def _report_second_primary(self, conninfo: str, compared: set[tuple[Endpoint, object]]) -> None:
        """Log an error if our sessions use a different primary on the same timeline. Each pair is compared once."""
        ours = self._cluster, self._timeline
        used = {each._endpoint for each in self._open_sessions() if (each._cluster, each._timeline) == ours}  # noqa: SLF001
        for endpoint in used:
            if not self._timeline or (endpoint, self._server_started) in compared:
                continue
            # A session may have outlasted a restart of its server, so only a new connection knows the start time.
            with suppress(psycopg.Error, OSError):
                async with self._opened(endpoint, conninfo) as other:
                    await other._set_up(conninfo)  # noqa: SLF001 - the same class
                    compared.add((endpoint, self._server_started))
                    if (other._cluster, other._timeline) == ours and other._server_started != self._server_started:  # noqa: SLF001
                        first, second = (f"{each.info.host}:{each.info.port}" for each in (other, self))
                        _log.error("database_has_two_primaries", used=first, other=second, advice=TWO_PRIMARIES_ADVICE)

    @classmethod
    @asynccontextmanager
    async def _opened(cls, endpoint: Endpoint, conninfo: str) -> AsyncGenerator[Self]:
        """Open a connection that does no work, and does not change which host is tried first."""
        with closing_failed_login():
            connection = await super().connect(_conninfo_of(endpoint, conninfo), autocommit=True)
        try:
            yield connection
        finally:
            await connection.close()

    @classmethod
    def _open_sessions(cls) -> list[Session]:
        sessions = cls._by_loop.get(asyncio.get_running_loop(), ())
        return [each for each in sessions if not (each.closed or is_discarded(each))]

    async def _apply_settings(self) -> SetUp:
        set_up = SetUp.of(await read_catalog(self, SET_UP))
        if set_up.pid == self.info.backend_pid:
            await self.execute(KEEP_CATALOG_PATH, prepare=False)
        else:  # A pooler reports a made-up backend pid, because the real one changes.
            self.prepare_threshold, self._is_pooled = None, True
        return set_up

    async def _set_up(self, conninfo: str) -> None:
        """Apply the settings, and discard the sessions of earlier primaries.

        Those sessions would commit writes that the new primary lacks, or wait for a frozen server until their deadline.
        Raises psycopg.OperationalError if this server is silent, has the wrong role or is itself an earlier primary.
        """
        host = self.info.host
        try:
            set_up = await within_deadline(self, self._apply_settings(), SET_UP_TIMEOUT_S)
        except Unavailable:
            raise psycopg.OperationalError(
                f"{host} accepted the login, but ran no statement within {SET_UP_TIMEOUT_S:g} s: "
                "check its load, and whether a pooler has free server connections"
            ) from None
        self._server_started, self._login = set_up.server_started, set_up.login
        if set_up.timeline is not None:  # A promotion counts even if the new primary is read-only.
            self._record_timeline(Cluster(frozenset(_hosts(conninfo)), set_up.system), int(set_up.timeline, 16))
        require_target(conninfo, self.info, set_up)

    def _record_timeline(self, cluster: Cluster, timeline: int) -> None:
        host, port = self.info.host, self.info.port
        self._cluster, self._timeline = cluster, timeline
        if self.is_superseded:
            advice = "stop it. If you went back on purpose, follow the checklist for a restore in docs/recovery.md"
            raise psycopg.OperationalError(f"the primary at {host} was superseded by a promotion: {advice}")
        self._newest_timelines[self._cluster] = self._timeline
        if superseded := [each for each in self._open_sessions() if each.is_superseded]:
            for each in superseded:
                discard(each)
            _log.warning("database_promoted", host=host, port=port, timeline=self._timeline, advice=PROMOTED_ADVICE)

    @classmethod
    async def _connect_host(cls, host: Endpoint, conninfo: str, options: dict[str, Any]) -> Self:
        """Race the addresses of one host. The name is resolved each time, because a failover may change the DNS."""
        endpoints = sorted(await _resolve(host), key=lambda endpoint: endpoint != cls._last_endpoint)
        return await _race([partial(cls._connect_endpoint, endpoint, conninfo, options) for endpoint in endpoints])

    @classmethod
    async def _connect_endpoint(cls, endpoint: Endpoint, conninfo: str, options: dict[str, Any]) -> Self:
        with closing_failed_login():
            connection = await super().connect(_conninfo_of(endpoint, conninfo), **options)
        try:
            arrays.register(connection)
            timestamps.register(connection)
            await connection._set_up(conninfo)  # noqa: SLF001 - the same class
            # Check the login last, so that `_set_up` notices a promotion even on a server with the wrong login.
            require_login(conninfo, connection._login)  # noqa: SLF001 - the same class
        except BaseException:
            await connection.close()
            raise
        cls._last_endpoint = connection._endpoint = endpoint  # noqa: SLF001 - the same class
        cls._by_loop.setdefault(asyncio.get_running_loop(), WeakSet()).add(connection)
        return connection

    @classmethod
    async def locate(cls, conninfo: str) -> str:
        """Narrow a connection string to one server. Check it with `require_target`. Raises psycopg.OperationalError."""
        hosts = _hosts(conninfo)
        if len(hosts) == 1 and len(endpoints := await _resolve(hosts[0])) == 1:
            return _conninfo_of(endpoints[0], conninfo)
        connection = await cls.connect(conninfo)
        await connection.close()
        return _conninfo_of(connection._endpoint, conninfo)  # noqa: SLF001 - the same class


def first_line(error: BaseException) -> str:
    """Return libpq's message without its hints and the addresses it tried. It never contains a password."""
    return str(error).partition("\n")[0] or type(error).__name__


async def _race[S: Session](attempts: Sequence[Callable[[], Awaitable[S]]]) -> S:
    """Return the first connection made. Each attempt starts when the previous one fails or has taken NEXT_HOST_S.

    Failed attempts are repeated while any host stays silent, because a standby may be promoted meanwhile.
    """
    if len(attempts) == 1:
        return await attempts[0]()
    winner, failures = asyncio.Future[S](), [asyncio.Future[Exception]() for _ in attempts]
    tasks: list[asyncio.Task[None]] = []
    try:
        for attempt, failure in zip(attempts, failures, strict=True):
            tasks.append(asyncio.create_task(_keep_trying(attempt, winner, failure)))
            await asyncio.wait([winner, failure], timeout=NEXT_HOST_S, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait([winner, asyncio.gather(*failures)], return_when=asyncio.FIRST_COMPLETED)
        if not winner.done():
            errors = [failure.result() for failure in failures]  # `explain_connect_error` also reads their hints.
            raise psycopg.OperationalError("\n".join(["; ".join(map(first_line, errors)), *map(str, errors)]))
        return winner.result()
    finally:
        winner.cancel()
        for task in tasks:
            task.cancel()


async def _keep_trying[S: Session](
    attempt: Callable[[], Awaitable[S]], winner: asyncio.Future[S], first_failure: asyncio.Future[Exception]
) -> None:
    while not winner.done():
        try:
            connection = await attempt()
        except Exception as error:  # noqa: BLE001 - `_race` reports it
            if not first_failure.done():
                first_failure.set_result(error)
            await asyncio.sleep(RETRY_HOST_S)
        else:
            if winner.done():
                await connection.close()
            else:
                winner.set_result(connection)


def _conninfo_of(endpoint: Endpoint, conninfo: str) -> str:
    chosen = {name: value for name, value in zip(("host", "port", "hostaddr"), endpoint, strict=True) if value}
    if chosen and _target_of(conninfo) in TARGETS:  # Without an endpoint, libpq must choose among a service's hosts.
        chosen["target_session_attrs"] = "any"
    if _find_roles_file_fault(conninfo):  # libpq would print a warning for each attempt. It skips a missing file.
        chosen["passfile"] = f"{os.devnull}/none"
    defaults = {name: value for name, value in OWNER_TIMEOUTS.items() if name not in conninfo_to_dict(conninfo)}
    return make_conninfo(conninfo, **chosen, **defaults)


def _target_of(conninfo: str) -> str:
    return str(conninfo_to_dict(conninfo).get("target_session_attrs", "any"))


def _hosts(conninfo: str) -> list[Endpoint]:
    """List the servers named in the connection string or the environment."""
    parameters = conninfo_to_dict(conninfo)
    hosts, ports, addresses = (
        str(parameters.get(name) or os.environ.get(variable, "")).split(",")
        for name, variable in (("host", "PGHOST"), ("port", "PGPORT"), ("hostaddr", "PGHOSTADDR"))
    )
    count = max(len(hosts), len(addresses))
    has_service = parameters.get("service") or "PGSERVICE" in os.environ
    if has_service or any(len(each) not in {1, count} for each in (hosts, ports, addresses)):
        return [("", "", "")]  # libpq reads the service file, or reports the error
    hosts, ports, addresses = (each * count if len(each) == 1 else each for each in (hosts, ports, addresses))
    if count > 1:  # An empty port would not override the list of ports, which is ",," for postgresql://a,b,c.
        ports = [port or DEFAULT_PORT for port in ports]
    return list(zip(hosts, ports, addresses, strict=True))


async def _resolve(endpoint: Endpoint, *, max_stale_s: float = 0.0) -> list[Endpoint]:
    """Return an endpoint for each IP address of a host. Raises psycopg.OperationalError.

    Do not use stale addresses for work: they may lead to a former primary, whose commits would be lost.
    """
    host, port, address = endpoint
    if address or not host or host.startswith(("/", "@")):
        return [endpoint]
    try:
        return [(host, port, address) for address in await names.resolve(host, max_stale_s=max_stale_s)]
    except OSError as error:
        raise psycopg.OperationalError(f"failed to resolve host {host!r}: {error}") from None
