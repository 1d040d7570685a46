"""A lost claim, a lost settlement or a slow download costs no attempt, and starts no outdated command."""

import json
import os
import re
import socket
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from urllib.parse import urlsplit
from uuid import uuid4

import pytest
from hostile import answer, between, forward, listening, problem, read_request
from plane import Opened, Plane, set_url

from postseal.device import Command, Device, Unreachable, background, system
from postseal.device.network import http, responses
from postseal.device.network.connection import Connection, network_error
from postseal.device.receiving import claims, dispatch, receive, settlements, trust
from postseal.device.storage.locks import HomeReplaced, IdentityChanged
from postseal.device.system import uptime_s
from postseal.registry import keys, signing_keys
from postseal.registry.fields import Request
from postseal.registry.keys import KeyName
from postseal.registry.signing_keys import write_key
from postseal.settings import Settings
from postseal.wire import ed25519
from until import WAIT_LIMIT_S, until

PROJECTS = ("apollo", "hermes", "mars", "venus", "zeus")
FORBIDDEN = answer("403 Forbidden", b"<html>")
THROTTLED = answer("503 X", b"<html>")
UNAVAILABLE = answer("503 X", problem("unavailable", retryable=True))


@pytest.mark.parametrize("fault", ["refused", "hangs"])
def test_a_download_that_cannot_connect_costs_no_attempt_and_delays_no_shutdown(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, fault: str
):
    monkeypatch.setattr(background, "MAX_WAIT_S", 0)
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.1)
    monkeypatch.setattr(receive, "RETRY_PAUSE_S", 0.0)
    has_failed, may_end, losses = threading.Event(), threading.Event(), [b""]
    open_socket = Connection._open_socket

    def fail_once(self: Connection, host: str, port: int) -> socket.socket:
        downloads = device._workers.receiver._downloads.connections.copy().values()
        if has_failed.is_set() or all(self is not each.connection for each in downloads):
            return open_socket(self, host, port)
        with self._connecting():
            has_failed.set()
            may_end.wait(600 if fault == "hangs" else 0)
        raise ConnectionRefusedError

    def lose_once(request: bytes) -> bytes:
        response = forward(plane.url, request)
        return losses.pop() if losses and b'"envelope"' in response else response

    monkeypatch.setattr(Connection, "_open_socket", fail_once)
    plane.deliver("sensor")
    with listening(between(plane.url, lose_once)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with device.connected(print):
            until(lambda: has_failed.is_set() and (fault == "hangs" or plane.states("sensor") == ["delivered"]))
        may_end.set()
        until(lambda: not device._workers.receiver._call.threads)
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)] * (fault == "refused")


def test_a_claim_that_never_arrived_is_repeated_in_the_same_call(plane: Plane, device: Device):
    """Regression: a NAT reset the connection between calls, so every call failed although its recovery worked."""
    losses = [b""]
    plane.deliver("sensor")
    with listening(between(plane.url, lambda sent: losses.pop() if losses and b"/claim" in sent else None)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert (device.receive(print).handled, losses) == (1, [])


def test_a_lost_claim_is_reported_and_costs_no_attempt(plane: Plane, device: Device):
    losses, reported = [b""], list[str]()

    def lose(request: bytes) -> bytes:
        if b"/claim" in request:
            reported.extend(condition.text for condition in device.status().conditions)
        response = forward(plane.url, request)
        return losses.pop() if losses and b"/claim" in request else response

    plane.deliver("sensor")
    with listening(between(plane.url, lose)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.receive(print).handled == 1
    assert re.fullmatch("a command has not arrived yet: attempt 1 of .* in apollo", reported[0])
    assert (plane.query("SELECT attempt FROM settlements WHERE tenant = %s"), device.status().conditions) == (
        [(1,)],
        [],
    )


@pytest.mark.parametrize("failure", [b"", UNAVAILABLE, answer("521 X", b"<p>")], ids=["lost", "unavailable", "proxy"])
def test_a_claim_with_an_unknown_outcome_is_recovered_after_an_outage(plane: Plane, device: Device, failure: bytes):
    """The next claim replaced the token, so the command waited for its lease and lost an attempt."""
    is_down, sent, last_failures = True, list[bytes](), [b""]

    def fail(request: bytes) -> bytes:
        if not is_down and last_failures and b'"renew"' in request:
            return last_failures.pop()  # The servers come back one at a time.
        response = forward(plane.url, request)
        sent.extend([request] if b"/claim" in request else [])
        return failure if is_down and sent else response

    plane.deliver("sensor")
    with listening(between(plane.url, fail)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        for _ in range(2):
            with pytest.raises(Unreachable):
                device.receive(print)
        is_down = False
        plane.make_due()  # The outage may outlast the lease.
        assert device.receive(print).handled == 1
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)]
    assert device.status().conditions == []


def test_a_command_that_expires_in_a_lost_claim_does_not_hold_up_the_next(plane: Plane, device: Device):
    """Regression: the renewal did not list the expired command, so the device never released its lease."""
    is_down, sent, handled = True, list[bytes](), list[Command]()

    def fail(request: bytes) -> bytes:
        response = forward(plane.url, request)
        sent.extend([request] if b"/claim" in request else [])
        return UNAVAILABLE if is_down and sent else response

    plane.deliver("sensor")
    with listening(between(plane.url, fail)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable):
            device.receive(handled.append)
        plane.query("UPDATE queue SET expires_at = now(), due_at = now() + interval '1 hour' WHERE tenant = %s")
        plane.deliver("sensor")
        is_down = False
        until(lambda: device.receive(handled.append).handled)
    assert [command.sequence for command in handled] == [2]


def test_claims_stay_small_with_the_most_projects(plane: Plane, device: Device):
    """Recoveries and renewals listed all projects. The service refused them, and the device never claimed again."""
    names = [f"p{number:062}" for number in range(1_000 - len(PROJECTS))]
    device._store.write("INSERT INTO streams (project) SELECT value FROM json_each(?)", json.dumps(names))
    receiver, losses = device._workers.receiver, [b""]

    def lose(request: bytes) -> bytes:
        response = forward(plane.url, request)
        return losses.pop() if losses and b"/claim" in request else response

    plane.deliver("sensor")
    receiver._left_to_application = set(names)
    with listening(between(plane.url, lose)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert receiver.receive(print, wait_s=0, stop=threading.Event()).handled == 1
        assert receiver._claims.list_leases(str(uuid4()), renew=True).omitted == ()
        assert not receiver.receive_built_in(names[:500], threading.Event())


@pytest.mark.parametrize("status", [403, 502])
def test_a_recovery_that_is_always_refused_ends_with_the_leases(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, status: int
):
    losses = [answer("502 X", b"<html>")]  # After a closed connection, the client would just repeat the claim.

    def refuse(request: bytes) -> bytes | None:
        if b'"wait"' in request:
            return losses.pop() if losses else None
        if b"/v1/keys?" in request and not losses:
            return FORBIDDEN
        return answer(f"{status} X", b"<html>") if b"/claim" in request else None

    plane.deliver("sensor")
    with listening(between(plane.url, refuse)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        for passed_s in (0, 600):
            monkeypatch.setattr(claims, "uptime_s", lambda passed_s=passed_s: uptime_s() + passed_s)
            with pytest.raises(Unreachable):
                device.receive(print)
        monkeypatch.setattr(claims, "uptime_s", uptime_s)
        assert device.receive(print).handled == 1


@pytest.mark.parametrize("status", [401, 403, 404])
@pytest.mark.parametrize("first_refused", [b'"renew"', b'"only":["apollo"]'], ids=["renewal", "download"])
def test_a_gateway_that_refuses_every_request_beyond_the_lease_costs_no_attempt(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, status: int, first_refused: bytes
):
    """Regression: the device blamed a filter for that one request, and gave up the command's lease."""
    losses, is_refusing = [b""], threading.Event()

    def refuse(request: bytes) -> bytes | None:
        if is_refusing.is_set() or first_refused in request:
            is_refusing.set()
            return answer(f"{status} X", b"<html>")
        return forward(plane.url, request) and losses.pop() if b'"wait"' in request and losses else None

    plane.deliver("sensor")
    with listening(between(plane.url, refuse)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        for passed_s in (0, 1_000):
            pass_time(plane, monkeypatch, passed_s)
            with pytest.raises(Unreachable, match=f"status {status}"):
                device.receive(print)
    set_url(device, plane.url)
    assert device.receive(print).handled == 1
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)]


@pytest.mark.parametrize("status", [429, 503])
def test_a_command_arrives_if_each_attempt_gets_one_request_through(plane: Plane, device: Device, status: int):
    """Regression: the recovery of the throttled claim always took that request."""
    handled, permits = list[Command](), list[None]()

    def limit(request: bytes) -> bytes | None:
        return None if b"/claim" not in request else permits.pop() if permits else answer(f"{status} X", b"<html>")

    plane.deliver("sensor")
    with listening(between(plane.url, limit)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        for _ in range(4):
            with suppress(Unreachable):
                device.receive(handled.append)
            permits[:] = [None]
    assert len(handled) == 1


def test_a_rate_limit_does_not_shorten_long_polls(plane: Plane, device: Device):
    """Shorter polls would need more of the requests that the limit allows."""
    with listening(between(plane.url, lambda each: answer("429 X", b"<html>") if b"/claim" in each else None)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable):
            device.receive(print)
    assert device._workers.receiver._claims.max_wait_s == claims.MAX_WAIT_S


def test_a_lost_claim_is_given_up_after_a_newer_claim_of_another_process(plane: Plane, device: Device, opened: Opened):
    """The service refuses the renewal of that claim, because its number is too low."""
    with listening(between(plane.url, lambda request: UNAVAILABLE if b"/claim" in request else None)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable):
            device.receive(print)
    set_url(device, plane.url)
    other = opened(device._home.root)
    other._workers.receiver._claims._number = 1 << 50
    other.receive(print)
    plane.deliver("sensor")
    assert device.receive(print).handled == 1


@pytest.mark.parametrize("status", [429, 502, pytest.param(0, id="closed")])
def test_a_brief_fault_during_the_download_of_a_lost_claim_costs_no_attempt(plane: Plane, device: Device, status: int):
    losses, faults = [b""], [answer(f"{status} X", b"<html>")] * (http.THROTTLED_REPEATS + 2) if status else [b""]

    def fail(request: bytes) -> bytes | None:
        if b'"only":["apollo"]' in request and faults:
            return faults.pop()
        return forward(plane.url, request) and losses.pop() if b'"wait"' in request and losses else None

    plane.deliver("sensor")
    with listening(between(plane.url, fail)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.receive(print).handled == 1
    assert (faults, device.status().conditions) == ([], [])


@pytest.fixture
def brisk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a connected device poll and retry almost without pauses."""
    monkeypatch.setattr(background, "MAX_WAIT_S", 0)
    monkeypatch.setattr(http, "THROTTLED_REPEATS", 0)
    monkeypatch.setattr(claims, "DOWNLOAD_TRIES", 1)
    for module, name in [(background, "POLL_S"), (receive, "BUSY_POLL_S"), (receive, "RETRY_PAUSE_S")]:
        monkeypatch.setattr(module, name, 0.02)


def move_clock(monkeypatch: pytest.MonkeyPatch, passed_s: float) -> None:
    """Move the clock of the device's receiver."""
    for module in (claims, dispatch, receive, settlements, system):
        monkeypatch.setattr(module, "uptime_s", lambda: uptime_s() + passed_s)


def pass_time(plane: Plane, monkeypatch: pytest.MonkeyPatch, passed_s: float) -> None:
    """End all leases, and move the clock of the device's receiver."""
    move_clock(monkeypatch, passed_s)
    plane.make_due()


@pytest.mark.usefixtures("brisk")
@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("step", ["download", "settlement"])
def test_a_gateway_that_answers_503_beyond_the_lease_costs_no_attempt(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, step: str, *, is_connected: bool
):
    losses, has_recovered = [b""] * (step == "download"), threading.Event()
    are_claims: list[bool] = []

    def throttle(request: bytes) -> bytes | None:
        are_claims.append(b'"wait"' in request)
        is_step = b'"only":["apollo"]' in request if step == "download" else b'"project":"apollo","seq' in request
        if is_step and not has_recovered.is_set():
            return THROTTLED
        return forward(plane.url, request) and losses.pop() if b'"wait"' in request and losses else None

    def receive_until(condition: Callable[[], bool]) -> None:
        for _ in range(0 if is_connected else 2):
            with suppress(Unreachable):
                device.receive(print)
        until(condition, within_s=WAIT_LIMIT_S * is_connected)

    plane.deliver("sensor")
    with listening(between(plane.url, throttle)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with device.connected(print) if is_connected else nullcontext():
            receive_until(lambda: any("status 503" in each.text for each in device.status().conditions))
            move_clock(monkeypatch, 100)
            are_claims.clear()
            if is_connected:  # A claim that was built before the jump of the clock must not find the lease expired.
                until(lambda: sum(are_claims) >= 2)
            plane.make_due()
            plane.deliver("sensor", project="zeus")
            receive_until(lambda: "delivered" in plane.states("sensor"))
            has_recovered.set()
            receive_until(lambda: "pending" not in plane.states("sensor") and not device.status().conditions)
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)] * 2


@pytest.mark.usefixtures("brisk")
@pytest.mark.parametrize("step", [b'"only":["apollo"]', b'"attempt":1'], ids=["download", "settlement"])
def test_a_lease_is_given_up_if_a_gateway_answers_503_only_for_its_command(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, step: bytes
):
    losses = [b""]

    def throttle(request: bytes) -> bytes | None:
        if step in request:
            return THROTTLED
        return forward(plane.url, request) and losses.pop() if b'"wait"' in request and losses else None

    plane.deliver("sensor")
    with listening(between(plane.url, throttle)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        for passed_s in (0, 1_000, 1_000, 1_000):
            pass_time(plane, monkeypatch, passed_s)
            device._workers.receiver._downloads._skipped_until_s.clear()
            with suppress(Unreachable):
                device.receive(print)
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(2,)]


@pytest.mark.usefixtures("brisk")
@pytest.mark.parametrize("has_lease_ended", [False, True])
@pytest.mark.parametrize("committed", [1, 2], ids=["first claim", "second claim"])
def test_a_claim_that_commits_behind_repeated_503s_costs_no_attempt(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, committed: int, *, has_lease_ended: bool
):
    throttled = list[bytes]()

    def throttle(request: bytes) -> bytes | None:
        throttled.extend([request] if b'"wait"' in request else [])
        if b'"wait"' in request and len(throttled) == committed:
            forward(plane.url, request)
        is_throttled = b'"wait"' in request or (b"/claim" in request and len(throttled) == committed)
        return THROTTLED if is_throttled else None

    plane.deliver("sensor")
    with listening(between(plane.url, throttle)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        for _ in range(2):
            with pytest.raises(Unreachable):
                device.receive(print)
    set_url(device, plane.url)
    if has_lease_ended:
        pass_time(plane, monkeypatch, 0)
    assert device.receive(print).handled == 1
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)]


@pytest.mark.usefixtures("brisk")
def test_a_wait_for_a_settlement_is_no_sign_of_recovery(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """While all projects are busy, the device makes no claim."""
    receiver, checks, shown = device._workers.receiver, list[None](), list[object]()
    monkeypatch.setattr(receiver, "_list_projects", lambda: checks.append(None) or {"apollo"})

    def hang(request: bytes) -> None:
        if b"/settle" in request:
            device._home.conditions.report("receiving", "unreachable", "receiving: the connection was refused")
            checks.clear()
            until(lambda: len(checks) > 1)
            shown.append(device._home.conditions.get("receiving") is not None)

    plane.deliver("sensor")
    with listening(between(plane.url, hang)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        receiver.receive(print, wait_s=0, stop=threading.Event(), in_threads=True)
    assert shown == [True]


def test_a_single_receive_ends_when_no_project_can_settle(plane: Plane, tmp_path: Path, opened: Opened):
    """Regression: in a silent outage, three more requests timed out."""
    plane.enrol(home := tmp_path / "single", "single", "apollo")
    device, silent, lost = opened(home), threading.Event(), list[bytes]()
    plane.deliver("single")
    with listening(between(plane.url, lambda each: lost.append(each) or b"" if silent.is_set() else None)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable):
            device.receive(lambda _: silent.set())
    assert {request.split()[1] for request in lost if b" /v1/deliveries/" in request} == {b"/v1/deliveries/settle"}


def test_a_throttled_settlement_backs_off_and_claims_wait_for_it(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: a device sent a claim every second, and a settlement every two, to a gateway that refused them."""
    monkeypatch.setattr(receive, "Backoff", lambda: SimpleNamespace(pause_after=lambda _: 20.0))
    receiver, waits = device._workers.receiver, list[int]()
    plane.deliver("sensor")
    with listening(between(plane.url, lambda each: answer("429 No", b"") if b"/settle" in each else None)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        receiver.receive(print, wait_s=0, stop=threading.Event(), in_threads=True)
        monkeypatch.setattr(receiver._claims, "claim", lambda _, wait_s: waits.append(wait_s))
        receiver.receive(print, wait_s=30, stop=threading.Event(), in_threads=True)
    assert 2 < waits[-1] <= 22


@pytest.mark.usefixtures("late_results")
def test_a_blocked_settlement_stays_in_the_status_while_its_lease_runs(
    plane: Plane, home: Path, device: Device, opened: Opened
):
    """Regression: the next run's claim was empty because the lease still ran, and it cleared the condition."""
    plane.deliver("sensor")
    with listening(between(plane.url, lambda request: FORBIDDEN if b"/settle" in request else None)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        for run in (device, opened(home)):
            with suppress(Unreachable):
                run.receive(print)
            assert ["cannot be settled" in each.text for each in device.status().conditions] == [True]
    set_url(device, plane.url)
    (home / "settlements").unlink()  # A full disk or a crash loses this file.
    plane.make_due()
    assert (opened(home).receive(print).duplicates, device.status().conditions) == (1, [])


@pytest.mark.parametrize(("limit", "left"), [(10, 0), (1, 1)], ids=["room", "full"])
def test_an_old_failure_leaves_the_status_after_any_claim_with_room(
    plane: Plane, home: Path, device: Device, limit: int, left: int
):
    device._home.conditions.report("settling in gemini", "unreachable", "a command cannot be settled")
    os.utime(home / "condition.settling in gemini", (time.time() - 2 * Settings().lease_s,) * 2)
    receiver = device._workers.receiver
    plane.deliver("sensor")
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(receive, "MAX_CLAIMS", 1)
        receiver._claims.size = limit
        assert receiver.receive(print, wait_s=0, stop=threading.Event()).handled == 1
    assert len(device._home.conditions.current()) == left


def test_a_blocked_command_leaves_the_status_a_lease_after_its_end(
    plane: Plane, home: Path, device: Device, opened: Opened
):
    """Regression: the warning about a cancelled command stayed for two hours."""

    def block(request: bytes) -> bytes:
        return FORBIDDEN if b'"envelope"' in (response := forward(plane.url, request)) else response

    plane.deliver("sensor")
    with listening(between(plane.url, block)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        device.receive(print)
    set_url(device, plane.url)
    opened(home).receive(print)
    assert ["destination disable" in each.advice for each in device.status().conditions] == [True]
    plane.query("UPDATE queue SET expires_at = now() WHERE tenant = %s")
    plane.make_due()
    os.utime(home / "condition.commands of apollo", (time.time() - 2 * Settings().lease_s,) * 2)
    opened(home).receive(print)
    assert device.status().conditions == []


@pytest.mark.parametrize(
    ("wait_s", "expected"), [(0, ["receiving: host cannot be reached: the response timed out"]), (20, [])]
)
def test_only_a_short_claim_that_times_out_is_reported_before_its_recovery(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, wait_s: int, expected: list[str]
):
    """Regression: the recovery delayed the report by 90 s. Later, each long poll that a NAT dropped was a warning."""
    post, shown = claims.Claims.post, list[list[str]]()

    def record(_command: object = None) -> None:
        shown.append([each.text for each in device.status().conditions])

    def time_out_once(*arguments: Any, **options: Any) -> responses.Response:
        if len(shown) < 2:
            record()
        if len(shown) == 1:
            raise network_error("host", TimeoutError(), is_connected=True)
        return post(*arguments, **options)

    monkeypatch.setattr(claims.Claims, "post", time_out_once)
    plane.deliver("sensor")
    device.receive(record, wait_s=wait_s)
    assert shown == [[], expected, []]


def test_a_change_of_identity_ends_a_settlement_quietly(plane: Plane, device: Device):
    """Regression: the project's thread ended with a traceback, which pytest reports as an error."""
    plane.deliver("sensor")
    with suppress(IdentityChanged, HomeReplaced):  # The error depends on which thread notices the change first.
        device._workers.receiver.receive(
            lambda _: device._store.write("UPDATE device SET device = 'other'"),
            wait_s=0,
            stop=threading.Event(),
            in_threads=True,
        )
    assert plane.states("sensor") == ["pending"]


def test_a_download_that_a_gateway_keeps_timing_out_is_reported_within_its_lease(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    downloads = list[bytes]()
    monkeypatch.setattr(claims, "uptime_s", lambda: uptime_s() + 9 * len(downloads))

    def time_out(request: bytes) -> bytes | None:
        downloads.extend([request] if b'"only":["apollo"]' in request else [])
        response = forward(plane.url, request)
        return answer("504 X", b"<html>") if b'"envelope"' in response else response

    plane.deliver("sensor")
    with listening(between(plane.url, time_out)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        device.receive(print)
    assert (len(downloads), [each.code for each in device.status().conditions]) == (2, ["command_blocked"])


def test_a_settlement_is_repeated_while_another_process_receives(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: only the first process knew the settlement, so the next command waited for the lease to end."""
    monkeypatch.setattr("postseal.device.storage.home.LOCK_TIMEOUT_S", 0.0)
    plane.deliver("sensor")
    with listening(between(plane.url, lambda request: b"" if b"/settle" in request else None)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable):
            device.receive(print)
        with device._home.lock("receiving"), pytest.raises(Unreachable, match="still receiving"):
            device.receive(print)  # A refused settlement must not keep this process from waiting for the lock.
    set_url(device, plane.url)
    with device._home.lock("receiving"), pytest.raises(Unreachable, match="still receiving"):
        device.receive(print)
    assert plane.states("sensor") == ["delivered"]


def test_a_gateway_that_ends_long_polls_is_no_outage(plane: Plane, device: Device):
    """Regression: whenever the wait grew beyond the gateway's timeout, `status` said that the service may be down."""
    timeout = answer("504 X", b"<html>")
    with listening(
        between(plane.url, lambda request: timeout if re.search(rb'"wait":[1-9]', request) else None)
    ) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        for _ in range(2):
            assert device.receive(print, wait_s=4).claimed == 0
            assert device.status().conditions == []
        with pytest.raises(Unreachable, match="status 504"):  # The shortest wait has failed too.
            device.receive(print, wait_s=1)


@pytest.mark.parametrize("status", [503, 504])
def test_a_long_poll_that_a_gateway_abandons_takes_no_command(plane: Plane, device: Device, status: int):
    """The client repeats a request after 503. The device took the repeat for an empty claim, and kept its wait."""
    waits = list[int]()

    def time_out(request: bytes) -> bytes | None:
        if found := re.search(rb'"wait":([1-9]\d*)', request):
            waits.append(int(found[1]))
        if not found or len(waits) > 1:
            return None
        upstream.sendall(request)
        until(lambda: plane.query("SELECT 1 FROM claim_numbers WHERE tenant = %s") != [])
        return answer(f"{status} X", b"<html>")

    with (
        socket.create_connection(("127.0.0.1", urlsplit(plane.url).port)) as upstream,
        listening(between(plane.url, time_out)) as port,
    ):
        set_url(device, f"http://127.0.0.1:{port}")
        with suppress(Unreachable):
            device.receive(print, wait_s=30)
        assert device._workers.receiver._claims.max_wait_s < 20
        plane.deliver("sensor")
        assert b"claim_repeated" in read_request(upstream)
        assert device.receive(print).handled == 1
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)]


@pytest.mark.parametrize("repeater", ["device", "gateway"])
def test_a_long_poll_that_outlasts_its_wait_on_the_device_takes_no_command(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, repeater: str
):
    """Regression: the service's wait starts later, so the abandoned claim leased a command, which then stalled."""
    polls = list[bytes]()

    def cut(request: bytes) -> bytes | None:
        if polls or b'"wait":30' not in request:
            return None
        polls.append(request)
        upstream.sendall(request)
        until(lambda: plane.query("SELECT 1 FROM claim_numbers WHERE tenant = %s") != [])
        monkeypatch.setattr(claims, "uptime_s", lambda: uptime_s() + 30)
        return THROTTLED if repeater == "device" else None

    with (
        socket.create_connection(("127.0.0.1", urlsplit(plane.url).port)) as upstream,
        listening(between(plane.url, cut)) as port,
    ):
        set_url(device, f"http://127.0.0.1:{port}")
        device.receive(print, wait_s=30)
        plane.deliver("sensor")
        assert b"claim_repeated" in read_request(upstream)
        assert device.receive(print).handled == 1
    assert device._workers.receiver._claims.max_wait_s == (15 if repeater == "device" else 30)
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)]


@pytest.mark.parametrize("change", ["rotation", "enrolment"])
def test_an_abandoned_long_poll_takes_no_command_after_a_change_of_the_key(
    plane: Plane, home: Path, device: Device, change: str
):
    """Regression: the claims with the new key did not supersede the poll, so its command waited for a whole lease."""
    polls = list[bytes]()

    def keep_open(request: bytes) -> bytes | None:
        if polls or b'"wait":30' not in request:
            return None
        polls.append(request)
        upstream.sendall(request)
        until(lambda: plane.query("SELECT 1 FROM claim_numbers WHERE tenant = %s") != [])
        if change == "rotation":
            device.rotate_key()
        else:
            plane.enrol(home, "sensor", *PROJECTS, adds_key=True)
        return b""

    with (
        socket.create_connection(("127.0.0.1", urlsplit(plane.url).port), WAIT_LIMIT_S) as upstream,
        listening(between(plane.url, keep_open)) as port,
    ):
        set_url(device, f"http://127.0.0.1:{port}")
        device.receive(print, wait_s=30)
        plane.deliver("sensor")
        assert b"claim_repeated" in read_request(upstream)
        assert device.receive(print).handled == 1
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)]


def test_a_proxy_that_repeats_every_request_causes_no_rapid_polling(plane: Plane, device: Device):
    sent = list[bytes]()

    def repeat(request: bytes) -> bytes:
        sent.extend([request] if b"/claim" in request else [])
        return forward(plane.url, request) and forward(plane.url, request)

    with listening(between(plane.url, repeat)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.receive(print, wait_s=1).claimed == 0
    assert len(sent) <= 4  # The long poll and a claim that does not wait, each with its recovery.
    assert device._workers.receiver._claims.max_wait_s == claims.MAX_WAIT_S


def test_a_command_that_arrives_too_late_to_start_is_reported(plane: Plane, device: Device):
    """On a slow link the device released the command again and again, and reported nothing."""

    def end_lease(request: bytes) -> bytes:
        return re.sub(
            rb'(?<="leaseS":)[\d.]+',
            lambda found: b"0".ljust(len(found[0])),
            forward(plane.url, request.replace(b"gzip", b"none")),
        )

    [late] = plane.deliver("sensor")
    with listening(between(plane.url, end_lease)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.receive(print).deferred == 1
    [condition] = device.status().conditions
    assert (condition.code, f"{late.delivery} in apollo" in condition.text) == ("link_too_slow", True)
    set_url(device, plane.url)
    plane.make_due()
    assert (device.receive(print).handled, device.status().conditions) == (1, [])


def outlasting_lease(plane: Plane, meanwhile: Callable[[], object]) -> AbstractContextManager[int]:
    """Run a proxy through which commands arrive after their lease."""

    def outlast(request: bytes) -> bytes:
        response = forward(plane.url, request)
        if b'"envelope"' not in response:
            return response
        plane.make_due()
        meanwhile()
        return re.sub(rb'(?<="leaseS":)[\d.]+', lambda found: b"0".ljust(len(found[0])), response)

    return listening(between(plane.url, outlast))


@pytest.mark.parametrize(
    ("projects", "change", "expected"),
    [
        (["apollo"], "attempt = attempt", ["apollo"]),
        (["apollo"], "token = gen_random_uuid()", []),
        (["apollo", "zeus"], "expires_at = now()", ["zeus"]),
    ],
    ids=["unchanged", "claimed again", "one of two expired"],
)
@pytest.mark.usefixtures("shared_claim")
def test_a_command_that_arrives_after_its_lease_starts_if_the_lease_can_be_renewed(
    plane: Plane, device: Device, projects: list[str], change: str, expected: list[str]
):
    first, *_ = [plane.deliver("sensor", project=project)[0] for project in projects]
    update = f"""
        UPDATE queue q SET {change} FROM deliveries v
        WHERE q.tenant = %s AND (v.tenant, v.stream, v.delivery) = (q.tenant, q.stream, %s)"""  # noqa: S608
    handled = list[str]()

    def handle(command: Command) -> None:
        assert plane.query("SELECT attempt FROM queue WHERE tenant = %s AND due_at > now()") == [(1,)]
        handled.append(command.project)

    with outlasting_lease(plane, lambda: plane.query(update, first.delivery)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        device.receive(handle)
    assert (handled, plane.states("sensor").count("delivered")) == (expected, len(expected))
    assert device.status().conditions == []


def test_a_command_that_is_replaced_in_the_last_seconds_of_its_lease_does_not_start(plane: Plane, device: Device):
    """Regression: the renewal listed the lease without restarting it, and the device assumed a new lease."""
    replace = "UPDATE queue SET expires_at = 'epoch', due_at = now() + interval '1 hour' WHERE tenant = %s"
    plane.deliver("sensor")
    with outlasting_lease(plane, lambda: plane.query(replace)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.receive(print) == receive.ReceiveReport(deferred=1)


@pytest.mark.parametrize(
    ("waited_s", "frozen_s", "expires_in_s", "expected"),
    [(0, 35, 25, 0), (0, 35, 3600, 1), (0, 300, 3600, 0), (30, 0, 25, 1)],
    ids=["expired", "not expired", "lease lost", "only a long poll"],
)
def test_time_in_which_the_device_is_suspended_during_a_claim_counts(
    plane: Plane,
    device: Device,
    monkeypatch: pytest.MonkeyPatch,
    *,
    waited_s: int,
    frozen_s: int,
    expires_in_s: int,
    expected: int,
):
    """The expiry and the lease counted from when the device read the response."""
    read_clock, parse_date = time.clock_gettime, responses._date_ms

    def suspend(request: bytes) -> bytes:
        response = forward(plane.url, request)
        if b'"envelope"' in response:
            monkeypatch.setattr(responses, "_date_ms", lambda text: (parse_date(text) or 0) + waited_s * 1_000)
            monkeypatch.setattr(time, "clock_gettime", lambda clock: read_clock(clock) + waited_s + frozen_s)
            if frozen_s > Settings().lease_s:
                plane.query("UPDATE queue SET token = gen_random_uuid() WHERE tenant = %s")
        return response

    plane.deliver("sensor", expires_in_s=expires_in_s)
    with listening(between(plane.url, suspend)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.receive(print) == receive.ReceiveReport(handled=expected, deferred=1 - expected)


@pytest.mark.parametrize("has_expired", [False, True])
def test_the_service_decides_on_an_expiry_if_the_date_of_a_long_poll_is_behind(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, has_expired: bool
):
    """Regression: a backward step of `Date` looked like a late response, so the device released a live command."""
    read_clock, has_waited = time.clock_gettime, threading.Event()

    def wait(request: bytes) -> bytes:
        response = forward(plane.url, request)
        if b'"envelope"' in response and not has_waited.is_set():
            has_waited.set()
            monkeypatch.setattr(time, "clock_gettime", lambda clock: read_clock(clock) + 30)
            if has_expired:
                plane.query("UPDATE queue SET expires_at = now() WHERE tenant = %s")
        return response

    plane.deliver("sensor", expires_in_s=25)
    with listening(between(plane.url, wait)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.receive(print, wait_s=30).handled == (not has_expired)
    assert device.status().conditions == []


def test_a_suspension_during_the_first_request_hides_no_later_one(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the late first response set the offset of `Date` too low, so an expired command ran."""
    read_clock, parse_date, frozen_s = time.clock_gettime, responses._date_ms, 0

    def suspend(request: bytes) -> bytes:
        nonlocal frozen_s
        response, earlier_s = forward(plane.url, request), frozen_s
        monkeypatch.setattr(responses, "_date_ms", lambda text: (parse_date(text) or 0) + earlier_s * 1_000)
        frozen_s += 30 if b"/v1/keyset" in request or b'"envelope"' in response else 0
        return response

    plane.deliver("sensor", expires_in_s=25)
    monkeypatch.setattr(time, "clock_gettime", lambda clock: read_clock(clock) + frozen_s)
    with listening(between(plane.url, suspend)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.receive(print).handled == 0


def test_a_signing_key_that_is_revoked_during_a_slow_download_is_not_trusted(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    def revoke() -> None:
        [old], seed = device.status().identity.trusted, ed25519.generate()
        write_key(plane.signing, plane.tenant, seed)
        plane.operate(keys.revoke_key, KeyName(old))
        plane.operate(lambda operator, _: operator.transact(signing_keys.add, ed25519.public_key(seed)), Request())

    monkeypatch.setattr(trust, "KEYSET_MAX_AGE_S", 0.0)
    plane.deliver("sensor")
    with outlasting_lease(plane, revoke) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.receive(print).handled == 0
    assert [condition.code for condition in device.status().conditions] == ["signing_keys_replaced"]


def test_a_command_that_expires_while_the_signing_keys_are_fetched_does_not_start(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    def delay(request: bytes) -> bytes:
        if b"/v1/keyset" in request:
            monkeypatch.setattr(dispatch, "uptime_s", lambda: uptime_s() + 25)
        return forward(plane.url, request)

    device.receive(print)
    device._store.write("UPDATE device SET trusted = '{}'")  # The command's key is then unknown.
    monkeypatch.setattr(trust, "KEYSET_RETRY_S", 0.0)
    plane.deliver("sensor", expires_in_s=25)
    with listening(between(plane.url, delay)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.receive(print) == receive.ReceiveReport(deferred=1)


def test_an_outage_lets_no_other_receiver_in_while_a_handler_runs(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(receive, "BUSY_POLL_S", 0.02)
    may_return = threading.Event()

    def handle(_command: Command) -> None:
        set_url(device, "http://127.0.0.1:1")
        may_return.wait(60)

    plane.deliver("sensor")
    with device.connected(handle):
        try:
            until(lambda: device._home.conditions.get("receiving") is not None)
            with pytest.raises(Unreachable), device._home.lock("receiving", timeout_s=0):
                pass
            set_url(device, plane.url)
        finally:
            may_return.set()
        until(lambda: plane.states("sensor") == ["delivered"])


def test_a_stop_during_the_pause_after_a_lost_claim_releases_the_command(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(claims, "STOP_WAIT_S", WAIT_LIMIT_S)
    monkeypatch.setattr(background, "pause_after", pause := Mock(return_value=600))

    def lose(request: bytes) -> bytes:
        response = forward(plane.url, request)
        return UNAVAILABLE if b'"envelope"' in response else response

    plane.deliver("sensor")
    with listening(between(plane.url, lose)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with device.connected(print):
            until(lambda: pause.called)
    assert plane.query("SELECT stage, attempt_limit FROM queue WHERE tenant = %s") == [("fresh", 9)]
