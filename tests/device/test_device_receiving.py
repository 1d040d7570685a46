"""Deliveries are verified, handled once and then settled."""

import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import DEFAULT, Mock, patch
from uuid import uuid4

import pytest
from hostile import answer, between, forward, listening, problem
from plane import BOOT_ID, PROJECT, Opened, Plane, beat, send, set_url

from fleet import as_owner
from postseal.cli import own_device
from postseal.device import Command, Device, HomeUnusable, NotEnrolled, OutboxFull, Reject, Unreachable, system
from postseal.device.network.http import HttpClient
from postseal.device.network.responses import Response
from postseal.device.receiving import claims, dispatch, receive, trust
from postseal.device.system import uptime_s
from postseal.registry import keys, signing_keys
from postseal.registry.fields import Request
from postseal.registry.keys import KeyName
from postseal.registry.signing_keys import write_key
from postseal.settings import Settings
from postseal.wire import ed25519
from postseal.wire.envelope import CLAIM_PATH
from postseal.wire.keyset import KeysetRefused, KeysetUntrusted

SETTLE = "/v1/deliveries/settle"


def test_delivery_is_handled_once_and_settled(plane: Plane, device: Device):
    plane.deliver("sensor", 3, data={"kind": "acknowledgement", "ackEventId": BOOT_ID, "verdict": "applied"})
    kept: list[Command] = []
    report = device.receive(kept.append)
    assert (report.handled, report.claimed) == (3, 3)
    assert [event.sequence for event in kept] == [1, 2, 3]
    assert (kept[0].project, kept[0].kind) == ("apollo", "acknowledgement")
    assert kept[0].data == {"ackEventId": BOOT_ID, "verdict": "applied"}
    assert plane.states("sensor") == ["delivered"] * 3
    assert device.receive(kept.append).claimed == 0


@pytest.mark.usefixtures("unordered")
def test_event_is_redelivered_until_its_handler_succeeds(plane: Plane, device: Device):
    """No exception, even a device error, affects the rest of the claim."""
    plane.deliver("sensor", 3)
    seen: list[int] = []

    def handle(event: Command) -> None:
        seen.append(event.sequence)
        if event.sequence == 2 and seen.count(2) < 3:
            raise HomeUnusable("the outbox is full") if seen.count(2) == 1 else KeyError("a fault")

    assert device.receive(handle).deferred == 1
    assert plane.states("sensor") == ["delivered", "pending", "delivered"]
    for _ in range(2):
        plane.make_due()
        device.receive(handle)
    assert seen == [1, 2, 3, 2, 2]
    assert plane.states("sensor") == ["delivered"] * 3


def test_rejected_event_is_dead_lettered_immediately(plane: Plane, device: Device):
    plane.deliver("sensor")

    def reject(_event: Command) -> None:
        raise Reject("no")

    assert device.receive(reject).rejected == 1
    assert plane.states("sensor") == ["dead"]


@pytest.mark.usefixtures("unordered", "shared_claim")
@pytest.mark.usefixtures("late_results")
def test_lost_settlement_does_not_run_the_handler_again(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    plane.deliver("sensor", 2)
    kept: list[Command] = []
    post = HttpClient.post

    def lose(calls: HttpClient, path: str, *arguments: Any, **options: Any) -> Response:
        if path == SETTLE:
            raise Unreachable("lost")
        return post(calls, path, *arguments, **options)

    with monkeypatch.context() as patched:
        patched.setattr(HttpClient, "post", lose)
        with Device(home) as device, pytest.raises(Unreachable):
            device.receive(kept.append)
    (home / "settlements").unlink()  # A full disk or a crash loses this file.
    plane.make_due()
    assert opened(home).receive(kept.append).duplicates == 2
    assert len(kept) == 2
    assert plane.states("sensor") == ["delivered"] * 2


class Waiter(threading.Event):
    """Signals when a thread waits on it."""

    def __init__(self) -> None:
        super().__init__()
        self.is_waited_for = threading.Event()

    def wait(self, timeout: float | None = None) -> bool:
        """Signal, then wait as usual."""
        self.is_waited_for.set()
        return super().wait(timeout)


def test_one_process_receives_at_a_time(plane: Plane, home: Path, opened: Opened):
    """Nothing is claimed while another process's handler is busy, so no attempt is wasted."""
    plane.deliver("sensor")
    began, may_end, second_stop = threading.Event(), threading.Event(), Waiter()
    kept: list[Command] = []

    def handle(event: Command) -> None:
        kept.append(event)
        began.set()
        assert may_end.wait(60)

    one, other = opened(home), opened(home)
    first = threading.Thread(target=one.receive, args=[handle])
    first.start()
    assert began.wait(60)
    plane.deliver("sensor")
    second = threading.Thread(
        target=other._workers.receiver.receive, args=[handle], kwargs={"wait_s": 0, "stop": second_stop}
    )
    second.start()
    assert second_stop.is_waited_for.wait(60)
    with as_owner(plane.access) as owner:
        attempts = owner.execute("SELECT attempt FROM queue WHERE tenant = %s ORDER BY sequence", [plane.tenant])
        assert attempts.fetchall() == [(1,), (0,)]
    may_end.set()
    first.join(60)
    second.join(60)
    assert [event.sequence for event in kept] == [1, 2]
    assert plane.states("sensor") == ["delivered"] * 2


@pytest.mark.usefixtures("unordered", "shared_claim")
def test_handler_does_not_start_near_lease_expiry(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Another process could claim the delivery before the handler finishes."""
    plane.deliver("sensor", 2)
    passed_s = Settings().lease_s - 4
    report = device.receive(lambda _event: monkeypatch.setattr(dispatch, "uptime_s", lambda: uptime_s() + passed_s))
    assert (report.handled, report.deferred) == (1, 1)


@pytest.mark.usefixtures("unordered", "shared_claim")
def test_a_single_receive_succeeds_with_slow_handlers(plane: Plane, home: Path, monkeypatch: pytest.MonkeyPatch):
    """Regression: it exited with 1, because the second command was released near the end of its lease."""
    plane.deliver("sensor", 2)
    handled = list[int]()

    def take_long(_args: object, _reader_left: object, command: Command) -> None:
        handled.append(command.sequence)
        monkeypatch.setattr(dispatch, "uptime_s", lambda: uptime_s() + Settings().lease_s - 4)

    def skip_wait(_seconds: float) -> None:
        monkeypatch.setattr(dispatch, "uptime_s", uptime_s)
        plane.make_due()

    monkeypatch.setattr(own_device, "_print_received", take_long)
    monkeypatch.setattr(own_device, "time", SimpleNamespace(sleep=skip_wait))
    own_device._receive(own_device.parser().parse_args(["receive", "--home", str(home)]))
    assert (handled, plane.states("sensor")) == ([1, 2], ["delivered"] * 2)


def test_a_command_whose_lease_ended_in_a_suspension_is_claimed_again(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the repeated claim was refused, and `receive` reported that no command was due."""
    plane.deliver("sensor")
    lost: list[bytes] = []

    def suspend_in_first_claim(request: bytes) -> bytes | None:
        if lost or not request.startswith(b"POST /v1/deliveries/claim"):
            return None
        lost.append(forward(plane.url, request))
        plane.make_due()
        for module in (system, claims):
            monkeypatch.setattr(module, "uptime_s", lambda: uptime_s() + 120)
        return b""

    with listening(between(plane.url, suspend_in_first_claim)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.receive(lambda _: None, wait_s=30).handled == 1


@pytest.mark.usefixtures("unordered")
@pytest.mark.parametrize("is_lost", [False, True], ids=["claim", "repeated claim"])
def test_handler_does_not_start_after_the_commands_expiry(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, *, is_lost: bool
):
    plane.deliver("sensor")
    for expires_in_s in (25, 3600):
        plane.deliver("sensor", expires_in_s=expires_in_s)
    receiver, seen = device._workers.receiver, list[int]()

    def take_long(command: Command) -> None:
        seen.append(command.sequence)
        monkeypatch.setattr(dispatch, "uptime_s", lambda: uptime_s() + 25)

    if is_lost:
        request = {"number": 1, "token": str(uuid4())}
        receiver._claims.post(CLAIM_PATH, request)
        receiver._claims.lost = claims._SentClaim(request, uptime_s())
    assert device.receive(take_long).deferred == 1
    assert seen == [1, 3]


@pytest.mark.parametrize("clock_ms", [0, 4_102_444_800_000])
def test_wrong_clock_does_not_block_deliveries(
    plane: Plane, device: Device, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, clock_ms: int
):
    """The clock is at 1970, or was set back after running ahead."""
    for now_ms in (clock_ms, time.time_ns() // 1_000_000):
        clock = SimpleNamespace(monotonic=time.monotonic, time_ns=lambda now_ms=now_ms: now_ms * 1_000_000)
        for each in (device, opened(home)):
            monkeypatch.setattr(receive, "time", clock)
            plane.deliver("sensor", 1)
            assert each.receive(lambda _event: None).handled == 1


def test_slow_handler_loses_no_deliveries(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Where one event takes a whole lease, each is handled before its attempts are used up."""
    handling_s = 0.0

    def take(_event: Command) -> None:
        nonlocal handling_s
        handling_s += Settings().lease_s

    monkeypatch.setattr(dispatch, "uptime_s", lambda: uptime_s() + handling_s)
    plane.deliver("sensor", 10)
    for _ in range(10):
        plane.make_due()
        handling_s = 0.0
        device.receive(take)
    assert plane.states("sensor") == ["delivered"] * 10


@pytest.mark.parametrize("is_full", [False, True], ids=["stored", "on a full disk"])
def test_signing_key_endorsed_by_the_old_key_is_trusted(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, *, is_full: bool
):
    def refuse(*_values: object, **_options: object) -> None:
        raise OutboxFull("the disk is full")

    plane.deliver("sensor")
    kept: list[Command] = []
    device.receive(kept.append)
    seed = ed25519.generate()
    write_key(plane.signing, plane.tenant, seed)
    plane.operate(
        lambda operator, _: operator.transact(signing_keys.rotate, ed25519.public_key(seed), overlap_s=60), Request()
    )
    plane.deliver("sensor")
    if is_full:
        monkeypatch.setattr(device._store, "write", refuse)
    assert device.receive(kept.append).handled == 1
    assert len(device.status().identity.trusted) == (1 if is_full else 2)


def test_the_commands_of_one_unknown_key_share_a_refresh(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(trust, "KEYSET_RETRY_S", 600.0)
    device.receive(print)
    plane.query("UPDATE destinations SET unordered = true WHERE tenant = %s RETURNING 1")
    seed = ed25519.generate()
    write_key(plane.signing, plane.tenant, seed)
    plane.operate(
        lambda operator, _: operator.transact(signing_keys.rotate, ed25519.public_key(seed), overlap_s=60), Request()
    )
    plane.deliver("sensor", 3, attempt_limit=1)
    with patch.object(trust, "fetch_keyset", side_effect=KeysetRefused) as fetch:
        device.receive(print)
    assert (plane.states("sensor"), fetch.call_count) == (["dead"] * 3, 1)


def test_a_new_device_claims_nothing_until_the_service_can_sign_its_key_set(
    plane: Plane, tmp_path: Path, opened: Opened
):
    """Regression: a server without the key's file let the device use up the attempts of its commands."""
    keyless = [answer("503 No", problem("signing_unavailable", retryable=True))]
    with listening(
        between(plane.url, lambda request: keyless[0] if keyless and b"/keyset" in request else None)
    ) as port:
        plane.enrol(tmp_path / "new", "new", url=f"http://127.0.0.1:{port}")
        plane.deliver("new")
        send(device := opened(tmp_path / "new"), 1)
        assert (device.sync().acknowledged, device.status().conditions) == (1, [])
        with pytest.raises(Unreachable, match="copy its file to every server"):
            device.receive(print)
        keyless.clear()
        assert device.receive(print).handled == 1


def test_a_device_that_only_sends_follows_the_signing_keys(plane: Plane, home: Path, opened: Opened):
    """It kept trusting a revoked key. Each sync is that of a new process, which must not fetch an unchanged set."""
    fetches, responses = list[bytes](), [answer("403 Forbidden", b"<html>")]

    def refuse_once(request: bytes) -> bytes | None:
        if b"GET /v1/keys" not in request:
            return None
        fetches.append(request)
        return responses.pop() if responses else None

    seed, [old] = ed25519.generate(), (device := opened(home)).status().identity.trusted
    write_key(plane.signing, plane.tenant, seed)
    plane.operate(
        lambda operator, _: operator.transact(signing_keys.rotate, ed25519.public_key(seed), overlap_s=60), Request()
    )
    with listening(between(plane.url, refuse_once)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        for count, problems in ((1, 1), (2, 0), (2, 0)):
            device.send("heartbeat", beat(1))
            assert (opened(home).sync().acknowledged, len(fetches)) == (1, count)
            assert len(device.status().conditions) == problems
        plane.operate(keys.revoke_key, KeyName(old))
        opened(home).sync()
    assert [*device.status().identity.trusted.values()] == [ed25519.public_key(seed)]


def test_signing_keys_in_transit_do_not_reach_another_tenant(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Unlike a receiver, the upkeep holds no lock that keeps `init` from changing the tenant."""
    fetch, enrolled = trust.fetch_keyset, list[object]()

    def fetch_then_enrol(*arguments: Any, **options: Any) -> Any:
        fetched: Any = fetch(*arguments, **options)
        plane.with_tenant().enrol(home, "sensor")
        enrolled.append(Device.inspect(home).identity.trusted)
        return SimpleNamespace(version=2**50, trusted=fetched.trusted)

    monkeypatch.setattr(trust, "fetch_keyset", fetch_then_enrol)
    device._workers._trusted.follow(2**50)
    assert enrolled == [Device.inspect(home).identity.trusted]


@pytest.mark.parametrize("in_threads", [False, True])
def test_an_error_is_cleared_before_the_next_long_poll(plane: Plane, device: Device, *, in_threads: bool):
    shown = list[object]()

    def end_poll(request: bytes) -> bytes | None:
        if b'"wait":30' not in request:
            return None
        shown.append(device.status().conditions)
        plane.deliver("sensor")
        return None

    device._home.conditions.report("receiving", "unreachable", "receiving: the connection was refused")
    with listening(between(plane.url, end_poll)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        report = device._workers.receiver.receive(print, wait_s=30, stop=threading.Event(), in_threads=in_threads)
    assert (shown, report.handled) == ([[]], 1)


def test_device_needs_a_new_code_after_all_signing_keys_are_replaced(
    plane: Plane, home: Path, device: Device, caplog: pytest.LogCaptureFixture
):
    """Both the device and its operator are notified. Pending events are kept."""
    plane.deliver("sensor")
    assert device.receive(lambda _event: None).handled == 1
    waiting = device.send("heartbeat", beat(1))
    seed, [old] = ed25519.generate(), device.status().identity.trusted
    write_key(plane.signing, plane.tenant, seed)
    plane.operate(keys.revoke_key, KeyName(old))
    plane.operate(lambda operator, _: operator.transact(signing_keys.add, ed25519.public_key(seed)), Request())
    plane.deliver("sensor")
    caplog.set_level("INFO", "postseal.device")
    device._home.conditions.report("receiving", "unreachable", "receiving: the connection was refused")
    assert device.receive(lambda _event: None).deferred == 1
    assert "receiving works again" not in caplog.messages
    [condition] = device.status().conditions
    assert (condition.code, "Ask an operator for a code" in condition.advice) == ("signing_keys_replaced", True)
    plane.make_due()
    assert device.receive(lambda _event: None).claimed == 0
    assert plane.query("SELECT code FROM attempts WHERE tenant = %s") == []
    plane.enrol(home, "sensor", adds_key=True)
    assert device.receive(lambda _event: None).handled == 1
    assert device.status().conditions == []
    device.sync()
    assert waiting.event_id in {event["eventId"] for event in plane.retained("sensor").values()}


def test_no_verdict_is_lost_if_a_key_cannot_be_fetched(plane: Plane, device: Device):
    plane.query("UPDATE destinations SET unordered = true WHERE tenant = %s RETURNING 1")
    plane.deliver("sensor", 3, attempt_limit=1)
    receiver = device._workers.receiver
    receiver._claims.size = 3
    failing = Mock(wraps=receiver._keys.verify, side_effect=[DEFAULT, Unreachable("no key set")])
    with patch.object(receiver._keys, "verify", failing), pytest.raises(Unreachable):
        device.receive(print)
    verdicts = [item["verdict"] for _, item in receiver._settlements.unconfirmed[PROJECT]]
    assert verdicts == ["delivered", "release", "release"]
    device.receive(print)  # This call sends them.
    plane.make_due()
    device.receive(print)
    assert plane.query("SELECT state FROM settlements WHERE tenant = %s") == [("delivered",)] * 3


def test_an_empty_claim_does_not_hide_a_command_that_waits_for_the_key_set(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    plane.deliver("sensor")
    monkeypatch.setattr(trust.TrustedKeys, "verify", Mock(side_effect=Unreachable("a gateway refuses the key set")))
    with pytest.raises(Unreachable):
        device.receive(print)
    monkeypatch.setattr(device._workers.receiver, "_claim_and_handle", Mock())
    device.receive(print)
    assert ["refuses the key set" in each.text for each in device.status().conditions] == [True]


def test_a_stop_during_the_wait_for_the_key_set_shows_in_the_status(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    plane.deliver("sensor")
    monkeypatch.setattr(trust.TrustedKeys, "verify", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        device.receive(print)
    assert [each.code for each in device.status().conditions] == ["interrupted"]


def test_a_command_keeps_its_attempts_until_the_key_set_is_trusted_again(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: commands became dead letters while the servers lacked the files of earlier keys."""
    monkeypatch.setattr(trust, "KEYSET_RETRY_S", 0.0)
    plane.deliver("sensor")
    for error in (KeysetUntrusted, KeysetRefused):
        with patch.object(trust, "fetch_keyset", side_effect=error):
            assert device.receive(print).claimed == 0
        assert [each.code for each in device.status().conditions] == ["signing_keys_replaced"]
    assert plane.query("SELECT blocked FROM presence WHERE tenant = %s") == [("signing_keys_replaced",)]
    assert (device.receive(print).handled, device.status().conditions) == (1, [])


@pytest.mark.parametrize("receives", [True, False])
def test_a_receiver_that_trusts_no_signing_key_is_blocked_until_it_enrols_again(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, receives: bool
):
    """A device that only sends needs no signing key, and must not raise an alert."""
    monkeypatch.setattr("postseal.device.report.REPORT_INTERVAL_S", 0)
    monkeypatch.setattr(trust, "KEYSET_RETRY_S", 0.0)
    if receives:
        device.receive(print)
    seed, [old] = ed25519.generate(), device.status().identity.trusted
    write_key(plane.signing, plane.tenant, seed)
    plane.operate(keys.revoke_key, KeyName(old))
    plane.operate(lambda operator, _: operator.transact(signing_keys.add, ed25519.public_key(seed)), Request())
    for _ in range(2):
        device.sync()
    [condition] = device.status().conditions
    assert "put them back" in condition.advice
    assert "unless the keys are revoked or removed" in condition.advice
    select = "SELECT blocked FROM presence WHERE tenant = %s"
    assert plane.query(select) == [("signing_keys_replaced" if receives else None,)]
    plane.enrol(home, "sensor", adds_key=True)
    device.sync()
    assert plane.query(select) == [(None,)]


PAYLOADS = """
UPDATE payloads p SET {} FROM destinations t
WHERE (p.tenant, p.stream) = (t.tenant, t.stream) AND p.tenant = %(tenant)s AND t.destination = 'sensor'
  AND p.sequence = %(sequence)s
"""
OTHERS = """
(payload, signature) = (SELECT o.payload, o.signature FROM payloads o JOIN destinations d USING (tenant, stream)
                        WHERE o.tenant = %(tenant)s AND d.destination = 'other')
"""


@pytest.mark.usefixtures("unordered")
def test_misaddressed_tampered_or_untrusted_envelopes_are_not_handled(
    plane: Plane, device: Device, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    plane.enrol(tmp_path / "other", "other")
    plane.deliver("other")
    plane.deliver("sensor", 4)
    with as_owner(plane.access) as owner:
        owner.execute(PAYLOADS.format(OTHERS).encode(), {"tenant": plane.tenant, "sequence": 1})
        owner.execute(
            PAYLOADS.format("payload = set_byte(payload, 40, 48)").encode(), {"tenant": plane.tenant, "sequence": 2}
        )
        stranger = ed25519.thumbprint(ed25519.public_key(ed25519.generate()))
        owner.execute("UPDATE payloads SET keyid = %s WHERE tenant = %s AND sequence = 3", [stranger, plane.tenant])
    kept: list[Command] = []
    assert device.receive(kept.append).deferred == 3
    plane.make_due()
    report = device.receive(kept.append)
    assert [event.sequence for event in kept] == [4]
    assert (report.rejected, report.deferred) == (2, 1)
    assert plane.states("sensor") == ["dead", "dead", "pending", "delivered"]


def test_record_of_received_events_is_bounded(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.device.receiving.results.DEDUPLICATION_WINDOW", 2)
    plane.deliver("sensor", 5)
    device.receive(lambda _event: None)
    with device._store.reading() as database:
        assert database.execute("SELECT sequence FROM received ORDER BY id").fetchall() == [(4,), (5,)]


def test_a_handler_may_send(plane: Plane, device: Device):
    """The handler's acknowledgement is stored before the event is settled."""
    plane.deliver("sensor")
    assert device.receive(lambda _event: device.send("heartbeat", beat(1))).handled == 1
    assert [event["data"]["kind"] for event in plane.retained("sensor").values()] == ["heartbeat", "command-result"]


def test_a_new_key_helps_when_the_claim_numbers_are_used_up(plane: Plane, device: Device):
    """One claim with the greatest number stopped the device from receiving for ever."""
    assert not device._workers.down.post("/v1/deliveries/claim", {"number": 2**53 - 1}).problem
    plane.deliver("sensor")
    with pytest.raises(NotEnrolled, match="rotate-key"):
        device.receive(print)
    device.rotate_key()
    assert device.receive(print).handled == 1


def test_the_claims_of_an_earlier_key_use_up_only_one_number_of_the_current_key(plane: Plane, device: Device):
    """A thief or replaced hardware must not lock the device out."""
    http, earlier = device._workers.down, device._workers.session.signing_seed()
    device.rotate_key()
    assert not http.post("/v1/deliveries/claim", {"number": 1}).problem
    for number in (2**53 - 2, 2**53 - 1):
        assert not http.post("/v1/deliveries/claim", {"number": number}, seed=earlier).problem
    assert not http.post("/v1/deliveries/claim", {"number": 3}).problem


def test_a_stored_claim_number_beyond_the_protocol_does_not_blame_a_proxy(plane: Plane, device: Device):
    device.receive(print)
    plane.query("UPDATE claim_numbers SET number = 9223372036854775807 WHERE tenant = %s")
    with pytest.raises(NotEnrolled, match="rotate-key"):
        device.receive(print)
    device.rotate_key()
    assert device.receive(print).claimed == 0


def test_a_disk_that_fills_in_the_handler_repeats_nothing(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """The delivery is settled although the device cannot record it."""

    def fail(**_options: bool) -> None:
        raise OutboxFull("the disk is full")

    plane.deliver("sensor")
    device.receive(lambda _event: monkeypatch.setattr(device._store, "transaction", fail))
    assert plane.states("sensor") == ["delivered"]
