"""During a database outage the service returns `unavailable` in bounded time, then recovers without a restart."""

import asyncio
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager

import pytest
from psycopg_pool.base import AttemptWithBackoff

from fleet import PEER, Device, as_owner, enrol, stored
from own_server import OwnServer, own_server
from postseal.database import pool
from postseal.database.access import Access
from postseal.errors import Outcome, Reason, Receipt, Unavailable
from postseal.ingest import commit
from postseal.ingest.receive import Inbound
from postseal.service.compose import Service, running_service
from postseal.settings import Settings

pytestmark = pytest.mark.anyio

POOL_WAIT_S = 0.5
DEADLINE_S = 0.5
"""The timeout of a database exchange, during the outage only."""
CONNECT_TIMEOUT_S = 2
"""The least that libpq knows."""
BOUND_S = 20.0
BACK_WITHIN_S = 40.0
"""Less than the back-off below."""
OUTAGE_S = 2.5


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the timeouts for tests."""
    # An outage of minutes: the pool's own back-off has grown to this by then.
    monkeypatch.setattr(AttemptWithBackoff, "INITIAL_DELAY", 60.0)
    monkeypatch.setitem(pool.KEEPALIVE, "connect_timeout", str(CONNECT_TIMEOUT_S))


@contextmanager
def short_deadlines() -> Generator[None]:
    """Exchanges are given up after DEADLINE_S until the block ends."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(pool, "POOL_WAIT_S", POOL_WAIT_S)
        patched.setattr(pool, "DATABASE_DEADLINE_S", DEADLINE_S)
        patched.setattr(commit, "DATABASE_DEADLINE_S", DEADLINE_S)
        yield


@pytest.fixture
def server() -> Iterator[OwnServer]:
    """A dedicated database server."""
    with own_server() as server:
        yield server


async def answer(service: Service, device: Device, body: bytes) -> Outcome | Reason:
    """The answer, which must come within the bound."""
    try:
        async with asyncio.timeout(BOUND_S):
            caller = await service.authenticator.identify(PEER, device.token.reveal())
            verdict = await service.inbox.receive(Inbound(caller, body))
    except Unavailable:
        return Reason.UNAVAILABLE
    return verdict.outcome if isinstance(verdict, Receipt) else verdict.reason


async def require_back(service: Service, device: Device, body: bytes) -> Outcome | Reason:
    """Retry for a bounded time until the result is not `unavailable`."""
    give_up = time.monotonic() + BACK_WITHIN_S
    while (results := await answer(service, device, body)) is Reason.UNAVAILABLE:
        assert time.monotonic() < give_up, "the service did not come back"
        await asyncio.sleep(0.05)
    return results


async def test_service_recovers_after_a_database_restart(server: OwnServer):
    """Covers both a cached and an uncached device."""
    known, stranger = enrol(server.access, "known"), enrol(server.access, "stranger")
    async with running_service(Settings(), server.access) as service:
        assert await answer(service, known, known.envelope(1)) is Outcome.ACCEPTED
        await asyncio.to_thread(server.stop)
        missed = {known.name: known.envelope(2), stranger.name: stranger.envelope(1)}
        until_s = time.monotonic() + OUTAGE_S
        with short_deadlines():
            while time.monotonic() < until_s:
                for device in (known, stranger):
                    assert await answer(service, device, missed[device.name]) is Reason.UNAVAILABLE
        await asyncio.to_thread(server.start)
        for device in (known, stranger):
            assert await require_back(service, device, missed[device.name]) is Outcome.ACCEPTED
        assert await answer(service, known, known.envelope(3)) is Outcome.ACCEPTED
    assert stored(server.access, known).cursor == (0, 3, 3)
    assert stored(server.access, stranger).cursor == (0, 1, 1)


async def test_service_recovers_after_a_database_freeze(server: OwnServer):
    """Connections stay open but silent, so only client deadlines apply."""
    known, stranger = enrol(server.access, "known"), enrol(server.access, "stranger")
    async with running_service(Settings(), server.access) as service:
        assert await answer(service, known, known.envelope(1)) is Outcome.ACCEPTED
        missed = {known.name: known.envelope(2), stranger.name: stranger.envelope(1)}
        with server.frozen(), short_deadlines():
            for device in (known, stranger, known):
                assert await answer(service, device, missed[device.name]) is Reason.UNAVAILABLE
        for device in (known, stranger):
            # A request in flight during the freeze may have committed afterwards.
            results = await require_back(service, device, missed[device.name])
            assert results in (Outcome.ACCEPTED, Outcome.DUPLICATE)
    assert stored(server.access, known).cursor == (0, 2, 2)
    assert stored(server.access, stranger).cursor == (0, 1, 1)


async def test_the_process_is_not_ready_while_an_id_sequence_is_behind_its_table(
    access: Access, service: Service, device: Device
) -> None:
    """Logical replication copies rows but no sequences. Every commit failed, and the probe passed."""
    for sequence in range(1, 6):
        await service.inbox.receive(device.inbound(device.envelope(sequence)))
    with as_owner(access) as owner:
        owner.execute("SELECT setval(pg_get_serial_sequence('audit_events', 'id'), 1, false)")
    for _ in range(3):
        await service.inbox.receive(device.inbound(device.envelope(6)))
    with pytest.raises(Unavailable, match="UniqueViolation"):
        await service.committer.probe()
    with pytest.raises(Unavailable, match="sequence is behind"):
        await service.readiness.require()
