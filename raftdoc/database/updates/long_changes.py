"""Single-document changes that would be slow to apply. They are computed here, and their result is proposed.

Applying an entry blocks the whole database, on every replica. So the node that received the request computes an
expensive change in a thread, from the current document. It then proposes the new document, conditional on an unchanged
revision, and the state machine only has to store it. If that does not succeed, because of concurrent writes, because
the change is rejected or because its filter does not match, the change itself is proposed and the state machine
decides. The response, and the record under the idempotency key, are the same either way. On each node, changes to the
same large document run one at a time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.statements.plan import UpdatePlan
from raftdoc.database.updates.loop import LostRace, UpdateLoop
from raftdoc.database.waits.lines import WriterLines
from raftdoc.database.waits.turns import TURN_NS_MAX
from raftdoc.database.waits.writers import Waits
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.document import DocumentId, decode_id_key
from raftdoc.document.pieces import SINGLE_DECODE_BYTES_MAX
from raftdoc.errors import NotFound, PreconditionFailed, RaftdocError
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.searches import SearchCheck
from raftdoc.statemachine.documents.update_changes import ParsedChange
from raftdoc.statemachine.documents.update_steps import (
    ChangeKind,
    DocumentSelection,
    EncodedChange,
    ReturnDocument,
    StepKind,
    WriteStep,
)
from raftdoc.statemachine.effort import effort_of_change
from raftdoc.statemachine.outcome import Outcome, StoredDocument

APPLY_COST_US_MAX: Final = 20_000
"""The maximum estimated time that the state machine may spend on a change to one document. The estimate is usually too
high.
"""
ATTEMPTS_MAX: Final = 3
QUEUE_REASON: Final = "other writers changed the same large document"


class DocumentModification(NamedTuple):
    """A change to one document by id, with the fields of a MODIFY command."""

    collection: str
    document: DocumentId | None
    step: WriteStep
    changes: Sequence[EncodedChange]
    answer: ReturnDocument
    bytes_max: int
    aim: DocumentSelection
    search: SearchCheck | None = None

    @classmethod
    def from_plan(
        cls,
        collection: str,
        plan: UpdatePlan,
        step: WriteStep,
        aim: DocumentSelection,
        search: SearchCheck | None = None,
    ) -> DocumentModification:
        """Return the modification that executes one step of an update by filter."""
        spec = plan.spec
        document = decode_id_key(step[1]) if spec.upsert else spec.named
        return cls(collection, document, step, plan.changes_used_by([step]), spec.answer, spec.bytes_max, aim, search)


class _ReadDocument(NamedTuple):
    """A document as this node has read it.

    It is kept because rereading a large one would block the event loop again.
    """

    stored: StoredDocument
    version: object
    byte_count: int
    """The combined size of the document and the change."""


class ExpensiveUpdates:
    def __init__(self, waits: Waits, writes: CommandWriter, reads: DocumentReads, queries: QueryRunner) -> None:
        self._waits = waits
        self._writes = writes
        self._reads = reads
        self._queries = queries
        self._turns = WriterLines(waits, b"large", QUEUE_REASON, TURN_NS_MAX)

    def modify(self, request: Request, database: str, modification: DocumentModification) -> Awaitable[Outcome]:
        """Change a document. The awaitable returns a successful outcome, or raises."""
        collection, step = modification.collection, modification.step
        # A search has read its document, and would have computed an expensive change itself.
        if step[0] != StepKind.UPDATE or (modification.aim == DocumentSelection.FOUND and step[2] is not None):
            return _propose(self._writes, request, database, modification)
        reading = self._reads.route_to_local_shard(request, database, collection, modification.document)
        uncached = self._reads.find_uncached_documents(reading, database, collection, step[1:2])
        if uncached is None:
            return self._modify_now(request, reading, database, modification)
        # Prefetch before the proposal, because all reads would wait for a committed entry that waits for the disk.
        return self._modify_after(self._reads.prefetch(uncached), request, reading, database, modification)

    async def _modify_after(
        self,
        prefetch: Awaitable[object],
        request: Request,
        reading: Request,
        database: str,
        modification: DocumentModification,
    ) -> Outcome:
        await prefetch
        return await self._modify_now(request, reading, database, modification)

    def _modify_now(
        self, request: Request, reading: Request, database: str, modification: DocumentModification
    ) -> Awaitable[Outcome]:
        """`reading` is the request, addressed to the local replica of the document."""
        seen = self._read_if_expensive(reading, database, modification)
        if seen is None:
            return _propose(self._writes, request, database, modification)
        request = request.extended_for_size(seen.byte_count)
        loop = UpdateLoop(self._waits, request, database, modification.collection)
        method = _PrecomputedChange(loop, modification, seen, self._writes, self._reads, self._queries)
        if seen.byte_count <= SINGLE_DECODE_BYTES_MAX:
            return loop.run(method)
        # Wait for earlier changes to the same large document. Only one concurrent change could succeed.
        subject = database, modification.collection, modification.step[1]
        if self._turns.is_busy(subject):
            # Another change of this document is running. Discard our copy of the document before we wait for that
            # change: the copy will be outdated afterwards, and otherwise every waiting request would keep a copy in
            # memory.
            method.seen = None
        return loop.run_in_turn(method, self._turns.take_turn(request, subject))

    def _read_if_expensive(
        self, reading: Request, database: str, modification: DocumentModification
    ) -> _ReadDocument | None:
        """Return the document if the change is expensive, or None if the state machine can apply it quickly enough.

        The estimate uses the local version of the document, which may be slightly stale but is good enough.
        """
        stored = self._reads.get_local_document(reading, database, modification.collection, modification.step[1])
        if stored is None:
            return None
        change = modification.changes[modification.step[3]]
        byte_count = len(stored.body) + len(change[1])
        if byte_count <= SINGLE_DECODE_BYTES_MAX and effort_of_change(change, stored.body) <= APPLY_COST_US_MAX:
            return None
        return _ReadDocument(stored, self._reads.get_local_version(reading, database), byte_count)


@dataclass(slots=True)
class _PrecomputedChange:
    """Computes an expensive change on this node, and proposes the resulting document.

    As a fallback, it proposes the change itself, for the state machine to compute.
    """

    loop: UpdateLoop
    change: DocumentModification
    seen: _ReadDocument | None
    writes: CommandWriter
    reads: DocumentReads
    queries: QueryRunner

    async def prepare(self) -> DocumentModification:
        request, database, change = self.loop.request, self.loop.database, self.change
        if self.loop.lost_count >= ATTEMPTS_MAX:
            return change
        reading = self.reads.route_to_local_shard(request, database, change.collection, change.document)
        await self.reads.read_barrier(reading, database)
        if self.seen is not None and self.seen.version == self.reads.get_local_version(reading, database):
            stored: StoredDocument | None = self.seen.stored
        else:
            stored = self.reads.get_local_document(reading, database, change.collection, change.step[1])
        if stored is None or change.step[2] not in (None, stored.revision):
            return change
        now_ms = self.reads.wall_ms()
        self.loop.reservation.request = request._replace(now_ms=now_ms)
        return await self.queries.run_in_thread(_precompute_modification, change, stored, now_ms) or change

    async def reject(self, error: RaftdocError) -> Outcome:
        raise error

    async def commit(self, step: DocumentModification) -> Outcome:
        try:
            return await _propose(self.writes, self.loop.request, self.loop.database, step)
        except (NotFound, PreconditionFailed):
            if step is self.change:
                raise
            # This error has two possible causes, and a retry handles both. If a concurrent write has changed the
            # document, the error was not recorded under the idempotency key, so the retry runs afresh. If the error is
            # the recorded result of an earlier attempt, the retry reports it.
            raise LostRace from None


def _propose(
    writes: CommandWriter, request: Request, database: str, change: DocumentModification
) -> Awaitable[Outcome]:
    command = commands.modify(
        change.collection,
        change.step,
        change.changes,
        answer=change.answer,
        bytes_max=change.bytes_max,
        aim=change.aim,
        search=change.search,
        idempotency=request.idempotency,
    )
    return writes.write(request, database, command, collection=change.collection, document=change.document)


def _precompute_modification(
    modification: DocumentModification, stored: StoredDocument, now_ms: int
) -> DocumentModification | None:
    """Compute a change and return the write of its result, or None if the state machine has to decide."""
    encoded = modification.changes[modification.step[3]]
    if encoded[0] == ChangeKind.COLLATED_UPDATE:
        return None
    try:
        change = ParsedChange(encoded, bytes_max=modification.bytes_max, now_ms=now_ms)
        document = change.parse_if_matches(stored.body)
        if document is None:
            return None
        changed = change.apply_to(document, is_insert=False) or stored.body
    except RaftdocError:
        return None
    as_update = partial(update_steps.precomputed_update_step, paths=change.paths)
    store = update_steps.replace_step if change.is_replacement else as_update
    return modification._replace(
        step=store(modification.step[1], changed, expected=stored.revision), changes=(), aim=DocumentSelection.FOUND
    )
