"""Enrolment: protocol section 8."""

import asyncio
from dataclasses import dataclass, field, replace
from typing import Any, LiteralString

import pytest
from effects import counts, execute, scalar, trail

from fleet import as_owner, issue, local_operator
from fleet import enrol as enrol_directly
from postseal.database.access import Access
from postseal.database.pool import UNKNOWN_TENANT, Database, Part
from postseal.errors import AdminError, Reason, Refused
from postseal.registry.authentication import Caller, Role, TokenVerifier
from postseal.registry.credentials import (
    CredentialFilter,
    CredentialName,
    CredentialQuery,
    NewCredential,
    create_credential,
    list_credentials,
    revoke_credential,
    revoke_credentials,
)
from postseal.registry.devices import (
    DeviceName,
    InvitationQuery,
    NewInvitation,
    invite_device,
    list_invitations,
    withdraw_invitations,
)
from postseal.registry.enrolment import INSERT_STREAMS, Enrolled, add_key, enrol, find_tenant, recover_credential
from postseal.registry.fleet_codes import NewFleetCode, create_fleet_code
from postseal.registry.keys import KeysQuery, list_keys
from postseal.registry.operation import Operator
from postseal.registry.tenants import NewProject, NewTenant, create_project, create_tenant
from postseal.rules.keys import MAX_KEYS
from postseal.settings import Settings
from postseal.wire import ed25519
from postseal.wire.proofs import generate_credential, sign_proof
from until import until_async, waits_for_lock

pytestmark = pytest.mark.anyio

MAX_PENDING = 1000
LIFETIME_S = 3600
SMALL_ORDER = bytes.fromhex("0100000000000000000000000000000000000000000000000000000000000000")


@dataclass
class Applicant:
    """An enrolling device, with its key and default request values."""

    operator: Operator
    access: Access
    device: str = "d1"
    seed: bytes = field(default_factory=ed25519.generate)

    def with_new_key(self) -> Applicant:
        """Return the same device with another key."""
        return Applicant(self.operator, self.access, self.device)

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
        return sign_proof(self.seed, code=code, device=self.device, keyid=self.keyid, tenant="acme")

    async def send(self, code: str, **changes: Any) -> Enrolled:
        """Enrol, with `changes` as overrides."""
        request: dict[str, Any] = {"public_key": self.public_key, **changes}
        if "proof" not in request:
            request["proof"] = self.proof(code)
        database, name = self.operator.database, request.get("name")
        request["tenant"] = await find_tenant(database, code, request["public_key"], request["proof"], name)
        return await enrol(
            database, code=code, credential_lifetime_s=LIFETIME_S, overlap_s=60, max_pending=MAX_PENDING, **request
        )

    async def assert_refused(self, code: str, **changes: Any) -> None:
        """Every cause gets the same refusal and writes nothing."""
        before = counts(self.access)
        with pytest.raises(Refused) as refused:
            await self.send(code, **changes)
        assert refused.value.reason is Reason.ENROLMENT_REFUSED
        assert refused.value.detail == "the code, the key or the proof is not accepted; ask for a new code"
        assert refused.value.__cause__ is None
        assert counts(self.access) == before


@pytest.fixture
async def applicant(operator: Operator, access: Access) -> Applicant:
    """An unenrolled device of a tenant with two projects."""
    await create_tenant(local_operator(operator.database, None), NewTenant("acme"))
    await create_project(operator, NewProject("apollo"))
    await create_project(operator, NewProject("gemini"))
    return Applicant(operator, access)


async def invited(applicant: Applicant, *projects: str, **options: Any) -> str:
    """Return a code for the applicant."""
    invitation = NewInvitation(applicant.device, list(projects or ["apollo"]), **options)
    return (await invite_device(applicant.operator, invitation)).code


async def identity_of(access: Access, credential: str) -> Caller | None:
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
    for secret in (code, enrolled.credential, enrolled.credential.split("_", 2)[2]):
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
    racers = [applicant if same_key else applicant.with_new_key() for _ in range(8)]
    answers = await asyncio.gather(*(racer.send(code) for racer in racers), return_exceptions=True)

    won = [answer for answer in answers if isinstance(answer, Enrolled)]
    lost = [answer for answer in answers if isinstance(answer, Refused)]
    assert (len(won), len(lost)) == ((8, 0) if same_key else (1, 7))
    with as_owner(access) as owner:
        assert scalar(owner, "SELECT count(*) FROM credentials WHERE revoked_at IS NULL") == len(won)
        assert scalar(owner, "SELECT string_agg(keyid, ',') FROM keys") == won[0].keyid


async def test_a_fleet_code_takes_no_name_that_a_push_destination_gets_meanwhile(
    applicant: Applicant, access: Access
) -> None:
    """Both requests succeeded, and the device had no destination for its commands."""
    created = await create_fleet_code(applicant.operator, NewFleetCode("kiosks", ["apollo", "gemini"], 1, None, 600))
    with as_owner(access) as owner, owner.transaction():
        owner.execute(
            "INSERT INTO destinations (tenant, project, destination, mode, url, max_pending)"
            " VALUES ('acme', 'gemini', 'd1', 'push', 'https://example.net/', 1)"
        )
        enrolling = asyncio.create_task(applicant.assert_refused(created.code, name="d1"))
        await until_async(lambda: enrolling.done() or waits_for_lock(access))
    await enrolling
    assert execute(access, "SELECT enrolled FROM fleet_codes") == [(0,)]


async def test_adds_key_code_adds_a_key_and_projects(applicant: Applicant, access: Access) -> None:
    """The new credential covers only the code's projects."""
    await applicant.send(await invited(applicant, account="ops"))
    code = await invited(applicant, "gemini", adds_key=True)
    further = applicant.with_new_key()
    enrolled = await further.send(code)

    assert enrolled.projects == ["gemini"]
    identity = await identity_of(access, enrolled.credential)
    assert identity is not None
    assert identity.account == "ops"
    assert identity.projects == {"gemini"}
    assert (counts(access)["devices"], counts(access)["keys"], counts(access)["streams"]) == (1, 2, 2)


async def test_retries_are_limited_for_each_code(applicant: Applicant, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postseal.registry.enrolment.MAX_REPEATS", 1)
    for adds_key in (False, True):
        code = await invited(applicant, adds_key=adds_key)
        assert len({(await applicant.send(code)).credential for _ in range(2)}) == 2
        await applicant.assert_refused(code)


async def test_bulk_revocation_takes_one_step_for_a_chain_and_skips_replaced_chains(
    applicant: Applicant, access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postseal.registry.credentials.ROWS_PER_STEP", 2)
    for adds_key in (False, True):
        execute(access, "UPDATE credentials SET expires_at = now()")
        code = await invited(applicant, adds_key=adds_key)
        newest = [await applicant.send(code) for _ in range(3)][-1]
    assert [(await revoke_credentials(applicant.operator, CredentialFilter())).revoked for _ in range(2)] == [1, 0]
    assert await identity_of(access, newest.credential) is None


async def test_a_device_keeps_only_its_newest_expired_credentials(
    applicant: Applicant, access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Revoked credentials stay, as do those of other devices, and the newest can still be recovered."""
    monkeypatch.setattr("postseal.registry.credentials.MAX_EXPIRED", 2)
    neighbour = Applicant(applicant.operator, access, "d2")
    await neighbour.send(await invited(neighbour))
    await applicant.send(await invited(applicant))
    tokens = [generate_credential() for _ in range(5)]
    for token in tokens:
        execute(access, "UPDATE credentials SET expires_at = now() WHERE expires_at > now()")
        new = {"new_id": token.credential_id, "secret_hash": token.secret_hash, "lifetime_s": LIFETIME_S}
        await recover_credential(applicant.operator.database, tenant="acme", device="d1", keyid=applicant.keyid, **new)
        if token is tokens[0]:
            execute(access, "UPDATE credentials SET revoked_at = created_at WHERE device = 'd1' AND expires_at < now()")
    with as_owner(access) as owner:
        kept = scalar(owner, "SELECT array_agg(credential_id ORDER BY created_at) FROM credentials")
    assert kept[2:] == [token.credential_id for token in tokens[2:]]
    with pytest.raises(AdminError, match="first page"):  # An empty page would look like the end of the list.
        await list_credentials(applicant.operator, CredentialQuery(after=str(tokens[1].credential_id)))

    # A replay can store a deleted id again, but only when the device could recover a credential itself.
    new = {"new_id": tokens[0].credential_id, "secret_hash": tokens[0].secret_hash, "lifetime_s": LIFETIME_S}
    with pytest.raises(Refused):
        await recover_credential(applicant.operator.database, tenant="acme", device="d1", keyid=applicant.keyid, **new)
    execute(access, "UPDATE credentials SET expires_at = now() WHERE expires_at > now()")
    await recover_credential(applicant.operator.database, tenant="acme", device="d1", keyid=applicant.keyid, **new)


@pytest.mark.parametrize("condition", ["device = 'd2'", "tenant = 'globex'", "revoked_at IS NOT NULL"])
async def test_a_recovery_repeats_only_an_unrevoked_credential_of_its_own_device(
    applicant: Applicant, access: Access, condition: str
) -> None:
    await applicant.send(await invited(applicant))
    execute(access, "UPDATE credentials SET revoked_at = now()")
    enrol_directly(access, "d2")
    enrol_directly(access, "d1", tenant="globex")
    with as_owner(access) as owner:
        [[taken]] = owner.execute(f"SELECT credential_id FROM credentials WHERE {condition}".encode())  # noqa: S608
    new = {"new_id": taken, "secret_hash": bytes(32), "lifetime_s": LIFETIME_S}
    with pytest.raises(Refused):
        await recover_credential(applicant.operator.database, tenant="acme", device="d1", keyid=applicant.keyid, **new)


async def recover_after_expiry(applicant: Applicant) -> Caller | None:
    """Let all credentials expire, and return the identity of a recovered one."""
    execute(applicant.access, "UPDATE credentials SET expires_at = now()")
    token = generate_credential()
    new = {"new_id": token.credential_id, "secret_hash": token.secret_hash, "lifetime_s": LIFETIME_S}
    await recover_credential(applicant.operator.database, tenant="acme", device="d1", keyid=applicant.keyid, **new)
    return await identity_of(applicant.access, token.reveal())


def set_clock_back(access: Access) -> None:
    """Make all earlier changes look as if the database's clock had been a year ahead."""
    execute(access, "UPDATE credentials SET created_at = created_at + '1 year', revoked_at = revoked_at + '1 year'")
    execute(access, "UPDATE keys SET registered_at = registered_at + '1 year'")


async def test_a_wrong_clock_does_not_return_a_device_to_a_project_that_it_has_left(applicant: Applicant) -> None:
    await applicant.send(await invited(applicant, "apollo"))
    set_clock_back(applicant.access)
    await applicant.send(await invited(applicant, "gemini", adds_key=True))
    recovered = await recover_after_expiry(applicant)
    assert recovered
    assert recovered.projects == {"gemini"}


async def test_a_wrong_clock_does_not_change_which_key_can_recover(applicant: Applicant) -> None:
    await applicant.send(await invited(applicant))
    await revoke_credentials(applicant.operator, CredentialFilter())
    set_clock_back(applicant.access)
    replacement = applicant.with_new_key()
    await replacement.send(await invited(replacement, adds_key=True))
    with pytest.raises(Refused):
        await recover_after_expiry(applicant)
    assert await recover_after_expiry(replacement)


async def test_a_wrong_clock_does_not_let_a_device_recover_after_a_revocation(applicant: Applicant) -> None:
    await applicant.send(await invited(applicant))
    [first] = (await list_credentials(applicant.operator, CredentialQuery())).items
    await recover_after_expiry(applicant)
    set_clock_back(applicant.access)
    await revoke_credential(applicant.operator, CredentialName(first.credential_id))
    with pytest.raises(Refused):
        await recover_after_expiry(applicant)


@pytest.mark.parametrize("is_newest", [False, True])
async def test_revoking_an_old_credential_warns_that_it_ends_recovery(applicant: Applicant, is_newest: bool) -> None:
    await applicant.send(await invited(applicant))
    await recover_after_expiry(applicant)
    listed = (await list_credentials(applicant.operator, CredentialQuery())).items
    await revoke_credential(applicant.operator, CredentialName(listed[is_newest].credential_id))
    assert any("cannot recover" in each for each in applicant.operator.warnings) != is_newest


async def test_bulk_revocation_finds_the_newest_credential_after_a_wrong_clock(applicant: Applicant) -> None:
    await applicant.send(await invited(applicant))
    set_clock_back(applicant.access)
    await recover_after_expiry(applicant)
    execute(applicant.access, "UPDATE credentials SET revoked_at = now() WHERE generation = 1")
    execute(applicant.access, "UPDATE credentials SET expires_at = now()")
    await revoke_credentials(applicant.operator, CredentialFilter())
    with pytest.raises(Refused):
        await recover_after_expiry(applicant)


async def test_bulk_revocation_covers_a_credential_that_is_recovered_meanwhile(
    applicant: Applicant, access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    await applicant.send(await invited(applicant))
    execute(access, "UPDATE credentials SET expires_at = now()")
    token, fetch = generate_credential(), Operator.fetch

    async def fetch_then_recover(operator: Operator, *args: Any, **values: Any) -> list[Any]:
        rows = await fetch(operator, *args, **values)
        new = {"new_id": token.credential_id, "secret_hash": token.secret_hash, "lifetime_s": LIFETIME_S}
        if rows:
            await recover_credential(operator.database, tenant="acme", device="d1", keyid=applicant.keyid, **new)
        return rows

    monkeypatch.setattr(Operator, "fetch", fetch_then_recover)
    await revoke_credentials(applicant.operator, CredentialFilter(role=Role.DEVICE))
    assert await identity_of(access, token.reveal()) is None


async def test_bulk_revocation_covers_the_credentials_that_an_operator_creates_meanwhile(
    applicant: Applicant, access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: a thief's new credentials stayed valid, and the command reported success."""
    thief = await create_credential(applicant.operator, NewCredential("operator", ["apollo"]))
    created, fetch = list[str](), Operator.fetch

    async def fetch_then_create(operator: Operator, *args: Any, **values: Any) -> list[Any]:
        rows = await fetch(operator, *args, **values)
        if await identity_of(access, thief.credential):
            created.append(issue(access, "acme", None, ["apollo"], "consumer").reveal())
        return rows

    monkeypatch.setattr(Operator, "fetch", fetch_then_create)
    assert (await revoke_credentials(applicant.operator, CredentialFilter())).revoked == 2
    assert [await identity_of(access, each) for each in created] == [None]


async def test_a_revoked_credential_cannot_add_a_key_while_it_is_cached(applicant: Applicant, access: Access) -> None:
    """Regression: the thief's key became the newest, which alone can recover a credential."""
    cached = await identity_of(access, (await applicant.send(await invited(applicant))).credential)
    assert cached
    await revoke_credential(applicant.operator, CredentialName(cached.credential_id))
    new, database = applicant.with_new_key(), applicant.operator.database
    key = {"signer": applicant.keyid, "public_key": new.public_key, "proof": new.proof(applicant.keyid)}
    with pytest.raises(Refused, match="was revoked"):
        await add_key(database, cached, **key, overlap_s=60)
    assert await add_key(database, replace(cached, credential_id="of another verifier"), **key, overlap_s=60)


async def test_a_revocation_is_authorised_for_the_projects_that_a_device_joins_meanwhile(
    applicant: Applicant, access: Access
) -> None:
    """Regression: the operator of the old project ended the device's recovery in the new one."""
    old = await identity_of(access, (await applicant.send(await invited(applicant))).credential)
    assert old
    limited = Operator(applicant.operator.database, Settings(), "bob", "acme", ["apollo"])
    with as_owner(access) as owner, owner.transaction():
        owner.execute("SELECT FROM devices FOR NO KEY UPDATE")
        owner.execute(INSERT_STREAMS, ("acme", "d1", ["gemini"]))
        revoking = asyncio.create_task(revoke_credential(limited, CredentialName(old.credential_id)))
        await until_async(lambda: revoking.done() or waits_for_lock(access))
    with pytest.raises(Refused, match="forbidden"):
        await revoking


async def test_a_cursor_of_another_project_is_treated_like_an_unknown_one(applicant: Applicant, access: Access) -> None:
    """Regression: the start of the page revealed the name of another project's device."""
    hidden = await identity_of(access, (await applicant.send(await invited(applicant, "gemini"))).credential)
    assert hidden
    own = [Applicant(applicant.operator, access, name) for name in ("d2", "d3")]
    for each in own:
        await each.send(await invited(each))
    limited = Operator(applicant.operator.database, Settings(), "bob", "acme", ["apollo"])
    pages = [await list_keys(limited, KeysQuery(after=each.keyid)) for each in (applicant, own[0])]
    assert [[key.device for key in page.items] for page in pages] == [[], ["d3"]]
    with pytest.raises(AdminError, match="does not exist"):
        await list_credentials(limited, CredentialQuery(after=hidden.credential_id))


async def test_invalid_codes_keys_and_proofs_are_refused(applicant: Applicant) -> None:
    code = await invited(applicant)
    await applicant.assert_refused("pse_" + "A" * 43)
    await applicant.assert_refused("\ud800", proof=bytes(64))
    for proof in (b"", applicant.with_new_key().proof(code), replace(applicant, device="d2").proof(code)):
        await applicant.assert_refused(code, proof=proof)
    for public_key in (b"", SMALL_ORDER):
        await applicant.assert_refused(code, public_key=public_key)
    await applicant.send(code)


async def test_a_code_a_device_id_and_a_key_are_each_used_once(applicant: Applicant) -> None:
    code, second_code = await invited(applicant), await invited(applicant)
    await applicant.send(code)
    other_key, other_device = applicant.with_new_key(), replace(applicant, device="d2")
    await other_key.assert_refused(code)
    await other_key.assert_refused(second_code)
    await other_device.assert_refused(await invited(other_device))
    await other_key.send(await invited(applicant, adds_key=True))
    await other_key.assert_refused(code)


@pytest.mark.parametrize(
    ("change", "blocks_other_codes"),
    [
        ("UPDATE invitations SET expires_at = clock_timestamp()", True),
        ("UPDATE devices SET retired_at = now()", True),
        ("UPDATE keys SET state = 'revoked'", True),
        ("UPDATE credentials SET revoked_at = now()", False),
        ("UPDATE credentials SET expires_at = now()", False),
    ],
)
async def test_a_retry_undoes_no_expiry_or_revocation(
    applicant: Applicant, access: Access, change: LiteralString, blocks_other_codes: bool
) -> None:
    await applicant.send(code := await invited(applicant))
    unused = await invited(applicant, "gemini", adds_key=True)
    execute(access, change)
    await applicant.assert_refused(code)
    await (applicant.assert_refused if blocks_other_codes else applicant.send)(unused)


async def test_a_device_at_its_key_limit_can_add_a_project_but_no_key(applicant: Applicant, access: Access) -> None:
    await applicant.send(await invited(applicant))
    fill = """INSERT INTO keys (tenant, keyid, device, public_key)
        SELECT 'acme', lpad(n::text, 43, 'k'), 'd1', sha256(n::text::bytea) FROM generate_series(2, %s) AS n"""
    execute(access, fill, MAX_KEYS)
    assert (await applicant.send(await invited(applicant, "gemini", adds_key=True))).projects == ["gemini"]
    await applicant.with_new_key().assert_refused(await invited(applicant, adds_key=True))


async def test_code_adds_no_key_after_the_device_gains_a_project(applicant: Applicant) -> None:
    """The code's creator did not authorise access to the new project."""
    await applicant.send(await invited(applicant))
    earlier = await invited(applicant, adds_key=True)
    await applicant.send(await invited(applicant, "gemini", adds_key=True))
    await applicant.with_new_key().assert_refused(earlier)
    assert (await applicant.with_new_key().send(await invited(applicant, adds_key=True))).projects == ["apollo"]


async def test_an_enrolment_withdraws_only_the_older_unused_codes_of_its_device(applicant: Applicant) -> None:
    """A delayed request with an older code restored that code's projects, and retired the working key."""
    await applicant.send(await invited(applicant, "apollo", "gemini"))
    await invited(replace(applicant, device="d2"))
    older, code, newer = [await invited(applicant, name, adds_key=True) for name in ("apollo", "gemini", "gemini")]
    await applicant.send(code)
    withdrawn = "SELECT detail::jsonb -> 'withdrawnCodes' FROM audit_events WHERE action = 'device.enrol' ORDER BY id"
    assert execute(applicant.access, withdrawn) == [(0,), (1,)]
    await applicant.with_new_key().assert_refused(older)
    listed = (await list_invitations(applicant.operator, InvitationQuery())).items
    assert [(each.device, each.projects) for each in listed] == [("d1", ["gemini"]), ("d2", ["apollo"])]
    await applicant.with_new_key().send(newer)
    await applicant.send(code)  # A used code can still be repeated.


async def test_an_enrolment_keeps_an_older_code_for_another_project(applicant: Applicant) -> None:
    """An operator of apollo alone must not end an invitation to gemini."""
    await applicant.send(await invited(applicant, "apollo"))
    wider = await invited(applicant, "apollo", "gemini", adds_key=True)
    await applicant.send(await invited(applicant, "apollo", adds_key=True))
    assert (await applicant.with_new_key().send(wider)).projects == ["apollo", "gemini"]


async def test_an_older_code_is_refused_if_it_arrives_during_an_enrolment(applicant: Applicant, access: Access) -> None:
    await applicant.send(await invited(applicant, "apollo", "gemini"))
    older, code = [await invited(applicant, name, adds_key=True) for name in ("apollo", "gemini")]
    waiting = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    async with Database(access.of(Part.ADMIN), prepare=True, size=2) as other_process:
        with as_owner(access) as owner, owner.transaction():
            owner.execute("SELECT FROM devices FOR UPDATE")
            enrolling = asyncio.create_task(applicant.send(code))
            await until_async(lambda: waits_for_lock(access))
            late = asyncio.create_task(Applicant(local_operator(other_process), access).send(older))
            await until_async(lambda: len(execute(access, waiting)) == 2)
        await enrolling
        with pytest.raises(Refused):
            await late


async def test_an_enrolment_does_not_wait_for_a_code_that_is_being_withdrawn(applicant: Applicant) -> None:
    """The withdrawal may wait for the enrolment's own code, which would be a deadlock."""
    await applicant.send(await invited(applicant))
    await invited(applicant, adds_key=True)
    with as_owner(applicant.access) as owner, owner.transaction():
        owner.execute("UPDATE invitations SET expires_at = 'epoch' WHERE keyid IS NULL")
        await applicant.send(await invited(applicant, adds_key=True))


async def test_a_withdrawn_code_is_refused(applicant: Applicant, operator: Operator) -> None:
    """A caller cannot withdraw a code that covers a project outside the caller's access."""
    code, other = await invited(applicant, "apollo"), await invited(applicant, "apollo", "gemini")
    await withdraw_invitations(Operator(operator.database, Settings(), "ops", "acme", ["apollo"]), DeviceName("d1"))
    await applicant.assert_refused(code)
    assert (await applicant.send(other)).device == "d1"


async def test_a_blocked_enrolment_leaves_the_connections_of_unauthenticated_callers(applicant: Applicant):
    """A lock of one tenant stopped the enrolments and console pages of all tenants."""
    code = await invited(applicant)
    async with Database(applicant.access.of(Part.ADMIN), prepare=True, size=2) as database:
        applicant.operator = local_operator(database)
        with as_owner(applicant.access) as owner, owner.transaction():
            owner.execute("SELECT FROM invitations FOR UPDATE")
            blocked = asyncio.create_task(applicant.send(code))
            await until_async(lambda: blocked.done() or waits_for_lock(applicant.access))
            assert UNKNOWN_TENANT not in database._shares._semaphores
        await asyncio.gather(blocked, return_exceptions=True)
