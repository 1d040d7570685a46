"""Helpers that run admin operations and read the audit log."""

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import psycopg
from psycopg import sql

from fleet import as_owner
from postseal.database.access import Access
from postseal.database.pool import Connection, Database

T = TypeVar("T")

DEADLINE_S = 10.0

Act = Callable[..., Awaitable[T]]


async def do(database: Database, act: Act[T], *arguments: Any, **options: Any) -> T:
    """Run an operation in its own transaction and return the result."""

    async def work(connection: Connection) -> T:
        return await act(connection, *arguments, **options)

    return await database.transact(work, tenant=None)


def trail(access: Access, tenant: str) -> list[tuple[str, str, dict[str, Any]]]:
    """Return the account, action and detail of a tenant's audited operations, oldest first."""
    with as_owner(access) as owner:
        query = "SELECT account, action, detail FROM audit_events WHERE tenant = %s AND outcome = 'done' ORDER BY id"
        return owner.execute(query, [tenant]).fetchall()


def counts(access: Access) -> dict[str, int]:
    """Return the row count of each table that an operation may write to."""
    tables = "tenants projects devices invitations credentials keys streams audit_events platform_audit_events"
    count = sql.SQL("SELECT count(*) FROM {}")
    with as_owner(access) as owner:
        return {table: scalar(owner, count.format(sql.Identifier(table))) for table in tables.split()}


def scalar(connection: psycopg.Connection[Any], query: Any, parameters: Any = None) -> Any:
    """The one value of a query."""
    row = connection.execute(query, parameters).fetchone()
    assert row is not None
    return row[0]
