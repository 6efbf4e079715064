"""Decides whether a requested index conflicts with those of its collection, and says why.

Apply stores these messages under idempotency keys, so their wording belongs to the cluster version.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftdoc.document.json_writer import encode_json
from raftdoc.levels import Feature
from raftdoc.query.indexes.definition import ANALYSIS_OPTIONS, IndexDefinition
from raftdoc.query.indexes.text import are_both_text_indexes
from raftdoc.statemachine.commands.ops import Command

_IGNORED_OPTIONS: Final = frozenset({"tables", "positional", "driver_options", *ANALYSIS_OPTIONS})
"""The parts of a specification that never cause a conflict."""


def describe_conflict(command: Command, wanted: IndexDefinition, others: Sequence[IndexDefinition]) -> str:
    """Return an error message if an index conflicts with any of `others`, or "" otherwise.

    An index that has the same name and satisfies the request is not a conflict.
    """
    named = next((each for each in others if each.name == wanted.name), None)
    if command.level >= Feature.STRICTER_INDEXES:
        detail = _describe_overlap(wanted, others) if named is None else _describe_differences(wanted, named)
        return detail and f"in the collection {command.collection}, {detail}"
    if named is None:
        return _describe_overlap(wanted, others)
    is_same = named.is_same_index(wanted) and named.has_same_toggles(wanted)
    return "" if is_same else f"the index {named.name} exists with other fields or options"


def _describe_overlap(wanted: IndexDefinition, others: Sequence[IndexDefinition]) -> str:
    for other in others:
        if other.is_same_index(wanted):
            return f"the index {wanted.name} exists under the name {other.name}"
        if are_both_text_indexes(other, wanted):
            return f"a collection can have only one text index, and this one has {other.name}"
        if other.has_same_entries(wanted) and None not in (other.expire_after_s, wanted.expire_after_s):
            # Safety: the shorter expiry time would delete documents that the longer one is meant to keep.
            return f"the index {other.name} has the same fields as {wanted.name}, and another expiry time"
    return ""


def _describe_differences(wanted: IndexDefinition, existing: IndexDefinition) -> str:
    if existing.satisfies(wanted):
        return ""
    old, new = _format_options(existing), _format_options(wanted)
    differences = [
        f"{name} is {old.get(name, 'not set')}, but the request has {new.get(name, 'none')}"
        for name in old | new
        if old.get(name) != new.get(name)
    ]
    is_changeable = existing.has_same_entries(wanted._replace(unique=existing.unique))
    remedy = "Use change_index, or PATCH the index" if is_changeable else "Drop it, or choose another name"
    return f"the index {existing.name} exists with other fields or options: {'; '.join(differences)}. {remedy}"


def _format_options(index: IndexDefinition) -> dict[str, str]:
    options = index.to_specification().items()
    return {name: encode_json(value).decode() for name, value in options if name not in _IGNORED_OPTIONS}
