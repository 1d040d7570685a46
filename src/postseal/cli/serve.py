"""The long-running commands `serve`, `worker` and `sweep`.

A stop signal ends them gracefully. A second one exits immediately, and leases recover unfinished deliveries.
"""

# ruff: noqa: PLC0415 - each command imports its own dependencies, so that the others start quickly

import sys
from contextlib import ExitStack
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec
import structlog
import uvloop

from postseal import logs, tracing
from postseal.cli.command import Session, progress_bar, session_command
from postseal.cli.output import (
    OUTCOME_UNKNOWN,
    TRY_AGAIN,
    can_print,
    database_errors,
    echo,
    fail,
    output_errors,
    print_json,
    print_table,
    record,
    say,
)
from postseal.cli.parsing import Between, Parameter, UsageError, flag, parse_text
from postseal.database.access import Access
from postseal.database.data_dir import home_of
from postseal.database.pool import Database, Part
from postseal.database.postmaster import MAX_CONNECTIONS
from postseal.errors import StartupError
from postseal.process import (
    allow_open_files,
    collect_rarely,
    explaining_interruption,
    run_until_signal,
    shutdown_on_signal,
)
from postseal.settings import MAX_PORT
from postseal.stdio import discard_stdout

if TYPE_CHECKING:
    from postseal.delivery.sweep import Expired

WORKER_STOP_TIMEOUT_S = 15.0  # in addition to `stop_grace_s`
SWEEP_STOP_TIMEOUT_S = 25.0  # longer than two database deadlines
MAX_PROCESSES = 64
SPARE_CONNECTIONS = 20
"""Database connections reserved for other commands and the superuser."""

_log = structlog.get_logger()


@session_command(
    "serve",
    Parameter("--host", "Address to listen on.", metavar="ADDRESS", type=parse_text),
    Parameter("--port", "Port to listen on; 0 takes a free one.", type=Between(0, MAX_PORT)),
    Parameter(
        "--processes", "Number of server processes. Default: 1.", metavar="N", type=Between(1, MAX_PROCESSES), default=1
    ),
    Parameter("--nats", "Also receive events through NATS.", metavar="URL"),
    flag("--no-worker", "Do not deliver; run `postseal worker`."),
    flag("--no-sweep", "Do not delete expired data; run `postseal sweep`."),
)
def serve(
    session: Session,
    *,
    host: str | None,
    port: int | None,
    processes: int,
    nats: str | None,
    no_worker: bool,
    no_sweep: bool,
) -> None:
    """Run the service until it is stopped."""
    from postseal.cli.supervisor import Supervisor, run
    from postseal.console.app import bind_console
    from postseal.http.server import address_of, bind
    from postseal.service.compose import connections_per_process

    settings = session.settings
    settings = msgspec.structs.replace(
        settings,
        host=settings.host if host is None else host,
        port=settings.port if port is None else port,
        nats_url=nats or settings.nats_url,
        worker=settings.worker and not no_worker,
        sweep=settings.sweep and not no_sweep,
    )
    # An external database is not checked, because it may be behind a connection pooler.
    limit = (MAX_CONNECTIONS - SPARE_CONNECTIONS) // connections_per_process(settings)
    if settings.database_url is None and processes > limit:
        raise StartupError(
            f"the embedded database has connections for {limit} processes with commit_connections "
            f"{settings.commit_connections}: lower --processes or commit_connections, or use an external database"
        )
    logs.configure(settings.log_level)
    folder = home_of(settings)
    _log.info("starting", data_folder=str(folder), embedded=settings.database_url is None, processes=processes)

    with ExitStack() as stack:
        # Bind first, so that a port conflict is reported before the database starts.
        listener = stack.enter_context(bind(settings.host, settings.port))
        url = address_of(listener)
        addresses, console = {"url": url}, None
        if settings.console:
            try:
                console = stack.enter_context(bind_console(settings))
            except StartupError as error:
                _log.warning("console_not_started", why=str(error), advice="check `console_host` and `console_port`")
            else:
                addresses["consoleUrl"] = address_of(console)
                _log.info(
                    "console_started", url=addresses["consoleUrl"], advice="sign in with `postseal console login`"
                )
        announce = partial(_announce, session, addresses, f"postseal listens on {url}")
        access = stack.enter_context(session.access(migrates=True, creates=True))
        access.check()
        if processes == 1:
            uvloop.run(run(settings, access, listener, announce, console=console))
        else:
            Supervisor(settings, listener, processes, console).run(announce)
    _log.info("stopped")


@session_command("worker", flag("--once", "Process one batch of one tenant and exit."))
def worker(session: Session, *, once: bool) -> None:
    """Sign intents and send deliveries until stopped."""
    from postseal.delivery.failover import watched_database
    from postseal.delivery.worker import Counts
    from postseal.registry.counters import saving
    from postseal.service.worker import composed_worker, running_worker, worker_files

    settings = session.settings
    logs.configure(settings.log_level)
    allow_open_files(worker_files(settings))

    async def run_once(access: Access) -> dict[str, Any]:
        async with composed_worker(settings, access) as delivery:
            report = await delivery.once()
        if report is None:
            return {"tenant": None, **asdict(Counts()), "seconds": 0.0}
        return {"tenant": report.tenant, **asdict(report.counts), "seconds": round(report.seconds, 3)}

    async def run(access: Access) -> None:
        with shutdown_on_signal(settings.stop_grace_s + WORKER_STOP_TIMEOUT_S) as shutdown:
            async with (
                running_worker(settings, access, stop=shutdown.requested) as delivery,
                saving(delivery.database, delivery.worker.outcomes),
                watched_database(delivery.database, delivery.outbox.gate, lease_s=settings.lease_s),
            ):
                collect_rarely()
                _announce(session, {"delivering": True}, "worker started")
                await shutdown.requested.wait()
                _log.info("worker_stops", in_flight=delivery.worker.in_flight)
        worker = delivery.worker
        _log.info("worker_stopped", batches=worker.batches, **asdict(worker.totals))

    with session.access(migrates=True) as access, tracing.enabled():
        access.check()
        if once:
            try:
                batch = run_until_signal(run_once(access), uvloop.run)
            except TimeoutError:
                fail("The batch timed out. Its deliveries will be retried.")
            with output_errors("The batch is complete"):
                session.print(batch)
            return
        uvloop.run(run(access))
    _log.info("stopped")


@session_command(
    "sweep",
    flag("--once", "Exit when nothing is left to delete."),
    flag("--dry-run", "Count expired payloads without deleting them."),
)
def sweep(session: Session, *, once: bool, dry_run: bool) -> None:
    """Delete expired payloads until stopped."""
    from postseal.delivery.sweep import Counts, composed_sweep, explain_suspension, running_sweep, survey
    from postseal.registry.operation import Operator

    if once and dry_run:
        raise UsageError("Use --once or --dry-run, not both.")
    settings = session.settings

    async def preview(database: Database) -> list[Expired]:
        explain = partial(explain_suspension, grace_hours=settings.sweep_grace_hours)
        if suspension := await database.transact(explain, tenant=None):
            say(suspension)
        return await survey(database)

    if dry_run:
        with database_errors(TRY_AGAIN):
            _print_expired(session, session.run(Part.SWEEP, preview))
        return
    logs.configure(settings.log_level)

    async def run_once(access: Access) -> Counts:
        async with session.pool(access, Part.ADMIN) as admin:
            operator = Operator(admin, settings, session.account)
            await operator.transact(Operator.audit, "sweep.start")
            await operator.transact(Operator.find_fenced)
        for warning in sorted(operator.warnings):
            say(f"warning: {warning}")
        async with composed_sweep(settings, access) as sweeper:
            if not sys.stderr.isatty():
                return await sweeper.once()
            async with session.pool(access, Part.SWEEP) as database:
                expired = sum(row.deletable for row in await survey(database))
            with progress_bar() as progress:
                return await sweeper.once(lambda swept: progress("sweeping", swept, expired))

    async def run(access: Access) -> None:
        with shutdown_on_signal(SWEEP_STOP_TIMEOUT_S) as shutdown:
            async with running_sweep(settings, access) as sweeper:
                _announce(session, {"sweeping": True}, "sweep started")
                await shutdown.requested.wait()
        _log.info("sweep_stopped", **asdict(sweeper.counts))

    with session.access(migrates=True) as access:
        access.check()
        if once:
            with explaining_interruption(lambda: say(OUTCOME_UNKNOWN)):
                counts = run_until_signal(run_once(access), uvloop.run)
            with output_errors("The sweep is complete"):
                session.print({"swept": counts.swept, "expiriesSet": counts.expiries_set})
            return
        uvloop.run(run(access))
    _log.info("stopped")


def _print_expired(session: Session, tenants: list[Expired]) -> None:
    rows, deleted = list(map(record, tenants)), sum(each.deletable for each in tenants)
    if paused := ", ".join(each.tenant for each in tenants if each.paused):
        say(f"the sweep skips {paused}: repeat the unfinished `postseal tenant move` or `postseal tenant delete`")
    if session.as_json:
        print_json({"toDelete": deleted, "tenants": rows})
    else:
        print_table(rows, ("tenant", "expired", "firstExpiredAtMs", "onHold"))
        echo(f"{deleted} payloads would be deleted")


def _announce(session: Session, document: dict[str, Any], line: str) -> None:
    """Report the start on stdout. A full disk or a stalled reader must not stop the service."""
    if not can_print(wait_s=1):
        return
    try:
        if session.as_json:
            print_json(document)
        else:
            echo(line)
    except OSError:
        discard_stdout()
