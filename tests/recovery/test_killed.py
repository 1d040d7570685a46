"""Killing `backup` or `restore` never leaves a partial result."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest
from places import Target

from fleet import as_owner, enrol
from postseal.database.access import Access
from postseal.recovery.backup import UNFINISHED, back_up, check_files, read_manifest, restore
from until import until

POSTSEAL = Path(sys.executable).with_name("postseal")
ENDED_S = 60
ROWS = 10_000


@contextmanager
def started(access: Access, *arguments: object) -> Iterator[subprocess.Popen[bytes]]:
    """Start a command on a database. Kill it and its children afterwards if it still runs."""
    environment = {"POSTSEAL_DATABASE_URL": access.owner, "POSTSEAL_ROLES_FILE": str(access.passfile)}
    with subprocess.Popen([POSTSEAL, *map(str, arguments)], env=os.environ | environment) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture
def filled(access: Access) -> Access:
    """A database whose dump takes a while."""
    enrol(access)
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO audit_events (tenant, account, action, outcome, correlation_id)"
            " SELECT 'acme', 'a', 'test', 'done', gen_random_uuid() FROM generate_series(1, %s)",
            [ROWS],
        )
    return access


def loading(target: Target) -> bool:
    """Whether a restore is loading rows into the database."""
    with psycopg.connect(target.cluster.owner) as owner:
        found = owner.execute(
            "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = %s AND query LIKE 'COPY%%')", [target.name]
        )
        return found.fetchone() == (True,)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_interrupted_restore_leaves_the_database_unused(
    filled: Access, target: Target, archive: Path, account: str, *, number: signal.Signals
):
    back_up(filled, archive)
    with started(target.access, "restore", "--from", archive) as process:
        until(lambda: loading(target))
        process.send_signal(number)
        assert process.wait(ENDED_S) == (-number if number == signal.SIGKILL else 128 + number)
    assert target.is_unused()
    restore(target.access, archive, account)
    with as_owner(target.access) as owner:
        assert owner.execute("SELECT count(*) FROM audit_events").fetchone() == (ROWS,)


def test_killed_backup_leaves_no_archive_and_can_be_repeated(filled: Access, archive: Path):
    unfinished = archive.with_name(archive.name + UNFINISHED)
    with started(filled, "backup", "--to", archive) as process:
        until(unfinished.exists)
        process.kill()
        assert process.wait(ENDED_S) == -signal.SIGKILL
    assert not archive.exists()
    back_up(filled, archive)
    check_files(archive, read_manifest(archive))
    assert not unfinished.exists()


@pytest.mark.soak
def test_terminated_backup_cleans_up(filled: Access, archive: Path):
    unfinished = archive.with_name(archive.name + UNFINISHED)
    with started(filled, "backup", "--to", archive) as process:
        until(unfinished.exists)
        process.terminate()
        assert process.wait(ENDED_S) == 128 + signal.SIGTERM
    assert list(archive.parent.iterdir()) == []
