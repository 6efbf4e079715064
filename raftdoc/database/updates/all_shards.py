"""Runs a multi-document update over all shards at once, in id order, as one group would.

If each shard changed its own documents, a document that moves meanwhile could be changed twice or not at all, and
chance would decide which document gets a unique value. Instead, a snapshot query lists the matches in each range of
ids, with their shards. Each chunk of matches is then changed in one cross-shard transaction. The primary shard records
its progress in the same form as for an unsharded update. So this module reuses `MultiUpdate` and `AtomicUpdate`, and
replaces only their search and their write.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import takewhile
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
from raftdoc.database.updates.many_documents import CHUNK_RESULT_BYTES, AtomicUpdate, MultiUpdate
from raftdoc.database.updates.search import NO_LIMIT, Batch, CollectionReplaced, CommandLimits, UpdateTargetSearch
from raftdoc.database.updates.task import IMPOSSIBLE_REVISION, UpdateTask
from raftdoc.database.updates.updates import UpdateService
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.document import JsonValue, check_id, decode_id_key, id_key, id_to_json_value
from raftdoc.document.pieces import decode_json
from raftdoc.document.shard_hash import place_of_hash, shard_of_place
from raftdoc.errors import DeadlineExceeded, Moved, NotFound, PreconditionFailed, RaftdocError, TooLarge
from raftdoc.ids import GroupId
from raftdoc.limits import KIB, LIST_LIMIT_MAX, MIB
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
    STEPS_MAX,
    BulkMode,
    StepResult,
    WriteStep,
    change_position_of,
)
from raftdoc.statemachine.documents.updates import STALE
from raftdoc.statemachine.idempotency.records import is_chunk
from raftdoc.statemachine.outcome import Idempotency, Outcome, StoredDocument
from raftdoc.statemachine.transactions.decide import is_commit_decision
from raftdoc.statemachine.transactions.handlers import RESUME_PREFIX

IDS_MAX: Final = 1_000_000
"""The maximum number of matches if the filter's results cannot be read in id order, as with `$near`.

All their ids must be in memory together. This many ids take about 200 MiB.
"""
PAGE_IDS_MAX: Final = LIST_LIMIT_MAX
WINDOW_IDS_MAX: Final = 2000
WINDOW_BYTES_MAX: Final = 256 * KIB
"""The limits on the number of ids in a search window, and on their total size.

After a search has timed out, it continues in windows: it lists the collection's next ids, and runs the filter only on
the documents with these ids.
"""
SCALE_MIN: Final = 1 / 16
SCALE_MAX: Final = 8
"""The bounds on a chunk's size, as a multiple of an unsharded chunk's size.

The size doubles after a chunk whose writes all succeed, so that each shard gets full commands. A rejected write halves
the size, because all later writes of its chunk have to be prepared again.
"""
READ_BYTES_MAX: Final = MIB
"""The limit on the total size of the documents that one RPC returns from a shard."""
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
        """Change all matches. The insert of an upsert is left to the caller."""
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


def is_chunk_of_all_shards(outcome: Outcome) -> bool:
    """Return whether a result that the primary shard has stored belongs to an update of all shards at once.

    A long update commits its documents in chunks, and stores one result for each chunk.
    """
    return is_chunk(outcome) and is_commit_decision(outcome.data)


class _Search(UpdateTargetSearch):
    def __init__(self, service: AllShardUpdates, loop: UpdateLoop, plan: UpdatePlan, primary: GroupId) -> None:
        super().__init__(service.queries, service.reads, loop, plan)
        self._service = service
        self._dispatcher = service.services.dispatcher
        self._primary = primary
        self._keys: list[bytes] | None = None
        self._listed_to: bytes | None = None
        """The id key up to which the search has listed the matches in `_keys`. None once it has listed all matches."""
        self._is_slow = False
        self._placements = service.services.placements
        self.places: dict[bytes, int] = {}
        """Maps each match's id key to a hash that identifies the shard in which the search saw the document.

        The document may have moved to another shard since.
        """
        self.scale = 1.0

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
            self.places.clear()
            self._keys, self._listed_to = await self._list_next_matches(after or b"", bounds.search_ns)
            self.total += len(self._keys)
        start = bisect_right(self._keys, after or b"")
        keys = self._keys[start : start + max(1, int(bounds.documents * self.scale))]
        keys = keys if self._plan.spec.atomic else self._limit_chunk(keys, bounds)
        return await self._load_matches(keys), keys[-1] if start + len(keys) < len(self._keys) else self._listed_to

    def _limit_chunk(self, keys: list[bytes], bounds: CommandLimits) -> list[bytes]:
        """Return the longest prefix of `keys` that one chunk can change.

        No shard's part may exceed `bounds`, and the results of the whole chunk must fit into one idempotency record.
        """
        size = max(1, self._placements.mean_document_bytes(self._database, self._collection))
        share_max, count_max = min(bounds.documents, bounds.document_bytes // size), CHUNK_RESULT_BYTES // size
        shard_count, shares = len(self._placements.shard_groups(self._database, self._collection)), Counter[int]()
        key_bytes = 0
        for count, key in enumerate(keys):
            shares[shard := shard_of_place(self.places[key], shard_count)] += 1
            key_bytes += len(key)
            if count and (shares[shard] > share_max or count >= count_max or key_bytes > bounds.key_bytes):
                return keys[:count]
        return keys

    async def reread_matches(self, keys: list[bytes], bytes_max: int) -> tuple[list[MatchedDocument], list[bytes]]:
        count = int(STEPS_MAX * self.scale)
        return await self._load_matches(await self._select_matches(keys[:count])), keys[count:]

    async def _load_matches(self, keys: list[bytes]) -> list[MatchedDocument]:
        """Return the documents that a query has just listed, except those that no longer match."""
        if self._is_guarded:
            # Don't read the documents. Each write carries the filter as a condition, which the commit evaluates.
            return [MatchedDocument(key, 0, b"") for key in keys]
        plan, stored = self._plan, await self._read_documents(keys)
        found = [
            MatchedDocument(key, each.revision, each.body, plan.estimate_effort(each.body)) for key, each in stored
        ]
        # Safety: test the filter again now that the documents have been read. The commit checks only that each document
        # still has the revision that was read, so that revision must be one that matches.
        if plan.filter.text is not None:
            matching = {*await self._select_matches(keys)}
            return [each for each in found if each.key in matching]
        byte_count = sum([each.size for each in found])
        return await self._queries.run_in_thread_if_large(
            byte_count, self._keep_matches, found, is_brief=plan.is_filter_cheap
        )

    def _keep_matches(self, found: list[MatchedDocument]) -> list[MatchedDocument]:
        matches = []
        for each in found:
            if self._plan.matches(each.document):
                matches.append(each)
            self._plan.count_and_should_yield()
            self._check_deadline()
        return matches

    async def _read_documents(self, keys: list[bytes]) -> list[tuple[bytes, StoredDocument]]:
        """Read documents from the shards where the search saw them. Look up any missing document by its id."""
        own, target = self._dispatcher.internal_subrequest(self._loop.request), (self._database, self._collection)
        groups, shares = self._placements.shard_groups(*target), dict[GroupId, list[bytes]]()
        for key in keys:
            shares.setdefault(groups[shard_of_place(self.places[key], len(groups))], []).append(key)
        answers = await fan_out(
            self._dispatcher.dispatch_to_group(group, rpcs.GET_MANY, own, *target, share, READ_BYTES_MAX)
            for group, share in shares.items()
        )
        stored: dict[bytes, StoredDocument | None] = {}
        for share, documents in zip(shares.values(), answers, strict=True):
            stored |= zip(share, documents, strict=False)
        missing = [key for key in keys if stored.get(key) is None]
        gets = (self._dispatcher.dispatch(rpcs.GET, own.fork(), *target, decode_id_key(key)) for key in missing)
        stored |= zip(missing, await fan_out(gets), strict=True)
        return [(key, each) for key in keys if (each := stored[key]) is not None]

    async def build_steps(self, found: Sequence[MatchedDocument], bytes_max: int) -> list[WriteStep | RaftdocError]:
        if self._is_guarded:
            return [self._plan.build_guarded_step(each.key) for each in found]
        return await super().build_steps(found, bytes_max)

    @property
    def _is_guarded(self) -> bool:
        return self._plan.can_be_guarded and not self._plan.spec.atomic

    async def _list_next_matches(self, after: bytes, search_ns: int) -> tuple[list[bytes], bytes | None]:
        """Return the next matches' id keys, and the id key up to which the list is complete (None at the end)."""
        spec = self._plan.spec
        read = self._parse_search(None, PAGE_IDS_MAX)
        if spec.atomic or read.query.sort is not None:
            return await self._list_all(None, ATOMIC_STEPS_MAX if spec.atomic else IDS_MAX), None
        if not self._is_slow:
            left_ns = self._loop.request.deadline_ns - self._reads.now_ns()
            try:
                keys, end = await self._query_after(read, after, min(search_ns, left_ns // 2))
            except DeadlineExceeded:
                self._is_slow = True
        if self._is_slow:
            # The search has timed out, so list a limited number of ids, and run the filter only on those documents.
            # Repeating the whole query would make no progress, because a query that times out has no partial result.
            window = parse_find({**ALL_IDS, "limit": WINDOW_IDS_MAX}, bytes_max=WINDOW_BYTES_MAX)
            candidates, end = await self._query_after(window, after, NO_LIMIT, lists_matches=False)
            keys = await self._select_matches(candidates)
        if end is not None and self._stop is None:
            last = parse_find({**ALL_IDS, "sort": {"_id": -1}, "limit": 1})
            self._stop = max((await self._query(last, lists_matches=False))[0], default=b"")
        return keys, None if end is None or end >= (self._stop or b"") else end

    async def _select_matches(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return the `keys` whose documents match the filter."""
        ids = [id_to_json_value(decode_id_key(key)) for key in keys]
        found = await self._list_all(ids, IDS_MAX)
        # Keep only the requested keys, because under a collation the query also matches other, equal ids.
        return sorted({*found}.intersection(keys))

    async def _list_all(self, ids: list[JsonValue] | None, count_max: int) -> list[bytes]:
        read, keys = self._parse_search(ids, LIST_LIMIT_MAX, sort={"_id": 1}), set[bytes]()
        while True:
            found, position = await self._query(read)
            keys.update(found)
            if len(keys) > count_max:
                what = "an atomic update" if self._plan.spec.atomic else "an update with this filter in several shards"
                raise TooLarge(what, limit=count_max, unit="documents")
            if position is None:
                return sorted(keys)
            read = read._replace(query=resume_query_after(read.query, position))

    def _parse_search(self, ids: list[JsonValue] | None, limit: int, **options: JsonValue) -> ReadRequest[FindQuery]:
        """Return a query for the matches, among `ids` if given. It returns only `_id` and the shard key."""
        body = self._plan.to_find_body() | options | {"limit": limit}
        if ids is not None:
            body["filter"] = {"$and": [body["filter"], {"_id": {"$in": ids}}]}
        if not self._plan.spec.covered:
            path = self._placements.shard_key(self._database, self._collection) or "_id"
            body["projection"] = {"_id": 1} if path.startswith("_id.") else {"_id": 1, path: 1}
        return parse_find(body)

    async def _query_after(
        self, read: ReadRequest[FindQuery], after: bytes, duration_ns: int, *, lists_matches: bool = True
    ) -> tuple[list[bytes], bytes | None]:
        """Run an unsorted query for the page after the id key `after`. Return the page's id keys, and where it ends."""
        # Always pass a cursor, which forces id order: a single shard could otherwise use an index's order. b"\0" sorts
        # before every id key.
        read = read._replace(query=resume_query_after(read.query, CursorPosition("p", 0, b"", after or b"\0")))
        keys, position = await self._query(read, duration_ns, lists_matches=lists_matches)
        return keys, position and position.id_key

    async def _query(
        self, read: ReadRequest[FindQuery], duration_ns: int = NO_LIMIT, *, lists_matches: bool = True
    ) -> tuple[list[bytes], CursorPosition | None]:
        """Return the id keys of a page, and its cursor.

        With `lists_matches`, also record where each document is stored, and leave out the documents that this update
        already changed before a split interrupted it.
        """
        own = self._dispatcher.internal_subrequest(self._loop.request)
        own = own._replace(
            deadline_ns=min(own.deadline_ns, self._reads.now_ns() + duration_ns), now_ms=self._plan.now_ms
        )
        work, keys = PreparedRead.from_request(read, make_find_work), []
        page = await self._dispatcher.dispatch(rpcs.QUERY, own, self._database, self._collection, work, None)
        if own.report.work is not None:
            self._loop.request.report.add_costs(own.report.work)
        covered = self._plan.spec.covered if lists_matches else ()
        distribution = self._placements.distribution(self._database, self._collection)
        async for text in iter_cooperatively(page.documents):
            key = id_key(check_id(decode_json(text)["_id"]))
            if not (covered and any(earlier.contains(key, text) for earlier in covered)):
                keys.append(key)
            if lists_matches:
                self.places[key] = place_of_hash(distribution.hash_of(key, text))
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
        self._search = search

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
        """Commit the steps that precede the first rejected step, and return the outcome.

        The remaining steps are reported as stale, so that the caller reads their documents again.
        """
        database, name, changes = self.loop.database, self._collection, self.plan.changes_used_by(steps)
        items = [
            BulkItem(decode_id_key(step[1]), step, None if (at := change_position_of(step)) is None else changes[at], 0)
            for step in steps
        ]
        writes, attempt = [TransactionWrite(name, item) for item in items], 0
        skipped = [STALE for _ in takewhile(lambda step: step[2] == IMPOSSIBLE_REVISION, reversed(steps))]
        scale = min(2 * self._search.scale, SCALE_MAX)
        while True:
            request = self.loop.request.fork()._replace(idempotency=key, is_per_document=not self.plan.spec.atomic)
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
                places=None if attempt else self._search.places,
            )
            self.loop.request.report.merge(request.report)
            reason = {} if outcome.is_ok or outcome.replayed else dict(outcome.data or {})
            if outcome.code == PreconditionFailed.code and not reason:
                # The commit went to the wrong shards: a document has moved, or this node has only just learned how the
                # collection is sharded. Retry, and look up the shards again.
                await self._service.services.router.back_off(attempt, request.deadline_ns, Moved())
                attempt += 1
            elif "position" not in reason or mode == BulkMode.ATOMIC:
                if mode != BulkMode.ATOMIC:
                    self._search.scale = scale
                names, ids = {"database": database, "collection": name}, [item.id for item in items]
                return check_items_outcome(redact_outcome(request, database, name, outcome), names, ids)
            else:
                scale = max(self._search.scale / 2, SCALE_MIN)
                writes, skipped = _skip_from_failure(writes, outcome.code, reason, mode)


def _skip_from_failure(
    writes: list[TransactionWrite], code: str, reason: dict[str, Any], mode: BulkMode
) -> tuple[list[TransactionWrite], list[StepResult]]:
    """After a failed attempt, return the writes for the next attempt, and the results of the writes that it skips."""
    if position := reason.pop("position"):
        # Safety: the rejected write is not the first one, so report it and all later writes as stale, which makes the
        # caller try them again. The rejection cannot be reported as final: the failed attempt has released its locks,
        # so the write may have become valid by the time the earlier writes commit.
        return writes, [STALE] * (len(writes) - position)
    writes = writes if mode == BulkMode.UNORDERED or mode.should_continue(code) else writes[:1]
    return writes, [StepResult(code, 0, 0, reason or None), *[STALE] * (len(writes) - 1)]
