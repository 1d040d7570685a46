"""A receiver's copy of a tenant's public signing keys."""

import threading
import time
from collections.abc import Callable
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from postseal.errors import PostsealError
from postseal.wire import base64url, ed25519

MAX_KEY_SET_BYTES = 65_536
RELOAD_INTERVAL_S = 5.0
FETCH_TIMEOUT_S = 10.0


class KeysUnreadable(PostsealError):
    """The key set cannot be loaded."""


class EnvelopeKeys:
    """A thread-safe cache of the JWK Set that `read` returns. It loads at once, and raises KeysUnreadable."""

    def __init__(self, read: Callable[[], bytes], clock: Callable[[], float] = time.monotonic) -> None:
        self._read, self._clock = read, clock
        self._keys = parse_key_set(read())
        self._reload_at_s = clock() + RELOAD_INTERVAL_S
        self._error: str | None = None
        self._lock = threading.Lock()

    def find(self, keyid: str) -> bytes | None:
        """Return a public key. An unknown id reloads the set, at most every RELOAD_INTERVAL_S, to follow rotations.

        Raises KeysUnreadable if the id is unknown and the last reload failed.
        """
        if key := self._keys.get(keyid):
            return key
        with self._lock:
            if self._clock() >= self._reload_at_s:
                try:
                    self._keys, self._error = parse_key_set(self._read()), None
                except KeysUnreadable as error:
                    self._error = str(error)
                self._reload_at_s = self._clock() + RELOAD_INTERVAL_S
            if self._error:
                raise KeysUnreadable(self._error)
            return self._keys.get(keyid)


def fetch_key_set(source: str, authorization: str | None = None) -> bytes:
    """Read a key set from a file or a URL, without following redirects. Raises KeysUnreadable."""
    if not source.startswith(("http://", "https://")):
        try:
            with Path(source).open("rb") as file:
                return file.read(MAX_KEY_SET_BYTES + 1)
        except OSError as error:
            raise KeysUnreadable(f"Cannot read {source}: {error.strerror}.") from None
    url = urlsplit(source)
    connect = HTTPSConnection if url.scheme == "https" else HTTPConnection
    headers = {"Authorization": authorization} if authorization else {}
    try:
        with closing(connect(url.netloc, timeout=FETCH_TIMEOUT_S)) as connection:
            connection.request("GET", url._replace(scheme="", netloc="", fragment="").geturl(), headers=headers)
            with connection.getresponse() as response:
                if response.status == HTTPStatus.OK:
                    return response.read(MAX_KEY_SET_BYTES + 1)
                cause = f"status {response.status}"
    except (HTTPException, OSError, ValueError) as error:
        cause = type(error).__name__  # The message may quote the URL or the credential.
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
        keys = [base64url.decode(jwk.x) for jwk in jwks if (jwk.kty, jwk.crv) == ("OKP", "Ed25519")]
        for key in keys:
            ed25519.check_public_key(key)
    except (ValueError, RecursionError):
        raise KeysUnreadable("The key set is not a valid JWK Set of Ed25519 keys.") from None
    return {ed25519.thumbprint(key): key for key in keys}
