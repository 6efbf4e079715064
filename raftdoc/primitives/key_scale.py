"""Interpolates between byte keys. Keys that are text are measured over the characters that occur in them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

KEY_DIGIT_COUNT: Final = 12
ALL_BYTES: Final = bytes(range(256))
PRINTABLE_BYTES: Final = bytes(range(0x20, 0x7F))
NON_TEXT_DIVISOR: Final = 8
"""Keys count as text if at most one byte in this many is not printable ASCII."""


class KeyScale:
    """Maps keys to positions on a number line, by reading the bytes after their common prefix as digits."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        low, high = min(keys), max(keys)
        skipped = next((n for n, (one, other) in enumerate(zip(low, high, strict=False)) if one != other), len(low))
        self._prefix = low[:skipped]
        seen = b"".join([key[skipped : skipped + KEY_DIGIT_COUNT] for key in keys]).replace(b"\0", b"")
        is_text = len(seen.translate(None, PRINTABLE_BYTES)) * NON_TEXT_DIVISOR < len(seen)
        self._digits = bytes(sorted(set(seen + b"\0"))) if is_text else ALL_BYTES

    def position_of(self, key: bytes) -> int:
        skipped, digits = len(self._prefix), self._digits
        place = 0
        for byte in key[skipped : skipped + KEY_DIGIT_COUNT].ljust(KEY_DIGIT_COUNT, b"\0"):
            place = place * len(digits) + bisect_left(digits, byte)
        return place

    def key_at(self, position: int) -> bytes:
        """Return the key at a position between those of two keys."""
        if self._digits is ALL_BYTES:
            return self._prefix + position.to_bytes(KEY_DIGIT_COUNT, "big")
        found = bytearray()
        for _ in range(KEY_DIGIT_COUNT):
            position, digit = divmod(position, len(self._digits))
            found.append(self._digits[digit])
        return self._prefix + bytes(reversed(found))
