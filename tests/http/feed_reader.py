"""A program that records every item that its feed yields in SQLite, until it is killed."""

import asyncio
import json
import sqlite3
import sys

from postseal.consumer import AsyncFeed, Closed, Event, Feed, Reason, Refused

database = sqlite3.connect(sys.argv[1], isolation_level=None, timeout=60)
database.execute("PRAGMA synchronous = OFF")
options = json.loads(sys.argv[2])


def record(item: Event | Closed) -> None:
    content = (item.sequence, item.event_id) if isinstance(item, Event) else (item.last_sequence, None)
    row = (run, item.position, item.check, item.device, item.sequence, *content)
    database.execute("INSERT INTO seen VALUES (?, ?, ?, ?, ?, ?, ?)", row)


async def read_subscription() -> None:
    async with AsyncFeed(**options, on_missing=record) as feed:
        async for event in feed:
            record(event)
            feed.ack(event)


while True:
    last = database.execute("SELECT run + 1, position, feed_check FROM seen ORDER BY rowid DESC LIMIT 1").fetchall()
    [(run, position, check)] = last or [(0, 0, "")]
    try:
        if "subscription" in options:
            asyncio.run(read_subscription())
        else:
            for event in Feed(**options, after=position, check=check, on_missing=record):
                record(event)
    except Refused as error:
        if error.reason != Reason.READER_FENCED:  # The claim of a killed predecessor can arrive late.
            raise
