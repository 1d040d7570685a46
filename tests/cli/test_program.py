"""The program as it is installed: its help, its processes, and its signals."""

import json
import os
import signal
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import psycopg
import pytest
from running import DEADLINE_S, POSTSEAL, on, started
from test_commands import send

from fleet import enrol
from made_home import put_made_home
from postseal.cli.program import NOUNS, VERBS
from postseal.cli.supervisor import CHILD_PROGRAM
from postseal.database.access import Access
from postseal.database.data_dir import Home
from ran import Cli
from until import until


def ran(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run `postseal` to completion."""
    return subprocess.run(
        [POSTSEAL, *arguments],
        env=os.environ | environment,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )


@pytest.mark.parametrize(
    ("line", "unneeded"),
    [
        ("--help", {"psycopg", "structlog", "msgspec", "uvicorn", "rich", "asyncio"}),
        ("hold list --help", {"postseal.device", "postseal.consumer", "sqlite3"}),
        ("tenant create demo --help", {"postseal.registry.devices", "postseal.cli.demo", "uvicorn", "rich"}),
    ],
)
def test_a_command_imports_only_what_it_needs(line: str, unneeded: set[str]) -> None:
    script = "import atexit, sys; from postseal.cli import main; atexit.register(lambda: print(*sys.modules)); main()"
    output = subprocess.check_output([sys.executable, "-c", script, *line.split()], text=True, timeout=DEADLINE_S)
    assert set(output.splitlines()[-1].split()) & {"argparse", *unneeded} == {"argparse"}


def test_ctrl_c_during_the_definition_of_a_class_prints_no_traceback() -> None:
    script = """
import dataclasses, signal
from postseal.cli import main
signal.signal(signal.SIGINT, signal.default_int_handler)
dataclasses.Field.__set_name__ = lambda *_: signal.raise_signal(signal.SIGINT)
main()"""
    command = [sys.executable, "-c", script, "device", "status"]
    done = subprocess.run(command, input=b"", capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (128 + signal.SIGINT, b"")


def test_a_child_of_the_supervisor_does_not_import_rich() -> None:
    command = [sys.executable, "-c", f"import sys; {CHILD_PROGRAM}; print(*sys.modules)", "0", "3"]
    output = subprocess.check_output(command, input="", text=True, timeout=DEADLINE_S)
    assert set(output.split()) & {"structlog", "rich"} == {"structlog"}


def test_help_describes_every_command(cli: Cli) -> None:
    text = cli("--help").text
    for name, purpose in (VERBS | NOUNS).items():
        assert f"  {name} " in text
        assert purpose in text
    assert cli().code == 2


@pytest.mark.parametrize("noun", NOUNS)
def test_group_help_has_one_complete_line_per_command(cli: Cli, noun: str) -> None:
    lines = [line for line in cli(noun, "--help").text.partition("\ncommands")[2].splitlines() if line.startswith("  ")]
    assert lines
    assert all(line.endswith(".") and not line.endswith("...") for line in lines)


def test_version_matches_the_installed_package() -> None:
    assert ran("--version").stdout == f"{metadata.version('postseal')}\n"


def test_serve_shares_its_database_with_commands_and_exits_cleanly(run_folder: Path) -> None:
    home = run_folder / f"serve-{os.getpid()}"
    environment = {"POSTSEAL_DATA_DIR": str(home)}
    with started("serve", "--port", "0", "--json", **environment) as (service, out, err):
        first = json.loads(err.next())
        assert (first["event"], first["data_folder"], first["embedded"]) == ("starting", str(home.resolve()), True)
        address = json.loads(out.next())["url"]
        assert address.startswith("http://127.0.0.1:")

        assert ran("tenant", "create", "acme", "--json", **environment).stdout == '{"tenant":"acme"}\n'

        service.send_signal(signal.SIGTERM)
        assert service.wait(DEADLINE_S) == 0
        assert out.rest() == []
        assert json.loads(err.rest()[-1])["event"] == "stopped"
    assert not is_running(home)


def test_sigterm_exits_with_143_and_stops_an_unshared_database(cli: Cli, run_folder: Path) -> None:
    home = run_folder / f"tail-{os.getpid()}"
    environment = {"POSTSEAL_DATA_DIR": str(home)}
    put_made_home(home)
    assert cli("tenant", "create", "acme", "--data-dir", home).code == 0
    assert cli("project", "create", "acme", "apollo", "--data-dir", home).code == 0
    assert not is_running(home)
    with started("feed", "tail", "acme", "apollo", "--follow", **environment) as (tail, out, err):
        until(lambda: is_running(home))
        tail.send_signal(signal.SIGTERM)
        assert tail.wait(DEADLINE_S) == 143
        assert (out.rest(), err.rest()) == ([], [])
    assert not is_running(home)


def is_running(home: Path) -> bool:
    """Whether the database of a folder runs."""
    try:
        psycopg.connect(Home(home).dsn).close()
    except psycopg.OperationalError:
        return False
    return True


def test_feed_follow_prints_each_event_once_until_interrupted(access: Access) -> None:
    device = enrol(access, "d1")
    send(access, device, 1)
    with started("feed", "tail", "acme", "apollo", "--follow", "--json", **on(access)) as (tail, out, err):
        assert json.loads(out.next())["sequence"] == 1
        send(access, device, 2, 3)
        send(access, enrol(access, "d2"), 1)
        lines = [json.loads(out.next()) for _ in range(3)]
        assert {(line["device"], line["sequence"]) for line in lines} == {("d1", 2), ("d1", 3), ("d2", 1)}
        tail.send_signal(signal.SIGINT)
        assert tail.wait(DEADLINE_S) == 130
        assert (out.rest(), err.rest()) == ([], [])
