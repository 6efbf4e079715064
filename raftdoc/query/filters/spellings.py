"""Generates functions that prepare a filter quickly if an earlier filter was written in the same way.

The *spelling* of a filter is its structure exactly as the client wrote it: the field names, operators and nesting,
without the values. `{"a": 1}` and `{"a": 2}` have the same spelling, and `{"a": {"$eq": 1}}` has a different one.

The general path converts a filter to JSON, normalizes it, and splits it into its values and its *shape*, which is the
normalized filter without the values (see `shapes`). A *binder* is a generated function that replaces these steps for
one spelling: it checks that a filter has that spelling, and picks out the values. The binder for `{"$and": [{"a":
{"$eq": 1}}]}` is:

    def bind(node0, plain, convert):
        if type(node0) is not dict or (*node0,) != constant0: return None
        node1, = node0.values()
        if type(node1) is not list or len(node1) != 1: return None
        ...
        if type(node4) not in plain and (node4 := convert(node4)) is None: return None
        return {constant3: [{constant4: {constant5: node4}}]}, create([node4], {constant6: node4})

This module does not repeat the general path's rules for each operator. Instead, it replaces each scalar of a sample
filter with a unique number. The caller runs the general path on that numbered filter, and the result shows where each
scalar ends up. This is sound because the general path treats all ordinary scalars (`is_ordinary_scalar`) alike. The
exception is a string that starts with `$` inside `$expr`: it is a field path, so it is part of the spelling.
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
"""The maximum number of objects, arrays and scalars in a filter that gets a generated function.

This bounds the time to compile the function.
"""
CONSTANT_CHARS_MAX: Final = 4096
"""The maximum total length of the field names and constant values that one generated function (`Binder`) retains.

This bounds the function's memory.
"""
MISSES_BEFORE_COMPILING_MIN: Final = 2
MISSES_BEFORE_COMPILING_MAX: Final = 1024
"""A `SpellingGroup` compiles a new function once this many filters have matched none of its existing functions.

The threshold starts at the minimum, and doubles after each compilation up to the maximum. The backoff is needed because
compiling takes as long as preparing dozens of filters, and some programs never repeat a filter's structure.
"""
_CONSTANT_TYPES: Final = frozenset({str, int, bool, type(None)})
"""The types of the values that generated code may compare with a constant. They are the same in JSON and in BSON."""


class ScalarTypes(NamedTuple):
    """Describes how to read a filter's scalars from one input format, JSON or BSON.

    Only *ordinary* scalars are accepted, which excludes null, NaN, MinKey, MaxKey and regexes (`is_ordinary_scalar`).
    """

    plain: Set[type]
    """The Python types whose values are already valid JSON scalars, and so need no conversion."""
    convert: Callable[[Any], JsonValue]
    """Converts a value to JSON if it is an ordinary scalar. Returns None for any other value."""


JSON_SCALARS: Final = ScalarTypes(SCALAR_TYPES, lambda value: value if is_ordinary_scalar(value) else None)

Binder: TypeAlias = Callable[[Any, Set[type], Callable[[Any], JsonValue]], Any]
"""A generated function that prepares the filters with one spelling, that is, one structure as written by the client.

It takes a filter and the two fields of `ScalarTypes`. It returns the pair (filter as JSON, parsed filter), or None if
the filter has a different spelling.
"""


class SpellingGroup:
    """The generated functions (`Binder`) to try for filters that have the same top-level field names.

    Thread-safe: at worst, a race loses a newly added function.
    """

    def __init__(self) -> None:
        self.binders: tuple[Binder, ...] = ()
        self._miss_count = 0
        self._miss_count_max = MISSES_BEFORE_COMPILING_MIN

    def count_miss(self) -> bool:
        """Count a filter that none of the group's functions accepted. Return True if one should be compiled for it."""
        self._miss_count += 1
        if self._miss_count < self._miss_count_max:
            return False
        self._miss_count, self._miss_count_max = 0, min(2 * self._miss_count_max, MISSES_BEFORE_COMPILING_MAX)
        return True

    def add(self, binder: Binder) -> None:
        self.binders = (binder, *self.binders)[:GROUP_SPELLINGS_MAX]


def find_group(spec: dict[str, Any], pointer: str) -> SpellingGroup:
    """Return the group of generated functions that may accept the filter `spec`.

    The group is chosen by the filter's top-level field names and by `pointer`, the filter's JSON pointer in the
    request.
    """
    # Object mappers wrap every filter in `$and` or `$or`, so all their filters would land in the same group. To tell
    # them apart, also hash the field names in the branches.
    branches = spec.get("$and") or spec.get("$or")
    if type(branches) is list and len(branches) <= NODES_MAX and {*map(type, branches)} == {dict}:
        return _get_group(hash((pointer, *spec, *chain(*branches))))
    return _get_group(hash((pointer, *spec)))


@lru_cache(GROUPS_MAX)
def _get_group(_key: int) -> SpellingGroup:
    return SpellingGroup()


class UnsupportedSpelling(Exception):
    """No function can be generated: the filter is too large, or has a constant that cannot be compared exactly."""


class Spelling:
    """Generates a `Binder` from one sample filter, which must be valid and in JSON.

    The constructor and `compile` raise UnsupportedSpelling if no function can be generated for the filter.
    """

    def __init__(self, spec: dict[str, Any], listed_max: int) -> None:
        """Analyze the sample filter `spec`.

        Where the sample has an `$in` or `$nin` with several values, the generated function accepts a list of any length
        from 2 to `listed_max`.
        """
        self._listed_max = listed_max
        self._constants: dict[str, object] = {}
        self._constant_chars = 0
        self._checks: list[str] = []
        self._scalars: dict[int, tuple[JsonValue, bool]] = {}
        """For each scalar of the sample filter, by its node number: its value, and whether it is inside `$expr`."""
        self._lists: set[int] = set()
        self._node_count = 1
        self.numbered = self._number(spec, 0, "", is_in_expression=False)
        """The sample filter with each ordinary scalar replaced by its node number, which is unique and positive.

        An `$in` or `$nin` list of several values has one number `n` for the whole list, and is replaced by `[n, n]`.
        Nulls, and field paths inside `$expr`, are left as they are.
        """

    def compile(
        self, normal: JsonValue, shape: JsonValue, values: list[Any], create: Callable[[list[Any], JsonValue], object]
    ) -> Binder:
        """Generate and return the function that prepares all filters with the sample filter's structure.

        The caller derives three arguments from `self.numbered`: `normal` is its normal form, `values` are the values
        extracted from that form, and `shape` is what remains without them.

        For each filter that it accepts, the generated function calls `create(values, normal)` with that filter's
        scalars in place of the numbers.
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
        """Generate the code that checks the structure of `value`, which is node `number` of the sample filter.

        Return `value` with its scalars replaced by their node numbers.
        """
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
        """Return the source of a Python expression that builds `value`, with the variable `nodeN` for each number N.

        When the generated function runs, these variables hold the scalars of the filter that it was called with.
        """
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
