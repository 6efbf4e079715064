"""Keeps the reads of a transaction in one snapshot until its first write, so that a read-only one needs no commit.

Without shards, the snapshot is the state that served the first read, and costs nothing. With shards, it consists of the
states of the local replicas just before that read, provided that none of them is being written. A later read uses the
current state, because a transaction that goes on to write would conflict if it had read anything older. Then:

1. If the read would have had the same result in the snapshot, nothing changes.
2. Otherwise, if all reads so far are still valid, the snapshot moves to the present (a read refresh), unless the
   transaction has used up its `RefreshBudget`.
3. Otherwise the transaction can no longer write. The snapshot is frozen, and serves this read and all later ones.

Reads by id need no change log for this, because the node caches the snapshot's state (`reads.earlier_states`).

On busy shards, the first run has no snapshot, and the commit validates its reads. If a read-only run fails that
validation, the next run takes a strict snapshot, which is frozen from the start. A clock snapshot is not enough: it is
serializable, but not strictly serializable.

The gateway keeps a `ReadPhase` for each transaction. The Python client keeps the same state itself, and uses the
methods after `finish_read` over HTTP.

Source: the read refresh in R. Taft et al., CockroachDB: The Resilient Geo-Distributed SQL Database (2020), 3.4.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Final

from raftdoc.database.history import DatabaseHistory
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.snapshots.standstill import Snapshot, StandstillSnapshots
from raftdoc.database.statements.commits import ON_LOOP_STEPS_MAX, TransactionCheck, TransactionRead
from raftdoc.database.transactions.transactions import (
    TransactionCommitter,
    encode_transaction,
    restrict_check_to_rights,
)
from raftdoc.errors import TRANSIENT_ERRORS, Compacted, Conflict, InvalidRequest, NotFound, Resharded
from raftdoc.ids import Index
from raftdoc.limits import NS_PER_S
from raftdoc.node.replica import Replica
from raftdoc.read_sets.refresh_budget import RefreshBudget
from raftdoc.routing.directory import ClusterDirectory, database_machine
from raftdoc.routing.requests import Request
from raftdoc.statemachine.changes.undo import INLINE_RECORDS_MAX
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.transactions.checks import CheckKind

REFRESH_NS_MAX: Final = 2 * NS_PER_S
"""After this long, a transaction continues without a snapshot. It may not need the shard that is unavailable."""
REFRESH_ERRORS: Final = (Conflict, InvalidRequest, NotFound, *TRANSIENT_ERRORS)


@dataclass(slots=True)
class ReadPhase:
    """The part of a transaction before its first write."""

    needs_snapshot: bool = False
    """Whether the previous run only read, and failed for lack of a snapshot."""
    read_count: int = 0
    snapshot: Snapshot = ()
    """A state in which all reads so far have their results. Empty if none is known."""
    is_frozen: bool = False
    """Whether reads see `snapshot` instead of the present."""
    is_outdated: bool = False
    """Whether a read is known to be outdated, so that the transaction must not write."""
    wants_snapshot: bool = True
    """False once a snapshot has been requested, and in the rerun of a transaction that has written."""
    budget: RefreshBudget = field(default_factory=RefreshBudget)


class TransactionSnapshots:
    def __init__(
        self,
        directory: ClusterDirectory,
        reads: DocumentReads,
        queries: QueryRunner,
        history: DatabaseHistory,
        standstill: StandstillSnapshots,
        committer: TransactionCommitter,
    ) -> None:
        self._directory = directory
        self._reads = reads
        self._queries = queries
        self._history = history
        self._committer = committer
        self._standstill = standstill

    async def begin_read(self, phase: ReadPhase, request: Request, database: str) -> Request:
        """Return the request to use for the transaction's next read.

        After the read, record the checks that validate it, and then call `finish_read`.
        """
        if phase.wants_snapshot and not phase.snapshot and not phase.read_count:
            if not phase.needs_snapshot:
                phase.snapshot = await self.take_from_local_shards(request, database)
            elif self._directory.database_replica(database):
                await self.enable_change_log(request, database)
            else:
                phase.snapshot = await self._take_logged(request, database)
                phase.is_frozen, phase.wants_snapshot = bool(phase.snapshot), False
        return request._replace(at=phase.snapshot if phase.is_frozen else request.at, is_validated=True)

    async def finish_read(
        self,
        phase: ReadPhase,
        request: Request,
        database: str,
        latest: Sequence[TransactionRead],
        reads: Sequence[TransactionRead],
    ) -> bool:
        """Return whether the `latest` reads are consistent with the transaction's earlier reads.

        If not, the caller must repeat them. `begin_read` then returns a request that reads from the snapshot.
        """
        phase.read_count += 1
        if phase.is_frozen:
            return True
        if phase.read_count == 1 and not phase.snapshot:
            phase.snapshot = self.adopt(request, database) if phase.wants_snapshot else ()
        elif phase.snapshot and not self.holds_at(request, database, phase.snapshot, [each.check for each in latest]):
            may_refresh = phase.budget.try_spend(len(reads))
            if may_refresh and (refreshed := await self.refresh(request, database, [each.check for each in reads])):
                phase.snapshot = refreshed
            else:
                phase.is_frozen = phase.is_outdated = True
                request.report.indexes = request.report.oldest = ()
        return not phase.is_frozen

    def adopt(self, request: Request, database: str) -> Snapshot:
        """Return the state that has just served a read as a snapshot, or () if no local replica served it."""
        replica = self._directory.database_replica(database)
        is_one_state = request.report.oldest in ((), request.report.indexes)
        if replica is None or not is_one_state or [*dict(request.report.indexes)] != [replica.group]:
            return ()
        if database_machine(replica).is_plain:
            self._queries.earlier_states.cache_current_state(replica)
        return request.report.indexes

    async def take_from_local_shards(self, request: Request, database: str) -> Snapshot:
        """Return a snapshot of the local shards, or () if that would have to pause writes or use the change log."""
        if not self._standstill.list_local_shards(database):
            return ()
        return await self._standstill.try_take_locally(self._build_short_request(request), database)

    def holds_at(self, request: Request, database: str, snapshot: Snapshot, checks: Sequence[TransactionCheck]) -> bool:
        """Return whether a read that has just been served would have had the same result in a snapshot.

        `checks` describe the read. Also return False if finding out would take over a millisecond.
        """
        at, served, oldest = dict(snapshot), dict(request.report.indexes), dict(request.report.oldest)
        if not served or not served.keys() <= at.keys():
            return False
        with suppress(Compacted, NotFound, Resharded):
            for group, index in served.items():
                replica = self._directory.group_replica(group)
                # Fast path: the read was served exactly at the snapshot's index.
                #
                # Safety: in a sharded database, this is enough only if the shard had no prepared transaction at that
                # index. A read sees the writes of a prepared transaction as soon as the transaction is committed, even
                # before the shard's log index advances.
                if oldest.get(group, index) == index == at[group] and (len(at) == 1 or _is_settled_at(replica, index)):
                    continue
                if replica is None or max(index, at[group]) > replica.machine.applied_index:
                    return False
                since = min(at[group], oldest.get(group, index))
                if not all(self._holds_at(request, database, replica, at[group], since, each) for each in checks):
                    return False
            return True
        return False

    def _holds_at(
        self, request: Request, database: str, replica: Replica, index: Index, since: Index, read: TransactionCheck
    ) -> bool:
        """Return whether a read would have had the same result at the snapshot's log index, `index`.

        `since` is the lower of `index` and the log index at which the read was served.
        """
        collection, _, (kind, subject, argument, *rest) = read
        if kind == CheckKind.SINCE:
            # First use the undo log to check whether the whole collection is unchanged. The general check below fails
            # for a filter that is too large to evaluate inline. Such a failure would needlessly move the snapshot to
            # the present. Moving the snapshot adds log entries, and those entries would make the next read move it
            # again.
            if _is_surely_unchanged(database_machine(replica), collection, since):
                return True
            read = read._replace(check=(kind, subject, ((replica.group, since),), *rest))
            return bool(_validate_inline(request, database, replica, [read]))
        if not argument and request.caller is not None and request.caller.rights.may_hide(database, collection):
            # Safety: the result would reveal whether a hidden document exists.
            return False
        with closing(self._queries.earlier_states.create_draft(replica, index, [collection])) as draft:
            is_rewound = draft.rewind_inline(index, {collection: {subject}})
            return is_rewound and bool(draft.validate_inline(_encode_checks([read])))

    async def refresh(self, request: Request, database: str, checks: Sequence[TransactionCheck]) -> Snapshot:
        """Return a snapshot of the present in which the checks hold, or () if they do not, or if that is unknown."""
        with suppress(*REFRESH_ERRORS):
            refresh = self._refresh_here if self._directory.database_replica(database) else self._refresh_in_shards
            return await refresh(self._build_short_request(request), database, checks)
        return ()

    def _build_short_request(self, request: Request) -> Request:
        deadline_ns = min(request.deadline_ns, self._reads.now_ns() + REFRESH_NS_MAX)
        return request.subrequest()._replace(at=(), barriers=None, deadline_ns=deadline_ns)

    async def _refresh_here(self, request: Request, database: str, checks: Sequence[TransactionCheck]) -> Snapshot:
        checks = await self._committer.restrict_checks(request, database, checks)
        is_brief = len(checks) <= ON_LOOP_STEPS_MAX
        command = await self._queries.run_in_thread_if_large(0, _encode_checks, checks, is_brief=is_brief)
        with closing(await self._reads.pin_view(request, database, DatabaseMachine.open_draft)) as draft:
            snapshot, is_valid = self.adopt(request, database), draft.validate_inline(command)
            if is_valid is None:
                is_valid = await self._queries.run_in_thread(draft.validate, command)
        return snapshot if is_valid else ()

    async def _refresh_in_shards(self, request: Request, database: str, checks: Sequence[TransactionCheck]) -> Snapshot:
        # Safety: the checks run after the snapshot is taken, so they must also vouch for the time in between.
        if not all(map(_holds_throughout, checks)):
            return ()
        # First run the checks on the local replicas. They often show that a query's result is outdated, and then we
        # avoid the cost of taking a snapshot and of validating the checks by a commit in every shard.
        for shard in filter(None, self._standstill.list_local_shards(database)):
            if _validate_inline(request, database, shard, _select_validatable(shard, checks)) is False:
                return ()
        snapshot = await self.take_from_local_shards(request, database) if checks else ()
        if not snapshot and (not checks or self._may_use_change_log(database)):
            snapshot = (await self._history.take_snapshot(request, database)).indexes
        if snapshot and checks:
            await self._committer.commit(request, database, checks, [], bytes_max=0)
        return snapshot

    def _may_use_change_log(self, database: str) -> bool:
        """Return False if this node knows that the change log of a sharded database records no old documents."""
        shards = [*filter(None, self._standstill.list_local_shards(database))]
        return not shards or all(database_machine(each).keeps_old_documents for each in shards)

    async def enable_change_log(self, request: Request, database: str) -> None:
        """Make sure that the change logs of the local replicas record old documents, before a query that needs them."""
        replica = self._directory.database_replica(database)
        if not (database_machine(replica).keeps_old_documents if replica else self._may_use_change_log(database)):
            await self._take_logged(request, database)

    async def _take_logged(self, request: Request, database: str) -> Snapshot:
        with suppress(*REFRESH_ERRORS):
            return (await self._history.take_snapshot(self._build_short_request(request), database)).indexes
        return ()


def _is_settled_at(replica: Replica | None, index: Index) -> bool:
    """Return whether a shard is known to have had no prepared transaction at a log index."""
    return replica is not None and replica.machine.applied_index == index and not database_machine(replica).prepared


def _validate_inline(
    request: Request, database: str, replica: Replica, checks: Sequence[TransactionCheck]
) -> bool | None:
    """Return whether the checks pass in a replica's current state, or None if they are too slow to run inline."""
    if not checks:
        return True
    command = _encode_checks([restrict_check_to_rights(request, database, each) for each in checks])
    with closing((machine := database_machine(replica)).open_draft()) as draft:
        # Safety: also check for conflicts with the shard's prepared transactions. If such a transaction is already
        # committed, queries see its writes before the change log has them.
        draft.respect_locks(machine.prepared)
        return draft.validate_inline(command)


def _select_validatable(shard: Replica, checks: Sequence[TransactionCheck]) -> list[TransactionCheck]:
    """Return the query checks that a local replica can validate: those whose read index it has already applied."""
    if len(checks) > ON_LOOP_STEPS_MAX or not database_machine(shard).keeps_old_documents:
        return []
    queries = [(each, dict(each.check[2]).get(shard.group)) for each in checks if each.check[0] == CheckKind.SINCE]
    return [each for each, index in queries if isinstance(index, int) and index <= shard.machine.applied_index]


def _is_surely_unchanged(machine: DatabaseMachine, collection: str, index: Index) -> bool:
    """Return whether a brief scan of a shard's undo log shows that a collection is unchanged since `index`."""
    if any(name == collection for locks in machine.prepared.values() for name, _ in locks.documents):
        return False
    with suppress(Compacted):
        records = machine.list_undo_records(index, INLINE_RECORDS_MAX)
        return len(records) < INLINE_RECORDS_MAX and all(record[1] != collection for record in records)
    return False


def _holds_throughout(read: TransactionCheck) -> bool:
    """Return whether a passing check has held ever since its read. An absent document may have existed meanwhile."""
    kind, _, revision, *_ = read.check
    return bool(kind == CheckKind.SINCE or (kind == CheckKind.REVISION and revision))


def _encode_checks(checks: Sequence[TransactionCheck]) -> bytes:
    return encode_transaction(checks, [], bytes_max=0)
