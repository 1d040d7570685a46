"""What a device renews by itself: its credential before it ends, and its key when it is asked to.

A new key or credential is on the disk before the service hears of it. Where the answer gets lost, the device does not
know whether the service accepted it, and sends the same one again.
"""

import time
from contextlib import suppress
from typing import Final

from msgspec import Struct

from postseal.device import enrolled
from postseal.device.advice import NEW_CODE
from postseal.device.calls import Calls
from postseal.device.enrolled import Enrolled
from postseal.device.home import Home
from postseal.device.keys import KeyPlace, SigningKey
from postseal.device.store import Store
from postseal.envelope import base64url, ed25519
from postseal.envelope.enrolment import prove
from postseal.errors import DeviceError, HomeUnusable, NotEnrolled
from postseal.outcomes import Reason

AGAIN_S: Final = 60.0
"""How long after a renewal that failed the next one is tried."""
REFUSED: Final = (
    Reason.ENROLMENT_REFUSED,
    Reason.CONFLICT,
    Reason.KEY_UNKNOWN,
    Reason.KEY_REVOKED,
    Reason.KEY_RETIRED,
)
"""Answers to a new key that will not change."""
KEY_ADVICE: Final[dict[str, str]] = {
    Reason.CONFLICT: "The device has too many keys. Ask an operator to revoke old ones.",
    Reason.KEY_UNKNOWN: f"If the service was restored, sync and try again. Otherwise: {NEW_CODE}",
}


class _Renewed(Struct, frozen=True, rename="camel"):
    expires_at_ms: int


class _Key(Struct, frozen=True):
    keyid: str


class Renewing:
    """The renewals of one device, of which one process makes one at a time."""

    def __init__(self, home: Home, store: Store, keys: KeyPlace, calls: Calls) -> None:
        self._home = home
        self._store = store
        self._keys = keys
        self._calls = calls
        self._again_s = 0.0

    def in_time(self) -> None:
        """Renew the credential if two thirds of its life are over, and end a rotation that was cut off.

        A failure is a condition of the device and stops nothing else: the device goes on with what it has. Raises
        NotEnrolled only where there is no device.
        """
        me = enrolled.read(self._store)
        for name, is_due in (("credential", me.is_to_renew), ("key", me.rotating)):
            if not is_due:
                self._home.conditions.clear(f"renewal of the {name}")
        if time.monotonic() < self._again_s or not (me.rotating or me.is_to_renew):
            return
        self._again_s = time.monotonic() + AGAIN_S
        for name, renew in (("credential", self._renew_credential), ("key", self._end_rotation)):
            try:
                with self._home.alone("renewing"):
                    renew(enrolled.read(self._store))  # another process may have done it
            except DeviceError as error:
                text = f"the device's {name} is not renewed yet, and the present one stays in use: {error.problem}"
                self._home.conditions.report(f"renewal of the {name}", error.code, text, error.advice)
            else:
                self._home.conditions.clear(f"renewal of the {name}")

    def rotate(self) -> str:
        """Sign with a new key from now on, and return its id. The service accepts the old one for some time more.

        Raises Unreachable, NotEnrolled, and HomeUnusable where the present key cannot be used.
        """
        with self._home.alone("renewing"):
            me = enrolled.read(self._store)
            signer = self._keys.find(me.keyid)  # without the present key there is nothing to begin
            key = self._pending_key(me)
            if key is None:
                key = SigningKey.of(ed25519.generate())
                self._keys.keep(key)
                enrolled.note_rotation(self._store, key.keyid)
            self._replace_by(key, signer, me)
            self._home.conditions.clear("renewal of the key")
            return key.keyid

    def introduce_key(self) -> bool:
        """Send the present key again, which the service does not know. Return whether it does now.

        The service may have been restored from a backup of before some rotations. Then it knows an earlier key.
        """
        with self._home.alone("renewing"), suppress(HomeUnusable):  # that key may be gone
            me = enrolled.read(self._store)
            key, earlier = self._keys.find(me.keyid), enrolled.earlier_keyids(self._store)
            return any(not self._refusal(key, self._keys.find(keyid), me) for keyid in earlier)
        return False

    def _renew_credential(self, me: Enrolled) -> None:
        if not me.is_to_renew:
            return
        token = enrolled.next_credential(self._store)
        document = {"credentialId": str(token.credential_id), "secretHash": base64url.encode(token.secret_hash)}
        answer = self._calls.post("/v1/device/credential", document)
        if answer.reason == Reason.CONFLICT:
            enrolled.drop_next_credential(self._store)
        enrolled.use_credential(self._store, token.reveal(), answer.read(_Renewed).expires_at_ms)

    def _end_rotation(self, me: Enrolled) -> None:
        if me.rotating is not None:
            self._replace_by(self._keys.find(me.rotating), self._keys.find(me.keyid), me)

    def _pending_key(self, me: Enrolled) -> SigningKey | None:
        """The key of a rotation that was cut off, if it can be used."""
        try:
            return None if me.rotating is None else self._keys.find(me.rotating)
        except HomeUnusable:
            return None

    def _replace_by(self, key: SigningKey, signer: SigningKey, me: Enrolled) -> None:
        """Sign with `key` once the service accepts it. Where it refuses the key, the rotation is over."""
        # The answer may have been lost long ago: then the old key is retired, and the new one is accepted already.
        refused = self._refusal(key, signer, me)
        if refused and self._refusal(key, key, me):
            enrolled.note_rotation(self._store, None)
            raise NotEnrolled(
                f"the service accepts no new key of this device ({refused})",
                KEY_ADVICE.get(refused, NEW_CODE),
                code="key_refused",
            )
        enrolled.use_key(self._store, key.keyid)

    def _refusal(self, key: SigningKey, signer: SigningKey, me: Enrolled) -> str:
        """Send `key` in a request that `signer` signs. Return why the service refuses it. Raises Unreachable."""
        proof = prove(key.seed, code=signer.keyid, device=me.device, keyid=key.keyid, tenant=me.tenant)
        document = {"publicKey": base64url.encode(key.public_key), "proof": base64url.encode(proof)}
        answer = self._calls.post("/v1/device/keys", document, seed=signer.seed)
        if answer.reason not in REFUSED:
            answer.read(_Key)
        return answer.reason
