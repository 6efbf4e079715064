"""The key of a text, after its first byte. Names, patterns and code have the same. `key` shows the format."""

from __future__ import annotations


def encode_text(text: str) -> bytes:
    """Return the key of a text, which ends with its only zero."""
    return text.encode().replace(b"\x01", b"\x01\x02").replace(b"\x00", b"\x01\x01") + b"\x00"


def decode_text(data: bytes, offset: int) -> tuple[str, int]:
    """Return the text at an offset, and the offset after it."""
    stop = data.index(0, offset)
    text = data[offset:stop].decode()
    if "\1" in text:
        text = text.replace("\1\1", "\0").replace("\1\2", "\1")
    return text, stop + 1
