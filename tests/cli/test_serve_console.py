"""The console as a part of `postseal serve`."""

import json
import socket
from contextlib import closing
from http.client import HTTPConnection

import pytest
from running import DEADLINE_S, on, started

from fleet import as_owner, enrol
from postseal.database.access import Access
from ran import Cli
from sender import ENVELOPE
from until import until


def status_of(url: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> int:
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=DEADLINE_S)) as connection:
        connection.request("POST" if body else "GET", path, body, headers or {})
        with connection.getresponse() as response:
            return response.status


@pytest.mark.parametrize("processes", ["1", "2"])
def test_the_console_has_its_own_port(shared_access: Access, processes: str):
    with started("serve", "--port", "0", "--processes", processes, "--json", **on(shared_access)) as (service, out, _):
        urls = json.loads(out.next())
        assert [status_of(urls["consoleUrl"], path) for path in ("/sign-in", "/healthz")] == [200, 404]
        with pytest.raises(OSError):  # noqa: PT011 - the error differs on a machine without IPv6
            socket.create_server(("::1", int(urls["consoleUrl"].rpartition(":")[2])), family=socket.AF_INET6)
        assert [status_of(urls["url"], path) for path in ("/sign-in", "/healthz")] == [404, 200]
        service.terminate()
        assert service.wait(DEADLINE_S) == 0


def test_a_taken_console_port_does_not_stop_the_service(shared_access: Access):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        variables = on(shared_access) | {"POSTSEAL_CONSOLE_PORT": str(taken.getsockname()[1])}
        with started("serve", "--port", "0", "--json", **variables) as (service, out, err):
            [url] = json.loads(out.next()).values()
            assert status_of(url, "/healthz") == 200
            service.terminate()
            assert "console_not_started" in "".join(err.rest())


def test_login_needs_the_url_if_the_console_picks_its_port(on_database: Cli, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("POSTSEAL_CONSOLE_PORT", "0")
    assert "POSTSEAL_CONSOLE_URL" in on_database("console", "login").why
    monkeypatch.setenv("POSTSEAL_CONSOLE_URL", "http://127.0.0.1:4711")
    assert on_database("console", "login").out.startswith("http://127.0.0.1:4711/sign-in#")


def test_the_link_names_the_consoles_address_or_warns(on_database: Cli, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("POSTSEAL_CONSOLE_PORT", "4711")
    monkeypatch.setenv("POSTSEAL_CONSOLE_HOST", "127.0.0.2")
    assert on_database("console", "login").text.startswith("http://127.0.0.2:4711/")
    monkeypatch.setenv("POSTSEAL_CONSOLE_HOST", "192.0.2.1")
    assert "listens only on 192.0.2.1" in on_database("console", "login").err


@pytest.mark.soak
def test_the_service_saves_its_counters(access: Access):
    """The first save comes after ten seconds."""
    device = enrol(access)
    headers = {"Authorization": f"Bearer {device.token.reveal()}", "Content-Type": ENVELOPE}
    with started("serve", "--port", "0", "--json", **on(access)) as (_, out, _), as_owner(access) as owner:
        assert status_of(json.loads(out.next())["url"], "/v1/envelopes", device.envelope(1), headers) == 201
        until(lambda: owner.execute("SELECT outcome, count FROM counters").fetchall() == [("accepted", 1)] * 2)
