"""Deliveries through a real NATS server."""

import asyncio
import json
import re
import signal
import socket
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import msgspec
import pytest
from nats.aio.client import Client
from nats.aio.msg import Msg
from structlog.testing import capture_logs

from brokers import Broker
from postseal import broker as connections
from postseal.delivery.push.http import PushRequest
from postseal.delivery.push.nats import configured_sender
from postseal.delivery.push.secrets import Scheme, for_receiver, make_secret
from postseal.errors import StartupError
from postseal.rules.delivery import Code
from postseal.settings import Settings
from until import WAIT_LIMIT_S, until, until_async

pytestmark = pytest.mark.anyio


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[Broker]:
    with closing(Broker(tmp_path)) as broker:
        broker.start()
        yield broker


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with await connections.connect(broker.url) as client:
        yield client


def push(tenant: str, url: str = "nats:orders", body: bytes = b"{}") -> PushRequest:
    return PushRequest(uuid4(), tenant, "apollo", "orders", url, body, [make_secret(Scheme.V1)], 1)


async def test_the_documented_check_accepts_an_old_message():
    page, example = (Path(__file__).parents[3] / "docs/nats.md").read_text(), dict[str, Any]()
    exec(re.findall("```python(.*?)```", page, re.DOTALL)[0], example)  # noqa: S102
    secrets = [make_secret(Scheme.V1) for _ in range(3)]
    request = await msgspec.structs.replace(push("a"), secrets=secrets[:2]).sign(time.time() - 86_400)
    is_authentic = partial(example["is_authentic"], request.signature)
    assert [is_authentic(request.body, for_receiver(each)) for each in secrets] == [True, True, False]
    assert not is_authentic(b"[]", for_receiver(secrets[0]))


async def test_tenant_reaches_only_its_own_stream(broker: Broker, client: Client):
    jetstream, streams = client.jetstream(), {"a": "a", "a~b": "a~b", "shared": "c"}
    for name, token in streams.items():
        await jetstream.add_stream(name=f"POSTSEAL_DELIVERIES_{name}", subjects=[f"postseal.deliveries.{token}.>"])
    async with configured_sender(Settings(nats_deliveries_url=broker.url), 1) as sender:
        first = push("a")
        for request in (first, first, msgspec.structs.replace(first, tenant="a.b")):
            assert (await sender.send(request)).delivered
        for tenant in ("c", "without-stream"):
            assert (await sender.send(push(tenant))).code is Code.STATUS_5XX
        assert (await sender.send(push("a", "nats:x 0\r\n\r\nPUB y"))).code is Code.ADDRESS_REFUSED
        assert (await sender.send(push("a", body=bytes(client.max_payload)))).status == 413
    assert [(await jetstream.stream_info(f"POSTSEAL_DELIVERIES_{name}")).state.messages for name in streams] == [
        1,
        1,
        0,
    ]


async def test_documented_accounts_keep_deliveries_out_of_the_reach_of_devices(broker: Broker, client: Client):
    """Regression: a device made the broker write errors and traces to another tenant's stream in the same account."""
    stream, subject = "POSTSEAL_DELIVERIES_acme", "postseal.deliveries.acme.apollo.orders"
    settings = Settings(nats_url=broker.url, nats_deliveries_url=broker.url.replace("service", "worker"))
    async with (
        await connections.connect(broker.url.replace("service", "acme-receiver")) as receiver,
        configured_sender(settings, 1) as sender,
    ):
        await receiver.jetstream().add_stream(name=stream, subjects=[subject])
        for target in (subject, f"$JS.API.STREAM.DELETE.{stream}"):  # A device can reach the subjects of this account.
            await client.publish(target, reply="ignored")
        await client.jetstream().account_info()  # The round trip follows both messages.
        assert (await sender.send(push("acme"))).delivered
        assert (await receiver.jetstream().stream_info(stream)).state.messages == 1


async def test_deliveries_never_use_the_login_for_events(broker: Broker, client: Client):
    """Regression: without `nats_deliveries_url`, deliveries went to the account that every device can reach."""
    await client.jetstream().add_stream(name="POSTSEAL_DELIVERIES_acme", subjects=["postseal.deliveries.acme.>"])
    async with configured_sender(Settings(nats_url=broker.url), 1) as sender:
        assert (await sender.send(push("acme"))).code is Code.ADDRESS_REFUSED


async def test_errors_name_the_faulty_setting(broker: Broker):
    with pytest.raises(StartupError, match="setting nats_deliveries_url"):
        configured_sender(Settings(nats_url=broker.url, nats_deliveries_url="http://host"), 1)
    with pytest.raises(StartupError, match="setting nats_url"):
        configured_sender(Settings(nats_url="http://host", nats_deliveries_url=broker.url), 1)
    async with configured_sender(Settings(nats_deliveries_url=broker.url.replace("secret", "wrong")), 1) as sender:
        assert "password in nats_deliveries_url" in str((await sender.send(push("acme"))).advice)


async def test_sender_reports_failures_that_a_smaller_batch_may_avoid(broker: Broker, client: Client):
    """Regression: a webhook repeated the same batch forever on a slow link, or for a small stream."""
    await client.subscribe("postseal.deliveries.silent.>")
    subjects = ["postseal.deliveries.a.>"]
    await client.jetstream().add_stream(name="POSTSEAL_DELIVERIES_a", subjects=subjects, max_bytes=9_999, discard="new")
    async with configured_sender(Settings(nats_deliveries_url=broker.url), 2) as sender:
        full = await sender.send(push("a", body=bytes(10_000)))
        assert (full.status, full.ours) == (507, False)
        assert (await sender.send(push("silent", body=bytes(client.max_payload)))).status == 413  # It connects.
        sender._timeout_s = 0.1
        failed = await sender.send(push("silent"))
        assert (failed.code, failed.ours) == (Code.SEND_TIMEOUT, True)
        assert "the tenant's stream exists" in str(failed.advice)


async def test_sender_logs_a_missing_stream_once_for_each_tenant(broker: Broker):
    async with configured_sender(Settings(nats_deliveries_url=broker.url), 2) as sender:
        with capture_logs() as logged:
            for tenant in "aab":
                await sender.send(push(tenant))
    assert [(line["event"], line["tenant"]) for line in logged] == [("attempt_failed", each) for each in "ab"]
    assert re.search("no stream POSTSEAL_DELIVERIES_a.*check nats_deliveries_url", logged[0]["advice"])


async def test_sender_names_both_size_limits(broker: Broker, client: Client):
    subjects = ["postseal.deliveries.a.>"]
    await client.jetstream().add_stream(name="POSTSEAL_DELIVERIES_a", subjects=subjects, max_msg_size=100)
    async with configured_sender(Settings(nats_deliveries_url=broker.url), 1) as sender:
        for size_bytes in (101, client.max_payload):
            failed = await sender.send(push("a", body=bytes(size_bytes)))
            assert failed.status == 413
            assert re.search("max_payload.*max_msg_size", str(failed.advice))


async def test_sender_notices_a_raised_size_limit(broker: Broker, client: Client, monkeypatch: pytest.MonkeyPatch):
    """The broker does not tell an open connection, so the pool must replace old ones."""
    monkeypatch.setattr("postseal.delivery.push.connections.MAX_AGE_S", 0)
    await client.jetstream().add_stream(name="POSTSEAL_DELIVERIES_a", subjects=["postseal.deliveries.a.>"])
    large = push("a", body=bytes(client.max_payload))
    async with configured_sender(Settings(nats_deliveries_url=broker.url), 1) as sender:
        assert (await sender.send(large)).status == 413
        broker.config.write_text(broker.config.read_text().replace("max_payload: 2MB", "max_payload: 3MB"))
        broker.process.send_signal(signal.SIGHUP)
        until(lambda: broker.read_info()["max_payload"] > client.max_payload)
        assert (await sender.send(large)).delivered


async def test_sender_names_a_sealed_stream(broker: Broker, client: Client):
    stream = {"name": "POSTSEAL_DELIVERIES_a", "subjects": ["postseal.deliveries.a.>"]}
    await client.jetstream().add_stream(**stream)
    await client.jetstream().update_stream(**stream, sealed=True)
    async with configured_sender(Settings(nats_deliveries_url=broker.url), 1) as sender:
        assert "is sealed" in str((await sender.send(push("a"))).advice)


async def test_a_connection_knows_the_size_limit_of_its_account(tmp_path: Path):
    """Regression: each larger delivery made the broker close the connection that the tenant's deliveries share."""
    with closing(Broker(tmp_path)) as broker:
        broker.config.write_text(broker.config.read_text().replace("jetstream: enabled", "limits: {max_payload: 4096}"))
        broker.start()
        async with await connections.connect(broker.url) as client:
            await client.flush(int(WAIT_LIMIT_S))
            assert client.max_payload == 4096
            async with configured_sender(Settings(nats_deliveries_url=broker.url), 1) as sender:
                await sender.send(push("a"))
                assert (await sender.send(push("a", body=bytes(4096)))).status == 413


async def test_sender_uses_nearly_all_of_the_brokers_size_limit(broker: Broker, client: Client):
    """A margin of 4 KiB for the headers refused every message if the limit was small."""
    await client.jetstream().add_stream(name="POSTSEAL_DELIVERIES_a", subjects=["postseal.deliveries.a.>"])
    async with configured_sender(Settings(nats_deliveries_url=broker.url), 1) as sender:
        results = [await sender.send(push("a", body=bytes(client.max_payload - less))) for less in range(0, 1000, 50)]
    assert results[-1].delivered
    assert all(each.delivered or each.status == 413 for each in results)


async def test_a_denied_subject_fails_at_once_and_alone(broker: Broker, client: Client):
    """Regression: the attempt waited for its timeout, and then blamed a silent broker."""
    broker.restrict('publish: {deny: "postseal.deliveries.a.apollo.denied"}')
    until(lambda: b"Violation" in broker.send_raw("service", b"PUB postseal.deliveries.a.apollo.denied 0\r\n\r\n"))
    for tenant in "ab":
        subjects = [f"postseal.deliveries.{tenant}.>"]
        await client.jetstream().add_stream(name=f"POSTSEAL_DELIVERIES_{tenant}", subjects=subjects)
    async with configured_sender(Settings(nats_deliveries_url=broker.url), 2) as sender:
        for _ in range(2):
            denied, *others = await asyncio.gather(*map(sender.send, [push("a", "nats:denied"), push("a"), push("b")]))
            assert (denied.code, denied.ours) == (Code.CONNECT_FAILED, True)
            assert "denies the permission to publish" in str(denied.advice)
            assert all(each.delivered for each in others)


@pytest.mark.parametrize("was_connected", [False, True])
async def test_sender_reports_a_denied_inbox_until_it_is_allowed(broker: Broker, client: Client, was_connected: bool):
    def is_denied() -> bool:
        return b"Violation" in broker.send_raw("service", b"SUB _INBOX.a 1\r\n")

    await client.jetstream().add_stream(name="POSTSEAL_DELIVERIES_a", subjects=["postseal.deliveries.a.>"])
    async with configured_sender(Settings(nats_deliveries_url=broker.url), 1) as sender:
        if was_connected:
            assert (await sender.send(push("a"))).delivered
        broker.restrict('subscribe: {deny: "_INBOX.>"}')
        await until_async(lambda: is_denied() and bool(client.last_error))
        if was_connected:
            await until_async(lambda: bool(sender._connections["a"]._client.last_error))
        for denied in await asyncio.gather(sender.send(push("a")), sender.send(push("a"))):
            assert (denied.code, denied.ours) == (Code.CONNECT_FAILED, True)
            assert "denies the permission to subscribe" in str(denied.advice)
        broker.restrict("")
        until(lambda: not is_denied())
        assert (await sender.send(push("a"))).delivered


async def test_sender_ignores_a_large_reply(broker: Broker, client: Client):
    """A receiver that may reply to a push would choose how much JSON the worker parses."""

    async def reply(message: Msg) -> None:
        await message.respond(json.dumps({"error": {"code": 500, "description": "x" * 100_000}}).encode())
        await message.respond(b'{"stream":"POSTSEAL_DELIVERIES_a","seq":1}')

    await client.subscribe("postseal.deliveries.a.>", cb=reply)
    await client.jetstream().account_info()  # The round trip confirms the subscription.
    async with configured_sender(Settings(nats_deliveries_url=broker.url), 1) as sender:
        assert (await sender.send(push("a"))).delivered


@pytest.mark.parametrize(("sequence", "is_delivered"), [(0, False), (7, True)])
async def test_sender_accepts_a_duplicate_only_with_its_sequence(
    broker: Broker, client: Client, sequence: int, is_delivered: bool
):
    """Regression: a 2.10 cluster acknowledged the retry of a message that its full stream had refused."""

    async def reply(message: Msg) -> None:
        await message.respond(b'{"stream":"POSTSEAL_DELIVERIES_a","seq":%d,"duplicate":true}' % sequence)

    await client.subscribe("postseal.deliveries.a.>", cb=reply)
    await client.jetstream().account_info()  # The round trip confirms the subscription.
    async with configured_sender(Settings(nats_deliveries_url=broker.url), 1) as sender:
        assert (await sender.send(push("a"))).delivered == is_delivered


async def test_sender_spends_no_attempt_on_a_broker_restart(broker: Broker, client: Client):
    await client.jetstream().add_stream(name="POSTSEAL_DELIVERIES_a", subjects=["postseal.deliveries.a.>"])
    async with configured_sender(Settings(nats_deliveries_url=broker.url), 1) as sender:
        assert (await sender.send(push("a"))).delivered
        broker.close()
        await until_async(lambda: sender._connections["a"]._client.is_closed)
        failed = await sender.send(push("a"))
        assert (failed.code, failed.ours) == (Code.CONNECT_FAILED, True)
        broker.start()
        assert (await sender.send(push("a"))).delivered


async def test_sender_spends_no_attempt_on_a_stream_without_a_leader(broker: Broker, client: Client):
    """During an election, the subject has no subscriber, or JetStream reports that it is unavailable."""

    async def refuse(message: Msg) -> None:
        await message.respond(b'{"error":{"code":503,"err_code":10008}}')

    await client.subscribe("postseal.deliveries.refusing.>", cb=refuse)
    await client.jetstream().account_info()  # The round trip confirms the subscription.
    async with configured_sender(Settings(nats_deliveries_url=broker.url), 1) as sender:
        for tenant in ("refusing", "absent"):
            failed = await sender.send(push(tenant))
            assert (failed.code, failed.ours) == (Code.STATUS_5XX, True)
            assert "JetStream is unavailable" in str(failed.advice)


async def test_a_list_of_servers_needs_only_one_that_works(broker: Broker, monkeypatch: pytest.MonkeyPatch):
    async def resolve(host: str) -> list[str]:
        if host == "unknown.test":
            raise socket.gaierror
        return await asyncio.Future() if host == "hanging.test" else [host]

    monkeypatch.setattr("postseal.names.resolve", resolve)
    monkeypatch.setattr(connections, "shuffle", lambda _: None)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hosts = ("unknown.test", "hanging.test", "user:with,comma@127.0.0.1:1", f"127.0.0.1:{silent.getsockname()[1]}")
        url = ",".join(f"nats://{host}" for host in hosts) + f", {broker.url}"
        connections.check_url(url)
        async with asyncio.timeout(WAIT_LIMIT_S), await connections.connect(url) as client:
            assert client.is_connected
