"""Finding devices and alerts with the command line."""

import base64
import json
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from running import DEADLINE_S, on, started

from fleet import as_owner, enrol
from postseal.database.access import Access
from ran import Cli

PROBLEMS = {
    "silent": "last_seen_at = now() - interval '1 hour'",
    "cloned": "cloned_at = now()",
    "refusing": "rejected = 1",
}


@pytest.fixture
def troubled(access: Access) -> None:
    """A healthy device, and one device for each problem, named after it."""
    for name, change in (PROBLEMS | {"fine": "rejected = 0"}).items():
        enrol(access, name)
        with as_owner(access) as owner:
            owner.execute("INSERT INTO presence VALUES ('acme', %s, 'apollo') ON CONFLICT DO NOTHING", [name])
            owner.execute(f"UPDATE presence SET {change} WHERE device = %s".encode(), [name])  # noqa: S608


@pytest.mark.usefixtures("troubled")
def test_one_command_each_finds_a_silent_a_cloned_and_a_refusing_device(on_database: Cli):
    for status in PROBLEMS:
        header, row = on_database("device", "list", "acme", "--status", status).text.splitlines()
        shown = dict(zip(header.split(), row.split(), strict=False))
        assert shown["device"] == shown["status"].split(",")[0] == status
        assert {"lastSeen", "today", "gaps", "rejected", "commands", "failed", "expires", "version"} <= shown.keys()


@pytest.mark.usefixtures("troubled")
def test_a_device_is_not_silent_in_a_project_that_it_has_left(on_database: Cli, access: Access):
    with as_owner(access) as owner:
        owner.execute("UPDATE devices SET left_projects = '{apollo}'")
    assert on_database("device", "list", "acme", "--status", "silent", "--json").document["items"] == []


def test_the_list_shows_all_current_projects_or_none(on_database: Cli, access: Access):
    """Regression: under a filter, a shared device looked as if it could be retired with its project."""
    enrol(access, "d1")
    with as_owner(access) as owner:
        owner.execute("INSERT INTO projects (tenant, project) VALUES ('acme', 'zeus')")
        owner.execute("INSERT INTO streams (tenant, project, producer) VALUES ('acme', 'zeus', 'd1')")
        assert "projects" not in on_database("device", "list", "acme", "--project", "apollo").text
        assert on_database("device", "list", "acme").text.split()[-1] == "apollo,zeus"
        owner.execute("UPDATE devices SET left_projects = '{apollo}'")
    assert on_database("device", "list", "acme").text.split()[-1] == "zeus"


@pytest.mark.usefixtures("troubled")
def test_serve_pushes_an_alert_and_the_command_line_lists_it(
    on_database: Cli, access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    bodies: list[bytes] = []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(204)
            self.end_headers()

    for name, value in {"DATA_DIR": tmp_path, "ALLOW_HTTP": "true", "ALLOWED_CIDRS": "127.0.0.0/8"}.items():
        monkeypatch.setenv(f"POSTSEAL_{name}", str(value))
    (tmp_path / "sitecustomize.py").write_text("from postseal.fleet import alerts; alerts.EVALUATE_EVERY_S = 0.1")
    with HTTPServer(("127.0.0.1", 0), Receiver) as receiver:
        receiver.timeout = DEADLINE_S
        url = f"http://127.0.0.1:{receiver.server_port}/"
        on_database("migrate")
        on_database("key", "create", "acme")
        on_database("destination", "create", "acme", "apollo", "on-call", "--mode", "push", "--webhook-url", url)
        assert on_database("alert", "webhook", "acme", "apollo", "on-call").code == 0
        with started("serve", "--port", "0", PYTHONPATH=str(tmp_path), **on(access)):
            receiver.handle_request()
    alert = json.loads(base64.b64decode(json.loads(bodies[0])["payload"]))["data"]
    assert (alert["alert"], alert["subject"], alert["state"]) == ("device_cloned", "device/cloned", "firing")
    for command in ("list", "feed"):
        _, row = on_database("alert", command, "acme").text.splitlines()
        assert {"device_cloned", "device/cloned"} <= set(row.split())
