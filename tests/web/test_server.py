"""Server startup, shutdown and readiness."""

import asyncio
import http.client
import threading
from collections.abc import Sequence

import psycopg
import pytest
import uvloop
from psycopg import sql
from served import Site, running_site
from wire import ENVELOPE, get, post

from fleet import Device, as_owner, enrol, issue
from postseal.database.access import Access
from postseal.database.transaction import Connection
from postseal.errors import StartupError
from postseal.http.server import address_of, bind, serve
from postseal.ingest import read
from postseal.ingest.read import read_contiguous
from postseal.rules.stream import StreamKey
from postseal.service.compose import running_service
from postseal.settings import Settings
from until import until, waits_for_lock

PATIENCE_S = 20.0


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


def test_serve_reports_ready_and_frees_the_port_on_stop(access: Access) -> None:

    async def run() -> None:
        stop, ready = asyncio.Event(), asyncio.Event()
        async with running_service(Settings(), access) as service:
            listener = bind("127.0.0.1", 0)
            port: int = listener.getsockname()[1]
            serving = asyncio.create_task(serve(service, listener, stop=stop, ready=ready.set))
            await ready.wait()
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(get("/healthz"))
            assert (await reader.readline()).startswith(b"HTTP/1.1 200")
            stop.set()
            await serving
            writer.close()
            bind("127.0.0.1", port).close()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(run())


def test_shutdown_completes_commits_and_long_polls(access: Access, monkeypatch: pytest.MonkeyPatch) -> None:
    device = enrol(access)
    consumer = issue(access, "acme", None, ["apollo"], "consumer").reveal()
    answers: list[tuple[int, bytes]] = []
    looked = threading.Event()

    async def look(connection: Connection, wanted: Sequence[StreamKey]) -> dict[int, int]:
        reached = await read_contiguous(connection, wanted)
        looked.set()
        return reached

    monkeypatch.setattr(read, "read_contiguous", look)

    def ask(site: Site, raw: bytes) -> None:
        answer = site.ask(raw)
        answers.append((answer.status, answer.body))

    with as_owner(access) as owner:
        with running_site(access, Settings(), device=device) as site:
            owner.execute("BEGIN")
            owner.execute("LOCK TABLE streams IN EXCLUSIVE MODE")
            requests = [
                post(device.token.reveal(), device.envelope(1)),
                get(f"/v1/projects/apollo/streams/{device.name}/envelopes?wait=30", consumer),
            ]
            threads = [threading.Thread(target=ask, args=(site, raw)) for raw in requests]
            for thread in threads:
                thread.start()
            until(lambda: waits_for_lock(access))
            assert looked.wait(PATIENCE_S)
            release = threading.Timer(0.3, owner.execute, ("COMMIT",))
            release.start()
        for thread in [*threads, release]:
            thread.join()
    assert sorted(status for status, _ in answers) == [200, 201]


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
        assert site.ask(post(device.token.reveal(), device.envelope(2))).status == 201


def test_locked_table_fails_readiness(site: Site) -> None:
    until(lambda: site.ask(get("/readyz")).status == 200)
    with as_owner(site.access) as owner, owner.transaction():
        owner.execute("LOCK TABLE postseal.credentials IN ACCESS EXCLUSIVE MODE")
        until(lambda: site.ask(get("/readyz")).status == 503)
    until(lambda: site.ask(get("/readyz")).status == 200)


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
    client = http.client.HTTPConnection("127.0.0.1", site.port, timeout=PATIENCE_S)
    bodies = [device.envelope(1), b"{}", iter([device.envelope(2)]), bytes(500_000)]
    statuses: list[int] = []
    for body in bodies:
        client.request("POST", "/v1/envelopes", body=body, headers=fields)
        with client.getresponse() as response:
            response.read()
            statuses.append(response.status)
    client.close()
    assert statuses == [201, 400, 201, 413]
