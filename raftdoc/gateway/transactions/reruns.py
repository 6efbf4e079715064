"""Queues the rerun of a driver's transaction after a conflict (`database.waits.turns`).

The protocol does not mark a rerun. So a session's next transaction is taken for one if it begins soon after a conflict.
It keeps the age of the first run, and its first command waits for the documents that the lost run competed for. A wrong
guess only costs that wait.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from raftdoc.database.database import Database
from raftdoc.database.statements.commits import TransactionRead, TransactionWrite
from raftdoc.database.waits.turns import TURN_DOCUMENTS_MAX, Turn, extend_turn, select_documents
from raftdoc.errors import RaftdocError
from raftdoc.gateway.protocol.failures import SNAPSHOT_TOO_OLD, WRITE_CONFLICT, is_transient, mongo_code_of
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.gateway.transactions.open_transactions import LostRuns, OpenTransaction
from raftdoc.limits import NS_PER_S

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
    turn = Turn(transaction.database, transaction.user)
    try:
        await database.turns.take(
            turn,
            command.request,
            lost.documents,
            holds_writes=lost.outdated_count > 0,
            age=transaction.age,
            turn_ns=lost.turn_ns,
        )
    finally:
        transaction.on_stop.append(partial(database.turns.release, turn))
        if transaction.is_over or command.session.is_gone:
            transaction.stop_writing()
    transaction.holding_turn = turn if lost.outdated_count else None
    lost.granted_ns = database.now_ns() if lost.outdated_count and turn.is_granted else 0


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
    has_lost_before = lost.outdated_count > 1 and not rejected
    found = select_documents(transaction.failed_checks, checks, writes, has_lost_before=has_lost_before)
    # A run that was aborted early has not reached all documents of the earlier runs.
    lost.documents = [*dict.fromkeys([*rejected, *found, *lost.documents])][:TURN_DOCUMENTS_MAX]
    if lost.documents:
        database.turns.statistics.record("conflicts", transaction.database, *lost.documents[0])
    if lost.granted_ns:
        lost.turn_ns = extend_turn(lost.turn_ns, database.now_ns() - lost.granted_ns)
    lost.ended_ns = database.now_ns()
