"""Tells an outage of our own network from receivers that cannot be reached.

One receiver that refuses connections has a fault of its own. If several hosts fail one after another and nobody answers
in between, the fault is on our side, and the attempts do not count.
"""

from urllib.parse import urlsplit

import msgspec

from postseal.rules.delivery import Attempted, Code

HOSTS = 3
_NOT_CONNECTED = {Code.CONNECT_TIMEOUT, Code.CONNECT_FAILED}


class Outage:
    """The hosts that one worker could not connect to since a receiver last answered."""

    def __init__(self) -> None:
        self._hosts: set[str] = set()

    def judge(self, attempted: Attempted, url: str) -> Attempted:
        """The same outcome, as a fault on our side during an outage."""
        if attempted.code not in _NOT_CONNECTED:
            if not attempted.ours:
                self._hosts.clear()
            return attempted
        if len(self._hosts) < HOSTS:
            self._hosts.add(urlsplit(url).netloc)
        return msgspec.structs.replace(attempted, ours=attempted.ours or len(self._hosts) >= HOSTS)
