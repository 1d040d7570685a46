"""Correlation ids (protocol section 6). They are always generated, never taken from a request header."""

import os
import time

_RANDOM_MASK = 0x0FFF_3FFF_FFFF_FFFF_FFFF
_VERSION_AND_VARIANT = 0x7000_8000_0000_0000_0000


def new_correlation_id() -> bytes:
    """Return a new UUID version 7 (RFC 9562) as 16 bytes: 48 bits of milliseconds and 74 random bits."""
    now_ms, random_bits = time.time_ns() // 1_000_000, int.from_bytes(os.urandom(10)) & _RANDOM_MASK
    return (max(now_ms, 0) << 80 | _VERSION_AND_VARIANT | random_bits).to_bytes(16)


def text(correlation_id: bytes) -> str:
    """Format a correlation id as a UUID."""
    digits = correlation_id.hex()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"
