"""Reports the conflict of a transaction at its write, as MongoDB does.

The commit would find it as well. But by then a library has taken its objects for saved, and the next run of the
function leaves their writes out.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftdoc.database.database import Database
from raftdoc.database.requests import Request
from raftdoc.errors import Conflict, NotFound
from raftdoc.gateway.command import Command
from raftdoc.gateway.transactions import Transaction, overtaken

WATCHED: Final = 16
"""A write checks this many of the first queries, and of the last. With all, the work would grow with their square."""
WATCHED_BYTES_MAX: Final = 4096
"""A longer filter is left to the commit, because each write would parse it again."""


async def check_rivals(
    database: Database, transaction: Transaction, command: Command, collection: str, keys: Iterable[bytes]
) -> None:
    """Take the intents for the ids and unique values that a transaction writes.

    Raises:
        CommandRefused: another open transaction has written one of them.
    """
    transaction.connection = command.session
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
