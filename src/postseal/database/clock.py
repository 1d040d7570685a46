"""Keeps a wrong clock from destroying data.

Both the database and this machine have a clock. An expiry is computed from the clock that is ahead, and checked against
the clock that is behind. Work that cannot be undone waits while the two disagree.
"""

import time
from typing import Final

from postseal.database.transaction import Connection
from postseal.errors import AdminError, Reason

MAX_SKEW_S: Final = 3600
"""Far more than synchronised clocks differ, and far less than the shortest retention period."""


def unix_time() -> float:
    """Return this machine's time in seconds."""
    return time.time()


def boot_time() -> float:
    """Return monotonic seconds, which include suspend where possible."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


async def measure_skew(connection: Connection) -> float:
    """Return the seconds by which the database's clock is ahead of this machine's."""
    before_s = unix_time()
    [[now_s]] = await (await connection.execute("SELECT extract(epoch FROM clock_timestamp())::float8")).fetchall()
    return now_s - (before_s + unix_time()) / 2


async def require_agreement(connection: Connection) -> None:
    """Raise AdminError if the two clocks differ by more than MAX_SKEW_S."""
    if abs(ahead_s := await measure_skew(connection)) > MAX_SKEW_S:
        raise AdminError(
            Reason.CONFLICT,
            f"the database's clock is {abs(ahead_s) / 3600:,.1f} hours {'ahead of' if ahead_s > 0 else 'behind'} the "
            "clock of postseal's machine, so postseal cannot tell what has expired: synchronise both clocks",
        )


_BOOTED_S: Final = unix_time() - boot_time()


def require_no_jump() -> None:
    """Raise AdminError while this machine's clock has gained more than MAX_SKEW_S since the process started.

    `require_agreement` cannot detect this if the database runs on the same machine, because it has the same clock.
    """
    if (gained_s := unix_time() - boot_time() - _BOOTED_S) > MAX_SKEW_S:
        raise AdminError(
            Reason.CONFLICT,
            f"this machine's clock jumped forward by {gained_s / 3600:,.1f} hours, so postseal cannot tell what has "
            "expired: correct the clock, or restart postseal if the new time is right",
        )
