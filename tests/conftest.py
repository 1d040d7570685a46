"""Real PostgreSQL: one embedded server per run, one migrated template, and an empty copy for each test."""

import gc
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import lru_cache
from pathlib import Path

import hypothesis
import psycopg
import pytest
import structlog
from psycopg import sql
from xdist.remote import Producer
from xdist.scheduler import LoadScopeScheduling

from applications import new_application
from databases import Recycler, copied, empty_database, in_database
from fleet import kept_connections
from made_home import ROLES, ROOT_VARIABLE, only_one, put_made_home
from postseal.database.access import Access
from postseal.database.data_dir import Home
from postseal.database.embedded import start_or_join
from postseal.database.pool import conninfo_for
from postseal.database.postmaster import BUFFERS_VARIABLE, server_lives
from postseal.delivery.push.secrets import load_deployment_key
from postseal.logs import Throttle
from postseal.process import _Signals, list_stop_signals
from postseal.registry import presence

# By default, Hypothesis fails a test whose examples are slow, which depends on the machine's load.
hypothesis.settings.register_profile("postseal", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow])
hypothesis.settings.load_profile("postseal")

TEMPLATE = "template_postseal"
CONFORMANCE = "tests/conformance/"
LONGEST = (
    CONFORMANCE,
    "test_serve_stops",
    "test_process.py",
    "test_chaos.py",
    "test_fuzz.py",
    "test_quickstart",
    "test_monitor",
)
MEMORY, DISK = Path("/dev/shm"), Path("/tmp")  # noqa: S108 - a fresh folder is made in them
ROOM_BYTES = 2 << 30


class ModulesTogether(LoadScopeScheduling):
    """Sends tests that share a module or service to one worker, so that their fixtures are built once."""

    def _split_scope(self, nodeid: str) -> str:
        return CONFORMANCE if nodeid.startswith(CONFORMANCE) else nodeid.partition("::")[0]


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> ModulesTogether:
    """Choose how tests are distributed to workers."""
    config.option.loadscopereorder = False  # by pytest_collection_modifyitems instead
    return ModulesTogether(config, log)


def pytest_collectstart() -> None:
    """Pause the garbage collector until the collection has finished. Importing leaves little garbage."""
    gc.disable()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the slowest tests first, so that workers finish together. Give each soak test two hours."""
    for item in items:
        if item.get_closest_marker("soak"):
            item.add_marker(pytest.mark.timeout(7200))
    items.sort(key=lambda item: next((n for n, name in enumerate(LONGEST) if name in item.nodeid), len(LONGEST)))


def pytest_collection_finish() -> None:
    """Exclude the modules and tests, half a million objects, from every later garbage collection."""
    gc.freeze()
    gc.enable()


def pytest_configure(config: pytest.Config) -> None:
    """Create the run's directory before the workers start, and enable SIGINT for subprocesses.

    A shell starts background jobs with SIGINT ignored, and subprocesses would inherit that.
    """
    gc.set_threshold(50_000)  # As in the service. With the default, collecting takes a tenth of a worker's time.
    # Opening one connection parses its string about ten times.
    psycopg.conninfo._parse_conninfo = lru_cache(psycopg.conninfo._parse_conninfo)
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # Under nohup. Subprocesses do not inherit a handler.
        signal.signal(signal.SIGHUP, lambda *_: None)
    if not hasattr(config, "workerinput"):
        root = Path(tempfile.mkdtemp(prefix="postseal-tests-", dir=_quick_place()))
        root.chmod(0o711)
        os.environ[ROOT_VARIABLE] = str(root)
        # Devices sync every write. Only the long campaigns use a real disk, because it is slow.
        if config.option.basetemp is None and config.option.markexpr != "soak":
            config.option.basetemp = str(root / "tmp")
        data = root / "data"
        data.mkdir()
        load_deployment_key(data / "deployment.key", make=True)
        os.environ["POSTSEAL_DATA_DIR"] = str(data)
        os.environ["POSTSEAL_CONSOLE_PORT"] = "0"
        os.environ["XDG_RUNTIME_DIR"] = tempfile.mkdtemp(dir=root)  # A killed `receive --exec` leaves a folder here.
        # Each process of a server maps this memory: tests start thousands.
        os.environ.setdefault(BUFFERS_VARIABLE, "64")
        # Tests start hundreds of programs. Each would compile the package and load the system CA certificates, which
        # takes longer than most tests. Tests that need a CA specify it.
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        os.environ["SSL_CERT_FILE"] = os.devnull
        # A CI runner's own tracing settings would apply to every process under test.
        for name in [name for name in os.environ if name.startswith(("OTEL_", "SUDO_"))]:
            del os.environ[name]


def _quick_place() -> Path:
    """Prefer a RAM disk with enough space, which halves the time to create and drop databases."""
    if not os.access(MEMORY, os.W_OK):
        return DISK
    found = os.statvfs(MEMORY)
    # Servers whose programs were copied beside their data run there.
    fits = found.f_bavail * found.f_frsize >= ROOM_BYTES and not found.f_flag & os.ST_NOEXEC
    return MEMORY if fits else DISK


def pytest_unconfigure(config: pytest.Config) -> None:
    """Remove the run's directory, and stop the processes that a killed worker left."""
    if not hasattr(config, "workerinput"):
        root = Path(os.environ.pop(ROOT_VARIABLE))
        if (root / "home").exists() and server_lives(Home(root / "home")):
            start_or_join(root / "home", log=structlog.get_logger()).release()
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # The process has ended, or belongs to another user.
                if f"{ROOT_VARIABLE}={root}".encode() in (process / "environ").read_bytes().split(b"\0"):
                    os.kill(int(process.name), signal.SIGKILL)
        shutil.rmtree(root)


@pytest.fixture(scope="session", autouse=True)
def no_timed_presence_writes() -> Iterator[None]:
    """Keep a service that several tests share from writing `presence` during whichever test runs a minute later."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(presence, "FLUSH_INTERVAL_S", 86_400.0)
        yield


@pytest.fixture(scope="session", autouse=True)
def no_accidental_tenant_pauses() -> Iterator[None]:
    """A garbage collection in the test process would make a tenant busy, and reorder its requests."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("postseal.limits.TIME_SLICE_S", 86_400.0)
        yield


@pytest.fixture(scope="session", autouse=True)
def long_timeouts() -> Iterator[None]:
    """Keep a slow machine from ending a batch of signatures, a search for intents or a scrape early."""
    with pytest.MonkeyPatch.context() as patched:
        for name in (
            "delivery.enqueue.GROUP_BUDGET_S",
            "delivery.relay.SEARCH_TIMEOUT_S",
            "delivery.relay.SIGNING_BUDGET_S",
            "delivery.relay.HOLDER_TTL_S",
            "delivery.relay.SLACK_S",
            "device.status.SLOW_RESPONSE_S",
            "registry.signing_keys.SIGN_TIMEOUT_S",
            "service.backlog.DEADLINE_S",
            "tasks.FROZEN_S",
        ):
            patched.setattr(f"postseal.{name}", 60.0)
        yield


@pytest.fixture(autouse=True)
def own_signals() -> Iterator[None]:
    """Give each test its own count of signals, and restore the handlers that a command in this process has replaced."""
    handlers = {number: signal.getsignal(number) for number in list_stop_signals()}
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("postseal.process._signals", _Signals())
        patched.setattr("sys.unraisablehook", sys.unraisablehook)
        yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.fixture(autouse=True)
def own_log_throttle() -> Iterator[None]:
    """Keep an earlier test's error from suppressing the same log line."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("postseal.logs._repeated_errors", Throttle())
        yield


@pytest.fixture
def two_lines_per_tenant(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let each new `Throttle` admit two lines per tenant and event, however long the test takes."""
    monkeypatch.setattr("postseal.logs.MAX_TENANT_LINES", 2)
    monkeypatch.setattr("postseal.logs.LOG_EVERY_S", 3_600)


@pytest.fixture(scope="session")
def run_folder() -> Path:
    """One folder that all workers of this run share."""
    return Path(os.environ[ROOT_VARIABLE])


@pytest.fixture(scope="session")
def cluster(run_folder: Path) -> Iterator[Access]:
    """Owner access to the run's embedded server, whose template database is migrated."""
    home = run_folder / "home"
    with only_one(run_folder / "home.lock"):
        if not home.exists():
            put_made_home(home)
        server = start_or_join(home, log=structlog.get_logger())
        access = Access(conninfo_for(server.dsn), home / ROLES, "postseal")
        make_template(access)
    try:
        with kept_connections(in_database(access, "postgres")):
            yield access
    finally:
        server.release()


@pytest.fixture(scope="session")
def recycler(cluster: Access) -> Iterator[Recycler]:
    """The source of this worker's databases for single tests."""
    with closing(Recycler(in_database(cluster, TEMPLATE))) as recycler:
        yield recycler


@pytest.fixture
def access(recycler: Recycler, request: pytest.FixtureRequest) -> Iterator[Access]:
    """An empty, migrated database for this test."""
    if request.node.get_closest_marker("new_database"):
        recycler.close()
    with recycler.lend() as database:
        yield database


@pytest.fixture(scope="module")
def shared_access(cluster: Access) -> Iterator[Access]:
    """A database that the tests of one module share."""
    with copied(in_database(cluster, TEMPLATE)) as clone:
        yield clone


@pytest.fixture(scope="session")
def lasting_access(cluster: Access) -> Iterator[Access]:
    """A database that all tests of one worker share, each with names of its own."""
    with copied(in_database(cluster, TEMPLATE)) as clone:
        yield clone


@pytest.fixture
def application_login(access: Access) -> Iterator[str]:
    """The connection string of an application's login."""
    with new_application(access) as application:
        yield application.conninfo


@pytest.fixture
def empty(cluster: Access, tmp_path: Path) -> Iterator[Access]:
    """A database without a schema, with its own role prefix."""
    with empty_database(cluster, tmp_path / ROLES) as access:
        yield access


@pytest.fixture(scope="session")
def anyio_backend() -> str:
    """Run asynchronous tests on asyncio, which psycopg needs."""
    return "asyncio"


def make_template(cluster: Access) -> None:
    """Make the template of the home's own database, unless another worker has."""
    name = sql.Identifier(TEMPLATE)
    with psycopg.connect(in_database(cluster, "postgres").owner, autocommit=True) as owner:
        if owner.execute("SELECT FROM pg_database WHERE datname = %s", [TEMPLATE]).rowcount:
            return
        owner.execute(sql.SQL("CREATE DATABASE {} TEMPLATE postseal").format(name))
        with psycopg.connect(in_database(cluster, TEMPLATE).owner, autocommit=True) as template:
            # Every test copies these files, so remove the parts of the catalogue that postseal does not use.
            template.execute("DROP SCHEMA information_schema CASCADE; DELETE FROM pg_description")
            template.execute("VACUUM FULL pg_description, pg_attribute, pg_class, pg_depend, pg_proc, pg_rewrite")
        # The first session writes the catalogue cache file, which clones inherit.
        psycopg.connect(in_database(cluster, TEMPLATE).owner).close()
        owner.execute(sql.SQL("ALTER DATABASE {} IS_TEMPLATE true ALLOW_CONNECTIONS false").format(name))


@pytest.fixture(scope="session")
def seed(request: pytest.FixtureRequest) -> int:
    """The seed of this run's random tests: POSTSEAL_TEST_SEED, or a new one; shown with every failure."""
    value = int(os.environ.get("POSTSEAL_TEST_SEED") or time.time_ns() % 2**32)
    print(f"POSTSEAL_TEST_SEED={value}")
    return value


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    """Fail a CI run that skipped a test."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if os.environ.get("CI") and exitstatus == 0 and reporter is not None and reporter.stats.get("skipped"):
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
