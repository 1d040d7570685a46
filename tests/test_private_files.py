"""Reading a key file leaves it usable for the service."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from postseal.private_files import exists, read_private, replace_private


def test_a_key_of_root_stays_readable_for_its_group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One command under sudo turned root:postseal 0640 into 0600, which locked the service out."""
    file = tmp_path / "key"
    file.write_bytes(b"key")
    file.chmod(0o640)
    mode = file.stat().st_mode
    with monkeypatch.context() as patched:
        patched.setattr(os, "fstat", lambda _: SimpleNamespace(st_mode=mode, st_uid=0, st_gid=999))
        assert read_private(file, 10) == b"key"
    assert file.stat().st_mode == mode


def test_a_key_that_is_swapped_for_a_link_changes_no_other_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The directory's owner could make root remove the group's access to any file."""
    key, other, fstat = tmp_path / "key", tmp_path / "other", os.fstat
    for file in (key, other):
        file.touch()
        file.chmod(0o640)

    def swap(descriptor: int) -> os.stat_result:
        key.unlink()
        key.symlink_to(other)
        return fstat(descriptor)

    with monkeypatch.context() as patched:
        patched.setattr(os, "fstat", swap)
        read_private(key, 10)
    assert other.stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize("user_id", [0, os.geteuid() + 1], ids=["root", "user"])
@pytest.mark.parametrize("foreign", ["link", "."])
def test_no_file_is_replaced_through_a_link_of_another_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, foreign: str, user_id: int
) -> None:
    (victim := tmp_path / "victim").write_bytes(b"original")
    (link := tmp_path / "link").symlink_to(victim)
    if os.geteuid() == 0:
        os.lchown(tmp_path / foreign, 12345, -1)
    monkeypatch.setattr(os, "geteuid", lambda: user_id)
    replace_private(link, b"new")
    assert (victim.read_bytes(), link.read_bytes()) == (b"original", b"new")


def test_a_link_to_itself_counts_as_a_missing_file(tmp_path: Path) -> None:
    """Callers have advice for a link that leads nowhere, but none for this error."""
    (link := tmp_path / "link").symlink_to("link")
    assert not exists(link)
