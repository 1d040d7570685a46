"""Fixtures for admin operations."""

from collections.abc import AsyncIterator

import pytest

from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.registry.operation import Operator
from postseal.settings import Settings


@pytest.fixture
async def database(access: Access) -> AsyncIterator[Database]:
    """The database, accessed with the admin role."""
    async with Database(access.of(Part.ADMIN), prepare=True) as database:
        yield database


@pytest.fixture
def operator(database: Database) -> Operator:
    """A local operator of tenant acme who can remove a key one day after its last use."""
    return Operator(database, Settings(key_removal_days=1), "os:ada", "acme")
