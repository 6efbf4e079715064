"""POST to a collection's `/import`: a file in any format of `raftdoc import`, written as one unordered bulk.

A child process parses the file with the command's code (`tools.transfer.import_upload`, which defines their protocol).
A thread would not do: it would compete with the event loop for the GIL, and could not be stopped when a small
compressed file or workbook takes minutes or gigabytes.
"""

from __future__ import annotations

import asyncio
import io
import signal
from asyncio.subprocess import PIPE, Process
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.api.operation import COLLECTION_PATH, JSON, POST, WRITE, BodyKind, ResponseSpec
from raftdoc.api.protocol.bodies import read_body_chunks
from raftdoc.api.protocol.exchange import JSON_HEADER, Call, Response
from raftdoc.api.protocol.idempotency import begin_fingerprint, set_idempotency
from raftdoc.api.protocol.names import validate_namespace
from raftdoc.api.protocol.request_fields import accepted_media, idempotency_key
from raftdoc.api.protocol.responses import format_replay_headers
from raftdoc.api.protocol.rights import check_rights
from raftdoc.api.protocol.targets import read_flag
from raftdoc.api.routes.bulk_writes import result_line
from raftdoc.api.routes.dependencies import Resource, RouteDependencies
from raftdoc.api.routes.ndjson import LineIdAssigner, TimeSlicer
from raftdoc.api.routes.openapi_schemas import (
    COUNT_SCHEMA,
    RESULT_PROBLEM,
    STRING_SCHEMA,
    Parameter,
    Schema,
    array_of,
    object_of,
    ref,
)
from raftdoc.database.statements.items import BulkItem
from raftdoc.document import JsonValue, check_id, encode_json, id_key, id_to_json_value, parse_document
from raftdoc.errors import (
    AccessDenied,
    AmbiguousImport,
    Cancelled,
    DeadlineExceeded,
    InvalidRequest,
    NotFound,
    OverBudget,
    TooLarge,
    Unavailable,
)
from raftdoc.limits import IMPORT_MEMORY_BYTES_MAX, IMPORTS_MAX, IMPORTS_PER_OWNER_MAX, NS_PER_S, SPILL_FILE_PREFIX
from raftdoc.platform.child_processes import minimal_environment, own_command
from raftdoc.platform.current import system
from raftdoc.platform.threads import wait_despite_cancellation
from raftdoc.query.reads.answers import make_get_many_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_get_many
from raftdoc.routing.cancellation import Cancellation
from raftdoc.statemachine.documents.update_steps import BulkMode, StepFlag, StepResult, insert_step, replace_step
from raftdoc.statemachine.outcome import OK

FLAG_OPTIONS: Final = ("infer", "short_rows", "ignore_blanks", "verbatim")
VALUE_OPTIONS: Final = (
    *("format", "id", "member", "from", "encoding", "type", "decimal", "dates"),
    *("delimiter", "header", "quotes", "totals", "columns", "missing", "sheet"),
)
POLL_INTERVAL_S: Final = 0.02
"""How often the child's memory is measured. A decompressor fills a few tens of MiB in this time."""
STOPPED_EXIT_CODES: Final = (-signal.SIGTERM, -signal.SIGINT, 128 + signal.SIGINT)
"""A service manager or a terminal that stops the node also sends its signal to the child."""
IDS_PER_READ: Final = 500
"""Few enough to be parsed on the event loop."""

_FLAG: Final[Schema] = {"enum": ["true", "false"], "default": "false"}
PARAMETERS: Final[dict[str, Parameter]] = {
    "name": ("The name of the imported file. Only its extension is used, to choose the format.", STRING_SCHEMA),
    "upsert": ("Whether an imported document replaces the one with the same `_id`.", _FLAG),
    "dry_run": ("Whether an import only describes the file, and writes nothing.", _FLAG),
    **dict.fromkeys(FLAG_OPTIONS, ("The option of `raftdoc import` with this name.", _FLAG)),
    **dict.fromkeys(VALUE_OPTIONS, ("The option of `raftdoc import` with this name.", STRING_SCHEMA)),
}

SCHEMAS: Final[dict[str, Schema]] = {
    "ImportColumn": object_of({"name": STRING_SCHEMA, "types": array_of(STRING_SCHEMA), "example": {}}),
    "ImportFailure": object_of(
        {"lines": array_of(COUNT_SCHEMA), "status": {"type": "integer"}, "error": RESULT_PROBLEM},
        description="The lines of the file that failed with one error code, and the error of the first.",
    ),
    "Imported": object_of(
        {
            "documents": COUNT_SCHEMA,
            "notes": array_of(STRING_SCHEMA),
            "columns": array_of(ref("ImportColumn")),
            "first": {"type": "object"},
            "created": COUNT_SCHEMA,
            "replaced": COUNT_SCHEMA,
            "failures": array_of(ref("ImportFailure")),
        },
        optional=("columns", "first", "created", "replaced", "failures"),
        description="A dry run has `columns` and `first`. An import has `created`, `replaced` and `failures`.",
    ),
}


class _Row(NamedTuple):
    """One document of the file."""

    line: int
    item: BulkItem
    lookalikes: list[Any]
    """The ids of other types that a file would spell like the document's `_id`."""


class ImportRoutes(Resource):
    def __init__(self, dependencies: RouteDependencies) -> None:
        super().__init__(dependencies)
        self._child_lock = asyncio.Lock()
        """Allows one child at a time, which bounds the memory and the CPU time that imports take from the node."""
        self._owners: list[str] = []
        """The user of each running import, or its database if it has no user."""

    @POST(
        path=COLLECTION_PATH + "/import",
        summary="Create the documents of a file: CSV, JSON, a spreadsheet or Parquet.",
        needs=WRITE,
        query=tuple(PARAMETERS),
        preconditions=(b"raftdoc-collection",),
        body=BodyKind.FILE,
        responses=(
            ResponseSpec(200, "All documents were written, or this is a dry run.", "Imported"),
            ResponseSpec(207, "Some documents were not written.", "Imported"),
        ),
    )
    async def import_file(self, call: Call) -> Response:
        accepted_media(call.fields, (JSON,))
        database, collection = validate_namespace(call.parameters)
        with self._admit(call.request.user or database):
            return await self._import_file(call, database, collection)

    @contextmanager
    def _admit(self, owner: str) -> Iterator[None]:
        """Count an import from before its upload until its last write, because it holds the file in memory so long."""
        if self._owners.count(owner) >= IMPORTS_PER_OWNER_MAX:
            raise OverBudget(f"this node already runs {IMPORTS_PER_OWNER_MAX} imports for {owner}")
        if len(self._owners) >= IMPORTS_MAX:
            raise OverBudget(f"this node already runs {IMPORTS_MAX} imports")
        self._owners.append(owner)
        try:
            yield
        finally:
            self._owners.remove(owner)

    async def _import_file(self, call: Call, database: str, collection: str) -> Response:
        settings = self._settings
        is_upsert = read_flag(call.query, "upsert", default=False)
        is_dry_run = read_flag(call.query, "dry_run", default=False)
        # The size of the body says little about the work, because the file may be compressed.
        call.request = call.request.extended_for_size(settings.bulk_bytes_max)._replace(cancellation=Cancellation())
        await self._database.bind_to_database(call.request, database)
        output = io.BytesIO(await self._parse_file(call, is_dry_run=is_dry_run))
        summary = output.readline()
        _raise_if_unreadable(summary)
        if is_dry_run:
            return Response(200, JSON_HEADER, summary)
        rows = await self._read_rows(call, output, is_upsert=is_upsert)
        # Safety: the rights may have changed during the upload, or during the wait for the parser.
        await self._database.lookups.renew(call)
        if call.request.caller is not None:
            check_rights(call.request.caller, call.route, call.parameters)
        await self._check_id_types(call, rows)
        items = [row.item for row in rows]
        bulk = await self._database.write_bulk(
            call.request, database, collection, items, mode=BulkMode.UNORDERED, bytes_max=settings.document_bytes_max
        )
        body = orjson.loads(summary) | await _count_results(collection, rows, bulk.results)
        headers = JSON_HEADER + format_replay_headers(call, bulk)
        return Response(207 if body["failures"] else 200, headers, orjson.dumps(body))

    async def _parse_file(self, call: Call, *, is_dry_run: bool) -> bytes:
        """Receive the file, and return the output of the child process for it."""
        settings, query = self._settings, call.query
        options = [f"--{name.replace('_', '-')}" for name in FLAG_OPTIONS if read_flag(query, name, default=False)]
        options += [f"--{name}={query[name]}" for name in VALUE_OPTIONS if name in query]
        if "--" in query.values():
            # Before Python 3.13, argparse turns this value into an empty list.
            raise InvalidRequest("the value of an option cannot be --")
        pieces = [piece async for piece in read_body_chunks(call, settings.bulk_bytes_max, self._now_ns)]
        task = {
            "options": options,
            "name": query.get("name", ""),
            "is_dry_run": is_dry_run,
            "bytes_max": settings.bulk_bytes_max,
            "documents_max": settings.bulk_documents_max,
            "document_bytes_max": settings.document_bytes_max,
        }
        try:
            async with asyncio.timeout((call.request.deadline_ns - self._now_ns()) / NS_PER_S):
                return await _run_while_needed(call, self._parse_under_lock(task, pieces))
        except TimeoutError:
            raise DeadlineExceeded("the file was not read before the deadline: use raftdoc import") from None

    async def _parse_under_lock(self, task: dict[str, Any], pieces: Sequence[bytes]) -> bytes:
        async with self._child_lock:
            # Safety: if the node is killed, its next start deletes this copy of the user's file.
            with TemporaryDirectory(prefix=SPILL_FILE_PREFIX, dir=self._settings.temporary_folder) as folder:
                file = Path(folder, "the file")
                await asyncio.to_thread(_write_file, file, pieces)
                return await _run_child(task | {"file": str(file)})

    async def _read_rows(self, call: Call, output: io.BytesIO, *, is_upsert: bool) -> list[_Row]:
        """Return the documents in the child's output, and set the idempotency key of the request."""
        settings = self._settings
        identify, fingerprint, slices = LineIdAssigner(call, self._ids), begin_fingerprint(call), TimeSlicer()
        parse = partial(parse_document, bytes_max=settings.document_bytes_max)
        rows: list[_Row] = []
        for output_line in output:
            line, lookalikes, text = output_line.rstrip().split(b"\t")
            # Safety: hash the documents, not the file. If a node of another release reads the file differently, the
            # retry must be rejected instead of continuing with other documents.
            fingerprint.update(text)
            parsed = await self._parser.parse(parse, text, call.request.deadline_ns)
            id_, body = identify(parsed, len(rows))
            step = insert_step(id_, body)
            if is_upsert and parsed.id is not None:
                step = replace_step(id_key(id_), body, upsert=True)
            rows.append(_Row(int(line), BulkItem(id_, step, None, len(body)), orjson.loads(lookalikes)))
            if slices.is_expired():
                await slices.start_next_slice()
        if (key := idempotency_key(call.fields)) is not None:
            set_idempotency(call, key, fingerprint, settings.idempotency_retention_ms)
        return rows

    async def _check_id_types(self, call: Call, rows: Sequence[_Row]) -> None:
        """Reject the file if the collection lacks one of its ids, but has a lookalike of that id."""
        doubtful = [row for row in rows if row.lookalikes]
        for start in range(0, len(doubtful), IDS_PER_READ):
            some = doubtful[start : start + IDS_PER_READ]
            others = await self._find_ids(call, [other for row in some for other in row.lookalikes])
            own = await self._find_ids(call, [id_to_json_value(row.item.id) for row in some]) if others else set()
            for row in some:
                found = [other for other in row.lookalikes if id_key(other) in others]
                if found and id_key(row.item.id) not in own:
                    raise InvalidRequest(
                        f"line {row.line}: the collection has the _id {encode_json(found[0]).decode()}, which the file "
                        "has with another type, so the document would be there twice. Change the type of the column "
                        "_id, or import NDJSON with the ids as the collection has them"
                    )

    async def _find_ids(self, call: Call, ids: Sequence[JsonValue]) -> set[bytes]:
        """Return the keys of the ids that exist, among the documents that the caller may read."""
        keys: set[bytes] = set()
        database, collection = call.parameters
        with suppress(NotFound, AccessDenied):
            for start in range(0, len(ids), IDS_PER_READ):
                query = parse_get_many({"ids": ids[start : start + IDS_PER_READ], "projection": {"_id": 1}})
                work = PreparedRead.from_request(query, make_get_many_work)
                page = await self._database.run_without_views(
                    call.request.subrequest(), database, collection, work, max_time_ms=None
                )
                keys.update(id_key(check_id(orjson.loads(text)["_id"])) for text in page.documents)
        return keys


def _write_file(path: Path, pieces: Sequence[bytes]) -> None:
    with path.open("wb") as file:
        file.writelines(pieces)


async def _run_while_needed(call: Call, work: Coroutine[Any, Any, bytes]) -> bytes:
    """Run `work`, but stop it if the request is cancelled or its client disconnects."""
    task = asyncio.create_task(work)
    try:
        while not task.done():
            call.request.check_not_cancelled()
            if call.channel.departure.done():
                raise Cancelled("the client has disconnected")
            await asyncio.wait([task], timeout=POLL_INTERVAL_S)
        return task.result()
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def _run_child(task: dict[str, Any]) -> bytes:
    """Run the process that parses a file, and return its output. The process never outlives this call."""
    command = (*own_command(), "import", "--for-node", "-", "-")
    starting = asyncio.create_task(
        asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, stderr=PIPE, env=minimal_environment())
    )

    async def communicate() -> tuple[bytes, bytes]:
        return await (await starting).communicate(orjson.dumps(task))

    exchange = asyncio.create_task(communicate())
    try:
        # A start that is cancelled halfway would leave the pipes open.
        process = await wait_despite_cancellation(starting)
        await _supervise(process, exchange)
    finally:
        if starting.exception() is None and starting.result().returncode is None:
            starting.result().kill()
        output, log = await wait_despite_cancellation(exchange)
    if process.returncode == 0:
        return output
    if process.returncode == 1:
        raise RuntimeError(f"the parser of an import failed: {log.decode(errors='replace')}")
    if process.returncode in STOPPED_EXIT_CODES:
        raise Unavailable("the process that reads the file was stopped")
    # Native libraries abort if an allocation fails, and the kernel kills a process when the machine is out of memory.
    raise InvalidRequest("the file is damaged, or needs more memory than this node has: use raftdoc import")


async def _supervise(process: Process, exchange: asyncio.Task[Any]) -> None:
    """Wait for the child to finish. Raise if it takes too much memory."""
    bytes_max = min(IMPORT_MEMORY_BYTES_MAX, system.usable_memory_bytes() // 4)
    while not exchange.done():
        if system.resident_bytes(process.pid) > bytes_max:
            raise TooLarge("the memory for reading the file", limit=bytes_max)
        await asyncio.wait([exchange], timeout=POLL_INTERVAL_S)


def _raise_if_unreadable(summary: bytes) -> None:
    match orjson.loads(summary):
        case {"error": what, "limit": limit, "unit": unit}:
            raise TooLarge(what, limit=limit, unit=unit)
        case {"error": detail, "answers": answers} if answers:
            raise AmbiguousImport(detail, answers=answers)
        case {"error": detail}:
            raise InvalidRequest(detail)


async def _count_results(collection: str, rows: Sequence[_Row], results: Sequence[StepResult]) -> dict[str, Any]:
    created = replaced = 0
    failures: dict[str, dict[str, Any]] = {}
    slices = TimeSlicer()
    for row, result in zip(rows, results, strict=True):
        if result.code != OK:
            if result.code not in failures:
                first = result_line(collection, row.item, result)
                failures[result.code] = {"lines": [], "status": first["status"], "error": first["error"]}
            failures[result.code]["lines"].append(row.line)
        elif result.flags & StepFlag.CREATED:
            created += 1
        else:
            replaced += 1
        if slices.is_expired():
            await slices.start_next_slice()
    return {"created": created, "replaced": replaced, "failures": list(failures.values())}
