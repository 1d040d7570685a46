"""A statement that looks up a list of keys probes its index with them.

Before PostgreSQL 17, the planner turns `column = ANY (list)` into a filter if the average tenant has few rows. The
statement then reads all rows of a large tenant. CI also runs these tests on the distribution's older PostgreSQL.
"""

import re
from contextlib import suppress
from importlib import import_module
from pkgutil import walk_packages

import psycopg
import pytest
from test_plans import FILL, Plan, collect, columns_of

import postseal
from fleet import as_owner
from postseal.database.access import Access
from postseal.database.transaction import SET_BOUNDS_AND_PLANS
from postseal.fleet import alert_rules, health

pytestmark = pytest.mark.new_database

SMALL_TENANTS = """
INSERT INTO destinations (tenant, project, destination, mode, max_pending)
    SELECT tenant, project, producer, 'pull', 1 FROM streams;
ANALYZE;
"""
SKIPPED = r"__main__|demo|recovery\.move"  # A move compares all tenants.
BY_DEVICE = ("devices", "keys", "credentials", "presence")
LARGE_TABLES = ("streams", "destinations", "broadcast_queue")


def find_statements(pattern: str) -> dict[str, str]:
    """Return the matching SQL constants of all modules by name, and the statements that the fleet composes."""
    modules = [each.name for each in walk_packages(postseal.__path__, "postseal.") if not re.search(SKIPPED, each.name)]
    found = {
        text: f"{module}.{name}"
        for module in modules
        for name, text in vars(import_module(module)).items()
        if isinstance(text, str) and name.isupper() and re.search(pattern, text)
    }
    for status, queries in (*health.QUERIES.items(), ("locked out", health.LOCKED_OUT)):
        for number, query in enumerate(queries):
            found[health.find_among(query)] = f"FIND_AMONG {status} {number}"
            for module, name in ((health, "FIND_PAGE"), (alert_rules, "ABOUT_DEVICES")):
                found[getattr(module, name).replace("{query}", query)] = f"{name} {status} {number}"
    return {name: text for text, name in found.items()}


def plan_of(owner: psycopg.Connection, statement: str) -> Plan:
    names = list[str]()

    def number(parameter: re.Match[str]) -> str:
        names.extend([] if parameter[1] in names else [parameter[1] or f"unnamed {len(names)}"])
        return f"${names.index(parameter[1]) + 1 if parameter[1] else len(names)}"

    with owner.transaction():
        owner.execute(SET_BOUNDS_AND_PLANS)
        owner.execute("DEALLOCATE ALL")
        owner.execute(f"PREPARE planned AS {re.sub(r'%(?:[(]([^)]+)[)])?s', number, statement)}".encode())
        nulls = f"({', '.join(['NULL'] * len(names))})" if names else ""
        [[[explained]]] = owner.execute(f"EXPLAIN (FORMAT JSON) EXECUTE planned {nulls}".encode())
    collect(explained["Plan"], plan := Plan())
    return plan


@pytest.mark.parametrize("statistics", ["none", "empty", "small tenants", "vacuumed"])
def test_no_lookup_reads_a_whole_tenant(access: Access, statistics: str):
    plans, scans = dict[str, Plan](), list[str]()
    with as_owner(access) as owner:
        owner.prepare_threshold = None
        if statistics != "none":
            owner.execute("ANALYZE" if statistics == "empty" else FILL.replace("(1, 100)", "(1, 1000)") + SMALL_TENANTS)
        if statistics == "vacuumed":  # Index-only scans then look cheaper.
            owner.execute("VACUUM streams, destinations, devices, keys")
        # A single lookup may scan a table that has no statistics yet. The first analysis corrects its plan.
        pattern = "ANY|unnest" if statistics in ("none", "empty") else "ANY|unnest|streams|destinations"
        for name, statement in find_statements(pattern).items():
            with suppress(psycopg.ProgrammingError):  # A fragment of a statement.
                plans[name] = plan_of(owner, statement)
    for name, plan in plans.items():
        for node in plan.nodes:
            probed, filtered = columns_of(node.get("Index Cond", "")), node.get("Filter", "")
            skips_project = probed & {"producer", "destination"} and "project" not in probed
            skips_project = skips_project and node["Index Name"] != "streams_by_device"
            filters_keys = re.search(r"(?<!OR )(?<!ANY )\((producer|destination|stream) >?= ", filtered)
            is_wide = not probed & {"stream", "producer", "destination"}
            if name.startswith("FIND_AMONG") and node.get("Relation Name") in BY_DEVICE and "device" not in probed:
                scans.append(f"{name}: {node.get('Index Name')} by {sorted(probed)}")
            if node.get("Relation Name") in LARGE_TABLES and (skips_project or (filters_keys and is_wide)):
                scans.append(f"{name}: {node.get('Index Name')} by {sorted(probed)}, then {filtered[:100]}")
    assert len(plans) > 80
    for name in ("postseal.fleet.health.DESCRIBE", "FIND_PAGE expiring 0", "ABOUT_DEVICES expiring 0"):
        assert "streams_by_device" in [node.get("Index Name") for node in plans[name].nodes], name
    assert not scans, "\n".join(scans)
