"""The snapshot of one transaction, pinned in this node's replicas. It needs no change log, and holds back no write.

With shards, the replicas are pinned before and after a round of read barriers. At the instant in between, each document
was at least as new as in the first set of states, and at most as new as in the second. If no replica has advanced, the
snapshot is *exact*, and serves any read. Otherwise it knows the documents and collections that are the same in both.

A cross-shard transaction belongs to a set of states if the primary shard has committed it there. A shard in which it is
still prepared is read as if it had finished it.

Source: the uncertainty interval in R. Taft et al., CockroachDB: The Resilient Geo-Distributed SQL Database (2020), 4.2.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import ExitStack, suppress
from typing import Final

from raftdoc.database.reads.documents import DocumentReads
from raftdoc.document.shard_hash import shard_of_place
from raftdoc.errors import TRANSIENT_ERRORS, Compacted, IsView, Moved, NotFound, Resharded
from raftdoc.ids import CATALOG_GROUP, GroupId, Index
from raftdoc.limits import NS_PER_S
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica
from raftdoc.routing.directory import ClusterDirectory, database_machine
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request
from raftdoc.routing.retries import ROUTING_ERRORS
from raftdoc.statemachine.collection import decode_stored_document
from raftdoc.statemachine.commands import finish
from raftdoc.statemachine.draft import Draft
from raftdoc.statemachine.reader import DatabaseReader
from raftdoc.statemachine.shards.bindings import read_binding
from raftdoc.statemachine.shards.service import distribution_of
from raftdoc.statemachine.staging import TransactionLocks
from raftdoc.statemachine.transactions.locks import read_lock
from raftdoc.storage.overlay import BorrowedSnapshot

STATES_MAX: Final = 8192
"""The pinned states of a node. Each has an engine snapshot, and a copy of the table of collections."""
COLLECTIONS_PER_STATE: Final = 256
"""A state counts once more towards STATES_MAX for each this many collections."""
IS_PINNED: Final = CATALOG_GROUP, Index(1)
UNCERTAIN_MESSAGE: Final = "the shards had no exact snapshot, and the reads so far may not hold in a new one"
LOST_MESSAGE: Final = "the node no longer has the snapshot"
REFRESH_NS_MAX: Final = 2 * NS_PER_S
"""After this long, a transaction continues without a snapshot. It may not need the shard that is unavailable."""


class UncertainRead(Exception):
    """A pinned snapshot does not know a document, because it changed while the snapshot was taken."""


class ShardNotCovered(Exception):
    """A query needs a shard that is not in `Request.at_shards`. The caller may extend the snapshot, and try again."""

    def __init__(self, shard: GroupId | None) -> None:
        self.shard = shard
        """None stands for several shards."""


class PinnedState:
    """The state of one replica, for one reader at a time."""

    def __init__(self, replica: Replica, primary: Replica, node: Node) -> None:
        self.replica = replica
        self._node = node
        machine = self._machine = database_machine(replica)
        self.source, self._snapshot = machine.draft_source()
        self._role, self._time_ms = machine.shard_role, machine.log_time_ms
        self._is_lent = self._is_closed = False
        self._committed: dict[bytes, TransactionLocks] = {}
        """The transactions that are prepared here, and that the primary shard has committed."""
        if machine.has_locks:
            decision = database_machine(primary).transactions.decision
            self._committed = {id: locks for id, locks in machine.transactions.locked.items() if decision(id)}

    def is_same_as(self, other: PinnedState, collection: str) -> bool:
        """Return whether a collection has not changed between two states. Apply replaces a changed one's object."""
        differing = [
            locks
            for one, another in ((self, other), (other, self))
            for id, locks in one._committed.items()
            if id not in another._committed
        ]
        is_same = self.source.collections.get(collection) is other.source.collections.get(collection)
        return is_same and not any(name == collection for locks in differing for name, _ in locks.documents)

    def get(self, collection: str, key: bytes) -> tuple[int, bytes | None]:
        """Return the revision and the body of a document, which is None if there is no document."""
        self.check_readable(collection)
        if self._committed:
            lock = read_lock(self._snapshot, self._machine.transactions.keys, (collection, key))
            if lock is not None and lock.revision and lock.holders[0] in self._committed:
                return lock.revision, lock.document
        found = self.source.collections.get(collection)
        if found is None or (value := self._snapshot.get(found.prefix + key)) is None:
            return 0, None
        document = decode_stored_document(value)
        return document.revision, document.body

    def get_binding(self, collection_id: int, key: bytes) -> int | None:
        return read_binding(self._snapshot, self._machine.transactions.keys, collection_id, key)

    def list_unfinished_commits(self) -> list[bytes]:
        """Return the commands that a draft must apply before it is read."""
        return [finish(id, is_committed=True) for id in self._committed]

    def create_draft(self) -> Draft:
        return self.source.create_draft(self._lend())

    def open_reader(self) -> DatabaseReader:
        engine, collections, estimates = self.source.engine, self.source.collections, self._machine.estimates
        return DatabaseReader(
            engine, collections, self._lend(), service=self._role, estimates=estimates, time_ms=self._time_ms
        )

    def _lend(self) -> BorrowedSnapshot:
        self._is_lent = True
        return BorrowedSnapshot(self._snapshot, self._give_back)

    def close(self) -> None:
        self._is_closed = True
        if not self._is_lent:
            self._snapshot.close()

    def _give_back(self) -> None:
        self._is_lent = False
        if self._is_closed:
            self._snapshot.close()

    def check_readable(self, name: str) -> None:
        """Raise Compacted if the state, or the collection in it, can no longer be read."""
        is_hosted = self.replica.machine is self._machine and self._node.is_hosting(self.replica)
        if self._is_closed or self._is_lent or not is_hosted:
            raise Compacted(0, 0, LOST_MESSAGE)
        then = self.source.collections.get(name)
        is_arriving = self._role is not None and name in self._role.arriving
        if then is not None and (is_arriving or then.id != self._machine.collection_id(name)):
            raise Compacted(0, 0, f"the collection {name} was dropped or renamed since the snapshot")


class PinnedSnapshot(tuple[tuple[GroupId, Index], ...]):
    """A value for `Request.at` that carries its states.

    Another node gets only the indexes, which do not show the unfinished commits. `IS_PINNED` makes it reject them.
    """

    before: Sequence[PinnedState]
    after: Sequence[PinnedState]
    """The state of each group, primary shard first, or of only one shard. Queries read these."""

    @classmethod
    def between(cls, before: Sequence[PinnedState], after: Sequence[PinnedState]) -> PinnedSnapshot:
        snapshot = cls([IS_PINNED, *[(each.replica.group, each.source.applied_index) for each in after]])
        snapshot.before, snapshot.after = before, after
        return snapshot

    @property
    def is_exact(self) -> bool:
        return self.before is self.after

    def get_state(self, replica: Replica, collections: Collection[str]) -> PinnedState:
        """Return the state of a replica. Raise Compacted unless it can serve a query of these collections."""
        replicas = [each.replica for each in self.after]
        if replica not in replicas:
            raise Compacted(0, 0, LOST_MESSAGE)
        before, state = self.before[position := replicas.index(replica)], self.after[position]
        for name in collections:
            state.check_readable(name)
            if not self.is_exact and not state.is_same_as(before, name):
                raise Compacted(0, 0, UNCERTAIN_MESSAGE)
            own, primary = state.source.collections.get(name), self.after[0].source.collections.get(name)
            if (own and own.id) != (primary and primary.id):
                raise Compacted(0, 0, f"the collection {name} was being created or dropped at the time of the snapshot")
        return state

    def locate(self, collection: str, key: bytes) -> int:
        """Return the position of the state that has a document."""
        found = self.after[0].source.collections.get(collection)
        if found is not None and found.is_view:
            raise IsView.for_name(collection)
        if found is None or len(self.after) == 1 or (distribution := distribution_of(found.options)).is_whole:
            return 0
        home = 1 + distribution.shard_of(key, len(self.after) - 1)
        place = None if distribution.shard_key is None else self.after[home].get_binding(found.id, key)
        return home if place is None else 1 + shard_of_place(place, len(self.after) - 1)

    def is_outdated(self, collection: str, key: bytes) -> bool:
        """Return whether the local replica has changed a document since the snapshot, or is about to."""
        state = self.after[self.locate(collection, key)]
        revision, body = state.get(collection, key)
        machine = database_machine(state.replica)
        if body is None or not machine.is_serving:
            return False
        try:
            stored = machine.get(collection, key)
        except Moved:
            return False
        is_changed = stored is None or stored.revision > revision
        return is_changed or machine.transactions.has_pending_writer(collection, [key])


class SnapshotPinner:
    def __init__(self, node: Node, directory: ClusterDirectory, reads: DocumentReads) -> None:
        self._node = node
        self._directory = directory
        self._reads = reads
        self._weights: dict[PinnedState, int] = {}
        self._weight = 0
        """What the pinned states count towards STATES_MAX."""
        node.call_on_close(lambda: self._close_states([*self._weights]))

    @property
    def is_full(self) -> bool:
        return self._weight >= STATES_MAX

    async def pin(
        self, request: Request, database: str, during: Callable[[], Awaitable[object]] | None = None
    ) -> PinnedSnapshot | tuple[()]:
        """Pin a snapshot of the present, until `release`. Return () if a replica or the memory is not available.

        With shards, `during` runs after the first set of states is pinned. What it reads belongs to the snapshot.
        """
        replicas = self._find_replicas(database)
        if not replicas or self.is_full:
            return ()
        now_ns, before = self._reads.now_ns(), list[PinnedState]()
        if all(each.can_serve_lease_read(now_ns) for each in replicas):
            return PinnedSnapshot.between(before := self._pin_states(replicas), before)
        try:
            if len(replicas) > 1:
                before = self._pin_states(replicas)
                if during is not None:
                    await during()
                await await_read_barriers(self._reads, request, database, replicas)
            else:
                await self._reads.read_barrier(request, database)
            if self._find_replicas(database) != replicas:
                raise Resharded
        except BaseException as error:
            self._close_states(before)
            if isinstance(error, (NotFound, *TRANSIENT_ERRORS, *ROUTING_ERRORS)):
                return ()
            raise
        is_unchanged = before and all(
            each.source.applied_index == each.replica.machine.applied_index for each in before
        )
        after = before if is_unchanged else self._pin_states(replicas)
        return PinnedSnapshot.between(before or after, after)

    async def pin_shard(self, request: Request, database: str, shard: GroupId) -> PinnedSnapshot | tuple[()]:
        """Like `pin`, for one shard. The snapshot takes the documents of the other shards for missing."""
        replica = self._directory.group_replica(shard)
        if replica is None or self.is_full or self._directory.is_lagging_read_replica(replica):
            return ()
        with suppress(NotFound, *TRANSIENT_ERRORS, *ROUTING_ERRORS), ExitStack() as on_failure:
            step = request.for_shard(shard)
            replica = await self._reads.read_barrier(step, database)
            # The replica stands in for the primary shard. A shard decides nothing, so no prepared write is visible.
            states = self._pin_states([replica])
            on_failure.callback(self._close_states, states)
            if not await self._reads.lacks_commits(step, replica):
                on_failure.pop_all()
                return PinnedSnapshot.between(states, states)
        return ()

    def release(self, snapshot: object) -> None:
        """Release the states of a snapshot, if it has any."""
        if isinstance(snapshot, PinnedSnapshot):
            self._close_states([*snapshot.before, *snapshot.after])

    async def get(self, request: Request, snapshot: PinnedSnapshot, collection: str, key: bytes) -> bytes | None:
        """Return a document, or None.

        Raises:
            UncertainRead: the snapshot is not exact, and does not know the document.
            Compacted: the snapshot is lost.
        """
        position = snapshot.locate(collection, key)
        before, after = snapshot.before[position], snapshot.after[position]
        if uncached := database_machine(after.replica).find_uncached_documents(collection, (key,)):
            await self._reads.prefetch(uncached)
        revision, body = after.get(collection, key)
        if before is not after:
            # A document that is missing in both states may have existed in between.
            is_known = before.get(collection, key)[0] == revision and (revision or after.is_same_as(before, collection))
            if not is_known:
                raise UncertainRead
        self._node.tenants.count_documents(after.replica.group, request.caller, body is not None)
        return body

    def _find_replicas(self, database: str) -> list[Replica]:
        """Return the local replica of each group, primary shard first, or [] if one is missing."""
        directory, record = self._directory, self._directory.database_record(database)
        groups = () if record is None else (record.group, *record.parts)
        replicas = [*filter(None, map(directory.group_replica, groups))]
        for replica in replicas:
            machine = database_machine(replica)
            # A replica can be ahead of the local catalog in a split.
            is_as_recorded = machine.is_serving and (len(groups) > 1 or machine.shard_role is None)
            if not is_as_recorded or directory.is_lagging_read_replica(replica):
                return []
        return replicas if len(replicas) == len(groups) else []

    def _pin_states(self, replicas: list[Replica]) -> list[PinnedState]:
        states = [PinnedState(each, replicas[0], self._node) for each in replicas]
        for state in states:
            self._weights[state] = weight = 1 + len(state.source.collections) // COLLECTIONS_PER_STATE
            self._weight += weight
        return states

    def _close_states(self, states: Iterable[PinnedState]) -> None:
        for state in states:
            if state in self._weights:
                self._weight -= self._weights.pop(state)
                state.close()


def try_get_plain_state(snapshot: object, collections: Sequence[str]) -> PinnedState | None:
    """Return the state of a snapshot that is pinned in an unsharded database, if it can read these collections."""
    if not isinstance(snapshot, PinnedSnapshot) or len(snapshot.after) > 1 or not snapshot.is_exact:
        return None
    state = snapshot.after[0]
    if not database_machine(state.replica).is_plain or not state.source.collections.keys() >= set(collections):
        return None
    try:
        for name in collections:
            state.check_readable(name)
    except Compacted:
        return None
    return None if state.list_unfinished_commits() else state


async def await_read_barriers(reads: DocumentReads, request: Request, database: str, shards: Sequence[Replica]) -> None:
    """Wait until local replicas have applied all that their groups had committed at the time of this call."""

    async def await_barrier(replica: Replica) -> None:
        deadline_ns = min(request.deadline_ns, reads.now_ns() + REFRESH_NS_MAX)
        step = request.for_shard(replica.group)._replace(barriers=None, deadline_ns=deadline_ns)
        await reads.read_barrier(step, database, lambda _: ())

    # The leaders come last, because under a lease they need no task and no wait.
    leaders = [each for each in shards if each.is_leader]
    await fan_out(await_barrier(each) for each in shards if each not in leaders)
    for leader in leaders:
        await await_barrier(leader)
