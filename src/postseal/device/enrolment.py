"""Enrolment: exchanging a code and a new key for a credential (protocol section 8)."""

import hashlib
import sqlite3
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Generator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from dataclasses import asdict, replace
from functools import partial
from http import HTTPStatus
from uuid import uuid4

import msgspec

from postseal.device.identity import (
    EARLIER_KEYS,
    IS_ROTATING,
    KEY_PROBLEMS,
    Identity,
    Kinds,
    Renewer,
    StoredSession,
    read_attempts,
    read_identity,
    renewal_time_ms,
)
from postseal.device.keys import KEY_FAULTS, KeyStore, KeyUnreadable, SigningKey
from postseal.device.logs import log, name_projects
from postseal.device.network.connection import TunnelUnavailable
from postseal.device.network.http import NEW_NAME, Backoff, HttpClient, Session, is_allowed_url
from postseal.device.network.responses import (
    ForeignResponse,
    Response,
    Throttled,
    advise_on_request,
    is_outage,
    naming_request,
)
from postseal.device.receiving.results import Results, write_waiting
from postseal.device.receiving.settlements import SETTLE_PATH, confirm_settlements
from postseal.device.receiving.trust import fetch_keyset
from postseal.device.sending.events import IS_FILLER, EventWriter, readdress
from postseal.device.sending.outbox import BLOCK_LEFT, BLOCK_WITHDRAWN, RESTORED, Outbox
from postseal.device.sending.sender import explain_blocked, read_stream, settle_duplicates
from postseal.device.sending.sync import Syncer
from postseal.device.storage.conditions import UNHANDLED
from postseal.device.storage.database import create
from postseal.device.storage.files import stamp, translate_disk_errors
from postseal.device.storage.home import Home
from postseal.device.storage.locks import IdentityChanged
from postseal.device.storage.repair import PAGE, can_repair, discard_snapshot
from postseal.device.storage.space import advise_on_copy
from postseal.device.storage.store import Store, retry_repaired
from postseal.device.system import call_within
from postseal.errors import (
    PATTERNS,
    DeviceError,
    HomeUnusable,
    KeyUnusable,
    NotEnrolled,
    OutboxFull,
    Reason,
    RequestLost,
    Unreachable,
)
from postseal.private_files import exists, replace_private
from postseal.sensitive import hides_locals
from postseal.wire.keyset import KeysetRefused
from postseal.wire.payload import ID
from postseal.wire.proofs import FLEET_CODE_PREFIX

MAY_NEED_CODE = "If the code is then refused, ask for one from `postseal device invite --add-key`."
RATE_LIMIT_WAIT_S = 300.0
OUTAGE_WAIT_S = 300.0  # A failed first connection is not repeated, because the URL may be wrong.
CHECK_WAIT_S = 10.0  # The longest wait for a request that only checks an enrolled home. A boot may wait for it.
READ_REPEATS = 5
READ_REPEATS_S = 10.0  # A read that still fails after this long is repeated only in an outage or a rate limit.
MAX_USED_CODES = 100
MAX_UNREAD_STREAMS = 3  # After this many failures, the known streams are skipped, so that timeouts do not add up.
# Enrolling the same device does not end these conditions. With these codes, the subject ends with a project's name.
LASTING_CODES = ("handler_failed", "handler_died", "handler_hangs", "program_running", "delivery_invalid")
LASTING_SUBJECTS = ("outbox", "results", "damaged results", "receiver")


class CodeRefused(NotEnrolled):
    """The service has refused the code, so the attempt has registered no key."""


class _Enrolment(msgspec.Struct, frozen=True, rename="camel"):
    tenant: str
    tenant_created_at_us: int
    device: str
    keyid: str
    projects: list[str]
    credential: str
    expires_at_ms: int


@hides_locals
@retry_repaired
def enrol(
    home: Home, *, url: str, tenant: str, device: str, code: str, skip_sync: bool = False, restored: bool = False
) -> None:
    """Enrol a device in `home`. Raises DeviceError. A failed call can be repeated with the same code.

    Pending events of a previous device move to the new one. If they belong to another tenant, the enrolment fails.
    The previous device syncs first, unless `skip_sync`: an event may then arrive under both names, and an
    acknowledged event that a restored service has lost is not sent again.
    The name, the tenant and the service cannot change while a process receives commands.

    `restored` states that `url` serves this device's own tenant, even if it was created again after a restore. The
    device then keeps all its events and sends them there. The names of the tenant and the device must stay the same.

    Repeating a successful call changes nothing, unless the service refuses the home's credential. The call then
    asks for the same name again. That succeeds only if a restored service lacks the device.
    A fleet code gives an empty `device` a random name. It never changes the tenant, the name or the service of an
    enrolled home, and changes the URL only with `restored`.
    """
    if not is_allowed_url(url):
        raise DeviceError(
            "the service's URL must be https://… with a valid host and path, and without a login or query"
            " (http:// only for localhost)"
        )
    home.create()
    with translate_disk_errors(home.root), closing(_open_store(home)) as store:
        is_enrolled = partial(_is_enrolled, home, store, url, tenant, device, code, restored=restored)
        # An installer or a boot script runs again, perhaps beside an application that is syncing.
        if is_enrolled(is_brief=all(each.code != "credential_refused" for each in home.conditions.current())):
            _dismiss_failed_attempts(home, store)
            return
        # No other process may send meanwhile: an event whose acknowledgement is lost would arrive under both names.
        with home.pause_syncing():
            try:
                if code.startswith(FLEET_CODE_PREFIX) and not (device or restored or _find_identity(store)):
                    _enrol_unnamed(home, store, url, tenant, code)
                elif not is_enrolled(is_brief=False):  # Another process may have been faster.
                    _enrol(home, store, url, tenant, device, code, skip_sync=skip_sync, restored=restored)
            except NotEnrolled:
                _dismiss_failed_attempts(home, store)
                raise


def _enrol_unnamed(home: Home, store: Store, url: str, tenant: str, code: str) -> None:
    """Enrol a new home with a fleet code. Its name comes from its key, so copies of the home must not share a key."""
    enrol_once = partial(_enrol, home, store, url, tenant, "", code, skip_sync=False, restored=False)
    attempts, code_hash = read_attempts(home), _hash_code(code)
    replaced = f"{code_hash} replaced"  # The key is replaced only once, or a failing home could use up the code.
    if code_hash not in attempts:
        with closing(HttpClient(Session(url))) as http:
            http.require_connection(url)  # An image that boots without a network must store no key.
    elif exists(home.enrolling) and replaced not in attempts:
        with suppress(CodeRefused):
            enrol_once()
            return
        # A copy of this home may have taken the name. This home has no events yet, so it can take another name.
        log.warning(
            "the service refuses to finish an earlier enrolment, so this device tries a new name and key."
            " If this home was copied from an image, delete the home in that image."
        )
        attempts[replaced] = attempts.pop(code_hash)
        replace_private(home.attempts, msgspec.json.encode(attempts))
    enrol_once()


def _enrol(
    home: Home, store: Store, url: str, tenant: str, device: str, code: str, *, skip_sync: bool, restored: bool
) -> None:
    keys, attempts = KeyStore(home), read_attempts(home)
    # A fleet code can enrol many names, but a key belongs to only one.
    attempt = f"{code} {device}" if device and code.startswith(FLEET_CODE_PREFIX) else code
    with ExitStack() as held:
        previous = _find_identity(store)
        if restored:
            device = _require_own_name(previous, tenant, device)
        elif not device and code.startswith(FLEET_CODE_PREFIX):
            # The key stays the same after a lost response, so the name does too.
            device = previous.device if previous else _generate_name(_key_for_code(home, keys, code))
        is_renamed = previous is not None and (previous.tenant, previous.device) != (tenant, device)
        if previous and is_renamed:
            held.enter_context(_leaving_device(home, store, keys, skip_sync=skip_sync))
            if previous.tenant != tenant:  # Fail before the code is used up.
                with store.reading() as database:
                    _require_empty_outbox(database)
        with home.lock("renewing"):
            key, is_own_name = _key_for_code(home, keys, attempt), previous is not None and not is_renamed
            with closing(HttpClient(Session(url))) as http, _marking_unfinished(home, http):
                identity, next_sequences = _redeem(store, http, key, tenant, device, code, is_own_name=is_own_name)
        is_same_tenant = previous is None or restored or previous.is_same_tenant(identity)
        is_replacement = is_renamed or not is_same_tenant
        if is_replacement and not is_renamed:  # The URL leads to another service. A sync may need `renewing`.
            held.enter_context(_suggesting_restored(tenant))
            _require_invitation(tenant, device, code)
            held.enter_context(_leaving_device(home, store, keys, skip_sync=skip_sync))
        if is_replacement:
            _make_room(store, keys, is_same_tenant=is_same_tenant)
        with home.lock("renewing"), ExitStack() as recording:
            # Only the service's newest key can recover a credential. Since an earlier attempt registered this key,
            # a rotation or another code may have registered a newer one.
            kept = None if previous is None or is_replacement else read_identity(store)
            own = [keyid for keyid in (kept.rotating, kept.keyid, *kept.earlier_keyids) if keyid] if kept else []
            if key.keyid in attempts.values() and (len(own) > 1 or len(attempts) > 1):
                newest = recording.enter_context(keys.generating(partial(store.query, IS_ROTATING)))
                identity = replace(identity, rotating=newest.keyid)
            signers = "SELECT keyid FROM device UNION SELECT keyid FROM events WHERE state = 'pending'"
            key_failures = keys.load(keyid for [keyid] in store.query(signers)) if is_replacement else {}
            with _naming_needed_room(home, store) if is_renamed else nullcontext(), store.transaction() as database:
                if not is_same_tenant:
                    _require_empty_outbox(database)
                is_restored = restored or code.startswith(FLEET_CODE_PREFIX)  # Only a restore frees a name again.
                _save(database, identity, next_sequences, reset=is_replacement, is_restored=is_restored)
                # A restored service may know only these keys. A recovery needs one until the rotation succeeds.
                earlier = [keyid for keyid in own if keyid != key.keyid][:EARLIER_KEYS]
                database.execute("UPDATE device SET keyid_before = nullif(?, '')", [" ".join(earlier)])
                if is_replacement:
                    readdress(EventWriter(database, keys, key_failures))
                if (previous is None or is_replacement) and not write_waiting(home, []):
                    home.results.unlink(missing_ok=True)  # Any remaining results may belong to another service.
                discard_snapshot(home.database)  # It is rewritten after the commit, but that can fail.
            _finish(home, store, code, next_sequences.keys(), is_same_device=kept is not None)
    if identity.rotating:
        with closing(HttpClient(StoredSession(home, store, keys, read_identity(store)))) as http:
            Renewer(home, store, keys, http).renew_if_due(threading.Event())


@contextmanager
def _marking_unfinished(home: Home, http: HttpClient) -> Generator[None]:
    """Mark the enrolment as unfinished, unless the block cannot connect or the service refuses its code."""
    was_unfinished = exists(home.enrolling)
    replace_private(home.enrolling, b"")
    try:
        yield
    except (CodeRefused, Unreachable) as error:
        may_be_registered = isinstance(error, Unreachable) and http.connection.has_opened
        if not (was_unfinished or may_be_registered):  # `_dismiss_failed_attempts` would need a working credential.
            home.enrolling.unlink(missing_ok=True)
        raise


def _require_own_name(previous: Identity | None, tenant: str, device: str) -> str:
    """Return the home's device name. Raises DeviceError if the arguments name another device or tenant."""
    if previous is None or (previous.tenant, previous.device) != (tenant, device or previous.device):
        problem = f"--restored needs a home that is enrolled as {device or 'a device'} of {tenant}"
        raise DeviceError(problem, "Check the home and both names: see `postseal device status`.")
    return previous.device


def _require_invitation(tenant: str, device: str, code: str) -> None:
    if code.startswith(FLEET_CODE_PREFIX):
        advice = f"Use a code from `postseal device invite {tenant} {device} --project PROJECT --add-key`."
        raise DeviceError("the home stays with its service", f"A fleet code cannot move it there. {advice}")


def _finish(home: Home, store: Store, code: str, projects: Collection[str], *, is_same_device: bool) -> None:
    """Erase the previous identity, the attempts, and the conditions that an enrolment may have ended."""
    store.finish_enrolment()
    # Create the lock files in advance, because a full XFS refuses even empty files.
    for file in (home.root / "receiving", *map(home.program_lock, projects)):
        if not exists(file):  # Opening it would release this process's lock.
            stamp(file)  # A stamp lies far in the past. The current time would suggest that a receiver runs.
    home.enrolling.unlink(missing_ok=True)
    with suppress(OSError):  # Without the file, only a repeat of this enrolment fails.
        earlier = _read_used_codes(home) if is_same_device else []
        replace_private(home.enrolled, b" ".join([*earlier, _hash_code(code).encode()][-MAX_USED_CODES:]))
    home.attempts.unlink(missing_ok=True)
    for condition in home.conditions.current():
        is_own_project = condition.subject.rpartition(" ")[2] in projects
        is_lasting = condition.subject in LASTING_SUBJECTS or (condition.code in LASTING_CODES and is_own_project)
        is_lasting |= condition.subject.startswith(UNHANDLED)
        is_key_fault = condition.code in KEY_FAULTS  # The enrolment has just used a working key.
        if is_key_fault or not (is_same_device and is_lasting):
            home.conditions.clear(condition.subject)


def _dismiss_failed_attempts(home: Home, store: Store) -> None:
    """Stop showing an unfinished enrolment if no attempt gave this device a key that it does not use.

    The attempts stay recorded, because their keys may be registered under another name or at another service.
    """
    if not exists(home.enrolling):
        return
    with suppress(DeviceError), home.lock("renewing", timeout_s=0):
        identity, keys = read_identity(store), KeyStore(home)
        unused = set(read_attempts(home).values()) - {identity.keyid, *identity.earlier_keyids}
        session = StoredSession(home, store, keys, identity)
        if not _ask_within(CHECK_WAIT_S, session, lambda http: any(_is_key_known(http, keys.find(k)) for k in unused)):
            store.finish_enrolment()  # An attempt may have failed after its commit.
            home.enrolling.unlink(missing_ok=True)


def _ask_within[T](timeout_s: float | None, session: Session, ask: Callable[[HttpClient], T]) -> T:
    """Raise Unreachable if `ask` takes more than `timeout_s`. It runs in a thread, because a lookup has no timeout."""
    with closing(HttpClient(session)) as http:
        return call_within(timeout_s, partial(ask, http))


def _find_identity(store: Store) -> Identity | None:
    with suppress(NotEnrolled):
        return read_identity(store)
    return None


def _read_used_codes(home: Home) -> list[bytes]:
    """Return the hashes of the codes that have enrolled this device, oldest first."""
    with suppress(OSError):
        return home.enrolled.read_bytes().split()
    return []


def may_be_repeat(home: Home, code: str) -> bool:
    """Whether a boot script may give this code at every start: a fleet code, or one that this home has used."""
    return code.startswith(FLEET_CODE_PREFIX) or _hash_code(code).encode() in _read_used_codes(home)


def _is_enrolled(
    home: Home, store: Store, url: str, tenant: str, device: str, code: str, *, restored: bool, is_brief: bool
) -> bool:
    """Whether a fleet code or a used code has nothing to do, because the service does not refuse the home.

    A fleet code also has nothing to do if the home is another device.
    """
    if not may_be_repeat(home, code) or (identity := _find_identity(store)) is None:
        return False
    current = (identity.url.rstrip("/"), identity.tenant, identity.device)
    if current != (url.rstrip("/"), tenant, device or identity.device):
        if restored or not code.startswith(FLEET_CODE_PREFIX):
            return False
        # A boot script must not undo an operator's change, and another name would let a revoked device back in.
        problem = f"this home stays {identity.device} of {identity.tenant} at {identity.url}"
        problem += ", because a fleet code does not change a name, tenant or URL"
        advice = "Correct this command, or make the change with a code from `postseal device invite`."
        advice += " A second device needs its own --home."
        if identity.tenant != tenant:  # After a success, the application would send its events to the wrong tenant.
            raise DeviceError(problem, advice)
        if device in ("", identity.device):
            advice += " If a restore at the new URL has lost this device, add --restored: all events then go there."
        log.warning("%s. %s", problem, advice)
        return True
    session = StoredSession(home, store, KeyStore(home), identity)
    try:
        _ask_within(CHECK_WAIT_S if is_brief else None, session, lambda http: http.get("/v1/device/kinds").read(Kinds))
    except IdentityChanged:  # After a change by another process, `enrol` asks again.
        return False
    except (NotEnrolled, KeyUnusable) as error:  # The check needs the key only to replace a refused credential.
        # `init` does not sync after this check, so record the refusal here. The next successful report clears it.
        home.conditions.report("reporting", error.code, error.problem, error.advice)
        return False
    except Unreachable as error:
        log.warning("this home is enrolled, but the service did not confirm that: %s", error.problem)
    else:
        if (earlier := home.conditions.get("reporting")) and earlier.code == "credential_refused":
            home.conditions.clear("reporting")
    return True


def _open_store(home: Home) -> Store:
    if not can_repair(home.database):  # An existing database needs no lock, which a read-only disk would refuse.
        with home.lock("renewing"):
            if not can_repair(home.database):
                create(home.database)
    return Store(home.database)


@contextmanager
def _suggesting_restored(tenant: str) -> Generator[None]:
    """Add to every error that a restore may have lost the tenant. Only a person can tell that from a reinstall."""
    try:
        yield
    except DeviceError as error:
        error.advice = (
            f"This service's tenant {tenant} is not the one that enrolled the device: it was created at another time."
            " If this is the same service and its database was restored or replaced, run this command again"
            " with --restored and the same code: the device then sends all its events there."
            f" If it is another service: {error.advice or 'Fix the problem, and run this command again.'}"
        )
        error.args = (f"{error.problem}. {error.advice}",)
        raise


@contextmanager
def _leaving_device(home: Home, store: Store, keys: KeyStore, *, skip_sync: bool) -> Generator[None]:
    """Put all results into the outbox, sync, and let no command run: the next device would sign its result."""
    is_locked, again = False, "Then run this command again: the code is still valid."
    try:
        # Waiting is useless, because a connected application takes the lock again immediately.
        with home.lock("receiving", timeout_s=0) as is_locked:
            results = Results(home, Outbox(store, keys), lambda: None)
            results.resume(read_identity(store))
            if results.waiting():
                advice = (
                    "Fix the cause that `postseal device status` shows. If that is impossible, delete"
                    f" {home.results}. The senders of these commands then get no results. {again}"
                )
                raise DeviceError("results of the previous device's commands wait outside the outbox", advice)
            if not skip_sync:
                _flush_outbox(home, store, keys)
            yield
    except Unreachable:
        if is_locked:
            raise
        problem = "this home cannot become another device while a process receives its commands"
        raise DeviceError(problem, f"Stop the application. {again}") from None


def _flush_outbox(home: Home, store: Store, keys: KeyStore) -> None:
    """Sync as the previous device: events that have arrived must not move, and a restored service needs its events."""
    if not store.query("SELECT 1 FROM events WHERE state <> 'rejected' LIMIT 1"):
        return
    connect = partial(HttpClient, StoredSession(home, store, keys, read_identity(store)))
    problem = "cannot check that the previous device's events have reached its service"
    advice = (
        "To go on without this check, add --skip-sync. It deletes the copies of acknowledged events,"
        " and a pending event may arrive under both names."
        f" To keep the copies, choose another home. {MAY_NEED_CODE}"
    )
    outbox = Outbox(store, keys)
    with closing(Syncer(home, store, keys, outbox, connect)) as syncer, closing(connect()) as http:
        try:
            syncer.flush()
            for stream in outbox.streams():
                if stream.blocked in (Reason.STREAM_RETIRED, Reason.KEY_REVOKED, Reason.KEY_RETIRED):
                    settle_duplicates(http, store, outbox, stream.project)
        except Unreachable as error:
            advice = f"Run the command again. {advice}"
            raise Unreachable(f"{problem}: {error.problem}", error.retry_after_s, advice, code=error.code) from None
        except KeyUnusable as error:  # The error's own advice may be a code, which a retired device cannot get.
            advice = f"{error.advice} A retired device cannot get a code for its old name. {advice}"
            raise KeyUnusable(f"{problem}: {error.problem}", advice) from None
        except NotEnrolled as error:
            raise NotEnrolled(
                f"{problem}: the service at its URL does not accept it", advice, code=error.code
            ) from None
    if store.query("SELECT 1 FROM streams WHERE blocked = ? AND pending > 0", Reason.SEQUENCE_CONFLICT):
        raise DeviceError(
            f"{problem}: it was cloned, or restored from a backup",
            f"Run `postseal device init --recover` first, unless the service refuses that. {advice}",
        )
    if rows := store.query("SELECT project FROM streams WHERE blocked = ?", RESTORED):
        cause, fix = explain_blocked(rows[0][0], RESTORED)
        raise DeviceError(f"{problem}: {cause}", f"{fix} {advice}")


def _make_room(store: Store, keys: KeyStore, *, is_same_tenant: bool) -> None:
    """Delete the acknowledged events in advance if the disk has no room to do that in the enrolment's transaction."""
    if store.spare_beyond_copy() < store.space.measure_damaged():  # A rename does not delete the damaged files.
        if not is_same_tenant:  # Fail before anything is deleted.
            with store.reading() as database:
                _require_empty_outbox(database)
        Outbox(store, keys).drop_acknowledged()


@contextmanager
def _naming_needed_room(home: Home, store: Store) -> Generator[None]:
    """Explain a full disk during a rename, whose WAL holds a copy of every pending event."""
    [[pages]] = store.query("SELECT page_count - freelist_count FROM pragma_page_count, pragma_freelist_count")
    try:
        yield
    except OutboxFull as error:
        problem = f"the pending events cannot be signed under the new name: {error.problem}"
        advice = f"{advise_on_copy(pages * PAGE)} Then run `postseal device init` again with the same arguments."
        store.disconnect_if_idle()  # Closing deletes the WAL, which frees the space to store the condition.
        home.conditions.report("renaming", "no_room_to_rename", problem, advice)
        raise OutboxFull(problem, advice, code=error.code) from None


def _require_empty_outbox(database: sqlite3.Connection) -> None:
    select = f"SELECT count(*) FROM events WHERE state <> 'acknowledged' AND NOT {IS_FILLER}"  # noqa: S608 - a constant
    [count] = database.execute(select).fetchone()
    if count:
        tenant, url = database.execute("SELECT tenant, url FROM device").fetchone()
        problem = f"{count} events of tenant {tenant} wait here for {url}, and may not go to another tenant"
        advice = (
            "Stop the application, and sync. Rejected events stay, and so do the events of a project that the device"
            " has left: delete them with `postseal device outbox drop`. Then repeat this command with the same code."
            f" Or choose another home. {MAY_NEED_CODE}"
        )
        raise DeviceError(problem, advice)


def _hash_code(code: str) -> str:
    return hashlib.sha256(code.encode()).hexdigest()


def _generate_name(key: SigningKey) -> str:
    return f"device-{key.public_key[:6].hex()}"


def _key_for_code(home: Home, keys: KeyStore, code: str) -> SigningKey:
    """Return the same key for each attempt with a code. After a lost response, the service accepts only that key."""
    code_hash, attempts = _hash_code(code), read_attempts(home)
    if code_hash in attempts:
        try:
            return keys.find(attempts[code_hash])
        except KeyUnreadable:
            raise
        except KeyUnusable as error:
            option = "without --keyring" if exists(home.keyring) else "with --keyring"
            advice = (
                f"If the first attempt with this code ran {option}, run it that way again. Otherwise use a new code."
            )
            raise KeyUnusable(error.problem, advice) from None
    with keys.generating(lambda keyid: keyid in read_attempts(home).values()) as key:
        replace_private(home.attempts, msgspec.json.encode(attempts | {code_hash: key.keyid}))
    return key


def _redeem(
    store: Store, http: HttpClient, key: SigningKey, tenant: str, device: str, code: str, *, is_own_name: bool
) -> tuple[Identity, dict[str, int]]:
    """Return the new identity, and the next sequence for each project."""

    def get_once(path: str) -> Response:
        response = http.get(path)
        if response.problem and response.problem.retryable and response.reason != Reason.SIGNING_UNAVAILABLE:
            response.require_success()
        return response

    def get(path: str) -> Response:  # Repeat each request alone, or a strict rate limit would always stop the second.
        with naming_request(f"GET {path}"):
            return _repeat_read(partial(get_once, path))

    session, url = http.session, http.session.url
    document = {"code": code, "device": device, **key.registration(tenant, device, code)}
    response = _post_enrolment(http, document)
    if response.reason in (Reason.ENROLMENT_REFUSED, Reason.REQUEST_INVALID):
        raise _explain_refusal(key, tenant, device, code, is_own_name=is_own_name)
    if response.reason == Reason.METHOD_NOT_ALLOWED:
        raise DeviceError(f"the service is not at {url}", "Use the API's URL, not the console's.")
    enrolment = response.read(
        _Enrolment, lambda new: (new.tenant, new.device, new.keyid) == (tenant, device, key.keyid)
    )
    session.credential = enrolment.credential
    try:
        next_sequences = _read_next_sequences(store, http, enrolment)
        fetch = partial(fetch_keyset, get, tenant, {}, 0, is_optional=True)
        signing_keys = _repeat_read(fetch, is_required=False)  # `get` already waits during an outage.
    except NotEnrolled as error:
        advice = "Look for a proxy that removes or changes the Authorization header. Then repeat this command."
        raise NotEnrolled(
            "the service refuses the credential that it has just issued", advice, code=error.code
        ) from None
    except KeysetRefused as refused:
        raise HomeUnusable(f"the tenant's key set is not valid: {refused}", "Ask the service's operator.") from None
    identity = Identity(
        url=url,
        tenant=tenant,
        tenant_created_at_us=enrolment.tenant_created_at_us,
        device=device,
        keyid=key.keyid,
        credential=enrolment.credential,
        credential_expires_ms=enrolment.expires_at_ms,
        credential_renews_ms=renewal_time_ms(enrolment.expires_at_ms, session.contact_ms),
        trusted=signing_keys.trusted() if signing_keys else {},
        keyset_version=signing_keys.version if signing_keys else 0,
        contact_ms=session.contact_ms,
    )
    return identity, next_sequences


def _read_next_sequences(store: Store, http: HttpClient, enrolment: _Enrolment) -> dict[str, int]:
    """Return the service's next sequence for each project, or the home's own if the service's cannot be read.

    The home's sequence counts only for a stream that the same device already uses, and that has no known conflict.
    If the home was restored from a backup, a later sync blocks the stream, as it would without an enrolment.
    """
    select = """
        SELECT project, next FROM streams, device d
        WHERE open AND blocked IS NOT ? AND (d.tenant, d.tenant_created_at_us, d.device) = (?, ?, ?)"""
    device, unread = enrolment.device, 0
    own = store.query(select, Reason.SEQUENCE_CONFLICT, enrolment.tenant, enrolment.tenant_created_at_us, device)
    sequences: dict[str, int] = {project: sequence for project, sequence in own if project in enrolment.projects}

    def read(path: str, project: str) -> int:
        return read_stream(http.get(path), project, device).highest + 1

    for project in enrolment.projects:
        if project in sequences and unread >= MAX_UNREAD_STREAMS:
            continue
        path = f"/v1/projects/{project}/streams/{device}"
        try:
            sequences[project] = _repeat_read(partial(read, path, project), is_required=project not in sequences)
        except Unreachable as error:
            problem = f"the stream of project {project} cannot be read: {error.problem}"
            if project not in sequences:
                advice = advise_on_request(error, f"GET {path}")
                raise Unreachable(problem, error.retry_after_s, advice, code=error.code) from None
            log.warning("%s. The device keeps its own sequence. A proxy must allow GET %s.", problem, path)
            unread += 1
    return sequences


def _repeat_read[T](read: Callable[[], T], *, is_required: bool = True) -> T:
    """Repeat a failed read. An enrolment needs one for each project, so some fail on an unreliable link.

    A required read waits up to OUTAGE_WAIT_S. The device's name is now registered, so a new home cannot use it.
    """
    backoff, started_s, failures = Backoff(), time.monotonic(), 0
    while True:
        try:
            return read()
        except Unreachable as error:
            failures, pause_s = failures + 1, backoff.pause_s(error.retry_after_s)
            limit_s = READ_REPEATS_S if failures <= READ_REPEATS else 0.0
            is_lasting = isinstance(error, ForeignResponse) and not is_outage(error.status)
            if is_required and (isinstance(error, Throttled) or not is_lasting):
                limit_s = max(limit_s, OUTAGE_WAIT_S)
            if time.monotonic() + pause_s >= started_s + limit_s:
                raise
            if failures > READ_REPEATS:
                log.warning("%s: trying again in %.1f s", error.problem, pause_s)
        time.sleep(pause_s)


def _post_enrolment(http: HttpClient, document: dict[str, str]) -> Response:
    """Repeat the request during an outage or a rate limit. The service allows 100 repeats with the same key.

    A fleet behind one address exceeds the rate limit when its devices are installed together.
    """
    backoffs, spent_s = defaultdict[str, Backoff](Backoff), defaultdict[str, float](float)  # Each cause has its limit.

    def wait(status: int | None, retry_after_s: float | None) -> bool:
        """Pause and return True if the request should be repeated."""
        if status == HTTPStatus.TOO_MANY_REQUESTS:
            cause, limit_s = "too many enrolments come from this address", RATE_LIMIT_WAIT_S
            min_pause_s = 0.0
        elif status and is_outage(status):
            cause, limit_s = "the service is unavailable", OUTAGE_WAIT_S
            # Send few requests, because the service may count each as a repeat. Near `limit_s`, the pauses shrink
            # again, so that the last request is not sent much earlier than that.
            min_pause_s = min(spent_s[cause] / 3, (limit_s - spent_s[cause]) / 2)
        else:
            return False
        pause_s = max(backoffs[cause].pause_s(retry_after_s), min_pause_s)
        spent_s[cause] += time.monotonic() - sent_s + pause_s
        if spent_s[cause] > limit_s:
            return False
        log.warning("%s: trying again in %.1f s", cause, pause_s)
        time.sleep(pause_s)
        return True

    while True:
        sent_s = time.monotonic()
        try:
            response = http.post("/v1/enrolments", document)
            if not (response.problem and wait(response.problem.status, response.retry_after_s)):
                return response
        except ForeignResponse as error:
            if error.status == HTTPStatus.FORBIDDEN:
                advice = f"A proxy may hide the service's refusal of the code: check the code and names. {error.advice}"
                raise ForeignResponse(error.status, advice) from None
            if not wait(error.status, None):
                raise
        except (RequestLost, TunnelUnavailable) as error:
            # After a lost request, the service may have taken the name, and a new home could not get it back.
            is_brief = isinstance(error, TunnelUnavailable) or error.code == Unreachable.code
            if not (is_brief and wait(HTTPStatus.BAD_GATEWAY, None)):
                raise


def _explain_refusal(key: SigningKey, tenant: str, device: str, code: str, *, is_own_name: bool) -> CodeRefused:
    """List the possible causes, because the service does not say why it refuses a code."""
    if not ID.fullmatch(device):
        return CodeRefused("the device's name is invalid", f"Use {PATTERNS[ID.pattern]}.")
    if not code.startswith(FLEET_CODE_PREFIX):
        problem = f"the code is not for {device} of {tenant}, or is wrong, expired, already used or tried too often"
        advice = (
            "Check the tenant and the name first, then ask an operator for a new code. If that fails too, the device"
            f" may be retired, or have too many keys: ask the operator to revoke old ones. {NEW_NAME}"
        )
        if not is_own_name:
            advice += " If an earlier attempt with another code was interrupted, repeat it with that code."
        else:  # An earlier run may have been killed after its enrolment.
            advice = (
                f"This home is already enrolled as {device}. If an earlier run used this code and"
                f" `postseal device status` shows no problem, nothing more is needed. Otherwise: {advice}"
            )
        return CodeRefused(problem, advice)
    invite = f"ask an operator to run `postseal device invite {tenant} {device} --project PROJECT --add-key`"
    if is_own_name:
        return CodeRefused(
            f"this home is already enrolled as {device}, and a fleet code cannot replace its credential",
            "If the service refuses the credential, check that no proxy changes the Authorization header. Otherwise"
            f" {invite}, and use that code. If the service should not know this device yet, check"
            f" `postseal fleet-code list`. {NEW_NAME}",
        )
    bad_code = f"the fleet code is wrong, expired, revoked, used up or not for the tenant {tenant}"
    if device == _generate_name(key):
        return CodeRefused(
            f"{bad_code}, or this home has tried it too often",
            "Ask an operator for a new code. `postseal fleet-code list` shows the state of each code.",
        )
    return CodeRefused(
        f"the name {device} is taken, or {bad_code}",
        f"If an earlier attempt or installation on this machine may have taken the name, {invite}, and use that code."
        " Otherwise choose a name that no device or destination has ever had, or ask an operator to check"
        " `postseal fleet-code list`.",
    )


def _is_key_known(http: HttpClient, key: SigningKey) -> bool:
    """Whether the service has registered the key for the session's device. Raises Unreachable and NotEnrolled."""
    # Settling a lease that does not exist changes nothing, but makes the service check the request's signature.
    probe = {"items": [{"project": "none", "sequence": 1, "attempt": 1, "token": str(uuid4()), "verdict": "retry"}]}
    response = http.post(SETTLE_PATH, probe, seed=key.seed)
    if response.reason not in KEY_PROBLEMS:
        confirm_settlements(response, probe["items"])
    return response.reason != Reason.KEY_UNKNOWN


def _save(
    database: sqlite3.Connection, identity: Identity, next_sequences: dict[str, int], *, reset: bool, is_restored: bool
) -> None:
    [generation] = database.execute("SELECT coalesce(max(generation) + ?, 1) FROM device", [reset]).fetchone()
    trusted = msgspec.json.encode(identity.trusted).decode()
    row = asdict(identity) | {"one": 1, "generation": generation, "trusted": trusted}
    insert = f"REPLACE INTO device ({', '.join(row)}) VALUES ({', '.join('?' * len(row))})"  # noqa: S608 - field names
    database.execute(insert, list(row.values()))
    if left := {each for [each] in database.execute("SELECT project FROM streams WHERE open")} - next_sequences.keys():
        advice = "If the service was restored, enrol again with all projects, so that it gets their lost events."
        log.warning("this device has left the projects that the code omits: %s. %s", name_projects(left), advice)
    database.execute(BLOCK_WITHDRAWN)
    database.execute("UPDATE streams SET open = 0")
    if reset:
        database.execute("DELETE FROM received")  # Idempotency keys of commands belong to the previous device.
        database.execute(
            "UPDATE streams SET next = 1, contiguous = 0, highest = 0, overtaken_below = 0, blocked = NULL"
        )
    upsert = """
        INSERT INTO streams (project, next, overtaken_below) VALUES (?1, ?2, ?2) ON CONFLICT (project) DO UPDATE
        SET next = max(next, ?2), overtaken_below = max(overtaken_below, ?2), blocked = NULL, open = 1"""
    database.executemany(upsert, next_sequences.items())
    # The same device keeps the projects that it has left: a restored service may need their acknowledged events.
    if reset:
        database.execute("DELETE FROM streams WHERE NOT open AND pending + rejected = 0")
    elif is_restored:
        database.execute(BLOCK_LEFT)
