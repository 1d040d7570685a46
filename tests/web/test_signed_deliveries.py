"""Envelopes that the sender signs itself, over HTTP."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from uuid import uuid4

import pytest
from posting import DELIVERIES, Mailer, delivery, new_mailer, signing_site
from served import Site
from wire import Answer

from fleet import as_owner, signed
from outgoing import decision, require_whole
from postseal.database.access import Access
from postseal.wire import ed25519
from postseal.wire.envelope import ENVELOPE_MEDIA_TYPE, MAX_ENVELOPE_BYTES, unwrap, wrap

NEXT = "/v1/projects/apollo/destinations/orders/next-sequence"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("keys")


@pytest.fixture(scope="module")
def site(shared_access: Access, folder: Path) -> Iterator[Site]:
    with signing_site(shared_access, folder) as site:
        yield site


@pytest.fixture
def sender(site: Site, folder: Path) -> Mailer:
    return new_mailer(site, folder)


def envelope(sender: Mailer, sequence: int = 1, **route: str) -> bytes:
    [key_file] = (sender.folder / "signing" / sender.tenant).iterdir()
    own = {"tenant": sender.tenant, "project": "apollo", "producer": "controlplane", "audience": "orders"}
    payload = {
        "protocol": "controlplane/v1",
        "schemaVersion": 1,
        "route": own | route,
        "eventId": str(uuid4()),
        "idempotencyKey": str(uuid4()),
        "sequence": sequence,
        "issuedAtMs": 1,
        "data": decision(),
    }
    return signed(payload, ed25519.seed_from_pem(key_file.read_bytes()))


def post(sender: Mailer, body: bytes, path: str = DELIVERIES, credential: str | None = None) -> Answer:
    return sender.post(path, body, credential=credential, content_type=ENVELOPE_MEDIA_TYPE)


def test_envelope_is_stored_unchanged_and_a_replay_adds_nothing(sender: Mailer):
    sender.send()
    assert sender.read(NEXT).document == {"destination": "orders", "nextSequence": 2}
    body = envelope(sender, 2)
    first = post(sender, body, f"{DELIVERIES}?attemptLimit=3&expiresAtMs=4000000000000")
    assert first.status == 201
    _, row = require_whole(sender.destination, sender.public_key)
    assert wrap(row.payload, row.keyid, row.signature) == body
    assert (row.attempt_limit, row.expires_at.timestamp()) == (3, 4_000_000_000)
    sender.destination.end(2, "delivered")
    replay = post(sender, body)
    assert (replay.status, replay.document) == (200, first.document | {"state": "delivered"})
    assert sender.read(NEXT).document["nextSequence"] == 3


def test_one_of_several_concurrent_envelopes_gets_the_sequence(sender: Mailer):
    with ThreadPoolExecutor(3) as pool:
        responses = list(pool.map(post, [sender] * 3, [envelope(sender) for _ in range(3)]))
    assert [each.reason for each in responses if each.status != 201] == ["sequence_conflict"] * 2
    assert len(require_whole(sender.destination, sender.public_key)) == 1


def test_other_tenants_and_their_keys_are_refused(sender: Mailer, site: Site, folder: Path):
    other = new_mailer(site, folder)
    assert post(sender, envelope(other)).reason == "route_mismatch"
    foreign = envelope(other, tenant=sender.tenant)
    assert post(sender, foreign).reason == "key_unknown"
    parts = unwrap(foreign)
    forged = wrap(parts.payload, ed25519.thumbprint(sender.public_key), parts.signature)
    assert post(sender, forged).reason == "signature_invalid"
    other.also("private")
    assert sender.read(NEXT.replace("orders", "private")).reason == "not_found"
    assert sender.destination.highest() == other.destination.highest() == 0


def test_other_projects_and_roles_are_refused(sender: Mailer):
    zeus = sender.also("orders", project="zeus")
    body = envelope(sender, project="zeus")
    assert post(sender, body).reason == "route_mismatch"
    assert post(sender, body, DELIVERIES.replace("apollo", "zeus")).reason == "not_found"
    assert sender.read(NEXT.replace("apollo", "zeus")).reason == "not_found"
    for credential, reason in ((sender.credential("operator"), "role_forbidden"), ("invalid", "unauthenticated")):
        assert post(sender, envelope(sender), credential=credential).reason == reason
        assert sender.read(NEXT, credential=credential).reason == reason
    assert sender.destination.highest() == zeus.highest() == 0


def test_limits(sender: Mailer):
    sender.also("small", max_pending=1)
    body = envelope(sender, audience="small")
    for query in ("attemptLimit=0", "attemptLimit=101", "expiresAtMs=1"):
        assert post(sender, body, f"{DELIVERIES}?{query}").reason == "request_invalid"
    assert post(sender, body.ljust(MAX_ENVELOPE_BYTES + 1)).reason == "body_too_large"
    assert post(sender, body.ljust(MAX_ENVELOPE_BYTES)).status == 201
    assert post(sender, envelope(sender, 2, audience="small")).reason == "destination_full"


def test_query_options_are_refused_with_a_json_body(sender: Mailer):
    response = sender.post(f"{DELIVERIES}?attemptLimit=1", delivery(), idempotency_key="order:0001")
    assert response.reason == "request_invalid"


@pytest.mark.parametrize("source", ["next-sequence", "conflict"])
def test_reported_sequence_is_usable_after_a_restore(sender: Mailer, source: str):
    """The destination skips to a sequence that depends on the clock, so the skip must be committed."""
    sender.also("other")
    sender.send(delivery("other"))  # creates the first timeline without locking "orders"
    with as_owner(sender.site.access) as owner:
        owner.execute("INSERT INTO timelines (timeline, server) SELECT max(timeline) + 1, max(server) FROM timelines")
    if source == "conflict":
        sequence = int(post(sender, envelope(sender, 2)).document["detail"].split()[-1])
    else:
        sequence = sender.read(NEXT).document["nextSequence"]
    assert sequence > 1_000_000
    assert post(sender, envelope(sender, sequence)).status == 201


def test_openapi_has_both_media_types(sender: Mailer):
    operation = sender.read("/openapi.json").document["paths"]["/v1/projects/{project}/deliveries"]["post"]
    assert list(operation["requestBody"]["content"]) == ["application/json", ENVELOPE_MEDIA_TYPE]
