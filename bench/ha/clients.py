"""The clients that work during the faults and record their successes: devices, a feed reader and plain SQL writers."""

import threading
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count

import psycopg

from bench.ha.cluster import CHECKED_URL, NODES, STATE, UNCHECKED_URL, Node, postseal, wait_for
from bench.ha.history import EventKey
from postseal.consumer import Event, Feed
from postseal.device import Device
from postseal.device.enrolment import enrol
from postseal.device.storage.home import Home
from postseal.errors import Refused

DEVICES = 6
INTERVAL_S = 0.2


class Clients:
    """Threads that run until the program ends."""

    def __init__(self) -> None:
        self.commits_s: list[float] = []
        self.acknowledged_s: dict[EventKey, float] = {}
        self.followed: list[Event] = []
        self._names = [f"device-{number}" for number in range(DEVICES)]
        self._draining = threading.Event()
        postseal("tenant create acme")
        postseal("project create acme apollo")
        credential = postseal("credential create acme --role consumer --project apollo")["credential"]
        self._open_feed = partial(Feed, CHECKED_URL, credential, project="apollo")
        for name, url in zip(self._names, [CHECKED_URL, UNCHECKED_URL] * (DEVICES // 2), strict=True):
            code = postseal(f"device invite acme {name} --project apollo")["code"]
            enrol(Home(STATE / name), url=url, tenant="acme", device=name, code=code)
        self._devices = [_start(self._send, name) for name in self._names]
        self._reader = _start(self._follow)
        for node in NODES:
            _start(self._write, node)

    def acknowledgements_s(self) -> list[list[float]]:
        """Return the times of each device's acknowledgements."""
        recorded = self.acknowledged_s.copy()
        return [[at_s for (device, _), at_s in recorded.items() if device == name] for name in self._names]

    def wait_for_progress(self) -> None:
        """Wait until every device gets an acknowledgement that cannot have been on its way already."""
        after_s = time.time() + 2
        wait_for("the devices", lambda: all(each and each[-1] > after_s for each in self.acknowledgements_s()))

    def finish(self) -> list[Event]:
        """Drain the outboxes, let the reader catch up, and return the feed as a new reader sees it."""
        self._draining.set()
        wait_for("empty outboxes", lambda: not any(device.is_alive() for device in self._devices))
        with self._open_feed(follow=False, retry_for_s=10) as feed:
            events = list(feed)
        wait_for("the reader", lambda: self.followed[-1].position >= events[-1].position or not self._reader.is_alive())
        return events

    def _send(self, name: str) -> None:
        heartbeat = {"bootId": str(uuid.uuid4()), "queueDepth": 0}
        waiting: dict[int, EventKey] = {}
        counter = count()
        with Device(STATE / name) as device, device.connected():
            while waiting or not self._draining.is_set():
                if not self._draining.is_set():
                    number = next(counter)
                    waiting[device.send("heartbeat", heartbeat | {"uptimeMs": number}).sequence] = name, number
                time.sleep(INTERVAL_S)
                # A rejected event also stops being pending. It then counts as lost.
                pending = device.outbox.load(list(device.outbox.pending_sizes("apollo", 10_000)))
                for sequence in waiting.keys() - {event.sequence for event in pending}:
                    self.acknowledged_s[waiting.pop(sequence)] = time.time()

    def _follow(self) -> None:
        try:
            with self._open_feed(subscription="ha") as feed:
                for event in feed:
                    self.followed.append(event)
                    feed.ack(event)
        except Refused as refusal:
            print(f"The reader stopped: {refusal}")  # The positions that it has not read fail the run.

    def _write(self, node: Node) -> None:
        """Commit whenever this node allows it. With a writer on each node, finding the new primary takes no time."""
        while True:
            with suppress(psycopg.OperationalError), node.connect() as connection:
                while True:
                    write = "SELECT pg_logical_emit_message(true, 'ha', '') WHERE NOT pg_is_in_recovery()"
                    if connection.execute(write).rowcount:
                        self.commits_s.append(time.time())
                    time.sleep(INTERVAL_S / 2)
            time.sleep(INTERVAL_S / 2)


def _start(work: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=work, args=arguments, daemon=True)
    thread.start()
    return thread
