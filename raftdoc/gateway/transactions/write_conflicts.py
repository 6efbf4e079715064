"""Reports a transaction's conflict at the write that causes it, as MongoDB does.

The commit would detect the conflict too. But by then an object mapper may have marked its objects as saved, and would
omit their writes when the transaction is retried.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftdoc.database.database import Database
from raftdoc.database.waits.turns import TURN_DOCUMENTS_MAX
from raftdoc.errors import Conflict, NotFound
from raftdoc.gateway.request.command import ConnectionSession, MongoCommand
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transactions.open_transactions import OpenTransaction, write_conflict_error
from raftdoc.limits import NS_PER_S

RECHECKED_READ_COUNT: Final = 16
"""A write rechecks its own reads, and this many of the transaction's first and last reads.

Rechecking all reads would take quadratic time.
"""
RECHECKED_FILTER_BYTES_MAX: Final = 4096
"""A longer filter is checked only at the commit, because each write would have to parse it again."""
SECONDARY_INTENT_TTL_NS: Final = 2 * NS_PER_S
"""How long write intents last after a write, unless this node stays the replica set's primary."""


def make_driver_liveness_check(
    database: Database, settings: GatewaySettings, connection: ConnectionSession
) -> Callable[[], bool]:
    """Return a function that reports whether this write's driver may still continue its transaction here.

    After a failover, a replica set driver sends everything to the new primary, even the abort, and leaves its old
    connection open. A secondary cannot distinguish such a driver from one that is connected directly to it.
    """
    _, term = database.catalog_leader()
    until_ns = database.now_ns() + SECONDARY_INTENT_TTL_NS

    def is_driver_alive() -> bool:
        is_chosen = not settings.mongo_replica_set or database.catalog_leader() == (database.node, term)
        return not connection.is_gone and (is_chosen or database.now_ns() < until_ns)

    return is_driver_alive


async def acquire_write_intents(database: Database, transaction: OpenTransaction, command: MongoCommand) -> None:
    """Take write intents for the ids and unique values that a transaction has just written.

    Raises:
        CommandRefused: another open transaction has written one of them.
    """
    unchecked = transaction.unchecked
    if unchecked is None or not unchecked.keys:
        return
    written, unchecked.keys = unchecked.keys, {}
    if command.request.continues_transaction:
        # This may wait for the owner of an intent, whose next statement needs a slot in the same lane.
        database.admission.finish(command.request)
    for collection, keys in written.items():
        if not await database.intents.acquire(
            transaction, transaction.database, collection, keys, command.request.deadline_ns
        ):
            transaction.rejected_keys = [(collection, key) for key in keys[:TURN_DOCUMENTS_MAX]]
            detail = f"another open transaction has written the same document or unique value in {collection}"
            raise write_conflict_error(Conflict(detail))
    # Drop the cached read barriers, so that the next read sees what the previous holder of the intents has committed.
    command.request.barriers = {}


async def check_conflicts(database: Database, transaction: OpenTransaction, command: MongoCommand) -> None:
    """Check the newest writes for conflicts, and recheck reads against the groups that served the command.

    Raises:
        CommandRefused: there is a conflict.
    """
    await acquire_write_intents(database, transaction, command)
    unchecked, reads = transaction.unchecked, transaction.reads
    if unchecked is None:
        return
    transaction.unchecked = None
    if transaction.snapshot:
        # The only reads with checks are those of written documents, which nobody else may write now. The documents of
        # the command's first statement were compared with the snapshot after their intents were taken.
        if unchecked.statement_count == 1:
            return
        reads = []
    watched = {
        id(read): read for read in (*reads[:RECHECKED_READ_COUNT], *reads[-RECHECKED_READ_COUNT:], *unchecked.reads)
    }
    short = [read for read in watched.values() if len(read.check.check[1] or b"") <= RECHECKED_FILTER_BYTES_MAX]
    try:
        is_outdated = await database.precommit_checks.is_any_outdated(
            command.build_step_request(), transaction.database, short, unchecked.reached, transaction.passed
        )
    except NotFound as error:
        raise write_conflict_error(error) from None
    if is_outdated:
        raise write_conflict_error(Conflict("documents that the transaction has read may have changed since"))
    transaction.passed.update(unchecked.reached)
