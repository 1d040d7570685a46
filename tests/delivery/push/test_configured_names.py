"""Lookups of the names that the operator configures: the proxy, the database and the broker."""

import asyncio
import socket
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import psycopg
import pytest
import uvloop
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from receivers import DELIVERED, local_sender, push, receiving, response, to

from postseal import broker, names
from postseal.database import session
from postseal.database.access import Access
from postseal.database.pool import connect
from postseal.rules.delivery import Code
from until import LoopClock, until_async

pytestmark = pytest.mark.anyio

CLOSING = response(200, "Connection: close")
NO_ANSWER = socket.gaierror(socket.EAI_AGAIN, "No answer")


@dataclass
class NameServer:
    """Answers for names under `test`. Lookups hang while `may_answer` is clear."""

    answer: list[str] | OSError = field(default_factory=lambda: ["127.0.0.1"])
    asked: list[str] = field(default_factory=list)
    may_answer: threading.Event = field(default_factory=threading.Event)


@pytest.fixture(autouse=True)
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server, system = NameServer(), socket.getaddrinfo

    def look_up(host: str, *arguments: Any, **options: Any) -> list[Any]:
        if not host.endswith(".test"):
            return system(host, *arguments, **options)
        server.asked.append(host)
        server.may_answer.wait(60)
        if isinstance(server.answer, OSError):
            raise server.answer
        return [(0, 0, 0, "", (address, 0)) for address in server.answer]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(names, "_names", {})
    monkeypatch.setattr(names, "FRESH_S", 0)
    server.may_answer.set()
    yield server
    server.may_answer.set()


async def test_callers_share_a_lookup_that_delays_no_other_name(server: NameServer, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(names, "FRESH_S", 600)
    server.may_answer.clear()
    leaving, *staying = (asyncio.create_task(names.resolve("a.test")) for _ in range(100))
    await until_async(lambda: bool(server.asked))
    leaving.cancel()
    assert "127.0.0.1" in await names.resolve("localhost")
    server.may_answer.set()
    assert [*await asyncio.gather(*staying), await names.resolve("a.test")] == [["127.0.0.1"]] * 100
    assert server.asked == ["a.test"]


def test_a_push_does_not_use_the_threads_of_the_event_loop():
    """In uvloop, `sock_connect` queued even an IP address behind hanging lookups."""

    class Loop(uvloop.Loop):
        async def getaddrinfo(self, *_: Any, **__: Any) -> Any:
            raise AssertionError

    async def send() -> None:
        async with receiving(CLOSING) as receiver:
            assert await push(receiver.url) == DELIVERED

    with asyncio.Runner(loop_factory=Loop) as runner:
        runner.run(send())


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_slow_lookup_of_the_proxy_uses_no_timeout(server: NameServer, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(names, "TIMEOUT_S", 600)
    clock = LoopClock(monkeypatch)
    server.may_answer.clear()
    async with receiving(CLOSING) as proxy:
        pushing = asyncio.create_task(push("http://127.0.0.1/", proxy=f"http://proxy.test:{proxy.port}"))
        await until_async(lambda: bool(server.asked))
        clock.advance(100)
        await asyncio.sleep(0)
        server.may_answer.set()
        assert await pushing == DELIVERED


async def test_the_proxy_keeps_its_addresses_until_its_name_is_deleted(server: NameServer):
    async with receiving(CLOSING) as proxy, local_sender(proxy=f"http://proxy.test:{proxy.port}") as sender:
        for server.answer in (["127.0.0.2", "127.0.0.1"], NO_ANSWER):
            assert await sender.send(to("http://127.0.0.1/")) == DELIVERED
        server.may_answer.clear()
        assert await sender.send(to("http://127.0.0.1/")) == DELIVERED
        server.answer = socket.gaierror(socket.EAI_NONAME, "Unknown")
        server.may_answer.set()
        await until_async(lambda: not names._names["proxy.test"].known[0])
        result = await sender.send(to("http://127.0.0.1/"))
    assert (result.code, result.ours, "proxy's name" in str(result.advice)) == (Code.DNS_FAILED, True, True)


async def test_a_hanging_lookup_of_the_proxy_costs_no_attempt(server: NameServer, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(names, "TIMEOUT_S", 0.01)
    server.may_answer.clear()
    result = await push("http://127.0.0.1/", proxy="http://proxy.test")
    assert (result.code, result.ours) == (Code.DNS_FAILED, True)


async def test_the_database_follows_its_name_and_never_uses_old_addresses(server: NameServer):
    """An old address may lead to a former primary."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        conninfo = f"host=db.test port={unused.getsockname()[1]}"
        for server.answer, error in (
            (["127.0.0.1"], "127.0.0.1"),
            (["127.0.0.2"], "127.0.0.2"),
            (NO_ANSWER, "resolve"),
        ):
            with pytest.raises(psycopg.OperationalError, match=error):
                await connect(conninfo, prepare=False)
    assert server.asked == ["db.test"] * 3


async def test_a_hanging_lookup_of_one_database_host_does_not_block_the_others(
    server: NameServer, access: Access, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(session, "COMPARE_LAG_S", 0)
    monkeypatch.setattr(names, "TIMEOUT_S", 3_600)
    server.may_answer.clear()
    hosts = f"{conninfo_to_dict(access.owner)['host']},db.test"
    async with asyncio.timeout(50), await connect(make_conninfo(access.owner, host=hosts), prepare=False):
        assert not names._names["db.test"].look_up().done()


async def test_a_hanging_lookup_of_the_database_is_reported_early(server: NameServer, monkeypatch: pytest.MonkeyPatch):
    """Until the lookup had failed, `/readyz` blamed the database's load."""
    monkeypatch.setattr(session, "SLOW_CONNECT_S", 0)
    monkeypatch.setattr(session.Session, "last_failures", {})
    server.may_answer.clear()
    connecting = asyncio.create_task(connect("host=db.test", prepare=False))
    await until_async(lambda: "DNS" in session.Session.last_failures.get("host=db.test", ""))
    connecting.cancel()


async def test_the_broker_is_tried_at_each_address_with_its_password(server: NameServer):
    logins: list[bytes] = []

    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"INFO {}\r\n")
        logins.append(await reader.readuntil(b"PING\r\n"))
        writer.write(b"PONG\r\n")
        writer.close()

    server.answer = ["::1", "127.0.0.2", "127.0.0.1"]  # The first refuses, and the second is silent.
    async with await asyncio.start_server(greet, "127.0.0.1") as listener:
        port = listener.sockets[0].getsockname()[1]
        with socket.create_server(("127.0.0.2", port)):
            client = await broker.connect(f"nats://user:hush@broker.test:{port}")
        await broker.close(client)
    assert (server.asked, client.options["tls_hostname"]) == (["broker.test"], "broker.test")
    assert b'"hush"' in logins[0]
