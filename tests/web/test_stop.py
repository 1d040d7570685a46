"""Connections during shutdown, and file descriptor limits."""

import resource
import threading

import pytest
from served import running_site
from wire import get, post

from fleet import as_owner, enrol, stored
from postseal.database.access import Access
from postseal.delivery import worker
from postseal.http import server
from postseal.process import allow_open_files
from postseal.service.worker import worker_files
from postseal.settings import Settings

REQUESTS = 30
HOLD_S = 0.3


def test_grace_periods_fit_dockers_stop_timeout() -> None:
    assert server.GRACE_S + server.CANCEL_S < 10
    assert Settings().stop_grace_s + worker.CANCEL_TIMEOUT_S + worker.FINAL_SETTLE_TIMEOUT_S < 10


def test_shutdown_closes_idle_connections(access: Access) -> None:
    device = enrol(access)
    credential = device.token.reveal()
    with running_site(access, Settings(), device=device) as site:
        idle, late, silent = site.client(), site.client(), site.client()
        for sequence, client in enumerate((idle, late), 1):
            assert client.ask(post(credential, device.envelope(sequence))).status == 201
    envelope = device.envelope(3)
    with idle, late, silent:
        assert idle.is_closed()
        assert silent.is_closed()
        late.send(post(credential, envelope))
        assert late.is_closed()
    with running_site(access, Settings(), device=device) as site:
        assert site.ask(post(credential, envelope)).document["outcome"] == "accepted"


@pytest.mark.parametrize("sent", [b"POST /v1/envelopes HTTP/1.1\r\nHo", None], ids=["head", "body"])
def test_shutdown_drops_slow_clients(
    access: Access, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, sent: bytes | None
) -> None:
    monkeypatch.setattr(server, "GRACE_S", HOLD_S)
    device = enrol(access)
    half = post(device.token.reveal(), device.envelope(1))[:-100]
    with running_site(access, Settings(receive_deadline_s=600), device=device) as site:
        client = site.client()
        client.send(sent or half)
        assert site.ask(get("/healthz")).status == 200
    with client:
        assert client.is_closed()
    assert stored(access, device).audits == []
    assert caplog.records == []


def test_shutdown_commits_all_received_envelopes(access: Access) -> None:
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
            threading.Timer(HOLD_S, locker.execute, ["COMMIT"]).start()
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


@pytest.mark.parametrize(("files", "alone", "beside_a_worker"), [(64, 1, 1), (1024, 896, 568), (8192, 4000, 4000)])
def test_connection_limit_leaves_descriptors_for_the_worker(files: int, alone: int, beside_a_worker: int) -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (files, before[1]))
        assert server._max_connections(Settings(worker=False)) == alone
        assert server._max_connections(Settings()) == beside_a_worker
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
