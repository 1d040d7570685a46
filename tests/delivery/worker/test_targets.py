"""The worker's cache of secrets."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from queueing import KEY, SHARED, StillClock, at_once, batch_worker, delivering, fill, make_destination, run_batch, sql
from structlog.testing import capture_logs

from fleet import as_owner
from outgoing import Destination
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.delivery import destinations
from postseal.delivery.destination_secrets import TARGET_TTL_S, Target, Targets, load_key_at_start
from postseal.delivery.push.secrets import DeploymentKey, Scheme, for_receiver, make_secret
from postseal.errors import Unavailable
from postseal.private_files import write_private
from postseal.registry.operation import Operator
from postseal.rules.delivery import Code
from postseal.settings import Settings

pytestmark = pytest.mark.anyio


async def test_a_missing_grant_does_not_prevent_the_start(access: Access, database: Database, tmp_path: Path):
    """A restarted server process crashed in a loop, so `/readyz` could not name the fault."""
    settings = Settings(data_dir=tmp_path)
    await load_key_at_start(settings, database)
    sql(access, "REVOKE ALL ON deployment_key FROM postseal_delivery")
    assert isinstance(await load_key_at_start(settings, database), DeploymentKey)


async def test_the_first_start_waits_for_a_slow_database_to_create_the_key(tmp_path: Path):
    """The service exited, and advised copying a key that had never existed."""
    slow = Mock(Database, transact=AsyncMock(side_effect=[Unavailable("slow"), None]))
    assert isinstance(await load_key_at_start(Settings(data_dir=tmp_path), slow), DeploymentKey)
    slow.transact.side_effect = Unavailable("down")
    assert isinstance(await load_key_at_start(Settings(data_dir=tmp_path), slow), DeploymentKey)
    assert slow.transact.call_count == 3, "with a key, the start does not wait"


async def test_a_lock_on_the_webhooks_does_not_delay_a_destination(access: Access, database: Database):
    stream = make_destination(access).stream
    with as_owner(access) as owner, owner.transaction():
        owner.execute("LOCK webhooks")
        assert await Targets(database, KEY, StillClock()).get("acme", {stream: 0}) == {stream: Target([SHARED])}


async def test_a_secret_encrypted_with_a_lost_key_is_skipped(access: Access):
    destination, lost = make_destination(access), DeploymentKey(bytes(32))

    async def target_of(destination: Destination) -> Target:
        async with delivering(access) as database:
            return (await Targets(database, KEY, lambda: 0.0).get(destination.tenant, {destination.stream: 0}))[
                destination.stream
            ]

    sql(
        access,
        "INSERT INTO destination_secrets (tenant, stream, scheme, encrypted, sign_until)"
        " VALUES (%s, %s, 'v1', %s, clock_timestamp() + interval '1 day')",
        [destination.tenant, destination.stream, lost.encrypt(destination.tenant, destination.stream, SHARED)],
    )
    assert (await target_of(destination)).secrets == [SHARED]
    sql(access, "DELETE FROM destination_secrets WHERE sign_until IS NULL")
    assert (await target_of(destination)).fault is Code.SECRET_UNUSABLE


async def test_a_destination_that_takes_a_stream_id_after_a_failover_gets_its_own_secret(
    access: Access, database: Database
):
    lost, own, sender, clock = make_destination(access, queued=1), make_secret(Scheme.V1), at_once(), StillClock()
    worker = batch_worker(database, sender, clock=clock)
    await run_batch(worker)
    sql(access, "UPDATE destinations SET destination = 'other'")
    sql(access, "UPDATE destination_secrets SET encrypted = %s", [KEY.encrypt(lost.tenant, lost.stream, own)])
    fill(access, lost, 1)
    clock.now_s += TARGET_TTL_S / 2
    await run_batch(worker)
    assert [request.secrets for request in sender.begun] == [[SHARED], [own]]


async def test_a_restored_key_file_needs_no_restart(access: Access, tmp_path: Path):
    destination, now_s, file = make_destination(access), 0.0, tmp_path / "deployment.key"
    async with delivering(access) as database:
        targets = Targets(database, DeploymentKey(bytes(32)), lambda: now_s, file)
        with capture_logs() as logged:
            await targets.get(destination.tenant, {destination.stream: 0})
        assert logged[0]["file"] == str(file)
        assert "Copy the current key" in logged[0]["advice"]
        write_private(file, bytes(range(32)))
        now_s = TARGET_TTL_S + 0.1
        assert (await targets.get(destination.tenant, {destination.stream: 0}))[destination.stream].secrets == [SHARED]


async def test_a_wrong_key_file_does_not_replace_the_right_key(access: Access, tmp_path: Path):
    """A regenerated file stopped the pushes of running workers."""
    destination, now_s, file = make_destination(access), 0.0, tmp_path / "deployment.key"
    write_private(file, bytes(32))
    sql(access, "INSERT INTO deployment_key (fingerprint) VALUES (%s)", [KEY.fingerprint])
    async with delivering(access) as database:
        targets = Targets(database, KEY, lambda: now_s, file)
        now_s = TARGET_TTL_S + 0.1
        assert (await targets.get(destination.tenant, {destination.stream: 0}))[destination.stream].secrets == [SHARED]


@pytest.mark.parametrize("is_recreated", [True, False])
async def test_the_next_push_has_the_new_secret(access: Access, database: Database, tmp_path: Path, is_recreated: bool):
    """The cached secret signed for five more seconds, and the receiver's 401 cost an attempt."""
    destination, sender, file = make_destination(access, "erp", queued=1), at_once(), tmp_path / "deployment.key"
    write_private(file, bytes(range(32)))
    clock = StillClock()
    one = batch_worker(database, sender, clock=clock)
    await run_batch(one)
    async with Database(access.of(Part.ADMIN), prepare=True, size=1) as admin:
        operator = Operator(admin, Settings(deployment_key_file=str(file)), "ada", "acme")
        if is_recreated:
            await destinations.delete_destination(operator, destinations.DestinationName("apollo", "erp"))
            new = destinations.NewDestination("apollo", "erp", "push", "https://example.net/")
            [secret] = (await destinations.create_destination(operator, new)).secrets
        else:
            rotation = destinations.SecretRotation("apollo", "erp", overlap_s=0)
            [secret] = (await destinations.rotate_secret(operator, rotation)).secrets
    fill(access, destination, 1)
    clock.now_s += TARGET_TTL_S / 2
    await run_batch(one)
    assert [for_receiver(each) for each in sender.begun[-1].secrets] == [secret.receiver]
