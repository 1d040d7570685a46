"""Move a tenant to another cell, or delete it, while the services run.

A tenant is active in a cell that has its row in `tenants` and none in `fences`. Each step commits in one cell:

    step        source     target
    pause       leaving
    copy        leaving    arriving
    switch      moved      arriving
    activate    moved      active
    delete      moved      active

The switch decides the move. Before it, a repeated command copies again and an abort resumes the source. After it, the
move can only be finished. Standbys store each step before the other cell relies on it. A restore can still undo steps,
and docs/growing.md lists the cases that result. If the two cells cannot prove that a step is safe, the operator must
decide. Tables and sequences come from the catalogue, so a new table needs no change here.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import LiteralString
from uuid import UUID, uuid4

from psycopg import sql
from psycopg.errors import DiskFull

from postseal.database.migrate import find_durability_problem
from postseal.database.transaction import END_IT, reporting_slow_commit
from postseal.delivery.destination_secrets import INSERT_FINGERPRINT, deployment_key_file, read_fingerprint
from postseal.delivery.failover import READ_TIMELINE, check_timeline, last_rollback
from postseal.delivery.push.secrets import load_deployment_key
from postseal.errors import AdminError
from postseal.recovery.cells import CELL_BITS, Cell, conflict, wait_for_standbys
from postseal.recovery.fences import (
    DELETE_FENCE,
    END_SESSIONS,
    FENCE_CHANGED,
    FIND_TENANT,
    HAS_DATA,
    HOLDS,
    STILL_PAUSED,
    VALID_LOGINS,
    Fence,
    audit_fence,
    change_rows,
    delete_rows,
    drain,
    find_tenant,
    list_tables,
    read_batches,
    read_fence,
    require_fence,
    resume,
    set_fence,
)
from postseal.recovery.watchdog import DiskLow
from postseal.registry.presence import OUTAGE_COPIED_FOR
from postseal.registry.signing_keys import PemFolder, SigningFailed, folder_of, path_of
from postseal.registry.tenants import CAN_INSERT
from postseal.settings import Settings

COPY_CHUNK_BYTES = 1024 * 1024
READ_EVERY_S = 0.5
MAX_WAITING_CHUNKS = 128
"""At one chunk every READ_EVERY_S, a move survives a stall of the target's disk for about a minute."""
IF_LOST = (
    "If no cell has the tenant, restore its newest backup into a new database. "
    "Repeat later legal holds, revocations and cancellations there, and then start the move."
)
REPEAT_CHANGES = (
    "Activation serves the copy at once, without the legal holds, revocations and cancellations that came later. "
    "So stop the target's service first, and follow the checklist in docs/recovery.md."
)
DEAD_ROWS = (
    "The failed copy still takes up space in the target, which can stop its other tenants. "
    "Free a few megabytes on the target's disk, then run `VACUUM` as the database's owner."
)
STILL_ACTIVE = "The tenant has not moved and stays active, because {} is still open. " + END_IT
KEPT_TABLES = ("tenants", "projects", "devices", "credentials", "invitations", "fleet_codes", "enqueue_logins")
"""These rows stay in the old cell, so that it tells the tenant's callers to retry instead of refusing them."""
TIMELINE_TABLES = ("credentials", "destinations")
"""The tables with a column `timeline`. A restore or failover starts a new one, so older rows may have lost changes."""


@dataclass(frozen=True, slots=True)
class Move:
    """A move between two open cells. `settings` are the target's, and name its key files."""

    source: Cell
    target: Cell
    settings: Settings
    account: str
    has_key_store: bool = False
    """Whether signing keys are in a custom store, and so cannot be checked."""
    is_forced: bool = False
    """Whether the operator has confirmed that no third cell has the tenant."""
    is_source_outdated: bool = False
    """Whether the operator has confirmed that the source's rows may be deleted without a new copy."""
    on_pause: Callable[[], None] = lambda: None
    """Called before the pause is written, because a failure can leave the outcome of that commit unknown."""
    on_step: Callable[[str], None] = lambda _step: None
    on_warning: Callable[[str], None] = lambda _warning: None

    async def run(self) -> None:
        """Start or continue the move. After any error or crash, run it again or abort it."""
        source, target = self.source, self.target
        if problem := await find_durability_problem(target.connection):
            raise conflict(f"Cell {target.number} cannot take the tenant: {problem}.")
        if self.is_source_outdated and (copy := await self._find_forgotten_copy()):
            await self._switch_to(copy)
        has_switched = await self._has_switched()
        if not has_switched:
            await self._check_start()
            await self._undo_switch()
            for cell in (source, target):  # A standby that stalls may be disconnected by the time the copy ends.
                await wait_for_standbys(cell, self.on_warning)
        fence = await read_fence(source)
        move = (fence and fence.move) or uuid4()
        if not has_switched:
            await self._pause(move, is_active=fence is None)
            await _check_logins(source, target)  # An operator may have added a login or a key before the pause.
            await self._check_keys()
            await source.query(END_SESSIONS)
            try:
                await self._copy(move)
            except DiskFull as error:
                error.__notes__ = [DEAD_ROWS, *getattr(error, "__notes__", [])]
                raise
            self.on_step("verified")
            await wait_for_standbys(source, self.on_warning)
            await wait_for_standbys(target, self.on_warning)

        is_arriving = await read_fence(target) == ("arriving", move, source.number)
        if not (has_switched or is_arriving):
            raise conflict(FENCE_CHANGED)
        # A repeated command writes in both cells again, because the earlier commits may not have reached a standby.
        async with source.transaction():
            if not has_switched:
                await require_fence(source, Fence("leaving", move, target.number))
            await set_fence(source, self.account, Fence("moved", move, target.number))
        self.on_step("switched")
        await wait_for_standbys(source, self.on_warning)
        async with target.transaction():
            if is_arriving:
                await target.query(DELETE_FENCE)
            await audit_fence(target, self.account, Fence("active", move, source.number))
        # This record later exposes a target that has lost its activation. A crash between the two commits omits it.
        async with source.transaction():
            await audit_fence(source, self.account, Fence("handed_over", move, target.number))
        self.on_step("activated")
        await wait_for_standbys(target, self.on_warning)
        async with source.transaction():
            await delete_rows(source, keep=KEPT_TABLES)
        self.on_step("deleted")
        if (later := await read_fence(target)) and not (later.is_deletion or self.is_source_outdated):
            raise conflict(
                f"This move is complete, but the target is in a later move with cell {later.peer}. "
                "Find the tenant's cell with `postseal tenant list`."
            )

    async def abort(self) -> bool:
        """Resume the tenant in the source and discard the copy. After the switch, finish instead and return False."""
        source, target = self.source, self.target
        fence, copy = await read_fence(source), await read_fence(target)
        is_elsewhere = fence is not None and fence.peer != target.number
        # If the tenant has since moved on or was deleted, only the record of an abort proves that the copy is outdated.
        if not (is_elsewhere and copy and await _has_recorded(source, copy, "aborted")):
            if await self._has_switched():
                await self.run()
                return False
            await self._undo_switch()
            await resume(source, self.account)
            self.on_step("resumed")
        if copy and copy.state == "arriving" and await self._is_same_tenant():
            async with target.transaction():
                await require_fence(target, copy)
                await delete_rows(target, keep=KEPT_TABLES)
                await set_fence(target, self.account, Fence("moved", uuid4(), source.number))
            self.on_step("discarded")
        return True

    async def _check_start(self) -> None:
        """Raise AdminError before the pause if the target cannot take a new copy."""
        source, target = self.source, self.target
        if self.is_source_outdated:
            raise conflict(f"Cell {target.number} has no copy that can replace the rows here. Check --to.")
        _require_room(target)
        await _check_cells(source, target)
        if not self.is_forced:
            await _check_history(source, target)
        await _check_columns(source, target)
        await _check_logins(source, target)
        await _check_credentials(source, target)
        await self._check_keys()

    async def _pause(self, move: UUID, *, is_active: bool) -> None:
        """Fence the source and wait for older transactions. If one stays open, an active tenant remains active."""
        source = self.source
        # The first wait finds a frozen application while the tenant still works.
        if is_active and (blocker := await drain(source)):
            raise conflict(STILL_ACTIVE.format(blocker))
        self.on_pause()
        async with source.transaction():
            await set_fence(source, self.account, Fence("leaving", move, self.target.number))
        self.on_step("paused")
        if blocker := await drain(source):
            if not is_active:  # Only `abort` can undo an earlier command's pause, because the target may have a copy.
                raise conflict(STILL_PAUSED.format(blocker))
            await resume(source, self.account)
            self.on_step("resumed")
            raise conflict(STILL_ACTIVE.format(blocker))

    async def _read_own_fence(self) -> Fence | None:
        """Return the source's fence. Raises AdminError unless it belongs to a move to this target."""
        fence = await read_fence(self.source)
        if fence and fence.is_deletion:
            raise conflict(
                f"Tenant {self.source.tenant} is in state {fence.state} here, so it cannot move. "
                "To delete it in another cell too, run `postseal tenant delete --force` there."
            )
        if fence and (fence.state == "arriving" or fence.peer != self.target.number):
            raise conflict(
                f"Tenant {self.source.tenant} is in state {fence.state} here, in a move with cell {fence.peer}. "
                f"Repeat or abort that move, or start from the cell where the tenant is active. {IF_LOST}"
            )
        return fence

    async def _has_switched(self) -> bool:
        """Whether the move is decided. A failover or a restore can undo either cell's record, so ask both.

        Raises AdminError if neither finishing nor starting again is safe. A forced move may start again instead.
        """
        source, target = self.source, self.target
        fence, copy = await self._read_own_fence(), await read_fence(target)
        has_data = await source.query(HAS_DATA)
        if not (self.is_forced and has_data) and await self._find_forgotten_copy():
            raise await self._explain_forgotten_copy()
        was_activated = fence is not None and await _has_recorded(target, fence, "active")
        is_in_target = not (copy and copy.state == "arriving") and await target.query(HAS_DATA)
        if was_activated and (is_in_target or not has_data or self.is_source_outdated):
            return True
        if fence and fence.state == "moved":
            has_copy = copy == ("arriving", fence.move, source.number)
            is_finished = not has_data or await _has_recorded(source, fence, "handed_over")
            if has_copy and (self.is_source_outdated or not is_finished):
                return True
            if has_copy or not has_data:
                raise self._explain_finished_move(has_copy=has_copy)
        if (copy is None or copy.state == "leaving") and await self._is_same_tenant():
            [(here,)], [(there,)] = await source.query(ARRIVED_AT), await target.query(ARRIVED_AT)
            raise conflict(
                f"Cells {source.number} and {target.number} both own tenant {source.tenant}. "
                f"If cell {target.number} was moving it here, repeat that move. Otherwise one cell is outdated. "
                f"Cell {source.number} has had it since {here}, and cell {target.number} since {there}. "
                "`postseal recover --dry-run` shows which cell had a restore or a failover. Restore only the "
                "outdated cell from a backup taken after the last move, or run `postseal tenant delete --force` in it. "
                "The tenant can never move to a cell that has deleted it."
            )
        if self.is_forced:
            return False
        if was_activated:
            fate = "lost it" if copy is None else "deleted it" if copy.is_deletion else "moved it away"
            if copy and copy.state == "moved":
                fate = f"moved it to cell {copy.peer}"
            raise conflict(
                f"Cell {target.number} received tenant {source.tenant}, and has since {fate}. "
                "Run `postseal tenant list` in every other cell. If one has the tenant, or the tenant was deleted on "
                "purpose, repeat the move with --discard-source and without --abort. "
                "Otherwise repeat it with --abort --force, which resumes the tenant from the rows here."
            )
        if fence and fence.state == "moved":
            raise conflict(
                f"Tenant {source.tenant} was switched to cell {target.number}, but that cell has no copy from this "
                "move. Check --to, and run `postseal tenant list` in every other cell. If none has the tenant, add "
                "--force to use the rows here. Otherwise delete them with `postseal tenant delete --force`."
            )
        if copy and copy.state == "arriving" and copy.peer != source.number and await self._is_same_tenant():
            raise conflict(
                f"Cell {target.number} has a copy from cell {copy.peer}, which may be newer than the rows here. "
                "Finish or abort that cell's move. If the copy is outdated, add --force to delete it."
            )
        return False

    def _explain_finished_move(self, *, has_copy: bool) -> AdminError:
        if has_copy:
            return conflict(
                f"This move was finished, but a restore or a failover has undone the activation in cell "
                f"{self.target.number}. Run `postseal tenant list` in every other cell. If the tenant is active in "
                f"one, run `postseal tenant delete --force` in cell {self.target.number} only. Otherwise activate the "
                f"copy: repeat the move with --discard-source and without --abort. {REPEAT_CHANGES}"
            )
        return conflict(
            f"Tenant {self.source.tenant} has no data here, and the target has no copy from this move. "
            f"Start from the cell where `postseal tenant list` shows it active. {IF_LOST}"
        )

    async def _undo_switch(self) -> None:
        """With --force, set a switched source back to `leaving`, because its rows may be the last copy."""
        source = self.source
        fence = await read_fence(source)
        if not (self.is_forced and fence):
            return
        if fence.state != "moved" and not await _has_recorded(self.target, fence, "active"):
            return
        async with source.transaction():
            await set_fence(source, self.account, Fence("leaving", uuid4(), self.target.number))
            await _record_rollback(source)

    async def _find_forgotten_copy(self) -> Fence | None:
        """Return the target's fence if its copy is from a move that the source does not remember."""
        source = self.source
        fence, copy = await self._read_own_fence(), await read_fence(self.target)
        if not copy or (copy.state, copy.peer) != ("arriving", source.number) or not await self._is_same_tenant():
            return None
        is_known = (fence and fence.move == copy.move) or await _has_recorded(source, copy, "leaving")
        return None if is_known else copy

    async def _explain_forgotten_copy(self) -> AdminError:
        [(there,)] = await self.target.query(LAST_CHANGE)
        problem = (
            f"Cell {self.target.number} has a copy of the tenant, last changed at {there}. "
            "This cell has no record of that move, so it has had a restore or a failover."
        )
        advice = (
            "Run `postseal tenant list` in every other cell, and stop if the tenant is active in one. "
            "To activate the copy and delete the rows here, use --discard-source without --abort."
        )
        if await self.source.query(HAS_DATA):
            problem += " The copy lacks everything that this cell has accepted since then."
            advice += " To keep the rows here and delete the copy, including its legal holds, use --force."
        return conflict(f"{problem} {advice}")

    async def _switch_to(self, copy: Fence) -> None:
        """Decide a move that the source does not remember, without copying again."""
        source, target = self.source, self.target
        fence = await read_fence(source)
        if fence is None or fence.state == "leaving":
            # The pause gets a new id. With the copy's id, a repeated command would replace the copy.
            await self._pause(uuid4(), is_active=fence is None)
            for (hold,) in set(await source.query(HOLDS)) - set(await target.query(HOLDS)):
                await resume(source, self.account)  # The holds of a paused tenant cannot be released.
                raise conflict(f"The copy lacks the legal hold {hold}. Release it, or keep the rows here with --force.")
        async with target.transaction():
            await _record_rollback(target)  # The source may have served the tenant since the copy.
        async with source.transaction():
            await set_fence(source, self.account, Fence("moved", copy.move, target.number))

    async def _is_same_tenant(self) -> bool:
        return await find_tenant(self.source) == await self.target.query(FIND_TENANT)

    async def _check_keys(self) -> None:
        """Require that the target can sign the tenant's deliveries and decrypt its webhook secrets."""
        source, target, folder = self.source, self.target, folder_of(self.settings)
        for (keyid,) in [] if self.has_key_store else await source.query(PRIVATE_KEYS):
            try:
                await PemFolder(folder).sign(source.tenant, keyid, b"")
            except SigningFailed:
                path = path_of(folder, source.tenant, keyid)
                raise conflict(
                    f"The target cannot use the signing key {path}. Copy it with mode 0600. "
                    "If the file is lost and you have rotated the key, run `postseal key retire`. "
                    "If your keys are not in files, add --key-store."
                ) from None
        if not await source.query("SELECT 1 FROM destination_secrets WHERE tenant = %(tenant)s LIMIT 1"):
            return
        fingerprint = await read_fingerprint(source.connection)
        if load_deployment_key(deployment_key_file(self.settings), make=False).fingerprint != fingerprint:
            raise conflict(
                "The target has another deployment key, so it cannot read the webhook secrets. Use one in all cells."
            )
        with reporting_slow_commit():
            await target.connection.execute(INSERT_FINGERPRINT, [fingerprint])
        if await read_fingerprint(target.connection) != fingerprint:
            raise conflict(
                "The target's database expects another deployment key than its file holds. If its old key is lost, "
                "run `postseal migrate --new-deployment-key` in the target, and follow that command's advice."
            )

    async def _copy(self, move: UUID) -> None:
        """Replace the target's rows with one snapshot of the source, and commit only if both cells then agree."""
        source, target = self.source, self.target
        tables = await list_tables(source)
        old_timeline, new_timeline = await _read_timeline(source), await _read_timeline(target)
        went_back_at = await last_rollback(source.connection)
        async with target.transaction():
            # A custom credential verifier can leave audit events for a tenant that is not here yet, so delete first. If
            # a tenant of this name was created since the checks, its row in `tenants` makes the whole transaction fail.
            await delete_rows(target, keep=() if await read_fence(target) else ("tenants",))
            await set_fence(target, self.account, Fence("arriving", move, source.number))
            async with source.transaction("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"):
                for table in tables:
                    await _copy_table(source, target, table)
            self.on_step("copied")
            # The source is read again outside the snapshot, which also exposes a writer that ignored the fence.
            for table in tables:
                async with source.transaction():
                    digest = await _read_digest(source, table)
                if digest != await _read_digest(target, table):
                    raise conflict(f"The table {table} differs from its copy. Repeat the move, or abort it.")
            for table in TIMELINE_TABLES:
                await change_rows(target, table, MAP_TIMELINE, old=old_timeline, new=new_timeline)
            await target.query(KEEP_ROLLBACK, at=went_back_at)
            await target.query(BACKDATE_OUTAGE)
            for table, column, sequence in await target.query(IDENTITY_COLUMNS, tables=tables):
                advance = sql.SQL(ADVANCE_SEQUENCE).format(sql.Identifier(column), sql.Identifier(table))
                await target.query(advance, sequence=sequence)


FIND_STEP: LiteralString = """
SELECT 1 FROM platform_audit_events
WHERE action = 'tenant.move' AND detail->>'move' = %(move)s AND detail->>'state' = %(state)s
"""
ARRIVED_AT: LiteralString = """
SELECT to_char(greatest(created_at, (
    SELECT max(at) FROM platform_audit_events
    WHERE action = 'tenant.move' AND detail->>'tenant' = %(tenant)s AND detail->>'state' = 'active'
)) AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS "UTC"')
FROM tenants WHERE tenant = %(tenant)s
"""
LAST_CHANGE: LiteralString = """
SELECT to_char(at AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS "UTC"') FROM audit_events
WHERE tenant = %(tenant)s ORDER BY id DESC LIMIT 1
"""
PRIVATE_KEYS: LiteralString = """
SELECT keyid FROM signing_keys
WHERE tenant = %(tenant)s AND (state = 'active' OR accept_until > now())
"""
ROW_HASHES: LiteralString = """
SELECT ('x' || encode(substr(sha256(convert_to(t::text, 'UTF8')), 1, 8), 'hex'))::bit(64)::bigint
FROM {} AS t WHERE tenant = %(tenant)s
"""
# Each cell counts its own timelines. A row is behind in the target only if it was behind in the source.
MAP_TIMELINE: LiteralString = "UPDATE {} SET timeline = CASE WHEN timeline < %(old)s THEN 0 ELSE %(new)s END"
# The time nearest to the present counts, as in `find_rollback`.
KEEP_ROLLBACK: LiteralString = """
UPDATE tenants SET went_back_at = (
    SELECT at FROM (VALUES (went_back_at), (%(at)s::timestamptz)) AS losses (at)
    ORDER BY abs(date_part('epoch', at) - date_part('epoch', now())) LIMIT 1
) WHERE tenant = %(tenant)s
"""
# `alerts.COPY_OUTAGE` would apply a more recent outage of the source to all tenants of the target.
BACKDATE_OUTAGE: LiteralString = """
UPDATE alert_feeds SET resumed_at = least(resumed_at, now() - {copied_for}) WHERE tenant = %(tenant)s
""".replace("{copied_for}", OUTAGE_COPIED_FOR)
IDENTITY_COLUMNS: LiteralString = """
SELECT relname, attname, pg_get_serial_sequence(relname::text, attname)
FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
WHERE relnamespace = 'postseal'::regnamespace AND relname = ANY (%(tables)s) AND attidentity <> ''
"""
# Other tenants can call nextval between our nextval and setval. The margin keeps setval from moving the sequence back.
ADVANCE_SEQUENCE: LiteralString = """
SELECT setval(%(sequence)s::regclass, used + 1000000)
FROM (SELECT max({0}) AS used FROM {1} WHERE tenant = %(tenant)s) AS t
WHERE nextval(%(sequence)s::regclass) < used
"""


async def _has_recorded(cell: Cell, fence: Fence, state: str) -> bool:
    """Whether the cell's audit log shows that the fence's move reached a state there."""
    return bool(await cell.query(FIND_STEP, move=str(fence.move), state=state))


async def _record_rollback(cell: Cell) -> None:
    """Treat the tenant as restored, because the other cell's events, sequences and renewed credentials are lost."""
    await cell.query("UPDATE tenants SET went_back_at = now() WHERE tenant = %(tenant)s")
    for table in TIMELINE_TABLES:
        await change_rows(cell, table, "UPDATE {} SET timeline = 0")


_STREAM_IDS: LiteralString = """
SELECT stream FROM (
    SELECT tenant, stream FROM streams
    UNION ALL SELECT tenant, stream FROM destinations
    UNION ALL SELECT tenant, stream FROM webhooks
) AS ids
"""
OWN_IDS: LiteralString = _STREAM_IDS + "WHERE tenant = %(tenant)s"
# Ids that the cell has given to another tenant, or will give out later.
CLASHING_IDS: LiteralString = """
{stream_ids} WHERE tenant <> %(tenant)s AND stream = ANY (%(ids)s::bigint[])
UNION ALL
SELECT id FROM unnest(%(ids)s::bigint[]) AS id, stream_ids
WHERE id >> %(bits)s = last_value >> %(bits)s AND id >= last_value + is_called::int
LIMIT 1
""".replace("{stream_ids}", _STREAM_IDS)


async def _check_cells(source: Cell, target: Cell) -> None:
    ours, theirs = await find_tenant(source), await target.query(FIND_TENANT)
    ids = [stream for (stream,) in await source.query(OWN_IDS)]
    if source.number == target.number or await target.query(CLASHING_IDS, ids=ids, bits=CELL_BITS):
        raise conflict(
            "The cells share a range of stream ids. They had the same number, or one has reused ids after losing "
            "commits. Choose another target, and number a new cell with `postseal migrate --cell` before its first use."
        )
    fence = await read_fence(target)
    if theirs and (theirs != ours or fence is None or fence.state not in ("arriving", "moved")):
        raise conflict(
            f"Cell {target.number} has its own tenant {source.tenant}, or has deleted one of that name. "
            "Choose another cell. If the tenant is paused, abort this move first."
        )


async def _check_history(source: Cell, target: Cell) -> None:
    """Refuse a source from an old backup, if the tenant has since passed through the target to a third cell."""
    fence = await read_fence(target)
    if fence and fence.peer != source.number and await target.query(ARRIVED_AT) > await source.query(ARRIVED_AT):
        raise conflict(
            f"The rows here seem outdated: cell {target.number} had tenant {source.tenant} more recently, and its last "
            f"move was with cell {fence.peer}. Run `postseal tenant list` in every other cell. If the tenant is active "
            "in one, run `postseal tenant delete --force` here. Otherwise add --force."
        )


COLUMNS: LiteralString = """
SELECT relname, row_number() OVER (PARTITION BY relname ORDER BY attnum), attname
FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped
WHERE relnamespace = 'postseal'::regnamespace AND relname = ANY (%(tables)s)
"""


async def _check_columns(source: Cell, target: Cell) -> None:
    """Refuse a table or column that an administrator added to only one cell, because the copy would fail."""
    tables = await list_tables(source)
    await list_tables(target)
    ours, theirs = set(await source.query(COLUMNS, tables=tables)), set(await target.query(COLUMNS, tables=tables))
    for table, _, column in sorted(ours ^ theirs):
        raise conflict(
            f"The cells differ in the table {table}, at its column {column}. "
            "Remove the added table or column from postseal's schema, or add it to both cells."
        )


async def _check_logins(source: Cell, target: Cell) -> None:
    """Require a role in both cells for each login. Refuse a role that serves another tenant in the target."""
    ours, theirs = set(await source.query(VALID_LOGINS)), set(await target.query(VALID_LOGINS))
    for (login,) in await source.query("SELECT login FROM enqueue_logins WHERE tenant = %(tenant)s ORDER BY login"):
        if (login, source.tenant) not in ours:
            raise conflict(
                f"The role of the login {login} was dropped, renamed, or missing in a restore. "
                "Abort the move if the tenant is paused. Then run `postseal login disallow` or `postseal login allow`."
            )
        if not await target.query("SELECT 1 FROM pg_roles WHERE rolname = %(login)s", login=login):
            raise conflict(f"The target lacks a role. Create the login {login} in cell {target.number}, and repeat.")
        if await source.query(CAN_INSERT, login=login) and not await target.query(CAN_INSERT, login=login):
            raise conflict(
                f"The login {login} cannot insert intents in cell {target.number}. Give it LOGIN and INHERIT there, "
                "grant it that cell's enqueue role (postseal_enqueue by default), and repeat."
            )
    for login, tenant in sorted(theirs - ours):
        if (login, source.tenant) in ours:
            raise conflict(
                f"The login {login} serves tenant {tenant} in the target, or did so until that tenant moved. "
                f"Give tenant {source.tenant} another login."
            )


CLASHING_CREDENTIALS: LiteralString = """
SELECT credential_id, tenant FROM credentials WHERE tenant <> %(tenant)s AND credential_id = ANY (%(ids)s::uuid[])
"""


async def _check_credentials(source: Cell, target: Cell) -> None:
    """Refuse a credential id that the target has already. Devices choose these ids, so they can clash across cells."""
    ours = await source.query("SELECT credential_id FROM credentials WHERE tenant = %(tenant)s")
    for credential, tenant in await target.query(CLASHING_CREDENTIALS, ids=[each for (each,) in ours]):
        raise conflict(
            f"The credential id {credential} also belongs to tenant {tenant} in the target. A device probably "
            "copied it. Retire the device that has the newer credential, delete that row of `credentials`, and repeat."
        )


def _require_room(target: Cell) -> None:
    """Stop a copy well before the target's service refuses the events of its own tenants."""
    if target.disk and target.disk.measure() < (limit_bytes := target.disk.min_free_bytes * 3 // 2):
        raise DiskLow.below(target.disk, limit_bytes)


async def _read_timeline(cell: Cell) -> int:
    [row] = await cell.query(READ_TIMELINE)
    return await check_timeline(cell.connection, row, {})


async def _copy_table(source: Cell, target: Cell, table: str) -> None:
    """Copy the tenant's rows in chunks.

    While the target stalls, reading continues slowly. The source would otherwise take the command for frozen.
    """
    name, chunks = sql.Identifier(table), asyncio.Queue[bytes](MAX_WAITING_CHUNKS)
    read = sql.SQL("COPY (SELECT * FROM {} WHERE tenant = {}) TO STDOUT (HEADER)").format(name, source.tenant)
    write = sql.SQL("COPY {} FROM STDIN (HEADER MATCH)").format(name)

    async def read_chunks() -> None:
        async with source.connection.cursor().copy(read) as rows:
            header, chunk = bytes(await rows.read()), bytearray()
            async for row in rows:
                chunk += row
                if len(chunk) >= COPY_CHUNK_BYTES:
                    await chunks.put(header + chunk)
                    chunk.clear()
                    with suppress(TimeoutError):
                        async with asyncio.timeout(READ_EVERY_S):
                            await chunks.join()
        await chunks.put(header + chunk)
        await chunks.join()

    async def write_chunks() -> None:
        while True:
            chunk = await chunks.get()
            _require_room(target)
            # Each chunk has its own COPY. The watchdog would end a COPY that waits long for the source.
            with target.naming_errors():
                async with target.connection.cursor().copy(write) as copy:
                    await copy.write(chunk)
            chunks.task_done()

    tasks = [asyncio.create_task(read_chunks()), asyncio.create_task(write_chunks())]
    try:
        for task in (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]:
            task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _read_digest(cell: Cell, table: str) -> int:
    """Return the sum of the rows' hashes, which does not depend on their order."""
    # A role's name is otherwise quoted only if it is a keyword, and PostgreSQL's versions have different keywords.
    await cell.query("SET LOCAL quote_all_identifiers = on")
    digest = sum([sum(value for (value,) in rows) async for rows in read_batches(cell, table, ROW_HASHES)])
    await cell.query("SET LOCAL quote_all_identifiers = off")
    return digest
