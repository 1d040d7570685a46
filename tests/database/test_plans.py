"""Hot statements need only a few index probes per envelope, regardless of statistics.

The tests use generic plans and the group commit's settings, on empty unanalysed tables and on large analysed tables.
"""

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

import postseal
from fleet import as_owner
from postseal.database.access import Access
from postseal.database.transaction import SET_BOUNDS_AND_PLANS
from postseal.ingest.store import LOCK_STREAMS, LOOK_UP, READ_KEYS, WRITE

pytestmark = pytest.mark.new_database

FILL = """
INSERT INTO tenants SELECT 'tenant-' || n FROM generate_series(1, 100) AS n;
INSERT INTO projects SELECT tenant, 'apollo' FROM tenants;
INSERT INTO devices SELECT 'tenant-' || n % (SELECT count(*) FROM tenants) + 1, 'device-' || n, 'owner-1'
    FROM generate_series(1, 5000) AS n;
INSERT INTO keys (tenant, keyid, device, public_key)
    SELECT tenant, substr(sha256(device::bytea)::text, 3, 43), device, sha256(device::bytea) FROM devices;
INSERT INTO streams (tenant, project, producer) SELECT tenant, 'apollo', device FROM devices;
INSERT INTO identities
    SELECT tenant, stream, n, gen_random_uuid(), gen_random_uuid(), '', '', now()
    FROM streams, generate_series(1, 3) AS n;
ANALYZE;
"""


@dataclass
class Plan:
    """The nodes of a query plan."""

    nodes: list[dict[str, Any]] = field(default_factory=list[dict[str, Any]])

    @property
    def types(self) -> set[str]:
        """The kinds of its nodes."""
        return {node["Node Type"] for node in self.nodes}

    @property
    def probes(self) -> list[tuple[str, set[str]]]:
        """Each index that is probed, and the columns by which it is."""
        return sorted(
            (node["Index Name"], columns_of(node["Index Cond"])) for node in self.nodes if "Index Name" in node
        )

    @property
    def filters(self) -> list[str]:
        """The filters that discard rows after reading them."""
        return [node["Filter"] for node in self.nodes if "Filter" in node]


def columns_of(condition: str) -> set[str]:
    """The columns of an index condition, alone and in rows."""
    rows = re.findall(r"ROW\(([^()]*)\) [<>]=? ROW", condition)
    columns = {name.rpartition(".")[2] for row in rows for name in row.split(", ")}
    return columns | set(re.findall(r"\((?:\w+\.)?(\w+) [<>=]+ ", condition))


def planned(access: Access, statement: str) -> Plan:
    """The generic plan of a statement with psycopg's named parameters."""
    names = list(dict.fromkeys(re.findall(r"%\((\w+)\)s", statement)))
    for number, name in enumerate(names, start=1):
        statement = statement.replace(f"%({name})s", f"${number}")
    plan = Plan()
    with as_owner(access) as owner, owner.transaction():
        owner.execute(SET_BOUNDS_AND_PLANS)
        owner.execute(f"PREPARE hot AS {statement}".encode())
        empty = ", ".join("0" if name == "now_s" else "'{}'" for name in names)
        row = owner.execute(f"EXPLAIN (FORMAT JSON) EXECUTE hot ({empty})".encode()).fetchone()
        owner.execute("DEALLOCATE hot")
    assert row is not None
    collect(row[0][0]["Plan"], plan)
    return plan


def collect(node: dict[str, Any], plan: Plan) -> None:
    """Put a node and all under it into the plan."""
    plan.nodes.append(node)
    for child in node.get("Plans", []):
        collect(child, plan)


@pytest.fixture(params=["empty", "filled"])
def database(access: Access, request: pytest.FixtureRequest) -> Access:
    """The tables before the first envelope, and with a fleet of 5,000."""
    if request.param == "filled":
        with as_owner(access) as owner:
            owner.execute(FILL)
    return access


PROBES: dict[str, dict[str, set[str]]] = {
    LOCK_STREAMS: {
        "streams_pkey": {"tenant", "stream"},
        "projects_pkey": {"tenant", "project"},
        "fences_pkey": {"tenant"},
        "tenants_pkey": {"tenant"},
    },
    READ_KEYS: {"keys_pkey": {"tenant", "keyid"}},
    LOOK_UP: {
        "identities_tenant_stream_event_id_key": {"tenant", "stream", "event_id"},
        "identities_tenant_stream_idempotency_hash_key": {"tenant", "stream", "idempotency_hash"},
    },
    WRITE: {"streams_pkey": {"tenant", "stream"}},
}


def require_probes(access: Access, statement: str) -> None:
    """Assert that the plan uses only nested loops over index probes."""
    plan = planned(access, statement)
    assert plan.probes == sorted(PROBES[statement].items())
    assert len(plan.filters) == (statement is LOCK_STREAMS)  # the fence
    scans = {kind for kind in plan.types if "Scan" in kind}
    assert scans <= {"Index Scan", "Index Only Scan", "Function Scan", "Subquery Scan", "CTE Scan"}
    assert not {kind for kind in plan.types if "Join" in kind or "Hash" in kind}


def test_hot_statements_probe_their_indexes_by_every_column(database: Access):
    """Streams are also locked in id order, so that two groups cannot deadlock."""
    for statement in PROBES:
        require_probes(database, statement)
    lock, sort, *_ = planned(database, LOCK_STREAMS).nodes
    assert (lock["Node Type"], sort["Node Type"]) == ("LockRows", "Sort")
    assert sort["Sort Key"] == ["s.stream"]


def test_the_lookup_keeps_its_plan_on_a_single_row_table(access: Access):
    """All indexes cost the same there, but the planner must pick the index that a busy stream needs."""
    with as_owner(access) as owner:
        owner.execute(re.sub(r"1, \d+\)", "1, 1)", FILL).encode())
    require_probes(access, LOOK_UP)


def test_a_lookup_reads_a_few_blocks_of_a_large_tenant(access: Access):
    """Before PostgreSQL 18, the scan for a row range read the rest of the tenant's index, with the same plan."""
    nothing = "'{00000000-0000-0000-0000-000000000000}'"
    values = {"tenants": "'{tenant-1}'", "streams": "'{1}'", "event_ids": nothing, "hashes": nothing}
    with as_owner(access) as owner, owner.transaction():
        owner.execute(FILL.replace("(1, 100)", "(1, 1)").encode())
        owner.execute(SET_BOUNDS_AND_PLANS)
        [[[explained]]] = owner.execute(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {LOOK_UP % values}".encode())
    assert 0 < explained["Plan"]["Shared Hit Blocks"] + explained["Plan"]["Shared Read Blocks"] <= 10


def test_no_statement_uses_a_row_range():
    sources = [path for pattern in ("*.py", "*.sql") for path in Path(postseal.__file__).parent.rglob(pattern)]
    row_range = re.compile(r"\)\s+(BETWEEN|<=) \([\w.]+, ")
    assert len(sources) > 100
    assert [path.name for path in sources if row_range.search(path.read_text())] == []
