"""The steps shared by `one_document` and `many_documents`, the updates that search within one group.

The result of each command is derived only from its outcome, never from what this attempt meant to send. Under an
idempotency key, the outcome may be from an earlier attempt, which found different documents.
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, Final

from raftdoc.database.statements.first_match import FirstMatch
from raftdoc.database.statements.plan import MatchedDocument, UpdatePlan
from raftdoc.database.statements.progress import ResumeState
from raftdoc.database.updates.loop import LostRace, UpdateLoop
from raftdoc.database.updates.search import Batch, CollectionReplaced, CommandLimits, UpdateTargetSearch
from raftdoc.database.writes.bulk import chunk_key
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.document import DocumentId, format_id, id_key
from raftdoc.errors import (
    Cancelled,
    DeadlineExceeded,
    DuplicateKey,
    Moved,
    NotFound,
    OnePartOnly,
    PreconditionFailed,
    RaftdocError,
    Resharded,
)
from raftdoc.routing.outcomes import error_from_code
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents.searches import SearchCheck, SearchReadSet
from raftdoc.statemachine.documents.shard_keys import RESERVED_ID_DETAIL, TAKEN_ID_DETAIL
from raftdoc.statemachine.documents.update_steps import BulkMode, WriteStep
from raftdoc.statemachine.outcome import Idempotency, Outcome

IMPOSSIBLE_REVISION: Final = 1
"""A revision that no document has, so a step that expects it changes nothing."""
TRANSACTION_WAITS_MAX: Final = 3
"""The most transactions that an attempt waits for before it sends its command.

Once the command is queued, later transactions cannot overtake it.
"""


class UpdateTask:
    """A running update or deletion that has to search for its documents."""

    def __init__(self, loop: UpdateLoop, plan: UpdatePlan, search: UpdateTargetSearch, writes: CommandWriter) -> None:
        self.loop = loop
        self.plan = plan
        self.search = search
        self._collection = loop.collection
        self._writes = writes
        self.number = 0
        """The number of the next command, from which its idempotency key is derived."""

    @property
    def may_use_guard(self) -> bool:
        """Whether a guard may replace the check of the revision. A task that keeps losing needs a reservation."""
        return self.plan.can_be_guarded and not self.loop.keeps_losing

    async def find_first(self) -> MatchedDocument | None:
        """Return the first matching document, or None. Raise LostRace if it changed during the search."""
        try:
            first = await self.search.query_first()
            if (self.loop.has_turn or self.loop.keeps_losing) and await self._reserve(first):
                first = await self.search.query_first()
            elif self.loop.waits.has_holds():
                first = await self._wait_for_transactions(first)
            return await self.search.confirm_first(first)
        except NotFound as error:
            if not self._should_create_collection(error):
                raise
            if self.plan.can_check_search:
                self.search.check = SearchCheck(None, SearchReadSet())
            return None

    async def _wait_for_transactions(self, first: FirstMatch) -> FirstMatch:
        """While a transaction has locked the match, wait for it and search again. Return the last search's result."""
        group = await self.search.find_group()
        for _ in range(TRANSACTION_WAITS_MAX):
            if first.key is None or not await self.loop.reservation.wait_for_transaction(group, first.key):
                break
            first = await self.search.query_first()
        return first

    async def _reserve(self, first: FirstMatch) -> bool:
        """Have the leader hold back the writes that would probably defeat this attempt. Return whether it does."""
        loop, group = self.loop, await self.search.find_group()
        read_sets = {} if first.read_set is None else {group: first.read_set}
        document = None if first.key is None or self.may_use_guard else (group, first.key)
        return await loop.reservation.reserve_after_loss([group], read_sets, document, keeps_losing=loop.keeps_losing)

    async def next_batch(self, after: bytes | None, bounds: CommandLimits) -> Batch:
        """Return the next batch of matches. For an upsert, a missing collection gives an empty batch, not an error."""
        try:
            return await self.search.next_batch(after, bounds)
        except NotFound as error:
            if after is not None or not self._should_create_collection(error):
                raise
            return [], None

    async def prepare_insert(self) -> tuple[WriteStep, DocumentId]:
        """Return the insert step and the new id for a multi-document upsert that has matched nothing.

        The batches were read at different times, and could have missed a match. So search once more in a single state.
        """
        if self.plan.can_check_search and not self.plan.spec.covered and await self.find_first() is not None:
            raise LostRace
        return await self.search.build_upsert_step()

    def _should_create_collection(self, error: NotFound) -> bool:
        """Return whether an upsert continues after its search has failed with this error.

        Safety: not if the database is gone, because the write would go to a new database with the same name, which was
        never searched.
        """
        return self.plan.spec.upsert and is_collection_not_found(error) and not isinstance(error, CollectionReplaced)

    def prepare_write(self, step: WriteStep) -> SearchCheck | None:
        """Return the check that validates the search when `step` is applied, or None. Release any unneeded locks."""
        if self.search.check is None and step[2] is None:
            # The step depends on neither a search result nor a revision (`step[2]`), so no concurrent write can
            # invalidate it, and other writers need not wait.
            self.loop.reservation.release()
        return self.search.check

    def write_command(self, command: bytes) -> Awaitable[Outcome]:
        named = self.plan.spec.named
        return self._writes.write(
            self.loop.request, self.loop.database, command, collection=self._collection, document=named
        )

    def write_many(
        self,
        steps: list[WriteStep],
        resume: ResumeState,
        key: Idempotency | None,
        mode: BulkMode,
        search: SearchCheck | None = None,
    ) -> Awaitable[Outcome]:
        command = commands.write_many(
            self._collection,
            steps,
            self.plan.changes_used_by(steps),
            mode=mode,
            resume=resume.encode(),
            bytes_max=self.plan.spec.bytes_max,
            search=search,
            idempotency=key,
        )
        return self.write_command(command)

    def record_rejection(self, code: str, reason: dict[str, Any] | None = None) -> Awaitable[Outcome]:
        """Record an error under the request's idempotency key, and raise that error.

        If an earlier attempt has already recorded an outcome under the key, that outcome applies instead.
        """
        key, routing_key = self.loop.request.idempotency, self.search.routing_key
        assert key is not None
        about = None if routing_key is None else (self._collection, routing_key)
        return self.write_command(commands.record_rejection(code, reason, about=about, idempotency=key))

    async def raise_unless_decided(self, error: RaftdocError) -> None:
        """Raise an error from the search or the computation, unless an earlier attempt has already been decided.

        If one has, any command under its key replays its outcome, regardless of what has happened to the documents
        since. If the collection is missing from the start, record that under the key. Otherwise a delayed attempt could
        change documents that the caller has created since.

        Raises:
            RaftdocError: `error`, because nothing was decided, or there is no time left to fetch the outcome.
        """
        key = chunk_key(self.loop.request.idempotency, self.number)
        # Not for a share: a shard may merely lag behind the primary shard, which decides for all shares whether the
        # collection is missing.
        is_first = self.number == 0 and not self.plan.spec.is_share
        if key is not None and is_first and is_collection_not_found(error):
            await self.record_rejection(error.code)
            return
        is_gone = isinstance(error, NotFound) and error.what == "database"
        if (
            key is None
            or is_gone
            or self.is_interrupted_by_split(error)
            or not await self.search.has_recorded_outcome(key.key)
        ):
            raise error
        if isinstance(error, DeadlineExceeded | Cancelled):
            error.outcome = "unknown"
            raise error

    def is_interrupted_by_split(self, error: RaftdocError) -> bool:
        """Return whether an error means that a split has moved the documents out of this group."""
        is_undivided = self.loop.request.shard is None or self.loop.request.is_undivided
        is_refusal = isinstance(error, Resharded) or (is_undivided and isinstance(error, Moved | OnePartOnly))
        return is_refusal and error.outcome == "not_applied"

    async def is_blocked_by_match(self, error: PreconditionFailed | DuplicateKey, id_: DocumentId) -> bool:
        """Return whether an upsert failed because of a document that the filter matches, or matched earlier.

        In that case the search is repeated. If a non-matching document holds the key in a unique index, the upsert is
        rejected.

        Raises:
            DuplicateKey: see `check_upsert_retryable`.
        """
        if isinstance(error, DuplicateKey) and error.index is not None:
            return error.holder is not None and not await self.search.exists_without_matching(error.holder, error.index)
        if TAKEN_ID_DETAIL in error.detail or RESERVED_ID_DETAIL in error.detail:
            return False
        await self.check_upsert_retryable(id_)
        return True

    async def check_upsert_retryable(self, id_: DocumentId) -> None:
        """Check that an upsert may be retried.

        Raises:
            DuplicateKey: a document with the new id exists, and does not match the filter.
        """
        if await self.search.exists_without_matching(id_key(id_)):
            raise error_from_code(DuplicateKey.code, {"collection": self._collection, "document": format_id(id_)})


def is_collection_not_found(error: RaftdocError) -> bool:
    return isinstance(error, NotFound) and error.what == "collection"


def step_or_raise(step: WriteStep | RaftdocError) -> WriteStep:
    """Return a step, or raise the error that prevented it."""
    if isinstance(step, RaftdocError):
        raise step
    return step
