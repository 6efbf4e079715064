"""The database handle that `up` gets. It turns each request into a step of the journal."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from hashlib import blake2b
from http import HTTPStatus
from typing import Any, Final, TypeAlias
from urllib.parse import parse_qsl, unquote

import orjson

from raftdoc.client.call import Response, build_path
from raftdoc.client.caller import RequestSender
from raftdoc.client.collection_schemas import CheckedSchemas
from raftdoc.client.database import AsyncDatabase
from raftdoc.client.errors import InvalidUse, RaftdocError, Refused, error_of_problem, missing_is_answer
from raftdoc.client.generated_ids import IdempotencyKeyGenerator
from raftdoc.client.migrations.journal import Journal, Record, Step
from raftdoc.client.migrations.lease import RECORDS_COLLECTION, STEPS_COLLECTION
from raftdoc.client.migrations.writes import CollectionWrites
from raftdoc.client.options import CallOptions
from raftdoc.client.statements import run_statement
from raftdoc.client.transaction import AsyncTransaction, Isolation, TransactionAttempts, pack_result, unpack_result
from raftdoc.client.transaction_reads import SIMPLE_COLLATION
from raftdoc.client.values import Document, encode
from raftdoc.ids import make_time_based_uuid

Result: TypeAlias = dict[str, Any]
"""A response as the journal stores it: `status`, and either `body` and `etag`, or `problem`."""

CHUNK_S: Final = 0.1
"""The target duration of one chunk of a backfill, not counting network round trips.

A backfill is a migration's update or deletion of many documents. It runs in chunks, each of which is one transaction,
and pauses after each chunk for as long as the chunk took.
"""
CHUNK_OVERHEAD_FACTOR: Final = 4
"""Estimates a chunk's network time: this factor times the measured duration of an empty transaction.

A chunk's round trips take about 3 times as long as an empty transaction. The factor is 1 higher to allow for jitter.
"""
CHUNK_DOCUMENTS_FIRST: Final = 16
CHUNK_DOCUMENTS_MAX: Final = 1000
_COUNTS: Final = ("matched", "modified", "deleted")
_DATE: Final = re.compile(rb'\{"\$date":"[^"]*"\}')
_COLLECTION_PATH: Final = re.compile(r"/v1/dbs/[^/]+/collections/([^/?]+)/?([^/?]*)/?([^?]*)\??(.*)")
_DOCUMENT_ENDPOINTS: Final = ("docs", "bulk", "update", "delete", "find-and-modify")


class RepeatableKeys(IdempotencyKeyGenerator):
    """Gives every run of a migration the same keys, because the ids of new documents are derived from them."""

    def __init__(self, started_ms: int, seed: str) -> None:
        super().__init__()
        self._time_ms, self._seed = started_ms, seed

    def next_key(self) -> str:
        self._time_ms += 1
        return make_time_based_uuid(self._time_ms, int(_digest(f"{self._seed}/{self._time_ms}".encode()), 16))


class StepSender:
    """A `RequestSender` that makes each request once over all runs of a migration."""

    def __init__(
        self,
        sender: RequestSender,
        journal: Journal,
        keys: RepeatableKeys,
        report: Callable[[str], None],
        save_definition: Callable[[str], Awaitable[None]],
    ) -> None:
        self.sender = sender
        self.journal = journal
        self.keys: IdempotencyKeyGenerator = keys
        # The client's own cache would let the requests of a run depend on what else the program has done.
        self.schemas = CheckedSchemas()
        self.starting_watches = sender.starting_watches
        self._database = journal.lease.database
        self._report = report
        self._save_definition = save_definition
        self._is_in_step = False
        self.transaction: AsyncTransaction | None = None
        """The latest transaction of `up`."""
        self.failure: BaseException | None = None
        """An error that is not a step's recorded result. The run cannot go on, even if `up` catches it."""

    def identify_cluster(self) -> frozenset[str]:
        return self.sender.identify_cluster()

    def stream(self, method: str, path: str, options: CallOptions, **details: Any) -> AsyncIterator[bytes]:
        raise InvalidUse("a migration cannot upload, download or watch, because it could not resume that")

    @contextmanager
    def guard_step(self, *, is_transaction: bool = False) -> Iterator[None]:
        if self.failure is not None:
            raise self.failure
        try:
            if self._is_in_step:
                raise InvalidUse("a migration must make one call at a time, so that a resumed run has the same order")
            if self.transaction is not None and not self.transaction.run.is_over:
                # A replay does not call the function of a committed transaction, and would miss this step.
                raise InvalidUse("within db.transaction, a migration must use the transaction instead of db")
            self._is_in_step = True
            yield
            self._is_in_step = False
        except BaseException as error:
            self._is_in_step = False
            if not (is_transaction and _is_rejection(error)):
                self.failure = error
            raise

    async def call(
        self, method: str, path: str, options: CallOptions, *, is_write: bool = False, **details: Any
    ) -> Response:
        # A response in a batch has no body to record.
        details.pop("line", None)
        with self.guard_step():
            # Dates are left out, so that a migration can use the current time.
            digest = _digest(_DATE.sub(b"", details.get("body", b"")))
            step, record = await self.journal.next_step(f"{method} {path}", digest)
            if record is not None and record.state != "begun":
                result: Result = record.value
            else:
                request = partial(self._send, method, path, options, is_write=is_write, **details)
                result = await self._perform(step, record and record.value, request, is_write=is_write, **details)
        if "problem" in result:
            raise error_of_problem(result["status"], result["problem"])
        return Response(result["status"], {"ETag": result.get("etag", "")}, result["body"].encode())

    async def _perform(
        self, step: Step, begun: Any, send: Callable[..., Awaitable[Result]], *, is_write: bool, **details: Any
    ) -> Result:
        method, path = step.request.split(" ")
        match = _COLLECTION_PATH.fullmatch(path)
        collection, endpoint, id, query = map(unquote, match.groups()) if match else ("", "", "", "")
        if is_write and collection and endpoint not in _DOCUMENT_ENDPOINTS:
            await self._save_definition(collection)
        # The creation of an index can be repeated, and must be if its build has failed.
        if not is_write or (method == "POST" and endpoint in ("indexes", "create-indexes")):
            result = await send(key=None)
            if not match and path.endswith("/collections") and "body" in result:
                result = _hide_own_collections(result)
            await self.journal.record_read(step, result)
            return result
        if endpoint == "aggregate" or (method == "PATCH" and endpoint == "docs") or path.endswith("/txn"):
            raise InvalidUse("a migration cannot use $out, $merge, patch or commit: use updates, or db.transaction")
        if endpoint not in _DOCUMENT_ENDPOINTS:
            removes = endpoint == "rename" or (method == "DELETE" and not endpoint)
            return await self._change_schema(step, begun, send, collection if removes else "")
        flags, body = dict(parse_qsl(query)), details.get("body", b"")
        request = orjson.loads(body) if endpoint in ("update", "delete") else {}
        if request.get("multi") and "atomic" not in flags:
            return await self._backfill(step, begun, collection, endpoint, request)
        if begun is not None:
            raise InvalidUse("an earlier run has changed some of the documents with update_many or delete_many here")

        async def write(transaction: AsyncTransaction) -> Record:
            writes = CollectionWrites(transaction, collection)
            if id:
                fields = {"_id": orjson.loads(id) if flags.get("id_type") == "json" else id}
                (result,) = await writes.write_lines([_to_line(fields, body, dict(details.get("conditions", ())))])
                if "error" in result:
                    raise error_of_problem(result["status"], result["error"])
                return Record("done", _build_result(result, status=result["status"]))
            if endpoint not in ("docs", "bulk"):
                return Record(
                    "done",
                    _build_result(await run_statement(transaction.run, collection, endpoint, orjson.loads(body))),
                )
            lines = [*map(orjson.loads, body.splitlines())]
            results = await writes.write_lines(
                [each.popitem() if endpoint == "bulk" else ("insert", each) for each in lines]
            )
            return Record("done", _build_result(*results))

        return await self._catch_rejection(step, self.journal.commit(step, write))

    async def _catch_rejection(self, step: Step, writing: Awaitable[Record]) -> Result:
        """Return the result of a write. A rejection is a result too, because `up` may act on it."""
        try:
            result: Result = (await writing).value
        except Refused as error:
            await self.journal.record_read(step, result := _build_rejection(error))
        return result

    async def _send(self, method: str, path: str, options: CallOptions, **details: Any) -> Result:
        options = options.changed({"idempotency_key": None})
        try:
            response = await self.sender.call(method, path, options, **details)
        except Refused as error:
            return _build_rejection(error)
        return {"status": response.status, "body": response.body.decode(), "etag": response.fields.get("ETag", "")}

    async def _change_schema(
        self, step: Step, begun: Any, send: Callable[..., Awaitable[Result]], removed: str
    ) -> Result:
        """Send a request that no transaction can hold. `removed` is the collection that it drops or renames, if any.

        A resumed run repeats the request under the same key. If that has expired, the repeat has no further effect,
        because no later step has run. Only a new collection under the name `removed` has to be spared.
        """
        created_ms = None
        if removed:
            with missing_is_answer("collection_not_found"):
                path = build_path("dbs", self._database.name, "collections", removed)
                created_ms = (await self.sender.call("GET", path, CallOptions())).member("created_ms", int)
        if begun is None or begun.get("digest") != step.digest:
            begun = {"key": self.sender.keys.next_long_lived_key(), "created_ms": created_ms, "digest": step.digest}
            await self.journal.store(step, Record("begun", begun))
        result = await send(key=begun["key"]) if begun["created_ms"] == created_ms else _build_result({})
        is_done = "problem" not in result and result["status"] != HTTPStatus.ACCEPTED
        await self.journal.store(step, Record("done" if is_done else "read", result))
        return result

    async def _backfill(self, step: Step, begun: Any, collection: str, endpoint: str, request: Document) -> Result:
        """Update or delete many documents in the order of their ids, in transactions that record the last id."""
        loop, limit = asyncio.get_running_loop(), CHUNK_DOCUMENTS_FIRST
        progress: Document = begun or dict.fromkeys(_COUNTS, 0)

        async def write_chunk(transaction: AsyncTransaction) -> Record:
            # Without ids, this is the last chunk. It still reports a missing collection, or performs the upsert.
            chunk = request
            if ids or progress["matched"] or not request.get("upsert"):
                chunk = {name: each for name, each in request.items() if name != "upsert"}
                chunk["exact_filter"] = {"_id": {"$in": ids}}
            result = await run_statement(transaction.run, collection, endpoint, chunk)
            totals = {name: progress[name] + result[name] for name in _COUNTS}
            if ids:
                return Record("begun", totals | {"last_id": ids[-1]})
            return Record("done", _build_result(totals | {"upserted_id": result["upserted_id"]}))

        # Ids must be listed in binary order, so the query that lists them cannot use a collation. If the request's
        # filter needs a collation, list all ids, and let each chunk's transaction apply the filter.
        filter = {} if "collation" in request or await self._has_collation(collection) else request["filter"]
        while True:
            ids = await self._find_next_ids(collection, filter, progress, limit)
            started_s = loop.time()
            try:
                if not ids and "last_id" not in progress:
                    return await self._catch_rejection(step, self.journal.commit(step, write_chunk))
                record = await self.journal.commit(step, write_chunk)
            except RaftdocError as error:
                if (
                    error.code not in ("too_large", "transaction_conflict")
                    or error.outcome != "not_applied"
                    or limit == 1
                ):
                    raise
                limit = max(1, limit // 4)
                continue
            if record.state == "done":
                result: Result = record.value
                return result
            progress, took_s = record.value, loop.time() - started_s
            self._report(f"{max(progress['matched'], progress['deleted']):,} documents of {collection}")
            await asyncio.sleep(took_s)
            overhead_s = 0.0
            if took_s >= CHUNK_S:
                # The chunk was slow, but network latency may be the cause. Estimate the latency by timing a transaction
                # that changes no documents.
                started_s = loop.time()
                await self.journal.store(step, record)
                overhead_s = CHUNK_OVERHEAD_FACTOR * (loop.time() - started_s)
            limit = min(2 * limit, CHUNK_DOCUMENTS_MAX) if took_s < CHUNK_S + overhead_s else (3 * limit + 3) // 4

    async def _has_collation(self, collection: str) -> bool:
        with missing_is_answer("collection_not_found"):
            path = build_path("dbs", self._database.name, "collections", collection)
            return "collation" in (await self.sender.call("GET", path, CallOptions())).member("options", dict)
        return False

    async def _find_next_ids(self, collection: str, filter: Document, progress: Document, limit: int) -> list[Any]:
        conditions = [filter]
        if "last_id" in progress:
            # Unlike `$gt` in a filter, this also matches the ids of other types.
            conditions.append({"$expr": {"$gt": ["$_id", {"$literal": progress["last_id"]}]}})
        with missing_is_answer("collection_not_found"):
            found = self._database[collection].find(
                {"$and": conditions}, {"_id": 1}, sort={"_id": 1}, limit=limit, collation=SIMPLE_COLLATION
            )
            return [each["_id"] async for each in found]
        return []


class MigrationDatabase(AsyncDatabase):
    """A database whose transactions are single steps."""

    _caller: StepSender

    def with_options(self, **changes: Any) -> AsyncDatabase:
        return MigrationDatabase(self._caller, self.name, self._options.changed(changes))

    def attempts(self, isolation: Isolation = "serializable") -> TransactionAttempts:
        # Force the migration's label on the transaction, because an undo finds the migration's writes by that label.
        own = self._caller.journal.lease.database._options
        fixed = {"idempotency_key": None, "label": own.label, "hold": own.hold}
        return _StepAttempts(self._caller, self.name, self._options.changed(fixed), isolation)


class _StepAttempts(TransactionAttempts):
    def __init__(self, steps: StepSender, database: str, options: CallOptions, isolation: Isolation) -> None:
        if isolation != "serializable":
            raise InvalidUse("the transactions of a migration are serializable")
        super().__init__(steps.sender, database, options, isolation)
        self._steps = steps
        self._step: Step | None = None

    async def begin(self) -> AsyncTransaction | None:
        record = None
        with self._steps.guard_step():
            if self._step is None:
                self._step, record = await self._steps.journal.next_step("transaction", "")
            if record is None:
                if (transaction := await super().begin()) is not None:
                    await self._steps.journal.lease.check(transaction)
                self._steps.transaction = transaction
                return transaction
        if record.state == "read":
            raise error_of_problem(record.value["status"], record.value["problem"])
        self.answer = unpack_result(record.value, self._options)
        return None

    async def commit(self, transaction: AsyncTransaction, answer: object) -> bool:
        assert self._step is not None
        with self._steps.guard_step(is_transaction=True):
            self._steps.journal.check_may_commit(self._step)
            packed = orjson.loads(encode(pack_result(answer, self._options), typed=self._options.typed))
            # The function has returned, but its record is one more write.
            transaction.run.is_over = False
            await self._steps.journal.stage(transaction, self._step, Record("done", packed))
            try:
                if is_committed := await super().commit(transaction, answer):
                    self._steps.journal.forget_stored_reads()
            except Refused as error:
                await self._steps.journal.record_read(self._step, _build_rejection(error))
                raise
            return is_committed


def _to_line(fields: Document, body: bytes, conditions: dict[str, str]) -> tuple[str, Document]:
    """Return the line of a bulk that equals a PUT or a DELETE of a document."""
    if "If-None-Match" in conditions:
        return "insert", fields | orjson.loads(body)
    fields["if_match"] = conditions.get("If-Match")
    return ("replace", fields | {"document": orjson.loads(body), "upsert": True}) if body else ("delete", fields)


def _hide_own_collections(listing: Result) -> Result:
    """A migration that empties or drops every collection must not erase the records of what has run."""
    body = orjson.loads(listing["body"])
    others = [each for each in body["collections"] if each["name"] not in (RECORDS_COLLECTION, STEPS_COLLECTION)]
    return _build_result(body | {"collections": others})


def _build_result(*lines: object, status: int = 200) -> Result:
    return {"status": status, "body": b"\n".join(map(orjson.dumps, lines)).decode()}


def _is_rejection(error: BaseException) -> bool:
    return isinstance(error, Refused) and not error.retryable and error.outcome == "not_applied"


def _build_rejection(error: Refused) -> Result:
    """Return a rejection as a result, or raise the error if another attempt might succeed."""
    if not _is_rejection(error):
        raise error
    return {"status": error.status, "problem": error.problem or {"code": error.code, "outcome": error.outcome}}


def _digest(data: bytes) -> str:
    return blake2b(data, digest_size=16).hexdigest()
