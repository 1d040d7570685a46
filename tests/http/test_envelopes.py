"""`POST /v1/envelopes`: responses and credentials. The conformance tests cover each reason."""

from collections.abc import Callable, Iterator
from uuid import UUID

import pytest
from raw_http import Answer, get, post, post_batch
from served import Site, running_site
from structlog.testing import capture_logs

from fleet import Device, as_owner, enrol
from postseal.database.access import WriteGate
from postseal.settings import Settings
from postseal.wire.envelope import unwrap
from until import until, waits_for_lock


def send(site: Site, device: Device, body: bytes) -> Answer:
    """One envelope by `device`."""
    return site.ask(post(device.token.reveal(), body))


def test_each_outcome_returns_its_status_and_cursors(site: Site) -> None:
    device = enrol(site.access, "outcomes")
    bodies = {sequence: device.envelope(sequence) for sequence in (1, 2, 3, 4)}
    expected = [
        (1, 201, "accepted", 1, 1),
        (1, 200, "duplicate", 1, 1),
        (4, 201, "gap", 1, 4),
        (3, 201, "reordered", 1, 4),
        (2, 201, "reordered", 4, 4),
    ]
    token = device.token.reveal()
    with site.client() as client:
        for sequence, status, outcome, contiguous, highest in expected:
            answer = client.ask(post(token, bodies[sequence]))
            correlation_id = answer.document["correlationId"]
            identity = unwrap(bodies[sequence]).identity
            assert answer.status == status
            assert answer.headers["content-type"] == "application/json"
            assert answer.document == {
                "outcome": outcome,
                "eventIdentity": identity.hex(),
                "sequence": sequence,
                "contiguousThrough": contiguous,
                "highest": highest,
                "correlationId": correlation_id,
            }
            assert UUID(correlation_id).version == 7
            assert site.audits(correlation_id) == [(outcome, None, "apollo", identity, False)]


def test_refusal_is_a_problem_document_and_is_audited_first(site: Site) -> None:
    body = site.device.envelope(1026)
    answer = send(site, site.device, body)
    document, reason = answer.document, "sequence_beyond_window"
    assert answer.headers["content-type"] == "application/problem+json"
    assert (answer.status, document["status"], document["type"]) == (409, 409, f"/problems/{reason}")
    assert (document["retryable"], document["contiguousThrough"], document["highest"]) == (True, 0, 0)
    assert site.audits(document["correlationId"]) == [("refused", reason, "apollo", unwrap(body).identity, False)]


@pytest.mark.parametrize(
    "authorization",
    [
        None,
        "Bearer",
        "Bearer ",
        "Basic {token}",
        "Bearer {token}x",
        "Bearer \xe9{token}",
        "{token}",
        "Bearer {token}\r\nauthorization: Bearer {token}",
    ],
)
def test_invalid_credential_gets_401_without_audit_event(site: Site, authorization: str | None) -> None:
    headers = {}
    if authorization is not None:
        headers["authorization"] = authorization.format(token=site.device.token.reveal())
    answer = site.ask(post(None, site.device.envelope(1), **headers))
    assert (answer.status, answer.reason) == (401, "unauthenticated")
    assert answer.headers["www-authenticate"] == "Bearer"
    assert site.audits(answer.document["correlationId"]) == []


def test_bearer_scheme_is_case_insensitive(site: Site) -> None:
    device = enrol(site.access, "lower-case")
    answer = site.ask(post(None, device.envelope(1), authorization=f"bearer {device.token.reveal()}"))
    assert answer.status == 201


def test_full_database_gets_503_before_authentication(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WriteGate, "find_blocker", lambda _gate: "the disk is full")
    with running_site(site.access, Settings(), device=site.device) as full:
        for credential in (None, site.device.token.reveal()):
            answer = full.ask(post(credential, b"x" * 9000))
            assert (answer.status, answer.reason) == (503, "unavailable")
            assert answer.document["writesRefused"] is True
            assert site.audits(answer.document["correlationId"]) == []


@pytest.fixture
def uncached(site: Site, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    """A server that caches no callers, which simulates a request that outlasts the cache entry."""
    monkeypatch.setattr("postseal.registry.authentication.CACHE_TTL_S", 0.0)
    limits = Settings(sync_burst=3, sync_permits_per_s=0.001)
    with running_site(site.access, limits, device=site.device) as uncached:
        yield uncached


def test_refusal_log_names_the_caller_of_a_slow_request(uncached: Site) -> None:
    device = enrol(uncached.access, "logged")
    token = device.token.reveal()
    with capture_logs() as events:
        send(uncached, device, b"{}")
        uncached.ask(post_batch(token, b"{}"))
        uncached.ask(post(token, b"{}", content_encoding="gzip"))
        send(uncached, device, b"{}")
        uncached.ask(get("/v1/projects/apollo/streams/another", token))
    lines = [event for event in events if event["event"] == "refused"]
    assert [(line["reason"], line["tenant"], line["device"]) for line in lines] == [
        (reason, "acme", "logged")
        for reason in (
            "envelope_malformed",
            "envelope_malformed",
            "unsupported_media_type",
            "sync_rate_limited",
            "not_found",
        )
    ]


@pytest.mark.parametrize("build", [post, post_batch])
def test_credential_revoked_during_the_checks_is_refused(uncached: Site, build: Callable[[str, bytes], bytes]) -> None:
    """Each line of a batch can wait for a turn and for the database, so the checks have no deadline."""
    device = enrol(uncached.access, f"checked-{build.__name__.replace('_', '-')}")
    with uncached.client() as client, as_owner(uncached.access) as owner:
        with owner.transaction():
            owner.execute("LOCK keys")
            client.send(build(device.token.reveal(), device.envelope(1)))
            until(lambda: waits_for_lock(uncached.access))
            owner.execute("UPDATE credentials SET revoked_at = clock_timestamp() WHERE device = %s", [device.name])
        assert client.answer().status == 401


def test_credential_revoked_during_upload_is_refused(uncached: Site) -> None:
    device = enrol(uncached.access, "revoked")
    body = device.envelope(1)
    with uncached.client() as client:
        request = post(device.token.reveal(), body, expect="100-continue")
        client.send(request[: -len(body)])
        assert client.answer().status == 100  # authenticated and waiting for the body
        with as_owner(uncached.access) as owner:
            owner.execute("UPDATE credentials SET revoked_at = clock_timestamp() WHERE device = %s", [device.name])
        client.send(body)
        assert client.answer().reason == "unauthenticated"
