"""Finds the documents that a `$lookup` joins to each document of its input.

An equality join takes its input in batches, and looks up the values of a batch together. The equality is either
`localField` = `foreignField`, or one between a field and a variable in the first `$match` of the pipeline. There are
three fallback strategies:
- Once the lookups have cost as much as reading the whole collection, it is read into a hash table, if it fits.
- A batch whose matches do not fit in memory is halved. The matches of a single document are streamed.
- If an index lets the pipeline read only some of a document's matches, it is planned and run for each document.

A pipeline that depends on neither the document nor random numbers runs only once.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from raftdoc.document.path import MISSING, Path, elements_at
from raftdoc.errors import InvalidQuery
from raftdoc.limits import MIB
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.expression import Expression, evaluate, parse_expression
from raftdoc.query.expressions.fields_read import find_fields_read, is_field_path
from raftdoc.query.expressions.scope import SpecParseState, Value
from raftdoc.query.filters.ast import And, ExprMatch, In
from raftdoc.query.filters.equalities import is_scalar
from raftdoc.query.filters.fields import iter_conjuncts
from raftdoc.query.filters.filter import MATCH_ALL
from raftdoc.query.stages.join_notes import record_collection_access, record_join_read
from raftdoc.query.stages.join_table import JoinHashTable, filter_by_values, sort_by_id
from raftdoc.query.stages.plain import Project
from raftdoc.query.stages.stage import (
    DOCUMENTS_PER_PAUSE,
    Document,
    DocumentStream,
    JoinEquality,
    JoinFinder,
    RunnablePipeline,
    StageMemoryMeter,
    with_periodic_pauses,
)
from raftdoc.query.values.collation import Collation
from raftdoc.query.values.extent import estimate_json_bytes
from raftdoc.query.values.order import identity_key

FIRST_BATCH_SIZE: Final = 128
"""The size of the first batch, if an index finds the matches. Each later batch is four times as large."""
BATCH_BYTES_MAX: Final = 8 * MIB
TABLE_BYTES_MAX: Final = 32 * MIB
"""The most bytes of JSON for the matches of a batch, or for a whole collection."""
EVENT_LOOP_VALUES_MAX: Final = 256
"""Planning a lookup of more values takes too long for the event loop."""


class JoinCorrelation(NamedTuple):
    """An equality in a join's pipeline: between the value at a path and an expression over the join's variables."""

    path: Path
    value: Expression
    is_list: bool
    """Whether the value is an array, any element of which may match (`$in`)."""
    is_alone: bool
    """Whether the pipeline has no other condition, and only projects. Then it needs every match of the equality."""


class JoinSpec(NamedTuple):
    """The parsed description of a `$lookup`'s join."""

    collection: str | None
    fields: tuple[Path, Path] | None
    """The paths in the two collections whose values have to be equal."""
    let: tuple[tuple[str, Expression], ...]
    pipeline: RunnablePipeline | None
    own: RunnablePipeline | None
    """A pipeline that produces the joined documents instead of the collection. It is either a leading `$documents`
    stage, split off when joining by fields, or the collection read through the stages of `through`.
    """
    pointer: str
    draws: bool
    """Whether the pipeline uses random numbers."""
    correlation: JoinCorrelation | None
    collation: Collation | None


class JoinedDocument(NamedTuple):
    document: Document
    others: Iterable[Document | None]
    """The joined documents. They must be consumed before the next `JoinedDocument` is requested."""
    are_measured: bool = False
    """Whether they come from a hash table, which has already accounted for their size."""


class _JoinInput(NamedTuple):
    document: Document
    context: EvaluationContext
    """The context with the `let` variables for this document."""
    values: list[Value] | None
    """The values to look up, or None if the correlated value cannot be expressed as a filter."""


def find_correlation(
    pipeline: RunnablePipeline, variables: frozenset[str], collation: Collation | None
) -> JoinCorrelation | None:
    """Return the first equality with a variable in the first `$match` of a pipeline."""
    nodes = () if pipeline.filter is None else iter_conjuncts(pipeline.filter.root)
    specs: list[Value] = [node.spec for node in nodes if isinstance(node, ExprMatch)]
    is_alone = len(nodes) == 1 and all(isinstance(stage, Project) for stage in pipeline.stages[1:])
    for spec in specs:
        pairs = []
        match spec:
            case {"$and": [*operands]}:
                specs += operands
                is_alone &= len(operands) == 1
            case {"$eq": [left, right]}:
                pairs = [(left, right), (right, left)]
            case {"$in": [left, right]}:
                pairs = [(left, right)]
        for field, operand in pairs:
            if is_field_path(field) and find_fields_read(operand) == set():
                value = parse_expression(operand, "", variables=variables, reading=SpecParseState(collation))
                if not value.is_constant:
                    return JoinCorrelation(tuple(field[1:].split(".")), value, "$in" in spec, is_alone)
    return None


def scan_collection(context: EvaluationContext, collection: str | None) -> DocumentStream:
    """Iterate over a collection. If `collection` is None, yield nothing."""
    if collection is None:
        return
    assert context.reader is not None, collection
    record_collection_access(collection, context)
    budget = context.budget
    yield from budget.leave_event_loop()
    for document in with_periodic_pauses(context.reader.documents(collection), context):
        budget.joined_count += document is not None
        yield document


def run_on_collection(collection: str | None, pipeline: RunnablePipeline, context: EvaluationContext) -> DocumentStream:
    """Run a pipeline over a collection, or over an empty input if `collection` is None."""
    record_join_read(collection, pipeline.stages, context)
    finder = None if pipeline.has_source_stage else get_finder(collection, context)
    return (
        pipeline.run(scan_collection(context, collection), context) if finder is None else finder.run(pipeline, context)
    )


def get_finder(collection: str | None, context: EvaluationContext) -> JoinFinder | None:
    """Return the finder of a collection, or None if only a full scan is possible."""
    if collection is None or context.reader is None:
        return None
    record_collection_access(collection, context)
    finder: JoinFinder | None = context.reader.get_finder(collection)
    return finder


def _local_values(document: Document, path: Path) -> list[Value]:
    """Return the values to look up: the elements of arrays, or null if there is no value in the whole document."""
    if len(path) == 1 and type(value := document.get(path[0])) is not list:
        return [value]
    return elements_at(document, path) or [None]


class JoinSource:
    """One run of a `$lookup`."""

    def __init__(self, join: JoinSpec, context: EvaluationContext) -> None:
        self._join = join
        self._context = context
        self._fixed: list[Document] | None = None

    def join_documents(self, documents: Iterable[Document | None]) -> Iterator[JoinedDocument | None]:
        """Yield each document with its joined documents, and None as pauses."""
        join = self._join
        # `$documents` may produce different documents each time, so they cannot be cached in a table.
        is_made = join.own is not None and join.own.has_source_stage and not join.own.has_constant_source
        varies = is_made and (bool(join.let) or join.draws)
        if join.fields is not None and not varies:
            return _EqualityJoin(join, join.fields[1], self._context).join_documents(documents)
        if join.correlation is not None:
            return _EqualityJoin(join, join.correlation.path, self._context).join_documents(documents)
        return (
            None if document is None else JoinedDocument(document, self._run_for_document(document))
            for document in documents
        )

    def _run_for_document(self, document: Document) -> DocumentStream:
        join = self._join
        assert join.pipeline is not None, join.pointer
        if join.fields is None and not join.let and not join.draws:
            return self._run_once_cached(join.pipeline)
        context = _with_variables(join, document, self._context)
        if join.fields is None or join.own is None:
            return run_on_collection(join.collection, join.pipeline, context)
        local, foreign = join.fields
        others = filter_by_values(join.own.run((), context), foreign, _local_values(document, local), join.collation)
        return join.pipeline.run(others, context)

    def _run_once_cached(self, pipeline: RunnablePipeline) -> DocumentStream:
        if self._fixed is None:
            held: list[Document] = []
            meter = StageMemoryMeter(self._join.pointer, self._context)
            for document in run_on_collection(self._join.collection, pipeline, self._context):
                if document is None:
                    yield None
                else:
                    meter.charge_and_retain(document)
                    held.append(document)
            self._fixed = held
        yield from with_periodic_pauses(self._fixed, self._context)


def _with_variables(join: JoinSpec, document: Document, context: EvaluationContext) -> EvaluationContext:
    if join.pipeline is None:
        return context
    return context.with_variables({name: evaluate(expression, document, context) for name, expression in join.let})


class _EqualityJoin:
    """One run of a join by the values at a path of the other collection."""

    def __init__(self, join: JoinSpec, path: Path, context: EvaluationContext) -> None:
        self._join = join
        self._path = path
        self._context = context
        self._finder: JoinFinder | None = None
        self._whole: JoinHashTable | None = None
        self._may_read_whole = True
        self._batch: deque[_JoinInput] = deque()
        self._size = self._size_max = 0
        """The size of the next batch, and the maximum batch size."""
        self._matches_max: int | None = None
        """If documents have more matches than this, it is cheaper to run the pipeline separately for each."""
        self._sorts_by_id = False
        """Whether the matches from a table are sorted, to be in the order in which a separate lookup finds them."""

    def join_documents(self, documents: Iterable[Document | None]) -> Iterator[JoinedDocument | None]:
        inputs = (None if document is None else self._build_input(document) for document in documents)
        value_count = byte_count = 0
        while True:
            try:
                each = next(inputs)
            except StopIteration:
                break
            except InvalidQuery:
                # Flush first: a `$limit` may end the pipeline before the failing document is needed.
                yield from self._flush_batch()
                raise
            if each is None:
                yield None
                continue
            if self._context.budget.joined_reads is not None:
                self._record_join_read(each)
            if not self._size:
                self._initialize()
            elif self._matches_max == 0:
                # The runs so far may have shown that no index serves them, so choose the strategy again.
                self._choose_strategy()
            self._batch.append(each)
            if self._whole is None and self._finder is not None and len(self._batch) < self._size:
                value_count, byte_count = (
                    value_count + len(each.values or ()),
                    byte_count + estimate_json_bytes(each.document),
                )
                if value_count < self._finder.values_max and byte_count < BATCH_BYTES_MAX:
                    continue
            yield from self._flush_batch()
            value_count = byte_count = 0
        yield from self._flush_batch()

    def _record_join_read(self, each: _JoinInput) -> None:
        join = self._join
        equality = None if each.values is None else JoinEquality(self._path, each.values, join.collation)
        record_join_read(join.collection, () if join.pipeline is None else join.pipeline.stages, each.context, equality)

    def _initialize(self) -> None:
        """Choose the join strategy. The other collection is not accessed before the first document."""
        join = self._join
        self._finder = None if join.own is not None else get_finder(join.collection, self._context)
        if self._finder is not None:
            conditions = [] if join.fields is None else [In(self._path, (None,))]
            first = None if join.pipeline is None else join.pipeline.filter
            self._sorts_by_id = self._finder.needs_id_sort(And((*conditions, (first or MATCH_ALL).root)))
        self._choose_strategy()

    def _choose_strategy(self) -> None:
        join, finder = self._join, self._finder
        cost = None if finder is None else finder.lookup_cost(self._path)
        is_narrowed = join.correlation is not None and not join.correlation.is_alone
        if join.pipeline is not None and (is_narrowed or join.pipeline.needed_row_count is not None):
            self._matches_max = cost
        if (
            join.pipeline is not None
            and (first := join.pipeline.filter) is not None
            and (first.text or first.near_node)
        ):
            # Only a plan can evaluate `$text` and `$geoNear`, so no table helps.
            self._matches_max = 0
        self._size_max = 1 if finder is None or self._matches_max == 0 else finder.values_max
        self._size = self._size_max if cost is None else min(FIRST_BATCH_SIZE, self._size_max)

    def _build_input(self, document: Document) -> _JoinInput:
        join = self._join
        context = _with_variables(join, document, self._context)
        if join.fields is not None:
            return _JoinInput(document, context, _local_values(document, join.fields[0]))
        assert join.correlation is not None, join.pointer
        # Ignore errors here: the pipeline raises the same error if the other collection has any document.
        with suppress(InvalidQuery):
            value = evaluate(join.correlation.value, {}, context)
            values = value if join.correlation.is_list else [None if value is MISSING else value]
            if isinstance(values, list) and all(map(is_scalar, values)):
                return _JoinInput(document, context, values)
        return _JoinInput(document, context, None)

    def _flush_batch(self) -> Iterator[JoinedDocument | None]:
        """Yield the documents of the batch with their joined documents."""
        batch = self._batch
        while batch:
            table = yield from self._get_full_table()
            count = len(batch) if table is not None else min(len(batch), self._size)
            if table is None and count > 1 and (table := (yield from self._build_batch_table(count))) is None:
                continue
            for position in range(1, count + 1):
                each = batch.popleft()
                is_measured = table is not None and self._join.pipeline is None
                yield JoinedDocument(each.document, self._find_matches(each, table), is_measured)
                if count > 1 and (
                    self._context.budget.start_next_document() or not position % (DOCUMENTS_PER_PAUSE // 4)
                ):
                    yield None
            if table is not None and table is not self._whole:
                yield from table.clear()
            self._size = min(4 * self._size, self._size_max)

    def _new_table(self) -> JoinHashTable:
        return JoinHashTable(self._path, self._join.pointer, self._context, self._join.collation)

    def _build_equality(self, values: list[Value]) -> JoinEquality:
        return JoinEquality(self._path, values, self._join.collation)

    def _get_full_table(self) -> Generator[None, None, JoinHashTable | None]:
        """Return the hash table of the whole collection, building it if that has become worthwhile, or else None."""
        join, finder = self._join, self._finder
        pays = finder is None or (self._matches_max is None and finder.prefers_full_scan)
        if self._may_read_whole and pays:
            self._may_read_whole = False
            table, meter = self._new_table(), StageMemoryMeter(join.pointer, self._context)
            if finder is not None:
                meter.set_soft_limit(TABLE_BYTES_MAX)
            documents = (
                scan_collection(self._context, join.collection) if join.own is None else join.own.run((), self._context)
            )
            self._whole = table if (yield from table.fill(documents, meter)) else None
        return self._whole

    def _build_batch_table(self, count: int) -> Generator[None, None, JoinHashTable | None]:
        """Return a hash table of the matches for the first `count` documents of the batch. If there are too many,
        shrink the batch size and return None.
        """
        assert self._finder is not None
        if count > EVENT_LOOP_VALUES_MAX or any(len(each.values or ()) > 1 for each in islice(self._batch, count)):
            self._context.budget.on_loop = False
            yield
        values = {identity_key(value): value for each in islice(self._batch, count) for value in each.values or ()}
        count_max = None if self._matches_max is None else self._matches_max * count
        # An `$in` expression is not a condition on `_id`, so looking up its values must not change the order.
        is_natural = self._path == ("_id",) and self._join.correlation is not None and self._join.correlation.is_list
        found = self._finder.find_equal(
            self._build_equality([*values.values()]), self._context, self._join.pipeline, count_max, is_natural
        )
        table, meter = self._new_table(), StageMemoryMeter(self._join.pointer)
        meter.set_soft_limit(TABLE_BYTES_MAX)
        if (yield from table.fill(found, meter, count_max)):
            return table
        self._size = self._size_max = count // 2 if meter.is_full else 1
        return None

    def _find_matches(self, each: _JoinInput, table: JoinHashTable | None) -> Iterable[Document | None]:
        pipeline = self._join.pipeline
        if table is not None and each.values is not None:
            found = table.find(each.values)
            found = sort_by_id(found, self._context) if self._sorts_by_id else found
            return found if pipeline is None else pipeline.run(found, each.context)
        if self._finder is None:
            assert pipeline is not None, self._join.pointer
            return run_on_collection(self._join.collection, pipeline, each.context)
        return self._join_without_table(each, self._finder)

    def _join_without_table(self, each: _JoinInput, finder: JoinFinder) -> DocumentStream:
        """Yield the joined documents for one input document, without a hash table."""
        pipeline = self._join.pipeline
        # The plan of a correlated pipeline takes the equality from its filter.
        equality = None if self._join.fields is None or each.values is None else self._build_equality(each.values)
        self._context.budget.on_loop &= len(each.values or ()) <= EVENT_LOOP_VALUES_MAX
        yield None
        if pipeline is not None:
            yield from finder.run(pipeline, each.context, equality)
        else:
            assert equality is not None, self._join.pointer
            yield from filter_by_values(finder.find_equal(equality, each.context), *equality)
