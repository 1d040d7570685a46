"""Pause, resume and delete a tenant in one cell. `move.py` combines these steps across two cells.

A row in `fences` pauses a tenant. A deleted tenant keeps its fence and its row in `tenants`. Its name is never reused,
so no cache, archive or key file of the old tenant can serve a new one.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from itertools import batched
from typing import LiteralString, NamedTuple
from uuid import UUID

from psycopg import sql
from psycopg.rows import TupleRow

from postseal.database.access import Access
from postseal.database.pool import Part
from postseal.database.postmaster import MIB
from postseal.database.transaction import END_IT
from postseal.delivery.sweep import explain_suspension
from postseal.errors import AdminError, Reason
from postseal.recovery.backup import FOREIGN_TABLE, sort_tables
from postseal.recovery.cells import Cell, conflict, open_cell
from postseal.registry.operation import record_event
from postseal.registry.presence import OUTAGE_AFTER, OUTAGE_COPIED_FOR
from postseal.registry.retention import is_on_hold

DRAIN_S = 30.0
DRAIN_POLL_S = 0.02
BATCH_ROWS = 1_000
LOW_DISK_BYTES = 512 * MIB
"""Deleting a payload can write its size to the WAL. With less free space, batches shrink and wait for checkpoints."""
LOW_DISK_BATCH_ROWS = 100
LOW_DISK_WAL_BYTES = 8 * MIB
FENCE_CHANGED = "Another command has changed the tenant's state. Run `postseal tenant list` in each cell."
STILL_PAUSED = "The tenant is paused, but {} is still open. " + END_IT


class Fence(NamedTuple):
    """A row of `fences`. A deletion has no `move` and no `peer`."""

    state: str
    move: UUID | None
    peer: int | None

    @property
    def is_deletion(self) -> bool:
        """Whether the state is `deleting` or `deleted`."""
        return self.move is None


# Every tenant has audit events, until the last step of a move deletes them.
HAS_DATA: LiteralString = "SELECT 1 FROM audit_events WHERE tenant = %(tenant)s LIMIT 1"
SET_FENCE: LiteralString = """
INSERT INTO fences (tenant, state, move, peer) VALUES (%(tenant)s, %(state)s, %(move)s, %(peer)s)
ON CONFLICT (tenant) DO UPDATE SET state = excluded.state, move = excluded.move, peer = excluded.peer,
    since = CASE WHEN fences.state = excluded.state THEN fences.since ELSE excluded.since END
"""
# A snapshot that hides the fence shows an outdated row after this update, so `may_enqueue` refuses its intents.
TOUCH_LOGINS: LiteralString = """
UPDATE enqueue_logins SET projects = projects WHERE tenant = %(tenant)s AND tenant IN (SELECT tenant FROM fences)
"""
# A long pause counts as an outage, so that devices get time to return before they are reported as silent.
# `alerts.COPY_OUTAGE` would apply a more recent time to all tenants.
DELETE_FENCE: LiteralString = """
WITH resumed AS (
    UPDATE alert_feeds SET resumed_at = greatest(resumed_at, now() - {copied_for})
    WHERE tenant = %(tenant)s AND evaluated_at < now() - {after}
)
DELETE FROM fences WHERE tenant = %(tenant)s
""".replace("{copied_for}", OUTAGE_COPIED_FOR).replace("{after}", OUTAGE_AFTER)
# Signing out and expiry delete console sessions in spite of the fence, so sessions do not move.
END_SESSIONS: LiteralString = "DELETE FROM console_sessions WHERE tenant = %(tenant)s"
FIND_TENANT: LiteralString = "SELECT created_at FROM tenants WHERE tenant = %(tenant)s"
VALID_LOGINS: LiteralString = "SELECT login, tenant FROM enqueue_logins WHERE login = pg_get_userbyid(role)"
HOLDS: LiteralString = "SELECT hold FROM holds WHERE tenant = %(tenant)s"


async def read_fence(cell: Cell) -> Fence | None:
    """Return the tenant's fence in a cell."""
    rows = await cell.query("SELECT state, move, peer FROM fences WHERE tenant = %(tenant)s")
    return Fence(*rows[0]) if rows else None


async def peek_fence(access: Access, tenant: str) -> Fence | None:
    """Return a tenant's fence without waiting for a running move. Raises AdminError if the tenant does not exist."""
    async with open_cell(access, "") as cell:
        unlocked = replace(cell, tenant=tenant)
        await find_tenant(unlocked)
        return await read_fence(unlocked)


async def require_fence(cell: Cell, fence: Fence) -> None:
    """Lock the fence before a step that cannot be undone. Raises AdminError if the fence has changed.

    The tenant's lock keeps other commands out, but not an administrator who edits `fences` by hand.
    """
    if await cell.query("SELECT state, move, peer FROM fences WHERE tenant = %(tenant)s FOR UPDATE") != [fence]:
        raise conflict(FENCE_CHANGED)


async def set_fence(cell: Cell, account: str, fence: Fence, **detail: object) -> None:
    """Store and audit a fence, in the caller's transaction."""
    await cell.query(SET_FENCE, **fence._asdict())
    await cell.query(TOUCH_LOGINS)
    await audit_fence(cell, account, fence, **detail)


async def audit_fence(cell: Cell, account: str, fence: Fence, **detail: object) -> None:
    """Record a step of a move or a deletion in the platform's audit log."""
    detail |= {"tenant": cell.tenant, "state": fence.state}
    if not fence.is_deletion:
        detail |= {"move": str(fence.move), "peerCell": fence.peer}
    action = "tenant.delete" if fence.is_deletion else "tenant.move"
    await record_event(cell.connection, tenant=None, account=account, action=action, detail=detail)


async def find_tenant(cell: Cell) -> object:
    """Return the tenant's time of creation, which distinguishes it from another cell's tenant of the same name."""
    if found := await cell.query(FIND_TENANT):
        return found
    raise AdminError(Reason.NOT_FOUND, f"there is no tenant {cell.tenant!r}: see `postseal tenant list`")


async def resume(source: Cell, account: str) -> None:
    """Abort an interrupted deletion or move, using only the source. A copy in the target remains, but stays fenced.

    Raises AdminError after the deletion or the switch.
    """
    await find_tenant(source)
    if (fence := await read_fence(source)) is None:
        return
    if fence.state == "deleted":
        raise conflict(f"Tenant {source.tenant} was deleted. Only a backup still has its data.")
    if fence.state not in ("leaving", "deleting"):
        raise conflict(
            f"Tenant {source.tenant} belongs to cell {fence.peer}. Repeat or abort the move in its source, with --to. "
            "After the switch, the target must be running. If the target is lost, name a new cell with its number."
        )
    async with source.transaction():
        await require_fence(source, fence)
        await source.query(DELETE_FENCE)
        await audit_fence(source, account, fence._replace(state="aborted"))


async def delete_tenant(
    cell: Cell, account: str, reason: str, *, grace_hours: int, is_forced: bool = False, is_held_elsewhere: bool = False
) -> list[str]:
    """Pause a tenant and delete its rows in one cell. Returns its logins. After any error or crash, run it again.

    Raises AdminError if the tenant has a legal hold, or is in an unfinished move and the deletion is not forced.
    For `grace_hours` after a failover or a restore, it deletes only a copy in a move, because a hold may be lost.
    `is_held_elsewhere` overrides the holds of a copy in a move, because these cannot be released.
    """
    deleting, deleted = Fence("deleting", None, None), Fence("deleted", None, None)

    async def refuse_legal_hold() -> None:
        fence, advice = await read_fence(cell), "See `postseal hold list`."
        is_in_move = fence and not fence.is_deletion
        if not (is_in_move and is_held_elsewhere) and await is_on_hold(cell.connection, cell.tenant):
            if fence == deleting:
                await resume(cell, account)
            if is_in_move:
                advice = (
                    "This may be the only copy, so finish or abort the move. Use --force --held-elsewhere only if "
                    "the tenant is active in another cell that has the held data."
                )
            raise conflict(f"Tenant {cell.tenant} has a legal hold, so nothing was deleted. {advice}")

    await find_tenant(cell)
    await list_tables(cell)  # Refuse a table of another role before the pause.
    await refuse_legal_hold()
    fence = await read_fence(cell)
    if fence in (None, deleting) and (suspension := await explain_suspension(cell.connection, grace_hours)):
        raise conflict(f"Nothing was deleted{', and the tenant stays paused' if fence else ''}. {suspension}")
    if fence is None:
        async with cell.transaction():
            await set_fence(cell, account, deleting, reason=reason)
    elif not (is_forced or fence.is_deletion) and (fence.state != "moved" or await cell.query(HAS_DATA)):
        raise conflict(
            f"Tenant {cell.tenant} is in a move with cell {fence.peer}. Finish or abort that move first. "
            "To delete the rows here although they may be the last copy, add --force."
        )
    if blocker := await drain(cell):
        raise conflict(STILL_PAUSED.format(blocker))
    await refuse_legal_hold()  # A transaction that missed the fence may have placed one.
    await cell.query(END_SESSIONS)  # Every sign-in deletes the expired sessions, and must not wait for our locks.
    async with cell.transaction():
        await require_fence(cell, fence or deleting)
        # The name of a void login may now belong to another role, which the operator must not drop.
        logins = await cell.query(VALID_LOGINS)
        holds = sorted(hold for (hold,) in await cell.query(HOLDS))
        await delete_rows(cell, keep=("tenants",))
        await set_fence(cell, account, deleted, reason=reason, **({"holds": holds} if holds else {}))
    return sorted(login for login, tenant in logins if tenant == cell.tenant)


# The owner's transactions do not count here. A transaction of any other role counts in two cases:
# * It belongs to the service. It need not have written yet, because its snapshot may hide the fence.
# * It belongs to a login of this tenant. This is a second guard, besides TOUCH_LOGINS.
OPEN_TRANSACTIONS: LiteralString = """
SELECT l.virtualxid, format('session %%s of %%s', pid, pg_get_userbyid(a.usesysid))
FROM pg_locks l JOIN pg_stat_activity a USING (pid)
WHERE l.locktype = 'virtualxid' AND l.mode = 'ExclusiveLock' AND a.datname = current_database()
  AND NOT pg_has_role(a.usesysid, current_user, 'MEMBER')
  AND (
      EXISTS (
          SELECT FROM pg_roles r
          WHERE r.rolname = ANY (%(service_roles)s::text[]) AND pg_has_role(a.usesysid, r.oid, 'MEMBER')
      )
      OR a.usesysid IN (SELECT role::oid FROM enqueue_logins WHERE tenant = %(tenant)s)
  )
"""
# A transaction with an intent of this tenant holds its `intent_lock`, even if its login was disallowed or dropped.
#
# A prepared transaction also counts if it has locked a table of our schema other than `intents`, except to read it.
# An intent that is inserted after SET ROLE to the owner role takes such a lock instead of the `intent_lock`.
# The transaction's role proves nothing, because PostgreSQL records only the last one.
WRITING_TRANSACTIONS: LiteralString = """
WITH locks AS MATERIALIZED (SELECT * FROM pg_locks WHERE granted), keys AS (
    SELECT classid::bigint << 32 | objid::bigint FROM locks
    WHERE locktype = 'advisory' AND objsubid = 1
      AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
)
SELECT own.transactionid::text, CASE
    WHEN p.gid IS NULL THEN format('session %%s of %%s', own.pid, pg_get_userbyid(a.usesysid))
    ELSE format('the prepared transaction %%L of %%s', p.gid, p.owner)
END
FROM locks own
LEFT JOIN pg_stat_activity a USING (pid)
LEFT JOIN pg_prepared_xacts p ON p.transaction = own.transactionid AND p.database = current_database()
WHERE own.locktype = 'transactionid' AND (
    intent_lock(%(tenant)s, own.transactionid) IN (TABLE keys)
    OR p.gid IS NOT NULL AND EXISTS (
        SELECT FROM locks l JOIN pg_class c ON c.oid = l.relation AND c.relnamespace = 'postseal'::regnamespace
        WHERE l.virtualtransaction = own.virtualtransaction AND c.relkind = 'r'
          AND c.relname <> 'intents' AND l.mode NOT IN ('AccessShareLock', 'SIReadLock')
    )
)
"""


async def drain(source: Cell) -> str | None:
    """Wait for the open transactions, as CREATE INDEX CONCURRENTLY does. Describes one that outlasts DRAIN_S."""
    await source.query(TOUCH_LOGINS)  # A login may have been allowed just before the fence was committed.
    give_up_s, roles = time.monotonic() + DRAIN_S, [f"{source.prefix}_{part}" for part in Part]
    for query in (OPEN_TRANSACTIONS, WRITING_TRANSACTIONS):
        older = {transaction for transaction, _ in await source.query(query, service_roles=roles)}
        while blockers := [
            description
            for transaction, description in await source.query(query, service_roles=roles)
            if transaction in older
        ]:
            if time.monotonic() > give_up_s:
                return min(blockers)
            await asyncio.sleep(DRAIN_POLL_S)
    return None


TENANT_TABLES: LiteralString = """
SELECT relname, pg_get_userbyid(relowner), has_table_privilege(c.oid, 'DELETE')
FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attname = 'tenant'
WHERE relnamespace = 'postseal'::regnamespace AND relkind = 'r' AND relname <> 'fences' ORDER BY relname
"""


async def list_tables(cell: Cell) -> list[str]:
    """Return the tables with tenants' rows, referenced tables first. Raises AdminError if a table is inaccessible."""
    tables = await cell.query(TENANT_TABLES)
    for name, owner, is_accessible in tables:
        if not is_accessible:
            problem = FOREIGN_TABLE.format(role=f"{cell.prefix}_owner", name=name, owner=owner)
            raise conflict(f"Cell {cell.number}: {problem}")
    return await sort_tables(cell.connection, [name for name, _, _ in tables])


async def delete_rows(cell: Cell, keep: tuple[str, ...]) -> None:
    """Delete the tenant's rows from every table except `keep`, in the caller's transaction."""
    for table in reversed(await list_tables(cell)):
        if table not in keep:
            await change_rows(cell, table, "DELETE FROM {}")


NEEDS_CHECKPOINT: LiteralString = """
SELECT 1 FROM pg_control_checkpoint() WHERE pg_current_wal_insert_lsn() - redo_lsn > %(bytes)s
"""
CHECKPOINT: LiteralString = "SET LOCAL ROLE NONE; CHECKPOINT; SET LOCAL ROLE {}"


async def change_rows(cell: Cell, table: str, change: LiteralString, **parameters: object) -> None:
    """Apply an UPDATE or DELETE without a WHERE clause to the tenant's rows, in the caller's transaction."""
    # FOR UPDATE keeps each ctid valid. IS TRUE keeps the planner from scanning the tenant's index for each batch.
    where = " WHERE ctid = ANY (string_to_array(%(ctids)s, ' ')::tid[]) AND (tenant = %(tenant)s) IS TRUE"
    statement = sql.SQL(change + where).format(sql.Identifier(table))
    async for rows in read_batches(cell, table, "SELECT ctid FROM {} WHERE tenant = %(tenant)s FOR UPDATE"):
        is_low = cell.disk is not None and cell.disk.measure() < LOW_DISK_BYTES
        for batch in batched(rows, LOW_DISK_BATCH_ROWS if is_low else BATCH_ROWS, strict=False):
            await cell.query(statement, ctids=" ".join(ctid for (ctid,) in batch), **parameters)
            # `max_wal_size` only starts a checkpoint, and slows no writer. The embedded database's login may run one.
            if is_low and await cell.query(NEEDS_CHECKPOINT, bytes=LOW_DISK_WAL_BYTES):
                await cell.query(sql.SQL(CHECKPOINT).format(sql.Identifier(f"{cell.prefix}_owner")))


async def read_batches(cell: Cell, table: str, query: LiteralString) -> AsyncIterator[list[TupleRow]]:
    """Read a query in short statements. The server ends a frozen command's session only between two statements."""
    await cell.query(sql.SQL("DECLARE batches NO SCROLL CURSOR FOR " + query).format(sql.Identifier(table)))
    while rows := await cell.query("FETCH %(count)s FROM batches", count=BATCH_ROWS):
        yield rows
    await cell.query("CLOSE batches")
