"""Detects violations of unique indexes across shards in the uncommitted writes that a transaction sends with a read.

An unsharded database rejects such a read. But each shard replays only the writes to its own documents, so it cannot see
a duplicate in another shard. Only HTTP clients need this check: the writes of a MongoDB driver were already checked
when the node buffered them (`write_checks`).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from raftdoc.database.interactive.unique_values import UniqueIndexSet, split_unique_value
from raftdoc.database.interactive.write_checks import fetch_indexes
from raftdoc.database.reads.queries import rejected_write_position
from raftdoc.database.store import DocumentStore, get_document_or_none
from raftdoc.document import check_id, decode_id_key, format_id, id_key, id_to_json_value
from raftdoc.document.pieces import decode_json
from raftdoc.errors import AccessDenied, DuplicateKey, RaftdocError
from raftdoc.levels import Feature
from raftdoc.limits import LIST_LIMIT_MAX
from raftdoc.query.reads.answers import make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find, resume_query_after
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.routing.requests import PastTime, Request
from raftdoc.statemachine.commands.inspection import bulk_size
from raftdoc.statemachine.commands.ops import Command, decode, reencode_transaction


async def check_pending_values(store: DocumentStore, request: Request, database: str, pending: bytes) -> None:
    """Check a transaction's uncommitted writes against the unique indexes of sharded collections.

    If any write is rejected, raise the error of the earliest one.
    """
    if request.snapshot is not None or (request.at and store.level < Feature.KEY_HOLDERS_AT):
        # Skip the check: this read sees an earlier state of the database, but the unique indexes could be searched only
        # in their current state.
        return
    indexes = {
        name: unique
        for name in bulk_size(pending)[0]
        if len(store.components.placements.shard_groups(database, name)) > 1
        and (unique := await _fetch_unique_indexes(store, request, database, name))
    }
    if not indexes:
        return
    fields, first = await store.aside_if_large(len(pending), decode, pending), None
    while indexes:
        name, unique = next(iter(indexes.items()))
        try:
            # Skip the check if the caller may not read the collection. The commit will report any duplicate.
            with suppress(AccessDenied):
                await _ValueCheck(store, request, database, name, unique).run(fields)
            del indexes[name]
        except RaftdocError as error:
            if (position := rejected_write_position(error)) is None:
                raise
            # We must report the earliest failure, and an earlier write may have a duplicate that we have not found yet.
            # So check again with only the writes before the failed one.
            fields, first = fields._replace(writes=fields.writes[:position]), error
    if first is not None:
        raise first


async def _fetch_unique_indexes(
    store: DocumentStore, request: Request, database: str, name: str
) -> UniqueIndexSet | None:
    own = store.build_internal_request(request)
    # Try a stale read first, so that a collection without unique indexes needs no RPC.
    for step in (own._replace(consistency="stale"), own):
        # Use only unique indexes that are fully built. An index that is still being built or made unique may contain
        # old duplicates, and a write may leave those in place.
        indexes = await fetch_indexes(store, step, database, name)
        if not (ready := [index for index in indexes if index.unique and index.state == "ready"]):
            return None
    return UniqueIndexSet((index, None) for index in ready)


class _ValueCheck:
    """Tracks the unique values of one collection as the pending writes are applied in order."""

    def __init__(
        self, store: DocumentStore, request: Request, database: str, name: str, unique: UniqueIndexSet
    ) -> None:
        self._store = store
        self._request = request
        self._database = database
        self._name = name
        self._unique = unique
        self._values: dict[bytes, Sequence[bytes]] = {}
        """The unique values of each written document after its latest write, by id key."""
        self._owners: dict[bytes, bytes] = {}
        """Maps each value in `_values` to the id key of the document that has it."""

    async def run(self, fields: Command) -> None:
        # Check the writes in batches, with one query per batch. Start a new batch when an id repeats, because the query
        # would show only the last write to that document.
        batch: dict[bytes, int] = {}
        for position, (number, step) in enumerate(fields.writes):
            if fields.collections[number] == self._name:
                if step[1] in batch or len(batch) == LIST_LIMIT_MAX:
                    await self._check_batch(fields._replace(writes=fields.writes[:position]), batch)
                    batch = {}
                batch[step[1]] = position
        if batch:
            await self._check_batch(fields, batch)

    async def _check_batch(self, fields: Command, positions: dict[bytes, int]) -> None:
        store, documents = self._store, await self._read_documents(fields, [*positions])
        taken = {key: await self._list_values(text) for key, text in documents.items()}
        values = [value for own in taken.values() for value in own]
        assert not isinstance(self._request.at, PastTime), self._name
        found = values and await store.precommit_checks.find_key_holders(
            self._request, self._database, self._name, [*map(split_unique_value, values)], tuple(self._request.at)
        )
        stored = dict(zip(values, found, strict=True)) if found else {}
        for key, position in positions.items():
            for value in self._values.get(key, ()):
                del self._owners[value]
            self._values[key] = taken.get(key, ())
            for value in self._values[key]:
                if value in self._owners or await self._is_still_held(stored.get(value), value):
                    raise self._build_error(value, key, documents[key], position)
                self._owners[value] = key

    async def _read_documents(self, fields: Command, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the documents with these id `keys`, as they would be after the uncommitted writes in `fields`.

        Safety: read with the caller's rights, because a duplicate key error quotes the documents' values.
        """
        ids, documents = [id_to_json_value(decode_id_key(key)) for key in keys], dict[bytes, bytes]()
        body = {"filter": {"_id": {"$in": ids}}, "collation": {"locale": "simple"}, "limit": LIST_LIMIT_MAX}
        read = parse_find(body)._replace(pending=reencode_transaction(fields))
        while True:
            work, step = PreparedRead.from_request(read, make_find_work), self._request.subrequest()
            page = await self._store.run_as_given(step, self._database, self._name, work, max_time_ms=None)
            async for text in iter_cooperatively(page.documents):
                documents[id_key(check_id(decode_json(text)["_id"]))] = text
            if page.after is None:
                return documents
            read = read._replace(query=resume_query_after(read.query, page.after))

    async def _is_still_held(self, holder: bytes | None, value: bytes) -> bool:
        if holder is None or holder in self._values:
            return False
        if self._request.at:
            return True
        # The index says that the document `holder` has this value, but a committed transaction that removes the value
        # may not be applied yet. Read the document to be sure, because a read waits for such a transaction.
        own = self._store.build_internal_request(self._request)
        stored = await get_document_or_none(self._store, own, self._database, self._name, decode_id_key(holder))
        return stored is not None and value in await self._list_values(stored.body)

    async def _list_values(self, document: bytes) -> Sequence[bytes]:
        return (await self._store.aside_if_large(len(document), self._unique.compute_delta, None, document)).taken

    def _build_error(self, value: bytes, key: bytes, document: bytes, position: int) -> DuplicateKey:
        error = self._unique.build_duplicate_error(value, document)
        what = f"pending write {position + 1}, document {format_id(decode_id_key(key))} of {self._name}"
        error.detail, error.pointer = f"{what}: {error.detail}", f"/pending/{position}"
        return error
