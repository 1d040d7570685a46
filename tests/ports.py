"""Ports for programs that cannot listen on port 0, because they restart or their address is needed first."""

import secrets
import socket
from contextlib import suppress


def free_port() -> int:
    """Return an unused port below the ephemeral range, so that the kernel gives it to no other socket."""
    while True:
        port = 10_000 + secrets.randbelow(20_000)
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
