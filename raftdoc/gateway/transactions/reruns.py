"""Queues the rerun of a driver's transaction after a conflict (`database.waits.turns`).

The protocol does not mark a rerun. So a session's next transaction is taken for one if it begins soon after a conflict.
It keeps the age of the first run, and its first command waits for the documents that the lost run competed for. A wrong
guess only costs that wait, and a lease on these documents.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from raftdoc.database.database import Database
from raftdoc.database.statements.commits import TransactionRead, TransactionWrite
from raftdoc.database.waits.turns import TURN_DOCUMENTS_MAX, extend_turn, select_documents
from raftdoc.database.waits.writers import build_session_ticket
from raftdoc.errors import RaftdocError
from raftdoc.gateway.protocol.failures import SNAPSHOT_TOO_OLD, WRITE_CONFLICT, is_transient, mongo_code_of
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.gateway.transactions.open_transactions import LostRuns, OpenTransaction
from raftdoc.limits import NS_PER_S
from raftdoc.statemachine.documents.update_steps import StepKind

RERUN_WITHIN_NS: Final = 5 * NS_PER_S
"""A transaction that begins later than this after a conflict is a new one. Drivers back off for at most 0.5 s."""


async def begin_run(database: Database, transaction: OpenTransaction, command: MongoCommand) -> None:
    """Give a new transaction its age. If it is a rerun, wait for its turn."""
    lost = transaction.lost
    if lost is not None and command.started_ns - lost.ended_ns > RERUN_WITHIN_NS:
        lost = transaction.lost = None
    if transaction.age:
        return
    transaction.age = (lost and lost.age) or (database.wall_ms(), transaction.started_ns)
    if lost is None:
        return
    ticket = build_session_ticket(transaction.session, transaction.number)
    writer = database.turns.create_writer(transaction.database, ticket, transaction.age, lost.turn_ns)
    try:
        is_granted = await database.turns.take_for_driver(writer, command.request, lost.documents)
    finally:
        transaction.on_stop.append(partial(database.waits.release, writer))
        if transaction.is_over or command.session.is_gone:
            transaction.stop_writing()
    lost.granted_ns = database.now_ns() if lost.outdated_count and is_granted else 0


def record_failure(
    database: Database,
    transaction: OpenTransaction,
    error: RaftdocError,
    reads: Sequence[TransactionRead],
    writes: Sequence[TransactionWrite],
) -> None:
    """Record what the rerun of an aborted transaction has to wait for. The abort has cleared its reads and writes."""
    transaction.will_rerun = is_transient(error)
    transaction.has_lost_snapshot |= mongo_code_of(error) == SNAPSHOT_TOO_OLD
    if mongo_code_of(error) != WRITE_CONFLICT:
        return
    lost = transaction.lost = transaction.lost or LostRuns(transaction.age)
    checks, rejected = [read.check for read in reads], transaction.rejected_keys
    lost.outdated_count += not rejected
    if rejected:
        # No read is known to be outdated, so delay only the writers that the rerun would delay anyway.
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
