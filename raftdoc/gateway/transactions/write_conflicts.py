"""Reports a transaction's conflict at the write that causes it, as MongoDB does.

The commit would detect the conflict too. But by then an object mapper may have marked its objects as saved, and would
omit their writes when the transaction is retried.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random
from typing import Final

from raftdoc.database.database import Database
from raftdoc.errors import Conflict, NotFound
from raftdoc.gateway.request.command import ConnectionSession, MongoCommand
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transactions.open_transactions import OpenTransaction, write_conflict_error
from raftdoc.limits import NS_PER_S
from raftdoc.primitives.backoff import exponential_backoff

RECHECKED_READ_COUNT: Final = 16
"""A write rechecks its own reads, and this many of the transaction's first and last reads.

Rechecking all reads would take quadratic time.
"""
RECHECKED_FILTER_BYTES_MAX: Final = 4096
"""A longer filter is checked only at the commit, because each write would have to parse it again."""
SECONDARY_INTENT_TTL_NS: Final = 2 * NS_PER_S
"""How long write intents last after a write, unless this node stays the replica set's primary."""
BACKOFF_S_MIN: Final = 0.02
BACKOFF_S_MAX: Final = 4.0
COMMANDS_PER_COMPETITOR: Final = 4
"""A short competing transaction takes about as long as this many failed commands.

The backoff is based on the command's duration, so it grows with the load.
"""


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
    if unchecked is None or not unchecked.keys or (primary := database.primary_shard_of(transaction.database)) is None:
        return
    written, unchecked.keys = unchecked.keys, {}
    for collection, keys in written.items():
        if not await database.intents.acquire(transaction, primary, collection, keys, command.request.deadline_ns):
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


async def back_off(transaction: OpenTransaction, command: MongoCommand, now_ns: int, random: Random) -> None:
    """Delay the error of a transaction that was aborted by a conflict, to avoid livelock.

    Many drivers retry immediately. Transactions that write the same documents in different orders would then keep
    taking each other's next document, and hardly any would commit.
    """
    transaction.has_conflict = True
    first_s = max(BACKOFF_S_MIN, COMMANDS_PER_COMPETITOR * (now_ns - command.started_ns) / NS_PER_S)
    left_s = (command.request.deadline_ns - now_ns) / NS_PER_S
    most_s = exponential_backoff(first_s, transaction.conflicts_before, bound=min(BACKOFF_S_MAX, left_s / 2))
    await asyncio.sleep(random.uniform(0, most_s))
