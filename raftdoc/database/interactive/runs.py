"""Begins a run of a transaction: waits for contended documents, resolves the database, and takes the snapshot.

Drivers do not mark a retry (a *rerun*). So a session's next transaction is treated as a rerun if it begins soon after a
conflict. A rerun keeps the start time of the first run, because older transactions have priority. Its first command
queues for the documents that the failed run competed for (`database.waits.turns`). If the transaction was no rerun
after all, it only waits needlessly, and briefly keeps other writers away from these documents.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from raftdoc.auth.permissions import can_see
from raftdoc.database.interactive.aborts import (
    SnapshotLost,
    TransactionAborted,
    WriteConflict,
    translate_snapshot_errors,
)
from raftdoc.database.interactive.snapshot_isolation import TransactionSnapshot
from raftdoc.database.interactive.transaction import (
    InteractiveTransaction,
    LostRuns,
    UncheckedAccesses,
    drop_read_barriers,
)
from raftdoc.database.snapshots.standstill import Snapshot
from raftdoc.database.statements.commits import TransactionCheck, TransactionRead, TransactionWrite
from raftdoc.database.store import DocumentStore
from raftdoc.database.waits.turns import TURN_DOCUMENTS_MAX, extend_turn, select_documents
from raftdoc.database.waits.writers import build_session_ticket
from raftdoc.errors import InvalidRequest, NotFound, RaftdocError, TransactionConflict
from raftdoc.ids import CATALOG_GROUP, GroupId, Index
from raftdoc.limits import DATABASES_MAX, DOCUMENT_BYTES_MAX, NS_PER_MS, NS_PER_S, VALIDATION_KEEP_MS
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.update_steps import StepKind
from raftdoc.statemachine.transactions.checks import unchanged_check

RERUN_WITHIN_NS: Final = 5 * NS_PER_S
"""A transaction that begins later than this after a conflict is a new one. Drivers back off for at most 0.5 s."""
CHANGE_LOG_RECHECK_MS: Final = VALIDATION_KEEP_MS // 5
"""How long a node assumes that a database's change log is still enabled, without checking again."""


async def take_turn(database: DocumentStore, transaction: InteractiveTransaction, request: Request) -> None:
    """Give a new transaction its age. If it is a rerun, wait for its turn."""
    lost = transaction.lost
    if lost is not None and transaction.started_ns - lost.ended_ns > RERUN_WITHIN_NS:
        lost = transaction.lost = None
    if transaction.age:
        return
    transaction.age = (lost and lost.age) or (database.wall_ms(), transaction.started_ns)
    if lost is None:
        return
    ticket = build_session_ticket(transaction.session, transaction.number)
    writer = database.turns.create_writer(transaction.database, ticket, transaction.age, lost.turn_ns)
    try:
        is_granted = await database.turns.take_for_driver(writer, request, lost.documents)
    finally:
        transaction.on_stop.append(partial(database.waits.release, writer))
        if transaction.is_over:
            transaction.stop_writing()
    lost.granted_ns = database.now_ns() if lost.outdated_count and is_granted else 0


async def bind_database(
    database: DocumentStore, transaction: InteractiveTransaction, request: Request, collection: str
) -> dict[GroupId, object] | None:
    """Resolve the database name of a new transaction, and store the database's record in the transaction.

    Return the read barriers that were passed in doing so, for the first command to reuse, or None.

    Raises:
        NotFound: the database does not exist.
        WriteConflict: the database has just been dropped or renamed.
    """
    name, step = transaction.database, request.subrequest()._replace(barriers={})
    barriers, record = None, database.record_of(name)
    if (record and record.parts) or await database.precommit_checks.is_unsharded_and_local(step, name):
        # The command's reads reuse the read barrier that confirmed the database name.
        barriers = step.barriers
        # Enable the change log only before the first query. It makes every write to the database more expensive, and
        # reads by id do not need it.
        transaction.needs_change_log = True
    elif not _is_change_log_enabled(database, transaction):
        await _enable_change_log(database, transaction, request, collection)
    transaction.record = transaction.record or database.record_of(name)
    if transaction.record is None:
        raise WriteConflict(NotFound("database", name).detail)
    return barriers


async def take_snapshot(
    database: DocumentStore, transaction: InteractiveTransaction, request: Request, at: Snapshot | None
) -> None:
    """Give a new transaction its snapshot for snapshot isolation: `at` if that is given, or else the current state.

    Raises:
        NotFound: the database has just been dropped or renamed.
    """
    snapshot = TransactionSnapshot(database, transaction.database)
    transaction.check_open()
    transaction.snapshot, transaction.read_phase = snapshot, None
    if not can_see(request, transaction.database):
        # A caller without access can get here, because a bulkWrite's privileges are checked later.
        return
    if at is None:
        await snapshot.take(request.subrequest(), may_pin=not transaction.has_lost_snapshot)
        transaction.is_snapshot_unused = True
    else:
        snapshot.at = at


async def renew_snapshot(database: DocumentStore, transaction: InteractiveTransaction, request: Request) -> None:
    """Take a new snapshot and discard the recorded reads. The client must not have seen data from the old snapshot.

    Raises:
        WriteConflict: the database has just been dropped or renamed.
    """
    assert transaction.snapshot is not None, transaction.key
    transaction.snapshot.close()
    transaction.reads.clear()
    transaction.revisions.clear()
    transaction.failed_checks, transaction.unchecked = (), UncheckedAccesses(statement_count=1)
    drop_read_barriers(request)
    with translate_snapshot_errors():
        await take_snapshot(database, transaction, request, None)
    transaction.is_snapshot_unused = False


async def enable_change_log_for_query(
    database: DocumentStore, transaction: InteractiveTransaction, request: Request, collection: str
) -> None:
    if not _is_change_log_enabled(database, transaction):
        # If the database does not exist, the query itself will detect that.
        with suppress(NotFound):
            await _enable_change_log(database, transaction, request, collection)
        # Drop the cached read barriers, so that the query reads a state in which the change log is enabled.
        drop_read_barriers(request)


def _is_change_log_enabled(database: DocumentStore, transaction: InteractiveTransaction) -> bool:
    primary = database.primary_shard_of(transaction.database)
    followed, until_ns = transaction.shared.change_logs.get(transaction.database, (None, 0))
    return primary is not None and primary == followed and until_ns > database.now_ns()


async def _enable_change_log(
    database: DocumentStore, transaction: InteractiveTransaction, request: Request, collection: str
) -> None:
    """Enable the change log of a database. The commit uses it to validate the transaction's queries.

    The first commit check would enable the log by itself, but that check would fail. So send a dummy check now.
    """
    name, known = transaction.database, transaction.shared.change_logs
    long_ago, until_ns = ((CATALOG_GROUP, Index(0)),), database.now_ns() + CHANGE_LOG_RECHECK_MS * NS_PER_MS
    dummy = TransactionCheck(collection, None, unchanged_check(None, long_ago))
    try:
        with suppress(TransactionConflict):
            await database.commit_transaction(request.subrequest(), name, [dummy], (), bytes_max=DOCUMENT_BYTES_MAX)
    except InvalidRequest:
        # A check cannot refer to a view, so retry with the view's source collection.
        source, _ = await database.views.expand_views(request, name, collection, [], None)
        if source == collection:
            raise
        await _enable_change_log(database, transaction, request, source)
    if len(known) >= DATABASES_MAX:
        # The entries of dropped databases would otherwise stay forever.
        known.clear()
    known[name] = database.primary_shard_of(name), until_ns


def record_failure(
    database: DocumentStore,
    transaction: InteractiveTransaction,
    error: RaftdocError,
    reads: Sequence[TransactionRead],
    writes: Sequence[TransactionWrite],
) -> None:
    """Record what the rerun of an aborted transaction has to wait for. The abort has cleared its reads and writes."""
    transaction.will_rerun = error.retryable or isinstance(error, TransactionAborted)
    transaction.has_lost_snapshot |= isinstance(error, SnapshotLost)
    if not isinstance(error, WriteConflict):
        return
    lost = transaction.lost = transaction.lost or LostRuns(transaction.age)
    checks, rejected = [read.check for read in reads], transaction.rejected_keys
    lost.outdated_count += not rejected
    if rejected:
        # The run failed because another writer had locked a document, and not because a read was outdated. So the rerun
        # queues only for the documents that this run wrote, which it would have to lock anyway.
        found = [(name, item.step[1]) for name, item in writes if item.step[0] != StepKind.INSERT]
    else:
        found = select_documents(transaction.failed_checks, checks, writes, has_lost_before=lost.outdated_count > 1)
    # A run that was aborted early has not reached all documents of the earlier runs.
    lost.documents = [*dict.fromkeys([*rejected, *found, *lost.documents])][:TURN_DOCUMENTS_MAX]
    if lost.documents:
        database.turns.statistics.record("conflicts", transaction.database, *lost.documents[0])
    if lost.granted_ns:
        lost.turn_ns = extend_turn(lost.turn_ns, database.now_ns() - lost.granted_ns)
    lost.ended_ns = database.now_ns()
