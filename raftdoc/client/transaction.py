"""Optimistic transactions: a function reads and writes, and its writes are committed atomically.

    async def buy(txn):
        ink = await txn["stock"].get("ink")
        if ink["qty"] < 3:
            raise SoldOut
        txn["stock"].update_one({"_id": "ink"}, {"$inc": {"qty": -3}})
        return txn["orders"].insert_one({"customer": "ada", "sku": "ink"})

    order_id = await shop.transaction(buy)

The server holds no state and no locks while the function runs. The client records each read as a check, and buffers the
writes. Buffered writes are sent with each later read that can depend on them, so that the read sees them as if they
were applied. The commit is one request that contains the checks and the writes. If a check fails, the function runs
again. If the commit's response is lost, the same request is resent with the same idempotency key, without running the
function again.

Under snapshot isolation, all reads use the same snapshot instead, and the commit checks only the written documents.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import wraps
from inspect import CORO_CLOSED, getcoroutinestate
from io import IOBase
from random import Random
from typing import Any, Final, Generic, Literal, TypeAlias, TypeVar, cast, get_args, overload
from urllib.parse import unquote

import orjson

from raftdoc.client.backoff import retry_delay_s
from raftdoc.client.call import Response, build_path, derive_transaction_run_key, outcome_path
from raftdoc.client.caller import RequestSender
from raftdoc.client.collection import AsyncCollection, Filter
from raftdoc.client.copies import deep_copy
from raftdoc.client.cursor import PAGE_DOCUMENTS, AsyncCursor, Collation, Sort, optional_sort, separate_reads
from raftdoc.client.errors import (
    DeadlineExceeded,
    InvalidRequest,
    InvalidUse,
    NotFound,
    OutcomeUnknown,
    RaftdocError,
    TransactionConflict,
    missing_is_answer,
)
from raftdoc.client.exchange import KEY_REUSED, Projection, require_filter, split_put_arguments, to_list_checked
from raftdoc.client.frames import DataFrameLike, frame_to_documents, is_frame
from raftdoc.client.held_writes import BufferedWrites
from raftdoc.client.id_alias import resolve_fields, resolve_filter, resolve_operation, resolve_update
from raftdoc.client.models import id_field_name, model_class
from raftdoc.client.operations import (
    DeleteOne,
    InsertOne,
    Operation,
    ReplaceOne,
    Update,
    UpdateOne,
    check_update,
    has_positional_path,
    to_wire_operation,
    upsert_id,
    validate_replacement,
)
from raftdoc.client.options import CallOptions, indexes_of_documents
from raftdoc.client.pymongo_names import PymongoHintsMixin
from raftdoc.client.replayed_results import RETURN_VALUE_FIELD, pack_result, unpack_result
from raftdoc.client.text_search import search_arguments
from raftdoc.client.typed import decode_typed, with_tagged_uuids
from raftdoc.client.values import (
    DeleteResult,
    Document,
    DocumentId,
    DocumentT,
    InsertManyResult,
    Json,
    UpdateResult,
    as_dict,
    encode,
)
from raftdoc.read_sets.dependencies import NARROW_READ_SET_BYTES_MAX, ReadSetEntry, derive_read_set, uses_synonyms
from raftdoc.read_sets.equalities import equality_key_of, required_keys
from raftdoc.read_sets.id_lists import split_id_lists

JsonObject = dict[str, Any]
MethodT = TypeVar("MethodT", bound=Callable[..., Coroutine[Any, Any, Any]])
Isolation: TypeAlias = Literal["serializable", "snapshot"]

RANGE_OPERATORS: Final = frozenset(
    {"$gt", "$gte", "$lt", "$lte", "$ne", "$nin", "$regex", "$options", "$regularExpression"}
)
"""A query that uses only these operators on `_id` goes to all shards, unless it compares with null."""
SEND_ALL_WRITES_MAX: Final = 16
"""Up to this many buffered writes, every read is simply sent with all of them."""
WRITES_BEFORE_PROBE_MIN: Final = 32
"""From this many buffered writes in a collection, it is faster to first probe which stored
documents a query matches.
"""
PROBE_MATCHES_MAX: Final = 1000
"""If the probe matches more documents than this, the query is sent with all buffered writes to its collection."""
READ_SET_ENDPOINTS: Final = ("/query", "/aggregate")
"""The read endpoints for which a node reports the read set."""
QUERY_ENDPOINTS: Final = (*READ_SET_ENDPOINTS, "/count", "/distinct")
SINCE_POINTER: Final = re.compile(r"/checks/\d+/since")
_OUTER_RUNS: Final[ContextVar[tuple[TransactionRun, ...]]] = ContextVar("outer_runs", default=())
"""The enclosing runs: those whose functions called the current code or started its task."""
_KEYED_RUNS: Final[set[TransactionRun]] = set()
"""The runs under a caller's key whose functions are running, in any client and thread of this process."""
EARLIER_RUN_POLL_S: Final = 0.01


class TransactionRun:
    """One execution of a transaction's function, with its recorded reads and buffered writes."""

    def __init__(self, caller: RequestSender, database: str, options: CallOptions, deadline_s: float) -> None:
        self.caller = caller
        self.keys = caller.keys
        self.database = database
        self.options = options
        self._deadline_s = deadline_s
        self.snapshot: str | None = None
        """The snapshot that all reads use, or None for a serializable run, which reads the latest state."""
        self.checks: dict[bytes, JsonObject] = {}
        self.collations: dict[str, Json] = {}
        """The default collation of each collection, keyed by the path of the query endpoint."""
        self.checks_bytes = 0
        self._seen: dict[str, tuple[str, dict[bytes, Json]]] = {}
        """For each collection: the oldest state read by a query that saw buffered updates, and the ids of those
        updates.
        """
        self.writes: list[JsonObject] = []
        self.reading_writes: list[tuple[str, Coroutine[Any, Any, Any]]] = []
        """The calls of writes that read first, such as `update_many`. Each must have finished before the commit."""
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
            raise DeadlineExceeded("the deadline of the transaction passed in its function; nothing was done")
        return self.options.with_time_left(left_s)

    def copy_as_json(self, value: object) -> Any:
        """Return a JSON-typed copy of a value, which is not affected by the caller's later changes."""
        return orjson.loads(encode(value, typed=self.options.typed, is_document=True))

    def add_check(self, **members: Json) -> None:
        check = self.copy_as_json(members)
        text = orjson.dumps(check)
        self.checks_bytes += 0 if text in self.checks else len(text)
        self.checks[text] = check

    def add_query_check(self, collection: str, filter: JsonObject, index: str, updated: list[Json]) -> None:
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
                filter = naming
            else:
                self.add_unchanged_check(collection, index, updated)
        self.add_check(collection=collection, filter=filter, since=index)

    def add_unchanged_check(self, collection: str, index: str, updated: list[Json]) -> None:
        """Add a commit check that these documents are unchanged since `index`, which must cover all their shards."""
        first, ids = self._seen.get(collection, (index, {}))
        ids.update({orjson.dumps(id): id for id in updated})
        # Safety: the responses to the reads of several tasks can arrive out of order.
        self._seen[collection] = _merge_oldest_indexes(first, index), ids

    def all_checks(self) -> list[JsonObject]:
        """Return the checks for the reads, and for the updated documents that queries have seen."""
        checks = [] if self.snapshot is not None and self.writes else list(self.checks.values())
        for collection, (index, ids) in self._seen.items():
            for texts in split_id_lists(ids):
                listed = [ids[text] for text in texts]
                checks.append({"collection": collection, "filter": {"_id": {"$in": listed}}, "since": index})
        return checks

    def buffer_writes(self, collection: str, operations: Iterable[Operation]) -> None:
        """Buffer writes until the commit. If one of them is invalid, none is buffered.

        Raises:
            InvalidUse: a write does not select its document by id, or the function has already returned.
        """
        if self.is_over:
            raise InvalidUse("the transaction has ended: write before its function returns")
        requests = [to_wire_operation(operation) for operation in operations]
        if not all(request.is_line for request in requests):
            raise InvalidUse(
                "this write of a transaction must name its document: {'_id': ...}. "
                "For other filters, use update_many, delete_many or a find_one_and_ method"
            )
        for kind, members in [(request.kind, self.copy_as_json(request.members)) for request in requests]:
            if collection not in self.held:
                self.held[collection] = BufferedWrites()
            self.held[collection].add(len(self.writes), kind, members)
            self.writes.append({"collection": collection, kind: members})
            if self.snapshot is not None:
                self.add_unchanged_check(collection, self.snapshot, [members["_id"]])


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


def _may_target_ids(filter: JsonObject) -> bool:
    """Return whether a possibly invalid filter might be routed to only the shards of specific ids."""
    parts = filter.get("$and", [])
    is_valid = isinstance(parts, list) and all(isinstance(part, dict) for part in parts)
    return not is_valid or ("_id" in filter and not _is_range(filter["_id"])) or any(map(_may_target_ids, parts))


def _is_range(condition: Json) -> bool:
    return (
        isinstance(condition, dict) and set() < condition.keys() <= RANGE_OPERATORS and None not in condition.values()
    )


class TransactionRead:
    """The `RequestSender` for one read of a run.

    All its pages see the writes that were buffered when the read began.
    """

    def __init__(self, run: TransactionRun, *, sees_writes: bool = True, is_checked: bool = True) -> None:
        """If not `is_checked`, the caller records the check itself."""
        self._run = run
        self._pending: Sequence[JsonObject] | None = None if sees_writes else ()
        self._is_checked = is_checked
        self._probed: dict[str, str] = {}
        """For each probed collection, the state on which the decision to omit buffered writes was based."""
        self._groups: set[str] | None = None
        """The groups that served the first page, or None if no check has been recorded for this read."""
        self._narrowed_at: str | None = None
        """The state of the first page, for as long as the recorded checks cover only that page."""
        self.keys = run.keys
        self.schemas = run.caller.schemas

    def identify_cluster(self) -> frozenset[str]:
        return self._run.caller.identify_cluster()

    async def call(
        self, method: str, path: str, options: CallOptions, *, is_write: bool = False, **details: Any
    ) -> Response:
        if is_write:
            raise InvalidUse("a pipeline in a transaction cannot write by $out or $merge: use the methods of txn")
        run, pending = self._run, self._pending
        if not path.endswith(QUERY_ENDPOINTS):
            return await self._read(method, path, details)
        try:
            return await self._read(method, path, _with_default_collation(details, run.collations.get(path)))
        except RaftdocError as error:
            if error.code != "default_collation":
                raise
        # Retry with the default collation made explicit, because both the relevant writes and the commit check are
        # derived from the query's body.
        described = await run.caller.call(
            "GET", path.rpartition("/")[0], run.next_call_options(), database=run.database
        )
        run.collations[path] = described.member("options", dict).get("collation")
        self._pending = pending
        return await self._read(method, path, _with_default_collation(details, run.collations[path]))

    async def _read(self, method: str, path: str, details: dict[str, Any]) -> Response:
        run = self._run
        if self._pending is not None:
            return await self._send(method, path, details)
        count = len(run.writes)
        self._pending = await self._relevant_writes(path, details, count)
        try:
            return await self._send(method, path, details, is_final=len(self._pending) == count)
        except RaftdocError as error:
            if len(self._pending) == count or not _is_buffered_write_error(error):
                raise
        # An omitted write may have freed a unique index key that another write needs, so retry with all writes.
        self._pending = run.writes[:count]
        return await self._send(method, path, details)

    async def _relevant_writes(self, path: str, details: dict[str, Any], count: int) -> list[JsonObject]:
        """Return those of the first `count` buffered writes that the read can depend on, in order."""
        run, positions = self._run, list[int]()
        try:
            # A joined collection is listed last and with all its documents, so that entry wins in the dict.
            body = {} if count <= SEND_ALL_WRITES_MAX else orjson.loads(details["body"])
            reads = None if count <= SEND_ALL_WRITES_MAX else dict(derive_read_set(_collection_of(path), body))
        except (AttributeError, LookupError, TypeError):
            # The body is invalid. Let the cluster report the error.
            reads = None
        if reads is None or uses_synonyms(body.get("pipeline")):
            return run.writes[:count]
        for name, filter in reads.items():
            if name in run.held:
                positions += run.held[name].positions_for_keys(
                    await self._candidate_keys(name, filter, body.get("collation"))
                )
        return [run.writes[position] for position in sorted(positions) if position < count]

    async def _candidate_keys(self, collection: str, filter: Json, collation: Json) -> set[bytes] | None:
        """Return the written documents that may match a filter before or after their writes, or None for all."""
        held = self._run.held[collection]
        if (named := required_keys(filter).get("_id")) is not None:
            return named
        if not isinstance(filter, dict):
            return None
        if not held.needs_stored:
            return held.candidate_keys(filter)
        conditions = held.filter_for_stored(filter) if held.count >= WRITES_BEFORE_PROBE_MIN else {}
        stored = (
            await self._probe_stored_keys(collection, conditions, collation)
            if conditions and not _may_target_ids(filter)
            else None
        )
        return None if stored is None else stored | held.candidate_keys(filter)

    async def _probe_stored_keys(self, collection: str, filter: JsonObject, collation: Json) -> set[bytes] | None:
        """Return the keys of the stored documents that match a filter, or None if there are too many or the probe
        fails.
        """
        run = self._run
        path = build_path("dbs", run.database, "collections", collection, "query")
        # Pass on the read's collation, or the collection's default collation would apply.
        named = {"collation": collation} if collation else {}
        body = orjson.dumps({"filter": filter, "projection": {"_id": 1}, "limit": PROBE_MATCHES_MAX, **named})
        probe = TransactionRead(run, sees_writes=False, is_checked=False)
        try:
            response = await probe.call("POST", path, run.options, database=run.database, body=body)
        except (NotFound, InvalidRequest) as error:
            if error.code != "collection_not_found" or not error.as_of:
                return None
            self._probed[collection] = error.as_of
            return set()
        page = response.json_object()
        if page.get("cursor") is not None:
            return None
        self._probed[collection] = response.fields.get("Raftdoc-Index", "")
        return {equality_key_of(document["_id"]) or b"" for document in page["documents"]}

    async def _send(self, method: str, path: str, details: dict[str, Any], *, is_final: bool = True) -> Response:
        """Send a read with its pending writes. An error caused by one of the writes fails
        the run only if `is_final`.
        """
        run = self._run
        _reject_late_read(run)
        if run.snapshot is not None:
            return await self._send_to_snapshot(method, path, details, is_final=is_final)
        run.moment_count += 1
        if self._pending:
            details = details | {"body": orjson.dumps(orjson.loads(details["body"]) | {"pending": self._pending})}
        is_narrowed = path.endswith(READ_SET_ENDPOINTS) and (
            run.checks_bytes < NARROW_READ_SET_BYTES_MAX or uses_synonyms(orjson.loads(details["body"]).get("pipeline"))
        )
        if self._is_checked and self._groups is None:
            details = _with_read_set_header(details) if path.endswith(QUERY_ENDPOINTS) else details
        elif self._narrowed_at is not None:
            self._add_read_checks(_reads_of_query(path, details), self._narrowed_at)
            self._narrowed_at = None
        try:
            response = await run.caller.call(method, path, run.next_call_options(), **details)
        except RaftdocError as error:
            run.is_cancelled |= error.code == "cancelled"
            is_of_write = bool(self._pending) and _is_buffered_write_error(error)
            if is_of_write and not is_final:
                raise
            if run.is_cancelled or self._has_lost_source(error) or is_of_write:
                # The query did not complete and did not reach every shard, so no check can represent it.
                run.refusal = run.refusal or error
            elif isinstance(error, NotFound | InvalidRequest) and error.as_of and indexes_of_documents(error.as_of):
                # Check this error too, because the function may treat it as a result (something is missing, or an
                # expression fails on a document).
                self._add_commit_check(path, details, error.as_of)
            raise
        index = response.fields.get("Raftdoc-Index", "")
        # Each additional group responded at a different point in time.
        run.moment_count += max(len(indexes_of_documents(index)) - 1, 0)
        if is_narrowed:
            # Cache the parsed body, so that the caller does not parse it again.
            response = response._replace(parsed=response.json_object())
        self._add_commit_check(path, details, index, _parse_read_set(response) if is_narrowed else None)
        return response

    async def _send_to_snapshot(self, method: str, path: str, details: dict[str, Any], *, is_final: bool) -> Response:
        run = self._run
        members = {"at": run.snapshot, **({"pending": self._pending} if self._pending else {})}
        details = _with_read_set_header(details) | {"body": orjson.dumps(orjson.loads(details["body"]) | members)}
        if not run.checks:
            # Add a check that matches nothing. With a caller's key, it forces a commit that stores a read-only run's
            # result.
            run.add_check(collection=_collection_of(path), filter={"_id": {"$in": []}}, since=run.snapshot)
        try:
            return await run.caller.call(method, path, run.next_call_options(), **details)
        except RaftdocError as error:
            run.is_cancelled |= error.code == "cancelled"
            is_lost = error.code in ("compacted", "database_not_found")
            if run.is_cancelled or is_lost or (is_final and self._pending and _is_buffered_write_error(error)):
                run.refusal = run.refusal or error
            raise

    def _has_lost_source(self, error: RaftdocError) -> bool:
        """Return whether the database is gone, or the collection that served the earlier pages is.

        Safety: no check can detect this. The name may exist again by commit time, and the change log does not show the
        gap.
        """
        is_elsewhere = self._groups is not None and error.code in ("collection_not_found", "invalid_cursor")
        return is_elsewhere or error.code == "database_not_found"

    def _add_commit_check(
        self, path: str, details: dict[str, Any], index: str, read_set: list[ReadSetEntry] | None = None
    ) -> None:
        """Add a commit check for what a read saw, as of the state that served its first page.

        This also covers changes made between pages. A page that is served by different groups needs its own check: a
        cursor with pending writes continues in another database that has taken over the name. `read_set` is the read
        set that the node reported, if any.
        """
        groups = set(indexes_of_documents(index))
        if self._is_checked and (self._groups is None or self._groups.isdisjoint(groups)):
            self._groups = self._groups or groups
            self._narrowed_at = None if read_set is None else index
            self._add_read_checks(_reads_of_query(path, details) if read_set is None else read_set, index)

    def _add_read_checks(self, reads: Iterable[ReadSetEntry], index: str) -> None:
        run, updates = self._run, [write for write in self._pending or () if "update" in write]
        for name, filter in reads:
            ids = [write["update"]["_id"] for write in updates if write["collection"] == name]
            probed = self._probed.get(name)
            if probed is not None:
                # Safety: a document whose writes were omitted may have changed after the probe, and now match.
                run.add_unchanged_check(name, probed, run.held[name].take_updated_ids())
                run.add_query_check(name, filter, probed, [])
            if probed is None or set(indexes_of_documents(probed)) != set(indexes_of_documents(index)):
                run.add_query_check(name, filter, index, ids)

    def stream(
        self, method: str, path: str, options: CallOptions, *, is_write: bool = False, **details: Any
    ) -> AsyncIterator[bytes]:
        raise InvalidUse("a transaction reads pages, no streams")


def _reject_late_read(run: TransactionRun) -> None:
    if run.is_over:
        # The writes may already be committed, and the read would see them applied twice.
        raise InvalidUse("the transaction has ended: read before its function returns, a cursor with to_list()")


def _with_read_set_header(details: dict[str, Any]) -> dict[str, Any]:
    """Add a header that asks the node to report the query's read set.

    With this header, the node rejects queries on views and queries that rely on a default collation.

    Nodes of earlier releases ignore the header.
    """
    headers = dict(details.get("conditions", ()))
    headers["Prefer"] = ", ".join(filter(None, [headers.get("Prefer"), "read-set"]))
    return details | {"conditions": [*headers.items()]}


def _with_default_collation(details: dict[str, Any], collation: Json) -> dict[str, Any]:
    """Add `collation` to a query's body, unless the query has its own."""
    if collation is None:
        return details
    body = orjson.loads(details["body"])
    return details if body.get("collation") else details | {"body": orjson.dumps(body | {"collation": collation})}


def _parse_read_set(response: Response) -> list[ReadSetEntry] | None:
    reads = None if response.parsed is None else response.parsed.get("read_set")
    return None if reads is None else [(each["collection"], each["filter"]) for each in reads]


def _reads_of_query(path: str, details: dict[str, Any]) -> Iterator[ReadSetEntry]:
    return derive_read_set(_collection_of(path), orjson.loads(details["body"]))


def _collection_of(path: str) -> str:
    *_, collection, _ = path.split("/")
    return unquote(collection)


def _is_buffered_write_error(error: RaftdocError) -> bool:
    """Return whether a read failed because one of the buffered writes sent with it cannot be applied."""
    return error.code == "document_not_found" or any(
        pointer.startswith("/pending/") for pointer in _error_pointers(error)
    )


def _is_database_replaced_error(error: RaftdocError) -> bool:
    """Return whether a commit was rejected because the database that was read has been replaced under its name."""
    return isinstance(error, InvalidRequest) and any(map(SINCE_POINTER.fullmatch, _error_pointers(error)))


def _error_pointers(error: RaftdocError) -> list[str]:
    return [each.get("pointer", "") for each in (error.problem or {}).get("errors", ())]


def _must_be_awaited(method: MethodT) -> MethodT:
    """Record each call of a write that reads first, so that a forgotten `await` fails the commit.

    Safety: most writes of a transaction are not awaited, so the mistake is likely, and would silently lose the write.
    """

    @wraps(method)
    def start(self: AsyncTransactionCollection[Any], /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        call = method(self, *args, **kwargs)
        self._run.reading_writes.append((method.__name__, call))
        return call

    return cast("MethodT", start)


class AsyncTransactionCollection(PymongoHintsMixin, Generic[DocumentT]):
    """A collection in a transaction. Its writes are buffered until the commit.

    Await the reads, and the writes that read first because their result depends on the stored documents.
    """

    def __init__(self, run: TransactionRun, name: str, kind: type | None = None) -> None:
        self._model = model_class(kind)
        self._run = run
        self.name = name

    async def get(self, id: DocumentId) -> DocumentT | None:
        """Return a document, or None if it does not exist. The transaction commits only if this result still holds."""
        run = self._run
        # Safety: copy the id. Another task could modify a dict id during the read, and the check must use the same id.
        id = self._tag_uuids(deep_copy(id))
        if run.snapshot is not None:
            with missing_is_answer("collection_not_found"):
                return next(iter(await self._collection_for_read().get_many([id])), None)
            return None
        found = await self._collection_for_read(sees_writes=False, is_checked=False).get_versioned(id)
        if found is None:
            run.add_check(collection=self.name, id=id, absent=True)
        else:
            run.add_check(collection=self.name, id=id, etag=found.revision)
        held = run.held.get(self.name)
        if (
            own := []
            if held is None
            else [run.writes[position] for position in held.positions_for_document(run.copy_as_json(id))]
        ):
            # Safety: check this read too if there is an update. It may see a different version than the first read did,
            # even if that first version is back at commit time.
            is_query = any("update" in write for write in own)
            documents = await self._collection_for_read(is_checked=is_query).get_many([id])
            return documents[0] if documents else None
        return None if found is None else found.document

    async def exists(self, id: DocumentId) -> bool:
        """Return whether a document exists."""
        return await AsyncTransactionCollection[Document](self._run, self.name).get(self._tag_uuids(id)) is not None

    async def get_many(self, ids: Iterable[DocumentId]) -> list[DocumentT]:
        """Return the documents with these ids that exist, in the order of the ids."""
        return await self._collection_for_read().get_many(ids)

    def find(self, filter: Filter | None = None, projection: Any = None, **options: Any) -> AsyncCursor[DocumentT]:
        """Return a cursor. The transaction commits only if no matching document was added, removed or changed since."""
        cursor = self._collection_for_read().find(filter, projection, **options)
        # Safety: a second `first()` must see the writes that were buffered since the first one.
        separate_reads(cursor, lambda: TransactionRead(self._run))
        return cursor

    def search(self, text: str, filter: Filter | None = None, **options: Any) -> AsyncCursor[DocumentT]:
        """Run a full-text search, and return a cursor with the best matches first. See `AsyncCollection.search`."""
        return self.find(**search_arguments(text, filter, options))

    async def nearest(self, /, path: str, vector: Any, filter: Filter | None = None, **options: Any) -> list[Document]:
        """Return the documents with the nearest vectors. See `AsyncCollection.nearest`."""
        return await self._collection_for_read().nearest(path, vector, filter, **options)

    async def find_one(
        self, /, filter: Filter | None = None, projection: Any = None, **options: Any
    ) -> DocumentT | None:
        """Return the first document that matches, or None."""
        return await self._collection_for_read().find_one(filter, projection, **options)

    async def count_documents(self, /, filter: Filter | None = None, **options: Any) -> int:
        """Return how many documents match."""
        return await self._collection_for_read().count_documents(filter, **options)

    async def distinct(self, /, field: str, filter: Filter | None = None, **options: Any) -> list[Json]:
        """Return the distinct values of a field in the matching documents."""
        return await self._collection_for_read().distinct(field, filter, **options)

    async def aggregate(self, /, pipeline: Sequence[Mapping[str, Any]], **options: Any) -> list[Document]:
        """Run an aggregation pipeline, and return its result."""
        return await self._collection_for_read().aggregate(pipeline, **options)

    # Writes that are only buffered ----------------------------------------------------------------

    def insert_one(self, document: DocumentT | Mapping[str, Any]) -> Any:
        """Create a document, and return its id. An `_id` is generated if it has none."""
        members = self._with_id(document)
        self._buffer([InsertOne(members)])
        return deep_copy(members["_id"])

    def insert_many(self, documents: Iterable[DocumentT | Mapping[str, Any]] | DataFrameLike) -> InsertManyResult:
        """Create documents, which can be the rows of a DataFrame or an Arrow table."""
        given: Any = documents
        if is_frame(given):
            given = frame_to_documents(given, None if self._model is None else id_field_name(self._model))
        rows = [self._with_id(each) for each in to_list_checked(given, "insert_many takes a list of documents")]
        if not rows:
            raise InvalidUse("insert_many needs at least one document")
        self._buffer(map(InsertOne, rows))
        return InsertManyResult(tuple([deep_copy(row["_id"]) for row in rows]))

    def put(self, id: DocumentId | DocumentT, document: DocumentT | Mapping[str, Any] | None = None) -> None:
        """Create or replace a document: `put(id, document)`, or `put(document)` if the document has its id."""
        stored_id, members = split_put_arguments(id, document)
        self._buffer([ReplaceOne({"_id": self._tag_uuids(stored_id)}, members, upsert=True)])

    def replace_one(self, filter: Filter, replacement: DocumentT | Mapping[str, Any], *, upsert: bool = False) -> None:
        """Replace the document `{"_id": ...}`; the transaction fails if there is none."""
        self._buffer([ReplaceOne(self._tag_uuids(filter), replacement, upsert=upsert)])

    def update_one(
        self,
        filter: Filter,
        update: Update,
        *,
        upsert: bool = False,
        array_filters: Sequence[Filter] | None = None,
    ) -> None:
        """Update the document `{"_id": ..., more conditions}`; the transaction fails if it does not match."""
        tag = self._tag_uuids
        self._buffer([UpdateOne(tag(filter), tag(update), upsert, tag(array_filters))])

    def delete_one(self, filter: Filter) -> None:
        """Delete the document `{"_id": ...}`; the transaction fails if there is none."""
        self._buffer([DeleteOne(self._tag_uuids(filter))])

    def bulk_write(self, operations: Iterable[Operation]) -> None:
        """Run `InsertOne`, `ReplaceOne`, `UpdateOne` and `DeleteOne` operations, like the methods of those names."""
        given = deep_copy(to_list_checked(operations, "bulk_write takes a list of operations"))
        for operation in given:
            if isinstance(operation, InsertOne):
                object.__setattr__(operation, "document", self._with_id(operation.document))
            elif isinstance(operation, Operation):
                for name in {"filter", "update", "array_filters"}.intersection(dir(operation)):
                    object.__setattr__(operation, name, self._tag_uuids(getattr(operation, name)))
        self._buffer(given)

    # Writes that read first -----------------------------------------------------------------------

    @_must_be_awaited
    async def delete(self, id: DocumentId) -> bool:
        """Delete a document; return False if it did not exist."""
        if is_found := await self.exists(id := deep_copy(id)):
            self.delete_one({"_id": id})
        return is_found

    @_must_be_awaited
    async def delete_many(self, filter: Filter, *, collation: Collation | None = None) -> DeleteResult:
        """Delete all documents that match."""
        ids = await self._find_ids(filter, collation=collation)
        self._buffer([DeleteOne({"_id": id}) for id in ids])
        return DeleteResult(len(ids))

    @_must_be_awaited
    async def update_many(
        self,
        filter: Filter,
        update: Mapping[str, Any],
        *,
        upsert: bool = False,
        array_filters: Sequence[Filter] | None = None,
        collation: Collation | None = None,
    ) -> UpdateResult:
        """Update all documents that match. This reads them before and after the update, to count the modified ones."""
        _check_operators(update, "put")
        before = await self._find_stored(filter, None, upsert=upsert, collation=collation)
        ids = self._update_ids([each["_id"] for each in before], filter, update, upsert, array_filters)
        if not before:
            return UpdateResult(0, 0, self._decode_id(ids[0]) if ids else None)
        after: list[Document] = []
        for start in range(0, len(ids), PAGE_DOCUMENTS):
            after += await self._raw_collection().get_many(ids[start : start + PAGE_DOCUMENTS])
        # Compare the JSON, because Python considers 1, 1.0 and True equal.
        modified = set(map(orjson.dumps, before)) - set(map(orjson.dumps, after))
        return UpdateResult(len(before), len(modified), None)

    @_must_be_awaited
    async def find_one_and_update(
        self,
        filter: Filter,
        update: Mapping[str, Any],
        *,
        projection: Projection | None = None,
        sort: Sort | None = None,
        upsert: bool = False,
        array_filters: Sequence[Filter] | None = None,
        return_after: bool = False,
        collation: Collation | None = None,
    ) -> DocumentT | None:
        """Update the first matching document, and return its old version, or with `return_after` its new one."""
        _check_operators(update, "find_one_and_replace")
        ids = await self._find_ids(filter, upsert=upsert, sort=sort, limit=1, collation=collation)
        before = None if return_after else await self._read_first(ids, projection)
        ids = self._update_ids(ids, filter, update, upsert, array_filters)
        return await self._read_first(ids, projection) if return_after else before

    @_must_be_awaited
    async def find_one_and_replace(
        self,
        filter: Filter,
        replacement: DocumentT | Mapping[str, Any],
        *,
        projection: Projection | None = None,
        sort: Sort | None = None,
        upsert: bool = False,
        return_after: bool = False,
        collation: Collation | None = None,
    ) -> DocumentT | None:
        """Replace the first matching document, and return its old version, or with `return_after` its new one."""
        document = validate_replacement(replacement, "find_one_and_update")
        ids = await self._find_ids(filter, upsert=upsert, sort=sort, limit=1, collation=collation)
        before = None if return_after else await self._read_first(ids, projection)
        if ids:
            self._buffer([ReplaceOne({"_id": ids[0]}, document)])
        elif upsert:
            ids = [upsert_id(self._stored_filter(filter), document, self._run.keys.next_key())]
            self._buffer([InsertOne({"_id": ids[0], **document})])
        return await self._read_first(ids, projection) if return_after else before

    @_must_be_awaited
    async def find_one_and_delete(
        self,
        filter: Filter,
        *,
        projection: Projection | None = None,
        sort: Sort | None = None,
        collation: Collation | None = None,
    ) -> DocumentT | None:
        """Delete the first document that matches, and return it."""
        ids = await self._find_ids(filter, sort=sort, limit=1, collation=collation)
        before = await self._read_first(ids, projection)
        self._buffer([DeleteOne({"_id": id}) for id in ids])
        return before

    # Internals ------------------------------------------------------------------------------------

    def _buffer(self, operations: Iterable[Operation]) -> None:
        self._run.buffer_writes(self.name, [resolve_operation(self._model, each) for each in operations])

    def _with_id(self, document: object) -> Document:
        members = as_dict(document)
        return members if "_id" in members else {"_id": self._run.keys.next_key(), **members}

    async def _find_ids(self, filter: Filter, **options: Any) -> list[Json]:
        return [each["_id"] for each in await self._find_stored(filter, {"_id": 1}, **options)]

    async def _find_stored(
        self, filter: Filter, projection: Any, *, upsert: bool = False, sort: Sort | None = None, **options: Any
    ) -> list[Document]:
        """Return the documents that a write selects, as plain JSON. For an upsert, the collection may be missing."""
        order = resolve_fields(self._model, optional_sort(sort))
        with missing_is_answer(*(["collection_not_found"] if upsert else [])):
            found = self._raw_collection().find(self._stored_filter(filter), projection, sort=order, **options)
            return await found.to_list()
        return []

    def _update_ids(
        self,
        ids: list[Json],
        filter: Filter,
        update: Mapping[str, Any],
        upsert: bool,
        array_filters: Sequence[Filter] | None,
    ) -> list[Json]:
        """Buffer an update of each of these documents, or an upsert if there are none. Return the ids written."""
        filter, update = self._stored_filter(filter), resolve_update(self._model, self._tag_uuids(update))
        if upsert := upsert and not ids:
            ids = [upsert_id(filter, update, self._run.keys.next_key())]
        # The read has evaluated the filter already. Repeat it only if the update takes something from it, because a
        # commit rejects some conditions, such as patterns.
        conditions = filter if upsert or has_positional_path(update) else {}
        array_filters = self._tag_uuids(array_filters)
        self._buffer([UpdateOne({**conditions, "_id": id}, update, upsert, array_filters) for id in ids])
        return ids

    async def _read_first(self, ids: list[Json], projection: Projection | None) -> DocumentT | None:
        if not ids:
            return None
        return await (self.get(ids[0]) if projection is None else self.find_one({"_id": ids[0]}, projection))

    def _stored_filter(self, filter: Filter) -> Filter:
        resolved: Filter = resolve_filter(self._model, require_filter(filter))
        return with_tagged_uuids(resolved) if self._is_typed else resolved

    def _decode_id(self, id: Json) -> Any:
        return decode_typed(self._run.copy_as_json(id)) if self._is_typed else self._run.copy_as_json(id)

    @property
    def _is_typed(self) -> bool:
        return self._model is not None or self._run.options.typed

    def _raw_collection(self) -> AsyncCollection[Document]:
        """Return a handle for a single read that decodes nothing, so that ids can be sent back exactly as stored."""
        options = self._run.options.changed({"typed": False})
        return AsyncCollection(TransactionRead(self._run), self._run.database, self.name, options)

    def _tag_uuids(self, value: Any) -> Any:
        """For a model collection, tag the UUIDs in a value as the model stores them,
        regardless of the `typed` option.
        """
        return value if self._model is None else with_tagged_uuids(value)

    def _collection_for_read(self, *, sees_writes: bool = True, is_checked: bool = True) -> AsyncCollection[DocumentT]:
        """Return a collection handle for a single read; see `TransactionRead`."""
        question = TransactionRead(self._run, sees_writes=sees_writes, is_checked=is_checked)
        return AsyncCollection(question, self._run.database, self.name, self._run.options, self._model)


def _check_operators(update: object, instead: str) -> None:
    check_update(update, instead)
    if not isinstance(update, Mapping):
        raise InvalidUse("an update in a transaction must consist of operators, not of a pipeline")


def _may_be_same(one: Json, other: Json) -> bool:
    """Return whether two ids may identify the same document.

    A date, a decimal or an object has several possible encodings, so only the cluster can compare those.
    """
    if isinstance(one, dict) or isinstance(other, dict):
        return not isinstance(one, str | bool) and not isinstance(other, str | bool)
    return bool(one == other)


class AsyncTransaction:
    """The argument of the function that `AsyncDatabase.transaction` runs. `txn["orders"]` is a collection."""

    def __init__(self, run: TransactionRun) -> None:
        self.run = run

    @overload
    def collection(self, name: str) -> AsyncTransactionCollection[Document]: ...
    @overload
    def collection(self, name: str, kind: type[DocumentT]) -> AsyncTransactionCollection[DocumentT]: ...
    def collection(self, name: str, kind: type[Any] | None = None) -> AsyncTransactionCollection[Any]:
        """Return a collection whose reads and writes belong to this transaction.

        `kind` is as in `AsyncDatabase.collection`, but a transaction sets no schema.
        """
        return AsyncTransactionCollection(self.run, name, kind)

    def __getitem__(self, name: str) -> AsyncTransactionCollection[Document]:
        return self.collection(name)


CONFLICT_DOUBLINGS_MAX: Final = 2
"""The maximum number of times that the backoff after a conflict doubles."""
LAZY_TYPES: Final = (Coroutine, asyncio.Future, Iterator, AsyncGenerator)
"""The types of values that can run code later. Any iterator may wrap a generator, as `zip` does."""


class TransactionAttempts:
    """The retry state of one transaction: successive runs of its function under one deadline.

    If the caller gave an idempotency key, each run derives its own key from it. So each run is decided only once, even
    if two programs send it. The next run begins only after the previous one was rejected. A program that restarts with
    the same key therefore applies nothing twice.
    """

    def __init__(self, caller: RequestSender, database: str, options: CallOptions, isolation: Isolation) -> None:
        if isolation not in get_args(Isolation):
            raise InvalidUse(f"isolation must be 'serializable' or 'snapshot', not {isolation!r}")
        self._isolation = isolation
        self._caller = caller
        self._database = database
        # Safety: never read stale data, because a run that reads once and then returns or raises is not checked by a
        # commit.
        self._options = options.never_stale()
        self._random = Random()
        self._deadline_s: float | None = None
        self._count = 0
        self._run_count = 0
        """The number of runs under the caller's key that are known to have been rejected."""
        self._reused: tuple[str, RaftdocError] | None = None
        """The key of the last run that was rejected because the key had already been used, and that error."""
        self.answer: Any = None
        """The function's result, if an earlier call committed the transaction."""

    async def begin(self) -> AsyncTransaction | None:
        """Return the transaction for the next run, or None if an earlier call with this key committed: see `answer`."""
        if self._deadline_s is None:
            self._deadline_s = asyncio.get_running_loop().time() + self._options.timeout_s
        run = TransactionRun(self._caller, self._database, self._options, self._deadline_s)
        if self._options.idempotency_key is not None:
            if await self._has_committed(run):
                return None
            run.cluster = self._caller.identify_cluster()
        if self._reused is not None and self._reused[0] == self._next_run_key():
            # Another user used this key, so the cluster hides its outcome. The next run would be rejected too.
            raise self._reused[1]
        if self._isolation == "snapshot":
            path = build_path("dbs", self._database, "snapshots")
            run.snapshot = (
                await self._caller.call("POST", path, run.next_call_options(), database=self._database)
            ).member("at", str)
        return AsyncTransaction(run)

    async def commit(self, transaction: AsyncTransaction, answer: object) -> bool:
        """Commit a run. Return False if something that it read has changed, and the next run may begin.

        `answer` is the function's return value.

        Raises:
            TransactionConflict: something has changed, and there is no time for another run.
            InvalidUse: `answer` is lazy (such as a coroutine), or must be stored under a key and cannot be replayed.
            RaftdocError: a write was rejected, or the outcome of the commit is unknown.
        """
        run, is_named = transaction.run, self._options.idempotency_key is not None
        run.is_over = True
        _reject_lazy_result(answer)
        for name, call in run.reading_writes:
            if getcoroutinestate(call) != CORO_CLOSED:
                raise InvalidUse(f"{name} reads before it writes, so it must be awaited. Nothing was written")
        if run.refusal is not None:
            # Safety: don't commit. The read might succeed by now, and no check covers how the function handled the
            # error.
            if await self.has_stale_reads(transaction):
                return False
            raise run.refusal
        # With a caller's key, the result of a run without writes is stored too, if the run read anything.
        if not run.writes and (not run.checks if is_named else run.moment_count < 2):
            return True
        await run.wait_for_earlier_runs()
        options, kept = run.next_call_options(), None
        if is_named:
            kept = pack_result(answer, typed=options.typed)
            options = options.changed({"idempotency_key": self._next_run_key()})
        try:
            await commit(self._caller, self._database, options, run.writes, run.all_checks(), answer=kept)
        except TransactionConflict as conflict:
            self._run_count += 1
            await self._back_off(conflict)
            return False
        except (InvalidRequest, OutcomeUnknown) as error:
            if _is_database_replaced_error(error):
                await self._back_off(error)
                return False
            # After a lost response, KEY_REUSED surfaces as OutcomeUnknown. The next `begin` looks up what the key did.
            if (error.problem or {}).get("code") != KEY_REUSED or not is_named:
                raise
            # A concurrent call with the same key committed a different run first.
            self._reused = self._next_run_key(), error
            return False
        return True

    async def has_stale_reads(self, transaction: AsyncTransaction) -> bool:
        """After the function raised, return whether to run it again because data that it read has changed.

        Its reads may then have been inconsistent with each other, which could explain the exception. A single read is
        always consistent.

        Also return True if another call with the same key has committed meanwhile, because this run may have seen those
        writes.

        Raises:
            TransactionConflict: the run should be repeated, but there is no time left.
        """
        run = transaction.run
        run.is_over = True
        try:
            has_read = run.moment_count or run.snapshot is not None
            if self._options.idempotency_key is not None and has_read and await self._has_committed(run):
                return True
            if run.refusal is not None and run.refusal.code == "compacted":
                # The run's snapshot has been compacted away.
                await self._back_off(run.refusal)
                return True
            if run.is_cancelled or not run.checks or run.moment_count < 2:
                return False
            options = run.next_call_options().changed({"idempotency_key": None})
            await commit(self._caller, self._database, options, [], run.all_checks())
        except TransactionConflict as conflict:
            await self._back_off(conflict)
            return True
        except RaftdocError as error:
            if (code := (error.problem or {}).get("code")) == "transaction_conflict":
                # The response to an earlier attempt was lost. That attempt had no writes either, so its outcome is
                # irrelevant.
                detail = "what the function has read has changed; nothing was done"
                await self._back_off(TransactionConflict(detail, code=code, status=error.status, problem=error.problem))
                return True
            if _is_database_replaced_error(error):
                await self._back_off(error)
                return True
            # The reads could not be validated, so let the function's exception propagate.
            return False
        return False

    async def _back_off(self, conflict: RaftdocError) -> None:
        """Sleep before the next run, or raise `conflict` if there is no time left for one.

        A conflict means that another transaction committed, not that the cluster is overloaded. The backoff is kept
        short, because long waits would starve a transaction that keeps losing to others.
        """
        assert self._deadline_s is not None
        delay_s = retry_delay_s(min(self._count, CONFLICT_DOUBLINGS_MAX), conflict, self._random)
        if asyncio.get_running_loop().time() + delay_s >= self._deadline_s:
            raise conflict
        self._count += 1
        await asyncio.sleep(delay_s)

    def _next_run_key(self) -> str:
        """Return the idempotency key of the next run."""
        key = self._options.idempotency_key
        assert key is not None
        return derive_transaction_run_key(key, self._run_count)

    async def _fetch_run_outcome(self, run: TransactionRun, number: int) -> JsonObject:
        """Return the recorded outcome of run `number`, or an empty dict if the database has no record."""
        key = self._options.idempotency_key
        assert key is not None
        path = outcome_path(derive_transaction_run_key(key, number), self._database)
        with missing_is_answer("request_not_found"):
            return (
                await self._caller.call("GET", path, run.next_call_options(), database=self._database)
            ).json_object()
        return {}

    async def _has_committed(self, run: TransactionRun) -> bool:
        """Return whether an earlier run committed. If not, advance `_run_count` past the rejected runs.

        Raises:
            InvalidRequest: the key belongs to another request, such as a `put`.
        """
        has_skipped = self._run_count > 0
        # Safety: check the current run first, because the first run's key expires before the key of a later, committed
        # run.
        if await self._skip_rejected_runs(run):
            return True
        # Safety: if the first run's record is gone (a new database with this name), start over. A later call would stop
        # looking at the first missing record.
        if has_skipped and (await self._fetch_run_outcome(run, 0)).get("outcome") != "not_applied":
            self._run_count = 0
            return await self._skip_rejected_runs(run)
        return False

    async def _skip_rejected_runs(self, run: TransactionRun) -> bool:
        """Skip past the rejected runs, and return whether the next run is recorded as committed."""
        while True:
            record = await self._fetch_run_outcome(run, self._run_count)
            if not record:
                return False
            if record["outcome"] == "applied":
                kept = record["answer"]
                if not isinstance(kept, dict) or RETURN_VALUE_FIELD not in kept:
                    raise InvalidRequest(
                        f"the idempotency key {self._next_run_key()!r} was used before, for another request: "
                        "that one was done. If the key is from an error of this transaction, do not repeat it; "
                        "else give the transaction a key of its own",
                        code=KEY_REUSED,
                        idempotency_key=self._next_run_key(),
                    )
                self.answer = unpack_result(kept, typed=self._options.typed)
                return True
            self._run_count += 1


def _reject_lazy_result(answer: object) -> None:
    """Reject a result that runs code later. Safety: that code could make writes, which would miss the commit."""
    members = answer.values() if isinstance(answer, dict) else answer if isinstance(answer, list | tuple) else [answer]
    kinds = {kind for kind in set(map(type, members)) if issubclass(kind, LAZY_TYPES) and not issubclass(kind, IOBase)}
    if not kinds:
        return
    for member in members:
        if isinstance(member, Coroutine):
            member.close()
    raise InvalidUse(
        f"the function of a transaction returned a value of type {min(kind.__name__ for kind in kinds)}, whose code "
        "may not have run yet. Nothing was written: await it, or make a list of it, before the function returns"
    )


async def commit(
    caller: RequestSender,
    database: str,
    options: CallOptions,
    writes: Sequence[Mapping[str, Any]],
    checks: Sequence[Mapping[str, Any]],
    *,
    answer: object = None,
) -> list[JsonObject]:
    """Send a commit request in the format of the HTTP API, and return the result of each write."""
    members = {"checks": checks, "writes": writes} | ({} if answer is None else {"answer": answer})
    body = encode(members, typed=options.typed)
    path = build_path("dbs", database, "txn")
    done = await caller.call(
        "POST", path, options, is_write=True, is_check_only=not writes, database=database, body=body
    )
    results: list[JsonObject] = done.member("results", list)
    return [decode_typed(result) for result in results] if options.typed else results
