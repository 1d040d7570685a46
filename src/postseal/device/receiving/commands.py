"""Commands as the application sees them: the handler's argument, and the result that its return value becomes."""

import hashlib
import os
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn

import msgspec

from postseal.device.logs import log
from postseal.device.sending.events import Event
from postseal.errors import DeviceError, Unreachable
from postseal.wire.envelope import canonical_json
from postseal.wire.payload import MAX_RESULT_TEXT, RESULT_CODE, RESULT_KEY_PREFIX, encode_value

NOT_PLAIN: Final = (
    "A handler must be a plain function. Wrap an async one: `lambda c: asyncio.run(handle(c))`. "
    "To use your own event loop, call `asyncio.run_coroutine_threadsafe(handle(c), loop).result()` instead."
)


@dataclass(frozen=True, slots=True)
class Command:
    """A verified command that no handler has completed yet. The sender knows it by `id`. `data` excludes `kind`."""

    id: str
    project: str
    sequence: int
    event_id: str
    event_identity: str
    idempotency_key: str
    issued_at_ms: int
    kind: str
    data: dict[str, Any] = field(repr=False)


def fingerprint(command: Command) -> bytes:
    """Return a hash that stays the same if a restored service signs the command again."""
    content = [command.project, command.idempotency_key, command.kind, command.data]
    return hashlib.sha256(canonical_json(content)).digest()


class Reject(Exception):
    """Raised by a handler to refuse a command permanently. The sender gets `code` and 500 characters of `text`.

    A code has 1 to 40 lower-case letters, digits and underscores. Any other first argument becomes part of the text,
    with the code `rejected`.
    """

    code, text = "rejected", ""  # For subclasses with their own constructor.

    def __init__(self, code: str = "rejected", text: str | None = None) -> None:
        # An error here would turn the refusal into a retry, which blocks the device's later commands.
        code, text = str(code), "" if text is None else str(text)
        if not RESULT_CODE.fullmatch(code):
            code, text = "rejected", f"{code}: {text}" if text else code
        self.code, self.text = code, text[:MAX_RESULT_TEXT].encode(errors="replace").decode()
        super().__init__(self.code, self.text)


class HandlerUnusable(DeviceError):
    """A handler cannot start. The status shows this error's text and advice, and the service retries the command."""

    code = "handler_failed"


class HandlerNotStarted(Unreachable):
    """A fault on postseal's side has kept a handler from starting. The command is released, and keeps its attempt."""

    code = "handler_not_started"


Handler = Callable[[Command], object]
Handlers = Handler | Mapping[str, Handler]
"""One function for all commands, or a function for each kind."""


def call_handler(handlers: Handlers, command: Command) -> object:
    """Call the handler of the command's kind. Raises Reject if there is none."""
    handler = handlers if callable(handlers) else handlers.get(command.kind)
    if handler is None:
        raise Reject("unknown_kind", f"this device has no handler for {command.kind}")
    pid = os.getpid()
    try:
        return handler(command)
    except ExceptionGroup as group:  # An asyncio.TaskGroup wraps the exceptions of its tasks.
        rejection, others = group.split(Reject)
        if others or not rejection:
            raise
        while isinstance(rejection, ExceptionGroup):
            rejection = rejection.exceptions[0]
        raise rejection from None
    finally:
        if os.getpid() != pid:
            _exit_child(sys.exception())


def _exit_child(error: BaseException | None) -> NoReturn:
    """End a process that the handler forked. It would otherwise answer its parent's command, and claim others."""
    outcome = (error.code if isinstance(error, SystemExit) else error) or 0
    if not isinstance(outcome, int):
        log.error("a process that the handler forked has failed", exc_info=error)
    with suppress(Exception):
        sys.stdout.flush()
    os._exit(outcome if isinstance(outcome, int) else 1)


def run_handler(handlers: Handlers, command: Command) -> Event:
    """Handle a command and return its result event. Any exception means that the command must be retried."""
    try:
        result = {"status": "succeeded", **_describe_value(command, call_handler(handlers, command))}
    except Reject as error:
        rejection = Reject(error.code, error.text)  # A subclass may have skipped the checks of the constructor.
        log.warning("command %s of kind %s is rejected: %s", command.id, command.kind, rejection.code)
        result = {"status": "rejected", "code": rejection.code, "text": rejection.text}
    return result_event(command, result)


def result_event(command: Command, result: Mapping[str, Any]) -> Event:
    """Return the event that answers `command`."""
    key = RESULT_KEY_PREFIX + command.event_identity
    return Event("command-result", {**result, "command": command.id}, key, command.project)


def _describe_value(command: Command, value: Any) -> dict[str, Any]:
    if value is None:
        return {}
    if isinstance(value, Reject):  # The handler has `return` in place of `raise`.
        raise value
    # An awaitable that can be cancelled is a future. Its work has begun, and a retry would repeat that work.
    # The class is checked first, because a dict may have a `__getattr__` that raises KeyError.
    is_lazy = "__await__" in dir(value.__class__) and not hasattr(value, "cancel")
    if isinstance(value, Coroutine | Generator):
        value.close()
    if is_lazy or isinstance(value, Coroutine | Generator | AsyncGenerator):  # The handler's work has not begun.
        raise TypeError(NOT_PLAIN)
    try:
        return {"value": msgspec.json.decode(encode_value(value))}
    except Exception as error:  # noqa: BLE001 - the command has taken effect, so its value must not cause a retry
        text = f"the handler's return value cannot be sent: {error}"[:MAX_RESULT_TEXT].encode(errors="replace").decode()
    log.warning("command %s succeeded, but %s", command.id, text)
    return {"code": "value_invalid", "text": text}
