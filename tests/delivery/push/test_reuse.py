"""Connection reuse, resource limits and cancellation."""

import asyncio
import select
import socket
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from receivers import (
    DELIVERED,
    NO_CONTENT,
    Script,
    close_after,
    delayed,
    hang,
    local_sender,
    push,
    receiving,
    response,
    to,
)
from structlog.testing import capture_logs

from certificates import Authority
from postseal.delivery.push import connections
from postseal.delivery.push.responses import NoResponse, Response
from postseal.rules.delivery import AttemptResult, Code
from until import until_async

pytestmark = pytest.mark.anyio

HEAD_ONLY = response(200, length=2)


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(connections, "DRAIN_TIMEOUT_S", 600)
    monkeypatch.setattr(connections, "IDLE_TIMEOUT_S", 600)


@pytest.fixture(autouse=True)
def long_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a slow machine from closing a connection whose body is on its way."""
    monkeypatch.setattr(connections, "DRAIN_TIMEOUT_S", 600.0)


@pytest.mark.parametrize(("size", "expected"), [(0, 1), (65_535, 1), (262_144, 2)])
async def test_connection_is_reused_only_after_a_short_body(size: int, expected: int):
    script = response(200, "Content-Encoding: gzip", body=bytes(size))  # Decompressing this would fail.
    async with receiving(script) as receiver, local_sender() as sender:
        for _ in range(2):
            assert await sender.send(to(receiver.url)) == DELIVERED
            await until_async(lambda: not sender.pool._draining)
    assert receiver.connections == expected


@pytest.mark.parametrize(
    "script",
    [
        b"HTTP/1.1 200 OK\nContent-Length: 0\n\n",
        b"HTTP/1.1 100 Continue\r\n\r\n" + response(200, "X: folded", " value"),
        response(200, "Transfer-Encoding: chunked", body=b"0\r\n\r\n"),
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\ncontent-length:2 \r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2, 2\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nContent-Length: 6\r\n\r\nhello",
        b"HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nX-Gr\xc3\xb6\xc3\x9fe: 1\r\n\r\n",
        *(response(200, f"{name}: 1") for name in ("Request Id", "X-Id ", "X(Id)", "")),
    ],
)
async def test_irregular_response_counts_but_its_connection_is_not_reused(script: bytes):
    async with receiving(script) as receiver, local_sender() as sender:
        assert await sender.send(to(receiver.url)) == DELIVERED
        assert not sender.pool.open


async def test_a_timeout_resets_the_connection():
    """After a normal close, the kernel kept sending the request. It arrived after the delivery that replaced it."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        async with local_sender() as sender:
            sending = asyncio.create_task(sender.send(to(f"http://127.0.0.1:{listener.getsockname()[1]}")))
            with (await asyncio.to_thread(listener.accept))[0] as accepted, accepted.makefile("rb") as stream:
                assert (await asyncio.to_thread(stream.readline)).startswith(b"POST")
                sending.cancel()  # As the timeout does.
                with pytest.raises(ConnectionResetError):
                    await asyncio.to_thread(stream.read)


async def test_huge_body_is_not_read_to_its_end():
    async with receiving(response(200, body=bytes(262_144), length=1 << 30)) as receiver, local_sender() as sender:
        assert await sender.send(to(receiver.url)) == DELIVERED
        await until_async(lambda: receiver.closed == 1)


@pytest.mark.parametrize(("at_once", "when_idle"), [(NO_CONTENT, b""), (b"HTTP/1.1 204 No", b""), (b"", NO_CONTENT)])
async def test_unsolicited_response_never_acknowledges_the_next_delivery(at_once: bytes, when_idle: bytes):
    script = delayed(NO_CONTENT + at_once, idle := asyncio.Event(), when_idle)
    async with receiving(script, response(500)) as receiver, local_sender() as sender:
        assert await sender.send(to(receiver.url)) == DELIVERED
        idle.set()
        await until_async(lambda: receiver.closed == 1)
        assert (await sender.send(to(receiver.url))).code is Code.STATUS_5XX


@pytest.mark.parametrize(
    ("early", "expected"),
    [
        (response(429, "Retry-After: 7"), AttemptResult(Code.RATE_LIMITED, 7, status=429)),
        (b"HTTP/1.1 429 Too", AttemptResult(Code.ANSWER_INVALID)),
        (NO_CONTENT, AttemptResult(Code.ANSWER_INVALID)),
        (b"HTTP/1.1 100 Continue\r\n\r\n" + NO_CONTENT, AttemptResult(Code.ANSWER_INVALID)),
        (response(429) + NO_CONTENT, AttemptResult(Code.RATE_LIMITED, status=429)),
    ],
)
async def test_only_a_refusal_counts_before_the_first_request(
    early: bytes, expected: AttemptResult, monkeypatch: pytest.MonkeyPatch
):
    """A 429 that arrived before the request was written cost an attempt."""
    request = connections.Connection.request

    async def request_late(connection: connections.Connection, data: bytes) -> Response:
        with listener.accept()[0] as accepted:
            accepted.sendall(early)
            await until_async(connection.transport.is_closing)
        return await request(connection, data)

    monkeypatch.setattr(connections.Connection, "request", request_late)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert await push(f"http://127.0.0.1:{listener.getsockname()[1]}") == expected


async def test_a_refusal_on_an_idle_connection_answers_no_request():
    script = delayed(NO_CONTENT, idle := asyncio.Event(), response(429))
    async with receiving(script) as receiver, local_sender() as sender:
        assert await sender.send(to(receiver.url)) == DELIVERED
        [connection] = sender.pool.open
        assert isinstance(connection, connections.Connection)
        idle.set()
        await until_async(connection.transport.is_closing)
        with pytest.raises(NoResponse):
            await connection.request(b"")


async def test_request_on_a_stale_connection_is_repeated_once():
    async with receiving(NO_CONTENT, close_after(), NO_CONTENT, close_after()) as receiver, local_sender() as sender:
        assert [(await sender.send(to(receiver.url))).code for _ in range(3)] == [None, None, Code.ANSWER_INVALID]
    assert (len(receiver.requests), receiver.connections) == (5, 3)


@pytest.mark.parametrize("limit", ["IDLE_TIMEOUT_S", "MAX_AGE_S", "DRAIN_TIMEOUT_S", "MAX_DRAINING"])
async def test_limit_closes_the_connection(limit: str, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(connections, limit, 0)
    async with receiving(HEAD_ONLY if "DRAIN" in limit else NO_CONTENT) as receiver, local_sender() as sender:
        assert await sender.send(to(receiver.url)) == DELIVERED
        await until_async(lambda: receiver.closed == 1)
        assert not any((sender.pool.open, sender.pool._idle, sender.pool._draining))


@pytest.mark.parametrize("script", [NO_CONTENT, HEAD_ONLY])
async def test_closing_the_sender_closes_its_connections(script: Script):
    async with receiving(script) as receiver:
        assert await push(receiver.url) == DELIVERED
        await until_async(lambda: receiver.closed == 1)


async def test_connection_with_an_unread_request_is_not_reused():
    async with receiving(response(429), parse=False) as receiver, local_sender() as sender:
        assert (await sender.send(to(receiver.url, body=bytes(32 << 20)))).code is Code.RATE_LIMITED
        assert not sender.pool.open


async def test_new_connections_evict_the_oldest_idle_ones():
    async with receiving(NO_CONTENT) as receiver, local_sender(connections=3) as sender:
        for name in "abcdece":
            assert await sender.send(to(f"http://{name}.example:{receiver.port}/")) == DELIVERED
            assert len(sender.pool.open) <= 3
    assert receiver.connections == 5


@pytest.mark.parametrize(("script", "kept"), [(NO_CONTENT, 0), (HEAD_ONLY, 1)])
async def test_a_pool_of_size_zero_keeps_only_the_latest_unfinished_response(script: Script, kept: int):
    async with receiving(script) as receiver, local_sender(connections=0) as sender:
        for name in "abc":
            assert await sender.send(to(f"http://{name}.example:{receiver.port}/")) == DELIVERED
            assert len(sender.pool.open) <= kept


async def test_slowest_body_is_abandoned_first(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(connections, "MAX_DRAINING", 2)
    healthy = delayed(HEAD_ONLY, finish := asyncio.Event(), b"ok")
    async with receiving(HEAD_ONLY, HEAD_ONLY, healthy) as receiver, local_sender() as sender:
        assert [await sender.send(to(receiver.url)) for _ in range(3)] == [DELIVERED] * 3
        finish.set()
        await until_async(lambda: bool(sender.pool._idle))
        assert await sender.send(to(receiver.url)) == DELIVERED
    assert receiver.connections == 3


async def test_hanging_pushes_do_not_block_another_tenant_at_the_same_host():
    async with receiving(*[hang] * 80, NO_CONTENT) as receiver, local_sender() as sender:
        stuck = asyncio.gather(*(sender.send(to(receiver.url)) for _ in range(80)))
        await until_async(lambda: len(receiver.requests) == 80)
        assert await sender.send(to(receiver.url, tenant="globex")) == DELIVERED
    await stuck


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_cancellation_closes_the_connection(scheme: str):
    async with receiving(hang, parse=False) as receiver, local_sender() as sender:
        tasks = asyncio.all_tasks()
        task = asyncio.create_task(sender.send(to(receiver.url.replace("http", scheme))))
        await until_async(lambda: bool(receiver.requests))
        task.cancel()
        await until_async(lambda: receiver.closed == 1 and asyncio.all_tasks() <= tasks)
        assert (task.cancelled(), sender.pool.open) == (True, set())


@pytest.mark.parametrize("timeout", ["timeout_s", "connect_timeout_s"])
async def test_connect_timeout_leaks_no_socket(timeout: str):
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full, socket.create_connection(full.getsockname()):
        files = len(list(Path("/proc/self/fd").iterdir()))
        url = f"http://127.0.0.1:{full.getsockname()[1]}/"
        assert await push(url, **{timeout: 0.2}) == AttemptResult(Code.CONNECT_TIMEOUT)
        await until_async(lambda: len(list(Path("/proc/self/fd").iterdir())) <= files)


async def test_late_cancellation_spares_the_next_user_of_the_connection(monkeypatch: pytest.MonkeyPatch):
    data_received = connections.Connection.data_received

    def receive_and_cancel(connection: connections.Connection, data: bytes) -> None:
        if len(tasks) == 1:
            tasks.append(asyncio.create_task(sender.send(to(receiver.url))))
        data_received(connection, data)
        tasks[0].cancel()

    monkeypatch.setattr(connections.Connection, "data_received", receive_and_cancel)
    async with receiving(NO_CONTENT) as receiver, local_sender() as sender:
        tasks = [asyncio.create_task(sender.send(to(receiver.url)))]
        await asyncio.wait(tasks)
        assert (tasks[0].cancelled(), await tasks[1]) == (True, DELIVERED)
    assert (len(receiver.requests), receiver.connections) == (2, 1)


async def test_connection_is_not_reused_after_a_server_error():
    """Regression: every retry went to the broken address, because its connection stayed open."""
    ports: set[int] = set()

    async def fail(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        ports.add(writer.get_extra_info("peername")[1])
        writer.write(b"HTTP/1.1 502 No\r\nContent-Length: 0\r\n\r\n")

    async with receiving(fail) as receiver, local_sender() as sender:
        for _ in range(2):
            assert (await sender.send(to(receiver.url))).status == 502
    assert len(ports) == 2


@pytest.mark.parametrize(
    ("at_once", "when_idle"), [(response(200), b""), (b"", response(200)), (b"", b"\r\n" + response(500))]
)
async def test_an_unsolicited_response_ends_reuse_for_its_tenant(at_once: bytes, when_idle: bytes):
    """A late second response was read as the response to the next delivery, so a refused delivery was lost."""
    twice = delayed(response(202) + at_once, idle := asyncio.Event(), when_idle)
    slow = delayed(b"", finish := asyncio.Event(), NO_CONTENT)
    async with receiving(slow, twice, twice, NO_CONTENT) as receiver, local_sender() as sender:
        in_flight = asyncio.create_task(sender.send(to(receiver.url)))
        await until_async(lambda: len(receiver.requests) == 1)
        with capture_logs() as logs:
            assert await asyncio.gather(*(sender.send(to(receiver.url)) for _ in range(2))) == [DELIVERED] * 2
            idle.set()
            await until_async(lambda: receiver.closed == 2)
        finish.set()
        assert [await in_flight, await sender.send(to(receiver.url))] == [DELIVERED] * 2
        assert (receiver.connections, sender.pool.open) == (4, set())
        assert [await sender.send(to(receiver.url, tenant="globex")) for _ in range(2)] == [DELIVERED] * 2
        assert receiver.connections == 5
    assert [(log["event"], log["tenant"], log["destination"]) for log in logs] == [("extra_response", "acme", "erp")]


@pytest.mark.usefixtures("two_lines_per_tenant")
async def test_extra_responses_of_many_hosts_end_reuse_but_do_not_flood_the_log():
    async with local_sender() as sender:
        with capture_logs() as logs:
            for number, tenant in enumerate(("acme", "acme", "acme", "beta"), 1):
                async with receiving(NO_CONTENT * 2, NO_CONTENT, at=(f"127.0.0.{number}", 0)) as receiver:
                    for _ in range(3):
                        await sender.send(to(f"http://127.0.0.{number}:{receiver.port}/", tenant=tenant))
                    assert receiver.connections == 3
    assert [log["tenant"] for log in logs] == ["acme", "acme", "beta"]


async def test_an_unsolicited_response_also_retires_the_other_idle_connections():
    twice = delayed(NO_CONTENT, idle := asyncio.Event(), NO_CONTENT)
    slow = delayed(b"", finish := asyncio.Event(), NO_CONTENT)
    async with receiving(slow, twice, NO_CONTENT) as receiver, local_sender() as sender:
        sending = asyncio.gather(*(sender.send(to(receiver.url)) for _ in range(2)))
        await until_async(lambda: len(receiver.requests) == 2)
        finish.set()
        assert await sending == [DELIVERED] * 2
        idle.set()
        await until_async(lambda: receiver.closed >= 1)
        assert await sender.send(to(receiver.url)) == DELIVERED
    assert receiver.connections == 3


@pytest.mark.parametrize("surplus", [*map(response, (100, 400, 408, 503)), b"body of a 204"])
@pytest.mark.parametrize("is_late", [False, True])
async def test_a_closing_error_or_stray_bytes_end_only_their_connection(surplus: bytes, is_late: bool):
    idle = asyncio.Event()
    script = delayed(NO_CONTENT, idle, surplus) if is_late else NO_CONTENT + surplus
    async with receiving(script, NO_CONTENT) as receiver, local_sender() as sender:
        assert await sender.send(to(receiver.url)) == DELIVERED
        idle.set()
        await until_async(lambda: receiver.closed == 1)
        assert [await sender.send(to(receiver.url)) for _ in range(2)] == [DELIVERED] * 2
    assert receiver.connections == 2


async def test_an_unread_extra_response_does_not_acknowledge_the_next_push():
    writers: list[asyncio.StreamWriter] = []

    async def accept(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        writer.write(NO_CONTENT)

    async with receiving(accept) as receiver, local_sender() as sender:
        assert await sender.send(to(receiver.url)) == DELIVERED
        connection: Any = next(iter(sender.pool.open))
        writers[0].write(NO_CONTENT)
        assert select.select([connection.socket], [], [], 30)[0]
        assert sender.pool.take_idle(connection.origin) is None
        await until_async(lambda: not sender.pool._may_reuse(connection.origin))


@pytest.mark.parametrize("part", [b"\x17\x03", b"\x17\x03\x03\x00\x40a"])
async def test_a_connection_with_part_of_a_tls_record_is_not_reused(authority: Authority, part: bytes):
    tls = authority.serving("DNS:a.example")
    async with receiving(NO_CONTENT, tls=tls) as receiver, local_sender(ca_file=authority.file) as sender:
        assert await sender.send(to(f"https://a.example:{receiver.port}/")) == DELIVERED
        connection: Any = next(iter(sender.pool.open))
        connection.transport.data_received(part)
        assert sender.pool.take_idle(connection.origin) is None


async def test_a_response_that_crosses_the_request_does_not_acknowledge_it():
    async with receiving(NO_CONTENT, response(500)) as receiver, local_sender() as sender:
        assert await sender.send(to(receiver.url)) == DELIVERED
        connection: Any = next(iter(sender.pool.open))

        def write(request: bytes) -> None:
            connection.transport.get_write_buffer_size.return_value = len(request)
            connection.data_received(NO_CONTENT)
            connection.transport.get_write_buffer_size.return_value = 0

        connection.transport = Mock(wraps=connection.transport, write=write)
        assert (await sender.send(to(receiver.url))).status == 500
        assert not sender.pool._may_reuse(connection.origin)


@pytest.mark.parametrize("status", [500, 503])
async def test_two_responses_on_a_reused_connection_repeat_the_push(status: int):
    """The first of them may belong to the previous request."""
    refusal = response(status)
    async with receiving(NO_CONTENT, NO_CONTENT + refusal, refusal) as receiver, local_sender() as sender:
        assert await sender.send(to(receiver.url)) == DELIVERED
        assert (await sender.send(to(receiver.url))).status == status
