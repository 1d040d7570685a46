"""The authenticator in front of all work: whom it charges, and whom not."""

import asyncio
import itertools
import time
from uuid import uuid4

import psycopg
import pytest
from triggers import raising, trigger

from fleet import Device
from postseal import limits
from postseal.database.access import Access
from postseal.database.pool import FAILURES_IN_A_ROW, Connection
from postseal.errors import Refused, Unavailable
from postseal.limits import EventLoopTurn, Rate
from postseal.outcomes import Reason
from postseal.registry.authentication import CACHE_TTL_S, Authenticator, Role, VerifiedIdentity
from postseal.registry.operation import record_event
from postseal.service.compose import running_service
from postseal.service.status import Readiness
from postseal.settings import Settings


class Outage:
    """A verifier whose database is away."""

    async def verify(self, credential: str) -> VerifiedIdentity | None:
        """Say that nothing can be said."""
        raise Unavailable(f"no answer for a credential of {len(credential)} characters")


class Strict:
    """A verifier that knows nobody."""

    async def verify(self, credential: str) -> VerifiedIdentity | None:
        """Know nobody."""
        _ = credential


def test_an_outage_costs_its_callers_nothing():
    """Whoever cannot be verified for want of a database keeps their permit: the outage does not end in 429."""
    authenticator = Authenticator(Outage(), Rate(per_s=0.001, burst=3), lambda: 0.0)

    async def ask() -> None:
        for _ in range(10):
            with pytest.raises(Unavailable):
                await authenticator.identify("192.0.2.1", "some credential")

    asyncio.run(ask())


def test_wrong_credentials_use_up_the_peers_permits():
    """A peer that shows wrong credentials is limited, and only that peer."""
    authenticator = Authenticator(Strict(), Rate(per_s=0.001, burst=3), lambda: 0.0)

    async def ask(peer: str) -> Reason:
        with pytest.raises(Refused) as refused:
            await authenticator.identify(peer, "wrong")
        return refused.value.reason

    async def story() -> list[Reason]:
        return [await ask("192.0.2.1") for _ in range(4)] + [await ask("192.0.2.2")]

    assert asyncio.run(story()) == [Reason.UNAUTHENTICATED] * 3 + [Reason.PEER_RATE_LIMITED, Reason.UNAUTHENTICATED]


def test_a_service_without_room_is_not_ready(access: Access):
    """While the disk is almost full nothing is taken in, and readiness says so."""

    async def ask(*, accepting: bool) -> None:
        async with running_service(Settings(), access) as service:
            await Readiness([service.ingest], service.committer, lambda: accepting, lambda: 0.0).require()

    asyncio.run(ask(accepting=True))
    with pytest.raises(Unavailable, match="almost full"):
        asyncio.run(ask(accepting=False))


def test_a_kind_of_request_that_always_fails_is_noticed(access: Access):
    """The probe's own transactions work all the while. One request that works again is enough."""

    async def work(connection: Connection, *, fails: bool) -> None:
        await connection.execute("EXECUTE nothing" if fails else "SELECT 1")

    async def story() -> None:
        async with running_service(Settings(), access) as service:
            clock = itertools.count()
            readiness = Readiness([service.delivery], service.committer, lambda: True, lambda: next(clock))
            for _ in range(FAILURES_IN_A_ROW):
                await readiness.require()
                with pytest.raises(psycopg.errors.InvalidSqlStatementName):
                    await service.delivery.transact(lambda c, fails=True: work(c, fails=fails), tenant="acme")
            with pytest.raises(Unavailable, match="POSTSEAL_PREPARED_STATEMENTS=false"):
                await readiness.require()

    asyncio.run(story())


class Once:
    """A verifier that knows one credential until it is revoked."""

    revoked = False

    async def verify(self, credential: str) -> VerifiedIdentity | None:
        """Know `good`."""
        if self.revoked or credential != "good":
            return None
        return VerifiedIdentity("acme", "ops", "d1", Role.DEVICE, "id", frozenset({"apollo"}))


def test_a_flood_behind_an_address_keeps_no_known_device_out():
    """A credential that was valid here is verified again without a permit; once revoked it is charged as any other."""
    now_s, verifier = [0.0], Once()
    authenticator = Authenticator(verifier, Rate(per_s=0.001, burst=3), lambda: now_s[0])

    async def story() -> None:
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

    asyncio.run(story())


def test_a_bad_neighbour_costs_others_a_moment():
    """After a start no credential is known. Who is behind the address of a flood waits for a permit, and gets it."""
    authenticator = Authenticator(Once(), Rate(per_s=100, burst=2), time.monotonic)

    async def flood() -> None:
        for _ in range(6):
            with pytest.raises(Refused) as refused:
                await authenticator.identify("192.0.2.1", f"guess {uuid4()}")
            assert refused.value.reason is Reason.UNAUTHENTICATED

    async def story() -> None:
        _, identity = await asyncio.gather(flood(), authenticator.identify("192.0.2.1", "good"))
        assert identity.device == "d1"

    asyncio.run(story())


class OneAtATime:
    """A verifier of an operator that must not be asked twice at the same time."""

    asked = 0
    busy = False

    async def verify(self, credential: str) -> VerifiedIdentity | None:
        """Know everybody."""
        assert not self.busy
        self.asked += 1
        self.busy = True
        await asyncio.sleep(0)
        self.busy = False
        return VerifiedIdentity("acme", "ops", None, Role.OPERATOR, credential, frozenset({"apollo"}))


def test_many_requests_of_one_operator_use_one_connection():
    """They share a verification that began after they came, since a revoked operator is refused at once."""
    verifier = OneAtATime()
    authenticator = Authenticator(verifier, Rate(per_s=0.001, burst=3), lambda: 0.0)

    async def story() -> None:
        await authenticator.identify("192.0.2.1", "operator")
        await asyncio.gather(*(authenticator.identify("192.0.2.1", "operator") for _ in range(20)))

    asyncio.run(story())
    assert verifier.asked == 3


class Slow:
    """A verifier whose answers are waited for, and that can lose its database."""

    def __init__(self, role: Role) -> None:
        self.role = role
        self.answers: list[asyncio.Future[bool]] = []

    async def verify(self, credential: str) -> VerifiedIdentity | None:
        """Know everybody, or nobody, as the next answer says."""
        answer: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.answers.append(answer)
        known = await answer
        return VerifiedIdentity("acme", "ops", None, self.role, credential, frozenset({"apollo"})) if known else None


async def turns() -> None:
    """Let all others go on until they wait."""
    for _ in range(10):
        await asyncio.sleep(0)


@pytest.mark.parametrize("role", [Role.CONSUMER, Role.OPERATOR])
def test_an_outage_is_waited_for_once(role: Role):
    """Requests with one credential that wait together are all answered when the first one is."""
    now_s, verifier = [0.0], Slow(role)
    authenticator = Authenticator(verifier, Rate(per_s=100, burst=100), lambda: now_s[0])

    async def story() -> None:
        first = asyncio.create_task(authenticator.identify("192.0.2.1", "known"))
        await turns()
        verifier.answers.pop().set_result(True)
        await first
        now_s[0] += CACHE_TTL_S + 1
        waiting = [asyncio.create_task(authenticator.identify("192.0.2.1", "known")) for _ in range(10)]
        await turns()
        [answer] = verifier.answers
        answer.set_exception(Unavailable("the database is away"))
        done = await asyncio.gather(*waiting, return_exceptions=True)
        assert [type(each) for each in done] == [Unavailable] * 10

    asyncio.run(story())


def test_a_revoked_operator_gets_in_with_no_earlier_request():
    """A verification that began before the revocation does not count for a request that came after it."""
    verifier = Slow(Role.OPERATOR)
    authenticator = Authenticator(verifier, Rate(per_s=100, burst=100), lambda: 0.0)

    async def story() -> None:
        before = asyncio.create_task(authenticator.identify("192.0.2.1", "operator"))
        await turns()
        after = asyncio.create_task(authenticator.identify("192.0.2.1", "operator"))
        await turns()
        verifier.answers[0].set_result(True)
        await before
        await turns()
        verifier.answers[1].set_result(False)
        with pytest.raises(Refused):
            await after

    asyncio.run(story())


def test_a_long_request_passes_the_event_loop_on(monkeypatch: pytest.MonkeyPatch):
    """Once it has had its time, and not before."""
    ran: list[str] = []

    async def work() -> None:
        turn = EventLoopTurn("acme")
        for hold_s in (60.0, 0.0):
            monkeypatch.setattr(limits, "MAX_HOLD_S", hold_s)
            await turn.pass_on_if_over()
            ran.append("work")

    async def others() -> None:
        ran.append("others")

    async def story() -> None:
        await asyncio.gather(work(), others())

    asyncio.run(story())
    assert ran == ["work", "others", "work"]


def test_requests_of_one_tenant_take_turns_on_the_event_loop(monkeypatch: pytest.MonkeyPatch):
    """In one pass of the loop one of them runs, so that another tenant's request does not wait for all."""
    monkeypatch.setattr(limits, "MAX_HOLD_S", 0.0)
    ran: list[str] = []

    async def work(tenant: str) -> None:
        turn = EventLoopTurn(tenant)
        for _ in range(2):
            await turn.begin()
            ran.append(tenant)
            turn.end_step()

    async def story() -> None:
        await asyncio.gather(*(work("busy") for _ in range(20)), work("other"))

    asyncio.run(story())
    assert ran.count("busy") == 40
    assert [at for at, tenant in enumerate(ran) if tenant == "other"][-1] < 6


def test_a_full_data_volume_is_noticed(access: Access, device: Device):
    """The write-ahead log has room, so the probe's own commits succeed."""

    async def story() -> None:
        async with running_service(Settings(), access) as service:
            inbound = device.inbound(device.envelope(1))
            with trigger(access, "audit_events", raising("53100")):
                for _ in range(FAILURES_IN_A_ROW):
                    await service.inbox.receive(inbound)
                    with pytest.raises(Unavailable):
                        await service.admin.transact(
                            lambda c: record_event(c, tenant="acme", account="a", action="test", detail={}), tenant=None
                        )
                with pytest.raises(Unavailable, match="DiskFull"):
                    await service.committer.probe()
                assert "DiskFull" in str(service.admin.failing())
            await service.inbox.receive(inbound)
            await service.committer.probe()

    asyncio.run(story())
