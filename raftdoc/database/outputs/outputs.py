"""Writes what a pipeline returned to a collection.

What a pipeline returns is at most 16 MiB, and so is what it can write.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from hashlib import blake2b
from typing import Final, TypeVar

import orjson

from raftdoc.access.grants import Verb
from raftdoc.database.access.permits import filter_of
from raftdoc.database.outcomes import error_of
from raftdoc.database.outputs.asked import Output
from raftdoc.database.outputs.merging import Made, Merging, key_of, verbs_of
from raftdoc.database.outputs.progress import ALL, BEGUN, Progress, Written
from raftdoc.database.outputs.unique_values import UniqueValues
from raftdoc.database.requests import Request
from raftdoc.database.store import Store, ensure_collection
from raftdoc.database.transactions.asked import TransactionWrite
from raftdoc.database.writes.bulk_writes import BulkItem
from raftdoc.document import DocumentId, document_of, encode_json, encode_key, id_key, id_text, with_id
from raftdoc.errors import Conflict, DuplicateKey, InvalidRequest, NotFound, PreconditionFailed, RaftdocError, TooLarge
from raftdoc.limits import ATOMIC_BATCH_BYTES_MAX, KIB, LIST_LIMIT_MAX, MIB
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.asked import Asked
from raftdoc.statemachine import update_steps
from raftdoc.statemachine.update_steps import ATOMIC_STEPS_MAX, MISSING, Mode

T = TypeVar("T")

MERGED_AT_ONCE: Final = 1000
"""Documents in one of several steps: with more, other writes of the database would wait, and conflicts cost more."""
MERGED_BYTES_AT_ONCE: Final = MIB
SLICE_BYTES: Final = 64 * KIB
"""Of documents that are parsed before others have their turn: some milliseconds."""
SLICE_COUNT: Final = 500
"""The same where only their ids are looked at."""
BULK_COUNT: Final = 4000
"""Writes that are handed on at once."""
_FIRST: Final = b"\0"
_ROUND: Final = slice(1, 5)
"""The bytes of a place that count the earlier documents with the same key."""


class Outputs:
    def __init__(self, store: Store) -> None:
        self._store = store

    def check(self, request: Request, output: Output) -> None:
        """Refuse what cannot be, before the pipeline is done.

        Raises:
            AccessDenied: the caller may not write there.
            Unfinished: the database is being restored.
        """
        for verb in verbs_of(output):
            filter_of(request, verb, output.database, output.collection)
        self._store.refuse_unfinished(output.database)

    async def earlier(self, request: Request, output: Output, *, bytes_max: int) -> Written | None:
        """Return what an earlier request with the same idempotency key has done; None: not all of it.

        Raises:
            KeyReused: the key belongs to another request.
        """
        return await Progress(self._store, request, output, bytes_max).earlier()

    async def write(
        self,
        request: Request,
        output: Output,
        documents: Sequence[bytes],
        *,
        new_id: Callable[[int], DocumentId],
        bytes_max: int,
    ) -> Written:
        """Write the documents. `new_id` returns the id of one that has none, by its position.

        Raises:
            DuplicateKey, UpdateRefused: a document is there, or is missing, against what the stage says.
            RaftdocError: what refused a write. Its outcome says whether others were done.
        """
        progress = Progress(self._store, request, output, bytes_max)
        try:
            made = await _made(output, documents, new_id, bytes_max)
            await progress.find()
            if output.name == "$merge":
                await self._merge(progress, made, Merging(self._store, request, output, bytes_max))
            elif progress.place != ALL:
                async with progress.alone():
                    await self._replace_all(progress, output, made, bytes_max)
            return await progress.finish()
        except RaftdocError as error:
            if error.pointer is None or not error.pointer.startswith(output.pointer):
                # It leads into a write, and the request has none.
                error.pointer = output.pointer
            if progress.written and error.outcome == "not_applied":
                error.outcome = "unknown"
                error.detail += f"; {progress.written} writes were already done"
                if output.is_fed_back:
                    error.detail += f", and the pipeline reads {output.collection}: it cannot be continued"
                elif output.name == "$out" and progress.place != ALL:
                    error.detail += ": if you send the request again, it begins again, and needs time for all writes"
                elif request.idempotency is not None:
                    error.detail += ": send the same request with the same key, and it continues from there"
            raise

    # $merge ---------------------------------------------------------------------------------------

    async def _merge(self, progress: Progress, made: list[Made], merging: Merging) -> None:
        await merging.check_index()
        places = [each.place for each in made]
        count, count_max, refused = MERGED_AT_ONCE, MERGED_AT_ONCE, b""
        while (start := bisect_right(places, progress.place)) < len(made):
            try:
                step, writes = await merging.step(_step(made[start : start + count]))
            except (DuplicateKey, InvalidRequest):
                # Safety: the stage may have met what another attempt has just written for these documents.
                await progress.find()
                if progress.place < places[start]:
                    raise
                continue
            if not writes:
                progress.place = step[-1].place
                continue
            try:
                await progress.commit(writes, ALL if step[-1] is made[-1] else step[-1].place)
            except TooLarge:
                # The documents that are there count too, and so do the entries of indexes.
                # Safety: not every refusal uses up its key, and other attempts look no further than a free one.
                await progress.find_again()
                if progress.place < places[start]:
                    if len(step) == 1:
                        raise
                    count = count_max = len(step) // 2
            except (PreconditionFailed, NotFound, DuplicateKey) as error:
                if not _is_overtaken(error, merging.index):
                    raise
                if isinstance(error, DuplicateKey) and len(step) == 1:
                    if refused == step[0].place:
                        # It was looked for again, and is still not one that this document can be merged into.
                        raise
                    refused = step[0].place
                # Somebody has changed one of the documents since it was read. The fewer there are, the rarer is that.
                count = max(1, len(step) // 2)
            else:
                count = min(2 * count, count_max)

    # $out -----------------------------------------------------------------------------------------

    async def _replace_all(self, progress: Progress, output: Output, made: list[Made], bytes_max: int) -> None:
        put, kept, byte_count = list[BulkItem](), set[bytes](), 0
        async for each in _paced(made):
            key = id_key(each.id)
            put.append(BulkItem(each.id, update_steps.replace(key, each.text, upsert=True), None, len(each.text)))
            kept.add(key)
            byte_count += len(each.text)
        clears = False
        """Whether the old documents go first, also those that are written again."""
        is_too_large = byte_count > ATOMIC_BATCH_BYTES_MAX
        # Safety: another attempt may have another result. So this one begins again if the other has done a step.
        while await progress.begin():
            gone, again, old = list[BulkItem](), list[BulkItem](), await self._ids(progress, output)
            async for id in _paced(old or []):
                key = id_key(id)
                (again if key in kept else gone).append(BulkItem(id, update_steps.delete(key), None, 0))
            if not put and not gone:
                if old is not None or await self._create(progress, output):
                    await progress.end()
                continue
            steps = [*gone, *(again if clears else ()), *put]
            if len(steps) > ATOMIC_STEPS_MAX or is_too_large:
                unique = await self._unique_values(progress, output, made) if old else UniqueValues([])
                if output.is_fed_back:
                    await progress.note(BEGUN)
                await self._replace_slowly(progress, output, put, gone, again, unique, bytes_max)
                continue
            try:
                await progress.commit([TransactionWrite(output.collection, item) for item in steps], ALL)
            except TooLarge:
                # Only apply knows the sizes of the old documents, and the entries of indexes.
                await progress.find_again()
                is_too_large = True
            except NotFound as error:
                if not _is_overtaken(error):
                    raise
            except DuplicateKey as error:
                if clears or error.index is None:
                    raise
                # A unique value may go from one document to another, and both are there before and after.
                clears = True

    async def _create(self, progress: Progress, output: Output) -> bool:
        """Create the collection. Return False if another client has created it meanwhile, with other options."""
        with progress.writing() as asked:
            return await ensure_collection(self._store, asked, output.database, output.collection, {})

    async def _replace_slowly(
        self,
        progress: Progress,
        output: Output,
        put: list[BulkItem],
        gone: list[BulkItem],
        again: list[BulkItem],
        unique: UniqueValues,
        bytes_max: int,
    ) -> None:
        """Write the new documents before the others are deleted. To do it again does no harm, except where the pipeline
        reads them.

        Raises:
            NotFound: the database was deleted on the way, with what was written until then.
            Conflict: the collection was dropped or renamed on the way.
        """
        home = self._store.home_of(output.database)
        taken, collection_id = list[BulkItem](), await self._collection_id(progress, output)
        if collection_id is None:
            # The first document creates the collection.
            taken = await self._steps(progress, output, put[:1], DuplicateKey.code, bytes_max)
            put, collection_id = put[1:], await self._collection_id(progress, output)
        taken += await self._steps(progress, output, put, DuplicateKey.code, bytes_max)
        if taken and gone and progress.may_go_on:
            done = await self._hand_over(progress, output, await self._handovers(progress, output, unique, gone, taken))
            gone = [item async for item in _paced(gone) if id_key(item.id) not in done]
            taken = [item async for item in _paced(taken) if id_key(item.id) not in done]
        await self._steps(progress, output, gone, MISSING, bytes_max)
        # An old document had the same value under a unique index.
        taken = await self._steps(progress, output, taken, DuplicateKey.code, bytes_max)
        # These have values of each other: they are written at once, when their old ones are gone.
        keys = {id_key(item.id) for item in taken}
        steps = [*[item for item in again if id_key(item.id) in keys], *taken] if taken else []
        byte_count = sum(item.byte_count for item in taken)
        if len(steps) > ATOMIC_STEPS_MAX or byte_count > ATOMIC_BATCH_BYTES_MAX:
            await self._steps(progress, output, taken, "", bytes_max)
            steps = []
        # Only the writes are bound to the database. The next read may reach another one with its name.
        if self._store.home_of(output.database) != home:
            raise NotFound("database", output.database)
        if progress.may_go_on and await self._collection_id(progress, output) != collection_id:
            advice = "A second run would read only that part" if output.is_fed_back else "Run the pipeline again"
            raise Conflict(
                f"{output.collection} was dropped or renamed while $out wrote to it, and may have only a part of the "
                f"result. {advice}",
                outcome="unknown",
            )
        await progress.end([TransactionWrite(output.collection, item) for item in steps])

    async def _unique_values(self, progress: Progress, output: Output, made: list[Made]) -> UniqueValues:
        """Return the unique values of the new documents. Raises as `UniqueValues.add` does."""
        request, indexes = self._store.own_request(progress.step().deadline_ns), []
        with _unless_missing():
            indexes = await self._store.list_indexes(request, output.database, output.collection)
        unique = UniqueValues(status.info.definition for status in indexes)
        if unique.has_index:
            async for each in _parsed_in_slices(progress, made, lambda each: len(each.text)):
                unique.add(each)
        return unique

    async def _handovers(
        self, progress: Progress, output: Output, unique: UniqueValues, gone: list[BulkItem], taken: list[BulkItem]
    ) -> list[list[BulkItem]]:
        """Return lists of writes: each deletes old documents, and then writes the new one that takes their values."""
        deletions = {id_key(item.id): item async for item in _paced(gone)}
        puts = {id_key(item.id): item async for item in _paced(taken)}
        before: dict[bytes, list[BulkItem]] = {}
        with _unless_missing():
            async for page in self._pages(progress, output, {}):
                async for text in _parsed_in_slices(progress, page, len):
                    old = orjson.loads(text)
                    if (deletion := deletions.get(id_key(old["_id"]))) is None:
                        continue
                    successors = [before.setdefault(key, []) for key in sorted(unique.successors(old)) if key in puts]
                    if successors:
                        successors[0].append(deletion)
        return [[*before[key], puts[key]] for key in sorted(before)]

    async def _hand_over(self, progress: Progress, output: Output, handovers: list[list[BulkItem]]) -> set[bytes]:
        """Do each list of writes within one step, unless it is refused. Return the id keys of the writes that are done.

        Safety: a request that broke off between a deletion and the write of the successor would leave neither document.
        """
        done, start = set[bytes](), 0
        count = max(1, MERGED_AT_ONCE // 2)
        while progress.may_go_on and (some := handovers[start : start + count]):
            items = [item for handover in some for item in handover]
            try:
                if not await progress.commit([TransactionWrite(output.collection, item) for item in items], BEGUN):
                    continue
                done.update(id_key(item.id) for item in items)
            except (DuplicateKey, NotFound, TooLarge) as error:
                await progress.find_again()
                if isinstance(error, TooLarge) and len(some) > 1:
                    count = len(some) // 2
                    continue
            start += len(some)
        return done

    async def _collection_id(self, progress: Progress, output: Output) -> int | None:
        """Return the id of the collection that has the name now; None: there is no such collection."""
        request = self._store.own_request(progress.step().deadline_ns)
        try:
            return (await self._store.collection_info(request, output.database, output.collection)).id
        except NotFound as error:
            if error.what != "collection":
                raise
            return None

    async def _steps(
        self, progress: Progress, output: Output, items: list[BulkItem], passed: str, bytes_max: int
    ) -> list[BulkItem]:
        """Do the writes of `_bulk` in steps, so that none of them comes after another attempt was answered."""
        if not progress.has_key:
            return await self._bulk(progress, output, items, passed, bytes_max)
        left, start, count = list[BulkItem](), 0, MERGED_AT_ONCE
        while progress.may_go_on and (some := items[start : start + count]):
            try:
                if not await progress.commit([TransactionWrite(output.collection, item) for item in some], BEGUN):
                    continue
            except (DuplicateKey, InvalidRequest, NotFound) as error:
                # Safety: not every refusal uses up its key, and other attempts look no further than a free one.
                await progress.find_again()
                if isinstance(error, TooLarge) and len(some) > 1:
                    count = len(some) // 2
                    continue
                while progress.may_go_on and not await progress.commit([], BEGUN):
                    # Only a step tells other attempts that this one writes.
                    pass
                if progress.may_go_on:
                    # A transaction names only the first write that is refused.
                    left += await self._bulk(progress, output, some, passed, bytes_max)
            start += len(some)
        return left

    async def _bulk(
        self, progress: Progress, output: Output, items: list[BulkItem], passed: str, bytes_max: int
    ) -> list[BulkItem]:
        """Do writes that stand for themselves. Return those that were refused with the code `passed`."""
        left = []
        for start in range(0, len(items), BULK_COUNT):
            some = items[start : start + BULK_COUNT]
            await progress.keep_lease()
            with progress.writing() as asked:
                bulk = await self._store.write_bulk(
                    asked, output.database, output.collection, some, mode=Mode.UNORDERED, bytes_max=bytes_max
                )
            progress.written += sum(result.code == "ok" for result in bulk.results)
            for item, result in zip(some, bulk.results, strict=True):
                if result.code == passed:
                    left.append(item)
                elif result.code != "ok":
                    names = {"collection": output.collection, "document": id_text(item.id)}
                    raise error_of(result.code, names, result.reason)
        return left

    async def _ids(self, progress: Progress, output: Output) -> list[DocumentId] | None:
        """Return the ids of all documents that are to be replaced; None: there is no collection."""
        try:
            pages = self._pages(progress, output, {"projection": {"_id": 1}})
            return [orjson.loads(document)["_id"] async for page in pages for document in page]
        except NotFound as error:
            if error.what != "collection":
                raise
            return None

    async def _pages(
        self, progress: Progress, output: Output, options: dict[str, object]
    ) -> AsyncIterator[list[bytes]]:
        """Yield all documents that are to be replaced, as a query with these options returns them."""
        writable = filter_of(progress.step(), Verb.WRITE, output.database, output.collection)
        read = requests.parse_find({"filter": writable, "limit": LIST_LIMIT_MAX, **options})
        while True:
            await progress.keep_lease()
            # Those that the caller may write, though he may not read them: as in a merge, he is shown nothing.
            request = progress.step()
            request.caller = self._store.own_request(request.deadline_ns).caller
            page = await self._store.run_query(
                request, output.database, output.collection, Asked.of(read, answers.find_work), max_time_ms=None
            )
            yield page.documents
            if page.after is None:
                return
            read = replace(read, query=requests.go_on(read.query, page.after))


async def _made(
    output: Output, documents: Sequence[bytes], new_id: Callable[[int], DocumentId], bytes_max: int
) -> list[Made]:
    """Return the documents as they are stored, in the order in which all attempts write them.

    They come in rounds: the first document of each key, then the second one of each, and so on.

    Raises:
        DuplicateKey: $out has two with one id.
    """
    made: list[list[Made]] = [[] for _ in range(256)]
    seen: dict[bytes, int] = {}
    byte_count = 0
    for position, text in enumerate(documents):
        value = orjson.loads(text)
        parsed = document_of(value, bytes_max=bytes_max)
        id = new_id(position) if parsed.id is None else parsed.id
        if not output.is_by_id:
            # Not as JSON: 1 and 1.0 find the same document, so they have to keep their order.
            key = encode_key(key_of(output, value))
        elif parsed.id is None:
            # Each attempt gives it another id, but its place has to stay the same, whatever else the pipeline returns
            # by then. No key of an id begins so.
            alike = _FIRST + blake2b(parsed.normal, digest_size=16).digest()
            same = seen[alike] = seen.get(alike, -1) + 1
            key = alike + same.to_bytes(4, "big")
        else:
            key = id_key(id)
        if output.name == "$out" and key in seen:
            detail = f"the pipeline has returned two documents with the _id {id_text(id)}"
            raise DuplicateKey(detail, key=encode_json({"_id": id}).decode())
        number = seen[key] = seen.get(key, -1) + 1
        digest = blake2b(key, digest_size=16).digest()
        place = _FIRST + number.to_bytes(4, "big") + digest
        made[digest[0]].append(Made(place, id, with_id(parsed.normal, id), has_own_id=parsed.id is not None))
        byte_count += len(text)
        if byte_count >= SLICE_BYTES:
            byte_count = 0
            await asyncio.sleep(0)
    rounds: dict[bytes, list[Made]] = {}
    for some in made:
        # Nothing else runs while a list is sorted.
        async for each in _paced(sorted(some)):
            rounds.setdefault(each.place[_ROUND], []).append(each)
        await asyncio.sleep(0)
    return [each for name in sorted(rounds) for each in rounds[name]]


async def _paced(items: Iterable[T]) -> AsyncIterator[T]:
    """Yield the items, with a pause for others now and then."""
    for place, item in enumerate(items, 1):
        yield item
        if not place % SLICE_COUNT:
            await asyncio.sleep(0)


async def _parsed_in_slices(progress: Progress, items: Iterable[T], size: Callable[[T], int]) -> AsyncIterator[T]:
    """Yield documents that the caller parses, with pauses for others and for the lease."""
    byte_count = 0
    async for item in _paced(items):
        yield item
        byte_count += size(item)
        if byte_count >= SLICE_BYTES:
            byte_count = 0
            await progress.keep_lease()
            await asyncio.sleep(0)


@contextmanager
def _unless_missing() -> Iterator[None]:
    """Leave the block if the collection does not exist."""
    try:
        yield
    except NotFound as error:
        if error.what != "collection":
            raise


def _step(made: Sequence[Made]) -> Sequence[Made]:
    """Return the first documents, as many as one step can have. In one round, no two find the same one."""
    byte_count = 0
    for position, each in enumerate(made):
        byte_count += len(each.text)
        if each.place[_ROUND] != made[0].place[_ROUND] or (position and byte_count > MERGED_BYTES_AT_ONCE):
            return made[:position]
    return made


def _is_overtaken(error: RaftdocError, index: str | None = None) -> bool:
    """Return whether a write was refused only because its document was changed after it was read.

    `index`: the unique one by which documents are found; None: they are found by their ids.
    """
    if isinstance(error, NotFound):
        return error.what == "document"
    return not isinstance(error, DuplicateKey) or error.index in (None, index)
