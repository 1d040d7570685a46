"""The walks of docs/delivering.md and docs/operations.md, by mouse, in fewer steps than by command.

A step is one thing that the operator has to supply.

* By command, a step is a word after `postseal`, or the Enter key. An option with its value is one step, and so is
  quoted text. Pipes, variables, other programs and answers to questions are free.
* By mouse, a step is a click or a filled field. Opening a menu, confirming and closing a dialog count. Every walk
  starts on the Now page of a session, on a wide screen, and may end as soon as its last result is visible.

Reading and scrolling are free on both sides, and so are the commands in NOT_FOR_A_PAGE. If a whole command counted as
one step, the mouse could not win, because each change needs a second click. `pytest -s` prints the counts.

`make test` takes one walk, and `make soak` takes the others.
"""

import json
import re
import shlex
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path

import pytest
from console_site import ConsoleSite, Tenant, follow, running_console
from playwright.sync_api import Page, expect

from applications import new_application
from fleet import as_owner, signed
from outgoing import decision, insert_intent
from postseal.console.visit import operations
from postseal.database.access import Access
from postseal.service.worker import composed_worker

DOCS = Path(__file__).parents[2] / "docs"
DELIVERING, OPERATIONS = ((DOCS / name).read_text() for name in ("delivering.md", "operations.md"))
STAGING = (DOCS.parent / "tests/docs/staging/delivering.md").read_text()
NOT_FOR_A_PAGE = ("serve", "worker", "echo", "migrate", "envelope")
"""These commands start a process, or need the database's owner or the sender's private key."""
FLAGS = {"--all", "--default", "--dry-run", "--once"}


def count_steps(command: str) -> int:
    words = ["postseal", *shlex.split(command)]
    return 1 + sum(not before.startswith("--") or before in FLAGS for before, _ in pairwise(words))


class Mouse:
    """Uses the visible controls of a page, and counts the steps."""

    def __init__(self, page: Page) -> None:
        self.page, self.steps = page, 0

    def click(self, *texts: str, row: str = "") -> None:
        """Click the first link, button or menu that starts with each text, and wait for the effect."""
        for text in texts:
            self.steps += 1
            scope = self.page.locator("tr, li", has_text=row) if row else self.page.locator("body, dialog[open]").last
            pattern = re.compile(rf"^\s*{re.escape(text)}")
            target = scope.locator("a:visible, button:visible, summary:visible", has_text=pattern).first
            if target.evaluate("(target) => target.matches('[data-dialog], [data-report]')"):
                target.click()
                self.page.wait_for_selector("dialog[open]")
            elif target.evaluate("(target) => target.matches('summary, [data-close], [href$=export]')"):
                target.click()
            else:
                follow(self.page, target)

    def submit(self, **fields: str) -> None:
        """Fill in the open form and submit it."""
        self.steps += len(fields) + 1
        for name, value in fields.items():
            field = self.page.locator(f"#field-{name}")
            match field.evaluate("(field) => field.type"):
                case "select-one":
                    field.select_option(value)
                case "checkbox":
                    field.check()
                case _:
                    field.fill(value)
        self.page.locator("main h1").evaluate("(heading) => heading.id = 'before'")
        self.page.locator("dialog button[type=submit]").click()
        self.page.wait_for_selector("dialog form", state="detached")

    def change(self, *texts: str, row: str = "", shows: str = "", **fields: str) -> None:
        """Click through to a form, submit it, close its result, and wait until the page shows the change."""
        self.click(*texts, row=row)
        self.submit(**fields)
        if shows:
            expect(self.page.locator("dialog[open], #toast").first).to_contain_text(shows)
        if self.page.locator("dialog[open]").count():
            self.click("Close")
        self.page.wait_for_selector("#before", state="detached")

    def read(self, *texts: str) -> None:
        """Check that the dialog, or else the page, shows these texts."""
        for text in texts:
            expect(self.page.locator("main, dialog[open]").last).to_contain_text(text, use_inner_text=True)


Walk = Callable[[Mouse, Tenant], None]
WALKS: dict[Walk, tuple[str, ...]] = {}


def walk(*commands: str) -> Callable[[Walk], None]:
    """Register a walk with its commands. Where a guide only names a command, the required arguments are added."""
    return lambda function: WALKS.update({function: commands})


def commands_between(guide: str, start: str, end: str) -> list[str]:
    """Return the commands in the code blocks of a part of a guide."""
    part = guide[guide.index(start) : guide.index(end)]
    found = re.findall(r"^(?:\$ (?:.*\$\()?)?postseal ([^|\n]+)", part, re.MULTILINE)
    return [command.replace("--json", "") for command in found if not command.startswith(NOT_FOR_A_PAGE)]


@pytest.fixture(scope="module")
def site(shared_access: Access, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsoleSite]:
    """A service that may push to loopback, as in the guide."""
    folder = tmp_path_factory.mktemp("keys")
    with running_console(shared_access, folder, allow_http=True, allowed_cidrs=("127.0.0.0/8",)) as site:
        yield site


def run_worker(site: ConsoleSite) -> None:
    """Do what `postseal worker --once` does, without sending the deliveries of other walks."""

    async def run_batch() -> None:
        async with composed_worker(site.service.settings, site.access) as delivery:
            await delivery.once()

    with as_owner(site.access) as owner:
        for table in ("queue", "intents", "broadcasts", "webhooks"):
            owner.execute(f"DELETE FROM {table} WHERE tenant <> 'acme'")  # noqa: S608
    site.portal.call(run_batch)


@walk(
    *commands_between(STAGING, "$ postseal tenant create", "$ postseal destination change"),
    *commands_between(DELIVERING, "## Why was it not delivered?", "### Failure codes"),
)
def diagnose_a_webhook(mouse: Mouse, tenant: Tenant):
    """The receiver is the service's own API, which has no such path."""
    mouse.change(tenant.name, "New tenant", name="acme")
    mouse.change("New project", row="acme", name="apollo")
    mouse.click("apollo", row="acme")
    mouse.change("Keys", "Create keys")
    url = f"{tenant.site.api_url}/hook"
    mouse.change("Destinations", "New destination", destination="orders", url=url, scheme="v1a", shows="whpk_")
    mouse.click("orders")
    for _ in range(2):
        mouse.change("Test", shows="HTTP 404")

    mouse.click("New delivery")
    mouse.submit(data=json.dumps(decision()), idempotency_key="order:00017")
    mouse.click("Show delivery")
    mouse.read("Waiting for a worker, or for the receiver to answer earlier deliveries.")
    run_worker(tenant.site)
    mouse.click("orders")
    mouse.read("Failing since", "HTTP 404 Not Found", "check the URL")
    mouse.change("More", "Disable")
    mouse.change("Enable")
    mouse.click("orders #1")
    mouse.read("Attempt 1 failed HTTP 404")

    mouse.change("Cancel")
    mouse.change("orders", "New delivery", data=json.dumps(decision()), attempt_limit="1")
    run_worker(tenant.site)
    mouse.click("Keys")
    with mouse.page.expect_download() as download:
        mouse.click("Download keys")
    assert "active" in download.value.path().read_text()
    mouse.click("Now")
    mouse.read("1 dead letter for orders")
    mouse.change("Redrive", shows="1 redriven")


@walk("delivery list acme apollo --idempotency-key order:00017", "delivery show acme ID")
def find_a_delivery(mouse: Mouse, tenant: Tenant):
    mouse.click("Deliveries")
    mouse.page.get_by_label("ID or idempotency key").fill(tenant.orders.rows()[0].idempotency_key)
    mouse.steps += 1
    mouse.click("Filter", "orders #")
    mouse.read("orders #1", "HTTP 502 Bad Gateway")


@walk("broadcast send acme apollo jobs.pause JSON --all", "broadcast show acme apollo ID")
def broadcast(mouse: Mouse, _: Tenant):
    mouse.click("Devices", "Broadcast")
    mouse.submit(kind="test.note", data='{"note": "pause"}', all_devices="true")
    mouse.click("Show progress")
    mouse.read("progress of a broadcast", "Idempotency key")


@walk("login allow acme billing --project apollo", "login list acme", "login disallow acme billing")
def allow_and_disallow_a_login(mouse: Mouse, tenant: Tenant):
    with new_application(tenant.site.access) as application:
        mouse.change("Credentials", "Allow database login", login=application.login)
        expect(mouse.page.locator("tr", has_text=application.login)).to_contain_text("valid", ignore_case=True)
        mouse.change("Disallow", row=application.login, shows="may no longer insert intents")


@walk("delivery next-sequence acme apollo orders", "delivery enqueue-signed acme apollo FILE")
def enqueue_a_signed_envelope(mouse: Mouse, tenant: Tenant):
    mouse.click("View", "More", "Show next sequence")
    mouse.read("6")
    route = {"tenant": tenant.name, "project": "apollo", "producer": "controlplane", "audience": "orders"}
    envelope = signed(tenant.pump.payload(6, route=route, data=decision()), tenant.signing_seed)
    mouse.change("Close", "More", "Enqueue signed", envelope=envelope.decode())
    mouse.read("orders #6")


@walk("intent list acme apollo", "kind list acme")
def inspect_intents(mouse: Mouse, tenant: Tenant):
    insert_intent(tenant.site.access, tenant=tenant.name, idempotency_key="order:7")
    mouse.click("Deliveries", "Unsigned")
    mouse.read("order:7")
    mouse.click("All operations", "kind list")
    mouse.read("test.note")


@walk("dead-letter redrive acme apollo --all --destination orders", "dead-letter dismiss acme apollo --all")
def clear_dead_letters(mouse: Mouse, _: Tenant):
    mouse.change("Redrive", row="for orders", shows="3 redriven")
    mouse.change("Failed attempts", "Dismiss all", shows="1 dismissed")


@walk("delivery send-now acme apollo --all --destination orders")
def send_now(mouse: Mouse, _: Tenant):
    mouse.change("Destinations", "orders", "More", "Send all now", shows="2 due now")


@walk("destination change acme apollo orders --max-pending 200000", "destination rotate-secret acme apollo orders")
def change_a_destination(mouse: Mouse, tenant: Tenant):
    tenant.run(
        "destinations.create_destination", project="apollo", destination="shop", mode="push", url="https://a.test"
    )
    mouse.change("Destinations", "shop", "More", "Change", max_pending="200000")
    mouse.read("of at most 200,000")
    mouse.change("More", "Rotate secret", shows="whsec_")


@walk(
    "delivery cancel acme apollo --all --destination orders",
    "intent cancel acme apollo --destination orders",
    "destination delete acme apollo orders",
)
def cancel_and_delete(mouse: Mouse, tenant: Tenant):
    insert_intent(tenant.site.access, tenant=tenant.name)
    mouse.change("Destinations", "orders", "More", "Cancel pending", shows="2 cancelled")
    mouse.change("More", "Cancel intents", shows="1 cancelled")
    mouse.click("More", "Delete", "Delete")
    expect(mouse.page.locator("tbody a.name")).to_have_text(["ledger"])


@walk("destination list --state failing", "dead-letter list", "destination list --state disabled")
def watch_deliveries(mouse: Mouse, _: Tenant):
    mouse.read("orders is failing", "3 dead letters for orders")
    mouse.click("Destinations", "Disabled")
    mouse.read("No destinations")


@walk("credential create acme --role operator --project apollo", "device list acme")
def administer_remotely(mouse: Mouse, _: Tenant):
    mouse.change("Credentials", "New credential", role="operator")
    mouse.read("Operator")
    mouse.click("Devices")
    mouse.read("pump", "valve")


@walk(*commands_between(OPERATIONS, "## Retention", "A *legal hold*"))
def set_retention(mouse: Mouse, _: Tenant):
    mouse.change("Holds", "Set for the tenant", days="30")
    mouse.change("Set", row="apollo", days="365")
    mouse.read("365 days this project")
    mouse.change("Set", row="apollo", days="")
    mouse.read("30 days the tenant")


@walk("sweep --dry-run", "sweep")
def sweep(mouse: Mouse, tenant: Tenant):
    held = Tenant(tenant.site)
    tenant.sql("DELETE FROM holds WHERE tenant = %s")
    for each in (tenant, held):
        each.sql("UPDATE payloads SET expires_at = '2000-01-01' WHERE tenant = %s AND delivery IS NULL")
    mouse.click("Holds", "Sweep now")
    mouse.read("All tenants", "expired: 3.")
    mouse.change(shows="3 deleted")
    assert held.sql("SELECT count(*) FROM payloads WHERE tenant = %s AND delivery IS NULL") == [3]


@walk(*commands_between(OPERATIONS, "A *legal hold*", "## What to do when"))
def place_and_release_a_hold(mouse: Mouse, _: Tenant):
    mouse.change("Holds", "Place hold", hold="case-17", reason="claim of 3 March")
    mouse.change("Release", row="claim of 3 March", reason="settled", shows="released")


@walk("device show acme pump", "rejected-event list acme apollo pump", "audit list acme --outcome refused")
def find_missing_events(mouse: Mouse, _: Tenant):
    mouse.click("Devices", "pump")
    mouse.read("Last seen", "1 kept on the device", "Refused")


@walk("stream show acme apollo pump", "stream raise-floor acme apollo pump 4 --reason lost")
def close_a_gap(mouse: Mouse, _: Tenant):
    mouse.change("Devices", "pump", "Close gaps", reason="lost")
    mouse.read("Replay floor 4")


@walk("key rotate acme")
def rotate_the_signing_key(mouse: Mouse, tenant: Tenant):
    tenant.sql("UPDATE signing_keys SET state = 'retiring', accept_until = now() WHERE tenant = %s")
    tenant.run("signing_keys.create_signing_keys")
    mouse.click("Keys", "Rotate")
    mouse.submit()
    mouse.read("Key file")


@walk("key remove acme KEYID --dry-run")
def find_why_a_key_is_kept(mouse: Mouse, tenant: Tenant):
    tenant.run("keys.retire_key", keyid=tenant.pump.keyid)
    mouse.click("Keys", "Why kept?")
    mouse.read("cannot be removed", "legal hold")


@walk("device retire acme pump")
def retire_a_device(mouse: Mouse, _: Tenant):
    mouse.change("Devices", "pump", "Retire device")
    mouse.read("Retired")


@walk("credential list acme", "credential revoke acme ID")
def revoke_a_credential(mouse: Mouse, _: Tenant):
    mouse.click("Credentials")
    mouse.change("Revoke", row="pump")
    expect(mouse.page.locator("tr", has_text="pump")).to_contain_text("revoked", ignore_case=True)


@walk("device list acme", "fleet-code list acme", "device invite acme fan --project apollo")
def repeat_an_enrolment(mouse: Mouse, _: Tenant):
    mouse.click("Devices", "Enrolment")
    mouse.read("No fleet codes")
    mouse.change("Invite device", device="fan", shows="pse_")


@walk("alert status acme")
def check_the_alerts(mouse: Mouse, _: Tenant):
    mouse.click("All operations", "alert status")
    mouse.read("Evaluated")


@pytest.mark.parametrize(
    "by_mouse", [pytest.param(each, marks=() if each.__name__ == "sweep" else pytest.mark.soak) for each in WALKS]
)
def test_the_mouse_needs_fewer_steps(page: Page, tenant: Tenant, by_mouse: Walk):
    page.goto(tenant.base + "now")
    mouse, by_command = Mouse(page), sum(map(count_steps, WALKS[by_mouse]))
    by_mouse(mouse, tenant)
    print(f"{by_mouse.__name__}: {mouse.steps} by mouse, {by_command} in {len(WALKS[by_mouse])} commands")
    assert mouse.steps < by_command


def test_every_operation_in_the_guides_is_in_a_walk():
    documented = set(re.findall(r"postseal\s([a-z-]+)\s([a-z-]+)", DELIVERING + OPERATIONS))
    documented &= {tuple(each.command.split()[:2]) for each in operations().values()}
    assert documented <= {tuple(command.split()[:2]) for commands in WALKS.values() for command in commands}
