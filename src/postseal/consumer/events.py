"""The items of a feed, and the verification of an event's signature."""

from functools import lru_cache
from typing import Any, Final

import msgspec
from msgspec import Struct, structs

from postseal.consumer.transport import Transport
from postseal.errors import Reason, Refused
from postseal.wire import ed25519
from postseal.wire.envelope import decode_json, from_base64url, unwrap
from postseal.wire.payload import CustomPayload, Route

CACHED_KEYS: Final = 100_000


class Cursor(Struct, frozen=True, rename="camel", tag=str.lower):
    """A position in a feed. `check` is opaque, and lets the service detect that a restore has undone the position."""

    position: int
    check: str


class Event(Cursor, frozen=True):
    """An event from a device. `issued_at_ms` is by the device's clock, and `accepted_at_ms` by the service's.

    Only a feed with `verify=True` sets `envelope`, the signed original, and `keyid`, the thumbprint of the signing key.
    """

    device: str
    sequence: int
    kind: str
    data: dict[str, Any]
    event_id: str
    event_identity: str
    issued_at_ms: int
    accepted_at_ms: int
    envelope: dict[str, Any] | None = None
    keyid: str | None = None


class Expired(Cursor, frozen=True):
    """An event whose payload is past the retention period."""

    device: str
    sequence: int
    event_id: str


class Closed(Cursor, frozen=True):
    """The sequences from `sequence` to `last_sequence`, which never arrived and which an operator gave up."""

    device: str
    sequence: int
    last_sequence: int


class Trimmed(Cursor, frozen=True):
    """All positions up to this one, which were removed after their payloads had expired."""


Missing = Expired | Closed | Trimmed


class _Key(Struct, rename="camel"):
    public_key: str


class _Keys(Struct):
    items: list[_Key]


class Verifier:
    """Verifies events with the keys that the service lists for their devices, including retired and revoked keys."""

    def __init__(self, transport: Transport, project: str) -> None:
        self._transport = transport
        self._project = project
        self._find_key = lru_cache(CACHED_KEYS)(self._fetch_key)

    def verify(self, event: Event) -> Event:
        """Return the event with its signed data. Raises Refused (`signature_invalid`) and the transport's errors."""
        invalid = Refused(
            Reason.SIGNATURE_INVALID,
            f"The event at position {event.position} is not what its device signed. Run `postseal verify`.",
        )
        try:
            envelope = unwrap(msgspec.json.encode(event.envelope))
            payload = decode_json(envelope.payload, CustomPayload)
        except Refused, ValueError, RecursionError:
            raise invalid from None
        try:
            public_key = self._find_key(event.device, envelope.keyid)
        except KeyError, ValueError:
            raise invalid from None
        signed = structs.replace(
            event,
            sequence=payload.sequence,
            kind=payload.data.get("kind"),
            data=payload.data,
            event_id=str(payload.event_id),
            event_identity=envelope.identity.hex(),
            issued_at_ms=payload.issued_at_ms,
        )
        if (
            signed != event
            or payload.route != Route(payload.route.tenant, self._project, event.device)
            or not ed25519.verify(public_key, envelope.signed_bytes, envelope.signature)
        ):
            raise invalid
        return structs.replace(signed, keyid=envelope.keyid)

    def _fetch_key(self, device: str, keyid: str) -> bytes:
        listed = self._transport.call("GET", f"/producers/{device}/keys", _Keys).items
        keys = [from_base64url(each.public_key) for each in listed]
        return {ed25519.thumbprint(key): key for key in keys}[keyid]
