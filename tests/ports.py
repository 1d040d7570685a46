"""Ports for programs that cannot listen on port 0, because they restart or their address is needed first."""

import os
import secrets
import socket
from contextlib import suppress

# A port is unbound while its program restarts. So each worker has its own ports, and returns none of them twice.
_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_UNUSED = list(range(10_000 + _WORKER, 30_000, int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))))


def free_port() -> int:
    """Return an unused port below the ephemeral range, so that the kernel gives it to no other socket."""
    while True:
        port = _UNUSED.pop(secrets.randbelow(len(_UNUSED)))
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
