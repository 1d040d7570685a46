"""Fixtures for admin operations and alerts."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from alerting import Watched

from fleet import enrol
from outgoing import signing_key
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.delivery.enqueue import outbox_of
from postseal.fleet import alerts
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


@pytest.fixture
async def watched(
    access: Access, operator: Operator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Watched]:
    monkeypatch.setattr(alerts, "EVALUATE_EVERY_S", 0.0)
    monkeypatch.setattr(alerts, "REST_FACTOR", 0)
    enrol(access, "sensor")
    signing_key(access, tmp_path / "keys")
    async with Database(access.of(Part.DELIVERY), prepare=True) as delivery:
        outbox = outbox_of(Settings(signing_keys_dir=str(tmp_path / "keys")), delivery)
        watched = Watched(access, operator, outbox, monkeypatch)
        watched.watch("device_cloned")
        watched.execute("INSERT INTO presence VALUES ('acme', 'sensor', 'apollo') ON CONFLICT DO NOTHING")
        yield watched
