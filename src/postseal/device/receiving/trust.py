"""The verification of commands: the service's signing keys that a device trusts, and their refresh."""

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from typing import Final

import msgspec

from postseal.device.identity import Identity, read_identity
from postseal.device.network.failover import MAX_ADDRESSES
from postseal.device.network.http import NEW_CODE, HttpClient
from postseal.device.network.responses import ForeignResponse, Response, advise_on_request
from postseal.device.receiving.claims import Delivery
from postseal.device.receiving.commands import Command
from postseal.device.sending.events import ANY_KIND, decode_payload
from postseal.device.storage.conditions import Conditions
from postseal.device.storage.store import Store
from postseal.device.system import uptime_s
from postseal.errors import HomeUnusable, NotEnrolled, OutboxFull, Reason, Refused, RequestLost, Unreachable
from postseal.wire import ed25519, keyset
from postseal.wire.envelope import unwrap
from postseal.wire.payload import open_delivery

KEYSET_MAX_AGE_S: Final = 600.0  # Bounds how long a revoked signing key stays trusted.
KEYSET_RETRY_S: Final = 5.0  # The minimum time between two refreshes for the same cause.


class _PublicKeys(msgspec.Struct, frozen=True):
    keys: list[msgspec.Raw]


def fetch_keyset(
    get: Callable[[str], Response], tenant: str, trusted: Mapping[str, bytes], version: int, *, is_optional: bool
) -> keyset.Keyset | None:
    """Fetch the tenant's signing keys, if any. Raises KeysetRefused. An empty `trusted` means trust on first use.

    If the service cannot sign the set, this raises Unreachable, or returns None with `is_optional`.
    """
    if not trusted and not get("/v1/keys").read(_PublicKeys).keys:
        return None  # A tenant needs no signing key. Asking for the signed set would be audited as a refusal.
    response = get("/v1/keyset")
    if response.reason == Reason.SIGNING_UNAVAILABLE:
        if is_optional:
            return None
        # A trusted key may have been revoked. Without a trusted key, each claim would cost its command an attempt.
        advice = "Ask an operator to activate a signing key, and to copy its file to every server."
        raise Unreachable("the service cannot sign its key set", advice=advice, code=response.reason)
    response.read(keyset.SignedKeyset)
    if not trusted:
        return keyset.trust_on_first_use(response.body, tenant=tenant)
    return keyset.verify_update(response.body, tenant=tenant, trusted=trusted, version=version)


class TrustedKeys:
    """Verifies deliveries with the latest key set."""

    def __init__(self, store: Store, http: HttpClient, conditions: Conditions) -> None:
        self._store, self._http, self._conditions = store, http, conditions
        self._keyset: keyset.Keyset | None = None  # The latest key set. A full disk may have refused it.
        self._fetched_s = -math.inf
        self.are_replaced = False  # The stored keys did not sign the latest key set, so they may be revoked.
        self._device_keyid: str | None = None
        self._refreshed_for_keyid: str | None = None

    def resume(self, identity: Identity) -> None:
        """Discard the key set of an earlier enrolment."""
        if identity.keyid != self._device_keyid:  # Each enrolment has a new key.
            self._device_keyid, self._keyset, self._fetched_s = identity.keyid, None, -math.inf

    def refresh(self) -> None:
        """Fetch the key set if it is old, or sooner if the latest key set was untrusted. Raises Unreachable."""
        self._refresh(KEYSET_RETRY_S if self.are_replaced else KEYSET_MAX_AGE_S)

    def follow(self, version: int) -> None:
        """Fetch the key set if the service has announced a newer version. Raises Unreachable.

        The announcement is not signed, so it does not replace `refresh` before a claim.
        """
        self.resume(read_identity(self._store))
        if version > (identity := self._read_identity()).keyset_version:
            self._refresh(KEYSET_MAX_AGE_S if self.are_replaced else KEYSET_RETRY_S, is_optional=not identity.trusted)

    def verify(self, delivery: Delivery, *, may_refresh: bool = True) -> Command:
        """Return the command if a trusted key has signed it for this device. Raises Refused and Unreachable."""
        envelope = unwrap(bytes(delivery.envelope))
        if may_refresh and (self.are_replaced or envelope.keyid not in self._read_identity().trusted):
            # The key may be newer than the latest refresh, so its first command always causes another one.
            self._refresh(KEYSET_RETRY_S if envelope.keyid == self._refreshed_for_keyid else 0.0)
            self._refreshed_for_keyid = envelope.keyid
        own = self._read_identity()
        if self.are_replaced or (public_key := own.trusted.get(envelope.keyid)) is None:
            raise Refused(Reason.KEY_UNKNOWN, "the signing key is not trusted")
        if not ed25519.verify(public_key, envelope.signed_bytes, envelope.signature):
            raise Refused(Reason.SIGNATURE_INVALID, "the signature is not valid")
        open_delivery(envelope.payload, ANY_KIND)
        payload = decode_payload(envelope.payload)
        route = {"tenant": own.tenant, "project": delivery.project, "producer": "controlplane", "audience": own.device}
        if payload["route"] != route or payload["sequence"] != delivery.sequence:
            raise Refused(Reason.ROUTE_MISMATCH, "the signed route or sequence does not match this delivery")
        return Command(
            id=str(delivery.delivery),
            project=delivery.project,
            sequence=delivery.sequence,
            event_id=payload["eventId"],
            event_identity=envelope.identity.hex(),
            idempotency_key=payload["idempotencyKey"],
            issued_at_ms=payload["issuedAtMs"],
            kind=payload["data"].pop("kind"),
            data=payload["data"],
        )

    def is_damaged(self, delivery: Delivery) -> bool:
        """Whether the delivery fails verification with the keys that the device already has."""
        try:
            self.verify(delivery, may_refresh=False)
        except Refused:
            return True
        return False

    def _read_identity(self) -> Identity:
        """Return the stored identity with the latest signing keys."""
        stored, latest = read_identity(self._store), self._keyset
        if latest and latest.version > stored.keyset_version:
            return replace(stored, trusted=latest.trusted(), keyset_version=latest.version)
        return stored

    def _fetch(self, identity: Identity, *, is_optional: bool, attempt: int = 1) -> keyset.Keyset | None:
        """Ask the next address after another server's document, or if no trusted key has signed the set."""
        known = identity.tenant, identity.trusted, identity.keyset_version
        fetch = partial(fetch_keyset, self._http.get, *known, is_optional=is_optional)
        try:
            return fetch()
        except ForeignResponse as error:
            if error.status != HTTPStatus.OK or attempt >= min(len(self._http.connection.addresses), MAX_ADDRESSES):
                raise
            return self._fetch(identity, is_optional=is_optional, attempt=attempt + 1)
        except keyset.KeysetUntrusted:  # This server may lack the old keys' files.
            self._http.failover.on_response(Reason.SIGNING_UNAVAILABLE)
            if self._http.failover.should_repeat:
                with suppress(Unreachable, NotEnrolled):  # A broken address must not replace the diagnosis.
                    return fetch()
            raise

    def _refresh(self, max_age_s: float, *, is_optional: bool = False) -> None:
        if uptime_s() - self._fetched_s < max_age_s:
            return
        identity = self._read_identity()
        try:
            latest = self._fetch(identity, is_optional=is_optional)
        except RequestLost as error:  # The device would miss the revocation of a key.
            problem = f"commands wait until the signing keys are refreshed: {error.problem}"
            advice = advise_on_request(error, "GET /v1/keys and GET /v1/keyset")
            raise RequestLost(problem, advice=advice, code=error.code) from None
        except keyset.KeysetUntrusted:
            self.are_replaced = True
            problem = "this device trusts none of the service's current signing keys, so it receives nothing"
            advice = (
                "If servers lack the files of earlier keys, an operator can put them back, unless the keys are revoked"
                f" or removed. Otherwise: {NEW_CODE}"
            )
            self._conditions.report("signing keys", "signing_keys_replaced", problem, advice)
        except keyset.KeysetRefused as refused:
            problem = f"this device ignores the service's signing keys, and may miss a revocation: {refused}"
            advice = (
                f"If the service was restored, its operator must repeat the lost key changes. Otherwise: {NEW_CODE}"
            )
            if self.are_replaced:
                self._conditions.report("signing keys", "signing_keys_replaced", f"commands wait: {problem}", advice)
            else:
                self._conditions.report("signing keys", "keyset_refused", problem, advice)
        else:
            if latest is None:
                return
            # The device may have enrolled with another tenant during the request. It then has another key.
            update = "UPDATE device SET trusted = ?1, keyset_version = ?2 WHERE keyset_version <= ?2 AND keyid = ?3"
            with suppress(OutboxFull, HomeUnusable):  # The next refresh writes it again.
                self._store.write(
                    update, msgspec.json.encode(latest.trusted()).decode(), latest.version, identity.keyid
                )
            self._conditions.clear("signing keys")
            self._keyset, self.are_replaced = latest, False
        self._fetched_s = uptime_s()
