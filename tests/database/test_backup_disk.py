"""A disk that is full while a backup is taken."""

from pathlib import Path

import pytest
from faults import small_disk

from disks import in_own_namespace
from fleet import as_owner, enrol
from postseal.database.access import Access
from postseal.database.embedded import MIB
from postseal.recovery.backup import back_up


def test_a_disk_that_fills_up(access: Access, tmp_path: Path):
    """The error says so, and the unfinished archive is removed."""
    if in_own_namespace(f"{__file__}::test_a_disk_that_fills_up"):
        return
    enrol(access)
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO payloads SELECT 'acme', 1, n, NULL, decode(md5(n::text) || md5((-n)::text), 'hex'), ''"
            " FROM generate_series(1, %s) AS n",
            [3 * MIB // 32],
        )
    with small_disk(tmp_path / "disk", 1) as disk:
        with pytest.raises(OSError, match="No space left on device"):
            back_up(access, disk / "archive")
        assert list(disk.iterdir()) == []
