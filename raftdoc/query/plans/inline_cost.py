"""Decides which read requests are *brief*, meaning that no step takes long for documents of ordinary size.

Filtering or projecting one document is a single step that cannot be interrupted. Brief requests may run on the event
loop, and all others run in a thread. The decision uses only the request, and takes a few microseconds. A brief request
is small, and uses only operators whose work is proportional to the document.
"""

from __future__ import annotations

import re
from typing import Any, Final

from raftdoc.primitives.type_tags import TAGS
from raftdoc.query.values.regex import PATTERN_TAG, literal_prefix

SPEC_PARTS_MAX: Final = 48
"""The maximum number of fields and array elements in the whole request."""
STRING_LENGTH_MAX: Final = 1000
LARGE_DOCUMENT_BYTES: Final = 16 * 1024
"""A larger document may make a brief request take longer than a millisecond: see `QueryBudget.on_loop`."""
VECTOR_ELEMENTS_MAX: Final = 2048
VECTOR_BYTES_MAX: Final = 24 * 1024
"""A `queryVector` up to these sizes counts as one part: nothing is compiled for its elements."""
BSON_ELEMENT_BYTES: Final = 14
"""The maximum BSON size of one double in such an array."""
_VECTOR_SEARCH_PREFIX: Final = re.compile(rb'\{"pipeline": ?\[\{"\$vectorSearch": ?\{[^][{}]{0,200}"queryVector": ?\[')

INLINE_OPERATORS: Final = frozenset(
    {
        "$eq", "$ne", "$gt", "$gte", "$lt", "$lte", "$in", "$nin", "$exists", "$type", "$size", "$all", "$mod",
        "$and", "$or", "$nor", "$not", "$elemMatch", "$slice", "$comment",
        "$match", "$project", "$set", "$addFields", "$unset", "$limit", "$skip", "$count", "$sort", "$group", "$sample",
        "$add", "$subtract", "$multiply", "$divide", "$cond", "$ifNull", "$literal",
        "$sum", "$avg", "$min", "$max", "$first", "$last",
        "$text", "$search", "$language", "$caseSensitive", "$diacriticSensitive", "$meta",
        "$near", "$nearSphere", "$geoNear", "$geometry", "$minDistance", "$maxDistance",
        *(TAGS - {PATTERN_TAG}), "$numberInt", "$uuid",
    }
)  # fmt: skip
INLINE_STAGE_OPERATORS: Final = INLINE_OPERATORS | {
    "$lookup", "$unwind", "$expr", "$literal", "$cond", "$ifNull", "$arrayElemAt"
}  # fmt: skip
"""The operators of a brief pipeline. A join leaves the event loop at `context.JOINED_BYTES_MAX`."""


def has_too_many_parts(asked: Any, parts_max: int) -> bool:
    """Return whether a request, or a part of one, has more members and elements than the limit."""
    left, part_count = [asked], 0
    while left:
        node = left.pop()
        if isinstance(node, (dict, list)):
            part_count += len(node)
            if part_count > parts_max:
                return True
            left += node.values() if isinstance(node, dict) else node
    return False


def can_run_inline(asked: Any, operators: frozenset[str] = INLINE_OPERATORS) -> bool:
    """Return whether a request, or a part of one, is brief. `asked` consists of JSON values."""
    # Breadth-first traversal: the list grows during the loop, and holds the request and all parts found so far.
    parts = [asked]
    for node in parts:
        if isinstance(node, str):
            if len(node) > STRING_LENGTH_MAX:
                return False
        elif isinstance(node, (dict, list)):
            if len(parts) + len(node) > SPEC_PARTS_MAX + 1:
                return False
            if isinstance(node, list):
                parts += node
                continue
            for name in node:
                if name[:1] == "$" and name not in operators and not _is_literal_prefix_regex(node, name):
                    if name != "$vectorSearch" or len(node) > 1 or not has_short_vector(search := node[name]):
                        return False
                    parts.append({**search, "queryVector": None})
                    break
            else:
                parts += node.values()
    return True


def has_short_vector(search: Any) -> bool:
    """Return whether the operand of a `$vectorSearch` has a vector that counts as one part."""
    # A `match` statement with mapping patterns would be several times slower.
    vector = search.get("queryVector") if isinstance(search, dict) else None
    if isinstance(vector, list):
        return len(vector) <= VECTOR_ELEMENTS_MAX
    binary = vector.get("$binary") if isinstance(vector, dict) else None
    text = binary.get("base64") if isinstance(binary, dict) else None
    return isinstance(text, str) and len(text) <= VECTOR_BYTES_MAX


def vector_bytes(body: bytes) -> int:
    """Return how many bytes of an aggregation's JSON are known to be the numbers of a short `queryVector`."""
    if (before := _VECTOR_SEARCH_PREFIX.match(body)) is None:
        return 0
    start = before.end()
    stop = body.find(b"]", start, start + VECTOR_BYTES_MAX)
    return stop - start if stop >= 0 and all(body.find(mark, start, stop) < 0 for mark in b'[{"') else 0


def bson_vector_bytes(pipeline: Any) -> int:
    """Return about how many bytes of a pipeline's BSON are the numbers of a short `queryVector`."""
    match pipeline:
        case [{"$vectorSearch": search}, *_] if has_short_vector(search):
            vector = search["queryVector"]
            if not isinstance(vector, list):
                return len(vector["$binary"]["base64"]) * 3 // 4
            return BSON_ELEMENT_BYTES * len(vector) if {float}.issuperset(map(type, vector)) else 0
    return 0


def _is_literal_prefix_regex(condition: dict[str, Any], name: str) -> bool:
    """Return whether an operator belongs to a regex that only matches a literal prefix."""
    if name in ("$regex", "$options"):
        return literal_prefix(condition.get("$regex"), condition.get("$options", "")) is not None
    pattern = condition[name] if name == PATTERN_TAG else None
    return isinstance(pattern, dict) and literal_prefix(pattern.get("pattern"), pattern.get("options")) is not None
