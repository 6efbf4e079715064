"""JSON that is stored, compared or signed has one canonical form, regardless of the orjson version."""

from __future__ import annotations

import json
import math
import re
import struct
import tracemalloc
from collections.abc import Callable
from decimal import Decimal
from typing import Any

import orjson
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftdoc.document import document_from_value, encode_json, parse_document, with_id
from raftdoc.document.json_writer import (
    build_canonical_writer,
    encode_each,
    encode_json_trimmed,
    format_double,
    format_string,
)
from raftdoc.document.strict_json import try_parse_canonical

from .values import json_values

doubles = st.integers(0, (1 << 64) - 1).map(lambda bits: struct.unpack(">d", bits.to_bytes(8, "big"))[0])
"""Doubles drawn uniformly from all bit patterns."""
finite = (doubles | st.floats(allow_nan=False, allow_infinity=False)).filter(math.isfinite)
escaped = st.text(st.characters(max_codepoint=0x20) | st.sampled_from('"\\/\x7f\x80\u2028\ud7ff\uffff\U0001f600a'))


def _dumps_like_old_orjson(value: Any) -> bytes:
    """Serialize like orjson before 3.11.7, which omits the exponent's plus sign, as in `1e16`."""
    return re.sub(rb"([0-9]e)\+([0-9]+)(?=[\],}]|$)", rb"\1\2", orjson.dumps(value))


def _dumps_like_stdlib(value: Any) -> bytes:
    """Serialize with `json`, which writes small numbers as `1e-05` and escapes non-ASCII characters."""
    return json.dumps(value, separators=(",", ":")).encode()


def _dumps_with_unicode_escapes(value: Any) -> bytes:
    return orjson.dumps(value).replace(b"\\n", b"\\u000A").replace(b"\\t", b"\\u0009")


OTHERS = [_dumps_like_old_orjson, _dumps_like_stdlib, _dumps_with_unicode_escapes]


@given(finite)
@example(1e16)
@example(9999999999999998.0)
@example(1e-5)
@example(9.999999999999999e-6)
@example(5e-324)
def test_double_has_one_canonical_form_that_round_trips(value: float) -> None:
    text = format_double(value)
    assert encode_json(value) == text.encode()
    assert struct.pack(">d", float(text)) == struct.pack(">d", value)
    assert Decimal(text) == Decimal(repr(value))


@given(escaped)
def test_string_escapes_only_quotes_backslashes_and_control_characters(value: str) -> None:
    text = format_string(value)
    assert encode_json(value) == text.encode()
    assert json.loads(text) == value
    assert len(re.findall(r"\\.", text)) == sum(char < " " or char in '"\\' for char in value)


@pytest.mark.parametrize(
    ("value", "written"),
    [
        (1e15, "1000000000000000.0"),
        (1e16, "1e+16"),
        (-1.5e300, "-1.5e+300"),
        (1e-5, "0.00001"),
        (-1.25e-5, "-0.0000125"),
        (1e-6, "1e-6"),
        (-0.0, "-0.0"),
        ("\x00\x08\x0b\x1f\x7f", '"\\u0000\\b\\u000b\\u001f\x7f"'),
    ],
)
def test_encoding_is_unchanged_since_the_first_release(value: Any, written: str) -> None:
    assert encode_json(value).decode() == written


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("other", OTHERS)
@given(st.lists(json_values | finite | escaped, max_size=4))
def test_output_is_canonical_even_if_the_json_library_formats_differently(
    other: Callable[[Any], bytes], values: list[Any]
) -> None:
    assert build_canonical_writer(other)(values) == encode_json(values)


def test_json_library_whose_output_cannot_be_canonicalized_raises_import_error() -> None:
    with pytest.raises(ImportError, match="orjson"):
        build_canonical_writer(lambda value: orjson.dumps(value).replace(b"0.0", b"0"))


@pytest.mark.parametrize("sent", [b'{"_id":1,"n":1e16}', b'{"_id":1,"n":1E+16}', b'{"_id":1,"n":1e+16}'])
def test_different_spellings_of_a_number_are_stored_identically(sent: bytes) -> None:
    parsed = parse_document(sent)
    assert parsed.normal == b'{"_id":1,"n":1e+16}'
    assert with_id(parsed.normal, 1e16) == b'{"_id":1e+16,"n":1e+16}'


@pytest.mark.parametrize("keep", [encode_json_trimmed, lambda value: document_from_value(value).normal])
def test_retained_json_bytes_are_not_overallocated(keep: Callable[[Any], bytes]) -> None:
    values = [{"_id": number} for number in range(1000)]
    tracemalloc.start()
    try:
        kept = [keep(value) for value in values]
        assert tracemalloc.get_traced_memory()[0] < 1000 * 200
    finally:
        tracemalloc.stop()
    assert kept == [encode_json(value) for value in values]


@pytest.mark.parametrize("values", [[], [1], [",\n,", {"a": ["\n", 1e16]}, [], None]])
def test_encode_each_matches_encoding_the_values_one_by_one(values: list[object]) -> None:
    assert encode_each(values) == [*map(encode_json, values)]


@pytest.mark.parametrize(
    ("body", "is_quick"),
    [(b"[0.0012345678901234567]", True), (b"[0.0012345678901234567,9223372036854775808]", False)],
)
def test_long_fraction_is_not_mistaken_for_an_oversized_integer(body: bytes, is_quick: bool) -> None:
    assert (try_parse_canonical(body) is not None) == is_quick
