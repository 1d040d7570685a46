"""A device recovers from `kill -9` at every step."""

from collections import Counter
from itertools import count
from pathlib import Path

import pytest
from dying import lives
from plane import Plane, beat

from fleet import as_owner
from postseal.device import Device


def key(number: int) -> str:
    """The idempotency key of a numbered event."""
    return f"key-{number:05}"


@pytest.mark.parametrize("work", ["send", "sync", "rotate"])
def test_killed_while_it_sends(plane: Plane, home: Path, device: Device, work: str) -> None:
    """A kill during `send` neither loses nor duplicates events."""
    numbers: list[int] = []
    with lives() as program:
        for number in count(1):
            numbers.append(number)
            if work != "send":
                device.send("heartbeat", beat(number), idempotency_key=key(number))
                device.send("acme.thing", {"x": number})
            ended, said = program.live(work, home, number, steps=number)
            again = device.send("heartbeat", beat(number), idempotency_key=key(number))
            assert again.again or not said
            device.sync()
            assert (device.status().streams[0].pending, device.status().streams[0].blocked) == (0, None)
            if ended:
                break
    assert len(numbers) > 10
    retained = list(plane.retained("sensor").values())
    assert [event["idempotencyKey"] for event in retained if event["data"]["uptimeMs"]] == [key(n) for n in numbers]
    rejected = device.outbox.entries("rejected", limit=1000)
    assert len(retained) == len(numbers) + len(rejected)
    assert plane.cursor("sensor") == (len(retained), len(retained))


def test_kill_during_receive_loses_no_events(plane: Plane, home: Path, device: Device) -> None:
    """An event is handled twice only if the process died between its handler and the next commit."""
    handled: Counter[int] = Counter()
    with lives() as program, as_owner(plane.access) as owner:
        for steps in count(1):
            plane.deliver("sensor")
            ended, said = program.live("receive", home, 0, steps=steps)
            handled.update(said)
            owner.execute("UPDATE queue SET due_at = clock_timestamp() WHERE tenant = %s", [plane.tenant])
            device.receive(lambda event: handled.update([event.sequence]))
            if ended:
                break
    assert plane.states("sensor") == ["delivered"] * steps
    assert handled.keys() == set(range(1, steps + 1))
    assert steps > 10
    assert sum(handled.values()) - steps <= len(("PRAGMA", "PRAGMA", "BEGIN", "PRAGMA", "INSERT", "COMMIT"))
