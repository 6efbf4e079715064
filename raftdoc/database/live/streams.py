"""One client's live queries: follows its rights, and turns the runs of each round into a state."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from itertools import count
from typing import Final, NamedTuple

from raftdoc.access.caller import has_same_rights
from raftdoc.access.lookups import Lookup
from raftdoc.database.live.evaluation import build_scopes, derive_cover
from raftdoc.database.live.hub import LiveHub
from raftdoc.database.live.hubs import HubTable
from raftdoc.database.live.memory import PARSED_SIZE_FACTOR, QUERY_OVERHEAD_BYTES, LiveMemory
from raftdoc.database.live.queries import LiveQuery, NamedQueries, build_lookup_query
from raftdoc.database.live.runs import LiveResources, Run, Subscriber, WantedQuery
from raftdoc.database.lookups import read_lookup_result
from raftdoc.database.snapshots.standstill import Snapshot
from raftdoc.database.store import DocumentStore
from raftdoc.document import encode_json
from raftdoc.errors import AccessDenied, Compacted, NotFound, NotHosted, RaftdocError, Resharded, Unavailable
from raftdoc.ids import GroupId, Index
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.routing.pacing import Throttle
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.telemetry.metrics import Registry

HEARTBEAT_NS: Final = 2 * NS_PER_S
"""A stream yields at least this often. It also checks its credential and its rights each time."""
HEARTBEAT_SLOTS: Final = 10
"""Heartbeats are due at only this many times in each interval, because waking the process costs more than each one."""
FAILURES_MAX: Final = 8
BACKOFF_NS_MIN: Final = 10 * NS_PER_MS
"""The backoff after a round without a state doubles from this value, so FAILURES_MAX rounds outlast an election."""
AVOID_SHARD_NS: Final = 60 * NS_PER_S
"""The cause can pass, as when a join looks up other values. Each new attempt runs all queries of the stream twice."""


class LiveState(NamedTuple):
    snapshot: Snapshot
    edits: dict[str, list[bytes]]
    """The queries whose result has changed: see `build_edits`."""
    errors: dict[str, RaftdocError]
    """The queries that have begun to fail, or fail for another reason."""
    tags: dict[str, str]
    """The tags of the results in `edits`, if the client wants them."""


class LiveQueries:
    """The live queries of a node."""

    def __init__(self, store: DocumentStore, registry: Registry) -> None:
        runs = registry.counter("raftdoc_live_runs_total", "Executions of live queries.")
        self._resources = LiveResources(store, LiveMemory(), Throttle(store.now_ns), runs, count(1))
        self._hubs = HubTable(self._resources)
        registry.gauge("raftdoc_live_streams", "Open streams of live queries.", self._hubs.count_streams)
        registry.gauge(
            "raftdoc_live_bytes",
            "Memory of live queries and their results.",
            lambda: self._resources.memory.by_account.used,
        )

    async def follow(
        self, request: Request, database: str, queries: NamedQueries, known_tags: dict[str, str] | None = None
    ) -> AsyncGenerator[LiveState | None, None]:
        """Yield the states of a stream, or None as a sign of life while the next one is being computed.

        With `known_tags`, states have tags, and the first state does not repeat a result that has its known tag.

        Raises:
            LoginRequired: the caller's credential has expired, or was revoked.
            NotFound: the database does not exist.
            Unavailable, DeadlineExceeded: this node cannot keep the results current. Another node may.
        """
        memory, caller = self._resources.memory, request.caller
        valid = [query for query in queries.values() if isinstance(query, LiveQuery)]
        byte_count = len(queries) * QUERY_OVERHEAD_BYTES + PARSED_SIZE_FACTOR * sum([len(each.json) for each in valid])
        byte_count += sum(map(len, (known_tags or {}).values()))
        memory.take(caller, byte_count)
        stream = _Stream(self._resources, self._hubs, request, database, queries, known_tags)
        try:
            while True:
                yield await stream.advance()
        finally:
            memory.release(caller, byte_count)
            stream.leave_hub()

    def shut_down(self) -> None:
        """End all streams, because this node is stopping."""
        self._hubs.shut_down()


class _Stream:
    def __init__(
        self,
        resources: LiveResources,
        hubs: HubTable,
        request: Request,
        database: str,
        queries: NamedQueries,
        known_tags: dict[str, str] | None,
    ) -> None:
        self._store, self._throttle, self._now_ns = resources.store, resources.throttle, resources.store.now_ns
        self._hubs = hubs
        self._hub: LiveHub | None = None
        self._avoided: tuple[GroupId | None, int] = None, 0
        """A shard whose hub has failed to serve the queries, and until when the stream stays away from it."""
        self._subscriber = Subscriber(request.caller)
        self._request = request
        self._database = database
        self._queries = queries
        self._known_tags = known_tags
        self._rejected: dict[str, RaftdocError] = {}
        """The queries that do not run, because they are invalid or the caller lacks a right."""
        self._sent: dict[str, Run] = {}
        """The runs whose results the client has."""
        self._sent_errors: dict[str, RaftdocError] = {}
        self._is_resolved = False
        """Whether `Subscriber.wanted` reflects the caller's current rights."""
        self._is_in_round = False
        self._round_due_ns: int | None = 0
        """When to request the next round, or None if the client's results are current."""
        self._failure_count = 0

    async def advance(self) -> LiveState | None:
        """Return the next state, or None if it is not ready when a heartbeat is due."""
        subscriber, slot_ns = self._subscriber, HEARTBEAT_NS // HEARTBEAT_SLOTS
        heartbeat_ns = (self._now_ns() + HEARTBEAT_NS) // slot_ns * slot_ns
        while True:
            subscriber.woken.clear()
            await self._throttle.wait()
            await self._renew_caller()
            if not self._is_in_round:
                await self._request_round_if_due()
            elif subscriber.snapshot and all(run.task.done() for run in subscriber.runs.values()):
                self._is_in_round = False
                if self._can_show_round():
                    return self._build_state()
                continue
            left_ns = heartbeat_ns - self._now_ns()
            # A timer can fire up to a millisecond early.
            if left_ns < NS_PER_MS:
                is_current = self._round_due_ns is None and not self._is_in_round
                return LiveState(self._complete(self._get_hub().snapshot), {}, {}, {}) if is_current else None
            if self._round_due_ns is not None:
                left_ns = min(left_ns, self._round_due_ns - self._now_ns())
            timer = asyncio.get_running_loop().call_later(left_ns / NS_PER_S, subscriber.woken.set)
            try:
                await subscriber.woken.wait()
            finally:
                timer.cancel()

    async def _renew_caller(self) -> None:
        """Raise if the stream must end. Otherwise note any change of the caller's rights."""
        access = self._store.access
        self._request.check_not_cancelled()
        # A node that is cut off only from the catalog's leader would miss a revocation.
        request = self._request._replace(deadline_ns=self._now_ns() + HEARTBEAT_NS)
        await access.refresh_for_request(request)
        if self._hub is not None and (error := self._hub.error) is not None:
            if self._hub.shard is None or not isinstance(error, Resharded | NotFound | NotHosted):
                raise error.copy()
            # The shard has been replaced. The hub of the whole database finds out by what.
            self._avoid_shard()
        earlier = request.caller
        self._request = request = request._replace(caller=access.renew_caller(earlier))
        if request.caller is not earlier and not has_same_rights(request.caller, earlier):
            self._is_resolved = False
            if request.caller is not None and not request.caller.rights.can_see(self._database):
                raise request.caller.rights.build_denied_error(f"has no right in {self._database}")

    async def _request_round_if_due(self) -> None:
        subscriber, now_ns = self._subscriber, self._now_ns()
        for run in subscriber.runs.values():
            if run.is_valid and run.has_expired(now_ns):
                self._get_hub().runs.invalidate(run)
        if self._round_due_ns is None:
            rests_ns = [run.rest_until_ns for run in subscriber.runs.values() if not run.is_valid]
            self._round_due_ns = max(rests_ns, default=None) if self._is_resolved else now_ns
        if self._round_due_ns is not None and self._round_due_ns <= now_ns:
            if not self._is_resolved:
                await self._resolve_queries()
            self._request_round(self._choose_shard())
        elif self._round_due_ns is None and self._get_hub().shard is None and (shard := self._choose_shard()):
            # A split has placed the documents, or the last round has taught this node the shard keys.
            self._request_round(shard)

    def _request_round(self, shard: GroupId | None) -> None:
        subscriber = self._subscriber
        if self._hub is None or self._hub.shard != shard:
            self.leave_hub()
            self._hub = self._hubs.join(self._database, shard, subscriber)
        subscriber.caller, self._round_due_ns, self._is_in_round = self._request.caller, None, True
        self._hub.request_round(subscriber)

    def _choose_shard(self) -> GroupId | None:
        shard = self._hubs.find_sole_shard(self._database, self._subscriber.wanted.values())
        avoided, until_ns = self._avoided
        return None if shard == avoided and self._now_ns() < until_ns else shard

    def _avoid_shard(self) -> None:
        """Move from the hub of a shard to the hub of the whole database, and request a round there."""
        self._avoided = self._get_hub().shard, self._now_ns() + AVOID_SHARD_NS
        self.leave_hub()
        self._is_in_round, self._round_due_ns = False, 0

    def leave_hub(self) -> None:
        if self._hub is not None:
            self._hubs.leave(self._database, self._hub, self._subscriber)
            self._hub, self._subscriber.runs = None, {}

    def _get_hub(self) -> LiveHub:
        assert self._hub is not None, self._database
        return self._hub

    def _complete(self, snapshot: Snapshot) -> Snapshot:
        """Return the index that a state reports for a snapshot of the hub.

        Clients count a write as included if the index lacks its group and has a higher one. The writes of other shards
        cannot change the results, so the snapshot of one shard gets an empty pair that is higher than all of them.
        """
        shard, record = self._get_hub().shard, self._store.record_of(self._database)
        if record is None or shard not in record.parts:
            return snapshot
        return *snapshot, (GroupId(max(record.parts) + 1), Index(0))

    async def _resolve_queries(self) -> None:
        """Combine the queries with the caller's row filters."""
        self._subscriber.wanted, self._rejected, self._is_resolved = {}, {}, True
        for name, query in self._queries.items():
            if isinstance(query, RaftdocError):
                self._rejected[name] = query
                continue
            try:
                cover = derive_cover(self._request, self._database, query.collection, query.read.body)
            except AccessDenied as error:
                self._rejected[name] = error.copy()
                continue
            await self._throttle.wait()
            scopes = await self._store.aside_if_large(0, build_scopes, cover, is_brief=query.work.can_run_inline)
            # The cover has the row filter of each collection that the query names.
            key = query.json, encode_json([*map(list, cover)])
            self._subscriber.wanted[name] = WantedQuery(key, query, cover, scopes)
        caller = self._request.caller
        for lookup in () if caller is None else caller.rights.list_lookups():
            if lookup.database == self._database:
                self._subscriber.wanted[lookup] = await self._store.aside_if_large(0, _want_lookup, lookup)

    def _adopt_lookups(self) -> bool:
        """Give the caller the results that its lookups had in the last round. Return whether it already had them.

        If not, the round's other queries have used the wrong values, and must not be shown.
        """
        caller = self._request.caller
        if caller is None or not caller.rights.has_lookups:
            return True
        bindings = dict(caller.rights.bindings)
        for lookup, run in self._subscriber.runs.items():
            if isinstance(lookup, Lookup):
                found = run.task.result()
                bindings[lookup] = read_lookup_result(lookup, found.documents, found.error)
        self._request = self._request._replace(caller=caller.with_rights(caller.rights.with_bindings(bindings)))
        return self._request.caller is caller

    def _can_show_round(self) -> bool:
        """Return whether the client may get the runs of the last round. If not, schedule another round."""
        subscriber, is_usable, failure = self._subscriber, self._is_resolved, None
        errors = [run.task.result().error for run in subscriber.runs.values()]
        if self._get_hub().shard is not None and any(isinstance(error, Compacted) for error in errors):
            # A query has probably needed another shard, which the snapshot lacks (invariant 7).
            self._avoid_shard()
            return False
        for name, run in subscriber.runs.items():
            if run.task.result().is_personal and not has_same_rights(self._request.caller, run.caller):
                # Safety: no other stream has this key, and new rights get a new one.
                subscriber.wanted[name], is_usable = subscriber.wanted[name]._replace(key=object()), False
            else:
                failure = failure or run.failure
        if failure is not None and self._failure_count == FAILURES_MAX:
            raise Unavailable(f"this node cannot keep the results current: {failure.detail}")
        if failure is None and is_usable and not self._adopt_lookups():
            is_usable = self._is_resolved = False
        if failure is not None or not is_usable:
            self._round_due_ns = self._now_ns() + (BACKOFF_NS_MIN << self._failure_count if failure else 0)
        self._failure_count = 0 if failure is None else self._failure_count + 1
        return self._round_due_ns is None

    def _build_state(self) -> LiveState:
        subscriber, errors = self._subscriber, {**self._rejected}
        edits: dict[str, list[bytes]] = {}
        sent, self._sent = self._sent, {}
        for name, run in subscriber.runs.items():
            if isinstance(name, Lookup):
                continue
            if (error := run.task.result().error) is not None:
                errors[name] = error
                continue
            self._sent[name] = run
            if (its_edits := _find_edits(sent.get(name), run)) is not None:
                edits[name] = its_edits
        known, self._sent_errors = self._sent_errors, errors
        new_errors = {name: each for name, each in errors.items() if name not in known or known[name].args != each.args}
        self._get_hub().runs.hold(subscriber, subscriber.runs.values())
        tags = {}
        if self._known_tags is not None:
            tags = {name: self._sent[name].task.result().tag for name in edits}
            # The first state has whole results. Replace those that the client has by a slice.
            edits |= {name: [b"[0,%d]" % len(edits[name])] for name, _ in tags.items() & self._known_tags.items()}
            self._known_tags = {}
        return LiveState(self._complete(subscriber.snapshot), edits, new_errors, tags)


def _want_lookup(lookup: Lookup) -> WantedQuery:
    query = build_lookup_query(lookup)
    cover = derive_cover(Request(0, RequestReport()), lookup.database, lookup.source, query.read.body)
    return WantedQuery(lookup, query, cover, build_scopes(cover))


def _find_edits(sent: Run | None, run: Run) -> list[bytes] | None:
    """Return the edits from the result that the client has to a run's result, or None if the two are equal."""
    documents = run.task.result().documents
    if sent is None or sent is run:
        return documents if sent is None else None
    if run.edits[0] != sent.number:
        previous = sent.task.result().documents
        run.edits = sent.number, None if previous == documents else build_edits(previous, documents)
    return run.edits[1]


def build_edits(previous: Sequence[bytes], current: Sequence[bytes]) -> list[bytes]:
    """Return the elements of a JSON array that spells `current` by its difference from `previous`.

        previous   [a, b, c, d]
        current    [e, a, b, d]
        edits      [e, [0, 2], [3, 4]]          an array stands for a slice of the previous result

    Documents are compared as JSON, and not by id, because the output of a pipeline need not have unique ids.
    """
    positions = {document: position for position, document in enumerate(previous)}
    edits: list[bytes | range] = []
    for document in current:
        last = edits[-1] if edits else None
        if isinstance(last, range) and last.stop < len(previous) and previous[last.stop] == document:
            edits[-1] = range(last.start, last.stop + 1)
        elif (position := positions.get(document)) is not None:
            edits.append(range(position, position + 1))
        else:
            edits.append(document)
    return [b"[%d,%d]" % (edit.start, edit.stop) if isinstance(edit, range) else edit for edit in edits]
