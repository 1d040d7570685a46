"""Random sends, syncs, restarts, refusals and rotations of one device in two processes over a bad network.

Each event whose `send` returned must be retained once at its assigned sequence, and nothing else may be. A failing
history prints its seed.
"""

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from lossy import Lossy, lossy, random_faults
from plane import Plane, beat, in_thread

from postseal.device import Device, Sent, Unreachable, identity

STEPS = 14
OWN_KIND = "acme.thing"
"""The service has no schema of it, and refuses it for good."""


@pytest.fixture(scope="module")
def network(service: Plane) -> Iterator[Lossy]:
    """A proxy in front of the service."""
    with in_thread(lossy(int(service.url.rpartition(":")[2]))) as proxy:
        yield proxy


@dataclass
class History:
    """One device, open twice, and what it has sent."""

    home: Path
    rng: random.Random
    devices: list[Device] = field(default_factory=list[Device])
    sent: list[Sent] = field(default_factory=list[Sent])
    number: int = 0

    def step(self) -> None:
        """Run a random action."""
        steps = [self.send, self.send, self.send_badly, self.send_again, self.sync, self.sync, self.sync]
        self.rng.choice([*steps, self.restart, self.rotate, self.all_at_once])()

    def device(self) -> Device:
        """Pick one of the two instances."""
        return self.rng.choice(self.devices)

    def send(self) -> None:
        """Send events in one or more transactions."""
        for _ in range(self.rng.randint(1, 4)):
            self.number += 1
            self.sent.append(self.device().send("heartbeat", beat(self.number), idempotency_key=key(self.number)))

    def send_badly(self) -> None:
        """Send an event that the service refuses permanently."""
        self.sent.append(self.device().send(OWN_KIND, {"x": 1}))

    def send_again(self) -> None:
        """Resend an earlier event."""
        if self.number:
            number = self.rng.randint(1, self.number)
            assert self.device().send("heartbeat", beat(number), idempotency_key=key(number)).again

    def sync(self) -> None:
        """Sync as far as the network allows."""
        with suppress(Unreachable):
            self.device().sync(retry_for_s=0)

    def restart(self) -> None:
        """Restart one of the two instances."""
        self.devices.pop(self.rng.randrange(2)).close()
        self.devices.append(Device(self.home))

    def rotate(self) -> None:
        """Attempt a key rotation."""
        with suppress(Unreachable):
            self.device().rotate_key()

    def all_at_once(self) -> None:
        """Both sync while events are sent."""
        both = [threading.Thread(target=_quietly, args=[device.sync]) for device in self.devices]
        for thread in both:
            thread.start()
        self.send()
        for thread in both:
            thread.join()


def key(number: int) -> str:
    """The idempotency key of a numbered event."""
    return f"key-{number:05}"


def _quietly(sync: Callable[..., object]) -> None:
    with suppress(Unreachable):
        sync(retry_for_s=0)


def run_history(plane: Plane, network: Lossy, home: Path, name: str, rng: random.Random) -> None:
    """Run one history and check its invariants."""
    plane.enrol(home, name, url=f"http://127.0.0.1:{network.port}")
    history = History(home, rng, [Device(home), Device(home)])
    try:
        network.choose = random_faults(random.Random(rng.random()), rng.choice([0.1, 0.3, 0.6]))
        for _ in range(STEPS):
            history.step()
        network.choose = Lossy.choose
        device = history.devices[0]
        device.sync()
        device.sync()  # delayed requests have arrived too
        require_sequences(plane, device, name, history.sent)
    finally:
        network.choose = Lossy.choose
        for device in history.devices:
            device.close()


def require_sequences(plane: Plane, device: Device, name: str, sent: list[Sent]) -> None:
    """Assert that each sequence was assigned once and holds its event, or a heartbeat if that was rejected."""
    assert device.status().streams[0].pending == 0
    event_ids = {each.sequence: each.event_id for each in sent}
    assert sorted(each.sequence for each in sent) == list(range(1, len(sent) + 1))
    retained = {sequence: event["eventId"] for sequence, event in plane.retained(name).items()}
    assert retained.keys() == event_ids.keys()
    filled = [sequence for sequence, event_id in event_ids.items() if retained[sequence] != event_id]
    rejected = device.outbox.entries("rejected")
    assert len(filled) == len(rejected)
    assert all(entry.data["kind"] == OWN_KIND for entry in rejected)
    assert not {event_ids[sequence] for sequence in filled} & set(retained.values())


@pytest.mark.parametrize("count", [3, pytest.param(1_000, marks=pytest.mark.soak)])
def test_random_histories_retain_each_event_once(
    plane: Plane, network: Lossy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, count: int
):
    monkeypatch.setattr(identity, "RENEWAL_RETRY_S", 0.0)  # The next sync finishes an interrupted rotation.
    for number in range(seed * 1_000, seed * 1_000 + count):
        print(f"history {number}")
        run_history(plane, network, tmp_path / str(number), f"sensor-{number}", random.Random(number))
