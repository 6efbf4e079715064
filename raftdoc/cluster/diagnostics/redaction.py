"""Redacts what diagnostics report about a request.

The log, the slow log, the profiler, the list of running requests and `explain` all use `redact`.

It works from allowlists. A field is kept only if a table here names it, and a part of a query only where the grammar
says that it is a field name or an operator. So a new field, option or stage is hidden until it is added here.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from enum import IntEnum
from functools import partial
from typing import Any, Final, TypeAlias

REDACTED: Final = "?"
"""Placeholder for a redacted value."""

Redactor: TypeAlias = Callable[[Any], Any]


class DisclosureLevel(IntEnum):
    """How much a reader may learn about a request. Each level includes the lower ones."""

    NOTHING = 0
    """Who sent the request, and how long it took."""
    NAMES = 1
    """The database, the collection, and the field names and operators of the query."""
    COSTS = 2
    """The plan, and the numbers of documents and keys examined. The node's log has this level."""
    VALUES = 3
    """Everything."""


def redact(record: Mapping[str, Any], disclosure: DisclosureLevel) -> dict[str, Any]:
    """Return a request's record, reduced to what the given disclosure level allows.

    A known field that the reader may not see becomes null, or an empty list. An unknown field is dropped.
    """
    if disclosure is DisclosureLevel.VALUES:
        return dict(record)
    redacted = {}
    for name, value in record.items():
        if name in _RECORD_FIELDS:
            needed, redactor = _RECORD_FIELDS[name]
            if value is not None and disclosure >= needed:
                redacted[name] = redactor(value)
            else:
                redacted[name] = [] if isinstance(value, list) else None
    return redacted


def _keep(value: Any) -> Any:
    return value


def _hide(value: Any) -> Any:
    """Hide a literal. The keys of a literal object are data too."""
    return [REDACTED] * bool(value) if isinstance(value, list) else REDACTED


def _redact_list(redactor: Redactor, value: Any) -> Any:
    if not isinstance(value, list):
        return REDACTED
    items = [redactor(item) for item in value]
    # Queries that differ only in the length of a list of values have the same shape.
    return _hide(items) if all(item == REDACTED for item in items) else items


def _redact_fields(redactor: Redactor, value: Any) -> Any:
    """Redact an object whose keys are the names of fields or options."""
    return {name: redactor(item) for name, item in value.items()} if isinstance(value, dict) else REDACTED


def _redact_by_name(table: Mapping[str, Redactor], default: Redactor, value: Any) -> Any:
    """Redact an object whose keys are names, and choose the redactor of each value by its name."""
    if not isinstance(value, dict):
        return REDACTED
    return {name: table.get(name, default)(item) for name, item in value.items()}


def _redact_known_fields(table: Mapping[str, Redactor], value: Any) -> Any:
    return {name: table[name](item) for name, item in value.items() if name in table}


def _has_only_operators(value: Any) -> bool:
    return isinstance(value, dict) and all(_OPERATOR_PATTERN.fullmatch(name) for name in value)


# Queries --------------------------------------------------------------------------------------------


def _redact_count(value: Any) -> Any:
    return value if type(value) is int else REDACTED


def _redact_direction(value: Any) -> Any:
    return value if value in (1, -1) else _redact_expression(value)


def _redact_filter(value: Any) -> Any:
    return _redact_by_name(_FILTER_OPERATORS, _redact_condition, value)


def _redact_condition(value: Any) -> Any:
    """Redact a filter's condition on one field, which is either operators or a literal."""
    return _redact_by_name(_CONDITION_OPERATORS, _hide, value) if _has_only_operators(value) else _hide(value)


def _redact_expression(value: Any) -> Any:
    if _has_only_operators(value):
        return _redact_by_name({"$literal": _hide}, _redact_expression, value)
    return _redact_list(_redact_expression, value)


def _redact_stage(value: Any) -> Any:
    return _redact_by_name(_STAGES, _redact_expression, value) if _has_only_operators(value) else REDACTED


def _redact_plan(plan: Any) -> Any:
    return _redact_known_fields(_PLAN_FIELDS, plan)


_OPERATOR_PATTERN: Final = re.compile(r"\$[a-zA-Z][a-zA-Z0-9]*")
_redact_sort: Final = partial(_redact_fields, _redact_direction)
_redact_pipeline: Final = partial(_redact_list, _redact_stage)
_redact_named_expressions: Final = partial(_redact_fields, _redact_expression)

_FILTER_OPERATORS: Final[Mapping[str, Redactor]] = {
    **dict.fromkeys(("$and", "$or", "$nor"), partial(_redact_list, _redact_filter)),
    "$expr": _redact_expression,
}
_CONDITION_OPERATORS: Final[Mapping[str, Redactor]] = {"$not": _redact_condition, "$elemMatch": _redact_filter}
_STAGES: Final[Mapping[str, Redactor]] = {
    "$match": _redact_filter,
    "$sort": _redact_sort,
    "$limit": _redact_count,
    "$skip": _redact_count,
    "$facet": partial(_redact_fields, _redact_pipeline),
    **dict.fromkeys(("$lookup", "$unionWith"), partial(_redact_by_name, {"pipeline": _redact_pipeline}, _hide)),
    **dict.fromkeys(("$project", "$addFields", "$set", "$group"), _redact_named_expressions),
}
_QUERY_FIELDS: Final[Mapping[str, Redactor]] = {
    "filter": _redact_filter,
    "pipeline": _redact_pipeline,
    "projection": _redact_named_expressions,
    "sort": _redact_sort,
    "limit": _redact_count,
    "skip": _redact_count,
    **dict.fromkeys(("search", "hint", "collation", "let", "comment"), _hide),
}
_PLAN_FIELDS: Final[Mapping[str, Redactor]] = {
    **dict.fromkeys(("access", "index", "direction", "sort", "documents"), _keep),
    **dict.fromkeys(("range_count", "filter_is_in_ranges", "filters_keys", "estimated_keys", "cost"), _keep),
    "ranges": lambda _ranges: [],
    "branches": lambda branches: [_redact_plan(branch) for branch in branches],
}
_RECORD_FIELDS: Final[Mapping[str, tuple[DisclosureLevel, Redactor]]] = {
    **dict.fromkeys(("id", "request_id", "node", "operation", "user", "address"), (DisclosureLevel.NOTHING, _keep)),
    **dict.fromkeys(("started_ms", "age_ms", "took_ms", "can_cancel"), (DisclosureLevel.NOTHING, _keep)),
    **dict.fromkeys(("status", "code", "returned", "trace_id", "waits", "conflicts"), (DisclosureLevel.NOTHING, _keep)),
    **dict.fromkeys(("database", "collection"), (DisclosureLevel.NAMES, _keep)),
    "query": (DisclosureLevel.NAMES, partial(_redact_known_fields, _QUERY_FIELDS)),
    **dict.fromkeys(("docs_examined", "keys_examined", "prepared", "scatter"), (DisclosureLevel.COSTS, _keep)),
    "plan": (DisclosureLevel.COSTS, _redact_plan),
    **dict.fromkeys(("rejected", "advice", "document"), (DisclosureLevel.VALUES, _keep)),
}
"""For each field of a record: the level required to see it, and the function that redacts its values."""
