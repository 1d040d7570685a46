"""Packing arrays and a few scalars in PostgreSQL's binary format.

psycopg's list dumper inspects the type of every value, which is slow for the twenty arrays of a group commit. An array
consists of the number of dimensions, a null flag, the element type, the length and the lower bound, followed by each
value with its size in bytes (-1 for NULL). Integers are big-endian. See `array_recv` in PostgreSQL.
"""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from struct import Struct

from psycopg import adapters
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


def _define_type(type_oid: int) -> type[bytes]:
    """Return a subclass of bytes that psycopg sends unchanged, as a value of the given PostgreSQL type."""

    class PackedDumper(Dumper):
        format, oid = Format.BINARY, type_oid

        def dump(self, obj: bytes) -> Buffer:
            return obj

    packed = type(f"Packed{type_oid}", (bytes,), {"__slots__": ()})
    _DUMPERS[packed] = PackedDumper
    return packed


_DUMPERS: dict[type[bytes], type[Dumper]] = {}
_Int8, _Uuid, _Interval = (_define_type(adapters.types[name].oid) for name in ("int8", "uuid", "interval"))
_ARRAYS = {
    name: (_define_type(adapters.types[name].array_oid), adapters.types[name].oid)
    for name in ("bool", "bytea", "int8", "text", "timestamptz", "uuid")
}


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
    return _array("int8", len(values), Struct(">" + "iq" * len(values)).pack(*lengths_and_values))


def bools(values: Sequence[bool]) -> bytes:
    """Pack booleans."""
    return _array("bool", len(values), b"".join([b"\0\0\0\1\1" if value else b"\0\0\0\1\0" for value in values]))


def texts(values: Sequence[str | None]) -> bytes:
    """Pack texts and NULLs. Each distinct value is packed once, because most columns repeat a few names."""
    packed = {value: _NULL if value is None else _LENGTH.pack(len(raw := value.encode())) + raw for value in {*values}}
    return _array("text", len(values), b"".join(map(packed.__getitem__, values)), has_null=None in packed)


def repeated(value: str, count: int) -> bytes:
    """Pack `count` copies of one text."""
    text = value.encode()
    return _array("text", count, (_LENGTH.pack(len(text)) + text) * count)


def byteas(values: Sequence[bytes | None]) -> bytes:
    """Pack byte strings and NULLs."""
    return _pack("bytea", values)


def uuids(values: Sequence[bytes]) -> bytes:
    """Pack UUIDs, each given as its 16 bytes."""
    return _array("uuid", len(values), _LENGTH.pack(16).join([b"", *values]))


def timestamps(values: Sequence[datetime | None]) -> bytes:
    """Pack timezone-aware datetimes and NULLs."""
    return _pack("timestamptz", [value and _INT8.pack((value - _EPOCH) // _MICROSECOND) for value in values])


def _pack(element: str, values: Sequence[bytes | None]) -> bytes:
    length = _LENGTH.pack
    body = b"".join([_NULL if value is None else length(len(value)) + value for value in values])
    return _array(element, len(values), body, has_null=None in values)


def _array(element: str, count: int, body: bytes, *, has_null: bool = False) -> bytes:
    packed, element_oid = _ARRAYS[element]
    return packed(_HEADER.pack(1, has_null, element_oid, count, 1) + body)


def register(context: AdaptContext) -> None:
    """Make a connection send packed values unchanged."""
    for packed, dumper in _DUMPERS.items():
        context.adapters.register_dumper(packed, dumper)
