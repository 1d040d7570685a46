"""`postseal key` for device keys and tenant signing keys."""

import json
import subprocess
import time
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from running import POSTSEAL
from test_commands import send

from fleet import Device, as_owner, enrol
from outgoing import new_destination
from postseal.database.access import Access
from postseal.errors import Unavailable
from postseal.wire import ed25519
from postseal.wire.envelope import to_base64url
from ran import Cli

DAY_MS = 86_400_000


@pytest.fixture
def commands(on_database: Cli, access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cli:
    """The command line, with tenant acme, a project and a signing key folder."""
    monkeypatch.setenv("POSTSEAL_SIGNING_KEYS_DIR", str(tmp_path / "signing"))
    new_destination(access)
    return on_database


@pytest.fixture
def device(commands: Cli, access: Access) -> Device:
    """A device that has sent one envelope. Its key id begins with a hyphen, like an option."""
    seeds = (number.to_bytes(32, "big") for number in count())
    device = enrol(
        access, "d1", seed=next(each for each in seeds if ed25519.thumbprint(ed25519.public_key(each))[0] == "-")
    )
    send(access, device, 1)
    return device


def new_key() -> tuple[str, str]:
    """The public key and the id of a key that begins with a hyphen, as one in 64 does."""
    while True:
        public_key = ed25519.public_key(ed25519.generate())
        if (text := to_base64url(public_key)).startswith("-"):
            return text, ed25519.thumbprint(public_key)


def test_register_adds_a_device_key_and_rotate_replaces_it(commands: Cli, access: Access, device: Device) -> None:
    (added, added_id), (new, new_id) = new_key(), new_key()
    registered = commands("key", "register", "acme", "d1", "--public-key", added, "--json").document
    assert registered == {"tenant": "acme", "device": "d1", "keyid": added_id, "retiring": [], "acceptUntilMs": None}
    rotated = commands("key", "rotate", "acme", "d1", "--public-key", new, "--overlap-hours", 2, "--json").document
    assert (rotated["device"], rotated["keyid"]) == ("d1", new_id)
    assert rotated["retiring"] == sorted([device.keyid, added_id])
    rows = {row["keyid"]: row for row in commands("key", "list", "acme", "--json").document["items"]}
    assert {keyid: row["state"] for keyid, row in rows.items()} == {
        device.keyid: "retiring",
        added_id: "retiring",
        new_id: "active",
    }
    assert rows[device.keyid]["acceptUntilMs"] == rotated["acceptUntilMs"]
    assert (rows[device.keyid]["blockers"], rows[new_id]["blockers"]) == (
        ["payload", "retiring", "window"],
        ["active"],
    )
    assert rows[new_id]["lastAcceptedAtMs"] is None
    assert rows[device.keyid]["freeAtMs"] - rows[device.keyid]["lastAcceptedAtMs"] == pytest.approx(
        90 * DAY_MS, abs=600_000
    )
    header, *_ = commands("key", "list", "acme").text.splitlines()
    assert header.split()[:7] == ["keyid", "device", "state", "age", "lastAcceptedAt", "removable", "blockers"]


def test_dry_run_lists_blockers_and_removal_leaves_a_tombstone(commands: Cli, access: Access, device: Device) -> None:
    dry = ("key", "remove", "acme", device.keyid, "--dry-run")
    text = commands(*dry).text
    assert text.startswith(f"key {device.keyid} cannot be removed yet:\n  it is active")
    assert commands("key", "revoke", "acme", device.keyid).text == f"key {device.keyid} is revoked\n"
    found = commands(*dry, "--json").document
    assert [(blocker["kind"], blocker["place"]) for blocker in found["blockers"]] == [
        ("window", None),
        ("payload", "apollo"),
    ]
    assert found["freeAtMs"] == max(blocker["untilMs"] for blocker in found["blockers"])
    assert "cannot be removed until 2" in commands(*dry).text
    why = commands("key", "remove", "acme", device.keyid).why
    assert "cannot be removed yet: its last use keeps it until 2" in why
    assert "; payloads in project apollo that it signed are kept until 2" in why
    assert "`key_removal_days`" in why
    with as_owner(access) as owner:
        past = "last_at = now() - interval '91 days', kept_until = now() - interval '1 day'"
        owner.execute(f"UPDATE key_uses SET {past}".encode())  # noqa: S608 - a constant
    assert commands(*dry).text == f"key {device.keyid} can be removed now\n"
    assert commands("key", "list", "acme").text.splitlines()[1].split()[-4] == "now"
    removed = commands("key", "remove", "acme", device.keyid, "--json").document
    assert removed == {"tenant": "acme", "keyid": device.keyid}
    [row] = commands("key", "list", "acme", "--json").document["items"]
    assert (row["state"], row["blockers"], row["freeAtMs"]) == ("removed", [], None)
    assert commands("key", "remove", "acme", device.keyid).why == "postseal: the key is removed already\n"


def test_key_commands_manage_tenant_signing_keys(commands: Cli, access: Access, tmp_path: Path) -> None:
    assert "has no active signing key" in commands("key", "rotate", "acme").why
    assert not (tmp_path / "signing").exists()
    made = commands("key", "create", "acme", "--json").document
    first, offline = made["keyid"], tmp_path / "offline.pem"
    Path(made["nextKeyFile"]).rename(offline)
    assert f"Copy it to {made['nextKeyFile']}" in commands("key", "rotate", "acme").why
    offline.rename(made["nextKeyFile"]).chmod(0o644)
    assert "cannot be used" in commands("key", "rotate", "acme").err  # The service would refuse to sign with it.
    assert f"`postseal key revoke acme {made['nextKeyid']}`" in commands("key", "rotate", "acme").err
    Path(made["nextKeyFile"]).chmod(0o600)
    rotated = commands("key", "rotate", "acme", "--json").document
    assert (rotated["retiring"], rotated["keyid"]) == (first, made["nextKeyid"])
    assert (rotated["keyFile"], Path(rotated["nextKeyFile"]).stem) == (made["nextKeyFile"], rotated["nextKeyid"])
    files = {file.stem for file in (tmp_path / "signing" / "acme").iterdir()}
    assert files == {first, rotated["keyid"], rotated["nextKeyid"]}
    Path(rotated["keyFile"]).unlink()
    Path(rotated["nextKeyFile"]).write_text("damaged")
    rows = commands("key", "list", "acme", "--signing", "--json").document["items"]
    assert [(row["keyid"], row["state"], row["hasUsableFile"]) for row in rows] == [
        (first, "retiring", True),
        (rotated["keyid"], "active", False),
        (rotated["nextKeyid"], "next", False),
    ]
    assert commands("key", "list", "acme", "--json").document["items"] == []
    header, *_ = commands("key", "list", "acme", "--signing").text.splitlines()
    assert header.split() == ["keyid", "state", "age", "hasUsableFile", "removable", "blockers", "registeredAt"]
    assert "PRIVATE" not in json.dumps(rotated)


def test_a_rotation_warns_if_devices_cannot_know_the_new_key(commands: Cli) -> None:
    commands("key", "create", "acme")
    usual = commands("key", "rotate", "acme", "--json")
    commands("key", "revoke", "acme", usual.document["nextKeyid"])
    assert ["must enrol again" in each.err for each in (usual, commands("key", "rotate", "acme"))] == [False, True]


def test_the_repeat_of_an_interrupted_rotation_keeps_its_warning(commands: Cli) -> None:
    commands("key", "revoke", "acme", commands("key", "create", "acme", "--json").document["nextKeyid"])
    with patch("postseal.registry.signing_keys.rotate", side_effect=Unavailable("the connection is lost")):
        assert commands("key", "rotate", "acme").why.count("The outcome is unknown") == 1
    assert "must enrol again" in commands("key", "rotate", "acme").err


@pytest.mark.parametrize("other", ["rotate", "revoke"])
def test_a_rotation_activates_only_the_key_whose_file_it_has_checked(commands: Cli, other: str) -> None:
    """Regression: the second of two concurrent rotations activated a key that only one machine had."""
    next_keyid = commands("key", "create", "acme", "--json").document["nextKeyid"]
    listed = list[dict[str, Any]]()

    async def run_other_command(*_: object) -> None:
        words = ("rotate", "acme") if other == "rotate" else ("revoke", "acme", next_keyid)
        for each in (words, ("list", "acme", "--signing", "--json")):
            ran = subprocess.run([POSTSEAL, "key", *each], capture_output=True, check=True)
        listed.append(json.loads(ran.stdout))

    with patch("postseal.registry.signing_keys._require_usable_file", run_other_command):
        assert "this one changed nothing" in commands("key", "rotate", "acme").why
    listed.append(commands("key", "list", "acme", "--signing", "--json").document)
    before, after = ({key["keyid"]: key["state"] for key in each["items"]} for each in listed)
    assert before == after


def test_revoking_the_active_signing_key_warns_and_names_the_fix(commands: Cli) -> None:
    created = commands("key", "create", "acme", "--json").document
    revoked = commands("key", "revoke", "acme", created["keyid"])
    assert revoked.code == 0
    assert "cannot sign deliveries until you run `postseal key rotate acme`" in revoked.err
    assert "cancel the affected deliveries and commands" in revoked.err
    assert "run `postseal key rotate`" in commands("key", "create", "acme").why
    rotated = commands("key", "rotate", "acme", "--json").document
    assert (rotated["keyid"], rotated["retiring"], rotated["acceptUntilMs"]) == (created["nextKeyid"], None, None)
    assert commands("key", "revoke", "acme", rotated["nextKeyid"]).err == ""
    assert "`postseal key create acme`" in commands("key", "revoke", "acme", rotated["keyid"]).err
    assert commands("key", "create", "acme").code == 0


@pytest.mark.parametrize("is_revoked", [False, True])
def test_removing_a_signing_key_warns_of_devices_that_missed_its_rotation(
    commands: Cli, access: Access, *, is_revoked: bool
) -> None:
    """A revoked key does not sign the key set, so its removal changes nothing for a device."""
    keyid = commands("key", "create", "acme", "--json").document["keyid"]
    commands("key", "rotate", "acme", "--overlap-hours", 0)
    if is_revoked:
        commands("key", "revoke", "acme", keyid)
    for name in ("away", "retired", "present"):
        enrol(access, name)
    with as_owner(access) as owner:
        owner.execute("INSERT INTO presence SELECT tenant, device, 'apollo' FROM devices")
        owner.execute("UPDATE signing_keys SET changed_at = now() - interval '200 days'")
        assert commands("key", "remove", "acme", keyid, "--dry-run").err == ""
        owner.execute("UPDATE devices SET created_at = now() - interval '201 days'")
        owner.execute("UPDATE presence SET reported_at = now() WHERE device = 'present'")
        owner.execute("UPDATE devices SET retired_at = now() WHERE device = 'retired'")
    for options in (["--dry-run"], []):
        ran = commands("key", "remove", "acme", keyid, *options)
        assert (ran.code, "a report since this key was replaced: 1, such as away." in ran.err) == (0, not is_revoked)


def test_the_removal_check_of_a_retiring_signing_key_looks_past_the_overlap(commands: Cli, access: Access) -> None:
    """Regression: the date was 90 days too early, and no device seemed to be at risk."""
    keyid = commands("key", "create", "acme", "--json").document["keyid"]
    enrol(access, "away")
    with as_owner(access) as owner:
        owner.execute("INSERT INTO presence SELECT tenant, device, 'apollo', now() - interval '1 day' FROM devices")
    commands("key", "rotate", "acme")
    ran = commands("key", "remove", "acme", keyid, "--dry-run", "--json")
    assert round((json.loads(ran.out)["freeAtMs"] / 1_000 - time.time()) / 86_400) == 97
    assert "a report since this key was replaced: 1, such as away." in ran.err


@pytest.mark.parametrize("verb", ["revoke", "retire"])
@pytest.mark.parametrize(("added_by", "advice"), [("register", "device rotate-key"), ("rotate", "--add-key")])
def test_ending_the_newest_key_says_how_to_keep_the_device_working(
    commands: Cli, access: Access, verb: str, added_by: str, advice: str
) -> None:
    """Only the newest key recovers an expired credential, and only an active key can add another."""
    own, (public_key, keyid) = enrol(access, "d1").keyid, new_key()
    assert commands("key", added_by, "acme", "d1", "--public-key", public_key).code == 0
    ran = commands("key", verb, "acme", keyid)
    assert ran.code == 0
    assert advice in ran.err
    assert commands("key", "register", "acme", "d1", "--public-key", new_key()[0]).code == 0
    assert commands("key", verb, "acme", own).err == ""


@pytest.mark.parametrize("at", ["infinity", "-infinity", "20000-01-01Z", "9999-12-31 23:59:59Z", "0044-03-15Z BC"])
def test_rows_with_extreme_times_are_listed_and_revoked(commands: Cli, access: Access, device: Device, at: str) -> None:
    """One such row made its whole list fail, so the operator could not find it."""
    keyid = commands("key", "create", "acme", "--json").document["keyid"]
    commands("fleet-code", "create", "acme", "f1", "--project", "apollo", "--max-devices", 1, "--expires-in", 999)
    commands("hold", "place", "acme", "h1", "--reason", "audit")
    commands("device", "invite", "acme", "d2", "--project", "apollo")
    is_late = at[0] in "i29"
    with as_owner(access) as owner:
        for change in (
            "credentials SET expires_at",
            "fleet_codes SET expires_at",
            "invitations SET expires_at",
            "signing_keys SET registered_at",
            "keys SET registered_at",
            "key_uses SET last_at",
            "holds SET placed_at",
        ):
            owner.execute(f"UPDATE {change} = %s".encode(), [at])
    lists = ["credential list acme", "fleet-code list acme", "key list acme --signing", "hold list acme"]
    for words in map(str.split, [*lists, "key list acme", "device list acme", *["device invitations acme"] * is_late]):
        assert len(commands(*words).text.splitlines()) > 1  # The text is made from the JSON document.
    assert ("9999-01-01" if is_late else "1970-01-01") in commands("hold", "list", "acme").text
    for line in (
        f"key revoke acme {keyid}",
        "credential revoke acme --all --device d1 --yes",
        "fleet-code revoke acme f1",
        "device withdraw acme --all --yes",
        "hold release acme h1 --reason done",
    ):
        assert commands(*line.split()).code == 0, line


def test_a_long_removal_period_is_added_to_an_extreme_time(
    commands: Cli, access: Access, device: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("POSTSEAL_KEY_REMOVAL_DAYS", "400")
    with as_owner(access) as owner:
        owner.execute("UPDATE key_uses SET last_at = 'infinity'")
    [key] = commands("key", "list", "acme", "--json").document["items"]
    assert "until 9999-01-01" in commands("key", "remove", "acme", key["keyid"], "--dry-run").text


def test_an_exhausted_key_set_version_gets_advice_that_works(commands: Cli, access: Access) -> None:
    keyid = commands("key", "create", "acme", "--json").document["keyid"]
    with as_owner(access) as owner:
        owner.execute("UPDATE keysets SET version = 9007199254740991")
        why = commands("key", "revoke", "acme", keyid).why
        assert commands("key", "rotate", "acme").why == why
        assert "`UPDATE" in why
        owner.execute(why.split("`")[1].encode())
    assert commands("key", "rotate", "acme").code == commands("key", "revoke", "acme", keyid).code == 0
