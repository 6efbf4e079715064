"""Reports the conflict of a transaction at its write, as MongoDB does.

The commit would find it as well. But by then a library has taken its objects for saved, and the next run of the
function leaves their writes out.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from raftdoc.database.database import Database
from raftdoc.database.requests import Request
from raftdoc.errors import Conflict, NotFound
from raftdoc.gateway.command import Command, Session
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transactions import Transaction, overtaken
from raftdoc.limits import NS_PER_S

WATCHED: Final = 16
"""A write checks this many of the first queries, and of the last. With all, the work would grow with their square."""
WATCHED_BYTES_MAX: Final = 4096
"""A longer filter is left to the commit, because each write would parse it again."""
SECONDARY_KEEPS_NS: Final = 2 * NS_PER_S
"""How long intents last after a write, if its node is not the primary of the replica set all that time."""


def watch_driver(database: Database, settings: GatewaySettings, connection: Session) -> Callable[[], bool]:
    """Return a function that tells whether the driver of this write may still go on with its transaction here.

    The driver of a replica set sends everything to a new primary, even the abort, and leaves its connection open. A
    secondary cannot tell this driver from one that is connected only to it.
    """
    _, term = database.catalog_leader()
    until_ns = database.now_ns() + SECONDARY_KEEPS_NS

    def has_driver() -> bool:
        is_chosen = not settings.replica_set or database.catalog_leader() == (database.node, term)
        return not connection.is_gone and (is_chosen or database.now_ns() < until_ns)

    return has_driver


async def check_rivals(
    database: Database, transaction: Transaction, command: Command, collection: str, keys: Iterable[bytes]
) -> None:
    """Take the intents for the ids and unique values that a transaction writes.

    Raises:
        CommandRefused: another open transaction has written one of them.
    """
    home = database.home_of(transaction.database)
    if home is None or await database.intents.take(transaction, home, collection, keys, command.request.deadline_ns):
        return
    raise overtaken(Conflict(f"another open transaction has written the same document or unique value in {collection}"))


async def check_reads(database: Database, transaction: Transaction, read: Request) -> None:
    """Check what a transaction has read in the groups that have just answered `read`.

    Raises:
        CommandRefused: it has changed.
    """
    checks = [*transaction.checks.values()]
    del checks[WATCHED:-WATCHED]
    checks = [each for each in checks if len(each.check[1] or b"") <= WATCHED_BYTES_MAX]
    try:
        is_outdated = await database.are_outdated(read, transaction.database, checks, transaction.passed)
    except NotFound as error:
        raise overtaken(error) from None
    if is_outdated:
        raise overtaken(Conflict("documents that the transaction has read may have changed since"))
    transaction.passed.update(read.indexes)
