"""One running service on one device's database, without HTTP."""

from collections.abc import AsyncIterator

import pytest

from fleet import Device, enrol
from postseal.database.access import Access
from postseal.ingest import store
from postseal.service.compose import Service, running_service
from postseal.settings import Settings


@pytest.fixture
def device(access: Access) -> Device:
    """An enrolled device."""
    return enrol(access)


@pytest.fixture
async def service(access: Access) -> AsyncIterator[Service]:
    """A running service of one process."""
    async with running_service(Settings(), access) as service:
        yield service


@pytest.fixture
def long_lock_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a group wait for a locked stream long enough for the test to see it wait."""
    monkeypatch.setattr(store, "BEGIN_GROUP", store.BEGIN_WITH_INDEX_PLANS)
