"""`postseal tenant move` and `delete`, which need the owner's login. The other `tenant` commands are operations."""

# ruff: noqa: PLC0415 - the other `tenant` commands start faster without these imports

from collections.abc import Collection, Generator
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path

import psycopg

from postseal.cli.command import TENANT, Session, describe_database, session_command
from postseal.cli.output import TRY_AGAIN, confirm, database_errors, output_errors, say
from postseal.cli.parsing import Parameter, UsageError, flag
from postseal.database.access import Access
from postseal.database.data_dir import Home, home_of
from postseal.database.embedded import find_libpq_variables
from postseal.errors import StartupError, Unavailable
from postseal.process import explaining_interruption, run_until_signal
from postseal.registry.fields import check_reason
from postseal.settings import Settings, load_settings

MOVE_INTERRUPTED = (
    "The move was interrupted, and the outcome of its last step is unknown. The tenant may be paused. "
    "Repeat the command, or abort the move with --abort."
)
DELETION_INTERRUPTED = (
    "The deletion was interrupted, and its outcome is unknown. The tenant may be paused. Repeat the command."
)
PERMANENT = "This cannot be undone, and the tenant can never return to this cell."
STEPS = {"deleted": "deleted the source's copy", "discarded": "deleted the target's copy"}


@session_command(
    "tenant move",
    TENANT,
    Parameter("--to", "The settings of the target cell, in TOML.", metavar="FILE", type=Path),
    flag("--abort", "Resume the tenant here, unless it has already switched."),
    flag("--force", "Treat this cell's rows as current, although another cell may have the tenant."),
    flag("--discard-source", "Treat this cell's rows as outdated, and delete them without copying them."),
    flag("--key-store", "Signing keys are not in files. Skip their check."),
)
def move_tenant(
    session: Session, *, tenant: str, to: Path | None, abort: bool, force: bool, discard_source: bool, key_store: bool
) -> None:
    """Pause a tenant and move it to another cell. Repeat the command if it is interrupted."""
    from postseal.recovery.cells import conflict, open_cell
    from postseal.recovery.fences import read_fence, resume
    from postseal.recovery.move import Move

    say_once, advice = cache(say), set[str]()
    on_pause = partial(advice.add, MOVE_INTERRUPTED)  # A move that fails earlier leaves nothing to abort.

    async def resume_here(here: Access) -> int:
        async with open_cell(here, tenant) as source:
            on_pause()
            await resume(source, session.account)
            return source.number

    async def run(here: Access, there: Access, settings: Settings) -> int | None:
        async with open_cell(here, "") as source:
            number = source.number
        if await _read_target_number(there) == number:
            raise conflict(
                f"Both ends are cell {number}. Check --to, or number the target with "
                "`postseal migrate --config TARGET_FILE --cell NUMBER`."
            )
        async with open_cell(here, tenant) as source, open_cell(there, tenant) as target:
            if abort or await read_fence(source):
                on_pause()
            move = Move(
                source,
                target,
                settings,
                session.account,
                has_key_store=key_store,
                is_forced=force,
                is_source_outdated=discard_source,
                on_pause=on_pause,
                on_step=lambda step: say(STEPS.get(step, step)),
                on_warning=say_once,
            )
            if not abort:
                await move.run()
            elif await move.abort():
                return None if await read_fence(source) else source.number
            else:
                say("The tenant had already switched, so the move was finished instead.")
            if await read_fence(target):
                return None
            say(f"Point the tenant's host name and its applications at cell {target.number}.")
            return target.number

    if discard_source and (abort or force):
        raise UsageError("--discard-source deletes this cell's rows. Use it without --abort and --force.")
    if to is None and not abort:
        raise UsageError("Name the target cell with --to.")
    if to is None and not force:
        raise UsageError(
            "Only the target can confirm that it does not serve the tenant. Name it with --to. If it is down, and this "
            "cell has had no failover or restore since the move began, use --force. To abort a deletion, use --force."
        )
    settings = _load_target(session, to) if to else None
    with _reporting_pause(advice), session.access(as_owner=True) as here:
        if settings is None:
            cell = run_until_signal(resume_here(here))
        else:
            with Session(settings, session.as_json).access(as_owner=True) as there:
                cell = run_until_signal(run(here, there, settings))
    with output_errors("The command succeeded"):
        session.print({"tenant": tenant, "cell": cell})


def _load_target(session: Session, file: Path) -> Settings:
    """Read the target's settings. Raises StartupError if the move cannot use them."""
    settings = load_settings({}, file)  # The environment describes the source.
    # Opening an embedded database removes libpq's variables. The external cell would lose its password or TLS mode.
    is_mixed = (settings.database_url is None) != (session.settings.database_url is None)
    if is_mixed and (names := ", ".join(find_libpq_variables())):
        raise StartupError(
            f"A move from or to an embedded database cannot use {names}. Unset each variable, "
            "and put the values that the external database needs into its database_url."
        )
    if settings.database_url is None and not Home(home := home_of(settings)).has_database():
        advice = f"Check its data_dir, or create it with `postseal migrate --config {file} --cell NUMBER`."
        raise StartupError(f"The target has no database in {home}. {advice}")
    return settings


async def _read_target_number(access: Access) -> int:
    """Return the target's cell number. Errors name the target, because their advice would apply to the source."""
    from postseal.recovery.cells import open_cell

    try:
        async with open_cell(access, "") as target:
            return target.number
    except StartupError as error:
        raise StartupError(f"in the target cell: {error}") from None


@contextmanager
def _reporting_pause(advice: Collection[str]) -> Generator[None]:
    """Print `advice` if a signal, a database error or a low disk ends the block. The block may add to it."""
    from postseal.recovery.watchdog import DiskLow, ServerSilent

    def explain(*notes: str) -> None:
        if line := " ".join([*advice, *notes]):
            say(line)

    try:
        with explaining_interruption(explain):
            yield
    except (Unavailable, ServerSilent, DiskLow, psycopg.Error) as error:
        explain(*getattr(error, "__notes__", []))  # See `Cell.naming_errors`.
        raise


@session_command(
    "tenant delete",
    TENANT,
    Parameter("--reason", "The reason, for the platform's audit log.", metavar="TEXT", required=True),
    flag("--yes", "Do not ask for confirmation."),
    flag("--force", "Delete the rows here even in an unfinished move."),
    flag("--if-moved", "Refuse unless the tenant has moved away."),
    flag(
        "--held-elsewhere",
        "With --force, delete a paused copy in spite of its legal holds. Another cell must have the held data.",
    ),
)
def delete_tenant(
    session: Session, *, tenant: str, reason: str, yes: bool, force: bool, if_moved: bool, held_elsewhere: bool
) -> None:
    """Delete a tenant and all its data. This includes its audit events, and cannot be undone."""
    from postseal.recovery import fences
    from postseal.recovery.cells import conflict, open_cell
    from postseal.registry.signing_keys import folder_of

    async def run(access: Access, fence: fences.Fence | None) -> list[str]:
        async with open_cell(access, tenant) as cell:
            # During the prompt or the wait for the lock, a move can turn old rows into the only copy.
            if await fences.read_fence(cell) != fence:
                raise conflict(f"Nothing was deleted. {fences.FENCE_CHANGED}")
            if fence and not fence.is_deletion:
                say(f"Cell {fence.peer} may have the tenant's data, because of a move. Nothing is deleted there.")
            return await fences.delete_tenant(
                cell,
                session.account,
                reason,
                grace_hours=session.settings.sweep_grace_hours,
                is_forced=force,
                is_held_elsewhere=held_elsewhere,
            )

    try:
        check_reason(reason)
    except ValueError as error:
        raise UsageError(f"--reason: {error}") from None
    with database_errors(TRY_AGAIN), session.access(as_owner=True) as access:
        fence = run_until_signal(fences.peek_fence(access, tenant))
    state = fence.state if fence else "active"
    found = f"Tenant {tenant} is in state {state} in {describe_database(session.settings)}."
    if if_moved and state not in ("moved", "deleted"):
        raise conflict(f"{found} Nothing was deleted. Run the command in the cell that the tenant has left.")
    if not yes:
        confirm(f"{found} Delete all its data there, including unread events? {PERMANENT}")
    # With --force, another cell may serve the tenant. Resuming it here would make it active in both cells.
    advice = "" if force else f" To keep the tenant instead, run `postseal tenant move {tenant} --abort --force`."
    with _reporting_pause([DELETION_INTERRUPTED + advice]), session.access(as_owner=True) as access:
        logins = run_until_signal(run(access, fence))
    if logins:
        say(f"Drop these database logins, unless another tenant or cell uses them: {', '.join(logins)}.")
    say(
        f"Remove the tenant's signing keys from {folder_of(session.settings) / tenant} on this cell's machines, and "
        "its archive files. Keep any file that another cell reads. If the tenant has moved, copy its files first."
    )
    with output_errors("The tenant is deleted"):
        session.print({"tenant": tenant, "state": "deleted"})
