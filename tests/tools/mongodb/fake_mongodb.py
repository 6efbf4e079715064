"""An in-memory stand-in for MongoDB and its driver. It serves exactly the requests that a copy sends.

It is as unhelpful as a real deployment is allowed to be. A read sees an old snapshot unless its session asks for a
later one, a stream reports writes late, and `mongos` withholds them until its idle shard has passed their time.
`test_copy.py` and `test_sharded_copy.py` check the same rules against real servers.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from typing import Any, NamedTuple, Self

import bson
from bson import DatetimeMS, MaxKey, MinKey, ObjectId, Timestamp
from bson.raw_bson import RawBSONDocument
from pymongo import ReadPreference
from pymongo.errors import OperationFailure, PyMongoError

from raftdoc.tools.mongodb.documents import RAW_CODEC_OPTIONS
from raftdoc.tools.progress import Progress

DATABASE = "shop"
NOW_S = 1_700_000_000
"""The seconds part of every cluster time."""
BUCKETS = "system.buckets."
IDLE_POLLS = 50
"""After this many empty batches, an idle shard writes its periodic no-op."""
SERIES = {"timeseries": {"timeField": "at"}}
HOUR_MS = 3_600_000
Document = dict[str, Any]


class CollectionState(NamedTuple):
    options: Document
    indexes: tuple[Document, ...] = ()
    documents: tuple[Document, ...] = ()


class OplogEntry(NamedTuple):
    """An entry of the oplog. Its position is its time."""

    event: Document | None
    state: dict[str, CollectionState]


def bson_sort_key(id: Any) -> tuple[int, Any]:
    """Return a sort key in the order of BSON, in which 14 and 14.0 are equal."""
    kinds = (MinKey, int | float, str, ObjectId, DatetimeMS, MaxKey)
    kind = next(position for position, each in enumerate(kinds) if isinstance(id, each))
    return kind, 0 if isinstance(id, MinKey | MaxKey) else id


def matches(document: Document, filter_: Document | None) -> bool:
    operators: dict[str, Callable[[Any, Any], bool]] = {
        "$in": lambda value, ids: value in ids,
        "$ne": lambda value, other: value != other,
        "$gte": lambda value, bound: value >= bound,
        "$lt": lambda value, bound: value < bound,
    }
    return all(
        operators[operator](document[field], operand)
        for field, conditions in (filter_ or {}).items()
        for operator, operand in conditions.items()
    )


class FakeMongoDB:
    """The fake server, with methods for tests to write to it. It also acts as the driver's client (`get_database`)."""

    def __init__(self) -> None:
        self.oplog = [OplogEntry(None, {})]
        self.hello: Document = {"isWritablePrimary": True, "setName": "one"}
        self.is_shard = False
        self.is_gateway = False
        """Whether this is raftdoc's gateway, which withholds no event."""
        self.has_majority = True
        self.search_indexes: dict[str, list[Document]] | None = None
        """The search indexes by collection, or None if the server does not support search."""
        self.has_change_streams = True
        self.reports_buckets = True
        self.reports_evictions = True
        self.committed_time: int | None = None
        """The snapshot time of a read that requests no later one. None means the latest."""
        self.page_size = 2
        """The maximum number of documents that a sorted query returns. With 2, every scan spans several pages."""
        self.oldest_time = 0
        """The oplog is truncated before this time."""
        self.idle_shard_time: int | None = None
        """Behind a `mongos`, the time of the shard that gets no writes."""
        self.shard_keys: dict[str, Document] = {}
        """The keys of the sharded collections."""
        self.router_time = 0
        """The cluster time known to this `mongos`. The application writes through a different one."""
        self.counts: Counter[str] = Counter()
        """Counts requests by name, and also `documents` read, `projections`, `open streams` and `periodic no-op`."""
        self.before: Callable[[str, str], None] = lambda request, collection: None
        """Called before each request. It may write, or raise an error of the driver."""
        self.limits: list[int] = []
        """The limit of each sorted query."""
        self.admin = _Database(self)

    def make_sharded(self) -> None:
        self.hello, self.idle_shard_time = {"isWritablePrimary": True, "msg": "isdbgrid"}, 0

    @property
    def state(self) -> dict[str, CollectionState]:
        return self.oplog[-1].state

    @property
    def time(self) -> int:
        return len(self.oplog) - 1

    def _update_collection(self, name: str, event: Document | None = None, **changes: Any) -> None:
        self.oplog.append(
            OplogEntry(event, self.state | {name: self.state.get(name, CollectionState({}))._replace(**changes)})
        )

    def create(self, name: str, **options: Any) -> None:
        self._update_collection(name, options=options)

    def create_index(self, name: str, field: str, **options: Any) -> None:
        self._update_collection(
            name, indexes=(*self.state[name].indexes, {"name": f"{field}_1", "key": {field: 1}, **options})
        )

    def drop(self, name: str) -> None:
        state = {other: each for other, each in self.state.items() if other != name}
        self.oplog.append(OplogEntry({"operationType": "drop", "ns": _namespace(name)}, state))

    def rename(self, name: str, to: str) -> None:
        state = {to if other == name else other: each for other, each in self.state.items() if other != to}
        self.oplog.append(OplogEntry({"operationType": "rename", "ns": _namespace(name), "to": _namespace(to)}, state))

    def documents(self, name: str) -> tuple[Document, ...]:
        return self.state.get(name, CollectionState({})).documents

    def insert(self, name: str, *documents: Document) -> None:
        """Append documents. Their ids need not be unique, as on different shards."""
        for document in documents:
            self._update_collection(
                name, self._build_change_event("insert", name, document), documents=(*self.documents(name), document)
            )
            if len(self.documents(name)) > self.state[name].options.get("max", len(self.documents(name))):
                self.delete(name, self.documents(name)[0]["_id"], is_reported=self.reports_evictions)

    def load(self, name: str, documents: Iterable[Document]) -> None:
        """Fill a collection with one oplog entry, before the copy starts."""
        self._update_collection(name, documents=tuple(documents))

    def replace(self, name: str, document: Document, *, is_reported: bool = True) -> None:
        old = next(each for each in self.documents(name) if each["_id"] == document["_id"])
        documents = tuple(document if each is old else each for each in self.documents(name))
        self._update_collection(
            name, self._build_change_event("replace", name, old) if is_reported else None, documents=documents
        )

    def delete(self, name: str, id: Any, *, is_reported: bool = True) -> None:
        old = next(each for each in self.documents(name) if each["_id"] == id)
        documents = tuple(each for each in self.documents(name) if each is not old)
        self._update_collection(
            name, self._build_change_event("delete", name, old) if is_reported else None, documents=documents
        )

    def _build_change_event(self, operation: str, name: str, document: Document) -> Document | None:
        id = document["_id"]
        if "timeseries" in self.state.get(name, CollectionState({})).options:
            if not self.reports_buckets:
                return None
            start_s = int(document["at"]) // 3_600_000 * 3600
            name, id = BUCKETS + name, ObjectId((start_s % 2**32).to_bytes(4, "big") + bytes(8))
        return {"operationType": operation, "ns": _namespace(name), "documentKey": {"shard key": 1, "_id": id}}

    # The driver's client ------------------------------------------------------------------------------

    def get_database(self, name: str, codec: object, read_preference: object, read_concern: Any) -> Any:
        assert name in (DATABASE, "config")
        assert (read_preference, read_concern.level) == (ReadPreference.PRIMARY, "majority")
        return _Database(self) if name == DATABASE else _Config(self)

    def start_session(self, *, causal_consistency: bool) -> _Session:
        assert causal_consistency
        return _Session()

    async def on_request(self, request: str, collection: str = "") -> None:
        await asyncio.sleep(0)
        self.counts[request] += 1
        self.before(request, collection)

    def visible_documents(self, name: str, session: _Session) -> list[Document]:
        """Return the documents of the oldest snapshot that a read may see."""
        time = next(each for each in (session.time, self.committed_time, self.time) if each is not None)
        # After a drop or a rename, the old snapshot of a collection is gone.
        is_replaced = any(entry.event and "documentKey" not in entry.event for entry in self.oplog[time + 1 :])
        state = self.state if is_replaced else self.oplog[time].state
        return [*state.get(name, CollectionState({})).documents]


def _namespace(name: str) -> Document:
    return {"db": DATABASE, "coll": name}


def _timestamp(time: int) -> Timestamp:
    return Timestamp(NOW_S, time)


class _Closable(AbstractAsyncContextManager[Any]):
    async def __aexit__(self, *_: object) -> None:
        pass

    async def close(self) -> None:
        pass


class _Session(_Closable):
    time: int | None = None

    def advance_operation_time(self, time: Timestamp) -> None:
        self.time = time.inc


class _Cursor(_Closable):
    def __init__(self, server: FakeMongoDB, name: str, documents: Iterable[Document]) -> None:
        self._server, self._name, self._documents = server, name, iter(documents)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> RawBSONDocument:
        if (document := next(self._documents, None)) is None:
            raise StopAsyncIteration
        if self._name:
            self._server.counts["documents"] += 1
            self._server.before("document", self._name)
        return RawBSONDocument(bson.encode(document), RAW_CODEC_OPTIONS)


class _Stream(_Closable):
    def __init__(self, server: FakeMongoDB, time: int, shows_buckets: bool) -> None:
        self._server, self._time, self._shows_buckets = server, time, shows_buckets
        self._idle_polls, self._committed = 0, time
        self._post_batch_resume_token = self._token(time)
        server.counts["open streams"] += 1

    async def close(self) -> None:
        self._server.counts["open streams"] -= 1

    def _token(self, time: int) -> Document:
        return {"_data": f"82{NOW_S:08X}{time:08X}{'94' if self._server.is_gateway else '2B'}"}

    async def try_next(self) -> RawBSONDocument | None:
        server = self._server
        await server.on_request("getMore")
        if self._time < server.oldest_time:
            raise OperationFailure("resume point is no longer in the oplog", 286)
        end = server.time if server.idle_shard_time is None else server.idle_shard_time
        # A write is committed, and so reported, only after one more empty batch.
        while self._time < (end if server.is_gateway else self._committed) and server.has_majority:
            self._time += 1
            event = server.oplog[self._time].event
            if event is not None and (self._shows_buckets or not event["ns"].get("coll", "").startswith(BUCKETS)):
                # The driver has the whole batch, of which this is one event.
                self._post_batch_resume_token = self._token(max(self._time, self._committed))
                event = {"_id": self._token(self._time), "clusterTime": _timestamp(self._time), **event}
                return RawBSONDocument(bson.encode(event), RAW_CODEC_OPTIONS)
        self._committed, self._post_batch_resume_token = end, self._token(self._time)
        self._idle_polls = self._idle_polls + 1 if self._time < server.time else 0
        if self._idle_polls == IDLE_POLLS and server.idle_shard_time is not None:
            server.counts["periodic no-op"] += 1
            server.idle_shard_time = server.time
        return None


class _Database:
    name = DATABASE

    def __init__(self, server: FakeMongoDB) -> None:
        self._server = server

    def __getitem__(self, name: str) -> _Collection:
        return _Collection(self._server, name)

    def get_collection(self, name: str, read_concern: object) -> _Collection:
        return self[name]

    async def command(self, name: str, *_: object, **options: Any) -> Document:
        server = self._server
        await server.on_request("linearizable" if name == "find" else name)
        if name == "shardingState":
            return {"enabled": server.is_shard}
        time = server.time if server.idle_shard_time is None else server.router_time
        if name == "hello":
            return {**server.hello, "operationTime": _timestamp(time)}
        assert options["readConcern"] == {"level": "linearizable"}
        if not server.has_majority:
            await asyncio.Event().wait()
        if time == server.time:
            server.oplog.append(OplogEntry(None, server.state))
        server.router_time = time + 1
        return {"operationTime": _timestamp(time + 1)}

    async def aggregate(self, pipeline: list[Document], session: _Session | None = None, **_: object) -> _Stream:
        server, options = self._server, pipeline[0]["$changeStream"]
        if not server.has_change_streams:
            raise OperationFailure("only supported on replica sets", 40573)
        if "showSystemEvents" in options and (server.is_gateway or not server.reports_buckets):
            raise OperationFailure("unknown option", 115 if server.is_gateway else 40415)
        await server.on_request("$changeStream")
        server.router_time = server.time
        if server.idle_shard_time is not None and session is not None:
            server.idle_shard_time = max(server.idle_shard_time, session.time or 0)
        time = int(options["resumeAfter"]["_data"][10:18], 16) if "resumeAfter" in options else server.time
        if time < server.oldest_time:
            raise OperationFailure("resume point is no longer in the oplog", 286)
        return _Stream(server, time, "showSystemEvents" in options)

    async def list_collections(self, filter: Document) -> _Cursor:
        await self._server.on_request("listCollections", filter.get("name", ""))
        infos = [{"name": name, "options": each.options} for name, each in self._server.state.items()]
        infos += [{"name": BUCKETS + info["name"]} for info in infos if "timeseries" in info["options"]]
        return _Cursor(self._server, "", [info for info in infos if info["name"] == filter.get("name", info["name"])])

    async def cursor_command(self, command: str, name: str, codec_options: object) -> _Cursor:
        await self._server.on_request(command, name)
        if name not in self._server.state:
            raise OperationFailure("ns does not exist", 26)
        return _Cursor(self._server, "", self._server.state[name].indexes)


class _Config:
    """The collections `collections` and `shards` of `config`, in a cluster of three shards."""

    def __init__(self, server: FakeMongoDB) -> None:
        self._server = server
        self.collections = self.shards = self

    def find(self, filter_: Document, projection: Document) -> Self:
        return self

    async def to_list(self) -> list[Document]:
        await self._server.on_request("config")
        return [{"_id": f"{DATABASE}.{name}", "key": key} for name, key in self._server.shard_keys.items()]

    async def count_documents(self, filter_: Document) -> int:
        return 3


class _Collection:
    def __init__(self, server: FakeMongoDB, name: str) -> None:
        self._server, self._name = server, name

    async def estimated_document_count(self) -> int:
        await self._server.on_request("estimate", self._name)
        return len(self._server.documents(self._name))

    async def count_documents(self, filter_: Document) -> int:
        await self._server.on_request("count", self._name)
        self._server.counts["documents"] += len(self._server.documents(self._name))
        return len(self._server.documents(self._name))

    def find(
        self, filter_: Document | None = None, projection: Document | None = None, *, session: _Session, **options: Any
    ) -> _Cursor:
        self._server.counts["find"] += 1
        self._server.before("scan" if "sort" in options else "find", self._name)
        found = [each for each in self._server.visible_documents(self._name, session) if matches(each, filter_)]
        if filter_ and "_id" in filter_:
            found.sort(key=lambda each: bson_sort_key(each["_id"]))
        if "min" in options:
            if isinstance(start := options["min"]["_id"], MaxKey):
                raise OperationFailure("min() does not come before max()", 51175)
            found = [
                each for each in found if bson_sort_key(start) <= bson_sort_key(each["_id"]) < bson_sort_key(MaxKey())
            ]
        self._server.counts["projections"] += projection is not None
        if "sort" in options:
            self._server.limits.append(options["limit"])
            found = sorted(found, key=lambda each: bson_sort_key(each["_id"]))[
                : min(self._server.page_size, options["limit"])
            ]
        return _Cursor(self._server, self._name, [{"_id": each["_id"]} for each in found] if projection else found)

    async def aggregate(self, pipeline: list[Document], session: _Session | None = None, **options: Any) -> _Cursor:
        if "$listSearchIndexes" in pipeline[0]:
            await self._server.on_request("$listSearchIndexes", self._name)
            if self._server.search_indexes is None:
                raise OperationFailure("no search", 31082)
            assert "timeseries" not in self._server.state[self._name].options
            return _Cursor(self._server, "", self._server.search_indexes.get(self._name, []))
        assert (options["allowDiskUse"], pipeline[-1]) == (True, {"$match": {"documents.1": {"$exists": True}}})
        await self._server.on_request("$group", self._name)
        found = [
            each for each in self._server.visible_documents(self._name, session) if matches(each, pipeline[0]["$match"])
        ]
        self._server.counts["documents"] += len(found)
        ids = sorted((each["_id"] for each in found), key=bson_sort_key)
        groups = [[{"_id": id} for id in equal] for _, equal in itertools.groupby(ids, bson_sort_key)]
        return _Cursor(self._server, "", [{"documents": group} for group in groups if len(group) > 1])


def fail_times(server: FakeMongoDB, request: str, error: PyMongoError, *, count: int = 1, after: int = 0) -> None:
    """Make `count` requests of one kind fail, after `after` successful ones."""
    outcomes = iter([None] * after + [error] * count)

    def fail(name: str, _: str) -> None:
        if name == request and (outcome := next(outcomes, None)) is not None:
            raise outcome

    server.before = fail


class RecordedProgress(Progress):
    def __init__(self) -> None:
        super().__init__("documents")
        self.lines: list[object] = []

    def begin(self, unit: str, count: int = 0) -> None:
        self.lines.append((unit, count))

    def show_status(self, text: str) -> None:
        self.lines.append(text)

    def show(self, count: int, share: float | None = None) -> None:
        self.lines.append((count, share))


def documents_with_ids(*ids: Any) -> list[Document]:
    return [{"_id": id} for id in ids]


def measurements(*hours: int) -> list[Document]:
    return [{"_id": hour, "at": DatetimeMS(hour * HOUR_MS + 5)} for hour in hours]


def run_once_before(mongodb: FakeMongoDB, request: str, action: Callable[[], object], *, after: int = 0) -> None:
    """Run an action before one request of a kind."""
    numbers = itertools.count()
    mongodb.before = lambda name, _: name == request and next(numbers) == after and action()
