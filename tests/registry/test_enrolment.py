"""Enrolment: protocol section 8."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any
from uuid import UUID

import pytest
from acts import counts, scalar, trail

from fleet import as_owner, local_operator
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.errors import Reason, Refused
from postseal.registry import keys
from postseal.registry.authentication import Role, TokenVerifier, VerifiedIdentity
from postseal.registry.credentials import (
    CredentialName,
    revoke_credential,
)
from postseal.registry.devices import (
    DeviceName,
    NewInvitation,
    invite_device,
    retire_device,
    withdraw_invitations,
)
from postseal.registry.enrolment import Enrolled, enrol
from postseal.registry.keys import KeyName
from postseal.registry.operation import Operator
from postseal.registry.tenants import NewProject, NewTenant, create_project, create_tenant
from postseal.rules.keys import MAX_KEYS
from postseal.settings import Settings
from postseal.wire import ed25519
from postseal.wire.identity import sign_proof

pytestmark = pytest.mark.anyio

MAX_PENDING = 1000
LIFETIME_S = 3600
SMALL_ORDER = bytes.fromhex("0100000000000000000000000000000000000000000000000000000000000000")


@dataclass
class Applicant:
    """An enrolling device, with its key and default request values."""

    database: Database
    seed: bytes
    tenant: str = "acme"
    device: str = "d1"

    @property
    def public_key(self) -> bytes:
        """The public key to enrol."""
        return ed25519.public_key(self.seed)

    @property
    def keyid(self) -> str:
        """The key's id."""
        return ed25519.thumbprint(self.public_key)

    def proof(self, code: str) -> bytes:
        """Sign the code and the device's identifiers."""
        return sign_proof(self.seed, code=code, device=self.device, keyid=self.keyid, tenant=self.tenant)

    async def send(self, code: str, **changes: Any) -> Enrolled:
        """Enrol, with `changes` as overrides."""
        request = {"public_key": self.public_key, **changes}
        if "proof" not in request:
            request["proof"] = self.proof(code)
        return await enrol(
            self.database, code=code, credential_lifetime_s=LIFETIME_S, max_pending=MAX_PENDING, **request
        )


@pytest.fixture
async def applicant(database: Database) -> Applicant:
    """An unenrolled device of a tenant with two projects."""
    await create_tenant(local_operator(database, None), NewTenant("acme"))
    await create_project(local_operator(database), NewProject("apollo"))
    await create_project(local_operator(database), NewProject("gemini"))
    return Applicant(database, ed25519.generate())


async def invited(applicant: Applicant, *projects: str, device: str = "d1", **options: Any) -> str:
    """A code for the applicant."""
    invitation = await invite_device(
        local_operator(applicant.database), NewInvitation(device, list(projects or ["apollo"]), **options)
    )
    return invitation.code


async def identity_of(access: Access, credential: str) -> VerifiedIdentity | None:
    """Return the identity of a credential."""
    async with Database(access.of(Part.INGEST), prepare=True, size=1) as ingest:
        return await TokenVerifier(ingest).verify(credential)


async def test_enrolment_creates_device_key_streams_and_credential(applicant: Applicant, access: Access) -> None:
    code = await invited(applicant, "gemini", "apollo", account="ops")
    enrolled = await applicant.send(code)

    assert (enrolled.tenant, enrolled.device) == ("acme", "d1")
    assert enrolled.projects == ["apollo", "gemini"]
    assert enrolled.keyid == applicant.keyid
    identity = await identity_of(access, enrolled.credential)
    assert identity is not None
    assert (identity.account, identity.device, identity.role) == ("ops", "d1", Role.DEVICE)
    assert identity.projects == {"apollo", "gemini"}
    with as_owner(access) as owner:
        assert scalar(owner, "SELECT count(*) FROM streams WHERE producer = 'd1' AND NOT retired") == 2
        assert scalar(owner, "SELECT state FROM keys WHERE keyid = %s", [applicant.keyid]) == "active"
    account, action, detail = trail(access, "acme")[-1]
    assert (account, action) == ("ops", "device.enrol")
    assert detail["keyid"] == applicant.keyid
    with as_owner(access) as owner:
        everything = scalar(owner, "SELECT string_agg(audit_events::text, ' ') FROM audit_events")
    for secret in (code, enrolled.credential, enrolled.credential.rpartition("_")[2]):
        assert secret not in everything
        assert secret not in repr(enrolled)


async def test_retry_adds_a_credential_but_no_second_device(applicant: Applicant, access: Access) -> None:
    code = await invited(applicant)
    first = await applicant.send(code)
    again = await applicant.send(code)

    assert (again.device, again.keyid, again.projects) == (first.device, first.keyid, first.projects)
    for enrolled in (first, again):
        assert await identity_of(access, enrolled.credential) is not None
    assert (counts(access)["devices"], counts(access)["keys"], counts(access)["streams"]) == (1, 1, 1)
    assert [action for _, action, _ in trail(access, "acme")][-2:] == ["device.enrol", "device.enrol"]


@pytest.mark.parametrize("same_key", [True, False])
async def test_concurrent_enrolments_with_one_code_create_one_device(
    applicant: Applicant, access: Access, same_key: bool
) -> None:
    """Every request with the winning key gets a credential."""
    code = await invited(applicant)
    racers = [Applicant(applicant.database, applicant.seed if same_key else ed25519.generate()) for _ in range(8)]
    answers = await asyncio.gather(*(racer.send(code) for racer in racers), return_exceptions=True)

    won = [answer for answer in answers if isinstance(answer, Enrolled)]
    lost = [answer for answer in answers if isinstance(answer, Refused)]
    assert (len(won), len(lost)) == ((8, 0) if same_key else (1, 7))
    with as_owner(access) as owner:
        assert scalar(owner, "SELECT count(*) FROM credentials WHERE revoked_at IS NULL") == len(won)
        assert scalar(owner, "SELECT string_agg(keyid, ',') FROM keys") == won[0].keyid


async def test_adds_key_code_adds_a_key_and_projects(applicant: Applicant, access: Access) -> None:
    """The new credential covers only the code's projects."""
    await applicant.send(await invited(applicant, account="ops"))
    code = await invited(applicant, "gemini", adds_key=True)
    further = Applicant(applicant.database, ed25519.generate())
    enrolled = await further.send(code)

    assert enrolled.projects == ["gemini"]
    identity = await identity_of(access, enrolled.credential)
    assert identity is not None
    assert identity.account == "ops"
    assert identity.projects == {"gemini"}
    assert (counts(access)["devices"], counts(access)["keys"], counts(access)["streams"]) == (1, 2, 2)


async def test_adds_key_code_with_the_current_key_only_adds_the_project(applicant: Applicant, access: Access) -> None:
    await applicant.send(await invited(applicant))
    enrolled = await applicant.send(await invited(applicant, "gemini", adds_key=True))

    assert enrolled.projects == ["gemini"]
    assert counts(access)["keys"] == 1


Wrong = Callable[[Applicant, Access], Awaitable[object]]


async def unknown_code(applicant: Applicant, access: Access) -> object:
    return await applicant.send("pse_" + "A" * 43)


async def no_code(applicant: Applicant, access: Access) -> object:
    """A malformed code."""
    return await applicant.send("\ud800", proof=bytes(64))


async def expired_code(applicant: Applicant, access: Access) -> object:
    code = await invited(applicant)
    with as_owner(access) as owner:
        owner.execute("UPDATE invitations SET expires_at = clock_timestamp()")
    return await applicant.send(code)


async def expired_code_that_was_used(applicant: Applicant, access: Access) -> object:
    code = await invited(applicant)
    await applicant.send(code)
    with as_owner(access) as owner:
        owner.execute("UPDATE invitations SET expires_at = clock_timestamp()")
    return await applicant.send(code)


async def spent_code(applicant: Applicant, access: Access) -> object:
    """A code that another key has used."""
    code = await invited(applicant)
    await applicant.send(code)
    return await Applicant(applicant.database, ed25519.generate()).send(code)


async def spent_code_with_the_other_key(applicant: Applicant, access: Access) -> object:
    """A code that another key of the same device has used."""
    code = await invited(applicant)
    await applicant.send(code)
    further = Applicant(applicant.database, ed25519.generate())
    await further.send(await invited(applicant, adds_key=True))
    return await further.send(code)


async def proof_of_another_key(applicant: Applicant, access: Access) -> object:
    """A signature by a key other than the submitted key."""
    code = await invited(applicant)
    return await applicant.send(code, proof=Applicant(applicant.database, ed25519.generate()).proof(code))


async def proof_for_another_device(applicant: Applicant, access: Access) -> object:
    """A signature that names another device."""
    applicant.device = "d2"
    return await applicant.send(await invited(applicant, device="d1"))


async def short_proof(applicant: Applicant, access: Access) -> object:
    """A proof that is too short to be a signature."""
    return await applicant.send(await invited(applicant), proof=b"")


async def key_of_small_order(applicant: Applicant, access: Access) -> object:
    """A key under which anything verifies."""
    return await applicant.send(await invited(applicant), public_key=SMALL_ORDER)


async def short_key(applicant: Applicant, access: Access) -> object:
    """A public key that is too short."""
    return await applicant.send(await invited(applicant), public_key=b"")


async def key_of_another_device(applicant: Applicant, access: Access) -> object:
    """A key that the tenant knows as another device's."""
    await applicant.send(await invited(applicant))
    applicant.device = "d2"
    return await applicant.send(await invited(applicant, device="d2"))


async def device_that_exists(applicant: Applicant, access: Access) -> object:
    """A second invitation of a device that has enrolled."""
    first, second = await invited(applicant), await invited(applicant)
    await Applicant(applicant.database, ed25519.generate()).send(first)
    return await applicant.send(second)


async def retired_device(applicant: Applicant, access: Access) -> object:
    """A further key for a device that was retired meanwhile."""
    await applicant.send(await invited(applicant))
    code = await invited(applicant, adds_key=True)
    await retire_device(local_operator(applicant.database), DeviceName("d1"))
    return await Applicant(applicant.database, ed25519.generate()).send(code)


async def retired_device_again(applicant: Applicant, access: Access) -> object:
    """A retry after the device was retired."""
    code = await invited(applicant)
    await applicant.send(code)
    await retire_device(local_operator(applicant.database), DeviceName("d1"))
    return await applicant.send(code)


async def revoked_key_of_the_device(applicant: Applicant, access: Access) -> object:
    """A further project for a key that was revoked."""
    await applicant.send(await invited(applicant))
    await keys.revoke_key(local_operator(applicant.database), KeyName(applicant.keyid))
    return await applicant.send(await invited(applicant, "gemini", adds_key=True))


async def one_key_too_many(applicant: Applicant, access: Access) -> object:
    """Another key for a device at its key limit."""
    await applicant.send(await invited(applicant))
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO keys (tenant, keyid, device, public_key)"
            " SELECT 'acme', lpad(n::text, 43, 'k'), 'd1', sha256(n::text::bytea) FROM generate_series(2, %s) AS n",
            [MAX_KEYS],
        )
    await applicant.send(await invited(applicant, "gemini", adds_key=True))  # adds no key
    return await Applicant(applicant.database, ed25519.generate()).send(await invited(applicant, adds_key=True))


async def revoked_key_again(applicant: Applicant, access: Access) -> object:
    """A retry after the key was revoked."""
    code = await invited(applicant)
    await applicant.send(code)
    await keys.revoke_key(local_operator(applicant.database), KeyName(applicant.keyid))
    return await applicant.send(code)


async def revoked_credential_again(applicant: Applicant, access: Access) -> object:
    """A retry after the credential was revoked."""
    code = await invited(applicant)
    enrolled = await applicant.send(code)
    credential_id = str(UUID(enrolled.credential.split("_")[1]))
    await revoke_credential(local_operator(applicant.database), CredentialName(credential_id))
    return await applicant.send(code)


@pytest.mark.parametrize(
    "wrong",
    [
        unknown_code,
        no_code,
        expired_code,
        expired_code_that_was_used,
        spent_code,
        spent_code_with_the_other_key,
        proof_of_another_key,
        proof_for_another_device,
        short_proof,
        key_of_small_order,
        short_key,
        key_of_another_device,
        device_that_exists,
        retired_device,
        retired_device_again,
        revoked_key_of_the_device,
        one_key_too_many,
        revoked_key_again,
        revoked_credential_again,
    ],
    ids=lambda wrong: wrong.__name__,
)
async def test_all_failures_get_the_same_refusal_and_write_nothing(
    applicant: Applicant, access: Access, wrong: Wrong, monkeypatch: pytest.MonkeyPatch
) -> None:
    before: list[dict[str, int]] = []
    send = Applicant.send

    async def counting(self: Applicant, code: str, **changes: Any) -> Enrolled:
        before.append(counts(access))
        return await send(self, code, **changes)

    monkeypatch.setattr(Applicant, "send", counting)
    with pytest.raises(Refused) as refused:
        await wrong(applicant, access)
    assert refused.value.reason is Reason.ENROLMENT_REFUSED
    assert refused.value.detail == "the code, the key or the proof is not accepted; ask for a new code"
    assert refused.value.__cause__ is None
    assert counts(access) == before[-1]


async def test_code_adds_no_key_after_the_device_gains_a_project(applicant: Applicant, access: Access) -> None:
    """The code's creator did not authorise access to the new project."""
    await applicant.send(await invited(applicant))
    kept = await invited(applicant, adds_key=True)
    await applicant.send(await invited(applicant, "gemini", adds_key=True))
    further = Applicant(applicant.database, ed25519.generate())
    with pytest.raises(Refused) as refused:
        await further.send(kept)
    assert refused.value.reason is Reason.ENROLMENT_REFUSED
    assert counts(access)["keys"] == 1
    assert (await further.send(await invited(applicant, adds_key=True))).projects == ["apollo"]


async def test_a_withdrawn_code_is_refused(applicant: Applicant) -> None:
    """A caller cannot withdraw a code that covers a project outside the caller's access."""
    code, other = await invited(applicant, "apollo"), await invited(applicant, "apollo", "gemini")
    operator = Operator(applicant.database, Settings(), "ops", "acme", ["apollo"])
    await withdraw_invitations(operator, DeviceName("d1"))
    with pytest.raises(Refused):
        await applicant.send(code)
    assert (await applicant.send(other)).device == "d1"
