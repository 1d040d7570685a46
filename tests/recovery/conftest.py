"""Databases to back up, verify and restore into."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from moving import Cells

from databases import copied, empty_database
from healthy import Healthy, populate
from postseal.database.access import Access
from postseal.recovery.cells import number_cell
from postseal.settings import Settings


@pytest.fixture
def target(cluster: Access) -> Iterator[Access]:
    """A database without a schema, which uses the cluster's roles."""
    with empty_database(cluster) as target:
        yield target


@pytest.fixture
def archive(tmp_path: Path) -> Path:
    """The path for a new archive."""
    return tmp_path / "archive"


@pytest.fixture(scope="module")
def signing(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of the tenants' signing keys."""
    return tmp_path_factory.mktemp("signing")


@pytest.fixture(scope="module")
def healthy(shared_access: Access, signing: Path) -> Healthy:
    """A fully populated template database."""
    return asyncio.run(populate(shared_access, signing))


@pytest.fixture
def copy(healthy: Healthy) -> Iterator[Access]:
    """A copy of the healthy database."""
    with copied(healthy.access) as access:
        yield access


@pytest.fixture
async def cells(copy: Access, access: Access, signing: Path) -> Cells:
    """A healthy source and an empty target."""
    await number_cell(access, 1)
    return Cells(copy, access, Settings(signing_keys_dir=str(signing), deployment_key_file=str(signing / "key")))
