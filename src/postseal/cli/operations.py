"""Builds commands from operations, and runs them on the database or on a remote service."""

import os
from argparse import ArgumentTypeError
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from time import monotonic, sleep
from typing import Any, Final, NoReturn, get_args, get_type_hints
from uuid import uuid4

import msgspec
import psycopg
from msgspec import inspect

from postseal.cli.command import Session, session_command
from postseal.cli.output import (
    OUTCOME_UNKNOWN,
    TRY_AGAIN,
    can_print,
    confirm,
    database_errors,
    describe_change,
    echo,
    fail,
    output_errors,
    print_json,
    print_record,
    print_table,
    say,
    text,
)
from postseal.cli.parsing import Between, Command, Parameter, UsageError, flag
from postseal.database.access import Access, WriteGate
from postseal.database.pool import Part
from postseal.errors import (
    PARTLY_DONE,
    TENANT_FENCED,
    AdminError,
    PostsealError,
    Reason,
    Refused,
    StartupError,
    Unavailable,
    WritesRefused,
    plain_rule,
)
from postseal.process import explaining_forced_exit, explaining_interruption, run_until_signal
from postseal.registry.fields import Field, Request, SecretResult
from postseal.registry.operation import (
    TENANT_HEADER,
    TENANT_PARAMETER,
    AnyOperation,
    Document,
    Operator,
    Table,
    View,
    document_of,
    load_operations,
    path_parameters,
    render,
)
from postseal.sensitive import mask_secrets
from postseal.wire.envelope import MAX_INTEGER

Runner = Callable[[AnyOperation, Request], Any]
Warn = Callable[[str], None]

POLL_S: Final = 0.25
WENT_BACK: Final = (
    "warning: this database was restored, has failed over, or is an old primary. If a newer primary exists, "
    "repeat this change there. Otherwise run `postseal recover`"
)
TENANT: Final = Field(
    "tenant", "tenant", str, inspect.StrType(), is_required=False, default=None, description="The tenant."
)


@dataclass(frozen=True, slots=True)
class Usage:
    """The command-line syntax of one operation. Its parameters are named like the request's fields."""

    operation: AnyOperation
    arguments: dict[str, Field]
    options: dict[str, Field]
    flags: dict[str, str]
    """Flags that are not fields, with their help texts."""
    required: set[str]

    @classmethod
    def of(cls, operation: AnyOperation) -> Usage:
        """Parse `operation.command`."""
        by_metavar = {_metavar(field): field for field in (TENANT, *operation.fields.values())}
        usage = cls(operation, {}, {}, {}, set())
        for word in operation.command.split()[2:]:
            if word.startswith("--"):
                name = _flag_name(word)
                usage.flags[name] = operation.description
            else:
                field = by_metavar[word.strip("[].")]
                name = field.name
                usage.arguments[name] = field
            if not word.startswith("["):
                usage.required.add(name)
        for name, field in operation.fields.items():
            if name in usage.arguments or (name in ("after", "limit") and not operation.paged):
                continue
            usage.options[name] = field
            if field.null_option:
                usage.flags[_flag_name(field.null_option)] = field.null_help
            elif field.is_required:
                usage.required.add(name)
        return usage

    def accepts(self, given: dict[str, Any]) -> bool:
        """Whether `given` has all required parameters, and no parameter that only another operation takes."""
        return self.required <= given.keys() <= {*self.arguments, *self.options, *self.flags}

    @property
    def repeated(self) -> str | None:
        """The argument that takes several values."""
        return list(self.arguments)[-1] if self.operation.command.endswith("...") else None

    def __str__(self) -> str:
        options = (
            _option(field) if name in self.required else f"[{_option(field)}]" for name, field in self.options.items()
        )
        return " ".join([self.operation.command, *options])


def build_commands(group: str) -> list[Command]:
    """Return the commands of a group's operations. Operations with the same command name share one command."""
    usages: dict[str, list[Usage]] = {}
    for operation in load_operations(group):
        usages.setdefault(operation.command.split()[1], []).append(Usage.of(operation))
    return [_build_command(f"{group} {name}", each) for name, each in usages.items()]


def _build_command(command_name: str, usages: Sequence[Usage]) -> Command:
    def callback(
        session: Session,
        *,
        service_url: str | None = None,
        either_url: str | None = None,
        credential_file: Path | None = None,
        yes: bool = False,
        wait_s: int | None = None,
        **parameters: Any,
    ) -> None:
        given = {name: value for name, value in parameters.items() if value not in (None, [])}
        named = given if either_url is None else given | {"url": either_url}
        usage = next((usage for usage in usages if usage.accepts(named)), None)
        if usage is None:
            raise UsageError("use " + " or ".join(f"`{usage}`" for usage in usages))
        operation = usage.operation
        if either_url is not None:
            service_url, given["url"] = _assign_url(usage, given, service_url, either_url)
        calls = [given | {name: value} for value in given[name]] if (name := usage.repeated) else [given]
        if name and len(calls) > 1:
            _check_each(usage.arguments[name], given[name])
        requests = [_request(usage, each) for each in calls]
        is_refused, is_local = False, service_url is None
        with _runner(session, operation, given.get("tenant"), service_url, credential_file) as run:
            for done, (each, request) in enumerate(zip(calls, requests, strict=True)):
                say_stop = partial(_say_stop, given[name][done:] if name else [])
                warn = cache(say)  # Previews and pages repeat their warnings.
                try:
                    with explaining_forced_exit(say_stop):
                        _call(
                            session, usage, each, request, partial(run, warn), yes=yes, wait_s=wait_s, is_local=is_local
                        )
                except (PostsealError, SystemExit, KeyboardInterrupt) as error:
                    if name and len(calls) > 1 and isinstance(error, Refused):
                        say(f"{each[name]}: {error}")
                        is_refused = True
                        continue
                    say_stop()  # An outage or the user's "no" would affect the other names too.
                    raise
        if is_refused:
            raise SystemExit(1)

    variants = (f"{usage.operation.command}: {usage.operation.description}" for usage in usages[1:])
    callback.__doc__ = "\n\n".join([usages[0].operation.description, *variants])
    return session_command(command_name, *_parameters(usages))(callback)


def _check_each(field: Field, values: Sequence[str]) -> None:
    """Name a malformed value among several. The operation's own validation never repeats a value."""
    for value in values:
        try:
            msgspec.convert(value, field.annotation)
        except msgspec.ValidationError as error:
            fail(f"{field.json_name} {mask_secrets(value)!r}: {plain_rule(str(error))}. Nothing was changed")


def _say_stop(names: Sequence[str]) -> None:
    if names[1:]:
        say(f"stopped at {names[0]}; not tried: {' '.join(names[1:])}")


def _call(
    session: Session,
    usage: Usage,
    given: Document,
    request: Request,
    run: Runner,
    *,
    yes: bool,
    wait_s: int | None,
    is_local: bool,
) -> None:
    operation = usage.operation
    # Text output and questions can also use the options.
    inputs = {"tenant": given.get("tenant")} | document_of(request)
    arguments = {
        field.json_name: getattr(request, name) if field.is_text_secret else given[name]
        for name, field in usage.arguments.items()
        if name in given
    }
    with database_errors(TRY_AGAIN):
        confirmed = (
            request if yes or not operation.confirm else _prompt(operation, request, inputs, run, is_local=is_local)
        )
    is_confirmed = confirmed is not None
    request, if_unknown = _prepare_repeat(operation, confirmed or request)
    result: Document = dict.fromkeys(operation.result_type.__struct_encode_fields__ if operation.result_type else (), 0)
    advice, is_waiting, wait_error = if_unknown if is_confirmed else "", False, None

    def explain() -> None:
        if advice:
            say(advice)
        if is_waiting and can_print():
            _report(session, operation, arguments, inputs, result)

    # The block includes the output, because until then the user does not know that the request has committed.
    with explaining_interruption(explain), database_errors(if_unknown or TRY_AGAIN):
        if is_confirmed:
            result = document_of(response := run(operation, request))
            has_secret = isinstance(response, SecretResult) or bool(result.get("secrets"))
            advice = if_unknown and describe_change(document_of(request) | result, has_secret=has_secret)
        if operation.progress and wait_s:
            is_waiting = True
            try:
                result |= _wait_until_done(operation.progress, inputs | result, run, wait_s)
            except PostsealError as error:
                wait_error = error
            is_waiting = False
        with output_errors(advice):
            _report(session, operation, arguments, inputs, result)
        if isinstance(wait_error, Refused) and wait_error.reason is Reason.NOT_FOUND:
            repeat = f"Send it again with --idempotency-key {document_of(request)['idempotencyKey']}"
            fail(f"The service has lost the request, probably in a failover or a restore. {repeat}")
        if wait_error:
            fail(f"{advice}. Only the wait failed: {wait_error}")


def _report(session: Session, operation: AnyOperation, arguments: Document, inputs: Document, result: Document) -> None:
    if session.as_json:
        print_json(arguments | result)
    elif operation.show:
        _print(render(operation.show, inputs | result))
    else:
        _print(Table(result["items"], _columns(operation)) if "items" in result else arguments | result)
    if not session.as_json and result.get("next") is not None:
        is_backward = "before" in operation.fields and inputs.get("after") is None
        _print(f"continue with {'--before' if is_backward else '--after'} {result['next']}")
    if operation.failure and (message := operation.failure(inputs | result)):
        fail(message)


def _parameters(usages: Sequence[Usage]) -> Iterator[Parameter]:
    """Declare the arguments and options of all usages. Defaults are left to the request type."""
    # The parser must not require `--webhook-url`, because `--url` can supply its value.
    required = usages[0].required.intersection(*(usage.required for usage in usages)) - {"url"}
    for name, field in {name: field for usage in usages for name, field in usage.arguments.items()}.items():
        description, attributes = _describe(field)
        if any(name == usage.repeated for usage in usages):
            description += " Name one or more."
            attributes["nargs"] = "+" if name in required else "*"
        elif name not in required:
            attributes["nargs"] = "?"
        yield Parameter(name, description, **attributes)
    options = {name: field for usage in usages for name, field in usage.options.items()}
    for name, field in options.items():
        description, attributes = _describe(field)
        option, _, opposite = _option(field).partition("/")
        yield Parameter(option, description, dest=name, required=name in required, **attributes)
        if opposite:
            yield Parameter(opposite, f"The opposite of {option}.", dest=name, action="store_false", default=None)
    for name, description in {name: each for usage in usages for name, each in usage.flags.items()}.items():
        yield flag(f"--{name.replace('_', '-')}", description, default=None, required=name in required)
    if any(usage.operation.confirm for usage in usages):
        yield flag("--yes", "Do not ask for confirmation.")
    if any(usage.operation.progress for usage in usages):
        yield Parameter(
            "--wait", "Wait for the result.", dest="wait_s", metavar="SECONDS", type=Between(1, MAX_INTEGER)
        )
    if any(usage.operation.paths for usage in usages):
        yield from _remote_parameters(usages[0].operation, has_url_field="url" in options)


def _remote_parameters(operation: AnyOperation, *, has_url_field: bool) -> Iterator[Parameter]:
    """Declare the options for a remote service. A receiver that is taken for it would get the operator's credential."""
    names = "--service-url"
    if has_url_field:
        description = "Short for --webhook-url. Together with --webhook-url, short for --service-url."
        yield Parameter("--url", description, dest="either_url", metavar="URL")
    elif operation.calls_receiver:
        description = "Not allowed, because it could mean the receiver."
        yield Parameter("--url", description, dest="either_url", metavar="URL", type=_refuse_receiver_url)
    elif {"webhook", "destination"} & set(operation.command.split()):
        description = "Short for --service-url, unless the URL may be a receiver's."
        yield Parameter("--url", description, dest="service_url", metavar="URL", type=_require_service_url)
    else:
        names = "--url --service-url"
    yield Parameter(names, "Use this service, not the database.", dest="service_url", metavar="URL")
    description = "An operator's credential for that service. Default: the variable POSTSEAL_CREDENTIAL."
    yield Parameter("--credential-file", description, metavar="FILE", type=Path)


def _refuse_receiver_url(_url: str) -> NoReturn:
    raise ArgumentTypeError("the test uses the destination's own URL. To name the service, use --service-url")


def _may_be_receiver(url: str) -> bool:
    """POSTSEAL_URL names the user's service. Without it, guess: most receivers have a path, and most services none."""
    if service := os.environ.get("POSTSEAL_URL"):
        return url.rstrip("/") != service.rstrip("/")
    return "/" in url.partition("//")[2].rstrip("/")


def _require_service_url(url: str) -> str:
    if _may_be_receiver(url):
        raise ArgumentTypeError("this URL may be a receiver's. To name the service, use --service-url")
    return url


def _describe(field: Field) -> tuple[str, dict[str, Any]]:
    """Return the description and the attributes of a field's parameter."""
    has_default = not field.is_required and field.default and not field.parse
    description = field.description + (f" Default: {field.default}." if has_default else "")
    named = {"metavar": _metavar(field)}
    match None if field.parse else field.type:
        case inspect.BoolType():
            return description, {"action": "store_true", "default": None}
        case inspect.IntType(ge=lowest, le=highest):
            return description, named | {"type": Between(lowest or 0, MAX_INTEGER if highest is None else highest)}
        case inspect.LiteralType(values=values):
            return description, {"choices": values}
        case inspect.EnumType(cls=enum):
            return description, {"choices": [each.value for each in enum]}
        case inspect.ListType():
            return f"{field.description} Repeat the option for each.", named | {"action": "append"}
        case _:
            return description, named


def _metavar(field: Field) -> str:
    return field.metavar or field.name.upper()


def _option(field: Field) -> str:
    return field.option or "--" + field.name.removesuffix("_ms").replace("_", "-")


def _flag_name(flag: str) -> str:
    return flag.removeprefix("--").replace("-", "_")


def _request(usage: Usage, given: dict[str, Any]) -> Request:
    operation = usage.operation
    values: dict[str, Any] = {}
    for name, field in operation.fields.items():
        if field.null_option:
            if (name in given) == (_flag_name(field.null_option) in given):
                raise UsageError(f"use either {_option(field)} or {field.null_option}")
            values[name] = None
        if name in given:
            parse = field.parse or (field.type.cls if isinstance(field.type, inspect.EnumType) else None)
            try:
                values[name] = parse(given[name]) if parse else given[name]
            except ValueError as error:
                hint = _metavar(field) if name in usage.arguments else _option(field)
                raise UsageError(f"argument {hint}: {error}") from None
    try:
        return operation.validate(operation.request_type(**values))
    except ValueError as error:
        raise UsageError(str(error)) from None


def _assign_url(usage: Usage, given: dict[str, Any], service: str | None, url: str) -> tuple[str | None, str]:
    """Return the URLs of the service and the webhook. `--url` is accepted only if it can mean just one of them."""
    advice = "use --webhook-url for the receiver, or --service-url for the service"
    if "url" not in given:
        if url and url.rstrip("/") == os.environ.get("POSTSEAL_URL", "").rstrip("/"):
            raise UsageError(f"--url equals POSTSEAL_URL: {advice}")
        if service is not None or usage.operation.fields["url"].is_required:
            return service, url
        try:
            _request(usage, given)
        except UsageError:  # The command is incomplete without a webhook.
            return None, url
    elif service is None and not _may_be_receiver(url):
        return url, given["url"]
    raise UsageError(f"--url is ambiguous here: {advice}")


@contextmanager
def _runner(
    session: Session, operation: AnyOperation, tenant: str | None, url: str | None, credential_file: Path | None
) -> Generator[Callable[[Warn, AnyOperation, Request], Any]]:
    """Choose between the database and a remote service."""
    if url is None:
        if credential_file is not None:
            raise UsageError("--credential-file requires --service-url")
        # With a credential set, the user probably meant a remote service. Run locally, the command could change all
        # tenants, or take the service's `--url` for a receiver's URL. POSTSEAL_URL does not select a service.
        is_risky = os.environ.get("POSTSEAL_URL") or (operation.paths and (tenant is None or "url" in operation.fields))
        if operation.method == "POST" and is_risky and os.environ.get("POSTSEAL_CREDENTIAL"):
            remote = "name the service with --service-url, or " if operation.paths else ""
            fail(f"POSTSEAL_CREDENTIAL is set: {remote}unset the variable to use the database")
        yield partial(_run_locally, session, tenant)
    elif operation.paths:
        with closing(RemoteService(url, credential_file, tenant)) as service:
            yield service.run
    else:
        fail(f"`{operation.command}` needs direct access to the database: run it without --url")


def _run_locally(session: Session, tenant: str | None, warn: Warn, operation: AnyOperation, request: Request) -> Any:
    async def run(access: Access) -> Any:
        async with AsyncExitStack() as stack:
            admin = await stack.enter_async_context(session.pool(access, Part.ADMIN))
            gate = WriteGate(access.disk)
            operator = Operator(admin, session.settings, session.account, tenant, gate=gate)
            await gate.refresh(admin)  # This logs a durability problem, which stops only new deliveries.
            if operation.method == "POST":
                from postseal.delivery.failover import has_unrecorded_rollback  # noqa: PLC0415 - reads start faster

                with suppress(psycopg.Error, Unavailable):  # A failure of this check must not prevent a revocation.
                    if await admin.transact(has_unrecorded_rollback, tenant=None):
                        warn(WENT_BACK)
            if operation.sends:
                from postseal.delivery.enqueue import outbox_of  # noqa: PLC0415 - other commands start faster

                delivery = await stack.enter_async_context(session.pool(access, Part.DELIVERY))
                operator.delivery_database = delivery
                operator.outbox = replace(outbox_of(session.settings, delivery), gate=gate)
            pager = Pager(operation, request)
            try:
                while pager.request is not None:
                    pager.add(await operation(operator, pager.request))
            finally:
                if pager.request is None or not operation.atomic:  # A failure does not undo earlier transactions.
                    for warning in sorted(operator.warnings):
                        warn(f"warning: {warning}")
            return pager.result

    may_be_first = operation.command.startswith("tenant create")
    with session.access(migrates=may_be_first, creates=may_be_first) as access:
        # Check only the roles in use. An overload of ingest must not prevent a revocation.
        access.check((Part.ADMIN, Part.DELIVERY) if operation.sends else (Part.ADMIN,), needs_durability=False)
        return run_until_signal(run(access))


def _prepare_repeat(operation: AnyOperation, request: Any) -> tuple[Request, str]:
    """Return the request, and the advice for an unknown outcome. A read needs no advice.

    The command chooses a missing idempotency key itself, so that the user or a proxy can repeat the request with it.
    """
    if operation.method != "POST" or not operation.changes_state:
        return request, ""
    if "idempotency_key" not in operation.fields:
        return request, OUTCOME_UNKNOWN
    key = request.idempotency_key or str(uuid4())
    advice = f"The outcome is unknown: repeat it only with --idempotency-key {key}"
    return msgspec.structs.replace(request, idempotency_key=key), advice


class Pager:
    """Joins the pages of a list, to its end or to `--limit`. Any other result is complete after one request."""

    def __init__(self, operation: AnyOperation, request: Any) -> None:
        self._limit: int | None = request.limit if operation.paged else None
        limit = operation.fields.get("limit")
        if limit and not operation.paged and isinstance(limit.type, inspect.IntType):
            request = msgspec.structs.replace(request, limit=limit.type.le)
        self.request: Any = request
        """The next request, or None when the result is complete."""
        self.result: Any = None

    def add(self, page: Any) -> None:
        """Take the response to `request`."""
        is_backward = hasattr(self.request, "before") and self.request.after is None
        if self.result is not None:
            page.items = page.items + self.result.items if is_backward else self.result.items + page.items
        self.result = page
        if getattr(page, "next", None) is None or len(page.items) == self._limit:
            self.request = None
            return
        cursor = "before" if is_backward else "after"
        if page.next == getattr(self.request, cursor):
            fail("the service returned an earlier page: check whether a proxy changes the query")
        limit = self.request.limit if self._limit is None else self._limit - len(page.items)
        self.request = msgspec.structs.replace(self.request, limit=limit, **{cursor: page.next})


def _prompt(
    operation: AnyOperation, request: Request, inputs: Document, run: Runner, *, is_local: bool
) -> Request | None:
    """Ask the operation's question, and end the command on a no. Return None if there is nothing to change."""
    read, count, seen_ms = operation.preview, None, 0
    while True:
        preview = document_of(run(read, read.request_from(request)) if read else None)
        question, count = operation.ask(inputs | preview, count, seen_ms, is_local=is_local)
        seen_ms = preview.get("newestAtMs") or 0
        if count == 0:
            return None  # Rows that arrive after the count must not be changed without asking.
        if question:
            confirm(question)
        if count is None:
            return request
        if "untilMs" in preview:
            request = msgspec.structs.replace(request, until_ms=preview["untilMs"])


def _wait_until_done(progress: AnyOperation, known: Document, run: Runner, wait_s: int) -> Document:
    request = progress.request_type(**{name: known[field.json_name] for name, field in progress.fields.items()})
    deadline_s = monotonic() + wait_s
    while True:
        try:
            if (state := run(progress, request)).done or monotonic() >= deadline_s:
                return document_of(state)
        except (RemoteUnavailable, Unavailable, StartupError) as error:  # Each local poll connects again.
            pause_s = 0 if isinstance(error, StartupError) else error.retry_after_s
            if monotonic() + pause_s >= deadline_s:
                raise
            sleep(pause_s)
        sleep(POLL_S)


def _columns(operation: AnyOperation) -> Sequence[str]:
    return operation.columns or get_args(get_type_hints(operation.result_type)["items"])[0].__struct_encode_fields__


def _print(view: View) -> None:
    match view:
        case str():
            echo(text(view))
        case dict():
            print_record(view)
        case Table():
            print_table(view.rows, view.columns)
        case list():
            for part in view:
                _print(part)


BULK_WORK_S: Final = 270
"""Extra time to wait for a response, because a bulk operation responds only after its last transaction."""
RATE_LIMIT_WAIT_S: Final = 10
USE_NEW_CELL: Final = f"{TENANT_FENCED}: after a move, use the URL of the tenant's new cell"


class RemoteUnavailable(PostsealError):
    """A remote request failed. The message already says if the outcome is unknown, so no advice is appended."""

    def __init__(self, message: str, retry_after_s: float) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s


class RemoteService:
    """A client of a service. It repeats no request that may have taken effect. Unusable arguments end the command."""

    def __init__(self, url: str, credential_file: Path | None, tenant: str | None, project: str | None = None) -> None:
        from postseal.consumer.transport import Transport  # noqa: PLC0415 - local commands start faster without it
        from postseal.device.network.http import is_allowed_url  # noqa: PLC0415 - the same

        if not (_is_token(url) and is_allowed_url(url, allow_http=True)):
            fail("the URL of the service is not valid: write https://host[:port]")
        if not is_allowed_url(url):
            fail("http:// would send the credential unencrypted: use https://")

        if credential_file:
            credential = credential_file.read_text("utf-8-sig", "replace").strip()
            if not _is_token(credential):
                fail(f"{credential_file} must contain only the credential")
        else:
            credential = os.environ.get("POSTSEAL_CREDENTIAL", "").strip()
        if not _is_token(credential):
            owner = "an operator" if project is None else "a consumer"
            fail(f"{owner}'s credential is required: set POSTSEAL_CREDENTIAL or use --credential-file")
        if tenant is not None and not _is_token(tenant):
            fail(f"there is no tenant {tenant!r}")
        self._query = {TENANT_PARAMETER: tenant}
        self._headers = {} if tenant is None else {TENANT_HEADER: tenant}
        try:
            self._transport = Transport(url, credential, project, retry_for_s=RATE_LIMIT_WAIT_S, allow_http=False)
        except ValueError as error:
            fail(str(error))

    def close(self) -> None:
        """Close the connection."""
        self._transport.close()

    def run(self, warn: Warn, operation: AnyOperation, request: Request) -> Any:
        """Return the operation's result with all its pages. Raises like `send`."""
        request, if_unknown = _prepare_repeat(operation, request)
        if_refused = ""  # A move can begin, or the disk can fill, between two transactions of the operation.
        if if_unknown and (key := getattr(request, "idempotency_key", None)):
            if_refused = f". Repeat the command only with --idempotency-key {key}"
        if operation.resumable:
            if_unknown = "The outcome is unknown: repeat the command to complete the change"
            if_refused += f". {PARTLY_DONE}"
        pager = Pager(operation, request)
        while pager.request is not None:
            path, values = _encode(operation, pager.request)
            arguments: dict[str, Any] = {"query": values}
            if operation.method == "POST":
                has_body = operation.fields.keys() - operation.path_fields
                arguments = {"document": values if has_body else None, "if_unknown": if_unknown}
            work_s = 0 if operation.method == "GET" and operation.atomic else BULK_WORK_S
            pager.add(self.send(operation.method, path, operation.result_type, if_refused, work_s=work_s, **arguments))
            for warning in self._transport.warnings:
                warn(f"warning: {warning}")
        return pager.result

    def send(self, method: str, path: str, result_type: Any, if_refused: str = "", **arguments: Any) -> Any:
        """Send one request with the arguments of `Transport.call`. Raises AdminError and RemoteUnavailable.

        `if_refused` is the advice to add if the tenant is fenced or the service refuses writes.
        """
        arguments["query"] = arguments.get("query", {}) | self._query
        try:
            return self._transport.call(method, path, result_type, headers=self._headers, retries=False, **arguments)
        except Refused as error:
            raise AdminError(error.reason, error.detail or error.reason) from None
        except WritesRefused as error:
            raise RemoteUnavailable(str(error).removesuffix(f". {PARTLY_DONE}") + if_refused, 0) from None
        except Unavailable as error:
            message = USE_NEW_CELL + if_refused if error.is_fenced else str(error)
            raise RemoteUnavailable(message, error.retry_after_s) from None


def _encode(operation: AnyOperation, request: Request) -> tuple[str, dict[str, Any]]:
    """Return the path, and the values for the query or the body."""
    values = document_of(request)
    in_path = {name: value for name in operation.path_fields if (value := values.pop(name)) is not None}
    path = next(path for path in operation.paths if set(path_parameters(path)) == in_path.keys())
    nullable = {field.json_name for field in operation.fields.values() if field.null_option}
    return path.format_map(in_path), {
        name: each for name, each in values.items() if each is not None or name in nullable
    }


def _is_token(text: str) -> bool:
    return bool(text) and all("!" <= character <= "~" for character in text)
