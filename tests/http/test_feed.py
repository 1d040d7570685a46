"""The project feed and its subscriptions, over HTTP."""

import asyncio
import hashlib
import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, Mock
from uuid import uuid4

import pytest
from feed_project import TASK, Project, summarise
from raw_http import get, post_batch
from served import Site, running_site

from fleet import as_owner, enrol, payload_of
from postseal.database import arrays
from postseal.database.pool import Database
from postseal.delivery.sweep import composed_sweep
from postseal.feed import polls, subscriptions
from postseal.feed.events import CLOUDEVENTS, FeedPage, FeedReader
from postseal.http.routing import ApiRequest
from postseal.ingest import store
from postseal.recovery.invariants import CHECKS
from postseal.registry import feed
from postseal.registry.authentication import CALLS, Authenticator
from postseal.settings import Settings
from postseal.wire.envelope import unwrap
from until import until, waits_for_lock


@pytest.fixture
def project(site: Site) -> Iterator[Project]:
    yield Project.create(site)
    with as_owner(site.access) as owner:
        for invariant in ("feed positions", "feed sequences", "subscriptions"):
            assert owner.execute(CHECKS[invariant]).fetchall() == []


def test_an_event_has_its_data_and_on_request_its_envelope(project: Project):
    assert project.get("events").document == {"items": [], "next": 0, "check": "", "head": 0}
    [body] = project.send(project.a, 1, issuedAtMs=0)
    payload, [item] = payload_of(body), project.get("events").document["items"]
    [retained] = project.get("streams/a/envelopes").document["items"]
    assert item == {"position": 1, "type": "event", "check": item["check"], "device": "a", "kind": "heartbeat"} | {
        name: (payload | retained)[name]
        for name in ("sequence", "eventId", "issuedAtMs", "data", "eventIdentity", "acceptedAtMs")
    }
    assert project.get("events?envelope=true").document["items"] == [item | {"envelope": json.loads(body)}]

    project.operate("projects/apollo/streams/a/raise-floor", floor=9, reason="lost", force=True)
    answer = project.get("events?envelope=true", accept=CLOUDEVENTS)
    assert (answer.headers["content-type"], answer.headers["postseal-next"]) == (CLOUDEVENTS, "2")
    event, closed = json.loads(answer.body)
    assert (event["id"], event["type"], event["data"]) == (payload["eventId"], "heartbeat", payload["data"])
    assert (event["specversion"], event["time"][-1], event["envelope"]) == ("1.0", "Z", body.decode())
    assert (event["issuedatms"], "issuedatms" in closed) == ("0", False)
    assert (closed["type"], closed["data"]["lastSequence"]) == ("postseal.feed.closed", 9)


def test_events_behind_a_gap_appear_when_it_is_filled_closed_or_retired(project: Project):
    [duplicate, *_] = project.send(project.a, 1, 3, 6, 10)
    project.send(project.b, 1)
    project.site.ask(post_batch(project.a.token.reveal(), duplicate))
    assert project.read() == ["1:a1", "2:b1"]
    project.send(project.a, 2)
    project.operate("projects/apollo/streams/a/raise-floor", floor=7, reason="lost")
    assert project.read()[2:] == ["3:a2", "4:a3", "5:a4 closed 5", "6:a6", "7:a7 closed 7"]
    project.operate("devices/a/retire")
    for floor in (9, 2**52):
        project.operate("projects/apollo/streams/a/raise-floor", floor=floor, reason="lost", force=True)
    assert project.read("limit=1")[7:] == ["8:a8 closed 9", "9:a10", f"10:a11 closed {2**52}"]


@pytest.mark.parametrize(
    ("bound", "value"), [("MAX_RANGES", 1), ("MAX_EVENTS", 2), ("PAGE_BYTES", 1), ("PAGE_BYTES", 10**6)]
)
def test_filters_and_page_bounds_neither_skip_nor_repeat(
    project: Project, monkeypatch: pytest.MonkeyPatch, bound: str, value: int
):
    monkeypatch.setattr(f"postseal.feed.events.{bound}", value)
    project.send(project.a, 1, 2, 3)
    project.send(project.b, 1, 2, data=TASK)
    project.send(project.a, 4, data=TASK)
    project.send(project.b, 3)
    everything = ["1:a1", "2:a2", "3:a3", "4:b1", "5:b2", "6:a4", "7:b3"]
    partition_of = {name: 1 + int.from_bytes(hashlib.sha256(name.encode()).digest()[:2]) % 5 for name in "ab"}
    assert partition_of["a"] != partition_of["b"]
    for limit in (1, 2, 100):
        assert project.read(f"limit={limit}") == everything
        assert project.read(f"limit={limit}&kind=task-status") == everything[3:6]
        assert project.read(f"limit={limit}&kind=task-status&device=a") == ["6:a4"]
        for name, number in partition_of.items():
            assert project.read(f"limit={limit}&partition={number}/5") == [each for each in everything if name in each]
    assert len(project.get("events?limit=2").document["items"]) == (1 if (bound, value) == ("PAGE_BYTES", 1) else 2)


def test_envelopes_count_towards_the_size_of_a_page(project: Project, monkeypatch: pytest.MonkeyPatch):
    """Batches with envelopes took more than twice the memory that the limit on waiting webhooks assumes."""
    bodies = project.send(project.a, *range(1, 8))
    monkeypatch.setattr("postseal.feed.events.PAGE_BYTES", sum(len(unwrap(body).payload) for body in bodies))
    assert [len(project.get(f"events{query}").document["items"]) for query in ("", "?envelope=true")] == [7, 3]


def test_a_filter_warns_until_its_tenant_has_the_kind(project: Project):
    other = Project.create(project.site)
    assert "warning" not in project.get("events?kind=heartbeat").document
    assert "'job.status' exists" in project.get("events?kind=job.status").document["warning"]
    project.sql("INSERT INTO kinds (tenant, kind, schema, account) VALUES (%s, 'job.status', '{}', 'test')")
    assert ["warning" in each.get("events?kind=job.status").document for each in (project, other)] == [False, True]


def test_a_filter_warns_of_a_device_that_the_project_does_not_have(project: Project):
    assert "warning" not in project.get(f"events?device={project.a.name}").document
    assert "has the device 'typo'" in project.get("events?device=typo").document["warning"]


def test_idle_polls_look_up_an_existing_kind_once(project: Project, monkeypatch: pytest.MonkeyPatch):
    """Regression: each empty page cost another transaction."""
    monkeypatch.setattr("postseal.http.feed.read_kind_names", lookup := AsyncMock(return_value=["job.status"]))
    for _ in range(3):
        assert "warning" not in project.get("events?kind=job.status").document
    assert lookup.await_count == 1


def test_a_filter_costs_what_it_examines(project: Project, monkeypatch: pytest.MonkeyPatch):
    project.send(project.a, *range(1, 101))
    charged: list[int] = []
    monkeypatch.setattr(Authenticator, "charge_caller", lambda _self, _caller, permits: charged.append(permits))
    assert project.read("kind=other") == []
    assert sum(charged) >= 10


def test_a_filter_charges_once_for_each_item(project: Project, monkeypatch: pytest.MonkeyPatch):
    """Regression: a returned event was charged twice, and an expired event that was not returned was free."""
    project.send(project.a, *range(1, 101))
    monkeypatch.setattr(Authenticator, "charge_caller", charge := Mock())

    def cost(query: str) -> int:
        charge.reset_mock()
        assert project.get(f"events?{query}").document["items"]
        return sum(call.args[-1] for call in charge.call_args_list)

    assert cost("kind=heartbeat") == cost("device=a")
    project.sql("DELETE FROM payloads WHERE tenant = %s")
    assert cost("kind=heartbeat&limit=1") >= 10


@pytest.mark.parametrize(("query", "status"), [("after=2&check=00", 409), ("after=0", 200)], ids=["lost", "trimmed"])
@pytest.mark.parametrize("selection", ["device=b", "limit=100"])
def test_a_scan_is_charged_even_if_the_read_returns_no_event(
    project: Project, monkeypatch: pytest.MonkeyPatch, selection: str, query: str, status: int
):
    """Regression: a wrong check or a trimmed position made the scan of 5,000 ranges free."""
    project.send(project.a, 1)
    project.send(project.a, *range(2, 101))
    project.sql("DELETE FROM payloads WHERE tenant = %s AND sequence = 1")
    project.sql("DELETE FROM feed_ranges WHERE tenant = %s AND last_position = 1")
    charged: list[int] = []
    monkeypatch.setattr(Authenticator, "charge_caller", lambda _self, _caller, permits: charged.append(permits))
    assert project.get(f"events?{selection}&{query}").status == status
    assert sum(charged) == 3


def test_a_later_position_is_not_visible_before_an_earlier_one(project: Project, monkeypatch: pytest.MonkeyPatch):
    """The first commit is held after it has taken its position. The second has to wait for it."""
    monkeypatch.setattr(store, "BEGIN_GROUP", store.BEGIN_WITH_INDEX_PLANS)
    project.send(project.a, 1)
    closed = feed.FeedRange(feed.FeedKey(project.b.tenant, "apollo"), project.b.stream, 1, 4, is_closed=True)
    body = post_batch(project.a.token.reveal(), project.a.envelope(2))
    with ThreadPoolExecutor(1) as pool, as_owner(project.site.access) as first:
        with first.transaction():
            first.execute(
                "UPDATE streams SET floor = 4, contiguous = 4, highest = 4 WHERE stream = %s", [closed.stream]
            )
            cursor = first.cursor()
            arrays.register(cursor)
            cursor.execute(feed.APPEND, feed.append_call([closed]).parameters)
            second = pool.submit(until, lambda: "outcome" in project.site.ask(body).lines[0])
            until(lambda: waits_for_lock(project.site.access))
            assert project.read() == ["1:a1"]
        second.result()
    assert project.read() == ["1:a1", "2:b1 closed 4", "3:a2"]


def test_a_long_poll_wakes_for_its_selection_in_any_process(project: Project, monkeypatch: pytest.MonkeyPatch):
    is_waiting, read_heads = threading.Event(), polls.read_heads

    async def spy(*arguments: Any) -> Any:
        heads = await read_heads(*arguments)
        is_waiting.set()
        return heads

    monkeypatch.setattr(polls, "read_heads", spy)
    monkeypatch.setattr(polls, "POLL_S", 600.0)
    with running_site(project.site.access, Settings(), device=project.a) as other, ThreadPoolExecutor(1) as pool:
        reader = replace(project, site=other)
        for sequence, writer in enumerate((reader, project), 1):
            is_waiting.clear()
            waiting = pool.submit(reader.get, f"events?wait=30&device=b&after={2 * sequence - 2}")
            until(is_waiting.is_set)
            writer.send(project.a, sequence)
            writer.send(project.b, sequence)
            assert summarise(waiting.result().document) == [f"{2 * sequence}:b{sequence}"]


@pytest.mark.parametrize(("burst_used", "pause_s"), [(0, 1e-6), (2, 64e-6)])
def test_partitions_are_read_less_often_when_permits_are_scarce(
    project: Project, monkeypatch: pytest.MonkeyPatch, burst_used: int, pause_s: float
):
    """Each commit woke all 64 readers of one credential, which reached its limit at 40 events a second."""
    pauses, sleep, charge = list[float](), asyncio.sleep, Authenticator.charge_caller
    monkeypatch.setattr("postseal.http.feed.REREAD_S", 1e-6)
    monkeypatch.setattr(asyncio, "sleep", lambda delay_s: pauses.append(delay_s) or sleep(delay_s))
    monkeypatch.setattr(Authenticator, "charge_caller", lambda *call: charge(*call[:2], burst_used * CALLS.burst))
    monkeypatch.setattr(ApiRequest, "wait_for_more", lambda *_: sleep(0, result=False))
    assert project.get("events?wait=30&partition=1/64").status == 200
    assert pause_s in pauses


def test_retention_skips_nothing_silently(project: Project, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(feed, "FEEDS_PER_TRIM", 1)  # Regression: one sweep reached only the first feeds.
    project.sql("INSERT INTO feeds (tenant, project, head) SELECT %s, 'a' || n, 0 FROM generate_series(1, 5) AS n")

    async def sweep() -> None:
        async with composed_sweep(Settings(), project.site.access) as sweeper:
            await sweeper.once()

    def swept() -> list[str]:
        asyncio.run(sweep())
        return project.read()

    for sequence in range(1, 5):
        project.send(project.a, sequence)
    project.call(**{"from": 1})
    project.sql("UPDATE payloads SET expires_at = now() WHERE tenant = %s AND sequence <> 3")
    project.operate("holds", hold="case", reason="court")
    assert project.read() == ["1:a1", "2:a2", "3:a3", "4:a4"]
    project.operate("holds/case/release", reason="over")
    expired = ["1:a1 expired", "2:a2 expired", "3:a3", "4:a4 expired"]
    assert project.read("kind=heartbeat") == swept() == expired
    project.sql("UPDATE feed_ranges SET appended_at = now() - interval '8 days' WHERE tenant = %s")
    assert swept() == ["1: trimmed", *expired[1:]]  # The subscription needs 2.
    project.call("/ack", position=4)
    assert swept() == ["2: trimmed", *expired[2:]]  # 3 has a payload.
    project.sql("UPDATE payloads SET expires_at = now() WHERE tenant = %s")
    assert swept() == ["4: trimmed"]
    project.send(project.b, 1)
    assert project.read() == ["4: trimmed", "5:b1"]


def test_acknowledging_is_cumulative_and_idempotent(project: Project):
    project.send(project.a, 1, 2, 3)
    assert [project.call().status, project.call(**{"from": "now"}).status, project.call(kind="x").status] == [
        201,
        200,
        409,
    ]
    assert [project.call("/ack", position=n).document["position"] for n in (2, 2, 1)] == [2, 2, 2]
    assert (
        project.call("/ack", position=4).reason
        == project.call("/ack", position=3, check="00").reason
        == "position_lost"
    )
    assert summarise(project.get("subscriptions/billing/events").document) == ["3:a3"]
    assert project.get("subscriptions/billing").document["lag"] == 1
    assert project.call(name="late", device="b", **{"from": "now"}).document["positions"] == [3]
    project.send(project.a, 4)
    project.send(project.b, 1)
    assert summarise(project.get("subscriptions/late/events").document) == ["5:b1"]


def test_an_ack_checks_its_position_in_the_transaction_that_stores_it(
    project: Project, monkeypatch: pytest.MonkeyPatch
):
    """Regression: a failover between two transactions stored a position beyond the head, and events were skipped."""
    project.send(project.a, 1, 2, 3)
    project.call()
    transact = Database.transact

    async def transact_after_failover(database: Database, work: Any, **options: Any) -> Any:
        if options["tenant"] == project.a.tenant:
            project.sql("UPDATE feeds SET head = 1 WHERE tenant = %s")
        return await transact(database, work, **options)

    with monkeypatch.context() as patch:
        patch.setattr(Database, "transact", transact_after_failover)
        response = project.call("/ack", position=3)
    project.sql("UPDATE feeds SET head = 3 WHERE tenant = %s")  # The devices have resent their events.
    assert project.get("subscriptions/billing").document["positions"] == [0]
    assert response.reason == "position_lost"


def test_a_read_from_the_cursor_notices_a_failover_after_it_has_read_the_cursor(
    project: Project, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the page began after a lost acknowledgement, and the next one skipped the events before it."""
    project.send(project.a, 1, 2)
    project.send(project.b, 1)
    project.call()
    project.call("/ack", position=2)
    read = FeedReader.read

    async def read_after_failover(reader: FeedReader, *arguments: Any) -> FeedPage:
        project.sql("UPDATE subscription_cursors SET position = 0 WHERE tenant = %s")
        project.sql("UPDATE feed_ranges SET appended_at = now() WHERE tenant = %s")  # Other events have the positions.
        return await read(reader, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(FeedReader, "read", read_after_failover)
        assert project.get("subscriptions/billing/events").document.get("items") is None
    assert summarise(project.get("subscriptions/billing/events").document) == ["1:a1", "2:a2", "3:b1"]


@pytest.mark.parametrize("place", [{"name": "c"}, {"name": "a", "project": "zeus"}])
def test_a_read_returns_no_event_of_a_stream_that_takes_an_id_after_a_failover(
    project: Project, monkeypatch: pytest.MonkeyPatch, place: dict[str, Any]
):
    """Regression: the ranges came from the old primary, and the page had the data of another project or device."""
    project.send(project.a, 1)
    foreign = json.dumps(replace(project.a, **place).payload(1)).encode()
    load_events = FeedReader._load_events

    async def load_after_failover(reader: FeedReader, wanted: list[Any]) -> Any:
        with as_owner(project.site.access) as owner:
            owner.execute("UPDATE payloads SET payload = %s WHERE stream = %s", [foreign, project.a.stream])
        return await load_events(reader, wanted)

    monkeypatch.setattr(FeedReader, "_load_events", load_after_failover)
    assert project.get("events").status == 503


def test_a_conflict_suggests_the_old_cursor_only_if_no_wanted_event_was_skipped(project: Project):
    project.call(kind="heartbeat", device="a")
    assert "start after position 0" in project.call(kind="heartbeat", device="a", partitions=2).document["detail"]
    for other_filter in ({"kind": "task-status", "device": "a"}, {"kind": "heartbeat"}):
        detail = project.call(**other_filter).document["detail"]
        assert "read from the start" in detail
        assert detail.endswith("gets its earlier events again")


def test_a_claim_or_a_seek_fences_the_reader_of_a_partition(project: Project):
    project.send(project.a, 1, 2)
    project.call(partitions=2)
    old, new, other = (project.call("/claim", partition=name).document["reader"] for name in ("1/2", "1/2", "2/2"))
    assert project.call("/claim").reason == project.call("/claim", partition="3/3").reason == "conflict"
    for reader in (old, other, None):
        assert project.call("/ack", partition="1/2", reader=reader, position=2).reason == "reader_fenced"
        assert (
            project.get(f"subscriptions/billing/events?partition=1/2&reader={reader or ''}").reason == "reader_fenced"
        )
    project.call("/ack", partition="1/2", reader=new, position=1)
    project.call("/ack", partition="2/2", reader=other, position=2)
    assert project.get("subscriptions/billing").document["positions"] == [1, 2]
    project.operate("projects/apollo/subscriptions/billing/seek", position="start")
    assert project.call("/ack", partition="1/2", reader=new, position=2).reason == "reader_fenced"
    assert project.call("/claim", partition="1/2").document["position"] == 0


def test_a_waiting_reader_is_checked_before_its_page_is_read(project: Project, monkeypatch: pytest.MonkeyPatch):
    """Each request kept a page of a megabyte while it waited for a connection to check its reader."""
    project.call()
    reader, sizes, read = project.call("/claim").document["reader"], list[int](), FeedReader.read

    async def note_size(self: FeedReader, *arguments: Any) -> FeedPage:
        page = await read(self, *arguments)
        sizes.append(len(page.items))
        return page

    monkeypatch.setattr(FeedReader, "read", note_size)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(project.get, f"subscriptions/billing/events?wait=30&reader={reader}")
        until(lambda: sizes)
        project.call("/claim")
        project.send(project.a, 1)
        assert waiting.result().reason == "reader_fenced"
    assert not any(sizes)


@pytest.mark.parametrize("ended_by", ["seek", "claim"])
def test_a_delayed_copy_of_a_claim_does_not_revive_its_reader(project: Project, ended_by: str):
    """The revived reader's next acknowledgement undid the seek."""
    project.send(project.a, 1, 2)
    project.call()
    old = project.call("/claim", reader=str(uuid4())).document["reader"]
    assert project.call("/claim", reader=old).document == {"reader": old, "position": 0}
    if ended_by == "seek":
        project.operate("projects/apollo/subscriptions/billing/seek", position="start")
    else:
        project.call("/claim")
    assert project.call("/claim", reader=old).reason == "reader_fenced"
    assert project.call("/ack", reader=old, position=2).reason == "reader_fenced"


def test_a_delayed_claim_does_not_take_over_a_new_subscription_of_the_same_name(project: Project):
    """The delayed acknowledgement that followed made the new reader skip events."""
    project.send(project.a, 1, 2)
    old = {"reader": str(uuid4()), "createdAtMs": project.call().document["createdAtMs"]}
    assert project.call("/claim", **old).document["position"] == 0
    project.operate("projects/apollo/subscriptions/billing/delete")
    assert "restart the reader at position 0" in project.call("/claim", **old).document["detail"]
    project.call()
    assert project.call("/claim", **old).reason == "reader_fenced"
    assert project.call("/ack", reader=old["reader"], position=2).reason == "reader_fenced"


def test_nothing_crosses_a_tenant_or_a_project(project: Project):
    other = Project.create(project.site)
    project.send(project.a, 1, 2)
    project.send(enrol(project.site.access, "c", tenant=project.a.tenant, project="gemini"), 1)
    other.send(other.b, 1)
    project.call()
    assert (project.read(), other.read()) == (["1:a1", "2:a2"], ["1:b1"])
    refused = [
        other.get("subscriptions/billing"),
        other.get("subscriptions/billing/events"),
        other.call("/claim"),
        other.call("/ack", position=1),
        project.site.ask(get("/v1/projects/gemini/events", project.consumer)),
        project.get("events", postseal_tenant=other.a.tenant),
    ]
    assert {answer.reason for answer in refused} == {"not_found"}
    other.call(**{"from": "now"})
    other.operate("projects/apollo/subscriptions/billing/delete")
    assert project.get("subscriptions/billing").document["positions"] == [0]
    for credential in (project.a.token.reveal(), project.operator):
        assert replace(project, consumer=credential).get("events").reason == "role_forbidden"


def test_invalid_requests_are_refused(project: Project, monkeypatch: pytest.MonkeyPatch):
    for query in ("partition=0/2", "partition=3/2", "partition=1/65", "kind=%00", "after=-1", "check=x"):
        assert project.get(f"events?{query}").reason == "request_invalid"
    assert project.get("events?after=1").reason == project.call(**{"from": 1}).reason == "position_lost"
    monkeypatch.setattr(subscriptions, "MAX_SUBSCRIPTIONS", 1)
    assert [project.call(name=name).status for name in ("one", "two", "one")] == [201, 409, 200]


@pytest.mark.parametrize(("weight", "is_accepted"), [("0", False), ("0.000", False), ("0.05", True), ("1", True)])
def test_the_weight_zero_declines_cloudevents(project: Project, weight: str, is_accepted: bool):
    answer = project.get("events", accept=f"{CLOUDEVENTS}; charset=utf-8; q={weight}, application/json;q=0.01")
    assert answer.headers["content-type"] == (CLOUDEVENTS if is_accepted else "application/json")


def test_only_the_start_of_an_accepted_item_is_a_media_type(project: Project):
    for accept, expected in ((f"a/b, {CLOUDEVENTS}", CLOUDEVENTS), (f'*/*; a="{CLOUDEVENTS}"', "application/json")):
        assert project.get("events", accept=accept).headers["content-type"] == expected
