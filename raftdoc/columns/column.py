"""A column stores one value per row, as a type tag (its *kind*) and 64 bits. Documents are a column of objects.

    kind                    the 64 bits
    INT, LONG, BOOL         the number
    DOUBLE                  the bits of a finite double
    DECIMAL                 the coefficient and scale of a short decimal: see `decimals`
    the three DATES         Unix milliseconds. The kind records the date's format
    TEXT, OBJECT_ID         the code of the string or of the hex digits, in `texts`
    OTHER                   the code of its JSON: a long decimal, a binary, NaN, a date in a rare format, ...
    ARRAY                   its first row in `elements`, and its length
    OBJECT                  the code of its JSON if the column `is_whole`; otherwise it consists of the `members`
    MISSING, NULL           0

Columns are immutable, so threads can share them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal
from enum import IntEnum
from typing import Any, Final

import numpy as np
import orjson

from raftdoc.columns.steps import ColumnarUnsupported, Mask, NumberArray
from raftdoc.columns.texts import EMPTY_DICTIONARY, StringDictionary
from raftdoc.document.path import MISSING
from raftdoc.document.tagged import date_value, long_value
from raftdoc.primitives.type_tags import DATE_TAG, DECIMAL_TAG, OBJECT_ID_TAG

BATCH_ROWS: Final = 256
"""The number of values that are converted to Python objects at a time."""
REPEATED_ELEMENTS_MAX: Final = 1 << 22
REPEATS_MAX: Final = 8
"""More than REPEATED_ELEMENTS_MAX elements are flattened only if each is repeated at most this often, on average."""
LENGTH_BITS: Final = 26
LENGTH_MASK: Final = (1 << LENGTH_BITS) - 1
SCALE_BITS: Final = 4
SCALE_MAX: Final = (1 << SCALE_BITS) - 1
POWERS_OF_TEN: Final = 10 ** np.arange(SCALE_MAX + 1)


class ValueKind(IntEnum):
    MISSING = 0
    NULL = 1
    INT = 2
    LONG = 3
    DOUBLE = 4
    TEXT = 5
    OBJECT = 6
    ARRAY = 7
    OBJECT_ID = 8
    BOOL = 9
    DATE = 10
    """`{"$date": {"$numberLong": "0"}}`"""
    DATE_IN_SECONDS = 11
    """`{"$date": "1970-01-01T00:00:00Z"}`"""
    DATE_IN_MS = 12
    """`{"$date": "1970-01-01T00:00:00.000Z"}`"""
    DECIMAL = 13
    OTHER = 14


NULLISH: Final = (ValueKind.MISSING, ValueKind.NULL)
INTEGERS: Final = (ValueKind.INT, ValueKind.LONG)
NUMBERS: Final = (*INTEGERS, ValueKind.DOUBLE)
STRINGS: Final = (ValueKind.TEXT, ValueKind.OBJECT_ID)
DATES: Final = (ValueKind.DATE, ValueKind.DATE_IN_SECONDS, ValueKind.DATE_IN_MS)
NO_FIELDS: Final[Mapping[str, Column]] = {}


class Column:
    """A column of values. `take` is lazy, so a stage pays nothing for fields that no later stage reads."""

    __slots__ = ("_data", "_kinds", "_members", "_present", "_rows", "_taken", "elements", "is_whole", "texts")

    def __init__(
        self,
        kinds: NumberArray,
        data: NumberArray,
        texts: StringDictionary = EMPTY_DICTIONARY,
        members: Mapping[str, Column] = NO_FIELDS,
        elements: Column | None = None,
        *,
        is_whole: bool = False,
    ) -> None:
        """Each column in `members` is MISSING in the rows that are not objects."""
        self._kinds = kinds
        self._data = data
        self._members = members
        self.texts = texts
        self.elements = elements
        self.is_whole = is_whole
        self._present: frozenset[int] | None = None
        self._rows: NumberArray | None = None
        self._taken: dict[object, Any] = {}

    @classmethod
    def from_kind(cls, kind: ValueKind, data: NumberArray, texts: StringDictionary = EMPTY_DICTIONARY) -> Column:
        """Build a column of a single kind. `data` holds doubles for DOUBLE, and integers or booleans otherwise."""
        bits = data.view(np.int64) if kind is ValueKind.DOUBLE else data.astype(np.int64, copy=False)
        column = cls(np.full(len(data), kind, np.uint8), bits, texts)
        column._present = frozenset([kind] if len(data) else [])
        return column

    @classmethod
    def filled(cls, kind: ValueKind, count: int) -> Column:
        """Build a column whose values are all MISSING or all NULL."""
        return cls.from_kind(kind, np.zeros(count, np.int64))

    @classmethod
    def from_fields(cls, members: Mapping[str, Column], count: int) -> Column:
        """Build a column of objects with these fields, in this order. Each object's data is its row number."""
        return cls.from_kind(ValueKind.OBJECT, np.arange(count)).with_fields(members)

    @classmethod
    def from_elements(cls, elements: Column, lengths: NumberArray) -> Column:
        """Build a column of arrays from their concatenated elements and their lengths."""
        column = cls.from_kind(ValueKind.ARRAY, pack_array_spans(lengths))
        column.elements = elements
        return column

    def __len__(self) -> int:
        return len(self._kinds if self._rows is None else self._rows)

    @property
    def kinds(self) -> NumberArray:
        if self._rows is None:
            return self._kinds
        if self._present is not None and len(self._present) == 1:
            return np.full(len(self), min(self._present), np.uint8)
        return self._gather_cached(0, self._kinds)

    @property
    def data(self) -> NumberArray:
        return self._data if self._rows is None else self._gather_cached(1, self._data)

    def _gather_cached(self, key: int, array: NumberArray) -> NumberArray:
        if key not in self._taken:
            self._taken[key] = array[self._rows]
        gathered: NumberArray = self._taken[key]
        return gathered

    @property
    def present_kinds(self) -> frozenset[int]:
        """The kinds that occur in the column."""
        if self._present is None:
            kinds = self.kinds
            if len(kinds) and kinds.min() == kinds.max():
                self._present = frozenset([int(kinds[0])])
            else:
                self._present = frozenset(np.flatnonzero(np.bincount(kinds)).tolist())
        return self._present

    def has_kind(self, *kinds: int) -> bool:
        return not self.present_kinds.isdisjoint(kinds)

    def has_only_kinds(self, *kinds: int) -> bool:
        return self.present_kinds.issubset(kinds)

    def kind_mask(self, *kinds: int) -> Mask:
        """Return a mask of the rows that have one of these kinds."""
        if self.has_only_kinds(*kinds):
            return np.ones(len(self), bool)
        mask = np.zeros(len(self), bool)
        for kind in self.present_kinds.intersection(kinds):
            mask |= self.kinds == int(kind)
        return mask

    def as_doubles(self) -> NumberArray:
        """Return each number as a double. Non-numeric rows get an arbitrary finite value."""
        if self.has_only_kinds(ValueKind.DOUBLE):
            return self.data.view(np.float64)
        doubles = self.data.astype(np.float64)
        if self.has_kind(ValueKind.DECIMAL):
            nearest = (self.data >> SCALE_BITS) / POWERS_OF_TEN[self.data & SCALE_MAX]
            doubles = np.where(self.kind_mask(ValueKind.DECIMAL), nearest, doubles)
        if not self.has_kind(ValueKind.DOUBLE):
            return doubles
        return np.where(self.kind_mask(ValueKind.DOUBLE), self.data.view(np.float64), doubles)

    def take(self, rows: NumberArray) -> Column:
        """Return a lazy view of the given rows, in the given order."""
        taken = Column(self._kinds, self._data, self.texts, self._members, self.elements, is_whole=self.is_whole)
        taken._rows = rows if self._rows is None else self._rows[rows]
        if len(rows) and (self._rows is None or self._present is not None) and len(self.present_kinds) == 1:
            taken._present = self._present
        return taken

    def where(self, mask: Mask) -> Column:
        return self if mask.all() else self.take(np.flatnonzero(mask))

    def repeated(self, count: int) -> Column:
        """Return a column that repeats this column's only value `count` times."""
        kinds, data = np.full(count, self.kinds[0]), np.full(count, self.data[0])
        members = {name: member.repeated(count) for name, member in self.field_columns().items()}
        return Column(kinds, data, self.texts, members, self.elements, is_whole=self.is_whole)

    def batches(self) -> Iterator[Column]:
        for start in range(0, len(self), BATCH_ROWS):
            yield self.take(np.arange(start, min(start + BATCH_ROWS, len(self))))

    # Objects and arrays ---------------------------------------------------------------------------

    @property
    def field_names(self) -> list[str]:
        return list(self._members)

    def known_field(self, name: str) -> Column:
        """Return the column of a field that is listed in `field_names`.

        Use `encoding.field_column` for any other field.
        """
        if self._rows is None:
            return self._members[name]
        if name not in self._taken:
            self._taken[name] = self._members[name].take(self._rows)
        member: Column = self._taken[name]
        return member

    def field_columns(self) -> dict[str, Column]:
        return {name: self.known_field(name) for name in self._members}

    def with_fields(self, members: Mapping[str, Column], elements: Column | None = None) -> Column:
        """Return a copy of the column in which the objects consist of these fields."""
        column = Column(self.kinds, self.data, self.texts, members, self.elements if elements is None else elements)
        column._present = self._present
        return column

    def array_lengths(self) -> NumberArray:
        """Return the length of each array, and 0 for other values."""
        lengths: NumberArray = self.data & LENGTH_MASK
        return lengths if self.has_only_kinds(ValueKind.ARRAY) else lengths * self.kind_mask(ValueKind.ARRAY)

    def flatten(self) -> tuple[Column, NumberArray]:
        """Return the elements of all arrays in order, and the row that each element belongs to.

        Raises:
            ColumnarUnsupported: the result would be too large, because many rows share long arrays after `$unwind`.
        """
        if self.elements is None:
            return Column.filled(ValueKind.MISSING, 0), np.zeros(0, np.int64)
        lengths = self.array_lengths()
        if lengths.sum() > max(REPEATED_ELEMENTS_MAX, REPEATS_MAX * len(self.elements)):
            raise ColumnarUnsupported("the arrays that many documents share need too much memory")
        parents = parent_indexes(lengths)
        shifts = (self.data >> LENGTH_BITS) - (np.cumsum(lengths) - lengths)
        if len(parents) == len(self.elements) and not shifts[lengths > 0].any():
            return self.elements, parents
        return self.elements.take(np.arange(len(parents)) + shifts[parents]), parents

    @property
    def dictionary_coded_kinds(self) -> tuple[ValueKind, ...]:
        """The kinds whose data is a dictionary code into `texts`."""
        return (*STRINGS, ValueKind.OTHER, ValueKind.OBJECT) if self.is_whole else (*STRINGS, ValueKind.OTHER)

    def materialize(self) -> Column:
        """Return an equal column with every lazy `take` applied, so that it can be cached."""
        members = {name: member.materialize() for name, member in self.field_columns().items()}
        return Column(self.kinds, self.data, self.texts, members, self.elements, is_whole=self.is_whole)

    @property
    def byte_count(self) -> int:
        below = [*self._members.values(), *([] if self.elements is None else [self.elements])]
        return self._kinds.nbytes + self._data.nbytes + self.texts.byte_count + sum([each.byte_count for each in below])

    def estimate_json_bytes(self) -> int:
        """Estimate the size of the values as JSON, counting a shared value once per row. Raises like `flatten`."""
        below = [] if self.is_whole else list(self.field_columns().values())
        below += [self.flatten()[0]] if self.has_kind(ValueKind.ARRAY) else []
        own = self.data.nbytes + self.texts.bytes_at(self.data[self.kind_mask(*self.dictionary_coded_kinds)])
        return own + sum([each.estimate_json_bytes() for each in below])

    # Conversion to Python values ------------------------------------------------------------------

    def values(self) -> list[Any]:
        """Return the Python value of each row. This holds the GIL, so call it on one of the `batches` at a time."""
        if len(self.present_kinds) == 1:
            return self._decode_kind(min(self.present_kinds))
        values: list[Any] = [None] * len(self)
        for kind in self.present_kinds:
            rows = np.flatnonzero(self.kinds == kind)
            for row, value in zip(rows.tolist(), self.take(rows)._decode_kind(kind), strict=True):
                values[row] = value
        return values

    def _decode_kind(self, kind: int) -> list[Any]:
        if kind in NULLISH:
            return [MISSING if kind == ValueKind.MISSING else None] * len(self)
        if kind in self.dictionary_coded_kinds:
            return self._decode_strings(kind)
        if kind == ValueKind.OBJECT:
            return self._decode_objects()
        if kind == ValueKind.ARRAY:
            return self._decode_arrays()
        if kind in (ValueKind.DATE_IN_SECONDS, ValueKind.DATE_IN_MS):
            dates = self.data.astype("datetime64[ms]")
            texts = np.datetime_as_string(dates, "ms" if kind == ValueKind.DATE_IN_MS else "s", "UTC")
            return [{DATE_TAG: text} for text in texts.tolist()]
        data = (
            self.data.view(np.float64)
            if kind == ValueKind.DOUBLE
            else self.data != 0
            if kind == ValueKind.BOOL
            else self.data
        )
        plain: list[Any] = data.tolist()
        if kind == ValueKind.DECIMAL:
            return [{DECIMAL_TAG: str(Decimal(f"{each >> SCALE_BITS}E-{each & SCALE_MAX}"))} for each in plain]
        if kind in (ValueKind.LONG, ValueKind.DATE):
            return [*map(long_value if kind == ValueKind.LONG else date_value, plain)]
        return plain

    def _decode_strings(self, kind: int) -> list[Any]:
        # Decode each distinct string only once: after an `$unwind`, many rows may share a long one.
        codes, positions = np.unique(self.data, return_inverse=True)
        values = self.texts.strings_at(codes).to_pylist()
        if kind != ValueKind.TEXT:
            values = [{OBJECT_ID_TAG: each} if kind == ValueKind.OBJECT_ID else orjson.loads(each) for each in values]
        return [values[position] for position in positions.tolist()]

    def _decode_arrays(self) -> list[Any]:
        # Build each distinct array only once, since many rows may share it.
        _, firsts, positions = np.unique(self.data, return_index=True, return_inverse=True)
        different = self.take(firsts)
        elements, stops = different.flatten()[0].values(), np.cumsum(different.array_lengths()).tolist()
        arrays = [elements[start:stop] for start, stop in zip([0, *stops], stops, strict=False)]
        return [arrays[position] for position in positions.tolist()]

    def _decode_objects(self) -> list[Any]:
        objects: list[dict[str, Any]] = [{} for _ in range(len(self))]
        for name, member in self.field_columns().items():
            for each, value in zip(objects, member.values(), strict=True):
                if value is not MISSING:
                    each[name] = value
        return objects


def parent_indexes(lengths: NumberArray) -> NumberArray:
    """Return the index of the array that each element belongs to. Avoids `np.repeat`, which would hold the GIL."""
    return np.cumsum(np.bincount(np.cumsum(lengths))[:-1])


def pack_array_spans(lengths: NumberArray) -> NumberArray:
    """Return the 64-bit data (start and length) for arrays whose elements are stored consecutively."""
    data: NumberArray = (np.cumsum(lengths) - lengths) << LENGTH_BITS | lengths
    return data


def stack_columns(columns: Sequence[Column], members: Mapping[str, Column], elements: Column | None) -> Column:
    """Concatenate the rows of several columns. `members` and `elements` must already be concatenated."""
    row_count = sum(map(len, columns))
    texts, new_codes = StringDictionary.merge([each.texts for each in columns], row_count)
    parts, element_count = [], 0
    for column, codes in zip(columns, new_codes, strict=True):
        data = column.data
        if column.has_kind(*column.dictionary_coded_kinds) and not (isinstance(codes, int) and codes == 0):
            data, is_coded = data.copy(), column.kind_mask(*column.dictionary_coded_kinds)
            data[is_coded] = data[is_coded] + codes if isinstance(codes, int) else codes[data[is_coded]]
        if element_count and column.has_kind(ValueKind.ARRAY):
            data = data + column.kind_mask(ValueKind.ARRAY) * (element_count << LENGTH_BITS)
        element_count += 0 if column.elements is None else len(column.elements)
        parts.append(data)
    kinds = np.concatenate([each.kinds for each in columns])
    is_whole = any(each.is_whole and each.has_kind(ValueKind.OBJECT) for each in columns)
    return Column(kinds, np.concatenate(parts), texts, members, elements, is_whole=is_whole)
