"""Notifications between processes, which are sent only while there is a listener."""

import asyncio

import pytest

from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.feed.polls import MAX_HINT_BYTES, listen, send_hint

pytestmark = pytest.mark.anyio

DEADLINE_S = 15


@pytest.fixture
def anyio_backend() -> str:
    """Let tests run on asyncio, which psycopg needs."""
    return "asyncio"


async def test_hints_are_sent_only_while_there_is_a_listener(access: Access) -> None:
    """A listener first receives an empty hint, in case it missed any."""
    received = asyncio.Queue[str]()
    async with Database(access.of(Part.INGEST), prepare=True, size=2) as database, asyncio.timeout(DEADLINE_S):
        assert not await send_hint(database, "1:1")
        listening = asyncio.create_task(listen(database, received.put_nowait))
        assert await received.get() == ""
        longest = "1" * MAX_HINT_BYTES
        for hint in ("1:2", longest):
            assert await send_hint(database, hint)
            assert await received.get() == hint
        listening.cancel()
        await asyncio.wait({listening})
        while await send_hint(database, "1:3"):  # until the server has seen the end of the session
            pass
    assert received.empty()


async def test_listening_is_disabled_behind_a_transaction_pooler(access: Access) -> None:
    async with Database(access.of(Part.INGEST), prepare=False, size=1) as database:
        await asyncio.wait_for(listen(database, pytest.fail), DEADLINE_S)
