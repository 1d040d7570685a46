"""Default behaviour of every operation."""

from dataclasses import replace
from unittest.mock import Mock

import psycopg
import pytest
from effects import counts, scalar
from msgspec.inspect import StrType

from fleet import as_owner, enrol, issue, local_operator
from postseal.database.access import Access, WriteGate
from postseal.database.pool import FAILURES_IN_A_ROW, Database
from postseal.delivery.retirement import retire_device
from postseal.errors import AdminError, Refused, WritesRefused
from postseal.registry.credentials import CredentialFilter, revoke_credentials
from postseal.registry.devices import DeviceName, withdraw_all_invitations
from postseal.registry.fields import AuditReason, ProjectFilter, Request
from postseal.registry.operation import Operator, load_operations, operation
from postseal.registry.retention import NewHold, place_hold
from postseal.settings import Settings
from postseal.wire.proofs import generate_credential

pytestmark = pytest.mark.anyio


class Query(Request):
    """A request that can name a project."""

    project: ProjectFilter = None


@operation("GET", "/unchecked")
async def unchecked(_operator: Operator, _request: Query) -> None:
    """Check nothing."""


@pytest.mark.parametrize("atomic", [True, False])
async def test_authorisation_is_the_default(database: Database, access: Access, atomic: bool) -> None:
    """An operator needs the named project, or else all projects."""
    enrol(access, "d1")
    enrol(access, "d2", project="zeus")
    run = replace(unchecked, atomic=atomic)
    of_one = Operator(database, Settings(), "ops", "acme", ["apollo"])
    of_all = Operator(database, Settings(), "ops", "acme", ["apollo", "zeus"])
    await run(of_one, Query("apollo"))
    await run(of_all, Query())
    with pytest.raises(AdminError, match="not found"):
        await run(of_one, Query("zeus"))
    with pytest.raises(Refused, match="role_forbidden"):
        await run(of_one, Query())
    with pytest.raises(Refused, match="role_forbidden"):
        await replace(run, paths=())(of_all, Query())
    with pytest.raises(AdminError, match="not found"):
        of_all.for_tenant("other")


@pytest.mark.parametrize("credential_id", ["partner-1", "00000000-0000-4000-8000-000000000000"])
async def test_a_custom_verifiers_credential_needs_no_row(
    operator: Operator, access: Access, credential_id: str
) -> None:
    enrol(access)
    operator.credential_id = credential_id
    await operator.transact(Operator.audit, "test")


@pytest.mark.parametrize("atomic", [False, True])
async def test_a_revocation_between_two_steps_says_whether_the_change_is_partial(
    operator: Operator, access: Access, atomic: bool
) -> None:
    @operation("POST", atomic=atomic, resumable=not atomic)
    async def bulk(operator: Operator, _: Request) -> None:
        await operator.transact(Operator.audit, "first")
        with as_owner(access) as owner:
            owner.execute("UPDATE credentials SET revoked_at = now()")
        await operator.transact(Operator.audit, "second")

    enrol(access)
    operator.credential_id = str(issue(access, "acme", None, ["apollo"], "operator").credential_id)
    with pytest.raises(Refused, match="unauthenticated") as refused:
        await bulk(operator, Request())
    assert ("partly done. Repeating it is safe" in str(refused.value)) != atomic
    with as_owner(access) as owner:
        actions = {action for (action,) in owner.execute("SELECT action FROM audit_events")}
    assert actions & {"first", "second"} == (set() if atomic else {"first"})


async def test_a_write_without_an_audit_event_is_rolled_back(database: Database, access: Access) -> None:
    """Forgetting the event cannot go unnoticed."""

    @operation("POST")
    async def forgetful(operator: Operator, _: Request) -> None:
        await operator.execute("INSERT INTO tenants (tenant) VALUES ('acme')")

    with pytest.raises(RuntimeError, match="wrote no audit event"):
        await forgetful(local_operator(database, None), Request())
    assert counts(access)["tenants"] == 0


@pytest.mark.parametrize("atomic", [True, False])
async def test_failures_are_counted_per_operation(database: Database, atomic: bool) -> None:
    """The success of another operation reset the count, so `/readyz` stayed green."""

    @operation("GET", atomic=atomic)
    async def broken(operator: Operator, _: Request) -> None:
        await operator.transact(Operator.execute, "SELECT FROM missing")

    @operation("GET", atomic=atomic)
    async def working(operator: Operator, _: Request) -> None:
        await operator.transact(Operator.execute, "SELECT")

    operator = local_operator(database, None)
    for _ in range(FAILURES_IN_A_ROW):
        assert database.failing() is None
        with pytest.raises(psycopg.errors.UndefinedTable):
            await broken(operator, Request())
        await working(operator, Request())
    assert "UndefinedTable" in str(database.failing())


@pytest.mark.parametrize(
    "secret",
    [generate_credential().reveal(), *(prefix + "Xy-_" * 10 + "abc" for prefix in ("pse_", "psf_", "psl_", "whsec_"))],
    ids=["credential", "code", "fleet code", "link", "webhook secret"],
)
async def test_a_reason_with_a_secret_is_refused(operator: Operator, access: Access, secret: str) -> None:
    """The audit log cannot be changed, so it kept the secret."""
    enrol(access)
    before = counts(access)
    with pytest.raises(AdminError, match="reason: contains a secret") as raised:
        await place_hold(operator, NewHold("leak", f"the thief used:{secret}."))
    assert secret not in str(raised.value)
    assert counts(access) == before
    await place_hold(operator, NewHold("leak", "a pse_ code and the password leaked: https://tickets.example:8443/7"))


def test_only_reasons_bring_free_text_into_the_audit_log() -> None:
    """A login must name a database role. The other unchecked texts are not audited."""
    unchecked = {
        field.name
        for each in load_operations()
        for field in each.fields.values()
        if each.method == "POST" and isinstance(field.type, StrType) and not field.type.pattern
        if field.annotation != AuditReason
    }
    assert unchecked == {"login", "url", "envelope", "kind", "public_key"}


@pytest.mark.parametrize(("is_in_service", "free_bytes"), [(False, 33), (True, 161)])
@pytest.mark.parametrize("uses_transact", [True, False])
async def test_a_bulk_change_stops_before_it_fills_the_disk(
    database: Database, access: Access, is_in_service: bool, free_bytes: int, uses_transact: bool
) -> None:
    """Regression: a redrive filled the embedded database's disk, and PostgreSQL could not start again."""
    enrol(access)
    done = list[None]()

    @operation("POST", "/change", atomic=False, resumable=True)
    async def change_all(operator: Operator, _request: Query) -> None:
        for _ in range(4):
            await (operator.transact(Operator.execute, "SELECT") if uses_transact else operator.require_credential())
            done.append(None)

    gate = WriteGate(Mock(floor_bytes=32, reserve_bytes=128, measure=lambda: free_bytes - len(done)))
    operator = Operator(database, Settings(), "ada", "acme", gate=gate, access=access if is_in_service else None)
    with pytest.raises(WritesRefused, match="partly done"):
        await change_all(operator, Query())
    assert len(done) == 2


async def test_a_thief_can_be_locked_out_on_an_almost_full_disk(database: Database, access: Access) -> None:
    enrol(access, "d1")
    operator = local_operator(database)
    operator.gate = WriteGate(Mock(floor_bytes=32, measure=lambda: 0))
    await revoke_credentials(operator, CredentialFilter(device="d1"))
    await withdraw_all_invitations(operator, Request())
    for _ in range(2):  # An error would stop `device retire` before the remaining devices.
        operator.warnings.clear()
        await retire_device(operator, DeviceName("d1"))
        assert "retire the device again" in operator.warnings.pop()
    with as_owner(access) as owner:
        assert scalar(owner, "SELECT retired_at IS NOT NULL FROM devices")
        assert scalar(owner, "SELECT bool_and(revoked_at IS NOT NULL) FROM credentials")


def test_a_change_in_several_transactions_is_resumable_unless_a_repeat_could_add_something() -> None:
    changes = [each for each in load_operations() if each.method == "POST" and each.changes_state and not each.atomic]
    assert {" ".join(each.command.split()[:2]) for each in changes if not each.resumable} == {
        "broadcast send",
        "command send",
        "delivery enqueue",
        "delivery enqueue-signed",
        "key create",
        "key rotate",
        "rejected-event retry",
    }
