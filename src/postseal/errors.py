"""Every error that postseal raises on purpose.

PostsealError
├── Refused             a request was judged and refused, with its stable reason
├── Unavailable         nothing is known to be committed; the same request may be sent again
├── AdminError          an administrator's act cannot be done; one line says why
├── ArchiveError        a backup cannot be taken or restored; one line says why
├── StartupError        the service cannot start; one line says what to do
└── DeviceError         what a device asked of its own side cannot be done; one line says why
    ├── NotEnrolled         this home has no device, or no more a valid one: it needs a code
    ├── EventInvalid        what is to be sent breaks a rule; nothing was kept
    ├── EventConflict       the idempotency key was used for something else; nothing was kept
    ├── OutboxFull          there is no room for it; nothing was kept
    ├── HomeUnusable        the device's files cannot be used as they are; nothing in them was changed
    │   └── Repaired            the device's database was damaged, and is repaired; the same call can be made again
    └── Unreachable         the service gave no answer that counts; what waits, waits on
        ├── RequestLost          the request was lost or refused on its way; a smaller one may pass
        └── Busy                another process of this device does the same

No message of these errors carries a credential, a code, a key, a signature or a payload.
"""

from postseal.outcomes import Reason


class PostsealError(Exception):
    """The root; catching it catches whatever postseal means to say."""


class Refused(PostsealError):
    """A request was refused with `reason`; `detail` is one plain sentence for people, never parsed."""

    def __init__(self, reason: Reason, detail: str = "") -> None:
        super().__init__(f"{reason}: {detail}" if detail else str(reason))
        self.reason = reason
        self.detail = detail


class Unavailable(PostsealError):
    """A commit or an audit is not certain: nothing is known to be committed."""


class AdminError(PostsealError):
    """An administrator's act was refused: `reason` is `not_found`, `conflict` or `request_invalid`."""

    def __init__(self, reason: Reason, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class ArchiveError(PostsealError):
    """A backup cannot be taken, or an archive not restored; the message is one line that says why."""


class StartupError(PostsealError):
    """The service cannot start; the message is one line that says what to do."""


class DeviceError(PostsealError):
    """A device's own side cannot do it; the message is one line that says why, and what to do.

    `code` is a stable word for programs, `problem` and `advice` are the parts of the message.
    """

    code: str = "device_error"

    def __init__(self, problem: str, advice: str = "", *, code: str = "") -> None:
        super().__init__(f"{problem}. {advice}" if advice else problem)
        self.problem = problem
        self.advice = advice
        if code:
            self.code = code


class NotEnrolled(DeviceError):
    """There is no device in this home, or the service knows it no more."""

    code = "not_enrolled"


class EventInvalid(DeviceError):
    """An event breaks a rule of the protocol; nothing of it was kept."""

    code = "event_invalid"


class EventConflict(DeviceError):
    """An idempotency key was used before, for another event; nothing was kept."""

    code = "event_conflict"


class OutboxFull(DeviceError):
    """The outbox has as many events as it may, or the disk has no room; nothing was kept."""

    code = "outbox_full"


class HomeUnusable(DeviceError):
    """A file of the device is damaged, missing, read-only or somebody else's. Nothing in it was changed."""

    code = "home_unusable"


class KeyUnusable(HomeUnusable):
    """The device's private key is missing, damaged or not readable. With a new code the device gets another one."""

    code = "key_unusable"

    def __init__(self, problem: str) -> None:
        super().__init__(
            problem,
            "Restore it, or ask an operator for a code (`postseal device invite --add-key`) and run "
            "`postseal device init`. Events that wait are kept.",
        )


class Repaired(HomeUnusable):
    """The device's database was damaged, and is repaired. Nothing was kept: the same call can be made again at once."""

    code = "database_repaired"


class Unreachable(DeviceError):
    """The service cannot be reached, or asks to come later: after `retry_after_s` seconds, where it says so."""

    code = "unreachable"

    def __init__(self, problem: str, retry_after_s: float | None = None, advice: str = "", *, code: str = "") -> None:
        super().__init__(problem, advice, code=code)
        self.retry_after_s = retry_after_s


class RequestLost(Unreachable):
    """The request got lost on its way, or was refused there. A smaller one may pass."""


class Busy(Unreachable):
    """Another process of this device does the same."""
