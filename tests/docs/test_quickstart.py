"""The commands in the README, the quickstart and docs/wire.md run as written."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import Any

import pytest
import tables

from ports import free_port
from postseal.settings import Settings

pytestmark = pytest.mark.system

QUICKSTART = (tables.DOCS / "quickstart.md").read_text() + (tables.DOCS / "wire.md").read_text()
BLOCKS = dict(re.findall(r"<!-- run: ([a-z]+) -->\n```sh\n(.*?)```", QUICKSTART, re.DOTALL))
BIN = Path(sys.executable).parent
LISTENING = "postseal listens on "
STARTED_S = 180
DONE_S = 420

TYPED = (
    *("names", "address", "invite", "device", "look", "read", "fetch", "port", "receiver", "push", "repeat"),
    *("enrol", "send", "again", "pull", "settle"),
)


def environment(home: Path) -> dict[str, str]:
    """A user's shell environment with a temporary home and a free port."""
    return {
        "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}",
        "HOME": str(home),
        "TMPDIR": str(home),
        "POSTSEAL_DATA_DIR": str(home / "database"),
        "POSTSEAL_PORT": "0",
        "POSTSEAL_CONSOLE_PORT": "0",
    }


@pytest.fixture
def home() -> Iterator[Path]:
    """A folder that the database's account can enter, which it cannot in pytest's own as root."""
    folder = Path(tempfile.mkdtemp(prefix="postseal-docs-"))
    folder.chmod(0o711)
    yield folder
    shutil.rmtree(folder)


@pytest.fixture
def address(home: Path) -> Iterator[str]:
    """The address of a service that was started as the quickstart says."""
    *settings, program, verb = BLOCKS["serve"].split()
    assert program == ".venv/bin/postseal"
    command = [BIN / "postseal", verb]
    chosen = environment(home) | dict(setting.split("=") for setting in settings)
    with (
        (home / "log").open("w+") as log,
        subprocess.Popen(command, env=chosen, stdout=subprocess.PIPE, stderr=log, text=True) as server,
    ):
        try:
            assert server.stdout is not None
            line = server.stdout.readline()
            assert line.startswith(LISTENING), (home / "log").read_text()
            yield line.removeprefix(LISTENING).strip()
        finally:
            server.terminate()
            server.wait(timeout=STARTED_S)


def documents(text: str) -> list[dict[str, Any]]:
    """Parse the lines that are JSON objects."""
    return [json.loads(line) for line in text.splitlines() if line.startswith("{")]


@pytest.fixture
def output(home: Path, address: str) -> dict[str, str]:
    """Run each block and return its output. Also stop the background receiver."""
    port = free_port()
    blocks = BLOCKS | {"address": f"export POSTSEAL_URL={address}\n", "port": f"export ECHO_PORT={port}\n"}
    script = "set -e\ntrap 'kill ${ECHO_PROCESS:-} 2> /dev/null || true' EXIT\n"
    script += "".join(f"{blocks[name]}\necho '== {name}'\n" for name in TYPED)
    pipe = subprocess.PIPE
    with subprocess.Popen(
        ["sh", "-c", script],
        cwd=tables.ROOT,
        env=environment(home),
        stdout=pipe,
        stderr=pipe,
        text=True,
        start_new_session=True,
    ) as shell:
        try:
            out, err = shell.communicate(timeout=DONE_S)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    assert shell.returncode == 0, out + err
    return dict(zip(TYPED, re.split(r"^== [a-z]+$", out, flags=re.MULTILINE), strict=False))


@pytest.mark.timeout(STARTED_S + DONE_S)
def test_quickstart(home: Path, output: dict[str, str]):
    """Covers the inbox, the audit log, manual requests, and push, fetch and pull delivery."""
    assert output["device"].endswith("sent 1; pending 0\n")
    assert re.search(r"^1  .*  device-01  1  heartbeat  ", output["look"], re.MULTILINE)
    for word in ("tenant.create", "device.enrol", "accepted"):
        assert word in output["look"]
    [page] = documents(output["read"])
    assert [event["kind"] for event in page["items"]] == ["heartbeat"]
    [enrolled] = documents(output["enrol"])
    assert (enrolled["tenant"], enrolled["device"], enrolled["projects"]) == ("acme", "device-02", ["apollo"])
    answers = [answer for name in ("send", "again") for answer in documents(output[name])]
    assert [answer["outcome"] for answer in answers] == ["accepted", "duplicate"]
    assert str(enrolled["credential"]) not in (home / "log").read_text() + output["look"]
    assert "the test of destination ledger succeeded" in output["receiver"]
    assert re.search(
        r"^204 .* acme/apollo/ledger  1  proposal-decision  both signatures verified$", output["push"], re.MULTILINE
    )
    assert [re.findall(r"^new +(\w+)$", output[name], re.MULTILINE) for name in ("push", "repeat")] == [["yes"], ["no"]]
    assert output["fetch"].splitlines()[-1].startswith("apollo  1  proposal-decision  {")
    [claimed] = documents(output["pull"])
    [settled] = documents(output["settle"])
    assert [item["project"] for item in claimed["items"]] == ["apollo"]
    assert settled == {"items": [{"project": "apollo", "sequence": 1, "fenced": False}]}
    for device in ("device-01", "device-02"):
        assert re.search(rf"^{device} +pull +enabled +0 ", output["settle"], re.MULTILINE)


@pytest.mark.soak
@pytest.mark.timeout(STARTED_S + DONE_S)
def test_demo(home: Path):
    """The demo shows both directions, ignores the user's deployment, and cleans up after Ctrl-C. CI runs `--once`."""
    assert "\n\t@$(BIN)/postseal demo $(ARGS)\n" in (tables.ROOT / "Makefile").read_text()
    variables = environment(home) | {"POSTSEAL_DATABASE_URL": "postgresql://127.0.0.1:9/production"}
    with subprocess.Popen(
        [BIN / "postseal", "demo"], cwd=home, env=variables, stdout=subprocess.PIPE, text=True
    ) as demo:
        assert demo.stdout is not None
        output = "".join(takewhile(lambda line: "Ctrl-C" not in line, demo.stdout))
        demo.send_signal(signal.SIGINT)
        assert demo.wait(STARTED_S) == 0, output
    results = " ".join(re.findall(r"-> (.*)", output))
    assert "verified accepted duplicate gap reordered signature_invalid route_mismatch kind_unknown" in results
    assert results.endswith("delivered status_5xx delivered dead delivered")
    assert re.search(r"Open the console: http://127\.0\.0\.1:[1-9]\d+/sign-in#psl_", output)
    assert not list(home.iterdir())


def test_the_receiver_uses_no_port_of_the_service():
    """The run above replaces all ports, so it cannot notice a collision."""
    assert int(BLOCKS["port"].partition("=")[2]) not in (Settings().port, Settings().console_port)


def test_every_block_of_the_quickstart_is_run():
    """The block that sets up the environment is exempt, and the recipes run as files."""
    assert set(BLOCKS) == {"install", "serve", *TYPED}
    assert QUICKSTART.count("```sh") == len(BLOCKS) + QUICKSTART.count("<!-- recipe: ")


@pytest.mark.parametrize("page", ["README.md", "CONTRIBUTING.md", "docs/quickstart.md"])
def test_make_targets_exist(page: str):
    """Each `make` command of a page has its target."""
    makefile = (tables.ROOT / "Makefile").read_text()
    targets = set(re.findall(r"^([a-z-]+):", makefile, re.MULTILINE))
    assert set(re.findall(r"(?:^|`)make ([a-z-]+)", (tables.ROOT / page).read_text(), re.MULTILINE)) <= targets
