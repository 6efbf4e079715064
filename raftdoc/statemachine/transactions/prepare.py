"""Applies PREPARE and FINISH: a participant's two steps in a two-phase commit.

PREPARE applies the writes as TRANSACTION would, and then rolls them back. What remains is the locks, which hold the new
documents, and the vote, which holds the results of the writes. FINISH makes the writes visible or discards them.
Nothing else releases a lock: locks have no timeout.

If a document is written several times, FINISH stores only the last write. But the change log gets all of them, as it
does for TRANSACTION, because an application may insert a message and delete it again just to have a feed report it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from operator import attrgetter
from typing import Any, Final

import msgpack

from raftdoc.levels import Feature
from raftdoc.limits import WALL_CLOCK_SKEW_MS_MAX
from raftdoc.statemachine.changes.log import DELETE, DocumentWrite, MoveRole, encode_transaction_tag, tag_for_member
from raftdoc.statemachine.changes.retention import EARLY_COMMIT_META_NAME
from raftdoc.statemachine.changes.times import record_commit, record_unordered
from raftdoc.statemachine.changes.undo import TRANSACTIONS
from raftdoc.statemachine.collection import DOCUMENT_HEADER, Collection
from raftdoc.statemachine.commands.authors import Author
from raftdoc.statemachine.commands.bindings import ShardPosition
from raftdoc.statemachine.commands.inspection import list_named_steps, unwrap_fence, unwrap_guard
from raftdoc.statemachine.commands.ops import TRANSACTION_OPS, Command, decode
from raftdoc.statemachine.commands.transactions import Verdict
from raftdoc.statemachine.database_slice import DatabaseSlice, Savepoint
from raftdoc.statemachine.documents.update_steps import creates_document, decode_results
from raftdoc.statemachine.documents.writes import delete_document, write_document
from raftdoc.statemachine.effort import DOCUMENT_EFFORT
from raftdoc.statemachine.growth import measure_if_limited, reject_growth
from raftdoc.statemachine.operation_time import operation_time_to_ms
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import LOCKED, RetryableConflict
from raftdoc.statemachine.shards.binding_handlers import follow_shard
from raftdoc.statemachine.shards.service import MOVED, distribution_of
from raftdoc.statemachine.transactions.checks import CheckKind
from raftdoc.statemachine.transactions.handlers import CONFLICT, apply_writes, create_step_appliers, validate_checks
from raftdoc.statemachine.transactions.locks import (
    DEPART,
    DocumentLock,
    DocumentRef,
    PreparedTransaction,
    deadline_ms,
    decode_prepared,
    lock_key,
    lock_of,
    read_stored_document,
    validate_against_locks,
    write_unless_locked,
)
from raftdoc.statemachine.transactions.moves import (
    DEPARTING,
    DEPARTURES,
    Departure,
    check_arrivals,
    find_departures,
    list_leaving,
)
from raftdoc.storage.keyspace import KeyKind

ABORTED: Final = "aborted"
"""The code for a transaction that ended without a commit, or whose deadline has passed. It can never commit."""

KEEPS_HISTORY: Final = "history"
"""A field that a shard sets in its two-phase commit vote if the shard keeps history.

The transaction's commit time must then be no earlier than the log time of any shard's PREPARE.
"""

ADOPTED_AHEAD_MS_MAX: Final = 2 * WALL_CLOCK_SKEW_MS_MAX
"""The most that a transaction may advance a group's log time: the maximum skew between two leaders' clocks."""

LOCK_EFFORT: Final = 10
"""The effort of releasing one lock. See `effort`."""

RequestPositions = tuple[Sequence[int], ...]
"""See `ParticipantShare.numbers`."""


def prepare(target: DatabaseSlice, command: Command) -> Outcome:
    staged, id, numbers = target.staged, command.transaction, command.numbers
    known = staged.get(staged.keys.transaction_key(KeyKind.PREPARED, id))
    if command.answer is not None:
        return _prepare_arrivals(target, command, known)
    if known is not None:
        return Outcome(OK, data=decode_prepared(known).vote, time_ms=staged.time_ms)
    if is_ended_or_expired(target, id):
        return Outcome(ABORTED, time_ms=staged.time_ms)
    if staged.progress.prepared_count:
        validate_against_locks(target, command)
    runs = create_step_appliers(target, command)
    refusal = validate_checks(target, command) or _reject_unenforceable_writes(target, command)
    if refusal is not None:
        return renumber_error(refusal, numbers)
    named = dict.fromkeys([(command.collections[collection], step[1]) for collection, step in command.writes])
    savepoint, work_before = target.savepoint(), staged.work_bytes + staged.index_bytes
    write = partial(apply_writes, target, command, runs)
    size = measure_if_limited(target)
    with _collect_writes(target) as (written, strays):
        outcome = write_unless_locked(target, named, write) if staged.progress.prepared_count else write()
    if not outcome.is_ok:
        return _with_key_changes(target, renumber_error(outcome, numbers))
    if (rejection := reject_growth(target, size)) is not None:
        target.roll_back(savepoint)
        return _with_key_changes(target, rejection)
    leaving = list_leaving(target, strays)
    _undo_writes(target, savepoint)
    if target.ledger is not None:
        target.ledger.check_permits()
    departures = find_departures(target, leaving, written)
    collections = {
        name: None if (found := target.collection(name)) is None else found.id for name in command.collections
    }
    vote = _with_key_changes(target, outcome._replace(data={**outcome.data, "collections": collections}))
    record = _build_record(target, vote.data, command.session, departures, work_before)
    if command.numbers[2:]:
        results = zip(decode_results(vote.data["results"]), command.numbers[2], strict=True)
        record = record._replace(members=tuple([member for result, member in results if result.flags]))
    _store_prepared(target, id, record, _list_checks(command), named, written)
    return vote._replace(data=record.vote)


def prepare_if_moving(target: DatabaseSlice, command: Command) -> Outcome:
    """Apply MOVE: run the wrapped write, and commit it immediately unless it moves documents to other shards.

    A write that does move documents is rolled back, and is prepared for a two-phase commit instead.
    """
    staged, id, inner = target.staged, command.transaction, decode(command.inner)._replace(level=command.level)
    if is_ended_or_expired(target, id) or id in staged.prepared:
        raise RetryableConflict(Outcome(LOCKED, time_ms=staged.time_ms))
    savepoint, work_before = target.savepoint(), staged.work_bytes + staged.index_bytes
    with _collect_writes(target) as (written, strays):
        outcome = target.handlers[inner.op](target, inner)
    if not outcome.is_ok or not (leaving := list_leaving(target, strays)):
        return outcome
    outcome = outcome._replace(violations=staged.violations)
    if staged.author and not staged.is_atomic:
        staged.author = Author(*staged.author)._replace(is_per_document=True)
    _undo_writes(target, savepoint)
    departures, fields = find_departures(target, leaving, written), decode(unwrap_guard(unwrap_fence(command.inner)))
    vote: dict[str, Any] = {"results": (), "collections": {}, "outcome": tuple(outcome)}
    record = _build_record(target, vote, getattr(fields, "session", b""), departures, work_before)
    named = [(name, step[1]) for name, step in list_named_steps(fields)]
    _store_prepared(target, id, record._replace(request=command.request), _list_checks(fields), named, written)
    # Raise instead of returning, so that the outcome is not recorded under the idempotency key before the commit.
    raise RetryableConflict(Outcome(DEPARTING, data=record.vote, time_ms=staged.time_ms))


def _prepare_arrivals(target: DatabaseSlice, command: Command, known: bytes | None) -> Outcome:
    """Lock the documents that a transaction moves to this shard. The transaction may already be prepared here."""
    staged, id, (positions, fields, author) = target.staged, command.transaction, command.answer
    arrivals, done = [*map(Departure._make, fields)], Outcome(OK, data={}, time_ms=staged.time_ms)
    if known is None and is_ended_or_expired(target, id):
        return Outcome(ABORTED, time_ms=staged.time_ms)
    record = PreparedTransaction(staged.time_ms, 0, (), (), {}, ()) if known is None else decode_prepared(known)
    if any(role == MoveRole.ARRIVES for _, _, role, _ in record.moves):
        return done
    staged.charge_effort(DOCUMENT_EFFORT * len(arrivals))
    check_arrivals(target, id, arrivals)
    for position in positions:
        follow_shard(target, ShardPosition(*position))
    written = [DocumentWrite(*write) for arrival in arrivals for write in arrival.writes]
    record = record._replace(
        byte_count=record.byte_count + sum([len(write.document or b"") for write in written]),
        session=command.session,
        author=author,
        moves=(*record.moves, *[(each.collection, each.id_key, int(MoveRole.ARRIVES), each.old) for each in arrivals]),
    )
    _store_prepared(target, id, record, (), (), written)
    return done


@contextmanager
def _collect_writes(target: DatabaseSlice) -> Iterator[tuple[list[DocumentWrite], dict[DocumentRef, int]]]:
    """Collect a command's writes, and the documents whose new shard key values belong to other shards.

    The writes are collected even while the change log is off, because a feed may start before the transaction commits.
    """
    target.written, target.strays = [], {}
    try:
        yield target.written, target.strays
    finally:
        target.written = target.strays = None


def _undo_writes(target: DatabaseSlice, savepoint: Savepoint) -> None:
    """Roll back only the writes. The allocated revisions stay allocated."""
    ordinal = target.staged.ordinal
    target.roll_back(savepoint)
    target.staged.ordinal = ordinal


def _build_record(
    target: DatabaseSlice, vote: dict[str, Any], session: bytes, departures: Sequence[Departure], work_before: int
) -> PreparedTransaction:
    """Return the record of a prepared transaction. Its locks are still missing: `_store_prepared` adds them."""
    staged = target.staged
    if target.log is not None and target.log.keeps_history:
        vote = {**vote, KEEPS_HISTORY: True}
    if departures:
        vote = {**vote, DEPARTURES: (staged.index, session, staged.author, departures)}
    moves = tuple([(each.collection, each.id_key, int(MoveRole.LEAVES), None) for each in departures])
    byte_count = staged.work_bytes + staged.index_bytes - work_before
    return PreparedTransaction(staged.time_ms, byte_count, (), (), vote, (), session, (), moves, None, staged.author)


def _with_key_changes(target: DatabaseSlice, vote: Outcome) -> Outcome:
    return vote if target.ledger is None else target.ledger.attach_key_changes(vote)


def _reject_unenforceable_writes(target: DatabaseSlice, command: Command) -> Outcome | None:
    """Return an error if a write targets a collection whose constraints this group cannot enforce alone.

    Raises:
        RetryableConflict: a collection has to be created first.
    """
    for number, step in command.writes:
        collection = target.collection(command.collections[number])
        if collection is None and creates_document(step):
            raise RetryableConflict(Outcome(MOVED, time_ms=target.staged.time_ms))
        if collection is not None and any(each.definition.unique and not each.claims for each in collection.indexes):
            detail = f"{collection.name} has a unique index, and transactions over groups cannot write it here"
            return Outcome("conflict", data={"detail": detail}, time_ms=target.staged.time_ms)
        if collection is not None and collection.is_capped:
            # Safety: a capped collection evicts its oldest documents regardless of locks. It is normally in the primary
            # shard, which decides and never prepares.
            detail = f"{collection.name} is capped, and transactions over groups cannot write it here"
            return Outcome("conflict", data={"detail": detail}, time_ms=target.staged.time_ms)
    return None


def _list_checks(command: Command) -> list[tuple[str, int, Any]]:
    """Return (collection, kind of check, id key or filter) for each read that a write command depends on."""
    if command.op in TRANSACTION_OPS:
        return [(command.collections[number], kind, subject) for number, kind, subject, *_ in command.checks]
    search = getattr(command, "search", None)
    return [] if search is None else [(command.collection, SINCE_CHECK, search[0])]


def _store_prepared(
    target: DatabaseSlice,
    id: bytes,
    record: PreparedTransaction,
    checks: Sequence[tuple[str, int, Any]],
    named: Iterable[DocumentRef],
    written: Sequence[DocumentWrite],
) -> None:
    """Lock the documents that a transaction checks or writes, and store its record with those locks.

    `named` lists the targets of its write steps, which are locked even if a step has changed nothing.
    """
    staged, checked = target.staged, [(name, id_key) for name, kind, id_key in checks if kind != SINCE_CHECK]
    locks = dict.fromkeys([*checked, *named], DocumentLock((id,)))
    for revision, operation, name, id_key, document in written:
        locks[name, id_key] = DocumentLock((id,), revision, operation, document)
    departing = record.held_locks.departing.intersection(locks)
    for ref in departing:
        locks[ref] = DocumentLock((id,), locks[ref].revision, DEPART)
    earlier = [one for one in written if one.revision != locks[one[2:4]].revision or one[2:4] in departing]
    for ref, lock in locks.items():
        others = None if lock.revision else lock_of(staged, ref)
        shared = lock if others is None else DocumentLock((*others.holders, id))
        staged.put_meta(lock_key(staged.keys, ref), msgpack.packb(shared))
    conditions: dict[str, list[bytes | None]] = {}
    for name, kind, filter in checks:
        if kind == SINCE_CHECK:
            conditions.setdefault(name, []).append(filter)
    for name, filters in conditions.items():
        staged.put_meta(staged.keys.lock_prefix(KeyKind.CONDITION, name) + id, msgpack.packb(filters))
    record = record._replace(
        documents=(*record.documents, *locks),
        conditions=(*record.conditions, *conditions),
        earlier=(*record.earlier, *earlier),
    )
    staged.put_meta(staged.keys.transaction_key(KeyKind.PREPARED, id), record.encode())
    if id not in staged.prepared:
        staged.progress.prepared_count += 1
        target.record_undo(TRANSACTIONS, id, None)
    staged.prepared = {**staged.prepared, id: record.held_locks}
    staged.progress.condition_count += len(conditions)
    target.conditions.clear()


def finish(target: DatabaseSlice, command: Command) -> Outcome:
    id = command.transaction
    staged, is_committed = target.staged, bool(command.verdict)
    progress, keys = staged.progress, staged.keys
    if (locked := staged.prepared.get(id)) is not None:
        staged.check_effort_budget(LOCK_EFFORT * len(locked.documents))
    decision, prepared = keys.transaction_key(KeyKind.DECISION, id), keys.transaction_key(KeyKind.PREPARED, id)
    waiting = staged.get(prepared)
    if waiting is not None:
        record = decode_prepared(waiting)
        _release_locks(target, id, record, command.verdict)
        staged.put_meta(prepared, None)
        staged.prepared = {other: locked for other, locked in staged.prepared.items() if other != id}
        target.record_undo(TRANSACTIONS, id, b"")
        progress.prepared_count -= 1
        record_ended(target, id, is_committed=is_committed)
        if is_committed and record.request is not None and target.requests is not None:
            outcome = Outcome(*record.vote["outcome"])._replace(time_ms=staged.time_ms)
            target.requests.run_once(staged, record.request, lambda *_: outcome, target, command, is_admitted=True)
    elif staged.get(decision) is not None:
        # This is the primary shard, and all participants have finished the transaction.
        staged.put_meta(decision, None)
        progress.decision_count -= 1
        target.record_undo(TRANSACTIONS, id, b"")
        record_ended(target, id, is_committed=True)
    elif not is_committed and not is_ended_or_expired(target, id):
        # The PREPARE may still be in flight. Record the abort, so that it cannot take any locks.
        record_ended(target, id, is_committed=False)
    return Outcome(OK, time_ms=staged.time_ms)


def adopt_time(target: DatabaseSlice, time_ms: int) -> bool:
    """Advance this group's log time to `time_ms`, a time from another group, and return True.

    Safety: return False and keep the log time if `time_ms` is implausibly far ahead. One group's wrong time must not
    spread, because log time never goes back, and drives the expiry of idempotency keys and documents. The groups then
    disagree on when the transaction happened. So if history is on, reads of the past between the two times are
    rejected.
    """
    staged, log = target.staged, target.log
    if time_ms <= staged.time_ms + ADOPTED_AHEAD_MS_MAX:
        staged.advance_time(time_ms)
        return True
    if log is not None and log.keeps_history:
        target.set_change_log(record_unordered(log, staged.time_ms, time_ms))
    return False


def _release_locks(target: DatabaseSlice, id: bytes, record: PreparedTransaction, verdict: Verdict) -> None:
    staged = target.staged
    # Choose the time to log with the transaction's changes. The commit time comes from another leader's clock, so it
    # could put a document's changes out of order. With history, all groups must log the same commit time, so advance
    # this group's log time to match. Without history, use the commit time only if it lies between the PREPARE and now.
    has_time = not isinstance(verdict, bool)
    if has_time and (log := target.log) is not None and log.keeps_history:
        has_time = adopt_time(target, commit_ms := operation_time_to_ms(verdict))
        # If this shard logs the writes long after the commit time, record the delay. An undo that selects the
        # transaction by its commit time then knows how far to read this shard's change log.
        if (updated := record_commit(log, commit_ms, staged.time_ms)) is not log:
            target.set_change_log(updated)
    elif has_time:
        has_time = record.since_ms <= (commit_ms := operation_time_to_ms(verdict)) <= staged.time_ms
        if commit_ms > staged.time_ms and staged.progress.feature_level >= Feature.HISTORY:
            key = staged.keys.meta_key(EARLY_COMMIT_META_NAME)
            staged.put_meta(key, b"%d" % max(commit_ms, int(staged.get(key) or 0)))
    staged.transaction = encode_transaction_tag(id, verdict) if has_time else id
    staged.session, staged.author = record.session, record.author
    last = []
    for document in record.documents:
        lock = lock_of(staged, document)
        assert lock is not None, document
        others = tuple([holder for holder in lock.holders if holder != id])
        staged.put_meta(lock_key(staged.keys, document), msgpack.packb(DocumentLock(others)) if others else None)
        if lock.revision:
            last.append(DocumentWrite(lock.revision, lock.operation, *document, lock.document))
    if verdict:
        _commit(target, record, last)
    for name in record.conditions:
        staged.put_meta(staged.keys.lock_prefix(KeyKind.CONDITION, name) + id, None)
    staged.progress.condition_count -= len(record.conditions)
    staged.transaction, staged.session = None, b""
    target.conditions.clear()


def _commit(target: DatabaseSlice, record: PreparedTransaction, last: Sequence[DocumentWrite]) -> None:
    """Store the last write of each document, and log all writes in the order in which they were decided.

    Overwritten writes bypass the indexes. An index created after the vote must not fail because of a document version
    that nobody can read.
    """
    old = {(one.collection, one.id_key): read_stored_document(target, (one.collection, one.id_key)) for one in last}
    writer, target.writer = target.writer, None
    left = dict(old)
    for revision, _, name, id_key, _ in last:
        collection, before = _get_locked_collection(target, name), old[name, id_key]
        if before is not None and collection.has_claims:
            # Delete all old versions first, because documents may swap keys in a unique index.
            delete_document(target, collection, id_key, before, revision)
            left[name, id_key] = None
    for revision, operation, name, id_key, document in last:
        collection, before = _get_locked_collection(target, name), left[name, id_key]
        if document is not None:
            write_document(target, collection, id_key, document, before, operation, revision)
        elif before is not None:
            delete_document(target, collection, id_key, before, revision)
    target.writer = writer
    if writer is None:
        return
    tag = target.staged.transaction
    roles = {(name, id_key): role for name, id_key, role, _ in record.moves}
    old |= {(name, id_key): bytes(DOCUMENT_HEADER.size) + body for name, id_key, _, body in record.moves if body}
    writes = sorted([*record.earlier, *last], key=attrgetter("revision"))
    for position, (revision, operation, name, id_key, document) in enumerate(writes):
        collection = _get_locked_collection(target, name)
        if (role := int(MoveRole.REMOVED) if operation == DEPART else roles.get((name, id_key))) is not None:
            assert target.service is not None, name
            target.staged.move = role, distribution_of(collection.options).shard_key or "", target.service.first_place
        if tag is not None and record.members:
            target.staged.transaction = tag_for_member(tag, record.members[position])
        logged = DELETE if operation == DEPART else operation
        writer.add(target.staged, logged, collection, id_key, revision, document, old[name, id_key])
        target.staged.move = None
        # The change log uses only the body of a stored value, so a zeroed header is enough.
        old[name, id_key] = None if document is None else bytes(DOCUMENT_HEADER.size) + document


def _get_locked_collection(target: DatabaseSlice, name: str) -> Collection:
    """Return a collection that contains a lock. It must exist, because it cannot be dropped or renamed."""
    collection = target.collection(name)
    assert collection is not None, name
    return collection


def record_ended(target: DatabaseSlice, id: bytes, *, is_committed: bool) -> None:
    """Record whether a transaction committed. The record is kept until the transaction's deadline."""
    staged = target.staged
    staged.put_meta(staged.keys.transaction_key(KeyKind.ENDED, id), msgpack.packb(is_committed))
    staged.progress.ended_count += 1


def is_ended_or_expired(target: DatabaseSlice, id: bytes) -> bool:
    """Return whether a transaction has ended in this group, or has passed its deadline and cannot commit."""
    staged = target.staged
    return staged.time_ms > deadline_ms(id) or staged.get(staged.keys.transaction_key(KeyKind.ENDED, id)) is not None


def renumber_error(refusal: Outcome, numbers: RequestPositions) -> Outcome:
    """Translate the positions in a participant's error from its share to the whole request."""
    checks, writes, *_ = numbers
    data = dict(refusal.data or {})
    if "failed" in data:
        data["failed"] = tuple([checks[position] for position in data["failed"]])
    if "position" in data:
        data["position"] = writes[data["position"]]
    elif data.get("pointer", "").startswith(_CHECKS_POINTER):
        position, slash, rest = data["pointer"][len(_CHECKS_POINTER) :].partition("/")
        data["pointer"] = f"{_CHECKS_POINTER}{checks[int(position)]}{slash}{rest}"
    return refusal._replace(data=data)


def select_first_error(refusals: Sequence[Outcome]) -> Outcome:
    """Return the error that an unsharded database would have returned. Positions refer to the whole request."""
    first = min(refusals, key=_error_sort_key)
    if first.code != CONFLICT:
        return first
    failed = {position for refusal in refusals if refusal.code == CONFLICT for position in refusal.data["failed"]}
    return first._replace(data={"failed": tuple(sorted(failed))})


def _error_sort_key(refusal: Outcome) -> tuple[int, int]:
    """Return an error's sort key: invalid checks first, then failed checks, then failed writes."""
    data = refusal.data or {}
    if "position" not in data and data.get("pointer", "").startswith(_CHECKS_POINTER):
        return 0, int(data["pointer"][len(_CHECKS_POINTER) :].partition("/")[0])
    return (1, 0) if refusal.code == CONFLICT else (2, data.get("position", -1))


SINCE_CHECK: Final = CheckKind.SINCE
_CHECKS_POINTER: Final = "/checks/"
