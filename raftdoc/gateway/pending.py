"""The held writes that a read of a transaction has to see. They are done anew for each read, over a state of its own.

So where a read names its documents, it sees only the writes of these: else each of a thousand single writes would do
all earlier ones again.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from raftdoc.database.database import Database
from raftdoc.database.transactions.asked import TransactionWrite
from raftdoc.document import DocumentId, id_key
from raftdoc.gateway.command import Command
from raftdoc.gateway.transactions import Transaction
from raftdoc.gateway.unique_values import unique_indexes

FEW: Final = 32
"""To do this many writes again takes as long as to ask for the indexes of a collection."""


class Pending:
    def __init__(self, database: Database) -> None:
        self._database = database

    async def seen(
        self, transaction: Transaction, command: Command, collection: str, ids: Collection[DocumentId]
    ) -> list[TransactionWrite]:
        """Return the writes that a read of these documents has to see, in their order.

        The commit does all of them. It also notices what another client has made impossible.
        """
        if len(transaction.writes) <= FEW or await self._has_unique_index(transaction, command, collection):
            return transaction.writes
        keys = {id_key(id) for id in ids}
        return [each for each in transaction.writes if each.item.step[1] in keys and each.collection == collection]

    async def _has_unique_index(self, transaction: Transaction, command: Command, collection: str) -> bool:
        """Return whether a document can be in the way of another one.

        Each transaction asks anew. With the older knowledge of `TakenValues`, a write could miss its duplicate key.
        """
        if collection not in transaction.has_unique_index:
            transaction.has_unique_index[collection] = bool(await unique_indexes(self._database, command, collection))
        return transaction.has_unique_index[collection]
