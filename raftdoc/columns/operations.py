"""What the vectorised forms of operators have in common.

An operation gets the value of each operand for each row. It returns its results, and the *open* rows, which it leaves
to the ordinary code: other types, overflows and errors.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import numpy as np

from raftdoc.columns.column import Column, Kind
from raftdoc.columns.steps import Mask
from raftdoc.columns.texts import Strings
from raftdoc.document.path import MISSING

Partial: TypeAlias = tuple[Column, Mask]
Operation: TypeAlias = Callable[[Sequence[Column]], Partial]


def all_open(count: int) -> Partial:
    return Column.filled(Kind.MISSING, count), np.ones(count, bool)


def all_known(results: Column) -> Partial:
    return results, np.zeros(len(results), bool)


def with_known(partial: Partial, results: Column, is_known: Mask) -> Partial:
    """Return results with others in some rows. Neither may have strings, objects or arrays."""
    column, is_open = partial
    kinds, data = np.where(is_known, results.kinds, column.kinds), np.where(is_known, results.data, column.data)
    return Column(kinds, data), is_open & ~is_known


def is_uniform(column: Column) -> bool:
    """Return whether all rows are known to have one value, as those of a constant do."""
    return len(column.present) == 1 and not column.has(Kind.OBJECT) and bool((column.data == column.data[0]).all())


def constant_of(column: Column) -> Any:
    """Return the value of all rows. MISSING: they may differ."""
    return column.take(np.zeros(1, np.int64)).values()[0] if is_uniform(column) else MISSING


def of_strings(column: Column, kind: Kind, operation: Callable[[Strings], Partial]) -> Partial:
    """Return what an operation makes of each different string of one kind. All other rows are open."""
    if not column.has(kind):
        return all_open(len(column))
    is_string, positions = column.among(kind), np.zeros(len(column), np.int64)
    strings, positions[is_string] = column.texts.used_by(column.data[is_string])
    results, is_open = operation(strings)
    return results.take(positions), is_open[positions] | ~is_string
