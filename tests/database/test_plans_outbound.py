"""Outbound statements need only a few index probes per delivery, regardless of statistics.

The tests use generic plans and the worker's settings. The tables are empty and unanalysed, analysed with one row (like
a drained queue), or filled with 20,000 deliveries of one or many tenants.
"""

import re
from typing import Any, LiteralString

import pytest
from test_plans import Plan, collect, columns_of

from fleet import as_owner
from orders import Recipient, new_recipient
from postseal.database.access import Access
from postseal.database.transaction import SET_BOUNDS_AND_PLANS
from postseal.delivery import broadcast_queue, commands, pull, waiting
from postseal.delivery.dead_letters import (
    COUNT,
    DISMISS_LISTED,
    FIND_ONE,
    LOCK_LISTED,
    NEWEST,
    PAGE,
    REDRIVE_LISTED,
    SCAN,
)
from postseal.delivery.deliveries import LOCK_QUEUED, SHOW
from postseal.delivery.destinations import FIND_REMAINS
from postseal.delivery.failover import COUNT_SKIPPED, INFER_CLOCK
from postseal.delivery.intents import SCAN_INTENTS
from postseal.delivery.listing import PAGE as FOUND
from postseal.delivery.listing import PAGE_BY_KEY, PAGE_OF_BROADCAST, PAGE_OF_LEASED, PAGE_OF_QUEUE
from postseal.delivery.pending import CANCEL as CANCEL_ALL
from postseal.delivery.pending import (
    CANCEL_LISTED,
    EXPIRE_LISTED,
    FIND_EXPIRED,
    FIND_EXPIRED_HEADS,
    FIRST_KEPT,
    LAST_SCANNED,
    RESUME,
    SEND_NOW,
)
from postseal.delivery.queue import (
    CLAIM,
    EXPIRE_REPLACED,
    FIND_CLAIMED,
    FIND_REPLACEABLE,
    READ_FENCES,
    READ_LOAD,
    RENEW,
    SETTLE,
)
from postseal.delivery.relay import (
    BLOCKED_DESTINATIONS,
    DROP_INTENTS,
    POSTPONE_BLOCKED,
    REFUSE_INTENTS,
    TAKE_INTENT,
    TAKE_INTENTS,
    TENANTS_WITH_INTENTS,
    WAKE_INTENTS,
)
from postseal.delivery.schedule import FIND_DUE
from postseal.delivery.store import FIND_EXISTING, FIND_LOCKED, INSERT_DELIVERIES, LOCK_DESTINATIONS, READ_SETTLED
from postseal.delivery.sweep import DELETE_EXPIRED, LOCK_TENANTS, SET_EXPIRIES
from postseal.fleet.alert_rules import COMMAND_STALLED, DESTINATION_FAILS, INTENTS_REFUSED
from postseal.fleet.alerts import OBSERVE_UNCLAIMED
from postseal.fleet.health import FIND_PAGE, REJECTS_COMMANDS, find_among
from postseal.fleet.rejected_events import FIND_DUE_COMMANDS
from postseal.ingest.store import FIND_ADDRESSEE

pytestmark = pytest.mark.new_database

FILL = """
INSERT INTO tenants SELECT 'tenant-' || n FROM generate_series(1, {tenants}) AS n;
INSERT INTO projects SELECT tenant, 'apollo' FROM tenants;
INSERT INTO destinations (tenant, project, destination, mode, url, max_pending)
    SELECT tenant, 'apollo', 'destination-' || n, 'push', 'x', 1000
    FROM tenants, generate_series(1, {destinations}) AS n;
INSERT INTO destination_health (tenant, stream) SELECT tenant, stream FROM destinations;
INSERT INTO deliveries
    SELECT tenant, stream, n, gen_random_uuid(), gen_random_uuid(), 'key:' || n, sha256(''), sha256(''), '', now()
    FROM destinations, generate_series(1, {deliveries}) AS n;
INSERT INTO payloads SELECT tenant, stream, sequence, NULL, '', '' FROM deliveries;
INSERT INTO queue (tenant, stream, sequence, mode, stage, due_at, attempt_limit)
    SELECT tenant, stream, sequence, 'push', CASE sequence % 4 WHEN 1 THEN 'fresh' ELSE 'retry' END, now(), 8
    FROM deliveries WHERE sequence % 2 = 1;
INSERT INTO settlements (tenant, stream, sequence, state, code, project, attempt, attempt_limit)
    SELECT tenant, stream, sequence, 'dead', 'x', 'apollo', 1, 8 FROM deliveries WHERE sequence % 2 = 0 OR sequence = 1;
INSERT INTO intents (tenant, project, destination, idempotency_key, data)
    SELECT tenant, 'apollo', 'destination-1', 'key:0000' || n, '{{}}'
    FROM tenants, generate_series(1, {deliveries}) AS n;
ANALYZE;
"""
STATES = {
    "empty": "ANALYZE tenants",
    "one": FILL.format(tenants=1, destinations=1, deliveries=1),
    "one tenant": FILL.format(tenants=1, destinations=2000, deliveries=10),
    "one destination": FILL.format(tenants=1, destinations=1, deliveries=20000),
    "many tenants": FILL.format(tenants=20, destinations=20, deliveries=50),
    "many small tenants": FILL.format(tenants=2000, destinations=1, deliveries=10),
}


@pytest.fixture(scope="module", params=STATES)
def database(request: pytest.FixtureRequest, shared_access: Access) -> Access:
    """The database in each state, starting with a new database."""
    with as_owner(shared_access) as owner:
        if request.param != "empty":
            owner.execute(
                "TRUNCATE attempts, settlements, queue, payloads, deliveries, intents, destination_secrets, "
                "destination_health, destinations, projects, tenants CASCADE"
            )
        owner.execute(STATES[request.param].encode())
    return shared_access


def planned(access: Access, statement: str, settings: LiteralString = SET_BOUNDS_AND_PLANS) -> Plan:
    """The generic plan of a statement with psycopg's named parameters."""
    names = list(dict.fromkeys(re.findall(r"%\((\w+)\)s", statement)))
    for number, name in enumerate(names, start=1):
        statement = statement.replace(f"%({name})s", f"${number}")
    nothing = f"({', '.join('NULL' for _ in names)})" if names else ""
    plan = Plan()
    with as_owner(access) as owner, owner.transaction():
        owner.execute(settings)
        owner.execute(f"PREPARE hot AS {statement}".encode())
        row = owner.execute(f"EXPLAIN (FORMAT JSON) EXECUTE hot {nothing}".encode()).fetchone()
        owner.execute("DEALLOCATE hot")
    assert row is not None
    collect(row[0][0]["Plan"], plan)
    return plan


QUEUE = ("queue_pkey", {"tenant", "stream", "sequence"})
DEVICE = ("devices_pkey", {"tenant", "device"})
SIGNING_KEY = ("signing_keys_pkey", {"tenant", "keyid"})
HEAD = ("queue_pkey", {"tenant", "stream"})
REPLACED = ("deliveries_by_replace_key", {"tenant", "stream", "replace_key", "sequence"})
DELIVERY = ("deliveries_pkey", {"tenant", "stream", "sequence"})
PAYLOAD = ("payloads_pkey", {"tenant", "stream", "sequence"})
EXPIRED = ("payloads_by_tenant_and_expiry", {"tenant", "expires_at"})
SETTLEMENT = ("settlements_pkey", {"tenant", "stream", "sequence"})
DESTINATION = ("destinations_pkey", {"tenant", "stream"})
HEALTH = ("destination_health_pkey", {"tenant", "stream"})
NAME = ("destinations_tenant_project_destination_key", {"tenant", "project", "destination"})
ID = ("deliveries_tenant_delivery_key", {"tenant", "delivery"})
FENCE = ("fences_pkey", {"tenant"})
INTENT = ("intents_pkey", {"tenant", "delivery"})
NEW_INTENTS = ("intents_fresh", {"tenant", "project"})
RETRIES = ("intents_again", {"tenant", "due_at"})


def in_queue(mode: str) -> tuple[str, set[str]]:
    """Describe a time-ordered range scan of one queue mode."""
    return (f"queue_{mode}", {"tenant", "stream", "stage", "due_at"})


def claim_in(mode: str) -> list[tuple[str, set[str]]]:
    """Return the expected index probes of a claim."""
    return [DESTINATION, in_queue(mode), in_queue(mode), HEAD, QUEUE, HEALTH, HEALTH, HEALTH, PAYLOAD]


HOLD = ("holds_pkey", {"tenant"})
REDRIVEN = [
    ("devices_pkey", {"tenant", "device"}),
    PAYLOAD,
    HOLD,
    DESTINATION,
    SETTLEMENT,
    PAYLOAD,
    DELIVERY,
    REPLACED,
    HEALTH,
    HEALTH,
]
DEAD = ("settlements_dead", {"tenant", "project", "settled_at", "stream", "sequence"})
DEAD_BY_CODE = "settlements_dead_by_code"
DEAD_IN_PERIOD = {"tenant", "project", "settled_at"}
DEAD_OF_ONE = ("settlements_dead_by_stream", {"tenant", "stream", "settled_at", "sequence"})
DEAD_BY_BOTH = "settlements_dead_by_stream_and_code"
NEXT_STREAM = {"tenant", "stream"}
FOUND_IN = [HEALTH, NAME, DELIVERY, QUEUE, SETTLEMENT]
BEHIND = {"tenant", "stream", "sequence", "destination"}
"""From a sequence on, which is another one for the destination at which the page before ended."""
KEY = ("deliveries_tenant_stream_idempotency_key_key", {"tenant", "stream", "idempotency_key"})
TOKEN = {"tenant", "stream", "token"}
PROBES: list[tuple[str, str, list[tuple[str, set[str]]]]] = [
    ("claim push", CLAIM["push"], claim_in("push")),
    ("claim pull", CLAIM["pull"], claim_in("pull")),
    ("settle", SETTLE, [QUEUE, QUEUE, QUEUE, DESTINATION, DESTINATION, HEALTH, HEALTH]),
    ("read fences", READ_FENCES, [QUEUE]),
    ("read load", READ_LOAD, [in_queue("push")] * 3 + [QUEUE]),
    ("find claimed", FIND_CLAIMED, [("queue_push", {"tenant", "stream", "stage"})]),
    ("renew", RENEW, [QUEUE, QUEUE]),
    ("destinations of a device", pull.DESTINATIONS, [NAME]),
    ("due for waiting devices", waiting.FIND_DUE, [NAME, in_queue("pull"), HEAD]),
    ("leases of a device", pull.FIND_LEASES, [("queue_by_token", TOKEN | {"due_at"}), DESTINATION, PAYLOAD]),
    ("renew for a device", pull.RENEW_LEASES, [("queue_by_token", TOKEN), DESTINATION, PAYLOAD, QUEUE, QUEUE]),
    ("due", FIND_DUE, [("queue_push", NEXT_STREAM)] * 2 + [FENCE, DESTINATION, HEALTH] + [in_queue("push"), HEAD]),
    ("lock", LOCK_DESTINATIONS, [NAME, DESTINATION]),
    ("read settled", READ_SETTLED, [NAME, HEALTH]),
    (
        "find sealed",
        FIND_EXISTING,
        [
            ID,
            ("deliveries_tenant_stream_event_id_key", {"tenant", "stream", "event_id"}),
            KEY,
            QUEUE,
            SETTLEMENT,
        ],
    ),
    ("insert sealed", INSERT_DELIVERIES, [DESTINATION]),
    ("take intents", TAKE_INTENTS, [RETRIES, NEW_INTENTS, NEW_INTENTS, INTENT]),
    ("find locked", FIND_LOCKED, [NAME, DESTINATION]),
    ("take intent", TAKE_INTENT, [INTENT]),
    ("postpone", POSTPONE_BLOCKED, [INTENT, ("intents_blocking", {*NAME[1], "number"}), NAME]),
    ("wake", WAKE_INTENTS, [("intents_blocking", NAME[1])]),
    ("blocked", BLOCKED_DESTINATIONS, [("intents_blocking", NAME[1])]),
    ("drop intents", DROP_INTENTS, [INTENT]),
    ("refuse intents", REFUSE_INTENTS, [INTENT]),
    ("refused intents", INTENTS_REFUSED, [("intents_refused", {"tenant", "project", "code"})]),
    ("page", PAGE["project"], [DEAD, DELIVERY, DESTINATION]),
    ("page of one", PAGE["destination"], [NAME, DEAD_OF_ONE, DELIVERY, DESTINATION]),
    ("page by code", PAGE["code"], [(DEAD_BY_CODE, {*DEAD[1], "code"}), DELIVERY, DESTINATION]),
    ("page of one by code", PAGE["both"], [NAME, (DEAD_BY_BOTH, {*DEAD_OF_ONE[1], "code"}), DELIVERY, DESTINATION]),
    (
        "count of one by code",
        COUNT["both"],
        [("destinations_pkey", {"tenant"}), (DEAD_BY_BOTH, {"tenant", "stream", "code", "settled_at"})],
    ),
    ("count", COUNT["project"], [("projects_pkey", {"tenant"}), (DEAD[0], DEAD_IN_PERIOD)]),
    ("count by code", COUNT["code"], [("projects_pkey", {"tenant"}), (DEAD_BY_CODE, {*DEAD_IN_PERIOD, "code"})]),
    (
        "count of one",
        COUNT["destination"],
        [("destinations_pkey", {"tenant"}), (DEAD_OF_ONE[0], {"tenant", "stream", "settled_at"})],
    ),
    ("find one dead letter", FIND_ONE, [ID, SETTLEMENT]),
    ("lock for a redrive", LOCK_LISTED, [PAYLOAD, HOLD, DESTINATION]),
    ("redrive", REDRIVE_LISTED, REDRIVEN),
    ("newest dead letter", NEWEST, [(DEAD[0], {"tenant", "project"})]),
    ("scan", SCAN["project"], [DEAD, PAYLOAD, HOLD]),
    ("scan of one", SCAN["destination"], [NAME, DEAD_OF_ONE, PAYLOAD, HOLD]),
    ("scan by code", SCAN["code"], [(DEAD_BY_CODE, {*DEAD[1], "code"}), PAYLOAD, HOLD]),
    ("scan of one by code", SCAN["both"], [NAME, (DEAD_BY_BOTH, {*DEAD_OF_ONE[1], "code"}), PAYLOAD, HOLD]),
    ("scan of the queue", LAST_SCANNED, [QUEUE]),
    ("end of a cancellation's batch", FIRST_KEPT, [QUEUE]),
    ("scan of intents", SCAN_INTENTS, [INTENT]),
    ("found", FOUND, [("deliveries_pkey", BEHIND), *FOUND_IN]),
    ("found in the queue", PAGE_OF_QUEUE, [("queue_pkey", BEHIND), *FOUND_IN]),
    (
        "found among leased",
        PAGE_OF_LEASED,
        [*((f"queue_{mode}", {"tenant", "stream", "stage"}) for mode in ("push", "pull")), *FOUND_IN],
    ),
    ("found by key", PAGE_BY_KEY, [KEY, *FOUND_IN]),
    (
        "found by broadcast",
        PAGE_OF_BROADCAST,
        [
            ("broadcasts_pkey", {"tenant", "project", "broadcast"}),
            ("broadcast_results_pkey", {"tenant", "number", "stream"}),
            *FOUND_IN,
        ],
    ),
    (
        "show",
        SHOW,
        [ID, DESTINATION, HEALTH, QUEUE, SETTLEMENT, HEAD, PAYLOAD, HOLD, DEVICE, SIGNING_KEY],
    ),
    ("replace", EXPIRE_REPLACED, [REPLACED, QUEUE, QUEUE]),
    ("replaceable", FIND_REPLACEABLE, [(REPLACED[0], REPLACED[1] - {"sequence"}), QUEUE]),
    (
        "read commands",
        commands.READ,
        [ID, DESTINATION, QUEUE, SETTLEMENT, REPLACED, DEVICE],
    ),
    ("addressee", FIND_ADDRESSEE, [ID, DESTINATION]),
    (
        "date",
        SET_EXPIRIES,
        [
            FENCE,
            ("settlements_without_expiry", set()),
            DESTINATION,
            ("projects_pkey", {"tenant", "project"}),
            ("tenants_pkey", {"tenant"}),
            PAYLOAD,
            SETTLEMENT,
        ],
    ),
    (
        "lock tenants",
        LOCK_TENANTS,
        [FENCE, ("tenants_pkey", {"tenant"}), EXPIRED, HOLD, ("tenants_pkey", {"tenant"})],
    ),
    ("delete expired", DELETE_EXPIRED, [EXPIRED, HOLD, PAYLOAD]),
    (
        "infer clock",
        INFER_CLOCK,
        [
            DESTINATION,
            FENCE,
            in_queue("push"),
            in_queue("pull"),
            HEALTH,
            RETRIES,
            ("timelines_pkey", set()),
            ("timelines_pkey", {"timeline"}),
        ],
    ),
    ("count skipped", COUNT_SKIPPED, [HEALTH, HEALTH]),
    ("resume", RESUME, [HEALTH, HEALTH]),
    ("send now", SEND_NOW, [QUEUE, QUEUE, HEALTH]),
    ("cancel all", CANCEL_ALL, [QUEUE, QUEUE, HEALTH, HEALTH]),
    ("cancel listed", CANCEL_LISTED, [QUEUE, QUEUE, HEALTH, HEALTH]),
    ("find expired", FIND_EXPIRED, [("tenants_pkey", set()), FENCE, *[("queue_expiry", EXPIRED[1])] * 2]),
    ("expired heads", FIND_EXPIRED_HEADS, [HEAD]),
    ("expire listed", EXPIRE_LISTED, [QUEUE, QUEUE, HEALTH, HEALTH]),
    ("dismiss listed", DISMISS_LISTED, [SETTLEMENT, SETTLEMENT]),
    ("lock queued", LOCK_QUEUED, [ID, DESTINATION, QUEUE]),
    ("remains", FIND_REMAINS, [("broadcast_queue_pkey", NEXT_STREAM), HEAD, (DEAD_OF_ONE[0], NEXT_STREAM)]),
]
SCANS = {
    "Index Scan",
    "Index Only Scan",
    "Tid Scan",
    "Function Scan",
    "Subquery Scan",
    "CTE Scan",
    "Values Scan",
    "WorkTable Scan",
}


def in_order(probes: list[tuple[str, set[str]]]) -> list[tuple[str, list[str]]]:
    """Sort probes so that their order in the plan does not matter."""
    return sorted((index, sorted(columns)) for index, columns in probes)


def test_statements_probe_their_indexes(database: Access):
    """Plans use only nested loops, with no full table or index scans."""
    for name, statement, expected in PROBES:
        plan = planned(database, statement)
        probes = [
            (node["Index Name"], columns_of(node.get("Index Cond", ""))) for node in plan.nodes if "Index Name" in node
        ]
        assert in_order(probes) == in_order(expected), name
        assert {kind for kind in plan.types if "Scan" in kind} <= SCANS, name
        assert not {kind for kind in plan.types if "Join" in kind or kind == "Hash"}, name


@pytest.mark.parametrize("random_page_cost", ["4", "1.1"])
def test_keys_are_found_by_their_index_when_it_is_taller_than_the_primary_key(
    access: Access, random_page_cost: LiteralString
):
    """After a first broadcast, the statistics say that each destination has one delivery."""
    with as_owner(access) as owner:
        owner.execute(FILL.format(tenants=1, destinations=150, deliveries=1).encode())
        owner.execute(f"ALTER INDEX {KEY[0]} SET (fillfactor = 10); REINDEX INDEX {KEY[0]}".encode())
    for statement in (FIND_EXISTING, broadcast_queue.FIND_ENQUEUED):
        plan = planned(access, statement, f"SET LOCAL random_page_cost = {random_page_cost}; {SET_BOUNDS_AND_PLANS}")
        assert KEY[0] in [node.get("Index Name") for node in plan.nodes]


def test_tenants_with_intents_are_found_by_index(database: Access):
    """The query reads each tenant's first due intent of either kind."""
    plan = planned(database, TENANTS_WITH_INTENTS)
    probes = [(node["Index Name"], columns_of(node["Index Cond"])) for node in plan.nodes if "Index Name" in node]
    assert in_order(probes) == in_order([NEW_INTENTS, RETRIES])


def test_rejected_commands_are_found_by_their_code(database: Access):
    for statement in (FIND_PAGE.replace("{query}", REJECTS_COMMANDS), find_among(REJECTS_COMMANDS)):
        [node] = [each for each in planned(database, statement).nodes if each.get("Relation Name") == "settlements"]
        assert (node["Index Name"], columns_of(node["Index Cond"])) == (DEAD_BY_BOTH, {"tenant", "stream", "code"})


def test_unclaimed_commands_are_found_by_their_stream(database: Access):
    for statement in (OBSERVE_UNCLAIMED, COMMAND_STALLED, FIND_DUE_COMMANDS):
        nodes = [each for each in planned(database, statement).nodes if "Index Name" in each]
        probes = [(node["Index Name"], columns_of(node["Index Cond"])) for node in nodes]
        assert HEAD in probes
        assert ("settlements_pkey", {"tenant", "stream"}) in probes
        assert NAME in probes or statement == OBSERVE_UNCLAIMED


def test_expired_pushes_are_found_by_their_sequence(database: Access):
    nodes = [each for each in planned(database, DESTINATION_FAILS).nodes if "Index Cond" in each]
    probes = [(node["Index Name"], columns_of(node["Index Cond"])) for node in nodes]
    for probe in (HEAD, SETTLEMENT, DELIVERY, ("attempts_pkey", {"tenant", "stream", "sequence"})):
        assert probe in probes


def test_locks_are_taken_in_order(database: Access):
    """Each lock of several rows follows a sort by stream and sequence, or by stream."""
    for statement, order in (
        (SETTLE, ["stream", "sequence"]),
        (SETTLE, ["stream"]),
        (RENEW, ["stream", "sequence"]),
        (pull.RENEW_LEASES, ["stream", "sequence"]),
        (CANCEL_LISTED, ["stream", "sequence"]),
        (CANCEL_LISTED, ["stream"]),
        (CLAIM["push"], ["stream"]),
        (COUNT_SKIPPED, ["stream"]),
        (RESUME, ["stream"]),
        (LOCK_DESTINATIONS, ["stream"]),
        (DISMISS_LISTED, ["stream", "sequence"]),
        (LOCK_LISTED, ["stream"]),
        (REDRIVE_LISTED, ["stream", "sequence"]),
    ):
        plan = planned(database, statement)
        keys = [node["Sort Key"] for node in plan.nodes if node["Node Type"] == "Sort"]
        columns = [[key.partition(" ")[0].rpartition(".")[2] for key in each if "tenant" not in key] for each in keys]
        assert order in columns


def rows_read(orders: Recipient, statement: str, values: dict[str, str]) -> list[int]:
    """How many rows each step of a statement yields or throws away, when it runs."""
    for name, value in values.items():
        statement = statement.replace(f"%({name})s", value)
    plan = Plan()
    with as_owner(orders.access) as owner, owner.transaction(force_rollback=True):
        owner.execute(SET_BOUNDS_AND_PLANS)
        row = owner.execute(f"EXPLAIN (ANALYZE, TIMING OFF, FORMAT JSON) {statement}".encode()).fetchone()
    assert row is not None
    collect(row[0][0]["Plan"], plan)
    return [_rows(node) for node in plan.nodes]


def _rows(node: dict[str, Any]) -> int:
    thrown_away = node.get("Rows Removed by Filter", 0) + node.get("Rows Removed by Join Filter", 0)
    return round(max(node["Actual Rows"], thrown_away) * node["Actual Loops"])


def test_a_claim_reads_at_most_a_hundred_rows_per_plan_node(access: Access):
    with as_owner(access) as owner:
        owner.execute(STATES["many tenants"].encode())
    orders = new_recipient(access)
    orders.publish(100)
    orders.as_owner(
        "INSERT INTO queue (tenant, stream, sequence, mode, stage, due_at, attempt_limit) "
        "SELECT %(tenant)s, %(stream)s, n, 'push', stage, now() + interval '1 hour', 8 "
        "FROM generate_series(1000, 11000) AS n, unnest(ARRAY['retry']) AS stage"
    )
    claim = {
        "tenant": "'{acme,acme}'",
        "stream": f"'{{{orders.stream},{orders.stream}}}'",
        "stage": "'{fresh,retry}'",
        "max_rows": "'{100,100}'",
        "from_us": "'{0,0}'",
        "max_bytes": "8000000",
        "total": "100",
        "lease": "interval '1 minute'",
        "token": "gen_random_uuid()",
    }
    rows = rows_read(orders, CLAIM["push"], claim)
    assert 100 in rows
    assert max(rows) <= 101


def test_counting_the_load_reads_the_oldest_delivery_only_for_a_probe(access: Access):
    """While an old snapshot is open, finding the oldest delivery reads the index entries of all finished ones."""
    orders = new_recipient(access)
    orders.publish(2)
    values = {"tenant": "'acme'", "streams": f"'{{{orders.stream}}}'"}
    newest, middle = (sum(rows_read(orders, READ_LOAD, values | {"places": f"'{{{place}}}'"})) for place in (1, 0.5))
    assert newest < middle


def test_a_scan_does_not_read_disabled_or_future_backlogs(access: Access):
    disabled, waiting, orders = (new_recipient(access, name) for name in ("disabled", "waiting", "orders"))
    for each in (disabled, waiting):
        each.as_owner(
            "INSERT INTO queue (tenant, stream, sequence, mode, stage, due_at, attempt_limit) "
            "SELECT %(tenant)s, %(stream)s, n, 'push', 'retry', now() + interval '1 hour', 8 "
            "FROM generate_series(1, 5000) AS n"
        )
    disabled.make_due()
    disabled.disable()
    orders.publish()
    bounds = {"tenant": "''", "stream": "0", "limit": "1000"}
    assert max(rows_read(orders, FIND_DUE, bounds)) <= 3 * 3  # streams and stages
