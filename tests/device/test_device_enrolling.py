"""Enrolment survives lost responses, keeps pending events and never sends them to another tenant."""

import errno
import itertools
import re
from contextlib import closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from hostile import answer, between, forward, listening, problem, recording
from plane import Opened, Plane, beat, require_once, send, set_url

from fleet import as_owner
from ports import free_port
from postseal.device import Command, Device, DeviceError, HomeUnusable, NotEnrolled, Unreachable, enrolment, identity
from postseal.device.enrolment import enrol
from postseal.device.identity import read_identity
from postseal.device.network.http import THROTTLED_REPEATS, HttpClient, Session
from postseal.device.network.responses import Response
from postseal.device.report import Reporter
from postseal.device.storage.home import Home
from postseal.device.storage.locks import IdentityChanged
from postseal.errors import Busy, Reason, Unavailable
from postseal.limits import Quota
from postseal.registry.authentication import Authenticator, RateLimited
from postseal.registry.fleet_codes import NewFleetCode, create_fleet_code
from postseal.wire import payload as wire_payload
from postseal.wire.proofs import FLEET_CODE_PREFIX, generate_credential

SEND = HttpClient.send
OUTAGE_WAIT_S = enrolment.OUTAGE_WAIT_S  # The `timing` fixture replaces it.


def lose(client: HttpClient, path: str, body: bytes, media_type: str) -> Response:
    """Replace `HttpClient.send` and drop the response."""
    SEND(client, path, body, media_type)
    raise Unreachable("the answer is lost")


class Lost(Exception):
    """Simulates a process crash."""


def enrol_with(plane: Plane, home: Path, code: str, name: str = "sensor", tenant: str | None = None) -> None:
    """Enrol with any kind of code."""
    enrol(Home(home), url=plane.url, tenant=tenant or plane.tenant, device=name, code=code)


def test_the_prefix_of_a_proxy_may_end_in_v1(plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    exchange = HttpClient._exchange

    def remove_prefix(client: HttpClient, method: str, url: str, *others: Any) -> Response:
        return exchange(client, method, url.removesuffix("/api/v1"), *others)

    monkeypatch.setattr(HttpClient, "_exchange", remove_prefix)
    enrol(Home(tmp_path), url=f"{plane.url}/api/v1", tenant=plane.tenant, device="d1", code=plane.invite("d1"))
    with Device(tmp_path) as device:
        send(device, 1)
        assert device.sync().acknowledged == 1


@pytest.mark.parametrize("nth", range(1, 4))
@pytest.mark.parametrize("arrives", [False, True])
def test_interrupted_enrolment_can_be_retried_with_the_same_code(
    plane: Plane, tmp_path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, nth: int, *, arrives: bool
):
    code, call, calls = plane.invite("sensor"), HttpClient.request, 0

    def lose(client: HttpClient, *arguments: object) -> Response:
        nonlocal calls
        calls += 1
        if calls != nth:
            return call(client, *arguments)  # pyright: ignore[reportArgumentType]
        if arrives:
            call(client, *arguments)  # pyright: ignore[reportArgumentType]
        raise Lost

    with monkeypatch.context() as patched:
        patched.setattr(HttpClient, "request", lose)
        with pytest.raises(Lost):
            enrol_with(plane, tmp_path / "home", code)
        with Device(tmp_path / "home") as early, pytest.raises(NotEnrolled, match="postseal device init"):
            send(early, 1)
    enrol_with(plane, tmp_path / "home", code)
    device = opened(tmp_path / "home")
    sent = send(device, 1)
    device.sync()
    require_once(plane, device, "sensor", sent)
    assert plane.query("SELECT count(*) FROM keys WHERE tenant = %s") == [(1,)]


def test_a_refused_code_changes_nothing(plane: Plane, home: Path, device: Device):
    """A wrong or used code, or one for another device, leaves the home unchanged."""
    before = read_identity(device._store)
    for code, name in (("pse_" + "0" * 43, "sensor"), (plane.invite("other"), "sensor"), ("garbage", "../sensor")):
        with pytest.raises(NotEnrolled, match="name is invalid" if "/" in name else "ask an operator for a new code"):
            enrol_with(plane, home, code, name)
    assert read_identity(device._store).credential == before.credential


def test_the_refusal_of_a_used_code_says_that_the_home_is_enrolled(plane: Plane, tmp_path: Path):
    """`init` may be killed after the enrolment, but before it records the code."""
    enrol_with(plane, tmp_path, code := plane.invite("sensor"))
    Home(tmp_path).enrolled.unlink()
    with pytest.raises(NotEnrolled, match=r"already enrolled as sensor.*nothing more is needed"):
        enrol_with(plane, tmp_path, code)


def test_a_used_code_can_be_repeated_until_the_home_becomes_another_device(plane: Plane, tmp_path: Path):
    """A provisioning script keeps its code after an operator has added a key."""
    enrol_with(plane, tmp_path, code := plane.invite("sensor"))
    plane.enrol(tmp_path, "sensor", adds_key=True)
    keyid = Device.inspect(tmp_path).identity.keyid
    enrol_with(plane, tmp_path, code)
    assert Device.inspect(tmp_path).identity.keyid == keyid
    plane.enrol(tmp_path, "other")
    with pytest.raises(NotEnrolled):
        enrol(Home(tmp_path), url=plane.url, tenant=plane.tenant, device="other", code=code)


def test_a_home_remembers_only_its_latest_codes(plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(enrolment, "MAX_USED_CODES", 2)
    plane.enrol(tmp_path, "sensor")
    for _ in range(2):
        plane.enrol(tmp_path, "sensor", adds_key=True)
    assert len(Home(tmp_path).enrolled.read_bytes().split()) == 2


def test_a_repeated_code_fails_if_the_service_refuses_the_credential(plane: Plane, tmp_path: Path):
    enrol_with(plane, tmp_path, code := plane.invite("sensor"))
    enrol_with(plane, tmp_path, code)
    with Device(tmp_path) as device:
        plane.revoke_key(device.status().identity.keyid)  # Otherwise the key might recover the credential.
        device._store.write("UPDATE device SET credential = ?", generate_credential().reveal())
    with pytest.raises(NotEnrolled, match="ask an operator for a new code"):
        enrol_with(plane, tmp_path, code)


def test_url_of_the_console_is_reported(home: Path):
    console = recording([], answer("405 X", problem("method_not_allowed")))
    with listening(console) as port, pytest.raises(DeviceError, match="not the console's"):
        enrol(Home(home), url=f"http://127.0.0.1:{port}", tenant="acme", device="sensor", code="x")


def test_url_with_a_wrong_path_is_reported(plane: Plane, home: Path):
    url = f"{plane.url}/wrong"
    with pytest.raises(DeviceError, match="Check the URL"):
        enrol(Home(home), url=url, tenant=plane.tenant, device="sensor", code="x")


@pytest.mark.parametrize(
    "url",
    [
        *("http://example.net", "ftp://127.0.0.1", "https://", "https://a:b", "example.net"),
        *("https://a..b", "https://a b", "http://127.0.0.1:1/ü", "http://127.0.0.1:1/a b"),
    ],
)
def test_an_insecure_or_invalid_url_is_refused(tmp_path: Path, url: str):
    with pytest.raises(DeviceError, match="must be https"):
        enrol(Home(tmp_path), url=url, tenant="acme", device="sensor", code="x")


def test_a_tenant_that_signs_nothing_yet(plane: Plane, tmp_path: Path, opened: Opened):
    """The device trusts the first key once it exists."""
    plane = plane.with_tenant(signs=False)
    plane.enrol(tmp_path / "home", "sensor")
    device = opened(tmp_path / "home")
    assert device.receive(print).claimed == 0
    plane.create_signing_key()
    plane.deliver("sensor")
    assert device.receive(lambda _event: None).handled == 1


def test_pending_events_move_to_the_new_device_name(plane: Plane, home: Path, opened: Opened):
    """After the old device is retired, they are sent once and in order."""
    old = opened(home)
    taken = send(old, 1, 2)
    old.sync()
    # The service has the next one too, and its acknowledgement was lost.
    taken[old.send("heartbeat", beat(3), idempotency_key="order-0003").event_id] = 3
    old.sync()
    old._store.write("UPDATE events SET state = 'pending' WHERE sequence > 2")
    waiting = send(old, *range(4, 8))
    plane.retire("sensor")
    plane.enrol(home, "second")
    old.sync()  # a process that had it open goes on as the new device
    device = opened(home)
    sent = waiting | send(device, 8)
    device.sync()
    require_once(plane, device, "second", sent)
    assert [payload["eventId"] for payload in plane.retained("sensor").values()] == list(taken)


def test_no_event_is_sent_under_both_names(plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch):
    """Sending pauses during the rename, because a lost response would cause a duplicate."""
    old, ask = opened(home), enrolment._redeem
    monkeypatch.setattr("postseal.device.sending.sync.MIN_LOCK_WAIT_S", 0.0)

    def ask_late(*arguments: object, **options: object) -> object:
        send(old, 1)
        with monkeypatch.context() as patched:
            patched.setattr(HttpClient, "send", lose)
            with pytest.raises(Busy):
                old.sync(retry_for_s=0)
        return ask(*arguments, **options)  # pyright: ignore[reportArgumentType]

    monkeypatch.setattr(enrolment, "_redeem", ask_late)
    plane.enrol(home, "second")
    old.sync()
    assert [len(plane.retained(name)) for name in ("sensor", "second")] == [0, 1]


def test_a_lost_answer_keeps_the_old_name(plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch):
    """The rename is refused while the outcome of pending events is unknown. The code stays usable."""
    sent, code = send(device, 1), plane.invite("second")
    with monkeypatch.context() as patched:
        patched.setattr(HttpClient, "send", lose)
        with pytest.raises(Unreachable, match="the answer is lost"):
            enrol_with(plane, home, code, "second")
        assert device.status().identity.device == "sensor"
    enrol_with(plane, home, code, "second")
    device.sync()
    assert [list(plane.retained(name)) for name in ("sensor", "second")] == [[1], []]
    assert plane.retained("sensor")[1]["eventId"] in sent


def enrol_and_lose(plane: Plane, home: Path, code: str, name: str = "sensor") -> None:
    """Let the service answer an enrolment, and lose the response."""
    post = HttpClient.post

    def post_and_lose(*args: Any) -> None:
        post(*args)
        raise Lost

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(HttpClient, "post", post_and_lose)
        with pytest.raises(Lost):
            enrol_with(plane, home, code, name)


def codes(device: Device) -> list[str]:
    return [condition.code for condition in device.status().conditions]


@pytest.mark.parametrize("meanwhile", ["nothing", "rotation", "enrolment", "refusal"])
def test_a_repeated_enrolment_ends_with_the_newest_key(plane: Plane, home: Path, device: Device, meanwhile: str):
    """The service lets only the newest key recover an expired credential."""
    enrol_and_lose(plane, home, code := plane.invite("sensor", adds_key=True))
    if meanwhile == "rotation":
        device.rotate_key()
    elif meanwhile == "enrolment":
        enrol_and_lose(plane, home, plane.invite("sensor", adds_key=True))
    elif meanwhile == "refusal":
        with pytest.raises(NotEnrolled):
            enrol_with(plane, home, "pse_" + "0" * 43)
    device.sync()
    assert codes(device) == ["enrolment_unfinished"]
    enrol_with(plane, home, code)
    newest = plane.query("SELECT keyid FROM keys WHERE tenant = %s ORDER BY registered_at DESC LIMIT 1")
    assert (codes(device), [(device.status().identity.keyid,)]) == ([], newest)


def test_a_failed_rotation_after_an_enrolment_keeps_the_newest_key(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    enrol_and_lose(plane, home, code := plane.invite("sensor", adds_key=True))
    first, newest = device.status().identity.keyid, device.rotate_key()
    monkeypatch.setattr(identity.Renewer, "_register", Mock(side_effect=Unreachable("down")))
    enrol_with(plane, home, code)
    assert (codes(device), device.status().identity.earlier_keyids) == (["unreachable"], [newest, first])


def test_an_unfinished_rename_asks_for_the_same_arguments(plane: Plane, home: Path, device: Device):
    """With only the code, `init` uses the old name, and the service refuses the code."""
    enrol_and_lose(plane, home, plane.invite("second"), "second")
    [condition] = device.status().conditions
    assert "with the same tenant, name, URL and code" in condition.advice


def test_a_refusal_leaves_no_unfinished_enrolment_and_forgets_no_key(plane: Plane, home: Path, device: Device):
    enrol_and_lose(plane, home, code := plane.invite("second"), "second")
    with pytest.raises(NotEnrolled):
        enrol_with(plane, home, "pse_" + "0" * 43)
    assert codes(device) == []
    enrol_with(plane, home, code, "second")


@pytest.mark.parametrize("was_unfinished", [False, True])
@pytest.mark.parametrize("fault", ["closed port", "no TLS"])
def test_an_enrolment_that_cannot_connect_changes_no_condition(
    plane: Plane, home: Path, device: Device, fault: str, was_unfinished: bool
):
    """Regression: after a mistyped URL, a working device warned that it may lose its access."""
    code = plane.invite("sensor", adds_key=True)
    if was_unfinished:
        enrol_and_lose(plane, home, code)
    url = f"http://127.0.0.1:{free_port()}" if fault == "closed port" else plane.url.replace("http", "https")
    with pytest.raises(Unreachable, match="cannot be reached"):
        enrol(Home(home), url=url, tenant=plane.tenant, device="sensor", code=code)
    assert codes(device) == ["enrolment_unfinished"] * was_unfinished


def test_an_enrolment_that_fails_after_connecting_is_unfinished(plane: Plane, home: Path, device: Device):
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(enrolment, "_read_next_sequences", Mock(side_effect=Unreachable("down")))
        with pytest.raises(Unreachable):
            enrol_with(plane, home, plane.invite("sensor", adds_key=True))
    assert codes(device) == ["enrolment_unfinished"]


def test_a_fleet_code_clears_its_failed_attempt(plane: Plane, home: Path, device: Device):
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(enrolment, "_is_enrolled", lambda *_, **__: False)
        enrol_and_lose(plane, home, code := FLEET_CODE_PREFIX + "0" * 43)
    assert codes(device) == ["enrolment_unfinished"]
    enrol_with(plane, home, code)
    assert codes(device) == []


def test_a_fleet_code_works_for_another_name_after_a_lost_response(plane: Plane, tmp_path: Path):
    """The service refuses the first attempt's key under another name."""
    code = plane.operate(create_fleet_code, NewFleetCode("kiosks", ["apollo"], 9, expires_in_s=600)).code
    enrol_and_lose(plane, home := tmp_path / "kiosk", code, "first")
    enrol_with(plane, home, code, "second")
    assert Device.inspect(home).identity.device == "second"


@pytest.mark.parametrize("name", ["sensor", "second"])
def test_an_enrolment_clears_only_the_conditions_that_it_may_have_ended(plane: Plane, tmp_path: Path, name: str):
    plane, home = plane.with_tenant("apollo", "gemini"), Home(tmp_path / "home")
    plane.enrol(home.root, "sensor", "apollo", "gemini")
    kept = {"command 1 in apollo": "handler_died", "commands of apollo": "handler_failed", "outbox": "outbox_full"}
    ended = {"receiving": "key_revoked", "commands of gemini": "handler_failed", "settling in apollo": "key_revoked"}
    for subject, code in (kept | ended).items():
        home.conditions.report(subject, code, "a problem")
    plane.enrol(home.root, name, adds_key=name == "sensor")
    assert {each.subject: each.code for each in home.conditions.current()} == (kept if name == "sensor" else {})


def test_an_enrolment_repeats_its_failed_reads(plane: Plane, tmp_path: Path):
    responses = itertools.cycle([answer("502 X", b"<html>"), None])  # As a strict rate limit does.
    plane = plane.with_tenant("apollo", "gemini", "mercury")
    with listening(between(plane.url, lambda request: next(responses) if request.startswith(b"GET") else None)) as port:
        plane.enrol(tmp_path / "home", "sensor", "apollo", "gemini", "mercury", url=f"http://127.0.0.1:{port}")


def deny_apollo(request: bytes) -> bytes | None:
    """Act as a firewall that refuses one project's paths."""
    return answer("403 X", b"<html>") if b"/projects/apollo/" in request else None


@pytest.mark.parametrize("cause", ["new name", "new project", "known conflict"])
def test_an_enrolment_names_the_stream_that_it_needs(plane: Plane, tmp_path: Path, opened: Opened, cause: str):
    plane, home = plane.with_tenant("apollo", "gemini"), tmp_path / "home"
    plane.enrol(home, "sensor", "gemini" if cause == "new project" else "apollo")
    if cause == "known conflict":
        opened(home).outbox.block("apollo", Reason.SEQUENCE_CONFLICT)
    name = "second" if cause == "new name" else "sensor"
    message = f"project apollo .*status 403.* GET /v1/projects/apollo/streams/{name}"
    with listening(between(plane.url, deny_apollo)) as port, pytest.raises(Unreachable, match=message):
        plane.enrol(home, name, adds_key=name == "sensor", url=f"http://127.0.0.1:{port}")


@pytest.mark.parametrize("is_restored", [False, True])
def test_an_enrolment_leaves_the_check_of_an_unreadable_known_stream_to_the_sync(
    plane: Plane, home: Path, device: Device, *, is_restored: bool
):
    sent = send(device, 1, 2)
    device.sync()
    device._store.write("UPDATE events SET state = 'pending' WHERE sequence = 2")  # The acknowledgement was lost.
    if is_restored:
        device._store.write("DELETE FROM events")
        device._store.write("UPDATE streams SET next = 1, contiguous = 0, highest = 0")
    plane.revoke_key(device.status().identity.keyid)
    with listening(between(plane.url, deny_apollo)) as port:
        plane.enrol(home, "sensor", adds_key=True, url=f"http://127.0.0.1:{port}")
    set_url(device, plane.url)
    sent |= send(device, 3)
    if is_restored:
        assert device.sync().blocked == {"apollo": Reason.SEQUENCE_CONFLICT}
        device.recover()
    assert device.sync().blocked == {}
    assert [number for number in plane.numbers("sensor") if number] == list(sent.values())


def test_a_session_follows_a_new_url(plane: Plane, tmp_path: Path, opened: Opened):
    (plane := plane.with_tenant(signs=False)).enrol(home := tmp_path / "home", "sensor")
    session = opened(home)._workers.session
    plane.enrol(home, "sensor", adds_key=True, url=(url := f"{plane.url}/"))
    assert session.endpoint()[0] == url


def test_home_with_an_empty_outbox_is_renamed_without_the_old_service(plane: Plane, home: Path, device: Device):
    device._store.write("UPDATE device SET url = 'http://127.0.0.1:1'")
    plane.enrol(home, "second")
    assert device.status().identity.device == "second"


def test_replacing_a_revoked_key_signs_pending_events_again_with_the_same_sequences(
    plane: Plane, home: Path, device: Device
):
    sent = send(device, *range(1, 6))
    plane.revoke_key(device.status().identity.keyid)
    assert device.sync().blocked == {"apollo": "key_revoked"}
    plane.enrol(home, "sensor", adds_key=True)
    assert device.sync().acknowledged == 5
    require_once(plane, device, "sensor", sent)


def test_device_with_a_lost_home_resumes_its_stream_and_fills_gaps(plane: Plane, tmp_path: Path, opened: Opened):
    plane.enrol(tmp_path / "old", "sensor")
    with Device(tmp_path / "old") as old:
        send(old, *range(1, 6))
        old._store.write("UPDATE events SET state = 'rejected' WHERE sequence IN (2, 4)")
        old._workers.syncer._streams()[0][0]._reconcile = lambda *_: True  # The old device leaves these two gaps.
        old.sync()
    assert plane.cursor("sensor") == (1, 5)
    plane.enrol(tmp_path / "new", "sensor", adds_key=True)
    device = opened(tmp_path / "new")
    assert device.send("heartbeat", beat(6)).sequence == 6
    assert device.sync().filled == 2
    assert plane.cursor("sensor") == (6, 6)
    assert plane.numbers("sensor") == [1, 0, 3, 0, 5, 6]


def test_removed_project_is_kept_only_while_it_has_pending_events(plane: Plane, tmp_path: Path, opened: Opened):
    """The device reports why they are pending."""
    plane = plane.with_tenant("apollo", "hermes", "zeus")
    plane.enrol(tmp_path / "home", "sensor", "apollo", "hermes", "zeus")
    device = opened(tmp_path / "home")
    for project in ("apollo", "zeus"):
        send(device, 1, project=project)
    device.sync()
    send(device, 2, project="zeus")
    plane.enrol(tmp_path / "home", "sensor", "hermes", adds_key=True)
    assert device.send("heartbeat", beat(3)).project == "hermes"
    report = device.sync()
    assert (report.blocked, report.acknowledged) == ({"zeus": "route_mismatch"}, 1)
    assert [stream.project for stream in device.status().streams] == ["hermes", "zeus"]


@pytest.mark.parametrize("drops_all", [False, True])
def test_events_of_a_removed_project_can_be_dropped(plane: Plane, tmp_path: Path, opened: Opened, *, drops_all: bool):
    """Regression: they blocked every sync. If the project returns, heartbeats take their sequences."""
    plane, home = plane.with_tenant("apollo", "zeus"), tmp_path / "home"
    plane.enrol(home, "sensor", "apollo", "zeus")
    device = opened(home)
    device.sync()
    send(device, 1, 2, project="zeus")
    send(device, 3, project="apollo")
    plane.enrol(home, "sensor", "apollo", adds_key=True)
    with pytest.raises(DeviceError, match="left"):
        device.outbox.drop(3)
    with pytest.raises(DeviceError, match="has not left"):
        device.outbox.drop_project("apollo")
    assert device.sync().blocked == {"zeus": "route_mismatch"}
    assert "outbox drop --project zeus" in device.status().conditions[0].advice
    device.outbox.drop(1)
    if drops_all:
        assert device.outbox.drop_project("zeus") == 1
        assert (device.status().conditions, device.sync().blocked) == ([], {})
    plane.enrol(home, "sensor", "apollo", "zeus", adds_key=True)
    send(device, 4, project="zeus")
    device.sync()
    numbers = [payload["data"]["uptimeMs"] for payload in plane.retained("sensor", "zeus").values()]
    assert (numbers, plane.numbers("sensor")) == ([0, 0 if drops_all else 2, 4], [3])


def test_pending_events_prevent_a_change_of_tenant(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Events stored during the enrolment count too."""
    other = plane.with_tenant()
    plane.retire("sensor")
    send(device, 1)
    with pytest.raises(DeviceError, match=f"1 events of tenant {plane.tenant} wait here"):
        other.enrol(home, "sensor")
    device._store.write("DELETE FROM events")

    ask = enrolment._redeem

    def ask_late(*arguments: object, **options: object) -> object:
        found = ask(*arguments, **options)  # pyright: ignore[reportArgumentType]
        send(device, 2)
        return found

    with monkeypatch.context() as patched:
        patched.setattr(enrolment, "_redeem", ask_late)
        with pytest.raises(DeviceError, match="1 events of tenant"):
            other.enrol(home, "sensor")
    assert device.status().identity.tenant == plane.tenant
    device._store.write("DELETE FROM events")
    other.enrol(home, "third")
    with Device(home) as restarted:
        send(restarted, 3)
    device.sync()
    assert other.numbers("third") == [3]
    assert plane.retained("sensor") == {}


def test_credential_recovery_in_flight_does_not_follow_a_change_of_tenant(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    other = plane.with_tenant()
    plane.query("UPDATE credentials SET expires_at = now() WHERE tenant = %s")
    with monkeypatch.context() as patched:
        patched.setattr(identity, "read_attempts", lambda _: other.enrol(home, "sensor") or {})
        with pytest.raises(IdentityChanged):
            device._workers.session.recover_credential(device._workers.down)
    with Device(home) as restarted:
        send(restarted, 1)
    device.sync()
    assert other.numbers("sensor") == [1]


def test_a_report_does_not_follow_a_change_of_tenant(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    other, describe, request = plane.with_tenant("zeus"), Reporter._describe, HttpClient._exchange
    bodies: list[bytes] = []

    def describe_and_enrol(reporter: Reporter, streams: Any) -> object:
        document = describe(reporter, streams)
        monkeypatch.setattr(Reporter, "_describe", describe)
        other.enrol(home, "sensor", "zeus")
        return document

    def record(client: HttpClient, method: str, url: str, path: str, body: bytes, *rest: Any) -> Response:
        bodies.extend([body] * path.endswith("/report"))
        return request(client, method, url, path, body, *rest)

    monkeypatch.setattr(Reporter, "_describe", describe_and_enrol)
    monkeypatch.setattr(HttpClient, "_exchange", record)
    device.sync()
    assert (bodies, device.status().conditions) == ([], [])
    device.sync()
    assert [b"zeus" in body for body in bodies] == [True]


def test_a_new_identity_checks_its_streams_again(plane: Plane, home: Path, device: Device, tmp_path: Path):
    """The identity changes while the sync waits for the lock. The new name has a gap from an earlier installation."""
    device.sync()
    plane.enrol(tmp_path / "earlier", "second")
    plane.query("UPDATE streams SET highest = 2, above = '\\x02' WHERE tenant = %s AND producer = 'second'")
    lock = device._home.lock

    def enrol_and_lock(*arguments: Any, **options: Any) -> Any:
        del device._home.lock
        plane.enrol(home, "second", adds_key=True)
        send(device, 1)
        return lock(*arguments, **options)

    device._home.lock = enrol_and_lock  # pyright: ignore[reportAttributeAccessIssue]
    assert device.sync().filled == 1


def test_a_sync_after_a_failed_first_enrolment_is_no_success(plane: Plane, tmp_path: Path, opened: Opened):
    with pytest.raises(Unreachable):
        plane.enrol(tmp_path / "home", "sensor", url="http://127.0.0.1:1")
    with pytest.raises(NotEnrolled):
        opened(tmp_path / "home").sync()


def test_file_in_place_of_the_home_is_reported_before_the_code_is_used(plane: Plane, tmp_path: Path):
    (tmp_path / "home").write_text("x")
    code = plane.invite("sensor")
    with pytest.raises(HomeUnusable, match=r"cannot be created.* set POSTSEAL_DEVICE_HOME"):
        enrol_with(plane, tmp_path / "home", code)
    enrol_with(plane, tmp_path / "other", code)


def test_an_event_that_outgrows_the_limit_is_rejected_and_leaves_no_gap(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    send(device, 1, idempotency_key="k" * 100)
    send(device, 2)
    [(largest,)] = device._store.query("SELECT max(length(payload)) FROM events")
    plane.retire("sensor")
    with monkeypatch.context() as patched:
        patched.setattr(
            enrolment,
            "fetch_keyset",
            lambda *_, **_options: patched.setattr(wire_payload.encode_payload, "__defaults__", ({}, largest)),
        )
        plane.enrol(home, "sensor-renamed")
    assert [entry.reason for entry in device.outbox.entries("rejected")] == ["payload_invalid"]
    device.sync()
    assert plane.cursor("sensor-renamed") == (1, 1)


def test_a_device_can_take_a_new_name_after_its_url_is_gone(plane: Plane, home: Path, opened: Opened):
    with Device(home) as device:
        send(device, 1)
        device._store.write("UPDATE device SET url = 'http://127.0.0.1:1'")
    target = {"url": plane.url, "tenant": plane.tenant, "device": "renamed", "code": plane.invite("renamed")}
    with pytest.raises(Unreachable, match=r"--skip-sync.*another home.*invite --add-key"):
        enrol(Home(home), **target)
    enrol(Home(home), skip_sync=True, **target)
    assert opened(home).sync().acknowledged == 1


def test_a_project_that_the_device_left_is_not_blocked(
    service: Plane, tmp_path: Path, opened: Opened, caplog: pytest.LogCaptureFixture
):
    plane, home = service.with_tenant("apollo", "gemini"), tmp_path / "home"
    plane.enrol(home, "sensor", "apollo", "gemini")
    with Device(home) as device:
        device.send("acme.unknown", {}, project="gemini")
        assert device.sync().rejected == 1
    plane.enrol(home, "sensor", "apollo", adds_key=True)
    assert "has left the projects that the code omits: gemini." in caplog.text
    assert opened(home).sync().blocked == {}


@pytest.mark.parametrize("waits_in_file", [False, True])
@pytest.mark.usefixtures("late_results")
def test_a_project_that_the_device_left_keeps_the_result_of_a_running_command(
    service: Plane, tmp_path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, *, waits_in_file: bool
):
    """The result and the record of the command were dropped, so it ran again when the project came back."""
    plane, home, runs = service.with_tenant("apollo", "gemini"), tmp_path / "home", list[Command]()
    plane.enrol(home, "sensor", "apollo", "gemini")
    plane.deliver("sensor", project="gemini")

    def leave(command: Command) -> dict[str, int]:
        runs.append(command)
        plane.enrol(home, "sensor", "apollo", adds_key=True)
        return {"run": len(runs)}

    device = opened(home)
    with monkeypatch.context() as patched:
        if waits_in_file:
            patched.setattr(device.outbox, "write_result", Mock(side_effect=HomeUnusable("the disk is read-only")))
        device.receive(leave)
    device.receive(runs.append)
    plane.enrol(home, "sensor", "apollo", "gemini", adds_key=True)
    plane.make_due()
    assert (opened(home).receive(runs.append).duplicates, len(runs)) == (1, 1)
    device.sync()
    assert [entry.data["value"] for entry in device.outbox.entries("acknowledged")] == [{"run": 1}]


def test_a_revoked_key_is_not_trusted_while_no_key_set_can_be_verified(plane: Plane, device: Device):
    plane.deliver("sensor")
    with as_owner(plane.access) as owner:
        owner.execute("UPDATE signing_keys SET state = 'revoked' WHERE tenant = %s", [plane.tenant])
        owner.execute("INSERT INTO keysets VALUES (%s, 2)", [plane.tenant])
    with pytest.raises(Unreachable, match="activate a signing key"):
        device.receive(lambda _event: None)
    plane.create_signing_key()
    assert device.receive(lambda _event: None).claimed == 0
    assert [condition.code for condition in device.status().conditions] == ["signing_keys_replaced"]


def test_enrolment_waits_while_its_address_is_over_the_limit(
    plane: Plane, tmp_path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    """Of 500 devices that enrolled from one address at once, 200 failed."""
    code, charge, refusals = plane.invite("sensor"), Authenticator.charge, [1, 2]

    async def refuse_twice(authenticator: Authenticator, peer: str, **options: bool) -> str:
        if refusals and refusals.pop():
            raise RateLimited(Reason.PEER_RATE_LIMITED, Quota(False, 1, 0, 0.01, 1), bytes(16))  # noqa: FBT003
        return await charge(authenticator, peer, **options)

    monkeypatch.setattr(Authenticator, "charge", refuse_twice)
    with monkeypatch.context() as impatient:
        impatient.setattr(enrolment, "RATE_LIMIT_WAIT_S", 0.0)
        with pytest.raises(Unreachable, match="peer_rate_limited"):
            enrol_with(plane, tmp_path / "home", code)
    enrol_with(plane, tmp_path / "home", code)
    assert opened(tmp_path / "home").send("heartbeat", beat(1)).sequence == 1


def test_enrolment_outlasts_a_short_outage_behind_a_proxy(
    plane: Plane, tmp_path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    code, charge, faults = plane.invite("sensor"), Authenticator.charge, [Unavailable("the database is down")]
    responses = (answer(f"{status} X", b"<html>") for status in (502, 502, 504))

    async def fail_once(authenticator: Authenticator, peer: str, **options: bool) -> str:
        if faults:
            raise faults.pop()
        return await charge(authenticator, peer, **options)

    monkeypatch.setattr(Authenticator, "charge", fail_once)
    with listening(between(plane.url, lambda _: next(responses, None))) as port:
        url = f"http://127.0.0.1:{port}"
        init = partial(
            enrolment.enrol, Home(tmp_path / "home"), url=url, tenant=plane.tenant, device="sensor", code=code
        )
        with pytest.raises(Unreachable, match="502"):  # The `timing` fixture allows no wait.
            init()
        monkeypatch.setattr(enrolment, "OUTAGE_WAIT_S", 600.0)
        init()
    assert opened(tmp_path / "home").send("heartbeat", beat(1)).sequence == 1


def test_enrolment_is_repeated_after_a_lost_response(plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    lost = list[bytes]()

    def lose_first(request: bytes) -> bytes | None:
        if lost:
            return None
        lost.append(forward(plane.url, request))
        return b""

    monkeypatch.setattr(enrolment, "OUTAGE_WAIT_S", 600.0)
    with listening(between(plane.url, lose_first)) as port:
        plane.enrol(tmp_path / "home", "sensor", url=f"http://127.0.0.1:{port}")
    assert b'"credential"' in lost[0]


def record_pauses(monkeypatch: pytest.MonkeyPatch, *, first_s: float, later_s: float) -> list[float]:
    """Give enrolments their real time limit, a fixed backoff, and a clock that only the returned pauses advance."""
    pauses = list[float]()

    def new_backoff() -> Mock:
        return Mock(pause_s=Mock(side_effect=itertools.chain([first_s], itertools.repeat(later_s))))

    monkeypatch.setattr(enrolment, "OUTAGE_WAIT_S", OUTAGE_WAIT_S)
    monkeypatch.setattr(enrolment, "time", SimpleNamespace(sleep=pauses.append, monotonic=lambda: sum(pauses)))
    monkeypatch.setattr(enrolment, "Backoff", new_backoff)
    return pauses


@pytest.mark.parametrize(("path", "max_requests"), [(b"/enrolments", 25), (b"/keys", 50)])
def test_an_enrolment_gives_up_after_five_minutes(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: bytes, max_requests: int
):
    """A gateway can forward the requests that it reports as failed, and a code allows only 100 repeats."""
    pauses = record_pauses(monkeypatch, first_s=1, later_s=8)
    failing = between(plane.url, lambda request: answer("503 X", b"<html>") if path in request else None)
    with listening(failing) as port, pytest.raises(Unreachable, match="503"):
        plane.enrol(tmp_path / "home", "sensor", url=f"http://127.0.0.1:{port}")
    assert 285 < sum(pauses) <= 300
    assert len(pauses) < max_requests


@pytest.mark.parametrize(
    ("path", "status"),
    [(b"/enrolments", "520 X"), (b"/enrolments", "503 X"), (b"/streams/", "502 X"), (b"/streams/", "429 X")],
)
def test_each_request_of_an_enrolment_outlasts_a_failover_or_a_rate_limit(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: bytes, status: str
):
    """A CI job failed after the service had taken its name, so a new runner could not enrol."""
    pauses = record_pauses(monkeypatch, first_s=20, later_s=20)

    def respond(request: bytes) -> bytes | None:
        return answer(status, b"<html>") if path in request and len(pauses) < 8 else None

    with listening(between(plane.url, respond)) as port:
        plane.enrol(tmp_path / "home", "sensor", url=f"http://127.0.0.1:{port}")
        assert len(pauses) == 8
        if path == b"/streams/":  # The home now knows the stream's sequence, so it need not wait.
            pauses.clear()
            plane.enrol(tmp_path / "home", "sensor", url=f"http://127.0.0.1:{port}", adds_key=True)
            assert len(pauses) <= enrolment.READ_REPEATS


@pytest.mark.parametrize("path", [b"/v1/keys", b"/v1/keyset"])
def test_the_read_of_the_signing_keys_outlasts_a_failover_that_the_service_reports(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: bytes
):
    pauses = record_pauses(monkeypatch, first_s=7, later_s=7)

    def respond(request: bytes) -> bytes | None:
        is_failing = re.match(rb"GET %s\b" % path, request) and len(pauses) < 3
        return answer("503 X", problem("unavailable", status=503, retryable=True)) if is_failing else None

    with listening(between(plane.url, respond)) as port:
        plane.enrol(tmp_path / "home", "sensor", url=f"http://127.0.0.1:{port}")
    assert len(pauses) == 3


def test_an_enrolment_names_a_proxy_that_removes_the_credential(plane: Plane, tmp_path: Path):
    def remove(request: bytes) -> bytes:
        return forward(plane.url, request.replace(b"Authorization:", b"Removed:"))

    with listening(between(plane.url, remove)) as port, pytest.raises(DeviceError, match=r"just issued.*Authorization"):
        plane.enrol(tmp_path / "home", "sensor", url=f"http://127.0.0.1:{port}")


def test_an_enrolment_names_a_blocked_request_for_keys(plane: Plane, tmp_path: Path):
    def block(request: bytes) -> bytes | None:
        return answer("403 X", b"<html>") if b"/v1/keys" in request else None

    with listening(between(plane.url, block)) as port, pytest.raises(Unreachable, match="must allow GET /v1/keys"):
        plane.enrol(tmp_path / "home", "sensor", url=f"http://127.0.0.1:{port}")


def test_enrolment_outlasts_an_outage_after_a_long_rate_limit(
    plane: Plane, tmp_path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    pauses = list[float]()

    def respond(_request: object) -> bytes | None:
        return answer(("502 X", "429 X", "502 X")[len(pauses)], b"<html>") if len(pauses) < 3 else None

    monkeypatch.setattr(enrolment, "OUTAGE_WAIT_S", 30.0)
    monkeypatch.setattr(enrolment, "time", SimpleNamespace(sleep=pauses.append, monotonic=lambda: 60 * len(pauses)))
    with listening(between(plane.url, respond)) as port:
        plane.enrol(tmp_path / "home", "sensor", url=f"http://127.0.0.1:{port}")
    assert opened(tmp_path / "home").send("heartbeat", beat(1)).sequence == 1


@pytest.mark.parametrize("status", ["429 X", "503 X"])
def test_flows_of_several_requests_pass_a_gateway_that_allows_no_burst(
    plane: Plane, tmp_path: Path, opened: Opened, status: str
):
    """Regression: each flow started again from its first request, and its second request was always refused."""
    home, responses = tmp_path / "home", itertools.cycle([None, answer(status, b"<html>")])
    with listening(between(plane.url, lambda _: next(responses))) as port:
        url = f"http://127.0.0.1:{port}"
        plane.enrol(home, "first", url=url)
        opened(home).send("heartbeat", beat(1))
        plane.enrol(home, "sensor", url=url)  # The previous device syncs first.
        opened(home).recover()
        plane.deliver("sensor")
        assert opened(home).receive(print).handled == 1
    assert (plane.numbers("first"), plane.states("sensor")) == ([1], ["delivered"])


@pytest.mark.parametrize("status", ["401 X", "413 X", "502 X"])
def test_the_request_after_another_failure_passes_a_gateway_that_allows_no_burst(status: str):
    """Regression: the probe or recovery that follows a failure was always throttled, so the device stayed stuck."""
    responses = iter([answer(status, b"<html>"), answer("503 X", b"<html>"), answer("200 OK", b"1")])
    with (
        listening(between("", lambda _: next(responses))) as port,
        closing(HttpClient(Session(f"http://127.0.0.1:{port}"))) as client,
    ):
        with pytest.raises(Unreachable, match=f"status {status[:3]}"):
            client.get("/")
        assert client.get("/").read(int) == 1


def test_a_gateway_that_keeps_refusing_gets_no_further_repeats():
    requests = list[bytes]()
    with (
        listening(recording(requests, answer("503 X", b"<html>"))) as port,
        closing(HttpClient(Session(f"http://127.0.0.1:{port}"))) as client,
    ):
        for _ in range(3):
            with pytest.raises(Unreachable, match="status 503"):
                client.get("/v1/keys")
    assert len(requests) == 3 + THROTTLED_REPEATS


@pytest.mark.parametrize("is_recorded", [False, True])
def test_a_failed_enrolment_keeps_its_key_only_if_the_attempt_is_recorded(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_recorded: bool
):
    """Regression: an unused key took the last inode of the disk."""
    home, replace_private = Home(tmp_path / "home"), enrolment.replace_private
    init = partial(enrol, home, url=plane.url, tenant=plane.tenant, device="sensor", code=plane.invite("sensor"))

    def fail(file: Path, content: bytes) -> None:
        if is_recorded:  # Only the folder's sync fails.
            replace_private(file, content)
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(enrolment, "replace_private", fail)
        with pytest.raises(HomeUnusable, match="No space"):
            init()
    assert len(list(home.keys.iterdir())) == is_recorded
    init()
    assert len(list(home.keys.iterdir())) == 1


def test_a_repeated_enrolment_that_fails_keeps_only_the_registered_keys(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """After attempts with two codes, a repeat creates a further key for a rotation."""
    home = Home(tmp_path / "home")
    init = partial(enrol, home, url=plane.url, tenant=plane.tenant, device="sensor")
    monkeypatch.setattr(enrolment, "_save", Mock(side_effect=HomeUnusable("the disk has failed")))
    for adds_key, tries in ((False, 1), (True, 2)):
        code = plane.invite("sensor", adds_key=adds_key)
        for _ in range(tries):
            with pytest.raises(HomeUnusable, match="the disk has failed"):
                init(code=code)
    registered = {keyid for [keyid] in plane.query("SELECT keyid FROM keys WHERE tenant = %s")}
    assert {file.stem for file in home.keys.iterdir()} == registered
