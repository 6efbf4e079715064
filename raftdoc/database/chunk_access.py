"""Lets a caller that may access only some files of a GridFS bucket access exactly the chunks of those files.

By default, such a caller's row filter on the chunks matches nothing (`Rights.follows_files`). Before a read or a write,
this module looks up which of the request's files the caller may access, and returns a copy of the request whose row
filter lists those files. Code that skips this lookup finds no chunks.

A driver writes the chunks before the file document, and deletes them after it. In between, an *owner record* in the
bucket's `upkeep` collection reserves the file id for one user:

    {_id: hash of the file id, files_id, uploader, claimed_ms}

1. Writing a chunk or a file document records the owner of an unused id. Only one user can create the record.
2. Deleting a file document records the owner of its id, so that the same user can then delete the chunks.
3. An owner record counts only while the file does not exist. It is released once the file exists, or has no chunks.

Callers with the right to all files make no owner records. Nobody else can claim their file ids, because an id that
already has chunks does not count as unused.

Files of one name are versions of one file. So a caller may not use the name of a file that it cannot access: for users
who can read both files, the new file would replace that one. This check is not atomic with the write, so two users that
concurrently store the first files of a name can both succeed.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from hashlib import blake2b
from itertools import islice
from typing import Any, Final, TypeAlias

import orjson

from raftdoc.access.buckets import (
    CHUNKS_SUFFIX,
    DEPENDENT_SUFFIXES,
    FILES_SUFFIX,
    UPKEEP_SUFFIX,
    bucket_of,
    build_file_filter,
)
from raftdoc.access.caller import CLUSTER_USER
from raftdoc.access.grants import Verb
from raftdoc.access.rights import ALL_DOCUMENTS, AllDocuments, Rights
from raftdoc.auth.permissions import authorize_writes, follows_files
from raftdoc.database import rpcs
from raftdoc.document import JsonValue, can_be_id, check_id, encode_json, id_key
from raftdoc.document.key import decode_key
from raftdoc.document.member_search import decode_named_fields
from raftdoc.errors import AccessDenied, NotFound, PreconditionFailed, RaftdocError
from raftdoc.limits import FILE_KEPT_MS, FILTERED_FILES_MAX, FILTERED_READ_FILES_MAX
from raftdoc.query.collections.views import iter_joined_collections
from raftdoc.query.filters.named import extract_listed_ids
from raftdoc.query.reads.answers import make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find, resume_query_after
from raftdoc.query.values.collation import specification_of
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request
from raftdoc.routing.rpc.encoding import RpcKind
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands.inspection import DocumentWrite, list_writes
from raftdoc.statemachine.documents.update_steps import StepKind, creates_document
from raftdoc.statemachine.outcome import Outcome

FileIds: TypeAlias = dict[bytes, JsonValue]
"""File ids by their id key."""

CONCURRENT_RECORDS_MAX: Final = 64
"""A bulk can name thousands of files, and each owner record takes three reads and a write."""
LOOKUP_PAGE_SIZE: Final = 2000
"""Each page is parsed on the event loop, which takes a few milliseconds."""
READ_AND_WRITE: Final = (Verb.READ, Verb.WRITE)
"""Changing a chunk needs both rights to its file. Otherwise a caller could move a hidden chunk to a file of its own."""


def limits_writes(request: Request, database: str, collections: Iterable[str]) -> bool:
    """Return whether writes to these collections have to run inside `ChunkAccess.writing`."""
    if request.caller is None:
        return False
    rights = request.caller.rights
    for name in collections:
        if rights.follows_files(Verb.WRITE, database, name) and name != request.internal_collection:
            return True
        if name.endswith(FILES_SUFFIX) and (
            _must_own(rights, database, name) or _chunk_filter_of(rights, database, name)
        ):
            return True
    return False


class ChunkAccess:
    def __init__(
        self,
        directory: ClusterDirectory,
        dispatcher: RpcDispatcher,
        write: Callable[..., Awaitable[Outcome]],
        wall_ms: Callable[[], int],
    ) -> None:
        """`write` is `CommandWriter.write`."""
        self.directory, self.dispatcher, self.write, self.wall_ms = directory, dispatcher, write, wall_ms

    async def for_filter(
        self, request: Request, database: str, collection: str, filter: JsonValue, verbs: Sequence[Verb] = (Verb.READ,)
    ) -> Request:
        """Return a request to check permissions with. It permits the caller's chunks among those that may match.

        Raises:
            AccessDenied: the chunks may belong to too many files.
        """
        if not any(follows_files(request, verb, database, collection) for verb in verbs):
            return request
        bucket = _Bucket(self, request, database, bucket_of(collection), is_for_read=Verb.WRITE not in verbs)
        named = extract_listed_ids(filter, "files_id", FILTERED_FILES_MAX)
        if named is None and (ids := extract_listed_ids(filter, "_id", FILTERED_FILES_MAX)) is not None:
            named = await bucket.find_files_of(collection, ids)
        files = await bucket.find_permitted(verbs, None if named is None else _index_ids(named))
        if request.at and files:
            files = await bucket.drop_reused_ids(files)
        permitted = build_file_filter(collection, [*files.values()])
        return _add_filters(request, {(verb, database, collection): permitted for verb in verbs})

    async def for_query(
        self, request: Request, database: str, collection: str, body: Mapping[str, Any], pending: Sequence[bytes | None]
    ) -> Request:
        """Like `for_filter`, for the body of a read and the collections that it joins."""
        if request.caller is None:
            return request
        filters = {collection: {"_id": {"$in": body["ids"]}} if "ids" in body else body.get("filter")}
        if stages := body.get("pipeline"):
            filters = {collection: stages[0].get("$match")} | dict.fromkeys(iter_joined_collections(stages))
        for name, condition in filters.items():
            if follows_files(request, Verb.READ, database, name):
                for command in filter(None, pending):
                    # Record the owner of the ids of the pending chunks first, so that the read finds them.
                    await self.authorize_pending(request, database, command)
                request = await self.for_filter(request, database, name, condition)
        return request

    async def find_first_file(self, request: Request, database: str, collection: str) -> JsonValue:
        """Return the id of the first file that the caller may read in a collection's bucket, or None."""
        return await _Bucket(self, request, database, bucket_of(collection), is_for_read=True).find_first_file()

    async def authorize_pending(self, request: Request, database: str, pending: bytes) -> bytes:
        """Return `authorize_writes` for a transaction's pending writes. Their owner records last until it commits."""
        if limits_writes(request, database, commands.bulk_size(pending)[0]):
            request, _ = await self._admit(request, database, list_writes(pending), is_trial=True)
        return authorize_writes(request, database, pending)

    @asynccontextmanager
    async def writing(self, request: Request, database: str, writes: Sequence[DocumentWrite]) -> AsyncIterator[Request]:
        """Record the owners for some writes, yield the request to derive their guards from, and then clean up."""
        permitted, touched = await self._admit(request, database, writes, is_trial=False)
        try:
            yield permitted
        except RaftdocError as error:
            # Safety: keep the owner records if the write may still be applied.
            if error.outcome != "unknown":
                await _release_all(touched)
            raise
        await _release_all(touched)

    async def release(self, request: Request, database: str, bucket: str, file: JsonValue) -> None:
        """Release the owner record of a file whose chunks the garbage collector has deleted."""
        await _Bucket(self, request, database, bucket).release(_index_ids([file]))

    async def _admit(
        self, request: Request, database: str, writes: Sequence[DocumentWrite], *, is_trial: bool
    ) -> tuple[Request, list[tuple[_Bucket, FileIds]]]:
        """Return the request that permits the writes, and the files whose owner records they may make unnecessary."""
        filters, touched = dict[tuple[Verb, str, str], Any](), list[tuple[_Bucket, FileIds]]()
        collections = dict.fromkeys(write.collection for write in writes)
        for name in collections:
            if not limits_writes(request, database, [name]):
                continue
            bucket = _Bucket(self, request, database, bucket_of(name))
            own = [write for write in writes if write.collection == name]
            created = _index_ids(_id_of(write) for write in own if creates_document(write.step))
            deleted = _index_ids(_id_of(write) for write in own if write.step[0] == StepKind.DELETE)
            if name.endswith(DEPENDENT_SUFFIXES):
                changed = [_id_of(write) for write in own if write.step[0] != StepKind.INSERT]
                old = _index_ids(await bucket.find_files_of(name, changed))
                files = await bucket.find_or_own(READ_AND_WRITE, _index_ids(_iter_stored(own, "files_id")), old)
                filters[Verb.WRITE, database, name] = build_file_filter(name, [*files.values()])
                touched.append((bucket, old if deleted else {}))
                continue
            await bucket.check_chunks_deletable(deleted)
            may_name = any(map(_may_set_name, own))
            if (may_name or deleted) and await bucket.can_own():
                files = await bucket.find_or_own((Verb.WRITE,), created, {})
                guard = await bucket.build_name_filter(own) if may_name else {}
                if denied := [id for key, id in created.items() if key not in files]:
                    guard["_id"] = {"$nin": denied}
                filters[Verb.WRITE, database, name] = guard or ALL_DOCUMENTS
                # If the writes include a deletion note, the garbage collector deletes the chunks.
                if not is_trial and bucket.upkeep not in collections:
                    await _run_for_each(bucket.take_over, await bucket.find_permitted(READ_AND_WRITE, deleted))
                touched.append((bucket, created | deleted))
        return _add_filters(request, filters), touched


class _Bucket:
    """The files and owner records of one bucket, read with the node's own rights on behalf of one request."""

    def __init__(
        self, access: ChunkAccess, request: Request, database: str, name: str, *, is_for_read: bool = False
    ) -> None:
        # Safety: a stale lookup could let a write take an id that is in use.
        self._is_stale = is_for_read and request.consistency == "stale"
        self._files_max = FILTERED_READ_FILES_MAX if is_for_read else FILTERED_FILES_MAX
        self._access, self._request, self._database = access, request, database
        self.files, self.chunks, self.upkeep = name + FILES_SUFFIX, name + CHUNKS_SUFFIX, name + UPKEEP_SUFFIX

    async def find_files_of(self, collection: str, ids: Sequence[JsonValue]) -> list[JsonValue]:
        """Return the `files_id` of the stored documents with these ids."""
        found = await self._find_among(collection, {}, "files_id", ids)
        return [each["files_id"] for each in found if "files_id" in each]

    async def find_permitted(self, verbs: Sequence[Verb], among: FileIds | None, *, is_past: bool = False) -> FileIds:
        """Return the files for which the caller has all verbs, or an owner record. `among` is None for all files."""
        if among == {}:
            return {}
        if among is not None and len(among) > self._files_max:
            raise self._too_many_files_error()
        granted, find = self._build_granted_filter(verbs), partial(self._find_ids, is_past=is_past)
        files = await self._find_owned(among, is_past=is_past)
        # Read the files last: an upload writes its file before it releases its owner record.
        for key in await find(self.files, {"$nor": [granted]}, files):
            del files[key]
        files |= await find(self.files, granted, among)
        if len(files) <= self._files_max:
            return files
        if among is None and not await self._find(self.chunks, {"files_id": {"$exists": True}}, "_id", 1):
            return {}
        raise self._too_many_files_error()

    async def find_first_file(self) -> JsonValue:
        found = await self._find(self.files, self._build_granted_filter((Verb.READ,)), "_id", 1)
        return found[0]["_id"] if found else None

    def _build_granted_filter(self, verbs: Sequence[Verb]) -> dict[str, Any]:
        """Return a filter for the files on which the caller has all of the verbs."""
        permits = [_rights_of(self._request).get_permit(verb, self._database, self.files) for verb in verbs]
        return {"$and": [{} if isinstance(each, AllDocuments) else each or {"$nor": [{}]} for each in permits]}

    def _too_many_files_error(self) -> AccessDenied:
        return AccessDenied(
            f"your rights to {self.chunks} depend on {self.files}, so this request can cover the chunks of at most "
            f"{self._files_max} files: select fewer by files_id"
        )

    async def drop_reused_ids(self, files: FileIds) -> FileIds:
        """Return the files without those whose id had another user's chunks in the request's snapshot."""
        then = await self.find_permitted((Verb.READ,), files, is_past=True)
        return {key: id for key, id in files.items() if key in then or not await self._has_chunks(id, is_past=True)}

    async def find_or_own(self, verbs: Sequence[Verb], new: FileIds, old: FileIds) -> FileIds:
        """Return the permitted files among `new` and `old`, after taking the unused ids in `new`."""
        files = await self.find_permitted(verbs, new | old)
        missing = {key: id for key, id in new.items() if key not in files}
        await _run_for_each(self.own_if_unused, missing)
        files |= await self.find_permitted(verbs, missing)
        return files

    async def build_name_filter(self, writes: Sequence[DocumentWrite]) -> dict[str, Any]:
        """Return a filter that a written file document must match, so that it cannot take another user's file name.

        The filter lists the allowed names instead of the forbidden ones. So it also rejects a name that an update
        computes, which cannot be checked in advance.
        """
        names = {name for name in _iter_stored(writes, "filename") if isinstance(name, str)}
        may_read = _rights_of(self._request).is_allowed(Verb.READ, self._database, self.files)
        foreign = [self._build_granted_filter(READ_AND_WRITE if may_read else (Verb.WRITE,))]
        taken = {"filename": {"$in": sorted(names - {""})}, "$nor": foreign}
        found = await self._find(self.files, taken, "filename", FILTERED_FILES_MAX)
        if len(found) >= FILTERED_FILES_MAX:
            names.clear()
        # Remove the names that other users' files have. If a `filename` is an array, each element counts as a name.
        for value in [each["filename"] for each in found]:
            names.difference_update(map(str, value if isinstance(value, list) else [value]))
        # Always permit a file's current name, even if an administrator has given another user's file the same name.
        changed = [_id_of(write) for write in writes if write.step[0] != StepKind.INSERT]
        stored = await self._find_among(self.files, self._build_granted_filter((Verb.WRITE,)), "filename", changed)
        names |= {name for each in stored if isinstance(name := each.get("filename"), str)}
        unnamed = {"filename": {"$not": {"$type": ["string", "array"]}}}
        return {"$or": [{"filename": {"$in": sorted({"", *names})}}, unnamed]}

    async def can_own(self) -> bool:
        """Return whether writing a file document needs an owner record. Without a collection of chunks, it does not."""
        if _must_own(_rights_of(self._request), self._database, self.files):
            with suppress(NotFound):
                return bool(await self._dispatch(rpcs.COLLECTION, self.chunks))
        return False

    async def check_chunks_deletable(self, files: FileIds) -> None:
        """Raise AccessDenied if one of the caller's files has a chunk that a write filter on the chunks protects."""
        if writable := _chunk_filter_of(_rights_of(self._request), self._database, self.files):
            ids = [*(await self.find_permitted((Verb.WRITE,), files)).values()]
            if ids and await self._find(self.chunks, {"files_id": {"$in": ids}, "$nor": [writable]}, "_id", 1):
                raise AccessDenied(f"you may not delete this file: your right write in {self.chunks} does not cover it")

    async def own_if_unused(self, file: JsonValue) -> None:
        """Take an id that has no file and no chunks. An old record for such an id was abandoned, and is replaced."""
        if await self._has_file(file) or await self._has_chunks(file):
            return
        stored = None
        with suppress(NotFound):
            stored = await self._dispatch(rpcs.GET, self.upkeep, _owner_record_id(file))
        recorded_ms = None if stored is None else orjson.loads(stored.body).get("claimed_ms")
        if not isinstance(recorded_ms, int) or abs(self._access.wall_ms() - recorded_ms) > FILE_KEPT_MS:
            with suppress(PreconditionFailed):
                await self._put_owner_record(file, if_match=stored and stored.revision, if_none_match=stored is None)

    async def take_over(self, file: JsonValue) -> None:
        if await self._has_chunks(file):
            await self._put_owner_record(file, if_match=None, if_none_match=False)

    async def release(self, files: FileIds) -> None:
        """Delete the owner records of those files that exist, or that have no chunks."""
        await _run_for_each(self._release_one, files)

    async def _release_one(self, file: JsonValue) -> None:
        id = _owner_record_id(file)
        with suppress(NotFound, PreconditionFailed):
            stored = await self._dispatch(rpcs.GET, self.upkeep, id)
            # Safety: another user's owner record may precede a write that is still under way.
            user = CLUSTER_USER if self._request.caller is None else self._request.caller.name
            if stored is None or user not in (CLUSTER_USER, orjson.loads(stored.body).get("uploader")):
                return
            if await self._has_file(file) or not await self._has_chunks(file):
                await self._write(id, commands.delete(self.upkeep, id, if_match=stored.revision))

    async def _find_owned(self, among: FileIds | None, *, is_past: bool) -> FileIds:
        own: JsonValue = {"uploader": _rights_of(self._request).name}
        ids = None if among is None else map(_owner_record_id, among.values())
        records = await self._find_among(self.upkeep, own, "files_id", ids, is_past=is_past)
        # Safety: users can write to this collection, but only documents whose `files_id` they already have rights to.
        named = [(record["_id"], record["files_id"]) for record in records if "files_id" in record]
        return _index_ids(file for id, file in named if can_be_id(file) and id == _owner_record_id(file))

    async def _put_owner_record(self, file: JsonValue, *, if_match: int | None, if_none_match: bool) -> None:
        id, user = _owner_record_id(file), _rights_of(self._request).name
        record = encode_json({"_id": id, "files_id": file, "uploader": user, "claimed_ms": self._access.wall_ms()})
        await self._write(id, commands.put(self.upkeep, id, record, if_match=if_match, if_none_match=if_none_match))

    async def _write(self, id: str, command: bytes) -> None:
        own = self._access.dispatcher.internal_subrequest(self._request)
        await self._access.write(own, self._database, command, collection=self.upkeep, document=id)

    async def _has_file(self, file: JsonValue) -> bool:
        return bool(await self._find(self.files, {"_id": {"$eq": file}}, "_id", 1))

    async def _has_chunks(self, file: JsonValue, *, is_past: bool = False) -> bool:
        return bool(await self._find(self.chunks, {"files_id": {"$eq": file}}, "_id", 1, is_past=is_past))

    async def _find_ids(self, collection: str, filter: JsonValue, among: FileIds | None, *, is_past: bool) -> FileIds:
        ids = None if among is None else among.values()
        found = await self._find_among(collection, filter, "_id", ids, is_past=is_past)
        return _index_ids(each["_id"] for each in found)

    async def _find_among(
        self, collection: str, filter: JsonValue, field: str, ids: Iterable[JsonValue] | None, *, is_past: bool = False
    ) -> list[dict[str, Any]]:
        """Like `_find`, among the documents with these ids. Without ids, stop once there are too many."""
        if ids is None:
            return await self._find(collection, filter, field, self._files_max + 1, is_past=is_past)
        found, remaining = list[dict[str, Any]](), iter(ids)
        while batch := [*islice(remaining, LOOKUP_PAGE_SIZE)]:
            narrowed = {"$and": [{"_id": {"$in": batch}}, filter]}
            found += await self._find(collection, narrowed, field, len(batch), is_past=is_past)
        return found

    async def _find(
        self, collection: str, filter: Any, field: str, limit: int, *, is_past: bool = False
    ) -> list[dict[str, Any]]:
        """Return the id and one field of the matching documents, now or in the request's snapshot."""
        body = {"filter": filter, "projection": {field: 1}, "limit": min(limit, LOOKUP_PAGE_SIZE)}
        body["collation"] = specification_of(None)
        read, found = parse_find(body), list[dict[str, Any]]()
        while True:
            query = PreparedRead.from_request(read, make_find_work)
            try:
                page = await self._dispatch(rpcs.QUERY, collection, query, None, is_past=is_past)
            except NotFound as error:
                if error.what != "collection":
                    raise
                return []
            found += map(orjson.loads, page.documents)
            if page.after is None or len(found) >= limit:
                return found
            read = read._replace(query=resume_query_after(read.query, page.after))

    async def _dispatch(self, kind: RpcKind[Any], *arguments: Any, is_past: bool = False) -> Any:
        own = self._access.dispatcher.internal_subrequest(self._request)._replace(
            at=self._request.at if is_past else ()
        )
        if self._is_stale:
            own = own._replace(consistency="stale", min_index=self._request.min_index)
        return await self._access.dispatcher.dispatch(kind, own, self._database, *arguments)


def _must_own(rights: Rights, database: str, files: str) -> bool:
    """Return whether the caller may write file documents, and could gain rights to chunks by creating one."""
    writable = rights.get_permit(Verb.WRITE, database, files)
    if isinstance(writable, AllDocuments):
        return rights.follows_files(Verb.READ, database, bucket_of(files) + CHUNKS_SUFFIX)
    return writable is not None


def _chunk_filter_of(rights: Rights, database: str, files: str) -> dict[str, Any] | None:
    """Return the write filter that the caller's grants put on the chunks themselves, if any."""
    writable = rights.get_granted_permit(Verb.WRITE, database, bucket_of(files) + CHUNKS_SUFFIX)
    return None if isinstance(writable, AllDocuments) else writable


def _rights_of(request: Request) -> Rights:
    assert request.caller is not None
    return request.caller.rights


def _add_filters(request: Request, filters: Mapping[tuple[Verb, str, str], Any]) -> Request:
    assert request.caller is not None
    return request._replace(caller=request.caller.with_rights(request.caller.rights.with_file_filters(filters)))


def _owner_record_id(file: JsonValue) -> str:
    """Return the id of a file's owner record. It is a hash, because the file's id may have the maximum length."""
    return "claim-" + blake2b(id_key(check_id(file)), digest_size=16).hexdigest()


def _index_ids(values: Iterable[JsonValue]) -> FileIds:
    return {id_key(check_id(value)): value for value in values if can_be_id(value)}


def _id_of(write: DocumentWrite) -> JsonValue:
    return decode_key(write.step[1])[0]


def _may_set_name(write: DocumentWrite) -> bool:
    """Return whether a write may set a file's `filename`. If in doubt, return True."""
    if write.update is None or creates_document(write.step):
        return bool(write.step[0] != StepKind.DELETE)
    return not write.update.startswith(b"{") or b"filename" in write.update


def _iter_stored(writes: Iterable[DocumentWrite], field: str) -> Iterator[JsonValue]:
    """Yield each constant that the writes store in `field`. Values that an update computes are not included."""
    for write in writes:
        for text in (*write.step[2:], write.update):
            if isinstance(text, bytes) and text.startswith(b"{"):
                fields = decode_named_fields(text, {field, "$set", "$setOnInsert"})
                for each in (fields, fields.get("$set"), fields.get("$setOnInsert")):
                    if isinstance(each, dict) and field in each:
                        yield each[field]


async def _release_all(touched: Iterable[tuple[_Bucket, FileIds]]) -> None:
    for bucket, files in touched:
        # The write's outcome stands. An owner record that stays behind expires: see `_Bucket.own_if_unused`.
        with suppress(RaftdocError):
            await bucket.release(files)


async def _run_for_each(act: Callable[[JsonValue], Awaitable[None]], files: FileIds) -> None:
    ids = [*files.values()]
    for start in range(0, len(ids), CONCURRENT_RECORDS_MAX):
        await fan_out(map(act, ids[start : start + CONCURRENT_RECORDS_MAX]))
