"""Output, errors and shutdown of the installed `postseal echo`."""

import asyncio
import base64
import json
import signal
import socket
import subprocess
from pathlib import Path
from uuid import UUID

import pytest
from running import DEADLINE_S, POSTSEAL, started

from postseal.delivery.push.http import HttpSender, PushRequest
from postseal.delivery.push.secrets import Scheme, for_receiver, make_secret
from postseal.rules.delivery import Code
from postseal.settings import read_networks
from postseal.wire import ed25519
from postseal.wire.envelope import canonical_json, sign_payload, wrap
from ran import Cli

SEED = bytes(range(32))
SHARED, PAIR = make_secret(Scheme.V1), make_secret(Scheme.V1A)


@pytest.fixture
def keys(tmp_path: Path) -> Path:
    """The tenant's keys in a file."""
    x = base64.urlsafe_b64encode(ed25519.public_key(SEED)).rstrip(b"=").decode()
    file = tmp_path / "keys.json"
    file.write_text(json.dumps({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": x}]}))
    return file


def envelope() -> bytes:
    """An envelope that the control plane signed for `erp`."""
    payload = {
        "protocol": "controlplane/v1",
        "schemaVersion": 1,
        "route": {"tenant": "acme", "project": "apollo", "producer": "controlplane", "audience": "erp"},
        "eventId": str(UUID(int=1)),
        "idempotencyKey": "delivery:1",
        "sequence": 1,
        "issuedAtMs": 1767225600000,
        "data": {"kind": "heartbeat", "bootId": str(UUID(int=1)), "uptimeMs": 5, "queueDepth": 0},
    }
    sealed = sign_payload(canonical_json(payload), SEED)
    return wrap(sealed.payload, sealed.keyid, sealed.signature)


def send(url: str, *times: int) -> list[Code | None]:
    """Send the envelope repeatedly and return the outcome of each attempt."""

    async def flow() -> list[Code | None]:
        allowed = read_networks("allowed_cidrs", ["127.0.0.0/8"])
        async with HttpSender(allowed=allowed, allow_http=True) as sender:
            requests = [
                PushRequest(UUID(int=7), "acme", "apollo", "erp", url, envelope(), (SHARED, PAIR), attempt)
                for attempt in times
            ]
            return [(await sender.send(request)).code for request in requests]

    return asyncio.run(flow())


def test_json_output_has_the_address_and_one_document_per_request(keys: Path) -> None:
    arguments = ["--public-key", for_receiver(PAIR), "--keys", str(keys), "--fail-first", "1", "--json"]
    with started("echo", "--port", "0", *arguments) as (process, out, err):
        url = json.loads(out.next())["url"]
        assert send(url, 1, 2, 3) == [Code.STATUS_5XX, None, None]
        failed, new, again = (json.loads(out.next()) for _ in range(3))
        assert (failed["status"], failed["delivery"]) == (500, str(UUID(int=7)))
        assert (new["status"], new["audience"], new["sequence"], new["duplicate"]) == (204, "erp", 1, False)
        assert (again["status"], again["duplicate"]) == (204, True)
        process.send_signal(signal.SIGTERM)
        assert process.wait(DEADLINE_S) == 0
        assert (out.rest(), err.rest()) == ([], [])


def test_text_output_reports_both_signatures_and_hides_the_secret(keys: Path, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text(for_receiver(SHARED) + "\n")
    with started("echo", "--secret", str(secret), "--keys", str(keys)) as (process, out, err):
        url = out.next().split()[-1]
        assert send(url, 1) == [None]
        line = out.next()
        assert line.split()[:4] == ["204", str(UUID(int=7)), "acme/apollo/erp", "1"]
        assert line.endswith("both signatures verified\n")
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE_S) == 0
        assert (out.rest(), err.rest()) == ([], [])


def test_invalid_options_fail_at_startup_without_printing_the_secret(
    cli: Cli, keys: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("ECHO_SECRET", raising=False)
    assert cli("echo", "--keys", keys).code == 2
    assert cli("echo").code == 2
    bad = tmp_path / "bad"
    bad.write_bytes(b"\xffword")
    why = cli("echo", "--keys", keys, "--secret", bad).why
    assert "whsec_" in why
    assert "word" not in why
    assert "Ed25519" in cli("echo", "--keys", keys, "--public-key", "whpk_AAAA").why
    assert "Cannot read" in cli("echo", "--keys", tmp_path / "missing", "--public-key", for_receiver(PAIR)).why
    assert "not a valid JWK Set" in cli("echo", "--keys", bad, "--public-key", for_receiver(PAIR)).why


def test_port_in_use_is_reported_in_one_line(cli: Cli, keys: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        why = cli("echo", "--port", port, "--keys", keys, "--public-key", for_receiver(PAIR)).why
    assert "in use. Stop the other program, or choose another port with --port" in why


@pytest.mark.system
def test_echo_ends_once_its_reader_is_gone(keys: Path):
    """Regression: it kept running, and failed every delivery without a message."""
    command = [POSTSEAL, "echo", "--json", "--keys", keys, "--public-key", for_receiver(PAIR)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            with process.stdout as pipe:
                url = json.loads(pipe.readline())["url"]
            assert send(url, 1) == [Code.ANSWER_INVALID]
            assert process.wait(DEADLINE_S) == 1
        finally:
            process.kill()
