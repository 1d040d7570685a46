"""Root's server commands do not trust the service's user. Without root, the tests run with a single account."""

import os
import pwd
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from ran import Cli

AS_ROOT = os.geteuid() == 0
NOBODY = pwd.getpwnam("nobody")
# The command is a stub, because the user may have no access to root's Python.
SWITCH = """
import os, subprocess, sys, types
from postseal import cli
cli.import_module = lambda _name: types.SimpleNamespace(version=str)
sys.argv[1:] = ["--version"]
cli.main()
print(os.getresuid(), os.getresgid(), os.getgroups(), os.getenv("HOME"))
subprocess.run(["/usr/bin/env"])
"""


def switch(user: str, **variables: str) -> subprocess.CompletedProcess[str]:
    variables["POSTSEAL_USER"] = user
    return subprocess.run([sys.executable, "-c", SWITCH], env=variables, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("user", ["", "no-such-user"])
def test_a_command_does_not_run_if_it_cannot_switch(user: str):
    done = switch(user)
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (1, "", 1)
    assert "POSTSEAL_USER" in done.stderr


def test_a_command_switches_to_the_named_user():
    done = switch("nobody")
    assert done.returncode == (0 if AS_ROOT else 1)
    if AS_ROOT:
        assert f"{(NOBODY.pw_uid,) * 3} {(NOBODY.pw_gid,) * 3} [{NOBODY.pw_gid}] {NOBODY.pw_dir}\n" in done.stdout


@pytest.mark.parametrize("variable", ["POSTSEAL_DATABASE_URL", "PGPASSWORD"])
def test_a_command_that_has_switched_passes_its_login_to_no_program(variable: str):
    done = switch("nobody", **{variable: "made-up-secret"})
    assert ("cannot start" if AS_ROOT else "POSTSEAL_USER") in done.stderr
    assert "made-up-secret" not in done.stdout


@pytest.mark.parametrize("way", ["owner", "group", "everyone", "link", "dangling link"])
@pytest.mark.parametrize(
    ("setting", "name"),
    [("DATA_DIR", ""), ("SIGNING_KEYS_DIR", ""), ("SIGNING_KEYS_DIR", "new"), ("DEPLOYMENT_KEY_FILE", "key")],
)
def test_root_refuses_a_folder_that_another_user_can_change(
    on_database: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str, setting: str, name: str
):
    """Regression: root followed that user's links, and its new keys locked the service out."""
    (folder := tmp_path / "folder").mkdir(0o700)
    if way.endswith("link"):
        (folder := tmp_path / "link").symlink_to("folder" if way == "link" else "missing")
    if way in ("group", "everyone"):
        folder.chmod(0o770 if way == "group" else 0o1777)
    elif AS_ROOT:
        os.lchown(folder, NOBODY.pw_uid, -1)
    monkeypatch.setenv(f"POSTSEAL_{setting}", str(folder / name))
    ran = on_database("tenant", "list")
    assert f"can change {folder}." in ran.why if AS_ROOT else ran.code == 0


@pytest.mark.parametrize(("mode", "is_secret"), [(0o1777, True), (0o777, False)])
def test_root_accepts_the_read_only_mount_of_a_secret(
    on_database: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: int, is_secret: bool
):
    """Any other read-only mount may be writable through another path."""
    (folder := tmp_path / "folder").mkdir()
    folder.chmod(mode)
    monkeypatch.setenv("POSTSEAL_SIGNING_KEYS_DIR", str(folder))
    monkeypatch.setattr(os, "statvfs", lambda _path: SimpleNamespace(f_flag=os.ST_RDONLY))
    assert (on_database("tenant", "list").code == 0) == (is_secret or not AS_ROOT)


def test_root_does_not_give_away_a_folder_through_a_link_in_the_data_directory(cli: Cli, tmp_path: Path):
    """Regression: a member of the directory's group planted `run`, which root gives to PostgreSQL's user."""
    (data := tmp_path / "data").mkdir()
    data.chmod(0o1775)
    (data / "run").symlink_to(tmp_path)
    if AS_ROOT:
        assert f"can change {data}." in cli("migrate", "--data-dir", data).why


def test_a_root_that_cannot_switch_users_is_told_how_to_run_the_embedded_database(tmp_path: Path):
    confined = ["setpriv", "--bounding-set", "-setuid,-setgid"] if AS_ROOT else ["unshare", "--map-root-user"]
    command = [*confined, Path(sys.executable).with_name("postseal"), "migrate", "--data-dir", tmp_path / "data"]
    assert "as another user" in subprocess.run(command, capture_output=True, text=True, check=False).stderr
