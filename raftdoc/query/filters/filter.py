"""Filters: which documents match, and which element of an array made a document match.

filter = parse_filter({"grades": {"$gte": 85}})
filter.matches({"_id": 1, "grades": [70, 87]})                        True
filter.position({"_id": 1, "grades": [70, 87]}, ("grades",))          1, what the positional `$` means
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from itertools import compress, count, repeat
from operator import contains
from typing import Final

import orjson

from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES
from raftdoc.document.member_search import try_decode_named_fields
from raftdoc.document.members import DECODED_TOGETHER_MIN, FieldsDecoder, choose_fields_decoder
from raftdoc.document.path import MISSING, Path, ValueOrMissing
from raftdoc.document.pieces import decode_json
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery, QueryOverBudget
from raftdoc.limits import FILTER_TESTS_MAX
from raftdoc.primitives.records import Record
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.filters.allowance import MatchBudget, condition_count
from raftdoc.query.filters.ast import (
    Always,
    And,
    Compare,
    ExprMatch,
    FilterNode,
    GeoNear,
    Nor,
    Not,
    Or,
    TextCondition,
    find_geo_node,
    find_text_node,
    find_vector_search_node,
)
from raftdoc.query.filters.collated import apply_collation
from raftdoc.query.filters.fields import fields_of_filter, iter_conjuncts
from raftdoc.query.filters.matcher import Predicate, compile_filter
from raftdoc.query.filters.parser import FilterParser
from raftdoc.query.filters.position import ArrayPositions, CountCallback, find_positions, position_at
from raftdoc.query.filters.selector import Selector, SelectorTemplate, build_selector
from raftdoc.query.spec_size import LONG_QUERY_LIMITS, SizeLimits, check_spec_size


def parse_filter(
    spec: JsonValue,
    pointer: str = "",
    *,
    variables: frozenset[str] = frozenset(),
    reading: SpecParseState | None = None,
    limits: SizeLimits = LONG_QUERY_LIMITS,
    may_search: bool = False,
    may_sort: bool = True,
) -> Filter:
    """Return the filter of a specification. `variables` are the names that `$expr` may use as `$$name`.

    `reading` is the request's parse state, and holds the collation. Callers at apply time or on the event loop must
    pass lower `limits`; the tests of such a filter are counted the same way in every release. `may_search` allows
    `$text`, which only a plan can evaluate. Together with `may_sort`, it also allows `$near`.

    Raises:
        InvalidQuery: it is not a valid filter. The pointer is below `pointer`.
    """
    check_spec_size(spec, pointer, limits)
    parser = FilterParser(variables, reading, limits.listed_count, may_search=may_search, may_sort=may_sort)
    root = apply_collation(parser.parse(spec, pointer), None if reading is None else reading.collation)
    return Filter(root, parser.deferred_error, is_at_apply=limits is not LONG_QUERY_LIMITS)


class Residual(Record):
    """The conditions of a filter that a cached plan must still test on each document, after scanning its ranges.

    A `Residual` is cached with the plan, so it identifies the conditions by position and holds none of their values.
    """

    positions: tuple[int, ...]
    """The positions of the conditions to test, among the filter's top-level AND-ed conditions (`iter_conjuncts`)."""
    selector: SelectorTemplate | None = None
    fields: frozenset[str] | None = None
    """The top-level document fields that the conditions at `positions` read.

    `selector` and `fields` let a scan test these conditions without building the filter's syntax tree. Both are set
    only if the plan is cached for a `shapes.ShapedFilter`. Other filters may share one plan although they test
    different fields.
    """

    def select_from(self, root: FilterNode) -> FilterNode:
        nodes = tuple(map(iter_conjuncts(root).__getitem__, self.positions))
        return nodes[0] if len(nodes) == 1 else And(nodes)


class BoundFilter(Record):
    """A filter with the state for one scan of stored documents. Not thread-safe."""

    filter: Filter
    _residual: Residual | None
    """The part of `filter` to test, or None for all of it."""
    _context: EvaluationContext | None
    can_select: bool
    """Whether the `select` method may test documents in batches.

    `select` decodes only the fields that the filter reads, so those fields must be known. `select` may also test a
    document twice or reorder the conditions, which is safe only if the filter has no `$expr`.
    """
    _selector: Selector | None = None
    _predicate: Predicate | None = None
    _decode: FieldsDecoder | None = None
    _required_text: bytes = b""
    """Bytes that occur in the JSON of every matching document, or b"" if there are none to search for.

    `select` skips the documents that lack these bytes without decoding them. See `Selector.find_required_text`.
    """

    @property
    def _node(self) -> FilterNode:
        return self.filter.root if self._residual is None else self._residual.select_from(self.filter.root)

    def matches(self, document: JsonValue) -> bool:
        # Compile the predicate on first use. It is often never needed, because the generated loop that `select` runs
        # decides most documents without calling this method.
        if self._predicate is None:
            allowance = MatchBudget(is_at_apply=self.filter.is_at_apply)
            self._predicate = compile_filter(self._node, self._context, allowance)
        return self._predicate(document)

    def match_stored(self, body: bytes) -> tuple[bool, dict[str, JsonValue] | None]:
        """See `Filter.match_stored`."""
        return self.filter.match_stored(body, self.matches)

    def select(self, bodies: list[bytes]) -> tuple[list[int] | None, list[dict[str, JsonValue]] | None]:
        """Test a batch of short documents, and return `(positions, documents)`.

        `positions` has the indexes in `bodies` of the matching documents. It is None if the caller has to test the
        documents one by one. `documents` has all the decoded documents if they were decoded in full, and is None
        otherwise.
        """
        if not self.can_select:
            return None, None
        if self._selector is None:
            self._selector = build_selector(self._node)
        loop, operands = self._selector.loop, self._selector.operands
        try:
            if len(bodies) < DECODED_TOGETHER_MIN:
                documents = [*map(orjson.loads, bodies)]
                return loop.select(documents, self.matches, *operands), documents
            if self._decode is None:
                known = None if self._residual is None else self._residual.fields
                self._decode = choose_fields_decoder(known or fields_of_filter(self._node))
                self._required_text = self._selector.find_required_text()
            if not self._required_text:
                return loop.select(self._decode(bodies), self.matches, *operands), None
            candidates = [*compress(count(), map(contains, bodies, repeat(self._required_text)))]
            if 2 * len(candidates) > len(bodies):
                # Skip the substring search in later batches. It pays off only if it excludes about half of the
                # documents, and in this batch it excluded fewer.
                self._required_text = b""
            documents = self._decode([*map(bodies.__getitem__, candidates)])
            return [*map(candidates.__getitem__, loop.select(documents, self.matches, *operands))], None
        except QueryOverBudget:
            # A whole document has a larger test budget than its fields, and the query may end before this document.
            return None, None


class Filter:
    """A parsed filter. `root` is its AST. Several threads may use it at the same time."""

    __slots__ = (
        "_fault",
        "_fields",
        "_idle",
        "_position_root",
        "condition_count",
        "has_vector_search",
        "is_at_apply",
        "is_brief",
        "is_match_all",
        "root",
        "spatial",
        "spec",
        "text",
        "uses_expressions",
    )

    def __init__(
        self,
        root: FilterNode,
        fault: InvalidQuery | None = None,
        *,
        position_root: FilterNode | None = None,
        is_at_apply: bool = False,
    ) -> None:
        """`position_root` is the part of the filter that determines the positional `$`. It defaults to `root`."""
        self.root = root
        self.is_match_all = _is_always_true(root)
        self.spec: JsonValue = None
        """The specification in normal form, if the filter comes from `shapes`."""
        self.is_brief = False
        """Whether it is known to be brief: see `plans.inline_cost`."""
        self._position_root = position_root or root
        self._fault = fault
        self._fields: tuple[frozenset[str] | None] | None = None
        self.is_at_apply = is_at_apply
        self.condition_count = condition_count(root)
        self.uses_expressions = _uses_expressions(root)
        self.text = find_text_node(root)
        self.spatial = find_geo_node(root)
        self.has_vector_search = find_vector_search_node(root) is not None
        self._idle: list[tuple[Predicate, MatchBudget]] = []
        """A pool of compiled predicates that are not in use. Each has an allowance, which serves one document at a
        time.
        """

    def validate_for_request(self) -> Filter:
        """Apply the stricter checks for requests, and return the filter. Filters from the log skip these checks,
        because older releases accepted them.

        Raises:
            InvalidQuery: it compares a field with a value that no document has, such as a regular expression.
        """
        if self._fault is not None:
            raise self._fault
        return self

    def bind(self, context: EvaluationContext | None) -> Predicate:
        """Compile the filter for one run, and return the predicate to call for each document."""
        return compile_filter(self.root, context, MatchBudget(is_at_apply=self.is_at_apply))

    def matches(self, document: dict[str, JsonValue], context: EvaluationContext | None = None) -> bool:
        """Return whether the document matches.

        Raises:
            InvalidQuery: an expression of `$expr` cannot take a value of the document.
        """
        if context is None or not self.uses_expressions:
            return self.match_with_cost(document)[0]
        return self.bind(context)(document)

    def bind_stored(self, context: EvaluationContext | None, residual: Residual | None = None) -> BoundFilter:
        """Like `bind`, for a run that reads stored documents. With a `residual`, only that part is tested."""
        return BoundFilter(self, residual, context, not self.uses_expressions and self.fields is not None)

    def matches_json(self, document: bytes) -> bool:
        """Return whether a document in normalized JSON matches."""
        return self.match_stored(document, self.matches)[0]

    def match_stored(
        self, body: bytes, matches: Callable[[dict[str, JsonValue]], bool]
    ) -> tuple[bool, dict[str, JsonValue] | None]:
        """Test a stored document with a bound form of this filter. Decode only the necessary fields of a wide one.

        Also return the document, if it was decoded whole.
        """
        if len(body) > WIDE_DOCUMENT_BYTES and (fields := try_decode_named_fields(body, self.fields)) is not None:
            # Safety: the whole document has a larger test budget than these fields, so retry with it before rejecting
            # the filter.
            with suppress(QueryOverBudget):
                return matches(fields), None
        document = decode_json(body)
        return matches(document), document

    @property
    def fields(self) -> frozenset[str] | None:
        """The top-level fields that the filter reads: see `fields_of_filter`."""
        if self._fields is None:
            self._fields = (fields_of_filter(self.root),)
        return self._fields[0]

    def match_with_cost(self, document: dict[str, JsonValue]) -> tuple[bool, int]:
        """Return whether the document matches, and the number of tests."""
        try:
            compiled = self._idle.pop()
        except IndexError:
            allowance = MatchBudget(is_at_apply=self.is_at_apply)
            compiled = compile_filter(self.root, None, allowance), allowance
        predicate, allowance = compiled
        allowance.left = FILTER_TESTS_MAX
        is_meant, test_count = predicate(document), allowance.spent
        # The filter may be in a cache, which must not retain the document.
        allowance.document = None
        if allowance.is_used:
            allowance.reset()
        self._idle.append(compiled)
        return is_meant, test_count

    def matched_position(
        self, document: dict[str, JsonValue], array_path: Path, context: EvaluationContext | None = None
    ) -> int | None:
        """Return the position of the element in the array at array_path that made the document match.

        If there are several conditions on one array, the last one counts. The document must match.
        """
        return position_at(find_positions(self._position_root, document, context, _ignore_count), array_path)

    def array_positions(self, document: dict[str, JsonValue], count: CountCallback) -> ArrayPositions:
        """Return the matched positions in all arrays, for `position_at`. `count` is called with the number of elements
        examined.
        """
        return find_positions(self._position_root, document, None, count)

    def restrict_to(self, outer: Filter | None) -> Filter:
        """Return the conjunction of this filter and `outer`. Only this filter determines the positional `$`."""
        if outer is None:
            return self
        # Neither filter is analyzed again, because this runs for every request of a user with a row filter.
        both = self.with_values(outer.root if self.is_match_all else And((outer.root, self.root)))
        both._position_root, both._fault, both.is_at_apply = self._position_root, None, False
        fields, outer_fields = self.fields, outer.fields
        both._fields = (None if fields is None or outer_fields is None else fields | outer_fields,)
        both.condition_count += outer.condition_count - self.is_match_all
        both.uses_expressions, both.spatial = (
            self.uses_expressions or outer.uses_expressions,
            self.spatial or outer.spatial,
        )
        return both

    def with_text_node(self, node: FilterNode) -> Filter:
        """Return the filter with a node in the place of its `$text`."""
        return Filter(_replace_text_node(self.root, node), position_root=self._position_root)

    def with_values(self, root: FilterNode, spec: JsonValue = None) -> Filter:
        """Return a copy with a new root that differs only in its values or vector. The root is not analyzed again."""
        other = Filter.__new__(Filter)
        other.root = other._position_root = root
        other.is_match_all = _is_always_true(root)
        other._fault, other.is_at_apply, other._idle, other.spec = self._fault, self.is_at_apply, [], spec
        other.condition_count, other.uses_expressions = self.condition_count, self.uses_expressions
        other.text, other.spatial, other.has_vector_search = self.text, self.spatial, self.has_vector_search
        other._fields, other.is_brief = self._fields or (self.fields,), False
        return other

    def fixed_value(self, path: Path) -> ValueOrMissing:
        """Return the value that a path must equal in every matching document, or MISSING if there is no such value.

        An array that contains the value matches too. A string under a collation fixes nothing.
        """
        for node in iter_conjuncts(self.root):
            if type(node) is Compare and node.op == "$eq" and node.path == path:
                return node.value
        return MISSING

    @property
    def near_node(self) -> GeoNear | None:
        return self.spatial if type(self.spatial) is GeoNear else None

    def with_distance_output(self) -> Filter:
        """Return a copy whose `$near` attaches the distance to each document."""
        return Filter(_enable_distance_output(self.root), position_root=self._position_root)

    def with_score_output(self) -> Filter:
        """Return a copy whose `$text` attaches the score to each document."""
        assert self.text is not None, self.root
        return self.with_text_node(replace(self.text, is_scored=True))

    @property
    def unrestricted_root(self) -> FilterNode:
        """The conditions without those that `restrict_to` has added."""
        return self._position_root


def _is_always_true(root: FilterNode) -> bool:
    return type(root) is Always and root.result


def _replace_text_node(root: FilterNode, node: FilterNode) -> FilterNode:
    if isinstance(root, And | Or) and find_text_node(root) is not None:
        return type(root)(tuple([_replace_text_node(child, node) for child in root.children]))
    return node if isinstance(root, TextCondition) else root


def _enable_distance_output(node: FilterNode) -> FilterNode:
    if isinstance(node, And):
        return And(tuple(map(_enable_distance_output, node.children)))
    return replace(node, is_measured=True) if isinstance(node, GeoNear) else node


def _ignore_count(_count: int) -> None:
    """Discard the count: finding a position once costs no more than the match itself."""


def _uses_expressions(node: FilterNode) -> bool:
    if isinstance(node, (And, Or, Nor)):
        return any(map(_uses_expressions, node.children))
    if isinstance(node, Not):
        return _uses_expressions(node.child)
    return isinstance(node, ExprMatch)


MATCH_ALL: Final = Filter(Always(True))
