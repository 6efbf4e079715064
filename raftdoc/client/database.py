"""`AsyncDatabase`: the collections, transactions, changes and files of one database."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from itertools import chain
from types import EllipsisType
from typing import Any, Literal, TypeVar, overload

from raftdoc.client import files
from raftdoc.client.call import Response, build_path
from raftdoc.client.caller import RequestSender
from raftdoc.client.collection import AsyncCollection
from raftdoc.client.collection_schemas import create_collection
from raftdoc.client.copies import deep_copy
from raftdoc.client.errors import InvalidUse
from raftdoc.client.exchange import to_list_checked
from raftdoc.client.files import AsyncDownload, FileInfo, UploadContent
from raftdoc.client.iterators import stays_failed
from raftdoc.client.live import AsyncLiveQueries
from raftdoc.client.models import model_class
from raftdoc.client.options import CallOptions
from raftdoc.client.pymongo_names import PymongoHintsMixin
from raftdoc.client.transaction import AsyncTransaction, Isolation, TransactionAttempts, commit
from raftdoc.client.uuids import StoredIds, has_uuid, list_uuid_ids, mark_uuids, widen_request
from raftdoc.client.values import (
    NO_PLACEMENT_CHANGE,
    CollectionInfo,
    Document,
    DocumentT,
    build_placement_change,
    encode,
)
from raftdoc.client.watch import AsyncWatch

T = TypeVar("T")


class AsyncDatabase(PymongoHintsMixin):
    """One database: its collections, transactions, change feed and files. `AsyncClient.database` returns it."""

    def __init__(self, caller: RequestSender, name: str, options: CallOptions) -> None:
        self._caller = caller
        self._options = options
        self.name = name

    def __repr__(self) -> str:
        return f"AsyncDatabase({self.name!r})"

    @overload
    def collection(self, name: str) -> AsyncCollection[Document]: ...
    @overload
    def collection(self, name: str, kind: type[DocumentT]) -> AsyncCollection[DocumentT]: ...
    def collection(self, name: str, kind: type[Any] | None = None) -> AsyncCollection[Any]:
        """Return a handle to a collection. `kind` is the type of its documents.

        With a dataclass or a pydantic model, reads without a projection return instances of it, `id` in a filter, a
        sort or a projection means `_id`, and a new collection gets the schema of the class. A TypedDict affects only
        static type checking.
        """
        return AsyncCollection(self._caller, self.name, name, self._options, model_class(kind))

    def __getitem__(self, name: str) -> AsyncCollection[Document]:
        return self.collection(name)

    def with_options(self, **changes: Any) -> AsyncDatabase:
        """Return a handle to this database with different call options; see `CallOptions`."""
        return AsyncDatabase(self._caller, self.name, self._options.changed(changes))

    async def create_collection(self, name: str, options: dict[str, Any] | None = None) -> AsyncCollection[Document]:
        """Create a collection with options. Without options this is unnecessary: the first write creates it."""
        await create_collection(self._caller.call, self.name, name, widen_request(options or {}), self._options)
        return self.collection(name)

    async def drop_collection(self, name: str) -> bool:
        """Delete a collection with its documents; return False if it did not exist."""
        return await self.collection(name).drop()

    async def collections(self) -> list[CollectionInfo]:
        """Return the descriptions of the collections."""
        path = build_path("dbs", self.name, "collections")
        response = await self._caller.call("GET", path, self._options, database=self.name)
        return response.map_list_field("collections", collection_info)

    async def list_collection_names(self) -> list[str]:
        """Return the names of the collections."""
        return [info.name for info in await self.collections()]

    def watch(
        self,
        filter: Mapping[str, Any] | None = None,
        *,
        snapshot: bool = False,
        resume_after: str | None = None,
        previous: bool = False,
        until: str | None = None,
    ) -> AsyncWatch[Document]:
        """Return a change feed for all collections; see `AsyncCollection.watch`."""
        return AsyncWatch(
            self._caller,
            self.name,
            build_path("dbs", self.name),
            self._options,
            filter=filter,
            snapshot=snapshot,
            resume_after=resume_after,
            previous=previous,
            until=until,
        )

    def live(self, queries: Mapping[str, Mapping[str, Any]]) -> AsyncLiveQueries:
        """Keep the results of several queries current. Iterate over the return value to get their states.

        Each query has a `collection`, and either a `pipeline`, or any of `filter`, `sort`, `projection`, `skip` and
        `limit`. All results of a state are from one point in time.
        """
        return AsyncLiveQueries(self._caller, self.name, self._options, queries)

    async def transaction(
        self, function: Callable[[AsyncTransaction], Awaitable[T]], *, isolation: Isolation = "serializable"
    ) -> T:
        """Run a function as an optimistic transaction, and return its result. The function gets an `AsyncTransaction`.

        When the function returns, all its writes are committed together, unless something that it read has changed. In
        that case it runs again until the call times out, so it should have no other side effects. If it raises an
        exception, nothing is written; the exception reaches the caller unless the function's reads were out of date.

        With `isolation="snapshot"`, all reads see the same snapshot, and the function runs again only if another client
        has written a document that it also writes.

        With an `idempotency_key` in the options, the transaction commits once, however often the call is repeated. A
        repeated call does not run the function, and returns the stored result. So the result must be JSON.

        Raises:
            TransactionConflict: every run ended in a conflict, until the call timed out.
            RaftdocError: a write was rejected, or the outcome of the commit is unknown.
        """
        attempts = self.attempts(isolation)
        while (transaction := await attempts.begin()) is not None:
            try:
                with transaction.run.mark_active():
                    result = await _require_awaitable(function(transaction))
            except Exception:
                if await attempts.has_stale_reads(transaction):
                    continue
                raise
            if await attempts.commit(transaction, result):
                return result
        response: T = attempts.answer
        return response

    def attempts(self, isolation: Isolation = "serializable") -> TransactionAttempts:
        """Return the retry state of a new transaction, for callers that run the function themselves (the blocking
        client).
        """
        return TransactionAttempts(self._caller, self.name, self._options, isolation)

    async def commit(
        self, writes: Sequence[Mapping[str, Any]], checks: Sequence[Mapping[str, Any]] = ()
    ) -> list[dict[str, Any]]:
        """Commit writes to several collections if all checks hold. Both have the form of `POST /v1/dbs/{db}/txn`.

        Raises:
            TransactionConflict: a check does not hold.
        """
        writes = to_list_checked(writes, "writes must be a list of dicts")
        checks = to_list_checked(checks, "checks must be a list of dicts")
        if has_uuid([writes, checks]):
            parts = mark_uuids(deep_copy([writes, checks]), typed=self._options.typed)
            writes, checks = [[await self._resolve_uuids(each) for each in part] for part in parts]
        return await commit(self._caller, self.name, self._options, writes, checks)

    async def _resolve_uuids(self, item: Any) -> Any:
        """Return a write or a check of `commit` that matches UUIDs in both of their stored forms."""
        if not isinstance(item, dict) or "collection" not in item:
            return item
        ids, resolved = StoredIds(self._caller, self.name, item["collection"]), {}
        await ids.look_up([item.get("id"), *chain.from_iterable(map(list_uuid_ids, item.values()))], self._options)
        for name, value in item.items():
            members = ids.stored_form(value) if name == "id" else ids.with_stored_forms(value)
            resolved[name] = widen_request(members) if name == "update" else members
        return resolved if "update" in resolved else widen_request(resolved)

    async def upload(
        self,
        name: str,
        content: UploadContent,
        *,
        content_type: str | None = None,
        if_revision: str | None = None,
        create: bool = False,
    ) -> FileInfo:
        """Store a file, and return its description.

        `content` is bytes, a path (`Path("ink.png")`), a file that is open for reading, or an iterable of bytes. It is
        streamed, and resent after a failure if it can be read again. `timeout_s` applies to each chunk. By default,
        `content_type` is guessed from the extension of the name.

        Raises:
            PreconditionFailed: the file's revision is not `if_revision`, or `create` is set and the file exists.
        """
        return await files.upload(
            self._caller,
            self.name,
            self._options,
            name,
            content,
            content_type=content_type,
            if_revision=if_revision,
            create=create,
        )

    def download(self, name: str, *, start: int = 0, revision: str | None = None) -> AsyncDownload:
        """Download a file, starting at byte offset `start`. Use `async for` on the result, or await its `read` method.

        To get NotFound before reading, await the result first.
        If `revision` is given, reading raises PreconditionFailed when the file has a different revision.
        """
        return AsyncDownload(self._caller, self.name, self._options, name, start, revision)

    @stays_failed
    async def files(self, prefix: str = "") -> AsyncIterator[FileInfo]:
        """Iterate over the files whose names begin with `prefix`, in the order of their names."""
        async for page in self.file_pages(prefix):
            for info in page:
                yield info

    def file_pages(self, prefix: str = "") -> AsyncIterator[list[FileInfo]]:
        """Like `files`, but yield one list per response."""
        return files.files(self._caller, self.name, self._options, prefix)

    async def file_info(self, name: str) -> FileInfo | None:
        """Return the description of a file, or None if it does not exist."""
        return await files.fetch_file_info(self._caller, self.name, self._options, name)

    async def delete_file(self, name: str, *, if_revision: str | None = None) -> bool:
        """Delete a file; return False if it did not exist."""
        return await files.delete(self._caller, self.name, self._options, name, if_revision)

    async def signed_url(
        self,
        name: str,
        *,
        method: Literal["GET", "PUT"] = "GET",
        expires_in: str | None = None,
        bytes_max: int | None = None,
        content_type: str | None = None,
    ) -> str:
        """Return a URL with which anyone can download (GET) or upload (PUT) one file, with this client's rights.

        `expires_in` is a duration such as `"30s"` or `"7d"`, by default 15 minutes. `bytes_max` and `content_type`
        restrict an upload. The URL has the address of the node that signed it, but its path is valid on every node.
        """
        terms = {"expires_in": expires_in, "bytes_max": bytes_max, "content_type": content_type}
        body = {"name": name, "method": method} | {field: value for field, value in terms.items() if value is not None}
        path = build_path("dbs", self.name, "signed-urls")
        response = await self._caller.call("POST", path, self._options, database=self.name, body=encode(body))
        assert response.node is not None, "the call was batched"
        return response.node.url + response.member("path", str)

    async def signed_urls(self, names: Sequence[str], *, expires_in: str | None = None) -> list[str]:
        """Return a URL for the download of each file, from one request; see `signed_url`."""
        body = {"names": to_list_checked(names, "signed_urls takes a list of names")}
        terms, path = (
            {} if expires_in is None else {"expires_in": expires_in},
            build_path("dbs", self.name, "signed-urls"),
        )
        response = await self._caller.call("POST", path, self._options, database=self.name, body=encode(body | terms))
        assert response.node is not None, "the call was batched"
        return [response.node.url + each for each in response.member("paths", list)]

    async def keep_changes(
        self, keep: str | bool = True, *, old: bool | None = None, history: bool | None = None
    ) -> None:
        """Set how long the database retains its change log for `watch` and transactions, even without readers.

        `keep` is a duration such as `"7d"` or `"12h"`. True leaves the duration unchanged, and False deletes the log.
        With `old`, the log also stores each document as it was before the change. With `history`, the log stores both
        the old document and the author, for `AsyncCollection.history`.
        """
        settings: dict[str, Any] = {} if isinstance(keep, bool) else {"keep": keep}
        if old is not None:
            settings["old"] = old
        if history is not None:
            settings["history"] = history
        await self._change({"changes": False if keep is False else settings or True}, database=self.name)

    async def split(self, parts: int | Literal["auto"]) -> dict[str, Any]:
        """Start an online split of the database into `parts` shards. With `"auto"`, it is split as it grows.

        This returns the database's description without waiting. `info()["split"]` shows the progress and the result.
        """
        return (await self._change({"parts": parts}, database=self.name)).json_object()

    async def set_placement(
        self, /, placement: Mapping[str, Any] | None = NO_PLACEMENT_CHANGE, **fields: Any
    ) -> dict[str, Any]:
        """Change where the database has its replicas and leaders, and return its description without waiting.

        The fields are `replicas`, `regions`, `leader_region` and `read_replicas`, in a mapping or as keywords. A field
        that is not given stays as it is, and None returns it to the cluster's default. `set_placement(None)` does that
        for all fields.

        Raises:
            InvalidRequest: the nodes cannot meet the placement. The message lists the regions that exist.
        """
        return (await self._change({"placement": build_placement_change(placement, fields)})).json_object()

    async def set_quota(
        self,
        *,
        bytes: int | EllipsisType | None = ...,  # noqa: A002  # the name of the limit in the HTTP API
        requests_per_s: int | EllipsisType | None = ...,
    ) -> dict[str, Any]:
        """Limit the size or the request rate of the database, and return its description.

        None removes a limit, and a limit that is not given stays as it is.

        Raises:
            AccessDenied: a limit is raised or removed, and the user is not an administrator.
        """
        limits = {"bytes": bytes, "requests_per_s": requests_per_s}
        given = {name: limit for name, limit in limits.items() if limit is not ...}
        return (await self._change({"quota": given})).json_object()

    async def _change(self, settings: Mapping[str, Any], **details: Any) -> Response:
        path = build_path("dbs", self.name)
        return await self._caller.call("PATCH", path, self._options, is_write=True, body=encode(settings), **details)

    async def cancel_split(self) -> None:
        """Cancel the split that is in progress. The database keeps its current shards."""
        path = build_path("dbs", self.name, "split")
        await self._caller.call("DELETE", path, self._options, is_write=True, database=self.name)

    async def snapshot(self) -> str:
        """Return the name of the present state, for a cursor's `at`. This turns the change log on."""
        path = build_path("dbs", self.name, "snapshots")
        return str((await self._caller.call("POST", path, self._options, database=self.name)).json_object()["at"])

    async def info(self) -> dict[str, Any]:
        """Return the cluster's description of this database."""
        response = await self._caller.call("GET", build_path("dbs", self.name), self._options, database=self.name)
        return response.json_object()


def _require_awaitable(running: Awaitable[T]) -> Awaitable[T]:
    if not isinstance(running, Awaitable):
        raise InvalidUse("the function of a transaction must be an async def here: a plain def is for Client")
    return running


def collection_info(info: dict[str, Any]) -> CollectionInfo:
    """Convert a collection description from a response to a `CollectionInfo`."""
    return CollectionInfo(
        info["name"], info["created_ms"], info["document_count"], info["document_bytes"], info.get("options", {})
    )
