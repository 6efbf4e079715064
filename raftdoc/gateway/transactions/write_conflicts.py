"""Reports a transaction's conflict at the write that causes it, as MongoDB does.

The commit would detect the conflict too. But by then an object mapper may have marked its objects as saved, and would
omit their writes when the transaction is retried.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

from raftdoc.database.database import Database
from raftdoc.database.waits.turns import TURN_DOCUMENTS_MAX
from raftdoc.database.waits.writers import find_home
from raftdoc.errors import Conflict, NotFound
from raftdoc.gateway.request.command import ConnectionSession, MongoCommand
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transactions.open_transactions import (
    OpenTransaction,
    no_such_transaction_error,
    write_conflict_error,
)
from raftdoc.gateway.transactions.write_set import BufferedWrite
from raftdoc.limits import NS_PER_S

RECHECKED_READ_COUNT: Final = 16
"""A write rechecks its own reads, and this many of the transaction's first and last reads.

Rechecking all reads would take quadratic time.
"""
RECHECKED_FILTER_BYTES_MAX: Final = 4096
"""A longer filter is checked only at the commit, because each write would have to parse it again."""
SECONDARY_HOLD_NS: Final = 2 * NS_PER_S
"""How long a transaction's holds last after a write, unless this node stays the replica set's primary."""


def make_driver_liveness_check(
    database: Database, settings: GatewaySettings, connection: ConnectionSession
) -> Callable[[], bool]:
    """Return a function that reports whether this write's driver may still continue its transaction here.

    After a failover, a replica set driver sends everything to the new primary, even the abort, and leaves its old
    connection open. A secondary cannot distinguish such a driver from one that is connected directly to it.
    """
    _, term = database.catalog_leader()
    until_ns = database.now_ns() + SECONDARY_HOLD_NS

    def is_driver_alive() -> bool:
        is_chosen = not settings.mongo_replica_set or database.catalog_leader() == (database.node, term)
        return not connection.is_gone and (is_chosen or database.now_ns() < until_ns)

    return is_driver_alive


def record_unheld(
    database: Database,
    transaction: OpenTransaction,
    collection: str,
    writes: Sequence[BufferedWrite],
    values: Iterable[bytes],
) -> int:
    """Record the ids and unique values that `take_holds` has to hold. Return the number of all that it lacks."""
    unchecked, record, name = transaction.unchecked, transaction.record, transaction.database
    assert unchecked is not None, transaction.key
    assert record is not None, transaction.key
    unheld, written = unchecked.unheld, transaction.written[collection]
    # Two inserts of one id may have different shard keys, so they also meet in the home of the id.
    homeless = [*values]
    for write in writes:
        if write.key not in written.documents:
            shard = record.parts and database.find_shard(name, collection, write.key, write.before or write.after)
            unheld.setdefault(shard or record.group, []).append((collection, write.key))
            if shard and write.before is None:
                homeless.append(write.key)
    for key in homeless:
        unheld.setdefault(find_home(record, key), []).append((collection, key))
    return sum(map(len, unheld.values()))


async def take_holds(database: Database, transaction: OpenTransaction, command: MongoCommand) -> None:
    """Hold the ids and unique values that a transaction has just written, so that other writers wait for it.

    Raises:
        CommandRefused: an older writer holds or awaits one of them, or a younger one keeps it for too long.
    """
    unchecked, waits = transaction.unchecked, database.waits
    if unchecked is None or not unchecked.unheld:
        return
    documents, unchecked.unheld = unchecked.unheld, {}
    if command.request.slot.continues_transaction:
        # This may wait for another transaction, whose next statement needs a slot in the same lane.
        waits.free_slot(command.request)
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
    if not await waits.take(transaction.writer, documents, command.request.deadline_ns):
        transaction.rejected_keys = [each for own in documents.values() for each in own][:TURN_DOCUMENTS_MAX]
        collection = transaction.rejected_keys[0][0]
        detail = f"another transaction or write is changing the same document or unique value in {collection}"
        raise write_conflict_error(Conflict(detail))
    # Drop the cached read barriers, so that the next read sees what the previous holder has committed.
    command.request = command.request._replace(barriers={})


async def check_conflicts(database: Database, transaction: OpenTransaction, command: MongoCommand) -> None:
    """Check the newest writes for conflicts, and recheck reads against the groups that served the command.

    Raises:
        CommandRefused: there is a conflict.
    """
    await take_holds(database, transaction, command)
    unchecked, reads = transaction.unchecked, transaction.reads
    if unchecked is None:
        return
    transaction.unchecked = None
    if transaction.snapshot:
        # The only reads with checks are those of written documents, which nobody else may write now. The documents of
        # the command's first statement were compared with the snapshot after they were held.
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
