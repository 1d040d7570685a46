"""The reaper: a thread in each process that terminates database sessions whose client froze in a transaction.

PostgreSQL's timeouts leave gaps. `idle_in_transaction_session_timeout` does not run inside a pipeline or a COPY,
`transaction_timeout` exists only from version 17, and neither interrupts a write to a full Unix socket.

Every role may inspect and terminate its own sessions, so the reaper needs no privilege. A terminated session rolls
back, and its client sees a lost connection.

On the embedded database the reaper is a superuser, and also terminates applications' sessions that abuse locks.
"""

import threading
import time
from collections.abc import Callable, Generator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, LiteralString

import psycopg
from structlog.typing import FilteringBoundLogger

from postseal.errors import StartupError

CHECK_EVERY_S = 1.0
FROZEN_AFTER_S = 10.0
STOP_WAIT_S = 0.2
MAX_LOCKS_PER_LOGIN = 10_000
"""About a third of the embedded database's lock table."""

Connect = Callable[[], AbstractContextManager[psycopg.Connection[Any]]]

# Every role can see these columns for the sessions of all other roles.
TRANSACTIONS: LiteralString = """
SELECT a.usename, l.virtualxid FROM pg_locks l JOIN pg_stat_activity a USING (pid)
WHERE l.locktype = 'virtualxid' AND l.granted AND a.datname = current_database() AND pid <> pg_backend_pid()
"""

# Finds this role's transactions that wait for their client. `position` changes with each statement and with each row
# of a COPY, so a long backup is safe. The service's roles run no COPY: for them the age of the last statement is
# enough, and a process that has just started can act at once. People and other programs use the owner's login too, so
# its sessions must have our application name.
TERMINATE_FROZEN: LiteralString = """
SELECT a.pid, position,
       CASE WHEN position = ANY (%(frozen)s::text[])
                 OR %(is_service)s AND a.wait_event = 'ClientRead'
                    AND a.state_change < now() - make_interval(secs => %(after_s)s)
            THEN pg_terminate_backend(a.pid) END
FROM pg_stat_activity a LEFT JOIN pg_stat_progress_copy c USING (pid),
     concat_ws(' ', a.pid, a.state_change, c.bytes_processed) AS position
WHERE a.datname = current_database() AND a.usename = session_user
  AND a.state <> 'idle' AND a.wait_event IN ('ClientRead', 'ClientWrite')
  AND (%(is_service)s OR a.application_name = current_setting('application_name'))
"""

# PostgreSQL queues the lock of a statement such as CREATE RULE before it checks privileges, and all writers wait behind
# that request. An intent needs no lock stronger than RowExclusiveLock. Each nested savepoint that writes takes an entry
# of the shared lock table. Locks that extend a table, and the predicate locks of SERIALIZABLE, are harmless.
TERMINATE_APPLICATIONS: LiteralString = """
WITH sessions AS MATERIALIZED (
    SELECT a.pid, a.usename, count(*) AS locks, sum(count(*)) OVER (PARTITION BY a.usename) AS login_locks,
           bool_or(l.locktype = 'relation' AND c.relnamespace = to_regnamespace('postseal')
                   AND l.mode NOT IN ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock')) AS is_blocking
    FROM pg_stat_activity a JOIN pg_locks l USING (pid) LEFT JOIN pg_class c ON c.oid = l.relation
    WHERE a.datname = current_database() AND pg_has_role(a.usesysid, to_regrole(%(prefix)s || '_enqueue'), 'MEMBER')
      AND NOT pg_has_role(a.usesysid, to_regrole(%(prefix)s || '_owner'), 'MEMBER') AND l.mode <> 'SIReadLock'
    GROUP BY a.pid, a.usename
)
SELECT pid, usename, CASE WHEN is_blocking THEN 'table_lock' ELSE 'too_many_locks' END, pg_terminate_backend(pid)
FROM sessions
WHERE is_blocking OR login_locks > %(max_locks)s AND locks > current_setting('max_locks_per_transaction')::int
"""


class Reaper:
    """Watches the sessions of the service's `roles`, and of the login that `connect` uses.

    `embedded_prefix` is the role prefix on an embedded database, and None on any other.
    """

    def __init__(
        self, connect: Connect, roles: Mapping[str, Connect], log: FilteringBoundLogger, *, embedded_prefix: str | None
    ) -> None:
        self._connect = connect
        self._roles = roles
        self._log = log
        self._embedded_prefix = embedded_prefix
        self._transactions: set[tuple[str, str]] | None = None
        self._waiting_since_s: dict[str, float] = {}

    @contextmanager
    def running(self) -> Generator[None]:
        """Check every second until the block ends."""
        stop = threading.Event()
        thread = threading.Thread(target=self._run, args=[stop], name="session-reaper", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join(STOP_WAIT_S)

    def _run(self, stop: threading.Event) -> None:
        while not stop.wait(CHECK_EVERY_S):
            # The rest of the process already reports a database that is unreachable.
            with suppress(StartupError, psycopg.Error), self._connect() as connection:
                connection.prepare_threshold = None  # There may be a connection pooler.
                while not stop.is_set():
                    self.check(connection, time.monotonic())
                    stop.wait(CHECK_EVERY_S)

    def check(self, connection: psycopg.Connection[Any], now_s: float) -> None:
        """Terminate frozen sessions. Connects as another role only if one of its transactions outlasts a check."""
        if self._embedded_prefix is not None:
            parameters = {"prefix": self._embedded_prefix, "max_locks": MAX_LOCKS_PER_LOGIN}
            for pid, role, why, _ in connection.execute(TERMINATE_APPLICATIONS, parameters):
                self._log.warning("database_session_terminated", role=role, backend=pid, why=why)
        transactions = set(connection.execute(TRANSACTIONS))
        lasting = transactions if self._transactions is None else transactions & self._transactions
        self._transactions = transactions
        waiting: list[str] = []
        for role in {role for role, _ in lasting}:
            if role == connection.info.user:
                waiting += self._terminate_frozen(connection, now_s)
            elif role in self._roles:
                with suppress(StartupError), self._roles[role]() as other:
                    waiting += self._terminate_frozen(other, now_s)
        self._waiting_since_s = {position: self._waiting_since_s.get(position, now_s) for position in waiting}

    def _terminate_frozen(self, connection: psycopg.Connection[Any], now_s: float) -> list[str]:
        """Terminate the frozen sessions of one role. Returns the positions of all that wait for their client."""
        role = connection.info.user
        frozen = [position for position, since_s in self._waiting_since_s.items() if now_s - since_s >= FROZEN_AFTER_S]
        parameters = {"frozen": frozen, "is_service": role in self._roles, "after_s": FROZEN_AFTER_S}
        rows = connection.execute(TERMINATE_FROZEN, parameters).fetchall()
        for pid, _, is_terminated in rows:
            if is_terminated:
                self._log.warning("database_session_terminated", role=role, backend=pid, why="frozen")
        return [position for _, position, _ in rows]
