"""`postseal.consumer` reads a real service."""

import asyncio
import gc
import itertools
import logging
import math
import re
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing
from dataclasses import replace
from datetime import datetime, timedelta, tzinfo
from decimal import Decimal
from enum import IntEnum
from fractions import Fraction
from typing import Any
from unittest.mock import AsyncMock, Mock
from uuid import uuid4

import msgspec
import pytest
from feed_project import TASK, Project
from served import Site

from fleet import add_key, payload_of
from ports import free_port
from postseal.consumer import AsyncFeed, Closed, Commands, Event, Expired, Feed, Missing, Refused, Trimmed, Unavailable
from postseal.consumer import feed as feed_module
from postseal.consumer.transport import Transport
from postseal.device.network import http
from postseal.device.network.http import HttpClient
from postseal.device.network.responses import Response
from postseal.errors import RequestLost
from postseal.feed.events import FeedReader
from postseal.http.routing import ApiRequest
from postseal.wire import ed25519
from until import WAIT_LIMIT_S, until


@pytest.fixture
def project(site: Site) -> Project:
    return Project.create(site)


def feed_of(project: Project, reader: Any = Feed, *, follow: bool = False, **options: Any) -> Any:
    url = f"http://127.0.0.1:{project.site.port}"
    return reader(url, project.consumer, project="apollo", follow=follow, **options)


def names(events: Iterable[Event]) -> str:
    return " ".join(f"{event.device}{event.sequence}" for event in events)


def read(project: Project, **options: Any) -> str:
    with feed_of(project, **options) as feed:
        return names(feed)


def cursors(project: Project) -> list[int]:
    return project.get("subscriptions/billing").document["positions"]


def intercept(monkeypatch: pytest.MonkeyPatch, change: Callable[[str, Response], Response]) -> None:
    """Pass each response through `change`, with the path of its request."""
    request = HttpClient.request
    monkeypatch.setattr(HttpClient, "request", lambda *arguments: change(arguments[2], request(*arguments)))


def test_a_reader_resumes_after_its_stored_position(project: Project, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(feed_module, "PAGE_ITEMS", 3)
    first, *_ = project.send(project.a, 1, 2, 3, 4, 5, data=TASK)
    with feed_of(project) as feed:
        event = next(feed)
        assert list(map(names, feed.batches(2))) == ["a2 a3", "a4 a5"]
    assert (event.kind, event.data, event.event_id) == ("task-status", TASK, payload_of(first)["eventId"])
    assert read(project, after=event.position, check=event.check) == "a2 a3 a4 a5"


def test_a_changed_history_stops_running_and_restarted_readers(project: Project):
    project.send(project.a, 1)
    with feed_of(project, follow=True) as feed:
        event = next(feed)
        project.send(project.a, 2)
        project.sql("UPDATE feed_ranges SET appended_at = now() WHERE tenant = %s")
        with pytest.raises(Refused, match="position_lost"):
            next(feed)
    with pytest.raises(Refused, match="position_lost"):
        read(project, after=event.position, check=event.check)


def test_a_reader_that_starts_now_notices_a_changed_history(project: Project):
    project.send(project.a, 1)
    with feed_of(project, after="now") as feed:
        project.sql("UPDATE feed_ranges SET appended_at = now() WHERE tenant = %s")
        with pytest.raises(Refused, match="position_lost"):
            next(feed)


@pytest.mark.parametrize("after", ["now", 1])
def test_a_subscription_that_starts_late_warns_of_the_skipped_events(
    project: Project, caplog: pytest.LogCaptureFixture, after: str | int
):
    """A restore removes a subscription that is newer than the backup, and its reader creates it again."""
    project.send(project.a, 1)
    for sequence in (2, 3):
        with feed_of(project, subscription="billing", after=after) as feed:
            project.send(project.a, sequence)
            feed.ack(next(feed))
    assert caplog.text.count("skips the events up to position") == 1


def test_a_feed_that_was_not_entered_does_not_acknowledge_its_start_position(project: Project):
    """`after` applies only to a new subscription. Acknowledging it skipped unread events."""
    project.send(project.a, 1, 2, 3)
    read(project, subscription="billing")
    with closing(feed_of(project, subscription="billing", after=2)) as feed:
        assert next(feed).position == 1
    assert cursors(project) == [0]


@pytest.mark.parametrize("subscribes", [False, True])
def test_filters_partitions_and_now_select_events(project: Project, subscribes: bool):
    def name() -> str | None:
        return uuid4().hex if subscribes else None

    project.send(project.a, 1, 2)
    with feed_of(project, subscription=name(), after="now") as feed:
        project.send(project.b, 1, data=TASK)
        assert names(feed) == "b1"
    assert read(project, subscription=name(), device="a") == "a1 a2"
    assert read(project, subscription=name(), kind="task-status") == "b1"
    shared = name()
    parts = [read(project, subscription=shared, partition=(number, 5)) for number in range(1, 6)]
    assert sorted(parts) == ["", "", "", "a1 a2", "b1"]


def test_only_acknowledged_events_move_the_cursor(project: Project):
    project.send(project.a, 1, 2, 3)
    project.send(project.b, 1)
    options = {"subscription": "billing", "device": "a"}
    assert read(project, **options) == "a1 a2 a3"
    with feed_of(project, **options) as feed:
        first, second, _ = feed
        feed.ack(second)
        feed.ack(first)
    assert cursors(project) == [2]
    with feed_of(project, **options) as feed:
        for event in feed:
            feed.ack(event)
    assert cursors(project) == [4]


def test_a_feed_that_is_never_closed_saves_its_cursor_at_the_end(project: Project):
    """Regression: each run of a scheduled script handled nearly all events again."""
    project.send(project.a, 1, 2, 3)
    for event in (feed := feed_of(project, subscription="billing")):
        feed.ack(event)
    assert cursors(project) == [3]

    async def read_rest() -> None:
        url = f"http://127.0.0.1:{project.site.port}"
        feed = AsyncFeed(url, project.consumer, project="apollo", subscription="billing", follow=False)
        async for event in feed:
            feed.ack(event)

    project.send(project.a, 4, 5, 6)
    asyncio.run(read_rest())
    assert cursors(project) == [6]


CANCELLED_WHILE_CLOSING = """
import asyncio, sys, threading
from postseal.consumer import AsyncFeed

async def read():
    async with AsyncFeed(*sys.argv[1:], project="apollo", subscription="billing") as feed:
        feed.ack(await anext(feed))
        close = feed._close
        feed._close = lambda: threading.main_thread().join() or close()
        asyncio.current_task().cancel()

asyncio.run(read())
"""


def test_a_shutdown_that_cancels_the_close_still_saves_the_cursor(project: Project):
    """Regression: after Ctrl-C in `asyncio.gather`, the next start repeated the last second of events."""
    project.send(project.a, 1, 2)
    program = [sys.executable, "-c", CANCELLED_WHILE_CLOSING, f"http://127.0.0.1:{project.site.port}", project.consumer]
    assert b"CancelledError" in subprocess.run(program, capture_output=True, timeout=WAIT_LIMIT_S, check=False).stderr
    assert cursors(project) == [1]


@pytest.mark.anyio
async def test_a_closed_feed_cannot_be_entered_again(project: Project):
    """Regression: a retry loop read nothing, without an error."""
    with feed_of(project) as feed:
        async with feed_of(project, AsyncFeed) as async_feed:
            pass
    with pytest.raises(ValueError, match="is closed"), feed:
        pass
    with pytest.raises(ValueError, match="is closed"):
        await async_feed.__aenter__()


def test_a_missing_event_may_be_acknowledged(project: Project):
    project.send(project.a, 1)
    project.sql("UPDATE payloads SET expires_at = now() WHERE tenant = %s")

    def on_missing(item: Missing) -> None:
        feed.ack(item)

    with feed_of(project, subscription="billing", on_missing=on_missing) as feed:
        assert names(feed) == ""
    assert cursors(project) == [1]


@pytest.mark.parametrize(
    ("context_type", "cache_s", "loads"),
    [(ssl.SSLContext, 3600, 1), (ssl.SSLContext, 0, 8), (type("Replaced", (ssl.SSLContext,), {}), 3600, 8)],
    ids=["shared", "expired", "replaced"],
)
def test_a_burst_of_commands_loads_the_ca_certificates_once(
    monkeypatch: pytest.MonkeyPatch, context_type: type[ssl.SSLContext], cache_s: int, loads: int
):
    """Regression: 200 concurrent calls took 10 s of CPU time, and stalled the event loop."""
    monkeypatch.setattr("postseal.device.network.connection.TLS_CACHE_S", cache_s)
    monkeypatch.setattr(ssl, "create_default_context", load := Mock(return_value=context_type(ssl.PROTOCOL_TLS_CLIENT)))
    with (
        Commands("https://127.0.0.1:1", "credential", "apollo", retry_for_s=0) as commands,
        ThreadPoolExecutor(8) as pool,
    ):
        calls = [pool.submit(commands.send, "a", "valve.set") for _ in range(8)]
        assert {type(call.exception()) for call in calls} == {Unavailable}
    assert load.call_count == loads


def test_a_reader_with_a_narrower_filter_learns_the_settings_and_the_position(project: Project):
    project.send(project.a, 1, 2)
    with feed_of(project, subscription="billing", device="a") as feed:
        feed.ack(next(feed))
    with pytest.raises(Refused, match=r"partitions: 1, device: 'a', kind: any.* after position 1"):
        read(project, subscription="billing", device="a", kind="heartbeat")


def test_a_waiting_reader_saves_its_cursor_and_ends_when_closed(project: Project):
    project.send(project.a, 1, 2)
    with ThreadPoolExecutor(1) as pool, feed_of(project, subscription="billing", follow=True) as feed:
        reading = pool.submit(list, map(feed.ack, feed))
        until(lambda: cursors(project) == [2])
    assert len(reading.result()) == 2


def test_a_second_reader_fences_the_first(project: Project, caplog: pytest.LogCaptureFixture):
    project.send(project.a, 1, 2)
    with feed_of(project, subscription="billing") as first:
        first.ack(next(first))
        assert read(project, subscription="billing") == "a1 a2"
        with pytest.raises(Refused, match="reader_fenced"):
            next(first)
    assert cursors(project) == [0]
    assert "the cursor was not saved" in caplog.text


def test_a_reader_does_not_claim_a_subscription_that_was_created_again(
    project: Project, monkeypatch: pytest.MonkeyPatch
):
    call = Transport.call

    def recreate_before_claim(transport: Transport, method: str, path: str, *rest: Any, **options: Any) -> Any:
        if path.endswith("/claim"):
            project.sql("UPDATE subscriptions SET created_at = now() + interval '1 s' WHERE tenant = %s")
        return call(transport, method, path, *rest, **options)

    monkeypatch.setattr(Transport, "call", recreate_before_claim)
    with pytest.raises(Refused, match="created again"):
        read(project, subscription="billing")


def test_missing_events_are_reported_in_order(project: Project, caplog: pytest.LogCaptureFixture):
    project.send(project.a, 1)
    project.send(project.a, 2, 3, 6)
    project.operate("projects/apollo/streams/a/raise-floor", floor=5, reason="lost")
    project.sql("UPDATE payloads SET expires_at = now() WHERE tenant = %s AND sequence = 3")
    project.sql("DELETE FROM feed_ranges WHERE tenant = %s AND last_position = 1")
    seen: list[Event | Missing] = []
    with feed_of(project, on_missing=seen.append, verify=True) as feed:
        for batch in feed.batches():
            seen += batch
    assert list(map(type, seen)) == [Trimmed, Event, Expired, Closed, Event]
    assert read(project) == "a2 a6"
    assert caplog.text.count("the feed has no data") == 3

    with feed_of(project, subscription="billing", on_missing=lambda _: 1 / 0) as feed:
        for _ in range(2):
            with pytest.raises(ZeroDivisionError):
                next(feed)
    assert cursors(project) == [0]


def test_verification_follows_a_new_key_and_stops_at_a_bad_signature(project: Project):
    project.send(project.a, 1)
    with feed_of(project, verify=True, follow=True) as feed:
        assert next(feed).keyid == project.a.keyid
        keyid = add_key(project.site.access, project.a, seed := ed25519.generate())
        project.send(project.a, 2, 3, 4, seed=seed)
        project.sql("UPDATE payloads SET signature = sha512(signature) WHERE tenant = %s AND sequence = 3")
        assert next(feed).keyid == keyid
        for _ in range(2):
            with pytest.raises(Refused, match="signature_invalid: The event at position 3"):
                next(feed)


@pytest.mark.parametrize(
    "member", ["device", "sequence", "kind", "data", "eventId", "eventIdentity", "issuedAtMs", "envelope"]
)
def test_verification_covers_each_signed_member(project: Project, monkeypatch: pytest.MonkeyPatch, member: str):
    def forge(path: str, response: Response) -> Response:
        page = msgspec.json.decode(response.body)
        if "/events" in path:
            page["items"][0][member] = page["items"][-1][member]
        return replace(response, body=msgspec.json.encode(page))

    project.send(project.a, 1)
    project.send(project.b, 1, 2, data=TASK, issuedAtMs=1)
    intercept(monkeypatch, forge)
    with pytest.raises(Refused, match="signature_invalid"):
        read(project, verify=True)


def test_lost_responses_and_outages_are_retried(project: Project, monkeypatch: pytest.MonkeyPatch):
    requested: set[str] = set()
    read_page = FeedReader.read

    def lose_once(path: str, response: Response) -> Response:
        if response.problem or path in requested:
            return response
        requested.add(path)
        raise RequestLost("lost")

    def fail_once(*_: object) -> None:
        monkeypatch.setattr(FeedReader, "read", read_page)
        raise Unavailable

    project.send(project.a, 1, 2)
    monkeypatch.setattr(http.Backoff, "pause_s", lambda *_: 0.001)
    monkeypatch.setattr(FeedReader, "read", fail_once)
    intercept(monkeypatch, lose_once)
    with feed_of(project, subscription="billing", verify=True) as feed:
        feed.ack(next(feed))
        assert names(feed) == "a2"
    assert cursors(project) == [1]


@pytest.mark.parametrize(
    ("faults", "quick_s", "expected"),
    [
        ("x.xx.x.", 60, [1000] * 7),
        ("xxxx..", 60, [1000, 1000, 1000, 500, 250, 282]),
        ("xx.", 0, [1000, 500, 250]),
    ],
    ids=["flaky gateway", "size limit", "timeouts"],
)
def test_pages_shrink_only_after_slow_or_repeated_losses(
    project: Project, monkeypatch: pytest.MonkeyPatch, faults: str, quick_s: int, expected: list[int]
):
    limits, script = list[int](), itertools.cycle(faults)

    def lose(path: str, response: Response) -> Response:
        limits.append(int(path.partition("limit=")[2]))
        if next(script) == "x":
            raise RequestLost("lost")
        return response

    monkeypatch.setattr(http.Backoff, "pause_s", lambda *_: 0.001)
    monkeypatch.setattr("postseal.consumer.transport.QUICK_LOSS_S", quick_s)
    intercept(monkeypatch, lose)
    url = f"http://127.0.0.1:{project.site.port}"
    with closing(Transport(url, project.consumer, "apollo", retry_for_s=60, allow_http=True)) as client:
        for _ in range(faults.count(".")):
            client.call("GET", "/events", object, limit=1000)
    assert limits == expected


def test_a_lost_long_poll_is_a_warning_only_if_it_cannot_be_shortened(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    """Regression: behind a proxy with a short timeout, the log kept saying that the service may be down."""
    clock, warnings = Mock(), dict[int, int]()
    clock.monotonic.return_value = 0.0

    def time_out(_client: HttpClient, _method: str, path: str, *_: object) -> Response:
        warnings[int(path.partition("wait=")[2])] = len(caplog.records)
        clock.monotonic.return_value += 4
        raise RequestLost("lost")

    caplog.set_level(logging.WARNING)
    monkeypatch.setattr(http.Backoff, "pause_s", lambda *_: 0.001)
    monkeypatch.setattr("postseal.consumer.transport.time", clock)
    monkeypatch.setattr(HttpClient, "request", time_out)
    client = Transport("http://127.0.0.1:1", "credential", "apollo", retry_for_s=24, allow_http=True)
    with closing(client), pytest.raises(Unavailable):
        client.call("GET", "/events", object, wait_s=30)
    assert warnings == {30: 0, 12: 0, 8: 0, 4: 0, 2: 0, 1: 1}


@pytest.mark.parametrize(("wait_s", "retry_for_s", "expected_s"), [(20, 30, [20, 3, 0]), (30, 6, [30, 3])])
def test_a_repeated_long_poll_waits_only_for_the_remaining_time(
    monkeypatch: pytest.MonkeyPatch, wait_s: int, retry_for_s: int, expected_s: list[int]
):
    clock, waits_s = Mock(), list[int]()
    clock.monotonic.return_value = 0.0

    def lose(_client: HttpClient, _method: str, path: str, *_: object) -> Response:
        waits_s.append(int(path.partition("wait=")[2]))
        clock.monotonic.return_value += 17
        raise RequestLost("lost")

    monkeypatch.setattr(http.Backoff, "pause_s", lambda *_: 0.001)
    monkeypatch.setattr("postseal.consumer.transport.time", clock)
    monkeypatch.setattr(HttpClient, "request", lose)
    client = Transport("http://127.0.0.1:1", "credential", "apollo", retry_for_s=retry_for_s, allow_http=True)
    with closing(client), pytest.raises(Unavailable):
        client.call("GET", "/events", object, wait_s=wait_s)
    assert waits_s == expected_s


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_closing_does_not_wait_for_a_frozen_service(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, scheme: str
):
    """Each of two requests waited 30 s."""
    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 3600)
    monkeypatch.setattr("postseal.device.network.connection.HANDSHAKE_TIMEOUT_S", 3600)
    monkeypatch.setattr(feed_module, "CLOSE_TIMEOUT_S", 0.05)
    monkeypatch.setattr(Feed, "_has_unsaved_ack", lambda _: True)
    with ThreadPoolExecutor(1) as thread, socket.create_server(("127.0.0.1", 0)) as frozen:
        url = f"{scheme}://127.0.0.1:{frozen.getsockname()[1]}"
        thread.submit(Feed(url, "credential", project="apollo", subscription="billing").close).result(WAIT_LIMIT_S)
    assert "may repeat events: the service did not respond in time" in caplog.text


def test_closing_does_not_wait_for_a_name_server(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture):
    is_over = threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: is_over.wait() and [])
    monkeypatch.setattr(feed_module, "CLOSE_TIMEOUT_S", 0.05)
    monkeypatch.setattr(Feed, "_has_unsaved_ack", lambda _: True)
    feed = Feed("http://silent.example", "credential", project="apollo", subscription="billing", allow_http=True)
    with ThreadPoolExecutor(1) as thread, ExitStack() as stack:
        stack.callback(is_over.set)
        thread.submit(feed.close).result(WAIT_LIMIT_S)
    assert "may repeat events: the service did not respond in time" in caplog.text


def test_errors_name_the_problem_and_hide_the_credential(project: Project, caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.DEBUG)
    with pytest.raises(Unavailable, match="Connection refused"):
        read(replace(project, site=replace(project.site, port=free_port())), retry_for_s=0.05)
    for credential, reason in (("wrong", "unauthenticated.* create`"), (project.operator + "\n", "role_forbidden")):
        with pytest.raises(Refused, match=reason):
            read(replace(project, consumer=credential), subscription="billing")
    with pytest.raises(Refused, match="needs the role consumer"):
        read(replace(project, consumer=project.operator))
    with pytest.raises(ValueError, match="allow_http"):
        Feed("http://example.com", project.consumer, project="apollo")
    with pytest.raises(ValueError, match="count from 1"):
        read(project, partition=(0, 2))
    project.send(project.a, 1)
    with feed_of(project) as feed, pytest.raises(ValueError, match="Only a subscription"):
        feed.ack(next(feed))
    assert project.consumer not in caplog.text


@pytest.mark.anyio
async def test_an_error_after_a_cancelled_wait_logs_no_traceback(project: Project, monkeypatch: pytest.MonkeyPatch):
    may_fail = threading.Event()
    async with feed_of(project, AsyncFeed, follow=True) as feed:
        monkeypatch.setattr(feed, "_exchange", lambda: may_fail.wait() / 0)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(feed), 0.02)
        may_fail.set()
        assert feed._exchanging
        await asyncio.wait([feed._exchanging])
        assert not feed._exchanging._log_traceback


@pytest.mark.anyio
async def test_a_cancelled_wait_loses_no_event(project: Project):
    async with feed_of(project, AsyncFeed, subscription="billing", follow=True, verify=True) as feed:
        for _ in range(2):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(feed), 0.02)
        project.send(project.a, 1, 2)
        events = [await anext(feed), await anext(feed)]
        project.send(project.a, 3, 4)
        assert names([*events, await anext(feed), await anext(feed)]) == "a1 a2 a3 a4"
        waiting = asyncio.ensure_future(anext(feed, None))
        await asyncio.sleep(0)
        feed.ack(events[-1])
    assert await waiting is None
    async with feed_of(project, AsyncFeed, subscription="billing") as feed:
        assert [names(batch) async for batch in feed.batches()] == ["a3 a4"]


@pytest.mark.anyio
async def test_a_second_task_on_a_feed_gets_an_error_instead_of_the_same_events(project: Project):
    async with feed_of(project, AsyncFeed, follow=True) as feed:
        reads = asyncio.gather(anext(feed), anext(feed), return_exceptions=True)
        await asyncio.sleep(0)
        project.send(project.a, 1, 2)
        first, second = await reads
        assert "in one task" in str(second)
        project.send(project.a, 3)
        assert names([first, await anext(feed), await anext(feed)]) == "a1 a2 a3"


def test_a_second_thread_on_a_feed_gets_an_error_instead_of_the_same_events(project: Project):
    with ThreadPoolExecutor(2) as threads, feed_of(project, follow=True) as feed:
        reads = [threads.submit(next, feed) for _ in range(2)]
        [refused], [waiting] = wait(reads, WAIT_LIMIT_S, FIRST_COMPLETED)
        assert "in one thread" in str(refused.exception())
        project.send(project.a, 1, 2)
        assert names([waiting.result(WAIT_LIMIT_S), next(feed)]) == "a1 a2"


def test_a_finished_read_is_taken_over_by_a_second_event_loop(project: Project):
    feed = feed_of(project, AsyncFeed)
    project.send(project.a, 1)

    async def cancel_read() -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await anext(feed)
        await asyncio.wait([feed._exchanging])

    async def read_on() -> str:
        async with feed, asyncio.timeout(WAIT_LIMIT_S):
            return names([await anext(feed)])

    asyncio.run(cancel_read())
    assert asyncio.run(read_on()) == "a1"


def test_a_feed_does_not_hang_in_a_second_event_loop(project: Project):
    feed = feed_of(project, AsyncFeed, follow=True)

    async def read_within(timeout_s: float) -> None:
        async with asyncio.timeout(timeout_s):
            await anext(feed)

    try:
        with pytest.raises(TimeoutError):
            asyncio.run(read_within(0))
        with pytest.raises(ValueError, match="another event loop"):
            asyncio.run(read_within(WAIT_LIMIT_S))
    finally:
        asyncio.run(feed.aclose())


@pytest.mark.parametrize("option", ["project", "subscription", "device"])
@pytest.mark.parametrize("name", ["Billing", "", "a/claim"])
def test_a_malformed_name_is_refused_with_the_rule(option: str, name: str):
    """The service would answer with a bare `not_found`, or take an empty device for all devices."""
    options: dict[str, Any] = {"project": "apollo", option: name}
    with pytest.raises(ValueError, match=f"{option}.*a-z"):
        Feed("http://127.0.0.1:1", "credential", **options)


def test_an_empty_kind_is_refused():
    """The service took it for no filter, so the reader got the events of all kinds."""
    with pytest.raises(ValueError, match="kind is empty"):
        Feed("http://127.0.0.1:1", "credential", project="apollo", kind="")


@pytest.mark.parametrize("subscription", [None, "billing"])
@pytest.mark.parametrize("kind", ["haertbeat", "job.stauts"])
def test_a_waiting_reader_is_warned_once_of_an_unknown_kind(
    project: Project, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, kind: str, subscription: Any
):
    waits: list[str] = []

    def on_response(path: str, response: Response) -> Response:
        waits.extend(re.findall(r"wait=(\d+)", path))
        if len(waits) == 3:
            feed.close()
        return response

    intercept(monkeypatch, on_response)
    monkeypatch.setattr(feed_module, "IDLE_INTERVAL_S", 0)
    monkeypatch.setattr(feed_module, "LONG_POLL_S", 2)
    monkeypatch.setattr(ApiRequest, "wait_for_more", AsyncMock(return_value=False))
    with feed_of(project, follow=True, kind=kind, subscription=subscription) as feed:
        assert names(feed) == ""
    assert caplog.text.count(f"until the kind {kind!r} exists") == 1
    assert waits == ["1", "2", "2"]


def test_the_first_poll_of_a_partition_is_short(project: Project, monkeypatch: pytest.MonkeyPatch):
    """A partition without events showed the whole feed as lag until its first long poll had ended."""
    waits, call = list[object](), Transport.call

    def record(self: Transport, method: str, path: str, *arguments: Any, **options: Any) -> Any:
        if path.endswith("/events"):
            waits.append(options["wait_s"])
            raise EOFError
        return call(self, method, path, *arguments, **options)

    monkeypatch.setattr(Transport, "call", record)
    with pytest.raises(EOFError), feed_of(project, follow=True, subscription="billing", partition=(2, 2)) as feed:
        next(feed)
    assert waits == [feed_module.ACK_INTERVAL_S]


def test_an_async_function_for_missing_events_is_refused():
    """Its body never ran, and the feed acknowledged the missing events."""

    async def on_missing(_: Missing) -> None: ...

    with pytest.raises(ValueError, match="plain function"):
        AsyncFeed("http://127.0.0.1:1", "credential", project="apollo", on_missing=on_missing)


@pytest.mark.parametrize("number", ["nan", "inf"])
def test_a_command_with_a_number_that_json_lacks_is_refused(number: str):
    """The number was sent as null."""
    commands = Commands("http://127.0.0.1:1", "credential", "apollo", retry_for_s=0)
    with commands, pytest.raises(ValueError, match="NaN"):
        commands.send("a", "valve.set", {"encoded": msgspec.Raw(b"1"), "limits": [float(number)]})


def test_a_lone_surrogate_in_a_command_gets_advice() -> None:
    commands = Commands("http://127.0.0.1:1", "credential", "apollo", retry_for_s=0)
    with commands, pytest.raises(ValueError, match="Replace that character"):
        commands.send("d1", "acme.note", {"text": "\ud800"})


def test_a_url_with_the_api_version_is_explained(project: Project):
    feed = Feed(f"http://127.0.0.1:{project.site.port}/v1/", project.consumer, project="apollo", retry_for_s=0)
    with feed, pytest.raises(Unavailable, match="adds /v1 itself"):
        next(feed)


def test_the_prefix_of_a_proxy_may_end_in_v1(project: Project, monkeypatch: pytest.MonkeyPatch):
    exchange = HttpClient._exchange

    def remove_prefix(client: HttpClient, method: str, url: str, *others: Any) -> Response:
        return exchange(client, method, url.removesuffix("/api/v1"), *others)

    monkeypatch.setattr(HttpClient, "_exchange", remove_prefix)
    project.send(project.a, 1)
    with Feed(f"http://127.0.0.1:{project.site.port}/api/v1", project.consumer, project="apollo", follow=False) as feed:
        assert names(feed) == "a1"


@pytest.mark.parametrize(
    "wrong",
    [
        *({name: None} for name in ("url", "credential", "project", "after", "on_missing", "retry_for_s")),
        *({name: 5} for name in ("subscription", "check", "device", "kind", "partition")),
        {"after": "5"},
        {"partition": (1.0, 2.0)},
        {"allow_http": "false"},
    ],
    ids=str,
)
def test_a_feed_names_an_argument_of_a_wrong_type(wrong: dict[str, Any]):
    """Some of these failed only at the first outage, or at the first missing event."""
    with pytest.raises(ValueError, match=f"{next(iter(wrong))} must be"):
        Feed(**{"url": "http://127.0.0.1:1", "credential": "credential", "project": "apollo"} | wrong)


@pytest.mark.parametrize(
    ("argument", "call"),
    [
        ("wait_s", lambda commands, _: commands.call("a", "valve.set", wait_s=None)),
        ("wait_s", lambda commands, _: commands.result("id", wait_s="1")),
        ("data", lambda commands, _: commands.send("a", "valve.set", "{}")),
        ("data", lambda commands, _: commands.send("a", "valve.set", {"valve": object()})),
        ("expires_in", lambda commands, _: commands.send("a", "valve.set", expires_in="1")),
        ("expires_in", lambda commands, _: commands.send("a", "valve.set", expires_in=float("inf"))),
        ("expires_in", lambda commands, _: commands.send("a", "valve.set", expires_in=float("nan"))),
        ("idempotency_key", lambda commands, _: commands.send("a", "valve.set", idempotency_key=uuid4())),
        ("devices", lambda commands, _: commands.send_many(None, "valve.set")),
        ("command", lambda commands, _: commands.cancel(["id"])),
        ("broadcast", lambda commands, _: commands.results("id")),
        ("broadcast", lambda commands, _: commands.cancel_all("id")),
        ("event", lambda _, feed: feed.ack(5)),
        ("limit", lambda _, feed: next(feed.batches("5"))),
    ],
)
def test_an_argument_of_a_wrong_type_is_named_before_any_request(argument: str, call: Callable[[Any, Any], object]):
    """`call` had already stored its command when its wait failed."""
    commands = Commands("http://127.0.0.1:1", "credential", "apollo", retry_for_s=0)
    feed = Feed("http://127.0.0.1:1", "credential", project="apollo", subscription="billing", retry_for_s=0)
    with commands, closing(feed), pytest.raises(ValueError, match=f"{argument} must be"):
        call(commands, feed)


@pytest.mark.parametrize(
    "call",
    [
        lambda commands, _: commands.send("a", "valve.set", expires_in=Decimal("1.5")),  # psycopg's `numeric`
        lambda commands, _: commands.send("a", "valve.set", [("open", True)]),  # A pydantic model iterates like this.
        lambda commands, _: commands.status("0" * 32, wait_s=Fraction(1)),  # Neither int nor float, as in NumPy.
        lambda _, feed: next(feed().batches(math.inf)),
        lambda _, feed: next(iter(feed(allow_http=1))),
        lambda _, feed: next(iter(feed(allow_http=None))),
        lambda _, feed: next(iter(feed(partition=list(IntEnum("Part", "ONE TWO"))))),
    ],
)
def test_a_usable_argument_of_another_type_is_accepted(call: Callable[[Any, Any], object]):
    arguments: Any = {"url": "http://127.0.0.1:1", "credential": "credential", "project": "apollo", "retry_for_s": 0}
    with ExitStack() as stack, pytest.raises(Unavailable):
        call(stack.enter_context(Commands(**arguments)), lambda **more: stack.enter_context(Feed(**arguments, **more)))


def test_a_command_is_encoded_once():
    class Offset(tzinfo):
        calls = 0

        def utcoffset(self, _: object) -> timedelta:
            self.calls += 1
            return timedelta()

    offset, commands = Offset(), Commands("http://127.0.0.1:1", "credential", "apollo", retry_for_s=0)
    with commands, pytest.raises(Unavailable):
        commands.send("a", "valve.set", {"at": datetime(2026, 1, 1, tzinfo=offset)})
    assert offset.calls == 1


def test_a_reader_keeps_the_trace_contexts_of_only_one_page(project: Project, monkeypatch: pytest.MonkeyPatch):
    """Regression: `feed tail --follow` uses one reader, whose memory grew with each traced event."""
    project.send(project.a, 1, 2)
    project.sql(f"UPDATE payloads SET traceparent = '00-{'1' * 32}-{'1' * 16}-01' WHERE tenant = %s")  # noqa: S608
    read_page, kept = FeedReader.read, list[list[int]]()

    async def read_twice(self: FeedReader, *_: Any) -> Any:
        await read_page(self, 0, "", 1)
        page = await read_page(self, 1, "", 1)
        kept.append(list(self.traceparents))
        return page

    monkeypatch.setattr(FeedReader, "read", read_twice)
    project.get("events")
    assert kept == [[2]]


@pytest.mark.parametrize("is_inside", [True, False])
def test_an_ack_after_the_close_is_saved_or_reported(
    project: Project, caplog: pytest.LogCaptureFixture, is_inside: bool
):
    """Regression: workers that outlasted the feed acknowledged in vain, and each run repeated all events."""
    project.send(project.a, 1, 2)
    with feed_of(project, subscription="billing") as feed:
        events = list(feed)
        feed.close()  # As a signal handler may do.
        if is_inside:
            feed.ack(events[-1])
    for event in events:
        feed.ack(event)
    assert (cursors(project), caplog.text.count("the feed is closed")) == (([2], 0) if is_inside else ([0], 1))


def test_a_dropped_feed_reports_its_unsaved_cursor(project: Project, caplog: pytest.LogCaptureFixture):
    project.send(project.a, 1, 2)
    feed = feed_of(project, subscription="billing")
    feed.ack(next(feed))
    with closing(feed._transport):  # A request's timer thread may keep the socket open beyond this test.
        del feed
        gc.collect()
    assert "a feed was not closed" in caplog.text


@pytest.mark.anyio
async def test_a_feed_closes_at_the_limit_on_threads(project: Project, monkeypatch: pytest.MonkeyPatch):
    async with feed_of(project, AsyncFeed) as feed:
        monkeypatch.setattr("postseal.consumer.feed.run_in_thread", Mock(side_effect=Unavailable))
    assert feed._transport.closed.is_set()
