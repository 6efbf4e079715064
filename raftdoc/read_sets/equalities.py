"""Extracts the values that a filter requires, as keys for a hash join of many filters with many documents.

    required_keys({"sku": "ink", "qty": {"$gt": 3}})       {"sku": {key of "ink"}}
    keys_at_path({"sku": ["ink", "pen"]}, "sku")           {key of "ink", key of "pen"}

A matching document has one of the required keys at each of these paths. The converse does not hold. Apply uses this
module since cluster version 3, so supporting another kind of condition needs a new cluster version. The Python client
and the gateway use it too.
"""

from __future__ import annotations

from typing import Any

from raftdoc.document import can_be_id, encode_key
from raftdoc.document.path import MISSING, values_at
from raftdoc.document.tagged import tag_of
from raftdoc.errors import InvalidDocument
from raftdoc.primitives.type_tags import REGEX_TAG


def required_keys(filter: Any) -> dict[str, set[bytes]]:
    """Return, by path, the keys of which a matching document must have at least one. The filter need not be valid."""
    required: dict[str, set[bytes]] = {}
    for name, value in filter.items() if isinstance(filter, dict) else ():
        if name == "$and" and isinstance(value, list):
            for part in value:
                required |= required_keys(part)
        elif name == "$or" and isinstance(value, list) and value:
            branches = [required_keys(branch) for branch in value]
            common = [path for path in branches[0] if all(path in branch for branch in branches)]
            required |= {path: {key for branch in branches for key in branch[path]} for path in common}
        elif not name.startswith("$") and (keys := _keys_of_condition(value)) is not None:
            required[name] = keys
    return required


def _keys_of_condition(condition: Any) -> set[bytes] | None:
    values = [condition]
    if isinstance(condition, dict) and "$eq" in condition:
        values = [condition["$eq"]]
    elif isinstance(condition, dict) and isinstance(condition.get("$in"), list):
        values = condition["$in"]
    keys = [key for value in values if (key := equality_key_of(value))]
    return set(keys) if len(keys) == len(values) else None


def equality_key_of(value: Any) -> bytes | None:
    """Return the key of a value that matches only by equality.

    Return None for null, an array, a regex or an operator.
    """
    if value is None or isinstance(value, list):
        return None
    if isinstance(value, dict) and tag_of(value) in (None, REGEX_TAG) and not can_be_id(value):
        return None
    try:
        return encode_key(value)
    except InvalidDocument:
        return None


def keys_at_path(document: dict[str, Any], path: str) -> set[bytes]:
    """Return the keys of the values that a filter compares at a path."""
    reached = values_at(document, tuple(path.split(".")))
    return {key for value in reached if value is not MISSING and (key := equality_key_of(value))}
