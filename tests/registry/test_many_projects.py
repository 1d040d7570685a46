"""A tenant and a device with the largest number of projects."""

import pytest

from fleet import as_owner, enrol
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.errors import AdminError
from postseal.fleet.health import DeviceQuery, DeviceStatus, list_devices
from postseal.registry.authentication import Role, VerifiedIdentity
from postseal.registry.operation import MAX_PROJECTS, Operator
from postseal.registry.presence import Presence
from postseal.registry.tenants import NewProject, create_project
from postseal.wire.report import DeviceReport, OutboxReport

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
    caller = VerifiedIdentity("acme", "gateway", "gateway", Role.DEVICE, "", frozenset(PROJECTS))
    report = DeviceReport("1", "a", [OutboxReport(project, 1, 0, 0) for project in PROJECTS])
    async with Database(access.of(Part.INGEST), prepare=True, size=1) as database:
        await Presence(database).store_report(caller, report)
    with as_owner(access) as owner:
        assert owner.execute("SELECT sum(waiting) FROM presence").fetchone() == (MAX_PROJECTS,)


async def test_a_tenant_gets_no_more_projects_than_a_credential_can_name(operator: Operator):
    with pytest.raises(AdminError, match="has 1000 projects"):
        await create_project(operator, NewProject("another"))
