"""Runs a pipeline that has no input, for example because its collection does not exist.

Some stages still produce documents, and may join other collections. A query needs a collection, so such a pipeline
runs on one that it joins, without reading it. If none of them exists, the pipeline needs no storage at all.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import dropwhile
from typing import Any, Final

import orjson

from raftdoc.database.store import DocumentStore
from raftdoc.errors import suppress_missing
from raftdoc.query.aggregate import Pipeline, parse_pipeline
from raftdoc.query.collections.views import iter_joined_collections
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.calendar import tagged_date
from raftdoc.query.plans.inline_cost import can_run_inline
from raftdoc.query.reads.answers import FindResult, ReadStats, build_paged_result
from raftdoc.query.reads.paging import Paging, RemainingRows
from raftdoc.query.reads.requests import parse_body_collation
from raftdoc.query.values.collation import specification_of
from raftdoc.routing.requests import Request

_GENERATING_STAGES: Final = ("$unionWith", "$facet", "$documents", "$densify", "$searchMeta")
"""The stages that can yield documents without input."""
_MATCH_NOTHING_STAGE: Final[dict[str, Any]] = {"$match": {"_id": {"$in": []}}}


def has_generating_stage(pipeline: list[Any]) -> bool:
    return any(map(_is_generating, pipeline))


async def run_without_input(
    store: DocumentStore,
    request: Request,
    database: str,
    body: dict[str, Any],
    paging: Paging,
    run: Callable[[str, dict[str, Any]], Awaitable[FindResult | None]],
) -> FindResult:
    """Run the pipeline in `body` with its collation, and return the first page of the result.

    `run` runs a body on a collection, and returns None if the collection is missing.
    """
    parsed = await _parse(store, body)
    if any(iter_joined_collections(body["pipeline"])):
        # A view can produce documents, or join other collections, although its source is missing.
        with suppress_missing("database"):
            _, body = await store.views.expand_views(request, database, "", body["pipeline"], body.get("collation"))
            parsed = await _parse(store, body)
    # The earlier stages yield nothing, and some of them would have to come first.
    stages = [*dropwhile(lambda stage: not _is_generating(stage), body["pipeline"])]
    names = [*dict.fromkeys(iter_joined_collections(stages))]
    if names and "$searchMeta" in stages[0]:
        # This stage would search the collection that stands in, and no filter may precede it.
        search = await _parse(store, {**body, "pipeline": stages[:1]})
        counts = await _run_on_no_documents(store, request, search, paging, is_brief=False)
        stages[0] = {"$documents": {"$literal": [*map(orjson.loads, counts.documents)]}}
    elif names and "$documents" not in stages[0]:
        stages.insert(0, _MATCH_NOTHING_STAGE)
    # An explicit collation overrides the default of the collection that stands in.
    stand_in = {"pipeline": stages, "collation": body.get("collation") or specification_of(None)}
    for name in names:
        if (result := await run(name, stand_in)) is not None:
            return result
    return await _run_on_no_documents(store, request, parsed, paging, is_brief=can_run_inline(body["pipeline"]))


async def _parse(store: DocumentStore, body: dict[str, Any]) -> Pipeline:
    parse = partial(parse_pipeline, body["pipeline"], "/pipeline", collation=parse_body_collation(body))
    return await store.aside_if_large(0, parse, is_brief=can_run_inline(body["pipeline"]))


async def _run_on_no_documents(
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
