"""Runs a multi-document update over all shards at once, in id order, as one group would.

If each shard changed its own documents, one that moves meanwhile could be changed twice, or not at all. Here a query
of one snapshot lists each range of ids, and each chunk is a transaction that the primary shard records like a chunk of
its own. So `MultiUpdate` and `AtomicUpdate` need only another search, and another way to write.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from typing import Final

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
from raftdoc.document import JsonValue, check_id, decode_id_key, id_key, id_to_json_value
from raftdoc.document.pieces import decode_json
from raftdoc.errors import DeadlineExceeded, Moved, NotFound, PreconditionFailed, RaftdocError, TooLarge
from raftdoc.ids import GroupId
from raftdoc.limits import KIB, LIST_LIMIT_MAX
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.reads.answers import make_find_work
from raftdoc.query.reads.find import FindQuery
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import ReadRequest, parse_find, resume_query_after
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
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.transactions.handlers import RESUME_PREFIX

IDS_MAX: Final = 1_000_000
"""The most matches of a filter that cannot be read in id order, such as `$near`. Their ids take about 100 MiB."""
PAGE_IDS_MAX: Final = LIST_LIMIT_MAX
WINDOW_IDS_MAX: Final = 2000
WINDOW_BYTES_MAX: Final = 256 * KIB
"""The size of a range of ids that a slow search tests in one step. The ids become a part of the filter."""
ALL_IDS: Final[Mapping[str, JsonValue]] = {"projection": {"_id": 1}, "collation": {"locale": "simple"}}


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

    async def change(self, request: Request, database: str, collection: str, spec: UpdateSpec) -> FilterUpdateResult:
        """Change all matches, but insert nothing."""
        request = self._updates.with_fixed_time(request, spec)
        plan = await self._updates.build_plan(request, database, collection, spec._replace(upsert=False))
        loop = UpdateLoop(self._updates.waits, request, database, collection)
        record = await self.services.placements.fetch_record(database, deadline_ns=request.deadline_ns)
        task = _Task(self, loop, plan, _Search(self, loop, plan, record.group))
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
        self._listed_to: bytes | None = None
        """The id key up to which `_keys` has all matches, or None if no more follow."""
        self._is_slow = False

    async def next_batch(self, after: bytes | None, bounds: CommandLimits) -> Batch:
        own = self._dispatcher.internal_subrequest(self._loop.request)
        info = await self._service.primary.refresh_collection(own, self._database, self._collection, creates=False)
        if info is None:
            raise NotFound("collection", self._collection)
        if {self.epoch, self._plan.spec.collection_id} - {None, info.id}:
            raise CollectionReplaced("collection", self._collection)
        self.epoch = info.id
        if self._keys is None or (self._listed_to is not None and self._listed_to <= (after or b"")):
            if not bounds.search_ns:
                return [], after or b""
            self._keys, self._listed_to = await self._list_next_matches(after or b"", bounds.search_ns)
            self.total += len(self._keys)
        start, count = bisect_right(self._keys, after or b""), bounds.documents
        if not self._plan.spec.atomic:
            size = self._service.services.placements.mean_document_bytes(self._database, self._collection)
            count = max(1, min(count, bounds.document_bytes // max(1, size)))
        keys = self._keys[start : start + count]
        # The commit of a guarded step evaluates the filter itself.
        found = [*map(_build_stub, keys)] if self._is_guarded else (await self.reread_matches(keys, NO_LIMIT))[0]
        return found, keys[-1] if start + count < len(self._keys) else self._listed_to

    async def reread_matches(self, keys: list[bytes], bytes_max: int) -> tuple[list[MatchedDocument], list[bytes]]:
        own, ids, plan = (
            self._dispatcher.internal_subrequest(self._loop.request),
            [*map(decode_id_key, keys)],
            self._plan,
        )
        get = self._dispatcher.dispatch
        stored = await fan_out(get(rpcs.GET, own.fork(), self._database, self._collection, id) for id in ids)
        # Safety: match after reading. If the commit finds the same revision, that is the version that has matched.
        matching = {*await self._select_matches(keys)}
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

    async def _list_next_matches(self, after: bytes, search_ns: int) -> tuple[list[bytes], bytes | None]:
        """Return the id keys of the next matches, and the id key up to which they are complete, or None at the end."""
        spec = self._plan.spec
        read = self._parse_search(spec.filter, PAGE_IDS_MAX)
        if spec.atomic or read.query.sort is not None:
            return await self._list_all(spec.filter, ATOMIC_STEPS_MAX if spec.atomic else IDS_MAX), None
        if not self._is_slow:
            left_ns = self._loop.request.deadline_ns - self._reads.now_ns()
            try:
                keys, end = await self._query_after(read, after, min(search_ns, left_ns // 2))
            except DeadlineExceeded:
                self._is_slow = True
        if self._is_slow:
            # A query has no partial result, so no retry would get further. Search a bounded range of ids instead.
            window = parse_find({**ALL_IDS, "limit": WINDOW_IDS_MAX}, bytes_max=WINDOW_BYTES_MAX)
            candidates, end = await self._query_after(window, after, NO_LIMIT, skips_covered=False)
            keys = await self._select_matches(candidates)
        if end is not None and self._stop is None:
            last = parse_find({**ALL_IDS, "sort": {"_id": -1}, "limit": 1})
            self._stop = max((await self._query(last, skips_covered=False))[0], default=b"")
        return keys, None if end is None or end >= (self._stop or b"") else end

    async def _select_matches(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return those id keys whose documents match."""
        ids = [id_to_json_value(decode_id_key(key)) for key in keys]
        found = await self._list_all({"$and": [self._plan.spec.filter, {"_id": {"$in": ids}}]}, IDS_MAX)
        # Under a collation, other ids may be equal to these.
        return sorted({*found}.intersection(keys))

    async def _list_all(self, filter: JsonValue, count_max: int) -> list[bytes]:
        read, keys = self._parse_search(filter, LIST_LIMIT_MAX, sort={"_id": 1}), set[bytes]()
        while True:
            found, position = await self._query(read)
            keys.update(found)
            if len(keys) > count_max:
                what = "an atomic update" if self._plan.spec.atomic else "an update with this filter in several shards"
                raise TooLarge(what, limit=count_max, unit="documents")
            if position is None:
                return sorted(keys)
            read = read._replace(query=resume_query_after(read.query, position))

    def _parse_search(self, filter: JsonValue, limit: int, **body: JsonValue) -> ReadRequest[FindQuery]:
        spec = self._plan.spec
        body |= {"filter": filter} if spec.covered else {"filter": filter, "projection": {"_id": 1}}
        body |= {} if spec.collation is None else {"collation": spec.collation}
        return parse_find({**body, "limit": limit})

    async def _query_after(
        self, read: ReadRequest[FindQuery], after: bytes, duration_ns: int, *, skips_covered: bool = True
    ) -> tuple[list[bytes], bytes | None]:
        """Return the page of an unsorted query that follows an id key, and the id key at which it ends."""
        # Without a cursor, a single shard could respond in the order of an index. No id key begins with a zero byte.
        read = read._replace(query=resume_query_after(read.query, CursorPosition("p", 0, b"", after or b"\0")))
        keys, position = await self._query(read, duration_ns, skips_covered=skips_covered)
        return keys, position and position.id_key

    async def _query(
        self, read: ReadRequest[FindQuery], duration_ns: int = NO_LIMIT, *, skips_covered: bool = True
    ) -> tuple[list[bytes], CursorPosition | None]:
        """Return the id keys of a page, without those that were changed before a split, and its cursor."""
        own = self._dispatcher.internal_subrequest(self._loop.request)
        own = own._replace(
            deadline_ns=min(own.deadline_ns, self._reads.now_ns() + duration_ns), now_ms=self._plan.now_ms
        )
        work, keys = PreparedRead.from_request(read, make_find_work), []
        page = await self._dispatcher.dispatch(rpcs.QUERY, own, self._database, self._collection, work, None)
        if own.report.work is not None:
            self._loop.request.report.add_costs(own.report.work)
        covered = self._plan.spec.covered if skips_covered else ()
        async for text in iter_cooperatively(page.documents):
            key = id_key(check_id(decode_json(text)["_id"]))
            if not any(earlier.contains(key, text) for earlier in covered):
                keys.append(key)
        return keys, page.after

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
        self._keys, self._stop, self.epoch, self.total = None, None, epoch, 0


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
            BulkItem(decode_id_key(step[1]), step, None if (at := change_position_of(step)) is None else changes[at], 0)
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


def _build_stub(key: bytes) -> MatchedDocument:
    return MatchedDocument(key, 0, b"", document={"_id": id_to_json_value(decode_id_key(key))})
