"""One request of a signed-in operator. Pages get their rights, their time limit and their redaction from here."""

import re
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Annotated, Any, Final, LiteralString, cast
from urllib.parse import urlencode, urlsplit

from msgspec import Meta, Struct, structs

from postseal.console.sessions import Grant
from postseal.database.transaction import SET_PLANS, Connection
from postseal.delivery.sweep import sweep_now
from postseal.errors import Reason, Refused
from postseal.http.responses import status_of
from postseal.registry.audit import EventQuery
from postseal.registry.fields import Request
from postseal.registry.operation import AnyOperation, Operation, Operator, load_operations
from postseal.service.compose import Service

NONE: Final = "-"
"""Stands for no tenant or no project in a path."""
PAGE_ROWS = 50
LIMIT_TIME: LiteralString = "SELECT set_config('statement_timeout', '2s', true)"
# Hashes and signatures count too, because they confirm a guess of a short payload. An event id can be such a hash.
PAYLOAD_FIELDS: Final = {"data", "envelope", "value", "text", "event_id", "event_identity", "signature"}
HIDDEN: Final = "(hidden)"
IDENTITY: Final = re.compile("[0-9a-f]{64}")

NamePrefix = Annotated[str, Meta(pattern=r"^[ -~]*\Z", max_length=63)]


class Page:
    """A template and its variables. A page that reports a refusal also has its reason."""

    def __init__(self, template: str, reason: Reason | None = None, /, **variables: Any) -> None:
        self.template = template
        self.reason = reason
        self.status = status_of(reason) if reason else 200
        self.variables = variables


@cache
def operations() -> dict[str, AnyOperation]:
    """Return the operations by names such as `devices.invite_device`.

    The `console` commands are left out, so that a session cannot extend itself by creating a sign-in link.
    """
    return {
        f"{each.function.__module__.rpartition('.')[2]}.{each.function.__name__}": each
        for each in [*load_operations(), sweep_now]
        if each.command and not each.command.startswith("console ")
    }


def names_tenant(operation: AnyOperation) -> bool:
    """Whether the tenant is a field of the request, as in `tenant create`, instead of the operator's tenant."""
    return any(each.metavar == "TENANT" for each in operation.fields.values())


@dataclass(frozen=True, repr=False)
class Visit:
    """A request for a page of a tenant and a project. Call `authorise` before anything else."""

    service: Service
    grant: Grant
    csrf_token: str
    tenant: str
    project: str
    path: str
    query: Mapping[str, str]
    form: Mapping[str, str] | None
    """None unless the request is a POST."""
    warnings: set[str] = field(default_factory=set[str])
    """Collects the warnings of the operations that have run."""

    @property
    def operator(self) -> Operator:
        """The session's operator. Only a session of all tenants takes its tenant from the path."""
        tenant = self.grant.tenant or (None if self.tenant == NONE else self.tenant)
        operator = self.service.operator(self.grant.account, tenant, self.grant.projects)
        self.service.charge_to(self.grant.caller, operator)
        operator.credential_id = self.grant.credential_id
        operator.warnings = self.warnings
        return operator

    async def authorise(self) -> None:
        """Raise `not_found` unless the tenant and the project exist and are open to the session."""
        query = """
            SELECT FROM projects WHERE tenant = %(tenant)s AND project = %(project)s
            AND (%(allowed_projects)s::text[] IS NULL OR project = ANY (%(allowed_projects)s))
        """
        is_other_tenant = self.grant.tenant is not None and self.tenant not in (NONE, self.grant.tenant)
        if is_other_tenant or not (self.project == NONE or await self.fetch(Request, query)):
            raise Refused(Reason.NOT_FOUND, "this session has no such project: choose another, or sign in again")
        names_only_tenant = self.grant.tenant is None and self.tenant != NONE and self.project == NONE
        if names_only_tenant and not await self.fetch(Request, "SELECT FROM tenants WHERE tenant = %(tenant)s"):
            raise Refused(Reason.NOT_FOUND, "there is no such tenant: choose another")

    def may_run(self, name: str) -> bool:
        """Whether the session may try an operation. The operation itself checks the projects."""
        operation = operations()[name]
        is_reachable = bool(operation.paths) or self.grant.tenant is None
        has_projects = self.grant.has_all_projects or not operation.needs_all_projects
        return is_reachable and has_projects and (operation.method == "GET" or self.grant.may_write)

    def lacks_tenant(self, operation: AnyOperation) -> bool:
        """Whether the operation needs a tenant, and a session of all tenants has not chosen one."""
        needs_tenant = "TENANT" in operation.command.split() and not names_tenant(operation)
        return needs_tenant and self.operator.tenant_filter is None

    def require_tenant(self, operation: AnyOperation) -> None:
        """Raise `request_invalid` if `lacks_tenant`. The operation could otherwise match no rows and still succeed."""
        if self.lacks_tenant(operation):
            raise Refused(Reason.REQUEST_INVALID, "this page needs a tenant: choose a project first")

    async def run[In: Request, Out: Struct | None](
        self, operation: Operation[In, Out], request: In, nonce: str = ""
    ) -> Out:
        """Run an operation and redact its result. Each statement of a read times out after two seconds."""
        self.require_tenant(operation)
        # A match would confirm a guess of the payload.
        if (
            isinstance(request, EventQuery)
            and IDENTITY.fullmatch(request.search or "")
            and not self.grant.may_read_payloads
        ):
            advice = "search for a delivery's id or a correlation id"
            raise Refused(Reason.ROLE_FORBIDDEN, f"a session without payloads cannot search for an identity: {advice}")

        async def read(operator: Operator) -> Out:
            await operator.execute(LIMIT_TIME)
            return await operation(operator, request)

        is_read = operation.method == "GET" and operation.atomic
        result = await (self.operator.transact(read) if is_read else operation(self.operator, request, nonce))
        return self.redact(result)

    async def fetch[Row: Struct | str | float](
        self, row_type: type[Row], query: LiteralString, request: Request | None = None, /, **values: Any
    ) -> list[Row]:
        """Like `Operator.fetch` with the parameter `project`, but on indexes only, within two seconds, and redacted."""

        async def read(operator: Operator) -> list[Row]:
            await operator.execute(f"{LIMIT_TIME}, {SET_PLANS}")
            return await operator.fetch(row_type, query, request, **values, project=self.project)

        return self.redact(await self.operator.transact(read))

    async def read_payloads[T](self, work: Callable[[Connection], Awaitable[T]]) -> T:
        """Run `work` as the ingest role, with the limits and the cost of `fetch`. The result is not redacted."""

        async def read(connection: Connection) -> T:
            began_s = time.monotonic()
            try:
                await connection.execute(f"{LIMIT_TIME}, {SET_PLANS}")
                return await work(connection)
            finally:
                self.service.authenticator.charge_time(self.grant.caller, time.monotonic() - began_s)

        return await self.service.reads.transact(read, tenant=self.operator.tenant, kind=work.__qualname__)

    def redact[T](self, value: T, name: str = "") -> T:
        """Remove payloads unless the session may read them. A URL keeps only its host, as it can contain a token."""
        if self.grant.may_read_payloads or value is None:
            return value
        redacted: Any = value
        if name in PAYLOAD_FIELDS:
            redacted = HIDDEN
        elif name == "url":
            url = urlsplit(str(value))
            redacted = f"{url.scheme}://{url.hostname}/…"
        elif isinstance(value, Struct):
            fields = structs.asdict(value).items()
            redacted = structs.replace(value, **{key: self.redact(each, key) for key, each in fields})
        elif isinstance(value, list):
            redacted = [self.redact(each) for each in cast("list[Any]", value)]
        return redacted

    def url(self, page: str, /, **parameters: object) -> str:
        """Link to a page of this project."""
        return _with_query(f"/{self.tenant}/{self.project}/{page}", parameters)

    def here(self, **changes: object) -> str:
        """Link to the start of this list with some parameters changed. None removes a parameter."""
        return _with_query(self.path, {**self.query, "before": None, "after": None, **changes})


def _with_query(path: str, parameters: Mapping[str, object]) -> str:
    # An empty value is kept, because it overrides a form's default, such as the project.
    query = urlencode({name: value for name, value in parameters.items() if value is not None})
    return f"{path}?{query}" if query else path
