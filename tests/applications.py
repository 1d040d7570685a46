"""An application with a database login of its own, which may insert intents and nothing else."""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any
from uuid import uuid4

import psycopg
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from fleet import as_owner
from outgoing import DESTINATION, PROJECT, TENANT, decision
from postseal.database.access import Access
from postseal.intents import Intent, intent


@dataclass(frozen=True, slots=True)
class Application:
    """A login that is allowed nothing yet."""

    access: Access = field(repr=False)
    login: str
    password: str = field(repr=False)

    @property
    def conninfo(self) -> str:
        """The connection string."""
        return make_conninfo(self.access.owner, user=self.login, password=self.password, passfile="")

    @property
    def parts(self) -> dict[str, Any]:
        """The connection parameters, for other drivers."""
        return conninfo_to_dict(self.conninfo)

    def connect(self) -> psycopg.Connection[tuple[Any, ...]]:
        """Open a connection whose `with` block is one transaction."""
        return psycopg.connect(self.conninfo)

    def allow(self, *projects: str, tenant: str = TENANT) -> None:
        """Allow intents for these projects, by default apollo."""
        with as_owner(self.access) as owner:
            owner.execute(
                "INSERT INTO enqueue_logins VALUES (%s, %s, %s, quote_ident(%s)::regrole)",
                [self.login, tenant, list(projects or [PROJECT]), self.login],
            )

    def insert(self, *intents: Intent) -> None:
        """Insert intents in one transaction."""
        with self.connect() as connection:
            for each in intents:
                connection.execute(*each.psycopg())


@contextmanager
def new_application(access: Access, login: str = "") -> Iterator[Application]:
    """Create a temporary login that belongs to the role for intents."""
    application = Application(access, login or f"application-{uuid4()}", secrets.token_urlsafe(16))
    role, group = sql.Identifier(application.login), sql.Identifier(f"{access.prefix}_enqueue")
    with as_owner(access) as owner:
        owner.execute(sql.SQL("CREATE ROLE {} LOGIN PASSWORD {} IN ROLE {}").format(role, application.password, group))
    try:
        yield application
    finally:
        with as_owner(access) as owner:
            owner.execute(sql.SQL("DROP ROLE {}").format(role))


def new_intent(destination: str = DESTINATION, **members: Any) -> Intent:
    """An intent of a decision under a fresh key; `members` overrides fields."""
    given: dict[str, Any] = {
        "tenant": TENANT,
        "project": PROJECT,
        "destination": destination,
        "data": decision(),
        "idempotency_key": f"key:{uuid4()}",
    }
    return intent(**(given | members))
