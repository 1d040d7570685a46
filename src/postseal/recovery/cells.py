"""Cells, and the owner's session for long work on one tenant.

A cell is a database with some of the tenants. Its number is the high bits of its sequence `stream_ids`, so stream ids
are unique across cells, and a backup includes the number.
"""

import asyncio
import hmac
import secrets
import time
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, LiteralString

import psycopg
from psycopg import sql
from psycopg.pq import TransactionStatus
from psycopg.rows import TupleRow

from postseal.database.access import Access, connect_at_startup, limiting_wait
from postseal.database.embedded import Disk
from postseal.database.migrate import check_durability, find_failover_risk, require_current_schema
from postseal.database.pool import connect
from postseal.database.transaction import (
    BEGIN,
    IDLE_IN_TRANSACTION_TIMEOUT,
    SEARCH_PATH,
    CommitWitness,
    Connection,
    reporting_slow_commit,
)
from postseal.errors import AdminError, Reason
from postseal.recovery.invariants import ADVANCE_SEQUENCES
from postseal.recovery.watchdog import watched

CELL_BITS = 40
LOCK_WAIT_MS = 4_000
"""A command that freezes in this wait keeps its locks for the rest of it, and then for IDLE_IN_TRANSACTION_TIMEOUT."""
TENANT_WAIT_S = 15.0
"""The wait for another command on the same tenant. It outlasts the locks of a frozen command."""
HEARTBEAT_S = 2.0
STANDBY_WAIT_S = 60.0
STANDBY_POLL_S = 0.1

# The work may take long, but the session and its locks must end soon after the client freezes or is killed.
# With row_security off, a login that cannot see every row gets an error instead of a partial result.
# The join leaves out the settings that an older PostgreSQL lacks.
LONG_WORK: LiteralString = """
SELECT set_config(name, value, {is_local}) FROM pg_settings JOIN (VALUES
    ('search_path', {search_path}), ('row_security', 'off'), ('quote_all_identifiers', 'off'),
    ('jit', 'off'), ('work_mem', '64MB'), ('cursor_tuple_fraction', '1'),
    ('lock_timeout', {lock}), ('statement_timeout', '0'), ('transaction_timeout', '0'),
    ('idle_in_transaction_session_timeout', {idle}), ('idle_session_timeout', {idle})
) AS wanted (name, value) USING (name)
"""


def allow_long_work(lock_wait_ms: int, *, is_local: bool = True) -> sql.Composed:
    """Return the statement with the settings for work on whole tables. `is_local` limits them to the transaction."""
    return sql.SQL(LONG_WORK).format(
        search_path=SEARCH_PATH, is_local=is_local, lock=str(lock_wait_ms), idle=IDLE_IN_TRANSACTION_TIMEOUT
    )


class TenantLocked(AdminError):
    """Another session has opened the same tenant in the same cell."""


@dataclass(frozen=True, slots=True)
class Cell:
    """The only session that moves or archives `tenant` in one cell. Statements get the parameter `tenant`."""

    connection: Connection
    prefix: str
    number: int
    tenant: str
    disk: Disk | None
    standbys: Counter[str] = field(default_factory=Counter[str])
    """The names of the standbys that `wait_for_standbys` has seen. Several standbys can have the same name."""

    async def query(self, statement: LiteralString | sql.Composed, **parameters: Any) -> list[TupleRow]:
        """Run a statement and return its rows, if it has any."""
        # This cursor sends one protocol message. An ordinary one sends several, and if the client freezes between
        # them, no server timeout ends the session.
        cursor = psycopg.AsyncClientCursor(self.connection)
        with self.naming_errors():
            await cursor.execute(statement, {"tenant": self.tenant, **parameters})
        return await cursor.fetchall() if cursor.description else []

    @asynccontextmanager
    async def transaction(self, begin: LiteralString = BEGIN) -> AsyncGenerator[None]:
        """Commit the block, or raise Unavailable. After any exception, the session must end."""
        with self.naming_errors(), CommitWitness(self.connection) as witness:
            await self.connection.execute(begin)
            yield
            with reporting_slow_commit():
                witness.require_commit((await self.connection.execute("COMMIT")).statusmessage)

    @contextmanager
    def naming_errors(self) -> Generator[None]:
        """Add a note with this cell's number to a database error, unless an inner block has named its cell."""
        try:
            yield
        except psycopg.Error as error:
            if not hasattr(error, "__notes__"):
                error.add_note(f"The following error is in cell {self.number}.")
            raise


@asynccontextmanager
async def open_cell(access: Access, tenant: str) -> AsyncGenerator[Cell]:
    """Connect as the owner and lock the tenant for this session. Raises StartupError and AdminError.

    The server ends the session if the event loop is blocked for IDLE_IN_TRANSACTION_TIMEOUT.
    """
    with connect_at_startup(access.owner) as checked, limiting_wait(checked):
        require_current_schema(checked, access.prefix)
        check_durability(checked)
    async with watched(await connect(access.owner, prepare=False), access.owner, access.disk) as connection:
        if await (await connection.execute("SELECT pg_backend_pid()")).fetchone() != (connection.info.backend_pid,):
            raise conflict("A connection pooler cannot hold this command's lock. Connect to PostgreSQL directly.")
        await connection.execute(allow_long_work(LOCK_WAIT_MS, is_local=False))
        await _lock_tenant(connection, tenant)
        await connection.execute(sql.SQL("SET ROLE {}").format(sql.Identifier(f"{access.prefix}_owner")))
        [[last_id]] = await (await connection.execute("SELECT last_value FROM stream_ids")).fetchall()
        heartbeat = asyncio.create_task(_send_heartbeats(connection))
        try:
            yield Cell(connection, access.prefix, last_id >> CELL_BITS, tenant, access.disk)
        finally:
            heartbeat.cancel()


async def _send_heartbeats(connection: Connection) -> None:
    """Keep a session from timing out while its client waits for the other cell or for storage."""
    with suppress(psycopg.Error):  # The next statement reports a lost connection.
        while True:
            await asyncio.sleep(HEARTBEAT_S)
            if connection.info.transaction_status is not TransactionStatus.ACTIVE:
                await connection.execute("")


READ_PROOF_INPUTS: LiteralString = """
SELECT uuid_send(lock_secret), usesysid, pid FROM schema_migrations, pg_stat_activity
WHERE version = 1 AND pid = pg_backend_pid()
"""
ANNOUNCE: LiteralString = "SELECT pg_try_advisory_lock(hashtext(%(tenant)s), %(proof)s::integer)"
FIND_OTHER_SESSIONS: LiteralString = """
SELECT a.usesysid, pid, l.objid FROM pg_locks l JOIN pg_stat_activity a USING (pid)
WHERE l.locktype = 'advisory' AND l.objsubid = 2 AND l.classid = hashtext(%(tenant)s)::oid
  AND a.datname = current_database() AND pid <> pg_backend_pid()
"""


async def _lock_tenant(connection: Connection, tenant: str) -> None:
    """Wait until no other command has opened the tenant. Raises TenantLocked.

    Any login could take a fixed advisory lock and so block the command. Instead each session locks (tenant, proof),
    then looks for other sessions with a valid proof. Of two sessions, the later one sees the earlier one.

    A proof needs a secret that applications and the service cannot read. Checking the other login's roles would not do,
    because a session keeps its privileges after its login has lost the owner role.
    """
    deadline_s = time.monotonic() + TENANT_WAIT_S
    cursor = psycopg.AsyncClientCursor(connection)  # See `Cell.query`.
    [(secret, own_login, own_pid)] = await (await cursor.execute(READ_PROOF_INPUTS)).fetchall()

    def prove(login: int, pid: int) -> int:
        return int.from_bytes(hmac.digest(secret, f"{tenant} {login} {pid}".encode(), "sha256")) % 2**31

    async def find_holders() -> list[int]:
        others = await cursor.execute(FIND_OTHER_SESSIONS, {"tenant": tenant})
        return [pid async for login, pid, proof in others if proof == prove(login, pid)]

    while True:
        # A waiting session does not show its proof, because any login could take that lock between two attempts.
        if not (holders := await find_holders()):
            await cursor.execute(ANNOUNCE, {"tenant": tenant, "proof": prove(own_login, own_pid)})
            if await cursor.fetchone() == (True,) and not (holders := await find_holders()):
                return
            await connection.execute("SELECT pg_advisory_unlock_all()")
        if time.monotonic() > deadline_s:
            problem = f"Another command is moving, archiving or deleting tenant {tenant}."
            advice = "Try again."
            if holders:
                advice = f"Wait, or ask a database administrator to run pg_terminate_backend({holders[0]})."
            raise TenantLocked(Reason.CONFLICT, f"{problem} {advice}")
        await asyncio.sleep(secrets.randbelow(200) / 1000)  # Jitter, so that two sessions do not collide again.


# Whether each standby has yet to flush `position`, or NULL if its progress is hidden. Only members of pg_read_all_stats
# see `state` and the positions, but every role sees a replication slot. Backup tools replay nothing and are ignored.
STANDBYS: LiteralString = """
SELECT r.application_name, coalesce(r.flush_lsn, s.restart_lsn) < %(position)s::pg_lsn
FROM pg_stat_replication r JOIN pg_stat_activity a USING (pid) LEFT JOIN pg_replication_slots s ON s.active_pid = r.pid
WHERE a.datid IS NULL AND r.application_name NOT IN ('pg_basebackup', 'pg_receivewal')
  AND (r.state IS NULL OR r.replay_lsn IS NOT NULL)
"""
# An idle physical slot is the only trace of a standby that disconnected before this session.
IDLE_SLOTS: LiteralString = """
SELECT slot_name FROM pg_replication_slots
WHERE slot_type = 'physical' AND NOT active AND current_setting('synchronous_standby_names') = ''
"""


async def wait_for_standbys(cell: Cell, on_warning: Callable[[str], None]) -> None:
    """Wait until the standbys have stored the cell's commits, unless commits already wait for a standby.

    A standby that was connected earlier in this session counts too, because PostgreSQL disconnects a stalled standby.
    Raises AdminError after STANDBY_WAIT_S. Warns about idle slots, and if the standbys or their progress are hidden.
    """
    [(position, may_look)] = await cell.query(
        "SELECT pg_current_wal_flush_lsn()::text, has_table_privilege('pg_stat_replication', 'SELECT') "
        "AND has_table_privilege('pg_replication_slots', 'SELECT')"
    )
    if not may_look:
        on_warning(
            f"Warning: the standbys of cell {cell.number} are hidden, so a failover could undo this move and lose "
            "data. Do not fail over until they have caught up. "
            f"Grant SELECT on pg_stat_replication and pg_replication_slots to {cell.prefix}_owner."
        )
        return
    for (slot,) in await cell.query(IDLE_SLOTS):
        on_warning(
            f"Warning: no standby is connected to the replication slot {slot!r} of cell {cell.number}. "
            "Do not fail over to that standby until it has caught up, or this move is undone and data is lost."
        )
    if not (cell.standbys or await find_failover_risk(cell.connection)):
        return
    give_up_s = time.monotonic() + STANDBY_WAIT_S
    while True:
        async with cell.transaction():
            await cell.query("SET LOCAL ROLE NONE")  # The login may see more than the owner role.
            standbys = await cell.query(STANDBYS, position=position)
        connected = Counter[str](name for name, _ in standbys)
        cell.standbys.update(connected - cell.standbys)
        if not (behind := [*(name for name, is_behind in standbys if is_behind), *(cell.standbys - connected)]):
            break
        if time.monotonic() > give_up_s:
            raise conflict(
                f"The standby {behind[0]!r} of cell {cell.number} lags or has disconnected, so a failover could undo "
                "the last step. The tenant may be paused. Let the standby catch up, or make sure that it is never "
                "promoted. Then repeat the command."
            )
        await asyncio.sleep(STANDBY_POLL_S)
    if any(is_behind is None for _, is_behind in standbys):
        on_warning(
            f"Warning: cell {cell.number} has an asynchronous standby whose progress is hidden, so a failover could "
            "undo this move and lose data. Do not fail over until the standby has caught up. "
            "Grant pg_read_all_stats to the owner's login, so that a move can wait for the standby."
        )


async def number_cell(access: Access, number: int) -> None:
    """Give a cell its range of stream ids. Raises AdminError if it already has tenants under another number."""
    async with open_cell(access, "") as cell, cell.transaction():
        if cell.number == number:
            return
        await cell.query("LOCK TABLE tenants IN SHARE MODE")
        if await cell.query("SELECT 1 FROM tenants LIMIT 1"):
            problem = f"This database is cell {cell.number} and has tenants. Number a cell before it is used."
            advice = " Check that the settings name the new cell."
            if not cell.number:
                advice += " Only if logical replication has reset this cell's number, add --advance-ids."
            raise conflict(problem + advice)
        await _restart_stream_ids(cell, number)


async def _restart_stream_ids(cell: Cell, number: int) -> None:
    await cell.query(sql.SQL("ALTER SEQUENCE stream_ids RESTART {}").format((number << CELL_BITS) + 1))
    # A backup leaves out a sequence that was never used.
    await cell.query("SELECT nextval('stream_ids')")


# The sequence jumps to 64 ids for each second since 2026, so two restores of one backup also give out different ids.
SKIP_STREAM_IDS: LiteralString = """
SELECT setval('stream_ids', greatest(last_value, (last_value >> %(bits)s << %(bits)s) + least(
    64 * extract(epoch FROM now() - '2026-01-01Z')::bigint, 1::bigint << (%(bits)s - 1)
))) FROM stream_ids
"""


async def skip_stream_ids(connection: Connection) -> None:
    """After a restore, skip the ids given out since the backup. An id that two cells use would prevent moves."""
    await connection.execute(SKIP_STREAM_IDS, {"bits": CELL_BITS})


async def advance_sequences(access: Access, number: int | None = None) -> list[str]:
    """Advance the sequences that are behind their tables, as after logical replication. Returns their names.

    Logical replication also turns the copy into cell 0, so a cell 0 becomes cell `number`. Any other cell keeps its
    number. The rows do not reveal the lost number, because tenants keep their ids in a move.
    """
    async with open_cell(access, "") as cell, cell.transaction():
        names: set[str] = set()
        if number and cell.number == 0:
            await _restart_stream_ids(cell, number)
            names.add("stream_ids")
        [[advance]] = await (await cell.connection.execute(ADVANCE_SEQUENCES)).fetchall()
        names |= {name async for name, _ in await cell.connection.execute(advance)}
        if names:
            await skip_stream_ids(cell.connection)  # The ids of tenants that have left are in no table.
    return sorted(names)


def conflict(message: str) -> AdminError:
    """Return the error for a command that the state of a cell does not allow."""
    return AdminError(Reason.CONFLICT, message)
