"""Helpers that run a service under load on its own embedded database and inject faults."""

import asyncio
import os
import signal
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

import structlog
from holders import stop_servers_in
from structlog.testing import CapturingLogger

from disks import mounted
from fleet import Device, enrol, stored
from postseal.database import postmaster
from postseal.database.access import Access, open_access
from postseal.database.data_dir import Home
from postseal.database.postmaster import living_pid
from postseal.errors import Reason, Receipt, Refused, Unavailable
from postseal.service.compose import Service, running_service
from postseal.settings import load_settings
from until import until_async, until_count

WAIT_SECONDS = 40
RETRY_SECONDS = 0.02
SENDERS = 4


def short_steps() -> tuple[tuple[signal.Signals, float], ...]:
    """Return the steps that stop a stuck server, with shorter timeouts for all but the last."""
    return tuple((step, 10 if step is signal.SIGKILL else 0.5) for step, _ in postmaster.STUCK_STEPS_SECONDS)


class Log:
    """Captured log events that a test can wait for."""

    def __init__(self) -> None:
        self._lines = CapturingLogger()
        self.logger = structlog.wrap_logger(self._lines, processors=[structlog.stdlib.render_to_log_kwargs])

    def events(self) -> list[str]:
        """The events, oldest first."""
        return [str(call.args[0] if call.args else call.kwargs["msg"]) for call in list(self._lines.calls)]

    async def wait_for(self, event: str) -> None:
        """Wait until another thread has logged `event`."""
        await until_async(lambda: event in self.events())


class Load:
    """Devices that send one envelope after another, each until it is acknowledged."""

    def __init__(self, service: Service, access: Access) -> None:
        self.service = service
        self._access = access
        self._acknowledged: dict[Device, set[int]] = {enrol(access, uuid4().hex): set() for _ in range(SENDERS)}
        self._unavailable: set[Device] = set()
        self.is_stopped = False

    async def run(self) -> None:
        """Send until cancelled or `is_stopped` is set."""
        async with asyncio.TaskGroup() as senders:
            for device in self._acknowledged:
                senders.create_task(self._send(device))

    async def more_acknowledged(self, count: int = 40) -> None:
        """Wait for `count` further acknowledgements."""
        await until_count(self._count, self._count() + count)

    async def all_unavailable(self) -> None:
        """Wait until every device has had another answer `unavailable`."""
        self._unavailable.clear()
        await until_async(lambda: len(self._unavailable) == SENDERS)

    def acknowledged(self) -> dict[Device, frozenset[int]]:
        """The sequences that were acknowledged so far."""
        return {device: frozenset(sequences) for device, sequences in self._acknowledged.items()}

    def require_all_stored(self) -> None:
        """Assert that every acknowledged envelope is stored."""
        assert missing(self._access, self.acknowledged()) == 0

    def _count(self) -> int:
        return sum(map(len, self._acknowledged.values()))

    async def _send(self, device: Device) -> None:
        sequence = 0
        while not self.is_stopped:
            sequence += 1
            body = device.envelope(sequence)
            while not await self._is_acknowledged(device, body):
                if self.is_stopped:
                    return
                await asyncio.sleep(RETRY_SECONDS)
            self._acknowledged[device].add(sequence)

    async def _is_acknowledged(self, device: Device, body: bytes) -> bool:
        try:
            verdict = await self.service.inbox.receive(device.inbound(body))
        except Unavailable:
            reason = Reason.UNAVAILABLE
        except Refused as refused:
            reason = refused.reason
        else:
            if isinstance(verdict, Receipt):
                return True
            reason = verdict.reason
        assert reason.retryable, reason
        if reason is Reason.UNAVAILABLE:
            self._unavailable.add(device)
        return False


def missing(access: Access, acknowledged: dict[Device, frozenset[int]]) -> int:
    """Count acknowledged envelopes that are missing, lack their payload or lie above the cursor."""
    count = 0
    for device, sequences in acknowledged.items():
        found = stored(access, device)
        behind_cursor = {sequence for sequence in sequences if sequence <= found.cursor[1]}
        count += len(sequences - (found.sequences.keys() & found.payloads & behind_cursor))
    return count


@asynccontextmanager
async def loaded_service(home: Path, log: Log, **settings: Any) -> AsyncGenerator[tuple[Load, Access]]:
    """A service in this process on its own embedded database, under load until the block ends."""
    chosen = load_settings({}, overrides={"data_dir": str(home), "min_free_disk_mb": 0} | settings)
    with open_access(chosen, log=log.logger) as access:
        async with running_service(chosen, access) as service:
            load = Load(service, access)
            sending = asyncio.create_task(load.run())
            try:
                await load.more_acknowledged()
                yield load, access
            finally:
                load.is_stopped = True
                await sending


def kill_postmaster(home: Path, how: signal.Signals = signal.SIGKILL) -> None:
    """Send a signal to the postmaster of the home."""
    pid = living_pid(Home(home))
    assert pid is not None
    os.kill(pid, how)


@contextmanager
def small_disk(folder: Path, mib: int) -> Generator[Path]:
    """Mount a disk of `mib` MiB, and stop its servers afterwards."""
    with mounted(folder, mib):
        try:
            yield folder
        finally:
            stop_servers_in(folder)
