"""The calls of the HTTP surface: each is one Call, from which both its route and its part of /openapi.json are made.

A Router makes those that take and answer JSON. In this order, and the first fault decides:

1. the caller, by credential, and its limit; 2. the role; 3. what stands in the path; 4. the query; 5. the body, and
where the call needs it the device's signature; 6. the work itself
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Final, Generic, TypeVar

import msgspec
from msgspec import Struct
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from postseal.database.pool import Database
from postseal.errors import Refused, broken_rule
from postseal.http.documents import Nothing, json_response
from postseal.http.query import read_path, read_query
from postseal.http.request import CALLER, BodyBudget, TrustedProxies, read_head, receive_body
from postseal.outcomes import Reason
from postseal.registry.authentication import (
    BYTES_A_PERMIT,
    CALL_PERMITS,
    Authenticator,
    Role,
    VerifiedIdentity,
    require_role,
    verify,
)

JSON: Final = "application/json"
MAX_BODY_BYTES: Final = 16 * 1024

Q = TypeVar("Q", bound=Struct)
B = TypeVar("B", bound=Struct | bytes)
A = TypeVar("A", bound=Struct)
R = TypeVar("R")


@dataclass(frozen=True, slots=True)
class Content:
    """One form that a body can have: its media type, and a type or a JSON Schema that describes it."""

    media_type: str
    form: type[Struct] | tuple[type[Struct], ...] | dict[str, Any]
    """A tuple of types is one of them."""


@dataclass(frozen=True, slots=True)
class Call:
    """A call, and all that is said of it. Without roles it is for anyone."""

    method: str
    path: str
    summary: str
    handle: ASGIApp = field(repr=False)
    roles: tuple[Role, ...] = ()
    query: type[Struct] = Nothing
    headers: type[Struct] = Nothing
    takes: Content | None = None
    answers: Mapping[int, tuple[Content, ...]] = field(default_factory=dict[int, tuple[Content, ...]])
    """What a success answers, by status."""
    reasons: tuple[Reason, ...] = ()
    """Why it can be refused, beside what any call is refused for that has these roles, query and body."""
    also_takes: tuple[Content, ...] = ()
    """Request bodies of other media types than `takes`."""


@dataclass(frozen=True, slots=True)
class Asked(Generic[Q, B]):
    """A request whose caller is known and whose parts hold."""

    caller: VerifiedIdentity
    path: dict[str, str]
    query: Q
    body: B
    request: Request
    peer: str
    authenticate: Callable[[], Awaitable[object]] = field(repr=False)
    """Checks the credential and the signature again, after a wait. Raises Refused and Unavailable."""
    signer: str = ""
    """The id of the device's key that signed the request, where the call needs that."""


class SignedHead(Struct, frozen=True):
    """The header fields of a request that its device has signed (protocol section 8)."""

    content_digest: str = msgspec.field(name="Content-Digest")
    signature_input: str = msgspec.field(name="Signature-Input")
    signature: str = msgspec.field(name="Signature")


OF_A_SIGNATURE: Final = (Reason.KEY_UNKNOWN, Reason.SIGNATURE_INVALID, Reason.KEY_REVOKED, Reason.KEY_RETIRED)
"""Why a signed request can be refused."""


def said(function: Callable[..., Any]) -> str:
    """What a function's docstring says of it: the summary of its call."""
    return " ".join((function.__doc__ or "").split())


def responding(endpoint: Callable[[Request], Awaitable[Response]]) -> ASGIApp:
    """`endpoint` as ASGI."""

    async def handle(scope: Scope, receive: Receive, send: Send) -> None:
        response = await endpoint(Request(scope, receive))
        await response(scope, receive, send)

    return handle


class Router:
    """Takes requests in for calls, and writes their answers. A call that `is_signed` needs the device's signature.

    `database` is the part that takes envelopes in: it finds the devices' keys.
    """

    def __init__(self, door: Authenticator, database: Database, proxies: TrustedProxies, held: BodyBudget) -> None:
        self._door = door
        self._database = database
        self._proxies = proxies
        self._held = held

    def read(
        self,
        path: str,
        work: Callable[[Asked[Q, Nothing]], Awaitable[A]],
        *,
        roles: tuple[Role, ...],
        query: type[Q],
        answer: type[A],
        reasons: tuple[Reason, ...] = (),
    ) -> Call:
        """A GET that answers one document."""
        answers = {200: (Content(JSON, answer),)}
        return self.call("GET", path, work, json_response, roles, query, _no_body, answers=answers, reasons=reasons)

    def change(
        self,
        path: str,
        work: Callable[[Asked[Nothing, Q]], Awaitable[A]],
        *,
        roles: tuple[Role, ...],
        body: type[Q],
        answer: type[A],
        status: int = 200,
        reasons: tuple[Reason, ...] = (),
        is_signed: bool = False,
    ) -> Call:
        """A POST of one document, answered with another."""
        return self.call(
            "POST",
            path,
            work,
            lambda document: json_response(document, status),
            roles,
            Nothing,
            lambda raw: decode_body(raw, body),
            takes=Content(JSON, body),
            answers={status: (Content(JSON, answer),)},
            reasons=reasons,
            is_signed=is_signed,
        )

    def answer(
        self,
        path: str,
        work: Callable[[Asked[Q, B]], Awaitable[tuple[int, Struct]]],
        *,
        roles: tuple[Role, ...],
        takes: tuple[type[Struct], ...],
        decode: Callable[[bytes], B],
        cap_bytes: int,
        answers: Mapping[int, tuple[type[Struct], ...]],
        query: type[Q] = Nothing,
        headers: type[Struct] = Nothing,
        reasons: tuple[Reason, ...] = (),
        is_signed: bool = False,
    ) -> Call:
        """A POST of a document that has one of several forms, of at most `cap_bytes`; the work chooses the status."""
        return self.call(
            "POST",
            path,
            work,
            lambda answered: json_response(answered[1], answered[0]),
            roles,
            query,
            decode,
            takes=Content(JSON, takes),
            cap_bytes=cap_bytes,
            headers=headers,
            answers={status: (Content(JSON, form),) for status, form in answers.items()},
            reasons=reasons,
            is_signed=is_signed,
        )

    def with_alternative(
        self,
        call: Call,
        takes: Content,
        work: Callable[[Asked[Q, bytes]], Awaitable[tuple[int, Struct]]],
        *,
        query: type[Q],
        cap_bytes: int,
        reasons: tuple[Reason, ...],
    ) -> Call:
        """Extend `call` by a second media type, whose body is passed to `work` undecoded."""
        other = self.call(
            call.method,
            call.path,
            work,
            lambda answered: json_response(answered[1], answered[0]),
            call.roles,
            query,
            bytes,
            takes=takes,
            cap_bytes=cap_bytes,
            answers=call.answers,
            reasons=reasons,
        )

        async def handle(scope: Scope, receive: Receive, send: Send) -> None:
            is_other = read_head(scope, self._proxies).media_type == takes.media_type.encode()
            await (other if is_other else call).handle(scope, receive, send)

        return replace(call, handle=handle, reasons=call.reasons + reasons, also_takes=(takes,))

    def trial(
        self,
        path: str,
        work: Callable[[Asked[Nothing, Nothing]], Awaitable[A]],
        *,
        roles: tuple[Role, ...],
        answer: type[A],
        reasons: tuple[Reason, ...] = (),
    ) -> Call:
        """A POST without a body, answered with a document that says how it went."""
        answers = {200: (Content(JSON, answer),)}
        return self.call("POST", path, work, json_response, roles, Nothing, _no_body, answers=answers, reasons=reasons)

    def order(
        self,
        path: str,
        work: Callable[[Asked[Nothing, Nothing]], Awaitable[None]],
        *,
        roles: tuple[Role, ...],
        reasons: tuple[Reason, ...] = (),
    ) -> Call:
        """A POST without a body, answered with 204 and nothing."""

        def done(_nothing: None) -> Response:
            return Response(status_code=204, headers={"cache-control": "no-store"})

        return self.call("POST", path, work, done, roles, Nothing, _no_body, answers={204: ()}, reasons=reasons)

    def call(
        self,
        method: str,
        path: str,
        work: Callable[[Asked[Q, B]], Awaitable[R]],
        respond: Callable[[R], Response],
        roles: tuple[Role, ...],
        query: type[Q],
        decode: Callable[[bytes], B],
        *,
        takes: Content | None = None,
        cap_bytes: int = MAX_BODY_BYTES,
        headers: type[Struct] = Nothing,
        answers: Mapping[int, tuple[Content, ...]],
        reasons: tuple[Reason, ...],
        is_signed: bool = False,
    ) -> Call:
        """Build a route. Without `takes`, no body is read and `decode` gets empty bytes."""

        async def endpoint(request: Request) -> Response:
            async with self._ask(request, roles, query, decode, takes, cap_bytes, path if is_signed else None) as asked:
                response = respond(await work(asked))
            self._door.charge_caller(asked.caller, len(response.body) // BYTES_A_PERMIT)
            return response

        if is_signed:
            headers, reasons = SignedHead, (*reasons, *OF_A_SIGNATURE)
        handle = responding(endpoint)
        return Call(method, path, said(work), handle, roles, query, headers, takes, answers, reasons)

    @asynccontextmanager
    async def _ask(
        self,
        request: Request,
        roles: tuple[Role, ...],
        known: type[Q],
        decode: Callable[[bytes], B],
        takes: Content | None,
        cap_bytes: int,
        signed_path: str | None,
    ) -> AsyncGenerator[Asked[Q, B]]:
        """Steps 1 to 5. The body counts as held until the block ends. Raises Refused and Unavailable.

        Without `takes` there is no body. With `signed_path` the device has to have signed the request, with this
        path whatever a proxy put before it.
        """
        head = read_head(request.scope, self._proxies)
        caller = await self._door.identify(head.peer, head.credential)
        request.scope["state"][CALLER] = caller
        taken_bytes = min(head.declared_bytes, cap_bytes if takes else 0)
        self._door.take_permits(caller, CALL_PERMITS + taken_bytes // BYTES_A_PERMIT)
        require_role(caller, *roles)
        path, query = read_path(request), read_query(request, known)

        async def authenticate() -> str:
            await self._door.identify(head.peer, head.credential)
            if signed_path is None:
                return ""
            return await verify(
                self._database, caller, method="POST", path=signed_path, body=raw, headers=request.headers
            )

        if takes is None:
            yield Asked(caller, path, query, decode(b""), request, head.peer, authenticate)
            return
        held = self._held.of_caller(caller)
        raw = await receive_body(
            request.scope,
            request.receive,
            head,
            media_type=takes.media_type.encode(),
            cap_bytes=cap_bytes,
            held=held,
        )
        if not head.declared_bytes:
            self._door.charge_caller(caller, len(raw) // BYTES_A_PERMIT)
        try:
            body = decode(raw)
            signer = await authenticate()  # The credential may have been revoked while the body arrived.
            yield Asked(caller, path, query, body, request, head.peer, authenticate, signer)
        finally:
            held.release(len(raw))


def decode_body(raw: bytes, form: type[R], *, place: str = "the body") -> R:
    """A JSON body, or the part of it at `place`. Refused `request_invalid`, without anything that was sent."""
    try:
        return msgspec.json.decode(raw, type=form)
    except msgspec.ValidationError as error:
        raise Refused(Reason.REQUEST_INVALID, broken_rule(error, place)) from None
    except (ValueError, RecursionError):
        raise Refused(Reason.REQUEST_INVALID, f"{place} is no JSON") from None


def _no_body(_raw: bytes) -> Nothing:
    return Nothing()
