"""The application's operations in the Python client and in pymongo."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Any, Final, Protocol

from jepsen_lite.clock import Clock
from jepsen_lite.exchange import Reply
from jepsen_lite.workloads.application.content import DATABASE_NAME
from raftdoc import AsyncClient, AsyncCollection, CallOptions
from raftdoc.client.errors import RaftdocError
from raftdoc.primitives.uuids import uuid7

TIMEOUT_S: Final = 4.0
"""The deadline of one call with all its retries. It is long enough for an election."""
UNAVAILABLE_CODES: Final = frozenset((6, 7, 50, 89, 91, 189, 262, 462, 10107, 11600, 11602, 13435, 13436))
"""The error codes with which MongoDB's protocol reports timeouts, overload, shutdowns and elections."""


class Driver(Protocol):
    """One client library. Its methods raise the errors of that library, which `await_reply` interprets."""

    name: str

    async def put(self, collection: str, document: dict[str, Any]) -> None: ...

    async def insert(self, collection: str, document: dict[str, Any]) -> None: ...

    async def aggregate(self, collection: str, pipeline: list[Any]) -> list[dict[str, Any]]: ...

    async def find_all(self, collection: str) -> list[dict[str, Any]]: ...

    async def download(self, name: str) -> bytes: ...

    async def await_reply(self, call: Awaitable[Any], *, is_write: bool) -> Reply:
        """Await a call of this library, and return its result or its error as an outcome."""
        ...

    async def close(self) -> None: ...


class PythonDriver:
    name = "python"

    def __init__(self, urls: Sequence[str], token: str | None, clock: Clock) -> None:
        self._clock = clock
        self.client = AsyncClient(list(urls), token=token, call_options=CallOptions(timeout_s=TIMEOUT_S))
        self.database = self.client[DATABASE_NAME]

    async def put(self, collection: str, document: dict[str, Any]) -> None:
        await self._prepare_write(collection).put(document["_id"], document)

    async def insert(self, collection: str, document: dict[str, Any]) -> None:
        await self._prepare_write(collection).insert_one(document)

    def _prepare_write(self, collection: str) -> AsyncCollection[Any]:
        """Return a collection for one write. Nodes whose clock is days ahead could reject the client's own key."""
        if not self._clock.advanced_s:
            return self.database[collection]
        key = uuid7(int(self._clock.cluster_time_s() * 1000), 0)
        return self.database[collection].with_options(idempotency_key=key)

    async def aggregate(self, collection: str, pipeline: list[Any]) -> list[dict[str, Any]]:
        return await self.database[collection].aggregate(pipeline)

    async def find_all(self, collection: str) -> list[dict[str, Any]]:
        return await self.database[collection].with_options(consistency="snapshot").find({}).to_list()

    async def download(self, name: str) -> bytes:
        return await self.database.download(name).read()

    async def await_reply(self, call: Awaitable[Any], *, is_write: bool) -> Reply:
        try:
            return success_reply(await call)
        except RaftdocError as error:
            return failure_reply(error.code, may_have_happened=is_write and error.outcome != "not_applied")

    async def close(self) -> None:
        await self.client.aclose()


class MongoDriver:
    """The pymongo driver. It imports pymongo lazily, so that the other workloads run without it."""

    name = "pymongo"

    def __init__(self, url: str, user: str | None = None, password: str | None = None) -> None:
        from pymongo import AsyncMongoClient

        self._client: AsyncMongoClient[Any] = AsyncMongoClient(
            url, username=user, password=password, serverSelectionTimeoutMS=TIMEOUT_S * 1000
        )
        self.database = self._client[DATABASE_NAME]

    async def put(self, collection: str, document: dict[str, Any]) -> None:
        await self.database[collection].replace_one({"_id": document["_id"]}, document, upsert=True)

    async def insert(self, collection: str, document: dict[str, Any]) -> None:
        await self.database[collection].insert_one(document)

    async def aggregate(self, collection: str, pipeline: list[Any]) -> list[dict[str, Any]]:
        return await (await self.database[collection].aggregate(pipeline)).to_list()

    async def find_all(self, collection: str) -> list[dict[str, Any]]:
        return await self.database[collection].find({}).to_list()

    async def download(self, name: str) -> bytes:
        from gridfs import AsyncGridFSBucket

        async with await AsyncGridFSBucket(self.database).open_download_stream_by_name(name) as stream:
            return await stream.read()

    async def await_reply(self, call: Awaitable[Any], *, is_write: bool) -> Reply:
        import pymongo
        from pymongo.errors import DuplicateKeyError, PyMongoError

        try:
            with pymongo.timeout(TIMEOUT_S):
                return success_reply(await call)
        except DuplicateKeyError:
            return failure_reply("duplicate_key", may_have_happened=False)
        except PyMongoError as error:
            code = "unavailable" if is_transient(error) else f"{type(error).__name__}: {error}"
            return failure_reply(code, may_have_happened=is_write)

    async def close(self) -> None:
        await self._client.close()


def is_transient(error: BaseException | None) -> bool:
    """Return whether a pymongo error can be explained by a fault."""
    from gridfs.errors import CorruptGridFile
    from pymongo.errors import ConnectionFailure, CursorNotFound, PyMongoError

    if not isinstance(error, PyMongoError) or isinstance(error, CorruptGridFile):
        return False
    # A cursor dies with its node.
    is_lost = isinstance(error, ConnectionFailure | CursorNotFound)
    return is_lost or error.timeout or getattr(error, "code", None) in UNAVAILABLE_CODES


def success_reply(result: Any) -> Reply:
    return Reply(200, {}, result, "ok", None, "")


def failure_reply(code: str, *, may_have_happened: bool) -> Reply:
    return Reply(0, {}, None, "info" if may_have_happened else "fail", code, "")
