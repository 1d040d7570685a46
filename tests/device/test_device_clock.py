"""Nothing relies on the device clock or on synchronised service hosts.

A device clock may be a year off, or change while the device runs.
"""

import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from plane import BOOT_ID, Opened, Plane, beat

from postseal.device import Device, http, identity

YEAR_S = 365 * 86_400
YEAR_MS = YEAR_S * 1_000
WORKS = """
import sys, time
from postseal.device import Device
now, now_ns, shift = time.time, time.time_ns, float(sys.argv[3])
time.time, time.time_ns = lambda: now() + shift, lambda: now_ns() + int(shift * 10**9)
with Device(sys.argv[1]) as device:
    device.send("heartbeat", {"bootId": sys.argv[2], "uptimeMs": 2, "queueDepth": 0})
    report = device.sync()
    assert (report.acknowledged, report.pending, report.lost) == (1, 0, 0), report
    kept = []
    def handle(event):
        kept.append(event)
        time.time_ns = lambda: now_ns() - int(shift * 10**9)  # it jumps the other way amid a lease
    assert device.receive(handle).handled == 2
    device.sync()
"""


@pytest.mark.parametrize(
    "shift_s", [-YEAR_S, YEAR_S, 1 - time.time(), 200 * YEAR_S], ids=["behind", "ahead", "1970", "2226"]
)
def test_device_works_with_a_wrong_clock(plane: Plane, home: Path, opened: Opened, shift_s: float) -> None:
    """A machine without a battery starts in 1970. A broken clock may report a year that events cannot represent."""
    device = opened(home)
    device.send("heartbeat", beat(1))
    device.sync()
    credential = device.status().identity.credential
    plane.deliver("sensor", 2)
    subprocess.run([sys.executable, "-c", WORKS, home, BOOT_ID, str(shift_s)], check=True, timeout=60)
    assert [event["data"]["uptimeMs"] for event in plane.retained("sensor").values()] == [1, 2]
    assert plane.states("sensor") == ["delivered"] * 2
    assert device.status().identity.credential == credential
    assert len(device.outbox.entries("acknowledged")) == 2


def test_a_clock_that_was_set_raises_no_false_alarm(device: Device, monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine without a battery boots in 1970. Setting its clock must not make the credential look expired."""
    now_ns = time.time_ns

    def shift(seconds: float) -> set[str]:
        monkeypatch.setattr(
            identity, "time", SimpleNamespace(monotonic=time.monotonic, time_ns=lambda: now_ns() + int(seconds * 10**9))
        )
        return {condition.code for condition in device.status().conditions}

    assert shift(300 - time.time()) == set()
    device.sync()
    assert shift(300 - time.time()) == {"clock_off"}
    assert device.status().identity.since_contact_ms() is not None
    assert shift(0) == {"clock_off"}
    device.send("heartbeat", beat(1))
    device.sync()
    assert shift(0) == set()
    assert shift(60 - time.time()) == set()
    assert device.status().identity.since_contact_ms() is None
    assert shift(YEAR_S) == {"credential_may_have_ended"}


@pytest.mark.parametrize("shift_s", [-3600, 3600], ids=["behind", "ahead"])
def test_deliveries_are_handled_when_host_and_database_clocks_differ(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, shift_s: int
) -> None:
    """Regression: each claim was released until the delivery ran out of attempts."""
    said = http._date_ms
    monkeypatch.setattr(http, "_date_ms", lambda text: (said(text) or 0) + shift_s * 1_000)
    device = opened(home)
    plane.deliver("sensor")
    assert device.receive(lambda _event: None).handled == 1


@pytest.mark.parametrize("year", [1971, 2100])
def test_one_wrong_date_header_has_no_lasting_effect(
    device: Device, monkeypatch: pytest.MonkeyPatch, year: int
) -> None:
    """A gateway may set the header. The device still keeps events for a restore and renews its credential in time."""
    said = http._date_ms

    def sync_in(year: int | None) -> None:
        monkeypatch.setattr(http, "_date_ms", lambda text: said(text) if year is None else (year - 1970) * YEAR_MS)
        device.send("heartbeat", beat(1))
        device.sync()

    sync_in(None)
    due_ms = device.status().identity.credential_renews_ms
    with device._store.transaction() as database:
        database.execute("UPDATE device SET credential_renews_ms = 1")
    sync_in(year)  # renews the credential
    sync_in(None)
    device._renewer._retry_at_s = 0.0
    sync_in(None)
    assert abs(device.status().identity.credential_renews_ms - due_ms) < 600_000
    assert len(device.outbox.entries("acknowledged")) == 4
