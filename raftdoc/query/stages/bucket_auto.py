"""`$bucketAuto`: groups of about the same size, in the order of a value."""

from __future__ import annotations

import math
from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

import orjson

from raftdoc.document import encode_key
from raftdoc.document.path import MISSING, is_object
from raftdoc.errors import format_for_message
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.expression import Expression
from raftdoc.query.expressions.scope import Value
from raftdoc.query.external_sort import ExternalSorter
from raftdoc.query.stages.accumulators import AccumulatedField
from raftdoc.query.stages.granularity import Granularity, find_granularity
from raftdoc.query.stages.group import is_path_or_expression, parse_output_fields
from raftdoc.query.stages.group_table import GroupTable
from raftdoc.query.stages.sort import add_document
from raftdoc.query.stages.stage import (
    DOCUMENTS_PER_PAUSE,
    Document,
    DocumentStream,
    StageParseContext,
    build_evaluator,
    with_periodic_pauses,
)
from raftdoc.query.values.collation import Collation, with_collation
from raftdoc.query.values.literals import check_members, invalid_query_error, wrong_type_error
from raftdoc.query.values.numbers import as_exact_integer, as_float, is_nan, is_number, is_zero
from raftdoc.query.values.type_names import INT32_MAX, INT32_MIN, type_name

Entry = tuple[Value, Document]


class _SortedEntryCursor:
    """A cursor over the sorted (value, document) entries, with one entry of lookahead."""

    def __init__(self, sorter: ExternalSorter) -> None:
        self._rows = sorter.iter_sorted_rows()
        self.key = b""
        self.entry: Entry | None = None
        """The current entry, or None at the end."""

    def advance(self) -> Iterator[None]:
        """Go to the next entry. Yields pauses."""
        for row in self._rows:
            if row is not None:
                self.key, self.entry = row[0], orjson.loads(row[1])
                return
            yield None
        self.entry = None


@dataclass(frozen=True, slots=True)
class BucketAuto:
    value: Expression
    count: int
    granularity: Granularity | None
    fields: tuple[AccumulatedField, ...]
    pointer: str
    collation: Collation | None

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        value_of, sorter = build_evaluator(self.value, context), ExternalSorter(None, self.pointer, context)
        document_count, key_of = 0, with_collation(self.collation, encode_key)
        for document in documents:
            if document is None:
                yield None
                continue
            value = value_of(document)
            if self.granularity is not None:
                _check_roundable(value, self.pointer)
            value = None if value is MISSING else value
            document_count += 1
            if add_document(sorter, key_of(value), [value, document]):
                yield from sorter.trim_or_spill()
        yield from with_periodic_pauses(
            self._build_buckets(_SortedEntryCursor(sorter), document_count, context), context
        )

    def _build_buckets(
        self, entries: _SortedEntryCursor, document_count: int, context: EvaluationContext
    ) -> DocumentStream:
        yield from entries.advance()
        if entries.entry is None:
            return
        # Half a document counts as one, because MongoDB rounds this way.
        size = max(1, int(document_count / self.count + 0.5))
        low = entries.entry[0] if self.granularity is None else self.granularity.down(entries.entry[0])
        made = 0
        while entries.entry is not None:
            made += 1
            # A bucket's accumulated values must not be retained until the end of the query.
            folder = GroupTable(
                self.fields, self.pointer, context if context.held is None else context.with_variables({})
            )
            high = yield from self._fill_bucket(
                folder, entries, document_count if made == self.count else size, context
            )
            for bucket in folder.results():
                yield None if bucket is None else {**bucket, "_id": {"min": low, "max": high}}
            low = high

    def _fill_bucket(
        self, folder: GroupTable, entries: _SortedEntryCursor, size: int, context: EvaluationContext
    ) -> Generator[None, None, Value]:
        """Add `size` entries to one bucket, plus any that no boundary can separate from them. Return the upper
        boundary.
        """
        # With more fields, there are more pauses.
        pace = 1 + DOCUMENTS_PER_PAUSE // len(self.fields)
        count, last_key, high = 0, b"", None
        while entries.entry is not None and (count < size or self._is_next_in_bucket(entries, last_key, high)):
            value, folder.frame[0] = entries.entry
            count += 1
            if count <= size:
                last_key, high = entries.key, value
            if folder.add(None) or not count % pace:
                yield from folder.run_pending_work()
                yield None
            if context.budget.start_next_document():
                yield None
            yield from entries.advance()
            if self.granularity is not None and (count == size or (count < size and entries.entry is None)):
                high = self.granularity.up(high)
        if self.granularity is None:
            return value if entries.entry is None else entries.entry[0]
        return high if not is_zero(high) or entries.entry is None else self.granularity.down(entries.entry[0])

    def _is_next_in_bucket(self, entries: _SortedEntryCursor, last_key: bytes, high: Value) -> bool:
        """Return whether the next entry must still go into the current bucket, although it is full."""
        assert entries.entry is not None
        if self.granularity is None:
            return entries.key == last_key
        return as_float(entries.entry[0]) < as_float(high) or (is_zero(high) and is_zero(entries.entry[0]))


def _check_roundable(value: Value, pointer: str) -> None:
    if not is_number(value):
        raise invalid_query_error(
            f"a granularity can only be used with numbers, not {type_name(value)}", pointer, 40258
        )
    if is_nan(value):
        raise invalid_query_error("a granularity cannot be used with NaN", pointer, 40259)
    if not 0 <= as_float(value) < math.inf:
        raise invalid_query_error(
            f"a granularity can only be used with finite numbers of at least 0, not {value}", pointer, 40260
        )


_ALLOWED_FIELDS: Final = ("groupBy", "buckets", "output", "granularity")


def build_bucket_auto(spec: Value, pointer: str, setting: StageParseContext) -> BucketAuto:
    """Parse `$bucketAuto`: an object with groupBy and buckets. Raises InvalidQuery if it is invalid."""
    if not is_object(spec):
        raise invalid_query_error(f"$bucketAuto needs an object, not {type_name(spec)}", pointer, 40240)
    check_members("$bucketAuto", spec, _ALLOWED_FIELDS, pointer, 40245)
    if "groupBy" in spec and not is_path_or_expression(spec["groupBy"]):
        raise wrong_type_error("groupBy", "a field path or an expression", spec["groupBy"], f"{pointer}/groupBy", 40239)
    count = _parse_bucket_count(spec["buckets"], f"{pointer}/buckets") if "buckets" in spec else 0
    fields = parse_output_fields(spec, pointer, setting, not_object=40244)
    if not fields:
        fields = parse_output_fields({}, pointer, setting, not_object=40244)
    granularity = None
    if "granularity" in spec:
        granularity = _parse_granularity(spec["granularity"], f"{pointer}/granularity")
    if "groupBy" not in spec or not count:
        raise invalid_query_error("$bucketAuto needs groupBy and buckets", pointer, 40246)
    value = setting.compile_expression(spec["groupBy"], f"{pointer}/groupBy")
    return BucketAuto(value, count, granularity, fields, pointer, setting.collation)


def _parse_bucket_count(value: Value, pointer: str) -> int:
    if not is_number(value):
        raise wrong_type_error("buckets", "a number", value, pointer, 40241)
    whole = as_exact_integer(value)
    if whole is None or not INT32_MIN <= whole <= INT32_MAX:
        raise invalid_query_error(f"buckets must be a whole number of 32 bits, not {value}", pointer, 40242)
    if whole < 1:
        raise invalid_query_error(f"buckets must be above 0, not {whole}", pointer, 40243)
    return whole


def _parse_granularity(value: Value, pointer: str) -> Granularity:
    if not isinstance(value, str):
        raise wrong_type_error("granularity", "a string", value, pointer, 40261)
    granularity = find_granularity(value)
    if granularity is None:
        raise invalid_query_error(f"there is no granularity {format_for_message(value)}", pointer, 40257)
    return granularity
