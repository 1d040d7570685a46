"""Server startup, shutdown, outages and file descriptor limits."""

import asyncio
import http.client
import resource
import subprocess
import sys
import threading
from contextlib import ExitStack

import psycopg
import pytest
from psycopg import sql
from raw_http import ANSWER_S, ENVELOPE, get, post
from served import Site, running_site
from structlog.testing import capture_logs

from fleet import Device, as_owner, enrol, stored
from postseal.database import session
from postseal.database.access import Access
from postseal.delivery import worker
from postseal.errors import StartupError
from postseal.http import server
from postseal.http.server import address_of, bind
from postseal.process import allow_open_files
from postseal.service.worker import worker_files
from postseal.settings import Settings
from until import until


def test_port_in_use_fails_startup() -> None:
    with bind("127.0.0.1", 0) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(StartupError, match=f"127.0.0.1 port {port}: Address already in use"):
            bind("127.0.0.1", port)


def test_foreign_address_fails_startup() -> None:
    for host in ("192.0.2.1", "no-such-host.invalid"):
        with pytest.raises(StartupError, match=host):
            bind(host, 0)


def test_address_of_returns_the_bound_url() -> None:
    with bind("127.0.0.1", 0) as listener:
        assert address_of(listener) == f"http://127.0.0.1:{listener.getsockname()[1]}"
    with bind("::1", 0) as listener:
        assert address_of(listener) == f"http://[::1]:{listener.getsockname()[1]}"


def test_database_outage_gives_503_until_it_ends(access: Access) -> None:
    device = enrol(access)
    with running_site(access, Settings(), device=device) as site:
        assert site.ask(post(device.token.reveal(), device.envelope(1))).status == 201
        allow_connections(access, "false")
        answer = site.ask(post(device.token.reveal(), device.envelope(2)))
        assert (answer.status, answer.reason, answer.headers["retry-after"]) == (503, "unavailable", "1")
        until(lambda: site.ask(get("/readyz")).status == 503)
        assert site.ask(get("/healthz")).status == 200
        allow_connections(access, "true")
        until(lambda: site.ask(get("/readyz")).status == 200)
        retry = post(device.token.reveal(), device.envelope(2))
        until(lambda: site.ask(retry).status == 201)


def allow_connections(access: Access, allowed: str) -> None:
    """Let the database take connections, or cut them all off."""
    name = str(psycopg.conninfo.conninfo_to_dict(access.owner)["dbname"])
    elsewhere = psycopg.conninfo.make_conninfo(access.owner, dbname="postgres")
    with psycopg.connect(elsewhere, autocommit=True) as owner:
        owner.execute(sql.SQL("ALTER DATABASE {} ALLOW_CONNECTIONS {}").format(sql.Identifier(name), sql.SQL(allowed)))
        if allowed == "false":
            owner.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s", [name])


def test_standard_library_client_works(site: Site) -> None:
    device: Device = enrol(site.access, "http-client")
    fields = {"Authorization": f"Bearer {device.token.reveal()}", "Content-Type": ENVELOPE}
    client = http.client.HTTPConnection("127.0.0.1", site.port, timeout=ANSWER_S)
    bodies = [device.envelope(1), b"{}", iter([device.envelope(2)]), bytes(500_000)]
    statuses: list[int] = []
    for body in bodies:
        client.request("POST", "/v1/envelopes", body=body, headers=fields)
        with client.getresponse() as response:
            response.read()
            statuses.append(response.status)
    client.close()
    assert statuses == [201, 400, 201, 413]


REQUESTS = 30
HOLD_S = 0.3


def test_grace_periods_fit_dockers_stop_timeout() -> None:
    assert server.GRACE_S + server.CANCEL_S < 10
    assert Settings().stop_grace_s + worker.CANCEL_TIMEOUT_S + worker.FINAL_SETTLE_TIMEOUT_S < 10


def test_shutdown_drops_idle_and_slow_clients(
    access: Access, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(server, "GRACE_S", HOLD_S)
    with ExitStack() as stack:
        with running_site(access, Settings(receive_deadline_s=600)) as site:
            _silent, in_head, in_body, idle = clients = [stack.enter_context(site.client()) for _ in range(4)]
            raw = post(site.device.token.reveal(), site.device.envelope(1))
            in_head.send(raw[:30])
            in_body.send(raw[:-100])
            assert idle.ask(get("/healthz")).status == 200
        assert all(client.is_closed() for client in clients)
    assert stored(access, site.device).audits == []
    assert [record for record in caplog.records if record.exc_info] == []


def test_shutdown_commits_all_received_envelopes(access: Access, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postseal.ingest.commit.LOCKED_WAIT_S", 60.0)
    monkeypatch.setattr(server, "GRACE_S", 60.0)
    device = enrol(access)
    statuses: list[int] = []
    with as_owner(access) as locker:
        locker.execute("BEGIN")
        locker.execute("SELECT 1 FROM streams FOR UPDATE")
        with running_site(access, Settings(), device=device) as site:
            clients = [site.client() for _ in range(REQUESTS)]
            for sequence, client in enumerate(clients, 1):
                client.send(post(device.token.reveal(), device.envelope(sequence)))
            assert site.ask(get("/healthz")).status == 200
            unlock = threading.Timer(HOLD_S, locker.execute, ["COMMIT"])
            unlock.start()
        unlock.join()
        for client in clients:
            with client:
                statuses.append(client.answer().status)
                assert client.is_closed()
    assert statuses == [201] * REQUESTS
    assert stored(access, device).payloads == set(range(1, REQUESTS + 1))


def test_open_file_limit_is_raised_but_never_lowered() -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = server.files_needed(Settings())
    assert wanted == server.files_needed(Settings(worker=False)) + worker_files(Settings())
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, before[1]))
        allow_open_files(wanted)
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        assert soft == wanted or soft == hard < wanted
        allow_open_files(1)
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (soft, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.parametrize(("hard", "is_logged"), [(1024, True), (4096, False)])
def test_a_low_file_limit_is_logged(monkeypatch: pytest.MonkeyPatch, hard: int, is_logged: bool) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _resource: (hard, hard))
    with capture_logs() as logged:
        allow_open_files(4096)
    assert [(line["event"], line["limit"]) for line in logged] == [("file_limit_low", hard)] * is_logged


@pytest.mark.parametrize(("files", "alone", "beside_a_worker"), [(64, 1, 1), (1024, 785, 461), (8192, 4000, 4000)])
def test_connection_limit_leaves_descriptors_for_the_worker(files: int, alone: int, beside_a_worker: int) -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (files, before[1]))
        assert server._max_connections(Settings(worker=False)) == alone
        assert server._max_connections(Settings()) == beside_a_worker
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_connecting_times_out_if_the_database_stalls_after_the_login(
    access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pool's task waited without a limit, which added 15 seconds to a shutdown."""
    monkeypatch.setattr(session, "SET_UP", "SELECT pg_sleep(30)")
    monkeypatch.setattr(session, "SET_UP_TIMEOUT_S", 0.05)
    with pytest.raises(psycopg.OperationalError, match="accepted the login"):
        asyncio.run(session.Session.connect(access.owner, autocommit=True))


def test_worker_imports_no_ingest_http_or_metrics_code() -> None:
    program = "import sys, postseal.cli.serve, postseal.service.worker; print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert {"postseal.ingest", "postseal.http", "prometheus_client"}.isdisjoint(imported)
