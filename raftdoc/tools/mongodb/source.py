"""Reads a running MongoDB, and never writes to it. Documents stay BSON: the driver's decoder would change some."""

from __future__ import annotations

import re
import warnings
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from typing import Any, Final, NamedTuple

import bson
from bson.raw_bson import RawBSONDocument
from bson.timestamp import Timestamp
from pymongo import AsyncMongoClient, ReadPreference
from pymongo.asynchronous.change_stream import AsyncChangeStream
from pymongo.asynchronous.cursor import AsyncCursor
from pymongo.errors import ConnectionFailure, OperationFailure, PyMongoError
from pymongo.read_concern import ReadConcern

from raftdoc.gateway.protocol.framing import AS_SENT
from raftdoc.limits import MIB
from raftdoc.tools.backup.manifest import ArchiveFault
from raftdoc.tools.console import CannotRun
from raftdoc.tools.mongodb.address import NOT_VALID, Address
from raftdoc.tools.mongodb.documents import decoded, key_of
from raftdoc.tools.mongodb.forms import Listed, is_internal

PAGE_DOCUMENTS_MAX: Final = 2000
PAGE_BYTES: Final = 4 * MIB
"""A page ends with the document that reaches this size."""
BY_ID: Final = (("_id", 1),)
AWAIT_MS: Final = 100
"""How long the source waits for a change before it says that there is none."""
UNAUTHORIZED: Final = 13
AUTHENTICATION_FAILED: Final = 18
NAMESPACE_NOT_FOUND: Final = 26
QUERY_PLAN_KILLED: Final = 175
NO_CHANGE_STREAMS: Final = frozenset({115, 40324, 40573})
NO_SEARCH: Final = frozenset({59, 115, 31082, 40324, 6047401})
"""The errors of servers that have no search indexes."""
HISTORY_LOST: Final = frozenset({136, 280, 286})
WRITES: Final = frozenset({"insert", "update", "replace", "delete"})
ENDS: Final = frozenset({"dropDatabase", "invalidate"})
_DRIVER_DETAILS: Final = re.compile(r"\[Errno -?\d+\] | \(configured timeouts: .*?\)|, Timeout: .*", re.DOTALL)
_WAIT: Final = "When MongoDB works, run the same command again"
_REMEDIES: Final = {
    "CERTIFICATE_VERIFY_FAILED": "The URI needs tlsCAFile=FILE with the CA, and a host that the certificate names",
    "connection closed": f"If MongoDB requires TLS, the URI needs tls=true. {_WAIT}",
}
"""What helps, by a part of the driver's message. The driver has one class of error for all these causes."""
_TIME_OF_TOKEN: Final = re.compile(r"82([0-9A-F]{8})([0-9A-F]{8})[0-9A-F]*")


class NoChangeStreams(Exception):
    """The source is a standalone server, or has no change streams for another reason."""


class HistoryLost(ArchiveFault):
    """The source no longer has the changes after a token."""


class Change(NamedTuple):
    collection: str
    key: bytes | None
    """The `key_of` of a document that was written. None: the collection was dropped, or its name has passed on."""


@asynccontextmanager
async def open_source(address: Address) -> AsyncIterator[Source]:
    """Connect. Within the block, the driver's errors become ours, without secrets.

    Raises:
        CannotRun: the URI is not valid, or the source refuses the user.
        ArchiveFault: the source has failed.
    """
    login: dict[str, Any] = {} if address.password is None else {"password": address.password}
    try:
        with warnings.catch_warnings():
            # The driver would print an option that it does not know, and go on without it.
            warnings.simplefilter("error", UserWarning)
            client: AsyncMongoClient[Any] = AsyncMongoClient(address.uri, **login)
    except OSError as error:
        raise CannotRun(f"a file that the URI names cannot be used: {error.strerror}") from None
    except (PyMongoError, ValueError, TypeError, UserWarning):
        raise CannotRun(NOT_VALID) from None
    try:
        async with client:
            yield Source(client, address.database)
    except PyMongoError as error:
        raise explained(address, error) from None


def explained(address: Address, error: PyMongoError) -> Exception:
    """Return our error for one of the driver. It says what helps, and has no secret."""
    code, text = None, _DRIVER_DETAILS.sub("", str(error))
    if isinstance(error, OperationFailure):
        code, text = error.code, (error.details or {}).get("errmsg", text)
    text = address.scrubbed(text).rstrip(".")
    if code == AUTHENTICATION_FAILED:
        return CannotRun(
            f"MongoDB refuses the user or the password of {address}. A user of admin needs ?authSource=admin"
        )
    if code == UNAUTHORIZED:
        # The server appends the whole command.
        reason = text.partition(" to execute command")[0]
        return CannotRun(f"copying {address} needs a MongoDB user with the role read: {reason}")
    what = "cannot be reached" if isinstance(error, ConnectionFailure) else "cannot be read"
    remedy = next((remedy for sign, remedy in _REMEDIES.items() if sign in text), _WAIT)
    return ArchiveFault(f"{address} {what}: {text}. {remedy}")


class Source:
    """One database. A read sees all changes that a stream has reported, and nothing that may be rolled back."""

    def __init__(self, client: AsyncMongoClient[Any], name: str) -> None:
        options = AS_SENT.with_options(document_class=RawBSONDocument)
        self._database = client.get_database(
            name, options, ReadPreference.PRIMARY, read_concern=ReadConcern("majority")
        )
        self._may_have_search = True

    async def _ask(self, command: str) -> dict[str, Any]:
        return await self._database.command(command, codec_options=AS_SENT)

    async def replica_set(self) -> str | None:
        """Return the name of the replica set, which stays when its hosts change."""
        return (await self._ask("hello")).get("setName")

    async def now(self) -> Timestamp:
        """Return a time that no acknowledged write comes after. Only a source with change streams has one."""
        time: Timestamp = (await self._ask("ping"))["operationTime"]
        return time

    async def listed(self, name: str | None = None) -> list[Listed]:
        """Return the collections and views in the order of their names, or only the one with this name."""
        cursor = await self._database.list_collections(filter={} if name is None else {"name": name})
        found = []
        for info in [decoded(_raw(each)) async for each in cursor]:
            listed = Listed(info["name"], info.get("options", {}))
            if not is_internal(listed.name):
                found.append(listed if "viewOn" in listed.options else await self._with_indexes(listed))
        return sorted(found, key=lambda each: each.name)

    async def _with_indexes(self, listed: Listed) -> Listed:
        if listed.name.startswith("system."):
            return listed
        # The driver's `list_indexes` would decode the partial filters in its own way.
        try:
            cursor = await self._database.cursor_command(
                "listIndexes", listed.name, codec_options=self._database.codec_options
            )
            listed = listed._replace(indexes=[decoded(_raw(each)) async for each in cursor])
            if self._may_have_search and "timeseries" not in listed.options:
                listed = listed._replace(search_indexes=await self._search_indexes(listed.name))
        except OperationFailure as error:
            # It was dropped just now, which the stream will report.
            if error.code != NAMESPACE_NOT_FOUND:
                raise
        return listed

    async def _search_indexes(self, name: str) -> list[dict[str, Any]]:
        collection = self._database.get_collection(name, read_concern=ReadConcern())
        try:
            return [decoded(_raw(each)) async for each in await collection.aggregate([{"$listSearchIndexes": {}}])]
        except OperationFailure as error:
            if error.code not in NO_SEARCH:
                raise
        self._may_have_search = False
        return []

    async def estimate(self, name: str) -> int:
        """Return about how many documents a collection has."""
        return await self._database.get_collection(name, read_concern=ReadConcern()).estimated_document_count()

    async def count(self, name: str) -> int:
        """Return how many documents a collection has."""
        return await self._database[name].count_documents({})

    async def repeated_ids(self, name: str) -> int:
        """Return how many documents of a time series have the `_id` of another one."""
        pipeline: list[dict[str, Any]] = [
            {"$group": {"_id": "$_id", "count": {"$sum": 1}}},
            {"$group": {"_id": None, "count": {"$sum": {"$subtract": ["$count", 1]}}}},
        ]
        return sum([each["count"] async for each in await self._database[name].aggregate(pipeline, allowDiskUse=True)])

    async def pages_by_id(self, name: str, after: bytes | None = None) -> AsyncGenerator[list[bytes], None]:
        """Yield the documents after a key, in the order of their ids.

        Each page is a query of its own. An open cursor could hold a document back, and return it when the caller has
        applied a later change of it.
        """
        limit = PAGE_DOCUMENTS_MAX
        while True:
            cursor = self._database[name].find(sort=BY_ID, hint=BY_ID, limit=limit + 1, batch_size=limit + 1)
            if after is not None:
                # Unlike `$gt`, `min` passes from one type of id to the next. It includes its bound.
                cursor.min([("_id", decoded(after)["_id"])])
            async with aclosing(_pages(cursor, without=after)) as pages:
                page = await anext(pages, None)
            if page is None:
                return
            yield page
            after = key_of(page[-1])
            limit = max(1, min(PAGE_DOCUMENTS_MAX, PAGE_BYTES * len(page) // sum(map(len, page))))

    def pages_as_stored(self, name: str, *, only_ids: bool = False) -> AsyncGenerator[list[bytes], None]:
        """Yield the documents in their natural order, which in a capped collection is that of their inserts."""
        return _pages(self._database[name].find(projection={"_id": 1} if only_ids else None))

    def pages_of(
        self, name: str, keys: Sequence[bytes], *, only_ids: bool = False
    ) -> AsyncGenerator[list[bytes], None]:
        """Yield the documents that have these keys now."""
        ids = [decoded(key)["_id"] for key in keys]
        return _pages(self._database[name].find({"_id": {"$in": ids}}, {"_id": 1} if only_ids else None))

    async def changes(self, token: str | None) -> Changes:
        """Return the changes after a token, or from now on.

        Raises:
            NoChangeStreams, HistoryLost
        """
        # Without the documents, no event can exceed the size of BSON.
        members = dict.fromkeys(("operationType", "ns", "to", "documentKey", "clusterTime"), 1)
        try:
            stream = await self._database.watch(
                [{"$project": members}],
                resume_after=None if token is None else decoded(bytes.fromhex(token)),
                max_await_time_ms=AWAIT_MS,
            )
        except OperationFailure as error:
            if error.code in NO_CHANGE_STREAMS:
                raise NoChangeStreams from None
            _check_history(error)
            raise
        return Changes(stream, self._database.name)


class Changes:
    """Says which documents and collections have changed, but not how."""

    def __init__(self, stream: AsyncChangeStream[Any], database: str) -> None:
        self._stream = stream
        self._database = database

    @property
    def token(self) -> str:
        """Resumes after the changes that `until` has yielded."""
        return _raw(self._stream.resume_token).hex()

    async def until(self, time: Timestamp) -> AsyncGenerator[list[Change], None]:
        """Yield the changes up to a time in batches, and perhaps some later ones.

        Raises:
            HistoryLost
            ArchiveFault: the database was dropped.
        """
        batch: list[Change] = []
        is_behind = True
        while is_behind:
            event = await self._next()
            if event is None:
                # A router has no events while it waits for a shard. Then its token shows how far it is.
                found = _TIME_OF_TOKEN.fullmatch(str((self._stream.resume_token or {}).get("_data")))
                is_behind = found is not None and Timestamp(int(found[1], 16), int(found[2], 16)) < time
            else:
                batch += self._changes_of(event)
                is_behind = event["clusterTime"] <= time
            if len(batch) >= PAGE_DOCUMENTS_MAX or not is_behind:
                yield batch
                batch = []

    async def _next(self) -> Mapping[str, Any] | None:
        try:
            return await self._stream.try_next()
        except OperationFailure as error:
            _check_history(error)
            raise

    def _changes_of(self, event: Mapping[str, Any]) -> list[Change]:
        if event["operationType"] in ENDS:
            raise ArchiveFault(f"{self._database} was dropped in MongoDB: delete the copy, and begin again")
        if event["operationType"] in WRITES:
            return [Change(event["ns"]["coll"], key_of(_raw(event["documentKey"])))]
        places = [event[member] for member in ("ns", "to") if member in event]
        return [Change(place["coll"], None) for place in places if place["db"] == self._database]


def _check_history(error: OperationFailure) -> None:
    if error.code in HISTORY_LOST:
        raise HistoryLost(
            "MongoDB no longer has the changes that the copy needs next. Enlarge its oplog, and run the command again"
        ) from None


def _raw(document: Any) -> bytes:
    return bytes(document.raw) if isinstance(document, RawBSONDocument) else bson.encode(document)


async def _next_document(cursor: AsyncCursor[Any]) -> Any:
    """Return the next document, or None. A drop or a rename ends a query early, and the stream reports both."""
    try:
        return await anext(cursor, None)
    except OperationFailure as error:
        if error.code not in (NAMESPACE_NOT_FOUND, QUERY_PLAN_KILLED):
            raise
        return None


async def _pages(cursor: AsyncCursor[Any], *, without: bytes | None = None) -> AsyncGenerator[list[bytes], None]:
    """Yield the documents of a cursor in pages. The first one is left out if it has the key `without`."""
    page: list[bytes] = []
    byte_count = 0
    async with cursor:
        while (document := await _next_document(cursor)) is not None:
            raw = _raw(document)
            is_known, without = without is not None and key_of(raw) == without, None
            if is_known:
                continue
            page.append(raw)
            byte_count += len(raw)
            if len(page) >= PAGE_DOCUMENTS_MAX or byte_count >= PAGE_BYTES:
                yield page
                page, byte_count = [], 0
    if page:
        yield page
