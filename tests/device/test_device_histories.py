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
from loops import in_thread
from lossy import Lossy, by_chance, lossy
from plane import Plane, beat

from postseal.device import Device, Sent, Unreachable, identity

HISTORIES, PARTS = 50, 5
SOAKED = 1_000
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
    chance: random.Random
    devices: list[Device] = field(default_factory=list[Device])
    sent: list[Sent] = field(default_factory=list[Sent])
    number: int = 0

    def step(self) -> None:
        """Run a random action."""
        steps = [self.send, self.send, self.send_badly, self.send_again, self.sync, self.sync, self.sync]
        self.chance.choice([*steps, self.restart, self.rotate, self.all_at_once])()

    def device(self) -> Device:
        """Pick one of the two instances."""
        return self.chance.choice(self.devices)

    def send(self) -> None:
        """Send events in one or more transactions."""
        for _ in range(self.chance.randint(1, 4)):
            self.number += 1
            self.sent.append(
                self.device().send("heartbeat", beat(self.number), idempotency_key=f"key-{self.number:05}")
            )

    def send_badly(self) -> None:
        """Send an event that the service refuses permanently."""
        self.sent.append(self.device().send(OWN_KIND, {"x": 1}))

    def send_again(self) -> None:
        """Resend an earlier event."""
        if self.number:
            number = self.chance.randint(1, self.number)
            assert self.device().send("heartbeat", beat(number), idempotency_key=key(number)).again

    def sync(self) -> None:
        """Sync as far as the network allows."""
        with suppress(Unreachable):
            self.device().sync(retry_for_s=0)

    def restart(self) -> None:
        """Restart one of the two instances."""
        self.devices.pop(self.chance.randrange(2)).close()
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


def live_through(plane: Plane, network: Lossy, home: Path, name: str, chance: random.Random) -> None:
    """Run one history and check its invariants."""
    plane.enrol(home, name, url=f"http://127.0.0.1:{network.port}")
    history = History(home, chance, [Device(home), Device(home)])
    try:
        network.choose = by_chance(random.Random(chance.random()), chance.choice([0.1, 0.3, 0.6]))
        for _ in range(STEPS):
            history.step()
        network.choose = Lossy.choose
        device = history.devices[0]
        device.sync()
        device.sync()  # delayed requests have arrived too
        require_places(plane, device, name, history.sent)
    finally:
        network.choose = Lossy.choose
        for device in history.devices:
            device.close()


def require_places(plane: Plane, device: Device, name: str, sent: list[Sent]) -> None:
    """Assert that each sequence was assigned once and holds its event, or a heartbeat if that was rejected."""
    assert device.status().streams[0].pending == 0
    places = {each.sequence: each.event_id for each in sent}
    assert sorted(each.sequence for each in sent) == list(range(1, len(sent) + 1))
    retained = {sequence: event["eventId"] for sequence, event in plane.retained(name).items()}
    assert retained.keys() == places.keys()
    filled = [sequence for sequence, event_id in places.items() if retained[sequence] != event_id]
    rejected = device.outbox.entries("rejected")
    assert len(filled) == len(rejected)
    assert all(entry.data["kind"] == OWN_KIND for entry in rejected)
    assert not {places[sequence] for sequence in filled} & set(retained.values())


def live_through_all(plane: Plane, network: Lossy, folder: Path, seeds: Iterator[int] | range) -> None:
    """Several histories of devices of one tenant."""
    for seed in seeds:
        try:
            live_through(plane, network, folder / str(seed), f"sensor-{seed}", random.Random(seed))
        except BaseException:
            print(f"history {seed}")
            raise


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the next sync finish an interrupted rotation."""
    monkeypatch.setattr(identity, "RENEWAL_RETRY_S", 0.0)


@pytest.mark.parametrize("part", range(PARTS))
def test_random_histories_retain_each_event_once(
    plane: Plane, network: Lossy, tmp_path: Path, seed: int, part: int
) -> None:
    """Each case runs a share of fifty histories."""
    first = seed * 1000 + part * HISTORIES
    live_through_all(plane, network, tmp_path, range(first, first + HISTORIES // PARTS))


@pytest.mark.soak
def test_a_thousand_random_histories_retain_each_event_once(
    plane: Plane, network: Lossy, tmp_path: Path, seed: int
) -> None:
    live_through_all(plane, network, tmp_path, range(seed * 10_000, seed * 10_000 + SOAKED))
