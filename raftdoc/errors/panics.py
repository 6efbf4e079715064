"""Panics of libraries that are written in Rust."""

from __future__ import annotations


def is_panic(error: BaseException) -> bool:
    """Return whether a library has panicked. A panic is not an Exception, and has no class that can be imported."""
    return type(error).__name__ == "PanicException"
