"""The inputs of an evaluation besides the document: the time, outer variables, random numbers, and its limits.

    context = EvaluationContext(now={"$date": "2024-05-01T12:00:00Z"}, seed=7)

This module never reads a clock or a source of entropy. The node that proposes a write or starts a read chooses the time
and the seed, so every replica and every retry computes the same result.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple, Protocol

from raftdoc.document import JsonValue
from raftdoc.errors import QueryOverBudget
from raftdoc.errors.mongo_codes import EXCEEDED_MEMORY_LIMIT
from raftdoc.primitives.records import Record, factory
from raftdoc.primitives.type_tags import DATE_TAG
from raftdoc.query.joined_reads import JoinedReads
from raftdoc.query.spill import RequestSpillFiles

REQUEST_STEPS_MAX: Final = 50_000_000
"""The maximum number of loop steps (`$map`, `$filter`, `$reduce`, ...) in one request: about ten CPU seconds."""
DOCUMENT_STEPS_MAX: Final = 200_000
"""The maximum number of loop steps for one document, about 40 ms. Nothing else can run during that time."""
STEPS_PER_PAUSE: Final = 2000
"""After this many steps, about 0.5 ms, there is a pause before the next document."""
JOINED_BYTES_MAX: Final = 64 * 1024
"""A request that has joined more leaves the event loop, because all of it may end up in one document."""

_UINT64_MASK: Final = (1 << 64) - 1
_SPLITMIX_GAMMA: Final = 0x9E3779B97F4A7C15

EPOCH: Final[JsonValue] = {DATE_TAG: "1970-01-01T00:00:00Z"}


class CollectionReader(Protocol):
    """Other collections of the same database, as one snapshot."""

    def documents(self, collection: str) -> Iterable[dict[str, JsonValue] | None]:
        """Iterate over a collection in its natural order. A missing collection is empty. A None item is a pause."""
        ...

    def get_finder(self, collection: str) -> Any:
        """Return the `query.stages.stage.JoinFinder` of a collection, or None if only a full scan is possible.

        The return type is Any to avoid an import cycle: a finder runs pipelines, and pipelines import this module.
        """
        ...


class ReadStatistics(Protocol):
    """The read statistics of a request so far."""

    @property
    def documents_examined(self) -> int: ...

    @property
    def keys_examined(self) -> int: ...

    @property
    def plan(self) -> ExplainablePlan | None:
        """The plan being executed, or None if execution has not started."""


class ExplainablePlan(Protocol):
    @property
    def index_name(self) -> str | None:
        """The name of the index that is scanned, or None if documents are read directly."""

    def describe(self) -> dict[str, Any]:
        """Return the plan in the form of `explain`."""


class ColumnUsage(NamedTuple):
    stages: tuple[str, ...]
    """The names of the stages that ran on columns."""
    reason: str | None
    """Why the next stage could not run on columns."""

    def describe(self) -> dict[str, Any]:
        """Return this information in the format of `explain`."""
        return {"stages": list(self.stages), "reason": self.reason}


class QueryBudget(Record):
    """The budget of one request, shared by all of its contexts."""

    steps_left: int = REQUEST_STEPS_MAX
    burst_left: int = DOCUMENT_STEPS_MAX
    pause_at: int = REQUEST_STEPS_MAX - STEPS_PER_PAUSE
    """A pause is due when `steps_left` falls below this value."""
    on_loop: bool = False
    """Whether the request runs on the event loop, where each step must be short. Code that expects a long step sets
    this to False and pauses first.
    """
    is_waiting: bool = False
    """Whether the request paused to wait for a search index. If so, its next slice is slightly delayed."""
    spent_ns: int = 0
    """The time spent in the request's steps, used to measure the node's load."""
    can_hold_much: bool = False
    """Whether the node aborts the request when memory runs out, which allows the request to hold a lot of data."""
    resident_bytes_min: int = 0
    """The lowest resident memory of the process while the request ran, or 0 if it was not measured."""
    object_count_min: int = 0
    """The lowest object count of the process while the request ran, or 0 if it was not measured."""

    spill: RequestSpillFiles | None = None
    """The request's temporary files. If None, work that does not fit in memory is rejected."""

    costs: ReadStatistics | None = None
    """The statistics of the first plan that ran, which is the request's main scan. None if
    nothing has been read yet.
    """

    joined_count: int = 0
    """The number of documents read for joins. A document is counted each time it is read."""
    joined_bytes: int = 0
    """The size of those that a plan has found."""

    joined_by: set[tuple[int, str]] = factory(set)
    """The indexes used by joins, as pairs of the collection's epoch (see `DocumentReader`) and the index name."""

    joined_reads: JoinedReads | None = None
    """The read set of the request's joins, checked when a transaction commits. None if it is not tracked."""

    measured: dict[int, tuple[Any, int]] = factory(dict)
    """Cache of recent large computed values and their sizes, keyed by `id`. After an `$unwind`, documents share such
    values.
    """

    columns: Any = None
    """The node's `query.reads.columnar.ColumnarEngine`, or None if it has none."""

    plans: Any = None
    """The request's `query.plans.cache.PlanReuse`, or None if it does not use the plan cache."""

    uncached: Any = None
    """If the request has paused because it is about to read from a slow disk: the result of
    `DocumentReader.find_uncached`. The caller may prefetch those keys before the next step, and then resets this.
    """

    column_use: ColumnUsage | None = None
    """How columnar execution was used for the request's own collection, or None if it was not considered."""

    def leave_event_loop(self) -> Iterator[None]:
        """Pause so that the request can move off the event loop. Later steps may be long."""
        if self.on_loop:
            self.on_loop = False
            yield None

    def start_next_document(self) -> bool:
        """Reset the per-document step budget, and return whether a pause is due before the next document."""
        self.burst_left = DOCUMENT_STEPS_MAX
        if self.steps_left >= self.pause_at:
            return False
        self.pause_at = self.steps_left - STEPS_PER_PAUSE
        return True


class GatheredByteCounter(Record):
    """The number of bytes that shards have collected for the merge. Racing threads may undercount, so the merge checks
    the limit again.
    """

    byte_count: int = 0
    is_streamed: bool = False
    """Whether the merge can fetch the rows of a shard in pages. If so, their total size is not limited."""


class EvaluationContext(Record):
    now: JsonValue = factory(lambda: EPOCH)
    """The value of `$$NOW`, a tagged date."""
    variables: Mapping[str, Any] = factory(dict)
    """The values of the variables that were declared at parse time (`let` of a request or of `$lookup`)."""
    seed: int = 0
    """The seed for `$rand` and `$sample`."""
    reader: CollectionReader | None = None
    """Reads other collections for `$lookup` and `$unionWith`. None if the request reads only one collection."""
    own: Any = None
    """The `query.stages.stage.JoinFinder` of the request's own collection, if any. Used by `$rankFusion`."""
    budget: QueryBudget = factory(QueryBudget)
    held: list[Any] | None = None
    """Groups and documents that stages retain until the end, each group listed before its contents. The caller frees
    them incrementally, because freeing 64 MiB in one step would block the node for half a second. None if the caller
    does not do this.
    """
    gathered: GatheredByteCounter = factory(GatheredByteCounter)
    """Shared by the shards of one node, so that they stop as soon as the merge would reject their rows."""

    def charge(self, steps: int, pointer: str) -> None:
        """Count the steps of a loop in an expression.

        Raises:
            QueryOverBudget: the step limit of the request or of the current document is exceeded.
        """
        budget = self.budget
        budget.steps_left -= steps
        budget.burst_left -= steps
        if budget.steps_left < 0 or budget.burst_left < 0:
            raise QueryOverBudget(
                "the loops of the expression take too many steps",
                pointer=pointer,
                mongo_code=EXCEEDED_MEMORY_LIMIT,
            )

    def next_random_bits(self) -> int:
        """Return the next 64 random bits of this request (SplitMix64)."""
        self.seed = (self.seed + _SPLITMIX_GAMMA) & _UINT64_MASK
        word = self.seed
        word = ((word ^ (word >> 30)) * 0xBF58476D1CE4E5B9) & _UINT64_MASK
        word = ((word ^ (word >> 27)) * 0x94D049BB133111EB) & _UINT64_MASK
        return word ^ (word >> 31)

    def with_variables(self, values: Mapping[str, Any]) -> EvaluationContext:
        """Return a copy of the context with these variables added or replaced."""
        return EvaluationContext(
            now=self.now,
            variables={**self.variables, **values},
            seed=self.next_random_bits(),
            reader=self.reader,
            budget=self.budget,
        )
