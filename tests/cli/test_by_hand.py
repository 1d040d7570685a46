"""Interactive use of the command line, and common mistakes."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from postseal.wire import ed25519
from postseal.wire.envelope import unwrap
from ran import Cli

WITHOUT_SERVER_EXTRA = """
import sys
for missing in ("psycopg", "psycopg_pool", "structlog", "starlette", "uvicorn", "prometheus_client"):
    sys.modules[missing] = None
sys.argv = ["postseal", *sys.argv[1:]]
from postseal.cli import main
main()
"""


def run_light(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run `postseal` without the server extra."""
    command = [sys.executable, "-c", WITHOUT_SERVER_EXTRA, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)


def test_signing_an_envelope_needs_no_server_extra(tmp_path: Path):
    """The other commands report the missing extra in one line."""
    seed = ed25519.generate()
    key = tmp_path / "key.pem"
    key.write_bytes(ed25519.seed_to_pem(seed))
    signed = run_light("envelope", "seal", "--key", str(key), "acme", "main", "d1", "7")
    assert (signed.returncode, signed.stderr) == (0, "")
    envelope = unwrap(signed.stdout.encode().rstrip(b"\n"))
    assert ed25519.verify(ed25519.public_key(seed), envelope.signed_bytes, envelope.signature)
    file = tmp_path / "envelope.json"
    file.write_text(signed.stdout)
    assert json.loads(run_light("envelope", "open", str(file), "--json").stdout)["payload"]["sequence"] == 7
    of_a_device = run_light("device", "--help")
    assert "  sync " in of_a_device.stdout
    assert of_a_device.stderr == ""
    lacking = run_light("tenant", "list")
    assert (lacking.returncode, lacking.stdout) == (1, "")
    assert lacking.stderr.startswith("postseal: tenant list needs the server extra: run `pip install '.[server]'`")


def test_invalid_key_or_data_fails_signing_in_one_line(cli: Cli, tmp_path: Path):
    key = tmp_path / "key.pem"
    key.write_text("no key")
    assert "not an Ed25519 private key" in cli("envelope", "seal", "--key", key, "acme", "main", "d1", 1).why
    key.write_bytes(ed25519.seed_to_pem(ed25519.generate()))
    assert "one JSON object" in cli("envelope", "seal", "--key", key, "acme", "main", "d1", 1, "--data", "[]").why
    assert "cannot be signed" in cli("envelope", "seal", "--key", key, "acme", "main", "d1", 1, "--data", '{"é":1}').why


@pytest.mark.parametrize(("option", "member"), [("--idempotency-key", "idempotencyKey"), ("--event-id", "eventId")])
def test_an_empty_identity_is_not_replaced_by_a_random_one(cli: Cli, tmp_path: Path, option: str, member: str):
    """The service refuses the empty value. It would accept a random value each time."""
    (key := tmp_path / "key.pem").write_bytes(ed25519.seed_to_pem(ed25519.generate()))
    sealed = cli("envelope", "seal", "--key", key, "acme", "main", "d1", 1, option, "").text
    assert json.loads(unwrap(sealed.strip().encode()).payload)[member] == ""


def test_json_that_repeats_a_member_is_refused(cli: Cli, tmp_path: Path) -> None:
    key, data = tmp_path / "key.pem", '{"kind": "acme.job", "job": {"id": 1, "id": 2}}'
    key.write_bytes(ed25519.seed_to_pem(ed25519.generate()))
    assert "repeated" in cli("envelope", "seal", "--key", key, "acme", "main", "d1", 1, "--data", data).err
    assert "repeated" in cli("kind", "infer", data).err
    assert "repeated" in cli("delivery", "enqueue", "acme", "main", "orders", "--data", data).err
