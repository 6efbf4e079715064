"""Finds the shards that can have the documents of a filter."""

from __future__ import annotations

from collections.abc import Iterator

from raftdoc.document.key import ascending_key
from raftdoc.document.shard_hash import place_of
from raftdoc.limits import FILTER_VALUES_MAX
from raftdoc.primitives.type_tags import OBJECT_ID_TAG
from raftdoc.query.filters.ast import All, And, Compare, FilterNode, In, Regex
from raftdoc.query.filters.fields import iter_conjuncts
from raftdoc.query.filters.filter import Filter
from raftdoc.query.filters.shapes import ShapedFilter
from raftdoc.query.plans.bounds import conjunction_of, required_prefix
from raftdoc.query.sharded.share import CollectionShards

ID_PATH = ("_id",)
IDS_PER_CHUNK = 128


def target_shards(filter: Filter, shards: CollectionShards) -> list[int]:
    """Return the shards to query: those of the ids or shard key values that the filter names, or else all. The list is
    never empty, so that some shard can report errors.
    """
    return next(candidate_shard_sets(filter, shards))


def find_fixed_place(filter: Filter, shard_key: str) -> int | None:
    """Fast path of `target_shards` for a filter that equates the shard key with a string, an integer or an ObjectId.

    Return the hash that selects that value's shard (its *place*), or None for any other filter. The filter's syntax
    tree is not built.
    """
    spec = filter.spec if type(filter) is ShapedFilter else None
    # An `$and` could have an earlier condition on the shard key, which `target_shards` would choose.
    value = spec.get(shard_key) if type(spec) is dict and "$and" not in spec else None
    is_plain = type(value) is str or type(value) is int or (type(value) is dict and value.keys() == {OBJECT_ID_TAG})
    return place_of(ascending_key(value)) if is_plain else None


def candidate_shard_sets(filter: Filter, shards: CollectionShards) -> Iterator[list[int]]:
    """Yield the shards for each condition that names ids, then for a prefix of `near` ids, and finally all shards. Each
    choice covers every matching document.
    """
    for node in _find_id_conditions(
        filter.root, ID_PATH if shards.shard_key is None else tuple(shards.shard_key.split("."))
    ):
        if type(node) is Compare and type(node.value) in (str, int):
            yield [shards.shard_of(ascending_key(node.value))]
            continue
        found: set[int] = set()
        for piece in _split_long_in_list(node):
            (condition,) = conjunction_of(piece).conditions
            found.update([shards.shard_of(interval.low.key) for interval in condition.intervals])
            if len(found) == shards.count:
                break
        yield sorted(found) or [0]
    if shards.near is not None and (prefix := find_near_prefix(filter, shards.near)) is not None:
        yield [shards.shard_of(ascending_key(prefix))]
    yield list(range(shards.count))


def find_near_prefix(filter: Filter, near: str) -> str | None:
    """Return the text, up to and including the first `near`, with which the id of every match begins, or None."""
    on_id = [node for node in iter_conjuncts(filter.root) if isinstance(node, Regex | Compare) and node.path == ID_PATH]
    bounds = [(node.op, node.value) for node in on_id if isinstance(node, Compare) and type(node.value) is str]
    for node in on_id:
        if isinstance(node, Regex):
            start = "" if "i" in node.pattern.options else node.pattern.prefix or required_prefix(node)
        else:
            start = node.value if node.op in ("$gt", "$gte") and type(node.value) is str else ""
        head, found, _ = start.partition(near)
        # Every string from `head + near` on that is less than `stop` begins with it.
        stop = head + chr(ord(near) + 1)
        is_closed = any((op == "$lt" and end <= stop) or (op == "$lte" and end < stop) for op, end in bounds)
        if found and (is_closed or isinstance(node, Regex)):
            return head + near
    return None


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
    each of these conditions, and the result does not depend on how many conditions a grant adds in front. A very
    large filter may still lose its shard key, so its query records an index for every shard.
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
