"""Expensive requests that stay within the documented limits. `raftdoc bench --workload neighbours` runs them.

Each represents one class of work: many conditions on many elements, loops in expressions, long texts, sorts, joins,
many indexes, large documents, and updates that are executed during log apply. They need the collections that
`heavy_collections` defines.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from raftdoc.primitives.batching import fill_batches

ARRAYS = "arrays"
"""100 documents with 2,000 numbers each."""
LONG_ARRAYS = "long-arrays"
"""60 documents with 10,000 numbers each."""
NESTED = "nested"
"""100 documents with arrays of objects with arrays."""
ROWS = "rows"
"""Ordinary documents, one per key of the load test, with three indexes."""
OBJECTS = "objects"
"""60 documents with 8,000 small objects each."""
TEXTS = "texts"
"""20 documents with a text of 60,000 characters each."""
MANY_INDEXES = "many-indexes"
"""No documents, and 64 indexes."""
WIDE_INDEXES = "wide-indexes"
"""No documents, and 8 indexes of 32 fields below one array."""
LARGE = "large"
"""One document of about 900 KiB."""

BATCH_BYTES = 4 << 20


class HeavyCollection(NamedTuple):
    """The definition of a collection that heavy requests run against."""

    collection: str
    indexes: tuple[dict[str, Any], ...]
    documents: Callable[[], Iterator[dict[str, Any]]]

    def bodies(self) -> Iterator[bytes]:
        """Yield the documents as NDJSON bodies of a few MiB."""
        return map(b"\n".join, fill_batches(map(_encode, self.documents()), len, BATCH_BYTES))


class HeavyRequest(NamedTuple):
    """One expensive request. `path` is relative to its collection's URL."""

    name: str
    collection: str
    method: str
    path: str
    body: Callable[[], bytes]
    """Builds the body on demand, because some bodies are large."""
    content_type: str = "application/json"


def heavy_collections(key_count: int) -> tuple[HeavyCollection, ...]:
    """Return the collection definitions. The ROWS collection gets `key_count` documents."""
    three = tuple({"fields": {name: 1}} for name in ("n", "m", "s"))
    many = tuple({"fields": {f"f{number}": 1}} for number in range(64))
    wide = tuple(
        {"name": f"wide{number}", "fields": {f"items.f{number:02}{k}": 1 for k in range(32)}} for number in range(8)
    )
    return (
        HeavyCollection(ARRAYS, (), lambda: ({"_id": k, "a": list(range(2000))} for k in range(100))),
        HeavyCollection(LONG_ARRAYS, (), lambda: ({"_id": k, "a": list(range(10_000))} for k in range(60))),
        HeavyCollection(
            NESTED, (), lambda: ({"_id": k, "a": [{"b": list(range(40))} for _ in range(50)]} for k in range(100))
        ),
        HeavyCollection(OBJECTS, (), lambda: ({"_id": k, "a": [{"b": i} for i in range(8000)]} for k in range(60))),
        HeavyCollection(ROWS, three, lambda: map(_row, range(key_count))),
        HeavyCollection(TEXTS, (), lambda: ({"_id": k, "t": "ab" * 30_000} for k in range(20))),
        HeavyCollection(MANY_INDEXES, many, lambda: iter(())),
        HeavyCollection(WIDE_INDEXES, wide, lambda: iter(())),
        HeavyCollection(LARGE, (), lambda: iter([{"_id": "large", "a": [[k] * 5 for k in range(25_000)]}])),
    )


def _row(number: int) -> dict[str, Any]:
    return {"_id": number, "n": number, "m": number % 100, "s": f"{number * 7919 % 1_000_003:07}", "t": "x" * 320}


def _encode(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def _json(value: Any) -> Callable[[], bytes]:
    return partial(_encode, value)


def _range(count: int) -> dict[str, Any]:
    return {"$range": [0, count]}


def _map(count: int, each: Any, name: str = "this") -> dict[str, Any]:
    return {"$map": {"input": _range(count), "as": name, "in": each}}


def _query(name: str, collection: str, **members: Any) -> HeavyRequest:
    return HeavyRequest(name, collection, "POST", "query", _json(members))


def _aggregate(name: str, collection: str, *stages: dict[str, Any]) -> HeavyRequest:
    return HeavyRequest(name, collection, "POST", "aggregate", _json({"pipeline": stages}))


def _update(name: str, collection: str, update: Any, path: str = "update", **members: Any) -> HeavyRequest:
    return HeavyRequest(
        name, collection, "POST", path, _json({"filter": {}, "update": update, "multi": True, **members})
    )


def _conditions(count: int) -> dict[str, Any]:
    """Return a filter in which each condition scans all elements of `a` separately. Equality conditions would not."""
    return {"$nor": [{"a": {"$lt": -1 - k}} for k in range(count)]}


def _nested_conditions(count: int) -> dict[str, Any]:
    return {"a": {"$elemMatch": {"$or": [{"b": {"$elemMatch": {"$gt": 100 + k, "$lt": 50}}} for k in range(count)]}}}


def _schema() -> dict[str, Any]:
    keywords = {"bsonType": ["int", "long"], "minimum": 0, "maximum": 9999, "not": {"enum": [-1, -2, -3]}}
    return {"$jsonSchema": {"properties": {"a": {"items": {"allOf": [keywords] * 40}}}}}


def _with_64_fields(number: int) -> dict[str, Any]:
    return {f"f{k}": number * 64 + k for k in range(64)}


def _bulk(name: str, path: str, count: int) -> HeavyRequest:
    body = lambda: b"\n".join(map(_encode, map(_with_64_fields, range(count))))  # noqa: E731
    return HeavyRequest(name, MANY_INDEXES, "POST", path, body, "application/x-ndjson")


def _wide() -> bytes:
    return json.dumps({"items": [{"f000": k} for k in range(900)]}).encode()


def _patch() -> bytes:
    operations = [{"op": "test", "path": f"/a/{k * 40}", "value": [k * 40] * 5} for k in range(500)]
    operations += [{"op": "add", "path": "/a/0", "value": [k]} for k in range(500)]
    return json.dumps(operations).encode()


HEAVY: Final[Sequence[HeavyRequest]] = (
    _query("490 conditions", ARRAYS, filter=_conditions(490)),
    HeavyRequest("explain 490 conditions", ARRAYS, "POST", "explain", _json({"filter": _conditions(490)})),
    _query("$in of 4096", ARRAYS, filter={"a": {"$in": [-1 - k for k in range(4096)]}}),
    _query("$elemMatch in $elemMatch", NESTED, filter=_nested_conditions(100)),
    _query("$jsonSchema", ARRAYS, filter=_schema()),
    _query("long $regex", TEXTS, filter={"t": {"$regex": "(a|b)*c$"}}),
    _query("sort of all", ROWS, sort={"t": 1, "s": -1}, limit=10_000),
    _query("sort by arrays", LONG_ARRAYS, sort={"a": -1}, projection={"a": {"$slice": 1}}),
    _query("deep projection", NESTED, projection={f"a.b.c{k}": 0 for k in range(300)}),
    _query("10,000 documents", ROWS, limit=10_000),
    HeavyRequest("distinct", ROWS, "POST", "distinct", _json({"field": "s"})),
    HeavyRequest("get 10,000", ROWS, "POST", "get-many", _json({"ids": list(range(10_000))})),
    _aggregate("$map", LONG_ARRAYS, {"$project": {"n": {"$size": _map(150_000, 1)}}}),
    _aggregate("$map in $map", ARRAYS, {"$project": {"n": {"$size": _map(400, {"$size": _map(400, 1, "that")})}}}),
    _aggregate(
        "$reduce of texts",
        ARRAYS,
        {
            "$project": {
                "n": {
                    "$strLenCP": {
                        "$reduce": {
                            "input": _range(300),
                            "initialValue": "",
                            "in": {"$concat": ["$$value", "twenty characters or"]},
                        }
                    }
                }
            }
        },
    ),
    _aggregate("$zip", ARRAYS, {"$project": {"n": {"$size": {"$zip": {"inputs": [_range(30_000)] * 5}}}}}),
    _aggregate("$group", ROWS, {"$group": {"_id": "$m", "all": {"$push": "$n"}, "set": {"$addToSet": "$s"}}}),
    _aggregate(
        "$lookup",
        ROWS,
        {"$limit": 20},
        {"$lookup": {"from": ROWS, "localField": "m", "foreignField": "n", "as": "found"}},
        {"$count": "n"},
    ),
    _aggregate("$unwind", ARRAYS, {"$unwind": "$a"}, {"$group": {"_id": "$a", "n": {"$sum": 1}}}, {"$count": "n"}),
    _bulk("bulk into 64 indexes", "docs", 10_000),
    _bulk("atomic bulk into 64 indexes", "docs?atomic=true", 1500),
    HeavyRequest("8 indexes of 32 fields", WIDE_INDEXES, "POST", "docs", _wide),
    HeavyRequest("large document", LARGE, "PUT", "docs/new", _json({"a": [[[k]] for k in range(80_000)]})),
    HeavyRequest("JSON Patch", LARGE, "PATCH", "docs/large", _patch, "application/json-patch+json"),
    HeavyRequest(
        "$push to a large document",
        LARGE,
        "PATCH",
        "docs/large",
        _json({"$push": {"a": 1}}),
        "application/vnd.raftdoc.update+json",
    ),
    _update("$inc of all", ROWS, {"$inc": {"m": 1}}),
    _update("atomic $inc of 4,000", ROWS, {"$inc": {"m": 1}}, "update?atomic=true", filter={"_id": {"$lt": 4000}}),
    _update(
        "atomic $pull, 98 conditions",
        OBJECTS,
        {"$pull": {"a": {"$or": [{"b": -1 - k} for k in range(98)]}}},
        "update?atomic=true",
    ),
    _update("$addToSet", LONG_ARRAYS, {"$addToSet": {"a": {"$each": list(range(20_000, 24_000))}}}),
    _update("$push and $sort", LONG_ARRAYS, {"$push": {"a": {"$each": [5], "$sort": -1}}}),
    _update("update by pipeline", ARRAYS, [{"$set": {"b": {"$size": _map(20_000, 1)}}}]),
    HeavyRequest("deletion by range", ROWS, "POST", "delete", _json({"filter": {"n": {"$lt": 5000}}, "multi": True})),
)
