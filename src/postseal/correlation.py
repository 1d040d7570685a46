"""Correlation ids (protocol section 6). They are always generated, never taken from a request header."""

import os
import time


def new_correlation_id() -> bytes:
    """Return a new UUID version 7 (RFC 9562) as 16 bytes: 48 bits of milliseconds and 74 random bits."""
    raw = bytearray(max(time.time_ns() // 1_000_000, 0).to_bytes(6) + os.urandom(10))
    raw[6] = raw[6] & 0x0F | 0x70  # the version
    raw[8] = raw[8] & 0x3F | 0x80  # the variant
    return bytes(raw)


def text(correlation_id: bytes) -> str:
    """Format a correlation id as a UUID."""
    digits = correlation_id.hex()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"
