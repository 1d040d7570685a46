"""Operations on tenants, projects, devices and credentials: effects, refusals and audit events."""

import asyncio
import re
from copy import copy
from uuid import UUID

import pytest
from effects import counts, execute, scalar, trail
from structlog.testing import capture_logs

from fleet import as_owner, enrol, issue, local_operator
from postseal.console.sessions import NewLink, create_link
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.delivery.retirement import retire_device
from postseal.errors import AdminError, Reason, Refused
from postseal.fleet.health import DeviceQuery, list_devices
from postseal.registry import keys
from postseal.registry.audit import EventQuery, list_events
from postseal.registry.authentication import Role, TokenVerifier
from postseal.registry.credentials import (
    CredentialName,
    CredentialQuery,
    NewCredential,
    create_credential,
    list_credentials,
    revoke_credential,
)
from postseal.registry.devices import DeviceName, NewInvitation, invite_device, withdraw_all_invitations
from postseal.registry.fields import Request
from postseal.registry.fleet_codes import NewFleetCode, create_fleet_code
from postseal.registry.keys import KeyName, KeysQuery
from postseal.registry.operation import Operator
from postseal.registry.retention import SET_FOR_PROJECT, SET_FOR_TENANT, NewRetention, set_retention
from postseal.registry.streams import NewFloor, StreamName, StreamQuery, list_streams, raise_floor, show_stream
from postseal.registry.tenants import NewProject, NewTenant, create_project, create_tenant, list_projects
from until import until_async, waits_for_lock

pytestmark = pytest.mark.anyio


async def test_a_new_tenant_is_in_both_audit_logs(operator: Operator, access: Access) -> None:
    await create_tenant(local_operator(operator.database, None), NewTenant("acme"))
    await create_project(operator, NewProject("apollo"))
    assert trail(access, "acme") == [("os:ada", "tenant.create", {}), ("os:ada", "project.create", {})]
    assert execute(access, "SELECT action, detail FROM platform_audit_events") == [
        ("tenant.create", {"tenant": "acme"})
    ]


async def test_operation_and_audit_event_commit_together(operator: Operator, access: Access) -> None:
    execute(access, "ALTER TABLE audit_events ADD CHECK (action <> 'tenant.create')")
    before = counts(access)
    with pytest.raises(Exception, match="audit_events"):
        await create_tenant(local_operator(operator.database, None), NewTenant("acme"))
    assert counts(access) == before


async def test_invitation_code_is_shown_once_and_stored_only_as_a_hash(operator: Operator, access: Access) -> None:
    await create_tenant(local_operator(operator.database, None), NewTenant("acme"))
    await create_project(operator, NewProject("apollo"))
    invitation = await invite_device(operator, NewInvitation("d1", projects=["apollo", "apollo"]))

    assert re.fullmatch(r"[!-~]{32,64}", invitation.code)
    assert invitation.projects == ["apollo"]
    assert invitation.code not in repr(invitation)
    assert trail(access, "acme")[-1] == (
        "os:ada",
        "device.invite",
        {"device": "d1", "account": "d1", "projects": ["apollo"], "addsKey": False},
    )
    with as_owner(access) as owner:
        assert invitation.code not in scalar(owner, "SELECT string_agg(i::text, ' ') FROM invitations i")
        assert 0 < scalar(owner, "SELECT extract(epoch FROM expires_at - clock_timestamp()) FROM invitations") <= 3600


async def test_retired_device_is_listed_and_its_id_cannot_be_reused(operator: Operator, access: Access) -> None:
    """Retiring retires all streams of the device and of no other; its credential stays as it was."""
    enrol(access, "d1")
    enrol(access, "d2")
    await retire_device(operator, DeviceName("d1"))

    listed = {row.device: row.retired_at_ms is not None for row in (await list_devices(operator, DeviceQuery())).items}
    assert listed == {"d1": True, "d2": False}
    streams = {stream.producer: stream.retired for stream in (await list_streams(operator, StreamQuery())).items}
    assert streams == listed
    assert [row.state for row in (await list_credentials(operator, CredentialQuery())).items] == ["valid", "valid"]
    assert trail(access, "acme") == [("os:ada", "device.retire", {"device": "d1"})]


async def test_all_codes_are_withdrawn_in_steps(
    operator: Operator, access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A single statement timed out, and so withdrew nothing, if a thief had created enough codes."""
    monkeypatch.setattr("postseal.registry.devices.ROWS_PER_STEP", 2)
    enrol(access)
    for number in range(3):
        await invite_device(operator, NewInvitation("new", projects=["apollo"]))
        await create_fleet_code(operator, NewFleetCode(f"fleet-{number}", ["apollo"], 1, expires_in_s=60))
    assert [(await withdraw_all_invitations(operator, Request())).withdrawn for _ in range(2)] == [6, 0]
    steps = [detail["codes"] for _, action, detail in trail(access, "acme") if action == "device.withdraw"]
    assert steps == [2, 1, 2, 1, 0]
    assert execute(access, "SELECT DISTINCT expires_at = 'epoch' FROM invitations WHERE keyid IS NULL") == [(True,)]


async def test_credential_works_until_it_is_revoked(operator: Operator, access: Access) -> None:
    enrol(access)
    issued = await create_credential(operator, NewCredential("consumer", ["apollo"], "reader"))
    async with Database(access.of(Part.INGEST), prepare=True, size=1) as ingest:
        identity = await TokenVerifier(ingest).verify(issued.credential)
        assert identity is not None
        assert (identity.account, identity.role, identity.projects) == ("reader", Role.CONSUMER, {"apollo"})
        await revoke_credential(operator, CredentialName(str(issued.credential_id)))
        assert await TokenVerifier(ingest).verify(issued.credential) is None
    listed = {row.credential_id: row for row in (await list_credentials(operator, CredentialQuery())).items}
    assert listed[issued.credential_id].state == "revoked"
    assert issued.credential not in repr(listed)
    assert issued.credential not in repr(issued)
    assert [action for _, action, _ in trail(access, "acme")] == ["credential.create", "credential.revoke"]
    assert issued.credential.split("_", 2)[2] not in repr(trail(access, "acme"))


async def test_a_revoked_credential_is_logged_once_if_its_secret_is_right(operator: Operator, access: Access) -> None:
    enrol(access)
    issued = await create_credential(operator, NewCredential("consumer", ["apollo"], "reader"))
    await revoke_credential(operator, CredentialName(str(issued.credential_id)))
    guessed = issued.credential[:-20] + "A" * 20
    async with Database(access.of(Part.INGEST), prepare=True, size=1) as ingest:
        verifier = TokenVerifier(ingest)
        for credential, lines in ((guessed, 0), (issued.credential, 1), (issued.credential, 0)):
            with capture_logs() as logged:
                assert await verifier.verify(credential) is None
            assert [line["credential_id"] for line in logged] == [str(issued.credential_id)] * lines


@pytest.mark.usefixtures("two_lines_per_tenant")
async def test_many_revoked_credentials_do_not_flood_the_log(operator: Operator, access: Access) -> None:
    enrol(access)
    issued = [await create_credential(operator, NewCredential("consumer", ["apollo"], "reader")) for _ in range(3)]
    execute(access, "UPDATE credentials SET revoked_at = now()")
    async with Database(access.of(Part.INGEST), prepare=True, size=1) as ingest:
        verifier = TokenVerifier(ingest)
        with capture_logs() as logged:
            assert [await verifier.verify(each.credential) for each in issued] == [None] * 3
    assert [line["event"] for line in logged] == ["revoked_credential_used"] * 2


async def test_credentials_are_listed_by_device_with_their_state(operator: Operator, access: Access) -> None:
    enrol(access, "d1")
    enrol(access, "d2")
    execute(access, "UPDATE credentials SET expires_at = clock_timestamp() WHERE device = 'd2'")
    for device, state in (("d1", "valid"), ("d2", "expired")):
        [only] = (await list_credentials(operator, CredentialQuery(device))).items
        assert (only.device, only.state) == (device, state)


INVALID, NOT_FOUND, CONFLICT = Reason.REQUEST_INVALID, Reason.NOT_FOUND, Reason.CONFLICT
APOLLO = ["apollo"]


REFUSALS = [
    (create_tenant, None, NewTenant("acme"), CONFLICT, "tenant 'acme' exists already"),
    *((create_tenant, None, NewTenant(name), INVALID, "tenant: expected") for name in ("A", "a\n", "a" * 64, "")),
    (list_projects, "nope", Request(), NOT_FOUND, "there is no tenant 'nope'"),
    (create_project, "nope", NewProject("p"), NOT_FOUND, "there is no tenant 'nope'"),
    (create_project, "acme", NewProject("P"), INVALID, "project: expected 1 to 63 characters"),
    (create_project, "acme", NewProject("apollo"), CONFLICT, "has a project 'apollo' already"),
    (invite_device, "acme", NewInvitation("D9", APOLLO), INVALID, "device: expected"),
    (invite_device, "acme", NewInvitation("controlplane", APOLLO), INVALID, "the service's own name"),
    (invite_device, "acme", NewInvitation("d1", APOLLO), CONFLICT, "ids are never used again"),
    (invite_device, "acme", NewInvitation("d0", APOLLO), CONFLICT, "ids are never used again"),
    (invite_device, "acme", NewInvitation("d9", APOLLO, "A"), INVALID, "account: expected"),
    (invite_device, "acme", NewInvitation("d9", ["nope"]), NOT_FOUND, "tenant 'acme' has no project 'nope'"),
    (invite_device, "acme", NewInvitation("d9", []), INVALID, "projects: expected"),
    (invite_device, "acme", NewInvitation("d9", APOLLO, adds_key=True), NOT_FOUND, "no device 'd9'.*omit --add-key"),
    (invite_device, "acme", NewInvitation("d0", APOLLO, adds_key=True), CONFLICT, "'d0' is retired"),
    (invite_device, "acme", NewInvitation("d1", APOLLO, "other", adds_key=True), CONFLICT, "account 'owner-1'"),
    (retire_device, "acme", DeviceName("d9"), NOT_FOUND, "has no device 'd9'"),
    (retire_device, "acme", DeviceName("d0"), CONFLICT, "'d0' is retired already"),
    (create_credential, "acme", NewCredential("device", APOLLO), INVALID, "role: "),
    (create_credential, "acme", NewCredential("sender", ["x"]), NOT_FOUND, "no project 'x'"),
    (create_credential, "acme", NewCredential("sender", APOLLO, "-"), INVALID, "account: expected"),
    (create_credential, "acme", NewCredential("sender", APOLLO, "controlplane"), INVALID, "the service's own name"),
    (invite_device, "acme", NewInvitation("d9", APOLLO, "controlplane"), INVALID, "the service's own name"),
    (create_fleet_code, "acme", NewFleetCode("controlplane", APOLLO, 1, None, 60), INVALID, "the service's own name"),
    (create_link, "acme", NewLink(account="controlplane"), INVALID, "the service's own name"),
    (list_credentials, "acme", CredentialQuery("d9"), NOT_FOUND, "has no device 'd9'"),
    (revoke_credential, "acme", CredentialName(str(UUID(int=0))), NOT_FOUND, "has no such credential"),
    (list_streams, "acme", StreamQuery("x"), NOT_FOUND, "no project 'x'"),
    (show_stream, "acme", StreamName("apollo", "d9"), NOT_FOUND, "has no stream of 'd9'"),
    (raise_floor, "acme", NewFloor("apollo", "d9", 1, "lost"), NOT_FOUND, "has no stream of 'd9'"),
    (list_events, "acme", EventQuery(limit=1001), INVALID, "limit: expected"),
]


async def test_refusal_is_one_line_and_changes_nothing(operator: Operator, access: Access) -> None:
    enrol(access, "d1")
    enrol(access, "d0")
    await retire_device(operator, DeviceName("d0"))
    before = counts(access)
    for operation, tenant, request, reason, message in REFUSALS:
        with pytest.raises(AdminError, match=message) as refused:
            await operation(local_operator(operator.database, tenant), request)
        assert refused.value.reason is reason, request
        assert "\n" not in str(refused.value)
    assert counts(access) == before


async def test_credential_passed_as_an_id_is_not_echoed(operator: Operator, access: Access) -> None:
    device = enrol(access)
    with pytest.raises(AdminError) as refused:
        await revoke_credential(operator, CredentialName(device.token.reveal()))
    assert device.token.reveal() not in str(refused.value)
    assert refused.value.__suppress_context__


async def test_resources_of_another_tenant_are_not_found(operator: Operator, access: Access) -> None:
    device = enrol(access, "d1")
    await create_tenant(local_operator(operator.database, None), NewTenant("other"))
    other = local_operator(operator.database, "other")
    await create_project(other, NewProject("apollo"))
    for attempt in [
        lambda: retire_device(other, DeviceName("d1")),
        lambda: revoke_credential(other, CredentialName(str(device.token.credential_id))),
        lambda: show_stream(other, StreamName("apollo", "d1")),
        lambda: keys.revoke_key(other, KeyName(device.keyid)),
        lambda: keys.retire_key(local_operator(operator.database, "nope"), KeyName(device.keyid)),
        lambda: keys.list_keys(other, KeysQuery("d1")),
    ]:
        with pytest.raises(AdminError) as refused:
            await attempt()
        assert refused.value.reason is Reason.NOT_FOUND
    assert (await list_devices(other, DeviceQuery())).items == []
    assert (await keys.list_keys(other, KeysQuery())).items == []
    assert (await list_credentials(other, CredentialQuery())).items == []
    assert (await list_streams(other, StreamQuery())).items == []


async def test_operators_who_revoke_each_other_do_not_deadlock(operator: Operator, access: Access) -> None:
    enrol(access)
    ids = [str(issue(access, "acme", None, ["apollo"], "operator").credential_id) for _ in range(2)]
    ada, bob = copy(operator), copy(operator)
    ada.credential_id, bob.credential_id = ids
    waiting = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    with as_owner(access) as observer, as_owner(access) as owner, owner.transaction():
        owner.execute("LOCK audit_events")  # Neither revocation can finish until both have begun.
        revocations = revoke_credential(ada, CredentialName(ids[1])), revoke_credential(bob, CredentialName(ids[0]))
        both = asyncio.gather(*revocations, return_exceptions=True)
        await until_async(lambda: scalar(observer, waiting) == 2)
    [refused] = filter(None, await both)
    assert isinstance(refused, Refused)
    assert refused.reason is Reason.UNAUTHENTICATED
    assert [each.state for each in (await list_credentials(operator, CredentialQuery())).items].count("revoked") == 1


async def test_an_operator_of_one_project_cannot_act_under_another_account(operator: Operator, access: Access) -> None:
    enrol(access, "d1")
    enrol(access, "d2", project="zeus")
    limited = Operator(operator.database, operator.settings, "ops", "acme", ["apollo"])
    for account in ("ada", "ops2", "operator"):
        with pytest.raises(Refused, match=r"ops\.billing") as refused:
            await create_credential(limited, NewCredential("sender", ["apollo"], account))
        assert refused.value.reason is Reason.ROLE_FORBIDDEN
    for account in (None, "ops", "ops.billing"):
        await create_credential(limited, NewCredential("sender", ["apollo"], account))
    of_all = Operator(operator.database, operator.settings, "ops", "acme", ["apollo", "zeus"])
    await create_credential(of_all, NewCredential("sender", ["apollo"], "billing"))


async def test_an_invitation_reserves_the_name_against_other_projects(operator: Operator, access: Access) -> None:
    enrol(access, "d1")
    enrol(access, "d2", project="zeus")
    limited = Operator(operator.database, operator.settings, "ops", "acme", ["apollo"])
    await invite_device(operator, NewInvitation("d3", ["zeus"]))
    with pytest.raises(AdminError) as refused:
        await invite_device(limited, NewInvitation("d3", ["apollo"]))
    assert refused.value.reason is Reason.CONFLICT
    assert "zeus" not in refused.value.detail
    await withdraw_all_invitations(operator, Request())
    for _ in range(2):  # The operator's own invitation is no conflict.
        await invite_device(limited, NewInvitation("d3", ["apollo"]))


@pytest.mark.parametrize("project", [None, "apollo"])
async def test_a_retention_change_audits_the_period_that_it_replaced(
    operator: Operator, access: Access, project: str | None
) -> None:
    """Regression: after a concurrent change, the audit event had the period from before that change."""
    enrol(access)
    with as_owner(access) as owner, owner.transaction():
        owner.execute(SET_FOR_PROJECT if project else SET_FOR_TENANT, {"days": 7, "tenant": "acme", "project": project})
        changing = asyncio.create_task(set_retention(operator, NewRetention(9, project)))
        await until_async(lambda: changing.done() or waits_for_lock(access))
    await changing
    assert trail(access, "acme")[-1][2] == {"from": 7, "to": 9}
