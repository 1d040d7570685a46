"""The way to a receiver: egress proxies, and the choice between the addresses of a host."""

import asyncio
import time
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from receivers import (
    DELIVERED,
    NO_CONTENT,
    Script,
    attempt,
    close_after,
    hang,
    local_sender,
    push,
    receiving,
    response,
    to,
    tunnel,
)
from structlog.testing import capture_logs

from certificates import Authority, make_authority
from postseal.delivery import destinations
from postseal.delivery.push import connections
from postseal.rules.delivery import AttemptResult, Backoff, Code, Verdict, decide
from until import LoopClock, until_async

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize(("resolves", "target"), [(False, "127.0.0.1"), (True, "a.example")])
async def test_proxy_gets_the_target_and_its_credentials(authority: Authority, resolves: bool, target: str):
    async with (
        receiving(NO_CONTENT, tls=authority.serving("DNS:a.example")) as receiver,
        receiving(tunnel(receiver.port), NO_CONTENT) as proxy,
    ):
        options = {"proxy": f"http://user:word@127.0.0.1:{proxy.port}", "proxy_resolves": resolves}
        for origin in ("https://a.example", f"http://{target}"):
            assert await push(f"{origin}/a%2Fb", ca_file=authority.file, **options) == DELIVERED
    assert [each.line for each in proxy.requests] == [
        f"CONNECT {target}:443 HTTP/1.1",
        f"POST http://{target}/a%2Fb HTTP/1.1",
    ]
    assert {each.headers["proxy-authorization"] for each in proxy.requests} == {"Basic dXNlcjp3b3Jk"}
    [(line, headers, _)] = receiver.requests
    assert (line, headers["host"], headers.get("proxy-authorization")) == ("POST /a%2Fb HTTP/1.1", "a.example", None)


async def test_each_http_push_gets_its_own_connection_to_the_proxy():
    """Regression: Tinyproxy relayed the second request unchanged, and the receiver got the proxy's password."""
    async with (
        receiving(response(204, "Connection: keep-alive")) as proxy,
        local_sender(proxy=proxy.origin) as sender,
    ):
        results = [await sender.send(to("http://127.0.0.1/")) for _ in range(2)]
    assert (results, proxy.connections) == ([DELIVERED] * 2, 2)


@pytest.mark.parametrize("resolves", [False, True])
async def test_proxy_does_not_bypass_vetting(resolves: bool):
    async with (
        receiving(NO_CONTENT) as proxy,
        local_sender(allowed=(), proxy=proxy.origin, proxy_resolves=resolves) as sender,
    ):
        for host in ["127.0.0.1", "[::1]", "2130706433"] + ([] if resolves else ["a.example"]):
            assert (await sender.send(to(f"https://{host}/"))).code is Code.ADDRESS_REFUSED
    assert proxy.connections == 0


async def test_a_proxy_gets_no_request_whose_host_name_it_would_replace():
    """Regression: the default site at the receiver's address accepted the delivery."""
    async with receiving(NO_CONTENT) as proxy:
        result = await push("http://a.example/", proxy=proxy.origin)
    assert (result.code, result.ours, proxy.connections) == (Code.ADDRESS_REFUSED, True, 0)
    assert "Use https://" in str(result.advice)


@pytest.mark.parametrize(("error", "is_ours"), [("ERR_ACCESS_DENIED", True), ("ERR_CANNOT_FORWARD", False)])
async def test_a_refusal_inside_a_tunnel_is_our_fault_if_squid_denies_access(
    authority: Authority, error: str, is_ours: bool
):
    async with (
        receiving(response(403, f"X-Squid-Error: {error} 0"), tls=authority.serving("DNS:a.example")) as receiver,
        receiving(tunnel(receiver.port)) as proxy,
    ):
        result = await push("https://a.example/", proxy=proxy.origin, ca_file=authority.file)
    assert (result.status, result.ours) == (403, is_ours)


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        ("ERR_DNS_FAIL 0", "name servers"),
        ("ERR_CANNOT_FORWARD 0", "name servers"),
        ("ERR_READ_ERROR 0", "name servers"),
        ("ERR_SOCKET_FAILURE 24", "proxy's log"),
        ("ERR_SECURE_CONNECT_FAIL 71", "certificate"),
        ("ERR_CONNECT_FAIL 101", "no route"),
        ("ERR_READ_ERROR 104", ""),
        ("ERR_CONNECT_FAIL 111", ""),
        ("ERR_ZERO_SIZE_OBJECT 0", ""),
    ],
)
async def test_a_fault_of_an_inspecting_squid_costs_no_attempt(authority: Authority, error: str, advice: str):
    async with (
        receiving(response(503, f"X-Squid-Error: {error}"), tls=authority.serving("DNS:a.example")) as receiver,
        receiving(tunnel(receiver.port)) as proxy,
    ):
        result = await push("https://a.example/", proxy=proxy.origin, proxy_resolves=True, ca_file=authority.file)
    assert (result.status, result.ours) == (503, bool(advice))
    assert advice in str(result.advice)
    assert ("server's proxy" in str(destinations._advise(result, "https://a.example/", is_local=False))) == bool(advice)


@pytest.mark.parametrize("url", ["https://a.example/", "http://a.example/", "https://127.0.0.1/", "http://127.0.0.1/"])
async def test_tinyproxys_failure_to_connect_to_a_name_costs_no_attempt(url: str):
    """Tinyproxy sends the same response after a failed lookup and after a refused connection."""
    async with receiving(response(500, "Server: tinyproxy/1.11.1")) as proxy:
        result = await push(url, proxy=proxy.origin, proxy_resolves=True)
    assert (result.code, result.ours) == (Code.CONNECT_FAILED, "a.example" in url)


@pytest.mark.parametrize(
    ("failure", "code"),
    [
        (response(503, "X-Squid-Error: ERR_CONNECT_FAIL 111"), Code.CONNECT_FAILED),
        (response(502, "Proxy-Status: egress; error=connection_refused"), Code.CONNECT_FAILED),
        (response(502, "X-Squid-Error: ERR_ZERO_SIZE_OBJECT 0"), Code.ANSWER_INVALID),
        (response(502), Code.STATUS_5XX),
    ],
)
async def test_the_proxys_error_shows_whether_the_receiver_may_have_the_request(failure: Script, code: Code):
    async with receiving(failure) as proxy:
        assert (await push("http://127.0.0.1/", proxy=proxy.origin)).code is code


async def test_a_success_that_squid_invents_for_another_protocol_is_no_delivery():
    """Regression: behind Squid, every push to an SSH or TLS port counted as delivered."""
    async with receiving(response(200, "X-Transformed-From: HTTP/0.9")) as proxy:
        result = await push("http://127.0.0.1/", proxy=proxy.origin)
    assert (result.code, result.ours) == (Code.ANSWER_INVALID, False)


@pytest.mark.parametrize("place", ["relayed", "connect", "tunnel"])
@pytest.mark.parametrize("page", ["ERR_ACCESS_DENIED", "CUSTOM_PAGE"])
async def test_squids_denial_with_status_200_is_no_delivery(authority: Authority, place: str, page: str):
    denial = response(200, f"X-Squid-Error: 200:{page} 0")
    async with (
        receiving(denial, tls=authority.serving("DNS:a.example")) as inspector,
        receiving(tunnel(inspector.port) if place == "tunnel" else denial) as proxy,
    ):
        url = "http://127.0.0.1/" if place == "relayed" else "https://a.example/"
        result = await push(url, proxy=proxy.origin, ca_file=authority.file)
    assert (result.delivered, result.ours, "rules" in str(result.advice)) == (False, True, True)


async def test_name_that_only_the_proxy_resolves():
    async with receiving(NO_CONTENT) as proxy:
        assert await push("http://unknown.example/", proxy=proxy.origin, proxy_resolves=True, allowed=()) == DELIVERED
        result = await push("https://unknown.example/", proxy=proxy.origin)
    assert (result.code, result.ours) == (Code.DNS_FAILED, True)
    assert "set egress_proxy_resolves" in str(result.advice)


async def test_each_fault_of_the_proxy_is_logged_with_its_cause_every_ten_minutes(monkeypatch: pytest.MonkeyPatch):
    """Regression: the first fault logged a line without a cause, and later faults logged nothing."""
    faults = [response(status, "Connection: close") for status in (403, 403, 407, 502, 403)]
    real, ahead_s = time.monotonic, 0
    monkeypatch.setattr("postseal.logs.time", Mock(monotonic=lambda: real() + ahead_s))
    async with (
        receiving(*faults) as proxy,
        local_sender(proxy=f"http://user:hush@127.0.0.1:{proxy.port}", proxy_resolves=True) as sender,
    ):
        with capture_logs() as logged:
            for number in range(len(faults)):
                ahead_s = 600 if number == 4 else 0
                await sender.send(to("https://hush.example/hush?hush"))
    assert {line["event"] for line in logged} == {"attempt_failed"}
    assert [line["advice"].partition("status ")[2][:3] for line in logged] == ["403", "407", "502", "403"]
    assert "hush" not in str(logged)


async def test_a_refused_name_does_not_advise_the_setting_that_is_already_on():
    async with receiving(response(403)) as proxy:
        result = await push("https://unknown.example/", proxy=proxy.origin, proxy_resolves=True)
    assert str(result.advice).endswith("Allow the receiver in the proxy's rules.")


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_slow_lookup_of_the_proxy_is_no_connect_timeout(authority: Authority, monkeypatch: pytest.MonkeyPatch):
    async def look_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        clock.advance(31)
        await connect(reader, writer)

    clock = LoopClock(monkeypatch)
    async with receiving(NO_CONTENT, tls=authority.serving("DNS:a.example")) as receiver, receiving(look_up) as proxy:
        connect: Any = tunnel(receiver.port)
        result = await push("https://a.example/", proxy=proxy.origin, proxy_resolves=True, ca_file=authority.file)
    assert result == DELIVERED


@pytest.mark.parametrize(("resolves", "code"), [(True, Code.DNS_FAILED), (False, Code.CONNECT_FAILED)])
@pytest.mark.parametrize("error", ["ERR_CANNOT_FORWARD", "ERR_READ_ERROR"])
async def test_squid_without_a_next_hop_costs_no_attempt(resolves: bool, code: Code, error: str):
    async with receiving(response(500, f"X-Squid-Error: {error} 0")) as proxy:
        result = await push("https://a.example/", proxy=proxy.origin, proxy_resolves=resolves)
    assert (result.code, result.ours) == (code, True)
    assert "upstream proxy" in str(result.advice)


@pytest.mark.parametrize(
    "failure", [None, response(503), response(404), response(429, "Connection: close"), close_after()]
)
@pytest.mark.parametrize("refusing", [[], ["::1"]], ids=["direct", "behind_a_refusing_address"])
async def test_first_attempts_avoid_an_address_that_failed(
    authority: Authority, dns: dict[str, Any], tmp_path: Path, failure: Script | None, refusing: list[str]
):
    """Regression: every new delivery went to an untrusted certificate, and each failure paused the destination."""
    dns["a.example"] = [*refusing, "127.0.0.2", "127.0.0.1"]
    trusted, untrusted = (each.serving("DNS:a.example") for each in (authority, make_authority(tmp_path)))
    success = response(204, "Connection: close")
    async with (
        receiving(success, success, success, response(503), tls=trusted) as second,
        receiving(failure or b"", success, tls=trusted if failure else untrusted, at=("127.0.0.2", second.port)),
        local_sender(ca_file=authority.file) as sender,
    ):
        results = [await sender.send(to(f"https://a.example:{second.port}/")) for _ in range(8)]
    assert [result.delivered for result in results[:5]] == [False, True, True, True, False]
    # The second address keeps failing, so the first one gets another chance.
    assert {result.code for result in results[5:]} - {Code.STATUS_5XX} == {None if failure else Code.TLS_FAILED}


async def test_an_address_that_has_recovered_replaces_one_that_has_no_such_path(dns: dict[str, Any]):
    dns["a.example"] = ["127.0.0.2", "127.0.0.1"]
    async with (
        receiving(response(404)) as wrong,
        receiving(close_after(), NO_CONTENT, at=("127.0.0.2", wrong.port)),
        local_sender() as sender,
    ):
        results = [await sender.send(to(f"http://a.example:{wrong.port}/")) for _ in range(5)]
    assert [result.status for result in results[1:4]] == [404] * 3
    assert results[4] == DELIVERED


@pytest.mark.parametrize("attempts", [[1, 2, 3, 4], [1, 1, 1, 1, 2]], ids=["one_delivery", "many_deliveries"])
async def test_a_retry_finds_a_recovered_address_behind_one_that_refuses_all_content(
    dns: dict[str, Any], attempts: list[int]
):
    """Regression: the recovered address stayed unused for ten minutes, which used up seven attempts."""
    dns["a.example"] = ["127.0.0.2", "127.0.0.1"]
    async with (
        receiving(response(400)) as wrong,
        receiving(close_after(), NO_CONTENT, at=("127.0.0.2", wrong.port)),
        local_sender() as sender,
    ):
        results = [await sender.send(to(f"http://a.example:{wrong.port}/", attempt=n)) for n in [*attempts, 1]]
    assert results[-2:] == [DELIVERED] * 2


async def test_throttling_costs_no_connection(dns: dict[str, Any]):
    dns["a.example"] = ["127.0.0.1", "127.0.0.2"]
    async with receiving(response(429)) as receiver, local_sender() as sender:
        for _ in range(2):
            await sender.send(to(f"http://a.example:{receiver.port}/"))
    assert receiver.connections == 1


async def test_a_test_tries_an_address_that_has_failed_before(dns: dict[str, Any]):
    dns["a.example"] = ["127.0.0.1", "127.0.0.2"]
    async with (
        receiving(response(503)) as failing,
        receiving(close_after(), NO_CONTENT, at=("127.0.0.2", failing.port)),
        local_sender() as sender,
    ):
        url = f"http://a.example:{failing.port}/"
        assert not (await sender.send(to(url, attempt=2))).delivered
        assert await sender.send(to(url, is_test=True)) == DELIVERED


async def test_a_refusing_address_does_not_shield_a_broken_one(dns: dict[str, Any]):
    """Regression: the refusing address stayed first, and the other family's broken address always came next."""
    dns["a.example"] = ["127.0.0.2", "::ffff:127.0.0.3", "127.0.0.1"]
    async with (
        receiving(NO_CONTENT) as working,
        receiving(close_after(), at=("127.0.0.3", working.port)),
        local_sender() as sender,
    ):
        results = [await sender.send(to(f"http://a.example:{working.port}/")) for _ in range(2)]
    assert [result.delivered for result in results] == [False, True]


async def test_a_refused_delivery_does_not_send_others_to_a_broken_address(dns: dict[str, Any]):
    dns["a.example"] = ["127.0.0.2", "127.0.0.1"]
    async with (
        receiving(response(500), NO_CONTENT, response(413)) as second,
        receiving(close_after(), at=("127.0.0.2", second.port)) as broken,
        local_sender() as sender,
    ):
        for _ in range(9):
            await sender.send(to(f"http://a.example:{second.port}/"))
    assert (len(broken.requests), len(second.requests)) == (1, 8)


@pytest.mark.parametrize("dns_rotates", [False, True])
async def test_each_attempt_gives_the_proxy_the_next_address(
    authority: Authority, dns: dict[str, Any], dns_rotates: bool
):
    dns["a.example"] = ["127.0.0.1", "127.0.0.2"]
    async with (
        receiving(response(204, "Connection: close"), tls=authority.serving("DNS:a.example")) as receiver,
        receiving(tunnel(receiver.port)) as proxy,
        local_sender(proxy=proxy.origin, ca_file=authority.file) as sender,
    ):
        for number in (1, 2, 3):
            await sender.send(to("https://a.example/", attempt=number))
            if dns_rotates:
                dns["a.example"].reverse()
    assert [each.line for each in proxy.requests] == [f"CONNECT 127.0.0.{n}:443 HTTP/1.1" for n in (1, 2, 1)]


@pytest.mark.parametrize(
    "failure", [response(503), response(502, "Proxy-Status: egress; error=destination_ip_unroutable")]
)
async def test_proxy_gets_the_second_address_while_the_first_is_down(
    authority: Authority, dns: dict[str, Any], failure: Script
):
    dns["a.example"] = ["127.0.0.2", "127.0.0.1"]
    async with (
        receiving(NO_CONTENT, tls=authority.serving("DNS:a.example")) as receiver,
        receiving(failure, tunnel(receiver.port)) as proxy,
        local_sender(proxy=proxy.origin, ca_file=authority.file) as sender,
    ):
        assert [(await sender.send(to("https://a.example/"))).code for _ in range(3)] == [None] * 3
    assert ["127.0.0.2" in each.line for each in proxy.requests].count(True) == 1


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_proxy_gets_the_second_address_while_the_first_hangs(
    authority: Authority, dns: dict[str, Any], monkeypatch: pytest.MonkeyPatch
):
    async def time_out(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        clock.advance(30)
        await hang(reader, writer)

    clock = LoopClock(monkeypatch)
    dns["a.example"] = ["127.0.0.2", "127.0.0.1"]
    async with (
        receiving(NO_CONTENT, tls=authority.serving("DNS:a.example")) as receiver,
        receiving(time_out, tunnel(receiver.port)) as proxy,
        local_sender(proxy=proxy.origin, ca_file=authority.file, connect_timeout_s=30) as sender,
    ):
        assert [await sender.send(to("https://a.example/")) for _ in range(3)] == [DELIVERED] * 3
    assert ["127.0.0.2" in each.line for each in proxy.requests].count(True) == 1


@pytest.mark.parametrize(
    ("scheme", "failure"),
    [
        ("https", response(503, "X-Squid-Error: ERR_CONNECT_FAIL 111")),
        ("https", response(503, "X-Squid-Error: ERR_DNS_FAIL 0")),
        ("https", close_after()),
        ("http", response(407)),
        ("http", response(404)),
        ("http", response(503, "Proxy-Status: egress; error=proxy_internal_error")),
    ],
)
async def test_a_broken_address_of_the_proxy_is_left(
    authority: Authority, monkeypatch: pytest.MonkeyPatch, scheme: str, failure: Script
):
    """A receiver may have caused the failure, so it must not move another tenant to another address."""
    monkeypatch.setattr("postseal.names.resolve", AsyncMock(return_value=["127.0.0.2", "127.0.0.1"]))
    async with (
        receiving(NO_CONTENT, tls=authority.serving("DNS:a.example")) as receiver,
        receiving(tunnel(receiver.port) if scheme == "https" else NO_CONTENT) as working,
        receiving(failure, at=("127.0.0.2", working.port)),
        local_sender(proxy=f"http://proxy.example:{working.port}", ca_file=authority.file) as sender,
    ):
        url = "https://a.example/" if scheme == "https" else "http://127.0.0.1/"
        requests = [to(url), to(url), to(url, tenant="other"), to(url, tenant="retrying", attempt=2)]
        assert [(await sender.send(each)).delivered for each in requests] == [False, True, False, True]


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_all_pushes_at_a_hanging_address_of_the_proxy_are_refunded(monkeypatch: pytest.MonkeyPatch):
    """The second push must check the address that it has used, although new pushes have left that address."""
    clock = LoopClock(monkeypatch)
    monkeypatch.setattr("postseal.names.resolve", AsyncMock(return_value=["127.0.0.2", "127.0.0.1"]))
    monkeypatch.setattr(connections, "PROXY_CHECK_TIMEOUT_S", 10)
    async with (
        receiving(NO_CONTENT) as working,
        receiving(hang, at=("127.0.0.2", working.port)) as hanging,
        local_sender(proxy=f"http://proxy.example:{working.port}", timeout_s=600) as sender,
    ):
        pushes: list[asyncio.Task[AttemptResult]] = []
        for count in (1, 2):
            clock.advance(300)
            pushes.append(asyncio.create_task(sender.send(to("http://127.0.0.1/"))))
            await until_async(lambda count=count: len(hanging.requests) == count)
        for count, each in enumerate(pushes, 3):
            clock.advance(300)
            await until_async(lambda count=count, each=each: len(hanging.requests) == count or each.done())
            clock.advance(10)
            assert (await each).ours
        assert await sender.send(to("http://127.0.0.1/")) == DELIVERED


async def test_an_attempt_gives_the_proxy_a_limited_number_of_addresses(dns: dict[str, Any]):
    dns["a.example"] = [f"127.0.0.{n}" for n in range(1, 100)]
    async with receiving(*[response(503)] * 8, NO_CONTENT) as proxy:
        result = await push("https://a.example/", proxy=proxy.origin)
    assert (result.code, result.ours) == (Code.CONNECT_FAILED, False)
    assert [each.line.split()[0] for each in proxy.requests] == ["CONNECT"] * 8 + ["OPTIONS"]


async def test_proxy_variables_are_ignored(monkeypatch: pytest.MonkeyPatch):
    for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
        monkeypatch.setenv(name, "http://127.0.0.1:9/")
    monkeypatch.delenv("no_proxy", raising=False)
    assert await attempt(NO_CONTENT) == DELIVERED


@pytest.mark.parametrize(
    ("scheme", "script", "advice"),
    [
        ("https", response(403), "egress_proxy_resolves"),
        ("https", close_after(), "does not respond"),
        *[("https", response(status), "") for status in (500, 502, 503, 504)],
        *[("https", response(status), "Check the proxy") for status in (302, 400, 405, 501, 511)],
        ("https", response(400, "X-Squid-Error: ERR_INVALID_REQ 0"), "Check the proxy"),
        ("https", response(502, "Proxy-Status: egress; error=http_request_denied"), "Check the proxy"),
        ("https", response(504, "Proxy-Status: egress; error=connection_read_timeout"), ""),
        ("https", response(503, "Retry-After: 120"), "Check the proxy"),
        ("https", response(503, "X-Squid-Error: ERR_DNS_FAIL 0"), "cannot resolve"),
        ("https", response(502, "Proxy-Status: egress; error=proxy_internal_error"), "Check the proxy"),
        ("https", response(502, "Proxy-Status: egress; error=connection_refused"), ""),
        ("https", response(502, "Proxy-Status: egress; error=destination_ip_unroutable"), "no route"),
        ("http", response(503, "X-Squid-Error: ERR_CONNECT_FAIL 101"), "no route"),
        ("http", close_after(), "does not respond"),
        ("http", response(504, "Proxy-Status: egress; error=dns_timeout"), "cannot resolve"),
        ("http", response(500, "X-Squid-Error: ERR_SOCKET_FAILURE 24"), "Check the proxy"),
        ("http", response(502, "X-Squid-Error: ERR_ZERO_SIZE_OBJECT 0"), ""),
        ("http", response(401, "Retry-After: 9", "Proxy-Status: cdn; error=http_request_denied"), ""),
        ("http", response(401, "Server: tinyproxy/1.11.1"), "password in egress_proxy"),
        ("http", response(502, "Server: tinyproxy/1.11.1"), "upstream proxy"),
        ("https", response(502, "Server: tinyproxy/1.11.1"), "upstream proxy"),
        ("http", response(407), "password in egress_proxy"),
        ("http", response(403, "X-Squid-Error: ERR_ACCESS_DENIED 0"), "egress_proxy_resolves"),
        ("http", response(429, "X-Squid-Error: ERR_ACCESS_DENIED 0"), "rate limit"),
        ("http", response(302, "X-Squid-Error: 302 Access Denied"), "Allow the receiver"),
        ("http", response(404, "X-Squid-Error: ERR_ACCESS_DENIED 0"), "Allow the receiver"),
        ("http", response(403, "Proxy-Status: egress; error=http_request_denied"), "egress_proxy_resolves"),
        ("http", response(403, "Proxy-Status: egress; received-status=403"), ""),
        ("http", response(503, "X-Squid-Error: ERR_CONNECT_FAIL 111"), ""),
    ],
)
async def test_only_a_fault_of_the_proxy_is_our_fault(scheme: str, script: Script, advice: str):
    async with receiving(script, NO_CONTENT if isinstance(script, bytes) else script) as proxy:
        result = await push(f"{scheme}://127.0.0.1/", proxy=proxy.origin)
    assert result.ours == bool(advice)
    assert advice in str(result.advice)
    assert not (await attempt(script)).ours
    # A receiver can forge these responses, so the refund must end.
    decision = decide(result, attempt=1, attempt_limit=1, backoff=Backoff(), random=0, failing_long=True)
    assert decision.verdict is Verdict.DEAD


@pytest.mark.parametrize(("numbers", "is_ours"), [((101, 101), True), ((111, 101), False), ((101, 111), False)])
async def test_a_missing_route_of_the_proxy_is_our_fault_only_if_no_address_has_one(
    dns: dict[str, Any], numbers: tuple[int, int], is_ours: bool
):
    dns["a.example"] = ["127.0.0.1", "127.0.0.2"]
    async with receiving(*(response(503, f"X-Squid-Error: ERR_CONNECT_FAIL {each}") for each in numbers)) as proxy:
        result = await push("https://a.example/", proxy=proxy.origin)
    assert (result.code, result.ours, len(proxy.requests)) == (Code.CONNECT_FAILED, is_ours, 2)


async def test_an_unknown_certificate_of_the_proxy_is_named(authority: Authority):
    async with receiving(NO_CONTENT, tls=authority.serving("IP:127.0.0.1")) as proxy:
        result = await push("http://127.0.0.1/", proxy=f"https://127.0.0.1:{proxy.port}")
    assert result.ours
    assert "proxy's certificate is not valid" in str(result.advice)


@pytest.mark.parametrize("status", [403, 429, 503])
@pytest.mark.parametrize("wait", ["Retry-After: 120", 'RateLimit: "a";r=0;t=120'])
async def test_a_wait_from_the_receivers_own_proxy_is_honoured(status: int, wait: str):
    async with receiving(response(status, wait, "Proxy-Status: cdn; error=http_request_error")) as proxy:
        result = await push("http://127.0.0.1/", proxy=proxy.origin)
    assert (result.retry_after_s, result.ours) == (120, False)


async def test_closed_connection_costs_no_attempt_only_if_the_proxy_fails_too():
    for then, ours in ((response(400), False), (close_after(), True)):
        async with receiving(close_after(), then) as proxy:
            assert (await push("http://127.0.0.1/", proxy=proxy.origin)).ours == ours


@pytest.mark.parametrize("status", [500, 503])
@pytest.mark.parametrize("check_status", [200, 400, 501, 500, 503])
async def test_a_refused_tunnel_is_our_fault_if_the_proxy_is_unavailable_for_everything(status: int, check_status: int):
    async with receiving(response(status), response(check_status)) as proxy:
        assert (await push("https://127.0.0.1/", proxy=proxy.origin)).ours == (check_status in (500, 503))


async def test_proxy_that_fails_on_a_reused_connection_costs_no_attempt(authority: Authority):
    async with (
        receiving(NO_CONTENT, close_after(), tls=authority.serving("DNS:a.example")) as receiver,
        receiving(tunnel(receiver.port), response(407)) as proxy,
        local_sender(proxy=proxy.origin, ca_file=authority.file) as sender,
    ):
        assert await sender.send(to("https://a.example/")) == DELIVERED
        assert (await sender.send(to("https://a.example/"))).ours
    assert (receiver.connections, len(receiver.requests)) == (1, 2)


@pytest.mark.parametrize("url", ["http://127.0.0.1:9/", "https://127.0.0.1:9/"])
async def test_hanging_or_absent_proxy_is_our_fault_but_a_hanging_receiver_is_not(
    url: str, monkeypatch: pytest.MonkeyPatch
):
    async def working(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if proxy.requests[-1].line.startswith("OPTIONS"):
            writer.write(NO_CONTENT)

    monkeypatch.setattr(connections, "PROXY_CHECK_TIMEOUT_S", 30)
    async with receiving(working) as proxy:
        assert not (await push(url, proxy=proxy.origin, timeout_s=0.3)).ours
    async with receiving(hang) as proxy:
        assert (await push(url, proxy=proxy.origin, timeout_s=0.3, connect_timeout_s=0.2)).ours
    assert (await push(url, proxy="http://127.0.0.1:9")).ours


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("host", ["a.example", "127.0.0.1"])
async def test_the_advice_for_a_timeout_names_the_proxy_if_it_chooses_the_address(
    monkeypatch: pytest.MonkeyPatch, scheme: str, host: str
):
    async def connect_forever(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if proxy.requests[-1].line.startswith("OPTIONS"):
            writer.write(NO_CONTENT)
        else:
            clock.advance(600)

    clock = LoopClock(monkeypatch)
    monkeypatch.setattr(connections, "PROXY_CHECK_TIMEOUT_S", 30)
    monkeypatch.setattr("postseal.delivery.push.http.was_frozen_at", Mock(return_value=False))
    async with receiving(connect_forever) as proxy:
        with capture_logs() as logged:
            result = await push(f"{scheme}://{host}/", proxy=proxy.origin, proxy_resolves=True)
    assert (result.code, result.ours) == (Code.SEND_TIMEOUT if scheme == "http" else Code.CONNECT_TIMEOUT, False)
    assert ["proxy's connect timeout" in line["advice"] for line in logged] == [host == "a.example"]


@pytest.mark.parametrize("is_proxy_down", [False, True])
async def test_a_tunnel_that_closes_during_the_handshake_is_our_fault_if_the_proxy_is_down(is_proxy_down: bool):
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(response(200))
            await reader.read(1)
            if is_proxy_down:
                proxy.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as proxy:
        result = await push("https://a.example/", proxy=f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
    assert (result.code, result.ours) == (Code.CONNECT_FAILED, is_proxy_down)
