"""POST C/bulk: inserts, replacements, updates and deletions by id, one a line."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import Any

import orjson

from raftdoc.api.operations.operation import NDJSON as NDJSON_TYPE
from raftdoc.api.protocol.answers import replay_fields
from raftdoc.api.protocol.errors import describe
from raftdoc.api.protocol.exchange import NDJSON, Call, Reply, Streamed
from raftdoc.api.protocol.parsing import Parser
from raftdoc.api.protocol.preconditions import tag_of
from raftdoc.api.protocol.request_fields import accepted_media, media_type
from raftdoc.api.protocol.targets import read_flag
from raftdoc.api.resources.bulk import PIECE_BYTES, LineIdentifier, Lines, Slices, receive_lines, write_lines
from raftdoc.api.resources.bulk_lines import parse_bulk_line
from raftdoc.api.resources.documents import checked_name
from raftdoc.api.resources.generated_ids import IdSource
from raftdoc.api.settings import HttpSettings
from raftdoc.database.database import Database
from raftdoc.database.writes.bulk_writes import BulkItem
from raftdoc.document import id_text
from raftdoc.errors import InvalidRequest
from raftdoc.routing.cancellation import Cancellation
from raftdoc.routing.outcomes import error_of
from raftdoc.statemachine import update_steps
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.update_steps import Flag, Mode, StepKind, StepResult


class BulkWrites:
    def __init__(
        self,
        database: Database,
        settings: HttpSettings,
        now_ns: Callable[[], int],
        ids: IdSource,
        parser: Parser,
    ) -> None:
        self._database = database
        self._parser = parser
        self._settings = settings
        self._now_ns = now_ns
        self._ids = ids

    async def post(self, call: Call) -> Reply:
        mode = _mode(call)
        media_type(call.fields, (NDJSON_TYPE,))
        accepted_media(call.fields, (NDJSON_TYPE,))
        identify = LineIdentifier(call, self._ids, self._database.level)
        call.request.cancellation = None if mode == Mode.ATOMIC else Cancellation()
        items = await self._receive(call, mode, identify)
        database, collection = map(checked_name, call.parameters)
        bytes_max = self._settings.document_bytes_max
        write = partial(
            self._database.write_bulk, call.request, database, collection, items, mode=mode, bytes_max=bytes_max
        )
        bulk = await write_lines(call, self._database, identify, items, write, partial(_at_other_level, identify))
        whole = Outcome("ok", replayed=bulk.replayed, time_ms=bulk.time_ms)
        fields = replay_fields(call, whole, self._settings.idempotency_retention_ms)
        is_done = bulk.is_ok and len(bulk.results) == len(items)
        return Streamed(200 if is_done else 207, NDJSON + fields, _lines(collection, items, bulk.results))

    async def _receive(self, call: Call, mode: Mode, identify: LineIdentifier) -> list[BulkItem]:
        """Return all items; nothing is sent before the last line is known to be good."""
        settings = self._settings
        parse = partial(parse_bulk_line, identify=identify, bytes_max=settings.document_bytes_max)

        def read(line: bytes, position: int) -> tuple[BulkItem, int]:
            item = parse(line, position)
            return item, item.byte_count

        lines = Lines(settings, read, self._parser, call.request.deadline_ns, is_atomic=mode == Mode.ATOMIC)
        return await receive_lines(call, lines, identify, settings, self._now_ns)


def _at_other_level(identify: LineIdentifier, item: BulkItem, position: int) -> BulkItem:
    """Return an insert with the id that the other level gives its document."""
    id_, document = identify.at_other_level((item.id, item.step[2]), position)
    return item._replace(id=id_, step=update_steps.insert(id_, document))


def _mode(call: Call) -> Mode:
    is_atomic = read_flag(call.query, "atomic", default=False)
    is_ordered = read_flag(call.query, "ordered", default=True)
    if read_flag(call.query, "past_missing", default=False):
        if is_atomic or not is_ordered:
            raise InvalidRequest("past_missing is for an ordered bulk that is not atomic")
        return Mode.ORDERED_PAST_MISSING
    if is_atomic:
        return Mode.ATOMIC
    return Mode.ORDERED if is_ordered else Mode.UNORDERED


async def _lines(collection: str, items: Sequence[BulkItem], results: Sequence[StepResult]) -> AsyncIterator[bytes]:
    """Yield one line for each item that was tried, in pieces."""
    slices = Slices()
    piece = bytearray()
    for item, result in zip(items, results, strict=False):
        piece += orjson.dumps(result_line(collection, item, result), option=orjson.OPT_APPEND_NEWLINE)
        if len(piece) >= PIECE_BYTES or slices.is_over():
            yield bytes(piece)
            piece.clear()
            await slices.begin()
    yield bytes(piece)


def result_line(collection: str, item: BulkItem, result: StepResult) -> dict[str, Any]:
    """Return what is told of one item."""
    if result.code != "ok":
        error = error_of(result.code, {"collection": collection, "document": id_text(item.id)}, result.reason)
        problem = describe(error)
        return {"_id": item.id, "status": problem["status"], "error": problem}
    if item.step[0] == StepKind.DELETE:
        return {"_id": item.id, "status": 200, "modified": True}
    is_created = bool(result.flags & Flag.CREATED)
    return {
        "_id": item.id,
        "status": 201 if is_created else 200,
        "etag": tag_of(result.revision).decode(),
        "modified": bool(result.flags),
    }
