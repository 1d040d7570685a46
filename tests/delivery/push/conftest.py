"""The service's event loop, DNS for the domain `example`, and a certificate authority."""

import socket

import pytest

from certificates import Authority, make_authority
from postseal.delivery.push import addresses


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
