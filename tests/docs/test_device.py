"""The walkthrough in docs/device.md produces the documented output."""

import os
import re
import shlex
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import tables
from programs import BIN, program
from typed import Typed, commands, shell, staged

from made_home import put_made_home
from ports import free_port
from postseal.cli.own_device import parser
from postseal.database.data_dir import Home
from postseal.database.postmaster import BUFFERS_VARIABLE, server_lives
from postseal.settings import Settings
from postseal.wire.envelope import MAX_PAYLOAD_BYTES
from until import until

pytestmark = pytest.mark.system

PAGE = (tables.DOCS / "device.md").read_text()
BLOCKS: list[tuple[str, str]] = re.findall(
    r"<!-- (run|beside|stopped|ended) -->\n```console\n(.*?)```", staged(PAGE, "device.md"), re.DOTALL
)
PROGRAMS = re.findall(r"<!-- part: ([a-z]+\.py) -->", PAGE)
WAIT_FOR_TEST = 'while not os.path.exists("stopped" if progress < 20 else "ended"): time.sleep(0.02)'
AGO = re.compile(r"(?<=answered )\d+[sm]|(?<=for )\d+[sm]")
COUNTS = re.compile(r"(?<=apollo )[1-9]\d* \d+|(?<=sent )\d+")
"""Counts that depend on when the service was stopped."""


@pytest.fixture
def folder(run_folder: Path) -> Iterator[Path]:
    """A directory with the page's programs that the database user can traverse."""
    folder = Path(tempfile.mkdtemp(prefix="postseal-docs-", dir=run_folder)).resolve()
    folder.chmod(0o711)
    put_made_home(folder / "database")  # The quickstart covers a first start.
    for name in PROGRAMS:
        program("device.md", name, folder)
    job = folder / "job.py"
    job.write_text("import os\n" + job.read_text().replace("time.sleep(1)", WAIT_FOR_TEST))
    yield folder
    # The shell can end before its service has stopped the database.
    until(lambda: not server_lives(Home(folder / "database")))
    shutil.rmtree(folder)


@pytest.fixture
def typed(folder: Path) -> Iterator[Typed]:
    """A shell with a minimal environment that can find the programs."""
    port = str(free_port())
    environment = {
        "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}",
        "POSTSEAL_PORT": port,
        "POSTSEAL_DATA_DIR": str(folder / "database"),
        BUFFERS_VARIABLE: "64",
    }
    with shell({"127.0.0.1:8080": f"127.0.0.1:{port}"}, environment, folder) as typed:
        yield typed


def test_the_walkthrough_prints_the_documented_output(typed: Typed, folder: Path):
    """Events sent while the service is stopped arrive once and in order."""
    for number, (kind, block) in enumerate(BLOCKS):
        if kind == "stopped":
            typed.run("kill $SERVICE; wait $SERVICE", "")
            typed.run("touch stopped", "")
            until(lambda: "20 % queued" in (folder / "job.log").read_text())
            until(lambda: "Connection refused" in typed.run("postseal device status", "")[1])
        if kind == "ended":
            typed.run("touch ended; wait $JOB", "")
        for command, expected in commands(block):
            if kind == "beside":
                name = "SERVICE" if "serve" in command else "JOB"
                typed.begin(command, expected.strip(), folder / ("job.log" if name == "JOB" else f"{number}.log"))
                typed.run(f"{name}=$!", "")
                continue
            theirs, ours = (AGO.sub("N", text) for text in typed.run(command, expected))
            if kind in {"stopped", "ended"}:
                theirs, ours = (COUNTS.sub("N", text) for text in (theirs, ours))
            assert ours == theirs, command
    typed.run("kill $SERVICE; wait $SERVICE", "")


def test_the_limits_come_before_the_first_section():
    top = PAGE.partition("\n## ")[0]
    limits = (f"{Settings().max_payload_bytes // 1024} KiB", f"{MAX_PAYLOAD_BYTES // 1024} KiB", "1 to 128 characters")
    assert [limit for limit in limits if limit not in top] == []


def test_every_block_is_run():
    assert staged(PAGE, "device.md").count("```console") == len(BLOCKS)
    assert PAGE.count("```console") == PAGE.count(" -->\n```console")
    assert PAGE.count("```python") == len(PROGRAMS)
    assert all(f"$ python {name}" in PAGE for name in PROGRAMS)
    assert "```sh" not in PAGE


def test_the_systemd_unit_runs_a_valid_command():
    """`.ci/run` has systemd verify the rest of the unit."""
    [line] = re.findall(r"^ExecStart=%h/.local/bin/postseal device (.*)$", PAGE, re.MULTILINE)
    assert parser().parse_args(shlex.split(line)).follow
