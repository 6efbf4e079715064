"""Responses assembled from pre-encoded bytes equal the codec's encoding of the plain values."""

from __future__ import annotations

from random import Random
from typing import Any

import bson
import pytest
from bson.int64 import Int64
from hypothesis import example, given
from hypothesis import strategies as st

from raftdoc.document import encode_json
from raftdoc.errors import InvalidDocument
from raftdoc.gateway.codec import layouts
from raftdoc.gateway.codec.cache import ENTRY_OVERHEAD_BYTES, BsonCache
from raftdoc.gateway.codec.converter import BsonBatchConverter
from raftdoc.gateway.codec.encoding import CHUNK_BYTES, build_document_array, encode_array
from raftdoc.gateway.codec.values import decode_to_bson_values
from raftdoc.gateway.protocol.framing import WireMessage, encode_fields, encode_response
from raftdoc.node.parser import InputParser
from tests.document.values import scalars

NEVER_NS = 1 << 60

times = (
    st.datetimes()
    .map(lambda at: at.isoformat(timespec="milliseconds"))
    .flatmap(lambda text: st.sampled_from([f"{text}Z", f"{text[:-4]}Z", f"{text}+02:00", f"{text[:8]}31{text[10:]}Z"]))
)
odd_tags = st.fixed_dictionaries({"$date": times | st.just("2025-W01-1T00:00:00Z")}) | st.sampled_from(
    [
        {"$oid": 1},
        {"$oid": "a1" * 11 + "  "},
        {"$date": {"$numberLong": "-5"}},
        {"$date": {"$numberLong": "5"}, "a": 1},
        *[{"$numberLong": text} for text in ("-0", "1_0", " 1", "٣", "9" * 18, "9" * 19, 1)],
        *[{"$numberDecimal": text} for text in ("-0.00", "19.90", "1E+3", "1.", "x", 1)],
    ]
)
names = st.sampled_from(["a", "b", "é", "_id", "$a", "$date", '{"$', "\\u0000", "a", "b", "\0"])
values = st.recursive(
    scalars | odd_tags,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(names, inner, max_size=3),
    max_leaves=6,
)
documents = st.dictionaries(names.filter(lambda name: name != "$date"), values, max_size=4)
object_ids = st.binary(min_size=12, max_size=12).map(lambda id: {"$oid": id.hex()})
dates = st.fixed_dictionaries({"$date": times})
alike_documents = st.lists(
    st.fixed_dictionaries(
        {"_id": object_ids, "by": st.fixed_dictionaries({"id": object_ids, "at": dates}), "rest": values},
        optional={"at": dates | object_ids},
    ),
    max_size=4,
)


def encode_cursor_response(batch: Any, name: str = "firstBatch") -> bytes:
    return encode_response(WireMessage(7, {}), {"cursor": {name: batch, "id": Int64(5), "ns": "a.é"}, "ok": 1.0})


@pytest.mark.parametrize(("in_cursor", "beside"), [({}, {}), ({"a": 1}, {}), ({}, {"b": 2})])
def test_fields_next_to_a_batch_keep_their_order(in_cursor: dict[str, int], beside: dict[str, int]) -> None:
    def body(batch: Any) -> dict[str, Any]:
        return {"cursor": {"nextBatch": batch, "id": Int64(0), "ns": "a.b", **in_cursor}, "ok": 1.0, **beside}

    made = encode_response(
        WireMessage(7, {}), body(build_document_array([bson.encode({"x": 1})])), encode_fields({"last": 3})
    )
    assert made[21:] == bson.encode(body([{"x": 1}]) | {"last": 3})


def check_against_reference(found: list[Any], name: str = "firstBatch") -> None:
    texts = [*map(encode_json, found)]
    try:
        plain = encode_cursor_response([*map(decode_to_bson_values, texts)], name)
    except InvalidDocument:
        with pytest.raises(InvalidDocument):
            encode_array(texts)
    else:
        assert encode_cursor_response(encode_array(texts), name) == plain


@example([{"a": {"$date": f"2025-02-{day}T00:00:00Z"}} for day in range(26, 30)], "nextBatch")
@given(st.lists(documents, max_size=3) | alike_documents, st.sampled_from(["firstBatch", "nextBatch"]))
@example(
    [{"a": 1, "_id": {"$date": "0001-01-01T00:00:00.001Z"}, "b": [{"$date": "1969-12-31T23:59:59.999Z"}]}], "nextBatch"
)
@example([{"a": {"$date": {"$numberLong": "5"}, "b": 1}}, {"a": {"$date": {"$numberLong": "5"}}}], "nextBatch")
def test_a_pre_encoded_response_equals_the_plain_encoding_whatever_was_learned(found: list[Any], name: str) -> None:
    layouts._layout_of.cache_clear()
    check_against_reference(found, name)
    for count in range(1, len(found) + 1):
        layouts._layout_of.cache_clear()
        check_against_reference(found[:count] * layouts.WALKS_BEFORE_LEARNING_MIN)
        check_against_reference(found)


def test_learned_documents_of_mixed_forms_are_not_walked(monkeypatch: pytest.MonkeyPatch) -> None:
    date, id = {"$date": "2025-01-31T00:00:00Z"}, {"$oid": "a1" * 12}
    found = [
        {"_id": id, "at": date, "lines": [{"price": {"$numberDecimal": "1.50"}, "by": [id, id]}, None]},
        {"_id": 1, "at": {"$date": {"$numberLong": "5"}}, "lines": {"count": {"$numberLong": "5"}}},
        {"_id": {"id": id}, "at": [[date]], "key": {"$binary": {"base64": "aGk=", "subType": "00"}}},
    ]
    layouts._layout_of.cache_clear()
    check_against_reference(found * layouts.WALKS_BEFORE_LEARNING_MIN)
    monkeypatch.delattr(layouts.Layout, "replace_others")
    check_against_reference(found)


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize(("count", "size"), [(0, 0), (3, 5 * CHUNK_BYTES), (300, 400), (40_001, 0)])
async def test_a_batch_of_any_size_equals_the_plain_encoding(count: int, size: int) -> None:
    texts = [encode_json({"text": "x" * size, "_id": number} if size else {}) for number in range(count)]
    parser = InputParser(lambda: 0)
    batch = await BsonBatchConverter(parser).convert(texts, NEVER_NS)
    assert encode_cursor_response(batch) == encode_cursor_response([*map(decode_to_bson_values, texts)])
    parser.close()


async def test_a_batch_is_the_same_whichever_of_its_documents_are_cached() -> None:
    random, parser = Random(1), InputParser(lambda: 0)
    converter = BsonBatchConverter(parser)
    texts = [encode_json({"_id": {"$numberLong": str(number)}, "text": "x" * number}) for number in range(300)]
    for number in range(200):
        batch = random.choices(texts, k=random.randrange(8))
        converted = converter.try_convert_inline(batch) if number % 2 else await converter.convert(batch, NEVER_NS)
        assert converted == encode_array(batch)
    parser.close()


def count_cache_hits(cache: BsonCache, numbers: range) -> int:
    """Read one batch through the cache, and return the number of hits."""
    texts = [encode_json({"_id": number}) for number in numbers]
    if (found := cache.look_up(texts, sum(map(len, texts)))) is None:
        return 0
    missed = [text for text, document in zip(texts, found, strict=True) if not document]
    assert cache.fill_in(texts, found, encode_array(missed)) == encode_array(texts)
    return len(texts) - len(missed)


def test_scans_leave_hot_documents_in_the_cache() -> None:
    cache = BsonCache(100 * ENTRY_OVERHEAD_BYTES)
    assert [count_cache_hits(cache, range(20)) for _ in range(3)] == [0, 0, 20]
    assert not any(count_cache_hits(cache, range(start, start + 10)) for start in [*range(1000, 1200, 10)] * 3)
    assert count_cache_hits(cache, range(20)) == 20


def test_a_full_cache_evicts_the_least_recently_used_documents() -> None:
    cache = BsonCache(100 * ENTRY_OVERHEAD_BYTES)
    for start in range(10, 500, 10):
        for _ in range(3):
            count_cache_hits(cache, range(10))
            count_cache_hits(cache, range(start, start + 10))
        assert cache.byte_count <= 100 * ENTRY_OVERHEAD_BYTES
    assert [count_cache_hits(cache, range(start, start + 10)) for start in (0, 10, 490)] == [10, 0, 10]
