"""Sending commands to devices and waiting for their results."""

import asyncio
import json
import math
import threading
import time
from collections.abc import Callable, Coroutine, Generator, Iterable, Mapping
from contextlib import contextmanager, nullcontext, suppress
from functools import partial, wraps
from typing import Any, Concatenate, Final, Self, SupportsFloat, TypedDict, Unpack
from uuid import UUID, uuid4
from weakref import WeakValueDictionary

from msgspec import Raw, Struct, to_builtins
from msgspec.json import encode

from postseal.consumer.pacing import Pacer, ranked
from postseal.consumer.transport import Transport, cancellation, log
from postseal.device.interrupts import Latch
from postseal.device.network.connection import TlsCache
from postseal.device.network.failover import LastResponse
from postseal.errors import (
    DEVICES_SKIPPED,
    PATTERNS,
    PostsealError,
    Reason,
    Refused,
    Unavailable,
    require_seconds,
    require_type,
)
from postseal.sensitive import hides_locals
from postseal.threads import run_in_thread
from postseal.wire.envelope import MAX_ENQUEUE_BYTES
from postseal.wire.payload import IDEMPOTENCY_KEY

MAX_WAIT_S: Final = 25
PAGE_ITEMS: Final = 100
MIN_POLL_S: Final = 1.0  # A busy service ends long polls immediately.
MAX_POLL_S: Final = 4.0
MAX_POLLS_PER_S: Final = 150  # For a client's repeated polls of commands. A credential may make 400 calls per second.

Data = Mapping[str, Any] | None
# The transport of each running long poll, by the event that cancels its asyncio call. A cancellation closes it.
_long_polls: Final = dict[threading.Event, Transport]()


class CommandOptions(TypedDict, total=False):
    """The options of all methods that send."""

    expires_in: float | None
    """Seconds after which the command is no longer delivered. By default it waits for the device indefinitely."""
    replace_key: str | None
    """The command replaces the device's pending commands that have this key."""
    idempotency_key: str | None
    """Repeating a key returns the earlier command. The default is random, and covers the client's own retries."""


class CommandStatus(Struct, frozen=True, rename="camel"):
    """The state of a command, and the device's result. `done` is false while either is still pending.

    `may_have_run` is true once the device has claimed the command, even if the command then expires or is cancelled.
    """

    command: str
    device: str
    state: str
    done: bool
    value: dict[str, Any] | None
    code: str | None
    text: str | None
    may_have_run: bool = False


class Broadcast(Struct, frozen=True, rename="camel"):
    """A command that was accepted for a number of devices. `unknown` names up to 20 devices that were skipped."""

    broadcast: str
    idempotency_key: str
    devices: int
    unknown: tuple[str, ...] = ()


class _Sent(Struct):
    command: str


class _Page(Struct):
    items: list[CommandStatus]
    next: str | None


class _RefusedDevice(Struct):
    device: str
    code: str


class _Progress(Struct):
    states: dict[str, int]
    refused: list[_RefusedDevice]


class CommandError(PostsealError):
    """A command has not returned a value. The attributes come from its CommandStatus."""

    def __init__(self, status: CommandStatus) -> None:
        super().__init__(status)
        self.command, self.state, self.code, self.text = status.command, status.state, status.code, status.text
        self.may_have_run = status.may_have_run

    def __str__(self) -> str:
        code = None if self.code == self.state else self.code
        return ": ".join(filter(None, (f"command {self.command} is {self.state}", code, self.text)))


class CommandRejected(CommandError):
    """The device's handler refused the command with `code` and `text`."""


class CommandFailed(CommandError):
    """The command ended without a result. If `may_have_run` is true, a result can still arrive.

    The command expired, was replaced, cancelled or dead-lettered, its device is retired, or its result is overdue
    or has expired.
    """

    def __str__(self) -> str:
        if self.state == "delivered" or self.code == "result_expired":
            return f"{super().__str__()}. The device has handled it, but its result is not available."
        warning = ". The device has claimed it, so its handler may be running or may have run."
        return super().__str__() + (warning if self.may_have_run else "")


class CommandTimeout(CommandError, TimeoutError):
    """The result has not arrived yet. Pass `command` to `result` or `cancel`.

    The device may still run the command, unless `state` is `delivered`: then it has already handled it.
    """

    def __str__(self) -> str:
        if self.state == "delivered":
            return f"{super().__str__()}: the device has handled it, but its result has not arrived. Wait again."
        if self.state == "delivering":
            return f"{super().__str__()}: the device has claimed it, so it cannot be cancelled now. Wait again."
        if self.code == "device_left":
            return f"{super().__str__()}: ask an operator to invite the device to the project, or cancel the command."
        if self.code == "destination_disabled":
            return f"{super().__str__()}: ask an operator to enable the device's destination, or cancel the command."
        return f"{super().__str__()}: the device has not answered, and may still run it. Wait again, or cancel it."


class _PollSlots:
    """Limits the average rate of a client's repeated polls. It needs no lock, because a shared slot is harmless."""

    def __init__(self) -> None:
        self.waits = set["_Wait"]()
        self._latest_s = -math.inf

    def reserve(self) -> float:
        """Return the time of the next free slot. Each running wait delays it by at most one slot."""
        now_s, slot_s = time.monotonic(), 1 / MAX_POLLS_PER_S
        self._latest_s = min(max(self._latest_s + slot_s, now_s), now_s + len(self.waits) * slot_s)
        return self._latest_s


class _Wait:
    """The timing of the long polls for one command's status."""

    def __init__(self, command: str, wait_s: float, slots: _PollSlots) -> None:
        require_seconds(wait_s=wait_s)
        self.path = _path_of(command)
        self._began_s = time.monotonic()
        self._deadline_s, self._interval_s = self._began_s + wait_s, MIN_POLL_S
        self._slots = slots

    def __enter__(self) -> Self:
        self._slots.waits.add(self)
        return self

    def __exit__(self, *error: object) -> None:
        self._slots.waits.discard(self)

    def begin_poll(self) -> int:
        """Return how many seconds the poll may take."""
        self._began_s = time.monotonic()
        return math.ceil(min(max(self._deadline_s - self._began_s, 0), MAX_WAIT_S))

    def ends_with(self, status: CommandStatus) -> bool:
        return status.done or time.monotonic() >= self._deadline_s

    def next_pause_s(self) -> float:
        next_s = min(max(self._began_s + self._interval_s, self._slots.reserve()), self._deadline_s)
        self._interval_s = min(2 * self._interval_s, MAX_POLL_S)
        return next_s - time.monotonic()


class Commands:
    """Sends commands with a sender's credential. Threads and forked children may share it.

    The requests of a burst start gradually: cancellations first, then those of the oldest call. At least 320
    start per second, unless an event loop is busy. A call can therefore exceed its `wait_s` during a large burst.
    All methods raise Refused if a retry cannot help or the device's queue is full (`destination_full`).
    They raise Unavailable after retrying for `retry_for_s` seconds.
    That time begins at the first failure, so a request that hangs is retried. Each attempt can hang for 30 seconds.
    After three timeouts in a row, an attempt can also use the rest of `retry_for_s`.
    A malformed argument raises ValueError, and so does NaN or infinity in `data`.

    Example:
        with Commands(url, credential, project="apollo") as commands:
            print(commands.call("agent-1", "job.cancel", {"job": 5}))

    """

    @hides_locals
    def __init__(
        self, url: str, credential: str, project: str, *, retry_for_s: float = 30.0, allow_http: bool = False
    ) -> None:
        require_type(str, "a string", project=project)
        self._connect = partial(
            Transport,
            url,
            credential,
            project,
            LastResponse(),
            retry_for_s=retry_for_s,
            allow_http=allow_http,
            tls=TlsCache(),
        )
        self._transports = [self._connect()]
        self._idle = list(self._transports)
        self._closed = Latch()
        self._pacer = Pacer()
        self._slots = _PollSlots()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections. Calls in other threads raise Unavailable."""
        self._closed.set()
        for transport in self._transports.copy():
            transport.close()

    def call(
        self, device: str, kind: str, data: Data = None, *, wait_s: float = 30.0, **options: Unpack[CommandOptions]
    ) -> dict[str, Any] | None:
        """Send a command and return the value of the device's handler. See `result` for errors and lost values.

        `wait_s` begins once the command is stored. Before that, `retry_for_s` limits the retries.
        """
        key = _prepare_call(wait_s, options)
        with ranked():
            command = self.send(device, kind, data, **options)
            with _adding_key(key), _advising_on_stored(command, key):
                return self.result(command, wait_s=wait_s)

    def send(self, device: str, kind: str, data: Data = None, **options: Unpack[CommandOptions]) -> str:
        """Store a command durably on the service, and return its id.

        In `data`, a UUID, time or Decimal becomes text, bytes become base64, and a set becomes a list.
        """
        return self._post("/commands", _Sent, {"device": device, "kind": kind}, data, **options).command

    def send_many(
        self, devices: Iterable[str], kind: str, data: Data = None, **options: Unpack[CommandOptions]
    ) -> Broadcast:
        """Send a command to each of these devices in one request. Logs a warning if a device is skipped."""
        require_type(Iterable, "a list of names", devices=devices)
        names = [devices] if isinstance(devices, str) else list(devices)
        return _warn_of_skipped(self._post("/broadcasts", Broadcast, {"devices": names, "kind": kind}, data, **options))

    def send_all(self, kind: str, data: Data = None, **options: Unpack[CommandOptions]) -> Broadcast:
        """Send a command to every device of the project. Logs a warning if a device is skipped."""
        return _warn_of_skipped(self._post("/broadcasts", Broadcast, {"devices": "all", "kind": kind}, data, **options))

    def result(self, command: str, *, wait_s: float = 30.0) -> dict[str, Any] | None:
        """Wait up to `wait_s` seconds, rounded up, and return the value of the device's handler.

        Retries during an outage can add `retry_for_s`. Raises CommandRejected, CommandFailed and CommandTimeout.
        If the handler succeeded but its value is missing, logs a warning and returns None. `status` then has a `code`.
        """
        return _value_of(self.status(command, wait_s=wait_s))

    def status(self, command: str, *, wait_s: float = 0.0) -> CommandStatus:
        """Return a command's status once it is done, or after `wait_s` seconds."""
        with ranked(), _Wait(command, wait_s, self._slots) as wait:
            while not wait.ends_with(status := self._poll(wait)):
                self._closed.wait(wait.next_pause_s())
        return status

    def _poll(self, wait: _Wait) -> CommandStatus:
        return self._request("GET", wait.path, CommandStatus, wait_s=wait.begin_poll())

    def results(self, broadcast: Broadcast, *, wait_s: float = 30.0) -> dict[str, CommandStatus]:
        """Return a broadcast's statuses by device, once all are done or after `wait_s` seconds.

        A command that was `refused`, `cancelled` or `expired` before signing has an empty `command`. At most 1,000 of
        these are listed. After a timeout, devices whose command is not signed yet are missing.
        """
        require_seconds(wait_s=wait_s)
        deadline_s = time.monotonic() + wait_s
        while True:
            with ranked():
                progress = self._request("GET", _path_of_broadcast(broadcast), _Progress)
                statuses = {status.device: status for status in self._list(broadcast)}
            for each in progress.refused:
                state, code = (each.code, None) if each.code in ("cancelled", "expired") else ("refused", each.code)
                statuses[each.device] = CommandStatus(
                    "", each.device, state, done=True, value=None, code=code, text=None
                )
            is_done = not progress.states["waiting"] and all(status.done for status in statuses.values())
            if is_done or time.monotonic() >= deadline_s:
                return statuses
            self._closed.wait(MIN_POLL_S)

    def _list(self, broadcast: Broadcast) -> Iterable[CommandStatus]:
        after = None
        while True:
            page = self._request(
                "GET", "/commands", _Page, query={"broadcast": broadcast.broadcast, "after": after}, limit=PAGE_ITEMS
            )
            yield from page.items
            if (after := page.next) is None:
                return

    def cancel(self, command: str) -> CommandStatus:
        """Cancel a pending command. Check `may_have_run` in the status, because a handler can outlast its lease.

        A cancelled, expired or replaced command keeps its state. The command that replaced it is not cancelled.
        Raises Refused (`conflict`) if the device holds the lease or has handled the command, or if the command is dead.
        """
        with ranked(is_urgent=True):
            return self._request("POST", f"{_path_of(command)}/cancel", CommandStatus)

    def cancel_all(self, broadcast: Broadcast) -> None:
        """Cancel a broadcast for all devices that have not handled it. A command in flight may still run."""
        with ranked(is_urgent=True):
            self._request("POST", f"{_path_of_broadcast(broadcast)}/cancel", Struct)

    def _post[T](
        self,
        path: str,
        schema: type[T],
        members: dict[str, Any],
        data: Data,
        *,
        expires_in: float | None = None,
        replace_key: str | None = None,
        idempotency_key: str | None = None,
    ) -> T:
        require_type(str | None, "a string", idempotency_key=idempotency_key)
        try:
            document = members | {"data": dict(data or {})}
        except TypeError, ValueError:
            raise ValueError(f"data must be a dict, not {type(data).__name__}.") from None
        if expires_in is not None:
            require_type(SupportsFloat, "a number of seconds", expires_in=expires_in)
            if not math.isfinite(expires_in):
                raise ValueError("expires_in must be finite. Leave it out for a command that never expires.")
            document["expiresInS"] = math.ceil(expires_in)
        if replace_key is not None:
            document["replaceKey"] = replace_key
        try:
            body = _encode(document)
        except TypeError as error:
            raise ValueError(f"The command's data must be JSON: {error}. Convert the value first.") from None
        except UnicodeEncodeError:
            raise ValueError("The command's data has text with a lone surrogate. Replace that character.") from None
        except RecursionError:
            raise ValueError("The command's data is nested too deep. Flatten it.") from None
        if b"null" in body:  # msgspec also writes null for NaN and infinity.
            try:
                json.dumps(to_builtins(document["data"], enc_hook=repr), allow_nan=False)
            except ValueError:
                raise ValueError("NaN and infinity are not JSON numbers. Leave the member out of the data.") from None
        if len(body) > MAX_ENQUEUE_BYTES:  # A gateway's 413 would be retried as an outage.
            raise Refused(Reason.BODY_TOO_LARGE, "The request exceeds 1 MiB. Send less data, or name fewer devices.")
        key = str(uuid4()) if idempotency_key is None else idempotency_key
        if not IDEMPOTENCY_KEY.fullmatch(key):
            raise ValueError(f"The idempotency key is malformed. Use {PATTERNS[IDEMPOTENCY_KEY.pattern]}.")
        advice = f"The command may be stored: repeat it only with idempotency_key={key!r}, or it may run twice."
        with _adding_key(key):
            return self._request(
                "POST", path, schema, document=Raw(body), headers={"Idempotency-Key": key}, if_unknown=advice
            )

    def _request[T](self, method: str, path: str, schema: type[T], **arguments: Any) -> T:
        """Use an idle connection, so that a long poll does not delay other threads."""
        # An asyncio call has waited for its turn before it started this thread.
        with nullcontext() if cancellation.get() else self._pacer.turn():
            # There is no lock, because a forked child could inherit it in the locked state.
            try:
                transport = self._idle.pop()
            except IndexError:
                self._transports.append(transport := self._connect())
            if self._closed.is_set():  # `close` may have missed a new connection.
                transport.close()
            if cancelled := cancellation.get() if arguments.get("wait_s") else None:
                _long_polls[cancelled] = transport
            try:
                return transport.call(method, path, schema, **arguments)
            finally:
                # Only one thread can pop the entry, so a cancellation never closes a connection that a write reuses.
                if cancelled and not _long_polls.pop(cancelled, None):
                    self._transports.remove(transport)
                else:
                    self._idle.append(transport)


def _prepare_call(wait_s: float, options: CommandOptions) -> str:
    """Check `wait_s` before the command is stored. Return the idempotency key, and add one if it is missing."""
    require_seconds(wait_s=wait_s)
    if (key := options.get("idempotency_key")) is None:
        key = options["idempotency_key"] = str(uuid4())
    return key


@contextmanager
def _adding_key(key: str) -> Generator[None]:
    try:
        yield
    except PostsealError as error:
        error.idempotency_key = key
        raise


@contextmanager
def _advising_on_stored(command: str, key: str) -> Generator[None]:
    """If the wait for a stored command fails, tell the caller how to continue without running the command twice."""
    advice = f"The command is stored, so do not send it again: call result({command!r}). The wait failed:"
    try:
        yield
    except Unavailable as error:
        raise Unavailable(f"{advice} {error}") from None
    except Refused as error:
        if error.reason == Reason.NOT_FOUND:
            lost = "The service has lost the command, probably in a failover or a restore."
            raise Refused(error.reason, f"{lost} Send it again with idempotency_key={key!r}.") from None
        raise Refused(error.reason, f"{advice} {error.detail or error.reason}") from None


def _value_of(status: CommandStatus) -> dict[str, Any] | None:
    if status.state == "succeeded":
        if status.code:  # An exception would invite the caller to repeat a command that has taken effect.
            log.warning("postseal: command %s succeeded, but its value is missing (%s).", status.command, status.code)
        return status.value
    if status.state == "rejected":
        raise CommandRejected(status)
    raise CommandFailed(status) if status.done else CommandTimeout(status)


def _path_of(command: str) -> str:
    require_type(str | UUID, "the id that `send` returns", command=command)
    if not command:
        raise ValueError("The command's id is empty. A refused command has no id: see its `code`.")
    try:
        return f"/commands/{UUID(str(command))}"
    except ValueError:
        raise ValueError("The command's id is not a UUID. Pass the id that `send` returns.") from None


def _warn_of_skipped(sent: Broadcast) -> Broadcast:
    if sent.unknown:
        log.warning("postseal: %s, such as %s", DEVICES_SKIPPED, ", ".join(sent.unknown))
    return sent


def _path_of_broadcast(broadcast: Broadcast) -> str:
    require_type(Broadcast, "the result of `send_many` or `send_all`", broadcast=broadcast)
    return f"/broadcasts/{broadcast.broadcast}"


def _encode(document: object) -> bytes:
    """Sort sets if possible, because a repeat in another process must have the same data. Raises TypeError."""
    with suppress(TypeError):  # msgspec sorts neither mixed sets nor keys other than strings.
        return encode(document, order="deterministic")
    return encode(document)


def _in_thread[**P, T](
    method: Callable[Concatenate[Commands, P], T], *, is_urgent: bool = False
) -> Callable[Concatenate[AsyncCommands, P], Coroutine[Any, Any, T]]:
    @wraps(method)
    async def run(self: AsyncCommands, /, *args: P.args, **kwargs: P.kwargs) -> T:
        cancelled = Latch()

        def work() -> T:
            cancellation.set(cancelled)
            return method(self.blocking, *args, **kwargs)

        pacer = self.blocking._pacer  # pyright: ignore[reportPrivateUsage]  # noqa: SLF001
        try:
            with ranked(is_urgent=is_urgent):
                async with pacer.async_turn():
                    return await run_in_thread(work)
        finally:
            cancelled.set()
            if transport := _long_polls.pop(cancelled, None):
                try:
                    threading.Thread(target=transport.close, name="postseal", daemon=True).start()  # Closing can block.
                except RuntimeError:  # No thread can start.
                    transport.close()

    return run


class AsyncCommands:
    """`Commands` for asyncio. Each open request uses a thread. `results` keeps its thread between polls.

    Cancelling a call aborts its long poll and drops a request that is still queued. Any other request finishes.
    The command itself is not cancelled.
    """

    @hides_locals
    def __init__(
        self, url: str, credential: str, project: str, *, retry_for_s: float = 30.0, allow_http: bool = False
    ) -> None:
        self.blocking = Commands(url, credential, project, retry_for_s=retry_for_s, allow_http=allow_http)
        self._slots = _PollSlots()
        # Each event loop needs its own. The running calls keep an entry alive.
        self._closed = WeakValueDictionary[asyncio.AbstractEventLoop, asyncio.Event]()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections. Running calls raise Unavailable."""
        self.blocking._closed.set()  # pyright: ignore[reportPrivateUsage]  # noqa: SLF001 - woken calls must not poll
        for loop, closed in self._closed.copy().items():
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(closed.set)
        await run_in_thread(self.blocking.close)

    async def call(
        self, device: str, kind: str, data: Data = None, *, wait_s: float = 30.0, **options: Unpack[CommandOptions]
    ) -> dict[str, Any] | None:
        """Send a command and return the value of the device's handler. See `Commands.call`."""
        key = _prepare_call(wait_s, options)
        with ranked():
            command = await self.send(device, kind, data, **options)
            with _adding_key(key), _advising_on_stored(command, key):
                return await self.result(command, wait_s=wait_s)

    async def result(self, command: str, *, wait_s: float = 30.0) -> dict[str, Any] | None:
        """Wait up to `wait_s` seconds, and return the value of the device's handler. See `Commands.result`."""
        return _value_of(await self.status(command, wait_s=wait_s))

    async def status(self, command: str, *, wait_s: float = 0.0) -> CommandStatus:
        """Return a command's status once it is done, or after `wait_s` seconds."""
        closed = self._closed.setdefault(asyncio.get_running_loop(), asyncio.Event())
        with ranked(), _Wait(command, wait_s, self._slots) as wait:
            while not wait.ends_with(status := await self._poll(wait)):
                with suppress(TimeoutError):
                    async with asyncio.timeout(wait.next_pause_s()):
                        await closed.wait()
        return status

    _poll = _in_thread(Commands._poll)  # pyright: ignore[reportPrivateUsage]  # noqa: SLF001
    send = _in_thread(Commands.send)
    send_many = _in_thread(Commands.send_many)
    send_all = _in_thread(Commands.send_all)
    results = _in_thread(Commands.results)
    cancel = _in_thread(Commands.cancel, is_urgent=True)
    cancel_all = _in_thread(Commands.cancel_all, is_urgent=True)
