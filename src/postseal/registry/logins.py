"""The database logins that may insert intents, by tenant and project.

The database administrator creates the login itself, as a member of the role `<role prefix>_enqueue`.
"""

from typing import Annotated, Final, LiteralString

from postseal.errors import AdminError
from postseal.outcomes import Reason
from postseal.registry.fields import ProjectIds, Request, Result, doc
from postseal.registry.operation import Document, Operator, operation

MAX_LOGIN_BYTES: Final = 63
"""PostgreSQL's limit for a role name."""


def _check_name(login: str) -> None:
    if not login.isprintable() or not 1 <= len(login.encode()) <= MAX_LOGIN_BYTES:
        raise ValueError(f"expected 1 to {MAX_LOGIN_BYTES} printable bytes")


class LoginName(Request):
    """A database login."""

    login: Annotated[str, doc("A database role that is a member of the enqueue role.", check=_check_name)]


class NewLogin(LoginName):
    """A login to allow."""

    projects: ProjectIds


class Login(Result):
    """A login and the projects for which it may insert intents."""

    login: str
    projects: list[str]


class LoginList(Result):
    """Logins, ordered by name."""

    items: list[Login]


LIST: LiteralString = "SELECT login, projects FROM enqueue_logins WHERE tenant = %(tenant)s ORDER BY login"
DELETE: LiteralString = "DELETE FROM enqueue_logins WHERE tenant = %(tenant)s AND login = %(login)s"
INSERT: LiteralString = """
INSERT INTO enqueue_logins (login, tenant, projects) VALUES (%(login)s, %(tenant)s, %(projects)s)
ON CONFLICT DO NOTHING
"""


def _view(login: Document) -> str:
    return f"login {login['login']} may insert intents for {', '.join(login['projects'])} of tenant {login['tenant']}"


@operation("POST", command="login allow TENANT LOGIN", show=_view)
async def allow_login(operator: Operator, request: NewLogin) -> Login:
    """Allow a login to insert intents. These projects replace its earlier ones in the tenant."""
    projects = sorted(set(request.projects))
    await operator.execute(DELETE, request)
    if not await operator.execute(INSERT, request, projects=projects):
        raise AdminError(Reason.CONFLICT, f"login {request.login!r} was changed concurrently: check it, then retry")
    await operator.audit("login.allow", login=request.login, projects=projects)
    return Login(request.login, projects)


@operation("GET", command="login list TENANT")
async def list_logins(operator: Operator, _: Request) -> LoginList:
    """List the logins that may insert intents."""
    return LoginList(await operator.fetch(Login, LIST))


@operation(
    "POST", command="login disallow TENANT LOGIN", show="login {login} may no longer insert intents for tenant {tenant}"
)
async def disallow_login(operator: Operator, request: LoginName) -> None:
    """Stop a login from inserting intents. Its existing intents are still sent."""
    if not await operator.execute(DELETE, request):
        raise AdminError(
            Reason.NOT_FOUND, f"tenant {operator.tenant!r} allows no such login: see `postseal login list`"
        )
    await operator.audit("login.disallow", login=request.login)
