"""Commands whose stdout fails or blocks, whose database stops answering, or that get a signal."""

import fcntl
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, LiteralString
from unittest.mock import Mock

import psycopg
import pytest
from running import DEADLINE_S, POSTSEAL, on, started
from test_commands import send
from test_program import is_running

from fleet import as_owner, enrol
from made_home import put_made_home
from outgoing import decision, new_destination
from postseal.database.access import Access
from postseal.database.pool import UNUSABLE
from postseal.errors import TENANT_FENCED, Unavailable
from postseal.private_files import write_private
from postseal.registry import signing_keys
from postseal.registry.operation import Operator
from ran import Cli
from until import until

pytestmark = pytest.mark.system

SEND = ("command", "send", "acme", "apollo", "d1", "proposal-decision", json.dumps(decision()))
BLOCKED_BY_ME = "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))"


@pytest.fixture
def commands(on_database: Cli, access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cli:
    """The command line, with a signing key and a device."""
    monkeypatch.setenv("POSTSEAL_SIGNING_KEYS_DIR", str(tmp_path / "signing"))
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    enrol(access, "d1")
    assert on_database("key", "create", "acme").code == 0
    new_destination(access, "d1", mode="pull")
    return on_database


def fail_output(redirection: str, *words: object) -> str:
    """Run a command with a closed pipe or the redirection as its stdout, and return its error line."""
    reading, writing = os.pipe()
    os.close(reading)
    command = ["sh", "-c", f'exec "$@" {redirection}', "-", POSTSEAL, *map(str, words)]
    with os.fdopen(writing) as pipe:
        ran = subprocess.run(command, stdout=pipe, stderr=subprocess.PIPE, text=True, check=False, timeout=DEADLINE_S)
    assert (ran.returncode, ran.stderr.count("\n"), "request succeeded" in ran.stderr) == (1, 1, True), ran.stderr
    return ran.stderr


def test_a_failed_output_names_the_idempotency_key(commands: Cli) -> None:
    [key] = re.findall(r"idempotencyKey ([\w-]+)", fail_output("", *SEND))
    assert commands(*SEND, "--idempotency-key", key, "--json").document["sequence"] == 1


def test_a_failed_output_reports_an_unseen_secret(commands: Cli, tmp_path: Path) -> None:
    why = fail_output(">/dev/full", "credential", "create", "acme", "--role", "consumer", "--project", "apollo")
    [credential_id] = re.findall(r"credentialId ([\w-]+)", why)
    assert commands("credential", "revoke", "acme", credential_id).code == 0
    enroll = ("device", "enroll", "acme", "d2", "--project", "apollo", "--generate", "--key-out", tmp_path / "key")
    for line in why, fail_output(">&-", *enroll):
        assert ("secret" in line, "ps_" in line, "do not repeat" in line) == (True, False, False)


def test_a_failed_warning_does_not_lose_the_credential_of_an_enrolment(commands: Cli, tmp_path: Path) -> None:
    enroll = ["device", "enroll", "acme", "d1", "--project", "apollo", "--generate", "--add-key", "--key-out"]
    command = ["sh", "-c", 'exec "$@" 2>/dev/full', "-", POSTSEAL, *enroll, tmp_path / "key"]
    assert "ps_" in subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False, timeout=DEADLINE_S).stdout


@contextmanager
def blocked(*words: str) -> Iterator[subprocess.Popen[str]]:
    """Run a command whose stdout is a full pipe."""
    reading, writing = os.pipe()
    os.write(writing, bytes(fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, 4096)))
    with (
        os.fdopen(reading),
        os.fdopen(writing) as pipe,
        subprocess.Popen([POSTSEAL, *words], stdout=pipe, stderr=subprocess.PIPE, text=True) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("words", [("feed", "tail", "acme", "apollo", "--follow"), SEND], ids=["tail", "send"])
@pytest.mark.usefixtures("commands")
def test_one_signal_ends_a_blocked_output(access: Access, words: tuple[str, ...], number: int) -> None:
    if words != SEND:
        send(access, enrol(access, "d2"), 1)
    with blocked(*words) as process:
        until(lambda: Path(f"/proc/{process.pid}/syscall").read_text().split()[1:2] == ["0x1"])  # It is on stdout.
        process.send_signal(number)
        _, err = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 128 + number
    assert "request succeeded" in err if words == SEND else not err


@pytest.mark.usefixtures("commands")
def test_one_signal_ends_a_wait_whose_output_would_block(access: Access) -> None:
    with blocked(*SEND, "--wait", "600") as process, as_owner(access) as owner:
        until(lambda: owner.execute("SELECT FROM deliveries").rowcount)
        with owner.transaction():
            owner.execute("LOCK schema_migrations")  # The next poll waits for this lock.
            until(lambda: owner.execute(BLOCKED_BY_ME).rowcount)
            process.terminate()
            _, err = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 143
    assert re.search(r"command [\w-]{36}.*do not repeat it", err)


@pytest.mark.parametrize("command", ["tenant list", "migrate --plan"])
def test_the_checks_at_startup_have_a_deadline(
    on_database: Cli, access: Access, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setattr("postseal.database.access.DATABASE_DEADLINE_S", 0.2)
    with as_owner(access) as owner, owner.transaction():
        owner.execute("LOCK schema_migrations")
        assert "did not answer within 0.2 s" in on_database(*command.split()).why


@pytest.mark.parametrize("command", ["tenant list", "device enroll acme d1 --project apollo --generate --key-out {}"])
def test_one_signal_ends_the_checks_at_startup(access: Access, tmp_path: Path, command: str) -> None:
    with as_owner(access) as owner, owner.transaction():
        owner.execute("LOCK schema_migrations")
        with started(*command.format(tmp_path / "key").split(), **on(access)) as (process, _, err):
            until(lambda: owner.execute(BLOCKED_BY_ME).rowcount)
            process.terminate()
            assert (process.wait(DEADLINE_S), err.rest()) == (143, [])


@pytest.mark.parametrize("table", ["schema_migrations", "deployment_key"])
def test_one_signal_ends_a_migration_and_says_to_repeat_it(access: Access, table: LiteralString) -> None:
    """Regression: the migration went on, and the command exited as if it had been cancelled."""
    with as_owner(access) as owner, owner.transaction():
        owner.execute(f"LOCK {table}")
        with started("migrate", **on(access)) as (process, _, err):
            until(lambda: owner.execute(BLOCKED_BY_ME).rowcount)
            process.terminate()
            assert process.wait(DEADLINE_S) == 143
            [line] = err.rest()
    assert "outcome is unknown. Repeat the command with the same options" in line


@pytest.mark.parametrize(("words", "module"), [(["migrate"], "psycopg"), (["device", "status"], "postseal.device")])
def test_ctrl_c_during_the_imports_prints_no_traceback(words: list[str], module: str) -> None:
    program = f"""
import signal, sys
from postseal.cli import main
signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores the signal.
sys.addaudithook(lambda event, names: event == "import" and names[0] == {module!r} and signal.raise_signal(2))
main()
"""
    ran = subprocess.run([sys.executable, "-c", program, *words, "--help"], capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stderr) == (130, "")


def test_an_interrupted_enrolment_names_its_key_file(
    on_database: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postseal.cli.device.invite_device", Mock(side_effect=SystemExit(143)))
    key = tmp_path / "key"
    ran = on_database("device", "enroll", "acme", "d1", "--project", "apollo", "--generate", "--key-out", key)
    assert (ran.code, f"{key} is kept" in ran.err, key.exists()) == (143, True, True)


@pytest.mark.parametrize(
    "command", ["key create acme", "device enroll acme d1 --project apollo --generate --key-out {}/d1.pem"]
)
def test_a_tenant_that_is_paused_during_the_command_leaves_no_key_file(
    on_database: Cli, access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    def pause_and_write(path: Path, content: bytes) -> None:
        with as_owner(access) as owner:
            owner.execute("INSERT INTO fences VALUES ('acme', 'leaving', gen_random_uuid(), 2) ON CONFLICT DO NOTHING")
        write_private(path, content)

    monkeypatch.setenv("POSTSEAL_SIGNING_KEYS_DIR", str(tmp_path / "signing"))
    for module in ("cli.device", "registry.signing_keys"):
        monkeypatch.setattr(f"postseal.{module}.write_private", pause_and_write)
    enrol(access, "d0")
    assert TENANT_FENCED in on_database(*command.format(tmp_path).split()).why
    assert list(tmp_path.rglob("*.pem")) == []


def test_a_second_signal_says_that_the_embedded_database_may_still_run(cli: Cli, run_folder: Path) -> None:
    home = run_folder / f"left-{os.getpid()}"
    put_made_home(home)
    program = f"""
import signal
from postseal.cli.command import open_session
with open_session(data_dir={str(home)!r}).access(migrates=True):
    signal.raise_signal(signal.SIGTERM)
    signal.raise_signal(signal.SIGTERM)
"""
    try:
        ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
        assert (ran.returncode, f"database in {home} may still run. Unless" in ran.stderr) == (143, True)
    finally:
        cli("tenant", "list", "--data-dir", home)
    assert not is_running(home)


@pytest.mark.parametrize("verb", ["create", "rotate"])
def test_a_lost_commit_of_a_signing_key_says_how_to_check_it(
    commands: Cli, monkeypatch: pytest.MonkeyPatch, verb: str
) -> None:
    transact = Operator.transact

    async def lose_response(operator: Operator, work: Any, *arguments: Any, **options: Any) -> Any:
        result = await transact(operator, work, *arguments, **options)
        if work is signing_keys.rotate or work.__name__ == "add_both":
            raise Unavailable(UNUSABLE) from psycopg.OperationalError("the server closed the connection")
        return result

    commands("tenant", "create", "new")
    tenant = "new" if verb == "create" else "acme"
    monkeypatch.setattr(Operator, "transact", lose_response)
    why = commands("key", verb, tenant).why
    [(check, keyid)] = re.findall(r"closed the connection.*only if `postseal (.+)` does not show (\S+) as active", why)
    assert not re.search("retry|try again|service", why)
    keys = commands(*check.split(), "--json").document["items"]
    assert [key["keyid"] for key in keys if key["state"] == "active"] == [keyid]


def test_an_interrupted_rotation_names_its_key_file_and_how_to_check_it(
    commands: Cli, access: Access, tmp_path: Path
) -> None:
    before = set(tmp_path.glob("signing/acme/*.pem"))
    with as_owner(access) as owner, owner.transaction():
        owner.execute("LOCK TABLE keysets IN EXCLUSIVE MODE")
        with subprocess.Popen([POSTSEAL, "key", "rotate", "acme"], stderr=subprocess.PIPE, text=True) as process:
            until(lambda: owner.execute(BLOCKED_BY_ME).rowcount)
            process.send_signal(signal.SIGTERM)
            _, errors = process.communicate(timeout=DEADLINE_S)
    [file] = set(tmp_path.glob("signing/acme/*.pem")) - before
    assert f"{file} is kept" in errors
    assert "only if `postseal key list acme --signing` does not show" in errors


def test_an_interrupted_list_of_names_says_where_it_stopped(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postseal.cli.operations._run_locally", Mock(side_effect=[None, KeyboardInterrupt]))
    ran = cli("device", "retire", "acme", "a", "b", "c")
    assert (ran.code, "stopped at b; not tried: c" in ran.err) == (130, True)
