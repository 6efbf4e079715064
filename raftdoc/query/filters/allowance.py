"""Limits the work for one document: conditions, fields and elements of arrays multiply.

Fields that are found by their names alone are not counted: that work is proportional to the filter. Code that goes
through an array counts its elements. Code that compares an array, an object or a binary as a whole counts its size. So
small documents count next to nothing. All of this follows from the filter and the document, so every replica counts the
same.
"""

from __future__ import annotations

from typing import Any, Final

from raftdoc.document.json_writer import encode_json
from raftdoc.document.order import sort_key
from raftdoc.document.tagged import binary_of
from raftdoc.document.value import JsonValue
from raftdoc.errors import QueryOverBudget
from raftdoc.errors.mongo_codes import EXCEEDED_MEMORY_LIMIT
from raftdoc.limits import DOCUMENT_TESTS_PER_BYTE_MAX, FILTER_TESTS_MAX
from raftdoc.query.filters.ast import All, And, ElemMatch, Node, Nor, Not, Or, SchemaMatch

TAGGED_TESTS: Final = 8
"""The tests for reading a decimal or a date, because it is text."""
REACHED_TESTS: Final = 2
"""The tests for a value at the end of a path through arrays, besides the elements on the way."""
KEY_BYTES_PER_TEST: Final = 2
"""Making the key of a value that is compared as a whole, in bytes per test."""
COMPARED_BYTES_PER_TEST: Final = 16
"""Comparing the key, or looking it up, in bytes per test."""


SMALL_BYTES: Final = 256
"""The key of a value up to this size is made again each time that it is needed."""


class Allowance:
    """The remaining tests for the current document, and cached facts about its values."""

    __slots__ = ("_bits", "_keys", "_total", "document", "is_at_apply", "is_used", "left", "pointer")

    def __init__(self, document: JsonValue = None, pointer: str = "/filter", *, is_at_apply: bool = False) -> None:
        self.is_at_apply = is_at_apply
        """Whether the count must be that of every release. Then no branch of an `$or` is passed over."""
        self.document = document
        self.pointer = pointer
        self.left = FILTER_TESTS_MAX
        self.is_used = False
        """Whether there is information about this document that has to be forgotten."""
        self._total = FILTER_TESTS_MAX
        self._keys: dict[int, tuple[JsonValue, tuple[Any, ...], int]] = {}
        """By identity: the value, so that it is not freed; its key; and the tests of one comparison."""
        self._bits: dict[int, tuple[JsonValue, int]] = {}

    def reset(self) -> None:
        """Forget the counts of one document. The caller sets `document` for the next one."""
        self.left = FILTER_TESTS_MAX
        self.is_used = False
        self._total = FILTER_TESTS_MAX
        self._keys, self._bits = {}, {}

    @property
    def spent(self) -> int:
        """The number of tests that were made for the current document."""
        return self._total - self.left

    def spend(self, tests: int) -> None:
        """Count tests.

        Raises:
            QueryOverBudget: there are too many.
        """
        self.left -= tests
        if self.left < 0:
            self.exceed()

    def exceed(self) -> None:
        """Allow a large document as many tests as are proportional to it, but no more.

        Raises:
            QueryOverBudget: that is not enough.
        """
        if self._total == FILTER_TESTS_MAX:
            self.is_used = True
            self._total = max(FILTER_TESTS_MAX, DOCUMENT_TESTS_PER_BYTE_MAX * json_size(self.document))
            self.left += self._total - FILTER_TESTS_MAX
        if self.left < 0:
            self._keys, self._bits = {}, {}
            raise QueryOverBudget(
                f"the {self.pointer[1:]} would make more than {self._total} tests of one document",
                pointer=self.pointer,
                mongo_code=EXCEEDED_MEMORY_LIMIT,
            )

    def key(self, value: JsonValue) -> tuple[Any, ...]:
        """Return the sort key of a value that may be large. It is made, and counted, once per document."""
        known = self._keys.get(id(value)) if self.is_used else None
        if known is None:
            size = len(encode_json(value))
            if size <= SMALL_BYTES:
                self.left -= size
                return sort_key(value)
            self.is_used = True
            self.spend(1 + size // KEY_BYTES_PER_TEST)
            known = self._keys[id(value)] = value, sort_key(value), 1 + size // COMPARED_BYTES_PER_TEST
        self.spend(known[2])
        return known[1]

    def bits(self, value: dict[str, JsonValue]) -> int:
        """Return the bits of a binary. It is decoded, and counted, once per document."""
        known = self._bits.get(id(value))
        if known is None:
            data = binary_of(value)[1]
            self.is_used = True
            self.spend(1 + len(data) // COMPARED_BYTES_PER_TEST)
            known = self._bits[id(value)] = value, int.from_bytes(data, "little")
        self.left -= 1
        return known[1]


def json_size(value: JsonValue) -> int:
    """Return the number of bytes of a value as JSON. Each value in it has at least two."""
    return len(encode_json(value))


def condition_count(node: Node) -> int:
    """Return the number of conditions in a filter. A schema counts with its keywords and values."""
    if isinstance(node, (And, Or, Nor, All)):
        return sum(map(condition_count, node.children))
    if isinstance(node, (Not, ElemMatch)):
        return condition_count(node.child)
    return node.weight if isinstance(node, SchemaMatch) else 1


def value_count(value: Any) -> int:
    """Return the number of values in a value."""
    if isinstance(value, list):
        return 1 + sum(map(value_count, value))
    return 1 + sum(map(value_count, value.values())) if isinstance(value, dict) else 1
