"""Stream cursors, and the decision to accept or refuse a verified envelope (protocol section 5)."""

from msgspec import Struct

from postseal.errors import Outcome, Reason
from postseal.rules.keys import KeyState


class StreamKey(Struct, frozen=True, gc=False):
    """A stream's primary key."""

    tenant: str
    stream: int


class Cursor(Struct, frozen=True, gc=False):
    """The position of a stream.

    `above` is a bitmap of the retained sequences above `contiguous`: bit i is sequence `contiguous + 1 + i`. Bit 0 is
    never set, because `contiguous` would have advanced. Finding gaps therefore needs no query.
    """

    floor: int = 0
    contiguous: int = 0
    highest: int = 0
    above: int = 0

    def retains(self, sequence: int) -> bool:
        """Whether a sequence above the floor is retained."""
        if sequence <= self.contiguous:
            return True
        return bool(self.above >> (sequence - self.contiguous - 1) & 1)

    def retaining(self, sequence: int) -> "Cursor":
        """Return the cursor after accepting a new `sequence`."""
        above = self.above | 1 << (sequence - self.contiguous - 1)
        return _advance(self.floor, self.contiguous, max(self.highest, sequence), above)

    def raised_to(self, floor: int) -> "Cursor":
        """Return the cursor after raising the replay floor, which closes the gaps at or below it."""
        if floor < self.floor:
            raise ValueError("a replay floor cannot be lowered")
        passed = max(0, floor - self.contiguous)
        return _advance(floor, self.contiguous + passed, max(self.highest, floor), self.above >> passed)

    @property
    def hole_count(self) -> int:
        """The number of gaps. Each run of set bits follows one gap."""
        return (self.above & ~(self.above << 1)).bit_count()

    def gaps(self, most: int | None = None) -> list[tuple[int, int]]:
        """Return the first `most` gaps, by default all, as inclusive ranges in order."""
        ranges: list[tuple[int, int]] = []
        first, bits = self.contiguous + 1, self.above
        while bits and len(ranges) != most:
            missing = _trailing_zeros(bits)
            ranges.append((first, first + missing - 1))
            bits >>= missing
            present = _trailing_ones(bits)
            bits >>= present
            first += missing + present
        return ranges


def bitmap_to_bytes(above: int) -> bytes:
    """Encode `Cursor.above` for the column `streams.above`: little-endian, without trailing zero bytes."""
    return above.to_bytes((above.bit_length() + 7) // 8, "little")


def bitmap_from_bytes(above: bytes) -> int:
    """Decode the column `streams.above`."""
    return int.from_bytes(above, "little")


class Matches(Struct, frozen=True, gc=False):
    """Retained events that share an identifier with the envelope."""

    identity_of_event: bytes | None  # the event identity stored under its event id
    event_of_idempotency_key: bytes | None  # the event id stored under its idempotency key


class StreamDecision(Struct, frozen=True):
    """The outcome for one envelope and the resulting cursor. Only a new envelope changes the cursor."""

    answer: Outcome | Reason
    cursor: Cursor

    @property
    def is_new(self) -> bool:
        """Whether the envelope must be stored."""
        return isinstance(self.answer, Outcome) and self.answer is not Outcome.DUPLICATE


def judge(
    cursor: Cursor,
    *,
    event_id: bytes,
    event_identity: bytes,
    sequence: int,
    matches: Matches,
    retired: bool,
    key: KeyState,
    window: int,
) -> StreamDecision:
    """Decide the outcome of a verified envelope under its stream's lock. The protocol fixes the order of checks."""
    if key is KeyState.REMOVED:  # removed since the signature was verified
        return StreamDecision(Reason.KEY_UNKNOWN, cursor)
    if matches.identity_of_event == event_identity:
        return StreamDecision(Outcome.DUPLICATE, cursor)
    if retired:
        return StreamDecision(Reason.STREAM_RETIRED, cursor)
    if key is KeyState.REVOKED:
        return StreamDecision(Reason.KEY_REVOKED, cursor)
    if key is KeyState.VERIFY_ONLY:
        return StreamDecision(Reason.KEY_RETIRED, cursor)
    if matches.identity_of_event is not None:
        return StreamDecision(Reason.EVENT_CONFLICT, cursor)
    if matches.event_of_idempotency_key not in (None, event_id):
        return StreamDecision(Reason.IDEMPOTENCY_CONFLICT, cursor)
    if sequence <= cursor.floor:
        return StreamDecision(Reason.BELOW_REPLAY_FLOOR, cursor)
    if cursor.retains(sequence):
        return StreamDecision(Reason.SEQUENCE_CONFLICT, cursor)
    if sequence > cursor.contiguous + window:
        return StreamDecision(Reason.SEQUENCE_BEYOND_WINDOW, cursor)
    return StreamDecision(_outcome_of_new(cursor, sequence), cursor.retaining(sequence))


def _outcome_of_new(cursor: Cursor, sequence: int) -> Outcome:
    if sequence < cursor.highest:
        return Outcome.REORDERED
    if sequence == cursor.contiguous + 1:
        return Outcome.ACCEPTED
    return Outcome.GAP


def _advance(floor: int, contiguous: int, highest: int, above: int) -> Cursor:
    """Advance `contiguous` over the retained sequences that directly follow it."""
    run = _trailing_ones(above)
    return Cursor(floor, contiguous + run, highest, above >> run)


def _trailing_ones(bits: int) -> int:
    return (~bits & (bits + 1)).bit_length() - 1


def _trailing_zeros(bits: int) -> int:
    return (bits & -bits).bit_length() - 1
