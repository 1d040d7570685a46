"""The recipes of docs/wire.md run, and section 3 of the protocol names what the schema has."""

import base64
import json
import os
import re
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, cast

import pytest
from wire_samples import open_payload

from postseal.wire import ed25519, proofs
from postseal.wire.envelope import ENVELOPE_MEDIA_TYPE, unwrap, wrap
from postseal.wire.payload import Route, payload_schema

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "wire.md").read_text()
FOUR_VALUES = {
    "POSTSEAL_URL": "http://stub.invalid",
    "TENANT": "acme",
    "DEVICE": "device-01",
    "KEY_FILE": "key.pem",
}

# A fake curl that records its arguments and request body.
CURL = """
curl() {
    printf '%s\\n' "$@" > curl-arguments
    case "$*" in *@-*) cat > curl-body ;; esac
    while [ $# -gt 0 ] && [ "$1" != --output ]; do shift; done
    if [ $# -gt 0 ]; then echo answer > "$2"; else echo answer; fi
}
"""


def recipe(name: str) -> str:
    """Find the one shell block behind a marker."""
    [block] = re.findall(rf"<!-- recipe: {name} -->\n```sh\n(.*?)```", PAGE, re.DOTALL)
    return block


def run(name: str, folder: Path, **values: str) -> list[str]:
    """Run a recipe in a folder, curl replaced; return curl's arguments."""
    environment = {"PATH": os.environ["PATH"], **FOUR_VALUES, **values}
    (folder / "common.sh").write_text(recipe("openssl-common"))
    command = ["sh", "-c", CURL + recipe(name)]
    done = subprocess.run(command, cwd=folder, env=environment, check=True, capture_output=True, text=True, timeout=30)
    assert done.stdout == "answer\n"
    return (folder / "curl-arguments").read_text().splitlines()


def unpadded(text: str) -> bytes:
    """Decode base64url without padding."""
    return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))


@pytest.mark.parametrize("sequence", [1, 2**53 - 1])
def test_the_envelope_recipe_sends_a_valid_envelope(tmp_path: Path, sequence: int):
    arguments = run("openssl-envelope", tmp_path, PROJECT="apollo", CREDENTIAL="token", SEQUENCE=str(sequence))
    body = (tmp_path / "envelope.json").read_bytes()
    envelope = unwrap(body)
    public = ed25519.public_key(ed25519.seed_from_pem((tmp_path / "key.pem").read_bytes()))
    assert envelope.keyid == ed25519.thumbprint(public)
    assert ed25519.verify(public, envelope.signed_bytes, envelope.signature)
    opened = open_payload(envelope.payload)
    assert opened.route == Route(tenant="acme", project="apollo", producer="device-01")
    assert opened.sequence == sequence
    assert body == wrap(envelope.payload, envelope.keyid, envelope.signature)
    assert arguments[-1] == "http://stub.invalid/v1/envelopes"
    assert "@envelope.json" in arguments
    assert "Bearer" not in str(arguments)  # Other users can see them.
    assert f"Content-Type: {ENVELOPE_MEDIA_TYPE}" in arguments
    assert {path.name for path in tmp_path.iterdir()} == {"common.sh", "key.pem", "envelope.json", "curl-arguments"}


def test_the_envelope_recipe_reuses_an_existing_key(tmp_path: Path):
    (tmp_path / "key.pem").write_bytes(ed25519.seed_to_pem(bytes(range(32))))
    run("openssl-envelope", tmp_path, PROJECT="apollo", CREDENTIAL="token", SEQUENCE="1")
    envelope = unwrap((tmp_path / "envelope.json").read_bytes())
    assert envelope.keyid == "1IG2tMH7J2wbJZnOf8LJzQitKf7LMvoAElsuDMVM54Y"


def test_the_enrolment_recipe_creates_a_valid_proof(tmp_path: Path):
    arguments = run("openssl-enrolment", tmp_path, CODE="c0de")
    assert arguments[-1] == "http://stub.invalid/v1/enrolments"
    sent = json.loads((tmp_path / "curl-body").read_bytes())
    assert set(sent) == {"code", "device", "publicKey", "proof"}
    public = unpadded(sent["publicKey"])
    ed25519.check_public_key(public)
    keyid = ed25519.thumbprint(public)
    claim = {"code": "c0de", "device": "device-01", "keyid": keyid, "tenant": "acme"}
    assert proofs.verify_proof(public, unpadded(sent["proof"]), **claim)
    assert (tmp_path / "key.pem").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(("status", "exit_code"), [(200, 0), (403, 22)])
def test_the_enrolment_recipe_outlasts_a_rate_limit_and_prints_only_the_last_response(
    tmp_path: Path, status: int, exit_code: int
):
    responses, bodies = [(429, b"a longer refusal"), (status, b"last")], list[bytes]()

    class Service(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            code, body = responses.pop(0)
            self.send_response(code)
            self.send_header("Retry-After", "1")
            self.end_headers()
            self.wfile.write(body)

    (tmp_path / "common.sh").write_text(recipe("openssl-common"))
    with HTTPServer(("127.0.0.1", 0), Service) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        url, command = f"http://127.0.0.1:{server.server_port}", ["sh", "-c", recipe("openssl-enrolment")]
        environment = {"PATH": os.environ["PATH"], **FOUR_VALUES, "CODE": "c0de", "POSTSEAL_URL": url}
        try:
            done = subprocess.run(command, cwd=tmp_path, env=environment, check=False, capture_output=True, timeout=30)
        finally:
            server.shutdown()
    assert (done.returncode, done.stdout) == (exit_code, b"last")
    assert bodies[0] == bodies[1] != b""


def test_the_request_recipe_signs_like_the_device(tmp_path: Path):
    seed, body = bytes(range(32)), '{"number":1}'
    (tmp_path / "key.pem").write_bytes(ed25519.seed_to_pem(seed))
    arguments = run("openssl-request", tmp_path, CREDENTIAL="token", CALL="/v1/deliveries/claim", BODY=body)
    assert arguments[-1] == "http://stub.invalid/v1/deliveries/claim"
    fields = proofs.sign_request(seed, method="POST", path="/v1/deliveries/claim", body=body.encode())
    assert {f"{name}: {value}" for name, value in fields.items()} < set(arguments)
    assert body in arguments


def words(schema: object) -> Iterator[str]:
    """Collect the schema's member names, enum values and bounds above 1."""
    if isinstance(schema, dict):
        found = cast("dict[str, Any]", schema)
        yield from found.get("properties", {})
        yield from found.get("enum", [])
        yield from (str(found[name]) for name in ("const", "maximum") if name in found)
        for inner in found.values():
            yield from words(inner)
    elif isinstance(schema, list):
        for inner in cast("list[object]", schema):
            yield from words(inner)


def test_the_tables_list_every_member_enum_value_and_bound():
    text = (DOCS / "protocol.md").read_text().split("## 3.")[1].split("## 4.")[0]
    absent = {word for word in words(json.loads(payload_schema())) if not re.search(rf"\b{re.escape(word)}\b", text)}
    assert not absent
