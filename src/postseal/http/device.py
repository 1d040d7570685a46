"""Endpoints for devices: enrolment, renewals, reports, and the tenant's public signing keys."""

import math
import time
from typing import Annotated, Literal
from uuid import UUID

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import replace

from postseal.correlation import new_correlation_id
from postseal.database.pool import Connection
from postseal.errors import Reason, Refused, Unavailable
from postseal.fleet.rejected_events import check_due_commands
from postseal.http.request import Request
from postseal.http.responses import Response
from postseal.http.routing import (
    JSON,
    ApiRequest,
    Content,
    Nothing,
    Route,
    Router,
    decode_body,
    json_body,
    json_response,
)
from postseal.limits import Rate, RateLimiter
from postseal.registry import enrolment
from postseal.registry.authentication import PEER_WAIT_S, RateLimited, Role, caller_key
from postseal.registry.devices import code_hash
from postseal.registry.fields import Id, milliseconds
from postseal.registry.kinds import read_kind_names
from postseal.registry.signing_keys import Keysets, list_verifying, read_keyset
from postseal.service.compose import Service
from postseal.wire.envelope import from_base64url, to_base64url
from postseal.wire.keyset import SignedKeyset
from postseal.wire.nats import KEY_PATH, NatsKey, subject_of
from postseal.wire.payload import BUILT_IN_KINDS
from postseal.wire.proofs import recovery_code
from postseal.wire.report import FAULT_PATH, MAX_REPORT_BYTES, REPORT_PATH, DeviceReport, FaultReport, ReportReceipt

MAX_ENROLMENT_BYTES = 4096
PROJECTS_PER_PERMIT = 10  # For an enrolment.
RATE = Rate(per_s=0.1, burst=60)
"""Renewals per device and limit set. Each renewal adds a credential or a key, and an audit event."""
REPORT_RATE = Rate(per_s=1, burst=60)

PublicKey = Annotated[str, Meta(min_length=43, max_length=43, description="An Ed25519 public key in base64url.")]
Proof = Annotated[str, Meta(min_length=86, max_length=86, description="Proof of possession of the key, in base64url.")]


class Enrolment(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """A code and the device's new key. With a fleet code, `device` is the name that the device has chosen."""

    code: Annotated[str, Meta(min_length=1, max_length=200)]
    public_key: PublicKey
    proof: Proof
    device: Id | UnsetType = UNSET


class EnrolledDevice(Struct, frozen=True, rename="camel"):
    """The identity of an enrolled device. The credential is shown only once.

    `tenantCreatedAtUs` distinguishes this tenant from a tenant of the same name in another deployment.
    """

    tenant: str
    tenant_created_at_us: int
    device: str
    projects: list[str]
    keyid: str
    credential: str
    expires_at_ms: int


class NextDeviceKey(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """A device's new key. The proof is made as for an enrolment, with the id of the current key as the code."""

    public_key: PublicKey
    proof: Proof


class DeviceKeys(Struct, frozen=True, rename="camel"):
    """The new key and the key it replaces. `acceptUntilMs` ends their overlap, and is null if none remains."""

    keyid: str
    replaces: str
    accept_until_ms: int | None


class NextCredential(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """The id of a credential that the device has generated, and the SHA-256 of its secret in base64url."""

    credential_id: UUID
    secret_hash: Annotated[str, Meta(min_length=43, max_length=43)]


class CredentialRecovery(NextCredential, frozen=True):
    """A device's next credential. The proof is made as for an enrolment, with `credentialId:secretHash` as the code."""

    tenant: Id
    device: Id
    public_key: PublicKey
    proof: Proof


class RenewedCredential(Struct, frozen=True, rename="camel"):
    """The expiry of the new credential, which is valid immediately."""

    expires_at_ms: int


class RecoveredCredential(Struct, frozen=True, rename="camel"):
    """If `expired` is true, an earlier request stored this credential and it has expired since: generate another."""

    expires_at_ms: int
    expired: bool


class SigningKey(Struct, frozen=True):
    """A public key as a JWK (RFC 8037). `kid` matches the `keyid` of the envelopes that it signed."""

    kid: str
    x: str
    state: str
    kty: Literal["OKP"] = "OKP"
    crv: Literal["Ed25519"] = "Ed25519"
    alg: Literal["EdDSA"] = "EdDSA"
    use: Literal["sig"] = "sig"


class SigningKeySet(Struct, frozen=True):
    """A JWK Set (RFC 7517), oldest key first. The active key signs new envelopes."""

    keys: list[SigningKey]


class KnownKinds(Struct, frozen=True):
    """The built-in kinds and the kinds that the deployment or the tenant has added, in alphabetical order."""

    kinds: list[str]


class DeviceEndpoints:
    """Enrolment, renewal and key discovery."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._limiter = RateLimiter(RATE, time.monotonic)
        self._report_limiter = RateLimiter(REPORT_RATE, time.monotonic)
        self._keysets = Keysets(service.delivery, service.outbox.keys)

    def routes(self, router: Router) -> list[Route]:
        """Return the routes."""
        readers = (Role.DEVICE, Role.CONSUMER, Role.SENDER)
        return [
            Route(
                "POST",
                "/v1/enrolments",
                self.enrol,
                responses={200: (Content(JSON, EnrolledDevice),)},
                accepts=(Content(JSON, Enrolment),),
                reasons=(Reason.PEER_RATE_LIMITED, Reason.ENROLMENT_REFUSED),
            ),
            router.route(
                "POST",
                "/v1/device/keys",
                self.rotate_key,
                (Role.DEVICE,),
                {200: DeviceKeys},
                bodies=[json_body(NextDeviceKey)],
                reasons=(Reason.ENROLMENT_REFUSED, Reason.CONFLICT),
                is_signed=True,
            ),
            router.route(
                "POST",
                "/v1/device/credential",
                self.renew_credential,
                (Role.DEVICE,),
                {200: RenewedCredential},
                bodies=[json_body(NextCredential)],
                reasons=(Reason.ENROLMENT_REFUSED, Reason.NOT_FOUND, Reason.CONFLICT),
                is_signed=True,
            ),
            Route(
                "POST",
                "/v1/device/recovery",
                self.recover_credential,
                responses={200: (Content(JSON, RecoveredCredential),)},
                accepts=(Content(JSON, CredentialRecovery),),
                reasons=(Reason.PEER_RATE_LIMITED, Reason.ENROLMENT_REFUSED, Reason.CONFLICT),
            ),
            router.route("GET", "/v1/device/kinds", self.list_kinds, (Role.DEVICE,), {200: KnownKinds}),
            router.route(
                "POST",
                REPORT_PATH,
                self.report,
                (Role.DEVICE,),
                {200: ReportReceipt},
                bodies=[json_body(DeviceReport, MAX_REPORT_BYTES)],
                is_signed=True,
            ),
            router.route(
                "POST", FAULT_PATH, self.report_fault, (Role.DEVICE,), {200: Nothing}, bodies=[json_body(FaultReport)]
            ),
            router.route("GET", "/v1/keys", self.list_signing_keys, readers, {200: SigningKeySet}),
            router.route(
                "GET",
                "/v1/keyset",
                self.get_keyset,
                readers,
                {200: SignedKeyset},
                reasons=(Reason.SIGNING_UNAVAILABLE,),
            ),
            router.route("GET", KEY_PATH, self.get_nats_key, (Role.DEVICE,), {200: NatsKey}),
        ]

    async def get_nats_key(self, request: ApiRequest[Nothing, Nothing]) -> NatsKey:
        """Get the encryption key and the subject for the batches that a device sends through NATS."""
        key, subject = self._service.nats_key, subject_of(request.caller.tenant)
        return NatsKey(to_base64url(key.public), subject, key.instance) if key else NatsKey(None, subject)

    async def enrol(self, request: Request) -> Response:
        """Enrol a device with a one-time code or a fleet code."""
        authenticator, settings = self._service.authenticator, self._service.settings
        body = await self._read_anonymous(request, Enrolment)
        public_key, proof = decode_base64url(body.public_key, "publicKey"), decode_base64url(body.proof, "proof")
        digest, name = code_hash(body.code), body.device or None
        tenant = await enrolment.find_tenant(self._service.admin, body.code, public_key, proof, name)
        # Every attempt takes one of the peer's permits first. Each code has its own permits once its proof is valid.
        charged = await authenticator.charge(request.peer, proven=digest.hex() if digest and tenant else "")

        def charge_projects(projects: list[str]) -> None:
            """Charge before the rows are written, so that concurrent enrolments see the debt. A rollback also pays."""
            if permits := len(projects) // PROJECTS_PER_PERMIT:
                # Waiting requests have already taken permits, so allow a debt that PEER_WAIT_S can repay.
                if not (quota := authenticator.limiter.take(charged, 0, within_s=PEER_WAIT_S)).granted:
                    raise RateLimited(Reason.PEER_RATE_LIMITED, quota, new_correlation_id())
                authenticator.limiter.take(charged, permits, within_s=math.inf)

        try:
            enrolled = await enrolment.enrol(
                self._service.admin,
                tenant=tenant,
                code=body.code,
                public_key=public_key,
                proof=proof,
                credential_lifetime_s=settings.credential_lifetime_s,
                overlap_s=settings.rotation_overlap_s,
                max_pending=settings.max_pending,
                name=name,
                on_register=charge_projects,
            )
        except Unavailable, RateLimited:
            authenticator.refund(charged)
            raise
        device = EnrolledDevice(
            tenant=enrolled.tenant,
            tenant_created_at_us=enrolled.tenant_created_at_us,
            device=enrolled.device,
            projects=enrolled.projects,
            keyid=enrolled.keyid,
            credential=enrolled.credential,
            expires_at_ms=milliseconds(enrolled.expires_at),
        )
        return json_response(device)

    async def rotate_key(self, request: ApiRequest[Nothing, NextDeviceKey]) -> DeviceKeys:
        """Rotate the device's key. The request is idempotent."""
        _take_permit(self._limiter, caller_key(request.caller))
        added = await enrolment.add_key(
            self._service.admin,
            request.caller,
            signer=request.signer,
            public_key=decode_base64url(request.body.public_key, "publicKey"),
            proof=decode_base64url(request.body.proof, "proof"),
            overlap_s=self._service.settings.rotation_overlap_s,
        )
        until = added.accept_until
        return DeviceKeys(added.keyid, added.replaces, None if until is None else milliseconds(until))

    async def renew_credential(self, request: ApiRequest[Nothing, NextCredential]) -> RenewedCredential:
        """Register the device's next credential. The current one stays valid. The request is idempotent."""
        _take_permit(self._limiter, caller_key(request.caller))
        expires_at = await enrolment.renew_credential(
            self._service.admin,
            request.caller,
            new_id=request.body.credential_id,
            secret_hash=decode_base64url(request.body.secret_hash, "secretHash"),
            lifetime_s=self._service.settings.credential_lifetime_s,
        )
        return RenewedCredential(milliseconds(expires_at))

    async def recover_credential(self, request: Request) -> Response:
        """Register a device's next credential after an expiry or a database restore. The request is idempotent."""
        body = await self._read_anonymous(request, CredentialRecovery)
        public_key, proof = decode_base64url(body.public_key, "publicKey"), decode_base64url(body.proof, "proof")
        secret_hash = decode_base64url(body.secret_hash, "secretHash")
        code = recovery_code(body.credential_id, secret_hash)
        keyid = await enrolment.find_proven_key(
            self._service.admin, tenant=body.tenant, device=body.device, public_key=public_key, proof=proof, code=code
        )
        await self._service.authenticator.charge(request.peer, proven=f"{body.tenant}/{keyid}" if keyid else "")
        expires_at, is_expired = await enrolment.recover_credential(
            self._service.admin,
            tenant=body.tenant,
            device=body.device,
            keyid=keyid,
            new_id=body.credential_id,
            secret_hash=secret_hash,
            lifetime_s=self._service.settings.credential_lifetime_s,
        )
        return json_response(RecoveredCredential(milliseconds(expires_at), is_expired))

    async def list_kinds(self, request: ApiRequest[Nothing, Nothing]) -> KnownKinds:
        """List the known kinds, so that a device can tell when to resend an event after `kind_unknown`."""
        database, tenant = self._service.reads, request.caller.tenant
        own = await database.transact(lambda connection: read_kind_names(connection, tenant), tenant=tenant)
        return KnownKinds(sorted({*BUILT_IN_KINDS, *self._service.kinds, *own}))

    async def report(self, request: ApiRequest[Nothing, DeviceReport]) -> ReportReceipt:
        """Report the device's outbox, disk and version, for operators to see."""
        service, caller = self._service, request.caller
        _take_permit(self._report_limiter, caller_key(caller))
        service.inbox.require_writable()
        await service.presence.store_report(caller, request.body)

        async def read_receipt(connection: Connection) -> ReportReceipt:
            receipt = await check_due_commands(caller, connection)
            return replace(receipt, keyset_version=(await read_keyset(connection, caller.tenant)).version)

        return await service.delivery.transact(read_receipt, tenant=caller.tenant)

    async def report_fault(self, request: ApiRequest[Nothing, FaultReport]) -> Nothing:
        """Mark the device as blocked until its next report. A device without a usable key can make this request."""
        # A stolen credential is enough for this request, so it must not take the permits of signed reports.
        _take_permit(self._report_limiter, f"faults of {caller_key(request.caller)}")
        self._service.inbox.require_writable()
        await self._service.presence.store_fault(request.caller, request.body.code)
        return Nothing()

    async def list_signing_keys(self, request: ApiRequest[Nothing, Nothing]) -> SigningKeySet:
        """List the public keys that verify the tenant's deliveries, without revoked keys. The list is not signed."""
        return await read_public_keys(self._service, request.caller.tenant)

    async def get_keyset(self, request: ApiRequest[Nothing, Nothing]) -> SignedKeyset:
        """Get the signed key set, with which a client that trusts one key can follow rotations and revocations."""
        return await self._keysets.of(request.caller.tenant)

    async def _read_anonymous[B](self, request: Request, schema: type[B]) -> B:
        self._service.outbox.gate.require_reserve()
        try:
            return decode_body(await request.read_body(JSON, MAX_ENROLMENT_BYTES), schema)
        except Refused:
            await self._service.authenticator.charge(request.peer)
            raise


def _take_permit(limiter: RateLimiter, key: str) -> None:
    if not (quota := limiter.take(key)).granted:
        raise RateLimited(Reason.SYNC_RATE_LIMITED, quota, new_correlation_id())


def decode_base64url(text: str, name: str) -> bytes:
    """Decode the member `name` of a request body. Raises Refused."""
    try:
        return from_base64url(text)
    except ValueError:
        raise Refused(Reason.REQUEST_INVALID, f"{name} must be in base64url without padding") from None


async def read_public_keys(service: Service, tenant: str) -> SigningKeySet:
    """Return the keys that verify a tenant's deliveries. Raises Unavailable."""
    keys = await service.delivery.transact(lambda connection: list_verifying(connection, tenant), tenant=tenant)
    return SigningKeySet([SigningKey(key.keyid, to_base64url(key.public_key), key.state) for key in keys])
