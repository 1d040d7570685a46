"""No tenant, departed caller or log reader can take a resource that the whole process needs."""

import asyncio
import json
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest
from feed_project import Project
from served import Site
from wire import request

from fleet import as_owner, issue
from postseal import limits
from postseal.database.access import Access
from postseal.database.pool import Connection, Database, Part
from postseal.registry import kinds
from postseal.tasks import Waiters
from until import WAIT_LIMIT_S, until_async, waits_for_lock

STALLED_LOG = """
import os, structlog
from postseal import logs
reader, writer = os.pipe()
os.dup2(writer, 2)
logs.configure("info")
for _ in range(600):
    structlog.get_logger().info("x" * 2000)
written = os.read(reader, 2**21).count(b"\\n")
structlog.get_logger().info("again")
print(written, os.read(reader, 2**21).decode(), sep="\\n", end="")
"""


def test_an_unread_log_drops_lines_and_counts_them() -> None:
    output = subprocess.check_output([sys.executable, "-c", STALLED_LOG], timeout=WAIT_LIMIT_S)
    written, again, report = map(json.loads, output.splitlines())
    assert (again["event"], report["event"], report["lines"]) == ("again", "log_lines_dropped", 600 - written)


def test_a_long_step_delays_the_next_request_of_its_tenant(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    busy, other, step_s, times = Project.create(site), Project.create(site), 0.3, list[float]()

    def slow(_examples: object) -> dict[str, object]:
        times.append(time.monotonic())
        time.sleep(step_s)
        return {}

    monkeypatch.setattr(kinds, "infer_schema", slow)
    monkeypatch.setattr(limits, "LONG_STEP_S", -1.0)
    other.read()
    for _ in range(2):
        busy.operate("infer-kind", examples=[{}])
    assert times[1] - times[0] >= 2 * step_s


@pytest.mark.parametrize(
    ("role", "path", "body", "detail"),
    [
        ("sender", "projects/apollo/broadcasts", {"devices": ["!"] * 10_001}, "at most 10000"),
        ("operator", "admin/projects/apollo/deliveries", {"destination": "a", "data": {"é": "x" * 2**18}}, "more than"),
    ],
)
def test_size_is_checked_before_content(site: Site, role: str, path: str, body: object, detail: str) -> None:
    credential = issue(site.access, "acme", None, ["apollo"], role).reveal()
    raw = request(
        "POST", f"/v1/{path}", json.dumps(body).encode(), credential=credential, content_type="application/json"
    )
    assert detail in site.ask(raw).document["detail"]


def test_two_tenants_cannot_take_all_long_polls() -> None:
    waiters = Waiters(16)
    with ExitStack() as stack:
        for tenant in "a" * 16 + "b" * 16 + "c" * 16:
            stack.enter_context(waiters.register(tenant, tenant))
        assert waiters.by_tenant == {"a": 8, "b": 4, "c": 2}


@pytest.mark.anyio
async def test_the_database_ends_the_statement_of_a_cancelled_caller(access: Access) -> None:
    async def read(connection: Connection) -> None:
        await connection.execute("SELECT FROM postseal.tenants")  # `exchange` sets no timeout that could end this.

    async with Database(access.of(Part.ADMIN), prepare=True) as database:
        with as_owner(access) as owner, owner.transaction():
            owner.execute("LOCK tenants")
            caller = asyncio.create_task(database.exchange(read, tenant="acme"))
            await until_async(lambda: waits_for_lock(access))
            caller.cancel()
            await asyncio.wait([caller])
            await until_async(lambda: not waits_for_lock(access))
