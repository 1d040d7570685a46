"""Random failures never lose a delivery, strand it or settle it twice.

Each seed runs on its own PostgreSQL. Workers are killed, stopped or disconnected, and miss commit responses. The
database freezes, crashes and restarts. Receivers misbehave, and operators disable, enable and cancel. Afterwards, each
delivery's final state must match what its receiver saw. A failure prints its seed: POSTSEAL_TEST_SEED=... repeats the
actions, but not their timing.
"""

import random
from collections import Counter
from pathlib import Path

import psycopg
import pytest
from bad_receivers import ACCEPTED, CAUSES, Receivers, bad_receivers
from chaos import Chaos, Workers
from queueing import make_destination
from worker_process import Setting, make_key

from outgoing import signing_key
from own_server import own_server
from postseal.database.pool import Database, Part
from postseal.delivery.enqueue import Outbox
from postseal.recovery.verify import verify
from postseal.registry.signing_keys import PemFolder
from postseal.wire.payload import NO_KINDS

pytestmark = pytest.mark.anyio

TENANTS = ("acme", "globex", "umbra")
WORKERS = 2
FAULTY_SHARE = 0.03
ENDED_WITHIN_S = 300.0
READ_WITHIN_S = 1.0
"""How long after it was sent a request may be read by a receiver of this process."""
OURS = {"lease_expired", "sender_failed"}
"""The codes of attempts whose worker died or timed out."""

ENDS = """
SELECT d.delivery, s.state, extract(epoch FROM s.settled_at)::float8,
       ARRAY(SELECT a.code FROM postseal.attempts a
             WHERE (a.tenant, a.stream, a.sequence) = (d.tenant, d.stream, d.sequence))
FROM postseal.deliveries d LEFT JOIN postseal.settlements s USING (tenant, stream, sequence)
"""


def check_final_states(chaos: Chaos, receivers: Receivers) -> None:
    """Assert that every published delivery exists and that its final state matches the receiver's record."""
    with psycopg.connect(chaos.server.access.owner) as owner:
        ends = owner.execute(ENDS).fetchall()
    assert {delivery for delivery, *_ in ends} == chaos.enqueued.keys()
    for delivery, state, settled_at, codes in ends:
        responses = receivers.responses[delivery]
        seen = (delivery, state, codes, responses)
        assert (state == "cancelled") == (delivery in chaos.cancelled), seen
        assert state != "delivered" or responses.keys() & ACCEPTED, seen
        assert CAUSES.keys() | OURS >= set(codes), seen
        for code, behaviours in CAUSES.items():
            assert codes.count(code) <= sum(responses[behaviour] for behaviour in behaviours), seen
        assert receivers.came_at.get(delivery, 0.0) <= settled_at + READ_WITHIN_S, seen
    print(f"{len(ends)} deliveries: {dict(Counter(state for _, state, *_ in ends))}")
    print(f"failed attempts: {dict(Counter(code for *_, codes in ends for code in codes))}")


async def campaign(folder: Path, seed: int, seconds: float) -> None:
    """Run one chaos scenario."""
    chance = random.Random(seed)
    make_key(folder)
    with own_server() as server:
        async with (
            bad_receivers(chance, 2) as receivers,
            Database(server.access.of(Part.DELIVERY), prepare=True) as database,
            Database(server.access.of(Part.ADMIN), prepare=True) as admin,
        ):
            destinations = [
                make_destination(server.access, f"erp-{number}", tenant=tenant, url=url)
                for tenant in TENANTS
                for number, url in enumerate(receivers.urls)
            ]
            for tenant in TENANTS:
                signing_key(server.access, folder, tenant)
            outbox = Outbox(database, PemFolder(folder), kinds=NO_KINDS, attempt_limit=8)
            workers = Workers(Setting(server.access, folder))
            chaos = Chaos(server, destinations, outbox, database, admin, workers, chance)
            await chaos.enqueue_much()
            async with workers.running(WORKERS):
                receivers.faulty = FAULTY_SHARE
                await chaos.run(seconds)
                receivers.faulty = 0.0
                await chaos.enqueue_much()
                took_s = await chaos.until_all_ended(ENDED_WITHIN_S)
        print(f"all ended {took_s:.1f} s after the last of {dict(chaos.acts)}")
        check_final_states(chaos, receivers)
        report = await verify(server.access)
        assert report.holds, report.violations
    print(f"{workers.notes.count('lost')} commits lost their response")
    assert '"level": "error"' not in workers.log.read_text()


@pytest.mark.soak
@pytest.mark.parametrize("seconds", [5, 300])
async def test_deliveries_survive_random_failures(tmp_path: Path, seed: int, seconds: float):
    await campaign(tmp_path, seed, seconds)
