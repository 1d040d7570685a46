"""Helpers that inspect the effects of operations."""

from typing import Any, LiteralString

import psycopg
from psycopg import sql

from fleet import as_owner
from postseal.database.access import Access
from postseal.registry.keys import KeyName, check_removal
from postseal.registry.operation import Operator
from postseal.wire import ed25519


def execute(access: Access, statement: LiteralString, *parameters: Any) -> list[Any]:
    """Run a statement as the owner and return its rows, if any."""
    with as_owner(access) as owner:
        cursor = owner.execute(statement, parameters)
        return cursor.fetchall() if cursor.description else []


def new_public_key() -> bytes:
    return ed25519.public_key(ed25519.generate())


async def blockers(operator: Operator, keyid: str) -> list[str]:
    """Return why a key cannot be removed."""
    return [blocker.kind for blocker in (await check_removal(operator, KeyName(keyid))).blockers]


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
