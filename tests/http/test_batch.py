"""`POST /v1/envelopes/batch`: line splitting, results per line, and refusal of a whole batch."""

import re
from collections.abc import Iterator

import pytest
from raw_http import NDJSON, Answer, post_batch, request
from served import Site, running_site

from fleet import Device, as_owner, enrol
from postseal.database.access import Access
from postseal.http.server import MAX_HEAD_BYTES
from postseal.settings import Settings
from postseal.wire.envelope import undecodable_identity
from until import until

BURST = 200


@pytest.fixture(scope="module")
def site(shared_access: Access) -> Iterator[Site]:
    """A server that gives each device 200 permits with a negligible refill rate."""
    with running_site(shared_access, Settings(sync_burst=BURST, sync_permits_per_s=0.01)) as site:
        yield site


def send(site: Site, device: Device, body: bytes) -> Answer:
    """One batch by `device`."""
    return site.ask(post_batch(device.token.reveal(), body))


def test_one_result_per_line_in_order(site: Site) -> None:
    device = enrol(site.access, "mixed")
    good = [device.envelope(sequence) for sequence in (1, 2, 3)]
    overlong = b'{"payload":"' + b"a" * 131072
    lines = [good[0], b"{}", good[0], overlong, b"", device.envelope(9000), good[2], good[1]]
    answer = send(site, device, b"\n".join(lines))
    assert (answer.status, answer.headers["content-type"]) == (200, "application/x-ndjson")
    assert [(line["status"], line.get("outcome") or line["reason"]) for line in answer.lines] == [
        (201, "accepted"),
        (400, "envelope_malformed"),
        (200, "duplicate"),
        (413, "body_too_large"),
        (400, "envelope_malformed"),
        (409, "sequence_beyond_window"),
        (201, "gap"),
        (201, "reordered"),
    ]
    assert answer.lines[1]["correlationId"] == answer.lines[4]["correlationId"]  # both are undecodable
    assert len({line["correlationId"] for line in answer.lines}) == len(lines) - 1
    for line in answer.lines:
        (audit,) = site.audits(line["correlationId"])
        assert audit[:2] == ((line["outcome"], None) if "outcome" in line else ("refused", line["reason"]))
    assert answer.body.endswith(b"}\n")


def test_undecodable_lines_share_one_audit_event_per_reason(site: Site) -> None:
    device = enrol(site.access, "garbage")
    answer = send(site, device, b"\n".join([b"x", device.envelope(1), *[b"x"] * 50]))
    assert [line["status"] for line in answer.lines] == [400, 201, *[400] * 50]
    (correlation_id,) = {line["correlationId"] for line in answer.lines if line["status"] == 400}
    with as_owner(site.access) as owner:
        rows = owner.execute(
            "SELECT correlation_id::text, occurrences, event_identity FROM audit_events "
            "WHERE device = %s AND outcome = 'refused'",
            [device.name],
        ).fetchall()
    assert rows == [(correlation_id, 51, undecodable_identity(b"x"))]


@pytest.mark.parametrize("end", [b"", b"\n"])
def test_final_line_feed_is_optional(site: Site, end: bytes) -> None:
    device = enrol(site.access, f"ended-{len(end)}")
    answer = send(site, device, device.envelope(1) + b"\n" + device.envelope(2) + end)
    assert [line["outcome"] for line in answer.lines] == ["accepted", "accepted"]


def test_carriage_return_does_not_split_lines(site: Site) -> None:
    device = enrol(site.access, "returns")
    first, second, third = (device.envelope(sequence) for sequence in (1, 2, 3))
    answer = send(site, device, first + b"\r\n" + second + b"\r" + third)
    assert [line.get("outcome") or line["reason"] for line in answer.lines] == ["accepted", "envelope_malformed"]


@pytest.mark.parametrize("body", [b"", b"{}\n" * 101], ids=["none", "101"])
def test_batch_needs_1_to_100_lines(site: Site, body: bytes) -> None:
    device = enrol(site.access, f"lines-{len(body)}")
    answer = send(site, device, body)
    assert (answer.status, answer.reason) == (400, "envelope_malformed")
    assert len(site.audits(answer.document["correlationId"])) == 1
    with as_owner(site.access) as owner:
        count = owner.execute("SELECT count(*) FROM audit_events WHERE device = %s", [device.name]).fetchone()
    assert count == (1,)


def test_100_lines_are_accepted(site: Site) -> None:
    device = enrol(site.access, "hundred")
    answer = send(site, device, b"\n".join(device.envelope(sequence) for sequence in range(1, 101)))
    assert [line["outcome"] for line in answer.lines] == ["accepted"] * 100
    assert answer.lines[-1]["contiguousThrough"] == 100


def test_batch_over_one_mebibyte_is_refused(site: Site) -> None:
    device = enrol(site.access, "heavy")
    answer = send(site, device, b"x" * (1024 * 1024 + 1))
    assert (answer.status, answer.reason) == (413, "body_too_large")
    assert len(site.audits(answer.document["correlationId"])) == 1


def test_permits_are_all_or_nothing(site: Site) -> None:
    device = enrol(site.access, "limited")
    assert send(site, device, b"\n".join([b"{}"] * 100)).status == 200
    assert send(site, device, b"\n".join([b"{}"] * 60)).status == 200
    answer = send(site, device, b"\n".join([b"{}"] * 60))
    assert (answer.status, answer.reason, answer.document["retryable"]) == (429, "sync_rate_limited", True)
    retry_after = answer.headers["retry-after"]
    assert int(retry_after) >= 1
    assert answer.headers["ratelimit-policy"] == f'"sync";q={BURST};w=20000'
    assert answer.headers["ratelimit"] == f'"sync";r=40;t={retry_after}'
    assert len(send(site, device, b"\n".join([b"{}"] * 40)).lines) == 40
    assert send(site, device, b"{}").status == 429


def test_body_refusal_keeps_its_reason_when_rate_limited(site: Site) -> None:
    device = enrol(site.access, "overdrawn")
    for _ in range(BURST // 100):
        assert send(site, device, b"\n".join([b"{}"] * 100)).status == 200
    heavy = send(site, device, b"x" * (1024 * 1024 + 1))
    assert heavy.reason == "body_too_large"
    limited = send(site, device, b"{}").document
    assert limited["reason"] == "sync_rate_limited"
    until(lambda: site.audits(limited["correlationId"]) == [("refused", "sync_rate_limited", None, None, False)])
    assert site.audits(heavy.document["correlationId"]) == [("refused", "body_too_large", None, None, False)]


def test_chunk_framing_does_not_count_towards_head_limit(site: Site) -> None:
    device = enrol(site.access, "crumbs")
    lines = b"\n".join(device.envelope(sequence) for sequence in range(1, 81))
    chunks = b"".join(b"%08x\r\n%b\r\n" % (len(part), part) for part in re.findall(b"(?s).{1,32}", lines))
    assert len(chunks) - len(lines) > MAX_HEAD_BYTES
    fields = {"content_type": NDJSON, "transfer_encoding": "chunked"}
    head = request("POST", "/v1/envelopes/batch", credential=device.token.reveal(), **fields)
    answer = site.ask(head + chunks + b"0\r\n\r\n")
    assert [line.get("outcome") for line in answer.lines] == ["accepted"] * 80
