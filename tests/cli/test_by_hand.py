"""What somebody does by hand, and the slips that they make."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from ran import Cli

from fleet import add_key, as_owner, enrol
from postseal.database.access import Access
from postseal.wire import dsse, ed25519

WITHOUT_THE_SERVERS_HALF = """
import sys
for missing in ("psycopg", "psycopg_pool", "structlog", "starlette", "uvicorn", "prometheus_client"):
    sys.modules[missing] = None
sys.argv = ["postseal", *sys.argv[1:]]
from postseal.cli import main
main()
"""


def run_light(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run `postseal` where nothing of the server extra is installed but what reads arguments."""
    command = [sys.executable, "-c", WITHOUT_THE_SERVERS_HALF, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)


def key_with_a_hyphen() -> bytes:
    """The seed of a key whose id begins with a hyphen, as one in 64 does."""
    for number in range(10_000):
        seed = number.to_bytes(32, "big")
        if ed25519.thumbprint(ed25519.public_key(seed)).startswith("-"):
            return seed
    raise AssertionError("no such key among ten thousand")


@pytest.mark.parametrize("act", ["retire", "revoke"])
def test_a_key_id_may_begin_with_a_hyphen(on_database: Cli, access: Access, act: str):
    """In the emergency of a stolen key nobody has to know how options are told from arguments."""
    device = enrol(access)
    keyid = add_key(access, device, key_with_a_hyphen())
    assert keyid.startswith("-")
    assert on_database("key", act, device.tenant, keyid, "--json").document["keyid"] == keyid
    assert on_database("key", act, device.tenant, keyid, "--no-such-option").code == 2


def test_an_envelope_is_sealed_without_the_servers_half(tmp_path: Path):
    """It needs no library of a database's; the other commands say in one line what is missing."""
    seed = ed25519.generate()
    key = tmp_path / "key.pem"
    key.write_bytes(ed25519.seed_to_pem(seed))
    sealed = run_light("envelope", "seal", "--key", str(key), "acme", "main", "d1", "7")
    assert (sealed.returncode, sealed.stderr) == (0, "")
    envelope = dsse.unwrap(sealed.stdout.encode().rstrip(b"\n"))
    assert ed25519.verify(ed25519.public_key(seed), envelope.signed_bytes, envelope.signature)
    file = tmp_path / "envelope.json"
    file.write_text(sealed.stdout)
    assert json.loads(run_light("envelope", "open", str(file), "--json").stdout)["payload"]["sequence"] == 7
    of_a_device = run_light("device", "--help")
    assert "  sync " in of_a_device.stdout
    assert of_a_device.stderr == ""
    lacking = run_light("tenant", "list")
    assert (lacking.returncode, lacking.stdout) == (1, "")
    assert lacking.stderr == "postseal: tenant list needs the server extra: pip install 'postseal[server]'\n"


def test_what_cannot_be_sealed_is_one_line(cli: Cli, tmp_path: Path):
    """A key that is none, and data that is no object, are told as such."""
    key = tmp_path / "key.pem"
    key.write_text("no key")
    assert "not an Ed25519 private key" in cli("envelope", "seal", "--key", key, "acme", "main", "d1", 1).why
    key.write_bytes(ed25519.seed_to_pem(ed25519.generate()))
    assert "one JSON object" in cli("envelope", "seal", "--key", key, "acme", "main", "d1", 1, "--data", "[]").why
    assert (
        "cannot be signed" in cli("envelope", "seal", "--key", key, "acme", "main", "d1", 1, "--data", '{"x":1.5}').why
    )


def test_a_setting_that_is_none_is_named(cli: Cli, tmp_path: Path):
    """A slip in the settings file is told by its name."""
    file = tmp_path / "settings.toml"
    file.write_text("prot = 99\n")
    assert cli("tenant", "list", "--config", file).why == ("postseal: unknown setting 'prot': correct or remove it\n")


def test_a_word_that_the_trail_does_not_know_is_wrong_usage(on_database: Cli, access: Access):
    """A slip in a filter does not look as if nothing had happened."""
    device = enrol(access)
    for option, known in (("--outcome", "accepted"), ("--reason", "key_revoked")):
        wrong = on_database("audit", "list", device.tenant, option, "wrong")
        assert wrong.code == 2
        assert known in wrong.err
        assert on_database("audit", "list", device.tenant, option, known).code == 0


def test_what_waits_behind_a_hole_is_told(on_database: Cli, access: Access):
    """An inbox that shows nothing because its first envelope is missing says so."""
    device = enrol(access)
    with_hole = "UPDATE streams SET highest = 5, above = '\\x10' WHERE producer = %s"
    with as_owner(access) as owner:
        owner.execute(with_hole, [device.name])
    ran = on_database("inbox", "tail", device.tenant, device.project)
    assert (ran.code, ran.out) == (0, "")
    assert ran.err == f"postseal: {device.name} is retained up to 5, sequences 1-4 missing\n"
