"""The request of an attempt, and the classification of its result."""

import asyncio
import errno
import gc
import logging
import socket
import ssl
import time
from email.utils import formatdate
from ipaddress import ip_network
from unittest.mock import Mock

import pytest
from receivers import (
    DELIVERED,
    LOOPBACK,
    NO_CONTENT,
    PAIR,
    REQUEST,
    SHARED,
    Script,
    attempt,
    close_after,
    hang,
    local_sender,
    push,
    receiving,
    response,
    to,
)
from standardwebhooks import Webhook
from structlog.testing import capture_logs

from postseal.delivery.push import connections, http
from postseal.delivery.push.http import MAX_RETRY_AFTER_S, PushRequest, classify_error
from postseal.delivery.push.responses import Response, ResponseReader
from postseal.delivery.push.secrets import Verifier, for_receiver
from postseal.logs import Throttle
from postseal.rules.delivery import ADVICE, MAX_REFUNDED_RETRIES, AttemptResult, Backoff, Code, Verdict, decide
from postseal.rules.flow import Flow, Pause
from until import LoopClock

pytestmark = pytest.mark.anyio

NOW_S = 1_767_225_600.0
STATUSES = {
    200: None, 201: None, 204: None, 299: None,
    300: Code.STATUS_3XX, 304: Code.STATUS_3XX, 308: Code.STATUS_3XX,
    400: Code.STATUS_4XX, 404: Code.STATUS_4XX, 408: Code.STATUS_4XX, 410: Code.GONE, 429: Code.RATE_LIMITED,
    500: Code.STATUS_5XX, 503: Code.STATUS_5XX, 599: Code.STATUS_5XX,
    600: Code.ANSWER_INVALID, 999: Code.ANSWER_INVALID,
}  # fmt: skip
GARBAGE = [
    b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    b"SSH-2.0-OpenSSH_9.2\r\n",
    b"HTTP/1.1 abc Huh\r\n\r\n",
    b"HTTP/1.1 20 Huh\r\n\r\n",
    b"HTTP/1.1 000 Huh\r\nContent-Length: 0\r\n\r\n" + NO_CONTENT,
    b"HTTP/1.1 099 Huh\r\nContent-Length: 0\r\n\r\n" + NO_CONTENT,
    b"HTTP/1.1 2000 Huh\r\n\r\n",
    b"HTTP/1.1 200 OK\r\nX Y: z\r\nHTTP/1.1 500 Error\r\n\r\n",
    b"HTTP/1.1 100 Continue\nX Y: z\n\nSSH-2.0-OpenSSH_9.2\r\n",
    b"HTTP/1.1 101 Switching Protocols\n\n" + NO_CONTENT,
    b"HTTP/1.1 200 OK\r\nbad header\r\n\r\n",
    b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: upgrade\r\n\r\n",
]


def date(offset_s: float) -> str:
    return formatdate(NOW_S + offset_s, usegmt=True)


async def test_request_is_a_signed_post_of_the_unchanged_url_and_body():
    async with receiving(NO_CONTENT) as receiver:
        assert await push(f"{receiver.url}/a%2Fb/../c?d=%20e&f") == DELIVERED
    [(line, headers, body)] = receiver.requests
    assert (line, body) == ("POST /hook/a%2Fb/../c?d=%20e&f HTTP/1.1", REQUEST.body)
    assert headers["content-type"] == "application/vnd.controlplane.envelope.v1+json"
    assert headers["user-agent"].startswith("postseal/")
    Webhook(for_receiver(SHARED)).verify(body, headers)
    Verifier([for_receiver(PAIR)]).verify(headers, body, time.time())


async def test_retry_has_the_same_id_a_new_timestamp_and_no_cookie():
    clock = Mock()
    async with receiving(response(500, "Set-Cookie: a=1")) as receiver, local_sender(now=clock) as sender:
        for number in (1, 2):
            clock.return_value = number
            await sender.send(to(receiver.url, attempt=number))
            headers = receiver.requests[-1].headers
            assert (headers["webhook-id"], headers["webhook-timestamp"]) == (str(REQUEST.delivery), str(number))
            assert {"cookie", "authorization"}.isdisjoint(headers)


@pytest.mark.parametrize(("age_s", "timestamp"), [(59, "1000"), (60, "1060")])
async def test_a_signed_request_is_signed_again_only_if_it_is_old(age_s: int, timestamp: str):
    async with receiving(NO_CONTENT) as receiver, local_sender(now=lambda: 1000 + age_s) as sender:
        await sender.send(await to(receiver.url).sign(1000))
    assert receiver.requests[0].headers["webhook-timestamp"] == timestamp


async def test_nothing_is_sent_unsigned_or_without_tls():
    async with receiving(NO_CONTENT) as receiver, local_sender() as sender:
        assert await sender.send(to(receiver.url, secrets=())) == AttemptResult(Code.SECRET_UNUSABLE, ours=True)
        result = await push(receiver.url, allow_http=False)
    assert (result.code, result.ours, receiver.connections) == (Code.ADDRESS_REFUSED, True, 0)
    assert "allow_http" in str(result.advice)


@pytest.mark.parametrize(("status", "code"), STATUSES.items())
async def test_status_decides_the_code(status: int, code: Code | None):
    assert await attempt(response(status)) == AttemptResult(code, status=status if code else None)


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
async def test_redirects_are_not_followed(status: int):
    async with receiving(response(status, "Location: /elsewhere")) as receiver:
        assert await push(receiver.url) == AttemptResult(Code.STATUS_3XX, status=status)
    assert len(receiver.requests) == 1


@pytest.mark.parametrize(
    ("value", "wait_s"),
    [
        ("120", 120),
        ("0", 0),
        ("-5", 0),
        ("1.5", 1.5),
        ("Thu Jan 01 2026 02:01:30 GMT+0200 (Eastern European Standard Time)", 90),
        ("Wed Dec 31 2025 19:01:30 GMT-0500", 90),
        ("20s", 20),
        ("2026-01-01T01:01:30.000+01:00", 90),
        ("10, 10", 10),
        ("30\r\nRetry-After: 10", 30),
        (f"10, {date(90)}, soon, {date(20)}", 90),
        ("Thursday, 01-Jan-26 00:01:30 GMT", 90),
        (f"{NOW_S + 90}", 90),
        (f"{(NOW_S + 90) * 1000}", 90),
        ("9" * 400, MAX_RETRY_AFTER_S),
        (date(90), 90),
        (date(-90), 0),
        (date(1e8), MAX_RETRY_AFTER_S),
        (f"{date(3690)}\r\nDate: {date(3600)}", 90),
        (f"{date(90)}\r\nDate: yesterday", 90),
        *((text, None) for text in ("", "-", "\xb2", "soon", "Wed, 99 Foo 2026", "Thu, 01 Jan 99999999 00:00:00 GMT")),
    ],
)
async def test_retry_after_counts_for_statuses_that_concern_the_whole_receiver(value: str, wait_s: float | None):
    expected = {403: wait_s, 429: wait_s, 502: wait_s, 503: wait_s, 529: wait_s, 404: None, 500: None}
    scripts = [response(status, f"Retry-After: {value}") for status in expected]
    async with receiving(*scripts) as receiver, local_sender(now=lambda: NOW_S) as sender:
        for status, expected_s in expected.items():
            result = await sender.send(to(receiver.url))
            assert (result.retry_after_s, result.throttled) == (expected_s, status == 429 or expected_s is not None)


async def test_retry_after_on_a_413_delays_only_that_delivery():
    result = await attempt(response(413, "Retry-After: 600"))
    decision = decide(result, attempt=1, attempt_limit=5, backoff=Backoff(), random=0.0)
    assert (decision.delay_s, decision.is_refunded) == (600, False)
    flow = Flow(16, 0.0)
    flow.record(AttemptResult(Code.RATE_LIMITED, 1), began_s=0.0, now_s=1.0)
    assert flow.record(result, began_s=0.0, now_s=1.0) is None
    assert not flow.is_paused(60.0)


async def test_ratelimit_reset_replaces_a_missing_retry_after():
    for header, wait_s in (
        ("RateLimit-Reset: 60", 60),
        (f"X-RateLimit-Reset: {NOW_S + 90}", 90),
        (f"X-RateLimit-Reset: {(NOW_S + 90) * 1000}", 90),
        ("X-RateLimit-Reset: 900000000", None),
        ("X-Rate-Limit-Reset: 20", 20),
        ("RateLimit: limit=10, remaining=0, reset=20", 20),
        ("RateLimit-Reset: 60\r\nRetry-After: 2", 2),
        ('RateLimit: "default";r=0;t=600', 600),
        ('RateLimit: "day";r=7;t=9000, "hour"; t=70; r=0\r\nRateLimit: "minute";r=0;t=5', 70),
        ('RateLimit: "default";r=0;t=600\r\nRetry-After: 2', 2),
        ('RateLimit: "a";r=0, "b";r=0;t=-1, "c";t=5', None),
    ):
        assert (await attempt(response(429, header), now=lambda: NOW_S)).retry_after_s == wait_s


@pytest.mark.parametrize(
    ("status", "remaining", "wait_s"), [(403, 0, 90), (503, 0, 90), (403, 10, None), (400, 0, None), (500, 0, None)]
)
async def test_another_refusal_is_a_rate_limit_if_no_request_remains(status: int, remaining: int, wait_s: int | None):
    headers = f"X-RateLimit-Remaining: {remaining}\r\nX-RateLimit-Reset: {NOW_S + 90}"
    result = await attempt(response(status, headers), now=lambda: NOW_S)
    assert (result.retry_after_s, result.throttled) == (wait_s, wait_s is not None)


@pytest.mark.parametrize("status", [420, 429, 503])
def test_a_rate_limit_with_retry_after_pauses_the_destination_and_costs_no_attempt(status: int):
    result = http.classify_response(status, {"retry-after": "120"}, NOW_S)
    assert Flow(16, 0).record(result, began_s=0, now_s=1) == Pause(120, is_first=True)
    assert decide(result, attempt=1, attempt_limit=1, backoff=Backoff(), random=0).verdict is Verdict.RELEASE


@pytest.mark.parametrize("skew_s", [86_400, -600, 2])
async def test_clock_skew_is_reported_and_never_used_for_signing(skew_s: int):
    async with receiving(response(401, f"Date: {date(skew_s)}")) as receiver:
        result = await push(receiver.url, now=lambda: NOW_S)
    assert [int(request.headers["webhook-timestamp"]) for request in receiver.requests] == [NOW_S]
    assert (result.code, result.advice is None) == (Code.STATUS_4XX, skew_s == 2)
    assert result.ours == (skew_s != 2)


@pytest.mark.parametrize("status", [400, 403, 422])
def test_a_refusal_with_another_clock_is_refunded_a_limited_number_of_times(status: int):
    """Regression: a worker with a wrong clock turned deliveries into dead letters."""

    def settle(skew_s: int, attempt: int) -> tuple[Verdict, bool]:
        result = http.classify_response(status, {"date": date(skew_s)}, NOW_S)
        decision = decide(result, attempt=attempt, attempt_limit=1, backoff=Backoff(), random=0)
        return decision.verdict, decision.is_refunded

    assert settle(600, 1) == settle(-600, MAX_REFUNDED_RETRIES) == (Verdict.RETRY, True)
    assert settle(120, 1) == settle(600, MAX_REFUNDED_RETRIES + 1) == (Verdict.DEAD, False)


async def test_each_failing_webhook_gets_its_own_advice_in_the_log():
    async with receiving(response(500)) as receiver, local_sender() as sender:
        with capture_logs() as logged:
            for name in ("orders", "billing", "billing", "search"):
                await sender.send(to(receiver.url, destination=name, is_webhook=name != "orders"))
    assert [line.get("subscription") for line in logged] == [None, "billing", "search"]


@pytest.mark.usefixtures("two_lines_per_tenant")
async def test_many_failing_webhooks_do_not_flood_the_log():
    async with receiving(response(500)) as receiver, local_sender() as sender:
        with capture_logs() as logged:
            for tenant, name in (("acme", "a"), ("acme", "b"), ("acme", "c"), ("beta", "d")):
                await sender.send(to(receiver.url, tenant=tenant, destination=name, is_webhook=True))
    assert [line["subscription"] for line in logged] == ["a", "b", "d"]


@pytest.mark.usefixtures("two_lines_per_tenant")
def test_a_cause_beyond_the_tenants_limit_is_logged_later(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.logs.time", Mock(monotonic=(clock := Mock())))
    throttle = Throttle(every_s=86_400)
    for clock.return_value, expected in ((0, "ab"), (3_600, "c")):
        assert [name for name in "aabc" if throttle.admit_for_tenant("acme", "event", name=name)] == [*expected]


async def test_each_cause_of_a_tls_failure_is_logged_once(monkeypatch: pytest.MonkeyPatch):
    error = ssl.SSLCertVerificationError()
    monkeypatch.setattr(http.HttpSender, "_exchange", Mock(side_effect=error))
    async with local_sender() as sender:
        with capture_logs() as logged:
            for error.verify_code in (10, 62, 10, 62):
                await sender.send(to("https://hush.example/"))
    assert [(line["event"], line["code"]) for line in logged] == [("attempt_failed", "tls_failed")] * 2
    assert "has expired" in logged[0]["advice"]
    assert "another host" in logged[1]["advice"]
    assert "hush" not in str(logged)


async def test_a_certificate_from_the_future_costs_no_attempt():
    error = ssl.SSLCertVerificationError()
    for error.verify_code in (9, 10):
        assert classify_error(error, "acme", connected=False, sent=False).ours == (error.verify_code == 9)


async def test_a_receiver_cannot_flood_the_log_with_dates():
    scripts = [response(400, f"Date: {date(hours * 3600)}") for hours in (1, 2, 3)]
    async with receiving(*scripts) as receiver, local_sender(now=lambda: NOW_S) as sender:
        with capture_logs() as logged:
            assert not any([(await sender.send(to(receiver.url))).ours for _ in scripts])
    assert ["60 minutes ahead" in line["advice"] for line in logged] == [True]


async def test_a_close_without_a_response_is_not_described_as_invalid_http():
    async with receiving(close_after()) as receiver:
        result = await push(receiver.url)
    assert (result.advice or ADVICE[str(result.code)]).startswith("the connection closed without")


@pytest.mark.parametrize("script", [*GARBAGE, close_after(), close_after(b"HTTP/1.1 200 OK\r\nContent-Le")])
async def test_invalid_response_fails_and_closes_the_connection(script: Script):
    async with receiving(script) as receiver, local_sender() as sender:
        assert await sender.send(to(receiver.url)) == AttemptResult(Code.ANSWER_INVALID)
        assert not sender.pool.open


async def test_interim_responses_are_skipped_and_heads_are_bounded():
    hint = b"HTTP/1.1 103 Early Hints\r\nRetry-After: 5\r\n\r\n"
    assert await attempt(hint * 2 + response(429)) == AttemptResult(Code.RATE_LIMITED, status=429)
    for head in (hint * 1000, response(200, "X: " + "a" * 65_536), b"HTTP/1.1 200 OK\r\nX: " + b"a" * 65_536):
        assert await attempt(head) == AttemptResult(Code.ANSWER_TOO_LARGE)
    assert await attempt(response(200, "X: a", *[" folded"] * 5_000)) == AttemptResult(Code.ANSWER_TOO_LARGE)


async def test_an_irregular_head_gives_the_same_response_at_any_read_size():
    raw = b"HTTP/1.1 103 \nRetry-After: 9\n\nHTTP/1.1 429\r\nX Y: z\r\nRetry-After : 5\r\n\r\n"
    for size in range(1, len(raw) + 1):
        reader = ResponseReader()
        for start in range(0, len(raw), size):
            assert not reader.head.done()
            reader.feed(raw[start : start + size])
        assert reader.head.result() == Response(429, {"x y": "z", "retry-after": "5"})


async def test_long_header_values_are_cut_before_they_are_parsed():
    """A Retry-After of 32,000 digits and a letter took milliseconds of the event loop."""
    reader = ResponseReader()
    reader.feed(b"HTTP/1.1 429 X\r\nRetry-After: " + b"1" * 32_000 + b"x\r\n\r\n")
    assert len(reader.head.result().headers["retry-after"]) == 1_024


async def test_a_response_of_many_tiny_parts_is_not_parsed_to_its_end():
    """Hundreds of such responses at once blocked the event loop for seconds."""
    assert (await attempt(response(200, *["a: b"] * 200))).delivered
    for head in (b"HTTP/1.1 100 \r\n\r\n" * 300 + NO_CONTENT, response(200, *["a: b"] * 300)):
        assert await attempt(head) == AttemptResult(Code.ANSWER_TOO_LARGE)
    chunks = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + b"1\r\na\r\n" * 300 + b"0\r\n\r\n"
    async with receiving(chunks) as receiver, local_sender() as sender:
        assert (await sender.send(to(receiver.url))).delivered
        assert not sender.pool._idle


@pytest.mark.parametrize(
    "script",
    [b"junk", close_after(b""), close_after(b"HTTP/1.1 2"), response(200, *["a: b"] * 300), NO_CONTENT * 2, hang, b""],
    ids=["junk", "closed", "cut", "large", "twice", "silent", "refused"],
)
async def test_a_failed_push_leaves_nothing_for_the_garbage_collector(script: Script):
    """The service rarely collects garbage, so reference cycles kept the bodies of thousands of failed pushes."""
    async with receiving(script) as receiver, local_sender(timeout_s=0.2 if script is hang else 30) as sender:
        gc.collect(0)
        gc.disable()
        try:
            await sender.send(to(receiver.url if script else "http://127.0.0.1:1/"))
            await asyncio.sleep(0)
            assert not [each for each in gc.get_objects(0) if isinstance(each, PushRequest | ResponseReader)]
        finally:
            gc.enable()


async def test_hanging_or_dripping_receiver_times_out():
    async def drip(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for byte in NO_CONTENT:
            writer.write(bytes([byte]))
            await asyncio.sleep(0.2)
            await writer.drain()

    for script in (hang, drip):
        async with receiving(NO_CONTENT, script) as receiver, local_sender() as sender:
            await sender.send(to(receiver.url))  # Connect without time pressure.
            sender._timeout_s = 0.5
            assert await sender.send(to(receiver.url)) == AttemptResult(Code.SEND_TIMEOUT)


@pytest.mark.parametrize("status", [200, 410, 503])
async def test_status_counts_although_the_body_hangs_or_breaks(status: int):
    partial = response(status, body=b"some", length=1000)
    for script in (partial, close_after(partial)):
        assert (await attempt(script)).code is STATUSES[status]


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_addresses_that_fail_at_once_take_a_pass_of_the_loop_each(
    dns: dict[str, list[str]], monkeypatch: pytest.MonkeyPatch
):
    loop, steps = asyncio.get_running_loop(), list[str]()

    async def fail(_sock: socket.socket, _address: tuple[str, int]) -> None:
        steps.append("connect")
        loop.call_soon(steps.append, "pass")
        raise OSError(errno.ENETUNREACH if len(steps) == 1 else errno.EHOSTUNREACH, "")  # as with IPv6 and IPv4

    monkeypatch.setattr(connections, "_connect", fail)
    dns["a.example"] = ["127.0.0.1", "127.0.0.2"]
    assert (await push("http://a.example/")).ours
    assert steps[:3] == ["connect", "pass", "connect"]


async def test_closed_port():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        assert await push(f"http://127.0.0.1:{unused.getsockname()[1]}/") == AttemptResult(Code.CONNECT_FAILED)


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_silent_addresses_take_one_socket_and_are_tried_last(
    dns: dict[str, list[str]], monkeypatch: pytest.MonkeyPatch
):
    """Parallel connections to many silent addresses used up the file descriptors of the process."""
    loop, clock = asyncio.get_running_loop(), LoopClock(monkeypatch)
    connect = connections._connect
    silent: list[socket.socket] = []
    open_counts: list[int] = []

    async def drop(sock: socket.socket, address: tuple[str, int]) -> None:
        if address[0] == "127.0.0.1":
            return await connect(sock, address)
        silent.append(sock)
        open_counts.append(sum(each.fileno() >= 0 for each in silent))
        clock.advance(2)
        return await loop.create_future()

    monkeypatch.setattr(connections, "_connect", drop)
    dns["a.example"] = [*(f"fd00::{n}" for n in range(1, 9)), "127.0.0.3", "127.0.0.2", "127.0.0.1"]
    allowed = [ip_network("fd00::/8"), *LOOPBACK]
    async with receiving(response(200, "Connection: close")) as receiver, local_sender(allowed=allowed) as sender:
        for _ in range(3):
            assert await sender.send(to(f"http://a.example:{receiver.port}/")) == DELIVERED
    assert open_counts == [1] * 5


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_distant_receiver_with_two_addresses_needs_one_connect(
    dns: dict[str, list[str]], monkeypatch: pytest.MonkeyPatch
):
    """A short timeout abandoned healthy connects again and again, until the attempt timed out."""
    loop = asyncio.get_running_loop()
    connect, tried, start_s = connections._connect, list[str](), loop.time()

    async def delay(sock: socket.socket, address: tuple[str, int]) -> None:
        tried.append(address[0])
        for _ in range(2):  # An overdue timeout fires here.
            await asyncio.sleep(0)
        await connect(sock, ("127.0.0.1", address[1]))

    monkeypatch.setattr(connections, "_connect", delay)
    monkeypatch.setattr(loop, "time", lambda: start_s + 0.9 * len(tried))  # The round trip.
    dns["a.example"] = ["127.0.0.1", "127.0.0.2"]
    async with receiving(response(200, "Connection: close")) as receiver, local_sender() as sender:
        assert await sender.send(to(f"http://a.example:{receiver.port}/")) == DELIVERED
    assert len(tried) == 1


@pytest.mark.parametrize("number", [errno.ENETUNREACH, errno.EINVAL, errno.EACCES])
def test_missing_route_is_our_fault(number: int):
    result = classify_error(OSError(number, ""), "acme", connected=False, sent=False)
    assert (result.code, result.ours) == (Code.CONNECT_FAILED, True)
    assert "no route" in str(result.advice)


@pytest.mark.parametrize(("error", "ours"), [(OSError(errno.EMFILE, "hush"), True), (ZeroDivisionError("hush"), False)])
async def test_local_failure_is_logged_without_its_message(
    error: Exception, ours: bool, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.push.connections._connect_socket", Mock(side_effect=error))
    monkeypatch.setattr("postseal.logs._log", log := Mock())
    assert await push("http://127.0.0.1:9/?hush") == AttemptResult(Code.SENDER_FAILED, ours=ours)
    assert log.error.call_args.args == ("push_failed",)
    assert "hush" not in str(log.mock_calls)


async def test_a_failure_status_is_logged_with_its_own_advice():
    async with receiving(response(413)) as receiver:
        with capture_logs() as logs:
            await push(receiver.url)
    assert [(line["event"], "too large" in line["advice"]) for line in logs] == [("attempt_failed", True)]


async def test_local_failure_after_sending_costs_the_attempt(monkeypatch: pytest.MonkeyPatch):
    async with receiving(NO_CONTENT, close_after()) as receiver, local_sender() as sender:
        assert await sender.send(to(receiver.url)) == DELIVERED
        monkeypatch.setattr(
            "postseal.delivery.push.connections._connect_socket", Mock(side_effect=OSError(errno.EMFILE, ""))
        )
        assert await sender.send(to(receiver.url)) == AttemptResult(Code.SENDER_FAILED)


async def test_changing_refused_addresses_do_not_flood_the_log():
    async with local_sender(allowed=()) as sender:
        with capture_logs() as logged:
            for host in ("[fd00::a]", "[fd00::b:c]", "10.0.0.1", "10.0.0.2"):
                await sender.send(to(f"https://{host}/"))
    assert ["fd00::a is not allowed" in line["advice"] for line in logged] == [True]


async def test_logs_have_no_url_or_response(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch):
    caplog.set_level(logging.DEBUG)
    monkeypatch.setattr(http, "_log", log := Mock())
    for script in (NO_CONTENT, b"hush", response(500, "X: hush", body=b"hush"), close_after()):
        async with receiving(script) as receiver:
            await push(f"{receiver.url}?hush")
    assert "127.0.0.1" in str((await push("http://hush.example/", allowed=())).advice)
    assert [call.args for call in log.mock_calls] == [("attempt_failed",)] * 4
    assert "hush" not in caplog.text + str(log.mock_calls) + repr(to("https://hush.example/", body=b"hush"))


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_frozen_process_does_not_blame_the_receiver(monkeypatch: pytest.MonkeyPatch):
    async def freeze(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        clock.advance(600)
        await hang(reader, writer)

    clock = LoopClock(monkeypatch)
    result = await attempt(freeze)
    assert (result.code, "process was frozen" in str(result.advice)) == (Code.SEND_TIMEOUT, True)
