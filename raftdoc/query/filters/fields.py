"""Inspects a filter: its conjuncts, and the document fields that it reads."""

from __future__ import annotations

from collections.abc import Sequence

from raftdoc.query.expressions.fields_read import find_fields_read, is_infallible
from raftdoc.query.filters.ast import Always, And, DocumentNode, ExprMatch, FilterNode, Nor, Not, Or


def iter_conjuncts(node: FilterNode) -> Sequence[FilterNode]:
    """Return the nodes that all have to match."""
    if type(node) is not And:
        return () if type(node) is Always and node.result else (node,)
    if {And, Always}.isdisjoint(map(type, node.children)):
        return node.children
    return [each for child in node.children for each in iter_conjuncts(child)]


def may_fail(node: FilterNode) -> bool:
    """Return whether a `$expr` in the filter may raise an error for some document."""
    if isinstance(node, And | Or | Nor):
        return any(map(may_fail, node.children))
    if isinstance(node, Not):
        return may_fail(node.child)
    return isinstance(node, ExprMatch) and not is_infallible(node.spec)


def fields_of_filter(root: FilterNode) -> frozenset[str] | None:
    """Return the top-level fields that a filter reads, or None if it depends on the whole document or on random
    numbers.
    """
    names: set[str] = set()
    left = [root]
    while left:
        node = left.pop()
        if isinstance(node, And | Or | Nor):
            left += node.children
        elif isinstance(node, Not):
            left.append(node.child)
        elif isinstance(node, DocumentNode):
            read = find_fields_read(node.spec) if isinstance(node, ExprMatch) else None
            if read is None:
                return None
            names |= read
        elif not isinstance(node, Always):
            names.add(node.path[0])
    return frozenset(names)
