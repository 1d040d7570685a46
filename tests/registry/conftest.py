"""Fixtures for admin operations."""

from collections.abc import AsyncIterator

import pytest

from postseal.database.access import Access
from postseal.database.pool import Database, Part


@pytest.fixture
def anyio_backend() -> str:
    """Psycopg needs asyncio."""
    return "asyncio"


@pytest.fixture
async def database(access: Access) -> AsyncIterator[Database]:
    """The database, accessed with the admin role."""
    async with Database(access.of(Part.ADMIN), prepare=True) as database:
        yield database
