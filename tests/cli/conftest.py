"""The command line, run in this process on one test's database."""

import logging
from collections.abc import Iterator

import pytest
import structlog
from ran import Cli, Ran
from typer.testing import CliRunner

from postseal.cli.program import program
from postseal.database.access import Access


@pytest.fixture
def cli(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cli]:
    """Run `postseal` with no database configured in the environment."""
    for variable in ("CONFIG", "DATABASE_URL", "ROLES_FILE"):
        monkeypatch.delenv(f"POSTSEAL_{variable}", raising=False)
    # A wide terminal keeps help text from wrapping inside an expected string.
    monkeypatch.setenv("COLUMNS", "200")
    handlers, level = logging.root.handlers[:], logging.root.level

    def run(*arguments: object) -> Ran:
        words = [str(argument) for argument in arguments]
        result = CliRunner().invoke(program(words), words)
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
