"""The interface of a stage, the setting in which it is built, and the limit for its memory."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from raftdoc.document import JsonValue
from raftdoc.errors import QueryOverBudget
from raftdoc.errors.mongo_codes import NO_DISK_USE_ALLOWED
from raftdoc.limits import PIPELINE_BYTES_MAX, PIPELINE_DEPTH_MAX
from raftdoc.query.context import DOCUMENT_STEPS_MAX, EvaluationContext
from raftdoc.query.expressions.expression import Expression, compile_in_scope, new_scope
from raftdoc.query.expressions.scope import Frame, SpecParseState, Value
from raftdoc.query.filters.ast import FilterNode
from raftdoc.query.filters.filter import Filter
from raftdoc.query.values.collation import Collation
from raftdoc.query.values.extent import encode_result, estimate_json_bytes
from raftdoc.query.values.literals import invalid_query_error

Document: TypeAlias = dict[str, Any]
DocumentStream: TypeAlias = Iterator[Document | None]
"""A stream of documents. None is a pause: no document is ready, and the caller may yield to the event loop."""

DOCUMENTS_PER_PAUSE: Final = 64
LARGE_DOCUMENT_VALUES: Final = 1000
"""A document with more fields and elements than this is large, and causes extra pauses between stages."""
_CONTAINER_TYPES: Final = frozenset({dict, list})
_NUMBER_BYTES: Final = 8
FIELD_BYTES: Final = 50
"""The size that is counted for each field of a group. It includes a small value."""
REDUCE_INPUT_HINT: Final = "use $match or $limit before it"
MALFORMED_STAGE_CODE: Final = 40323
OWN_COLLECTION: Final = ""
"""A placeholder for the request's own collection, whose name a pipeline does not know."""


class Stage(Protocol):
    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        """Return the output for these documents."""
        ...


@dataclass(frozen=True, slots=True)
class CompositeStage:
    """A first stage that expands to simpler stages. The parser replaces it with them."""

    stages: tuple[Stage, ...]

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        raise AssertionError(self)


class RunnablePipeline(Protocol):
    """A parsed pipeline, as stages that contain one see it."""

    @property
    def stages(self) -> tuple[Stage, ...]: ...

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream: ...

    @property
    def has_source_stage(self) -> bool:
        """Whether the first stage produces its own documents."""
        ...

    @property
    def has_constant_source(self) -> bool:
        """Whether the first stage produces its own documents, and they are the same in every run."""
        ...

    @property
    def filter(self) -> Filter | None:
        """The filter with which it begins, if it does."""
        ...

    @property
    def needed_row_count(self) -> int | None:
        """The number of documents needed after the leading filters and sort, or None if all are needed."""
        ...

    def split_first_stage(self) -> tuple[RunnablePipeline, RunnablePipeline]:
        """Return its first stage and the others."""
        ...

    def with_stages(self, stages: Iterable[Stage]) -> RunnablePipeline:
        """Return a new pipeline that consists of `stages`."""
        ...


class JoinEquality(NamedTuple):
    """A join condition: the value at `path` equals one of `values`, with the semantics of an equality filter."""

    path: tuple[str, ...]
    values: Sequence[JsonValue]
    collation: Collation | None


class JoinSeek(NamedTuple):
    """A join's pipeline, split into its leading query, which is planned once for all join values, and the rest."""

    find: Callable[[Iterable[JsonValue]], DocumentStream]
    """Takes distinct join values, runs the leading query for each, and yields the documents in the values' order."""
    rest: RunnablePipeline
    """The stages after the leading query."""


class JoinFinder(Protocol):
    """Finds documents of one collection by its indexes, for a join. None instead of a document is a pause."""

    @property
    def values_max(self) -> int:
        """The number of values that `find_equal` should be given at a time."""
        ...

    @property
    def prefers_full_scan(self) -> bool:
        """Whether the lookups so far have cost so much that reading the whole collection once is cheaper."""
        ...

    def lookup_cost(self, path: tuple[str, ...]) -> int | None:
        """Return the fixed cost of one `run` for values at a path, in documents, or None if
        it would need a full scan.
        """
        ...

    def needs_id_sort(self, conditions: FilterNode) -> bool:
        """Return whether a read with these conditions is in `_id` order, although the natural order may differ."""
        ...

    def run(
        self, pipeline: RunnablePipeline, context: EvaluationContext, equality: JoinEquality | None = None
    ) -> DocumentStream:
        """Run a pipeline over the collection, restricted to `equality` if one is given."""
        ...

    def prepare_seek(
        self, pipeline: RunnablePipeline, context: EvaluationContext, path: tuple[str, ...], value: JsonValue
    ) -> JoinSeek | None:
        """Plan the pipeline's leading query (`$match`, `$sort`, `$skip`, `$limit`) once, for all values of a join.

        The plan finds the documents whose field at `path` equals a given scalar. `value` is the first join value, and
        the pipeline's own filters must not depend on it. Return None if no single plan serves all values, or if the
        path may lead to an array.
        """
        ...

    def find_equal(
        self,
        equality: JoinEquality,
        context: EvaluationContext,
        pipeline: RunnablePipeline | None = None,
        count_max: int | None = None,
        is_natural: bool = False,
    ) -> DocumentStream:
        """Return a superset of the documents that satisfy `equality`.

        `is_natural` requests the collection's natural order, even if the equality is on `_id`.
        It may omit documents that the leading filter of `pipeline` rejects, and may stop after more than `count_max`.
        """
        ...


@dataclass(frozen=True, slots=True)
class StageParseContext:
    """The parse-time context of a stage: its position, variables and enclosing stages."""

    parse: Callable[[Value, str, StageParseContext], RunnablePipeline]
    """Parses a pipeline inside a stage."""
    variables: frozenset[str] = frozenset()
    reading: SpecParseState = field(default_factory=SpecParseState)
    depth: int = 0
    is_first: bool = False
    inside: str = ""
    """The stage that contains this pipeline, such as `$facet`. Empty at the top level."""
    is_in_facet: bool = False
    """Whether one of the stages around it is a `$facet`."""
    collection: str | None = OWN_COLLECTION
    """The collection that the pipeline reads, or None if it has none. Not meaningful inside a `$lookup`."""

    @property
    def collation(self) -> Collation | None:
        return self.reading.collation

    def compile_expression(self, spec: Value, pointer: str) -> Expression:
        """Compile an expression of this stage.

        Raises:
            InvalidQuery: the specification is not a valid expression.
        """
        return compile_in_scope(new_scope(self.variables, reading=self.reading), spec, pointer)

    def for_subpipeline(self, stage: str, pointer: str, variables: frozenset[str] | None = None) -> StageParseContext:
        """Return the setting of a pipeline inside a stage.

        Raises:
            InvalidQuery: pipelines are nested too deep.
        """
        if self.depth >= PIPELINE_DEPTH_MAX:
            raise invalid_query_error(f"pipelines can be nested at most {PIPELINE_DEPTH_MAX} levels deep", pointer, 232)
        return replace(
            self,
            variables=self.variables if variables is None else variables,
            depth=self.depth + 1,
            inside=stage,
            is_in_facet=self.is_in_facet or stage == "$facet",
        )


StageBuilder: TypeAlias = "Callable[[Value, str, StageParseContext], Stage]"


def with_periodic_pauses(documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
    """Return the documents with pauses between them, for a source that has none. See also `with_yield_points`."""
    budget = context.budget
    for position, document in enumerate(documents, 1):
        yield document
        if budget.burst_left < DOCUMENT_STEPS_MAX and budget.start_next_document():
            yield None
        if not position % DOCUMENTS_PER_PAUSE:
            yield None


def with_yield_points(documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
    """Return the documents, resetting the per-document step budget for each, and pausing
    after expensive expressions.
    """
    budget = context.budget
    for document in documents:
        yield document
        if budget.burst_left < DOCUMENT_STEPS_MAX and budget.start_next_document():
            yield None


def pause_before_large(documents: Iterable[Document | None]) -> DocumentStream:
    """Return the documents with a pause before each large one, because the last pause may have been long ago."""
    is_flat = _CONTAINER_TYPES.isdisjoint
    for document in documents:
        # Fast path: most documents are flat and have few fields.
        if document is None or (len(document) <= LARGE_DOCUMENT_VALUES and is_flat(map(type, document.values()))):
            yield document
        elif is_large(document):
            yield None
            # Drop our reference to the document, so that it can be freed while later stages run.
            handed_on = [document]
            del document
            yield handed_on.pop()
        else:
            yield document


def is_large(document: Document) -> bool:
    """Return whether a document has enough values that going through them counts as work."""
    left = LARGE_DOCUMENT_VALUES
    waiting: list[Value] = [document]
    for value in waiting:
        left -= len(value)
        if left < 0:
            return True
        waiting += [
            part for part in (value.values() if type(value) is dict else value) if type(part) in _CONTAINER_TYPES
        ]
    return False


class StageMemoryMeter:
    """Tracks a stage's memory use, measured in bytes of JSON."""

    __slots__ = ("_held", "_help", "_left", "_pointer", "_spare", "is_full")

    def __init__(self, pointer: str, context: EvaluationContext | None = None, help: str = REDUCE_INPUT_HINT) -> None:
        """`context` is the query's context, needed by `charge_and_retain`. `help` is the advice in the error when the
        limit is exceeded.
        """
        self._help = help
        self._pointer = pointer
        self._held = None if context is None else context.held
        self._left = PIPELINE_BYTES_MAX
        self._spare = 0
        """The bytes that remain below the hard limit once the meter `is_full`."""
        self.is_full = False
        """Whether it is time to spill: see `set_soft_limit`."""

    def set_soft_limit(self, byte_count: int) -> None:
        """Set `is_full` after this many more bytes. An error is still raised only at the hard limit."""
        left = self._left + self._spare
        self._left = min(left, byte_count)
        self._spare, self.is_full = left - self._left, False

    def reset(self) -> None:
        """Reset the count to zero.

        From now on, `charge_and_retain` no longer retains values until the end of the query.
        """
        self._left, self._spare, self._held, self.is_full = PIPELINE_BYTES_MAX, 0, None, False

    def charge(self, value: Value) -> None:
        """Count a value.

        Raises:
            QueryOverBudget: the stage holds more than allowed.
        """
        self.charge_bytes(len(encode_result(value)))

    def charge_and_retain(self, value: Value) -> None:
        """Count a value that is retained until the end of the query, and register it so that it is freed incrementally.

        Raises:
            QueryOverBudget: the stage holds more than allowed.
        """
        self.charge(value)
        if self._held is not None and type(value) in _CONTAINER_TYPES:
            self._held.append(value)

    def charge_and_retain_all(self, documents: list[Document], byte_count: int) -> None:
        """Charge `byte_count` to the stage's memory limit, and retain the documents until the query ends."""
        self.charge_bytes(byte_count)
        if self._held is not None:
            self._held += documents

    def charge_number(self, _value: Value) -> None:
        """Count a value of which only a number is kept.

        Raises:
            QueryOverBudget: the stage holds more than allowed.
        """
        self._left -= _NUMBER_BYTES
        if self._left < 0:
            self._on_limit_reached()

    def charge_replacement(self, size: int, value: Value) -> int:
        """Account for `value` replacing a value that was charged `size` bytes. Return the new value's charge.

        Raises:
            QueryOverBudget: the stage holds more than allowed.
        """
        excess = estimate_json_bytes(value) - FIELD_BYTES
        counted = excess if excess > 0 else 0
        self._left += size - counted
        if self._left < 0:
            self._on_limit_reached()
        return counted

    def release(self, value: Value) -> None:
        """Subtract the size of a dropped value."""
        self._left += len(encode_result(value))

    def charge_bytes(self, size: int) -> None:
        """Count bytes, or subtract them if negative.

        Raises:
            QueryOverBudget: the stage holds more than allowed.
        """
        self._left -= size
        if self._left < 0:
            self._on_limit_reached()

    def _on_limit_reached(self) -> None:
        self._left, self._spare, self.is_full = self._left + self._spare, 0, True
        if self._left >= 0:
            return
        raise QueryOverBudget(
            f"the stage would need more than {PIPELINE_BYTES_MAX} bytes of memory for documents: {self._help}",
            pointer=self._pointer,
            mongo_code=NO_DISK_USE_ALLOWED,
        )


def create_frame(context: EvaluationContext, *expressions: Expression) -> Frame:
    """Return a frame in which these expressions can be evaluated in turn. The caller must
    put the document in slot 0.
    """
    return [None, context, *max((expression.slots for expression in expressions), key=len, default=[])]


def build_evaluator(expression: Expression, context: EvaluationContext) -> Callable[[Document], Value]:
    """Return a function that evaluates an expression for a document. It reuses one frame, so it is not reentrant."""
    run, frame = expression.run, create_frame(context, expression)

    def evaluate(document: Document) -> Value:
        frame[0] = document
        return run(frame)

    return evaluate
