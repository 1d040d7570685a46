"""No tenant can make a list so long that one read of it blocks the process."""

from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec import Struct, inspect, structs

from fleet import as_owner, enrol
from postseal.database.access import Access
from postseal.errors import AdminError
from postseal.feed import subscriptions, webhooks
from postseal.registry import devices, keys, retention, streams
from postseal.registry.fields import Request
from postseal.registry.operation import AnyOperation, Operator, load_operations
from postseal.wire import ed25519
from postseal.wire.envelope import to_base64url

pytestmark = pytest.mark.anyio

BOUNDS = {
    "list_tenants": "creating a tenant needs access to the database",
    "list_projects": "creating a project needs access to the database",
    "list_logins": "allowing a login needs access to the database",
    "list_signing_keys": "creating a signing key needs access to the database",
    "list_kinds": "MAX_KINDS",
    "list_holds": "MAX_HOLDS",
    "list_rejected_events": "MAX_LISTED for each project",
    "show_retention": "MAX_HOLDS, and the projects",
    "show_device": "the projects",
    "check_removal": "the projects, and 20 destinations",
    "show_stream": "the setting `window`",
    "show_delivery": "MAX_ATTEMPTS_SHOWN",
    "show_broadcast": "MAX_REFUSALS_SHOWN",
}
"""The reads that return a list and have no `limit`, with the bound of the list."""


def test_every_list_has_a_limit_or_a_known_bound() -> None:
    unlimited = {
        each.function.__name__
        for each in load_operations()
        if each.method == "GET"
        and "limit" not in each.fields
        and "ListType(" in repr(inspect.type_info(each.result_type))
    }
    assert unlimited == BOUNDS.keys()


ROWS = """
INSERT INTO streams (tenant, project, producer) VALUES ('acme', 'apollo', 'c'), ('acme', 'apollo.2', 'a');
INSERT INTO subscriptions SELECT tenant, project, producer, 1 FROM streams;
INSERT INTO subscription_cursors SELECT tenant, project, subscription, 1 FROM subscriptions;
INSERT INTO webhooks (tenant, project, subscription, url, format, envelopes, max_items, batch_items)
SELECT tenant, project, subscription, 'https://example.com', 'json', false, 1, 1 FROM subscriptions
WHERE subscription <> 'b';
INSERT INTO invitations (code_hash, tenant, device, account, projects, adds_key, reach, expires_at)
SELECT sha256(n::text::bytea), 'acme', device, 'a', '{apollo}', false, '{apollo}',
       date_trunc('second', now()) + interval '1 hour' + n * interval '400 microseconds'
FROM unnest('{b,a,a,a}'::text[]) WITH ORDINALITY AS wanted (device, n) ORDER BY n DESC;
"""


@pytest.mark.parametrize(
    ("read", "filters", "sizes"),
    [
        (streams.list_streams, {}, [1, 1, 1, 1, 0]),
        (streams.list_streams, {"project": "apollo"}, [1, 1, 0]),
        (subscriptions.list_subscriptions, {}, [1, 1, 1, 1, 0]),
        (subscriptions.show_lag, {"project": "apollo.2"}, [1, 1, 0]),
        (webhooks.list_webhooks, {}, [1, 1, 1, 0]),
        (devices.list_invitations, {}, [1, 2, 1, 0]),  # Two invitations expire in the same millisecond.
    ],
)
async def test_pages_add_up_to_the_list(
    operator: Operator, access: Access, read: AnyOperation, filters: dict[str, str], sizes: list[int]
) -> None:
    enrol(access, "b")
    enrol(access, "d", project="apollo.2")
    with as_owner(access) as owner:
        owner.execute(ROWS)
    request = read.request_type(**filters, limit=1)
    pages: list[Any] = [await read(operator, request)]
    while pages[-1].next and len(pages) <= len(sizes):
        pages.append(await read(operator, structs.replace(request, after=pages[-1].next)))
    assert [len(page.items) for page in pages] == sizes
    assert [item for page in pages for item in page.items] == (await read(operator, read.request_type(**filters))).items


async def test_a_tenant_has_at_most_100_holds(operator: Operator, access: Access) -> None:
    """The console took 8 seconds to render 100,000 holds."""
    enrol(access)
    enrol(access, tenant="other")
    with as_owner(access) as owner:
        owner.execute("INSERT INTO holds SELECT tenant, n, 'x', 'a' FROM tenants, generate_series(1, 99) AS n")
    await retention.place_hold(operator, retention.NewHold("last", "x"))
    with pytest.raises(AdminError, match="has 100 holds"):
        await retention.place_hold(operator, retention.NewHold("excess", "x"))
    assert len((await retention.list_holds(operator, Request())).items) == 100
    await retention.release_hold(operator, retention.Release("last", "x"))
    await retention.place_hold(operator, retention.NewHold("excess", "x"))


async def test_revoked_keys_cannot_accumulate_without_limit(operator: Operator, access: Access) -> None:
    """A consumer gets all keys of a producer in one response."""
    enrol(access, "d1")
    with as_owner(access) as owner:
        owner.execute("""
            INSERT INTO keys (tenant, keyid, device, public_key, state)
            SELECT 'acme', lpad(n::text, 43, '0'), 'd1', sha256(''), 'revoked' FROM generate_series(1, 998) AS n
        """)
    last, excess = (keys.NewKey("d1", to_base64url(ed25519.public_key(ed25519.generate()))) for _ in range(2))
    await keys.register_key(operator, last)
    with pytest.raises(AdminError, match="has had 1000 keys"):
        await keys.register_key(operator, excess)


class Number(Struct):
    """A row."""

    n: int


async def test_other_tenants_run_while_many_rows_are_decoded(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A bulk change first reads all the destinations or credentials that it covers."""
    monkeypatch.setattr("postseal.registry.operation.pause_if_busy", pause := AsyncMock())
    rows = await operator.transact(Operator.fetch, Number, "SELECT generate_series(1, 2500) AS n")
    assert [row.n for row in rows] == list(range(1, 2501))
    assert [call.args for call in pause.await_args_list] == [("acme",)] * 2
