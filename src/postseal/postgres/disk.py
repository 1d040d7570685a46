"""The low-disk check of an embedded database."""

import shutil

from structlog.typing import FilteringBoundLogger

from postseal.postgres.home import Home

MIB = 1024 * 1024


class Disk:
    """Tracks free space, so that the service stops accepting envelopes before a full disk crashes PostgreSQL."""

    def __init__(self, home: Home, *, min_free_bytes: int, log: FilteringBoundLogger) -> None:
        self._home = home
        self._min_free_bytes = min_free_bytes
        self._log = log
        self.free_bytes = 0
        self.has_room = True
        self.check()

    def check(self) -> None:
        """Update `free_bytes` and `has_room`, and log a change. A disk that cannot be measured has no room."""
        # Resuming at the limit itself would flap, because each accepted envelope takes space.
        needed = self._min_free_bytes if self.has_room else self._min_free_bytes * 5 // 4
        why = None
        try:
            self.free_bytes = shutil.disk_usage(self._home.root).free
            if self.free_bytes < needed:
                why = f"less than {needed // MIB} MiB are free on the disk of the database"
        except OSError as error:
            self.free_bytes, why = 0, f"the disk of the database cannot be measured: {error.strerror}"
        if self.has_room != (why is None):
            self.has_room = why is None
            event = "embedded_database_disk_has_room" if self.has_room else "embedded_database_disk_low"
            self._log.warning(event, why=why, free_mb=self.free_bytes // MIB, min_free_mb=self._min_free_bytes // MIB)
