"""`make bench-parts`: the cost of each step of ingest, on one core.

Each step of `receive()` runs on the same envelopes. The best run counts, in microseconds per envelope. Group commits of
several sizes are then timed on a fresh database.
"""

import hashlib
import os
import time
from collections.abc import Callable, Iterable
from contextlib import aclosing

import uvloop

from bench.rig import TASK_STATUS, Device, database, enrolled, publish, sign_envelope, workspace
from postseal.correlation import new_correlation_id
from postseal.database.access import Access
from postseal.database.pool import Connection, Part, connect
from postseal.errors import Outcome, Receipt, Verdict
from postseal.http import responses
from postseal.ingest.commit import CommitConnection, decide_entry
from postseal.ingest.store import Arrival, Group, LockedStream
from postseal.metrics import Metrics
from postseal.registry.authentication import Caller, Role
from postseal.rules.keys import KeyState
from postseal.rules.stream import Cursor, StreamKey
from postseal.wire import ed25519
from postseal.wire.envelope import unwrap
from postseal.wire.payload import parse_payload

ENVELOPES = 2_000
REPEATS = 7
GROUPS = {1: 300, 10: 200, 100: 60, 256: 30}
"""How many groups of each size are committed."""
WINDOW = 1024
RETENTION_S = 86_400


def main() -> None:
    """Measure and print one JSON document."""
    with workspace() as folder, database(folder / "home") as access:
        (device,) = enrolled(access, ["device"])
        figures = {"us_an_envelope": steps(device), "groups": uvloop.run(groups(access, device))}
    publish("parts", {"command": "python -m bench.parts", "cpus": os.cpu_count(), **figures})


def steps(device: Device) -> dict[str, float]:
    """Microseconds of each pure step on one envelope."""
    bodies = [sign_envelope(device, number, TASK_STATUS) for number in range(1, ENVELOPES + 1)]
    public_key = ed25519.public_key(device.seed)
    opened = [unwrap(body) for body in bodies]
    receipts: list[Verdict] = [
        Receipt(Outcome.ACCEPTED, each.identity, 1, 1, 1, new_correlation_id()) for each in opened
    ]
    arrivals = [arrival(device, body, StreamKey("bench", 1)) for body in bodies]
    return {
        "unwrap (JSON, base64, PAE, hash)": each_us(unwrap, bodies),
        "payload (JSON, closed members, canonical form)": each_us(check_claims, [each.payload for each in opened]),
        "verify (Ed25519)": each_us(lambda each: ed25519.verify(public_key, each.signed_bytes, each.signature), opened),
        "correlation id": each_us(lambda _: new_correlation_id(), bodies),
        "decide": each_us(decide_group, [arrivals[:256]] * 4) / 256,
        "answer": each_us(responses.from_batch, [receipts[:100]] * 10) / 100,
    }


def check_claims(payload: bytes) -> None:
    """Run the protocol's steps 2 and 4 for a built-in kind."""
    claims = parse_payload(payload)
    claims.route()
    claims.identifiers()


def decide_group(arrivals: list[Arrival]) -> list[Verdict | None]:
    """Decide one group on an empty stream."""
    project, device = arrivals[0].project, arrivals[0].caller.device or ""
    stream = LockedStream(project, device, Cursor(), retired=False, retention_s=RETENTION_S)
    group = Group({arrivals[0].stream: stream}, {("bench", arrivals[0].keyid): KeyState.ACTIVE})
    return [decide_entry(group, each, WINDOW) for each in arrivals]


def each_us[T](work: Callable[[T], object], items: Iterable[T]) -> float:
    """The best time of `work` on one item, in microseconds."""
    found = list(items)
    best_s = float("inf")
    for _ in range(REPEATS):
        began_s = time.perf_counter()
        for item in found:
            work(item)
        best_s = min(best_s, time.perf_counter() - began_s)
    return round(best_s / len(found) * 1e6, 2)


async def groups(access: Access, device: Device) -> dict[int, dict[str, float]]:
    """Return the CPU time and commit time per envelope, for each group size."""

    async def connect_ingest() -> Connection:
        return await connect(access.of(Part.INGEST), prepare=True)

    key = await stream_of(access, device)
    figures: dict[int, dict[str, float]] = {}
    sequence = 0
    metrics = Metrics()
    async with aclosing(
        CommitConnection(
            connect_ingest, window=WINDOW, default_retention_s=RETENTION_S, metrics=metrics, on_commit=lambda _: None
        )
    ) as connection:
        for size, count in GROUPS.items():
            ready: list[list[Arrival]] = []
            for _ in range(count):
                ready.append(
                    [arrival(device, sign_envelope(device, sequence + n, TASK_STATUS), key) for n in range(1, size + 1)]
                )
                sequence += size
            await connection.run_group(ready[0])
            cpu_s, wall_s = time.process_time(), time.perf_counter()
            for group in ready[1:]:
                await connection.run_group(group)
            envelopes = size * (count - 1)
            figures[size] = {
                "cpu_us": round((time.process_time() - cpu_s) / envelopes * 1e6, 1),
                "until_certain_us": round((time.perf_counter() - wall_s) / envelopes * 1e6, 1),
            }
    return figures


async def stream_of(access: Access, device: Device) -> StreamKey:
    """The key of the device's stream."""
    connection = await connect(access.owner, prepare=False)
    async with connection:
        found = await connection.execute(
            "SELECT stream FROM postseal.streams WHERE tenant = 'bench' AND producer = %s", [device.name]
        )
        row = await found.fetchone()
    assert row is not None
    return StreamKey("bench", row[0])


def arrival(device: Device, body: bytes, key: StreamKey) -> Arrival:
    """Return an envelope as it is after checks 1 to 4."""
    envelope = unwrap(body)
    names = parse_payload(envelope.payload).identifiers()
    hashed = hashlib.sha256(names.idempotency_key.encode()).digest()[:16]
    return Arrival(
        Caller("bench", "bench", device.name, Role.DEVICE, "bench", frozenset({"main"})),
        "main",
        key,
        envelope.keyid,
        names.event_id.bytes,
        hashed,
        names.sequence,
        envelope.identity,
        envelope.payload,
        envelope.signature,
        new_correlation_id(),
    )


if __name__ == "__main__":
    main()
