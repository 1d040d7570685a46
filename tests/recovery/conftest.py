"""Databases to back up and to restore into."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from places import Target, new_target

from postseal.database.access import Access


@pytest.fixture
def target(cluster: Access) -> Iterator[Target]:
    """An empty database, dropped at the end."""
    with new_target(cluster) as target:
        yield target


@pytest.fixture
def account() -> str:
    """The account that runs the restore."""
    return "os:tester"


@pytest.fixture
def archive(tmp_path: Path) -> Path:
    """The path for a new archive."""
    return tmp_path / "archive"
