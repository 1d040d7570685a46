"""A service role can store only JSON that a restore, a move and the audit log's readers can parse again."""

import asyncio
import json
from pathlib import Path
from typing import Any

import psycopg
import pytest
from inspection import contents

from fleet import enrol, local_operator
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.recovery.backup import back_up, restore
from postseal.registry.audit import EventQuery, list_events

AUDIT = """
INSERT INTO audit_events (tenant, account, action, outcome, detail, correlation_id)
VALUES ('acme', 'ada', 'test', 'done', %s::jsonb, gen_random_uuid())
"""
PLATFORM_AUDIT = """
INSERT INTO platform_audit_events (account, action, detail, correlation_id)
VALUES ('ada', 'test', %s::jsonb, gen_random_uuid())
"""
REPORT = "UPDATE presence SET rejected_events = %s::jsonb"
KIND = "INSERT INTO kinds (tenant, kind, schema, account) VALUES ('acme', 'acme.test', %s::json, 'ada')"


def nested(levels: int) -> str:
    return '{"a":' * levels + "1" + "}" * levels


def store(access: Access, part: Part, statement: str, text: str) -> None:
    with psycopg.connect(access.of(part), options="-c search_path=postseal") as connection:
        connection.execute(statement.encode(), [text])


FORGED = {
    "deep": nested(5000),
    "a long integer": '{"a": [1e5000]}',
    "long only as text": '{"a": [' + "1e-16000," * 1100 + "0]}",
}


@pytest.mark.parametrize("text", FORGED.values(), ids=FORGED)
def test_jsonb_that_cannot_be_read_again_is_refused(access: Access, text: str):
    """Regression: one audit event made every later backup useless, and `audit list` failed."""
    enrol(access)
    store(access, Part.ADMIN, "INSERT INTO presence VALUES ('acme', %s, 'apollo')", "sensor")
    for part, statement in ((Part.INGEST, AUDIT), (Part.ADMIN, PLATFORM_AUDIT), (Part.INGEST, REPORT)):
        with pytest.raises(psycopg.errors.CheckViolation):
            store(access, part, statement, text)


@pytest.mark.parametrize(("statement", "text"), [(KIND, nested(5000)), (AUDIT, "[1]")], ids=["kind", "detail"])
def test_a_deep_kind_and_a_detail_that_is_no_object_are_refused(access: Access, statement: str, text: str):
    enrol(access)
    with pytest.raises(psycopg.errors.CheckViolation):
        store(access, Part.ADMIN, statement, text)


def test_json_at_the_limits_is_restored_and_listed(access: Access, archive: Path, target: Access):
    async def list_details() -> list[Any]:
        async with Database(target.of(Part.ADMIN), prepare=False, size=1) as admin:
            page = await list_events(local_operator(admin, "acme"), EventQuery(action="test"))
        return [event.detail for event in page.items]

    enrol(access)
    details = [json.loads(nested(32)), {"number": -(10**100), "digits": "9" * 5000}]
    for detail in details:
        store(access, Part.INGEST, AUDIT, json.dumps(detail))
    store(access, Part.ADMIN, KIND, nested(4000))
    back_up(access, archive)
    restore(target, archive, "os:ada")
    assert contents(target)["kinds"] == contents(access)["kinds"]
    assert asyncio.run(list_details()) == details
