"""The conflicts of snapshot isolation: a transaction may write a document only if it is still as in its snapshot.

The write compares the two, and the commit checks the revision that it has met. So the first of two writers to commit
wins, whether the other one is a transaction or not, however much else the database has changed meanwhile.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftdoc.database.database import Database
from raftdoc.database.store import get
from raftdoc.errors import Conflict, NotFound
from raftdoc.gateway.request.command import Command
from raftdoc.gateway.transactions.open_transactions import Transaction, Transactions, overtaken
from raftdoc.gateway.transactions.write_set import HeldWrite
from raftdoc.routing.fan_out import fan_out

READ_AT_ONCE: Final = 64
"""Each document can be large, and come from another node."""


async def check_unchanged(
    database: Database,
    transactions: Transactions,
    transaction: Transaction,
    command: Command,
    collection: str,
    writes: Sequence[HeldWrite],
) -> None:
    """Check the stored documents of a transaction's first writes to them, now and at its commit.

    Raises:
        CommandRefused: another client has changed or deleted one since the snapshot.
    """

    async def check(write: HeldWrite) -> None:
        request = command.step()
        try:
            stored = await get(database, request, transaction.database, collection, write.item.id)
        except NotFound as error:
            raise overtaken(error) from None
        if stored is None or stored.body != write.before or not transaction.is_answered_by(request):
            raise overtaken(
                Conflict(f"another client has written the same document in {collection} since the snapshot")
            )
        transactions.note_revision(transaction, collection, write.item.id, stored.revision, request)
        if transaction.unchecked is not None:
            transaction.unchecked.reached.update(request.indexes)

    for start in range(0, len(writes), READ_AT_ONCE):
        await fan_out(map(check, writes[start : start + READ_AT_ONCE]))
