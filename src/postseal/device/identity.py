"""The device's identity, and the renewal of its credential and its key.

A new key or credential is stored before the service learns of it. If the response is lost, the device resends it.
"""

import os
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field, fields
from functools import partial
from http import HTTPStatus
from typing import Final, Self

import msgspec

from postseal.device.keys import KeyStore, KeyUnreadable, SigningKey
from postseal.device.network.http import FIRST_EXTENDED_STEP, NEW_CODE, HttpClient, Session
from postseal.device.network.responses import (
    ForeignResponse,
    HiddenConflict,
    HiddenRefusal,
    RateLimited,
    Response,
    advise_on_request,
    naming_request,
)
from postseal.device.storage.files import read_file, stamp
from postseal.device.storage.home import Home
from postseal.device.storage.locks import IdentityChanged
from postseal.device.storage.repair import Row, list_losses, select_all
from postseal.device.storage.store import Store, retry_repaired
from postseal.errors import (
    DeviceError,
    HomeUnusable,
    KeyUnusable,
    NotEnrolled,
    OutboxFull,
    Reason,
    Repaired,
    RequestLost,
    Unreachable,
)
from postseal.wire.envelope import to_base64url
from postseal.wire.proofs import PlainCredential, generate_credential, parse_credential, recovery_code

NO_NEW_CREDENTIAL: Final = "the service does not accept this device's credential, and the device cannot get a new one"
RECOVERY_PATH: Final = "/v1/device/recovery"
EARLIER_KEYS: Final = 5
IS_ROTATING: Final = "SELECT 1 FROM device WHERE rotating = ?"
RENEWAL_RETRY_S: Final = 60.0
MIN_RENEWAL_INTERVAL_MS: Final = 12 * 3_600_000  # In 90 days, this stays below the limit of 200 valid credentials.
ROUNDING_MS: Final = 2_000  # The Date header has whole seconds, and the response takes time to arrive.
NO_DEVICE: Final = "there is no device here yet. Run `postseal device init`, or mount the disk that holds its home"
NEW_IDENTITY: Final = (
    "Ask an operator for a code (`postseal device invite --add-key`), and run `postseal device init` with the tenant,"
    " the name, --url and --code."
)
KEY_PROBLEMS: Final[dict[str, str]] = {
    Reason.KEY_UNKNOWN: "the service does not know this device's key",
    Reason.KEY_REVOKED: "this device's key was revoked",
    Reason.KEY_RETIRED: "this device's key was retired",
}
REFUSALS: Final = {*KEY_PROBLEMS, "credential_refused"}  # Codes that mean a refusal of the key or the credential.
REFUSED_ROTATION: Final = "key rotation"  # The subject of a condition that lasts until the device has an active key.
TOO_MANY_KEYS: Final = "The device has too many keys. Wait until old ones retire, or ask an operator to revoke them."


@dataclass(frozen=True, slots=True)
class Identity:
    """An enrolled device. Times are milliseconds by the service's clock."""

    url: str
    tenant: str
    tenant_created_at_us: int
    device: str
    keyid: str
    credential: str = field(repr=False)
    credential_expires_ms: int
    credential_renews_ms: int  # Not positive for an early renewal: see `switch_credential`.
    trusted: Mapping[str, bytes]  # The tenant's public signing keys, by id.
    keyset_version: int
    contact_ms: int | None  # The last response from the service.
    skew_ms: int | None = None  # How far the local clock was ahead at that time. None if the response had no time.
    rotating: str | None = None  # The new key of an interrupted rotation. The service may have accepted it.
    keyid_before: str | None = None  # See `earlier_keyids`.
    generation: int = 1  # Increases when the home becomes another device.

    @classmethod
    def from_row(cls, row: Row) -> Self:
        """Build it from a row of the table `device`."""
        values = {column.name: row[column.name] for column in fields(cls)}
        values["trusted"] = msgspec.json.decode(row["trusted"], type=dict[str, bytes])
        return cls(**values)

    @property
    def is_renewal_due(self) -> bool:
        """Whether the credential was due for renewal at the last contact. After its expiry, only a recovery helps."""
        return abs(self.credential_renews_ms) <= (self.contact_ms or 0) < self.credential_expires_ms

    @property
    def earlier_keyids(self) -> list[str]:
        """The keys that the last rotations and enrolments replaced, newest first."""
        return (self.keyid_before or "").split()

    def is_same_tenant(self, other: Self) -> bool:
        """Whether both belong to one tenant.

        Another deployment may have the same URL and tenant name, and a restored one may lack every key that the device
        knows. The tenant's creation time tells them apart, because a restore and a move keep it.
        """
        return (self.tenant, self.tenant_created_at_us) == (other.tenant, other.tenant_created_at_us)

    def is_same_device(self, other: Self) -> bool:
        """Whether the later identity `other` has the same name and tenant, with no other device in between."""
        # Each enrolment has a new key. If only the generation differs, its stored value is damaged.
        is_replaced = self.generation != other.generation and self.keyid != other.keyid
        # `init --restored` accepts a tenant that was created again, and then keeps the earlier keys.
        is_same_tenant = self.is_same_tenant(other) or self.keyid in other.earlier_keyids
        return is_same_tenant and self.device == other.device and not is_replaced

    def since_contact_ms(self) -> int | None:
        """Estimate the time since the last contact, for display only. None if the local clock was set back."""
        # The clock may or may not have been corrected since then. Use the shorter of the two results.
        elapsed_ms = time.time_ns() // 1_000_000 - (self.contact_ms or 0)
        return min((ms for ms in (elapsed_ms, elapsed_ms - (self.skew_ms or 0)) if ms > -ROUNDING_MS), default=None)


@retry_repaired
def read_identity(store: Store) -> Identity:
    """Return the current identity. Raises NotEnrolled."""
    with store.reading() as database:
        rows = select_all(database, "device")
    if not rows:
        raise explain_no_identity(store)
    return Identity.from_row(rows[0])


def explain_no_identity(store: Store) -> NotEnrolled:
    """Return the error for a database without a device."""
    if None in list_losses(store.file):
        problem = f"{store.file} was damaged, and its repair has lost the device's identity and pending events"
        return NotEnrolled(problem, NEW_IDENTITY)
    return NotEnrolled(NO_DEVICE)


def read_attempts(home: Home) -> dict[str, str]:
    """Return the key id for the hash of each code that was tried since the last enrolment."""
    with suppress(FileNotFoundError, ValueError):  # A damaged file counts as missing.
        content, bad_blocks = read_file(home.attempts)
        if bad_blocks:
            advice = "Check this disk: see `dmesg`. If the fault lasts, delete the file and use a new code."
            raise HomeUnusable(f"{home.attempts} cannot be read", advice)
        return msgspec.json.decode(content, type=dict[str, str])
    return {}


def renewal_time_ms(expires_ms: int, *times_ms: int | None) -> int:
    """Renew after two thirds of the lifetime. The rest is a margin for devices that are rarely online.

    `times_ms` are readings of the current time, and any of them may be wrong. The latest one before the expiry counts.
    Otherwise a fast clock that made one renewal due would make the next one due at once.
    """
    now_ms = max((ms for ms in times_ms if ms is not None and ms < expires_ms), default=None)
    if now_ms is None:
        return 0  # Renew as soon as a plausible time is known.
    return now_ms + max((expires_ms - now_ms) * 2 // 3, MIN_RENEWAL_INTERVAL_MS)


class Kinds(msgspec.Struct, frozen=True):
    """The kinds of events that the service knows."""

    kinds: set[str]


class StoredSession(Session):
    """The session of one device. It reads the identity for every request, because another process may change it.

    Once the home is no longer `owner`, every request raises IdentityChanged. So content that was built for one device
    is never sent as another.
    """

    def __init__(self, home: Home, store: Store, keys: KeyStore, owner: Identity | None) -> None:
        super().__init__()
        self._home, self._store, self._keys, self._owner = home, store, keys, owner
        self._offset_ms: float | None = None  # From the monotonic clock to the service's.
        self._refused: str | None = None  # The credential of a `switch_credential` that the disk did not store.
        self._check_at_s = dict[int, float]()  # The earliest time of the next `check_credential`, by status.

    def is_for(self, identity: Identity) -> bool:
        """Whether `identity` is the device of this session."""
        if self._owner is None or not self._owner.is_same_device(identity):
            return False
        self._owner = identity  # Compare with this one next time, because an identity lists only its last few keys.
        return True

    def now_ms(self) -> int:
        """Return the local time, corrected to within ROUNDING_MS of the service's time at the last contact."""
        local_ms = time.time_ns() // 1_000_000
        if self._offset_ms is None:
            return local_ms
        earliest_ms = int(time.monotonic() * 1_000 + self._offset_ms)
        return min(max(local_ms, earliest_ms), earliest_ms + ROUNDING_MS)

    def read_timeout_step(self, kind: str) -> int:
        """Start with a longer timeout if an earlier process timed out. A short run ends before timeouts can grow."""
        if kind not in self.timeout_steps:
            has_timed_out = os.path.exists(self._home.timeout_marker(kind))  # noqa: PTH110 - `Path.exists` can raise
            self.timeout_steps.setdefault(kind, FIRST_EXTENDED_STEP if has_timed_out else 0)
        return self.timeout_steps[kind]

    def write_timeout_step(self, kind: str, step: int) -> None:
        """Change the step. Above zero, a file tells later processes to start with a longer timeout."""
        if step:
            stamp(self._home.timeout_marker(kind))
        elif self.timeout_steps.get(kind):
            with suppress(OSError):
                self._home.timeout_marker(kind).unlink()
        self.timeout_steps[kind] = step

    def _read_own(self) -> Identity:
        if not self.is_for(identity := read_identity(self._store)):
            raise IdentityChanged
        return identity

    def endpoint(self) -> tuple[str, str]:
        """Return the stored URL and credential."""
        identity = self._read_own()
        if identity.credential == self._refused:
            select = "SELECT credential_before FROM device WHERE credential = ? AND credential_before IS NOT NULL"
            for [previous] in self._store.query(select, identity.credential):
                return identity.url, previous
        return identity.url, identity.credential

    def signing_seed(self) -> bytes:
        """Return the current key. Raises HomeUnusable."""
        return self._keys.find(self._read_own().keyid).seed

    def on_contact(self, now_ms: int | None, *, is_authenticated: bool, elapsed_s: float) -> None:
        """Store the time and the skew. Without the service's time, store the local time and no skew."""
        local_ms = time.time_ns() // 1_000_000
        # Events are also sent from a full or read-only disk.
        with suppress(OutboxFull, HomeUnusable), self._store.transaction(durable=False) as database:
            [expires_ms] = database.execute("SELECT credential_expires_ms FROM device").fetchone()
            if is_authenticated and (now_ms or 0) > expires_ms:  # The credential works, so the time is a gateway's.
                now_ms = None
            # A slow request gives only a range for the skew. The known skew changes only if it is outside that range.
            update = """
                UPDATE device
                SET contact_ms = ifnull(?1, ?2), skew_ms = min(max(ifnull(skew_ms, 0), ?2 - ?1 - ?3), ?2 - ?1)"""
            database.execute(update, [now_ms, local_ms, int(elapsed_s * 1_000)])
        self._offset_ms = (local_ms if now_ms is None else now_ms) - time.monotonic() * 1_000
        if is_authenticated and (refused := self._refused):
            self.switch_credential(refused)

    def switch_credential(self, refused: str) -> None:
        """Fall back to the previous credential and renew it early. A restored service may know only that one.

        The cause may also be a gateway that strips the credential, so renewals stay MIN_RENEWAL_INTERVAL_MS apart.
        The renewal's time is stored negated, so that further refusals do not move it.
        On an unwritable disk, only this session switches, and each later contact tries the write again.
        """
        # `3 * renews - 2 * expires` inverts `renewal_time_ms`, and gives the time of the last renewal.
        swap = """
            UPDATE device SET credential = credential_before, credential_before = credential,
                credential_renews_ms = CASE WHEN credential_renews_ms <= 0 THEN credential_renews_ms ELSE
                    -max(0, min(credential_renews_ms, 3 * credential_renews_ms - 2 * credential_expires_ms + ?)) END
            WHERE credential = ? AND credential_before IS NOT NULL"""
        try:
            self._store.write(swap, MIN_RENEWAL_INTERVAL_MS, refused)
            self._refused = None
        except OutboxFull, HomeUnusable:
            self._refused = refused

    def check_credential(self, http: HttpClient, doubted: str, status: int) -> None:
        """Try a recovery, which the service grants only after an expiry or a restore.

        A status other than 401 counts if the credential seems expired. The local clock may be behind, so a status up
        to 404 also counts if no request has succeeded in RENEWAL_RETRY_S.
        The previous credential is not tried: its success would not show that the service refuses the current one.
        Each status gets one try in RENEWAL_RETRY_S. A failure is not raised: the caller's error has better advice.
        """
        url, current = self.endpoint()
        now_s = time.monotonic()
        if current != doubted or now_s < self._check_at_s.get(status, 0.0):
            return

        def is_refused(path: str = "/v1/device/kinds", credential: str | None = doubted) -> bool:
            """Ask again, to see whether the refusal was brief or concerns only one path."""
            try:
                return http.probe(url, path, credential) is None
            except ForeignResponse as error:  # For example, a redirect to a login page.
                return error.status == status

        with suppress(Unreachable, NotEnrolled):
            if status == HTTPStatus.UNAUTHORIZED:
                self._check_at_s[status] = now_s + RENEWAL_RETRY_S
                # A gateway may demand its own login. The service itself responds to the first request with 405.
                if not is_refused(RECOVERY_PATH, None) and is_refused():
                    self.recover_credential(http)
            elif time.time() * 1_000 >= self._read_own().credential_expires_ms:
                self._check_at_s[status] = now_s + RENEWAL_RETRY_S
                self.recover_credential(http)
            elif status <= HTTPStatus.NOT_FOUND and now_s >= self.last_response.at_s + RENEWAL_RETRY_S:
                self._check_at_s[status] = now_s + RENEWAL_RETRY_S
                with suppress(KeyUnusable):  # The credential is probably valid, so the key explains nothing.
                    if is_refused():
                        self.recover_credential(http)

    def recover_credential(self, http: HttpClient) -> None:
        """Replace an expired credential, if the service accepts the key. Raises Unreachable and NotEnrolled.

        The caller may hold the `renewing` lock, so none is taken. Concurrent calls ask for the same credential.
        """
        identity = self._read_own()

        def recover(key: SigningKey) -> bool:
            return self._recover(http, identity, key, is_confirmed=key.keyid in keyids)

        # A rotation's response may have been lost, and a restored service may know only an earlier key.
        keyids = [keyid for keyid in (identity.keyid, identity.rotating, *identity.earlier_keyids) if keyid]
        # An unfinished enrolment may have registered the newest key, but perhaps in another tenant of the same name.
        # So that key only creates the credential. The device adopts it if a repeat with the current key succeeds.
        unfinished = list[str]()
        with suppress(HomeUnusable, OSError):
            unfinished = [keyid for keyid in read_attempts(self._home).values() if keyid not in keyids][-EARLIER_KEYS:]
        try:
            if self._keys.try_each(recover, [*keyids, *unfinished, identity.keyid] if unfinished else keyids):
                return
        except Repaired:
            raise
        except RequestLost as error:  # The caller must not take this for the loss of its own request.
            advice = advise_on_request(error, f"POST {RECOVERY_PATH} without an Authorization header")
            raise Unreachable(f"{NO_NEW_CREDENTIAL}: {error.problem}", None, advice, code=error.code) from None
        except (OutboxFull, HomeUnusable) as error:
            advice = f"{error.advice} If the service then still refuses it: {NEW_CODE}"
            raise NotEnrolled(f"{NO_NEW_CREDENTIAL}: {error.problem}", advice, code="credential_refused") from None
        self._keys.find(identity.keyid)  # If the key cannot be read, that error has the better advice.
        identity = self._read_own()  # Another thread or process may have recovered the credential meanwhile.
        if (identity.contact_ms or 0) >= identity.credential_expires_ms:
            problem = "this device's credential has expired, and it cannot get a new one with its key"
            advice = (
                "An operator may have revoked the key or one of the device's credentials, even an expired one. Other"
                " causes: the service knows a newer key, the recovery period has ended, or the home comes from an old"
                f" backup. {NEW_CODE}"
            )
            raise NotEnrolled(problem, advice, code="credential_refused")

    def _recover(self, http: HttpClient, identity: Identity, key: SigningKey, *, is_confirmed: bool) -> bool:
        """Return whether the device has adopted a new credential. An unconfirmed key may be another tenant's."""
        for is_last in (False, True):
            token = _next_credential(self._store)
            code = recovery_code(token.credential_id, token.secret_hash)
            document = {"tenant": identity.tenant, "device": identity.device, **_describe_credential(token)}
            document |= key.registration(identity.tenant, identity.device, code)
            try:
                response = http.post_anonymously(RECOVERY_PATH, document)
            except HiddenConflict:  # A gateway may have replaced the service's `conflict`.
                _discard_credential(self._store, token)
                if is_last:
                    raise
                continue
            is_refused = response.problem is not None and not response.problem.retryable
            if response.reason == Reason.CONFLICT or (not is_refused and response.read(_RenewedCredential).expired):
                _discard_credential(self._store, token)  # The service has this credential, but it is no longer valid.
                continue
            if is_refused or not is_confirmed:
                break
            _adopt_credential(self._store, token, response, identity.contact_ms)
            for condition in self._home.conditions.current():  # The refused process may never run again.
                if condition.code == "credential_refused":
                    self._home.conditions.clear(condition.subject, "the device has a new credential")
            return True
        return False


class _RenewedCredential(msgspec.Struct, frozen=True, rename="camel"):
    expires_at_ms: int
    expired: bool = False


def _next_credential(store: Store) -> PlainCredential:
    """Return the credential to ask for, which stays the same until it is adopted or discarded."""
    with store.transaction() as database:
        [text] = database.execute("SELECT credential_next FROM device").fetchone()
        token = generate_credential() if text is None else parse_credential(text)
        # Write even an unchanged token: a disk that is full now could not store the result either.
        database.execute("UPDATE device SET credential_next = ?", [token.reveal()])
    return token


def _describe_credential(token: PlainCredential) -> dict[str, str]:
    return {"credentialId": str(token.credential_id), "secretHash": to_base64url(token.secret_hash)}


def _adopt_credential(store: Store, token: PlainCredential, response: Response, due_ms: int | None) -> None:
    """Use `token` from now on. `due_ms` is the time that led to the request. Raises Unreachable for a refusal."""
    expires_ms = response.read(_RenewedCredential).expires_at_ms
    renews_ms = renewal_time_ms(expires_ms, due_ms, response.now_ms, read_identity(store).contact_ms)
    update = """
        UPDATE device SET credential_before = credential, credential = credential_next, credential_next = NULL,
            credential_expires_ms = ?, credential_renews_ms = ?
        WHERE credential_next = ?"""
    store.write(update, expires_ms, renews_ms, token.reveal())


def _discard_credential(store: Store, token: PlainCredential) -> None:
    store.write("UPDATE device SET credential_next = NULL WHERE credential_next = ?", token.reveal())


class _RegisteredKey(msgspec.Struct, frozen=True):
    keyid: str


class Renewer:
    """Renews the credential and rotates the key, in one process at a time."""

    def __init__(self, home: Home, store: Store, keys: KeyStore, http: HttpClient) -> None:
        self._home, self._store, self._keys, self._http = home, store, keys, http
        self._retry_at_s = self._check_at_s = 0.0

    def renew_if_due(self, stop: threading.Event) -> None:
        """Renew the credential and finish an interrupted rotation. A failure is reported as a condition, not raised."""
        identity, conditions = read_identity(self._store), self._home.conditions
        for name, is_due in (("credential", identity.is_renewal_due), ("key", identity.rotating)):
            if not is_due:
                conditions.clear(f"renewal of the {name}")
        if time.monotonic() < self._retry_at_s or not (identity.rotating or identity.is_renewal_due):
            return
        for name, renew in (("credential", self._renew_credential), ("key", self._finish_rotation)):
            try:
                with self._home.lock("renewing", stop) as is_locked:
                    if not is_locked:
                        return
                    renew(read_identity(self._store))  # Another process may have renewed it meanwhile.
                conditions.clear(f"renewal of the {name}")
            except DeviceError as error:
                context = f"the device's {name} is not renewed yet"
                is_aborted = stop.is_set() and isinstance(error, Unreachable)
                if not (is_aborted or error.code == "key_refused"):  # `_switch_key` has reported that refusal.
                    conditions.report_error(f"renewal of the {name}", error, context)
            finally:
                self._retry_at_s = time.monotonic() + RENEWAL_RETRY_S

    def rotate_key(self) -> str:
        """Switch to a new key and return its id. Raises Unreachable, NotEnrolled and HomeUnusable."""
        with self._home.lock("renewing"):
            keyid = self._rotate(read_identity(self._store))
            self._home.conditions.clear("renewal of the key")
            return keyid

    def send_signed(self, post: Callable[[], Response], stop: threading.Event | None) -> Response:
        """Make a signed request, and repeat it if its key was refused and could be registered or replaced.

        A gateway's 403 may hide `key_unknown`. The key is then registered again for the next call, and the 403 is
        raised. Raises NotEnrolled if the key stays refused.
        """
        try:
            response = post()
        except HiddenRefusal as error:
            if error.status == HTTPStatus.FORBIDDEN and time.monotonic() >= self._check_at_s:
                self._check_at_s = time.monotonic() + RENEWAL_RETRY_S
                with suppress(Unreachable, KeyUnusable):
                    identity = read_identity(self._store)
                    if not self._is_active(self._keys.find(identity.keyid), identity):
                        self.replace_refused_key(Reason.KEY_UNKNOWN, stop)
            raise
        if self.replace_refused_key(response.reason, stop):
            if stop and stop.is_set():
                raise Unreachable("the request was aborted")
            response = post()
        if response.reason in KEY_PROBLEMS:
            raise NotEnrolled(KEY_PROBLEMS[response.reason], NEW_CODE, code=response.reason)
        return response

    def _is_active(self, key: SigningKey, identity: Identity) -> bool:
        """Register a key with its own signature, which changes nothing. A gateway's response counts as a refusal."""
        with suppress(ForeignResponse):
            return not self._register(key, key, identity)
        return False

    def replace_refused_key(self, reason: str | None, stop: threading.Event | None = None) -> bool:
        """Register or replace a key that was refused for `reason`. Return whether the caller should retry.

        An interrupted rotation may have retired the key, and a restored service may know only an earlier one.
        The result is also true if `stop` ends the wait for another process, so that the caller blocks no stream.
        """
        if reason in KEY_PROBLEMS and read_identity(self._store).rotating and not self._home.is_read_only():
            with self._home.lock("renewing", stop) as is_locked, suppress(OutboxFull, HomeUnusable, NotEnrolled):
                if is_locked:
                    self._finish_rotation_after(KEY_PROBLEMS[reason])
                return True
        if reason != Reason.KEY_UNKNOWN:
            return False
        # A read-only disk offers no lock and needs none, because no process can rotate the key there.
        lock = nullcontext(enter_result=True) if self._home.is_read_only() else self._home.lock("renewing", stop)
        with lock as is_locked, suppress(HomeUnusable):
            identity = read_identity(self._store)
            if not is_locked:
                return True
            if self._register_after_restore(self._keys.find(identity.keyid), identity):
                self._home.conditions.clear(REFUSED_ROTATION)
                return True
        return False

    def _finish_rotation_after(self, refusal: str) -> None:
        """Keep the `refusal` in the error, because a new code helps even if the rotation stays blocked."""
        try:
            with naming_request("POST /v1/device/keys"):
                self._finish_rotation(read_identity(self._store))
        except Unreachable as error:
            problem = f"{refusal}, and its replacement cannot be registered: {error.problem}"
            advice = f"{error.advice} If that does not help: {NEW_CODE}".lstrip()
            raise Unreachable(problem, error.retry_after_s, advice, code=error.code) from None

    def _register_after_restore(self, key: SigningKey, identity: Identity) -> bool:
        """Return whether the service accepts `key` with the signature of an earlier key."""
        return self._keys.try_each(lambda signer: not self._register(key, signer, identity), identity.earlier_keyids)

    def _renew_credential(self, identity: Identity) -> None:
        if not identity.is_renewal_due:
            return
        token = _next_credential(self._store)
        try:
            response = self._http.post("/v1/device/credential", _describe_credential(token))
        except HiddenConflict:  # A gateway may have replaced the service's `conflict`.
            _discard_credential(self._store, token)
            raise
        if response.reason == Reason.CONFLICT:
            _discard_credential(self._store, token)
        is_key_ended = response.reason in (Reason.KEY_REVOKED, Reason.KEY_RETIRED) and not identity.rotating
        if is_key_ended or response.reason == Reason.ENROLMENT_REFUSED:  # No retry can succeed.
            raise NotEnrolled(f"the service refused the request: {response.reason}", NEW_CODE, code="refused")
        _adopt_credential(self._store, token, response, identity.contact_ms)

    def _finish_rotation(self, identity: Identity) -> None:
        if identity.rotating is not None:
            self._rotate(identity)

    def _rotate(self, identity: Identity) -> str:
        """Finish the interrupted rotation, or start one if there is none or its key is lost. Return the key's id."""
        signer, key = self._find_signer(identity), None  # Fail before a rotation is recorded.
        if identity.rotating:
            try:
                key = self._keys.find(identity.rotating)
            except KeyUnreadable as error:  # The service may have accepted this key, and retired the current one.
                advice = "Check its owner, and this disk: see `dmesg`. If the key is lost, delete the file."
                raise KeyUnusable(error.problem, advice) from None
            except KeyUnusable:
                # If the service has accepted the lost key, the current key is retiring and cannot register another.
                if self._register(signer, signer, identity) not in ("", Reason.KEY_UNKNOWN):
                    raise
        if key is None:
            with self._keys.generating(partial(self._store.query, IS_ROTATING)) as key:
                self._store.write("UPDATE device SET rotating = ?", key.keyid)
        self._switch_key(key, signer, identity)
        return key.keyid

    def _find_signer(self, identity: Identity) -> SigningKey:
        """Return the current key. If it is unusable, return the key of a rotation that the service has accepted."""
        try:
            return self._keys.find(identity.keyid)
        except KeyUnusable:
            with suppress(KeyUnusable, NotEnrolled):  # The current key's error has the better advice.
                if identity.rotating and not self._register(key := self._keys.find(identity.rotating), key, identity):
                    return key
            raise

    def _switch_key(self, key: SigningKey, signer: SigningKey, identity: Identity) -> None:
        self._keys.give_to_owner(key.keyid)  # The key of an interrupted rotation may have been restored by root.
        try:
            reason = self._register(key, signer, identity)
        except ForeignResponse as error:  # The rotation stays recorded, because the service may have accepted the key.
            if isinstance(error, RateLimited) or not self._register_despite_gateway(key, signer, identity, error):
                raise
            reason = ""
        if reason == Reason.KEY_UNKNOWN and self._register_after_restore(key, identity):
            reason = ""
        # If a response was lost long ago, the old key is retired by now and the new key can sign for itself.
        if reason and self._register(key, key, identity):
            problem = f"the service refused this device's new key ({reason})"
            if reason == Reason.CONFLICT:  # The rotation stays recorded, because a replay of the request may succeed.
                raise NotEnrolled(problem, TOO_MANY_KEYS, code="too_many_keys")
            self._store.write("UPDATE device SET rotating = NULL")
            # The current key is not active, but may still work for some days. Meanwhile, only this condition warns.
            self._home.conditions.report(REFUSED_ROTATION, "key_refused", problem, NEW_CODE)
            raise NotEnrolled(problem, NEW_CODE, code="key_refused")
        update = """
            UPDATE device SET keyid = ?, rotating = NULL,
                keyid_before = substr(keyid || ' ' || coalesce(keyid_before, ''), 1, ?)"""
        self._store.write(update, key.keyid, EARLIER_KEYS * (len(key.keyid) + 1))
        self._home.conditions.clear(REFUSED_ROTATION)

    def _register_despite_gateway(
        self, key: SigningKey, signer: SigningKey, identity: Identity, error: ForeignResponse
    ) -> bool:
        """Return whether the service has `key` from an earlier request, or accepts it now.

        `error` may hide a refusal of `signer`. Earlier keys are not tried after a status that suggests an outage.
        """

        def register_with(earlier: SigningKey) -> bool:
            if self._register(earlier, earlier, identity):
                return False
            # The gateway works now, so try `signer` once more. The service retires only the key that signs.
            with suppress(ForeignResponse):
                if not self._register(key, signer, identity):
                    return True
            return not self._register(key, earlier, identity)

        if self._is_active(key, identity):
            return True
        return error.status <= HTTPStatus.CONFLICT and self._keys.try_each(register_with, identity.earlier_keyids)

    def _register(self, key: SigningKey, signer: SigningKey, identity: Identity) -> str:
        """Return the reason for a permanent refusal, or an empty string on success. Raises Unreachable."""
        document = key.registration(identity.tenant, identity.device, signer.keyid)
        response = self._http.post("/v1/device/keys", document, seed=signer.seed)
        if response.reason not in (Reason.ENROLMENT_REFUSED, Reason.CONFLICT, *KEY_PROBLEMS):
            response.read(_RegisteredKey, lambda registered: registered.keyid == key.keyid)
        return response.reason
