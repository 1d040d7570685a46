"""Storage, caching and rotation of the secrets that sign requests to destinations and webhooks.

Secrets are encrypted with the deployment key and shown once, when they are created. The database stores the key's
fingerprint, so that a process with the wrong key file notices.
"""

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Final, Literal, LiteralString
from uuid import UUID, uuid4

import psycopg
import structlog
from msgspec import Meta
from psycopg import sql
from psycopg.errors import InsufficientPrivilege

from postseal.correlation import new_correlation_id
from postseal.database.data_dir import home_of
from postseal.database.migrate import limit_waits
from postseal.database.pool import Connection, Database
from postseal.database.transaction import SET_SEARCH_PATH
from postseal.delivery.push.secrets import (
    RESTORE_KEY,
    DeploymentKey,
    Scheme,
    Secret,
    SecretUnusable,
    for_receiver,
    load_deployment_key,
    make_secret,
)
from postseal.errors import AdminError, Reason, StartupError, Unavailable
from postseal.limits import Cache
from postseal.logs import Throttle, log_error
from postseal.private_files import exists
from postseal.registry.fields import Result, SecretResult, doc
from postseal.registry.operation import INSERT_PLATFORM_EVENT, Document, Operator, View
from postseal.rules.delivery import Code
from postseal.settings import Settings

MAX_OVERLAP_HOURS: Final = 30 * 24
MAX_SECRETS: Final = 8
"""Secrets of a destination that can be valid at once. Each adds a signature to every request."""
FIRST_START_ATTEMPTS: Final = 6
"""The first start creates the key only after the database confirms that it has none. A new database can be slow."""
TARGET_TTL_S: Final = 5.0
MAX_TARGETS: Final = 10_000
ROTATE_SECRETS: Final = (
    "The key file is current, but it does not decrypt these secrets. Run `postseal destination rotate-secret` or "
    "`postseal webhook rotate-secret` for each receiver that fails with secret_unusable, and give it the new secret."
)

Schemes = Literal["v1", "v1a", "both"]

_log = structlog.get_logger("postseal.destinations")

READ_FINGERPRINT: LiteralString = "SELECT fingerprint FROM postseal.deployment_key"
INSERT_FINGERPRINT: LiteralString = """
INSERT INTO postseal.deployment_key (fingerprint) VALUES (%s) ON CONFLICT DO NOTHING
"""


async def read_fingerprint(connection: Connection) -> bytes | None:
    """Return the deployment key's fingerprint, or None before the first secret is created."""
    row = await (await connection.execute(READ_FINGERPRINT)).fetchone()
    return row[0] if row else None


def migrate_fingerprint(
    owner: psycopg.Connection, prefix: str, account: str, *, replacement: bytes | None
) -> bytes | None:
    """Read the fingerprint as the schema's owner. A replacement is first stored and audited."""
    with owner.transaction():
        owner.execute(SET_SEARCH_PATH)
        limit_waits(owner)
        owner.execute(sql.SQL("SET LOCAL ROLE {}").format(sql.Identifier(f"{prefix}_owner")))
        if replacement is not None and owner.execute(READ_FINGERPRINT).fetchone() != (replacement,):
            owner.execute("DELETE FROM postseal.deployment_key")
            owner.execute(INSERT_FINGERPRINT, [replacement])
            values = (account, "deployment-key.replace", "{}", UUID(bytes=new_correlation_id()))
            owner.execute(INSERT_PLATFORM_EVENT, values)
        row = owner.execute(READ_FINGERPRINT).fetchone()
    return row[0] if row else None


def deployment_key_file(settings: Settings) -> Path:
    """Return the configured key file, or the default one."""
    return Path(settings.deployment_key_file) if settings.deployment_key_file else home_of(settings) / "deployment.key"


def deployment_key(settings: Settings, fingerprint: bytes | None) -> DeploymentKey:
    """Load the deployment key. Raises StartupError if it is missing or does not match `fingerprint`.

    An embedded database without a fingerprint gets a new key if needed. Otherwise `postseal migrate` creates the key.
    """
    return load_deployment_key(
        deployment_key_file(settings), make=settings.database_url is None, fingerprint=fingerprint
    )


def is_key_usable(settings: Settings, fingerprint: bytes | None) -> bool:
    """Whether `deployment_key` would succeed. This check creates no file."""
    file = deployment_key_file(settings)
    try:
        if settings.database_url is None and fingerprint is None and not os.path.lexists(file):
            # The default folder is writable, because the embedded database runs in it.
            return not settings.deployment_key_file or (file.parent.is_dir() and os.access(file.parent, os.W_OK))
        load_deployment_key(file, make=False, fingerprint=fingerprint)
    except StartupError, OSError:
        return False
    return True


async def load_key_at_start(settings: Settings, database: Database) -> DeploymentKey:
    """Load the deployment key, without checking its fingerprint during a database outage. Raises StartupError."""
    file = deployment_key_file(settings)
    is_first_start = settings.database_url is None and not exists(file)
    for _ in range(FIRST_START_ATTEMPTS if is_first_start else 1):
        with suppress(Unavailable, InsufficientPrivilege):  # The process must start, so `/readyz` can name the fault.
            return deployment_key(settings, await database.transact(read_fingerprint, tenant=None))
    return load_deployment_key(file, make=False)


async def load_key(operator: Operator) -> DeploymentKey:
    """Load the deployment key in an operation. Raises StartupError locally, and Unavailable over HTTP."""
    try:
        return await asyncio.to_thread(deployment_key, operator.settings, await read_fingerprint(operator.connection))
    except StartupError as error:
        if operator.is_local:
            raise
        # The message names files of the server, which a tenant must not see.
        log_error("deployment_key_not_used", error, "error")
        raise Unavailable("the deployment key cannot be used: see `deployment_key_not_used` in the log") from None


class DestinationSecret(SecretResult):
    """`secret` is an id. `receiver` verifies requests: the shared `whsec_…` of v1, or the public `whpk_…` of v1a."""

    secret: str
    scheme: Scheme
    receiver: str


INSERT_ENCRYPTED: LiteralString = """
INSERT INTO destination_secrets (tenant, stream, secret, scheme, encrypted)
VALUES (%(tenant)s, %(stream)s, %(secret)s, %(scheme)s, %(encrypted)s)
"""


async def add_secrets(operator: Operator, stream: int, schemes: Sequence[Scheme]) -> list[DestinationSecret]:
    """Generate and store one secret per scheme."""
    if not schemes:
        return []  # The fingerprint is only stored with a secret.
    key = await load_key(operator)
    # Two processes with different keys can race to store the first fingerprint.
    await operator.connection.execute(INSERT_FINGERPRINT, [key.fingerprint])
    if await read_fingerprint(operator.connection) != key.fingerprint:
        raise Unavailable("the deployment key does not match the database: give every process the same key")
    added: list[DestinationSecret] = []
    for scheme in schemes:
        name, secret = uuid4(), make_secret(scheme)
        encrypted = key.encrypt(operator.tenant, stream, secret)
        await operator.execute(INSERT_ENCRYPTED, stream=stream, secret=name, scheme=scheme.value, encrypted=encrypted)
        added.append(DestinationSecret(str(name), scheme, for_receiver(secret)))
    return added


@dataclass(frozen=True, slots=True)
class TargetRow:
    """A destination as the worker needs it, with its valid secrets, newest first."""

    url: str | None
    disabled: bool
    secrets: list[tuple[str, bytes]] = field(repr=False)  # The scheme and the encrypted key.


READ_TARGETS: LiteralString = """
SELECT d.stream, d.url, d.disabled_at IS NOT NULL, s.scheme, s.encrypted
FROM unnest(%(streams)s::bigint[]) AS w (stream)
JOIN {table} AS d ON d.tenant = %(tenant)s AND d.stream = w.stream
LEFT JOIN destination_secrets s ON s.tenant = d.tenant AND s.stream = d.stream
                                AND (s.sign_until IS NULL OR clock_timestamp() < s.sign_until)
ORDER BY d.stream, s.created_at DESC, s.secret
"""


async def read_targets(connection: Connection, tenant: str, streams: Sequence[int]) -> dict[int, TargetRow]:
    """Read a tenant's destinations and webhooks by stream. Needs the delivery role."""
    targets: dict[int, TargetRow] = {}
    # The statements are separate, so that a lock on `webhooks` does not delay pushes to destinations.
    for table in ("destinations", "(SELECT tenant, stream, url, NULL AS disabled_at FROM webhooks)"):
        if missing := [stream for stream in streams if stream not in targets]:
            cursor = await connection.execute(READ_TARGETS.format(table=table), {"tenant": tenant, "streams": missing})
            for stream, url, disabled, scheme, encrypted in await cursor.fetchall():
                target = targets.setdefault(stream, TargetRow(url, disabled, []))
                if scheme is not None:
                    target.secrets.append((scheme, encrypted))
    return targets


@dataclass(frozen=True, slots=True)
class Target:
    """A destination's signing secrets, or the `fault` on our side that prevents sending."""

    secrets: Sequence[Secret] = field(default=(), repr=False)
    fault: Code | None = None


class Targets:
    """A cache of targets. A changed secret takes effect when `get` is given a new version, or within TARGET_TTL_S."""

    def __init__(
        self, database: Database, key: DeploymentKey, clock: Callable[[], float], key_file: Path | None = None
    ) -> None:
        self._database = database
        self._key = key
        self._key_file = key_file
        self._clock = clock
        self._key_read_s = clock()
        self._log_throttle = Throttle()
        self._cache = Cache[tuple[str, int, int | str], Target](entries=MAX_TARGETS, ttl_s=TARGET_TTL_S, clock=clock)

    async def get(self, tenant: str, versions: Mapping[int, int | str]) -> dict[int, Target]:
        """Return the targets by stream, omitting disabled and deleted destinations. Raises Unavailable."""
        targets = {stream: hit for stream in versions if (hit := self._cache.get((tenant, stream, versions[stream])))}
        missing = [stream for stream in versions if stream not in targets]
        if not missing:
            return targets
        await self._reload_key()
        rows = await self._database.transact(lambda c: read_targets(c, tenant, missing), tenant=tenant)
        unusable = 0
        for stream, row in rows.items():
            if row.disabled or row.url is None:
                continue
            try:
                targets[stream] = Target(self._key.open_all(tenant, stream, row.secrets))
            except SecretUnusable:
                targets[stream] = Target(fault=Code.SECRET_UNUSABLE)
                unusable += 1
            self._cache.put((tenant, stream, versions[stream]), targets[stream])
        if unusable and self._log_throttle.admit(tenant=tenant):
            is_current = await self._database.transact(read_fingerprint, tenant=None) == self._key.fingerprint
            file, advice = str(self._key_file), ROTATE_SECRETS if is_current else RESTORE_KEY
            _log.error("secrets_not_opened", tenant=tenant, destinations=unusable, file=file, advice=advice)
        return targets

    async def _reload_key(self) -> None:
        """Pick up a replaced key file without a restart. Keep the current key while the file is unreadable or wrong."""
        if self._key_file is not None and self._clock() - self._key_read_s >= TARGET_TTL_S:
            self._key_read_s = self._clock()
            fingerprint = await self._database.transact(read_fingerprint, tenant=None)
            with suppress(StartupError):
                self._key = await asyncio.to_thread(
                    load_deployment_key, self._key_file, make=False, fingerprint=fingerprint
                )


def expand_schemes(choice: Schemes) -> list[Scheme]:
    """Return the schemes that a choice stands for."""
    return [Scheme.V1, Scheme.V1A] if choice == "both" else [Scheme(choice)]


def secret_ids(secrets: Sequence[DestinationSecret]) -> list[dict[str, str]]:
    """Describe secrets for an audit event."""
    return [{"secret": secret.secret, "scheme": secret.scheme} for secret in secrets]


def _parse_hours(text: str) -> int:
    if not text.isdecimal() or int(text) > MAX_OVERLAP_HOURS:
        raise ValueError(f"expected 0 to {MAX_OVERLAP_HOURS} hours")
    return int(text) * 3600


Overlap = Annotated[
    int,
    Meta(ge=0, le=MAX_OVERLAP_HOURS * 3600),
    doc("How long old secrets stay valid. Default: a day.", option="--overlap-hours", metavar="N", parse=_parse_hours),
]


class NewSecrets(Result):
    """New secrets, shown only once."""

    secrets: list[DestinationSecret]


LIST_SCHEMES: LiteralString = "SELECT scheme FROM destination_secrets WHERE tenant = %(tenant)s AND stream = %(stream)s"
SET_EXPIRY: LiteralString = """
UPDATE destination_secrets SET sign_until = least(sign_until, clock_timestamp() + make_interval(secs => %(overlap_s)s))
WHERE tenant = %(tenant)s AND stream = %(stream)s AND scheme = ANY(%(schemes)s)
"""
DELETE_ENDED: LiteralString = """
DELETE FROM destination_secrets
WHERE tenant = %(tenant)s AND stream = %(stream)s AND sign_until <= clock_timestamp()
"""


async def replace_secrets(
    operator: Operator, stream: int, choice: Schemes | None, overlap_s: int
) -> list[DestinationSecret]:
    """Rotate the secrets of a locked destination or webhook, by default in all its schemes. Raises `conflict`."""
    if choice:
        schemes = expand_schemes(choice)
    else:
        cursor = await operator.connection.execute(LIST_SCHEMES, {"tenant": operator.tenant, "stream": stream})
        schemes = sorted({Scheme(scheme) for (scheme,) in await cursor.fetchall()})
    await operator.execute(SET_EXPIRY, overlap_s=overlap_s, stream=stream, schemes=[scheme.value for scheme in schemes])
    secrets = await add_secrets(operator, stream, schemes)
    await operator.execute(DELETE_ENDED, stream=stream)
    if await operator.execute(LIST_SCHEMES, stream=stream) > MAX_SECRETS:
        raise AdminError(
            Reason.CONFLICT,
            f"at most {MAX_SECRETS} secrets can be valid at once: wait until old ones expire, or use an overlap of 0",
        )
    return secrets


def secrets_view(rotated: Document) -> View:
    """Show the values with which the receiver verifies requests."""
    labels = {"v1": "secret", "v1a": "publicKey"}
    return {labels[each["scheme"]]: each["receiver"] for each in rotated["secrets"]}
