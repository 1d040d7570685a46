"""Choosing a tenant and a project."""

from typing import LiteralString

from msgspec import Struct

from postseal.console.rendering import redirect
from postseal.console.visit import NONE, PAGE_ROWS, NamePrefix, Page, Visit
from postseal.http.responses import Response
from postseal.registry.fields import Id, Request


class TenantQuery(Request):
    """A page of the tenants whose names start with `search`."""

    search: NamePrefix = ""
    after: Id = ""


class _Tenant(Struct):
    tenant: str
    projects: list[str]


LIST: LiteralString = """
SELECT tenant, ARRAY(
    SELECT project FROM projects p
    WHERE p.tenant = t.tenant AND (%(allowed_projects)s::text[] IS NULL OR project = ANY (%(allowed_projects)s))
    ORDER BY project
) AS projects
FROM tenants t
WHERE tenant > %(after)s AND tenant BETWEEN coalesce(%(own)s, %(search)s) AND coalesce(%(own)s, %(search)s || '~')
  AND NOT EXISTS (SELECT FROM fences f WHERE f.tenant = t.tenant AND state = 'deleted')
ORDER BY tenant LIMIT %(limit)s
"""


async def list_page(visit: Visit, query: TenantQuery) -> Page:
    """List the session's tenants with their projects."""
    tenants = await visit.fetch(_Tenant, LIST, query, own=visit.grant.tenant, limit=PAGE_ROWS)
    return Page("projects.html", tenants=tenants, next=tenants[-1].tenant if len(tenants) == PAGE_ROWS else None)


async def home(visit: Visit, _: Request) -> Response:
    """Open the session's only project, or else the list of projects."""
    match await visit.fetch(_Tenant, LIST, TenantQuery(), own=visit.grant.tenant, limit=2):
        case [_Tenant(tenant, [project])]:
            return redirect(f"/{tenant}/{project}/now")
        case _:
            return redirect(f"/{NONE}/{NONE}/projects")
