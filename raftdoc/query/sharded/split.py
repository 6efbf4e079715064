"""Pivots a read request into a `ShardedQuery`, and into the work of each shard."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from raftdoc.document.value import JsonValue
from raftdoc.errors import CollationTablesDiffer
from raftdoc.locales.collators import collation_tables_version
from raftdoc.query.context import EvaluationContext
from raftdoc.query.plans.inline_cost import can_run_inline
from raftdoc.query.plans.planner import rank_all_plans
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads import requests
from raftdoc.query.reads.advice import IndexAdvice, merge_shard_advice, recommend_index
from raftdoc.query.reads.answers import (
    COUNT_ONLY_PAGING,
    ReadStats,
    ReadSteps,
    ValuesResult,
    describe_run,
    plan_for_explain,
)
from raftdoc.query.reads.find import FindQuery, build_plan_requirements
from raftdoc.query.reads.paging import Paging
from raftdoc.query.reads.requests import AggregateQuery, ReadRequest
from raftdoc.query.reads.selection import Selection
from raftdoc.query.sharded import finds, lists, pipelines, totals
from raftdoc.query.sharded.share import (
    CollectionShards,
    JoinFetchRequest,
    RequeryShards,
    RequestBody,
    ShardedQuery,
    ShardParams,
    ShardRequestContext,
    ShardResponse,
    ShardResponses,
    ShardWork,
    WireShardRequest,
)


class ShardingStrategy(NamedTuple):
    """How one kind of request is parsed, split across shards, and run on a shard."""

    parse: Callable[[RequestBody], ReadRequest[Any]]
    split: Callable[[Any, CollectionShards], ShardedQuery[Any]]
    share: Callable[..., ShardWork]
    """Returns the work of a shard, given the query and the shard's parameters."""


SHARDING_STRATEGIES: Final[Mapping[str, ShardingStrategy]] = MappingProxyType(
    {
        "find": ShardingStrategy(requests.parse_find, finds.build_sharded_find, finds.make_shard_find_work),
        "count": ShardingStrategy(requests.parse_count, totals.split_count, totals.build_count_work),
        "distinct": ShardingStrategy(requests.parse_distinct, totals.split_distinct, totals.build_distinct_work),
        "aggregate": ShardingStrategy(
            requests.parse_aggregate, pipelines.split_aggregate, pipelines.build_aggregate_work
        ),
        "join": ShardingStrategy(
            requests.parse_aggregate, pipelines.split_join, partial(pipelines.build_aggregate_work, is_joined=True)
        ),
        "get_many": ShardingStrategy(requests.parse_get_many, lists.split_get_many, lists.build_get_many_work),
        "violations": ShardingStrategy(requests.parse_violations, lists.split_violations, lists.build_violations_work),
    }
)


ADVICE_FIELD: Final = "advice"
ICU_VERSION_FIELD: Final = "tables"
EXPENSIVE_PLAN_COST: Final = 1000
"""The cost of a plan (see `planner`) that takes about as long as ten RPCs."""


@dataclass(frozen=True, slots=True)
class ShardRequest:
    """The parsed request that is common to all shards. It creates the work of each shard."""

    value: WireShardRequest
    query: Any
    _works: list[tuple[ShardParams, ShardWork]] = field(default_factory=list)

    def work_for_shard(self, shard: int, terms: ShardParams) -> ShardWork:
        """Return the work of one shard."""
        work = self._get_or_build_work(terms)
        now, seed = self.value.moment

        def run_with_shard_context(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[ShardResponse]:
            # Each shard gets a different random seed from the other shards and from the merge.
            context.now, context.seed = now, seed + 1 + shard
            return work(reader, context)

        return run_with_shard_context

    @property
    def may_read_all(self) -> bool:
        """Whether a shard may have to read all of its documents. If not, it reads a page."""
        kind = self.value.kind
        return kind in ("aggregate", "join", "distinct") or (
            kind == "count" and not self._selection.filter.is_match_all
        )

    def is_expensive(self, reader: DocumentReader) -> bool:
        """Return whether a shard's share may be so expensive that one node should not run the shares of other nodes."""
        if not self.may_read_all:
            return False
        # This runs on the event loop, where computing the ranges of a long `$or` would take too long.
        is_short = can_run_inline(self.value.body)
        wanted = build_plan_requirements(self._selection)._replace(uses_branches=is_short)
        if is_short and isinstance(self.query, AggregateQuery):
            return plan_for_explain(self.query, reader, EvaluationContext())[0].chosen.cost > EXPENSIVE_PLAN_COST
        if any(index.is_locally_built and index.name == wanted.hint for index in reader.indexes):
            # The planner cannot estimate the cost of a derived index.
            return True
        return rank_all_plans(wanted, reader)[0].cost > EXPENSIVE_PLAN_COST

    @property
    def _selection(self) -> Selection:
        selection: Selection = self.query if isinstance(self.query, Selection) else self.query.selection
        return selection

    def _get_or_build_work(self, terms: ShardParams) -> ShardWork:
        """Return the work for these parameters. Most shards have the same ones, and so share
        the work's cached plans.
        """
        if self._works and self._works[-1][0] == terms:
            return self._works[-1][1]
        work = SHARDING_STRATEGIES[self.value.kind].share(self.query, *terms)
        if self.value.explains:
            work = _wrap_with_explain(self.query, work)
        self._works[:] = [(terms, work)]
        return work


def build_shard_request(kind: str, query: Any, body: RequestBody, moment: ShardRequestContext) -> ShardRequest:
    """Return the common request for all shards. `kind` is one of `prepared.READ_KINDS`."""
    explains = kind == "explain"
    if explains:
        kind = "find" if isinstance(query, FindQuery) else "aggregate"
    return ShardRequest(WireShardRequest(kind, _add_icu_version(body), moment, explains), query)


def _add_icu_version(body: RequestBody) -> RequestBody:
    """Add the ICU table version to a body with a collation, because the merge compares keys that the shards built."""
    return (
        body if requests.parse_body_collation(body) is None else {**body, ICU_VERSION_FIELD: collation_tables_version()}
    )


def build_join_request(stages: list[JsonValue], outer: WireShardRequest) -> ShardRequest:
    """Return the request that fetches the documents of a joined collection from its shards."""
    body: RequestBody = {"pipeline": stages}
    if ICU_VERSION_FIELD in outer.body:
        body["collation"] = outer.body["collation"]
    return ShardRequest(
        WireShardRequest("join", _add_icu_version(body), outer.moment, False), requests.parse_aggregate(body).query
    )


def decode_shard_request(value: Sequence[Any]) -> ShardRequest:
    """Rebuild a request from its `WireShardRequest`, or from the list that msgpack decodes it to.

    Raises:
        RaftdocError: this version rejects the body. A newer version may accept more.
        CollationTablesDiffer: the merging node has different ICU tables than this one.
    """
    kind, body, moment, explains = value
    if (tables := body.pop(ICU_VERSION_FIELD, None)) is not None and tables != collation_tables_version():
        raise CollationTablesDiffer(
            f"the nodes of this query have the tables {tables} and {collation_tables_version()}"
        )
    return ShardRequest(
        WireShardRequest(kind, body, ShardRequestContext(*moment), explains),
        SHARDING_STRATEGIES[kind].parse(body).query,
    )


def split_query(shared: ShardRequest, shards: CollectionShards, paging: Paging | None = None) -> ShardedQuery[Any]:
    """Return the sharded query for a request. `paging` applies to a find or a pipeline."""
    kind = shared.value.kind
    if kind == "aggregate":
        spread = pipelines.split_aggregate(shared.query, shards, COUNT_ONLY_PAGING if shared.value.explains else paging)
    elif kind == "find":
        spread = finds.build_sharded_find(shared.query, shards, paging)
    else:
        spread = SHARDING_STRATEGIES[kind].split(shared.query, shards)
    if not shared.value.explains:
        return spread
    return ShardedQuery(spread.first, partial(_merge_explained, spread))


# Explanations -------------------------------------------------------------------------------------


def _wrap_with_explain(query: FindQuery | AggregateQuery, work: ShardWork) -> ShardWork:
    def run_with_explain(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[ShardResponse]:
        plans, wanted = plan_for_explain(query, reader, context)
        report = {"plan": plans.chosen.describe(), "rejected": [plan.describe() for plan in plans.rejected]}
        for answer in work(reader, context):
            if answer is None:
                yield None
                continue
            # Reading the sample takes too long for the event loop.
            context.budget.on_loop = False
            yield None
            advice = yield from recommend_index(wanted, reader, answer.stats.documents_examined)
            yield answer._replace(plans={**report, **describe_run(context), ADVICE_FIELD: advice})

    return run_with_explain


def _format_stats(stats: ReadStats) -> dict[str, Any]:
    return {
        "docs_examined": stats.documents_examined,
        "keys_examined": stats.keys_examined,
        "index": stats.index_name,
    }


def _merge_explained(
    spread: ShardedQuery[Any], answers: ShardResponses, context: EvaluationContext
) -> ReadSteps[ValuesResult | RequeryShards | JoinFetchRequest]:
    for step in spread.merge(answers, context):
        if step is None or isinstance(step, RequeryShards | JoinFetchRequest):
            yield step
            continue
        of_shards = []
        advices = []
        for shard, answer in sorted(answers.items()):
            plans = dict(answer.plans or {})
            advice = plans.pop(ADVICE_FIELD, None)
            advices.append(None if advice is None else IndexAdvice(*advice))
            of_shards.append({"part": shard + 1, **plans, "stats": _format_stats(answer.stats)})
        # The top-level fields of the explanation are taken from the first shard.
        shared = ["plan", "rejected", "prepared", "columns"]
        first = {name: of_shards[0][name] for name in shared if name in of_shards[0]}
        advice = merge_shard_advice(advices, step.stats.documents_examined)
        members = {
            **first,
            "returned": len(step.documents),
            "advice": None if advice is None else advice.describe(),
            "parts": of_shards,
            "merge": dict(spread.report),
        }
        yield ValuesResult(members, step.stats)
