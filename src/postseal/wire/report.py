"""The report in which a device describes its outbox (protocol section 10). Every value is bounded and untrusted.

Unknown members are ignored, so that a newer device can report to an older service.
"""

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from postseal.wire.envelope import MAX_INTEGER
from postseal.wire.payload import Id

REPORT_PATH: Final = "/v1/device/report"
FAULT_PATH: Final = "/v1/device/fault"
MAX_REPORT_BYTES: Final = 65_536
MAX_STREAMS: Final = 100
MAX_LISTED: Final = 20
MAX_TEXT_CHARACTERS: Final = 200
MAX_COUNT: Final = 2**31 - 1
UNKNOWN_LOSS: Final = MAX_COUNT  # The upper bound for the loss of a repair that could not count it.
OVERDUE_S: Final = 60
DISK_LOW_BYTES: Final = 100 << 20  # Less spare space raises the alert `disk_low`.

Count = Annotated[int, Meta(ge=0, le=MAX_COUNT)]
Word = Annotated[str, Meta(pattern=r"^[A-Za-z0-9._+/!-]{1,64}\Z", max_length=64)]
Text = Annotated[str, Meta(pattern=r"^[ -~]*\Z", max_length=MAX_TEXT_CHARACTERS)]
Fault = Literal["key_unusable", "disk_full", "disk_read_only", "home_unusable"]


class RejectedEvent(Struct, frozen=True):
    """An event that the service refused, without its data. `number` identifies it in the device's outbox."""

    number: Annotated[int, Meta(ge=1, le=MAX_INTEGER)]
    project: Id
    kind: Text
    reason: Text
    detail: Text


class OutboxReport(Struct, frozen=True, rename="camel"):
    """The outbox of one project. `blocked` is the reason why the whole stream is stopped, or the device's fault.

    `awaitsSync` is true if the device has not tried to send the oldest event yet. The outbox is then not stalled.
    """

    project: Id
    waiting: Count
    oldest_age_s: Count
    rejected: Count
    blocked: Word | None = None
    awaits_sync: bool = False


class DeviceReport(Struct, frozen=True, rename="camel"):
    """A device's state. Each copy of a device has its own `instance`. A device never reuses an earlier value.

    `diskFreeBytes` excludes the space that the device keeps for a repair of its outbox. It is null if it is unknown,
    or below 100 MiB but at least a tenth of the disk.
    `lostEvents` is the most events that repairs and restores have lost. It is 2147483647 if the number is unknown.
    """

    client_version: Word
    instance: Word
    outboxes: Annotated[list[OutboxReport], Meta(max_length=MAX_STREAMS)]
    rejected_events: Annotated[list[RejectedEvent], Meta(max_length=MAX_LISTED)] = []
    disk_free_bytes: Annotated[int, Meta(ge=0, le=MAX_INTEGER)] | None = None
    lost_events: Count | None = None


class FaultReport(Struct, frozen=True):
    """The reason why a device cannot read or sign its report."""

    code: Fault


class ReportReceipt(Struct, frozen=True, rename="camel"):
    """`shouldClaim` is true if a built-in command is due. The client runs such a command without a handler.

    `skip` then lists the projects that have no such command.
    `hasOverdueCommands` is true if another command has been due for a minute or has recently expired, without a claim.
    `keysetVersion` is the version of the tenant's signing keys.
    """

    should_claim: bool
    has_overdue_commands: bool = False
    skip: list[str] = []
    keyset_version: int = 0
