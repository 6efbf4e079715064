"""The order in which shards do their pieces of an unordered bulk, if two of its documents have one unique key.

Programs expect that the first of the two is created, as in one group. So the shard of the second one waits. If shards
would wait for each other, or the bulk is large, all begin at once: still only one document gets the key.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from graphlib import CycleError, TopologicalSorter

from raftdoc.document import DocumentId, id_key
from raftdoc.ids import GroupId
from raftdoc.routing.directory import Directory
from raftdoc.routing.router import FORESEEN_BYTES_MAX


def turns_of(
    directory: Directory,
    collection: str,
    pieces: Mapping[GroupId, Sequence[int]],
    ids: Sequence[DocumentId],
    bodies: Sequence[bytes],
) -> list[Sequence[GroupId]]:
    """Return the shards in rounds, which run one after the other. `bodies` is empty for lines that do not insert."""
    view = next((view for view in map(directory.claims, pieces) if view and collection in view.names), None)
    if view is None or len(pieces) < 2 or sum(map(len, bodies)) > FORESEEN_BYTES_MAX:
        return [[*pieces]]
    group_of = {id_key(ids[position]): group for group, positions in pieces.items() for position in positions}
    documents = [(collection, id_key(id), body) for id, body in zip(ids, bodies, strict=True) if body]
    sorter, first = TopologicalSorter[GroupId](dict.fromkeys(pieces, ())), dict[bytes, GroupId]()
    for holdings in view.of_new(documents).values():
        for key, owner in holdings:
            if first.setdefault(key, group_of[owner]) != group_of[owner]:
                sorter.add(group_of[owner], first[key])
    try:
        sorter.prepare()
    except CycleError:
        return [[*pieces]]
    turns: list[Sequence[GroupId]] = []
    while sorter.is_active():
        turns.append(sorter.get_ready())
        sorter.done(*turns[-1])
    return turns
