"""Translates read requests into pipelines, which is how they are run on a view."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import orjson

from raftdoc.document.path import is_array_index
from raftdoc.errors.mongo_codes import NO_TEXT_INDEX
from raftdoc.query.pipeline_specs import split_write_stage
from raftdoc.query.sort import NATURAL
from raftdoc.query.stages.plain import FIND_PROJECT_STAGE
from raftdoc.query.values.literals import invalid_query_error

POSITION_DIGITS_MAX: Final = 9
"""No array is long enough for a position with more digits, and `$arrayElemAt` would reject it."""


def reject_text_on_view(kind: str, query: Any) -> None:
    """Raise InvalidQuery if a find or distinct on a view uses `$text`. As in MongoDB, only a
    pipeline may attempt that.
    """
    selection = query.selection if kind == "distinct" else query
    if kind in ("find", "distinct") and selection.filter.text is not None:
        detail = "text index required for $text query, but a view has none: search the collection below it"
        raise invalid_query_error(detail, "/filter", NO_TEXT_INDEX)


def request_to_pipeline(kind: str, body: Mapping[str, Any]) -> list[Any]:
    """Return the stages for the valid body of a count, a distinct, an aggregate or an explain."""
    if "pipeline" in body:
        return [*split_write_stage(body["pipeline"])[0]]
    if kind == "count":
        return [*_match_stages(body), {"$count": "count"}]
    if kind == "distinct":
        return [*_match_stages(body), *_distinct_stages(body["field"])]
    return find_to_pipeline(body, body.get("skip") or 0, body.get("limit") or 0)


def find_to_pipeline(body: Mapping[str, Any], skip: int, limit: int) -> list[Any]:
    """Return the stages for a validated find body. A limit of 0 means no limit."""
    sort = None if body.get("sort") == {NATURAL: 1} else body.get("sort")
    stages = {"$sort": sort, "$skip": skip, "$limit": limit}
    if _has_find_only_operator(projection := body.get("projection")):
        stages[FIND_PROJECT_STAGE] = [projection, body.get("filter") or {}]
    else:
        # The planner knows this stage.
        stages["$project"] = projection
    # Put a sort by `$natural` before the `$match`, because it is valid only as the first stage.
    first = [{"$sort": stages.pop("$sort")}] if sort and NATURAL in sort else []
    return [*first, *_match_stages(body), *[{name: spec} for name, spec in stages.items() if spec]]


def extract_result_fields(kind: str, documents: list[bytes]) -> dict[str, Any]:
    """Return the members of the answer to a count or a distinct, from the result of its pipeline."""
    if kind == "count":
        return {"count": orjson.loads(documents[0])["count"] if documents else 0}
    return {"values": [orjson.loads(document)["_id"] for document in documents]}


def _has_find_only_operator(projection: Any) -> bool:
    return isinstance(projection, dict) and any(
        name in ("$slice", "$elemMatch") or name.endswith(".$") or _has_find_only_operator(value)
        for name, value in projection.items()
    )


def _match_stages(body: Mapping[str, Any]) -> list[Any]:
    return [{"$match": body["filter"]}] if body.get("filter") else []


def _distinct_stages(field: str) -> list[Any]:
    """Return the stages that make one document of each value at a path. The elements of arrays count as values."""
    stages: list[Any] = []
    names = field.split(".")
    for depth, name in enumerate(names):
        member = {"$getField": {"field": {"$literal": name}, "input": "$v" if depth else "$$ROOT"}}
        if depth:
            stages.append({"$match": {"$expr": {"$eq": [{"$type": "$v"}, "object"]}}})
        stages.append({"$replaceWith": {"v": member}})
        if depth + 1 < len(names) and is_array_index(index := names[depth + 1]) and len(index) <= POSITION_DIGITS_MAX:
            # The next name can also be a position. Add that element in an object, as a field with this name.
            element = {index: {"$arrayElemAt": ["$v", int(index)]}}
            stages.append({"$set": {"v": {"$cond": [{"$isArray": "$v"}, {"$concatArrays": ["$v", [element]]}, "$v"]}}})
        stages.append({"$unwind": {"path": "$v", "preserveNullAndEmptyArrays": True}})
    return [*stages, {"$match": {"v": {"$exists": True}}}, {"$group": {"_id": "$v"}}, {"$sort": {"_id": 1}}]
