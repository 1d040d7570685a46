"""A receiver may respond, even with 2xx, before it has read the request."""

import asyncio
import select
import socket
import ssl
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress

import pytest
from receivers import DELIVERED, local_sender, response, to

from certificates import Authority
from postseal.delivery.push.connections import Connection
from postseal.delivery.push.http import HttpSender
from postseal.delivery.push.responses import MAX_BODY_BYTES, MAX_HEAD_BYTES
from postseal.rules.delivery import AttemptResult, Code
from until import until_async

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("scheme", ["http", "https"])]

ACCEPTED = response(202)
TCP_CLOSE = b"\x07"  # Linux's state of a socket that has been reset.
IN_KERNEL, BEYOND_KERNEL = 30_000, 8 << 20
"""Body sizes. Both exceed the receiver's buffer, and the second also exceeds the send buffer."""


@asynccontextmanager
async def responding_early(
    authority: Authority, scheme: str, answer: bytes, size: int
) -> AsyncGenerator[tuple[socket.socket, asyncio.Task[AttemptResult], HttpSender]]:
    """Start a push, and yield when the sender has seen the response. The receiver has read only the request's head."""

    def respond() -> socket.socket:
        peer = listener.accept()[0]
        peer.settimeout(60)
        if scheme == "https":
            peer = authority.serving("IP:127.0.0.1").wrap_socket(peer, server_side=True)
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            head += peer.recv(1)
        peer.sendall(answer)
        return peer

    def has_response() -> bool:
        readers = [each._reader for each in sender.pool.open if isinstance(each, Connection)]
        return sending.done() or any(reader and reader.head.done() for reader in readers)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
        url = f"{scheme}://127.0.0.1:{listener.getsockname()[1]}/"
        async with local_sender(ca_file=authority.file) as sender:
            sending = asyncio.create_task(sender.send(to(url, body=bytes(size))))
            with await asyncio.to_thread(respond) as peer:
                await until_async(has_response)
                yield peer, sending, sender


def count_received(peer: socket.socket, size: int) -> int:
    count = 0
    with suppress(OSError):
        while count < size and (data := peer.recv(1 << 20)):
            count += len(data)
    return count


@pytest.mark.parametrize("size", [IN_KERNEL, BEYOND_KERNEL])
@pytest.mark.parametrize(
    ("answer", "is_reused"),
    [
        pytest.param(ACCEPTED, True, id="keep-alive"),
        pytest.param(response(202, "Connection: close"), False, id="close"),
        pytest.param(response(202, "Irregular Name: 1"), False, id="irregular"),
        pytest.param(response(204, body=b"ok"), False, id="surplus"),
    ],
)
async def test_a_push_succeeds_only_when_the_receiver_has_the_whole_body(
    authority: Authority, scheme: str, answer: bytes, is_reused: bool, size: int
):
    """The sender discarded the rest of the request and reported success, so a webhook's batch was lost."""
    async with responding_early(authority, scheme, answer, size) as (peer, sending, sender):
        assert not sending.done()
        assert await asyncio.to_thread(count_received, peer, size) == size
        assert (await sending, bool(sender.pool.open)) == (DELIVERED, is_reused)


async def test_a_receiver_that_has_stopped_sending_still_gets_the_body(authority: Authority, scheme: str):
    async with responding_early(authority, scheme, ACCEPTED, BEYOND_KERNEL) as (peer, sending, sender):
        [connection] = sender.pool.open
        assert isinstance(connection, Connection)
        if isinstance(peer, ssl.SSLSocket):
            peer.settimeout(0)
            with suppress(ssl.SSLError):  # This sends close_notify. OpenSSL then refuses to decrypt the body.
                peer.unwrap()
        else:
            peer.shutdown(socket.SHUT_WR)
        await until_async(connection.transport.is_closing)
        with socket.fromfd(peer.fileno(), socket.AF_INET, socket.SOCK_STREAM) as raw:
            raw.settimeout(60)
            assert await asyncio.to_thread(count_received, raw, 2 * BEYOND_KERNEL) > BEYOND_KERNEL - 65_536
        assert await sending == DELIVERED


@pytest.mark.parametrize("size", [IN_KERNEL, BEYOND_KERNEL])
async def test_a_receiver_may_decline_the_body_by_closing(authority: Authority, scheme: str, size: int):
    async with responding_early(authority, scheme, ACCEPTED, size) as (peer, sending, _):
        peer.close()
        assert await sending == DELIVERED


async def test_a_response_body_that_is_unread_at_the_close_does_not_undo_the_success(authority: Authority, scheme: str):
    async with responding_early(authority, scheme, response(200, length=2), BEYOND_KERNEL) as (
        peer,
        sending,
        sender,
    ):
        [connection] = sender.pool.open
        getattr(connection.transport, "_transport", connection.transport).pause_reading()  # As for a busy tenant.
        peer.sendall(b"ok")
        await until_async(lambda: select.select([connection.socket], [], [], 0)[0])
        peer.close()
        assert await sending == DELIVERED


async def test_a_second_response_does_not_undo_the_success(authority: Authority, scheme: str):
    """Regression: Python's http.server answers an unread body with 414, so every attempt failed after its 200."""
    async with responding_early(authority, scheme, ACCEPTED, BEYOND_KERNEL) as (peer, sending, sender):
        peer.sendall(response(414))
        assert await asyncio.to_thread(count_received, peer, BEYOND_KERNEL) == BEYOND_KERNEL
        assert (await sending, sender.pool.open) == (DELIVERED, set())


async def test_a_push_fails_if_the_sender_cuts_the_body_short(authority: Authority, scheme: str):
    async with responding_early(authority, scheme, ACCEPTED, BEYOND_KERNEL) as (peer, sending, _):
        with suppress(OSError):
            await asyncio.to_thread(peer.sendall, bytes(MAX_HEAD_BYTES + MAX_BODY_BYTES))
        assert (await sending).code is Code.ANSWER_TOO_LARGE


async def test_a_timeout_after_the_response_resets_the_connection(authority: Authority, scheme: str):
    async with responding_early(authority, scheme, ACCEPTED, IN_KERNEL) as (peer, sending, sender):
        sending.cancel()  # As the timeout does.
        await asyncio.wait([sending])
        assert (sending.cancelled(), sender.pool.open) == (True, set())
        assert await asyncio.to_thread(count_received, peer, IN_KERNEL) < IN_KERNEL


@pytest.mark.parametrize("answer", [response(400), response(500), b"junk\r\n\r\n", b""])
async def test_a_failed_push_leaves_no_unsent_bytes_in_the_kernel(authority: Authority, scheme: str, answer: bytes):
    """They stayed for minutes, and could reach the receiver after the next ordered delivery."""

    def fail() -> socket.socket:
        peer = listener.accept()[0]
        peer.settimeout(60)
        if scheme == "https":
            peer = authority.serving("IP:127.0.0.1").wrap_socket(peer, server_side=True)
        peer.recv(1)
        peer.sendall(answer)
        with peer:
            raw = socket.fromfd(peer.fileno(), socket.AF_INET, socket.SOCK_STREAM)
        if not answer:
            raw.shutdown(socket.SHUT_WR)
        return raw

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
        url = f"{scheme}://127.0.0.1:{listener.getsockname()[1]}/"
        async with local_sender(ca_file=authority.file) as sender:
            result, raw = await asyncio.gather(sender.send(to(url, body=bytes(60_000))), asyncio.to_thread(fail))
            with raw:
                assert (result != DELIVERED, sender.pool._idle) == (True, {})
                await until_async(lambda: raw.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == TCP_CLOSE)


@pytest.mark.parametrize("status", [202, 429])
async def test_a_receiver_that_reads_on_keeps_its_connection_and_sees_no_reset(
    authority: Authority, scheme: str, status: int, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.push.connections.DRAIN_TIMEOUT_S", 60)
    async with responding_early(authority, scheme, response(status), IN_KERNEL) as (peer, sending, sender):
        assert await asyncio.to_thread(count_received, peer, IN_KERNEL) == IN_KERNEL
        await sending
        await until_async(lambda: bool(sender.pool._idle))
        sender.pool.close()
        with socket.fromfd(peer.fileno(), socket.AF_INET, socket.SOCK_STREAM) as raw:
            raw.settimeout(60)
            assert await asyncio.to_thread(raw.recv, 1) == b""


async def test_a_failure_after_an_early_success_resets_the_connection(authority: Authority, scheme: str):
    async with responding_early(authority, scheme, ACCEPTED, 2 * IN_KERNEL) as (peer, sending, _):
        with socket.fromfd(peer.fileno(), socket.AF_INET, socket.SOCK_STREAM) as raw, suppress(ConnectionError):
            raw.settimeout(60)
            # This is an invalid TLS record, and too much for a response.
            await asyncio.to_thread(raw.sendall, bytes(100 if scheme == "https" else MAX_HEAD_BYTES + MAX_BODY_BYTES))
        assert await sending != DELIVERED
        await until_async(lambda: peer.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == TCP_CLOSE)
