"""The locks of prepared cross-shard transactions, and how other commands respect them.

A transaction that is prepared in a group waits for the primary shard's decision. Until then, no command may change what
the transaction has checked, or read what it will change. That covers the documents themselves and, for a check on a
whole collection, every document that matches before or after being changed. A command that runs into a lock has no
effect and is not recorded under its idempotency key. Its proposer retries.

    PREPARED    [log time, bytes, [[collection, id key]], [collection], vote, [earlier write]]
    LOCK        [[transaction], revision, operation, document or nil]      revision 0: the document was only checked
    CONDITION   [filter (JSON), or nil for every document]
    DECISION    [group]; from cluster version 3 on {"groups": [group], "time": operation time}
    ENDED       is committed

    earlier write   [revision, operation, collection, id key, document or nil]

A transaction id starts with its deadline, so ended transactions are evicted in key order. A database without open
transactions never runs this code, because it uses other handlers (`statemachine.handlers`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import msgpack
import orjson

from raftdoc.document.replay import rewrite_query_for_version
from raftdoc.errors import InvalidRequest
from raftdoc.ids import GroupId
from raftdoc.levels import Feature
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS
from raftdoc.statemachine.changes.filter_index import FilterIndex
from raftdoc.statemachine.changes.log import REPLACE, DocumentWrite, MoveRole, Operation
from raftdoc.statemachine.changes.since import may_match_any, parse_documents
from raftdoc.statemachine.collection import DOCUMENT_HEADER
from raftdoc.statemachine.commands.ops import Command, DocumentRefs, Op
from raftdoc.statemachine.commands.transactions import Verdict
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.dispatch import Handler
from raftdoc.statemachine.documents.validation import check_document
from raftdoc.statemachine.effort import (
    DOCUMENT_EFFORT,
    PARSE_UPDATE_EFFORT,
    UNLIMITED_EFFORT,
    UPDATE_BYTES_PER_US,
    effort_of_parsing,
)
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import LOCKED, CommandRejected, RetryableConflict
from raftdoc.statemachine.shards.service import ALL_COLLECTIONS
from raftdoc.statemachine.staging import LockCache, StagedWrites, TransactionLocks
from raftdoc.statemachine.transactions.checks import CheckKind
from raftdoc.storage.engine import Engine, EngineReads
from raftdoc.storage.keyspace import GroupKeys, KeyKind

BUSY: Final = "busy"
"""The outcome code for a PREPARE that was not attempted, because a consistent snapshot is briefly blocking all writes
to the group, or because a collection is closed. The sender must release its locks in other shards, because the snapshot
or the closing waits for them.
"""
DEADLINE_BYTES: Final = 8
SLOW_EXTRA_WAIT_MS: Final = 1000
"""The extra time that the second attempt at a slow transaction may wait for its decision. Later attempts get 3, 7 and
15 times as much.
"""
EVICTION_INTERVAL_ENTRIES: Final = 16
"""The number of log entries between scans for ended transactions. Scans are infrequent because each passes over every
record deleted since the last compaction.
"""
EVICTION_BATCH_MAX: Final = 2048
CONDITION_TESTS_MAX: Final = 1_000_000
"""The maximum number of tests of documents against conditions per command. From cluster version 3 on, a command that
needs more waits as if it had run into a lock.
"""

DEPART: Final = -1
"""The value of `DocumentLock.operation` for a document that is moving to another shard."""

DocumentRef = tuple[str, bytes]
"""The collection and the id key."""
ConditionIndex = FilterIndex[tuple[bytes, Filter | None]]
"""An index of condition filters, each with the id of its transaction."""
NO_CONDITIONS: Final = ConditionIndex((), 0)


class DocumentLock(NamedTuple):
    holders: tuple[bytes, ...]
    """The transaction that will change the document, or those that have only checked it."""
    revision: int = 0
    """The revision of the transaction's last write to the document, or 0 if the document is only checked."""
    operation: Operation = REPLACE
    document: bytes | None = None
    """The new document as normalised JSON, or None if it will be deleted."""


class PreparedTransaction(NamedTuple):
    """A prepared transaction that is waiting for its decision."""

    since_ms: int
    """The log time of the PREPARE."""
    byte_count: int
    """The size of the documents that the transaction's writes read or wrote, plus the index
    entries for their arrays.
    """
    documents: tuple[DocumentRef, ...]
    conditions: tuple[str, ...]
    """The collections on which the transaction holds conditions."""
    vote: Any
    """The data of the PREPARE's outcome."""
    earlier: tuple[DocumentWrite, ...]
    """Writes that a later write to the same document overwrites. They are needed only for the change log. They are kept
    out of the locks, because every reader and writer of a document decodes its lock.
    """
    session: bytes = b""
    """See `LoggedChange.session`. Stored only if it or `members` is not empty."""
    members: tuple[int, ...] = ()
    """In a group commit, the member of each write that changes a document. Stored only if it is not empty."""
    moves: tuple[tuple[str, bytes, int, bytes | None], ...] = ()
    """The documents that move between shards, each as (collection, id key, `MoveRole`, old version).

    The old version is set only for a document that is arriving in this shard. This field and `request` are stored only
    if there are moves.
    """
    request: tuple[Any, ...] | None = None
    """The idempotency key of a single write that moves documents between shards (MOVE).

    If the move commits, the outcome that is stored in `vote` is recorded under this key.
    """
    author: Sequence[Any] = ()
    """The user and label to log with the writes.

    If this field is not empty, the stored record also includes all the optional fields before it.
    """

    @property
    def held_locks(self) -> TransactionLocks:
        key = self.request[0] if self.request else ""
        departing = frozenset([each[:2] for each in self.moves if each[2] == MoveRole.LEAVES])
        return TransactionLocks(
            self.since_ms, self.byte_count, self.documents, self.conditions, LockCache(), key, departing
        )

    def encode(self) -> bytes:
        unused = 0 if self.author else 1 if self.moves else 3 if self.members else 4 if self.session else 5
        record: bytes = msgpack.packb(self[: len(self) - unused])
        return record


class CommitDecision(NamedTuple):
    """The record of a transaction committed by the primary shard, kept until all its groups have finished it."""

    groups: tuple[GroupId, ...]
    verdict: Verdict

    def encode(self) -> bytes:
        record: bytes = msgpack.packb(
            self.groups if self.verdict is True else {"groups": self.groups, "time": self.verdict}
        )
        return record


def decode_decision(record: bytes) -> CommitDecision:
    fields = msgpack.unpackb(record, use_list=False)
    return (
        CommitDecision(fields["groups"], fields["time"]) if isinstance(fields, dict) else CommitDecision(fields, True)
    )


def decode_prepared(record: bytes) -> PreparedTransaction:
    since_ms, byte_count, documents, conditions, vote, earlier, *optional = msgpack.unpackb(record, use_list=False)
    return PreparedTransaction(
        since_ms, byte_count, documents, conditions, vote, tuple(map(DocumentWrite._make, earlier)), *optional
    )


def load_prepared(engine: Engine, keys: GroupKeys) -> dict[bytes, TransactionLocks]:
    """Return what each prepared transaction has locked, by transaction id."""
    head = len(keys.prefix(KeyKind.PREPARED))
    records = engine.scan(*keys.kind_range(KeyKind.PREPARED))
    return {key[head:]: decode_prepared(record).held_locks for key, record in records}


def list_departing(prepared: Mapping[bytes, TransactionLocks]) -> set[DocumentRef]:
    return {document for locked in prepared.values() for document in locked.departing}


def deadline_ms(id: bytes) -> int:
    """Return the log time after which a transaction cannot be prepared or committed any more."""
    return int.from_bytes(id[:DEADLINE_BYTES], "big")


def extra_wait_ms(id: bytes) -> int:
    """Return the extra time that a slow transaction may wait for its decision before a node aborts it."""
    slow_count = id[-1]
    return SLOW_EXTRA_WAIT_MS * ((1 << slow_count) - 1)


def lock_key(keys: GroupKeys, document: DocumentRef) -> bytes:
    return keys.lock_prefix(KeyKind.LOCK, document[0]) + document[1]


def lock_of(staged: StagedWrites, document: DocumentRef) -> DocumentLock | None:
    key = lock_key(staged.keys, document)
    stored = staged.changes[key] if key in staged.changes else staged.engine.get(key)
    return None if stored is None else DocumentLock(*msgpack.unpackb(stored, use_list=False))


def read_lock(engine: EngineReads, keys: GroupKeys, document: DocumentRef) -> DocumentLock | None:
    stored = engine.get(lock_key(keys, document))
    return None if stored is None else DocumentLock(*msgpack.unpackb(stored, use_list=False))


def locks_in(staged: StagedWrites, collection: str) -> list[tuple[bytes, DocumentLock]]:
    """Return all locked documents of a collection, by id key."""
    staged.check_effort_budget(DOCUMENT_EFFORT * sum([len(locked.documents) for locked in staged.prepared.values()]))
    documents = {document for locked in staged.prepared.values() for document in locked.documents}
    found = []
    for document in sorted(document for document in documents if document[0] == collection):
        lock = lock_of(staged, document)
        assert lock is not None, document
        found.append((document[1], lock))
    return found


def conditions_in(target: DatabaseSlice, collection: str) -> ConditionIndex:
    """Return the conditions that prepared transactions hold on a collection."""
    staged = target.staged
    if not staged.progress.condition_count:
        return NO_CONDITIONS
    known, level = target.conditions.get(collection), staged.progress.feature_level
    # Safety: rebuild the cache if the cluster version has changed. Replicas divide the log into different slices, so a
    # per-slice cache must never affect the result.
    if known is None or known.level != level:
        prefix = staged.keys.lock_prefix(KeyKind.CONDITION, collection)
        found: list[tuple[bytes | None, tuple[bytes, Filter | None]]] = []
        for id in sorted(id for id, locked in staged.prepared.items() if collection in locked.conditions):
            filters = staged.get(prefix + id)
            assert filters is not None, (collection, id)
            for filter in msgpack.unpackb(filters):
                try:
                    found.append((filter, (id, _parse_condition(staged, filter))))
                except InvalidRequest:
                    # A check can pass without parsing its filter, if the collection is unchanged.
                    found.append((None, (id, None)))
        known = target.conditions[collection] = FilterIndex(found, level)
    return known


def read_stored_document(target: DatabaseSlice, document: DocumentRef) -> bytes | None:
    """Return the stored value of a document."""
    name, id_key = document
    collection = target.collection(name)
    return None if collection is None else target.staged.get(collection.prefix + id_key)


def validate_against_locks(target: DatabaseSlice, command: Command) -> None:
    """Check that none of a transaction's checks depends on a document that a prepared transaction will change.

    Raises:
        RetryableConflict: a check depends on such a document.
    """
    staged, queries = target.staged, dict[str, list[tuple[bytes | None, tuple[bytes, Filter | None]]]]()
    staged.check_effort_budget(DOCUMENT_EFFORT * len(command.checks))
    for number, kind, subject, *_ in command.checks:
        name = command.collections[number]
        if kind != CheckKind.SINCE:
            lock = lock_of(staged, (name, subject))
            if lock is not None and lock.revision:
                raise _build_locked_error(target, lock.holders[0])
            continue
        # Ignore an invalid filter here. `validate_checks` rejects it with the reason.
        with suppress(InvalidRequest):
            filter = _parse_condition(staged, subject)
            queries.setdefault(name, []).append((subject, (b"", filter)))
    tests = _ConditionTester(staged)
    for name, filters in queries.items():
        conditions = FilterIndex(filters, staged.progress.feature_level)
        for id_key, lock in locks_in(staged, name):
            if (
                lock.revision
                and tests.find_matching_transaction(
                    conditions, read_stored_document(target, (name, id_key)), lock.document
                )
                is not None
            ):
                raise _build_locked_error(target, lock.holders[0])


def write_unless_locked(
    target: DatabaseSlice, documents: Collection[DocumentRef], write: Callable[[], Outcome]
) -> Outcome:
    """Call `write` to write these documents, unless that conflicts with a prepared transaction.

    Raises:
        RetryableConflict: a document is locked, or its old or new version matches a condition. Nothing was changed.
    """
    target.staged.check_effort_budget(DOCUMENT_EFFORT * len(documents))
    for document in documents:
        lock = lock_of(target.staged, document)
        if lock is not None:
            raise _build_locked_error(target, lock.holders[0])
    watched = [document for document in documents if conditions_in(target, document[0]).values]
    if not watched:
        return write()
    before = [(document, read_stored_document(target, document)) for document in watched]
    savepoint = target.savepoint()
    outcome, tests = write(), _ConditionTester(target.staged)
    for document, old in before:
        new = read_stored_document(target, document)
        holder = (
            None
            if new == old
            else tests.find_matching_transaction(conditions_in(target, document[0]), old, _strip_header(new))
        )
        if holder is not None:
            target.roll_back(savepoint)
            raise _build_locked_error(target, holder)
    return outcome


def is_delete_blocked(target: DatabaseSlice, document: DocumentRef, old: bytes) -> bool:
    """Return whether a lock or a condition currently prevents deleting a stored document."""
    if lock_of(target.staged, document) is not None:
        return True
    return (
        _ConditionTester(target.staged).find_matching_transaction(conditions_in(target, document[0]), old, None)
        is not None
    )


def check_can_arrive(target: DatabaseSlice, id: bytes, document: DocumentRef, body: bytes | None) -> None:
    """Raise RetryableConflict if a document that the transaction `id` moves to this shard is blocked.

    It is blocked if its id is locked here, or if it matches a filter that another prepared transaction depends on.
    """
    if (lock := lock_of(target.staged, document)) is not None:
        raise _build_locked_error(target, lock.holders[0])
    conditions = conditions_in(target, document[0])
    if holder := _ConditionTester(target.staged).find_matching_transaction(conditions, None, body, id):
        raise _build_locked_error(target, holder)


def wrap_write_with_lock_check(
    handler: Handler[DatabaseSlice], documents_of: Callable[[Command], DocumentRefs]
) -> Handler[DatabaseSlice]:
    """Wrap a handler that writes documents, so that it respects locks."""

    def handle(target: DatabaseSlice, command: Command) -> Outcome:
        if command.op == Op.TRANSACTION:
            validate_against_locks(target, command)
        return write_unless_locked(target, dict.fromkeys(documents_of(command)), partial(handler, target, command))

    return handle


def wrap_ddl_with_lock_check(
    handler: Handler[DatabaseSlice], collections_of: Callable[[Command], Sequence[str]]
) -> Handler[DatabaseSlice]:
    """Wrap a handler that changes or drops collections, so that it waits for affected open transactions.

    A collection is not dropped or renamed while anything in it is locked, and does not get a validation rule that a
    prepared document violates. A collection that is being closed stops accepting new locks even while the command
    waits, because otherwise it might never be free of locks.
    """

    def handle(target: DatabaseSlice, command: Command) -> Outcome:
        names = collections_of(command)
        if ALL_COLLECTIONS in names:
            names = [*names, *target.collections()]
        before = {name: target.collection(name) for name in names}
        ids = {name: None if collection is None else collection.id for name, collection in before.items()}
        keyless = {name for name, collection in before.items() if collection and collection.shard_key is None}
        savepoint, service = target.savepoint(), target.service
        outcome = handler(target, command)
        for name in names:
            holder = _find_affected_transaction(target, name, ids[name], was_keyless=name in keyless)
            if holder is not None:
                closed = frozenset() if target.service is None else target.service.closed
                target.roll_back(savepoint)
                target.service = service
                if service is not None and not closed <= service.closed:
                    target.set_shard_role(service._replace(closed=service.closed | closed))
                raise _build_locked_error(target, holder)
        return outcome

    return handle


def _find_affected_transaction(
    target: DatabaseSlice, name: str, id_before: int | None, *, was_keyless: bool
) -> bytes | None:
    """Return the id of a prepared transaction that the change to a collection would affect, or None."""
    collection, locks = target.collection(name), locks_in(target.staged, name)
    is_closed = target.service is not None and name in target.service.closed
    # A prepared write was not checked against a shard key that the collection gets now.
    gets_key = was_keyless and collection is not None and collection.shard_key is not None
    if is_closed or gets_key or (None if collection is None else collection.id) != id_before:
        holders = [lock.holders[0] for _, lock in locks] + [holder for holder, _ in conditions_in(target, name).values]
        return holders[0] if holders else None
    if collection is None or collection.rules is None:
        return None
    violations = target.staged.violations
    try:
        for _, lock in locks:
            if lock.document is not None:
                check_document(target.staged, collection, lock.document)
    except CommandRejected:
        return lock.holders[0]
    finally:
        # Violations by prepared documents are counted by their own transactions.
        target.staged.violations = violations
    return None


def evict_ended_transactions(staged: StagedWrites) -> None:
    """Periodically delete the records of ended transactions whose deadline has passed.

    After the deadline, a transaction's late messages have no effect anyway.
    """
    if staged.index % EVICTION_INTERVAL_ENTRIES:
        return
    start = staged.keys.prefix(KeyKind.ENDED)
    stop = start + staged.time_ms.to_bytes(DEADLINE_BYTES, "big")
    over = staged.first_keys(start, stop, EVICTION_BATCH_MAX)
    for key in over:
        staged.put_meta(key, None)
    staged.progress.ended_count -= len(over)


class _ConditionTester:
    """Tests documents against conditions, within one command's budget of CONDITION_TESTS_MAX tests."""

    def __init__(self, staged: StagedWrites) -> None:
        self._staged = staged
        self._left = (
            CONDITION_TESTS_MAX if staged.progress.feature_level >= Feature.HASHED_FILTERS else UNLIMITED_EFFORT
        )

    def find_matching_transaction(
        self, conditions: ConditionIndex, old: bytes | None, new: bytes | None, own: bytes | None = None
    ) -> bytes | None:
        """Return the id of a prepared transaction, other than `own`, with a filter that matches `old` or `new`."""
        if not conditions.values:
            return None
        effort = DOCUMENT_EFFORT + (len(old or b"") + len(new or b"")) // UPDATE_BYTES_PER_US
        self._staged.charge_effort(effort)
        documents = parse_documents(_strip_header(old), new)
        for holder, filter in conditions.find_candidates(documents):
            self._staged.charge_effort(effort)
            self._left -= 1
            if holder != own and (self._left < 0 or may_match_any(filter, documents)):
                return holder
        return None


def _strip_header(stored: bytes | None) -> bytes | None:
    return None if stored is None else stored[DOCUMENT_HEADER.size :]


def _parse_condition(staged: StagedWrites, condition: bytes | None) -> Filter | None:
    staged.charge_effort(PARSE_UPDATE_EFFORT + effort_of_parsing(condition))
    if condition is None:
        return None
    return parse_filter(
        orjson.loads(rewrite_query_for_version(staged.progress.feature_level, condition)),
        "/filter",
        limits=SHORT_QUERY_LIMITS,
    )


def _build_locked_error(target: DatabaseSlice, holder: bytes) -> RetryableConflict:
    return RetryableConflict(Outcome(LOCKED, data={"transaction": holder}, time_ms=target.staged.time_ms))
