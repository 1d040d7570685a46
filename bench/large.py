"""`make bench-large`: whether gaps, a single busy stream or a large database slow ingest down.

* `no_gaps` and `gaps`: 16 streams in order, or with 512 gaps each. Envelopes alternately fill the lowest gap and open a
  new one at the end of the window.
* `many` and `one`: 16 streams, or a single stream. The connections share one request list and stay within the window.
* `small` and `large`: 10,000 stored identities, or ten million (`--identities`). The small database is refilled before
  each measurement.

Each pair alternates after a warm-up, and its ratio is the second median over the first. All runs use 16 connections and
batches of 100, or of 32 in the second pair. `large` has its own database and server. The rate limit is raised so that
one device can send the whole load.

One stream has half of the stored identities. Every identity has an audit event, and the newest tenth have payloads.
Writes `bench/results/large.json`.
"""

import argparse
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, LiteralString

import psycopg

from bench.rig import (
    BATCH,
    BATCH_CONNECTIONS,
    Device,
    Share,
    Site,
    enrolled,
    in_order,
    median,
    publish,
    requests_each,
    site,
    workspace,
)
from postseal.database.access import Access
from postseal.rules.stream import bitmap_to_bytes
from postseal.settings import Settings

# The highest expected rate determines how many envelopes are signed in advance.
MAX_PER_S = 15_000
SMALL_IDENTITIES = 10_000
IDENTITIES = 10_000_000
FILL_ROWS = 100_000
FIRST_FILLED_MS = 1_600_000_000_000
"""The timestamp of the first generated event id. It precedes every event that the devices send."""
PAYLOADS_KEPT = 0.1
WINDOW = Settings().window
ALTERNATE_GAPS = sum(1 << bit for bit in range(1, WINDOW, 2))
"""The bitmap `streams.above` with every second sequence missing, starting just above the cursor."""
SERVER_SETTINGS = {"sync_permits_per_s": 1_000_000, "sync_burst": 1_000_000}
LISTED_BATCH = 32
LISTED_AHEAD = WINDOW // LISTED_BATCH
"""The number of requests that fit into the window together."""

Measurement = Callable[[float], dict[str, float]]
"""Takes a duration in seconds, and returns the result of `Site.drive`."""

# Event ids are UUIDv7 with one millisecond per sequence, and key hashes are spread over their index, as in real
# data. Hashes replace random numbers, which took half of PostgreSQL's time.
FILL: LiteralString = """
WITH retained AS (
    INSERT INTO identities (tenant, stream, sequence, event_id, idempotency_hash, event_identity, keyid, accepted_at)
    SELECT s.tenant, s.stream, n,
           overlay(overlay(md5('event:' || s.producer || ':' || n)
               PLACING lpad(to_hex(%(first_ms)s::bigint + n), 12, '0') || '7' FROM 1) PLACING '8' FROM 17)::uuid,
           md5('key:' || s.producer || ':' || n)::uuid, sha256(convert_to(s.producer || ':' || n, 'UTF8')), k.keyid,
           clock_timestamp()
    FROM streams s
    JOIN keys k ON k.tenant = s.tenant AND k.device = s.producer
    CROSS JOIN generate_series(%(first)s::bigint, %(last)s::bigint, %(step)s::bigint) AS n
    WHERE s.tenant = 'bench' AND s.project = 'main' AND s.producer = %(device)s
    RETURNING tenant, stream, sequence, event_id, idempotency_hash, event_identity
), stored AS (
    INSERT INTO payloads (tenant, stream, sequence, expires_at, payload, signature)
    SELECT tenant, stream, sequence, clock_timestamp() + interval '90 days',
           decode(repeat('7b', 430), 'hex'), decode(repeat('aa', 64), 'hex')
    FROM retained WHERE sequence > %(expired)s
)
INSERT INTO audit_events (tenant, project, account, device, action, outcome, event_identity, correlation_id)
SELECT tenant, 'main', 'bench', %(device)s, 'envelope', 'accepted', event_identity, event_id
FROM retained
"""

MOVE: LiteralString = """
UPDATE streams SET contiguous = %(contiguous)s, highest = %(highest)s, above = %(above)s
WHERE tenant = 'bench' AND project = 'main' AND producer = %(device)s
"""

WITH_BITMAP: LiteralString = """
SELECT count(*) FROM streams
WHERE tenant = 'bench' AND project = 'main' AND producer = ANY(%(devices)s) AND above = %(above)s
"""


def main() -> None:
    """Run the benchmark that the arguments describe."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=30, help="length of each measurement")
    parser.add_argument("--rounds", type=int, default=3, help="how often each is repeated")
    parser.add_argument("--warm-up", type=float, default=5, help="seconds of each before its pair's first round")
    parser.add_argument("--identities", type=int, default=IDENTITIES, help="how many the large database holds")
    options = parser.parse_args()
    with workspace() as folder:
        results = run(folder, options.seconds, options.rounds, options.warm_up, options.identities)
    publish("large", results)


def run(folder: Path, seconds: float, rounds: int, warm_up: float, identities: int) -> dict[str, Any]:
    """Measure the three pairs on two sites in `folder`."""

    def alternate(pair: Mapping[str, Measurement]) -> dict[str, list[dict[str, float]]]:
        for measure in pair.values():
            measure(warm_up)
        measured: dict[str, list[dict[str, float]]] = {name: [] for name in pair}
        for number in range(rounds):
            print(f"{' and '.join(pair)}: round {number + 1} of {rounds}", file=sys.stderr)
            for name, measure in pair.items():
                measured[name].append(measure(seconds))
        return measured

    with site(folder, "small", SERVER_SETTINGS) as small, site(folder, "large", SERVER_SETTINGS) as large:
        bench = Bench(small, large)
        gaps = alternate({"no_gaps": bench.no_gaps, "gaps": bench.gaps})
        streams = alternate({"many": bench.many, "one": bench.one})
        bench.fill_large(identities)
        sizes = alternate({"small": bench.small, "large": bench.large})
    return {
        "command": " ".join(["python -m bench.large", *sys.argv[1:]]),
        "cpus": os.cpu_count(),
        "identities": identities,
        **figures(sizes),
        **figures(gaps),
        **figures(streams),
        "rounds": sizes | gaps | streams,
    }


def figures(measured: Mapping[str, Sequence[Mapping[str, float]]]) -> dict[str, float]:
    """Return a pair's rates, its CPU microseconds per envelope, and the ratio of its rates."""
    found: dict[str, float] = {}
    for name, rounds in measured.items():
        found[f"{name}_rate"] = round(median(rounds, "rate"))
        found[f"{name}_server_cpu_us"] = round(median(rounds, "server_cpu_us"), 1)
        found[f"{name}_postgres_cpu_us"] = round(median(rounds, "postgres_cpu_us"), 1)
    first, second = measured
    found[f"{second}_ratio"] = round(median(measured[second], "rate") / median(measured[first], "rate"), 2)
    return found


class Bench:
    """The measurements, in envelopes per second. Only `large` uses the large site."""

    def __init__(self, small: Site, large: Site) -> None:
        self._small_site = small
        self._large_site = large
        self._smooth, self._holed, self._many, self._small = (
            sixteen(small.access, name) for name in ("smooth", "holed", "many", "small")
        )
        (self._hot,) = enrolled(small.access, ["hot"])
        self._large = sixteen(large.access, "large")
        make_gaps(small.access, self._holed)

    def fill_large(self, identities: int) -> None:
        """Fill the large site with identities."""
        fill(self._large_site.access, self._large, identities)
        finish_maintenance(self._large_site.access)

    def no_gaps(self, seconds: float) -> dict[str, float]:
        """16 streams, in order."""
        return batches(self._small_site, self._smooth, seconds)

    def gaps(self, seconds: float) -> dict[str, float]:
        """16 streams that keep their gaps throughout."""
        each = requests_each(self._holed, MAX_PER_S * seconds, BATCH) * BATCH
        shares = [Share(device, among_gaps(device.sequence, each)) for device in self._holed]
        result = self._small_site.drive(shares, BATCH, seconds)
        require_gaps(self._small_site.access, self._holed)
        return result

    def many(self, seconds: float) -> dict[str, float]:
        """16 streams, from one list."""
        shares = in_order(self._many, MAX_PER_S * seconds, LISTED_BATCH)
        return self._small_site.drive(shares, LISTED_BATCH, seconds, ahead=LISTED_AHEAD)

    def one(self, seconds: float) -> dict[str, float]:
        """One stream, from one list."""
        (whole,) = in_order([self._hot], MAX_PER_S * seconds, LISTED_BATCH)
        shares = split_share(whole, BATCH_CONNECTIONS, LISTED_BATCH)
        return self._small_site.drive(shares, LISTED_BATCH, seconds, ahead=LISTED_AHEAD)

    def small(self, seconds: float) -> dict[str, float]:
        """16 streams with ten thousand identities in all, alone in their database."""
        empty(self._small_site.access)
        fill(self._small_site.access, self._small, SMALL_IDENTITIES)
        finish_maintenance(self._small_site.access)
        return batches(self._small_site, self._small, seconds)

    def large(self, seconds: float) -> dict[str, float]:
        """16 streams in the large database."""
        return batches(self._large_site, self._large, seconds)


def sixteen(access: Access, name: str) -> list[Device]:
    """Enrol one device per connection."""
    return enrolled(access, [f"{name}-{number}" for number in range(BATCH_CONNECTIONS)])


def batches(measured_site: Site, devices: Sequence[Device], seconds: float) -> dict[str, float]:
    """In batches of 100, one at a time on each device's connection."""
    return measured_site.drive(in_order(devices, MAX_PER_S * seconds, BATCH), BATCH, seconds)


def split_share(whole: Share, parts: int, lines: int) -> list[Share]:
    """Split a share's requests round robin into several shares."""
    first, last = whole.sequences[0], whole.sequences[-1]
    requests = range(first, last + 1 - (last + 1 - first) % (parts * lines), lines)
    return [
        Share(whole.device, [request + line for request in requests[part::parts] for line in range(lines)])
        for part in range(parts)
    ]


def among_gaps(contiguous: int, count: int) -> list[int]:
    """Return sequences that keep the number of gaps constant.

    The first of each pair fills the lowest gap, which advances the cursor by two. The second is the window's last.
    """
    return [
        sequence
        for cursor in range(contiguous, contiguous + count, 2)
        for sequence in (cursor + 1, cursor + 2 + WINDOW)
    ]


def make_gaps(access: Access, devices: Sequence[Device]) -> None:
    """Store every second sequence of the window in empty streams."""
    with psycopg.connect(access.owner) as owner:
        owner.execute("SET LOCAL search_path = postseal")
        for device in devices:
            names = {
                "device": device.name,
                "first": 2,
                "last": WINDOW,
                "step": 2,
                "expired": 0,
                "first_ms": FIRST_FILLED_MS,
            }
            owner.execute(FILL, names)
            cursor = {"contiguous": 0, "highest": WINDOW, "above": bitmap_to_bytes(ALTERNATE_GAPS)}
            owner.execute(MOVE, names | cursor)


def require_gaps(access: Access, devices: Sequence[Device]) -> None:
    """Raise RuntimeError unless all streams have a window of alternate gaps."""
    with psycopg.connect(access.owner) as owner:
        owner.execute("SET LOCAL search_path = postseal")
        wanted = {"devices": [device.name for device in devices], "above": bitmap_to_bytes(ALTERNATE_GAPS)}
        row = owner.execute(WITH_BITMAP, wanted).fetchone()
    if row != (len(devices),):
        raise RuntimeError("the gaps closed during the measurement")


def fill(access: Access, devices: Sequence[Device], identities: int) -> None:
    """Fill empty streams with consecutive identities, and print the progress."""
    done = 0
    with psycopg.connect(access.owner, autocommit=True) as owner:
        owner.execute("SET search_path = postseal")
        owner.execute("SET synchronous_commit = off")
        for device, count in zip(devices, spread(identities, len(devices)), strict=True):
            expired = count - round(count * PAYLOADS_KEPT)
            for first in range(1, count + 1, FILL_ROWS):
                last = min(first + FILL_ROWS - 1, count)
                fill_range(owner, device, range(first, last + 1), expired)
                done += last + 1 - first
                if last % FILL_ROWS == 0:
                    print(f"{done:,} of {identities:,} identities are filled in", file=sys.stderr)
            owner.execute(MOVE, {"device": device.name, "contiguous": count, "highest": count, "above": b""})
            device.sequence = count


def fill_range(owner: psycopg.Connection, device: Device, sequences: range, expired: int) -> None:
    """Retain these sequences in the device's stream; those up to `expired` have no payload any more."""
    names = {"device": device.name, "expired": expired, "first_ms": FIRST_FILLED_MS}
    owner.execute(FILL, names | {"first": sequences[0], "last": sequences[-1], "step": sequences.step})


def spread(identities: int, streams: int) -> list[int]:
    """Give half of the identities to the first stream, and divide the rest evenly."""
    others, rest = streams - 1, identities - identities // 2
    return [identities // 2] + [rest // others + (number < rest % others) for number in range(others)]


def empty(access: Access) -> None:
    """Delete all events. A stream must be refilled before it is used again."""
    with psycopg.connect(access.owner) as owner:
        owner.execute("TRUNCATE postseal.identities, postseal.payloads, postseal.audit_events")


def finish_maintenance(access: Access) -> None:
    """Finish database maintenance, so that it does not run during a measurement."""
    with psycopg.connect(access.owner, autocommit=True) as owner:
        owner.execute("VACUUM (ANALYZE)")
        owner.execute("CHECKPOINT")


if __name__ == "__main__":
    main()
