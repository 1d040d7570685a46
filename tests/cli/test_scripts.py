"""The operator's commands in shell scripts: unset variables, closed streams and Ctrl-C."""

import io
import os
import pty
import signal
import subprocess
import sys
from codecs import BOM_UTF8
from pathlib import Path

import pytest
from running import DEADLINE_S, POSTSEAL

from postseal.cli.output import confirm
from postseal.registry.kind_schemas import parse_schema
from ran import Cli


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (("feed", "tail", "acme", "apollo", "--device", ""), "The value is empty"),
        (("feed", "tail", "acme", "apollo", "--kind", ""), "The value is empty"),
        (("hold", "place", "acme", "case", "--reason", "--json"), "--reason needs a value"),
        (("backup", "--to", "-"), "not a stream"),
        (("archive", "--to", "-", "--older-than-days", "1"), "not a stream"),
    ],
)
def test_a_likely_mistake_in_a_value_is_refused(cli: Cli, words: tuple[str, ...], problem: str):
    ran = cli(*words)
    assert (ran.code, problem in ran.err) == (2, True)


def test_files_may_begin_with_a_byte_order_mark(cli: Cli, tmp_path: Path):
    assert parse_schema(BOM_UTF8 + b"{}") == {}
    (file := tmp_path / "credential").write_bytes(BOM_UTF8 + b"token\r\n")
    assert "cannot be reached" in cli("hold", "list", "--url", "http://127.0.0.1:1", "--credential-file", file).why


@pytest.mark.system
@pytest.mark.parametrize("command", ["kind put acme -", "envelope open", "device send heartbeat -"])
def test_a_closed_stdin_is_an_error_of_one_line(command: str):
    ran = subprocess.run(["sh", "-c", f'"$0" {command} <&-', POSTSEAL], capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stderr) == (1, "postseal: stdin: the stream is closed, so nothing can be read\n")


@pytest.mark.system
@pytest.mark.parametrize("ending", ["sys.exit(130)", "own_device._exit_now(2, None)", "process._signals.exit_now(2)"])
def test_ctrl_c_on_a_terminal_ends_the_process_by_the_signal(ending: str):
    """Regression: after the exit code 130, bash continued its retry loop, which sent the command again."""
    program = f"""
import sys
from postseal import cli, process
from postseal.cli import own_device
cli._dispatch = lambda _words: {ending}
cli.main()"""
    controller, terminal = pty.openpty()
    with os.fdopen(controller), os.fdopen(terminal) as stdin:
        command = [sys.executable, "-c", program]
        ran = subprocess.run(command, stdin=stdin, capture_output=True, timeout=DEADLINE_S, check=False)
    assert (ran.returncode, ran.stderr) == (-signal.SIGINT, b"")


def test_an_undecodable_answer_means_no(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"\xd0y\n"), "utf-8"))
    with pytest.raises(SystemExit, match="1"):
        confirm("Delete it?")
