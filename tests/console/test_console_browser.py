"""The console in Chromium. Every test also fails on a script error or a violation of the content security policy.

Live updates are paused unless a test is about them, so that a page changes only after an action.
"""

import asyncio
import json
from datetime import UTC, datetime, timedelta
from importlib.resources import files
from unittest.mock import Mock
from urllib.parse import quote

import pytest
from console_site import HOSTILE, ConsoleSite, Tenant, follow
from playwright.sync_api import Locator, Page, expect

from applications import new_application
from fleet import issue
from outgoing import decision, insert_intent
from postseal.console import forms
from postseal.console.visit import Visit
from postseal.errors import Unavailable
from postseal.http.server import HttpConnection
from postseal.wire import ed25519
from postseal.wire.envelope import to_base64url

pytestmark = pytest.mark.system

AXE = (files("axe_playwright_python") / "axe.min.js").read_text()
RUN_AXE = """async () => (await axe.run({resultTypes: ['violations'], preload: false}))
    .violations.map((each) => `${each.id}: ${each.nodes[0].html}`)"""
PHONE = {"width": 320, "height": 740}


def open_form(page: Page, button: str, row: str = "") -> Locator:
    scope = page.locator("tr", has_text=row) if row else page.locator("main")
    link = scope.locator(f"a[data-dialog]:text-is('{button}')").first
    if not link.is_visible():
        page.locator(".menu summary").click()
    link.click()
    expect(page.locator("dialog form")).to_be_visible()
    return page.locator("dialog")


def submit(page: Page, **fields: str) -> str:
    """Fill in and submit the dialog, and wait for the page to show the change. Returns the result's text."""
    for name, value in fields.items():
        page.locator(f"#field-{name}").evaluate("(input, value) => input.value = value", value)
    page.locator("main h1").evaluate("(heading) => heading.id = 'before'")
    page.locator("dialog button[type=submit]").click()
    page.wait_for_selector("dialog form", state="detached")
    result = page.evaluate("document.querySelector('dialog[open], #toast').innerText")
    page.keyboard.press("Escape")
    page.wait_for_selector("#before", state="detached")
    return result


def act(page: Page, button: str, row: str = "", **fields: str) -> str:
    open_form(page, button, row)
    return submit(page, **fields)


def check_accessibility(page: Page) -> None:
    """Run axe-core, and check that the page fits on a phone."""
    page.evaluate(AXE)
    assert page.evaluate(RUN_AXE) == [], page.url
    size = page.viewport_size
    page.set_viewport_size(PHONE)
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"], page.url
    page.set_viewport_size(size)


def test_pages_fit_on_a_phone_and_hostile_strings_are_inert(page: Page, sample: Tenant):
    page.set_viewport_size(PHONE)
    for path in sample.pages():
        assert page.goto(path).status == 200
        assert page.locator("#injected, body script").count() == 0
        assert "\u202e" not in page.content()
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"], path


@pytest.mark.parametrize("stride", [8, pytest.param(1, marks=pytest.mark.soak)])
def test_pages_are_accessible(page: Page, sample: Tenant, stride: int):
    for path in sample.pages()[::stride]:
        page.goto(path)
        check_accessibility(page)


def test_dark_colours_on_a_phone_are_accessible(page: Page, sample: Tenant):
    """These pages use every colour."""
    page.emulate_media(color_scheme="dark")
    page.set_viewport_size(PHONE)
    for path in ("now", "devices/pump", f"deliveries/{sample.deliveries[0]}"):
        page.goto(sample.base + path)
        check_accessibility(page)


def test_hostile_input_is_shown_as_text(page: Page, sample: Tenant):
    page.goto(f"{sample.base}deliveries?search={quote(HOSTILE)}")
    expect(page.get_by_label("ID or idempotency key")).to_have_value(HOSTILE)
    dialog = open_form(page, "New delivery")
    for label in ("Destination", "Data"):
        dialog.get_by_label(label).fill(HOSTILE)
    dialog.get_by_role("button").click()
    expect(dialog.get_by_role("alert")).to_contain_text("Data: expected valid JSON")
    expect(dialog.get_by_label("Data")).to_have_value(HOSTILE)
    assert page.locator("#injected").count() == 0
    check_accessibility(page)


def test_find_a_silent_device_and_who_revoked_its_key(page: Page, tenant: Tenant):
    page.goto(tenant.base + "devices")
    assert "--code pse_" in act(page, "Invite device", device="fan")
    assert "pse_" not in page.content()
    follow(page, "Enrolment")
    act(page, "Withdraw", "fan")
    tomorrow = f"{datetime.now(UTC) + timedelta(days=1):%Y-%m-%dT%H:%M}"
    assert "psf_" in act(page, "New fleet code", fleet="fans", max_devices="9", expires_at_ms=tomorrow)
    act(page, "Revoke", "fans")
    expect(page.locator("tbody .badge")).to_have_text("Revoked")
    follow(page, "Devices")
    follow(page, "Silent")
    expect(page.locator("tbody .name")).to_have_text(["valve"])
    follow(page, "valve")
    expect(page.locator("main")).to_contain_text("This device is silent")
    for button in ("Retire", "Revoke", "Invite with a new key", "Retire device"):
        act(page, button)
    expect(page.locator(".top .badge")).to_have_text("Retired")
    follow(page, "History")
    expect(page.locator("tr", has_text="key.revoke")).to_contain_text("os:ada")
    assert tenant.changes()[4:] == ["key.retire", "key.revoke", "device.invite", "device.retire"]


def test_close_gaps_and_follow_the_feed(page: Page, tenant: Tenant):
    page.goto(tenant.base + "devices/pump")
    expect(page.locator("dd .count")).to_have_text("3\N{EN DASH}4")
    act(page, "Close gaps", floor="4", reason="The disk was lost")
    expect(page.locator("dd .count")).to_have_count(0)
    act(page, "Retry all in apollo")
    act(page, "Send command", kind="test.note", data='{"note": "hello"}')
    expect(page.locator(".timeline")).to_contain_text("Command #2")
    follow(page, "Events")
    assert tenant.send(6) == 201
    page.get_by_role("button", name="Live").click()
    expect(page.locator("tbody td:first-child")).to_have_text(["pump #6", "pump #5", "pump #2", "pump #1"])


def test_manage_subscriptions(page: Page, tenant: Tenant):
    tenant.sql("UPDATE webhooks SET failures = 1, failing_since = now(), last_code = 'tls_failed' WHERE tenant = %s")
    page.goto(tenant.base + "now")
    expect(page.locator(".lines")).to_contain_text("valve is silent")
    follow(page, page.locator("li", has_text="Webhook lake is failing").get_by_role("link"))
    act(page, "Send now")
    open_form(page, "Seek").get_by_label("Position").fill("1")
    page.get_by_role("button", name="Continue").click()
    expect(page.locator("dialog .notice:visible")).to_contain_text("?")
    submit(page)
    assert "whsec_" in act(page, "New webhook", subscription="search", url="https://127.0.0.1/", start="now")
    assert tenant.sql("SELECT position FROM subscription_cursors WHERE tenant = %s ORDER BY subscription") == [1, 2]


def test_find_why_deliveries_failed_and_retry_one_destination(page: Page, tenant: Tenant):
    page.goto(tenant.base + "now")
    follow(page, page.locator("li", has_text="3 dead letters for orders").get_by_role("link", name="View"))
    expect(page.locator("tbody .tag")).to_have_text(["HTTP 502"] * 3)
    assert "Redrive 3 dead letters in" in open_form(page, "Redrive all").inner_text()
    submit(page)
    expect(page.locator("main")).to_contain_text("No deliveries")
    assert tenant.sql("SELECT stream FROM settlements WHERE tenant = %s") == [tenant.ledger.stream]
    page.goto(f"{tenant.base}deliveries/{tenant.deliveries[-1]}")
    expect(page.locator(".notice.bad")).to_contain_text("HTTP 502 Bad Gateway. A proxy got no", use_inner_text=True)
    expect(page.locator(".timeline")).to_contain_text("Attempt 2 failed HTTP 502")
    for button in ("Redrive", "Send now", "Cancel"):
        act(page, button)
    expect(page.locator(".top .badge")).to_have_text("Cancelled")


def test_change_many_deliveries(page: Page, tenant: Tenant):
    insert_intent(tenant.site.access, tenant=tenant.name)
    page.goto(f"{tenant.base}deliveries/{tenant.deliveries[0]}")
    act(page, "Dismiss")
    follow(page, "Deliveries")
    act(page, "New delivery", destination="ledger", data=json.dumps(decision()))
    for view, buttons in {
        "Dead letters": ["Dismiss all"],
        "Pending": ["Send all now", "Cancel all"],
        "Unsigned": ["Cancel all"],
    }.items():
        follow(page, view)
        for button in buttons:
            act(page, button)
        expect(page.locator("tbody tr")).to_have_count(0)
    assert tenant.sql("SELECT state FROM settlements WHERE tenant = %s") == ["cancelled"] * 7


def test_manage_a_destination(page: Page, tenant: Tenant):
    page.goto(tenant.base + "destinations")
    assert "whsec_" in act(page, "New destination", destination="billing", url="https://127.0.0.1/hook")
    assert "address_refused" in act(page, "Test", "billing")
    follow(page, "billing")
    assert "address_refused" in act(page, "Test")
    assert "whsec_" in act(page, "Rotate secret")
    act(page, "Change", max_pending="7")
    assert tenant.sql("SELECT unordered FROM destinations WHERE tenant = %s AND max_pending = 7") == [True]
    act(page, "Disable")
    act(page, "Enable")
    follow(page, open_form(page, "Delete").get_by_role("button"))
    expect(page.locator("tbody a.name")).to_have_text(["ledger", "orders"])
    verbs = ("create", "test", "test", "rotate-secret", "change", "disable", "enable", "disable", "delete")
    assert tenant.changes() == [f"destination.{verb}" for verb in verbs]


def test_manage_credentials_and_holds_and_export_the_log(page: Page, tenant: Tenant):
    page.goto(tenant.base + "audit/credentials")
    act(page, "New credential", role="sender", account="shop")
    act(page, "Revoke", "shop")
    follow(page, page.locator("tr", has_text="shop").get_by_role("link", name="History"))
    expect(page.locator("tbody td:first-child")).to_have_text(["credential.revoke", "credential.create"])
    follow(page, "Holds")
    act(page, "Place hold", hold="case-8", reason="A court order")
    act(page, "Release", "case-7", reason="Settled")
    act(page, "Set", days="30")
    assert tenant.changes() == ["credential.create", "credential.revoke", "hold.place", "hold.release", "retention.set"]
    follow(page, "Audit")
    with page.expect_event("load"):
        page.get_by_label("Action").select_option("hold.release")
    with page.expect_download() as download:
        page.get_by_role("link", name="Export").click()
    assert json.loads(download.value.path().read_text())["account"] == "os:ada"


def test_a_form_that_the_browser_repeats_runs_once(page: Page, tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    """Regression: Chromium repeats a POST whose connection closes before the response, and both copies ran."""
    send = HttpConnection._send

    async def lose_response(connection: HttpConnection, *_: object) -> None:
        monkeypatch.setattr(HttpConnection, "_send", send)
        connection.transport.abort()
        await asyncio.Event().wait()  # The disconnect cancels the handler.

    page.goto(tenant.base + "audit/credentials")
    open_form(page, "New credential")
    monkeypatch.setattr(HttpConnection, "_send", lose_response)
    assert "already submitted" in submit(page, role="sender", account="shop")
    assert tenant.changes() == ["credential.create"]


def test_a_form_without_a_response_stays_open_and_runs_once(page: Page, tenant: Tenant):
    """Regression: the dialog closed, and the form that the operator filled in again had a new nonce."""
    page.goto(tenant.base + "destinations/orders")
    dialog = open_form(page, "Disable")
    page.evaluate("""() => {
        const real = fetch;
        fetch = async (...request) => { fetch = real; await real(...request); throw new TypeError(); };
    }""")
    dialog.get_by_role("button").click()
    expect(dialog.get_by_text("did not respond")).to_be_visible()
    assert "already submitted" in submit(page)
    assert tenant.changes() == ["destination.disable"]


def test_a_form_whose_outcome_is_unknown_stays_open_and_runs_once(
    page: Page, tenant: Tenant, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the error replaced the form, and a command that the operator entered again ran twice."""
    page.goto(tenant.base + "destinations/orders")
    dialog = open_form(page, "Disable")
    with monkeypatch.context() as after_commit:
        after_commit.setattr(forms, "_shown_part", Mock(side_effect=Unavailable("the commit is not confirmed")))
        dialog.get_by_role("button").click()
        expect(dialog.locator("form").get_by_text("not confirmed")).to_be_visible()
    assert "already submitted" in submit(page)
    assert tenant.changes() == ["destination.disable"]


def test_closing_a_dialog_during_an_outage_keeps_the_page(page: Page, tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    page.goto(tenant.base + "destinations/orders")
    dialog = open_form(page, "Disable")
    monkeypatch.setattr(Visit, "authorise", Mock(side_effect=Unavailable("an outage")))
    dialog.get_by_role("button").click()
    expect(dialog.get_by_text("an outage")).to_be_visible()
    page.keyboard.press("Escape")
    expect(page.locator("#stale").get_by_text("an outage")).to_be_visible()
    assert page.url.endswith("destinations/orders")


def test_a_late_response_waits_for_the_next_dialog_to_close(page: Page, tenant: Tenant):
    page.goto(tenant.base + "destinations/orders")
    dialog = open_form(page, "Disable")
    page.evaluate("""() => {
        const real = fetch, text = () => '<p class="panel"><b data-toast>late</b>';
        fetch = () => new Promise((resolve) => { fetch = real; window.respond = () => resolve({ text }); });
    }""")
    dialog.get_by_role("button").click()
    page.locator("main h1").evaluate("(heading) => heading.id = 'before'")
    page.keyboard.press("Escape")
    page.wait_for_selector("#before", state="detached")
    open_form(page, "Rotate secret").get_by_role("button").click()
    expect(dialog.get_by_role("link", name="Close")).to_be_visible()
    page.evaluate("respond()")
    assert dialog.is_visible()
    page.keyboard.press("Escape")
    expect(page.locator("#toast")).to_have_text("late")


def test_the_second_half_of_a_double_click_confirms_nothing(page: Page, tenant: Tenant):
    page.goto(tenant.base + "destinations/orders")
    button = open_form(page, "Disable").get_by_role("button")
    assert not button.evaluate("""(button) => {
        button.dispatchEvent(new MouseEvent('click', {detail: 2, bubbles: true, cancelable: true}));
        return button.disabled;
    }""")
    submit(page)
    assert tenant.changes() == ["destination.disable"]


def test_the_second_half_of_a_double_click_does_not_reach_the_page(page: Page, tenant: Tenant):
    """Regression: the click opened the row behind the dialog, and that page looked like the action's result."""
    page.goto(tenant.base + "destinations")
    open_form(page, "New destination").get_by_role("link", name="Back").click()
    page.evaluate("""() => addEventListener('click', (event) => { window.reached = true; event.preventDefault(); })""")
    for behind in ("tbody td:nth-child(2)", "tbody a", "tbody .badge"):
        page.locator(behind).first.hover()
        page.mouse.down(click_count=2)
        page.mouse.up(click_count=2)
    assert (page.evaluate("window.reached"), page.evaluate("getSelection().isCollapsed")) == (None, True)


def test_a_pause_applies_only_to_its_tab(page: Page, tenant: Tenant):
    """Regression: the other tabs stopped too, but still showed that they were live."""
    page.goto(tenant.base + "events")
    page.get_by_role("button", name="Live").click()
    with page.expect_popup() as popup:
        page.evaluate("void open(location.href)")
    other = popup.value
    other.get_by_role("button", name="Live").click()
    expect(other.get_by_role("button", name="Live")).to_have_attribute("aria-pressed", "false")
    other.close()
    page.locator("main h1").evaluate("(heading) => heading.id = 'before'")
    page.wait_for_selector("#before", state="detached")


def test_a_refresh_keeps_the_scroll_position(page: Page, tenant: Tenant):
    page.set_viewport_size(PHONE)
    page.goto(tenant.base + "deliveries")
    tabs = page.locator(".tabs")
    offset = tabs.evaluate("(tabs) => { tabs.id = 'before'; tabs.scrollLeft = 999; return tabs.scrollLeft; }")
    page.get_by_role("button", name="Live").click()
    page.wait_for_selector("#before", state="detached")
    assert tabs.evaluate("(tabs) => tabs.scrollLeft") == offset > 0


def test_a_long_name_does_not_hide_the_other_columns(page: Page, tenant: Tenant):
    page.goto(tenant.base + "devices")
    name = page.locator("tbody .name").first
    name.evaluate("(name) => name.textContent = 'w'.repeat(63)")
    assert name.evaluate("(name) => name.offsetWidth") < 400


def test_a_form_keeps_its_input_after_the_session_has_ended(page: Page, tenant: Tenant):
    page.goto(tenant.base + "destinations/orders")
    dialog = open_form(page, "Disable")
    page.context.clear_cookies()
    dialog.get_by_role("button").click()
    expect(dialog.locator("form").get_by_text("Your session has ended")).to_be_visible()
    page.keyboard.press("Escape")
    page.wait_for_function("() => localStorage.requested?.includes('/destinations/orders')")  # The next page.


def test_a_form_keeps_its_input_after_a_sign_in_to_another_tenant(
    page: Page, site: ConsoleSite, tenant: Tenant, sample: Tenant
):
    page.goto(tenant.base + "destinations/orders")
    dialog = open_form(page, "Disable")
    [cookie], other = page.context.cookies(), site.sign_in(site.link(sample.name))
    page.context.add_cookies([cookie | {"value": other.cookie.partition("=")[2]}])
    try:
        dialog.get_by_role("button").click()
        expect(dialog.locator("form").get_by_text("Your session has ended")).to_be_visible()
    finally:
        page.context.add_cookies([cookie])


def test_a_dialog_says_that_its_request_is_still_waiting(page: Page, tenant: Tenant):
    page.goto(tenant.base + "destinations/orders")
    dialog = open_form(page, "Disable")
    page.evaluate("""() => {
        const [realFetch, realTimer] = [fetch, setTimeout];
        setTimeout = (callback) => realTimer(callback, 0);
        fetch = (...request) => new Promise((resolve) => { window.respond = () => resolve(realFetch(...request)); });
        window.restore = () => { [fetch, setTimeout] = [realFetch, realTimer]; };
    }""")
    dialog.get_by_role("button").click()
    expect(dialog.get_by_text("has not responded yet")).to_be_visible()
    page.evaluate("restore(); respond()")
    expect(dialog).to_be_hidden()
    assert tenant.changes() == ["destination.disable"]


def test_a_tab_shows_the_login_of_a_newer_session(page: Page, site: ConsoleSite, tenant: Tenant):
    """Regression: the tab kept the earlier account's name, but acted as the new account."""
    page.goto(tenant.base + "events")
    [cookie], newer = page.context.cookies(), site.sign_in(site.link(read_only=True))
    page.context.add_cookies([cookie | {"value": newer.cookie.partition("=")[2]}])
    try:
        page.locator("#live").click()
        expect(page.locator(".account")).to_contain_text("Read-only")
    finally:
        page.context.add_cookies([cookie])


def test_a_page_keeps_its_origin_if_a_proxy_forbids_referrers(page: Page, tenant: Tenant):
    address = tenant.base + "operations/destinations.disable_destination?destination=orders"
    html = page.goto(address).text()
    headers = {"Content-Type": "text/html", "Referrer-Policy": "no-referrer"}
    page.route(page.url, lambda route: route.fulfill(body=html, headers=headers), times=1)
    page.reload()
    follow(page, page.locator("main button[type=submit]"))
    assert tenant.changes() == ["destination.disable"]


def test_a_held_enter_key_confirms_nothing(page: Page, tenant: Tenant):
    page.goto(tenant.base + "destinations/orders")
    page.keyboard.down("Enter")
    open_form(page, "Disable").get_by_role("button").press("Enter")  # The key is still down, so this is a repeat.
    assert page.locator("dialog button:enabled").count() == 1


def test_a_late_secret_is_shown_although_the_session_has_ended(page: Page, tenant: Tenant):
    page.goto(tenant.base + "destinations/orders")
    dialog = open_form(page, "Rotate secret")
    page.evaluate("""() => {
        const real = fetch;
        fetch = async (...request) => {
            fetch = real;
            const response = await real(...request);
            document.querySelector('main h1').id = 'committed';
            return new Promise((resolve) => { window.respond = () => resolve(response); });
        };
    }""")
    dialog.get_by_role("button").click()
    page.wait_for_selector("#committed")
    page.context.clear_cookies()
    page.keyboard.press("Escape")
    expect(page.locator("#stale p")).not_to_contain_text("last refresh")  # The refresh has found the sign-in page.
    page.evaluate("respond()")
    expect(dialog.get_by_role("link", name="Close")).to_be_visible()


def test_a_form_outside_a_dialog_takes_only_one_click(page: Page):
    page.goto("/-/-/projects")
    page.evaluate("addEventListener('submit', (event) => event.preventDefault())")
    page.get_by_role("button", name="Sign out").click()
    expect(page.get_by_role("button", name="Sign out")).to_be_disabled()


def test_a_page_in_use_shows_that_it_is_waiting_or_out_of_date(page: Page, sample: Tenant):
    page.goto(sample.base + "events")
    page.locator("tbody").hover()
    page.locator("#live").press("Enter")
    expect(page.locator("#live")).to_have_text("Waiting")
    page.evaluate("() => { fetch = () => Promise.reject(); }")
    expect(page.locator("#stale")).to_be_visible()


def test_a_poll_that_supersedes_the_refresh_after_a_change_shows_the_change(page: Page, tenant: Tenant):
    page.goto(tenant.base + "destinations/orders")
    dialog = open_form(page, "Disable")
    page.evaluate("""() => {
        const real = fetch;
        const hang = () => { fetch = real; document.querySelector('main h1').id = 'before'; };
        fetch = (url, options) => options.method ? real(url, options) : new Promise(hang);
    }""")
    dialog.get_by_role("button").click()
    page.wait_for_selector("#before")
    page.locator("tbody").first.hover()
    page.locator("#live").dispatch_event("click")
    expect(page.locator("#before")).to_have_count(0)


def test_a_refresh_that_hangs_marks_the_page_as_out_of_date(page: Page, tenant: Tenant):
    page.goto(tenant.base + "events")
    page.evaluate("""() => {
        const timeout = AbortSignal.timeout;
        AbortSignal.timeout = () => timeout.call(AbortSignal, 0);
        fetch = (url, options) => new Promise((_, reject) => options?.signal?.addEventListener('abort', reject));
    }""")
    page.locator("#live").press("Enter")
    expect(page.locator("#stale")).to_be_visible()
    expect(page.locator("#live")).to_have_text("Waiting")


def test_a_change_that_ends_after_its_dialog_was_closed_is_shown(page: Page, tenant: Tenant):
    page.goto(tenant.base + "destinations/orders")
    dialog = open_form(page, "Disable")
    page.evaluate("""() => {
        const real = fetch;
        fetch = (...request) => new Promise((done) => { fetch = real; window.proceed = () => done(real(...request)); });
    }""")
    dialog.get_by_role("button").click()
    page.locator("main h1").evaluate("(heading) => heading.id = 'before'")
    page.keyboard.press("Escape")
    page.wait_for_selector("#before", state="detached")
    page.evaluate("proceed()")
    expect(page.locator("a[data-dialog]:text-is('Enable')")).to_have_count(1)


def test_remove_a_revoked_key(page: Page, tenant: Tenant):
    page.goto(tenant.base + "audit/keys")
    act(page, "Revoke", "valve")
    act(page, "Remove", "valve")
    expect(page.locator("tr", has_text="valve").locator(".badge")).to_have_text("Removed")
    assert tenant.changes() == ["key.revoke", "key.remove"]


def test_retry_from_rows_and_from_a_destination(page: Page, tenant: Tenant):
    dead = "SELECT sequence FROM settlements WHERE tenant = %s ORDER BY sequence"
    postponed = "SELECT sequence FROM queue WHERE tenant = %s AND due_at > now() + '30 min'"
    page.goto(tenant.base + "now")
    page.locator("li", has_text="1 dead letter for ledger").get_by_role("link", name="Redrive").click()
    submit(page)
    assert tenant.sql(dead) == [1, 2, 3]
    page.goto(tenant.base + "destinations/orders")
    act(page, "Redrive", "orders #2")
    assert tenant.sql(dead) == [1, 3]
    act(page, "Redrive dead letters")
    assert tenant.sql(dead) == []
    act(page, "Send now", "orders #4")
    assert tenant.sql(postponed) == [5]
    act(page, "Send all now")
    assert tenant.sql(postponed) == []
    page.goto(tenant.base + "devices/pump")
    expect(open_form(page, "Retry", "a.b").locator("dt:text-is('Number') + dd")).to_have_text("1")
    submit(page)
    expect(page.locator(".timeline")).to_contain_text("Command #1")


def test_register_a_key_disallow_a_login_and_dismiss_from_a_menu(page: Page, tenant: Tenant):
    with new_application(tenant.site.access) as application:
        tenant.run("tenants.allow_login", login=application.login, projects=["apollo"])
    page.goto(tenant.base + "devices/pump")
    act(page, "Register a public key", public_key=to_base64url(ed25519.public_key(ed25519.generate())))
    follow(page, "Credentials")
    act(page, "Disallow")
    page.goto(tenant.base + "destinations/orders")
    page.locator(".menu summary").click()
    page.locator("h1").click()
    expect(page.locator(".menu[open]")).to_have_count(0)
    act(page, "Dismiss dead letters")
    assert tenant.changes() == ["key.register", "login.disallow", "dead-letter.dismiss"]


def test_leave_a_form_and_copy_a_result(page: Page, tenant: Tenant):
    page.goto(tenant.base + "destinations/orders")
    dialog = open_form(page, "Redrive dead letters")
    dialog.get_by_text("More options").click()
    expect(dialog.get_by_label("Code")).to_be_visible()
    dialog.get_by_role("link", name="Back").click()
    expect(dialog).to_be_empty()
    assert tenant.changes() == []

    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.goto(tenant.base + "destinations")
    open_form(page, "New destination")
    page.locator("#field-destination").fill("billing")
    page.locator("#field-url").fill("https://127.0.0.1/hook")
    dialog.get_by_role("button").click()
    secret = dialog.locator(".copyable").first
    secret.get_by_role("button", name="Copy").click()
    expect(secret.get_by_role("button")).to_have_text("Copied")
    assert page.evaluate("navigator.clipboard.readText()") == secret.locator("code").text_content()
    page.locator("main h1").evaluate("(heading) => heading.id = 'before'")
    dialog.get_by_role("link", name="Close").click()
    page.wait_for_selector("#before", state="detached")
    expect(dialog).to_be_empty()


def test_page_and_filter_a_list(page: Page, sample: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.console.devices.PAGE_ROWS", 1)
    page.goto(sample.base + "devices")
    for button, device in (("Next page", "valve"), ("First page", "pump")):
        follow(page, button)
        expect(page.locator("tbody td:first-child")).to_have_text([device])
    page.get_by_role("searchbox").fill("val")
    follow(page, page.get_by_role("button", name="Filter"))
    expect(page.locator("tbody .name")).to_have_text(["valve"])


def test_show_details_and_leave_an_error_page(page: Page, sample: Tenant):
    page.goto(sample.base + "operations/health.show_device")
    page.locator("#field-device").fill("valve")
    follow(page, page.get_by_role("button", name="Show"))
    expect(page.locator(".report .facts").first).to_contain_text("valve")
    page.goto(sample.base + "events/pump/1")
    page.get_by_role("link", name="Skip to content").press("Enter")
    expect(page.locator("main:target")).to_be_visible()
    page.get_by_text("Signed envelope").click()
    expect(page.locator("details[open]")).to_contain_text("signature")
    assert page.goto(sample.base + "audit?before=nonsense").status == 400
    follow(page, "Back")
    page.locator("summary", has_text="case-7").click()
    expect(page.locator("details[open]")).to_contain_text(HOSTILE)


def test_set_up_a_tenant(page: Page):
    page.goto("/-/-/projects")
    act(page, "New tenant", name="fresh")
    act(page, "New project", "fresh", name="first")
    follow(page, "first")
    expect(page.locator("main")).to_contain_text("No refusals")
    page.goto("/fresh/first/audit/keys")
    act(page, "Create keys")
    act(page, "Rotate")
    expect(page.locator("tbody")).to_contain_text("Retiring")


def test_other_ports_get_no_cookie_and_bookmarks_still_work(page: Page, site: ConsoleSite, sample: Tenant):
    page.goto(site.url + sample.base + "devices?status=silent", wait_until="commit")
    page.wait_for_selector("tbody")
    page.wait_for_load_state()
    expect(page.locator("tbody .name")).to_have_text(["valve"])
    assert "cookie" in page.reload().request.all_headers()
    assert "cookie" not in page.goto(site.api_url + "/healthz").request.all_headers()


def test_a_link_from_another_site_reaches_its_page(page: Page, sample: Tenant, monkeypatch: pytest.MonkeyPatch):
    """The browser withholds the cookie from the first request. Behind a proxy, the console has no private host."""
    monkeypatch.setattr("postseal.console.app.has_private_host", lambda _: False)
    page.goto(sample.base + "devices")
    link = f'<a href="{page.url}?status=silent">Open</a>'
    page.route("http://chat.example/", lambda route: route.fulfill(content_type="text/html", body=link))
    page.goto("http://chat.example/")
    page.get_by_role("link").click()
    expect(page.locator("tbody .name")).to_have_text(["valve"])


@pytest.mark.parametrize("has_link", [False, True], ids=["credential", "link"])
def test_signing_in_opens_the_requested_page_once(page: Page, site: ConsoleSite, sample: Tenant, *, has_link: bool):
    page.context.clear_cookies()
    page.goto(sample.base + "devices?status=silent", wait_until="networkidle")
    if has_link:
        page.evaluate("sessionStorage.clear()")  # A link usually opens in a new tab.
        page.goto(site.link(sample.name), wait_until="commit")
        page.wait_for_selector("#with-link")
    else:
        page.locator("#secret").fill(issue(site.access, sample.name, None, ["apollo"], "operator").reveal())
    try:
        page.get_by_role("button").click()
        expect(page.locator("tbody .name")).to_have_text(["valve"])
        assert page.evaluate("localStorage.requested") is None
    finally:
        page.context.clear_cookies()


def test_sign_out_and_in_by_keyboard(page: Page, tenant: Tenant):
    page.goto("/")
    follow(page, page.get_by_role("button", name="Sign out"))
    check_accessibility(page)
    page.get_by_label("Operator credential").fill(
        issue(tenant.site.access, tenant.name, None, ["apollo"], "operator").reveal()
    )
    with page.expect_event("load"):
        for key in ("Tab", "Tab", "Space", "Enter"):
            page.keyboard.press(key)
    expect(page.locator(".account")).to_contain_text("Read-only")
    page.context.clear_cookies()
