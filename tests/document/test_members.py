"""Decoding some fields of a document yields the same values for them as decoding all of it."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.document import encode_json
from raftdoc.document.members import can_build_decoder, decode_fields
from tests.support.long import scale_example_count

_names = st.sampled_from(["a", "b", "c", ":", ",", "é", "名前", '"', "\\", "\n", "\0", "", "__class__"])
_texts = st.sampled_from(["", ",", ',"a":', '},"b":{', "x" * 40])
_values = st.recursive(
    st.integers(-(1 << 63), (1 << 63) - 1) | st.floats(allow_nan=False, allow_infinity=False) | st.text() | _texts,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(_names, inner),
    max_leaves=4,
)
LONG = "x" * 1000


@settings(max_examples=scale_example_count(400), deadline=None)
@given(
    st.sampled_from(
        [{}, {"a": 1, "b": 2, "c": LONG}, {"c": LONG, "b": 1, "a": 2}, {"a": 1, ":": LONG}, {"a": 1, "c": LONG, "b": 2}]
    ),
    st.lists(st.dictionaries(_names, _values), max_size=2),
    st.sets(_names | st.just("_id"), max_size=3),
    st.sampled_from([{}, {"_id": {"$oid": "0" * 24}}]),
)
def test_partial_decode_returns_the_same_requested_fields_as_a_full_decode(first, others, names, head) -> None:
    documents = [head | document for document in (first, *others)]
    # Like the names from a request, these copies have never been encoded, so they have no cached UTF-8.
    copies = {name.encode().decode() for name in names}
    decoded = decode_fields([encode_json(document) for document in documents], copies)
    for part, whole in zip(decoded, documents, strict=True):
        fields = [each for each in part.items() if each[0] in names or can_build_decoder(names)]
        assert repr(fields) == repr([each for each in whole.items() if each[0] in names])


def test_long_fields_before_after_or_between_the_requested_ones_are_not_decoded() -> None:
    documents = [encode_json({"_id": id, "a": 1, "text": LONG, "z": 2}) for id in range(2)]
    assert decode_fields(documents, {"a"}) == [{"a": 1}] * 2
    assert decode_fields(documents, {"z"}) == [{"z": 2}] * 2
    assert decode_fields(documents, {"_id", "z"}) == [{"_id": 0, "z": 2}, {"_id": 1, "z": 2}]


def test_nested_field_is_not_mistaken_for_a_top_level_field() -> None:
    documents = [{"text": LONG, "a": 1}, {"text": LONG, "in": {"b": 0, "a": 2}}]
    assert [each.get("a") for each in decode_fields([*map(encode_json, documents)], {"a"})] == [1, None]
