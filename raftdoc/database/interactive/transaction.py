"""The state of one interactive transaction: its reads, its buffered writes, and the memory that they take."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from raftdoc.access.caller import Caller, has_kept_rights
from raftdoc.database.interactive.aborts import NoSuchTransaction, TransactionFailed, WriteConflict
from raftdoc.database.interactive.snapshot_isolation import TransactionSnapshot
from raftdoc.database.interactive.unique_values import UniqueValueDelta
from raftdoc.database.interactive.write_set import BufferedWrite, WriteSet
from raftdoc.database.snapshots.standstill import Snapshot
from raftdoc.database.statements.commits import TransactionCheck, TransactionRead, TransactionWrite
from raftdoc.database.transaction_snapshots import ReadPhase
from raftdoc.database.waits.leader import LEASE_NS
from raftdoc.database.waits.writers import Writer
from raftdoc.document import DocumentId, JsonValue, encode_json
from raftdoc.errors import OverBudget, TooLarge
from raftdoc.ids import CATALOG_GROUP, GroupId, Index
from raftdoc.limits import ATOMIC_BATCH_BYTES_MAX, MIB, NS_PER_MS, NS_PER_S
from raftdoc.node.wait_table import Age, DocumentKey
from raftdoc.primitives.records import Record, factory
from raftdoc.primitives.shared_budget import SharedBudget
from raftdoc.query.filters.portable import extract_portable_conditions
from raftdoc.read_sets.dependencies import NARROW_READ_SET_BYTES_MAX
from raftdoc.read_sets.projections import ReadProjection
from raftdoc.routing.requests import Request, RequestOwner
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.transactions import checks
from raftdoc.statemachine.transactions.transaction_limits import LARGE_LIMITS

LIFETIME_S_MAX: Final = 60
"""The lifetime of a transaction. Drivers expect it to expire after a minute."""
LIFETIME_PER_STEP_MS: Final = 2
"""Each read and write extends a transaction's lifetime by this much, so that size alone cannot expire it."""
HELD_BYTES_MAX: Final = 256 * MIB
"""The memory limit for the writes, pre-images, filters and queued commands of all open transactions."""
UNIQUE_VALUE_OVERHEAD_BYTES: Final = 100
"""The memory charged for a unique value, besides its key."""
STATEMENT_TIMES_MAX: Final = 64
"""The maximum number of `$$NOW` values that a transaction retains from its statements.

The commit validates documents with its own, later time as `$$NOW`. If a document fails that validation, it is validated
again with each of the retained values.
"""


class UncheckedAccesses(Record):
    """The current command's reads and writes since its last conflict check. See `write_conflicts`."""

    unheld: dict[GroupId, list[DocumentKey]] = factory(dict)
    """For each group, the ids and unique values that the transaction has written, but not yet locked."""
    reads: list[TransactionRead] = factory(list)
    reached: dict[GroupId, Index] = factory(dict)
    """The log index at which each Raft group served these reads and writes."""
    statement_count: int = 0


@dataclass(slots=True)
class LostRuns:
    """The history of a transaction whose latest attempts (runs) have all ended in a conflict."""

    age: Age
    outdated_count: int = 0
    """How many runs failed because a read was outdated, and not because an older writer had locked a document."""
    ended_ns: int = 0
    turn_ns: int = LEASE_NS
    granted_ns: int = 0
    """When the current run obtained the locks on `documents`, for which it had queued.

    0 if the run did not obtain the locks, or if no earlier run has failed because of an outdated read.
    """
    documents: Sequence[DocumentKey] = ()
    """The documents for which the next run has to queue."""


@dataclass(slots=True)
class SharedState:
    """The state that all transactions of a node share."""

    now_ns: Callable[[], int]
    memory: SharedBudget = field(default_factory=SharedBudget)
    change_logs: dict[str, tuple[GroupId | None, int]] = field(default_factory=dict)
    """For each database name: its primary shard, and until when its change log is known to be enabled."""


@dataclass(slots=True)
class InteractiveTransaction:
    shared: SharedState
    key: str
    """The idempotency key of the transaction's commit."""
    number: int
    """The transaction number, which increases within a session."""
    database: str
    started_ns: int
    user: str = ""
    record: DatabaseRecord | None = None
    """The database that had the name `database` when the first command ran.

    Safety: the commit must go to this database, because no other one has the idempotency key of an earlier attempt.
    """
    label: str = ""
    """The latest `comment` of a statement, which labels all writes of the transaction."""
    caller: Caller | None = None
    """The sender of the first command, with its rights at that time."""
    snapshot: TransactionSnapshot | None = None
    """The snapshot that all reads use. None for a serializable transaction, which reads the current state."""
    is_snapshot_unused: bool = False
    """Whether the snapshot may still be replaced by a newer one, because the client has seen no data from it.

    This is true only during the command that took the snapshot, until that command begins a write statement.
    """
    has_lost_snapshot: bool = False
    """Whether a run has failed because of its snapshot. A rerun then takes one that any replica can serve."""
    read_phase: ReadPhase | None = field(default_factory=ReadPhase)
    """None after the first write statement, and under snapshot isolation."""
    needs_change_log: bool = False
    """Whether the change log must be enabled before the next query. The commit validates queries against that log."""
    reads: list[TransactionRead] = field(default_factory=list)
    queries: dict[tuple[str, bytes, bool], TransactionRead] = field(default_factory=dict)
    """The first read of each distinct query. Repeating a query adds no new check.

    The key is the collection, the filter and projection, and whether other groups served the read than the first one.
    """
    revisions: dict[tuple[str, bytes], TransactionRead] = field(default_factory=dict)
    """The first read by id of each document, keyed by collection and id key."""
    checks_bytes: int = 0
    """The size of the filters of the checks."""
    passed: dict[GroupId, Index] = field(default_factory=dict)
    """For each group, the log index up to which the early conflict checks have passed.

    The commit does not rely on this.
    """
    moment_count: int = 0
    """The number of points in time that the reads observed. Each read, and each shard of a read, may differ."""
    writes: list[TransactionWrite] = field(default_factory=list)
    times_ms: list[int] = field(default_factory=list)
    """The `$$NOW` values of the latest statements that may have written the current time into a document."""
    has_driver: Callable[[], bool] | None = None
    """Returns whether the driver may still continue the transaction.

    None before the first write, and after a commit or an abort was requested.
    """
    wrote_ns: int = 0
    """When the latest write began."""
    on_stop: list[Callable[[], None]] = field(default_factory=list)
    """The functions to call when the transaction stops writing."""
    age: Age = ()
    """When the first run began."""
    lost: LostRuns | None = None
    """The conflicts of the earlier runs, and of this one once it has had one."""
    will_rerun: bool = False
    """Whether the transaction has ended with an error after which drivers run it again."""
    rejected_keys: Sequence[DocumentKey] = ()
    """The documents that the transaction could not lock, if that is what caused its conflict."""
    failed_checks: Sequence[TransactionCheck] = ()
    writer: Writer | None = None
    """Owns the transaction's advisory locks, which make other writers wait for the documents that it has written."""
    collations: dict[str, dict[str, Any] | None] = field(default_factory=dict)
    """The default collations of the collections that the transaction has used."""
    written: dict[str, WriteSet] = field(default_factory=dict)
    """The write set of each collection."""
    reserved_bytes: int = 0
    """The memory that this transaction has reserved from the budget for all open transactions, HELD_BYTES_MAX."""
    unchecked: UncheckedAccesses | None = None
    """The work that has not been checked for conflicts yet. None while no command is writing."""
    keeps_order: dict[str, bool] = field(default_factory=dict)
    """Whether each collection that the commit may create gets an insertion order."""
    is_sealed: bool = False
    """Whether the commit has started, and so may have been applied.

    From then on, a new write would be left out of the commit, and a new error would falsely imply that the commit
    failed.
    """
    is_committed: bool = False
    failure: str = ""
    """The error that aborted the transaction. Empty if there was none, or if the error is retryable."""
    byte_count: int = 0
    """The size of the documents and updates in the writes."""
    is_over: bool = False
    """Whether the transaction was aborted, has expired, or was superseded by a newer one in its session."""

    @property
    def session(self) -> str:
        return self.key.rpartition(":")[0]

    @property
    def is_writing(self) -> bool:
        """Whether the transaction still keeps the documents that it has written locked against other writers.

        The locks end when the driver is gone, so that a crashed application does not block others for a minute.
        """
        return self.has_driver is not None and self.has_driver()

    @property
    def has_unsharded_snapshot(self) -> bool:
        return self.snapshot is not None and not self.snapshot.is_sharded

    @property
    def checks(self) -> list[TransactionCheck]:
        return [read.check for read in self.reads]

    @property
    def uses_precise_read_sets(self) -> bool:
        """Whether the next query gets a narrow (precise) read set.

        Once the checks grow too large, queries get wide read sets, which take little space because repeated queries
        share one.
        """
        return self.checks_bytes < NARROW_READ_SET_BYTES_MAX

    @property
    def step_count(self) -> int:
        return len(self.reads) + len(self.writes)

    @property
    def expires_ns(self) -> int:
        return self.started_ns + LIFETIME_S_MAX * NS_PER_S + self.step_count * LIFETIME_PER_STEP_MS * NS_PER_MS

    def take_over_from(self, previous: InteractiveTransaction) -> None:
        """If this is probably a rerun of the session's `previous` transaction, inherit its conflict history."""
        if previous.will_rerun and previous.database == self.database:
            self.lost, has_only_read = previous.lost, previous.read_phase is not None
            self.read_phase = ReadPhase(needs_snapshot=has_only_read, wants_snapshot=has_only_read)
            self.has_lost_snapshot = previous.has_lost_snapshot

    def record_time(self, now_ms: int) -> None:
        """Remember a statement's `$$NOW`, which the statement may have written into a document.

        The commit runs later, with a different `$$NOW`. A validator or a grant that compares the written field with
        `$$NOW` therefore needs the statement's time.
        """
        if now_ms not in self.times_ms:
            self.times_ms = [*self.times_ms[1 - STATEMENT_TIMES_MAX :], now_ms]

    def record_reached(self, indexes: Snapshot) -> None:
        """Record the log indexes at which a write statement has read, for the next conflict check."""
        if self.unchecked is not None:
            self.unchecked.reached.update(indexes)

    def stop_writing(self) -> None:
        """Release the transaction's locks on documents, so that the writers that wait for them can proceed."""
        self.has_driver = self.writer = None
        while self.on_stop:
            self.on_stop.pop()()

    def is_read_from_own_database(self, read: Request) -> bool:
        """Return whether a read was served by this transaction's database, and by no other."""
        record = self.record
        if record is None or not read.report.indexes:
            return False
        return dict(read.report.indexes).keys() <= {record.group, *record.parts}

    def check_open(self) -> None:
        """Reject a command that arrives after the transaction has ended.

        Raises:
            NoSuchTransaction: the commit has started, or the transaction has expired or was aborted.
            TransactionFailed: a non-retryable error has ended it.
        """
        if self.is_over or self.is_sealed:
            raise no_such_transaction_error(self.key)
        if self.failure:
            self.check_not_failed()

    def check_capacity(self, writes: Sequence[BufferedWrite]) -> None:
        """Raise TooLarge if adding these writes would make the commit exceed the limits of a command."""
        LARGE_LIMITS.check_counts(0, len(self.writes) + len(writes))
        LARGE_LIMITS.check_bytes(self.byte_count + sum([write.item.byte_count for write in writes]))

    def check_not_failed(self) -> None:
        if self.failure:
            raise TransactionFailed(f"an error has ended the transaction: {self.failure}")

    def check_same_rights(self, command: RequestOwner) -> None:
        """Raise a write conflict if the caller no longer has all the rights that it had when the transaction began.

        A grant can depend on a lookup, which is a query for values such as the user's teams. This method also replaces
        the lookup results in `command.request` with the results from the start of the transaction, so that the grants
        cover the same documents in all statements and in the commit.
        """
        caller = command.request.caller
        if caller is None or caller is self.caller:
            return
        if not self.is_sealed and not has_kept_rights(caller, self.caller):
            raise WriteConflict("your grants have changed since the transaction began")
        command.request = command.request._replace(caller=caller.with_bindings_of(self.caller))

    def buffer_writes(
        self, written: WriteSet, writes: Sequence[BufferedWrite], moves: Sequence[UniqueValueDelta]
    ) -> None:
        """Buffer valid writes for the commit, and make them visible to the transaction's later reads.

        Raises:
            OverBudget: the node's memory limit for all open transactions would be exceeded.
            NoSuchTransaction: the transaction has ended in the meantime.
        """
        if self.is_over:
            raise no_such_transaction_error(self.key)
        sent_bytes = kept_bytes = 0
        for write, move in zip(writes, moves, strict=True):
            sent_bytes += write.item.byte_count
            if write.before and write.key not in written.documents:
                kept_bytes += len(write.before)
            if write.after and write.item.change is not None:
                kept_bytes += len(write.after)
            if values := (*move.taken, *move.given_up):
                kept_bytes += UNIQUE_VALUE_OVERHEAD_BYTES * len(values) + sum(map(len, values))
        self.reserve_memory(sent_bytes + kept_bytes)
        self.byte_count += sent_bytes
        for write, move in zip(writes, moves, strict=True):
            self.writes.append(TransactionWrite(written.collection, write.item))
            written.add(write, move)

    def record_read(
        self, collection: str, filter: JsonValue, read: Request, projection: ReadProjection | None = None
    ) -> TransactionRead:
        """Add a commit check that no document matching `filter` was added, removed or changed since a read.

        Raises:
            TooLarge: the commit would have more checks than one command can hold.
            OverBudget: the node's memory limit for all open transactions would be exceeded.
        """
        since = read.report.oldest or read.report.indexes
        self.moment_count += max(1, len(since)) + (since != read.report.indexes)
        text = encode_json(filter) + (b"" if projection is None else encode_json(projection))
        first = self.queries.get((collection, text, False))
        key = collection, text, first is not None and _is_served_by_other_groups(first, read)
        # An ended transaction has no commit, so nothing would release its bytes.
        if self.is_over:
            raise no_such_transaction_error(self.key)
        if key not in self.queries:
            check = TransactionCheck(
                collection, None, checks.unchanged_check(extract_portable_conditions(filter), since, projection)
            )
            self.queries[key] = self._add_read(TransactionRead(check, since), len(text))
        if self.unchecked is not None:
            self.unchecked.reads.append(self.queries[key])
        return self.queries[key]

    def record_revision(
        self, collection: str, id: DocumentId, key: bytes, revision: int, since: Snapshot
    ) -> TransactionRead:
        """Add a commit check that a document, whose id key is `key`, still has a revision, or is still absent.

        Raises the same errors as `record_read`.
        """
        self.moment_count += 1
        if self.is_over:
            raise no_such_transaction_error(self.key)
        check = TransactionCheck(collection, id, checks.revision_check(key, revision))
        recorded = TransactionRead(check, since)
        first = self.revisions.get((collection, key))
        # Safety: check every distinct result, not just the first. A document that was absent and then present may be
        # absent again at the commit.
        if first is None or first.check.check != check.check:
            first = self.revisions.setdefault((collection, key), self._add_read(recorded, len(key)))
        if self.unchecked is not None:
            self.unchecked.reads.append(first)
        return recorded

    def _add_read(self, read: TransactionRead, byte_count: int) -> TransactionRead:
        count_max = LARGE_LIMITS.check_count
        if len(self.reads) >= count_max or self.checks_bytes + byte_count > ATOMIC_BATCH_BYTES_MAX:
            raise TooLarge("what a transaction reads", limit=count_max, unit="different queries, or 8 MiB of them")
        self.reserve_memory(byte_count)
        self.reads.append(read)
        self.checks_bytes += byte_count
        return read

    def reserve_memory(self, byte_count: int) -> None:
        if not self.shared.memory.admits_user(self.user, byte_count, HELD_BYTES_MAX):
            raise OverBudget(f"the open transactions of this node would hold more than {HELD_BYTES_MAX} bytes")
        self.shared.memory.take(self.user, byte_count)
        self.reserved_bytes += byte_count

    def mark_committed(self) -> None:
        """Drop everything but the fact that the transaction committed."""
        self.release()
        self.is_committed = True

    def abort(self) -> None:
        self.release()
        self.is_over = True

    def release(self) -> None:
        """Release the transaction's memory, its locks on documents, and its snapshot."""
        self.shared.memory.release(self.user, self.reserved_bytes)
        self.writes, self.written, self.unchecked = [], {}, None
        self.reads, self.queries, self.revisions = [], {}, {}
        self.byte_count = self.checks_bytes = self.reserved_bytes = 0
        self.stop_writing()
        if self.snapshot is not None:
            self.snapshot.close()


def no_such_transaction_error(key: str) -> NoSuchTransaction:
    """Return the error for a transaction that is unknown to this node and has had no effect."""
    detail = (
        f"Given transaction number does not match any in-progress transactions: {key.rpartition(':')[2]}. "
        f"It has ended, has taken more than {LIFETIME_S_MAX} seconds, or has lost its node"
    )
    return NoSuchTransaction(detail)


def drop_read_barriers(request: Request) -> None:
    """Clear a command's cached read barriers, so that its next read waits for a new one."""
    if request.barriers:
        request.barriers.clear()


def _is_served_by_other_groups(first: TransactionRead, read: Request) -> bool:
    """Return whether a repeated query was served by none of the groups that served it the first time.

    Safety: such a query needs its own check. A database can be renamed and then renamed back. Its change log does not
    show that, so the first check would still pass.
    """
    return dict(first.since).keys() & dict(read.report.indexes).keys() <= {CATALOG_GROUP}
