"""The AST of a filter: immutable nodes that have already been validated.

A path is a tuple of field names. The empty path refers to the value itself, inside an `$elemMatch` over plain values.
`$ne`, `$nin` and `$not` are represented as Not over the positive node, which is how MongoDB defines them.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from raftdoc.document.key import ascending_key, ascending_keys
from raftdoc.document.order import rank_of, sort_key
from raftdoc.document.path import Path
from raftdoc.document.types import RANK_ARRAY, RANK_BINARY, RANK_OBJECT
from raftdoc.document.value import JsonValue
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.expression import Expression
from raftdoc.query.filters.nearest import VectorSearch
from raftdoc.query.filters.ranked import RankedSearch
from raftdoc.query.filters.schema import Schema
from raftdoc.query.filters.text import TextSearch
from raftdoc.query.geometry.nearness import DistanceQuery
from raftdoc.query.geometry.relations import SpatialRelation
from raftdoc.query.values.branch_index import BRANCHES_MIN, BranchIndex
from raftdoc.query.values.collation import Collation
from raftdoc.query.values.order import flood_resistant_key
from raftdoc.query.values.regex import Pattern

CompareOp = Literal["$eq", "$gt", "$gte", "$lt", "$lte"]
BitsOp = Literal["$bitsAllSet", "$bitsAllClear", "$bitsAnySet", "$bitsAnyClear"]

LARGE_VALUE_RANKS: Final = frozenset({RANK_ARRAY, RANK_BINARY, RANK_OBJECT})
"""The ranks of values that may be large. The work to compare them is counted."""
BATCHED_VALUES_MIN: Final = 8
"""From this length on, it pays to encode the keys of a list together."""
_SELF_KEYED_TYPES: Final = frozenset({int, float, str})


@dataclass(frozen=True, slots=True)
class Always:
    """Matches every document, or none."""

    result: bool


@dataclass(frozen=True, slots=True)
class And:
    children: tuple[FilterNode, ...]


@dataclass(frozen=True)
class Or:
    children: tuple[FilterNode, ...]

    @cached_property
    def index(self) -> BranchIndex[Path] | None:
        """An index of the children by the equalities they require. None if there are few children or no equalities."""
        return _build_branch_index(self.children)


@dataclass(frozen=True)
class Nor:
    children: tuple[FilterNode, ...]

    @cached_property
    def index(self) -> BranchIndex[Path] | None:
        """The same as `Or.index`."""
        return _build_branch_index(self.children)


@dataclass(frozen=True, slots=True)
class Not:
    child: FilterNode


@dataclass(slots=True, unsafe_hash=True)
class Compare:
    """Never modified. Each request creates its own, which would take twice as long if it were declared frozen."""

    path: Path
    op: CompareOp
    value: JsonValue


class InValueSets(NamedTuple):
    """The values of an `In` node as sets, for hash lookups."""

    small: frozenset[Hashable]
    """The `flood_resistant_key` of each small value. Strings and plain numbers are their own keys."""
    large: frozenset[tuple[Any, ...]]
    """The sort keys of arrays, objects and binaries."""
    ranks: frozenset[int]
    """The ranks of all values."""


@dataclass(frozen=True)
class In:
    path: Path
    values: tuple[JsonValue, ...]

    @cached_property
    def index_keys(self) -> list[bytes]:
        """The sorted, distinct index keys of the values. Cached, because each page of results is planned again."""
        keys = map(ascending_key, self.values) if len(self.values) < BATCHED_VALUES_MIN else ascending_keys(self.values)
        return sorted(dict.fromkeys(keys))

    @cached_property
    def value_sets(self) -> InValueSets:
        """The values as sets. Cached, because the positional `$` and filters with `$expr` are recompiled for each
        document.
        """
        values = self.values
        kinds = set(map(type, values))
        if kinds <= _SELF_KEYED_TYPES:
            # Calling each of these types without arguments gives a value of that type's rank.
            return InValueSets(frozenset[Any](values), frozenset(), frozenset([rank_of(kind()) for kind in kinds]))
        small, large, ranks = set[Hashable](), set[tuple[Any, ...]](), set[int]()
        for value in values:
            ranks.add(rank := rank_of(value))
            if rank in LARGE_VALUE_RANKS:
                large.add(sort_key(value))
            else:
                small.add(flood_resistant_key(value))
        return InValueSets(frozenset(small), frozenset(large), frozenset(ranks))


@dataclass(frozen=True, slots=True)
class CollatedComparison:
    """A comparison that involves strings, under a collation. Other comparisons do not depend on the collation."""

    path: Path
    collation: Collation
    written: Compare | In
    folded: Compare | In
    """The same condition with its strings replaced by collation keys."""


@dataclass(frozen=True, slots=True)
class Exists:
    """The path exists; `{$exists: false}` is a Not over this."""

    path: Path


@dataclass(frozen=True, slots=True)
class TypeIs:
    path: Path
    aliases: frozenset[str]

    @property
    def is_array_test(self) -> bool:
        """Whether this is `{"$type": "array"}`.

        The negation of this test is common: it is added whenever a `$expr` equality is rewritten as a plain condition.
        """
        return self.aliases == {"array"}


@dataclass(frozen=True, slots=True)
class Regex:
    path: Path
    pattern: Pattern


@dataclass(frozen=True, slots=True)
class ElemMatch:
    """A single array element matches `child`. If `is_value` is set, the element itself is tested; otherwise its fields
    are.
    """

    path: Path
    child: FilterNode
    is_value: bool


@dataclass(frozen=True, slots=True)
class ArraySize:
    path: Path
    size: int


@dataclass(frozen=True, slots=True)
class All:
    """Each child is Compare or ElemMatch over the same path. Different elements may match them."""

    path: Path
    children: tuple[FilterNode, ...]


@dataclass(frozen=True, slots=True)
class Mod:
    path: Path
    divisor: int
    remainder: int


@dataclass(frozen=True, slots=True)
class BitTest:
    """A bit test. `mask` is never negative. Numbers are treated as infinitely sign-extended two's complement."""

    path: Path
    op: BitsOp
    mask: int
    far_positions: tuple[int, ...] = ()
    """All bit positions, if any of them is above 63. Unlike numbers, binary values have distinct bits there."""


@dataclass(frozen=True, slots=True)
class ExprMatch:
    expression: Expression
    implied: tuple[FilterNode, ...] = ()
    """Plain conditions that every document matching the expression also satisfies."""
    spec: JsonValue = None
    """The specification of the expression. The planner derives index ranges from it."""
    collation: Collation | None = None


@dataclass(frozen=True, slots=True)
class SchemaMatch:
    schema: Schema
    weight: int = 1
    """The number of keywords and values in the schema."""
    hides_metadata: bool = False
    """Whether documents may carry metadata, which must be hidden from the schema."""


@dataclass(frozen=True, slots=True)
class TextCondition:
    """`$text`, or `$search`. A filter has at most one, and only below And and Or."""

    search: TextSearch | RankedSearch
    is_scored: bool = False
    """Whether the request reads the score, so that each document gets it as metadata."""
    test: Callable[[dict[str, JsonValue]], bool] | None = None
    """The predicate. It depends on the text index, so `reads.text_search` sets it."""


@dataclass(frozen=True, slots=True)
class VectorSearchMatch:
    """`$vectorSearch`: the nearest documents among those that match the other conditions. Only allowed below And."""

    search: VectorSearch


@dataclass(frozen=True, slots=True)
class InRegion:
    """`$geoWithin` or `$geoIntersects`."""

    path: Path
    relation: SpatialRelation
    has_valid_shapes: bool = False
    """Whether an index has already validated the documents' polygons."""


@dataclass(frozen=True, slots=True)
class GeoNear:
    """The document's nearest geometry lies within a range of distances. A filter has at most one, and only below And.

    A Near that comes from `$geoNear` can only be evaluated by a plan: its path may be empty, and `nearness` may depend
    on variables.
    """

    path: Path
    nearness: DistanceQuery | Callable[[EvaluationContext], DistanceQuery]
    is_measured: bool = False
    """Whether each document gets its distance as metadata."""

    def resolve_distance_query(self, context: EvaluationContext) -> DistanceQuery:
        return self.nearness if isinstance(self.nearness, DistanceQuery) else self.nearness(context)


LeafNode: TypeAlias = (
    Compare | In | CollatedComparison | Exists | TypeIs | Regex | ElemMatch | ArraySize | Mod | BitTest | InRegion
)
"""A test of the values at one path."""
DocumentNode: TypeAlias = ExprMatch | SchemaMatch | TextCondition | VectorSearchMatch | GeoNear
"""A test that takes the whole document."""
FilterNode: TypeAlias = LeafNode | DocumentNode | Always | And | Or | Nor | Not | All


def find_text_node(node: FilterNode) -> TextCondition | None:
    """Return the `$text` of a filter."""
    if type(node) is And or type(node) is Or:
        return next(filter(None, map(find_text_node, node.children)), None)
    return node if type(node) is TextCondition else None


def find_vector_search_node(node: FilterNode) -> VectorSearchMatch | None:
    """Return the `$vectorSearch` of a filter."""
    if type(node) is And:
        return next(filter(None, map(find_vector_search_node, node.children)), None)
    return node if type(node) is VectorSearchMatch else None


def find_geo_node(node: FilterNode) -> InRegion | GeoNear | None:
    """Return a geospatial condition that all matching documents satisfy, preferring a Near."""
    if type(node) is not And:
        return node if type(node) is InRegion or type(node) is GeoNear else None
    found = None
    for child in node.children:
        if type(found) is not GeoNear:
            found = find_geo_node(child) or found
    return found


def _build_branch_index(branches: tuple[FilterNode, ...]) -> BranchIndex[Path] | None:
    if len(branches) < BRANCHES_MIN:
        return None
    index = BranchIndex([required_equalities(branch) for branch in branches])
    return None if index.is_empty else index


def required_equalities(node: FilterNode) -> dict[Path, set[Hashable]]:
    """Return the equalities that a node requires: in a matching document, each path has a value with one of its keys.

    The keys never include arrays, so the caller never has to build a key for an array in a document.

    `read_sets.equalities` is similar, but cannot share this code: it reads an unparsed filter, the client uses it, and
    its results are fixed by the cluster version.
    """
    if isinstance(node, In) or (isinstance(node, Compare) and node.op == "$eq"):
        values = node.values if isinstance(node, In) else (node.value,)
        return {node.path: set(map(flood_resistant_key, values))} if node.path and list not in map(type, values) else {}
    required: dict[Path, set[Hashable]] = {}
    if isinstance(node, And):
        for child in node.children:
            if isinstance(child, ExprMatch):
                # It may raise an error before the later conditions are tested.
                break
            required |= required_equalities(child)
    return required
