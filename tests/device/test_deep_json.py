"""The clients refuse JSON from the network that would overflow the stack."""

import json
from unittest.mock import Mock

import pytest

from postseal.consumer import Event, Refused
from postseal.consumer.events import Verifier
from postseal.wire.envelope import wrap
from postseal.wire.nats import CONTEXT, Exchange, ServiceKey


def nested(levels: int) -> bytes:
    return b"[" * levels + b"]" * levels


def test_a_deep_payload_fails_verification():
    payload = b'{"data":{"a":%b}}' % nested(130_000)
    event = Event(1, "", "sensor", 1, "a", {}, "", "", 0, 0, json.loads(wrap(payload, "k" * 43, bytes(64))))
    with pytest.raises(Refused, match="signature_invalid"):
        Verifier(Mock(), "apollo").verify(event)


def test_a_deep_reply_over_nats_is_invalid():
    key = ServiceKey(bytes(32))
    device = Exchange.start(key.public)
    reply = Exchange.accept(key, device.batch_key).outgoing.encrypt(b'{"a":%b}' % nested(10**6), CONTEXT)
    with pytest.raises(ValueError, match="nested too deep"):
        device.decrypt_reply(reply)
