"""Decides which data directory may use a node id, so that a node that lost data never votes twice.

Every node remembers the first store_id that it saw behind a node id, durably, before it lets that node in. A
node that starts with an empty directory has to be let in by every initial member before it takes part; if one
of them remembers another directory, it is refused, and stops.

A directory can also be put back from an old image of its disk. So every node remembers the newest start of each peer,
too, and lets in only later ones.

Source: "A wiped node must not vote twice" in docs/internals/consensus.md.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

from raftdoc.ids import BootId, NodeId, StoreId
from raftdoc.storage.data_directory import number_of_start

log = logging.getLogger("raftdoc.cluster")


class Admission:
    """`save` makes the known stores durable before it returns; it is called once per new peer."""

    def __init__(self, known: Mapping[NodeId, StoreId], save: Callable[[Mapping[NodeId, StoreId]], None]) -> None:
        self._known = dict(known)
        self._save = save

    @property
    def has_met_peers(self) -> bool:
        """Whether this data directory has ever accepted another node."""
        return bool(self._known)

    def admit(self, node: NodeId, store_id: StoreId, registered: StoreId | None = None) -> str | None:
        """Return None to accept the peer, else the reason to refuse it. If `save` raises an error, the peer is not
        accepted.

        Args:
            registered: the directory that the catalog has for the peer. A node that joined late may first see the peer
                with an empty one, and would refuse the right one from then on.
        """
        known = self._known.get(node, registered)
        if known is None or known == store_id:
            if node not in self._known:
                stores = {**self._known, node: store_id}
                self._save(stores)
                self._known = stores
            return None
        return (
            f"node {node} is known with another data directory (store {known}, this one is {store_id}). A node that "
            "has lost its data must not vote again under its old id: start it under a new id with --join and an empty "
            f"data directory, then run `raftdoc cluster replace {node} NEW`"
        )


class Starts:
    """`save` makes the newest starts durable before it returns; it is called once per start of a peer."""

    def __init__(self, known: Mapping[NodeId, BootId], save: Callable[[Mapping[NodeId, BootId]], None]) -> None:
        self._known = dict(known)
        self._save = save

    def admit(self, node: NodeId, start: BootId) -> bool:
        """Return whether this start of a node may follow the ones before; if not, its directory is an old copy."""
        known = self._known.get(node)
        if known == start:
            return True
        if known is not None and number_of_start(start) <= number_of_start(known):
            return False
        self._known[node] = start
        try:
            self._save(self._known)
        except OSError as error:
            # A full disk here must not keep the others out. This node knows it until it stops.
            log.warning("the start of a peer cannot be noted node=%s reason=%s", node, error)
        return True
