"""One tenant that can sign, one destination, and an outbox."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from outgoing import Destination, new_destination, signing_key
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.delivery.enqueue import Outbox
from postseal.registry.signing_keys import PemFolder
from postseal.wire import ed25519
from postseal.wire.payload import NO_KINDS

ATTEMPT_LIMIT = 8


@pytest.fixture
async def database(access: Access) -> AsyncIterator[Database]:
    """A pool of the delivery role."""
    async with Database(access.of(Part.DELIVERY), prepare=True) as database:
        yield database


@pytest.fixture
def destination(access: Access) -> Destination:
    """A destination of project apollo."""
    return new_destination(access)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The folder of the signing keys."""
    return tmp_path / "signing"


@pytest.fixture
def public_key(access: Access, destination: Destination, folder: Path) -> bytes:
    """The public half of the tenant's signing key."""
    return ed25519.public_key(signing_key(access, folder))


@pytest.fixture
def outbox(database: Database, folder: Path) -> Outbox:
    """An outbox that signs with that folder."""
    return Outbox(database, PemFolder(folder), kinds=NO_KINDS, attempt_limit=ATTEMPT_LIMIT)
