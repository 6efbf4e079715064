"""Records which documents of another collection a join depends on, if the request tracks that: see `JoinedReads`.

The records describe what the stage needs, not how it finds it: a join that reads a whole collection into a hash table
still depends only on the documents whose values it looks up.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Any, Final, NamedTuple

from raftdoc.document.json_writer import encode_json
from raftdoc.errors import InvalidQuery
from raftdoc.limits import KIB
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.equalities import implied_equalities
from raftdoc.query.filters.portable import extract_portable_conditions
from raftdoc.query.joined_reads import NO_CONDITIONS
from raftdoc.query.stages.bound_filters import substitute_variables
from raftdoc.query.stages.plain import Match
from raftdoc.query.stages.stage import JoinEquality, Stage

CONDITION_BYTES_MAX: Final = 4 * KIB
"""A longer condition is left out, because it would be repeated for each list of values."""


class _LeadingFilters(NamedTuple):
    """The filters with which the pipeline of a join begins."""

    stages: Sequence[Stage]
    """Retained so that their `id`, which is the cache key, is not reused."""
    constant: bytes
    """The conditions that are the same for each document, as a JSON array."""
    expressions: list[Any]


_NO_FILTERS: Final = _LeadingFilters((), NO_CONDITIONS, [])


def record_join_read(
    collection: str | None, stages: Sequence[Stage], context: EvaluationContext, equality: JoinEquality | None = None
) -> None:
    """Record that `stages` run over a collection's documents: those that match `equality`, or all if it is None."""
    reads = context.budget.joined_reads
    if reads is None or collection is None:
        return
    filters = reads.parsed.get(id(stages)) if stages else _NO_FILTERS
    if filters is None:
        filters = reads.parsed[id(stages)] = _extract_leading_filters(stages)
    required = (
        implied_equalities({"$and": substitute_variables(filters.expressions, context)}) if filters.expressions else {}
    )
    if equality is not None:
        required[".".join(equality.path)] = [*equality.values]
    reads.add(collection, filters.constant, required)


def record_collection_access(collection: str, context: EvaluationContext) -> None:
    """Record an access to a collection. Safety: a stage that has recorded nothing narrower depends on the whole
    collection.
    """
    if context.budget.joined_reads is not None:
        context.budget.joined_reads.add_whole_collection(collection)


def _extract_leading_filters(stages: Sequence[Stage]) -> _LeadingFilters:
    first = takewhile(lambda stage: isinstance(stage, Match), stages)
    constant, expressions = [], []
    for name, value in _conjuncts({"$and": [stage.spec for stage in first if isinstance(stage, Match)]}):
        if name == "$expr":
            expressions.append(value)
        elif len(encode_json(value)) <= CONDITION_BYTES_MAX:
            # A condition that refers to a variable is not a valid filter on its own, and is skipped.
            with suppress(InvalidQuery):
                if (portable := extract_portable_conditions({name: value})) is not None:
                    constant.append(portable)
    return _LeadingFilters(stages, encode_json(constant), expressions)


def _conjuncts(filter: Any) -> Iterator[tuple[str, Any]]:
    for name, value in filter.items():
        if name == "$and":
            for part in value:
                yield from _conjuncts(part)
        else:
            yield name, value
