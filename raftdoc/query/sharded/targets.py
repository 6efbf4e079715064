"""Finds the shards that can have the documents of a filter."""

from __future__ import annotations

from collections.abc import Iterator

from raftdoc.limits import FILTER_VALUES_MAX
from raftdoc.query.filters.ast import All, And, Compare, FilterNode, In
from raftdoc.query.filters.filter import Filter
from raftdoc.query.plans.bounds import conjunction_of
from raftdoc.query.sharded.share import CollectionShards

ID_PATH = ("_id",)
IDS_PER_CHUNK = 128


def target_shards(filter: Filter, shards: CollectionShards) -> list[int]:
    """Return the shards to query: those of the ids or shard key values that the filter names, or else all. The list is
    never empty, so that some shard can report errors.
    """
    return next(candidate_shard_sets(filter, shards))


def candidate_shard_sets(filter: Filter, shards: CollectionShards) -> Iterator[list[int]]:
    """Yield the shards for each condition that names ids, and finally all shards. Each choice covers every matching
    document.
    """
    for node in _find_id_conditions(filter.root, ID_PATH if shards.shard_key is None else (shards.shard_key,)):
        found: set[int] = set()
        for piece in _split_long_in_list(node):
            (condition,) = conjunction_of(piece).conditions
            found.update([shards.shard_of(interval.low.key) for interval in condition.intervals])
            if len(found) == shards.count:
                break
        yield sorted(found) or [0]
    yield list(range(shards.count))


def _split_long_in_list(node: FilterNode) -> Iterator[FilterNode]:
    """Yield a long `$in` in chunks: this runs on the event loop, and the first chunks nearly always hit every shard."""
    if isinstance(node, In):
        for start in range(0, len(node.values), IDS_PER_CHUNK):
            yield In(node.path, node.values[start : start + IDS_PER_CHUNK])
    else:
        yield node


def _find_id_conditions(node: FilterNode, placing: tuple[str, ...]) -> Iterator[FilterNode]:
    """Yield the conditions that must hold and that name ids, or values of the shard key at the path `placing`.

    A transaction's commit check must find the same shards that its query read. So `extract_portable_conditions` keeps
    each of these conditions, and the result does not depend on how many conditions a grant adds in front.
    """
    match node:
        case And() | All():
            for child in node.children:
                yield from _find_id_conditions(child, placing)
        case In() if len(node.values) > FILTER_VALUES_MAX:
            # This list is too long for a commit check, which then goes to every shard. So the query must read every
            # shard too.
            pass
        case In(path) | Compare(path, "$eq") if path == placing:
            yield node
