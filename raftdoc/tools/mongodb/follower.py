"""Keeps a new database in step with a MongoDB that is written to.

A change only says where to look: the follower reads that document again, and stores what it finds. It never does two
things at once, so a later read is never overwritten by an earlier one. That makes it harmless to apply a change twice,
or before the scan has reached its document. A collection that is dropped or renamed is dropped here, and whatever has
its name is copied anew.

So the *note*, which stores the progress in the cluster, needs little. A collection that exists here has all documents
up to the token, except the one that the note names. A collection that does not exist here is still to be copied.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import Final, NamedTuple

from raftdoc.errors import RaftdocError
from raftdoc.tools.backup.manifest import StoredCollection, have_same_forms
from raftdoc.tools.backup.records import Record
from raftdoc.tools.mongodb.documents import key_of, plain_record, record_of
from raftdoc.tools.mongodb.forms import Listed, form_of
from raftdoc.tools.mongodb.misfits import Misfits
from raftdoc.tools.mongodb.source import Change, Changes, Source
from raftdoc.tools.mongodb.target import Target
from raftdoc.tools.progress import Progress

CATCH_UP_S: Final = 2.0
"""How often long work stops for the changes, and notes its progress. So the oplog need not outlast that work."""


class State(NamedTuple):
    """The progress of a copy, as its note in the cluster stores it. The names of the fields are a format."""

    source: str
    parts: int
    token: str | None = None
    """All changes up to here are applied. None: the source has no change streams."""
    collection: str | None = None
    """The one that is being copied."""
    last: str | None = None
    """The key of its last copied document, in hexadecimal digits."""


def fitting(listed: Iterable[Listed], misfits: Misfits) -> dict[str, StoredCollection]:
    """Return the collections that fit, by name, without the indexes and validators that do not."""
    now_ms = time.time_ns() // 1_000_000
    found = [misfits.collection(each.name, form_of(each, now_ms)) for each in listed]
    return {each.name: each for each in found if each is not None}


def is_view(collection: StoredCollection) -> bool:
    return "view_on" in collection.options


def is_time_series(collection: StoredCollection) -> bool:
    """Return whether MongoDB has neither changes nor an index of ids for a collection."""
    return "time_series" in collection.options


def pages_of(
    source: Source, collection: StoredCollection, after: bytes | None = None
) -> AsyncGenerator[list[bytes], None]:
    """Yield the documents of a collection: those after a key, if it has an order of ids."""
    if is_time_series(collection):
        return source.pages_as_stored(collection.name)
    return source.pages_by_id(collection.name, after)


class Follower:
    def __init__(
        self,
        source: Source,
        changes: Changes | None,
        target: Target,
        state: State,
        misfits: Misfits,
        progress: Progress,
    ) -> None:
        self.source = source
        self.target = target
        self.misfits = misfits
        self.progress = progress
        self.has_changes = changes is not None
        self._changes = changes
        self._state = self._noted = state
        self._caught_up_s = time.monotonic()
        self._aligned: dict[str, StoredCollection] = {}
        self._present: set[str] = set()
        self.collections: dict[str, StoredCollection] = {}
        """Those of the source, when they were listed last."""
        self.change_count = 0
        """The changes that were applied, those of options and indexes too."""
        self.compared: set[str] = set()
        """The collections whose documents were compared since they were copied."""
        self.suspects: dict[str, set[bytes]] = defaultdict(set)
        """The keys of documents that differed, and have not changed since."""
        self.skipped: dict[str, set[bytes]] = defaultdict(set)
        """The keys of documents that do not fit. A comparison finds all of them."""

    async def resume(self) -> None:
        """Continue from the stored progress."""
        self._present = set(await self.target.counts())
        for name in await self.target.views():
            await self.forget(name)
        if self._state.collection is not None and (
            self._state.last is None or self._state.collection not in self._present
        ):
            await self.forget(self._state.collection)
        await self.catch_up()

    def has(self, name: str) -> bool:
        return name in self._present

    async def forget(self, name: str) -> None:
        """Drop a collection, so that the next `copy_all` copies it again."""
        if name in self._present:
            await self.target.drop(name)
        self._present.discard(name)
        self.compared.discard(name)
        for known in (self._aligned, self.suspects, self.skipped):
            known.pop(name, None)
        if self._state.collection == name:
            self._state = self._state._replace(collection=None, last=None)

    async def _note(self) -> None:
        if self._state != self._noted:
            await self.target.new.note(self._state._asdict())
            self._noted = self._state

    # Collections ------------------------------------------------------------------------------------

    async def copy_all(self) -> None:
        """Copy the missing collections, and give all their options and indexes. Streams report none of that."""
        self.collections = fitting(await self.source.listed(), self.misfits)
        self.misfits.check()
        for name in self._present - self.collections.keys():
            self.change_count += 1
            await self.forget(name)
        missing = [name for name in self.collections if name not in self._present]
        for name in missing if self._state.collection is None else [self._state.collection, *missing]:
            self.change_count += 1
            await self._copy(name)
        await self._align()

    async def _copy(self, name: str) -> None:
        # Safety: the name may have passed on since the listing, and the change that says so is applied already.
        collection = fitting(await self.source.listed(name), self.misfits).get(name)
        self.misfits.check()
        if collection is None:
            await self.forget(name)
            return
        self.collections[name] = collection
        if is_view(collection):
            await self.forget(name)
            return
        if self._state.collection != name:
            self._state = self._state._replace(collection=name, last=None)
            await self._note()
            await self.target.begin(collection)
            self._present.add(name)
        await self._copy_documents(collection)
        self._state = self._state._replace(collection=None, last=None)
        await self._note()

    async def _copy_documents(self, collection: StoredCollection) -> None:
        name, last = collection.name, self._state.last
        count = 0 if last is None else (await self.target.counts())[name]
        total = await self.source.estimate(name)
        self.progress.begin(f"documents of {name} copied", count)
        async with aclosing(pages_of(self.source, collection, None if last is None else bytes.fromhex(last))) as pages:
            async for page in pages:
                records = self.misfits.records(name, page)
                self.misfits.check()
                await self.target.new.add(records)
                if not is_time_series(collection):
                    self._state = self._state._replace(last=key_of(page[-1]).hex())
                count += len(page)
                self.progress.show(count, count / max(1, total))
                await self.catch_up_if_due()
                if name not in self._present:
                    return

    async def _align(self) -> None:
        """Set the options and indexes that the source has changed, or that were in the way of a document."""
        new = self.target.new
        if new.has_lifted:
            self._aligned.clear()
        there = [each for each in self.collections.values() if is_view(each) or each.name in self._present]
        changed = [each for each in there if not self._is_aligned(each)]
        if not changed:
            return
        self.change_count += 1
        await new.settle()
        # Views go together, because an old definition could form a cycle with a new one.
        differing = await new.align([each for each in there if is_view(each) or each in changed])
        self._present |= {each.name for each in there}
        self._aligned |= {each.name: each for each in changed}
        for name in differing:
            await self.forget(name)

    def _is_aligned(self, collection: StoredCollection) -> bool:
        return collection.name in self._aligned and have_same_forms([collection], [self._aligned[collection.name]])

    @property
    def aligned(self) -> list[StoredCollection]:
        """The collections that have got their options and indexes."""
        return [*self._aligned.values()]

    async def retry_indexes(self) -> None:
        """Rebuild the indexes that have failed. A build may have seen documents of different moments."""
        self._aligned.clear()
        await self._align()

    @property
    def has_all(self) -> bool:
        """Whether every listed collection is here, with its options and indexes."""
        return self._aligned.keys() == self.collections.keys() and not self.target.new.has_lifted

    # Changes ----------------------------------------------------------------------------------------

    async def catch_up_if_due(self) -> None:
        if time.monotonic() - self._caught_up_s >= CATCH_UP_S:
            await self.catch_up()

    async def catch_up(self) -> None:
        """Apply every write that the source has acknowledged so far, and note the progress."""
        if self._changes is not None:
            async with aclosing(self._changes.until(await self.source.now())) as batches:
                async for batch in batches:
                    await self._apply(batch)
                    self._state = self._state._replace(token=self._changes.token)
                    await self._note()
        await self._note()
        self._caught_up_s = time.monotonic()

    async def _apply(self, batch: Sequence[Change]) -> None:
        self.change_count += len(batch)
        written: dict[str, set[bytes]] = defaultdict(set)
        for name, key in batch:
            # MongoDB does not report the drop of a view, whose name a collection may have now.
            if key is None or (name in self._aligned and is_view(self._aligned[name])):
                await self.forget(name)
            else:
                written[name].add(key)
        for name in written.keys() & self._present:
            await self._read_again(name, written[name])

    async def _read_again(self, name: str, keys: set[bytes]) -> None:
        """Store the documents with these keys as the source has them now."""
        self.suspects[name] -= keys
        self.skipped[name] -= keys
        # Deletions go first. Another document may have got the unique value of a deleted one, or an equal id.
        async with aclosing(self.source.pages_of(name, [*keys], only_ids=True)) as pages:
            there = {key_of(raw) async for page in pages for raw in page}
        await self.target.new.take(_deletions(name, keys - there))
        async with aclosing(self.source.pages_of(name, [*keys & there])) as pages:
            async for page in pages:
                await self.target.new.take([*self.records_by_key(name, page).values()])
        await self.target.new.take(_deletions(name, keys & self.skipped[name]))

    def records_by_key(self, name: str, page: Iterable[bytes]) -> Mapping[bytes, Record]:
        """Return the records of the documents that fit, and remember the others."""
        found = {}
        for raw in page:
            if (record := self.misfits.record(name, raw)) is None:
                self.skipped[name].add(key_of(raw))
            else:
                found[key_of(raw)] = record
        self.misfits.check()
        return found


def _deletions(name: str, keys: Iterable[bytes]) -> list[Record]:
    records = []
    for key in keys:
        # A document whose id does not fit was never stored.
        with suppress(RaftdocError):
            records.append(plain_record("delete", name, record_of(name, key).id))
    return records
