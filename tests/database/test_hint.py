"""Notifications between processes, which are sent only while there is a listener."""

import asyncio
from unittest.mock import AsyncMock, Mock

import psycopg
import pytest
from structlog.testing import capture_logs

from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.database.session import NotConnected
from postseal.feed.polls import MAX_HINT_BYTES, channel_of, listen, send_hint
from postseal.logs import Throttle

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


async def test_a_listener_logs_an_outage_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postseal.feed.polls.RECONNECT_S", 0)
    monkeypatch.setattr("postseal.logs._repeated_errors", Throttle(every_s=3_600))
    database = Mock(
        connect_unpooled=AsyncMock(side_effect=[*map(NotConnected, ["refused"] * 5), asyncio.CancelledError])
    )
    with capture_logs() as logs, pytest.raises(asyncio.CancelledError):
        await listen(database, pytest.fail)
    assert [(line["event"], line["why"]) for line in logs] == [("listen_failed", "refused")]


async def test_an_applications_login_cannot_hear_hints(access: Access, application_login: str) -> None:
    """It can neither derive the channel nor read it from the listener's statement."""
    heard = asyncio.Queue[str]()
    async with Database(access.of(Part.INGEST), prepare=True, size=1) as database:
        listening = asyncio.create_task(listen(database, heard.put_nowait))
        await heard.get()
        with psycopg.connect(application_login, autocommit=True) as application:
            assert not application.execute("SELECT FROM pg_stat_activity WHERE query ^@ 'LISTEN'").rowcount
            guess = channel_of(application.info.password)
            application.execute(f"LISTEN {guess}".encode())
            assert await send_hint(database, "1:1")
            application.execute("SELECT pg_notify(%s, 'end')", [guess])
            assert [each.payload for each in application.notifies(stop_after=1)] == ["end"]
        listening.cancel()
        await asyncio.wait({listening})
