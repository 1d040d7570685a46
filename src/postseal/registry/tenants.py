"""Tenants and their projects. Neither is ever deleted."""

from typing import Annotated, LiteralString

from msgspec import field

from postseal.errors import AdminError
from postseal.outcomes import Reason
from postseal.registry.fields import Id, Request, Result, doc
from postseal.registry.operation import Operator, operation


class NewTenant(Request):
    """A tenant to create."""

    name: Annotated[Id, doc("The new tenant.", metavar="TENANT")] = field(name="tenant")


@operation("POST", command="tenant create TENANT", show="tenant {tenant} created")
async def create_tenant(operator: Operator, request: NewTenant) -> None:
    """Create a tenant."""
    if not await operator.execute("INSERT INTO tenants (tenant) VALUES (%(name)s) ON CONFLICT DO NOTHING", request):
        raise AdminError(Reason.CONFLICT, f"tenant {request.name!r} exists already: choose another name")
    # The event goes to the platform's log and to the tenant's own.
    await operator.audit("tenant.create", tenant=request.name)
    await operator.for_tenant(request.name).audit("tenant.create")


class Tenant(Result):
    """A tenant."""

    tenant: str
    created_at_ms: int


class TenantList(Result):
    """Tenants, ordered by name."""

    items: list[Tenant]


@operation("GET", command="tenant list")
async def list_tenants(operator: Operator, _: Request) -> TenantList:
    """List all tenants."""
    return TenantList(await operator.fetch(Tenant, "SELECT tenant, created_at FROM tenants ORDER BY tenant"))


class NewProject(Request):
    """A project to create."""

    # A field called `project` would have to name an existing project.
    name: Annotated[Id, doc("The new project.", metavar="PROJECT")] = field(name="project")


INSERT_PROJECT: LiteralString = """
INSERT INTO projects (tenant, project) VALUES (%(tenant)s, %(name)s) ON CONFLICT DO NOTHING
"""


@operation("POST", command="project create TENANT PROJECT", show="project {project} of tenant {tenant} created")
async def create_project(operator: Operator, request: NewProject) -> None:
    """Create a project."""
    if not await operator.execute(INSERT_PROJECT, request):
        raise AdminError(
            Reason.CONFLICT, f"tenant {operator.tenant!r} has a project {request.name!r} already: choose another name"
        )
    await operator.audit("project.create", request.name)


class Project(Result):
    """A project."""

    project: str
    created_at_ms: int


class ProjectList(Result):
    """Projects, ordered by name."""

    items: list[Project]


LIST_PROJECTS: LiteralString = """
SELECT project, created_at FROM projects
WHERE tenant = %(tenant)s AND (%(allowed_projects)s::text[] IS NULL OR project = ANY(%(allowed_projects)s))
ORDER BY project
"""


@operation("GET", "/v1/admin/projects", checks_projects=True, command="project list TENANT")
async def list_projects(operator: Operator, _: Request) -> ProjectList:
    """List projects."""
    return ProjectList(await operator.fetch(Project, LIST_PROJECTS))
