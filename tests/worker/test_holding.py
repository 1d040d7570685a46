"""Mail follows its destination, whoever switched it, and also where they were cut off."""

import pytest
from mailing import Box, at_once, fill, make_box, make_worker, stages

from fleet import as_owner
from postseal.errors import Unavailable
from postseal.outbound import worker
from postseal.outbound.holding import move_mail
from postseal.postgres.access import Access
from postseal.postgres.database import Database
from until import until_async

pytestmark = pytest.mark.anyio


def switch(access: Access, box: Box, *, disabled: bool) -> None:
    """Disable or enable a destination, and die before its mail is moved."""
    values = "clock_timestamp(), disabled_reason = 'operator'" if disabled else "NULL, disabled_reason = NULL"
    with as_owner(access) as owner:
        owner.execute(f"UPDATE destinations SET disabled_at = {values} WHERE stream = %s".encode(), [box.stream])  # noqa: S608 - constants


def lanes(access: Access, box: Box) -> list[tuple[str]]:
    """In which lanes the mail of a box is."""
    with as_owner(access) as owner:
        return owner.execute("SELECT DISTINCT lane FROM queue WHERE stream = %s ORDER BY 1", [box.stream]).fetchall()


@pytest.mark.parametrize("mode", ["push", "pull"])
async def test_mail_follows_its_destination(access: Access, database: Database, mode: str):
    """More of it than one step moves; nothing else moves."""
    box, other = make_box(access, mode=mode), make_box(access, "crm")
    fill(access, box, 2100)
    fill(access, other, 1)
    for disabled, lane in ((True, "held"), (False, mode)):
        switch(access, box, disabled=disabled)
        await move_mail(database, box.tenant, box.stream)
        assert lanes(access, box) == [(lane,)]
    assert lanes(access, other) == [("push",)]


async def test_a_worker_mends_both_ways(access: Access, database: Database, monkeypatch: pytest.MonkeyPatch):
    """Mail that stayed in the workers' index is held, mail that stayed held is sent."""
    monkeypatch.setattr(worker, "MEND_EVERY_S", 0.1)
    left, pulled, held = make_box(access), make_box(access, "device-01", mode="pull"), make_box(access, "crm")
    for box in (left, pulled, held):
        fill(access, box, 5)
    switch(access, held, disabled=True)
    await move_mail(database, held.tenant, held.stream)
    switch(access, held, disabled=False)
    for box in (left, pulled):
        switch(access, box, disabled=True)
    async with make_worker(database, at_once()):
        await until_async(lambda: lanes(access, left) == lanes(access, pulled) == [("held",)])
        await until_async(lambda: stages(access, held) == {"delivered": 5})


async def test_a_destination_that_cannot_be_mended_holds_up_no_other(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    """One destination stays locked, and the other one fails once."""
    monkeypatch.setattr(worker, "MEND_EVERY_S", 0.1)
    locked, other = make_box(access), make_box(access, "crm")
    for box in (locked, other):
        fill(access, box, 1)
        switch(access, box, disabled=True)

    failed: set[int] = set()

    async def move(database: Database, tenant: str, stream: int) -> None:
        if stream == locked.stream or stream not in failed:
            failed.add(stream)
            raise Unavailable("its lock was not had in time")
        await move_mail(database, tenant, stream)

    monkeypatch.setattr(worker, "move_mail", move)
    async with make_worker(database, at_once()):
        await until_async(lambda: lanes(access, other) == [("held",)], within_s=10)


async def test_expiry_frees_room_without_a_claim(access: Access, database: Database, monkeypatch: pytest.MonkeyPatch):
    """Expired deliveries kept an offline device and a disabled destination full. A delivery in flight stays."""
    monkeypatch.setattr(worker, "EXPIRE_EVERY_S", 0.05, raising=False)
    offline, disabled = make_box(access, "device-01", mode="pull"), make_box(access, tenant="other")
    for box in (offline, disabled):
        fill(access, box, 602)
    switch(access, disabled, disabled=True)
    await move_mail(database, disabled.tenant, disabled.stream)
    with as_owner(access) as owner:
        owner.execute("UPDATE queue SET expires_at = now() + (sequence = 1)::int * interval '1 hour'")
        owner.execute(
            "UPDATE queue SET stage = 'leased', token = gen_random_uuid(), due_at = now() + interval '1 hour'"
            " WHERE sequence = 2"
        )
    async with make_worker(database, at_once()):
        await until_async(lambda: stages(access, offline, disabled) == {"expired": 1200, "fresh": 2, "leased": 2})
    with as_owner(access) as owner:
        assert owner.execute("SELECT settled FROM destination_health").fetchall() == [(600,), (600,)]
