"""The files that `make dist` built, and helpers that run programs against them."""

import re
import subprocess
import time
import tomllib
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
DIST, BUILD = ROOT / "dist", ROOT / "build"
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
WAIT_LIMIT_S = 300
# A Python outside Debian's packages could have its own certificate authorities, or no time zones.
CHECK_PYTHON = """
import os, ssl, sys, zoneinfo
assert sys.version_info[:2] == (3, 15), sys.version
zoneinfo.ZoneInfo("Europe/Paris")
system = ssl.create_default_context(cafile="/etc/ssl/certs/ca-certificates.crt")
assert ssl.create_default_context().get_ca_certs() == system.get_ca_certs() != []
assert os.path.samefile(ssl.get_default_verify_paths().capath, "/etc/ssl/certs")  # SSL_CERT_FILE must not hide them.
"""


def run(*command: str | Path, **options: Any) -> str:
    """Run a command that must succeed, and return its standard output."""
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, f"{command}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout


def succeeds(*command: str | Path) -> bool:
    """Whether a command exits with 0."""
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def wait_for(condition: Callable[[], object]) -> None:
    """Poll once a second, because each check starts a program."""
    deadline_s = time.monotonic() + WAIT_LIMIT_S
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(1)


@contextmanager
def running(*command: str | Path) -> Generator[subprocess.Popen[bytes]]:
    """Run a server until the block ends."""
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.terminate()


def read_steps(page: str) -> dict[str, str]:
    """Return all command blocks of a page by name."""
    text = (ROOT / "docs" / page).read_text()
    steps = dict(re.findall(r"<!-- step: (\S+) -->\n```sh\n(.*?)```", text, re.DOTALL))
    assert len(steps) == text.count("```sh")
    return steps
