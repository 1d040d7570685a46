"""Loading of `timestamptz` values. PostgreSQL's range exceeds Python's, and one such value would fail a whole list."""

from datetime import UTC, datetime
from typing import Final

from psycopg import DataError, adapters
from psycopg.abc import AdaptContext
from psycopg.adapt import Buffer, Loader
from psycopg.pq import Format

EARLIEST: Final = datetime(1970, 1, 1, tzinfo=UTC)
LATEST: Final = datetime(9999, 1, 1, tzinfo=UTC)
"""The API accepts the same range. Up to 364 days can be added to this time without an overflow."""


class _TextLoader(Loader):
    def __init__(self, oid: int, context: AdaptContext | None = None) -> None:
        super().__init__(oid, context)
        standard = adapters.get_loader(oid, self.format)
        assert standard is not None  # noqa: S101 - psycopg has both formats
        self._load = standard(oid, context).load

    def load(self, data: Buffer) -> datetime:
        try:
            at: datetime = self._load(data)
        except DataError:
            return EARLIEST if self._is_early(bytes(data)) else LATEST
        return at if EARLIEST.year < at.year < LATEST.year else min(max(at, EARLIEST), LATEST)  # Years compare faster.

    def _is_early(self, data: bytes) -> bool:
        return data == b"-infinity" or data.endswith(b"BC")


class _BinaryLoader(_TextLoader):
    format = Format.BINARY

    def _is_early(self, data: bytes) -> bool:
        return int.from_bytes(data, signed=True) < 0


def register(context: AdaptContext) -> None:
    """Make a connection load each time outside EARLIEST to LATEST as the nearer of the two."""
    for loader in (_TextLoader, _BinaryLoader):
        context.adapters.register_loader("timestamptz", loader)
