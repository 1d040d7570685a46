"""Stored times that Python cannot represent. A database administrator or a thief can write them."""

from contextlib import suppress

import psycopg
import pytest
from console_site import ConsoleSite, Tenant

from fleet import as_owner

TIME_COLUMNS = """
SELECT t.attrelid::regclass::text, t.attname FROM pg_attribute t
JOIN pg_attribute tenant ON tenant.attrelid = t.attrelid AND tenant.attname = 'tenant'
JOIN pg_class c ON c.oid = t.attrelid AND c.relkind = 'r'
WHERE t.atttypid = 'timestamptz'::regtype
  AND c.relname IN ('credentials', 'devices', 'holds', 'identities', 'keys', 'key_uses', 'signing_keys')
"""


@pytest.mark.parametrize("at", ["infinity", "-infinity", "20000-01-01Z", "9999-12-31 23:59:59Z", "0044-03-15Z BC"])
def test_pages_show_rows_with_extreme_times(site: ConsoleSite, tenant: Tenant, at: str):
    with as_owner(site.access) as owner:
        for table, column in owner.execute(TIME_COLUMNS).fetchall():
            update = f"UPDATE {table} SET {column} = %s WHERE tenant = %s AND {column} IS NOT NULL"  # noqa: S608
            with suppress(psycopg.IntegrityError):
                owner.execute(update.encode(), [at, tenant.name])
    visitor = site.sign_in()
    assert [path for path in tenant.pages() if visitor.get(path).status != 200] == []
