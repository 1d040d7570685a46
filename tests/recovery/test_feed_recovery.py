"""The feed after a restore, and its invariants."""

import asyncio
from pathlib import Path

import pytest

from fleet import Device, as_owner, enrol
from postseal.database.access import Access
from postseal.errors import Refused
from postseal.feed.events import FeedPage, FeedReader
from postseal.recovery.backup import back_up, restore
from postseal.recovery.invariants import CHECKS
from postseal.registry.feed import FeedKey
from postseal.service.compose import running_service
from postseal.settings import Settings


def send_and_read(access: Access, device: Device, *sequences: int, after: int = 0, check: str = "") -> FeedPage:
    async def run() -> FeedPage:
        async with running_service(Settings(), access) as service:
            for sequence in sequences:
                await service.inbox.receive(device.inbound(device.envelope(sequence)))
            return await FeedReader(service.reads, FeedKey("acme", "apollo")).read(after, check)

    return asyncio.run(run())


def test_a_restore_keeps_positions_and_refuses_the_lost_ones(access: Access, target: Access, tmp_path: Path):
    device, other = enrol(access), enrol(access, "other")
    kept = send_and_read(access, device, 1, 2)
    back_up(access, tmp_path / "archive")
    lost = send_and_read(access, device, 3)
    restore(target, tmp_path / "archive", "os:ada")
    assert send_and_read(target, device) == kept
    with pytest.raises(Refused, match=r"position_lost: The feed ends at position 2.*failover.*from position 0"):
        send_and_read(target, device, after=lost.next)
    with pytest.raises(Refused, match="position_lost: Position 3 has another item"):
        send_and_read(target, other, 1, 2, after=lost.next, check=lost.check)
    assert send_and_read(target, other, after=kept.next, check=kept.check).next == 4


DAMAGE = {
    "SELECT": set(),
    "DELETE FROM feed_ranges": {"feed_broken"},
    "DELETE FROM feed_ranges WHERE last_position = 1": {"feed_broken"},
    "DELETE FROM feed_ranges WHERE last_position = 2": {"feed_broken"},
    "DELETE FROM feed_ranges WHERE last_position = 3": {"feed_broken"},
    "DELETE FROM feeds": {"feed_broken"},
    "UPDATE feeds SET head = 4": {"feed_broken"},
    "UPDATE feed_ranges SET first_sequence = 1, last_sequence = 1 WHERE last_position = 2": {"feed_broken"},
    "UPDATE feed_ranges SET stream = 99": {"feed_broken"},
    "UPDATE subscription_cursors SET position = 4": {"subscription_broken"},
    "DELETE FROM subscription_cursors": {"subscription_broken"},
}


def test_verify_finds_a_damaged_feed(access: Access):
    send_and_read(access, enrol(access), 1, 2, 3)
    with as_owner(access) as owner:
        owner.execute("INSERT INTO subscriptions VALUES ('acme', 'apollo', 'billing', 1)")
        owner.execute("INSERT INTO subscription_cursors VALUES ('acme', 'apollo', 'billing', 1)")
        for damage, expected in DAMAGE.items():
            with owner.transaction(force_rollback=True):
                owner.execute(damage.encode())
                checks = (CHECKS[name] for name in ("feed positions", "feed sequences", "subscriptions"))
                assert {row[0] for check in checks for row in owner.execute(check)} == expected, damage
