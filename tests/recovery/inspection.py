"""Helpers that inspect databases."""

import subprocess
from typing import Any

import psycopg
from psycopg import sql

from fleet import as_owner
from postseal.database.access import Access
from postseal.database.postmaster import find_binaries

ROWS = sql.SQL("SELECT t::text FROM postseal.{} AS t ORDER BY 1")


def tables(connection: psycopg.Connection[Any]) -> list[str]:
    """Return all tables except the migrations table, whose timestamps differ between databases."""
    rows = connection.execute(
        "SELECT tablename FROM pg_tables WHERE schemaname = 'postseal' AND tablename <> 'schema_migrations' ORDER BY 1"
    )
    return [name for (name,) in rows]


def contents(access: Access) -> dict[str, list[str]]:
    """Every row of every table, as text."""
    with as_owner(access) as owner:
        return {table: [row for (row,) in owner.execute(ROWS.format(sql.Identifier(table)))] for table in tables(owner)}


def definitions(access: Access) -> list[str]:
    """The schema as pg_dump writes it: tables, indexes, owners, grants, policies, functions."""
    dumped = subprocess.run(
        [find_binaries(None).bin / "pg_dump", "--schema-only", "--schema=postseal", f"--dbname={access.owner}"],
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    # `\restrict` has a random word.
    return [line for line in dumped.splitlines() if line and not line.startswith(("--", "\\"))]


def events(access: Access, action: str) -> list[dict[str, Any]]:
    """Return the details of the platform's audit events with this action."""
    with as_owner(access) as owner:
        rows = owner.execute("SELECT detail FROM platform_audit_events WHERE action = %s ORDER BY id", [action])
        return [detail for (detail,) in rows]


def is_unused(access: Access) -> bool:
    """Whether no table has a row."""
    return not any(contents(access).values())
