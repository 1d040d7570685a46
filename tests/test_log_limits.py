"""A flood of errors that callers provoke does not keep a fault out of the log."""

from unittest.mock import AsyncMock, Mock

import pytest
from psycopg_pool import PoolTimeout
from structlog.testing import capture_logs

from postseal.database.pool import SHARE_USED, Database
from postseal.database.session import Session
from postseal.delivery.worker import Worker, WorkerConfig
from postseal.errors import Reason, Refusal, TenantFenced, Unavailable
from postseal.http.responses import LOG_LINES_PER_S, MAX_LOG_LIMITS, Refusals
from postseal.ingest.commit import CommitConnection
from postseal.logs import logging_errors
from postseal.metrics import Metrics

pytestmark = pytest.mark.anyio

FAULT = "the disk is broken"


@pytest.fixture(autouse=True)
def stopped_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postseal.logs.time", Mock(monotonic=lambda: 0))


def log_refusals(*errors: Unavailable) -> list[str]:
    refusals = Refusals(Metrics(), Mock())
    with capture_logs() as logs:
        for error in errors:
            refusals.note(Refusal(Reason.UNAVAILABLE, bytes(16)).with_cause(error), None, "127.0.0.1")
    return [line["why"] for line in logs]


@pytest.mark.parametrize("flood", [Unavailable(SHARE_USED, is_excess=True), TenantFenced()])
async def test_a_flood_of_refusals_hides_no_fault(flood: Unavailable):
    assert log_refusals(*[flood] * 50, Unavailable(FAULT)) == [str(flood)] * LOG_LINES_PER_S + [FAULT]


async def test_faults_with_varying_texts_cannot_flood_the_log():
    assert len(log_refusals(*(Unavailable(f"fault {n}") for n in range(200)))) <= MAX_LOG_LIMITS + LOG_LINES_PER_S


def test_the_count_of_suppressed_lines_names_its_fault(monkeypatch: pytest.MonkeyPatch):
    loop = Mock()
    monkeypatch.setattr("postseal.http.responses.asyncio", Mock(get_running_loop=lambda: loop))
    log_refusals(*[Unavailable(FAULT)] * (LOG_LINES_PER_S + 3))
    _delay_s, log_summary, *arguments = loop.call_later.call_args.args
    with capture_logs() as logs:
        log_summary(*arguments)
    assert [(line["cause"], line["why"], line["refusals"]) for line in logs] == [("fault", FAULT, 3)]


async def test_an_exhausted_pool_hides_no_failure_to_connect(monkeypatch: pytest.MonkeyPatch):
    database = Database("dbname=unused", prepare=False)
    with capture_logs() as logs:
        database._log_failure(PoolTimeout("waited 4.9 s"), "read")
        database._log_failure(PoolTimeout("waited 4.8 s"), "write")
        monkeypatch.setitem(Session.last_failures, "dbname=unused", FAULT)
        database._log_failure(PoolTimeout("waited 4.9 s"), "read")
    assert [line["why"] for line in logs] == ["waited 4.9 s", FAULT]


async def test_a_failed_group_hides_no_other_cause():
    connection = CommitConnection(Mock(), window=1, default_retention_s=1, metrics=Metrics(), on_commit=Mock())
    with capture_logs() as logs:
        for why in ("too slow", "too slow", FAULT):
            connection._report(Unavailable(why), [])
    assert [line["why"] for line in logs] == ["too slow", FAULT]


async def test_a_busy_tenant_hides_no_failed_batch(monkeypatch: pytest.MonkeyPatch):
    worker = Worker(Mock(), Mock(), Mock(), Mock(), WorkerConfig())
    with capture_logs() as logs:
        for why in (SHARE_USED, SHARE_USED, FAULT):
            monkeypatch.setattr(worker, "_run_batch", AsyncMock(side_effect=Unavailable(why)))
            await worker._run_in_background([Mock(tenant="acme")])
    assert [line["why"] for line in logs] == [SHARE_USED, FAULT]


async def test_a_background_loop_logs_a_lasting_error_once_for_each_tenant_and_cause():
    errors = [("acme", SHARE_USED), ("acme", FAULT), ("other", FAULT)]
    with capture_logs() as logs:
        for tenant, why in errors * 3:
            with logging_errors("intents_not_read", tenant=tenant):
                raise Unavailable(why)
    assert [(line["tenant"], line["why"]) for line in logs] == errors
