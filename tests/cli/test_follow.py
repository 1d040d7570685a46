"""`postseal feed tail --follow` through an outage of its database or its service."""

import asyncio
import json
import signal
import time

import pytest
from running import DEADLINE_S, on, started

from fleet import Device, enrol, issue
from own_server import own_server
from ports import free_port
from postseal.database.access import Access
from postseal.errors import Receipt
from postseal.service.compose import running_service
from postseal.settings import Settings

OUTAGE_S = 7.0
"""Long enough for a second failure: a connection is waited for for 5 s."""


def send(access: Access, device: Device, sequence: int) -> None:
    """Ingest one envelope."""

    async def receive() -> None:
        async with running_service(Settings(), access) as service:
            assert isinstance(await service.inbox.receive(device.inbound(device.envelope(sequence))), Receipt)

    asyncio.run(receive())


@pytest.mark.soak
def test_follow_reports_an_outage_once_and_resumes() -> None:
    with own_server() as server:
        device = enrol(server.access, "d1")
        send(server.access, device, 1)
        with started("feed", "tail", "acme", "apollo", "--follow", "--json", **on(server.access)) as (tail, out, err):
            assert json.loads(out.next())["sequence"] == 1
            server.stop()
            assert "the database cannot be used at the moment" in err.next()
            time.sleep(OUTAGE_S)
            server.start()
            send(server.access, device, 2)
            assert json.loads(out.next())["sequence"] == 2
            tail.send_signal(signal.SIGINT)
            assert tail.wait(DEADLINE_S) == 130
            assert (out.rest(), err.rest()) == ([], [])


def test_follow_by_url_resumes_after_a_restart_of_the_service(access: Access) -> None:
    device, port = enrol(access, "d1"), free_port()
    credential = issue(access, "acme", None, ["apollo"], "consumer").reveal()
    serve = ("serve", "--port", str(port), "--no-worker", "--no-sweep")
    follow = ("feed", "tail", "acme", "apollo", "--follow", "--json", "--url", f"http://127.0.0.1:{port}")
    send(access, device, 1)
    with started(*serve, **on(access)) as (service, announcements, _):
        announcements.next()
        with started(*follow, POSTSEAL_CREDENTIAL=credential) as (_, out, err):
            assert json.loads(out.next())["sequence"] == 1
            service.kill()
            service.wait(DEADLINE_S)
            assert "retrying" in err.next()
            send(access, device, 2)
            with started(*serve, **on(access)):
                assert json.loads(out.next())["sequence"] == 2
