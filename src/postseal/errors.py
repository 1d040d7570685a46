"""Outcomes, refusal reasons and exceptions.

The values of outcomes and reasons are part of the protocol (section 5).
No message contains a credential, code, key, signature or payload.
"""

import errno
import math
import re
from enum import StrEnum
from numbers import Real
from types import UnionType
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

RETRIES: Final = "The device retries automatically. If this persists,"
NEXT_RUN_RETRIES: Final = "The next run retries. If this persists,"  # Replaces RETRIES if the process exits.
UNKNOWN_PATH: Final = "there is no such path: see /docs"  # Clients recognise this detail of `not_found`.
INVALID_JSON: Final = "is not valid JSON"  # Clients recognise this end of a detail of `request_invalid`.
TENANT_FENCED: Final = "the tenant is moving, has moved to another cell, is being deleted, or was deleted"
PARTLY_DONE: Final = "The change may be partly done. Repeating it is safe"
DEVICES_SKIPPED: Final = "the broadcast skipped devices that are unknown, are retired or have no pull destination"
NO_THREAD: Final = "Cannot start a thread. Raise the limit on threads: `ulimit -u` or TasksMax"
FREE_SPACE: Final = "Free some space (`df -h`) or inodes (`df -i`)"
PORT_IN_USE: Final = "Stop the other program, or choose another port with {option}."

NO_ROUTE: Final = {
    *(errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT),
    *(errno.EINVAL, errno.EACCES),  # Linux reports these for `blackhole` and `prohibit` routes.
}
"""The errors of a connection attempt to an address that this machine cannot route."""


class Outcome(StrEnum):
    """How an acknowledged envelope relates to the earlier envelopes of its stream."""

    DUPLICATE = "duplicate"
    REORDERED = "reordered"
    ACCEPTED = "accepted"
    GAP = "gap"


class Reason(StrEnum):
    """Why a request was refused, in the order of the checks. The first failing check decides."""

    BODY_TOO_LARGE = "body_too_large"
    REQUEST_TIMEOUT = "request_timeout"
    UNSUPPORTED_MEDIA_TYPE = "unsupported_media_type"
    PEER_RATE_LIMITED = "peer_rate_limited"
    UNAUTHENTICATED = "unauthenticated"
    SYNC_RATE_LIMITED = "sync_rate_limited"
    ROLE_FORBIDDEN = "role_forbidden"
    ENVELOPE_MALFORMED = "envelope_malformed"
    ROUTE_MISMATCH = "route_mismatch"
    IDENTITY_OUT_OF_BOUNDS = "identity_out_of_bounds"
    KEY_UNKNOWN = "key_unknown"
    SIGNATURE_INVALID = "signature_invalid"
    SCHEMA_VERSION_UNSUPPORTED = "schema_version_unsupported"
    PAYLOAD_INVALID = "payload_invalid"
    KIND_UNKNOWN = "kind_unknown"
    STREAM_RETIRED = "stream_retired"
    KEY_REVOKED = "key_revoked"
    KEY_RETIRED = "key_retired"
    EVENT_CONFLICT = "event_conflict"
    IDEMPOTENCY_CONFLICT = "idempotency_conflict"
    BELOW_REPLAY_FLOOR = "below_replay_floor"
    SEQUENCE_CONFLICT = "sequence_conflict"
    SEQUENCE_BEYOND_WINDOW = "sequence_beyond_window"
    UNAVAILABLE = "unavailable"
    # The remaining reasons never apply to envelopes.
    ENROLMENT_REFUSED = "enrolment_refused"
    CLAIM_REPEATED = "claim_repeated"
    NOT_FOUND = "not_found"
    METHOD_NOT_ALLOWED = "method_not_allowed"
    REQUEST_INVALID = "request_invalid"
    CONFLICT = "conflict"
    IDEMPOTENCY_KEY_MISSING = "idempotency_key_missing"
    DESTINATION_FULL = "destination_full"
    SIGNING_UNAVAILABLE = "signing_unavailable"
    POSITION_LOST = "position_lost"
    READER_FENCED = "reader_fenced"

    @property
    def retryable(self) -> bool:
        """Whether the unchanged request may succeed later."""
        return self in _RETRYABLE


REASONS_OF_ENVELOPES = tuple(Reason)[: tuple(Reason).index(Reason.UNAVAILABLE) + 1]

_RETRYABLE = frozenset(
    {
        Reason.REQUEST_TIMEOUT,
        Reason.PEER_RATE_LIMITED,
        Reason.SYNC_RATE_LIMITED,
        Reason.KIND_UNKNOWN,
        Reason.SEQUENCE_BEYOND_WINDOW,
        Reason.UNAVAILABLE,
        Reason.DESTINATION_FULL,
        Reason.SIGNING_UNAVAILABLE,
    }
)


class Receipt(Struct, frozen=True, gc=False):
    """The acknowledgement of a committed envelope."""

    outcome: Outcome
    event_identity: bytes
    sequence: int
    contiguous: int
    highest: int
    correlation_id: bytes


class Refusal(Struct, frozen=True, gc=False):
    """A refused request. `contiguous` and `highest` are set if the stream's state caused the refusal."""

    reason: Reason
    correlation_id: bytes
    detail: str = ""
    contiguous: int | None = None
    highest: int | None = None
    event_identity: bytes | None = None
    """For logging. None if the envelope was refused before its identity was known."""
    is_fenced: bool = False
    """Whether the tenant is not active in this cell, so that a retry here cannot succeed."""
    is_write_refused: bool = False
    """Whether WritesRefused caused `unavailable`."""
    why: str = ""
    """For logging. The cause of `unavailable`, if `detail` does not name it."""
    is_excess: bool = False
    """For metrics. Whether a limit on callers caused `unavailable`, and not a fault of the service."""

    def with_cause(self, error: Exception) -> Refusal:
        """Add the cause of `unavailable`. Only a limit raises Refused with that reason."""
        if isinstance(error, Unavailable):
            return replace(
                self,
                why=error.for_log or str(error),
                is_excess=error.is_excess,
                is_fenced=error.is_fenced,
                is_write_refused=isinstance(error, WritesRefused),
            )
        return replace(self, is_excess=isinstance(error, Refused))


Verdict = Receipt | Refusal


def unavailable(correlation_id: bytes, event_identity: bytes | None = None, why: str = "") -> Refusal:
    """Return the refusal for a request that may or may not have been committed."""
    detail = "the outcome is unknown; retry the request"
    return Refusal(Reason.UNAVAILABLE, correlation_id, detail, event_identity=event_identity, why=why)


class PostsealError(Exception):
    """Base class of all postseal errors. They can be pickled, so a process pool can return them."""

    idempotency_key: str | None = None
    """The key with which a failed call of `Commands` can be repeated without sending a second command."""

    def __reduce__(self) -> tuple[object, ...]:
        """Bypass `__init__`, whose parameters differ from `args` in most subclasses."""
        return _restore_error, (type(self), self.args), vars(self)


def _restore_error(kind: type[PostsealError], arguments: tuple[object, ...]) -> PostsealError:
    error = kind.__new__(kind)  # A subclass of TimeoutError cannot use `Exception.__new__`.
    error.args = arguments
    return error


class Refused(PostsealError):
    """A request was refused. `reason` is stable; `detail` is for people and must not be parsed.

    `wire_reason` is the reason as the service sent it. It differs from `reason` if this version does not know it.
    """

    def __init__(self, reason: Reason, detail: str = "", *, wire_reason: str = "") -> None:
        self.wire_reason = wire_reason or str(reason)
        super().__init__(f"{self.wire_reason}: {detail}" if detail else self.wire_reason)
        self.reason = reason
        self.detail = detail


class Unavailable(PostsealError):
    """The outcome is unknown. The same request can be retried.

    `for_log` replaces the message in the log, where advice for the caller does not help.
    `is_fenced` says that the tenant is not active in the cell that responded.
    `is_excess` says that callers exceeded a limit, as they can on a healthy service.
    `retry_after_s` is the pause that the service or a gateway has asked a client for.
    """

    retry_after_s: float = 0.0

    def __init__(
        self, *args: object, for_log: str | None = None, is_fenced: bool = False, is_excess: bool = False
    ) -> None:
        super().__init__(*args)
        self.for_log = for_log
        self.is_fenced = is_fenced
        self.is_excess = is_excess

    @property
    def notes(self) -> str:
        """The sentences from `add_note`, which say what the failure has left behind."""
        return ". ".join(dict.fromkeys(getattr(self, "__notes__", [])))

    def with_notes(self, problem: str) -> str:
        """Return `problem`, followed by any notes."""
        return f"{problem.rstrip('.')}. {self.notes}" if self.notes else problem


class DatabaseBusy(Unavailable):
    """A statement took too long, or waited too long for a lock. The database has rolled its transaction back."""


class TenantFenced(Unavailable):
    """The tenant is not active in this cell. Nothing was changed."""

    def __init__(self) -> None:
        super().__init__(TENANT_FENCED, is_fenced=True)


class WritesRefused(Unavailable):
    """The database's disk is almost full, or the database could lose or duplicate a write. Nothing was changed."""


class AdminError(Refused):
    """An administrative operation was refused. Commands print the message, so it omits the reason."""

    def __str__(self) -> str:
        return self.detail


class ArchiveError(PostsealError):
    """A backup or restore failed."""


class StorageError(PostsealError):
    """The folder or bucket of archive parts cannot be used."""


class StartupError(PostsealError):
    """The service cannot start. The message is one line with the problem and its fix."""


class TaskCrashed(StartupError):
    """A bug has ended a background task, so the service stops."""

    def __init__(self, task: str) -> None:
        super().__init__(f"The background task {task} crashed. Restart postseal, and report `task_crashed`.")


class DeviceError(PostsealError):
    """A device operation failed. `code` is stable; `problem` and `advice` make up the message."""

    code: str = "device_error"

    def __init__(self, problem: str, advice: str = "", *, code: str = "") -> None:
        super().__init__(f"{problem}. {advice}" if advice else problem)
        self.problem = problem
        self.advice = advice
        if code:
            self.code = code


class NotEnrolled(DeviceError):
    """The home directory contains no enrolled device, or the service no longer accepts the device."""

    code = "not_enrolled"


class EventInvalid(DeviceError):
    """The event violates the protocol and was not stored."""

    code = "event_invalid"


class EventConflict(DeviceError):
    """The idempotency key belongs to a different event. The new event was not stored."""

    code = "event_conflict"


class OutboxFull(DeviceError):
    """The outbox or the disk is full. The event was not stored."""

    code = "outbox_full"


class HomeUnusable(DeviceError):
    """A device file is damaged, missing, read-only or owned by another user.

    Nothing was changed, unless `code` is `outcome_unknown`: then the disk failed during a commit.
    """

    code = "home_unusable"


class KeyUnusable(HomeUnusable):
    """The device's private key is missing, damaged or unreadable."""

    code = "key_unusable"

    def __init__(self, problem: str, advice: str | None = None, *, code: str = "") -> None:
        super().__init__(
            problem,
            advice
            or "Restore the key, or ask an operator for a code (`postseal device invite --add-key`) and run "
            "`postseal device init --code CODE`. Pending events are kept.",
            code=code,
        )


class Repaired(HomeUnusable):
    """The device's database has been repaired, or can be read again. The call had no effect and can be retried."""

    code = "database_repaired"


class Unreachable(DeviceError):
    """The service is unreachable or asks for a retry, after `retry_after_s` seconds if that is set."""

    code = "unreachable"

    def __init__(self, problem: str, retry_after_s: float | None = None, advice: str = "", *, code: str = "") -> None:
        super().__init__(problem, advice, code=code)
        self.retry_after_s = retry_after_s


class RequestLost(Unreachable):
    """The request was lost or refused in transit. A smaller request may succeed."""


class Busy(Unreachable):
    """Another process of this device is running the same operation, or is enrolling the device."""


def require_type(expected: type | UnionType, description: str, **arguments: object) -> None:
    """Raise ValueError for an argument of another type, which would otherwise fail later and far from its cause."""
    for name, value in arguments.items():
        if not isinstance(value, expected):
            raise ValueError(f"{name} must be {description}, not {type(value).__name__}.")  # noqa: TRY004 - the clients document ValueError


def require_seconds(**arguments: object) -> None:
    """Raise ValueError for an argument that is not a number. A deadline of NaN would never pass."""
    for name, value in arguments.items():
        if not isinstance(value, Real) or math.isnan(value):
            raise ValueError(f"{name} must be a number of seconds, not {value!r}.")


# msgspec reports Python types and regular expressions. Callers get JSON types and descriptions instead.
PATTERNS: Final = {
    "[a-z0-9][a-z0-9._-]{0,62}": "1 to 63 characters of a-z, 0-9 and . _ - that begin with a letter or a digit",
    "[A-Za-z0-9._:-]{1,128}": "1 to 128 characters of A-Z, a-z, 0-9 and . _ : -",
    "[A-Za-z0-9_-]{43}": "a key id of 43 characters, as in `postseal key list`",
    "sha256:[0-9a-f]{64}": "sha256: and 64 characters of 0-9 and a-f",
    "[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}": "a UUID in lower case",
    "[a-z_][a-z0-9_]{0,39}": "1 to 40 characters of a-z, 0-9 and _ that do not begin with a digit",
    "[1-9][0-9]?/[1-9][0-9]?": "i/n, as in 2/8",
    "[0-9a-f]*": "characters of 0-9 and a-f",
    "[a-z_]*": "characters of a-z and _",
    "[a-z0-9_]+": "characters of a-z, 0-9 and _",
    "[ -~]*": "printable ASCII characters",
    "[!-~]+": "printable ASCII characters without spaces",
    "(debug|info|warning|error)": "debug, info, warning or error",
    r"https?://[^/\\s]+": "a URL without a path or a final slash",
}
_TYPES: Final = {
    "str": "a string",
    "int": "a whole number",
    "float": "a number",
    "bool": "true or false",
    "array": "an array",
    "object": "an object",
}
_PATTERN: Final = re.compile(r"Expected `str` matching regex '\^(.*)\\\\Z'")


def plain_rule(message: str) -> str:
    """Return the rule that a msgspec validation message names, without its location."""
    rule = message.partition(" - at `")[0]
    if found := _PATTERN.fullmatch(rule):
        pattern = found[1]
        if pattern.endswith(")?"):
            pattern = pattern[1:-2]
        return f"expected {PATTERNS.get(pattern, 'a string of another form')}"
    if not rule.startswith("Expected "):
        return rule
    rule = rule.replace("got `float`", "got a number with a decimal point or an exponent") if "`int" in rule else rule
    return re.sub(r"`([a-z |]+)`", lambda types: _plain_types(types[1]), f"e{rule[1:]}")


def _plain_types(types: str) -> str:
    # An optional value can be left out. Forms, options and settings cannot express null.
    return " or ".join(_TYPES.get(each, each) for each in types.removesuffix(" | null").split(" | "))


def is_thread_shortage(error: BaseException) -> bool:
    """Whether the system has refused to start a thread. Python has no exception class for that."""
    return isinstance(error, RuntimeError) and str(error) == "can't start new thread"
