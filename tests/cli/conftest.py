"""The command line, run in this process on one test's database."""

import json
import logging
import signal
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import structlog
from own_machine import Decide, Machine, Service
from running import DEADLINE_S, on, started

from outgoing import decision, new_tenant
from postseal.database.access import Access
from ran import Cli, run_here


@pytest.fixture
def cli(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cli]:
    """Run `postseal` with no database configured in the environment."""
    for variable in ("CONFIG", "DATABASE_URL", "ROLES_FILE"):
        monkeypatch.delenv(f"POSTSEAL_{variable}", raising=False)
    # A wide terminal keeps help text from wrapping inside an expected string.
    monkeypatch.setenv("COLUMNS", "200")
    handlers, level = logging.root.handlers[:], logging.root.level
    # The check needs more connections than the command itself, so a test repeats it only until it passes.
    monkeypatch.setattr(Access, "check", cache(Access.check))
    yield run_here
    structlog.reset_defaults()
    logging.root.handlers[:] = handlers
    logging.root.setLevel(level)


@pytest.fixture
def on_database(cli: Cli, access: Access, monkeypatch: pytest.MonkeyPatch) -> Cli:
    """Run `postseal` on this test's database."""
    monkeypatch.setenv("POSTSEAL_DATABASE_URL", access.owner)
    monkeypatch.setenv("POSTSEAL_ROLES_FILE", str(access.passfile))
    return cli


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    """A machine that is not enrolled yet."""
    return Machine(tmp_path / "device")


@pytest.fixture(scope="module")
def service(shared_access: Access, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    """A shared service. Each test has its own tenant."""
    signing = tmp_path_factory.mktemp("service") / "signing"
    environment = on(shared_access) | {"POSTSEAL_SIGNING_KEYS_DIR": str(signing)}
    with started("serve", "--port", "0", "--no-worker", "--json", **environment) as (running, out, _):
        yield Service(json.loads(out.next())["url"], environment)
        running.send_signal(signal.SIGTERM)
        assert running.wait(DEADLINE_S) == 0


@pytest.fixture
def tenant(shared_access: Access) -> str:
    """A tenant with project apollo, which has signed nothing yet."""
    name = f"tenant-{uuid4().hex}"
    new_tenant(shared_access, name)
    return name


@pytest.fixture
def operator(cli: Cli, service: Service, monkeypatch: pytest.MonkeyPatch) -> Cli:
    """The operator's commands."""
    for name, value in service.environment.items():
        monkeypatch.setenv(name, value)
    return cli


@pytest.fixture
def device(machine: Machine, operator: Cli, service: Service, tenant: str) -> Machine:
    """A machine enrolled as d1."""
    code = operator("device", "invite", tenant, "d1", "--project", "apollo", "--json").document["code"]
    became = machine("init", tenant, "d1", "--url", service.url, "--code", code)
    assert became.text.startswith(f"d1 of {tenant}, at {service.url}")
    return machine


@pytest.fixture
def decide(operator: Cli, tenant: str) -> Decide:
    """Sends a decision to d1, and returns its data."""
    assert operator("key", "create", tenant).code == 0

    def send(**changes: Any) -> dict[str, Any]:
        data = decision(**changes)
        assert operator("delivery", "enqueue", tenant, "apollo", "d1", "--data", json.dumps(data)).code == 0
        return data

    return send
