"""Connection limits: malformed, ambiguous and oversized requests, slow clients and unread responses."""

import asyncio
import threading
import time
import zlib
from contextlib import AbstractContextManager, ExitStack, suppress
from operator import length_hint
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from raw_http import ANSWER_S, ENVELOPE, Client, get, post, request
from served import Site, running_site

from fleet import as_owner, enrol
from postseal.http import responses, server
from postseal.http.request import _QUERY_NONCE
from postseal.http.server import MAX_HEAD_BYTES, MAX_HEADERS
from postseal.ingest.receive import Inbox
from postseal.registry.authentication import TokenVerifier
from postseal.settings import Settings
from until import until

DEADLINE_S = 0.1


def require_refused(client: Client, raw: bytes, status: int) -> None:
    """Assert that `raw` gets a problem response and that the connection closes."""
    client.send(raw)
    answer = client.answer()
    assert (answer.status, answer.reason) == (status, "request_invalid")
    assert answer.document["status"] == status
    assert answer.headers["connection"] == "close"
    assert client.is_closed()


def test_slow_head_times_out(site: Site) -> None:
    """The deadline also covers leading empty lines and later requests."""
    with running_site(site.access, Settings(receive_deadline_s=DEADLINE_S), device=site.device) as impatient:
        for earlier, raw in ((0, b"GET /healthz HTTP/1.1\r\nx: "), (0, b"\r\n"), (2, b"G")):
            with impatient.client() as client:
                assert [client.ask(get("/healthz")).status for _ in range(earlier)] == [200] * earlier
                began_s = time.monotonic()
                client.send(raw)
                assert client.is_closed()
                assert time.monotonic() - began_s >= DEADLINE_S / 2


def test_deadline_applies_until_a_handler_starts(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """A head that never reached a handler left its connection open forever."""
    with running_site(site.access, Settings(receive_deadline_s=DEADLINE_S), device=site.device) as impatient:
        monkeypatch.setattr("postseal.http.server.AutoHTTPProtocol.data_received", lambda *_: None)
        with impatient.client() as client:
            client.send(request("GET", "/healthz", content_length="10"))
            assert client.is_closed()


def test_response_before_end_of_body_closes_connection(site: Site) -> None:
    with site.client() as client:
        answer = client.ask(request("GET", "/healthz", content_length="10"))
        assert (answer.status, answer.headers["connection"]) == (200, "close")
        assert client.is_closed()


def test_idle_connection_is_closed(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "IDLE_S", 0.1)
    with site.client() as client:
        assert client.is_closed()


def test_excess_connection_gets_503_without_reset(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    sent, from_refusal = threading.Event(), responses.from_refusal

    def once_sent(*args: Any, **changes: Any) -> responses.Response:
        assert sent.wait(ANSWER_S)
        return from_refusal(*args, **changes)

    monkeypatch.setattr(responses, "from_refusal", once_sent)
    monkeypatch.setattr(server, "EVICTABLE_S", 600.0)
    keys = get("/v1/keys", site.device.token.reveal())
    with running_site_of(site, 2, monkeypatch) as small, small.client() as first, small.client() as second:
        assert (first.ask(keys).status, second.ask(keys).status) == (200, 200)
        with small.client() as third:
            third.send(get("/healthz"))
            sent.set()
            answer = third.answer()
            assert (answer.status, answer.reason, answer.headers["retry-after"]) == (503, "unavailable", "1")
            assert third.is_ended()
        assert first.ask(get("/healthz")).status == 200


def test_one_peer_cannot_keep_all_connections(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "EVICTABLE_S", 600.0)
    with running_site_of(site, 4, monkeypatch) as small, ExitStack() as stack:
        greedy = [stack.enter_context(Client(small.port, source="127.0.0.2")) for _ in range(4)]
        assert [client.ask(get("/v1/keys", site.device.token.reveal())).status for client in greedy] == [200] * 4
        assert small.ask(get("/healthz")).status == 200
        assert greedy[-1].is_closed()


def test_one_tenant_cannot_keep_all_connections(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server evicts a tenant's connections only while the tenant has over twice as many as the new clients."""
    monkeypatch.setattr(server, "SHARES", 2)
    monkeypatch.setattr(server, "EVICTABLE_S", 600.0)
    with running_site_of(site, 4, monkeypatch) as small, ExitStack() as stack:
        greedy = [stack.enter_context(Client(small.port, source=f"127.0.0.{host}")) for host in range(2, 6)]
        assert [client.ask(get("/v1/keys", site.device.token.reveal())).status for client in greedy] == [200] * 4
        assert stack.enter_context(small.client()).ask(get("/healthz")).status == 200
        assert greedy[-1].is_closed()
        assert small.ask(get("/healthz")).status == 503


def test_a_large_tenant_cannot_displace_a_small_one_at_a_single_address(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "EVICTABLE_S", 600.0)
    rival = enrol(site.access, tenant="widespread")
    own, spread = (get("/v1/keys", each.token.reveal()) for each in (site.device, rival))
    with running_site_of(site, 7, monkeypatch) as small, ExitStack() as stack:
        modest = [stack.enter_context(Client(small.port, source="127.0.0.2")) for _ in range(3)]
        greedy = [stack.enter_context(Client(small.port, source=f"127.0.0.{host}")) for host in range(3, 7)]
        assert {client.ask(own).status for client in modest} | {client.ask(spread).status for client in greedy} == {200}
        assert small.ask(get("/healthz")).status == 200
        assert [client.ask(own).status for client in modest] == [200] * 3


@pytest.mark.parametrize("has_same_address", [False, True])
def test_a_greedy_caller_loses_its_own_connections(
    site: Site, monkeypatch: pytest.MonkeyPatch, has_same_address: bool
) -> None:
    """Each new connection of a thief closed the newest connection of the tenant's other devices."""
    monkeypatch.setattr(server, "EVICTABLE_S", 600.0)
    sibling = enrol(site.access, f"sibling-{has_same_address:d}")
    stolen, own = (get("/v1/keys", each.token.reveal()) for each in (site.device, sibling))
    source = "127.0.0.1" if has_same_address else "127.0.0.2"
    with running_site_of(site, 4, monkeypatch) as small, ExitStack() as stack:
        greedy = [stack.enter_context(Client(small.port, source=source)) for _ in range(3)]
        assert [client.ask(stolen).status for client in greedy] == [200] * 3
        modest = stack.enter_context(small.client())
        assert modest.ask(own).status == 200
        assert stack.enter_context(Client(small.port, source=source)).ask(stolen).status == 200
        assert modest.ask(own).status == 200
        assert greedy[-1].is_closed()


def test_full_process_evicts_the_oldest_anonymous_connection(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """An anonymous client's busy connections blocked every other client at the same address."""
    monkeypatch.setattr(server, "EVICTABLE_S", 600.0)
    keys = get("/v1/keys", site.device.token.reveal())
    with running_site_of(site, 4, monkeypatch) as small, ExitStack() as stack:
        elsewhere = stack.enter_context(Client(small.port, source="127.0.0.2"))
        known, reused, newest = (stack.enter_context(small.client()) for _ in range(3))
        assert [client.ask(keys).status for client in (known, reused)] == [200, 200]
        assert reused.ask(get("/v1/keys")).status == 401  # A proxy uses one connection for several clients.
        assert newest.ask(keys).status == newest.ask(get("/healthz")).status == 200
        assert small.ask(keys).status == 200
        assert reused.is_closed()
        assert [client.ask(keys).status for client in (elsewhere, known, newest)] == [200] * 3


@pytest.mark.parametrize("is_young", [True, False])
def test_a_greedy_caller_makes_room_only_for_young_anonymous_connections(
    site: Site, monkeypatch: pytest.MonkeyPatch, is_young: bool
) -> None:
    """The caller kept its connections, so a few anonymous ones closed each other before they could authenticate."""
    monkeypatch.setattr(server, "EVICTABLE_S", 600.0 if is_young else 0.0)
    keys = get("/v1/keys", site.device.token.reveal())
    with running_site_of(site, 4, monkeypatch) as small, ExitStack() as stack:
        *greedy, anonymous = (stack.enter_context(small.client()) for _ in range(4))
        assert [client.ask(keys).status for client in greedy] == [200] * 3
        assert anonymous.ask(get("/healthz")).status == small.ask(get("/healthz")).status == 200
        closed, kept = (greedy[0], anonymous) if is_young else (anonymous, greedy[0])
        assert closed.is_closed()
        assert kept.ask(keys).status == 200


def test_a_connection_counts_as_an_upload_only_while_its_body_is_awaited(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a full process could close a request that is being handled, or spare a refused one."""
    limiters, create = list[server.ConnectionLimiter](), server.ConnectionLimiter.__init__
    monkeypatch.setattr(
        server.ConnectionLimiter, "__init__", lambda self, *a, **kw: limiters.append(self) or create(self, *a, **kw)
    )
    monkeypatch.setattr(server, "LINGER_S", ANSWER_S)
    head = {"credential": site.device.token.reveal(), "content_length": "1", "expect": "100-continue"}
    with running_site_of(site, 4, monkeypatch) as small, small.client() as client:
        [limiter], while_handled, receive = limiters, list[int](), Inbox.receive
        monkeypatch.setattr(
            Inbox, "receive", lambda *a: while_handled.append(len(limiter.uploading_since)) or receive(*a)
        )
        assert client.ask(request("POST", "/v1/envelopes", content_type=ENVELOPE, **head)).status == 100
        assert len(limiter.uploading_since) == 1
        assert (client.ask(b"x").status, while_handled) == (400, [0])
        assert client.ask(request("POST", "/v1/envelopes", content_type="text/plain", **head)).status == 415
        until(lambda: len(limiter.idle_since) == 1 and not limiter.uploading_since)


@pytest.mark.parametrize("callers", [1, 1000])
def test_making_room_reads_the_attributes_of_only_a_sample(callers: int) -> None:
    """With 4,000 uploads, each new connection took 9 ms from all tenants."""
    limiter = server.ConnectionLimiter(Mock(), 1.0, 4000, is_console=False)
    visited = set[int]()

    class Upload:
        transport = Mock()

        def __init__(self, caller: str) -> None:
            self.groups = ("evil",), ("evil", caller), ("evil", caller, "peer")

        def __getattribute__(self, name: str) -> Any:
            visited.add(id(self))
            return super().__getattribute__(name)

    for number in range(4000):
        upload = Upload(caller := str(number % callers))
        for owners, owner in ((limiter.by_peer, "peer"), (limiter.by_tenant, "evil"), (limiter.by_caller, caller)):
            owners.assign(upload, owner)
        limiter.uploading_since[upload] = 0.0
    assert limiter.make_room("another peer")
    assert 0 < len(visited) <= server.SAMPLED_CONNECTIONS


def running_site_of(site: Site, connections: int, monkeypatch: pytest.MonkeyPatch) -> AbstractContextManager[Site]:
    """Run another server on the same database with a connection limit."""
    monkeypatch.setattr("postseal.http.server._max_connections", lambda _settings: connections)
    return running_site(site.access, Settings(), device=site.device)


@pytest.mark.parametrize(
    "raw",
    [
        get("/healthz", x="a" * MAX_HEAD_BYTES),
        get("/" + "a" * MAX_HEAD_BYTES),
        get("/healthz", **{f"x{number}": "a" * 1000 for number in range(17)}),
        get("/healthz", **{f"x{number}": "" for number in range(MAX_HEADERS)}),
        get("/healthz", **{"a" * MAX_HEAD_BYTES: ""}),
        b"GET /healthz HTTP/1.1\r\nx: " + b"a" * (4 * MAX_HEAD_BYTES),
    ],
    ids=["value", "url", "sum", "count", "name", "endless"],
)
def test_oversized_head_gets_431(site: Site, raw: bytes) -> None:
    with site.client() as client:
        require_refused(client, raw, 431)
    with site.client() as client:
        client.send(raw[:100])
        require_refused(client, raw[100:], 431)


def test_path_with_many_escapes_is_refused_before_it_is_decoded(site: Site) -> None:
    """A burst of these requests stopped the event loop, because uvicorn decodes each path at once."""
    with site.client() as client:
        require_refused(client, get("/" + "%" * (server.MAX_PATH_ESCAPES + 1)), 400)
    assert site.ask(get("/healthz?" + "%41" * 500)).status == 200


def test_repeated_nonce_header_searches_the_query_once(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a search for each header, one anonymous request stopped the event loop for 50 ms."""
    pattern = Mock(wraps=_QUERY_NONCE)
    monkeypatch.setattr("postseal.http.request._QUERY_NONCE", pattern)
    answer = site.ask(b"GET /healthz?nonce=b HTTP/1.1\r\nhost: x\r\n" + b"postseal-nonce: a\r\n" * 60 + b"\r\n")
    assert answer.headers["postseal-nonce"] == "b"
    assert pattern.search.call_count == 1


def test_long_path_is_refused_before_it_is_matched(site: Site) -> None:
    """Each route's pattern scans the path, so one anonymous request stopped the event loop for 14 ms."""
    assert site.ask(get(f"/v1/projects/{'a' * 63}/events")).status == 401
    assert site.ask(get(f"/v1/projects/{'a' * 2000}/events")).status == 404


def test_head_within_limits_is_accepted(site: Site) -> None:
    fields = {f"x{number}": "" for number in range(MAX_HEADERS - 2)}
    assert site.ask(get("/healthz", **fields, y="a" * (MAX_HEAD_BYTES - 1024))).status == 200


HEAD = f"POST /v1/envelopes HTTP/1.1\r\nhost: x\r\ncontent-type: {ENVELOPE}\r\n".encode()
CHUNKED = HEAD + b"transfer-encoding: chunked\r\n"
H2C = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n"


@pytest.mark.parametrize(
    "raw",
    [
        CHUNKED + b"content-length: 2\r\n\r\n0\r\n\r\n",
        HEAD + b"content-length: 2\r\ntransfer-encoding: chunked\r\n\r\n{}",
        HEAD + b"content-length: 2\r\ncontent-length: 2\r\n\r\n{}",
        HEAD + b"content-length: 2\r\ncontent-length: 3\r\n\r\n{}",
        HEAD + b"content-length: +2\r\n\r\n{}",
        HEAD + b"content-length: 99999999999999999999999\r\n\r\n{}",
        HEAD + b"transfer-encoding: chunked, identity\r\n\r\n0\r\n\r\n",
        HEAD + b"transfer-encoding : chunked\r\n\r\n0\r\n\r\n",
        HEAD.replace(b"\r\n", b"\n") + b"\n",
        HEAD + b"x: a\nx: b\r\n\r\n",
        HEAD + b"x: a\r\n b\r\n\r\n",
        HEAD + b"x: a\0b\r\n\r\n",
        CHUNKED + b"\r\n2\n{}\r\n0\r\n\r\n",
        CHUNKED + b"\r\n" + b"1\r\nx\r\n" * (server.MAX_CHUNKS + 1) + b"0\r\n\r\n",
        CHUNKED + b"\r\nzz\r\n{}\r\n0\r\n\r\n",
        CHUNKED + b"\r\n2\r\n{}x\r\n0\r\n\r\n",
        CHUNKED + b"\r\n2\r\n{}\r\n0\r\nauthorization: Bearer x\r\n\r\n",
        CHUNKED + b"\r\n2\r\n{}\r\n0\r\nx: " + b"a" * (20 * MAX_HEAD_BYTES),
        CHUNKED.replace(b"HTTP/1.1", b"HTTP/1.0") + b"\r\n2\r\n{}\r\n0\r\n\r\n",
        HEAD.replace(b"HTTP/1.1", b"HTTP/1.0") + b"host: y\r\ncontent-length: 2\r\n\r\n{}",
        HEAD.replace(b"host: x\r\n", b"") + b"content-length: 2\r\n\r\n{}",
        HEAD + b"host: x\r\ncontent-length: 2\r\n\r\n{}",
        HEAD + b"transfer-encoding:\r\ncontent-length: 2\r\n\r\n{}",
        HEAD + b"transfer-encoding:\r\n\r\n",
        HEAD + b"content-length : 2\r\n\r\n{}",
        b"GET /healthz\n\r\n" + get("/healthz"),
        b"GET /healthz HTTP/9.9\r\n\r\n",
        b"GET /health\xffz HTTP/1.1\r\n\r\n",
        b"GET /health\0z HTTP/1.1\r\n\r\n",
        b"CONNECT a:1 HTTP/1.1\r\nhost: a:1\r\n\r\n",
        b"GET http://a HTTP/1.1\r\nhost: a\r\n\r\n",
        get("http://a/metrics"),  # Caddy sends this for `x:http://a/metrics`, which matches none of its rules.
        get("/metrics#a"),
        get("*"),
        HEAD + b"content-length: " + b"0" * 4300 + b"2\r\n\r\n{}",  # More digits than `int` accepts.
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        CHUNKED + H2C + b"content-length: 2\r\n\r\n0\r\n\r\n",
        HEAD + H2C + b"transfer-encoding: chunked, identity\r\n\r\n0\r\n\r\n",
        HEAD + b"connection: upgrade\r\nupgrade : h2c\r\ncontent-length: 2\r\n\r\n{}",
    ],
    ids=lambda raw: f"{zlib.crc32(raw):x}",
)
def test_malformed_or_ambiguous_request_is_rejected(site: Site, raw: bytes) -> None:
    with site.client() as client:
        client.send(raw)
        answer = client.answer()
        assert (answer.status, answer.reason) in {(400, "request_invalid"), (431, "request_invalid")}
        assert client.is_closed()


@pytest.mark.parametrize("is_chunked", [False, True])
def test_upgrade_header_is_ignored(site: Site, *, is_chunked: bool) -> None:
    """Java's HttpClient and `curl --http2` offer h2c on every plain connection."""
    device = enrol(site.access, f"h2c-{is_chunked:d}")
    body, head = device.envelope(1), H2C + f"authorization: Bearer {device.token.reveal()}\r\n".encode()
    chunked = CHUNKED + head + b"\r\n%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
    sized = HEAD + head + b"content-length: %d\r\n\r\n%b" % (len(body), body)
    with site.client() as client:
        client.send((chunked if is_chunked else sized) + get("/healthz", connection="upgrade", upgrade="websocket"))
        assert [client.answer().status for _ in range(2)] == [201, 200]


def test_upgrade_header_is_renamed_only_in_the_head_at_any_read_size(monkeypatch: pytest.MonkeyPatch) -> None:
    """A parser that sees the header takes the body for the next request."""
    monkeypatch.setattr(server, "STEPS_PER_ROUND", 1000)
    body = b"GET / HTTP/1.1\r\nhost: x\r\n" + H2C + b"\r\n"
    framing, raw = server._Framing(), HEAD + H2C + b"content-length: %d\r\n\r\n%b" % (len(body), body)
    for size in range(1, len(raw) + 1):
        forwarded = b"".join(framing.scan(raw[start : start + size]) for start in range(0, len(raw), size))
        assert (forwarded, framing.is_complete, framing.error) == (raw.replace(b"Upgrade:", b"Upgrad_:", 1), True, None)
        framing.reset()


@pytest.mark.parametrize("end", [b"0\r\nx: y\r\n\r\n", b"2;" + b"e" * (20 * MAX_HEAD_BYTES)], ids=len)
def test_envelope_with_invalid_chunks_is_not_committed(site: Site, end: bytes) -> None:
    device = enrol(site.access, f"broken-{len(end)}")
    body = device.envelope(1)
    with site.client() as client:
        client.send(CHUNKED + f"authorization: Bearer {device.token.reveal()}\r\n\r\n".encode())
        client.send(b"%x\r\n%b\r\n" % (len(body), body))
        client.send(end)
        assert client.answer().status in {400, 431}
        assert client.is_closed()
    assert site.ask(post(device.token.reveal(), body)).document["outcome"] == "accepted"


def test_chunk_extensions_count_towards_head_limit(site: Site) -> None:
    extended = b"1;%b\r\nx\r\n" % (b"e" * 2000)
    with site.client() as client:
        require_refused(client, CHUNKED + b"\r\n" + extended * (MAX_HEAD_BYTES // 1000), 431)


def test_chunks_that_no_handler_reads_are_not_parsed(site: Site) -> None:
    """A thousand requests with one-byte chunks blocked the event loop for 15 seconds."""
    raw = get("/healthz", transfer_encoding="chunked") + b"1\r\nx\r\n" * 2000 + b"0\r\n\r\n"
    assert site.ask(raw).headers.get("connection") == "close"


@pytest.mark.parametrize("cost", ["chunks", "reads", "head"])
def test_request_that_is_costly_to_parse_waits_in_line(site: Site, monkeypatch: pytest.MonkeyPatch, cost: str) -> None:
    waiting, released = threading.Event(), threading.Event()

    async def wait_in_line(*_names: str) -> None:
        waiting.set()
        await asyncio.to_thread(released.wait, ANSWER_S)

    monkeypatch.setattr(server, "wait_in_line", wait_in_line)
    device = enrol(site.access, f"costly-{cost}")
    body, token = device.envelope(1), device.token.reveal()
    raw = post(token, body, x="a" * (8000 if cost == "head" else 1))
    if cost == "chunks":
        chunks = b"".join(b"1\r\n%c\r\n" % byte for byte in body)
        raw = CHUNKED + f"authorization: Bearer {token}\r\n\r\n".encode() + chunks + b"0\r\n\r\n"
    with site.client() as client, site.client() as other:
        for byte in raw[: (sent := 50 if cost == "reads" else 0)]:
            client.send(bytes([byte]))
            assert other.ask(get("/healthz")).status == 200
        client.send(raw[sent:] + get("/healthz"))
        assert waiting.wait(ANSWER_S)
        assert other.ask(post(token, body)).document["outcome"] == "accepted"
        released.set()
        assert client.answer().document["outcome"] == "duplicate"
        assert client.answer().status == 200


def test_pipelined_requests_are_answered_in_order(site: Site) -> None:
    device = enrol(site.access, "pipelined")
    token = device.token.reveal()
    with site.client() as client:
        client.send(b"".join(post(token, device.envelope(sequence)) for sequence in (1, 2, 3)) + get("/healthz"))
        assert [client.answer().document["sequence"] for _ in range(3)] == [1, 2, 3]
        assert client.answer().status == 200


@pytest.mark.parametrize("garbage", [bytes(4), CHUNKED + b"\r\nzz\r\n"])
def test_invalid_pipelined_request_is_rejected_after_the_earlier_response(site: Site, garbage: bytes) -> None:
    device = enrol(site.access, f"garbage-{len(garbage)}")
    with site.client() as client:
        assert client.ask(post(device.token.reveal(), device.envelope(1)) + garbage + get("/healthz")).status == 201
        assert client.answer().reason == "request_invalid"
        assert client.is_closed()


def test_pipelined_input_is_limited(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "MAX_PIPELINED_BYTES", 1000)
    with site.client() as client:
        assert client.ask(get("/healthz") * 100).headers["connection"] == "close"
        assert client.is_closed()


@pytest.mark.parametrize("raw", [get("/"), post(None, get("/")), CHUNKED + b"\r\n4;x=y\r\n\r\n\r\n\r\n0\r\n\r\n"])
def test_request_boundary_does_not_depend_on_read_size(raw: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "STEPS_PER_ROUND", 1000)
    framing, stream = server._Framing(), raw + get("/next")
    for size in range(1, len(stream) + 1):
        assert b"".join(framing.scan(stream[start : start + size]) for start in range(0, len(stream), size)) == raw
        assert framing.is_complete
        framing.reset()


def test_body_of_refused_request_is_not_parsed_as_a_request(site: Site) -> None:
    device = enrol(site.access, "hidden")
    hidden = post(device.token.reveal(), device.envelope(1))
    with site.client() as client:
        client.send(post(device.token.reveal(), hidden, content_type="text/plain", content_length="9000"))
        assert client.answer().status in {413, 415}
        assert client.is_closed()
    assert site.ask(post(device.token.reveal(), device.envelope(1))).document["outcome"] == "accepted"


def test_http_1_0_and_head_are_supported(site: Site) -> None:
    with site.client() as client:
        answer = client.ask(b"GET /healthz HTTP/1.0\r\n\r\n")
        assert (answer.status, answer.headers["connection"]) == (200, "close")
        assert client.is_closed()
    with site.client() as client:
        client.send(request("HEAD", "/healthz") + b"GARBAGE")
        assert b"200 OK" in client.head()


def test_response_has_date_but_no_server_header(site: Site) -> None:
    answer = site.ask(get("/healthz"))
    assert "server" not in answer.headers
    assert answer.headers["date"].endswith("GMT")


def test_the_kernel_keeps_no_unread_response_after_the_timeout(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each connection kept megabytes in the kernel for minutes after the server had dropped it."""
    unsent, add = list[int](), server.ConnectionLimiter.add_unread

    def list_unsent() -> list[int]:
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
        return [int(row[4].partition(":")[0], 16) for row in rows if row[1].endswith(f":{site.port:04X}")]

    monkeypatch.setattr(server, "UNREAD_S", 0.0)
    monkeypatch.setattr(server.ConnectionLimiter, "add_unread", lambda *a: unsent.append(max(list_unsent())) or add(*a))
    with Client(site.port, buffer_bytes=4096) as client:
        client.send(get("/openapi.json") * 64)
        until(lambda: unsent and not any(list_unsent()))
    assert unsent[0] > 0


def test_unread_response_is_dropped_above_the_limit(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    exceeded, add = threading.Event(), server.ConnectionLimiter.add_unread

    def add_unread(self: server.ConnectionLimiter, connection: server.HttpConnection) -> None:
        if len(self.unread) == 2:
            exceeded.set()
        add(self, connection)

    monkeypatch.setattr(server, "MAX_UNREAD", 2)
    monkeypatch.setattr(server.ConnectionLimiter, "add_unread", add_unread)
    completed: list[set[int]] = []
    with ExitStack() as stack:
        clients = [stack.enter_context(Client(site.port, buffer_bytes=4096)) for _ in range(3)]
        for client in clients:
            client.send(get("/openapi.json") * 64)
        assert exceeded.wait(ANSWER_S)
        for client in clients:
            with suppress(EOFError, ConnectionResetError):
                completed.append({client.answer().status for _ in range(64)})
    assert completed == [{200}, {200}]


@pytest.mark.parametrize("is_pipelined", [False, True])
def test_unread_responses_are_limited_by_their_size(
    site: Site, monkeypatch: pytest.MonkeyPatch, is_pipelined: bool
) -> None:
    """Slow readers of large responses took gigabytes. The largest user is dropped, although it is the newest."""
    added, add, send = threading.Semaphore(0), server.ConnectionLimiter.add_unread, server.HttpConnection._send

    def add_unread(self: server.ConnectionLimiter, connection: server.HttpConnection) -> None:
        add(self, connection)
        added.release()

    small, large = bytes(8 << 20), bytes(16 << 20)
    bodies = iter([small, small, large] if is_pipelined else [small, large])
    monkeypatch.setattr(server, "MAX_UNREAD_BYTES", 20 << 20)
    monkeypatch.setattr(server.ConnectionLimiter, "add_unread", add_unread)
    monkeypatch.setattr(
        server.HttpConnection, "_send", lambda *args: send(*args[:2], responses.Response(200, (), next(bodies)))
    )
    rival = enrol(site.access, tenant=f"greedy-{is_pipelined:d}").token.reveal()
    with Client(site.port, buffer_bytes=65536) as modest, Client(site.port, buffer_bytes=65536) as greedy:
        modest.send(get("/v1/keys", site.device.token.reveal()))
        assert added.acquire(timeout=ANSWER_S)
        with monkeypatch.context() as patch:
            # A small response is written at once, so the next one finds the connection paused.
            patch.setattr(server, "WRITE_PART_BYTES", len(small))
            greedy.send(get("/v1/keys", rival) * (1 + is_pipelined))
            assert added.acquire(timeout=ANSWER_S)
        until(lambda: not length_hint(bodies))
        with pytest.raises((EOFError, ConnectionResetError)):
            greedy.answer()
        assert len(modest.answer().body) == len(small)


@pytest.mark.parametrize("tenant", [None, "rival"])
def test_unread_responses_of_others_do_not_end_a_slow_download(
    site: Site, monkeypatch: pytest.MonkeyPatch, tenant: str | None
) -> None:
    added, add = threading.Semaphore(0), server.ConnectionLimiter.add_unread

    def add_unread(self: server.ConnectionLimiter, connection: server.HttpConnection) -> None:
        add(self, connection)
        added.release()

    large = bytes(8 << 20)  # More than the kernel buffers.
    monkeypatch.setattr(server, "MAX_UNREAD", 2)
    monkeypatch.setattr(server.ConnectionLimiter, "add_unread", add_unread)
    send = server.HttpConnection._send
    monkeypatch.setattr(
        server.HttpConnection, "_send", lambda *args: send(*args[:2], responses.Response(200, (), large))
    )
    rival = enrol(site.access, tenant=tenant).token.reveal() if tenant else None
    with ExitStack() as stack:
        clients = [stack.enter_context(Client(site.port, buffer_bytes=65536)) for _ in range(3)]
        for client, credential in zip(clients, (site.device.token.reveal(), rival, rival), strict=True):
            client.send(get("/v1/keys", credential))
            assert added.acquire(timeout=ANSWER_S)
        assert len(clients[0].answer().body) == len(large)


def test_idle_connection_is_evicted_for_a_new_one(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "EVICTABLE_S", 0.0)
    with running_site_of(site, 2, monkeypatch) as small, small.client() as oldest, small.client() as other:
        assert [client.ask(get("/v1/keys", site.device.token.reveal())).status for client in (oldest, other)] == [
            200
        ] * 2
        assert small.ask(get("/healthz")).status == 200
        assert oldest.is_closed()
        assert other.ask(get("/healthz")).status == 200


@pytest.mark.parametrize("shares", [4, 1], ids=["over its share", "within its share"])
def test_a_slow_upload_is_evicted_last(site: Site, monkeypatch: pytest.MonkeyPatch, shares: int) -> None:
    """Regression: the upload counted as idle, so each new connection of a flooding tenant closed one."""
    monkeypatch.setattr(server, "EVICTABLE_S", 0.0)
    monkeypatch.setattr(server, "SHARES", shares)
    rival = enrol(site.access, tenant=f"flood-{shares}")
    with running_site_of(site, 4, monkeypatch) as small, ExitStack() as stack:
        clients = [stack.enter_context(small.client()) for _ in range(4)]
        for client, device in zip(clients, [site.device, rival, rival, rival], strict=True):
            headers = {"content_type": ENVELOPE, "transfer_encoding": "chunked", "expect": "100-continue"}
            client.send(request("POST", "/v1/envelopes", credential=device.token.reveal(), **headers))
            assert client.answer().status == 100
        assert small.ask(get("/healthz")).status == 200
        if shares == 1:
            assert clients[0].is_closed()
        else:
            assert clients[0].ask(b"1\r\nx\r\n0\r\n\r\n").reason == "envelope_malformed"


def test_large_pipelined_body_is_discarded(site: Site) -> None:
    device = enrol(site.access, "large-behind")
    with site.client() as client, as_owner(site.access) as owner, owner.transaction():
        owner.execute("SELECT FROM streams WHERE producer = 'large-behind' FOR UPDATE")
        client.send(post(device.token.reveal(), device.envelope(1)) + post(None, bytes(70_000)))
        assert client.answer().headers.get("connection") == "close"
        assert client.is_closed()


@pytest.mark.parametrize(
    ("path", "media_type"), [("/v1/envelopes", ENVELOPE), ("/v1/deliveries/claim", "application/json")]
)
def test_invalid_chunks_of_authenticated_caller_are_audited(site: Site, path: str, media_type: str) -> None:
    credential = enrol(site.access, path.rpartition("/")[2]).token.reveal()
    assert site.ask(get("/v1/keys", credential)).status == 200
    head = request(
        "POST", path, credential=credential, content_type=media_type, transfer_encoding="chunked", expect="100-continue"
    )
    with site.client() as client:
        client.send(head)
        assert client.answer().status == 100
        client.send(b"1\r\nx\r\n" * (server.MAX_CHUNKS + 1))
        correlation_id = client.answer().document["correlationId"]
    until(lambda: site.audits(correlation_id) == [("refused", "request_invalid", None, None, False)])


def test_trailing_whitespace_and_the_greatest_number_of_chunks_are_accepted(site: Site) -> None:
    device = enrol(site.access, "padded")
    body = device.envelope(1).ljust(server.MAX_CHUNKS)
    chunks = b"".join(b"1\r\n%c\r\n" % byte for byte in body) + b"0\r\n\r\n"
    assert (
        site.ask(CHUNKED + f"authorization: Bearer {device.token.reveal()} \t\r\n\r\n".encode() + chunks).status == 201
    )


def test_invalid_chunks_that_arrive_with_the_headers_are_audited(site: Site) -> None:
    credential = enrol(site.access, "one-read").token.reveal()
    answer = site.ask(CHUNKED + f"authorization: Bearer {credential}\r\n\r\nzz\r\n".encode())
    until(lambda: site.audits(answer.document["correlationId"]) == [("refused", "request_invalid", None, None, False)])


@pytest.mark.parametrize("head", [CHUNKED, CHUNKED.replace(b"POST /v1/envelopes", b"GET /v1/keys")], ids=len)
def test_invalid_chunks_that_arrive_during_authentication_are_audited(
    site: Site, monkeypatch: pytest.MonkeyPatch, head: bytes
) -> None:
    credential, verify = enrol(site.access, f"slow-{len(head)}").token.reveal(), TokenVerifier.verify
    is_verifying, has_error = threading.Event(), threading.Event()

    async def verify_after_error(verifier: TokenVerifier, credential: str) -> object:
        is_verifying.set()
        await asyncio.to_thread(has_error.wait, ANSWER_S)
        return await verify(verifier, credential)

    def signal_error(error: server.InvalidRequest, detail: str) -> None:
        create_error(error, detail)
        has_error.set()

    create_error = server.InvalidRequest.__init__
    monkeypatch.setattr(TokenVerifier, "verify", verify_after_error)
    monkeypatch.setattr(server.InvalidRequest, "__init__", signal_error)
    with site.client() as client:
        client.send(head + f"authorization: Bearer {credential}\r\n\r\n".encode())
        assert is_verifying.wait(ANSWER_S)
        correlation_id = client.ask(b"zz\r\n").document["correlationId"]
        assert client.is_closed()
    until(lambda: site.audits(correlation_id) == [("refused", "request_invalid", None, None, False)])
