"""Skipping the bulky fields of a document changes neither its other fields nor its bytes."""

from __future__ import annotations

import orjson
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.document import encode_json
from raftdoc.document.bulky_fields import (
    BULKY_VALUE_BYTES,
    WIDE_DOCUMENT_BYTES,
    Unparsed,
    decode_around_bulky_fields,
    shorten_document,
)
from raftdoc.document.member_search import search_short_fields, try_decode_named_fields
from tests.support.long import scale_example_count

_names = st.sampled_from(["a", "b", "c", "a:", ":[", "],", 'q"', "é"])
_texts = st.sampled_from(["", ":", "x" * 12, ":[1,2,3,4,5],", '":[1,2,3,4,5],"', "x" * 12 + "\\", 'x"' + "x" * 12])
_numbers = st.lists(st.sampled_from([1, 2.5, 1e-7, 1e16, True, None, [], [1]]), min_size=4, max_size=6)
_values = st.recursive(
    st.integers(0, 9) | _texts | _numbers,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(_names, inner, max_size=2),
    max_leaves=3,
)
_documents = st.dictionaries(_names, _values, min_size=1)


@settings(max_examples=scale_example_count(1000))
@given(_documents, st.sets(_names), st.integers(4, 12))
def test_document_with_unparsed_fields_has_the_needed_values_and_the_same_bytes(document, needed, bytes_min) -> None:
    text = encode_json(document)
    fields = decode_around_bulky_fields(text, needed, bytes_min)
    if fields is not None:
        assert encode_json(fields) == text
        assert [*fields] == [*document]
        assert all(fields[name] == document[name] for name in needed & document.keys())


@settings(max_examples=scale_example_count(500))
@given(_documents, st.sets(st.sampled_from(["a", "b", "a:", 'q"', "é"])))
def test_search_returns_the_named_fields_in_the_order_of_the_document(document, names) -> None:
    found = search_short_fields(encode_json(document), names)
    assert encode_json(found) == encode_json({name: value for name, value in document.items() if name in names})


@settings(max_examples=scale_example_count(300))
@given(_documents, st.sets(_names), st.integers(0, 60), st.sampled_from([[1] * WIDE_DOCUMENT_BYTES, [{}] * 2000]))
def test_shortened_document_has_the_named_fields(fields, names, overlap, long_value) -> None:
    document = {"_id": "x" * (BULKY_VALUE_BYTES - overlap), **fields, "long": long_value, "a": 1}
    short = orjson.loads(shorten_document(encode_json(document), names))
    assert [short.get(name, ...) for name in names] == [document.get(name, ...) for name in names]


@pytest.mark.parametrize(
    "value", [[0.25, 1e-7] * 1000, [[1, 2]] * 1000, "wörd\n" * 1000], ids=["vector", "rows", "text"]
)
@pytest.mark.parametrize("after", [{}, {"z": 1}])
def test_long_array_of_numbers_or_long_string_is_not_parsed(value, after) -> None:
    fields = decode_around_bulky_fields(encode_json({"_id": 1, "first": value, "second": value, **after}))
    assert [name for name, each in fields.items() if type(each) is Unparsed] == ["first", "second"]


@pytest.mark.parametrize("value", [[{"n": 1}] * 2000, {"vector": [0.25] * 3000}, '"quoted" ' * 2000])
def test_other_long_values_are_skipped_by_searching_for_the_needed_fields(value) -> None:
    text = encode_json({"_id": 1, "n": {"x": [2]}, "long": value, "z": 3})
    assert try_decode_named_fields(text, {"n", "z"}) == {"n": {"x": [2]}, "z": 3}


def test_long_value_that_is_needed_is_left_to_the_parser() -> None:
    assert try_decode_named_fields(encode_json({"_id": 1, "items": [{"n": 1}] * 2000}), {"items"}) is None


def test_number_in_the_format_of_the_first_release_is_parsed_and_so_rewritten() -> None:
    text = b'{"_id":1,"a":[1e-7,%b1e16]}' % (b"0.25," * 1000)
    assert decode_around_bulky_fields(text) is None
    assert decode_around_bulky_fields(encode_json(orjson.loads(text))) is not None
