"""Finds the shards that can have the documents of a filter."""

from __future__ import annotations

from collections.abc import Iterator

from raftdoc.limits import FILTER_VALUES_MAX
from raftdoc.query.filters.ast import All, And, Compare, In, Node
from raftdoc.query.filters.filter import Filter
from raftdoc.query.plans.bounds import conjunction_of
from raftdoc.query.sharded.share import Shards

ID_PATH = ("_id",)
IDS_PER_PIECE = 128


def shards_for(filter: Filter, shards: Shards) -> list[int]:
    """Return the shards to ask: those of the ids that a filter fixes, or all. There is always one that can refuse."""
    return next(choices_of_shards(filter, shards))


def choices_of_shards(filter: Filter, shards: Shards) -> Iterator[list[int]]:
    """Yield the shards of each condition that fixes ids, and then all. Each choice has every document that matches."""
    for node in _naming_ids(filter.root):
        found: set[int] = set()
        for piece in _pieces(node):
            (condition,) = conjunction_of(piece).conditions
            found.update([shards.shard_of(interval.low.key) for interval in condition.intervals])
            if len(found) == shards.count:
                break
        yield sorted(found) or [0]
    yield list(range(shards.count))


def _pieces(node: Node) -> Iterator[Node]:
    """Yield a long list in pieces: this runs on the loop, and the first ones nearly always name every shard."""
    if isinstance(node, In):
        for start in range(0, len(node.values), IDS_PER_PIECE):
            yield In(node.path, node.values[start : start + IDS_PER_PIECE])
    else:
        yield node


def _naming_ids(node: Node) -> Iterator[Node]:
    """Yield the conditions that must hold and that name ids.

    The check of a transaction must find the shards that its query has asked. So `portable_part` keeps each of these
    conditions, and none of them depends on how many others a grant puts in front.
    """
    match node:
        case And() | All():
            for child in node.children:
                yield from _naming_ids(child)
        case In() if len(node.values) > FILTER_VALUES_MAX:
            # A check has no room for this list, and goes to every shard. Each must have answered the query.
            pass
        case In(path) | Compare(path, "$eq") if path == ID_PATH:
            yield node
