"""Runs a multi-document update over all shards at once, in id order, as one group would.

If each shard changed its own documents, one that moves meanwhile could be changed twice, or not at all. Here one query
lists the ids, and each chunk is a transaction that the primary shard records like a chunk of its own. So `MultiUpdate`
and `AtomicUpdate` need only another search, and another way to write.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from raftdoc.auth.permissions import redact_outcome
from raftdoc.cluster.services import NodeServices
from raftdoc.database import rpcs
from raftdoc.database.bulks.cross_shard import REJECTION_CODES
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import MatchedDocument, UpdatePlan, UpdateSpec
from raftdoc.database.statements.progress import ResumeState, operation_id
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.database.transactions.cross_shard import CrossShardTransactions
from raftdoc.database.updates.loop import UpdateLoop
from raftdoc.database.updates.many_documents import AtomicUpdate, MultiUpdate
from raftdoc.database.updates.search import NO_LIMIT, Batch, CollectionReplaced, CommandLimits, UpdateTargetSearch
from raftdoc.database.updates.task import UpdateTask
from raftdoc.database.updates.updates import UpdateService
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.document import DocumentId, JsonValue, check_id, decode_key, id_key, id_to_json_value
from raftdoc.document.pieces import decode_json
from raftdoc.errors import DeadlineExceeded, Moved, NotFound, PreconditionFailed, RaftdocError, TooLarge
from raftdoc.ids import GroupId
from raftdoc.limits import LIST_LIMIT_MAX, NS_PER_S
from raftdoc.query.reads.answers import make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find, resume_query_after
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.outcomes import check_items_outcome
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.searches import SearchCheck
from raftdoc.statemachine.documents.update_steps import (
    ATOMIC_STEPS_MAX,
    BulkMode,
    StepResult,
    WriteStep,
    change_position_of,
)
from raftdoc.statemachine.documents.updates import STALE
from raftdoc.statemachine.idempotency.records import is_chunk
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.transactions.handlers import RESUME_PREFIX

IDS_MAX: Final = 1_000_000
"""The number of documents whose shard key one update may change. Their ids take about 100 MiB."""
OPTIONAL_IDS_MAX: Final = 20_000
OPTIONAL_SEARCH_NS: Final = 2 * NS_PER_S
"""Beyond these limits, an update that moves no document itself is left to the shards, which work concurrently."""


class AllShardUpdates:
    def __init__(
        self,
        services: NodeServices,
        primary: PrimaryShard,
        transactions: CrossShardTransactions,
        updates: UpdateService,
        writes: CommandWriter,
        reads: DocumentReads,
        queries: QueryRunner,
    ) -> None:
        self.services = services
        self.primary = primary
        self.transactions = transactions
        self.writes = writes
        self.reads = reads
        self.queries = queries
        self._updates = updates

    async def change(
        self, request: Request, database: str, collection: str, spec: UpdateSpec, *, is_required: bool
    ) -> FilterUpdateResult | None:
        """Change all matches, but insert nothing. Unless that `is_required`, return None if the shards should do it."""
        earlier = await self.primary.get_key_status(request, database)
        if earlier is not None and not is_required and not is_chunk(earlier.outcome):
            return None
        request = self._updates.with_fixed_time(request, spec)
        plan = await self._updates.build_plan(request, database, collection, replace(spec, upsert=False))
        loop = UpdateLoop(self._updates.waits, request, database, collection)
        record = await self.services.placements.fetch_record(database, deadline_ns=request.deadline_ns)
        search = _Search(self, loop, plan, record.group)
        if earlier is None and not is_required and not await search.is_small():
            return None
        task = _Task(self, loop, plan, search)
        if spec.atomic:
            return await loop.run(AtomicUpdate(task))
        changed = await MultiUpdate(task, None).change()
        changed.operation = request.idempotency and operation_id(record.group, request.idempotency.key)
        return changed


class _Search(UpdateTargetSearch):
    def __init__(self, service: AllShardUpdates, loop: UpdateLoop, plan: UpdatePlan, primary: GroupId) -> None:
        super().__init__(service.queries, service.reads, loop, plan)
        self._service = service
        self._dispatcher = service.services.dispatcher
        self._primary = primary
        self._keys: list[bytes] | None = None

    async def is_small(self) -> bool:
        """Return whether the matches can be listed within the limits for an update that the shards could run too."""
        try:
            self._keys = await self._list_keys(self._plan.spec.filter, OPTIONAL_IDS_MAX, OPTIONAL_SEARCH_NS)
        except (TooLarge, DeadlineExceeded, NotFound):
            return False
        return True

    async def next_batch(self, after: bytes | None, bounds: CommandLimits) -> Batch:
        own = self._dispatcher.internal_subrequest(self._loop.request)
        info = await self._service.primary.refresh_collection(own, self._database, self._collection, creates=False)
        if info is None:
            raise NotFound("collection", self._collection)
        if {self.epoch, self._plan.spec.collection_id} - {None, info.id}:
            raise CollectionReplaced("collection", self._collection)
        if self._keys is None:
            count_max = ATOMIC_STEPS_MAX if self._plan.spec.atomic else IDS_MAX
            self._keys = await self._list_keys(self._plan.spec.filter, count_max, NO_LIMIT)
        self.epoch, self.total = info.id, len(self._keys)
        start, count = bisect_right(self._keys, after or b""), bounds.documents
        if not self._plan.spec.atomic:
            size = self._service.services.placements.mean_document_bytes(self._database, self._collection)
            count = max(1, min(count, bounds.document_bytes // max(1, size)))
        keys = self._keys[start : start + count]
        # The commit of a guarded step evaluates the filter itself.
        found = [*map(_build_stub, keys)] if self._is_guarded else (await self.reread_matches(keys, NO_LIMIT))[0]
        return found, keys[-1] if start + count < len(self._keys) else None

    async def reread_matches(self, keys: list[bytes], bytes_max: int) -> tuple[list[MatchedDocument], list[bytes]]:
        own, ids, plan = self._dispatcher.internal_subrequest(self._loop.request), [*map(_decode_id, keys)], self._plan
        get = self._dispatcher.dispatch
        stored = await fan_out(get(rpcs.GET, own.fork(), self._database, self._collection, id) for id in ids)
        # Safety: match after reading. If the commit finds the same revision, that is the version that has matched.
        filter: JsonValue = {"$and": [plan.spec.filter, {"_id": {"$in": [*map(id_to_json_value, ids)]}}]}
        matching = {*await self._list_keys(filter, IDS_MAX, NO_LIMIT)}
        found = [
            MatchedDocument(key, each.revision, each.body, plan.estimate_effort(each.body))
            for key, each in zip(keys, stored, strict=True)
            if each is not None and key in matching
        ]
        # The query has applied the collation to the caller's grants too, and the plan does not.
        is_exact = not plan.spec.is_collated or plan.spec.own_filter is None
        return [each for each in found if is_exact or plan.matches(each.document)], []

    async def build_steps(self, found: Sequence[MatchedDocument], bytes_max: int) -> list[WriteStep | RaftdocError]:
        if self._is_guarded:
            return [self._plan.build_guarded_step(each.key) for each in found]
        return await super().build_steps(found, bytes_max)

    @property
    def _is_guarded(self) -> bool:
        return self._plan.can_be_guarded and not self._plan.spec.atomic

    async def _list_keys(self, filter: JsonValue, count_max: int, duration_ns: int) -> list[bytes]:
        """Return the id keys of the matches in order, without those that were changed before a split."""
        spec, keys, own = self._plan.spec, set[bytes](), self._dispatcher.internal_subrequest(self._loop.request)
        own = own._replace(
            deadline_ns=min(own.deadline_ns, self._reads.now_ns() + duration_ns), now_ms=self._plan.now_ms
        )
        body: dict[str, Any] = {"filter": filter, "sort": {"_id": 1}, "limit": LIST_LIMIT_MAX}
        body |= {} if spec.covered else {"projection": {"_id": 1}}
        read = parse_find(body if spec.collation is None else {**body, "collation": spec.collation})
        while True:
            work, step = PreparedRead.from_request(read, make_find_work), own.fork()
            page = await self._dispatcher.dispatch(rpcs.QUERY, step, self._database, self._collection, work, None)
            if step.report.work is not None:
                self._loop.request.report.add_costs(step.report.work)
            async for text in iter_cooperatively(page.documents):
                key = id_key(check_id(decode_json(text)["_id"]))
                if not any(earlier.contains(key, text) for earlier in spec.covered):
                    keys.add(key)
            if len(keys) > count_max:
                what = "an atomic update" if spec.atomic else "an update of a shard key in several shards"
                raise TooLarge(what, limit=count_max, unit="documents")
            if page.after is None:
                return sorted(keys)
            read = replace(read, query=resume_query_after(read.query, page.after))

    async def has_recorded_outcome(self, key: str) -> bool:
        request = self._loop.request
        assert request.idempotency is not None
        step = request._replace(idempotency=request.idempotency._replace(key=key))
        return await self._service.primary.get_key_status(step, self._database) is not None

    def get_recorded_outcome(self, key: Idempotency) -> Outcome | None:
        return self._reads.get_local_outcome(self._loop.request.for_shard(self._primary), self._database, key)

    async def find_group(self) -> GroupId:
        return self._primary

    def restart(self, epoch: int | None = None) -> None:
        self._keys, self.epoch = None, epoch


class _Task(UpdateTask):
    def __init__(self, service: AllShardUpdates, loop: UpdateLoop, plan: UpdatePlan, search: _Search) -> None:
        super().__init__(loop, plan, search, service.writes)
        self._service = service

    async def write_command(self, command: bytes) -> Outcome:
        request = self.loop.request
        with request.merging(request.for_shard(await self.search.find_group())) as step:
            return await self._writes.write(step, self.loop.database, command, collection=self._collection)

    async def write_many(
        self,
        steps: list[WriteStep],
        resume: ResumeState,
        key: Idempotency | None,
        mode: BulkMode,
        search: SearchCheck | None = None,
    ) -> Outcome:
        """Commit the steps up to the first rejected one. That and the rest count as changed, and are read again."""
        database, name, changes = self.loop.database, self._collection, self.plan.changes_used_by(steps)
        items = [
            BulkItem(_decode_id(step[1]), step, None if (at := change_position_of(step)) is None else changes[at], 0)
            for step in steps
        ]
        writes, skipped, attempt = [TransactionWrite(name, item) for item in items], list[StepResult](), 0
        while True:
            request = self.loop.request.fork()._replace(idempotency=key)
            outcome = await self._service.transactions.commit(
                request,
                database,
                [],
                writes,
                bytes_max=self.plan.spec.bytes_max,
                answer=RESUME_PREFIX + resume.encode(),
                undecided=REJECTION_CODES,
                skipped=skipped,
                skips_missing=mode != BulkMode.ATOMIC,
            )
            self.loop.request.report.merge(request.report)
            reason = {} if outcome.is_ok or outcome.replayed else dict(outcome.data or {})
            if outcome.code == PreconditionFailed.code and not reason:
                # A document was sent to the wrong shard, and this node has learned the distribution by now.
                await self._service.services.router.back_off(attempt, request.deadline_ns, Moved())
                attempt += 1
            elif "position" not in reason or mode == BulkMode.ATOMIC:
                names, ids = {"database": database, "collection": name}, [item.id for item in items]
                return check_items_outcome(redact_outcome(request, database, name, outcome), names, ids)
            elif position := reason.pop("position"):
                # Safety: the locks are released, so the rejection is final only if no step precedes it.
                skipped = [STALE] * (len(writes) - position)
            else:
                first = StepResult(outcome.code, 0, 0, reason or None)
                writes = writes if mode == BulkMode.UNORDERED or mode.should_continue(first.code) else writes[:1]
                skipped = [first, *[STALE] * (len(writes) - 1)]


def _decode_id(key: bytes) -> DocumentId:
    return check_id(decode_key(key)[0])


def _build_stub(key: bytes) -> MatchedDocument:
    return MatchedDocument(key, 0, b"", document={"_id": id_to_json_value(_decode_id(key))})
