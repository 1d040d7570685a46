"""How far this machine has seen each database advance. A server that is behind that position has lost commits.

A restored base backup or disk snapshot looks like the original server, and so does a primary that returns after its
standby was promoted. Only a record outside the database reveals the loss. A file keeps that record across restarts.
"""

from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final

import msgspec

from postseal.private_files import replace_private

FILE_NAME: Final = "wal-positions.json"
MAX_SAVED: Final = 100

Position = tuple[int, int]
"""The write-ahead log's position, and `timelines.ticks`, which rises every ten seconds while a service runs.

The log alone could hide a restore, because maintenance can advance it beyond the remembered position.
"""
Seen = dict[datetime, Position]
"""The latest position on each timeline, by the timeline's start time. That time also tells databases apart."""
ENDED: Final[Position] = (2**63 - 1, 2**63 - 1)
"""The position of a timeline that a promotion has ended. Every server that is still on this timeline is behind."""


class Positions:
    """The positions that this process has seen, or has loaded from the file of earlier processes."""

    def __init__(self) -> None:
        self._seen: Seen = {}
        self._file: Path | None = None

    def load(self, data_dir: Path) -> None:
        """Add the positions that are saved in the directory, and save there from now on."""
        self._file = data_dir / FILE_NAME
        for began_at, position in _read(self._file).items():
            self.advance(began_at, position)

    def copy(self) -> Seen:
        """Return the known positions. Call this before asking the server, since results can arrive out of order."""
        return self._seen.copy()

    def advance(self, began_at: datetime, position: Position) -> None:
        """Remember a position, unless a later one is known."""
        self._seen[began_at] = max(position, self._seen.get(began_at, position))

    def save(self) -> None:
        """Merge the positions into the file. Raises OSError."""
        if self._file is None:
            return
        saved = _read(self._file)
        newer = {began_at: own for began_at, own in self.copy().items() if own > saved.get(began_at, (0, 0))}
        newest = dict(sorted((saved | newer).items())[-MAX_SAVED:])
        if newest != saved:
            self._file.parent.stat()  # A missing directory is an error.
            with suppress(FileExistsError, FileNotFoundError):  # Another process is writing. The next call tries again.
                replace_private(self._file, msgspec.json.encode(newest))


def _read(file: Path) -> Seen:
    with suppress(OSError, ValueError):
        saved = msgspec.json.decode(file.read_bytes(), type=Seen)
        return {began_at: position for began_at, position in saved.items() if began_at.tzinfo}
    return {}


positions: Final = Positions()
