"""A strict JSON parser. It rejects what RFC 8259 leaves undefined, and reports errors with line and column.

Besides invalid JSON, it rejects duplicate names, NaN and infinities (including by overflow), integers outside int64,
invalid UTF-8, lone surrogates, and nesting beyond the caller's limit.

The standard library's decoder does the parsing, with hooks that reject what it would otherwise accept. A hook does not
know its position, so `json_fault` then locates the error token by token. That is slow, so it searches only the first
ERROR_SEARCH_CHARS_MAX characters. An error further on is reported without a position.
"""

from __future__ import annotations

import json
from codecs import BOM_UTF8
from itertools import chain
from typing import Any, Final

import orjson

from raftdoc.document.json_fault import (
    find_first_error,
    find_float_error,
    find_integer_error,
    format_duplicate_name_error,
)
from raftdoc.document.json_writer import DIGITS_TO_ZEROS, encode_json, format_string
from raftdoc.document.pieces import SINGLE_DECODE_BYTES_MAX, decode_in_chunks
from raftdoc.document.value import JsonValue
from raftdoc.errors import MalformedJson
from raftdoc.limits import DOCUMENT_DEPTH_MAX

ERROR_SEARCH_CHARS_MAX: Final = 64 * 1024
WHITE_SPACE: Final = b" \t\n\r"
_SINGLE_CALL_PAIRS_MAX: Final = 10_000
"""A larger object is built by a Python loop, which lets other threads acquire the GIL."""
_NON_BRACKET_BYTES: Final = bytes(byte for byte in range(256) if chr(byte) not in '[]{}"')
_NINETEEN_DIGITS: Final = b"0" * 19
_INTEGER_OUTLINE_TABLE: Final = DIGITS_TO_ZEROS.translate(bytes.maketrans(b",[-", b":::"))
"""Turns each digit into a zero, and each byte that can precede the digits of an integer into a colon."""
_SAFE_INTEGER_LENGTH_MAX: Final = 18
"""An integer token of at most this length always fits in an int64."""


class NestingTooDeep(MalformedJson):
    """The text is valid JSON, but is nested too deeply."""


class _RejectedValue(Exception):
    """A decoder hook found something that is valid JSON but not accepted. The argument is the error message."""


def parse_json(body: bytes, *, depth_max: int = DOCUMENT_DEPTH_MAX) -> JsonValue:
    """Parse a JSON text strictly.

    Raises:
        NestingTooDeep: the text is JSON, but has more than depth_max levels. This is a subclass of MalformedJson.
        MalformedJson: the text is invalid. Line and column are 1-based, and count characters.
    """
    parsed = try_parse_canonical(body, depth_max=depth_max)
    return parse_strictly(body, depth_max=depth_max) if parsed is None else parsed[0]


def try_parse_canonical(body: bytes, *, depth_max: int = DOCUMENT_DEPTH_MAX) -> tuple[JsonValue, bytes] | None:
    """Fast path: return the value and the canonical form (`json_writer`) of a text that differs only in white space.

    A text that re-encodes to itself cannot contain anything that orjson silently accepts: a duplicate name, or an
    integer of 2^64 or more, would be encoded differently. That leaves only the depth, and integers between int64 and
    2^64, to check. Return None for any other text.
    """
    is_short = len(body) <= SINGLE_DECODE_BYTES_MAX
    try:
        value = orjson.loads(body) if is_short else decode_in_chunks(body)
    except ValueError:
        return None
    # Check the depth first, because orjson can read deeper nesting than it can write.
    if is_too_deep(value, body, depth_max=depth_max) or may_have_large_integers(body):
        return None
    normal = encode_json(value)
    if normal == body:
        return value, body
    if is_short and normal.translate(None, WHITE_SPACE) == body.translate(None, WHITE_SPACE):
        # Copy the text, because orjson overallocates its buffer by kilobytes.
        return value, b"%b" % normal
    return None


def may_have_large_integers(normal: bytes) -> bool:
    """Return whether the JSON may contain an integer outside int64."""
    if len(normal) > SINGLE_DECODE_BYTES_MAX:
        starts = range(0, len(normal), SINGLE_DECODE_BYTES_MAX - len(_NINETEEN_DIGITS))
        return any(may_have_large_integers(normal[start : start + SINGLE_DECODE_BYTES_MAX]) for start in starts)
    zeros = normal.translate(DIGITS_TO_ZEROS)
    # Ignore digits after a decimal point. Nearly every embedding has a number such as 0.0012345678901234567.
    return _NINETEEN_DIGITS in zeros and _NINETEEN_DIGITS in zeros.replace(b"." + _NINETEEN_DIGITS, b".")


def is_surely_within_limits(normal: bytes) -> bool:
    """Return True only if canonical JSON texts, one after the other, have no excessive nesting and no large integer."""
    has_large_integer = b":" + _NINETEEN_DIGITS in normal.translate(_INTEGER_OUTLINE_TABLE)
    return not has_large_integer and _is_surely_shallow(normal, DOCUMENT_DEPTH_MAX)


def parse_strictly(body: bytes, *, depth_max: int = DOCUMENT_DEPTH_MAX) -> JsonValue:
    """The slow path of `parse_json`, for a text that is not in canonical form."""
    text = _decode_utf8(body)
    try:
        value: JsonValue = _DECODER.decode(text)
    except json.JSONDecodeError as error:
        raise MalformedJson(f"line {error.lineno}, column {error.colno}: {error.msg}") from None
    except _RejectedValue as refused:
        raise MalformedJson(_locate_error(text, str(refused), depth_max)) from None
    except RecursionError:
        raise MalformedJson(_locate_error(text, f"more than {depth_max} levels", depth_max)) from None
    if is_too_deep(value, body, depth_max=depth_max):
        raise NestingTooDeep(_locate_error(text, f"more than {depth_max} levels", depth_max))
    # A surrogate can only come from an escape sequence.
    if "\\" in text and ("\\ud" in text or "\\uD" in text) and _has_lone_surrogate(value):
        raise MalformedJson(_locate_error(text, "a lone surrogate in a string", depth_max))
    return value


def is_too_deep(value: JsonValue, body: bytes, *, depth_max: int = DOCUMENT_DEPTH_MAX) -> bool:
    """Return whether value has more than depth_max levels of arrays and objects."""
    # Scan the bytes only if they are short: scanning a long text would hold the GIL, while the walk below releases it.
    if len(body) <= SINGLE_DECODE_BYTES_MAX:
        # Unlike `count`, `replace` searches with memchr, and stops once it has found enough brackets.
        rest = body.replace(b"{", b"", depth_max + 1).replace(b"[", b"", depth_max + 1)
        if len(body) - len(rest) <= depth_max or _is_surely_shallow(body, depth_max):
            return False
    if not isinstance(value, dict | list):
        return False
    containers: list[Any] = [value]
    for _ in range(depth_max):
        members = chain.from_iterable([one.values() if type(one) is dict else one for one in containers])
        containers = [member for member in members if type(member) is list or type(member) is dict]
        if not containers:
            return False
    return True


def _is_surely_shallow(body: bytes, depth_max: int) -> bool:
    """Return whether the brackets alone prove that the nesting is within the limit. Ten times faster than a walk.

    Only brackets and the quotation marks around strings are kept. Two adjacent quotation marks are a string without
    brackets, and are removed. If a quotation mark remains, a string contains brackets, and this check cannot decide.
    Each round then removes the innermost objects and the arrays that are empty by then, which is at most two levels.
    """
    if b"\\" in body:
        body = body.replace(b"\\\\", b"").replace(b'\\"', b"")
    skeleton = body.translate(None, _NON_BRACKET_BYTES).replace(b'""', b"")
    for _ in range(depth_max // 2):
        before = len(skeleton)
        skeleton = skeleton.replace(b"{}", b"").replace(b"[]", b"")
        if len(skeleton) in (0, before):
            break
    return not skeleton


def _decode_utf8(body: bytes) -> str:
    if body.startswith(BOM_UTF8):
        # A BOM gets its own message because it is invisible, and some Windows editors write one.
        raise MalformedJson("line 1, column 1: a byte order mark: save the text as UTF-8 without it")
    try:
        return body.decode()
    except UnicodeDecodeError as error:
        before = body[: error.start].decode()
        line = before.count("\n") + 1
        column = len(before) - before.rfind("\n")
        shown = body[error.start : error.end].hex()
        raise MalformedJson(f"line {line}, column {column}: not UTF-8: {shown}") from None


def _locate_error(text: str, problem: str, depth_max: int) -> str:
    return find_first_error(text, ERROR_SEARCH_CHARS_MAX, depth_max=depth_max) or problem


def _has_lone_surrogate(value: JsonValue) -> bool:
    try:
        encode_json(value)
    except orjson.JSONEncodeError:
        return True
    return False


def _build_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    value = dict(pairs) if len(pairs) <= _SINGLE_CALL_PAIRS_MAX else dict(pair for pair in pairs)
    if len(value) != len(pairs):
        names: set[str] = set()
        for name, _ in pairs:
            if name in names:
                raise _RejectedValue(format_duplicate_name_error(format_string(name)))
            names.add(name)
    return value


def _parse_integer(text: str) -> int:
    if len(text) <= _SAFE_INTEGER_LENGTH_MAX:
        return int(text)
    problem = find_integer_error(text)
    if problem is not None:
        raise _RejectedValue(problem)
    return int(text)


def _parse_float(text: str) -> float:
    problem = find_float_error(text)
    if problem is not None:
        raise _RejectedValue(problem)
    return float(text)


def _reject_constant(text: str) -> float:
    raise _RejectedValue(f"{text} is no JSON number")


_DECODER: Final = json.JSONDecoder(
    object_pairs_hook=_build_object, parse_int=_parse_integer, parse_float=_parse_float, parse_constant=_reject_constant
)
