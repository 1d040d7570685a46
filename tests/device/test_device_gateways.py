"""Commands behind a gateway that duplicates requests, keeps abandoned long polls open, or limits the rate."""

import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from select import select
from urllib.parse import urlsplit

import pytest
from hostile import answer, between, forward, listening, read_request
from plane import Opened, Plane, set_url

from postseal.delivery import pull
from postseal.device import Device, Unreachable, background
from postseal.device.network import http
from postseal.device.network.responses import foreign_response, is_filtered, is_outage
from postseal.device.receiving import claims
from postseal.device.system import uptime_s
from until import until

LIMITED = answer("429 X", b"<html>")


@contextmanager
def gateway(plane: Plane, device: Device, intercept: Callable[[bytes], bytes | None]) -> Generator[None]:
    with listening(between(plane.url, intercept)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        yield


def connect(plane: Plane) -> socket.socket:
    return socket.create_connection(("127.0.0.1", urlsplit(plane.url).port))


def read_number(plane: Plane) -> list[tuple[int]]:
    return plane.query("SELECT number FROM claim_numbers WHERE tenant = %s")


def stop_long_poll(plane: Plane, code: str, stop_signal: int) -> tuple[int, int]:
    """Signal a program during its first long poll. Return its exit code, and how far the claim number rose."""
    print_number = """
from postseal.device.receiving.claims import Claims
def post(claims, path, document, wait_s=0, http=None, original=Claims.post):
    if wait_s:
        print(document["number"], flush=True)
    return original(claims, path, document, wait_s, http)
Claims.post = post
"""
    with subprocess.Popen([sys.executable, "-c", print_number + code], stdout=subprocess.PIPE) as running:
        try:
            number = int(running.stdout.readline())
            until(lambda: read_number(plane) == [(number,)])
        finally:
            running.send_signal(stop_signal)
    return running.returncode, read_number(plane)[0][0] - number


def read_attempts(plane: Plane) -> list[int]:
    return [attempt for [attempt] in plane.query("SELECT attempt FROM settlements WHERE tenant = %s")]


@pytest.mark.parametrize("wait_s", [0, 1])
def test_a_gateway_that_duplicates_claims_causes_no_further_requests(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, wait_s: int
):
    """Regression: the refusal of the second copy overtook the response to the first."""
    monkeypatch.setattr(pull, "REPEAT_DELAY_S", 600.0)
    sent = list[bytes]()

    def duplicate(request: bytes) -> bytes | None:
        if b"/claim" not in request:
            return None
        sent.append(request)
        with connect(plane) as first, connect(plane) as second:
            for each in (first, second):
                each.sendall(request)
            return read_request(select([first, second], [], [])[0][0])

    with gateway(plane, device, duplicate):
        for _ in range(3):
            assert device.receive(print, wait_s=wait_s).claimed == 0
        assert len(sent) == 3
        plane.deliver("sensor", 5)
        assert device.receive(print, wait_s=wait_s).handled == 5
    assert (read_attempts(plane), [each for each in sent if b'"renew"' in each]) == ([1] * 5, [])


@pytest.mark.parametrize("wait_s", [0, 1])
def test_a_claim_whose_copy_leases_a_command_is_recovered_without_a_warning(
    plane: Plane, device: Device, caplog: pytest.LogCaptureFixture, wait_s: int
):
    """Regression: after a claim without a wait, the command stalled until its lease ended."""
    repeated = list[bytes]()

    def lease_late(request: bytes) -> bytes | None:
        if b"/claim" not in request or repeated:
            return None
        repeated.append(request)
        forward(plane.url, request)
        refusal = forward(plane.url, request)
        plane.deliver("sensor")
        plane.query("UPDATE claim_numbers SET number = number - 1 WHERE tenant = %s")
        assert b'"envelope"' in forward(plane.url, request)  # As if the first copy had been slow.
        return refusal

    with gateway(plane, device, lease_late):
        assert device.receive(print, wait_s=wait_s).handled == 1
    assert (read_attempts(plane), caplog.messages) == ([1], [])


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_receiver_that_stops_supersedes_its_long_poll(
    plane: Plane, device: Device, opened: Opened, monkeypatch: pytest.MonkeyPatch, *, is_answered: bool
):
    """Regression: the old poll leased a command before the restart. Without a response, the stop must still end."""
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 600.0)
    monkeypatch.setattr(claims, "STOP_WAIT_S", 600.0 if is_answered else 0.1)
    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 3_600.0)
    is_polling, has_stopped = threading.Event(), threading.Event()

    def keep_open(request: bytes) -> bytes | None:
        if b'"wait":30' in request:
            earlier = read_number(plane)
            upstream.connect(("127.0.0.1", urlsplit(plane.url).port))  # The service closes an idle connection.
            upstream.sendall(request)
            until(lambda: read_number(plane) != earlier)
            is_polling.set()
        elif is_answered or b"/claim" not in request or not is_polling.is_set():
            return None
        has_stopped.wait()
        return b""

    with socket.socket() as upstream, gateway(plane, device, keep_open), ExitStack() as stack:
        stack.callback(has_stopped.set)
        with device.connected(print):
            until(is_polling.is_set)
        if is_answered:
            plane.deliver("sensor")
            assert b"claim_repeated" in read_request(upstream)
            set_url(device, plane.url)
            assert (opened(device._home.root).receive(print).handled, read_attempts(plane)) == (1, [1])
    assert device.status().conditions == []


def test_an_interrupted_call_supersedes_its_long_poll(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(claims, "STOP_WAIT_S", 600.0)
    numbers = list[int]()

    def interrupt(_claims: object, _path: str, document: dict[str, int], _wait_s: int) -> None:
        numbers.append(document["number"])
        raise KeyboardInterrupt

    monkeypatch.setattr(claims.Claims, "post", interrupt)
    with pytest.raises(KeyboardInterrupt):
        device.receive(print, wait_s=30)
    assert read_number(plane) == [(numbers[0] + 1,)]


@pytest.mark.parametrize("step", ["claim", "download", "stream check"])
@pytest.mark.parametrize("caller", ["application", "command"])
def test_a_single_run_that_is_stopped_releases_the_command_in_transit(plane: Plane, home: Path, caller: str, step: str):
    """Regression: the command lost an attempt, and blocked its project until the lease ended."""
    run = f"Device({str(home)!r}).receive(print)"
    if caller == "command":
        run = f"own_device.run(['receive', '--exec', 'true', '--home', {str(home)!r}])"
    code = f"""
import signal, sys
from postseal.cli import own_device
from postseal.device import Device
from postseal.device.receiving import claims, receive
from postseal.errors import RequestLost
claims.STOP_WAIT_S = own_device.EXIT_WAIT_S = 600.0
receive.Blockers.check_streams = lambda *_: signal.raise_signal(signal.SIGTERM)
def post(claimer, path, document, wait_s=0, http=None, original=claims.Claims.post):
    response = original(claimer, path, document, wait_s, http)
    if {step != "stream check"} and b'"envelope"' in response.body:
        if {step == "download"} and "wait" in document:
            raise RequestLost("the connection broke")
        signal.raise_signal(signal.SIGTERM)
    return response
claims.Claims.post = post
signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
{run}
"""
    plane.deliver("sensor")
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 143
    assert plane.query("SELECT stage, attempt_limit FROM queue WHERE tenant = %s") == [("fresh", 9)]


@pytest.mark.parametrize("stop_signal", [signal.SIGTERM, signal.SIGINT])
def test_a_terminated_command_supersedes_its_long_poll(plane: Plane, home: Path, stop_signal: int):
    """Regression: the signal's handler ended the process at once."""
    code = f"""
import signal
from postseal.cli import own_device
from postseal.device.receiving import claims
claims.STOP_WAIT_S = own_device.EXIT_WAIT_S = 600.0
signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job inherits SIG_IGN.
own_device.run(["receive", "--exec", "true", "--wait", "30", "--home", {str(home)!r}])
"""
    assert stop_long_poll(plane, code, stop_signal) == (128 + stop_signal, 1)


def test_an_application_that_exits_on_sigterm_supersedes_its_long_poll(plane: Plane, home: Path):
    code = f"""
import signal, sys, threading, time
from postseal.device import Device, background
from postseal.device.receiving import claims
is_inside, post = threading.Event(), claims.Claims.post  # The signal must not arrive while the block is entered.
claims.Claims.post = lambda *arguments, **options: is_inside.wait() and post(*arguments, **options)
claims.STOP_WAIT_S = background.SHUTDOWN_GRACE_S = 600.0
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with Device({str(home)!r}) as device, device.connected(print):
    is_inside.set()
    while True:
        time.sleep(0.05)
"""
    assert stop_long_poll(plane, code, signal.SIGTERM) == (0, 1)


@pytest.mark.parametrize("path", [b"/claim", b"/settle"])
def test_a_rate_limit_that_delays_commands_is_reported_until_it_ends(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, path: bytes
):
    """Regression: each request got through after its repeats, so nothing was reported."""
    monkeypatch.setattr(http, "NOTABLE_DELAY_S", 0.0)
    monkeypatch.setattr(http, "LIMIT_WAIT_S", 3_600.0)
    refusals, receiver = [LIMITED] * 3, device._workers.receiver
    device.receive(print)
    plane.deliver("sensor")
    with gateway(plane, device, lambda request: refusals.pop() if refusals and path in request else None):
        for handled in (1, 0):
            assert receiver.receive(print, wait_s=0, stop=threading.Event(), in_threads=True).handled == handled
            [condition] = device.status().conditions
        assert (condition.code, "status 429" in condition.text) == ("commands_delayed", True)
        assert caplog.messages == [str(condition)]
        monkeypatch.setattr(claims, "uptime_s", lambda: uptime_s() + 100)
        device.receive(print)
    assert device.status().conditions == []


def test_the_end_of_a_delay_is_not_logged_as_prompt_delivery_while_settling_fails(
    plane: Plane, device: Device, caplog: pytest.LogCaptureFixture
):
    caplog.set_level("INFO", "postseal.device.conditions")
    device._workers.receiver.delay.on_claim(has_short_polls=True)
    plane.deliver("sensor")
    with gateway(plane, device, lambda request: LIMITED if b"/settle" in request else None), pytest.raises(Unreachable):
        device.receive(print)
    recoveries = [each.message for each in caplog.records if each.levelname == "INFO"]
    assert recoveries == ["claims for commands succeed promptly again"]


@pytest.mark.usefixtures("unordered")
def test_new_commands_do_not_log_a_recovery_while_settling_fails(
    plane: Plane, device: Device, caplog: pytest.LogCaptureFixture
):
    """Regression: each command logged "receiving works again", and then the same fault."""
    caplog.set_level("INFO", "postseal.device.conditions")
    with gateway(plane, device, lambda request: answer("403 X", b"<html>") if b"/settle" in request else None):
        for _ in range(3):
            plane.deliver("sensor")
            with pytest.raises(Unreachable, match="cannot be settled"):
                device.receive(print)
        [condition] = device.status().conditions
        assert caplog.messages == [str(condition)]
    set_url(device, plane.url)
    device.receive(print)
    assert (device.status().conditions, caplog.messages[1:]) == ([], ["settling in apollo works again"])


@pytest.mark.parametrize("path", [b"/claim", b"/settle"])
def test_a_refused_request_is_reported_while_it_is_repeated(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, path: bytes
):
    """Regression: responses to other requests extended the repeats to 36 s, and the status showed nothing."""
    monkeypatch.setattr(http, "NOTABLE_DELAY_S", 0.0)
    monkeypatch.setattr(http, "LIMIT_WAIT_S", 3_600.0)
    shown = list[list[str]]()

    def refuse(request: bytes) -> bytes | None:
        if path not in request or len(shown) == 2:
            return None
        shown.append([each.code for each in device.status().conditions])
        device._workers.upkeep.http.get("/v1/keys")
        return answer("403 X", b"<html>")

    device.receive(print)
    plane.deliver("sensor")
    with gateway(plane, device, refuse):
        device._workers.receiver.receive(print, wait_s=0, stop=threading.Event(), in_threads=True)
    assert shown == [[], ["commands_delayed"]]


def test_repeats_of_a_request_that_has_failed_add_no_second_condition(device: Device):
    """That condition would end between two rounds of repeats, and log a recovery each time."""
    device._home.conditions.report("settling in apollo", "not_the_service", "a command cannot be settled")
    device._workers.receiver.delay.on_repeated(foreign_response(403))
    assert [each.subject for each in device.status().conditions] == ["settling in apollo"]


@pytest.mark.parametrize(
    "refusal", [foreign_response(403), Unreachable("a proxy demands a login", advice="Log in.", code="proxy_failed")]
)
def test_a_refusal_keeps_its_own_advice_and_gives_way_to_the_failure(device: Device, refusal: Unreachable):
    """Regression: the first line of the status advised raising rate limits, and said that commands were only late."""
    device._workers.receiver.delay.on_repeated(refusal)
    assert [each.advice for each in device.status().conditions] == [refusal.advice]
    device._home.conditions.report_error("receiving", refusal)
    assert [each.subject for each in device.status().conditions] == ["receiving"]


def test_an_outage_is_not_reported_as_a_rate_limit(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: a second condition advised raising the gateway's limits until the outage ended."""
    monkeypatch.setattr(http, "NOTABLE_DELAY_S", 0.0)
    device.receive(print)
    with gateway(plane, device, lambda _: answer("503 X", b"<html>")), pytest.raises(Unreachable):
        device.receive(print)
    assert [each.subject for each in device.status().conditions] == ["receiving"]


def test_short_polls_last_only_if_requests_are_throttled_again(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: a gateway's 503 during a switchover turned long polls off for ten minutes."""
    monkeypatch.setattr(claims, "FIRST_SHORT_POLLS_S", 0.0)

    def throttle_another(request: bytes) -> None:
        if b'"wait":1' in request:
            device._workers.session.throttled_s = uptime_s()

    with gateway(plane, device, throttle_another):
        for expected in ([], ["commands_delayed"]):
            device._workers.receiver.receive(print, wait_s=1, stop=threading.Event(), in_threads=True)
            assert [each.code for each in device.status().conditions] == expected


def test_statuses_of_filters_and_outages_are_told_apart():
    statuses = (200, 302, 403, 413, 429, 500, 503, 511, 520)
    assert [each for each in statuses if is_filtered(foreign_response(each))] == [403, 413]
    assert [each for each in statuses if is_outage(each)] == [500, 503, 520]
