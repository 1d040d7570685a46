"""The service's event loop, DNS for the domain `example`, a certificate authority, and a project."""

import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from pushing import Project

from certificates import Authority, make_authority
from fleet import enrol
from postseal.database.access import Access
from postseal.delivery.push import addresses
from postseal.feed import pusher
from postseal.service.compose import running_service
from postseal.service.worker import composed_worker
from postseal.settings import Settings


@pytest.fixture
def anyio_backend() -> tuple[str, dict[str, bool]]:
    return "asyncio", {"use_uvloop": True}


@pytest.fixture(autouse=True)
def dns(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[str] | Exception]:
    """DNS records that a test may change. Other names under `example` resolve to 127.0.0.1."""
    records: dict[str, list[str] | Exception] = {"unknown.example": socket.gaierror()}
    system = addresses._getaddrinfo

    def look_up(host: str) -> list[str]:
        result = records.get(host, ["127.0.0.1"]) if host.endswith(".example") else system(host)
        if isinstance(result, Exception):
            raise result
        return result

    monkeypatch.setattr(addresses, "_getaddrinfo", look_up)
    return records


@pytest.fixture(autouse=True)
def no_system_authorities(monkeypatch: pytest.MonkeyPatch) -> None:
    """Loading the system's certificates would take longer than most tests."""
    monkeypatch.setenv("SSL_CERT_FILE", "/dev/null")


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return make_authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture
async def project(access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Project]:
    """A project whose feed has three events."""
    monkeypatch.setattr(pusher, "QUICK_S", 3600.0)  # A busy machine must not make a push count as slow.
    local = {"allowed_cidrs": ("127.0.0.0/8",), "allow_http": True}
    settings = Settings(data_dir=str(tmp_path), send_timeout_s=100, stop_grace_s=0, poll_s=0.05, **local)
    async with running_service(settings, access) as service, composed_worker(settings, access) as delivery:
        project = Project(access, service, delivery.pusher, enrol(access))
        await project.send(1, 2, 3)
        yield project
