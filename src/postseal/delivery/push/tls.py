"""The TLS context for pushes, which limits the records that a receiver can make OpenSSL process.

OpenSSL consumes any number of records that yield no data, such as HelloRequest, KeyUpdate and NewSessionTicket. The
limits on HTTP never see them, so a flood would block the event loop. The limits here apply to each layer of a tunnel.
"""

import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from postseal.errors import StartupError

MAX_HANDSHAKE_BYTES = 131_072  # OpenSSL accepts a certificate chain of 100 KiB.
MAX_CONTROL_BYTES = 32_768
"""Records without data after the handshake. Each request restores the allowance for one small record."""
MIN_RECORD_BYTES = 512
"""A smaller record counts as this size, because each record costs event loop time."""
MAX_READS = 1_024
"""Records, or parts of a record that arrive separately, between two requests."""

_HEADER_BYTES = 5

T = TypeVar("T")


class TooManyRecords(ssl.SSLError):
    """The peer exceeds a limit of this module."""


class _LimitedObject(ssl.SSLObject):
    """Passes one record at a time from `received`, which the event loop fills, to `admitted`, which OpenSSL reads."""

    received: ssl.MemoryBIO
    admitted: ssl.MemoryBIO
    _allowance = MAX_HANDSHAKE_BYTES
    _reads = _record_cost = _missing_bytes = 0
    _has_returned_data = False

    def do_handshake(self) -> None:
        self._run(super().do_handshake)
        self._allowance, self._record_cost = MAX_CONTROL_BYTES, 0

    def read(self, len: int = 1024, buffer: Any = None) -> bytes:  # noqa: A002 - the base class has this name
        data = self._run(super().read, len, buffer)
        self._record_cost, self._has_returned_data = 0, True  # The limits on HTTP apply to this record.
        return data

    def write(self, data: Any) -> int:
        count = super().write(data)
        if not self._is_exhausted():
            self._allowance, self._reads = min(self._allowance + MIN_RECORD_BYTES, MAX_CONTROL_BYTES), 0
        return count

    def _is_exhausted(self) -> bool:
        return self._allowance < 0 or self._reads > MAX_READS

    def _run(self, operation: Callable[..., T], *arguments: object) -> T:
        may_hold_data, self._has_returned_data = self._has_returned_data, False
        while True:
            try:
                return operation(*arguments)
            except ssl.SSLWantReadError:
                if not self._admit(may_fail=not may_hold_data):
                    raise

    def _admit(self, *, may_fail: bool) -> bool:
        """Give OpenSSL the available part of a record, and return whether there was any."""
        if not self._missing_bytes:  # The last record is complete.
            self._allowance -= self._record_cost
            self._record_cost = 0
        if self._is_exhausted():
            if may_fail:  # On an error, the event loop discards the data that it holds, which may be the status.
                raise TooManyRecords
            return False
        if self.received.pending < (1 if self._missing_bytes else _HEADER_BYTES):
            return False
        if not self._missing_bytes:
            self.admitted.write(header := self.received.read(_HEADER_BYTES))
            self._missing_bytes = int.from_bytes(header[-2:])
            self._record_cost = max(self._missing_bytes, MIN_RECORD_BYTES)
        self._missing_bytes -= self.admitted.write(self.received.read(self._missing_bytes))
        self._reads += 1
        return True


class _LimitedContext(ssl.SSLContext):
    sslobject_class = _LimitedObject

    def wrap_bio(self, incoming: ssl.MemoryBIO, *arguments: Any, **options: Any) -> ssl.SSLObject:  # pyright: ignore[reportIncompatibleMethodOverride]
        admitted = ssl.MemoryBIO()
        limited: Any = super().wrap_bio(admitted, *arguments, **options)
        limited.received, limited.admitted = incoming, admitted
        return limited


def create_context(ca_file: Path | None) -> ssl.SSLContext:
    """Return a context that trusts the system's authorities and those in `ca_file`. Raises StartupError."""
    context = ssl.create_default_context()
    context.__class__ = _LimitedContext  # The constructor would not apply Python's secure defaults.
    try:
        if ca_file is not None:
            context.load_verify_locations(ca_file)
    except OSError as error:
        cause = "it contains no certificates" if isinstance(error, ssl.SSLError) else error.strerror
        raise StartupError(f"cannot use the ca_file {ca_file}: {cause}") from None
    return context
