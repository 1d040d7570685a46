"""Destinations, the secrets that sign requests to them, and how they fare."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, Literal, LiteralString
from uuid import UUID

from postseal.database.transaction import Connection
from postseal.delivery.queue import bring_forward

Mode = Literal["push", "pull"]
SKIPPED: Final = "destination.skip"
"""The act by which sequences are passed over. `verify` and `recover` look for it."""


FIRST_ID, LAST_ID = "", "~"
"""No id comes before the one or after the other."""


@dataclass(frozen=True, slots=True)
class Scope:
    """The destinations that a list or a bulk operation covers. None stands for all.

    For an operator over HTTP, tenant and projects are always set: to those of the credential.
    """

    tenant: str | None = None
    projects: Collection[str] | None = None
    destination: str | None = None

    def parameters(self) -> dict[str, Any]:
        """The parameters of IN_SCOPE."""
        return {
            "first_tenant": self.tenant or FIRST_ID,
            "last_tenant": self.tenant or LAST_ID,
            "projects": None if self.projects is None else sorted(self.projects),
            "destination": self.destination,
        }


def scope_of(tenant: str | None, project: str | None, destination: str | None = None) -> Scope:
    """The scope of at most one project."""
    return Scope(tenant, None if project is None else [project], destination)


IN_SCOPE: LiteralString = """
    d.disabled_reason IS DISTINCT FROM 'deleted'
    AND d.tenant BETWEEN %(first_tenant)s AND %(last_tenant)s
    AND (%(projects)s::text[] IS NULL OR d.project = ANY (%(projects)s))
    AND (%(destination)s::text IS NULL OR d.destination = %(destination)s)
"""
"""Whether a row of `destinations`, as d, is in a `Scope`."""


async def any_in(connection: Connection, scope: Scope) -> bool:
    """Whether there is any destination in `scope`."""
    found = await connection.execute(f"SELECT FROM destinations d WHERE {IN_SCOPE} LIMIT 1", scope.parameters())
    return found.rowcount == 1


@dataclass(frozen=True, slots=True)
class Destination:
    """A destination as it stands, with its health.

    `disabled_reason` is 'operator', 'gone' (it answered 410) or 'retired' (its device was, so that it stays disabled).
    Deleted destinations are never shown.
    """

    tenant: str
    stream: int
    project: str
    destination: str
    mode: Mode
    url: str | None
    max_pending: int
    disabled_at: datetime | None
    disabled_reason: str | None
    created_at: datetime
    highest: int
    pending: int
    failing_since: datetime | None
    last_failure_at: datetime | None
    last_code: str | None
    last_success_at: datetime | None
    paused_until: datetime | None
    """Its receiver asked for fewer requests: nothing is sent until then."""
    next_due_at: datetime | None
    """When the next of its mail that waits or is out is due; None where there is none or it is held."""


@dataclass(frozen=True, slots=True)
class ListedSecret:
    """A secret without its secret. `sign_until` None: it signs until further notice."""

    secret: UUID
    scheme: str
    created_at: datetime
    sign_until: datetime | None


@dataclass(frozen=True, slots=True)
class EncryptedSecret:
    """A secret that still signs, as it lies in the database."""

    scheme: str
    encrypted: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class TargetRow:
    """What a worker needs to know of a destination; `secrets` are those that sign now, newest first."""

    tenant: str
    stream: int
    project: str
    destination: str
    mode: Mode
    url: str | None
    disabled: bool
    secrets: list[EncryptedSecret]


# Under the name of a deleted destination the same row is used again, so that its sequences go on: receivers refuse
# those that they know already. Workers remember a URL and its secrets for 5 s. The pause keeps new deliveries from the
# old URL.
CREATE: LiteralString = """
WITH made AS (
    INSERT INTO destinations AS d (tenant, project, destination, mode, url, max_pending)
    VALUES (%(tenant)s, %(project)s, %(destination)s, %(mode)s, %(url)s, %(max_pending)s)
    ON CONFLICT (tenant, project, destination) DO UPDATE
    SET mode = excluded.mode, url = excluded.url, max_pending = excluded.max_pending, created_at = clock_timestamp(),
        disabled_at = NULL, disabled_reason = NULL
    WHERE d.disabled_reason = 'deleted'
    RETURNING tenant, stream
), healthy AS (
    INSERT INTO destination_health (tenant, stream) SELECT tenant, stream FROM made
    ON CONFLICT (tenant, stream) DO UPDATE
    SET failing_since = NULL, last_failure_at = NULL, last_code = NULL, last_success_at = NULL,
        paused_until = CASE WHEN %(url)s::text IS NOT NULL THEN clock_timestamp() + interval '10 seconds' END
)
SELECT stream FROM made
"""


async def create(
    connection: Connection,
    tenant: str,
    project: str,
    destination: str,
    *,
    mode: Mode,
    url: str | None,
    max_pending: int,
) -> int | None:
    """Make a destination; returns its stream, or None if the project has one of that name."""
    parameters = {
        "tenant": tenant,
        "project": project,
        "destination": destination,
        "mode": mode,
        "url": url,
        "max_pending": max_pending,
    }
    row = await (await connection.execute(CREATE, parameters)).fetchone()
    return row[0] if row else None


# The next one due is the first entry of one of six ranges of index; a minimum over the rows would read them all.
COLUMNS: LiteralString = """
SELECT d.tenant, d.stream, d.project, d.destination, d.mode, d.url, d.max_pending, d.disabled_at, d.disabled_reason,
       d.created_at, d.highest, d.highest - h.settled, h.failing_since, h.last_failure_at, h.last_code,
       h.last_success_at, CASE WHEN h.paused_until > clock_timestamp() THEN h.paused_until END,
       (
           SELECT min(greatest(first.due_at, h.paused_until))
           FROM (VALUES ('fresh'), ('retry'), ('leased')) AS s (stage)
           CROSS JOIN LATERAL (
               (
                   SELECT q.due_at FROM queue q
                   WHERE q.tenant = d.tenant AND q.stream = d.stream AND q.stage = s.stage AND q.lane = 'push'
                   ORDER BY q.due_at LIMIT 1
               )
               UNION ALL
               (
                   SELECT q.due_at FROM queue q
                   WHERE q.tenant = d.tenant AND q.stream = d.stream AND q.stage = s.stage AND q.lane = 'pull'
                   ORDER BY q.due_at LIMIT 1
               )
           ) AS first
           WHERE d.disabled_at IS NULL
       )
FROM destinations d
JOIN destination_health h ON h.tenant = d.tenant AND h.stream = d.stream
WHERE d.disabled_reason IS DISTINCT FROM 'deleted'
"""
FIND: LiteralString = (
    COLUMNS + "AND d.tenant = %(tenant)s AND d.project = %(project)s AND d.destination = %(destination)s"
)


async def find(connection: Connection, tenant: str, project: str, destination: str) -> Destination | None:
    """One destination, if there is such."""
    parameters = {"tenant": tenant, "project": project, "destination": destination}
    row = await (await connection.execute(FIND, parameters)).fetchone()
    return Destination(*row) if row else None


LOCK: LiteralString = """
SELECT FROM destinations
WHERE tenant = %(tenant)s AND project = %(project)s AND destination = %(destination)s FOR NO KEY UPDATE
"""


async def lock(connection: Connection, tenant: str, project: str, destination: str) -> Destination | None:
    """The same, which nobody else changes until this transaction ends; nor is anything sealed for it meanwhile."""
    parameters = {"tenant": tenant, "project": project, "destination": destination}
    await connection.execute(LOCK, parameters)
    # Another statement, which sees it as it is locked.
    return await find(connection, tenant, project, destination)


FAILING: LiteralString = """(
    h.failing_since IS NOT NULL
    AND (
        d.highest > h.settled
        OR EXISTS (SELECT FROM settlements s WHERE s.tenant = d.tenant AND s.stream = d.stream AND s.state = 'dead')
    )
)"""
"""Whether a destination (d, with its health h) fails: its last attempt did, and it has pending or dead deliveries."""

PAUSED: LiteralString = "(h.last_code IS NOT NULL AND h.paused_until > clock_timestamp() - interval '1 minute')"
"""Whether a receiver paused its destination, also a moment ago: between two pauses the receiver is tested."""

Standing = Literal["failing", "disabled"]
"""In which state destinations are listed. See FAILING; PAUSED ones count as failing."""

Name = tuple[str, str, str]
"""Tenant, project and destination."""
FIRST: Final[Name] = ("", "", "")
"""No destination comes before it."""

LIST: LiteralString = (
    """{columns}
AND {scope}
AND CASE %(state)s::text
        WHEN 'failing' THEN {failing} OR {paused}
        WHEN 'disabled' THEN d.disabled_at IS NOT NULL
        ELSE true
    END
AND (d.tenant, d.project, d.destination) > (%(after_tenant)s, %(after_project)s, %(after_destination)s)
ORDER BY d.tenant, d.project, d.destination LIMIT %(limit)s
""".replace("{columns}", COLUMNS)
    .replace("{scope}", IN_SCOPE)
    .replace("{failing}", FAILING)
    .replace("{paused}", PAUSED)
)


async def list_in(
    connection: Connection, scope: Scope, *, state: Standing | None = None, after: Name = FIRST, limit: int
) -> list[Destination]:
    """At most `limit` destinations by tenant, project and name, behind `after`; with `state` only those in it."""
    [tenant, project, destination] = after
    place = {"after_tenant": tenant, "after_project": project, "after_destination": destination}
    parameters = scope.parameters() | place | {"state": state, "limit": limit}
    return [Destination(*row) for row in await (await connection.execute(LIST, parameters)).fetchall()]


DISABLE: LiteralString = """
UPDATE destinations SET disabled_at = clock_timestamp(), disabled_reason = %(reason)s
WHERE tenant = %(tenant)s AND stream = %(stream)s AND disabled_at IS NULL
"""


async def disable(connection: Connection, tenant: str, stream: int, *, reason: Literal["operator", "gone"]) -> bool:
    """Let nothing more of a destination be claimed; False if it was disabled already."""
    parameters = {"tenant": tenant, "stream": stream, "reason": reason}
    return (await connection.execute(DISABLE, parameters)).rowcount == 1


ENABLE: LiteralString = """
UPDATE destinations SET disabled_at = NULL, disabled_reason = NULL
WHERE tenant = %(tenant)s AND stream = %(stream)s AND disabled_at IS NOT NULL
"""


async def enable(connection: Connection, tenant: str, stream: int) -> bool:
    """Let mail go to a destination again; False if it was enabled already.

    The first 1,000 waiting retries become due within 20 seconds. The others follow once a push succeeds.
    """
    was_disabled = (await connection.execute(ENABLE, {"tenant": tenant, "stream": stream})).rowcount == 1
    if was_disabled:
        await bring_forward(connection, tenant, stream, from_s=0.0, to_s=20.0)
    return was_disabled


RESUME: LiteralString = """
UPDATE destination_health SET paused_until = NULL
WHERE tenant = %(tenant)s AND stream = %(stream)s AND paused_until IS NOT NULL
"""


async def resume(connection: Connection, tenant: str, stream: int) -> bool:
    """End the pause of a destination in all workers, and return whether there was one.

    The caller then takes no lock of another destination's rows.
    """
    return (await connection.execute(RESUME, {"tenant": tenant, "stream": stream})).rowcount == 1


DELETE: LiteralString = """
UPDATE destinations SET disabled_at = coalesce(disabled_at, clock_timestamp()), disabled_reason = 'deleted', url = NULL
WHERE tenant = %(tenant)s AND stream = %(stream)s
"""
DELETE_SECRETS: LiteralString = "DELETE FROM destination_secrets WHERE tenant = %(tenant)s AND stream = %(stream)s"


async def delete(connection: Connection, tenant: str, stream: int) -> None:
    """Let a destination be gone for everybody, with its URL and its secrets.

    The caller has its lock, under which it has no pending deliveries and no dead letters.
    """
    await connection.execute(DELETE, {"tenant": tenant, "stream": stream})
    await connection.execute(DELETE_SECRETS, {"tenant": tenant, "stream": stream})


CHANGE: LiteralString = """
UPDATE destinations
SET url = coalesce(%(url)s::text, url), max_pending = coalesce(%(max_pending)s::bigint, max_pending)
WHERE tenant = %(tenant)s AND stream = %(stream)s
"""


async def change(connection: Connection, tenant: str, stream: int, *, url: str | None, max_pending: int | None) -> None:
    """Give a destination another address (a push destination alone has one), or other room; what is None stays."""
    parameters = {"tenant": tenant, "stream": stream, "url": url, "max_pending": max_pending}
    await connection.execute(CHANGE, parameters)


GO_ON_BEHIND: LiteralString = """
UPDATE destinations SET highest = %(through)s WHERE tenant = %(tenant)s AND stream = %(stream)s
"""
COUNT_AS_SETTLED: LiteralString = """
UPDATE destination_health SET settled = settled + %(number)s WHERE tenant = %(tenant)s AND stream = %(stream)s
"""


async def skip(connection: Connection, tenant: str, stream: int, *, number: int, through: int) -> None:
    """Give out none of the next `number` sequences, up to `through`; the caller has the destination's lock.

    They count as settled, so that as much is pending as before.
    """
    parameters = {"tenant": tenant, "stream": stream, "number": number, "through": through}
    await connection.execute(GO_ON_BEHIND, parameters)
    await connection.execute(COUNT_AS_SETTLED, parameters)


INSERT_ENCRYPTED: LiteralString = """
INSERT INTO destination_secrets (tenant, stream, secret, scheme, encrypted)
VALUES (%(tenant)s, %(stream)s, %(secret)s, %(scheme)s, %(encrypted)s)
"""


async def insert_secret(
    connection: Connection, tenant: str, stream: int, *, secret: UUID, scheme: str, encrypted: bytes
) -> None:
    """Add a secret, which signs from now on; `secret` names it, so that the encryption can be bound to the name."""
    parameters = {"tenant": tenant, "stream": stream, "secret": secret, "scheme": scheme, "encrypted": encrypted}
    await connection.execute(INSERT_ENCRYPTED, parameters)


LET_OLDER_SIGN_UNTIL: LiteralString = """
UPDATE destination_secrets o
SET sign_until = least(o.sign_until, clock_timestamp() + make_interval(secs => %(for_s)s))
FROM destination_secrets n
WHERE n.tenant = %(tenant)s AND n.stream = %(stream)s AND n.secret = %(newest)s
  AND o.tenant = n.tenant AND o.stream = n.stream AND o.scheme = n.scheme AND o.secret <> n.secret
"""


async def let_older_sign_until(connection: Connection, tenant: str, stream: int, *, newest: UUID, for_s: int) -> int:
    """Let all other secrets of the scheme of `newest` sign `for_s` seconds more at most; returns how many there are.

    The caller has the destination's lock: a secret that came at the same time would sign for ever.
    """
    parameters = {"tenant": tenant, "stream": stream, "newest": newest, "for_s": for_s}
    return (await connection.execute(LET_OLDER_SIGN_UNTIL, parameters)).rowcount


DELETE_ENDED: LiteralString = """
DELETE FROM destination_secrets
WHERE tenant = %(tenant)s AND stream = %(stream)s AND sign_until <= clock_timestamp()
"""


async def delete_ended_secrets(connection: Connection, tenant: str, stream: int) -> None:
    """Take out the secrets of a destination that sign no more."""
    await connection.execute(DELETE_ENDED, {"tenant": tenant, "stream": stream})


LIST_SECRETS: LiteralString = """
SELECT secret, scheme, created_at, sign_until FROM destination_secrets
WHERE tenant = %(tenant)s AND stream = %(stream)s ORDER BY created_at DESC, secret
"""


async def list_secrets(connection: Connection, tenant: str, stream: int) -> list[ListedSecret]:
    """All secrets of a destination, newest first."""
    cursor = await connection.execute(LIST_SECRETS, {"tenant": tenant, "stream": stream})
    return [ListedSecret(*row) for row in await cursor.fetchall()]


READ_TARGETS: LiteralString = """
SELECT d.stream, d.project, d.destination, d.mode, d.url, d.disabled_at IS NOT NULL, s.scheme, s.encrypted
FROM unnest(%(streams)s::bigint[]) AS w (stream)
JOIN destinations d ON d.tenant = %(tenant)s AND d.stream = w.stream
LEFT JOIN destination_secrets s ON s.tenant = d.tenant AND s.stream = d.stream
                                AND (s.sign_until IS NULL OR clock_timestamp() < s.sign_until)
ORDER BY d.stream, s.created_at DESC, s.secret
"""


async def read_targets(connection: Connection, tenant: str, streams: Sequence[int]) -> dict[int, TargetRow]:
    """The targets of a tenant's streams by stream (role delivery); one that is not there does not exist."""
    parameters = {"tenant": tenant, "streams": list(streams)}
    targets: dict[int, TargetRow] = {}
    for row in await (await connection.execute(READ_TARGETS, parameters)).fetchall():
        stream, project, destination, mode, url, disabled, *secret = row
        target = targets.setdefault(stream, TargetRow(tenant, stream, project, destination, mode, url, disabled, []))
        if secret[0] is not None:
            target.secrets.append(EncryptedSecret(*secret))
    return targets
