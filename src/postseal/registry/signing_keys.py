"""The keys with which the service signs for a tenant, and the signed key set that devices verify (protocol section 8).

The active key signs. The next key is published in advance, so devices still trust one key if the active key is lost.
A rotation activates the next key. Envelopes that applications signed with the previous key are accepted until the
overlap ends.

`postseal.registry.keys` retires, revokes and removes these keys.

Private keys never enter the database. By default they are unencrypted PKCS#8 files at `<folder>/<tenant>/<key id>.pem`,
which must be regular files and private to the service's user. A deleted key can still sign for CACHE_TTL_S.
"""

import asyncio
import errno
import os
import time
from collections.abc import Callable, Container, Generator, Iterable
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, LiteralString, Protocol

import structlog
from msgspec import UNSET
from structlog.typing import FilteringBoundLogger

from postseal.database.data_dir import home_of
from postseal.database.pool import Connection, Database
from postseal.errors import (
    FREE_SPACE,
    AdminError,
    DatabaseBusy,
    PostsealError,
    Reason,
    Refused,
    TenantFenced,
    Unavailable,
)
from postseal.limits import Cache
from postseal.logs import Throttle, where
from postseal.private_files import exists, read_private, sync_folder, write_private
from postseal.registry import keys
from postseal.registry.fields import Request, Result, milliseconds
from postseal.registry.operation import Operator, operation
from postseal.registry.retention import is_on_hold
from postseal.rules.delivery import EnqueueCode
from postseal.rules.keys import MAX_KEYS, KeyState
from postseal.settings import Settings
from postseal.tasks import containing_cancellation
from postseal.wire import ed25519, keyset
from postseal.wire.envelope import KEYID, from_base64url, to_base64url
from postseal.wire.keyset import Keyset, KeysetKey, SignedKeyset
from postseal.wire.payload import ID

SIGN_TIMEOUT_S: Final = 2.0
CACHE_TTL_S = 5.0
CACHE_SIZE = 1_000
MAX_PEM_BYTES = 4_096

_log: FilteringBoundLogger = structlog.get_logger("postseal.signing")


class SigningFailed(PostsealError):
    """Signing failed for the reason in `code`. No sequence number was used."""

    def __init__(self, code: EnqueueCode, message: str) -> None:
        super().__init__(message)
        self.code = code


class SigningKeys(Protocol):
    """A store of private keys, such as a folder or a key management service."""

    async def sign(self, tenant: str, keyid: str, message: bytes) -> bytes:
        """Return the 64-byte Ed25519 signature of `message`. Raises SigningFailed if the key is missing or unusable.

        The caller holds the destination's lock in a transaction, so return within a second or two.
        """
        ...


async def sign(
    store: SigningKeys, tenant: str, keyid: str, public_key: bytes, message: bytes, *, is_proven: bool = False
) -> bytes:
    """Sign within SIGN_TIMEOUT_S and verify the signature. Raises only SigningFailed.

    `is_proven` says that the key has just made a valid signature. Verification is then skipped for a key in this
    process's memory, because it takes twice as long as signing.
    """
    if is_proven and type(store) is PemFolder and (key := store.peek(tenant, keyid)):
        return ed25519.sign_with(key, message)
    try:
        async with asyncio.timeout(SIGN_TIMEOUT_S):
            with containing_cancellation():
                signature = await store.sign(tenant, keyid, message)
        is_valid = ed25519.verify(public_key, message, signature)
    except SigningFailed:
        raise
    except TimeoutError:
        raise SigningFailed(EnqueueCode.SIGNING_FAILED, f"no signature within {SIGN_TIMEOUT_S:g} s") from None
    except Exception as error:  # noqa: BLE001 - a custom key store may raise anything
        raise SigningFailed(EnqueueCode.SIGNING_FAILED, f"{type(error).__name__} at {where(error)[-1]}") from None
    # Envelopes are immutable, so a wrong signature would leave a permanent gap at the receiver.
    if not is_valid:
        raise SigningFailed(EnqueueCode.SIGNING_FAILED, "the signature does not match the registered key")
    return signature


def folder_of(settings: Settings) -> Path:
    """Return the configured key folder, by default `signing` in the data folder."""
    return Path(settings.signing_keys_dir) if settings.signing_keys_dir else home_of(settings) / "signing"


class PemFolder:
    """Implements `SigningKeys` with a folder of PEM files."""

    def __init__(self, folder: Path, clock: Callable[[], float] = time.monotonic) -> None:
        self._folder = folder
        self._keys: Cache[tuple[str, str], bytes] = Cache(entries=CACHE_SIZE, ttl_s=CACHE_TTL_S, clock=clock)
        self._log_throttle = Throttle()

    def __repr__(self) -> str:
        return f"PemFolder({str(self._folder)!r})"

    async def sign(self, tenant: str, keyid: str, message: bytes) -> bytes:
        """See `SigningKeys`."""
        key = self.peek(tenant, keyid)
        if key is None:
            # The folder may be on a network disk, which must not block the event loop.
            key = await asyncio.to_thread(self._read, tenant, keyid)
            self._keys.put((tenant, keyid), key)
        return ed25519.sign_with(key, message)

    def peek(self, tenant: str, keyid: str) -> bytes | None:
        """Return the expanded private key if it is cached."""
        return self._keys.peek((tenant, keyid))

    def is_usable(self, keyids: Iterable[tuple[str, str]]) -> bool:
        """Whether the key of at least one (tenant, key id) can be read. Failures are logged, so only ten are tried."""
        existing = (each for each in keyids if os.path.lexists(path_of(self._folder, *each)))
        for tenant, keyid in islice(existing, 10):
            with suppress(SigningFailed):
                return bool(self._read(tenant, keyid))
        return False

    def sign_with_unregistered(self, tenant: str, known: Container[str], message: bytes) -> list[tuple[str, bytes]]:
        """Sign with the tenant's key files whose ids are not in `known`. Return (key id, signature) pairs."""
        signatures: list[tuple[str, bytes]] = []
        others = (file.stem for file in (self._folder / tenant).glob("*.pem") if file.stem not in known)
        for keyid in islice(others, keyset.MAX_SET_KEYS):
            with suppress(SigningFailed):
                signatures.append((keyid, ed25519.sign_with(self._read(tenant, keyid), message)))
        return signatures

    def _read(self, tenant: str, keyid: str) -> bytes:
        path = path_of(self._folder, tenant, keyid)
        try:
            seed = ed25519.seed_from_pem(read_private(path, MAX_PEM_BYTES))
            if ed25519.thumbprint(ed25519.public_key(seed)) != keyid:
                raise ValueError("the key id does not match the file name")
        except FileNotFoundError:
            raise SigningFailed(EnqueueCode.SIGNING_KEY_MISSING, f"the key file {path} does not exist") from None
        except (OSError, ValueError) as error:
            # These messages never quote the file's content.
            why = error.strerror if isinstance(error, OSError) else str(error)
            if isinstance(error, PermissionError):
                why = f"{why}. The user that runs postseal must own the file and its folder"
            if self._log_throttle.admit(file=path, why=why):
                _log.warning("signing_key_not_used", file=str(path), why=why)
            raise SigningFailed(EnqueueCode.SIGNING_FAILED, f"{path} cannot be used: {why}") from None
        return ed25519.expand_seed(seed)


def path_of(folder: Path, tenant: str, keyid: str) -> Path:
    """Return the path of a key file. Raises SigningFailed for invalid ids, which could escape the folder."""
    if not (ID.fullmatch(tenant) and KEYID.fullmatch(keyid)):
        raise SigningFailed(EnqueueCode.SIGNING_KEY_MISSING, "the tenant or key id is invalid")
    return folder / tenant / f"{keyid}.pem"


def write_key(folder: Path, tenant: str, seed: bytes) -> Path:
    """Write a key durably to a new private file and return its path. Raises OSError."""
    path = path_of(folder, tenant, ed25519.thumbprint(ed25519.public_key(seed)))
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    path.parent.mkdir(exist_ok=True, mode=0o700)
    sync_folder(folder)
    write_private(path, ed25519.seed_to_pem(seed))
    return path


@dataclass(frozen=True, slots=True)
class SigningKey:
    """A public signing key and its current state."""

    keyid: str
    public_key: bytes
    state: str


SELECT: LiteralString = """
SELECT k.keyid, k.public_key, {state} FROM signing_keys k WHERE k.tenant = %(tenant)s
""".replace("{state}", keys.STATE_NOW)
OLDEST_FIRST: LiteralString = " ORDER BY k.registered_at, k.keyid"
FIND_ACTIVE: LiteralString = SELECT + "AND k.state = 'active'"
LIST_VERIFYING: LiteralString = SELECT + "AND k.state IN ('next', 'active', 'retiring', 'verify-only')" + OLDEST_FIRST


async def list_verifying(connection: Connection, tenant: str) -> list[SigningKey]:
    """List the keys that receivers should trust, oldest first."""
    cursor = await connection.execute(LIST_VERIFYING, {"tenant": tenant})
    return [SigningKey(*row) for row in await cursor.fetchall()]


async def list_signing(connection: Connection, tenant: str) -> list[SigningKey]:
    """List the keys that are accepted for presigned envelopes, oldest first."""
    return [key for key in await list_verifying(connection, tenant) if key.state in ("active", "retiring")]


class ListedSigningKey(keys.ListedKey):
    """A signing key. `hasUsableFile` describes `signing_keys_dir` on this machine."""

    has_usable_file: bool


class SigningKeyList(Result):
    """All signing keys that a tenant ever had, oldest first."""

    items: list[ListedSigningKey]


@operation(
    "GET", command="key list TENANT --signing", show=partial(keys.key_table, columns=("state", "age", "hasUsableFile"))
)
async def list_signing_keys(operator: Operator, _: Request) -> SigningKeyList:
    """List the tenant's signing keys."""
    on_hold = await is_on_hold(operator.connection, operator.tenant)
    folder, items = PemFolder(folder_of(operator.settings)), list[ListedSigningKey]()
    for key in await keys.select(operator.connection, keys.SIGNING_KEYS + OLDEST_FIRST, operator.tenant):
        # The search for retained envelopes is expensive, so skip it if the key is blocked anyway.
        blockers = keys.find_blockers(operator, key, on_hold=on_hold) or await keys.find_retained(operator, key)
        is_usable = await asyncio.to_thread(folder.is_usable, [(operator.tenant, key.keyid)])
        items.append(ListedSigningKey(**keys.listed_fields(key, blockers), has_usable_file=is_usable))
    return SigningKeyList(items)


class KeyFiles(Result):
    """The active and the next signing key, with the files of their private keys."""

    keyid: str
    key_file: str
    next_keyid: str
    next_key_file: str


@operation("POST", atomic=False, command="key create TENANT")
async def create_signing_keys(operator: Operator, _: Request) -> KeyFiles:
    """Generate a tenant's active and next signing key."""
    active, next_keyid = await operator.transact(_find_current)
    if active:
        raise AdminError(
            Reason.CONFLICT,
            f"tenant {operator.tenant!r} has an active signing key already: replace it with `postseal key rotate`",
        )
    if next_keyid:
        raise AdminError(
            Reason.CONFLICT, f"tenant {operator.tenant!r} has a next signing key: run `postseal key rotate`"
        )
    with _new_key_file(operator) as (key, file), _new_key_file(operator, file.stem) as (next_key, next_file):

        async def add_both(operator: Operator) -> None:
            await add(operator, key, KeyState.ACTIVE)
            await add(operator, next_key, KeyState.NEXT)

        await operator.transact(add_both)
    return KeyFiles(file.stem, str(file), next_file.stem, str(next_file))


class SigningRotation(Request):
    """A rotation of the signing key."""

    overlap_s: keys.Overlap = None


class RotatedKeyFiles(KeyFiles):
    """The keys after a rotation. `retiring` and its deadline are null if no key was active."""

    retiring: str | None
    accept_until_ms: int | None


@operation("POST", atomic=False, command="key rotate TENANT")
async def rotate_signing_key(operator: Operator, request: SigningRotation) -> RotatedKeyFiles:
    """Activate the next signing key, whose file must be on every machine, and generate its successor."""
    tenant, folder = operator.tenant, folder_of(operator.settings)
    overlap_s = operator.settings.rotation_overlap_s if request.overlap_s is None else request.overlap_s
    active, next_keyid = await operator.transact(_find_current)
    if next_keyid:
        await _require_usable_file(folder, tenant, next_keyid)
        with _new_key_file(operator, activated=next_keyid) as (next_key, next_file):
            done = await operator.transact(rotate, next_key, overlap_s=overlap_s, expected_keyid=next_keyid)
    elif active:
        with _new_key_file(operator) as (key, file), _new_key_file(operator, file.stem) as (next_key, next_file):
            await _require_usable_file(folder, tenant, file.stem)

            # After an interruption between two transactions, a repeat would activate the new key without the warning.
            async def add_and_rotate(operator: Operator) -> Rotation:
                await add(operator, key, KeyState.NEXT)
                return await rotate(operator, next_key, overlap_s=overlap_s)

            done = await operator.transact(add_and_rotate)
        operator.warnings.add(
            "the tenant had no next key, so the active key is new. Copy its file to every machine now. Devices do not "
            "know this key yet. A device that does not sync before you revoke the old key must enrol again"
        )
    else:
        raise _no_active_key(tenant)
    file = path_of(folder, tenant, done.keyid)
    return RotatedKeyFiles(done.keyid, str(file), next_file.stem, str(next_file), done.retiring, done.accept_until_ms)


async def _require_usable_file(folder: Path, tenant: str, next_keyid: str) -> None:
    """Raise AdminError unless this machine can sign with the next key."""
    if not exists(file := path_of(folder, tenant, next_keyid)):
        raise AdminError(
            Reason.CONFLICT,
            f"the file of the next signing key is missing. Copy it to {file} on every machine. "
            "If the active key's file is missing too, check `signing_keys_dir` and its volume: if both are lost, "
            "every device must enrol again. "
            f"If the next key is lost, run `postseal key revoke {tenant} {next_keyid}` first",
        )
    try:
        await PemFolder(folder).sign(tenant, next_keyid, b"")
    except SigningFailed as error:
        raise AdminError(
            Reason.CONFLICT,
            f"the next signing key was not activated, because {error}. "
            f"To replace an exposed key, run `postseal key revoke {tenant} {next_keyid}`, then rotate again",
        ) from None


async def _find_current(operator: Operator) -> tuple[str | None, str | None]:
    """Return the ids of the active and the next key."""
    by_state = {key.state: key.keyid for key in await list_verifying(operator.connection, operator.tenant)}
    return by_state.get(KeyState.ACTIVE), by_state.get(KeyState.NEXT)


@contextmanager
def _new_key_file(operator: Operator, activated: str = "") -> Generator[tuple[bytes, Path]]:
    """Write a private key before it is registered, so that a crash cannot leave a registered key without its file.

    `activated` is the id of the key that the command activates, if that is another key.
    """
    seed = ed25519.generate()
    folder = folder_of(operator.settings)
    try:
        file = write_key(folder, operator.tenant, seed)
    except OSError as error:
        advice = FREE_SPACE if error.errno == errno.ENOSPC else "Check `signing_keys_dir`"
        why = f"cannot write a key to {folder / operator.tenant}: {error.strerror}. {advice}"
        raise AdminError(Reason.CONFLICT, why) from None
    check = (
        f"repeat the command only if `postseal key list {operator.tenant} --signing` does "
        f"not show {activated or file.stem} as active"
    )
    kept = f"{file} is kept, since its key may be registered"
    try:
        yield ed25519.public_key(seed), file
    except AdminError, DatabaseBusy, TenantFenced:
        file.unlink()
        raise
    except Unavailable as error:
        error.add_note(f"The outcome is unknown: {check}")
        error.add_note(kept)
        raise
    except asyncio.CancelledError:
        operator.warnings.update([check, kept])
        raise


# Unique indexes allow one active and one next key per tenant.
INSERT: LiteralString = """
INSERT INTO signing_keys (tenant, keyid, public_key, state)
VALUES (%(tenant)s, %(keyid)s, %(public_key)s, %(state)s)
ON CONFLICT DO NOTHING
"""
# Revoked keys do not count. Their removal can take months, and the tenant may need a new key at once.
COUNT: LiteralString = "SELECT 1 FROM signing_keys WHERE tenant = %(tenant)s AND state NOT IN ('revoked', 'removed')"


@dataclass(frozen=True, slots=True)
class Rotation:
    """The active key, and the previous one with its deadline."""

    keyid: str
    retiring: str | None
    accept_until_ms: int | None


async def add(operator: Operator, public_key: bytes, state: KeyState = KeyState.ACTIVE) -> str:
    """Register the active or the next key in the current transaction, and return its id. Raises AdminError."""
    await keys.bump_keyset(operator)
    keyid = await _insert(operator, public_key, state)
    await operator.audit("signing-key.add-next" if state is KeyState.NEXT else "signing-key.create", keyid=keyid)
    return keyid


async def rotate(operator: Operator, public_key: bytes, *, overlap_s: int, expected_keyid: str = "") -> Rotation:
    """Activate the next key in the current transaction. Raises AdminError.

    `public_key` becomes the next key, or the active key if the tenant has no next key.
    `expected_keyid` is the next key whose file the caller has checked. No other key is then activated.
    """
    await keys.bump_keyset(operator)
    _, keyid = await _find_current(operator)
    if expected_keyid and keyid != expected_keyid:
        problem = "another command has just rotated or revoked the next signing key, so this one changed nothing"
        raise AdminError(Reason.CONFLICT, f"{problem}: see `postseal key list {operator.tenant} --signing`")
    parameters = {"tenant": operator.tenant, "overlap_s": overlap_s}
    cursor = await operator.connection.execute(keys.START_RETIRING_SIGNING, parameters)
    previous, deadline = await cursor.fetchone() or (None, None)
    if keyid is not None:
        await operator.execute(keys.SET_SIGNING_STATE, keyid=keyid, state=KeyState.ACTIVE)
        await operator.audit("signing-key.add-next", keyid=await _insert(operator, public_key, KeyState.NEXT))
    elif previous is not None:
        keyid = await _insert(operator, public_key, KeyState.ACTIVE)
    else:
        raise _no_active_key(operator.tenant)
    await operator.audit("signing-key.rotate", keyid=keyid, retiring=previous, overlapS=overlap_s)
    return Rotation(keyid, previous, None if deadline is None else milliseconds(deadline))


async def _insert(operator: Operator, public_key: bytes, state: KeyState) -> str:
    tenant, keyid = operator.tenant, keys.checked_keyid(public_key)
    if await operator.execute(COUNT) >= MAX_KEYS:
        raise AdminError(Reason.CONFLICT, f"tenant {tenant!r} has {MAX_KEYS} signing keys: remove or revoke an old key")
    if await operator.execute(SELECT + keys.BY_ID, keyid=keyid):
        raise AdminError(Reason.CONFLICT, f"tenant {tenant!r} has or had this key: generate a new one")
    if not await operator.execute(INSERT, keyid=keyid, public_key=public_key, state=state):
        which = "a next" if state is KeyState.NEXT else "an active"
        raise AdminError(Reason.CONFLICT, f"tenant {tenant!r} has {which} signing key already")
    return keyid


def _no_active_key(tenant: str) -> AdminError:
    return AdminError(Reason.CONFLICT, f"tenant {tenant!r} has no active signing key: run `postseal key create`")


# One statement, so that the version matches the keys. It reads the stored state, not STATE_NOW, because the content
# of a version must not change with time.
# A full set omits the keys that were revoked first. That is safe, because clients do not trust an unlisted key.
READ_KEYSET: LiteralString = """
SELECT coalesce(s.version, 0), k.keyid, k.public_key, k.state, k.accept_until
FROM (
    SELECT * FROM signing_keys WHERE tenant = %(tenant)s AND state <> 'removed'
    ORDER BY state = 'revoked', changed_at DESC, keyid LIMIT %(max_keys)s
) AS k
LEFT JOIN keysets s ON s.tenant = k.tenant
ORDER BY k.registered_at, k.keyid
"""


async def read_keyset(connection: Connection, tenant: str) -> Keyset:
    """Read a tenant's key set, including revoked keys. An empty set has version 0."""
    rows = await (await connection.execute(READ_KEYSET, {"tenant": tenant, "max_keys": keyset.MAX_SET_KEYS})).fetchall()
    members = [
        KeysetKey(keyid, to_base64url(public_key), state, UNSET if until is None else milliseconds(until))
        for _, keyid, public_key, state, until in rows
    ]
    return Keyset(members, tenant, rows[0][0] if rows else 0)


async def _list_keyids(connection: Connection, tenant: str) -> set[str]:
    return {row[0] async for row in await connection.execute(SELECT, {"tenant": tenant})}


class Keysets:
    """Signs and caches key sets. `database` is the pool of the delivery role.

    Every available key that is not revoked or removed signs the set, so a device that trusts one can learn the others.
    """

    def __init__(self, database: Database, signer: SigningKeys) -> None:
        self._database = database
        self._signer = signer
        self._logged: set[str] = set()  # The ids of keys whose last attempt to sign failed.
        self._signed = Cache[tuple[str, int], SignedKeyset](entries=CACHE_SIZE, ttl_s=CACHE_TTL_S, clock=time.monotonic)

    async def of(self, tenant: str) -> SignedKeyset:
        """Return a tenant's current set. Raises Refused `signing_unavailable` if no key can sign, and Unavailable."""
        current = await self._database.transact(lambda connection: read_keyset(connection, tenant), tenant=tenant)
        if signed := self._signed.peek((tenant, current.version)):
            return signed
        payload = keyset.encode(current)
        message = keyset.signed_bytes(payload)
        attempts = (self._sign(tenant, key, message) for key in current.keys if key.state != KeyState.REVOKED)
        signatures = [each for each in await asyncio.gather(*attempts) if each is not None]
        if not signatures:
            raise Refused(Reason.SIGNING_UNAVAILABLE, "none of the tenant's signing keys is available on this server")
        if isinstance(self._signer, PemFolder):
            # After a restore, devices may trust only keys that the database has lost, so their files sign too.
            # The set does not list these keys, because they may have been revoked after the backup.
            known = await self._database.transact(partial(_list_keyids, tenant=tenant), tenant=tenant)
            signing = asyncio.to_thread(self._signer.sign_with_unregistered, tenant, known, message)
            with suppress(OSError):  # Includes the timeout.
                signatures += await asyncio.wait_for(signing, SIGN_TIMEOUT_S)
        signed = keyset.wrap(payload, signatures[: keyset.MAX_SET_KEYS])  # The registered keys come first.
        self._signed.put((tenant, current.version), signed)
        return signed

    async def _sign(self, tenant: str, key: KeysetKey, message: bytes) -> tuple[str, bytes] | None:
        try:
            signature = await sign(self._signer, tenant, key.keyid, from_base64url(key.public_key), message)
        except SigningFailed:
            if key.state != KeyState.NEXT and key.keyid not in self._logged:  # The next key should be kept offline.
                self._logged.add(key.keyid)
                why = "this server cannot sign with the key, so devices that trust only this key may receive nothing"
                _log.warning("signing_key_not_used", tenant=tenant, keyid=key.keyid, why=why)
            return None
        self._logged.discard(key.keyid)
        return key.keyid, signature
