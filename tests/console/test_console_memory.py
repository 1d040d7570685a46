"""The service collects garbage rarely, so a reference cycle must not keep a request or a response."""

import gc
import json
from collections.abc import Iterator
from contextlib import contextmanager

from console_site import ConsoleSite, Tenant, request

from fleet import issue
from postseal.console.visit import Page, Visit
from postseal.http.request import Request
from postseal.http.responses import Response
from postseal.wire.envelope import ENVELOPE_MEDIA_TYPE

LARGE = "x" * 10_000


@contextmanager
def leaving_no_large_garbage() -> Iterator[None]:
    gc.collect()
    gc.disable()
    try:
        yield
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        kept = {
            type(each).__name__
            for each in gc.get_referents(*gc.garbage)
            if isinstance(each, Request | Response | Visit | Page)
            or (isinstance(each, str | bytes | bytearray) and len(each) >= len(LARGE))
        }
        assert not kept
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()


def test_pages_and_forms_leave_no_large_garbage(site: ConsoleSite, sample: Tenant):
    """Jinja's macros kept the variables of each page, and one session grew a process to 1.9 GB."""
    visitor = site.sign_in()
    with leaving_no_large_garbage():
        assert [visitor.get(sample.base + page).status for page in ("events", "events/pump/9")] == [200, 404]
        for name, status in (("nowhere", 404), ("deliveries.enqueue", 400), ("destinations.list_destinations", 200)):
            assert visitor.post(f"{sample.base}operations/{name}", data=LARGE).status == status
        assert visitor.post(sample.base + "operations/deliveries.enqueue", csrf=LARGE).status == 403
        assert visitor.post("/sign-in", secret=LARGE).status == 401


def test_api_calls_leave_no_large_garbage(site: ConsoleSite, tenant: Tenant):
    roles = ("sender", "consumer", "operator")
    sender, consumer, operator = (issue(site.access, tenant.name, None, ["apollo"], role).reveal() for role in roles)
    device, project = tenant.pump.token.reveal(), "/v1/projects/apollo"
    data = {"kind": "test.note", "note": LARGE}
    envelope = tenant.pump.envelope(3, data=data)
    delivery = json.dumps({"destination": "orders", "data": data}).encode()
    calls = [
        (device, "/v1/envelopes", ENVELOPE_MEDIA_TYPE, envelope),
        (device, "/v1/envelopes/batch", "application/x-ndjson", b"\n".join([tenant.pump.envelope(4), envelope, b"{"])),
        (device, "/v1/deliveries/claim", "application/json", b"{}" + b" " * len(LARGE)),
        (sender, f"{project}/deliveries", "application/json", delivery),
        (sender, f"{project}/deliveries", ENVELOPE_MEDIA_TYPE, envelope),
        (consumer, f"{project}/events?envelope=true", "", None),
        (consumer, f"{project}/subscriptions/none/ack", "application/json", b'{"position":1}' + b" " * len(LARGE)),
        (operator, "/v1/admin/devices", "application/json", delivery),
        ("", "/v1/enrolments", "application/json", delivery),
    ]
    with leaving_no_large_garbage():
        for credential, path, media_type, body in calls:
            headers = {"Authorization": f"Bearer {credential}", "Content-Type": media_type, "Idempotency-Key": "k" * 16}
            assert request(site.api_url, path, body, headers).status < 500
