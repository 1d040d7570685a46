"""The device commands on simulated Windows and macOS, against a real service."""

import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
from plane import Plane, beat

from postseal.device import Device
from postseal.device.storage.home import Home

TEXT = "Łódź 温度"
HANDLER = f"""
import os, pathlib, sys
pathlib.Path(os.environ["RESULT_FILE"]).write_text("busy: {TEXT}", "utf-8-sig")
sys.exit(65)
"""


def run(platform: str, *words: str, stdin: str = "", code: int = 0) -> str:
    command = [sys.executable, Path(__file__).with_name("foreign.py"), platform, "device", *words]
    done = subprocess.run(command, input=stdin, capture_output=True, encoding="utf-8", check=False)
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def test_a_windows_device_enrols_sends_repairs_and_receives(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.delenv("POSTSEAL_DEVICE_HOME", raising=False)
    monkeypatch.setenv("LOCALAPPDATA", str(tmp_path / TEXT))
    home, device = tmp_path / TEXT / "postseal" / "device", partial(run, "win32")
    device("init", plane.tenant, "sensor", "--url", plane.url, "--code", "pse_" + "A" * 43, code=1)
    device("init", plane.tenant, "sensor", "--url", plane.url, "--code", plane.invite("sensor"))
    device("send", "heartbeat", "-", stdin=f"\ufeff{json.dumps(beat(1))}\r\n{json.dumps(beat(2))}\r\n")

    with (home / "device.db").open("r+b") as database:
        database.write(bytes(16))
    assert "2 waiting events were saved" in device("status")
    stale = home / "condition.receiving"
    stale.write_text(json.dumps({"subject": "receiving", "code": "unreachable", "text": "", "pid": 1 << 30}))
    os.utime(stale, (0, 0))  # A sync removes an old condition if its process has exited.
    with Home(home).lock("syncing"):
        assert "is still syncing" in device("sync", "--retry-for", "0", code=1)
    device("sync")
    assert plane.numbers("sensor") == [1, 2]
    assert not stale.exists()

    (handler := tmp_path / "scripts\\handle.py").write_text(HANDLER, "utf-8")
    plane.deliver("sensor")
    device("receive", "--exec", f"{sys.executable} {handler}")
    result = plane.retained("sensor")[3]["data"]
    assert (result["status"], result["code"], result["text"]) == ("rejected", "busy", TEXT)


def test_a_macos_device_flushes_its_key_and_database_to_the_drive(plane: Plane, tmp_path: Path):
    home, code = tmp_path / "home", plane.invite("sensor")
    output = run("darwin", "init", plane.tenant, "sensor", "--url", plane.url, "--code", code, "--home", str(home))
    [key] = (home / "keys").iterdir()
    assert {f"flushed {path}" for path in (key, key.parent, home)} <= set(output.splitlines())
    with Device(home) as device:
        assert device._store.query("PRAGMA fullfsync") == [(1,)]
