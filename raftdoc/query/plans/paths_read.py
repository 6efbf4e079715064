"""The paths that a filter reads: they decide whether the values in an index are enough for it."""

from __future__ import annotations

from raftdoc.document.path import Path
from raftdoc.query.filters.ast import Always, And, CollatedComparison, DocumentNode, FilterNode, InRegion, Nor, Not, Or


def paths_read_by(node: FilterNode) -> frozenset[Path] | None:
    """Return every path that a filter reads, or None if the filter needs the document itself."""
    if isinstance(node, Always):
        return frozenset()
    if isinstance(node, And | Or | Nor):
        found = [paths_read_by(child) for child in node.children]
        known = [paths for paths in found if paths is not None]
        return frozenset().union(*known) if len(known) == len(found) else None
    if isinstance(node, Not):
        return paths_read_by(node.child)
    if isinstance(node, DocumentNode | CollatedComparison | InRegion):
        return None
    return frozenset({node.path})
