"""Where a command asks for it, texts that differ only in letter case are the same; what would need more is refused."""

from __future__ import annotations

from typing import Any

import pytest
from pymongo.errors import OperationFailure

from raftdoc.gateway.options.collations import Collation
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.query.filters.filter import parse_filter

ENGLISH = {"locale": "en", "strength": 3}
WITHOUT_CASE = {"locale": "en", "strength": 2}


def found(filter: Any, document: Any, collation: Any = WITHOUT_CASE) -> bool:
    return parse_filter(Collation(collation).filter(filter), "").matches(document)


@pytest.mark.parametrize(
    "filter",
    [
        {"a": "X.Y"},
        {"a": {"$eq": "X.Y"}},
        {"a": {"$in": [1, "X.Y"]}},
        {"a": {"$not": {"$ne": "X.Y"}}},
        {"l": {"$all": ["P", "q"]}},
        {"l": {"$elemMatch": {"$eq": "P"}}},
        {"o": {"$elemMatch": {"t": "R"}}},
        {"$or": [{"a": "z"}, {"$and": [{"a": "X.Y"}, {"n": {"$gt": 1}}]}]},
        {"a": {"$nin": ["XaY"], "$exists": True}},
        {"a": {"$ne": "x.y\n"}},
        {"_id": {"$oid": "65f0a0a0a0a0a0a0a0a0a0a0"}},
        {"at": {"$gt": {"$date": "2020-01-01T00:00:00Z"}}},
    ],
)
def test_texts_are_equal_without_their_case(filter: Any) -> None:
    document = {
        "_id": {"$oid": "65f0a0a0a0a0a0a0a0a0a0a0"},
        "a": "x.y",
        "l": ["p", "Q"],
        "o": [{"t": "r"}],
        "n": 2,
        "at": {"$date": "2021-01-01T00:00:00Z"},
    }
    assert found(filter, document)


@pytest.mark.parametrize("spec", [{"strength": 2}, {}, {"locale": 5}, "en"])
def test_a_collation_without_a_locale_is_refused(spec: Any) -> None:
    with pytest.raises(CommandRefused, match="locale"):
        Collation(spec)


def test_accents_count_and_so_does_case_where_it_is_asked_for() -> None:
    assert found({"a": "É"}, {"a": "é"})
    assert not found({"a": "e"}, {"a": "é"})
    assert found({"a": "x"}, {"a": "x"}, ENGLISH)
    assert not found({"a": "X"}, {"a": "x"}, ENGLISH)


@pytest.mark.parametrize(
    "filter",
    [
        {"a": {"$gt": "x"}},
        {"a": {"b": "x"}},
        {"a": ["x"]},
        {"$expr": {"$eq": ["$a", "x"]}},
        {"a": {"$eq": "x", "$in": ["x", "y"]}},
    ],
)
def test_what_is_no_equality_of_texts_is_refused(filter: Any) -> None:
    with pytest.raises(CommandRefused):
        Collation(WITHOUT_CASE).filter(filter)


async def test_every_command_can_compare_without_case(orders: Any) -> None:
    await orders.insert_many([{"_id": 1, "sku": "Tea"}, {"_id": 2, "sku": "tea"}, {"_id": 3, "sku": "ink"}])
    asked = {"collation": WITHOUT_CASE}
    assert [each["_id"] async for each in orders.find({"sku": "TEA"}, **asked).sort([("sku", 1), ("_id", -1)])] == [
        2,
        1,
    ]
    assert await orders.count_documents({"sku": "TEA"}, **asked) == 2
    assert await orders.distinct("sku", {"_id": {"$lt": 3}}, **asked) == ["Tea"]
    assert (await orders.update_many({"sku": "TEA"}, {"$set": {"n": 1}}, **asked)).modified_count == 2
    assert (await orders.find_one_and_update({"sku": "INK"}, {"$set": {"n": 2}}, **asked))["_id"] == 3
    assert (await orders.delete_one({"sku": "INK"}, **asked)).deleted_count == 1


async def test_what_needs_an_order_of_texts_is_refused(orders: Any) -> None:
    await orders.insert_one({"_id": 1, "sku": "Tea"})
    asked = {"collation": WITHOUT_CASE}
    for command in (
        orders.find({}, **asked).sort("sku").to_list(),
        orders.find({}, {"l": {"$elemMatch": {"$eq": "x"}}}, **asked).to_list(),
        orders.aggregate([{"$group": {"_id": "$sku"}}], **asked),
        orders.update_one({"sku": "a"}, {"$set": {"n": 1}}, upsert=True, **asked),
        orders.update_one({"sku": "a"}, {"$pull": {"l": "x"}}, **asked),
        orders.find({"sku": "tea"}, **asked).explain(),
    ):
        with pytest.raises(OperationFailure, match="collation"):
            await command


def test_distinct_keeps_texts_that_a_filter_tells_apart() -> None:
    assert not found({"a": "MASSE"}, {"a": "Maße"})
    values = ["MASSE", "Masse", "Maße", "maße", "ΟΔΟΣ", "οδος"]
    assert Collation(WITHOUT_CASE).different(values) == ["MASSE", "Maße", "ΟΔΟΣ"]


async def test_an_update_does_not_order_texts_by_their_code_points(orders: Any) -> None:
    await orders.insert_one({"_id": 1, "sku": "apple", "n": 1})
    for update in ({"$max": {"sku": "Zoo"}}, {"$min": {"sku": "Zoo"}}, {"$push": {"l": {"$each": ["a"], "$sort": 1}}}):
        with pytest.raises(OperationFailure, match="collation"):
            await orders.update_one({}, update, collation=WITHOUT_CASE)
    await orders.update_one({}, {"$max": {"n": 2}, "$push": {"l": "a"}}, collation=WITHOUT_CASE)
    assert await orders.find_one({}) == {"_id": 1, "sku": "apple", "n": 2, "l": ["a"]}


def test_eq_finds_nothing_with_a_pattern() -> None:
    pattern = {"$regularExpression": {"pattern": "^x", "options": ""}}
    assert not found({"a": {"$eq": pattern}}, {"a": "xy"}, ENGLISH)


@pytest.mark.parametrize("first", [{"$comment": "why"}, {"$jsonSchema": {}}])
def test_fields_behind_an_operator_in_elem_match_have_the_collation(first: Any) -> None:
    assert found({"o": {"$elemMatch": first | {"t": "R"}}}, {"o": [{"t": "r"}]})


def test_elem_match_in_all_has_the_collation() -> None:
    with pytest.raises(CommandRefused, match="only compared for equality"):
        Collation(ENGLISH).filter({"l": {"$all": [{"$elemMatch": {"$gt": "A"}}]}})
    assert found({"l": {"$all": [{"$elemMatch": {"$eq": "A"}}]}}, {"l": ["a"]})


def test_distinct_compares_the_texts_in_objects_and_arrays_but_not_names_or_bytes() -> None:
    binaries = [{"$binary": {"base64": text, "subType": "00"}} for text in ("AAAA", "aaaa")]
    kept = [{"t": "A"}, {"T": "a"}, ["A", 1], ["a", True], *binaries]
    assert Collation(WITHOUT_CASE).different([*kept, {"t": "a"}, ["a", 1]]) == kept
