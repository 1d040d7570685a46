"""The connection that a tenant's attempts to publish to NATS share."""

import asyncio
from contextlib import closing
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest
from nats.aio.transport import TcpTransport
from receivers import to
from structlog.testing import capture_logs

from postseal import broker
from postseal.delivery.push.http import PushRequest
from postseal.delivery.push.nats import configured_sender
from postseal.http import nats
from postseal.settings import Settings
from until import until_async


@pytest.mark.anyio
async def test_an_attempt_that_ends_does_not_cancel_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next attempt started again with the little time that it had left, so a slow connection never opened."""
    clients, may_end = list[object](), asyncio.Event()

    async def connect(_url: str, **_options: object) -> object:
        clients.append(Mock(close=AsyncMock(), max_payload=4096, advice=None))
        await may_end.wait()
        return clients[-1]

    monkeypatch.setattr(broker, "connect", connect)
    async with configured_sender(Settings(nats_deliveries_url="nats://127.0.0.1"), 1) as sender:
        monkeypatch.setattr(sender, "_publish", AsyncMock(side_effect=lambda client, *_: client))
        leaving, staying = (asyncio.create_task(sender.send(to("nats:orders"))) for _ in range(2))
        await until_async(lambda: bool(clients))
        leaving.cancel()
        may_end.set()
        assert await staying is clients[0]


@pytest.mark.anyio
async def test_each_tenant_has_its_own_connection_within_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    may_end = asyncio.Event()

    async def publish(client: object, request: PushRequest, _name: str) -> object:
        if request.body == b"slow":
            await may_end.wait()
        return client

    async def connect(_url: str, **_options: object) -> object:
        return Mock(close=AsyncMock(), max_payload=4096, advice=None)

    monkeypatch.setattr(broker, "connect", connect)
    async with configured_sender(Settings(nats_deliveries_url="nats://127.0.0.1"), 2) as sender:
        monkeypatch.setattr(sender, "_publish", publish)
        slow = asyncio.create_task(sender.send(to("nats:orders", tenant="a", body=b"slow")))
        a, b, b_again, c = [await sender.send(to("nats:orders", tenant=tenant)) for tenant in "abbc"]
        assert len({a, b, c}) == 3
        assert b_again is b
        await until_async(lambda: b.close.called)  # The new connection replaces the idle one, not the busy one.
        may_end.set()
        assert await slow is a
        assert not a.close.called
    assert [client.close.call_count for client in (a, b, c)] == [1, 1, 1]


@pytest.mark.anyio
async def test_oversized_messages_stay_within_the_limit_of_connections(monkeypatch: pytest.MonkeyPatch):
    connect = AsyncMock(return_value=Mock(close=AsyncMock(), flush=AsyncMock(), max_payload=4096))
    monkeypatch.setattr(broker, "connect", connect)
    async with configured_sender(Settings(nats_deliveries_url="nats://127.0.0.1"), 1) as sender:
        results = await asyncio.gather(*(sender.send(to("nats:orders", body=bytes(4096))) for _ in range(20)))
    assert ({each.status for each in results}, connect.call_count) == ({413}, 1)


@pytest.mark.anyio
async def test_a_connection_that_is_always_busy_is_replaced_too(monkeypatch: pytest.MonkeyPatch):
    """Only a new connection learns that the broker's size limit was raised."""
    monkeypatch.setattr("postseal.delivery.push.connections.MAX_AGE_S", 0)
    monkeypatch.setattr(broker, "connect", AsyncMock(side_effect=lambda *_, **_options: Mock(close=AsyncMock())))
    async with configured_sender(Settings(nats_deliveries_url="nats://127.0.0.1"), 2) as sender:
        async with sender._using("a") as old, sender._using("a") as new:
            assert (new is old, old.close.called) == (False, False)
        await until_async(lambda: old.close.called and new.close.called)


@pytest.mark.anyio
async def test_each_new_cause_of_an_outage_is_logged_in_words(monkeypatch: pytest.MonkeyPatch) -> None:
    """The log had only the class of the first error, which was `Error` for a wrong password."""

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"INFO {}\r\n")
        await reader.readuntil(b"PING\r\n")
        writer.write(b"-ERR 'Authorization Violation'\r\n")
        writer.close()

    monkeypatch.setattr(nats, "RETRY_S", 0)
    listener = await asyncio.start_server(refuse, "127.0.0.1")
    url = f"nats://user:hush@127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    with capture_logs() as logged:
        async with listener, configured_sender(Settings(nats_deliveries_url=url), 1) as sender:
            for _ in range(2):
                assert "password" in str((await sender.send(to("nats:orders"))).advice)
            async with nats.NatsConsumer(Mock(), Mock(), url, Mock()).running():
                await until_async(lambda: len(logged) > 1)
                listener.close()
                await until_async(lambda: "Connection refused" in logged[-1]["why"])
    assert (logged[0]["tenant"], "password" in logged[0]["advice"]) == ("acme", True)
    assert ["password" in entry["why"] for entry in logged[1:3]] == [True, False]
    assert "hush" not in str(logged)


@pytest.mark.anyio
@pytest.mark.parametrize("text", [b"maximum connections exceeded", b"maximum account active connections exceeded"])
async def test_a_connection_limit_is_named(text: bytes) -> None:
    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(b"INFO {}\r\n")
            await reader.readuntil(b"PING\r\n")
            writer.write(b"-ERR '%b'\r\n" % text)

    async with await asyncio.start_server(refuse, "127.0.0.1") as listener:
        url = f"nats://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        async with configured_sender(Settings(nats_deliveries_url=url), 1) as sender:
            assert "max_connections" in str((await sender.send(to("nats:orders"))).advice)


@pytest.mark.anyio
async def test_a_publish_fails_as_soon_as_its_connection_closes() -> None:
    """Regression: after a crash of the broker, the destination stalled for `send_timeout_s`."""

    async def crash(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(b'INFO {"server_id":"x","version":"2.9.10","max_payload":1048576,"headers":true}\r\n')
            await reader.readuntil(b"PING\r\n")
            writer.write(b"PONG\r\n")
            await reader.readuntil(b"HPUB")

    async with await asyncio.start_server(crash, "127.0.0.1") as listener:
        url = f"nats://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        async with configured_sender(Settings(nats_deliveries_url=url), 1) as sender:
            result = await sender.send(to("nats:orders"))
    assert (result.ours, "the connection was lost" in str(result.advice)) == (True, True)


@pytest.mark.anyio
async def test_a_request_behind_a_full_buffer_can_be_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the library ignored the cancellation, so the request outlived its connection."""
    monkeypatch.setattr(broker, "PING_EVERY_S", 3_600)
    may_close = asyncio.Event()

    async def stall(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(b'INFO {"server_id":"x","version":"2.9.10","max_payload":67108864}\r\n')
            await reader.readuntil(b"PING\r\n")
            writer.write(b"PONG\r\n")
            await may_close.wait()

    async with await asyncio.start_server(stall, "127.0.0.1") as listener:
        client = await broker.connect(f"nats://127.0.0.1:{listener.sockets[0].getsockname()[1]}")
        request = asyncio.create_task(client.request("orders", bytes(32 << 20), timeout=3_600))
        try:
            await until_async(cast("Any", client)._transport._io_writer.transport.get_write_buffer_size)
            request.cancel()
            await until_async(request.cancelled)
        finally:
            may_close.set()
            await broker.close(client)


@pytest.mark.parametrize(
    "url",
    [
        "nats://u:se@cret/x@host",
        "nats://u:1?cret@host",
        "tls://u:1#cret@host",
        "nats://a..b",
        "tls://a,tls://u:1?cret@b",
        "tls://u:secret@a,nats://u:secret@b",
        "tls://a,b",
        "tls://a,",
        "tls://a ,tls://b",
    ],
)
def test_a_url_that_is_invalid_or_may_expose_the_password_is_refused(url: str):
    with pytest.raises(ValueError, match="write the NATS URL") as raised:
        broker.check_url(url)
    assert "cret" not in str(raised.value)


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("login", "expected"), [("ada:a%2F%5B@b", b'"pass": "a/[@b"'), ("a%2Fb", b'"auth_token": "a/b"')]
)
async def test_the_login_is_percent_decoded(login: str, expected: bytes):
    received = asyncio.Future[bytes]()

    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b'INFO {"server_id":"x","version":"2.9.10","auth_required":true}\r\n')
        received.set_result(await reader.readuntil(b"PING\r\n"))
        writer.write(b"PONG\r\n")
        writer.close()

    async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
        await broker.close(await broker.connect(f"nats://{login}@127.0.0.1:{server.sockets[0].getsockname()[1]}"))
    assert expected in await received


@pytest.mark.anyio
async def test_closing_releases_the_socket_of_a_stalled_broker(monkeypatch: pytest.MonkeyPatch):
    """Regression: the library waited for its unsent data, and the socket stayed open."""
    monkeypatch.setattr(broker, "CLOSE_TIMEOUT_S", 0.05)
    writers = list[asyncio.StreamWriter]()

    async def stall(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        writer.write(b'INFO {"server_id":"x","version":"2.9.10","max_payload":1048576}\r\n')
        await reader.readuntil(b"PING\r\n")
        writer.write(b"PONG\r\n")

    async with await asyncio.start_server(stall, "127.0.0.1", 0) as server:
        client: Any = await broker.connect(f"nats://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        sock = client._transport._io_writer.get_extra_info("socket")
        client._transport.write(bytes(32 << 20))
        await broker.close(client)
        await asyncio.sleep(0)
        is_open = sock.fileno() >= 0
        writers[0].transport.abort()
    assert not is_open


@pytest.mark.anyio
async def test_connecting_does_not_need_the_private_names_of_the_transport(monkeypatch: pytest.MonkeyPatch):
    class Renamed:
        def __init__(self) -> None:
            self.transport = TcpTransport()

        def __getattr__(self, name: str) -> object:
            if name.startswith("_"):
                raise AttributeError(name)
            return getattr(self.transport, name)

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(b'INFO {"max_payload":1024}\r\n')
            await reader.readuntil(b"PING\r\n")
            writer.write(b"PONG\r\n")
            await reader.read()

    monkeypatch.setattr("nats.aio.client.TcpTransport", Renamed)
    async with await asyncio.start_server(accept, "127.0.0.1", 0) as server:
        client = await broker.connect(f"nats://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        is_connected = client.is_connected
        await broker.close(client)
    assert is_connected
