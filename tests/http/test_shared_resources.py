"""No tenant, departed caller or log reader can take a resource that the whole process needs."""

import asyncio
import json
import subprocess
import sys
import tracemalloc
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from uuid import uuid4

import pytest
from feed_project import Project
from raw_http import request
from served import Site
from starlette.types import Message

from cpu_time import is_slower
from fleet import as_owner, enrol, issue
from postseal import limits
from postseal.database.access import Access, WriteGate
from postseal.database.data_dir import Home
from postseal.database.embedded import Disk
from postseal.database.pool import Connection, Database, Part, Shares
from postseal.errors import Refused
from postseal.http.app import App
from postseal.http.delivery import NewBroadcast
from postseal.http.request import Request
from postseal.http.routing import decode_body
from postseal.registry import audit, kind_schemas
from postseal.registry.authentication import Authenticator
from postseal.registry.credentials import NewCredential
from postseal.service.compose import running_service
from postseal.service.status import Readiness
from postseal.settings import Settings
from postseal.tasks import Waiters
from postseal.wire.envelope import canonical_json
from postseal.wire.payload import describe_excess, parse_payload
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


FULL_LOG = """
import resource, structlog, sys
from postseal import cli, logs
sys.stderr = cli.SecretFilter(sys.stderr)
logs.configure("info")
for limit in (20, 20, 20, resource.RLIM_INFINITY):
    resource.setrlimit(resource.RLIMIT_FSIZE, (limit, resource.RLIM_INFINITY))
    structlog.get_logger().info("whsec_" + "a" * 32)
"""


def test_a_full_log_file_gets_whole_masked_lines_and_the_number_of_lost_ones(tmp_path: Path) -> None:
    with (tmp_path / "log").open("w+") as log:
        subprocess.run([sys.executable, "-B", "-c", FULL_LOG], stderr=log, timeout=WAIT_LIMIT_S, check=True)
        log.seek(0)
        *lines, report = map(json.loads, log)
    assert ([each["event"] for each in lines], report.get("lines")) == (["whsec_***"] * 2, 2)


@pytest.mark.parametrize("change", [("os.pipe", "os.openpty"), ("2000", "12000")], ids=["terminal", "long lines"])
def test_a_line_that_fits_only_in_part_does_not_block(change: tuple[str, str]) -> None:
    program = STALLED_LOG.replace(*change).partition("written =")[0] + "print(os.read(reader, 999))"
    assert b"xxx" in subprocess.check_output([sys.executable, "-c", program], timeout=WAIT_LIMIT_S)


def test_requests_that_waited_too_long_for_their_turn_are_refused(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    project = Project.create(site)
    monkeypatch.setattr(limits.LoopShare, "charge", lambda _share: True)
    monkeypatch.setattr(limits.LoopShare, "_may_burst", lambda _share: False)
    monkeypatch.setattr(limits, "MAX_WAIT_S", -1.0)
    assert "processor time" in project.get("events").document["detail"]


class Clock:
    """Stands in for `time` in `limits`. Only work and pauses move it."""

    now_s = 0.0

    def monotonic(self) -> float:
        """Return the time."""
        return self.now_s


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock, sleep = Clock(), asyncio.sleep

    async def pause(delay_s: float) -> None:
        clock.now_s += delay_s
        await sleep(0)

    monkeypatch.setattr(limits, "time", clock)
    monkeypatch.setattr(limits, "asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": pause}))
    monkeypatch.setattr(limits, "_steps", limits._Steps())
    monkeypatch.setattr(limits, "TIME_SLICE_S", 0.005)
    return clock


async def work(clock: Clock, tenant: str, step_s: float, steps: int = 1) -> float:
    """Run a request whose steps each need a pass of the event loop, and return the time of its end."""

    async def handle() -> None:
        await limits.share_of(tenant).wait_for_turn()
        for _ in range(steps):
            clock.now_s += step_s
            await asyncio.sleep(0)

    await limits.metered(handle(), lambda: tenant)
    return clock.now_s


@pytest.mark.anyio
@pytest.mark.parametrize("step_s", [0.001, 0.009, 0.03])
@pytest.mark.parametrize(("idle_s", "max_delay_s"), [(0.5, 0.02), (2.0, 0.055)], ids=["active", "idle"])
async def test_a_flood_delays_a_neighbour_by_few_steps(
    clock: Clock, step_s: float, idle_s: float, max_delay_s: float
) -> None:
    busy, other = uuid4().hex, uuid4().hex
    await work(clock, other, 0)
    clock.now_s = idle_s
    *_, ended_s = await asyncio.gather(*(work(clock, busy, step_s) for _ in range(99)), work(clock, other, 0, steps=10))
    assert ended_s - idle_s <= max_delay_s + step_s


@pytest.mark.anyio
@pytest.mark.parametrize("is_paused", [False, True])
async def test_a_lone_tenants_burst_queues_only_behind_its_paused_work(clock: Clock, is_paused: bool) -> None:
    tenant = uuid4().hex
    await work(clock, tenant, 0.03)
    share = limits.share_of(tenant)
    _, has_queued = await asyncio.gather(
        share.pause_if_busy() if is_paused else asyncio.sleep(0), share.wait_for_turn()
    )
    assert has_queued == is_paused


@pytest.mark.anyio
async def test_a_flood_pauses_for_the_readiness_probe(clock: Clock) -> None:
    """The probe has no tenant. Each of its round trips waited for a step of the flood, until it missed its deadline."""

    async def commit() -> None:
        for _ in range(30):
            await asyncio.sleep(0)

    async def probe() -> float:
        committer: Any = SimpleNamespace(probe=commit)
        await Readiness([], committer, WriteGate(None), clock.monotonic).require()
        return clock.now_s

    busy = uuid4().hex
    *ends_s, probed_s = await asyncio.gather(*(work(clock, busy, 0.1) for _ in range(10)), probe())
    assert probed_s < 0.15
    assert max(ends_s) < 1.05  # The pauses end with the probe.


@pytest.mark.anyio
async def test_a_tenant_whose_neighbours_are_idle_is_not_paused(clock: Clock) -> None:
    busy, other = uuid4().hex, uuid4().hex
    await work(clock, other, 0)
    clock.now_s = 1.0
    assert max(await asyncio.gather(*(work(clock, busy, 0.01) for _ in range(50)))) == pytest.approx(1.5)


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("flood", "flood_path", "last", "last_path"),
    [
        ("192.0.2.1", "/healthz", "192.0.2.2", "/healthz"),
        ("192.0.2.1", "/nowhere", "192.0.2.2", "/nowhere"),
        ("10.0.0.{}", "/nowhere", "10.0.0.1", "/healthz"),
        ("8.8.8.{}", "/healthz", "10.0.0.1", "/healthz"),
    ],
)
async def test_anonymous_responses_take_turns_by_peer_and_probes_pass_a_flood(
    access: Access, flood: str, flood_path: str, last: str, last_path: str
) -> None:
    requests = [*((flood.format(number), flood_path) for number in range(50)), (last, last_path)]
    answered: list[tuple[str, str]] = []

    async def ask(peer: str, path: str) -> None:
        scope = {"method": "GET", "path": path, "raw_path": path.encode(), "headers": [], "client": (peer, 0)}
        await app.respond(Request(scope, asyncio.Queue[Message]().get, app.proxies, app.budget, None))
        answered.append((peer, path))

    async with running_service(Settings(), access) as service:
        app = App(service)
        await asyncio.gather(*(ask(*each) for each in requests))
    assert answered.index((last, last_path)) <= 2


def build_request(app: App, path: str, credential: str, method: str = "GET") -> Request:
    headers = [(b"authorization", f"Bearer {credential}".encode())]
    scope = {"method": method, "path": path, "raw_path": path.encode(), "query_string": b"", "headers": headers}
    return Request(scope | {"client": ("192.0.2.1", 0)}, asyncio.Queue[Message]().get, app.proxies, app.budget, None)


async def call(app: App, path: str, credential: str) -> int:
    return (await app.respond(build_request(app, path, credential))).status


@pytest.mark.anyio
@pytest.mark.parametrize(("free_mib", "limit_mib", "status"), [(33, 64, 403), (31, 64, 503), (129, 10_000, 403)])
async def test_only_reads_continue_once_the_disks_reserve_runs_out(
    access: Access, free_mib: int, limit_mib: int, status: int
) -> None:
    """Regression: enrolments and new subscriptions used up the reserve, and PostgreSQL crashed."""
    credential = enrol(access).token.reveal()
    disk = Disk(Home(access.passfile.parent), min_free_bytes=limit_mib << 20, log=Mock())
    disk.has_room, disk.free_bytes = False, free_mib << 20
    async with running_service(Settings(), replace(access, disk=disk)) as service:
        app, path = App(service), "/v1/projects/apollo/subscriptions/new"
        response = await app.respond(build_request(app, path, credential, "PUT"))
        assert response.status == status
        assert b"taken effect" not in response.body
        assert await call(app, "/v1/keys", credential) == 200


@pytest.mark.anyio
@pytest.mark.parametrize("path", ["/v1/enrolments", "/v1/device/recovery", "/v1/device/report"])
async def test_a_device_is_seen_while_a_full_disk_refuses_it(access: Access, path: str) -> None:
    """Regression: the whole fleet counted as silent, and its alerts used up the disk's reserve."""
    credential = enrol(access).token.reveal()
    disk = Mock(has_room=False, has_reserve=False, free_bytes=0, min_free_bytes=64 << 20)
    async with running_service(Settings(), replace(access, disk=disk)) as service:
        app = App(service)
        assert (await app.respond(build_request(app, path, credential, "POST"))).status == 503
        assert bool(service.presence._unwritten) == path.endswith("report")  # The other two are anonymous.


@pytest.mark.anyio
async def test_a_disconnect_returns_the_permit_that_it_waited_for() -> None:
    """Regression: retries with a short timeout kept a peer in debt for good, so that none of its devices got in."""
    authenticator = Authenticator(Mock(), limits.Rate(per_s=0.4, burst=1), lambda: 0.0)
    await authenticator.charge("192.0.2.1")
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await authenticator.charge("192.0.2.1")
    assert authenticator.limiter.remaining("192.0.2.1") == 0


@pytest.mark.anyio
async def test_excess_disconnects_count_as_refusals_except_for_probes(access: Access) -> None:
    async with running_service(Settings(peer_burst=1, peer_permits_per_s=0.001), access) as service:
        app = App(service)
        app.refusals.note = note = Mock()
        for path in ["/readyz"] * 3 + ["/v1/keys"] * 2 + ["/readyz"]:
            app.on_disconnect(build_request(app, path, "guess"))
        assert not note.called
        app.on_disconnect(build_request(app, "/v1/keys", "guess"))
        assert [each.args[0].reason for each in note.call_args_list] == ["peer_rate_limited"]


@pytest.mark.anyio
async def test_ordinary_requests_do_not_pay_for_the_limit_on_disconnects(access: Access) -> None:
    async with running_service(Settings(), access) as service:
        app = App(service)
        app.on_disconnect(build_request(app, "/v1/keys", "guess"))
        app._anonymous_disconnects = limiter = Mock(**{"remaining.return_value": 1})
        assert await call(app, "/v1/keys", "guess") == 401
        assert not limiter.mock_calls


@pytest.mark.anyio
async def test_strangers_that_disconnect_queue_before_their_handlers(access: Access) -> None:
    """A known credential from the same address does not queue, and a new one is not refused."""
    enrol(access)
    known, new = (issue(access, "acme", None, ["apollo"], "consumer").reveal() for _ in range(2))
    path = "/v1/projects/apollo/streams"
    async with running_service(Settings(peer_burst=1, peer_permits_per_s=0.001), access) as service:
        app, authenticator = App(service), service.authenticator
        assert await call(app, path, known) == 200
        for _ in range(2):
            app.on_disconnect(build_request(app, "/v1/keys", "guess"))
        authenticator.identify = identify = Mock(wraps=authenticator.identify)
        calls = [asyncio.create_task(call(app, path, each)) for each in [*map(str, range(50)), new, known]]
        await asyncio.sleep(0)
        assert [each.args[1] for each in identify.call_args_list] == [known]
        assert (await asyncio.gather(*calls))[-2:] == [200, 200]


@pytest.mark.anyio
@pytest.mark.parametrize("is_busy", [False, True], ids=["connections", "event loop"])
async def test_a_flood_does_not_keep_out_other_callers_of_its_tenant(
    access: Access, monkeypatch: pytest.MonkeyPatch, is_busy: bool
) -> None:
    """Other callers waited behind a flood and got 503, so no operator could revoke the flooding credential."""
    enrol(access)
    flooding, other = (issue(access, "acme", None, ["apollo"], "sender").reveal() for _ in range(2))
    path, order = f"/v1/projects/apollo/deliveries/{uuid4()}", list[str]()
    transact = Database.transact

    async def note(database: Database, work: Callable[[Connection], Awaitable[object]], **options: Any) -> object:
        async def noted(connection: Connection) -> object:
            order.append(asker.get())
            return await work(connection)

        return await transact(database, noted if asker.get() else work, **options)

    async def ask(credential: str) -> None:
        asker.set(credential)
        await call(app, path, credential)

    asker = ContextVar("asker", default="")
    async with running_service(Settings(), access) as service:
        app = App(service)
        monkeypatch.setattr(limits.LoopShare, "charge", lambda _share: is_busy)
        monkeypatch.setattr(limits.LoopShare, "_may_burst", lambda _share: False)
        assert [await call(app, path, each) for each in (flooding, other)] == [404, 404]
        monkeypatch.setattr(Database, "transact", note)
        await asyncio.gather(*map(ask, [flooding] * 60 + [other]))
    assert order.index(other) < 30


@pytest.mark.anyio
async def test_an_operation_costs_the_time_that_it_took(access: Access, monkeypatch: pytest.MonkeyPatch) -> None:
    enrol(access)
    credential = issue(access, "acme", None, ["apollo"], "operator").reveal()
    monkeypatch.setattr(audit, "SET_PLANS", "pg_sleep(0.1)")
    async with running_service(Settings(), access) as service:
        assert await call(App(service), "/v1/admin/audit", credential) == 200
        assert service.authenticator.calls.granted.permits >= 200


@pytest.mark.parametrize(
    ("role", "path", "body", "detail"),
    [
        ("sender", "projects/apollo/broadcasts", {"devices": ["!"] * 10_001}, "length <= 10000"),
        ("sender", "projects/apollo/deliveries", {"deliveries": [{}] * 10_001}, "length <= 100"),
        ("operator", "admin/projects/apollo/broadcasts", {"devices": ["!"] * 10_001}, "length <= 10000"),
        ("operator", "admin/credentials", {"projects": ["!"] * 10_001}, "length <= 1000"),
        ("operator", "admin/projects/apollo/deliveries", {"destination": "a", "data": {"é": "x" * 2**16}}, "more than"),
        ("sender", "projects/apollo/deliveries?" + "a&" * 64, {}, "more than 64"),
    ],
)
def test_size_is_checked_before_content(site: Site, role: str, path: str, body: object, detail: str) -> None:
    credential = issue(site.access, "acme", None, ["apollo"], role).reveal()
    raw = request(
        "POST", f"/v1/{path}", json.dumps(body).encode(), credential=credential, content_type="application/json"
    )
    assert detail in site.ask(raw).document["detail"]


@pytest.mark.parametrize(
    ("role", "path", "members"),
    [
        ("sender", "projects/apollo/commands", {"device": "a", "kind": "a.b"}),
        ("operator", "admin/projects/apollo/commands", {"device": "a", "kind": "a.b"}),
        ("operator", "admin/projects/apollo/deliveries", {"destination": "a"}),
        ("operator", "admin/projects/apollo/broadcasts", {"allDevices": True, "kind": "a.b"}),
    ],
)
def test_data_with_too_many_values_is_not_decoded(site: Site, role: str, path: str, members: dict[str, Any]) -> None:
    """A megabyte of brackets stopped the process for most of a second. These would take 9 MB as lists."""
    credential = issue(site.access, "acme", None, ["apollo"], role).reveal()
    body = json.dumps(members | {"data": {"x": [[[[[[[[[[[]]]]]]]]]]] * 11_000}}).encode()
    raw = request(
        "POST", f"/v1/{path}", body, credential=credential, content_type="application/json", idempotency_key="k"
    )
    tracemalloc.start()
    try:
        assert "data has more than 65536 bytes" in site.ask(raw).document["detail"]
        assert tracemalloc.get_traced_memory()[1] < 4_000_000
    finally:
        tracemalloc.stop()


def test_inference_stops_at_the_limit_of_a_schema(monkeypatch: pytest.MonkeyPatch) -> None:
    """A body has room for 30,000 nested arrays, whose schema took 0.1 s to build before it was refused."""
    monkeypatch.setattr(kind_schemas, "_infer", infer := Mock(wraps=kind_schemas._infer))
    example = {"kind": "a.b"} | {str(number): json.loads("[" * 20 + "]" * 20) for number in range(100)}
    with pytest.raises(kind_schemas.SchemaError):
        kind_schemas.infer_schema([example])
    assert infer.call_count <= kind_schemas.MAX_SUBSCHEMAS + 1


def test_a_repeated_member_of_a_large_body_is_validated_once() -> None:
    """A list of the permitted length could be repeated 26 times."""
    raw = b'{"role":"sender",' + b'"projects":["!"],' * 1000 + b'"projects":["apollo"]}'
    with pytest.raises(Refused, match="repeats a member"):  # Validating the first list would refuse its item.
        decode_body(raw, NewCredential)


@pytest.mark.parametrize(
    ("decode", "frame", "item"),
    [
        (partial(decode_body, schema=NewCredential), b"{%b}", b'"projects":%b'),
        (partial(decode_body, schema=dict[str, Any]), b'{"values":[%b]}', b"%b"),
        (parse_payload, b'{"data":{"kind":"acme.series","values":[%b]}}', b"%b"),
        (parse_payload, b'{"data":{"kind":"command-result","value":{"values":[%b]}}}', b"%b"),
    ],
    ids=["repeated member", "data", "event", "result"],
)
def test_huge_numbers_cost_about_as_much_as_others(
    decode: Callable[[bytes], object], frame: bytes, item: bytes
) -> None:
    """Regression: a megabyte of `1e308` stopped the event loop for two seconds."""

    def read(number: bytes) -> None:
        with suppress(Refused):
            decode(frame % b",".join([item % number] * 5000))

    assert not is_slower(partial(read, b"1e308"), partial(read, b"1e280"), times=5)


def test_a_large_broadcast_can_go_to_all_devices() -> None:
    raw = b'{"devices":"all","kind":"acme.note","data":{"text":"%b"}}' % (b"x" * 20_000)
    assert decode_body(raw, NewBroadcast).devices == "all"


def test_a_number_beyond_the_doubles_is_refused() -> None:
    """Infinity would later be encoded as null."""
    with pytest.raises(Refused):
        decode_body(b'{"value":1e999}', dict[str, Any])


@pytest.mark.parametrize("number", [1.0, -0.0, 1.05, 1e15, 1e16, 1e-7, 1.2345678901234e16, -1.2345678901234568e17])
def test_data_whose_canonical_form_fits_is_not_too_large(number: float) -> None:
    data = {"values": [number] * 100}
    size = len(canonical_json(data))
    assert describe_excess(data, size) is None
    assert describe_excess(data, size // 5)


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


@pytest.mark.anyio
async def test_a_backlog_for_connections_does_not_keep_its_tenant_busy(clock: Clock) -> None:
    """The backlog ran without pauses, so the debt never fell and no new request could begin."""
    tenant, shares = uuid4().hex, Shares(4, wait_s=WAIT_LIMIT_S)

    async def read() -> None:
        limits.current_caller.set("flood")
        async with shares.permit(tenant):
            await asyncio.sleep(0)
            clock.now_s += 0.03

    async def arrive_later() -> float:
        for _ in range(5):
            await asyncio.sleep(0)
        return await work(clock, tenant, 0)

    *_, ended_s = await asyncio.gather(*(limits.metered(read(), lambda: tenant) for _ in range(100)), arrive_later())
    assert ended_s < 1.0


@pytest.mark.anyio
async def test_a_paused_timeout_runs_again_after_an_error() -> None:
    """A caller that handles the error would otherwise wait without a limit."""
    async with asyncio.timeout(3_600) as timeout:
        with suppress(ConnectionError), limits.paused(timeout):
            assert timeout.when() is None
            raise ConnectionError
        assert timeout.when() is not None
