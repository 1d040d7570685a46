"""`/v1/admin/…`: operations are audited and limited to the operator's tenant and projects."""

import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import uuid4

import pytest
from raw_http import Answer, get, post, request
from served import Site
from test_enrolments import base64url

from fleet import Device, as_owner, enrol, issue
from postseal.http.routing import MAX_BODY_BYTES
from postseal.wire import ed25519
from postseal.wire.proofs import sign_proof
from until import until, waits_for_lock

ADMIN = "/v1/admin"


@pytest.fixture
def tenant() -> str:
    """A new tenant for each test."""
    return f"tenant-{uuid4()}"


@pytest.fixture
def device(site: Site, tenant: str) -> Device:
    """A device in project apollo; zeus is there too, with a device of its own."""
    enrol(site.access, "elsewhere", tenant=tenant, project="zeus")
    return enrol(site.access, "device-01", tenant=tenant)


@pytest.fixture
def operator(site: Site, tenant: str, device: Device) -> str:
    """The credential of an operator of project apollo; its account is owner-1."""
    return operator_of(site, tenant, "apollo")


def operator_of(site: Site, tenant: str, *projects: str) -> str:
    """An operator of these projects."""
    return issue(site.access, tenant, None, list(projects), "operator").reveal()


def read(site: Site, operator: str, path: str) -> Answer:
    return site.ask(get(ADMIN + path, operator))


def read_all(site: Site, operator: str, path: str) -> list[dict[str, Any]]:
    """Return the items of a list that has several pages."""
    pages = [read(site, operator, f"{path}&after=").document]
    while after := pages[-1]["next"]:
        pages.append(read(site, operator, f"{path}&after={after}").document)
    assert len(pages) > 1
    return [item for page in pages for item in page["items"]]


def act(site: Site, operator: str, path: str, document: object = None, **headers: str) -> Answer:
    if document is None:
        return site.ask(request("POST", ADMIN + path, b"", credential=operator))
    body = document if isinstance(document, bytes) else json.dumps(document).encode()
    headers = {"content_type": "application/json", **headers}
    return site.ask(request("POST", ADMIN + path, body, credential=operator, **headers))


def acts(site: Site, tenant: str) -> list[tuple[str, str | None, str, dict[str, Any]]]:
    """Return the account, project, action and detail of the tenant's audited operations."""
    with as_owner(site.access) as owner:
        query = (
            "SELECT account, project, action, detail FROM audit_events"
            " WHERE tenant = %s AND outcome = 'done' ORDER BY id"
        )
        return owner.execute(query, [tenant]).fetchall()


def open_in(site: Site, device: Device, project: str) -> None:
    """Give a device a stream in a further project."""
    with as_owner(site.access) as owner:
        owner.execute("INSERT INTO projects VALUES (%s, %s) ON CONFLICT DO NOTHING", [device.tenant, project])
        owner.execute(
            "INSERT INTO streams (tenant, project, producer) VALUES (%s, %s, %s)",
            [device.tenant, project, device.name],
        )


def refusal(answer: Answer) -> tuple[int, str]:
    """Status and reason."""
    return answer.status, answer.reason


def test_only_the_credentials_projects_are_listed(site: Site, operator: str) -> None:
    answer = read(site, operator, "/projects")
    assert [item["project"] for item in answer.document["items"]] == ["apollo"]
    assert answer.headers["cache-control"] == "no-store"


def test_invited_device_can_enrol_and_write(site: Site, operator: str, tenant: str) -> None:
    """The enrolment code must not reach a cache or the audit log."""
    answer = act(site, operator, "/devices", {"device": "fresh", "projects": ["apollo"], "account": "ops-2"})
    assert answer.status == 201
    assert answer.headers["cache-control"] == "no-store"
    code = answer.document["code"]
    seed = ed25519.generate()
    public_key = ed25519.public_key(seed)
    proof = sign_proof(seed, code=code, device="fresh", keyid=ed25519.thumbprint(public_key), tenant=tenant)
    body = {"code": code, "publicKey": base64url(public_key), "proof": base64url(proof)}
    raw = request("POST", "/v1/enrolments", json.dumps(body).encode(), content_type="application/json")
    assert site.ask(raw).status == 200
    listed = {item["device"]: item for item in read(site, operator, "/devices").document["items"]}
    assert set(listed) == {"device-01", "fresh"}
    assert (listed["fresh"]["account"], listed["fresh"]["projects"]) == ("ops-2", ["apollo"])
    [(account, project, action, detail), _] = acts(site, tenant)
    assert (account, project, action, detail["device"]) == ("owner-1", None, "device.invite", "fresh")
    assert code not in str(acts(site, tenant))


def test_invitations_are_limited_to_the_operators_projects(
    site: Site, operator: str, tenant: str, device: Device
) -> None:
    """Device ids cannot be reused. Adding a key requires access to all of the device's streams."""
    open_in(site, enrol(site.access, "shared", tenant=tenant), "zeus")
    before = acts(site, tenant)
    expected = [
        ({"device": "new", "projects": ["zeus"]}, (404, "not_found")),
        ({"device": "new", "projects": ["apollo", "nowhere"]}, (404, "not_found")),
        ({"device": device.name, "projects": ["apollo"]}, (409, "conflict")),
        ({"device": "controlplane", "projects": ["apollo"]}, (400, "request_invalid")),
        ({"device": "nobody", "projects": ["apollo"], "addsKey": True}, (404, "not_found")),
        ({"device": "elsewhere", "projects": ["apollo"], "addsKey": True}, (404, "not_found")),
        ({"device": "shared", "projects": ["apollo"], "addsKey": True}, (403, "role_forbidden")),
    ]
    assert [refusal(act(site, operator, "/devices", document)) for document, _ in expected] == [e for _, e in expected]
    assert acts(site, tenant) == before
    assert (
        act(site, operator, "/devices", {"device": device.name, "projects": ["apollo"], "addsKey": True}).status == 201
    )


def test_device_list_is_paginated_and_hides_other_projects(site: Site, operator: str, tenant: str) -> None:
    for number in range(4):
        open_in(site, enrol(site.access, f"paged-{number}", tenant=tenant), "zeus")
    found = read_all(site, operator, "/devices?limit=2")
    assert [item["device"] for item in found] == ["device-01", *(f"paged-{number}" for number in range(4))]
    assert all(item["projects"] == ["apollo"] for item in found)


def test_operations_are_limited_to_the_operators_projects(
    site: Site, operator: str, tenant: str, device: Device
) -> None:
    """Resources of another project get 404. Resources shared with another project get 403."""
    shared = enrol(site.access, "shared", tenant=tenant)
    open_in(site, shared, "zeus")
    foreign = enrol(site.access, f"foreign-{uuid4()}", tenant=f"tenant-{uuid4()}")
    with as_owner(site.access) as owner:
        row = owner.execute("SELECT keyid FROM keys WHERE tenant = %s AND device = 'elsewhere'", [tenant]).fetchone()
    assert row is not None
    wide = issue(site.access, tenant, None, ["apollo", "zeus"], "consumer")
    zeus = issue(site.access, tenant, None, ["zeus"], "consumer")
    missing = [
        "/devices/elsewhere/retire",
        "/devices/nobody/retire",
        f"/devices/{foreign.name}/retire",
        f"/keys/{row[0]}/revoke",
        f"/keys/{foreign.keyid}/revoke",
        f"/keys/{foreign.keyid}/retire",
        f"/keys/{foreign.keyid}/remove",
        f"/credentials/{zeus.credential_id}/revoke",
        f"/credentials/{foreign.token.credential_id}/revoke",
        f"/credentials/{uuid4()}/revoke",
    ]
    forbidden = [
        "/devices/shared/retire",
        f"/keys/{shared.keyid}/revoke",
        f"/keys/{shared.keyid}/retire",
        f"/keys/{shared.keyid}/remove",
        f"/credentials/{wide.credential_id}/revoke",
    ]
    assert {refusal(act(site, operator, path)) for path in missing} == {(404, "not_found")}
    assert {refusal(act(site, operator, path)) for path in forbidden} == {(403, "role_forbidden")}
    floor = {"floor": 1, "reason": "why"}
    for path in ("/projects/zeus/streams/elsewhere", "/projects/nowhere/streams/x"):
        assert refusal(read(site, operator, path)) == (404, "not_found")
        assert refusal(act(site, operator, f"{path}/raise-floor", floor)) == (404, "not_found")
    for path in ("/projects/zeus/streams", "/keys?device=elsewhere", "/keys?device=nobody", "/audit?project=zeus"):
        assert refusal(read(site, operator, path)) == (404, "not_found")
    assert acts(site, tenant) == []
    both = operator_of(site, tenant, "apollo", "zeus")
    assert [act(site, both, path).status for path in forbidden[1:]] == [204, 409, 204, 204]
    assert act(site, both, forbidden[0]).status == 204


def test_created_credential_works_and_is_shown_once(site: Site, operator: str, tenant: str, device: Device) -> None:
    account = "owner-1.reader"
    answer = act(site, operator, "/credentials", {"role": "consumer", "projects": ["apollo"], "account": account})
    assert answer.status == 201
    assert answer.headers["cache-control"] == "no-store"
    made = answer.document
    assert (made["role"], made["account"], made["projects"]) == ("consumer", account, ["apollo"])
    assert site.ask(get("/v1/projects/apollo/streams", made["credential"])).status == 200
    listed = read(site, operator, "/credentials")
    assert made["credential"].split("_", 2)[2] not in listed.body.decode()
    assert made["credentialId"] in {item["credentialId"] for item in listed.document["items"]}
    assert made["credential"] not in str(acts(site, tenant))


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        ({"role": "operator", "projects": ["apollo"]}, (400, "request_invalid")),
        ({"role": "device", "projects": ["apollo"]}, (400, "request_invalid")),
        ({"role": "consumer", "projects": []}, (400, "request_invalid")),
        ({"role": "consumer", "projects": ["apollo", "zeus"]}, (404, "not_found")),
        ({"role": "consumer", "projects": ["nowhere"]}, (404, "not_found")),
        ({"role": "consumer", "projects": ["apollo"], "account": "Not An Id"}, (400, "request_invalid")),
    ],
)
def test_created_credential_cannot_escalate_privileges(
    site: Site, operator: str, tenant: str, document: dict[str, Any], expected: tuple[int, str]
) -> None:
    assert refusal(act(site, operator, "/credentials", document)) == expected
    assert acts(site, tenant) == []


def test_credential_list_is_paginated_and_hides_other_projects(site: Site, operator: str, tenant: str) -> None:
    wide = issue(site.access, tenant, None, ["apollo", "zeus"], "sender")
    issue(site.access, tenant, None, ["zeus"], "sender")
    found = read_all(site, operator, "/credentials?limit=1")
    assert [item["role"] for item in found] == ["device", "operator", "sender"]
    assert found[-1]["credentialId"] == str(wide.credential_id)
    assert all(item["projects"] == ["apollo"] for item in found)


def test_operator_revocation_takes_effect_immediately(site: Site, operator: str, tenant: str) -> None:
    """A cached credential would let the operator create credentials, codes or keys after the revocation."""
    other = issue(site.access, tenant, None, ["apollo"], "operator")
    assert read(site, other.reveal(), "/projects").status == 200
    assert act(site, operator, f"/credentials/{other.credential_id}/revoke").status == 204
    assert refusal(act(site, other.reveal(), "/credentials", GOOD)) == (401, "unauthenticated")


def test_a_change_in_progress_neither_delays_nor_survives_a_revocation(site: Site, operator: str, tenant: str) -> None:
    thief = issue(site.access, tenant, None, ["apollo"], "operator")
    code = {"fleet": "late", "projects": ["apollo"], "maxDevices": 1, "expiresInS": 60}
    with as_owner(site.access) as owner, ThreadPoolExecutor() as threads:
        with owner.transaction():
            owner.execute("LOCK fleet_codes IN SHARE MODE")
            creating = threads.submit(act, site, thief.reveal(), "/fleet-codes", code)
            until(lambda: waits_for_lock(site.access))
            assert act(site, operator, f"/credentials/{thief.credential_id}/revoke").status == 204
        assert refusal(creating.result()) == (401, "unauthenticated")
    assert read(site, operator, "/fleet-codes").document["items"] == []


def test_an_operator_can_revoke_their_own_credential(site: Site, device: Device, tenant: str) -> None:
    own = issue(site.access, tenant, None, ["apollo"], "operator")
    assert act(site, own.reveal(), f"/credentials/{own.credential_id}/revoke").status == 204
    assert read(site, own.reveal(), "/projects").status == 401


def test_operator_registers_and_rotates_device_keys(site: Site, operator: str, device: Device, tenant: str) -> None:
    first, second = ed25519.generate(), ed25519.generate()
    added = act(site, operator, "/keys", {"device": "device-01", "publicKey": base64url(ed25519.public_key(first))})
    keyid = ed25519.thumbprint(ed25519.public_key(first))
    assert (added.status, added.document) == (201, {"keyid": keyid, "retiring": [], "acceptUntilMs": None})
    body = {"device": "device-01", "publicKey": base64url(ed25519.public_key(second)), "overlapS": 0}
    rotated = act(site, operator, "/keys", body)
    assert sorted(rotated.document["retiring"]) == sorted([device.keyid, keyid])
    assert site.ask(post(device.token.reveal(), device.envelope(1, seed=first))).reason == "key_retired"
    assert site.ask(post(device.token.reveal(), device.envelope(1, seed=second))).status == 201
    for document, expected in [
        (body, (409, "conflict")),
        (body | {"device": "elsewhere"}, (404, "not_found")),
        (body | {"device": "nobody"}, (404, "not_found")),
        (body | {"publicKey": "A" * 43}, (400, "request_invalid")),
        (body | {"publicKey": "=" * 43}, (400, "request_invalid")),
    ]:
        assert refusal(act(site, operator, "/keys", document)) == expected
    assert [action for _, _, action, _ in acts(site, tenant)] == ["key.register", "key.rotate"]


def test_key_list_is_paginated_and_filtered_by_device(site: Site, operator: str, tenant: str, device: Device) -> None:
    others = [enrol(site.access, f"keyed-{number}", tenant=tenant) for number in range(3)]
    found = [item["keyid"] for item in read_all(site, operator, "/keys?limit=2")]
    assert found == [device.keyid, *(other.keyid for other in others)]
    [item] = read(site, operator, "/keys?device=keyed-1").document["items"]
    assert item["keyid"] == others[1].keyid


def test_raising_the_replay_floor_is_audited(site: Site, operator: str, tenant: str, device: Device) -> None:
    """Raising it above the highest sequence requires force."""
    token = device.token.reveal()
    for sequence in (1, 4):
        site.ask(post(token, device.envelope(sequence)))
    path = "/projects/apollo/streams/device-01"
    standing = read(site, operator, path).document
    assert standing["missing"] == [{"from": 2, "to": 3}]
    assert read(site, operator, "/projects/apollo/streams").document == {"items": [standing], "next": None}
    raised = act(site, operator, f"{path}/raise-floor", {"floor": 3, "reason": "2 and 3 are lost"})
    assert (raised.status, raised.document["contiguousThrough"], raised.document["replayFloor"]) == (200, 4, 3)
    assert site.ask(post(token, device.envelope(2))).reason == "below_replay_floor"
    beyond = {"floor": 9, "reason": "start again at 10"}
    assert refusal(act(site, operator, f"{path}/raise-floor", beyond)) == (409, "conflict")
    assert refusal(act(site, operator, f"{path}/raise-floor", beyond | {"floor": 3})) == (409, "conflict")
    assert refusal(act(site, operator, f"{path}/raise-floor", beyond | {"reason": "a\nb"})) == (400, "request_invalid")
    forced = act(site, operator, f"{path}/raise-floor", beyond | {"force": True})
    assert forced.document["nextSequence"] == 10
    (account, project, action, detail), (_, _, _, second) = acts(site, tenant)
    assert (account, project, action) == ("owner-1", "apollo", "stream.raise-floor")
    assert detail["reason"] == "2 and 3 are lost"
    assert (second["from"], second["to"], second["forced"]) == (3, 9, True)
    assert len(read(site, operator, "/audit?device=device-01&action=stream.raise-floor").document["items"]) == 2


def test_audit_log_is_limited_to_the_operators_projects(site: Site, operator: str, tenant: str, device: Device) -> None:
    """Events without a project require access to all of the tenant's projects."""
    token = device.token.reveal()
    for sequence in (1, 2, 2):
        site.ask(post(token, device.envelope(sequence)))
    assert site.ask(post(token, b"{}")).reason == "envelope_malformed"
    with as_owner(site.access) as owner:
        owner.execute(
            "INSERT INTO audit_events (tenant, project, account, action, outcome, correlation_id)"
            " VALUES (%s, 'zeus', 'owner-1', 'envelope', 'accepted', gen_random_uuid())",
            [tenant],
        )

    def seen(credential: str, query: str = "") -> list[tuple[str | None, str]]:
        page = read(site, credential, f"/audit{query}").document
        return [(item["project"], item["reason"] or item["outcome"]) for item in page["items"]]

    own = [("apollo", "accepted"), ("apollo", "accepted"), ("apollo", "sequence_conflict")]
    assert seen(operator) == own
    both = operator_of(site, tenant, "apollo", "zeus")
    assert ["postseal-warning" in read(site, each, "/audit").headers for each in (operator, both)] == [True, False]
    assert seen(both) == [*own, (None, "envelope_malformed"), ("zeus", "accepted")]
    assert seen(both, "?project=zeus") == [("zeus", "accepted")]
    assert seen(operator, "?outcome=accepted") == own[:2]
    assert seen(operator, "?reason=sequence_conflict") == own[2:]
    assert seen(operator, "?sinceMs=4102444800000") == []
    ids = [item["id"] for item in read(site, operator, "/audit").document["items"]]
    assert seen(operator, f"?after={ids[0]}&limit=1") == own[1:2]
    assert seen(operator, f"?before={ids[2]}&limit=1") == own[1:2]
    assert seen(operator, "?limit=1") == own[2:]
    assert read(site, operator, "/audit?limit=1").document["next"] == ids[2]
    assert read(site, operator, "/audit").document["next"] is None
    assert refusal(read(site, operator, "/audit?before=1&after=1")) == (400, "request_invalid")
    assert refusal(read(site, operator, "/audit?outcome=%00")) == (400, "request_invalid")


SECRET = "canary-in-a-body"
GOOD = {"role": "consumer", "projects": ["apollo"]}


@pytest.mark.parametrize(
    "document",
    [
        b"",
        b"[]",
        b"\xff",
        b"[" * 5000,
        SECRET.encode(),
        GOOD | {SECRET: 1},
        GOOD | {"role": SECRET},
        GOOD | {"account": SECRET.upper()},
        GOOD | {"account": ["x"]},
        {"role": "consumer"},
        {"projects": ["apollo"]},
        GOOD | {"projects": "apollo"},
        GOOD | {"projects": ["apollo"] * 1001},
    ],
    ids=range(13),
)
def test_invalid_body_gets_400_without_echoing_input(site: Site, operator: str, tenant: str, document: object) -> None:
    answer = act(site, operator, "/credentials", document if document != b"" else b" ")
    assert refusal(answer) == (400, "request_invalid")
    assert SECRET not in answer.body.decode().lower()
    assert acts(site, tenant) == []


def test_body_is_limited_json(site: Site, operator: str) -> None:
    assert act(site, operator, "/holds", b" " * (MAX_BODY_BYTES + 1)).status == 413
    assert act(site, operator, "/credentials", b" " * 100_000).status == 413
    assert act(site, operator, "/credentials", GOOD | {"projects": ["a" * 63] * 1000}).status == 404
    assert act(site, operator, "/projects/apollo/commands", b" " * 300_000).status == 413
    assert act(site, operator, "/credentials", GOOD, content_type="text/json").status == 415
    assert act(site, operator, "/credentials", GOOD, content_encoding="gzip").status == 415


@pytest.mark.parametrize(
    ("role", "method", "path", "name", "valid"),
    [
        ("operator", "GET", "/v1/admin/dead-letters/count", "project", "destination, code, sinceMs, untilMs"),
        ("operator", "POST", "/v1/admin/dead-letters/dismiss", "code", "none"),
        ("consumer", "GET", "/v1/projects/apollo/events", "devcie", "device"),
        ("consumer", "GET", "/v1/projects/apollo/streams", "producer", "after"),
        ("consumer", "PUT", "/v1/projects/apollo/subscriptions/billing", "kind", "none"),
        ("sender", "GET", "/v1/projects/apollo/deliveries", "status", "state"),
    ],
)
def test_an_unknown_query_parameter_is_refused(
    site: Site, device: Device, *, role: str, method: str, path: str, name: str, valid: str
) -> None:
    """A misspelled filter returned unfiltered data."""
    credential = issue(site.access, device.tenant, None, ["apollo"], role).reveal()
    answer = site.ask(request(method, f"{path}?nonce=1&{name}=x", b"", credential=credential))
    assert refusal(answer) == (400, "request_invalid")
    problem, _, advice = answer.document["detail"].partition(".")
    assert name in problem
    assert valid in advice


@pytest.mark.parametrize(
    ("path", "body", "advice"),
    [
        ("/admin/credentials", {"role": "s3cret"}, "role: has an unknown value. Use consumer, "),
        ("/admin/credentials", {"s3cret": 1}, "the body: has an unknown member. Use role, "),
        ("/admin/credentials", {"account": "s3cret"}, "role: is required"),
        ("/admin/devices?status=s3cret", None, "silent"),
    ],
)
def test_a_refusal_lists_the_allowed_names(site: Site, operator: str, path: str, body: object, advice: str) -> None:
    method, raw = ("POST", json.dumps(body).encode()) if body else ("GET", b"")
    answer = site.ask(request(method, f"/v1{path}", raw, credential=operator, content_type="application/json"))
    assert refusal(answer) == (400, "request_invalid")
    assert advice in answer.document["detail"]
    assert "s3cret" not in answer.document["detail"]


@pytest.mark.parametrize("body", [{"role": "x - at `$.s3cret"}, {"x - at `$" + ".s3cret" * 1000: 1}])
def test_input_that_imitates_a_location_is_not_echoed(site: Site, operator: str, body: object) -> None:
    path, raw = f"{ADMIN}/credentials", json.dumps(body).encode()
    answer = site.ask(request("POST", path, raw, credential=operator, content_type="application/json"))
    assert refusal(answer) == (400, "request_invalid")
    assert "s3cret" not in answer.document["detail"]


def test_a_credential_in_the_query_is_not_echoed(site: Site, operator: str) -> None:
    answer = read(site, operator, f"/projects?{operator}")
    assert refusal(answer) == (400, "request_invalid")
    assert operator[-8:] not in answer.body.decode()


def test_a_device_may_read_with_an_unknown_query_parameter(site: Site, device: Device) -> None:
    assert site.ask(get("/v1/projects/apollo/streams?newer=1", device.token.reveal())).status == 200


def create_sender(site: Site, operator: str, nonce: str) -> int:
    document = {"role": "sender", "account": "app", "projects": ["apollo"]}
    return act(site, operator, "/credentials", document, postseal_nonce=nonce).status


@pytest.mark.usefixtures("device")
def test_each_credential_can_use_a_nonce_for_one_change(site: Site, tenant: str) -> None:
    first, second = (operator_of(site, tenant, "apollo", "zeus") for _ in range(2))
    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(lambda _: create_sender(site, first, "same"), range(4))) == [201, 409, 409, 409]
    assert create_sender(site, second, "same") == 201


@pytest.mark.usefixtures("device")
def test_a_change_deletes_only_the_nonces_older_than_12_hours(site: Site, tenant: str) -> None:
    operator, statuses = operator_of(site, tenant, "apollo", "zeus"), list[int]()
    for nonce, age in (("recent", "11:59"), ("expired", "12:01")):
        assert create_sender(site, operator, nonce) == 201
        with as_owner(site.access) as owner:
            owner.execute("UPDATE nonces SET used_at = now() - %s::interval WHERE tenant = %s", [age, tenant])
        assert create_sender(site, operator, uuid4().hex) == 201
        statuses.append(create_sender(site, operator, nonce))
    assert statuses == [409, 201]


@pytest.mark.usefixtures("device")
def test_a_failed_change_can_be_repeated_with_its_nonce(site: Site, tenant: str) -> None:
    operator = operator_of(site, tenant, "apollo", "zeus")
    with as_owner(site.access) as owner, owner.transaction():
        owner.execute("SELECT FROM credentials WHERE tenant = %s FOR UPDATE", [tenant])
        assert create_sender(site, operator, "same") == 503
    assert create_sender(site, operator, "same") == 201
