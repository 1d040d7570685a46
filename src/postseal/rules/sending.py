"""A device's reaction to a refused event (protocol section 10).

An event leaves the outbox only after the service has given a final response to the exact bytes that are stored.
"""

from enum import Enum, auto

from postseal.errors import Reason


class RefusalAction(Enum):
    """The device's next action for a refused event."""

    WAIT = auto()  # Resend the same bytes later.
    SIGN_AGAIN = auto()  # Sign the same payload with the current key.
    RENUMBER = auto()  # Resend the event with the next free sequence.
    REJECT = auto()  # Set the event aside until an operator acts or its kind is known, and free its sequence.
    ARRIVED = auto()  # The service has the event under another sequence. Fill this sequence with a heartbeat.
    DROP = auto()  # Discard a filler whose sequence is already taken or closed.
    BLOCK = auto()  # Stop the stream until an operator fixes the device, its key or the stream.


def choose_action(reason: Reason, *, key_is_current: bool, is_overtaken: bool, is_filler: bool) -> RefusalAction:
    """Choose the action for an event that was refused with `reason`.

    `key_is_current`: the event is signed with the device's current key.
    `is_overtaken`: the device may have used this sequence before it was restored or skipped ahead.
    `is_filler`: the event is a heartbeat that only fills a gap.
    """
    if reason.retryable and reason is not Reason.KIND_UNKNOWN:  # Waiting for a kind would hold up the whole stream.
        return RefusalAction.WAIT
    match reason:
        case Reason.KEY_UNKNOWN | Reason.KEY_REVOKED | Reason.KEY_RETIRED:
            return RefusalAction.BLOCK if key_is_current else RefusalAction.SIGN_AGAIN
        case Reason.SEQUENCE_CONFLICT | Reason.BELOW_REPLAY_FLOOR if is_filler:
            return RefusalAction.DROP
        case Reason.SEQUENCE_CONFLICT:
            return RefusalAction.RENUMBER if is_overtaken else RefusalAction.BLOCK
        case Reason.BELOW_REPLAY_FLOOR:
            return RefusalAction.RENUMBER
        case Reason.EVENT_CONFLICT if not is_filler:
            return RefusalAction.ARRIVED  # The service has this event id, so it has the event from before renumbering.
        case (
            Reason.BODY_TOO_LARGE
            | Reason.ENVELOPE_MALFORMED
            | Reason.IDENTITY_OUT_OF_BOUNDS
            | Reason.SIGNATURE_INVALID
            | Reason.PAYLOAD_INVALID
            | Reason.KIND_UNKNOWN
            | Reason.EVENT_CONFLICT
            | Reason.IDEMPOTENCY_CONFLICT
        ):
            # If even a heartbeat is invalid, the service will accept no event.
            return RefusalAction.BLOCK if is_filler else RefusalAction.REJECT
        case _:
            return RefusalAction.BLOCK
