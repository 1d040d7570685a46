"""Tenants' private signing keys, which never enter the database (protocol section 7).

By default they are unencrypted PKCS#8 files at `<folder>/<tenant>/<key id>.pem`.

A key file must be a regular file, private to the service's user, and named after its key's id. Keys are cached, so a
deleted key can still sign for CACHE_TTL_S.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, Protocol

import structlog
from structlog.typing import FilteringBoundLogger

from postseal.database.embedded import home_of
from postseal.errors import PostsealError
from postseal.limits import Cache
from postseal.logs import where
from postseal.private_files import read_private, sync_folder, write_private
from postseal.rules.delivery import EnqueueCode
from postseal.settings import Settings
from postseal.wire import ed25519
from postseal.wire.schema import ID, KEYID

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


async def sign(keys: SigningKeys, tenant: str, keyid: str, public_key: bytes, message: bytes) -> bytes:
    """Sign within SIGN_TIMEOUT_S and verify the signature. Raises only SigningFailed."""
    try:
        async with asyncio.timeout(SIGN_TIMEOUT_S):
            signature = await keys.sign(tenant, keyid, message)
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

    def __repr__(self) -> str:
        return f"PemFolder({str(self._folder)!r})"

    async def sign(self, tenant: str, keyid: str, message: bytes) -> bytes:
        """See `SigningKeys`."""
        key = self._keys.peek((tenant, keyid))
        if key is None:
            # The folder may be on a network disk, which must not block the event loop.
            key = await asyncio.to_thread(self._read, tenant, keyid)
            self._keys.remember((tenant, keyid), key)
        return ed25519.sign_with(key, message)

    def is_usable(self, keys: Iterable[tuple[str, str]]) -> bool:
        """Whether the folder works for at least one (tenant, key id).

        A file missing from its tenant's folder is not a fault: operators remove it to stop that tenant's signing.
        """
        for tenant, keyid in keys:
            try:
                self._read(tenant, keyid)
            except SigningFailed as failed:
                if failed.code is not EnqueueCode.SIGNING_KEY_MISSING or not (self._folder / tenant).is_dir():
                    continue
            return True
        return False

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
