"""The device client: a durable outbox for events, and verified deliveries. It imports nothing from the server."""

from postseal.device.client import Device, Status
from postseal.device.home import Condition
from postseal.device.outbox import Event, Sent
from postseal.device.receive import Received, ReceiveReport, Reject
from postseal.device.sync import SyncReport
from postseal.errors import DeviceError, EventConflict, EventInvalid, HomeUnusable, NotEnrolled, OutboxFull, Unreachable

__all__ = [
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
    "Received",
    "Reject",
    "Sent",
    "Status",
    "SyncReport",
    "Unreachable",
]
