"""The `window` of an operator: its bounds, and the documents between them."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import Final, NamedTuple

from raftdoc.document.path import is_object
from raftdoc.errors.mongo_codes import FAILED_TO_PARSE
from raftdoc.query.expressions.date_arithmetic import add_units, parse_time_unit
from raftdoc.query.expressions.scope import Value
from raftdoc.query.expressions.zones import UTC
from raftdoc.query.sort import Sort
from raftdoc.query.stages.stage import StageParseContext
from raftdoc.query.stages.windows.series import PartitionSeries, WindowSpans
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error
from raftdoc.query.values.numbers import Number, add, as_comparable, as_exact_integer, is_number
from raftdoc.query.values.type_names import INT32_MAX, INT32_MIN

_VALID_FIELD_SETS: Final = ({"documents"}, {"range"}, {"range", "unit"})


class WindowBound(NamedTuple):
    offset: Number
    is_range: bool = False
    """Whether the offset is added to the value of the sort field. Otherwise it counts documents."""


class Window(NamedTuple):
    """The bounds of a window. Both are inclusive, and None means unbounded."""

    lower: WindowBound | None = None
    upper: WindowBound | None = None
    is_range: bool = False
    unit: str | None = None

    def spans(self, series: PartitionSeries) -> WindowSpans:
        """Yield the window of each document.

        Raises:
            InvalidQuery: a range meets a value of the wrong type in the sort field.
        """
        if self.is_range:
            self._check_sort_value_types(series)
        lower, upper = self.lower, self.upper
        start, stop = 0, len(series.inputs) if upper is None else 0
        for offset in range(len(series.inputs)):
            if lower is not None:
                start = self._resolve_bound(lower, series, offset, start, is_upper=False)
            if upper is not None:
                stop = self._resolve_bound(upper, series, offset, max(start, stop), is_upper=True)
            yield start, stop

    def _resolve_bound(
        self, bound: WindowBound, series: PartitionSeries, offset: int, least: int, *, is_upper: bool
    ) -> int:
        positions = series.positions
        if not bound.is_range:
            edge: int = offset + bound.offset + is_upper
            return max(least, min(edge, len(positions)))
        position: Number = positions[offset]
        if self.unit is None:
            limit = as_comparable(add(position, bound.offset))
        else:
            limit = add_units(position, self.unit, bound.offset, UTC)
        return (bisect_right if is_upper else bisect_left)(positions, limit, least, key=as_comparable)

    def _check_sort_value_types(self, series: PartitionSeries) -> None:
        if self.unit is not None and series.kinds != {"date"}:
            raise invalid_query_error("a range with a unit needs a date in the sortBy field", series.pointer, 5429513)
        if self.unit is None and "other" in series.kinds:
            raise invalid_query_error(
                "a range without a unit needs a number in the sortBy field", series.pointer, 5429414
            )
        if self.unit is None and "date" in series.kinds:
            raise invalid_query_error("a range over dates needs a unit", series.pointer, 5429413)


def parse_window(spec: Value, pointer: str, sort: Sort, setting: StageParseContext) -> Window:
    """Return a window. An empty object is the whole partition.

    Raises:
        InvalidQuery: the window is not valid, or needs another `sortBy`.
    """
    if not is_object(spec):
        raise wrong_type_error("window", "an object", spec, pointer, FAILED_TO_PARSE)
    if not spec:
        return Window()
    if set(spec) not in _VALID_FIELD_SETS:
        raise invalid_query_error(
            "a window must have either documents, or range and an optional unit", pointer, FAILED_TO_PARSE
        )
    is_range = "range" in spec
    unit = parse_time_unit(spec["unit"], pointer, FAILED_TO_PARSE) if "unit" in spec else None
    name = "range" if is_range else "documents"
    below = f"{pointer}/{name}"
    if not isinstance(spec[name], list) or len(spec[name]) != 2:
        raise invalid_query_error(f"{name} must be an array of a lower and an upper bound", below, FAILED_TO_PARSE)
    lower, upper = [
        _parse_bound(each, f"{below}/{place}", setting, is_range=is_range, is_whole=not is_range or unit is not None)
        for place, each in enumerate(spec[name])
    ]
    if lower is not None and upper is not None and as_comparable(lower.offset) > as_comparable(upper.offset):
        raise invalid_query_error("the lower bound must not exceed the upper bound", below, 5339900)
    if is_range and len(sort.fields) != 1:
        raise invalid_query_error("a range needs a sortBy with exactly one field", below, 5339902)
    if is_range and sort.fields[0].is_descending:
        raise invalid_query_error("a range needs an ascending sortBy", below, 8947401)
    if not sort.fields and (lower, upper) != (None, None):
        raise invalid_query_error("a window of documents needs a sortBy", below, 5339901)
    return Window(lower, upper, is_range, unit)


def _parse_bound(
    spec: Value, pointer: str, setting: StageParseContext, *, is_range: bool, is_whole: bool
) -> WindowBound | None:
    if spec == "unbounded":
        return None
    if spec == "current":
        # Even in a range window, "current" means only the document itself, not others with the same sort value.
        return WindowBound(0)
    value = None if isinstance(spec, str) else setting.compile_expression(spec, pointer).constant
    if not is_number(value):
        raise invalid_query_error(
            'a bound must be "unbounded", "current" or a constant number', pointer, FAILED_TO_PARSE
        )
    return WindowBound(parse_integer_offset(value, pointer) if is_whole else value, is_range)


def parse_integer_offset(value: Value, pointer: str) -> int:
    """Return a distance in documents or in units of time.

    Raises:
        InvalidQuery: it is not a whole number of 32 bits.
    """
    whole = as_exact_integer(value)
    if whole is None or not INT32_MIN <= whole <= INT32_MAX:
        raise invalid_query_error("the offset must be a whole number of 32 bits", pointer, FAILED_TO_PARSE)
    return whole
