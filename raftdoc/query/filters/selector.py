"""Compiles a filter to one generated loop that tests a batch of documents.

The loop evaluates simple conditions inline if the field is missing or has a scalar of the expected type. It passes any
other document to `matches`, the general predicate from `matcher`. So the loop needs no code for arrays, tagged scalars
or work limits. For `{"a.b": {"$gt": 5}}`, the loop is:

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

The source depends only on the *form* of each condition: its operator, its negation and the length of its path. Field
names and values are passed as arguments, so similar filters share one loop.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import compress, count
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.document.json_writer import encode_json
from raftdoc.document.path import MISSING
from raftdoc.document.types import RANK_NULL
from raftdoc.primitives.generated import SOURCES_MAX, compile_function, indent
from raftdoc.primitives.records import Record
from raftdoc.query.filters.ast import Compare, Exists, FilterNode, In, Not, TypeIs
from raftdoc.query.filters.fields import iter_conjuncts

CONDITIONS_MAX: Final = 6
PATH_NAMES_MAX: Final = 4
"""Limits on the conditions in a generated loop, and on the field names in each path. They bound the compile time.

Conditions that exceed these limits are evaluated by the slower, general matcher.
"""
TESTED_BEFORE_COMPILING: Final = 256
"""A loop is compiled only after the filters that share it have tested this many documents with the general matcher.

That is about the point at which compiling pays off.
"""

_NUMBERS: Final = frozenset({int, float})
_TYPES_COMPARED_WITH: Final = {int: _NUMBERS, float: _NUMBERS, str: frozenset({str}), bool: frozenset({bool})}
_HASHED_TYPES: Final = _NUMBERS | {str}
"""The types that an `$in` list stores unconverted in its set, so that a plain Python `in` can test them."""
_SCALARS: Final = _HASHED_TYPES | {bool}
_SCALARS_AND_NULL: Final = _SCALARS | {type(None)}


class _Test(NamedTuple):
    source: str
    """A Python expression that tests the field's value, `found`. It runs only if that value has an expected type."""
    if_absent: bool
    """The result of the test if the field is missing."""
    absent: str = "None"
    """The source code of the default that the loop passes to `dict.get`. "None" treats a missing field like a null."""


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
"""What determines the code generated for a condition: its test, whether it is negated, and the length of its path."""


class SelectorLoop:
    """The generated loop for all filters that differ only in field names and values.

    Thread-safe: a race only delays the compilation.
    """

    def __init__(self, forms: tuple[_Form, ...], is_whole: bool) -> None:
        self._forms, self._is_whole, self._tested_count = forms, is_whole, 0
        self.select: Callable[..., list[int]] = self._select_or_compile
        """Called as `select(documents, matches, *operands)`. Returns the positions of the matching documents."""

    def _select_or_compile(self, documents: list[Any], matches: Callable[[Any], bool], *operands: Any) -> list[int]:
        self._tested_count += len(documents)
        if self._tested_count < TESTED_BEFORE_COMPILING:
            return [*compress(count(), map(matches, documents))]
        self.select = _compile_loop(self._forms, is_whole=self._is_whole)
        return self.select(documents, matches, *operands)


class Selector(Record):
    """A compiled loop, and the field names and values to call it with."""

    loop: SelectorLoop
    operands: list[Any]
    conditions: list[tuple[FilterNode, int]]
    """The loop's conditions that compare a field with a value or a list, each with that value's index in `operands`."""
    equalities: list[int]
    """The indexes in `operands` of the values that equality conditions compare with. Negated conditions are omitted."""

    def find_required_text(self) -> bytes:
        """Return a substring of the JSON of every matching document, or b"" if none is known.

        A string has only one canonical JSON encoding. So if a field must equal a string, the document contains that
        encoding.
        """
        strings = [value for value in map(self.operands.__getitem__, self.equalities) if type(value) is str]
        return encode_json(max(strings, key=len)) if strings else b""


class SelectorTemplate(Record):
    """A `Selector` without its values, shared by all filters that differ only in their values. `bind` fills them in."""

    selector: Selector
    places: tuple[tuple[int, int], ...]
    """Where `bind` puts each value: pairs of (index in `selector.operands`, index in the filter's list of values)."""

    @classmethod
    def try_build(cls, root: FilterNode, leaves: Sequence[FilterNode]) -> SelectorTemplate | None:
        """Build the template for the conditions in `root`. Return None if the loop would have to test an `$in` list.

        `leaves[i]` must be the condition whose operand is `values[i]` in later calls of `bind`.
        """
        selector, positions = build_selector(root), {id(leaf): at for at, leaf in enumerate(leaves)}
        if any(type(node) is not Compare for node, _ in selector.conditions):
            return None
        places = tuple([(at, positions[id(node)]) for node, at in selector.conditions])
        template = cls(selector._replace(conditions=[]), places)
        # The template is cached, so replace the values of the current request with None to avoid retaining user data.
        return cls(template.bind([None] * len(leaves)), places)

    def bind(self, values: Sequence[Any]) -> Selector:
        operands = self.selector.operands.copy()
        for at, position in self.places:
            operands[at] = value = values[position]
            # The operand before the value is the set of field types that the loop may compare inline. For a value such
            # as a date, the set is empty, so the loop passes every document that has the field to the general
            # predicate.
            operands[at - 1] = _TYPES_COMPARED_WITH.get(type(value), ())
        return self.selector._replace(operands=operands)


_get_loop: Final = lru_cache(SOURCES_MAX)(SelectorLoop)


def build_selector(root: FilterNode) -> Selector:
    """Return a loop that tests a batch of documents against a filter, and the arguments to call it with.

    The filter must have no expressions, because the loop may reorder conditions, and an expression can raise an error.
    """
    forms: list[_Form] = []
    operands: list[Any] = []
    conditions: list[tuple[FilterNode, int]] = []
    equalities: list[int] = []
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
        # Skip paths with `$`. The loop would treat a tagged scalar such as `{"$date": ...}` as a nested object.
        if len(node.path) <= PATH_NAMES_MAX and "$" not in "".join(node.path):
            forms.append((test, node is not whole, len(node.path)))
            operands += *node.path, types, value
            if value is not None:
                conditions.append((node, len(operands) - 1))
            if test is _COMPARISONS["$eq"] and node is whole:
                equalities.append(len(operands) - 1)
    return Selector(_get_loop(tuple(forms), len(forms) == len(nodes)), operands, conditions, equalities)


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
