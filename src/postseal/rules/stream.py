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

    def retaining(self, sequence: int) -> Cursor:
        """Return the cursor after accepting a new `sequence`."""
        above = self.above | 1 << (sequence - self.contiguous - 1)
        return _advance(self.floor, self.contiguous, max(self.highest, sequence), above)

    def raised_to(self, floor: int) -> Cursor:
        """Return the cursor after raising the replay floor, which closes the gaps at or below it."""
        if floor < self.floor:
            raise ValueError("a replay floor cannot be lowered")
        passed = max(0, floor - self.contiguous)
        return _advance(floor, self.contiguous + passed, max(self.highest, floor), self.above >> passed)

    @property
    def gap_count(self) -> int:
        """The number of gaps. Each run of set bits follows one gap."""
        return (self.above & ~(self.above << 1)).bit_count()

    def gaps(self, most: int | None = None) -> list[tuple[int, int]]:
        """Return the first `most` gaps, by default all, as inclusive ranges in order."""
        ranges: list[tuple[int, int]] = []
        first, bits = self.contiguous + 1, self.above
        while bits and len(ranges) != most:
            missing = _trailing_ones(~bits)
            ranges.append((first, first + missing - 1))
            bits >>= missing
            present = _trailing_ones(bits)
            bits >>= present
            first += missing + present
        return ranges

    def ranges_through(self, through: int) -> list[tuple[int, int, bool]]:
        """Split the sequences above `contiguous` up to `through` into inclusive ranges, and mark the missing ones."""
        ranges: list[tuple[int, int, bool]] = []
        retained_from = self.contiguous + 1
        for first, last in [*self.gaps(), (self.highest + 1, through)]:
            ranges += [(retained_from, first - 1, False), (first, last, True)]
            retained_from = last + 1
        return [
            (first, min(last, through), is_missing) for first, last, is_missing in ranges if first <= min(last, through)
        ]


def bitmap_to_bytes(above: int) -> bytes:
    """Encode `Cursor.above` for the column `streams.above`: little-endian, without trailing zero bytes."""
    return above.to_bytes((above.bit_length() + 7) // 8, "little")


def bitmap_from_bytes(above: bytes) -> int:
    """Decode the column `streams.above`."""
    return int.from_bytes(above, "little")


def decide(  # noqa: C901 - one branch for each rule of the protocol
    cursor: Cursor,
    *,
    event_id: bytes,
    event_identity: bytes,
    sequence: int,
    identity_of_event: bytes | None,
    event_of_idempotency_key: bytes | None,
    retired: bool,
    key: KeyState,
    window: int,
) -> Outcome | Reason:
    """Decide the outcome of a verified envelope under its stream's lock. The protocol fixes the order of checks.

    `identity_of_event` and `event_of_idempotency_key` are what the stream has stored under the envelope's identifiers.
    """
    if key is KeyState.REMOVED:  # removed since the signature was verified
        return Reason.KEY_UNKNOWN
    if identity_of_event == event_identity:
        return Outcome.DUPLICATE
    if retired:
        return Reason.STREAM_RETIRED
    if key is KeyState.REVOKED:
        return Reason.KEY_REVOKED
    if key is KeyState.VERIFY_ONLY:
        return Reason.KEY_RETIRED
    if identity_of_event is not None:
        return Reason.EVENT_CONFLICT
    if event_of_idempotency_key not in (None, event_id):
        return Reason.IDEMPOTENCY_CONFLICT
    if sequence <= cursor.floor:
        return Reason.BELOW_REPLAY_FLOOR
    if cursor.retains(sequence):
        return Reason.SEQUENCE_CONFLICT
    if sequence > cursor.contiguous + window:
        return Reason.SEQUENCE_BEYOND_WINDOW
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
