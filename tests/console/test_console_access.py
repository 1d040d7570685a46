"""Who gets into the console, and what a session can see and change."""

import asyncio
import json
import socket
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from threading import Event
from typing import Any
from unittest.mock import Mock
from uuid import uuid4

import pytest
from console_site import PRIVATE, ConsoleSite, Tenant, Visitor, request, running_console

from fleet import as_owner, enrol, issue
from outgoing import decision, new_destination
from postseal.console import app
from postseal.console.app import PAGES
from postseal.console.sessions import end_sessions
from postseal.console.visit import operations
from postseal.database.access import Access
from postseal.database.pool import POOL_SIZE, TENANT_SHARES, UNKNOWN_TENANT
from postseal.errors import Unavailable
from postseal.limits import Rate, RateLimiter
from postseal.registry.fields import Request
from postseal.wire.envelope import decode_json
from turns import record_turns
from until import WAIT_LIMIT_S, until, waits_for_lock

RETIRE = "operations/retirement.retire_device?device=pump"


def test_every_page_needs_a_session(site: ConsoleSite, sample: Tenant):
    pages = [*sample.pages(), sample.base + "audit/export", sample.base + "audit/keys/export"]
    assert len(pages) == len(PAGES)
    unused_link = site.link().partition("#")[2]
    for cookie in ("", f"__Host-postseal={unused_link}"):
        for page in pages:
            assert Visitor(site.url, cookie).get(page).headers["Location"] == f"/sign-in#{page}"


def test_a_form_without_a_session_is_not_reopened_after_signing_in(site: ConsoleSite, sample: Tenant):
    for path in ("/sign-out", sample.base + RETIRE):
        assert Visitor(site.url).post(path).headers["Location"] == "/sign-in"


def test_a_strangers_connections_keep_nobody_out(access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.http.server.MAX_CONSOLE_CONNECTIONS", 4)
    monkeypatch.setattr("postseal.http.server.EVICTABLE_S", 600.0)
    with running_console(access, tmp_path) as site, ExitStack() as stack:
        host, cookie = site.url.removeprefix("http://"), site.sign_in().cookie
        kept, *strangers = (stack.enter_context(closing(HTTPConnection(host, timeout=60))) for _ in range(9))

        def show_page() -> int:
            kept.request("GET", "/-/-/projects", headers={"Cookie": cookie})
            with kept.getresponse() as response:
                response.read()
                return response.status

        assert show_page() == 200
        for stranger in strangers:
            stranger.connect()
        site.sign_in()
        assert show_page() == 200


def test_a_link_works_once(site: ConsoleSite):
    link, visitor = site.link(), Visitor(site.url)
    cookie, _, attributes = visitor.post("/sign-in", secret=link).headers["Set-Cookie"].partition("; ")
    assert cookie.startswith("__Host-")
    assert attributes == "Path=/; Secure; HttpOnly; SameSite=Strict"
    assert visitor.post("/sign-in", secret=link).status == 401


@pytest.mark.parametrize("cause", ["expiry", "logout"])
def test_links_and_sessions_end(site: ConsoleSite, bare: Tenant, cause: str):
    link, visitor, other = site.link(bare.name), site.sign_in(site.link(bare.name)), site.sign_in()
    if cause == "expiry":
        bare.sql("UPDATE console_sessions SET expires_at = now() - interval '1 minute' WHERE tenant = %s")
    else:
        site.portal.call(end_sessions, site.service.operator("os:ada", bare.name, None), Request())
    assert visitor.get(bare.base + "audit").status == 303
    assert visitor.post("/sign-in", secret=link).status == 401
    assert other.get(bare.base + "audit").status == 200


def test_a_logout_ends_a_session_whose_link_is_being_used(site: ConsoleSite, bare: Tenant):
    link = site.link(bare.name)
    with as_owner(site.access) as owner, ThreadPoolExecutor() as threads:
        with owner.transaction():  # Use the link as a sign-in does.
            owner.execute("CREATE TEMPORARY TABLE used ON COMMIT DROP AS TABLE console_sessions")
            owner.execute("DELETE FROM console_sessions WHERE tenant = %s", [bare.name])
            owner.execute("UPDATE used SET is_link = false, secret_hash = sha256(%s)", [link.encode()])
            owner.execute("INSERT INTO console_sessions SELECT * FROM used WHERE tenant = %s", [bare.name])
            operator = site.service.operator("os:ada", bare.name, None)
            ending = threads.submit(site.portal.call, end_sessions, operator, Request())
            until(lambda: ending.done() or waits_for_lock(site.access))
        assert ending.result().ended == 1
    assert bare.sql("SELECT is_link FROM console_sessions WHERE tenant = %s") == []


def test_strangers_cannot_take_the_connections_of_a_known_session(site: ConsoleSite, bare: Tenant):
    visitor = site.sign_in(site.link(bare.name))
    assert visitor.get(bare.base + "audit").status == 200
    with ExitStack() as stack:
        for _ in range(POOL_SIZE // TENANT_SHARES):
            stack.enter_context(
                site.portal.wrap_async_context_manager(site.service.admin._shares.permit(UNKNOWN_TENANT))
            )
        assert visitor.get(bare.base + "audit").status == 200


@pytest.mark.parametrize("has_all_tenants", [False, True])
def test_strangers_cannot_block_a_change(site: ConsoleSite, bare: Tenant, has_all_tenants: bool):
    link = site.link(None if has_all_tenants else bare.name)
    with ExitStack() as stack:
        for _ in range(POOL_SIZE // TENANT_SHARES):
            stack.enter_context(
                site.portal.wrap_async_context_manager(site.service.admin._shares.permit(UNKNOWN_TENANT))
            )
        assert site.sign_in(link).post(bare.base + RETIRE).status == 200


def test_signing_out_ends_a_copied_cookie(site: ConsoleSite):
    visitor = site.sign_in()
    assert visitor.post("/sign-out", csrf="").status == 403
    assert visitor.post("/sign-out").status == 303
    assert visitor.get("/").headers["Location"] == "/sign-in#/"


def test_a_failed_sign_out_says_that_the_session_remains(site: ConsoleSite, monkeypatch: pytest.MonkeyPatch):
    visitor = site.sign_in()
    assert "may still be signed in" in visitor.post("/sign-out", csrf="").text
    monkeypatch.setattr("postseal.console.sessions.Sessions.end", Mock(side_effect=Unavailable("an outage")))
    assert "may still be signed in" in visitor.post("/sign-out").text


def test_a_full_disk_refuses_only_operations(site: ConsoleSite, bare: Tenant, monkeypatch: pytest.MonkeyPatch):
    """Regression: the console refused sign-in and sign-out, and the browser got JSON instead of a page."""
    disk = Mock(has_room=False, has_reserve=False, free_bytes=0, min_free_bytes=64 << 20)
    monkeypatch.setattr(site.service.outbox.gate, "_disk", disk)
    visitor = site.sign_in()
    refused = visitor.post(bare.base + RETIRE)
    assert (refused.status, refused.headers["Content-Type"][:9]) == (503, "text/html")
    assert "almost full" in refused.text
    assert visitor.post("/sign-out").status == 303


def test_a_link_that_fails_in_an_outage_says_how_to_retry(site: ConsoleSite, monkeypatch: pytest.MonkeyPatch):
    """The page has neither the link's token nor a button that would send it again."""
    failing = Mock(side_effect=Unavailable("an outage"))
    monkeypatch.setattr("postseal.console.sessions.Sessions.start_with_link", failing)
    assert "open the link again" in Visitor(site.url).post("/sign-in", secret=site.link()).text


def test_a_failed_sign_in_keeps_the_chosen_rights(site: ConsoleSite):
    """Regression: the second attempt started a session that could write and see payloads."""
    visitor, checked = Visitor(site.url), r'name="(\w+)" checked'
    assert visitor.get("/sign-in").find(checked) == ["payloads"]
    assert visitor.post("/sign-in", secret=uuid4().hex, read_only="on").find(checked) == ["read_only"]


def test_a_session_ends_with_its_credential(site: ConsoleSite, bare: Tenant):
    token = issue(site.access, bare.name, None, ["apollo"], "operator")
    visitor = site.sign_in(token.reveal())
    assert visitor.get("/").headers["Location"] == bare.base + "now"
    [stored] = bare.sql("SELECT encrypted_credential FROM console_sessions WHERE tenant = %s")
    assert token.reveal().encode() not in stored
    bare.run("credentials.revoke_credential", credential=str(token.credential_id))
    assert visitor.get("/").headers["Location"] == "/sign-in#/"


def test_a_change_waits_for_a_revocation_in_progress(site: ConsoleSite, bare: Tenant):
    token = issue(site.access, bare.name, None, ["apollo"], "operator")
    visitor = site.sign_in(token.reveal())
    with as_owner(site.access) as owner, ThreadPoolExecutor() as threads:
        with owner.transaction():
            owner.execute("UPDATE credentials SET revoked_at = now() WHERE credential_id = %s", [token.credential_id])
            retiring = threads.submit(visitor.post, bare.base + RETIRE)
            until(lambda: retiring.done() or waits_for_lock(site.access))
        assert retiring.result().status == 401
    assert "device.retire" not in bare.changes()


def test_only_operators_sign_in(site: ConsoleSite, sample: Tenant):
    for secret, status in ((sample.pump.token.reveal(), 403), ("wrong-secret", 401)):
        reply = Visitor(site.url).post("/sign-in", secret=secret)
        assert (reply.status, reply.headers["Set-Cookie"]) == (status, None)
        assert secret not in reply.text
        assert "operator" in reply.find(r"(?s)role=alert.*?</div>")[0]


def test_a_change_needs_a_post_with_our_origin_and_token(site: ConsoleSite, bare: Tenant):
    visitor, path = site.sign_in(), bare.base + RETIRE
    assert visitor.get(f"{path}&csrf={visitor.csrf}").status == 200
    for origin in ("", "null", "https://evil.example", site.api_url):
        assert visitor.post(path, origin).status == 403
        assert visitor.post("/sign-in", origin, secret=site.link()).status == 403
    for csrf in ("", "é", site.sign_in().csrf):
        assert visitor.post(path, csrf=csrf).status == 403
    assert bare.changes() == []
    assert visitor.post(path).status == 200
    assert bare.changes()[0] == "device.retire"


def test_concurrent_copies_of_a_form_run_once(site: ConsoleSite, bare: Tenant):
    visitor, path = site.sign_in(), bare.base + "operations/credentials.create_credential"
    nonce, later = (visitor.get(path).find(r'name="nonce" value="(\w+)"')[0] for _ in range(2))
    submit = partial(visitor.post, path, role="sender", account="app")
    with ThreadPoolExecutor(4) as pool:
        replies = list(pool.map(lambda _: submit(nonce=nonce), range(4)))
    assert sorted(reply.status for reply in replies) == [200, 409, 409, 409]
    assert submit(nonce=later).status == 200
    assert "already submitted" in submit(nonce=nonce).text
    assert bare.changes().count("credential.create") == 2


@contextmanager
def locked(site: ConsoleSite, table: str) -> Generator[None]:
    """Make writes to the table time out. An operation with several transactions has recorded its nonce by then."""
    with as_owner(site.access) as owner, owner.transaction():
        owner.execute(f"LOCK {table} IN EXCLUSIVE MODE".encode())
        yield


def test_a_failed_send_can_be_submitted_again_and_runs_once(site: ConsoleSite, tenant: Tenant):
    """Regression: the repeat was refused as already submitted, although nothing had been sent."""
    path, count = tenant.base + "operations/deliveries.enqueue", "SELECT count(*) FROM deliveries WHERE tenant = %s"
    submit = partial(site.sign_in().post, path, destination="orders", data=json.dumps(decision()))
    [before] = tenant.sql(count)
    with locked(site, "deliveries"):
        assert submit(nonce="a").status == 503
    assert [submit(nonce=nonce).status for nonce in "aab"] == [200, 200, 200]
    assert tenant.sql(count) == [before + 2]


def test_a_partly_done_change_gets_a_new_form(site: ConsoleSite, tenant: Tenant):
    submit = partial(site.sign_in().post, tenant.base + "operations/dead_letters.dismiss_all")
    [confirmed] = submit().find(r'name="confirmed" value="(\w+)"')
    with locked(site, "settlements"):
        failed = submit(confirmed=confirmed, nonce="a")
    nonce, kept = failed.find(r'name="(?:nonce|confirmed)" value="(\w*)"')
    assert (failed.status, kept) == (503, confirmed)
    submit(confirmed=kept, nonce=nonce)
    assert not tenant.sql(
        "SELECT sequence FROM settlements WHERE tenant = %s AND project = 'apollo' AND state = 'dead'"
    )


def test_a_refused_send_keeps_its_idempotency_key(site: ConsoleSite, tenant: Tenant):
    """A rate limit can refuse the repeat of a send whose response was lost. A new nonce would then send it twice."""
    path = tenant.base + "operations/deliveries.enqueue"
    refused = site.sign_in().post(path, destination="absent", data=json.dumps(decision()), nonce="a")
    assert (refused.status, refused.find(r'name="nonce" value="(\w+)"')) == (404, ["a"])


def test_a_form_that_ran_no_operation_can_be_reloaded(site: ConsoleSite, tenant: Tenant):
    visitor = site.sign_in()
    for name, status in (("credentials.create_credential", 400), ("dead_letters.dismiss_all", 200)):
        replies = [visitor.post(f"{tenant.base}operations/{name}", nonce="same") for _ in range(2)]
        assert [reply.status for reply in replies] == [status, status]


def test_a_posted_read_is_not_recorded(site: ConsoleSite, bare: Tenant):
    visitor = site.sign_in(site.link(bare.name, read_only=True))
    path = bare.base + "operations/destinations.list_destinations"
    assert [visitor.post(path, nonce="same").status for _ in range(2)] == [200, 200]
    assert bare.sql("SELECT digest FROM nonces WHERE tenant = %s") == []


def test_a_foreign_form_uses_no_permits(site: ConsoleSite, sample: Tenant, monkeypatch: pytest.MonkeyPatch):
    """The origin is checked before the limit of calls, the project and the operation."""
    visitor, calls = site.sign_in(site.link(sample.name)), RateLimiter(Rate(1, 1000), lambda: 0)
    monkeypatch.setattr(site.service.authenticator, "calls", calls)
    for path in (sample.base + RETIRE, sample.base + "operations/nowhere", f"/other/apollo/{RETIRE}", "/sign-out"):
        assert visitor.post(path, "https://evil.example").status == 403
    assert calls.granted.permits == 0


def test_a_change_that_waits_for_its_turn_ends_with_its_session(
    site: ConsoleSite, bare: Tenant, monkeypatch: pytest.MonkeyPatch
):
    visitor, is_waiting, has_turn = site.sign_in(site.link(bare.name)), Event(), Event()

    async def pause(_tenant: str | None) -> None:
        is_waiting.set()
        await asyncio.to_thread(has_turn.wait, WAIT_LIMIT_S)

    monkeypatch.setattr(app, "pause_if_busy", pause)
    with ThreadPoolExecutor() as threads:
        reply = threads.submit(visitor.post, bare.base + RETIRE)
        assert is_waiting.wait(WAIT_LIMIT_S)
        assert visitor.post("/sign-out").status == 303
        has_turn.set()
        assert reply.result().headers.get("Location", "").startswith("/sign-in")
    assert bare.changes() == []


def test_a_session_stays_in_its_tenant(site: ConsoleSite, sample: Tenant, tenant: Tenant):
    visitor = site.sign_in(site.link(tenant.name))
    assert {visitor.get(page).status for page in sample.pages()} == {404}
    assert visitor.post(sample.base + RETIRE).status == 404
    assert visitor.get(f"{tenant.base}deliveries/{sample.deliveries[0]}").status == 404
    for page in tenant.pages():
        for path in (page, page.replace(tenant.base, "/-/-/")):
            reply = visitor.get(path)
            assert reply.status == 200 if path == page else reply.status < 500, path
            assert not any(text in reply.text for text in (sample.name, sample.pump.keyid, *sample.deliveries))
    assert visitor.get("/-/-/operations/tenants.list_tenants").status == 403
    assert visitor.post(tenant.base + "operations/sweep.sweep_now").status == 403
    assert visitor.post("/-/-/operations/sessions.create_link").status == 404
    assert visitor.post(tenant.base + "operations/credentials.create_credential", role="operator").status == 400


def test_a_session_stays_in_its_projects(site: ConsoleSite, tenant: Tenant):
    enrol(site.access, "rover", tenant=tenant.name, project="gemini")
    new_destination(site.access, "archive", tenant=tenant.name, project="gemini")
    tenant.enqueue("archive", "gemini")
    visitor = site.sign_in(issue(site.access, tenant.name, None, ["gemini"], "operator").reveal())
    assert {visitor.get(page).status for page in tenant.pages()} == {404}
    assert visitor.post(f"/{tenant.name}/gemini/{RETIRE}").status == 404
    for page in [*tenant.pages(), tenant.base + "deliveries?state=pending", tenant.base + "audit/export"]:
        reply = visitor.get(page.replace("apollo", "gemini"))
        names_an_object = any(name in page for name in ("pump", "orders", tenant.deliveries[0]))
        assert reply.status == (404 if names_an_object else 200), page
        assert names_an_object or not reply.find(f"apollo|valve|pump|orders|case-7|hold.place|{PRIVATE}"), page
    assert visitor.get(f"/{tenant.name}/gemini/audit").find("such as enrolments, are hidden")


def test_a_session_of_one_project_is_offered_no_operation_of_the_tenant(site: ConsoleSite, tenant: Tenant):
    enrol(site.access, "rover", tenant=tenant.name, project="gemini")
    tenant.sql("UPDATE keys SET state = 'verify-only' WHERE tenant = %s AND device = 'valve'")
    used = "INSERT INTO key_uses VALUES (%s, %s, %s, '2020-01-01', '2020-01-01')"
    tenant.sql(used, tenant.valve.keyid, tenant.valve.stream)
    tenant.run("retention.release_hold", hold="case-7", reason="settled")

    def list_offered(*projects: str) -> set[str]:
        visitor = site.sign_in(issue(site.access, tenant.name, None, list(projects), "operator").reveal())
        offered = set(visitor.get(tenant.base + "operations").find(r"/operations/([\w.]+)")) - {"keys.remove_key"}
        return offered | set(visitor.get(tenant.base + "audit/keys").find(r"/operations/([\w.]+)"))

    assert list_offered("apollo", "gemini") - list_offered("apollo") == {
        *(f"alerts.{name}" for name in ("show_alert_status", "set_alert_webhook", "remove_alert_webhook")),
        *(f"kinds.{name}" for name in ("put_kind", "show_kind", "remove_kind")),
        *(f"retention.{name}" for name in ("list_holds", "place_hold", "release_hold")),
        "credentials.set_recovery",
        "keys.remove_key",
    }


def test_a_read_only_session_changes_nothing(site: ConsoleSite, sample: Tenant):
    visitor = site.sign_in(site.link(read_only=True))
    writes = [name for name, operation in operations().items() if operation.method == "POST"]
    assert {visitor.post(f"{sample.base}operations/{name}").status for name in writes} == {403}
    assert not [page for page in sample.pages() if "data-dialog" in visitor.get(page).text]
    assert PRIVATE in visitor.get(sample.base + "events").text


def test_the_checkboxes_also_limit_a_pasted_link(site: ConsoleSite, bare: Tenant):
    site.sign_in(site.link(bare.name), read_only="on")
    rights = bare.sql("SELECT ARRAY[may_write, may_read_payloads] FROM console_sessions WHERE tenant = %s")
    assert rights == [[False, False]]


def test_a_session_without_payloads_sees_none(site: ConsoleSite, sample: Tenant):
    full, limited = site.sign_in(), site.sign_in(site.link(no_payloads=True))
    revealing = [page for page in sample.pages() if PRIVATE in full.get(page).text]
    assert len(revealing) >= 8
    for page in revealing:
        reply = limited.get(page)
        assert (reply.status, reply.find(f"{PRIVATE}|payloadType")) == (200, []), page
    assert limited.post(sample.base + "operations/credentials.create_credential", role="consumer").status == 403


def test_a_session_without_payloads_cannot_confirm_a_guess(site: ConsoleSite, sample: Tenant):
    """Regression: the hash on a command's page revealed a PIN in its data."""
    full, limited = site.sign_in(), site.sign_in(site.link(no_payloads=True))
    pages = [sample.base + page for page in ("events/pump/1", f"deliveries/{sample.deliveries[0]}")]
    pattern = r"<dt>(?:Event ID|Event identity|Signature)</dt><dd><code>([^<]+)"
    shown = [full.get(page).find(pattern) for page in pages]
    assert [len(each) for each in shown] == [3, 2]
    for page, values in zip(pages, shown, strict=True):
        assert limited.get(page).find("|".join(values)) == []
        identity = values[1]
        assert identity not in limited.get(sample.base + "audit?outcome=any").text
        assert full.get(f"{sample.base}audit?outcome=any&search={identity}").find("<details>")
        assert not limited.get(f"{sample.base}audit?outcome=any&search={identity[:20]}").find("<details>")
        for path in ("audit", "audit/export", "operations/audit.list_events"):
            assert limited.get(f"{sample.base}{path}?search={identity}").status == 403


@pytest.mark.parametrize(
    "result", [{"status": "succeeded", "value": {"a": PRIVATE}}, {"status": "rejected", "code": "no", "text": PRIVATE}]
)
def test_a_result_counts_as_a_payload(site: ConsoleSite, tenant: Tenant, result: dict[str, object]):
    sent = tenant.run("deliveries.enqueue", project="apollo", destination="pump", data=decision())
    data = {"kind": "command-result", "command": sent.delivery, **result}
    assert tenant.send(3, idempotencyKey=f"result:{sent.event_identity}", data=data) == 201
    full, limited = site.sign_in(), site.sign_in(site.link(no_payloads=True))
    for page in ("deliveries/", "operations/commands.show_command?command="):
        replies = [visitor.get(tenant.base + page + sent.delivery) for visitor in (full, limited)]
        assert [(reply.status, PRIVATE in reply.text) for reply in replies] == [(200, True), (200, False)]


def test_settings_limit_existing_sessions(site: ConsoleSite, sample: Tenant, tmp_path: Path):
    visitor = site.sign_in()
    with running_console(site.access, tmp_path, console_read_only=True, console_payloads=False) as limited:
        visitor.url = limited.url
        assert visitor.get(sample.base + "events/pump/1").find(f"{PRIVATE}|Hidden") == ["Hidden"] * 2
        assert visitor.post(sample.base + RETIRE).status == 403


def test_pages_forbid_foreign_content_framing_and_caching(site: ConsoleSite, sample: Tenant):
    visitor = site.sign_in()
    for path in ("/sign-in", "/nowhere", sample.base + "now"):
        headers = visitor.get(path).headers
        policy = headers["Content-Security-Policy"]
        assert policy.startswith("default-src 'none';")
        assert "frame-ancestors 'none'" in policy
        assert "unsafe" not in policy
        assert headers["Cache-Control"] == "no-store"


def test_an_operation_of_one_tenant_does_not_run_without_one(site: ConsoleSite):
    visitor = site.sign_in()
    offered = visitor.get("/-/-/operations").find(r'href="/-/-/operations/([^"]+)"')
    assert {"tenants.create_tenant", "retention.list_holds"} <= set(offered)
    for name in ("credentials.revoke_credentials", "credentials.set_recovery", "retention.set_retention"):
        reply = visitor.post(f"/-/-/operations/{name}", days="5")
        assert (reply.status, "choose a project" in reply.text) == (400, True)
        assert name not in offered
    assert visitor.get("/-/-/audit/holds").status == 400


def test_a_tenant_can_be_created_from_the_pages_of_another(site: ConsoleSite, sample: Tenant):
    reply = site.sign_in().post(sample.base + "operations/tenants.create_tenant", name=f"new-{sample.name[1:]}")
    assert (reply.status, f"new-{sample.name[1:]} created" in reply.text) == (200, True)


def test_a_form_names_the_tenants_that_it_changes(site: ConsoleSite, sample: Tenant):
    visitor = site.sign_in()
    for base, expected in ((sample.base, sample.name), ("/-/-/", "All tenants")):
        assert visitor.get(base + "operations/pending.cancel_all").find("<dt>Tenant</dt><dd.*?>(.*?)<") == [expected]


def test_query_names_do_not_become_template_arguments(site: ConsoleSite, sample: Tenant):
    assert site.sign_in().get(sample.base + "audit?_Context__obj=1").status == 200


@pytest.mark.parametrize(
    ("origin", "status"),
    [
        ("http://rebound.example:8081", 403),
        ("http://127.0.0.1.rebound.example", 403),
        ("http://192.0.2.1:8081", 403),
        ("http://[::1]:9000", 303),
        ("http://private.localhost:8081", 303),
        ("https://console.example", 303),
    ],
)
def test_signing_in_needs_https_or_a_loopback_name(site: ConsoleSite, origin: str, status: int):
    headers = {"Host": origin.partition("//")[2], "Origin": origin, "Content-Type": "application/x-www-form-urlencoded"}
    assert request(site.url, "/sign-in", f"secret={site.link()}".encode(), headers).status == status


def test_the_console_url_may_have_capitals_and_the_default_port(site: ConsoleSite, tmp_path: Path):
    with running_console(site.access, tmp_path, console_url="https://Console.Example:443") as proxied:
        assert Visitor(proxied.url).post("/sign-in", "https://console.example", secret=proxied.link()).status == 303


def test_another_address_than_the_console_url_is_explained(site: ConsoleSite, tmp_path: Path):
    with running_console(site.access, tmp_path, console_url="https://console.example") as proxied:
        reply = Visitor(proxied.url).post("/sign-in", "https://alias.example", secret=proxied.link())
    assert (reply.status, "use the address in" in reply.text) == (403, True)


def test_a_console_url_without_tls_is_explained(site: ConsoleSite, tmp_path: Path):
    """The browser would drop the cookie, and show the form again without a message."""
    with running_console(site.access, tmp_path, console_url="http://console.example") as proxied:
        reply = Visitor(proxied.url).post("/sign-in", "http://console.example", secret=proxied.link())
    assert (reply.status, "needs HTTPS" in reply.text) == (403, True)


def test_forged_cookies_are_limited_and_lock_no_session_out(site: ConsoleSite, sample: Tenant, tmp_path: Path):
    with running_console(site.access, tmp_path, peer_burst=2, peer_permits_per_s=1e-6) as limited:
        visitor, forger = limited.sign_in(), Visitor(limited.url, "__Host-postseal=forged", "wrong")
        # A 403 for the CSRF token would show that the console has parsed the form of a stranger.
        paths = [sample.base + RETIRE, "/sign-out"] * 2
        assert [forger.post(path).status for path in paths] == [303, 303, 429, 429]
        assert visitor.get("/-/-/projects").status == 200
        assert limited.sign_in().get("/-/-/projects").status == 200
        assert forger.post("/sign-in", secret="psl_forged").status == 429


def test_refusals_are_audited(site: ConsoleSite, sample: Tenant, bare: Tenant):
    visitor = site.sign_in(site.link(bare.name, read_only=True))
    assert visitor.post(bare.base + RETIRE).status == 403
    assert visitor.get(sample.base + "now").status == 404
    assert visitor.get(bare.base + "operations/health.show_device?device=!").status == 400
    query = "SELECT reason FROM audit_events WHERE tenant = %s AND outcome = 'refused' AND account = 'os:ada'"
    until(lambda: set(bare.sql(query)) == {"role_forbidden", "not_found", "request_invalid"})
    actions = {"retirement.retire_device", "GET /{tenant}/{project}/now", "health.show_device"}
    assert set(bare.sql(query.replace("reason", "action"))) == actions
    # Both tenants have a project of this name, but the request was for the other tenant's.
    assert bare.sql(query.replace("reason", "project") + " AND reason = 'not_found'") == [None]


def test_another_site_cannot_choose_the_action_of_an_audit_event(site: ConsoleSite, bare: Tenant):
    """Regression: the log blamed the operator for each operation that a foreign page named, without a rate limit."""
    visitor = site.sign_in(site.link(bare.name))
    assert visitor.post(bare.base + RETIRE, "https://evil.example").status == 403
    query = "SELECT action FROM audit_events WHERE tenant = %s AND reason = 'role_forbidden'"
    until(lambda: bare.sql(query))
    assert bare.sql(query) == ["request"]


def test_a_link_to_a_form_is_not_audited_as_its_operation(site: ConsoleSite, bare: Tenant):
    visitor = site.sign_in(site.link(bare.name))
    assert visitor.get("/invented/apollo/" + RETIRE).status == 404
    query = "SELECT action FROM audit_events WHERE tenant = %s AND reason = 'not_found'"
    until(lambda: bare.sql(query))
    assert bare.sql(query) == ["GET /{tenant}/{project}/operations/{operation}"]


@pytest.mark.parametrize(("method", "has_tenant"), [("POST", True), ("POST", False), ("GET", True)])
def test_invalid_chunks_are_audited(site: ConsoleSite, bare: Tenant, method: str, has_tenant: bool):
    cookie = site.sign_in(site.link(bare.name if has_tenant else None)).cookie
    head = f"{method} {bare.base}{RETIRE} HTTP/1.1\r\nHost: localhost\r\nOrigin: http://localhost\r\n"
    head += f"Cookie: {cookie}\r\n"
    head += "Content-Type: application/x-www-form-urlencoded\r\nTransfer-Encoding: chunked\r\n\r\n"
    with socket.create_connection(("127.0.0.1", int(site.url.rpartition(":")[2])), WAIT_LIMIT_S) as client:
        client.sendall(f"{head}zz\r\n".encode())
        assert client.makefile("rb").read().startswith(b"HTTP/1.1 400 ")
    query = "SELECT (project, reason)::text FROM audit_events WHERE tenant = %s AND outcome = 'refused'"
    until(lambda: "(apollo,request_invalid)" in bare.sql(query))


def test_refusals_of_a_session_for_all_tenants_are_audited(site: ConsoleSite, bare: Tenant):
    """A refusal belongs to a tenant only if the path names an existing tenant or project."""
    visitor = site.sign_in(site.link(read_only=True))
    assert visitor.post(bare.base + RETIRE).status == 403
    assert visitor.get("/invented/apollo/now").status == 404
    assert visitor.post(f"/{bare.name}/-/{RETIRE}").status == 403
    assert visitor.post(f"/invented/-/{RETIRE}").status == 404
    query = "SELECT (project, reason)::text FROM audit_events WHERE tenant = %s AND account = 'os:ada'"
    until(lambda: sorted(bare.sql(query)) == ["(,role_forbidden)", "(apollo,role_forbidden)"])
    with as_owner(site.access) as owner:
        query = "SELECT FROM platform_audit_events WHERE account = 'os:ada' AND detail ->> 'reason' = 'not_found'"
        until(lambda: owner.execute(query).rowcount > 0)
        assert not owner.execute("SELECT FROM audit_events WHERE tenant IN ('', 'invented')").rowcount
    path = "/-/-/operations/audit.list_events?outcome=refused"
    assert "GET /{tenant}/{project}/now" in visitor.get(path).text
    assert "GET /{tenant}" not in site.sign_in(site.link(bare.name)).get(path).text


@pytest.mark.parametrize("has_tenant", [True, False])
def test_pages_count_against_the_limit_of_calls(
    site: ConsoleSite, sample: Tenant, monkeypatch: pytest.MonkeyPatch, has_tenant: bool
):
    visitor = site.sign_in(site.link(sample.name if has_tenant else None))
    monkeypatch.setattr(site.service.authenticator, "calls", RateLimiter(Rate(1, 1), lambda: 0))
    assert visitor.get(sample.base + "now").status == 429
    assert visitor.post("/sign-out", csrf="").status == 429
    assert visitor.post("/sign-out").status == 303


@pytest.mark.parametrize(
    ("operation", "size_bytes", "status"),
    [
        ("nowhere", 1000, 404),
        ("retirement.retire_device", 1000, 403),
        ("destinations.list_destinations", 1_000_000, 429),
    ],
)
def test_a_form_is_refused_by_its_head(
    site: ConsoleSite, sample: Tenant, monkeypatch: pytest.MonkeyPatch, operation: str, size_bytes: int, status: int
):
    headers = {"Cookie": site.sign_in(site.link(read_only=True)).cookie, "Content-Length": str(size_bytes)}
    headers |= {"Origin": site.url, "Content-Type": "application/x-www-form-urlencoded"}
    monkeypatch.setattr(site.service.authenticator, "calls", RateLimiter(Rate(1, 1000), lambda: 0))
    assert request(site.url, f"{sample.base}operations/{operation}", b"", headers).status == status


@pytest.mark.parametrize("is_console", [True, False])
@pytest.mark.parametrize("is_chunked", [True, False])
def test_sending_the_head_early_does_not_evade_the_limit(
    site: ConsoleSite, sample: Tenant, monkeypatch: pytest.MonkeyPatch, is_console: bool, is_chunked: bool
):
    """The permits run out because of the body itself, or because of other calls while the body is awaited."""
    secret, body = issue(site.access, sample.name, None, ["apollo"], "operator").reveal(), b" " * 16_000
    if is_console:
        url, path = site.url, sample.base + RETIRE
        headers = {"Cookie": site.sign_in(secret).cookie, "Origin": url}
        headers["Content-Type"] = "application/x-www-form-urlencoded"
    else:
        url, path = site.api_url, "/v1/admin/devices"
        headers = {"Authorization": f"Bearer {secret}", "Content-Type": "application/json"}
    headers |= {"Transfer-Encoding": "chunked"} if is_chunked else {"Content-Length": str(len(body))}
    calls = RateLimiter(Rate(1, 1000), lambda: 0)
    monkeypatch.setattr(site.service.authenticator, "calls", calls)
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=60)) as connection:
        connection.request("POST", path, None, headers)
        until(lambda: calls.granted.requests > 0)
        [(key, bucket)] = calls._buckets.items()
        calls.charge(key, int(bucket.tokens) + (not is_chunked))
        connection.send(b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body) if is_chunked else body)
        assert connection.getresponse().status == 429


def test_a_session_is_charged_for_database_time(site: ConsoleSite, sample: Tenant, monkeypatch: pytest.MonkeyPatch):
    visitor = site.sign_in(site.link(sample.name))
    monkeypatch.setattr(site.service.authenticator, "calls", RateLimiter(Rate(1, 10_000), lambda: 0))
    monkeypatch.setattr("postseal.registry.authentication.CALLS", Rate(1e12, 1))  # Any transaction costs a burst.
    assert [visitor.get("/-/-/projects").status for _ in range(2)] == [200, 429]


def test_reading_payloads_is_charged_too(site: ConsoleSite, sample: Tenant, monkeypatch: pytest.MonkeyPatch):
    """Payloads are read through another pool than the operator's."""
    visitor, charge_time, transact = site.sign_in(site.link(sample.name)), Mock(), site.service.reads.transact

    async def read(*args: Any, **kwargs: Any) -> Any:
        charge_time.reset_mock()
        result = await transact(*args, **kwargs)
        charges.append(charge_time.call_count)
        return result

    charges: list[int] = []
    monkeypatch.setattr(site.service.authenticator, "charge_time", charge_time)
    monkeypatch.setattr(site.service.reads, "transact", read)
    for page in ("events", f"deliveries/{sample.deliveries[0]}"):
        assert visitor.get(sample.base + page).status == 200
    assert charges == [1, 1]


def test_rendering_waits_for_the_tenants_turn(site: ConsoleSite, sample: Tenant, monkeypatch: pytest.MonkeyPatch):
    """Several pages can get their last rows at once, and would then be rendered one after the other."""
    visitor, steps = site.sign_in(site.link(sample.name)), list[str]()
    record_turns(monkeypatch, lambda: steps.append("turn"))
    monkeypatch.setattr(site.service.authenticator, "charge_time", lambda *_: steps.append("query"))
    assert visitor.get(sample.base + "audit").status == 200
    assert steps[-2:] == ["query", "turn"]


def test_only_a_form_may_have_a_long_query(site: ConsoleSite, sample: Tenant):
    """The links in a list repeat its query, which made a page of 2 MB."""
    visitor, query = site.sign_in(), "?initial_url=" + "%21" * 2048
    assert visitor.get(f"{sample.base}audit{query}").status == 400
    assert visitor.get(f"{sample.base}operations/destinations.change_destination{query}").status == 200


def test_the_session_is_found_among_other_cookies(site: ConsoleSite):
    cookie = site.sign_in().cookie
    assert Visitor(site.url, f'a="b"; {cookie}; x{cookie}x').get("/-/-/projects").status == 200
    assert Visitor(site.url, f"x{cookie}; a={cookie}").get("/-/-/projects").status == 303


def test_escapes_are_decoded_once_and_broken_ones_are_refused(site: ConsoleSite, sample: Tenant):
    visitor, path = site.sign_in(), sample.base + "operations/retention.place_hold?reason="
    assert ">a_ +=41%41é<" in visitor.get(path + "a_+%2b=41%2541%C3%A9").text
    assert {visitor.get(path + broken).status for broken in ("%", "%4", "%%41", "&" * 64)} == {400}


def test_sign_ins_are_limited_and_refusals_audited(site: ConsoleSite, bare: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(site.service.authenticator, "calls", RateLimiter(Rate(1, 600), lambda: 0))
    secret = issue(site.access, bare.name, None, ["apollo"], "consumer").reveal()
    assert [Visitor(site.url).post("/sign-in", secret=secret).status for _ in range(2)] == [403, 429]
    query = "SELECT reason FROM audit_events WHERE tenant = %s AND action = 'request'"
    until(lambda: set(bare.sql(query)) == {"role_forbidden", "sync_rate_limited"})


def test_a_form_too_large_for_its_operation_is_not_parsed(site: ConsoleSite, sample: Tenant):
    assert site.sign_in().post(sample.base + "operations/kinds.infer_kind", examples="x" * 100_000).status == 413
    assert site.sign_in().post(sample.base + "operations/deliveries.enqueue", data="x" * 300_000).status == 413
    brackets = site.sign_in().post(sample.base + "operations/deliveries.enqueue", data="[" * 70_000)
    assert "has more than 65536 bytes" in brackets.text


def test_excess_data_is_refused_before_it_is_copied(site: ConsoleSite, sample: Tenant, monkeypatch: pytest.MonkeyPatch):
    """Regression: 260 KB of slow numbers were decoded four times, and a broadcast first asked for confirmation."""
    visitor, data = site.sign_in(), '{"x":[' + "2e-308," * 20_000 + "0]}"
    monkeypatch.setattr("postseal.registry.operation.decode_json", decode := Mock(wraps=decode_json))
    page = visitor.post(sample.base + "operations/broadcasts.send_broadcast", kind="job.run", devices="pump", data=data)
    assert "has more than 65536 bytes" in page.text
    assert max(len(call.args[0]) for call in decode.call_args_list) < 65536


def test_a_form_has_room_for_the_same_names_and_data_as_the_api(site: ConsoleSite, sample: Tenant):
    send = partial(site.sign_in().post, sample.base + "operations/broadcasts.send_broadcast", kind="job.run")
    names = " ".join(f"device-{number:05}" for number in range(10_000))
    assert send(devices=names, data="{" + " " * 100_000 + "}").find('name="confirmed"')
    assert "expected at most 10000 items" in send(devices=f"{names} more NOT-VALIDATED").text


def test_signing_in_ends_the_session_that_the_browser_had(site: ConsoleSite):
    visitor = site.sign_in()
    for secret, status in (("psl_wrong", 200), (site.link(), 303)):
        visitor.post("/sign-in", secret=secret)
        assert visitor.get("/-/-/projects").status == status
