"""First committer wins: a transaction may write a document only if it is unchanged since the snapshot.

The write compares the stored document with the snapshot's version, and the commit checks that the revision is still the
one that the write saw. So of two writers, the first to commit wins, whether or not the other is a transaction, and
regardless of other changes in the database.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftdoc.database.database import Database
from raftdoc.database.reads.pinned_snapshots import try_get_plain_state
from raftdoc.database.statements.commits import TransactionCheck
from raftdoc.database.store import get_document_or_none
from raftdoc.database.transaction_snapshots import Snapshot
from raftdoc.document import check_id
from raftdoc.document.key import decode_key
from raftdoc.errors import Conflict, Moved, NotFound, Resharded
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.gateway.transactions.open_transactions import (
    OpenTransaction,
    TransactionRegistry,
    translate_snapshot_errors,
    write_conflict_error,
)
from raftdoc.gateway.transactions.other_shards import Duplicate
from raftdoc.gateway.transactions.write_set import BufferedWrite, WriteSet
from raftdoc.routing.directory import database_machine
from raftdoc.routing.fan_out import fan_out
from raftdoc.statemachine.outcome import StoredDocument
from raftdoc.statemachine.transactions.checks import revision_check

CONCURRENT_READS_MAX: Final = 64
"""How many documents are read concurrently. Each can be large, and may come from another node."""


async def protect_documents(
    database: Database,
    transactions: TransactionRegistry,
    transaction: OpenTransaction,
    command: MongoCommand,
    collection: str,
    writes: Sequence[BufferedWrite],
) -> None:
    """Check that documents are unchanged since the snapshot, now and at the commit.

    `writes` has the transaction's first write to each of them.

    Raises:
        CommandRefused: another client has changed or deleted one of the documents since the snapshot.
    """

    async def check_write(write: BufferedWrite) -> None:
        request, id, key = command.build_step_request(), write.item.id, write.key
        if is_keyed:
            # The document's own shard key saves the lookup of its id. That shard reports `moved` if it is gone.
            request = request._replace(shard=database.find_shard(transaction.database, collection, key, write.before))
        try:
            stored = await get_document_or_none(database, request, transaction.database, collection, id)
        except (Moved, Resharded):
            stored = None
        except NotFound as error:
            raise write_conflict_error(error) from None
        compare(write, stored if transaction.is_read_from_own_database(request) else None, request.report.indexes)

    def compare(write: BufferedWrite, stored: StoredDocument | None, read_at: Snapshot) -> None:
        id, key = write.item.id, write.key
        if stored is None or stored.body != write.before:
            transaction.failed_checks = [TransactionCheck(collection, id, revision_check(key, 0))]
            raise write_conflict_error(
                Conflict(f"another client has written the same document in {collection} since the snapshot")
            )
        transactions.record_revision(transaction, collection, id, key, stored.revision, read_at)
        if transaction.unchecked is not None:
            transaction.unchecked.reached.update(read_at)

    documents, snapshot = {(collection, write.key) for write in writes}, transaction.snapshot
    assert snapshot is not None, transaction.key
    snapshot.record_writes(documents)
    is_keyed = snapshot.is_sharded and database.shard_key_of(transaction.database, collection) is not None
    changes = [write for write in writes if write.before is not None]
    state = try_get_plain_state(snapshot.at, [collection]) if 0 < len(changes) <= CONCURRENT_READS_MAX else None
    if state is not None:
        is_named = database.primary_shard_of(transaction.database) == state.replica.group
        if not (is_named and state.replica.can_serve_lease_read(database.now_ns())):
            # This read brings the local replica up to date. If it does not, the commit finds the conflict.
            await check_write(changes.pop())
            state = try_get_plain_state(snapshot.at, [collection])
    if state is not None:
        machine = database_machine(state.replica)
        read_at = ((state.replica.group, machine.applied_index),)
        for write in changes:
            compare(write, machine.get(collection, write.key), read_at)
        return
    for start in range(0, len(changes), CONCURRENT_READS_MAX):
        await fan_out(map(check_write, changes[start : start + CONCURRENT_READS_MAX]))


async def check_new_ids(
    transaction: OpenTransaction, command: MongoCommand, written: WriteSet, writes: Sequence[BufferedWrite]
) -> None:
    """Raise a write conflict if a valid insert has the id of a document that was deleted since the snapshot."""
    new = [write.item.id for write in writes if write.before is None and write.key not in written.documents]
    if transaction.snapshot is not None and new:
        with translate_snapshot_errors():
            if await transaction.snapshot.has_any(command.request, written.collection, new):
                raise taken_key_error(written.collection)


async def check_holder(
    database: Database, transaction: OpenTransaction, command: MongoCommand, written: WriteSet, duplicate: Duplicate
) -> None:
    """Raise a write conflict if a duplicated value has been taken since the snapshot. Hidden documents count too."""
    if transaction.snapshot is None or duplicate.stored_holder is None or written.unique is None:
        return
    request, id = database.build_internal_request(command.request), check_id(decode_key(duplicate.stored_holder)[0])
    with translate_snapshot_errors():
        then = await transaction.snapshot.peek(request, written.collection, id)
    if duplicate.value not in written.unique.compute_delta(None, then).taken:
        raise taken_key_error(written.collection)


async def check_reads_before_duplicate(transaction: OpenTransaction, command: MongoCommand, collection: str) -> None:
    """Raise a write conflict unless a duplicate is known to agree with the transaction's reads.

    Without an exact snapshot, the duplicate was found in a later state. It may then follow from an outdated read, such
    as that of an upsert or of a counter, and no driver reruns a transaction after a duplicate.
    """
    with translate_snapshot_errors():
        if transaction.snapshot is None or await transaction.snapshot.confirm_reads(command.build_step_request()):
            return
    # The rerun gets an exact snapshot, so that it reports a true duplicate however often the read documents change.
    transaction.has_lost_snapshot = True
    raise taken_key_error(collection)


def taken_key_error(collection: str) -> CommandRefused:
    detail = f"another client has written the same id or unique value in {collection} since the snapshot"
    return write_conflict_error(Conflict(detail))
