"""Finds the documents of a joined collection through the planner. Implements `stage.JoinFinder`."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from typing import Final

from raftdoc.document.path import Path
from raftdoc.query.context import JOINED_BYTES_MAX, EvaluationContext
from raftdoc.query.filters.ast import And, CollatedComparison, Compare, FilterNode, In
from raftdoc.query.filters.collated import apply_collation
from raftdoc.query.filters.fields import iter_conjuncts
from raftdoc.query.filters.filter import MATCH_ALL, Filter
from raftdoc.query.plans.conjuncts import simple_conjuncts
from raftdoc.query.plans.execute import Rows
from raftdoc.query.plans.insertion_order import follows_insertion_order
from raftdoc.query.plans.orders import ID_PATH, get_index_fields
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.plans.restrictions import FilterRestrictions
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.head import PipelineHead, PipelineHeadRun, split_pipeline_head
from raftdoc.query.reads.search_inputs import needs_search_inputs, run_with_search_inputs
from raftdoc.query.reads.selection import Selection
from raftdoc.query.sort import NATURAL, parse_sort
from raftdoc.query.stages.join_source import TABLE_BYTES_MAX
from raftdoc.query.stages.stage import DocumentStream, JoinEquality, RunnablePipeline

SCAN_THRESHOLD_DIVISOR: Final = 16
"""A run counts as a scan if it examines at least 1/SCAN_THRESHOLD_DIVISOR of the collection."""

_EMPTY_HEAD: Final = split_pipeline_head(())
_NATURAL_HEAD: Final = replace(_EMPTY_HEAD, sort=parse_sort({NATURAL: 1}, ""))
_UNRESTRICTED_SELECTION: Final = Selection(filter=MATCH_ALL)


class IndexedJoinFinder:
    values_max: Final = 20_000

    def __init__(self, reader: DocumentReader) -> None:
        self._reader = reader
        self._examined = 0
        self._is_indexed: dict[Path, bool] = {}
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
        if sum([count for ranged, count in self._scanned.items() if path not in ranged]) > self._reader.document_count:
            return None
        if path not in self._is_indexed:
            indexes = [index for index in self._reader.indexes if not index.is_locally_built]
            paths = [field.path for index in indexes for field in get_index_fields(index)]
            self._is_indexed[path] = path == ID_PATH or path in paths or self._has_computed_key_index(path)
        return 0 if self._is_indexed[path] else None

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
        rows, rest = run.output()
        documents = self._decode_rows(rows, run, context)
        return rest.run(documents, context) if rest.stages else documents

    def _decode_rows(self, rows: Rows, run: PipelineHeadRun, context: EvaluationContext) -> DocumentStream:
        budget = context.budget
        if run.plan.index_name is not None:
            budget.joined_by.add((self._reader.epoch, run.plan.index_name))
        for row in rows:
            if row is None:
                yield None
                continue
            # Count only documents that the user may see, because the count appears in the response.
            budget.joined_count += 1
            budget.joined_bytes += len(row.body or b"")
            if budget.on_loop and budget.joined_bytes > JOINED_BYTES_MAX:
                yield from budget.leave_event_loop()
            yield row.decode_document()
        self._examined += run.counters.documents_examined
        examined = max(run.counters.documents_examined, run.counters.keys_examined)
        if examined * SCAN_THRESHOLD_DIVISOR >= self._reader.document_count:
            self._scanned[_bounded_paths(run.plan)] += examined


def _bounded_paths(plan: Plan) -> frozenset[Path]:
    if plan.branches:
        return frozenset().union(*map(_bounded_paths, plan.branches))
    return frozenset([field.path for field in plan.fields[: plan.bounded_count] if plan.is_bounded])
