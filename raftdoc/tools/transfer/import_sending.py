"""Sends an import's documents in concurrent batches, without ever creating a document twice."""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final

import orjson

from raftdoc.client.call import NDJSON, Response, build_path, new_key
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import AccessDenied, Conflict, InvalidRequest, Unavailable, error_of_problem
from raftdoc.client.exchange import is_undecided, parse_operation_results, violation_of
from raftdoc.client.options import CallOptions
from raftdoc.client.values import OperationResult
from raftdoc.document import DocumentId, id_key, is_same_json, with_id
from raftdoc.document.document import is_within_size_limit
from raftdoc.errors import DuplicateKey, IsView, KeyReused, TooLarge
from raftdoc.limits import DOCUMENT_BYTES_CEILING
from raftdoc.tools.batches import BATCH_TIMEOUT_S, retry_until_decided
from raftdoc.tools.console import print_error
from raftdoc.tools.failures import first_error
from raftdoc.tools.progress import Progress, clear_line
from raftdoc.tools.rights import has_filtered_access
from raftdoc.tools.transfer.files.bad_file import BadFile, Record
from raftdoc.tools.transfer.files.notes import Hint, Notes
from raftdoc.tools.transfer.files.reading import DocumentStream
from raftdoc.tools.transfer.import_ids import IdCheck, fetch_documents, may_have_lookalikes
from raftdoc.tools.transfer.import_runs import REMEDIES, CannotContinue, ResumePolicy, Run, Runs, import_identity

BATCH_DOCUMENTS: Final = 1000
BATCH_BYTES: Final = 4 * 1024 * 1024
BATCHES_IN_FLIGHT: Final = 4
BANDWIDTH_BYTES_PER_S_MIN: Final = 128 * 1024
"""The lowest bandwidth assumed, shared by all batches in flight.

A batch's timeout is BATCH_TIMEOUT_S plus its transfer time at this bandwidth.
"""
ID_NAME: Final = re.compile(r"(?:^|[\W_])(?:id|nr|no|number|key|sku|uuid)\W*$|nr$|(?-i:[a-z]I[dD])$", re.IGNORECASE)
VIOLATIONS: Final = re.compile(r"(.*?)(?:; (\d+) documents break rules)?")
"""Parses the `Raftdoc-Violation` header."""
SHIFTED_DOCUMENTS_MESSAGE: Final = (
    "documents without an _id that were created earlier are known by their place in the file, and now others stand "
    "there. If lines were inserted or deleted, some documents are missing or there twice: use --drop to delete the "
    "collection and start again"
)


class _DocumentTooLarge(Exception):
    """A document exceeds the cluster's size limit."""

    def __init__(self, detail: str, position: int) -> None:
        """`position` is the index of the document in the batch that was sent."""
        super().__init__(detail)
        self.position = position


@dataclass
class Tally:
    """The results of an import so far."""

    notes: Notes
    created: int = 0
    replaced: int = 0
    earlier: int = 0
    """Documents already created by an earlier attempt of this run, or by another process running it."""
    refused: int = 0
    kept: int = 0
    """Documents skipped because of --keep: the collection has a different document with the same `_id`."""
    kept_place: str = ""
    """The location in the file of one skipped document, as an example."""
    violating: int = 0
    """Documents that were written although they violate the schema. A replayed response does not report them."""
    violation: str = ""
    """The description of one schema violation, as an example."""
    is_other: bool = False
    """Whether the collection's contents differ from the file. An entry in `faults` gives the reason."""
    has_begun: bool = False
    """Whether the run's marker exists, so a later command can resume the run."""
    is_complete: bool = False
    """Whether every document has a result. The marker may already have been dropped."""
    skipped: int = 0
    """Documents at the start of the file that the user asked to skip."""
    faults: list[str] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)
    """One message for each rejected document that has not been printed yet."""

    @property
    def written(self) -> int:
        return self.created + self.replaced + self.earlier

    @property
    def done(self) -> int:
        return self.written + self.refused + self.kept

    def record_violations(self, header: str | None) -> None:
        if header is not None and (told := VIOLATIONS.fullmatch(header)):
            self.violating += int(told[2] or 1)
            self.violation = self.violation or told[1]

    def flush_rejections(self) -> None:
        """Print and clear the pending rejection messages. Those of a whole file might not fit in memory."""
        if self.refusals:
            clear_line()
            print_error(*self.refusals)
            self.refusals.clear()

    def schema_warning(self) -> str:
        """Return the warning about documents that violate a schema in warn-only mode."""
        count = "1 document was" if self.violating == 1 else f"{self.violating} documents were"
        return f"{count} written against the schema, for example: {self.violation}"

    def summary(self) -> str:
        """Return the summary line that is printed at the end."""
        if not self.done:
            behind = f" behind the first {self.skipped}" if self.skipped else ""
            return ", ".join(
                [f"nothing was created: the file has no documents{behind}", *self.notes.describe_blank_rows()]
            )
        parts = [f"{self.created} created"] if self.created or not self.replaced else []
        parts += [f"{self.replaced} replaced"] if self.replaced else []
        parts += [f"{self.earlier} were created earlier by the same import"] if self.earlier else []
        parts += [f"{self.refused} refused"] if self.refused else []
        if self.kept:
            parts.append(f"{self.kept} left out because a different document has the _id (such as {self.kept_place})")
        parts += self.notes.describe_blank_rows()
        return ", ".join(parts)


class Import:
    """One run of `raftdoc import`."""

    def __init__(
        self,
        client: AsyncClient,
        database: str,
        collection: str,
        tally: Tally,
        *,
        is_upsert: bool,
        is_drop: bool,
        policy: ResumePolicy,
    ) -> None:
        self._client = client
        self._database = database
        self._collection = collection
        self._tally = tally
        self._is_upsert = is_upsert
        self._is_drop = is_drop
        self._policy = policy
        self._is_catching_up = False
        """Whether the current batches were already sent by an earlier attempt.

        If so, they are sent one at a time, so that a change to the file is detected before later documents are created.
        """
        self._id_check: IdCheck | None = None
        self._runs = Runs(client, database, collection)

    async def run(self, source: DocumentStream, place: str | None, *, skip: int) -> None:
        """Import the documents of a file, or of all files in a folder.

        `place` is the file's location, or None if the input cannot be read again.

        Raises:
            BadFile, OSError: reading failed partway. The batches read before the error are written and counted.
            CannotContinue: an earlier import of the file was interrupted and the user must decide how to proceed, or
                the user would not be allowed to write all documents after the drop.
            RaftdocError: a request failed.
        """
        with Progress("documents") as progress:
            batches = batches_of(islice(source.records, skip, None), is_upsert=self._is_upsert)
            first = await asyncio.to_thread(next, batches, None)
            if first is None:
                self._handle_empty_input(skip)
                return
            if source.largest is not None:
                await self._check_size(source.largest)
            await self._create_database()
            if self._is_drop:
                await self._drop()
            elif source.id_doubt is not None:
                collection = self._client.database(self._database)[self._collection]
                if await may_have_lookalikes(collection):
                    self._id_check = IdCheck(collection, source.id_doubt, source.id_source)
            await self._check_ids(first)
            known_by = import_identity(self._collection, place or new_key(), (record.text for record in first))
            run = await self._runs.begin(known_by, self._policy)
            self._tally.has_begun = True
            created_ms = (await self._runs.target()).created_ms
            if first[0].id is None and (name := _guess_id_field(first)):
                hint = Hint("each document got a new _id", ("--id", name), "takes its values instead")
                self._tally.notes.hints.append(hint)
            self._is_catching_up = run.is_old
            await self._send(run, 0, skip, first)
            if run.is_old and self._tally.earlier and (await self._runs.target()).document_count == 0:
                # Everything that the run had created has since been deleted, so start a new run.
                self._tally.earlier = self._tally.refused = self._tally.kept = 0
                self._tally.faults.clear()
                self._tally.refusals.clear()
                run = await self._runs.begin(known_by, ResumePolicy.RESTART)
                await self._send(run, 0, skip, first)

            def show_progress() -> None:
                self._tally.flush_rejections()
                progress.show(self._tally.done, source.share())

            await self._send_rest(run, batches, skip + len(first), show_progress)
            await self._finish(run, created_ms)

    async def _check_size(self, record: Record) -> None:
        """Raise BadFile if a document exceeds the cluster's size limit. Called before the collection is dropped."""
        bytes_max = (await self._client.cluster())["limits"]["document_bytes_max"]
        if record.byte_count > bytes_max and not is_within_size_limit(record.text, bytes_max):
            raise BadFile(
                f"{record.place}: the document has {record.byte_count} bytes, and the limit is {bytes_max}, so "
                f"{self._collection} was not dropped. Correct the file, or raise document_bytes_max on every node"
            )

    async def _check_ids(self, batch: Sequence[Record]) -> None:
        if self._id_check is not None:
            await self._id_check.check(batch)

    async def _create_database(self) -> None:
        """Create the database unless it already exists, even with different options such as `parts`."""
        try:
            await self._client.create_database(self._database)
        except Conflict as error:
            if error.code != "conflict":
                raise
        except AccessDenied:
            # Safety: with --drop, fail now. After the drop it would be too late to find that the user cannot create the
            # marker.
            if self._is_drop or all(info.name != self._database for info in await self._client.databases()):
                raise

    async def _drop(self) -> None:
        """Drop the collection, and recreate it with the same placement options, which cannot be set later."""
        # Imported late: this loads the query engine, which would be a third of the startup time of every `raftdoc
        # import`.
        from raftdoc.query.collections.options import VALIDATION_OPTIONS

        database = self._client.database(self._database)
        options = next((info.options for info in await database.collections() if info.name == self._collection), {})
        if "view_on" in options:
            raise IsView.for_name(self._collection)
        await self._check_may_replace_all()
        await database.drop_collection(self._collection)
        if kept := {name: value for name, value in options.items() if name not in VALIDATION_OPTIONS}:
            await database.create_collection(self._collection, kept)

    async def _check_may_replace_all(self) -> None:
        """Check the user's permissions before a drop.

        Safety: a user may be allowed to drop a collection, but not to write or export all of its documents.
        """
        # Probe for write permission by deleting a random id, which changes nothing.
        await self._client.database(self._database)[self._collection].delete(new_key())
        me = await self._client.whoami()
        for verb in ("write", "read"):
            if has_filtered_access(me, verb, self._database, self._collection):
                raise CannotContinue(
                    f"{self._collection} was not dropped, because {me['user']} may {verb} only those of its documents "
                    f"that match a filter. Use --upsert instead of --drop, or a user who may {verb} all documents"
                )

    def _handle_empty_input(self, skip: int) -> None:
        """Record that there is nothing to import. An empty file may be a failed dump, so it must not cause a drop."""
        self._tally.skipped = skip
        if self._is_drop:
            self._tally.is_other = True
            self._tally.faults.append(f"{self._collection} was not dropped, because there is nothing in its place")

    async def _finish(self, run: Run, created_ms: int | None) -> None:
        """End the run, and report if the collection differs from the file.

        `created_ms` is the creation time that the collection had when the run began.
        """
        self._tally.is_complete = True
        await self._runs.end(run)
        target = await self._runs.target()
        there, written = target.document_count, self._tally.written
        if target.created_ms != created_ms:
            self._tally.is_other = True
            self._tally.faults.append(
                f"{self._collection} was dropped or renamed during the import, perhaps by another import with --drop: "
                "documents may be missing, or there twice. When no other import runs, use --drop to delete the "
                "collection and start again"
            )
        elif self._is_drop and there > written:
            self._tally.faults.append(
                f"{self._collection} has {there} documents, but this import wrote {written}: another "
                "import or program has written to it meanwhile"
            )
        elif self._tally.earlier and not self._is_upsert and there < written:
            self._tally.is_other = True
            self._tally.faults.append(
                f"{self._collection} has {there} documents, but the import had created {written}: some were "
                "deleted after the interruption. Use --drop to delete the collection and start again, or "
                "--restart to import the whole file again beside what is there"
            )

    async def _send_rest(
        self, run: Run, batches: Iterator[list[Record]], number: int, show: Callable[[], None]
    ) -> None:
        """Send all batches after the first. `number` is the count of documents in the file that precede them."""
        pending: deque[asyncio.Task[None]] = deque()
        position = 1
        try:
            while batch := await asyncio.to_thread(next, batches, None):
                try:
                    await self._check_ids(batch)
                except CannotContinue:
                    await asyncio.gather(*pending)
                    raise
                pending.append(asyncio.ensure_future(self._send(run, position, number, batch)))
                position, number = position + 1, number + len(batch)
                while len(pending) >= (1 if self._is_upsert or self._is_catching_up else BATCHES_IN_FLIGHT):
                    await pending.popleft()
                    show()
            while pending:
                await pending.popleft()
                show()
        except (BadFile, OSError):
            # Finish the batches read before the error, so the user knows exactly how far the import got.
            await asyncio.gather(*pending)
            raise
        finally:
            await _cancel_and_wait(pending)

    async def _send(self, run: Run, position: int, number: int, batch: list[Record]) -> None:
        """Write one batch, retrying as needed, and add its results to the tally."""
        lines = [self._encode_line(record, run.id_of(number + place)) for place, record in enumerate(batch)]
        batch = [*batch]
        key, suffix = run.key(position), ""
        response: Response | None = None
        results: Sequence[OperationResult] = ()

        async def send() -> list[OperationResult]:
            nonlocal key, suffix, response, results
            while lines:
                try:
                    response = await self._post(key, b"\n".join(lines), batch)
                except _DocumentTooLarge as error:
                    # Nothing was written and the key is still unused, so resend the batch without the oversized
                    # document.
                    self._record_rejection(_format_rejection(batch[error.position], str(error)))
                    del lines[error.position], batch[error.position]
                    continue
                results = () if response is None else parse_operation_results(response)
                self._tally.record_violations(None if response is None else violation_of(response))
                if response is not None and all((each.error or {}).get("code") != KeyReused.code for each in results):
                    _raise_if_batch_aborted(results)
                    # The retry uses the same key, so the operations that already have an outcome are not repeated.
                    return [each for each in results if each.error is not None and each.error.get("retryable")]
                self._require_keep_policy(batch)
                # The key was used for different content. Some documents may be new, so resend under a new key. Existing
                # ones stay unchanged.
                key = run.key(f"{position}-{_digest(lines)}{suffix}")
                # Another user may have sent the same lines under the new key too, so vary the key on each attempt.
                suffix += "-"
            return []

        if undecided := await retry_until_decided(send):
            detail = _error_reason(undecided[0].error or {})
            raise Unavailable(
                f"the outcome of the {len(undecided)} documents from {batch[0].place} on is unknown: {detail}"
            )
        if response is None or not lines:
            return
        # In a new run, a replay only means that a response was lost and the request was retried.
        is_replayed = run.is_old and response.fields.get("Idempotency-Replayed") == "true"
        there = {
            result.id: record.text
            for record, result in zip(batch, results, strict=True)
            if record.id is None and _is_duplicate_id(result.error or {})
        }
        if there and not await self._matches_stored(there):
            self._require_keep_policy(batch)
            if SHIFTED_DOCUMENTS_MESSAGE not in self._tally.faults:
                self._tally.faults.append(SHIFTED_DOCUMENTS_MESSAGE)
        self._is_catching_up = self._is_catching_up and (is_replayed or bool(there))
        self._count_results(batch, results, await self._find_kept_documents(batch, results), is_replayed=is_replayed)

    async def _find_kept_documents(self, batch: Sequence[Record], results: Sequence[OperationResult]) -> set[bytes]:
        """Return the JSON of the documents that --keep skips because a different document has the same `_id`."""
        if self._policy != ResumePolicy.KEEP:
            return set()
        ids: dict[bytes, DocumentId] = {}
        lines: dict[bytes, list[Record]] = {}
        for record, result in zip(batch, results, strict=True):
            if record.id is not None and _is_duplicate_id(result.error or {}):
                key = id_key(record.id)
                ids[key] = record.id
                lines.setdefault(key, []).append(record)
        collection = self._client.database(self._database).collection(self._collection)
        try:
            return {
                record.text
                async for stored in fetch_documents(collection, list(ids.values()))
                for record in lines[id_key(stored["_id"])]
                if not is_same_json({"_id": record.id} | orjson.loads(record.text), stored)
            }
        except AccessDenied:
            return set()

    async def _matches_stored(self, documents: Mapping[Any, bytes]) -> bool:
        """Return whether the documents stored earlier under these ids are equal to the given ones."""
        found = fetch_documents(self._client.database(self._database).collection(self._collection), list(documents))
        return all([is_same_json(orjson.loads(documents[each.pop("_id")]), each) async for each in found])

    def _require_keep_policy(self, batch: Sequence[Record]) -> None:
        """Raise unless --keep was given. Called when a batch differs from the one sent earlier at its position.

        Raises:
            CannotContinue: the user has not given --keep.
        """
        if self._policy != ResumePolicy.KEEP:
            raise CannotContinue(
                f"the {len(batch)} documents from {batch[0].place} on differ from those that were created before "
                f"the interruption: the file has changed since, or they have. Or they are the same, but another user "
                f"has sent them. {REMEDIES}"
            )

    async def _post(self, key: str, body: bytes, batch: list[Record]) -> Response | None:
        """Send a batch and return the response, or None if its key was already used for a different batch."""
        path = build_path("dbs", self._database, "collections", self._collection, "bulk" if self._is_upsert else "docs")
        path += "?ordered=false" if self._is_upsert else ""
        details: dict[str, Any] = {"body": body, "media": NDJSON, "accept": NDJSON, "key": key}
        line_s = BATCHES_IN_FLIGHT * min(len(body), DOCUMENT_BYTES_CEILING) / BANDWIDTH_BYTES_PER_S_MIN
        options = CallOptions(timeout_s=BATCH_TIMEOUT_S + line_s, exact=False)
        try:
            return await self._client.call("POST", path, options, is_write=True, database=self._database, **details)
        except InvalidRequest as error:
            if error.code == KeyReused.code:
                return None
            place = first_error(error.problem)
            # The server's line number is relative to the batch. Convert it to a location in the file.
            number, detail = place.get("line"), place.get("detail", error.detail)
            if error.code == TooLarge.code and (number is not None or len(batch) == 1):
                raise _DocumentTooLarge(detail, (number or 1) - 1) from error
            if number is not None:
                raise BadFile(f"{batch[number - 1].place}: {detail}") from error
            raise

    def _record_rejection(self, fault: str) -> None:
        """Count a rejected document and queue its message."""
        self._tally.refused += 1
        self._tally.refusals.append(fault)

    def _encode_line(self, record: Record, new_id: str) -> bytes:
        """Return the request line for a document: the document with an `_id`, or a bulk operation for an upsert."""
        if record.id is None:
            text = with_id(record.text, new_id)
            return b'{"insert":' + text + b"}" if self._is_upsert else text
        if not self._is_upsert:
            return record.text
        return b'{"replace":{"_id":' + orjson.dumps(record.id) + b',"document":' + record.text + b',"upsert":true}}'

    def _count_results(
        self, batch: Sequence[Record], results: Sequence[OperationResult], kept: set[bytes], *, is_replayed: bool
    ) -> None:
        tally, keeps = self._tally, self._policy == ResumePolicy.KEEP
        for record, result in zip(batch, results, strict=True):
            if record.text in kept:
                tally.kept += 1
                tally.kept_place = tally.kept_place or record.place
            elif result.error is not None and (keeps or record.id is None) and _is_duplicate_id(result.error):
                # A generated id is unique to a position in this run, so an earlier attempt created the document and its
                # idempotency key has expired.
                tally.earlier += 1
            elif result.error is not None:
                self._record_rejection(_describe_error(record, result.error))
            elif is_replayed:
                tally.earlier += 1
            elif result.status == 201:
                tally.created += 1
            else:
                tally.replaced += 1


def _raise_if_batch_aborted(results: Sequence[OperationResult]) -> None:
    """Raise the error that aborted a batch partway, unless it is retryable.

    Raising leaves the run open, so the rest of the batch can be sent later.
    """
    for result in results:
        if result.error is not None and is_undecided(result) and not result.error.get("retryable"):
            raise error_of_problem(result.status, result.error)


def _digest(lines: Sequence[bytes]) -> str:
    return hashlib.blake2b(b"\n".join(lines), digest_size=8).hexdigest()


def _guess_id_field(records: Sequence[Record]) -> str | None:
    """Return a field whose name suggests an id and whose values are unique among these documents, or None."""
    documents = [orjson.loads(record.text) for record in records]
    for name in documents[0]:
        values = {orjson.dumps(document.get(name)) for document in documents}
        if ID_NAME.search(name) and len(values) == len(documents) and b"null" not in values:
            return str(name)
    return None


async def _cancel_and_wait(tasks: deque[asyncio.Task[None]]) -> None:
    """Cancel the tasks that are still in flight, and wait for them to finish."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def _is_duplicate_id(error: Mapping[str, Any]) -> bool:
    """Return whether an error is a duplicate `_id`, as opposed to a duplicate key in a unique index."""
    return error.get("code") == DuplicateKey.code and error.get("index") is None


def _describe_error(record: Record, error: Mapping[str, Any]) -> str:
    if _is_duplicate_id(error):
        id = orjson.dumps(record.id).decode()
        return f"{record.place}: a document with the _id {id} already exists; --upsert replaces it"
    if error.get("code") == DuplicateKey.code:
        return _format_rejection(record, f"another document has the same key in the unique index {error['index']}")
    if error.get("index") and not error.get("detail"):
        return _format_rejection(record, f"the index {error['index']} cannot take the document")
    return _format_rejection(record, _error_reason(error))


def _format_rejection(record: Record, reason: str) -> str:
    # Include the id, because the line number is not enough: a JSON array can have all its documents on one line.
    named = "" if record.id is None else f" (_id {orjson.dumps(record.id).decode()})"
    return f"{record.place}: {reason}{named}"


def _error_reason(error: Mapping[str, Any]) -> str:
    reason = str(error.get("detail") or error.get("title") or error.get("code"))
    # Replace the server's advice, because the user cannot choose the batch size.
    advice = "import the file into a new collection, and create the indexes afterwards"
    return reason.replace("send fewer at a time", advice)


def batches_of(records: Iterator[Record], *, is_upsert: bool) -> Iterator[list[Record]]:
    """Split the documents into batches, deterministically: the same file always gives the same batches.

    With `is_upsert`, no batch contains the same id twice.
    """
    batch: list[Record] = []
    byte_count = 0
    ids: set[bytes] = set()
    for record in records:
        id = id_key(record.id) if is_upsert and record.id is not None else b""
        if batch and (len(batch) >= BATCH_DOCUMENTS or byte_count + len(record.text) > BATCH_BYTES or id in ids):
            yield batch
            batch, byte_count, ids = [], 0, set()
        batch.append(record)
        byte_count += len(record.text)
        if id:
            ids.add(id)
    if batch:
        yield batch
