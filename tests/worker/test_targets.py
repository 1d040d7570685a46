"""The worker's cache of URLs and secrets."""

from pathlib import Path

import pytest
from mailing import KEY, NOWHERE, SHARED, Box, delivering, make_box
from structlog.testing import capture_logs

from fleet import as_owner
from postseal.database.access import Access
from postseal.delivery.push.secrets import DeploymentKey
from postseal.delivery.worker import TARGET_TTL_S, Target, Targets
from postseal.private_files import write_private
from postseal.rules.delivery import Code

pytestmark = pytest.mark.anyio

ELSEWHERE = "https://elsewhere.example/hook"


async def test_a_new_url_takes_effect_when_the_cache_expires(access: Access):
    box, now_s = make_box(access), 0.0
    async with delivering(access) as database:
        targets = Targets(database, KEY, lambda: now_s)

        async def url() -> str:
            return (await targets.get(box.tenant, [box.stream]))[box.stream].url

        assert await url() == NOWHERE
        with as_owner(access) as owner:
            owner.execute("UPDATE destinations SET url = %s", [ELSEWHERE])
        now_s = TARGET_TTL_S - 0.1
        assert await url() == NOWHERE
        now_s = TARGET_TTL_S + 0.1
        assert await url() == ELSEWHERE


async def test_a_secret_encrypted_with_a_lost_key_is_skipped(access: Access):
    box, lost = make_box(access), DeploymentKey(bytes(32))

    async def target_of(box: Box) -> Target:
        async with delivering(access) as database:
            return (await Targets(database, KEY, lambda: 0.0).get(box.tenant, [box.stream]))[box.stream]

    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO destination_secrets (tenant, stream, scheme, encrypted, sign_until)"
            " VALUES (%s, %s, 'v1', %s, clock_timestamp() + interval '1 day')",
            [box.tenant, box.stream, lost.encrypt(box.tenant, box.stream, SHARED)],
        )
    assert (await target_of(box)).secrets == [SHARED]
    with as_owner(access) as owner:
        owner.execute("DELETE FROM destination_secrets WHERE sign_until IS NULL")
    assert (await target_of(box)).fault is Code.SECRET_UNUSABLE


async def test_a_restored_key_file_needs_no_restart(access: Access, tmp_path: Path):
    box, now_s, file = make_box(access), 0.0, tmp_path / "deployment.key"
    async with delivering(access) as database:
        targets = Targets(database, DeploymentKey(bytes(32)), lambda: now_s, file)
        with capture_logs() as logged:
            await targets.get(box.tenant, [box.stream])
        assert logged[0]["file"] == str(file)
        assert "Restore" in logged[0]["advice"]
        write_private(file, bytes(range(32)))
        now_s = TARGET_TTL_S + 0.1
        assert (await targets.get(box.tenant, [box.stream]))[box.stream].secrets == [SHARED]


async def test_a_wrong_key_file_does_not_replace_the_right_key(access: Access, tmp_path: Path):
    """A regenerated file stopped the pushes of running workers."""
    box, now_s, file = make_box(access), 0.0, tmp_path / "deployment.key"
    write_private(file, bytes(32))
    with as_owner(access) as owner:
        owner.execute("INSERT INTO deployment_key (fingerprint) VALUES (%s)", [KEY.fingerprint])
    async with delivering(access) as database:
        targets = Targets(database, KEY, lambda: now_s, file)
        now_s = TARGET_TTL_S + 0.1
        assert (await targets.get(box.tenant, [box.stream]))[box.stream].secrets == [SHARED]
