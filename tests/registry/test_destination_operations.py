"""Changing destinations, rotating their secrets and skipping sequences."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from effects import scalar, trail

from fleet import as_owner, enrol, local_operator, locked_stream
from outgoing import Destination, new_destination
from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.delivery import destinations
from postseal.delivery.destination_secrets import MAX_SECRETS, DestinationSecret, Schemes
from postseal.delivery.destinations import (
    MAX_SKIPPED,
    DestinationChange,
    DestinationName,
    DestinationsQuery,
    NewDestination,
    SecretRotation,
    Skip,
)
from postseal.delivery.retirement import retire_device
from postseal.errors import AdminError, Reason
from postseal.registry.devices import DeviceName
from postseal.settings import Settings
from postseal.wire.envelope import MAX_INTEGER
from until import until_async, waits_for_lock

pytestmark = pytest.mark.anyio

ORDERS = ("apollo", "orders")
NEW_URL = "https://elsewhere.example.net/hook"


async def rotate(
    database: Database, folder: Path, scheme: Schemes = "v1", overlap_s: int = 60
) -> list[DestinationSecret]:
    """Rotate the secrets of orders, with a deployment key in `folder`."""
    operator = local_operator(database)
    operator.settings = Settings(deployment_key_file=str(folder / "deployment.key"))
    return (await destinations.rotate_secret(operator, SecretRotation(*ORDERS, scheme, overlap_s))).secrets


async def find(database: Database, project: str, name: str) -> destinations.Destination:
    """Return a destination as it is listed."""
    return (await destinations.list_destinations(local_operator(database), DestinationsQuery(project, name))).items[0]


def secrets_of(destination: Destination) -> list[tuple[str, str, bool]]:
    """Return each stored secret's name, scheme and whether it has no expiry, oldest first."""
    with as_owner(destination.access) as owner:
        return owner.execute(
            "SELECT secret::text, scheme, sign_until IS NULL FROM destination_secrets"
            " WHERE tenant = %s AND stream = %s ORDER BY created_at",
            [destination.tenant, destination.stream],
        ).fetchall()


async def refused(operation: Awaitable[Any]) -> tuple[Reason, str]:
    """Return why an operation was refused."""
    with pytest.raises(AdminError) as error:
        await operation
    return error.value.reason, str(error.value)


async def test_later_of_two_concurrent_rotations_wins(database: Database, access: Access, tmp_path: Path) -> None:
    """Rotations are serialised, so exactly one secret has no expiry."""
    orders = new_destination(access)
    await rotate(database, tmp_path)
    with as_owner(access) as owner, owner.transaction():
        owner.execute("SELECT FROM destinations WHERE stream = %s FOR NO KEY UPDATE", [orders.stream])
        rotating = [asyncio.create_task(rotate(database, tmp_path)) for _ in range(2)]
        await until_async(lambda: waits_for_lock(access))
    shown = {str(made.secret) for [made] in await asyncio.gather(*rotating)}
    kept = secrets_of(orders)
    assert [signs for _, _, signs in kept] == [False, False, True]
    assert {secret for secret, _, _ in kept[1:]} == shown


async def test_number_of_active_secrets_is_limited(database: Database, access: Access, tmp_path: Path) -> None:
    """A rotation without overlap always succeeds and expires the other secrets."""
    orders = new_destination(access)
    [asymmetric] = await rotate(database, tmp_path, "v1a")
    for _ in range(MAX_SECRETS - 1):
        await rotate(database, tmp_path)
    before = secrets_of(orders)
    assert len(before) == MAX_SECRETS
    reason, line = await refused(rotate(database, tmp_path))
    assert reason is Reason.CONFLICT
    assert "at most 8 secrets" in line
    assert secrets_of(orders) == before
    [newest] = await rotate(database, tmp_path, overlap_s=0)
    assert secrets_of(orders) == [(str(asymmetric.secret), "v1a", True), (str(newest.secret), "v1", True)]


async def test_pull_destination_limit_can_change_without_a_url(database: Database, access: Access) -> None:
    new_destination(access, "d1", mode="pull")
    changed = await destinations.change_destination(
        local_operator(database), DestinationChange("apollo", "d1", max_pending=3)
    )
    assert (changed.mode, changed.url, changed.max_pending) == ("pull", None, 3)


@pytest.mark.parametrize(
    ("operation", "state"),
    [
        (destinations.disable_destination, "disabled_at = now(), disabled_reason = 'operator'"),
        (destinations.enable_destination, "disabled_at = NULL, disabled_reason = NULL"),
    ],
    ids=["disable", "enable"],
)
async def test_disable_and_enable_are_idempotent(
    database: Database, access: Access, operation: Callable[..., Any], state: str
) -> None:
    """Repeating the operation changes nothing and writes no audit event."""
    new_destination(access)
    with as_owner(access) as owner:
        owner.execute(f"UPDATE destinations SET {state}".encode())  # noqa: S608
    before = await find(database, *ORDERS)
    await operation(local_operator(database), DestinationName(*ORDERS))
    after = await find(database, *ORDERS)
    assert (after.disabled_at_ms, after.disabled_reason) == (before.disabled_at_ms, before.disabled_reason)
    assert trail(access, "acme") == []


async def test_a_new_url_enables_a_gone_destination_unless_an_operator_disabled_it(
    database: Database, access: Access
) -> None:
    new_destination(access)
    operator = local_operator(database)

    async def change(url: str | None) -> str | None:
        return (await destinations.change_destination(operator, DestinationChange(*ORDERS, url, 5))).disabled_reason

    with as_owner(access) as owner:
        owner.execute("UPDATE destinations SET disabled_at = now(), disabled_reason = 'gone'")
        old_url = (await find(database, *ORDERS)).url
        assert [await change(url) for url in (None, old_url, NEW_URL)] == ["gone", "gone", None]
        assert scalar(owner, "SELECT count(*) FROM audit_events WHERE action = 'destination.enable'") == 1
        owner.execute("UPDATE destinations SET disabled_at = now(), disabled_reason = 'gone'")
    await destinations.disable_destination(operator, DestinationName(*ORDERS))
    assert await change(old_url) == "operator"


async def test_a_retired_device_gets_no_destination(database: Database, access: Access) -> None:
    """Creation waits for a concurrent retirement and is then refused."""
    device = enrol(access, "d1")
    with as_owner(access) as owner, owner.transaction():
        owner.execute("UPDATE streams SET retired = true WHERE stream = %s", [device.stream])
        making = asyncio.create_task(
            destinations.create_destination(local_operator(database), NewDestination("apollo", "d1", "pull"))
        )
        await until_async(lambda: waits_for_lock(access))
    why, line = await refused(making)
    assert why is Reason.CONFLICT
    assert "is retired" in line
    with as_owner(access) as owner:
        assert scalar(owner, "SELECT count(*) FROM destinations") == 0


async def skip(database: Database, through: int, reason: str = "restored") -> int:
    """Skip destination orders past a sequence and return its new position."""
    return (await destinations.skip_sequences(local_operator(database), Skip(*ORDERS, through, reason))).highest


async def test_skip_moves_forward_within_a_limit(database: Database, access: Access) -> None:
    """The limit bounds the damage of a typo. The audit event has both positions and the reason."""
    orders = new_destination(access)
    assert await skip(database, 17) == orders.highest() == 17
    detail = {"destination": "orders", "reason": "restored", "from": 0, "to": 17}
    assert trail(access, "acme")[-1] == ("os:ada", "destination.skip", detail)
    for through, reason, why in (
        (17, Reason.CONFLICT, "already continues at 18"),
        (18 + MAX_SKIPPED, Reason.REQUEST_INVALID, f"can skip through {17 + MAX_SKIPPED} at most"),
    ):
        assert await refused(skip(database, through)) == (reason, f"destination 'orders' {why}")
    assert (await refused(skip(database, 18, reason=" ")))[0] is Reason.REQUEST_INVALID
    with as_owner(access) as owner:
        owner.execute("UPDATE destinations SET highest = %s", [MAX_INTEGER - 1])
    assert (await refused(skip(database, MAX_INTEGER + 1)))[0] is Reason.REQUEST_INVALID
    assert orders.highest() == MAX_INTEGER - 1


async def test_rotation_never_extends_a_secret(database: Database, access: Access, tmp_path: Path) -> None:
    """Only the newest secret has no expiry, even if the clock went back."""
    new_destination(access)
    with as_owner(access) as owner:
        for overlap_s in (0, 3600, 7200):
            await rotate(database, tmp_path, overlap_s=overlap_s)
            owner.execute("UPDATE destination_secrets SET created_at = created_at + interval '1 day'")
        hours = owner.execute(
            "SELECT round(extract(epoch FROM sign_until - now()) / 3600) FROM destination_secrets"
            " ORDER BY created_at DESC"
        )
        assert hours.fetchall() == [(1,), (2,), (None,)]


async def test_rotation_keeps_the_receivers_pause(database: Database, access: Access, tmp_path: Path) -> None:
    new_destination(access)
    with as_owner(access) as owner:
        owner.execute("UPDATE destination_health SET paused_until = now() + interval '1 hour'")
        await rotate(database, tmp_path)
        assert owner.execute("SELECT paused_until > now() FROM destination_health").fetchall() == [(True,)]


async def test_changes_affect_one_destination(database: Database, access: Access, tmp_path: Path) -> None:
    """Other tenants and projects can use the same name."""
    others = [new_destination(access, tenant="other"), new_destination(access, project="zeus")]
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO destination_secrets (tenant, stream, secret, scheme, encrypted)"
            " SELECT tenant, stream, gen_random_uuid(), 'v1', 'x' FROM destinations"
        )

    async def state() -> object:
        listed = await destinations.list_destinations(local_operator(database, None), DestinationsQuery())
        return listed, [secrets_of(other) for other in others]

    before = await state()
    new_destination(access)
    await rotate(database, tmp_path, overlap_s=0)
    await skip(database, 5)
    await destinations.change_destination(local_operator(database), DestinationChange(*ORDERS, NEW_URL, 3))
    await destinations.delete_destination(local_operator(database), DestinationName(*ORDERS))
    assert await state() == before


async def test_a_repeat_that_is_refused_locks_no_stream(database: Database, access: Access) -> None:
    """Regression: it kept the stream locked while it waited for a sender's batch, which slowed all tenants' ingest."""
    device, operator = enrol(access, "d1"), local_operator(database)
    new_destination(access, "d1", mode="pull")
    with locked_stream(access, device), pytest.raises(AdminError, match="has a destination 'd1' already"):
        await destinations.create_destination(operator, NewDestination("apollo", "d1", "pull"))
    await retire_device(operator, DeviceName("d1"))
    with locked_stream(access, device), pytest.raises(AdminError, match="is retired already"):
        await retire_device(operator, DeviceName("d1"))
    with locked_stream(access, device), pytest.raises(AdminError, match="is retired: enrol a new one"):
        await destinations.create_destination(operator, NewDestination("apollo", "d1", "pull"))
