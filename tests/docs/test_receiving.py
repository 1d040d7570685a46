"""The receiver and puller in examples/receiver accept and reject the right deliveries."""

import asyncio
import json
import runpy
import sqlite3
import sys
import time
import urllib.request
from base64 import urlsafe_b64encode
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler
from ipaddress import ip_network
from pathlib import Path
from socketserver import TCPServer
from typing import Any
from uuid import UUID, uuid4

import pytest
import tables
from programs import line_of, of_deployment, running, serving

from fleet import as_owner, enrol, issue
from outgoing import decision, new_destination, sign, signing_key
from postseal.database.access import Access
from postseal.delivery.push.http import HttpSender, PushRequest
from postseal.delivery.push.secrets import PROBE, Scheme, Secret, for_receiver, make_secret
from postseal.rules.delivery import AttemptResult, Code
from postseal.wire import ed25519
from postseal.wire.envelope import canonical_json, sign_payload, wrap
from until import WAIT_LIMIT_S, until

EXAMPLE = tables.ROOT / "examples" / "receiver"
SEED = bytes(range(32))
ROUTE = {"tenant": "acme", "project": "apollo", "producer": "controlplane", "audience": "orders"}
SECRETS = {Scheme.V1: make_secret(Scheme.V1), Scheme.V1A: make_secret(Scheme.V1A)}
VARIABLE = {Scheme.V1: "SECRET", Scheme.V1A: "PUBLIC_KEY"}


def key_set(public_key: bytes) -> str:
    """The JWK Set of one key."""
    x = urlsafe_b64encode(public_key).rstrip(b"=").decode()
    return json.dumps({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": ed25519.thumbprint(public_key), "x": x}]})


def envelope(sequence: int, *, seed: bytes = SEED, content: dict[str, Any] | None = None, **route: str) -> bytes:
    """Build an outbound envelope."""
    payload = {
        "protocol": "controlplane/v1",
        "schemaVersion": 1,
        "route": ROUTE | route,
        "eventId": str(uuid4()),
        "idempotencyKey": f"key:{uuid4()}",
        "sequence": sequence,
        "issuedAtMs": 1_767_225_600_000,
        "data": decision(),
    }
    signed = sign_payload(canonical_json(payload | (content or {})), seed)
    return wrap(signed.payload, signed.keyid, signed.signature)


@dataclass(frozen=True)
class Pusher:
    """Pushes to the receiver with postseal's own sender."""

    url: str
    secrets: Sequence[Secret]

    def push(self, body: bytes, *secrets: Secret, off_s: float = 0.0) -> AttemptResult:
        """Push once and return the result, optionally with other `secrets` or a skewed clock."""
        request = PushRequest(uuid4(), "acme", "apollo", "orders", self.url, body, secrets or self.secrets, 1)

        async def send() -> AttemptResult:
            loopback = [ip_network("127.0.0.0/8")]
            async with HttpSender(allowed=loopback, allow_http=True, now=lambda: time.time() + off_s) as sender:
                return await sender.send(request)

        return asyncio.run(send())


def settings(scheme: Scheme, folder: Path, store: Path | None = None) -> dict[str, str]:
    """The environment of the receiver."""
    keys = folder / "keys.json"
    keys.write_text(key_set(ed25519.public_key(SEED)))
    return {
        VARIABLE[scheme]: for_receiver(SECRETS[scheme]),
        "KEYS": str(keys),
        "STORE": str(store or folder / "store.db"),
        "TENANT": "acme",
        "PROJECT": "apollo",
        "AUDIENCE": "orders",
        "PORT": "0",
    }


@pytest.mark.parametrize("scheme", Scheme)
def test_the_receiver_deduplicates_and_verifies_both_signatures(scheme: Scheme, tmp_path: Path):
    file = EXAMPLE / "receiver.py"
    with running([sys.executable, file], settings(scheme, tmp_path), tmp_path) as receiver:
        port = line_of(receiver).removeprefix("listens on port ")
        pusher = Pusher(f"http://127.0.0.1:{port}/hook", [SECRETS[scheme]])
        first, taken, refused = envelope(1), AttemptResult(), AttemptResult(Code.STATUS_4XX, status=401)
        printed: list[str] = []

        def push(body: bytes, *secrets: Secret, off_s: float = 0.0) -> AttemptResult:
            attempted = pusher.push(body, *secrets, off_s=off_s)
            printed.append(line_of(receiver))
            return attempted

        assert push(first) == push(first, *SECRETS.values()) == push(envelope(7)) == taken
        assert pusher.push(PROBE) == taken
        assert push(envelope(2), make_secret(scheme)) == push(PROBE, make_secret(scheme)) == refused
        assert push(first, off_s=-360).code == push(first, off_s=360).code == refused.code
        assert push(envelope(2), make_secret(scheme), SECRETS[scheme]) == taken
        invalid = AttemptResult(Code.STATUS_4XX, status=400)
        assert push(envelope(3, seed=bytes(32))) == push(envelope(3, audience="bills")) == invalid
        assert push(envelope(3, tenant="globex")) == push(envelope(1)) == push(b"{}") == invalid
        assert push(b"\xff") == invalid
        assert push(envelope(3)) == taken
    assert printed == [
        "204 1 proposal-decision new",
        "204 1 proposal-decision duplicate",
        "204 7 proposal-decision new",
        *[f"401 no valid {scheme} signature"] * 2,
        *[f"401 {'no valid v1 signature' if scheme is Scheme.V1 else 'the timestamp is out of range'}"] * 2,
        "204 2 proposal-decision new",
        "400 no key of the tenant signed this envelope",
        *["400 wrong route"] * 2,
        "400 another event has this sequence",
        *["400 malformed envelope"] * 2,
        "204 3 proposal-decision new",
    ]


def test_the_receiver_stores_once_what_a_restored_service_signs_again(tmp_path: Path):
    content = {"idempotencyKey": "order:00017", "data": decision()}
    with running([sys.executable, EXAMPLE / "receiver.py"], settings(Scheme.V1, tmp_path), tmp_path) as receiver:
        port = line_of(receiver).removeprefix("listens on port ")
        pusher = Pusher(f"http://127.0.0.1:{port}/", [SECRETS[Scheme.V1]])
        for sequence, changed, outcome in (
            (1, {}, "new"),
            (900, {}, "duplicate"),
            (1, {}, "duplicate"),
            (901, {"idempotencyKey": "order:00018"}, "new"),
            (902, {"data": content["data"] | {"note": "other"}}, "new"),
        ):
            assert pusher.push(envelope(sequence, content=content | changed)) == AttemptResult()
            assert line_of(receiver) == f"204 {sequence} proposal-decision {outcome}"


def test_a_full_receiver_gets_the_delay_it_requests(tmp_path: Path):
    file = EXAMPLE / "receiver.py"
    environment = settings(Scheme.V1, tmp_path, tmp_path / "nowhere" / "store.db")
    with running([sys.executable, file], environment, tmp_path) as receiver:
        port = line_of(receiver).removeprefix("listens on port ")
        pusher = Pusher(f"http://127.0.0.1:{port}/", [SECRETS[Scheme.V1]])
        assert pusher.push(envelope(1)) == AttemptResult(Code.STATUS_5XX, 30.0, status=503)


def test_a_receiver_with_a_damaged_store_asks_for_a_retry(tmp_path: Path):
    (tmp_path / "store.db").write_bytes(b"not a database" * 100)
    with running([sys.executable, EXAMPLE / "receiver.py"], settings(Scheme.V1, tmp_path), tmp_path) as receiver:
        port = line_of(receiver).removeprefix("listens on port ")
        assert Pusher(f"http://127.0.0.1:{port}/", [SECRETS[Scheme.V1]]).push(envelope(1)).status == 503


def test_the_receiver_confirms_a_stored_delivery_although_its_output_is_closed(tmp_path: Path):
    with running([sys.executable, EXAMPLE / "receiver.py"], settings(Scheme.V1, tmp_path), tmp_path) as receiver:
        port = line_of(receiver).removeprefix("listens on port ")
        assert receiver.stdout
        receiver.stdout.close()
        assert Pusher(f"http://127.0.0.1:{port}/", [SECRETS[Scheme.V1]]).push(envelope(1)) == AttemptResult()


def test_a_receiver_without_its_key_file_asks_for_a_retry(tmp_path: Path):
    environment = settings(Scheme.V1, tmp_path, tmp_path / "store.db")
    with running([sys.executable, EXAMPLE / "receiver.py"], environment, tmp_path) as receiver:
        port = line_of(receiver).removeprefix("listens on port ")
        pusher = Pusher(f"http://127.0.0.1:{port}/", [SECRETS[Scheme.V1]])
        Path(environment["KEYS"]).write_text('{"keys": [{"kty": "RSA"}]}')
        assert pusher.push(envelope(1)).status == 503
        Path(environment["KEYS"]).unlink()
        assert pusher.push(envelope(1)) == AttemptResult(Code.STATUS_5XX, 30.0, status=503)
    with running(
        [sys.executable, EXAMPLE / "receiver.py"],
        settings(Scheme.V1, tmp_path, tmp_path / "store.db") | {"SECRET": ""},
        tmp_path,
    ) as receiver:
        assert receiver.wait(WAIT_LIMIT_S) == 1


def ask(url: str, credential: str, document: object = None, **headers: str) -> Any:
    """Return the service's response."""
    body = None if document is None else json.dumps(document).encode()
    fields = {"Authorization": f"Bearer {credential}", "Content-Type": "application/json", **headers}
    with urllib.request.urlopen(urllib.request.Request(url, body, fields), timeout=30) as answer:  # noqa: S310 - ours
        return json.load(answer)


def test_the_puller_claims_verifies_and_settles(access: Access, tmp_path: Path):
    """It uses the service's published keys. Rejected deliveries become dead letters."""
    device = enrol(access)
    new_destination(access, device.name, mode="pull")
    signing_key(access, tmp_path / "signing")
    sender = issue(access, "acme", None, ["apollo"], "sender").reveal()
    file = EXAMPLE / "puller.py"
    deployment = of_deployment(access, tmp_path)
    with serving(deployment, tmp_path) as url:
        data = decision()
        wanted = {"destination": device.name, "kind": data["kind"], "data": data}
        for _ in range(2):
            ask(f"{url}/v1/projects/apollo/deliveries", sender, wanted, **{"Idempotency-Key": str(uuid4())})
        (tmp_path / "keys.json").write_text(json.dumps(ask(f"{url}/v1/keys", device.token.reveal())))
        spoil(tmp_path / "store.db", device.name, 2)
        (tmp_path / "device.pem").write_bytes(ed25519.seed_to_pem(device.seed) + b"\n")
        environment = {
            "CREDENTIAL": device.token.reveal() + "\n",
            "KEY_FILE": str(tmp_path / "device.pem"),
            "POSTSEAL_URL": url,
            "KEYS": str(tmp_path / "keys.json"),
            "STORE": str(tmp_path / "store.db"),
            "TENANT": "acme",
            "DEVICE": device.name,
        }
        with as_owner(access) as owner:  # An earlier run had a clock that was ahead.
            owner.execute(
                "INSERT INTO claim_numbers (tenant, device, keyid, number) SELECT tenant, device, keyid, 9e12 FROM keys"
            )
        with running([sys.executable, file], environment, tmp_path) as puller:
            assert "number must be higher" in line_of(puller)
            assert {line_of(puller), line_of(puller)} == {
                "delivered 1 new",
                "reject 2 another event has this sequence",
            }
            with as_owner(access) as owner:
                query = "SELECT sequence, state, code FROM settlements ORDER BY sequence"
                until(lambda: owner.execute(query).rowcount == 2)
                assert owner.execute(query).fetchall() == [(1, "delivered", None), (2, "dead", "rejected")]
            (tmp_path / "new.json").write_text('{"keys": []}')
            (tmp_path / "new.json").rename(tmp_path / "keys.json")
            ask(f"{url}/v1/projects/apollo/deliveries", sender, wanted, **{"Idempotency-Key": str(uuid4())})
            assert line_of(puller) == "untrusted 3"
        (tmp_path / "keys.json").write_text(json.dumps(ask(f"{url}/v1/keys", device.token.reveal())))
        with running([sys.executable, file], environment | {"DEVICE": "typo"}, tmp_path) as puller:
            assert "number must be higher" in line_of(puller)
            with as_owner(access) as owner:
                owner.execute("UPDATE queue SET due_at = now()")
            assert line_of(puller) == "retry 3 wrong route: check TENANT and DEVICE"
    with running([sys.executable, file], environment, tmp_path) as puller:
        assert line_of(puller).startswith("retrying after")


def puller_settings(folder: Path, url: str) -> dict[str, str]:
    (folder / "device.pem").write_bytes(ed25519.seed_to_pem(SEED))
    return settings(Scheme.V1, folder) | {
        "KEY_FILE": str(folder / "device.pem"),
        "CREDENTIAL": "secret",
        "POSTSEAL_URL": url,
    }


@pytest.mark.parametrize("program", ["receiver.py", "puller.py"])
def test_an_empty_store_is_refused(program: str, tmp_path: Path):
    """Regression: each delivery was confirmed and discarded."""
    environment = puller_settings(tmp_path, "http://127.0.0.1:1") | {"STORE": ""}
    with running([sys.executable, EXAMPLE / program], environment, tmp_path) as process:
        assert process.wait(WAIT_LIMIT_S) == 1


def test_a_commit_of_the_store_also_syncs_its_directory(tmp_path: Path):
    """Regression: after a power cut, the deleted journal came back and undid a confirmed delivery."""
    store_once = runpy.run_path(str(EXAMPLE / "receiver.py"))["store_once"]
    with closing(sqlite3.connect(tmp_path / "store.db")) as store:
        store_once(store, {"route": ROUTE, "sequence": 1, "idempotencyKey": "a", "data": {}})
        assert store.execute("PRAGMA synchronous").fetchone() == (3,)


def test_the_puller_survives_a_redirect_and_keeps_its_credential(tmp_path: Path):
    credentials: list[str | None] = []

    class Portal(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            self.wfile.write(b"HTTP/1.0 302 Found\r\nLocation: /login\r\n\r\n")

        def do_GET(self) -> None:
            credentials.append(self.headers["Authorization"])
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n{}")

    with TCPServer(("127.0.0.1", 0), Portal) as portal:
        portal.timeout = WAIT_LIMIT_S
        environment = puller_settings(tmp_path, f"http://127.0.0.1:{portal.server_address[1]}")
        with running([sys.executable, EXAMPLE / "puller.py"], environment, tmp_path) as puller:
            for _ in range(2):
                portal.handle_request()
            assert credentials == [None]
            assert line_of(puller).startswith("retrying after")


def test_the_puller_pauses_after_an_empty_claim_and_repeats_a_failed_settlement(tmp_path: Path):
    item = {"project": "apollo", "sequence": 1, "attempt": 1, "token": "t", "envelope": json.loads(envelope(1))}
    # The third response asks for a new claim number, after which the puller pauses for only a second.
    responses = [(200, {"items": []}), (200, {"items": [item]}), (409, {"highest": 1})]
    responses += [(400, {"highest": 1, "reason": "request_invalid"}), (200, {"items": []})]
    requests: list[tuple[str, float]] = []

    class Service(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            status, document = responses[len(requests)]
            requests.append((self.path.rpartition("/")[2], time.monotonic()))
            self.wfile.write(f"HTTP/1.0 {status} -\r\n\r\n{json.dumps(document)}".encode())

    with TCPServer(("127.0.0.1", 0), Service) as service:
        service.timeout = WAIT_LIMIT_S
        environment = puller_settings(tmp_path, f"http://127.0.0.1:{service.server_address[1]}") | {"DEVICE": "orders"}
        with running([sys.executable, EXAMPLE / "puller.py"], environment, tmp_path):
            for _ in responses:
                service.handle_request()
    calls, times_s = zip(*requests, strict=True)
    assert calls == ("claim", "claim", "settle", "settle", "claim")  # An invalid settlement is not repeated.
    assert times_s[1] - times_s[0] >= 1


def spoil(store: Path, audience: str, sequence: int) -> None:
    """Simulate a different event with the same sequence."""
    table = (EXAMPLE / "receiver.py").read_text().split('TABLE = """')[1].split('"""')[0]
    connection = sqlite3.connect(store)
    with connection:
        connection.execute(table)
        key = ("acme", "apollo", audience, sequence)
        connection.execute("INSERT INTO received VALUES (?, ?, ?, ?, 'another', '{}')", key)
    connection.close()


def test_the_section_7_request_vector_is_consistent():
    section = (tables.DOCS / "protocol.md").read_text().split("## 7.")[1].split("## 8.")[0]
    table = section.split("<!-- vector: webhook -->")[1].split("\n\n")[0]
    seed, delivery = bytes(range(32)), UUID("019368a0-0000-7000-8000-000000000003")
    for scheme, key in ((Scheme.V1, seed), (Scheme.V1A, seed + ed25519.public_key(seed))):
        secret = Secret(scheme, key)
        headers = sign([secret], delivery, PROBE, 1764547200)
        assert f"| `{for_receiver(secret)}` | `{headers['webhook-signature']}` |" in table
        assert f"`{headers['webhook-id']}`" in section
        assert f"`{headers['webhook-timestamp']}`" in section
