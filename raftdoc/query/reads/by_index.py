"""Finds the documents of a joined collection through the planner. Implements `stage.JoinFinder`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Final

from raftdoc.document.key import BYTE_INVERSION_TABLE, ascending_key
from raftdoc.document.path import Path
from raftdoc.document.value import JsonValue
from raftdoc.limits import INTEGER_MAX
from raftdoc.query.context import JOINED_BYTES_MAX, EvaluationContext
from raftdoc.query.filters.ast import And, CollatedComparison, Compare, FilterNode, In
from raftdoc.query.filters.collated import apply_collation
from raftdoc.query.filters.fields import iter_conjuncts, may_fail
from raftdoc.query.filters.filter import MATCH_ALL, Filter
from raftdoc.query.indexes.searches import KeyRange
from raftdoc.query.plans.cache import is_usable_for_any_values
from raftdoc.query.plans.conjuncts import simple_conjuncts
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.entries import CHUNK_SIZE_MAX, EntryChunks
from raftdoc.query.plans.execute import Rows, fetch_matching_rows, iter_plan_entries
from raftdoc.query.plans.insertion_order import follows_insertion_order
from raftdoc.query.plans.intervals import prefix_successor
from raftdoc.query.plans.key_fields import leading_field_keys
from raftdoc.query.plans.orders import ID_PATH, get_index_fields
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.plans.restrictions import FilterRestrictions
from raftdoc.query.reader import DocumentReader, IndexEntry
from raftdoc.query.reads.buffer import PAUSE, DocumentBuffer
from raftdoc.query.reads.head import PipelineHead, PipelineHeadRun, split_pipeline_head
from raftdoc.query.reads.search_inputs import needs_search_inputs, run_with_search_inputs
from raftdoc.query.reads.selection import Selection
from raftdoc.query.sort import NATURAL, parse_sort
from raftdoc.query.stages.group import GroupStage
from raftdoc.query.stages.join_source import TABLE_BYTES_MAX
from raftdoc.query.stages.plain import Count
from raftdoc.query.stages.stage import Document, DocumentStream, JoinEquality, JoinSeek, RunnablePipeline

SCAN_THRESHOLD_DIVISOR: Final = 16
"""A run counts as a scan if it examines at least 1/SCAN_THRESHOLD_DIVISOR of the collection."""
UNIQUE_LOOKUP_COST: Final = 1
"""The fixed cost of a join's lookup by a unique field, measured in documents.

The cost is above 0 so that the join looks up many values in one batch. Batching is harmless here: each value has at
most one match, so a batch reads no more than separate lookups would.
"""
READS_PER_PAUSE: Final = 12
"""The number of index seeks between two pauses. A seek and its few entries take about 50 microseconds."""

_EMPTY_HEAD: Final = split_pipeline_head(())
_NATURAL_HEAD: Final = _EMPTY_HEAD._replace(sort=parse_sort({NATURAL: 1}, ""))
_UNRESTRICTED_SELECTION: Final = Selection(filter=MATCH_ALL)


class IndexedJoinFinder:
    values_max: Final = 20_000

    def __init__(self, reader: DocumentReader) -> None:
        self._reader = reader
        self._examined = 0
        self._costs: dict[Path, int | None] = {}
        self._scanned: defaultdict[frozenset[Path], int] = defaultdict(int)
        """The number of documents examined by scans, keyed by the paths that bounded each scan."""
        self._last: tuple[RunnablePipeline, PipelineHead] | None = None
        """The last pipeline and its head, so that a pipeline that runs once per document is analyzed only once."""

    @property
    def reader(self) -> DocumentReader:
        return self._reader

    @property
    def prefers_full_scan(self) -> bool:
        reader = self._reader
        return self._examined >= 2 * reader.document_count and reader.document_bytes <= TABLE_BYTES_MAX

    def lookup_cost(self, path: Path) -> int | None:
        # A path may be a non-leading index field, usable only if other conditions fix the earlier fields. Only actual
        # runs reveal whether they do.
        scanned = self._scanned
        if scanned and sum([scanned[paths] for paths in scanned if path not in paths]) > self._reader.document_count:
            return None
        if path not in self._costs:
            self._costs[path] = UNIQUE_LOOKUP_COST if path == ID_PATH else self._compute_lookup_cost(path)
        return self._costs[path]

    def _compute_lookup_cost(self, path: Path) -> int | None:
        cost = None
        for index in self._reader.indexes:
            for field in () if index.is_locally_built else get_index_fields(index):
                if field.path == path:
                    if index.unique and len(index.fields) == 1 and is_usable_for_any_values(index):
                        return UNIQUE_LOOKUP_COST
                    cost = 0
        return 0 if cost is None and self._has_computed_key_index(path) else cost

    def _has_computed_key_index(self, path: Path) -> bool:
        """Return whether an index with computed keys, such as a wildcard index, can look up values at a path."""
        computed = [index for index in self._reader.indexes if not index.kind.keys_are_values]
        if not computed:
            return False
        equality = FilterRestrictions(simple_conjuncts(Filter(In(path, (0,)))), is_hinted=False)
        return any(index.kind.plan_searches(index, equality) for index in computed)

    def needs_id_sort(self, conditions: FilterNode) -> bool:
        order = self._reader.insertion_order
        return order is not None and not follows_insertion_order(PlanRequirements(Filter(conditions)), order)

    def run(
        self, pipeline: RunnablePipeline, context: EvaluationContext, equality: JoinEquality | None = None
    ) -> DocumentStream:
        if self._last is None or self._last[0] is not pipeline:
            if needs_search_inputs(pipeline):
                return run_with_search_inputs(pipeline, self, context)
            self._last = pipeline, split_pipeline_head(pipeline.stages)
        return self._find_documents(self._last[1], equality, context)

    def prepare_seek(
        self, pipeline: RunnablePipeline, context: EvaluationContext, path: Path, value: JsonValue
    ) -> JoinSeek | None:
        head = split_pipeline_head(pipeline.stages)
        others, rest = head.filter.restrict_to(self._reader.row_filter), head.rest
        if others.fields is None or path[0] in others.fields:
            # One plan cannot serve all join values if the filter has another condition on the joined field, because the
            # index ranges would then differ in form.
            return None
        if may_fail(others.root):
            # The filter can raise an error. Looking up a batch of join values in advance could then fail on a document
            # that the pipeline would never have reached because of a later `$limit`.
            return None
        if rest.stages and isinstance(rest.stages[0], Count | GroupStage):
            # Leave `$count` and `$group` to the ordinary planner, which may answer them without reading documents.
            return None
        head = head.with_condition(Compare(path, "$eq", value)).with_rest(_EMPTY_HEAD.rest)
        run = PipelineHeadRun(head, _UNRESTRICTED_SELECTION, self._reader, context, is_join=True)
        plan = run.counters.plan = run.plan
        if run.plans.search is not None or (ranges_for := _build_range_function(plan, path, value)) is None:
            return None

        def run_each(plans: Iterable[Plan]) -> Rows:
            for each in plans:
                run.replace_plan(each, others)
                yield from run.output()[0]
                yield None

        def find(values: Iterable[JsonValue]) -> DocumentStream:
            plans, buffer = map(plan.with_ranges, map(ranges_for, values)), DocumentBuffer()
            if plan.needs_predicate or plan.sort == "memory":
                rows = run_each(plans)
            else:
                chunks = _read_first_entries(plans, head.skip, run.wanted.row_count, self._reader, run.counters)
                rows = fetch_matching_rows(chunks, plan, self._reader, None, run.counters, sink=buffer)
            return chain.from_iterable(self._decode_batches(rows, buffer, run))

        return JoinSeek(find, rest)

    def find_equal(
        self,
        equality: JoinEquality,
        context: EvaluationContext,
        pipeline: RunnablePipeline | None = None,
        count_max: int | None = None,
        is_natural: bool = False,
    ) -> DocumentStream:
        head = _NATURAL_HEAD if is_natural else _EMPTY_HEAD
        # The index of the joined field may begin with a field that only the pipeline names, such as a tenant.
        nodes = () if pipeline is None or pipeline.filter is None else iter_conjuncts(pipeline.filter.root)
        if constant := tuple([node for node in nodes if isinstance(node, Compare | In | CollatedComparison)]):
            head = head.with_condition(And(constant))
        return self._find_documents(head, equality, context)

    def _find_documents(
        self, head: PipelineHead, equality: JoinEquality | None, context: EvaluationContext
    ) -> DocumentStream:
        if equality is not None:
            head = head.with_condition(apply_collation(In(equality.path, tuple(equality.values)), equality.collation))
        run = PipelineHeadRun(head, _UNRESTRICTED_SELECTION, self._reader, context, is_join=True)
        # The plan that is reported for a request is the one for its own collection.
        run.counters.plan = run.plan
        rows, rest = run.output(buffer := DocumentBuffer())
        documents = chain.from_iterable(self._decode_batches(rows, buffer, run))
        return rest.run(documents, context) if rest.stages else documents

    def _decode_batches(
        self, rows: Rows, buffer: DocumentBuffer, run: PipelineHeadRun
    ) -> Iterator[Sequence[Document | None]]:
        budget = run.counters.budget
        if run.plan.index_name is not None:
            budget.joined_by.add((self._reader.epoch, run.plan.index_name))
        for batch in buffer.decode_batches(rows):
            if batch is not PAUSE:
                # Count only documents that the user may see, because the count appears in the response.
                budget.joined_count += len(batch)
                budget.joined_bytes, buffer.byte_count = budget.joined_bytes + buffer.byte_count, 0
                if budget.on_loop and budget.joined_bytes > JOINED_BYTES_MAX:
                    budget.on_loop = False
                    yield PAUSE
            yield batch
        counters = run.counters
        self._examined += counters.documents_examined
        examined = max(counters.documents_examined, counters.keys_examined)
        # Reset the counters, because a join may run the same plan again for its next values.
        counters.documents_examined = counters.keys_examined = 0
        if examined * SCAN_THRESHOLD_DIVISOR >= self._reader.document_count:
            self._scanned[_bounded_paths(run.plan)] += examined


def _read_first_entries(
    plans: Iterable[Plan], skip: int, row_count: int | None, reader: DocumentReader, counters: QueryCounters
) -> EntryChunks:
    """Yield in chunks the index entries of all plans, taking from each plan only the slice `[skip:row_count]`."""
    found: list[IndexEntry] = []
    read_count = 0
    for plan in plans:
        start, stop = skip, row_count or INTEGER_MAX
        # Append an empty chunk, so that even a plan without entries counts towards the next pause.
        for chunk in chain(iter_plan_entries(plan, reader, counters, None, row_count), ([],)):
            found += chunk[max(0, start) : stop]
            start, stop, read_count = start - len(chunk), stop - len(chunk), read_count + 1
            if read_count >= READS_PER_PAUSE or len(found) >= CHUNK_SIZE_MAX // 2:
                yield found
                found, read_count = [], 0
            if stop <= 0:
                break
    if found:
        yield found


def _build_range_function(plan: Plan, path: Path, value: JsonValue) -> Callable[[JsonValue], list[KeyRange]] | None:
    """Return a function that computes the plan's index ranges if `path` must equal another scalar instead of `value`.

    Return None if the ranges do not fully enforce that equality, or if another scalar could need a different plan.
    """
    if plan.index is None or plan.insertions or not plan.is_bounded or not is_usable_for_any_values(plan.index):
        return None
    fields = plan.fields[: plan.bounded_count]
    position = next((at for at, field in enumerate(fields) if field.path == path and not field.is_multikey), None)
    if position is None or not plan.ranges:
        return None
    table = BYTE_INVERSION_TABLE if fields[position].is_descending else None
    planned = ascending_key(value).translate(table)
    parts: list[tuple[bytes, bytes, bytes | None]] = []
    for start, stop in plan.ranges:
        before = leading_field_keys(start, position)
        prefix = before + planned
        assert start.startswith(prefix), plan.name
        assert stop is not None, plan.name
        parts.append((before, start[len(prefix) :], stop[len(prefix) :] if stop.startswith(prefix) else None))

    def compute_ranges(value: JsonValue) -> list[KeyRange]:
        key = ascending_key(value).translate(table)
        return [
            (before + key + low, prefix_successor(before + key) if high is None else before + key + high)
            for before, low, high in parts
        ]

    return compute_ranges


def _bounded_paths(plan: Plan) -> frozenset[Path]:
    if plan.branches:
        return frozenset().union(*map(_bounded_paths, plan.branches))
    return frozenset([field.path for field in plan.fields[: plan.bounded_count] if plan.is_bounded])
