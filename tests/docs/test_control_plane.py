"""The example application, docs/control-plane.md and the README's programs run as written."""

import re
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import urlencode

import psycopg
import pytest
import tables
from programs import ENDED_S, line_of, of_deployment, program, running
from psycopg.conninfo import conninfo_to_dict
from typed import blocks_of, commands, shell

from databases import empty_database
from fleet import as_owner, enrol
from ports import free_port
from postseal.consumer import Feed
from postseal.database.access import Access
from postseal.device import Device
from postseal.device.network.http import HttpClient, Session
from postseal.wire.proofs import generate_credential
from until import until

pytestmark = pytest.mark.system

PAGE = (tables.DOCS / "control-plane.md").read_text()
EXAMPLE = tables.ROOT / "examples" / "jobs"
ADDRESS = "127.0.0.1:8080"
WAITING = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


def fenced(language: str, page: str = PAGE) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", page, re.DOTALL)


@dataclass
class Deployment:
    """The service and the agents that the walkthrough leaves behind."""

    folder: Path
    url: str
    environment: dict[str, str]

    def start(self, *arguments: str, **environment: str) -> AbstractContextManager[subprocess.Popen[str]]:
        """Run Python during a block."""
        return running([sys.executable, "-u", *arguments], self.environment | environment, self.folder)

    def run(self, *arguments: str) -> str:
        """Run Python to its end and return its output."""
        with self.start(*arguments) as process:
            output, _ = process.communicate(timeout=ENDED_S)
        assert process.returncode == 0
        return output

    def feed(self, kind: str | None = None) -> Feed:
        """Read and verify the events so far."""
        return Feed(self.url, self.environment["CONSUMER"], project="apollo", kind=kind, follow=False, verify=True)


def sync(home: Path) -> None:
    """Send the events that a program left in its outbox. A program waits only briefly when it ends."""
    with Device(home) as device:
        device.sync()


@pytest.fixture(scope="module")
def deployment(shared_access: Access, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    folder, port = tmp_path_factory.mktemp("jobs"), free_port()
    address = f"127.0.0.1:{port}"
    for file in [*EXAMPLE.glob("*.py"), *EXAMPLE.glob("*.json")]:
        shutil.copy(file, folder)
    for name in re.findall(r"<!-- part: (\S+) -->", PAGE):
        program("control-plane.md", name, folder)
    for file in folder.glob("*.py"):
        file.write_text(file.read_text().replace(ADDRESS, address))
    environment = of_deployment(shared_access, folder) | {"POSTSEAL_PORT": str(port)}
    with shell({ADDRESS: address}, environment, folder) as typed:
        for mode, block in blocks_of(PAGE):
            for command, expected in commands(block):
                if mode == "beside":
                    typed.begin(command, expected.strip(), folder / f"{command.split()[1]}.log")
                    continue
                documented, actual = typed.run(command, expected)
                assert actual == documented, command
                if home := re.match(r"POSTSEAL_DEVICE_HOME=(\S+)", command):
                    sync(folder / home[1])
        credentials = {name: typed.run(f"echo ${name}", "")[1] for name in ("CONSUMER", "SENDER")}
        yield Deployment(folder, f"http://{address}", credentials | {"POSTSEAL_DEVICE_HOME": "agent-1"})
        typed.run("jobs -p >pids; kill $(cat pids); wait", "")


def test_the_page_shows_the_whole_control_plane_in_under_40_lines():
    source = (EXAMPLE / "control_plane.py").read_text()
    assert source == fenced("python")[0]
    assert source.count("\n") < 40
    assert len(fenced("console")) == len(blocks_of(PAGE))


def test_the_control_plane_keeps_its_table_and_gets_the_answer(deployment: Deployment):
    [documented] = fenced("text")
    until(lambda: documented in (deployment.folder / "control_plane.py.log").read_text())


def test_the_control_plane_stops_if_its_sender_credential_is_refused(deployment: Deployment, tmp_path: Path):
    """Regression: the program skipped every command, and still moved its cursor."""
    copy = replace(deployment, folder=tmp_path)
    with copy.start(str(deployment.folder / "control_plane.py"), SENDER=generate_credential().reveal()) as process:
        assert process.wait(ENDED_S) == 1
    with closing(sqlite3.connect(tmp_path / "jobs.db")) as jobs:
        assert jobs.execute("SELECT max(memory_gb) <= 3 FROM jobs").fetchone() == (1,)


def test_the_subscriber_prints_each_event_in_its_first_run_only(deployment: Deployment):
    with deployment.feed() as feed:
        expected = "".join(f"{event.position} {event.device} {event.kind}\n" for event in feed)
    assert [deployment.run("subscriber.py") for _ in range(2)] == [expected, ""]


@pytest.mark.parametrize("name", ["with_psycopg.py", "with_sqlalchemy.py"])
def test_events_count_once_despite_a_kill_and_two_copies(deployment: Deployment, cluster: Access, name: str):
    """Three copies hold the same events, and the first is killed in the middle of its transaction."""
    with empty_database(cluster) as own, psycopg.connect(own.owner) as db, as_owner(own) as observer:
        url = "postgresql:///?" + urlencode(conninfo_to_dict(own.owner)).replace("+", "%20")
        db.execute(fenced("sql")[0].encode())
        db.commit()
        db.execute("LOCK reports IN SHARE MODE")
        with deployment.start(name, DATABASE_URL=url) as killed:
            until(lambda: observer.execute(WAITING).rowcount == 1)
            killed.kill()
        with deployment.start(name, DATABASE_URL=url) as one, deployment.start(name, DATABASE_URL=url) as other:
            until(lambda: observer.execute(WAITING).rowcount == 3)
            db.commit()
            with Device(deployment.folder / "agent-1") as device:
                device.send("job.status", {"job": 3, "memoryGb": 0.5, "log": "done"})
                device.sync()
            with deployment.feed("job.status") as feed:
                events = list(feed)
            until(lambda: db.execute("SELECT position FROM feed_cursor").fetchone() == (events[-1].position,))
            assert db.execute("SELECT sum(count) FROM reports").fetchone() == (len(events),)
            until(lambda: {one.poll(), other.poll()} == {None, 1})

            # After a restore, the stored position can belong to another event than the one that this copy has read.
            db.execute("UPDATE feed_cursor SET feed_check = 'lost'")
            db.commit()
            with Device(deployment.folder / "agent-1") as device:
                device.send("job.status", {"job": 3, "memoryGb": 0.5, "log": "again"})
                device.sync()
            assert (one.wait(ENDED_S), other.wait(ENDED_S)) == (1, 1)
            assert db.execute("SELECT * FROM feed_cursor").fetchone() == (events[-1].position, "lost")
        db.execute("UPDATE feed_cursor SET position = 0, feed_check = ''")
        db.commit()
        with deployment.start(name, DATABASE_URL=url):
            until(lambda: db.execute("SELECT FROM feed_cursor WHERE position > %s", [events[-1].position]).rowcount)
        assert db.execute("SELECT sum(count) FROM reports").fetchone() == (len(events) + 1,)


def test_the_readme_sends_reads_and_cancels(deployment: Deployment):
    send, read, obey, cancel = fenced("python", (tables.ROOT / "README.md").read_text())
    assert len([line for line in (obey + cancel).splitlines() if line]) <= 10
    names = f"url = {deployment.url!r}; from os import environ as e; reader, sender = e['CONSUMER'], e['SENDER']\n"
    printed = [re.findall(r"print\(.*\s+# (.*)", code)[0] for code in (read, cancel)]

    deployment.run("-c", send)
    sync(deployment.folder / "agent-1")
    with deployment.start("-c", names + read) as reader:
        until(lambda: line_of(reader) == printed[0])

    application = "from signal import pause as run_jobs; stop_job = {5: 42.5}.pop\n"
    with deployment.start("-c", application + obey):
        assert deployment.run("-c", names + cancel).strip() == printed[1]


def test_an_agent_that_takes_no_commands_does_not_stop_the_control_plane(deployment: Deployment, shared_access: Access):
    """The refusal, which a retired agent causes too, would come again after every restart."""
    agent = enrol(shared_access, "agent-3")
    envelope = agent.envelope(1, data={"kind": "job.status", "job": 9, "memoryGb": 9, "log": ""})
    with closing(HttpClient(Session(deployment.url, agent.token.reveal()))) as client:
        assert not client.send("/v1/envelopes/batch", envelope, "application/x-ndjson").problem
    with closing(sqlite3.connect(deployment.folder / "jobs.db", timeout=ENDED_S)) as db:
        until(lambda: db.execute("SELECT job FROM jobs WHERE agent = 'agent-3'").fetchall())
