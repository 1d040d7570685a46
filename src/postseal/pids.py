"""PID namespaces. Store the namespace with a process id, because another container may read the same file."""

from contextlib import suppress
from pathlib import Path


def read_pid_namespace() -> int:
    """Return the number of this process's PID namespace, or 0 without Linux's /proc."""
    with suppress(OSError):
        return Path("/proc/self/ns/pid").stat().st_ino
    return 0
