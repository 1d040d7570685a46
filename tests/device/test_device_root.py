"""Root's commands on the home of a service account neither obey that account nor lock it out.

Without root, the tests run with a single account.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from plane import Plane, send

from postseal.device import Device, DeviceError, HomeUnusable

OWNER = 4321 if os.geteuid() == 0 else os.geteuid()


@pytest.fixture
def foreign_home(home: Path) -> Iterator[Path]:
    """A home that its owner can reach. The folders above `tmp_path` are private."""
    with TemporaryDirectory(dir="/tmp") as folder:
        Path(folder).chmod(0o755)
        shutil.move(home, moved := Path(folder, "home"))
        give_away(moved)
        yield moved


def give_away(home: Path) -> None:
    for path in (home, *home.rglob("*")):
        os.chown(path, OWNER, -1)


def run(home: Path, *words: str) -> subprocess.CompletedProcess[str]:
    command = [Path(sys.executable).with_name("postseal"), "device", *words, "--home", home]
    return subprocess.run(command, check=False, capture_output=True, text=True)


def test_a_command_runs_as_the_owner_of_the_home(plane: Plane, foreign_home: Path, tmp_path: Path):
    """Regression: with links in its home, the owner made root's `status` overwrite any file."""
    (tmp_path / "link").symlink_to(foreign_home)
    for way in (foreign_home, tmp_path / "link", tmp_path / os.path.relpath(foreign_home, tmp_path)):
        plane.deliver("sensor")
        received = run(way, "receive", "--exec", "id -u")
        assert (received.stdout, received.stderr) == (f"{OWNER}\n", ""), way
    for words in (["rotate-key"], ["sync"], ["status"], ["outbox", "list"]):
        done = run(foreign_home, *words)
        assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize(
    ("variable", "module"), [("POSTSEAL_DEVICE_NATS", "nats"), ("OTEL_EXPORTER_OTLP_ENDPOINT", "opentelemetry")]
)
def test_optional_libraries_are_imported_before_the_switch(foreign_home: Path, variable: str, module: str):
    """The owner may have no access to root's Python."""
    program = f"""
import os, sys
from postseal.cli import own_device
os.geteuid, os.setuid = lambda: 0, lambda _: os._exit({module!r} not in sys.modules)
own_device.run(["sync", "--home", {str(foreign_home)!r}])
sys.exit("the command has not switched")
"""
    subprocess.run([sys.executable, "-c", program], env=os.environ | {variable: "nats://127.0.0.1:1"}, check=True)


@pytest.mark.system  # CI runs these tests on Python 3.15.
def test_commands_work_if_the_owner_cannot_read_the_standard_library(plane: Plane, foreign_home: Path):
    """Regression: on Python 3.15, `Path.glob` imports a module on its first call."""
    program = """
import os, sys
from postseal import cli
def switch(uid, geteuid=os.geteuid, setuid=os.setuid):
    os.geteuid = geteuid
    sys.path.clear()
    setuid(uid)
os.geteuid, os.setuid = lambda: 0, switch
cli.main()
"""
    plane.deliver("sensor")
    for words in ("status", "receive --exec true", "rotate-key", "sync", "outbox list"):
        command = [sys.executable, "-c", program, "device", *words.split(), "--home", foreign_home]
        done = subprocess.run(command, check=False, capture_output=True, text=True)
        assert (done.returncode, done.stderr) == (0, ""), words


@pytest.mark.parametrize("way", ["root's folder", "another group's folder", "link"])
def test_a_command_remains_root_if_the_owner_cannot_reach_the_home(foreign_home: Path, way: str):
    (closed := foreign_home.with_name("closed")).mkdir(0o750)
    home = foreign_home.rename(closed / "home")
    if way == "another group's folder" and os.geteuid() == 0:
        os.chown(closed, 0, 1234)
    if way == "link":
        foreign_home.symlink_to(home)
    assert run(foreign_home if way == "link" else home, "sync").returncode == 0


@pytest.mark.parametrize("command", ["status", "init"])
def test_missing_folders_do_not_keep_the_command_root(foreign_home: Path, command: str):
    """Regression: `sudo -E postseal device init` created a `~/.local` that its user could not write to."""
    arguments = f"Namespace(home={str(foreign_home / 'state' / 'device')!r}, command={command!r})"
    program = f"from postseal.cli.own_device import _become_owner, Namespace, os; _become_owner({arguments}); "
    assert subprocess.check_output([sys.executable, "-c", program + "print(os.geteuid())"], text=True) == f"{OWNER}\n"


@pytest.mark.parametrize("name", ["device.db", "syncing", "writing"])
def test_the_library_does_not_write_through_a_link(home: Path, tmp_path: Path, name: str):
    (victim := tmp_path / "victim").write_bytes(b"original")
    with Device(home) as device:
        send(device, 1)
        wal = (home / "device.db-wal").read_bytes()
    (home / "device.db-wal").write_bytes(wal)
    (home / name).unlink(missing_ok=True)
    (home / name).symlink_to(victim)
    with suppress(DeviceError), Device(home) as device:
        send(device, 2)
        device.sync()
    assert victim.read_bytes() == b"original"


def test_the_library_leaves_no_files_of_root(home: Path):
    give_away(home)
    for name in ("syncing", "receiving", "renewing", "writing", "device.db-copy"):
        (home / name).unlink(missing_ok=True)
    with Device(home) as device:
        send(device, 1)
        device.sync()
        device.rotate_key()
        device.receive(lambda _event: None)
        os.truncate(home / "device.db", 0)
    with Device(home) as device:
        send(device, 1)
        found = list(home.rglob("*"))
        assert {"device.db-wal", "damaged-1", "renewing", "device.db-copy"} <= {path.name for path in found}
        assert {path.stat().st_uid for path in found} == {OWNER}


def test_root_switches_only_to_a_key_that_the_owner_can_read(home: Path, device: Device):
    """Regression: after a restore by root, a rotation succeeded and left the owner without a key."""
    give_away(home)
    device._store.write("UPDATE device SET rotating = ?", keyid := device._keys.generate().keyid)
    os.chown(file := home / "keys" / f"{keyid}.pem", os.geteuid(), -1)
    assert (device.rotate_key(), file.stat().st_uid) == (keyid, OWNER)
    if os.geteuid() == 0:
        os.chown(file.parent, 0, -1)
        with pytest.raises(HomeUnusable, match="chown -R"):
            device.rotate_key()
        assert (device.status().identity.keyid, device.status().identity.rotating) == (keyid, None)
