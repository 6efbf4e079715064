"""Decodes long JSON in pieces, so that other threads get the GIL in between.

One call of the library for 16 MiB of small members holds the GIL for up to a second, and with it the node's event loop.
A pattern finds runs of whole members, and the library decodes each run. A member that is too long for a run is opened.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Any, Final

import orjson

from raftdoc.limits import KIB, MIB

AT_ONCE_BYTES_MAX: Final = 1 * MIB
PIECE_BYTES: Final = 128 * KIB
_RUN_DEPTH_MAX: Final = 32
"""A deeper member is opened like a long one."""

_STRING: Final = rb'"(?:[^"\\]++|\\.)*+"'
_NAME: Final = re.compile(rb"(%b):" % _STRING)
_SCALAR: Final = re.compile(rb"%b|[-+.\w]+" % _STRING)


def decode_json(text: bytes) -> Any:
    """Return what `orjson.loads` returns for JSON without white space, such as a stored document."""
    if len(text) <= AT_ONCE_BYTES_MAX:
        return orjson.loads(text)
    try:
        return decode_in_pieces(text)
    except ValueError:
        # The library takes white space too, and says what is wrong.
        return orjson.loads(text)


def decode_in_pieces(text: bytes, piece_bytes: int = PIECE_BYTES) -> Any:
    """Return the value of JSON without white space.

    Raises:
        ValueError: the text is something else. Not all white space is noticed.
    """
    try:
        value, stop = _value(text, 0, piece_bytes)
    except (IndexError, RecursionError):
        raise ValueError("the text ends early, or has too many levels") from None
    if stop != len(text):
        raise ValueError(f"more text follows at {stop}")
    return value


def decode_at(text: bytes, start: int) -> Any:
    """Return the value that begins at an offset of valid JSON without white space."""
    return _value(text, start, PIECE_BYTES)[0]


def _value(text: bytes, start: int, piece_bytes: int) -> tuple[Any, int]:
    """Return the value that begins at an offset, and the offset behind it."""
    if text[start] in b"[{":
        return _container(text, start, piece_bytes)
    stop = _scalar_stop(text, start)
    return orjson.loads(memoryview(text)[start:stop]), stop


def _scalar_stop(text: bytes, start: int) -> int:
    # The search for one byte is many times faster than the pattern.
    if text[start] == ord('"') and (last := text.find(b'"', start + 1)) > 0 and text[last - 1] != ord("\\"):
        return last + 1
    return _matched(_SCALAR, text, start).end()


def _container(text: bytes, start: int, piece_bytes: int) -> tuple[Any, int]:
    is_object = text[start] == ord("{")
    form = b"{%b}" if is_object else b"[%b]"
    made: Any = {} if is_object else []
    add = made.update if is_object else made.extend
    at = start + 1
    if text[at] == form[-1]:
        return made, at + 1
    while True:
        if run := _run().match(text, at, at + piece_bytes):
            add(orjson.loads(form % text[at : run.end() - 1]))
            at = run.end()
            continue
        if is_object:
            name = _matched(_NAME, text, at)
            made[orjson.loads(name[1])], at = _value(text, name.end(), piece_bytes)
        else:
            element, at = _value(text, at, piece_bytes)
            made.append(element)
        if text[at] == form[-1]:
            return made, at + 1
        if text[at] != ord(","):
            raise ValueError(f"a comma is missing at {at}")
        at += 1


def _matched(pattern: re.Pattern[bytes], text: bytes, start: int) -> re.Match[bytes]:
    found = pattern.match(text, start)
    if found is None:
        raise ValueError(f"no name or value begins at {start}")
    return found


@cache
def _run() -> re.Pattern[bytes]:
    """Return the pattern of whole members, each with the comma behind it."""
    inner = _STRING
    for _ in range(_RUN_DEPTH_MAX):
        inner = rb'%b|[\[{](?>[^"\[\]{}]+|%b)*[\]}]' % (_STRING, inner)
    return re.compile(rb'(?>(?>[^"\[\]{},]+|%b)+,)+' % inner)
