"""Packing arrays and a few scalars in PostgreSQL's binary format.

psycopg's list dumper inspects the type of every value, which is slow for the twenty arrays of a group commit. An array
consists of the number of dimensions, a null flag, the element type, the length and the lower bound, followed by each
value with its size in bytes (-1 for NULL). Integers are big-endian. See `array_recv` in PostgreSQL.
"""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from struct import Struct
from typing import ClassVar

from psycopg.abc import AdaptContext
from psycopg.adapt import Buffer, Dumper
from psycopg.pq import Format

_HEADER = Struct(">iiIii")
_LENGTH = Struct(">i")
_NULL = _LENGTH.pack(-1)
_INT8 = Struct(">q")
_INTERVAL = Struct(">qii")
_EPOCH = datetime(2000, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)


class _Packed(bytes):
    """A packed value. psycopg selects dumpers by class, so each PostgreSQL type has a subclass."""

    __slots__ = ()
    oid: ClassVar[int]
    element_oid: ClassVar[int]


class _Int8(_Packed):
    oid = 20


class _Uuid(_Packed):
    oid = 2950


class _Interval(_Packed):
    oid = 1186


class _Int8Array(_Packed):
    oid, element_oid = 1016, 20


class _BoolArray(_Packed):
    oid, element_oid = 1000, 16


class _TextArray(_Packed):
    oid, element_oid = 1009, 25


class _ByteaArray(_Packed):
    oid, element_oid = 1001, 17


class _UuidArray(_Packed):
    oid, element_oid = 2951, 2950


class _TimestampArray(_Packed):
    oid, element_oid = 1185, 1184


def int8(value: int) -> bytes:
    """Pack an integer of 64 bits."""
    return _Int8(_INT8.pack(value))


def uuid(value: bytes) -> bytes:
    """Pack a UUID, given as its 16 bytes."""
    return _Uuid(value)


def interval(value: timedelta) -> bytes:
    """Pack an interval as microseconds, without days or months."""
    return _Interval(_INTERVAL.pack(value // _MICROSECOND, 0, 0))


def int8s(values: Sequence[int]) -> bytes:
    """Pack integers of 64 bits."""
    lengths_and_values = [8] * (2 * len(values))
    lengths_and_values[1::2] = values
    body = Struct(">" + "iq" * len(values)).pack(*lengths_and_values)
    return _Int8Array(_header(_Int8Array, len(values), has_null=False) + body)


def bools(values: Sequence[bool]) -> bytes:
    """Pack booleans."""
    body = b"".join([b"\0\0\0\1\1" if value else b"\0\0\0\1\0" for value in values])
    return _BoolArray(_header(_BoolArray, len(values), has_null=False) + body)


def texts(values: Sequence[str | None]) -> bytes:
    """Pack texts and NULLs."""
    return _TextArray(_pack(_TextArray, [value if value is None else value.encode() for value in values]))


def repeated(value: str, count: int) -> bytes:
    """Pack `count` copies of one text."""
    text = value.encode()
    return _TextArray(_header(_TextArray, count, has_null=False) + (_LENGTH.pack(len(text)) + text) * count)


def byteas(values: Sequence[bytes | None]) -> bytes:
    """Pack byte strings and NULLs."""
    return _ByteaArray(_pack(_ByteaArray, values))


def uuids(values: Sequence[bytes]) -> bytes:
    """Pack UUIDs, each given as its 16 bytes."""
    length = _LENGTH.pack(16)
    body = length + length.join(values) if values else b""
    return _UuidArray(_header(_UuidArray, len(values), has_null=False) + body)


def timestamps(values: Sequence[datetime | None]) -> bytes:
    """Pack timezone-aware datetimes and NULLs."""
    packed = [value if value is None else _INT8.pack((value - _EPOCH) // _MICROSECOND) for value in values]
    return _TimestampArray(_pack(_TimestampArray, packed))


def _pack(kind: type[_Packed], values: Sequence[bytes | None]) -> bytes:
    length = _LENGTH.pack
    packed = [_NULL if value is None else length(len(value)) + value for value in values]
    return _header(kind, len(values), has_null=None in values) + b"".join(packed)


def _header(kind: type[_Packed], count: int, *, has_null: bool) -> bytes:
    return _HEADER.pack(1, has_null, kind.element_oid, count, 1)


class _PackedDumper(Dumper):
    format = Format.BINARY

    def dump(self, obj: _Packed) -> Buffer:
        return obj


def register(context: AdaptContext) -> None:
    """Make a connection send packed values unchanged."""
    for kind in _Packed.__subclasses__():
        dumper = type(f"{kind.__name__}Dumper", (_PackedDumper,), {"oid": kind.oid})
        context.adapters.register_dumper(kind, dumper)
