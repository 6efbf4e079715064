"""Formats parts of a request for an error: a value, with a bounded length, and a JSON Pointer (RFC 6901)."""

from __future__ import annotations

from typing import Final

STRING_CHARS_MAX: Final = 60
"""Longer strings are truncated to this many characters."""


def format_for_message(value: object) -> str:
    """Format a JSON value for a message. Arrays and objects are described only by type; long strings are truncated."""
    if isinstance(value, str):
        return repr(value) if len(value) <= STRING_CHARS_MAX else f"{value[:STRING_CHARS_MAX]!r}..."
    if isinstance(value, list):
        return "an array" if value else "an empty array"
    if isinstance(value, dict):
        return "an object" if value else "an empty object"
    if isinstance(value, bool):
        return "true" if value else "false"
    return "null" if value is None else str(value)


def escape_pointer_token(name: str) -> str:
    """Escape a field name for use as one component of a JSON Pointer."""
    return name.replace("~", "~0").replace("/", "~1")
