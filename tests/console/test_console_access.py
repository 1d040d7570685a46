"""Who gets into the console, and what a session can see and change."""

from pathlib import Path

import pytest
from console_site import PRIVATE, ConsoleSite, Tenant, Visitor, running_console

from fleet import enrol, issue
from outgoing import decision, new_destination
from postseal.console.app import PAGES
from postseal.console.sessions import end_sessions
from postseal.console.visit import operations
from postseal.registry.operation import Request

RETIRE = "operations/devices.retire_device?device=pump"


def test_every_page_needs_a_session(site: ConsoleSite, sample: Tenant):
    pages = [*sample.pages(), sample.base + "audit/export"]
    assert len(pages) == len(PAGES)
    unused_link = site.link().partition("#")[2]
    for cookie in ("", f"__Host-postseal={unused_link}"):
        assert {Visitor(site.url, cookie).get(page).headers["Location"] for page in pages} == {"/sign-in"}


def test_a_link_works_once(site: ConsoleSite):
    link, visitor = site.link(), Visitor(site.url)
    cookie, _, attributes = visitor.post("/sign-in", secret=link).headers["Set-Cookie"].partition("; ")
    assert cookie.startswith("__Host-")
    assert attributes == "Path=/; Secure; HttpOnly; SameSite=Strict"
    assert visitor.post("/sign-in", secret=link).status == 401


@pytest.mark.parametrize("cause", ["expiry", "logout"])
def test_links_and_sessions_end(site: ConsoleSite, tenant: Tenant, cause: str):
    link, visitor, other = site.link(tenant.name), site.sign_in(site.link(tenant.name)), site.sign_in()
    if cause == "expiry":
        tenant.sql("UPDATE console_sessions SET expires_at = now() - interval '1 minute' WHERE tenant = %s")
    else:
        site.portal.call(end_sessions, site.service.operator("os:ada", tenant.name, None), Request())
    assert visitor.get(tenant.base + "audit").status == 303
    assert visitor.post("/sign-in", secret=link).status == 401
    assert other.get(tenant.base + "audit").status == 200


def test_signing_out_ends_a_copied_cookie(site: ConsoleSite):
    visitor = site.sign_in()
    assert visitor.post("/sign-out", csrf="").status == 403
    assert visitor.post("/sign-out").status == 303
    assert visitor.get("/").headers["Location"] == "/sign-in"


def test_a_session_ends_with_its_credential(site: ConsoleSite, tenant: Tenant):
    token = issue(site.access, tenant.name, None, ["apollo"], "operator")
    visitor = site.sign_in(token.reveal())
    assert visitor.get("/").headers["Location"] == tenant.base + "now"
    [stored] = tenant.sql("SELECT encrypted_credential FROM console_sessions WHERE tenant = %s")
    assert token.reveal().encode() not in stored
    tenant.run("credentials.revoke_credential", credential=str(token.credential_id))
    assert visitor.get("/").headers["Location"] == "/sign-in"


def test_only_operators_sign_in(site: ConsoleSite, sample: Tenant):
    for secret, status in ((sample.pump.token.reveal(), 403), ("wrong-secret", 401)):
        reply = Visitor(site.url).post("/sign-in", secret=secret)
        assert (reply.status, reply.headers["Set-Cookie"]) == (status, None)
        assert secret not in reply.text


def test_a_change_needs_a_post_with_our_origin_and_token(site: ConsoleSite, tenant: Tenant):
    visitor, path = site.sign_in(), tenant.base + RETIRE
    assert visitor.get(f"{path}&csrf={visitor.csrf}").status == 200
    for origin in ("", "null", "https://evil.example", site.api_url):
        assert visitor.post(path, origin).status == 403
        assert visitor.post("/sign-in", origin, secret=site.link()).status == 403
    for csrf in ("", "é", site.sign_in().csrf):
        assert visitor.post(path, csrf=csrf).status == 403
    assert tenant.changes() == []
    assert visitor.post(path).status == 200
    assert tenant.changes()[0] == "device.retire"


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
    assert visitor.post("/-/-/operations/sessions.create_link").status == 404
    assert visitor.post(tenant.base + "operations/credentials.create_credential", role="operator").status == 400


def test_a_session_stays_in_its_projects(site: ConsoleSite, tenant: Tenant):
    enrol(site.access, "rover", tenant=tenant.name, project="gemini")
    new_destination(site.access, "archive", tenant=tenant.name, project="gemini")
    tenant.enqueue("archive", "gemini")
    visitor = site.sign_in(issue(site.access, tenant.name, None, ["gemini"], "operator").reveal(), payloads="on")
    assert {visitor.get(page).status for page in tenant.pages()} == {404}
    assert visitor.post(f"/{tenant.name}/gemini/{RETIRE}").status == 404
    for page in [*tenant.pages(), tenant.base + "deliveries?state=pending", tenant.base + "audit/export"]:
        reply = visitor.get(page.replace("apollo", "gemini"))
        names_an_object = any(name in page for name in ("pump", "orders", tenant.deliveries[0]))
        assert reply.status == (404 if names_an_object else 200), page
        assert names_an_object or not reply.find(f"apollo|valve|pump|orders|case-7|{PRIVATE}"), page


def test_a_read_only_session_changes_nothing(site: ConsoleSite, sample: Tenant):
    visitor = site.sign_in(site.link(read_only=True))
    writes = [name for name, operation in operations().items() if operation.method == "POST"]
    assert {visitor.post(f"{sample.base}operations/{name}").status for name in writes} == {403}
    assert not [page for page in sample.pages() if "data-dialog" in visitor.get(page).text]
    assert PRIVATE in visitor.get(sample.base + "events").text


def test_a_session_without_payloads_sees_none(site: ConsoleSite, sample: Tenant):
    full, limited = site.sign_in(), site.sign_in(site.link(no_payloads=True))
    revealing = [page for page in sample.pages() if PRIVATE in full.get(page).text]
    assert len(revealing) >= 8
    for page in revealing:
        reply = limited.get(page)
        assert (reply.status, reply.find(f"{PRIVATE}|payloadType")) == (200, []), page
    assert limited.post(sample.base + "operations/credentials.create_credential", role="consumer").status == 403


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
