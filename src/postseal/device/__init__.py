"""The device client: a durable outbox for events, and verified commands. It imports nothing from the server."""

from postseal.device.client import Device
from postseal.device.commands import Command, Reject
from postseal.device.dispatch import ReceiveReport
from postseal.device.events import Event, Sent
from postseal.device.home import Condition
from postseal.device.sender import SyncReport
from postseal.device.status import Status
from postseal.errors import DeviceError, EventConflict, EventInvalid, HomeUnusable, NotEnrolled, OutboxFull, Unreachable

__all__ = [
    "Command",
    "Condition",
    "Device",
    "DeviceError",
    "Event",
    "EventConflict",
    "EventInvalid",
    "HomeUnusable",
    "NotEnrolled",
    "OutboxFull",
    "ReceiveReport",
    "Reject",
    "Sent",
    "Status",
    "SyncReport",
    "Unreachable",
]
