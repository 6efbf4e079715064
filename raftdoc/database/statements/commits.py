"""The checks and writes of a transaction."""

from __future__ import annotations

from typing import Final, NamedTuple

from raftdoc.database.statements.items import BulkItem
from raftdoc.document import DocumentId
from raftdoc.ids import GroupId, Index
from raftdoc.statemachine.transactions.checks import Check

ON_LOOP_STEPS_MAX: Final = 500
"""A transaction with more checks and writes than this is encoded in a thread."""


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
