"""A huge value is converted to BSON in pieces, because each call of the library blocks all other threads."""

from __future__ import annotations

from typing import Any

import bson
import pytest
from bson.errors import BSONError
from hypothesis import given
from hypothesis import strategies as st
from pymongo.errors import OperationFailure

from raftdoc.gateway.codec import documents, encoding, pieces

from .test_change_streams import read_events

PIECE_VALUES = 100
NUMBERS = list(range(1_000))
HUGE = {"flat": NUMBERS, "nested": [[{"a": [NUMBERS]}]], "pairs": [[n, {"n": n}] for n in NUMBERS], "empty": [[]] * 999}

values = st.recursive(
    st.none() | st.integers(-(2**63), 2**63 - 1) | st.text(max_size=3),
    lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from(["a", "_id", "", "é", "0"]), inner),
)


def count_values(value: Any) -> int:
    members = value.values() if type(value) is dict else value if type(value) is list else ()
    return 1 + sum(map(count_values, members))


@given(st.lists(values), st.integers(1, 9))
def test_pieces_add_up_to_the_encoding_of_the_whole_value(elements: list[Any], piece_values: int) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pieces, "PIECE_VALUES", piece_values)
        for container in (elements, {"a": elements, "_id": 1}):
            assert pieces.encode_in_pieces(container) == bson.encode({"": container})[6:-1]


def test_invalid_name_of_a_huge_value_is_rejected() -> None:
    with pytest.raises(BSONError):
        pieces.encode_in_pieces({"a\0": [0] * pieces.PIECE_VALUES})


async def test_no_response_encodes_a_huge_value_in_one_call(orders: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    document, counts, encode = {"_id": 1, "value": HUGE, "arrays": [[NUMBERS]]}, [], bson.encode
    async with await orders.watch() as stream:
        await orders.insert_one(document)
        monkeypatch.setattr(pieces, "PIECE_VALUES", PIECE_VALUES)
        monkeypatch.setattr(encoding, "CHUNK_BYTES", PIECE_VALUES)
        monkeypatch.setattr(encoding, "SINGLE_ENCODE_BYTES_MAX", 2 * PIECE_VALUES)
        monkeypatch.setattr(bson, "encode", lambda value: counts.append(count_values(value)) or encode(value))
        assert (await read_events(stream, 1))[0]["fullDocument"] == document
    assert await orders.distinct("value") == [HUGE]
    assert await orders.distinct("arrays") == [[NUMBERS]]
    assert await orders.distinct("value.flat") == NUMBERS
    assert await orders.find_one(1) == document
    assert await (await orders.aggregate([{"$group": {"_id": 0, "all": {"$push": "$value"}}}])).to_list() == [
        {"_id": 0, "all": [HUGE]}
    ]
    assert await orders.find_one_and_delete({}) == document
    assert PIECE_VALUES <= max(counts) <= 3 * PIECE_VALUES


async def test_distinct_values_that_exceed_a_message_are_rejected_before_the_response_is_built(
    orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(documents, "MONGO_MESSAGE_BYTES_MAX", 1_000)
    await orders.insert_one({"numbers": NUMBERS})
    with pytest.raises(OperationFailure, match="the answer, as BSON,"):
        await orders.distinct("numbers")
