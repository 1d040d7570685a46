"""Limits on the size, memory and arrival time of request bodies."""

import gc
import hashlib
import select
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import pytest
from raw_http import ANSWER_S, ENVELOPE, NDJSON, Answer, Client, post, post_batch, request
from served import Site, running_site

from fleet import as_owner, enrol, issue
from postseal.database.access import Access
from postseal.http import server
from postseal.http.request import BodyBudget
from postseal.registry.authentication import LIMIT_SETS
from postseal.settings import Settings
from until import until

PENDING_BYTES = 1 << 20
HALF = b"x" * (PENDING_BYTES * 5 // 8)
"""There is room for one such body, and not for two."""


@pytest.fixture(scope="module")
def site(shared_access: Access) -> Iterator[Site]:
    """A server with a small body budget."""
    settings = Settings(receive_deadline_s=600, max_pending_body_bytes=PENDING_BYTES)
    with running_site(shared_access, settings) as site:
        yield site


def chunked(*parts: bytes) -> bytes:
    """A body in chunks, without its end."""
    return b"".join(b"%x\r\n%b\r\n" % (len(part), part) for part in parts)


def require_audited(site: Site, answer: Answer, reason: str, received: bytes) -> None:
    """Assert that the refusal has an audit event with the hash of the received bytes."""
    assert answer.reason == reason
    identity = hashlib.sha256(b"postseal-undecodable\0" + received).digest()
    assert site.audits(answer.document["correlationId"]) == [("refused", reason, None, identity, True)]


@contextmanager
def holding(site: Site, token: str) -> Iterator[Answer]:
    """Send two unfinished bodies. Yield the response to the refused one."""
    with site.client() as one, site.client() as other:
        for client in (one, other):
            client.send(post_batch(token, HALF, content_length=str(len(HALF) + 1)))
        refused = one if one in select.select([one, other], [], [], ANSWER_S)[0] else other
        yield refused.answer()
        (other if refused is one else one).ask(b"x")  # The response shows that the budget is free again.


def open_post(site: Site, **headers: str) -> bytes:
    """Return the head of an envelope request."""
    token = site.device.token.reveal()
    return request("POST", "/v1/envelopes", credential=token, **{"content_type": ENVELOPE, **headers})


def test_oversized_content_length_is_refused_before_the_body(site: Site) -> None:
    head = open_post(site, content_length="131073", expect="100-continue")
    with site.client() as client:
        answer = client.ask(head)
        assert (answer.status, answer.headers["connection"]) == (413, "close")
        require_audited(site, answer, "body_too_large", b"")


def test_413_reaches_a_client_that_sends_the_whole_body(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postseal.http.server.LINGER_S", 60.0)
    monkeypatch.setattr("postseal.http.server.DISCARD_PAUSE_S", 0.001)
    answer = site.ask(post(site.device.token.reveal(), bytes(8_000_000)))
    assert answer.status == 413


def test_chunked_body_is_refused_at_the_first_excess_byte(site: Site) -> None:
    with site.client() as client:
        client.send(open_post(site, transfer_encoding="chunked") + chunked(b"a" * 131072))
        client.send(chunked(b"b"))
        answer = client.answer()
        assert (answer.status, answer.headers["connection"]) == (413, "close")
        require_audited(site, answer, "body_too_large", b"a" * 131072)


def test_body_at_the_limit_is_read(site: Site) -> None:
    answer = site.ask(post(site.device.token.reveal(), b"x" * 131072))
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


def test_slow_body_gets_408_and_is_audited_unless_anonymous(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def forward(
        connection: server.HttpConnection, forward: Callable[..., None] = server.HttpConnection._forward
    ) -> None:
        forward(connection)
        connection._cancel_timer()  # It would close the connection if the handler needs 0.1 s to start.

    monkeypatch.setattr(server.HttpConnection, "_forward", forward)
    with running_site(site.access, Settings(receive_deadline_s=0.1), device=site.device) as impatient:
        for received in (b"", b"{"):
            answer = impatient.ask(open_post(site, content_length="1000") + received)
            assert (answer.status, answer.headers["connection"]) == (408, "close")
            require_audited(site, answer, "request_timeout", received)
        answer = impatient.ask(post(None, b"{}", content_length="1000"))
    assert (answer.reason, site.audits(answer.document["correlationId"])) == ("request_timeout", [])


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


def test_a_media_type_parameter_is_named_as_the_fault(site: Site) -> None:
    """Many HTTP libraries add `charset` by themselves, and the message asked for the type that the client had set."""
    answer = site.ask(post(site.device.token.reveal(), b"{}", content_type=f"{ENVELOPE}; charset=utf-8"))
    assert "Remove `charset`" in answer.document["detail"]


def test_media_type_is_case_insensitive(site: Site) -> None:
    device = enrol(site.access, "shouting")
    answer = site.ask(post(device.token.reveal(), device.envelope(1), content_type=ENVELOPE.upper()))
    assert answer.status == 201


def test_anonymous_clients_have_a_separate_budget(site: Site) -> None:
    known = enrol(site.access, "known")
    assert site.ask(post(known.token.reveal(), known.envelope(1))).status == 201
    with holding(site, "nobody") as answer:
        assert (answer.status, answer.reason, answer.headers["retry-after"]) == (503, "unavailable", "1")
        (line,) = site.ask(post_batch(known.token.reveal(), HALF)).lines
        assert line["reason"] == "body_too_large"
    assert site.ask(post_batch("nobody", HALF)).reason == "unauthenticated"


def test_unfinished_anonymous_bodies_do_not_block_enrolments(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postseal.http.request.BodyBudget.limits_of", lambda *_: {"exhausted": 0})
    assert site.ask(request("POST", "/v1/enrolments", b"{}", content_type="application/json")).status == 400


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
    """Requests that were refused by their head grew a process by 300 MB."""
    gc.disable()
    tracemalloc.start()
    try:
        for _ in range(30):
            assert site.ask(request("POST", "/v1/projects/apollo/deliveries", bytes(200_000))).status == 401
        for credential in (None, site.device.token.reveal()) * 4:
            assert b'"reason":' in site.ask(post_batch(credential, HALF)).body
        until(lambda: tracemalloc.get_traced_memory()[0] < 1_500_000)
    finally:
        tracemalloc.stop()
        gc.enable()


@pytest.mark.parametrize("is_chunked", [False, True])
def test_body_is_read_only_a_little_ahead_of_its_reservation(
    site: Site, monkeypatch: pytest.MonkeyPatch, is_chunked: bool
) -> None:
    """Each connection buffered hundreds of kilobytes outside the budget, so one credential could take gigabytes."""
    sizes, reserve = list[int](), BodyBudget.reserve

    def note_size(self: BodyBudget, limits: dict[str, int], size_bytes: int) -> bool:
        sizes.append(size_bytes)
        return reserve(self, limits, size_bytes)

    monkeypatch.setattr(BodyBudget, "reserve", note_size)
    monkeypatch.setattr(server, "READ_AHEAD_BYTES", 0)
    token, body = site.device.token.reveal(), bytes(400_000)
    raw = post_batch(token, body)
    if is_chunked:
        head = request(
            "POST", "/v1/envelopes/batch", credential=token, content_type=NDJSON, transfer_encoding="chunked"
        )
        raw = head + chunked(*[bytes(200)] * 2000, b"")
    assert site.ask(raw).status == 200
    assert sum(sizes) == len(body)
    assert all(size <= max(server.MIN_READ_AHEAD_BYTES, sum(sizes[:index])) for index, size in enumerate(sizes))


def test_json_body_counts_as_its_decoded_values(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Small bodies of nested arrays took 5 MB each while they waited for a connection."""
    operator = issue(site.access, site.device.tenant, None, ["apollo"], "operator").reveal()
    body = b'{"device":"a","kind":"a.b","data":{"a":[%b1]}}' % (b"[[[]]]," * 1000)
    path = "/v1/admin/projects/apollo/commands"
    nested = request("POST", path, body, credential=operator, content_type="application/json")
    assert site.ask(nested).status == 404
    with ExitStack() as stack:
        burst = [stack.enter_context(site.client()) for _ in range(12)]
        monkeypatch.setattr("postseal.http.request.ROOM_WAIT_S", ANSWER_S)
        for client in burst:
            client.send(nested)
        assert {client.answer().status for client in burst} == {404}
        monkeypatch.setattr("postseal.http.request.ROOM_WAIT_S", 0)
        clients = burst[:5]
        with as_owner(site.access) as owner, owner.transaction():
            owner.execute("LOCK projects")
            for client in clients:
                client.send(nested)
            [refused], _, _ = select.select(clients, [], [], ANSWER_S)
            assert "request bodies" in refused.answer().document["detail"]
        assert {client.answer().status for client in clients if client is not refused} == {404}


def test_exhausted_budget_gets_503_without_audit_event(site: Site) -> None:
    device = enrol(site.access, "crowded")
    with holding(site, device.token.reveal()) as answer:
        assert (answer.status, answer.reason, answer.headers["retry-after"]) == (503, "unavailable", "1")
        assert site.audits(answer.document["correlationId"]) == []


@pytest.mark.parametrize("stolen", ["stolen-own", "stolen-other"])
def test_unfinished_bodies_give_way_to_prompt_and_slow_ones(
    site: Site, monkeypatch: pytest.MonkeyPatch, stolen: str
) -> None:
    """Unfinished uploads with one stolen credential blocked its device. Two credentials blocked the tenant."""
    totals, reserve = list[int](), BodyBudget.reserve

    def note_total(self: BodyBudget, limits: dict[str, int], size_bytes: int) -> bool:
        is_reserved = reserve(self, limits, size_bytes)
        totals.append(self.used_bytes.get("all authenticated", 0))
        return is_reserved

    monkeypatch.setattr(BodyBudget, "reserve", note_total)
    victim = enrol(site.access, stolen)
    device = victim if stolen == "stolen-own" else enrol(site.access, "bystander")
    slow_post = post(device.token.reveal(), body := device.envelope(2))
    with site.client() as slow, ExitStack() as stack:
        slow.send(slow_post[: 100 - len(body)])
        until(lambda: totals[-1:] == [100])
        thieves = [stack.enter_context(Client(site.port, source="127.0.0.2")) for _ in range(2)]
        size = (PENDING_BYTES - 100) // 2
        for count, thief in enumerate(thieves, 1):
            thief.send(post_batch(victim.token.reveal(), bytes(size), content_length=str(size + 1)))
            until(lambda count=count: totals[-1] == 100 + count * size)
        assert site.ask(post(device.token.reveal(), device.envelope(1))).status == 201
        assert thieves[0].answer().reason == "unavailable"
        assert slow.ask(body[100:]).status == 201
        assert thieves[1].ask(b"x").status == 200


def test_each_peer_tenant_and_caller_is_limited_to_its_share(site: Site) -> None:
    """Eight batches of one device stopped its whole tenant. So did a stolen credential from two addresses."""
    budget = BodyBudget(64 << 20)
    greedy, modest = (enrol(site.access, name).inbound(b"").caller for name in ("greedy", "modest"))
    sender = replace(greedy, tenant="other", device=None)
    shares = [(replace(greedy, limit_set=number), "", 2 << 20) for number in range(LIMIT_SETS)]
    shares += [(modest, "", 2 << 20), (sender, "", 6 << 20), (None, "192.0.2.1", 8 << 20), (None, "192.0.2.2", 8 << 20)]
    for caller, peer, size in shares:
        assert budget.reserve(budget.limits_of(caller, peer), size)
        assert not budget.reserve(budget.limits_of(caller, peer), 1)
    for caller, peer, size in shares:
        budget.release(budget.limits_of(caller, peer), size)
    assert budget.used_bytes == {}
