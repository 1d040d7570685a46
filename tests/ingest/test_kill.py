"""Acknowledged envelopes survive `kill -9` of the service or database exactly once.

A child process runs the service under load and reports each acknowledgement. The process or its database is killed at a
random time. All envelopes are then resent to a fresh service, and the acknowledged ones must be duplicates.
"""

import asyncio
import json
import os
import random
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncGenerator, Iterator
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path

import pytest

from fleet import Device, enrol, stored
from own_server import OwnServer, own_server
from postseal.database.access import Access
from postseal.errors import Outcome, Receipt
from postseal.service.compose import running_service
from postseal.settings import Settings

pytestmark = pytest.mark.anyio

DEVICES = 3
ENVELOPES = 420
"""A device's, a second of work for the load altogether; a round is killed well before its end."""
LINES = 60
UP_TO_S = 0.3
DONE_WITHIN_S = 60.0
SETTINGS = Settings(window=8192, sync_burst=10**9)
TENANTS = count()

Envelopes = dict[int, list[bytes]]
Acknowledged = dict[tuple[int, int], str]


@pytest.fixture
def server() -> Iterator[OwnServer]:
    """A dedicated database server."""
    with own_server() as server:
        yield server


def fleet(access: Access) -> tuple[list[Device], Envelopes]:
    """Create devices in a new tenant, with their envelopes."""
    tenant = f"tenant-{next(TENANTS)}"
    devices = [enrol(access, f"device-{n}", tenant=tenant) for n in range(DEVICES)]
    sequences = range(1, ENVELOPES + 1)
    return devices, {n: [device.envelope(s) for s in sequences] for n, device in enumerate(devices)}


@asynccontextmanager
async def load(
    access: Access, devices: list[Device], envelopes: Envelopes
) -> AsyncGenerator[tuple[Process, asyncio.Task[Acknowledged]]]:
    """Start the load process, wait for its first acknowledgement and collect its output."""
    plan = {
        "owner": access.owner,
        "passfile": str(access.passfile),
        "devices": [
            {"credential": device.token.reveal(), "envelopes": [body.decode() for body in envelopes[n]]}
            for n, device in enumerate(devices)
        ],
    }
    program = str(Path(__file__).with_name("load.py"))
    process = await asyncio.create_subprocess_exec(sys.executable, program, stdin=PIPE, stdout=PIPE)
    try:
        assert process.stdin is not None
        process.stdin.write(json.dumps(plan).encode())
        process.stdin.close()
        assert process.stdout is not None
        async with asyncio.timeout(DONE_WITHIN_S):
            first = await process.stdout.readline()
        assert first, "the load ended without an acknowledgement"
        yield process, asyncio.create_task(_read_acknowledgements(process.stdout, first))
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def _read_acknowledgements(output: asyncio.StreamReader, line: bytes) -> Acknowledged:
    results: Acknowledged = {}
    while line.endswith(b"\n"):
        device, index, outcome = line.decode().split()
        results[int(device), int(index)] = outcome
        line = await output.readline()
    return results


def require_kept(access: Access, devices: list[Device], acknowledged: Acknowledged) -> None:
    """Every acknowledged envelope is retained with its payload, and each cursor is what is retained."""
    for number, device in enumerate(devices):
        kept = stored(access, device)
        assert {index + 1 for n, index in acknowledged if n == number} <= kept.sequences.keys()
        assert kept.payloads == kept.sequences.keys()
        contiguous = 0
        while contiguous + 1 in kept.sequences:
            contiguous += 1
        assert kept.cursor == (0, contiguous, max(kept.sequences, default=0))


async def require_all_after_retry(
    access: Access, devices: list[Device], envelopes: Envelopes, acknowledged: Acknowledged
) -> None:
    """Resend everything. Assert that acknowledged envelopes are duplicates and each is stored once."""
    async with running_service(SETTINGS, access) as service:
        for number, device in enumerate(devices):
            for start in range(0, ENVELOPES, LINES):
                body = b"\n".join(envelopes[number][start : start + LINES])
                verdicts = await service.inbox.receive_batch(device.inbound(body))
                assert isinstance(verdicts, list)
                for index, verdict in enumerate(verdicts, start):
                    assert isinstance(verdict, Receipt)
                    assert verdict.outcome is Outcome.DUPLICATE or (number, index) not in acknowledged
    for device in devices:
        kept = stored(access, device)
        assert kept.cursor == (0, ENVELOPES, ENVELOPES)
        assert kept.sequences.keys() == kept.payloads == set(range(1, ENVELOPES + 1))
        assert len(set(kept.sequences.values())) == ENVELOPES
    new = [outcome for outcome, _ in stored(access, devices[0]).audits if outcome != Outcome.DUPLICATE]
    assert len(new) == DEVICES * ENVELOPES


async def kill_service_round(access: Access, chance: random.Random) -> int:
    """Kill the service under load; returns how much it had acknowledged."""
    devices, envelopes = fleet(access)
    async with load(access, devices, envelopes) as (process, reading):
        await asyncio.sleep(chance.uniform(0, UP_TO_S))
        with suppress(ProcessLookupError):  # a fast machine may have finished already
            process.kill()
        acknowledged = await reading
    require_kept(access, devices, acknowledged)
    await require_all_after_retry(access, devices, envelopes, acknowledged)
    return len(acknowledged)


async def kill_database_round(server: OwnServer, chance: random.Random) -> None:
    """Kill the postmaster under load, start it again, and let the same service finish its work."""
    devices, envelopes = fleet(server.access)
    async with load(server.access, devices, envelopes) as (process, reading):
        await asyncio.sleep(chance.uniform(0, UP_TO_S))
        os.kill(server.postmaster, signal.SIGKILL)
        await asyncio.to_thread(server.start)
        async with asyncio.timeout(DONE_WITHIN_S):
            assert await process.wait() == 0
            acknowledged = await reading
    assert len(acknowledged) == DEVICES * ENVELOPES
    require_kept(server.access, devices, acknowledged)
    await require_all_after_retry(server.access, devices, envelopes, acknowledged)


ROUNDS = [1, pytest.param(60, marks=pytest.mark.soak)]


@pytest.mark.parametrize("rounds", ROUNDS)
async def test_acknowledged_envelopes_survive_a_service_kill(access: Access, seed: int, rounds: int):
    print(f"POSTSEAL_TEST_SEED={seed}")
    for number in range(rounds):
        assert await kill_service_round(access, random.Random(seed + number))


@pytest.mark.parametrize("rounds", ROUNDS)
async def test_acknowledged_envelopes_survive_a_database_kill(server: OwnServer, seed: int, rounds: int):
    print(f"POSTSEAL_TEST_SEED={seed}")
    for number in range(rounds):
        await kill_database_round(server, random.Random(seed + number))
