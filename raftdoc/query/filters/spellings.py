"""Compiles the *spelling* of a filter, which is its structure as a program writes it, into a function that binds it.

A filter with a known spelling is not converted, normalized or split into its shape and its values: the function checks
the structure, and picks out the values. For `{"$and": [{"a": {"$eq": 1}}]}`, it is:

    def bind(node0, plain, convert):
        if type(node0) is not dict or (*node0,) != constant0: return None
        node1, = node0.values()
        if type(node1) is not list or len(node1) != 1: return None
        ...
        if type(node4) not in plain and (node4 := convert(node4)) is None: return None
        return {constant3: [{constant4: {constant5: node4}}]}, create([node4], {constant6: node4})

This module knows no operators. It numbers the scalars of one filter, and observes where the ordinary steps put each
number. That is sound because these steps treat all ordinary scalars alike, except for a field path in `$expr`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Set
from functools import lru_cache
from itertools import chain
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.document.value import JsonValue
from raftdoc.primitives.generated import compile_function, indent
from raftdoc.primitives.type_tags import TAGS
from raftdoc.query.filters.normal import SCALAR_TYPES, is_ordinary_scalar

GROUPS_MAX: Final = 1024
GROUP_SPELLINGS_MAX: Final = 8
NODES_MAX: Final = 128
"""The most objects, arrays and scalars in a spelling. This bounds the time to compile it."""
CONSTANT_CHARS_MAX: Final = 4096
"""The maximum total length of the field names and constant values that a binder retains. This bounds its memory."""
MISSES_BEFORE_COMPILING_MIN: Final = 2
MISSES_BEFORE_COMPILING_MAX: Final = 1024
"""A group compiles a spelling after this many filters had none. The number doubles each time, because compiling takes
as long as preparing dozens of filters, and the spellings of some programs never repeat.
"""
_CONSTANT_TYPES: Final = frozenset({str, int, bool, type(None)})
"""The types that are the same in JSON and in BSON."""


class ScalarTypes(NamedTuple):
    """How a format represents the ordinary scalars: see `is_ordinary_scalar`."""

    plain: Set[type]
    """The types whose values are JSON already."""
    convert: Callable[[Any], JsonValue]
    """Returns any value as JSON, or None unless it is an ordinary scalar."""


JSON_SCALARS: Final = ScalarTypes(SCALAR_TYPES, lambda value: value if is_ordinary_scalar(value) else None)

Binder: TypeAlias = Callable[[Any, Set[type], Callable[[Any], JsonValue]], Any]
"""Takes a filter and the `ScalarTypes`. Returns the filter as JSON and parsed, or None if its spelling differs."""


class SpellingGroup:
    """The spellings whose outer field names are the same. Thread-safe: a race only loses a spelling."""

    def __init__(self) -> None:
        self.binders: tuple[Binder, ...] = ()
        self._miss_count = 0
        self._miss_count_max = MISSES_BEFORE_COMPILING_MIN

    def count_miss(self) -> bool:
        """Count a filter that no binder has accepted, and return whether to compile its spelling."""
        self._miss_count += 1
        if self._miss_count < self._miss_count_max:
            return False
        self._miss_count, self._miss_count_max = 0, min(2 * self._miss_count_max, MISSES_BEFORE_COMPILING_MAX)
        return True

    def add(self, binder: Binder) -> None:
        self.binders = (binder, *self.binders)[:GROUP_SPELLINGS_MAX]


def find_group(spec: dict[str, Any], pointer: str) -> SpellingGroup:
    """Return the group of a filter at a place in a request."""
    # Object mappers wrap every filter in a logical operator, so the names in its branches count too.
    branches = spec.get("$and") or spec.get("$or")
    if type(branches) is list and len(branches) <= NODES_MAX and {*map(type, branches)} == {dict}:
        return _get_group(hash((pointer, *spec, *chain(*branches))))
    return _get_group(hash((pointer, *spec)))


@lru_cache(GROUPS_MAX)
def _get_group(_key: int) -> SpellingGroup:
    return SpellingGroup()


class UnsupportedSpelling(Exception):
    """The filter is too large, or has a constant that cannot be compared exactly."""


class Spelling:
    """The spelling of one valid filter in JSON. Its methods raise UnsupportedSpelling."""

    def __init__(self, spec: dict[str, Any], listed_max: int) -> None:
        """A list of an `$in` or `$nin` may have from 2 to `listed_max` values."""
        self._listed_max = listed_max
        self._constants: dict[str, object] = {}
        self._constant_chars = 0
        self._checks: list[str] = []
        self._scalars: dict[int, tuple[JsonValue, bool]] = {}
        """The value of each numbered scalar, and whether it is in an expression."""
        self._lists: set[int] = set()
        self._node_count = 1
        self.numbered = self._number(spec, 0, "", is_in_expression=False)
        """The filter with a positive number for each scalar. A list of values is its number, twice."""

    def compile(
        self, normal: JsonValue, shape: JsonValue, values: list[Any], create: Callable[[list[Any], JsonValue], object]
    ) -> Binder:
        """Return the binder, given the normal form, the shape and the values of `numbered`.

        The binder calls `create` with the values and the normal form of each filter.
        """
        fixed = {*_iter_numbers(shape)}
        if not fixed.isdisjoint(self._lists):
            raise UnsupportedSpelling
        for number, (value, is_in_expression) in self._scalars.items():
            if number in fixed:
                self._require_constant(number, value)
                continue
            self._reject_if(f"type(node{number}) not in plain and (node{number} := convert(node{number})) is None")
            if is_in_expression:
                self._reject_if(f"type(node{number}) is str and node{number}[:1] == '$'")
        lines = [*self._checks, f"written = {self._build(self.numbered)}"]
        normal_source = "written" if normal is self.numbered else self._build(normal)
        lines.append(f"return written, create({self._build(values)}, {normal_source})")
        return compile_function(
            ["def bind(node0, plain, convert):", *indent(lines)], {"create": create, **self._constants}
        )

    def _number(self, value: Any, number: int, name: str, *, is_in_expression: bool) -> Any:
        """Add the checks of the structure of a node, and return it with its scalars numbered."""
        node = f"node{number}"
        if value is None or (is_in_expression and type(value) is str and value[:1] == "$"):
            self._require_constant(number, value)
            return value
        if is_ordinary_scalar(value):
            self._scalars[number] = value, is_in_expression
            return number
        if type(value) is list and name in ("$in", "$nin") and len(value) > 1 and not is_in_expression:
            self._lists.add(number)
            self._reject_if(f"type({node}) is not list or not 1 < len({node}) <= {self._listed_max:d}")
            self._reject_if(f"not plain.issuperset(map(type, {node})) and None in ({node} := [*map(convert, {node})])")
            return [number, number]
        is_container = type(value) is list or (type(value) is dict and TAGS.isdisjoint(value))
        if not is_container or (first := self._node_count) + len(value) > NODES_MAX:
            raise UnsupportedSpelling
        self._node_count += len(value)
        members = "".join([f"node{each}, " for each in range(first, self._node_count)]) or "()"
        if type(value) is list:
            self._reject_if(f"type({node}) is not list or len({node}) != {len(value):d}")
            self._checks.append(f"{members} = {node}")
            return [
                self._number(each, at, "", is_in_expression=is_in_expression) for at, each in enumerate(value, first)
            ]
        self._reject_if(f"type({node}) is not dict or (*{node},) != {self._name_constant((*value,))}")
        self._checks.append(f"{members} = {node}.values()")
        return {
            field: self._number(each, at, field, is_in_expression=is_in_expression or field == "$expr")
            for at, (field, each) in enumerate(value.items(), first)
        }

    def _require_constant(self, number: int, value: JsonValue) -> None:
        if type(value) not in _CONSTANT_TYPES:
            raise UnsupportedSpelling
        constant = self._name_constant(value)
        self._reject_if(f"type(node{number}) is not type({constant}) or node{number} != {constant}")

    def _reject_if(self, condition: str) -> None:
        self._checks.append(f"if {condition}: return None")

    def _name_constant(self, value: object) -> str:
        self._constant_chars += len(repr(value))
        if self._constant_chars > CONSTANT_CHARS_MAX:
            raise UnsupportedSpelling
        name = f"constant{len(self._constants)}"
        self._constants[name] = value
        return name

    def _build(self, value: Any) -> str:
        """Return an expression for a numbered value, with the scalars of a filter in the place of the numbers."""
        if type(value) is int:
            return f"node{value}"
        if type(value) is dict:
            fields = [f"{self._name_constant(name)}: {self._build(each)}" for name, each in value.items()]
            return f"{{{', '.join(fields)}}}"
        if type(value) not in (list, tuple):
            return self._name_constant(value)
        if value and type(value[0]) is int and value[0] in self._lists:
            return f"node{value[0]}" if type(value) is list else f"(*node{value[0]},)"
        members = "".join([f"{self._build(each)}, " for each in value])
        return f"[{members}]" if type(value) is list else f"({members})"


def _iter_numbers(value: Any) -> Iterator[int]:
    if type(value) is int:
        yield value
    elif type(value) in (dict, list):
        yield from chain.from_iterable(map(_iter_numbers, value.values() if type(value) is dict else value))
