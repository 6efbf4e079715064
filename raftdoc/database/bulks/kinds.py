"""The two kinds of bulk, `InsertBulk` and `OperationBulk`, and their results.

Both kinds go through one pipeline: `bulks.interrupted` continues a bulk write that resharding has interrupted,
`bulks.sharded` divides it among the shards, and `bulks.one_group` sends it to one Raft group in chunks. The two classes
only decide how a chunk is encoded, and how the outcome is decoded.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, ClassVar, Final, Generic, Self, TypeAlias, TypeVar

from raftdoc.auth.permissions import redact_outcome
from raftdoc.database.statements.items import BulkItem, BulkResult, R, encode_items
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.document import DocumentId, format_id
from raftdoc.errors import DuplicateKey, KeyExpired, NotIndexable, QuotaExceeded, RaftdocError
from raftdoc.limits import DOCUMENT_BYTES_MAX
from raftdoc.routing.outcomes import (
    KEY_REUSED_MESSAGE,
    RECREATED_UNSHARDED_MESSAGE,
    check_items_outcome,
    outcome_to_error,
)
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents.update_steps import (
    BulkMode,
    StepKind,
    StepResult,
    WriteStep,
    creates_document,
    decode_results,
    error_to_reason,
    insert_step,
)
from raftdoc.statemachine.outcome import OK, Idempotency, Outcome

ItemT = TypeVar("ItemT", bound=tuple[Any, ...])
InsertItems: TypeAlias = Sequence[tuple[DocumentId, bytes]]
OperationsWriter: TypeAlias = Callable[[Request, "OperationBulk"], Awaitable["BulkResult[StepResult]"]]

OUTCOME_UNKNOWN_CODE: Final = "outcome_unknown"
INDEX_ERROR_CODES: Final = frozenset({DuplicateKey.code, NotIndexable.code})
"""The codes for a document that an index rejects. CREATE_MANY reports the name of the index instead of a reason."""


@dataclass(frozen=True)
class Bulk(ABC, Generic[ItemT, R]):
    """Writes to many documents of one collection. Each item begins with the id of its document."""

    database: str
    collection: str
    items: Sequence[ItemT]
    mode: BulkMode
    bytes_max: int = DOCUMENT_BYTES_MAX
    is_resumable: ClassVar[bool] = False
    """Whether the state machine may defer the end of a chunk to a follow-up command."""

    def select(self, positions: Sequence[int]) -> Self:
        """Return the bulk of the items at these ascending positions."""
        return self if len(positions) == len(self.items) else replace(self, items=[self.items[at] for at in positions])

    @abstractmethod
    def byte_counts(self, items: Sequence[ItemT]) -> list[int]: ...

    @abstractmethod
    def describe_inserts(self) -> tuple[bool, list[bytes]]:
        """Return whether any item may create a document, and each item's document (empty unless it is an insert)."""

    @abstractmethod
    def step_of(self, item: ItemT) -> WriteStep: ...

    @abstractmethod
    def send_chunk(
        self,
        writes: CommandWriter,
        request: Request,
        chunk: Sequence[ItemT],
        key: Idempotency | None,
        after: commands.PreviousChunk | None = None,
    ) -> Awaitable[Outcome]:
        """Send a chunk as one command. If the whole command is rejected, the awaitable raises the error.

        With `after`, the command is rejected unless that chunk is complete.
        """

    @abstractmethod
    def decode_results(self, outcome: Outcome) -> list[R]:
        """Return the results of the items in the outcome of `send_chunk`."""

    @abstractmethod
    def build_failed_results(self, error: RaftdocError, count: int) -> list[R]:
        """Return the results for the `count` items of a command that failed with an error."""

    @abstractmethod
    async def run_as_operations(self, write: OperationsWriter, request: Request) -> BulkResult[R]:
        """Run the bulk through a function that only accepts `OperationBulk`, such as a cross-shard transaction."""


class InsertBulk(Bulk[tuple[DocumentId, bytes], Outcome]):
    """New documents, unordered or atomic. Each chunk is a CREATE_MANY, which is cheaper to apply than WRITE_MANY."""

    def byte_counts(self, items: InsertItems) -> list[int]:
        return [len(document) for _, document in items]

    def describe_inserts(self) -> tuple[bool, list[bytes]]:
        return True, [document for _, document in self.items]

    def step_of(self, item: tuple[DocumentId, bytes]) -> WriteStep:
        return insert_step(*item)

    def send_chunk(
        self,
        writes: CommandWriter,
        request: Request,
        chunk: InsertItems,
        key: Idempotency | None,
        after: commands.PreviousChunk | None = None,
    ) -> Awaitable[Outcome]:
        command = commands.create_many(self.collection, chunk, atomic=self.mode == BulkMode.ATOMIC, idempotency=key)
        error = partial(self._build_error, request, chunk)
        return writes.write(
            request, self.database, command, collection=self.collection, refusal=error, is_sent_whole=True, after=after
        )

    def _build_error(self, request: Request, chunk: InsertItems, outcome: Outcome) -> RaftdocError:
        outcome = redact_outcome(request, self.database, self.collection, outcome, is_sent_whole=True)
        names = {"database": self.database, "collection": self.collection}
        if isinstance(outcome.data, dict):
            check_items_outcome(outcome, names, [id for id, _ in chunk])
        # An integer is the position of the first id that exists already.
        position = outcome.data if isinstance(outcome.data, int) else 0
        return outcome_to_error(outcome, {**names, "document": format_id(chunk[position][0])})

    def decode_results(self, outcome: Outcome) -> list[Outcome]:
        if isinstance(outcome.data, dict):
            # The key belongs to a multi-group write: the collection has been recreated with a different distribution.
            raise KeyExpired(KEY_REUSED_MESSAGE)
        replayed, time_ms, entry_index = outcome.replayed, outcome.time_ms, outcome.entry_index
        return [
            Outcome(code, revision, code == OK, replayed, _build_reason(code, *rest), time_ms, entry_index)
            for code, revision, *rest in outcome.data
        ]

    def build_failed_results(self, error: RaftdocError, count: int) -> list[Outcome]:
        # The code alone does not name the quota and the size.
        reason = error_to_reason(error) if isinstance(error, QuotaExceeded) else None
        return [Outcome(_result_code_of(error), data=reason)] * count

    async def run_as_operations(self, write: OperationsWriter, request: Request) -> BulkResult[Outcome]:
        assert self.mode == BulkMode.ATOMIC, self.mode
        items = [BulkItem.for_insert(id, document) for id, document in self.items]
        done = await write(request, OperationBulk(self.database, self.collection, items, self.mode))
        return BulkResult([Outcome(OK, one.revision, True, done.replayed, None, done.time_ms) for one in done.results])


class OperationBulk(Bulk[BulkItem, StepResult]):
    """Inserts, replacements, updates and deletions by id. Each chunk is a WRITE_MANY."""

    is_resumable = True

    def byte_counts(self, items: Sequence[BulkItem]) -> list[int]:
        return [item.byte_count for item in items]

    def describe_inserts(self) -> tuple[bool, list[bytes]]:
        creates = any(creates_document(item.step) for item in self.items)
        return creates, [item.step[2] if item.step[0] == StepKind.INSERT else b"" for item in self.items]

    def step_of(self, item: BulkItem) -> WriteStep:
        return item.step

    def send_chunk(
        self,
        writes: CommandWriter,
        request: Request,
        chunk: Sequence[BulkItem],
        key: Idempotency | None,
        after: commands.PreviousChunk | None = None,
    ) -> Awaitable[Outcome]:
        collection, mode = self.collection, self.mode
        steps, changes = encode_items(chunk)
        command = commands.write_many(collection, steps, changes, mode=mode, bytes_max=self.bytes_max, idempotency=key)
        ids = [item.id for item in chunk] if mode == BulkMode.ATOMIC else ()
        error = partial(self._build_ordered_error, request) if mode.is_ordered else None
        return writes.write(
            request, self.database, command, collection=collection, items=ids, refusal=error, after=after
        )

    def _build_ordered_error(self, request: Request, outcome: Outcome) -> RaftdocError:
        if isinstance(outcome.data, dict) and "position" in outcome.data:
            # An earlier attempt sent the chunk as a transaction. The recorded error concerns only one of its items.
            return KeyExpired(RECREATED_UNSHARDED_MESSAGE)
        outcome = redact_outcome(request, self.database, self.collection, outcome)
        return outcome_to_error(outcome, {"database": self.database, "collection": self.collection})

    def decode_results(self, outcome: Outcome) -> list[StepResult]:
        return decode_results(outcome.data["results"])

    def build_failed_results(self, error: RaftdocError, count: int) -> list[StepResult]:
        return [StepResult(_result_code_of(error), 0, 0, error_to_reason(error))] * count

    async def run_as_operations(self, write: OperationsWriter, request: Request) -> BulkResult[StepResult]:
        return await write(request, self)


def _result_code_of(error: RaftdocError) -> str:
    return OUTCOME_UNKNOWN_CODE if error.outcome == "unknown" else error.code


def _build_reason(code: str, detail: str | None = None) -> dict[str, str] | None:
    return None if detail is None else {"index" if code in INDEX_ERROR_CODES else "detail": detail}
