"""Only certain commits are acknowledged, and a retry stores each envelope exactly once.

The faults are real: failing or sleeping triggers, cancelled or terminated backends, and cut connections. Afterwards the
same service acknowledges the same envelopes without a restart.
"""

import asyncio
import gc
import tempfile
from collections.abc import AsyncIterator, Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, LiteralString

import pytest
from structlog.testing import capture_logs
from triggers import WRITES, raising, raising_first, trigger
from wire_proxy import Fault, WireProxy, proxied

from fleet import Device, as_owner, enrol, locked_stream, stored
from postseal import limits
from postseal.database.access import Access
from postseal.database.transaction import SET_BOUNDS_AND_PLANS, STATEMENT_TIMEOUT, begin_with
from postseal.errors import Outcome, Reason, Receipt, Refusal, Unavailable, Verdict
from postseal.feed.polls import LongPolls
from postseal.ingest import commit, store
from postseal.registry.feed import FeedKey
from postseal.registry.tenants import INSERT_PROJECT
from postseal.service.compose import Service, running_service
from postseal.settings import Settings
from until import until_async

pytestmark = pytest.mark.anyio

RETRIES = 400
RETRY_PAUSE_S = 0.1
BOUND_S = 40.0
AT_COMMIT_SLEEP = "PERFORM pg_sleep(60);"
ENVELOPES = 3


def batch(device: Device) -> list[bytes]:
    """Three envelopes that are new."""
    return [device.envelope(sequence) for sequence in range(1, ENVELOPES + 1)]


async def send(service: Service, device: Device, bodies: list[bytes]) -> list[Verdict]:
    """Return the verdicts, which must arrive within the guaranteed time."""
    async with asyncio.timeout(BOUND_S):
        verdicts = await service.inbox.receive_batch(device.inbound(b"\n".join(bodies)))
    assert isinstance(verdicts, list)
    return verdicts


def words(verdicts: list[Verdict]) -> list[Outcome | Reason]:
    """Outcome or reason of each."""
    return [v.outcome if isinstance(v, Receipt) else v.reason for v in verdicts]


def require_unavailable(verdicts: list[Verdict]) -> None:
    """Assert that no envelope is acknowledged."""
    assert words(verdicts) == [Reason.UNAVAILABLE] * len(verdicts)


async def require_retry(access: Access, service: Service, device: Device, bodies: list[bytes]) -> set[Outcome]:
    """Retry until all envelopes are acknowledged, assert that each is stored once, and return the outcomes."""
    results: list[Outcome | Reason] = []
    for _ in range(RETRIES):
        results = words(await send(service, device, bodies))
        if Reason.UNAVAILABLE not in results:
            break
        await asyncio.sleep(RETRY_PAUSE_S)  # the first attempt still holds its locks
    assert set(results) <= {Outcome.ACCEPTED, Outcome.DUPLICATE}
    kept = stored(access, device)
    assert kept.cursor == (0, len(bodies), len(bodies))
    assert kept.sequences.keys() == kept.payloads == set(range(1, len(bodies) + 1))
    news = [outcome for outcome, _ in kept.audits if outcome != Outcome.DUPLICATE]
    assert news == [Outcome.ACCEPTED] * len(bodies)
    return {outcome for outcome in results if isinstance(outcome, Outcome)}


def require_nothing_written(access: Access, device: Device) -> None:
    """Assert that no identity, payload, audit event or cursor was written."""
    kept = stored(access, device)
    assert (kept.cursor, kept.sequences, kept.payloads, kept.audits) == ((0, 0, 0), {}, set(), [])


@pytest.mark.parametrize("sqlstate", ["23505", "40001", "53100"])
async def test_failed_write_acknowledges_nothing_and_rolls_back_the_group(
    access: Access, service: Service, sqlstate: str
):
    for number, table in enumerate(WRITES):
        device = enrol(access, tenant=f"tenant-{number}")
        bodies = batch(device)[: 1 if table == "feed_ranges" else None]  # Events behind a gap need no feed row.
        with trigger(access, table, raising(sqlstate)):
            require_unavailable(await send(service, device, bodies))
            require_nothing_written(access, device)
        assert await require_retry(access, service, device, bodies) == {Outcome.ACCEPTED}


@pytest.mark.parametrize("sqlstate", ["22003", "23514"])
async def test_poison_envelope_fails_alone(access: Access, service: Service, device: Device, sqlstate: str):
    """SQLSTATE classes 22 and 23 are caused by one envelope, so the rest of the group is acknowledged."""
    event = "00000000-0000-4000-8000-000000000002"
    bodies = [device.envelope(1), device.envelope(2, eventId=event), device.envelope(3)]
    with trigger(access, "identities", raising(sqlstate, only_event=event)):
        results = words(await send(service, device, bodies))
        assert results == [Outcome.ACCEPTED, Reason.UNAVAILABLE, Outcome.GAP]
        kept = stored(access, device)
        assert kept.cursor == (0, 1, 3)
        assert kept.sequences.keys() == kept.payloads == {1, 3}
    assert words(await send(service, device, bodies)) == [
        Outcome.DUPLICATE,
        Outcome.REORDERED,
        Outcome.DUPLICATE,
    ]


@pytest.fixture
def tries(access: Access) -> Iterator[None]:
    """The sequence that counts how often a group was tried."""
    with as_owner(access) as owner:
        owner.execute("CREATE SEQUENCE tries")
        yield


def tried(access: Access) -> int:
    """Return how often the `raising_first` trigger fired."""
    with as_owner(access) as owner:
        row = owner.execute("SELECT last_value FROM tries").fetchone()
    assert row is not None
    return row[0]


@pytest.mark.parametrize("sqlstate", ["40001", "40P01"])
async def test_a_group_that_lost_a_race_runs_once_more(
    access: Access, service: Service, device: Device, tries: None, sqlstate: str
):
    """A single SQLSTATE class 40 error is hidden from the caller."""
    with trigger(access, "streams", raising_first(1, sqlstate)):
        assert words(await send(service, device, batch(device))) == [Outcome.ACCEPTED] * ENVELOPES
    assert tried(access) == 2


async def test_a_group_that_lost_two_races_is_unavailable(
    access: Access, service: Service, device: Device, tries: None
):
    """There is one retry, not a loop."""
    bodies = batch(device)
    with trigger(access, "streams", raising_first(2, "40001")):
        require_unavailable(await send(service, device, bodies))
        assert tried(access) == 2
    await require_retry(access, service, device, bodies)


@contextmanager
def shorter(bound: LiteralString, from_: LiteralString) -> Generator[None]:
    """Temporarily lower a group's server-side timeout from `from_` to 150 ms."""
    changed = SET_BOUNDS_AND_PLANS.replace(f"'{bound}', '{from_}'", f"'{bound}', '150ms'")
    assert changed != SET_BOUNDS_AND_PLANS
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(store, "BEGIN_GROUP", begin_with(changed))
        yield


async def test_lock_timeout_is_unavailable_and_later_commits_work(
    access: Access, service: Service, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(commit, "LOCKED_WAIT_S", 0.1)
    bodies = batch(device)
    with as_owner(access) as owner, owner.transaction(), capture_logs() as log:
        owner.execute("SELECT FROM streams FOR NO KEY UPDATE")
        require_unavailable(await send(service, device, bodies))
    assert "55P03" in [event.get("sqlstate") for event in log]
    assert await require_retry(access, service, device, bodies) == {Outcome.ACCEPTED}


@pytest.mark.parametrize("at_commit", [False, True])
async def test_a_lock_timeout_in_the_last_round_trip_is_retried_on_the_same_connection(
    access: Access, service: Service, device: Device, tries: None, at_commit: bool
):
    """After a failed COMMIT, ROLLBACK causes a warning. That warning must not make the next commit uncertain."""
    [connection] = service.committer._connections
    before, bodies = await connection.open(), batch(device)
    with trigger(access, "streams", raising_first(1, "55P03"), at_commit=at_commit):
        assert words(await send(service, device, bodies)) == [Outcome.ACCEPTED] * ENVELOPES
    assert await connection.open() is before
    assert await require_retry(access, service, device, bodies) == {Outcome.DUPLICATE}


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_an_unfinished_rollback_closes_the_connection(
    access: Access, service: Service, device: Device, tries: None, monkeypatch: pytest.MonkeyPatch, is_cancelled: bool
):
    """After a cancellation, the connection stayed in use with its aborted transaction."""

    async def fail(*_arguments: object) -> None:
        if is_cancelled:
            committing.cancel()
        raise OSError

    monkeypatch.setattr(commit, "exchange", fail)
    [connection] = service.committer._connections
    before = await connection.open()
    entry = store.AuditOnly(device.inbound(b"").caller, Reason.ENVELOPE_MALFORMED, bytes(16))
    with trigger(access, "audit_events", raising_first(1, "55P03")):
        committing = asyncio.create_task(connection.run_group([entry]))
        await asyncio.wait([committing])
        assert before.closed
    assert committing.cancelled() if is_cancelled else words(committing.result()) == [entry.reason]


@pytest.mark.usefixtures("one_pass")
async def test_a_locked_stream_fails_no_other_stream(
    access: Access, service: Service, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """The others of its group commit. Its own envelopes wait, and commit once after the lock is released."""
    monkeypatch.setattr(commit, "LOCKED_WAIT_S", 60.0)
    others = [enrol(access, tenant="other"), enrol(access, "device-02")]
    for each in (device, *others):
        await send(service, each, [each.envelope(1)])  # With cached keys, the next requests share a group.
    with locked_stream(access, device):
        waiting = asyncio.create_task(send(service, device, [device.envelope(2), b"{}", device.envelope(3)]))
        for sequence in (2, 3):
            answers = await asyncio.gather(*(send(service, each, [each.envelope(sequence)]) for each in others))
            assert [words(verdicts) for verdicts in answers] == [[Outcome.ACCEPTED]] * 2
        assert not waiting.done()
    assert words(await waiting) == [Outcome.ACCEPTED, Reason.ENVELOPE_MALFORMED, Outcome.ACCEPTED]
    kept = stored(access, device)
    assert kept.cursor == (0, 3, 3)
    assert sorted(outcome for outcome, _ in kept.audits) == [*["accepted"] * 6, "refused"]


@pytest.mark.usefixtures("one_pass")
async def test_a_locked_feed_fails_no_other_project(
    access: Access, service: Service, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(commit, "LOCKED_WAIT_S", 60.0)
    others = [enrol(access, tenant="other"), enrol(access, "device-02", project="gemini")]
    for each in (device, *others):
        await send(service, each, [each.envelope(1)])
    with as_owner(access) as owner, owner.transaction():
        owner.execute("UPDATE feeds SET head = head WHERE tenant = 'acme' AND project = 'apollo'")
        waiting = asyncio.create_task(send(service, device, [device.envelope(2)]))
        for sequence in (2, 3):
            answers = await asyncio.gather(*(send(service, each, [each.envelope(sequence)]) for each in others))
            assert [words(verdicts) for verdicts in answers] == [[Outcome.ACCEPTED]] * 2
        assert not waiting.done()
    assert words(await waiting) == [Outcome.ACCEPTED]
    with as_owner(access) as owner:
        assert owner.execute("SELECT head FROM feeds ORDER BY tenant, project").fetchall() == [(2,), (3,), (3,)]


@pytest.mark.usefixtures("one_pass")
@pytest.mark.parametrize("missed_probes", [0, 1])
async def test_a_process_frozen_in_a_first_append_fails_no_other_tenant(
    access: Access, service: Service, device: Device, monkeypatch: pytest.MonkeyPatch, missed_probes: int
):
    """A probe misses the lock if the process takes it just afterwards."""
    find, misses = store.StalledFeeds.find, [set[FeedKey]()] * missed_probes

    async def find_late(*arguments: Any) -> set[FeedKey]:
        return misses.pop() if misses else await find(*arguments)

    monkeypatch.setattr(store.StalledFeeds, "find", find_late)
    monkeypatch.setattr(commit, "LOCKED_WAIT_S", 60.0)
    with as_owner(access) as owner:
        owner.execute(INSERT_PROJECT, {"tenant": device.tenant, "name": "new"})
    blocked, other = enrol(access, "device-02", project="new"), enrol(access, tenant="other")
    for each in (blocked, other):
        await send(service, each, [each.envelope(2)])  # This caches the keys. The gap keeps the feeds empty.
    with as_owner(access) as owner, owner.transaction():
        owner.execute(
            "INSERT INTO feeds VALUES ('acme', 'new', 0) ON CONFLICT (tenant, project) DO UPDATE SET head = 0"
        )
        waiting, passing = (asyncio.create_task(send(service, each, [each.envelope(1)])) for each in (blocked, other))
        assert isinstance((await passing)[0], Receipt)
    assert isinstance((await waiting)[0], Receipt)


async def test_a_feed_that_advances_between_locks_is_not_stalled(access: Access, service: Service, device: Device):
    """Otherwise the other processes of a busy project would starve this one."""
    await send(service, device, [device.envelope(1)])
    stalled, feeds = store.StalledFeeds(), [FeedKey("acme", "apollo")]
    async with await service.reads.connect_unpooled() as connection, connection.transaction():
        await connection.execute("SET LOCAL search_path = postseal")
        assert not await stalled.find(connection, feeds)
        found = []
        for step in (0, 1, 0, 0):
            with as_owner(access) as owner, owner.transaction():
                owner.execute("SELECT FROM feeds FOR UPDATE NOWAIT")  # `find` has kept no lock.
                owner.execute("UPDATE feeds SET head = head + %s", [step])
                found.append(bool(await stalled.find(connection, feeds)))
    assert found == [True, True, False, True]


async def test_slow_statement_times_out_on_the_server_before_the_client_deadline(
    access: Access, service: Service, device: Device
):
    bodies = batch(device)
    with trigger(access, "payloads", "PERFORM pg_sleep(60);"):
        with shorter("statement_timeout", STATEMENT_TIMEOUT), capture_logs() as log:
            for _ in range(2):  # The repeated error is not logged.
                require_unavailable(await send(service, device, bodies))
        require_nothing_written(access, device)
    [failed] = [event for event in log if event["event"] == "group_failed"]
    assert (failed["sqlstate"], "timed out" in failed["why"]) == ("57014", True)
    assert await require_retry(access, service, device, bodies) == {Outcome.ACCEPTED}


@pytest.mark.parametrize(("fault", "at_commit"), [("RETURN NULL;", False), (raising("23514"), True)])
async def test_skipped_cursor_update_or_failed_commit_rolls_back_the_group(
    access: Access, service: Service, device: Device, fault: str, at_commit: bool
):
    bodies = batch(device)
    with trigger(access, "streams", fault, at_commit=at_commit):
        require_unavailable(await send(service, device, bodies))
        require_nothing_written(access, device)
    assert await require_retry(access, service, device, bodies) == {Outcome.ACCEPTED}


async def test_failed_notification_does_not_affect_a_committed_group(
    access: Access, device: Device, monkeypatch: pytest.MonkeyPatch
):

    def fail(_hints: LongPolls, cursors: object) -> None:
        raise RuntimeError(cursors)

    monkeypatch.setattr(LongPolls, "on_commit", fail)
    async with running_service(Settings(), access) as service:
        assert words(await send(service, device, batch(device))) == [Outcome.ACCEPTED] * ENVELOPES
    assert stored(access, device).audits == [(Outcome.ACCEPTED, None)] * ENVELOPES


async def test_commit_with_a_warning_is_not_acknowledged(access: Access, service: Service, device: Device):
    """A cancelled wait for a standby looks like this: committed locally, but possibly not replicated."""
    bodies = batch(device)
    with trigger(access, "streams", "RAISE WARNING 'canceling wait';", at_commit=True):
        require_unavailable(await send(service, device, bodies))
    assert await require_retry(access, service, device, bodies) == {Outcome.DUPLICATE}


async def test_commit_with_a_notice_is_acknowledged(access: Access, service: Service, device: Device):
    """Only WARNING and above make a COMMIT uncertain."""
    with trigger(access, "streams", "RAISE NOTICE 'by the way';", at_commit=True):
        assert words(await send(service, device, batch(device))) == [Outcome.ACCEPTED] * ENVELOPES


@pytest.mark.parametrize("ending", ["pg_cancel_backend", "pg_terminate_backend"])
async def test_commit_on_a_cancelled_or_terminated_backend_is_not_acknowledged(
    access: Access, service: Service, device: Device, ending: str
):
    bodies = batch(device)
    with trigger(access, "streams", AT_COMMIT_SLEEP, at_commit=True):
        sending = asyncio.create_task(send(service, device, bodies))
        await _stop_committing(access, ending)
        require_unavailable(await sending)
    await require_retry(access, service, device, bodies)


async def _stop_committing(access: Access, ending: str) -> None:
    committing = "FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'"
    with as_owner(access) as owner:
        await until_async(lambda: owner.execute(f"SELECT {ending}(pid) {committing}".encode()).rowcount == 1)


@pytest.fixture
async def wire(access: Access) -> AsyncIterator[tuple[Service, WireProxy]]:
    """A service that reaches the database through a fault-injecting proxy."""
    with tempfile.TemporaryDirectory() as folder:
        async with (
            proxied(access, Path(folder)) as (through, proxy),
            running_service(Settings(prepared_statements=False), through) as service,
        ):
            yield service, proxy


@pytest.mark.parametrize(
    ("fault", "retried"),
    [
        (Fault.CUT_BEFORE, Outcome.ACCEPTED),
        (Fault.CUT_AFTER, Outcome.DUPLICATE),
        (Fault.ROLL_BACK, Outcome.ACCEPTED),
        (Fault.SWALLOW, Outcome.ACCEPTED),
        (Fault.KEEP_ANSWER, Outcome.DUPLICATE),
    ],
)
async def test_retry_after_a_connection_failure_around_commit_stores_once(
    access: Access,
    wire: tuple[Service, WireProxy],
    device: Device,
    fault: Fault,
    retried: Outcome,
):
    service, proxy = wire
    bodies = batch(device)
    proxy.fault = fault
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(commit, "DATABASE_DEADLINE_S", 1.0 if fault in (Fault.SWALLOW, Fault.KEEP_ANSWER) else BOUND_S)
        while not proxy.done:  # On a slow machine the deadline can pass before the COMMIT is sent.
            require_unavailable(await send(service, device, bodies))
    assert proxy.done == 1
    assert await require_retry(access, service, device, bodies) == {retried}


async def test_internal_error_fails_only_the_affected_envelopes(
    access: Access, service: Service, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """The stream is deleted, which the service itself never does."""
    monkeypatch.setattr(commit, "LOCKED_WAIT_S", 0.0)
    other = enrol(access, "device-02")
    first, second = device.envelope(1), device.envelope(2)
    assert words(await send(service, device, [first])) == [Outcome.ACCEPTED]
    with as_owner(access) as owner:
        owner.execute("DELETE FROM streams WHERE stream = %s", [device.stream])
    for sequence in range(1, 6):
        lost, kept = await asyncio.gather(
            send(service, device, [second]), send(service, other, [other.envelope(sequence)])
        )
        assert words(lost) == [Reason.UNAVAILABLE if sequence == 1 else Reason.KEY_UNKNOWN]
        assert words(kept) == [Outcome.ACCEPTED]


@pytest.fixture
def one_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let requests that begin in one pass of the event loop submit their entries in it, however slow the machine is."""
    monkeypatch.setattr(limits, "TIME_SLICE_S", 60.0)


async def cancel_first_of_group(service: Service, device: Device) -> Verdict:
    """Queue sequences 2 and 3 as one group, cancel the caller of 2, and return the verdict of 3."""
    first, second = [asyncio.create_task(service.inbox.receive(device.inbound(device.envelope(n)))) for n in (2, 3)]
    await asyncio.sleep(0)
    assert service.committer.queued_entries == 2
    first.cancel()
    return await second


@pytest.mark.usefixtures("one_pass")
async def test_the_verdict_of_a_cancelled_caller_goes_to_no_other_caller(service: Service, device: Device):
    """The cancelled envelope is still committed."""
    await service.inbox.receive(device.inbound(device.envelope(1)))  # caches the key
    verdict = await cancel_first_of_group(service, device)
    assert isinstance(verdict, Receipt)
    assert (verdict.sequence, verdict.contiguous) == (3, 3)


@pytest.mark.usefixtures("one_pass")
async def test_a_failed_commit_of_a_cancelled_caller_leaves_no_unretrieved_exception(
    access: Access, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """The event loop logged "Future exception was never retrieved" with a traceback."""
    reports: list[object] = []
    monkeypatch.setattr(asyncio.get_running_loop(), "call_exception_handler", reports.append)
    async with running_service(Settings(), access) as service:
        await service.inbox.receive(device.inbound(device.envelope(1)))  # caches the key
        with trigger(access, "identities", raising("53100")):
            assert not isinstance(await cancel_first_of_group(service, device), Receipt)
    gc.collect()
    assert reports == []


@pytest.mark.usefixtures("one_pass")
async def test_queued_envelopes_are_committed_at_shutdown(access: Access, device: Device):
    """Later submissions get `unavailable`."""
    async with running_service(Settings(), access) as service:
        await service.inbox.receive(device.inbound(device.envelope(1)))  # caches the key
        waiting = [
            asyncio.create_task(service.inbox.receive(device.inbound(device.envelope(sequence))))
            for sequence in range(2, 31)
        ]
        await asyncio.sleep(0)
    assert set(words(list(await asyncio.gather(*waiting)))) <= {Outcome.ACCEPTED, Outcome.GAP, Outcome.REORDERED}
    with pytest.raises(Unavailable):
        await service.committer.probe()
    assert stored(access, device).cursor == (0, 30, 30)


@pytest.mark.usefixtures("one_pass")
async def test_a_tenant_that_fills_its_queue_is_refused_alone(
    access: Access, service: Service, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Entries over its share get `unavailable` immediately. All other entries are committed."""
    monkeypatch.setattr(commit, "QUEUE_ENTRIES", 4)
    other = enrol(access, tenant="other")
    senders = [device] * 6 + [other] * 2
    verdicts = await asyncio.gather(*(service.inbox.receive(sender.inbound(b"{}")) for sender in senders))
    assert words(verdicts) == [
        *[Reason.ENVELOPE_MALFORMED] * 4,
        *[Reason.UNAVAILABLE] * 2,
        *[Reason.ENVELOPE_MALFORMED] * 2,
    ]
    assert all(isinstance(each, Refusal) and each.is_excess and "queue is full" in each.why for each in verdicts[4:6])


@pytest.mark.usefixtures("one_pass")
async def test_the_queue_serves_tenants_round_robin(access: Access, device: Device, monkeypatch: pytest.MonkeyPatch):
    """An envelope waits only for groups already started, regardless of another tenant's backlog."""
    monkeypatch.setattr(commit, "GROUP_ENTRIES", 2)
    other = enrol(access, tenant="other")
    committed: list[str] = []

    async def send_one(sender: Device) -> None:
        await service.inbox.receive(sender.inbound(b"{}"))
        committed.append(sender.tenant)

    async with running_service(Settings(commit_connections=1), access) as service:
        await asyncio.gather(*(send_one(sender) for sender in [*[device] * 40, other]))
    assert committed.index("other") < 10
