"""The audit of refusals that are not committed before they are answered (protocol section 6).

A row for each refusal would let a refused caller make work. So the first refusal of a caller for one reason is audited
by itself, and all further ones within 60 seconds as one event with their number.

An event that the database does not take is tried again 60 seconds later. A crash loses the events not yet committed.
"""

import asyncio
from dataclasses import dataclass, field

import structlog
from structlog.typing import FilteringBoundLogger

from postseal.correlation import new_correlation_id
from postseal.identity.verified import VerifiedIdentity
from postseal.ingest.commit import Committer
from postseal.ingest.judging import AuditOnly
from postseal.outcomes import Reason
from postseal.registry.authentication import caller_key

WINDOW_S = 60.0

_log: FilteringBoundLogger = structlog.get_logger("postseal.audit")


@dataclass(frozen=True, slots=True)
class _Subject:
    """The fields that refusals must have in common to share an audit event."""

    caller: VerifiedIdentity = field(compare=False)
    caller_key: str
    reason: Reason
    action: str
    project: str | None


class RefusalAudit:
    """Counts refusals by caller, reason, action and project."""

    def __init__(self, committer: Committer) -> None:
        self._committer = committer
        self._unaudited: dict[_Subject, int] = {}
        self._commits: set[asyncio.Task[None]] = set()
        self._is_closed = False

    def count(
        self,
        caller: VerifiedIdentity,
        reason: Reason,
        correlation_id: bytes,
        *,
        action: str,
        project: str | None = None,
    ) -> None:
        """Note one refusal, unless it is `unavailable`. `project` is recorded only if it is one of the caller's."""
        if reason is Reason.UNAVAILABLE:
            return
        subject = _Subject(caller, caller_key(caller), reason, action, project if project in caller.projects else None)
        if subject in self._unaudited:
            self._add(subject, 1)
        else:
            self._add(subject, 0)
            self._audit(subject, 1, correlation_id)

    async def close(self) -> None:
        """Close every window now; returns when their audit events are committed, or lost."""
        self._is_closed = True
        for subject in list(self._unaudited):
            self._close_window(subject)
        if self._commits:
            await asyncio.wait(self._commits)

    def _add(self, subject: _Subject, occurrences: int) -> None:
        """Add refusals to the subject's window, and open the window if necessary."""
        if subject not in self._unaudited:
            asyncio.get_running_loop().call_later(WINDOW_S, self._close_window, subject)
        self._unaudited[subject] = self._unaudited.get(subject, 0) + occurrences

    def _close_window(self, subject: _Subject) -> None:
        if occurrences := self._unaudited.pop(subject, 0):
            self._audit(subject, occurrences, new_correlation_id())

    def _audit(self, subject: _Subject, occurrences: int, correlation_id: bytes) -> None:
        task = asyncio.create_task(self._commit(subject, occurrences, correlation_id))
        self._commits.add(task)
        task.add_done_callback(self._commits.discard)

    async def _commit(self, subject: _Subject, occurrences: int, correlation_id: bytes) -> None:
        entry = AuditOnly(
            subject.caller,
            subject.reason,
            correlation_id,
            subject.project,
            occurrences=occurrences,
            action=subject.action,
        )
        if (await self._committer.audit(entry)).reason is not Reason.UNAVAILABLE:
            return
        if self._is_closed:
            _log.warning("audit_lost", reason=subject.reason.value)
        else:
            self._add(subject, occurrences)
