"""`postseal feed tail`: print a project's feed from the database or from a service."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import msgspec

from postseal.cli.command import PROJECT, TENANT, Session, session_command
from postseal.cli.operations import RemoteService, RemoteUnavailable
from postseal.cli.output import TRY_AGAIN, database_errors, echo, print_json, say, text
from postseal.cli.parsing import Between, Parameter, UsageError, flag, parse_text
from postseal.database.pool import Connection, Database, Part
from postseal.errors import AdminError, Reason, Unavailable
from postseal.feed.events import FeedItem, FeedPage, FeedReader, Selection
from postseal.process import exiting_on_signal
from postseal.registry.feed import FeedKey
from postseal.registry.fields import from_milliseconds
from postseal.registry.streams import COLUMNS, stream_of
from postseal.threads import run_in_thread
from postseal.wire.envelope import MAX_INTEGER, decode_json

PAGE_ITEMS = 500
POLL_S = 0.25
LONG_POLL_S = 20
LONGEST_RETRY_S = 8.0
GAPS = COLUMNS + "WHERE tenant = %s AND project = %s AND above <> '' AND NOT retired ORDER BY producer LIMIT 10"


@session_command(
    "feed tail",
    TENANT,
    PROJECT,
    Parameter("--device", "Only this device.", type=parse_text),
    Parameter("--kind", "Only events of this kind.", type=parse_text),
    Parameter("--after", "Start after this position.", metavar="POSITION", type=Between(0, MAX_INTEGER), default=0),
    Parameter("--check", "The `check` of the item at --after. It detects a restore.", default=""),
    Parameter("--last", "Start N positions before the end.", metavar="N", type=Between(0, MAX_INTEGER)),
    flag("--follow", "Keep printing new events until interrupted."),
    Parameter("--url --service-url", "Use this service, not the database."),
    Parameter("--credential-file", "A consumer's credential. Default: POSTSEAL_CREDENTIAL.", metavar="FILE", type=Path),
)
@database_errors(TRY_AGAIN)
def tail(
    session: Session,
    *,
    tenant: str,
    project: str,
    device: str | None,
    kind: str | None,
    after: int,
    check: str,
    last: int | None,
    follow: bool,
    url: str | None,
    credential_file: Path | None,
) -> None:
    """Print a project's events. A line has position, time, device, sequence, kind and data.

    A stop signal can cut the last line. A script should ignore a line that has no line break.
    """
    if not re.fullmatch("[0-9a-f]*", check):  # The mismatch would be blamed on a restore.
        raise UsageError("argument --check: expected characters of 0-9 and a-f")
    feed = FeedKey(tenant, project)
    print_from = partial(
        _print_feed,
        after=after,
        check=check,
        last=last,
        follow=follow,
        needs_hint=bool(device or kind),
        as_json=session.as_json,
    )

    async def print_locally(database: Database) -> None:
        await database.transact(lambda connection: _report_gaps(connection, feed), tenant=tenant)
        await print_from(FeedReader(database, feed, Selection(device, kind)).read)

    wait_s = 0

    async def read_remotely(position: int, check: str, limit: int) -> FeedPage:
        nonlocal wait_s

        def is_earlier_page(page: FeedPage) -> bool:
            return (page.items[0].position - 1 if page.items else page.next) < position

        query = {"after": position, "check": check, "device": device, "kind": kind}
        send = partial(service.send, "GET", "/events", FeedPage, query=query, is_earlier_page=is_earlier_page)
        # On the event loop, a request that hangs would delay Ctrl-C.
        page: FeedPage = await run_in_thread(lambda: send(limit=limit, wait_s=wait_s))
        wait_s = LONG_POLL_S if follow and limit == PAGE_ITEMS and page.next == page.head else 0
        return page

    if url is not None:
        with closing(RemoteService(url, credential_file, tenant, project)) as service:
            asyncio.run(print_from(read_remotely))
    elif credential_file is not None:
        raise UsageError("--credential-file requires --url")
    else:
        session.run(Part.INGEST, print_locally)


async def _print_feed(
    read: Callable[[int, str, int], Awaitable[FeedPage]],
    *,
    after: int,
    check: str,
    last: int | None,
    follow: bool,
    needs_hint: bool,
    as_json: bool,
) -> None:
    """Print pages. With `needs_hint`, also say if the filter has matched nothing up to the feed's head."""
    head = (await read(after, check, 1)).head
    position = start = after if last is None else max(after, head - last)
    retry_s = 0.0
    check = check if position == after else ""
    while follow or needs_hint or position < head:
        try:
            page = await read(position, check, PAGE_ITEMS)
        except (RemoteUnavailable, Unavailable) as error:
            if not follow:
                raise
            if not retry_s:
                say(f"retrying after a failure: {error}")
            retry_s = min(2 * retry_s or POLL_S, LONGEST_RETRY_S)
            await asyncio.sleep(max(retry_s, error.retry_after_s))
            continue
        with exiting_on_signal():  # The reader of stdout may have stopped.
            for item in page.items:
                _print(item, as_json=as_json)
        position, check, retry_s = page.next, page.check, 0.0
        needs_hint = needs_hint and not any(item.type == "event" for item in page.items)
        if needs_hint and position >= head:
            scope = f"after position {start}" if start else "so far"
            say(
                f"no retained event matches {scope}. For the names, see `postseal device list` and `postseal kind list`"
            )
            needs_hint = False
        await asyncio.sleep(POLL_S if follow and position == page.head else 0)


async def _report_gaps(connection: Connection, feed: FeedKey) -> None:
    """Explain why acknowledged events are not in the feed yet. Raises AdminError if the project does not exist."""
    if not (await connection.execute("SELECT FROM projects WHERE tenant = %s AND project = %s", feed)).rowcount:
        problem = f"tenant {feed.tenant!r} has no project {feed.project!r}"
        raise AdminError(Reason.NOT_FOUND, f"{problem}: see `postseal project list`")
    for stream in map(stream_of, await (await connection.execute(GAPS, feed)).fetchall()):
        cursor = stream.cursor
        say(f"events of {stream.producer} up to {cursor.highest} wait for the missing sequence {cursor.contiguous + 1}")


def _print(item: FeedItem, *, as_json: bool) -> None:
    document = decode_json(msgspec.json.encode(item))
    if as_json:
        print_json(document)
        return
    match item.type:
        case "event":
            data = {name: value for name, value in document["data"].items() if name != "kind"}
            words = [item.device, item.sequence, item.kind, data]
        case "expired":
            words = [item.device, item.sequence, "(the payload has expired)"]
        case "closed":
            words = [item.device, f"{item.sequence}-{item.last_sequence}", "(closed: these events never arrived)"]
        case "trimmed":
            words = ["(all events up to this position have expired)"]
    echo("  ".join(map(text, [item.position, from_milliseconds(item.accepted_at_ms or None), *words])))
