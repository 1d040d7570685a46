"""Each service role has only the privileges that it needs."""

import re
from datetime import timedelta
from typing import Any

import psycopg
import pytest
from psycopg import errors

from fleet import as_owner, enrol
from postseal.database.access import Access
from postseal.database.migrate import compare_grants, listed_grants, migrations
from postseal.database.pool import Part, connect
from postseal.database.transaction import in_transaction
from postseal.registry.feed import MIN_AGE

DENIED = errors.InsufficientPrivilege


def as_part(access: Access, part: Part) -> psycopg.Connection[tuple[Any, ...]]:
    """Connect as a service role."""
    return psycopg.connect(access.of(part), autocommit=True, options="-c search_path=postseal")


@pytest.mark.anyio
async def test_the_database_has_exactly_the_grants_of_the_migrations(shared_access: Access):
    """Fails if a migration uses a form of GRANT or REVOKE that `postseal verify` does not understand."""
    async with await connect(shared_access.owner, prepare=False) as connection:
        assert await in_transaction(connection, compare_grants) == []
    assert not [line for line in listed_grants("postseal") if "PUBLIC" in line]
    with as_owner(shared_access) as owner:
        query = "SELECT rolname, rolcanlogin FROM pg_roles r JOIN pg_namespace ON r.oid = nspowner WHERE nspname = %s"
        assert owner.execute(query, ["postseal"]).fetchone() == ("postseal_owner", False)


def test_each_component_connects_as_its_own_role_and_cannot_switch(shared_access: Access):
    for part in Part:
        with as_part(shared_access, part) as connection:
            assert connection.execute("SELECT current_user").fetchone() == (f"postseal_{part}",)
            for other in [f"postseal_{each}" for each in Part if each != part] + ["postseal_owner", "postgres"]:
                with pytest.raises(DENIED):
                    connection.execute(f"SET ROLE {other}".encode())


TABLES = {table for each in migrations() for table in re.findall(r"CREATE TABLE (\w+)", each.text)}
CANNOT: dict[Part, list[str]] = {
    Part.INGEST: [
        "UPDATE audit_events SET outcome = ''",
        "DELETE FROM audit_events",
        "TRUNCATE audit_events",
        "SELECT FROM audit_events",
        "SELECT FROM platform_audit_events",
        "INSERT INTO platform_audit_events (action, correlation_id) VALUES ('x', gen_random_uuid())",
        "UPDATE identities SET sequence = 2",
        "DELETE FROM identities",
        "UPDATE payloads SET payload = ''",
        "DELETE FROM payloads",
        "UPDATE streams SET floor = 1",
        "UPDATE streams SET retired = true",
        "DELETE FROM streams",
        "INSERT INTO streams (tenant, project, producer) VALUES ('acme', 'apollo', 'x')",
        "UPDATE keys SET state = 'active'",
        "INSERT INTO keys (tenant, keyid, device, public_key) VALUES ('acme', '', '', '')",
        "UPDATE credentials SET revoked_at = NULL",
        "DELETE FROM credentials",
        "SELECT FROM invitations",
        "SELECT nextval('stream_ids')",
    ],
    Part.ADMIN: [
        "UPDATE audit_events SET outcome = ''",
        "DELETE FROM audit_events",
        "TRUNCATE audit_events",
        "UPDATE platform_audit_events SET action = ''",
        "DELETE FROM platform_audit_events",
        "SELECT secret_hash FROM credentials",
        "UPDATE credentials SET projects = '{}'",
        "SELECT FROM identities",
        "INSERT INTO identities VALUES ('acme', 1, 1, gen_random_uuid(), gen_random_uuid(), '', '', now())",
        "UPDATE identities SET sequence = 2",
        "DELETE FROM identities",
        "INSERT INTO payloads VALUES ('acme', 1, 1, NULL, '', '')",
        "UPDATE payloads SET payload = ''",
        "DELETE FROM payloads",
        "DELETE FROM streams",
        "DELETE FROM keys",
        "UPDATE keys SET public_key = ''",
        "DELETE FROM devices",
        "SELECT payload FROM payloads",
        "UPDATE payloads SET expires_at = now()",
        "UPDATE delivery_expiries SET sequence = 1",
        "DELETE FROM delivery_expiries",
        "SELECT encrypted FROM destination_secrets",
        "UPDATE destination_secrets SET encrypted = ''",
        "UPDATE destinations SET stream = 0",
        "DELETE FROM destinations",
        "INSERT INTO deliveries (tenant) VALUES ('acme')",
        "UPDATE deliveries SET content_hash = ''",
        "DELETE FROM deliveries",
        "UPDATE queue SET attempt = 0",
        "UPDATE queue SET token = NULL",
        "UPDATE settlements SET settled_at = now()",
        "UPDATE holds SET reason = ''",
        "INSERT INTO attempts (tenant) VALUES ('acme')",
        "DELETE FROM attempts",
        "SELECT data FROM intents",
        "SELECT * FROM intents",
        "INSERT INTO intents (tenant) VALUES ('acme')",
        "UPDATE intents SET due_at = now()",
        "UPDATE signing_keys SET public_key = ''",
        "DELETE FROM signing_keys",
        "UPDATE enqueue_logins SET login = ''",
        "SELECT may_enqueue('acme', 'apollo')",
    ],
    Part.DELIVERY: [
        "SELECT FROM audit_events",
        "UPDATE audit_events SET outcome = ''",
        "DELETE FROM audit_events",
        "TRUNCATE audit_events",
        "INSERT INTO platform_audit_events (action, correlation_id) VALUES ('x', gen_random_uuid())",
        "SELECT FROM credentials",
        "SELECT account FROM devices",  # Broadcasts read only which projects a device has left.
        "SELECT FROM keys",
        "UPDATE streams SET contiguous = 0",
        "INSERT INTO identities (tenant) VALUES ('acme')",
        "UPDATE feeds SET head = 0",
        "UPDATE webhooks SET url = ''",
        "INSERT INTO destinations (tenant) VALUES ('acme')",
        "UPDATE destinations SET url = ''",
        "UPDATE destinations SET max_pending = 1",
        "DELETE FROM destinations",
        "INSERT INTO destination_secrets (tenant) VALUES ('acme')",
        "UPDATE destination_secrets SET sign_until = NULL",
        "DELETE FROM destination_secrets",
        "INSERT INTO destination_health (tenant) VALUES ('acme')",
        "DELETE FROM destination_health",
        "INSERT INTO signing_keys (tenant) VALUES ('acme')",
        "UPDATE signing_keys SET state = 'active'",
        "UPDATE deliveries SET content_hash = ''",
        "DELETE FROM deliveries",
        "UPDATE payloads SET payload = ''",
        "DELETE FROM payloads",
        "UPDATE queue SET sequence = 1",
        "UPDATE attempts SET code = ''",
        "DELETE FROM attempts",
        "UPDATE settlements SET state = 'delivered'",
        "DELETE FROM settlements",
        "INSERT INTO intents (tenant) VALUES ('acme')",
        "UPDATE intents SET data = '{}'",
        "SELECT FROM enqueue_logins",
        "SELECT may_enqueue('acme', 'apollo')",
        "SELECT nextval('stream_ids')",
    ],
    Part.SWEEP: [
        "SELECT payload FROM payloads",
        "SELECT signature FROM payloads",
        "SELECT * FROM payloads",
        "UPDATE payloads SET expires_at = now()",
        "SELECT FROM payloads FOR UPDATE",
        "UPDATE expired_payloads SET sequence = 1",
        "UPDATE delivery_expiries SET expires_at = now()",
        "TRUNCATE payloads",
        "INSERT INTO payloads VALUES ('acme', 1, 1, NULL, '', '')",
        "SELECT FROM identities",
        "DELETE FROM identities",
        "SELECT FROM streams",
        "SELECT FROM audit_events",
        "DELETE FROM audit_events",
        "SELECT FROM credentials",
        "SELECT FROM deliveries",
        "SELECT FROM queue",
        "SELECT FROM destination_secrets",
        "SELECT FROM intents",
        "SELECT created_at FROM tenants",
        "SELECT payload_retention FROM tenants",
        "SELECT FROM projects",
        "SELECT reason FROM holds",
        *(
            statement.format(table)
            for table in TABLES
            for statement in ("DELETE FROM {}", "INSERT INTO {} DEFAULT VALUES", "TRUNCATE {}")
        ),
    ],
}
# What an application can do with intents, the only other table, is in test_intents.py.
NOTHING_ELSE = [
    statement.format(table)
    for table in TABLES - {"intents", "schema_migrations"}
    for statement in ("SELECT FROM {}", "DELETE FROM {}", "INSERT INTO {} DEFAULT VALUES", "TRUNCATE {}")
]
EVERY_PART_CANNOT = [
    "CREATE TABLE mine ()",
    "CREATE FUNCTION mine() RETURNS int LANGUAGE sql AS 'SELECT 1'",
    "ALTER TABLE audit_events ADD COLUMN mine int",
    "DROP TABLE audit_events",
    "INSERT INTO audit_events (at) VALUES ('2020-01-01')",
    "INSERT INTO audit_events (id) OVERRIDING SYSTEM VALUE VALUES (0)",
    "INSERT INTO platform_audit_events (at) VALUES ('2020-01-01')",
    "INSERT INTO platform_audit_events (id) OVERRIDING SYSTEM VALUE VALUES (0)",
    "INSERT INTO broadcasts (number) OVERRIDING SYSTEM VALUE VALUES (0)",
    "INSERT INTO settlements (settled_at) VALUES ('infinity')",
    "INSERT INTO tenants (tenant, created_at) VALUES ('forged', 'infinity')",
    "INSERT INTO timelines (began_at) VALUES ('infinity')",
    "INSERT INTO schema_migrations (version, name) VALUES (9999, 'x')",
    "DELETE FROM schema_migrations",
    "CREATE ROLE mine",
    "SELECT pg_read_file('/etc/passwd')",
    "COPY tenants FROM PROGRAM 'true'",
]


@pytest.mark.parametrize("part", list(Part))
def test_forbidden_statements_fail_with_insufficient_privilege(shared_access: Access, part: Part):
    statements = CANNOT[part] + EVERY_PART_CANNOT
    with as_part(shared_access, part) as connection:
        for statement in statements:
            with pytest.raises(DENIED):  # a failure shows the statement in its locals
                connection.execute(statement.encode())


@pytest.mark.parametrize("update", [b"UPDATE tenants", b"UPDATE projects"])
def test_the_admin_role_cannot_set_a_retention_below_one_day(access: Access, update: bytes):
    enrol(access, "d1")
    with as_part(access, Part.ADMIN) as admin, pytest.raises(psycopg.errors.CheckViolation):
        admin.execute(update + b" SET payload_retention = '23 hours'")


RETAINED = """
INSERT INTO tenants VALUES ('free'), ('held');
INSERT INTO holds (tenant, hold, reason, account) VALUES ('held', 'case', '', '');
INSERT INTO payloads (tenant, stream, sequence, expires_at, payload, signature, delivery) VALUES
    ('free', 1, 1, '2000-01-01', '', '', NULL), ('free', 1, 2, '9000-01-01', '', '', NULL),
    ('free', 2, 3, NULL, '', '', gen_random_uuid()), ('held', 3, 4, '2000-01-01', '', '', NULL);
"""


def test_the_sweep_role_deletes_only_expired_payloads_without_a_legal_hold(access: Access):
    with as_owner(access) as owner, as_part(access, Part.SWEEP) as sweep:
        owner.execute(RETAINED)
        assert sweep.execute("DELETE FROM expired_payloads RETURNING sequence").fetchall() == [(1,)]


def test_the_sweep_role_deletes_only_old_feed_ranges(access: Access):
    insert = "INSERT INTO feed_ranges VALUES ('acme', 'apollo', %s, 1, 1, 1, now() - %s, false)"
    with as_owner(access) as owner, as_part(access, Part.SWEEP) as sweep:
        owner.cursor().executemany(insert, [(1, MIN_AGE), (2, MIN_AGE - timedelta(hours=1))])
        sweep.execute("DELETE FROM old_feed_ranges")
        assert sweep.execute("SELECT last_position FROM feed_ranges").fetchall() == [(2,)]


def test_the_sweep_role_cannot_delete_a_payload_that_expires_after_its_snapshot(access: Access):
    with as_owner(access) as owner, as_part(access, Part.SWEEP) as sweep:
        sweep.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        owner.execute("INSERT INTO tenants VALUES ('held'); INSERT INTO payloads VALUES ('held', 1, 1, now(), '', '')")
        assert sweep.execute("SELECT FROM payloads").rowcount == 1
        owner.execute("INSERT INTO holds (tenant, hold, reason, account) VALUES ('held', 'case', '', '')")
        assert sweep.execute("DELETE FROM expired_payloads").rowcount == 0


def test_the_admin_role_sets_the_expiry_only_of_deliveries(access: Access):
    with as_owner(access) as owner, as_part(access, Part.ADMIN) as admin:
        owner.execute(RETAINED)
        assert admin.execute("UPDATE delivery_expiries SET expires_at = now() RETURNING sequence").fetchall() == [(3,)]


def test_an_application_can_do_nothing_else(application_login: str):
    """DROP OWNED would remove the policy that all applications share."""
    with psycopg.connect(application_login, autocommit=True, options="-c search_path=postseal") as connection:
        for statement in (*NOTHING_ELSE, *EVERY_PART_CANNOT, "DROP OWNED BY postseal_enqueue"):
            with pytest.raises(DENIED):
                connection.execute(statement.encode())
