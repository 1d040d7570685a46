"""The admin API for destinations, secrets and dead letters, with a real receiver."""

import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest.mock import ANY, AsyncMock, Mock
from urllib.parse import urlsplit
from uuid import uuid4

import pytest
from posting import Publisher, delivery, new_publisher, signing_site
from raw_http import Answer
from served import Site

from fleet import as_owner, enrol
from postseal.database.access import Access
from postseal.delivery.destinations import MAX_TESTS_PER_PROJECT
from postseal.delivery.push.http import HttpSender
from postseal.delivery.push.secrets import SignatureInvalid, Verifier
from postseal.rules.delivery import ADVICE, AttemptResult, Code

DESTINATIONS = "/v1/admin/projects/apollo/destinations"
DEAD_LETTERS = "/v1/admin/projects/apollo/dead-letters"
TIMEOUT_S = 60.0


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("keys")


@pytest.fixture(scope="module")
def site(shared_access: Access, folder: Path) -> Iterator[Site]:
    """A server that may push to this machine, without TLS."""
    with signing_site(shared_access, folder, allow_http=True, allowed_cidrs=("127.0.0.0/8",)) as site:
        yield site


@pytest.fixture
def publisher(site: Site, folder: Path) -> Publisher:
    """A new tenant that also has project zeus."""
    publisher = new_publisher(site, folder)
    publisher.also("elsewhere", project="zeus")
    return publisher


@pytest.fixture
def operator(publisher: Publisher) -> str:
    """The credential of an operator of apollo."""
    return publisher.credential("operator")


@dataclass
class Receiver:
    """An HTTP server that records requests and responds with `status`."""

    url: str
    status: int = 204
    requests: list[tuple[dict[str, str], bytes]] = field(default_factory=list[tuple[dict[str, str], bytes]])
    peers: set[Any] = field(default_factory=set[Any])
    """From where requests came."""

    def verify(self, *secrets: str) -> None:
        """Raise unless the last request is signed by one of these."""
        headers, body = self.requests[-1]
        Verifier(secrets).verify(headers, body, float(headers["webhook-timestamp"]))


@contextmanager
def receiving(protocol: str = "HTTP/1.0") -> Iterator[Receiver]:
    """Listen until the block ends."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = protocol

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["content-length"]))
            receiver.peers.add(self.client_address)
            receiver.requests.append(({name.lower(): value for name, value in self.headers.items()}, body))
            self.send_response(receiver.status)
            self.send_header("content-length", "0")
            self.end_headers()

        def log_message(self, *_: object) -> None:
            """Suppress logging."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    receiver = Receiver(f"http://127.0.0.1:{server.server_port}/hook")
    thread = threading.Thread(target=server.serve_forever, args=[0.05])
    thread.start()
    try:
        yield receiver
    finally:
        server.shutdown()
        server.server_close()
        thread.join(TIMEOUT_S)


def refusal(answer: Answer) -> tuple[int, str]:
    """Status and reason."""
    return answer.status, answer.reason


def create(publisher: Publisher, operator: str, **wanted: Any) -> dict[str, Any]:
    """A new destination."""
    document = {"destination": "bills", "mode": "push", "url": "https://receiver.example.net/hook"} | wanted
    answer = publisher.post(DESTINATIONS, document, credential=operator)
    assert answer.status == 201, answer.body
    return answer.document


def listed(publisher: Publisher, operator: str) -> dict[str, dict[str, Any]]:
    """The destinations of apollo by name."""
    items = publisher.read(DESTINATIONS, credential=operator).document["items"]
    return {item["destination"]: item for item in items}


def audit_log(publisher: Publisher) -> list[tuple[str, str | None, str, dict[str, Any]]]:
    """Return the account, project, action and detail of the tenant's audited operations."""
    with as_owner(publisher.site.access) as owner:
        return owner.execute(
            "SELECT account, project, action, detail FROM audit_events"
            " WHERE tenant = %s AND outcome = 'done' ORDER BY id",
            [publisher.tenant],
        ).fetchall()


def test_new_destination_shows_its_secrets_only_once(publisher: Publisher, operator: str) -> None:
    document = create(publisher, operator, scheme="both", maxPending=5)
    secrets = {secret["scheme"]: secret["receiver"] for secret in document.pop("secrets")}
    assert document == {
        "destination": "bills",
        "mode": "push",
        "url": "https://receiver.example.net/hook",
        "maxPending": 5,
        "unordered": True,
    }
    assert secrets["v1"].startswith("whsec_")
    assert secrets["v1a"].startswith("whpk_")
    [(account, project, action, detail)] = audit_log(publisher)
    assert (account, project, action) == ("owner-1", "apollo", "destination.create")
    assert [secret["scheme"] for secret in detail["secrets"]] == ["v1", "v1a"]
    with as_owner(publisher.site.access) as owner:
        kept = owner.execute(
            "SELECT s::text FROM destination_secrets s WHERE tenant = %s", [publisher.tenant]
        ).fetchall()
    shown = str(audit_log(publisher)) + publisher.read(DESTINATIONS, credential=operator).body.decode() + str(kept)
    assert all(secret not in shown for secret in secrets.values())
    item = listed(publisher, operator)["bills"]
    assert (item["maxPending"], item["pending"], item["highest"], item["disabledAtMs"]) == (5, 0, 0, None)
    assert publisher.send(delivery("bills")).status == 201
    assert listed(publisher, operator)["bills"]["pending"] == 1


BAD: dict[str, tuple[dict[str, Any], tuple[int, str]]] = {
    "no url": ({"url": ...}, (400, "request_invalid")),
    "no scheme of ours": ({"url": "ftp://receiver.example.net/"}, (400, "request_invalid")),
    "a password in it": ({"url": "https://user:secret@receiver.example.net/"}, (400, "request_invalid")),
    "no name": ({"destination": "No Name"}, (400, "request_invalid")),
    "taken": ({"destination": "orders"}, (409, "conflict")),
    "pull with a url": ({"mode": "pull"}, (400, "request_invalid")),
    "pull without a device": ({"mode": "pull", "url": ...}, (404, "not_found")),
    "no room": ({"maxPending": 0}, (400, "request_invalid")),
    "no such scheme": ({"scheme": "v2"}, (400, "request_invalid")),
}


def test_invalid_destination_is_refused_without_echoing_its_url(publisher: Publisher, operator: str) -> None:
    for changes, expected in BAD.values():
        document = {"destination": "bills", "mode": "push", "url": "https://receiver.example.net/hook"} | changes
        wanted = {name: value for name, value in document.items() if value is not ...}
        answer = publisher.post(DESTINATIONS, wanted, credential=operator)
        assert refusal(answer) == expected, changes
        assert b"secret" not in answer.body
    assert "bills" not in listed(publisher, operator)
    assert audit_log(publisher) == []


def test_pull_destination_can_be_created_for_a_device(publisher: Publisher, operator: str) -> None:
    with as_owner(publisher.site.access) as owner:
        owner.execute("INSERT INTO streams (tenant, project, producer) VALUES (%s, 'apollo', 'd1')", [publisher.tenant])
    document = {"destination": "d1", "mode": "pull"}
    answer = publisher.post(DESTINATIONS, document, credential=operator)
    assert (answer.status, answer.document["secrets"], answer.document["url"]) == (201, [], None)
    assert refusal(publisher.order(f"{DESTINATIONS}/d1/test", credential=operator)) == (409, "conflict")
    assert refusal(publisher.post(f"{DESTINATIONS}/d1/rotate-secret", {}, credential=operator)) == (409, "conflict")


def test_update_changes_url_and_limit_but_keeps_the_secret(publisher: Publisher, operator: str) -> None:
    with receiving() as old, receiving() as new:
        [secret] = create(publisher, operator, url=old.url, maxPending=1)["secrets"]
        change, test = f"{DESTINATIONS}/bills/change", f"{DESTINATIONS}/bills/test"
        before = listed(publisher, operator)["bills"]
        answer = publisher.post(change, {"url": new.url}, credential=operator)
        assert (answer.status, answer.document) == (200, before | {"url": new.url})
        assert publisher.order(test, credential=operator).document["delivered"] is True
        new.verify(secret["receiver"])
        assert old.requests == []
    assert publisher.send(delivery("bills")).status == 201
    assert publisher.send(delivery("bills")).reason == "destination_full"
    assert publisher.post(change, {"maxPending": 2}, credential=operator).document["maxPending"] == 2
    assert publisher.send(delivery("bills")).status == 201
    item = listed(publisher, operator)["bills"]
    assert (item["url"], item["maxPending"], item["pending"]) == (new.url, 2, 2)
    for wrong in ({}, {"url": "ftp://receiver.example.net/"}, {"maxPending": 0}, {"mode": "pull"}):
        assert refusal(publisher.post(change, wrong, credential=operator)) == (400, "request_invalid")
    publisher.also("d1", mode="pull")
    answer = publisher.post(f"{DESTINATIONS}/d1/change", {"url": "https://receiver.example.net/"}, credential=operator)
    assert refusal(answer) == (409, "conflict")
    details = [detail for _, _, action, detail in audit_log(publisher) if action == "destination.change"]
    assert details == [
        {"destination": "bills", "newUrl": True, "maxPending": 1, "byCredential": ANY},
        {"destination": "bills", "newUrl": False, "maxPending": 2, "byCredential": ANY},
    ]


def test_disable_and_enable_are_audited_once(publisher: Publisher, operator: str) -> None:
    for verb, reason in (("disable", "operator"), ("disable", "operator"), ("enable", None), ("enable", None)):
        assert publisher.order(f"{DESTINATIONS}/orders/{verb}", credential=operator).status == 204
        assert listed(publisher, operator)["orders"]["disabledReason"] == reason
    assert [action for _, _, action, _ in audit_log(publisher)] == ["destination.disable", "destination.enable"]


def test_send_now_affects_only_the_operators_projects(publisher: Publisher, operator: str) -> None:
    zeus = publisher.also("bills", project="zeus")
    sender = publisher.credential("sender", "zeus")
    publisher.post("/v1/projects/zeus/deliveries", delivery("bills"), credential=sender, idempotency_key=str(uuid4()))
    identity = publisher.send().document["delivery"]
    publisher.send()
    waits = "stage = 'retry', due_at = now() + interval '1 hour', attempt = 7, code = 'status_5xx'"
    for destination, sequence in ((publisher.destination, 1), (publisher.destination, 2), (zeus, 1)):
        destination.queued(sequence, waits)
    one = f"/v1/admin/projects/apollo/deliveries/{identity}/send-now"
    assert publisher.order(one, credential=operator).status == 204
    assert publisher.shown(identity)["why"]["code"] == "waits_for_turn"
    everything = "/v1/admin/deliveries/send-now"
    assert publisher.post(everything, {"code": "connect_failed"}, credential=operator).document == {"dueNow": 0}
    assert publisher.post(everything, {}, credential=operator).document == {"dueNow": 1}
    of_zeus = "/v1/admin/projects/zeus/deliveries/send-now"
    assert refusal(publisher.post(of_zeus, {}, credential=operator)) == (404, "not_found")
    both = publisher.credential("operator", "apollo", "zeus")
    assert publisher.post(of_zeus, {}, credential=both).document == {"dueNow": 1}


def test_operator_actions_end_a_pause(publisher: Publisher, operator: str) -> None:
    """A paused destination is listed as failing, with the end of the pause."""
    identity = publisher.send().document["delivery"]
    one = f"{DESTINATIONS}/orders"
    for act, body in (
        (f"{one}/change", {"url": "https://receiver.example.net/"}),
        (f"/v1/admin/projects/apollo/deliveries/{identity}/send-now", None),
    ):
        with as_owner(publisher.site.access) as owner:
            owner.execute(
                "UPDATE destination_health SET last_code = 'status_429', paused_until = now() + interval '1 hour'"
            )
        [item] = publisher.read("/v1/admin/destinations?state=failing", credential=operator).document["items"]
        assert item["pausedUntilMs"] == item["nextDueAtMs"]
        answer = (
            publisher.order(act, credential=operator)
            if body is None
            else publisher.post(act, body, credential=operator)
        )
        assert answer.status in (200, 204), answer
        assert listed(publisher, operator)["orders"]["pausedUntilMs"] is None


def test_failures_are_listed_and_dismissed_across_the_operators_projects(publisher: Publisher, operator: str) -> None:
    zeus = publisher.also("orders", project="zeus")
    sender = publisher.credential("sender", "zeus")
    path = "/v1/projects/zeus/deliveries"
    publisher.post(path, delivery(), credential=sender, idempotency_key=str(uuid4()))
    publisher.send()
    for destination in (publisher.destination, zeus):
        destination.end(1, "dead", "status_5xx")
        with as_owner(publisher.site.access) as owner:
            owner.execute("UPDATE destination_health SET failing_since = now() WHERE stream = %s", [destination.stream])
    publisher.also("well")
    both = publisher.credential("operator", "apollo", "zeus")
    for noun in ("destinations?state=failing&", "dead-letters?"):
        seen: list[str] = []
        after: str | None = ""
        while after is not None:
            page = publisher.read(f"/v1/admin/{noun}limit=1&after={after}", credential=both).document
            seen += [item["project"] for item in page["items"]]
            after = page["next"]
        assert seen == ["apollo", "zeus"]
        [item] = publisher.read(f"/v1/admin/{noun}", credential=operator).document["items"]
        assert item["project"] == "apollo"
    assert publisher.read("/v1/admin/dead-letters/count", credential=both).document == {"count": 2, "untilMs": ANY}
    assert publisher.post("/v1/admin/dead-letters/dismiss", {}, credential=operator).document == {"dismissed": 1}
    assert publisher.post("/v1/admin/dead-letters/dismiss", {}, credential=both).document == {"dismissed": 1}
    assert publisher.read("/v1/admin/destinations?state=failing", credential=both).document["items"] == []


LISTS = (
    "/v1/admin/destinations",
    "/v1/admin/dead-letters",
    "/v1/admin/devices",
    "/v1/admin/credentials",
    "/v1/admin/keys",
    "/v1/admin/projects/apollo/streams",
    "/v1/projects/apollo/deliveries",
)


def test_pagination_is_complete_for_any_page_size(publisher: Publisher) -> None:
    """No item is skipped at a project, destination or device boundary."""
    projects = ("apollo", "borealis", "zeus")
    # The project that comes last by name has the oldest dead letters.
    for project in reversed(projects):
        sender = publisher.credential("sender", project)
        for destination in (publisher.also(f"{project}-{n}", project=project) for n in range(2)):
            for sequence in (1, 2):
                document = delivery(destination.name)
                path = f"/v1/projects/{project}/deliveries"
                publisher.post(path, document, credential=sender, idempotency_key=str(uuid4()))
                destination.end(sequence, "dead", "status_5xx")
            enrol(publisher.site.access, f"device-{destination.name}", tenant=publisher.tenant, project=project)
    operator = publisher.credential("operator", *projects)
    for path in LISTS:
        credential = operator if "admin" in path else publisher.sender
        whole = publisher.read(f"{path}?limit=100", credential=credential).document
        assert whole["next"] is None
        assert len(whole["items"]) >= 2, path
        for limit in (1, 2, 3):
            found: list[dict[str, Any]] = []
            after: str | None = ""
            while after is not None:
                page = publisher.read(f"{path}?limit={limit}&after={after}", credential=credential).document
                found += page["items"]
                after = page["next"]
            for item in (*found, *whole["items"]):
                item.pop("ageS", None)
            assert found == whole["items"], (path, limit)


def test_retiring_a_device_cancels_its_deliveries(publisher: Publisher, operator: str) -> None:
    device = enrol(publisher.site.access, "d1", tenant=publisher.tenant)
    publisher.also("d1", mode="pull")
    first = delivery("d1")
    identity = publisher.send(first, key="before-retirement").document["delivery"]
    assert publisher.order("/v1/admin/devices/d1/retire", credential=operator).status == 204
    assert refusal(publisher.send(delivery("d1"))) == (404, "not_found")
    assert publisher.send(first, key="before-retirement").status == 200
    body = b'{"number":1}'
    signature = device.sign("/v1/deliveries/claim", body)
    claim = publisher.post("/v1/deliveries/claim", body, credential=device.token.reveal(), **signature)
    assert (claim.status, claim.document["items"]) == (200, [])
    item = listed(publisher, operator)["d1"]
    assert (item["disabledReason"], item["pending"], item["nextDueAtMs"]) == ("retired", 0, None)
    assert publisher.shown(identity)["state"] == "cancelled"
    assert refusal(publisher.order(f"{DESTINATIONS}/d1/enable", credential=operator)) == (409, "conflict")
    assert refusal(publisher.post(DESTINATIONS, {"destination": "d1", "mode": "pull"}, credential=operator)) == (
        409,
        "conflict",
    )
    assert [(project, action) for _, project, action, _ in audit_log(publisher)] == [
        (None, "device.retire"),
        ("apollo", "destination.disable"),
        ("apollo", "delivery.cancel"),
    ]


def test_destination_test_sends_one_signed_request_and_changes_nothing(publisher: Publisher, operator: str) -> None:
    with receiving() as receiver:
        [secret] = create(publisher, operator, url=receiver.url)["secrets"]
        test = f"{DESTINATIONS}/bills/test"
        answer = publisher.order(test, credential=operator)
        assert (answer.status, answer.document) == (200, {"delivered": True, "code": None})
        receiver.verify(secret["receiver"])
        [(_, body)] = receiver.requests
        assert body == b'{"probe":true}'
        for status, code in ((500, "status_5xx"), (302, "status_3xx"), (410, "status_410")):
            receiver.status = status
            answer = publisher.order(test, credential=operator)
            assert answer.document == {"delivered": False, "code": code, "status": status}
        assert publisher.order(f"{DESTINATIONS}/bills/disable", credential=operator).status == 204
        receiver.status = 204
        assert publisher.order(test, credential=operator).document["delivered"] is True
    item = listed(publisher, operator)["bills"]
    assert (item["highest"], item["disabledReason"], item["lastCode"]) == (0, "operator", None)
    assert [action for _, _, action, _ in audit_log(publisher)].count("destination.test") == 5


def test_destination_test_moves_on_to_other_addresses_like_a_delivery(
    publisher: Publisher, operator: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test failed at the first address, although a delivery's retry reached the second."""
    monkeypatch.setattr("postseal.delivery.push.addresses._getaddrinfo", lambda _: ["127.0.0.2", "127.0.0.1"])
    with receiving() as receiver, ThreadPoolExecutor(1) as pool:
        with socket.create_server(("127.0.0.2", urlsplit(receiver.url).port)) as broken:
            broken.settimeout(TIMEOUT_S)
            create(publisher, operator, url=receiver.url.replace("127.0.0.1", "two.example"))
            answer = pool.submit(publisher.order, f"{DESTINATIONS}/bills/test", credential=operator)
            broken.accept()[0].close()
            assert answer.result().document == {"delivered": True, "code": None}
        assert len(receiver.requests) == 1


def test_destination_tests_share_one_sender_that_keeps_no_connection(
    publisher: Publisher, operator: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One sender bounds the threads. Its idle connections to many hosts used up the file descriptors."""
    monkeypatch.delattr("postseal.delivery.destinations.configured_sender")
    with receiving("HTTP/1.1") as receiver:
        create(publisher, operator, url=receiver.url)
        for _ in range(2):
            answer = publisher.order(f"{DESTINATIONS}/bills/test", credential=operator)
            assert answer.document["delivered"] is True
        assert len(receiver.requests) == 2
        assert len(receiver.peers) == 2


def test_concurrent_tests_are_limited_per_project_tenant_and_process(
    publisher: Publisher, operator: str, site: Site, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Unlimited tests of a silent receiver would use up the descriptors that other tenants need."""
    test = f"{DESTINATIONS}/bills/test"
    other = new_publisher(site, folder)
    other_operator = other.credential("operator")
    with receiving() as receiver, ThreadPoolExecutor(MAX_TESTS_PER_PROJECT) as pool, ExitStack() as sockets:
        silent = sockets.enter_context(socket.create_server(("127.0.0.1", 0)))
        silent.settimeout(TIMEOUT_S)
        create(publisher, operator, url=f"http://127.0.0.1:{silent.getsockname()[1]}/")
        create(other, other_operator, url=receiver.url)
        for _ in range(MAX_TESTS_PER_PROJECT):
            pool.submit(publisher.order, test, credential=operator)
            sockets.enter_context(silent.accept()[0])
        silent.close()
        assert publisher.order(test, credential=operator).status == 503
        in_other_project, neighbour = test.replace("apollo", "zeus"), publisher.credential("operator", "zeus")
        assert publisher.order(in_other_project, credential=neighbour).status == 404  # Admitted, but "bills" is absent.
        monkeypatch.setattr("postseal.delivery.destinations.MAX_TESTS_PER_TENANT", MAX_TESTS_PER_PROJECT)
        assert publisher.order(in_other_project, credential=neighbour).status == 503
        assert other.order(test, credential=other_operator).document["delivered"] is True
        monkeypatch.setattr("postseal.delivery.destinations.MAX_TESTS", MAX_TESTS_PER_PROJECT)
        assert other.order(test, credential=other_operator).status == 503
    assert publisher.order(test, credential=operator).status == 200


def test_destination_test_refuses_disallowed_addresses(publisher: Publisher, operator: str) -> None:
    create(publisher, operator, url="http://169.254.169.254/latest/meta-data/")
    answer = publisher.order(f"{DESTINATIONS}/bills/test", credential=operator)
    assert answer.document == {"delivered": False, "code": "address_refused"}


def test_destination_test_does_not_blame_the_receiver_for_the_proxy(
    publisher: Publisher, operator: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    result = AttemptResult(Code.CONNECT_FAILED, ours=True, advice="The proxy refuses to connect to 10.0.0.1.")
    monkeypatch.setattr(HttpSender, "send", AsyncMock(return_value=result))
    create(publisher, operator, url="https://a.example/")
    advice = publisher.order(f"{DESTINATIONS}/bills/test", credential=operator).document["advice"]
    assert "proxy" in advice
    assert "10.0.0.1" not in advice


def test_remote_advice_covers_a_port_without_tls(publisher: Publisher, operator: str, site: Site) -> None:
    create(publisher, operator, url=f"https://127.0.0.1:{site.port}/")
    document = publisher.order(f"{DESTINATIONS}/bills/test", credential=operator).document
    assert document == {"delivered": False, "code": "tls_failed"}
    assert "port uses TLS" in ADVICE[document["code"]]


@pytest.mark.parametrize(
    ("url", "result", "advice"),
    [
        ("https://a.example/", AttemptResult(Code.STATUS_4XX, retry_after_s=60, status=403), "limiting requests"),
        ("nats:bills", AttemptResult(Code.STATUS_5XX, advice="Create the stream."), "Create the stream."),
    ],
    ids=["throttled", "nats"],
)
def test_destination_test_keeps_advice_that_reveals_no_address(
    publisher: Publisher, monkeypatch: pytest.MonkeyPatch, url: str, result: AttemptResult, advice: str
) -> None:
    operator = publisher.credential("operator")
    monkeypatch.setattr(HttpSender, "send", AsyncMock(return_value=result))
    monkeypatch.setattr("postseal.delivery.destinations.require_valid_url", Mock())
    create(publisher, operator, url=url)
    document = publisher.order(f"{DESTINATIONS}/bills/test", credential=operator).document
    assert advice in document["advice"]
    assert document.get("status") == result.status


def test_old_and_new_secrets_both_sign_during_the_overlap(publisher: Publisher, operator: str) -> None:
    with receiving() as receiver:
        old = {
            secret["scheme"]: secret
            for secret in create(publisher, operator, url=receiver.url, scheme="both")["secrets"]
        }
        rotate, test = f"{DESTINATIONS}/bills/rotate-secret", f"{DESTINATIONS}/bills/test"
        answer = publisher.post(rotate, {"scheme": "v1"}, credential=operator)
        [new] = answer.document["secrets"]
        assert (answer.status, new["scheme"]) == (200, "v1")
        publisher.order(test, credential=operator)
        for secret in (old["v1"], old["v1a"], new):
            receiver.verify(secret["receiver"])
        answer = publisher.post(rotate, {"overlapS": 0}, credential=operator)
        newest = {secret["scheme"]: secret for secret in answer.document["secrets"]}
        assert newest.keys() == {"v1", "v1a"}
        publisher.order(test, credential=operator)
        for secret in newest.values():
            receiver.verify(secret["receiver"])
        for secret in (old["v1"], old["v1a"], new):
            with pytest.raises(SignatureInvalid):
                receiver.verify(secret["receiver"])
    assert new["receiver"] not in str(audit_log(publisher))
    assert refusal(publisher.post(rotate, {"overlapS": 2_592_001}, credential=operator)) == (400, "request_invalid")


SKIP = {"through": 7, "reason": "restored"}


def test_skip_advances_the_sequence_and_keeps_pending_deliveries(publisher: Publisher, operator: str) -> None:
    skip, before = f"{DESTINATIONS}/orders/skip", listed(publisher, operator)["orders"]
    answer = publisher.post(skip, SKIP, credential=operator)
    assert (answer.status, answer.document) == (200, before | {"highest": 7})
    assert publisher.send().document["sequence"] == 8
    assert refusal(publisher.post(skip, SKIP, credential=operator)) == (409, "conflict")
    for wrong in ({"through": 9}, {"reason": "why"}, SKIP | {"through": 2**53}, SKIP | {"through": 2**52}):
        assert refusal(publisher.post(skip, wrong, credential=operator)) == (400, "request_invalid")


def test_destination_calls_require_an_operator_of_the_project(publisher: Publisher) -> None:
    """`test_operators_apart` covers every route."""
    for role, project, status in (("sender", "apollo", 403), ("consumer", "apollo", 403), ("operator", "zeus", 404)):
        credential = publisher.credential(role, project)
        assert publisher.read(DEAD_LETTERS, credential=credential).status == status
        assert publisher.order(f"{DESTINATIONS}/orders/test", credential=credential).status == status


def give_up(publisher: Publisher, codes: dict[int, str]) -> list[str]:
    """Dead-letter the deliveries with these sequences. Return the ids of all deliveries."""
    ids = [publisher.send().document["delivery"] for _ in codes]
    for sequence, code in codes.items():
        publisher.destination.end(sequence, "dead", code, attempts=8)
    return ids


def test_dead_letter_list_has_no_payloads_and_refuses_invalid_filters(publisher: Publisher, operator: str) -> None:
    _, second = give_up(publisher, {1: "status_5xx", 2: "status_4xx"})
    [item] = publisher.read(f"{DEAD_LETTERS}?code=status_4xx", credential=operator).document["items"]
    shown = publisher.shown(second)
    shared = ("delivery", "destination", "sequence", "eventIdentity", "code", "attempt", "attemptLimit", "expiresAtMs")
    times = {"signedAtMs": shown["createdAtMs"], "deadSinceMs": shown["settledAtMs"]}
    assert item == {"tenant": publisher.tenant, "project": "apollo"} | times | {name: shown[name] for name in shared}
    for query, status in (("destination=bills", 404), ("code=nonsense", 400), ("limit=101", 400), ("after=1.2", 400)):
        assert publisher.read(f"{DEAD_LETTERS}?{query}", credential=operator).status == status


def test_redrive_keeps_the_id_and_history_of_a_dead_letter(publisher: Publisher, operator: str) -> None:
    [identity] = give_up(publisher, {1: "status_5xx"})
    redrive = f"{DEAD_LETTERS}/{identity}/redrive"
    answer = publisher.post(redrive, {"budget": 3}, credential=operator)
    assert (answer.status, answer.document) == (200, {"redriven": 1})
    shown = publisher.shown(identity)
    assert (shown["state"], shown["attempt"], shown["attemptLimit"], len(shown["attempts"])) == ("pending", 8, 11, 8)
    assert refusal(publisher.post(redrive, {}, credential=operator)) == (404, "not_found")
    assert audit_log(publisher) == [
        ("owner-1", "apollo", "dead-letter.redrive", {"delivery": identity, "budget": 3, "byCredential": ANY}),
    ]


def test_bulk_redrive_affects_only_matching_dead_letters(publisher: Publisher, operator: str) -> None:
    """The attempt budget defaults to that of a new delivery."""
    ids = give_up(publisher, {1: "status_5xx", 2: "status_4xx", 3: "status_5xx"})
    early = publisher.post(f"{DEAD_LETTERS}/redrive", {"untilMs": 1}, credential=operator)
    assert early.document == {"redriven": 0}
    answer = publisher.post(f"{DEAD_LETTERS}/redrive", {"code": "status_5xx"}, credential=operator)
    assert answer.document == {"redriven": 2}
    assert [publisher.shown(identity)["state"] for identity in ids] == ["pending", "dead", "pending"]
    assert publisher.shown(ids[0])["attemptLimit"] == 108
    unknown = publisher.post(f"{DEAD_LETTERS}/redrive", {"destination": "bills"}, credential=operator)
    assert refusal(unknown) == (404, "not_found")
    assert publisher.post(f"{DEAD_LETTERS}/redrive", {}, credential=operator).document == {"redriven": 1}
    assert [(action, detail["redriven"]) for _, _, action, detail in audit_log(publisher)] == [
        ("dead-letter.redrive", 2),
        ("dead-letter.redrive", 1),
    ]
