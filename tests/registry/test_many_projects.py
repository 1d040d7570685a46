"""A tenant and a device with the largest number of projects."""

import asyncio
from typing import Any

import pytest

from fleet import as_owner, enrol
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.delivery.retirement import retire_device
from postseal.errors import AdminError, Refused, Unavailable
from postseal.feed.subscriptions import NewSubscription, create_subscription
from postseal.fleet.health import DeviceQuery, DeviceStatus, list_devices
from postseal.registry import feed
from postseal.registry.authentication import Caller, Role
from postseal.registry.credentials import list_credentials
from postseal.registry.devices import DeviceName, list_invitations
from postseal.registry.fields import MAX_PROJECTS
from postseal.registry.fleet_codes import list_fleet_codes
from postseal.registry.keys import list_keys
from postseal.registry.operation import Operator
from postseal.registry.presence import Presence
from postseal.registry.tenants import NewProject, create_project
from postseal.wire.report import DeviceReport, OutboxReport
from until import until_async, waits_for_lock

pytestmark = [pytest.mark.anyio, pytest.mark.new_database]

PROJECTS = [f"p{number:062}" for number in range(MAX_PROJECTS)]
JOIN = """
WITH added AS (INSERT INTO projects SELECT 'acme', unnest(%s::text[]) RETURNING tenant, project),
     joined AS (INSERT INTO streams (tenant, project, producer) SELECT *, 'gateway' FROM added)
INSERT INTO presence (tenant, project, device) SELECT *, 'gateway' FROM added
"""


@pytest.fixture(autouse=True)
def gateway(access: Access) -> None:
    """A device in all projects. The planner's statistics predate its projects."""
    enrol(access, "gateway", project=PROJECTS[0])
    with as_owner(access) as owner:
        owner.execute("INSERT INTO presence (tenant, project, device) SELECT tenant, project, producer FROM streams")
        owner.execute("ANALYZE presence, streams, keys, devices")
        owner.execute(JOIN, [PROJECTS[1:]])


@pytest.mark.parametrize("status", [None, DeviceStatus.ONLINE])
async def test_a_device_in_all_projects_is_listed(operator: Operator, status: DeviceStatus | None):
    """Regression: the work grew with the cube of the number of projects, and the list timed out."""
    [device] = (await list_devices(operator, DeviceQuery(status=status))).items
    assert device.projects == PROJECTS


async def test_a_device_in_all_projects_can_report(access: Access):
    caller = Caller("acme", "gateway", "gateway", Role.DEVICE, "", frozenset(PROJECTS))
    report = DeviceReport("1", "a", [OutboxReport(project, 1, 0, 0) for project in PROJECTS])
    async with Database(access.of(Part.INGEST), prepare=True, size=1) as database:
        await Presence(database).store_report(caller, report)
    with as_owner(access) as owner:
        assert owner.execute("SELECT sum(waiting) FROM presence").fetchone() == (MAX_PROJECTS,)


async def test_concurrent_calls_create_no_more_projects_than_a_credential_can_name(
    operator: Operator, access: Access, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.registry.tenants.MAX_PROJECTS", MAX_PROJECTS + 1)

    async def create_both(first: Operator) -> asyncio.Task[None]:
        await create_project.function(first, NewProject("last"))
        second = asyncio.create_task(create_project(operator, NewProject("another")))
        await until_async(lambda: second.done() or waits_for_lock(access))
        return second

    second = await operator.transact(create_both)
    with pytest.raises(AdminError, match="has 1001 projects"):
        await second


async def test_the_length_of_a_page_reveals_no_hidden_projects(operator: Operator, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.registry.devices.MAX_PAGE_PROJECTS", 2)
    operator.projects = frozenset(PROJECTS[:1])
    assert (await list_devices(operator, DeviceQuery())).next is None


@pytest.mark.parametrize("operation", [list_devices, list_keys], ids=["devices", "keys"])
async def test_a_page_ends_early_if_its_devices_have_many_projects(
    operator: Operator, access: Access, monkeypatch: pytest.MonkeyPatch, operation: Any
):
    """Regression: a full page timed out, or kept the event loop from other tenants for seconds."""
    monkeypatch.setattr("postseal.registry.devices.MAX_PAGE_PROJECTS", MAX_PROJECTS)
    enrol(access, "sensor", project=PROJECTS[0])
    first = await operation(operator, operation.request_type())
    second = await operation(operator, operation.request_type(after=first.next))
    assert (len(first.items), len(second.items), second.next) == (1, 1, None)


CODES_AND_CREDENTIALS = """
WITH wanted AS (
    SELECT 'acme', sha256(n::text::bytea), 'n' || n AS name, %s::text[] AS projects, now() + interval '1 day'
    FROM generate_series(1, 101) AS n
), invited AS (
    INSERT INTO invitations (tenant, code_hash, device, projects, expires_at, account, reach, adds_key)
    SELECT *, name, projects, false FROM wanted
), fleets AS (
    INSERT INTO fleet_codes (tenant, code_hash, fleet, projects, expires_at, max_devices) SELECT *, 1 FROM wanted
)
INSERT INTO credentials (tenant, secret_hash, account, projects, expires_at, credential_id, role)
SELECT *, gen_random_uuid(), 'consumer' FROM wanted
"""


async def test_an_operator_of_many_projects_gets_shorter_pages_of_codes(operator: Operator, access: Access):
    """Regression: a response could have 66 MB."""
    with as_owner(access) as owner:
        owner.execute("DELETE FROM credentials")
        owner.execute(CODES_AND_CREDENTIALS, [PROJECTS])
    operator.projects = frozenset(PROJECTS)
    for operation in list[Any]((list_invitations, list_fleet_codes, list_credentials)):
        first = await operation(operator, operation.request_type(limit=1000))
        assert len(first.items) == 100
        assert len((await operation(operator, operation.request_type(after=first.next))).items) == 1


async def test_the_limit_of_a_tenants_subscriptions_covers_all_projects(operator: Operator, access: Access):
    """Regression: one tenant's idle webhooks and cursors slowed the scans that all tenants share."""
    with as_owner(access) as owner:
        owner.execute("INSERT INTO subscriptions SELECT tenant, project, unnest('{a,b}'::text[]), 1 FROM projects")
    with pytest.raises(Refused, match="a tenant has at most 2000"):
        await create_subscription(operator, NewSubscription(project=PROJECTS[0], subscription="c"))


async def test_a_device_with_many_gaps_is_retired_in_steps_that_can_be_repeated(
    operator: Operator, access: Access, monkeypatch: pytest.MonkeyPatch
):
    """Regression: one transaction appended all ranges. It timed out, and stopped the event loop for seconds."""
    append, sizes = feed.append, list[int]()

    async def fail_once(connection: Any, ranges: list[feed.FeedRange]) -> None:
        sizes.append(len(ranges))
        await append(connection, ranges)
        if len(sizes) == 2:
            raise Unavailable("the connection is lost")

    monkeypatch.setattr(feed, "append", fail_once)
    with as_owner(access) as owner:
        even = bytes([0b10101010] * 128)
        owner.execute("UPDATE streams SET highest = 1024, above = %s WHERE project < %s", [even, PROJECTS[10]])
        with pytest.raises(Unavailable):
            await retire_device(operator, DeviceName("gateway"))
        assert owner.execute("SELECT retired_at FROM devices").fetchall() == [(None,)]
        await retire_device(operator, DeviceName("gateway"))
        assert sizes == [4096, 4096, 4096, 2048]
        assert owner.execute("SELECT head FROM feeds WHERE head > 0").fetchall() == [(1024,)] * 10
        assert owner.execute("SELECT DISTINCT retired FROM streams").fetchall() == [(True,)]
