"""The interface of an accumulator."""

from __future__ import annotations

from typing import Any, Protocol, TypeAlias

Value: TypeAlias = Any


class Room(Protocol):
    """The memory of a stage, for accumulators that drop values. Both methods raise QueryOverBudget if it is used up."""

    def hold_bytes(self, size: int) -> None:
        """Count bytes, or subtract them if negative."""
        ...

    def exchange(self, size: int, value: Value) -> int:
        """Count the only value of a field instead of one that counted `size` bytes. Return what it counts."""
        ...


class Accumulator(Protocol):
    def add(self, value: Value) -> bool | None:
        """Add a value; return True if it is time to call `settle`, for accumulators that sort (see `table.SORTING`)."""
        ...

    def partial(self) -> Value:
        """Return the argument for `merge`, made of JSON values."""
        ...

    def merge(self, partial: Value) -> None:
        """Add the values of another accumulator of the same kind, after those of this one."""
        ...

    def result(self) -> Value: ...
