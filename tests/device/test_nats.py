"""Events through a real NATS server, and the processes that use it."""

import asyncio
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import msgspec
import pytest
from nats.aio.client import Client, ServerVersion
from nats.aio.msg import Msg
from nats.errors import Error
from plane import Opened, Plane, running_plane, send
from structlog.testing import capture_logs

import fleet
from brokers import Broker
from ports import free_port
from postseal import broker as connections
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.delivery.destinations import NewDestination, create_destination, require_valid_url
from postseal.delivery.push.nats import configured_sender
from postseal.delivery.push.secrets import Verifier, load_deployment_key
from postseal.device import Device, Unreachable
from postseal.device.identity import read_identity
from postseal.device.network import http
from postseal.device.network import nats as device_nats
from postseal.device.network.connection import Connection, LoginRefused
from postseal.errors import AdminError, StartupError
from postseal.http import nats as inbound
from postseal.http.app import App
from postseal.http.responses import Response
from postseal.registry.operation import Operator
from postseal.service import compose
from postseal.service.worker import running_worker
from postseal.settings import Settings
from postseal.wire.envelope import BATCH_PATH, unwrap
from postseal.wire.nats import Exchange, Reply, ServiceKey, subject_of
from until import WAIT_LIMIT_S, until_async

pytestmark = pytest.mark.anyio

ACME = subject_of("acme")
DIES_AFTER_COMMIT = """
import os, signal
from postseal.cli import main
from postseal.http import nats
post = nats.NatsConsumer._post
async def post_and_die(*arguments):
    await post(*arguments)
    os.kill(os.getpid(), signal.SIGKILL)
nats.NatsConsumer._post = post_and_die
main()
"""


@pytest.fixture
def broker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Broker]:
    monkeypatch.setattr(inbound, "RETRY_S", 0.05)
    monkeypatch.setattr(inbound, "CHECK_EVERY_S", 0.2)
    with closing(Broker(tmp_path)) as broker:
        broker.start()
        yield broker


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with await connections.connect(broker.url) as client:
        yield client


@pytest.fixture
async def plane(access: Access, broker: Broker, tmp_path: Path) -> AsyncIterator[Plane]:
    with running_plane(access, tmp_path, nats_url=broker.url) as plane:
        await broker.drained()
        yield await asyncio.to_thread(plane.with_tenant)


@pytest.fixture
def device(home: Path, opened: Opened, broker: Broker) -> Device:
    return opened(home, nats=broker.device_url)


@pytest.fixture
def key(tmp_path: Path) -> ServiceKey:
    return ServiceKey(load_deployment_key(tmp_path / "deployment.key", make=True).nats_seed)


async def ask(client: Client, key: ServiceKey, credential: str, body: bytes) -> list[str]:
    """Publish a batch and return its outcomes and reasons."""
    exchange = Exchange.start(key.public)
    replies = await client.subscribe(exchange.reply_subject(ACME))
    await client.publish(ACME, exchange.encrypt_batch(f"Bearer {credential}".encode(), body))
    lines = exchange.decrypt_reply((await replies.next_msg(2 * WAIT_LIMIT_S)).data).body.splitlines()
    return [line.get("outcome") or line["reason"] for line in map(json.loads, lines)]


async def test_checks_run_in_the_order_of_http(plane: Plane, broker: Broker, client: Client, key: ServiceKey):
    ours, theirs = fleet.enrol(plane.access), fleet.enrol(plane.access, tenant="other")
    assert await ask(client, key, "wrong", bytes(2**20 + 1)) == ["body_too_large"]
    assert await ask(client, key, "wrong", b"{") == ["unauthenticated"]
    batch = b"\n".join([b"{", theirs.envelope(1), ours.envelope(1, seed=theirs.seed), ours.envelope(1)])
    verdicts = await ask(client, key, ours.token.reveal(), batch)
    assert verdicts == ["envelope_malformed", "route_mismatch", "key_unknown", "accepted"]
    assert await broker.drained() == 3


async def test_kill_between_commit_and_acknowledgement_gives_a_duplicate(
    access: Access, broker: Broker, client: Client, key: ServiceKey, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(inbound, "ACK_WAIT_S", 1.0)
    monkeypatch.setattr(inbound, "MAX_ATTEMPTS", 1000)
    await inbound.ensure_consumer(client)
    sensor = fleet.enrol(access)
    asking = asyncio.create_task(ask(client, key, sensor.token.reveal(), sensor.envelope(1)))
    settings = {"DATABASE_URL": access.owner, "ROLES_FILE": access.passfile, "DATA_DIR": tmp_path}
    environment = os.environ | {f"POSTSEAL_{name}": str(value) for name, value in settings.items()}
    command = [sys.executable, "-c", DIES_AFTER_COMMIT, "serve", "--port", "0", "--nats", broker.url]
    killed = await asyncio.to_thread(subprocess.run, command, env=environment, timeout=WAIT_LIMIT_S)
    assert killed.returncode == -signal.SIGKILL
    stored = await client.jetstream().get_msg(inbound.STREAM, 1)
    assert sensor.token.reveal().encode() not in stored.data
    with running_plane(access, tmp_path, nats_url=broker.url) as plane:
        assert await asking == ["duplicate"]
        assert await broker.drained() == 1
        assert list(plane.retained(sensor.name)) == [1]


async def test_failed_commit_frees_its_place_in_the_queue(plane: Plane, client: Client, key: ServiceKey):
    sensor, acknowledgements = fleet.enrol(plane.access), await client.subscribe("$JS.ACK.>")
    with fleet.as_owner(plane.access) as owner:
        owner.execute("REVOKE INSERT ON payloads FROM postseal_ingest")
    assert await ask(client, key, sensor.token.reveal(), sensor.envelope(1)) == ["unavailable"]
    assert (await acknowledgements.next_msg(WAIT_LIMIT_S)).data == b"+TERM"


async def test_flood_of_one_tenant_does_not_delay_another(
    plane: Plane, client: Client, key: ServiceKey, monkeypatch: pytest.MonkeyPatch
):
    loud, quiet = fleet.enrol(plane.access), fleet.enrol(plane.access, tenant="other")
    for sensor in (loud, quiet):
        assert await ask(client, key, sensor.token.reveal(), sensor.envelope(1)) == ["accepted"]
    respond = App.respond

    async def stall_the_flood(app: App, request: Any) -> Any:
        if request.credential != quiet.token.reveal():
            await asyncio.Event().wait()
        return await respond(app, request)

    monkeypatch.setattr(App, "respond", stall_the_flood)
    for tenant, credential in ((loud.tenant, loud.token.reveal()), ("stranger", "forged")):
        message = Exchange.start(key.public).encrypt_batch(f"Bearer {credential}".encode(), b"flood")
        for _ in range(600):
            await client.publish(subject_of(tenant), message)
    assert await ask(client, key, quiet.token.reveal(), quiet.envelope(2)) == ["accepted"]
    assert await ask(client, key, loud.token.reveal(), loud.envelope(2)) == ["unavailable"]


async def test_flood_in_the_broker_leaves_room_for_another_tenant(client: Client, monkeypatch: pytest.MonkeyPatch):
    """A flood that was faster than the consumer filled the stream, and the broker dropped everyone's batches."""
    monkeypatch.setattr(inbound, "MAX_STREAM_BYTES", 2_000_000)
    await inbound.ensure_consumer(client)
    for tenant in ["loud"] * 2500 + ["quiet.example"]:
        await client.publish(subject_of(tenant), bytes(1000))
    async with asyncio.timeout(WAIT_LIMIT_S):
        while (await client.jetstream().stream_info(inbound.STREAM)).state.messages <= inbound.MAX_TENANT_MESSAGES:
            await asyncio.sleep(0.02)
    first_after_flood = await client.jetstream().get_msg(inbound.STREAM, inbound.MAX_TENANT_MESSAGES + 1)
    assert first_after_flood.subject == "postseal.envelopes.quiet~example"


async def test_invented_credentials_leave_room_for_a_new_one(
    plane: Plane, client: Client, key: ServiceKey, monkeypatch: pytest.MonkeyPatch
):
    sensor, stalled, respond = fleet.enrol(plane.access), list[None](), App.respond

    async def stall_the_flood(app: App, request: Any) -> Any:
        if request.credential != sensor.token.reveal():
            stalled.append(None)
            await asyncio.Event().wait()
        return await respond(app, request)

    monkeypatch.setattr(App, "respond", stall_the_flood)
    monkeypatch.setattr(inbound, "IN_FLIGHT_BYTES", 8 * inbound.MIN_BATCH_BYTES)
    for count in range(4):
        await client.publish(ACME, Exchange.start(key.public).encrypt_batch(b"Bearer %d" % count, b"flood"))
        await until_async(lambda count=count: len(stalled) > count)
    assert await ask(client, key, sensor.token.reveal(), sensor.envelope(1)) == ["accepted"]


async def test_only_a_few_batches_of_a_flood_run_at_once(
    plane: Plane, client: Client, key: ServiceKey, monkeypatch: pytest.MonkeyPatch
):
    loud, quiet = fleet.enrol(plane.access), fleet.enrol(plane.access, tenant="other")
    assert await ask(client, key, loud.token.reveal(), loud.envelope(1)) == ["accepted"]
    respond, started = App.respond, list[None]()

    async def count_the_flood(app: App, request: Any) -> Any:
        if request.credential == loud.token.reveal():
            started.append(None)
            await asyncio.Event().wait()
        return await respond(app, request)

    monkeypatch.setattr(App, "respond", count_the_flood)
    message = Exchange.start(key.public).encrypt_batch(f"Bearer {loud.token.reveal()}".encode(), b"flood")
    for _ in range(100):
        await client.publish(ACME, message)
    assert await ask(client, key, quiet.token.reveal(), quiet.envelope(1)) == ["accepted"]
    assert len(started) == inbound.RUNNING_BATCHES


@pytest.mark.parametrize(("status", "lines"), [(503, [503]), (200, [503, 503]), (200, [201, 503])])
async def test_a_wait_for_the_share_blames_the_tenant_only_if_the_database_works(
    monkeypatch: pytest.MonkeyPatch, key: ServiceKey, status: int, lines: list[int]
):
    monkeypatch.setattr(inbound, "POOL_WAIT_S", 0.01)
    monkeypatch.setattr(inbound, "RUNNING_BATCHES", 1)
    response = Response(status, (), b"\n".join(b'{"status":%d}' % line for line in lines))
    app = Mock(respond=AsyncMock(return_value=response))
    consumer = inbound.NatsConsumer(app, Mock(recall_tenant=str), "", key)
    async with consumer._running.permit("acme"):
        batches = (consumer._respond_within_share(Mock(credential=tenant), 1) for tenant in ("acme", "globex"))
        assert await asyncio.gather(*batches) == [app.refuse.return_value, response]
    assert app.refuse.call_args.args[1].is_excess == (201 in lines)


async def test_a_flood_waits_for_the_consumer_to_catch_up(
    access: Access, broker: Broker, client: Client, key: ServiceKey, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    loud, waits = fleet.enrol(access), list[None]()

    async def count_wait(_event: asyncio.Event, _timeout_s: float) -> None:
        waits.append(None)

    monkeypatch.setattr(inbound, "wait_until_set", count_wait)
    monkeypatch.setattr(inbound, "RUNNING_BATCHES", 1)
    await inbound.ensure_consumer(client)
    message = Exchange.start(key.public).encrypt_batch(f"Bearer {loud.token.reveal()}".encode(), b"flood")
    for _ in range(20):
        await client.publish(ACME, message)
    await client.flush()
    with running_plane(access, tmp_path, nats_url=broker.url):
        await until_async(lambda: bool(waits))


async def test_documented_limits_confine_a_tenant_to_its_own_verdicts(plane: Plane, broker: Broker, key: ServiceKey):
    """Thousands of subscriptions to everyone's verdicts stalled the consumer's connection."""
    for subject in (b"postseal.verdicts.>", b"postseal.verdicts.other.*", b"_INBOX.>"):
        assert b"Permissions Violation" in broker.send_raw("acme", b"SUB %b 1\r\n" % subject)
    subscriptions = b"".join(b"SUB postseal.verdicts.acme.* %d\r\n" % number for number in range(10))
    assert b"maximum subscriptions exceeded" in broker.send_raw("acme", subscriptions)
    async with AsyncExitStack() as stack:
        url = broker.url.replace("service", "acme")
        acme = await stack.enter_async_context(await connections.connect(url))
        for credential in ("wrong", fleet.enrol(plane.access, tenant="other").token.reveal()):
            assert await ask(acme, key, credential, b"{") in (["unauthenticated"], ["envelope_malformed"])
        for _ in range(40):
            with suppress(Error, OSError):
                await stack.enter_async_context(await connections.connect(url))
        assert b"maximum account active connections" in broker.send_raw("acme", b"")
        assert broker.send_raw("device", b"") == b"PONG\r\n"


async def test_only_the_status_of_a_header_is_parsed(broker: Broker, client: Client):
    """Thousands of header lines stalled the event loop, and a reply subject that is not UTF-8 stopped the reader."""
    messages, header = await client.subscribe("inbox"), b"NATS/1.0 100 x\r\n" + b"a: b\r\n" * 10_000 + b"\r\n"
    await client.jetstream().account_info()  # The round trip confirms the subscription.
    for reply in (b"", b"\xff"):
        broker.send_raw("service", b"HPUB inbox %b %d %d\r\n%b\r\n" % (reply, len(header), len(header), header))
        assert (await messages.next_msg(WAIT_LIMIT_S)).headers == {"Status": "100"}


@pytest.mark.parametrize("size_bytes", [12, 10_000])
@pytest.mark.parametrize("has_header", [False, True])
async def test_control_characters_in_a_subject_do_not_stop_the_reader(
    broker: Broker, client: Client, has_header: bool, size_bytes: int
):
    """The library split a subject at a vertical tab, and then closed the connection or stopped reading."""
    messages, data = await client.subscribe("in.*"), b"NATS/1.0\r\n\r\n".ljust(size_bytes)
    await client.jetstream().account_info()  # The round trip confirms the subscription.
    verb, sizes = (b"HPUB", b"12 %d" % size_bytes) if has_header else (b"PUB", b"%d" % size_bytes)
    for name in (b"a\vb", b"a\fb", b"a\rb", b"a\v", b"\f1\f2", b"a\x01", b"a\x7f", b"\v" * 1000):
        broker.send_raw("service", b"%b in.%b re.%b %b\r\n%b\r\n" % (verb, name, name, sizes, data))
        message = await messages.next_msg(WAIT_LIMIT_S)
        assert (message.subject, message.reply) == ("", "")


async def test_stream_keeps_no_message_ids_and_no_oversized_messages(client: Client):
    """The broker kept every `Nats-Msg-Id` in memory for two minutes, outside the stream's limits."""
    await inbound.ensure_consumer(client)
    config = (await client.jetstream().stream_info(inbound.STREAM)).config
    assert (config.duplicate_window, config.max_msg_size) == (0.1, inbound.MAX_MESSAGE_BYTES)
    await client.jetstream().update_stream(config, duplicate_window=120)
    with capture_logs() as logged:
        await inbound.ensure_consumer(client)
    assert [line["settings"] for line in logged if line["event"] == "nats_stream_reset"] == [["duplicate_window"]]
    assert (await client.jetstream().stream_info(inbound.STREAM)).config.duplicate_window == 0.1


async def test_a_silent_stream_and_a_paused_consumer_are_named(client: Client):
    """The broker of the tests is one node and cannot pause, so its responses are replaced."""
    await inbound.ensure_consumer(client)
    expected = connections.StreamUnusable
    for request, response, advice in (
        ("stream_info", AsyncMock(side_effect=TimeoutError), "the stream's node"),
        ("consumer_info", AsyncMock(return_value=Mock(paused=True)), "nats consumer resume"),
    ):
        with patch.object(type(client.jetstream()), request, response), pytest.raises(expected) as raised:
            await inbound.ensure_consumer(client)
        assert advice in connections.describe(raised.value)


async def test_a_changed_stream_is_reset_under_steady_traffic(
    plane: Plane, client: Client, monkeypatch: pytest.MonkeyPatch
):
    """The service checked only after an incomplete pull, so an attacker could prevent the check by publishing."""
    monkeypatch.setattr(inbound.NatsConsumer, "_start_handlers", lambda *_: asyncio.sleep(0.01))  # A full pull.
    jetstream = client.jetstream()
    config = (await jetstream.stream_info(inbound.STREAM)).config
    for _ in range(2):  # The first check may follow a pull that began before this test.
        await jetstream.update_stream(config, no_ack=False)
        async with asyncio.timeout(WAIT_LIMIT_S):
            while not (await jetstream.stream_info(inbound.STREAM)).config.no_ack:
                await asyncio.sleep(0.02)


async def test_publisher_cannot_make_the_broker_purge_deliveries(broker: Broker, client: Client):
    """The broker would send its acknowledgement to any subject, and the JetStream API would take it for a request."""
    jetstream, purge = client.jetstream(), "$JS.API.STREAM.PURGE.POSTSEAL_DELIVERIES_acme"
    await jetstream.add_stream(name=inbound.STREAM, subjects=[inbound.SUBJECT])  # The service adds the rest.
    await inbound.ensure_consumer(client)
    requests, stored = await client.subscribe(purge), await client.subscribe("stored")
    await client.publish(inbound.PULL_SUBJECT, b"2", reply="stored")
    async with await connections.connect(broker.device_url) as attacker:
        for _ in range(2):
            await attacker.publish(ACME, b"x", reply=purge)
            await stored.next_msg(WAIT_LIMIT_S)
    assert requests.pending_msgs == 0


@pytest.mark.system
async def test_the_envelope_stream_returns_to_one_replica(tmp_path: Path):
    """A replicated stream acknowledges duplicates despite `no_ack`, to a subject that the publisher chooses."""
    ports = [free_port(), free_port()]
    async with AsyncExitStack() as stack:
        for port in ports:
            (folder := tmp_path / str(port)).mkdir()
            broker = stack.enter_context(closing(Broker(folder)))
            cluster = {"name": "c", "listen": f"127.0.0.1:{port}", "routes": [f"nats://127.0.0.1:{n}" for n in ports]}
            broker.config.write_text(f"server_name: n{port}\ncluster: {json.dumps(cluster)}{broker.config.read_text()}")
            broker.start()
        client = await stack.enter_async_context(await connections.connect(broker.url))
        jetstream = client.jetstream(timeout=1)
        async with asyncio.timeout(WAIT_LIMIT_S):
            while True:  # The cluster needs time for its elections.
                with suppress(Error):
                    await jetstream.add_stream(name=inbound.STREAM, subjects=[inbound.SUBJECT], num_replicas=2)
                    break
                await asyncio.sleep(0.1)
            while True:
                with suppress(Error):
                    await inbound.ensure_consumer(client)
                    config = (await jetstream.stream_info(inbound.STREAM)).config
                    break
                await asyncio.sleep(0.1)
    assert config.num_replicas == 1


async def test_verdicts_above_the_brokers_limit_are_replaced_by_a_short_refusal(
    plane: Plane, client: Client, key: ServiceKey, monkeypatch: pytest.MonkeyPatch
):
    """The service's connection keeps an old `max_payload` after a reload. The device waited 30 s for a reply."""
    sensor = fleet.enrol(plane.access)
    monkeypatch.setattr(Client, "max_payload", 2048)
    with capture_logs() as logged:
        assert await ask(client, key, sensor.token.reveal(), b"\n".join([b"{"] * 20)) == ["unavailable"]
    assert "max_payload" in str(logged)


async def test_a_reply_fits_the_brokers_limit_after_encryption(
    plane: Plane, client: Client, key: ServiceKey, monkeypatch: pytest.MonkeyPatch
):
    credential, batch = fleet.enrol(plane.access).token.reveal(), b"\n".join([b"{"] * 20)
    replies = await client.subscribe(">")
    assert len(await ask(client, key, credential, batch)) == 20
    messages = [await replies.next_msg() for _ in range(replies.pending_msgs)]
    monkeypatch.setattr(Client, "max_payload", max(len(message.data) for message in messages) - 1)
    assert await ask(client, key, credential, batch) == ["unavailable"]


@pytest.mark.parametrize("has_tenant", [True, False])
async def test_device_uses_http_if_its_broker_leads_to_another_cell(
    plane: Plane, shared_access: Access, broker: Broker, opened: Opened, tmp_path: Path, has_tenant: bool
):
    with running_plane(shared_access, tmp_path, nats_url="nats://127.0.0.1:1") as running:
        cell = await asyncio.to_thread(running.with_tenant)
        await asyncio.to_thread(cell.enrol, tmp_path / "moved", "sensor")
        if has_tenant:
            old = replace(plane, tenant=cell.tenant)
            [[credential]] = cell.query("SELECT c::text FROM credentials c WHERE tenant = %s")
            old.query("INSERT INTO tenants VALUES (%s)")
            old.query("INSERT INTO fences VALUES (%s, 'moved', gen_random_uuid(), 1)")
            with fleet.as_owner(old.access) as owner:
                owner.execute("INSERT INTO credentials SELECT (%s::credentials).*", [credential])
        device = opened(tmp_path / "moved", nats=broker.device_url)
        send(device, 1)
        assert device.sync(retry_for_s=0).acknowledged == 1
    assert await broker.drained() == 1


async def test_device_uses_http_if_a_thief_uses_up_its_permits_at_the_broker(
    access: Access, broker: Broker, client: Client, key: ServiceKey, opened: Opened, tmp_path: Path
):
    with running_plane(access, tmp_path, nats_url=broker.url, sync_burst=100, sync_permits_per_s=0.001) as running:
        await broker.drained()
        plane = await asyncio.to_thread(running.with_tenant)
        await asyncio.to_thread(plane.enrol, tmp_path / "robbed", "sensor")
        send(device := opened(tmp_path / "robbed", nats=broker.device_url), 1)
        assert device.sync(retry_for_s=0).acknowledged == 1
        device.receive(print)  # The claim proves the device's own address.
        credential = read_identity(device._store).credential
        for lines in (99, 1):
            verdicts = await ask(client, key, credential, b"{\n" * lines)
        assert verdicts == ["sync_rate_limited"]
        send(device, 2)
        assert device.sync(retry_for_s=0).acknowledged == 1


async def test_device_uses_http_if_the_server_behind_the_broker_cannot_commit(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    line = '{"type":"/problems/unavailable","reason":"unavailable","retryable":true}'
    reply = SimpleNamespace(status=200, headers={"Content-Type": "application/x-ndjson"}, body=line)
    monkeypatch.setattr(device_nats.NatsClient, "_publish", publish := AsyncMock(return_value=reply))
    for _ in range(2):  # Regression: each batch waited for that server again, and the status showed no reason.
        send(device, 1)
        assert (device.sync(retry_for_s=0).acknowledged, publish.call_count) == (1, 1)
    assert [each.code for each in device.status().conditions] == ["nats_failed"]


@pytest.mark.parametrize("has_key", [True, False])
async def test_batches_do_not_add_to_the_failed_logins_at_a_proxy(
    device: Device, monkeypatch: pytest.MonkeyPatch, *, has_key: bool
):
    """Regression: each reply through the broker ended the pause, and a refused request for the key was sent twice."""
    monkeypatch.setattr(http, "REFUSAL_PAUSE_S", 600.0)
    batches, other = device._workers.syncer._idle[0], device._workers.upkeep.http
    if has_key:
        send(device, 1)
        device.sync()
    logins = list[str]()

    def refuse(_self: Connection, url: str) -> None:
        logins.append(url)
        raise LoginRefused("status 407")

    monkeypatch.setattr(Connection, "open", refuse)
    for _ in range(10):
        with suppress(Unreachable):
            batches.send(BATCH_PATH, b"{", "application/x-ndjson")
        with pytest.raises(Unreachable, match="407"):
            other.get("/v1/keys")
    assert len(logins) == http.LOGINS_BEFORE_PAUSE


async def test_poison_is_dropped_and_chooses_no_subject(plane: Plane, broker: Broker, client: Client, key: ServiceKey):
    victim = await client.subscribe("victim")
    pulls = await client.subscribe(inbound.PULL_SUBJECT)
    inbox = (await pulls.next_msg(WAIT_LIMIT_S)).reply.encode()
    broker.send_raw("service", b"HPUB %b victim 16 16\r\nNATS/1.0 408\r\n\r\n\r\n" % inbox)
    for poison in (b"", b"short", bytes(100), key.public, key.public + bytes(100), bytes(1_500_000)):
        await client.publish(ACME, poison)
    for header in (b"x", b"NATS/1.0 \xff\xff\xff\r\n\r\n", b"NATS/1.0 408\r\n\r\n"):
        broker.send_raw("device", b"HPUB %b %d %d\r\n%b\r\n" % (ACME.encode(), len(header), len(header), header))
    batch = Exchange.start(key.public).encrypt_batch(b"Bearer wrong", b"{")
    too_long = b"x" * 4050  # The broker would close the connection for a reply subject of this length.
    for tenant in (b"\xff", b"a\vb", too_long):
        broker.send_raw("device", b"PUB postseal.envelopes.%b %d\r\n%b\r\n" % (tenant, len(batch), batch))
    sensor = fleet.enrol(plane.access)
    assert await ask(client, key, sensor.token.reveal(), sensor.envelope(1)) == ["accepted"]
    assert await broker.drained() == 12  # The broker refuses the largest message.
    assert victim.pending_msgs == 0


@pytest.mark.parametrize("keeps_disk", [True, False])
async def test_device_uses_http_while_the_broker_restarts(
    plane: Plane, broker: Broker, device: Device, monkeypatch: pytest.MonkeyPatch, keeps_disk: bool
):
    monkeypatch.setattr(device_nats, "FALLBACK_S", 0)
    broker.close()
    send(device, 1)
    assert device.sync().acknowledged == 1
    if not keeps_disk:
        shutil.rmtree(broker.store)
    broker.start()
    await broker.drained()
    send(device, 2, 3)
    assert device.sync().acknowledged == 2
    assert device._workers.syncer._idle[-1]._service_key  # A change to HTTP would have discarded the key.
    assert await broker.drained() == 1
    assert plane.numbers("sensor") == [1, 2, 3]


@pytest.mark.parametrize("nats_url", [None, "nats://127.0.0.1:1"])
def test_service_without_a_broker_takes_events_over_http(
    access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, nats_url: str
):
    monkeypatch.setenv("POSTSEAL_DEVICE_NATS", "nats://device:secret@127.0.0.1:1")
    with running_plane(access, tmp_path, nats_url=nats_url) as plane:
        plane.with_tenant().enrol(tmp_path / "home", "sensor")
        with Device(tmp_path / "home") as device:
            for number in (1, 2):
                send(device, number)
                assert device.sync().acknowledged == 1
    assert caplog.text.count("NATS failed") == 1
    assert "secret" not in caplog.text


async def test_the_status_shows_a_failure_until_nats_works_or_is_not_configured(
    home: Path, opened: Opened, device: Device, broker: Broker, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(device_nats, "FALLBACK_S", 0)
    refused, plain = opened(home, nats=broker.device_url.replace("secret", "c4nary")), opened(home)
    for working in (device, plain):
        send(refused, 1)
        assert refused.sync().acknowledged == 1
        plain.sync()  # The process that reported the failure still runs.
        [condition] = Device.inspect(home).conditions
        assert (condition.code, "refuses the login" in condition.text) == ("nats_failed", True)
        assert "c4nary" not in repr(condition)
        send(working, 2)
        with monkeypatch.context() as patch:
            patch.setattr("postseal.device.workers.is_running", lambda _: False)
            working.sync()
        assert Device.inspect(home).conditions == []


async def test_a_batch_above_the_brokers_limit_ends_an_earlier_failure(
    home: Path, opened: Opened, device: Device, broker: Broker, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the status still said that the broker refuses the login."""
    send(refused := opened(home, nats=broker.device_url.replace("secret", "wrong")), 1)
    refused.sync()
    [condition] = Device.inspect(home).conditions
    assert re.search(r"again after \d{4}-.*Z", condition.advice)
    monkeypatch.setattr(Client, "max_payload", 100)
    send(device, 2)
    assert device.sync().acknowledged == 1
    assert (await broker.drained(), Device.inspect(home).conditions) == (0, [])


async def test_a_sync_prints_a_failure_of_nats_and_succeeds(home: Path, device: Device):
    send(device, 1)
    command = [Path(sys.executable).with_name("postseal"), "device", "sync", "--home", home]
    environment = os.environ | {"POSTSEAL_DEVICE_NATS": "nats://127.0.0.1:1"}
    ran = await asyncio.to_thread(subprocess.run, command, env=environment, capture_output=True, check=True)
    assert ran.stderr.count(b"NATS failed") == 1


async def test_the_fallback_grows_for_all_connections_until_nats_works(device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: a silent broker stalled the device for a third of the time."""
    syncer, periods_s = device._workers.syncer, list[float]()
    fallback = syncer._idle[0]._fallback
    with monkeypatch.context() as patch:
        patch.setattr(device_nats.NatsClient, "_publish", publish := AsyncMock(side_effect=TimeoutError))
        for _ in range(6):
            for _ in range(2):
                send(device, 1)
                device.sync()
                syncer._idle.append(syncer._connect())
            periods_s.append(fallback.period_s)
            fallback.until_s -= fallback.period_s
    assert (periods_s, publish.call_count) == ([60, 120, 240, 480, 900, 900], 6)
    send(device, 2)
    device.sync()
    assert fallback.period_s == 0


async def test_an_outage_of_http_is_no_failure_of_nats(device: Device, monkeypatch: pytest.MonkeyPatch):
    batches = device._workers.syncer._idle[0]
    monkeypatch.setattr(Connection, "open", Mock(side_effect=ConnectionRefusedError))
    with pytest.raises(Unreachable):
        batches.send(BATCH_PATH, b"{", "application/x-ndjson")
    assert (device.status().conditions, batches._fallback.period_s) == ([], 0)


async def test_broker_that_forges_verdicts_loses_no_event(
    plane: Plane, device: Device, client: Client, key: ServiceKey, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(device_nats, "REPLY_TIMEOUT_S", 0.5)
    monkeypatch.setattr(inbound, "ensure_consumer", AsyncMock())  # The service would repair the stream, and reply.
    send(device, 1)
    [event] = device.outbox.load([1])
    verdict = json.dumps({"outcome": "accepted", "eventIdentity": unwrap(event.envelope).identity.hex()})
    reply = Reply(200, {"content-type": "application/x-ndjson"}, verdict)
    of_other_batch = Exchange.accept(key, Exchange.start(key.public).batch_key).encrypt_reply(reply)

    async def forge(message: Msg) -> None:
        for forged in (b"", msgspec.json.encode(reply), of_other_batch, message.data[32:]):
            await client.publish(f"postseal.verdicts.{plane.tenant}.{message.data[:32].hex()}", forged)

    forger = await client.subscribe(subject_of(plane.tenant), cb=forge)
    config = (await client.jetstream().stream_info(inbound.STREAM)).config
    await client.jetstream().update_stream(replace(config, subjects=["nothing"]))
    await asyncio.to_thread(device.sync)
    assert (forger.delivered, plane.numbers("sensor")) == (1, [1])
    assert "the service did not reply" in device.status().conditions[0].text  # The broker itself did respond.


async def test_leaving_connected_ends_the_wait_for_a_verdict(
    device: Device, client: Client, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(device_nats, "REPLY_TIMEOUT_S", 3600)
    monkeypatch.setattr("postseal.device.background.SHUTDOWN_GRACE_S", 0)
    device._workers.syncer._idle[-1]._service_key = ServiceKey(bytes(32)).public  # The service cannot answer.
    device._workers.syncer._idle[-1]._subject = ACME
    published = await client.subscribe(ACME)
    await client.jetstream().account_info()  # The round trip confirms the subscription.
    send(device, 1)
    with device.connected():
        await published.next_msg(WAIT_LIMIT_S)
    assert device.outbox.streams()[0].pending == 1


async def test_a_short_job_does_not_wait_for_a_silent_broker(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    """Regression: each run ended before the device fell back to HTTP."""
    monkeypatch.setattr(connections, "CONNECT_TIMEOUT_S", 2 * WAIT_LIMIT_S)
    monkeypatch.setattr("postseal.device.background.SHUTDOWN_GRACE_S", WAIT_LIMIT_S)
    monkeypatch.setattr(device_nats, "STOPPING_TIMEOUT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        device = opened(home, nats=f"nats://127.0.0.1:{silent.getsockname()[1]}")
        with device.connected():
            send(device, 1)
    assert plane.numbers("sensor") == [1]


async def test_worker_publishes_a_signed_delivery(plane: Plane, broker: Broker, client: Client, tmp_path: Path):
    settings = Settings(nats_deliveries_url=broker.url, data_dir=str(tmp_path))
    stream, prefix = f"POSTSEAL_DELIVERIES_{plane.tenant}", f"postseal.deliveries.{plane.tenant}"
    await client.jetstream().add_stream(name=stream, subjects=[f"{prefix}.>"])
    orders = NewDestination("apollo", "orders", "push", "nats:orders")
    async with Database(plane.access.of(Part.ADMIN), prepare=False) as database:
        created = await create_destination(Operator(database, settings, "os:ada", plane.tenant), orders)
    [sent] = await asyncio.to_thread(plane.deliver, "orders")
    async with running_worker(settings, plane.access):
        await until_async(lambda: plane.states("orders") == ["delivered"])
    message = await client.jetstream().get_msg(stream, 1)
    assert (message.subject, message.headers["Nats-Msg-Id"]) == (f"{prefix}.apollo.orders", str(sent.delivery))
    Verifier([created.secrets[0].receiver]).verify(message.headers, message.data, time.time())


@pytest.mark.parametrize(("version", "warnings"), [("2.9.10", 1), ("2.10.25", 0), ("2.11.0-beta", 0), ("custom", 0)])
def test_consumer_warns_of_a_broker_that_a_publisher_can_crash(version: str, warnings: int):
    with capture_logs() as logged:
        inbound._warn_of_old_broker(Mock(connected_server_version=ServerVersion(version)))
    assert [line["event"] for line in logged] == ["nats_outdated"] * warnings


@pytest.mark.parametrize(
    ("action", "subject"),
    [
        ("subscribe", "_INBOX.>"),
        ("publish", "$JS.API.>"),
        ("publish", inbound.PULL_SUBJECT),
        ("publish", "postseal.verdicts.>"),
    ],
)
async def test_consumer_logs_a_denial_and_resumes(
    plane: Plane, broker: Broker, key: ServiceKey, action: str, subject: str
):
    """Regression: the log blamed a silent broker, or said nothing."""
    with capture_logs() as logged:
        async with await connections.connect(broker.device_url) as device:
            broker.restrict(f'{action}: {{deny: "{subject}"}}')
            async with asyncio.timeout(WAIT_LIMIT_S):
                while not any(f"denies the permission to {action}" in line.get("why", "") for line in logged):
                    await device.publish(ACME, Exchange.start(key.public).encrypt_batch(b"Bearer wrong", b"{"))
                    await asyncio.sleep(0.05)
            broker.restrict("")
            await until_async(lambda: [each for each in logged if "nats_" in each["event"]][-1].get("why") is None)
            assert await ask(device, key, "wrong", b"{") == ["unauthenticated"]


@pytest.mark.parametrize(("action", "subject"), [("publish", "envelopes.*"), ("subscribe", "verdicts.*.*")])
async def test_device_reports_a_denial_and_uses_http(
    home: Path, device: Device, broker: Broker, action: str, subject: str
):
    broker.close()
    broker.config.write_text(broker.config.read_text().replace(f'"postseal.{subject}"', '"other"'))
    broker.start()
    send(device, 1)
    assert device.sync().acknowledged == 1
    [condition] = Device.inspect(home).conditions
    assert f"denies the permission to {action}" in condition.text


def test_invalid_urls_are_refused(service: Plane, monkeypatch: pytest.MonkeyPatch):
    plane = service.with_tenant()
    for url in ("nats:", "nats:a.b", "nats:>", "nats:a\n", "nats://host/orders"):
        with pytest.raises(AdminError, match="nats:NAME"):
            plane.operate(create_destination, NewDestination("apollo", "orders", "push", url))
    monkeypatch.setitem(sys.modules, "nats", None)
    with pytest.raises(StartupError, match=r"pip install '\.\[nats\]'"):
        configured_sender(Settings(nats_url="nats://host"), 1)


def test_a_remote_operator_can_use_a_nats_url_only_if_the_service_has_a_broker():
    require_valid_url(Mock(settings=Settings(nats_deliveries_url="nats://host"), is_local=False), "nats:orders")
    with pytest.raises(AdminError, match="does not deliver through NATS"):
        require_valid_url(Mock(settings=Settings(nats_url="nats://host"), is_local=False), "nats:orders")


@pytest.mark.parametrize(("url", "advice"), [("nats://a:c4/nary@host", "nats://HOST"), ("nats://host", "pip install")])
def test_a_device_that_cannot_use_nats_sends_over_http(
    service: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, url: str, advice: str
):
    """Regression: the device could not even store an event."""
    service.with_tenant().enrol(home := tmp_path / "home", "sensor")
    if advice == "pip install":
        monkeypatch.setitem(sys.modules, "nats", None)
    with Device(home, nats=url) as device:
        send(device, 1)
        assert device.sync().acknowledged == 1
    [condition] = Device.inspect(home).conditions
    assert (condition.code, advice in condition.text, "nary" in repr(condition)) == ("nats_unusable", True, False)
    monkeypatch.undo()
    Device(home, nats="nats://host").close()
    assert Device.inspect(home).conditions == []


async def test_a_copy_of_the_service_cannot_acknowledge_an_event(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: a staging copy with the same NATS account took events, which production then lacked."""
    send(device, 1)
    [event] = device.outbox.load([1])
    identity = unwrap(event.envelope).identity.hex()
    verdict = {"outcome": "accepted", "eventIdentity": identity, "sequence": 1, "contiguousThrough": 1, "highest": 1}
    reply = Reply(200, {"content-type": "application/x-ndjson"}, json.dumps(verdict | {"status": 201}), "copy")
    monkeypatch.setattr(inbound.NatsConsumer, "_post", AsyncMock(return_value=reply))
    await asyncio.to_thread(device.sync)
    assert plane.numbers("sensor") == [1]
    assert "a copy of the service" in str(device.status().conditions)


async def test_processes_agree_on_the_instance_also_after_a_database_restart(
    access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(compose, "INSTANCE_EVERY_S", 0.01)
    async with Database(access.of(Part.DELIVERY), prepare=False, size=2) as database:
        start = partial(compose._nats_key, Settings(data_dir=str(tmp_path)), database)
        async with start() as first, start() as second:
            before = first.instance
            assert second.instance == before
            restarted = compose.READ_INSTANCE.replace("start_time()", "start_time() + '1 us'")
            monkeypatch.setattr(compose, "READ_INSTANCE", restarted)
            await until_async(lambda: first.instance == second.instance != before)
