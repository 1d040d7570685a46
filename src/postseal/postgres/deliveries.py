"""Deliveries on their way: claimed under leases, settled behind fences (role delivery; protocol section 7).

The order of locks, here and in whatever else touches these rows, so that no two transactions wait in a circle:

1. destinations, in stream order: exclusively by whoever gives out sequences, disables or enables; shared by whoever
   puts rows into a lane or takes them out of one
2. queue and settlements rows, in (stream, sequence) order
3. destination_health, in stream order

A claim passes over queue rows that somebody has, so that it waits for health alone; it reads destinations unlocked. A
settle locks destinations only when a receiver said that it is gone for good, and then first. Sealing inserts queue
rows that nobody can know of yet and never touches health. So whoever waits at one step holds only earlier ones.

Claims and settles are one statement each, a few index probes a row, and one round trip with their commit. Generic plans
outlive the statistics for which they were made, and a queue is empty at times, so the statements leave no other plan (a
test holds them):

* a table is joined by a range of rows, `(q.a, q.b) BETWEEN (p.a, p.b) AND (p.a, p.b)`: on equalities the planner reads
  all of an index where the table had one row when it was planned. The tenant is a column of what is joined to, because
  as a constant it lets the planner read all that the tenant has
* of a table with several unique indexes the first row in the order of the last column is asked for, which one of them
  has: in small tables all of them cost the same
* a claim updates the rows that it locked by their places. One that changed in between is left to the next claim

Old snapshots keep dead entries in the index: a claim therefore starts at the `Mark` of the one before it, and leases
have a range of their own.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Literal, LiteralString
from uuid import UUID, uuid4

from msgspec import Struct
from psycopg.rows import TupleRow

from postseal.envelope import dsse
from postseal.postgres import arrays
from postseal.postgres.exchange import Statement
from postseal.postgres.settles import ONGOING_SINCE
from postseal.postgres.transaction import SET_PLANS, Connection, in_one_exchange

MAX_CLAIMED = 100
"""Of one tenant by one call (protocol section 7, "Claim")."""
MARK_SLACK = timedelta(milliseconds=100)
"""Behind what a claim got. A destination's deliveries are sealed one after another under its lock, and so they become
visible in the order of their `due_at`; the slack is for those that were given back."""
IDLE_SLACK = timedelta(seconds=10)
"""Behind the time of a claim that got nothing: longer than a transaction takes that was under way then."""

WorkLane = Literal["push", "pull"]


class Lease(Struct, frozen=True, gc=False):
    """A delivery that the caller has until `lease_ends`; (`attempt`, `token`) is what each change of it must show."""

    tenant: str
    stream: int
    sequence: int
    delivery: UUID
    attempt: int
    attempt_limit: int
    schedule_attempt: int
    """How many attempts were made before the retry schedule began."""
    project: str
    destination: str
    keyid: str
    payload: bytes
    signature: bytes
    failing_long: bool
    """Whether its destination has been failing for three days."""
    token: UUID
    lease_ends: datetime

    def __repr__(self) -> str:
        return f"Lease({self.delivery}, {self.attempt})"  # neither payload, signature nor token may get into a log

    @property
    def place(self) -> str:
        """The name of its destination, as logs have it."""
        return f"{self.tenant}/{self.project}/{self.destination}"

    @property
    def event_identity(self) -> bytes:
        """The name of the envelope."""
        return dsse.identity_of(self.payload)


@dataclass(frozen=True, slots=True)
class Wanted:
    """How many of a stream at most: first attempts, and others (retries, and leases that expired).

    `since` and `retries_since` say from where on in time to look: those of the `Mark` of an earlier claim, or None for
    the beginning. Expired leases are looked for only from the beginning, that is where `retries_since` is None.
    """

    stream: int
    fresh: int
    retries: int
    since: datetime | None = None
    retries_since: datetime | None = None


@dataclass(frozen=True, slots=True)
class Mark:
    """From where on in time the next claim of a stream can look (see `Wanted`)."""

    since: datetime | None
    retries_since: datetime | None


@dataclass(frozen=True, slots=True)
class Claimed:
    """What a claim brought: the leases, and how many it settled on the way (expired, or attempts used up)."""

    leases: list[Lease]
    ended: int
    marks: dict[int, Mark]
    """By stream, for each that was wanted."""
    dead: Counter[str]
    """How many of the ended ones are dead letters, by `Lease.place`."""


# An expiry goes before used up attempts: a redrive could not bring such a one to its receiver any more.
#
# A worker that dies with a lease is a fault on our side, so that attempt does not count. The bound ends a delivery that
# itself makes workers die: 5,000 leases of a minute take more than three days. A device's lease counts.
_CLAIM: LiteralString = """
WITH wanted AS MATERIALIZED (
    SELECT w.*
    FROM unnest(%(tenant)s::text[], %(stream)s::bigint[], %(stage)s::text[], %(most)s::bigint[],
                %(since)s::timestamptz[], %(leased)s::bool[]) AS w (tenant, stream, stage, most, since, leased)
), picked AS MATERIALIZED (
    SELECT w.tenant, w.stream, d.project, d.destination, h.failing_long, q.*,
           q.expires_at <= statement_timestamp() IS TRUE AS expired,
           q.expires_at <= statement_timestamp() IS TRUE OR q.attempt >= q.attempt_limit AS ends
    FROM wanted w
    CROSS JOIN LATERAL (
        SELECT d.project, d.destination FROM destinations d
        WHERE d.tenant = w.tenant AND d.stream BETWEEN w.stream AND w.stream AND d.disabled_at IS NULL
        ORDER BY d.stream LIMIT 1
    ) AS d
    CROSS JOIN LATERAL (
        SELECT {ongoing_since} <= statement_timestamp() - interval '3 days' IS TRUE AS failing_long
        FROM destination_health h
        WHERE h.tenant = w.tenant AND h.stream BETWEEN w.stream AND w.stream
          AND h.paused_until > statement_timestamp() IS NOT TRUE
        ORDER BY h.stream LIMIT 1
    ) AS h
    CROSS JOIN LATERAL (
        SELECT * FROM (
            SELECT q.ctid AS place, q.sequence, q.stage, q.due_at, q.attempt,
                   q.attempt_limit + ({free} AND q.attempt < 5000)::integer AS attempt_limit, q.expires_at,
                   q.schedule_attempt + ({free} AND q.attempt < 5000)::integer AS schedule_attempt
            FROM queue q
            WHERE q.tenant = w.tenant AND q.stream = w.stream AND q.lane = '{lane}' AND q.stage = 'leased'
              AND q.due_at <= statement_timestamp() AND w.leased
            ORDER BY q.due_at LIMIT w.most FOR UPDATE SKIP LOCKED
        ) AS expired_leases
        UNION ALL
        SELECT * FROM (
            SELECT q.ctid AS place, q.sequence, q.stage, q.due_at, q.attempt, q.attempt_limit, q.expires_at,
                   q.schedule_attempt
            FROM queue q
            WHERE q.tenant = w.tenant AND q.stream = w.stream AND q.lane = '{lane}' AND q.stage = w.stage
              AND q.due_at >= coalesce(w.since, '-infinity') AND q.due_at <= statement_timestamp()
            ORDER BY q.due_at LIMIT w.most FOR UPDATE SKIP LOCKED
        ) AS others
        LIMIT w.most
    ) AS q
    LIMIT %(most_in_all)s::bigint
), ended AS (
    DELETE FROM queue q USING picked p
    WHERE p.ends AND q.ctid = p.place
    RETURNING p.*
), settled AS (
    INSERT INTO settlements (tenant, stream, sequence, state, code, project, attempt, attempt_limit)
    SELECT e.tenant, e.stream, e.sequence,
           CASE WHEN e.expired THEN 'expired' ELSE 'dead' END,
           CASE WHEN NOT e.expired THEN 'attempts_exhausted' END,
           CASE WHEN NOT e.expired THEN e.project END, e.attempt, e.attempt_limit
    FROM ended e
), claimed AS (
    UPDATE queue q
    SET stage = 'leased', due_at = statement_timestamp() + %(lease)s::interval, attempt = q.attempt + 1,
        attempt_limit = p.attempt_limit, schedule_attempt = p.schedule_attempt, token = %(token)s::uuid,
        code = CASE WHEN p.stage = 'leased' THEN 'lease_expired' ELSE q.code END
    FROM picked p
    WHERE NOT p.ends AND q.ctid = p.place
    RETURNING p.*
), tried AS (
    INSERT INTO attempts (tenant, stream, sequence, attempt, code)
    SELECT tenant, stream, sequence, attempt, 'lease_expired'
    FROM (
        SELECT tenant, stream, sequence, attempt, stage FROM claimed
        UNION ALL
        SELECT tenant, stream, sequence, attempt, stage FROM ended
    ) AS p
    WHERE p.stage = 'leased'
), fared AS MATERIALIZED (
    SELECT h.tenant, h.stream, e.number
    FROM (SELECT tenant, stream, count(*) AS number FROM ended GROUP BY tenant, stream) AS e
    JOIN destination_health h ON (h.tenant, h.stream) BETWEEN (e.tenant, e.stream) AND (e.tenant, e.stream)
    ORDER BY h.stream FOR NO KEY UPDATE OF h
), counted AS (
    UPDATE destination_health h SET settled = h.settled + f.number
    FROM fared f WHERE (h.tenant, h.stream) BETWEEN (f.tenant, f.stream) AND (f.tenant, f.stream)
)
SELECT c.stage, c.due_at, c.stream, c.sequence, b.delivery, c.attempt + 1, c.attempt_limit, c.schedule_attempt,
       c.project, c.destination, b.keyid, b.payload, b.signature, c.failing_long
FROM claimed c
JOIN payloads b ON (b.tenant, b.stream, b.sequence)
                   BETWEEN (c.tenant, c.stream, c.sequence) AND (c.tenant, c.stream, c.sequence)
UNION ALL
SELECT p.stage, p.due_at, p.stream, p.sequence, NULL, NULL, NULL, NULL, p.project, p.destination,
       CASE WHEN NOT p.expired THEN 'attempts_exhausted' END, NULL, NULL, NULL
FROM picked p WHERE p.ends
UNION ALL
SELECT 'now', statement_timestamp(), NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL
""".replace("{ongoing_since}", ONGOING_SINCE)
CLAIM: dict[WorkLane, LiteralString] = {
    "push": _CLAIM.replace("{lane}", "push").replace("{free}", "true"),
    "pull": _CLAIM.replace("{lane}", "pull").replace("{free}", "false"),
}
_CLAIMS = {lane: Statement(text) for lane, text in CLAIM.items()}


async def claim(
    connection: Connection,
    tenant: str,
    wanted: Sequence[Wanted],
    *,
    lane: WorkLane,
    lease_s: float,
    most: int = MAX_CLAIMED,
) -> Claimed:
    """Lease at most `most` due deliveries (1 to 100) inside the caller's transaction, whose they are once it committed.

    Streams come in the order of `wanted`, the longest due of each first; what others are claiming or settling is
    passed over, and a disabled or paused destination gives nothing. On the way the expired are settled `expired`, and
    those whose attempts are used up `dead` with `attempts_exhausted`.
    """
    claiming = Claiming(tenant, wanted, lease_s, most)
    async with connection.pipeline():
        await connection.execute(f"SELECT {SET_PLANS}")
        cursor = await connection.execute(CLAIM[lane], claiming.parameters(), binary=True)
    return claiming.claimed(await cursor.fetchall())


async def claim_for_certain(connection: Connection, claiming: "Claiming", lane: WorkLane) -> Claimed:
    """`claim` as a transaction of its own, in one round trip; `connection` is in none (see `Database.exchange`).

    Raises Unavailable when the commit is not certain: then nothing may be sent.
    """
    [answer] = await in_one_exchange(connection, [_CLAIMS[lane](**claiming.parameters())])
    return claiming.claimed(answer.rows)


@dataclass(frozen=True, slots=True)
class Claiming:
    """One claim: what it asks for, and how its answer reads."""

    tenant: str
    wanted: Sequence[Wanted]
    lease_s: float
    most: int = MAX_CLAIMED
    token: UUID = field(default_factory=uuid4, repr=False)

    def parameters(self) -> dict[str, bytes]:
        """Those of CLAIM."""
        looks = [
            look
            for each in self.wanted
            for look in (
                (each.stream, "fresh", each.fresh, each.since, False),
                (each.stream, "retry", each.retries, each.retries_since, each.retries_since is None),
            )
            if look[2] > 0
        ]
        return {
            "tenant": arrays.repeated(self.tenant, len(looks)),
            "stream": arrays.int8s([look[0] for look in looks]),
            "stage": arrays.texts([look[1] for look in looks]),
            "most": arrays.int8s([look[2] for look in looks]),
            "since": arrays.timestamps([look[3] for look in looks]),
            "leased": arrays.bools([look[4] for look in looks]),
            "most_in_all": arrays.int8(self.most),
            "lease": arrays.interval(timedelta(seconds=self.lease_s)),
            "token": arrays.uuid(self.token.bytes),
        }

    def claimed(self, rows: Sequence[TupleRow]) -> Claimed:
        """What the statement has brought."""
        [now] = [due_at for stage, due_at, *_ in rows if stage == "now"]
        lease_ends = now + timedelta(seconds=self.lease_s)
        leases: list[Lease] = []
        last_due: dict[tuple[int, str], datetime] = {}
        dead: Counter[str] = Counter()
        for row in rows:
            stage, due_at, stream, _, delivery, _, _, _, project, destination, keyid_or_code, *_ = row
            if stage == "now":
                continue
            last_due[stream, stage] = max(last_due.get((stream, stage), due_at), due_at)
            if delivery is not None:
                leases.append(Lease(self.tenant, *row[2:], token=self.token, lease_ends=lease_ends))
            elif keyid_or_code is not None:
                dead[f"{self.tenant}/{project}/{destination}"] += 1
        found = len(rows) - 1

        def mark(stream: int, stage: str, since: datetime | None) -> datetime | None:
            if (due_at := last_due.get((stream, stage))) is not None:
                candidate = due_at - MARK_SLACK
            elif found == self.most:
                return since  # perhaps it was not looked at
            else:
                candidate = now - IDLE_SLACK
            return candidate if since is None else max(since, candidate)

        marks = {
            each.stream: Mark(
                mark(each.stream, "fresh", each.since) if each.fresh else each.since,
                mark(each.stream, "retry", each.retries_since) if each.retries else each.retries_since,
            )
            for each in self.wanted
        }
        return Claimed(leases, found - len(leases), marks, dead)
