"""Keeps the reads of a transaction in one snapshot until its first write, so that a read-only one needs no commit.

Without shards, the snapshot is the state that served the first read, and costs nothing. A later read sees the present,
because a transaction that goes on to write would conflict on anything older. Then:

1. If its result was the same in the snapshot, nothing happens.
2. Otherwise, if all reads so far are still valid, the snapshot moves to the present (a read refresh).
3. Otherwise the transaction can no longer write. The snapshot is frozen, and serves this read and all later ones.

Reads by id need no change log for this, because the node caches the snapshot's state (`reads.earlier_states`).

With shards, a snapshot has to be taken in advance (`read_sets.forecasts`), and is frozen from the start. Its reads are
still recorded as checks, in case the transaction writes.

The gateway keeps a `ReadPhase` for each transaction. The Python client keeps the same state itself, and uses `adopt`,
`holds_at` and `refresh` over HTTP.

Source: the read refresh in R. Taft et al., CockroachDB: The Resilient Geo-Distributed SQL Database (2020), 3.4.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Final, TypeAlias

from raftdoc.database.history import DatabaseHistory
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.transactions.spec import ON_LOOP_STEPS_MAX, TransactionCheck, TransactionRead
from raftdoc.database.transactions.transactions import (
    TransactionCommitter,
    encode_transaction,
    restrict_check_to_rights,
)
from raftdoc.errors import TRANSIENT_ERRORS, Compacted, Conflict, InvalidRequest, NotFound, Resharded
from raftdoc.ids import GroupId, Index
from raftdoc.levels import Feature
from raftdoc.limits import NS_PER_S
from raftdoc.node.replica import Replica
from raftdoc.read_sets.forecasts import FirstRead, WriteForecasts
from raftdoc.routing.directory import ClusterDirectory, database_machine
from raftdoc.routing.requests import Request
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.transactions.checks import CheckKind

Snapshot: TypeAlias = tuple[tuple[GroupId, Index], ...]

REFRESH_NS_MAX: Final = 2 * NS_PER_S
"""After this long, a transaction continues without a snapshot. It may not need the shard that is unavailable."""
REFRESH_ERRORS: Final = (Conflict, InvalidRequest, NotFound, *TRANSIENT_ERRORS)


@dataclass(slots=True)
class ReadPhase:
    """The part of a transaction before its first write."""

    needs_snapshot: bool = False
    """Whether the previous run only read, and failed for lack of a snapshot."""
    first: FirstRead | None = None
    read_count: int = 0
    snapshot: Snapshot = ()
    """A state in which all reads so far have their results. Empty if none is known."""
    is_frozen: bool = False
    """Whether reads see `snapshot` instead of the present."""
    is_outdated: bool = False
    """Whether a read is known to be outdated, so that the transaction must not write."""
    wants_snapshot: bool = True
    """False once a snapshot has been requested, and in the rerun of a transaction that has written."""


class TransactionSnapshots:
    def __init__(
        self,
        directory: ClusterDirectory,
        reads: DocumentReads,
        queries: QueryRunner,
        history: DatabaseHistory,
        committer: TransactionCommitter,
    ) -> None:
        self._directory = directory
        self._reads = reads
        self._queries = queries
        self._history = history
        self._committer = committer
        self.forecasts = WriteForecasts()

    async def begin_read(
        self, phase: ReadPhase, request: Request, read: FirstRead, earlier: Sequence[TransactionRead]
    ) -> None:
        """Prepare a request for the next read. Call `finish_read` after recording its checks."""
        first = phase.first = phase.first or read
        database = first[0]
        if phase.needs_snapshot and not phase.read_count:
            await self.enable_change_log(request, database)
            self.forecasts.record_mistake(first)
        is_due = phase.wants_snapshot and not phase.snapshot
        if is_due and not self.forecasts.expects_write(first, phase.read_count) and not self._local_replica(database):
            phase.snapshot = await self.refresh(request, database, [each.check for each in earlier])
            phase.is_frozen, phase.wants_snapshot = bool(phase.snapshot), False
            if not (phase.snapshot or earlier):
                self.forecasts.record_outage(first)
        request.at = phase.snapshot if phase.is_frozen else request.at

    async def finish_read(
        self, phase: ReadPhase, request: Request, latest: Sequence[TransactionRead], reads: Sequence[TransactionRead]
    ) -> bool:
        """Return whether the `latest` of the `reads` may stand. If not, repeat the request, which now has an `at`."""
        assert phase.first is not None
        database = phase.first[0]
        phase.read_count += 1
        if phase.is_frozen:
            return True
        if phase.read_count == 1:
            phase.snapshot = self.adopt(request, database) if phase.wants_snapshot else ()
        elif phase.snapshot and not self.holds_at(request, database, phase.snapshot, [each.check for each in latest]):
            if refreshed := await self.refresh(request, database, [each.check for each in reads]):
                phase.snapshot = refreshed
            else:
                phase.is_frozen = phase.is_outdated = True
                request.at, request.indexes, request.oldest = phase.snapshot, (), ()
        return not phase.is_frozen

    def end_phase(self, phase: ReadPhase) -> None:
        """Note a transaction's first write.

        Raises:
            Conflict: the transaction has read an outdated snapshot.
        """
        if phase.first is not None:
            self.forecasts.record_write(phase.first, phase.read_count)
        if phase.is_outdated:
            raise Conflict("documents that the transaction has read have changed since")

    def adopt(self, request: Request, database: str) -> Snapshot:
        """Return the state that has just served a read as a snapshot, or () if no local replica served it."""
        replica = self._local_replica(database)
        is_one_state = request.oldest in ((), request.indexes)
        if replica is None or not is_one_state or [*dict(request.indexes)] != [replica.group]:
            return ()
        if database_machine(replica).is_plain:
            self._queries.earlier_states.cache_current_state(replica)
        return request.indexes

    def holds_at(self, request: Request, database: str, snapshot: Snapshot, checks: Sequence[TransactionCheck]) -> bool:
        """Return whether a read that has just been served would have had the same result in an earlier snapshot.

        `checks` describe the read. Also return False if finding out would take over a millisecond.
        """
        if (request.oldest or request.indexes) == request.indexes == snapshot:
            return True
        replica, served = self._local_replica(database), dict(request.indexes)
        if replica is None or not [*served] == [*dict(snapshot)] == [replica.group]:
            return False
        index = snapshot[0][1]
        with suppress(Compacted, NotFound, Resharded):
            is_between = index <= served[replica.group] <= replica.machine.applied_index
            return is_between and all(self._holds_at(request, database, replica, index, check) for check in checks)
        return False

    def _holds_at(
        self, request: Request, database: str, replica: Replica, index: Index, read: TransactionCheck
    ) -> bool:
        collection, _, (kind, subject, argument, *rest) = read
        if kind == CheckKind.SINCE:
            read = read._replace(check=(kind, subject, ((replica.group, index),), *rest))
            command = _encode_checks([restrict_check_to_rights(request, database, read)])
            with closing(database_machine(replica).open_draft()) as draft:
                return bool(draft.validate_inline(command))
        if not argument and request.caller is not None and request.caller.rights.may_hide(database, collection):
            # Safety: the result would reveal whether a hidden document exists.
            return False
        with closing(self._queries.earlier_states.create_draft(replica, index, [collection])) as draft:
            is_rewound = draft.rewind_inline(index, {collection: {subject}})
            return is_rewound and bool(draft.validate_inline(_encode_checks([read])))

    async def refresh(self, request: Request, database: str, checks: Sequence[TransactionCheck]) -> Snapshot:
        """Return a snapshot of the present in which the checks hold, or () if they do not, or if that is unknown."""
        step = request.subrequest()
        step.at, step.barriers = (), None
        step.deadline_ns = min(step.deadline_ns, self._reads.now_ns() + REFRESH_NS_MAX)
        if self._directory.cluster_version >= Feature.READ_REFRESH:
            with suppress(*REFRESH_ERRORS):
                refresh = self._refresh_here if self._local_replica(database) else self._refresh_in_shards
                return await refresh(step, database, checks)
        return ()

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
        snapshot = await self._history.take_snapshot(request, database)
        if checks:
            await self._committer.commit(request, database, checks, [], bytes_max=0)
        return snapshot.indexes

    def has_change_log(self, request: Request) -> bool:
        """Return whether a local replica that has just served a read records old documents."""
        replicas = [self._directory.group_replica(group) for group, _ in request.indexes]
        return any(replica and database_machine(replica).keeps_old_documents for replica in replicas)

    async def enable_change_log(self, request: Request, database: str) -> None:
        """Make sure that the change log of a local replica records old documents, before a query that needs them."""
        replica = self._local_replica(database)
        if replica is not None and not database_machine(replica).keeps_old_documents:
            with suppress(*REFRESH_ERRORS):
                await self._history.take_snapshot(request.subrequest(), database)

    def _local_replica(self, database: str) -> Replica | None:
        """Return the local replica of an unsharded database, if it can provide snapshots."""
        is_active = self._directory.cluster_version >= Feature.READ_REFRESH
        return self._directory.database_replica(database) if is_active else None


def _holds_throughout(read: TransactionCheck) -> bool:
    """Return whether a passing check has held ever since its read. An absent document may have existed meanwhile."""
    kind, _, revision, *_ = read.check
    return bool(kind == CheckKind.SINCE or (kind == CheckKind.REVISION and revision))


def _encode_checks(checks: Sequence[TransactionCheck]) -> bytes:
    return encode_transaction(checks, [], bytes_max=0)
