"""`make bench-outbox`: postseal's deliveries, compared with other queues on the same PostgreSQL server.

The queues alternate, each with a fresh database, 600-byte payloads, and the same socket and durability. `bench/peers/`
drives the other queues as their authors do. Rates are medians over the rounds, in jobs per second:

* `enqueue_single`: one job per transaction on one connection, with a tenth of the jobs
* `enqueue_batch`: 1,000 jobs per transaction on one connection. postseal uses 10 callers with 100 each, and signs and
  audits every job
* `claim_settle`: one worker process with an empty handler, claiming 100 jobs at a time where possible. graphile-worker
  claims 500. postseal has 64 destinations in 4 tenants
* `http_rate`: postseal's worker pushing to a local receiver
* `http_client_rate`: postseal's HTTP client alone, with the same bodies and connections

Claim times are the median milliseconds for 100 deliveries, from the second half of each round:

* `claim_ms_empty`: with no backlog
* `claim_ms_million`: with a million pending deliveries, a tenth of them due in a month, and 100,000 dead letters
* `claim_ms_held`: the same, while another transaction stays open

Writes `bench/results/outbox.json`. `--no-peers --claims 0` measures only postseal's rates, and needs no Node.js.
"""

import argparse
import json
import os
import platform
import statistics
import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable
from importlib.metadata import version
from pathlib import Path

import psycopg
import uvloop
from psycopg.conninfo import conninfo_to_dict

from bench.outbound import Outbound, Receiver, fresh, receiving
from bench.peers import PEERS, Installed, Peer
from bench.rig import database, median, publish, workspace
from postseal.database.access import Access

PAYLOAD_BYTES = 600
BATCH = 1_000
"""The number of jobs is a multiple of this."""
FAR = DEAD = 0.1
"""The share of pending deliveries that is due in a month."""

Round = dict[str, float]


def main() -> None:
    """Run the benchmark that the arguments describe."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=50_000, help="that are enqueued in batches, and settled, each time")
    parser.add_argument("--rounds", type=int, default=3, help="how often each measurement is repeated")
    parser.add_argument("--pending", type=int, default=1_000_000, help="that wait while claims are timed")
    parser.add_argument("--claims", type=int, default=1_000, help="that are timed in each round")
    parser.add_argument("--peers", type=Path, default=Path("/var/tmp/postseal-bench-peers"), help="their folder")  # noqa: S108 - kept for the next run
    parser.add_argument("--no-peers", action="store_true", help="measure only postseal")
    options = parser.parse_args()
    installed = None if options.no_peers else Installed(options.peers.resolve())
    with workspace() as folder, database(folder / "home") as access, receiving(folder) as receiver:
        bench = Bench(access, folder, receiver, installed)
        results = bench.run(options.jobs, options.rounds)
        claims = bench.claims(options.pending, options.claims, options.rounds) if options.claims else [Round()]
        server = bench.server_version()
    ours, peers = results.pop("postseal"), results
    publish(
        "outbox",
        {
            "command": " ".join(["python -m bench.outbox", *sys.argv[1:]]),
            "cpus": os.cpu_count(),
            "jobs": options.jobs,
            "pending": options.pending,
            "versions": {
                "postseal": version("postseal"),
                "python": platform.python_version(),
                "postgresql": server,
                **(installed.versions() if installed else {}),
            },
            "ours": figures(ours) | {name: round(median(claims, name), 2) for name in claims[0]},
            "peers": {name: figures(rounds) for name, rounds in peers.items()},
            "rounds": {"postseal": ours, **peers, "claims": claims},
        },
    )


def figures(rounds: list[Round]) -> dict[str, int]:
    """The medians."""
    return {name: round(median(rounds, name)) for name in rounds[0]}


class Bench:
    """The measurements on one server."""

    def __init__(self, access: Access, folder: Path, receiver: Receiver, installed: Installed | None) -> None:
        self._access = access
        self._folder = folder
        self._receiver = receiver
        self._installed = installed

    def server_version(self) -> str:
        """Return PostgreSQL's version."""
        with psycopg.connect(self._access.owner) as owner:
            return str(owner.info.parameter_status("server_version"))

    def run(self, jobs: int, rounds: int) -> dict[str, list[Round]]:
        """Measure each queue in every round, and return the results by name."""
        measured: dict[str, list[Round]] = defaultdict(list)
        for number in range(rounds):
            print(f"round {number + 1} of {rounds}", file=sys.stderr)
            measured["postseal"].append(self._ours(round_to_batches(jobs), number))
            if self._installed:
                for peer in PEERS:
                    measured[peer.name].append(self._peer(self._installed, peer, round_to_batches(jobs * peer.part)))
        return measured

    def _ours(self, jobs: int, number: int) -> Round:
        with fresh(self._access, "bench_postseal") as access:
            outbound = Outbound(access, self._folder / f"round-{number}", self._receiver)

            def timed(action: Callable[[int], Awaitable[float]], count: int) -> float:
                self._checkpoint()
                return count / uvloop.run(once(action, count))

            singles = jobs // 10
            found = {
                "enqueue_single": timed(outbound.enqueue_single, singles),
                "enqueue_batch": timed(outbound.enqueue_batch, jobs),
                "claim_settle": timed(outbound.claim_settle, jobs + singles),
            }
            if abs(outbound.payload_bytes() - PAYLOAD_BYTES) > PAYLOAD_BYTES / 100:
                raise RuntimeError(f"payloads have {outbound.payload_bytes()} bytes")
            pushes = jobs // 5
            uvloop.run(once(outbound.enqueue_batch, pushes))
            found["http_rate"] = timed(outbound.http, pushes)
            found["http_client_rate"] = timed(outbound.http_client, pushes)
        return report("postseal", found)

    def _peer(self, installed: Installed, peer: Peer, jobs: int) -> Round:
        with fresh(self._access, "bench_peer") as access:
            environment = libpq_environment(access) | {"BENCH_PAYLOAD": peer_payload()}

            def timed(action: str, count: int, left: int) -> float:
                self._checkpoint()
                seconds = installed.drive(peer, action, count, environment)
                with psycopg.connect(access.owner) as owner:
                    row = owner.execute(peer.pending).fetchone()
                if row != (left,):
                    raise RuntimeError(f"{peer.name}: {row} jobs are pending after {action}, not {left}")
                return count / seconds

            singles = jobs // 10
            installed.drive(peer, "install", 0, environment)
            found = {
                "enqueue_single": timed("single", singles, singles),
                "enqueue_batch": timed("batch", jobs, jobs + singles),
                "claim_settle": timed("claim", jobs + singles, 0),
            }
        return report(peer.name, found)

    def claims(self, pending: int, count: int, rounds: int) -> list[Round]:
        """How long claims take, on two databases in turn."""
        with fresh(self._access, "bench_empty") as one, fresh(self._access, "bench_million") as other:
            empty = Outbound(one, self._folder / "empty", self._receiver)
            million = Outbound(other, self._folder / "million", self._receiver)
            print(f"filling in {pending:,} deliveries", file=sys.stderr)
            million.fill(pending, far=round(pending * FAR), dead=round(pending * DEAD))

            def timed(outbound: Outbound, *, held: bool) -> float:
                taken = uvloop.run(outbound.claims(count, held=held))
                return statistics.median(taken[count // 2 :])

            measured: list[Round] = []
            for number in range(rounds):
                print(f"claims: round {number + 1} of {rounds}", file=sys.stderr)
                found = {
                    "claim_ms_empty": timed(empty, held=False),
                    "claim_ms_million": timed(million, held=False),
                    "claim_ms_held": timed(million, held=True),
                }
                measured.append(report("claims", found))
        return measured

    def _checkpoint(self) -> None:
        """Flush earlier writes, so that they do not slow the next measurement."""
        with psycopg.connect(self._access.owner, autocommit=True) as owner:
            owner.execute("CHECKPOINT")


def round_to_batches(jobs: float) -> int:
    """Round to whole batches, at least one."""
    return max(1, int(jobs) // BATCH) * BATCH


async def once(action: Callable[[int], Awaitable[float]], count: int) -> float:
    """The action as a coroutine of its own."""
    return await action(count)


def report(name: str, found: Round) -> Round:
    """Print and return a round's results."""
    print(name, {key: round(value, 2) for key, value in found.items()}, file=sys.stderr)
    return found


def libpq_environment(access: Access) -> dict[str, str]:
    """Return libpq's environment variables for a database. The password stays in its file."""
    parts = conninfo_to_dict(access.owner)
    names = {"host": "PGHOST", "port": "PGPORT", "user": "PGUSER", "dbname": "PGDATABASE", "passfile": "PGPASSFILE"}
    return {variable: str(parts[name]) for name, variable in names.items()}


def peer_payload() -> str:
    """A JSON object of 600 bytes."""
    text = json.dumps({"kind": "task-status", "text": ""}, separators=(",", ":"))
    return text[:-2] + "x" * (PAYLOAD_BYTES - len(text)) + text[-2:]


if __name__ == "__main__":
    main()
