"""A lack of file descriptors is named as the cause, and the device continues once it ends."""

import errno
import socket
import sqlite3
from pathlib import Path
from unittest.mock import patch

import pytest
from plane import Plane, run_program

from postseal.device import Device, HomeUnusable, background
from postseal.device.keys import KeyStore
from postseal.device.network import http
from postseal.device.network.connection import network_error
from postseal.device.storage.database import database_error
from postseal.device.storage.files import file_error
from until import WAIT_LIMIT_S

WITHOUT_DESCRIPTORS = """
import asyncio, logging, resource, threading
logging.basicConfig(stream=sys.stdout)
device, has_run, limits = Device(home), threading.Event(), resource.getrlimit(resource.RLIMIT_NOFILE)
async def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    async with device.connected(lambda _: has_run.set()):
        while "receiving" not in device._home.conditions.logged:
            time.sleep(0.01)
        if not ends_without:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
            has_run.wait()
asyncio.run(main())
"""


@pytest.mark.parametrize("ends_without", [False, True])
def test_a_block_outlasts_a_lack_of_descriptors(plane: Plane, home: Path, *, ends_without: bool):
    """Regression: entering the block raised an error, and so did leaving an `async with` block."""
    plane.deliver("sensor")
    log = run_program(home, f"ends_without = {ends_without}{WITHOUT_DESCRIPTORS}", timeout=WAIT_LIMIT_S)
    assert ("ulimit -n" in log, "internal error" in log) == (True, False), log


LEAVES_WITHOUT_DESCRIPTORS = """
import asyncio, resource, threading
is_leaving, limits = threading.Event(), resource.getrlimit(resource.RLIMIT_NOFILE)
async def restore():
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    print("the loop runs")
async def main():
    loop, has_started = asyncio.get_running_loop(), asyncio.Event()
    def handle(_):
        loop.call_soon_threadsafe(has_started.set)
        is_leaving.wait()
        asyncio.run_coroutine_threadsafe(restore(), loop).result()
    async with Device(home).connected(handle):
        await has_started.wait()
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
        is_leaving.set()
asyncio.run(main())
"""


def test_a_handler_can_use_the_event_loop_while_its_block_ends_without_descriptors(plane: Plane, home: Path):
    plane.deliver("sensor")
    assert "the loop runs" in run_program(home, LEAVES_WITHOUT_DESCRIPTORS, timeout=WAIT_LIMIT_S)


def test_a_lack_of_descriptors_causes_only_short_pauses(home: Path):
    """Regression: a receiver paused for up to a minute, and meanwhile the status said that none was running."""
    error = file_error(home, "written", OSError(errno.EMFILE, "Too many open files"))
    error.advice += " A caller may add to the advice."
    assert background.pause_after(error, http.Backoff(), 10**6) == background.DISK_PAUSE_S


def test_the_systems_limit_on_open_files_is_named(device: Device, home: Path):
    """Regression: the advice was to move or delete files, to check the network, or to ask for a new code."""
    error, keyid = OSError(errno.ENFILE, "Too many open files in system"), device.status().identity.keyid
    with patch("os.open", side_effect=error), patch("io.open", side_effect=error):
        assert device._home.conditions.get("sending") is None
        with pytest.raises(HomeUnusable, match=r"^no file descriptor is free.*fs\.file-max"):
            KeyStore(device._home).find(keyid)
        assert "fs.file-max" in database_error(home / "device.db", sqlite3.SQLITE_CANTOPEN).advice
        assert "fs.file-max" in network_error("a.example", socket.gaierror(), is_connected=False).advice
    advice = network_error("a.example", error, is_connected=False, scheme="https").advice
    assert advice.endswith("`sysctl fs.file-max`.")


WITH_FEW_DESCRIPTORS = """
import contextlib, resource
with Device(home) as device:
    send(device, 0, project="apollo")
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
taken = []
with contextlib.suppress(OSError):
    while True:
        taken.append(os.dup(1))
for number in range(8):
    try:
        with Device(home) as device:
            send(device, number, project="apollo")
    except HomeUnusable as error:
        print(error.advice)
    os.close(taken.pop())
"""


def test_every_step_of_a_send_names_the_descriptor_limit(home: Path):
    """Regression: the advice was to mount the disk, or to ask for a new code."""
    [advice] = set(run_program(home, WITH_FEW_DESCRIPTORS).splitlines())
    assert "ulimit -n" in advice
