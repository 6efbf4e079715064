"""Open cursors: results that clients fetch in several batches.

A cursor belongs to the node that opened it, not to a connection, because a driver uses many connections. A query cursor
holds a position, and the buffered writes of its transaction. A pipeline cursor holds a page of documents. Either may
refer to a result stored on a node (`database.reads.results`), which is released when the cursor closes.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Any, Final, NamedTuple, TypeVar

from bson.int64 import Int64

from raftdoc.errors import OverBudget, RaftdocError, StalenessNotMet
from raftdoc.gateway.codec.encoding import DocumentArray
from raftdoc.gateway.protocol.failures import CURSOR_NOT_FOUND, CURSOR_OPENED_OUTSIDE_TRANSACTION, CommandRefused
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.gateway.transactions.open_transactions import OpenTransaction, TransactionRegistry
from raftdoc.limits import LIST_LIMIT_MAX, MIB, NS_PER_S
from raftdoc.primitives.shared_budget import SharedBudget
from raftdoc.query.reads.paging import Paging
from raftdoc.routing.requests import Consistency
from raftdoc.transport.tasks import ensure_task

T = TypeVar("T")

IDLE_S_MAX: Final = 600
CURSORS_MAX: Final = 10_000
HELD_BYTES_MAX: Final = 256 * MIB
"""The approximate limit on the total size of the documents and commands held by all cursors."""
BATCH_BYTES: Final = 3 * MIB // 2
"""The JSON size of a batch, not counting its last document.

Numbers take up to six times as much space in BSON. So a response exceeds MongoDB's batch limit of 16 MiB only if its
last document is large.
"""
FIRST_BATCH_DOCUMENTS: Final = 101
"""The default number of documents in the first batch."""
FIRST_PAGE_SIZE: Final = Paging(LIST_LIMIT_MAX, BATCH_BYTES)
"""The size of a pipeline's first page. Most results fit in it, so no node has to store them."""


class CursorBatch(NamedTuple):
    documents: list[Any] | DocumentArray
    """The documents, as BSON."""
    is_last: bool
    held_bytes: int = 0
    """The size of the documents that the cursor holds for later batches."""
    more: dict[str, Any] | None = None
    """Additional fields for the response's `cursor` object."""
    let_go: Callable[[], None] | None = None
    """A callback that frees `held_bytes`. It is set only if the cursor can read these documents again."""


BatchFetcher = Callable[[MongoCommand, int | None], Awaitable[CursorBatch]]
"""Returns the next batch, with the given number of documents or, for None, as many as fit.

If a call fails, the next call returns the same batch.
"""


@dataclass(slots=True)
class Cursor:
    id: int
    namespace: str
    user: str
    """The user that opened the cursor. Only this user may continue it. Empty without access control."""
    fetch: BatchFetcher
    idle_since_ns: int
    command_bytes: int
    """The size of the command that opened the cursor. Its filter is needed for every batch."""
    transaction: OpenTransaction | None
    """The transaction in which the cursor was opened.

    The cursor is closed when the transaction ends, because it may show uncommitted writes.
    """
    consistency: Consistency
    """The consistency of the command that opened the cursor. Drivers send no read preference with `getMore`."""
    max_staleness_ms: int | None
    """That command's limit on staleness. It holds for every batch, because each may come from another replica."""
    held_bytes: int = 0
    close: Callable[[], None] | None = None
    """Releases the resources held by `fetch`."""
    wait: asyncio.Timeout | None = None
    """Set while a command is fetching a batch. Closing the cursor expires it, which interrupts the fetch."""

    @property
    def is_busy(self) -> bool:
        return self.wait is not None

    @property
    def is_orphan(self) -> bool:
        """Whether the cursor's transaction accepts no more commands, so that no batch can be requested."""
        owner = self.transaction
        return owner is not None and (owner.is_over or owner.is_sealed or bool(owner.failure))

    async def next_batch(self, command: MongoCommand, size: int | None) -> CursorBatch:
        """Return the next batch, or an empty one as soon as the cursor is closed."""
        await ensure_task()
        wait = self.wait = asyncio.timeout(None)
        try:
            async with wait:
                return await self._fetch_within_max_staleness(command, size)
        except TimeoutError:
            if not wait.expired():
                raise
            # Safety: do not mark the batch as the last one. If the client requests more, it gets an error that the
            # cursor is gone.
            return CursorBatch([], is_last=False)
        finally:
            self.wait = None

    async def _fetch_within_max_staleness(self, command: MongoCommand, size: int | None) -> CursorBatch:
        command.request = command.request._replace(consistency=self.consistency, max_staleness_ms=self.max_staleness_ms)
        with suppress(StalenessNotMet):
            return await self.fetch(command, size)
        command.request = command.request._replace(consistency="linearizable", max_staleness_ms=None)
        return await self.fetch(command, size)


class CursorRegistry:
    def __init__(self, now_ns: Callable[[], int], random: Random, transactions: TransactionRegistry) -> None:
        self._now_ns = now_ns
        self._random = random
        self._transactions = transactions
        self._open: dict[int, Cursor] = {}
        self._counts, self._bytes = SharedBudget(), SharedBudget()
        """The number of each user's cursors, and the bytes that they hold."""
        self._tasks: set[asyncio.Future[Any]] = set()

    @property
    def count(self) -> int:
        return len(self._open)

    async def open(
        self,
        command: MongoCommand,
        namespace: str,
        fetch: BatchFetcher,
        size: int | None,
        *,
        held_bytes: int = 0,
        close: Callable[[], None] | None = None,
    ) -> dict[str, Any]:
        """Open a cursor, and return the response with its first batch.

        `size` is the requested number of documents, or None for the default.

        `held_bytes` is the size of the documents that `fetch` holds before the first batch. `close` is called when the
        cursor is closed.
        """
        id = 0
        try:
            if size == 0:
                batch = CursorBatch([], is_last=False, held_bytes=held_bytes)
            else:
                batch = await fetch(command, FIRST_BATCH_DOCUMENTS if size is None else size)
            if not batch.is_last:
                id = self._register_cursor(command, namespace, fetch, self._held_bytes_after(batch))
                self._open[id].close = close
        finally:
            if close is not None and not id:
                close()
        return _build_cursor_response("firstBatch", batch, id, namespace)

    async def open_list(
        self, command: MongoCommand, namespace: str, documents: list[Any], size: int | None, *, entry_bytes: int = 0
    ) -> dict[str, Any]:
        """Like `open`, for documents that are already in memory. Each one counts as `entry_bytes` until it is sent."""
        left = deque(documents)

        async def fetch(_: MongoCommand, count: int | None) -> CursorBatch:
            batch = [left.popleft() for _ in range(min(count or len(left), len(left)))]
            return CursorBatch(batch, not left, entry_bytes * len(left))

        return await self.open(command, namespace, fetch, size, held_bytes=entry_bytes * len(left))

    async def get_more(self, command: MongoCommand, id: int, namespace: str, size: int | None) -> dict[str, Any]:
        """Return the response with a cursor's next batch.

        Raises:
            CommandRefused: this client has no such cursor, or the cursor does not belong to this transaction.
        """
        cursor = self._find_own_cursor(command, id)
        if cursor is None or cursor.namespace != namespace:
            raise CommandRefused(f"cursor id {id} not found", CURSOR_NOT_FOUND)
        if cursor.transaction is not None and cursor.transaction.key != _transaction_key_of(command):
            raise CommandRefused(f"cursor id {id} can only be used in its transaction", CURSOR_NOT_FOUND)
        if cursor.transaction is None and command.is_in_transaction:
            # Safety: the batch would lack the transaction's writes, and no commit check would cover a pipeline's reads.
            detail = f"cursor id {id} was opened outside the transaction: send the query again in it"
            raise CommandRefused(detail, CURSOR_OPENED_OUTSIDE_TRANSACTION)
        if cursor.is_busy:
            raise CommandRefused(f"cursor id {id} is already in use", CURSOR_NOT_FOUND)
        try:
            batch = await cursor.next_batch(command, size or None)
        except BaseException as error:
            # Keep the cursor open after a transient error, because the driver may request the same batch again.
            if not isinstance(error, RaftdocError) or not error.retryable:
                self._close(id)
            raise
        cursor.idle_since_ns = self._now_ns()
        if batch.is_last:
            self._close(id)
        elif id not in self._open:
            # The cursor was killed during the fetch, which may have acquired resources since then. Release them.
            if cursor.close is not None:
                cursor.close()
        else:
            self._bytes.release(cursor.user, cursor.held_bytes)
            cursor.held_bytes = self._held_bytes_after(batch)
            self._bytes.take(cursor.user, cursor.held_bytes)
        return _build_cursor_response("nextBatch", batch, 0 if batch.is_last else id, namespace)

    def kill(self, command: MongoCommand, ids: Collection[int]) -> tuple[list[int], list[int]]:
        """Close cursors. Return the ids that were found, and those that were not."""
        killed = [id for id in ids if self._find_own_cursor(command, id) is not None]
        for id in killed:
            self._close(id)
        gone = set(killed)
        return killed, [id for id in ids if id not in gone]

    def close_unsent(self, answer: dict[str, Any]) -> None:
        """Close the cursor of a response that cannot be sent, because its next batch would skip these documents."""
        if "cursor" in answer:
            self._close(answer["cursor"]["id"])

    def start_background_task(self, work: Awaitable[T]) -> asyncio.Future[T]:
        """Run a background task for a cursor between its commands, such as a prefetch."""
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def close_all(self) -> None:
        """Close all cursors, and wait for their background tasks to finish."""
        for id in list(self._open):
            self._close(id)
        if self._tasks:
            await asyncio.wait(self._tasks)

    def close_idle(self) -> None:
        """Close idle cursors, and those of ended transactions."""
        oldest_ns = self._now_ns() - IDLE_S_MAX * NS_PER_S
        for cursor in list(self._open.values()):
            if not cursor.is_busy and (cursor.idle_since_ns < oldest_ns or cursor.is_orphan):
                self._close(cursor.id)

    def _find_own_cursor(self, command: MongoCommand, id: int) -> Cursor | None:
        cursor = self._open.get(id)
        return cursor if cursor is not None and cursor.user == command.request.user else None

    def _held_bytes_after(self, batch: CursorBatch) -> int:
        """Return how many bytes a cursor holds after a batch.

        Under memory pressure, the cursor first frees the documents that it can read again.

        One large write reaches all change streams at the same time. That must neither terminate the streams nor prevent
        other cursors from opening.
        """
        if batch.let_go is not None and self._bytes.used + batch.held_bytes > HELD_BYTES_MAX // 2:
            batch.let_go()
            return 0
        return batch.held_bytes

    def _register_cursor(self, command: MongoCommand, namespace: str, fetch: BatchFetcher, held_bytes: int) -> int:
        user, more = command.request.user, held_bytes + command.size
        transaction = self._transactions.get_for_running_command(command)
        if len(self._open) >= CURSORS_MAX or self._bytes.used + more > HELD_BYTES_MAX:
            self.close_idle()
        if not self._counts.admits_user(user, 1, CURSORS_MAX):
            raise OverBudget(f"this node is at its limit of {CURSORS_MAX} open cursors")
        if not self._bytes.admits_user(user, more, HELD_BYTES_MAX):
            raise OverBudget(f"the open cursors of this node would hold more than {HELD_BYTES_MAX} bytes")
        self._counts.take(user, 1)
        self._bytes.take(user, more)
        id = self._random.getrandbits(62) + 1
        self._open[id] = Cursor(
            id,
            namespace,
            user,
            fetch,
            self._now_ns(),
            command.size,
            transaction,
            command.request.consistency,
            command.request.max_staleness_ms,
            held_bytes,
        )
        return id

    def _close(self, id: int) -> None:
        """Close a cursor, unless another command has already closed it."""
        cursor = self._open.pop(id, None)
        if cursor is not None:
            self._counts.release(cursor.user, 1)
            self._bytes.release(cursor.user, cursor.held_bytes + cursor.command_bytes)
            if cursor.wait is not None:
                cursor.wait.reschedule(0)
            if cursor.close is not None:
                cursor.close()


def _build_cursor_response(name: str, batch: CursorBatch, id: int, namespace: str) -> dict[str, Any]:
    # Drivers accept the cursor id only as an int64.
    return {"cursor": {name: batch.documents, "id": Int64(id), "ns": namespace, **(batch.more or {})}, "ok": 1.0}


def _transaction_key_of(command: MongoCommand) -> str | None:
    return command.idempotency_key if command.is_in_transaction else None
