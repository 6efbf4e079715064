"""Runs each kind of read request as a generator of steps. None is a pause, and the last step is the result.

A result reports its costs in Stats. The caller adds the elapsed time, because this package has no clock.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from raftdoc.document.bson_size import bson_size
from raftdoc.document.json_writer import encode_json
from raftdoc.document.pieces import decode_json
from raftdoc.document.tagged import date_ms_of
from raftdoc.errors import QueryOverBudget
from raftdoc.errors.mongo_codes import NO_DISK_USE_ALLOWED
from raftdoc.limits import (
    DOCUMENT_BYTES_CEILING,
    DOCUMENT_ROOM_BYTES,
    LIST_BYTES_MAX,
    SCAN_SLICE_BYTES,
    VIOLATIONS_EXAMINED_MAX,
)
from raftdoc.query.context import EvaluationContext, QueryBudget
from raftdoc.query.filters.filter import MATCH_ALL
from raftdoc.query.plans.execute import MatchedRow
from raftdoc.query.plans.fetch import fetch_each
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.advice import recommend_index
from raftdoc.query.reads.buffer import DocumentBuffer
from raftdoc.query.reads.by_index import IndexedJoinFinder
from raftdoc.query.reads.count import execute_count
from raftdoc.query.reads.distinct import execute_distinct
from raftdoc.query.reads.find import (
    FindQuery,
    FindResult,
    ReadStats,
    build_plan_requirements,
    check_cursor_epoch,
    choose_find_plans,
    execute_find,
)
from raftdoc.query.reads.head import PipelineHeadRun, decode_rows, split_pipeline_head
from raftdoc.query.reads.paging import NO_LIMIT, Pager, Paging
from raftdoc.query.reads.requests import AggregateQuery, DistinctQuery, GetManyQuery, ViolationsQuery
from raftdoc.query.reads.search_inputs import needs_search_inputs, resolve_search_inputs
from raftdoc.query.reads.selection import PlanChoice, Selection, apply_row_filter
from raftdoc.query.reads.vector_pipelines import VectorPipelineRun, is_simple_vector_search
from raftdoc.query.stages.rewrite import optimize_stages
from raftdoc.query.values.extent import encode_result

__all__ = ["FindResult", "ReadStats"]

ResultT = TypeVar("ResultT")
ReadSteps: TypeAlias = Generator[ResultT | None, None, None]
ReadWork: TypeAlias = Callable[[DocumentReader, EvaluationContext], ReadSteps[ResultT]]
"""Starts a read and returns its steps. A caller that stops early must close the generator."""

COUNT_ONLY_PAGING: Final = Paging(0, 0)
"""The paging for a result that `explain` only counts. Its documents are left empty."""


class ValuesResult(NamedTuple):
    """The response fields of count, distinct and explain."""

    members: dict[str, Any]
    stats: ReadStats


def make_find_work(query: FindQuery) -> ReadWork[FindResult]:
    """Return the work of one page."""
    return partial(execute_find, query)


def make_violations_work(query: ViolationsQuery) -> ReadWork[FindResult]:
    """Return the work for a page of documents that violate the schema, in the order of their ids, with the reason for
    each.

    A page also ends after VIOLATIONS_EXAMINED_MAX documents, so it never takes long.
    """

    def work(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[FindResult]:
        rules, row_filter, found, last, examined = reader.rules, reader.row_filter, list[bytes](), b"", 0
        if rules is None:
            yield FindResult([], None, ReadStats(0, 0, None))
            return
        check_cursor_epoch(query.after, reader)
        assert isinstance(context.now, dict), context.now
        now_ms = date_ms_of(context.now)
        # Checking a document against a schema cannot be interrupted.
        context.budget.on_loop = False
        yield None
        for key, body in reader.scan(b"" if query.after is None else query.after.id_key + b"\x00", None):
            if len(found) >= query.limit or examined >= VIOLATIONS_EXAMINED_MAX:
                yield FindResult(found, CursorPosition("p", reader.epoch, b"", last), ReadStats(examined, 0, None))
                return
            examined, last = examined + 1, key
            if row_filter is not None and not row_filter.matches_json(body):
                yield None
                continue
            fault = rules.find_violation(body, now_ms)
            if fault is not None:
                told = {"pointer": fault.pointer, "rule": fault.rule, "detail": fault.message}
                found.append(encode_json({"_id": decode_json(body)["_id"], **told}))
            yield None
        yield FindResult(found, None, ReadStats(examined, 0, None))

    return work


def make_count_work(query: Selection) -> ReadWork[ValuesResult]:
    """Return the work of a count."""

    def work(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[ValuesResult]:
        for step in execute_count(apply_row_filter(query, reader), reader, context):
            yield None if step is None else ValuesResult({"count": step[0]}, ReadStats.from_counters(step[1], step[2]))

    return work


def make_distinct_work(query: DistinctQuery) -> ReadWork[ValuesResult]:
    """Return the work of a `distinct` request."""

    def work(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[ValuesResult]:
        for step in execute_distinct(
            apply_row_filter(query.selection, reader), query.path, reader, context, query.collation
        ):
            yield None if step is None else ValuesResult({"values": step[0]}, ReadStats.from_counters(step[1], step[2]))

    return work


def make_get_many_work(query: GetManyQuery) -> ReadWork[FindResult]:
    """Return the work of reading documents by their ids, in this order. Missing documents are left out."""

    def work(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[FindResult]:
        documents = yield from collect_found(iter_documents_by_id(query, reader, context))
        yield FindResult(documents, None, ReadStats(len(documents), 0, None))

    return work


def collect_found(rows: Iterable[Sequence[Any] | None]) -> Generator[None, None, list[bytes]]:
    """Return the documents that were found by their ids. Each row is a position and a document; None is a pause.

    Raises:
        QueryOverBudget: there are several, and they are larger than LIST_BYTES_MAX together.
    """
    documents: list[bytes] = []
    byte_count = 0
    for row in rows:
        if row is None:
            yield None
            continue
        documents.append(row[1])
        byte_count += len(row[1])
        # With its `_id`, the largest document is a little larger than the limit.
        if len(documents) > 1:
            check_response_size(byte_count, "/ids")
    return documents


def iter_documents_by_id(
    query: GetManyQuery, reader: DocumentReader, context: EvaluationContext
) -> Iterator[tuple[int, bytes] | None]:
    """Yield each existing document with its position in the list of ids, and None as pauses."""
    everything, row_filter = MATCH_ALL, reader.row_filter
    is_parsed = row_filter is not None or query.projection is not None
    slice_bytes = 0
    for fetched in fetch_each(enumerate(query.keys), itemgetter(1), reader, context.budget):
        if fetched is None:
            yield None
            continue
        (position, _), body = fetched
        if position % 16 == 15 or slice_bytes >= SCAN_SLICE_BYTES:
            slice_bytes = 0
            yield None
        if body is None:
            continue
        if len(body) > LARGE_DOCUMENT_BYTES and is_parsed and context.budget.on_loop:
            context.budget.on_loop = False
            yield None
        slice_bytes += len(body)
        if row_filter is not None and not row_filter.matches_json(body):
            continue
        if query.projection is not None:
            body = encode_result(query.projection.apply(query.projection.decode_input(body), everything, context))
            if context.budget.start_next_document():
                yield None
        yield position, body


def make_aggregate_work(query: AggregateQuery, paging: Paging | None = None) -> ReadWork[FindResult]:
    """Return the work of a pipeline. Without `paging`, the response holds the whole result."""

    def work(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[FindResult]:
        run: PipelineHeadRun | VectorPipelineRun
        if query.head is not None:
            # `head`, the pipeline's leading query, is precomputed only if it is an ordinary query. So none of the
            # special cases below can apply.
            run = PipelineHeadRun(query.head, query.selection, reader, context)
        elif needs_search_inputs(query.pipeline):
            return work_with_search_inputs(reader, context)
        elif query.pipeline.has_source_stage:
            context.own = IndexedJoinFinder(reader)
            return build_paged_result(
                query.pipeline.run((), context), lambda: ReadStats(0, 0, None), paging, context.budget
            )
        elif is_simple_vector_search(query.pipeline):
            run = VectorPipelineRun(query, reader, context)
        else:
            run = _create_head_run(query, reader, context)
        documents: Iterable[Any]
        write: Callable[[Any], bytes] = bytes
        if type(run) is PipelineHeadRun and query.head is not None and query.head.is_find:
            documents = run.run_as_find()
        else:
            buffer = DocumentBuffer()
            rows, rest = run.output(buffer) if type(run) is PipelineHeadRun else run.output()
            documents = rest.run(decode_rows(rows, rest, buffer), context) if rest.stages else rows
            write = encode_result if rest.stages else MatchedRow.to_json
        return build_paged_result(
            documents, lambda: ReadStats.from_counters(run.plan, run.counters), paging, context.budget, write
        )

    def work_with_search_inputs(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[FindResult]:
        pipeline, context = yield from resolve_search_inputs(query.pipeline, IndexedJoinFinder(reader), context)
        resolved = AggregateQuery(query.selection._replace(filter=pipeline.filter or MATCH_ALL), pipeline)
        yield from make_aggregate_work(resolved, paging)(reader, context)

    return work


def build_paged_result(
    documents: Iterable[Any],
    stats: Callable[[], ReadStats],
    paging: Paging | None,
    budget: QueryBudget,
    write: Callable[[Any], bytes] = encode_result,
) -> ReadSteps[FindResult]:
    """Yield None as pauses, and finally the first page of a pipeline's result with the rest. `stats` is called at the
    end.

    Raises:
        QueryOverBudget: a document is too large, the node has no space for the rest, or `build_unpaged_result` raises
            it.
    """
    if paging is None or paging is COUNT_ONLY_PAGING or budget.spill is None:
        yield from build_unpaged_result(documents, stats, (lambda _: b"") if paging is COUNT_ONLY_PAGING else write)
        return
    pager = Pager(paging, budget)
    for document in documents:
        if document is None:
            yield None
            continue
        text = write(document)
        if len(text) > LIST_BYTES_MAX + DOCUMENT_ROOM_BYTES and not _fits_as_bson(text):
            detail = f"a document of the result is more than {LIST_BYTES_MAX} bytes: use $unwind or $project"
            raise QueryOverBudget(detail, pointer="/pipeline", mongo_code=NO_DISK_USE_ALLOWED)
        if pager.add(text):
            yield None
    # Only the find of a view has a row count. With an epoch, its result can be evicted like that of any find.
    yield FindResult(pager.documents, None, stats(), pager.remaining_rows(0 if paging.row_count < NO_LIMIT else None))


def _fits_as_bson(text: bytes) -> bool:
    """Return whether a document of a result is no larger than a stored one can be."""
    if len(text) > DOCUMENT_BYTES_CEILING + DOCUMENT_ROOM_BYTES:
        return False
    return bson_size(decode_json(text)) <= LIST_BYTES_MAX + DOCUMENT_ROOM_BYTES


def build_unpaged_result(
    documents: Iterable[Any], stats: Callable[[], ReadStats], write: Callable[[Any], bytes] = encode_result
) -> ReadSteps[FindResult]:
    """Yield None as pauses, and finally the whole result of a pipeline. `stats` is called at the end.

    Raises:
        QueryOverBudget: it is larger than LIST_BYTES_MAX.
    """
    written: list[bytes] = []
    byte_count = 0
    for document in documents:
        if document is None:
            yield None
            continue
        written.append(write(document))
        byte_count += len(written[-1])
        check_pipeline_result_size(byte_count, len(written))
    yield FindResult(written, None, stats())


def check_pipeline_result_size(byte_count: int, document_count: int) -> None:
    """Check the size of the result of a pipeline.

    Raises:
        QueryOverBudget: it is larger than LIST_BYTES_MAX.
    """
    # With its `_id`, the largest document is a little larger than the limit. A pipeline can make far larger ones.
    room = DOCUMENT_ROOM_BYTES if document_count == 1 else 0
    check_response_size(byte_count - room, "/pipeline")


def check_response_size(byte_count: int, pointer: str) -> None:
    """Check the size of a response that is not paged.

    Raises:
        QueryOverBudget: it is larger than LIST_BYTES_MAX.
    """
    if byte_count > LIST_BYTES_MAX:
        is_pipeline = pointer == "/pipeline"
        help = "end with $limit or $project, or do it in pieces by $match" if is_pipeline else "ask for fewer documents"
        raise QueryOverBudget(
            f"the answer is more than {LIST_BYTES_MAX} bytes: {help}", pointer=pointer, mongo_code=NO_DISK_USE_ALLOWED
        )


def _create_head_run(
    query: AggregateQuery, reader: DocumentReader, context: EvaluationContext, *, explains: bool = False
) -> PipelineHeadRun:
    head = query.head or split_pipeline_head(optimize_stages(query.pipeline.stages))
    return PipelineHeadRun(head, query.selection, reader, context, explains=explains)


def plan_for_explain(
    query: FindQuery | AggregateQuery, reader: DocumentReader, context: EvaluationContext
) -> tuple[PlanChoice, PlanRequirements]:
    """Return all plans of a request with their costs, and the requirements they were planned for."""
    if isinstance(query, FindQuery):
        selected = apply_row_filter(query, reader)
        return choose_find_plans(selected, reader, None, context, explains=True), build_plan_requirements(
            selected, None, context
        )
    run = _create_head_run(query, reader, context, explains=True)
    return run.plans, run.wanted


def describe_run(context: EvaluationContext) -> dict[str, Any]:
    """Return the fields `prepared` and `columns` of an explain response. The latter only if columns were considered."""
    use, reuse = context.budget.column_use, context.budget.plans
    return {"prepared": reuse is not None and reuse.is_prepared} | ({} if use is None else {"columns": use.describe()})


def make_explain_work(query: FindQuery | AggregateQuery) -> ReadWork[ValuesResult]:
    """Return the work of describing the plans of a request, and of running it to find its actual cost."""
    run = make_find_work(query) if isinstance(query, FindQuery) else make_aggregate_work(query, COUNT_ONLY_PAGING)

    def work(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[ValuesResult]:
        plans, wanted = plan_for_explain(query, reader, context)
        for step in run(reader, context):
            if step is None:
                yield None
                continue
            # Reading the sample takes too long for the event loop.
            context.budget.on_loop = False
            yield None
            advice = yield from recommend_index(wanted, reader, step.stats.documents_examined)
            members = {
                "plan": plans.chosen.describe(),
                "rejected": [plan.describe() for plan in plans.rejected],
                "returned": len(step.documents),
                "advice": None if advice is None else advice.describe(),
                **describe_run(context),
            }
            yield ValuesResult(members, step.stats)

    return work
