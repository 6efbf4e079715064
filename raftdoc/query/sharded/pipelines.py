"""Splits a pipeline into a part that runs on the shards and a part that runs in the merge.

The node that received the request reorders the stages, and sends that order to the shards. The leading stages work on
one document at a time, so each shard runs them on its own documents. The next stage, called the *pivot*, needs the
documents of all shards. A shard can often do part of its work:

    form      what a shard sends                        the pivot
    all       all documents                             the end of the pipeline; or a join, a facet, ...
    first     its first documents                       `$limit`, also after `$skip`
    sorted    its documents in order, or the first      `$sort`, alone or with a `$limit` after it
    page      about its share of a page: see `finds`    a long `$skip` and a short `$limit`, also after `$sort`
    sample    some, each with a random merge key        `$sample`
    count     their number                              `$count`
    groups    its groups                                `$group`, `$sortByCount`, `$bucket`
    values    a few values of each document             the same, if they keep many values: see `groups`
    nothing   nothing                                   `$documents`

The merge orders the rows, completes the pivot and runs the remaining stages.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import expm1, log
from typing import Final, NamedTuple

from raftdoc.document.pieces import decode_json
from raftdoc.query.aggregate import Pipeline
from raftdoc.query.context import EvaluationContext
from raftdoc.query.external_sort import ExternalSorter
from raftdoc.query.plans.execute import Rows
from raftdoc.query.plans.execute import RowSkipper as SkippedRows
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.answers import FindResult, ReadStats, ReadSteps, build_paged_result, check_pipeline_result_size
from raftdoc.query.reads.find import FindQuery, may_have_more_rows
from raftdoc.query.reads.head import PipelineHead, PipelineHeadRun, needs_only_count, split_pipeline_head
from raftdoc.query.reads.paging import NO_LIMIT, Paging
from raftdoc.query.reads.requests import AggregateQuery
from raftdoc.query.reads.search_inputs import needs_search_inputs
from raftdoc.query.sharded.finds import build_sharded_page, make_shard_find_work
from raftdoc.query.sharded.groups import (
    GROUPING_STAGE_TYPES,
    compute_shard_groups,
    extract_shard_values,
    group_shard_values,
    has_ordered_accumulator,
    merge_shard_groups,
)
from raftdoc.query.sharded.joined import ShardedJoinReader, joined_collections
from raftdoc.query.sharded.portions import estimate_max_per_shard, rows_with_gap_marker
from raftdoc.query.sharded.provenance import MergeKeyTracker, merge_key_of
from raftdoc.query.sharded.rows import ShardRow, ShardRowPacker, check_memory, merge_shard_rows, unpack_rows
from raftdoc.query.sharded.share import (
    CollectionShards,
    JoinFetchRequest,
    RequeryShards,
    ShardedQuery,
    ShardParams,
    ShardResponse,
    ShardResponses,
    ShardWork,
    check_examined_limit,
    sum_stats,
)
from raftdoc.query.sharded.targets import target_shards
from raftdoc.query.sort import Sort
from raftdoc.query.stages.fields import ReplaceRootStage, SetStage
from raftdoc.query.stages.plain import Count, Limit, Match, Project, Sample, Skip
from raftdoc.query.stages.redact import Redact
from raftdoc.query.stages.rewrite import (
    choose_stage_order,
    fuse_lookup_unwind,
    max_input_needed,
    optimize_stages,
    reorder_stages,
)
from raftdoc.query.stages.sort import SortStage
from raftdoc.query.stages.stage import OWN_COLLECTION, DocumentStream, Stage, with_periodic_pauses
from raftdoc.query.stages.unwind import Unwind
from raftdoc.query.values.extent import encode_result

PER_DOCUMENT_STAGES: Final = (Match, Project, SetStage, ReplaceRootStage, Unwind, Redact)
"""Stages whose output for a document depends on no other."""
PAGE_SKIP_MIN: Final = 100
PAGE_LIMIT_MAX: Final = 200
"""Limited because the merge holds a whole page in memory."""
SAMPLE_KEY_COUNT: Final = 1 << 64
"""The number of possible random merge keys in a sample."""

DOCUMENT_ROW_FORMS: Final = frozenset({"all", "first", "sorted", "sample", "nothing"})
"""The forms whose rows have documents."""


class SplitPoint(NamedTuple):
    """Where a pipeline is split between the shards and the merge."""

    stage_count: int
    """The number of stages before the pivot."""
    form: str


def split_point_of(pipeline: Pipeline) -> SplitPoint:
    """Return where a pipeline is split between the shards and the merge."""
    if pipeline.has_source_stage:
        return SplitPoint(0, "nothing")
    stages = pipeline.stages
    stage_count = 0
    while stage_count < len(stages) and isinstance(stages[stage_count], PER_DOCUMENT_STAGES):
        stage_count += 1
    return SplitPoint(stage_count, _choose_row_form(stages[stage_count:]))


def _choose_row_form(rest: tuple[Stage, ...]) -> str:
    pivot = rest[0] if rest else None
    if isinstance(pivot, Limit | Skip):
        return "all" if max_input_needed(rest) is None else "first"
    if isinstance(pivot, GROUPING_STAGE_TYPES):
        return "values" if has_ordered_accumulator(pivot) else "groups"
    forms = {SortStage: "sorted", Sample: "sample", Count: "count"}
    return forms.get(type(pivot), "all")


def _rows_needed(rest: tuple[Stage, ...], form: str) -> int | None:
    """Return how many leading rows the merge needs in total, or None if it needs all."""
    return max_input_needed(_stages_after_merge(rest)) if form in ("first", "sorted", "sample") else None


def split_aggregate(
    query: AggregateQuery, shards: CollectionShards, paging: Paging | None = None
) -> ShardedQuery[FindResult]:
    """Return the sharded query for a pipeline."""
    if needs_search_inputs(query.pipeline):
        return _split_search_with_inputs(query.pipeline, paging)
    written = query.pipeline.stages
    skips_many = any(isinstance(stage, Skip) and stage.count >= PAGE_SKIP_MIN for stage in written)
    # An early projection reduces what the shards send. Give that up only if an index might do the sort or skip.
    projects_first = not skips_many and not any(isinstance(stage, SortStage) for stage in written)
    order = choose_stage_order(written, projects_first=projects_first)
    if order == sorted(order):
        order = []
    stages = reorder_stages(written, order) if order else written
    split_point = split_point_of(Pipeline(stages))
    # Safety: target the shards by the original filter, because those are the shards that a transaction checks.
    targets = [0] if split_point.form == "nothing" else target_shards(query.selection.filter, shards)
    rest = stages[split_point.stage_count :]
    count = _rows_needed(rest, split_point.form)

    if skips_many:
        head = split_pipeline_head(stages)
        if head.skip and head.limit is not None and head.limit <= PAGE_LIMIT_MAX:
            return _split_page(head, build_sharded_page(_build_page_query(head, query), targets), order, paging)

    def build_shard_params(row_count: int | None) -> ShardParams:
        return (*split_point, row_count, order) if order else (*split_point, row_count)

    first = dict.fromkeys(
        targets, build_shard_params(None if count is None else estimate_max_per_shard(count, len(targets)))
    )
    report = {
        "parts_send": split_point.form,
        "stages_before": split_point.stage_count,
        "stages_after": len(_stages_after_merge(rest)),
    }
    merge = partial(_merge, query, split_point, rest, build_shard_params(count), paging)
    return ShardedQuery(first, merge, report=report, joined=joined_collections(rest))


def _split_search_with_inputs(pipeline: Pipeline, paging: Paging | None) -> ShardedQuery[FindResult]:
    """Return the sharded query for a search that needs inputs. The merge runs all of it like a join."""

    def merge(answers: ShardResponses, context: EvaluationContext) -> ReadSteps[FindResult | JoinFetchRequest]:
        joins = _enable_joins(context)
        output = joins.get_finder(OWN_COLLECTION).run(Pipeline(optimize_stages(pipeline.stages)), context)
        return _build_joined_result(output, joins, sum_stats(answers.values()), paging, context)

    report = {"parts_send": "nothing", "stages_before": 0, "stages_after": len(pipeline.stages)}
    joined = (OWN_COLLECTION, *joined_collections(pipeline.stages))
    return ShardedQuery({0: (0, "nothing", None)}, merge, report=report, joined=joined)


def _build_page_query(head: PipelineHead, query: AggregateQuery) -> FindQuery:
    assert head.limit is not None, head
    selection = query.selection
    return FindQuery(
        filter=head.filter,
        hint=selection.hint,
        require_index=selection.require_index and not selection.filter.is_match_all,
        documents_max=selection.documents_max,
        sort=head.sort,
        limit=head.limit,
        skip=head.skip,
        bytes_max=NO_LIMIT,
    )


def _split_page(
    head: PipelineHead, page: ShardedQuery[FindResult], order: list[int], paging: Paging | None
) -> ShardedQuery[FindResult]:
    """Return the sharded query for a pipeline whose head is run as a page, so that the shards
    do not send skipped rows.
    """

    def wrap_page_params(terms: Mapping[int, ShardParams]) -> dict[int, ShardParams]:
        return {shard: (0, "page", None, order, each) for shard, each in terms.items()}

    def merge(
        answers: ShardResponses, context: EvaluationContext
    ) -> ReadSteps[FindResult | RequeryShards | JoinFetchRequest]:
        for step in page.merge(answers, context):
            if isinstance(step, FindResult):
                documents = with_periodic_pauses(map(decode_json, step.documents), context)
                yield from _run_final_stages(head.rest.stages, documents, step.stats, paging, context)
            else:
                yield RequeryShards(wrap_page_params(step.terms)) if isinstance(step, RequeryShards) else step

    report = {"parts_send": "page", "stages_before": head.filter_count, "stages_after": len(head.rest.stages)}
    return ShardedQuery(wrap_page_params(page.first), merge, report=report, joined=joined_collections(head.rest.stages))


def split_join(query: AggregateQuery, shards: CollectionShards) -> ShardedQuery[FindResult]:
    """Return the sharded query for a join. Each shard is queried only once, so all rows that may be needed are
    requested.
    """
    split_point = split_point_of(query.pipeline)
    terms = *split_point, _rows_needed(query.pipeline.stages[split_point.stage_count :], split_point.form)
    spread = split_aggregate(query, shards)
    return replace(spread, first=dict.fromkeys(spread.first, terms))


# The shard side -----------------------------------------------------------------------------------


def build_aggregate_work(
    query: AggregateQuery,
    stage_count: int,
    form: str,
    row_count: int | None,
    order: Sequence[int] = (),
    page: ShardParams = (),
    *,
    is_joined: bool = False,
) -> ShardWork:
    """Return the work of one shard: `row_count` rows, or all of them if it is None. Documents are sent as JSON.

    `order` is the order of the stages, if they were reordered. `page` holds the parameters of the "page" form.
    `is_joined` means that the documents go to a join, so the response size limit does not apply.
    """
    stages = reorder_stages(query.pipeline.stages, order) if order else query.pipeline.stages
    rest = stages[stage_count:]
    if form == "page":
        return make_shard_find_work(_build_page_query(split_pipeline_head(stages), query), *page)

    def work(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[ShardResponse]:
        if form == "nothing":
            yield ShardResponse([], ReadStats(0, 0, None), rest=(0, 0))
            return
        head = split_pipeline_head(stages)
        if head.skip or head.limit is not None:
            # The merge applies the skip and the limit, and runs all later stages.
            following = Pipeline(rest if form in ("all", "first") else ())
            head = head._replace(skip=0, limit=row_count).with_rest(following)
        elif form in ("sorted", "groups", "values") and needs_only_count(head.rest.stages):
            # The merge needs rows in their order, so the shard cannot just count.
            head = head.with_rest(Pipeline(()))
        run = PipelineHeadRun(head, query.selection, reader, context)
        counters, between = run.counters, Pipeline(stages[head.filter_count : stage_count])
        sent = None if between.stages else _try_rows_from_plan(run, head, form, rest, reader, context)
        if sent is None:
            sent = _produce_shard_rows(run, between.stages, form, rest, context)
        if form in ("all", "first") and needs_only_count(rest):
            sent = _strip_documents(sent)
        packer = ShardRowPacker(_split_stage_pointer(stage_count, rest), context.gathered, context.budget)
        count = byte_count = 0
        for row in sent:
            if row is None:
                yield None
                continue
            packer.add(row)
            count += 1
            if not rest and not is_joined and not context.gathered.is_streamed:
                byte_count += len(row[1])
                check_pipeline_result_size(byte_count, count)
            if count == row_count:
                break
        examined = counters.documents_examined
        # Documents that are examined from here on do not count for the query.
        counters.documents_max = None
        is_end = count != row_count or not may_have_more_rows(sent)
        yield ShardResponse(
            packer.chunks(),
            ReadStats.from_counters(run.plan, counters),
            is_end,
            (count, examined),
            more=packer.spilled_rows(),
        )

    return work


def _produce_shard_rows(
    run: PipelineHeadRun, between: tuple[Stage, ...], form: str, rest: tuple[Stage, ...], context: EvaluationContext
) -> Iterator[ShardRow | None]:
    """Yield the rows of a shard by running the stages between its filter and the pivot, on columns where possible."""
    scan, rows = run.choose_column_scan(), None
    if scan is not None and form in ("groups", "values", "count"):
        if (
            computed := (yield from scan.columns.run_leading_stages(scan, (*between, rest[0]), is_shard=True))
        ) is not None:
            if computed.groups is not None:
                yield from computed.groups
                return
            rows, between = computed.rows, between[computed.stage_count :]
    elif scan is not None and form == "sorted":
        rows = yield from scan.columns.select_rows(scan, (*between, *rest))
    passing = MergeKeyTracker()
    documents = passing.documents(run.rows(SkippedRows()) if rows is None else rows, run.plan)
    yield from _build_rows(form, rest[0] if rest else None, Pipeline(between).run(documents, context), passing, context)


def _split_stage_pointer(stage_count: int, rest: tuple[Stage, ...]) -> str:
    """Return the pointer of the stage for which the shards send their rows."""
    return f"/pipeline/{stage_count}" if rest else "/pipeline"


def _try_rows_from_plan(
    run: PipelineHeadRun,
    head: PipelineHead,
    form: str,
    rest: tuple[Stage, ...],
    reader: DocumentReader,
    context: EvaluationContext,
) -> Iterator[ShardRow | None] | None:
    """Return a shard's rows directly from its plan, when only filters precede the pivot. Return None if the plan cannot
    run the pivot.
    """
    pivot = rest[0] if rest else None
    if form in ("all", "first") or (head.sort is not None and run.plan.insertions):
        rows, plan = run.rows(SkippedRows()), run.plan
        return (None if row is None else [merge_key_of(row, plan), row.to_json()] for row in rows)
    if head.sort is not None:
        return _add_sort_keys(run.rows(SkippedRows()), head.sort)
    if isinstance(pivot, Count):
        return _count_row_from_plan(run)
    sample = run.sample(pivot.size) if isinstance(pivot, Sample) else None
    return None if sample is None else _assign_lowest_sample_keys(sample, reader.document_count, context)


def _add_sort_keys(rows: Rows, sort: Sort) -> Iterator[ShardRow | None]:
    for row in rows:
        yield None if row is None else [sort.key(row.decode_document()) + row.position.id_key, row.to_json()]


def _count_row_from_plan(run: PipelineHeadRun) -> Iterator[ShardRow | None]:
    yield [b"", (yield from run.count())]


def _assign_lowest_sample_keys(
    sample: Rows, document_count: int, context: EvaluationContext
) -> Iterator[ShardRow | None]:
    """Yield a sample with merge keys distributed like the lowest ones that `_build_sorted_rows` would draw for
    `document_count` rows.
    """
    log_above = 0.0
    for row in sample:
        if row is None:
            yield None
            continue
        # The gap above the minimum of n uniform draws is distributed like the n-th root of one draw.
        log_above += log((context.next_random_bits() + 1) / SAMPLE_KEY_COUNT) / document_count
        document_count -= 1
        yield [min(int(-expm1(log_above) * SAMPLE_KEY_COUNT), SAMPLE_KEY_COUNT - 1).to_bytes(8, "big"), row.body]


def _strip_documents(rows: Iterator[ShardRow | None]) -> Iterator[ShardRow | None]:
    for row in rows:
        yield None if row is None else [row[0], b"{}"]


def _build_rows(
    form: str, pivot: Stage | None, documents: DocumentStream, passing: MergeKeyTracker, context: EvaluationContext
) -> Iterator[ShardRow | None]:
    """Return a shard's rows for the output of the stages before the pivot."""
    if form in ("all", "first"):
        return (None if document is None else [passing.merge_key, encode_result(document)] for document in documents)
    if isinstance(pivot, SortStage | Sample):
        return _build_sorted_rows(pivot, documents, passing, context)
    if isinstance(pivot, GROUPING_STAGE_TYPES):
        return (compute_shard_groups if form == "groups" else extract_shard_values)(pivot, documents, passing, context)
    assert isinstance(pivot, Count), pivot
    return _build_count_row(documents)


def _build_sorted_rows(
    stage: SortStage | Sample, documents: DocumentStream, passing: MergeKeyTracker, context: EvaluationContext
) -> Iterator[ShardRow | None]:
    """Yield the documents in the order of their merge keys, which start with the sort key.

    The merge keys of a sample are random, so the lowest ones of all shards are a sample of all documents.
    """
    sort, limit = (stage.sort, stage.limit) if isinstance(stage, SortStage) else (None, stage.size)
    sorter = ExternalSorter(limit, stage.pointer, context)
    for document in documents:
        if document is None:
            yield None
            continue
        key = context.next_random_bits().to_bytes(8, "big") if sort is None else sort.key(document)
        if sorter.takes(key):
            body = encode_result(document)
            if sorter.add(key, (b"" if sort is None else passing.merge_key, body), len(body)):
                yield from sorter.trim_or_spill()
    for entry in sorter.iter_sorted_rows():
        if entry is None:
            yield None
        else:
            key, (tie_breaker, body) = entry
            yield [key + tie_breaker, body]


def _build_count_row(documents: DocumentStream) -> Iterator[ShardRow | None]:
    count = 0
    for document in documents:
        if document is None:
            yield None
        else:
            count += 1
    yield [b"", count]


# The merge ----------------------------------------------------------------------------------------


def _merge(
    query: AggregateQuery,
    split_point: SplitPoint,
    rest: tuple[Stage, ...],
    terms_for_all: ShardParams,
    paging: Paging | None,
    answers: ShardResponses,
    context: EvaluationContext,
) -> ReadSteps[FindResult | RequeryShards | JoinFetchRequest]:
    check_memory(answers.values(), _split_stage_pointer(split_point.stage_count, rest))
    ahead = 0
    count = _rows_needed(rest, split_point.form)
    if count is not None:
        lacking = yield from _find_shards_to_requery(answers, count)
        if lacking:
            yield RequeryShards(dict.fromkeys(lacking, terms_for_all))
            return
        if split_point.form == "first" or all(
            sent >= examined for sent, examined in (each.rest for each in answers.values())
        ):
            # A sort in memory examines the same documents, however many it sends.
            ahead = max(0, sum(answer.rest[0] for answer in answers.values()) - count)
    examined = sum(answer.rest[1] for answer in answers.values())
    check_examined_limit(examined - ahead, query.selection.documents_max)
    yield from _finish_merge(rest, split_point.form, paging, answers, context)


def _find_shards_to_requery(answers: ShardResponses, count: int) -> Generator[None, None, list[int]]:
    """Return the shards that may hold more of the first `count` rows than they sent. Yields pauses."""
    lacking: list[int] = []
    for row in merge_shard_rows(rows_with_gap_marker(shard, answer) for shard, answer in answers.items()):
        if row is None:
            yield None
        elif type(row[-1]) is int:
            lacking.append(row[-1])
        else:
            count -= 1
            if not count:
                break
    return lacking


def _finish_merge(
    rest: tuple[Stage, ...], form: str, paging: Paging | None, answers: ShardResponses, context: EvaluationContext
) -> ReadSteps[FindResult | JoinFetchRequest]:
    """Run the pivot and the stages after it."""
    stats, rows = sum_stats(answers.values()), merge_shard_rows(map(unpack_rows, answers.values()))
    left = _stages_after_merge(rest)
    if form in DOCUMENT_ROW_FORMS:
        written = (None if row is None else row[1] for row in rows)
        if Pipeline(left).is_short and all(isinstance(stage, Limit | Skip) for stage in left):
            # No remaining stage inspects the documents, so they need not be decoded.
            yield from build_paged_result(
                Pipeline(left).run(written, context), lambda: stats, paging, context.budget, bytes
            )
            return
        documents: DocumentStream = (None if document is None else decode_json(document) for document in written)
    else:
        documents = _combine_partial_results(form, rest[0], rows, context)
    yield from _run_final_stages(left, documents, stats, paging, context)


def _run_final_stages(
    stages: tuple[Stage, ...],
    documents: DocumentStream,
    stats: ReadStats,
    paging: Paging | None,
    context: EvaluationContext,
) -> ReadSteps[FindResult | JoinFetchRequest]:
    """Do the last stages, which may join other collections."""
    joins = _enable_joins(context)
    output = Pipeline(fuse_lookup_unwind(stages)).run(documents, context)
    return _build_joined_result(output, joins, stats, paging, context)


def _enable_joins(context: EvaluationContext) -> ShardedJoinReader:
    context.reader = joins = ShardedJoinReader()
    context.own = joins.get_finder(OWN_COLLECTION)
    return joins


def _build_joined_result(
    output: DocumentStream,
    joins: ShardedJoinReader,
    stats: ReadStats,
    paging: Paging | None,
    context: EvaluationContext,
) -> ReadSteps[FindResult | JoinFetchRequest]:
    for step in build_paged_result(output, lambda: stats, paging, context.budget):
        yield from joins.pending_requests()
        yield step


def _stages_after_merge(rest: tuple[Stage, ...]) -> tuple[Stage, ...]:
    """Return the stages that remain after the shards' rows have been merged in order."""
    pivot = rest[0] if rest else None
    if isinstance(pivot, Sample):
        return Limit(pivot.size), *rest[1:]
    return rest[1:] if isinstance(pivot, (SortStage, Count, *GROUPING_STAGE_TYPES)) else rest


def _combine_partial_results(
    form: str, pivot: Stage, rows: Iterator[ShardRow | None], context: EvaluationContext
) -> DocumentStream:
    """Return the output of the pivot, computed from the shards' partial results."""
    if isinstance(pivot, Count):
        return _sum_counts(pivot.name, rows)
    assert isinstance(pivot, GROUPING_STAGE_TYPES), pivot
    return merge_shard_groups(pivot, rows, context) if form == "groups" else group_shard_values(pivot, rows, context)


def _sum_counts(name: str, rows: Iterator[ShardRow | None]) -> DocumentStream:
    count = sum(row[1] for row in rows if row is not None)
    if count:
        yield {name: count}
