"""A parsed filter: frozen nodes that have been checked, so that they contain no more errors.

A path is a tuple of names. The empty path is the value itself, inside `$elemMatch` over plain values. `$ne`, `$nin` and
`$not` are Not over the positive node, as the dialect defines them.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal, TypeAlias

from raftdoc.document.path import Path
from raftdoc.document.value import JsonValue, sort_key
from raftdoc.query.expressions.parsed import Expression
from raftdoc.query.filters.schema import Schema
from raftdoc.query.values.regex import Pattern

CompareOp = Literal["$eq", "$gt", "$gte", "$lt", "$lte"]
BitsOp = Literal["$bitsAllSet", "$bitsAllClear", "$bitsAnySet", "$bitsAnyClear"]


@dataclass(frozen=True, slots=True)
class Always:
    """Matches every document, or none."""

    result: bool


@dataclass(frozen=True, slots=True)
class And:
    children: tuple[Node, ...]


@dataclass(frozen=True, slots=True)
class Or:
    children: tuple[Node, ...]


@dataclass(frozen=True, slots=True)
class Nor:
    children: tuple[Node, ...]


@dataclass(frozen=True, slots=True)
class Not:
    child: Node


@dataclass(frozen=True, slots=True)
class Compare:
    path: Path
    op: CompareOp
    value: JsonValue


@dataclass(frozen=True)
class In:
    path: Path
    values: tuple[JsonValue, ...]

    @cached_property
    def sets(self) -> tuple[frozenset[str], frozenset[tuple[Any, ...]], frozenset[int]]:
        """The strings, the sort keys of the other values, and the ranks of these keys.

        They are kept, because the positional `$` and a filter with `$expr` make their tests anew for each document.
        """
        strings = frozenset(value for value in self.values if isinstance(value, str))
        others = frozenset(sort_key(value) for value in self.values if not isinstance(value, str))
        return strings, others, frozenset(key[0] for key in others)


@dataclass(frozen=True, slots=True)
class Exists:
    """The path exists; `{$exists: false}` is a Not over this."""

    path: Path


@dataclass(frozen=True, slots=True)
class TypeIs:
    path: Path
    aliases: frozenset[str]


@dataclass(frozen=True, slots=True)
class Regex:
    path: Path
    pattern: Pattern


@dataclass(frozen=True, slots=True)
class ElemMatch:
    """One element matches the whole child: as an object with paths, or with is_value as a value."""

    path: Path
    child: Node
    is_value: bool


@dataclass(frozen=True, slots=True)
class Size:
    path: Path
    size: int


@dataclass(frozen=True, slots=True)
class All:
    """Each child is Compare or ElemMatch over the same path. Different elements may match them."""

    path: Path
    children: tuple[Node, ...]


@dataclass(frozen=True, slots=True)
class Mod:
    path: Path
    divisor: int
    remainder: int


@dataclass(frozen=True, slots=True)
class Bits:
    """mask is never negative. A value has its two's complement, extended without end."""

    path: Path
    op: BitsOp
    mask: int


@dataclass(frozen=True, slots=True)
class ExprMatch:
    expression: Expression
    implied: tuple[In, ...] = ()
    """Each document that matches the expression matches these too."""


@dataclass(frozen=True, slots=True)
class SchemaMatch:
    schema: Schema
    weight: int = 1
    """The number of keywords and values in the schema."""


Node: TypeAlias = (
    Always
    | And
    | Or
    | Nor
    | Not
    | Compare
    | In
    | Exists
    | TypeIs
    | Regex
    | ElemMatch
    | Size
    | All
    | Mod
    | Bits
    | ExprMatch
    | SchemaMatch
)
