"""The context of a request: its caller, its deadline and its options.

A `Request` is immutable. A function that needs other options derives a request and passes it down, so its caller never
sees the change. The results of the work travel up in the request's `RequestReport`.

    request._replace(consistency="stale")    the same work with other options: it shares the report
    request.fork()                           the same options, and an empty report
    request.for_shard(group)                 a fork that runs in one group
    request.subrequest()                     a fork for a step: no idempotency key, and linearizable reads

A fork has its own report. To merge that report into the one that the client sees, run the fork inside
`request.merging`.

A `RequestOwner`, such as a call of the HTTP API, replaces its request when the caller's rights are refreshed or the
deadline moves. So do not keep `owner.request` in a variable or a closure across such a change.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple, Protocol

from raftdoc.access.caller import CLUSTER_USER, Caller
from raftdoc.errors import NoLeader, NotFound
from raftdoc.ids import CATALOG_GROUP, REVISION_ORDINAL_BITS, GroupId, Index, NodeId
from raftdoc.limits import MIB, NS_PER_MS, REQUEST_TIMEOUT_MS_PER_MIB
from raftdoc.node.admission import NO_SLOT, Slot
from raftdoc.primitives.records import FrozenRecord, Record
from raftdoc.query.context import QueryBudget
from raftdoc.query.joined_reads import JoinedReads
from raftdoc.query.sharded.share import Scatter
from raftdoc.routing.cancellation import Cancellation
from raftdoc.statemachine.catalog.machine import DatabaseRecord
from raftdoc.statemachine.commands.bindings import Route
from raftdoc.statemachine.operation_time import operation_time
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.shards.service import Distribution
from raftdoc.telemetry.tracing import GROUP_ATTRIBUTE, Span

Consistency = Literal["linearizable", "stale", "snapshot"]
"""`snapshot` is linearizable, and in a sharded database also reads all shards at one point in time."""
UNKNOWN_AGE_MS: Final = 1 << 62
"""The staleness of a state whose age is unknown. It exceeds all real values, so it survives merging by maximum."""


class SnapshotPin(NamedTuple):
    """Identifies a consistent snapshot that is retained for one request: see `database.snapshots`."""

    snapshot: str
    """The unique name of the consistent snapshot."""
    ticket: int
    """The number of the request among those that share the snapshot."""


class PinnedSnapshotHolder(NamedTuple):
    """The node that retains a group's state as of a consistent snapshot."""

    group: GroupId
    node: NodeId
    index: Index  # type: ignore[assignment]  # the field's word wins over tuple.index
    """The last entry before the consistent snapshot."""


class ConsistentSnapshot(NamedTuple):
    """One point in time over all groups of a database: see `database.snapshots`."""

    pin: SnapshotPin
    pinned: tuple[PinnedSnapshotHolder, ...] = ()
    """The primary shard first, then the other shards in order. Only the coordinating node needs this."""

    def node_of(self, group: GroupId) -> NodeId:
        """Return the node that retains the state of a group.

        Raises:
            NoLeader: the snapshot belongs to another database, which took over the name after the group was looked up.
        """
        for each in self.pinned:
            if each.group == group:
                return each.node
        raise NoLeader(f"the consistent snapshot does not include group {group}")


@dataclass(slots=True, eq=False, kw_only=True)
class RecentSnapshot:
    """A snapshot of all shards at one time of the cluster clock.

    The log index that corresponds to that time is looked up for each shard when the shard is first read.
    """

    layout: tuple[GroupId, int] = (CATALOG_GROUP, 0)
    """The database's primary shard, and the number of its shard layout, which each split increases."""
    time: int = 0
    """The snapshot's time on the cluster clock. 0 for an unsharded database, and before the first read."""
    is_time_final: bool = False
    """False while only one shard has been read. `time` is then provisional, and may change when a second is read."""
    indexes: dict[GroupId, Index] = field(default_factory=dict)
    """For each group that has been read, the index of the last entry in the snapshot."""
    commits: set[bytes] = field(default_factory=set)
    """The cross-shard transactions that had committed by `time`, although a shard still had them as prepared."""
    undecided: set[bytes] = field(default_factory=set)
    """The prepared transactions whose outcome has not been requested from the primary shard yet."""
    is_lasting: bool = False
    """Whether more reads of this snapshot are likely, so that a node should cache the snapshot's state."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    def __iter__(self) -> Iterator[tuple[GroupId, Index]]:
        return iter(self.indexes.items())


@dataclass(frozen=True, slots=True)
class PastTime:
    """A past time to read at. The logs of all groups of the database have already advanced beyond it."""

    time: int


class ShardRoute(NamedTuple):
    """Accompanies a query that one shard runs alone: see `database.reads.sole_shard`."""

    distribution: Distribution
    """The distribution by which the shard was chosen. The shard rejects the query if the collection has another."""
    pending_numbers: Sequence[int] | None = None
    """The positions of the shard's pending writes among those of all shards."""
    joins_in_shard: bool = False
    """Whether the shard tries to serve the joins from its own part of the other collections."""
    collection_id: int = 0
    """If the shard was chosen by a claim, the collection that the claim belongs to."""
    is_by_rights: bool = False
    """Whether the shard was chosen by the caller's row filter."""


class LatestWriteTime(Record):
    """The latest operation time of the commands of a request and its steps, or 0 if none was applied."""

    time: int = 0

    def record(self, group: GroupId, outcome: Outcome) -> None:
        if outcome.is_ok:
            index = outcome.entry_index or outcome.revision >> REVISION_ORDINAL_BITS
            self.time = max(self.time, operation_time(group, index, outcome.time_ms))


class SummedCosts(FrozenRecord, frozen=True):
    """The costs of a request's reads in several shards or steps."""

    documents_examined: int
    keys_examined: int
    plan: Any
    index_name: str | None = None
    """Always None, because index usage statistics are counted in each shard, not from the summed costs."""


NO_COSTS: Final = SummedCosts(0, 0, None)


class RequestReport(Record, kw_only=True):
    """The metadata of a response: the state that served the request, and the costs that diagnostics show."""

    group: GroupId | None = None
    """The group that served the request. None if no group has yet, or if more than one did."""
    indexes: tuple[tuple[GroupId, Index], ...] = ()
    """For each group that served the request, the applied index that the response reflects."""
    oldest: tuple[tuple[GroupId, Index], ...] = ()
    """Like `indexes`, but the lowest index that was read, if a group was read more than once.

    Data read at that index may have changed since. If empty, it is the same as `indexes`.
    """
    leader: NodeId | None = None
    staleness_ms: int | None = None
    violations: tuple[int, str] | None = None
    """How many documents were written despite violating the schema, and a description of the first violation."""
    key_begun_ms: int = 0
    """For a write to several shards, the log time at which the primary shard registered its idempotency key, or 0."""
    is_key_registered: bool = False
    """True if an earlier attempt of the request has already registered its idempotency key in the primary shard."""
    catalog_outcome: Outcome | None = None
    """The outcome of a change of access, backup schedules or members: see `Router.change_catalog`."""
    work: QueryBudget | None = None
    """The budget of the request's latest query on this node. Diagnostics read its costs."""
    last_read: tuple[str, list[Any] | None] | None = None
    """The collection and pipeline of the latest query, with views expanded. Diagnostics check rights on them."""
    scatter: Scatter | None = None
    """Set if a query or an update by filter was sent to all shards. Diagnostics report it."""
    extended_for_bytes: int = 0
    """The largest `byte_count` for which `Request.extended_for_size` has extended the deadline.

    If the request is retried after a split, the retry uses this value to get the same extra time.
    """

    def merge(self, other: RequestReport) -> None:
        """Add the report of a derived request to this one: its log indexes, staleness, costs and schema violations."""
        self.extended_for_bytes = max(self.extended_for_bytes, other.extended_for_bytes)
        if other.work is not None:
            self.add_costs(other.work)
        self.group, self.leader = (None, None) if self.indexes else (other.group, other.leader)
        if not (self.indexes or self.oldest or other.oldest) and len(other.indexes) < 2:
            # Fast path: most requests have a single step, in a single group.
            self.indexes = self.oldest = other.indexes
        else:
            reached, oldest = dict(self.indexes), dict(self.oldest)
            for group, index in other.indexes:
                reached[group] = max(index, reached.get(group, index))
            for group, index in other.oldest or other.indexes:
                oldest[group] = min(index, oldest.get(group, index))
            self.indexes, self.oldest = tuple(sorted(reached.items())), tuple(sorted(oldest.items()))
        if other.staleness_ms is not None:
            self.merge_staleness(other)
        if other.violations is not None:
            self.add_violations(*other.violations)

    def add_costs(self, work: QueryBudget) -> None:
        """Add the documents and keys that one step has examined to the totals, and keep the plan of the first step.

        Do nothing if this report already describes a query that the request has run itself.
        """
        known = NO_COSTS if self.work is None else self.work.costs
        if isinstance(known, SummedCosts) and (costs := work.costs) is not None:
            document_count = known.documents_examined + costs.documents_examined + work.joined_count
            summed = SummedCosts(document_count, known.keys_examined + costs.keys_examined, known.plan or costs.plan)
            self.work = QueryBudget(costs=summed)

    def merge_all(self, others: Sequence[RequestReport]) -> None:
        """Merge the reports of derived requests that have each read a different group."""
        if len(others) > 1:
            indexes = tuple([index for other in others for index in other.indexes])
            oldest = tuple([index for other in others for index in other.oldest or other.indexes])
            staleness = [other.staleness_ms for other in others if other.staleness_ms is not None]
            merged = RequestReport(indexes=indexes, oldest=oldest, staleness_ms=max(staleness, default=None))
            self.merge(merged)
        elif others:
            self.merge(others[0])

    def merge_outcome_index(self, group: GroupId, outcome: Outcome) -> None:
        """Make the response's token include the log entry that produced an outcome in a group."""
        self.merge_log_index(group, Index(outcome.entry_index or outcome.revision >> REVISION_ORDINAL_BITS))

    def merge_log_index(self, group: GroupId, index: Index) -> None:
        """Make the response's token include an entry of a group."""
        self.merge(RequestReport(group=group, indexes=((group, index),)))

    def merge_staleness(self, other: RequestReport) -> None:
        if other.staleness_ms is not None:
            self.staleness_ms = max(other.staleness_ms, self.staleness_ms or 0)

    def add_violations(self, count: int, first: str) -> None:
        before, first = self.violations or (0, first)
        self.violations = before + count, first


class Request(FrozenRecord, frozen=True):
    """One caller's request, with a single deadline across all its hops."""

    deadline_ns: int
    """On the node's monotonic clock (`Clock.now_ns`)."""
    report: RequestReport
    consistency: Consistency = "linearizable"
    max_staleness_ms: int | None = None
    min_index: tuple[tuple[GroupId, Index], ...] = ()
    idempotency: Idempotency | None = None
    is_key_fresh: bool = False
    """True if the idempotency key was generated for this request, so no other request will ever use it.

    To decide in which shard to record the key, use `has_fresh_key`, which also considers earlier attempts.
    """
    is_deletion: bool = False
    """True if the request only deletes documents, so its idempotency key may be registered on a full disk."""
    is_check_only: bool = False
    """True for a transaction without writes. It goes through the log, but a read-only node accepts it."""
    caller: Caller | None = None
    """The sender. None for any client of a cluster without users, and for the node itself."""
    is_forwarded: bool = False
    """True if another node sent the request here because the data is here. It must not be forwarded again."""
    shard: GroupId | None = None
    """In a sharded database, the single group in which the request runs. None if that is not decided yet."""
    route: ShardRoute | None = None
    """Set if `shard` runs a whole query."""
    bound_to: DatabaseRecord | None = None
    """If set, the request may access only this database under its name.

    This holds even if another database takes over the name.
    """
    layout: int | None = None
    """If set, the shard layout in which the idempotency key was looked up. No command may go to a later layout."""
    is_undivided: bool = False
    """True if another node sent the request to `shard`, believing it to be the database's only group."""
    attempt: str | None = None
    """If set, writes succeed only while this restore attempt owns the database: see `statemachine.fencing`."""
    lease: tuple[str, int] | None = None
    """If set, documents are written only while this collection's lease has this epoch: see `statemachine.fencing`."""
    internal_collection: str | None = None
    """If set, the writes to this collection are the node's own bookkeeping, and need no right of the caller."""
    required_collection: str | None = None
    """If set, commands fail while this collection is missing, instead of creating it."""
    routes: tuple[Route, ...] = ()
    """How the shards of the request's commands were chosen, for each of its collections that has a shard key."""
    snapshot: ConsistentSnapshot | None = None
    """The consistent snapshot to read from, or None to read the current state."""
    asks_once: bool = False
    """If no node can serve the request now, fail immediately instead of retrying."""
    cancellation: Cancellation | None = None
    """Stops a write between its steps. None for an atomic write, and for a read that has not been cancelled."""
    now_ms: int | None = None
    """The value of `$$NOW` in all shards and stages. If None, each step reads the clock."""
    write_times_ms: Sequence[int] = ()
    """When a MongoDB driver commits a transaction, the times that its earlier statements have used as `$$NOW`."""
    barriers: dict[GroupId, object] | None = None
    """The local replicas that have passed a read barrier for one step, and need none for later steps.

    Those steps therefore might not see each other's writes. If None, each step has its own barrier.
    """
    joined_reads: JoinedReads | None = None
    """If set, collects the read sets of the query's joins."""
    needs_token: bool = True
    """Whether the client gets the `indexes` of a read, and may use them in the checks of a transaction."""
    is_validated: bool = False
    """True if a transaction or a live query later compares each shard with the state that this query has read there."""
    written: LatestWriteTime | None = None
    """If set, collects the operation time of the request's writes."""
    at: tuple[tuple[GroupId, Index], ...] | RecentSnapshot | PastTime = ()
    """The state that queries read: a log index for each group, a snapshot or a past time. Empty means the present."""
    validates: bool = True
    """False if the request asks to bypass schemas and validators (see `auth.permissions`)."""
    deadline_max_ns: int = 0
    """The latest deadline that `extended_for_size` may set. The default of 0 allows no extension."""
    allowed_ns: int = 0
    """The extra time that `extended_for_size` has already granted."""
    span: Span | None = None
    """The parent for the spans of the request's steps. None if the request is not traced."""
    hold_ticket: str = ""
    """Identifies the request to the leader's in-memory document locks, so that its own locks do not block it."""
    slot: Slot = NO_SLOT
    """The client request's entry in admission control, which limits concurrency. Derived requests share it."""
    is_later_step: bool = False
    """True if part of the client's request may have run already.

    Admission control then runs this step of the request without queueing or dropping it.
    """
    command_report: RequestReport | None = None
    """If this is one statement of a MongoDB write command, the report of the whole command, for diagnostics."""
    label: str = ""
    """The label that history records with the request's writes."""
    on_behalf_of: str = ""
    """For a request that runs with the node's own rights, the name of the user for whom it runs."""
    is_per_document: bool = False
    """True if the request uses transactions internally, although the caller did not ask for atomicity: see `Author`."""
    is_held: bool = False
    """True if the change log must retain the request's changes, so that a migration can be undone.

    `auth.permissions.check_may_hold` must have verified the caller's right to ask for this.
    """

    @property
    def author_name(self) -> str:
        """The user to whom history attributes the request's writes, or empty if there is none."""
        name = self.on_behalf_of or ("" if self.caller is None else self.caller.identity.user)
        return "" if name == CLUSTER_USER else name

    @property
    def user(self) -> str:
        """Whose share of a limit the request uses (`Caller.quota_holder`), or empty if it has no caller."""
        return "" if self.caller is None else self.caller.quota_holder

    @property
    def key_owner(self) -> str:
        """The `Idempotency.owner` for the request's keys. Empty without a caller."""
        return self.user

    @property
    def has_fresh_key(self) -> bool:
        """Whether the idempotency key is certain to be new, so that the primary shard has no record of it.

        If so, a shard can detect a repeated request from its own idempotency records, without asking the primary shard.
        """
        return self.is_key_fresh and not self.report.is_key_registered

    @property
    def departure(self) -> asyncio.Future[None] | None:
        """A future that completes when the client disconnects, or None if the request must continue regardless."""
        return None if self.is_later_step else self.slot.departure

    @property
    def is_cancelled(self) -> bool:
        """Whether an administrator has cancelled the request. A client that disconnects does not count."""
        return self.cancellation is not None and self.cancellation.is_requested

    def record_scatter(self, collection: str, asked_count: int, shard_count: int, distribution: Distribution) -> None:
        """Record for diagnostics that the request was sent to all shards of a collection, if that is the case."""
        if asked_count == shard_count > 1:
            (self.command_report or self.report).scatter = Scatter(collection, shard_count, distribution.shard_key)

    def min_index_of(self, group: GroupId) -> Index:
        """Return the index that the session token requires of a group, or 0."""
        return max((index for named, index in self.min_index if named == group), default=Index(0))

    def extended_for_size(self, byte_count: int) -> Request:
        """Return a copy whose default timeout is extended in proportion to `byte_count`.

        The extensions of repeated calls do not add up: the total extension is the one for the largest `byte_count`.
        """
        more_ns = byte_count // MIB * REQUEST_TIMEOUT_MS_PER_MIB * NS_PER_MS - self.allowed_ns
        if more_ns <= 0 or self.deadline_max_ns <= self.deadline_ns:
            return self
        self.report.extended_for_bytes = max(self.report.extended_for_bytes, byte_count)
        deadline_ns = min(self.deadline_ns + more_ns, self.deadline_max_ns)
        return self._replace(deadline_ns=deadline_ns, allowed_ns=self.allowed_ns + more_ns)

    def check_not_cancelled(self) -> None:
        """Raise Cancelled if the request was cancelled: no further step may begin."""
        if self.cancellation is not None:
            self.cancellation.raise_if_cancelled()

    def check_bound_database(self, database: str, group: GroupId) -> None:
        """Raise NotFound if a name was resolved to a group outside the database that this request is bound to."""
        bound = self.bound_to
        if bound is not None and bound.name == database and group != bound.group and group not in bound.parts:
            raise NotFound("database", database)

    def subrequest(self) -> Request:
        """Return a request for one step of this request. It has no idempotency key, and reads linearizably."""
        return Request(
            self.deadline_ns,
            RequestReport(),
            caller=self.caller,
            bound_to=self.bound_to,
            cancellation=self.cancellation,
            now_ms=self.now_ms,
            barriers=self.barriers,
            validates=self.validates,
            written=self.written,
            at=self.at,
            deadline_max_ns=self.deadline_max_ns,
            allowed_ns=self.allowed_ns,
            span=self.span,
            hold_ticket=self.hold_ticket,
            slot=self.slot,
            is_later_step=True,
            command_report=self.command_report,
            label=self.label,
            on_behalf_of=self.on_behalf_of,
            is_held=self.is_held,
        )

    def fork(self) -> Request:
        """Return a copy of the request with an empty report."""
        return self._replace(report=RequestReport(), is_key_fresh=self.has_fresh_key)

    def for_shard(self, group: GroupId) -> Request:
        """Return a copy of the request that runs in one shard, with an empty report."""
        return self._replace(report=RequestReport(), is_key_fresh=self.has_fresh_key, shard=group)

    @contextmanager
    def merging(self, fork: Request) -> Iterator[Request]:
        """Yield `fork`, a copy of this request. On exit, even by an error, merge its report into this request's."""
        try:
            yield fork
        finally:
            self.report.merge(fork.report)

    def with_shard_span(self) -> Request:
        """If the request is traced, return a copy with a child span for its shard. The caller ends the span."""
        if self.span is None or self.shard is None:
            return self
        return self._replace(span=self.span.start_child("shard", {GROUP_ATTRIBUTE: self.shard}))


class RequestOwner(Protocol):
    """An object, such as an HTTP call, that holds a request and replaces it when the caller or deadline changes."""

    request: Request


def cancel_request(owner: RequestOwner) -> None:
    """Cancel the owner's request, which stops before its next step."""
    cancellation = owner.request.cancellation or Cancellation()
    owner.request = owner.request._replace(cancellation=cancellation)
    cancellation.cancel()
