"""Keeps a table of jobs, exactly once, and cancels each job that uses too much memory."""

import sqlite3
from os import environ

from postseal.consumer import Commands, Feed, Refused

URL, LIMIT_GB = "http://127.0.0.1:8080", 3.0
db = sqlite3.connect("jobs.db")
db.executescript("""
    CREATE TABLE IF NOT EXISTS jobs (agent, job, memory_gb, log, PRIMARY KEY (agent, job));
    CREATE TABLE IF NOT EXISTS cursor AS SELECT 0 AS position, '' AS feed_check;
""")
ADVANCE = "UPDATE cursor SET position = ?, feed_check = ? WHERE position = ? AND feed_check = ?"
position, check = db.execute("SELECT * FROM cursor").fetchone()

with (
    Feed(URL, environ["CONSUMER"], project="apollo", after=position, check=check) as feed,
    Commands(URL, environ["SENDER"], project="apollo") as commands,
):
    for event in feed:
        agent, data = event.device, event.data
        with db:  # One transaction stores the position and the event's effect.
            if not db.execute(ADVANCE, (event.position, event.check, position, check)).rowcount:
                raise SystemExit("Another copy of this program has moved the cursor.")
            position, check = event.position, event.check
            if event.kind == "job.status":
                job = data["job"]
                db.execute("REPLACE INTO jobs VALUES (?, ?, ?, ?)", (agent, job, data["memoryGb"], data["log"]))
                if data["memoryGb"] > LIMIT_GB:  # The key makes a repeat after a crash harmless.
                    try:
                        commands.send(agent, "job.cancel", {"job": job}, idempotency_key=event.event_id)
                    except Refused as error:  # A problem with one agent must not stop the feed.
                        if error.reason not in ("not_found", "destination_full", "idempotency_conflict"):
                            raise
                        print(agent, "cannot cancel job", job, error, flush=True)
            elif event.kind == "command-result":
                print(agent, data["status"], repr(data.get("value") or data.get("text")))
                print(*db.execute("SELECT * FROM jobs ORDER BY job LIMIT 20"), sep="\n", flush=True)
