"""Cost-based rate limits for authenticated callers, and auditing of refusals."""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import Mock
from uuid import uuid4

import pytest
from feed_project import Project
from posting import DELIVERIES, Publisher, delivery, new_publisher, signing_site
from raw_http import Answer, get, post, request
from served import Site, running_site
from test_pulls import CLAIM, Puller

from fleet import as_owner, enrol, issue, signed
from outgoing import decision
from postseal.database.access import Access
from postseal.database.pool import POOL_SIZE, Database
from postseal.delivery import broadcasts
from postseal.device.report import REPORT_INTERVAL_S
from postseal.errors import Reason, Unavailable
from postseal.http.routing import ApiRequest
from postseal.limits import Rate, RateLimiter, peer_key
from postseal.registry import authentication
from postseal.registry.authentication import Authenticator, Caller, Role
from postseal.registry.kind_schemas import infer_schema
from postseal.settings import Settings
from postseal.wire import ed25519
from postseal.wire.envelope import ENVELOPE_MEDIA_TYPE
from postseal.wire.report import FAULT_PATH, REPORT_PATH
from until import until


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("keys")


@pytest.fixture(scope="module")
def site(shared_access: Access, folder: Path) -> Iterator[Site]:
    """A server that gives each caller 50 permits."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(authentication, "CALLS", Rate(per_s=0.001, burst=50))
        with signing_site(shared_access, folder) as site:
            yield site


@pytest.fixture(autouse=True)
def free_processor_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a slow machine, the charge for processor time would use up the few permits."""
    monkeypatch.setattr(time, "thread_time", lambda: 0.0)


@pytest.fixture
def publisher(site: Site, folder: Path) -> Publisher:
    """A new tenant for each test."""
    return new_publisher(site, folder)


class Broadcaster(NamedTuple):
    """A caller, and the path to which it posts broadcasts."""

    publisher: Publisher
    path: str
    credential: str

    def send(self, key: str, devices: int = 100, characters: int = 10_000) -> Answer:
        """Broadcast a script."""
        data = {"kind": "jobs.run", "script": "x" * characters}
        body = {"kind": "jobs.run", "data": data, "devices": [f"d{number}" for number in range(devices)]}
        fields = {"idempotencyKey": key} if "admin" in self.path else {}
        return self.publisher.post(self.path, body | fields, credential=self.credential, idempotency_key=key)


CALLS = {
    "operator": "/v1/admin/projects",
    "consumer": "/v1/projects/apollo/streams",
    "sender": DELIVERIES,
    "device": "/v1/projects/apollo/streams",
}


@pytest.mark.parametrize("role", ["operator", "consumer", "sender"])
def test_rate_limit_is_per_credential(publisher: Publisher, role: str) -> None:
    first, second = publisher.credential(role), publisher.credential(role)
    answers = [publisher.read(CALLS[role], credential=first) for _ in range(11)]
    assert [answer.status for answer in answers] == [200] * 10 + [429]
    limited = answers[-1]
    assert (limited.reason, limited.document["retryable"]) == ("sync_rate_limited", True)
    assert ("duration" in limited.document["detail"]) == (role == "operator")
    assert limited.headers["ratelimit-policy"] == '"sync";q=50;w=50000'
    assert publisher.read(CALLS[role], credential=second).status == 200


def test_device_reads_are_limited_separately_from_envelopes(site: Site) -> None:
    token = site.device.token.reveal()
    statuses = [site.ask(get(CALLS["device"], token)).status for _ in range(11)]
    assert statuses == [200] * 10 + [429]


@pytest.mark.parametrize("first", ["envelope", "claim"])
def test_a_credential_without_its_key_cannot_use_up_the_permits_of_the_device(site: Site, first: str) -> None:
    """The thief comes first, as after a restart. Later, more addresses gain it only one more set of limits."""
    device, path, numbers = enrol(site.access, f"robbed-{first}"), "/v1/deliveries/claim", itertools.count(1)
    token, events = device.token.reveal(), itertools.count(1)
    settings = Settings(trusted_proxies=("127.0.0.1/32",), sync_burst=100, sync_permits_per_s=0.001)
    with running_site(site.access, settings, device=device) as own:

        def send(what: str) -> int:
            if what == "envelope":
                return own.ask(post(token, device.envelope(next(events)))).status
            body = b'{"number":%d}' % next(numbers)
            headers = {"content_type": "application/json", **device.sign(path, body)}
            return own.ask(request("POST", path, body, credential=token, **headers)).status

        def exhaust(addresses: list[str]) -> None:
            for forge in (partial(post, token, b"{}"), partial(request, "POST", path, b"{}", credential=token)):
                assert any(own.ask(forge(x_forwarded_for=address)).status == 429 for address in addresses)

        exhaust(["198.51.100.1"] * 101)
        assert send(first) < 300
        assert own.ask(post(token, device.envelope(next(events)), x_forwarded_for="203.0.113.1")).status == 201
        exhaust([f"192.0.2.{host}" for host in range(101)])
        assert (send("envelope"), send("claim")) == (201, 200)


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/deliveries/claim", b'{"number":1}'),
        (REPORT_PATH, b'{"clientVersion":"1","instance":"a","outboxes":[]}'),
        ("/v1/device/credential", b'{"credentialId":"%s","secretHash":"%s"}' % (str(uuid4()).encode(), b"A" * 43)),
    ],
    ids=["claim", "report", "renewal"],
)
def test_replays_from_another_address_cannot_use_up_the_permits_of_the_device(
    site: Site, monkeypatch: pytest.MonkeyPatch, path: str, body: bytes
) -> None:
    for name in ("RATE", "REPORT_RATE"):
        monkeypatch.setattr(f"postseal.http.device.{name}", Rate(per_s=0.001, burst=2))
    device = enrol(site.access, f"replayed-{path.rpartition('/')[2]}")
    token = device.token.reveal()
    recorded = partial(
        request, "POST", path, body, credential=token, content_type="application/json", **device.sign(path, body)
    )
    with running_site(site.access, Settings(trusted_proxies=("127.0.0.1/32",)), device=device) as own:
        assert own.ask(recorded()).status == 200
        assert [own.ask(recorded(x_forwarded_for="198.51.100.1")).status for _ in range(12)][-1] == 429
        assert own.ask(recorded()).status != 429


def test_replays_from_many_addresses_cannot_displace_a_device_that_has_sent_an_event(site: Site) -> None:
    device, body = enrol(site.access, "replayed-often"), b'{"clientVersion":"1","instance":"a","outboxes":[]}'
    token, signature = device.token.reveal(), device.sign(REPORT_PATH, body)
    report = partial(request, "POST", REPORT_PATH, body, credential=token, content_type="application/json", **signature)
    with running_site(site.access, Settings(trusted_proxies=("127.0.0.1/32",)), device=device) as own:
        assert own.ask(post(token, device.envelope(1))).status == 201
        assert [own.ask(report(x_forwarded_for=f"192.0.2.{host}")).status for host in range(12)][-1] == 429
        assert own.ask(report()).status == 200


@pytest.mark.parametrize("has_moved", [False, True])
def test_a_report_reserves_a_set_of_limits_until_the_next_report(
    site: Site, monkeypatch: pytest.MonkeyPatch, has_moved: bool
) -> None:
    """The thief comes first, from many addresses. An idle device sends no event that would prove its address."""
    device, now_s = enrol(site.access, f"idle-{has_moved:d}"), [0.0]
    token, body = device.token.reveal(), b'{"clientVersion":"1","instance":"a","outboxes":[]}'
    signed_report = request(
        "POST", REPORT_PATH, body, credential=token, content_type="application/json", **device.sign(REPORT_PATH, body)
    )
    monkeypatch.setattr(
        "postseal.service.compose.Authenticator", lambda *given: Authenticator(*given[:2], lambda: now_s[0])
    )
    monkeypatch.setattr(authentication, "CALLS", Rate(per_s=1, burst=50))
    with running_site(site.access, Settings(trusted_proxies=("127.0.0.1/32",)), device=device) as own:

        def steal(requests: int) -> int:
            forged = (get(CALLS["device"], token, x_forwarded_for=f"192.0.2.{each % 3}") for each in range(requests))
            return [own.ask(each).status for each in forged][-1]

        if has_moved:
            assert own.ask(post(token, device.envelope(1), x_forwarded_for="203.0.113.1")).status == 201
        assert (steal(3), own.ask(signed_report).status) == (200, 200)
        now_s[0] += 2 * REPORT_INTERVAL_S
        assert (steal(36), own.ask(signed_report).status) == (429, 200)


@pytest.mark.parametrize(
    ("events_from", "later_s", "thief", "device_now"),
    [
        (["192.0.2.1", "203.0.113.1"], 301, ["192.0.2.1"], "203.0.113.1"),
        ([f"203.0.113.{host}" for host in (1, 2, 3, 4, 1, 5)], 0, ["192.0.2.1", "192.0.2.2"], "203.0.113.1"),
        ([f"203.0.113.{host}" for host in (1, 2, 2, 2, 2)], 1, ["192.0.2.1", "192.0.2.2"], "203.0.113.1"),
        ([f"203.0.113.{host}" for host in (1, 2, 3, 4, 5)], 2, ["203.0.113.1"], "203.0.113.5"),
        (["2001:db8:1:1::a"], 86_400, ["192.0.2.1", "192.0.2.2"], "2001:db8:1:1::b"),
    ],
    ids=["thief at a former address", "address in regular use", "one busy address", "too many", "IPv6 privacy"],
)
def test_a_device_keeps_its_limits_when_its_addresses_change(
    site: Site, monkeypatch: pytest.MonkeyPatch, events_from: list[str], later_s: int, thief: list[str], device_now: str
) -> None:
    device, now_s = enrol(site.access, f"roaming-{later_s}"), [0.0]
    token = device.token.reveal()
    monkeypatch.setattr(
        "postseal.service.compose.Authenticator", lambda *given: Authenticator(*given[:2], lambda: now_s[0])
    )
    monkeypatch.setattr(authentication, "CALLS", Rate(per_s=1, burst=50))
    with running_site(site.access, Settings(trusted_proxies=("127.0.0.1/32",)), device=device) as own:
        for sequence, address in enumerate(events_from, 1):
            assert own.ask(post(token, device.envelope(sequence), x_forwarded_for=address)).status == 201
        now_s[0] += later_s
        for address in thief:
            assert [own.ask(get(CALLS["device"], token, x_forwarded_for=address)).status for _ in range(12)][-1] == 429
        assert own.ask(get(CALLS["device"], token, x_forwarded_for=device_now)).status == 200


def test_signed_requests_prolong_the_proof_of_an_address() -> None:
    """A device may send one event over IPv6, and then only reports over IPv4."""
    caller, now_s = Caller("acme", "account", "d1", Role.DEVICE, "id", frozenset()), [0.0]
    authenticator = Authenticator(Mock(), Rate(1, 1), lambda: now_s[0])
    for address in ("203.0.113.1", "2001:db8::1"):
        authenticator.on_valid_signature(caller, address, is_new=True)
    for now_s[0] in (200, 400, 600):
        authenticator.on_valid_signature(caller, "203.0.113.1", is_new=False)
    assert authenticator._choose_limit_set("acme/d1", "203.0.113.1") == caller.limit_set


def test_expired_proofs_do_not_displace_an_address_in_use() -> None:
    caller, now_s = Caller("acme", "account", "d1", Role.DEVICE, "id", frozenset()), [0.0]
    authenticator = Authenticator(Mock(), Rate(1, 1), lambda: now_s[0])
    authenticator.on_valid_signature(caller, "203.0.113.1", is_new=True)
    for number in range(authentication.PROVEN_PEERS):
        for _ in range(2):
            now_s[0] += 200
            authenticator.on_valid_signature(caller, "203.0.113.1", is_new=False)
        authenticator.on_valid_signature(caller, f"192.0.2.{number}", is_new=True)
    assert authenticator._choose_limit_set("acme/d1", "203.0.113.1") == caller.limit_set


@pytest.mark.parametrize("prefix", ["::ffff:", "64:ff9b::"])
def test_ipv4_peers_behind_an_ipv6_prefix_have_separate_limits(prefix: str) -> None:
    assert peer_key(f"{prefix}203.0.113.1") == "203.0.113.1"


@pytest.mark.parametrize("form", ["64:ff9b:1::cb00:710{}", "64:ff9b:1:cb00:71:{}00::", "64:ff9b:1:7:cb:71:{}00:0"])
def test_peers_behind_a_local_translator_have_separate_limits(form: str) -> None:
    """The forms embed 203.0.113.x after a prefix of 96, 48 and 64 bits."""
    assert peer_key(form.format(1)) != peer_key(form.format(2))


def test_only_new_deliveries_are_refunded(publisher: Publisher) -> None:
    assert {publisher.send().status for _ in range(12)} == {201}
    repeated = delivery()
    assert {publisher.send(repeated, key="order:0001").status for _ in range(11)} == {201, 200, 429}


def test_replacements_are_not_refunded(publisher: Publisher) -> None:
    """`max_pending` does not limit their rate."""
    assert {publisher.send(delivery(replaceKey="state")).status for _ in range(12)} == {201, 429}


def test_a_large_request_costs_more(publisher: Publisher) -> None:
    """The request is refused before its body is read, and leaves the permits for a small request."""
    large = {"deliveries": [delivery() | {"idempotencyKey": "order:0001"}] * 1200}
    assert publisher.post(DELIVERIES, large).status == 429
    assert publisher.send().status == 201


def test_repeated_refusals_leave_two_audit_events(access: Access, folder: Path) -> None:
    """One event records the first refusal and another counts the rest. Only the caller's own project is named."""
    batch = [delivery("nowhere") | {"idempotencyKey": f"order:000{number}"} for number in range(3)]
    with signing_site(access, folder) as site:  # The shutdown writes the pending counts.
        publisher = new_publisher(site, folder)
        assert [publisher.send(delivery("nowhere")).status for _ in range(3)] == [404] * 3
        assert publisher.post(DELIVERIES, {"deliveries": batch}).status == 200
        assert publisher.post("/v1/projects/foreign/deliveries", delivery("nowhere")).status == 404
        assert publisher.order(f"{DELIVERIES}/{uuid4()}/cancel").status == 404
        for path in ("projects", "alerts"):
            assert publisher.read(f"/v1/admin/{path}").status == 403
        for role in ("consumer", "operator"):
            assert publisher.post(DELIVERIES, delivery(), credential=publisher.credential(role)).status == 403
    with as_owner(access) as owner:
        query = "SELECT action, reason, project, occurrences FROM audit_events WHERE tenant = %s AND reason IS NOT NULL"
        assert Counter(owner.execute(query, [publisher.tenant])) == Counter(
            [
                ("POST /v1/projects/{project}/deliveries", "not_found", "apollo", 1),
                ("POST /v1/projects/{project}/deliveries", "not_found", "apollo", 5),
                ("POST /v1/projects/{project}/deliveries", "not_found", None, 1),
                ("POST /v1/projects/{project}/deliveries/{delivery}/cancel", "not_found", "apollo", 1),
                ("GET /v1/admin/projects", "role_forbidden", None, 1),
                ("GET /v1/admin/alerts", "role_forbidden", None, 1),
                *[("POST /v1/projects/{project}/deliveries", "role_forbidden", "apollo", 1)] * 2,
            ]
        )


def test_refusals_that_cost_no_permits_do_not_name_their_route(
    access: Access, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No rate limit bounds these refusals, so a caller could otherwise add events for every route and project."""
    with signing_site(access, folder) as site:
        publisher = new_publisher(site, folder)
        quota = RateLimiter(Rate(1000, 1), time.monotonic).take("caller", 2)
        limited = authentication.RateLimited(Reason.SYNC_RATE_LIMITED, quota, bytes(16))
        monkeypatch.setattr(authentication.Authenticator, "take_permits", Mock(side_effect=limited))
        paths = ("/v1/admin/alerts", "/v1/admin/holds", "/v1/invented", "/v1/device/fault")
        assert [publisher.read(path).status for path in paths] == [429, 429, 404, 405]
    with as_owner(access) as owner:
        query = "SELECT DISTINCT action FROM audit_events WHERE outcome = 'refused'"
        assert owner.execute(query).fetchall() == [("request",)]


def test_a_limited_caller_cannot_retry_in_a_tight_loop(publisher: Publisher) -> None:
    """Immediate refusals let eight such callers take most of the process."""
    credential = publisher.credential("consumer")
    until(lambda: publisher.read(CALLS["consumer"], credential=credential).status == 429)
    began_s = time.monotonic()
    assert publisher.read(CALLS["consumer"], credential=credential).status == 429
    assert time.monotonic() - began_s > 0.05


def test_data_with_many_values_costs_more(publisher: Publisher) -> None:
    """A small body can take long to check."""
    nested = delivery("orders") | {"data": {"a": [[[]]] * 1600}}
    assert publisher.send(nested).reason == "payload_invalid"
    assert publisher.send().status == 429


def test_data_that_is_slow_to_encode_costs_more(publisher: Publisher, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "thread_time", partial(next, itertools.count(step=0.1)))
    assert publisher.send(delivery() | {"data": {"a": [1e-7] * 200}}).reason == "payload_invalid"
    assert publisher.send().status == 429


def add_kind(publisher: Publisher, max_items: int = 10_000) -> str:
    """Add a custom kind that requires no members, and return its name."""
    schema = infer_schema([{"kind": "jobs.run"}])
    schema["properties"]["steps"] = {"type": "array", "maxItems": max_items, "items": {"type": "boolean"}}
    body = {"schema": schema}
    assert publisher.post("/v1/admin/kinds", body, credential=publisher.credential("operator")).status == 200
    return "jobs.run"


def test_a_slow_schema_costs_only_its_sender_more(publisher: Publisher, monkeypatch: pytest.MonkeyPatch) -> None:
    kind = add_kind(publisher)
    monkeypatch.setattr(time, "thread_time", partial(next, itertools.count(step=0.1)))
    assert [publisher.send(delivery(kind=kind, data={})).status for _ in range(2)] == [201, 429]
    assert publisher.send(credential=publisher.credential("sender")).status == 201


@pytest.mark.parametrize(("max_items", "status"), [(10_000, 429), (500, 201)])
def test_a_small_event_costs_its_time_only_if_its_schema_can_be_slow(
    publisher: Publisher, monkeypatch: pytest.MonkeyPatch, max_items: int, status: int
) -> None:
    device = enrol(publisher.site.access, tenant=publisher.tenant)
    data = {"kind": add_kind(publisher, max_items)}
    messages = [post(device.token.reveal(), device.envelope(sequence, data=data)) for sequence in (1, 2)]
    monkeypatch.setattr(time, "thread_time", partial(next, itertools.count(step=10)))
    assert [publisher.site.ask(message).status for message in messages] == [201, status]


def test_a_large_event_costs_its_time_even_if_its_schema_is_fast(
    publisher: Publisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    device = enrol(publisher.site.access, tenant=publisher.tenant)
    data, clock = {"kind": add_kind(publisher, 500), "steps": [True] * 500}, Mock(return_value=0)
    messages = [post(device.token.reveal(), device.envelope(sequence, data=data)) for sequence in (1, 2)]
    monkeypatch.setattr(time, "thread_time", clock)
    monkeypatch.setattr("postseal.ingest.receive.validate_event", lambda *_: clock.configure_mock(return_value=10))
    assert [publisher.site.ask(message).status for message in messages] == [201, 429]


@pytest.mark.parametrize("path", ["events", "streams/pump/envelopes"])
@pytest.mark.parametrize(("tokens", "status"), [(-50, 429), (-5, 200)])
def test_a_queued_read_is_refused_once_its_caller_is_deep_in_debt(
    publisher: Publisher, path: str, tokens: int, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: 500 concurrent reads were all admitted before the first one was charged for its page."""
    enrol(publisher.site.access, "pump", tenant=publisher.tenant)
    credential, exchange = publisher.credential("consumer"), Database.exchange

    async def exchange_after_other_reads(*arguments: Any, **options: Any) -> Any:
        if options["tenant"] == publisher.tenant:
            monkeypatch.setattr(RateLimiter, "_refill", Mock(return_value=Mock(tokens=tokens)))
        return await exchange(*arguments, **options)

    monkeypatch.setattr(Database, "exchange", exchange_after_other_reads)
    assert publisher.read(f"/v1/projects/apollo/{path}", credential=credential).status == status


def test_a_woken_long_poll_in_debt_keeps_the_progress_of_its_scan(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    project = Project.create(site)
    project.send(project.a, 1, 2)

    async def wake_in_debt(*_: object) -> bool:
        monkeypatch.setattr(RateLimiter, "_refill", Mock(side_effect=buckets))
        return True

    # The permits for the second read are granted. The debt arises while that read waits for a connection.
    buckets = itertools.chain([Mock(tokens=50)], itertools.repeat(Mock(tokens=-50)))
    monkeypatch.setattr(ApiRequest, "wait_for_more", wake_in_debt)
    answer = project.get("events?device=b&wait=30")
    assert (answer.status, answer.document["items"], answer.document["next"]) == (200, [], 2)


def test_a_subscription_read_is_not_refused_for_its_own_cost(site: Site) -> None:
    """A reader at its limit would use up every new permit without getting a page."""
    project = Project.create(site)
    assert project.call().status == 201  # This costs 10 of the 50 permits.
    assert [project.get("events").status for _ in range(7)] == [200] * 7
    assert [project.get("subscriptions/billing/events").status for _ in range(2)] == [200, 429]


def test_a_refused_subscription_pays_for_its_partitions(site: Site) -> None:
    project = Project.create(site)
    assert [project.call(partitions=64, **{"from": 9}).status for _ in range(2)] == [409, 429]


def test_a_claim_pays_for_the_projects_that_it_searches(publisher: Publisher) -> None:
    device = enrol(publisher.site.access, "d1", tenant=publisher.tenant)
    token = issue(publisher.site.access, publisher.tenant, "d1", [f"p{number}" for number in range(500)])
    puller = Puller(publisher, replace(device, token=token), publisher.also("d1", mode="pull"))
    assert [puller.ask(CLAIM, claim).status for claim in ({"only": ["p1"]}, {}, {})] == [200, 200, 429]


def test_a_poll_of_a_command_does_not_parse_its_payload(publisher: Publisher) -> None:
    """Regression: 100 long polls of large commands took most of a database core."""
    publisher.also("pump", mode="pull")
    path, body = "/v1/projects/apollo/commands", {"device": "pump", "kind": add_kind(publisher), "data": {}}
    command = publisher.post(path, body, idempotency_key="k").document["command"]
    with as_owner(publisher.site.access) as owner:
        owner.execute("UPDATE payloads SET payload = 'no JSON' WHERE tenant = %s", [publisher.tenant])
    assert publisher.read(f"{path}/{command}", credential=publisher.credential("sender")).document["kind"] == "jobs.run"


def test_an_envelope_that_is_slow_to_check_costs_more(publisher: Publisher, monkeypatch: pytest.MonkeyPatch) -> None:
    [key_file] = (publisher.folder / "signing" / publisher.tenant).iterdir()
    route = {"tenant": publisher.tenant, "project": "apollo", "producer": "controlplane", "audience": "orders"}
    payload = {"route": route, "eventId": str(uuid4()), "idempotencyKey": "k", "sequence": 1}
    body = signed(payload, ed25519.seed_from_pem(key_file.read_bytes()))
    monkeypatch.setattr(time, "thread_time", partial(next, itertools.count(step=0.1)))
    assert publisher.post(DELIVERIES, body, content_type=ENVELOPE_MEDIA_TYPE).reason == "schema_version_unsupported"
    assert publisher.send().status == 429


@pytest.mark.parametrize(("role", "prefix"), [("sender", "/v1"), ("operator", "/v1/admin")])
def test_a_broadcast_is_charged_per_device(
    publisher: Publisher, role: str, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A repeated cancellation and a refusal for too many devices change nothing, but visit every device."""
    with as_owner(publisher.site.access) as owner:
        owner.execute(
            "INSERT INTO destinations (tenant, project, destination, mode, unordered, max_pending)"
            " SELECT %s, 'apollo', 'd' || n, 'pull', false, 10 FROM generate_series(1, 500) AS n",
            [publisher.tenant],
        )
    path, credentials = f"{prefix}/projects/apollo/broadcasts", [publisher.credential(role) for _ in range(5)]
    data = decision()
    body = {"kind": data["kind"], "data": data} | ({"devices": "all"} if role == "sender" else {"allDevices": True})
    sent = publisher.post(path, body, credential=credentials[0], idempotency_key="k").document["broadcast"]
    assert publisher.read(f"{path}/{sent}", credential=credentials[1]).status == 200
    assert publisher.order(f"{path}/{sent}/cancel", credential=credentials[2]).document["cancelled"] == 500
    assert publisher.order(f"{path}/{sent}/cancel", credential=credentials[3]).document["cancelled"] == 0
    monkeypatch.setattr(broadcasts, "MAX_DEVICES", 499)
    assert publisher.post(path, body, credential=credentials[4], idempotency_key="l").reason == "request_invalid"
    assert [publisher.read(CALLS[role], credential=each).status for each in credentials] == [429] * 5


@pytest.mark.parametrize(("role", "prefix"), [("sender", "/v1"), ("operator", "/v1/admin")])
def test_a_bulk_change_is_charged_even_if_its_call_does_not_finish(
    publisher: Publisher, role: str, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: a caller that disconnected during the commit was not charged for the change."""
    with as_owner(publisher.site.access) as owner:
        owner.execute(
            "INSERT INTO destinations (tenant, project, destination, mode, unordered, max_pending)"
            " SELECT %s, 'apollo', 'd' || n, 'pull', false, 10 FROM generate_series(1, 500) AS n",
            [publisher.tenant],
        )
    path, credentials = f"{prefix}/projects/apollo/broadcasts", [publisher.credential(role) for _ in range(2)]
    data, transact = decision(), Database.transact
    body = {"kind": data["kind"], "data": data} | ({"devices": "all"} if role == "sender" else {"allDevices": True})
    count = "SELECT count(*) FROM audit_events WHERE tenant = %s AND action LIKE 'broadcast.%%'"

    async def fail_after_change(database: Database, work: Any, **options: Any) -> object:
        with as_owner(publisher.site.access) as owner:
            before = owner.execute(count, [publisher.tenant]).fetchone()
            result = await transact(database, work, **options)
            if options["tenant"] and owner.execute(count, [publisher.tenant]).fetchone() != before:
                raise Unavailable("the commit was not confirmed")
        return result

    monkeypatch.setattr(Database, "transact", fail_after_change)
    assert publisher.post(path, body, credential=credentials[0], idempotency_key="k").status == 503
    listed = publisher.read("/v1/admin/projects/apollo/broadcasts", credential=publisher.credential("operator"))
    [sent] = listed.document["items"]
    assert publisher.order(f"{path}/{sent['broadcast']}/cancel", credential=credentials[1]).status == 503
    assert [publisher.read(CALLS[role], credential=each).status for each in credentials] == [429] * 2


ADD_DESTINATIONS = """
WITH added AS (
    INSERT INTO destinations (tenant, project, destination, mode, max_pending)
    SELECT %s, 'apollo', 'd' || number, 'pull', 10 FROM generate_series(0, 99) AS number RETURNING tenant, stream
)
INSERT INTO destination_health (tenant, stream) TABLE added
"""


@pytest.fixture(params=[("sender", "/v1"), ("operator", "/v1/admin")], ids=["sender", "operator"])
def broadcaster(
    request: pytest.FixtureRequest, access: Access, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Broadcaster]:
    """A caller with 100 permits. The copies of each of its broadcasts cost 245."""
    role, prefix = request.param
    schema = {
        "type": "object",
        "additionalProperties": False,
        "required": ["kind"],
        "properties": {"kind": {"const": "jobs.run"}, "script": {"type": "string", "maxLength": 10_000}},
    }
    monkeypatch.setattr(authentication, "CALLS", Rate(per_s=0.001, burst=100))
    with signing_site(access, folder) as site:
        publisher = new_publisher(site, folder)
        added = publisher.post("/v1/admin/kinds", {"schema": schema}, credential=publisher.credential("operator"))
        assert added.status == 200
        with as_owner(access) as owner:
            owner.execute(ADD_DESTINATIONS, [publisher.tenant])
        yield Broadcaster(publisher, f"{prefix}/projects/apollo/broadcasts", publisher.credential(role))


def test_the_copies_of_a_broadcast_delay_only_the_next_broadcast_in_proportion(broadcaster: Broadcaster) -> None:
    sent, refused = broadcaster.send("first").document["broadcast"], broadcaster.send("second")
    assert "earlier broadcasts" in refused.document["detail"]
    assert int(refused.headers["retry-after"]) == pytest.approx((245 - 100) / 0.001, rel=0.01)
    assert broadcaster.send("first").document["new"] is False
    publisher, path, credential = broadcaster
    assert publisher.read(f"{path}/{sent}", credential=credential).status == 200
    assert publisher.order(f"{path}/{sent}/cancel", credential=credential).status == 200


def test_new_credentials_share_the_debt_of_broadcasts_of_a_similar_size(
    broadcaster: Broadcaster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A tiny broadcast is exempt. Otherwise one project's sender could stop all broadcasts of its tenant."""
    monkeypatch.setattr(authentication, "UNSHARED_COPY_BYTES", 40_000)
    role = "operator" if "admin" in broadcaster.path else "sender"
    statuses = [
        broadcaster._replace(credential=broadcaster.publisher.credential(role)).send(str(uuid4()), devices).status
        for devices in (100, 100, 30, 30, 30, 1)
    ]
    assert statuses == [202, 429, 202, 202, 429, 202]


def test_a_tiny_copy_costs_a_whole_permit(broadcaster: Broadcaster) -> None:
    answers = [broadcaster.send(key, devices=60, characters=1) for key in "abc"]
    assert [answer.status for answer in answers] == [202, 202, 429]


def test_unknown_names_cost_no_copies(broadcaster: Broadcaster) -> None:
    assert broadcaster.send("first", 200).status == 202
    assert int(broadcaster.send("second").headers["retry-after"]) == pytest.approx((245 - 100) / 0.001, rel=0.01)


def test_only_one_of_concurrent_large_broadcasts_is_accepted(
    broadcaster: Broadcaster, monkeypatch: pytest.MonkeyPatch
) -> None:
    all_begun, record = asyncio.Barrier(2), broadcasts.record_event

    async def record_together(*arguments: Any, **options: Any) -> None:
        await all_begun.wait()
        await record(*arguments, **options)

    monkeypatch.setattr(broadcasts, "record_event", record_together)
    with ThreadPoolExecutor(2) as threads:
        assert sorted(answer.status for answer in threads.map(broadcaster.send, ["first", "second"])) == [202, 429]


def test_a_large_broadcast_can_be_retried_after_a_database_failure(broadcaster: Broadcaster) -> None:
    with as_owner(broadcaster.publisher.site.access) as owner:
        owner.execute(
            "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql"
            " AS 'BEGIN RAISE USING ERRCODE = ''disk_full''; END';"
            "CREATE CONSTRAINT TRIGGER fail AFTER INSERT ON broadcasts INITIALLY DEFERRED"
            " FOR EACH ROW EXECUTE FUNCTION fail()"
        )
        try:
            assert broadcaster.send("first").status == 503
        finally:
            owner.execute("DROP FUNCTION fail CASCADE")
    assert broadcaster.send("first").status == 202


def test_a_waiting_read_of_progress_is_refused_in_debt(
    broadcaster: Broadcaster, monkeypatch: pytest.MonkeyPatch
) -> None:
    publisher, path, credential = broadcaster
    sent, take = broadcaster.send("first").document["broadcast"], authentication.Authenticator.take_permits
    # Both reads are admitted, as if they had arrived at the same moment.
    monkeypatch.setattr(authentication.Authenticator, "take_permits", lambda *call: None if call[2] else take(*call))
    monkeypatch.setattr(broadcasts, "ROWS_PER_PERMIT", 0.1)
    assert [publisher.read(f"{path}/{sent}", credential=credential).status for _ in range(2)] == [200, 429]


@pytest.mark.parametrize(("role", "prefix"), [("sender", "/v1"), ("operator", "/v1/admin")])
def test_waiting_broadcasts_are_refused_once_an_earlier_one_has_used_the_permits(
    publisher: Publisher, role: str, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: all concurrent broadcasts were accepted, because each is charged after its commit."""
    credential, data, take = publisher.credential(role), decision(), authentication.Authenticator.take_permits
    # All calls are admitted, as if they had arrived at the same moment. Only a debt refuses a call.
    monkeypatch.setattr(authentication.Authenticator, "take_permits", lambda *call: None if call[2] else take(*call))
    body = {"kind": data["kind"], "data": data, "devices": [f"d{number}" for number in range(500)]}

    def send(number: int) -> int:
        path = f"{prefix}/projects/apollo/broadcasts"
        return publisher.post(path, body, credential=credential, idempotency_key=f"k{number}").status

    with ThreadPoolExecutor(20) as threads:
        statuses = Counter(threads.map(send, range(20)))
    assert statuses.keys() == {202, 429}
    assert statuses[202] <= POOL_SIZE


def test_an_operator_revoked_while_the_body_arrives_is_refused(publisher: Publisher) -> None:
    """A thief could keep a request open and create a credential after the revocation."""
    body = b'{"role":"consumer","projects":["apollo"]}'
    fields = {"content_type": "application/json", "content_length": str(len(body)), "expect": "100-continue"}
    with publisher.site.client() as client, as_owner(publisher.site.access) as owner:
        client.send(request("POST", "/v1/admin/credentials", credential=publisher.credential("operator"), **fields))
        assert b" 100 " in client.head()
        owner.execute("UPDATE credentials SET revoked_at = now() WHERE tenant = %s", [publisher.tenant])
        assert client.ask(body).status == 401


@pytest.mark.parametrize("role", ["operator", "consumer", "sender"])
@pytest.mark.parametrize(("declared", "sent"), [(0, 0), (100_000, 100_000), (900_000, 400_000), (0, 100_000)])
def test_a_read_is_cancelled_when_its_caller_leaves(
    site: Site, publisher: Publisher, monkeypatch: pytest.MonkeyPatch, role: str, declared: int, sent: int
) -> None:
    credential, exchange, reads = publisher.credential(role), Database.exchange, list[asyncio.Future[None]]()

    async def hang(database: Database, work: Any, *, tenant: str | None, **options: Any) -> object:
        if tenant == publisher.tenant:
            reads.append(asyncio.Future())
            await reads[-1]
        return await exchange(database, work, tenant=tenant, **options)

    monkeypatch.setattr(Database, "exchange", hang)
    with site.client() as leaving:
        leaving.send(get(CALLS[role], credential, content_length=str(declared)))
        until(lambda: bool(reads))
        leaving.send(bytes(sent))  # Unread input must not hide the disconnect.
    until(lambda: any(read.cancelled() for read in reads))


def test_unsigned_faults_do_not_use_up_signed_reports(access: Access, monkeypatch: pytest.MonkeyPatch) -> None:
    """A thief with only the credential could keep the device from reporting."""
    monkeypatch.setattr("postseal.http.device.REPORT_RATE", Rate(per_s=0.001, burst=1))
    with running_site(access, Settings()) as site:
        send = partial(request, "POST", credential=site.device.token.reveal(), content_type="application/json")
        assert [site.ask(send(FAULT_PATH, b'{"code":"disk_full"}')).status for _ in range(2)] == [200, 429]
        report = b'{"clientVersion":"1","instance":"a","outboxes":[]}'
        assert site.ask(send(REPORT_PATH, report, **site.device.sign(REPORT_PATH, report))).status == 200
