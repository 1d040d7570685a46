"""Authentication, and which callers it rate-limits."""

import asyncio
import itertools
import time
from unittest.mock import Mock, patch
from uuid import uuid4

import psycopg
import pytest
from triggers import raising, trigger

from fleet import Device, issue
from postseal.database.access import Access, WriteGate
from postseal.database.pool import FAILURES_IN_A_ROW, Connection, Database, Part
from postseal.errors import Reason, Refused, Unavailable
from postseal.limits import Rate
from postseal.registry.authentication import (
    CACHE_TTL_S,
    MIN_CACHED_S,
    Authenticator,
    Caller,
    Role,
    TokenVerifier,
)
from postseal.registry.operation import record_event
from postseal.service.compose import running_service
from postseal.service.status import Readiness
from postseal.settings import Settings
from postseal.wire.proofs import generate_credential

pytestmark = pytest.mark.anyio


class Outage:
    """A verifier whose database is unavailable."""

    async def verify(self, credential: str) -> Caller | None:
        """Fail as unavailable."""
        raise Unavailable(f"no answer for a credential of {len(credential)} characters")


async def test_database_outage_uses_no_permits():
    """Otherwise callers would get 429 after the outage."""
    authenticator = Authenticator(Outage(), Rate(per_s=0.001, burst=3), lambda: 0.0)
    for _ in range(10):
        with pytest.raises(Unavailable):
            await authenticator.identify("192.0.2.1", "some credential")


async def test_a_hanging_verifier_does_not_lock_a_credential_out(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.registry.authentication.VERIFY_TIMEOUT_S", 0.01)
    identity = Caller("acme", "partner", None, Role.SENDER, "partner-1", frozenset())
    hanging, answered = asyncio.Future[Caller](), asyncio.Future[Caller]()
    answered.set_result(identity)
    authenticator = Authenticator(Mock(verify=Mock(side_effect=[hanging, answered])), Rate(1, 3), lambda: 0.0)
    with pytest.raises(Unavailable, match="did not respond"):
        await asyncio.wait_for(authenticator.identify("192.0.2.1", "credential"), 10)
    assert await authenticator.identify("192.0.2.1", "credential") == identity


def test_wrong_credentials_use_up_the_peers_permits():
    """A peer that shows wrong credentials is limited, and only that peer."""
    authenticator = Authenticator(Once(), Rate(per_s=0.001, burst=3), lambda: 0.0)

    async def ask(peer: str) -> Reason:
        with pytest.raises(Refused) as refused:
            await authenticator.identify(peer, "wrong")
        return refused.value.reason

    async def story() -> list[Reason]:
        return [await ask("192.0.2.1") for _ in range(4)] + [await ask("192.0.2.2")]

    assert asyncio.run(story()) == [Reason.UNAUTHENTICATED] * 3 + [Reason.PEER_RATE_LIMITED, Reason.UNAUTHENTICATED]


def test_service_with_a_nearly_full_disk_is_not_ready(access: Access):

    async def ask(*, accepting: bool) -> None:
        async with running_service(Settings(), access) as service:
            gate = WriteGate(Mock(has_room=accepting))
            await Readiness([service.ingest], service.committer, gate, lambda: 0.0).require()

    asyncio.run(ask(accepting=True))
    with pytest.raises(Unavailable, match="almost full"):
        asyncio.run(ask(accepting=False))


async def test_a_kind_of_request_that_always_fails_is_noticed(access: Access):
    """The probe's own transactions succeed throughout. One successful request clears the failure."""

    async def work(connection: Connection, *, fails: bool) -> None:
        await connection.execute("EXECUTE nothing" if fails else "SELECT 1")

    async with running_service(Settings(), access) as service:
        clock = itertools.count()
        readiness = Readiness([service.delivery], service.committer, WriteGate(None), lambda: next(clock))
        for _ in range(FAILURES_IN_A_ROW):
            await readiness.require()
            with pytest.raises(psycopg.errors.InvalidSqlStatementName):
                await service.delivery.transact(lambda c, fails=True: work(c, fails=fails), tenant="acme")
        with pytest.raises(Unavailable, match="POSTSEAL_PREPARED_STATEMENTS=false"):
            await readiness.require()


class Once:
    """A verifier that knows one credential until it is revoked."""

    revoked = False

    async def verify(self, credential: str) -> Caller | None:
        """Accept `good`."""
        if self.revoked or credential != "good":
            return None
        return Caller("acme", "ops", "d1", Role.DEVICE, "id", frozenset({"apollo"}))


async def test_flood_from_a_shared_address_blocks_no_known_device():
    """A previously valid credential needs no permit until it is revoked."""
    now_s, verifier = [0.0], Once()
    authenticator = Authenticator(verifier, Rate(per_s=0.001, burst=3), lambda: now_s[0])
    await authenticator.identify("192.0.2.1", "good")
    for _ in range(5):
        with pytest.raises(Refused):
            await authenticator.identify("192.0.2.1", "guess")
    now_s[0] += CACHE_TTL_S + 1
    assert (await authenticator.identify("192.0.2.1", "good")).device == "d1"
    verifier.revoked = True
    now_s[0] += CACHE_TTL_S + 1
    reasons = []
    for _ in range(2):
        with pytest.raises(Refused) as refused:
            await authenticator.identify("192.0.2.1", "good")
        reasons.append(refused.value.reason)
    assert reasons == [Reason.UNAUTHENTICATED, Reason.PEER_RATE_LIMITED]


async def test_concurrent_repeats_of_a_refused_credential_leave_room_for_unknown_devices():
    authenticator = Authenticator(Once(), Rate(per_s=20, burst=1), lambda: 0.0)
    with pytest.raises(Refused):
        await authenticator.identify("192.0.2.1", "revoked")
    requests = [authenticator.identify("192.0.2.1", credential) for credential in [*["revoked"] * 100, "good"]]
    *_, last = await asyncio.gather(*requests, return_exceptions=True)
    assert isinstance(last, Caller)


async def test_flood_from_a_shared_address_only_delays_unknown_devices():
    """No credential is cached after a start, so the device waits for a permit."""
    authenticator = Authenticator(Once(), Rate(per_s=100, burst=2), time.monotonic)

    async def flood() -> None:
        for _ in range(6):
            with pytest.raises(Refused) as refused:
                await authenticator.identify("192.0.2.1", f"guess {uuid4()}")
            assert refused.value.reason is Reason.UNAUTHENTICATED

    _, identity = await asyncio.gather(flood(), authenticator.identify("192.0.2.1", "good"))
    assert identity.device == "d1"


class OneAtATime:
    """An operator verifier that must not be called concurrently."""

    asked = 0
    busy = False

    async def verify(self, credential: str) -> Caller | None:
        """Accept any credential."""
        assert not self.busy
        self.asked += 1
        self.busy = True
        await asyncio.sleep(0)
        self.busy = False
        return Caller("acme", "ops", None, Role.OPERATOR, credential, frozenset({"apollo"}))


async def test_many_requests_of_one_operator_use_one_connection():
    """Requests share only a verification that began after they arrived, so revocation is immediate."""
    verifier = OneAtATime()
    authenticator = Authenticator(verifier, Rate(per_s=0.001, burst=3), lambda: 0.0)
    await authenticator.identify("192.0.2.1", "operator")
    await asyncio.gather(*(authenticator.identify("192.0.2.1", "operator") for _ in range(20)))
    assert verifier.asked == 3


class Slow:
    """A verifier that blocks until given a result, and can simulate an outage."""

    def __init__(self, role: Role) -> None:
        self.role = role
        self.answers: list[asyncio.Future[bool]] = []

    async def verify(self, credential: str) -> Caller | None:
        """Accept or reject according to the next result."""
        answer: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.answers.append(answer)
        known = await answer
        return Caller("acme", "ops", None, self.role, credential, frozenset({"apollo"})) if known else None


async def run_pending() -> None:
    """Let other tasks run until they block."""
    for _ in range(10):
        await asyncio.sleep(0)


@pytest.mark.parametrize("role", [Role.CONSUMER, Role.OPERATOR])
async def test_concurrent_requests_with_one_credential_fail_together_in_an_outage(role: Role):
    now_s, verifier = [0.0], Slow(role)
    authenticator = Authenticator(verifier, Rate(per_s=100, burst=100), lambda: now_s[0])
    first = asyncio.create_task(authenticator.identify("192.0.2.1", "known"))
    await run_pending()
    verifier.answers.pop().set_result(True)
    await first
    now_s[0] += CACHE_TTL_S + 1
    waiting = [asyncio.create_task(authenticator.identify("192.0.2.1", "known")) for _ in range(10)]
    await run_pending()
    [answer] = verifier.answers
    answer.set_exception(Unavailable("the database is away"))
    done = await asyncio.gather(*waiting, return_exceptions=True)
    assert [type(each) for each in done] == [Unavailable] * 10


async def test_a_slow_verification_does_not_prolong_a_revoked_credential():
    """The cache's lifetime began when the verification ended, and any later request could share its result."""
    now_s, verifier = [0.0], Slow(Role.SENDER)
    authenticator = Authenticator(verifier, Rate(per_s=100, burst=100), lambda: now_s[0])
    before = asyncio.create_task(authenticator.identify("192.0.2.1", "sender"))
    await run_pending()
    now_s[0] += CACHE_TTL_S
    after = asyncio.create_task(authenticator.identify("192.0.2.1", "sender"))
    await run_pending()
    verifier.answers[0].set_result(True)
    await before
    assert authenticator.peek("sender")
    now_s[0] += MIN_CACHED_S
    assert authenticator.peek("sender") is None
    await run_pending()
    verifier.answers[1].set_result(False)
    with pytest.raises(Refused):
        await after


async def test_revoked_operator_cannot_reuse_an_earlier_verification():
    verifier = Slow(Role.OPERATOR)
    authenticator = Authenticator(verifier, Rate(per_s=100, burst=100), lambda: 0.0)
    before = asyncio.create_task(authenticator.identify("192.0.2.1", "operator"))
    await run_pending()
    after = asyncio.create_task(authenticator.identify("192.0.2.1", "operator"))
    await run_pending()
    verifier.answers[0].set_result(True)
    await before
    await run_pending()
    verifier.answers[1].set_result(False)
    with pytest.raises(Refused):
        await after


async def test_revoked_operator_cannot_reuse_a_verification_that_has_just_ended():
    verifier = Slow(Role.OPERATOR)
    authenticator = Authenticator(verifier, Rate(per_s=100, burst=100), lambda: 0.0)
    before = asyncio.create_task(authenticator.identify("192.0.2.1", "operator"))
    await run_pending()
    verifier.answers.pop().set_result(True)
    after = asyncio.create_task(authenticator.identify("192.0.2.1", "operator"))  # Starts in the same pass.
    await before
    await run_pending()
    assert not after.done()
    verifier.answers.pop().set_result(False)
    with pytest.raises(Refused):
        await after


async def test_invented_credentials_from_its_address_do_not_refuse_a_new_caller(access: Access, device: Device):
    async with Database(access.of(Part.INGEST), prepare=True) as ingest:
        authenticator = Authenticator(TokenVerifier(ingest), Rate(per_s=0.001, burst=3), lambda: 0.0)
        invented = [authenticator.identify("192.0.2.1", generate_credential().reveal()) for _ in range(500)]
        errors = await asyncio.gather(*invented, return_exceptions=True)
        reasons = [error.reason for error in errors if isinstance(error, Refused)]
        assert reasons == [Reason.UNAUTHENTICATED] * 3 + [Reason.PEER_RATE_LIMITED] * 497
        assert (await authenticator.identify("192.0.2.1", device.token.reveal())).device == device.name


@pytest.mark.parametrize("prefix", ["", "p" * 59])  # PostgreSQL compresses the longer list.
async def test_a_long_list_of_projects_is_read_within_the_tenants_share(access: Access, device: Device, prefix: str):
    """Regression: the query that all tenants wait for decoded millions of names, even for wrong secrets."""
    projects = [f"{prefix}{number}" for number in range(1000)]
    wide = issue(access, device.tenant, None, projects, "consumer").reveal()
    async with Database(access.of(Part.INGEST), prepare=True) as ingest:
        verifier = TokenVerifier(ingest)
        with patch.object(ingest, "transact", wraps=ingest.transact) as transact:
            assert await verifier.verify(wide[:-43] + generate_credential().reveal()[-43:]) is None
            assert await verifier.verify(device.token.reveal())
            identity = await verifier.verify(wide)
    assert identity
    assert identity.projects == set(projects)
    assert [call.kwargs["tenant"] for call in transact.call_args_list] == [None, None, None, device.tenant]


async def test_a_full_data_volume_is_noticed(access: Access, device: Device):
    """The write-ahead log has room, so the probe's own commits succeed."""
    async with running_service(Settings(), access) as service:
        inbound = device.inbound(device.envelope(1))
        with trigger(access, "audit_events", raising("53100")):
            for _ in range(FAILURES_IN_A_ROW):
                await service.inbox.receive(inbound)
                with pytest.raises(Unavailable):
                    await service.admin.transact(
                        lambda c: record_event(c, tenant="acme", account="a", action="test", detail={}), tenant=None
                    )
            assert "DiskFull" in str(service.admin.failing())
        await service.inbox.receive(device.inbound(b"{}"))  # The audit event of a refusal may still fit.
        with pytest.raises(Unavailable, match="DiskFull"):
            await service.committer.probe()
        await service.inbox.receive(inbound)
        await service.committer.probe()


@pytest.mark.anyio
async def test_identities_with_many_projects_take_more_of_the_cache():
    """20,000 credentials with 1,000 projects each took 3 GB."""
    projects = frozenset(map(str, range(1000)))

    class Wide:
        async def verify(self, credential: str) -> Caller:
            return Caller("acme", "a", None, Role.SENDER, credential, projects)

    authenticator = Authenticator(Wide(), Rate(per_s=1, burst=3), lambda: 0.0)
    for number in range(300):
        await authenticator.identify("192.0.2.1", str(number))
    assert 100 < sum(bool(authenticator.peek(str(number))) for number in range(300)) < 200


async def test_a_call_during_which_the_process_was_frozen_leaves_no_debt():
    authenticator = Authenticator(Once(), Rate(per_s=1, burst=3), lambda: 0.0)
    caller = await authenticator.identify("192.0.2.1", "good")
    authenticator.charge_time(caller, 60)
    authenticator.require_no_debt(caller)
    authenticator.charge_time(caller, 1)  # A concurrent call still counts.
    with pytest.raises(Refused):
        authenticator.require_no_debt(caller)
