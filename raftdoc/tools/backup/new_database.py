"""`NewDatabase`: the staging database that a restore or a copy fills.

The database gets its final name only when it is complete. Until then it is called NAME.restoring, no other client can
use it, and no document in it expires. The cluster stores a checkpoint (the "note") of its progress, so that another
attempt can resume there. The checkpoint also names the attempt that owns the database, and the cluster rejects the
writes of any other attempt.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from http import HTTPStatus
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple, NoReturn, Self

import orjson

from raftdoc.access.staging import is_temporary_staging
from raftdoc.client.call import JSON, NDJSON, Response, build_path, encode_path_segment
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import (
    AccessDenied,
    Conflict,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    RaftdocError,
    error_of_problem,
)
from raftdoc.client.exchange import encode_last_segment
from raftdoc.client.index_build import definition_of
from raftdoc.client.options import CallOptions
from raftdoc.client.values import build_placement_change
from raftdoc.document import id_key, is_same_json
from raftdoc.document.names import FILE_COLLECTIONS, truncate_name
from raftdoc.errors import DuplicateKey, TooLarge
from raftdoc.limits import NAME_LENGTH_MAX
from raftdoc.query.collections.options import (
    collection_kind,
    select_creation_time_options,
    select_mutable_options,
)
from raftdoc.statemachine.catalog.records import (
    ATTEMPT_FIELD,
    LOST_SHARDS_FIELD,
    NO_ATTEMPT,
    RESTORING_SUFFIX,
    restore_attempt_of,
)
from raftdoc.statemachine.checksum import Checksum
from raftdoc.tools.backup.expiry import expiry_filters
from raftdoc.tools.backup.manifest import ArchiveError, StoredCollection
from raftdoc.tools.backup.records import REMOVING, Record
from raftdoc.tools.backup.take import RESTORING, read_checksums
from raftdoc.tools.batches import retry_until_decided
from raftdoc.tools.console import CommandFailed, print_error
from raftdoc.tools.failures import first_error
from raftdoc.tools.progress import Progress

WRITE_TIMEOUT_S: Final = 120.0
BATCHES_IN_FLIGHT: Final = 4
INSERT_BATCH_SIZE: Final = 1000
ORDER_BATCH_SIZE: Final = 250
PAUSE_S: Final = 0.5
VIOLATION: Final = "schema_violation"
TRANSIENT_STATUSES: Final = frozenset({HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT})
"""The statuses of a bulk line that hit a leader change or a busy node. Its document is not at fault."""
NO_DATABASE: Final = "database_not_found"


class Rule(NamedTuple):
    collection: str
    index_name: str | None
    """The index's name, or None for the collection's schema and validator."""


class DocumentFault(ArchiveError):
    """A document cannot be stored. The message has its id, and may quote its values."""

    def __init__(self, record: Record, code: str, detail: str) -> None:
        super().__init__(f"document {record.id!r} of {record.collection}: {detail}")
        self.redacted = f"a document of {record.collection} was rejected: {code}"
        """The message for the node's log, and for users who may not read the collection."""


class DocumentsRejected(DocumentFault):
    """The new database rejected some documents. The rest of the batch has been applied."""

    def __init__(self, records: Sequence[Record], error: Mapping[str, Any]) -> None:
        first = records[0]
        super().__init__(first, error["code"], error.get("detail", error["title"]))
        self.records = records
        self.rule = (
            Rule(first.collection, error.get("index")) if error.get("index") or error["code"] == VIOLATION else None
        )
        """The index or schema that rejected the first document, or None if it was neither."""


def name_with(name: str, ending: str) -> str:
    """Return a name with a suffix. If the result is too long, a hash replaces the end of the name."""
    if len(name.encode()) + len(ending) <= NAME_LENGTH_MAX:
        return name + ending
    rest = f"-{hashlib.sha256(name.encode()).hexdigest()[:8]}{ending}"
    return truncate_name(name, NAME_LENGTH_MAX - len(rest)) + rest


class NewDatabase:
    """A database that is being filled. Use it in `async with`, so that no request stays in flight after a failure."""

    def __init__(self, client: AsyncClient, name: str, placement: Mapping[str, Any] | None = None) -> None:
        """If `placement` is given, it replaces the placement of the original database."""
        self._placement = placement
        self._has_other_placement = False
        """Whether `left` found a database whose placement differs from the given one."""
        self._client = client
        self._options = CallOptions(timeout_s=WRITE_TIMEOUT_S, exact=True)
        self.name = name
        self.stored_name = name_with(name, RESTORING_SUFFIX)
        """The database's current name. It gets its final name, `name`, in `publish`."""
        self._path = build_path("dbs", self.stored_name)
        self._created_ms: int | None = None
        """The database's creation time, known once it has been created or found."""
        self._attempt = secrets.token_hex(8)
        self._holder: str | None = None
        """The attempt last known to own the database, or None if unknown. Each write sends it as a fencing token."""
        self._last_note: Mapping[str, Any] | None = None
        """The checkpoint that `left` found, or the last one that this attempt has written since."""
        self._in_flight: set[asyncio.Task[None]] = set()
        """The insert requests that are in flight."""
        self.options_of: Callable[[str], Awaitable[Mapping[str, Any]]] | None = None
        """Returns the options of a collection in the source database.

        None if all collections are passed to `create` up front.
        """
        self._made: set[str] = set()
        """The collections that are known to exist."""
        self._unfinished_outputs: list[str] = []
        """The staging collections of `$out` requests that were running in the source, as of the last `check`."""
        self._may_have_name = False
        """Whether the rename request has been sent."""
        self.has_lifted = False
        """Whether a schema or an index has been removed since the last `sync_definitions`."""
        self.differences: list[str] = []
        """A message for each setting of the source that this database could not get, as of the last `complete`."""

    async def __aenter__(self) -> Self:
        if self._last_note is not None and self._holder != self._attempt:
            # The attempt that wrote this checkpoint may still be running. Rewriting the checkpoint fences it off.
            await self.note(self._last_note)
        if self._has_other_placement:
            change = build_placement_change(None, self._placement or {})
            await self._send_call("PATCH", "", orjson.dumps({"placement": change}))
            self._has_other_placement = False
        return self

    async def __aexit__(self, *_: object) -> None:
        left, self._in_flight = self._in_flight, set()
        for task in left:
            task.cancel()
        # A task may still fail. Retrieve its error, or asyncio would log it.
        await asyncio.gather(*left, return_exceptions=True)

    async def left(self) -> dict[str, Any] | None:
        """Return the checkpoint of an interrupted attempt, or None if there is none.

        Raises:
            Conflict: a database of this name exists, or an unrelated one has the temporary name.
        """
        with suppress(NotFound), self._explain_required_roles():
            existing = await self._client.call("GET", build_path("dbs", self.name), self._options)
            if LOST_SHARDS_FIELD in existing.member("options", dict).get("restoring", ()):
                raise Conflict(f"{self.name} has lost data in a recovery. Delete it first, or choose another name")
            raise Conflict(f"there is a database {self.name}: choose another name for the new one")
        self._holder = NO_ATTEMPT
        with suppress(NotFound), self._explain_required_roles():
            response = await self._client.call("GET", self._path, self._options)
            info = response.json_object()
            self._created_ms = info.get("created_ms")
            self._has_other_placement = self._placement not in (None, info.get("placement", {}))
            note: dict[str, Any] | None = info["options"].get("restoring")
            if note is None and await self._list_collections():
                # Without a checkpoint, only an empty database can be the leftover of an interrupted attempt.
                detail = f"there is a database {self.stored_name} with documents, which would be deleted: rename it"
                raise Conflict(detail, code="conflict")
            if note is not None:
                self._holder = restore_attempt_of(note)
                note.pop(ATTEMPT_FIELD, None)
            self._last_note = note
            return note
        return None

    @contextmanager
    def _explain_required_roles(self) -> Iterator[None]:
        """Add the required roles to an AccessDenied error, which names a database that the user did not choose."""
        try:
            yield
        except AccessDenied as error:
            error.detail += (
                f". The new database is called {self.stored_name} until it is complete, so this command needs "
                f"the roles owner@{self.name} and owner@{self.stored_name}"
            )
            error.args = (error.detail,)
            raise

    @contextmanager
    def add_resume_hint(self) -> Iterator[None]:
        """Add a hint on how to resume to a transient error, if the staging database has been created."""
        try:
            yield
        except RaftdocError as error:
            if self._last_note is not None and (error.retryable or error.outcome != "not_applied"):
                error.detail += ". When the cluster works, run the same command again"
                if self._may_have_name:
                    error.detail += f". If {self.name} is there by then, it is complete"
                error.args = (error.detail,)
            raise

    def refuse_to_replace(self, reason: str) -> NoReturn:
        """Raise ArchiveError instead of replacing an existing copy that is complete but cannot be resumed.

        The copy may be all that is left of its source, and a process supervisor may restart the command without asking
        the operator.
        """
        raise ArchiveError(
            f"{self.stored_name} is a copy with all documents, and may be the only one that is left. It stays as it "
            f"is, because {reason}. To use it, send POST {self._path}/rename with "
            f'{{"to": "{self.name}"}} and the header {": ".join(RESTORING)}. To start over, delete it'
        )

    async def create(
        self,
        index: int,
        note: Mapping[str, Any],
        collections: Collection[StoredCollection],
        parts: int,
        placement: Mapping[str, Any] | None = None,
    ) -> None:
        """Create the empty staging database, replacing whatever an earlier attempt left.

        `index` is the last log index of the source database, and `collections` and `placement` are its own.
        """
        with suppress(NotFound), self._explain_required_roles():
            await self._send_call("DELETE", "")
        # Safety: use a new attempt id, so that delayed writes that this command sent to the deleted database are fenced
        # off too.
        self._attempt, self._holder = secrets.token_hex(8), None
        created_ms = await self._create_with_placement(parts, placement or {})
        self._holder, self._has_other_placement = NO_ATTEMPT, False
        # Store an empty checkpoint first, from which no attempt resumes. A resumed attempt's documents would create the
        # missing collections without their options.
        await self._send_checkpoint({}, above=str(index + 1))
        self._created_ms = created_ms
        self._made.clear()
        for collection in collections:
            await self._create_collection(collection.name, collection.options)
        await self._send_checkpoint(note)

    async def _create_with_placement(self, parts: int, original: Mapping[str, Any]) -> int:
        """Create the database with the placement that the user gave, or else the original's. Return its creation time.

        Raises:
            ArchiveError: the cluster cannot meet the placement.
        """
        placement = original if self._placement is None else self._placement
        body = {"parts": parts, "placement": placement} if placement else {"parts": parts}
        try:
            created_ms: int = orjson.loads(await self._send_call("PUT", "", orjson.dumps(body)))["created_ms"]
        except InvalidRequest as error:
            if not placement:
                raise
            raise ArchiveError(
                f"the placement {orjson.dumps(placement).decode()} cannot be met here: {error.detail}. Give another "
                "with --placement, or '{}' for the cluster's default"
            ) from None
        return created_ms

    async def _create_collection(self, collection: str, options: Mapping[str, Any]) -> None:
        """Create a collection, if it is missing, with the options that cannot be set later.

        Views are left to `sync_definitions`, because a collection may have had the view's name earlier in the feed.
        """
        if "view_on" in options:
            return
        try:
            await self._send_call(
                "PUT", _collection_path(collection), orjson.dumps(select_creation_time_options(options))
            )
        except Conflict as error:
            # The collection may already exist, with additional options.
            if error.code != "conflict":
                raise
        self._made.add(collection)

    async def _ensure_collection(self, collection: str) -> None:
        """Create a collection that is new in the source database, before its first document is sent.

        Its first document would create it without options, and its sharding cannot be changed later.
        """
        if self.options_of is not None and collection not in self._made:
            await self._create_collection(collection, await self.options_of(collection))

    async def note(self, note: Mapping[str, Any]) -> None:
        """Store the point at which the next attempt resumes, after waiting for all in-flight writes."""
        await self.wait_for_writes()
        await self._send_checkpoint(note)

    async def _send_checkpoint(self, note: Mapping[str, Any], **more: str) -> None:
        await self._send_call("PUT", "/restore", orjson.dumps({"note": {**note, ATTEMPT_FIELD: self._attempt}, **more}))
        self._holder, self._last_note = self._attempt, note

    async def fence_late_writes(self) -> None:
        """Switch to a new attempt id, to fence off any duplicate of a retried write that is still delayed."""
        await self.wait_for_writes()
        if self._last_note is not None:
            self._attempt = secrets.token_hex(8)
            await self._send_checkpoint(self._last_note)

    async def _check_ownership(self, code: str) -> None:
        """Raise ArchiveError if a write failed with `code` because another attempt now owns the database."""
        if code == NO_DATABASE and self._holder is not None:
            options = (await self._client.call("GET", self._path, self._options)).member("options", dict)
            if restore_attempt_of(options.get("restoring")) != self._holder:
                self._raise_superseded()

    def _raise_superseded(self) -> NoReturn:
        raise ArchiveError(f"another command restores or copies a database as {self.name}: this command ends")

    async def publish(self) -> None:
        """Give the database its final name.

        Raises:
            ArchiveError: another restore or copy to this name has restarted, so the database is now incomplete.
        """
        with suppress(NotFound):
            # Safety: a delayed drop, schema change or index change would undo what the database's users do next.
            await self.fence_late_writes()
            self._may_have_name = True
            await self._send_call("POST", "/rename", orjson.dumps({"to": self.name}))
        # Check the result. If a response was lost, the database already has its name. If it was deleted, this request
        # fails.
        named = await self._client.call("GET", build_path("dbs", self.name), self._options)
        if self._created_ms is not None and named.member("created_ms", int) != self._created_ms:
            self._raise_superseded()
        self.stored_name = self.name
        self._path = build_path("dbs", self.name)
        # Drop these last, because a resumed attempt still needs them.
        for name in self._unfinished_outputs:
            path = self._path + _collection_path(name)
            try:
                await self._client.call("DELETE", path, self._options, is_write=True, database=self.name)
            except RaftdocError as error:
                print_error(f"{name} is left from an unfinished $out, and you can drop it: {error.detail}")

    async def discard(self) -> None:
        """Delete the database, which no client has seen."""
        with suppress(NotFound):
            await self._send_call("DELETE", "")

    # Documents --------------------------------------------------------------------------------------

    async def add(self, records: Sequence[Record]) -> None:
        """Start inserting documents that are new, unless an earlier attempt stored them.

        This returns without waiting for the inserts, so that further batches can be sent concurrently.
        """
        # Sort by collection. If the application alternated between collections, each document would otherwise need its
        # own request.
        records = sorted(records, key=attrgetter("collection"))
        for start in range(0, len(records), INSERT_BATCH_SIZE):
            for collection, chosen in groupby(records[start : start + INSERT_BATCH_SIZE], key=attrgetter("collection")):
                await self._ensure_collection(collection)
                await self.wait_for_writes(BATCHES_IN_FLIGHT - 1)
                self._in_flight.add(asyncio.create_task(self._create(collection, list(chosen))))

    async def _create(self, collection: str, records: list[Record]) -> None:
        body = b"".join([record.document + b"\n" for record in records if record.document is not None])
        with explain_too_large(records):
            response = await self._send_call("POST", f"{_collection_path(collection)}/docs", body, media=NDJSON)
        there = []
        for record, text in zip(records, response.splitlines(), strict=True):
            if b'"error":' not in text or "error" not in (line := orjson.loads(text)):
                continue
            if line["error"]["code"] != DuplicateKey.code and line["status"] not in TRANSIENT_STATUSES:
                await self._check_ownership(line["error"]["code"])
                raise DocumentsRejected([record], line["error"])
            there.append(record)
        if there:
            _raise_if_rejected(await self._write(collection, there))
        await self.restore_insertion_order(collection, records)

    async def restore_insertion_order(self, collection: str, records: Sequence[Record]) -> None:
        """Restore the insertion order of a collection's documents, which were sent in arbitrary order."""
        pairs = [(record.id, record.order) for record in records if record.order]
        try:
            for start in range(0, len(pairs), ORDER_BATCH_SIZE):
                body = orjson.dumps({"order": pairs[start : start + ORDER_BATCH_SIZE]})
                await self._send_call("PUT", f"{_collection_path(collection)}/order", body)
        except Conflict as error:
            # The collection keeps no order here, because its options were lost. `complete` or the restore warns the
            # user.
            if error.code != "conflict":
                raise

    async def wait_for_writes(self, left: int = 0) -> None:
        """Wait until all documents are stored, or until no more than `left` requests are in flight."""
        while len(self._in_flight) > left:
            done, self._in_flight = await asyncio.wait(self._in_flight, return_when=asyncio.FIRST_COMPLETED)
            # This retrieves the errors of all tasks, and raises the first one.
            await asyncio.gather(*done)

    async def take(self, records: Sequence[Record]) -> None:
        """Apply the records of a feed in their order."""
        for is_of_snapshot, run in groupby(records, key=attrgetter("is_of_snapshot")):
            store = self.add if is_of_snapshot else self._send_removing_constraints
            await store(list(run))

    async def _send_removing_constraints(self, batch: Sequence[Record]) -> None:
        """Apply records, and remove any schema or index that rejects them."""
        lifted: set[Rule] = set()
        while True:
            try:
                return await self.send(batch)
            except DocumentsRejected as refusal:
                if refusal.rule is None or refusal.rule in lifted:
                    raise
                # The source accepted these documents, so it did not have this rule at that time. Do not fetch its
                # current rules yet: they may reject the documents too, or belong to another collection that has taken
                # the name.
                await self._remove_constraint(refusal.rule)
                lifted.add(refusal.rule)
                batch = refusal.records

    async def send(self, batch: Sequence[Record]) -> None:
        """Apply a batch of changes. Only the last record of each document is sent, so order does not matter.

        Raises:
            DocumentsRejected: the database rejected some documents.
        """
        await self.wait_for_writes()
        newest: dict[str, dict[bytes, Record]] = {}
        for record in batch:
            if record.operation == "drop":
                newest.pop(record.collection, None)
                await self._drop(record.collection)
            elif record.operation == "rename":
                # Only the final state of each document is sent, to the collection under its final name.
                if record.collection in newest:
                    newest[record.to] = newest.pop(record.collection)
                await self._rename(record.collection, record.to)
            else:
                newest.setdefault(record.collection, {})[id_key(record.id)] = record
        for collection in newest:
            await self._ensure_collection(collection)
        writes = []
        for collection, records in newest.items():
            chosen = list(records.values())
            step = -(-len(chosen) // BATCHES_IN_FLIGHT)
            writes += [self._write(collection, chosen[start : start + step]) for start in range(0, len(chosen), step)]
        refused = [each for found in await asyncio.gather(*writes) for each in found]
        # A unique value moved from one document to another, and its new owner was written first. Delete the rejected
        # documents, and write them again.
        rivals = [record for record, error in refused if error["code"] == DuplicateKey.code]
        if rivals:
            refused = [each for each in refused if each[1]["code"] != DuplicateKey.code]
            for collection, run in groupby(rivals, key=attrgetter("collection")):
                again = list(run)
                await self._write(collection, [record._replace(operation="delete") for record in again])
            for collection, run in groupby(rivals, key=attrgetter("collection")):
                refused += await self._write(collection, list(run))
        for collection, records in newest.items():
            await self.restore_insertion_order(collection, list(records.values()))
        _raise_if_rejected(refused)

    async def _write(self, collection: str, records: list[Record]) -> list[tuple[Record, dict[str, Any]]]:
        """Upsert or delete documents, which is idempotent. Return the rejected records with their errors.

        The client retries a request that fails as a whole. Lines that fail individually are retried here.
        """
        refused = []

        async def record_rejections(failed: Iterable[tuple[Record, dict[str, Any]]]) -> None:
            for record, line in failed:
                await self._check_ownership(line["error"]["code"])
                refused.append((record._replace(collection=collection), line["error"]))

        async def send() -> list[tuple[Record, dict[str, Any]]]:
            nonlocal records
            failed = await self._write_once(collection, records)
            await record_rejections(
                (record, line) for record, line in failed if line["status"] not in TRANSIENT_STATUSES
            )
            undecided = [(record, line) for record, line in failed if line["status"] in TRANSIENT_STATUSES]
            records = [record for record, _ in undecided]
            return undecided

        await record_rejections(await retry_until_decided(send))
        return refused

    async def _write_once(self, collection: str, records: list[Record]) -> list[tuple[Record, dict[str, Any]]]:
        """Send one bulk request. Return the failed records, each with its line of the response."""
        body = b"".join([encode_bulk_line(record) for record in records])
        path = f"{_collection_path(collection)}/bulk?ordered=false"
        with explain_too_large(records):
            response = await self._send_call("POST", path, body, media=NDJSON)
        return [
            (record, line)
            for record, line in zip(records, map(orjson.loads, response.splitlines()), strict=True)
            if line["status"] >= HTTPStatus.BAD_REQUEST and line["error"]["code"] != "document_not_found"
        ]

    async def _list_collections(self) -> list[str]:
        """Return the names of all collections in the staging database."""
        found = await self._read("/collections")
        return [info["name"] for info in found.member("collections", list)]

    async def has_unexpired(self, collection: StoredCollection, records: Sequence[Record], now_ms: int) -> bool:
        """Return whether a document with the id of one of these records is stored, and has not expired by a time.

        A source keeps deleting expired documents after its application has stopped, and reports these deletions like
        any others. They must not prevent the switch: the copy deletes the same documents once it has its name.
        """
        await self.wait_for_writes()
        expired = expiry_filters(collection, now_ms)
        filter_ = {"_id": {"$in": [record.id for record in records]}} | ({"$nor": expired} if expired else {})
        body = orjson.dumps({"filter": filter_, "projection": {"_id": 1}, "limit": 1})
        path = f"{self._path}{_collection_path(collection.name)}/query"
        response = await self._client.call(
            "POST", path, self._options, body=body, database=self.stored_name, conditions=[RESTORING]
        )
        return bool(response.member("documents", list))

    def reject_later_writes(self, written: Collection[str]) -> None:
        """Raise ArchiveError if any collections of the source were `written` after the copy got its last changes."""
        if written:
            remedy = "run the command again" if self.stored_name != self.name else f"delete {self.name}, and copy again"
            raise ArchiveError(
                f"the copy lacks the latest changes of {', '.join(sorted(written))}. Stop all writes to the source, "
                f"then {remedy}"
            )

    async def drop_others(self, names: Collection[str]) -> None:
        """Drop all collections except those in `names`."""
        for name in await self._list_collections():
            if name not in names:
                await self._drop(name)

    async def _drop(self, collection: str) -> None:
        self._made.discard(collection)
        await self._delete(_collection_path(collection))

    async def _delete(self, path: str) -> None:
        with suppress(NotFound):
            await self._send_call("DELETE", path)

    async def _rename(self, collection: str, to: str) -> None:
        """Rename a collection, and ignore NotFound.

        Nobody else writes to this database, so a missing collection means that an earlier attempt has renamed it.
        """
        self._made.discard(collection)
        body = orjson.dumps({"to": to, "drop_target": True})
        with suppress(NotFound):
            await self._send_call("POST", f"{_collection_path(collection)}/rename", body)

    # Finishing --------------------------------------------------------------------------------------

    async def check(self, wanted: Mapping[str, str]) -> None:
        """Compare the checksum of each collection in the staging database with `wanted`.

        Raises:
            ArchiveError: the message names the collections that differ.
        """
        # Safety: no write may come after the comparison.
        await self.fence_late_writes()
        found = (await read_checksums(self._client, self.stored_name)).member("checksums", dict)
        self._unfinished_outputs = [*filter(is_temporary_staging, found)]
        empty = str(Checksum())
        names = found.keys() | wanted.keys()
        differing = sorted(name for name in names if found.get(name, empty) != wanted.get(name, empty))
        if differing:
            raise ArchiveError(
                f"{self.stored_name} does not hold what it has to: {', '.join(differing)} differ. Delete it and begin "
                "again"
            )

    async def complete(self, collections: Collection[StoredCollection], progress: Progress) -> None:
        """Set the options and build the indexes of the collections, now that all documents are stored.

        What cannot be set or built is recorded in `differences`. It raises no error, because the documents are usable.
        """
        self.differences = [
            f"{name} is of another kind or collation, or sharded otherwise, than in the database that is copied: it "
            "was renamed or replaced meanwhile. That cannot be changed later: copy the database again"
            for name in await self.sync_definitions(collections)
        ]
        for name in [collection.name for collection in collections if collection.indexes]:
            self.differences += await wait_for_indexes(name, self._indexes, progress)

    async def sync_definitions(self, collections: Collection[StoredCollection]) -> list[str]:
        """Make the options and indexes of the collections match `collections` exactly.

        Return the names of the collections whose options cannot be changed to match.
        """
        differing = await self._sync_views([each for each in collections if "view_on" in each.options])
        for collection in [each for each in collections if "view_on" not in each.options]:
            await self._create_collection(collection.name, collection.options)
            path = f"/collections/{encode_path_segment(collection.name)}"
            found = await self._read(path)
            there = found.member("options", dict)
            # The file collections are exempt from the comparison, because a split makes them `whole`.
            is_whole = collection.options.get("whole") and collection.name not in FILE_COLLECTIONS
            if not there.get("whole") and (is_whole or collection.options.get("near") != there.get("near")):
                differing.append(collection.name)
            if collection_kind(there) != collection_kind(collection.options) or there.get(
                "collation"
            ) != collection.options.get("collation"):
                differing.append(collection.name)
                continue
            wanted, known = select_mutable_options(collection.options), select_mutable_options(there)
            if not is_same_json(wanted, known):
                gone = dict.fromkeys(known.keys() - {"on_violation"})
                await self._send_call("PATCH", path, orjson.dumps(gone | wanted))
            left = {
                # Treat a failed index as missing, because it may be possible to build it now.
                index["name"]: None if index["state"] == "failed" else definition_of(index)
                for index in await self._indexes(collection.name)
            }
            missing = [index for index in collection.indexes if not is_same_json(left.get(index["name"]), index)]
            kept = {index["name"] for index in collection.indexes if index not in missing}
            if outdated := [name for name in left if name not in kept]:
                for name in outdated:
                    await self._delete(f"{path}/indexes/{encode_last_segment(name, 'name_type')}")
                # Safety: a delayed duplicate of the delete would remove the new index with the same name.
                await self.fence_late_writes()
            for index in missing:
                await self._send_call("POST", f"{path}/indexes", orjson.dumps(index))
        self.has_lifted = False
        return [*dict.fromkeys(differing)]

    async def _sync_views(self, views: Sequence[StoredCollection]) -> list[str]:
        """Create or replace views to match `views`. Return the names that are already taken by a collection."""
        if not views:
            return []
        found = await self._read("/collections")
        there = {info["name"]: info["options"] for info in found.member("collections", list)}
        taken = [view.name for view in views if "view_on" not in there.get(view.name, view.options)]
        changed = [
            view for view in views if view.name not in taken and not is_same_json(there.get(view.name), view.options)
        ]
        # Drop all changed views first, because an old definition could form a cycle with a new one.
        for view in changed:
            await self._drop(view.name)
        if any(view.name in there for view in changed):
            # Safety: a delayed duplicate of the drop would remove the new view.
            await self.fence_late_writes()
        for view in changed:
            await self._send_call("PUT", _collection_path(view.name), orjson.dumps(view.options))
        return taken

    async def _remove_constraint(self, rule: Rule) -> None:
        """Remove a schema or an index, until `sync_definitions` restores it."""
        self.has_lifted = True
        path = _collection_path(rule.collection)
        if rule.index_name is None:
            there = (await self._read(path)).member("options", dict)
            await self._send_call("PATCH", path, orjson.dumps(dict.fromkeys(there.keys() & {"schema", "validator"})))
        else:
            await self._delete(f"{path}/indexes/{encode_last_segment(rule.index_name, 'name_type')}")

    async def set_change_log(self, settings: Mapping[str, Any] | None) -> None:
        """Keep the change log permanently on with these settings. With None, readers enable it on demand."""
        if settings is not None:
            await self._send_call("PATCH", "", orjson.dumps({"changes": settings}))

    async def set_quota(self, quota: Mapping[str, int] | None) -> None:
        """Set the limits of the original database. This comes last, because that may have been over its size quota."""
        if not quota:
            return
        # An owner's new database has inherited the quota of its name, which the owner cannot raise.
        inherited = (await self._read("")).json_object().get("quota", {})
        limits = {name: min(limit, inherited.get(name, limit)) for name, limit in quota.items()}
        await self._send_call("PATCH", "", orjson.dumps({"quota": limits}))

    async def _indexes(self, collection: str) -> list[dict[str, Any]]:
        return (await self._read(f"{_collection_path(collection)}/indexes")).member("indexes", list)

    async def _read(self, path: str) -> Response:
        """Send a read to the database's leader first, because a node that is cut off from it would block."""
        return await self._client.call(
            "GET", self._path + path, self._options, database=self.stored_name, conditions=[RESTORING]
        )

    async def _send_call(self, method: str, path: str, body: bytes = b"", *, media: str = JSON) -> bytes:
        """Send an idempotent write without an idempotency key, which this database might treat as expired.

        If one try has an unknown outcome and a retry is rejected, the rejection is raised as it is. The callers know
        how to interpret a "not found" in that case.
        """
        # Safety: send a fencing token. The name may by now belong to another attempt's database, whose documents have
        # already been verified.
        fence = RESTORING if self._holder is None else (RESTORING[0], self._holder)
        terms: dict[str, Any] = {"is_write": True, "key": None, "is_repeatable": True, "conditions": [fence]}
        terms["database"] = self.stored_name
        try:
            response = await self._client.call(
                method, self._path + path, self._options, body=body, media=media, **terms
            )
        except NotFound as error:
            await self._check_ownership(error.code)
            raise
        except OutcomeUnknown as error:
            if error.status is None or error.problem is None or error.problem.get("outcome") != "not_applied":
                raise
            refusal = error_of_problem(error.status, error.problem)
            await self._check_ownership(refusal.code)
            raise refusal from None
        return response.body


async def wait_for_indexes(
    name: str, list_indexes: Callable[[str], Awaitable[list[dict[str, Any]]]], progress: Progress
) -> list[str]:
    """Wait until no index of a collection is being built. Return a message for each that has failed."""
    while building := [index["name"] for index in await list_indexes(name) if index["state"] == "building"]:
        progress.show_status(f"building the index {building[0]} of {name}")
        await asyncio.sleep(PAUSE_S)
    failed = [index for index in await list_indexes(name) if index["state"] == "failed"]
    return [f"the index {index['name']} of {name} cannot be built: {index['failure']}" for index in failed]


def fail_if_different(name: str, differences: Sequence[str]) -> None:
    """Raise CommandFailed if a finished restore or copy differs from its source."""
    if differences:
        raise CommandFailed(*differences, f"{name} can be used, but is not known to equal its source")


def _collection_path(name: str) -> str:
    """Return the path of a collection, relative to its database."""
    return f"/collections/{encode_path_segment(name)}"


def _raise_if_rejected(refused: Sequence[tuple[Record, Mapping[str, Any]]]) -> None:
    """Raise DocumentsRejected if the list is not empty."""
    if refused:
        raise DocumentsRejected([record for record, _ in refused], refused[0][1])


@contextmanager
def explain_too_large(records: Sequence[Record]) -> Iterator[None]:
    """If a node rejects a line as too large, raise an error that names the document and the setting.

    The request must have one line per record.

    Raises:
        DocumentFault: the document was stored under a higher `document_bytes_max`.
    """
    try:
        yield
    except InvalidRequest as error:
        place = first_error(error.problem)
        if error.code != TooLarge.code or "line" not in place:
            raise
        detail = f"{place['detail']}. Raise document_bytes_max on every node, then run the command again"
        raise DocumentFault(records[place["line"] - 1], error.code, detail) from None


def encode_bulk_line(record: Record) -> bytes:
    """Return the bulk request line that applies a record."""
    id = orjson.dumps(record.id)
    if record.operation in REMOVING or record.document is None:
        return b'{"delete":{"_id":%b}}\n' % id
    return b'{"replace":{"_id":%b,"document":%b,"upsert":true}}\n' % (id, record.document)
