"""The `distinct` request: the distinct values at a path.

If an index contains the path, the scan skips from one value to the next. Among equal values such as 1 and 1.0, the
shortest representation is returned, so the remaining entries of a value are skipped only once its shortest form is
found.

Among strings that are equal under a collation, the one from the first document is returned, regardless of the plan and
the shards. So such a read must examine the documents.
"""

from __future__ import annotations

import heapq
from collections.abc import Generator, Iterable, Iterator, Sequence
from itertools import islice, repeat
from typing import Any, Final

from raftdoc.document.json_writer import encode_json
from raftdoc.document.order import sort_key
from raftdoc.document.path import MISSING, Path, elements_at
from raftdoc.document.pieces import decode_json
from raftdoc.document.tagged import tag_of
from raftdoc.document.text_key import decode_text
from raftdoc.document.types import KEY_STRING, NUMBER_TAGS, RANK_STRING
from raftdoc.document.value import JsonValue
from raftdoc.errors import QueryOverBudget
from raftdoc.errors.mongo_codes import NO_DISK_USE_ALLOWED
from raftdoc.limits import DISTINCT_BYTES_MAX
from raftdoc.query.context import EvaluationContext
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.keys import EMPTY_ARRAY_KEY, EMPTY_ARRAY_KEY_DESCENDING, decode_values
from raftdoc.query.indexes.searches import KeyRange
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.entries import EntryScan
from raftdoc.query.plans.execute import Rows
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.plans.insertion_order import follows_insertion_order, position_after_insert
from raftdoc.query.plans.intervals import prefix_successor
from raftdoc.query.plans.key_fields import clip_ranges, leading_field_keys
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.reader import DocumentReader, InsertionOrder
from raftdoc.query.reads.selection import PlanExecution, Selection, choose_plans, columnar_scan_for
from raftdoc.query.values.collation import Collation, with_collation
from raftdoc.query.values.extent import encode_result

FIRST_SEEK_COUNT: Final = 8
SEEKS_PER_PAUSE: Final = 32
SORT_RUN_KEYS: Final = 256
VALUE_OVERHEAD_BYTES: Final = 32
"""The overhead charged for each distinct value in addition to its JSON size. A value takes a few hundred bytes of
memory.
"""
NO_EXPONENT_BOUND: Final = 10**15
"""Below this bound, a double that equals an integer is written without an exponent, so the integer form is the
shortest.
"""


def execute_distinct(
    query: Selection, path: Path, reader: DocumentReader, context: EvaluationContext, collation: Collation | None = None
) -> Iterator[tuple[list[JsonValue], Plan, QueryCounters] | None]:
    """Yield None as pauses, and finally the distinct values at a path. Array elements count as separate values.

    Raises:
        QueryOverBudget: they are larger than DISTINCT_BYTES_MAX.
    """
    values = DistinctValues(collation)
    plan, counters = yield from collect_distinct_values(values, query, path, reader, context)
    for found in values.sort_values():
        yield None if found is None else (found, plan, counters)


def collect_distinct_values(
    values: DistinctValues, query: Selection, path: Path, reader: DocumentReader, context: EvaluationContext
) -> Generator[None, None, tuple[Plan, QueryCounters]]:
    """Add the values at a path, and return how they were read. Raises as `execute_distinct` does."""
    wanted = PlanRequirements(
        query.filter,
        paths=(path,),
        hint=query.hint,
        is_ordered=False,
        is_distinct=True,
        context=context,
        needs_origins=values.is_collated,
    )
    plans = choose_plans(query, reader, wanted)
    counters = QueryCounters(documents_max=query.documents_max, budget=context.budget)
    if plans.chosen.values_field is not None:
        yield from _add_entries(values, plans.chosen, path, reader, counters)
    elif (
        not values.is_collated
        and (scan := columnar_scan_for(plans, query, reader, context, counters)) is not None
        and (batches := (yield from scan.columns.read_values(scan, path))) is not None
    ):
        for batch in batches:
            values.add_all(batch)
            yield None
    else:
        order = reader.insertion_order
        is_oldest_first = values.is_collated and follows_insertion_order(wanted._replace(is_ordered=True), order)
        rows = PlanExecution(plans, query, reader, context, counters).rows(None)
        yield from _add_rows(values, rows, path, order if is_oldest_first else None)
    return plans.chosen, counters


def _add_rows(values: DistinctValues, rows: Rows, path: Path, order: InsertionOrder | None) -> Iterator[None]:
    names = {path[0]}
    for row in rows:
        if row is None:
            yield
        else:
            key = row.position.id_key
            origin = key if order is None else position_after_insert(order.sequence_number_of(key)).first
            values.add_all(elements_at(row.decode_document(names), path), origin)


def _add_entries(
    values: DistinctValues, plan: Plan, path: Path, reader: DocumentReader, counters: QueryCounters
) -> Iterator[None]:
    """Add the values of a plan's `values_field`."""
    position = plan.values_field
    assert plan.index is not None, plan.name
    assert position is not None, plan.name
    counters.begin_plan(plan)
    ranges = plan.ranges
    if plan.key_filter is None:
        ranges = yield from _add_first_entries(values, plan.index, position, ranges, reader, counters)
    scan = EntryScan(plan, reader, counters, 2)
    done: bytes | None = None
    for chunk in scan.iter_chunks(ranges):
        is_repeated = False
        for key, id_key, exact in chunk:
            is_repeated = done is not None and key.startswith(done)
            if is_repeated:
                continue
            value, start = decode_values(key, exact)[position], len(leading_field_keys(key, position))
            if key[start : start + 1] in (EMPTY_ARRAY_KEY, EMPTY_ARRAY_KEY_DESCENDING):
                done = key[: start + 1]
            elif _is_shortest_form(value):
                values.add_all([value])
                done = leading_field_keys(key, 1, start)
            elif plan.index.multikey_paths[position] and (value is not MISSING or len(path) > 1):
                # Equal elements of an array share one entry, which stores only the first one's form, so read the
                # document.
                yield from _add_document(values, id_key, path, reader, counters)
            elif value is not MISSING:
                values.add_all([value])
        if is_repeated and done is not None and scan.last_key.startswith(done):
            scan.seek_to(prefix_successor(done), 2)
        yield


def _add_first_entries(
    values: DistinctValues,
    index: IndexDefinition,
    position: int,
    ranges: Sequence[KeyRange],
    reader: DocumentReader,
    counters: QueryCounters,
) -> Generator[None, None, Sequence[KeyRange]]:
    """Fast path of `_add_entries`, which reads only the first entry of each value.

    It stops at a value that may have a shorter form in another entry, or that is large, and returns the rest of the
    ranges.
    """
    for first, stop in ranges:
        start, count = first, FIRST_SEEK_COUNT
        while entries := reader.read_first_entries(index, (start, stop), position + 1, count):
            counters.keys_examined += len(entries)
            found: list[JsonValue] = []
            for key, _, exact in entries:
                # The key of a string is exact, even if other fields of the entry are not.
                is_string = not position and key[0] == KEY_STRING
                value = decode_text(key, 1)[0] if is_string else decode_values(key, exact)[position]
                if len(key) > LARGE_DOCUMENT_BYTES or not (is_string or _is_shortest_form(value)):
                    values.add_all(found)
                    return clip_ranges(ranges, key, None)
                found.append(value)
            values.add_all(found)
            if len(entries) < count:
                break
            start, count = prefix_successor(leading_field_keys(entries[-1].value_key, position + 1)), SEEKS_PER_PAUSE
            yield
        yield
    return ()


def _add_document(
    values: DistinctValues, id_key: bytes, path: Path, reader: DocumentReader, counters: QueryCounters
) -> Iterator[None]:
    body = reader.get(id_key)
    assert body is not None, id_key
    counters.count_document()
    counters.budget.on_loop &= len(body) <= LARGE_DOCUMENT_BYTES
    yield
    values.add_all(elements_at(decode_json(body), path))


def _is_shortest_form(value: Any) -> bool:
    """Return whether no equal value has a shorter form. The spellings of a date, an id or a binary count as one."""
    if type(value) is dict:
        return (tag := tag_of(value)) is not None and tag not in NUMBER_TAGS
    if type(value) is int:
        return abs(value) < NO_EXPONENT_BOUND
    return not value.is_integer() if type(value) is float else value is not MISSING and type(value) is not list


class DistinctValues:
    """A set of distinct values, each in its shortest form."""

    def __init__(self, collation: Collation | None = None) -> None:
        self.is_collated = collation is not None
        self._key_of = with_collation(collation, sort_key)
        self._values: dict[tuple[object, ...], JsonValue] = {}
        self._origins: dict[tuple[object, ...], bytes] = {}
        """Under a collation: the position of the document of each string."""
        self._byte_count = 0

    def _add(self, value: JsonValue, origin: bytes) -> None:
        key = self._key_of(value)
        known = self._values.get(key, MISSING)
        if known is MISSING:
            self._values[key] = value
            self._byte_count += (
                len(encode_json(value) if type(value) is str else encode_result(value)) + VALUE_OVERHEAD_BYTES
            )
        elif type(value) is not type(known) or type(value) is dict or type(value) is list or value == 0:
            # A zero may have a sign.
            self._values[key] = _pick_shorter_form(known, value)
        if self.is_collated and type(value) is str and (known is MISSING or origin < self._origins.get(key, b"")):
            self._byte_count += len(origin) - len(self._origins.get(key, b""))
            self._values[key], self._origins[key] = value, origin

    def add_all(self, values: Sequence[JsonValue], origin: bytes = b"") -> None:
        """Add the values of one document. `origin` is its id key or its sequence number, for a collation.

        Raises:
            QueryOverBudget: the values are larger than DISTINCT_BYTES_MAX.
        """
        if len(values) > 1 and not self.is_collated and {*map(type, values)} == {str}:
            # Fast path for strings: equal strings are identical, so their keys can be built without a Python loop.
            count = len(self._values)
            self._values.update(zip(zip(repeat(RANK_STRING), values), values, strict=True))
            if new := [*islice(reversed(self._values.values()), len(self._values) - count)]:
                self._byte_count += len(encode_json(new)) - len(b"[") + len(new) * (VALUE_OVERHEAD_BYTES - len(b","))
        else:
            for value in values:
                self._add(value, origin)
        if self._byte_count > DISTINCT_BYTES_MAX:
            raise QueryOverBudget(
                f"the values are more than {DISTINCT_BYTES_MAX} bytes", pointer="/field", mongo_code=NO_DISK_USE_ALLOWED
            )

    def iter_with_origins(self) -> Iterator[tuple[JsonValue, bytes]]:
        """Yield the values in no order, each with the origin that `add_all` needs."""
        return ((value, self._origins.get(key, b"")) for key, value in self._values.items())

    def sort_values(self) -> Iterator[list[JsonValue] | None]:
        """Yield None as pauses, and finally the sorted values."""
        ordered: list[JsonValue] = []
        for keys in _sort_keys_in_steps(self._values):
            ordered += map(self._values.__getitem__, keys)
            yield None
        yield ordered


def _pick_shorter_form(left: JsonValue, right: JsonValue) -> JsonValue:
    """Return the shorter form of two equal values (1 rather than 1.0), so that the result
    does not depend on the plan.
    """
    return min(left, right, key=lambda value: (len(written := encode_result(value)), written))


def _sort_keys_in_steps(keys: Iterable[tuple[object, ...]]) -> Iterator[list[tuple[object, ...]]]:
    """Yield the sorted keys in short lists, which may be empty. Sorts in small runs to keep each step short."""
    runs: list[list[Any]] = []
    left = iter(keys)
    while run := sorted(islice(left, SORT_RUN_KEYS)):
        # The values of an index are already in order.
        if runs and runs[-1][-1] < run[0]:
            runs[-1] += run
        else:
            runs.append(run)
        yield []
    merged = iter(runs[0]) if len(runs) == 1 else heapq.merge(*runs)
    while some := list(islice(merged, SORT_RUN_KEYS)):
        yield some
