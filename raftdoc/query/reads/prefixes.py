"""A read with a limit depends only on documents that do not sort after its last result. This module expresses that as a
filter.

    prefix.build_filter_up_to({"_id": 7, "at": 3})    sorted by {"at": 1}: neither at > 3, nor at == 3 and _id > 7

Filters and sorts compare differently: `$gt` stays within one type, and matches any element of an array. So the filter
excludes only documents that certainly sort later. A document with an array in a sort field is never excluded.

No filter can express an insertion order, so `database.read_set` does not narrow a read in that order.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from raftdoc.document import JsonValue, encode_json
from raftdoc.document.path import Path, is_object
from raftdoc.document.types import VALUE_TYPES
from raftdoc.query.filters.ast import find_vector_search_node
from raftdoc.query.plans.orders import ID_PATH
from raftdoc.query.reads.find import FindQuery
from raftdoc.query.reads.head import split_pipeline_head
from raftdoc.query.reads.requests import AggregateQuery, ReadRequest
from raftdoc.query.reads.selection import Selection
from raftdoc.query.sort import Sort, SortField
from raftdoc.query.stages.plain import Match
from raftdoc.query.stages.rewrite import optimize_stages
from raftdoc.query.values.regex import is_pattern
from raftdoc.query.values.type_names import type_name
from raftdoc.read_sets.equalities import equality_key_of

COMPARED_SORT_FIELDS_MAX: Final = 4
"""Later fields of a sort are not compared: the filter grows with the square of their number."""
VALUE_BYTES_MAX: Final = 512
_TYPE_RANKS: Final = {each.name: each.rank for each in VALUE_TYPES}
_NOT_ARRAY_CONDITION: Final[JsonValue] = {"$not": {"$type": "array"}}
_ARRAY_MARKER: Final[list[Any]] = []


class ResultPrefix(NamedTuple):
    """The first documents that match a filter, in the order of a sort and then of their ids."""

    filter: dict[str, Any]
    sort: Sort | None
    skip: int
    limit: int
    shows_order: bool
    """Whether the read returns these documents including their sort fields."""

    @property
    def fields(self) -> list[SortField]:
        """The sort fields that are compared, at most COMPARED_SORT_FIELDS_MAX."""
        fields = [*(() if self.sort is None else self.sort.fields), SortField(ID_PATH, is_descending=False)]
        return fields[: min(COMPARED_SORT_FIELDS_MAX, 1 + [field.path for field in fields].index(ID_PATH))]

    def build_last_document_query(self) -> dict[str, Any]:
        """Return the body of a find for the last document."""
        fields = () if self.sort is None else self.sort.fields
        sort = {".".join(path): -1 if is_descending else 1 for path, is_descending in fields}
        return {"filter": self.filter, "sort": sort, "skip": self.skip + self.limit - 1, "limit": 1}

    def build_filter_up_to(self, last: dict[str, Any]) -> dict[str, Any]:
        """Return the filter, narrowed to the documents that may sort at or before `last`."""
        later: list[JsonValue] = []
        same: list[JsonValue] = []
        for path, is_descending in self.fields:
            value = _sort_value_at(last, path)
            if not _is_comparable(value):
                break
            # An id is never an array.
            prefixes = [] if path == ID_PATH else [".".join(path[:stop]) for stop in range(1, len(path) + 1)]
            same += [dict.fromkeys(prefixes, _NOT_ARRAY_CONDITION)] if prefixes else []
            name = ".".join(path)
            after: list[JsonValue] = [{name: each} for each in _conditions_after_value(value, is_descending)]
            later += [{"$and": [*same, {"$or": after}]}] if same else after
            same.append({name: {"$eq": value}})
        if not later:
            return self.filter
        if not self.filter:
            return {"$nor": later}
        # Keep a grant's filter in the outermost `$and`, so that the commit finds it there and does not add it again.
        conditions = self.filter["$and"] if self.filter.keys() == {"$and"} else [self.filter]
        return {"$and": [*conditions, {"$nor": later}]}


def find_result_prefix(read: ReadRequest[Any], limit: int | None) -> ResultPrefix | None:
    """Return the prefix of its own collection that a read depends on, or None if it depends on all matches.

    `limit` is the maximum number of documents that the caller takes from a find or a count. A pipeline has its own
    limit.
    """
    query = read.query
    if isinstance(selection := getattr(query, "selection", query), Selection) and (
        selection.filter.text or selection.filter.near_node
    ):
        return None
    if isinstance(query, AggregateQuery):
        return _find_pipeline_prefix(query)
    if limit is None:
        return None
    filter = _combine_filters([spec for name in ("filter", "exact_filter") if (spec := read.body.get(name))])
    if not isinstance(query, FindQuery):
        return ResultPrefix(filter, None, 0, limit, shows_order=False)
    prefix, projection = ResultPrefix(filter, query.sort, query.skip, limit, shows_order=True), query.projection
    keeps = projection is None or all(projection.is_field_unchanged(field.path[0]) for field in prefix.fields)
    return prefix._replace(shows_order=keeps)


def _find_pipeline_prefix(query: AggregateQuery) -> ResultPrefix | None:
    stages = optimize_stages(query.pipeline.stages)
    head = split_pipeline_head(stages)
    if head.limit is None or find_vector_search_node(head.filter.root) is not None:
        return None
    specs: list[Any] = [stage.spec for stage in stages[: head.filter_count] if isinstance(stage, Match)]
    return ResultPrefix(_combine_filters(specs), head.sort, head.skip, head.limit, shows_order=not head.rest.stages)


def _combine_filters(filters: list[Any]) -> dict[str, Any]:
    return {"$and": filters} if len(filters) > 1 else next(iter(filters), {})


def _sort_value_at(document: dict[str, Any], path: Path) -> Any:
    """Return the value by which a document sorts, or an array if the path runs through one."""
    value: Any = document
    for name in path:
        if isinstance(value, list) or name.startswith("$"):
            return _ARRAY_MARKER
        value = value.get(name) if is_object(value) else None
    return value


def _is_comparable(value: JsonValue) -> bool:
    """Return whether a value is short, and is treated as a literal in a filter comparison."""
    if value is None:
        return True
    return equality_key_of(value) is not None and not is_pattern(value) and len(encode_json(value)) <= VALUE_BYTES_MAX


def _conditions_after_value(value: JsonValue, is_descending: bool) -> list[JsonValue]:
    """Return alternative conditions that match the non-array values that sort after `value`."""
    rank = _TYPE_RANKS[type_name(value)]
    types: list[JsonValue] = [
        name for name, other in _TYPE_RANKS.items() if (other < rank if is_descending else other > rank)
    ]
    conditions: list[Any] = [{"$lt" if is_descending else "$gt": value}, *([{"$type": types}] if types else [])]
    if "null" in types:
        # A missing field sorts as null, but has no type.
        conditions.append({"$exists": False})
    return conditions
