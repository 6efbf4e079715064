"""The errors that end an interactive transaction.

They are never sent between nodes: the MongoDB gateway on the transaction's node converts them to error codes.
"""

from __future__ import annotations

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
    """An earlier error has ended the transaction. It is not retryable: a rerun would hit the same error."""

    code: str = "transaction_failed"


class translate_pending_write_errors:  # noqa: N801  # named like `contextlib.suppress`
    """A context manager for a read that replays a transaction's buffered writes. A failed write raises WriteConflict.

    The first `write_count` writes (all if None) were valid when they were buffered. So if one of them fails now,
    another client has changed the data. Errors of later writes pass through unchanged.
    """

    def __init__(self, write_count: int | None = None) -> None:
        self._write_count = write_count

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, RaftdocError) and (position := rejected_write_position(error)) is not None:
            # The read may include only some of the buffered writes, so this position means nothing to the client.
            error.detail = error.detail.removeprefix(f"pending write {position + 1}, ")
            if self._write_count is None or position < self._write_count:
                raise WriteConflict(error.detail) from None


class translate_snapshot_errors:  # noqa: N801  # named like `contextlib.suppress`
    """Wraps a read at a transaction's snapshot. If the snapshot is lost, raises an error that causes a rerun."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, Compacted):
            raise SnapshotLost(error.detail) from None
        if isinstance(error, NotFound) and error.what == "database":
            raise WriteConflict(error.detail) from None
