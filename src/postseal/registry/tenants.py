"""Tenants, their projects, and the database logins that may insert intents for them.

The package `recovery` moves and deletes tenants. The database administrator creates each login, as a member of the role
`<role prefix>_enqueue`.
"""

from typing import Annotated, Final, Literal, LiteralString

from msgspec import field
from psycopg.errors import LockNotAvailable, QueryCanceled

from postseal.errors import AdminError, Reason
from postseal.registry.fields import MAX_PROJECTS, Id, ProjectIds, Request, Result, doc
from postseal.registry.operation import Document, Operator, operation

LOCK_TENANT: LiteralString = "SELECT FROM tenants WHERE tenant = %(tenant)s FOR NO KEY UPDATE"


class NewTenant(Request):
    """A tenant to create."""

    name: Annotated[Id, doc("The new tenant.", metavar="TENANT")] = field(name="tenant")


@operation("POST", command="tenant create TENANT", show="tenant {tenant} created")
async def create_tenant(operator: Operator, request: NewTenant) -> None:
    """Create a tenant."""
    if not await operator.execute("INSERT INTO tenants (tenant) VALUES (%(name)s) ON CONFLICT DO NOTHING", request):
        raise AdminError(
            Reason.CONFLICT, f"tenant {request.name!r} exists already, or was deleted: choose another name"
        )
    # The event goes to the platform's log and to the tenant's own.
    await operator.audit("tenant.create", tenant=request.name)
    await operator.for_tenant(request.name).audit("tenant.create")


class Tenant(Result):
    """A tenant. Its `state` in this cell is active, leaving, arriving, moved, deleting or deleted.

    `peerCell` is the other cell of a move.
    """

    tenant: str
    created_at_ms: int
    state: str
    peer_cell: int | None


class TenantList(Result):
    """Tenants, ordered by name."""

    items: list[Tenant]


LIST_TENANTS: LiteralString = """
SELECT tenant, created_at, coalesce(state, 'active') AS state, peer AS peer_cell
FROM tenants LEFT JOIN fences USING (tenant) ORDER BY tenant
"""


@operation("GET", command="tenant list")
async def list_tenants(operator: Operator, _: Request) -> TenantList:
    """List all tenants."""
    return TenantList(await operator.fetch(Tenant, LIST_TENANTS))


class NewProject(Request):
    """A project to create."""

    # A field called `project` would have to name an existing project.
    name: Annotated[Id, doc("The new project.", metavar="PROJECT")] = field(name="project")


# The feed is created now, because ingest can skip a locked row but must wait for a row that is being inserted.
INSERT_PROJECT: LiteralString = """
WITH created AS (
    INSERT INTO projects (tenant, project) VALUES (%(tenant)s, %(name)s) ON CONFLICT DO NOTHING
    RETURNING tenant, project
)
INSERT INTO feeds (tenant, project, head) SELECT tenant, project, 0 FROM created
"""


@operation("POST", command="project create TENANT PROJECT", show="project {project} of tenant {tenant} created")
async def create_project(operator: Operator, request: NewProject) -> None:
    """Create a project. A tenant can have 1,000."""
    await operator.execute(LOCK_TENANT)  # Keeps the count exact.
    if not await operator.execute(INSERT_PROJECT, request):
        raise AdminError(
            Reason.CONFLICT, f"tenant {operator.tenant!r} has a project {request.name!r} already: choose another name"
        )
    if await operator.execute("SELECT FROM projects WHERE tenant = %(tenant)s") > MAX_PROJECTS:
        raise AdminError(Reason.CONFLICT, f"tenant {operator.tenant!r} has {MAX_PROJECTS} projects: use another tenant")
    await operator.audit("project.create", request.name)


class Project(Result):
    """A project. Its devices are silent after `silenceMinutes` without a request, or never if that is null."""

    project: str
    created_at_ms: int
    silence_minutes: int | None


class ProjectList(Result):
    """Projects, ordered by name."""

    items: list[Project]


LIST_PROJECTS: LiteralString = """
SELECT project, created_at, extract(epoch FROM max_silence)::int / 60 AS silence_minutes FROM projects
WHERE tenant = %(tenant)s AND (%(allowed_projects)s::text[] IS NULL OR project = ANY(%(allowed_projects)s))
ORDER BY project
"""


@operation("GET", "/v1/admin/projects", checks_projects=True, command="project list TENANT")
async def list_projects(operator: Operator, _: Request) -> ProjectList:
    """List projects."""
    return ProjectList(await operator.fetch(Project, LIST_PROJECTS))


MAX_LOGIN_BYTES: Final = 63
"""PostgreSQL's limit for a role name."""


def _check_login(login: str) -> None:
    if not login.isprintable() or not 1 <= len(login.encode()) <= MAX_LOGIN_BYTES:
        raise ValueError(f"expected 1 to {MAX_LOGIN_BYTES} printable bytes")


class LoginName(Request):
    """A database login."""

    login: Annotated[str, doc("A database role that is a member of the enqueue role.", check=_check_login)]


class NewLogin(LoginName):
    """A login to allow."""

    projects: ProjectIds


class Login(Result):
    """A login and the projects for which it may insert intents. It is void if its role was dropped or renamed."""

    login: str
    projects: list[str]
    state: Literal["valid", "void"]


class LoginList(Result):
    """Logins, ordered by name."""

    items: list[Login]


LIST_LOGINS: LiteralString = """
SELECT login, projects, CASE WHEN login = pg_get_userbyid(role) THEN 'valid' ELSE 'void' END AS state
FROM enqueue_logins WHERE tenant = %(tenant)s ORDER BY login
"""
FIND_LOGIN: LiteralString = "SELECT FROM enqueue_logins WHERE tenant = %(tenant)s AND login = %(login)s"
DELETE_LOGIN: LiteralString = "DELETE FROM enqueue_logins WHERE tenant = %(tenant)s AND login = %(login)s"
OTHER_TENANTS: LiteralString = """
SELECT tenant FROM enqueue_logins WHERE login = %s AND login = pg_get_userbyid(role) AND tenant <> %s ORDER BY tenant
"""
# Membership counts even without inheritance, because the login can use SET ROLE.
FIND_WIDER_PRIVILEGES: LiteralString = """
SELECT 1 FROM pg_roles
WHERE pg_has_role(%(login)s::name, oid, 'MEMBER')
  AND (has_database_privilege(oid, current_database(), 'CREATE') OR EXISTS (
      SELECT FROM unnest(ARRAY['payloads', 'credentials']) AS name
      WHERE has_any_column_privilege(oid, name, 'SELECT, INSERT, UPDATE')
  ))
"""
CAN_INSERT: LiteralString = """
SELECT 1 FROM pg_roles WHERE rolname = %(login)s AND rolcanlogin AND has_any_column_privilege(oid, 'intents', 'INSERT')
"""
INSERT_LOGIN: LiteralString = """
INSERT INTO enqueue_logins (login, tenant, projects, role)
VALUES (%(login)s, %(tenant)s, %(projects)s, to_regrole(quote_ident(%(login)s))) ON CONFLICT DO NOTHING
"""
# The result can name other tenants' logins, so only operations without an HTTP path may show it.
LOCK_HOLDERS: LiteralString = """
SELECT DISTINCT format('session %s of %s', l.pid, pg_get_userbyid(a.usesysid))
FROM pg_locks l JOIN pg_stat_get_activity(NULL) a USING (pid) JOIN pg_database d ON d.oid = l.database
WHERE d.datname = current_database() AND l.relation = 'enqueue_logins'::regclass
  AND l.mode NOT IN ('AccessShareLock', 'SIReadLock')
ORDER BY 1 LIMIT 10
"""


async def _delete_login(operator: Operator, request: LoginName) -> int:
    """Return the number of deleted rows. Raises AdminError if a session keeps the row locked.

    A login keeps the lock of `may_enqueue` if it terminates its session in that function and does not read the error.
    """
    try:
        async with operator.connection.transaction():  # A savepoint, so that a query can follow the error.
            return await operator.execute(DELETE_LOGIN, request)
    except LockNotAvailable, QueryCanceled:
        holders = ", ".join([name async for (name,) in await operator.connection.execute(LOCK_HOLDERS)])
        if not holders:
            raise
        raise AdminError(
            Reason.CONFLICT,
            f"login {request.login!r} is locked, probably by {holders}: retry, and if the lock remains, "
            "run ALTER ROLE with NOLOGIN for the login, and end the session with pg_terminate_backend",
        ) from None


async def _warn_if_unusable(operator: Operator, login: str) -> None:
    if not await operator.execute(CAN_INSERT, login=login):
        operator.warnings.add(
            f"login {login!r} cannot insert intents. Unless you locked it out, give it LOGIN and INHERIT, and then "
            f"grant it the role {operator.settings.role_prefix}_enqueue. Allowing a group does not allow its members"
        )


def _show_login(login: Document) -> str:
    return f"login {login['login']} may insert intents for {', '.join(login['projects'])} of tenant {login['tenant']}"


@operation("POST", command="login allow TENANT LOGIN", show=_show_login)
async def allow_login(operator: Operator, request: NewLogin) -> Login:
    """Allow a login to insert intents. These projects replace its earlier ones in the tenant."""
    if not await operator.execute("SELECT 1 FROM pg_roles WHERE rolname = %(login)s", request):
        raise AdminError(Reason.NOT_FOUND, f"the database has no role {request.login!r}: create it first")
    cursor = await operator.connection.execute(OTHER_TENANTS, [request.login, operator.tenant])
    if others := ", ".join([tenant async for (tenant,) in cursor]):
        operator.warnings.add(f"login {request.login!r} may also insert intents for other tenants ({others})")
    await _warn_if_unusable(operator, request.login)
    if await operator.execute(FIND_WIDER_PRIVILEGES, request):
        operator.warnings.add(
            f"login {request.login!r} is not confined to these projects, because it can create schemas or use "
            "postseal's tables: revoke those privileges, or use another login"
        )
    projects = sorted(set(request.projects))
    await _delete_login(operator, request)
    if not await operator.execute(INSERT_LOGIN, request, projects=projects):
        raise AdminError(Reason.CONFLICT, f"login {request.login!r} was changed concurrently: check it, then retry")
    await operator.audit("login.allow", login=request.login, projects=projects)
    return Login(request.login, projects, "valid")


@operation("GET", command="login list TENANT")
async def list_logins(operator: Operator, _: Request) -> LoginList:
    """List the logins that may insert intents."""
    logins = await operator.fetch(Login, LIST_LOGINS)
    if any(each.state == "void" for each in logins):
        operator.warnings.add(
            "a void login cannot insert intents, because its role was dropped, renamed, or missing in a restore: "
            "run `postseal login disallow`, or create the role and run `postseal login allow`"
        )
    for each in logins:
        if each.state == "valid":
            await _warn_if_unusable(operator, each.login)
    return LoginList(logins)


@operation(
    "POST", command="login disallow TENANT LOGIN", show="login {login} may no longer insert intents for tenant {tenant}"
)
async def disallow_login(operator: Operator, request: LoginName) -> None:
    """Stop a login from inserting intents. Its existing intents are still sent."""
    while not await _delete_login(operator, request):  # A concurrent `login allow` replaces the row.
        if not await operator.execute(FIND_LOGIN, request):
            problem = f"tenant {operator.tenant!r} allows no such login"
            raise AdminError(Reason.NOT_FOUND, f"{problem}: see `postseal login list`")
    await operator.audit("login.disallow", login=request.login)
    operator.warnings.add(
        "the login's open transactions can still commit earlier intents: to stop them, "
        "run ALTER ROLE with NOLOGIN, and end the login's sessions with pg_terminate_backend. "
        "Its stored intents are still sent: see `postseal intent list`"
    )
