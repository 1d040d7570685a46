"""Helpers that move and delete the tenant acme."""

import asyncio
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from inspection import contents

from fleet import as_owner
from postseal.database.access import Access
from postseal.recovery import fences, move
from postseal.recovery.cells import open_cell
from postseal.settings import Settings


class Crash(Exception):
    """Interrupts a move."""


@dataclass(frozen=True)
class Cells:
    """The two ends of a move of acme."""

    source: Access
    target: Access
    settings: Settings
    is_forced: bool = False
    is_source_outdated: bool = False

    async def move(self, on_step: Callable[[str], None] = lambda _: None, *, abort: bool = False) -> None:
        """Run or abort the move."""
        async with open_cell(self.source, "acme") as source, open_cell(self.target, "acme") as target:
            moving = move.Move(source, target, self.settings, "os:ada", on_step=on_step)
            moving = replace(moving, is_forced=self.is_forced, is_source_outdated=self.is_source_outdated)
            await (moving.abort() if abort else moving.run())

    async def stop_at(self, last: str, *, abort: bool = False) -> None:
        """Crash after a step."""

        def crash(step: str) -> None:
            if step == last:
                raise Crash

        with pytest.raises(Crash):
            await self.move(crash, abort=abort)

    def active(self) -> list[Access]:
        """Return the cells that serve acme."""
        query = "SELECT tenant FROM tenants WHERE tenant = 'acme' EXCEPT SELECT tenant FROM fences"
        return [cell for cell in (self.source, self.target) if execute(cell, query)]

    def reverse(self) -> Cells:
        """Return the way back."""
        return replace(self, source=self.target, target=self.source)


def execute(access: Access, statement: str, *values: object) -> int:
    """Run a statement as the owner, and return its number of rows."""
    with as_owner(access) as owner:
        return owner.execute(statement.encode(), values).rowcount


def rows_of(access: Access, tenant: str = "acme") -> dict[str, list[str]]:
    """Return a tenant's rows as text, by table."""
    tables = contents(access)
    del tables["fences"], tables["platform_audit_events"]
    found = {name: [row for row in rows if tenant in row[1:].split(",")] for name, rows in tables.items()}
    # A move sets the last column, which records lost commits.
    for name in ("credentials", "destinations", "tenants"):
        found[name] = [row.rpartition(",")[0] for row in found[name]]
    return {name: rows for name, rows in found.items() if rows}


async def run_command(access: Access, verb: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Run `postseal tenant` for acme, and confirm its question."""
    command = [Path(sys.executable).with_name("postseal"), "tenant", verb, "acme", "--database-url", access.owner]
    return await asyncio.to_thread(
        lambda: subprocess.run([*command, *options], input="y\n", capture_output=True, text=True, check=False)
    )


async def delete(access: Access, *, is_forced: bool = False) -> None:
    """Delete acme."""
    async with open_cell(access, "acme") as cell:
        await fences.delete_tenant(cell, "os:ada", "contract ended", grace_hours=0, is_forced=is_forced)
