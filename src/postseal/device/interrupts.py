"""Context managers, locks and events that stay usable if a signal handler raises, as on Ctrl-C or a time limit."""

import threading
import weakref
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial, wraps
from itertools import starmap
from typing import Any, cast


def interruptible[**P, T](function: Callable[P, Generator[T]]) -> Callable[P, AbstractContextManager[T]]:
    """Like `contextmanager`, but the generator also ends if a signal handler raises in `__enter__` or `__exit__`.

    The result works only in a `with` statement, not in an ExitStack.
    """
    create = contextmanager(function)

    @wraps(function)
    def start(*args: P.args, **kwargs: P.kwargs) -> AbstractContextManager[T]:
        return cast("AbstractContextManager[T]", _Block(create(*args, **kwargs)))

    return start


class _Block:
    """A context manager whose generator is closed as soon as the `with` statement ends, however it ends.

    If a signal handler raises inside `contextmanager`'s own `__enter__` or `__exit__`, the generator stays suspended
    with its locks until its last reference is gone. The traceback holds such a reference (`self` in that frame) for as
    long as the application handles the exception. So these methods get only a weak proxy as `self`. The strong
    reference is an attribute of the callable, which is on the `with` statement's stack but in no traceback.
    """

    def __init__(self, manager: AbstractContextManager[Any]) -> None:
        self._manager = manager

    def _bind(self, name: str) -> Callable[..., Any]:
        method = partial(getattr(type(self._manager), name), weakref.proxy(self._manager))
        vars(method)["owned"] = self._manager
        return method

    __enter__ = property(partial(_bind, name="__enter__"))
    __exit__ = property(partial(_bind, name="__exit__"))


def hold_lock(lock: threading.Lock | threading.RLock, timeout_s: float = -1) -> Generator[bool]:
    """Yield whether the lock was acquired in time, and release it when the generator ends or is dropped.

    A signal handler can raise just after `acquire` returns, before a `try` begins. In Python 3.14, `with lock` has the
    same gap (CPython bug 148874). Here one built-in call acquires the lock and records the result, so there is no gap.
    """
    results = list[bool]()
    try:
        results.extend(starmap(lock.acquire, [(True, timeout_s) if timeout_s else (False,)]))
        yield results[0]
    finally:
        if results == [True]:
            lock.release()


holding = interruptible(hold_lock)
"""Write `with holding(lock)` instead of `with lock` in code that the application's main thread can run."""


class Latch(threading.Event):
    """An event that cannot be cleared. Use it if the application's main thread waits for it.

    An interrupt in `Event.wait` can leave the event's own lock locked, and `set` then blocks forever.
    """

    def __init__(self) -> None:
        super().__init__()
        self._is_set, self._gate = False, threading.Lock()
        self._gate.acquire()

    def is_set(self) -> bool:
        """Whether `set` was called."""
        return self._is_set

    def set(self) -> None:
        """End all waits. This never blocks, so a signal handler may call it."""
        self._is_set = True
        with suppress(RuntimeError):  # The gate is already open.
            self._gate.release()

    def wait(self, timeout: float | None = None) -> bool:
        """Wait for up to `timeout` seconds, and return whether the latch is set."""
        try:
            if not self._is_set:
                self._gate.acquire(timeout=-1 if timeout is None else max(timeout, 0))
        finally:
            if self._is_set:
                self.set()  # Wake the next waiter, also after an interrupt.
        return self._is_set
