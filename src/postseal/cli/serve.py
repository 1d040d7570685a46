"""`postseal serve`: run the service until SIGTERM or SIGINT."""

from contextlib import ExitStack
from typing import Annotated

import msgspec
import structlog
from typer import Option, Typer, echo

from postseal import logs
from postseal.cli.command import Session, command
from postseal.cli.output import print_json
from postseal.database.embedded import home_of
from postseal.database.postmaster import MAX_CONNECTIONS
from postseal.errors import StartupError
from postseal.http.server import Supervisor, address_of, bind, run
from postseal.service.compose import connections_a_process
from postseal.settings import MAX_PORT, Settings

MAX_PROCESSES = 64
SPARE_CONNECTIONS = 20
"""Database connections reserved for other commands and the superuser."""

app = Typer()


@command(app, "serve")
def serve(
    session: Session,
    *,
    host: Annotated[str | None, Option(metavar="ADDRESS", help="Address to listen on.")] = None,
    port: Annotated[int | None, Option(min=0, max=MAX_PORT, help="Port to listen on; 0 takes a free one.")] = None,
    processes: Annotated[int, Option(min=1, max=MAX_PROCESSES, help="Number of server processes.")] = 1,
    no_worker: Annotated[bool, Option("--no-worker", help="Do not deliver; run `postseal worker`.")] = False,
    no_sweep: Annotated[bool, Option("--no-sweep", help="Do not delete expired data; run `postseal sweep`.")] = False,
) -> None:
    """Run the service until it is stopped."""
    settings = session.settings
    settings = msgspec.structs.replace(
        settings,
        host=settings.host if host is None else host,
        port=settings.port if port is None else port,
        worker=settings.worker and not no_worker,
        sweep=settings.sweep and not no_sweep,
    )
    _require_connections(settings, processes)
    logs.configure(settings.log_level)
    log = structlog.get_logger()
    folder = home_of(settings)
    log.info("starting", data_folder=str(folder), embedded=settings.database_url is None, processes=processes)

    with ExitStack() as stack:
        # Bind first, so that a port conflict is reported before the database starts.
        listener = stack.enter_context(bind(settings.host, settings.port))
        url = address_of(listener)

        def announce() -> None:
            if session.as_json:
                print_json({"url": url})
            else:
                echo(f"postseal listens on {url}")

        access = stack.enter_context(session.access())
        access.check()
        if processes == 1:
            run(settings, access, listener, announce)
        else:
            Supervisor(settings, listener, processes).run(announce)
    log.info("stopped")


def _require_connections(settings: Settings, processes: int) -> None:
    """Raise StartupError if the processes could exceed the embedded database's connection limit.

    An external database is not checked, because it may be behind a connection pooler.
    """
    limit = (MAX_CONNECTIONS - SPARE_CONNECTIONS) // connections_a_process(settings)
    if settings.database_url is None and processes > limit:
        raise StartupError(
            f"the embedded database has connections for {limit} processes with commit_connections {settings.commit_connections}: "
            "lower --processes or commit_connections, or use a database of your own"
        )
