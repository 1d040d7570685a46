"""Pull deliveries over HTTP: claims, signature verification and fenced settlement."""

import asyncio
import base64
import json
import queue
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock
from uuid import UUID, uuid4

import pytest
from posting import DELIVERIES, JSON, Publisher, delivery, new_publisher, signing_site
from raw_http import Answer, request
from served import Site
from structlog.testing import capture_logs
from test_enrolments import base64url
from test_metrics import scraped_until

from fleet import Device, as_owner, enrol
from outgoing import Destination, register
from postseal.database.access import Access
from postseal.delivery import pull
from postseal.delivery.groups import Groups
from postseal.delivery.pull import PullQueue
from postseal.delivery.queue import Lease
from postseal.delivery.waiting import MAX_WAITING_PER_DEVICE
from postseal.http import app
from postseal.http.server import ConnectionLimiter
from postseal.registry import authentication
from postseal.wire import ed25519
from postseal.wire.envelope import unwrap
from postseal.wire.payload import open_delivery
from until import until

CLAIM, SETTLE = "/v1/deliveries/claim", "/v1/deliveries/settle"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("keys")


@pytest.fixture(scope="module")
def site(shared_access: Access, folder: Path) -> Iterator[Site]:
    """A server that can sign, with a burst of a hundred claims."""
    with signing_site(shared_access, folder, sync_burst=100, sync_permits_per_s=0.001) as site:
        yield site


@dataclass(frozen=True, slots=True)
class Puller:
    """A device that pulls deliveries in project apollo."""

    publisher: Publisher
    device: Device
    destination: Destination
    numbers: Iterator[int] = field(default_factory=lambda: count(1), repr=False)

    @property
    def name(self) -> str:
        """The device's id."""
        return self.device.name

    @property
    def credential(self) -> str:
        """The device's credential."""
        return self.device.token.reveal()

    def claim(self, **wanted: int) -> list[dict[str, Any]]:
        """Claim deliveries and return them."""
        answer = self.ask(CLAIM, wanted)
        assert answer.status == 200, answer.body
        assert answer.headers["cache-control"] == "no-store"
        return answer.document["items"]

    def settle(self, *items: dict[str, Any]) -> list[bool]:
        """Settle deliveries and return whether each was fenced."""
        answer = self.ask(SETTLE, {"items": items})
        assert answer.status == 200, answer.body
        reported = [(item["project"], item["sequence"]) for item in answer.document["items"]]
        assert reported == [(item["project"], item["sequence"]) for item in items]
        return [item["fenced"] for item in answer.document["items"]]

    def ask(self, path: str, document: dict[str, Any]) -> Answer:
        """A POST with its credential and signature."""
        return self.publisher.site.ask(self.request(path, document))

    def request(self, path: str, document: dict[str, Any]) -> bytes:
        """Build a signed POST as bytes. A claim uses the next claim number."""
        numbered = {"number": next(self.numbers)} | document if path == CLAIM else document
        body = json.dumps(numbered).encode()
        fields = {"content_type": JSON, **self.device.sign(path, body)}
        return request("POST", path, body, credential=self.credential, **fields)

    def enqueue(self, count: int = 1) -> list[str]:
        """Enqueue deliveries for the device and return their ids."""
        return [self.publisher.send(delivery(self.name)).document["delivery"] for _ in range(count)]


def settlement(item: dict[str, Any], verdict: str, **members: Any) -> dict[str, Any]:
    """Build the settlement of a claimed delivery."""
    return {name: item[name] for name in ("project", "sequence", "attempt", "token")} | {"verdict": verdict} | members


def new_puller(publisher: Publisher, name: str = "device-01") -> Puller:
    """A device that is enrolled."""
    return Puller(
        publisher, enrol(publisher.site.access, name, tenant=publisher.tenant), publisher.also(name, mode="pull")
    )


@pytest.fixture
def puller(site: Site, folder: Path) -> Puller:
    """A device in a new tenant."""
    return new_puller(new_publisher(site, folder))


def test_claimed_deliveries_are_ordered_and_verify_with_the_published_key(puller: Puller) -> None:
    ids = puller.enqueue(3)
    items = puller.claim()
    assert [(item["delivery"], item["sequence"], item["attempt"]) for item in items] == [
        (identity, number, 1) for number, identity in enumerate(ids, 1)
    ]
    served = puller.publisher.read("/v1/keys", credential=puller.credential).document
    public_key = puller.publisher.public_key
    assert served["keys"] == [
        {
            "kid": ed25519.thumbprint(public_key),
            "x": base64url(public_key),
            "state": "active",
            "kty": "OKP",
            "crv": "Ed25519",
            "alg": "EdDSA",
            "use": "sig",
        }
    ]
    for item in items:
        envelope = unwrap(json.dumps(item["envelope"]).encode())
        assert ed25519.verify(public_key, envelope.signed_bytes, envelope.signature)
        assert envelope.identity.hex() == item["eventIdentity"]
        assert open_delivery(envelope.payload).route.audience == puller.name
        assert 0 < item["leaseEndsMs"] / 1000 - time.time() < 61
    assert puller.claim() == []


def test_settlement_finishes_a_delivery_or_schedules_a_retry(puller: Puller) -> None:
    puller.enqueue(3)
    first, second, third = puller.claim()
    reported = [
        settlement(first, "delivered"),
        settlement(second, "retry", retryAfterS=1800),
        settlement(third, "reject"),
    ]
    assert puller.settle(*reported) == [False, False, False]
    shown = [puller.publisher.shown(item["delivery"]) for item in (first, second, third)]
    assert [(each["state"], each["code"]) for each in shown] == [
        ("delivered", None),
        ("pending", "deferred"),
        ("dead", "rejected"),
    ]
    assert shown[1]["why"]["code"] == "backing_off"
    assert shown[1]["nextAttemptAtMs"] / 1000 - time.time() > 1700
    assert puller.settle(*reported) == [True, True, True]


def test_mismatched_settlement_is_fenced(puller: Puller) -> None:
    puller.enqueue()
    [item] = puller.claim()
    good = settlement(item, "delivered")
    stranger = new_puller(puller.publisher, "device-02")
    assert stranger.settle(good) == [True]
    wrong = [{"attempt": 2}, {"token": str(uuid4())}, {"project": "zeus"}, {"sequence": 2}]
    assert puller.settle(*(good | each for each in wrong)) == [True] * 4
    assert puller.publisher.shown(item["delivery"])["state"] == "delivering"
    assert puller.settle(good, good) == [False, True]


def test_expired_lease_is_reclaimed_and_fences_the_first_holder(puller: Puller) -> None:
    puller.enqueue()
    [first] = puller.claim()
    puller.destination.queued(1, "due_at = now() - interval '1 second'")
    [second] = puller.claim(wait=30)
    assert (first["attempt"], second["attempt"]) == (1, 2)
    assert puller.settle(settlement(first, "delivered")) == [True]
    assert puller.settle(settlement(second, "delivered")) == [False]


def test_device_claims_only_its_own_enabled_pull_deliveries(puller: Puller, site: Site, folder: Path) -> None:
    publisher = puller.publisher
    publisher.send()
    other = new_puller(publisher, "device-02")
    other.enqueue()
    elsewhere = publisher.also(puller.name, project="zeus", mode="pull")
    wide = publisher.credential("sender", "apollo", "zeus")
    sent = publisher.post(
        "/v1/projects/zeus/deliveries", delivery(puller.name), credential=wide, idempotency_key=str(uuid4())
    )
    assert sent.status == 201
    assert elsewhere.highest() == 1
    assert new_puller(new_publisher(site, folder)).claim() == []
    assert puller.claim() == []
    puller.enqueue()
    puller.destination.disable()
    assert puller.claim() == []


def test_claim_returns_the_requested_count_up_to_100(puller: Puller) -> None:
    puller.enqueue(5)
    assert [item["sequence"] for item in puller.claim(limit=2)] == [1, 2]
    assert len(puller.claim(limit=100)) == 3


def test_enqueue_in_the_same_process_wakes_a_waiting_claim(
    access: Access, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The poll interval is a minute, so polling cannot make this test pass."""
    monkeypatch.setattr("postseal.delivery.waiting.POLL_INTERVAL_S", 60.0)
    with signing_site(access, folder) as site, site.client() as waiting:
        puller = new_puller(new_publisher(site, folder))
        waiting.send(puller.request(CLAIM, {"wait": 30}))
        time.sleep(0.2)  # works whether or not the claim is waiting yet
        ids = puller.enqueue()
        assert [item["delivery"] for item in waiting.answer().document["items"]] == ids


@pytest.mark.parametrize("requests", [1, 2], ids=["one request", "with another one behind it"])
def test_disconnected_device_claims_nothing(
    access: Access, folder: Path, monkeypatch: pytest.MonkeyPatch, requests: int
) -> None:
    monkeypatch.setattr("postseal.delivery.waiting.POLL_INTERVAL_S", 60.0)
    looked, look = queue.Queue[PullQueue](), PullQueue._claim

    async def claim(self: PullQueue, *arguments: Any) -> list[Lease]:
        leases = await look(self, *arguments)
        looked.put(self)
        return leases

    monkeypatch.setattr(PullQueue, "_claim", claim)
    with signing_site(access, folder) as site:
        puller = new_puller(new_publisher(site, folder))
        with site.client() as leaving:
            leaving.send(b"".join(puller.request(CLAIM, {"wait": 30}) for _ in range(requests)))
            waiting = looked.get()
            assert waiting.waiting.count == 1
        until(lambda: waiting.waiting.count == 0, within_s=25)  # The claim would end by itself after 30 s.
        puller.enqueue()
        assert [item["attempt"] for item in puller.claim()] == [1]


def test_waiting_claims_make_room_for_other_requests_and_do_not_delay_a_stop(
    access: Access, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No tenant exceeds its share of the connections, and none of them is idle."""
    monkeypatch.setattr("postseal.http.server._max_connections", lambda _: 2)
    monkeypatch.setattr("postseal.http.server.SHARES", 1)
    monkeypatch.setattr(pull, "CACHE_TTL_S", 0.0)
    lookups, find = list[PullQueue](), PullQueue.find_destinations
    monkeypatch.setattr(PullQueue, "find_destinations", lambda self, who: lookups.append(self) or find(self, who))
    with ExitStack() as clients:
        with signing_site(access, folder) as site, capture_logs() as logged:
            pullers = [new_puller(new_publisher(site, folder)) for _ in range(2)]
            waiting = [clients.enter_context(site.client()) for _ in pullers]
            for number, (puller, client) in enumerate(zip(pullers, waiting, strict=True), 1):
                client.send(puller.request(CLAIM, {"wait": 30}))
                until(lambda number=number: len(lookups) == 2 * number)
            assert site.ask(request("GET", "/healthz")).status == 200
        assert (waiting[1].answer().document["items"], len(lookups)) == ([], 4)
    assert "connections_exhausted" in [line["event"] for line in logged]


def test_gauges_count_the_waiting_claims_and_reads(access: Access, folder: Path) -> None:
    with signing_site(access, folder) as site:
        puller = new_puller(new_publisher(site, folder))
        [command] = puller.enqueue()
        assert len(puller.claim()) == 1
        path = f"/v1/projects/apollo/commands/{command}?wait=30"
        with site.client() as first, site.client() as second, site.client() as reader:
            first.send(puller.request(CLAIM, {"wait": 30}))
            scraped_until(site.port, "postseal_waiting_claims", 1)
            second.send(new_puller(new_publisher(site, folder)).request(CLAIM, {"wait": 30}))
            reader.send(request("GET", path, credential=puller.publisher.sender))
            scraped_until(site.port, "postseal_waiting_claims", 2)
            scraped_until(site.port, "postseal_waiting_reads", 1)
        scraped_until(site.port, "postseal_waiting_claims", 0)
        scraped_until(site.port, "postseal_waiting_reads", 0)


@pytest.mark.parametrize(("hanging_poll", "charged"), [(None, [1, 1]), (2, [1, 1, app.DISCONNECT_PERMITS])])
def test_a_wait_for_a_command_is_cheap_unless_its_caller_leaves_during_a_query(
    puller: Puller, monkeypatch: pytest.MonkeyPatch, hanging_poll: int | None, charged: list[int]
) -> None:
    """Regression: a web application's timeouts used up its rate limit at 45 calls per second."""
    [command], site = puller.enqueue(), puller.publisher.site
    charges, is_stuck, has_left = list[float](), threading.Event(), threading.Event()
    submit, on_disconnect = Groups.submit, app.App.on_disconnect

    async def hang() -> None:
        is_stuck.set()
        await asyncio.Future()

    async def wait(*_: object) -> bool:
        return len(charges) >= 2 and bool(await hang())

    async def read(self: Groups[Any, Any], items: Any) -> Any:
        return await (hang() if len(charges) == hanging_poll else submit(self, items))

    monkeypatch.setattr("postseal.tasks.wait_until_set", wait)
    monkeypatch.setattr(Groups, "submit", read)
    monkeypatch.setattr(authentication.Authenticator, "charge_caller", lambda _, _who, n: n and charges.append(n))
    monkeypatch.setattr(app.App, "on_disconnect", lambda *given: on_disconnect(*given) or has_left.set())
    with site.client() as leaving:
        leaving.send(
            request("GET", f"/v1/projects/apollo/commands/{command}?wait=30", credential=puller.publisher.sender)
        )
        until(is_stuck.is_set)
    until(has_left.is_set)
    assert charges == charged


@pytest.mark.parametrize("sending", [3, 4])
def test_a_full_process_closes_a_waiting_claim_unless_a_caller_exceeds_its_share(
    access: Access, folder: Path, monkeypatch: pytest.MonkeyPatch, sending: int
) -> None:
    """Regression: a sender with two connections was the largest caller, and lost one. The share is three here."""
    monkeypatch.setattr("postseal.http.server._max_connections", lambda _: 6)
    monkeypatch.setattr("postseal.http.server.SHARES", 2)
    monkeypatch.setattr("postseal.http.server.EVICTABLE_S", 600.0)
    limiters, create = list[ConnectionLimiter](), ConnectionLimiter.__init__
    monkeypatch.setattr(
        ConnectionLimiter, "__init__", lambda self, *args, **kw: limiters.append(self) or create(self, *args, **kw)
    )
    with signing_site(access, folder) as small, ExitStack() as stack:
        publisher, [limiter] = new_publisher(small, folder), limiters
        pullers = [new_puller(publisher, f"device-{number}") for number in range(6 - sending)]
        until(lambda: not limiter.connections)
        clients = [stack.enter_context(small.client()) for _ in range(6)]
        assert clients[0].ask(pullers[0].request(CLAIM, {})).status == 200
        assert not limiter.claiming
        for puller, client in zip(pullers, clients, strict=False):
            client.send(puller.request(CLAIM, {"wait": 30}))
        until(lambda: len(limiter.claiming) == len(pullers))
        show = request("GET", f"{DELIVERIES}/{uuid4()}", credential=publisher.sender)
        assert [client.ask(show).status for client in clients[-sending:]] == [404] * sending
        assert small.ask(request("GET", "/healthz")).status == 200
        assert len(limiter.claiming) == len(pullers) - (sending <= 3)


def test_a_waiting_claim_leases_nothing_after_a_newer_claim_in_any_process(puller: Puller) -> None:
    """A gateway had given up on the claim, so nobody received the lease."""
    site, advance = puller.publisher.site, "UPDATE claim_numbers SET number = %s WHERE tenant = %s"
    with site.client() as abandoned, as_owner(site.access) as owner:
        abandoned.send(puller.request(CLAIM, {"wait": 30}))
        newer = [next(puller.numbers), puller.publisher.tenant]
        until(lambda: owner.execute(advance, newer).rowcount == 1)
        puller.enqueue()
        assert abandoned.answer().reason == "claim_repeated"
    assert [item["attempt"] for item in puller.claim()] == [1]


def test_only_limits_a_claim_and_lists_the_leases_of_its_token_if_it_is_empty(puller: Puller) -> None:
    [sent], token = puller.enqueue(), str(uuid4())
    assert puller.ask(CLAIM, {"only": ["zeus"]}).document["items"] == []
    assert len(puller.ask(CLAIM, {"only": ["apollo"], "token": token}).document["items"]) == 1
    listed = puller.ask(CLAIM, {"only": [], "token": token}).document
    assert (listed["items"], [each["delivery"] for each in listed["omitted"]]) == ([], [sent])


def test_omitted_envelopes_are_charged(puller: Puller, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: listing leases read all their payloads, but only the size of the response was charged."""
    token, charged = str(uuid4()), list[float]()
    puller.enqueue()
    assert puller.ask(CLAIM, {"token": token}).document["items"]
    monkeypatch.setattr("postseal.http.delivery.BYTES_PER_PERMIT", 1)
    monkeypatch.setattr(authentication.Authenticator, "charge_caller", lambda *call: charged.append(call[2]))
    assert puller.ask(CLAIM, {"only": [], "token": token}).document["omitted"]
    assert sum(charged) > 100


def test_claims_that_share_a_token_do_not_raise_the_bytes_of_a_listing(
    puller: Puller, monkeypatch: pytest.MonkeyPatch
) -> None:
    token, sent = str(uuid4()), puller.enqueue(3)
    items = [puller.ask(CLAIM, {"token": token, "limit": 1}).document["items"][0] for _ in sent]
    sizes = [len(base64.b64decode(item["envelope"]["payload"])) for item in items]
    monkeypatch.setattr("postseal.delivery.pull.MAX_LEASED_BYTES", sum(sizes[:2]))
    listed = puller.ask(CLAIM, {"only": [], "token": token}).document["omitted"]
    assert [each["delivery"] for each in listed] == sent[:2]


def test_empty_claim_waits_for_the_requested_time(puller: Puller) -> None:
    began_s = time.monotonic()
    assert puller.claim(wait=1) == []
    assert time.monotonic() - began_s > 0.9


def test_a_long_poll_reports_the_destinations_that_are_disabled_at_its_end(
    puller: Puller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A device reported its destination as disabled right after it had received a command."""
    site, tenant, claim = puller.publisher.site, puller.publisher.tenant, PullQueue.claim
    sent, change = puller.enqueue(), "UPDATE destinations SET disabled_at = %s, disabled_reason = %s WHERE tenant = %s"

    async def enable_and_claim(self: PullQueue, *arguments: Any, **options: Any) -> list[Lease]:
        owner.execute(change, [None, None, tenant])
        self._destinations.discard((tenant, puller.name, arguments[0].projects))
        return await claim(self, *arguments, **options)

    with as_owner(site.access) as owner:
        owner.execute(change, ["now", "operator", tenant])
        assert puller.ask(CLAIM, {}).document["disabled"] == ["apollo"]
        monkeypatch.setattr(PullQueue, "claim", enable_and_claim)
        response = puller.ask(CLAIM, {"wait": 30}).document
    assert ([item["delivery"] for item in response["items"]], response["disabled"]) == (sent, [])


def test_credential_revoked_during_a_claim_gets_nothing(
    access: Access, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(authentication, "CACHE_TTL_S", 0.2)
    with signing_site(access, folder) as site, site.client() as waiting:
        puller = new_puller(new_publisher(site, folder))
        assert puller.claim() == []
        waiting.send(puller.request(CLAIM, {"wait": 30}))
        with as_owner(access) as owner:
            owner.execute("UPDATE credentials SET revoked_at = now() WHERE device = %s", [puller.name])
        while puller.ask(SETTLE, {}).status != 401:
            time.sleep(0.05)
        puller.enqueue()
        answer = waiting.answer()
    assert (answer.status, answer.reason) == (401, "unauthenticated")


def test_a_revocation_ends_the_wait_for_a_command(
    access: Access, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(authentication, "CACHE_TTL_S", 0.2)
    monkeypatch.setattr("postseal.http.delivery.time", SimpleNamespace(monotonic=float))  # The wait never times out.
    with signing_site(access, folder) as site, site.client() as waiting:
        puller = new_puller(new_publisher(site, folder))
        [command] = puller.enqueue()
        path = f"/v1/projects/apollo/commands/{command}?wait=30"
        waiting.send(request("GET", path, credential=puller.publisher.sender))
        scraped_until(site.port, "postseal_waiting_reads", 1)
        with as_owner(access) as owner:
            owner.execute("UPDATE credentials SET revoked_at = now() WHERE role = 'sender'")
        assert waiting.answer().reason == "unauthenticated"


def test_credential_without_the_key_cannot_take_deliveries(puller: Puller) -> None:
    puller.enqueue(2)
    [item] = puller.claim(limit=1)
    neighbour = new_puller(puller.publisher, "device-02")
    for path, document in ((CLAIM, {"number": 1000}), (SETTLE, {"items": [settlement(item, "delivered")]})):
        body = json.dumps(document).encode()
        for seed, reason in ((None, "signature_invalid"), (neighbour.device.seed, "key_unknown")):
            fields = puller.device.sign(path, body, seed=seed) if seed else {}
            answer = puller.publisher.post(path, body, credential=puller.credential, **fields)
            assert (answer.status, answer.reason) == (403, reason)
    assert puller.settle(settlement(item, "delivered")) == [False]
    assert len(puller.claim()) == 1


def test_replayed_claim_is_refused(puller: Puller) -> None:
    """The refusal reports the current claim number. Settlements can be repeated."""
    recorded = [puller.request(CLAIM, {}) for _ in range(2)]
    for each in recorded:
        assert puller.publisher.site.ask(each).status == 200
    puller.enqueue()
    for each in recorded:
        answer = puller.publisher.site.ask(each)
        assert (answer.status, answer.reason, answer.document["highest"]) == (409, "claim_repeated", 2)
    [item] = puller.claim()
    settled = puller.request(SETTLE, {"items": [settlement(item, "delivered")]})
    assert [puller.publisher.site.ask(settled).document["items"][0]["fenced"] for _ in range(2)] == [False, True]


def test_delayed_replays_are_limited_and_end_with_their_connection_or_the_service(
    access: Access, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pull, "REPEAT_DELAY_S", 3_600.0)
    queues, delay = list[PullQueue](), PullQueue.delay_repeat
    monkeypatch.setattr(PullQueue, "delay_repeat", lambda self, *rest: queues.append(self) or delay(self, *rest))
    with ExitStack() as clients:
        with signing_site(access, folder) as site:
            recorded = new_puller(new_publisher(site, folder)).request(CLAIM, {})
            assert site.ask(recorded).status == 200
            staying = clients.enter_context(site.client())
            staying.send(recorded)
            with ExitStack() as leaving:
                for _ in range(MAX_WAITING_PER_DEVICE - 1):
                    leaving.enter_context(site.client()).send(recorded)
                until(lambda: bool(queues) and queues[0].waiting.waiters.count == MAX_WAITING_PER_DEVICE)
                assert site.ask(recorded).reason == "claim_repeated"
            until(lambda: queues[0].waiting.waiters.count == 1)
        assert staying.answer().reason == "claim_repeated"


def test_repeated_claim_gets_only_the_running_leases_of_its_token(puller: Puller) -> None:
    puller.enqueue()
    token = str(uuid4())
    recorded = puller.request(CLAIM, {"token": token})
    first, second = (puller.publisher.site.ask(recorded).document for _ in range(2))
    assert [item["token"] for item in first["items"]] == [token]
    assert second["items"] == first["items"]
    assert 0 < second["leaseS"] < first["leaseS"]
    assert puller.ask(CLAIM, {"number": 1, "token": str(uuid4())}).reason == "claim_repeated"
    neighbour = new_puller(puller.publisher, "device-02")
    assert [neighbour.ask(CLAIM, {"number": 1, "token": token}).status for _ in range(2)] == [200, 409]
    with as_owner(puller.publisher.site.access) as owner:
        owner.execute("UPDATE queue SET due_at = now() WHERE token = %s", [token])
    assert puller.publisher.site.ask(recorded).reason == "claim_repeated"


def test_a_renewal_restarts_only_the_leases_of_its_device_and_cannot_be_replayed(puller: Puller) -> None:
    def end_lease() -> None:
        with as_owner(puller.publisher.site.access) as owner:
            owner.execute("UPDATE queue SET due_at = now() WHERE token = %s", [renewal["token"]])

    puller.enqueue()
    renewal = {"token": str(uuid4()), "renew": True}
    [item] = puller.ask(CLAIM, {"token": renewal["token"]}).document["items"]
    end_lease()
    assert new_puller(puller.publisher, "device-02").ask(CLAIM, renewal).document["omitted"] == []
    recorded = puller.request(CLAIM, renewal)
    renewed = puller.publisher.site.ask(recorded).document
    assert (renewed["items"], [each["delivery"] for each in renewed["omitted"]]) == ([], [item["delivery"]])
    assert puller.claim() == []
    end_lease()
    assert puller.publisher.site.ask(recorded).reason == "claim_repeated"


def test_a_reused_token_finds_only_its_latest_leases(puller: Puller, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: each renewal joined all 10,000 leases of one token with their payloads."""
    token = str(uuid4())
    with as_owner(puller.publisher.site.access) as owner:
        owner.execute("UPDATE destinations SET unordered = true WHERE tenant = %s", [puller.publisher.tenant])
    deliveries = [puller.enqueue()[0] for _ in range(3)]
    for _ in deliveries:
        assert puller.ask(CLAIM, {"token": token, "limit": 1}).document["items"]
    monkeypatch.setattr("postseal.delivery.pull.MAX_CLAIMED", 2)
    renewed = puller.ask(CLAIM, {"token": token, "renew": True}).document["omitted"]
    assert {each["delivery"] for each in renewed} == set(deliveries[1:])


def test_claim_costs_one_permit_regardless_of_size(puller: Puller) -> None:
    puller.enqueue()
    renewal = {"token": str(uuid4()), "renew": True}
    statuses = [puller.ask(CLAIM, renewal if number % 2 else {"limit": 1}).status for number in range(101)]
    assert statuses == [200] * 100 + [429]
    puller.enqueue()
    answer = puller.ask(CLAIM, {})
    assert (answer.reason, answer.headers["ratelimit-policy"]) == ("sync_rate_limited", '"sync";q=100;w=100000')
    assert puller.publisher.shown(puller.enqueue()[0])["attempt"] == 0
    assert new_puller(puller.publisher, "device-02").claim() == []


@pytest.mark.parametrize(
    ("path", "document"),
    [
        (CLAIM, {"limit": 0}),
        (CLAIM, {"limit": 101}),
        (CLAIM, {"wait": 31}),
        (CLAIM, {"lease": 600}),
        (SETTLE, {}),
        (SETTLE, {"items": []}),
        (SETTLE, {"items": [{"project": "apollo"}]}),
    ],
)
def test_invalid_requests_are_refused(puller: Puller, path: str, document: dict[str, Any]) -> None:
    """A device cannot choose the lease duration."""
    answer = puller.ask(path, document)
    assert (answer.status, answer.reason) == (400, "request_invalid")


def test_largest_settlement_request_is_handled(puller: Puller) -> None:
    one = {"project": "a" * 63, "sequence": 2**53 - 1, "attempt": 2**31 - 1, "token": str(uuid4()), "verdict": "retry"}
    puller.enqueue()
    [item] = puller.claim()
    items = [one | {"retryAfterS": 86_400} for _ in range(99)]
    mine = settlement(item, "retry") | {"attempt": 2**31 - 1}
    assert puller.settle(*items, mine) == [True] * 100
    answer = puller.ask(SETTLE, {"items": [one] * 101})
    assert (answer.status, answer.reason) == (400, "request_invalid")


@pytest.mark.parametrize("path", [CLAIM, SETTLE])
def test_pulling_requires_the_device_role(puller: Puller, path: str) -> None:
    for role in ("consumer", "sender", "operator"):
        answer = puller.publisher.post(path, {}, credential=puller.publisher.credential(role))
        assert (answer.status, answer.reason) == (403, "role_forbidden")
    assert puller.publisher.site.ask(request("POST", path, b"{}", content_type=JSON)).status == 401


def test_published_keys_exclude_revoked_and_removed_keys(puller: Puller) -> None:
    publisher = puller.publisher
    for state in ("retiring", "verify-only", "revoked", "removed"):
        register(publisher.site.access, ed25519.generate(), publisher.tenant, state)
    for credential in (puller.credential, publisher.credential("consumer"), publisher.sender):
        answer = publisher.read("/v1/keys", credential=credential)
        assert [key["state"] for key in answer.document["keys"]] == ["active", "retiring", "verify-only"]
    answer = publisher.read("/v1/keys", credential=publisher.credential("operator"))
    assert (answer.status, answer.reason) == (403, "role_forbidden")


def lock_waits(access: Access) -> int:
    """How many transactions of the database wait for a lock."""
    with as_owner(access) as owner:
        row = owner.execute(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
        ).fetchone()
    assert row is not None
    return row[0]


def test_senders_waiting_for_a_lock_leave_connections_for_other_tenants(
    puller: Puller, site: Site, folder: Path
) -> None:
    other = new_puller(new_publisher(site, folder))
    other.enqueue()
    body = json.dumps(delivery(puller.name)).encode()
    with ExitStack() as clients:
        senders = [clients.enter_context(site.client()) for _ in range(8)]
        with as_owner(site.access) as owner, owner.transaction():
            owner.execute("SELECT FROM destinations WHERE stream = %s FOR UPDATE", [puller.destination.stream])
            for each in senders:
                fields = {"content_type": JSON, "idempotency_key": str(uuid4())}
                each.send(request("POST", DELIVERIES, body, credential=puller.publisher.sender, **fields))
            until(lambda: lock_waits(site.access) == 4)
            assert len(other.claim()) == 1
            assert lock_waits(site.access) <= 4
        assert {each.answer().status for each in senders} <= {201, 503}


def test_a_key_revoked_during_a_claim_gets_nothing(puller: Puller) -> None:
    """The delivery stays pending and keeps all its attempts."""
    tenant = [puller.publisher.tenant]
    with puller.publisher.site.client() as waiting, as_owner(puller.publisher.site.access) as owner:
        waiting.send(puller.request(CLAIM, {"wait": 30}))
        until(lambda: owner.execute("SELECT FROM claim_numbers WHERE tenant = %s", tenant).rowcount)
        owner.execute("UPDATE keys SET state = 'revoked' WHERE tenant = %s", tenant)
        puller.enqueue()
        assert waiting.answer().reason == "key_revoked"
        left = owner.execute("SELECT token, attempt_limit - attempt FROM queue WHERE tenant = %s", tenant)
        assert left.fetchall() == [(None, 100)]


@pytest.mark.parametrize(
    ("max_bytes", "omit_large", "counts"), [(100, False, (1, 0, 1)), (100, True, (0, 1, 1)), (10_000, True, (2, 0, 0))]
)
def test_max_bytes_limits_a_claim(puller: Puller, max_bytes: int, omit_large: bool, counts: tuple[int, ...]) -> None:
    puller.enqueue(2)
    request = puller.request(CLAIM, {"maxBytes": max_bytes, "omitLarge": omit_large, "token": str(uuid4())})
    claimed, repeated = (puller.publisher.site.ask(request).document for _ in range(2))
    assert (len(claimed["items"]), len(claimed.get("omitted", [])), len(puller.claim())) == counts
    assert (repeated["items"], repeated.get("omitted")) == (claimed["items"], claimed.get("omitted"))


@pytest.mark.parametrize(
    "claim",
    [{"release": True}, {"omitLarge": True}, {"release": True, "renew": True, "token": str(UUID(int=1, version=4))}],
)
def test_a_claim_with_conflicting_members_is_refused(puller: Puller, claim: dict[str, object]) -> None:
    assert puller.ask(CLAIM, claim).reason == "request_invalid"


def test_a_release_refunds_only_the_selected_leases_of_its_device(puller: Puller) -> None:
    def count_leased() -> int:
        return len(puller.ask(CLAIM, {"only": [], "token": token}).document.get("omitted", []))

    puller.enqueue()
    release = {"token": (token := str(uuid4())), "release": True}
    [item] = puller.ask(CLAIM, {"token": token}).document["items"]
    assert new_puller(puller.publisher, "device-02").ask(CLAIM, release).status == 200
    assert puller.ask(CLAIM, release | {"only": ["zeus"]}).status == 200
    assert count_leased() == 1
    assert puller.ask(CLAIM, release).document["items"] == []
    assert count_leased() == 0
    with as_owner(puller.publisher.site.access) as owner:
        owner.execute("UPDATE queue SET due_at = now() WHERE tenant = %s", [puller.publisher.tenant])
    assert [each["attemptLimit"] for each in puller.claim()] == [item["attemptLimit"] + 1]


def test_a_release_includes_an_answered_command(puller: Puller, monkeypatch: pytest.MonkeyPatch) -> None:
    """A repeated claim hides such a command. If a release skipped it too, its lease would have to run out."""
    puller.enqueue()
    [item] = puller.ask(CLAIM, {"token": (token := str(uuid4()))}).document["items"]
    with monkeypatch.context() as answered:
        answered.setattr(pull, "find_answered", AsyncMock(return_value={UUID(item["delivery"]): True}))
        assert puller.ask(CLAIM, {"token": token, "release": True}).status == 200
    assert not puller.ask(CLAIM, {"only": [], "token": token}).document.get("omitted")


def test_new_deliveries_that_fill_max_bytes_do_not_starve_a_retry(puller: Puller) -> None:
    with as_owner(puller.publisher.site.access) as owner:
        *_, retried = puller.enqueue(41)
        owner.execute("UPDATE queue SET stage = 'retry' WHERE tenant = %s AND sequence = 41", [puller.publisher.tenant])
    claims = (puller.ask(CLAIM, {"maxBytes": 1}).document["items"] for _ in range(40))
    assert any(item["delivery"] == retried for [item] in claims)
