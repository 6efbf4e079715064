"""Finds the documents that an update by filter targets. Every search is a query, which `QueryRunner` runs like a read.

Multiple documents are always processed in id order, regardless of the index, so that a retry needs only one id to
resume. A first query determines the ranges of ids that have the matches, and each chunk queries the next part of them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Awaitable, Generator, Iterator, Sequence
from functools import partial
from heapq import merge
from itertools import islice
from typing import Final, NamedTuple, TypeAlias

from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.statements.first_match import FirstMatch, find_first_match
from raftdoc.database.statements.plan import STEP_EFFORT_MAX, MatchedDocument, UpdatePlan
from raftdoc.database.updates.loop import LostRace, UpdateLoop
from raftdoc.document import DocumentId
from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES
from raftdoc.document.pieces import decode_json
from raftdoc.errors import DeadlineExceeded, NotFound, PreconditionFailed, RaftdocError, Unavailable
from raftdoc.ids import GroupId
from raftdoc.limits import KIB, MIB
from raftdoc.node.tenants import yield_to_others
from raftdoc.query.context import EvaluationContext
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.searches import KeyRange
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.execute import Rows, run_plan
from raftdoc.query.plans.key_fields import clip_ranges
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.sorted_ids import IDS_PER_SORT_STEP
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.answers import ReadWork, ResultT
from raftdoc.query.reads.find import may_have_more_rows
from raftdoc.query.reads.selection import Selection, select_id_keys
from raftdoc.routing.directory import database_machine
from raftdoc.routing.pacing import ITEMS_PER_YIELD
from raftdoc.statemachine.documents.searches import SearchCheck
from raftdoc.statemachine.documents.update_steps import STEPS_MAX, StepKind, WriteStep
from raftdoc.statemachine.effort import UPDATE_BYTES_PER_US
from raftdoc.statemachine.outcome import Idempotency, Outcome, StoredDocument

NO_LIMIT: Final = 1 << 62
IDS_BYTES_MAX: Final = 32 * MIB
"""The memory for the ids from an index lookup: about 600,000 ObjectIds. Beyond it, the documents are scanned."""
ID_OVERHEAD_BYTES: Final = 41
"""The memory of an id key in a list, in addition to its bytes."""
RANGE_DOCUMENTS_MIN: Final = 1000
"""A range of ids with this many documents is scanned directly. A smaller one is looked up, to get an exact total."""
WIDE_BYTES_DIVISOR: Final = 2
"""If most of a document is only copied, a chunk may have this many times its usual bytes. With 4, small writes beside
an update of embeddings waited twice as long.
"""


class CommandLimits(NamedTuple):
    """The limits on one command."""

    documents: int
    document_bytes: int
    key_bytes: int
    search_ns: int = NO_LIMIT
    """The time allowed for finding its documents. If it runs out, the batch may be empty."""
    deleted_entries: int = NO_LIMIT
    """The number of index entries that a deletion may remove, estimated from the collection's mean. Other writes wait
    for that work.
    """
    discounts_copied_bytes: bool = False
    """Whether the parts of wide documents that apply does not parse count less towards `document_bytes`."""


class CollectionReplaced(NotFound):
    """Another collection has taken over the name since the search began."""


class _Candidates(NamedTuple):
    """The ids of the documents that may match."""

    keys: Sequence[bytes] = ()
    """Single id keys, in ascending order."""
    ranges: Sequence[KeyRange] = ()
    """The ranges of id keys to scan instead."""


Batch: TypeAlias = tuple[list[MatchedDocument], bytes | None]
"""Matches in id order, and the id key after which to continue, or None if there are no more."""


class UpdateTargetSearch:
    """Searches one collection for the documents that match a plan."""

    def __init__(
        self,
        queries: QueryRunner,
        reads: DocumentReads,
        loop: UpdateLoop,
        plan: UpdatePlan,
        routing_key: bytes | None = None,
    ) -> None:
        """`routing_key` is the id key by which the request was routed to this shard, if any.

        If the search finds a large document, it extends the deadline of the `loop`.
        """
        self._queries = queries
        self._reads = reads
        self._loop = loop
        self._database = loop.database
        self._collection = loop.collection
        self._plan = plan
        self.routing_key = routing_key
        self._first: FirstMatch | None = None
        self._is_repeated = False
        self.check: SearchCheck | None = None
        """The condition by which the state machine verifies that the last search's result is still valid, if needed."""
        self._ids: _Candidates | None = None
        self._counters: QueryCounters | None = None
        """The costs of the id query and of the subsequent scan, for the slow query log."""
        self.epoch: int | None = None
        """The epoch of the collection that the batches come from, or None before the first batch."""
        self._stop: bytes | None = None
        """The end of the collection when the second batch began. Later inserts are ignored: they might never end."""
        self.total = 0
        """The estimated number of documents to process. Known after the first batch."""

    async def query_first(self) -> FirstMatch:
        """Search for one document. Raise NotFound if there is no such collection."""
        self.check, self._is_repeated = None, self._first is not None
        search = partial(find_first_match, self._plan, self._first, is_share=False)
        self._first = await self._run_query(search, can_restart=True)
        return self._first

    async def confirm_first(self, first: FirstMatch) -> MatchedDocument | None:
        """Return the document to change, or None if none matches. The command that uses it must carry `check`.

        Raises:
            Moved: nothing matched because the request was sent to the wrong shard.
            PreconditionFailed: the document does not have the required revision.
            LostRace: the match has changed since the query, so a different document may now be first.
        """
        self._check_deadline()
        found = first.found
        if found is None:
            await self._check_routing()
        else:
            self._loop.extend_for_size(found.size)
            if self._is_repeated:
                found = await self._reread_first(found)
            if self._plan.spec.if_match not in (None, found.revision):
                raise PreconditionFailed("the document does not have the revision that the request names")
        if first.read_set is not None:
            self.check = SearchCheck(self._plan.build_search_condition(found), first.read_set)
        return found

    async def _reread_first(self, queried: MatchedDocument) -> MatchedDocument:
        """Return the current version of a match. Otherwise a long search would lose every race for a busy document."""
        stored = self._reads.get_local_document(self._loop.request, self._database, self._collection, queried.key)
        if stored is not None and stored.revision == queried.revision:
            return queried
        for found in (await self.reread_matches([queried.key], NO_LIMIT))[0]:
            if not await self._queries.run_in_thread_if_large(found.size, self._plan.may_sort_later, found, queried):
                return found
        await yield_to_others(0)  # The queries are charged already.
        raise LostRace

    def _run_query(self, work: ReadWork[ResultT], *, can_restart: bool = False) -> Awaitable[ResultT]:
        return self._queries.run(
            self._loop.request,
            self._database,
            self._collection,
            work,
            max_time_ms=None,
            body=self._plan.normal_filter,
            takes_default=self._plan.spec.uses_default_collation,
            can_restart=can_restart,
        )

    async def next_batch(self, after: bytes | None, bounds: CommandLimits) -> Batch:
        """Return the next matches after an id key, as many as the bounds allow.

        Raises:
            NotFound: there is no such collection.
            CollectionReplaced: another collection has taken over the name since the first batch.
            Moved: see `_check_routing`.
        """
        ids = await self._find_ids()
        if self._plan.spec.is_delete:
            bounds = bounds._replace(documents=await self._count_deletions_max(bounds))
        batch = await self._query_batch(ids, after, bounds)
        if not batch[0]:
            await self._check_routing()
        return batch

    async def _count_deletions_max(self, bounds: CommandLimits) -> int:
        machine = database_machine(await self._reads.read_barrier(self._loop.request, self._database))
        entry_count = sum([index.entry_count for index in machine.index_infos(self._collection)])
        mean = entry_count // max(1, machine.collection(self._collection).document_count)
        return max(1, min(bounds.documents, bounds.deleted_entries // max(1, mean)))

    async def reread_matches(self, keys: list[bytes], bytes_max: int) -> tuple[list[MatchedDocument], list[bytes]]:
        """Return the current versions of the documents with these id keys that still match, and the unread keys.

        Reading stops at `bytes_max`, because other writes may have made the documents much larger.
        """
        ids = _Candidates(sorted(keys))
        found, after = await self._query_batch(ids, None, CommandLimits(len(keys), bytes_max, NO_LIMIT))
        return found, [] if after is None else [key for key in ids.keys if key > after]

    async def _query_batch(self, ids: _Candidates, after: bytes | None, bounds: CommandLimits) -> Batch:
        found, after = await self._run_query(partial(self._collect_batch, ids, after, bounds))
        self._check_deadline()
        if self._counters is not None:
            self._loop.request.report.work = self._counters.budget
        self._loop.extend_for_size(max([each.size for each in found], default=0))
        return found, after

    def _collect_batch(
        self,
        ids: _Candidates,
        after: bytes | None,
        bounds: CommandLimits,
        reader: DocumentReader,
        context: EvaluationContext,
    ) -> Generator[Batch | None, None, None]:
        plan, counters = self._plan, QueryCounters(budget=context.budget)
        self._check_epoch(reader)
        yield from plan.bind_to_query(reader, context)
        if after is not None and ids.ranges:
            self._stop = self._stop or next((key + b"\0" for key, _ in reader.scan(b"", None, reverse=True)), b"")
        rows = _match_candidates(plan, ids, after, self._stop, reader, context, counters)
        batch, after = yield from self._fill_batch(rows, bounds, counters)
        if ids.ranges and self._counters is not None:
            self._counters.documents_examined += counters.documents_examined
        for number, (_, revision, _) in enumerate(reader.iter_versions([each.key for each in batch])):
            batch[number].revision = revision
            if number and not number % STEPS_MAX:
                yield None
        yield batch, after

    def _fill_batch(self, rows: Rows, bounds: CommandLimits, counters: QueryCounters) -> Generator[None, None, Batch]:
        plan, until_ns = self._plan, self._reads.now_ns() + bounds.search_ns
        batch: list[MatchedDocument] = []
        document_bytes = key_bytes = 0
        # Cap the estimate for changes computed here: a long `$switch` gives each document only one of its values, and
        # `build_steps` measures the actual size.
        growth = plan.estimated_growth_bytes if plan.runs_in_state_machine else min(plan.estimated_growth_bytes, KIB)
        for row in rows:
            if row is None:
                if counters.scanned_to is not None and self._reads.now_ns() >= until_ns:
                    return batch, counters.scanned_to
                yield None
                continue
            key, body = row.position.id_key, row.to_json()
            if plan.spec.covered and any(earlier.contains(key, body) for earlier in plan.spec.covered):
                continue
            document = None if plan.runs_in_state_machine or plan.sorts_by_metadata else row.document
            found = MatchedDocument(key, 0, body, plan.estimate_effort(body), document)
            is_discounted = found.size > WIDE_DOCUMENT_BYTES and bounds.discounts_copied_bytes
            document_bytes += growth + (self._discounted_size(found) if is_discounted else found.size)
            key_bytes += len(key)
            if batch and (document_bytes > bounds.document_bytes or key_bytes > bounds.key_bytes):
                return batch, batch[-1].key
            batch.append(found)
            if len(batch) == bounds.documents:
                return batch, key if may_have_more_rows(rows) else None
        return batch, None

    def _discounted_size(self, found: MatchedDocument) -> int:
        """Return the share of a wide document that counts towards the size of a chunk."""
        if not self._plan.runs_in_state_machine:
            return found.size
        return min(found.size, max(found.size // WIDE_BYTES_DIVISOR, found.effort * UPDATE_BYTES_PER_US))

    def _check_epoch(self, reader: DocumentReader) -> None:
        """Raise CollectionReplaced unless the collection of the earlier batches and other shares still has the name."""
        if self._plan.spec.collection_id not in (None, reader.version[0]) or self.epoch not in (None, reader.epoch):
            raise CollectionReplaced("collection", self._collection)

    async def build_steps(self, found: Sequence[MatchedDocument], bytes_max: int) -> list[WriteStep | RaftdocError]:
        """Return the step for each of these documents, or the error that prevents it.

        The list ends early if the new documents in the steps would exceed `bytes_max`, but always includes the first
        step.
        """
        plan = self._plan
        if plan.runs_in_state_machine and all(each.effort <= STEP_EFFORT_MAX for each in found):
            return [*map(plan.build_step, found)]
        is_brief = len(found) == 1 and found[0].effort <= STEP_EFFORT_MAX and plan.is_change_cheap
        byte_count = sum([each.size for each in found])
        return await self._queries.run_in_thread_if_large(
            byte_count, self._build_steps, found, bytes_max, is_brief=is_brief
        )

    async def build_upsert_step(self) -> tuple[WriteStep, DocumentId]:
        """Return the step that creates the new document, and its id.

        Raises the errors of `UpdatePlan.build_upsert_step`.
        """
        plan = self._plan
        return await self._queries.run_in_thread_if_large(
            plan.estimated_growth_bytes, plan.build_upsert_step, is_brief=plan.is_change_cheap
        )

    async def check_projection(self, found: MatchedDocument | None) -> None:
        """Check that the response can be computed, before anything is written.

        Raises the errors of `UpdatePlan.check_projection`.
        """
        if self._plan.must_project_before_write and (found is not None or self._plan.spec.upsert):
            await self._queries.run_in_thread(self._plan.check_projection, found)

    async def exists_without_matching(self, key: bytes, index: str | None = None) -> bool:
        """Return whether a document with this id key exists, but does not match.

        `index` is a unique index that has rejected an upsert because of this document. In that case the document must
        also still have the conflicting value, because it may have matched while it had that value.
        """
        machine = database_machine(await self._reads.read_barrier(self._loop.request, self._database))
        stored = machine.get(self._collection, key, self._loop.request.routes)
        definition = next((each for each in machine.indexes(self._collection) if each.name == index), None)
        return stored is not None and await self._queries.run_in_thread(self._blocks_upsert, stored, definition)

    def _blocks_upsert(self, stored: StoredDocument, index: IndexDefinition | None) -> bool:
        is_match = self._plan.matches(document := decode_json(stored.body))
        self._plan.count_and_should_yield()
        if is_match or index is None:
            return not is_match
        maker = index.create_key_maker()
        old, new = [
            maker.build_entries(each).entries for each in (document, decode_json(self._plan.upserted_document()))
        ]
        self._plan.count_and_should_yield()
        return not old.keys().isdisjoint(new)

    async def has_recorded_outcome(self, key: str) -> bool:
        """Return whether an outcome is recorded under an idempotency key. If time has run out, use the local state."""
        try:
            await self._reads.read_barrier(self._loop.request, self._database)
        except DeadlineExceeded:
            pass
        except Unavailable as error:
            # Safety: a node with a full disk lacks entries, so its record for the key may be left over from another
            # request.
            if error.code == Unavailable.code and self._reads.has_local_outcome(
                self._loop.request, self._database, key
            ):
                error.outcome = "unknown"
            raise
        return bool(self._reads.has_local_outcome(self._loop.request, self._database, key))

    async def find_group(self) -> GroupId:
        """Return the group that has the documents."""
        return (await self._reads.find_replica(self._loop.request, self._database)).group

    def get_recorded_outcome(self, key: Idempotency) -> Outcome | None:
        """Return the outcome of an earlier attempt of a command, if this node has it."""
        return self._reads.get_local_outcome(self._loop.request, self._database, key)

    def restart(self, epoch: int | None = None) -> None:
        """Make the next batch repeat the index lookup, and determine the end of the collection again.

        The collection must have the given epoch. None allows any epoch.
        """
        self._ids = self._stop = None
        self.epoch = epoch

    async def _find_ids(self) -> _Candidates:
        if self._ids is None:
            self._ids = await self._run_query(self._find_ids_in_steps)
        return self._ids

    def _find_ids_in_steps(
        self, reader: DocumentReader, context: EvaluationContext
    ) -> Generator[_Candidates | None, None, None]:
        self._check_epoch(reader)
        self.epoch, seed = reader.epoch, context.seed
        self._counters = QueryCounters(budget=context.budget)
        yield from self._plan.bind_to_query(reader, context)
        plan, chunks = select_id_keys(Selection(filter=self._plan.filter), reader, context, self._counters)
        scan, self.total = _Candidates(ranges=[(b"", None)]), reader.document_count
        if plan.is_primary_scan and plan.is_bounded and plan.ranges and not plan.are_points:
            scan = _Candidates(ranges=plan.ranges)
            self.total = reader.estimate(None, plan.ranges[0][0], plan.ranges[-1][1])
        if not plan.is_full_scan and (scan.ranges is not plan.ranges or self.total < RANGE_DOCUMENTS_MIN):
            keys = yield from _collect_sorted_ids(chunks)
            # A batch matches each document again. If the filter uses `$rand`, a document would have to be lucky twice,
            # so scan instead.
            if keys is not None and context.seed == seed:
                scan, self.total = _Candidates(keys), len(keys)
        yield scan

    async def _check_routing(self) -> None:
        """Check that a search without a match has run in the right shard.

        Raises:
            Moved: the routing node was wrong about the collection's distribution, so nothing would ever match here.
        """
        routes = self._loop.request.routes
        if self.routing_key is None and not routes:
            return
        # Without a `routing_key`, the code below reads no document, and only verifies that the request was routed to
        # the right shard. That needs no new read barrier, because the state that the search has just read is recent
        # enough.
        find = self._reads.find_replica if self.routing_key is None else self._reads.read_barrier
        machine = database_machine(await find(self._loop.request, self._database))
        for route in routes:
            machine.check_route(route)
        if self.routing_key is not None:
            machine.get(self._collection, self.routing_key, routes)
            if not routes and (distribution := machine.distribution(self._collection)).shard_key:
                # A node that knows of the key may send another attempt to the shard of a value in the filter.
                raise distribution.to_moved()

    def _build_steps(self, found: Sequence[MatchedDocument], bytes_max: int) -> list[WriteStep | RaftdocError]:
        steps: list[WriteStep | RaftdocError] = []
        byte_count = 0
        for each in found:
            try:
                step = self._plan.build_step(each)
            except RaftdocError as error:
                # Drop the traceback, whose frames hold the rejected result. That can be much larger than a document.
                error.__context__ = error.__cause__ = None
                steps.append(error.with_traceback(None))
            else:
                steps.append(step)
                byte_count += len(step[3]) if step[0] in (StepKind.REPLACE, StepKind.UPDATED) else 0
            self._plan.count_and_should_yield()
            self._check_deadline()
            if byte_count > bytes_max:
                return steps[:-1] or steps
        return steps

    def _check_deadline(self) -> None:
        """Raise DeadlineExceeded if the request's deadline has passed, and Cancelled if it was cancelled."""
        self._loop.request.check_not_cancelled()
        if self._reads.now_ns() >= self._loop.request.deadline_ns:
            raise DeadlineExceeded("the deadline passed during the search for the documents")


def _match_candidates(
    plan: UpdatePlan,
    ids: _Candidates,
    after: bytes | None,
    stop: bytes | None,
    reader: DocumentReader,
    context: EvaluationContext,
    counters: QueryCounters,
) -> Rows:
    """Yield the candidates after an id key that match. A scan ends at `stop`."""
    predicate = None if plan.filter.is_match_all else plan.filter.bind_stored(context)
    scan = Plan(None, (), is_bounded=True, reverse=False, sort="none", is_covered=False, is_exact=False)
    if ids.ranges:
        scan.ranges = clip_ranges(ids.ranges, b"" if after is None else after + b"\0", stop)
        yield from run_plan(scan, reader, predicate, counters)
    # The query that has found these ids was charged for them, so this one reports no costs.
    scan.are_points, counters.plan = True, scan
    for start in range(bisect_right(ids.keys, after or b""), len(ids.keys), STEPS_MAX):
        scan.ranges = [(key, key + b"\0") for key in ids.keys[start : start + STEPS_MAX]]
        yield from run_plan(scan, reader, predicate, counters)


def _collect_sorted_ids(chunks: Iterator[Sequence[bytes]]) -> Generator[None, None, list[bytes] | None]:
    """Return the chunks' id keys in order, or None if they need too much memory. Yield at pause points."""
    runs, byte_count = [list[bytes]()], 0
    for chunk in chunks:
        if not chunk:
            yield None
            continue
        runs[-1] += chunk
        if (byte_count := byte_count + sum(map(len, chunk)) + ID_OVERHEAD_BYTES * len(chunk)) > IDS_BYTES_MAX:
            return None
        if len(runs[-1]) >= IDS_PER_SORT_STEP:
            # One long sort would hold the GIL.
            runs[-1].sort()
            runs.append([])
    runs[-1].sort()
    keys, merged = list[bytes](), merge(*runs)
    while some := [*islice(merged, ITEMS_PER_YIELD)]:
        if keys:
            yield None
        keys += some
    return keys
