"""Operators are isolated from each other, even when their resources have the same names.

Every operator call in /openapi.json is made with every existing id. Add the body of a new call to `BODIES`.
"""

import json
import re
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from posting import JSON, delivery, signing_site
from psycopg import sql
from raw_http import get, post, request
from served import Site
from test_enrolments import base64url

from fleet import as_owner, enrol, issue
from outgoing import decision, insert_intent, new_destination, signing_key
from postseal.database.access import Access
from postseal.registry.kind_schemas import infer_schema
from postseal.wire import ed25519
from until import until, waits_for_lock

ADMIN = "/v1/admin"
MARK = "foreign"
"""Appears only in the data of other tenants and projects."""
DEVICES = ("device-01", "shared", "elsewhere")
WHY = {"reason": "x"}
BODIES: dict[str, list[dict[str, Any]]] = {
    "/devices": [
        {"device": device, "projects": [project], "addsKey": adds_key}
        for device, project, adds_key in product(DEVICES, ("apollo", "zeus"), (True, False))
    ],
    "/credentials": [{"role": role, "projects": ["apollo", "zeus"]} for role in ("consumer", "sender")],
    "/keys": [{"device": device, "publicKey": ..., "overlapS": 0} for device in DEVICES],
    "/kinds": [{"schema": infer_schema([{"kind": "acme.note"}])}],
    "/infer-kind": [{"examples": [{"celsius": 21.5}]}],
    "/alerts/webhook": [{"project": "apollo", "destination": "orders"}],
    "/projects/{project}/silence": [{"minutes": 5}],
    "/projects/{project}/devices/{device}/retry-rejected": [{}],
    "/fleet-codes": [
        {"fleet": project, "projects": [project], "maxDevices": 1, "expiresAtMs": 4_000_000_000_000}
        for project in ("apollo", "zeus")
    ],
    "/credential-recovery": [{"days": 1}],
    "/retention": [{"days": 1}],
    "/holds": [{"hold": "mine", **WHY}],
    "/holds/{hold}/release": [WHY],
    "/projects/{project}/retention": [{"days": 1}],
    "/projects/{project}/streams/{producer}/raise-floor": [{"floor": 9, "force": True, **WHY}],
    "/projects/{project}/destinations": [{"destination": device, "mode": "pull"} for device in DEVICES],
    "/projects/{project}/destinations/{destination}/change": [{"maxPending": 1}],
    "/projects/{project}/destinations/{destination}/rotate-secret": [{"overlapS": 0}],
    "/projects/{project}/destinations/{destination}/skip": [{"through": 99, **WHY}],
    "/projects/{project}/dead-letters/{delivery}/redrive": [{}],
    "/projects/{project}/deliveries": [{"destination": "orders", "data": decision()}],
    "/projects/{project}/subscriptions": [{"subscription": "mine"}],
    "/projects/{project}/subscriptions/{subscription}/seek": [{"position": "now"}],
    "/projects/{project}/commands": [{"device": "agent", "kind": "proposal-decision", "data": decision()}],
    "/projects/{project}/broadcasts": [{"allDevices": True, "kind": "proposal-decision", "data": decision()}],
    "/projects/{project}/webhooks": [{"subscription": "mine", "url": "https://127.0.0.1:1/"}],
    "/projects/{project}/webhooks/{subscription}/change": [{"maxItems": 1}],
    "/projects/{project}/webhooks/{subscription}/rotate-secret": [{}],
    "/intents/cancel": [{}],
    "/projects/{project}/intents/cancel": [{}],
    **{
        f"{place}/{act}": [{}]
        for place in ("", "/projects/{project}")
        for act in (
            *("deliveries/send-now", "deliveries/cancel", "dead-letters/redrive", "dead-letters/dismiss"),
            *("webhooks/send-now", "rejected-events/retry"),
        )
    },
}
OF_TENANT = ("alert_feeds", "tenants", "kinds", "holds", "signing_keys", "keysets")
"""Tables that an operator of a single project must not change."""
TABLES = "SELECT relname FROM pg_class WHERE relnamespace = 'postseal'::regnamespace AND relkind = 'r'"

Row = dict[str, Any]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("keys")


@pytest.fixture(scope="module")
def site(shared_access: Access, folder: Path) -> Iterator[Site]:
    """A server that can make secrets and sign."""
    with signing_site(shared_access, folder) as site:
        yield site


def fill(site: Site, tenant: str, project: str, mark: str, *devices: str) -> None:
    """Give a project devices that have sent something, a destination, and a dead letter for it."""
    for name in devices:
        device = enrol(site.access, name, tenant=tenant, project=project)
        assert site.ask(post(device.token.reveal(), device.envelope(1))).status == 201
    orders = new_destination(site.access, tenant=tenant, project=project, url=f"https://127.0.0.1:1/{mark}")
    sender = issue(site.access, tenant, None, [project], "sender").reveal()
    body = json.dumps(delivery()).encode()
    fields = {"content_type": JSON, "idempotency_key": str(uuid4())}
    assert (
        site.ask(request("POST", f"/v1/projects/{project}/deliveries", body, credential=sender, **fields)).status == 201
    )
    body = json.dumps({"devices": [mark], "kind": "proposal-decision", "data": decision()}).encode()
    assert (
        site.ask(request("POST", f"/v1/projects/{project}/broadcasts", body, credential=sender, **fields)).status == 202
    )
    new_destination(site.access, "agent", tenant=tenant, project=project, mode="pull")
    body = json.dumps({"device": "agent", "kind": "proposal-decision", "data": decision()}).encode()
    assert (
        site.ask(request("POST", f"/v1/projects/{project}/commands", body, credential=sender, **fields)).status == 201
    )
    orders.end(1, "dead", "status_4xx")
    insert_intent(site.access, tenant=tenant, project=project, destination=mark)
    with as_owner(site.access) as owner:
        owner.execute("INSERT INTO subscriptions VALUES (%s, %s, 'billing', 1, %s)", [tenant, project, mark])
        owner.execute("INSERT INTO subscription_cursors VALUES (%s, %s, 'billing', 1)", [tenant, project])
        webhook = "INSERT INTO webhooks VALUES (%s, %s, 'billing', DEFAULT, %s, 'json', false, 9, 9)"
        owner.execute(webhook, [tenant, project, mark])
        owner.execute("UPDATE webhooks SET retry_at = now() + interval '1 hour' WHERE retry_at IS NULL")
        rejecting = "INSERT INTO presence (tenant, device, project, rejected) VALUES (%s, %s, %s, 1)"
        for name in devices:
            owner.execute(
                f"{rejecting} ON CONFLICT ON CONSTRAINT presence_pkey DO UPDATE SET rejected = 1",
                [tenant, name, project],
            )


@dataclass(frozen=True, slots=True)
class Tables:
    """All rows of the database, each with its table's name."""

    rows: list[Row]

    @classmethod
    def read(cls, site: Site) -> Tables:
        """Read the current rows."""
        with as_owner(site.access) as owner:
            return cls(
                [
                    {"table": table} | row
                    for (table,) in owner.execute(TABLES.encode()).fetchall()
                    for (row,) in owner.execute(sql.SQL("SELECT to_jsonb(t) FROM {} t").format(sql.Identifier(table)))
                ]
            )

    def ids(self, table: str, column: str) -> set[str]:
        """Return the ids of all tenants' resources."""
        return {row[column] for row in self.rows if row["table"] == table}

    def of_others(self, tenant: str) -> set[str]:
        """Return the rows that do not belong exclusively to the tenant's project apollo."""
        streams = {
            row["stream"]
            for row in self.rows
            if (row.get("tenant"), row.get("project")) == (tenant, "apollo") and "stream" in row
        }

        def is_own(row: Row) -> bool:
            reaches: set[str] = {row.get("project") or "apollo", *(row.get("projects") or [])}
            whole = row["table"] in OF_TENANT or (row["table"] in ("devices", "keys") and row["device"] != "device-01")
            return (
                row.get("tenant") == tenant
                and reaches == {"apollo"}
                and not whole
                and row.get("stream") in {None, *streams}
            )

        # The service records its clock in the background, and the key's fingerprint with the first secret.
        rows = [row for row in self.rows if row["table"] not in ("timelines", "deployment_key")]
        return {json.dumps(row, sort_keys=True) for row in rows if not is_own(row)}


def test_no_call_reads_or_changes_another_tenant_or_project(site: Site, folder: Path) -> None:
    tenant, other = f"tenant-{uuid4()}", f"tenant-{uuid4()}"
    with as_owner(site.access) as owner:
        for each in (tenant, other):
            owner.execute("INSERT INTO tenants VALUES (%s)", [each])
            owner.execute("INSERT INTO holds VALUES (%s, 'case-17', %s, 'x')", [each, MARK])
            owner.execute("INSERT INTO kinds VALUES (%s, 'acme.note', '{}', %s)", [each, MARK])
            fleet = [each, MARK, uuid4().bytes * 2, ["apollo", "zeus"] if each == tenant else ["apollo"]]
            owner.execute("INSERT INTO fleet_codes VALUES (%s, %s, %s, %s, 1, 0, '2100-01-01')", fleet)
            signing_key(site.access, folder / "signing", each)
        fill(site, tenant, "apollo", "own", "device-01", "shared")
        fill(site, tenant, "zeus", MARK, "elsewhere")
        fill(site, other, "apollo", MARK, *DEVICES)
        owner.execute("INSERT INTO streams (tenant, project, producer) VALUES (%s, 'zeus', 'shared')", [tenant])
        owner.execute("UPDATE devices SET account = %s WHERE tenant = %s OR device = 'elsewhere'", [MARK, other])
    before = Tables.read(site)
    credential = issue(site.access, tenant, None, ["apollo"], "operator").reveal()
    ids = {
        "project": {"apollo", "zeus"},
        "kind": {"acme.note"},
        "fleet": {MARK},
        "hold": {"case-17"},
        "subscription": {"billing"},
        "device": set(DEVICES),
        "command": before.ids("deliveries", "delivery"),
        "broadcast": before.ids("broadcasts", "broadcast"),
        "producer": set(DEVICES),
        "destination": {"orders", "elsewhere"},
        "keyid": before.ids("keys", "keyid") | before.ids("signing_keys", "keyid"),
        "credential": before.ids("credentials", "credential_id"),
        "delivery": before.ids("deliveries", "delivery"),
    }
    leaks: list[str] = []
    done = 0
    for method, path in calls(site):
        names = re.findall("{(.*?)}", path)
        for values in product(*(sorted(ids[name]) for name in names)):
            place = ADMIN + path.format(**dict(zip(names, values, strict=True)))
            for raw in requests(method, path, place, credential):
                answer = site.ask(raw)
                done += answer.status < 300
                if re.search(f"{MARK}|zeus", answer.body.decode()):
                    leaks.append(f"{method} {place}")
    assert leaks == []
    assert Tables.read(site).of_others(tenant) == before.of_others(tenant)
    assert done > len(BODIES)


def test_an_operator_of_some_projects_gets_filtered_lists_or_a_remedy(site: Site, folder: Path) -> None:
    tenant = f"tenant-{uuid4()}"
    with as_owner(site.access) as owner:
        owner.execute("INSERT INTO tenants VALUES (%s)", [tenant])
    signing_key(site.access, folder / "signing", tenant)
    fill(site, tenant, "apollo", "own", "device-01")
    fill(site, tenant, "zeus", MARK, "elsewhere")
    credential = issue(site.access, tenant, None, ["apollo"], "operator").reveal()
    for path in ("subscriptions", "webhooks", "feed/lag"):
        items = site.ask(get(f"{ADMIN}/{path}", credential)).document["items"]
        assert [item["project"] for item in items] == ["apollo"]
        assert site.ask(get(f"{ADMIN}/projects/zeus/{path}", credential)).reason == "not_found"
        assert site.ask(get(f"{ADMIN}/{path}?after=zeus:0", credential)).document["items"] == []
    with as_owner(site.access) as owner:
        owner.execute("INSERT INTO kinds VALUES (%s, 'acme.note', '{}', %s)", [tenant, MARK])
        owner.execute("INSERT INTO streams (tenant, project, producer) VALUES (%s, 'zeus', 'device-01')", [tenant])
    of_all = issue(site.access, tenant, None, ["apollo", "zeus"], "operator").reveal()
    for device, projects in {"own": ["apollo"], "both": ["apollo", "zeus"], "device-01": ["apollo"]}.items():
        body = json.dumps({"device": device, "projects": projects, "addsKey": device == "device-01"}).encode()
        assert site.ask(request("POST", f"{ADMIN}/devices", body, credential=of_all, content_type=JSON)).status == 201
    for path, member, visible, everything in (
        ("streams", "project", ["apollo"], ["apollo", "zeus", "zeus"]),
        ("invitations", "device", ["own"], ["both", "device-01", "own"]),
        ("kinds", "account", [None], [MARK]),
    ):
        for caller, expected in ((credential, visible), (of_all, everything)):
            assert [item[member] for item in site.ask(get(f"{ADMIN}/{path}", caller)).document["items"]] == expected
    for method, path, can_narrow in (
        ("get", "/holds", False),
        ("post", "/alerts/webhook", False),
        ("post", "/retention", True),
    ):
        detail = site.ask(requests(method, path, ADMIN + path, credential)[0]).document["detail"]
        assert "`postseal credential create TENANT --role operator` with `--project` for each project" in detail
        assert ("name one of its projects" in detail) == can_narrow


def calls(site: Site) -> list[tuple[str, str]]:
    """Return the method and path of all operator calls, with reads first and destructive calls last."""
    paths = site.ask(get("/openapi.json")).document["paths"]
    found = [
        (method, path.removeprefix(ADMIN))
        for path, methods in paths.items()
        for method in methods
        if path.startswith(f"{ADMIN}/")
    ]
    return sorted(
        found, key=lambda call: (call[0] != "get", call[1].endswith(("/retire", "/revoke", "/delete")), call[1])
    )


def requests(method: str, path: str, place: str, credential: str) -> list[bytes]:
    """All requests for one endpoint."""
    if method == "get":
        return [get(place, credential)]
    if path not in BODIES:
        return [request("POST", place, b"", credential=credential)]
    fresh = base64url(ed25519.public_key(ed25519.generate()))
    bodies = [{name: fresh if value is ... else value for name, value in body.items()} for body in BODIES[path]]
    return [
        request("POST", place, json.dumps(body).encode(), credential=credential, content_type=JSON) for body in bodies
    ]


def test_one_tenants_locks_do_not_block_other_operators(site: Site) -> None:
    busy, other = (enrol(site.access, tenant=f"tenant-{uuid4()}") for _ in range(2))
    with ExitStack() as held, as_owner(site.access) as owner:
        clients = [held.enter_context(site.client()) for _ in range(24)]
        operator = issue(site.access, busy.tenant, None, ["apollo"], "operator").reveal()
        with owner.transaction():
            owner.execute("SELECT FROM devices WHERE tenant = %s FOR UPDATE", [busy.tenant])
            for client in clients:
                client.send(request("POST", f"{ADMIN}/keys/{busy.keyid}/retire", b"", credential=operator))
            until(lambda: waits_for_lock(site.access))
            operator = issue(site.access, other.tenant, None, ["apollo"], "operator").reveal()
            revoked = site.ask(request("POST", f"{ADMIN}/keys/{other.keyid}/revoke", b"", credential=operator))
        assert revoked.status == 204
        assert {client.answer().status for client in clients} <= {204, 409, 503}  # A lock wait can time out.
