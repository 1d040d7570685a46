"""The checks of a run, as pure functions. Times are seconds since the epoch, and all nodes share one clock."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise, zip_longest

from postseal.consumer import Event

EventKey = tuple[str, int]
"""A device's name and the counter in the event's data. An event that is signed again keeps this key."""


def key_of(event: Event) -> EventKey:
    """Identify an event by its content."""
    return event.device, event.data["uptimeMs"]


def longest_gap_s(successes_s: Iterable[float], start_s: float, end_s: float) -> float:
    """Return the longest part of a period without a success."""
    moments_s = [start_s, *sorted(each for each in successes_s if start_s < each < end_s), end_s]
    return max(later - earlier for earlier, later in pairwise(moments_s))


def count_lost(acknowledged_s: Mapping[EventKey, float], feed: Sequence[Event]) -> int:
    """Count the acknowledged events that the database lost, even if the device noticed and sent them again."""
    kept = {key_of(event) for event in feed if event.accepted_at_ms <= acknowledged_s.get(key_of(event), 0) * 1000 + 1}
    return len(acknowledged_s.keys() - kept)


def count_doubled(feed: Sequence[Event]) -> int:
    """Count the repetitions in a feed."""
    return len(feed) - len(set(map(key_of, feed)))


def count_moved(followed: Sequence[Event], feed: Sequence[Event]) -> int:
    """Count the places at which a live reader saw something other than the final feed."""
    return sum(seen != final for seen, final in zip_longest(followed, feed))
