"""Per-tenant connection limits keep one tenant from exhausting the pool."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from fleet import enrol
from postseal.database.access import Access
from postseal.database.pool import UNKNOWN_TENANT, Database, Part, Shares
from postseal.database.transaction import Connection
from postseal.errors import Unavailable
from postseal.registry.authentication import TokenVerifier
from postseal.wire.identity import generate_credential
from until import until_async

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend() -> str:
    """Let tests run on asyncio, which psycopg needs."""
    return "asyncio"


@pytest.fixture
async def database(shared_access: Access) -> AsyncIterator[Database]:
    """A pool of four."""
    async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=4) as database:
        yield database


class Gate:
    """Holds connections until the test opens the gate."""

    def __init__(self) -> None:
        self.open = asyncio.Event()
        self.inside = 0

    async def wait(self, _connection: Connection) -> None:
        """Hold a connection."""
        self.inside += 1
        await self.open.wait()


async def nothing(_connection: Connection) -> None:
    """A transaction that does nothing."""


async def test_a_tenant_uses_at_most_half_of_the_pool(database: Database) -> None:
    gate = Gate()
    asked = [asyncio.create_task(database.transact(gate.wait, tenant="acme")) for _ in range(8)]
    try:
        await until_async(lambda: gate.inside == 2)
        await database.transact(nothing, tenant="globex")
        await database.transact(nothing, tenant=None)
        assert gate.inside == 2
    finally:
        gate.open.set()
        await asyncio.gather(*asked)
    assert gate.inside == 8
    assert database._shares._shares == {}


async def test_waiting_for_a_connection_share_times_out(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(database, "_shares", Shares(1, wait_s=0.1))
    gate = Gate()
    first = asyncio.create_task(database.transact(gate.wait, tenant="acme"))
    try:
        await until_async(lambda: gate.inside == 1)
        with pytest.raises(Unavailable):
            await database.transact(gate.wait, tenant="acme")
    finally:
        gate.open.set()
        await first
    assert gate.inside == 1


async def test_invalid_credentials_do_not_delay_known_callers(access: Access) -> None:
    device, gate = enrol(access), Gate()
    async with Database(access.of(Part.INGEST), prepare=True, size=4) as ingest:
        verifier = TokenVerifier(ingest)
        assert await verifier.verify(device.token.reveal()) is not None
        strangers = [asyncio.create_task(ingest.transact(gate.wait, tenant=UNKNOWN_TENANT)) for _ in range(2)]
        await until_async(lambda: gate.inside == 2)
        guess = asyncio.create_task(verifier.verify(generate_credential().reveal()))
        try:
            async with asyncio.timeout(1):
                assert await verifier.verify(device.token.reveal()) is not None
            assert not guess.done()
        finally:
            gate.open.set()
            await asyncio.gather(*strangers)
        assert await guess is None


@pytest.mark.parametrize("after_steps", range(6))
async def test_a_cancelled_caller_releases_its_share(after_steps: int) -> None:
    """Covers cancellation before, during and after acquisition."""
    held = Shares(1, wait_s=5)

    async def hold(work: Callable[[], Awaitable[object]]) -> None:
        async with held.place("acme"):
            await work()

    gate = asyncio.Event()
    first = asyncio.create_task(hold(gate.wait))
    second = asyncio.create_task(hold(asyncio.Event().wait))
    await asyncio.sleep(0)
    gate.set()
    for _ in range(after_steps):
        await asyncio.sleep(0)
    second.cancel()
    await asyncio.wait({first, second})
    await hold(lambda: asyncio.sleep(0))
    assert held._shares == {}
