"""Settlements, which tell the service the verdict on each command.

A settlement counts even after its lease has run out, until a claim takes the command again. Claims therefore leave out
a project whose unconfirmed settlement is that late, until `Claims.is_hopeless` gives the settlement up.
Each project has its own requests, because a firewall may drop those of a single project.
A file passes the unconfirmed settlements and the tokens of lost claims to the next receiver. If that file is lost, each
command loses one attempt.
"""

import hashlib
import math
import os
import threading
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final, cast

import msgspec

from postseal.device.identity import Identity
from postseal.device.network.http import HttpClient
from postseal.device.network.responses import Response, advise_on_request
from postseal.device.receiving.claims import Claims
from postseal.device.storage.home import Home
from postseal.device.system import start_timer, uptime_s
from postseal.errors import RETRIES, DeviceError, RequestLost, Unreachable
from postseal.private_files import open_private

SETTLE_PATH: Final = "/v1/deliveries/settle"
MAX_SETTLEMENTS: Final = 100
CLAIM_DELAY_S: Final = 15.0  # A claim that a gateway throttles may reach the service this late.
SLOW_SETTLEMENT_S: Final = 3.0  # Other projects wait for a settlement this long, plus twice the latency.
HANGING_S: Final = 2.0  # After this long, a request may be what has used up the time limit of a run.
GIVEN_UP_ADVICE: Final = (
    "The service repeats or settles the command after its lease, up to an hour later."
    " An operator can end that wait with `postseal delivery send-now`."
)

Settlement = tuple[float, dict[str, object]]  # The end of the lease, and the item to send.
_Saved = tuple[float, list[Settlement], list[str]]  # When a claim last worked, the settlements, and the lost tokens.


class _Settled(msgspec.Struct, frozen=True):
    project: str
    sequence: int
    fenced: bool


class _SettledList(msgspec.Struct, frozen=True):
    items: list[_Settled]


def confirm_settlements(response: Response, items: Iterable[Mapping[str, object]]) -> None:
    """Raise Unreachable unless the response has a result for each of these settlements."""
    sent = [(item["project"], item["sequence"]) for item in items]
    response.read(_SettledList, lambda settled: [(each.project, each.sequence) for each in settled.items] == sent)


class Settlements:
    """The unconfirmed settlements of one receiver. Only one thread at a time may add or send those of a project."""

    def __init__(self, claims: Claims, http: HttpClient, home: Home) -> None:
        self._claims, self._http, self._home = claims, http, home
        self._owner = b""  # Identifies the device that owns the settlements. It outlasts a new credential or key.
        self.unconfirmed: dict[str, list[Settlement]] = {}  # By project. The project that failed last comes last.
        self.connections: dict[str, HttpClient] = {}  # The requests of `send_on_own_connection`, by project.
        self.slow: dict[str, threading.Thread] = {}  # The threads that `send_in_thread` has left running, by project.
        self.spare, self._spare_lock = HttpClient(http.session), threading.Lock()  # Saves a handshake per command.
        self._hanging_from_s = math.inf

    @property
    def may_hang(self) -> bool:
        """Whether settlements have been unconfirmed for a while, or since an earlier run. They could block the next."""
        return uptime_s() >= self._hanging_from_s

    def add(self, settlements: Iterable[Settlement]) -> None:
        """Keep these settlements until the service confirms them. The first verdict on a lease counts."""
        for ends_s, item in settlements:
            own = self.unconfirmed.get(project := str(item["project"]), [])
            if all(known | {"verdict": item["verdict"]} != item for _, known in own):
                self.unconfirmed[project] = [*own, (ends_s, item)][-MAX_SETTLEMENTS:]

    def save(self, *further: Settlement, with_tokens: bool = True) -> None:
        """Try to leave the unconfirmed settlements to the next receiver. The caller holds the `receiving` lock.

        A signal handler calls this, so it must take no lock.
        """
        settlements = [each for own in (*self.unconfirmed.copy().values(), further) for each in own]
        if (tokens := self._claims.list_lost_tokens() if with_tokens else []) or settlements:
            body = msgspec.msgpack.encode((self._claims.succeeded_s, settlements, tokens))
            with suppress(OSError):
                if not self._home.is_absent():
                    with os.fdopen(open_private(self._home.settlements, os.O_TRUNC), "wb") as opened:
                        opened.write(self._hash(body) + body)

    def resume(self, identity: Identity) -> None:
        """Take over the saved settlements and lost claims. Call this after taking the `receiving` lock."""
        self._http.session.endpoint()  # Raises IdentityChanged if the settlements in memory are another device's.
        self._owner = f"{identity.tenant} {identity.tenant_created_at_us} {identity.device} ".encode()
        self.connections.clear()  # A forked child inherits these, but not the threads.
        self._claims.inherit([])  # Another receiver may have taken the tokens, and started their commands.
        with suppress(OSError):
            content = self._home.settlements.read_bytes()
            digest = self._hash(body := content[hashlib.sha256().digest_size :])
            self._home.settlements.unlink()  # A time limit could otherwise end every run at a settlement that hangs.
            if content.startswith(digest):
                succeeded_s, saved, tokens = msgspec.msgpack.decode(body, type=_Saved)
                self._claims.inherit(tokens)
                self._hanging_from_s, now_s = -math.inf if saved else self._hanging_from_s, uptime_s()
                # The times can lie far ahead after a restart of the machine.
                self._claims.succeeded_s = max(self._claims.succeeded_s, min(succeeded_s, now_s))
                self.add((min(ends_s, now_s + self._claims.lease_s), item) for ends_s, item in saved)

    def _hash(self, body: bytes) -> bytes:
        """Hash the body with its owner, so that neither a damaged file nor another device's file matches."""
        return hashlib.sha256(self._owner + body).digest()

    def find_late_projects(self) -> set[str]:
        """Return the projects in which a claim would count an unconfirmed settlement's lease as a failure."""
        limit_s = uptime_s() + CLAIM_DELAY_S
        return {project for project, own in self.unconfirmed.copy().items() if any(each[0] < limit_s for each in own)}

    def send(self, project: str, http: HttpClient) -> None:
        """Send the project's settlements, and report or clear their condition. Raises Unreachable."""
        # The highest attempt determines when the service repeats the commands.
        attempt = max(cast("int", item["attempt"]) for _, item in self.unconfirmed[project])
        with self._home.conditions.watch(f"settling in {project}", self._claims.stop, attempt=attempt):
            self._send_in_parts(project, http)

    def _send_in_parts(self, project: str, http: HttpClient) -> None:
        """Repeat a lost request in smaller parts."""
        left = self.unconfirmed[project]
        count, self._hanging_from_s = len(left), min(self._hanging_from_s, uptime_s() + HANGING_S)
        try:
            while left:
                items = [item for _, item in left[:count]]
                try:
                    confirm_settlements(self._claims.post(SETTLE_PATH, {"items": items}, http=http), items)
                    left = left[count:]
                except RequestLost:
                    if count == 1:
                        raise
                    count = max(1, count // 4)
                    self._claims.size = min(self._claims.size, count)
        except Unreachable as error:
            hopeless = [each for each in left if self._claims.is_hopeless(error, each[0])]
            # The first settlement moves to the end, because a firewall may refuse only that one.
            left = [each for each in (*left[1:], left[0]) if each not in hopeless]
            if not isinstance(error, RequestLost):
                raise
            advice = advise_on_request(error, f"POST {SETTLE_PATH}")
            if hopeless:
                advice = f"{GIVEN_UP_ADVICE} {advice.replace(RETRIES, 'If this persists,')}"
            else:
                advice = f"The project's later commands may have to wait. {advice}"
            raise RequestLost(f"a command cannot be settled: {error.problem}", advice=advice, code=error.code) from None
        finally:
            del self.unconfirmed[project]
            if left:
                self.unconfirmed[project] = left
            elif not self.unconfirmed:
                self._hanging_from_s = math.inf

    def send_on_own_connection(self, project: str, *, is_retry: bool) -> None:
        """Send on a connection that no other request waits for."""
        has_spare = self._spare_lock.acquire(blocking=False)
        http = self.connections[project] = self.spare if has_spare else HttpClient(self.spare.session)
        http.on_delay = self._http.on_delay
        http.may_skip_pause |= not is_retry  # The process may end before a retry.
        try:
            self.send(project, http)
        finally:
            self.connections.pop(project, None)
            if has_spare:
                self._spare_lock.release()
            else:
                http.close()

    def send_in_thread(self, project: str, errors: dict[str, Exception], *, is_retry: bool) -> None:
        """Send on another connection, and add a failure to `errors`. If that is slow, leave the thread in `slow`."""

        def run() -> None:
            try:
                self.send_on_own_connection(project, is_retry=is_retry)
            except Exception as error:  # noqa: BLE001 - the call raises it at its end
                errors[project] = error

        thread = self.slow[project] = start_timer(0, run)
        self.wait_for(thread, SLOW_SETTLEMENT_S)
        if not thread.is_alive():
            del self.slow[project]

    def wait_for(self, thread: threading.Thread, wait_s: float) -> None:
        """Wait briefly, and then for as long as a gateway keeps refusing. Claims would use up its rate limit."""
        latency_s = 2 * self._http.latency_s
        thread.join(wait_s + latency_s)
        while thread.is_alive():
            if (left_s := self.spare.failed_s + SLOW_SETTLEMENT_S + latency_s - time.monotonic()) <= 0:
                return
            thread.join(left_s)

    def close(self) -> None:
        """Close the connections."""
        for http in (self.spare, *self.connections.copy().values()):
            http.close()

    def repeat_without_lock(self) -> None:
        """Send the settlements of running leases, and keep them. Only the `receiving` lock's holder may change them."""
        items = [item for own in self.unconfirmed.copy().values() for ends_s, item in own if ends_s > uptime_s()]
        if items:
            with suppress(DeviceError):
                self._claims.post(SETTLE_PATH, {"items": items[:MAX_SETTLEMENTS]})
