"""/openapi.json describes every call and matches the responses of a real server.

Schemathesis generates requests from the document. Only the soak tests use a new seed for each run.
"""

import ast
import json
import random
import re
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from copy import deepcopy
from dataclasses import dataclass
from html import unescape
from itertools import product
from pathlib import Path
from typing import Any
from urllib.parse import quote
from uuid import uuid4

import hypothesis
import pytest
import requests
import schemathesis
from hypothesis import HealthCheck
from hypothesis import strategies as st
from jsonschema import Draft202012Validator
from posting import Publisher, delivery, signing_site
from raw_http import NDJSON, get, post, request
from schemathesis import APIOperation, Case, GenerationMode
from schemathesis.checks import not_a_server_error
from schemathesis.openapi.loaders import from_dict
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    response_headers_conformance,
    response_schema_conformance,
    status_code_conformance,
)
from served import Site
from test_device_renewals import further, next_of
from test_enrolments import base64url, invite, wanted

import postseal
from fleet import Device, enrol, issue
from outgoing import decision, new_destination, signing_key
from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.device.keys import SigningKey
from postseal.errors import Reason
from postseal.http.app import App
from postseal.http.request import Request
from postseal.limits import Rate
from postseal.registry import authentication
from postseal.registry.kind_schemas import infer_schema
from postseal.registry.operation import load_operations
from postseal.wire import ed25519, proofs
from postseal.wire.envelope import wrap
from postseal.wire.proofs import generate_credential, recovery_code

CHECKS = [
    not_a_server_error,
    status_code_conformance,
    content_type_conformance,
    response_headers_conformance,
    response_schema_conformance,
]
EXAMPLES = 2
"""Random requests of each call."""
SOAK_EXAMPLES = 100
METHODS = ("get", "post", "put")

schemathesis.serializer.alias(NDJSON, "text/plain")


@dataclass(frozen=True, slots=True)
class World:
    """A server, its OpenAPI operations and the test data."""

    site: Site
    operations: dict[str, APIOperation]
    credentials: dict[str, str]
    device: Device
    publisher: Publisher

    def ask(self, case: Case, credential: str | None) -> requests.Response:
        """Make a request, and check its answer against the document."""
        headers = {"Authorization": f"Bearer {credential}"} if credential else {}
        if credential == self.credentials["device"] and case.method == "POST":
            prepared = requests.Request(**case.as_transport_kwargs(base_url="http://test")).prepare()
            body = prepared.body if isinstance(prepared.body, bytes) else (prepared.body or "").encode()
            headers |= proofs.sign_request(self.device.seed, method="POST", path=case.path, body=body)
        return case.call_and_validate(base_url=f"http://127.0.0.1:{self.site.port}", headers=headers, checks=CHECKS)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("keys")


@pytest.fixture(scope="module")
def site(shared_access: Access, folder: Path) -> Iterator[Site]:
    """A server with signing keys and no effective rate limits."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(authentication, "CALLS", Rate(per_s=1e6, burst=10**9))
        patch.setattr("postseal.service.status.PROBE_DEADLINE_S", 60.0)
        with signing_site(shared_access, folder, peer_burst=100_000) as site:
            yield site


@pytest.fixture(scope="module")
def document(site: Site) -> dict[str, Any]:
    """The served OpenAPI document."""
    answer = site.ask(get("/openapi.json"))
    assert answer.headers["content-type"] == "application/json"
    return answer.document


@pytest.fixture(scope="module")
def world(site: Site, document: dict[str, Any], folder: Path) -> World:
    """A stream with a gap, an event, push and pull destinations, and a credential for each role."""
    schema = from_dict(document)
    found = [result.ok() for result in schema.get_all_operations()]
    credentials = {
        role: issue(site.access, "acme", None, ["apollo"], role).reveal() for role in ("consumer", "sender", "operator")
    }
    credentials["device"] = site.device.token.reveal()
    for sequence in (1, 2, 4):
        assert site.ask(post(credentials["device"], site.device.envelope(sequence))).status == 201
    seed = signing_key(site.access, folder / "signing")
    # Nothing is ever sent to this destination.
    destination = new_destination(site.access, url="https://127.0.0.1:9/")
    new_destination(site.access, site.device.name, mode="pull")
    publisher = Publisher(site, folder, "acme", destination, credentials["sender"], ed25519.public_key(seed))
    return World(site, {f"{op.method.upper()} {op.path}": op for op in found}, credentials, site.device, publisher)


def test_document_is_valid_openapi_3_1(document: dict[str, Any]) -> None:
    assert document["openapi"] == "3.1.0"
    assert {"title", "version"} <= set(document["info"])
    operations = [operation for item in document["paths"].values() for operation in item.values()]
    names = [operation["operationId"] for operation in operations]
    assert len(names) == len(set(names))
    for path, item in document["paths"].items():
        assert set(item) <= set(METHODS)
        for operation in item.values():
            assert operation["summary"].endswith(".")
            assert all(response["description"] for response in operation["responses"].values())
            named = {p["name"] for p in operation.get("parameters", []) if p["in"] == "path" and p["required"]}
            assert named == set(re.findall(r"\{(\w+)\}", path))
    for reference in re.findall(r'"\$ref": "([^"]+)"', json.dumps(document)):
        found: Any = document
        for part in reference.removeprefix("#/").split("/"):
            found = found[part]
    for schema in document["components"]["schemas"].values():
        Draft202012Validator.check_schema(schema)


def test_the_expected_tenant_is_a_parameter_of_every_admin_route(document: dict[str, Any]) -> None:
    for path, item in document["paths"].items():
        for operation in item.values() if path.startswith("/v1/admin/") else ():
            assert ("expectedTenant", "query") in [(each["name"], each["in"]) for each in operation["parameters"]]


def test_problem_schema_lists_every_reason(document: dict[str, Any]) -> None:
    """Each reason, except for a wrong method, also appears in the responses of some call."""
    schemas = document["components"]["schemas"]
    assert schemas["Problem"]["properties"]["reason"] == {"$ref": "#/components/schemas/Reason"}
    assert set(schemas["Reason"]["enum"]) == {str(reason) for reason in Reason}
    described = set(re.findall(r"`([a-z_]+)`", json.dumps(document["paths"])))
    assert {str(reason) for reason in Reason} - described == {"method_not_allowed"}


def test_the_success_of_every_operation_lists_the_warning_header(document: dict[str, Any]) -> None:
    listed = {
        (method.upper(), path, int(status))
        for path, item in document["paths"].items()
        for method, operation in item.items()
        for status, response in operation["responses"].items()
        if "Postseal-Warning" in response.get("headers", {})
    }
    assert listed == {
        (each.method, path.replace("/v1/admin/", prefix), each.status if each.result_type else 204)
        for each in load_operations()
        for path in each.paths
        for prefix in (["/v1/admin/", "/v1/"] if each.for_senders else ["/v1/admin/"])
    }


def test_protocol_section_10_matches_the_routes_and_roles(document: dict[str, Any]) -> None:
    section = (Path(__file__).parents[2] / "docs/protocol.md").read_text().split("## 10. HTTP")[1].split("## 11.")[0]
    listed: dict[str, str] = {}
    for cells in (line.split("|") for line in section.splitlines() if line.startswith("| `")):
        listed |= dict.fromkeys(re.findall(r"`((?:GET|POST|PUT) [^`]+)`", cells[1]), cells[2].strip())
    described = {
        f"{method.upper()} {path}": ", ".join(roles_of(operation)) or "anyone"
        for path, item in document["paths"].items()
        for method, operation in item.items()
    }
    assert listed | {call: "operator" for call in described if " /v1/admin/" in call} == described


def roles_of(operation: dict[str, Any]) -> list[str]:
    """The roles that may make a call."""
    return [role for either in operation.get("security", []) for role in either["credential"]]


def good_requests(world: World) -> Iterator[tuple[str, str | None, dict[str, Any]]]:
    """For each call one request that succeeds: its name, the role, the parts."""
    site, code, seed = world.site, invite(world.site, "fresh"), ed25519.generate()
    stream = {"project": "apollo", "producer": world.device.name}
    for path in ("/healthz", "/readyz", "/metrics", "/openapi.json", "/docs"):
        yield f"GET {path}", None, {}
    for name in ("envelope", "payload"):
        yield f"GET /schemas/{name}.v1.schema.json", None, {}
    yield "POST /v1/enrolments", None, {"body": wanted(code, "fresh", seed)}
    yield "POST /v1/envelopes", "device", {"body": json.loads(world.device.envelope(5))}
    yield "POST /v1/envelopes/batch", "device", {"body": f"{world.device.envelope(6).decode()}\n{{}}\n"}
    projects = "/v1/projects/{project}"
    yield f"GET {projects}/streams", "device", {"path_parameters": {"project": "apollo"}}
    yield f"GET {projects}/streams/{{producer}}", "consumer", {"path_parameters": stream}
    yield f"GET {projects}/streams/{{producer}}/envelopes", "consumer", {"path_parameters": stream}
    yield f"GET {projects}/producers/{{producer}}/keys", "consumer", {"path_parameters": stream}
    for noun in ("projects", "devices", "credentials", "keys", "audit"):
        yield f"GET /v1/admin/{noun}", "operator", {"query": {} if noun == "projects" else {"limit": 5}}
    yield "POST /v1/admin/devices", "operator", {"body": {"device": "new", "projects": ["apollo"]}}
    yield "POST /v1/admin/credentials", "operator", {"body": {"role": "consumer", "projects": ["apollo"]}}
    yield "GET /v1/admin/streams", "operator", {}
    admin = "/v1/admin/projects/{project}/streams"
    yield f"GET {admin}", "operator", {"path_parameters": {"project": "apollo"}}
    yield f"GET {admin}/{{producer}}", "operator", {"path_parameters": stream}
    floor = {"floor": 3, "reason": "the third is lost"}
    yield f"POST {admin}/{{producer}}/raise-floor", "operator", {"path_parameters": stream, "body": floor}
    yield from feed_requests()
    spare = enrol(site.access, f"spare-{uuid4()}")
    token = str(spare.token.credential_id)
    for act in ("retire", "revoke", "remove"):
        yield f"POST /v1/admin/keys/{{keyid}}/{act}", "operator", {"path_parameters": {"keyid": spare.keyid}}
    new_key = {"device": spare.name, "publicKey": base64url(ed25519.public_key(ed25519.generate()))}
    yield "POST /v1/admin/keys", "operator", {"body": new_key | {"overlapS": 60}}
    yield "POST /v1/admin/credentials/{credential}/revoke", "operator", {"path_parameters": {"credential": token}}
    yield "POST /v1/admin/devices/{device}/retire", "operator", {"path_parameters": {"device": spare.name}}
    yield "POST /v1/admin/devices/{device}/withdraw", "operator", {"path_parameters": {"device": "new"}}
    yield from good_renewals(world)
    yield "GET /v1/admin/retention", "operator", {}
    yield "POST /v1/admin/retention", "operator", {"body": {"days": 30}}
    apollo = {"path_parameters": {"project": "apollo"}}
    yield "POST /v1/admin/projects/{project}/retention", "operator", apollo | {"body": {"days": None}}
    yield "POST /v1/admin/holds", "operator", {"body": {"hold": "case-17", "reason": "a claim"}}
    yield "GET /v1/admin/holds", "operator", {}
    released = {"path_parameters": {"hold": "case-17"}, "body": {"reason": "settled"}}
    yield "POST /v1/admin/holds/{hold}/release", "operator", released
    yield from good_kinds()
    yield from good_fleets(world)
    yield from good_deliveries(world)
    yield from good_fleet(world)
    yield from good_destinations(world)
    yield from good_broadcasts(world)
    yield from good_commands(world)


def good_commands(world: World) -> Iterator[tuple[str, str | None, dict[str, Any]]]:
    """Valid requests for commands."""
    apollo, key = {"path_parameters": {"project": "apollo"}}, str(uuid4())
    new_destination(world.site.access, key, tenant=world.publisher.tenant, mode="pull")
    body = {"device": key, "kind": "proposal-decision", "data": decision(), "expiresInS": 3600}
    sent = world.publisher.post("/v1/projects/apollo/commands", body, idempotency_key=key).document["command"]
    one = {"path_parameters": {"project": "apollo", "command": sent}}
    for prefix, role in (("/v1", "sender"), ("/v1/admin", "operator")):
        path = prefix + "/projects/{project}/commands"
        yield f"POST {path}", role, apollo | {"body": body, "headers": {"Idempotency-Key": key}}
        yield f"GET {path}", role, apollo
        yield f"GET {path}/{{command}}", role, one
        yield f"POST {path}/{{command}}/cancel", role, one


def good_broadcasts(world: World) -> Iterator[tuple[str, str | None, dict[str, Any]]]:
    """Valid requests for broadcasts."""
    apollo, key = {"path_parameters": {"project": "apollo"}}, str(uuid4())
    body = {"devices": ["nobody"], "kind": "proposal-decision", "data": decision()}
    sent = world.publisher.post("/v1/projects/apollo/broadcasts", body, idempotency_key=key).document["broadcast"]
    one = {"path_parameters": {"project": "apollo", "broadcast": sent}}
    yield (
        "POST /v1/projects/{project}/broadcasts",
        "sender",
        apollo | {"body": body, "headers": {"Idempotency-Key": key}},
    )
    yield "POST /v1/admin/projects/{project}/broadcasts", "operator", apollo | {"body": body}
    yield "GET /v1/admin/projects/{project}/broadcasts", "operator", apollo
    yield "GET /v1/projects/{project}/broadcasts/{broadcast}", "sender", one
    yield "GET /v1/admin/projects/{project}/broadcasts/{broadcast}", "operator", one
    yield "POST /v1/projects/{project}/broadcasts/{broadcast}/cancel", "sender", one
    yield "POST /v1/admin/projects/{project}/broadcasts/{broadcast}/cancel", "operator", one


def good_fleets(world: World) -> Iterator[tuple[str, str | None, dict[str, Any]]]:
    """Valid requests for fleet codes and credential recovery."""
    fleet = {"fleet": "kiosks", "projects": ["apollo"], "maxDevices": 1, "expiresAtMs": 4_000_000_000_000}
    yield "POST /v1/admin/fleet-codes", "operator", {"body": fleet}
    yield "GET /v1/admin/fleet-codes", "operator", {}
    yield "GET /v1/admin/invitations", "operator", {}
    yield "POST /v1/admin/fleet-codes/{fleet}/revoke", "operator", {"path_parameters": {"fleet": "kiosks"}}
    yield "POST /v1/admin/credential-recovery", "operator", {"body": {"days": 30}}
    yield "GET /v1/admin/credential-recovery", "operator", {}
    spare = enrol(world.site.access, f"spare-{uuid4()}")
    code = recovery_code(spare.token.credential_id, spare.token.secret_hash)
    repeat = next_of(spare.token) | SigningKey(spare.seed).registration("acme", spare.name, code)
    yield "POST /v1/device/recovery", None, {"body": repeat | {"tenant": "acme", "device": spare.name}}


def good_kinds() -> Iterator[tuple[str, str | None, dict[str, Any]]]:
    """Valid requests for a tenant's kinds."""
    yield "POST /v1/admin/kinds", "operator", {"body": {"schema": infer_schema([{"kind": "acme.note"}])}}
    yield "POST /v1/admin/infer-kind", "operator", {"body": {"examples": [{"celsius": 21.5}]}}
    yield "GET /v1/admin/kinds", "operator", {}
    yield "GET /v1/device/kinds", "device", {}
    yield "GET /v1/admin/kinds/{kind}", "operator", {"path_parameters": {"kind": "acme.note"}}
    yield "POST /v1/admin/kinds/{kind}/remove", "operator", {"path_parameters": {"kind": "acme.note"}}


def good_fleet(world: World) -> Iterator[tuple[str, str | None, dict[str, Any]]]:
    """Valid requests for the status of devices and for alerts."""
    device = {"path_parameters": {"project": "apollo", "device": world.device.name}}
    yield "POST /v1/device/fault", "device", {"body": {"code": "key_unusable"}}
    yield "POST /v1/device/report", "device", {"body": {"clientVersion": "1", "instance": "a", "outboxes": []}}
    yield "GET /v1/admin/devices/{device}", "operator", device
    yield "GET /v1/admin/devices/{device}/rejected-events", "operator", device
    yield "POST /v1/admin/projects/{project}/devices/{device}/retry-rejected", "operator", device | {"body": {}}
    for act in ("rejected-events/retry", "webhooks/send-now"):
        yield f"POST /v1/admin/{act}", "operator", {}
        yield f"POST /v1/admin/projects/{{project}}/{act}", "operator", device
    yield "POST /v1/admin/projects/{project}/silence", "operator", device | {"body": {"minutes": None}}
    yield "POST /v1/admin/alerts/webhook", "operator", {"body": {"project": "apollo", "destination": "orders"}}
    for name in ("", "/feed", "/status"):
        yield f"GET /v1/admin/alerts{name}", "operator", {}
    yield "POST /v1/admin/alerts/webhook/remove", "operator", {}


def good_renewals(world: World) -> Iterator[tuple[str, str | None, dict[str, Any]]]:
    """Valid requests for device renewals."""
    yield "POST /v1/device/keys", "device", {"body": further(world.device, ed25519.generate())}
    yield "POST /v1/device/credential", "device", {"body": next_of(generate_credential())}


def good_deliveries(world: World) -> Iterator[tuple[str, str | None, dict[str, Any]]]:
    """Valid requests for sending and pulling deliveries."""
    publisher, path = world.publisher, "/v1/projects/{project}/deliveries"
    sent = publisher.send().document["delivery"]
    publisher.send(delivery(world.device.name))
    one = {"path_parameters": {"project": "apollo", "delivery": sent}}
    parts = {"path_parameters": {"project": "apollo"}, "headers": {"Idempotency-Key": "order:0001"}}
    yield f"POST {path}", "sender", parts | {"body": delivery()}
    yield f"GET {path}", "sender", {"path_parameters": {"project": "apollo"}, "query": {"state": "pending"}}
    yield f"GET {path}/{{delivery}}", "sender", one
    orders = {"path_parameters": {"project": "apollo", "destination": "orders"}}
    yield "GET /v1/projects/{project}/destinations/{destination}/next-sequence", "sender", orders
    of_project, of_all = "/v1/admin/projects/{project}/deliveries", "/v1/admin/deliveries"
    apollo = {"path_parameters": {"project": "apollo"}}
    yield f"GET {of_project}", "operator", apollo
    yield f"GET {of_all}/{{delivery}}/status", "operator", one
    yield f"POST {of_project}", "operator", apollo | {"body": {"destination": "orders", "data": decision()}}
    stored = world.publisher.destination.rows()[0]
    repeat = wrap(stored.payload, stored.keyid, stored.signature).decode()
    yield f"POST {of_project}/signed", "operator", apollo | {"body": {"envelope": repeat}}
    yield "GET /v1/admin/projects/{project}/destinations/{destination}/next-sequence", "operator", orders
    for intents, parts in (("/v1/admin/intents", {}), ("/v1/admin/projects/{project}/intents", apollo)):
        yield f"GET {intents}", "operator", parts
        yield f"GET {intents}/count", "operator", parts
        yield f"POST {intents}/cancel", "operator", parts | {"body": {}}
    yield f"POST {of_project}/{{delivery}}/send-now", "operator", one
    for act in ("send-now", "cancel"):
        some = {"body": {"destination": "orders", "code": "status_5xx"}}
        yield f"POST {of_project}/{act}", "operator", some | {"path_parameters": {"project": "apollo"}}
        yield f"POST {of_all}/{act}", "operator", some
    yield f"POST {path}/{{delivery}}/cancel", "sender", one
    yield f"POST {of_project}/{{delivery}}/cancel", "operator", one
    yield "POST /v1/deliveries/claim", "device", {"body": {"limit": 1, "number": 1}}
    settlement = {"project": "apollo", "sequence": 1, "attempt": 1, "token": str(uuid4()), "verdict": "delivered"}
    yield "POST /v1/deliveries/settle", "device", {"body": {"items": [settlement]}}
    yield "GET /v1/keys", "consumer", {}
    yield "GET /v1/device/nats-key", "device", {}
    yield "GET /v1/keyset", "consumer", {}


def good_destinations(world: World) -> Iterator[tuple[str, str | None, dict[str, Any]]]:
    """Valid requests for destinations and dead letters."""
    path, project = "/v1/admin/projects/{project}/destinations", {"path_parameters": {"project": "apollo"}}
    orders = {"path_parameters": {"project": "apollo", "destination": "orders"}}
    push = {"destination": "bills", "mode": "push", "url": "https://receiver.example.net/"}
    yield f"GET {path}", "operator", project
    yield f"POST {path}", "operator", project | {"body": push}
    for act in ("disable", "enable", "test"):
        yield f"POST {path}/{{destination}}/{act}", "operator", orders
    yield f"POST {path}/{{destination}}/change", "operator", orders | {"body": {"maxPending": 1000}}
    yield f"POST {path}/{{destination}}/rotate-secret", "operator", orders | {"body": {"scheme": "both"}}
    yield f"POST {path}/{{destination}}/skip", "operator", orders | {"body": {"through": 1000, "reason": "restored"}}
    publisher, letters = world.publisher, "/v1/admin/projects/{project}/dead-letters"
    dead = publisher.send().document
    publisher.destination.end(dead["sequence"], "dead", "status_5xx")
    one = {"path_parameters": {"project": "apollo", "delivery": dead["delivery"]}}
    yield "GET /v1/admin/destinations", "operator", {"query": {"state": "failing"}}
    yield f"POST {letters}/{{delivery}}/redrive", "operator", one | {"body": {}}
    dead = publisher.send().document
    publisher.destination.end(dead["sequence"], "dead", "status_5xx")
    one = {"path_parameters": {"project": "apollo", "delivery": dead["delivery"]}}
    yield f"POST {letters}/{{delivery}}/dismiss", "operator", one
    for place, parts in ((letters, project), ("/v1/admin/dead-letters", {})):
        for name in ("", "/count"):
            yield f"GET {place}{name}", "operator", parts
        for act in ("redrive", "dismiss"):
            yield f"POST {place}/{act}", "operator", parts | {"body": {"code": "status_5xx"}}
    yield "GET /v1/admin/deliveries/count", "operator", {}
    yield "GET /v1/admin/projects/{project}/deliveries/count", "operator", project
    bills = {"path_parameters": {"project": "apollo", "destination": "bills"}}
    yield f"POST {path}/{{destination}}/delete", "operator", bills


def feed_requests() -> Iterator[tuple[str, str, dict[str, Any]]]:
    """Valid requests for the feed and its subscriptions."""
    project = {"path_parameters": {"project": "apollo"}}
    named = {"path_parameters": {"project": "apollo", "subscription": f"billing-{uuid4()}"}}
    path, admin = "/v1/projects/{project}/subscriptions/{subscription}", "/v1/admin/projects/{project}"
    yield "GET /v1/projects/{project}/events", "consumer", project | {"query": {"envelope": "true"}}
    yield f"PUT {path}", "consumer", named | {"body": {"from": "start", "partitions": 1, "kind": "heartbeat"}}
    yield f"GET {path}", "consumer", named
    yield f"GET {path}/events", "consumer", named
    yield f"POST {path}/ack", "consumer", named | {"body": {"position": 1, "check": ""}}
    yield f"POST {path}/claim", "consumer", named | {"body": {"partition": "1/1"}}
    yield f"POST {admin}/subscriptions", "operator", project | {"body": {"subscription": "billing"}}
    for listing in ("subscriptions", "feed/lag"):
        yield f"GET {admin}/{listing}", "operator", project
        yield f"GET /v1/admin/{listing}", "operator", {}
    named = {"path_parameters": {"project": "apollo", "subscription": f"pushed-{uuid4()}"}}
    hook = {"subscription": named["path_parameters"]["subscription"], "url": "https://127.0.0.1:1/"}
    yield f"POST {admin}/webhooks", "operator", project | {"body": hook}
    yield f"GET {admin}/webhooks", "operator", project
    yield "GET /v1/admin/webhooks", "operator", {}
    yield f"POST {admin}/webhooks/{{subscription}}/change", "operator", named | {"body": {"maxItems": 5}}
    yield f"POST {admin}/webhooks/{{subscription}}/rotate-secret", "operator", named | {"body": {"overlapS": 0}}
    for action in ("send-now", "delete"):
        yield f"POST {admin}/webhooks/{{subscription}}/{action}", "operator", named
    yield f"POST {admin}/subscriptions/{{subscription}}/seek", "operator", named | {"body": {"position": 0}}
    yield f"POST {admin}/subscriptions/{{subscription}}/delete", "operator", named


def test_success_responses_match_the_document(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each call also names its tenant to the pool. Otherwise it could take every connection."""
    asked, without_tenant = set[str](), set[str]()
    respond, exchange, served = App.respond, Database.exchange, ContextVar[Request | None]("served", default=None)

    async def note_request(app: App, request: Request) -> Any:
        served.set(request)
        return await respond(app, request)

    async def note_tenant(database: Database, work: Any, *, tenant: str | None, kind: str = "") -> Any:
        is_lookup = kind in ("find_credentials", "find_codes", "find_keys")  # Lookups share one connection.
        if tenant is None and not is_lookup and (current := served.get()) and current.scope["path"].startswith("/v1/"):
            without_tenant.add(f"{current.scope['path']} {kind}")
        return await exchange(database, work, tenant=tenant, kind=kind)

    monkeypatch.setattr(App, "respond", note_request)
    monkeypatch.setattr(Database, "exchange", note_tenant)
    for name, role, parts in good_requests(world):
        operation = world.operations[name]
        media_type = next((body.media_type for body in operation.body), None)
        case = operation.Case(media_type=media_type, **parts) if media_type else operation.Case(**parts)
        answer = world.ask(case, world.credentials[role] if role else None)
        assert answer.status_code < 300, (name, answer.content)
        asked.add(name)
    assert asked == set(world.operations)
    assert without_tenant == set()


ODD_TEXTS = (
    *("", " ", "\n", "a\n", "1\n", "orders:1\n", "1.1.1\n", "\x00", "a\x00b", "\x7f"),
    *("\u00e9", "\u0663", "\u00b2", "\U0010ffff", "null", "true", "[]", "{}", "..", "%", "\\"),
    *("-1", "0", "+1", " 1", "1e3", "1_0", "0x1", "1.5", "NaN", "Infinity", str(uuid4()).upper(), uuid4().hex),
    *(str(2**31), str(2**53), str(2**63), str(2**64), "9" * 5000, "a" * 5000, "1.-1.1", "-1:1", "orders:-1"),
    *("orders:9999999999999999", "9999999999999999.999999999999999999.9999999999999999"),
)
ODD_VALUES = (
    *(0, -1, 1.5, 2**31, 2**53, 2**63, 10**400, 1e308, float("nan"), float("inf")),
    *(None, True, [], {}, [[]], {"a": None}, "\ud800", "a\udfffb", *ODD_TEXTS),
)
"""Half a surrogate pair can be written in JSON alone."""


def odd_requests(
    world: World, operation: dict[str, Any], name: str, credential: str | None, parts: dict[str, Any]
) -> Iterator[tuple[str, bytes]]:
    """Labelled variants of a valid request, each with one edge-case value."""
    method, path = name.split(" ")
    in_path, headers = parts.get("path_parameters", {}), parts.get("headers", {})
    media_type, *_ = operation.get("requestBody", {}).get("content", [None])
    good = {name.lower().replace("-", "_"): value for name, value in headers.items()}
    good |= {"content_type": media_type} if media_type else {}
    body = parts.get("body")
    raw = body.encode() if isinstance(body, str) else json.dumps(body).encode() if media_type else None

    def filled(values: dict[str, str]) -> str:
        return re.sub(r"\{(\w+)\}", lambda found: quote(values[found[1]], safe=""), path)

    for parameter, text in product(in_path, ODD_TEXTS):
        yield (
            f"{parameter}={text[:30]!a}",
            request(method, filled(in_path | {parameter: text}), raw, credential=credential, **good),
        )
    for parameter in operation.get("parameters", []):
        named = parameter["name"]
        if parameter["in"] == "query":
            for value in (*(quote(text, safe="") for text in ODD_TEXTS), "%ED%A0%80", "%FF", f"1&{named}=1"):
                url = f"{filled(in_path)}?{named}={value}"
                yield f"{named}={value[:30]}", request(method, url, raw, credential=credential, **good)
        elif parameter["in"] == "header":
            for text in ODD_TEXTS:
                if text.isprintable() and max(text, default="") < "\u0100":
                    odd = good | {named.lower().replace("-", "_"): text}
                    yield f"{named}: {text[:30]}", request(method, filled(in_path), raw, credential=credential, **odd)
    if isinstance(body, dict):
        for place, value in product(list(members(body)), ODD_VALUES):
            odd_body = json.dumps(put(body, place, value)).encode()
            what = f"{'.'.join(map(str, place))}={str(value)[:30]!a}"
            yield what, request(method, filled(in_path), odd_body, credential=credential, **good)


def members(document: Any, outer: tuple[str | int, ...] = ()) -> Iterator[tuple[str | int, ...]]:
    """The path of each member, at any depth."""
    inner = (
        document.items() if isinstance(document, dict) else enumerate(document) if isinstance(document, list) else ()
    )
    for name, value in inner:
        yield (*outer, name)
        yield from members(value, (*outer, name))


def put(document: Any, place: tuple[str | int, ...], value: Any) -> Any:
    """Return the document with the value at one path replaced."""
    copy = deepcopy(document)
    inner = copy
    for name in place[:-1]:
        inner = inner[name]
    inner[place[-1]] = value
    return copy


def check_odd_values(world: World, document: dict[str, Any], share: float, seed: int) -> None:
    """Send a share of the edge-case values, one per request, and assert that none causes a server error."""
    print(f"{seed=}")
    chance, faults = random.Random(seed), list[tuple[str, str, int, bytes]]()
    with world.site.client() as client:
        for name, role, parts in good_requests(world):
            method, path = name.split(" ")
            operation = document["paths"][path][method.lower()]
            credential = world.credentials[role] if role else None
            for what, raw in odd_requests(world, operation, name, credential, parts):
                if chance.random() < share:
                    client.send(raw)
                    answer = client.answer()
                    if answer.status >= 500:
                        faults.append((name, what, answer.status, answer.body))
    assert not faults, "\n".join(map(str, faults))


def test_sampled_edge_case_values_cause_no_5xx(world: World, document: dict[str, Any]) -> None:
    check_odd_values(world, document, 0.03, seed=1)


def test_no_pattern_ends_with_a_dollar_sign() -> None:
    """In Python it also matches before a final line break. A sample of edge cases can miss that."""
    patterns = [
        ast.unparse(node.value)
        for file in Path(postseal.__file__).parent.rglob("*.py")
        if "pattern=" in (text := file.read_text())
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.keyword) and node.arg == "pattern"
    ]
    assert patterns
    assert [pattern for pattern in patterns if pattern.endswith("$'")] == []


@pytest.mark.soak
def test_no_edge_case_value_in_any_position_causes_a_5xx(world: World, document: dict[str, Any], seed: int) -> None:
    check_odd_values(world, document, 1, seed)


def bad_requests(world: World, method: str, path: str, operation: dict[str, Any]) -> Iterator[tuple[int, bytes]]:
    """Invalid requests for one call, with their expected statuses."""
    path = re.sub(r"\{(credential|delivery|command)\}", str(uuid4()), path.replace("{keyid}", "A" * 43))
    path = re.sub(r"\{\w+\}", "nobody", path)
    roles = roles_of(operation)
    credential = world.credentials[roles[0]] if roles else None
    media_type, *_ = operation.get("requestBody", {}).get("content", [None])
    good = {"content_type": media_type} if media_type else {}
    body = b"{}" if media_type else None
    if roles:
        yield 401, request(method, path, body, credential="nonsense", **good)
        for other in world.credentials.keys() - roles:
            yield 403, request(method, path, body, credential=world.credentials[other], **good)
    if media_type:
        yield 413, request(method, path, b"", credential=credential, content_length="9999999", **good)
        yield 415, request(method, path, b"{}", credential=credential, content_type="text/css")
        yield 400, request(method, path, b"", credential=credential, **good)
    elif "nobody" in path or "A" * 43 in path or "/revoke" in path:
        yield 404, request(method, path, credential=credential)
    for parameter in operation.get("parameters", []):
        if parameter["name"] == "expectedTenant":
            if not media_type:  # The body is checked first.
                yield 404, request(method, f"{path}?expectedTenant=nobody", credential=credential)
        elif parameter["in"] == "query":
            yield 400, request(method, f"{path}?{parameter['name']}=%00", credential=credential)
            if parameter["name"] in ("project", "device"):
                yield 404, request(method, f"{path}?{parameter['name']}=nobody", credential=credential)


def test_refusals_match_the_documented_status_and_reason(world: World, document: dict[str, Any]) -> None:
    for path, item in document["paths"].items():
        for method, operation in item.items():
            for status, raw in bad_requests(world, method.upper(), path, operation):
                answer = world.site.ask(raw)
                assert answer.status == status, (method, path, raw)
                assert f"`{answer.reason}`" in operation["responses"][str(status)]["description"], (method, path)


def check_random_requests(world: World, seed: int, examples: int, calls: Iterable[str]) -> None:
    """Send random valid and invalid requests to the calls as every caller. Half refer to existing resources."""
    print(f"{seed=}")
    spare = enrol(world.site.access, f"spare-{uuid4()}")
    token = issue(world.site.access, "acme", spare.name, ["apollo"])
    there = {
        "project": "apollo",
        "producer": spare.name,
        "broadcast": str(uuid4()),
        "command": str(uuid4()),
        "device": spare.name,
        "keyid": spare.keyid,
        "credential": str(token.credential_id),
        "destination": world.publisher.destination.name,
        "delivery": world.publisher.send().document["delivery"],
        "fleet": "kiosks",
        "hold": "case-17",
        "subscription": "billing",
        "kind": "acme.note",
    }
    statuses: set[int] = set()
    for name in calls:
        print(name)
        statuses |= answered(world, world.operations[name], there, seed, examples)
    assert 200 in statuses


def answered(world: World, operation: APIOperation, there: dict[str, str], seed: int, examples: int) -> set[int]:
    """Send random requests to one call, validate the responses and return their statuses."""
    own = st.sampled_from([world.credentials[role] for role in roles_of(operation.definition.raw)] or [None])
    others = st.sampled_from([*world.credentials.values(), "nonsense", None])
    takes_something = operation.body or operation.query or operation.path_parameters
    modes = list(GenerationMode) if takes_something else [GenerationMode.POSITIVE]
    statuses: set[int] = set()

    @hypothesis.seed(seed)
    @hypothesis.settings(max_examples=examples, deadline=None, database=None, suppress_health_check=list(HealthCheck))
    @hypothesis.given(
        case=st.one_of([operation.as_strategy(mode) for mode in modes]),
        credential=st.one_of(own, own, others),
        is_there=st.booleans(),
    )
    def answer(case: Case, credential: str | None, is_there: bool) -> None:
        if is_there:
            case.path_parameters.update({name: there[name] for name in case.path_parameters})
        for parts in (case.query, case.body):
            if isinstance(parts, dict) and str(parts.get("wait")).isdecimal():
                parts["wait"] = 0  # a long poll would slow the test down
        statuses.add(world.ask(case, credential).status_code)

    answer()
    return statuses


# schemathesis draws from `random` in its strategies, which hypothesis reseeds and warns of.
random_module = pytest.mark.filterwarnings("ignore:Do not use the `random` module inside strategies")


@random_module
def test_random_requests_get_documented_responses(world: World) -> None:
    check_random_requests(world, seed=1, examples=EXAMPLES, calls=list(world.operations)[::12])


@random_module
@pytest.mark.soak
def test_many_random_requests_get_documented_responses(world: World, seed: int) -> None:
    check_random_requests(world, seed, SOAK_EXAMPLES, world.operations)


def test_docs_page_is_self_contained_and_lists_every_call(site: Site, document: dict[str, Any]) -> None:
    answer = site.ask(get("/docs"))
    assert answer.headers["content-type"] == "text/html; charset=utf-8"
    policy = answer.headers["content-security-policy"]
    assert policy.startswith("default-src 'none'; style-src 'sha256-")
    page = answer.body.decode()
    assert not re.search(r"<script|\son\w+=|https?:|style=|@import|url\(|src=", page.replace("https://json-schema", ""))
    text = unescape(page)
    for path, item in document["paths"].items():
        for method in item:
            assert f"{method.upper()} {path}" in text
    ids = re.findall(r'id="([^"]+)"', page)
    assert len(ids) == len(set(ids))
    assert set(re.findall(r'href="#([^"]+)"', page)) <= set(ids)
