"""Direct conversion of a driver's document stores or rejects it exactly as conversion via JSON does."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import bson
import pytest
from bson.datetime_ms import DatetimeMS
from hypothesis import given
from hypothesis import strategies as st

from raftdoc.document import with_id
from raftdoc.errors import RaftdocError
from raftdoc.gateway.codec.documents import convert_and_validate, to_stored_document, try_convert_batch
from raftdoc.gateway.codec.values import bson_to_json
from raftdoc.gateway.protocol.framing import LOSSLESS_CODEC_OPTIONS
from raftdoc.limits import DOCUMENT_BYTES_MAX, DOCUMENT_DEPTH_MAX
from raftdoc.query.expressions.calendar import tagged_date

longs = st.integers(-(1 << 63), (1 << 63) - 1)
times = longs | st.integers(-(1 << 48), 1 << 48) | st.integers(-(1 << 35), 1 << 38).map(lambda s: s * 1000)
REFUSED = [bson.Code("f()", {"x": 1}), {"$ref": "c"}]
ODD = [
    bson.Code("f()"),
    bson.Regex("a"),
    bson.MinKey(),
    bson.Timestamp(1, 2),
    bson.Int64(1),
    float("nan"),
    float("inf"),
    bson.Decimal128("NaN"),
    "$5",
    "null",
    '{"$',
    {"$oid": "0" * 24},
    {"$numberLong": "1"},
]
scalars = st.one_of(
    st.none() | st.booleans() | longs | st.floats() | st.text(max_size=3),
    st.integers(0, 9).map(bson.Int64),
    times.map(DatetimeMS),
    st.binary(min_size=12, max_size=12).map(bson.ObjectId),
    st.builds(bson.Binary, st.binary(max_size=4), st.sampled_from([0, 1, 128])),
    st.sampled_from(["1.50", "-Infinity", "0E-6176", "9E+6144"]).map(bson.Decimal128),
    st.sampled_from(REFUSED + ODD),
)
names = st.sampled_from(["a", "b", "c", "é", "", "_id", "_id", "a$", "$a", "$date"])
values = st.recursive(
    scalars, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(names, inner, max_size=2), max_leaves=4
)


def result_or_error(act: Callable[[], object]) -> str:
    try:
        return repr(act())
    except RaftdocError as error:
        return f"{type(error).__name__} {error.pointer} {error.detail}"


def check_conversion(sent: dict[str, Any], bytes_max: int = DOCUMENT_BYTES_MAX) -> None:
    document = bson.decode(bson.encode({"": sent}), LOSSLESS_CODEC_OPTIONS)[""]

    def convert_via_json() -> object:
        normal, id = convert_and_validate(document, bytes_max)
        id = "new" if id is None else id
        return id, with_id(normal, id)

    assert result_or_error(lambda: to_stored_document(document, lambda: "new", bytes_max)) == result_or_error(
        convert_via_json
    )


@given(st.dictionaries(names, values, max_size=3), st.sampled_from([30, DOCUMENT_BYTES_MAX, DOCUMENT_BYTES_MAX]))
def test_a_document_is_stored_as_its_json_value(sent: dict[str, Any], bytes_max: int) -> None:
    check_conversion(sent, bytes_max)


@given(
    st.lists(st.dictionaries(names, values, max_size=2), min_size=1, max_size=3),
    st.sampled_from([bson.ObjectId(bytes(range(12))), 7, "a", "x" * 5000, 1.5, None]),
    st.sampled_from([60, DOCUMENT_BYTES_MAX]),
)
def test_a_batch_is_stored_as_each_of_its_documents(sent: list[dict[str, Any]], id: Any, bytes_max: int) -> None:
    documents = bson.decode(bson.encode({"": [{**each, "_id": id} for each in sent]}), LOSSLESS_CODEC_OPTIONS)[""]
    if (converted := try_convert_batch(documents, bytes_max)) is not None:
        expected = [to_stored_document(each, lambda: "new", bytes_max) for each in documents]
        assert [*zip(*converted, strict=True)] == expected


def test_a_batch_gets_its_ids_first_and_rejects_excessive_nesting() -> None:
    converted = try_convert_batch([{"a": None, "_id": 1}, {"_id": "b"}], DOCUMENT_BYTES_MAX)
    assert converted == ([1, "b"], [b'{"_id":1,"a":null}', b'{"_id":"b"}'])
    nested: Any = []
    for _ in range(DOCUMENT_DEPTH_MAX):
        nested = [nested]
    assert try_convert_batch([{"_id": 1}, {"_id": 2, "a": nested}], DOCUMENT_BYTES_MAX) is None


@pytest.mark.parametrize("value", REFUSED + ODD, ids=repr)
def test_an_unusual_value_is_detected_next_to_tagged_scalars(value: Any) -> None:
    check_conversion({"_id": bson.ObjectId(), "none": None, "a": [{"at": DatetimeMS(1), "b": value}]})


@pytest.mark.parametrize("innermost", [1, DatetimeMS(1), b"x"], ids=repr)
def test_tagged_scalars_count_towards_the_nesting_depth(innermost: Any) -> None:
    value = innermost
    for depth in range(2, 260):
        value = [value]
        if abs(depth - DOCUMENT_DEPTH_MAX) < 4 or depth % 50 == 9:
            check_conversion({"a": value})


@given(times)
def test_a_date_is_written_as_expressions_write_it(ms: int) -> None:
    assert bson_to_json(DatetimeMS(ms)) == tagged_date(ms, "")
