"""Vectorised filters, with the semantics of `query.filters.matcher` for missing values, null and arrays."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftdoc.columns.column import NULLISH, Column, ValueKind
from raftdoc.columns.encoding import concatenate_columns, encode_column, field_column, null_for_missing
from raftdoc.columns.expressions import ColumnEvaluator, truthy_mask
from raftdoc.columns.needs import NeededPaths, add_filter, may_have_array_index
from raftdoc.columns.numbering import equality_key, factorise, map_distinct
from raftdoc.columns.order import compare_columns, type_ranks
from raftdoc.columns.steps import ColumnarUnsupported, Mask, Pausable
from raftdoc.columns.texts import ArrowStrings, as_numpy
from raftdoc.document.path import Path, is_array_index
from raftdoc.limits import FILTER_TESTS_MAX
from raftdoc.query.filters import ast
from raftdoc.query.filters.allowance import MatchBudget
from raftdoc.query.filters.filter import Filter
from raftdoc.query.filters.matcher import compile_node, make_leaf_test
from raftdoc.query.values.regex import CACHED_POSITIONS_MAX, Pattern

BRANCHES_MAX: Final = 64
"""With more branches, the row engine is faster, because it looks them up in an index."""
SHORT_IN_LIST_MAX: Final = 4
"""An `$in` list with at most this many values is compared one value at a time."""
PATTERN_POSITIONS_MAX: Final = 4 * CACHED_POSITIONS_MAX
"""Larger patterns are left to the row engine, which meters their cost."""
PATTERN_STRINGS_PER_YIELD: Final = 16_384
"""The number of strings to test against a pattern between two yield points."""
_NON_SCALAR_KINDS: Final = (ValueKind.OTHER, ValueKind.OBJECT, ValueKind.ARRAY)


def filter_documents(filter: Filter, documents: Column, evaluator: ColumnEvaluator) -> Pausable[Column]:
    """Return the documents that match. Raises ColumnarUnsupported, or an error from the row engine."""
    if filter.is_match_all:
        return documents
    add_filter(NeededPaths(), filter.root)
    matcher = _Matcher(evaluator, keeps_order=filter.uses_expressions)
    return documents.where((yield from matcher.test(filter.root, documents)))


class _Matcher:
    def __init__(self, evaluator: ColumnEvaluator, *, keeps_order: bool) -> None:
        """`keeps_order` makes branches run in their written order, which matters if an
        expression can raise an error.
        """
        self._evaluator = evaluator
        self._keeps_order = keeps_order

    def test(self, node: ast.FilterNode, subjects: Column) -> Pausable[Mask]:
        if not len(subjects):
            return np.zeros(0, bool)
        yield
        match node:
            case ast.Always(result):
                return np.full(len(subjects), result)
            case ast.And(children) | ast.All(_, children):
                return ~(yield from self._test_any_child(children, subjects, has=False))
            case ast.Or(children):
                return (yield from self._test_any_child(children, subjects, has=True))
            case ast.Nor(children):
                return ~(yield from self._test_any_child(children, subjects, has=True))
            case ast.Not(child):
                return ~(yield from self.test(child, subjects))
            case ast.ExprMatch(expression):
                return (yield from truthy_mask((yield from self._evaluator.evaluate_expression(expression, subjects))))
        assert isinstance(node, ast.LeafNode), node
        if not node.path:
            return (yield from self._test_values(node, subjects))
        if may_have_array_index(node.path) or is_array_index(node.path[0]):
            read = subjects.with_fields({node.path[0]: field_column(subjects, node.path[0])})
            return (yield from self._test_in_row_engine(partial(compile_node, node, self._evaluator.context), read))
        return (yield from self._test_at_path(node, subjects, node.path))

    def _test_any_child(self, children: Sequence[ast.FilterNode], subjects: Column, *, has: bool) -> Pausable[Mask]:
        """Return the rows for which any child's result equals `has`. Each child sees only the still undecided rows."""
        if len(children) > BRANCHES_MAX:
            raise ColumnarUnsupported(f"a filter has more than {BRANCHES_MAX} branches")
        if not self._keeps_order:
            children = sorted(children, key=lambda child: not isinstance(child, ast.Compare))
        found = np.zeros(len(subjects), bool)
        for child in children:
            if found.any():
                left = np.flatnonzero(~found)
                found[left] = (yield from self.test(child, subjects.take(left))) == has
            else:
                found = (yield from self.test(child, subjects)) == has
        return found

    def _test_at_path(self, node: ast.LeafNode, column: Column, path: Path) -> Pausable[Mask]:
        """Return the rows in which any of the `values_at` a path passes the leaf's test."""
        if path:
            passes = yield from self._test_at_path(node, field_column(column, path[0]), path[1:])
        else:
            passes = yield from self._test_values(node, column)
        if not column.has_kind(ValueKind.ARRAY) or (not path and isinstance(node, ast.ArraySize | ast.ElemMatch)):
            return passes
        elements, parents = column.flatten()
        if path:
            is_object = elements.kind_mask(ValueKind.OBJECT)
            passes &= ~column.kind_mask(ValueKind.ARRAY)
            passes[parents[is_object][(yield from self._test_at_path(node, elements.where(is_object), path))]] = True
        else:
            passes[parents[(yield from self._test_values(node, elements))]] = True
        return passes

    def _test_values(self, node: ast.LeafNode, column: Column) -> Pausable[Mask]:
        """Apply a leaf's test to the values themselves, without looking at the elements of arrays."""
        if not len(column):
            return np.zeros(0, bool)
        passes, is_open = yield from self._test_vectorised(node, column)
        if is_open.any():
            context = self._evaluator.context
            passes[is_open] = yield from self._test_in_row_engine(
                lambda allowance: make_leaf_test(node, context, allowance)[0], column.where(is_open)
            )
        return passes

    def _test_vectorised(self, node: ast.LeafNode, column: Column) -> Pausable[tuple[Mask, Mask]]:
        """Return two masks: the values that pass the test, and the values that the row engine must decide."""
        none = np.zeros(len(column), bool)
        match node:
            case ast.Exists():
                return ~column.kind_mask(ValueKind.MISSING), none
            case ast.ArraySize(_, size):
                return column.kind_mask(ValueKind.ARRAY) & (column.array_lengths() == size), none
            case ast.Compare(_, "$eq", []):
                return column.kind_mask(ValueKind.ARRAY) & (column.array_lengths() == 0), none
            case ast.Compare(_, op, value) if not (wanted := encode_column([value])).has_kind(*_NON_SCALAR_KINDS):
                return _test_comparison(op, column, wanted)
            case ast.In(_, values) if not (wanted := encode_column(list(values))).has_kind(*_NON_SCALAR_KINDS):
                return (yield from _test_in_list(column, wanted))
            case ast.Regex(_, pattern) if pattern.position_count <= PATTERN_POSITIONS_MAX and not pattern.backtracker:
                return (yield from _test_regex(pattern, column))
            case ast.ElemMatch():
                return (yield from self._test_elem_match(node, column))
            case ast.TypeIs():
                return (yield from self._test_type(node, column))
        return none, ~none

    def _test_elem_match(self, node: ast.ElemMatch, column: Column) -> Pausable[tuple[Mask, Mask]]:
        passes, is_open = np.zeros(len(column), bool), np.zeros(len(column), bool)
        elements, parents = column.flatten()
        if not node.is_value:
            is_open[parents[elements.kind_mask(ValueKind.ARRAY)]] = True
            is_object = elements.kind_mask(ValueKind.OBJECT)
            elements, parents = elements.where(is_object), parents[is_object]
        passes[parents[(yield from self.test(node.child, elements))]] = True
        return passes, is_open

    def _test_type(self, node: ast.TypeIs, column: Column) -> Pausable[tuple[Mask, Mask]]:
        by_kind = factorise([column.kinds], len(column))
        passes = yield from self._test_in_row_engine(
            lambda each: make_leaf_test(node, None, each)[0], column.take(by_kind.firsts)
        )
        return passes[by_kind.numbers], column.kind_mask(ValueKind.OTHER)

    def _test_in_row_engine(
        self, compile_: Callable[[MatchBudget], Callable[[Any], bool]], column: Column
    ) -> Pausable[Mask]:
        allowance = MatchBudget(is_at_apply=False)
        test = compile_(allowance)

        def passes(value: Any) -> bool:
            # This allowance is smaller than the one for a whole document. If it runs out, the stage falls back to the
            # row engine.
            allowance.document, allowance.left = {}, FILTER_TESTS_MAX
            if allowance.is_used:
                allowance.reset()
            return test(value)

        results, positions = yield from map_distinct(column, passes)
        mask: Mask = np.array(results, bool)[positions]
        return mask


def _test_comparison(op: str, column: Column, wanted: Column) -> tuple[Mask, Mask]:
    if wanted.has_kind(ValueKind.NULL):
        return column.kind_mask(*NULLISH) & (op in ("$eq", "$gte", "$lte")), np.zeros(len(column), bool)
    holds, is_open = compare_columns(op, column, wanted)
    return holds & (type_ranks(column) == type_ranks(wanted)), is_open


def _test_in_list(column: Column, wanted: Column) -> Pausable[tuple[Mask, Mask]]:
    passes, is_open = np.zeros(len(column), bool), column.kind_mask(ValueKind.OTHER)
    if len(wanted) <= SHORT_IN_LIST_MAX:
        for row in range(len(wanted)):
            is_equal, is_unknown = _test_comparison("$eq", column, wanted.take(np.array([row])))
            passes, is_open = passes | is_equal, is_open | is_unknown
        return passes, is_open
    is_scalar = ~column.kind_mask(*_NON_SCALAR_KINDS)
    # Put the longer column first, so that its strings keep their codes.
    both = concatenate_columns([null_for_missing(column.where(is_scalar)), wanted])
    numbering, count = factorise((yield from equality_key(both, None)), len(both)), len(both) - len(wanted)
    is_wanted = np.zeros(numbering.group_count, bool)
    is_wanted[numbering.numbers[count:]] = True
    passes[is_scalar] = is_wanted[numbering.numbers[:count]]
    return passes, is_open


def _test_regex(pattern: Pattern, column: Column) -> Pausable[tuple[Mask, Mask]]:
    passes, is_open, is_text = (
        np.zeros(len(column), bool),
        column.kind_mask(ValueKind.OTHER),
        column.kind_mask(ValueKind.TEXT),
    )
    strings, positions = column.texts.distinct_strings(column.where(is_text).data)
    found = np.zeros(len(strings), bool)
    for start in range(0, len(strings), PATTERN_STRINGS_PER_YIELD):
        found[start : start + PATTERN_STRINGS_PER_YIELD] = _match_strings(
            pattern, strings.slice(start, PATTERN_STRINGS_PER_YIELD)
        )
        yield
    passes[is_text] = found[positions]
    is_open[is_text] = (found & as_numpy(pc.ends_with(strings, "\n")))[positions]
    return passes, is_open


def _match_strings(pattern: Pattern, strings: ArrowStrings) -> Mask:
    if pattern.prefix is not None:
        return as_numpy(pc.starts_with(strings, pattern.prefix))
    try:
        return as_numpy(pc.match_substring_regex(strings, pattern.re2_source))
    except pa.ArrowInvalid as error:
        raise ColumnarUnsupported("the version of RE2 in pyarrow refuses the pattern") from error
