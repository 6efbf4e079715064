"""The checks and writes of a transaction."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple, TypeAlias

from raftdoc.database.statements.items import BulkItem
from raftdoc.document import DocumentId
from raftdoc.ids import GroupId, Index
from raftdoc.statemachine.transactions.checks import Check

ON_LOOP_STEPS_MAX: Final = 500
"""A transaction with more checks and writes than this is encoded in a thread."""

KeyScope: TypeAlias = Literal["primary", "one_shard", "all_groups"]
"""Where a transaction without checks and writes records its idempotency key in a sharded database.

`one_shard` is the shard of the key's hash. `all_groups` fences off a transaction with a fresh key.
"""


class TransactionCheck(NamedTuple):
    collection: str
    id: DocumentId | None
    """The checked document, or None if the check covers the whole collection."""
    check: Check


class TransactionRead(NamedTuple):
    """One read of an open transaction."""

    check: TransactionCheck
    since: tuple[tuple[GroupId, Index], ...]
    """The index at which each group served the read."""


class TransactionWrite(NamedTuple):
    collection: str
    item: BulkItem
