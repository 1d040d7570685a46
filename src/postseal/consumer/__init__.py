"""The client for control planes. It imports nothing from the server."""

from postseal.consumer.events import Closed, Event, Expired, Missing, Trimmed
from postseal.consumer.feed import AsyncFeed, Feed
from postseal.errors import Reason, Refused, Unavailable

__all__ = [
    "AsyncFeed",
    "Closed",
    "Event",
    "Expired",
    "Feed",
    "Missing",
    "Reason",
    "Refused",
    "Trimmed",
    "Unavailable",
]
