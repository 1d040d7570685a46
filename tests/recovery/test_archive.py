"""Archived events leave the database, and never become new."""

import asyncio
import gzip
import json
import shutil
import subprocess
import sys
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from inspection import contents

from fleet import Device, as_owner, enrol, payload_of, signed, stored
from postseal.database.access import Access
from postseal.errors import Receipt
from postseal.recovery import archive
from postseal.recovery.cells import number_cell, open_cell
from postseal.recovery.move import Move
from postseal.recovery.verify import verify
from postseal.service.compose import running_service
from postseal.settings import Settings

pytestmark = pytest.mark.anyio

EVENTS = 60
AGE = """
UPDATE identities SET accepted_at = accepted_at - interval '9 days';
UPDATE audit_events SET at = at - interval '9 days';
"""
SWEEP = "DELETE FROM payloads; DELETE FROM feed_ranges"
HOLD = "INSERT INTO holds VALUES ('acme', 'case', 'court', 'ada')"


@dataclass
class History:
    """A device with old events, and the folder for their archive."""

    access: Access
    folder: Path
    device: Device
    sent: list[bytes]

    def execute(self, statements: str) -> None:
        """Change the database as its owner."""
        with as_owner(self.access) as owner:
            owner.execute(statements.encode())

    async def send(self, envelopes: list[bytes]) -> list[str]:
        """Send one batch, and return the outcomes and reasons."""
        async with running_service(Settings(), self.access) as service:
            verdicts = await service.inbox.receive_batch(self.device.inbound(b"\n".join(envelopes)))
        assert isinstance(verdicts, list)
        return [each.outcome if isinstance(each, Receipt) else each.reason for each in verdicts]

    async def archive(self, days: int = 8) -> archive.Archived:
        """Archive all tenants."""
        return await archive.archive(self.access, self.folder, timedelta(days=days), "os:ada")

    async def violations(self) -> str:
        """Verify the database and the files."""
        report = await verify(self.access.owner)
        await archive.verify_parts(self.access.owner, self.folder, report)
        return "\n".join(map(str, report.violations))


@pytest.fixture
async def history(access: Access, tmp_path: Path) -> History:
    device = enrol(access)
    history = History(access, tmp_path, device, [device.envelope(n) for n in range(1, EVENTS + 1)])
    await history.send([*history.sent[::2], b"{}", *history.sent[1::2]])
    history.execute(AGE)
    return history


async def test_archived_events_keep_their_outcomes(history: History, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive, "PART_ROWS", 13)
    monkeypatch.setattr(archive, "PAGE_FINGERPRINTS", 4)
    device, payloads = history.device, list(map(payload_of, history.sent))
    history.execute(SWEEP)
    totals = await history.archive()
    assert (totals.parts, totals.identities, totals.audit_events) == (5, EVENTS - 1, EVENTS)
    assert stored(history.access, device).cursor == (EVENTS - 1, EVENTS, EVENTS)
    assert stored(history.access, device).sequences.keys() == {EVENTS}
    text = "".join(gzip.decompress(file.read_bytes()).decode() for file in history.folder.rglob("identities.*"))
    assert [text.count(each["eventId"]) for each in payloads] == [1] * (EVENTS - 1) + [0]
    assert (await history.archive()).parts == 0

    renumbered = [signed(each | {"sequence": EVENTS + 1}, device.seed) for each in payloads]
    same_keys = [device.envelope(EVENTS + 1, idempotencyKey=each["idempotencyKey"]) for each in payloads]
    assert await history.send(history.sent) == ["duplicate"] * EVENTS
    assert await history.send(renumbered) == ["event_conflict"] * EVENTS
    assert await history.send(same_keys) == ["idempotency_conflict"] * EVENTS
    mixed = [history.sent[0], renumbered[0], device.envelope(1), device.envelope(EVENTS + 1)]
    assert await history.send(mixed) == ["duplicate", "event_conflict", "below_replay_floor", "accepted"]
    assert not await history.violations()


async def test_events_stay_while_anything_needs_them(history: History) -> None:
    await history.send([history.device.envelope(EVENTS + n) for n in (2, 3)])
    history.execute(AGE)
    history.execute("DELETE FROM payloads WHERE sequence <> 11")
    assert (await history.archive()).identities == 0  # the feed
    history.execute("DELETE FROM feed_ranges")
    assert (await history.archive(days=19)).identities == 0
    assert (await history.archive()).identities == 10  # a payload
    history.execute(f"{SWEEP}; {HOLD}")
    assert await history.archive() == archive.Archived(skipped=["acme"])
    history.execute("DELETE FROM holds")
    assert (await history.archive()).identities == EVENTS - 10  # a gap
    assert await history.send([history.device.envelope(EVENTS + 1)]) == ["reordered"]
    assert not await history.violations()


async def test_a_failed_write_or_a_late_hold_removes_nothing(history: History, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_folder: Path) -> None:
        raise OSError("disk full")

    def place_hold(_folder: Path) -> None:
        history.execute(f"{HOLD} ON CONFLICT DO NOTHING")

    history.execute(SWEEP)
    before = contents(history.access)
    monkeypatch.setattr(archive, "sync_folder", fail)
    with pytest.raises(OSError, match="disk full"):
        await history.archive()
    monkeypatch.setattr(archive, "sync_folder", place_hold)
    assert (await history.archive()).skipped == ["acme"]
    history.execute("DELETE FROM holds")
    assert contents(history.access) == before
    monkeypatch.undo()
    assert (await history.archive()).identities == EVENTS - 1
    assert not await history.violations()


async def test_verify_reads_the_files(history: History) -> None:
    async def run(*words: str | Path) -> Any:
        program = [Path(sys.executable).with_name("postseal"), *words, "--json", "--database-url", history.access.owner]
        return json.loads((await asyncio.to_thread(subprocess.run, program, stdout=subprocess.PIPE)).stdout)

    history.execute(SWEEP)
    assert (await run("archive", "--to", history.folder, "--older-than-days", "8"))["identities"] == EVENTS - 1
    history.execute("UPDATE fingerprints SET members[2] = gen_random_uuid() WHERE kind = 'k'")
    assert "lack a fingerprint" in await history.violations()
    [file] = history.folder.rglob("audit_events.*")
    file.write_bytes(gzip.compress(b""))
    assert "edited or damaged" in await history.violations()
    history.execute("UPDATE archive_parts SET sha256 = ''")
    assert "was replaced" in await history.violations()
    shutil.rmtree(file.parent)
    assert (await run("verify", "--archive", history.folder))["counts"] == {"archive_broken": 1}


async def test_fingerprints_move_with_their_tenant(history: History, shared_access: Access) -> None:
    history.execute(SWEEP)
    await history.archive()
    await number_cell(shared_access, 1)
    async with open_cell(history.access, "acme") as source, open_cell(shared_access, "acme") as target:
        await Move(source, target, Settings(), "os:ada").run()
    assert (await history.archive()).skipped == ["acme"]
    history.access = shared_access
    assert await history.send(history.sent) == ["duplicate"] * EVENTS
    assert not await history.violations()
