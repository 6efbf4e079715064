"""Reports a transaction's conflict at the write that causes it, as MongoDB does.

The commit would detect the conflict too. But by then an object mapper may have marked its objects as saved, and would
omit their writes when the transaction is retried.

Under snapshot isolation, the first committer wins: a transaction may write a document only if it is unchanged since the
snapshot. The write compares the stored document with the snapshot's version, and the commit checks that the revision is
still the one that the write saw. That holds whether or not the other writer is a transaction.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from functools import partial
from typing import Final

from raftdoc.database.interactive.aborts import WriteConflict
from raftdoc.database.interactive.transaction import (
    InteractiveTransaction,
    drop_read_barriers,
    no_such_transaction_error,
)
from raftdoc.database.interactive.unique_values import UniqueValueDelta, split_unique_value
from raftdoc.database.interactive.write_set import BufferedWrite
from raftdoc.database.reads.pinned_snapshots import try_get_plain_state
from raftdoc.database.snapshots.standstill import Snapshot
from raftdoc.database.statements.commits import TransactionCheck
from raftdoc.database.store import DocumentStore, get_document_or_none
from raftdoc.database.waits.turns import TURN_DOCUMENTS_MAX
from raftdoc.database.waits.writers import find_home, pin_to_shard
from raftdoc.errors import Moved, NotFound, Resharded
from raftdoc.routing.directory import database_machine
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request
from raftdoc.statemachine.outcome import StoredDocument
from raftdoc.statemachine.transactions.checks import revision_check

RECHECKED_READ_COUNT: Final = 16
"""A write rechecks its own reads, and this many of the transaction's first and last reads.

Rechecking all reads would take quadratic time.
"""
RECHECKED_FILTER_BYTES_MAX: Final = 4096
"""A longer filter is checked only at the commit, because each write would have to parse it again."""
HELD_VALUES_MAX: Final = 4096
"""The maximum number of unique index values that a transaction locks for one chunk of writes.

An index on an array can produce far more values. Conflicts on the unlocked values are detected only at the commit.
"""
CONCURRENT_READS_MAX: Final = 64
"""How many documents are read concurrently. Each can be large, and may come from another node."""


def record_unheld(
    database: DocumentStore,
    transaction: InteractiveTransaction,
    collection: str,
    writes: Sequence[BufferedWrite],
    moves: Sequence[UniqueValueDelta],
    spanning: Container[str],
) -> int:
    """Record the written ids and unique values, for `take_holds` to lock. Return how many are waiting to be locked.

    `spanning` names the unique indexes whose values can occur in any shard. A value of another index is locked in its
    document's shard. So is a new id: an insert of the same id in another shard is rare, and the commit detects it.
    """
    unchecked, record, name = transaction.unchecked, transaction.record, transaction.database
    assert unchecked is not None, transaction.key
    assert record is not None, transaction.key
    unheld, written = unchecked.unheld, transaction.written[collection]
    is_keyed = bool(record.parts) and database.shard_key_of(name, collection) is not None
    others: list[bytes] = []
    capacity = HELD_VALUES_MAX
    for write, move in zip(writes, moves, strict=True):
        is_first, values = write.key not in written.documents, move.taken[:capacity]
        if not is_first and not values:
            continue
        capacity -= len(values)
        shard = record.parts and database.find_shard(name, collection, write.key, write.before or write.after)
        if is_first:
            unheld.setdefault(shard or record.group, []).append((collection, write.key))
        if not (shard and is_keyed):
            others += values
            continue
        others += [each if split_unique_value(each)[0] in spanning else pin_to_shard(shard, each) for each in values]
        if is_first and write.before is None:
            # Lock the new id a second time, under a key that also encodes its shard. After a conflict, the
            # transaction's next run queues for the same lock keys, and must know which shard has each lock. The plain
            # id would not tell it, because no stored document has that id.
            others.append(pin_to_shard(shard, write.key))
    for key in others:
        unheld.setdefault(find_home(record, key), []).append((collection, key))
    return sum(map(len, unheld.values()))


async def take_holds(database: DocumentStore, transaction: InteractiveTransaction, request: Request) -> None:
    """Lock the ids and unique values that a transaction has just written, so that other writers wait for it.

    Raises:
        WriteConflict: an older writer has or awaits one of the locks, or a younger writer keeps one for too long.
    """
    unchecked, waits = transaction.unchecked, database.waits
    if unchecked is None or not unchecked.unheld:
        return
    documents, unchecked.unheld = unchecked.unheld, {}
    # Drop the cached read barriers, so that the next read sees the commit of any writer that we wait for below.
    drop_read_barriers(request)
    if transaction.writer is not None and len(documents) == 1:
        ((group, own),) = documents.items()
        if waits.try_extend(transaction.writer.terms.name, group, own):
            return
    if request.slot.continues_transaction:
        # Stop counting against the limit on concurrent requests while we wait. Otherwise the transaction that we wait
        # for might not be admitted to run its next statement.
        waits.free_slot(request)
    if transaction.writer is None:
        if transaction.is_over:
            raise no_such_transaction_error(transaction.key)
        transaction.writer = waits.create_open_writer(
            transaction.database,
            transaction.session,
            transaction.number,
            transaction.age,
            lambda: transaction.is_writing,
        )
        transaction.on_stop.append(partial(waits.release, transaction.writer))
    if not await waits.take(transaction.writer, documents, request.deadline_ns):
        transaction.rejected_keys = [each for own in documents.values() for each in own][:TURN_DOCUMENTS_MAX]
        collection = transaction.rejected_keys[0][0]
        detail = f"another transaction or write is changing the same document or unique value in {collection}"
        raise WriteConflict(detail)


async def protect_documents(
    database: DocumentStore,
    transaction: InteractiveTransaction,
    request: Request,
    collection: str,
    writes: Sequence[BufferedWrite],
) -> None:
    """Check that documents are unchanged since the snapshot, now and at the commit.

    `writes` has the transaction's first write to each of them.

    Raises:
        WriteConflict: another client has changed or deleted one of the documents since the snapshot.
    """
    snapshot = transaction.snapshot
    assert snapshot is not None, transaction.key
    state = try_get_plain_state(snapshot.at, (collection,)) if len(writes) <= CONCURRENT_READS_MAX else None
    if state is not None:
        is_named = database.primary_shard_of(transaction.database) == state.replica.group
        if not (is_named and state.replica.can_serve_lease_read(database.now_ns())):
            # This read brings the local replica up to date. If it does not, the commit finds the conflict.
            await _read_and_protect(database, transaction, request, collection, writes[-1])
            state, writes = try_get_plain_state(snapshot.at, (collection,)), writes[:-1]
    if state is not None:
        machine = database_machine(state.replica)
        read_at = ((state.replica.group, machine.applied_index),)
        for write in writes:
            _protect(transaction, collection, write, machine.get(collection, write.key), read_at)
        return
    protect = partial(_read_and_protect, database, transaction, request, collection)
    for start in range(0, len(writes), CONCURRENT_READS_MAX):
        await fan_out(map(protect, writes[start : start + CONCURRENT_READS_MAX]))


async def _read_and_protect(
    database: DocumentStore,
    transaction: InteractiveTransaction,
    request: Request,
    collection: str,
    write: BufferedWrite,
) -> None:
    step, name = request.subrequest(), transaction.database
    if not transaction.has_unsharded_snapshot and database.shard_key_of(name, collection) is not None:
        # The document's own shard key saves the lookup of its id. That shard reports `moved` if it is gone.
        step = step._replace(shard=database.find_shard(name, collection, write.key, write.before))
    try:
        stored = await get_document_or_none(database, step, name, collection, write.item.id)
    except (Moved, Resharded):
        stored = None
    except NotFound as error:
        raise WriteConflict(error.detail) from None
    stored = stored if transaction.is_read_from_own_database(step) else None
    _protect(transaction, collection, write, stored, step.report.indexes)


def _protect(
    transaction: InteractiveTransaction,
    collection: str,
    write: BufferedWrite,
    stored: StoredDocument | None,
    read_at: Snapshot,
) -> None:
    if stored is None or stored.body != write.before:
        transaction.failed_checks = [TransactionCheck(collection, write.item.id, revision_check(write.key, 0))]
        raise WriteConflict(f"another client has written the same document in {collection} since the snapshot")
    transaction.record_revision(collection, write.item.id, write.key, stored.revision, read_at)
    transaction.record_reached(read_at)


async def check_conflicts(database: DocumentStore, transaction: InteractiveTransaction, request: Request) -> None:
    """Lock the newly written documents, and check whether the transaction's reads are already outdated.

    Only the groups that served the current command are checked. The commit checks all of them.

    Raises:
        WriteConflict: a document could not be locked, or a read may be outdated.
    """
    await take_holds(database, transaction, request)
    unchecked, reads = transaction.unchecked, transaction.reads
    if unchecked is None:
        return
    transaction.unchecked = None
    if transaction.snapshot:
        # Under snapshot isolation, only the written documents can conflict, and they are locked by now. If the command
        # had one statement, its documents were compared with the snapshot after locking, so nothing is left to check.
        if unchecked.statement_count == 1:
            return
        reads = []
    watched = {
        id(read): read for read in (*reads[:RECHECKED_READ_COUNT], *reads[-RECHECKED_READ_COUNT:], *unchecked.reads)
    }
    short = [read for read in watched.values() if len(read.check.check[1] or b"") <= RECHECKED_FILTER_BYTES_MAX]
    try:
        is_outdated = await database.precommit_checks.is_any_outdated(
            request.subrequest(), transaction.database, short, unchecked.reached, transaction.passed
        )
    except NotFound as error:
        raise WriteConflict(error.detail) from None
    if is_outdated:
        raise WriteConflict("documents that the transaction has read may have changed since")
    transaction.passed.update(unchecked.reached)
