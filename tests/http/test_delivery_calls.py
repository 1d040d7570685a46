"""The delivery API for senders: signing, idempotency, status and cancellation."""

import json
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from posting import DELIVERIES, Publisher, delivery, new_publisher, signing_site
from raw_http import Answer, request
from served import Site

from fleet import as_owner, issue, signed
from outgoing import decision, insert_intent, new_destination, require_whole
from postseal.database.access import Access
from postseal.errors import Refused
from postseal.http.delivery import NewCommand, SenderEndpoints
from postseal.http.routing import decode_body
from postseal.registry.authentication import Caller
from postseal.wire import ed25519
from postseal.wire.envelope import ENVELOPE_MEDIA_TYPE, MAX_ENVELOPE_BYTES, unwrap, wrap

NOW_MS = 1_000
DATA = decision()


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("keys")


@pytest.fixture(scope="module")
def site(shared_access: Access, folder: Path) -> Iterator[Site]:
    """A server that can sign."""
    with signing_site(shared_access, folder) as site:
        yield site


@pytest.fixture
def publisher(site: Site, folder: Path) -> Publisher:
    """A new tenant with a sender for project apollo."""
    return new_publisher(site, folder)


def refusal(answer: Answer) -> tuple[int, str]:
    """Status and reason."""
    assert answer.headers["content-type"] == "application/problem+json"
    return answer.status, answer.reason


def test_delivery_is_signed_and_stored_before_the_response(publisher: Publisher) -> None:
    wanted = delivery(attemptLimit=3, expiresAtMs=4_000_000_000_000)
    answer = publisher.send(wanted, key="order:0001")
    [row] = require_whole(publisher.destination, publisher.public_key)
    assert (answer.status, answer.document) == (
        201,
        {
            "delivery": str(row.delivery),
            "destination": "orders",
            "sequence": 1,
            "eventIdentity": row.event_identity.hex(),
            "state": "pending",
        },
    )
    assert answer.headers["cache-control"] == "no-store"
    assert row.event["data"] == wanted["data"] | {"kind": "proposal-decision"}
    assert (row.idempotency_key, row.attempt_limit) == ("order:0001", 3)


def test_repeated_request_returns_the_original_delivery(publisher: Publisher) -> None:
    """Different content under the same idempotency key is a conflict."""
    wanted = delivery()
    first = publisher.send(wanted, key="order:0001").document
    again = publisher.send(wanted | {"expiresAtMs": NOW_MS}, key="order:0001")
    assert (again.status, again.document) == (200, first)
    publisher.destination.end(1, "delivered")
    again = publisher.send(wanted, key="order:0001")
    assert (again.status, again.document) == (200, first | {"state": "delivered"})
    assert refusal(publisher.send(delivery(), key="order:0001")) == (409, "idempotency_conflict")
    assert len(require_whole(publisher.destination, publisher.public_key)) == 1


def test_single_delivery_requires_one_valid_idempotency_key(publisher: Publisher) -> None:
    assert refusal(publisher.post(DELIVERIES, delivery())) == (400, "idempotency_key_missing")
    for key in ("", "with space", "x" * 129, "ünïcödé-ünïcödé".encode().decode("latin-1")):
        assert refusal(publisher.post(DELIVERIES, delivery(), idempotency_key=key)) == (400, "request_invalid")
    for key, rule in (
        ("", "a string of length >= 1"),
        ("with space", "1 to 128 characters of A-Z, a-z, 0-9 and . _"),
    ):
        detail = publisher.post(DELIVERIES, delivery(), idempotency_key=key).document["detail"]
        assert f": expected {rule}" in detail
    twice = request(
        "POST",
        DELIVERIES,
        json.dumps(delivery()).encode(),
        credential=publisher.sender,
        content_type="application/json",
        idempotency_key="order:0001\r\nIdempotency-Key: order:0002",
    )
    assert refusal(publisher.site.ask(twice)) == (400, "request_invalid")
    assert publisher.destination.highest() == 0


BAD: dict[str, tuple[object, tuple[int, str]]] = {
    "no JSON": (b"{", (400, "request_invalid")),
    "no object": ([delivery()], (400, "request_invalid")),
    "nothing": ({}, (400, "request_invalid")),
    "an unknown member": (delivery(priority=1), (400, "request_invalid")),
    "no data": ({"destination": "orders", "kind": "heartbeat"}, (400, "request_invalid")),
    "no name": (delivery("No Name"), (400, "request_invalid")),
    "another kind inside": (delivery(data=DATA | {"kind": "heartbeat"}), (400, "request_invalid")),
    "no attempts": (delivery(attemptLimit=0), (400, "request_invalid")),
    "too many attempts": (delivery(attemptLimit=101), (400, "request_invalid")),
    "a time behind all times": (delivery(expiresAtMs=4_102_444_800_001), (400, "request_invalid")),
    "expired": (delivery(expiresAtMs=NOW_MS), (400, "request_invalid")),
    "both forms": (delivery(deliveries=[]), (400, "request_invalid")),
    "none of many": ({"deliveries": []}, (400, "request_invalid")),
    "many without keys": ({"deliveries": [delivery()]}, (400, "request_invalid")),
    "an unknown kind": (delivery(kind="nothing"), (422, "payload_invalid")),
    "a float": (delivery(data={"revision": 1.5}), (422, "payload_invalid")),
    "free text": (delivery(data=DATA | {"note": "x"}), (422, "payload_invalid")),
    "too much": (delivery(data=DATA | {"note": "x" * 5000}), (422, "payload_invalid")),
    "a depth bomb": (
        b'{"destination":"orders","kind":"x","data":' + b"[" * 9999 + b"]" * 9999 + b"}",
        (400, "request_invalid"),
    ),
    "a megabyte of small members": (
        b'{"destination":"orders","kind":"x","data":{"a":[' + b"{}," * 340_000 + b"{}]}}",
        (422, "payload_invalid"),
    ),
    "nowhere": (delivery("nowhere"), (404, "not_found")),
}


def test_refused_delivery_uses_no_sequence(publisher: Publisher) -> None:
    for document, expected in BAD.values():
        assert refusal(publisher.post(DELIVERIES, document, idempotency_key="order:0001")) == expected, str(document)[
            :80
        ]
    assert publisher.destination.highest() == 0


def test_data_may_contain_a_matching_kind(publisher: Publisher) -> None:
    assert publisher.send(delivery(data=DATA)).status == 201


def test_full_destination_gets_429_until_it_has_capacity(publisher: Publisher) -> None:
    small = publisher.also("small", max_pending=1)
    assert publisher.send(delivery("small")).status == 201
    answer = publisher.send(delivery("small"))
    assert refusal(answer) == (429, "destination_full")
    assert answer.document["retryable"] is True
    headers = [answer.headers[name] for name in ("retry-after", "ratelimit-policy", "ratelimit")]
    assert headers == ["5", '"pending";q=1', '"pending";r=0;t=5']
    small.end(1, "delivered")
    assert publisher.send(delivery("small")).status == 201


def test_missing_signing_key_gets_a_retryable_503(site: Site) -> None:
    tenant = f"tenant-{uuid4()}"
    destination = new_destination(site.access, tenant=tenant)
    publisher = Publisher(
        site, Path(), tenant, destination, issue(site.access, tenant, None, ["apollo"], "sender").reveal(), b""
    )
    answer = publisher.send()
    assert refusal(answer) == (503, "signing_unavailable")
    assert (answer.document["retryable"], answer.headers["retry-after"]) == (True, "5")
    assert destination.highest() == 0


def test_batch_returns_one_result_per_item_in_order(publisher: Publisher) -> None:
    publisher.also("small", max_pending=1)
    known = delivery()
    first = publisher.send(known, key="order:0001").document
    wanted = [
        delivery() | {"idempotencyKey": "order:0002"},
        known | {"idempotencyKey": "order:0001"},
        delivery() | {"idempotencyKey": "order:0001"},
        delivery("small") | {"idempotencyKey": "order:0001"},
        delivery("small") | {"idempotencyKey": "order:0002"},
        delivery("nowhere") | {"idempotencyKey": "order:0001"},
        delivery(kind="nothing") | {"idempotencyKey": "order:0003"},
        delivery() | {"idempotencyKey": "order:0004"},
    ]
    answer = publisher.post(DELIVERIES, {"deliveries": wanted})
    items = answer.document["items"]
    assert answer.status == 200
    assert [item["status"] for item in items] == [201, 200, 409, 201, 429, 404, 422, 201]
    assert items[1] == first | {"status": 200}
    assert [item["sequence"] for item in items if "sequence" in item] == [2, 1, 1, 3]
    problems = [item for item in items if "reason" in item]
    assert [item["reason"] for item in problems] == [
        "idempotency_conflict",
        "destination_full",
        "not_found",
        "payload_invalid",
    ]
    assert len({item["correlationId"] for item in problems}) == 4
    assert len(require_whole(publisher.destination, publisher.public_key)) == 3


def test_malformed_batch_is_refused_with_the_index_of_the_item(publisher: Publisher) -> None:
    good = delivery() | {"idempotencyKey": "order:0001"}
    answer = publisher.post(DELIVERIES, {"deliveries": [good, good | {"destination": "X"}]})
    assert refusal(answer) == (400, "request_invalid")
    assert "deliveries[1].destination" in answer.document["detail"]
    assert publisher.destination.highest() == 0


@pytest.mark.parametrize(("data", "detail"), [([1], "data: expected an object"), ({"kind": "other"}, "data.kind")])
def test_invalid_data_refuses_only_its_item_of_a_batch(publisher: Publisher, data: object, detail: str) -> None:
    batch = [delivery() | {"idempotencyKey": f"order:000{number}"} for number in range(3)]
    batch[1]["data"] = data
    items = publisher.post(DELIVERIES, {"deliveries": batch}).document["items"]
    assert [item["status"] for item in items] == [201, 400, 201]
    assert detail in items[1]["detail"]
    assert publisher.destination.highest() == 2


def test_batch_is_limited_to_100_large_deliveries(site: Site, folder: Path) -> None:
    publisher = new_publisher(site, folder)
    wanted = [delivery() | {"idempotencyKey": f"{number:0128}"} for number in range(101)]
    assert refusal(publisher.post(DELIVERIES, {"deliveries": wanted})) == (400, "request_invalid")
    answer = publisher.post(DELIVERIES, {"deliveries": wanted[:100]})
    assert [item["sequence"] for item in answer.document["items"]] == list(range(1, 101))
    assert len(require_whole(publisher.destination, publisher.public_key)) == 100
    assert refusal(publisher.post(DELIVERIES, b" " * (1 << 20) + b"{}")) == (413, "body_too_large")


def test_large_data_is_refused_before_it_is_parsed(publisher: Publisher) -> None:
    """Only the length is checked. The other deliveries in the batch are accepted."""
    wanted = [delivery() | {"idempotencyKey": f"order:{number}"} for number in range(1000, 1004)]
    wanted[1]["data"] = {"a": [{}] * 100_000}
    wanted[2]["data"] = {"a": [{}] * 22_000}
    answer = publisher.post(DELIVERIES, {"deliveries": wanted})
    items = answer.document["items"]
    assert [item["status"] for item in items] == [201, 422, 422, 201]
    assert [item["detail"] for item in items[1:3]] == [
        "data has more than 262144 bytes",
        "data has more than 65536 bytes: send less data",
    ]


def test_deliveries_are_isolated_by_tenant_project_and_role(publisher: Publisher, site: Site, folder: Path) -> None:
    other = new_publisher(site, folder)
    theirs = other.send().document["delivery"]
    mine = publisher.send().document["delivery"]
    wider = publisher.credential("sender", "zeus")
    for credential, identity in ((publisher.sender, theirs), (wider, mine), (publisher.sender, str(uuid4()))):
        assert refusal(publisher.read(f"{DELIVERIES}/{identity}", credential=credential)) == (404, "not_found")
        assert refusal(publisher.order(f"{DELIVERIES}/{identity}/cancel", credential=credential)) == (404, "not_found")
    assert refusal(publisher.send(credential=wider)) == (404, "not_found")
    publisher.also("elsewhere", project="zeus")
    assert refusal(publisher.send(delivery("elsewhere"))) == (404, "not_found")
    both = publisher.credential("sender", "apollo", "zeus")
    wanted = delivery("elsewhere")
    sent = publisher.post("/v1/projects/zeus/deliveries", wanted, credential=both, idempotency_key="order:0001")
    of_zeus = sent.document["delivery"]
    for credential, project, identity in ((publisher.sender, "apollo", of_zeus), (both, "zeus", mine)):
        path = f"/v1/projects/{project}/deliveries/{identity}"
        assert refusal(publisher.read(path, credential=credential)) == (404, "not_found")
        assert refusal(publisher.order(f"{path}/cancel", credential=credential)) == (404, "not_found")
    for role in ("consumer", "operator"):
        credential = publisher.credential(role)
        assert refusal(publisher.send(credential=credential)) == (403, "role_forbidden")
        assert refusal(publisher.read(f"{DELIVERIES}/{mine}", credential=credential)) == (403, "role_forbidden")
    assert publisher.shown(mine)["state"] == "pending"


def test_deliveries_are_found_by_key_state_and_destination(publisher: Publisher, site: Site, folder: Path) -> None:
    other = new_publisher(site, folder)
    for each in (publisher, other):
        each.send(key="order:0001")
    publisher.send(key="order:0002")
    publisher.destination.end(1, "delivered")

    def found(query: str, project: str = "apollo", **options: str) -> list[str]:
        answer = publisher.read(f"/v1/projects/{project}/deliveries?{query}", **options)
        assert answer.status == 200, answer.body
        return [f"{item['destination']}:{item['sequence']}" for item in answer.document["items"]]

    [item] = publisher.read(f"{DELIVERIES}?idempotencyKey=order:0002").document["items"]
    shown = publisher.shown(item["delivery"])
    assert item == {name: shown[name] for name in shown if name not in ("why", "attempts")}
    assert found("") == ["orders:1", "orders:2"]
    assert found("state=delivered&destination=orders") == ["orders:1"]
    assert publisher.read(f"{DELIVERIES}?limit=1").document["next"] == "orders:1"
    assert found("after=orders:1") == ["orders:2"]
    both = publisher.credential("sender", "apollo", "zeus")
    publisher.also("elsewhere", project="zeus")
    assert found("idempotencyKey=order:0001", project="zeus", credential=both) == []
    assert refusal(publisher.read("/v1/projects/zeus/deliveries")) == (404, "not_found")
    assert refusal(publisher.read(f"{DELIVERIES}?destination=elsewhere")) == (404, "not_found")
    assert refusal(publisher.read(DELIVERIES, credential=publisher.credential("consumer"))) == (403, "role_forbidden")
    for wrong in ("state=lost", "after=2", "limit=101", "idempotencyKey=a!"):
        assert refusal(publisher.read(f"{DELIVERIES}?{wrong}")) == (400, "request_invalid")


def test_new_delivery_shows_its_identifiers_and_timestamps(publisher: Publisher) -> None:
    made = publisher.send(delivery(expiresAtMs=4_000_000_000_000), key="order:0001").document
    shown = publisher.shown(made["delivery"])
    assert shown == {
        "delivery": made["delivery"],
        "destination": "orders",
        "idempotencyKey": "order:0001",
        "state": "pending",
        "why": {
            "code": "waits_for_turn",
            "sentence": "Waiting for a worker, or for the receiver to answer earlier deliveries.",
        },
        "code": None,
        "sequence": 1,
        "eventIdentity": made["eventIdentity"],
        "attempt": 0,
        "attemptLimit": 100,
        "nextAttemptAtMs": shown["nextAttemptAtMs"],
        "createdAtMs": shown["createdAtMs"],
        "expiresAtMs": 4_000_000_000_000,
        "settledAtMs": None,
        "attempts": [],
    }


LEASED = "stage = 'leased', attempt = 1, token = gen_random_uuid(), due_at = now() + interval '1 hour'"
WAITS: dict[str, tuple[str | None, dict[str, Any], str, str | None]] = {
    "in flight": (LEASED, {}, "delivering", "being_delivered"),
    "its attempt failed": (
        "stage = 'retry', attempt = 2, code = 'lease_expired', due_at = now() + interval '1 hour'",
        {},
        "pending",
        "backing_off",
    ),
    "its time came again": (
        "stage = 'retry', attempt = 2, code = 'status_5xx', due_at = now() - interval '1 second'",
        {},
        "pending",
        "waits_for_turn",
    ),
    "its device has to pull": (None, {"mode": "pull"}, "pending", "waits_for_device"),
}


@pytest.mark.parametrize(("changes", "options", "state", "code"), WAITS.values(), ids=WAITS)
def test_status_explains_why_a_delivery_is_unsent(
    publisher: Publisher, changes: str | None, options: dict[str, Any], state: str, code: str | None
) -> None:
    other = publisher.also("other", **options)
    identity = publisher.send(delivery("other")).document["delivery"]
    if changes is not None:
        other.queued(1, changes)
    shown = publisher.shown(identity)
    assert (shown["state"], (shown["why"] or {"code": None})["code"]) == (state, code)
    assert shown["why"] is None or shown["why"]["sentence"].endswith(".")


def test_a_command_that_was_claimed_waits_to_be_pulled_again(publisher: Publisher) -> None:
    other = publisher.also("other", mode="pull")
    identity = publisher.send(delivery("other")).document["delivery"]
    other.queued(1, "stage = 'retry', attempt = 1, due_at = now() - interval '1 second'")
    assert publisher.shown(identity)["why"]["sentence"].startswith("Waiting for the device to pull it again.")


def test_status_settles_an_expired_delivery(publisher: Publisher) -> None:
    identity = publisher.send().document["delivery"]
    with as_owner(publisher.site.access) as owner:
        for table in ("deliveries", "queue"):
            owner.execute(f"UPDATE {table} SET expires_at = now() WHERE tenant = %s", [publisher.tenant])  # noqa: S608
    shown = publisher.shown(identity)
    assert (shown["state"], shown["settledAtMs"] is not None) == ("expired", True)


@pytest.mark.parametrize(("reason", "words"), [("operator", "by an operator"), ("gone", "it is gone")])
def test_disabled_destination_takes_precedence_as_the_reason(publisher: Publisher, reason: str, words: str) -> None:
    identity = publisher.send().document["delivery"]
    publisher.destination.disable(reason)
    why = publisher.shown(identity)["why"]
    assert why["code"] == "destination_disabled"
    assert words in why["sentence"]


@pytest.mark.parametrize("state", ["delivered", "dead", "expired", "cancelled"])
def test_finished_delivery_shows_its_outcome_and_attempts(publisher: Publisher, state: str) -> None:
    identity = publisher.send().document["delivery"]
    publisher.destination.end(1, state, "status_5xx" if state == "dead" else None, attempts=2)
    shown = publisher.shown(identity)
    assert (shown["state"], shown["nextAttemptAtMs"]) == (state, None)
    assert (shown["why"] and shown["why"]["code"]) == ("may_have_run" if state in ("expired", "cancelled") else None)
    assert abs(shown["settledAtMs"] - shown["createdAtMs"]) < 60_000
    failed = [(attempt["attempt"], attempt["code"]) for attempt in shown["attempts"]]
    assert failed == ([(1, "status_5xx"), (2, "status_5xx")] if state == "dead" else [])
    answer = publisher.order(f"{DELIVERIES}/{identity}/cancel")
    assert answer.status == (204 if state in ("expired", "cancelled") else 409)
    assert publisher.shown(identity)["state"] == state


def test_cancel_is_idempotent_and_frees_capacity(publisher: Publisher) -> None:
    """A delivery in flight cannot be cancelled."""
    identity = publisher.send().document["delivery"]
    out = publisher.send().document["delivery"]
    publisher.destination.queued(2, LEASED)
    cancel = f"{DELIVERIES}/{identity}/cancel"
    assert [publisher.order(cancel).status for _ in range(2)] == [204, 204]
    assert publisher.shown(identity)["state"] == "cancelled"
    assert refusal(publisher.order(f"{DELIVERIES}/{out}/cancel")) == (409, "conflict")
    with as_owner(publisher.site.access) as owner:
        acts = owner.execute(
            "SELECT account, project, detail FROM audit_events WHERE tenant = %s AND action = 'delivery.cancel'",
            [publisher.tenant],
        ).fetchall()
        settled = owner.execute(
            "SELECT settled FROM destination_health WHERE stream = %s", [publisher.destination.stream]
        ).fetchall()
    assert acts == [("owner-1", "apollo", {"delivery": identity, "ended": "cancelled"})]
    assert settled == [(1,)]


def test_unsigned_intent_can_be_shown_and_cancelled(publisher: Publisher) -> None:
    for code, due_at, why in (
        (None, "now", "not_sealed"),
        ("destination_unknown", "now", "sealing_failed"),
        ("destination_full", "infinity", "sealing_failed"),
        ("expired", "infinity", "sealing_given_up"),
    ):
        intent = str(insert_intent(publisher.site.access, tenant=publisher.tenant, code=code, due_at=due_at))
        shown = publisher.shown(intent)
        assert (shown["state"], shown["code"], shown["why"]["code"], shown["sequence"]) == ("unsealed", code, why, None)
        assert [publisher.order(f"{DELIVERIES}/{intent}/cancel").status for _ in range(2)] == [204, 404]


# Envelopes that the sender signs itself

NEXT = "/v1/projects/apollo/destinations/orders/next-sequence"


def envelope(publisher: Publisher, sequence: int = 1, data: object = None, key: str = "", **route: str) -> bytes:
    [key_file] = (publisher.folder / "signing" / publisher.tenant).iterdir()
    own = {"tenant": publisher.tenant, "project": "apollo", "producer": "controlplane", "audience": "orders"}
    payload = {
        "protocol": "controlplane/v1",
        "schemaVersion": 1,
        "route": own | route,
        "eventId": str(uuid4()),
        "idempotencyKey": key or str(uuid4()),
        "sequence": sequence,
        "issuedAtMs": 1,
        "data": data or decision(),
    }
    return signed(payload, ed25519.seed_from_pem(key_file.read_bytes()))


def post(publisher: Publisher, body: bytes, path: str = DELIVERIES, credential: str | None = None) -> Answer:
    return publisher.post(path, body, credential=credential, content_type=ENVELOPE_MEDIA_TYPE)


def test_envelope_is_stored_unchanged_and_a_replay_adds_nothing(publisher: Publisher):
    publisher.send()
    assert publisher.read(NEXT).document == {"destination": "orders", "nextSequence": 2}
    body = envelope(publisher, 2)
    first = post(publisher, body, f"{DELIVERIES}?attemptLimit=3&expiresAtMs=4000000000000")
    assert first.status == 201
    _, row = require_whole(publisher.destination, publisher.public_key)
    assert wrap(row.payload, row.keyid, row.signature) == body
    assert (row.attempt_limit, row.expires_at.timestamp()) == (3, 4_000_000_000)
    publisher.destination.end(2, "delivered")
    replay = post(publisher, body)
    assert (replay.status, replay.document) == (200, first.document | {"state": "delivered"})
    assert publisher.read(NEXT).document["nextSequence"] == 3


def test_one_of_several_concurrent_envelopes_gets_the_sequence(publisher: Publisher):
    with ThreadPoolExecutor(3) as pool:
        responses = list(pool.map(post, [publisher] * 3, [envelope(publisher) for _ in range(3)]))
    assert [each.reason for each in responses if each.status != 201] == ["sequence_conflict"] * 2
    assert len(require_whole(publisher.destination, publisher.public_key)) == 1


def test_other_tenants_and_their_keys_are_refused(publisher: Publisher, site: Site, folder: Path):
    other = new_publisher(site, folder)
    assert post(publisher, envelope(other)).reason == "route_mismatch"
    foreign = envelope(other, tenant=publisher.tenant)
    assert post(publisher, foreign).reason == "key_unknown"
    parts = unwrap(foreign)
    forged = wrap(parts.payload, ed25519.thumbprint(publisher.public_key), parts.signature)
    assert post(publisher, forged).reason == "signature_invalid"
    other.also("private")
    assert publisher.read(NEXT.replace("orders", "private")).reason == "not_found"
    assert publisher.destination.highest() == other.destination.highest() == 0


def test_other_projects_and_roles_are_refused(publisher: Publisher):
    zeus = publisher.also("orders", project="zeus")
    body = envelope(publisher, project="zeus")
    assert post(publisher, body).reason == "route_mismatch"
    assert post(publisher, body, DELIVERIES.replace("apollo", "zeus")).reason == "not_found"
    assert publisher.read(NEXT.replace("apollo", "zeus")).reason == "not_found"
    for credential, reason in ((publisher.credential("operator"), "role_forbidden"), ("invalid", "unauthenticated")):
        assert post(publisher, envelope(publisher), credential=credential).reason == reason
        assert publisher.read(NEXT, credential=credential).reason == reason
    assert publisher.destination.highest() == zeus.highest() == 0


@pytest.mark.parametrize(
    "data",
    [
        {"kind": "outbox-retry"},
        {"kind": "command-result", "command": str(uuid4()), "status": "rejected"},
        {
            "kind": "alert",
            "incident": str(uuid4()),
            "state": "firing",
            "alert": "a",
            "subject": "",
            "text": "",
            "atMs": 1,
        },
    ],
)
def test_only_operators_can_enqueue_reserved_kinds(publisher: Publisher, data: dict[str, Any]):
    content = {"kind": data["kind"], "data": data}
    answers = [
        publisher.send(content | {"destination": "orders"}),
        publisher.post("/v1/projects/apollo/broadcasts", content | {"devices": "all"}, idempotency_key="k"),
        post(publisher, envelope(publisher, data=data)),
    ]
    assert [answer.document.get("reason") for answer in answers] == ["payload_invalid"] * 3
    path, operator = "/v1/admin/projects/apollo/deliveries", publisher.credential("operator")
    assert publisher.post(path, {"destination": "orders", "data": data}, credential=operator).status == 200


@pytest.mark.parametrize(("key", "statuses"), [({}, [200, 409]), ({"idempotencyKey": "k"}, [200, 200])])
def test_a_repeated_admin_request_stores_one_delivery(publisher: Publisher, key: dict[str, str], statuses: list[int]):
    path, operator = "/v1/admin/projects/apollo/deliveries", publisher.credential("operator")
    document = {"destination": "orders", "data": DATA} | key
    answers = [publisher.post(path, document, credential=operator, postseal_nonce="same") for _ in statuses]
    assert [answer.status for answer in answers] == statuses
    assert publisher.read(NEXT).document["nextSequence"] == 2


@pytest.mark.parametrize(
    ("collection", "noun", "document"),
    [
        ("deliveries", "delivery", {"destination": "orders"}),
        ("commands", "command", {"device": "sensor", "kind": DATA["kind"]}),
        ("broadcasts", "broadcast", {"allDevices": True, "kind": DATA["kind"]}),
    ],
)
def test_the_admin_api_takes_the_idempotency_key_header(
    publisher: Publisher, collection: str, noun: str, document: dict[str, Any]
):
    """Regression: the header was ignored, so each retry was sent under a new random key."""
    publisher.also("sensor", mode="pull")
    path, operator = f"/v1/admin/projects/apollo/{collection}", publisher.credential("operator")
    *repeats, contradiction = (
        publisher.post(path, document | {"data": DATA} | member, credential=operator, idempotency_key="k")
        for member in ({}, {}, {"idempotencyKey": "k"}, {"idempotencyKey": "other"})
    )
    assert len({each.document[noun] for each in repeats}) == 1
    assert contradiction.reason == "request_invalid"


def test_a_signed_envelope_must_have_the_idempotency_key_of_the_header(publisher: Publisher):
    body = envelope(publisher, key="signed")
    for key, status in (("other", 400), ("signed", 201)):
        assert publisher.post(DELIVERIES, body, content_type=ENVELOPE_MEDIA_TYPE, idempotency_key=key).status == status


def test_a_request_that_takes_no_body_refuses_one(publisher: Publisher):
    """Regression: a cancellation for one device cancelled the whole broadcast."""
    publisher.also("sensor", mode="pull")
    path, document = "/v1/projects/apollo/broadcasts", {"devices": "all", "kind": DATA["kind"], "data": DATA}
    path += f"/{publisher.post(path, document, idempotency_key='k').document['broadcast']}/cancel"
    assert publisher.post(path, {"devices": ["other"]}).status == 400
    head = request("POST", path, credential=publisher.sender, transfer_encoding="chunked")
    assert publisher.site.ask(head + b'f\r\n{"dryRun":true}\r\n0\r\n\r\n').reason == "request_invalid"
    assert publisher.post(path, {}).document["cancelled"] == 1


@pytest.mark.parametrize("query", ["outcome=denied", "reason=forbidden"])
def test_an_unknown_audit_filter_is_refused(publisher: Publisher, query: str):
    assert publisher.read(f"/v1/admin/audit?{query}", credential=publisher.credential("operator")).status == 400


def test_senders_cannot_use_the_idempotency_keys_of_the_service(publisher: Publisher):
    answers = [publisher.send(key="postseal:a"), post(publisher, envelope(publisher, key="postseal:b"))]
    assert [answer.document.get("reason") for answer in answers] == ["payload_invalid"] * 2


def test_signed_envelopes_have_limits(publisher: Publisher):
    publisher.also("small", max_pending=1)
    body = envelope(publisher, audience="small")
    for query in ("attemptLimit=0", "attemptLimit=101", "expiresAtMs=1"):
        assert post(publisher, body, f"{DELIVERIES}?{query}").reason == "request_invalid"
    assert post(publisher, body.ljust(MAX_ENVELOPE_BYTES + 1)).reason == "body_too_large"
    assert post(publisher, body.ljust(MAX_ENVELOPE_BYTES)).status == 201
    assert post(publisher, envelope(publisher, 2, audience="small")).reason == "destination_full"


def test_query_options_are_refused_with_a_json_body(publisher: Publisher):
    response = publisher.post(f"{DELIVERIES}?attemptLimit=1", delivery(), idempotency_key="order:0001")
    assert response.reason == "request_invalid"


@pytest.mark.parametrize("source", ["next-sequence", "conflict"])
def test_reported_sequence_is_usable_after_a_restore(publisher: Publisher, source: str):
    """The destination skips to a sequence that depends on the clock, so the skip must be committed."""
    publisher.also("other")
    publisher.send(delivery("other"))  # creates the first timeline without locking "orders"
    with as_owner(publisher.site.access) as owner:
        owner.execute("INSERT INTO timelines (timeline, server) SELECT max(timeline) + 1, max(server) FROM timelines")
    if source == "conflict":
        sequence = int(post(publisher, envelope(publisher, 2)).document["detail"].split()[-1])
    else:
        sequence = publisher.read(NEXT).document["nextSequence"]
    assert sequence > 1_000_000
    assert post(publisher, envelope(publisher, sequence)).status == 201


def test_openapi_has_both_media_types(publisher: Publisher):
    operation = publisher.read("/openapi.json").document["paths"]["/v1/projects/{project}/deliveries"]["post"]
    assert list(operation["requestBody"]["content"]) == ["application/json", ENVELOPE_MEDIA_TYPE]


def test_a_broadcast_is_validated_idempotent_and_private(publisher: Publisher) -> None:
    path, body = "/v1/projects/apollo/broadcasts", {"devices": "all", "kind": DATA["kind"], "data": DATA}
    publisher.also("agent", mode="pull")

    def send(**changes: Any) -> Answer:
        return publisher.post(path, body | changes, idempotency_key="update:0001")

    assert refusal(publisher.post(path, body)) == (400, "idempotency_key_missing")
    assert send(data={}).reason == "payload_invalid"
    assert send(devices=[]).reason == send(expiresAtMs=NOW_MS).reason == "request_invalid"
    first, again = send(), send()
    assert (first.status, again.status, again.document) == (202, 200, first.document | {"new": False})
    assert send(devices=["agent"]).reason == "idempotency_conflict"
    assert publisher.send(delivery("agent")).status == 201  # This also signs the broadcast.
    path += f"/{first.document['broadcast']}"
    assert publisher.read(path).document["states"]["pending"] == 1
    assert new_publisher(publisher.site, publisher.folder).read(path).status == 404
    assert (
        publisher.read(path.replace("apollo", "zeus"), credential=publisher.credential("sender", "zeus")).status == 404
    )


@pytest.mark.parametrize("call", ["deliveries", "broadcasts"])
def test_a_sender_revoked_before_the_commit_queue_is_refused(
    publisher: Publisher, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    parse = SenderEndpoints._parse

    def revoke_and_parse(endpoints: SenderEndpoints, caller: Caller, *arguments: Any) -> Any:
        with as_owner(publisher.site.access) as owner:
            owner.execute("UPDATE credentials SET revoked_at = now() WHERE tenant = %s", [caller.tenant])
        endpoints._service.authenticator._verified._values.clear()
        return parse(endpoints, caller, *arguments)

    monkeypatch.setattr(SenderEndpoints, "_parse", revoke_and_parse)
    publisher.also("agent", mode="pull")
    body = {
        "deliveries": {"deliveries": [delivery("agent") | {"idempotencyKey": "update:0001"}]},
        "broadcasts": {"devices": "all", "kind": DATA["kind"], "data": DATA},
    }[call]
    assert publisher.post(f"/v1/projects/apollo/{call}", body, idempotency_key="update:0001").status == 401


def test_a_revocation_stops_the_cancellation_of_a_broadcast(publisher: Publisher) -> None:
    path, body = "/v1/projects/apollo/broadcasts", {"devices": "all", "kind": DATA["kind"], "data": DATA}
    publisher.also("agent", mode="pull")
    broadcast = publisher.post(path, body, idempotency_key="update:0001").document["broadcast"]
    with as_owner(publisher.site.access) as owner:  # The credential stays in the cache.
        owner.execute("UPDATE credentials SET revoked_at = now() WHERE tenant = %s", [publisher.tenant])
    assert publisher.post(f"{path}/{broadcast}/cancel", {}).status == 401


@pytest.mark.parametrize(
    ("path", "members"),
    [
        (DELIVERIES, {"destination": "orders", "kind": DATA["kind"]}),
        ("/v1/projects/apollo/commands", {"device": "d1", "kind": DATA["kind"]}),
        ("/v1/projects/apollo/broadcasts", {"devices": "all", "kind": DATA["kind"]}),
        ("/v1/admin/projects/apollo/deliveries", {"destination": "orders"}),
    ],
)
def test_data_with_a_repeated_member_is_refused(publisher: Publisher, path: str, members: dict[str, str]) -> None:
    """The service signed the last value, which another parser of the same request may not have read."""
    credential = publisher.credential("operator" if "admin" in path else "sender")
    body = json.dumps(members | {"data": DATA}).replace('"data": {', '"data": {"revision": 7, ').encode()
    answer = publisher.post(path, body, credential=credential, idempotency_key="k")
    assert (answer.reason, "repeats a member" in answer.document["detail"]) == ("payload_invalid", True)
    assert publisher.destination.highest() == 0


@pytest.mark.parametrize("padding", [0, 100_000], ids=["small", "large"])
def test_a_body_with_a_repeated_member_is_refused(publisher: Publisher, padding: int) -> None:
    """The last value won, so this broadcast went to every device."""
    body = json.dumps({"devices": "all", "kind": DATA["kind"], "data": DATA})
    body = '{"devices":["d1"],' + " " * padding + body[1:]
    answer = publisher.post("/v1/projects/apollo/broadcasts", body.encode(), idempotency_key="k")
    assert (answer.reason, "repeats a member" in answer.document["detail"]) == ("request_invalid", True)


@pytest.mark.parametrize("colon", [":", r"\u003a"])
@pytest.mark.parametrize(
    ("path", "body"),
    [
        (
            "kinds",
            (
                '{"schema":{"title":"@",%s"type":"object","additionalProperties":false,"required":["kind"],'
                '"properties":{"kind":{"const":"acme.note"}}}}'
            ),
        ),
        ("infer-kind", '{"examples":[{"kind":"acme.note","text":"@",%s"type":"object"}]}'),
    ],
    ids=["schema", "examples"],
)
def test_an_admin_body_with_a_nested_repeat_is_refused(publisher: Publisher, path: str, body: str, colon: str) -> None:
    """An escaped colon must not make up for the colon of the dropped member."""
    credential, body = publisher.credential("operator"), body.replace("@", colon)
    assert publisher.post(f"/v1/admin/{path}", (body % "").encode(), credential=credential).status == 200
    answer = publisher.post(f"/v1/admin/{path}", (body % '"type":"array",').encode(), credential=credential)
    assert (answer.status, "repeats a member" in answer.document.get("detail", "")) == (400, True)


def test_a_batch_whose_item_repeats_a_member_is_refused(publisher: Publisher) -> None:
    item = json.dumps({"destination": "orders", "kind": DATA["kind"], "idempotencyKey": "k", "data": DATA})
    answer = publisher.post(DELIVERIES, f'{{"deliveries":[{{"destination":"ledger",{item[1:]}]}}'.encode())
    assert (answer.status, "repeats a member" in answer.document.get("detail", "")) == (400, True)


def test_no_depth_of_data_defeats_the_check_for_repeats() -> None:
    """The check needs one more stack frame than decoding does."""
    for depth in range(sys.getrecursionlimit()):
        body = b'{"device":"d1","kind":"a.b","data":%b,"data":{}}' % (b"[" * depth + b"1" + b"]" * depth)
        with pytest.raises(Refused):
            decode_body(body, NewCommand)


def test_a_whole_number_with_a_decimal_point_gets_a_clear_error(publisher: Publisher) -> None:
    body = {"destination": "orders", "kind": DATA["kind"], "data": DATA, "expiresInS": 60.0}
    detail = publisher.post(DELIVERIES, json.dumps(body).encode(), idempotency_key="k").document["detail"]
    assert detail == "expiresInS: expected a whole number, got a number with a decimal point or an exponent"


def test_a_batch_refuses_only_the_deliveries_that_repeat_a_member(publisher: Publisher) -> None:
    repeats = {
        r'{"a":1,"a":1}': True,
        r'{"a":[{"b":1,"\u0062":2}]}': True,
        r'{"a":1,"a":"\u003a"}': True,
        r'{"a":1,"a":"\\\u003A"}': True,
        r'{"a":{"a":":"},"b":[{"a":1},{"a":1}]}': False,
        r'{"a:":"\u003a\\u003a\\u003A\u003c"}': False,
    }
    items = ",".join(f'{{"destination":"orders","kind":"a.b","idempotencyKey":"k","data":{each}}}' for each in repeats)
    results = publisher.post(DELIVERIES, f'{{"deliveries":[{items}]}}'.encode()).document["items"]
    assert ["repeats a member" in each["detail"] for each in results] == list(repeats.values())
