"""A tenant's own payload kinds, which operators change while the service runs.

A new kind applies at once. A replaced or removed kind applies for up to CACHE_TTL_S longer, but ingest reads a schema
again before it refuses an event. The kinds in `kinds_dir` belong to all tenants and take precedence.
"""

import hashlib
import json
import math
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Final, LiteralString

from msgspec import Meta

from postseal.database.pool import Connection
from postseal.errors import AdminError, Reason
from postseal.limits import Cache, pause_if_busy
from postseal.private_files import exists
from postseal.registry.fields import Id, Request, Result, doc
from postseal.registry.kind_schemas import (
    MAX_KINDS,
    MAX_SCHEMA_BYTES,
    SchemaError,
    check_tenant_schema,
    compile_kind,
    estimate_bytes,
    infer_schema,
    parse_schema,
)
from postseal.registry.operation import Operator, operation
from postseal.registry.tenants import LOCK_TENANT
from postseal.wire.payload import BUILT_IN_KINDS, CUSTOM_KIND, Kind

CACHE_TTL_S: Final = 2.0
CACHE_ENTRIES: Final = 1_000
MAX_TENANT_BYTES: Final = 64_000_000
"""For a tenant's compiled kinds together, because one request can use them all."""
PATH: Final = "/v1/admin/kinds"
DEFAULT_KIND: Final = "app.event"

_compiled = Cache[str, tuple[dict[bytes, Kind], int]](
    entries=2 * MAX_TENANT_BYTES, ttl_s=math.inf, clock=time.monotonic
)
"""By tenant: its kinds by the digest of their schema, and their size in bytes. Evicting an entry frees its kinds."""


class TenantKinds:
    """Reads and caches the kinds of all tenants. The absence of a kind is not cached."""

    def __init__(self, clock: Callable[[], float] = time.monotonic, ttl_s: float = CACHE_TTL_S) -> None:
        self._digests = Cache[tuple[str, str], bytes](entries=CACHE_ENTRIES, ttl_s=ttl_s, clock=clock)

    def peek(self, tenant: str, name: str) -> Kind | None:
        """Return a kind if it is cached."""
        digest, compiled = self._digests.peek((tenant, name)), _compiled.peek(tenant)
        return compiled[0].get(digest) if digest and compiled else None

    async def find(self, connection: Connection, tenant: str, names: Iterable[object]) -> dict[str, Kind]:
        """Return the tenant's kinds among `names`, which may be unvalidated. Queries only if one is not cached."""
        wanted = {name for name in names if isinstance(name, str) and CUSTOM_KIND.fullmatch(name)}
        found = {name: kind for name in wanted if (kind := self.peek(tenant, name))}
        if missing := wanted - found.keys():
            found |= await self.read(connection, tenant, list(missing))
        return found

    async def read(self, connection: Connection, tenant: str, names: list[str]) -> dict[str, Kind]:
        """Read the tenant's kinds among `names` from the database, and cache them."""
        query, found = "SELECT kind, schema::text FROM kinds WHERE tenant = %s AND kind = ANY (%s)", dict[str, Kind]()
        for name, text in await (await connection.execute(query, [tenant, names])).fetchall():
            await pause_if_busy(tenant)
            digest = hashlib.sha256(text.encode()).digest()
            found[name] = _compile(tenant, name, text, digest)
            self._digests.put((tenant, name), digest)
        return found


def _compile(tenant: str, name: str, text: str, digest: bytes) -> Kind:
    kinds, used_bytes = _compiled.peek(tenant) or ({}, 0)
    if digest not in kinds:
        schema = json.loads(text)
        size_bytes = estimate_bytes(schema)
        if used_bytes + size_bytes > MAX_TENANT_BYTES:  # Some of the kinds have been replaced or removed.
            kinds, used_bytes = dict[bytes, Kind](), 0
        kinds[digest] = compile_kind(name, schema)
        _compiled.put(tenant, (kinds, used_bytes + size_bytes), weight=used_bytes + size_bytes)
    return kinds[digest]


async def read_kind_names(connection: Connection, tenant: str) -> list[str]:
    """Return the names of the tenant's kinds."""
    cursor = await connection.execute("SELECT kind FROM kinds WHERE tenant = %s", [tenant])
    return [name for (name,) in await cursor.fetchall()]


async def is_known(operator: Operator, name: str) -> bool:
    """Return whether a kind is built in, the deployment's or the tenant's. `name` may be unvalidated."""
    if not CUSTOM_KIND.fullmatch(name):
        return name in BUILT_IN_KINDS
    return _is_in_kinds_dir(operator, name) or name in await read_kind_names(operator.connection, operator.tenant)


def _is_in_kinds_dir(operator: Operator, name: str) -> bool:
    return bool((folder := operator.settings.kinds_dir) and exists(Path(folder, f"{name}.json")))


def _warn_if_overridden(operator: Operator, name: str) -> None:
    with suppress(OSError):  # The operation does not need the folder.
        if _is_in_kinds_dir(operator, name):
            operator.warnings.add(f"the service uses {name}.json in `kinds_dir` instead of a tenant's kind")


def _read_schema(name: str) -> Any:
    with sys.stdin.buffer if name == "-" else Path(name).open("rb") as file:
        raw = file.read(MAX_SCHEMA_BYTES + 1)
    try:
        return parse_schema(raw)
    except SchemaError as error:
        raise AdminError(Reason.REQUEST_INVALID, f"the schema is invalid at {error}") from None


class NewKind(Request):
    """A closed JSON Schema. The `const` of its member `kind` is the kind's name."""

    schema: Annotated[
        dict[str, Any],
        Meta(min_length=1),
        doc("The JSON Schema. A command reads - from stdin.", metavar="FILE", parse=_read_schema),
    ]


class StoredKind(Result):
    """A kind, and the account that last stored it. The account is null for an operator of only some projects."""

    kind: str
    account: str | None
    changed_at_ms: int


PUT_KIND: LiteralString = """
INSERT INTO kinds (tenant, kind, schema, account)
SELECT %(tenant)s, %(kind)s, %(text)s::json, %(account)s
WHERE (SELECT count(*) FROM kinds WHERE tenant = %(tenant)s AND kind <> %(kind)s) < %(max_kinds)s
ON CONFLICT (tenant, kind) DO UPDATE SET schema = excluded.schema, account = excluded.account, changed_at = DEFAULT
RETURNING kind, account, changed_at
"""


@operation(
    "POST",
    PATH,
    errors=[Reason.CONFLICT],
    max_body_bytes=2 * MAX_SCHEMA_BYTES,
    command="kind put TENANT FILE",
    show="kind {kind} of tenant {tenant} stored",
)
async def put_kind(operator: Operator, request: NewKind) -> StoredKind:
    """Add a kind, or replace its schema. Every process applies it within 5 seconds."""
    # The lock makes the count and the total size exact, and lets a tenant check only one schema at a time.
    await operator.execute(LOCK_TENANT)
    text = json.dumps(request.schema, ensure_ascii=False, separators=(",", ":"))
    try:
        name = check_tenant_schema(text.encode())
    except SchemaError as error:
        raise AdminError(Reason.REQUEST_INVALID, f"the schema is invalid at {error}") from None
    if _is_in_kinds_dir(operator, name):
        advice = "choose another name, or restart the service if the file is new"
        raise AdminError(Reason.CONFLICT, f"the deployment defines {name} in `kinds_dir`: {advice}")
    await _warn_if_narrowed(operator, name, request.schema)
    rows = await operator.fetch(
        StoredKind, PUT_KIND, kind=name, text=text, account=operator.account, max_kinds=MAX_KINDS
    )
    if not rows:
        raise AdminError(Reason.CONFLICT, f"the tenant has {MAX_KINDS} kinds: remove one with `postseal kind remove`")
    query, sizes = "SELECT kind, schema FROM kinds WHERE tenant = %s", Counter[str]()
    async for kind, schema in await operator.connection.execute(query, [operator.tenant]):
        await pause_if_busy(operator.tenant)
        sizes[kind] = estimate_bytes(schema)
    if sizes.total() > MAX_TENANT_BYTES:
        largest = ", ".join(kind for kind, _ in sizes.most_common(3))
        advice = f"remove a kind, or reduce its patterns or members. The largest kinds are {largest}"
        raise AdminError(Reason.CONFLICT, f"the tenant's kinds would need too much memory: {advice}")
    await operator.audit("kind.put", kind=name, schemaSha256=hashlib.sha256(text.encode()).hexdigest())
    return rows[0]


async def _warn_if_narrowed(operator: Operator, name: str, new: dict[str, Any]) -> None:
    query = "SELECT schema FROM kinds WHERE tenant = %s AND kind = %s"
    async for (old,) in await operator.connection.execute(query, [operator.tenant, name]):
        with suppress(AttributeError, TypeError):  # A damaged schema must stay replaceable.
            if change := next(_find_narrowings(old, new, "data"), None):
                operator.warnings.add(
                    f"the schema now {change}, so the events of older devices may be rejected. "
                    "To accept them, widen the schema again, and run `postseal rejected-event retry`"
                )


def _find_narrowings(old: dict[str, Any], new: dict[str, Any], name: str) -> Iterator[str]:
    """Describe the changes that may reject data of the old schema. Alternatives and references are not followed."""
    if {"anyOf", "oneOf", "$ref"} & {*old, *new}:
        return
    required = {*new.get("required", ())} - {*old.get("required", ())}
    for member in sorted(required | ({*old.get("properties", ())} - {*new.get("properties", ())})):
        yield f"requires or forbids the member {member[:64]!a}"
    if _has_fewer_values(old, new):
        yield f"restricts the values of {name[:64]!a}"
    for keyword in ("properties", "$defs"):
        for member in sorted({*old.get(keyword, ())} & {*new.get(keyword, ())}):
            yield from _find_narrowings(old[keyword][member], new[keyword][member], member)
    if "items" in old and "items" in new:
        yield from _find_narrowings(old["items"], new["items"], name)


def _has_fewer_values(old: dict[str, Any], new: dict[str, Any]) -> bool:
    before, after = ({each["const"]} if "const" in each else {*each.get("enum", ())} for each in (old, new))
    if before or after:
        return bool(after) and not (before and before <= after)
    types = old.get("type"), new.get("type")
    return (
        (types[0] != types[1] and types != ("integer", "number"))
        or any(new.get(each, math.inf) < old.get(each, math.inf) for each in ("maximum", "maxLength", "maxItems"))
        or any(new.get(each, 0) > old.get(each, 0) for each in ("minLength", "minItems"))
        or new.get("minimum", -math.inf) > old.get("minimum", -math.inf)
    )


class KindList(Result):
    """A tenant's kinds, ordered by name."""

    items: list[StoredKind]


# Kinds belong to no project, and every device can read their names.
LIST_KINDS: LiteralString = """
SELECT kind, CASE WHEN %(covers_tenant)s THEN account END AS account, changed_at FROM kinds
WHERE tenant = %(tenant)s ORDER BY kind
"""


@operation("GET", PATH, checks_projects=True, command="kind list TENANT")
async def list_kinds(operator: Operator, _: Request) -> KindList:
    """List a tenant's kinds."""
    kinds = await operator.fetch(StoredKind, LIST_KINDS, covers_tenant=await operator.covers_tenant())
    for each in kinds:
        _warn_if_overridden(operator, each.kind)
    return KindList(kinds)


class KindName(Request):
    """One kind."""

    kind: Annotated[Id, doc("The kind.")]


class KindSchema(Result):
    """The JSON Schema of a kind."""

    schema: dict[str, Any]


def format_schema(result: dict[str, Any]) -> list[Any]:
    """Return the lines of a result's schema, as `kind put` reads them."""
    # Indentation multiplies the size of deeply nested values, which a hostile service can send.
    parts, size = list[str](), 0
    for part in json.JSONEncoder(indent=2).iterencode(result["schema"]):
        if (size := size + len(part)) > 16 * MAX_SCHEMA_BYTES:
            return [json.dumps(result["schema"], separators=(",", ":"))]
        parts.append(part)
    return "".join(parts).splitlines()


@operation("GET", PATH + "/{kind}", command="kind show TENANT KIND", show=format_schema)
async def show_kind(operator: Operator, request: KindName) -> KindSchema:
    """Get the schema of a kind."""
    query = "SELECT schema FROM kinds WHERE tenant = %(tenant)s AND kind = %(kind)s"
    if not (rows := await operator.fetch(KindSchema, query, request)):
        raise _not_found(operator, request.kind)
    _warn_if_overridden(operator, request.kind)
    return rows[0]


@operation(
    "POST", PATH + "/{kind}/remove", command="kind remove TENANT KIND...", show="kind {kind} of tenant {tenant} removed"
)
async def remove_kind(operator: Operator, request: KindName) -> None:
    """Remove a kind. Accepted events stay readable, and devices keep new events until the kind returns."""
    if not await operator.execute("DELETE FROM kinds WHERE tenant = %(tenant)s AND kind = %(kind)s", request):
        raise _not_found(operator, request.kind)
    _warn_if_overridden(operator, request.kind)
    await operator.audit("kind.remove", kind=request.kind)


class Examples(Request):
    """Example data for a new kind."""

    examples: Annotated[list[dict[str, Any]], Meta(min_length=1, max_length=100), doc("An array of event data.")]
    kind: Annotated[str, Meta(max_length=200), doc("The kind's name, unless the data has one.")] = DEFAULT_KIND

    def infer(self) -> dict[str, Any]:
        """Return a schema that accepts the examples. Raises `request_invalid`."""
        try:
            return infer_schema([{"kind": self.kind} | each for each in self.examples])
        except SchemaError as error:
            raise AdminError(Reason.REQUEST_INVALID, f"no schema accepts this data, at {error}") from None
        except RecursionError:
            raise AdminError(Reason.REQUEST_INVALID, "the data is nested too deep: flatten it") from None


@operation(
    "POST",
    "/v1/admin/infer-kind",
    checks_projects=True,
    may_do_nothing=True,
    changes_state=False,
    max_body_bytes=MAX_SCHEMA_BYTES,  # Inference blocks the event loop.
    command="kind infer",
    show=format_schema,
)
async def infer_kind(_: Operator, request: Examples) -> KindSchema:
    """Suggest a schema for example data. Nothing is stored."""
    return KindSchema(request.infer())


def _not_found(operator: Operator, kind: str) -> AdminError:
    advice = "see `postseal kind list`" + (" and the files in `kinds_dir`" if operator.settings.kinds_dir else "")
    return AdminError(Reason.NOT_FOUND, f"tenant {operator.tenant!r} has no kind {kind!r}: {advice}")
