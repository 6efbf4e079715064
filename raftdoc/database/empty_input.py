"""Runs a pipeline as if none of its collections existed. `$documents` and `$facet` still have a result."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from raftdoc.database.store import DocumentStore
from raftdoc.query.aggregate import Pipeline
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.calendar import tagged_date
from raftdoc.query.reads.answers import FindResult, ReadStats, build_paged_result
from raftdoc.query.reads.paging import Paging, RemainingRows
from raftdoc.routing.requests import Request


async def run_on_no_documents(
    store: DocumentStore, request: Request, pipeline: Pipeline, paging: Paging, *, is_brief: bool
) -> FindResult:
    """Return the first page of the result. This reads nothing from storage."""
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


class _EmptyJoinSource:
    """The join source for collections that do not exist."""

    def documents(self, collection: str) -> Iterator[Any]:
        return iter(())

    def get_finder(self, collection: str) -> None:
        return None
