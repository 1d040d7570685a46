"""Shared fixtures for the worker tests."""

from collections.abc import AsyncIterator

import pytest
from queueing import StillClock, delivering

from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.delivery import worker


@pytest.fixture(autouse=True)
def slow_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give an aborted batch enough time to settle on a busy machine, and keep a stall from excusing failures."""
    monkeypatch.setattr(worker, "STALL_S", 600.0)
    monkeypatch.setattr(worker, "FINAL_SETTLE_TIMEOUT_S", 40.0)
    monkeypatch.setattr(worker, "CANCEL_TIMEOUT_S", 40.0)


@pytest.fixture(autouse=True)
def full_concurrency(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the slow start, so that a test can fill a destination's concurrency limit with its first batch."""
    monkeypatch.setattr("postseal.rules.flow.INITIAL_CONCURRENCY", 1000)


@pytest.fixture
async def database(access: Access) -> AsyncIterator[Database]:
    """The connection pool of the delivery role."""
    async with delivering(access) as database:
        yield database


@pytest.fixture
def clock() -> StillClock:
    """A clock that advances only when the test moves it."""
    return StillClock()


@pytest.fixture
def quick_settlement(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the worker settle its results with almost no delay."""
    monkeypatch.setattr(worker, "SETTLE_EVERY_S", 0.02)
