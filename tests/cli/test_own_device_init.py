"""`postseal device init`: codes, renames and added keys."""

import re
from functools import partial
from pathlib import Path

import pytest
from own_machine import HEARTBEAT, Machine, Service, invitation_code

from postseal.cli import own_device
from postseal.device.logs import log
from postseal.device.storage.home import Activity, Home
from ran import Cli

pytestmark = pytest.mark.system


def test_refused_code_leaves_nothing_that_blocks_a_retry(machine: Machine, service: Service):
    ran = machine("init", "acme", "d1", "--url", service.url, "--code", "wrong")
    assert "Check the tenant and the name first" in ran.why
    assert "keyring" in machine("init", "acme", "d1", "--url", service.url, "--code", "wrong", "--keyring").why
    assert not (machine.home / "keyring").exists()


def test_a_repeated_code_succeeds_and_changes_nothing(machine: Machine, service: Service, operator: Cli, tenant: str):
    init, code = partial(machine, "init", tenant, "d1", "--url", service.url), invitation_code(operator, tenant, "d1")
    keyid = init("--code", code, "--json").document["keyid"]
    machine("send", "heartbeat", HEARTBEAT)
    assert "the code is not for d1" in init("--code", "another").why
    assert "the code is not for d2" in machine("init", tenant, "d2", "--code", code, "--skip-sync").why
    status = init("--code", code, "--json").document
    assert (status["keyid"], status["streams"][0]["pending"], status["conditions"]) == (keyid, 1, [])


def test_enrolling_as_another_device_names_the_old_one_and_keeps_its_keys(device: Machine, operator: Cli, tenant: str):
    assert "are in files" in device("init", "--code", "c", "--keyring").why
    code = operator("device", "invite", tenant, "d2", "--project", "apollo", "--json").document["code"]
    ran = device("init", tenant, "d2", "--code", code)
    assert ran.err.startswith(f"postseal: this home was d1 of {tenant}\n")
    assert "retire it" in ran.err
    assert ran.out.startswith(f"d2 of {tenant}, at ")


def test_a_rename_names_the_events_that_it_moves(device: Machine, operator: Cli, tenant: str):
    device("send", "heartbeat", HEARTBEAT)
    code = operator("device", "invite", tenant, "d2", "--project", "apollo", "--json").document["code"]
    ran = device("init", tenant, "d2", "--code", code, "--skip-sync")
    assert ran.err.startswith(f"postseal: this home was d1 of {tenant}: pending events are sent under the new name\n")


@pytest.mark.parametrize(
    ("words", "refusal"), [(("--keyring", "--yes"), "are in files"), ((), "add --yes")], ids=["keyring", "tenant"]
)
def test_an_init_judges_the_home_as_an_overlapping_init_leaves_it(
    machine: Machine, service: Service, operator: Cli, tenant: str, *, words: tuple[str, ...], refusal: str
):
    """Regression: both found the home empty, so the later one replaced the device, or sought its key in the keyring."""
    code, lock = invitation_code(operator, tenant, "d1"), Home.lock

    def lock_second(home: Home, activity: Activity) -> object:
        patched.undo()
        assert machine("init", tenant, "d1", "--url", service.url, "--code", code).text.startswith("d1 of ")
        return lock(home, activity)

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(Home, "lock", lock_second)
        assert refusal in machine("init", "globex", "d2", *words, "--url", service.url, "--code", "c").why
    assert machine("status").text.startswith(f"d1 of {tenant}")
    assert not (machine.home / "keyring").exists()


def test_only_a_boot_script_does_not_wait_for_another_init(
    machine: Machine, service: Service, operator: Cli, tenant: str, monkeypatch: pytest.MonkeyPatch
):
    """The other run may be waiting for a confirmation."""
    boot = ("init", tenant, "d1", "--url", service.url, "--code", invitation_code(operator, tenant, "d1"))
    assert machine(*boot).text.startswith("d1 of ")
    monkeypatch.setattr("postseal.device.storage.home.LOCK_TIMEOUT_S", 0.0)
    with Home(machine.home).lock("initialising"):
        assert machine(*boot).text.startswith("d1 of ")
        assert "still initialising" in machine("init", "--code", "another").why


def test_a_terminal_is_asked_before_the_home_becomes_another_device(
    device: Machine, operator: Cli, tenant: str, monkeypatch: pytest.MonkeyPatch
):
    invite = partial(invitation_code, operator, tenant)
    monkeypatch.setattr(own_device, "_is_interactive", lambda: True)
    assert device("init", "--code", invite("d1", "--add-key")).text.startswith("d1 of ")
    rename = ("init", tenant, "d2", "--code", invite("d2"))
    declined = device(*rename, stdin="\n")
    assert (declined.code, declined.out) == (1, "")
    assert f"is d1 of {tenant}. A second device needs its own --home." in declined.err
    assert device("status").text.startswith("d1 of ")
    assert device(*rename, stdin="y\n").out.startswith("d2 of ")  # The code is still valid.
    assert device("init", tenant, "d3", "--code", invite("d3"), "--yes").out.startswith("d3 of ")


def test_a_terminal_is_asked_before_the_url_changes(device: Machine, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(own_device, "_is_interactive", lambda: True)
    assert "at http://127.0.0.1:1?" in device("init", "--url", "http://127.0.0.1:1", "--code", "c", stdin="\n").err


@pytest.mark.parametrize("code", ["c", own_device.FLEET_CODE_PREFIX])
def test_a_script_must_confirm_the_new_url_of_a_restored_service(device: Machine, code: str):
    assert "add --yes" in device("init", "--restored", "--url", "http://127.0.0.1:1", "--code", code).why


def test_a_script_must_confirm_another_tenant(device: Machine):
    """Regression: a second job took over a shared runner's home, and the first job's events reached its tenant."""
    assert "add --yes" in device("init", "globex", "d1", "--code", "c").why
    assert "the code is not for d1 of globex" in device("init", "globex", "d1", "--code", "c", "--yes").why


def test_a_script_must_confirm_another_url(device: Machine, service: Service):
    """Regression: a staging job took over a production home, because both tenants had the same name."""
    init = partial(device, "init", "--code", "c", "--url")
    other = service.url.replace("127.0.0.1", "localhost")
    assert f"at {other}, add --yes" in init(other).why
    assert "the code is not for d1" in init(other, "--yes").why
    assert "the code is not for d1" in init(f"{service.url}/").why


@pytest.mark.parametrize("command", ["sync", "receive", "rotate-key", "status"])
def test_advice_names_the_home_if_the_default_is_another_device(
    device: Machine, operator: Cli, tenant: str, command: str
):
    """Regression: the advised `init` renamed the device of the default home."""
    (other := device.home.with_name("other")).joinpath("keys").mkdir(parents=True)
    assert operator("device", "retire", tenant, "d1").code == 0
    device("send", "heartbeat", HEARTBEAT)
    device("sync")
    for default in (device.home, other, other / "missing"):
        ran = Machine(default)(command, "--home", device.home)
        option = f" --home {device.home}" if default == other else ""
        assert f"`postseal device init{option} TENANT NEW-NAME" in ran.out + ran.err


def test_the_home_is_added_to_device_commands_in_the_log_but_not_to_data(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the advised `outbox drop 1` deleted an event of the default home."""
    advice = "`postseal device status{0}`, `outbox drop{0} 1`, `postseal device invite`, the next `sync`\n"

    def advise(_home: str) -> None:
        log.warning(advice.format(""))
        own_device.echo(advice.format("").strip())
        raise SystemExit(0)

    (machine.home / "keys").mkdir(parents=True)
    monkeypatch.setattr(own_device, "Device", advise)
    ran = machine("outbox", "list", "--home", home := machine.home.with_name("a b"))
    assert (ran.out, ran.err) == (advice.format(""), "postseal: " + advice.format(f" --home '{home}'"))


def test_an_empty_variable_does_not_select_the_default_home():
    with pytest.raises(own_device.DeviceError, match="empty"):
        own_device.Home(environment={"POSTSEAL_DEVICE_HOME": ""})


def test_a_url_with_the_api_version_is_explained(machine: Machine, service: Service):
    assert "adds /v1 itself" in machine("init", "acme", "d1", "--url", f"{service.url}/v1/", "--code", "c").why


def test_an_invitation_that_adds_a_key_warns_about_the_old_one(device: Machine, operator: Cli, tenant: str):
    assert "revoke" not in operator("device", "invite", tenant, "d2", "--project", "apollo").text
    invited = operator("device", "invite", tenant, "d1", "--project", "apollo", "--add-key")
    assert invited.code == 0
    assert "`postseal key revoke` and `postseal credential revoke`" in invited.err
    status, successor = device("status", "--json").document, Machine(device.home.with_name("successor"))
    listed = operator("credential", "list", tenant, "--device", "d1").text
    [credential_id] = re.findall("[0-9a-f-]{36}", listed)
    assert operator("key", "revoke", tenant, status["keyid"]).code == 0
    assert operator("credential", "revoke", tenant, credential_id).code == 0
    [code] = re.findall(r"--code (\S+)", invited.out)
    assert successor("init", tenant, "d1", "--url", status["url"], "--code", code).code == 0
    assert (successor("receive").code, device("receive").code) == (0, 1)


@pytest.mark.parametrize("arguments", ["acme d1", "--code c", "--url http://127.0.0.1:1", "--keyring"])
def test_a_recovery_refuses_the_arguments_of_an_enrolment(machine: Machine, arguments: str):
    assert "--recover takes no" in machine("init", "--recover", *arguments.split()).err


def test_a_folder_that_is_named_by_mistake_keeps_its_mode(machine: Machine):
    (machine.home / "keys").mkdir(parents=True)
    machine.home.chmod(0o775)
    machine("status")
    assert machine.home.stat().st_mode & 0o777 == 0o775


@pytest.mark.parametrize(("value", "folder"), [("/state", "/state"), ("relative", "~/.local/state")])
def test_the_default_home_does_not_depend_on_the_working_directory(value: str, folder: str):
    assert Home(None, {"XDG_STATE_HOME": value}).root == Path(folder, "postseal/device").expanduser()


def test_a_malformed_name_or_fleet_code_is_explained(machine: Machine, service: Service):
    assert "name is invalid" in machine("init", "acme", "Runner_1", "--url", service.url, "--code", "psf_a").why
    assert "begins with `psf_`" in machine("init", "acme", "--url", service.url, "--code", '"psf_a"').err


def test_another_users_home_is_not_abandoned(device: Machine, monkeypatch: pytest.MonkeyPatch):
    """Regression: after a container's user id changed, the advice was to choose a new folder."""
    device.home.chmod(0o770)
    monkeypatch.setattr(Home, "make_private", lambda _: None)  # Only the owner can change the mode.
    monkeypatch.setattr("os.geteuid", lambda: 5002)
    with pytest.raises(own_device.DeviceError, match="Run this as the owner"):
        Home(device.home).create()
