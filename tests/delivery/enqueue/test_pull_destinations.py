"""Enrolment creates a pull destination for the device in each of its projects."""

from collections.abc import AsyncIterator, Callable

import pytest

from fleet import as_owner, local_operator
from outgoing import new_destination, new_tenant
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.registry.devices import NewInvitation, invite_device
from postseal.registry.enrolment import enrol
from postseal.wire import ed25519
from postseal.wire.proofs import sign_proof

pytestmark = pytest.mark.anyio


@pytest.fixture
async def admin(access: Access) -> AsyncIterator[Database]:
    new_tenant(access, "acme", "apollo", "zeus")
    async with Database(access.of(Part.ADMIN), prepare=True) as database:
        yield database


async def enrol_in(
    admin: Database,
    seed: bytes,
    *projects: str,
    adds_key: bool = False,
    on_invited: Callable[[], object] = lambda: None,
) -> None:
    invitation = await invite_device(
        local_operator(admin), NewInvitation("device-01", list(projects), adds_key=adds_key)
    )
    on_invited()
    public_key = ed25519.public_key(seed)
    keyid = ed25519.thumbprint(public_key)
    for _ in range(2):  # an answer was lost
        await enrol(
            admin,
            tenant="acme",
            code=invitation.code,
            public_key=public_key,
            proof=sign_proof(seed, code=invitation.code, device="device-01", keyid=keyid, tenant="acme"),
            credential_lifetime_s=60,
            overlap_s=60,
            max_pending=17,
        )


def pulled(access: Access) -> list[tuple[str, str, str, int, int]]:
    with as_owner(access) as owner:
        return owner.execute(
            "SELECT project, destination, mode, max_pending, settled FROM destinations"
            " JOIN destination_health USING (tenant, stream) ORDER BY project"
        ).fetchall()


async def test_enrolment_creates_one_destination_per_project(admin: Database, access: Access):
    seed = ed25519.generate()
    await enrol_in(admin, seed, "apollo")
    assert pulled(access) == [("apollo", "device-01", "pull", 17, 0)]
    await enrol_in(admin, seed, "zeus", "apollo", adds_key=True)
    assert pulled(access) == [("apollo", "device-01", "pull", 17, 0), ("zeus", "device-01", "pull", 17, 0)]


async def test_existing_destination_is_unchanged(admin: Database, access: Access):
    await enrol_in(admin, ed25519.generate(), "apollo", on_invited=lambda: new_destination(access, "device-01"))
    assert pulled(access) == [("apollo", "device-01", "push", 1000, 0)]
