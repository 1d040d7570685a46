"""A device keeps its credential, events and commands while its tenant moves between running services."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
from plane import Opened, Plane, require_once, running_plane, send, set_url

from postseal.database.access import Access
from postseal.device import Device
from postseal.device.enrolment import enrol
from postseal.device.storage.home import Home
from postseal.errors import Unreachable
from postseal.ingest import commit
from postseal.recovery.cells import number_cell, open_cell
from postseal.recovery.move import Move
from postseal.settings import Settings
from until import until


def test_a_sending_device_continues_in_the_new_cell(
    plane: Plane, device: Device, access: Access, opened: Opened, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(commit, "LOCKED_WAIT_S", 0)
    plane.with_tenant().enrol(tmp_path / "neighbour", "sensor")
    neighbour, code, sent = opened(tmp_path / "neighbour"), plane.invite("late"), dict[str, int]()
    plane.deliver("sensor")

    def send_until_paused() -> None:
        for number in range(1, 10_000):
            sent.update(send(device, number))
            try:
                device.sync(retry_for_s=0)
            except Unreachable:
                return

    def neighbour_works(_step: str) -> None:
        send(neighbour, 1)
        assert neighbour.sync().acknowledged == 1

    async def move() -> None:
        settings = Settings(signing_keys_dir=str(plane.signing))
        async with open_cell(plane.access, plane.tenant) as source, open_cell(access, plane.tenant) as target:
            await Move(source, target, settings, "os:ada", on_step=neighbour_works).run()

    asyncio.run(number_cell(access, 1))
    with running_plane(access, plane.signing.parent) as cell, ThreadPoolExecutor() as threads:
        sending = threads.submit(send_until_paused)
        until(lambda: len(sent) > 3)
        asyncio.run(move())
        sending.result()

        sent.update(send(device, 10_000))
        with pytest.raises(Unreachable):
            device.sync(retry_for_s=0)
        with pytest.raises(Unreachable):
            enrol(Home(tmp_path / "late"), url=plane.url, tenant=plane.tenant, device="late", code=code)

        enrol(Home(tmp_path / "late"), url=cell.url, tenant=plane.tenant, device="late", code=code)
        set_url(device, cell.url)
        moved, there = opened(tmp_path / "home"), replace(cell, tenant=plane.tenant)
        report = moved.sync()
        assert (report.pending, report.rejected, report.lost) == (0, 0, 0)
        require_once(there, moved, "sensor", sent)
        moved.receive(lambda _command: None)
        assert there.states("sensor") == ["delivered"]

        send(moved, 10_001)
        there.enrol(tmp_path / "home", "sensor", adds_key=True)
        assert moved.status().identity.generation == 1
        assert moved.sync().acknowledged == 1
