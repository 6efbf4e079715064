"""The groups of one run of a stage: kept in a dict, with an external sort as the fallback beyond the memory budget.

Once the budget is exceeded, each document's accumulator inputs are spilled and sorted by group `_id`. At the end, the
groups consume their inputs one group at a time, in document order, so each accumulator sees the same sequence as it
would in memory. A second sort restores the order of the groups' first documents.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Final, NamedTuple

import msgpack

from raftdoc.document import encode_key
from raftdoc.document.path import MISSING
from raftdoc.query.accumulators.accumulator import Accumulator
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.expression import Expression
from raftdoc.query.expressions.scope import Value
from raftdoc.query.external_sort import ExternalSorter
from raftdoc.query.stages.accumulators import AccumulatedField, finish_pending_sort
from raftdoc.query.stages.sort import add_document, sorted_documents
from raftdoc.query.stages.stage import (
    DOCUMENTS_PER_PAUSE,
    FIELD_BYTES,
    Document,
    DocumentStream,
    StageMemoryMeter,
    create_frame,
)
from raftdoc.query.values.collation import Collation, with_collation
from raftdoc.query.values.extent import check_value_size
from raftdoc.query.values.order import identity_key

_PACKED_MISSING: Final = msgpack.ExtType(0, b"")
_GROUP_OVERHEAD_BYTES: Final = 100
"""The size that is counted for a group besides its `_id`."""


class Group(NamedTuple):
    id: Value
    states: list[Accumulator]
    adds: list[Callable[[Value], bool | None]]
    """The bound `add` method of each state, cached for speed."""
    number: int
    """A sequence number, in the order of the groups' first documents."""


class GroupTable:
    """The groups of one run."""

    def __init__(
        self,
        fields: tuple[AccumulatedField, ...],
        pointer: str,
        context: EvaluationContext,
        *others: Expression,
        collation: Collation | None = None,
    ) -> None:
        """`others` are expressions that the caller evaluates in the same frame."""
        self._fields = fields
        self._key_of, self._bytes_of = with_collation(collation, identity_key), with_collation(collation, encode_key)
        self._own_key = str if collation is None else None
        """The type of the ids that can be used directly as dict keys."""
        self._context = context
        self._groups: dict[Hashable, Group] = {}
        self._pointer = pointer
        self._meter = StageMemoryMeter(pointer, context)
        if context.budget.spill is not None:
            self._meter.set_soft_limit(context.budget.spill.threshold_bytes)
        self._spilled: ExternalSorter | None = None
        self._count = 0
        """The number of groups in memory plus the number of spilled rows."""
        self._runs = [field.expression.run for field in fields]
        self._holds = [self._choose_size_charger(field) for field in fields]
        self._grows = any(field.grows for field in fields)
        self._full: list[Accumulator] = []
        self.frame = create_frame(context, *others, *(field.expression for field in fields))
        """The frame. Its slot 0 has the document for `add`."""

    @property
    def is_full(self) -> bool:
        """Whether the groups exceed the budget of memory, so that further documents are spilled."""
        return self._meter.is_full

    def add(self, id: Value) -> bool:
        """Add the document in the frame to the group with an id. Return whether to call `run_pending_work` now.

        Raises:
            InvalidQuery: an accumulator cannot take a value, or the groups hold too much.
        """
        frame = self.frame
        if self._meter.is_full:
            return self._spill(id, [run(frame) for run in self._runs], is_partial=False)
        group = self._groups.get(id if type(id) is self._own_key else self._key_of(id)) or self.add_group(id)
        if self._grows:
            self._add_and_charge(group, [run(frame) for run in self._runs])
            return False
        for add, run in zip(group.adds, self._runs):  # noqa: B905 - as long as each other, and it is the hot loop
            add(run(frame))
        return False

    def _add_and_charge(self, group: Group, values: list[Value]) -> None:
        for value, hold, state, add in zip(values, self._holds, group.states, group.adds):  # noqa: B905 - as above
            if hold is not None and value is not MISSING:
                hold(value)
            if add(value):
                self._full.append(state)

    def _choose_size_charger(self, field: AccumulatedField) -> Callable[[Value], None] | None:
        """Return the function that measures a field's input values, or None if the field does not grow or measures
        itself.
        """
        if not field.grows or field.measures_itself:
            return None
        if field.holds_numbers:
            return self._meter.charge_number
        # Use the meter's methods, not our own: a reference cycle would keep all groups alive until the garbage
        # collector runs.
        return self._meter.charge_and_retain if field.keeps_all else self._meter.charge

    def run_pending_work(self) -> Iterator[None]:
        """Do pending sorts of large accumulators and pending spills, yielding pauses. Call this periodically."""
        if self._spilled is not None:
            yield from self._spilled.trim_or_spill()
        while self._full:
            yield from finish_pending_sort(self._full.pop())

    def add_group(self, id: Value) -> Group:
        """Add the group with an id.

        Raises:
            InvalidQuery: the groups hold too much.
        """
        self._count += 1
        group = self._groups[self._key_of(id)] = self._create_group(id, self._count)
        if self._context.held is not None:
            self._context.held.append(group)
        return group

    def _create_group(self, id: Value, number: int) -> Group:
        self._meter.charge(id)
        self._meter.charge_bytes(_GROUP_OVERHEAD_BYTES + FIELD_BYTES * len(self._fields))
        states = [field.make(id, self._context, self._meter) for field in self._fields]
        return Group(id, states, [state.add for state in states], number)

    def partial_results(self) -> Iterator[list[Value]]:
        """Yield the groups as JSON values, for `merge` on another node. Nothing may have been spilled."""
        assert self._spilled is None
        for group in self._groups.values():
            yield [group.id, *(state.partial_state() for state in group.states)]

    def merge(self, partials: Iterable[list[Value]]) -> bool:
        """Add the groups of another node. Return whether to call `run_pending_work` now.

        Raises:
            InvalidQuery: the groups hold too much.
        """
        is_due = False
        for id, *states in partials:
            if self._meter.is_full:
                is_due = self._spill(id, states, is_partial=True)
            else:
                self._merge_into_group(self._groups.get(self._key_of(id)) or self.add_group(id), states)
        return is_due

    def _merge_into_group(self, group: Group, partials: list[Value]) -> None:
        for state, partial, hold in zip(group.states, partials, self._holds, strict=True):
            if hold is not None:
                self._meter.charge(partial)
            state.merge(partial)

    def results(self) -> DocumentStream:
        """Yield one document for each group, in the order of the groups' first documents, with pauses."""
        if self._spilled is not None:
            yield from self._results_with_spilled(self._spilled)
            return
        for group in self._groups.values():
            if self._grows:
                for state in group.states:
                    yield from finish_pending_sort(state)
            yield self._build_result_document(group)

    def _build_result_document(self, group: Group) -> Document:
        document = {"_id": group.id}
        for field, state in zip(self._fields, group.states, strict=True):
            document[field.name] = state.result()
        return document

    # Spilling -------------------------------------------------------------------------------------

    def _spill(self, id: Value, values: list[Value], *, is_partial: bool) -> bool:
        if self._spilled is None:
            self._spilled = ExternalSorter(None, self._pointer, self._context)
        self._count += 1
        check_value_size(id)
        row = _pack_values([self._count, is_partial, id, *values])
        return self._spilled.add(self._bytes_of(id), row, len(row))

    def _results_with_spilled(self, spilled: ExternalSorter) -> DocumentStream:
        results = ExternalSorter(None, self._pointer, self._context)
        for count, group in enumerate(self._complete_groups(spilled), 1):
            if group is None or not count % DOCUMENTS_PER_PAUSE:
                yield None
            if group is not None:
                for state in group.states:
                    yield from finish_pending_sort(state)
                if add_document(results, group.number.to_bytes(8, "big"), self._build_result_document(group)):
                    yield from results.trim_or_spill()
        yield from sorted_documents(results, self._context)

    def _complete_groups(self, spilled: ExternalSorter) -> Iterator[Group | None]:
        """Yield each group once it has consumed all its spilled rows, and None as pauses."""
        group: Group | None = None
        group_key = b""
        for entry in spilled.iter_sorted_rows():
            if entry is None:
                while self._full:
                    yield from finish_pending_sort(self._full.pop())
                yield None
                continue
            number, is_partial, id, *values = _unpack_values(entry[1])
            if group is None or entry[0] != group_key:
                yield group
                self._full.clear()
                self._reset_meter([])
                group, group_key = self._groups.pop(self._key_of(id), None) or self._create_group(id, number), entry[0]
            if is_partial:
                self._merge_into_group(group, values)
            else:
                self._add_and_charge(group, values)
            if self._meter.is_full:
                # Most accumulators are charged for all their input although they may keep little of it, so measure
                # their actual state.
                self._reset_meter([state.partial_state() for state in group.states])
        yield group
        while self._groups:
            self._reset_meter([])
            yield self._groups.popitem()[1]

    def _reset_meter(self, values: list[Value]) -> None:
        """Reset the meter to the size of `values`. From here on, the memory limit applies to each group separately."""
        spill = self._context.budget.spill
        assert spill is not None
        self._meter.reset()
        size = len(_pack_values(values)) if values else 0
        self._meter.charge_bytes(size)
        self._meter.set_soft_limit(max(size, spill.threshold_bytes))


def _pack_values(values: list[Value]) -> bytes:
    """Serialize expression values. Unlike JSON, this supports MISSING and sort keys.

    Raises:
        InvalidQuery: one has too many levels.
    """
    try:
        packed: bytes = msgpack.packb(values, default=_pack_missing)
    except ValueError:
        check_value_size(values)
        raise
    return packed


def _pack_missing(value: object) -> msgpack.ExtType:
    assert value is MISSING, type(value)
    return _PACKED_MISSING


def _unpack_values(packed: bytes) -> list[Value]:
    values: list[Value] = msgpack.unpackb(packed, ext_hook=lambda _code, _data: MISSING)
    return values
