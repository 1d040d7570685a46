"""The echo receiver and its key set."""

import asyncio
import json
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from urllib.parse import urlsplit
from uuid import UUID, uuid4

import pytest
from receivers import PAIR, SHARED, close_after, receiving, response

from outgoing import sign
from postseal.delivery.push.secrets import PROBE, Verifier, for_receiver
from postseal.receiver import Echo, EnvelopeKeys, KeysUnreadable, Result, fetch_key_set, listen, parse_key_set
from postseal.registry.kind_schemas import load_kinds
from postseal.wire import ed25519
from postseal.wire.envelope import canonical_json, sign_payload, to_base64url, wrap
from until import WAIT_LIMIT_S

pytestmark = pytest.mark.anyio

SEED, OTHER_SEED = bytes(range(32)), bytes(range(1, 33))
KEY, OTHER_KEY = map(ed25519.public_key, (SEED, OTHER_SEED))
KEYID, OTHER_KEYID = map(ed25519.thumbprint, (KEY, OTHER_KEY))


def key_set(*keys: bytes) -> bytes:
    jwks = [{"kty": "OKP", "crv": "Ed25519", "kid": "ignored", "x": to_base64url(key)} for key in keys]
    return json.dumps({"keys": jwks}).encode()


def delivery(sequence: int = 1, *, seed: bytes = SEED, audience: str | None = "erp", **changed: Any) -> bytes:
    route = {"tenant": "acme", "project": "apollo", "producer": "controlplane"}
    payload = {
        "protocol": "controlplane/v1",
        "schemaVersion": 1,
        "route": route | ({} if audience is None else {"audience": audience}),
        "eventId": str(uuid4()),
        "idempotencyKey": f"delivery:{sequence}",
        "sequence": sequence,
        "issuedAtMs": 1767225600000,
        "data": {"kind": "heartbeat", "bootId": str(UUID(int=1)), "uptimeMs": 5, "queueDepth": 0},
    }
    sealed = sign_payload(canonical_json(payload | changed), seed)
    return wrap(sealed.payload, sealed.keyid, sealed.signature)


def make_echo(keys: EnvelopeKeys | None = None, audience: str | None = None, **options: Any) -> Echo:
    return Echo(Verifier([for_receiver(SHARED)]), keys or EnvelopeKeys(lambda: key_set(KEY)), audience, **options)


def post(receiver: Echo, body: bytes, delivery_id: int = 1) -> Result:
    return receiver.receive(sign([SHARED], UUID(int=delivery_id), body, time.time()), body)


def test_duplicates_and_conflicts_are_detected_per_audience():
    receiver, first = make_echo(), delivery(1)
    bodies = (first, first, delivery(2), delivery(1, audience="crm"))
    assert [post(receiver, body, n).event["duplicate"] for n, body in enumerate(bodies)] == [False, True, False, False]
    assert post(receiver, delivery(1, idempotencyKey="delivery:other")).why.startswith("sequence_conflict")
    assert post(receiver, first).event["duplicate"]


def test_a_delivery_that_a_restored_service_signs_again_is_a_duplicate():
    receiver, key = make_echo(), "delivery:1"
    other = {"kind": "heartbeat", "bootId": str(UUID(int=2)), "uptimeMs": 5, "queueDepth": 0}
    bodies = (delivery(1), delivery(900, idempotencyKey=key), delivery(901, idempotencyKey=key, data=other))
    assert [post(receiver, body).event["duplicate"] for body in bodies] == [False, True, False]


def test_memory_of_duplicates_is_bounded(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.receiver.MAX_TRACKED", 1)
    receiver, first = make_echo(), delivery(1)
    assert not any(post(receiver, body).event["duplicate"] for body in (first, delivery(2), first))


def test_request_with_a_bad_signature_is_refused_first():
    for body in (delivery(), PROBE):
        for headers in ({}, sign([PAIR], uuid4(), body, time.time()), sign([SHARED], uuid4(), body, 1)):
            result = make_echo(fail_first=1).receive(headers, body)
            assert (result.status, result.delivery, result.event) == (401, None, None)


def test_invalid_envelopes_are_refused():
    for body, reason in (
        (b"{}", "envelope_malformed"),
        (delivery(seed=OTHER_SEED), "key_unknown"),
        (delivery(seed=OTHER_SEED).replace(OTHER_KEYID.encode(), KEYID.encode()), "signature_invalid"),
        (delivery(audience=None), "payload_invalid"),
        (delivery(audience="crm"), "route_mismatch"),
        (delivery(schemaVersion=2), "schema_version_unsupported"),
        (delivery(data={"kind": "job", "id": 1}), "payload_invalid"),
    ):
        result = post(make_echo(audience="erp"), body)
        assert (result.status, result.why.partition(":")[0], result.event) == (400, reason, None)


def test_a_custom_kind_is_checked_only_if_its_schema_is_given(tmp_path: Path):
    (tmp_path / "acme.job.json").write_text(
        '{"type":"object","additionalProperties":false,"required":["kind","id"],"properties":'
        '{"kind":{"const":"acme.job"},"id":{"type":"integer","minimum":0,"maximum":9}}}'
    )
    bodies = [delivery(data={"kind": kind, "id": n}) for kind, n in (("acme.job", 1), ("acme.job", 10), ("acme.x", 1))]
    assert [post(make_echo(), body).status for body in bodies] == [204, 204, 204]
    assert [post(make_echo(kinds=load_kinds(tmp_path)), body).status for body in bodies] == [204, 400, 204]


def test_fail_first_counts_per_delivery_and_spares_destination_tests():
    receiver, body = make_echo(fail_first=2), delivery()
    assert post(receiver, PROBE) == Result(204, "a test of the destination", str(UUID(int=1)))
    assert [post(receiver, body, n).status for n in (1, 2) * 3] == [500, 500, 500, 500, 204, 204]


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", b"501"),
        (b"POST / HTTP/1.1\r\nContent-Length: 524289\r\n\r\n", b"413"),
        (b"POST / HTTP/1.1\r\nContent-Length: -1\r\n\r\n", b"411"),
        (b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n", b"411"),
        (b"POST / HTTP/1.1\r\nContent-Length: 10\r\n\r\nhalf", b""),
    ],
)
def test_requests_are_bounded(request_bytes: bytes, status: bytes, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.receiver.READ_TIMEOUT_S", 30 if status else 0.5)
    with (
        listen(make_echo(), "127.0.0.1", 0, Mock()) as url,
        socket.create_connection(("127.0.0.1", urlsplit(url).port), 30) as client,
    ):
        client.sendall(request_bytes)
        assert client.recv(1024)[9:12] == status


def test_unknown_key_causes_one_reload_per_interval():
    def read() -> bytes:
        time.sleep(0.05)  # Lets the other threads arrive during the reload.
        return versions.pop(0)

    versions = [key_set(KEY), key_set(KEY, OTHER_KEY)]
    keys = EnvelopeKeys(read, clock := Mock(return_value=0))
    assert (keys.find(KEYID), keys.find(OTHER_KEYID)) == (KEY, None)
    clock.return_value = 5
    with ThreadPoolExecutor(5) as threads:
        assert list(threads.map(keys.find, [OTHER_KEYID] * 5)) == [OTHER_KEY] * 5


def test_a_known_key_does_not_wait_for_another_threads_reload():
    def read_slowly() -> bytes:
        assert thread.submit(keys.find, KEYID).result(WAIT_LIMIT_S) == KEY
        return key_set(KEY, OTHER_KEY)

    keys = EnvelopeKeys(read := Mock(return_value=key_set(KEY)), clock := Mock(return_value=0))
    with ThreadPoolExecutor(1) as thread:
        clock.return_value, read.side_effect = 5, read_slowly
        assert keys.find(OTHER_KEYID) == OTHER_KEY


def test_a_revoked_key_is_forgotten():
    keys = EnvelopeKeys(Mock(side_effect=[key_set(KEY), key_set(OTHER_KEY)]), clock := Mock(return_value=0))
    clock.return_value = 5
    assert keys.find(KEYID) is None


def test_failed_reload_asks_for_a_retry_and_keeps_known_keys():
    keys = EnvelopeKeys(Mock(side_effect=[key_set(KEY), KeysUnreadable("down")]), clock := Mock(return_value=0))
    clock.return_value = 5
    statuses = [post(make_echo(keys), delivery(seed=seed)).status for seed in (OTHER_SEED, OTHER_SEED, SEED)]
    assert statuses == [503, 503, 204]


def test_key_set_parsing():
    assert parse_key_set(key_set(KEY)) == {KEYID: KEY}
    assert parse_key_set(b'{"keys":[{"kty":"RSA","n":"AQAB"},{"kty":"OKP","crv":"X25519","x":"AA"}]}') == {}
    for raw in (b"", b"[]", b"{}", b"[" * 10_000, key_set(b"x"), key_set(KEY, bytes(32)), key_set() + b" " * 65_536):
        with pytest.raises(KeysUnreadable):
            parse_key_set(raw)


async def test_fetching_keys_follows_no_redirect_and_leaks_no_secret():
    failures = (response(302, "Location: /elsewhere"), response(401), close_after(b"hush"))
    async with receiving(response(200, body=key_set(KEY)), *failures) as server:
        arguments = (f"{server.url}?hush", "Bearer hush")
        assert await asyncio.to_thread(fetch_key_set, *arguments) == key_set(KEY)
        for _ in failures:
            with pytest.raises(KeysUnreadable, match=r"127\.0\.0\.1") as raised:
                await asyncio.to_thread(fetch_key_set, *arguments)
            assert "hush" not in str(raised.value)
    assert [request.headers["authorization"] for request in server.requests] == ["Bearer hush"] * 4
