"""Carries document metadata (see `query.metadata`) through a pipeline, up to the last stage that reads it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from raftdoc.query.expressions.scope import Value
from raftdoc.query.metadata import METADATA_FIELD, SORTABLE_METADATA
from raftdoc.query.projections.projection import METADATA_REMOVING_PROJECTION
from raftdoc.query.stages.plain import Limit, Match, Project, Skip
from raftdoc.query.stages.rewrite import preserves_fields
from raftdoc.query.stages.sort import SortStage
from raftdoc.query.stages.stage import Stage

METADATA_DROPPING_STAGES: Final = frozenset(
    {"$group", "$bucket", "$bucketAuto", "$sortByCount", "$count", "$facet", "$unionWith"}
)
"""No metadata can be read after these stages."""


def propagate_metadata(stages: Sequence[Stage], specs: Sequence[Value], reader_count: int) -> list[Stage]:
    """Adapt the stages of a pipeline whose documents can have metadata. It is removed after the first `reader_count`
    stages, which may read it.
    """
    made = list(stages)
    first = made[0] if made else None
    if isinstance(first, Match) and first.filter.text is not None:
        if not reader_count:
            return made
        made[0] = first._replace(filter=first.filter.with_score_output())
    aliases: dict[str, str] = {}
    for position, (stage, spec) in enumerate(zip(stages, specs, strict=True)):
        if isinstance(stage, SortStage) and any(field.path[0] in aliases for field in stage.sort.fields):
            made[position], reader_count = _rewrite_as_metadata_sort(stage, aliases), max(reader_count, position + 1)
        elif not isinstance(stage, Limit | Skip):
            aliases = {name: meant for name, meant in aliases.items() if preserves_fields(stage, frozenset([name]))}
            aliases |= _find_score_aliases(spec)
    if not reader_count or METADATA_DROPPING_STAGES.isdisjoint(specs[reader_count - 1]):
        # Keep a sort adjacent to the skip and limit that follow it.
        while reader_count < len(made) and isinstance(made[reader_count], Limit | Skip):
            reader_count += 1
        if reader_count == len(made) or specs[reader_count].keys().isdisjoint(("$count", "$group")):
            made.insert(reader_count, Project(METADATA_REMOVING_PROJECTION))
    return made


def _find_score_aliases(spec: dict[str, Value]) -> dict[str, str]:
    """Return the fields that a stage sets to a score, each mapped to the name of that score."""
    ((name, members),) = spec.items()
    if name not in ("$project", "$set", "$addFields"):
        return {}
    named = {path: value.get("$meta") for path, value in members.items() if isinstance(value, dict) and "." not in path}
    return {path: meant for path, meant in named.items() if meant in SORTABLE_METADATA}


def _rewrite_as_metadata_sort(stage: SortStage, aliases: dict[str, str]) -> SortStage:
    """Return a sort by the scores themselves. It can then move before the stage that copies them, where an index
    provides the order.
    """
    fields = [
        field._replace(path=(METADATA_FIELD, aliases[field.path[0]], *field.path[1:]))
        if field.path[0] in aliases
        else field
        for field in stage.sort.fields
    ]
    return replace(stage, sort=stage.sort._replace(fields=tuple(fields)))
