"""Runs operations on a remote service through its admin API."""

import os
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from ipaddress import ip_address
from pathlib import Path
from time import sleep
from typing import Any, Final
from urllib.parse import urlencode, urlsplit

import msgspec

from postseal.cli.output import fail
from postseal.errors import Unavailable
from postseal.registry.fields import Request
from postseal.registry.operation import TENANT_HEADER, Operation, path_parameters

CONNECT_TIMEOUT_S: Final = 10
RESPONSE_TIMEOUT_S: Final = 300
"""A bulk operation responds only after its last transaction."""
MAX_RESPONSE_BYTES: Final = 64 * 1024 * 1024
RATE_LIMIT_RETRIES: Final = 10


class Problem(msgspec.Struct):
    """The parts of an error response that a command reports."""

    reason: str
    detail: str = ""


class RemoteService:
    """A client of the admin API. It verifies certificates and follows no redirects. A failure ends the command."""

    def __init__(self, url: str, credential_file: Path | None, tenant: str | None) -> None:
        try:
            parts = urlsplit(url)
            self._host, self._port, self._prefix = parts.hostname or "", parts.port, parts.path.rstrip("/")
            if parts.scheme not in ("http", "https") or not self._host or "@" in parts.netloc or not _is_token(url):
                raise ValueError
        except ValueError:
            fail("the URL of the service is not valid: write https://host[:port]")
        if parts.scheme == "http" and not _is_loopback(self._host):
            fail("http:// would send the credential unencrypted: use https://")
        self._connection_type = HTTPSConnection if parts.scheme == "https" else HTTPConnection
        self._address = parts.netloc

        if credential_file:
            credential = credential_file.read_text("ascii", "replace").strip()
            if not _is_token(credential):
                fail(f"{credential_file} must contain only the credential")
        else:
            credential = os.environ.get("POSTSEAL_CREDENTIAL", "").strip()
        if not _is_token(credential):
            fail("an operator's credential is required: set POSTSEAL_CREDENTIAL or use --credential-file")
        self._headers = {"Authorization": f"Bearer {credential}", "Content-Type": "application/json"}
        if tenant is not None:
            if not _is_token(tenant):
                fail(f"there is no tenant {tenant!r}")
            self._headers[TENANT_HEADER] = tenant

    def run(self, operation: Operation[Any, Any], request: Request) -> Any:
        """Return the operation's result. Raises Unavailable if the outcome is unknown."""
        target, body = _encode(operation, request)
        status, content = self._send(operation.method, target, body)
        for _ in range(RATE_LIMIT_RETRIES):
            # The rate limit applies before an operation starts, so repeating a write is safe too.
            if status != HTTPStatus.TOO_MANY_REQUESTS:
                break
            sleep(1)
            status, content = self._send(operation.method, target, body)
        try:
            if operation.result_type is None and status == HTTPStatus.NO_CONTENT:
                return None
            if operation.result_type is not None and status == operation.status:
                return msgspec.json.decode(content, type=operation.result_type)
            problem = msgspec.json.decode(content, type=Problem)
        except (ValueError, RecursionError):
            raise Unavailable(f"unexpected response from {self._address} (HTTP {status})") from None
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            raise Unavailable(problem.detail or problem.reason)
        if status == HTTPStatus.UNAUTHORIZED:
            fail("the service rejected the credential: check that it is complete and not expired or revoked")
        return fail(problem.detail or problem.reason)

    def _send(self, method: str, target: str, body: bytes | None) -> tuple[int, bytes]:
        port = self._port or self._connection_type.default_port
        with closing(self._connection_type(self._host, port, timeout=CONNECT_TIMEOUT_S)) as connection:
            try:
                connection.connect()
            except (OSError, UnicodeError) as error:
                fail(f"cannot connect to the service at {self._address}: {error}. Check the URL")
            try:
                connection.sock.settimeout(RESPONSE_TIMEOUT_S)
                connection.request(method, self._prefix + target, body, self._headers)
                with connection.getresponse() as response:
                    return response.status, response.read(MAX_RESPONSE_BYTES)
            except (OSError, HTTPException):
                raise Unavailable(f"no response from the service at {self._address}") from None


def _encode(operation: Operation[Any, Any], request: Request) -> tuple[str, bytes | None]:
    """Return the request target and the body."""
    values: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(request))
    in_path = {name: value for name in operation.path_fields if (value := values.pop(name)) is not None}
    path = next((path for path in operation.paths if set(path_parameters(path)) == in_path.keys()), None)
    if path is None:
        fail(
            f"on a remote service this command needs a {' and a '.join(sorted(operation.path_fields - in_path.keys()))}"
        )
    target = path.format_map(in_path)
    nullable = {field.json_name for field in operation.fields.values() if field.null_option}
    values = {name: value for name, value in values.items() if value is not None or name in nullable}
    if operation.method == "POST":
        return target, msgspec.json.encode(values) if operation.fields.keys() - operation.path_fields else None
    query = urlencode(values)
    return f"{target}?{query}" if query else target, None


def _is_token(text: str) -> bool:
    return bool(text) and all("!" <= character <= "~" for character in text)


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
