"""The walkthroughs in docs/recovery.md produce the documented output."""

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import tables
from programs import BIN
from typed import Typed, blocks_of, commands, shell, staged

from ports import free_port
from postseal.database.data_dir import Home
from postseal.database.postmaster import server_lives, stop_postmaster

PAGE = (tables.DOCS / "recovery.md").read_text()
STAGED = staged(PAGE, "recovery.md")
BLOCKS = blocks_of(STAGED)
LOST_SERVER = blocks_of(STAGED.partition("\n## To a point in time\n")[0])
POINT_IN_TIME = STAGED.partition("\n## To a point in time\n")[2]
SERVE = [("beside", "$ postseal serve\npostseal listens on http://127.0.0.1:8080\n"), ("run", "$ SERVICE=$!\n")]
RECOVERY_SETTINGS = (
    "SELECT name FROM pg_file_settings WHERE name ~ '^recovery_' OR name IN ('restore_command', 'hot_standby')"
)
PLACES = ("srv", "backup", "elsewhere")
"""Folders of the page, which are in one of this test's."""
COUNTS = re.compile(r"(sizeBytes|schemaVersion|rows|sha256) \w+")


@pytest.fixture
def folder(run_folder: Path) -> Iterator[Path]:
    """A directory that the database user can traverse. Teardown stops its servers and removes it."""
    folder = Path(tempfile.mkdtemp(prefix="postseal-docs-", dir=run_folder)).resolve()
    folder.chmod(0o711)
    for name in PLACES:
        (folder / name).mkdir(mode=0o711)
    try:
        yield folder
    finally:
        for lock in folder.glob("srv/*/lock/server"):
            if server_lives(home := Home(lock.parents[1])):
                stop_postmaster(home)
        shutil.rmtree(folder)


@pytest.fixture
def typed(folder: Path) -> Iterator[Typed]:
    """A shell with a minimal environment that can find the programs."""
    port = str(free_port())
    environment = {"PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}", "POSTSEAL_PORT": port}
    ours = {"127.0.0.1:8080": f"127.0.0.1:{port}"} | {f"/{name}/": f"{folder}/{name}/" for name in PLACES}
    with shell(ours, environment, folder) as typed:
        yield typed


def walk(typed: Typed, blocks: list[tuple[str, str]], folder: Path) -> None:
    """Assert that each command prints the documented output, ignoring ids, times, counts and column widths."""
    for kind, block in blocks:
        for command, expected in commands(block):
            if kind == "beside":
                typed.begin(command, expected.strip(), Path(tempfile.mkdtemp(dir=folder), "log"))
            else:
                theirs, ours = (COUNTS.sub(r"\1 N", text) for text in typed.run(command, expected))
                assert ours == theirs, command


@pytest.mark.soak
def test_a_lost_server_is_restored_from_backup(typed: Typed, folder: Path):
    assert len(LOST_SERVER) > 5
    walk(typed, LOST_SERVER, folder)


@pytest.mark.soak
def test_point_in_time_recovery_undoes_a_mistake_and_can_be_repeated(typed: Typed, folder: Path):
    """Regression: a standby inherited the recovery target and promoted itself, and the WAL stream did not resume."""
    assert len(BLOCKS) > len(LOST_SERVER)
    walk(typed, BLOCKS + SERVE, folder)
    walk(typed, [("run", f'$ $BIN/psql --tuples-only -c "{RECOVERY_SETTINGS}"\n')], folder)
    # The second recovery must use the current passwords, and events that only the new timeline has.
    walk(typed, [("run", "$ postseal migrate --new-passwords > /dev/null\n$ kill $SERVICE; wait $SERVICE\n")], folder)
    later = re.sub(r"(seal|send|highest +) ?([45])\b", lambda found: f"{found[1]} {int(found[2]) + 2}", POINT_IN_TIME)
    # The first recovery abandoned a whole segment. This recovery ends in a partial segment.
    walk(typed, SERVE + blocks_of(later.replace("pg_switch_wal()", "1")), folder)


@pytest.mark.parametrize(
    ("files", "wanted", "exit_code"),
    [
        pytest.param("#1 #2", "#2", 0, id="whole"),
        pytest.param("#1 #2.partial", "#2", 0, id="partial"),
        pytest.param("#1.partial", "#2", 1, id="ended"),
        pytest.param("#1", "00000001.history", 1, id="first timeline"),
        pytest.param("pg_wal/#2 #3", "#2", 1, id="only in the backup"),
        pytest.param("#1 #3.partial", "#2", 255, id="gap"),
        pytest.param("#2/file", "#2", 255, id="failed copy"),
        pytest.param("", "#2", 255, id="empty"),
    ],
)
def test_a_missing_wal_file_is_not_taken_for_the_end(tmp_path: Path, files: str, wanted: str, exit_code: int):
    """Regression: the recovery reported success, and later acknowledged events were missing."""
    script, prefix = PAGE.partition("restore-wal <<'END'\n")[2].partition("\nEND\n")[0], "00000001" + "0" * 15
    for name in files.replace("#", prefix).split():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    command = ["sh", "-c", script, "sh", tmp_path, wanted.replace("#", prefix), "copy"]
    assert subprocess.call(command, cwd=tmp_path) == exit_code
    assert (tmp_path / "copy").exists() is (exit_code == 0)


def test_every_block_is_run():
    assert PAGE.count("```console") == len(blocks_of(PAGE))
