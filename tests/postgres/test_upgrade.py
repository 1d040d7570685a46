"""A migration runs beside the release before it: what that one takes in meanwhile is kept, and it goes on."""

import asyncio
import re

import pytest
from faults import Load

from fleet import as_owner
from postseal.postgres import migrate as module
from postseal.postgres.access import Access
from postseal.postgres.migrate import Migration, migrations, schema_version
from postseal.service import running_service
from postseal.settings import Settings

# What takes something away from the release before, or rewrites a table under its lock.
UNSAFE = re.compile(
    r"\b(DROP\s+(TABLE|COLUMN|FUNCTION|SCHEMA|POLICY)|RENAME\s|TRUNCATE|REVOKE\s.*\sFROM\s+\{prefix\}"
    r"|ALTER\s+COLUMN\s+\w+\s+(SET\s+DATA\s+)?TYPE|SET\s+NOT\s+NULL|VACUUM|CLUSTER)\b",
    re.IGNORECASE,
)


@pytest.fixture
def anyio_backend() -> str:
    """Psycopg needs asyncio."""
    return "asyncio"


def statements(migration: Migration) -> str:
    """What it does, without its comments."""
    return re.sub(r"--.*", "", migration.text)


@pytest.mark.parametrize("migration", migrations(), ids=lambda migration: migration.name)
def test_a_migration_takes_nothing_away(migration: Migration):
    """The release before goes on with the schema after it: it only adds; what is in the way is a later release's."""
    assert [found[0] for found in UNSAFE.finditer(statements(migration))] == []


@pytest.mark.parametrize("migration", migrations(), ids=lambda migration: migration.name)
def test_a_migration_lets_everybody_write(migration: Migration):
    """An index of a table that was there before is built beside the traffic, by a migration that does nothing else."""
    text = statements(migration)
    made = set(re.findall(r"CREATE TABLE (\w+)", text))
    assert set(re.findall(r"CREATE (?:UNIQUE )?INDEX (?!CONCURRENTLY)\w+ ON (\w+)", text)) <= made
    for statement in migration.indexes.values():
        text = text.replace(f"{statement};", "")
    assert not migration.indexes or not text.strip()
    assert "CONCURRENTLY" not in text


EVERY_HOT_TABLE = "".join(
    f"ALTER TABLE {table} ADD COLUMN more int;" for table in ("streams", "identities", "payloads", "audit_events")
)


@pytest.mark.anyio
async def test_a_migration_under_load(access: Access, monkeypatch: pytest.MonkeyPatch):
    """All hot tables are changed in one transaction; the service that runs meanwhile loses nothing, and goes on."""
    latest = migrations()[-1].version
    async with running_service(Settings(), access) as service:
        load = Load(service, access)
        sending_on = asyncio.create_task(load.run())
        try:
            await load.more_acknowledged()
            with monkeypatch.context() as patch:
                more = [*migrations(), Migration(latest + 1, f"{latest + 1:04}_more.sql", EVERY_HOT_TABLE)]
                patch.setattr(module, "migrations", lambda: more)
                await asyncio.to_thread(access.migrate)
            await load.more_acknowledged()
        finally:
            sending_on.cancel()
            await asyncio.gather(sending_on, return_exceptions=True)
        load.require_all_stored()
    with as_owner(access) as owner:
        assert schema_version(owner) == latest + 1
