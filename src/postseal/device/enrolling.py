"""A device becomes itself: a one-time code and a new key bring it a credential (protocol section 8).

1. the key is on the disk before the service hears of it, and which code it was for: the same code again, because an
   answer was lost, comes with the same key
2. the service answers with a credential, and is asked where the device's streams stand and which keys sign for the
   tenant; these are believed from now on, and what they sign
3. all of that becomes this home's in one transaction. What waited in it goes out under the new name
"""

import hashlib
import logging
import sqlite3
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit
from uuid import uuid4

import msgspec
from msgspec import Struct

from postseal.device import enrolled
from postseal.device.calls import Calls
from postseal.device.enrolled import Enrolled
from postseal.device.home import Home
from postseal.device.keys import KeyPlace, SigningKey
from postseal.device.outbox import Outbox
from postseal.device.renewing import Renewing
from postseal.device.repairing import can_repair
from postseal.device.store import Store, create, retry_repaired
from postseal.device.syncing import Syncer
from postseal.device.trust import read_keys
from postseal.device.writing import readdress
from postseal.envelope import base64url, ed25519, request_signature
from postseal.envelope.enrolment import prove
from postseal.envelope.keyset import KeysetRefused
from postseal.errors import DeviceError, HomeUnusable, KeyUnusable, NotEnrolled
from postseal.outcomes import Reason
from postseal.private_files import replace_private

LOOPBACK: Final = {"localhost", "127.0.0.1", "::1"}
MAY_REPEAT: Final = (
    "cannot ask which pending events of %s have arrived. If an acknowledgement was lost, that event arrives under both"
    " names, with the same eventId."
)
REFUSED: Final = (Reason.ENROLMENT_REFUSED, Reason.REQUEST_INVALID)


class _Begun(Struct, frozen=True):
    """An enrolment whose answer has not come: its code by its hash, and the key that went with it."""

    code: str
    keyid: str


class _Given(Struct, frozen=True, rename="camel"):
    """What the service gives a new device."""

    projects: list[str]
    credential: str
    expires_at_ms: int


class _Standing(Struct, frozen=True, rename="camel"):
    next_sequence: int


class _Settled(Struct, frozen=True):
    items: list[msgspec.Raw]


@dataclass(slots=True)
class _Newcomer:
    """Calls of a device that is not in this home yet (`calls.Caller`)."""

    url: str
    credential: str | None = None
    now_ms: int | None = None

    def way(self) -> tuple[str, str | None]:
        """As it was given."""
        return self.url, self.credential

    def heard(self, now_ms: int) -> None:
        """Keep it for the home."""
        self.now_ms = now_ms

    def sign(self, path: str, body: bytes, seed: bytes | None) -> dict[str, str]:
        """Sign only if a key is given: an enrolment has a proof of its own."""
        return request_signature.sign(seed, method="POST", path=path, body=body) if seed else {}

    def has_another(self, credential: str) -> bool:  # noqa: ARG002 - there is but the one
        """No."""
        return False


@retry_repaired
def enrol(home: Home, keys: KeyPlace, *, url: str, tenant: str, device: str, code: str) -> None:
    """Make `home` that device's. Raises DeviceError; the same call again is safe.

    What waits in a home that had a device of the same tenant goes out in the new name. Where it had another tenant's
    and anything waits, nothing is done: it would cross from one to the other.
    """
    _require_safe(url)
    home.make()
    with home.alone("renewing"):
        if not can_repair(home.database):
            create(home.database)
    # Until it has its new name nobody sends in the old one: an event whose answer got lost would arrive in both.
    with closing(Store(home.database)) as store, home.alone("syncing"):
        _end_before(home, store, keys, tenant, device)
        with home.alone("renewing"):
            key = _key_for(home, keys, code)
            me, next_sequences = _ask(url, key, tenant=tenant, device=device, code=code)
            knows_key = _knows_previous_key(store, keys, me)
            with store.transaction() as database:
                is_same_tenant = enrolled.is_of_tenant(database, me, knows_key=knows_key)
                _require_nothing_waits(database, unless=is_same_tenant)
                if enrolled.become(database, me, next_sequences, is_same_tenant=is_same_tenant):
                    readdress(database, keys)
            home.begun.unlink(missing_ok=True)
            home.conditions.clear_all()


def _end_before(home: Home, store: Store, keys: KeyPlace, tenant: str, device: str) -> None:
    """Ask once more for what waits in another device's name: what the service has of it must not go there again.

    Raises Unreachable, since then nobody knows. Who is not let in any more can never ask.
    """
    try:
        before = enrolled.read(store)
    except NotEnrolled:
        return
    outbox = Outbox(store, keys)
    if (before.tenant, before.device) != (tenant, device) and any(stream.pending for stream in outbox.streams()):
        with closing(Calls(enrolled.Known(store, keys))) as calls:
            try:
                Syncer(home, store, outbox, calls, Renewing(home, store, keys, calls)).send_once()
            except NotEnrolled:
                logging.getLogger("postseal.device").warning(MAY_REPEAT, before.device)
    with store.reading() as database:
        _require_nothing_waits(database, unless=before.tenant == tenant)


def _knows_previous_key(store: Store, keys: KeyPlace, me: Enrolled) -> bool:
    """Whether the service at a new address has the key that this home used so far. Raises Unreachable.

    The question is a request signed by that key: the settlement of a lease that does not exist, which changes nothing.
    """
    try:
        before = enrolled.read(store)
        seed = keys.find(before.keyid).seed
    except (NotEnrolled, KeyUnusable):
        return False
    if before.url == me.url:
        return False
    no_lease = {"project": "none", "sequence": 1, "attempt": 1, "token": str(uuid4()), "verdict": "retry"}
    with closing(Calls(_Newcomer(me.url, me.credential))) as calls:
        answer = calls.post("/v1/deliveries/settle", {"items": [no_lease]}, seed=seed)
    if answer.reason not in (Reason.KEY_UNKNOWN, Reason.KEY_REVOKED, Reason.KEY_RETIRED):
        answer.read(_Settled)
    return answer.reason != Reason.KEY_UNKNOWN


def _require_nothing_waits(database: sqlite3.Connection, *, unless: bool) -> None:
    """Raise DeviceError where something of another tenant's does, `unless` it is the same tenant."""
    [waiting] = database.execute("SELECT count(*) FROM events WHERE state <> 'acknowledged' AND NOT fills").fetchone()
    if waiting and not unless:
        tenant, url = database.execute("SELECT tenant, url FROM device").fetchone()
        raise DeviceError(
            f"{waiting} events of tenant {tenant} wait here for {url}, and may not go to another: choose another home"
        )


def _key_for(home: Home, keys: KeyPlace, code: str) -> SigningKey:
    """A new key for a new code; for one that was tried before, the key that went with it."""
    hashed = hashlib.sha256(code.encode()).hexdigest()
    with suppress(FileNotFoundError, ValueError):  # A damaged file counts as missing.
        begun = msgspec.json.decode(home.begun.read_bytes(), type=_Begun)
        if begun.code == hashed:
            return keys.find(begun.keyid)
    key = SigningKey.of(ed25519.generate())
    keys.keep(key)
    replace_private(home.begun, msgspec.json.encode(_Begun(hashed, key.keyid)))
    return key


def _ask(url: str, key: SigningKey, *, tenant: str, device: str, code: str) -> tuple[Enrolled, dict[str, int]]:
    """Step 2: who this is from now on, and the next sequence of each of its streams."""
    proof = prove(key.seed, code=code, device=device, keyid=key.keyid, tenant=tenant)
    request = {"code": code, "publicKey": base64url.encode(key.public_key), "proof": base64url.encode(proof)}
    newcomer = _Newcomer(url)
    with closing(Calls(newcomer)) as calls:
        answer = calls.post("/v1/enrolments", request)
        if answer.reason in REFUSED:
            raise NotEnrolled(
                "the code was used before, is too old or wrong, or is not for this tenant and device:"
                " ask an operator for a new one. If that fails too, the device may be retired or have too many keys"
            )
        if answer.reason == Reason.NOT_FOUND:
            raise DeviceError(f"the service is not at {url}: its address has no path, unless an operator gave you one")
        given = answer.read(_Given)
        newcomer.credential = given.credential
        next_sequences = {
            project: calls.get(f"/v1/projects/{project}/streams/{device}").read(_Standing).next_sequence
            for project in given.projects
        }
        try:
            signing = read_keys(calls, tenant, trusted={}, version=0)
        except KeysetRefused as refused:
            problem = f"the tenant's signing keys are not believed: {refused}"
            raise HomeUnusable(problem, "Ask the service's operator.") from None
    now_ms = newcomer.now_ms
    me = Enrolled(
        url=url,
        tenant=tenant,
        device=device,
        keyid=key.keyid,
        rotating=None,
        credential=given.credential,
        credential_expires_ms=given.expires_at_ms,
        credential_renews_ms=enrolled.renews_ms(now_ms or given.expires_at_ms, given.expires_at_ms),
        trusted=signing.trusted() if signing else {},
        keyset_version=signing.version if signing else 0,
        contact_ms=now_ms,
        skew_ms=None,
    )
    return me, next_sequences


def _require_safe(url: str) -> None:
    """A credential travels on this way."""
    with suppress(ValueError):
        parts = urlsplit(url)
        is_http = parts.scheme == "http" and parts.hostname in LOOPBACK
        if parts.hostname and parts.port != 0 and (parts.scheme == "https" or is_http):
            return
    raise DeviceError("the service's address must be https://… (http:// is for this machine alone)")
