"""Scripted servers that respond in place of the service."""

import json
import socket
import ssl
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from urllib.parse import urlsplit

Script = Callable[[socket.socket], None]
"""Serves one connection."""


@contextmanager
def listening(
    script: Script, context: ssl.SSLContext | None = None, at: tuple[str, int] = ("127.0.0.1", 0)
) -> Generator[int]:
    """Serve each connection in its own thread, and yield the port."""
    held: list[socket.socket] = []
    threads: list[threading.Thread] = []

    def converse(connection: socket.socket) -> None:
        with suppress(OSError):  # the other side hangs up
            if context is None:
                script(connection)
            else:
                with context.wrap_socket(connection, server_side=True) as secured:
                    script(secured)

    def accept() -> None:
        with suppress(OSError):
            while True:
                connection, _ = listener.accept()
                held.append(connection)
                threads.append(threading.Thread(target=converse, args=[connection]))
                threads[-1].start()

    with socket.create_server(at) as listener:
        accepting = threading.Thread(target=accept)
        accepting.start()
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            accepting.join()
            for connection in held:
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
            for thread in threads:
                thread.join()
            for connection in held:
                connection.close()


def read_request(connection: socket.socket) -> bytes:
    """Read a request's head and body. The result is empty at EOF."""
    raw = b""
    while b"\r\n\r\n" not in raw:
        if not (more := connection.recv(65536)):
            return b""
        raw += more
    head, _, body = raw.partition(b"\r\n\r\n")
    length = next((int(line[15:]) for line in head.lower().split(b"\r\n") if line.startswith(b"content-length:")), 0)
    while len(body) < length:
        if not (more := connection.recv(65536)):
            return b""
        body += more
    return head + b"\r\n\r\n" + body


def answer(status: str, body: bytes = b"", *fields: str) -> bytes:
    """Build a response with the service's content type, unless the body is HTML or `fields` overrides it."""
    media_type = "text/html" if body.startswith(b"<") else "application/json"
    if media_type == "application/json" and not status.startswith("200"):
        media_type = "application/problem+json"
    head = "".join(f"{field}\r\n" for field in [*fields, f"Content-Type: {media_type}"])
    return f"HTTP/1.1 {status}\r\n{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


def responding(*answers: bytes) -> Script:
    """Send these responses in order, repeating the last one forever."""

    def script(connection: socket.socket) -> None:
        left = list(answers)
        while read_request(connection):
            connection.sendall(left.pop(0) if len(left) > 1 else left[0])

    return script


def problem(reason: str, **members: object) -> bytes:
    """The body of a refusal in the service's form."""
    return json.dumps({"type": f"/problems/{reason}", "reason": reason, **members}).encode()


def forward(url: str, request: bytes) -> bytes:
    """Return the response of the service at `url`."""
    to = urlsplit(url)
    with socket.create_connection((to.hostname or "", to.port or 0)) as onwards:
        onwards.sendall(request.replace(b"\r\n", b"\r\nConnection: close\r\n", 1))
        return b"".join(iter(lambda: onwards.recv(65536), b""))


def between(url: str, intercept: Callable[[bytes], bytes | None]) -> Script:
    """Proxy the service at `url`, responding with the result of `intercept`.

    None forwards the request. An empty response closes the connection.
    """

    def script(connection: socket.socket) -> None:
        while request := read_request(connection):
            response = intercept(request)
            if response is None:
                response = forward(url, request)
            connection.sendall(response)
            if not response or b"close" in response:
                connection.shutdown(socket.SHUT_RDWR)
                return

    return script


def recording(requests: list[bytes], response: bytes) -> Script:
    """Record each request, and send the response."""

    def script(connection: socket.socket) -> None:
        while request := read_request(connection):
            requests.append(request)
            connection.sendall(response)

    return script
