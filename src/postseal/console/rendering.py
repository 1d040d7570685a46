"""Turns pages into responses: templates, their filters, static files and security headers.

Templates escape every value, and no filter returns markup.
"""

import gc
import hashlib
import re
import time
from functools import cache
from http import HTTPStatus
from http.client import responses
from importlib.resources import files
from json.encoder import encode_basestring_ascii
from typing import Any, Final, NamedTuple

import msgspec
from jinja2 import Environment, PackageLoader, StrictUndefined

from postseal.console.visit import HIDDEN, NONE, Page, Visit
from postseal.errors import Reason, Refusal
from postseal.http.responses import NO_STORE, Header, Response, from_content, problem
from postseal.registry.fields import from_milliseconds
from postseal.rules.delivery import Code, EnqueueCode, advise

HEADERS: Final[tuple[Header, ...]] = (
    (
        b"content-security-policy",
        (
            b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
            b"form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
        ),
    ),
    (b"x-content-type-options", b"nosniff"),
    (b"referrer-policy", b"same-origin"),  # With `no-referrer`, forms would send `Origin: null`.
    (b"cross-origin-opener-policy", b"same-origin"),
    (b"cross-origin-resource-policy", b"same-origin"),
)
MEDIA_TYPES: Final = {"console.css": "text/css", "console.js": "text/javascript", "logo.svg": "image/svg+xml"}
MAX_HIGHLIGHTED_BYTES: Final = 8192
"""Highlighting takes Python calls for each token, which block the event loop."""
WORDS: Final = {"id": "ID", "keyid": "key ID", "url": "URL", "ms": "", "s": "(seconds)"}


class StaticFile(NamedTuple):
    """A file whose path contains its hash, so that browsers can keep it permanently."""

    path: str
    response: Response


@cache
def static_files() -> dict[str, StaticFile]:
    """Read the static files, by name."""
    found: dict[str, StaticFile] = {}
    for name, media_type in MEDIA_TYPES.items():
        content = (files("postseal.console") / "static" / name).read_bytes()
        response = from_content(content, media_type, *HEADERS, (b"cache-control", b"max-age=31536000, immutable"))
        found[name] = StaticFile(f"/static/{hashlib.sha256(content).hexdigest()[:12]}-{name}", response)
    return found


def render(page: Page, visit: Visit | None = None) -> Response:
    """Build the response for a page. Without a visit the page has no navigation."""
    template = _environment().get_template(page.template)
    html = template.render(page.variables, visit=visit, http_status=HTTPStatus(page.status))
    # Jinja's macros and contexts form reference cycles that keep the page's variables in memory. Free them now.
    gc.collect(0)
    return from_content(html.encode(), "text/html; charset=utf-8", *NO_STORE, *HEADERS, status=page.status)


def redirect(path: str, *headers: Header) -> Response:
    """Send the browser to another page."""
    return Response(HTTPStatus.SEE_OTHER, ((b"location", path.encode()), *NO_STORE, *headers), b"")


@cache
def _environment() -> Environment:
    environment: Any = Environment(
        loader=PackageLoader("postseal.console"),
        autoescape=True,
        undefined=StrictUndefined,
        auto_reload=False,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    filters = (
        number,
        compact,
        duration,
        relative,
        utc,
        label,
        sentence,
        meaning,
        plain,
        json_tokens,
        explain,
        status_line,
    )
    environment.filters.update({each.__name__: each for each in filters})
    environment.tests["nats_url"] = _is_nats_url
    environment.globals.update(static=static_files(), HIDDEN=HIDDEN, NONE=NONE)
    return environment


def number(value: int) -> str:
    """Format 1234 as `1,234`."""
    return f"{value:,}"


def compact(value: float) -> str:
    """Format 1200 as `1.2k`."""
    size, unit = next((each for each in ((1e9, "G"), (1e6, "M"), (1e3, "k")) if value >= each[0]), (1, ""))
    return f"{round(value / size, 1):g}{unit}"


def duration(seconds: float) -> str:
    """Format a duration in its largest whole unit."""
    size, unit = next((each for each in ((86_400, "d"), (3600, "h"), (60, "min")) if seconds >= each[0]), (1, "s"))
    return f"{int(seconds // size)} {unit}"


def relative(at_ms: int) -> str:
    """Format a time as `5 min ago` or `in 3 d`."""
    age_s = time.time() - at_ms / 1000
    if abs(age_s) < 1:
        return "now"
    return f"{duration(age_s)} ago" if age_s > 0 else f"in {duration(-age_s)}"


def utc(at_ms: int, pattern: str = "%Y-%m-%d %H:%M:%S UTC") -> str:
    """Format a time in UTC."""
    return format(from_milliseconds(at_ms), pattern)


def label(name: str) -> str:
    """Turn a field's name, such as `expiresAtMs` or `overlap_s`, into words."""
    words = re.sub(r"(?=[A-Z])|[_-]", " ", name).lower().split()
    text = " ".join(WORDS.get(word, word) for word in words).strip().removesuffix(" at")
    return text[:1].upper() + text[1:]


def sentence(text: str) -> str:
    """Capitalise and end a message that was written for the command line."""
    return text[:1].upper() + text[1:] + ("" if text.endswith((".", "?")) else ".")


def meaning(reason: str) -> str:
    """Explain a refusal's reason."""
    return problem(Refusal(Reason(reason), bytes(16))).title


def plain(value: object, max_characters: int | None = None) -> str:
    """Format untrusted data on one line. Invisible characters, which can reorder or hide text, become escapes."""
    if isinstance(value, msgspec.Raw) and bytes(value).startswith(b'"'):
        value = msgspec.json.decode(value)
    text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
    if max_characters and len(text) > max_characters:
        return plain(text[:max_characters]) + "..."
    return text if text.isprintable() else text.translate({ord(c): _escape(c) for c in set(text)})


def _escape(character: str) -> str:
    return character if character.isprintable() else encode_basestring_ascii(character)[1:-1]


_JSON_TOKEN = re.compile(
    r'(?P<key>"(?:[^"\\]|\\.)*"(?=:))|(?P<string>"(?:[^"\\]|\\.)*")|(?P<literal>[\w.+-]+)|[^"\w-]+'
)


def json_tokens(value: object) -> list[tuple[str | None, str]]:
    """Format a value as indented JSON, split into pairs of a syntax class and its text. A large value stays compact."""
    raw = msgspec.json.encode(value)
    if len(raw) > MAX_HIGHLIGHTED_BYTES:
        text = raw.decode()
        if not text.isprintable():
            text = text.encode("ascii", "backslashreplace").decode().replace("\x7f", r"\x7f")
        return [(None, text)]
    tokens = _JSON_TOKEN.finditer(msgspec.json.format(raw).decode())
    return [(token.lastgroup, plain(token[0]) if token.lastgroup else token[0]) for token in tokens]


# Explanations never quote the receiver's response, because it can contain secrets.
FURTHER_ADVICE: Final[dict[str, str]] = {
    Code.REJECTED: "the device refused the command, which is final: dismiss it, and send a new command",
    Code.SENDER_FAILED: "the push was interrupted or hit an internal error: see the worker's log",
    EnqueueCode.DESTINATION_UNKNOWN: "the project has no such destination: check its name, or whether it is retired",
    EnqueueCode.DESTINATION_FULL: "the destination's backlog is full: fix the receiver, or raise the limit",
    EnqueueCode.IDEMPOTENCY_CONFLICT: "the idempotency key was used for other content: use a new key",
    EnqueueCode.PAYLOAD_INVALID: "the data does not match its kind: compare it with the kind's schema",
    EnqueueCode.SIGNING_KEY_MISSING: "the worker has no signing key: create one, or copy its file to the worker",
    EnqueueCode.SIGNING_FAILED: "the signing key is unusable: check its file on the worker's machine",
    EnqueueCode.EXPIRED: "the intent expired before a worker signed it: enqueue a new one",
}


def explain(code: str, status: int | None = None, *, is_nats: bool = False) -> str:
    """Return the likely cause of a failure, then its fix."""
    return advise(code, status, is_nats=is_nats) or FURTHER_ADVICE.get(code, code)


def _is_nats_url(url: str | None) -> bool:
    return url is not None and url.startswith("nats:")


def status_line(status: int) -> str:
    """Format 503 as `HTTP 503 Service Unavailable`."""
    return f"HTTP {status} {responses.get(status, '')}".strip()
