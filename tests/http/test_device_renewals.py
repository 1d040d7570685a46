"""`/v1/device/…`: key rotation and credential renewal. Both require the device's key."""

import json
import time
from collections.abc import Iterator
from typing import Any
from uuid import UUID, uuid4

import pytest
from raw_http import Answer, get, post, request
from served import Site, running_site
from test_enrolments import base64url

from fleet import Device, add_key, as_owner, enrol, issue
from postseal.database.access import Access
from postseal.http.device import RATE
from postseal.rules.keys import MAX_KEYS
from postseal.settings import Settings
from postseal.wire import ed25519
from postseal.wire.proofs import PlainCredential, generate_credential, parse_credential, sign_proof

KEYS, CREDENTIAL = "/v1/device/keys", "/v1/device/credential"
OVERLAP_H = 2
JSON = "application/json"


@pytest.fixture(scope="module")
def site(shared_access: Access) -> Iterator[Site]:
    """A server with a rotation overlap of two hours."""
    with running_site(shared_access, Settings(rotation_overlap_hours=OVERLAP_H)) as site:
        yield site


@pytest.fixture
def device(site: Site) -> Device:
    """A new device for each test."""
    return enrol(site.access, f"device-{uuid4()}")


def ask(
    site: Site, device: Device, path: str, document: object, *, credential: str | None = None, by: bytes | None = None
) -> Answer:
    """One call, signed with the device's first key or that of `by`."""
    body = json.dumps(document).encode()
    fields = {"content_type": JSON, **device.sign(path, body, seed=by)}
    return site.ask(request("POST", path, body, credential=credential or device.token.reveal(), **fields))


def further(
    device: Device, seed: bytes, *, by: bytes | None = None, names: dict[str, str] | None = None
) -> dict[str, str]:
    """Build the body that adds the key of `seed`.

    `by` signs the request and defaults to the first key. The proof covers `names`.
    """
    public_key = ed25519.public_key(seed)
    signed = {
        "code": ed25519.thumbprint(ed25519.public_key(by or device.seed)),
        "device": device.name,
        "keyid": ed25519.thumbprint(public_key),
        "tenant": device.tenant,
    } | (names or {})
    return {"publicKey": base64url(public_key), "proof": base64url(sign_proof(seed, **signed))}


def send(site: Site, device: Device, sequence: int, seed: bytes, credential: str | None = None) -> str:
    """The outcome, or the reason, of one envelope."""
    answer = site.ask(post(credential or device.token.reveal(), device.envelope(sequence, seed=seed)))
    return answer.document.get("outcome") or answer.reason


def in_keys(site: Site, device: Device, change: str) -> None:
    """Change the device's keys."""
    with as_owner(site.access) as owner:
        owner.execute(f"UPDATE keys SET {change} AND device = %s".encode(), [device.name])  # noqa: S608 - this test's own


def acts(site: Site, device: Device) -> list[tuple[str, str, dict[str, Any]]]:
    """Return the account, action and detail of the device's audit events."""
    with as_owner(site.access) as owner:
        query = "SELECT account, action, detail FROM audit_events WHERE device = %s AND outcome = 'done' ORDER BY id"
        return owner.execute(query, [device.name]).fetchall()


def test_key_rotation_accepts_both_keys_during_the_overlap(site: Site, device: Device) -> None:
    seed = ed25519.generate()
    assert send(site, device, 1, device.seed) == "accepted"
    answer = ask(site, device, KEYS, further(device, seed))
    assert answer.status == 200, answer.body
    keyid = ed25519.thumbprint(ed25519.public_key(seed))
    assert (answer.document["keyid"], answer.document["replaces"]) == (keyid, device.keyid)
    hours = (answer.document["acceptUntilMs"] / 1000 - time.time()) / 3600
    assert OVERLAP_H - 0.1 < hours < OVERLAP_H + 0.1
    assert answer.headers["cache-control"] == "no-store"
    assert [send(site, device, 2, seed), send(site, device, 3, device.seed)] == ["accepted"] * 2
    in_keys(site, device, "accept_until = clock_timestamp() WHERE state = 'retiring'")
    assert [send(site, device, 4, device.seed), send(site, device, 4, seed)] == ["key_retired", "accepted"]
    assert acts(site, device) == [
        ("owner-1", "device.rotate-key", {"keyid": keyid, "retiring": device.keyid, "overlapS": OVERLAP_H * 3600})
    ]


def test_key_rotation_can_be_retried_after_a_lost_response(site: Site, device: Device) -> None:
    """The old key signs the retry, or the new key does after the overlap."""
    seed = ed25519.generate()
    first = ask(site, device, KEYS, further(device, seed))
    assert ask(site, device, KEYS, further(device, seed)).document == first.document
    in_keys(site, device, "accept_until = clock_timestamp() WHERE state = 'retiring'")
    assert ask(site, device, KEYS, further(device, seed)).reason == "key_retired"
    assert ask(site, device, KEYS, further(device, seed, by=seed), by=seed).status == 200
    assert len(acts(site, device)) == 1
    in_keys(site, device, "state = 'revoked', accept_until = NULL WHERE state = 'active'")
    assert ask(site, device, KEYS, further(device, seed, by=seed), by=seed).reason == "key_revoked"


def test_retiring_key_can_send_envelopes_but_cannot_add_keys(site: Site, device: Device) -> None:
    second, third = ed25519.generate(), ed25519.generate()
    assert ask(site, device, KEYS, further(device, second)).status == 200
    assert ask(site, device, KEYS, further(device, third)).reason == "enrolment_refused"
    assert ask(site, device, KEYS, further(device, third, by=second), by=second).status == 200


def test_new_key_requires_proof_of_possession(site: Site, device: Device) -> None:
    """The proof is bound to the device, the tenant and the key that signs the request."""
    seed, stranger = ed25519.generate(), ed25519.generate()
    neighbour = enrol(site.access, f"neighbour-{uuid4()}")
    good, other = further(device, seed), further(device, stranger)
    refused = {
        "another key's proof": good | {"proof": other["proof"]},
        "another key": good | {"publicKey": other["publicKey"]},
        "for another device": further(device, seed, names={"device": neighbour.name}),
        "for another tenant": further(device, seed, names={"tenant": "other"}),
        "for another signer": further(device, seed, by=stranger),
        "a neighbour's key": further(device, neighbour.seed),
        "a key of small order": good | {"publicKey": base64url(bytes(32))},
    }
    answers = {name: ask(site, device, KEYS, body) for name, body in refused.items()}
    assert {name: (answer.status, answer.reason) for name, answer in answers.items()} == dict.fromkeys(
        refused, (403, "enrolment_refused")
    )
    assert acts(site, device) == []
    assert ask(site, device, KEYS, good).status == 200


def test_keys_per_device_are_limited(site: Site, device: Device) -> None:
    for _ in range(MAX_KEYS - 1):
        add_key(site.access, device, ed25519.generate())
    answer = ask(site, device, KEYS, further(device, ed25519.generate()))
    assert (answer.status, answer.reason) == (409, "conflict")


def next_of(token: PlainCredential) -> dict[str, str]:
    """The body that asks for that credential."""
    return {"credentialId": str(token.credential_id), "secretHash": base64url(token.secret_hash)}


def renew(site: Site, device: Device, *, credential: str | None = None) -> str:
    """The device's next credential."""
    token = generate_credential()
    answer = ask(site, device, CREDENTIAL, next_of(token), credential=credential)
    assert answer.status == 200, answer.body
    return token.reveal()


def lifetimes(site: Site, device: Device) -> dict[UUID, float]:
    """Return the remaining hours of each valid credential of the device."""
    with as_owner(site.access) as owner:
        query = """SELECT credential_id, extract(epoch FROM expires_at - now())::float / 3600 FROM credentials
                   WHERE device = %s AND revoked_at IS NULL"""
        return dict(owner.execute(query, [device.name]).fetchall())


def test_renewal_keeps_the_old_credential_valid(site: Site, device: Device) -> None:
    """The old credential works even after the new credential is used, because the device may lose its stored copy."""
    before = lifetimes(site, device)[device.token.credential_id]
    token = generate_credential()
    answer = ask(site, device, CREDENTIAL, next_of(token))
    assert answer.status == 200, answer.body
    assert 89.9 < (answer.document["expiresAtMs"] / 1000 - time.time()) / 86_400 < 90.1
    assert send(site, device, 1, device.seed, token.reveal()) == "accepted"
    assert send(site, device, 2, device.seed) == "accepted"
    assert lifetimes(site, device)[device.token.credential_id] == pytest.approx(before, abs=0.1)
    assert acts(site, device) == [
        (
            "owner-1",
            "device.renew-credential",
            {"credentialId": str(token.credential_id), "renewedFrom": str(device.token.credential_id)},
        )
    ]


def test_renewal_is_idempotent_with_either_credential(site: Site, device: Device) -> None:
    token = generate_credential()
    answers = [
        ask(site, device, CREDENTIAL, next_of(token), credential=credential)
        for credential in (None, None, token.reveal())
    ]
    assert [answer.document for answer in answers] == [answers[0].document] * 3
    assert lifetimes(site, device).keys() == {device.token.credential_id, token.credential_id}


def test_a_renewal_does_not_return_to_the_projects_of_an_earlier_enrolment(site: Site, device: Device) -> None:
    """The response to the first renewal is lost, and the device repeats it after it has enrolled again."""
    pending = generate_credential()
    assert ask(site, device, CREDENTIAL, next_of(pending)).status == 200
    enrolled = issue(site.access, device.tenant, device.name, ["apollo", "zeus"])
    with as_owner(site.access) as owner:
        owner.execute("UPDATE credentials SET generation = 3 WHERE credential_id = %s", [enrolled.credential_id])
    assert ask(site, device, CREDENTIAL, next_of(pending)).status == 200  # A device that has not enrolled again.
    assert ask(site, device, CREDENTIAL, next_of(pending), credential=enrolled.reveal()).reason == "conflict"


def test_renewal_refuses_a_used_or_revoked_credential_id(site: Site, device: Device) -> None:
    neighbour = enrol(site.access, f"neighbour-{uuid4()}")
    answer = ask(site, device, CREDENTIAL, next_of(neighbour.token))
    assert (answer.status, answer.reason) == (409, "conflict")
    assert send(site, neighbour, 1, neighbour.seed) == "accepted"
    token = generate_credential()
    assert ask(site, device, CREDENTIAL, next_of(token)).status == 200
    with as_owner(site.access) as owner:
        owner.execute("UPDATE credentials SET revoked_at = now() WHERE credential_id = %s", [token.credential_id])
    assert ask(site, device, CREDENTIAL, next_of(token)).reason == "conflict"


def test_credential_without_the_key_changes_nothing(site: Site, device: Device) -> None:
    thief = ed25519.generate()
    credential = device.token.reveal()
    for path, document in ((CREDENTIAL, next_of(generate_credential())), (KEYS, further(device, thief, by=thief))):
        assert ask(site, device, path, document, by=thief).reason == "key_unknown"
        body = json.dumps(document).encode()
        unsigned = site.ask(request("POST", path, body, credential=credential, content_type=JSON))
        assert (unsigned.status, unsigned.reason) == (403, "signature_invalid")
        recorded = device.sign(path, b"{}")
        other = site.ask(request("POST", path, body, credential=credential, content_type=JSON, **recorded))
        assert (other.status, other.reason) == (403, "signature_invalid")
    assert acts(site, device) == []
    renew(site, device)


def revoke(site: Site, device: Device, credential_id: UUID) -> None:
    """Revoke as an operator."""
    operator = issue(site.access, device.tenant, None, [device.project], "operator").reveal()
    path = f"/v1/admin/credentials/{credential_id}/revoke"
    assert site.ask(request("POST", path, b"", credential=operator)).status == 204


def test_revocation_covers_all_renewals_of_a_credential(site: Site, device: Device) -> None:
    """A thief must not escape revocation by renewing quickly."""
    line = [device.token.reveal()]
    for _ in range(3):
        line.append(renew(site, device, credential=line[-1]))
    line.append(renew(site, device, credential=line[1]))
    revoke(site, device, device.token.credential_id)
    body = next_of(generate_credential())
    assert {ask(site, device, CREDENTIAL, body, credential=each).status for each in line} <= {401, 404}


def test_revocation_covers_the_previous_credential(site: Site, device: Device) -> None:
    """An operator revokes the newest credential and expects that the device is locked out."""
    token = generate_credential()
    assert ask(site, device, CREDENTIAL, next_of(token)).status == 200
    revoke(site, device, token.credential_id)
    assert ask(site, device, CREDENTIAL, next_of(generate_credential())).status in {401, 404}


def test_a_device_cannot_make_a_revocation_long(site: Site, device: Device, monkeypatch: pytest.MonkeyPatch) -> None:
    """A chain has few valid credentials, and a revocation changes no others."""
    monkeypatch.setattr("postseal.registry.enrolment.MAX_VALID", 3)
    other = issue(site.access, device.tenant, device.name, [device.project])
    expired = renew(site, device)
    last = renew(site, device, credential=expired)
    assert ask(site, device, CREDENTIAL, next_of(generate_credential())).reason == "conflict"
    expired_id = parse_credential(expired).credential_id
    with as_owner(site.access) as owner:
        owner.execute("UPDATE credentials SET expires_at = now() WHERE credential_id = %s", [expired_id])
    renew(site, device, credential=last)
    revoke(site, device, device.token.credential_id)
    assert lifetimes(site, device).keys() == {expired_id, other.credential_id}

    revoke(site, device, other.credential_id)
    operator = issue(site.access, device.tenant, None, [device.project], "operator").reveal()
    shown = site.ask(get(f"/v1/admin/devices/{device.name}", operator)).document
    assert (shown["credentialExpiresAtMs"], [each for each in shown["statuses"] if "expir" in each]) == (None, [])


def test_revoking_an_expired_credential_does_not_cascade(site: Site, device: Device) -> None:
    """Cleaning up old credentials must not lock a device out."""
    renewed = renew(site, device)
    with as_owner(site.access) as owner:
        owner.execute(
            "UPDATE credentials SET expires_at = now() WHERE credential_id = %s", [device.token.credential_id]
        )
    revoke(site, device, device.token.credential_id)
    renew(site, device, credential=renewed)


def test_revoked_credential_or_retired_device_cannot_renew(site: Site, device: Device) -> None:
    """Renewal fails even while the authenticator has the credential cached."""
    assert site.ask(get("/v1/projects/apollo/streams", device.token.reveal())).status == 200
    with as_owner(site.access) as owner:
        owner.execute("UPDATE credentials SET revoked_at = now() WHERE device = %s", [device.name])
    assert ask(site, device, CREDENTIAL, next_of(generate_credential())).status == 401
    retired = enrol(site.access, f"retired-{uuid4()}")
    with as_owner(site.access) as owner:
        owner.execute("UPDATE devices SET retired_at = now() WHERE device = %s", [retired.name])
    body = further(retired, ed25519.generate())
    renewal = next_of(generate_credential())
    for answer in (ask(site, retired, KEYS, body), ask(site, retired, CREDENTIAL, renewal)):
        assert (answer.status, answer.reason) == (403, "enrolment_refused")


def test_renewals_are_rate_limited_per_device(site: Site, device: Device) -> None:
    """Every key and credential adds a row and an audit event."""
    body = next_of(generate_credential())
    answers = (ask(site, device, CREDENTIAL, body) for _ in range(2 * RATE.burst))
    granted, limited = next((count, answer) for count, answer in enumerate(answers) if answer.status != 200)
    assert granted >= RATE.burst
    assert limited.reason == "sync_rate_limited"
    assert int(limited.headers["retry-after"]) >= 1
    assert ask(site, enrol(site.access, f"other-{uuid4()}"), CREDENTIAL, next_of(generate_credential())).status == 200
