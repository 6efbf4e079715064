"""`$densify`: adds documents to fill the gaps in a sequence of numbers or dates."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from raftdoc.document import encode_key
from raftdoc.document.path import MISSING, Path, get_path, is_object, parse_path
from raftdoc.document.pieces import decode_json
from raftdoc.document.tagged import date_ms_of
from raftdoc.errors import QueryOverBudget
from raftdoc.errors.mongo_codes import FAILED_TO_PARSE
from raftdoc.limits import DENSIFY_DOCUMENTS_MAX, SCAN_SLICE_BYTES
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.calendar import is_date, tagged_date
from raftdoc.query.expressions.date_arithmetic import add_units, parse_time_unit
from raftdoc.query.expressions.operands import is_nullish
from raftdoc.query.expressions.scope import Value
from raftdoc.query.expressions.zones import UTC
from raftdoc.query.external_sort import ExternalSorter
from raftdoc.query.stages.members import check_stage_fields, get_typed_field, is_string, parse_partition_paths
from raftdoc.query.stages.sort import add_document
from raftdoc.query.stages.stage import (
    DOCUMENTS_PER_PAUSE,
    FIELD_BYTES,
    Document,
    DocumentStream,
    StageMemoryMeter,
    StageParseContext,
    with_periodic_pauses,
)
from raftdoc.query.stages.unwind import with_value
from raftdoc.query.values.collation import Collation, with_collation
from raftdoc.query.values.extent import estimate_json_bytes
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error, wrong_value_error
from raftdoc.query.values.numbers import Number, add, as_comparable, as_exact_integer, is_number
from raftdoc.query.values.order import order_key
from raftdoc.query.values.type_names import type_name


@dataclass(frozen=True, slots=True)
class Densify:
    path: Path
    partition_paths: tuple[Path, ...]
    step: Number
    unit: str | None
    """The time unit, or None if the field holds numbers. For dates, positions are in milliseconds."""
    bounds: tuple[Number, Number] | None
    """The inclusive lower and exclusive upper bound, or None to use the range of the documents."""
    is_full: bool
    """Whether every partition goes from the least position of all documents to the greatest one."""
    pointer: str
    collation: Collation | None

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        return with_periodic_pauses(_DensifyRun(self).documents(documents, context), context)


@dataclass(slots=True)
class _Partition:
    fields: Document
    """The fields of the partition's generated documents, apart from the position."""
    next: Number
    """The first step that has no document yet."""
    byte_count: int


class _DensifyRun:
    """One run of a `$densify`."""

    def __init__(self, stage: Densify) -> None:
        self._stage = stage
        self._key_of = with_collation(stage.collation, encode_key)
        self._open: dict[bytes, _Partition] = {}
        """The partitions that may get more documents. Only "full" bounds have several, because their sort interleaves
        partitions.
        """
        self._meter = StageMemoryMeter(stage.pointer)
        self._made_count = self._made_bytes = 0

    def documents(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        stage = self._stage
        sorter = ExternalSorter(None, stage.pointer, context)
        yield from self._sort(documents, sorter)
        first = last = None
        if stage.bounds is not None and not stage.partition_paths:
            yield from self._enter_partition({}, stage.bounds[0], last)
        for row in sorter.iter_sorted_rows():
            document = None if row is None else decode_json(row[1])
            if document is not None and (position := self._position_of(document)) is not None:
                first, last = position if first is None else first, position
                start = stage.bounds[0] if stage.bounds is not None else first if stage.is_full else position
                fields = self._partition_fields(document)
                yield from self._enter_partition(fields, start, last)
                yield from self._fill_gap_before(position, self._open[self._key_of(fields)], has_document=True)
            yield document
        yield from self._close_partitions(last)

    def _sort(self, documents: Iterable[Document | None], sorter: ExternalSorter) -> Iterator[None]:
        stage = self._stage
        for document in documents:
            if document is None:
                yield None
                continue
            # Missing values sort before null, so that their partitions do not mix.
            values = [] if stage.is_full else [get_path(document, path) for path in stage.partition_paths]
            key = b"".join([b"\0" if value is MISSING else self._key_of(value) for value in values])
            if add_document(sorter, key + encode_key(self._position_of(document)), document):
                yield from sorter.trim_or_spill()

    def _position_of(self, document: Document) -> Number | None:
        stage = self._stage
        value: Value = get_path(document, stage.path)
        if is_nullish(value):
            return None
        if not is_number(value) and not is_date(value):
            raise invalid_query_error(
                f"$densify needs numbers or dates, not {type_name(value)}", stage.pointer, 5733201
            )
        if is_date(value) != (stage.unit is not None):
            raise invalid_query_error(
                "$densify needs dates if it has a unit, and numbers otherwise", stage.pointer, 6053600
            )
        return value if stage.unit is None else date_ms_of(value)

    def _partition_fields(self, document: Document) -> Document:
        fields: Document = {}
        for path in self._stage.partition_paths:
            fields = with_value(fields, path, get_path(document, path))
        return fields

    def _enter_partition(self, fields: Document, start: Number, last: Number | None) -> DocumentStream:
        """Open a partition if it is new. Unless the bounds are "full", first finish the previous partition."""
        key = self._key_of(fields)
        if key not in self._open:
            if not self._stage.is_full:
                yield from self._close_partitions(last)
            self._open[key] = partition = _Partition(fields, start, estimate_json_bytes(fields))
            self._meter.charge_bytes(FIELD_BYTES + len(key) + partition.byte_count)

    def _close_partitions(self, last: Number | None) -> DocumentStream:
        """Yield the steps after the last document of each open partition."""
        stage = self._stage
        for count, partition in enumerate(self._open.values(), 1):
            if stage.bounds is not None:
                yield from self._fill_gap_before(stage.bounds[1], partition, has_document=False)
            elif stage.is_full:
                yield from self._fill_gap_before(last, partition, has_document=False)
                if as_comparable(partition.next) == as_comparable(last):
                    yield from self._generate_document(partition)
            if not count % DOCUMENTS_PER_PAUSE:
                yield None
        self._open.clear()
        self._meter.reset()

    def _fill_gap_before(self, position: Number, partition: _Partition, *, has_document: bool) -> DocumentStream:
        """Generate the documents before a position. If `has_document` is set, also skip the step at that position."""
        bounds = self._stage.bounds
        stop = as_comparable(position) if bounds is None else min(as_comparable(position), as_comparable(bounds[1]))
        while as_comparable(partition.next) < stop:
            yield from self._generate_document(partition)
        if has_document and as_comparable(partition.next) == as_comparable(position):
            self._advance(partition)

    def _generate_document(self, partition: _Partition) -> DocumentStream:
        stage = self._stage
        self._made_count += 1
        if self._made_count > DENSIFY_DOCUMENTS_MAX:
            detail = f"$densify can add at most {DENSIFY_DOCUMENTS_MAX} documents: use a larger step or closer bounds"
            raise QueryOverBudget(detail, pointer=stage.pointer, mongo_code=5897900)
        value = partition.next if stage.unit is None else tagged_date(partition.next, stage.pointer)
        yield with_value(partition.fields, stage.path, value)
        self._advance(partition)
        self._made_bytes += partition.byte_count
        if self._made_bytes >= SCAN_SLICE_BYTES:
            self._made_bytes = 0
            yield None

    def _advance(self, partition: _Partition) -> None:
        stage = self._stage
        if stage.unit is None:
            partition.next = add(partition.next, stage.step)
        else:
            partition.next = add_units(partition.next, stage.unit, stage.step, UTC)


def build_densify(spec: Value, pointer: str, setting: StageParseContext) -> Densify:
    """Parse `$densify`: an object with field, range and optionally partitionByFields. Raises InvalidQuery if it is
    invalid.
    """
    spec = check_stage_fields("$densify", spec, pointer, required=("field", "range"), optional=("partitionByFields",))
    path = parse_path(get_typed_field(spec, "field", pointer, is_string, "a path"), f"{pointer}/field")
    partitions = parse_partition_paths(spec, pointer)
    for other in partitions:
        if other[: len(path)] == path[: len(other)]:
            code = 8993000 if len(other) >= len(path) else 9554500
            raise invalid_query_error(
                "partitionByFields cannot overlap with field", f"{pointer}/partitionByFields", code
            )
    below = f"{pointer}/range"
    members = get_typed_field(spec, "range", pointer, is_object, "an object")
    members = check_stage_fields("range", members, below, required=("step", "bounds"), optional=("unit",))
    step, unit = _parse_step(members, below)
    bounds = members["bounds"]
    if not isinstance(bounds, str):
        explicit = _parse_bounds(bounds, step, unit, f"{below}/bounds")
        return Densify(path, partitions, step, unit, explicit, False, pointer, setting.collation)
    if bounds not in ("full", "partition"):
        raise wrong_value_error("bounds", '"full", "partition" or an array', bounds, f"{below}/bounds", 5946802)
    if bounds == "partition" and not partitions:
        raise invalid_query_error('the bounds "partition" need partitionByFields', f"{below}/bounds", 5733408)
    return Densify(path, partitions, step, unit, None, bounds == "full", pointer, setting.collation)


def _parse_step(members: dict[str, Value], pointer: str) -> tuple[Number, str | None]:
    step = get_typed_field(members, "step", pointer, is_number, "a number")
    if as_comparable(step) <= 0:
        raise invalid_query_error("step must be above 0", f"{pointer}/step", 5733401)
    if "unit" not in members:
        return step, None
    unit = parse_time_unit(get_typed_field(members, "unit", pointer, is_string, "a string"), pointer, FAILED_TO_PARSE)
    if as_exact_integer(step) is None:
        raise invalid_query_error("a step with a unit must be a whole number", f"{pointer}/step", 6586400)
    return as_exact_integer(step), unit


def _parse_bounds(bounds: Value, step: Number, unit: str | None, pointer: str) -> tuple[Number, Number]:
    if not isinstance(bounds, list):
        raise wrong_type_error("bounds", '"full", "partition" or an array', bounds, pointer, 5733404)
    if len(bounds) != 2:
        raise invalid_query_error(f"bounds must have two elements, not {len(bounds)}", pointer, 5733403)
    low, high = bounds
    if order_key(low) > order_key(high):
        raise invalid_query_error("the lower bound must not exceed the upper bound", pointer, 5733402)
    if is_date(low):
        if not is_date(high):
            raise invalid_query_error("bounds must be two dates or two numbers", pointer, 5733405)
        if unit is None:
            raise invalid_query_error("bounds that are dates need a unit", pointer, 5733410)
        return date_ms_of(low), date_ms_of(high)
    if not is_number(low):
        raise wrong_type_error("bounds", "numbers or dates", low, pointer, 5946800)
    if unit is not None:
        raise invalid_query_error("bounds that are numbers cannot have a unit", pointer, 5733409)
    if not is_number(high):
        raise invalid_query_error("bounds must be two dates or two numbers", pointer, 5733406)
    if not type_name(low) == type_name(high) == type_name(step):
        raise invalid_query_error("the bounds and the step must have the same type of number", pointer, 5876900)
    return low, high
