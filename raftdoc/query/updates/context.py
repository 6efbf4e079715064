"""One application of an update to a document: its inputs, and its remaining limits."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final, TypeAlias

from raftdoc.document.path import Path, ValueOrMissing
from raftdoc.document.value import JsonValue
from raftdoc.errors import QueryOverBudget, TooLarge, UpdateRefused
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.limits import UPDATE_TESTS_MAX
from raftdoc.primitives.records import Record, factory
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.filter import Filter
from raftdoc.query.filters.matcher import Predicate
from raftdoc.query.filters.position import ArrayPositions, position_at

PADDING_MAX: Final = 100_000
"""The maximum number of nulls that one update may add as padding before elements beyond the end of an array."""


UpdateAction: TypeAlias = Callable[[ValueOrMissing, "UpdateContext"], ValueOrMissing]
"""Maps the value at a location to its new value. Returning the same object means no change, and MISSING removes the
value.
"""


class UpdateContext(Record):
    """The inputs of one application of an update, besides the current value."""

    root: dict[str, JsonValue]
    is_insert: bool
    context: EvaluationContext
    """The context that supplies the current time, and in which `$expr` conditions are evaluated."""
    filter: Filter | None
    """The filter that `root` matched, or None for a newly inserted document."""
    bytes_max: int
    """The maximal size of the document."""
    level: int
    """The cluster version at which the update is applied."""
    actions: Sequence[UpdateAction]
    """The operators with this request's operands, by `UpdateLeaf.slot`."""
    weights: Sequence[int]
    """For each action, the number of values that it examines, besides the value at its location."""
    array_filters: Mapping[str, Filter]
    bytes_made: int = 0
    """The size of new elements, as JSON."""
    padding_left: int = PADDING_MAX
    tests_left: int = UPDATE_TESTS_MAX
    bound: dict[int, Predicate] = factory(dict)
    """Cache of `$expr` conditions bound to the context, keyed by `id`."""
    array_positions: ArrayPositions | None = None
    """The array positions at which the filter matched, computed on first use."""

    def charge(self, tests: int, leaf_pointer: str) -> None:
        """Count tests and changes of elements of arrays.

        Raises:
            UpdateRefused: there are too many.
        """
        self.tests_left -= tests
        if self.tests_left < 0:
            raise _work_limit_error(leaf_pointer)

    def matched_position(self, path: Path, leaf_pointer: str) -> int | None:
        """Return the position in the array at path of the element by which the filter matched.

        Raises:
            UpdateRefused: this needs too many tests.
        """
        if self.filter is None:
            return None
        if self.array_positions is None:
            try:
                self.array_positions = self.filter.array_positions(
                    self.root, lambda tests: self.charge(tests, leaf_pointer)
                )
            except QueryOverBudget:
                raise _work_limit_error(leaf_pointer) from None
        return position_at(self.array_positions, path)

    def _get_predicate(self, condition: Filter) -> Predicate:
        predicate = self.bound.get(id(condition))
        if predicate is None:
            predicate = self.bound[id(condition)] = condition.bind(self.context)
        return predicate

    def record_added_bytes(self, bytes_made: int) -> None:
        """Record the total size of the new elements so far.

        Raises:
            TooLarge: they are larger than a document may be.
        """
        self.bytes_made = bytes_made
        if bytes_made > self.bytes_max:
            raise TooLarge("the document", limit=self.bytes_max)

    def matches(self, subject: dict[str, JsonValue], condition: Filter, leaf_pointer: str) -> bool:
        """Return whether `subject` matches a condition of the update, and charge for the tests.

        Raises:
            UpdateRefused: there are too many.
        """
        if condition.uses_expressions:
            return self._get_predicate(condition)(subject)
        try:
            is_met, tests = condition.match_with_cost(subject)
        except QueryOverBudget as error:
            raise UpdateRefused(error.detail, pointer=leaf_pointer, mongo_code=BAD_VALUE) from None
        if tests:
            self.charge(tests, leaf_pointer)
        return is_met


def _work_limit_error(pointer: str) -> UpdateRefused:
    detail = f"an update makes at most {UPDATE_TESTS_MAX} tests and changes of elements in one document"
    return UpdateRefused(detail, pointer=pointer, mongo_code=BAD_VALUE)
