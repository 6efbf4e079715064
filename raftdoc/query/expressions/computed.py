"""The fields that `$set` and projections compute.

A field shares its value with others, so it costs no memory until the document is written. Thirty stages that each add
`$$ROOT` would write a billion copies. So the bytes of each field count as steps of the work on its document.
"""

from __future__ import annotations

from typing import Final

from raftdoc.limits import KIB
from raftdoc.query.context import Context
from raftdoc.query.expressions.parsed import Expression
from raftdoc.query.expressions.scope import Value
from raftdoc.query.values.extent import size_in_memory

BYTES_PER_STEP: Final = KIB
MEMBER_BYTES: Final = 128
"""What a field in an element of an array counts besides its name and value."""
TOO_MUCH: Final = "the computed fields of a document are too large, or take too many steps"
_SIZED: Final = frozenset({str, list, dict})


def computed(expression: Expression, document: Value, context: Context) -> Value:
    """Return the value of a field that is in no array, or MISSING.

    Raises:
        InvalidQuery: an operator cannot take a value, or the fields of the document are too large.
    """
    value = expression.run([document, context, *expression.slots])
    if type(value) in _SIZED:
        budget = context.budget
        size = budget.measured[1] if value is budget.measured[0] else size_in_memory(value)
        if size >= BYTES_PER_STEP:
            budget.measured = value, size
            context.charge(size // BYTES_PER_STEP, "", TOO_MUCH)
    return value


class Elements:
    """Computes the fields of the elements of one array. An expression reads the document, so all get the same value."""

    __slots__ = ("_byte_count", "_context", "_document", "_known")

    def __init__(self, document: Value, context: Context) -> None:
        self._document = document
        self._context = context
        self._known: dict[int, tuple[Value, int]] = {}
        self._byte_count = 0

    def computed(self, expression: Expression) -> Value:
        """Return the value of a field for one more element, or MISSING. Call `count` for the field after it."""
        known = self._known.get(id(expression))
        if known is None:
            context = self._context
            before = context.seed, context.budget.steps_left
            value = expression.run([self._document, context, *expression.slots])
            known = value, size_in_memory(value)
            # Each element draws its own random numbers, and pays for its own loops.
            if (context.seed, context.budget.steps_left) == before:
                self._known[id(expression)] = known
        self._byte_count += known[1]
        return known[0]

    def count(self, name: str) -> None:
        """Count one more field.

        Raises:
            QueryOverBudget: the fields of the document are too large.
        """
        steps, self._byte_count = divmod(self._byte_count + len(name) + MEMBER_BYTES, BYTES_PER_STEP)
        if steps:
            self._context.charge(steps, "", TOO_MUCH)
