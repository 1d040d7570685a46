"""Keeps secrets out of stderr, the audit log, and the tracebacks that applications report with local variables."""

import re
import signal
import sys
from collections.abc import Callable, Iterator
from functools import wraps
from traceback import walk_stack
from types import FrameType, FunctionType, TracebackType
from typing import Final, cast

# Credentials, codes, webhook secrets, private keys and passwords. The captured prefix of a match is not masked.
SENSITIVE = (
    r"(ps_[0-9a-f]{32}_|\bps[efl]_|ps[efl]_(?=[\w-]{43})|whsec_)[\w+/=-]{20,}"
    r"|(BEGIN PRIVATE KEY-----)(?:[\w\s+/=]|\\n)+"
    r"""|((?i:password) ?= ?)(?:'[^'"]*'|[^\s"\\]+)|(:/+[^\s:/]*:)[^\s"]{1,256}(?=@)"""
)
# The frame of a coroutine has no link to its caller, so the NATS library is named too.
OWN_PACKAGES: Final = ("postseal", "nats")
# These functions call the application's handlers and iterators, and pass no secret to a library.
CALLERS_OF_APPLICATION: Final = ("call_handler", "_Reader._take", "Device.send_all", "Commands.send_many")


def mask_secrets(text: str) -> str:
    """Return `text` with each match of SENSITIVE masked."""
    return re.sub(SENSITIVE, r"\1\2\3\4***", text)


def hides_locals[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Apply `hide_locals` to the exceptions of a plain function. Use this on each public path to a secret."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        handled = sys.exception()
        try:
            return function(*args, **kwargs)
        except BaseException as error:
            hide_locals(error, handled)
            raise  # A bare `raise` does not add this frame, with its arguments, to the traceback again.

    return call


def hide_locals(error: BaseException, handled: BaseException | None = None) -> None:
    """Remove the variables of postseal, and of libraries that it called, from the tracebacks of an exception chain.

    The application's frames keep their variables. The others are replaced, because `traceback.clear_frames` skips
    running frames and closes suspended generators. The chain ends at `handled`, which belongs to the caller.
    """
    waiting, seen = list[BaseException | None]([error]), {id(handled)} - {id(error)}
    on_signal = set[object]()
    while waiting:
        if (each := waiting.pop()) is not None and id(each) not in seen:
            seen.add(id(each))
            try:
                on_signal = on_signal or list_signal_handlers()
                entry = _replace_frames(each.__traceback__, on_signal)
            except RecursionError, MemoryError:  # The error matters more than its traceback.
                entry = None
            BaseException.with_traceback(each, entry)  # The class may be frozen.
            waiting += [each.__cause__, each.__context__]
            if isinstance(each, BaseExceptionGroup):
                waiting += cast("BaseExceptionGroup[BaseException]", each).exceptions


def list_signal_handlers() -> set[object]:
    """Return the code objects of the current signal handlers. `hide_locals` keeps their frames."""
    return {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}


def _replace_frames(entry: TracebackType | None, on_signal: set[object]) -> TracebackType | None:
    stack = walk_stack(entry.tb_frame) if entry else ()
    caller = next((frame for frame, _ in stack if _is_own(frame)), None)  # The nearest frame of postseal.
    entries, result = list[tuple[FrameType, int, int]](), None
    while entry:
        frame, line = entry.tb_frame, entry.tb_lineno or 0
        if frame.f_code in on_signal:
            caller = None
        elif _is_own(frame):
            caller = frame
        is_hidden = caller and (caller is frame or caller.f_code.co_qualname not in CALLERS_OF_APPLICATION)
        entries.append((_make_empty_frame(frame, line), 0, line) if is_hidden else (frame, entry.tb_lasti, line))
        entry = entry.tb_next
    for arguments in reversed(entries):
        result = TracebackType(result, *arguments)
    return result


def _is_own(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in OWN_PACKAGES


def _make_empty_frame(frame: FrameType, line: int) -> FrameType:
    """Return a frame with the same module, function name and line. A generator has a frame without having run."""
    real = frame.f_code
    code = _template.__code__.replace(
        co_filename=real.co_filename, co_name=real.co_name, co_qualname=real.co_qualname, co_firstlineno=max(line, 0)
    )
    return FunctionType(code, frame.f_globals)().gi_frame


def _template() -> Iterator[None]:
    yield
