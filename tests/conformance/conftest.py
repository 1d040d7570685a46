"""One service under its default settings for all conformance tests of a worker."""

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from program import Program
from world import World, populated

from made_home import put_made_home

_running = ExitStack()


@pytest.fixture(scope="session")
def world(run_folder: Path) -> Iterator[World]:
    """The populated service. The PostgreSQL user needs access to the home directory."""
    folder = Path(tempfile.mkdtemp(prefix="conformance-", dir=run_folder))
    folder.chmod(0o711)
    put_made_home(folder / "home")
    program = Program(folder / "home")
    with _running:
        yield populated(program, _running.enter_context(program.serve()))


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Stop the service after this folder's last test, or it would poll its database for the rest of the run."""
    if nextitem is None or nextitem.path.parent != item.path.parent:
        _running.close()
