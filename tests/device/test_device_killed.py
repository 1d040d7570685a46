"""A device recovers from `kill -9` at every step."""

from collections import Counter
from itertools import count
from pathlib import Path

import pytest
from dying import driver, receive
from plane import Plane, beat, send

from postseal.device import Device

pytestmark = pytest.mark.system

STRIDE = 3
"""An exchange with the service has three steps, so a kill at every third step still interrupts each exchange."""


def key(number: int) -> str:
    """The idempotency key of a numbered event."""
    return f"key-{number:05}"


@pytest.mark.parametrize(
    ("work", "stride"), [("send", 1), ("rotate", 1), ("sync", STRIDE), pytest.param("sync", 1, marks=pytest.mark.soak)]
)
def test_killed_while_it_sends(plane: Plane, home: Path, device: Device, work: str, stride: int):
    """A kill during `send` neither loses nor duplicates events."""
    numbers: list[int] = []
    with driver() as child:
        for number in count(1, stride):
            numbers.append(number)
            if work != "send":
                send(device, number, idempotency_key=key(number))
                device.send("acme.thing", {"x": number})
            ended, output = child.run(work, home, number, steps=number)
            again = device.send("heartbeat", beat(number), idempotency_key=key(number))
            assert again.again or not output
            device.sync()
            assert [(each.pending, each.blocked) for each in device.status().streams] == [(0, None)]
            if ended:
                break
    assert len(numbers) > 10
    retained = list(plane.retained("sensor").values())
    assert [event["idempotencyKey"] for event in retained if event["data"]["uptimeMs"]] == [key(n) for n in numbers]
    rejected = device.outbox.entries("rejected", limit=1000)
    assert len(retained) == len(numbers) + len(rejected)
    assert plane.cursor("sensor") == (len(retained), len(retained))


@pytest.mark.usefixtures("unordered")
@pytest.mark.parametrize("stride", [STRIDE, pytest.param(1, marks=pytest.mark.soak)])
def test_kill_during_receive_loses_no_events(plane: Plane, home: Path, device: Device, stride: int):
    """An event is handled twice only if the process died between its handler and the next commit."""
    handled: Counter[int] = Counter()
    with driver() as child:
        for runs in count(1):
            plane.deliver("sensor")
            ended, output = child.run("receive", home, 0, steps=runs * stride)
            handled.update(output)
            plane.make_due()
            receive(device, lambda sequence: handled.update([sequence]))
            if ended:
                break
    assert plane.states("sensor") == ["delivered"] * runs
    assert handled.keys() == set(range(1, runs + 1))
    assert runs > 10
    device.sync()
    answered = [event["data"]["command"] for event in plane.retained("sensor").values()]
    assert len(answered) == len(set(answered)) == runs
    twice = sorted(run for run, times in handled.items() if times > 1)
    assert twice == list(range(twice[0], twice[-1] + 1))
    assert (len(twice) - 1) * stride < 6  # the statements of one transaction
