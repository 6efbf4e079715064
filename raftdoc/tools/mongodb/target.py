"""Reads and writes the new database that a copy or an import fills."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from contextlib import aclosing
from typing import Any, Final

import orjson

from raftdoc.client.call import build_path, encode_path_segment
from raftdoc.client.client import AsyncClient
from raftdoc.client.options import CallOptions
from raftdoc.document import encode_json
from raftdoc.query.collections.options import select_creation_time_options
from raftdoc.tools.backup.manifest import ArchiveError, StoredCollection
from raftdoc.tools.backup.new_database import PAUSE_S, NewDatabase
from raftdoc.tools.backup.records import Record
from raftdoc.tools.backup.take import RESTORING
from raftdoc.tools.batches import BATCH_TIMEOUT_S
from raftdoc.tools.mongodb.documents import make_plain_record, storage_key
from raftdoc.tools.progress import Progress

PAGE_DOCUMENTS_MAX: Final = 2000
_CALL_OPTIONS: Final = CallOptions(timeout_s=BATCH_TIMEOUT_S, exact=True)


class MigrationTarget:
    def __init__(self, client: AsyncClient, name: str, placement: Mapping[str, Any] | None = None) -> None:
        self._client = client
        self.new = NewDatabase(client, name, placement)

    async def load_checkpoint(self, source: str) -> dict[str, Any] | None:
        """Return the checkpoint of an interrupted run with this source, or None.

        Raises:
            ArchiveError: another restore or copy is using this name.
            Conflict: the database exists.
        """
        note = await self.new.left()
        if note and note.get("source") != source:
            raise ArchiveError(
                f"{self.new.stored_name} is an unfinished copy of something else. Finish that, delete it, or choose "
                "another name"
            )
        return note or None

    async def _request(self, *steps: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        path = "/".join(map(encode_path_segment, ("v1", "dbs", self.new.stored_name, "collections", *steps)))
        method, text = ("GET", b"") if body is None else ("POST", orjson.dumps(body))
        response = await self._client.call(
            method, f"/{path}", _CALL_OPTIONS, body=text, database=self.new.stored_name, conditions=[RESTORING]
        )
        found: dict[str, Any] = orjson.loads(response.body)
        return found

    async def fetch_document_counts(self) -> dict[str, int]:
        """Return the number of documents in each collection or view."""
        await self.new.wait_for_writes()
        return {info["name"]: info["document_count"] for info in (await self._request())["collections"]}

    async def list_views(self) -> list[str]:
        return [info["name"] for info in (await self._request())["collections"] if "view_on" in info["options"]]

    async def create_collection(self, collection: StoredCollection) -> None:
        """Create a collection without its validator and indexes, which are added after the documents."""
        await self.new.sync_definitions(
            [collection._replace(options=select_creation_time_options(collection.options), indexes=[])]
        )

    async def set_shard_key(self, name: str, field: str) -> None:
        """Give a collection of the published copy a key."""
        await self._patch(build_path("dbs", self.new.name, "collections", name), {"shard_key": field})

    async def start_split(self, shard_count: int) -> None:
        await self._patch(build_path("dbs", self.new.name), {"parts": shard_count})

    async def _patch(self, path: str, body: dict[str, Any]) -> None:
        await self._client.call(
            "PATCH", path, _CALL_OPTIONS, body=orjson.dumps(body), is_write=True, database=self.new.name
        )

    async def drop(self, name: str) -> None:
        await self.new.send([make_plain_record("drop", name)])
        # Safety: a drop that was sent twice could delete the next collection of this name.
        await self.new.fence_late_writes()

    async def _query(self, name: str, query: dict[str, Any]) -> dict[str, Any]:
        await self.new.wait_for_writes()
        return await self._request(name, "query", body=query)

    async def _read_pages(self, name: str, query: dict[str, Any]) -> AsyncGenerator[list[dict[str, Any]], None]:
        query = {**query, "limit": PAGE_DOCUMENTS_MAX}
        while True:
            page = await self._query(name, query)
            yield page["documents"]
            if page["cursor"] is None:
                return
            query["cursor"] = page["cursor"]

    async def fetch_stored_documents(self, name: str, records: Sequence[Record]) -> dict[bytes, bytes]:
        """Return the JSON of the stored documents with the ids of these records, by `storage_key`."""
        async with aclosing(self._read_pages(name, {"filter": _filter_by_ids(records)})) as pages:
            return {storage_key(each["_id"]): encode_json(each) async for page in pages for each in page}

    async def find_missing_or_different(self, name: str, records: Sequence[Record]) -> list[Record]:
        """Return the records whose documents are not stored, byte for byte."""
        stored = set((await self.fetch_stored_documents(name, records)).values())
        return [record for record in records if record.document not in stored]

    async def id_pages(self, name: str, filter_: dict[str, Any]) -> AsyncGenerator[list[Any], None]:
        """Yield the ids of the matching documents."""
        async with aclosing(self._read_pages(name, {"filter": filter_, "projection": {"_id": 1}})) as pages:
            async for page in pages:
                yield [each["_id"] for each in page]

    async def nth_value(self, name: str, filter_: dict[str, Any], field: str, position: int) -> Any:
        """Return a field of the matching document at a position in that field's order, or None if there are fewer."""
        query = {"filter": filter_, "sort": {field: 1}, "projection": {field: 1}, "skip": position, "limit": 1}
        return next((each[field] for each in (await self._query(name, query))["documents"]), None)

    async def index_failures(self, collections: Collection[StoredCollection]) -> list[str] | None:
        """Return a message for each failed index of these collections, or None while any is being built."""
        failures = []
        for name in [collection.name for collection in collections if collection.indexes]:
            for index in (await self._request(name, "indexes"))["indexes"]:
                if index["state"] == "building":
                    return None
                if index["state"] == "failed":
                    failures.append(f"the index {index['name']} of {name} cannot be built: {index['failure']}")
        return failures

    async def await_indexes(self, collections: Collection[StoredCollection], progress: Progress) -> None:
        """Wait until all indexes are built.

        Raises:
            ArchiveError: a build has failed. Without a unique index, the application would store duplicates.
        """
        while (failures := await self.index_failures(collections)) is None:
            progress.show_status("building the indexes")
            await asyncio.sleep(PAUSE_S)
        reject_failed_indexes(failures)


def reject_failed_indexes(failures: Sequence[str]) -> None:
    """Raise ArchiveError if there are any failures."""
    if failures:
        raise ArchiveError(f"{'; '.join(failures)}. Change the documents or the index in MongoDB, and run this again")


def _filter_by_ids(records: Sequence[Record]) -> dict[str, Any]:
    return {"_id": {"$in": [record.id for record in records]}}
