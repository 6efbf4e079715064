"""The errors that end an interactive transaction. They never leave its node, and the gateway gives them their codes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from raftdoc.database.reads.queries import rejected_write_position
from raftdoc.errors import Compacted, NotFound, RaftdocError


class TransactionAborted(RaftdocError):
    """The transaction has had no effect, and its client should run it again."""

    code: str = "transaction_aborted"


class WriteConflict(TransactionAborted):
    """Another client has changed what the transaction depends on."""


class SnapshotLost(TransactionAborted):
    """The transaction's snapshot is gone, or cannot serve a read."""


class NoSuchTransaction(TransactionAborted):
    """The transaction has ended, or is unknown to this node."""


class TransactionFailed(RaftdocError):
    """An earlier error has ended the transaction. A rerun would only hit that error again."""

    code: str = "transaction_failed"


@contextmanager
def translate_pending_write_errors(write_count: int | None = None) -> Iterator[None]:
    """Wrap a read that applies buffered writes, and turn a failure of one of them into a WriteConflict.

    This covers the first `write_count` writes (all of them if None), which were valid when they were buffered.
    """
    try:
        yield
    except RaftdocError as error:
        position = rejected_write_position(error)
        if position is None:
            raise
        # The read may include only some of the buffered writes, so this position means nothing to the client.
        error.detail = error.detail.removeprefix(f"pending write {position + 1}, ")
        if write_count is not None and position >= write_count:
            raise
        raise WriteConflict(error.detail) from None


@contextmanager
def translate_snapshot_errors() -> Iterator[None]:
    """Wrap a read of a transaction's snapshot, and make the client rerun the transaction if the snapshot is lost."""
    try:
        yield
    except Compacted as error:
        raise SnapshotLost(error.detail) from None
    except NotFound as error:
        if error.what == "database":
            raise WriteConflict(error.detail) from None
        raise
