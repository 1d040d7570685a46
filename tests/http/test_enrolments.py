"""`POST /v1/enrolments`: exchanging a code, a key and a proof for a credential."""

import base64
import hashlib
import json
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import Mock, create_autospec
from uuid import uuid4

import pytest
from raw_http import Answer, get, request
from served import Site, running_site

import fleet
from fleet import as_owner
from postseal.database.access import Access
from postseal.device.keys import SigningKey
from postseal.limits import RateLimiter
from postseal.registry import enrolment
from postseal.registry.devices import new_code
from postseal.settings import Settings
from postseal.wire import ed25519
from postseal.wire.proofs import generate_credential, recovery_code, sign_proof
from until import until

BURST = 8


@pytest.fixture(scope="module")
def site(shared_access: Access) -> Iterator[Site]:
    """A server that allows eight attempts per peer. It trusts a local proxy, so each test can be a separate peer."""
    settings = Settings(trusted_proxies=("127.0.0.1/32",), peer_burst=BURST, peer_permits_per_s=0.01)
    with running_site(shared_access, settings) as site:
        yield site


def invite(site: Site, device: str) -> str:
    """An operator's code."""
    code = new_code()
    with as_owner(site.access) as owner:
        owner.execute(
            "INSERT INTO invitations (code_hash, tenant, device, account, projects, adds_key, reach, expires_at)"
            " VALUES (%s, 'acme', %s, 'owner-1', '{apollo}', false, '{apollo}', clock_timestamp() + interval '1 hour')",
            [hashlib.sha256(code.encode()).digest(), device],
        )
    return code


def base64url(raw: bytes) -> str:
    """Without padding."""
    return base64.urlsafe_b64encode(raw).rstrip(b"=").decode()


def wanted(code: str, device: str, seed: bytes) -> dict[str, Any]:
    """Build a valid enrolment body."""
    public_key = ed25519.public_key(seed)
    proof = sign_proof(seed, code=code, device=device, keyid=ed25519.thumbprint(public_key), tenant="acme")
    return {"code": code, "publicKey": base64url(public_key), "proof": base64url(proof)}


def enrol(site: Site, document: object, *, peer: str, **headers: str) -> Answer:
    """Send one enrolment request."""
    body = document if isinstance(document, bytes) else json.dumps(document).encode()
    headers = {"content_type": "application/json", "x_forwarded_for": peer, **headers}
    return site.ask(request("POST", "/v1/enrolments", body, **headers))


def test_enrolment_returns_a_working_credential(site: Site) -> None:
    seed = ed25519.generate()
    code = invite(site, "fresh")
    answer = enrol(site, wanted(code, "fresh", seed), peer="192.0.2.1")
    assert answer.status == 200
    assert answer.headers["cache-control"] == "no-store"
    document = answer.document
    assert {name: document[name] for name in ("tenant", "device", "projects", "keyid")} == {
        "tenant": "acme",
        "device": "fresh",
        "projects": ["apollo"],
        "keyid": ed25519.thumbprint(ed25519.public_key(seed)),
    }
    days = (document["expiresAtMs"] / 1000 - time.time()) / 86_400
    assert 89.9 < days < 90.1
    assert site.ask(get("/v1/projects/apollo/streams/fresh", document["credential"])).status == 200


def test_a_proof_is_verified_once(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    verify = Mock(wraps=enrolment.verify_proof)
    monkeypatch.setattr(enrolment, "verify_proof", verify)
    seed, new_id = ed25519.generate(), uuid4()
    assert enrol(site, wanted(invite(site, "once"), "once", seed), peer="192.0.2.250").status == 200
    recovery = wanted(recovery_code(new_id, bytes(32)), "once", seed)
    del recovery["code"]
    recovery |= {"tenant": "acme", "device": "once", "credentialId": str(new_id), "secretHash": "A" * 43}
    site.ask(request("POST", "/v1/device/recovery", json.dumps(recovery).encode(), content_type="application/json"))
    assert verify.call_count == 2


GOOD = {"code": new_code(), "publicKey": "A" * 43, "proof": "A" * 86}


NO_ENROLMENTS: list[object] = [
    b"",
    b"{}",
    b"[]",
    b"\xff",
    b"[" * 4000,
    GOOD | {"more": 1},
    GOOD | {"code": 1},
    GOOD | {"code": ""},
    GOOD | {"publicKey": "A" * 42},
    GOOD | {"publicKey": "A" * 42 + "B"},
    GOOD | {"publicKey": "A" * 42 + "="},
    GOOD | {"publicKey": "+" * 43},
    GOOD | {"proof": "A" * 85 + "\u00e9"},
    GOOD | {"proof": "A" * 85 + "\n"},
]


@pytest.mark.parametrize("number", range(len(NO_ENROLMENTS)))
def test_malformed_body_is_refused(site: Site, number: int) -> None:
    answer = enrol(site, NO_ENROLMENTS[number], peer=f"192.0.2.{100 + number}")
    assert (answer.status, answer.reason) == (400, "request_invalid")


def test_body_is_limited_to_4_kib_of_json(site: Site) -> None:
    large = GOOD | {"code": "x" * 4096}
    assert enrol(site, large, peer="192.0.2.4").status == 413
    assert enrol(site, GOOD, peer="192.0.2.4", content_type="text/json").status == 415
    assert enrol(site, GOOD, peer="192.0.2.4", content_encoding="gzip").status == 415


def test_failed_enrolments_are_limited_per_peer(site: Site) -> None:
    for number in range(BURST + 1):
        name = f"welcome-{number}"
        assert enrol(site, wanted(invite(site, name), name, ed25519.generate()), peer="192.0.2.5").status == 200
    statuses = [enrol(site, GOOD, peer="192.0.2.5").status for _ in range(BURST + 1)]
    assert statuses == [403] * BURST + [429]
    answer = enrol(site, GOOD, peer="192.0.2.5")
    assert answer.reason == "peer_rate_limited"
    assert int(answer.headers["retry-after"]) >= 1


def test_reusing_a_code_consumes_a_permit(site: Site) -> None:
    """Otherwise a used code and its key could create unlimited credentials until the code expires."""
    document = wanted(invite(site, "greedy"), "greedy", ed25519.generate())
    answers = [enrol(site, document, peer="192.0.2.6") for _ in range(BURST + 1)]
    assert [answer.status for answer in answers] == [200] * BURST + [429]
    assert answers[-1].reason == "peer_rate_limited"
    assert enrol(site, wanted(invite(site, "modest"), "modest", ed25519.generate()), peer="192.0.2.6").status == 200


@pytest.mark.parametrize(("projects", "statuses"), [(1, [200] * BURST + [429]), (10 * BURST, [200, 429])])
def test_each_device_of_a_fleet_code_pays_for_its_projects(site: Site, projects: int, statuses: list[int]) -> None:
    """Regression: a first use was free, so one fleet code could write megabytes per second."""
    code, names = f"psf_{projects:043}", [f"fleet-{projects}-{number}" for number in range(projects)]
    with as_owner(site.access) as owner:
        owner.execute("INSERT INTO projects (tenant, project) SELECT 'acme', unnest(%s::text[])", [names])
        insert = "INSERT INTO fleet_codes VALUES ('acme', %s, %s, %s, 100, 0, '2100-01-01')"
        owner.execute(insert, [names[0], hashlib.sha256(code.encode()).digest(), names])
    devices = [f"kiosk-{projects}-{number}" for number in range(len(statuses))]
    documents = [wanted(code, device, ed25519.generate()) | {"device": device} for device in devices]
    assert [enrol(site, each, peer="192.0.2.22").status for each in documents] == statuses


def test_concurrent_enrolments_pay_for_their_projects(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a whole burst of enrolments ran before the first one was charged."""
    monkeypatch.setattr(RateLimiter, "refund", refund := create_autospec(RateLimiter.refund))
    code, names = "psf_" + "c" * 43, [f"crowd-{number}" for number in range(10 * BURST)]
    documents = [wanted(code, name, ed25519.generate()) | {"device": name} for name in names[:2]]
    waiting = """
    SELECT DISTINCT pid FROM pg_locks JOIN pg_database d ON d.oid = database
    WHERE datname = current_database() AND pg_blocking_pids(pid) <> '{}'
    """
    with as_owner(site.access) as owner, ThreadPoolExecutor(2) as threads:
        owner.execute("INSERT INTO projects (tenant, project) SELECT 'acme', unnest(%s::text[])", [names])
        insert = "INSERT INTO fleet_codes VALUES ('acme', 'crowd', %s, %s, 100, 0, '2100-01-01')"
        owner.execute(insert, [hashlib.sha256(code.encode()).digest(), names])
        with owner.transaction():
            owner.execute("SELECT FROM fleet_codes WHERE fleet = 'crowd' FOR UPDATE")
            answers = threads.map(lambda document: enrol(site, document, peer="192.0.2.23"), documents)
            until(lambda: owner.execute(waiting).rowcount == 2)
        enrolled, refused = sorted(answers, key=lambda answer: answer.status)
        assert (enrolled.status, refused.status) == (200, 429)
        assert refused.reason == "peer_rate_limited"
        assert owner.execute("SELECT enrolled FROM fleet_codes WHERE fleet = 'crowd'").fetchall() == [(1,)]
    assert refund.call_count == 1  # Otherwise refused requests would use up the permits of a large fleet.


def test_an_abandoned_enrolment_pays_for_its_projects(site: Site) -> None:
    """The rollback leaves the code unused, so each permit could write and undo the rows of a thousand projects."""
    code, peer, projects = invite(site, "gone"), "192.0.2.20", [f"p{number}" for number in range(20 * BURST)]
    document = wanted(code, "gone", ed25519.generate())
    headers = {"content_type": "application/json", "x_forwarded_for": peer}
    blocked = "SELECT FROM pg_locks WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))"
    with as_owner(site.access) as owner:
        owner.execute("INSERT INTO projects (tenant, project) SELECT 'acme', unnest(%s::text[])", [projects])
        owner.execute("UPDATE invitations SET projects = %s WHERE device = 'gone'", [projects])
        with owner.transaction():
            owner.execute("SELECT FROM projects WHERE project = 'p0' FOR UPDATE")
            with socket.create_connection(("127.0.0.1", site.port)) as client:
                client.sendall(request("POST", "/v1/enrolments", json.dumps(document).encode(), **headers))
                until(lambda: owner.execute(blocked).rowcount)
            until(lambda: not owner.execute(blocked).rowcount)
    assert enrol(site, document, peer=peer).status == 429
    assert enrol(site, document, peer="192.0.2.21").status == 200


@pytest.mark.parametrize("is_fleet", [False, True])
def test_wrong_proofs_leave_the_permits_of_their_code(site: Site, *, is_fleet: bool) -> None:
    name, peer = f"proven-{is_fleet:d}", f"192.0.2.{8 + is_fleet}"
    code = "psf_" + "a" * 43 if is_fleet else invite(site, name)
    if is_fleet:
        with as_owner(site.access) as owner:
            digest = hashlib.sha256(code.encode()).digest()
            owner.execute("INSERT INTO fleet_codes VALUES ('acme', 'f', %s, '{apollo}', 1, 0, '2100-01-01')", [digest])
    wrong, right = (wanted(code, signed, ed25519.generate()) | {"device": name} for signed in ("other", name))
    assert [enrol(site, wrong, peer=peer).status for _ in range(BURST + 1)] == [403] * BURST + [429]
    assert enrol(site, right, peer=peer).status == 200


def test_a_flood_blocks_no_valid_code_or_recovery_from_its_address(site: Site) -> None:
    device, token, peer = fleet.enrol(site.access, "expired"), generate_credential(), "192.0.2.7"
    with as_owner(site.access) as owner:
        owner.execute("UPDATE credentials SET expires_at = now() WHERE device = 'expired'")

    def recover(seed: bytes, **changes: str) -> int:
        code = recovery_code(token.credential_id, token.secret_hash)
        body = SigningKey(seed).registration("acme", "expired", code) | {"tenant": "acme", "device": "expired"}
        body |= {"credentialId": str(token.credential_id), "secretHash": base64url(token.secret_hash)} | changes
        headers = {"content_type": "application/json", "x_forwarded_for": peer}
        return site.ask(request("POST", "/v1/device/recovery", json.dumps(body).encode(), **headers)).status

    assert [recover(ed25519.generate()) for _ in range(BURST + 1)] == [403] * BURST + [429]
    assert {recover(device.seed, proof="A" * 86) for _ in range(BURST)} == {429}  # The public key is no secret.
    assert enrol(site, wanted(invite(site, "behind"), "behind", ed25519.generate()), peer=peer).status == 200
    assert [recover(device.seed) for _ in range(BURST + 1)] == [200] * BURST + [429]
