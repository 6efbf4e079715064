"""Keeps engine snapshots of local replicas open, so that later reads see the same state without using a change log.

`database.snapshots` chooses the states. By the time a shard is pinned, it may have applied entries after the one that
the snapshot needs. The pinned state then keeps the undo records of those entries, so that reads can reverse them.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftdoc.errors import Compacted, IsView
from raftdoc.ids import CATALOG_GROUP, GroupId, Index, NodeId
from raftdoc.limits import MIB
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import RecentSnapshot
from raftdoc.statemachine.changes.rewind import select_old_documents
from raftdoc.statemachine.changes.undo import INLINE_RECORDS_MAX, UndoRecord, transaction_of
from raftdoc.statemachine.collection import decode_stored_document
from raftdoc.statemachine.draft import Draft
from raftdoc.statemachine.reader import DatabaseReader
from raftdoc.statemachine.shards.service import distribution_of
from raftdoc.statemachine.transactions.locks import DocumentLock, read_lock
from raftdoc.storage.overlay import BorrowedSnapshot

STATES_MAX: Final = 8192
"""The maximum number of states that a node pins for transactions.

Each state keeps a storage engine snapshot open, and has a copy of the collections' metadata.
"""
COLLECTIONS_PER_STATE: Final = 256
"""A state counts once more towards STATES_MAX for each this many collections."""
PINNED_UNDO_BYTES_MAX: Final = 256 * MIB
"""The limit on the total size of the undo records that a node's pinned states keep alive.

These records stay in memory even after the undo log has dropped them. Cached states have a separate limit of this size.
"""
PINNED_BY_PREVIOUS_RELEASE: Final = CATALOG_GROUP, Index(1)
"""A marker in `Request.at`, sent by a node of 0.6.0, which means that only that node can serve the snapshot."""


class PinnedState:
    """A replica's state as of the log entry `index`. Only one reader may use it at a time."""

    def __init__(self, replica: Replica, index: Index) -> None:
        """Pin the state. Raise Compacted if the undo log no longer reaches back to `index`."""
        self.replica, self.index = replica, index
        machine = self._machine = database_machine(replica)
        self._undo = machine.list_undo_records(index)
        self._collection_undo = machine.undo_log.list_collection_records(index) if self._undo else ()
        self._undo_by_document: dict[tuple[str, bytes], list[UndoRecord]] | None = None
        self.undo_bytes = machine.undo_log.count_bytes_after(index) if self._undo else 0
        self.prepared = machine.prepared
        self.source, self._snapshot = machine.draft_source()
        self._role, self._time_ms = machine.shard_role, machine.log_time_ms
        self.is_lent = self._is_closed = False

    @property
    def is_slow_to_index(self) -> bool:
        """Whether `index_undo_records` should run in a thread before the first read by id."""
        return self._undo_by_document is None and len(self._undo) > INLINE_RECORDS_MAX

    def index_undo_records(self) -> Mapping[tuple[str, bytes], Sequence[UndoRecord]]:
        """Return the undo records by collection and id key. Only the first call computes them."""
        if self._undo_by_document is None:
            found: dict[tuple[str, bytes], list[UndoRecord]] = {}
            for record in self._undo:
                found.setdefault(record[1:3], []).append(record)
            self._undo_by_document = found
        return self._undo_by_document

    def list_undo_records(self, index: Index) -> Sequence[UndoRecord]:
        assert index == self.index, (index, self.index)
        return self._undo

    def can_serve(self, replica: Replica, collections: Collection[str], *, allows_replaced: bool = False) -> bool:
        """Return whether the state is available for a read of these collections.

        With `allows_replaced`, a collection may have been dropped or replaced since, if its distribution is unchanged.

        Raises:
            Compacted: one of the collections was dropped or renamed.
        """
        if self._is_closed or self.is_lent or replica.machine is not self._machine:
            return False
        for name in collections:
            then, id_now = self.source.collections.get(name), self._machine.collection_id(name)
            if then is not None and then.id != id_now:
                is_routed_alike = self._machine.distribution(name) == distribution_of(then.options)
                if not (allows_replaced and is_routed_alike):
                    raise Compacted(0, 0, f"the collection {name} was dropped or renamed since the snapshot")
            if self._collection_undo:
                select_old_documents(self._collection_undo, {name: ()}, ())
            # A new collection is created in the shards one by one. If this shard did not have it yet in this state,
            # other shards may already have had documents in it, so this state cannot serve the read.
            if self._role is not None and (name in self._role.arriving or (then is None and id_now is not None)):
                return False
        return True

    def is_plain_with(self, collections: Sequence[str]) -> bool:
        """Return whether this state is readable now, and needs no special handling for a read of these collections.

        The database must be open and unaffected by shards, splits and locks (`DatabaseMachine.is_plain`). Each
        collection must exist in this state, and must not have been replaced since.
        """
        machine, known = self._machine, self.source.collections
        if self._is_closed or self.is_lent or self._collection_undo or self.replica.machine is not machine:
            return False
        for name in collections:
            if name not in known or known[name].id != machine.collection_id(name):
                return False
        return self._role is None and machine.is_plain

    def find_writer(self, collection: str, key: bytes) -> bytes | None:
        """Return the id of the next cross-shard transaction to change a document after this state, if one is known."""
        if self._undo and (records := self.index_undo_records().get((collection, key))):
            return transaction_of(records[0])
        lock = self._find_write_lock(collection, key)
        return lock and lock.holders[0]

    def get(self, collection: str, key: bytes, commits: Container[bytes]) -> bytes | None:
        """Return a document or None. The writes of the prepared transactions in `commits` count as applied."""
        for record in self.index_undo_records().get((collection, key), ()) if self._undo else ():
            if transaction_of(record) not in commits:
                return record[3] and decode_stored_document(record[3]).body
        if commits and (lock := self._find_write_lock(collection, key)) and lock.holders[0] in commits:
            return lock.document
        if (found := self.source.collections.get(collection)) is not None and found.is_view:
            raise IsView.for_name(collection)
        value = None if found is None else self._snapshot.get(found.prefix + key)
        return value and decode_stored_document(value).body

    def _find_write_lock(self, collection: str, key: bytes) -> DocumentLock | None:
        lock = read_lock(self._snapshot, self._machine.transactions.keys, (collection, key)) if self.prepared else None
        return lock if lock and lock.revision else None

    def is_only_place(self, collection: str, key: bytes) -> bool:
        """Return whether no other group can store a document with this id."""
        if self._role is None or (found := self.source.collections.get(collection)) is None:
            return self._role is None
        distribution = distribution_of(found.options)
        return distribution.shard_key is None and self._role.serves_document(key, distribution)

    def open_draft(self) -> Draft:
        return self.source.create_draft(self._lend())

    def open_reader(self, *, is_deferred: bool = False) -> DatabaseReader:
        """Like `DatabaseMachine.open_reader`. `is_deferred` is ignored, because this state is already pinned."""
        engine, collections, estimates = self.source.engine, self.source.collections, self._machine.estimates
        return DatabaseReader(
            engine, collections, self._lend(), service=self._role, estimates=estimates, time_ms=self._time_ms
        )

    def _lend(self) -> BorrowedSnapshot:
        self.is_lent = True
        return BorrowedSnapshot(self._snapshot, self._give_back)

    def _give_back(self) -> None:
        self.is_lent = False
        if self._is_closed:
            self._snapshot.close()

    def close(self) -> None:
        self._is_closed = True
        if not self.is_lent:
            self._snapshot.close()


class StatePinner:
    """Limits the number and the size of the states that a node pins for transactions."""

    def __init__(self, node: Node) -> None:
        self.is_hosting = node.is_hosting
        self._weights: dict[PinnedState, int] = {}
        self._weight = self._undo_bytes = 0
        node.call_on_close(lambda: self.release([*self._weights]))

    def try_pin(self, replica: Replica, index: Index) -> PinnedState | None:
        if self._weight >= STATES_MAX:
            return None
        state = PinnedState(replica, index)
        if self._undo_bytes + state.undo_bytes > PINNED_UNDO_BYTES_MAX:
            state.close()
            return None
        self._undo_bytes += state.undo_bytes
        self._weights[state] = weight = 1 + len(state.source.collections) // COLLECTIONS_PER_STATE
        self._weight += weight
        return state

    def release(self, states: Collection[PinnedState]) -> None:
        for state in states:
            if state in self._weights:
                self._weight -= self._weights.pop(state)
                self._undo_bytes -= state.undo_bytes
                state.close()


@dataclass(slots=True, eq=False, kw_only=True)
class PinnedSnapshot(RecentSnapshot):
    """The snapshot of a transaction. The first read of each local replica pins its state, until `close` is called."""

    pinner: StatePinner
    begun_by: Mapping[NodeId, int] = field(default_factory=dict)
    """For each node that has responded, a reading of its clock that was taken after the transaction began."""
    states: dict[GroupId, PinnedState] = field(default_factory=dict)
    is_closed: bool = False

    def get_state(self, replica: Replica, collections: Collection[str]) -> PinnedState | None:
        """Return the pinned state of a replica that has reached the snapshot, or None if it cannot serve the read."""
        group = replica.group
        if self.is_closed or not self.pinner.is_hosting(replica):
            return None
        if group not in self.states and (state := self.pinner.try_pin(replica, self.indexes[group])):
            self.states[group] = state
        state = self.states.get(group)
        return state if state and state.can_serve(replica, collections) else None

    def close(self) -> None:
        self.is_closed = True
        self.pinner.release(self.states.values())


def try_get_plain_state(snapshot: object, collections: Sequence[str]) -> PinnedState | None:
    """Return the state of a snapshot that is pinned in an unsharded database, if it can read these collections."""
    if type(snapshot) is not PinnedSnapshot or snapshot.time or not snapshot.states or snapshot.is_closed:
        return None
    (state,) = snapshot.states.values()
    return state if state.is_plain_with(collections) and snapshot.pinner.is_hosting(state.replica) else None
