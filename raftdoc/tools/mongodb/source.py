"""Reads a running MongoDB, and never changes its data. Documents stay raw BSON: the driver's decoder would alter some.

Two guarantees make a faithful copy possible:

- `fetch_barrier_time` returns a cluster time after every acknowledged write, and fails unless the server is the current
  primary.
- A read sees everything up to the last barrier or `advance_read_time`, even on a primary that was elected a moment ago,
  and nothing that may be rolled back.
"""

from __future__ import annotations

import asyncio
import re
import warnings
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Any, Final

from bson.max_key import MaxKey
from bson.raw_bson import RawBSONDocument
from bson.timestamp import Timestamp
from pymongo import AsyncMongoClient, ReadPreference
from pymongo.asynchronous.client_session import AsyncClientSession
from pymongo.asynchronous.command_cursor import AsyncCommandCursor
from pymongo.asynchronous.cursor import AsyncCursor
from pymongo.errors import OperationFailure, PyMongoError
from pymongo.read_concern import ReadConcern

from raftdoc.gateway.options.time_series import BUCKETS_PREFIX
from raftdoc.gateway.protocol.framing import LOSSLESS_CODEC_OPTIONS
from raftdoc.limits import MIB
from raftdoc.tools.console import CannotRun
from raftdoc.tools.mongodb.address import INVALID_URI_MESSAGE, MongoAddress
from raftdoc.tools.mongodb.change_stream import ChangeStream, SourceStalled
from raftdoc.tools.mongodb.documents import RAW_CODEC_OPTIONS, decode, extract_id, extract_key, make_key, raw_bytes
from raftdoc.tools.mongodb.driver_errors import (
    ATTEMPTS_MAX,
    NAMESPACE_NOT_FOUND,
    UNAUTHORIZED,
    is_transient,
    retry,
    translate_error,
)
from raftdoc.tools.mongodb.forms import MongoCollectionInfo, is_internal

PAGE_DOCUMENTS_MAX: Final = 2000
PAGE_BYTES: Final = 4 * MIB
"""A page ends with the document that reaches this size."""
STALL_TIMEOUT_S: Final = 60.0
"""How long the source may fail to commit. An election takes up to 12 s, and an idle shard writes a no-op every 10 s."""
SORT_BY_ID: Final = (("_id", 1),)
ID_PROJECTION: Final = {"_id": 1}
BARRIER_COLLECTION: Final = "raftdoc.barrier"
"""The collection that a barrier reads. It need not exist."""
COMMAND_NOT_FOUND: Final = 59
NO_SEARCH_INDEX_CODES: Final = frozenset({COMMAND_NOT_FOUND, 115, 31082, 40324, 6047401})
"""The errors of servers that have no search indexes."""
MAX_KEY: Final = make_key(MaxKey())

OpenCursor = Callable[[AsyncClientSession], Awaitable["AsyncCursor[Any] | AsyncCommandCursor[Any]"]]


@asynccontextmanager
async def open_source(address: MongoAddress) -> AsyncIterator[MongoSource]:
    """Connect. Within the block, the driver's errors are translated, and stripped of secrets.

    Raises:
        CannotRun: the URI is not valid, or MongoDB rejects the user.
        ArchiveError: MongoDB has failed.
    """
    login: dict[str, Any] = {} if address.password is None else {"password": address.password}
    try:
        with warnings.catch_warnings():
            # The driver would print an unknown option, and continue without it.
            warnings.simplefilter("error", UserWarning)
            client: AsyncMongoClient[Any] = AsyncMongoClient(address.uri, **login)
    except OSError as error:
        raise CannotRun(f"a file that the URI names cannot be used: {error.strerror}") from None
    except (PyMongoError, ValueError, TypeError, UserWarning):
        raise CannotRun(INVALID_URI_MESSAGE) from None
    try:
        async with client:
            yield MongoSource(client, address)
    except PyMongoError as error:
        raise translate_error(address, error) from None


class MongoSource:
    """One database in MongoDB. Call `identify` first."""

    def __init__(self, client: AsyncMongoClient[Any], address: MongoAddress, stall_timeout_s: float = STALL_TIMEOUT_S):
        self.address = address
        self._client = client
        # Safety: this overrides the read preference and the read concern of the URI.
        self._database = client.get_database(
            address.database, RAW_CODEC_OPTIONS, ReadPreference.PRIMARY, read_concern=ReadConcern("majority")
        )
        self._stall_timeout_s = stall_timeout_s
        self._read_after: Timestamp | None = None
        self._may_have_search = True
        self.is_sharded = False

    # The deployment ---------------------------------------------------------------------------------

    async def identify(self) -> str:
        """Return the name of the replica set, which outlives its hosts, or else the hosts.

        Raises:
            CannotRun: the server does not have all the current data.
        """
        hello = await self._send_hello()
        self.is_sharded = hello.get("msg") == "isdbgrid"
        if "setName" in hello and await self._is_shard():
            raise CannotRun(
                f"{self.address.hosts} is one shard of a sharded cluster, so it lacks documents and may have orphaned "
                "ones: give the URI of a mongos"
            )
        return hello.get("setName") or self.address.hosts

    async def _send_hello(self) -> dict[str, Any]:
        hello = await self._run_command("hello")
        # With `directConnection`, the driver ignores the read preference.
        if not hello["isWritablePrimary"]:
            raise CannotRun(
                f"{self.address.hosts} is not the primary, so it may lack the latest writes: remove directConnection "
                f"from the URI, or give the host of the primary ({hello.get('primary', 'there is none now')})"
            )
        return hello

    async def _is_shard(self) -> bool:
        try:
            return bool((await retry(partial(self._client.admin.command, "shardingState")))["enabled"])
        except OperationFailure as error:
            # The role `read` may not run this command. Since 8.0, a shard itself rejects direct reads by such a user.
            if error.code not in (UNAUTHORIZED, COMMAND_NOT_FOUND):
                raise
            return False

    async def _run_command(self, name: str) -> dict[str, Any]:
        return await retry(partial(self._database.command, name, codec_options=LOSSLESS_CODEC_OPTIONS))

    async def fetch_cluster_time(self) -> Timestamp:
        """Return the latest cluster time that the server knows. A `mongos` may not know of the latest writes.

        Raises:
            CannotRun: the server is no longer the primary.
        """
        time: Timestamp = (await self._send_hello())["operationTime"]
        return time

    async def fetch_barrier_time(self) -> Timestamp:
        """Return a cluster time after every acknowledged write, which a change stream will reach without delay.

        Raises:
            CannotRun: the server is no longer the primary.
            SourceStalled: the server cannot confirm that it is the primary, or a shard cannot commit.
        """
        try:
            async with asyncio.timeout(self._stall_timeout_s):
                # The application may write through another `mongos`. This one learns the time from the shards.
                await self._contact_all_shards()
                self.advance_read_time(
                    time := max(await self.fetch_cluster_time(), await retry(self._read_linearizably))
                )
                # A stream waits for the slowest shard, and an idle shard advances only every 10 s. But a shard writes
                # a no-op immediately if a read must see a time that the shard has not reached.
                await self._contact_all_shards()
        except TimeoutError:
            raise SourceStalled(self._stall_timeout_s) from None
        return time

    async def _read_linearizably(self) -> Timestamp:
        """Return the time of the no-op with which the primary proves to itself that a majority still follows it."""
        concern = {"level": "linearizable"}
        response = await self._database.command("find", BARRIER_COLLECTION, filter={"_id": 0}, readConcern=concern)
        time: Timestamp = response["operationTime"]
        return time

    async def _contact_all_shards(self) -> None:
        """Open and close a change stream: no other read of the role `read` goes to every shard."""

        async def open_stream() -> None:
            async with self._start_session() as session:
                await (await self._database.aggregate([{"$changeStream": {}}], session, batchSize=0)).close()

        if self.is_sharded:
            await retry(open_stream)

    def advance_read_time(self, time: Timestamp) -> None:
        """Make all later reads see the writes up to a time."""
        self._read_after = max(time, self._read_after or time)

    def _start_session(self) -> AsyncClientSession:
        # A session that outlived its query would also wait for that query's time, which costs idle shards a no-op.
        session = self._client.start_session(causal_consistency=True)
        if self._read_after is not None:
            session.advance_operation_time(self._read_after)
        return session

    async def open_stream(self, token: str | None) -> ChangeStream:
        """Return the changes after a resume token, or from now on.

        Raises:
            ChangeStreamsUnsupported, HistoryLost
        """
        stream = ChangeStream(self._database, token, self._stall_timeout_s)
        await stream.open()
        return stream

    # The catalog ------------------------------------------------------------------------------------

    async def list_collections(self, name: str | None = None) -> list[MongoCollectionInfo]:
        """Return the collections and views in the order of their names, or only the one with this name."""
        found = []
        for info in await self._collection_infos(name):
            listed = MongoCollectionInfo(info["name"], info.get("options", {}))
            if not is_internal(listed.name):
                has_indexes = "viewOn" not in listed.options and not listed.name.startswith("system.")
                found.append(await retry(partial(self._with_indexes, listed)) if has_indexes else listed)
        return sorted(found, key=lambda each: each.name)

    async def fetch_shard_keys(self) -> tuple[int, dict[str, object]] | None:
        """Return the number of shards, and the key of each sharded collection. Return None if the user may not know."""
        if not self.is_sharded:
            return 0, {}
        config = self._client.get_database(
            "config", LOSSLESS_CODEC_OPTIONS, ReadPreference.PRIMARY, read_concern=ReadConcern("majority")
        )
        prefix = f"{self.address.database}."
        # The key of a time series names the fields of its buckets. An unsplittable collection is not sharded.
        wanted = {"_id": {"$regex": f"^{re.escape(prefix)}"}, "timeseriesFields": None, "unsplittable": {"$ne": True}}
        try:
            found = await retry(lambda: config.collections.find(wanted, {"key": 1}).to_list())
            shard_count = await retry(partial(config.shards.count_documents, {}))
        except OperationFailure as error:
            if error.code != UNAUTHORIZED:
                raise
            return None
        return shard_count, {each["_id"].removeprefix(prefix): each["key"] for each in found}

    async def has_buckets(self, name: str) -> bool:
        """Return whether a time series is stored in a collection `system.buckets.NAME`."""
        return bool(await self._collection_infos(BUCKETS_PREFIX + name))

    async def _collection_infos(self, name: str | None) -> list[dict[str, Any]]:
        async def read() -> list[dict[str, Any]]:
            return await _decode_all(
                await self._database.list_collections(filter={} if name is None else {"name": name})
            )

        return await retry(read)

    async def _with_indexes(self, listed: MongoCollectionInfo) -> MongoCollectionInfo:
        try:
            # The driver's `list_indexes` would decode the partial filters with its own codec.
            cursor = await self._database.cursor_command("listIndexes", listed.name, codec_options=RAW_CODEC_OPTIONS)
            listed = listed._replace(indexes=await _decode_all(cursor))
            if self._may_have_search and "timeseries" not in listed.options:
                listed = listed._replace(search_indexes=await self._search_indexes(listed.name))
        except OperationFailure as error:
            # The collection was dropped since it was listed. The stream will report that.
            if error.code != NAMESPACE_NOT_FOUND:
                raise
        return listed

    async def _search_indexes(self, name: str) -> list[dict[str, Any]]:
        collection = self._database.get_collection(name, read_concern=ReadConcern())
        try:
            return await _decode_all(await collection.aggregate([{"$listSearchIndexes": {}}]))
        except OperationFailure as error:
            if error.code not in NO_SEARCH_INDEX_CODES:
                raise
        self._may_have_search = False
        return []

    # Documents --------------------------------------------------------------------------------------

    async def estimate_count(self, name: str) -> int:
        """Return the number of documents according to the metadata. It includes the orphaned documents of shards."""
        return await retry(self._database.get_collection(name, read_concern=ReadConcern()).estimated_document_count)

    async def count(self, name: str) -> int:
        """Return the exact number of documents. This scans the collection."""
        return await retry(partial(self._database[name].count_documents, {}))

    async def duplicate_keys(self, name: str, keys: Collection[bytes] | None = None) -> set[bytes]:
        """Return the keys, among these or among all, that several documents of a collection have.

        MongoDB enforces unique ids only within a shard, and not at all in a time series.
        """
        found: set[bytes] = set()
        async with aclosing(self._read_pages(partial(self._group_by_id, name, keys))) as pages:
            async for page in pages:
                # A query can see a document twice while an update of its shard key moves it. So check again.
                candidates = [key for group in page for key in _extract_group_keys(group)]
                async with aclosing(self._read_pages(partial(self._group_by_id, name, candidates))) as confirmed:
                    found |= {
                        key async for groups in confirmed for group in groups for key in _extract_group_keys(group)
                    }
        return found

    async def _group_by_id(
        self, name: str, keys: Collection[bytes] | None, session: AsyncClientSession
    ) -> AsyncCommandCursor[Any]:
        pipeline: list[dict[str, Any]] = [
            {"$match": {} if keys is None else _filter_by_keys(keys)},
            # Ids that differ in their bytes can be equal: 14 and 14.0, or two strings under a collation.
            {"$group": {"_id": "$_id", "documents": {"$push": {"_id": "$_id"}}}},
            {"$match": {"documents.1": {"$exists": True}}},
        ]
        return await self._database[name].aggregate(pipeline, session, allowDiskUse=True)

    async def pages_by_id(self, name: str, after: bytes | None = None) -> AsyncGenerator[list[bytes], None]:
        """Yield the documents after a key, in the order of their ids.

        Each page is a separate query. An open cursor could buffer a document, and return it after the caller has
        applied a later change of that document.
        """
        limit = PAGE_DOCUMENTS_MAX
        while after != MAX_KEY:
            async with aclosing(self._read_pages(partial(self._find_after, name, after, limit))) as pages:
                page = await anext(pages, None)
            if page is None:
                # The index range of `min` ends before MaxKey.
                async with aclosing(self.pages_by_keys(name, [MAX_KEY])) as pages:
                    page = await anext(pages, None)
            if page is None:
                return
            yield page
            after = extract_key(page[-1])
            limit = max(1, min(PAGE_DOCUMENTS_MAX, PAGE_BYTES * len(page) // sum(map(len, page))))

    async def _find_after(
        self, name: str, after: bytes | None, limit: int, session: AsyncClientSession
    ) -> AsyncCursor[Any]:
        find = partial(
            self._database[name].find, sort=SORT_BY_ID, hint=SORT_BY_ID, limit=limit, batch_size=limit, session=session
        )
        if after is None:
            return find()
        # Unlike `$gt`, `min` continues from one BSON type to the next, but it includes its bound. The filter removes
        # every document with that id, so the scan advances even if several shards have one.
        return find({"_id": {"$ne": extract_id(after)}}, min={"_id": extract_id(after)})

    def pages_in_natural_order(
        self, name: str, filter_: Mapping[str, Any] | None = None, *, only_ids: bool = False
    ) -> AsyncGenerator[list[bytes], None]:
        """Yield the matching documents in their natural order, which in a capped collection is the insertion order.

        If the cursor is lost, the pages start over.
        """

        async def find(session: AsyncClientSession) -> AsyncCursor[Any]:
            return self._database[name].find(filter_, ID_PROJECTION if only_ids else None, session=session)

        return self._read_pages(find)

    def pages_by_keys(
        self, name: str, keys: Collection[bytes], *, only_ids: bool = False
    ) -> AsyncGenerator[list[bytes], None]:
        """Yield the documents whose ids equal those of these keys."""
        return self.pages_in_natural_order(name, _filter_by_keys(keys), only_ids=only_ids)

    async def existing_keys(self, name: str, keys: Collection[bytes]) -> set[bytes]:
        """Return the current keys of the documents with these ids: a document 14 may have become 14.0."""
        async with aclosing(self.pages_by_keys(name, keys, only_ids=True)) as pages:
            return {extract_key(raw) async for page in pages for raw in page}

    async def _read_pages(self, open_cursor: OpenCursor) -> AsyncGenerator[list[bytes], None]:
        """Yield the results of a query in pages, and run the query again if it is interrupted.

        Safety: an interrupted query must not pass for a complete one. The caller would delete the missing documents.
        """
        for attempt in range(1, ATTEMPTS_MAX + 1):
            page: list[bytes] = []
            byte_count = 0
            try:
                async with self._start_session() as session, await open_cursor(session) as cursor:
                    async for document in cursor:
                        page.append(raw_bytes(document))
                        byte_count += len(page[-1])
                        if len(page) >= PAGE_DOCUMENTS_MAX or byte_count >= PAGE_BYTES:
                            yield page
                            page, byte_count = [], 0
            except PyMongoError as error:
                if attempt == ATTEMPTS_MAX or not is_transient(error):
                    raise
            else:
                if page:
                    yield page
                return


def _filter_by_keys(keys: Collection[bytes]) -> dict[str, Any]:
    return {"_id": {"$in": [*map(extract_id, keys)]}}


def _extract_group_keys(group: bytes) -> list[bytes]:
    return [*map(raw_bytes, RawBSONDocument(group, RAW_CODEC_OPTIONS)["documents"])]


async def _decode_all(cursor: AsyncCommandCursor[Any]) -> list[dict[str, Any]]:
    return [decode(raw_bytes(each)) async for each in cursor]
