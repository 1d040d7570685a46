"""Readers agree with a model of the feed while they and two servers are killed, gaps are filled and floors are raised.

In each round, some devices take one step of their state machine concurrently, and a process is killed meanwhile.
"""

import hashlib
import json
import os
import random
import sqlite3
import subprocess
import sys
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import cycle, groupby
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from feed_project import TASK

from fleet import Device, enrol, issue, payload_of
from ports import free_port
from postseal.database.access import Access
from postseal.device.network.http import HttpClient, Session
from postseal.device.network.responses import Response
from postseal.errors import Unreachable
from until import until

pytestmark = pytest.mark.system

READERS: list[dict[str, Any]] = [
    {},
    {"verify": True, "kind": "task-status"},
    {"subscription": "billing", "partition": (1, 2)},
    {"subscription": "billing", "partition": (2, 2)},
]
WAIT_LIMIT_S = 100


class Process:
    """A program that can be killed and started again."""

    def __init__(self, command: list[Any], **environment: str) -> None:
        self._start = partial(subprocess.Popen, command, env=os.environ | environment)
        self.running = self._start()

    def restart(self) -> None:
        """Send SIGKILL and start the program again. It must not have ended by itself."""
        assert self.running.poll() is None
        self.close()
        self.running = self._start()

    def close(self) -> None:
        """Send SIGKILL."""
        self.running.kill()
        self.running.wait()


class Item(NamedTuple):
    """An event, or without `event_id` a closed range."""

    position: int
    check: str
    device: str
    first: int
    last: int
    event_id: str | None


class Reader(Process):
    """A process of feed_reader.py."""

    def __init__(self, file: Path, options: dict[str, Any]) -> None:
        self.file, self.options = file, options
        self._query("PRAGMA journal_mode = WAL")
        self._query("CREATE TABLE seen (run, position, feed_check, device, first, last, event_id)")
        super().__init__([sys.executable, Path(__file__).with_name("feed_reader.py"), file, json.dumps(options)])

    def _query(self, statement: str) -> list[Any]:
        with closing(sqlite3.connect(self.file, timeout=WAIT_LIMIT_S)) as database:
            return database.execute(statement).fetchall()

    def runs(self, through: int) -> list[list[Item]]:
        """Wait for a position, then return the items that were read between restarts."""

        def has_arrived() -> bool:
            assert self.running.poll() is None
            return self._query("SELECT position FROM seen ORDER BY rowid DESC LIMIT 1") >= [(through,)]

        until(has_arrived, within_s=WAIT_LIMIT_S)
        rows = self._query("SELECT * FROM seen ORDER BY rowid")
        return [[Item(*row[1:]) for row in run] for _, run in groupby(rows, lambda row: row[0])]


def call(urls: list[str], credential: str, path: str, body: bytes | None = None) -> Response:
    """Try the servers in turn until one gives a final response."""
    headers = {"Content-Type": "application/x-ndjson" if path.endswith("batch") else "application/json"}
    responses, servers = list[Response](), cycle(urls)

    def attempt() -> bool:
        with suppress(Unreachable), closing(HttpClient(Session(next(servers), credential))) as client:
            responses.append(client.request("POST" if body else "GET", path, body, headers, 0))
            return not any(json.loads(line).get("retryable") for line in responses[-1].body.splitlines())
        return False

    until(attempt, within_s=WAIT_LIMIT_S)
    return responses[-1]


class Stream:
    """A device, and the model of its stream: the payload at each decided sequence, or None where it was closed."""

    def __init__(self, device: Device, operator: str, urls: list[str], seed: int) -> None:
        self.device, self.operator, self.urls = device, operator, urls
        self.random = random.Random(f"{seed} {device.name}")
        self.decided: dict[int, dict[str, Any] | None] = {}
        self.last_batch = b""

    def step(self) -> str:
        """Apply one of the possible actions to the service and the model, and return its name."""
        highest, choose = max(self.decided, default=0), self.random.choice
        gaps = [sequence for sequence in range(1, highest) if sequence not in self.decided]
        action = choose(["send", "skip"] + ["resend"] * bool(highest) + ["fill", "fill", "close"] * bool(gaps))
        urls = self.random.sample(self.urls, 2)
        if action == "close":
            floor = choose(gaps) + choose([0, 1, 5])
            path = f"/v1/admin/projects/apollo/streams/{self.device.name}/raise-floor"
            body = json.dumps({"floor": floor, "reason": "lost", "force": True}).encode()
            assert call(urls, self.operator, path, body).reason in ("", "conflict")  # A repeat conflicts.
            self.decided = dict.fromkeys(range(1, floor + 1)) | self.decided
            return action
        if action != "resend":
            first = highest + (choose([2, 3]) if action == "skip" else 1)
            sequences = [choose(gaps)] if action == "fill" else range(first, first + choose([1, 3, 10]))
            bodies = [self.device.envelope(sequence, **choose([{}, {"data": TASK}])) for sequence in sequences]
            self.decided |= zip(sequences, map(payload_of, bodies), strict=True)
            self.last_batch = b"\n".join(bodies)
        response = call(urls, self.device.token.reveal(), "/v1/envelopes/batch", self.last_batch)
        assert all("outcome" in json.loads(line) for line in response.body.splitlines()), response.body
        return action

    def visible(self) -> list[tuple[int, str | None]]:
        """Return each sequence before the first gap, with its event id."""
        ordered = enumerate(sorted(self.decided.items()), 1)
        return [(sequence, payload and payload["eventId"]) for n, (sequence, payload) in ordered if n == sequence]


def check_readers(readers: list[Reader], streams: dict[str, Stream], head: int) -> None:
    feed = [item for run in readers[0].runs(head) for item in run]
    assert [item.position for item in feed] == list(range(1, head + 1))
    seen = defaultdict(list)
    for item in feed:
        seen[item.device] += [(sequence, item.event_id) for sequence in range(item.first, item.last + 1)]
    for name, stream in streams.items():
        assert seen[name] == stream.visible(), name

    def is_selected(item: Item, options: dict[str, Any]) -> bool:
        payload = streams[item.device].decided[item.first]
        if "kind" in options:
            return payload is None or payload["data"]["kind"] == options["kind"]
        number, count = options["partition"]
        return number == 1 + int.from_bytes(hashlib.sha256(item.device.encode()).digest()[:2]) % count

    for reader in readers[1:]:
        expected, done = [item for item in feed if is_selected(item, reader.options)], 0
        for run in reader.runs(expected[-1].position):
            start = expected.index(run[0])
            # A subscription repeats the events after its last saved acknowledgement.
            assert start <= done if "subscription" in reader.options else start == done
            assert run == expected[start : start + len(run)]
            done = max(done, start + len(run))
        assert done == len(expected)


def run_campaign(access: Access, folder: Path, seed: int, *, devices: int, rounds: int, check_every: int) -> None:
    chance, ports = random.Random(seed), [free_port(), free_port()]
    urls = [f"http://127.0.0.1:{port}" for port in ports]
    enrolled = [enrol(access, f"device-{number}") for number in range(devices)]
    consumer, operator = (issue(access, "acme", None, ["apollo"], role).reveal() for role in ("consumer", "operator"))
    streams = {device.name: Stream(device, operator, urls, seed) for device in enrolled}
    serve = [Path(sys.executable).with_name("postseal"), "serve", "--no-worker", "--port"]
    environment = {
        "POSTSEAL_DATABASE_URL": access.owner,
        "POSTSEAL_ROLES_FILE": str(access.passfile),
        "POSTSEAL_LOG_LEVEL": "error",
    }
    actions, victims, readers = Counter[str](), list[Process](), list[Reader]()
    with ExitStack() as stack, ThreadPoolExecutor(8) as pool:
        servers = [stack.enter_context(closing(Process([*serve, str(port)], **environment))) for port in ports]
        for number, options in enumerate(READERS):
            connection = {"url": urls[number % 2], "credential": consumer, "project": "apollo"}
            readers.append(stack.enter_context(closing(Reader(folder / f"{number}.db", options | connection))))
        for number in range(1, rounds + 1):
            for url in urls:
                call([url], consumer, "/v1/projects/apollo/events?limit=1")
            steps = [pool.submit(stream.step) for stream in chance.sample(list(streams.values()), min(devices, 100))]
            chance.choice(steps).result()
            victims = victims or chance.sample(servers + readers, len(servers + readers))
            victims.pop().restart()
            actions.update(step.result() for step in steps)
            if number % check_every == 0:
                head = call(urls, consumer, "/v1/projects/apollo/events?limit=1").read(dict)["head"]
                check_readers(readers, streams, head)
    assert actions.keys() == {"send", "skip", "resend", "fill", "close"}
    print(f"{head} positions, {rounds} kills, {dict(actions)}")


def test_readers_match_the_model_after_each_process_is_killed(access: Access, tmp_path: Path):
    run_campaign(access, tmp_path, seed=1, devices=12, rounds=6, check_every=2)


@pytest.mark.soak
def test_readers_of_a_thousand_devices_match_the_model(access: Access, tmp_path: Path, seed: int):
    run_campaign(access, tmp_path, seed, devices=1_000, rounds=120, check_every=10)
