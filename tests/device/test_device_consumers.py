"""The consumer client behind proxies, and in forked processes."""

import asyncio
import gc
import itertools
import re
import socket
import sys
import threading
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from hostile import answer, between, forward, listening, read_request
from plane import PROJECT, NewThreads, Plane, beat, run_program, send

from fleet import issue
from postseal.consumer import AsyncCommands, Commands, Feed, Refused, Unavailable, pacing
from postseal.consumer import feed as feed_module
from postseal.device import Device
from postseal.device.interrupts import Latch
from postseal.device.network.http import Backoff
from until import WAIT_LIMIT_S, until_async

TIMEOUT = answer("504 Gateway Timeout", b"<html>")


def credential(plane: Plane, role: str) -> str:
    return issue(plane.access, plane.tenant, None, [PROJECT], role).reveal()


@contextmanager
def proxy(plane: Plane, intercept: Callable[[bytes], bytes | None]) -> Generator[str]:
    with listening(between(plane.url, intercept)) as port:
        yield f"http://127.0.0.1:{port}"


@pytest.mark.parametrize(("name", "asked"), [("limit", [8, 4, 2, 3]), ("wait", [30, 15, 8, 4])])
def test_pages_and_long_polls_shrink_after_a_timeout_and_grow_again(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, name: str, asked: list[int]
):
    monkeypatch.setattr(feed_module, "PAGE_ITEMS", 8)
    monkeypatch.setattr("postseal.consumer.transport.QUICK_LOSS_S", 0.0)  # This proxy times out at once.
    send(device, 1, 2, 3, 4)
    device.sync()
    values: list[int] = []

    def time_out(request: bytes) -> bytes | None:
        values.extend(map(int, re.findall(rf"{name}=(\d+)", request.decode())))
        return TIMEOUT if values[-1] > asked[-1] and len(values) < 10 else None

    with proxy(plane, time_out) as url, Feed(url, credential(plane, "consumer"), project=PROJECT) as feed:
        assert [next(feed).sequence for _ in range(4)] == [1, 2, 3, 4]
    assert values[:4] == asked


@pytest.mark.usefixtures("device")
def test_an_unknown_outcome_names_the_way_to_avoid_a_second_command(plane: Plane):
    secret, lost = credential(plane, "sender"), b"POST"
    with (
        proxy(plane, lambda request: TIMEOUT if request.startswith(lost) else None) as url,
        Commands(url, secret, PROJECT, retry_for_s=0) as commands,
    ):
        with pytest.raises(Unavailable, match=r"gateway or proxy.* idempotency_key='[0-9a-f-]{36}'"):
            commands.call("sensor", "heartbeat", beat(1))
        lost = b"GET"
        with pytest.raises(Unavailable, match=r"do not send it again: call result\('[0-9a-f-]{36}'\)") as failed:
            commands.call("sensor", "heartbeat", beat(1))
        assert "Try again" not in str(failed.value)
        for key in ("", "a\nb"):
            with pytest.raises(ValueError, match="idempotency key is malformed"):
                commands.send("sensor", "heartbeat", beat(1), idempotency_key=key)


@pytest.mark.usefixtures("device")
def test_a_forked_child_does_not_use_its_parents_connection(plane: Plane, tmp_path: Path):
    """Each process would get responses to the other's requests."""
    code = f"""
from postseal.consumer import Commands
commands = Commands({plane.url!r}, {credential(plane, "sender")!r}, "apollo", retry_for_s=0)
def port():
    commands.send("sensor", "heartbeat", {beat(1)})
    return commands._transports[0]._client.connection._socket.getsockname()[1]
parents = port()
if not os.fork():
    print(port() != parents, flush=True)
    commands.close()
    os._exit(0)
os.wait()
print(port() == parents)"""
    assert run_program(tmp_path, code) == "True\nTrue\n"


def test_a_forked_child_neither_reads_nor_moves_its_parents_subscription(plane: Plane, device: Device, tmp_path: Path):
    send(device, 1, 2)
    device.sync()
    code = f"""
from postseal.consumer import Feed
feed = Feed({plane.url!r}, {credential(plane, "consumer")!r}, project="apollo", subscription="billing")
event = next(feed)
feed.ack(event)  # The parent never saves this.
if not os.fork():
    for call in (lambda: feed.ack(event), lambda: next(feed)):
        try:
            call()
        except ValueError as error:
            print(error, flush=True)
    feed.close()
    os._exit(0)
os.wait()"""
    advice = [line.partition(". ")[2] for line in run_program(tmp_path, code).splitlines()]
    assert advice == ["Call `ack` in that process.", "Open the feed after the fork."]
    with Feed(plane.url, credential(plane, "consumer"), project=PROJECT, subscription="billing") as feed:
        assert next(feed).sequence == 1


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (rb"\?\S+", b"", "proxy drops the query"),
        (rb"after=1&", b"", "proxy drops parameters.*: after"),
        (rb"after=1&", b"after=0&", "proxy changes the query"),
    ],
)
def test_a_proxy_that_drops_parameters_repeats_no_event(
    plane: Plane, device: Device, old: bytes, new: bytes, message: str
):
    send(device, 1, 2)
    device.sync()
    with (
        proxy(plane, lambda request: forward(plane.url, re.sub(old, new, request, count=1))) as url,
        Feed(url, credential(plane, "consumer"), project=PROJECT, after=1, retry_for_s=0) as feed,
        pytest.raises(Unavailable, match=message),
    ):
        next(feed)


def test_a_feed_retries_after_an_earlier_page(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Backoff, "pause_s", lambda *_: 0.001)
    send(device, 1, 2)
    device.sync()
    afters = [b"after=0&"]

    def rewind_once(request: bytes) -> bytes | None:
        return forward(plane.url, request.replace(b"after=1&", afters.pop())) if afters else None

    secret = credential(plane, "consumer")
    with proxy(plane, rewind_once) as url, Feed(url, secret, project=PROJECT, after=1, follow=False) as feed:
        assert ([event.sequence for event in feed], afters) == ([2], [])


@pytest.mark.usefixtures("device")
def test_a_proxys_success_is_not_believed(plane: Plane):
    with (
        proxy(plane, lambda request: answer("200 OK", b"{}") if b"/cancel" in request else None) as url,
        Commands(url, credential(plane, "sender"), PROJECT, retry_for_s=0) as commands,
    ):
        broadcast = commands.send_all("heartbeat", beat(1))
        with pytest.raises(Unavailable, match="proxy"):
            commands.cancel_all(broadcast)


@pytest.mark.parametrize(
    ("old", "new", "error"), [(b"Authorization:", b"Other:", Refused), (b"/v1/", b"/", Unavailable)]
)
def test_a_refusal_that_a_proxy_can_cause_says_so(plane: Plane, old: bytes, new: bytes, error: type[Exception]):
    with (
        proxy(plane, lambda request: forward(plane.url, request.replace(old, new))) as url,
        Feed(url, credential(plane, "consumer"), project=PROJECT, retry_for_s=0) as feed,
        pytest.raises(error, match="proxy"),
    ):
        next(feed)


@pytest.mark.usefixtures("device")
def test_a_refusal_after_a_lost_response_names_the_key(plane: Plane):
    requests: list[bytes] = []

    def lose_then_refuse(request: bytes) -> bytes:
        requests.append(request)
        return TIMEOUT if len(requests) == 1 else forward(plane.url, request.replace(b"Authorization:", b"Other:"))

    with proxy(plane, lose_then_refuse) as url, Commands(url, credential(plane, "sender"), PROJECT) as commands:
        with pytest.raises(Refused, match=r"unauthenticated.*may be stored.*idempotency_key='a'"):
            commands.send("sensor", "heartbeat", beat(1), idempotency_key="a")
        with pytest.raises(Refused) as refused:
            commands.send("sensor", "heartbeat", beat(1))
    assert "may be stored" not in str(refused.value)


@pytest.mark.usefixtures("device")
def test_a_failed_send_can_be_repeated_with_the_key_of_its_error(plane: Plane):
    stored: list[bytes] = []

    def lose_response(request: bytes) -> bytes:
        stored.append(forward(plane.url, request))
        return TIMEOUT

    sender = credential(plane, "sender")
    with (
        proxy(plane, lose_response) as url,
        Commands(url, sender, PROJECT, retry_for_s=0) as commands,
        pytest.raises(Unavailable) as failed,
    ):
        commands.send("sensor", "heartbeat", beat(1))
    with Commands(plane.url, sender, PROJECT) as commands:
        repeated = commands.send("sensor", "heartbeat", beat(1), idempotency_key=failed.value.idempotency_key)
    assert repeated.encode() in stored[0]


def test_a_claim_that_arrives_after_its_retry_does_not_fence_the_reader(plane: Plane, device: Device):
    send(device, 1)
    device.sync()
    delayed: list[bytes] = []

    def delay_claim(request: bytes) -> bytes | None:
        if b"/claim" not in request or delayed:
            return None
        delayed.append(request)
        return TIMEOUT

    secret = credential(plane, "consumer")
    with proxy(plane, delay_claim) as url, Feed(url, secret, project=PROJECT, subscription="billing") as feed:
        assert forward(plane.url, delayed[0]).startswith(b"HTTP/1.1 200")
        assert next(feed).sequence == 1


@pytest.mark.parametrize("is_long_poll", [True, False])
def test_cancelling_an_async_call_aborts_a_long_poll_but_no_write(
    new_threads: NewThreads, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_long_poll: bool
):
    monkeypatch.setattr("postseal.device.network.http.RESPONSE_TIMEOUT_S", 3_600)
    held: list[socket.socket] = []

    def hold(connection: socket.socket) -> None:
        read_request(connection)
        held.append(connection)

    async def cancel(port: int) -> None:
        async with AsyncCommands(f"http://127.0.0.1:{port}", "credential", PROJECT) as commands:
            call = asyncio.create_task(commands.result("0" * 32) if is_long_poll else commands.send("sensor", "a"))
            await until_async(lambda: bool(held))
            [transport] = commands.blocking._transports
            call.cancel()
            await asyncio.wait([call])
            if not is_long_poll:
                held[0].sendall(TIMEOUT)
            await until_async(lambda: not new_threads())
            assert transport.closed.is_set() == is_long_poll
            assert commands.blocking._transports == commands.blocking._idle == ([] if is_long_poll else [transport])
            if is_long_poll:
                assert transport._client.session.last_response.broken_address is None

    with listening(hold) as port:
        asyncio.run(cancel(port))
    gc.collect()
    assert "never retrieved" not in caplog.text


@pytest.mark.parametrize(("starting_s", "started"), [(3_600, 2), (0.001, 5)], ids=["fast service", "slow service"])
def test_a_burst_of_async_calls_starts_gradually(
    new_threads: NewThreads, monkeypatch: pytest.MonkeyPatch, starting_s: float, started: int
):
    monkeypatch.setattr("postseal.device.network.http.RESPONSE_TIMEOUT_S", 3_600)
    monkeypatch.setattr("postseal.consumer.pacing.MAX_STARTING", 2)
    monkeypatch.setattr("postseal.consumer.pacing.STARTING_S", starting_s)
    requests = list[bytes]()

    async def send_burst(port: int) -> None:
        async with AsyncCommands(f"http://127.0.0.1:{port}", "credential", PROJECT) as commands:
            calls = [asyncio.create_task(commands.send("sensor", "a")) for _ in range(5)]
            await until_async(lambda: len(requests) >= started)
            assert len(new_threads()) == started
        for error in await asyncio.gather(*calls, return_exceptions=True):
            assert "The client is closed" in str(error)

    with listening(lambda connection: requests.append(read_request(connection))) as port:
        asyncio.run(send_burst(port))


@pytest.mark.parametrize("client", [Commands, AsyncCommands])
def test_a_burst_starts_with_cancellations_and_then_the_oldest_call(
    monkeypatch: pytest.MonkeyPatch, client: type[Commands | AsyncCommands]
):
    """Regression: threads were not paced, and asyncio calls started in the order of their requests."""
    monkeypatch.setattr("postseal.consumer.pacing.MAX_STARTING", 1)
    monkeypatch.setattr("postseal.consumer.pacing.STARTING_S", 3_600)
    requests, responses = list[str](), threading.Semaphore(0)
    commands = client("http://127.0.0.1:1", "credential", PROJECT)
    waiting = (commands if isinstance(commands, Commands) else commands.blocking)._pacer._waiting

    def respond(_self: object, method: str, path: str, *_: object, **__: object) -> Mock:
        requests.append("cancel" if path.endswith("/cancel") else method)
        assert responses.acquire(timeout=WAIT_LIMIT_S)
        return Mock(command="0" * 32, state="succeeded", code=None)

    def start(method: Callable[..., Any], *arguments: str) -> asyncio.Future[Any]:
        return asyncio.create_task(asyncio.to_thread(method, *arguments) if client is Commands else method(*arguments))

    async def run() -> None:
        calls = [start(commands.call, "sensor", "a")]
        await until_async(lambda: bool(requests))
        calls += [start(commands.send, "sensor", "a") for _ in range(2)]
        await until_async(lambda: len(waiting) == 2)
        calls.append(start(commands.cancel, "0" * 32))
        await until_async(lambda: len(waiting) == 3)
        responses.release()
        await until_async(lambda: len(requests) == 2 and len(waiting) == 3)
        responses.release(4)
        await asyncio.gather(*calls)

    monkeypatch.setattr("postseal.consumer.transport.Transport.call", respond)
    asyncio.run(run())
    assert requests == ["POST", "cancel", "GET", "POST", "POST"]


def test_slow_requests_do_not_hold_back_the_queue(monkeypatch: pytest.MonkeyPatch):
    """Regression: with responses that took half a second, a client started only 64 requests per second."""
    monkeypatch.setattr(pacing, "MAX_STARTING", 1)
    monkeypatch.setattr(pacing, "time", clock := Mock())
    monkeypatch.setattr(pacing, "threading", Mock())
    monkeypatch.setattr(pacing, "WAKING_S", 0)
    pacer, wake, started = pacing.Pacer(), Mock(), list[int]()
    clock.monotonic.return_value = 0.0
    with ExitStack() as hanging:
        for _ in range(5):
            hanging.enter_context(pacer._queued(wake))
        for clock.monotonic.return_value in (0.5, 1.0, 1.5):
            pacer._admit()
            started.append(wake.call_count)
    assert started == [2, 3, 4]


@pytest.mark.anyio
async def test_a_busy_event_loop_does_not_get_a_growing_number_of_calls(monkeypatch: pytest.MonkeyPatch):
    """Regression: calls were released faster than the loop could start their threads, which froze it for seconds."""
    monkeypatch.setattr(pacing, "MAX_STARTING", 2)
    monkeypatch.setattr(pacing, "time", clock := Mock())
    monkeypatch.setattr(pacing, "threading", Mock())
    pacer, started = pacing.Pacer(), list[None]()
    clock.monotonic.return_value = 0.0

    async def call() -> None:
        async with pacer.async_turn():
            started.append(None)
            await asyncio.Event().wait()

    async def block_loop(*times_s: float) -> int:
        for clock.monotonic.return_value in times_s:
            pacer._admit()
        for _ in range(5):
            await asyncio.sleep(0)
        return len(started)

    calls = [asyncio.create_task(call()) for _ in range(20)]
    try:
        assert await block_loop() == 2
        assert await block_loop(0.2, 0.4, 0.6) == 4
        assert await block_loop(2, 4) == 8  # A loop that hangs must not hold up the client's other loops and threads.
    finally:
        for each in calls:
            each.cancel()
        await asyncio.wait(calls)


def test_a_forked_child_does_not_wait_behind_the_calls_of_its_parent(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(pacing, "MAX_STARTING", 0)
    monkeypatch.setattr(pacing, "threading", Mock())
    pacer, wake_parent, wake_child = pacing.Pacer(), Mock(), Mock()
    with pacer._queued(wake_parent):
        monkeypatch.setattr(pacing, "MAX_STARTING", 1)
        monkeypatch.setattr(pacing, "os", Mock(getpid=lambda: -1))
        with pacer._queued(wake_child):
            assert (wake_parent.called, wake_child.called) == (False, True)


def test_both_command_clients_have_the_same_methods():
    blocking, asynchronous = ({name for name in vars(each) if name[0] != "_"} for each in (Commands, AsyncCommands))
    assert blocking == asynchronous


@pytest.mark.parametrize(
    ("status", "fields"), [(429, []), (503, []), (403, ["Retry-After: 0"]), (420, ["Retry-After: 0"])]
)
def test_a_gateways_rate_limit_neither_shrinks_pages_nor_starves_acknowledgements(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, status: int, fields: list[str]
):
    """Regression: pages shrank to one event, and the cursor was never saved."""
    monkeypatch.setattr(Backoff, "pause_s", lambda *_: 0.001)
    monkeypatch.setattr("postseal.consumer.transport.QUICK_LOSS_S", 60.0)
    monkeypatch.setattr(feed_module, "ACK_INTERVAL_S", 0)
    monkeypatch.setattr(feed_module, "THROTTLED_ACK_S", 60.0)
    send(device, 1, 2)
    device.sync()
    requests: list[bytes] = []

    def admit_every_fifth(request: bytes) -> bytes | None:
        requests.append(request)
        return answer(f"{status} X", b"<html>", *fields) if len(requests) % 5 else None

    secret = credential(plane, "consumer")
    with proxy(plane, admit_every_fifth) as url, Feed(url, secret, project=PROJECT, subscription="billing") as feed:
        feed.ack(next(feed))
        next(feed)
        assert plane.query("SELECT position FROM subscription_cursors WHERE tenant = %s") == [(1,)]
    assert set(re.findall(rb"limit=(\d+)", b"".join(requests))) == {b"1000"}


def test_reads_and_acknowledgements_wait_for_a_gateways_retry_after(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(Backoff, "pause_s", lambda _, retry_after_s: retry_after_s or 0.001)
    monkeypatch.setattr(feed_module, "ACK_INTERVAL_S", 0)
    monkeypatch.setattr(feed_module, "THROTTLED_ACK_S", 60.0)
    send(device, 1, 2)
    device.sync()
    seconds = {b"/events": [7], b"/ack": [9_999]}

    def refuse(request: bytes) -> bytes | None:
        left = next((each for path, each in seconds.items() if path in request), [])
        return answer("403 X", b"<html>", f"Retry-After: {left.pop()}") if left else None

    secret = credential(plane, "consumer")
    with proxy(plane, refuse) as url, Feed(url, secret, project=PROJECT, subscription="billing") as feed:
        monkeypatch.setattr(feed._transport.closed, "wait", wait := Mock())
        feed.ack(next(feed))
        next(feed)
    assert [call.args[0] for call in wait.call_args_list if call.args[0] > 0] == [7, 30]


@pytest.mark.parametrize(
    ("retry_after", "pause_s"),
    [("Wed, 21 Oct 2015 07:28:07 GMT", 7), ("Thu, 22 Oct 2015 07:28:00 GMT", 30), ("Wed, 21 Oct 2015 07:27:00 GMT", 0)],
)
def test_a_retry_after_that_is_a_date_counts_from_the_gateways_clock(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, retry_after: str, pause_s: int
):
    monkeypatch.setattr(Backoff, "pause_s", pause := Mock(return_value=0.001))
    send(device, 1)
    device.sync()
    refusals = [answer("429 X", b"<html>", "Date: Wed, 21 Oct 2015 07:28:00 GMT", f"Retry-After: {retry_after}")]
    with (
        proxy(plane, lambda request: refusals.pop() if refusals and b"/events" in request else None) as url,
        Feed(url, credential(plane, "consumer"), project=PROJECT, subscription="billing") as feed,
    ):
        next(feed)
    pause.assert_any_call(pause_s)


def test_a_failed_acknowledgement_is_not_repeated_before_its_retry_after(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(feed_module, "ACK_INTERVAL_S", 0)
    monkeypatch.setattr(feed_module, "time", clock := Mock(monotonic=Mock(return_value=0.0)))
    monkeypatch.setattr(feed_module, "upkeep_pause_s", lambda _: 0.0)  # It reads the real clock.
    send(device, 1, 2, 3, 4)
    device.sync()
    acks_s: list[float] = []

    def refuse_first_ack(request: bytes) -> bytes | None:
        if b"/ack" not in request:
            return None
        acks_s.append(clock.monotonic())
        return answer("429 X", b"<html>", "Retry-After: 20") if len(acks_s) == 1 else None

    secret = credential(plane, "consumer")
    with proxy(plane, refuse_first_ack) as url, Feed(url, secret, project=PROJECT, subscription="billing") as feed:
        for clock.monotonic.return_value in (0.0, 1.0, 19.0, 22.0):
            feed.ack(next(feed))
        assert acks_s == [1.0, 22.0]


@pytest.mark.parametrize(("failure_s", "pause_s"), [(5, 10), (30, 60), (86_400, 60)])
def test_the_pause_after_a_slow_acknowledgement_follows_its_duration(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, failure_s: int, pause_s: int
):
    """Regression: the service refuses after 5 s in a database outage, and the cursor then stayed unsaved for 60 s."""
    clock = Mock(wraps=time, monotonic=Mock(return_value=0.0))
    monkeypatch.setattr(feed_module, "time", clock)
    monkeypatch.setattr("postseal.device.network.http.time", clock)
    send(device, 1, 2, 3, 4)
    device.sync()
    acks_s: list[float] = []

    def refuse_first_ack(request: bytes) -> bytes | None:
        if b"/ack" in request:
            acks_s.append(clock.monotonic())
            if len(acks_s) == 1:
                clock.monotonic.return_value += failure_s
                return answer("503 X", b"<html>")
        return None

    secret, due_s = credential(plane, "consumer"), failure_s + pause_s
    with proxy(plane, refuse_first_ack) as url, Feed(url, secret, project=PROJECT, subscription="billing") as feed:
        for clock.monotonic.return_value in (0, 0, due_s - 1, due_s):
            feed.ack(next(feed))
        assert acks_s == [0, due_s]


def test_an_acknowledgement_waits_longer_until_a_slow_rate_limit_admits_it(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """With one permit in 10 seconds, each acknowledgement gave up after 8 seconds, and a read took the permit."""
    monkeypatch.setattr(Backoff, "pause_s", lambda *_: 0.001)
    monkeypatch.setattr(feed_module, "ACK_INTERVAL_S", 0)
    monkeypatch.setattr(feed_module, "time", clock := Mock(monotonic=Mock(return_value=0.0)))
    send(device, 1, 2, 3)
    device.sync()
    statuses = {b"/events": [429], b"/ack": [429] * 20}

    def refuse(request: bytes) -> bytes | None:
        clock.monotonic.return_value += 1
        left = next((each for path, each in statuses.items() if path in request), [])
        return answer(f"{left.pop()} X", b"<html>") if left else None

    secret = credential(plane, "consumer")
    with proxy(plane, refuse) as url, Feed(url, secret, project=PROJECT, subscription="billing") as feed:
        for _ in range(2):  # The first wait outlasts 8 refusals, and the second wait the other 12.
            feed.ack(next(feed))
            clock.monotonic.return_value += 600
        next(feed)
        assert plane.query("SELECT position FROM subscription_cursors WHERE tenant = %s") == [(2,)]
        assert feed._ack_wait_s == 2 * 13  # It follows the last wait, so it also shrinks again.


@pytest.mark.usefixtures("device")
def test_a_blocked_page_of_one_event_names_its_position(plane: Plane, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(feed_module, "PAGE_ITEMS", 1)
    with (
        proxy(plane, lambda _request: answer("403 X", b"<html>")) as url,
        Feed(url, credential(plane, "consumer"), project=PROJECT, after=7, retry_for_s=0) as feed,
        pytest.raises(Unavailable, match="may block the next item after 7"),
    ):
        next(feed)


@pytest.mark.usefixtures("device")
def test_a_removed_idempotency_key_is_blamed_on_the_proxy(plane: Plane):
    with (
        proxy(plane, lambda request: forward(plane.url, request.replace(b"Idempotency-Key", b"Removed"))) as url,
        Commands(url, credential(plane, "sender"), PROJECT) as commands,
        pytest.raises(Refused, match="a proxy that removes it"),
    ):
        commands.send("sensor", "heartbeat", beat(1))


@pytest.mark.parametrize(("refused_reads", "wait_s"), [(0, 60.0), (1, 0.0)], ids=["outage", "end of the wait"])
def test_a_refused_acknowledgement_does_not_hold_back_buffered_events(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, refused_reads: int, wait_s: float
):
    monkeypatch.setattr(feed_module, "THROTTLED_ACK_S", wait_s)
    send(device, 1, 2)
    device.sync()
    refusals = {b"/events": refused_reads, b"/ack": 1}

    def refuse(request: bytes) -> bytes | None:
        for path, count in refusals.items():
            if count and path in request:
                refusals[path] -= 1
                return answer("503 X", b"<html>")
        return None

    secret = credential(plane, "consumer")
    with proxy(plane, refuse) as url, Feed(url, secret, project=PROJECT, subscription="billing") as feed:
        feed.ack(next(feed))
        assert (next(feed).sequence, refusals[b"/ack"]) == (2, 0)
        assert plane.query("SELECT position FROM subscription_cursors WHERE tenant = %s") == [(0,)]


@pytest.mark.parametrize(("units", "sent"), [({8, 1}, b"[1,8]"), ({8: 1}, b'{"8":1}')])
def test_a_commands_data_is_sorted_if_possible(plane: Plane, units: object, sent: bytes):
    """Regression: each process ordered a set differently, so a repeat with the same key was a conflict."""
    requests: list[bytes] = []
    with (
        proxy(plane, lambda request: requests.append(request) or TIMEOUT) as url,
        Commands(url, "credential", PROJECT, retry_for_s=0) as commands,
        pytest.raises(Unavailable),
    ):
        commands.send("sensor", "acme.restart", {"units": units})
    assert sent in requests[0]


def test_an_interrupt_at_any_step_of_a_pause_lets_the_feed_close():
    """Regression: the interrupt left the lock of a `threading.Event` locked, and `close` waited for it forever."""
    for step in range(1_000):
        feed, steps = Feed("http://127.0.0.1:1", "credential", project=PROJECT), itertools.count(-step)

        def interrupt(_frame: object, event: str, _argument: object, steps: Iterator[int] = steps) -> None:
            if event in ("call", "c_return") and next(steps) == 0:  # Python runs signal handlers at these points.
                raise KeyboardInterrupt

        with suppress(KeyboardInterrupt):
            sys.setprofile(interrupt)  # Python removes a profiler that raises.
            feed._transport.closed.wait(0.001)
            sys.setprofile(None)
        (closing := threading.Thread(target=feed.close, daemon=True)).start()
        closing.join(WAIT_LIMIT_S)
        assert not closing.is_alive()
        assert feed._transport.closed.wait(WAIT_LIMIT_S)
        if next(steps) <= 0:
            assert step > 0
            return
    pytest.fail("the pause has too many steps")


def test_a_waiter_that_is_interrupted_as_it_wakes_passes_the_wake_up_on():
    def wake_then_interrupt(timeout: float) -> None:
        latch.set()
        gate.acquire(timeout=timeout)
        raise KeyboardInterrupt

    gate = (latch := Latch())._gate
    latch._gate = Mock(acquire=wake_then_interrupt, release=gate.release)
    with pytest.raises(KeyboardInterrupt):
        latch.wait(WAIT_LIMIT_S)
    assert not gate.locked()
