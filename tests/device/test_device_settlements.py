"""A settlement that fails is repeated before the next claim, also by another process."""

import shutil
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType, SimpleNamespace
from typing import Any
from unittest.mock import DEFAULT, Mock, patch

import pytest
from hostile import answer, between, forward, listening
from plane import Opened, Plane, set_url

from postseal.device import Command, Device, Unreachable, background
from postseal.device.identity import read_identity
from postseal.device.network import http
from postseal.device.receiving import claims, dispatch, receive, results, settlements, watcher
from postseal.device.sending.outbox import Outbox
from postseal.device.storage.locks import IdentityChanged
from postseal.device.system import uptime_s
from until import WAIT_LIMIT_S


@pytest.fixture(autouse=True)
def no_repeats(timing: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "THROTTLED_REPEATS", 0)
    monkeypatch.setattr(http, "LIMIT_WAIT_S", 0.0)


@contextmanager
def refusing(plane: Plane, device: Device, status: str = "429 No") -> Generator[None]:
    """Let a gateway refuse all settlements."""
    with listening(between(plane.url, lambda each: answer(status, b"") if b"/settle" in each else None)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        yield
    set_url(device, plane.url)


def fail_to_settle(plane: Plane, home: Path, runs: int = 1) -> None:
    plane.deliver("sensor", 2)
    for _ in range(runs):
        with Device(home) as run, refusing(plane, run), pytest.raises(Unreachable, match="cannot be settled"):
            run.receive(print)


@pytest.mark.parametrize("runs", [1, 3])
def test_the_next_run_settles_before_it_claims(plane: Plane, home: Path, opened: Opened, runs: int):
    """Regression: the next command waited for the end of the lease, and the first command lost an attempt."""
    fail_to_settle(plane, home, runs)
    plane.make_due()
    assert (device := opened(home)).receive(print).handled == 1
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,), (1,)]
    assert (device.status().conditions, (home / "settlements").exists()) == ([], False)


@pytest.mark.usefixtures("late_results")
@pytest.mark.parametrize("change", ["credential", "key"])
def test_saved_settlements_outlast_a_renewal(plane: Plane, home: Path, opened: Opened, change: str):
    fail_to_settle(plane, home)
    before = read_identity((device := opened(home))._store)
    if change == "key":
        device.rotate_key()
    else:
        device._store.write("UPDATE device SET credential_renews_ms = 1")
        device._workers.renewer.renew_if_due(threading.Event())
    after = read_identity(device._store)
    assert (after.credential, after.keyid) != (before.credential, before.keyid)
    plane.make_due()
    device.receive(print)
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,), (1,)]


def test_a_receiver_does_not_pass_its_settlements_to_the_homes_next_tenant(plane: Plane, home: Path, device: Device):
    plane.deliver("sensor")
    with refusing(plane, device), pytest.raises(Unreachable):
        device.receive(print)
    previous = device._workers.receiver
    plane.with_tenant().enrol(home, "sensor")
    with pytest.raises(IdentityChanged):
        previous.receive(print, wait_s=0, stop=threading.Event())
    with Device(home) as run, refusing(plane, run):
        assert run.receive(print).claimed == 0


@pytest.mark.parametrize("head_start_s", [0.0, WAIT_LIMIT_S])
def test_a_short_connected_block_settles_and_then_gets_the_next_command(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, head_start_s: float
):
    """Regression: the block's only claim skipped the project whose thread repeated the settlement."""
    monkeypatch.setattr(receive, "HEAD_START_S", head_start_s)
    for name in ("SHUTDOWN_GRACE_S", "FIRST_CLAIM_WAIT_S"):
        monkeypatch.setattr(background, name, WAIT_LIMIT_S)
    fail_to_settle(plane, home)
    handled = list[Command]()
    with opened(home).connected(handled.append):
        pass
    assert [command.sequence for command in handled] == [2]


def test_a_process_does_not_add_its_own_stored_settlements(plane: Plane, device: Device):
    plane.deliver("sensor")
    with refusing(plane, device):
        for _ in range(2):
            with pytest.raises(Unreachable):
                device.receive(print)
    assert len(device._workers.receiver._settlements.unconfirmed["apollo"]) == 1


@pytest.mark.usefixtures("late_results")
def test_a_clones_settlement_does_not_end_a_later_attempt(plane: Plane, home: Path, tmp_path: Path, opened: Opened):
    fail_to_settle(plane, home)
    shutil.copytree(home, clone := tmp_path / "clone")
    plane.make_due()
    assert (claim := opened(home)._workers.receiver._claims.claim({}, 0))
    assert [item.attempt for item in claim.items] == [2]
    assert (device := opened(clone)).receive(print).claimed == 0
    assert (plane.states("sensor"), device.status().conditions) == (["pending", "pending"], [])


@pytest.mark.parametrize("change", ["tenant", "changed verdict", "truncated file"])
def test_foreign_or_damaged_settlements_are_not_sent(plane: Plane, home: Path, opened: Opened, change: str):
    fail_to_settle(plane, home)
    content = (file := home / "settlements").read_bytes()
    if change == "tenant":
        plane.with_tenant().enrol(home, "sensor")
    else:
        file.write_bytes(content[:-9] if change == "truncated file" else content.replace(b"delivered", b"untrusted"))
    with refusing(plane, device := opened(home)):
        assert device.receive(print).claimed == 0
    assert not file.exists()


def test_a_full_disk_does_not_hide_why_a_settlement_failed(plane: Plane, home: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(settlements, "open_private", full := Mock(side_effect=OSError(28, "No space left on device")))
    fail_to_settle(plane, home)
    assert full.called


@pytest.mark.usefixtures("late_results")
def test_single_runs_give_up_a_blocked_settlement(plane: Plane, home: Path, monkeypatch: pytest.MonkeyPatch):
    """Claims leave out the project of a late settlement, and no run claims before it has tried to settle."""
    fail_to_settle(plane, home)
    for module in (claims, dispatch, receive, settlements):
        monkeypatch.setattr(module, "uptime_s", lambda: uptime_s() + 100)
    plane.make_due()
    for _ in range(2):
        with Device(home) as run, refusing(plane, run, "403 No"), suppress(Unreachable):
            run.receive(print)
    assert plane.query("SELECT max(attempt) FROM queue WHERE tenant = %s") == [(2,)]


def test_a_settlement_that_outlasts_a_time_limit_ends_only_one_run(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    fail_to_settle(plane, home)
    monkeypatch.setattr(settlements.Settlements, "send", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        opened(home).receive(print)
    assert not (home / "settlements").exists()


@pytest.mark.parametrize("is_exit_immediate", [False, True])
@pytest.mark.parametrize(("patience_s", "is_saved"), [(3_600, True), (0, False)])
@pytest.mark.usefixtures("late_results")
def test_a_stop_during_a_settlement_saves_it_unless_it_hangs(
    plane: Plane, home: Path, opened: Opened, *, patience_s: float, is_saved: bool, is_exit_immediate: bool
):
    """Regression: the finished command lost an attempt, and the next one waited for the end of its lease."""
    post = claims.Claims.post

    def stop_at_settlement(self: claims.Claims, path: str, *arguments: Any, **options: Any) -> object:
        if path != settlements.SETTLE_PATH:
            return post(self, path, *arguments, **options)
        if is_exit_immediate:
            run._workers.receiver.release_unstarted()
            assert (home / "settlements").exists() == is_saved
        raise KeyboardInterrupt

    plane.deliver("sensor", 2)
    with (
        Device(home) as run,
        patch.object(settlements, "HANGING_S", patience_s),
        patch.object(claims.Claims, "post", stop_at_settlement),
        pytest.raises(KeyboardInterrupt),
    ):
        run.receive(print)
    assert opened(home).receive(print).handled == is_saved


@pytest.mark.usefixtures("unordered", "shared_claim", "late_results")
@pytest.mark.parametrize("stop", [KeyboardInterrupt, SystemExit])
@pytest.mark.parametrize("step", ["run_handler", "fingerprint"])
def test_a_stop_during_a_command_costs_the_other_commands_of_the_claim_no_attempt(
    plane: Plane, home: Path, opened: Opened, stop: type[BaseException], step: str
):
    """Regression: the finished command and the one that had not started each lost an attempt."""
    plane.deliver("sensor", 3)
    stop_at_second = Mock(wraps=getattr(dispatch, step), side_effect=[DEFAULT, stop])
    with Device(home) as run, patch.object(dispatch, step, stop_at_second), pytest.raises(stop):
        run.receive(print)
    plane.make_due()
    device = opened(home)
    for _ in range(2):
        device.receive(print)
        plane.make_due()
    select = "SELECT attempt, attempt_limit FROM settlements WHERE tenant = %s ORDER BY sequence"
    is_released = (stop, step) == (KeyboardInterrupt, "fingerprint")  # A signal is not the command's fault.
    assert plane.query(select) == [(1, 8), (2, 8 + is_released), (2, 9)]


def test_a_claim_does_not_overtake_the_retry_of_a_settlement(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: both left together. A rate limit admitted the claim, which skipped the project, every time."""
    monkeypatch.setattr(receive, "Backoff", lambda: SimpleNamespace(pause_after=lambda _: -receive.RETRY_PAUSE_S))
    monkeypatch.setattr(receive, "HEAD_START_S", WAIT_LIMIT_S)
    receiver, unconfirmed = device._workers.receiver, list[bool]()
    plane.deliver("sensor")
    with refusing(plane, device):
        receiver.receive(print, wait_s=0, stop=threading.Event(), in_threads=True)
    monkeypatch.setattr(
        receiver._claims, "claim", lambda *_: unconfirmed.append(bool(receiver._settlements.unconfirmed))
    )
    receiver.receive(print, wait_s=1, stop=threading.Event(), in_threads=True)
    assert unconfirmed == [False]


def test_a_settlement_that_was_given_up_promises_no_retry(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    plane.deliver("sensor")
    for ahead_s in (0, 100, 100):  # The last run follows a claim that worked after the end of the lease.
        for module in (claims, dispatch, receive, settlements):
            monkeypatch.setattr(module, "uptime_s", lambda ahead_s=ahead_s: uptime_s() + ahead_s)
        with Device(home) as run, refusing(plane, run, "502 No"), pytest.raises(Unreachable, match="cannot be settled"):
            run.receive(print)
    [condition] = opened(home).status().conditions
    assert "retries" not in condition.advice
    assert all(words in condition.advice for words in ("up to an hour", "`postseal delivery send-now`", "proxy"))


def test_a_throttled_settlement_says_that_it_delays_later_commands(plane: Plane, device: Device):
    plane.deliver("sensor")
    with refusing(plane, device, "503 No"), pytest.raises(Unreachable, match="cannot be settled"):
        device.receive(print)
    [condition] = device.status().conditions
    assert condition.advice.startswith("The project's later commands may have to wait. ")


def receive_until(device: Device, handler: Callable[[Command], object], function: Callable[..., object]) -> None:
    """Receive, and interrupt the first call of `function` after the handler."""

    def interrupt(frame: FrameType, event: str, _argument: object) -> None:
        if event == "call" and frame.f_code is function.__code__:
            raise KeyboardInterrupt

    def handle(command: Command) -> object:
        sys.setprofile(interrupt)  # Python removes a profiler that raises.
        return handler(command)

    try:
        with pytest.raises(KeyboardInterrupt):
            device.receive(handle)
    finally:
        sys.setprofile(None)


@pytest.mark.usefixtures("late_results")
@pytest.mark.parametrize(
    "step",
    [
        results.Results.store,
        results._insert,
        dispatch.Failures.clear,
        watcher.Watcher.clear_crash,
        receive.Receiver._decide,
        dispatch.Lease.make_settlement,
    ],
)
def test_a_stop_after_a_handler_keeps_its_result_and_its_attempt(
    plane: Plane, home: Path, opened: Opened, step: Callable[..., object]
):
    """Regression: the command lost an attempt or ran again, and the next one waited for the end of its lease."""
    plane.deliver("sensor", 2)
    ran = list[Command]()
    with Device(home) as run:
        receive_until(run, ran.append, step)
    assert (device := opened(home)).receive(ran.append) == dispatch.ReceiveReport(handled=1)
    assert [command.sequence for command in ran] == [1, 2]
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,), (1,)]
    results_sent = [each["data"] for each in plane.retained("sensor").values()]
    assert [(each["command"], each["status"]) for each in results_sent] == [(each.id, "succeeded") for each in ran]
    assert device.status().conditions == []


@pytest.mark.parametrize(
    "step", [results._insert, dispatch.Failures.clear, watcher._remove_marker, watcher.Watcher.clear_crash]
)
@pytest.mark.parametrize("failure", [ValueError, SystemExit])
def test_a_stop_after_a_successful_retry_leaves_no_condition(
    plane: Plane, home: Path, opened: Opened, step: Callable[..., object], failure: type[BaseException]
):
    plane.deliver("sensor")
    with Device(home) as run:
        with suppress(SystemExit):
            run.receive(Mock(side_effect=failure))
        assert run.status().conditions
        plane.make_due()
        receive_until(run, print, step)
    (device := opened(home)).receive(print)
    assert (plane.states("sensor"), device.status().conditions) == (["delivered"], [])


def test_a_stop_before_a_handler_blames_neither_the_handler_nor_the_network(plane: Plane, device: Device):
    plane.deliver("sensor")
    for _ in range(2):
        with patch.object(dispatch, "fingerprint", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
            device.receive(print)
        with patch.object(claims.Claims, "claim", return_value=None):
            device.receive(print)  # Only sends the release.
        plane.make_due()
        assert device.status().conditions == []


def test_a_stop_does_not_wait_for_the_outbox_a_second_time(plane: Plane, device: Device):
    plane.deliver("sensor")
    blocked = Mock(side_effect=KeyboardInterrupt)
    with patch.object(Outbox, "write_result", blocked), pytest.raises(KeyboardInterrupt):
        device.receive(print)
    assert blocked.call_count == 1


def test_the_first_verdict_on_a_lease_counts(device: Device):
    """After a signal, the receiver can decide a lease again."""
    kept, lease = device._workers.receiver._settlements, {"project": "apollo", "sequence": 1, "attempt": 1}
    kept.add((0.0, {**lease, "verdict": verdict}) for verdict in ("delivered", "release"))
    assert kept.unconfirmed.pop("apollo") == [(0.0, {**lease, "verdict": "delivered"})]


def test_a_stop_after_a_failed_handler_settles_the_failure(plane: Plane, home: Path):
    plane.deliver("sensor")
    with Device(home) as run:
        receive_until(run, Mock(side_effect=ValueError), dispatch.Failures.report)
    assert b"retry" in (home / "settlements").read_bytes()


def test_an_immediate_exit_after_a_stored_result_saves_its_settlement(plane: Plane, home: Path):
    plane.deliver("sensor")
    saved = list[bytes]()

    def exit_now(*_: object) -> None:
        run._workers.receiver.release_unstarted()
        saved.append((home / "settlements").read_bytes())

    with Device(home) as run, patch.object(dispatch.Failures, "clear", exit_now):
        run.receive(print)
    assert b"delivered" in saved[0]


def lose_a_claim(plane: Plane, home: Path, runs: int = 1, *, is_interrupted: bool = False) -> None:
    """Let an outage begin just before the response to a claim, and last for several runs."""
    claims_seen = list[bytes]()

    def fail_after_a_claim(request: bytes) -> bytes | None:
        if b"/claim" in request and not claims_seen:
            claims_seen.append(forward(plane.url, request))
        return b"" if claims_seen else None

    def interrupt(self: claims.Claims, *arguments: Any) -> None:
        with suppress(Unreachable):
            post_claim(self, *arguments)
        raise KeyboardInterrupt

    post_claim = claims.Claims._post_claim
    with (
        listening(between(plane.url, fail_after_a_claim)) as port,
        patch.object(claims.Claims, "_post_claim", interrupt if is_interrupted else post_claim),
    ):
        for _ in range(runs):
            with Device(home) as run:
                set_url(run, f"http://127.0.0.1:{port}")
                with pytest.raises(KeyboardInterrupt if is_interrupted else Unreachable):
                    run.receive(print)


@pytest.mark.parametrize("runs", [1, 3])
def test_the_next_run_releases_a_claim_that_an_outage_has_lost(plane: Plane, home: Path, opened: Opened, runs: int):
    """Regression: only the process that had ended knew the claim's token, so the command lost an attempt."""
    plane.deliver("sensor")
    lose_a_claim(plane, home, runs)
    set_url(device := opened(home), plane.url)
    handled = device.receive(print).handled
    plane.make_due()
    assert handled + device.receive(print).handled == 1
    assert plane.query("SELECT attempt, attempt_limit FROM settlements WHERE tenant = %s") == [(2, 9)]
    assert not (home / "settlements").exists()


@pytest.mark.parametrize("fault", ["first release fails", "signal", "releases blocked", "releases throttled"])
def test_a_lost_claim_outlasts_further_faults(plane: Plane, home: Path, fault: str):
    plane.deliver("sensor")
    lose_a_claim(plane, home, is_interrupted=fault == "signal")
    releases = list[bytes]()

    def intercept(request: bytes) -> bytes | None:
        if b'"release"' in request:
            releases.append(request)
            if fault == "releases blocked" or (fault == "first release fails" and len(releases) == 1):
                return b""
            if fault == "releases throttled":
                return answer("429 No", b"")
        return None

    ran = list[Command]()
    with listening(between(plane.url, intercept)) as port:
        for _ in range(3):
            plane.make_due()
            with Device(home) as run, suppress(Unreachable):
                set_url(run, f"http://127.0.0.1:{port}")
                run.receive(ran.append)
    [(spare_attempts,)] = plane.query("SELECT attempt_limit - attempt FROM settlements WHERE tenant = %s")
    assert (len(ran), spare_attempts) == (1, 6 if fault.startswith("releases") else 7)


def test_releases_do_not_use_up_every_run_under_a_strict_rate_limit(plane: Plane, home: Path):
    """A refused claim counts as lost. Its release would take the only request of the next run, and so on."""
    plane.deliver("sensor")
    lose_a_claim(plane, home)
    requests, ran = list[bytes](), list[Command]()

    def admit_one_claim(request: bytes) -> bytes | None:
        requests.extend([request] if b"/claim" in request else [])
        return answer("429 No", b"") if len(requests) > 1 else None

    with listening(between(plane.url, admit_one_claim)) as port:
        for _ in range(2):
            requests.clear()
            plane.make_due()
            with Device(home) as run, suppress(Unreachable):
                set_url(run, f"http://127.0.0.1:{port}")
                run.receive(ran.append)
    assert len(ran) == 1


def test_a_release_at_a_stop_leaves_nothing_to_the_next_run(plane: Plane, device: Device, home: Path):
    stop = threading.Event()

    def stop_during_the_poll(request: bytes) -> bytes | None:
        if b"/claim" not in request or stop.is_set():
            return None
        stop.set()
        return b""

    with listening(between(plane.url, stop_during_the_poll)) as port, suppress(Unreachable):
        set_url(device, f"http://127.0.0.1:{port}")
        device._workers.receiver.receive(print, wait_s=5, stop=stop, in_threads=True)
    assert (stop.is_set(), (home / "settlements").exists(), device.status().conditions) == (True, False, [])


def test_a_receiver_forgets_a_token_that_another_one_has_taken_over(plane: Plane, home: Path, opened: Opened):
    """The other receiver may have started the commands."""
    plane.deliver("sensor")
    lose_a_claim(plane, home)
    set_url(device := opened(home), "http://127.0.0.1:1")
    with pytest.raises(Unreachable):
        device.receive(print)
    (home / "settlements").unlink()
    set_url(device, plane.url)
    device.receive(print)
    assert plane.query("SELECT stage FROM queue WHERE tenant = %s AND attempt = 1") == [("leased",)]
