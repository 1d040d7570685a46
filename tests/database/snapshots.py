"""Compares the database with checked-in text files, so that reviews show schema changes.

To update the files: POSTSEAL_RENEW_SNAPSHOTS=1 .venv/bin/pytest tests/database -k snapshot
"""

import os
from pathlib import Path


def require_same(file: Path, lines: list[str]) -> None:
    """Assert that `file` contains exactly `lines`, or update it if POSTSEAL_RENEW_SNAPSHOTS is set."""
    if os.environ.get("POSTSEAL_RENEW_SNAPSHOTS"):
        file.write_text("".join(f"{line}\n" for line in lines), "utf-8")
    assert lines == file.read_text("utf-8").splitlines(), f"{file.name} differs; see {__file__} to renew it"
