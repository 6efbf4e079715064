"""Inserts documents, one at a time or in bulk."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import repeat
from typing import Any, Final, NamedTuple

from raftdoc.database.database import Database
from raftdoc.database.files.layout import CHUNKS
from raftdoc.database.statements.items import BulkItem
from raftdoc.document import DocumentId, encode_json, format_id
from raftdoc.errors import DuplicateKey, NotFound, RaftdocError
from raftdoc.errors.mongo_codes import TYPE_MISMATCH
from raftdoc.gateway.codec.documents import to_stored_document, try_convert_batch
from raftdoc.gateway.protocol.failures import CommandRefused, is_command_level_error
from raftdoc.gateway.request.command import MongoCommand, format_bson_for_message
from raftdoc.gateway.request.databases import write_creating_collection
from raftdoc.gateway.request.new_ids import IdGenerator, create_id_generator, derive_object_id
from raftdoc.gateway.request.retries import build_keyed_request_async, should_fail_command
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transactions.open_transactions import TransactionRegistry, begin_write
from raftdoc.gateway.writes.empty_timestamps import fill_empty_timestamps_in_json, may_have_empty_timestamp
from raftdoc.gateway.writes.sharded_chunks import find_duplicate_chunks
from raftdoc.limits import KIB
from raftdoc.node.parser import InputParser
from raftdoc.routing.outcomes import error_from_code
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode

BATCHED_DOCUMENTS_MIN: Final = 4
BATCHED_MEAN_BYTES_MAX: Final = 2 * KIB
"""Fewer or longer documents are converted no faster together."""
BATCH_DOCUMENTS: Final = 64
"""Converting this many holds the GIL for about 0.2 ms. One unusual document sends them all to the general path."""


class InsertRunner:
    def __init__(
        self, database: Database, settings: GatewaySettings, parser: InputParser, transactions: TransactionRegistry
    ) -> None:
        self._database = database
        self._bytes_max = settings.document_bytes_max
        self._parser = parser
        self._transactions = transactions
        self._begin_write = partial(begin_write, database, settings, parser)

    async def run(
        self, command: MongoCommand, collection: str, documents: Sequence[Any], *, is_ordered: bool, first: int = 0
    ) -> list[RaftdocError | None]:
        """Insert documents, and return the error of each one, or None if it succeeded.

        The list is shorter if an ordered command stopped at an error.

        `first` is the position of the first document in the command.

        Raises:
            RaftdocError: the error is not specific to a document, and the command may be retried.
        """
        new_ids: IdGenerator = partial(derive_object_id, command)
        if [document for document in documents if type(document) is dict and "_id" not in document]:
            new_ids = await create_id_generator(self._database, command)
        convert = partial(
            _build_insert_items,
            new_ids,
            documents,
            self._bytes_max,
            first,
            is_ordered=is_ordered,
            sent_bytes=command.size,
        )
        items, failed = await self._parser.run(convert, command.size, command.request.deadline_ns)
        # Skip the check in a transaction, which may have deleted the chunks that the check would find.
        if collection == CHUNKS and not command.is_in_transaction:
            failed = failed | await find_duplicate_chunks(self._database, command, documents, items, first)
            stop = min(failed) if is_ordered and failed else len(documents)
            items = {position: item for position, item in items.items() if position < stop and position not in failed}
        if items:
            failed = failed | await self._insert_items(command, collection, items, first, is_ordered=is_ordered)
        results = [*map(failed.get, range(len(documents)))]
        if is_ordered and failed:
            # The documents after the failed one were not attempted.
            return results[: min(failed) + 1]
        return results

    async def _insert_items(
        self, command: MongoCommand, collection: str, items: Mapping[int, BulkItem], first: int, *, is_ordered: bool
    ) -> dict[int, RaftdocError]:
        """Insert documents, and return the errors keyed by position."""
        command.request.check_not_cancelled()
        # Fingerprint the documents as they were sent, because a retry would fill empty timestamps with a different
        # time.
        sent = b"".join([item.step[2] for item in items.values()])
        if may_have_empty_timestamp(sent):
            fill = partial(_fill_item_timestamps, command, items, self._database.wall_ms(), first)
            items = await self._parser.run(fill, len(sent), command.request.deadline_ns)
        transaction = self._transactions.get_for_running_command(command)
        if transaction is not None:
            refused = await self._begin_write(transaction, command, collection).buffer_inserts(items)
        else:
            request = await build_keyed_request_async(self._parser, command, sent, first)
            create = self._insert_one if len(items) == 1 else partial(self._insert_many, command, is_ordered=is_ordered)
            target = _InsertTarget(request, command.database, collection)
            refused = await write_creating_collection(
                self._database, command, collection, partial(create, target, items)
            )
        if not refused:
            return refused
        async for position, error in iter_cooperatively(refused.items()):
            if isinstance(error, DuplicateKey) and error.index is None and error.key is None:
                error.key = encode_json({"_id": items[position].id}).decode()
        return refused

    async def _insert_one(self, target: _InsertTarget, items: Mapping[int, BulkItem]) -> dict[int, RaftdocError]:
        ((position, item),) = items.items()
        try:
            await self._database.create_document(*target, item.id, item.step[2])
        except RaftdocError as error:
            if is_command_level_error(error) or isinstance(error, NotFound):
                raise
            return {position: error}
        return {}

    async def _insert_many(
        self, command: MongoCommand, target: _InsertTarget, items: Mapping[int, BulkItem], *, is_ordered: bool
    ) -> dict[int, RaftdocError]:
        mode = BulkMode.ORDERED if is_ordered else BulkMode.UNORDERED
        bulk = await self._database.write_bulk(*target, [*items.values()], mode=mode, bytes_max=self._bytes_max)
        refused = {}
        failures = [pair for pair in zip(items, bulk.results, strict=False) if pair[1].code != "ok"]
        async for position, result in iter_cooperatively(failures):
            names = {"collection": target.collection, "document": format_id(items[position].id)}
            refused[position] = error = error_from_code(result.code, names, result.reason)
            if should_fail_command(command, error, len(items)):
                raise error
        return refused


class _InsertTarget(NamedTuple):
    """The request and the target collection of an insert."""

    request: Request
    database: str
    collection: str


class _InsertItems(NamedTuple):
    items: dict[int, BulkItem]
    failed: dict[int, RaftdocError]


def _fill_item_timestamps(
    command: MongoCommand, items: Mapping[int, BulkItem], now_ms: int, first: int
) -> dict[int, BulkItem]:
    texts = {
        position: fill_empty_timestamps_in_json(command, item.step[2], now_ms, first + position)
        for position, item in items.items()
    }
    return {position: BulkItem.for_insert(items[position].id, text) for position, text in texts.items()}


def _build_insert_items(
    new_ids: IdGenerator, documents: Sequence[Any], bytes_max: int, first: int, *, is_ordered: bool, sent_bytes: int
) -> _InsertItems:
    """Convert documents to bulk items. Return the items and the errors, both keyed by position.

    An ordered command stops at the first error.
    """
    found = _InsertItems({}, {})
    is_batched = len(documents) >= BATCHED_DOCUMENTS_MIN and sent_bytes <= len(documents) * BATCHED_MEAN_BYTES_MAX
    for start in range(0, len(documents), BATCH_DOCUMENTS):
        batch = documents[start : start + BATCH_DOCUMENTS]
        if is_batched and (converted := try_convert_batch(batch, bytes_max)) is not None:
            ids, texts = converted
            steps = update_steps.insert_steps(ids, texts)
            found.items.update(enumerate(map(BulkItem, ids, steps, repeat(None), map(len, texts)), start))
            continue
        for position, document in enumerate(batch, start):
            try:
                new_id = partial(new_ids, first + position)
                found.items[position] = _convert_document(document, new_id, bytes_max, sent_bytes)
            except RaftdocError as error:
                found.failed[position] = error
                if is_ordered:
                    return found
    return found


def _convert_document(document: Any, new_id: Callable[[], DocumentId], bytes_max: int, sent_bytes: int) -> BulkItem:
    if not isinstance(document, dict):
        raise CommandRefused(f"a document must be an object, not {format_bson_for_message(document)}", TYPE_MISMATCH)
    return BulkItem.for_insert(*to_stored_document(document, new_id, bytes_max, sent_bytes=sent_bytes))
