"""Responses assembled from pre-encoded bytes equal the codec's encoding of the plain values."""

from __future__ import annotations

from typing import Any

import bson
import pytest
from bson.int64 import Int64
from hypothesis import example, given
from hypothesis import strategies as st

from raftdoc.document import encode_json
from raftdoc.errors import InvalidDocument
from raftdoc.gateway.codec.cache import ENTRY_OVERHEAD_BYTES, BsonCache
from raftdoc.gateway.codec.converter import CACHE_LOOKUP_DOCUMENTS_MAX, BsonBatchConverter
from raftdoc.gateway.codec.encoding import BATCHED_DOCUMENTS_MIN, CHUNK_BYTES, build_document_array, encode_documents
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
odd_tags = st.fixed_dictionaries({"$date": times | st.just("2025-W01-1T00:00:00Z")}) | st.just({"$oid": 1})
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
    min_size=BATCHED_DOCUMENTS_MIN,
    max_size=BATCHED_DOCUMENTS_MIN,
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


@example(
    [{"a": {"$date": "2025-01-31T00:00:00.001Z"}, "b": [{"$oid": "a1" * 12}]}] * BATCHED_DOCUMENTS_MIN, "nextBatch"
)
@example([{"a": {"$date": f"2025-02-{day}T00:00:00Z"}} for day in range(26, 30)], "nextBatch")
@given(st.lists(documents, max_size=3) | alike_documents, st.sampled_from(["firstBatch", "nextBatch"]))
@example(
    [{"a": 1, "_id": {"$date": "0001-01-01T00:00:00.001Z"}, "b": [{"$date": "1969-12-31T23:59:59.999Z"}]}], "nextBatch"
)
def test_a_pre_encoded_response_equals_the_plain_encoding(found: list[Any], name: str) -> None:
    texts = [*map(encode_json, found)]
    try:
        plain = encode_cursor_response([*map(decode_to_bson_values, texts)], name)
    except InvalidDocument:
        with pytest.raises(InvalidDocument):
            encode_documents(texts)
    else:
        assert encode_cursor_response(build_document_array(encode_documents(texts)), name) == plain


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize(
    ("count", "size"), [(0, 0), (3, CHUNK_BYTES), (300, 400), (CACHE_LOOKUP_DOCUMENTS_MAX + 1, 0), (20_001, 0)]
)
async def test_a_batch_of_any_size_is_the_same_with_a_cold_or_warm_cache(count: int, size: int) -> None:
    texts = [encode_json({"_id": number, "text": "x" * size} if size else {}) for number in range(count)]
    parser = InputParser(lambda: 0)
    converter = BsonBatchConverter(parser)
    for batch in (texts[::2], texts[::2], texts, texts, texts):
        assert encode_cursor_response(await converter.convert(batch, NEVER_NS)) == encode_cursor_response(
            [*map(decode_to_bson_values, batch)]
        )
    parser.close()


def count_cache_hits(cache: BsonCache, numbers: range) -> int:
    """Read documents through the cache, and return the number of hits."""
    texts = [encode_json({"_id": number}) for number in numbers]
    found = cache.get_each(texts)
    for number, text, document in zip(numbers, texts, found, strict=True):
        assert document in (b"", bson.encode({"_id": number}))
        if not document:
            cache.offer(text, bson.encode({"_id": number}))
    return sum(map(bool, found))


def test_scans_leave_hot_documents_in_the_cache() -> None:
    cache = BsonCache(100 * ENTRY_OVERHEAD_BYTES)
    assert [count_cache_hits(cache, range(20)) for _ in range(3)] == [0, 0, 20]
    assert [count_cache_hits(cache, range(1000, 1200)) for _ in range(3)] == [0, 0, 0]
    assert count_cache_hits(cache, range(20)) == 20


def test_a_full_cache_evicts_the_least_recently_used_documents() -> None:
    cache = BsonCache(100 * ENTRY_OVERHEAD_BYTES)
    for start in range(10, 500, 10):
        for _ in range(3):
            count_cache_hits(cache, range(10))
            count_cache_hits(cache, range(start, start + 10))
        assert cache.byte_count <= 100 * ENTRY_OVERHEAD_BYTES
    assert [count_cache_hits(cache, range(start, start + 10)) for start in (0, 10, 490)] == [10, 0, 10]
