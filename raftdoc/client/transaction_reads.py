"""Sends a read of a transaction with the buffered writes that it can depend on, and records its commit check."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from typing import Any, Final
from urllib.parse import unquote

import orjson

from raftdoc.client.call import Response, build_path
from raftdoc.client.cursor import PAGE_DOCUMENTS
from raftdoc.client.errors import InvalidRequest, InvalidUse, NotFound, RaftdocError
from raftdoc.client.options import CallOptions, indexes_of_documents
from raftdoc.client.transaction_run import JsonObject, TransactionRun, may_target_ids
from raftdoc.client.transaction_snapshot import SNAPSHOT_HEADER, RunSnapshot
from raftdoc.client.values import Json
from raftdoc.read_sets.dependencies import NARROW_READ_SET_BYTES_MAX, ReadSetEntry, derive_read_set, uses_synonyms

SEND_ALL_WRITES_MAX: Final = 16
"""Up to this many buffered writes, every read is simply sent with all of them."""
WRITES_BEFORE_PROBE_MIN: Final = 32
"""From this many buffered writes in a collection, it is faster to first probe which stored
documents a query matches.
"""
PROBE_MATCHES_MAX: Final = 1000
"""If the probe matches more documents than this, the query is sent with all buffered writes to its collection."""
READ_SET_ENDPOINTS: Final = ("/query", "/aggregate", "/dry-run")
"""The read endpoints for which a node reports the read set."""
QUERY_ENDPOINTS: Final = (*READ_SET_ENDPOINTS, "/count", "/distinct")
SIMPLE_COLLATION: Final = {"locale": "simple"}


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
        self._projection: Json = None
        """The fields of its own collection that the read depends on, or None for all."""
        self.outside = run.caller
        """The sender for requests that are not part of the transaction."""
        self.keys = run.keys
        self.schemas = run.caller.schemas
        self.starting_watches = run.caller.starting_watches
        self.verdict: str | None = None
        """The SNAPSHOT_HEADER of the last response."""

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

    async def post(self, collection: str, endpoint: str, body: JsonObject) -> JsonObject:
        """POST plain JSON to an endpoint of a collection, and return the response as plain JSON."""
        run = self._run
        path = build_path("dbs", run.database, "collections", collection, endpoint)
        # Always request exact types, whatever the options say, because the values may be written back.
        details = _with_preference({"database": run.database, "body": orjson.dumps(body)}, "types=exact")
        return (await self.call("POST", path, run.options, **details)).json_object()

    async def _read(self, method: str, path: str, details: dict[str, Any]) -> Response:
        run = self._run
        if self._pending is not None:
            return await self._send(method, path, details)
        count = len(run.writes)
        await run.check_classes()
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
        # Imported late, because it loads `raftdoc.document`, which only transactions need.
        from raftdoc.read_sets.equalities import required_keys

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
            if conditions and not may_target_ids(filter)
            else None
        )
        return None if stored is None else stored | held.candidate_keys(filter)

    async def _probe_stored_keys(self, collection: str, filter: JsonObject, collation: Json) -> set[bytes] | None:
        """Return the keys of the stored documents that match a filter, or None if there are too many or the probe
        fails.
        """
        from raftdoc.read_sets.equalities import equality_key_of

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
        """Send a read with its pending writes. An error that one of them causes fails the run only if `is_final`."""
        run, snapshot = self._run, self._run.read_snapshot
        _reject_late_read(run)
        if run.snapshot is not None:
            return await self._send_to_snapshot(method, path, details, is_final=is_final)
        if run.writes:
            return await self._send_and_record(method, path, details, is_final=is_final)
        if method == "GET":
            # The caller settles this read, because it records the check.
            return await self._send_and_record(method, path, _ask_for_verdict(details, snapshot))
        is_first_page = self._groups is None
        if is_first_page:
            await snapshot.begin_read(_collection_of(path))
        sees_present = not snapshot.is_frozen and (is_first_page or snapshot.at is None)
        if sees_present and (response := await self._read_present(path, details, is_first_page=is_first_page)):
            return response
        snapshot.read_count += 1
        body = orjson.dumps(orjson.loads(details["body"]) | {"at": snapshot.at})
        return await self._send_and_record(method, path, _ask_for_verdict(details, snapshot) | {"body": body})

    async def _read_present(self, path: str, details: dict[str, Any], *, is_first_page: bool) -> Response | None:
        """Read before the first write. Return None if the read has to be repeated in the run's snapshot."""
        snapshot = self._run.read_snapshot
        try:
            response = await self._send_and_record("POST", path, _ask_for_verdict(details, snapshot))
        except (NotFound, InvalidRequest) as error:
            # An error without a check is no result.
            if self._groups is None or self._run.refusal is error or await snapshot.finish_read(self.verdict):
                raise
        else:
            if is_first_page and response.parsed is not None and response.parsed.get("cursor") is not None:
                since = response.fields.get("Raftdoc-Index", "")
                reads = _reads_of_query(path, details)
                snapshot.page_checks += [{"collection": name, "filter": each, "since": since} for name, each in reads]
            if await snapshot.finish_read(self.verdict):
                return response
        self._groups = self._narrowed_at = None
        return None

    async def _send_and_record(
        self, method: str, path: str, details: dict[str, Any], *, is_final: bool = True
    ) -> Response:
        run = self._run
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
            self.verdict = error.snapshot_verdict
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
        run.record_rights(response)
        index, self.verdict = response.fields.get("Raftdoc-Index", ""), response.fields.get(SNAPSHOT_HEADER)
        # Each additional group responded at a different point in time.
        run.moment_count += max(len(indexes_of_documents(index)) - 1, 0)
        if path.endswith(QUERY_ENDPOINTS):
            # Cache the parsed body, so that the caller does not parse it again.
            response = response._replace(parsed=(page := response.json_object()))
            self._projection = page.get("read_projection")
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
        """Return whether the database or the snapshot is gone, or the collection that served the earlier pages is.

        Safety: no check can detect this. The name may exist again by commit time, and the change log does not show the
        gap.
        """
        is_elsewhere = self._groups is not None and error.code in ("collection_not_found", "invalid_cursor")
        return is_elsewhere or error.code in ("database_not_found", "compacted")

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
        for number, (name, filter) in enumerate(reads):
            ids = [write["update"]["_id"] for write in updates if write["collection"] == name]
            probed = self._probed.get(name)
            if probed is not None:
                # Safety: a document whose writes were omitted may have changed after the probe, and now match.
                run.add_unchanged_check(name, probed, run.held[name].take_updated_ids())
                run.add_query_check(name, filter, probed, [])
            if probed is None or set(indexes_of_documents(probed)) != set(indexes_of_documents(index)):
                run.add_query_check(name, filter, index, ids, None if number else self._projection)

    def stream(self, method: str, path: str, options: CallOptions, **details: Any) -> AsyncIterator[bytes]:
        raise InvalidUse("a transaction reads pages, no streams")


async def find_documents(
    run: TransactionRun, collection: str, body: JsonObject, *, takes_all: bool = True
) -> list[JsonObject]:
    """Return the documents that a query finds in a transaction, as plain JSON. Without `takes_all`, at most one."""
    read, found = TransactionRead(run), list[JsonObject]()
    body = body | {"limit": PAGE_DOCUMENTS if takes_all else 1}
    while True:
        page = await read.post(collection, "query", body)
        found += page["documents"]
        if page["cursor"] is None or (found and not takes_all):
            return found
        body = body | {"cursor": page["cursor"]}


async def find_exact_ids(run: TransactionRun, collection: str, ids: list[Json]) -> list[JsonObject]:
    """Like `find_documents`, for exactly these ids. The collection's collation is ignored."""
    return (
        await find_documents(run, collection, {"filter": {"_id": {"$in": ids}}, "collation": SIMPLE_COLLATION})
        if ids
        else []
    )


def _reject_late_read(run: TransactionRun) -> None:
    if run.is_over:
        # The writes may already be committed, and the read would see them applied twice.
        raise InvalidUse("the transaction has ended: read before its function returns, a cursor with to_list()")


def _with_read_set_header(details: dict[str, Any]) -> dict[str, Any]:
    """Add a header that asks the node to report the query's read set.

    With this header, the node rejects queries on views and queries that rely on a default collation.
    """
    return _with_preference(details, "read-set")


def _ask_for_verdict(details: dict[str, Any], snapshot: RunSnapshot) -> dict[str, Any]:
    # A batch has no headers for its lines.
    return _with_preference(details, snapshot.preference) | {"line": None} if snapshot.is_wanted else details


def _with_preference(details: dict[str, Any], preference: str) -> dict[str, Any]:
    headers = dict(details.get("conditions", ()))
    headers["Prefer"] = ", ".join(filter(None, [headers.get("Prefer"), preference]))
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
        pointer.startswith("/pending/") for pointer in error_pointers(error)
    )


def error_pointers(error: RaftdocError) -> list[str]:
    return [each.get("pointer", "") for each in (error.problem or {}).get("errors", ())]
