"""`postseal tenant move`, which needs two databases. The other `tenant` commands are operations."""

# ruff: noqa: PLC0415 - the other `tenant` commands start faster without these imports

from pathlib import Path
from typing import Annotated

from typer import BadParameter, Option, Typer

from postseal.cli.command import Session, TenantName, command
from postseal.cli.output import say
from postseal.database.access import Access
from postseal.process import run_until_signal
from postseal.settings import Settings, load_settings

app = Typer()


@command(app, "move")
def move_tenant(
    session: Session,
    tenant: TenantName,
    *,
    to: Annotated[Path | None, Option(metavar="FILE", help="The settings of the target cell, in TOML.")] = None,
    abort: Annotated[bool, Option("--abort", help="Resume the tenant here, unless it has already switched.")] = False,
    force: Annotated[bool, Option("--force", help="Abort without --to. Risks a tenant active in two cells.")] = False,
    key_store: Annotated[bool, Option("--key-store", help="Signing keys are not in files. Skip their check.")] = False,
) -> None:
    """Pause a tenant and move it to another cell. Repeat the command if it is interrupted."""
    from postseal.recovery.cells import conflict, open_cell
    from postseal.recovery.move import Move, resume

    async def resume_here(here: Access) -> int:
        async with open_cell(here, tenant) as source:
            await resume(source, session.account)
            return source.number

    async def run(here: Access, there: Access, settings: Settings) -> int:
        async with open_cell(here, "") as source:
            number = source.number
        async with open_cell(there, "") as target:
            if target.number == number:
                raise conflict(f"Both ends are cell {number}. Check --to, or number it with `postseal migrate --cell`.")
        async with open_cell(here, tenant) as source, open_cell(there, tenant) as target:
            move = Move(source, target, settings, session.account, has_key_store=key_store, on_step=say)
            if not abort:
                await move.run()
            elif await move.abort():
                return source.number
            else:
                say("The tenant had already switched, so the move was finished instead.")
            say(f"Point the tenant's host name and its applications at cell {target.number}.")
            return target.number

    if force and (to or not abort):
        raise BadParameter("Use --force only with --abort and without --to.")
    if to is None and not abort:
        raise BadParameter("Name the target cell with --to.")
    if to is None and not force:
        raise BadParameter(
            "Only the target can confirm that it does not serve the tenant. Name it with --to. If it is down, and this "
            "cell has had no failover or restore since the move began, use --force."
        )
    with session.access(migrates=False) as here:
        if to is None:
            cell = run_until_signal(resume_here(here))
        else:
            settings = load_settings({}, to)  # The environment describes the source.
            with Session(settings, session.as_json).access(migrates=False) as there:
                cell = run_until_signal(run(here, there, settings))
    session.print({"tenant": tenant, "cell": cell})
