"""Drafts: snapshots with extra writes, which are applied as usual but only in memory.

    draft = machine.open_draft()
    outcome = draft.apply_command(command)  # a TRANSACTION without checks
    with_them = draft.reader()              # if that was ok; the caller closes the reader, or else the draft

Every query plan and every index therefore reads exactly what it would read after the commit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeVar

import msgpack

from raftdoc.errors import InvalidRequest
from raftdoc.ids import Index
from raftdoc.limits import KIB
from raftdoc.query.plans.insertion_order import UNCOMMITTED_NUMBER_MIN
from raftdoc.statemachine.changes.retention import ChangeLog
from raftdoc.statemachine.changes.rewind import OldDocuments, WantedDocuments, restore_documents, rewind
from raftdoc.statemachine.changes.since import build_read_to_validate, find_affected_queries
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.commands.ops import Command, Op, command_from_array, decode
from raftdoc.statemachine.commands.transactions import finish
from raftdoc.statemachine.database_slice import EMPTY_OPTIONS, DatabaseSlice
from raftdoc.statemachine.effort import UNLIMITED_EFFORT, EffortExceeded
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.reader import DatabaseReader
from raftdoc.statemachine.refusal import CommandRejected, RetryableConflict
from raftdoc.statemachine.staging import TransactionLocks
from raftdoc.statemachine.transactions.handlers import validate_checks
from raftdoc.statemachine.transactions.locks import validate_against_locks
from raftdoc.storage.engine import Engine, EngineReads, EngineSnapshot
from raftdoc.storage.overlay import OverlaidSnapshot

A = TypeVar("A")
T = TypeVar("T")

INLINE_COMMAND_BYTES_MAX: Final = 8 * KIB
INLINE_EFFORT_MAX: Final = 500
INLINE_READ_BYTES_MAX: Final = 64 * KIB
RECHECK_BUDGET_FACTOR: Final = 4
"""The recheck of a transaction's reads gets this many inline budgets. Under contention it runs at each write, often
exceeds one budget, and would start over in a thread that has to wait for the GIL.
"""
READ_BYTES_MIN: Final = 512
"""The minimum number of bytes charged for one record or query."""
FIRST_DRAFT_COLLECTION_ID: Final = 1 << 31
"""The first id for collections that exist only in a draft. The primary shard assigns real ids from 1 upward."""
ORDERED_OPTIONS: Final = b'{"insertion_order":true}'
ORDER_PREFIX: Final = b"order:"


class DraftOrder(NamedTuple):
    """Where a transaction's documents are in the insertion order. Its pending writes carry this as their `answer`.

    The writes do not show the order, because a read has only their net effect on the documents that it can match.
    """

    ordered: Sequence[str] = ()
    """The collections that the commit creates with an insertion order, if they are missing."""
    positions: Sequence[tuple[str, bytes, int]] = ()
    """(collection, id key, position of the document's last insert in the transaction, from 1). With the position 0, a
    document stays where it is stored, even if the writes delete and insert it.
    """
    times_ms: Sequence[int] = ()
    """The `$$NOW` time of each statement in the transaction. A validator that uses `$$NOW` accepts a write if the write
    is valid at any of these times.
    """

    def encode(self) -> bytes:
        # Omit `times_ms` if it is empty, because a node of 0.6.0 rejects that field.
        return b"".join([ORDER_PREFIX, msgpack.packb(self if self.times_ms else self[:-1])])


class DraftSlice(DatabaseSlice):
    """The slice of a draft, which may run in a different thread from apply.

    Its partial indexes therefore get their own filter objects: a filter keeps internal evaluation counters, and those
    affect which documents an index includes.
    """

    needs_permits = False
    is_draft = True

    def collection(self, name: str) -> Collection | None:
        is_known = name in self.touched
        collection = super().collection(name)
        if collection is not None and not is_known:
            for index in collection.indexes:
                if index.definition.partial is not None:
                    index.maker = index.definition.create_key_maker()
        return collection


class _BudgetedReads:
    """An EngineReads that raises EffortExceeded once it has read more than the event loop has time for."""

    __slots__ = ("_bytes_left", "_snapshot")

    def __init__(self, snapshot: EngineSnapshot, bytes_max: int) -> None:
        self._snapshot = snapshot
        self._bytes_left = bytes_max

    def get(self, key: bytes) -> bytes | None:
        value = self._snapshot.get(key)
        self._charge_read(value or b"")
        return value

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return [self.get(key) for key in keys]

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        for pair in self._snapshot.scan(start, stop, reverse=reverse):
            self._charge_read(pair[1])
            yield pair

    def _charge_read(self, value: bytes) -> None:
        self._bytes_left -= max(len(value), READ_BYTES_MIN)
        if self._bytes_left < 0:
            raise EffortExceeded


class Draft:
    """A database snapshot with uncommitted writes. Usable from any thread, but from only one at a time."""

    def __init__(
        self,
        engine: Engine,
        snapshot: EngineSnapshot,
        begin: Callable[[EngineReads], DatabaseSlice],
        log: ChangeLog | None,
    ) -> None:
        """`begin` returns a slice that reads from the snapshot."""
        self._engine = engine
        self._log = log
        self._snapshot = snapshot
        self._target = begin(OverlaidSnapshot(snapshot, {}))
        staged = self._target.staged
        self.applied_index = staged.index
        """The last entry in the state from which the draft was created."""
        # Advance the log index, so that the draft's writes are later than everything stored.
        staged.index = Index(staged.index + 1)
        self.creates_collections = False
        """Whether the missing collections of a transaction are added first. A shard's writes cannot create them."""

    def rewind(self, index: Index, wanted: WantedDocuments) -> None:
        """Rewind to the state after entry `index`. Call this before any write. See `changes.rewind`."""
        rewind(self._target, self._log, index, wanted)

    def rewind_inline(self, index: Index, wanted: WantedDocuments) -> bool:
        """Fast path of `rewind` for the event loop. Return False, with nothing done, if it needs over a millisecond."""

        def run_rewind(wanted: WantedDocuments) -> bool:
            self.rewind(index, wanted)
            return True

        return self._try_inline(run_rewind, wanted) is not None

    def restore(self, documents: OldDocuments) -> bool:
        """Put old versions of documents, taken from the undo log, into the draft.

        Always return True. `restore_inline` gets None instead if it aborts the call for taking too long.
        """
        restore_documents(self._target, documents)
        return True

    def restore_inline(self, documents: OldDocuments) -> bool:
        """Fast path of `restore` for the event loop. Return False and change nothing if the work would take long."""
        return bool(self._try_inline(self.restore, documents))

    def apply_inline(self, command: bytes) -> Outcome | None:
        """Fast path of `apply_command` for the event loop.

        Return None, with nothing done, if it needs over a millisecond.
        """
        return self._try_inline(self.apply_command, command) if len(command) <= INLINE_COMMAND_BYTES_MAX else None

    def has_changed_inline(self, reads: Sequence[Sequence[Any]]) -> bool | None:
        """Fast path of `has_changed` for the event loop. Return None if it needs over a few milliseconds."""
        byte_count = sum([len(condition or b"") + READ_BYTES_MIN for _, condition, *_ in reads])
        is_short = byte_count <= RECHECK_BUDGET_FACTOR * INLINE_COMMAND_BYTES_MAX
        return self._try_inline(self.has_changed, reads, RECHECK_BUDGET_FACTOR) if is_short else None

    def validate_inline(self, command: bytes) -> bool | None:
        """Fast path of `validate` for the event loop. Return None if it needs over a millisecond."""
        return self._try_inline(self.validate, command) if len(command) <= INLINE_COMMAND_BYTES_MAX else None

    def _try_inline(self, work: Callable[[A], T], argument: A, factor: int = 1) -> T | None:
        target = self._target
        staged, savepoint = target.staged, target.savepoint()
        engine, work_bytes = staged.engine, staged.work_bytes
        staged.engine = _BudgetedReads(self._snapshot, factor * INLINE_READ_BYTES_MAX)
        staged.set_effort_budget(factor * INLINE_EFFORT_MAX)
        try:
            return work(argument)
        except EffortExceeded:
            target.roll_back(savepoint)
            target.guards, staged.work_bytes = None, work_bytes
            return None
        finally:
            staged.engine = engine
            staged.set_effort_budget(UNLIMITED_EFFORT)

    def apply_command(self, command: bytes) -> Outcome:
        """Apply a command to the draft and return its outcome."""
        decoded = decode(command)
        progress = self._target.staged.progress
        progress.feature_level = max(progress.feature_level, decoded.level)
        writes = command_from_array(decoded.inner) if decoded.op == Op.GUARDED else decoded
        numbers = self._prepare_collections(writes) if writes.op == Op.TRANSACTION else []
        try:
            outcome = self._target.handlers[decoded.op](self._target, decoded)
        except (CommandRejected, RetryableConflict) as refusal:
            return refusal.outcome
        staged = self._target.staged
        for name, id_key, number in numbers if outcome.is_ok else ():
            collection = self._target.collection(name)
            if collection and collection.order and staged.get(collection.prefix + id_key) is not None:
                collection.order.move(staged, id_key, number)
        return outcome

    def _prepare_collections(self, writes: Command) -> list[tuple[str, bytes, int]]:
        """Add missing collections. Return the (collection, id key, sequence number) to assign after the writes."""
        target, staged, numbers = self._target, self._target.staged, []
        has_order = writes.answer is not None and writes.answer.startswith(ORDER_PREFIX)
        fields = msgpack.unpackb(writes.answer.removeprefix(ORDER_PREFIX)) if has_order else ()
        ordered, positions, target.pending_times_ms = DraftOrder(*fields)
        for id_, name in enumerate(writes.collections, FIRST_DRAFT_COLLECTION_ID):
            if (self.creates_collections or name in ordered) and target.collection(name) is None:
                target.add_collection(name, id_, staged.time_ms, ORDERED_OPTIONS if name in ordered else EMPTY_OPTIONS)
            if has_order and (collection := target.collection(name)) and collection.order:
                collection.order.last = UNCOMMITTED_NUMBER_MIN
        for name, id_key, position in positions:
            if (collection := target.collection(name)) and collection.order:
                if position:
                    numbers.append((name, id_key, UNCOMMITTED_NUMBER_MIN + position))
                elif staged.get(collection.prefix + id_key) is not None:
                    numbers.append((name, id_key, collection.order.sequence_number_of(staged, id_key)))
        return numbers

    def validate(self, command: bytes) -> bool:
        """Return whether the checks of a TRANSACTION command pass. Afterwards the draft can only be closed."""
        self._target.log = self._log
        decoded = decode(command)
        try:
            if self._target.staged.prepared:
                validate_against_locks(self._target, decoded)
        except RetryableConflict:
            return False
        return validate_checks(self._target, decoded) is None

    def respect_locks(self, prepared: Mapping[bytes, TransactionLocks]) -> None:
        """Make `validate` also fail any check that the writes of the `prepared` transactions would invalidate."""
        self._target.staged.prepared = prepared

    def has_changed(self, reads: Iterable[Sequence[Any]]) -> bool:
        """Return whether a logged change invalidates any read, given as the arguments of `build_read_to_validate`."""
        try:
            queries = [build_read_to_validate(number, *read) for number, read in enumerate(reads)]
        except InvalidRequest:
            # The commit will report the filter that cannot be checked.
            return False
        return bool(find_affected_queries(self._target.staged, queries))

    def commit_prepared(self, ids: Iterable[bytes]) -> None:
        """Make the writes of these prepared transactions visible in the draft."""
        for id in ids:
            self.apply_command(finish(id, is_committed=True))

    def is_renaming_to(self, names: Iterable[str]) -> bool:
        """Return whether a rename to one of `names` is applied in this shard, but perhaps not yet in all shards."""
        role = self._target.service
        return role is not None and any(map(role.is_renaming_to, names))

    def reader(self, *, is_provisional: bool = True) -> DatabaseReader:
        """Return a reader for the draft's state, including its writes. See `OverlaidSnapshot.is_provisional`."""
        target = self._target
        snapshot = OverlaidSnapshot(self._snapshot, target.staged.changes, is_provisional=is_provisional)
        time_ms = 0 if is_provisional else target.staged.progress.log_time_ms
        return DatabaseReader(self._engine, target.collections(), snapshot, service=target.service, time_ms=time_ms)

    def close(self) -> None:
        self._snapshot.close()


class DraftSource(NamedTuple):
    """A machine's in-memory state after an entry. Creates drafts later, given the matching engine snapshot."""

    engine: Engine
    applied_index: Index
    collections: Mapping[str, Collection]
    begin: Callable[[EngineReads], DatabaseSlice]
    log: ChangeLog | None

    def create_draft(self, snapshot: EngineSnapshot) -> Draft:
        return Draft(self.engine, snapshot, self.begin, self.log)

    def has_definitions(self, definitions: Mapping[str, object]) -> bool:
        """Return whether the collections had these definitions at that entry. See `definition_of`."""
        return all(definition_of(self.collections.get(name)) == each for name, each in definitions.items())


def definition_of(collection: Collection | None) -> object:
    """Return a comparable value for a collection's definition, which document writes do not change."""
    if collection is None:
        return None
    indexes = [index.definition._replace(multikey_paths=(), partial_root=None) for index in collection.indexes]
    return collection.id, collection.options, indexes
