"""The worker's cache of secrets."""

from pathlib import Path

import pytest
from queueing import KEY, SHARED, delivering, make_destination, sql
from structlog.testing import capture_logs

from outgoing import Destination
from postseal.database.access import Access
from postseal.delivery.push.secrets import DeploymentKey
from postseal.delivery.worker import TARGET_TTL_S, Target, Targets
from postseal.private_files import write_private
from postseal.rules.delivery import Code

pytestmark = pytest.mark.anyio


async def test_a_secret_encrypted_with_a_lost_key_is_skipped(access: Access):
    destination, lost = make_destination(access), DeploymentKey(bytes(32))

    async def target_of(destination: Destination) -> Target:
        async with delivering(access) as database:
            return (await Targets(database, KEY, lambda: 0.0).get(destination.tenant, [destination.stream]))[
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


async def test_a_restored_key_file_needs_no_restart(access: Access, tmp_path: Path):
    destination, now_s, file = make_destination(access), 0.0, tmp_path / "deployment.key"
    async with delivering(access) as database:
        targets = Targets(database, DeploymentKey(bytes(32)), lambda: now_s, file)
        with capture_logs() as logged:
            await targets.get(destination.tenant, [destination.stream])
        assert logged[0]["file"] == str(file)
        assert "Restore" in logged[0]["advice"]
        write_private(file, bytes(range(32)))
        now_s = TARGET_TTL_S + 0.1
        assert (await targets.get(destination.tenant, [destination.stream]))[destination.stream].secrets == [SHARED]


async def test_a_wrong_key_file_does_not_replace_the_right_key(access: Access, tmp_path: Path):
    """A regenerated file stopped the pushes of running workers."""
    destination, now_s, file = make_destination(access), 0.0, tmp_path / "deployment.key"
    write_private(file, bytes(32))
    sql(access, "INSERT INTO deployment_key (fingerprint) VALUES (%s)", [KEY.fingerprint])
    async with delivering(access) as database:
        targets = Targets(database, KEY, lambda: now_s, file)
        now_s = TARGET_TTL_S + 0.1
        assert (await targets.get(destination.tenant, [destination.stream]))[destination.stream].secrets == [SHARED]
