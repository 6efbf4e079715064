"""The open transactions of a node, each with its reads and its buffered writes.

Transactions are optimistic: nothing is written before the commit. Writes are buffered here, and the transaction's later
reads see them as if they had been applied. The commit is a single database command, which applies all the writes if its
checks hold, and none of them otherwise. Most conflicts are detected earlier (see `write_conflicts`).

Under snapshot isolation, only the written documents have checks (`snapshot_isolation`, `first_committer`). In a
serializable transaction, each read has one. If it only reads, it needs no commit (`database.transaction_snapshots`).

A driver sends all commands of a transaction to one node. If that node is lost, another node finds the outcome by the
commit's idempotency key (`commands.commits`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, Final, TypeAlias

from raftdoc.access.caller import Caller, has_kept_rights
from raftdoc.database.reads.queries import rejected_write_position
from raftdoc.database.statements.commits import TransactionCheck, TransactionRead, TransactionWrite
from raftdoc.database.transaction_snapshots import ReadPhase, Snapshot
from raftdoc.database.waits.leader import LEASE_NS
from raftdoc.database.waits.writers import Writer
from raftdoc.document import DocumentId, JsonValue, encode_json
from raftdoc.errors import Compacted, Conflict, NotFound, OverBudget, RaftdocError, TooLarge
from raftdoc.gateway.protocol.failures import (
    ILLEGAL_OPERATION,
    NO_SUCH_TRANSACTION,
    TRANSIENT_TRANSACTION_LABEL,
    WRITE_CONFLICT,
    CommandRefused,
    snapshot_too_old_error,
)
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import CommandHandler, MongoCommand
from raftdoc.gateway.transactions.snapshot_isolation import ExactnessForecasts, TransactionSnapshot
from raftdoc.gateway.transactions.unique_values import UniqueValueDelta
from raftdoc.gateway.transactions.write_set import BufferedWrite, WriteSet
from raftdoc.ids import CATALOG_GROUP, GroupId, Index
from raftdoc.limits import ATOMIC_BATCH_BYTES_MAX, MIB, NS_PER_MS, NS_PER_S
from raftdoc.node.wait_table import Age, DocumentKey
from raftdoc.primitives.shared_budget import SharedBudget
from raftdoc.query.filters.portable import extract_portable_conditions
from raftdoc.read_sets.dependencies import NARROW_READ_SET_BYTES_MAX
from raftdoc.read_sets.projections import ReadProjection
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.transactions import checks
from raftdoc.statemachine.transactions.transaction_limits import LARGE_LIMITS

LIFETIME_S_MAX: Final = 60
"""The lifetime of a transaction. Drivers expect it to expire after a minute."""
LIFETIME_PER_STEP_MS: Final = 2
"""Each read and write extends a transaction's lifetime by this much, so that size alone cannot expire it."""
TRANSACTIONS_MAX: Final = 10_000
TRANSACTION_FIELDS: Final = frozenset({"lsid", "txnNumber", "autocommit", "startTransaction"})
HELD_BYTES_MAX: Final = 256 * MIB
"""The memory limit for the writes, pre-images, filters and queued commands of all open transactions."""
UNIQUE_VALUE_OVERHEAD_BYTES: Final = 100
"""The memory charged for a unique value, besides its key."""
STATEMENT_TIMES_MAX: Final = 64
"""A document that is invalid at the time of the commit is validated again for each of these times."""
CONTENDED_NS: Final = 10 * NS_PER_S
"""How long a collection counts as contended after a rerun. If that prevents all conflicts, it costs one rerun."""

SessionPattern: TypeAlias = tuple[str | None, str | None]
"""A `MongoCommand.logical_session` and the name of a user. None matches any."""


@dataclass(slots=True)
class UncheckedAccesses:
    """The current command's reads and writes since its last conflict check. See `write_conflicts`."""

    unheld: dict[GroupId, list[DocumentKey]] = field(default_factory=dict)
    """For each group, the ids and unique values that the transaction has written, but does not hold yet."""
    reads: list[TransactionRead] = field(default_factory=list)
    reached: dict[GroupId, Index] = field(default_factory=dict)
    """The log index at which each Raft group served these reads and writes."""
    statement_count: int = 0


@dataclass(slots=True)
class LostRuns:
    """The consecutive runs of one transaction that have ended in a conflict. See `reruns`."""

    age: Age
    outdated_count: int = 0
    """The number of runs that lost because a read was outdated, and not to an older writer's hold."""
    ended_ns: int = 0
    turn_ns: int = LEASE_NS
    granted_ns: int = 0
    """When the current run got its turn, or 0 if it has none or no run has been outdated."""
    documents: Sequence[DocumentKey] = ()
    """The documents for which the next run has to queue."""


@dataclass(slots=True)
class OpenTransaction:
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
    caller: Caller | None = None
    """The sender of the first command, with its rights at that time."""
    """The transaction limits of the cluster version, set by the first command."""
    snapshot: TransactionSnapshot | None = None
    """What all reads see. None for a serializable transaction, which reads the current state."""
    has_lost_snapshot: bool = False
    """Whether a run has failed because of its snapshot. A rerun then takes one that any replica can serve."""
    read_phase: ReadPhase | None = field(default_factory=ReadPhase)
    """None after the first write statement, and under snapshot isolation."""
    before_query: Callable[[MongoCommand, str], Awaitable[None]] | None = None
    """Prepares the database for validating a query on a collection. None if no preparation is needed."""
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
    """The times of the latest statements that may have stored theirs. See `record_time`."""
    has_driver: Callable[[], bool] | None = None
    """Returns whether the driver may still continue the transaction.

    None before the first write, and after a commit or an abort was requested.
    """
    on_stop: list[Callable[[], None]] = field(default_factory=list)
    """The functions to call when the transaction stops writing."""
    age: Age = ()
    """When the first run began."""
    lost: LostRuns | None = None
    """The conflicts of the earlier runs, and of this one once it has had one."""
    will_rerun: bool = False
    """Whether the transaction has ended with an error after which drivers run it again."""
    rejected_keys: Sequence[DocumentKey] = ()
    """The keys on which the transaction could not take holds."""
    failed_checks: Sequence[TransactionCheck] = ()
    writer: Writer | None = None
    """Has the holds on the documents that the transaction has written."""
    collations: dict[str, dict[str, Any] | None] = field(default_factory=dict)
    """The default collations of the collections that the transaction has used."""
    written: dict[str, WriteSet] = field(default_factory=dict)
    """The write set of each collection."""
    written_bytes: int = 0
    """The size of the documents and unique values in the write sets that `byte_count` does not include."""
    unchecked: UncheckedAccesses | None = None
    """The work that has not been checked for conflicts yet. None while no command is writing."""
    made: list[tuple[CommandHandler, Body]] = field(default_factory=list)
    """The deferred commands that create collections and indexes, with their handlers.

    The commit runs them before the writes.
    """
    made_bytes: int = 0
    keeps_order: dict[str, bool] = field(default_factory=dict)
    """Whether each collection that the commit may create gets an insertion order."""
    is_assigned: bool = False
    """Whether the database has recorded that this node owns the transaction."""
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
    command_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Serializes the commands, because each computes its writes from the results of the earlier ones."""
    waiting_count: int = 0
    """The number of commands that wait for their turn."""

    @property
    def session(self) -> str:
        return self.key.rpartition(":")[0]

    @property
    def recovery_token(self) -> Body:
        """Identifies the database in which another node can look up the commit.

        It includes the group, which stays the same if the database is renamed.
        """
        return {"database": self.database, "group": None if self.record is None else self.record.group}

    @property
    def is_writing(self) -> bool:
        """Whether the transaction still holds the documents that it has written.

        The holds lapse when the driver is gone, so that a crashed application does not block others for a minute.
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

    def record_time(self, now_ms: int) -> None:
        """Let validators and grants take a statement's time as the present, although its writes are applied later."""
        if now_ms not in self.times_ms:
            self.times_ms = [*self.times_ms[1 - STATEMENT_TIMES_MAX :], now_ms]

    def stop_writing(self) -> None:
        """Release all holds."""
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
            CommandRefused: the commit has started, or the transaction has expired, was aborted or has failed.
        """
        if self.is_over or self.is_sealed:
            raise no_such_transaction_error(self.key)
        self.check_not_failed()

    def check_capacity(self, writes: Sequence[BufferedWrite]) -> None:
        """Check that the transaction can take more writes.

        Raises:
            TooLarge: the commit would exceed the size limit of a command.
            CommandRefused: the transaction has ended in the meantime.
        """
        self.check_open()
        LARGE_LIMITS.check_counts(0, len(self.writes) + len(writes))
        LARGE_LIMITS.check_bytes(self.byte_count + sum([write.item.byte_count for write in writes]))

    def check_not_failed(self) -> None:
        """Reject a command that arrives after a non-retryable error aborted the transaction.

        The error has no transient label. With one, a driver would retry the transaction for two minutes, and hit the
        same error each time.

        Raises:
            CommandRefused: the transaction has failed.
        """
        if self.failure:
            raise CommandRefused(f"an error has ended the transaction: {self.failure}", NO_SUCH_TRANSACTION)

    def check_same_rights(self, command: MongoCommand) -> None:
        """Raise a write conflict if the grants have changed, or a lookup has lost a value. Otherwise give the command
        the values that the transaction began with, so that all statements and the commit see the same documents.
        """
        caller = command.request.caller
        if caller is None or caller is self.caller:
            return
        if not self.is_sealed and not has_kept_rights(caller, self.caller):
            raise write_conflict_error(Conflict("your grants have changed since the transaction began"))
        command.request = command.request._replace(caller=caller.with_bindings_of(self.caller))

    def check_database(self, name: str) -> None:
        """Reject a command for another database.

        Raises:
            CommandRefused: the transaction belongs to another database.
        """
        if name != self.database:
            detail = (
                f"a transaction cannot span databases, and this one began in {self.database}: keep the collections in "
                "one database, which can be sharded, or use one transaction for each database"
            )
            raise CommandRefused(detail, ILLEGAL_OPERATION)


class TransactionRegistry:
    """The open and the recently ended transactions of this node, one for each session."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self._now_ns = now_ns
        self._known: dict[tuple[str, str], OpenTransaction] = {}
        self._counts, self._bytes = SharedBudget(), SharedBudget()
        """The number of each user's known transactions, and the bytes that they hold."""
        self.contended_ns: dict[tuple[str, str], int] = {}
        """For each database and collection, when a transaction last committed after a conflict in it."""
        self.exactness = ExactnessForecasts()
        self.started_count = 0
        self.committed_count = 0

    @property
    def count(self) -> int:
        return len(self._known)

    @property
    def open_count(self) -> int:
        return sum(not (each.is_over or each.is_committed or each.failure) for each in self._known.values())

    def get_or_begin(self, command: MongoCommand, database: str) -> OpenTransaction:
        """Return a command's transaction. If this is the first command, begin the transaction in `database`.

        Safety: each transaction number is started only once. If a driver sends commands concurrently, several may have
        `startTransaction`. Restarting the transaction would lose the writes of the other commands, which the client
        considers done.

        Raises:
            CommandRefused: the transaction no longer exists.
        """
        session, key = _session_key_of(command), command.idempotency_key
        if key is None:
            raise CommandRefused("a command of a transaction must have an lsid and a txnNumber", ILLEGAL_OPERATION)
        number, known = command.body["txnNumber"], self._known.get(session)
        if command.body.get("startTransaction") and (known is None or known.number < number):
            begun = OpenTransaction(key, number, database, self._now_ns(), session[1])
            if known is not None and known.will_rerun and known.database == database:
                begun.lost, has_only_read = known.lost, known.read_phase is not None
                begun.read_phase = ReadPhase(needs_snapshot=has_only_read, wants_snapshot=has_only_read)
                begun.has_lost_snapshot = known.has_lost_snapshot
            if command.session.is_load_balanced:
                # The driver sends the whole transaction over this connection, and no other one in the meantime.
                command.session.on_close = partial(self._abort_unless_sealed, begun)
            return self._begin(session, begun)
        found = self.find(command)
        if found is None:
            raise no_such_transaction_error(key)
        found.check_open()
        return found

    def get_for_running_command(self, command: MongoCommand) -> OpenTransaction | None:
        """Return the transaction of a running command, or None if the command is not in a transaction.

        Raises:
            CommandRefused: the transaction has ended. The command must not continue as if it were outside a
                transaction.
        """
        if not command.is_in_transaction:
            return None
        found = self.find(command)
        if found is None:
            raise no_such_transaction_error(command.idempotency_key or "")
        return found

    def find(self, command: MongoCommand) -> OpenTransaction | None:
        """Return the session's transaction if it has the command's number and has not ended, otherwise None."""
        if "autocommit" not in command.body:
            return None
        found = self._known.get(_session_key_of(command))
        return found if found is not None and found.key == command.idempotency_key and not found.is_over else None

    def buffer_writes(
        self,
        transaction: OpenTransaction,
        written: WriteSet,
        writes: Sequence[BufferedWrite],
        moves: Sequence[UniqueValueDelta],
    ) -> None:
        """Buffer valid writes for the commit, and make them visible to the transaction's later reads.

        Raises:
            OverBudget: the node's memory limit for all open transactions would be exceeded.
            CommandRefused: the transaction has ended in the meantime.
        """
        if transaction.is_over:
            raise no_such_transaction_error(transaction.key)
        sent_bytes = sum([write.item.byte_count for write in writes])
        byte_count = sum([len(write.before or b"") for write in writes if write.key not in written.documents])
        byte_count += sum([len(write.after or b"") for write in writes if write.item.change is not None])
        byte_count += sum(
            [UNIQUE_VALUE_OVERHEAD_BYTES + len(value) for move in moves for values in move for value in values]
        )
        self._reserve_memory(transaction, sent_bytes + byte_count)
        transaction.byte_count += sent_bytes
        transaction.written_bytes += byte_count
        transaction.writes += [TransactionWrite(written.collection, write.item) for write in writes]
        written.add(writes, moves)

    def record_read(
        self,
        transaction: OpenTransaction,
        collection: str,
        filter: JsonValue,
        read: Request,
        projection: ReadProjection | None = None,
    ) -> TransactionRead:
        """Add a commit check that no document matching `filter` was added, removed or changed since a read.

        Raises:
            TooLarge: the commit would have more checks than one command can hold.
            OverBudget: the node's memory limit for all open transactions would be exceeded.
        """
        since = read.report.oldest or read.report.indexes
        transaction.moment_count += max(1, len(since)) + (since != read.report.indexes)
        text = encode_json(filter) + (b"" if projection is None else encode_json(projection))
        first = transaction.queries.get((collection, text, False))
        key = collection, text, first is not None and _is_served_by_other_groups(first, read)
        # An ended transaction has no commit, so nothing would release its bytes.
        if transaction.is_over:
            raise no_such_transaction_error(transaction.key)
        if key not in transaction.queries:
            check = TransactionCheck(
                collection, None, checks.unchanged_check(extract_portable_conditions(filter), since, projection)
            )
            transaction.queries[key] = self._add_read(transaction, TransactionRead(check, since), len(text))
        if transaction.unchecked is not None:
            transaction.unchecked.reads.append(transaction.queries[key])
        return transaction.queries[key]

    def record_revision(
        self, transaction: OpenTransaction, collection: str, id: DocumentId, key: bytes, revision: int, since: Snapshot
    ) -> TransactionRead:
        """Add a commit check that a document, whose id key is `key`, still has a revision, or is still absent.

        Raises the same errors as `record_read`.
        """
        transaction.moment_count += 1
        if transaction.is_over:
            raise no_such_transaction_error(transaction.key)
        check = TransactionCheck(collection, id, checks.revision_check(key, revision))
        recorded = TransactionRead(check, since)
        first = transaction.revisions.get((collection, key))
        # Safety: check every distinct result, not just the first. A document that was absent and then present may be
        # absent again at the commit.
        if first is None or first.check.check != check.check:
            first = transaction.revisions.setdefault((collection, key), self._add_read(transaction, recorded, len(key)))
        if transaction.unchecked is not None:
            transaction.unchecked.reads.append(first)
        return recorded

    def _add_read(self, transaction: OpenTransaction, read: TransactionRead, byte_count: int) -> TransactionRead:
        count_max = LARGE_LIMITS.check_count
        if len(transaction.reads) >= count_max or transaction.checks_bytes + byte_count > ATOMIC_BATCH_BYTES_MAX:
            raise TooLarge("what a transaction reads", limit=count_max, unit="different queries, or 8 MiB of them")
        self._reserve_memory(transaction, byte_count)
        transaction.reads.append(read)
        transaction.checks_bytes += byte_count
        return read

    def defer_to_commit(self, transaction: OpenTransaction, handle: CommandHandler, command: MongoCommand) -> None:
        """Defer a command to the commit, which runs it outside the transaction.

        Raises:
            OverBudget: the node's memory limit for all open transactions would be exceeded.
            CommandRefused: the transaction has ended in the meantime.
        """
        transaction.check_open()
        self._reserve_memory(transaction, command.size)
        body = {name: value for name, value in command.body.items() if name not in TRANSACTION_FIELDS}
        transaction.made.append((handle, body))
        transaction.made_bytes += command.size

    def mark_committed(self, transaction: OpenTransaction) -> None:
        """Drop everything but the fact that the transaction committed."""
        self._release_memory(transaction)
        self.committed_count += not transaction.is_committed
        transaction.is_committed = True
        if transaction.snapshot is not None:
            self.exactness.record_commit(transaction.snapshot, self._now_ns())
        for collection, _ in () if transaction.lost is None else transaction.lost.documents:
            self.contended_ns[transaction.database, collection] = self._now_ns()

    def abort(self, command: MongoCommand) -> None:
        """Abort a command's transaction. Only its number is kept, so that a late command cannot restart it."""
        found = self.find(command)
        if found is not None:
            self._release_memory(found)
            found.is_over = True

    def abort_sessions(self, patterns: Sequence[Sequence[str | None]]) -> None:
        """Abort the transactions whose session matches a `SessionPattern`, unless their commit has started."""
        wanted = {*map(tuple, patterns)}
        # Every driver ends its sessions when it closes, so that must not scan all transactions.
        for session, user in self._known if any(None in each for each in wanted) else self._known.keys() & wanted:
            transaction = self._known[session, user]
            is_named = not wanted.isdisjoint([(session, user), (session, None), (None, user), (None, None)])
            if is_named:
                self._abort_unless_sealed(transaction)

    def _abort_unless_sealed(self, transaction: OpenTransaction) -> None:
        if not transaction.is_sealed:
            self._release_memory(transaction)
            transaction.is_over = True

    def release_holds(self, command: MongoCommand) -> None:
        """Release the holds of a transaction whose commit or abort may have failed.

        The driver either considers the transaction ended, or retries on another node.
        """
        found = self.find(command)
        if found is not None:
            found.stop_writing()

    def fail(self, command: MongoCommand, failure: str) -> None:
        """Abort a command's transaction because of a non-retryable error."""
        found = self.find(command)
        if found is not None:
            self._release_memory(found)
            found.failure = failure

    def evict_expired(self) -> None:
        """Evict expired transactions."""
        self.exactness.evict_expired(self._now_ns())
        recent_ns = self._now_ns() - CONTENDED_NS
        self.contended_ns = {name: then for name, then in self.contended_ns.items() if then > recent_ns}
        oldest_ns = self._now_ns() - LIFETIME_S_MAX * NS_PER_S
        for session, transaction in list(self._known.items()):
            if transaction.started_ns + transaction.step_count * LIFETIME_PER_STEP_MS * NS_PER_MS < oldest_ns:
                self._evict(session)

    def _begin(self, session: tuple[str, str], begun: OpenTransaction) -> OpenTransaction:
        self._evict(session)
        if len(self._known) >= TRANSACTIONS_MAX:
            # Evict the oldest finished transactions. The database still has the outcomes of their commits.
            ended = (name for name, each in self._known.items() if each.is_over or each.is_committed or each.failure)
            for name in list(islice(ended, len(self._known) + 1 - TRANSACTIONS_MAX)):
                self._evict(name)
        if not self._counts.admits_user(begun.user, 1, TRANSACTIONS_MAX):
            raise OverBudget(f"this node is at its limit of {TRANSACTIONS_MAX} open transactions")
        self._counts.take(begun.user, 1)
        self._known[session] = begun
        self.started_count += 1
        return begun

    def _evict(self, session: tuple[str, str]) -> None:
        forgotten = self._known.pop(session, None)
        if forgotten is not None:
            forgotten.is_over = True
            self._counts.release(forgotten.user, 1)
            self._release_memory(forgotten)

    def _reserve_memory(self, transaction: OpenTransaction, byte_count: int) -> None:
        if not self._bytes.admits_user(transaction.user, byte_count, HELD_BYTES_MAX):
            raise OverBudget(f"the open transactions of this node would hold more than {HELD_BYTES_MAX} bytes")
        self._bytes.take(transaction.user, byte_count)

    def _release_memory(self, transaction: OpenTransaction) -> None:
        self._bytes.release(transaction.user, transaction.byte_count + transaction.checks_bytes)
        self._bytes.release(transaction.user, transaction.made_bytes + transaction.written_bytes)
        transaction.writes, transaction.written, transaction.made = [], {}, []
        transaction.reads, transaction.queries, transaction.revisions = [], {}, {}
        transaction.byte_count = transaction.written_bytes = transaction.checks_bytes = transaction.made_bytes = 0
        transaction.unchecked = None
        transaction.stop_writing()
        if transaction.snapshot is not None:
            if transaction.snapshot.is_sharded and not transaction.snapshot.is_closed:
                self.exactness.record_end(transaction.snapshot, self._now_ns())
            transaction.snapshot.close()


def no_such_transaction_error(key: str) -> CommandRefused:
    """Return the error for a transaction that is unknown to this node and has had no effect."""
    detail = (
        f"Given transaction number does not match any in-progress transactions: {key.rpartition(':')[2]}. "
        f"It has ended, has taken more than {LIFETIME_S_MAX} seconds, or has lost its node"
    )
    return CommandRefused(detail, NO_SUCH_TRANSACTION, labels=(TRANSIENT_TRANSACTION_LABEL,))


def write_conflict_error(error: RaftdocError) -> CommandRefused:
    """Return the error that makes a driver retry a transaction after a write conflict."""
    return CommandRefused(f"WriteConflict: {error.detail}", WRITE_CONFLICT, labels=(TRANSIENT_TRANSACTION_LABEL,))


@contextmanager
def translate_pending_write_errors(write_count: int | None = None) -> Iterator[None]:
    """Wrap a read that applies buffered writes, and turn a failure of one of them into a write conflict.

    This covers the first `write_count` writes (all of them if None), which were valid when they were buffered.

    Raises:
        CommandRefused: one of those writes is no longer valid.
    """
    try:
        yield
    except RaftdocError as error:
        position = rejected_write_position(error)
        if position is None:
            raise
        # The read may include only some of the buffered writes, so this position means nothing to the client.
        error.detail = error.detail.removeprefix(f"pending write {position + 1}, ")
        if write_count is not None and position >= write_count:
            raise
        raise write_conflict_error(error) from None


@contextmanager
def translate_snapshot_errors() -> Iterator[None]:
    """Wrap a read of a transaction's snapshot, and make the driver rerun the transaction if the snapshot is lost."""
    try:
        yield
    except Compacted as error:
        raise snapshot_too_old_error(error, is_in_transaction=True) from None
    except NotFound as error:
        if error.what == "database":
            raise write_conflict_error(error) from None
        raise


def _is_served_by_other_groups(first: TransactionRead, read: Request) -> bool:
    """Return whether a repeated query was served by none of the groups that served it the first time.

    Safety: such a query needs its own check. A database can be renamed and then renamed back. Its change log does not
    show that, so the first check would still pass.
    """
    return dict(first.since).keys() & dict(read.report.indexes).keys() <= {CATALOG_GROUP}


def _session_key_of(command: MongoCommand) -> tuple[str, str]:
    """Return the key of a session, which includes its user."""
    caller = command.session.caller
    return command.logical_session, "" if caller is None else caller.name
