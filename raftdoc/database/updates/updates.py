"""Updates and deletions by filter, patches, and bulks of them: the commands that change documents in place.

A change to one document by id is a single command, whose operators and remaining filter run in the state machine. In
all other cases, this node finds the documents and sends chunks of (id, revision). The state machine checks each
revision, and documents that have changed are searched again. For one document it also checks the search
(`first_match`). The documents of a chunk are independent, unless the request is atomic, in which case it is a single
command.

With an idempotency key, each chunk uses a key derived from it. A retry may find different documents, so the recorded
outcomes determine how far the first attempt got: where to continue, and which documents were missed.
"""

from __future__ import annotations

from collections.abc import Awaitable
from dataclasses import dataclass
from functools import partial
from itertools import chain

from raftdoc.auth.permissions import add_row_filter_if_conditional, restrict_to_writable
from raftdoc.cluster.services import NodeServices
from raftdoc.database.chunk_access import READ_AND_WRITE, limits_writes
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.statements import batch as statement_batch
from raftdoc.database.statements.plan import UpdatePlan, UpdateSpec, is_slow_to_parse
from raftdoc.database.statements.results import FilterUpdateResult, build_single_result
from raftdoc.database.updates.long_changes import DocumentModification, ExpensiveUpdates
from raftdoc.database.updates.loop import LostRace, UpdateLoop
from raftdoc.database.updates.many_documents import CHUNK_BYTES, AtomicUpdate, MultiUpdate
from raftdoc.database.updates.one_document import FirstMatchUpdate
from raftdoc.database.updates.rpcs import CHANGE_BY_FILTER
from raftdoc.database.updates.search import UpdateTargetSearch
from raftdoc.database.updates.task import UpdateTask
from raftdoc.database.waits.lines import WriterLines
from raftdoc.database.waits.writers import Waits
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.document import DocumentId, JsonValue, id_key
from raftdoc.errors import Cancelled, DeadlineExceeded, NotFound, PreconditionFailed, RaftdocError, Unavailable
from raftdoc.routing.requests import Request
from raftdoc.routing.rpc.attempts import should_try_next_node
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.searches import SearchCheck
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind, DocumentSelection, ReturnDocument
from raftdoc.statemachine.outcome import Outcome


class UpdateService:
    def __init__(
        self,
        services: NodeServices,
        waits: Waits,
        writes: CommandWriter,
        reads: DocumentReads,
        queries: QueryRunner,
    ) -> None:
        self.waits = waits
        self._placements = services.placements
        self._writes = writes
        self._dispatcher = services.dispatcher
        self._reads = reads
        self._queries = queries
        self._long_changes = ExpensiveUpdates(waits, writes, reads, queries)
        self._contention = WriterLines(waits, b"first")
        self._large_shares = WriterLines(
            waits, b"shares", "the shards changed their large documents one after the other"
        )

    def patch(
        self,
        request: Request,
        database: str,
        collection: str,
        id: DocumentId,
        *,
        kind: ChangeKind,
        body: JsonValue,
        if_match: int | None,
        bytes_max: int,
    ) -> Awaitable[Outcome]:
        """Patch one document in the state machine. `body` has been validated, and every replica can apply it."""
        step = update_steps.update_step(id_key(id), expected=commands.expected_revision(if_match))
        change = add_row_filter_if_conditional(request, database, collection, update_steps.encode_change(kind, body))
        modification = DocumentModification(
            collection, id, step, [change], ReturnDocument.NONE, bytes_max, DocumentSelection.NAMED
        )
        return self._long_changes.modify(request, database, modification)

    async def change(self, request: Request, database: str, collection: str, spec: UpdateSpec) -> FilterUpdateResult:
        """Update or delete the documents that match a filter, or the first of them.

        Raises:
            InvalidQuery: the filter or the update is not valid.
            UpdateRefused: the update cannot be applied to a document. Nothing was written.
            NotFound: the database is missing, or the collection is missing and this is not an upsert.
            TooLarge: the change is atomic, and does not fit in one command.
        """
        if request.is_forwarded:
            # Fix `$$NOW` here, because a node of 0.6.0 forwards a single-document change without it.
            request = self.with_fixed_time(request, spec)
        plan = await self.build_plan(request, database, collection, spec)
        id = None if request.shard is None else spec.single_target_id
        routing_key = None if id is None else id_key(id)
        if spec.following and limits_writes(request, database, [collection]):
            # Each statement needs its own lookup of files.
            spec = spec._replace(following=())
        if spec.following and routing_key is None:
            loop = UpdateLoop(self.waits, request, database, collection)
            batch = _StatementBatch(loop, plan, self._reads, self._queries, self._writes)
            changed = await loop.attempt(batch)
            # If a concurrent write interfered, retry the batch once, now with locks on its documents. That is cheaper
            # than falling back to one search per statement.
            if loop.lost_count:
                changed = await loop.attempt(batch)
            if changed is not None:
                return changed
            spec = spec._replace(following=())
        step = plan.build_by_id_step()
        if step is not None:
            modification = DocumentModification.from_plan(collection, plan, step, DocumentSelection.FILTERED)
            outcome = await self._long_changes.modify(request, database, modification)
            return await build_single_result(self._queries, outcome, plan)
        loop = UpdateLoop(self.waits, request, database, collection)
        search = UpdateTargetSearch(self._queries, self._reads, loop, plan, routing_key)
        task = UpdateTask(loop, plan, search, self._writes)
        if not spec.multi:
            first_match = FirstMatchUpdate(task, self._long_changes, self._queries, self._contention)
            changed = await first_match.try_without_turn()
            # Forward `spec`, not the plan's spec, which is already restricted to the caller's rights.
            return changed or await self._forward_to_leader(loop, spec) or await first_match.change_in_turn()
        if spec.atomic:
            return await loop.run(AtomicUpdate(task))
        # A chunk has at least one document. If every shard sent a large one concurrently, nodes would miss heartbeats.
        is_large = spec.is_share and self._placements.mean_document_bytes(database, collection) > CHUNK_BYTES
        return await MultiUpdate(task, self._large_shares if is_large else None).change()

    async def _forward_to_leader(self, loop: UpdateLoop, spec: UpdateSpec) -> FilterUpdateResult | None:
        """Forward a single-document change to the leader. Return None if this node is the leader, or it cannot forward.

        Writers on the leader find and write a document without a network round trip, so they would win every race.
        """
        request, database, collection = loop.request, loop.database, loop.collection
        replica = await self._reads.find_replica(request, database)
        leader = replica.core.leader
        if request.is_forwarded or replica.is_leader or leader is None:
            return None
        # The response comes from the leader, so it must not report the state that was read here.
        request.report.indexes = request.report.oldest = ()
        try:
            return await self._dispatcher.dispatch_to_replica(
                leader, replica.group, CHANGE_BY_FILTER, request, database, collection, spec
            )
        except RaftdocError as error:
            if not should_try_next_node(error):
                loop.add_contention_cause(error)
                raise
            return None

    def with_fixed_time(self, request: Request, spec: UpdateSpec) -> Request:
        """Return the request with a fixed `$$NOW`, if the update needs the same time in several evaluations.

        There are two such cases. A multi-document update searches repeatedly, and every search must use the same time.
        An update that writes the current time into a document must be validated with the time that it wrote.
        """
        if not request.now_ms and (spec.multi or spec.may_store_time):
            return request._replace(now_ms=self._reads.wall_ms())
        return request

    async def build_plan(self, request: Request, database: str, collection: str, spec: UpdateSpec) -> UpdatePlan:
        """Return the plan for an update, restricted to the documents that the request's caller may change.

        Raises:
            InvalidQuery: the filter or the update is not valid.
        """
        if request.caller is not None:
            permitted = await self._reads.chunk_access.for_filter(
                request, database, collection, spec.filter, READ_AND_WRITE
            )
            spec = restrict_spec_to_rights(permitted, database, collection, spec)
        now_ms, seed = _time_and_seed(request, self._reads)
        if is_slow_to_parse((spec,)):
            return await self._queries.run_in_thread(UpdatePlan, spec, now_ms, seed)
        return UpdatePlan(spec, now_ms, seed)


@dataclass(slots=True)
class _StatementBatch:
    """Runs consecutive statements with one search and one command.

    The result is None if the first statement cannot be batched, and must run alone.
    """

    loop: UpdateLoop
    first: UpdatePlan
    reads: DocumentReads
    queries: QueryRunner
    writes: CommandWriter

    async def prepare(self) -> statement_batch.EvaluatedBatch:
        loop, spec = self.loop, self.first.spec
        if loop.lost_count:
            replica = await self.reads.find_replica(loop.request, loop.database)
            await loop.reservation.reserve_collection([replica.group])
        request, database, collection = loop.request, loop.database, loop.collection
        now_ms, seed = _time_and_seed(request, self.reads)
        following = (
            UpdatePlan(restrict_spec_to_rights(request, database, collection, each), now_ms, seed + number)
            for number, each in enumerate(spec.following, 1)
        )
        is_long = any(is_slow_to_parse((each,)) for each in (spec, *spec.following))
        work = partial(statement_batch.evaluate_batch, chain([self.first], following), is_long=is_long)
        batch = await self.queries.run(
            request, database, collection, work, max_time_ms=None, takes_default=spec.uses_default_collation
        )
        # A search that ends on the event loop does not notice a cancellation.
        request.check_not_cancelled()
        return batch

    async def reject(self, error: RaftdocError) -> None:
        # Executed alone, the statement hits the same error, and can handle an earlier attempt correctly.
        if not isinstance(error, NotFound | DeadlineExceeded | Cancelled | Unavailable):
            raise error

    async def commit(self, batch: statement_batch.EvaluatedBatch) -> FilterUpdateResult | None:
        loop, (decided, read_set) = self.loop, batch
        if len(decided) < 2:
            return None
        if read_set is None:
            loop.reservation.release()
        command = commands.write_many(
            loop.collection,
            [one.step for one in decided if one.step is not None],
            mode=BulkMode.PREFIX,
            resume=statement_batch.build_batch_resume_state(decided).encode(),
            search=None if read_set is None else SearchCheck(None, read_set),
            idempotency=loop.request.idempotency,
        )
        try:
            outcome = await self.writes.write(loop.request, loop.database, command, collection=loop.collection)
        except RaftdocError as error:
            if read_set is not None and isinstance(error, PreconditionFailed) and not error.replayed:
                raise LostRace from None
            # A recorded rejection belongs to the first statement. Executed alone, it reports the error with the right
            # names.
            if isinstance(error, PreconditionFailed) or error.replayed:
                return None
            raise
        return await build_single_result(self.queries, outcome, self.first)


def _time_and_seed(request: Request, reads: DocumentReads) -> tuple[int, int]:
    """Return the current time and the random seed for a request's plan."""
    return request.now_ms or reads.wall_ms(), reads.now_ns()


def restrict_spec_to_rights(request: Request, database: str, collection: str, spec: UpdateSpec) -> UpdateSpec:
    """Return the update, narrowed to the documents that the caller of a request may change."""
    if request.caller is None:
        return spec
    return spec.restrict_to(
        restrict_to_writable(
            request,
            database,
            collection,
            spec.filter,
            reveals=spec.reveals_document,
            is_delete=spec.is_delete,
            is_upsert=spec.upsert,
        )
    )
