"""Other PostgreSQL queues, each with a driver that runs in its own process.

The versions in `requirements.txt` and `package-lock.json` are installed into a separate directory, which later runs
reuse. A driver reads libpq's variables and BENCH_PAYLOAD, runs one action, and prints its duration in seconds.
"""

import hashlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.metadata import distributions
from pathlib import Path
from typing import LiteralString

HERE = Path(__file__).parent
PINS = ("requirements.txt", "package.json", "package-lock.json")
ACTION_DEADLINE_S = 1_800


@dataclass(frozen=True)
class Peer:
    """A queue's package name, its driver, and the query that counts its unfinished jobs."""

    name: str
    driver: str
    pending: LiteralString
    part: float = 1.0
    """The fraction of the usual number of jobs that this queue gets."""


PEERS = (
    Peer("pgqueuer", "drive_pgqueuer.py", "SELECT count(*) FROM pgqueuer"),
    # This queue settles jobs singly and would take minutes. A shorter queue can only favour it.
    Peer("procrastinate", "drive_procrastinate.py", "SELECT count(*) FROM procrastinate_jobs", part=0.1),
    Peer("pg-boss", "drive_pg_boss.mjs", "SELECT count(*) FROM pgboss.job WHERE state < 'completed'"),
    Peer("graphile-worker", "drive_graphile_worker.mjs", "SELECT count(*) FROM graphile_worker._private_jobs"),
    Peer("pgmq", "drive_pgmq.py", "SELECT count(*) FROM pgmq.q_bench"),
)


class Installed:
    """The peers in a folder, ready to be driven."""

    def __init__(self, folder: Path) -> None:
        """Install the pinned versions if they are missing. Raises CalledProcessError."""
        self._folder = folder
        self._python = folder / "venv" / "bin" / "python"
        pins = hashlib.sha256(b"".join((HERE / name).read_bytes() for name in PINS)).hexdigest()
        done = folder / "installed"
        if not (done.exists() and done.read_text() == pins):
            print(f"installing the peers into {folder}", file=sys.stderr)
            self._install()
            done.write_text(pins)
        for driver in HERE.glob("drive_*"):
            shutil.copy(driver, folder)  # Node.js looks for packages beside the program

    def _install(self) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)
        self._folder.mkdir(parents=True)
        subprocess.run([sys.executable, "-m", "venv", str(self._python.parents[1])], check=True)
        pip = [str(self._python), "-m", "pip", "--disable-pip-version-check", "--quiet", "install"]
        # The file pins every dependency, so pip must not resolve newer ones.
        subprocess.run([*pip, "--no-deps", "--require-hashes", "-r", str(HERE / "requirements.txt")], check=True)
        for name in ("package.json", "package-lock.json"):
            shutil.copy(HERE / name, self._folder)
        npm = ["npm", "ci", "--engine-strict", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel", "error"]
        subprocess.run(npm, cwd=self._folder, stdout=subprocess.DEVNULL, check=True)

    def versions(self) -> dict[str, str]:
        """Return the versions of the peers and of Node.js."""
        (packages,) = self._folder.glob("venv/lib/*/site-packages")
        found = {each.name: each.version for each in distributions(path=[str(packages)])}
        for manifest in self._folder.glob("node_modules/*/package.json"):
            package = json.loads(manifest.read_text())
            found.setdefault(package["name"], package["version"])
        node = {"node": subprocess.run(["node", "--version"], capture_output=True, text=True, check=True).stdout}
        return {peer.name: found[peer.name] for peer in PEERS} | {"node": node["node"].strip().removeprefix("v")}

    def drive(self, peer: Peer, action: str, jobs: int, environment: Mapping[str, str]) -> float:
        """Run `action` and return its duration in seconds. Raises RuntimeError with the driver's output."""
        program = str(self._folder / peer.driver)
        command = [str(self._python) if program.endswith(".py") else "node", program, action, str(jobs)]
        done = subprocess.run(
            command,
            env=os.environ | environment,
            cwd=self._folder,
            capture_output=True,
            text=True,
            timeout=ACTION_DEADLINE_S,
            check=False,
        )
        if done.returncode:
            raise RuntimeError(f"{peer.name}: {action} failed: {done.stderr or done.stdout}")
        return float(done.stdout.split()[-1]) if action != "install" else 0.0
