"""What one cycle has out, from its claim to the last settlement.

Deliveries are sent side by side: a task sends one after another, and where it has to wait, the next task goes on with
the rest. So a sender that never waits costs one task for all of them.

Results are settled together, every SETTLE_EVERY_S and at once when all has been sent; leases of what takes long are
renewed. When a cycle ends early, it settles the known results and releases the other deliveries. A push that took
longer than `cycle_timeout_s` counts as a failed attempt. Deliveries that cannot be handed back, since the database is
away, come back when their leases end.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import structlog
from structlog.typing import FilteringBoundLogger

from postseal.errors import Unavailable
from postseal.logs import where
from postseal.outbound.means import Counts, Means
from postseal.outbound.reports import Event
from postseal.postgres.database import Connection
from postseal.postgres.deliveries import Lease
from postseal.postgres.fences import Identity, renew
from postseal.postgres.retries import MAX_MOVED, bring_forward
from postseal.postgres.settles import Settle, Settled, settle_for_certain
from postseal.rules.delivery import Attempted, Code, Verdict, decide
from postseal.senders import Mail

SETTLE_EVERY_S = 0.2
"""How long a result waits for others, so that one slow receiver does not hold up the settlement of all."""
RENEWALS_A_LEASE = 3
CUT_S = 1.0
"""How long a sender may take to notice that it was cut off."""
HAND_BACK_S = 3.0
"""How long the last settlement of a cycle that was cut off may take."""

OUTAGE_S = 60.0
"""After a failure that lasted longer, the retries that wait are sent sooner."""
SPREAD_S = 20.0
MAX_STEPS = 180

_log: FilteringBoundLogger = structlog.get_logger("postseal.worker")


@dataclass(eq=False, slots=True)
class Out:
    """One delivery that a cycle has."""

    lease: Lease
    holds_until_s: float
    """Until then the lease holds for certain, by the worker's clock."""
    settle: Settle | None = None
    """What became of it, once that is known."""
    fenced: bool = False
    pause_s: float = 0.0
    """For how long its receiver wants no requests."""


@dataclass(eq=False, slots=True)
class Outs:
    """The deliveries that one cycle of `tenant` has. `counts` are the cycle's."""

    means: Means
    tenant: str
    counts: Counts
    _outs: set[Out] = field(default_factory=set[Out])
    _unsent: list[tuple[Out, Mail]] = field(default_factory=list[tuple[Out, Mail]])
    """What is to be sent and is not begun, the next one last."""
    _sending: dict[Out, asyncio.Task[None]] = field(default_factory=dict[Out, asyncio.Task[None]])
    """What is being sent, and by whom."""
    _latest: asyncio.Task[None] | None = None
    """What was begun last to send; kept so that it is there until it runs."""
    _all_sent: asyncio.Event = field(default_factory=asyncio.Event)
    _renew_at_s: float = 0.0
    _recovered: set[int] = field(default_factory=set[int])
    """Destinations that changed their state with a settlement of this cycle."""

    def __len__(self) -> int:
        return len(self._outs)

    def __iter__(self) -> Iterator[Out]:
        return iter(self._outs)

    def take(self, leases: Iterable[Lease], asked_s: float) -> None:
        """These were claimed; `asked_s` is when that was asked for."""
        lease_s = self.means.pace.lease_s
        self._outs = {Out(lease, asked_s + lease_s) for lease in leases}
        self._renew_at_s = asked_s + lease_s / RENEWALS_A_LEASE
        self.counts.claimed += len(self._outs)

    def send(self, mails: Iterable[tuple[Out, Mail]]) -> None:
        """Begin to send these, each in its slot, which comes back when its sending ends."""
        self._unsent = list(mails)
        self._go_on()

    def release(self, out: Out) -> None:
        """It was not sent, and is to be given back."""
        lease = out.lease
        out.settle = Settle(lease.stream, lease.sequence, lease.attempt, lease.token, Verdict.RELEASE)

    def record(self, out: Out, attempted: Attempted, began_s: float) -> None:
        """Let an attempt slow its destination down, or speed it up."""
        if pause := self.means.slots.record(self.tenant, out.lease.stream, attempted, began_s):
            out.pause_s = pause.seconds
            if pause.is_first:
                self.means.reports.add(Event.PAUSED, out.lease.place, attempted.code)

    def judge(self, out: Out, attempted: Attempted) -> None:
        """Its attempt went so."""
        lease = out.lease
        decision = decide(
            attempted,
            attempt=lease.attempt,
            attempt_limit=lease.attempt_limit,
            schedule_attempt=lease.schedule_attempt,
            failing_long=lease.failing_long,
            backoff=self.means.pace.backoff,
            random=self.means.random(),
        )
        out.settle = Settle(
            lease.stream,
            lease.sequence,
            lease.attempt,
            lease.token,
            decision.verdict,
            decision.code,
            decision.delay_s,
            decision.code is Code.GONE,
            out.pause_s,
        )

    async def end(self, sent: Callable[[], None]) -> None:
        """Settle all of it as it becomes known; `sent` hears when all has been sent."""
        await self._settle()
        while self._outs:
            await self._wait()
            if not (self._sending or self._unsent):
                sent()
            await self._settle()
            await self._renew()
        await self._follow_changes()

    async def hand_back(self) -> None:
        """Cut off what is being sent and settle everything, in one go and within a bounded time."""
        for out, _ in self._unsent:
            self.means.slots.give_back(self.tenant, {out.lease.stream: 1})
        self._unsent.clear()
        sending = set(self._sending.values())
        for each in sending:
            each.cancel()
        if sending:
            await asyncio.wait(sending, timeout=CUT_S)
        for out in self._outs:
            if out.settle is None and out not in self._sending:
                self.release(out)
        with suppress(TimeoutError):
            async with asyncio.timeout(HAND_BACK_S):
                await self._settle()
        self.counts.left += len(self._outs)
        self._outs.clear()

    def _go_on(self) -> None:
        if self._unsent:
            self._latest = asyncio.create_task(self._send_one_after_another())

    async def _send_one_after_another(self) -> None:
        asyncio.get_running_loop().call_soon(self._go_on)  # which it does once this task waits
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - it runs
        while self._unsent:
            out, mail = self._unsent.pop()
            self._sending[out] = task
            stream, slots = out.lease.stream, self.means.slots
            began_s: float | None = None
            attempted: Attempted | None = None
            try:
                if wait_s := slots.begin(self.tenant, stream):
                    await asyncio.sleep(wait_s)
                if not slots.is_paused(self.tenant, stream):
                    began_s = self.means.clock()
                    attempted = await self._attempt(mail)
                    self.record(out, attempted, began_s)
            finally:
                if attempted is None and began_s is not None and not self.means.stopping.is_set():
                    attempted = Attempted(Code.SENDER_FAILED)  # The push took longer than `cycle_timeout_s`.
                self._sent(out, attempted)

    async def _attempt(self, mail: Mail) -> Attempted:
        try:
            attempted = await self.means.sender.send(mail)
            if attempted is None:  # pyright: ignore[reportUnnecessaryComparison] - easily forgotten in one's own sender
                raise TypeError("a sender returns how it went")
            return self.means.outage.judge(attempted, mail.url)
        except Exception as fault:  # noqa: BLE001 - it must not cost the other deliveries anything
            _log.error("sender_failed", error=type(fault).__name__, at=where(fault))
            return Attempted(Code.SENDER_FAILED)

    def _sent(self, out: Out, attempted: Attempted | None) -> None:
        """A push has ended. None if it was not begun, or cut off because the worker stops: then it does not count."""
        del self._sending[out]
        self.means.slots.give_back(self.tenant, {out.lease.stream: 1})
        if out.fenced:
            self._outs.discard(out)
        elif attempted is None:
            self.release(out)
        else:
            self.judge(out, attempted)
        if not (self._sending or self._unsent):
            self._all_sent.set()

    async def _wait(self) -> None:
        """Until all is sent, or it is time to settle what is known; a settlement that failed has a pause too."""
        if self._sending or self._unsent:
            with suppress(TimeoutError):
                async with asyncio.timeout(SETTLE_EVERY_S):
                    await self._all_sent.wait()
        else:
            await asyncio.sleep(SETTLE_EVERY_S)

    async def _settle(self) -> None:
        """Settle what is known. While the database is away it stays known, until its lease has ended."""
        known = [(out, out.settle) for out in self._outs if out.settle is not None]
        if not known:
            return
        settles = [settle for _, settle in known]
        try:
            settled = await self._write(settles)
        except Unavailable:
            now_s = self.means.clock()
            ended = {out for out, _ in known if now_s >= out.holds_until_s}
            self.counts.left += len(ended)
            self._outs -= ended
            return
        self._outs.difference_update(out for out, _ in known)
        self._count(settles, settled.fenced)
        self._report([(out.lease, settle) for out, settle in known], settled)

    def _report(self, settles: Iterable[tuple[Lease, Settle]], settled: Settled) -> None:
        """Report dead letters, and the destinations that are in another state since this settlement."""
        last: dict[int, tuple[Lease, Settle]] = {}
        for lease, settle in settles:
            if settle.code is not None or lease.stream not in last:
                last[lease.stream] = lease, settle
            if settle.verdict is Verdict.DEAD and (lease.stream, lease.sequence) not in settled.fenced:
                self.means.reports.add(Event.DEAD, lease.place, settle.code)
        for change in settled.changes:
            lease, settle = last[change.stream]
            match change.state:
                case "recovered":
                    self.means.reports.add(Event.RECOVERED, lease.place)
                    if (change.lasted_s or 0.0) >= OUTAGE_S:
                        self._recovered.add(change.stream)
                case "disabled":
                    self.means.reports.add(Event.DISABLED, lease.place, settle.code)
                case "failing":
                    self.means.reports.add(Event.FAILING, lease.place, settle.code)

    async def _write(self, settles: Sequence[Settle]) -> Settled:
        async def write(connection: Connection) -> Settled:
            return await settle_for_certain(connection, self.tenant, settles)

        return await self.means.database.exchange(write, tenant=self.tenant)

    def _count(self, settles: list[Settle], fenced: set[Identity]) -> None:
        verdicts = Counter(each.verdict for each in settles if (each.stream, each.sequence) not in fenced)
        self.counts.delivered += verdicts[Verdict.DELIVERED]
        self.counts.retried += verdicts[Verdict.RETRY]
        self.counts.dead += verdicts[Verdict.DEAD]
        self.counts.released += verdicts[Verdict.RELEASE]
        self.counts.fenced += len(fenced)

    async def _renew(self) -> None:
        """At a third of a lease, renew those of what is still being sent; a sending that lost its lease is cut off."""
        sending = {(out.lease.stream, out.lease.sequence): out for out in self._sending}
        now_s, lease_s = self.means.clock(), self.means.pace.lease_s
        if not sending or now_s < self._renew_at_s:
            return

        async def lengthen(connection: Connection) -> set[Identity]:
            return await renew(connection, self.tenant, [out.lease for out in sending.values()], lease_s=lease_s)

        try:
            fenced = await self.means.database.transact(lengthen, tenant=self.tenant)
        except Unavailable:
            return  # to be tried again after the next pause
        self._renew_at_s = now_s + lease_s / RENEWALS_A_LEASE
        self.counts.renewed += len(sending) - len(fenced)
        self.counts.fenced += len(fenced)
        for place, out in sending.items():
            if place not in fenced:
                out.holds_until_s = now_s + lease_s
                continue
            out.fenced = True
            if out in self._sending:
                self._sending[out].cancel()
            else:
                self._outs.discard(out)

    async def _follow_changes(self) -> None:
        """Hold the deliveries of disabled destinations, and send those of recovered ones sooner."""
        for stream in self._recovered:
            await self._bring_forward(stream)

    async def _bring_forward(self, stream: int) -> None:
        """Spread the waiting retries of a destination over the next minutes, MAX_MOVED to each SPREAD_S."""
        for step in range(MAX_STEPS):
            found = await self.means.database.transact(
                lambda connection, from_s=step * SPREAD_S: bring_forward(
                    connection, self.tenant, stream, from_s=from_s, to_s=from_s + SPREAD_S
                ),
                tenant=self.tenant,
            )
            if found < MAX_MOVED:
                break
