"""The connection that all attempts to publish to NATS share."""

import asyncio
from types import SimpleNamespace

import pytest

from postseal import broker
from postseal.delivery.push.nats import configured_sender
from postseal.settings import Settings
from until import until_async


@pytest.mark.anyio
async def test_an_attempt_that_ends_does_not_cancel_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next attempt started again with the little time that it had left, so a slow connection never opened."""
    clients, may_end = list[object](), asyncio.Event()

    async def connect(_url: str, **_limits: int) -> object:
        clients.append(SimpleNamespace(is_connected=True))
        await may_end.wait()
        return clients[-1]

    monkeypatch.setattr(broker, "connect", connect)
    async with configured_sender(Settings(nats_url="nats://127.0.0.1"), 1) as sender:
        leaving, staying = (asyncio.create_task(sender._connect()) for _ in range(2))
        await until_async(lambda: bool(clients))
        leaving.cancel()
        may_end.set()
        assert await staying is clients[0]
