"""Runs a pipeline that has no input, for example because its collection does not exist.

Some stages still produce documents, and may join other collections. A query needs a collection, so such a pipeline
runs on one that it joins, without reading it. If none of them exists, the pipeline needs no storage at all.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from itertools import dropwhile
from typing import Any, Final, TypeVar

from raftdoc.database.store import DocumentStore
from raftdoc.query.aggregate import Pipeline
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.calendar import tagged_date
from raftdoc.query.reads.answers import FindResult, ReadStats, build_paged_result
from raftdoc.query.reads.paging import Paging, RemainingRows
from raftdoc.read_sets.dependencies import joined_collections
from raftdoc.routing.requests import Request

T = TypeVar("T")

_GENERATING_STAGES: Final = ("$unionWith", "$facet", "$documents", "$densify", "$searchMeta")
"""The stages that can yield documents without input."""
_MATCH_NOTHING_STAGE: Final[dict[str, Any]] = {"$match": {"_id": {"$in": []}}}


def has_generating_stage(pipeline: list[Any]) -> bool:
    return any(map(_is_generating, pipeline))


async def run_on_joined_collection(
    request: Request, pipeline: list[Any], run: Callable[[str, list[Any]], Awaitable[T | None]]
) -> T | None:
    """Run a valid pipeline without input on the first existing collection that it joins. Return None if there is none.

    `run` takes a collection and the stages to run on it with `request`. It returns None if the collection is missing.
    """
    # The earlier stages yield nothing, and some of them would have to come first.
    stages = [*dropwhile(lambda stage: not _is_generating(stage), pipeline)]
    if stages and "$documents" not in stages[0]:
        stages.insert(0, _MATCH_NOTHING_STAGE)
    names = [*dict.fromkeys(joined_collections(stages))]
    for name in names:
        if (result := await run(name, stages)) is not None:
            return result
        # A view whose source is missing may still join collections that exist.
        _, expanded = request.last_read or (name, None)
        names += [each for each in dict.fromkeys(joined_collections(expanded)) if each not in names]
    return None


async def run_on_no_documents(
    store: DocumentStore, request: Request, pipeline: Pipeline, paging: Paging, *, is_brief: bool
) -> FindResult:
    """Run a pipeline as if none of its collections existed, and return the first page of the result."""
    now = tagged_date(request.now_ms or store.wall_ms(), "")
    context = EvaluationContext(now=now, seed=store.now_ns(), reader=_EmptyJoinSource())
    # `$range` and `$unwind` can turn a few documents into millions.
    context.budget.on_loop = is_brief
    with store.open_spill(request.user) as spill:
        context.budget.spill = spill
        made = pipeline.run(iter(()), context)
        steps = build_paged_result(made, lambda: ReadStats(0, 0, None), paging, context.budget)
        answer = await store.finish_steps(steps, context.budget, request.deadline_ns, cancellation=request.cancellation)
        if isinstance(answer.rest, RemainingRows):
            spill.detach(answer.rest.spool.file)
        return store.results.retain_remainder(request, answer)


def _is_generating(stage: dict[str, Any]) -> bool:
    return not stage.keys().isdisjoint(_GENERATING_STAGES)


class _EmptyJoinSource:
    """The join source for collections that do not exist."""

    def documents(self, collection: str) -> Iterator[Any]:
        return iter(())

    def get_finder(self, collection: str) -> None:
        return None
