"""The command line, run in this process on one test's database."""

import logging
from collections.abc import Iterator
from functools import cache
from typing import Any

import pytest
import structlog
from ran import Cli, Ran
from typer.main import get_command
from typer.testing import CliRunner

from postseal.cli import operations
from postseal.cli.program import program
from postseal.database.access import Access


@cache
def _build(named: str, _loader: object) -> Any:
    """Build a group once, which takes longer than most commands. A test that replaces the loader gets its own."""
    return get_command(program([named]))


@pytest.fixture
def cli(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cli]:
    """Run `postseal` with no database configured in the environment."""
    for variable in ("CONFIG", "DATABASE_URL", "ROLES_FILE"):
        monkeypatch.delenv(f"POSTSEAL_{variable}", raising=False)
    # A wide terminal keeps help text from wrapping inside an expected string.
    monkeypatch.setenv("COLUMNS", "200")
    handlers, level = logging.root.handlers[:], logging.root.level
    monkeypatch.setattr("typer.testing._get_command", lambda built: built)
    # The check needs more connections than the command itself, so a test repeats it only until it passes.
    monkeypatch.setattr(Access, "check", cache(Access.check))

    def run(*arguments: object) -> Ran:
        words = [str(argument) for argument in arguments]
        named = next((word for word in words if not word.startswith("-")), "")
        result = CliRunner().invoke(_build(named, operations.load_operations), words)
        # A bug, or an exception that pytest has to see.
        if result.exception is not None and not isinstance(result.exception, SystemExit):
            raise result.exception
        return Ran(result.exit_code, result.stdout, result.stderr)

    yield run
    structlog.reset_defaults()
    logging.root.handlers[:] = handlers
    logging.root.setLevel(level)


@pytest.fixture
def on_database(cli: Cli, access: Access, monkeypatch: pytest.MonkeyPatch) -> Cli:
    """Run `postseal` on this test's database."""
    monkeypatch.setenv("POSTSEAL_DATABASE_URL", access.owner)
    monkeypatch.setenv("POSTSEAL_ROLES_FILE", str(access.passfile))
    return cli
