"""The forms of longs and doubles in JSON text without white space: the stored one, and the plain one.

                          stored                  plain
    the long 5            {"$numberLong":"5"}     5
    the long 2^40         1099511627776           1099511627776
    the double 1.5        1.5                     1.5

A quotation mark in a string follows a backslash, so the patterns here never match within a string.
"""

from __future__ import annotations

import re
from typing import Final

import orjson

from raftdoc.document.json_writer import encode_json
from raftdoc.document.tagged import double_of, double_value, long_of, long_value
from raftdoc.tags import LONG_TAG

_LONG_START: Final = b'{"$numberLong":"'
_LONG = re.compile(rb'\{"\$numberLong":"(?<!\{"\$date":\{"\$numberLong":")(0|-?[1-9][0-9]{0,18})"\}')
"""A long. The milliseconds of a date are part of the date."""
_MAY_BE_PLAIN = re.compile(
    rb"""
    \{"\$number (?<!\{"\$date":\{"\$number)
    (?: Long":" (?! (?:0|-?[1-9][0-9]{0,8}) ") | Double":" (?! (?:NaN|-?Infinity) ") )
    [^"]* "\}
    """,
    re.VERBOSE,
)
"""A tagged long or double, unless it surely has the stored form."""


def with_stored_numbers(text: bytes) -> bytes:
    """Return JSON whose tagged scalars are valid, with its numbers in the stored form."""
    return _MAY_BE_PLAIN.sub(_stored, text)


def _stored(found: re.Match[bytes]) -> bytes:
    value = orjson.loads(found[0])
    return encode_json(long_value(long_of(value)) if LONG_TAG in value else double_value(double_of(value)))


def with_plain_longs(text: bytes) -> bytes:
    """Return JSON with every long as a plain number. Text without a tagged long is returned itself."""
    # The search for one byte is many times faster. Joining the pieces takes a third of the time of `sub`.
    return b"".join(_LONG.split(text)) if ord("$") in text and _LONG_START in text else text
