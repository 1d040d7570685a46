"""`GET /metrics` and the refusal log."""

import asyncio
import json
import os
import random
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock
from uuid import uuid4

import pytest
from prometheus_client import values
from prometheus_client.openmetrics import parser as openmetrics
from prometheus_client.parser import text_string_to_metric_families as parse
from raw_http import Answer, Client, get, post, post_batch
from served import Site, running_site
from structlog.testing import capture_logs

from family import running_family
from fleet import Device, as_owner, enrol
from postseal.database.access import Access
from postseal.errors import Outcome, Reason
from postseal.http import app, responses
from postseal.metrics import FOLDER_VARIABLE, Metrics, mark_dead, share_as
from postseal.recovery.fences import SET_FENCE
from postseal.registry import authentication
from postseal.service import backlog
from postseal.service.compose import running_service
from postseal.settings import Settings
from postseal.wire.proofs import generate_credential
from until import until

Series = dict[str, float]

LOG_LINES_PER_S = 2
"""So few that fifty refusals are too many for them however slow the machine is."""


@pytest.fixture(autouse=True)
def no_caching(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable caching so that each scrape reads the database."""
    monkeypatch.setattr(app, "CACHE_S", 0.0)
    monkeypatch.setattr("postseal.service.backlog.EVERY_S", 0.0)


@pytest.fixture
def fresh(access: Access, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    """An unused server whose caller cache outlasts any test."""
    monkeypatch.setattr(authentication, "CACHE_TTL_S", 1000.0)
    limits = Settings(sync_burst=100, sync_permits_per_s=0.001, peer_burst=5, peer_permits_per_s=0.001)
    with running_site(access, limits) as site:
        yield site


def scrape(port: int) -> Series:
    """Return all series, keyed by name and labels."""
    with Client(port) as client:
        answer = client.ask(get("/metrics"))
    assert answer.status == 200
    return series_of(answer)


def scraped_until(port: int, name: str, value: float) -> Series:
    """Scrape until a series reaches a value. Each process caches its output for a second."""
    found: Series = {}

    def is_reached() -> bool:
        found.update(scrape(port))
        return found[name] == value

    until(is_reached)
    return found


def series_of(answer: Answer) -> Series:
    """The series of an answer in the Prometheus text format."""
    return {
        sample.name + "".join(f"{{{name}={value}}}" for name, value in sorted(sample.labels.items())): sample.value
        for family in parse(answer.body.decode())
        for sample in family.samples
    }


def changes(before: Series, after: Series, prefix: str) -> Series:
    """Return the nonzero changes in the series of one metric."""
    return {
        name.removeprefix(prefix): after[name] - before.get(name, 0)
        for name in after
        if re.match(rf"{prefix}($|{{)", name) and after[name] != before.get(name, 0)
    }


def heartbeats(device: Device, sequences: range) -> bytes:
    """A batch."""
    return b"\n".join(device.envelope(sequence) for sequence in sequences)


def test_counters_are_exact(fresh: Site) -> None:
    device, token = fresh.device, fresh.device.token.reveal()
    before = scrape(fresh.port)
    # A series that appeared with its first event would hide that event from a rate.
    assert {before[f"postseal_envelopes_total{{outcome={outcome}}}"] for outcome in Outcome} == {0}
    assert {before[f"postseal_refusals_total{{reason={reason}}}"] for reason in Reason} == {0}
    first = device.envelope(1)
    lines = [first, first, device.envelope(4), device.envelope(2), device.envelope(9000), b"{}"]
    assert fresh.ask(post_batch(token, b"\n".join(lines))).status == 200
    assert fresh.ask(post(token, device.envelope(3))).status == 201
    assert fresh.ask(post(token, b"{}")).status == 400
    assert fresh.ask(post(token, b"x" * 400_000)).status == 413
    assert fresh.ask(post_batch(token, heartbeats(device, range(5, 100)))).status == 429
    assert fresh.ask(get("/nowhere")).status == 404
    assert fresh.ask(b"NO\n\n").status == 400
    assert [fresh.ask(post(generate_credential().reveal(), first)).status for _ in range(7)] == [401] * 5 + [429] * 2
    after = scrape(fresh.port)

    assert changes(before, after, "postseal_envelopes_total") == {
        "{outcome=accepted}": 1,
        "{outcome=duplicate}": 1,
        "{outcome=gap}": 1,
        "{outcome=reordered}": 2,
    }
    assert changes(before, after, "postseal_refusals_total") == {
        "{reason=envelope_malformed}": 2,
        "{reason=sequence_beyond_window}": 1,
        "{reason=body_too_large}": 1,
        "{reason=sync_rate_limited}": 1,
        "{reason=not_found}": 1,
        "{reason=request_invalid}": 1,
        "{reason=unauthenticated}": 5,
        "{reason=peer_rate_limited}": 2,
    }
    assert changes(before, after, "postseal_limiter_requests_total") == {
        "{decision=granted}{limiter=sync}": 4,
        "{decision=refused}{limiter=sync}": 1,
        "{decision=granted}{limiter=peer}": 5,
        "{decision=refused}{limiter=peer}": 2,
    }
    assert changes(before, after, "postseal_limiter_permits_total") == {
        "{decision=granted}{limiter=sync}": 9,
        "{decision=refused}{limiter=sync}": 95,
        "{decision=granted}{limiter=peer}": 5,
        "{decision=refused}{limiter=peer}": 2,
    }
    assert changes(before, after, "postseal_signatures_verified_total") == {"": 6}
    lookups = changes(before, after, "postseal_cache_lookups_total")
    assert (lookups.pop("{cache=credentials}{result=miss}"), lookups.pop("{cache=credentials}{result=hit}")) == (8, 4)
    assert sum(lookups.values()) == 6  # Signers can expire from their cache.
    assert after["postseal_processes"] == after["postseal_accepting"] == 1
    # Six batch lines, three single envelopes, and the rate limit's asynchronous audit event.
    scraped_until(fresh.port, "postseal_group_entries_sum", 10)
    groups = scraped_until(fresh.port, "postseal_queue_entries", 0)["postseal_group_entries_count"]
    for name in ("commits_total{result=certain}", "commit_seconds_count", "group_wait_seconds_count"):
        scraped_until(fresh.port, f"postseal_{name}", groups)


def test_retried_groups_and_failures_are_counted_separately(fresh: Site) -> None:
    device = fresh.device
    with as_owner(fresh.access) as owner:
        owner.execute("ALTER TABLE payloads ADD CHECK (sequence <> 2)")
    before = scrape(fresh.port)
    with capture_logs() as events:
        assert fresh.ask(post_batch(device.token.reveal(), heartbeats(device, range(1, 4)))).status == 200
    assert [event["log_level"] for event in events if event["event"] == "refused"] == ["warning"]
    after = scrape(fresh.port)
    assert changes(before, after, "postseal_commits_total") == {
        "{result=rerun}": 1,
        "{result=unavailable}": 1,
        "{result=certain}": 2,
    }
    assert changes(before, after, "postseal_commit_seconds_count") == {"": 4}
    assert changes(before, after, "postseal_group_entries_sum") == {"": 3}
    assert changes(before, after, "postseal_refusals_total") == {"{reason=unavailable}": 1}
    assert changes(before, after, "postseal_unavailable_total") == {"{cause=fault}": 1}


def test_an_internal_error_in_a_group_of_one_is_counted(fresh: Site) -> None:
    with as_owner(fresh.access) as owner:
        owner.execute("ALTER TABLE payloads ADD CHECK (sequence <> 1)")
    before = scrape(fresh.port)
    assert fresh.ask(post(fresh.device.token.reveal(), fresh.device.envelope(1))).status == 503
    after = scrape(fresh.port)
    assert changes(before, after, "postseal_commit_errors_total") == {"": 1}
    assert changes(before, after, "postseal_commits_total") == {"{result=unavailable}": 1}


@pytest.mark.parametrize(
    ("limit", "stub", "is_anonymous", "why"),
    [
        ("http.request.BodyBudget.reserve", Mock(return_value=False), True, "Too many request bodies"),
        ("http.request.BodyBudget.reserve", Mock(return_value=False), False, "Too many request bodies"),
        ("limits.LoopShare.charge", Mock(return_value=True), False, "share of processor time"),
    ],
)
def test_a_callers_excess_is_not_counted_as_a_fault(
    fresh: Site, limit: str, stub: Mock, why: str, *, is_anonymous: bool
) -> None:
    """Regression: unfinished uploads without a credential fired a critical alert, and the log had no cause."""
    before = scrape(fresh.port)
    with pytest.MonkeyPatch.context() as patch, capture_logs() as events:
        patch.setattr(f"postseal.{limit}", stub)
        patch.setattr("postseal.limits.MAX_WAIT_S", -1.0)
        patch.setattr("postseal.limits.LoopShare._may_burst", lambda _share: False)
        answer = fresh.ask(post_batch(None if is_anonymous else fresh.device.token.reveal(), b"{}"))
    after = scrape(fresh.port)
    assert answer.status == 503
    assert changes(before, after, "postseal_refusals_total") == {"{reason=unavailable}": 1}
    assert changes(before, after, "postseal_unavailable_total") == {"{cause=excess}": 1}
    [line] = [event for event in events if event["event"] == "refused"]
    assert (line["cause"], line["log_level"]) == ("excess", "info")
    assert why in line["why"]


def test_a_call_of_a_moved_tenant_is_not_counted_as_a_fault(fresh: Site) -> None:
    """Regression: a credential that this cell can no longer revoke kept a critical alert firing."""
    with as_owner(fresh.access) as owner:
        owner.execute("INSERT INTO fences VALUES (%s, 'moved', gen_random_uuid(), 2)", [fresh.device.tenant])
    before = scrape(fresh.port)
    assert fresh.ask(get("/v1/keys", credential=fresh.device.token.reveal())).status == 503
    assert changes(before, scrape(fresh.port), "postseal_unavailable_total") == {"{cause=fenced}": 1}


def test_a_connection_beyond_the_limit_is_not_counted_as_a_fault(access: Access) -> None:
    with running_site(access, Settings()) as site, capture_logs() as events:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("postseal.http.server.ConnectionLimiter.make_room", Mock(return_value=False))
            patch.setattr(
                "postseal.http.server.ConnectionLimiter.max_connections", property(lambda _: 0), raising=False
            )
            with site.client():
                until(lambda: any(event["event"] == "refused" for event in events))
        found = scrape(site.port)
    assert changes({}, found, "postseal_unavailable_total") == {"{cause=excess}": 1}
    assert [event["why"] for event in events if event["event"] == "refused"] == ["Too many connections. Retry later."]


def test_database_gauges_cover_all_tenants(fresh: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    other = enrol(fresh.access, "other", tenant="umbrella")
    for device, sequences in ((fresh.device, (1, 2, 5, 9)), (other, (3,))):
        for sequence in sequences:
            assert fresh.ask(post(device.token.reveal(), device.envelope(sequence))).status == 201
    with as_owner(fresh.access) as owner:
        owner.execute("UPDATE payloads SET expires_at = now() - interval '7 minutes' WHERE sequence = 1")
        owner.execute("UPDATE payloads SET expires_at = now() + interval '1 hour' WHERE sequence = 5")
        owner.execute("UPDATE identities SET accepted_at = now() - interval '1 hour' WHERE sequence = 5")
        owner.execute("INSERT INTO subscriptions SELECT tenant, project, 'billing', 1 FROM feeds")
        owner.execute("INSERT INTO subscription_cursors SELECT tenant, project, 'billing', 1, head - 1 FROM feeds")
        owner.execute("UPDATE feed_ranges SET appended_at = now() - interval '1 hour'")
    found = scrape(fresh.port)
    assert found["postseal_subscription_lag"] == 1
    assert found["postseal_subscription_lag_seconds"] >= 3600
    assert found["postseal_streams_read"] == found["postseal_streams_with_gaps"] == 2
    assert found["postseal_missing_sequences"] == 2 + 3 + 2
    assert found["postseal_expired_payloads"] == 1
    assert 420 <= found["postseal_expired_payload_age_seconds"] < 1000
    assert 3600 <= found["postseal_oldest_payload_age_seconds"] < 4200
    assert found["postseal_tenants_on_hold"] == 0
    with as_owner(fresh.access) as owner:
        owner.execute(
            "INSERT INTO holds (tenant, hold, reason, account) VALUES (%s, 'x', '', '')", [fresh.device.tenant]
        )
    on_hold = scrape(fresh.port)
    assert on_hold["postseal_tenants_on_hold"] == 1
    assert on_hold["postseal_expired_payloads"] == on_hold["postseal_expired_payload_age_seconds"] == 0
    monkeypatch.setattr("postseal.service.backlog.MAX_STREAMS", 1)
    assert scrape(fresh.port)["postseal_streams_read"] == 1


def test_a_gauge_shows_how_long_a_move_or_deletion_has_paused_a_tenant(fresh: Site) -> None:
    name = "postseal_tenant_pause_seconds"
    assert scrape(fresh.port)[name] == 0
    with as_owner(fresh.access) as owner:

        def read_after(state: str) -> float:
            move, peer = (None, None) if state in ("deleting", "deleted") else (uuid4(), 1)
            owner.execute(SET_FENCE, {"tenant": "umbrella", "state": state, "move": move, "peer": peer})
            return scrape(fresh.port)[name]

        for state in ("leaving", "moved", "arriving", "deleting", "deleted"):
            assert read_after(state) < 3600
            owner.execute("UPDATE fences SET since = since - interval '1 hour'")
            age_s = read_after(state)  # A repeated command does not restart the count.
            assert age_s == 0 if state in ("moved", "deleted") else age_s >= 3600


def test_slow_database_does_not_block_the_scrape(fresh: Site) -> None:
    before = scrape(fresh.port)
    with as_owner(fresh.access) as owner, owner.transaction():
        owner.execute("LOCK TABLE streams")
        after = scrape(fresh.port)
    name = "postseal_backlog_read_timestamp_seconds"
    assert after[name] == before[name] > 0
    assert scrape(fresh.port)[name] > before[name]


@pytest.mark.anyio
@pytest.mark.parametrize("duration_s", [0, 1000])
async def test_a_failing_query_does_not_freeze_the_other_gauges(
    access: Access, monkeypatch: pytest.MonkeyPatch, duration_s: int
) -> None:
    now_s = 0

    async def read_gaps(_connection: object) -> backlog.Gauges:
        nonlocal now_s
        now_s += duration_s
        raise TimeoutError

    async def read_dead(_connection: object) -> backlog.Gauges:
        return {"dead_letters": 42}

    monkeypatch.setattr(backlog, "time", SimpleNamespace(monotonic=lambda: now_s, time=lambda: 1.0))
    monkeypatch.setattr(backlog, "read_gaps", read_gaps)
    monkeypatch.setattr(backlog, "read_dead", read_dead)
    async with running_service(Settings(), access) as service:
        read = service.metrics.exposed().get_sample_value
        await service.backlog.refresh()
        if duration_s:
            assert read("postseal_dead_letters") == 0
            await service.backlog.refresh()
        assert (read("postseal_dead_letters"), read("postseal_backlog_read_timestamp_seconds")) == (42, 0)


def test_request_data_never_reaches_metrics(fresh: Site, seed: int) -> None:
    chance, device = random.Random(seed), fresh.device
    series = set(scrape(fresh.port))
    for number in range(5):
        junk = f"canary{number}" + "".join(chance.choices('abc/"\\{}=%\n\t', k=chance.randrange(1, 30)))
        word = re.sub(r"[^a-z0-9]", "", junk)
        route = {"tenant": word, "project": word, "producer": word}
        for request in (
            get(f"/{word}/metrics?{word}", word, x_forwarded_for=word, accept=f"application/{word};version={word}"),
            post(word, junk.encode(), content_type=word),
            post(device.token.reveal(), device.envelope(1, route=route)),
            f"{word} / HTTP/9.9\r\n\r\n".encode(),
        ):
            assert fresh.ask(request).status >= 400
    answer = fresh.ask(get("/metrics"))
    assert set(series_of(answer)) == series
    for canary in ("canary", device.token.reveal()[36:], device.tenant, device.project, device.name, "127.0.0.1"):
        assert canary not in answer.body.decode()


def test_format_follows_the_accept_header(site: Site) -> None:
    plain = site.ask(get("/metrics"))
    assert plain.headers["content-type"].startswith("text/plain; version=0.0.4")
    accept = "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.2,*/*;q=0.1"
    opened = site.ask(get("/metrics", accept=accept))
    assert opened.headers["content-type"].startswith("application/openmetrics-text; version=1.0.0")
    read_openmetrics = openmetrics.text_string_to_metric_families  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType] - untyped there
    names = [family.name for family in parse(plain.body.decode())]
    assert names == [family.name for family in read_openmetrics(opened.body.decode())]
    assert site.ask(get("/metrics", accept="text/plain;version=x,application/openmetrics-text;version=y")).status == 200


def test_output_is_cached(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "CACHE_S", 1000.0)
    first = site.ask(get("/metrics"))
    monkeypatch.setattr(backlog.Backlog, "refresh", None)
    assert site.ask(get("/metrics")).body == first.body


@pytest.mark.anyio
async def test_a_caller_that_leaves_does_not_cancel_the_scrape(access: Access, monkeypatch: pytest.MonkeyPatch) -> None:
    """The cancelled read counted as the latest, so a stranger could keep the backlog gauges from changing."""
    monkeypatch.setattr(backlog, "EVERY_S", 1000.0)
    monkeypatch.setattr(backlog, "DEADLINE_S", 30.0)
    is_reading, may_end = asyncio.Event(), asyncio.Event()

    async def read_gaps(_connection: object) -> backlog.Gauges:
        is_reading.set()
        await may_end.wait()
        return {"streams": 42}

    monkeypatch.setattr(backlog, "read_gaps", read_gaps)
    async with running_service(Settings(), access) as service:
        endpoints, request = app.StatusEndpoints(service), SimpleNamespace(scope={"headers": []})
        leaving, staying = (asyncio.create_task(endpoints.metrics(request)) for _ in range(2))
        await is_reading.wait()
        leaving.cancel()
        may_end.set()
        assert b"streams_read 42.0" in (await staying).body


def test_each_refusal_is_logged_without_secrets(fresh: Site) -> None:
    device, token, stranger = fresh.device, fresh.device.token.reveal(), generate_credential().reveal()
    with capture_logs() as events:
        fresh.ask(post_batch(token, b"{}\n" + device.envelope(9000) + b"\n[]"))
        fresh.ask(post_batch(token, heartbeats(device, range(1, 101))))
        for _ in range(6):
            fresh.ask(post(stranger, device.envelope(1)))
        fresh.ask(b"NO\n\n")
    lines = [event for event in events if event["event"] == "refused"]
    assert [(line["reason"], line["device"]) for line in lines] == [
        ("envelope_malformed", device.name),
        ("sequence_beyond_window", device.name),
        ("envelope_malformed", device.name),
        ("sync_rate_limited", device.name),
        *[("unauthenticated", None)] * 5,
        ("peer_rate_limited", None),
        ("request_invalid", None),
    ]
    # The two lines that are malformed share one audit event.
    assert len({line["correlation_id"] for line in lines}) == len(lines) - 1
    assert lines[0]["correlation_id"] == lines[2]["correlation_id"]
    assert {line["peer"] for line in lines} == {"127.0.0.1"}
    assert not any(secret[36:] in json.dumps(events) for secret in (token, stranger))


def test_a_failed_authentication_logs_only_the_id_of_a_well_formed_credential(fresh: Site) -> None:
    with capture_logs() as events:
        for secret in ("s" * 43, "s" * 42):
            assert fresh.ask(post(f"ps_{'0' * 32}_{secret}", b"{}")).status == 401
    ids = [event["credential_id"] for event in events if event["event"] == "refused"]
    assert ids == ["00000000-0000-0000-0000-000000000000", None]
    assert "sss" not in json.dumps(events)


def test_refusal_log_is_rate_limited_per_reason(fresh: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(responses, "LOG_LINES_PER_S", LOG_LINES_PER_S)
    began_s = time.monotonic()
    with capture_logs() as events:
        with fresh.client() as client:
            statuses = [client.ask(get("/nowhere")).status for _ in range(50)]
        seconds_begun = int(time.monotonic() - began_s) + 1
        assert fresh.ask(post(None, b"{}")).status == 401
        counted = scrape(fresh.port)["postseal_refusals_total{reason=not_found}"]
        until(lambda: sum(event.get("refusals", 1) for event in events if event.get("reason") == "not_found") == 50)
    assert statuses == [404] * 50
    assert counted == 50
    logged = [event["event"] for event in events if event.get("reason") == "not_found"]
    assert logged.count("refused") <= LOG_LINES_PER_S * seconds_begun
    assert "refusal log lines suppressed" in logged
    assert [event["event"] for event in events if event.get("reason") == "unauthenticated"] == ["refused"]


def test_exited_process_keeps_counters_but_not_gauges(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path))
    monkeypatch.setattr(values, "ValueClass", values.ValueClass)
    made: list[Metrics] = []
    for number, envelopes in ((1, 3), (2, 4)):
        share_as(number)
        made.append(Metrics())
        made[-1].processes.set(1)
        made[-1].envelopes[Outcome.GAP].inc(envelopes)

    def shown() -> tuple[float | None, float | None]:
        exposed = made[0].exposed()
        gaps = exposed.get_sample_value("postseal_envelopes_total", {"outcome": "gap"})
        return exposed.get_sample_value("postseal_processes"), gaps

    assert shown() == (2, 7)
    mark_dead(1, str(tmp_path))
    assert shown() == (1, 7)
    share_as(1)
    successor = Metrics()
    successor.processes.set(1)
    successor.envelopes[Outcome.GAP].inc()
    assert shown() == (2, 8)
    values.close_all_multiprocess_files()


def test_alerts_see_children_that_never_got_to_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path))
    monkeypatch.setattr(values, "ValueClass", values.ValueClass)
    share_as(1)
    read = Metrics().exposed().get_sample_value
    monkeypatch.setattr("postseal.metrics._STARTED_S", 1e10)
    share_as(2)
    mark_dead(2, str(tmp_path))
    assert (read("postseal_process_start_time_seconds"), read("postseal_backlog_read_timestamp_seconds")) == (1e10, 0)
    values.close_all_multiprocess_files()


def test_one_scrape_shows_all_processes(access: Access, tmp_path: Path) -> None:
    device = enrol(access)
    with running_family(access, tmp_path) as family:
        port = family.port

        def send(sequences: range) -> Series:
            # Each on a connection of its own, so that both processes get some.
            for sequence in sequences:
                with Client(port) as client:
                    assert client.ask(post(device.token.reveal(), device.envelope(sequence))).status == 201
            return scrape(port)

        found = send(range(1, 41))
        assert found["postseal_envelopes_total{outcome=accepted}"] == found["postseal_group_entries_sum"] == 40
        assert found["postseal_processes"] == 2
        # Alerts use `rate` and `increase`, which miss the first failure unless the series starts at 0.
        assert found["postseal_unavailable_total{cause=fault}"] == found["postseal_commit_errors_total"] == 0
        files = set(tmp_path.rglob("*.db"))
        assert len({file.stem.rpartition("_")[2] for file in files}) == 2

        killed = family.children()[0]
        os.kill(killed, signal.SIGKILL)
        until(lambda: killed not in family.children())
        send(range(41, 81))
        # A cached response from before the kill also shows two processes, so wait for a newer one first.
        scraped_until(port, "postseal_envelopes_total{outcome=accepted}", 80)
        scraped_until(port, "postseal_processes", 2)
        assert set(tmp_path.rglob("*.db")) == files
    assert list(tmp_path.iterdir()) == []
