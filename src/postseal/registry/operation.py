"""Administrative operations, each defined once for the HTTP API and the command line.

    @operation("POST", "/v1/admin/holds", command="hold place TENANT HOLD", status=201)
    async def place_hold(operator: Operator, request: NewHold) -> ChangedHold: ...

Calling an operation validates the request, starts a transaction, authorises the operator and runs the function.
Projects that the request names in `project` or `projects` must be the operator's. A request that names none needs an
operator of all the tenant's projects, unless the operation declares `checks_projects`.
"""

import hashlib
import json
import re
import time
from collections.abc import Awaitable, Callable, Collection, Generator, Mapping, Sequence
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cached_property
from importlib import import_module
from inspect import getdoc
from typing import Any, Concatenate, Final, Literal, LiteralString
from uuid import UUID

import msgspec
from msgspec import Struct
from psycopg import AsyncCursor

from postseal.correlation import new_correlation_id
from postseal.database.access import WriteGate
from postseal.database.pool import Connection, Database
from postseal.database.transaction import PLAN_EACH_TIME
from postseal.errors import (
    PARTLY_DONE,
    AdminError,
    DatabaseBusy,
    Reason,
    Refused,
    TenantFenced,
    Unavailable,
)
from postseal.limits import pause_if_busy, share_of
from postseal.registry import OPERATION_MODULES
from postseal.registry.fields import (
    MAX_LISTED_PROJECTS,
    Field,
    Request,
    broken_rule,
    fields_of,
    from_milliseconds,
    milliseconds,
)
from postseal.settings import Settings
from postseal.wire.envelope import decode_json
from postseal.wire.payload import describe_excess

ROWS_PER_PERMIT: Final = 10
DEFAULT_LIMIT: Final = 100
ROWS_PER_STEP: Final = 1000
MAX_BUSY_PROJECTS: Final = 5  # With a locked table, a bulk change would otherwise wait once for every project.
NONCE_LIFETIME: Final = timedelta(hours=12)
TENANT_SKIPPED: Final = "tenant {!r} was skipped because it is not active here: see `postseal tenant list`"
PROJECTS_SKIPPED: Final = "the credential lacks some projects, which were skipped: use a credential for all projects"


class CredentialEnded(Refused):
    """The operator's credential expired or was revoked during an operation."""

    def __init__(self) -> None:
        super().__init__(Reason.UNAUTHENTICATED, "the credential has just expired or was revoked: use a valid one")


TENANT_PARAMETER: Final = "expectedTenant"  # Repeats TENANT_HEADER in the query, because a proxy may remove either.
TENANT_HEADER: Final = "Postseal-Tenant"
"""Names the tenant that an HTTP client intends to act on, so that a mixed-up credential changes nothing."""

INSERT_EVENT: LiteralString = """
INSERT INTO audit_events (tenant, project, account, device, action, outcome, detail, correlation_id)
VALUES (%s, %s, %s, %s, %s, 'done', %s::jsonb, %s)
"""
INSERT_EVENTS: LiteralString = """
INSERT INTO audit_events (tenant, project, account, action, outcome, detail, correlation_id)
SELECT %s, event ->> 0, %s, %s, 'done', event -> 1, %s FROM jsonb_array_elements(%s::jsonb) AS event
"""
INSERT_PLATFORM_EVENT: LiteralString = """
INSERT INTO platform_audit_events (account, action, detail, correlation_id) VALUES (%s, %s, %s::jsonb, %s)
"""

# A transaction that has written anything ends by locking its credential, so it cannot commit after a revocation.
# The lock is exclusive, because new share locks overtake a waiting UPDATE and could delay a revocation forever.
# The credentials of a custom verifier have no row.
LOCK_CREDENTIAL: LiteralString = """
SELECT revoked_at IS NULL AND clock_timestamp() < expires_at FROM credentials
WHERE credential_id = %s AND tenant = %s AND pg_current_xact_id_if_assigned() IS NOT NULL
FOR NO KEY UPDATE
"""

# Each change also deletes a few of its tenant's expired nonces, so the table needs no sweep.
USE_NONCE: LiteralString = """
WITH expired AS (
    DELETE FROM nonces WHERE tenant = %(tenant)s AND digest = ANY (ARRAY(
        SELECT digest FROM nonces WHERE tenant = %(tenant)s AND used_at < now() - %(lifetime)s
        ORDER BY used_at LIMIT 10 FOR UPDATE SKIP LOCKED))
)
INSERT INTO nonces (tenant, digest) VALUES (%(tenant)s, %(digest)s) ON CONFLICT DO NOTHING
"""


class Repeated(Refused):
    """The operator has used the nonce before. Browsers and some proxies repeat a POST if its response is lost."""

    def __init__(self) -> None:
        problem = "this request was already submitted, perhaps by a browser or a proxy"
        super().__init__(Reason.CONFLICT, f"{problem}. It may have failed: check whether the change was made")


async def record_event(
    connection: Connection,
    *,
    tenant: str | None,
    account: str,
    action: str,
    detail: Mapping[str, Any],
    project: str | None = None,
    device: str | None = None,
) -> None:
    """Write an audit event to a tenant's log, or without a tenant to the platform's.

    `account` and `device` say who acted. `detail` must not contain secrets.
    """
    event = (action, json.dumps(detail), UUID(bytes=new_correlation_id()))
    if tenant is None:
        await connection.execute(INSERT_PLATFORM_EVENT, (account, *event))
    else:
        await connection.execute(INSERT_EVENT, (tenant, project, account, device, *event))


class Operator:
    """Who runs an operation, what they may access, and the transaction that they are in.

    Over HTTP, `tenant` and `projects` come from the credential. A local operator has direct access to the database:
    `projects` is None, and `tenant` is None for commands that cover all tenants.
    """

    def __init__(
        self,
        database: Database,
        settings: Settings,
        account: str,
        tenant: str | None = None,
        projects: Collection[str] | None = None,
        *,
        delivery_database: Database | None = None,
        sender: Any = None,
        outbox: Any = None,
        access: Any = None,
        gate: WriteGate | None = None,
    ) -> None:
        self.database = database
        self.settings = settings
        self.account = account
        self.tenant_filter = tenant
        self.projects = None if projects is None else frozenset(projects)
        self.delivery_database = delivery_database
        """The pool of the delivery role, for operations that declare `sends`."""
        self.sender = sender
        """The service's shared push sender. A command has none."""
        self.outbox = outbox
        """The outbox, for operations that declare `sends`."""
        self.access = access
        """The service's logins for the other database roles. A command has none."""
        self.gate = gate or WriteGate()
        """The gate, which knows the free space on the embedded database's disk."""
        self.stops_on_full_disk = False
        """Whether the running operation checks the disk before each transaction."""
        self.on_transaction: Callable[[float], None] = lambda _duration_s: None
        """Receives the duration of each transaction's work, even if it failed."""
        self.charge: Callable[[float], None] = lambda _permits: None
        """Charges the caller's rate limit. Call it before the commit, because the caller may disconnect at any time."""
        self.charge_copies: Callable[[int, int], Callable[[], None]] = lambda _copies, _bytes: lambda: None
        """Charges the caller for a broadcast. See `Authenticator.charge_copies`."""
        self.require_no_debt: Callable[[], None] = lambda: None
        """Raises RateLimited if the caller's other calls have overdrawn its permits while this call waited."""
        self.credential_id = ""
        """The credential that must still be valid when a change commits."""
        self.operation_name = ""
        """The running operation. Readiness counts failures by this name, because a step's name is not unique."""
        self.audited: list[str] = []
        """The actions that the current transaction has written to the audit log."""
        self.warnings: set[str] = set()
        """Messages for the operator after a success. The admin API sends each in a `Postseal-Warning` header."""
        self.busy_projects: set[str] = set()
        """The projects in which the running operation has timed out, as `tenant/project`."""
        self._connection: Connection | None = None

    @property
    def is_local(self) -> bool:
        """Whether the operator has direct access to the database, not a credential."""
        return self.projects is None

    @property
    def tenant(self) -> str:
        """The tenant. Operations that can cover all tenants use `tenant_filter`."""
        if self.tenant_filter is None:
            raise AdminError(Reason.REQUEST_INVALID, "this operation needs a tenant")
        return self.tenant_filter

    @property
    def credential_uuid(self) -> UUID | None:
        """`credential_id` as a key of `credentials`."""
        try:
            return UUID(self.credential_id)
        except ValueError:  # A local operator, a console link or a custom verifier.
            return None

    @property
    def connection(self) -> Connection:
        """The connection of the current transaction."""
        if self._connection is None:
            raise RuntimeError("no transaction is open: use Operator.transact")
        return self._connection

    def for_tenant(self, tenant: str) -> Operator:
        """Narrow an operator of all tenants to one, in the same transaction."""
        if self.tenant_filter not in (None, tenant):
            raise out_of_scope()
        narrowed = copy(self)
        narrowed.tenant_filter = tenant
        return narrowed

    def has_timed_out(self, tenant: str, project: str) -> bool:
        """Whether the running operation has found the project busy. Another attempt would probably wait again."""
        return f"{tenant}/{project}" in self.busy_projects

    @contextmanager
    def skip_if_blocked(self, tenant: str, project: str) -> Generator[None]:
        """Let a bulk change go on to the other projects if this project is busy or its tenant is fenced.

        A timeout fails the operation at its end. TenantFenced becomes a warning if the operator covers all tenants.
        """
        try:
            yield
        except DatabaseBusy:
            self.busy_projects.add(f"{tenant}/{project}")
            if len(self.busy_projects) == MAX_BUSY_PROJECTS:
                problem = _describe_timeouts(self.busy_projects)
                raise DatabaseBusy(f"{problem}, so any remaining projects were not tried") from None
        except TenantFenced:
            if self.tenant_filter is not None:
                raise
            self.warnings.add(TENANT_SKIPPED.format(tenant))

    async def find_fenced(self) -> list[str]:
        """Return the tenants that an operation on all tenants skips. Warn of each that can become active here."""
        if self.tenant_filter is not None:
            return []
        paused = await self.fetch(str, "SELECT tenant FROM fences WHERE state NOT IN ('moved', 'deleted')")
        self.warnings.update(map(TENANT_SKIPPED.format, paused))
        return await self.fetch(str, "SELECT tenant FROM fences")

    async def transact[**P, T](
        self, step: Callable[Concatenate[Operator, P], Awaitable[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run `step(operator, ...)` in the current transaction, or else in a new one.

        Raises Unavailable, and Refused `unauthenticated` if the credential has ended before a change could commit.
        """
        if self._connection is not None:
            return await step(self, *args, **kwargs)
        self._require_space()

        async def work(connection: Connection) -> T:
            operator = copy(self)
            operator._connection = connection  # noqa: SLF001 - a copy of self
            operator.audited = []
            began_s = time.monotonic()
            try:
                await connection.execute(f"SELECT {PLAN_EACH_TIME}")
                result = await step(operator, *args, **kwargs)
                await operator.lock_credential()
                return result
            finally:
                self.on_transaction(time.monotonic() - began_s)

        kind = f"{self.operation_name}:{step.__name__}"
        return await self.database.transact(work, tenant=self.tenant_filter, kind=kind)

    def _require_space(self) -> None:
        if self.stops_on_full_disk:
            # `is_local` would include a console session of all tenants, which runs in the service.
            self.gate.require_floor(may_use_reserve=self.access is None)

    async def use_nonce(self, nonce: str) -> None:
        """Record a nonce in the current transaction. Raises Repeated if the credential has used it."""
        digest = hashlib.sha256(f"{self.credential_id} {nonce}".encode()).digest()
        values = {"tenant": self.tenant_filter or "", "digest": digest, "lifetime": NONCE_LIFETIME}
        if not (await self.connection.execute(USE_NONCE, values)).rowcount:
            raise Repeated

    async def require_credential(self) -> None:
        """Raise like `transact` if the credential has ended or the disk is full.

        Call this before each step that does not use `transact`.
        """
        self._require_space()
        if self.credential_uuid:  # LOCK_CREDENTIAL checks only transactions that have a transaction id.
            await self.transact(lambda step: step.execute("SELECT pg_current_xact_id()"))

    async def lock_credential(self) -> None:
        """Lock and check the credential.

        Call this before appending to a feed. Otherwise the feed stays locked during the wait, which blocks ingest.
        """
        if self.credential_uuid is None:
            return
        cursor = await self.connection.execute(LOCK_CREDENTIAL, (self.credential_uuid, self.tenant_filter))
        if await cursor.fetchone() == (False,):
            raise CredentialEnded

    async def execute(self, query: LiteralString, request: Request | None = None, /, **values: Any) -> int:
        """Run a statement and return its row count.

        The named parameters are the request's fields (`since_ms` also as the timestamp `since`), `values`, `tenant`
        and `allowed_projects`. The last two are NULL if the operator is not restricted.
        """
        return (await self.connection.execute(query, self._parameters(request, values))).rowcount

    async def fetch[Row: Struct | str | float](
        self, row_type: type[Row], query: LiteralString, request: Request | None = None, /, **values: Any
    ) -> list[Row]:
        """Run a query like `execute` and decode its rows by column name. A timestamp `x` fills the field `x_ms`.

        For a query of one column, `row_type` can also be `str`, `int` or `float`.
        """
        cursor = await self.connection.execute(query, self._parameters(request, values))
        return await decode_rows(cursor, row_type, self.tenant_filter)

    def _parameters(self, request: Request | None, values: dict[str, Any]) -> dict[str, Any]:
        fields = {} if request is None else msgspec.structs.asdict(request)
        times = {name[:-3]: from_milliseconds(value) for name, value in fields.items() if name.endswith("_ms")}
        allowed = None if self.projects is None else sorted(self.projects)
        return fields | times | values | {"tenant": self.tenant_filter, "allowed_projects": allowed}

    async def audit(self, action: str, /, project: str | None = None, **detail: Any) -> None:
        """Write an audit event in the current transaction. `detail` must not contain secrets."""
        tenant, account, detail = self.tenant_filter, self.account, self._name_credential(detail)
        await record_event(
            self.connection, tenant=tenant, project=project, account=account, action=action, detail=detail
        )
        self.audited.append(action)

    async def audit_each(self, action: str, events: Sequence[tuple[str, Mapping[str, Any]]]) -> None:
        """Like `audit`, for pairs of project and detail. The events share one statement and one correlation id."""
        events = [(project, self._name_credential(detail)) for project, detail in events]
        values = (self.tenant, self.account, action, UUID(bytes=new_correlation_id()), json.dumps(events))
        await self.connection.execute(INSERT_EVENTS, values)
        self.audited.append(action)

    def _name_credential(self, detail: Mapping[str, Any]) -> dict[str, Any]:
        """Add the acting credential to an audit event's detail, because several credentials can share an account."""
        return {**detail, "byCredential": self.credential_id} if self.credential_uuid else dict(detail)

    async def covers_tenant(self) -> bool:
        """Whether the operator has every project of the tenant."""
        return self.is_local or not await self.execute(
            "SELECT 1 FROM projects WHERE tenant = %(tenant)s AND project <> ALL(%(allowed_projects)s) LIMIT 1"
        )

    def limit_rows(self, limit: int) -> int:
        """Lower the limit of a page whose rows can each name all of the operator's projects."""
        return min(limit, MAX_LISTED_PROJECTS // len(self.projects)) if self.projects else limit

    def require_any(self, projects: Collection[str]) -> None:
        """Authorise reading an object that belongs to `projects`. Raises `not_found` if the operator has none."""
        if self.projects is not None and self.projects.isdisjoint(projects):
            raise out_of_scope()

    def require_all(self, projects: Collection[str]) -> None:
        """Authorise changing an object of `projects`. Like `require_any`, but lacking some raises `role_forbidden`."""
        self.require_any(projects)
        if self.projects is not None and not self.projects.issuperset(projects):
            raise _forbidden()


Document = dict[str, Any]
"""A command's arguments and its result, by their JSON names."""


@dataclass(frozen=True, slots=True)
class Table:
    """Rows for people to read."""

    rows: Sequence[Document]
    columns: Sequence[str]


View = str | Document | Table | list["View"]
"""Output for people: a line, a record, a table, or several of these."""


def check_data_size(request: Request, settings: Settings) -> None:
    """Raise `payload_invalid` if a request has `data` that is too large. Call this before the request is copied."""
    if problem := describe_excess(getattr(request, "data", None), settings.max_payload_bytes):
        raise AdminError(Reason.PAYLOAD_INVALID, problem)


def document_of(value: Struct | None) -> Document:
    """Convert a request or a result to its JSON form."""
    return decode_json(msgspec.json.encode(value)) or {}


def render(template: str | Callable[[Document], View], document: Document) -> View:
    """Apply an operation's `show` or `confirm`."""
    return template.format_map(document) if isinstance(template, str) else template(document)


@dataclass(frozen=True)
class Operation[In: Request, Out: Struct | None]:
    """The definition of an operation. `await definition(operator, request)` runs it."""

    function: Callable[[Operator, In], Awaitable[Out]]
    method: Literal["GET", "POST"]
    """GET reads and POST writes."""
    paths: tuple[str, ...]
    """Fields that no path names form the query or the body. Without a path, only local operators are allowed."""
    status: int = 200
    """The HTTP status of a success. It is 204 if the function returns None."""
    errors: Sequence[Reason] = ()
    """Reasons that the function raises, for the OpenAPI document."""
    for_senders: bool = False
    """Senders can also call the operation, at its paths without `/admin`."""
    max_body_bytes: int | None = None
    """Replaces the default limit for the HTTP body: 16 KiB, plus room for lists of names and for `data`."""

    checks_projects: bool = False
    """The function restricts itself to the operator's projects, by `allowed_projects` or `require_all`."""
    affects_tenant: bool = False
    """The operation needs an operator of all projects, although its request names a project."""
    atomic: bool = True
    """If False, the function opens its own transactions with `Operator.transact`."""
    resumable: bool = False
    """A failure can leave the change partly done, and the same request completes it. The error says so."""
    revokes: bool = False
    """The operation locks out a thief. Unlike other resumable operations, it also runs on an almost full disk."""
    counts_matches: bool = False
    """The function counts the rows that a bulk change would affect."""
    may_do_nothing: bool = False
    """If False, an atomic POST that wrote no audit event counts as a bug and is rolled back."""
    changes_state: bool = True
    """If False, a POST is safe to repeat, so its command never reports an unknown outcome."""
    sends: bool = False
    """The function needs `Operator.delivery_database` or `Operator.outbox`."""
    calls_receiver: bool = False
    """The function sends a request to a receiver. Its command refuses `--url`, which could mean that receiver."""

    command: str = ""
    """The usage, such as `credential revoke TENANT ID` or `hold list [TENANT]`. All other fields become options.

    Operations can share a command if their arguments or a flag tell them apart: `credential revoke TENANT --all`.
    If the last argument ends in `...`, the command runs the operation for each of its values, until one fails.
    """
    show: str | Callable[[Document], View] | None = None
    """A format string or a function for the text output. The default is a table of `items`, or else a record."""
    columns: Sequence[str] = ()
    """The columns of the default table, if not all."""
    paged: bool = False
    """The command has `--after` and `--limit`. Otherwise it follows `next` to the end of the list."""
    confirm: str | Callable[[Document], str] | None = None
    """The question that the command asks unless it gets `--yes`. `{scope}` names its projects and tenants."""
    preview: Operation[Any, Any] | None = None
    """A GET whose result `confirm` can use. If the result has a `count` of 0, the command changes nothing.

    After a yes, the result's `untilMs` is copied to the request, and the matches are counted again. See `ask`.
    """
    progress: Operation[Any, Any] | None = None
    """A GET that `--wait` repeats until its result is `done`. That result is then added to the output."""
    failure: Callable[[Document], str | None] | None = None
    """Returns an error message if the result should make the command fail."""

    @property
    def description(self) -> str:
        """The function's docstring."""
        return getdoc(self.function) or ""

    @property
    def request_type(self) -> type[In]:
        """The type of the function's second parameter."""
        return self.function.__annotations__[self.function.__code__.co_varnames[1]]

    @property
    def result_type(self) -> type[Struct] | None:
        """The function's return type."""
        return self.function.__annotations__["return"]

    @cached_property
    def fields(self) -> dict[str, Field]:
        """The request's fields, by name."""
        return fields_of(self.request_type)

    @cached_property
    def path_fields(self) -> set[str]:
        """The fields that any of the paths names."""
        return {name for path in self.paths for name in path_parameters(path)}

    @property
    def needs_all_projects(self) -> bool:
        """Whether every request needs an operator of all the tenant's projects."""
        return self.affects_tenant or not (self.checks_projects or self.fields.keys() & {"project", "projects"})

    @property
    def is_bulk(self) -> bool:
        """Whether a request without a project changes or counts the matches in all of the operator's projects."""
        return "project" in self.fields and (self.resumable or self.counts_matches)

    def request_from(self, other: Request) -> In:
        """Build a request from the fields that it shares with another operation's request."""
        return self.request_type(**{name: getattr(other, name) for name in self.fields if hasattr(other, name)})

    def ask(self, document: Document, confirmed: int | None, seen_ms: int, *, is_local: bool) -> tuple[str, int | None]:
        """Return the question for the arguments and their preview, and the number of matches that a yes covers.

        None covers any number. The question is empty if an earlier yes, for `confirmed` matches, is sufficient.
        That yes covers no match newer than `seen_ms`, because new rows can take the place of the counted ones.
        """
        projects, tenants = ("all projects", "all tenants") if is_local else ("all your projects", "your tenant")
        if project := document.get("project"):
            projects = f"project {project}"
        if tenant := document.get("tenant"):
            tenants = f"tenant {tenant}"
        filters = [f"{name} {document[name]}" for name in ("destination", "code", "delivery") if document.get(name)]
        scope = f"{projects} of {tenants}" + (f", with {' and '.join(filters)}" if filters else "")
        question = str(render(self.confirm or "", document | {"scope": scope}))
        count = document.get("count")
        if confirmed is None:
            return question, count
        if (count or 0) <= confirmed and (document.get("newestAtMs") or 0) <= seen_ms:
            return "", None
        # The second question sets no limit, because a busy sender would otherwise make the questions endless.
        return f"New matches have arrived. This answer also covers any further matches. {question}", None

    def validate(self, request: In) -> In:
        """Check the constraints of all fields. Raises `request_invalid`, which never repeats a value."""
        try:
            request = decode_json(msgspec.json.encode(request), self.request_type)
        except msgspec.ValidationError as error:
            raise AdminError(Reason.REQUEST_INVALID, broken_rule(error, self.request_type)) from None
        except RecursionError:
            raise AdminError(Reason.REQUEST_INVALID, "the request is nested too deep") from None
        for field in self.fields.values():
            if field.check and (value := getattr(request, field.name)) is not None:
                try:
                    field.check(value)
                except ValueError as error:
                    raise AdminError(Reason.REQUEST_INVALID, f"{field.json_name}: {error}") from None
        return request

    async def __call__(self, operator: Operator, request: In, nonce: str = "") -> Out:
        """Validate, authorise and run. Raises AdminError, Refused and Unavailable.

        The operation's first transaction records `nonce`, so the operation runs at most once for each nonce.
        """
        check_data_size(request, operator.settings)
        request = self.validate(request)
        operator = copy(operator)
        operator.operation_name = f"{self.function.__module__}.{self.function.__name__}"
        if not self.atomic:
            operator.stops_on_full_disk = self.resumable and not self.revokes
            await operator.transact(self._begin, request, nonce)
            # The request now holds no connection, so the tenant's limit on connections does not slow it down.
            if operator.tenant_filter:
                await share_of(operator.tenant_filter).wait_for_turn()
            operator.busy_projects = set()
            try:
                result = await self.function(operator, request)
                if operator.busy_projects:
                    problem = _describe_timeouts(operator.busy_projects)
                    # A warning reports other unfinished work, such as a skipped tenant.
                    if operator.warnings:
                        problem += ". Other projects may be unfinished too"
                    elif not getattr(request, "project", None):
                        problem += ". The other projects are done. Repeat the change for the named projects"
                    raise DatabaseBusy(problem)
            except Unavailable as error:
                if self.resumable:
                    error.add_note(PARTLY_DONE)
                raise
            except CredentialEnded as error:
                if self.resumable:
                    raise Refused(error.reason, f"{error.detail}. {PARTLY_DONE}") from None
                raise
            return result

        async def run(operator: Operator) -> Out:
            await self._begin(operator, request, nonce)
            await pause_if_busy(operator.tenant_filter)
            before = len(operator.audited)
            result = await self.function(operator, request)
            if self.method == "POST" and not self.may_do_nothing and len(operator.audited) == before:
                raise RuntimeError(f"{self.function.__name__} wrote no audit event")
            return result

        return await operator.transact(run)

    async def _begin(self, operator: Operator, request: In, nonce: str) -> None:
        await self._authorise(operator, request)
        if nonce:
            await operator.use_nonce(nonce)

    async def _authorise(self, operator: Operator, request: In) -> None:
        named: set[str] = set(getattr(request, "projects", None) or ())
        if project := getattr(request, "project", None):
            named.add(project)

        if operator.projects is not None:
            if not self.paths:
                raise Refused(Reason.ROLE_FORBIDDEN, "this operation needs direct access to the database")
            if not named <= operator.projects:
                raise out_of_scope()
            is_limited = (named or self.checks_projects) and not self.affects_tenant
            if not (is_limited or await operator.covers_tenant()):
                can_narrow = "project" in self.fields and not self.affects_tenant
                raise _forbidden("name one of its projects, or " if can_narrow else "")
            if self.is_bulk and not named and not await operator.covers_tenant():
                operator.warnings.add(PROJECTS_SKIPPED)
        elif operator.tenant_filter is not None and not await operator.execute(
            "SELECT 1 FROM tenants WHERE tenant = %(tenant)s"
        ):
            raise AdminError(Reason.NOT_FOUND, f"there is no tenant {operator.tenant!r}: see `postseal tenant list`")

        if named:
            query = "SELECT project FROM projects WHERE tenant = %(tenant)s AND project = ANY(%(named)s)"
            if missing := named - set(await operator.fetch(str, query, named=list(named))):
                raise AdminError(
                    Reason.NOT_FOUND,
                    f"tenant {operator.tenant!r} has no project {min(missing)!r}: see `postseal project list`",
                )


AnyOperation = Operation[Any, Any]


def operation[In: Request, Out: Struct | None](
    method: Literal["GET", "POST"], *paths: str, **attributes: Any
) -> Callable[[Callable[[Operator, In], Awaitable[Out]]], Operation[In, Out]]:
    """Turn a function into an `Operation` with these attributes. Its module must be listed in OPERATION_MODULES."""
    return lambda function: Operation(function, method, paths, **attributes)


def load_operations(group: str | None = None) -> list[AnyOperation]:
    """Import and return the operations of a command group, or all operations."""
    found: list[AnyOperation] = []
    for module, groups in OPERATION_MODULES.items():
        if group is None or group in groups:
            members = vars(import_module(module)).values()
            operations: list[AnyOperation] = [each for each in members if isinstance(each, Operation)]
            found += [each for each in operations if each.function.__module__ == module]
    return [each for each in found if group is None or each.command.startswith(f"{group} ")]


def path_parameters(path: str) -> list[str]:
    """Return the names in braces."""
    return re.findall(r"\{(\w+)\}", path)


async def decode_rows[Row: Struct | str | float](
    cursor: AsyncCursor, row_type: type[Row], tenant: str | None = None
) -> list[Row]:
    """Fetch all rows and decode them like `Operator.fetch`. Pauses between parts while `tenant` is busy."""
    if not issubclass(row_type, Struct):
        return [value for (value,) in await cursor.fetchall()]
    columns = [column.name for column in cursor.description or ()]
    names = [name if name in row_type.__struct_fields__ else f"{name}_ms" for name in columns]
    rows: list[Row] = []
    while part := await cursor.fetchmany(ROWS_PER_STEP):
        if rows:
            await pause_if_busy(tenant)
        rows += [row_type(**dict(zip(names, map(_from_sql, row), strict=True))) for row in part]
    return rows


def _from_sql(value: object) -> object:
    if isinstance(value, datetime):
        return milliseconds(value)
    return str(value) if isinstance(value, UUID) else value


def out_of_scope() -> AdminError:
    """Return the error for an object that is missing or belongs to others. A caller must not learn which."""
    detail = "the project or object was not found in the projects of this credential: check its name"
    return AdminError(Reason.NOT_FOUND, detail)


def _describe_timeouts(projects: Collection[str]) -> str:
    return f"a lock (see pg_locks) or a busy database stopped the change in {', '.join(sorted(projects))}"


def _forbidden(alternative: str = "") -> Refused:
    return Refused(
        Reason.ROLE_FORBIDDEN,
        f"the credential lacks some of the projects that this request covers: {alternative}"
        "use a credential that has all of them. To create one, connect directly to the database and run "
        "`postseal credential create TENANT --role operator` with `--project` for each project",
    )
