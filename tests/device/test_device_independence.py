"""A project whose command or upload is stuck delays no other project's commands."""

import base64
import itertools
import json
import os
import re
import select
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from hostile import between, forward, listening, read_request
from plane import NewThreads, Opened, Plane, run_program, send, set_url
from several_projects import FORBIDDEN, PROJECTS, projects_in

from postseal.delivery.destinations import DestinationChange, change_destination
from postseal.device import Command, Device, Unreachable, background, client
from postseal.device.network import http
from postseal.device.receiving import claims, receive, settlements
from postseal.device.receiving.claims import Claims
from postseal.device.sending import sender, sync
from postseal.device.storage.locks import FileLock
from postseal.device.system import uptime_s
from until import WAIT_LIMIT_S, until


def is_blocked(device: Device) -> bool:
    return any(condition.code == "command_blocked" for condition in device.status().conditions)


@pytest.mark.parametrize("is_unordered", [False, True])
def test_a_hanging_handler_holds_up_only_its_project(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, is_unordered: bool
):
    monkeypatch.setattr(receive, "BUSY_POLL_S", 0.02)
    plane.operate(change_destination, DestinationChange("apollo", "sensor", unordered=is_unordered))
    may_return, started = threading.Event(), list[tuple[str, int]]()

    def handle(command: Command) -> None:
        started.append((command.project, command.sequence))
        if command.project == "apollo":
            may_return.wait(60)

    plane.deliver("sensor")
    with device.connected(handle):
        try:
            until(lambda: started != [])
            plane.deliver("sensor")
            plane.make_due()  # The lease of the running command ends.
            plane.deliver("sensor", 2, project="zeus")
            until(lambda: plane.states("sensor").count("delivered") == plane.cursor("sensor", "zeus")[0] == 2)
            assert started == [("apollo", 1), ("zeus", 1), ("zeus", 2)]
            assert plane.query("SELECT attempt FROM queue WHERE tenant = %s ORDER BY sequence") == [(1,), (0,)]
            assert (len(list(device._home.root.glob("handling.*"))), device.status().conditions) == (1, [])
        finally:
            may_return.set()
        until(lambda: plane.states("sensor") == ["delivered"] * 4)
    assert started[3:] == [("apollo", 2)]


@pytest.mark.parametrize("hangs", [False, True])
def test_commands_that_ran_during_a_crash_take_turns(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, hangs: bool
):
    """One command killed the process at every attempt, so a slower command of another project never finished."""
    monkeypatch.setattr(receive, "BUSY_POLL_S", 0.02)
    for project in ("apollo", "zeus"):
        plane.deliver("sensor", project=project)
    code = """
import itertools
import threading
both = threading.Barrier(2, lambda: os._exit(9))
with Device(home).connected(lambda _: both.wait()):
    time.sleep(60)"""
    run_program(home, code, exit_code=9)
    plane.make_due()
    may_return, started = threading.Event(), list[str]()

    def handle(command: Command) -> None:
        started.append(command.project)
        if command.project != "mars":
            may_return.wait(60)

    with device.connected(handle):
        try:
            until(lambda: started != [])
            plane.deliver("sensor", project="mars")
            until(lambda: "delivered" in plane.states("sensor"))
            assert started[1:] == ["mars"]
            assert plane.query("SELECT attempt FROM queue WHERE tenant = %s ORDER BY attempt") == [(1,), (2,)]
            if hangs:
                handlers = device._workers.receiver._call
                handlers.busy_since_s = handlers.threads[started[0]] = uptime_s() - 61
                until(lambda: len(started) == 3)
        finally:
            may_return.set()
        until(lambda: plane.states("sensor") == ["delivered"] * 3)
    assert device.status().conditions == []


def test_a_project_whose_crashed_command_has_ended_does_not_wait_for_another(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: for two hours after the crash, the project's commands waited for each slow handler."""
    monkeypatch.setattr(receive, "BUSY_POLL_S", 0.02)
    plane.deliver("sensor", project="zeus")
    with pytest.raises(SystemExit):
        device.receive(Mock(side_effect=SystemExit))
    assert "waits until other projects' handlers" in device.status().conditions[0].advice
    plane.query("UPDATE queue SET attempt_limit = 1 WHERE tenant = %s")
    plane.make_due()
    [crash] = home.glob("condition.command *")
    os.utime(crash, (crashed_s := time.time() - 2 * 60, crashed_s))
    device.receive(print)
    assert (plane.states("sensor"), device.status().conditions) == (["dead"], [])
    has_started, may_return = threading.Event(), threading.Event()

    def handle(command: Command) -> None:
        if command.project == "apollo":
            has_started.set()
            may_return.wait(60)

    plane.deliver("sensor")
    with device.connected(handle):
        try:
            until(has_started.is_set)
            plane.deliver("sensor", project="zeus")
            until(lambda: "delivered" in plane.states("sensor"))
        finally:
            may_return.set()


@pytest.mark.parametrize("code", ["handler_died", "command_blocked"])
def test_a_command_stays_in_the_status_while_the_service_delays_its_retry(
    plane: Plane, home: Path, device: Device, opened: Opened, code: str
):
    """Regression: after its tenth lease, a blocked command held up its project for an hour without a condition."""

    def refuse(request: bytes) -> bytes:
        response = forward(plane.url, request)
        return FORBIDDEN if code == "command_blocked" and b'"envelope"' in response else response

    plane.deliver("sensor")
    plane.query("UPDATE queue SET attempt = 9, attempt_limit = 20 WHERE tenant = %s")
    with listening(between(plane.url, refuse)) as port, suppress(SystemExit):
        set_url(device, f"http://127.0.0.1:{port}")
        device.receive(Mock(side_effect=SystemExit))
    set_url(device, plane.url)
    plane.make_due()
    for age_s, codes in ((3_600, [code]), (3 * 3_600, [])):
        for file in home.glob("condition.command*"):
            os.utime(file, (failed_s := time.time() - age_s, failed_s))
        assert opened(home).receive(print).claimed == 0
        assert [each.code for each in device.status().conditions] == codes


def test_a_hanging_handler_does_not_hold_up_a_left_project(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """A restored service serves the project again. The device made no claim while all its own projects were busy."""
    monkeypatch.setattr(receive, "BUSY_POLL_S", 0.02)
    send(device, 1, project="zeus")
    device.sync()
    device._store.write("UPDATE streams SET open = 0 WHERE project <> 'apollo'")
    may_return, started = threading.Event(), list[str]()

    def handle(command: Command) -> None:
        started.append(command.project)
        if command.project == "apollo":
            may_return.wait()

    plane.deliver("sensor")
    with device.connected(handle):
        try:
            until(lambda: started != [])
            plane.deliver("sensor", project="zeus")
            until(lambda: started == ["apollo", "zeus"])
        finally:
            may_return.set()


@pytest.mark.parametrize("is_connected", [False, True])
def test_a_command_that_a_firewall_refuses_holds_up_only_its_project(
    plane: Plane, home: Path, device: Device, opened: Opened, monkeypatch: pytest.MonkeyPatch, is_connected: bool
):
    monkeypatch.setattr(receive, "BUSY_POLL_S", 0.02)
    monkeypatch.setattr(background, "MAX_WAIT_S", 0)  # The proxy would wait for the end of an abandoned long poll.
    [stuck], handled = plane.deliver("sensor"), list[Command]()
    plane.deliver("sensor", 2, project="zeus")
    [[signature]] = plane.query("SELECT signature FROM payloads WHERE tenant = %s AND delivery = %s", stuck.delivery)

    def refuse(request: bytes) -> bytes:
        response = forward(plane.url, request)
        return FORBIDDEN if base64.b64encode(signature) in response else response

    with listening(between(plane.url, refuse)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        if is_connected:
            with device.connected(handled.append):
                until(lambda: plane.states("sensor").count("delivered") == 2 and is_blocked(device))
        else:
            device.receive(handled.append)
        assert [command.project for command in handled] == ["zeus"] * 2
        assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)] * 2
        assert opened(home).receive(print).claimed == 0
    [condition] = device.status().conditions
    assert (condition.code, f"{stuck.delivery} in apollo" in condition.text) == ("command_blocked", True)
    set_url(device, plane.url)
    plane.make_due()
    assert (opened(home).receive(print).handled, device.status().conditions) == (1, [])


def test_a_claim_for_several_projects_times_out_early(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr(receive, "SHARED_TIMEOUT_S", 0.05)
    may_end, waits = threading.Event(), list[int]()

    def hang(request: bytes) -> bytes | None:
        if found := re.search(rb'"wait":(\d+)', request):
            waits.append(int(found[1]))
            may_end.wait(60)
        return b"" if found else None

    with listening(between(plane.url, hang)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        try:
            with device.connected(print):
                until(lambda: len(waits) > 1)
        finally:
            may_end.set()
    assert waits[0] <= receive.SHARED_WAIT_S


@pytest.mark.parametrize("is_connected", [False, True])
def test_several_projects_get_commands_over_a_link_with_high_latency(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, is_connected: bool
):
    """Regression: every claim of a connected device timed out, because each request took over SHARED_TIMEOUT_S."""
    monkeypatch.setattr(receive, "SHARED_TIMEOUT_S", 0.1)
    monkeypatch.setattr(background, "MAX_WAIT_S", 0)
    handled = list[Command]()

    def delay(connection: socket.socket) -> None:
        # Like a proxy, this drops a request whose client has hung up.
        if (request := read_request(connection)) and not select.select([connection], [], [], 0.3)[0]:
            connection.sendall(forward(plane.url, request))

    for project in ("apollo", "zeus"):
        plane.deliver("sensor", project=project)
    with listening(delay) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        if is_connected:
            with device.connected(handled.append):
                until(lambda: plane.states("sensor") == ["delivered"] * 2)
        else:
            device.receive(handled.append)
    assert sorted(command.project for command in handled) == ["apollo", "zeus"]
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)] * 2


@pytest.mark.parametrize("ending", ["arrives", "arrives late", "breaks off", "shutdown"])
def test_a_download_that_hangs_holds_up_only_its_project(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, ending: str
):
    """After a lost claim, the other projects also waited for the timeout of its repeat."""
    caplog.set_level("INFO", "postseal.device")
    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr(background, "MAX_WAIT_S", 0)
    for name in ("BUSY_POLL_S", "DOWNLOAD_POLL_S"):
        monkeypatch.setattr(receive, name, 0.02)
    may_end, responses, handled = threading.Event(), list[bytes](), list[str]()

    def hang(request: bytes) -> bytes:
        response = forward(plane.url, request)
        if b'"envelope"' in response and b"apollo" in response:
            responses.append(response)
            if len(responses) == 1:
                return b""
            may_end.wait(600)
            if ending == "arrives late":
                return re.sub(rb'(?<="leaseS":)[\d.]+', lambda found: b"0".ljust(len(found[0])), response)
            return b"" if ending == "breaks off" else response
        return response

    plane.deliver("sensor")
    with listening(between(plane.url, hang)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        try:
            with device.connected(lambda command: handled.append(command.project)):
                until(lambda: len(responses) == 2)
                plane.deliver("sensor", 2, project="zeus")
                until(lambda: plane.states("sensor").count("delivered") == 2)
                if ending != "shutdown":
                    may_end.set()
                    until(lambda: "pending" not in plane.states("sensor") or is_blocked(device))
        finally:
            may_end.set()
    assert handled == ["zeus", "zeus"] + ["apollo"] * ending.startswith("arrives")
    assert plane.query("SELECT DISTINCT attempt FROM settlements WHERE tenant = %s") == [(1,)]
    codes = {"breaks off": ["command_blocked"], "shutdown": ["unreachable"]}.get(ending, [])
    assert [each.code for each in device.status().conditions] == codes
    assert "receiving works again" not in caplog.messages


@pytest.fixture
def brisk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a connected device poll and retry almost without pauses."""
    monkeypatch.setattr(background, "MAX_WAIT_S", 0)
    monkeypatch.setattr(http, "THROTTLED_REPEATS", 0)
    monkeypatch.setattr(claims, "DOWNLOAD_TRIES", 1)
    for module, name in [(background, "POLL_S"), (receive, "BUSY_POLL_S"), (receive, "RETRY_PAUSE_S")]:
        monkeypatch.setattr(module, name, 0.02)


@pytest.mark.usefixtures("brisk")
def test_a_settlement_that_hangs_delays_neither_other_projects_nor_the_shutdown(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.1)
    hangs, may_end = threading.Event(), threading.Event()

    def hang(request: bytes) -> None:
        if b"/settle" in request and b"apollo" in request:
            hangs.set()
            may_end.wait(600)

    plane.deliver("sensor")
    with listening(between(plane.url, hang)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        try:
            with device.connected(print):
                assert hangs.wait(60)
                plane.deliver("sensor", 2, project="zeus")
                until(lambda: plane.states("sensor").count("delivered") == 2)
        finally:
            may_end.set()


@pytest.mark.usefixtures("brisk", "shared_claim")
def test_all_projects_that_finish_during_a_claim_join_the_next_one(plane: Plane, device: Device):
    """Regression: each claim added one of them, so the last project waited for a round trip per project."""
    may_return, skipped = threading.Event(), list[list[str]]()

    def delay(request: bytes) -> None:
        if found := re.search(rb'"skip":(\[.*?\])', request):
            skipped.append(json.loads(found[1]))
            if len(skipped) == 2:
                may_return.set()
                until(lambda: device._workers.receiver._call.ended.qsize() == 3)

    for project in PROJECTS[:3]:
        plane.deliver("sensor", project=project)
    with listening(between(plane.url, delay)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with device.connected(lambda _command: may_return.wait(60) and None):
            until(lambda: len(skipped) > 2)
    assert skipped[:3] == [[], [*PROJECTS[:3]], []]


def test_a_single_receive_serves_other_projects_after_a_lost_settlement(plane: Plane, device: Device):
    lost = list[bytes]()

    def lose(request: bytes) -> bytes | None:
        return lost.append(request) or b"" if b"/settle" in request and b"apollo" in request else None

    plane.deliver("sensor")
    plane.deliver("sensor", 3, project="zeus")
    with listening(between(plane.url, lose)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable, match="cannot be settled"):
            device.receive(print)
    assert (plane.states("sensor").count("delivered"), plane.cursor("sensor", "zeus"), len(lost)) == (3, (3, 3), 1)


@pytest.fixture
def hanging_settlement(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, brisk: None
) -> Iterator[SimpleNamespace]:
    """Holds apollo's settlements until `may_end` is set, and then responds with `response`."""
    monkeypatch.setattr(settlements, "SLOW_SETTLEMENT_S", 0.0)
    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 3_600.0)
    state = SimpleNamespace(hangs=threading.Event(), may_end=threading.Event(), response=None)

    def hang(request: bytes) -> bytes | None:
        if b"/settle" not in request or b"apollo" not in request:
            return None
        state.hangs.set()
        state.may_end.wait(600)
        return state.response

    plane.deliver("sensor", 2)
    with listening(between(plane.url, hang)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        yield state
        state.may_end.set()


@pytest.mark.usefixtures("late_results")
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_single_receive_serves_other_projects_while_a_settlement_hangs(
    plane: Plane, device: Device, hanging_settlement: SimpleNamespace, *, is_lost: bool
):
    hanging_settlement.response, handled = b"" if is_lost else None, list[tuple[str, threading.Thread]]()

    def serve_zeus() -> None:
        try:
            assert hanging_settlement.hangs.wait(WAIT_LIMIT_S)
            plane.deliver("sensor", 2, project="zeus")
            until(lambda: len(plane.retained("sensor", "zeus")) == 2)
        finally:
            hanging_settlement.may_end.set()

    with ThreadPoolExecutor() as pool:
        served = pool.submit(serve_zeus)
        with pytest.raises(Unreachable, match="cannot be settled") if is_lost else nullcontext():
            device.receive(lambda command: handled.append((command.project, threading.current_thread())))
        served.result()
    projects = ["apollo", "zeus", "zeus", *([] if is_lost else ["apollo"])]
    assert handled == [(project, threading.current_thread()) for project in projects]
    assert [each.subject for each in device.status().conditions] == ["settling in apollo"] * is_lost


@pytest.mark.usefixtures("late_results")
def test_a_settlement_that_outlasts_an_interrupted_receive_holds_up_only_its_project(
    plane: Plane, device: Device, hanging_settlement: SimpleNamespace
):
    def interrupt_in_zeus(command: Command) -> None:
        if command.project == "zeus":
            raise KeyboardInterrupt
        plane.deliver("sensor", project="zeus")

    with pytest.raises(KeyboardInterrupt):
        device.receive(interrupt_in_zeus)
    plane.deliver("sensor", project="mars")
    assert device.receive(lambda _: hanging_settlement.may_end.set()).handled == 2
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)] * 3


@pytest.mark.usefixtures("late_results")
def test_a_block_that_abandons_a_settlement_says_so(
    plane: Plane, device: Device, hanging_settlement: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.0)
    with device.connected(print):
        assert hanging_settlement.hangs.wait(WAIT_LIMIT_S)
    assert "settling in apollo" in [each.subject for each in device.status().conditions]
    hanging_settlement.may_end.set()
    device.receive(print)
    assert plane.states("sensor") == ["delivered"] * 2
    assert "settling in apollo" not in [each.subject for each in device.status().conditions]


def test_a_block_that_abandons_a_later_claim_says_so(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.0)
    has_run, hangs, may_end = threading.Event(), threading.Event(), threading.Event()

    def hang(request: bytes) -> None:
        if b"/claim" in request and has_run.is_set() and not hangs.is_set():
            hangs.set()
            may_end.wait(600)

    plane.deliver("sensor")
    with listening(between(plane.url, hang)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with device.connected(lambda _: has_run.set()):
            assert hangs.wait(WAIT_LIMIT_S)
        may_end.set()
    assert "claiming" in [each.subject for each in device.status().conditions]


def test_a_block_that_loses_the_race_for_the_lock_reports_no_fault(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.5)
    plane.deliver("sensor")
    is_handling, may_return = threading.Event(), threading.Event()

    def handle(_command: Command) -> None:
        is_handling.set()
        may_return.wait(600)

    with device.connected(handle):
        assert is_handling.wait(WAIT_LIMIT_S)
        with monkeypatch.context() as patched:
            patched.setattr(type(device._home), "is_locked", lambda *_: False)  # As if both blocks started together.
            with device.connected(handle):
                pass
        may_return.set()
        assert "claiming" not in [each.subject for each in device.status().conditions]


def test_a_receive_that_is_stopped_during_an_upload_says_so(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    hangs, may_end = threading.Event(), threading.Event()

    def hang(request: bytes) -> None:
        if b"POST /v1/envelopes" in request:
            hangs.set()
            may_end.wait(600)

    def interrupt(*_arguments: object, **_options: object) -> None:
        hangs.wait(WAIT_LIMIT_S)
        raise KeyboardInterrupt

    monkeypatch.setattr(Device, "_receive_until", interrupt)
    plane.deliver("sensor")
    with listening(between(plane.url, hang)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(KeyboardInterrupt):
            device.receive(print)
        may_end.set()
    assert [(each.subject, each.code) for each in device.status().conditions] == [("sending", "interrupted")]


def delay_settlement(request: bytes, project: bytes) -> None:
    """Give a device that wrongly does not wait for the project's settlement the time to go on."""
    if b"/settle" in request and project in request:
        time.sleep(0.5)


def test_a_crashed_project_runs_after_a_slow_settlement(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: another crash lost the settlement, and a healthy project's command lost an attempt."""
    monkeypatch.setattr(settlements, "SLOW_SETTLEMENT_S", 0.0)
    monkeypatch.setattr("postseal.device.receiving.watcher.Watcher.crashed_projects", property(lambda _: {"zeus"}))
    plane.deliver("sensor")
    plane.deliver("sensor", project="zeus")
    settled = dict[str, int]()
    with listening(between(plane.url, lambda request: delay_settlement(request, b"apollo"))) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        device.receive(lambda command: settled.update({command.project: plane.states("sensor").count("delivered")}))
    assert settled == {"apollo": 0, "zeus": 1}


def test_a_command_that_arrives_during_the_upload_is_settled_before_the_return(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(settlements, "SLOW_SETTLEMENT_S", 0.0)
    monkeypatch.setattr("postseal.device.client.UPLOAD_POLL_S", 0.01)
    monkeypatch.setattr(receive, "BUSY_POLL_S", 0.01)
    zeus_ran, uploads = threading.Event(), itertools.count()

    def intercept(request: bytes) -> None:
        if b"POST /v1/envelopes" in request and not next(uploads):
            plane.deliver("sensor", project="zeus")
            zeus_ran.wait(WAIT_LIMIT_S)
        delay_settlement(request, b"zeus")

    plane.deliver("sensor")
    with listening(between(plane.url, intercept)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        device.receive(lambda command: zeus_ran.set() if command.project == "zeus" else None)
        assert plane.states("sensor") == ["delivered"] * 2


def test_claims_wait_for_a_settlement_that_a_gateway_keeps_refusing(device: Device):
    """They would use up the requests that a rate limit admits."""
    receiver, thread = device._workers.receiver, Mock(is_alive=Mock(side_effect=[True, True, False]))
    receiver._settlements.wait_for(thread, 0)
    assert thread.join.call_count == 1
    receiver._settlements.spare.failed_s = time.monotonic()
    receiver._settlements.wait_for(thread, 0)
    assert thread.join.call_count == 3


def test_only_a_limited_number_of_projects_send_at_once(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Each job has a connection, and a process may have fewer descriptors than a device has projects."""
    monkeypatch.setattr(sync, "MAX_JOBS", 2)
    monkeypatch.setattr(sync, "POLL_S", 0.001)
    with listening(between(plane.url, lambda _request: time.sleep(0.05))) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        device.sync()
    assert len(device._workers.syncer._idle) <= 2


@pytest.mark.parametrize("is_renewal_lost", [False, True])
def test_a_download_that_breaks_off_holds_up_only_its_project(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, *, is_renewal_lost: bool
):
    """The recovery needs a running lease: either the renewed one, or the first."""

    def break_off(request: bytes) -> bytes:
        if is_renewal_lost and b'"renew"' in request:
            return b""
        response = forward(plane.url, request)
        if b'"envelope"' not in response or b"apollo" not in response:
            return response
        if not is_renewal_lost:
            plane.make_due()
        return response[:-1]

    monkeypatch.setattr("postseal.device.network.http.SLOW_BODY_S", 0.0)
    [slow] = plane.deliver("sensor")
    with listening(between(plane.url, break_off)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.receive(print).handled == 0
        plane.deliver("sensor", project="zeus")
        assert device.receive(print).handled == 1
    [condition] = device.status().conditions
    assert (condition.code, f"{slow.delivery} in apollo" in condition.text) == ("link_too_slow", True)
    assert "faster link" in condition.advice


@pytest.mark.parametrize("projects", [PROJECTS[:1], PROJECTS], ids=["one project", "several"])
def test_a_failed_download_pauses_its_project_for_at_most_a_lease(
    plane: Plane, tmp_path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, projects: tuple[str, ...]
):
    """The pause grew with the download's duration, so commands waited for minutes on a link that had recovered."""
    monkeypatch.setattr(http, "SLOW_UPKEEP_S", 0.0)
    monkeypatch.setattr(http, "UPKEEP_PAUSE_S", 1e6)
    monkeypatch.setattr(background, "MAX_WAIT_S", 0)
    plane.enrol(tmp_path / "other", "other", *projects)
    device = opened(tmp_path / "other")

    def lose(request: bytes) -> bytes:
        return b"" if b'"envelope"' in (response := forward(plane.url, request)) else response

    plane.deliver("other")
    with listening(between(plane.url, lose)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with device.connected(print):
            until(lambda: is_blocked(device))
    receiver, has_others = device._workers.receiver, len(projects) > 1
    until_s = receiver._downloads._skipped_until_s.get("apollo", 0)
    assert until_s <= time.monotonic() + receiver._claims.lease_s * has_others
    [advice] = [each.advice for each in device.status().conditions if each.code == "command_blocked"]
    assert advice.startswith("The device retries automatically. If this persists, look for")
    assert ("pauses the project" in advice) == has_others


def test_receive_does_not_wait_for_the_upload_of_another_project(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.device.network.http.RESPONSE_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr(sync, "ROUND_S", 0.0)
    monkeypatch.setattr(sender, "LATER_EVENTS_S", 0.0)
    monkeypatch.setattr(sync, "POLL_S", 0.02)
    may_end, timeouts = threading.Event(), list[bytes]()

    def hang(request: bytes) -> bytes | None:
        if "apollo" not in projects_in(request):
            return None
        if not may_end.wait(20):
            timeouts.append(request)
        return b""

    send(device, 1, project="apollo")
    device._home.conditions.report("sending", "unreachable", "an earlier sync of apollo timed out")
    plane.deliver("sensor", project="zeus")
    with listening(between(plane.url, hang)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        try:
            assert device.receive(print).handled == 1
        finally:
            may_end.set()
    assert (timeouts, plane.cursor("sensor", "zeus")) == ([], (1, 1))
    assert [condition.subject for condition in device.status().conditions] == ["sending"]


@pytest.fixture
def hanging_upload(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch) -> Iterator[SimpleNamespace]:
    """Give apollo a command, and hold back its uploads until `may_end` is set. Meanwhile, zeus gets a command."""
    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr(client, "UPLOAD_POLL_S", 0.02)
    upload = SimpleNamespace(may_end=threading.Event(), has_started=False, has_ended=False, lost_claims=0)

    def deliver_after_losses() -> None:
        """A slow claim from before the upload could take an earlier command. The call would then end with a loss."""
        if not upload.lost_claims:
            plane.deliver("sensor", project="zeus")

    def hang(request: bytes) -> bytes | None:
        if upload.has_started and upload.lost_claims and b"/claim" in request:
            upload.lost_claims -= 1
            deliver_after_losses()
            return b""
        if "apollo" in projects_in(request) and not upload.has_started:
            deliver_after_losses()
            upload.has_started = True
            upload.may_end.wait(WAIT_LIMIT_S)
            upload.has_ended = True
        return None

    plane.deliver("sensor")
    with listening(between(plane.url, hang)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        yield upload
        upload.may_end.set()


@pytest.mark.parametrize("lost_claims", [0, 3])
def test_receive_serves_other_projects_during_an_upload(
    plane: Plane, device: Device, hanging_upload: SimpleNamespace, lost_claims: int
):
    """Regression: no command ran until the upload of a result, and of the backlog before it, had ended."""
    hanging_upload.lost_claims, handled = lost_claims, list[tuple[str, threading.Thread]]()

    def release() -> None:
        until(lambda: plane.cursor("sensor", "zeus") == (1, 1))
        hanging_upload.may_end.set()

    with ThreadPoolExecutor() as pool:
        released = pool.submit(release)
        report = device.receive(lambda command: handled.append((command.project, threading.current_thread())))
    assert handled == [(project, threading.current_thread()) for project in ("apollo", "zeus")]
    released.result()
    assert (report.handled, plane.cursor("sensor"), device.status().conditions) == (2, (1, 1), [])


def test_receive_uploads_the_result_of_a_command_that_outlasts_the_upload(
    plane: Plane, device: Device, hanging_upload: SimpleNamespace
):
    def handle(command: Command) -> None:
        if command.project == "zeus":
            hanging_upload.may_end.set()
            until(lambda: not FileLock(device._home.root / "syncing").is_held())

    assert (device.receive(handle).handled, plane.cursor("sensor", "zeus")) == (2, (1, 1))


def test_receive_counts_and_uploads_a_command_whose_settlement_fails_during_the_upload(
    plane: Plane, device: Device, hanging_upload: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
):
    def handle(command: Command) -> None:
        if command.project == "zeus":
            hanging_upload.may_end.set()
            until(lambda: not FileLock(device._home.root / "syncing").is_held())
            monkeypatch.setattr(
                "postseal.device.receiving.receive.Receiver._settle", Mock(side_effect=Unreachable("an outage"))
            )

    assert (device.receive(handle).handled, plane.cursor("sensor", "zeus")) == (2, (1, 1))


def test_receive_gives_up_a_lost_claim_once_its_upload_has_ended(
    device: Device, hanging_upload: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
):
    """Regression: it tried to recover that claim for two minutes, and then reported a fault."""
    claim = Claims.claim

    def lose(claims: Claims, projects: dict[str, list[str]], wait_s: int) -> object:
        if device._workers.receiver._call.upload:  # Only the first round of claims has this function.
            return claim(claims, projects, wait_s)
        hanging_upload.may_end.set()
        until(claims.stop.is_set)
        raise Unreachable("a timeout")

    monkeypatch.setattr(Claims, "claim", lose)
    assert (device.receive(lambda _: None).handled, device.status().conditions) == (1, [])


def test_an_interrupted_receive_ends_its_upload(
    device: Device, hanging_upload: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", WAIT_LIMIT_S)
    with pytest.raises(KeyboardInterrupt):
        device.receive(Mock(side_effect=[None, KeyboardInterrupt]))
    assert (hanging_upload.has_ended, FileLock(device._home.root / "syncing").is_held()) == (False, False)


def test_a_connection_can_be_entered_again(plane: Plane, device: Device, new_threads: NewThreads):
    connection = device.connected()
    with connection, connection:
        send(device, 1, project="apollo")
    with connection:
        send(device, 2, project="apollo")
        until(lambda: plane.cursor("sensor") == (2, 2))
    assert not new_threads()
