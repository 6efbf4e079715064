"""Checks the guarantees of `$out` (docs/reference/aggregation.md), on collections that nothing else writes to.

The key of an operation is its collection. There are two kinds:

    out       one request with all its attempts. Its value is an `OutGeneration`
    survey    a read of all documents in a consistent snapshot. Its result has a `GenerationSummary` for each generation

A request with an unknown outcome may take effect at any later time. Each takes effect completely or not at all.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftdoc.simulation.checkers.merges import find_mark_errors, precedes
from raftdoc.simulation.checkers.verdict import CheckReport, build_report
from raftdoc.simulation.history import Operation

OUT: Final = "out"
SUMMARY_READ: Final = "survey"
ATOMIC_WRITES_MAX: Final = 4096
"""The documented maximum number of writes and deletions that `$out` performs as one transaction."""
SUMMARY_STAGE: Final[dict[str, Any]] = {
    "$group": {"_id": "$generation", "first": {"$min": "$_id"}, "last": {"$max": "$_id"}, "size": {"$sum": 1}}
}


class OutGeneration(NamedTuple):
    """The output of one `$out`: documents with ids `first` to `last`, tagged with a unique generation."""

    generation: int
    first: int
    last: int


class GenerationSummary(NamedTuple):
    """The documents of one generation that a survey has found."""

    generation: int
    first: int
    last: int
    size: int


def to_generation_summaries(groups: Sequence[Mapping[str, int]]) -> list[list[int]]:
    """Convert the documents returned by `SUMMARY_STAGE` to the result of a survey."""
    return sorted([one["_id"], one["first"], one["last"], one["size"]] for one in groups)


def check_outputs(history: Sequence[Operation]) -> CheckReport:
    """Check that the requests on each collection explain its surveys, or its marks (`merges`)."""
    by_key: dict[str | None, list[Operation]] = defaultdict(list)
    for one in history:
        by_key[one.key].append(one)
    illegal: list[str] = []
    for own in by_key.values():
        outs = {OutGeneration(*one.value).generation: one for one in own if one.f == OUT and one.type != "fail"}
        surveys = [one for one in own if one.f == SUMMARY_READ and one.type == "ok"]
        for survey in surveys:
            begun = {generation: one for generation, one in outs.items() if not precedes(survey, one)}
            if why := _find_unexplained_documents(survey, begun) or _find_incomplete_result(survey, begun):
                illegal.append(f"{why}: {survey}")
        illegal += _find_reappeared_generations(surveys)
        illegal += find_mark_errors(own)
    return build_report("outputs", illegal)


def _find_unexplained_documents(survey: Operation, outs: Mapping[int, Operation]) -> str | None:
    """Return an error if a survey found documents that no concurrent activity can explain, else None."""
    done = [one for one in outs.values() if precedes(one, survey)]
    for share in map(GenerationSummary._make, survey.result):
        out = outs.get(share.generation)
        if out is None:
            return f"generation {share.generation} was refused, or not sent yet"
        _, first, last = out.value
        if share.first < first or share.last > last or share.size > share.last - share.first + 1:
            return f"documents that {out} has not written"
        if done and precedes(out, done[-1]):
            return f"documents of {out} have outlasted {done[-1]}"
    return None


def _find_incomplete_result(survey: Operation, outs: Mapping[int, Operation]) -> str | None:
    """Return an error if a survey did not find the whole result of one request, else None."""
    if not survey.result:
        return "all documents are lost" if any(precedes(one, survey) for one in outs.values()) else None
    share, *others = map(GenerationSummary._make, survey.result)
    if others:
        return "results are mixed"
    _, first, last = outs[share.generation].value
    return None if share.size == last - first + 1 else "no result is whole"


def _find_reappeared_generations(surveys: Sequence[Operation]) -> Iterator[str]:
    """Yield an error for each generation that was present, then gone, and then present again."""
    seen: dict[int, Operation] = {}
    gone: dict[int, Operation] = {}
    for survey in surveys:
        generations = [GenerationSummary(*share).generation for share in survey.result]
        for generation in [at for at, one in seen.items() if at not in generations and precedes(one, survey)]:
            gone[generation] = survey
            del seen[generation]
        for generation in generations:
            if generation not in gone:
                seen.setdefault(generation, survey)
            elif precedes(gone[generation], survey):
                yield f"generation {generation} was gone at {gone[generation]}, and came back: {survey}"
