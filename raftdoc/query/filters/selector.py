"""Compiles a filter to one generated loop that tests a batch of documents.

The loop decides the filter's plain conditions inline, for as long as their paths end at plain values of the expected
type. It hands any other document to the general predicate (`matcher`). So it needs to know nothing about arrays, tagged
scalars or budgets. For `{"a.b": {"$gt": 5}}` it is:

    for at, document in enumerate(documents):
        found = document.get(name0_0)
        found = found.get(name0_1) if type(found) is dict else found if type(found) is list else None
        if type(found) in types0:
            if not found > value0: continue
        elif found is None: continue
        else:
            if matches(document): positions.append(at)
            continue
        positions.append(at)

The source depends only on the *forms* of the conditions. Their names and values are arguments.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from itertools import compress, count
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.document.path import MISSING
from raftdoc.document.types import RANK_NULL
from raftdoc.primitives.generated import SOURCES_MAX, compile_function, indent
from raftdoc.query.filters.ast import Compare, Exists, FilterNode, In, Not, TypeIs
from raftdoc.query.filters.fields import iter_conjuncts

CONDITIONS_MAX: Final = 6
PATH_NAMES_MAX: Final = 4
"""These two limits bound the time to compile a loop. Conditions beyond them are left to the general predicate."""
TESTED_BEFORE_COMPILING: Final = 256
"""A loop is compiled only after this many documents, which is about when compiling pays off."""

_NUMBERS: Final = frozenset({int, float})
_TYPES_COMPARED_WITH: Final = {int: _NUMBERS, float: _NUMBERS, str: frozenset({str}), bool: frozenset({bool})}
_HASHED_TYPES: Final = _NUMBERS | {str}
"""The types whose values are their own keys in `In.value_sets`."""
_SCALARS: Final = _HASHED_TYPES | {bool}
_SCALARS_AND_NULL: Final = _SCALARS | {type(None)}


class _Test(NamedTuple):
    source: str
    """A Python expression that tests the variable `found`, if its value has one of the expected types."""
    if_absent: bool
    """The result of the test if the field is missing."""
    absent: str = "None"
    """The source of the default value for a missing field. With `None`, missing and null are treated alike."""


_COMPARISONS: Final = {
    name: _Test(f"found {operator} value{{0}}", False)
    for name, operator in {"$eq": "==", "$gt": ">", "$gte": ">=", "$lt": "<", "$lte": "<="}.items()
}
_IS_LISTED: Final = _Test("found in value{0}", False)
_IS_LISTED_OR_NULL: Final = _Test("found in value{0}", True)
_IS_NULL: Final = _Test("False", True)
_IS_ARRAY: Final = _Test("False", False)
_EXISTS: Final = _Test("True", False, "MISSING")

_Form: TypeAlias = tuple[_Test, bool, int]
"""The form of a condition: its test, whether it is negated, and the length of its path."""


class SelectorLoop:
    """The loop shared by all filters with the same forms. Thread-safe: a race only delays its compilation."""

    def __init__(self, forms: tuple[_Form, ...], is_whole: bool) -> None:
        self._forms, self._is_whole, self._tested_count = forms, is_whole, 0
        self.select: Callable[..., list[int]] = self._select_or_compile
        """Takes the documents, the general predicate and the operands. Returns the positions of the matches."""

    def _select_or_compile(self, documents: list[Any], matches: Callable[[Any], bool], *operands: Any) -> list[int]:
        self._tested_count += len(documents)
        if self._tested_count < TESTED_BEFORE_COMPILING:
            return [*compress(count(), map(matches, documents))]
        self.select = _compile_loop(self._forms, is_whole=self._is_whole)
        return self.select(documents, matches, *operands)


Selector: TypeAlias = tuple[SelectorLoop, list[Any]]
"""A compiled loop, and the field names and values to call it with."""
_get_loop: Final = lru_cache(SOURCES_MAX)(SelectorLoop)


def build_selector(root: FilterNode) -> Selector:
    """Return the selector for a filter. It may reorder conditions, so the filter must have no expressions."""
    forms: list[_Form] = []
    operands: list[Any] = []
    nodes = iter_conjuncts(root)
    for whole in nodes[:CONDITIONS_MAX]:
        node = whole.child if type(whole) is Not else whole
        value: Any = None
        if type(node) is Compare and type(value := node.value) in _TYPES_COMPARED_WITH:
            test, types = _COMPARISONS[node.op], _TYPES_COMPARED_WITH[type(value)]
        elif type(node) is Compare and value is None and node.op == "$eq":
            test, types = _IS_NULL, _SCALARS
        elif type(node) is In:
            value, _, ranks = node.value_sets
            test, types = _IS_LISTED_OR_NULL if RANK_NULL in ranks else _IS_LISTED, _HASHED_TYPES
        elif type(node) is Exists:
            test, types = _EXISTS, _SCALARS_AND_NULL
        elif type(node) is TypeIs and node.is_array_test:
            test, types = _IS_ARRAY, _SCALARS
        else:
            continue
        # Leave paths with `$` to the general predicate, because the loop would follow them into a tagged scalar.
        if len(node.path) <= PATH_NAMES_MAX and "$" not in "".join(node.path):
            forms.append((test, node is not whole, len(node.path)))
            operands += *node.path, types, value
    return _get_loop(tuple(forms), len(forms) == len(nodes)), operands


def _compile_loop(forms: tuple[_Form, ...], *, is_whole: bool) -> Callable[..., list[int]]:
    """Generate and compile the loop. `is_whole` means that `forms` covers all conditions of the filter."""
    parameters, body = ["documents", "matches"], []
    for number, (test, is_negated, length) in enumerate(forms):
        first, *others = names = [f"name{number}_{depth}" for depth in range(length)]
        parameters += *names, f"types{number}", f"value{number}"
        absent = test.absent
        body += [
            f"found = document.get({first}, {absent})",
            *[
                f"found = found.get({name}, {absent}) if type(found) is dict "
                f"else found if type(found) is list else {absent}"
                for name in others
            ],
            f"if type(found) in types{number}:",
            f"    if {'' if is_negated else 'not '}{test.source.format(number)}: continue",
            f"elif found is {absent}: {'continue' if test.if_absent == is_negated else 'pass'}",
            "else:",
            "    if matches(document): positions.append(at)",
            "    continue",
        ]
    body.append("positions.append(at)" if is_whole else "if matches(document): positions.append(at)")
    lines = [
        f"def select({', '.join(parameters)}):",
        "    positions = []",
        "    for at, document in enumerate(documents):",
        *indent(body, 2),
        "    return positions",
    ]
    return compile_function(lines, {"MISSING": MISSING})
