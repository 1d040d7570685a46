"""The client for control planes. It imports nothing from the server."""

from postseal.consumer.commands import (
    AsyncCommands,
    Broadcast,
    CommandError,
    CommandFailed,
    CommandRejected,
    Commands,
    CommandStatus,
    CommandTimeout,
)
from postseal.consumer.events import Closed, Event, Expired, Missing, Trimmed
from postseal.consumer.feed import AsyncFeed, Feed
from postseal.errors import Reason, Refused, Unavailable

__all__ = [
    "AsyncCommands",
    "AsyncFeed",
    "Broadcast",
    "Closed",
    "CommandError",
    "CommandFailed",
    "CommandRejected",
    "CommandStatus",
    "CommandTimeout",
    "Commands",
    "Event",
    "Expired",
    "Feed",
    "Missing",
    "Reason",
    "Refused",
    "Trimmed",
    "Unavailable",
]
