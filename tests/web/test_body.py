"""Limits on the size, memory and arrival time of request bodies."""

import gc
import hashlib
import select
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from served import Site, running_site
from wire import ANSWER_S, ENVELOPE, NDJSON, Answer, Client, post, post_batch, request

from fleet import enrol
from postseal.database.access import Access
from postseal.http.request import BodyBudget
from postseal.settings import Settings
from until import until

DEADLINE_S = 0.5
PATIENT_DEADLINE_S = 3.0
"""For a body that is to hold its room meanwhile."""
PENDING_BYTES = 1 << 20
HALF = b"x" * (PENDING_BYTES * 5 // 8)
"""There is room for one such body, and not for two."""


@pytest.fixture(scope="module")
def site(shared_access: Access) -> Iterator[Site]:
    """A server with a short deadline and a small body budget."""
    settings = Settings(receive_deadline_s=DEADLINE_S, max_pending_body_bytes=PENDING_BYTES)
    with running_site(shared_access, settings) as site:
        yield site


@pytest.fixture(scope="module")
def patient(site: Site) -> Iterator[Site]:
    """A server with the same budget and a longer deadline."""
    settings = Settings(receive_deadline_s=PATIENT_DEADLINE_S, max_pending_body_bytes=PENDING_BYTES)
    with running_site(site.access, settings, device=site.device) as patient:
        yield patient


def chunked(*parts: bytes) -> bytes:
    """A body in chunks, without its end."""
    return b"".join(b"%x\r\n%b\r\n" % (len(part), part) for part in parts)


def require_audited(site: Site, answer: Answer, reason: str, received: bytes) -> None:
    """Assert that the refusal has an audit event with the hash of the received bytes."""
    assert answer.reason == reason
    identity = hashlib.sha256(b"postseal-undecodable\0" + received).digest()
    assert site.audits(answer.document["correlationId"]) == [("refused", reason, None, identity, True)]


@contextmanager
def holding(site: Site, token: str) -> Iterator[tuple[Answer, Client]]:
    """Send two unfinished bodies. Yield the response to the refused one and the client of the other."""
    with site.client() as one, site.client() as other:
        for client in (one, other):
            client.send(post_batch(token, HALF, content_length=str(len(HALF) + 1)))
        refused = one if one in select.select([one, other], [], [], ANSWER_S)[0] else other
        yield refused.answer(), other if refused is one else one


def open_post(site: Site, **headers: str) -> bytes:
    """Return the head of an envelope request."""
    token = site.device.token.reveal()
    return request("POST", "/v1/envelopes", credential=token, **{"content_type": ENVELOPE, **headers})


def test_oversized_content_length_is_refused_before_the_body(site: Site) -> None:
    head = open_post(site, content_length="8193", expect="100-continue")
    with site.client() as client:
        answer = client.ask(head)
        assert (answer.status, answer.headers["connection"]) == (413, "close")
        require_audited(site, answer, "body_too_large", b"")


def test_413_reaches_a_client_that_sends_the_whole_body(site: Site) -> None:
    answer = site.ask(post(site.device.token.reveal(), bytes(8_000_000)))
    assert answer.status == 413


def test_chunked_body_is_refused_at_the_first_excess_byte(site: Site) -> None:
    with site.client() as client:
        client.send(open_post(site, transfer_encoding="chunked") + chunked(b"a" * 8192))
        client.send(chunked(b"b"))
        answer = client.answer()
        assert (answer.status, answer.headers["connection"]) == (413, "close")
        require_audited(site, answer, "body_too_large", b"a" * 8192)


def test_chunked_envelope_is_accepted(site: Site) -> None:
    device = enrol(site.access, "chunked")
    body = device.envelope(1)
    head = request(
        "POST", "/v1/envelopes", credential=device.token.reveal(), content_type=ENVELOPE, transfer_encoding="chunked"
    )
    with site.client() as client:
        client.send(head)
        client.send(chunked(body[:100]))
        client.send(chunked(body[100:]) + b"0\r\n\r\n")
        assert client.answer().status == 201


def test_body_at_the_limit_is_read(site: Site) -> None:
    answer = site.ask(post(site.device.token.reveal(), b"x" * 8192))
    assert answer.reason == "envelope_malformed"


def test_bytes_after_content_length_are_not_part_of_the_body(site: Site) -> None:
    device = enrol(site.access, "lying")
    body = device.envelope(1)
    with site.client() as client:
        client.send(post(device.token.reveal(), body + b"extra", content_length=str(len(body))))
        assert client.answer().status == 201
        assert client.answer().reason == "request_invalid"
        assert client.is_closed()
    with site.client() as client:
        client.send(post(device.token.reveal(), body, content_length=str(len(body) - 1)))
        assert client.answer().reason == "envelope_malformed"


def test_truncated_body_is_not_committed(site: Site) -> None:
    device = enrol(site.access, "truncated")
    with site.client() as client:
        client.send(post(device.token.reveal(), device.envelope(1))[:-1])
        client.end()
        assert client.is_closed()
    assert site.ask(post(device.token.reveal(), device.envelope(1))).document["outcome"] == "accepted"


def test_slow_body_gets_408(site: Site) -> None:
    with site.client() as client:
        client.send(open_post(site, content_length="1000") + b"{")
        answer = client.answer()
        assert (answer.status, answer.headers["connection"]) == (408, "close")
        require_audited(site, answer, "request_timeout", b"{")
        assert client.is_closed()


def test_missing_body_gets_408(site: Site) -> None:
    with site.client() as client:
        client.send(open_post(site, content_length="1000"))
        require_audited(site, client.answer(), "request_timeout", b"")


def test_anonymous_slow_body_gets_408_without_audit_event(site: Site) -> None:
    with site.client() as client:
        client.send(post(None, b"{}", content_length="1000"))
        answer = client.answer()
        assert answer.reason == "request_timeout"
        assert site.audits(answer.document["correlationId"]) == []


@pytest.mark.parametrize(
    "headers",
    [
        {"content_type": "application/json"},
        {"content_type": ENVELOPE + "; charset=utf-8"},
        {"content_type": NDJSON},
        {"content_type": ENVELOPE + "\r\ncontent-type: " + ENVELOPE},
        {"content_type": ""},
        {"content_encoding": "gzip"},
        {"content_encoding": "identity"},
        {"content_length": "0\r\nx: y", "transfer_encoding": "gzip, chunked"},
    ],
)
def test_other_media_types_and_encodings_get_415(site: Site, headers: dict[str, str]) -> None:
    if "transfer_encoding" in headers:
        raw = open_post(site, transfer_encoding="gzip, chunked") + b"0\r\n\r\n"
    else:
        raw = post(site.device.token.reveal(), b"{}", **headers)
    answer = site.ask(raw)
    assert answer.status == 415
    require_audited(site, answer, "unsupported_media_type", b"")


def test_media_type_is_case_insensitive(site: Site) -> None:
    device = enrol(site.access, "shouting")
    answer = site.ask(post(device.token.reveal(), device.envelope(1), content_type=ENVELOPE.upper()))
    assert answer.status == 201


def test_anonymous_clients_have_a_separate_budget(patient: Site) -> None:
    known = enrol(patient.access, "known")
    assert patient.ask(post(known.token.reveal(), known.envelope(1))).status == 201
    with holding(patient, "nobody") as (answer, holder):
        assert (answer.status, answer.reason, answer.headers["retry-after"]) == (503, "unavailable", "1")
        (line,) = patient.ask(post_batch(known.token.reveal(), HALF)).lines
        assert line["reason"] == "body_too_large"
        assert holder.answer().reason == "request_timeout"
    assert patient.ask(post_batch("nobody", HALF)).reason == "unauthenticated"


def test_refused_body_releases_its_budget(site: Site) -> None:
    part = b"x" * (PENDING_BYTES - 1)
    for _ in range(3):
        with site.client() as client:
            client.send(post_batch("nobody", part, content_length=str(len(part) + 1)))
            client.end()
            assert client.is_closed()
    for _ in range(3):
        assert site.ask(post_batch("nobody", part)).reason == "unauthenticated"


def test_refused_body_is_freed_without_garbage_collection(site: Site) -> None:
    gc.collect()
    gc.disable()
    tracemalloc.start()
    try:
        for credential in (None, site.device.token.reveal()):
            before_bytes, _ = tracemalloc.get_traced_memory()
            for _ in range(4):
                assert b'"reason":' in site.ask(post_batch(credential, HALF)).body
            after_bytes, _ = tracemalloc.get_traced_memory()
            assert after_bytes - before_bytes < len(HALF)
    finally:
        tracemalloc.stop()
        gc.enable()


def test_unread_body_is_freed_without_garbage_collection(site: Site) -> None:
    """Requests that were refused by their head grew a process by 300 MB."""
    gc.disable()
    tracemalloc.start()
    try:
        for _ in range(30):
            assert site.ask(request("POST", "/v1/projects/apollo/deliveries", bytes(200_000))).status == 401
        until(lambda: tracemalloc.get_traced_memory()[0] < 1_500_000, within_s=10)
    finally:
        tracemalloc.stop()
        gc.enable()


def test_exhausted_budget_gets_503_without_audit_event(patient: Site) -> None:
    device = enrol(patient.access, "crowded")
    with holding(patient, device.token.reveal()) as (answer, _):
        assert (answer.status, answer.reason, answer.headers["retry-after"]) == (503, "unavailable", "1")
        assert patient.audits(answer.document["correlationId"]) == []


def test_each_peer_tenant_and_caller_is_limited_to_its_share(site: Site) -> None:
    """Eight unfinished batches of one device stopped its whole tenant."""
    budget = BodyBudget(64 << 20)
    greedy, modest = (enrol(site.access, name).inbound(b"").caller for name in ("greedy", "modest"))
    shares = [(greedy, "", 6 << 20), (modest, "", 2 << 20), (None, "192.0.2.1", 8 << 20), (None, "192.0.2.2", 8 << 20)]
    for caller, peer, size in shares:
        assert budget.reserve(budget.limits_of(caller, peer), size)
        assert not budget.reserve(budget.limits_of(caller, peer), 1)
    for caller, peer, size in shares:
        budget.release(budget.limits_of(caller, peer), size)
    assert budget.used_bytes == {}
