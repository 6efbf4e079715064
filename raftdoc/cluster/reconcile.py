"""Creates and removes the replicas of this node, as the catalog says.

Runs whenever the catalog has applied something, and once at start. Creating and dropping are idempotent and
local; nothing here proposes.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from raftdoc.cluster.factory import ReplicaFactory
from raftdoc.errors import NotHosted, RaftdocError
from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId
from raftdoc.node.node import Node
from raftdoc.raft import Configuration
from raftdoc.routing.directory import Directory
from raftdoc.statemachine.catalog.access_records import AccessState
from raftdoc.statemachine.catalog.machine import GroupRecord
from raftdoc.storage.keyspace import GroupKeys
from raftdoc.storage.log.log import log_record

log = logging.getLogger("raftdoc.cluster")


class Reconciler:
    def __init__(
        self,
        node: Node,
        directory: Directory,
        factory: ReplicaFactory,
        set_peers: Callable[[dict[NodeId, str]], None],
    ) -> None:
        self._node = node
        self._directory = directory
        self._factory = factory
        self._set_peers = set_peers
        self._addresses: dict[NodeId, str] = {}
        self._access = AccessState()

    def run(self) -> None:
        """Create missing replicas, remove those of groups that are gone, and use new addresses of peers."""
        self.dial()
        catalog = self._directory.catalog
        self._node.level = catalog.level
        if catalog.access.may_revoke(self._access):
            self._node.access_index = catalog.applied_index
        self._access = catalog.access
        renamed = [record for record in catalog.databases.values() if record.renamed_at]
        self._node.renamed_at = {group: each.renamed_at for each in renamed for group in (each.group, *each.parts)}
        records = catalog.groups
        me, hosted = self._node.node, self._node.replicas.keys()
        placed = {group for group, record in records.items() if me in record.replicas}
        for group in sorted(placed - hosted):
            self._create(records[group])
        others = sorted(hosted - placed)
        if self._directory.is_current:
            for group in others:
                if group in records:
                    self._drop(group, NotHosted(group, records[group].replicas), is_gone=False)
        # Safety: a group at or above next_group is not known to this node's catalog *yet*; only a
        # group that the catalog has already numbered and no longer lists is gone.
        for group in others:
            if group != CATALOG_GROUP and group not in records and group < catalog.next_group:
                self._drop(group, self._directory.missing(group), is_gone=True)
        for group in self._factory.left_groups:
            if group not in records and group < catalog.next_group:
                self._node.record(log_record(group, tombstone=True))
        self._directory.refresh()

    def dial(self) -> None:
        """Use the new addresses of peers."""
        addresses = self._directory.addresses()
        if addresses != self._addresses:
            self._addresses = addresses
            self._set_peers(addresses)

    def _create(self, record: GroupRecord) -> None:
        # Safety: a replica that comes later begins without a configuration, and learns it from the log. It could
        # otherwise take part by one that is long gone, having forgotten what it did under it.
        founders = tuple(sorted(record.replicas)) if record.generation == 0 else ()
        replica, first_record = self._factory.new(record.group, Configuration(founders))
        self._node.add_replica(replica, first_record)
        if founders and record.preferred_leader == self._node.node:
            replica.core.campaign(self._node.clock.now_ns())
            self._node.touch(replica)
        database = self._directory.database_of(record.group)
        log.info("group created group=%d database=%s replicas=%s", record.group, database, ",".join(record.replicas))

    def _drop(self, group: GroupId, error: RaftdocError, *, is_gone: bool) -> None:
        """Remove a replica. Requests that wait for it get an error. `is_gone`: the whole group is, everywhere."""
        replica = self._node.replicas[group]
        self._node.remove_replica(group, error, is_gone=is_gone)
        self._factory.incarnations.drop(GroupKeys(group, replica.incarnation))
        log.info("group dropped group=%d", group)
