"""The conditions about commands that fail, and when they end.

Each project has its own condition, so that a success in another project does not hide a failure. For the same reason,
each further failing command of an unordered destination has its own condition.
"""

from collections.abc import Container
from typing import Final

from postseal.device.claims import Delivery
from postseal.device.handling import Attempt
from postseal.device.home import Conditions
from postseal.rules.delivery import DELAYED_FROM, Backoff

MAX_FURTHER_FAILURES: Final = 10  # Conditions for failing commands, beyond the first command of each project.
RETRY_OVERDUE_S: Final = 7_200.0  # A failed command that is not retried within this time has expired or was cancelled.


def _own_subject(attempt: Attempt) -> str:
    return f"failed command {attempt.delivery} in {attempt.project}"


class Failures:
    """Reports and clears the failures of one receiver's commands."""

    def __init__(self, conditions: Conditions) -> None:
        self._conditions = conditions

    def report(self, delivery: Attempt, code: str, problem: str, advice: str) -> None:
        """Report a failed attempt."""
        subject, own = f"commands of {delivery.project}", _own_subject(delivery)
        if self._conditions.get(own):
            subject = own
        elif isinstance(delivery, Delivery) and self._has_other_failure(delivery):
            further = sum(each.subject.startswith("failed command ") for each in self._conditions.current())
            subject = own if further < MAX_FURTHER_FAILURES else subject
        text = f"{problem}: {delivery}"
        self._conditions.report(subject, code, text, advice, delivery=str(delivery.delivery), attempt=delivery.attempt)

    def clear(self, delivery: Delivery) -> None:
        """Clear the conditions that end with this command's result."""
        self._conditions.clear(_own_subject(delivery))
        if not self._has_other_failure(delivery):
            self._conditions.clear(f"commands of {delivery.project}")

    def expire(self, unchecked: Container[str], unsettled_s: float, settling: Container[str]) -> None:
        """After an empty claim, clear the conditions about overdue commands outside the `unchecked` projects.

        The service repeats an unsettled command within `unsettled_s` seconds, unless it delays the attempt.
        The projects in `settling` still repeat their settlements.
        """
        for condition in self._conditions.current():
            prefix, _, project = condition.subject.rpartition(" ")
            is_abandoned = prefix == "settling in" and project not in settling
            if (is_abandoned or prefix.startswith(("commands of", "failed command "))) and project not in unchecked:
                is_prompt = (is_abandoned or condition.code == "command_blocked") and condition.attempt < DELAYED_FROM
                overdue_s = unsettled_s if is_prompt else RETRY_OVERDUE_S
                if condition.code == "handler_failed" and condition.attempt:
                    overdue_s = min(unsettled_s + 2 * Backoff().delay_s(condition.attempt, 0), RETRY_OVERDUE_S)
                self._conditions.expire(condition.subject, overdue_s)

    def _has_other_failure(self, delivery: Delivery) -> bool:
        """Whether the project's condition is about another command that may still fail."""
        if delivery.ordered:  # The commands before it have ended.
            return False
        self._conditions.expire(subject := f"commands of {delivery.project}", RETRY_OVERDUE_S)
        condition = self._conditions.get(subject)
        return condition is not None and condition.delivery not in ("", str(delivery.delivery))
