"""A webhook receiver for development and tests. It verifies deliveries, detects duplicates and reports the results."""

import hashlib
import math
import re
import socket
import threading
import time
from collections import ChainMap
from collections.abc import Callable, Generator, Mapping
from contextlib import closing, contextmanager, suppress
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any, NamedTuple, cast
from urllib.parse import urlsplit

import msgspec

from postseal.client_tls import create_client_context
from postseal.delivery.push.secrets import ID, PROBE, SignatureInvalid, Verifier
from postseal.device.sending.events import ANY_KIND
from postseal.errors import PostsealError, Reason, Refused
from postseal.limits import Cache
from postseal.sensitive import hides_locals
from postseal.wire import ed25519
from postseal.wire.envelope import MAX_ENVELOPE_BYTES, Envelope, canonical_json, from_base64url, unwrap
from postseal.wire.payload import NO_KINDS, Kinds, open_delivery

MAX_KEY_SET_BYTES = 65_536
RELOAD_INTERVAL_S = 5.0
FETCH_TIMEOUT_S = 10.0
READ_TIMEOUT_S = 15.0
MAX_TRACKED = 100_000  # Deliveries to remember. A duplicate of a forgotten delivery counts as new.


class KeysUnreadable(PostsealError):
    """The key set cannot be loaded."""


class EnvelopeKeys:
    """A thread-safe cache of the JWK Set that `read` returns. It loads at once, and raises KeysUnreadable."""

    @hides_locals
    def __init__(self, read: Callable[[], bytes], clock: Callable[[], float] = time.monotonic) -> None:
        self._read, self._clock = read, clock
        self._keys = parse_key_set(read())
        self._reload_at_s = clock() + RELOAD_INTERVAL_S
        self._error: str | None = None
        self._lock = threading.Lock()

    def find(self, keyid: str) -> bytes | None:
        """Return a public key. Reloads the set at most every RELOAD_INTERVAL_S, to follow rotations and revocations.

        Raises KeysUnreadable if the id is unknown and the last reload failed.
        """
        if self._lock.locked() and (key := self._keys.get(keyid)):  # Another thread's reload may hang.
            return key
        with self._lock:
            if self._clock() >= self._reload_at_s:
                try:
                    self._keys, self._error = parse_key_set(self._read()), None
                except KeysUnreadable as error:
                    self._error = str(error)
                self._reload_at_s = self._clock() + RELOAD_INTERVAL_S
            if self._error and keyid not in self._keys:
                raise KeysUnreadable(self._error)
            return self._keys.get(keyid)


@hides_locals
def fetch_key_set(source: str, authorization: str | None = None) -> bytes:
    """Read a key set from a file or a URL, without following redirects. Raises KeysUnreadable."""
    if not source.startswith(("http://", "https://")):
        try:
            with Path(source).open("rb") as file:
                return file.read(MAX_KEY_SET_BYTES + 1)
        except OSError as error:
            raise KeysUnreadable(f"Cannot read {source}: {error.strerror}.") from None
    url = urlsplit(source)
    headers = {"Authorization": authorization} if authorization else {}
    try:
        connect = partial(HTTPSConnection, context=create_client_context()) if url.scheme == "https" else HTTPConnection
        with closing(connect(url.netloc, timeout=FETCH_TIMEOUT_S)) as connection:
            connection.request("GET", url._replace(scheme="", netloc="", fragment="").geturl(), headers=headers)
            with connection.getresponse() as response:
                if response.status == HTTPStatus.OK:
                    return response.read(MAX_KEY_SET_BYTES + 1)
                cause = f"status {response.status}"
                if response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
                    cause += '. Set ECHO_AUTHORIZATION to "Bearer CREDENTIAL", with a consumer or sender credential'
    except (HTTPException, OSError, ValueError) as error:
        # The error's message may quote the URL or the credential.
        cause = f"{type(error).__name__}. Check the URL. If it needs a proxy, download the keys to a file instead"
    raise KeysUnreadable(f"Cannot fetch the tenant's keys from {url.hostname}: {cause}.")


class _Jwk(msgspec.Struct):
    kty: str = ""
    crv: str = ""
    x: str = ""


class _JwkSet(msgspec.Struct):
    keys: list[_Jwk]


def parse_key_set(raw: bytes) -> dict[str, bytes]:
    """Return the Ed25519 keys of a JWK Set (RFC 8037) by their computed key ids. Raises KeysUnreadable."""
    if len(raw) > MAX_KEY_SET_BYTES:
        raise KeysUnreadable(f"The key set is larger than {MAX_KEY_SET_BYTES} bytes.")
    try:
        jwks = msgspec.json.decode(raw, type=_JwkSet).keys
        keys = [from_base64url(jwk.x) for jwk in jwks if (jwk.kty, jwk.crv) == ("OKP", "Ed25519")]
        for key in keys:
            ed25519.check_public_key(key)
    except ValueError, RecursionError:
        raise KeysUnreadable("The key set is not a valid JWK Set of Ed25519 keys.") from None
    return {ed25519.thumbprint(key): key for key in keys}


class Result(NamedTuple):
    """The result of a request. `delivery` is set if the request is authentic, `event` if it was accepted."""

    status: int
    why: str | None = None
    delivery: str | None = None
    event: Mapping[str, Any] | None = None


class Echo:
    """The checks of a receiver, safe for threads. `fail_first` fails that many attempts of each delivery."""

    def __init__(
        self, verifier: Verifier, keys: EnvelopeKeys, audience: str | None, kinds: Kinds = NO_KINDS, fail_first: int = 0
    ) -> None:
        self._verifier, self._keys = verifier, keys
        self._audience, self._fail_first = audience, fail_first
        # The service has checked a custom kind before signing, so a kind without a schema here is accepted.
        self._kinds: Kinds = ChainMap(dict(kinds), cast("Any", ANY_KIND))
        self._seen = Cache[bytes, bool](entries=MAX_TRACKED, ttl_s=math.inf, clock=time.monotonic)
        self._sequences = Cache[tuple[object, ...], bool](entries=MAX_TRACKED, ttl_s=math.inf, clock=time.monotonic)
        self._failures = Cache[str, int](entries=MAX_TRACKED, ttl_s=math.inf, clock=time.monotonic)
        self._lock = threading.Lock()

    def receive(self, headers: Mapping[str, str], body: bytes) -> Result:
        """Verify a request, then its envelope. Header names must be in lower case."""
        try:
            self._verifier.verify(headers, body, time.time())
        except SignatureInvalid as error:
            return Result(401, str(error))
        delivery = headers[ID]
        if body == PROBE:
            return Result(204, "a test of the destination", delivery)
        with self._lock:
            if (attempt := (self._failures.peek(delivery) or 0) + 1) <= self._fail_first:
                self._failures.put(delivery, attempt)
                return Result(500, f"failed on purpose ({attempt} of {self._fail_first})", delivery)
        try:
            return Result(204, None, delivery, self._accept(unwrap(body)))
        except Refused as error:
            return Result(400, str(error), delivery)
        except KeysUnreadable as error:
            return Result(503, str(error), delivery)

    def _accept(self, envelope: Envelope) -> dict[str, Any]:
        key = self._keys.find(envelope.keyid)
        if key is None:
            raise Refused(Reason.KEY_UNKNOWN, "the envelope's key is not in the tenant's key set")
        if not ed25519.verify(key, envelope.signed_bytes, envelope.signature):
            raise Refused(Reason.SIGNATURE_INVALID, "the envelope's signature is invalid")
        payload = open_delivery(envelope.payload, self._kinds)
        route = payload.route
        if route.audience is msgspec.UNSET or self._audience not in (None, route.audience):
            raise Refused(Reason.ROUTE_MISMATCH, "the envelope is for another audience")
        position = (route.tenant, route.project, route.audience, payload.sequence)
        data = msgspec.to_builtins(payload.data)
        # A restored service signs a delivery again with a new sequence and event id, but with the same key and data.
        fingerprint = hashlib.sha256(canonical_json([*position[:3], payload.idempotency_key, data])).digest()
        with self._lock:
            is_duplicate = bool(self._seen.peek(fingerprint))
            if not is_duplicate and self._sequences.peek(position):
                raise Refused(Reason.SEQUENCE_CONFLICT, "another event already has this sequence")
            self._seen.put(fingerprint, value=True)
            self._sequences.put(position, value=True)
        return {
            "tenant": route.tenant,
            "project": route.project,
            "audience": route.audience,
            "sequence": payload.sequence,
            "kind": data["kind"],
            "keyid": envelope.keyid,
            "eventIdentity": envelope.identity.hex(),
            "duplicate": is_duplicate,
        }


@contextmanager
def listen(receiver: Echo, host: str, port: int, on_result: Callable[[Result], None]) -> Generator[str]:
    """Serve in threads until the block ends, and yield the URL. `on_result` runs before each response is sent."""
    reporting = threading.Lock()

    class Handler(BaseHTTPRequestHandler):
        timeout = READ_TIMEOUT_S

        def do_POST(self) -> None:
            headers = {name.lower(): value for name, value in self.headers.items()}
            length = headers.get("content-length", "")
            if "transfer-encoding" in headers or not re.fullmatch(r"[0-9]{1,18}", length):
                result = Result(411, "the request needs a Content-Length")
            elif int(length) > MAX_ENVELOPE_BYTES:
                result = Result(413, f"the body is larger than {MAX_ENVELOPE_BYTES} bytes")
            else:
                result = receiver.receive(headers, self.rfile.read(int(length)))
            with reporting:
                on_result(result)
            self.send_response(result.status)
            self.end_headers()

        def handle(self) -> None:
            with suppress(ConnectionError):
                super().handle()

        def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - the base class names it
            """Write no access log: URLs may contain secrets."""

    class Server(ThreadingTCPServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        allow_reuse_address = daemon_threads = True
        request_queue_size = 1_024

    with Server((host, port), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.1], daemon=True).start()
        try:
            port = server.server_address[1]
            yield f"http://[{host}]:{port}/" if ":" in host else f"http://{host}:{port}/"
        finally:
            server.shutdown()
