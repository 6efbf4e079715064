"""One run of a transaction's function: the checks that its reads have recorded, and the writes that it has buffered."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

import orjson

from raftdoc.client.call import Response, build_path
from raftdoc.client.caller import RequestSender
from raftdoc.client.checkout import IN_UPLOAD
from raftdoc.client.errors import DeadlineExceeded, InvalidUse, RaftdocError
from raftdoc.client.operations import WireOperation
from raftdoc.client.options import CallOptions
from raftdoc.client.transaction_snapshot import RunSnapshot
from raftdoc.client.uuids import reject_unordered
from raftdoc.client.values import Json, encode
from raftdoc.read_sets.id_lists import split_id_lists

if TYPE_CHECKING:
    from raftdoc.client.held_writes import BufferedWrites

JsonObject = dict[str, Any]

RANGE_OPERATORS: Final = frozenset(
    {"$gt", "$gte", "$lt", "$lte", "$ne", "$nin", "$regex", "$options", "$regularExpression"}
)
"""A query that uses only these operators on `_id` goes to all shards, unless it compares with null."""
_OUTER_RUNS: Final[ContextVar[tuple[TransactionRun, ...]]] = ContextVar("outer_runs", default=())
"""The enclosing runs: those whose functions called the current code or started its task."""
_KEYED_RUNS: Final[set[TransactionRun]] = set()
"""The runs under a caller's key whose functions are running, in any client and thread of this process."""
EARLIER_RUN_POLL_S: Final = 0.01
TURN_CALLS_MAX: Final = 16
"""The number of concurrent calls of a function that has its turn. Each may need a connection above the pool's limit."""


def find_turn_calls() -> asyncio.Semaphore | None:
    """Return the limit for the calls of the enclosing function, if that has its turn."""
    runs = _OUTER_RUNS.get()
    # A call that produces the content of an upload must not wait for uploads to end.
    return runs[-1].turn_calls if runs and not (runs[-1].is_over or IN_UPLOAD.get()) else None


class TransactionRun:
    """One execution of a transaction's function, with its recorded reads and buffered writes."""

    def __init__(
        self,
        caller: RequestSender,
        database: str,
        options: CallOptions,
        deadline_s: float,
        previous: RunSnapshot | None = None,
        *,
        has_turn: bool = False,
    ) -> None:
        self.caller = caller
        self.keys = caller.keys
        self.database = database
        self.options = options
        self._deadline_s = deadline_s
        self._is_rerun = previous is not None
        self.has_turn = has_turn
        self.turn_calls = asyncio.Semaphore(TURN_CALLS_MAX) if has_turn else None
        self.snapshot: str | None = None
        """The snapshot that all reads use, or None for a serializable run, which reads the latest state."""
        self.checks: dict[bytes, JsonObject] = {}
        self.read_snapshot = RunSnapshot(self.checks, self.take_snapshot, previous)
        """The snapshot of a serializable run before its first write."""
        self.collations: dict[str, Json] = {}
        """The default collation of each collection, keyed by the path of the query endpoint."""
        self.checks_bytes = 0
        self._rights: set[str] = set()
        """The digests of the caller's rights that the reads returned in the Raftdoc-Rights header. There are several if
        the rights changed between reads.
        """
        self._seen: dict[str, tuple[str, dict[bytes, Json]]] = {}
        """For each collection: the oldest state read by a query that saw buffered updates, and the ids of those
        updates.
        """
        self.writes: list[JsonObject] = []
        self.reading_writes: list[tuple[str, Coroutine[Any, Any, Any]]] = []
        """The calls of writes that read first, such as `update_many`. Each must have finished before the commit."""
        self.written_classes: dict[tuple[str, type | None], None] = {}
        """The (collection, model class) pairs of the buffered `writes`, as an ordered set in order of first use."""
        self.ordering_writes: list[tuple[str, JsonObject]] = []
        """The buffered writes, with their collections, whose filters have a range condition on a duration field.

        Before the writes are sent, these fields are checked for durations that are stored as strings.
        """
        self.held: dict[str, BufferedWrites] = {}
        """An index of `writes` for each collection."""
        self.moment_count = 0
        """How many distinct points in time the reads may have seen. Each read counts once for every shard that served
        it.
        """
        self.is_over = False
        """Whether the function has finished. No further reads or writes are allowed after that."""
        self.refusal: RaftdocError | None = None
        """The first read error that cannot be expressed as a commit check. The run cannot commit if it is set."""
        self.is_cancelled = False
        """Whether an administrator cancelled one of the reads. If so, don't retry: another
        run would resend that read.
        """
        self.scope = os.getpid(), database, options.idempotency_key
        self.cluster: frozenset[str] = frozenset()
        """Set only under a caller's key: see `RequestSender.identify_cluster`."""
        self.earlier: list[TransactionRun] = []
        """The runs under the same key whose functions were running when this one started."""

    @contextmanager
    def mark_active(self) -> Iterator[None]:
        """Mark this run as active while its function runs, so that nested transactions can detect it.

        Raises:
            InvalidUse: this run is nested in another one with the same key.
        """
        outer = [run for run in _OUTER_RUNS.get() if not run.is_over]
        if self.options.idempotency_key is not None:
            self.earlier = [run for run in [*_KEYED_RUNS] if run.scope == self.scope and run.cluster & self.cluster]
            if any(run in outer for run in self.earlier):
                raise InvalidUse(
                    "this transaction began within another one with the same idempotency key, "
                    f"{self.options.idempotency_key!r}: pass txn to the inner function instead"
                )
            _KEYED_RUNS.add(self)
        token = _OUTER_RUNS.set((*outer, self))
        try:
            yield
        finally:
            self.is_over = True
            _KEYED_RUNS.discard(self)
            # The reset fails if the garbage collector closes an abandoned coroutine in another context.
            with suppress(ValueError):
                _OUTER_RUNS.reset(token)

    async def wait_for_earlier_runs(self) -> None:
        """Wait until the functions of earlier runs under the same key have ended.

        Safety: such a function may have started this run in another thread. It would mistake this run's commit for its
        own, and drop its writes. If this run is only a concurrent retry, the wait ends.

        Raises:
            DeadlineExceeded: a function is still running at the deadline.
        """
        while not all(run.is_over for run in self.earlier):
            if asyncio.get_running_loop().time() + EARLIER_RUN_POLL_S >= self._deadline_s:
                raise DeadlineExceeded(
                    f"another transaction with the idempotency key {self.options.idempotency_key!r} is still running "
                    "in this process. If it waits for this one, pass txn to the inner function instead"
                )
            await asyncio.sleep(EARLIER_RUN_POLL_S)

    def next_call_options(self) -> CallOptions:
        """Return the options for the next call, with the remaining time of the transaction.

        Raises:
            DeadlineExceeded: no time is left.
        """
        left_s = self._deadline_s - asyncio.get_running_loop().time()
        if left_s <= 0:
            cause = ", which had to run again after a conflict" if self._is_rerun else ""
            raise DeadlineExceeded(f"the deadline of the transaction passed in its function{cause}; nothing was done")
        return self.options.with_time_left(left_s)

    @property
    def has_read_one_state(self) -> bool:
        """Whether the run has only read, and all its reads are known to agree with one state."""
        return not self.writes and self.read_snapshot.at is not None

    async def take_snapshot(self, checks: list[JsonObject] | None = None) -> str:
        """Return a snapshot of the present.

        Raises:
            Conflict: the checks may not hold in it.
        """
        path, body = (
            build_path("dbs", self.database, "snapshots"),
            b"" if checks is None else encode({"checks": checks}),
        )
        details: JsonObject = {
            "database": self.database,
            "body": body,
            "conditions": self.preferences,
            "has_turn": self.has_turn,
        }
        response = await self.caller.call("POST", path, self.next_call_options(), **details)
        self.record_rights(response)
        return response.member("at", str)

    async def check_classes(self) -> None:
        """Prepare to send the buffered writes that use model classes.

        Reject range conditions on durations that are stored as strings, and set or widen each collection's schema.
        """
        for name, write in [*self.ordering_writes]:
            path = build_path("dbs", self.database, "collections", name)
            await reject_unordered(self.caller, self.database, path, self.next_call_options(), write)
        for name, kind in [*self.written_classes]:
            # Don't set the class's schema on a collection to which this run also writes plain dicts, because the schema
            # could reject them.
            if kind is not None and (name, None) not in self.written_classes:
                await self.caller.schemas.check(self.caller.call, self.database, name, kind, self.next_call_options())

    def record_rights(self, response: Response) -> None:
        if digest := response.fields.get("Raftdoc-Rights"):
            self._rights.add(digest)

    @property
    def preferences(self) -> list[tuple[str, str]]:
        """The commit's `Prefer` header, which sends back the digest of the caller's rights that the reads returned.

        If the reads returned several different digests, the header joins them. The joined string cannot equal the
        node's current digest, so the node concludes that the rights have changed.
        """
        return [("Prefer", f"rights={'_'.join(self._rights)}")] if self._rights else []

    def copy_as_json(self, value: object) -> Any:
        """Return a JSON-typed copy of a value, which is not affected by the caller's later changes."""
        return orjson.loads(encode(value, typed=self.options.typed, is_document=True))

    def add_check(self, **members: Json) -> None:
        check = self.copy_as_json(members)
        text = orjson.dumps(check)
        self.checks_bytes += 0 if text in self.checks else len(text)
        self.checks[text] = check

    def add_query_check(
        self, collection: str, filter: JsonObject, index: str, updated: list[Json], projection: Json = None
    ) -> None:
        """Add a commit check for a query that saw buffered updates to the documents with the ids `updated`.

        Safety: a check evaluates the stored documents, but the query evaluated the updated ones. If another client
        changes `qty` from 5 to 2, neither version matches `qty < 0`, yet with a buffered `$inc` of -3 the result
        differs. So any change to these documents must fail the commit. The filter cannot be extended to cover them,
        because it may already be at its size limits.
        """
        named = filter.get("_id")
        if not isinstance(named, dict | None):
            updated = [id for id in updated if _may_be_same(id, named)]
        if updated and filter.keys() - {"_id"}:
            if naming := _id_conditions(filter):
                # `index` covers only the shards of these ids, so a check of other documents would always fail.
                filter, projection = naming, None
            else:
                self.add_unchanged_check(collection, index, updated)
        self.add_check(
            collection=collection, filter=filter, since=index, **({"projection": projection} if projection else {})
        )

    def add_unchanged_check(self, collection: str, index: str, updated: list[Json]) -> None:
        """Add a commit check that these documents are unchanged since `index`, which must cover all their shards."""
        first, ids = self._seen.get(collection, (index, {}))
        ids.update({orjson.dumps(id): id for id in updated})
        # Safety: the responses to the reads of several tasks can arrive out of order.
        self._seen[collection] = _merge_oldest_indexes(first, index), ids

    def all_checks(self) -> list[JsonObject]:
        """Return the checks for the reads, and for the updated documents that queries have seen."""
        if self.has_read_one_state:
            return [self.read_snapshot.build_constant_check(self.keys.next_key(), passes=True)]
        checks = [] if self.snapshot is not None and self.writes else list(self.checks.values())
        if self.read_snapshot.is_outdated:
            # Safety: the frozen reads by id have no checks, and the outdated read may be valid again.
            checks.append(self.read_snapshot.build_constant_check(self.keys.next_key(), passes=False))
        for collection, (index, ids) in self._seen.items():
            for texts in split_id_lists(ids):
                listed = [ids[text] for text in texts]
                checks.append({"collection": collection, "filter": {"_id": {"$in": listed}}, "since": index})
        return checks

    def buffer_writes(self, collection: str, requests: list[WireOperation]) -> None:
        """Buffer writes until the commit. If one of them is invalid, none is buffered.

        Raises:
            InvalidUse: a write does not select its document by id, or the function has already returned.
        """
        if not all(request.is_line for request in requests):
            raise InvalidUse(
                "this write of a transaction must name its document: {'_id': ...}. "
                "For other filters, use update_many, delete_many or a find_one_and_ method"
            )
        self.buffer_lines([{"collection": collection, each.kind: self.copy_as_json(each.members)} for each in requests])

    def buffer_lines(self, lines: list[JsonObject]) -> None:
        """Buffer writes that are already in the format of the HTTP API. Raises the same errors as `buffer_writes`."""
        if self.is_over:
            raise InvalidUse("the transaction has ended: write before its function returns")
        for line in lines:
            collection, (kind,) = line["collection"], line.keys() - {"collection"}
            if not self.writes:
                self.read_snapshot.record_write()
            if collection not in self.held:
                # Imported late, because it loads `raftdoc.document`, which only transactions need.
                from raftdoc.client.held_writes import BufferedWrites

                self.held[collection] = BufferedWrites()
            self.held[collection].add(len(self.writes), kind, line[kind])
            self.writes.append(line)
            if self.snapshot is not None:
                self.add_unchanged_check(collection, self.snapshot, [line[kind]["_id"]])


def _merge_oldest_indexes(one: str, other: str) -> str:
    """Merge two index tokens, keeping the lower index for each group."""
    lowest: dict[str, int] = {}
    for group, index in re.findall(r"(\d+):(\d+)", f"{one},{other}"):
        lowest[group] = min(int(index), lowest.get(group, int(index)))
    return ",".join(f"{group}:{index}" for group, index in lowest.items())


def _id_conditions(filter: JsonObject) -> JsonObject:
    """Return only the conditions of a filter that may select specific ids, in their original order."""
    kept: JsonObject = {}
    for name, value in filter.items():
        if name == "$and" and (inner := [each for each in map(_id_conditions, value) if each]):
            kept[name] = inner
        elif name == "_id" and not _is_range(value):
            kept[name] = value
    return kept


def may_target_ids(filter: JsonObject) -> bool:
    """Return whether a possibly invalid filter might be routed to only the shards of specific ids."""
    parts = filter.get("$and", [])
    is_valid = isinstance(parts, list) and all(isinstance(part, dict) for part in parts)
    return not is_valid or ("_id" in filter and not _is_range(filter["_id"])) or any(map(may_target_ids, parts))


def _is_range(condition: Json) -> bool:
    return (
        isinstance(condition, dict) and set() < condition.keys() <= RANGE_OPERATORS and None not in condition.values()
    )


def _may_be_same(one: Json, other: Json) -> bool:
    """Return whether two ids may identify the same document.

    A date, a decimal or an object has several possible encodings, so only the cluster can compare those.
    """
    if isinstance(one, dict) or isinstance(other, dict):
        return not isinstance(one, str | bool) and not isinstance(other, str | bool)
    return bool(one == other)
