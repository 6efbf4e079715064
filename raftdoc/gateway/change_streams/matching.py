"""Derives from a stream's pipeline which values a changed document must have. No I/O.

The feed then omits the other changes. It indexes the waiting streams by these values, so a write wakes only the streams
that it may concern, and it reads only one shard if a value belongs to the shard key. The pipeline still decides.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from typing import Any, Final

from raftdoc.database.changes.scope import LISTED_KEYS_MAX, RequiredKeys
from raftdoc.read_sets.equalities import required_keys

DOCUMENT_FIELDS: Final = ("fullDocument", "fullDocumentBeforeChange", "documentKey")
"""The fields of an event that hold a version of the changed document, or a part of it."""


def find_required_keys(stages: Sequence[dict[str, Any]]) -> RequiredKeys:
    """Return the keys that the leading `$match` stages of a valid pipeline without a collation require."""
    filters = [stage["$match"] for stage in takewhile(lambda stage: "$match" in stage, stages)]
    required = required_keys(_to_document_paths({"$and": filters}))
    return tuple([(path, tuple(sorted(keys))) for path, keys in required.items() if 0 < len(keys) <= LISTED_KEYS_MAX])


def _to_document_paths(filter: dict[str, Any]) -> dict[str, Any]:
    """Return the conditions on the changed document, with their paths in it. Each may hold for another version."""
    conditions = {}
    for name, condition in filter.items():
        field, _, path = name.partition(".")
        if name in ("$and", "$or"):
            conditions[name] = [*map(_to_document_paths, condition)]
        elif field in DOCUMENT_FIELDS and path and not path.startswith("$"):
            conditions[path] = condition
    return conditions
