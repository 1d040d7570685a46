"""The device client: a durable outbox for events, and verified commands. It imports nothing from the server."""

from postseal.device.client import Device
from postseal.device.receiving.commands import Command, Reject
from postseal.device.receiving.dispatch import ReceiveReport
from postseal.device.sending.events import Event, Sent
from postseal.device.sending.sender import SyncReport
from postseal.device.status import Status
from postseal.device.storage.conditions import Condition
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
