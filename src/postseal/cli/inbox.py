"""`postseal inbox tail`: read each stream in order, up to its contiguous cursor, as a consumer does."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Annotated, Any

import msgspec
from typer import BadParameter, Option, Typer

from postseal.cli.command import ProjectName, Session, TenantName, command, require_project
from postseal.cli.output import echo, print_json, say, text
from postseal.database.pool import Database, Part
from postseal.errors import Unavailable
from postseal.ingest.read import ClosedRange, EnvelopeRow, Page, listen, read_page, read_stream, read_streams
from postseal.registry.authentication import Role, VerifiedIdentity
from postseal.registry.streams import Stream

PAGE_STREAMS = 500
PAGE_ENVELOPES = 500
POLL_S = 0.5
MIN_INTERVAL_S = 0.1

app = Typer()


class _Data(msgspec.Struct):
    kind: str


class _Payload(msgspec.Struct):
    data: _Data


@command(app, "tail")
def tail(
    session: Session,
    tenant: TenantName,
    project: ProjectName,
    *,
    producer: Annotated[str | None, Option(metavar="PRODUCER", help="Show only this device's events.")] = None,
    after: Annotated[int, Option(metavar="SEQUENCE", min=0, help="Start after this. Needs --producer.")] = 0,
    follow: Annotated[bool, Option("--follow", help="Keep printing new events until interrupted.")] = False,
) -> None:
    """Print a project's events, each stream in order."""
    if after and producer is None:
        raise BadParameter("--after requires --producer.")
    reader = VerifiedIdentity(tenant, session.account, None, Role.CONSUMER, session.account, frozenset({project}))

    async def flow(database: Database) -> None:
        await database.transact(lambda connection: require_project(connection, tenant, project), tenant=tenant)
        printer = _Printer(session, database, reader, project, producer, after)
        await (_follow(database, printer) if follow else printer.catch_up())

    session.run(Part.INGEST, flow)


@dataclass(slots=True)
class _Printer:
    """Prints each event once, and keeps its position across failures."""

    session: Session
    database: Database
    reader: VerifiedIdentity
    project: str
    producer: str | None
    after: int
    positions: dict[str, int] = field(default_factory=dict[str, int])
    reported_gaps: dict[str, tuple[int, int]] = field(default_factory=dict[str, tuple[int, int]])

    async def catch_up(self) -> None:
        """Print new events. Raises Unavailable."""
        async for stream in _streams(self.database, self.reader, self.project, self.producer):
            position = self.positions.get(stream.producer, self.after)
            async for page in _pages(self.database, self.reader, self.project, stream, position):
                for item in page.items:
                    _print(self.session, stream.producer, item)
                self.positions[stream.producer] = page.next_after
            self._report_gap(stream)

    def _report_gap(self, stream: Stream) -> None:
        """Report the first gap once, because it hides the events after it."""
        gaps = stream.cursor.gaps()
        if gaps and self.reported_gaps.get(stream.producer) != gaps[0]:
            self.reported_gaps[stream.producer] = gaps[0]
            first, last = gaps[0]
            missing = f"sequence {first}" if first == last else f"sequences {first}-{last}"
            say(f"{stream.producer} is retained up to {stream.cursor.highest}, {missing} missing")


async def _follow(database: Database, printer: _Printer) -> None:
    """Print new events after each notification, or every POLL_S. Report each outage once."""
    notified = asyncio.Event()
    listening = asyncio.create_task(listen(database, lambda _hint: notified.set()))
    is_reported = False
    try:
        while True:
            notified.clear()
            try:
                await printer.catch_up()
                is_reported = False
            except Unavailable as error:
                if not is_reported:
                    say(f"{error}; retrying")
                is_reported = True
            await asyncio.sleep(MIN_INTERVAL_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await notified.wait()
    finally:
        listening.cancel()
        await asyncio.wait({listening})


async def _streams(
    database: Database, reader: VerifiedIdentity, project: str, producer: str | None
) -> AsyncIterator[Stream]:
    if producer is not None:
        yield await read_stream(database, reader, project, producer)
        return
    page = await read_streams(database, reader, project, after="", limit=PAGE_STREAMS)
    while page:
        for stream in page:
            yield stream
        page = await read_streams(database, reader, project, after=page[-1].producer, limit=PAGE_STREAMS)


async def _pages(
    database: Database, reader: VerifiedIdentity, project: str, stream: Stream, after: int
) -> AsyncIterator[Page]:
    while after < stream.cursor.contiguous:
        page = await read_page(database, reader, project, stream.producer, after=after, limit=PAGE_ENVELOPES)
        yield page
        after = page.next_after


def _print(session: Session, producer: str, item: EnvelopeRow | ClosedRange) -> None:
    if isinstance(item, ClosedRange):
        line: dict[str, Any] = {"from": item.first, "to": item.last, "closed": True}
        words = [f"{item.first}-{item.last}", "closed by the floor"]
    else:
        identity, kind = item.event_identity.hex(), _kind(item.payload)
        line = {"sequence": item.sequence, "acceptedAtMs": item.accepted_at, "eventIdentity": identity}
        line |= {"expired": True} if kind is None else {"kind": kind}
        words = [str(item.sequence), text(item.accepted_at), identity, kind or "expired"]
    if session.as_json:
        print_json({"producer": producer} | line)
    else:
        echo("  ".join([producer, *words]))


def _kind(payload: bytes | None) -> str | None:
    return None if payload is None else msgspec.json.decode(payload, type=_Payload).data.kind
