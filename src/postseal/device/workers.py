"""The objects that work for one identity of a device, and the upkeep that accompanies each sync."""

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from postseal import tracing
from postseal.device.identity import Renewer, StoredSession, read_identity
from postseal.device.keys import KeyStore
from postseal.device.logs import log
from postseal.device.network.http import SLOW_UPKEEP_S, HttpClient
from postseal.device.receiving.receive import Receiver
from postseal.device.receiving.results import Results
from postseal.device.receiving.trust import TrustedKeys
from postseal.device.report import Reporter
from postseal.device.sending.outbox import Outbox
from postseal.device.sending.sender import SyncReport
from postseal.device.sending.sync import Syncer
from postseal.device.status import Latency, StatusLog
from postseal.device.storage.conditions import TRANSPORT
from postseal.device.storage.home import Home
from postseal.device.storage.locks import IdentityChanged
from postseal.device.storage.store import Store
from postseal.device.system import is_running, start_timer
from postseal.errors import DeviceError, NotEnrolled, Unreachable
from postseal.wire.report import ReportReceipt

MAX_BUILT_INS: Final = 15  # Commands per upkeep. Each takes a report, and the service limits their rate.
UPKEEP_WAIT_S: Final = 45.0  # Longer than a request's usual timeout, so that its failure is reported.


class _NestedStop(threading.Event):
    """Also counts as set once `outer` is set. Only its own `set` ends a `wait` early."""

    def __init__(self, outer: threading.Event) -> None:
        super().__init__()
        self._outer = outer

    def is_set(self) -> bool:
        return super().is_set() or self._outer.is_set()


class Workers:
    """The connections of one identity, and all objects that use them. A change of identity replaces the whole set."""

    def __init__(
        self, home: Home, store: Store, keys: KeyStore, outbox: Outbox, results: Results, nats: str | None
    ) -> None:
        identity = None
        with suppress(DeviceError):  # The first request reports it.
            identity = read_identity(store)
        self.session = session = StoredSession(home, store, keys, identity)
        latency = Latency(home.conditions)
        session.on_latency, session.on_long_body = latency.on_response, latency.on_long_body
        connect, self._uses_nats = partial(HttpClient, session), bool(nats)
        if nats:
            from postseal.device.network.nats import choose_transport  # noqa: PLC0415 - asyncio slows the start

            connect = choose_transport(session, nats, home.conditions, lambda: store.is_stopping)
        # Sending, receiving and upkeep have their own connections, so that none of them delays another.
        self.syncer = Syncer(home, store, keys, outbox, connect)
        self.down, http = HttpClient(session), HttpClient(session)
        self.receiver = Receiver(home, store, outbox, self.down, Renewer(home, store, keys, self.down), results)
        self.down.on_activity, self.down.on_delay = home.show_receiving, self.receiver.delay.on_repeated
        self.upkeep, self.renewer = _Upkeep(http), Renewer(home, store, keys, http)
        # A slow report after `receive` must not make a sync skip its upkeep, or stop waiting for it.
        self._reporting, self._closed = _Upkeep(http), threading.Event()
        self._reporter = Reporter(home, store, outbox, http, self.renewer)
        self._status_log = StatusLog(home, store, outbox)
        self._conditions, self._trusted = home.conditions, TrustedKeys(store, http, home.conditions)
        # The upkeep fetches built-in commands itself, because many applications never receive.
        self._built_ins = Receiver(home, store, outbox, http, self.renewer, results)

    def close(self) -> None:
        """Close the connections."""
        self._closed.set()  # An aborted report must not look like a network fault.
        for resource in (self.syncer, self.receiver, self.down, self.upkeep.http):
            resource.close()

    def sync(self, retry_for_s: float, stop: threading.Event, needed: set[str] | None, *, waits: bool) -> SyncReport:
        """Send the events, and start the upkeep. With `waits`, also wait for the upkeep.

        Every step runs even if another fails. Each step limits its own rate, which also bounds the cost of an outage.
        """
        syncer, upkeep = self.syncer, self.upkeep
        upkeep.has_found_work = False
        failure = None if self._uses_nats else self._conditions.get(TRANSPORT)
        if failure and not (failure.pid and is_running(failure.pid)):  # A shell may lack the application's NATS URL.
            self._conditions.clear(TRANSPORT)
        steps = [
            partial(self.renewer.renew_if_due, stop),
            partial(syncer.retry_known_kinds, upkeep.http, stop),
            partial(self._report, stop),
            partial(self._check_streams, stop),
            self._status_log.write_if_due,
        ]
        start_upkeep = partial(upkeep.start, steps, stop)
        stop_sending = _NestedStop(stop) if waits else stop  # The upkeep outlasts a sync that ends early.
        try:
            with tracing.span("sync", "CLIENT"):
                result = syncer.sync(
                    retry_for_s=retry_for_s, stop=stop_sending, upkeep=start_upkeep, needed=needed, follows=waits
                )
                tracing.describe(acknowledged=result.acknowledged, rejected=result.rejected, pending=result.pending)
        except NotEnrolled:
            raise
        except DeviceError:
            start_upkeep(waits=waits)
            raise
        start_upkeep(waits=waits)
        return result

    def report_after_receive(self) -> None:
        """Send a report if one is due. The process may exit next, so this waits, but only once for a slow report."""
        steps = [partial(self._send_report, self._closed), self._status_log.write_if_due]
        self._reporting.start(steps, self._closed, waits=True)

    def _send_report(self, stop: threading.Event) -> ReportReceipt | None:
        """Send a report if one is due, and follow the rotations and revocations that its response announces."""
        if receipt := self._reporter.send_if_due(stop):
            with suppress(DeviceError), self._conditions.watch("refreshing keys", stop):
                self._trusted.follow(receipt.keyset_version)
        return receipt

    def _check_streams(self, stop: threading.Event) -> bool:
        failed_s = max(each.failed_s for each in (self.syncer, self.down, self.upkeep.http))
        return self.syncer.check_streams(self.upkeep.http, failed_s, stop)

    def _report(self, stop: threading.Event) -> bool:
        """Send a report if one is due. Return whether its response led to a built-in command.

        The response describes only the first command of each project, so each further command needs another report.
        """
        for count in range(MAX_BUILT_INS):
            receipt = self._send_report(stop)
            if not (receipt and receipt.should_claim and self._built_ins.receive_built_in(receipt.skip, stop)):
                return count > 0
            self.upkeep.has_found_work = True  # A sync may stop waiting before this step returns.
            self._reporter.make_due()
        return True


class _Upkeep:
    """Runs optional requests in a thread and on a connection of their own. A step returns whether a sync is needed."""

    def __init__(self, http: HttpClient) -> None:
        self.http, self.has_found_work = http, False
        self.thread: threading.Thread | None = None
        self.stop: threading.Event | None = None
        """The stop event of the caller that started the steps. An abort by another caller would look like a fault."""
        self._wait_s = UPKEEP_WAIT_S

    def start(self, steps: Sequence[Callable[[], object]], stop: threading.Event, *, waits: bool = False) -> None:
        """Run the steps unless earlier steps still run. Set `waits` if the process may exit after the call."""
        if waits:
            self.wait()
        if not self.is_running:
            with suppress(Unreachable):  # No thread can start. The sync needs one too, and reports the error.
                self.thread, self.stop = start_timer(0, self._run, steps, stop), stop
        if waits:
            self.wait()

    @property
    def is_running(self) -> bool:
        """Whether steps are running."""
        return bool(self.thread and self.thread.is_alive())

    def wait(self) -> None:
        """Wait for the running steps, unless an earlier wait was slow and its steps had found no work."""
        started_s = time.monotonic()
        if self.thread:
            self.thread.join(self._wait_s)
        if time.monotonic() - started_s > SLOW_UPKEEP_S and (self.is_running or not self.has_found_work):
            self._wait_s = 0.0  # A process that calls again is long-lived, so the upkeep can finish without a wait.

    def _run(self, steps: Sequence[Callable[[], object]], stop: threading.Event) -> None:
        for step in steps:
            try:
                if not stop.is_set() and step():
                    self.has_found_work = True
            except IdentityChanged:
                return
            except Exception as error:  # noqa: BLE001 - the other steps must run
                log_internal(error)


def log_internal(error: BaseException) -> None:
    """Log an error of a thread that must keep running."""
    if not isinstance(error, DeviceError):  # A DeviceError was already logged as a condition.
        log.error("internal error in postseal", exc_info=error)
