"""The held writes that a read of a transaction has to see. They are done anew for each read, over a state of its own.

So a read sees only the writes of the documents that it can find: else each of a thousand single writes would do all
earlier ones again. The commit does all of them. It also notices what another client has made impossible.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from functools import partial
from typing import Final

import orjson

from raftdoc.database.database import Database
from raftdoc.database.transactions.asked import TransactionWrite
from raftdoc.document import DocumentId, JsonValue, id_key
from raftdoc.errors import InvalidQuery, QueryOverBudget
from raftdoc.gateway.command import Command
from raftdoc.gateway.transactions import Transaction
from raftdoc.gateway.unique_values import MovedValues, Versions, unique_indexes
from raftdoc.node.parser import Parser
from raftdoc.query.context import Budget
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.filters.named import named_id
from raftdoc.query.plans.brevity import LARGE_DOCUMENT_BYTES, is_brief

FEW: Final = 32
"""To do this many writes again takes as long as to ask for the indexes of a collection."""
TESTS_MAX: Final = 500_000
"""Of one filter in the arrays of held documents. The query sees the rest untested, because it may have an index."""


class Pending:
    def __init__(self, database: Database, parser: Parser) -> None:
        self._database = database
        self._parser = parser

    async def for_filter(
        self, transaction: Transaction, command: Command, collection: str, filter: JsonValue
    ) -> list[TransactionWrite]:
        """Return the writes that a query has to see, in their order."""
        if (id := named_id(filter)) is not None:
            return await self.for_ids(transaction, command, collection, [id])
        # A brief filter depends on nothing but the document.
        if len(transaction.writes) <= FEW or transaction.versions is None or not filter or not is_brief(filter):
            return transaction.writes
        written = [*transaction.versions.get(collection, ())]
        budget = Budget(on_loop=sum([each.byte_count for each in written]) <= LARGE_DOCUMENT_BYTES)
        keys = await self._database.finish_steps(_ever_matching(filter, written), budget, command.request.deadline_ns)
        return await self._of(transaction, command, collection, keys)

    async def for_ids(
        self, transaction: Transaction, command: Command, collection: str, ids: Collection[DocumentId]
    ) -> list[TransactionWrite]:
        """Return the writes that a read of these documents has to see, in their order."""
        if len(transaction.writes) <= FEW:
            return transaction.writes
        return await self._of(transaction, command, collection, {id_key(id) for id in ids})

    async def _of(
        self, transaction: Transaction, command: Command, collection: str, keys: set[bytes]
    ) -> list[TransactionWrite]:
        """Return the writes of some documents, and those that decide whether a unique index takes them."""
        linked = await self._linked(transaction, command, collection)
        if linked is None:
            return transaction.writes
        if not keys.isdisjoint(linked):
            keys = keys | linked
        return [each for each in transaction.writes if each.item.step[1] in keys and each.collection == collection]

    async def _linked(self, transaction: Transaction, command: Command, collection: str) -> set[bytes] | None:
        """Return `MovedValues.linked` for all held writes of a collection.

        Each transaction asks anew for the indexes. With the older knowledge of `TakenValues`, a write could miss its
        duplicate key.
        """
        moved = transaction.moved.get(collection)
        if moved is None:
            indexes = await unique_indexes(self._database, command, collection)
            moved = transaction.moved[collection] = MovedValues(indexes)
        if not moved.index_count:
            return set()
        if transaction.versions is None:
            return None
        if new := transaction.versions.get(collection, [])[moved.write_count :]:
            byte_count = sum([each.byte_count for each in new]) * moved.index_count
            await self._parser.run(partial(moved.add, new), byte_count, command.request.deadline_ns)
        return moved.linked


def _ever_matching(filter: JsonValue, written: Sequence[Versions]) -> Iterator[set[bytes] | None]:
    """Yield pauses, then the keys of the documents that may match a filter before or after one of their writes.

    Safety: another client may have changed a stored document since. Then the commit is refused, whatever was read.
    """
    keys, tests_left = set[bytes](), TESTS_MAX
    try:
        judge = parse_filter(filter).judge
        for key, *texts in written:
            for text in texts:
                if text is not None and key not in keys:
                    may_match, test_count = judge(orjson.loads(text)) if tests_left > 0 else (True, 0)
                    tests_left -= test_count
                    if may_match:
                        keys.add(key)
                    yield None
    except (InvalidQuery, QueryOverBudget):
        # The query reports this error if it meets it too.
        keys = {each.key for each in written}
    yield keys
