"""The advice for a server that has run out of locks or transaction ids. Each test follows the advice."""

from collections.abc import AsyncIterator, Iterator

import psycopg
import pytest
from structlog.testing import capture_logs

from fleet import as_owner, local_operator
from own_server import own_server
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.errors import Unavailable
from postseal.registry.operation import Operator
from postseal.registry.tenants import NewTenant, create_tenant

pytestmark = pytest.mark.anyio

# PostgreSQL assigns no ids within 3 million of wraparound. Using up 2 billion ids would take hours.
AGE_TABLE = """
WITH old AS (SELECT ((pg_current_xact_id()::text::bigint + 2147483648 + 1000000) % 4294967296)::text::xid AS id),
     aged AS (UPDATE pg_class SET relfrozenxid = (TABLE old) WHERE oid = 'public.old'::regclass)
UPDATE pg_database SET datfrozenxid = (TABLE old) WHERE datname = current_database()
"""


@pytest.fixture
def access() -> Iterator[Access]:
    """A server of its own, because both faults affect all databases."""
    with own_server() as server:
        yield server.access


@pytest.fixture
async def operator(access: Access) -> AsyncIterator[Operator]:
    """An operator who has connected before the fault."""
    async with Database(access.of(Part.ADMIN), prepare=False, size=1) as database:
        operator = local_operator(database, None)
        await create_tenant(operator, NewTenant("before"))
        yield operator


async def read_advice(operator: Operator) -> str:
    """Return the advice that the log gives for a write that fails."""
    with capture_logs() as logged, pytest.raises(Unavailable):
        await create_tenant(operator, NewTenant("acme"))
    [advice] = [line["advice"] for line in logged if line["event"] == "database_failed"]
    return str(advice)


async def test_a_full_lock_table_is_logged_with_advice(access: Access, operator: Operator):
    with as_owner(access) as holder:
        with pytest.raises(psycopg.errors.OutOfMemory):  # Locks of the session outlast the error.
            holder.execute("SELECT count(pg_advisory_lock(n)) FROM generate_series(1, 1000000) AS n")
        assert "its lock table is full: see its log and pg_locks" in await read_advice(operator)
        holder.execute("SELECT pg_advisory_unlock_all()")
    await create_tenant(operator, NewTenant("acme"))


async def test_wraparound_is_logged_with_advice(access: Access, operator: Operator):
    with as_owner(access) as holder:
        holder.execute("CREATE TABLE public.old ()")
        with holder.transaction(), as_owner(access) as owner:
            holder.execute("LOCK public.old IN SHARE MODE")  # Autovacuum would otherwise end the fault.
            owner.execute(AGE_TABLE)
            with psycopg.connect(access.owner, dbname="template1", autocommit=True) as other:
                other.execute("VACUUM FREEZE")  # This makes the server compute its limits from all databases.
            assert "wraparound, end old and prepared transactions, and run VACUUM" in await read_advice(operator)
        holder.execute("VACUUM")
    await create_tenant(operator, NewTenant("acme"))
