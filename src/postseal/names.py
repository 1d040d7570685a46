"""DNS lookups of the names that the operator configures: the database, the egress proxy and the broker.

Do not let the event loop or a library resolve a name. They queue all lookups for a few shared threads, and a lookup
stays queued after its caller has given up. `delivery/push/addresses.py` resolves the names that tenants choose.
"""

import asyncio
import math
import socket
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from ipaddress import ip_address

FRESH_S = 1.0
"""How long a result is reused. A failover that changes the DNS is noticed up to this much later."""
USE_STALE_AFTER_S = 0.25
TIMEOUT_S = 15.0
"""The system resolver has up to three name servers, and waits 5 s for each before it asks the next."""


class _Name:
    """A name's latest addresses and its lookup. Event loops in several threads may share it."""

    def __init__(self, host: str) -> None:
        self.known: tuple[list[str], float] = [], -math.inf  # The addresses, and when they arrived.
        self.started_s = -math.inf
        self._host = host
        self._running: tuple[Future[list[str]], threading.Thread] | None = None

    def look_up(self) -> Future[list[str]]:
        """Start a lookup unless one is running. Its thread does not delay the exit, and does not survive a fork."""
        if not self._running or self._running[0].done() or not self._running[1].is_alive():
            lookup = Future[list[str]]()
            lookup.set_running_or_notify_cancel()  # A cancelled caller must not cancel the lookup for the others.
            thread = threading.Thread(target=self._run, args=[lookup], name="postseal-name", daemon=True)
            try:
                thread.start()
            except RuntimeError:
                raise socket.gaierror(socket.EAI_AGAIN, "The process has reached its limit on threads") from None
            self._running, self.started_s = (lookup, thread), time.monotonic()
        return self._running[0]

    def _run(self, lookup: Future[list[str]]) -> None:
        try:
            found = socket.getaddrinfo(self._host, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            if getattr(error, "errno", None) == socket.EAI_NONAME:  # The old addresses may have a new owner.
                self.known = [], -math.inf
            lookup.set_exception(error if isinstance(error, OSError) else socket.gaierror("The name is not valid"))
        else:
            addresses = list(dict.fromkeys(str(address[0]) for *_, address in found))
            self.known = addresses, time.monotonic()
            lookup.set_result(addresses)


_names: dict[str, _Name] = {}


async def resolve(host: str, *, max_stale_s: float = 0.0) -> list[str]:
    """Return the host's IP addresses. Concurrent callers share one lookup. Raises OSError.

    If the lookup is slow or fails, return the last addresses, unless they are older than `max_stale_s`.
    """
    with suppress(ValueError):
        return [str(ip_address(host))]
    name = _names.get(host) or _names.setdefault(host, _Name(host))
    addresses, arrived_s = name.known
    age_s = time.monotonic() - arrived_s
    if age_s < FRESH_S:
        return addresses
    try:
        lookup = name.look_up()
        wait_s = name.started_s + USE_STALE_AFTER_S - time.monotonic() if age_s < max_stale_s else TIMEOUT_S
        async with asyncio.timeout(wait_s):
            return await asyncio.wrap_future(lookup)
    except OSError as error:
        if age_s < max_stale_s and (addresses := name.known[0]):
            return addresses
        if isinstance(error, TimeoutError):
            raise socket.gaierror(socket.EAI_AGAIN, "The name servers do not respond") from None
        raise
