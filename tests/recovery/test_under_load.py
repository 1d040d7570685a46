"""A backup taken under load is consistent, and devices can resend the rest.

Devices send envelopes, some out of order, until each is acknowledged. A concurrent backup is restored elsewhere, and
every device resends its history there. Archived envelopes are duplicates, the rest are new, and nothing is stored
twice.
"""

import asyncio
import random
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from fleet import Device, enrol, stored
from postseal.database.access import Access
from postseal.errors import Outcome, Receipt
from postseal.recovery.backup import Manifest, back_up, restore
from postseal.service.compose import running_service
from postseal.settings import Settings
from until import until_count

SETTINGS = Settings(window=8192, sync_burst=10**9)
LINES = 7
"""Envelopes a batch."""
BEFORE_AND_AFTER = 40
"""Batches that are acknowledged before the backup begins, and after it ended."""


@dataclass
class History:
    """The envelopes that a device sent, in sending order."""

    device: Device
    sent: list[bytes] = field(default_factory=list[bytes])


async def send(access: Access, histories: list[History], archive: Path, chance: random.Random) -> Manifest:
    """Send from every device until shortly after a backup completes."""
    batches, stop = 0, asyncio.Event()

    async def send_on(history: History) -> None:
        nonlocal batches
        while not stop.is_set():
            next_sequence = len(history.sent) + 1
            lines = [history.device.envelope(s) for s in range(next_sequence, next_sequence + LINES)]
            chance.shuffle(lines)
            history.sent += lines
            verdicts = await service.inbox.receive_batch(history.device.inbound(b"\n".join(lines)))
            assert isinstance(verdicts, list)
            assert all(isinstance(verdict, Receipt) for verdict in verdicts)
            batches += 1

    async def some_more() -> None:
        goal = batches + BEFORE_AND_AFTER
        await until_count(lambda: batches, goal)

    async with running_service(SETTINGS, access) as service, asyncio.TaskGroup() as tasks:
        for history in histories:
            tasks.create_task(send_on(history))
        await some_more()
        manifest = await asyncio.to_thread(back_up, access, archive)
        await some_more()
        stop.set()
    return manifest


async def send_again(access: Access, histories: list[History]) -> list[Outcome]:
    """Resend every device's history and return the outcomes."""
    outcomes: list[Outcome] = []
    async with running_service(SETTINGS, access) as service:
        for history in histories:
            for start in range(0, len(history.sent), LINES):
                body = b"\n".join(history.sent[start : start + LINES])
                verdicts = await service.inbox.receive_batch(history.device.inbound(body))
                assert isinstance(verdicts, list)
                for verdict in verdicts:
                    assert isinstance(verdict, Receipt)
                    outcomes.append(verdict.outcome)
    return outcomes


@pytest.mark.parametrize("devices", [4, pytest.param(20, marks=pytest.mark.soak)])
def test_resending_after_restore_neither_loses_nor_duplicates_events(
    access: Access, target: Access, archive: Path, seed: int, devices: int
) -> None:
    histories = [History(enrol(access, f"device-{n}")) for n in range(devices)]
    manifest = asyncio.run(send(access, histories, archive, random.Random(seed)))
    restore(target, archive, "os:tester")
    total = sum(len(history.sent) for history in histories)
    assert 0 < manifest.rows["identities"] < total
    assert manifest.rows["payloads"] == manifest.rows["identities"]

    outcomes = asyncio.run(send_again(target, histories))
    assert outcomes.count(Outcome.DUPLICATE) == manifest.rows["identities"]
    for history in histories:
        kept, last = stored(target, history.device), len(history.sent)
        assert kept.cursor == (0, last, last)
        assert kept.sequences.keys() == kept.payloads == set(range(1, last + 1))
        assert kept.sequences == stored(access, history.device).sequences
