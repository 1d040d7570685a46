"""Whether every kind of request would work on this process now.

* On each pool the probe commits a transaction that writes to the write-ahead log. So a server in recovery, a full disk,
  a standby that does not answer or a role that cannot log in fails it.
* It takes a writer's lock on every table. So a long table lock, as of CREATE INDEX or VACUUM FULL, fails it.
* It checks the durability settings, which a reload can change, and the key files that all tenants depend on.
* It goes once through the committer's queue, so a queue that nobody empties fails it too.
* Requests of one kind that failed several times in a row fail it, whatever the probe's own transactions do.

Asked by many at once, it runs once a second at the most.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import LiteralString

import psycopg
import structlog
from structlog.typing import FilteringBoundLogger

from postseal.database.migrate import NOT_DURABLE, SETTINGS_OFF
from postseal.database.pool import Connection, Database, explained
from postseal.delivery.destinations import read_fingerprint
from postseal.errors import StartupError, Unavailable
from postseal.ingest.commit import Committer
from postseal.registry.signer import PemFolder
from postseal.service.compose import Service
from postseal.worker_service import deployment_key

PROBE_DEADLINE_S = 3.0
REMEMBERED_FOR_S = 1.0

# A transaction that has only an id would be committed without waiting for the disk.
WRITE_AHEAD: LiteralString = "SELECT pg_logical_emit_message(true, 'postseal', 'ready')"
# Each role locks the tables that it writes. This mode conflicts with no lock that a request takes. The exception
# releases each lock at once, so the probe cannot deadlock with a migration.
LOCK_TABLES: LiteralString = """
DO $$
DECLARE written regclass;
BEGIN
    FOR written IN
        SELECT oid FROM pg_class
        WHERE relnamespace = 'postseal'::regnamespace AND relkind = 'r' AND has_table_privilege(oid, 'INSERT, DELETE')
    LOOP
        BEGIN
            EXECUTE 'LOCK TABLE ' || written || ' IN ROW EXCLUSIVE MODE';
            RAISE 'release the lock';
        EXCEPTION WHEN raise_exception THEN NULL;
        END;
    END LOOP;
END $$
"""
SOME_ACTIVE_KEYS: LiteralString = (
    "SELECT tenant, keyid FROM signing_keys WHERE state = 'active' ORDER BY tenant LIMIT 10"
)

_log: FilteringBoundLogger = structlog.get_logger("postseal.readiness")


class Readiness:
    """The last probe's result, made anew once it is a second old."""

    def __init__(
        self,
        databases: Sequence[Database],
        committer: Committer,
        accepting: Callable[[], bool],
        clock: Callable[[], float],
        check_keys: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._check_keys = check_keys
        self._databases = databases
        self._committer = committer
        self._accepting = accepting
        self._clock = clock
        self._probing = asyncio.Lock()
        self._probed_s: float | None = None
        self._fault: str | None = None

    async def require(self) -> None:
        """Raise Unavailable unless every kind of request would work."""
        async with self._probing:
            if self._probed_s is None or self._clock() - self._probed_s >= REMEMBERED_FOR_S:
                before, self._fault = self._fault, await self._probe()
                if self._fault not in (None, before):
                    _log.warning("not_ready", why=self._fault)
                self._probed_s = self._clock()
        if self._fault is not None:
            raise Unavailable(self._fault)

    async def _probe(self) -> str | None:
        if not self._accepting():
            return "the database's disk is almost full"
        try:
            async with asyncio.timeout(PROBE_DEADLINE_S):
                await asyncio.gather(*(each.transact(_use, tenant=None) for each in self._databases))
                await self._committer.probe()
                if self._check_keys is not None:
                    await self._check_keys()
        except Unavailable as error:
            return str(error)
        except TimeoutError:
            return f"no commit within {PROBE_DEADLINE_S:g} s"
        except psycopg.Error as error:
            return f"the database refuses to commit: {explained(error)}"
        return next(filter(None, (each.failing() for each in self._databases)), None)


async def _use(connection: Connection) -> None:
    await connection.execute(WRITE_AHEAD)
    try:
        await connection.execute(LOCK_TABLES)
    except psycopg.errors.LockNotAvailable:
        raise Unavailable("a table is locked against writes: look for its holder in pg_locks") from None
    [[off]] = await (await connection.execute(SETTINGS_OFF)).fetchall()
    if off:
        raise Unavailable(NOT_DURABLE.format(off))


async def check_key_files(service: Service) -> None:
    """Raise Unavailable if the deployment key or the signing folder is unusable. The message is public: no paths."""

    async def read(connection: Connection) -> tuple[bytes | None, list[tuple[str, str]]]:
        return await read_fingerprint(connection), await (await connection.execute(SOME_ACTIVE_KEYS)).fetchall()

    fingerprint, active = await service.delivery.transact(read, tenant=None)
    try:
        # An embedded database without secrets gets its key on first use. The probe must not create files.
        if fingerprint is not None or service.settings.database_url is not None:
            await asyncio.to_thread(deployment_key, service.settings, fingerprint)
    except StartupError:
        raise Unavailable(
            "the deployment key is missing, unreadable or does not match the database: check `deployment_key_file`"
        ) from None
    keys = service.outbox.keys
    if active and isinstance(keys, PemFolder) and not await asyncio.to_thread(keys.is_usable, active):
        raise Unavailable("the folder of signing keys is missing, empty or unreadable: check `signing_keys_dir`")
