"""What keeps a key from being removed, in words."""

from collections.abc import Sequence
from datetime import UTC, datetime

from postseal.errors import AdminError
from postseal.outcomes import Reason
from postseal.rules.keys import Blocker, BlockerKind


def require_no_obstacles(obstacles: Sequence[Blocker]) -> None:
    """AdminError `conflict`, which names everything that holds the key, unless nothing does."""
    if obstacles:
        raise AdminError(Reason.CONFLICT, f"the key cannot be removed yet: {'; '.join(map(sentence, obstacles))}")


def sentence(obstacle: Blocker) -> str:
    """One obstacle, and what ends it."""
    match obstacle.kind:
        case BlockerKind.NEXT:
            return "it signs from the next rotation on (revoke it first)"
        case BlockerKind.ACTIVE:
            return "it is active (rotate, retire or revoke it first)"
        case BlockerKind.RETIRING:
            return f"it brings something new until {_time(obstacle.until)} (retire or revoke it to end that now)"
        case BlockerKind.WINDOW:
            return f"its last envelope is too recent until {_time(obstacle.until)}"
        case BlockerKind.PAYLOAD:
            return f"payloads in project {obstacle.place} that it signed are kept until {_time(obstacle.until)}"
        case BlockerKind.HOLES:
            return f"sequences are missing in its stream in project {obstacle.place} (see `postseal stream show`)"
        case BlockerKind.ON_HOLD:
            return "its tenant's payloads are on hold (see `postseal hold list`)"
        case BlockerKind.ENVELOPE:
            return f"envelopes for {obstacle.place} that it signed are kept (see `postseal retention show`)"


def _time(until: datetime | None) -> str:
    return "-" if until is None else until.astimezone(UTC).strftime("%Y-%m-%d %H:%M:%SZ")
