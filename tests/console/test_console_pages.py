"""The console's lists, forms and counters, as a browser without scripts sees them."""

import asyncio
import json
import re
import shutil
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.resources import files
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from console_site import NOTE, ConsoleSite, Reply, Tenant, Visitor, request
from structlog.testing import capture_logs

from fleet import as_owner, issue
from outgoing import decision, insert_intent, new_destination
from postseal.console import audit, deliveries, events, forms, rendering, visit
from postseal.console.app import RUNNING_PAGES
from postseal.console.now import axis_top
from postseal.consumer import Commands, Feed
from postseal.database.pool import BUSY
from postseal.delivery import dead_letters
from postseal.device import Device
from postseal.device.enrolment import enrol
from postseal.device.sending.events import make_heartbeat
from postseal.device.storage.home import Home
from postseal.errors import AdminError, DatabaseBusy, Refused, Unreachable
from postseal.registry import audit as audit_log
from postseal.registry.counters import Outcomes, save
from postseal.registry.kinds import NewKind
from postseal.registry.signing_keys import folder_of
from postseal.rules.delivery import Code, EnqueueCode

DELIVERY = r'class="name">(\w+ #\d+)'
EVENT = r'href="[^"]+/events/pump/(\d+)"'


def test_every_operation_has_a_form(site: ConsoleSite, sample: Tenant):
    visitor = site.sign_in()
    paths = visitor.get(sample.base + "operations").find(r'href="([^"]+/operations/[^"]+)"')
    assert len(paths) == len(visit.operations())
    assert [path for path in paths if visitor.get(path).status not in (200, 404)] == []
    assert sample.changes() == []


def test_buttons_name_existing_operations_and_fields():
    """A misspelt filter would be ignored, and widen a bulk change."""
    for template in (files("postseal.console") / "templates").iterdir():
        for name, arguments in re.findall(r'ui\.(?:action|report)\("([\w.]+)"([^)]*)', template.read_text()):
            assert set(re.findall(r"(?:initial_)?(\w+)=", arguments)) <= visit.operations()[name].fields.keys(), name


def test_a_client_is_told_that_it_has_the_url_of_the_console(site: ConsoleSite):
    """Regression: a feed took the console's error page for a proxy's, and retried forever."""
    for subscription in (None, "billing"):
        feed = Feed(site.url, "secret", project="apollo", subscription=subscription, retry_for_s=0)
        with pytest.raises(Refused, match="use the API's URL"), feed:
            next(iter(feed))
    with Commands(site.url, "secret", "apollo", retry_for_s=0) as commands, pytest.raises(Refused, match="API's URL"):
        commands.send("pump", "test.note")


def test_an_enrolled_device_is_told_that_it_has_reached_the_console(site: ConsoleSite, bare: Tenant, tmp_path: Path):
    """A proxy may be misconfigured for a while, so the device must keep its events and continue afterwards."""
    code = bare.run("devices.invite_device", device="fan", projects=["apollo"]).code
    enrol(Home(tmp_path), url=site.api_url, tenant=bare.name, device="fan", code=code)
    with Device(tmp_path) as device:
        device.outbox.add([make_heartbeat("apollo")])
        device._store.write("UPDATE device SET url = ?", site.url)
        for call in (partial(device.sync, retry_for_s=0), partial(device.receive, print)):
            with pytest.raises(Unreachable, match="the console's URL"):
                call()
        device._store.write("UPDATE device SET url = ?", site.api_url)
        assert device.sync().acknowledged == 1


def test_a_rejected_command_is_offered_for_dismissal(site: ConsoleSite, tenant: Tenant):
    with as_owner(site.access) as owner:
        owner.execute("UPDATE settlements SET code = 'rejected' WHERE tenant = %s AND state = 'dead'", [tenant.name])
    visitor = site.sign_in()
    listed = visitor.get(tenant.base + "deliveries?state=dead")
    page = visitor.get(listed.find(r'href="([^"]+/deliveries/[0-9a-f-]{36})"')[0])
    assert "dead_letters.dismiss?" in listed.text
    assert "dead_letters.redrive?" not in listed.text
    for each in (page, visitor.get(tenant.base + "now")):
        assert "dead_letters.dismiss" in each.text
        assert "redrive" not in each.text


def test_a_dead_letter_whose_payload_has_expired_is_not_offered_for_a_redrive(site: ConsoleSite, tenant: Tenant):
    visitor = site.sign_in()
    [path, *_] = visitor.get(tenant.base + "deliveries?state=dead").find(r'href="([^"]+/deliveries/[0-9a-f-]{36})"')
    assert "dead_letters.redrive?" in visitor.get(path).text
    tenant.sql("DELETE FROM payloads WHERE tenant = %s")
    page = visitor.get(path).text
    assert "dead_letters.redrive?" not in page
    assert "dead_letters.dismiss?" in page
    assert "The payload has expired" in page


@pytest.mark.parametrize("is_dead", [False, True])
def test_an_untrusted_command_has_one_remedy(site: ConsoleSite, tenant: Tenant, is_dead: bool):
    """Sending a command again and also redriving it could run it twice."""
    device = new_destination(site.access, "valve", tenant=tenant.name, mode="pull")
    delivery = tenant.enqueue("valve")
    if is_dead:
        device.end(1, "dead", "untrusted", attempts=1)
    else:
        device.queued(1, "stage = 'retry', attempt = 1, code = 'untrusted'")
        tenant.sql(
            "INSERT INTO attempts (tenant, stream, sequence, attempt, ended_at, code)"
            " VALUES (%s, %s, 1, 1, now(), 'untrusted')",
            device.stream,
        )
    notice = site.sign_in().get(f"{tenant.base}deliveries/{delivery}").text.partition('class="halves"')[0]
    assert notice.count("cancel or dismiss the command and send it again") == 1
    assert "Then redrive" not in notice


def test_a_form_never_reads_a_file(site: ConsoleSite, bare: Tenant, tmp_path: Path):
    """On the command line, this field is the name of a file."""
    visitor, path, file = site.sign_in(), bare.base + "operations/kinds.put_kind", tmp_path / "note.json"
    file.write_text(json.dumps(NOTE))
    assert visitor.post(path, schema=str(file)).status == 400
    assert visitor.post(path, schema=file.read_text()).status == 200


def test_a_bulk_change_confirms_the_filter_that_was_counted(site: ConsoleSite, tenant: Tenant):
    visitor, path = site.sign_in(), tenant.base + "operations/dead_letters.dismiss_all"
    question = visitor.post(path, destination="orders")
    assert (
        f"Dismiss 3 dead letters in project apollo of tenant {tenant.name}, with destination orders?" in question.text
    )
    [confirmed] = question.find(r'name="confirmed" value="(\w+)"')
    assert "Dismiss 4 dead letters in" in visitor.post(path, confirmed=confirmed).text
    assert "Nothing matches" in visitor.post(path, destination="pump").text
    assert tenant.changes() == []
    assert "3 dismissed" in visitor.post(path, destination="orders", confirmed=confirmed).text


def answer(visitor: Visitor, path: str, question: Reply) -> Reply:
    [confirmed] = question.find(r'name="confirmed" value="(\w+)"')
    return visitor.post(path, confirmed=confirmed)


@pytest.mark.parametrize(("name", "result"), [("dismiss_all", "4 dismissed"), ("redrive_all", "4 redriven")])
def test_a_confirmation_excludes_later_dead_letters(site: ConsoleSite, tenant: Tenant, name: str, result: str):
    visitor, path = site.sign_in(), f"{tenant.base}operations/dead_letters.{name}"
    question = visitor.get(path)
    assert " 4 dead letters in" in question.text
    tenant.orders.end(4, "dead", "status_5xx")
    assert result in answer(visitor, path, question).text
    assert tenant.sql("SELECT sequence FROM settlements WHERE tenant = %s AND state = 'dead'") == [4]


def test_a_confirmation_includes_dead_letters_from_a_clock_that_was_ahead(site: ConsoleSite, tenant: Tenant):
    tenant.sql("UPDATE settlements SET settled_at = now() + '1 day' WHERE tenant = %s")
    visitor, path = site.sign_in(), tenant.base + "operations/dead_letters.dismiss_all"
    assert "4 dismissed" in answer(visitor, path, visitor.get(path)).text


@pytest.mark.parametrize("name", ["pending.cancel_all", "intents.cancel_all_intents"])
def test_a_count_that_has_grown_needs_a_second_confirmation(site: ConsoleSite, tenant: Tenant, name: str):
    def add() -> None:
        tenant.enqueue("orders")
        insert_intent(site.access, tenant=tenant.name, idempotency_key=uuid4().hex)

    for _ in range(2):
        insert_intent(site.access, tenant=tenant.name, idempotency_key=uuid4().hex)
    visitor, path = site.sign_in(), f"{tenant.base}operations/{name}"
    first = visitor.get(path)
    add()
    second = answer(visitor, path, first)
    assert second.find(r"any further matches\. \w+ (\d+) ") == ["3"]
    assert tenant.changes() == []
    add()  # A busy sender must not make the questions endless.
    assert "4 cancelled" in answer(visitor, path, second).text


@pytest.mark.parametrize("is_replaced", [False, True])
def test_an_intent_that_replaces_a_counted_one_needs_a_second_confirmation(
    site: ConsoleSite, tenant: Tenant, *, is_replaced: bool
):
    insert_intent(site.access, tenant=tenant.name)
    visitor, path = site.sign_in(), f"{tenant.base}operations/intents.cancel_all_intents"
    question = visitor.get(path)
    if is_replaced:
        tenant.sql("DELETE FROM intents WHERE tenant = %s")
        insert_intent(site.access, tenant=tenant.name)
    assert ("New matches" if is_replaced else "1 cancelled") in answer(visitor, path, question).text


def test_an_interrupted_bulk_change_says_that_it_is_partly_done(
    site: ConsoleSite, tenant: Tenant, monkeypatch: pytest.MonkeyPatch
):
    dismiss_some = dead_letters.dismiss_some

    async def fail_after_one(*arguments: Any, limit: int, scan: dead_letters.Scan) -> int:
        if scan.after:
            raise DatabaseBusy(BUSY)
        return await dismiss_some(*arguments, limit=min(limit, 1), scan=scan)

    monkeypatch.setattr(dead_letters, "dismiss_some", fail_after_one)
    visitor, path = site.sign_in(), tenant.base + "operations/dead_letters.dismiss_all"
    token = issue(site.access, tenant.name, None, ["apollo"], "operator").reveal()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    for reply in (
        answer(visitor, path, visitor.get(path)),
        request(site.api_url, "/v1/admin/dead-letters/dismiss", b"{}", headers),
    ):
        assert (reply.status, "partly done. Repeating it is safe" in reply.text) == (503, True)
        assert "check the state" not in reply.text
    assert tenant.changes().count("dead-letter.dismiss") == 2


def test_a_page_of_a_fenced_tenant_points_to_its_state(site: ConsoleSite, bare: Tenant):
    visitor = site.sign_in()
    bare.sql("INSERT INTO fences VALUES (%s, 'leaving', gen_random_uuid(), 2)")
    reply = visitor.get(bare.base + "now")
    bare.sql("DELETE FROM fences WHERE tenant = %s")
    assert (reply.status, "postseal tenant list" in reply.text, "filters" in reply.text) == (503, True, False)


@pytest.mark.parametrize("state", ["dead", "pending", "unsigned"])
def test_deliveries_without_a_project_lead_to_the_projects(site: ConsoleSite, sample: Tenant, state: str):
    """The list was empty, and its bulk changes named the project `-`."""
    reply = site.sign_in().get(f"/{sample.name}/-/deliveries?state={state}")
    assert reply.headers["Location"] == f"/{sample.name}/-/projects"


@pytest.mark.parametrize("max_scanned", [2, 2000])
def test_deliveries_are_filtered_and_paged(
    site: ConsoleSite, sample: Tenant, monkeypatch: pytest.MonkeyPatch, max_scanned: int
):
    monkeypatch.setattr(deliveries, "MAX_SCANNED", max_scanned)
    monkeypatch.setattr(deliveries, "PAGE_ROWS", 3)
    visitor, key = site.sign_in(), sample.orders.rows()[0].idempotency_key
    orders = [f"orders #{sequence}" for sequence in (5, 4, 3, 2, 1)]
    for query, expected in {
        "": ["ledger #1", *orders],
        "destination=orders": orders,
        "state=dead": ["ledger #1", *orders[2:]],
        "state=dead&destination=orders": orders[2:],
        "state=pending": orders[:2],
        "state=pending&destination=orders": orders[:2],
        "state=delivered": [],
        "code=tls_failed": orders[:2],
        f"search={key}": ["orders #1"],
        f"search={key}&destination=orders": ["orders #1"],
    }.items():
        assert visitor.walk(f"{sample.base}deliveries?{query}", DELIVERY) == expected, query
    found = visitor.get(f"{sample.base}deliveries?search={sample.deliveries[0]}")
    assert found.headers["Location"] == f"{sample.base}deliveries/{sample.deliveries[0]}"


def test_an_intent_says_why_it_waits(site: ConsoleSite, bare: Tenant):
    insert_intent(site.access, tenant=bare.name)
    visitor = site.sign_in()
    [path] = visitor.get(bare.base + "deliveries?state=unsigned").find(r'href="([^"]+/deliveries/[^"]+)"')
    assert "Waiting for a worker to sign it." in visitor.get(path).text


def test_a_delivery_without_a_failure_says_why_it_waits(site: ConsoleSite, tenant: Tenant):
    """The missing advice left a second full stop."""
    page = site.sign_in().get(f"{tenant.base}deliveries/{tenant.enqueue('ledger')}").text
    assert "for the receiver to answer earlier deliveries.</p>" in page


def test_intents_continue_on_the_next_page(site: ConsoleSite, bare: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.console.deliveries.PAGE_ROWS", 1)
    for key in ("intent:1", "intent:2"):
        insert_intent(site.access, tenant=bare.name, idempotency_key=key)
    visitor = site.sign_in()
    [path] = visitor.get(bare.base + "deliveries?state=unsigned").find(r'rel="next" href="([^"]+)"')
    assert visitor.get(path).find(r"<code>(intent:\d)") == ["intent:2"]


def test_an_event_that_is_archived_during_the_read_is_left_out(
    site: ConsoleSite, tenant: Tenant, monkeypatch: pytest.MonkeyPatch
):
    read_stored = events.read_stored

    async def archive_first(*arguments: Any) -> Any:
        for table in ("payloads", "identities"):
            tenant.sql(f"DELETE FROM {table} WHERE tenant = %s AND sequence = 2")  # noqa: S608
        return await read_stored(*arguments)

    monkeypatch.setattr(events, "PAGE_ROWS", 2)
    monkeypatch.setattr(events, "read_stored", archive_first)
    assert site.sign_in().walk(f"{tenant.base}events?device=pump", EVENT) == ["5", "1"]


def test_events_are_filtered_and_paged(site: ConsoleSite, tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(events, "PAGE_ROWS", 2)
    monkeypatch.setattr(events, "MAX_EVENTS", 2)
    visitor = site.sign_in()

    def sequences(query: str) -> str:
        return "".join(visitor.walk(f"{tenant.base}events?{query}", EVENT))

    assert (sequences(""), sequences("device=pump"), sequences("device=valve")) == ("21", "521", "")
    assert [tenant.send(4), tenant.send(3)] == [201, 201]  # 3 to 5 enter the feed as one range.
    assert (sequences(""), sequences("kind=test.note")) == ("54321", "521")
    tenant.sql("UPDATE identities SET accepted_at = to_timestamp(60 * sequence) WHERE tenant = %s")
    tenant.sql("UPDATE feed_ranges SET appended_at = to_timestamp(60 * last_position) WHERE tenant = %s")
    for device in ("", "pump"):
        found = [sequences(f"device={device}&until_ms=1970-01-01T00:0{minute}") for minute in (0, 2, 9)]
        assert found == ["", "21", "54321"]


def test_an_event_is_verified_when_it_is_shown(site: ConsoleSite, tenant: Tenant):
    visitor, path = site.sign_in(), tenant.base + "events/pump/3"
    assert visitor.get(path).status == 404
    assert tenant.send(3) == 201
    assert "Signature verified" in visitor.get(path).text
    tenant.sql("UPDATE payloads SET signature = sha512(signature), expires_at = '2000-01-01' WHERE tenant = %s")
    assert "does not match" in visitor.get(path).text
    tenant.run("retention.release_hold", hold="case-7", reason="closed")
    assert "payload has expired" in visitor.get(path).text


def test_an_archived_event_is_not_reported_as_lost(site: ConsoleSite, tenant: Tenant):
    visitor, path = site.sign_in(), tenant.base + "events/pump/3"
    assert "has not arrived" in visitor.get(path).text
    tenant.sql("UPDATE streams SET archived = 3 WHERE tenant = %s")
    assert "in the archived part" in visitor.get(path).text
    assert "in the archived part" not in visitor.get(tenant.base + "events/pump/0").text


def test_large_data_takes_no_python_calls_for_each_value(site: ConsoleSite, tenant: Tenant):
    """A page is built in one step of the event loop, during which other tenants wait."""
    sent = tenant.run("deliveries.enqueue", project="apollo", destination="pump", data=decision())
    value = {"a": [1e-7] * 1500, "b": "\x7f" * 8000 + "\u202e"}
    data = {"kind": "command-result", "command": sent.delivery, "status": "succeeded", "value": value}
    assert tenant.send(3, idempotencyKey=f"result:{sent.event_identity}", data=data) == 201
    visitor, calls = site.sign_in(), list[str]()
    for page in ("operations/commands.list_commands", f"deliveries/{sent.delivery}", "events", "events/pump/3"):
        visitor.get(tenant.base + page)  # compiles the template
        calls.clear()
        site.portal.call(sys.setprofile, lambda frame, event, _: event == "call" and calls.append(frame.f_code.co_name))
        try:
            reply = visitor.get(tenant.base + page)
        finally:
            site.portal.call(sys.setprofile, None)
        assert (reply.status, reply.find("[\x7f\u202e]")) == (200, []), page
        assert Counter(calls).most_common(1)[0][1] < 1500, page
        assert ("1e-7,1e-7" in reply.text) == ("operations" not in page), page


def test_a_form_shows_a_bounded_number_of_values(site: ConsoleSite, bare: Tenant, monkeypatch: pytest.MonkeyPatch):
    bare.sql("UPDATE credentials SET projects = array_fill('apollo'::text, '{25}') WHERE tenant = %s")
    monkeypatch.setattr(forms, "DEFAULT_LIMIT", 1)
    reply = site.sign_in().get(bare.base + "operations/credentials.list_credentials?limit=1000")
    assert reply.find(r"and (\d+) more") == ["5"]


def test_a_device_does_not_pass_as_the_person_whose_account_it_has(site: ConsoleSite, bare: Tenant):
    bare.sql(
        "INSERT INTO audit_events (tenant, account, device, action, outcome, correlation_id)"
        " VALUES (%s, 'mallory', 'pump', 'device.enrol', 'done', gen_random_uuid())"
    )
    visitor = site.sign_in()
    for page, shown in (("audit", ">device pump<"), ("devices/pump", "by the device")):
        text = visitor.get(bare.base + page).text
        assert (shown in text, "mallory" in text) == (True, False)


def test_changes_are_found_behind_any_number_of_envelopes(
    site: ConsoleSite, sample: Tenant, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(audit_log, "MAX_SCANNED", 1)
    visitor = site.sign_in()
    for query, action in (("", "hold.place"), ("action=kind.put", "kind.put"), ("outcome=refused", "envelope")):
        assert visitor.get(f"{sample.base}audit?{query}").find(r'class="tag">([^<]+)')[:1] == [action]


def test_an_export_says_where_it_continues(site: ConsoleSite, sample: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(audit, "EXPORT_PAGE_ROWS", 1)
    visitor = site.sign_in()
    *lines, last = map(json.loads, visitor.get(sample.base + "audit/export?outcome=any").text.splitlines())
    lines += map(json.loads, visitor.get(last["next"]).text.splitlines())
    assert [line["id"] for line in lines] == sample.sql(
        "SELECT id FROM audit_events WHERE tenant = %s ORDER BY id DESC"
    )


def test_the_name_of_an_export_says_if_it_is_partial(
    site: ConsoleSite, sample: Tenant, monkeypatch: pytest.MonkeyPatch
):
    def name(query: str = "") -> str:
        return visitor.get(f"{sample.base}audit/export?outcome=any{query}").headers["Content-Disposition"].split('"')[1]

    visitor = site.sign_in()
    assert (name(), name("&before=1")) == ("audit.jsonl", "audit-partial.jsonl")
    monkeypatch.setattr(audit, "EXPORT_PAGE_ROWS", 1)
    assert name() == "audit-partial.jsonl"


def test_an_export_ends_at_its_size_limit(site: ConsoleSite, sample: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(audit, "EXPORT_PAGE_ROWS", 1)
    monkeypatch.setattr(audit, "EXPORT_BYTES", 1)
    event, last = map(json.loads, site.sign_in().get(sample.base + "audit/export?outcome=any").text.splitlines())
    assert last["next"].endswith(f"before={event['id']}")


def test_a_tenants_pages_wait_before_they_are_built(site: ConsoleSite, sample: Tenant, monkeypatch: pytest.MonkeyPatch):
    """Each waiting page kept its decoded form or its rows in memory."""
    visitor, running, counts, found = site.sign_in(), set[object](), list[int](), list[None]()
    authorise, all_authorised, total = visit.Visit.authorise, asyncio.Event(), RUNNING_PAGES + 2

    async def note_authorised(self: visit.Visit) -> None:
        await authorise(self)
        found.append(None)
        if len(found) == total:
            all_authorised.set()

    async def read_slowly(*_: object) -> list[None]:
        running.add(asyncio.current_task())
        counts.append(len(running))
        await all_authorised.wait()
        running.remove(asyncio.current_task())
        return []

    monkeypatch.setattr(visit.Visit, "authorise", note_authorised)
    monkeypatch.setattr(audit, "read_public_keys", read_slowly)
    with ThreadPoolExecutor(total) as pool:
        assert {each.status for each in pool.map(visitor.get, [sample.base + "audit/keys/export"] * total)} == {200}
    assert max(counts) <= RUNNING_PAGES


def test_invalid_parameters_are_explained(site: ConsoleSite, sample: Tenant):
    visitor = site.sign_in()
    for page in ("now?period=1y", "devices?search=%00", "events?until_ms=x", "deliveries?before=1", "events/pump/-1"):
        assert visitor.get(sample.base + page).status == 400, page


@pytest.mark.parametrize("text", ["null", "NULL", "none"])
def test_a_number_field_neither_accepts_nor_suggests_null(text: str):
    """`null` looked like "no limit", but counted as an empty field."""
    request_type = visit.operations()["destinations.change_destination"].request_type
    with pytest.raises(AdminError, match=r"expected a (whole )?number(?! or null)"):
        forms.read_request(request_type, {"project": "apollo", "destination": "orders", "max_pending": text})


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ('{"properties": {"a": {}, "a": {}}}', "the text repeats a member"),
        ('{"maximum": 1e999}', "a number is out of range"),
        ("{maximum: 1}", "expected valid JSON"),
    ],
)
def test_refused_json_names_its_problem(text: str, problem: str):
    with pytest.raises(AdminError, match=f"schema: {problem}"):
        forms.read_request(NewKind, {"schema": text})


def test_a_slow_list_is_cancelled(site: ConsoleSite, sample: Tenant, monkeypatch: pytest.MonkeyPatch):
    visitor = site.sign_in()
    monkeypatch.setattr(visit, "LIMIT_TIME", visit.LIMIT_TIME.replace("2s", "100ms"))
    monkeypatch.setattr(audit, "ACTIONS", "SELECT pg_sleep(4)::text AS action")
    with capture_logs() as logged:
        reply = visitor.get(sample.base + "audit")
    assert (reply.status, "narrow the filters" in reply.text) == (503, True)
    [line] = [each for each in logged if each["event"] == "refused"]
    assert (line["cause"], "a statement timed out" in line["why"]) == ("fault", True)


def test_counters_add_up_and_are_thinned_out(site: ConsoleSite, tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    for width_s, days in ((60, 2), (1800, 2), (1800, 32)):
        tenant.sql(
            "INSERT INTO counters VALUES (%s, 'apollo', %s, now() - %s * interval '1 day', 'accepted', 1000)",
            width_s,
            days,
        )
    with monkeypatch.context() as patched:  # Only the database's clock says that the counts are old.
        patched.setattr("postseal.database.clock.unix_time", lambda: 0.0)
        site.portal.call(save, site.service.delivery, Outcomes({(tenant.name, "apollo", "accepted"): 1}))
    assert tenant.sql("SELECT count(*) FROM counters WHERE tenant = %s AND count = 1000") == [3]
    unsaved = Outcomes({(tenant.name, "apollo", "accepted"): 9})
    for _ in range(2):
        site.portal.call(save, site.service.delivery, unsaved)
    assert tenant.sql("SELECT width_s FROM counters WHERE tenant = %s AND count = 1000") == [1800]
    visitor = site.sign_in()
    for period, accepted in (("1h", 13), ("24h", 13), ("7d", 1013), ("30d", 1013)):
        assert (
            f"Accepted: {accepted}. Duplicate: 0. Refused: 1." in visitor.get(f"{tenant.base}now?period={period}").text
        )


def test_an_axis_ends_at_a_round_number():
    assert [axis_top(highest) for highest in (0, 3, 20, 21, 2301, 19_999)] == [2, 4, 20, 30, 3000, 20_000]


def test_every_failure_code_is_explained():
    assert all(rendering.explain(code) != code for code in (*Code, *EnqueueCode))


def test_a_refused_broadcast_keeps_its_form_and_input(site: ConsoleSite, tenant: Tenant):
    path = tenant.base + "operations/broadcasts.send_broadcast"
    reply = site.sign_in().post(path, kind="no.such-kind", data='{"note": "typed by hand"}', all_devices="true")
    assert (reply.status, "not a known kind" in reply.text, "typed by hand" in reply.text) == (422, True, True)


def test_a_new_key_keeps_the_devices_other_projects(site: ConsoleSite, bare: Tenant):
    """A device leaves every project that its invitation does not name."""
    for project in ("gemini", "mercury"):
        bare.run("tenants.create_project", name=project)
        bare.sql("INSERT INTO streams (tenant, producer, project) VALUES (%s, 'pump', %s)", project)
    bare.sql("UPDATE devices SET left_projects = '{mercury}' WHERE tenant = %s")
    visitor = site.sign_in()
    for project, expected in (("apollo", "apollo, gemini"), ("mercury", "apollo, gemini, mercury")):
        [form] = visitor.get(f"/{bare.name}/{project}/devices/pump").find(r'href="([^"]+invite_device[^"]+)"')
        assert visitor.get(form).find(r'name="projects"[^>]* value="([^"]*)"') == [expected]


def test_a_form_shows_the_operations_warning(site: ConsoleSite, tenant: Tenant):
    [keyid] = tenant.sql("SELECT keyid FROM signing_keys WHERE tenant = %s AND state = 'active'")
    reply = site.sign_in().post(tenant.base + "operations/keys.revoke_key", keyid=keyid)
    # A toast would close the dialog, and with it the warning.
    assert reply.find("cannot sign deliveries|is revoked|data-toast") == ["cannot sign deliveries", "is revoked"]


def test_a_cleared_project_stays_cleared_on_the_next_page(
    site: ConsoleSite, tenant: Tenant, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(forms, "DEFAULT_LIMIT", 2)
    new_destination(site.access, "archive", tenant=tenant.name, project="gemini")
    path = tenant.base + "operations/destinations.list_destinations?project="
    assert site.sign_in().walk(path, r'data-label="Destination">\s*(\w+)') == ["ledger", "orders", "pump", "archive"]


def test_a_key_folder_that_cannot_be_written_is_named(site: ConsoleSite, tenant: Tenant):
    folder = folder_of(site.service.settings) / tenant.name
    shutil.rmtree(folder)
    folder.touch()  # File modes would not stop root.
    reply = site.sign_in().post(tenant.base + "operations/signing_keys.rotate_signing_key")
    assert (reply.status, str(folder) in reply.text, "signing_keys_dir" in reply.text) == (409, True, True)


@pytest.mark.parametrize(("projects", "shown"), [(1, visit.PAGE_ROWS), (500, 10)])
def test_a_device_shows_its_newest_keys(site: ConsoleSite, bare: Tenant, projects: int, shown: int):
    """The page showed the oldest 100 keys, which left out the active key."""
    with as_owner(site.access) as owner:
        join = """
            WITH added AS (INSERT INTO projects SELECT %s, 'p' || generate_series(2, %s) RETURNING tenant, project)
            INSERT INTO streams (tenant, project, producer) SELECT *, 'pump' FROM added"""
        owner.execute(join, [bare.name, projects])
    bare.sql(
        "INSERT INTO keys (tenant, keyid, device, public_key, state, registered_at)"
        " SELECT %s, lpad(n::text, 42, '0') || 'A', 'pump', sha256(n::text::bytea), 'revoked', 'epoch'"
        " FROM generate_series(1, 100) AS n"
    )
    page = site.sign_in().get(bare.base + "devices/pump")
    keyids = page.find(r'<code class="wrap">([\w-]{43})<')
    assert (keyids[0], len(keyids)) == (bare.pump.keyid, shown)
    assert page.find(r'href="([^"]+)">View all') == [bare.base + "audit/keys?device=pump"]


def test_each_project_with_rejected_events_has_its_own_retry_all(site: ConsoleSite, tenant: Tenant):
    """One button stood above the events of all projects, but retried only the events of the current project."""
    event = {"number": 1, "project": "gemini", "kind": "a.b", "reason": "no", "detail": ""}
    tenant.sql(
        "INSERT INTO presence (tenant, device, project, rejected, rejected_events)"
        " VALUES (%s, 'pump', 'gemini', 1, %s)",
        json.dumps([event]),
    )
    page = site.sign_in().get(tenant.base + "devices/pump")
    assert page.find(r'\?project=(\w+)&amp;device=pump" data-dialog>Retry all in \1<') == ["apollo", "gemini"]
    limited = site.sign_in(issue(site.access, tenant.name, None, ["apollo"], "operator").reveal())
    assert limited.get(tenant.base + "devices/pump").find(r"Retry all in (\w+)") == ["apollo"]


def test_rejected_events_that_the_report_does_not_list_can_be_retried(site: ConsoleSite, bare: Tenant):
    bare.sql("UPDATE presence SET rejected = 1, rejected_events = '[]' WHERE tenant = %s")
    page = site.sign_in().get(bare.base + "devices/pump")
    assert page.find("Retry all in apollo")
    assert page.find("outbox list")


def test_a_devices_page_says_that_it_has_left_only_this_project(site: ConsoleSite, bare: Tenant):
    bare.sql("INSERT INTO projects (tenant, project) VALUES (%s, 'gemini') ON CONFLICT DO NOTHING")
    bare.sql("INSERT INTO streams (tenant, producer, project) VALUES (%s, 'pump', 'gemini')")
    bare.sql("INSERT INTO presence (tenant, device, project) VALUES (%s, 'pump', 'gemini') ON CONFLICT DO NOTHING")
    for project in ("gemini", "apollo"):
        bare.sql(f"UPDATE devices SET left_projects = ARRAY['{project}'] WHERE tenant = %s")  # noqa: S608 - constants
        assert len(site.sign_in().get(bare.base + "devices/pump").find("has left the project")) == (project == "apollo")


def test_a_disabled_destination_for_alerts_needs_attention(site: ConsoleSite, tenant: Tenant):
    tenant.sql("DELETE FROM alert_feeds WHERE tenant = %s")
    tenant.sql("INSERT INTO alert_feeds (tenant, project, destination) VALUES (%s, 'apollo', 'orders')")
    tenant.sql("UPDATE destinations SET disabled_at = now(), disabled_reason = 'operator' WHERE tenant = %s")
    assert site.sign_in().get(tenant.base + "now").find("Alerts may not reach you")


def test_the_device_pages_show_a_reported_fault_and_lost_events(site: ConsoleSite, bare: Tenant):
    bare.sql("UPDATE presence SET blocked = 'disk_read_only', lost_events = 1234 WHERE tenant = %s")
    browser = site.sign_in()
    assert browser.get(bare.base + "devices").find("disk_read_only")
    page = browser.get(bare.base + "devices/pump")
    assert page.find("disk_read_only")
    assert page.find("up to 1,234 events")
    bare.sql("UPDATE presence SET lost_events = 2147483647 WHERE tenant = %s")
    assert browser.get(bare.base + "devices/pump").find("an unknown number of events")


def test_the_device_page_asks_for_an_invitation_only_if_the_device_is_locked_out(site: ConsoleSite, bare: Tenant):
    browser = site.sign_in()
    bare.sql("UPDATE credentials SET expires_at = now() WHERE tenant = %s AND device IS NOT NULL")
    page = browser.get(bare.base + "devices/pump")
    assert (bool(page.find("recovers by itself")), bool(page.find("Invite it again"))) == (True, False)
    bare.sql("UPDATE keys SET state = 'revoked' WHERE tenant = %s")
    assert browser.get(bare.base + "devices/pump").find("Invite it again")


def test_a_used_up_fleet_code_can_be_revoked(site: ConsoleSite, bare: Tenant):
    """Its devices can still repeat their enrolment."""
    bare.run("fleet_codes.create_fleet_code", fleet="fans", projects=["apollo"], max_devices=1, expires_in_s=3600)
    bare.sql("UPDATE fleet_codes SET enrolled = 1 WHERE tenant = %s")
    assert site.sign_in().get(bare.base + "enrolment").find(r"revoke_fleet_code\?fleet=(\w+)") == ["fans"]


@pytest.mark.parametrize(("failures", "status"), [(1, 429), (0, 413)])
def test_a_webhook_that_waits_for_retry_after_is_shown_as_paused(
    site: ConsoleSite, tenant: Tenant, failures: int, status: int
):
    """The console showed only failing webhooks. One 429 is not a failure yet, and a 413 is not even counted."""
    tenant.sql(
        f"UPDATE webhooks SET failures = {failures}, last_code = 'status_4xx', last_status = {status},"  # noqa: S608
        " retry_at = now() + '1 h' WHERE tenant = %s"
    )
    visitor = site.sign_in()
    assert "Webhook lake is paused" in visitor.get(tenant.base + "now").text
    page = visitor.get(tenant.base + "events/subscriptions")
    assert [text for text in ("Paused", f"HTTP {status}", "Send now") if text not in page.text] == []
    assert page.find(r'data-label="Next attempt">\s*<time')


def test_the_list_does_not_show_the_status_of_an_earlier_attempt(site: ConsoleSite, tenant: Tenant):
    tenant.sql("UPDATE queue SET stage = 'retry', attempt = 1, code = 'status_4xx' WHERE tenant = %s")
    tenant.sql(
        "INSERT INTO attempts (tenant, stream, sequence, attempt, code, status)"
        " SELECT tenant, stream, sequence, attempt, code, 404 FROM queue WHERE tenant = %s"
    )
    visitor = site.sign_in()
    assert "HTTP 404" in visitor.get(tenant.base + "deliveries").text
    tenant.sql("UPDATE queue SET attempt = 2 WHERE tenant = %s")  # A refunded attempt has no row.
    assert "HTTP 404" not in visitor.get(tenant.base + "deliveries").text


def test_no_page_gives_advice_about_http_for_a_nats_url(site: ConsoleSite, tenant: Tenant):
    tenant.sql("UPDATE settlements SET code = 'address_refused' WHERE tenant = %s AND state = 'dead'")
    tenant.sql("UPDATE attempts SET code = 'address_refused', status = NULL WHERE tenant = %s")
    for table in ("destination_health", "webhooks"):
        tenant.sql(f"UPDATE {table} SET failing_since = now(), last_code = 'address_refused' WHERE tenant = %s")  # noqa: S608
    visitor = site.sign_in()
    dead = visitor.get(tenant.base + "deliveries?state=dead").find(r'href="[^"]+/(deliveries/[^"]+)"')[0]
    paths = ["now", "deliveries?state=dead", dead, "destinations", "destinations/orders", "events/subscriptions"]
    assert [path for path in paths if not visitor.get(tenant.base + path).find("allowed_cidrs")] == []
    for table in ("destinations", "webhooks"):
        tenant.sql(f"UPDATE {table} SET url = 'nats:orders' WHERE tenant = %s AND url IS NOT NULL")  # noqa: S608
    assert [path for path in paths if visitor.get(tenant.base + path).find("allowed_cidrs")] == []


def test_a_destination_with_nothing_left_to_send_is_not_shown_as_failing(site: ConsoleSite, tenant: Tenant):
    """Regression: the list and the page said "Failing", while Now said that all is well."""
    visitor, orders = site.sign_in(), tenant.base + "destinations/orders"
    tenant.sql("UPDATE destination_health SET failing_since = now(), last_code = 'status_5xx' WHERE tenant = %s")
    assert visitor.get(orders).find("Redrive dead letters|Failing since") == ["Redrive dead letters", "Failing since"]
    tenant.sql("UPDATE settlements SET code = 'rejected' WHERE tenant = %s AND state = 'dead'")
    assert visitor.get(orders).find(r"\w+ dead letters") == ["Dismiss dead letters"]
    tenant.sql(
        "UPDATE destination_health h SET settled = d.highest FROM destinations d "
        "WHERE h.tenant = %s AND d.tenant = h.tenant AND d.stream = h.stream"
    )
    for expected in ("Failing", "Last failed"):
        for path in (orders, tenant.base + "destinations?search=orders"):
            assert visitor.get(path).find(r'class="badge \w+">(Failing|Last failed)') == [expected]
        tenant.sql("DELETE FROM settlements WHERE tenant = %s AND state = 'dead'")


def test_a_delivery_with_a_revoked_key_says_how_to_replace_it(site: ConsoleSite, tenant: Tenant):
    visitor = site.sign_in()
    path = visitor.get(tenant.base + "deliveries?state=dead&destination=orders").find(
        r'href="[^"]+/(deliveries/[^"]+)"'
    )[0]
    for expected in ({"Redrive", "Then redrive"}, {"key is revoked"}):
        assert set(visitor.get(tenant.base + path).find("Redrive|Then redrive|key is revoked")) == expected
        tenant.sql("UPDATE signing_keys SET state = 'revoked' WHERE tenant = %s")


def test_a_failing_webhook_is_listed_once(site: ConsoleSite, tenant: Tenant):
    tenant.sql("UPDATE destination_health SET failing_since = NULL WHERE tenant = %s")
    tenant.sql("UPDATE webhooks SET failing_since = now(), last_code = 'status_5xx' WHERE tenant = %s")
    tenant.sql("UPDATE incidents SET kind = 'destination_failing', subject = 'subscription/lake' WHERE tenant = %s")
    assert site.sign_in().get(tenant.base + "now").find(r"(\w+) lake is") == ["Webhook"]


def test_a_gone_destination_needs_attention_unlike_one_that_an_operator_disabled(site: ConsoleSite, tenant: Tenant):
    """Regression: any other failing destination hid it, together with its alert."""
    visitor = site.sign_in()
    tenant.sql("UPDATE destinations SET disabled_at = now(), disabled_reason = 'gone' WHERE tenant = %s")
    assert "orders is disabled" in visitor.get(tenant.base + "now").text
    tenant.sql("UPDATE destinations SET disabled_reason = 'operator' WHERE tenant = %s")
    assert "orders is disabled" not in visitor.get(tenant.base + "now").text


def test_a_webhook_without_a_worker_is_overdue(site: ConsoleSite, tenant: Tenant):
    tenant.sql("DELETE FROM queue WHERE tenant = %s")
    tenant.sql("UPDATE feed_ranges SET appended_at = now() - interval '3 days' WHERE tenant = %s")
    new_destination(site.access, tenant=tenant.name, project="zeus")
    visitor = site.sign_in()
    assert "All is well" in visitor.get(f"/{tenant.name}/zeus/now").text
    for column in ("claimed_at", "leased_until", "retry_at"):
        for value, is_overdue in (("now() + '1 h'", False), ("DEFAULT", True)):
            tenant.sql(f"UPDATE webhooks SET {column} = {value} WHERE tenant = %s")  # noqa: S608 - the test's values
            assert bool(visitor.get(tenant.base + "now").find("Webhooks are .* overdue")) == is_overdue, column


def test_another_projects_backlog_does_not_hide_pending_deliveries(
    site: ConsoleSite, tenant: Tenant, monkeypatch: pytest.MonkeyPatch
):
    new_destination(site.access, tenant=tenant.name, project="zeus")
    for project in ["apollo"] * 3 + ["zeus"] * 4:
        tenant.enqueue("orders", project)
    visitor = site.sign_in()
    for max_scanned, project, shown in ((1, "zeus", "0+"), (3, "zeus", "4"), (3, "apollo", "5")):
        monkeypatch.setattr(deliveries, "MAX_SCANNED", max_scanned)
        assert visitor.get(f"/{tenant.name}/{project}/now").find(r"([\d+]+) pending now") == [shown]
    for destination, shown in (("orders", ["5"]), ("ledger", [])):
        assert visitor.get(f"{tenant.base}deliveries?destination={destination}").find('count info">(.*?)<') == shown


@pytest.mark.parametrize("query", ["", "state=pending"])
def test_a_cursor_hides_another_projects_delivery(
    site: ConsoleSite, tenant: Tenant, monkeypatch: pytest.MonkeyPatch, query: str
):
    """Regression: the cursor had the time, stream and sequence of the last delivery that the page had scanned."""
    monkeypatch.setattr(deliveries, "MAX_SCANNED", 1)
    other = new_destination(site.access, tenant=tenant.name, project="zeus")
    tenant.enqueue("orders", "zeus")
    token, path = issue(site.access, tenant.name, None, ["apollo"], "operator"), f"{tenant.base}deliveries?{query}"
    visitor = site.sign_in(token.reveal())
    [cursor] = visitor.get(path).find(r'rel="next" href="[^"]+before=([^"]+)"')
    assert f"{other.stream}%3A1" not in cursor
    assert visitor.walk(path, DELIVERY) == site.sign_in().walk(path, DELIVERY) != []
    # An operator who could choose a position would find the delivery's time by bisection.
    assert site.sign_in(token.reveal()).get(f"{path}&before={cursor}").status == 400


def test_a_failed_read_has_no_unknown_outcome(site: ConsoleSite, sample: Tenant, monkeypatch: pytest.MonkeyPatch):
    visitor = site.sign_in()
    monkeypatch.setattr("postseal.registry.operation.Operator.fetch", None)
    page = visitor.get(sample.base + "audit/holds")
    assert (page.status, "unexpected error" in page.text, "unknown" in page.text) == (503, True, False)
