"""Writing the activity of several tenants' devices."""

from dataclasses import replace
from typing import LiteralString

import pytest
from structlog.testing import capture_logs

from fleet import as_owner, enrol
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.errors import Reason, Refusal
from postseal.registry.presence import Presence

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize(
    "fault",
    [
        "SELECT FROM presence WHERE tenant = 'acme' FOR UPDATE",
        (
            "UPDATE presence SET accepted = 9223372036854775807, day = (now() AT TIME ZONE 'UTC')::date "
            "WHERE tenant = 'acme'; COMMIT"
        ),
    ],
    ids=["locked", "failing"],
)
async def test_one_tenants_row_does_not_lose_the_activity_of_others(access: Access, fault: LiteralString) -> None:
    callers = [enrol(access, tenant=tenant).inbound(b"").caller for tenant in ("aaa", "acme", "zzz")]
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO presence (tenant, device, project) SELECT tenant, device, 'apollo' FROM devices "
            "ON CONFLICT DO NOTHING"
        )
        async with Database(access.of(Part.INGEST), prepare=True) as database:
            presence = Presence(database)
            for caller in callers:
                activity = presence.on_seen(caller)
                assert activity
                activity.accepted["apollo"] = 1
            owner.execute("BEGIN")
            owner.execute(fault)
            with capture_logs() as logged:
                await presence.flush()
        assert owner.execute("SELECT tenant FROM presence WHERE accepted = 1 ORDER BY 1").fetchall() == [
            ("aaa",),
            ("zzz",),
        ]
    assert [line["tenant"] for line in logged if line["event"] == "presence_not_written"] == ["acme"]


async def test_a_conflict_marks_a_device_as_cloned_only_in_its_project(access: Access) -> None:
    """Regression: the credential of a project that the device had left raised an alert in its new project."""
    caller = enrol(access).inbound(b"").caller
    with as_owner(access) as owner:
        owner.execute("INSERT INTO projects (tenant, project) VALUES ('acme', 'gemini')")
        owner.execute(
            "INSERT INTO presence SELECT tenant, device, project FROM devices JOIN projects USING (tenant) "
            "ON CONFLICT DO NOTHING"
        )
        async with Database(access.of(Part.INGEST), prepare=True) as database:
            presence = Presence(database)
            presence.on_verdict(caller, "apollo", Refusal(Reason.SEQUENCE_CONFLICT, bytes(16)))
            await presence.flush()
        cloned = owner.execute("SELECT project, cloned_at IS NOT NULL FROM presence ORDER BY 1").fetchall()
    assert cloned == [("apollo", True), ("gemini", False)]


async def test_a_fault_of_the_whole_table_is_not_tried_for_every_tenant(access: Access) -> None:
    """Each attempt cost a connection, a warning and possibly a lock timeout."""
    caller = enrol(access).inbound(b"").caller
    with as_owner(access) as owner:
        owner.execute(f"REVOKE ALL ON presence FROM {access.prefix}_ingest".encode())
    async with Database(access.of(Part.INGEST), prepare=True) as database:
        presence = Presence(database)
        for number in range(20):
            presence.on_seen(replace(caller, tenant=f"tenant-{number}"))
        with capture_logs() as logged:
            await presence.flush()
    assert [line["event"] for line in logged].count("presence_not_written") == 3
