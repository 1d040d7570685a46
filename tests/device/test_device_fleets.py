"""Fleet codes, and the recovery of an expired credential with the device's key."""

import shutil
import socket
import threading
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from plane import PROJECT, Opened, Plane, pending, running_plane, send

from outgoing import new_destination
from postseal.cli import own_device
from postseal.database.access import Access
from postseal.delivery.destinations import DestinationName, delete_destination
from postseal.delivery.retirement import retire_device
from postseal.device import Device, identity
from postseal.device.enrolment import enrol
from postseal.device.identity import read_identity
from postseal.device.keys import SigningKey
from postseal.device.network.http import HttpClient, Session
from postseal.device.network.responses import Problem, Response
from postseal.device.storage.home import Home
from postseal.device.storage.store import Store
from postseal.errors import AdminError, DeviceError, HomeUnusable, NotEnrolled, OutboxFull, Refused, Unreachable
from postseal.registry import authentication
from postseal.registry.credentials import (
    CredentialFilter,
    CredentialName,
    NewRecovery,
    revoke_credential,
    revoke_credentials,
    set_recovery,
)
from postseal.registry.devices import DeviceName, withdraw_all_invitations
from postseal.registry.fields import Request
from postseal.registry.fleet_codes import (
    FleetCodeName,
    FleetCodeQuery,
    NewFleetCode,
    create_fleet_code,
    list_fleet_codes,
    revoke_fleet_code,
)
from postseal.registry.operation import Operator
from postseal.wire import ed25519
from postseal.wire.envelope import to_base64url
from postseal.wire.proofs import generate_credential, recovery_code
from until import WAIT_LIMIT_S

RECOVERY, REFUSED = "/v1/device/recovery", "enrolment_refused"
Change = Callable[[Plane], object]


@pytest.fixture(scope="module")
def service(lasting_access: Access, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Plane]:
    """A service that notices an expiry at once."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(authentication, "CACHE_TTL_S", 0)
        with running_plane(lasting_access, tmp_path_factory.mktemp("keys"), peer_burst=10_000) as plane:
            yield plane


@contextmanager
def losing_responses(lost_path: str) -> Generator[None]:
    """Let requests to a path take effect, and then fail."""
    exchange = HttpClient._exchange

    def lose(client: HttpClient, method: str, url: str, path: str, *rest: Any) -> Response:
        response = exchange(client, method, url, path, *rest)
        if path == lost_path:
            raise Unreachable("lost")
        return response

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(HttpClient, "_exchange", lose)
        yield


def post(plane: Plane, path: str, document: dict[str, str]) -> str:
    """Return the reason for the refusal, or an empty string. Like a device, repeat if a lock wait timed out."""
    with closing(HttpClient(Session(plane.url))) as http:
        while (reason := http.post(path, document).reason) == "unavailable":
            pass
    return reason


def new_code(plane: Plane, max_devices: int, expires_at_ms: int = 4_000_000_000_000) -> str:
    return plane.operate(create_fleet_code, NewFleetCode("kiosks", [PROJECT], max_devices, expires_at_ms)).code


def application(plane: Plane, code: str, name: str) -> dict[str, str]:
    return {"code": code, "device": name, **SigningKey(ed25519.generate()).registration(plane.tenant, name, code)}


def codes(home: Path) -> list[str]:
    return [each.code for each in Device.inspect(home).conditions]


def usage(plane: Plane) -> tuple[str, int]:
    [code] = plane.operate(list_fleet_codes, FleetCodeQuery()).items
    return code.state, code.enrolled


def test_concurrent_enrolments_and_their_repeats_never_exceed_the_count(plane: Plane):
    code = new_code(plane, 5)
    requests = [each for n in range(10) for each in [application(plane, code, f"kiosk-{n}")] * 2]
    with ThreadPoolExecutor(10) as pool:
        reasons = list(pool.map(partial(post, plane, "/v1/enrolments"), requests))
    assert reasons[::2] == reasons[1::2]
    assert sorted(reasons[::2]) == [""] * 5 + [REFUSED] * 5
    assert usage(plane) == ("used-up", 5)
    assert plane.query("SELECT account FROM devices WHERE tenant = %s") == [("kiosks",)] * 5


def test_an_installer_can_repeat_after_a_lost_response_and_after_success(plane: Plane, tmp_path: Path, opened: Opened):
    code, home = new_code(plane, 1), tmp_path / "home"
    args = own_device.parser().parse_args(
        ["init", plane.tenant, "--url", plane.url, "--code", code, "--home", str(home)]
    )
    with losing_responses("/v1/enrolments"), pytest.raises(Unreachable):
        args.handler(args)
    for number in (1, 2):
        args.handler(args)
        device = opened(home)
        send(device, number)
        device.sync()
    [[name]] = plane.query("SELECT device FROM keys WHERE tenant = %s")
    assert plane.numbers(name) == [1, 2]
    with pytest.raises(NotEnrolled, match="used up"):
        enrol(Home(tmp_path / "other"), url=plane.url, tenant=plane.tenant, device="", code=code)


def enrol_unnamed(plane: Plane, home: Path, code: str) -> str:
    """Return the generated name."""
    enrol(Home(home), url=plane.url, tenant=plane.tenant, device="", code=code)
    return Device.inspect(home).identity.device


@pytest.mark.parametrize("url", ["http://127.0.0.1:1", "https://behind-the-proxy.example"])
def test_an_image_that_was_booted_offline_has_no_key_to_share(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, url: str
):
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:1")
    image, code = tmp_path / "image", new_code(plane, 2)
    with pytest.raises(Unreachable):
        enrol(Home(image), url=url, tenant=plane.tenant, device="", code=code)
    with pytest.raises(NotEnrolled, match=r"no device here yet\. Run"):
        Device.inspect(image)
    assert len({enrol_unnamed(plane, shutil.copytree(image, tmp_path / copy), code) for copy in "ab"}) == 2


def test_a_wrong_fleet_code_costs_one_request_per_attempt(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """Regression: a first attempt also sent a GET, and a second attempt also tried a new name."""
    exchange, methods = HttpClient._exchange, list[str]()
    monkeypatch.setattr(HttpClient, "_exchange", lambda *args: methods.append(args[1]) or exchange(*args))
    for _ in range(2):
        with pytest.raises(NotEnrolled, match=r"the fleet code is wrong.*not for the tenant"):
            enrol_unnamed(plane, tmp_path / "home", "psf_" + "A" * 43)
    assert methods == ["POST", "POST"]


def test_a_copy_of_an_unfinished_enrolment_takes_another_name(
    plane: Plane, tmp_path: Path, caplog: pytest.LogCaptureFixture
):
    image, code = tmp_path / "image", new_code(plane, 2)
    with losing_responses("/v1/enrolments"), pytest.raises(Unreachable):
        enrol_unnamed(plane, image, code)
    with pytest.raises(NotEnrolled, match=r"did not finish.* Do not copy this home"):
        Device.inspect(image)
    first = enrol_unnamed(plane, shutil.copytree(image, tmp_path / "first"), code)
    with Device(tmp_path / "first") as device:
        device.sync()
    assert enrol_unnamed(plane, shutil.copytree(image, tmp_path / "second"), code) != first
    assert "copied" in caplog.text


def test_a_home_that_keeps_failing_takes_only_two_names(plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Otherwise one boot script could use up the fleet code."""
    monkeypatch.setattr("postseal.registry.enrolment.MAX_REPEATS", 0)
    monkeypatch.setattr("postseal.device.enrolment._read_next_sequences", Mock(side_effect=Unreachable("blocked")))
    code = new_code(plane, 9)
    for failure in (Unreachable, Unreachable, NotEnrolled, NotEnrolled):
        with pytest.raises(failure, match=r"blocked|tried it too often"):
            enrol_unnamed(plane, tmp_path / "home", code)
    assert usage(plane) == ("valid", 2)


def test_a_machine_that_has_lost_its_home_is_told_how_to_keep_its_name(plane: Plane, tmp_path: Path):
    plane.enrol(tmp_path / "lost", "kiosk")
    with pytest.raises(NotEnrolled, match=f"device invite {plane.tenant} kiosk --project PROJECT --add-key"):
        enrol(Home(tmp_path / "new"), url=plane.url, tenant=plane.tenant, device="kiosk", code=new_code(plane, 1))


def boot_command(plane: Plane, home: Path) -> Callable[[], None]:
    """Enrol `home` with a fleet code, and return a function that repeats the command."""
    words = ["init", plane.tenant, "kiosk", "--url", plane.url, "--code", new_code(plane, 1), "--home", str(home)]
    args = own_device.parser().parse_args(words)
    args.handler(args)
    return partial(args.handler, args)


def test_a_boot_command_leaves_the_backlog_to_the_application(plane: Plane, tmp_path: Path, opened: Opened):
    """Regression: the upload outlasted systemd's start timeout, so the application never started."""
    boot, device = boot_command(plane, tmp_path / "home"), opened(tmp_path / "home")
    send(device, 1)
    boot()
    assert pending(device) == [1]


@pytest.mark.parametrize("has_failed_attempt", [False, True])
def test_a_boot_command_does_not_wait_for_a_network_that_hangs(
    plane: Plane,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    has_failed_attempt: bool,
):
    """A lookup has no timeout, and cannot be aborted."""
    boot, may_end = boot_command(plane, tmp_path / "home"), threading.Event()
    if has_failed_attempt:
        with losing_responses("/v1/enrolments"), pytest.raises(Unreachable):
            plane.enrol(tmp_path / "home", "kiosk", adds_key=True)
    monkeypatch.setattr("postseal.device.enrolment.CHECK_WAIT_S", 0.05)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: may_end.wait() and socket.inet_aton("no address"))
    with ThreadPoolExecutor() as pool:
        try:
            pool.submit(boot).result(WAIT_LIMIT_S)
        finally:
            may_end.set()
    assert Home(tmp_path / "home").enrolling.exists() == has_failed_attempt
    assert "the service did not confirm that" in caplog.text


@pytest.mark.parametrize("change", ["url", "name", "tenant"])
def test_a_boot_command_succeeds_on_a_full_disk_and_undoes_no_change(
    plane: Plane,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    capsys: pytest.CaptureFixture[str],
    change: str,
):
    home = tmp_path / "home"
    words = ["init", plane.tenant, "kiosk", "--url", plane.url, "--code", new_code(plane, 9), "--home", str(home)]
    args = own_device.parser().parse_args(words)
    with monkeypatch.context() as patched:
        patched.setattr(Device, "sync", Mock(side_effect=OutboxFull("the disk is full")))
        args.handler(args)
        args.handler(args)
    if change == "url":
        plane.enrol(home, "kiosk", adds_key=True, url=plane.url.replace("127.0.0.1", "localhost"))
    else:
        (plane if change == "name" else plane.with_tenant()).enrol(home, "lobby")
        args.device = "kiosk" if change == "name" else None
    keyid = Device.inspect(home).identity.keyid
    with pytest.raises(DeviceError, match="a fleet code does not change") if change == "tenant" else nullcontext():
        args.handler(args)
    status = Device.inspect(home)
    assert (status.identity.keyid, status.conditions) == (keyid, [])
    assert caplog.text.count("a fleet code does not change") == (change != "tenant")
    assert ("A second device needs its own --home" in caplog.text) == (change != "tenant")
    assert "this home was" not in capsys.readouterr().err


@pytest.mark.usefixtures("home")
def test_a_fleet_code_takes_no_name_that_is_in_use_and_refusals_do_not_count(plane: Plane):
    code = new_code(plane, 9)
    assert post(plane, "/v1/enrolments", application(plane, code, "kiosk")) == ""
    plane.invite("invited")
    plane.query("INSERT INTO devices VALUES (%s, 'retired', 'x', now(), now())")
    new_destination(plane.access, tenant=plane.tenant)
    for name in ("kiosk", "sensor", "invited", "retired", "orders", "controlplane"):
        assert post(plane, "/v1/enrolments", application(plane, code, name)) == REFUSED, name
    assert post(plane, "/v1/enrolments", application(plane, code, "signed") | {"device": "unsigned"}) == REFUSED
    assert post(plane, "/v1/enrolments", application(plane.with_tenant(), code, "foreign")) == REFUSED
    assert usage(plane) == ("valid", 1)


@pytest.mark.parametrize("use", ["streams SET highest = 1, contiguous = 1", "presence SET reported_at = now()"])
def test_a_replayed_enrolment_gets_no_credential_of_a_working_device(plane: Plane, use: str):
    request = application(plane, new_code(plane, 9), "kiosk")
    assert post(plane, "/v1/enrolments", request) == ""
    plane.query(f"UPDATE {use} WHERE tenant = %s")
    assert post(plane, "/v1/enrolments", request) == REFUSED


def test_repeats_create_a_bounded_number_of_credentials(plane: Plane, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.registry.enrolment.MAX_REPEATS", 2)
    request = application(plane, new_code(plane, 1), "kiosk")
    assert [post(plane, "/v1/enrolments", request) for _ in range(4)] == ["", "", "", REFUSED]


def test_a_fleet_code_takes_no_name_that_another_project_awaits(service: Plane):
    plane = service.with_tenant(PROJECT, "gemini")
    new_destination(plane.access, "awaited", tenant=plane.tenant, project="gemini", mode="pull")
    assert post(plane, "/v1/enrolments", application(plane, new_code(plane, 1), "awaited")) == REFUSED


def test_a_push_destination_reserves_its_name_forever_but_only_in_its_project(service: Plane):
    plane = service.with_tenant(PROJECT, "gemini")
    new_destination(plane.access, "foreign", tenant=plane.tenant, project="gemini")
    new_destination(plane.access, "deleted", tenant=plane.tenant)
    plane.operate(delete_destination, DestinationName(PROJECT, "deleted"))
    code = new_code(plane, 2)
    assert post(plane, "/v1/enrolments", application(plane, code, "foreign")) == ""
    assert post(plane, "/v1/enrolments", application(plane, code, "deleted")) == REFUSED


def test_retiring_disables_no_destination_of_another_project(service: Plane, tmp_path: Path):
    plane = service.with_tenant(PROJECT, "gemini")
    new_destination(plane.access, "awaited", tenant=plane.tenant, project="gemini", mode="pull")
    plane.enrol(tmp_path / "home", "awaited")

    async def retire(operator: Operator, request: DeviceName) -> None:
        operator.projects = frozenset([PROJECT])
        await retire_device(operator, request)

    plane.operate(retire, DeviceName("awaited"))
    assert plane.query("SELECT project FROM destinations WHERE tenant = %s AND disabled_at IS NOT NULL") == [(PROJECT,)]


ENDINGS: list[tuple[str, Change]] = [
    ("revoked", lambda plane: plane.operate(revoke_fleet_code, FleetCodeName("kiosks"))),
    ("revoked", lambda plane: plane.operate(withdraw_all_invitations, Request())),
    ("expired", lambda plane: plane.query("UPDATE fleet_codes SET expires_at = now() WHERE tenant = %s")),
]


@pytest.mark.parametrize(("state", "end"), ENDINGS)
def test_an_ended_code_accepts_neither_new_devices_nor_repeats(plane: Plane, state: str, end: Change):
    with pytest.raises(AdminError, match="in the future"):
        new_code(plane, 9, expires_at_ms=1)
    code = new_code(plane, 9)
    first, second = application(plane, code, "first"), application(plane, code, "second")
    assert post(plane, "/v1/enrolments", first) == ""
    end(plane)
    assert [post(plane, "/v1/enrolments", each) for each in (first, second)] == [REFUSED] * 2
    assert usage(plane) == (state, 1)


def expire(plane: Plane) -> None:
    """Let all credentials have expired a year ago."""
    plane.query("UPDATE credentials SET expires_at = now() - interval '365 days' WHERE tenant = %s")


def recoveries(plane: Plane) -> int:
    return len(plane.query("SELECT 1 FROM audit_events WHERE tenant = %s AND action = 'device.recover-credential'"))


def test_a_device_recovers_after_each_year_in_a_drawer(plane: Plane, device: Device, home: Path, opened: Opened):
    for year in (1, 2, 3):
        expire(plane)
        send(device, year)
        with ThreadPoolExecutor() as pool:  # Sending and receiving notice the expiry at the same time.
            receiving = pool.submit(opened(home).receive, print, wait_s=0)
            device.sync()
            receiving.result()
    assert (plane.numbers("sensor"), recoveries(plane)) == ([1, 2, 3], 3)


def test_a_recovery_clears_the_refusal_of_another_job(plane: Plane, device: Device):
    """Regression: the status advised a new enrolment until the next `receive`."""
    expire(plane)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(identity, "_next_credential", Mock(side_effect=OutboxFull("the disk is full")))
        with pytest.raises(NotEnrolled):
            device.receive(print, wait_s=0)
    send(device, 1)
    device.sync()
    assert device.status().conditions == []


@pytest.mark.parametrize("expires_again", [False, True])
def test_recovery_survives_lost_responses(plane: Plane, device: Device, expires_again: bool):
    with losing_responses("/v1/device/keys"), pytest.raises(Unreachable):
        device.rotate_key()
    expire(plane)
    send(device, 1)
    device.sync()
    expire(plane)
    send(device, 2)
    with losing_responses(RECOVERY), pytest.raises(Unreachable):
        device.sync(retry_for_s=0)
    if expires_again:
        expire(plane)
    device.sync()
    assert (plane.numbers("sensor"), recoveries(plane)) == ([1, 2], 2 + expires_again)


@pytest.mark.parametrize("is_own_tenant", [True, False])
def test_an_unfinished_enrolment_allows_a_recovery_only_in_the_same_tenant(
    plane: Plane, device: Device, home: Path, is_own_tenant: bool
):
    """The enrolment's key is the newest. A tenant that was created again lacks the device's current key."""
    with losing_responses("/v1/enrolments"), pytest.raises(Unreachable):
        plane.enrol(home, "sensor", adds_key=True)
    if not is_own_tenant:
        device._store.write("UPDATE device SET keyid = ?", device._keys.generate().keyid)
    before = read_identity(device._store).credential
    expire(plane)
    send(device, 1)
    with nullcontext() if is_own_tenant else pytest.raises(NotEnrolled):
        device.sync()
    assert (read_identity(device._store).credential != before) == is_own_tenant
    assert plane.numbers("sensor") == [1] * is_own_tenant


def revoke_oldest_credential(plane: Plane) -> None:
    [[oldest], _] = plane.query("SELECT credential_id::text FROM credentials WHERE tenant = %s ORDER BY created_at")
    plane.operate(revoke_credential, CredentialName(oldest))


def replace_machine(plane: Plane) -> None:
    assert post(plane, "/v1/enrolments", application(plane, plane.invite("sensor", adds_key=True), "sensor")) == ""
    expire(plane)


BLOCKERS: dict[str, Change] = {
    "retired": lambda plane: plane.retire("sensor"),
    "key revoked": lambda plane: plane.revoke_key(plane.query("SELECT keyid FROM keys WHERE tenant = %s")[0][0]),
    "one credential revoked": revoke_oldest_credential,
    "all credentials revoked": lambda plane: plane.operate(revoke_credentials, CredentialFilter()),
    "replaced": replace_machine,
    "too late": lambda plane: plane.operate(set_recovery, NewRecovery(364)),
    "turned off": lambda plane: plane.operate(set_recovery, NewRecovery(0)),
}


@pytest.mark.parametrize("blocker", BLOCKERS)
def test_recovery_is_refused(plane: Plane, device: Device, blocker: str):
    expire(plane)
    device.sync()
    expire(plane)
    BLOCKERS[blocker](plane)
    send(device, 1)
    with pytest.raises(NotEnrolled):
        device.sync()
    assert recoveries(plane) == 1


@pytest.mark.parametrize(
    "history",
    [
        [[PROJECT], [PROJECT, "zeus"]],
        [[PROJECT, "zeus"], [PROJECT], [PROJECT, "zeus"]],
        [[PROJECT], ["zeus"]],
        [[PROJECT, "zeus"], ["zeus"]],
    ],
    ids=["joins", "rejoins", "moves", "leaves"],
)
def test_a_change_of_projects_ends_earlier_keys_and_credentials(
    service: Plane, opened: Opened, tmp_path: Path, history: list[list[str]]
):
    """Regression: the holder of an earlier key could recover the new credential, or make its own the newest."""
    plane = service.with_tenant(PROJECT, "zeus")
    for index, projects in enumerate(history[:-1]):
        plane.enrol(tmp_path / f"home-{index}", "sensor", *projects, adds_key=index > 0)
    plane.query("UPDATE keys SET accept_until = now() + interval '1 year' WHERE tenant = %s AND state = 'retiring'")
    plane.enrol(tmp_path / "real", "sensor", *history[-1], adds_key=True)
    token = generate_credential()
    renewal = {"credentialId": str(token.credential_id), "secretHash": to_base64url(token.secret_hash)}
    for earlier in map(opened, tmp_path.glob("home-*")):
        with pytest.raises(DeviceError):
            earlier.rotate_key()
        assert earlier._workers.down.post("/v1/device/credential", renewal).reason == REFUSED
    for lasting in (
        "SELECT 1 FROM keys WHERE tenant = %s AND coalesce(accept_until, 'infinity') > now() + '8 days'",
        "SELECT 1 FROM credentials WHERE tenant = %s AND expires_at > now() + '8 days'",
    ):
        assert len(plane.query(lasting)) == 1

    expire(plane)
    real = opened(tmp_path / "real")
    send(real, 1, project="zeus")
    assert real.sync().acknowledged == 1


def test_an_operator_of_one_project_cannot_end_the_recovery_of_a_shared_device(service: Plane, tmp_path: Path):
    async def revoke_as_narrow_operator(operator: Operator, request: CredentialName) -> None:
        operator.projects = frozenset([PROJECT])
        await revoke_credential(operator, request)

    plane = service.with_tenant(PROJECT, "zeus")
    plane.enrol(tmp_path, "sensor")
    [[narrow]] = plane.query("SELECT credential_id::text FROM credentials WHERE tenant = %s")
    plane.enrol(tmp_path, "sensor", PROJECT, "zeus", adds_key=True)
    with pytest.raises(Refused, match="role_forbidden"):
        plane.operate(revoke_as_narrow_operator, CredentialName(narrow))
    plane.enrol(tmp_path, "sensor", adds_key=True)  # The device leaves the other project.
    plane.operate(revoke_as_narrow_operator, CredentialName(narrow))


@pytest.mark.usefixtures("restored")
@pytest.mark.parametrize(
    "blocker", ["recovered already", "retired", "key revoked", "all credentials revoked", "turned off"]
)
def test_a_restore_allows_one_recovery_and_undoes_no_revocation(plane: Plane, device: Device, blocker: str):
    def lose_credentials() -> None:
        device._store.write(
            "UPDATE device SET credential = ?, credential_before = NULL", generate_credential().reveal()
        )

    lose_credentials()
    BLOCKERS.get(blocker, lambda _: device.sync())(plane)
    lose_credentials()
    send(device, 1)
    with pytest.raises(NotEnrolled):
        device.sync()
    assert recoveries(plane) == (blocker not in BLOCKERS)


def test_a_device_past_the_recovery_limit_is_told_that_its_credential_expired(plane: Plane, device: Device):
    expire(plane)
    device._store.write("UPDATE device SET credential_expires_ms = 1")
    plane.operate(set_recovery, NewRecovery(364))
    with pytest.raises(NotEnrolled, match=r"credential has expired.* revoked.* recovery period.* Ask an operator"):
        device.sync()
    assert [each.code for each in device.status().conditions if each.subject == "sending"] == ["credential_refused"]


def test_the_status_shows_a_refused_recovery_only_once(plane: Plane, device: Device):
    send(device, 1)
    expire(plane)
    device._store.write("UPDATE device SET credential_expires_ms = 1")
    plane.operate(set_recovery, NewRecovery(364))
    assert [each.code for each in device.status().conditions] == ["credential_may_have_ended"]
    with pytest.raises(NotEnrolled):
        device.sync()
    assert [each.code for each in device.status().conditions] == ["credential_refused"]


def test_a_recovery_that_another_process_wins_is_no_refusal(
    plane: Plane, device: Device, home: Path, monkeypatch: pytest.MonkeyPatch
):
    expire(plane)
    device._store.write("UPDATE device SET credential_expires_ms = 1")
    send(device, 1)

    def after_other_process(store: Store) -> object:
        monkeypatch.setattr(identity, "_next_credential", next_credential)
        with Device(home) as other:
            other.receive(lambda _: None)
        return next_credential(store)

    next_credential = identity._next_credential
    monkeypatch.setattr(identity, "_next_credential", after_other_process)
    assert device.sync(retry_for_s=0).acknowledged == 1


def test_a_backup_whose_credential_was_renewed_and_has_expired_needs_a_code(plane: Plane, home: Path, tmp_path: Path):
    """Otherwise an old backup would be enough to act as a device that is still working."""
    backup = shutil.copytree(home, tmp_path / "backup")
    expire(plane)
    with Device(home) as device:
        send(device, 1)
        device.sync()
    with Device(backup) as device:
        device._store.write("UPDATE device SET credential_expires_ms = 1")
        send(device, 2)
        with pytest.raises(NotEnrolled, match=r"credential has expired.* old backup.* Ask an operator for a code"):
            device.recover()
    plane.enrol(backup, "sensor", adds_key=True)
    with Device(backup) as device:
        device.sync()
    assert plane.numbers("sensor") == [1, 2]


def test_a_recovery_cannot_be_forged_altered_or_replayed(plane: Plane, device: Device):
    def request(key: SigningKey) -> dict[str, str]:
        token = generate_credential()
        proof = key.registration(plane.tenant, "sensor", recovery_code(token.credential_id, token.secret_hash))
        credential = {"credentialId": str(token.credential_id), "secretHash": to_base64url(token.secret_hash)}
        return {"tenant": plane.tenant, "device": "sensor"} | proof | credential

    own = device._keys.find(read_identity(device._store).keyid)
    genuine, forged = request(own), request(SigningKey(ed25519.generate()))
    assert post(plane, RECOVERY, genuine) == REFUSED  # The credential is still valid.
    expire(plane)
    for wrong in (forged, *(genuine | {name: forged[name]} for name in ("credentialId", "secretHash", "proof"))):
        assert post(plane, RECOVERY, wrong) == REFUSED
    assert [post(plane, RECOVERY, each) for each in (genuine, genuine, request(own))] == ["", "", REFUSED]
    expire(plane)
    with closing(HttpClient(Session(plane.url))) as http:
        assert (http.post(RECOVERY, genuine).read(dict)["expired"], recoveries(plane)) == (True, 1)
    assert plane.query("SELECT 1 FROM credentials WHERE tenant = %s AND expires_at > now()") == []


def test_a_boot_command_succeeds_while_a_gateway_strips_the_credential(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    """Regression: the application did not start, and the status warned of an unfinished enrolment afterwards."""
    boot, transmit = boot_command(plane, tmp_path / "home"), HttpClient._transmit

    def strip(client: HttpClient, method: str, url: str, path: str, body: Any, headers: Any, *rest: Any) -> Response:
        headers = {name: value for name, value in headers.items() if name != "Authorization"}
        return transmit(client, method, url, path, body, headers, *rest)

    monkeypatch.setattr(HttpClient, "_transmit", strip)
    boot()
    assert "no proxy changes the Authorization header" in capsys.readouterr().err
    with pytest.raises(NotEnrolled):
        enrol(Home(tmp_path / "home"), url=plane.url, tenant=plane.tenant, device="kiosk", code="pse_" + "0" * 43)
    assert codes(tmp_path / "home") == ["credential_refused"]
    for attempt in (partial(plane.enrol, tmp_path / "home", "kiosk", adds_key=True), boot):
        with suppress(NotEnrolled):  # The service has accepted the invitation. A later refusal must not hide that.
            attempt()
        assert codes(tmp_path / "home") == ["credential_refused", "enrolment_unfinished"]


@pytest.mark.parametrize("next_step", ["boot", "sync"])
def test_a_boot_command_shows_a_refused_credential_until_it_works_again(
    plane: Plane, tmp_path: Path, opened: Opened, capsys: pytest.CaptureFixture[str], next_step: str
):
    """Regression: a status without any problem followed the refusal."""
    boot = boot_command(plane, tmp_path / "home")
    plane.query("UPDATE credentials SET revoked_at = now() WHERE tenant = %s")
    boot()
    assert "! the service does not accept this device's credential" in capsys.readouterr().out
    plane.query("UPDATE credentials SET revoked_at = NULL WHERE tenant = %s")
    boot() if next_step == "boot" else opened(tmp_path / "home").sync()
    assert codes(tmp_path / "home") == []


@pytest.mark.parametrize("problem", [Problem("/problems/unavailable", "unavailable", retryable=True), None])
def test_a_boot_command_keeps_a_refusal_unless_the_service_confirms_the_credential(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, problem: Problem | None
):
    """Regression: the service's 503, or a gateway's own JSON, counted as a success."""
    boot = boot_command(plane, tmp_path / "home")
    plane.query("UPDATE credentials SET revoked_at = now() WHERE tenant = %s")
    Home(tmp_path / "home").conditions.report("reporting", "credential_refused", "refused")
    monkeypatch.setattr(HttpClient, "get", lambda *_: Response(problem, b"{}", None, None, Mock()))
    boot()
    assert codes(tmp_path / "home") == ["credential_refused"]


def test_a_boot_command_succeeds_with_a_refused_credential_on_a_read_only_disk(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    boot = boot_command(plane, tmp_path / "home")
    monkeypatch.setattr(HttpClient, "get", Mock(side_effect=NotEnrolled("refused", code="credential_refused")))
    monkeypatch.setattr(Home, "pause_syncing", Mock(side_effect=HomeUnusable("read-only")))
    boot()
    assert capsys.readouterr().err.splitlines()[-2:] == ["postseal: refused", "postseal: read-only"]


def test_the_status_tells_a_running_enrolment_from_an_interrupted_one(plane: Plane, tmp_path: Path):
    home = Home(tmp_path / "home")
    with losing_responses("/v1/enrolments"), pytest.raises(Unreachable):
        plane.enrol(home.root, "kiosk")
    with home.lock("initialising"), pytest.raises(NotEnrolled, match="still running"):
        Device.inspect(home.root)
    with pytest.raises(NotEnrolled, match="did not finish"):
        Device.inspect(home.root)
