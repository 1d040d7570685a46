"""Vetting of resolved addresses, and fair DNS between tenants."""

import _socket
import asyncio
import errno
import socket
import threading
from collections.abc import Iterator
from contextlib import closing
from ipaddress import ip_network
from typing import Any
from unittest.mock import Mock

import pytest
from receivers import DELIVERED, NO_CONTENT, local_sender, push, receiving, response, to, tunnel

from certificates import Authority
from postseal.delivery.push import addresses, http
from postseal.delivery.push.addresses import MAX_THREADS, SHARED_THREADS, AddressRefused, Resolver, ResolverBusy
from postseal.logs import Throttle
from postseal.rules.delivery import AttemptResult, Code
from postseal.settings import Settings
from until import LoopClock, until_async

pytestmark = pytest.mark.anyio

REFUSED_HOSTS = [
    "127.0.0.1", "127.1", "0x7f.1", "0x7f000001", "2130706433", "017700000001", "localhost", "[::1]",
    "[::ffff:127.0.0.1]", "[::ffff:7f00:1]", "[::127.0.0.1]", "[64:ff9b::7f00:1]", "[64:ff9b:1::7f00:1]",
    "[2002:7f00:1::]", "[fe80::1]", "169.254.169.254", "10.0.0.1", "[fd00:ec2::254]", "[::]", "0", "127.0.0.1.",
]  # fmt: skip
PUBLIC = ["1.1.1.1"]
MAX_THREADS_PER_TENANT = SHARED_THREADS // 2
ONLY_LOCALHOST = [ip_network("127.0.0.1")]


@pytest.fixture
def resolver() -> Iterator[Resolver]:
    with closing(Resolver((), (), queue_timeout_s=0.1, timeout_s=30)) as resolver:
        yield resolver


@pytest.fixture
def release(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Names that begin with `slow` hang until this event is set. All names resolve to PUBLIC."""
    event = threading.Event()

    def look_up(host: str) -> list[str]:
        if host.startswith("slow"):
            event.wait(60)
        return PUBLIC

    monkeypatch.setattr(addresses, "_getaddrinfo", look_up)
    yield event
    event.set()


async def start_hanging(resolver: Resolver, count: int, tenant: str = "acme") -> None:
    """Start lookups and cancel their callers, which leaves the threads occupied."""
    tasks = [asyncio.create_task(resolver.resolve(tenant, f"slow-{n}")) for n in range(count)]
    await asyncio.sleep(0)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert all(task.cancelled() for task in tasks)


@pytest.mark.parametrize("host", REFUSED_HOSTS)
async def test_internal_address_is_refused_in_every_notation(host: str, resolver: Resolver):
    async with receiving(NO_CONTENT) as receiver:
        result = await push(f"http://{host}:{receiver.port}/", allowed=())
    assert (result.code, result.ours, receiver.connections) == (Code.ADDRESS_REFUSED, True, 0)
    with pytest.raises(AddressRefused):  # The resolver does not rely on URL validation.
        await resolver.resolve("acme", host.strip("[]"))


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "[::ffff:127.0.0.1]"])
async def test_allowed_and_denied_networks(host: str):
    async with receiving(NO_CONTENT) as receiver:
        url = f"http://{host}:{receiver.port}/"
        assert await push(url, allowed=ONLY_LOCALHOST) == DELIVERED
        assert (await push(url, allowed=[ip_network("127.0.0.2")])).code is Code.ADDRESS_REFUSED
        assert (await push(url, allowed=ONLY_LOCALHOST, denied=ONLY_LOCALHOST)).code is Code.ADDRESS_REFUSED


async def test_the_settings_reach_the_sender():
    async def send(url: str, **settings: Any) -> AttemptResult:
        async with http.http_sender(Settings(allow_http=True, allowed_cidrs=("127.0.0.0/8",), **settings), 1) as sender:
            return await sender.send(to(url))

    async with receiving(NO_CONTENT) as receiver:
        assert await send(receiver.url) == DELIVERED
        assert (await send(receiver.url, denied_cidrs=("127.0.0.1/32",))).code is Code.ADDRESS_REFUSED
        assert (
            await send("http://unknown.example/", egress_proxy=receiver.origin, egress_proxy_resolves=True) == DELIVERED
        )


async def test_refused_and_unreadable_addresses_are_dropped(resolver: Resolver, dns: dict[str, Any]):
    dns["a.example"] = ["10.0.0.1", "1.1.1.1", "::1", "::ffff:127.0.0.1", "1.1.1", "/run/socket", "2606:4700::1"]
    assert await resolver.resolve("acme", "a.example") == ["1.1.1.1", "2606:4700::1"]


async def test_thousands_of_addresses_are_capped_and_vetted_once_per_lookup(
    resolver: Resolver, dns: dict[str, Any], monkeypatch: pytest.MonkeyPatch
):
    """Each connection vetted and tried the whole list, which stalled the process for all tenants."""
    monkeypatch.setattr(addresses, "is_refused", vet := Mock(wraps=addresses.is_refused))
    refused, public = ([f"{block}.0.{n // 256}.{n % 256}" for n in range(4_000)] for block in (10, 45))
    dns["a.example"] = [*refused[:20], *public, "2606:4700::1"]
    results = await asyncio.gather(*(resolver.resolve("acme", "a.example") for _ in range(3)))
    assert results == [["2606:4700::1", *public[:7]]] * 3
    assert vet.call_count == 28
    dns["a.example"] = refused
    with pytest.raises(AddressRefused, match=refused[0]):
        await resolver.resolve("acme", "a.example")
    assert vet.call_count == 28 + 32


async def test_resolved_address_with_a_scope_is_refused(resolver: Resolver, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(_socket, "getaddrinfo", Mock(return_value=[(0, 0, 0, "", ("2606:4700::1", 0, 0, 2))]))
    with pytest.raises(AddressRefused):
        await resolver.resolve("acme", "scoped")


@pytest.mark.parametrize("host", ["localhost", "localhost.", "app.localhost"])
async def test_localhost_resolves_on_a_machine_with_only_ipv6(host: str, monkeypatch: pytest.MonkeyPatch):
    def like_glibc(*_: object, flags: int, **__: object) -> list[tuple[object, ...]]:
        found = ["::1"] if flags & socket.AI_ADDRCONFIG else ["::1", "127.0.0.1"]
        return [(0, 0, 0, "", (address, 0)) for address in found]

    monkeypatch.setattr(_socket, "getaddrinfo", like_glibc)
    with closing(Resolver(ONLY_LOCALHOST, (), queue_timeout_s=30, timeout_s=30)) as resolver:
        assert await resolver.resolve("acme", host) == ["127.0.0.1"]


async def test_dns_rebinding_is_defeated_by_one_vetted_lookup_per_connection(monkeypatch: pytest.MonkeyPatch):
    results = [["127.0.0.1"], ["127.0.0.2"], ["127.0.0.2", "127.0.0.1"]]
    monkeypatch.setattr(addresses, "_getaddrinfo", lambda _: results.pop(0))
    async with (
        receiving(response(200, "Connection: close")) as receiver,
        local_sender(allowed=ONLY_LOCALHOST) as sender,
    ):
        request = to(f"http://rebind.example:{receiver.port}/")
        assert [(await sender.send(request)).code for _ in range(3)] == [None, Code.ADDRESS_REFUSED, None]


async def test_second_address_is_tried(dns: dict[str, Any]):
    dns["two.example"] = ["127.0.0.3", "127.0.0.1"]
    async with receiving(NO_CONTENT) as receiver:
        assert await push(f"http://two.example:{receiver.port}/") == DELIVERED


@pytest.mark.parametrize(
    ("count", "status", "attempts"), [(1, 500, 1), (2, 404, 2), (9, 500, 4), (2, 429, 1), (2, 200, 1)]
)
async def test_a_destination_test_makes_few_attempts_on_new_connections(
    dns: dict[str, Any], count: int, status: int, attempts: int
):
    dns["a.example"] = [f"127.0.0.{n + 1}" for n in range(count)]
    async with receiving(response(status)) as receiver, local_sender() as sender:
        await sender.send(to(f"http://a.example:{receiver.port}/", is_test=True))
    assert (len(receiver.requests), receiver.connections) == (attempts, attempts)


async def test_failed_lookup_costs_no_attempt(dns: dict[str, Any]):
    for result in ([], socket.gaierror(), OSError(), UnicodeError(), TimeoutError()):
        dns["a.example"] = result
        assert await push("http://a.example/") == AttemptResult(Code.DNS_FAILED, ours=True)
    dns["a.example"] = OSError(errno.EMFILE, "")
    assert await push("http://a.example/") == AttemptResult(Code.SENDER_FAILED, ours=True)


@pytest.mark.parametrize("proxy", [None, "http://127.0.0.1:9"])
async def test_hanging_lookups_cost_no_attempt_and_log_once(
    proxy: str | None, release: threading.Event, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(http, "_log", log := Mock())
    monkeypatch.setattr(http, "_resolver_throttle", Throttle(3_600))
    async with local_sender(connect_timeout_s=0.2, proxy=proxy) as sender:
        results = await asyncio.gather(*(sender.send(to(f"https://slow-{n}.example/")) for n in range(27)))
        assert {tenant for tenant, _ in sender._resolver._running} == {"acme"}
    assert [result.code for result in results] == [Code.DNS_FAILED] * 27
    assert all(result.ours for result in results)
    assert [call.kwargs["tenant"] for call in log.mock_calls if call.args == ("look_ups_delayed",)] == ["acme"]


async def test_late_lookup_serves_the_next_attempts(
    resolver: Resolver, release: threading.Event, monkeypatch: pytest.MonkeyPatch
):
    """With its first name server down, the system resolver answered just after every attempt had given up."""
    monkeypatch.setattr(addresses, "SLOW_LOOKUP_S", 0)  # The loop's timer can fire a little before its 10 ms are over.
    resolver._timeout_s = 0.01
    with pytest.raises(socket.gaierror):
        await resolver.resolve("acme", "slow")
    release.set()
    await until_async(lambda: not resolver._running)
    release.clear()
    assert await resolver.resolve("acme", "slow") == PUBLIC
    assert resolver._running  # The addresses are being refreshed.


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("by_proxy", [False, True])
async def test_slow_lookup_does_not_use_up_the_receivers_time(
    authority: Authority, by_proxy: bool, monkeypatch: pytest.MonkeyPatch
):
    clock = LoopClock(monkeypatch)
    loop = asyncio.get_running_loop()

    async def advance() -> None:
        clock.advance(80)

    def look_up_slowly(_host: str) -> list[str]:
        asyncio.run_coroutine_threadsafe(advance(), loop).result()
        return ["127.0.0.1"]

    monkeypatch.setattr(addresses, "_getaddrinfo", look_up_slowly)
    async with (
        receiving(NO_CONTENT, tls=authority.serving("DNS:a.example")) as receiver,
        receiving(tunnel(receiver.port)) as proxy,
    ):
        options = {"proxy": proxy.origin if by_proxy else None, "timeout_s": 70, "connect_timeout_s": 70}
        assert await push(f"https://a.example:{receiver.port}/", ca_file=authority.file, **options) == DELIVERED


async def test_hanging_name_uses_one_thread(resolver: Resolver, release: threading.Event):
    for _ in range(100):
        await start_hanging(resolver, 1)
    assert await resolver.resolve("acme", "fast") == PUBLIC


async def test_hanging_names_use_only_their_tenants_threads(resolver: Resolver, release: threading.Event):
    await resolver.resolve("acme", "recent")
    await start_hanging(resolver, 100)
    assert len(resolver._running) == MAX_THREADS_PER_TENANT
    assert await resolver.resolve("globex", "fast") == PUBLIC
    assert await resolver.resolve("acme", "recent") == PUBLIC
    with pytest.raises(ResolverBusy):
        await resolver.resolve("acme", "fast")


@pytest.mark.parametrize(("tenants", "names"), [(1, 20), (20, 30)])
async def test_new_name_does_not_wait_behind_hanging_names(
    resolver: Resolver, release: threading.Event, tenants: int, names: int
):
    """Eight hanging names blocked their tenant's new names, and eight such tenants blocked all tenants."""
    for n in range(tenants):
        await start_hanging(resolver, names, f"tenant-{n}")
    assert await resolver.resolve("tenant-0" if tenants == 1 else "acme", "new") == PUBLIC


async def test_total_threads_are_limited(resolver: Resolver, release: threading.Event):
    for n in range(MAX_THREADS):
        await start_hanging(resolver, 1, f"tenant-{n}")
    with pytest.raises(ResolverBusy):
        await resolver.resolve("acme", "fast")
    assert len(resolver._running) == MAX_THREADS


async def test_waiting_lookups_start_when_threads_are_free(
    resolver: Resolver, release: threading.Event, monkeypatch: pytest.MonkeyPatch
):
    resolver._queue_timeout_s = 30
    await start_hanging(resolver, MAX_THREADS_PER_TENANT)
    monkeypatch.setattr(resolver, "_has_thread", check := Mock(wraps=resolver._has_thread))
    waiting = asyncio.gather(*(resolver.resolve("acme", f"fast-{n}") for n in range(300)))
    await asyncio.sleep(0)
    release.set()
    assert await waiting == [PUBLIC] * 300
    assert check.call_count <= 4 * 300  # The end of a lookup must not wake all waiting attempts.


async def test_known_slow_names_leave_threads_free(
    resolver: Resolver, release: threading.Event, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(addresses, "SLOW_LOOKUP_S", 0)
    await start_hanging(resolver, MAX_THREADS_PER_TENANT)
    release.set()
    await until_async(lambda: not resolver._running)
    release.clear()
    for n in range(MAX_THREADS_PER_TENANT):  # As after failed lookups.
        resolver._recent.discard(("acme", f"slow-{n}"))
    await start_hanging(resolver, MAX_THREADS_PER_TENANT)
    assert await resolver.resolve("acme", "new") == PUBLIC
