"""Transactional outbox: request a delivery inside the application's own transaction (protocol section 7).

An intent is one row. Writing it locks no stream and needs no key. After the commit, the outbox relay signs it.

    with connection.transaction():                                       # psycopg
        cursor.execute("UPDATE orders SET state = 'accepted' WHERE id = %s", [order])
        cursor.execute(*intent("acme", "apollo", "orders", data, f"order:{order}").psycopg())

    await connection.execute(*intent(…).asyncpg())                       # asyncpg
    statement, parameters = intent(…).named()                            # SQLAlchemy
    session.execute(text(statement), parameters)

Any language can run the same statement. This module needs only the standard library.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, LiteralString, cast
from uuid import UUID, uuid4

_LATEST_EXPIRY_S: Final = 4_102_444_800  # 2100-01-01, the limit of the column
_COLUMNS: Final = "tenant, delivery, project, destination, idempotency_key, data, attempt_limit, expires_at"
# The parameters are text, so that a connection's codecs for uuid, json and timestamptz cannot change them.
_INSERT: Final = (
    f"INSERT INTO postseal.intents ({_COLUMNS}) VALUES "  # noqa: S608 - a constant
    "({}, CAST({} AS text)::uuid, {}, {}, {}, CAST({} AS text)::json, {}, CAST({} AS text)::timestamptz)"
)


@dataclass(frozen=True, slots=True)
class Intent:
    """A delivery request. Create it with `intent`.

    `delivery` becomes the delivery's id. If the idempotency key was used before, the earlier delivery keeps its id and
    this id is never used.
    """

    tenant: str
    project: str
    destination: str
    data: Mapping[str, Any] = field(repr=False)
    idempotency_key: str
    attempt_limit: int | None
    expires_at: datetime | None
    delivery: UUID

    def psycopg(self) -> tuple[LiteralString, tuple[Any, ...]]:
        """Return the statement and parameters for `cursor.execute(*…)`."""
        return _INSERT.replace("{}", "%s"), self._parameters()

    def asyncpg(self) -> tuple[Any, ...]:
        """Return the statement and parameters for `await connection.execute(*…)`."""
        return _INSERT.format("$1", "$2", "$3", "$4", "$5", "$6", "$7", "$8"), *self._parameters()

    def named(self) -> tuple[LiteralString, dict[str, Any]]:
        """Return the statement and parameters for SQLAlchemy's `session.execute(text(…), …)`."""
        names = _COLUMNS.split(", ")
        return _INSERT.replace("{}", ":{}").format(*names), dict(zip(names, self._parameters(), strict=True))

    def _parameters(self) -> tuple[Any, ...]:
        return (
            self.tenant,
            str(self.delivery),
            self.project,
            self.destination,
            self.idempotency_key,
            _json(self.data),
            self.attempt_limit,
            None if self.expires_at is None else str(self.expires_at),
        )


def _json(data: Mapping[str, Any]) -> str:
    # Escaping would triple the size of non-ASCII text, and the column is limited to 512 KiB.
    try:
        text = json.dumps(dict(data), allow_nan=False, ensure_ascii=False, separators=(",", ":"))
    except TypeError as error:
        raise ValueError(f"the data cannot be encoded as JSON: {error}") from None
    except RecursionError:
        raise ValueError("the data is nested too deep: flatten it") from None
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError("the data contains half a surrogate pair, which JSON cannot encode") from None
    return text


def intent(
    tenant: str,
    project: str,
    destination: str,
    data: Mapping[str, Any],
    idempotency_key: str,
    attempt_limit: int | None = None,
    expires_at: datetime | None = None,
) -> Intent:
    """Create an intent with a new delivery id. `data` is the payload data, including `kind`. It is copied.

    Repeating `idempotency_key` with the same content sends nothing new. Call this function again for each retry:
    inserting one Intent twice can violate the table's primary key.

    Raises ValueError if the key is malformed, if `data` lacks `kind` or is not JSON, or if `expires_at` has no time
    zone or is not between 1970 and 2100-01-01.
    """
    key = cast("object", idempotency_key)  # Applications also pass a number or a UUID.
    if key is None or not re.fullmatch("[A-Za-z0-9._:-]{1,128}", str(key)):
        raise ValueError("idempotency_key needs 1 to 128 characters of A-Z a-z 0-9 . _ : - (hash any other text)")
    if not (isinstance(cast("object", data), Mapping) and "kind" in data):
        raise ValueError("data must be a dict that includes `kind`")
    if expires_at is not None and getattr(expires_at, "tzinfo", None) is None:
        raise ValueError("expires_at must be a datetime with a time zone")
    if expires_at is not None and not 0 <= expires_at.timestamp() <= _LATEST_EXPIRY_S:
        raise ValueError("expires_at must be between 1970 and 2100-01-01: omit it if the delivery should not expire")
    copied = json.loads(_json(data))  # The caller may reuse its dict before it inserts this intent.
    return Intent(tenant, project, destination, copied, str(key), attempt_limit, expires_at, uuid4())
