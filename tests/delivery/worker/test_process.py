"""`postseal worker` as a process: frozen past its lease, killed in each phase, stopped, and run once."""

import asyncio
import resource
import signal
from asyncio.subprocess import Process
from collections.abc import AsyncIterator
from dataclasses import asdict
from pathlib import Path

import pytest
from queueing import fill, make_all_due, make_destination, sql, stages
from worker_process import (
    DONE_WITHIN_S,
    READY_WITHIN_S,
    Receiver,
    Setting,
    ended_well,
    logged,
    make_key,
    receiving,
    stop,
)

from fleet import as_owner
from postseal.database.access import Access
from postseal.delivery.worker import Counts
from postseal.service.worker import worker_files
from postseal.settings import Settings
from until import until_async, waits_for_lock

pytestmark = [pytest.mark.anyio, pytest.mark.system]


@pytest.fixture
def setting(access: Access, tmp_path: Path) -> Setting:
    """A deployment's folder and key."""
    make_key(tmp_path)
    return Setting(access, tmp_path)


@pytest.fixture
async def receiver() -> AsyncIterator[Receiver]:
    async with receiving() as receiver:
        yield receiver


def settlements(access: Access) -> list[tuple[str, int]]:
    """State and attempt of all that was settled."""
    return sql(access, "SELECT state, attempt FROM settlements ORDER BY sequence")


async def freeze(worker: Process, receiver: Receiver) -> None:
    """Let a worker begin three requests, and let them be answered once it is frozen."""
    await until_async(lambda: len(receiver.asked) == 3)
    worker.send_signal(signal.SIGSTOP)
    receiver.gate.set()
    await until_async(lambda: len(receiver.answered) == 3)


async def test_a_frozen_worker_is_fenced_after_another_takes_over(access: Access, setting: Setting, receiver: Receiver):
    make_destination(access, url=receiver.url, queued=3)
    receiver.gate.clear()
    async with setting.worker() as frozen:
        await freeze(frozen, receiver)
        make_all_due(access)
        assert (await setting.once())["delivered"] == 3
        frozen.send_signal(signal.SIGCONT)
        await stop(frozen)
    assert settlements(access) == [("delivered", 2)] * 3
    assert set(receiver.answered.values()) == {2}


async def test_a_worker_logs_that_its_clock_is_wrong(setting: Setting, monkeypatch: pytest.MonkeyPatch):
    (setting.folder / "sitecustomize.py").write_text("import time; time.time = lambda real=time.time: real() + 600")
    monkeypatch.setenv("PYTHONPATH", str(setting.folder))
    async with setting.worker() as worker:
        await logged(worker, "clocks_differ")


HANGING_DNS = """
import _socket, os, threading
def hang(host, *arguments, real=_socket.getaddrinfo, **options):
    if host == "receiver.example":
        os.write(2, b'{"event": "lookup_hangs"}\\n')
        threading.Event().wait()
    return real(host, *arguments, **options)
_socket.getaddrinfo = hang
"""


async def test_a_hanging_lookup_does_not_delay_the_exit(
    access: Access, setting: Setting, monkeypatch: pytest.MonkeyPatch
):
    (setting.folder / "sitecustomize.py").write_text(HANGING_DNS)
    environment = setting.environment | {"PYTHONPATH": str(setting.folder), "POSTSEAL_STOP_GRACE_S": "0.1"}
    monkeypatch.setattr(Setting, "environment", environment)
    make_destination(access, queued=1)
    async with setting.worker() as worker:
        await logged(worker, "lookup_hangs")
        await stop(worker)
    assert stages(access) == {"fresh": 1}


async def test_a_kill_while_sending_causes_redelivery_with_the_same_id(
    access: Access, setting: Setting, receiver: Receiver
):
    make_destination(access, url=receiver.url, queued=3)
    receiver.gate.clear()
    async with setting.worker() as killed:
        await until_async(lambda: len(receiver.asked) == 3)
        killed.kill()
        await killed.wait()
    assert stages(access) == {"leased": 3}
    receiver.gate.set()
    make_all_due(access)
    report = await setting.once()
    assert (report["tenant"], report["delivered"]) == ("acme", 3)
    assert settlements(access) == [("delivered", 2)] * 3
    assert len(receiver.asked) == 3


END_SESSIONS = """
SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity
WHERE datname = current_database() AND usename LIKE '%delivery'
"""


async def test_a_kill_while_settling_causes_redelivery(access: Access, setting: Setting, receiver: Receiver):
    """The session ends before the commit, so the receiver must deduplicate."""
    make_destination(access, url=receiver.url, queued=3)
    with as_owner(access) as owner, owner.transaction():
        owner.execute("SELECT FROM destination_health FOR UPDATE")
        async with setting.worker() as killed:
            await until_async(lambda: len(receiver.answered) == 3)
            await until_async(lambda: waits_for_lock(access))
            killed.kill()
            await killed.wait()
        owner.execute(END_SESSIONS)
    assert stages(access) == {"leased": 3}
    make_all_due(access)
    await setting.once()
    assert settlements(access) == [("delivered", 2)] * 3
    assert set(receiver.answered.values()) == {2}


async def test_sigterm_finishes_in_flight_requests_and_starts_no_more(
    access: Access, setting: Setting, receiver: Receiver
):
    make_destination(access, url=receiver.url, queued=40)
    receiver.gate.clear()
    async with setting.worker() as process:
        await until_async(lambda: len(receiver.asked) == 4)
        process.terminate()
        assert (await logged(process, "worker_stops"))["in_flight"] == 4
        receiver.gate.set()
        assert (await logged(process, "worker_stopped"))["delivered"] == 4
        await ended_well(process)
    assert stages(access) == {"delivered": 4, "fresh": 36}
    assert receiver.asked.total() == 4


async def test_a_second_signal_stops_the_worker_immediately(access: Access, setting: Setting, receiver: Receiver):
    """Lease expiry recovers its deliveries."""
    make_destination(access, url=receiver.url, queued=3)
    receiver.gate.clear()
    async with setting.worker() as process:
        await until_async(lambda: len(receiver.asked) == 3)
        process.terminate()
        await logged(process, "worker_stops")
        process.terminate()
        async with asyncio.timeout(DONE_WITHIN_S):
            assert await process.wait() == 143
    assert stages(access) == {"leased": 3}


async def test_the_worker_raises_its_open_file_limit(setting: Setting):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, worker_files(Settings()) - 1), hard))
    try:
        async with setting.worker() as process:
            raised, _ = resource.prlimit(process.pid, resource.RLIMIT_NOFILE)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    wanted = worker_files(Settings())
    assert raised == (wanted if hard == resource.RLIM_INFINITY else min(wanted, hard))


async def test_hanging_receivers_cannot_use_up_a_low_open_file_limit(
    access: Access, setting: Setting, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setenv("POSTSEAL_SEND_TIMEOUT_S", "100")
    for n in range(16):
        make_destination(access, f"hanging-{n}", url=receiver.url, queued=16)
    receiver.gate.clear()
    async with setting.worker(max_files=200), receiving() as healthy:
        await until_async(lambda: len(receiver.asked) >= 10)
        make_destination(access, tenant="globex", url=healthy.url, queued=20)
        await until_async(lambda: len(healthy.answered) == 20)


async def test_once_runs_and_reports_a_single_batch(access: Access, setting: Setting, receiver: Receiver):
    acme = make_destination(access, tenant="acme", url=receiver.url)
    globex = make_destination(access, tenant="globex", url=receiver.url)
    fill(access, acme, 20)
    fill(access, globex, 2)
    report = await setting.once()
    assert stages(access, acme) == {"delivered": 4, "fresh": 16}
    assert stages(access, globex) == {"fresh": 2}
    assert report.pop("seconds") > 0
    assert report == {"tenant": "acme"} | asdict(Counts(claimed=4, delivered=4))
    acme.disable()
    globex.disable()
    assert (await setting.once())["tenant"] is None


async def test_stopping_a_single_batch_releases_its_deliveries(access: Access, setting: Setting, receiver: Receiver):
    make_destination(access, url=receiver.url, queued=3)
    receiver.gate.clear()
    async with setting.worker("--once") as process:
        await until_async(lambda: len(receiver.asked) == 3, within_s=READY_WITHIN_S)
        process.terminate()
        async with asyncio.timeout(DONE_WITHIN_S):
            assert await process.wait() == 143
    assert stages(access) == {"fresh": 3}
