"""A stuck project or an optional request delays no other project's events, and the status names every cause."""

import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from hostile import answer, between, listening, problem
from plane import Opened, Plane, send, set_url
from several_projects import FORBIDDEN, PROJECTS, projects_in

from postseal.device import Command, Device, Unreachable, background, workers
from postseal.device.identity import read_identity
from postseal.device.sending import batches, sender, sync
from postseal.device.storage.home import GIVE_WAY_S
from postseal.device.storage.locks import FileLock
from until import until

UNAVAILABLE = answer("503 X", problem("unavailable", retryable=True))


@pytest.mark.parametrize("path", ["report", "credential", "keys", "kinds"])
def test_hanging_upkeep_delays_neither_events_nor_commands(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, path: str
):
    monkeypatch.setattr("postseal.device.network.http.RESPONSE_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.1)
    monkeypatch.setattr(background, "MAX_WAIT_S", 0)
    monkeypatch.setattr(sync, "KINDS_INTERVAL_S", 0.0)
    monkeypatch.setattr("postseal.device.report.REPORT_INTERVAL_S", 0.0)
    device.send("acme.unknown", {}, project="zeus")
    device.sync()
    device._store.write("UPDATE device SET credential_renews_ms = 0, rotating = ?", device._keys.generate().keyid)
    hangs, may_end, handled = threading.Event(), threading.Event(), list[Command]()

    def hang(request: bytes) -> None:
        if f"/v1/device/{path}".encode() in request:
            hangs.set()
            may_end.wait(600)

    plane.deliver("sensor")
    with listening(between(plane.url, hang)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        try:
            with device.connected(handled.append):
                assert hangs.wait(60)
                send(device, 1, project="hermes")
                until(lambda: plane.cursor("sensor", "hermes") == (1, 1) and handled != [])
        finally:
            may_end.set()


@pytest.mark.parametrize("has_earlier_result", [False, True])
def test_a_hanging_renewal_delays_no_result_of_a_single_receive(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, *, has_earlier_result: bool
):
    monkeypatch.setattr("postseal.device.network.http.RESPONSE_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr("postseal.device.client.UPLOAD_POLL_S", 0.01)
    device._workers.upkeep._wait_s, hangs, may_end = 3_600.0, threading.Event(), threading.Event()
    if has_earlier_result:  # Its upload starts the upkeep before the new command runs.
        plane.deliver("sensor")
        device._receive(lambda _: {}, wait_s=0, stop=threading.Event())
    device._store.write("UPDATE device SET credential_renews_ms = 0")

    def hang(request: bytes) -> None:
        if b"/v1/device/credential" in request:
            hangs.set()
            may_end.wait(600)

    def handle(_: Command) -> dict[str, object]:
        if has_earlier_result:
            until(lambda: hangs.is_set() and not device._home.is_locked("syncing"))
        return {}

    plane.deliver("sensor")
    with listening(between(plane.url, hang)) as port, ThreadPoolExecutor() as pool:
        set_url(device, f"http://127.0.0.1:{port}")
        call = pool.submit(device.receive, handle)
        try:
            until(lambda: hangs.is_set() and plane.cursor("sensor", "apollo")[0] == 1 + has_earlier_result)
            assert not call.done()  # The process may exit after the call, so it waits for the renewal.
        finally:
            may_end.set()
        assert call.result().handled == 1
    assert not read_identity(device._store).is_renewal_due


def test_hanging_upkeep_delays_only_the_first_sync(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.device.network.http.RESPONSE_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr(workers, "SLOW_UPKEEP_S", 0.01)
    device._workers.upkeep._wait_s, may_end = 0.05, threading.Event()

    def hang(request: bytes) -> None:
        if b"/report " in request:
            may_end.wait(600)

    with listening(between(plane.url, hang)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        try:
            for number in (1, 2):
                send(device, number, project="apollo")
                assert (device.sync().acknowledged, device._workers.upkeep._wait_s) == (1, 0)
        finally:
            may_end.set()


def test_leaving_does_not_wait_for_the_rotation_of_another_process(device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.1)
    device._store.write("UPDATE device SET rotating = ?", device._keys.generate().keyid)
    with device._home.lock("renewing"), device.connected():
        until(lambda: device._workers.upkeep.thread is not None)
    assert device.status().conditions == []  # The wait for the lock did not time out.


def test_the_routine_check_of_an_idle_stream_finds_a_clone(
    home: Path, device: Device, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    clone = opened(shutil.copytree(home, home.with_name("clone")))
    device.sync()
    send(clone, 1, project="zeus")
    clone.sync()
    assert device.sync().blocked == {}
    monkeypatch.setattr(sync, "RECONCILE_INTERVAL_S", 0.0)
    assert device.sync().blocked == {"zeus": "sequence_conflict"}


@pytest.mark.parametrize("sends", [False, True])
def test_a_key_that_an_interrupted_rotation_retired_is_replaced_at_once(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, sends: bool
):
    old, new = device.status().identity.keyid, device.rotate_key()
    device._store.write("UPDATE device SET keyid = ?, rotating = ?", old, new)
    plane.revoke_key(old)
    monkeypatch.setattr(device._workers.renewer, "renew_if_due", lambda _stop: None)
    if sends:
        send(device, 1, project="apollo")
        assert device.sync().acknowledged == 1
    else:
        plane.deliver("sensor")
        assert device.receive(print).handled == 1


def test_a_blocked_stream_check_stops_the_events_and_is_named(plane: Plane, device: Device):
    """A restored or cloned device would otherwise write into the gaps of its stream."""
    send(device, 1, project="apollo")
    with listening(between(plane.url, lambda request: FORBIDDEN if b"/streams/" in request else None)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable):
            device.sync(retry_for_s=0)
    [condition] = device.status().conditions
    assert "events wait until the stream check succeeds" in condition.text
    assert "GET /v1/projects/*/streams/sensor" in condition.advice
    assert plane.retained("sensor") == {}


@pytest.mark.parametrize("stuck", [PROJECTS[:4], PROJECTS[:1]], ids=["four projects", "one project"])
def test_timeouts_do_not_add_up_and_starve_no_project(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, stuck: tuple[str, ...]
):
    timeouts = list[bytes]()
    for project in stuck:
        send(device, *range(1, 21), project=project)
    send(device, 1, project="zeus")
    monkeypatch.setattr(batches, "FAST_BATCH_S", 5.0)
    monkeypatch.setattr(sync, "POLL_S", 600.0)  # During a slow job, a project whose pause has ended starts again.
    clock = SimpleNamespace(monotonic=lambda: 30.0 * len(timeouts), time_ns=time.time_ns)
    for module in (sync, sender, batches):
        monkeypatch.setattr(module, "time", clock)

    def time_out(request: bytes) -> bytes | None:
        return timeouts.append(request) or b"" if projects_in(request) & {*stuck} else None

    with listening(between(plane.url, time_out)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable, match=stuck[0]):
            device.sync(retry_for_s=0)
    assert plane.cursor("sensor", "zeus") == (1, 1)
    assert len([request for request in timeouts if stuck[0] in projects_in(request)]) <= 3


@pytest.mark.parametrize("stuck", [PROJECTS[:3], PROJECTS[:1]], ids=["three projects", "one project"])
def test_a_request_that_hangs_delays_no_other_project(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, stuck: tuple[str, ...]
):
    """The other project's events appear while the requests hang, and one of its own requests is lost."""
    monkeypatch.setattr("postseal.device.network.http.RESPONSE_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.1)
    monkeypatch.setattr(sync, "POLL_S", 0.02)
    hanging, may_end, losses = set[str](), threading.Event(), [b""]

    def hang(request: bytes) -> bytes | None:
        if projects := projects_in(request) & {*stuck}:
            hanging.update(projects)
            may_end.wait(600)
            return b""
        return losses.pop() if losses and projects_in(request) else None

    for project in stuck:
        send(device, 1, project=project)
    with listening(between(plane.url, hang)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        try:
            with device.connected():
                until(lambda: hanging != set())
                for number in (1, 2):
                    send(device, number, project="zeus")
                    until(lambda: plane.cursor("sensor", "zeus") == (number, number))  # noqa: B023 - called at once
        finally:
            may_end.set()


def test_projects_take_turns_on_a_link_that_carries_one_upload_at_a_time(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: parallel uploads shared a slow link, and each one missed its deadline."""
    monkeypatch.setattr(batches, "FAST_BATCH_S", 0.0)
    monkeypatch.setattr(batches, "FIRST_BATCH_BYTES", 1)
    monkeypatch.setattr(sync, "POLL_S", 0.01)
    monkeypatch.setattr(sender, "TURN_POLL_S", 0.01)
    together, link, collisions = threading.Barrier(3), threading.Lock(), list[bytes]()
    waiting = {*PROJECTS[:3]}

    def share(request: bytes) -> bytes | None:
        if not (projects := projects_in(request)):
            return None
        if projects & waiting:
            waiting.difference_update(projects)
            together.wait(60)
            return b""
        if not link.acquire(blocking=False):
            return collisions.append(request)
        time.sleep(0.05)
        link.release()
        return None

    for project in PROJECTS[:3]:
        send(device, 1, 2, project=project)
    with listening(between(plane.url, share)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert (device.sync(retry_for_s=600).acknowledged, collisions) == (6, [])


@pytest.mark.parametrize("is_stalled", [True, False])
def test_a_sync_without_progress_lets_another_process_take_the_lock(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, *, is_stalled: bool
):
    """Regression: a process with a stalled network took the lock again at once, so a healthy one sent nothing."""
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s, time=time.time, time_ns=time.time_ns)
    monkeypatch.setattr(sync, "stamp", lambda _path: setattr(clock, "now_s", clock.now_s + 1))  # Each sync takes time.
    for module in ("sending.sender", "sending.sync", "storage.home", "storage.files", "storage.locks"):
        monkeypatch.setattr(f"postseal.device.{module}.time", clock)
    syncer, stop, gaps = device._workers.syncer, threading.Event(), list[tuple[float, bool]]()
    lock = FileLock(device._home.root / "syncing")
    monkeypatch.setattr(stop, "wait", lambda wait_s: gaps.append((wait_s, lock.is_held())))

    def delay(_request: bytes) -> bytes | None:
        clock.now_s += 30
        return b"" if is_stalled else None

    send(device, 1, project="apollo")
    with listening(between(plane.url, delay)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        for _ in range(3):  # A healthy device has nothing to send in the second sync.
            with suppress(Unreachable):
                syncer.sync(retry_for_s=0, stop=stop, upkeep=bool)
    assert gaps == [(GIVE_WAY_S, False)] * 2 * is_stalled


def test_projects_that_fail_differently_share_their_advice(plane: Plane, device: Device):
    with listening(between(plane.url, lambda request: FORBIDDEN if b"/apollo/" in request else UNAVAILABLE)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable, match=r"allow list.*") as caught:
            device.sync(retry_for_s=0)
    assert (caught.value.advice.count("retries automatically"), caught.value.advice.count("service's operator")) == (
        1,
        1,
    )


def test_a_request_that_hangs_does_not_keep_an_enrolment_waiting(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: `init` failed for as long as a gateway held one project's uploads."""
    monkeypatch.setattr("postseal.device.network.http.RESPONSE_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr(sync, "MAX_AWAITED_S", 0)
    monkeypatch.setattr(sync, "ROUND_S", 0.02)
    hangs, may_end = threading.Event(), threading.Event()

    def hang(request: bytes) -> bytes | None:
        if projects_in(request) and not may_end.is_set():
            hangs.set()
            may_end.wait(600)
            return b""
        return None

    send(device, 1, project="apollo")
    with listening(between(plane.url, hang)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        try:
            with device.connected():
                until(hangs.is_set)
                with device._home.pause_syncing():
                    may_end.set()
                until(lambda: plane.cursor("sensor", "apollo") == (1, 1))
        finally:
            may_end.set()


def test_a_rotation_that_a_gateway_blocks_does_not_hide_a_revocation(plane: Plane, device: Device):
    def block_rotation(request: bytes) -> bytes | None:
        return FORBIDDEN if request.split()[1] == b"/v1/device/keys" else None

    send(device, 1, project="apollo")
    with listening(between(plane.url, block_rotation)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable):
            device.rotate_key()
        plane.revoke_key(read_identity(device._store).keyid)
        with pytest.raises(Unreachable):
            device.sync(retry_for_s=0)
    [sending] = [str(each) for each in device.status().conditions if each.subject == "sending"]
    assert ("key was revoked" in sending, "/v1/device/keys" in sending, "--add-key" in sending) == (True, True, True)


def test_a_sync_does_not_wait_for_a_later_event_that_hangs(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.device.network.http.RESPONSE_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr(sync, "POLL_S", 0.02)
    hangs, may_end = threading.Event(), threading.Event()

    def hang(request: bytes) -> bytes | None:
        if "apollo" in projects_in(request):
            hangs.set()
            may_end.wait(600)
            return b""
        if "zeus" in projects_in(request):
            send(device, 1, project="apollo")
            hangs.wait(60)
        return None

    device.sync()
    send(device, 1, project="zeus")
    with listening(between(plane.url, hang)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        try:
            report = device.sync()
        finally:
            may_end.set()
    assert (hangs.is_set(), report.acknowledged, report.pending, device.status().conditions) == (True, 1, 1, [])
    set_url(device, plane.url)
    assert device.sync().acknowledged == 1


@pytest.mark.parametrize("fault", ["event", "check", "slow check"])
def test_a_stuck_project_stops_no_upkeep_of_an_idle_project(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, fault: str
):
    """Regression: the idle project never resent the events that a restored service had lost."""
    send(device, 1, project="zeus")
    device.send("acme.unknown", {}, project="venus")
    monkeypatch.setattr(sync, "KINDS_INTERVAL_S", 0.0)
    device.sync()
    monkeypatch.setattr(sync, "RECHECK_INTERVAL_S", 0.0)
    monkeypatch.setattr(sync, "RECONCILE_INTERVAL_S", 0.0)
    monkeypatch.setattr("postseal.device.report.REPORT_INTERVAL_S", 0.0)
    monkeypatch.setattr("postseal.device.network.http.SLOW_UPKEEP_S", 0 if fault == "slow check" else 600)
    paths = list[str]()

    def refuse(request: bytes) -> bytes | None:
        paths.append(request.split()[1].decode().partition("?")[0])
        is_refused = "apollo" in projects_in(request) if fault == "event" else "/apollo/" in paths[-1]
        return FORBIDDEN if is_refused else None

    if fault == "event":
        send(device, 1, project="apollo")
    with listening(between(plane.url, refuse)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        for _ in range(2 if fault == "slow check" else 1):
            assert "/v1/projects/zeus/streams/sensor" not in paths  # The timeouts of one upkeep do not add up.
            with suppress(Unreachable):
                device.sync(retry_for_s=0)
    assert {"/v1/projects/zeus/streams/sensor", "/v1/device/report", "/v1/device/kinds"} <= {*paths}
    [condition, _rejected] = device.status().conditions
    assert "apollo" in condition.text


def test_an_outage_does_not_multiply_the_upkeep(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(sync, "KINDS_INTERVAL_S", 600.0)
    monkeypatch.setattr(sync, "RECHECK_INTERVAL_S", 600.0)
    monkeypatch.setattr("postseal.device.report.REPORT_INTERVAL_S", 600.0)
    device.send("acme.unknown", {}, project="venus")
    device.sync()
    syncer, requests = device._workers.syncer, list[bytes]()
    syncer._kinds_due_s = device._workers._reporter._sent_s = -1e9
    for each in syncer._senders.values():
        each.checked_s -= 600
    send(device, 1, project="apollo")
    with listening(between(plane.url, lambda request: requests.append(request) or FORBIDDEN)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        for _ in range(3):
            with pytest.raises(Unreachable):
                device.sync(retry_for_s=0)
    # The kinds, the report, a check of the key after the report's 403, and each stream.
    assert len([request for request in requests if b"/envelopes" not in request]) == 3 + len(PROJECTS)
    assert [condition.subject for condition in device.status().conditions] == ["sending", "outbox"]


def test_events_are_pruned_by_age_only_after_a_check_of_their_stream(
    plane: Plane, home: Path, device: Device, opened: Opened
):
    for project in ("apollo", "zeus"):
        send(device, 1, project=project)
    device.sync()
    device._store.write("UPDATE events SET ended_ms = ended_ms - 8 * 86400000")
    with listening(between(plane.url, lambda request: FORBIDDEN if b"/apollo/" in request else None)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable):
            opened(home).sync(retry_for_s=0)
    assert [entry.project for entry in device.outbox.entries("acknowledged")] == ["apollo"]


def test_the_work_of_a_sync_does_not_grow_with_the_idle_projects(device: Device, monkeypatch: pytest.MonkeyPatch):
    """With a thousand projects, pruning all of them took seconds after every event."""
    device.sync()
    pruned = list[str]()
    monkeypatch.setattr(device.outbox, "prune", lambda project, _now_ms: pruned.append(project))
    send(device, 1, project="zeus")
    device.sync()
    assert pruned == ["zeus"]


def test_the_status_names_every_stuck_project(plane: Plane, device: Device):
    refusals = {"apollo": FORBIDDEN, "hermes": FORBIDDEN, "mars": answer("413 X", b"<html>")}
    for project in (*refusals, "zeus"):
        send(device, 1, project=project)

    def refuse(request: bytes) -> bytes | None:
        return next(map(refusals.get, projects_in(request)), None)

    with listening(between(plane.url, refuse)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        for _ in range(2):
            with suppress(Unreachable):
                device.sync(retry_for_s=0)
            [condition] = device.status().conditions
            assert [project for project in PROJECTS if project in condition.text] == list(refusals)
            assert "login page" in condition.advice
            assert "limit for request bodies" in condition.advice
