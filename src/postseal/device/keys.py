"""The device's private keys, in files or in the system's keyring."""

import base64
import errno
import os
import sys
import threading
import time
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import CancelledError
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from typing import Any, Final

from postseal.device.logs import log
from postseal.device.network.http import NEW_CODE
from postseal.device.network.responses import ForeignResponse, HiddenRefusal, RateLimited
from postseal.device.storage.files import DESCRIPTOR_ADVICE, DISK_ADVICE, OWNER_ADVICE, file_error, reraise_interrupt
from postseal.device.storage.home import Home
from postseal.device.system import call_within, register_at_fork, start_timer, thread_state
from postseal.errors import (
    DeviceError,
    HomeUnusable,
    KeyUnusable,
    Unreachable,
)
from postseal.private_files import NotPrivate, exists, make_private_folder, open_private, read_private, write_private
from postseal.wire import ed25519
from postseal.wire.envelope import PAYLOAD_TYPE, pae, to_base64url
from postseal.wire.proofs import sign_proof

MAX_KEY_BYTES: Final = 1_024
KEYRING_SERVICE: Final = "postseal"
KEYRING_NOTICE_S: Final = 3.0
KEYRING_CHECK_S: Final = 10.0  # How long the status waits for the keyring.
KEYRING_ADVICE: Final = "Answer its unlock dialog, or restart its daemon."
KEYRING_INTERRUPTED: Final = "The call was waiting for the system's keyring."
SESSION_ADVICE: Final = "On Linux, use the user's D-Bus session, which cron, ssh and sudo may lack."
NO_FALLBACK: Final = (
    f"Start the system's keyring. {SESSION_ADVICE} To accept the fallback, set PYTHON_KEYRING_BACKEND to its name."
)
NO_SESSION: Final = (
    f"The key may be intact. {SESSION_ADVICE} Check the backend with `keyring diagnose`. If the key is lost: {NEW_CODE}"
)
KEY_FAULTS: Final = (KeyUnusable.code, "keyring_unusable", "keyring_silent")  # With these codes, a process cannot sign.

_keyring_calls: Final = dict[int, float]()  # When each thread that waits for the keyring began to wait.
register_at_fork(after_in_child=_keyring_calls.clear)


class KeyUnreadable(KeyUnusable):
    """The key's file exists, and may be intact."""


class SigningKey:
    """An Ed25519 private key."""

    def __init__(self, seed: bytes) -> None:
        self.seed = seed
        self.public_key = ed25519.public_key(seed)
        self.keyid = ed25519.thumbprint(self.public_key)
        self._secret = ed25519.expand_seed(seed)

    def sign(self, payload: bytes) -> bytes:
        """Return the envelope signature for a payload."""
        return ed25519.sign_with(self._secret, pae(PAYLOAD_TYPE, payload))

    def registration(self, tenant: str, device: str, code: str) -> dict[str, str]:
        """Return the public key and the proof of possession, as members of a request."""
        proof = sign_proof(self.seed, code=code, device=device, keyid=self.keyid, tenant=tenant)
        return {"publicKey": to_base64url(self.public_key), "proof": to_base64url(proof)}


class KeyStore:
    """Private keys, in PKCS#8 files or in the system's keyring. Old keys are never deleted. Raises HomeUnusable."""

    def __init__(self, home: Home) -> None:
        self._folder, self._keyring_marker = home.keys, home.keyring
        self._cache: dict[str, SigningKey] = {}
        try:
            self._keyring: Any = import_module("keyring") if exists(home.keyring) else None
        except ModuleNotFoundError as error:
            if error.name != "keyring":
                advice = "Check its installation, and that the home's owner can read this Python's files."
                raise HomeUnusable(f"the keyring library cannot be loaded: {error}", advice) from None
            raise HomeUnusable("the system's keyring needs a library: pip install keyring") from None
        except OSError as error:
            raise file_error(home.keyring, "read", error) from None

    @property
    def _uses_keyring(self) -> bool:
        """Whether the keys are in the keyring. If the keyring is lost, another process can enrol with key files."""
        with suppress(OSError):
            return bool(self._keyring) and (exists(self._keyring_marker) or not exists(self._folder))
        return True

    def generate(self) -> SigningKey:
        """Create a key, store it durably, and read it back: some keyrings accept a key and keep nothing."""
        key = SigningKey(ed25519.generate())
        if self._uses_keyring:
            with self._using_keyring():
                self._store_in_keyring(key)
        else:
            try:
                make_private_folder(self._folder)
                write_private(self._folder / f"{key.keyid}.pem", ed25519.seed_to_pem(key.seed))
            except OSError as error:
                raise file_error(self._folder, "written", error) from None
        self.give_to_owner(key.keyid)
        try:
            return self.find(key.keyid)
        except KeyUnusable as error:
            advice = "Use a keyring or a disk that keeps secrets private, and try again."
            raise HomeUnusable(f"a new key was not stored: {error.problem}", advice) from None

    @contextmanager
    def generating(self, is_recorded: Callable[[str], object]) -> Generator[SigningKey]:
        """Yield a new key, whose id the block must record. If the block fails before that, delete the key's file.

        The caller must exclude other enrolments and rotations. The block must not send the key to the service.
        """
        key = self.generate()
        try:
            yield key
        except (OSError, DeviceError) as error:
            with suppress(OSError, DeviceError):
                if getattr(error, "code", "") != "outcome_unknown" and not is_recorded(key.keyid):
                    (self._folder / f"{key.keyid}.pem").unlink()
            raise

    def give_to_owner(self, keyid: str) -> None:
        """Make sure that the home's owner can read a key before root registers it. Raises HomeUnusable."""
        if self._uses_keyring or sys.platform == "win32" or os.geteuid() != 0:
            return
        file = self._folder / f"{keyid}.pem"
        try:
            owner = self._folder.parent.stat().st_uid
            if file.stat().st_uid != owner:
                os.close(open_private(file))  # This gives the file to the folder's owner.
            if owner and file.stat().st_uid != owner:
                raise HomeUnusable(f"the home's owner could not read the new key {file}", OWNER_ADVICE)
        except OSError as error:
            raise file_error(file, "written", error) from None

    def find(self, keyid: str) -> SigningKey:
        """Return a key. Raises KeyUnusable if it is missing or damaged."""
        return self._cache.get(keyid) or self._load(keyid)

    def _load(self, keyid: str) -> SigningKey:
        file = self._folder / f"{keyid}.pem"
        source = f"{keyid} in the system's keyring" if self._uses_keyring else file
        try:
            if not self._uses_keyring:
                key = SigningKey(ed25519.seed_from_pem(read_private(file, MAX_KEY_BYTES)))
            else:
                key = SigningKey(base64.b64decode(self._read_from_keyring(keyid)))
            if key.keyid != keyid:
                raise ValueError("wrong key id")
            return self._cache.setdefault(keyid, key)
        except NotPrivate as error:
            advice = (
                "Once the file is private, `postseal device rotate-key` replaces the key. It needs no new code. "
                "If others have read the file, sync afterwards and ask an operator to revoke the old key."
            )
            raise KeyUnreadable(f"the private key {source} is not used: {error}", advice) from None
        except OSError as error:
            reraise_interrupt(error)
            if error.errno in DESCRIPTOR_ADVICE:  # This says nothing about the key.
                raise file_error(file, "read", error) from None
            advice = DISK_ADVICE.get(error.errno or errno.EACCES) if isinstance(error, PermissionError) else None
            failure = KeyUnusable if isinstance(error, FileNotFoundError) else KeyUnreadable
            raise failure(f"the private key {source} cannot be read: {error.strerror}", advice) from None
        except ValueError:
            raise KeyUnusable(f"the private key {source} is damaged or was replaced") from None
        finally:
            # A sync releases its lock without waiting for the keyring, so its stopped job must change nothing more.
            if self._keyring and (stop := thread_state().get("job_stop")) and stop.is_set():
                raise CancelledError  # Callers would take a DeviceError for a missing key, and continue.

    def find_promptly(self, keyid: str) -> SigningKey:
        """Like `find`, but raise HomeUnusable if the keyring is silent for KEYRING_CHECK_S. Raises Unreachable."""
        if not self.may_wait(keyid):
            return self.find(keyid)
        silent = HomeUnusable("the system's keyring does not respond", KEYRING_ADVICE, code="keyring_silent")
        if any(time.monotonic() - started_s >= KEYRING_CHECK_S for started_s in _keyring_calls.copy().values()):
            raise silent  # Each further call would add a wait, a thread and perhaps a dialog.
        return call_within(KEYRING_CHECK_S, partial(self.find, keyid), silent)

    def require_file(self, keyid: str) -> None:
        """Raise unless a new process could load the key's file. A keyring may prompt the user, so it is not asked."""
        if not self._uses_keyring:
            self._load(keyid)

    def may_wait(self, keyid: str) -> bool:
        """Whether `find` would ask a keyring, which may wait for a password."""
        return keyid not in self._cache and self._uses_keyring

    def load(self, keyids: Iterable[str]) -> dict[str, HomeUnusable]:
        """Fetch keys from the keyring before a transaction. Return the failures, by key id."""
        failures = dict[str, HomeUnusable]()
        for keyid in filter(self.may_wait, keyids):
            try:
                self.find(keyid)
            except HomeUnusable as error:
                failures[keyid] = error
        return failures

    def try_each(self, attempt: Callable[[SigningKey], bool], keyids: Iterable[str]) -> bool:
        """Return whether `attempt` succeeds for one of the keys. Raises ForeignResponse if one may hide a refusal.

        A gateway can give a refusal any status, but an outage must cause few requests. So all keys are tried after a
        HiddenRefusal, no further key after status 429, and at most two keys after any other status.
        """
        hidden: list[ForeignResponse] = []
        for keyid in keyids:
            try:
                with suppress(KeyUnusable):  # An earlier key may be gone.
                    if attempt(self.find(keyid)):
                        return True
            except ForeignResponse as error:
                hidden.append(error)
                if isinstance(error, RateLimited) or (len(hidden) > 1 and not isinstance(error, HiddenRefusal)):
                    raise
        if hidden:
            raise hidden[0]
        return False

    def name_backend(self, keyid: str) -> str:
        """Return the name of the keyring backend that holds a key."""
        with self._using_keyring():
            return next(name for name, each in self._list_backends() if each.get_password(KEYRING_SERVICE, keyid))

    def _list_backends(self) -> list[tuple[str, Any]]:
        """Return the keyring backends of this process with their names, the preferred one first."""
        backend = self._keyring.get_keyring()
        chain = getattr(backend, "backends", [backend])  # The library chains the backends if it finds several.
        return [(f"{type(each).__module__}.{type(each).__name__}", each) for each in chain]

    def _is_fallback(self, backend: Any) -> bool:
        """The library recommends a priority of 1 or more. A chosen backend is not among the detected instances."""
        return 0 < backend.priority < 1 and backend in self._keyring.backend.get_all_keyring()

    def _detect_backends(self, is_allowed: Callable[[Any], bool] | None) -> None:
        """Look for backends again. The library does that only once, but a daemon may start later."""
        with suppress(Exception):
            self._keyring.backend.get_all_keyring.reset()
            self._keyring.core.init_backend(is_allowed)

    def _read_from_keyring(self, keyid: str) -> str:
        with self._using_keyring():
            if (text := self._keyring.get_password(KEYRING_SERVICE, keyid)) is None:
                names = ", ".join(name for name, _ in self._list_backends())
                if any(self._is_fallback(backend) for _, backend in self._list_backends()):
                    self._detect_backends(None)
                raise KeyUnusable(f"the system's keyring ({names}) has no key {keyid}", NO_SESSION)
            return text

    def _store_in_keyring(self, key: SigningKey) -> None:
        """Use the first writable backend, but refuse a fallback that the user did not choose."""
        for name, backend in self._list_backends():
            if self._is_fallback(backend):
                self._detect_backends(None)
                raise HomeUnusable(f"a new key was not stored: the fallback keyring {name} may be unsafe", NO_FALLBACK)
            with suppress(NotImplementedError):  # The backend is read-only.
                backend.set_password(KEYRING_SERVICE, key.keyid, base64.b64encode(key.seed).decode("ascii"))
                return

    @contextmanager
    def _using_keyring(self) -> Generator[None]:
        """Wait without a limit, because a person may have to enter a password."""
        keyring, notice = self._keyring, None
        with suppress(Unreachable):  # The call also works without a thread for the notice.
            notice = start_timer(KEYRING_NOTICE_S, log.warning, f"waiting for the system's keyring. {KEYRING_ADVICE}")
        try:
            _keyring_calls[threading.get_ident()] = time.monotonic()
            yield
        except HomeUnusable:
            raise
        except Exception as error:  # noqa: BLE001 - backends raise their own errors
            if isinstance(error, keyring.errors.NoKeyringError):
                self._detect_backends(keyring.core.recommended)
            advice = (
                f"Start and unlock it, and check its backend with `keyring diagnose`. {SESSION_ADVICE}"
                f" If the keyring is lost for good, delete {self._keyring_marker} and enrol with a new code."
            )
            problem = f"the system's keyring cannot be used: {type(error).__name__}"
            raise HomeUnusable(problem, advice, code="keyring_unusable") from None
        except BaseException as error:
            error.add_note(KEYRING_INTERRUPTED)
            raise
        finally:
            _keyring_calls.pop(threading.get_ident(), None)
            if notice:
                notice.cancel()


def is_waiting_for_keyring(thread_id: int | None) -> bool:
    """Whether the thread waits for the keyring, or is the caller and handles an exception that ended such a wait."""
    error = sys.exception() if thread_id == threading.get_ident() else None
    return thread_id in _keyring_calls or KEYRING_INTERRUPTED in getattr(error, "__notes__", ())
