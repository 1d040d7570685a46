"""`decide`: the rules of protocol section 5 and their precedence."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import combinations

import pytest

from postseal.errors import Outcome, Reason
from postseal.rules.keys import KeyState
from postseal.rules.stream import Cursor, decide

WINDOW = 8
EVENT, OTHER_EVENT = b"e" * 16, b"o" * 16
IDENTITY, OTHER_IDENTITY = b"i" * 32, b"x" * 32
STANDING = Cursor(floor=2, contiguous=4, highest=7, above=0b100)


@dataclass(frozen=True)
class Case:
    """Input to `decide`. The default is sequence 5 on a stream with floor 2 that has 3, 4 and 7."""

    cursor: Cursor = STANDING
    sequence: int = 5
    stored_identity: bytes | None = None
    stored_event: bytes | None = None
    retired: bool = False
    key: KeyState = KeyState.ACTIVE

    def decide(self) -> Outcome | Reason:
        """Return the result of `decide`."""
        return decide(
            self.cursor,
            event_id=EVENT,
            event_identity=IDENTITY,
            sequence=self.sequence,
            identity_of_event=self.stored_identity,
            event_of_idempotency_key=self.stored_event,
            retired=self.retired,
            key=self.key,
            window=WINDOW,
        )


# Listed in rule order. The pairs below omit faults that share a rule or an input.
FAULTS: dict[Outcome | Reason, tuple[str, Callable[[Case], Case]]] = {
    Reason.KEY_UNKNOWN: ("key", lambda case: replace(case, key=KeyState.REMOVED)),
    Outcome.DUPLICATE: ("event", lambda case: replace(case, stored_identity=IDENTITY)),
    Reason.STREAM_RETIRED: ("retired", lambda case: replace(case, retired=True)),
    Reason.KEY_REVOKED: ("key", lambda case: replace(case, key=KeyState.REVOKED)),
    Reason.KEY_RETIRED: ("key", lambda case: replace(case, key=KeyState.VERIFY_ONLY)),
    Reason.EVENT_CONFLICT: ("event", lambda case: replace(case, stored_identity=OTHER_IDENTITY)),
    Reason.IDEMPOTENCY_CONFLICT: ("idempotency", lambda case: replace(case, stored_event=OTHER_EVENT)),
    Reason.BELOW_REPLAY_FLOOR: ("sequence", lambda case: replace(case, sequence=2)),
    Reason.SEQUENCE_CONFLICT: ("sequence", lambda case: replace(case, sequence=7)),
    Reason.SEQUENCE_BEYOND_WINDOW: ("sequence", lambda case: replace(case, sequence=4 + WINDOW + 1)),
}
PAIRS = [(earlier, later) for earlier, later in combinations(FAULTS, 2) if FAULTS[earlier][0] != FAULTS[later][0]]


@pytest.mark.parametrize("answer", FAULTS)
def test_each_rule_returns_its_result(answer: Outcome | Reason):
    case = FAULTS[answer][1](Case())
    assert case.decide() == answer


@pytest.mark.parametrize(("earlier", "later"), PAIRS)
def test_the_earlier_rule_wins(earlier: Outcome | Reason, later: Outcome | Reason):
    """For every two rules that can both hold, the earlier one answers, in whichever order they came about."""
    for first, second in ((earlier, later), (later, earlier)):
        assert FAULTS[second][1](FAULTS[first][1](Case())).decide() == earlier


@pytest.mark.parametrize("key", list(KeyState))
@pytest.mark.parametrize("retired", [False, True])
@pytest.mark.parametrize("sequence", [1, 2, 4, 5, 7, 12, 13, 2**53 - 1])
def test_a_duplicate_is_reported_regardless_of_stream_key_and_floor_state(key: KeyState, retired: bool, sequence: int):
    """A device can always recover a lost acknowledgement, unless its key was removed."""
    case = replace(Case(key=key, retired=retired, sequence=sequence), stored_identity=IDENTITY)
    expected = Reason.KEY_UNKNOWN if key is KeyState.REMOVED else Outcome.DUPLICATE
    assert case.decide() == expected


def test_the_idempotency_key_of_the_same_event_is_no_conflict():
    """Only a different event conflicts. Rule 4 handles the same event with a different identity."""
    case = Case(stored_event=EVENT)
    assert case.decide() is Outcome.REORDERED


@pytest.mark.parametrize(
    ("cursor", "sequence", "outcome", "after"),
    [
        (Cursor(), 1, Outcome.ACCEPTED, Cursor(0, 1, 1, 0)),
        (Cursor(), 2, Outcome.GAP, Cursor(0, 0, 2, 0b10)),
        (Cursor(), WINDOW, Outcome.GAP, Cursor(0, 0, WINDOW, 1 << WINDOW - 1)),
        (Cursor(0, 0, 2, 0b10), 1, Outcome.REORDERED, Cursor(0, 2, 2, 0)),
        (Cursor(0, 0, 3, 0b100), 2, Outcome.REORDERED, Cursor(0, 0, 3, 0b110)),
        (Cursor(0, 0, 2, 0b10), 4, Outcome.GAP, Cursor(0, 0, 4, 0b1010)),
        (Cursor(5, 5, 5, 0), 6, Outcome.ACCEPTED, Cursor(5, 6, 6, 0)),
        (Cursor(5, 5, 5, 0), 7, Outcome.GAP, Cursor(5, 5, 7, 0b10)),
    ],
)
def test_a_new_event_advances_the_cursor(cursor: Cursor, sequence: int, outcome: Outcome, after: Cursor):
    """Accepted, gap and reordered as protocol section 5 defines them; the window's last sequence is still inside."""
    assert Case(cursor, sequence).decide() is outcome
    assert cursor.retaining(sequence) == after
