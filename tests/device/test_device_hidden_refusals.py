"""A gateway replaces the body of every error response, so only the status of a refusal reaches the device."""

import re
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from hostile import answer, between, forward, listening
from plane import PROJECT, Opened, Plane, send, set_url

from postseal.correlation import new_correlation_id
from postseal.device import Device, Unreachable, identity
from postseal.device.enrolment import enrol
from postseal.device.identity import read_identity
from postseal.device.keys import KeyStore
from postseal.device.network import http
from postseal.device.receiving import claims
from postseal.device.storage.home import Home
from postseal.errors import KeyUnusable, Reason
from postseal.registry.authentication import Authenticator, RateLimited
from postseal.wire.proofs import generate_credential
from until import until

EXPIRE = "UPDATE credentials SET expires_at = now() WHERE tenant = %s"
CREDENTIALS = "SELECT credential, credential_before, credential_next, credential_renews_ms FROM device"


@contextmanager
def gateway(
    plane: Plane,
    device: Device | None,
    own_status: Callable[[bytes], int | None] = lambda _: None,
    error_status: int | None = None,
) -> Generator[str]:
    """`own_status` selects the requests that the gateway refuses itself. `error_status` replaces the service's."""

    def respond(request: bytes) -> bytes:
        if status := own_status(request):
            return answer(f"{status} X", b"<html>")
        response = forward(plane.url, request)
        status = int(response[9:12])
        return response if status == 200 else answer(f"{error_status or status} X", b"<html>")

    with listening(between(plane.url, respond)) as port:
        url = f"http://127.0.0.1:{port}"
        if device:
            set_url(device, url)
        yield url


def use_unknown_credential(device: Device, *, keeps_previous: bool = False) -> None:
    """The service refuses this credential at once. Its cache would delay the refusal of a real one."""
    update = "UPDATE device SET credential_before = CASE WHEN ? THEN credential END, credential = ?"
    device._store.write(update, keeps_previous, generate_credential().reveal())


def lose_rotations(plane: Plane, device: Device) -> None:
    """Act as if the service was restored to a time before two rotations."""
    first = device.status().identity.keyid
    device.rotate_key()
    device.rotate_key()
    plane.query("DELETE FROM keys WHERE tenant = %s AND device = 'sensor' AND keyid <> %s", first)
    plane.query("UPDATE keys SET state = 'active', accept_until = NULL WHERE tenant = %s AND keyid = %s", first)


@pytest.mark.parametrize("has_lost_keys", [False, True])
def test_an_expired_credential_is_recovered(plane: Plane, device: Device, has_lost_keys: bool):
    if has_lost_keys:
        lose_rotations(plane, device)
    plane.query(EXPIRE)
    use_unknown_credential(device)
    send(device, 1)
    with gateway(plane, device):
        assert device.sync(retry_for_s=0).acknowledged == 1
    assert device.status().conditions == []


@pytest.mark.parametrize(
    "path", ["/deliveries/claim", "/deliveries/settle", "/device/report", "/device/kinds", "/streams/sensor"]
)
def test_the_status_names_a_refused_request_once(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, path: str
):
    for interval in ("report.REPORT_INTERVAL_S", "sending.sync.RECONCILE_INTERVAL_S", "sending.sync.KINDS_INTERVAL_S"):
        monkeypatch.setattr(f"postseal.device.{interval}", 0)
    device.send("acme.unknown", {})
    device.sync()
    plane.deliver("sensor", 1)
    with gateway(plane, device, lambda request: 403 if path.encode() in request else None), suppress(Unreachable):
        device.sync(retry_for_s=0)
        device.receive(print)
    assert len(re.findall(rf"must allow \w+ \S+{path}", str(device.status().conditions))) == 1


def test_a_gateway_that_blocks_the_recovery_is_named(plane: Plane, device: Device):
    """Regression: the advice named the request that had needed the credential."""
    use_unknown_credential(device)
    send(device, 1)
    blocking = between(plane.url, lambda request: answer("403 X", b"<html>") if b"/recovery" in request else None)
    with listening(blocking) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable, match=r"credential.*must allow POST /v1/device/recovery") as raised:
            device.sync(retry_for_s=0)
    assert "/streams" not in str(raised.value)


@pytest.mark.usefixtures("restored")
def test_a_credential_that_a_restore_has_lost_is_recovered(plane: Plane, device: Device):
    use_unknown_credential(device, keeps_previous=True)
    send(device, 1)
    with gateway(plane, device):
        assert device.sync(retry_for_s=0).acknowledged == 1


def test_a_gateway_that_refuses_some_requests_does_not_bring_back_the_previous_credential(plane: Plane, device: Device):
    device._store.write("UPDATE device SET credential_renews_ms = 0")
    device.sync()
    before = read_identity(device._store)
    current = before.credential.encode()
    with gateway(plane, device, lambda request: 401 if current in request else None), suppress(Unreachable):
        device.receive(print)
    after = read_identity(device._store)
    assert (after.credential, after.credential_renews_ms) == (before.credential, before.credential_renews_ms)
    assert "pass the service's error responses through" in str(device.status().conditions)


@pytest.mark.parametrize("refusals", [1, 2, 3, 1_000])
def test_a_gateway_that_refuses_everything_for_a_while_changes_nothing(plane: Plane, device: Device, refusals: int):
    device._store.write("UPDATE device SET credential_renews_ms = 0")
    device.sync()
    before, statuses = device._store.query(CREDENTIALS), iter([401] * refusals)
    with gateway(plane, device, lambda _: next(statuses, None)), pytest.raises(Unreachable) as caught:
        device.receive(print)
    assert device._store.query(CREDENTIALS) == before
    assert "for a code" not in str(caught.value)


def test_a_revoked_credential_is_suspected_and_its_recovery_is_rare(plane: Plane, device: Device):
    plane.query("UPDATE credentials SET revoked_at = now() WHERE tenant = %s")
    use_unknown_credential(device)
    requests: list[bytes] = []
    with gateway(plane, device, requests.append):
        for _ in range(3):
            with pytest.raises(Unreachable, match=r"gateway.*revoked.*pass the service's error"):
                device.sync(retry_for_s=0)
    assert sum(request.startswith(b"POST /v1/device/recovery") for request in requests) == 1


def test_a_recovery_whose_response_was_replaced_is_repeated(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(identity, "RENEWAL_RETRY_S", 0.0)
    plane.query(EXPIRE)
    use_unknown_credential(device)

    def replace_success(request: bytes) -> int | None:
        return 403 if request.startswith(b"POST /v1/device/recovery") and forward(plane.url, request) else None

    with gateway(plane, device, replace_success), pytest.raises(Unreachable):
        device.receive(print)
    assert len(plane.query("SELECT 1 FROM credentials WHERE tenant = %s")) == 2
    with gateway(plane, device):
        device.receive(print)


def test_a_firewall_rule_does_not_make_the_device_sign_with_its_earlier_keys(plane: Plane, device: Device):
    """Their refusals would look like a thief in the audit log."""
    device.rotate_key()
    device.rotate_key()
    plane.query("UPDATE keys SET accept_until = now() WHERE tenant = %s AND state = 'retiring'")
    paths = list[bytes]()

    def refuse_claims(request: bytes) -> int | None:
        paths.append(request.split()[1])
        return 403 if paths[-1].endswith(b"/claim") else None

    with gateway(plane, device, refuse_claims), pytest.raises(Unreachable):
        device.receive(print)
    assert paths.count(b"/v1/device/keys") == 1


@pytest.mark.parametrize("call", ["sync", "receive", "rotate"])
def test_a_key_that_the_service_has_lost_is_registered_again(plane: Plane, device: Device, call: str):
    lose_rotations(plane, device)
    with gateway(plane, device):
        if call == "sync":
            send(device, 1)
            assert device.sync(retry_for_s=0).acknowledged == 1
        elif call == "rotate":
            device.rotate_key()
        else:
            with suppress(Unreachable):
                device.receive(print)
        plane.deliver("sensor")
        assert device.receive(print).handled == 1


def test_a_project_that_the_device_has_left_fails_no_sync(service: Plane, tmp_path: Path, opened: Opened):
    plane = service.with_tenant(PROJECT, "zeus")
    plane.enrol(tmp_path / "home", "sensor", PROJECT, "zeus")
    send(device := opened(tmp_path / "home"), 1, project="zeus")
    device.sync()
    plane.enrol(tmp_path / "home", "sensor", PROJECT, adds_key=True)
    with gateway(plane, device := opened(tmp_path / "home")):
        assert device.sync(retry_for_s=0).blocked == {}
    with gateway(plane, device := opened(tmp_path / "home"), lambda _: 404), pytest.raises(Unreachable):
        device.sync(retry_for_s=0)
    assert [stream.blocked for stream in device.status().streams] == [None]


def test_an_enrolment_waits_for_a_rate_limit_and_suspects_its_code(plane: Plane, tmp_path: Path):
    statuses = iter([429] * (http.THROTTLED_REPEATS + 2))
    with gateway(plane, None, lambda _: next(statuses, None)) as url:
        plane.enrol(tmp_path / "home", "sensor", url=url)
        code = plane.invite("other")
        with pytest.raises(Unreachable, match="refusal of the code"):
            enrol(Home(tmp_path / "wrong"), url=url, tenant=plane.tenant, device="wrong", code=code)


def test_a_long_poll_does_not_keep_the_only_connection(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """The gateway refuses uploads from the start of a long poll until a claim does not wait."""
    monkeypatch.setattr(claims, "MAX_WAIT_S", 1)
    monkeypatch.setattr(http, "SHORT_PAUSE_S", 0.05)
    device._workers.receiver._claims.max_wait_s = 1
    is_polling = threading.Event()

    def limit(request: bytes) -> int | None:
        if b"/claim" in request:
            (is_polling.clear if b'"wait":0' in request else is_polling.set)()
        return 503 if b"/envelopes" in request and is_polling.is_set() else None

    with gateway(plane, device, limit), device.connected(print):
        assert is_polling.wait(60)
        send(device, 1)
        until(lambda: plane.numbers("sensor") == [1])


@pytest.mark.parametrize(
    ("status", "seems_expired"),
    [*((each, True) for each in (200, 302, 403, 405, 500, 503)), (302, False), (403, False), (500, False)],
)
def test_a_gateways_page_in_place_of_the_401_causes_a_recovery(
    plane: Plane, device: Device, status: int, seems_expired: bool
):
    """The device's clock may be behind. A page that looks like an outage counts only after the expiry by that clock."""

    def replace_401(request: bytes) -> bytes:
        response = forward(plane.url, request)
        return answer(f"{status} X", b"<html>") if response[9:12] == b"401" else response

    plane.query(EXPIRE)
    use_unknown_credential(device)
    if seems_expired:
        device._store.write("UPDATE device SET credential_expires_ms = 1")
    send(device, 1)
    with listening(between(plane.url, replace_401)) as port, suppress(Unreachable):
        set_url(device, f"http://127.0.0.1:{port}")
        device.sync(retry_for_s=0)
    assert plane.numbers("sensor") == ([1] if seems_expired or status < 500 else [])


def replacing_errors(plane: Plane, status: int) -> Callable[[bytes], bytes]:
    def respond(request: bytes) -> bytes:
        response = forward(plane.url, request)
        return response if response[9:10] == b"2" else answer(f"{status} X", b"<html>")

    return respond


@pytest.mark.parametrize(("status", "is_after_outage"), [(302, False), (404, False), (302, True), (403, True)])
def test_a_credential_is_recovered_if_all_errors_get_one_status(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, status: int, is_after_outage: bool
):
    """Regression: after an outage, each refusal began a pause, which held back the recovery forever."""
    if is_after_outage:
        monkeypatch.setattr(http, "REFUSALS_BEFORE_PAUSE", 1)
        monkeypatch.setattr(http, "REFUSAL_PAUSE_S", 600)
    plane.query(EXPIRE)
    use_unknown_credential(device)
    send(device, 1)
    with listening(between(plane.url, replacing_errors(plane, status))) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.sync(retry_for_s=0).acknowledged == 1


def test_a_device_whose_requests_succeed_asks_for_no_recovery(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(identity, "RENEWAL_RETRY_S", 600)
    device.sync()
    requests = list[bytes]()
    with gateway(plane, device, lambda request: requests.append(request) or 404), pytest.raises(Unreachable):
        device.receive(print)
    assert [request for request in requests if b"/recovery" in request] == []


def test_an_unusable_key_is_not_blamed_for_a_login_page(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    send(device, 1)
    monkeypatch.setattr(KeyStore, "find", Mock(side_effect=KeyUnusable("the keyring is locked")))
    with gateway(plane, device, lambda _: 302), pytest.raises(Unreachable):
        device.sync(retry_for_s=0)


@pytest.mark.parametrize(("status", "rotations", "recoveries"), [(429, 1, 1), (502, 2, 2), (302, 4, 2)])
def test_a_rate_limit_or_an_outage_is_not_multiplied_by_the_earlier_keys(
    plane: Plane, device: Device, status: int, rotations: int, recoveries: int
):
    for _ in range(3):
        device.rotate_key()
    requests = list[bytes]()
    with gateway(plane, device, lambda request: requests.append(request) or status):
        with pytest.raises(Unreachable):
            device.rotate_key()
        with pytest.raises(Unreachable):
            device._workers.session.recover_credential(device._workers.down)
    signers = {keyid for request in requests for keyid in re.findall(rb'keyid="(.+?)"', request)}
    proven = {
        key for request in requests if b"/recovery" in request for key in re.findall(rb'"proof":"(.+?)"', request)
    }
    assert (len(signers), len(proven)) == (rotations, recoveries)


def test_a_rate_limit_does_not_start_a_recovery(plane: Plane, device: Device):
    device._store.write("UPDATE device SET credential_expires_ms = 1")
    requests = list[bytes]()
    with gateway(plane, device, lambda request: requests.append(request) or 429), pytest.raises(Unreachable):
        device.rotate_key()
    assert {request.split()[1].partition(b"?")[0] for request in requests} == {b"/v1/device/keys"}


@pytest.mark.parametrize("faults", [[403], [403] * 2, [403] * 3, [302] * 2, [302] * 3, [403, 502, 502], [502] * 3])
def test_a_gateways_brief_fault_does_not_make_a_rotation_retire_another_key(
    plane: Plane, home: Path, device: Device, faults: list[int]
):
    """An enrolment leaves the earlier key active. The rotation used it to sign, and the replaced key stayed active."""
    plane.enrol(home, "sensor", adds_key=True)
    replaced, statuses = read_identity(device._store).keyid, iter(faults)
    with (
        gateway(plane, device, lambda request: next(statuses, None) if b"/device/keys" in request else None),
        suppress(Unreachable),
    ):
        device.rotate_key()
    set_url(device, plane.url)
    device._workers.renewer.renew_if_due(threading.Event())
    assert plane.query("SELECT state FROM keys WHERE tenant = %s AND keyid = %s", replaced) == [("retiring",)]


def test_a_rotation_finishes_behind_a_login_page_after_the_old_key_has_ended(plane: Plane, device: Device):
    old = device.status().identity.keyid
    lose_response = between(plane.url, lambda request: forward(plane.url, request) and answer("502 X", b"<html>"))
    with listening(lose_response) as port, pytest.raises(Unreachable):  # noqa: PT012 - the URL needs the port
        set_url(device, f"http://127.0.0.1:{port}")
        device.rotate_key()
    new = read_identity(device._store).rotating
    plane.query("UPDATE keys SET accept_until = now() WHERE tenant = %s AND keyid = %s AND state = 'retiring'", old)
    with listening(between(plane.url, replacing_errors(plane, 302))) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        device.rotate_key()
    assert device.status().identity.keyid == new


def test_a_recovery_waits_for_the_rate_limit_that_the_401_has_used_up(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: each admitted request got a 401, and the recovery gave up before the limit admitted the next."""
    monkeypatch.setattr(http, "LIMIT_WAIT_S", 3_600.0)
    plane.query(EXPIRE)
    use_unknown_credential(device)
    refusals = [answer("503 X", b"<html>")] * (http.THROTTLED_REPEATS + 2)
    limit = between(plane.url, lambda request: refusals.pop() if refusals and b"/recovery" in request else None)
    with listening(limit) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device._workers.upkeep.http.get("/v1/device/kinds").problem is None


def test_a_neighbour_that_uses_up_the_addresses_permits_does_not_prevent_a_recovery(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    charge = Authenticator.charge

    async def charge_only_proven(self: Authenticator, peer: str, *, proven: str = "", **_: bool) -> str:
        if not proven:
            raise RateLimited(Reason.PEER_RATE_LIMITED, self.limiter.take(peer), new_correlation_id())
        return await charge(self, peer, proven=proven)

    monkeypatch.setattr(Authenticator, "charge", charge_only_proven)
    plane.query(EXPIRE)
    use_unknown_credential(device)
    device._store.write("UPDATE device SET credential_expires_ms = 1")
    send(device, 1)
    assert device.sync(retry_for_s=0).acknowledged == 1


def test_a_passing_login_portal_does_not_delay_the_recovery(plane: Plane, device: Device):
    plane.query(EXPIRE)
    use_unknown_credential(device)
    device._store.write("UPDATE device SET credential_expires_ms = 1")
    send(device, 1)
    with gateway(plane, device, lambda _: 302), pytest.raises(Unreachable):
        device.sync(retry_for_s=0)
    with gateway(plane, device):
        assert device.sync(retry_for_s=0).acknowledged == 1


@pytest.mark.parametrize("error_status", [None, 403, 500])
def test_a_recovery_replaces_a_credential_that_expired_before_the_device_saw_it(
    plane: Plane, device: Device, error_status: int | None
):
    """The response to an earlier renewal was lost, and the device asked for the same credential forever."""
    device._store.write("UPDATE device SET credential_next = credential, credential_expires_ms = 1")
    plane.query(EXPIRE)
    use_unknown_credential(device)
    send(device, 1)
    with gateway(plane, device, error_status=error_status):
        assert device.sync(retry_for_s=0).acknowledged == 1


def test_a_renewal_asks_for_another_credential_after_a_conflict(plane: Plane, device: Device):
    device._store.write("UPDATE device SET credential_renews_ms = 0")
    before = read_identity(device._store).credential_expires_ms
    with gateway(plane, device, lambda request: 409 if b"/device/credential" in request else None):
        device.sync(retry_for_s=0)
    assert [each.subject for each in device.status().conditions] == ["renewal of the credential"]
    with device._store.transaction() as database:
        stored = database.execute("SELECT credential_next, credential_expires_ms FROM device").fetchone()
    assert tuple(stored) == (None, before)


@pytest.mark.parametrize("is_expired", [False, True])
@pytest.mark.parametrize("error_status", [400, 409, 500, 503])
def test_a_rotation_whose_response_was_lost_long_ago_is_finished(
    plane: Plane, device: Device, error_status: int, is_expired: bool
):
    old, new = device.status().identity.keyid, device.rotate_key()
    device._store.write("UPDATE device SET keyid = ?, rotating = ?, keyid_before = NULL", old, new)
    plane.query("UPDATE keys SET accept_until = now() - interval '1 day' WHERE tenant = %s AND keyid = %s", old)
    if is_expired:
        plane.query(EXPIRE)
        use_unknown_credential(device)
        device._store.write("UPDATE device SET credential_expires_ms = 1")
    send(device, 1)
    with gateway(plane, device, error_status=error_status):
        assert device.sync(retry_for_s=0).acknowledged == 1
    assert device.status().identity.keyid == new
