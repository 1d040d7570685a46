"""Killing `backup` or `restore` never leaves a partial result."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from inspection import is_unused

from fleet import as_owner, enrol
from postseal.database.access import Access
from postseal.errors import StartupError
from postseal.recovery.backup import UNFINISHED, back_up, restore
from until import until, waits_for_lock

pytestmark = pytest.mark.system

POSTSEAL = Path(sys.executable).with_name("postseal")
ENDED_S = 60
WAIT_IN_COPY = """
CREATE FUNCTION public.wait() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_lock(1); RETURN NEW; END';
CREATE TRIGGER wait BEFORE INSERT ON devices FOR EACH ROW EXECUTE FUNCTION public.wait();
SELECT pg_advisory_lock(1)
"""


@contextmanager
def started(access: Access, *arguments: object) -> Iterator[subprocess.Popen[bytes]]:
    """Start a command on a database. Kill it and its children afterwards if it still runs."""
    environment = {"POSTSEAL_DATABASE_URL": access.owner, "POSTSEAL_ROLES_FILE": str(access.passfile)}
    command = [POSTSEAL, *map(str, arguments)]
    with subprocess.Popen(command, env=os.environ | environment, stderr=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("numbers", "codes"),
    [
        ([signal.SIGKILL], {-9}),
        ([signal.SIGTERM], {143}),
        (
            [signal.SIGSTOP, signal.SIGINT, signal.SIGTERM, signal.SIGCONT],
            {130, 143},
        ),  # The second one forces the exit.
    ],
)
def test_interrupted_restore_leaves_the_database_unused(
    access: Access, target: Access, archive: Path, numbers: list[int], codes: set[int]
):
    enrol(access)
    back_up(access, archive)
    target.migrate()
    with as_owner(target) as owner:
        owner.execute(WAIT_IN_COPY)
        with started(target, "restore", "--from", archive) as process:
            until(lambda: waits_for_lock(target))
            for number in numbers:
                process.send_signal(number)
            assert process.wait(ENDED_S) in codes
            assert signal.SIGKILL in numbers or b"outcome is unknown" in process.communicate()[1]
    assert is_unused(target)
    with pytest.raises(StartupError, match="Repeat `postseal restore`"):
        target.check()
    assert restore(target, archive, "os:tester").report.rows["streams"] == 1
    target.check()


@pytest.mark.parametrize(("number", "code"), [(signal.SIGKILL, -9), (signal.SIGTERM, 143)])
def test_interrupted_backup_leaves_no_archive_and_can_be_repeated(
    access: Access, archive: Path, number: int, code: int
):
    with as_owner(access) as owner:
        owner.execute("BEGIN; LOCK TABLE queue")
        with started(access, "backup", "--to", archive) as process:
            until(lambda: waits_for_lock(access))
            process.send_signal(number)
            assert process.wait(ENDED_S / 2) == code  # Sooner than the backup's own lock timeout.
    assert [path.suffix for path in archive.parent.iterdir()] == ([UNFINISHED] if number == signal.SIGKILL else [])
    back_up(access, archive)
    assert list(archive.parent.iterdir()) == [archive]


END_BLOCKED = """
SET LOCAL ROLE NONE; SELECT pg_terminate_backend(pid) FROM pg_locks WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))
"""


@pytest.mark.parametrize(("cause", "code"), [("signal", 130), ("lost connection", 1)])
@pytest.mark.parametrize(
    "words", ["move acme --abort --force", "delete acme --yes --reason ended", "delete acme --yes --reason old --force"]
)
def test_interrupted_command_says_that_the_tenant_may_be_paused(access: Access, words: str, cause: str, code: int):
    enrol(access)
    with as_owner(access) as owner:
        owner.execute("INSERT INTO fences VALUES ('acme', 'deleting')")
        owner.execute("BEGIN; LOCK TABLE fences IN EXCLUSIVE MODE")  # The command can read, and waits to write.
        with started(access, "tenant", *words.split()) as process:
            until(lambda: waits_for_lock(access))
            if cause == "signal":
                process.send_signal(signal.SIGINT)
            else:
                owner.execute(END_BLOCKED)
            message = process.communicate(timeout=ENDED_S)[1]
            assert b"may be paused" in message
            # After a forced deletion, this advice could resume a tenant that another cell serves.
            assert (b"move acme --abort --force" in message) == ("--force" not in words)
            assert process.returncode == code
