"""The API reference: /openapi.json generated from the routes, /docs generated from that, and the JSON Schemas."""

import base64
import hashlib
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from html import escape
from http import HTTPStatus
from importlib import metadata
from itertools import chain
from typing import Any, Final

import msgspec
from msgspec import Struct

from postseal.errors import Reason
from postseal.http.request import Request
from postseal.http.responses import Problem, Response, from_content, status_of
from postseal.http.routing import JSON, PATH_TYPES, SCHEMAS, Content, Route, public_route
from postseal.http.streams import ITEM_TYPES
from postseal.registry.fields import Id
from postseal.registry.operation import TENANT_HEADER, TENANT_PARAMETER
from postseal.wire.payload import Kinds, envelope_schema, payload_schema

Json = dict[str, Any]

SCHEMA_MEDIA_TYPE: Final = "application/schema+json"
RETRY_AFTER: Final = {"Retry-After": "Seconds to wait before a retry."}
ERROR_HEADERS: Final = {
    401: {"WWW-Authenticate": "Always `Bearer`."},
    429: RETRY_AFTER | dict.fromkeys(["RateLimit", "RateLimit-Policy"], "See draft-ietf-httpapi-ratelimit-headers-10."),
    503: RETRY_AFTER,
}

STYLE: Final = (
    "body{font:16px/1.5 system-ui,sans-serif;max-width:60rem;margin:2rem auto;padding:0 1rem}"
    "body{color:#222;background:#fff}"
    "section{border-top:1px solid #ccc;margin-top:1.5rem}"
    "code,pre{font-family:ui-monospace,monospace;font-size:.875rem}"
    "pre{background:#f5f5f5;padding:.75rem;overflow-x:auto}"
    "table{border-collapse:collapse}"
    "td,th{text-align:left;vertical-align:top;padding:.125rem 1rem .125rem 0}"
)
_STYLE_HASH: Final = base64.b64encode(hashlib.sha256(STYLE.encode()).digest())

# The policy allows no scripts and no external resources, only the inline style.
PAGE_HEADERS: Final = {
    b"content-security-policy": b"default-src 'none'; style-src 'sha256-%b'; base-uri 'none'; "
    b"form-action 'none'; frame-ancestors 'none'" % _STYLE_HASH,
    b"x-content-type-options": b"nosniff",
    b"referrer-policy": b"no-referrer",
}


def reference_routes(api: Sequence[Route], kinds: Kinds) -> list[Route]:
    """Return public routes that describe `api` and themselves."""

    async def get_envelope_schema(_request: Request) -> Response:
        """Get the JSON Schema of an envelope."""
        return from_content(envelope, SCHEMA_MEDIA_TYPE)

    async def get_payload_schema(_request: Request) -> Response:
        """Get the JSON Schema of a payload, including this deployment's own kinds."""
        return from_content(payload, SCHEMA_MEDIA_TYPE)

    async def get_openapi(_request: Request) -> Response:
        """Get the API reference as OpenAPI 3.1."""
        return from_content(encode_document(), JSON)

    async def get_page(_request: Request) -> Response:
        """Get the API reference as HTML."""
        return from_content(encode_page(), "text/html; charset=utf-8", *PAGE_HEADERS.items())

    schema = Content(SCHEMA_MEDIA_TYPE, {"type": "object"})
    routes = [
        public_route("/schemas/envelope.v1.schema.json", get_envelope_schema, schema),
        public_route("/schemas/payload.v1.schema.json", get_payload_schema, schema),
        public_route("/openapi.json", get_openapi, Content(JSON, {"type": "object"})),
        public_route("/docs", get_page, Content("text/html", {"type": "string"})),
    ]
    envelope, payload = envelope_schema(), payload_schema(kinds)

    # Built at the first request. Most processes never get one, and building would take a fifth of their startup time.
    @cache
    def encode_document() -> bytes:
        return json.dumps(_describe([*api, *routes], json.loads(envelope)), ensure_ascii=False).encode()

    @cache
    def encode_page() -> bytes:
        return "\n".join(_render_page(json.loads(encode_document()))).encode()

    return routes


def _describe(routes: Sequence[Route], envelope: Json) -> Json:
    paths: dict[str, Json] = {}
    types: list[type[Struct]] = [Problem, *ITEM_TYPES]
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route)
        for content in chain(route.accepts, *route.responses.values()):
            if not isinstance(content.schema, dict):
                types += content.schema if isinstance(content.schema, tuple) else [content.schema]
    _, schemas = msgspec.json.schema_components(types, ref_template=SCHEMAS + "{name}")
    schemas["Envelope"] = {keyword: value for keyword, value in envelope.items() if keyword not in ("$schema", "$id")}
    bearer = {"type": "http", "scheme": "bearer", "description": "An opaque credential that has one role."}
    document = {
        "openapi": "3.1.0",
        "info": {
            "title": "postseal",
            "summary": metadata.metadata("postseal")["Summary"],
            "version": metadata.version("postseal"),
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "jsonSchemaDialect": "https://json-schema.org/draft/2020-12/schema",
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": {"credential": bearer}},
    }
    # Python's `\Z` is `$` in JSON Schema patterns.
    return json.loads(json.dumps(document).replace(r"\\Z", "$"))


def _operation(route: Route) -> Json:
    operation_id = "-".join([route.method.lower(), *re.findall(r"[a-z0-9.-]+", route.path)])
    operation: Json = {"operationId": operation_id, "summary": " ".join((route.handle.__doc__ or "").split())}
    if route.roles:
        operation["security"] = [{"credential": [str(role)]} for role in route.roles]
    if parameters := list(_parameters(route)):
        operation["parameters"] = parameters
    if route.accepts:
        operation["requestBody"] = {"required": True, "content": _content(route.accepts)}
    operation["responses"] = {str(status): response for status, response in sorted(_responses(route).items())}
    return operation


def _parameters(route: Route) -> Iterator[Json]:
    for name in re.findall(r"\{([a-z]+)\}", route.path):
        yield {"name": name, "in": "path", "required": True, "schema": msgspec.json.schema(PATH_TYPES.get(name, Id))}
    for location, struct in (("query", route.query), ("header", route.headers)):
        definitions = msgspec.json.schema(struct)["$defs"]
        schema = definitions[struct.__name__]
        for name, rule in schema["properties"].items():
            if rule.get("default", ...) is None:  # A parameter can be absent, but not null.
                del rule["default"]
                rule.update(next(choice for choice in rule.pop("anyOf") if choice != {"type": "null"}))
            if "$ref" in rule:
                rule.update(definitions[rule.pop("$ref").rpartition("/")[2]])
            yield {"name": name, "in": location, "required": name in schema["required"], "schema": rule}
            if name == TENANT_HEADER:
                yield {"name": TENANT_PARAMETER, "in": "query", "required": False, "schema": rule}


def _responses(route: Route) -> dict[int, Json]:
    reasons = {*route.reasons, Reason.REQUEST_TIMEOUT, Reason.REQUEST_INVALID, Reason.UNAVAILABLE}
    if route.roles:
        reasons |= {Reason.PEER_RATE_LIMITED, Reason.UNAUTHENTICATED, Reason.SYNC_RATE_LIMITED, Reason.ROLE_FORBIDDEN}
    if route.accepts:
        reasons |= {Reason.BODY_TOO_LARGE, Reason.UNSUPPORTED_MEDIA_TYPE}
    if "{" in route.path:
        reasons.add(Reason.NOT_FOUND)
    problem = _content([Content("application/problem+json", Problem)])
    responses: dict[int, Json] = {
        431: {"description": f"`{Reason.REQUEST_INVALID}`: the request headers are too large", "content": problem}
    }
    for status in {status_of(reason) for reason in reasons}:
        names = ", ".join(f"`{reason}`" for reason in Reason if reason in reasons and status_of(reason) == status)
        responses[status] = {"description": names, "content": problem}
    for status, contents in route.responses.items():
        responses[status] = {"description": HTTPStatus(status).phrase}
        if contents:
            responses[status]["content"] = _content(contents)
    for status, response in responses.items():
        headers = route.response_headers if status in route.responses else ERROR_HEADERS.get(status, {})
        for name, text in headers.items():
            response.setdefault("headers", {})[name] = {"description": text, "schema": {"type": "string"}}
    return responses


def _content(contents: Iterable[Content]) -> Json:
    return {content.media_type: {"schema": _schema(content)} for content in contents}


def _schema(content: Content) -> Json:
    if isinstance(content.schema, dict):
        return content.schema
    if isinstance(content.schema, tuple):
        return {"anyOf": [{"$ref": SCHEMAS + each.__name__} for each in content.schema]}
    return {"$ref": SCHEMAS + content.schema.__name__}


def _render_page(document: Json) -> Iterator[str]:
    info = document["info"]
    operations = [
        (escape(operation["operationId"]), f"<code>{method.upper()} {escape(path)}</code>", operation)
        for path, methods in document["paths"].items()
        for method, operation in methods.items()
    ]
    yield f"<!doctype html><html lang=en><meta charset=utf-8><title>{escape(info['title'])}</title>"
    yield '<meta name=viewport content="width=device-width">'
    yield f"<style>{STYLE}</style><h1>{escape(info['title'])} {escape(info['version'])}</h1>"
    yield f"<p>{escape(info['summary'])}. Machine-readable version: <a href=/openapi.json>/openapi.json</a>.<ul>"
    yield from (f'<li><a href="#{anchor}">{title}</a>' for anchor, title, _ in operations)
    yield "</ul>"
    for anchor, title, operation in operations:
        roles = [role for requirement in operation.get("security", []) for role in requirement["credential"]]
        yield f'<section id="{anchor}"><h2>{title}</h2><p>{escape(operation["summary"])}'
        yield f"<p>Roles: {escape(', '.join(roles) or 'no credential needed')}.<table>"
        yield from (f"<tr><th>{escape(label)}<td>{cell}" for label, cell in _render_rows(operation))
        yield "</table></section>"
    yield "<section><h2>Schemas</h2>"
    for name, schema in sorted(document["components"]["schemas"].items()):
        yield f'<h3 id="{escape(name)}">{escape(name)}</h3><pre>{escape(json.dumps(schema, indent=2))}</pre>'
    yield "</section></html>"


def _render_rows(operation: Json) -> Iterator[tuple[str, str]]:
    """Yield a label and HTML for each parameter, request body and response."""
    for parameter in operation.get("parameters", []):
        rule = {name: value for name, value in parameter["schema"].items() if name != "type"}
        yield f"{parameter['in']} {parameter['name']}", f"<code>{escape(json.dumps(rule))}</code>"
    if "requestBody" in operation:
        yield "body", _render_content(operation["requestBody"]["content"])
    for status, response in operation["responses"].items():
        if status < "400" and "content" in response:
            yield status, _render_content(response["content"])
        else:
            yield status, escape(response["description"].replace("`", ""))


def _render_content(contents: Json) -> str:
    lines: list[str] = []
    for media_type, content in contents.items():
        schema = content["schema"]
        names = [escape(each["$ref"].removeprefix(SCHEMAS)) for each in schema.get("anyOf", [schema]) if "$ref" in each]
        links = " or ".join(f'<a href="#{name}">{name}</a>' for name in names)
        lines.append(f"<code>{escape(media_type)}</code> {links or escape(schema.get('description', ''))}")
    return "<br>".join(lines)
