"""No flipped bit in `device.db` stops a device, repeats an event, or loses one without notice."""

from pathlib import Path
from random import Random

import pytest
from plane import Plane, send

from postseal.device import Device
from postseal.device.repair import PAGE


def use(plane: Plane, home: Path) -> None:
    """Leave a handled command, and rejected, acknowledged and pending events."""
    plane.deliver("sensor")
    with Device(home) as device:
        send(device, 1, 2)
        device.send("acme.unknown", {})
        device.receive(lambda _: None)
        send(device, 3, 4)
        send(device, 5, idempotency_key="5")


def flip(home: Path, offset: int, bit: int) -> None:
    content = bytearray((home / "device.db").read_bytes())
    content[offset] ^= 1 << bit
    (home / "device.db").write_bytes(content)


def require_working(plane: Plane, home: Path) -> None:
    plane.deliver("sensor")
    with Device(home) as device:
        device.status()
        send(device, 6, idempotency_key="6")
        assert device.receive(lambda _: None).handled == 1
        send(device, 7)
        report, status = device.sync(retry_for_s=5), device.status()
        assert (report.pending, report.blocked) == (0, {})
        assert status.rejected == len(device.outbox.entries("rejected"))
    codes = {condition.code for condition in status.conditions}
    assert codes <= {"database_repaired", "events_rejected"}
    assert plane.cursor("sensor") == (status.streams[0].next - 1,) * 2
    numbers = sorted(filter(None, plane.numbers("sensor")))
    may_be_lost = {3, 4, 5} if "database_repaired" in codes or status.rejected > 1 else set()
    assert numbers == [number for number in range(1, 8) if number in numbers or number not in may_be_lost]


@pytest.mark.parametrize("offset", [18, 19, 47, 63], ids=["write", "read", "schema format", "user"])
def test_a_damaged_version_in_the_header_is_repaired(plane: Plane, home: Path, offset: int):
    with Device(home) as device:
        send(device, 1, 2, 3, 4, 5)
    flip(home, offset, 4)
    require_working(plane, home)
    assert plane.numbers("sensor") == [1, 2, 3, 4, 5, 6, 7]


@pytest.mark.soak
@pytest.mark.parametrize("case", range(600))
def test_a_device_survives_a_random_flip(plane: Plane, home: Path, seed: int, case: int):
    """Most of the file is unused or signed, so the flips favour page headers, record headers and small integers."""
    use(plane, home)
    rng, content = Random(f"{seed} {case}"), (home / "device.db").read_bytes()
    used = [at for at in range(len(content)) if any(content[at : at + 2])]
    offset = rng.choices(used, [20 if content[at] < 32 and content[at] != ord("\n") else 1 for at in used])[0]
    bit = rng.randrange(8)
    print(f"bit {bit} of byte {offset % PAGE} in page {offset // PAGE}")
    flip(home, offset, bit)
    require_working(plane, home)
