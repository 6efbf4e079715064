"""Tells the user that a request was sent to every shard, and which field would have avoided that."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from raftdoc.primitives.type_tags import REGEX_TAG, TAGS
from raftdoc.query.sharded.share import Scatter


def describe_scatter(
    scatter: Scatter | None, collection: str | None, query: Mapping[str, Any] | None
) -> dict[str, Any]:
    """Return the field `scatter` of an explanation or a slow request, or nothing if some shard was spared.

    `query` is the request's query on `collection`, which may be invalid.
    """
    if scatter is None:
        return {}
    field = scatter.shard_key
    if field is not None:
        advice = f"Name one value of the shard key {field} of {scatter.collection}, without a collation."
    elif scatter.collection == collection and (field := next(_find_fixed_fields(_leading_filter(query or {})), None)):
        advice = f"If {scatter.collection} were placed by the shard key {field}, one shard would serve this."
    else:
        field, advice = "_id", f"{scatter.collection} is placed by _id, so only a filter on that can spare shards."
    return {
        "scatter": {"collection": scatter.collection, "shards": scatter.shard_count, "field": field, "advice": advice}
    }


def _leading_filter(query: Mapping[str, Any]) -> object:
    match query.get("pipeline"):
        case [{"$match": filter}, *_]:
            return filter
    return query.get("filter")


def _find_fixed_fields(filter: object) -> Iterator[str]:
    """Yield the top-level fields for which a filter names one value. Booleans and null would make poor keys."""
    for name, condition in filter.items() if isinstance(filter, dict) else ():
        if name == "$and" and isinstance(condition, list):
            for each in condition:
                yield from _find_fixed_fields(each)
        elif name != "_id" and not name.startswith("$") and "." not in name:
            value = condition.get("$eq", condition) if isinstance(condition, dict) else condition
            if type(value) in (str, int, float) or (
                isinstance(value, dict) and not TAGS.isdisjoint(value) and REGEX_TAG not in value
            ):
                yield name
