"""Keeps a new database in sync with a MongoDB that is being written to.

A change event only identifies a document: the follower reads that document again, and stores what it finds. The
follower never does two things concurrently, so an older read never overwrites a newer one. That makes it harmless to
apply a change twice, or before the scan has reached its document. A collection that is dropped or renamed is dropped in
the copy, and whatever now has its name is copied from scratch.

So the checkpoint, which is stored in the cluster, is small. A collection that exists in the copy has all documents up
to the resume token, except the one collection that the checkpoint names. Any other collection is still to be copied.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from itertools import groupby
from typing import Final, NamedTuple

from bson.timestamp import Timestamp

from raftdoc.database.backups.options import SECOND_MS
from raftdoc.gateway.options.time_series import BUCKETS_PREFIX
from raftdoc.tools.backup.manifest import StoredCollection, have_same_definitions
from raftdoc.tools.mongodb.change_stream import ChangeStream, MongoChangeEvent
from raftdoc.tools.mongodb.documents import extract_id, extract_key, make_id_records, storage_key
from raftdoc.tools.mongodb.forms import (
    MongoCollectionInfo,
    is_capped,
    is_time_series,
    is_view,
    translate_collection,
    with_time_index,
)
from raftdoc.tools.mongodb.misfits import IncompatibilityReport
from raftdoc.tools.mongodb.source import MongoSource
from raftdoc.tools.mongodb.target import MigrationTarget
from raftdoc.tools.progress import Progress

CATCH_UP_S: Final = 2.0
"""How often a scan pauses to apply changes and store a checkpoint, so that the oplog need not outlast the scan."""


class MongoCopyCheckpoint(NamedTuple):
    """The checkpoint of a copy. The names of the fields are a stored format."""

    source: str
    parts: int
    token: str | None = None
    """All changes up to this resume token are applied. None if the source has no change streams."""
    collection: str | None = None
    """The collection that is being copied."""
    last: str | None = None
    """The key of its last copied document, in hexadecimal."""


@dataclass(slots=True)
class CollectionTracking:
    """What this run knows about a collection of the copy. The next run rebuilds it by comparing the collection."""

    is_compared: bool = False
    source_count: int = 0
    """How many documents the last full comparison found in the source."""
    suspects: dict[bytes, bytes] = field(default_factory=dict)
    """The keys of documents that differed and have had no change event since, by `storage_key`."""
    duplicates: set[bytes] = field(default_factory=set)
    """The keys that several documents of the source have. The copy has none of those documents."""
    last_order: int | None = None
    """In a capped collection, the position of the newest insert. None if the documents are not in insertion order."""
    changed_buckets_s: set[int] = field(default_factory=set)
    """In a time series, the start times of the buckets that have changed since they were last compared."""


def select_compatible(
    listed: Iterable[MongoCollectionInfo], misfits: IncompatibilityReport
) -> dict[str, StoredCollection]:
    """Return the collections that fit, by name, without the indexes and validators that do not."""
    now_ms = time.time_ns() // 1_000_000
    found = [misfits.filter_collection(each.name, translate_collection(each, now_ms)) for each in listed]
    return {each.name: each for each in found if each is not None}


def scan(
    source: MongoSource, collection: StoredCollection, after: bytes | None = None
) -> AsyncGenerator[list[bytes], None]:
    """Yield the documents after a key. A time series has no index on `_id`, so its scan always starts over."""
    if is_time_series(collection):
        return source.pages_in_natural_order(collection.name)
    return source.pages_by_id(collection.name, after)


class MongoFollower:
    def __init__(
        self,
        source: MongoSource,
        stream: ChangeStream | None,
        target: MigrationTarget,
        state: MongoCopyCheckpoint,
        misfits: IncompatibilityReport,
        progress: Progress,
        catch_up_s: float = CATCH_UP_S,
    ) -> None:
        self.source = source
        self.stream = stream
        self.target = target
        self.misfits = misfits
        self.progress = progress
        self._state = self._stored_state = state
        self._catch_up_s = catch_up_s
        self._caught_up_s = time.monotonic()
        self._aligned: dict[str, StoredCollection] = {}
        """The options and indexes that the collections of the copy were last given."""
        self.present: dict[str, CollectionTracking] = {}
        """The collections and views that exist in the copy."""
        self.collections: dict[str, StoredCollection] = {}
        """The collections and views of the source, as of the last listing."""
        self.change_count = 0
        self.written: set[str] = set()
        """The collections that the application has changed since the caller last cleared this set."""

    async def resume(self) -> None:
        """Continue from the checkpoint."""
        self.present = {name: CollectionTracking() for name in await self.target.fetch_document_counts()}
        for name in await self.target.list_views():
            await self.drop_for_recopy(name)
        if self._state.collection is not None and (
            self._state.last is None or self._state.collection not in self.present
        ):
            await self.drop_for_recopy(self._state.collection)
        # Safety: the stream starts after writes that a majority may not have yet. The scan must not miss them.
        await self.catch_up_fully()

    async def drop_for_recopy(self, name: str) -> None:
        """Drop a collection from the copy, so that the next `copy_all` copies it again."""
        if self.present.pop(name, None) is not None:
            await self.target.drop(name)
        self._aligned.pop(name, None)
        if self._state.collection == name:
            self._state = self._state._replace(collection=None, last=None)

    async def _checkpoint(self) -> None:
        if self._state != self._stored_state:
            await self.target.new.note(self._state._asdict())
            self._stored_state = self._state

    # Collections ------------------------------------------------------------------------------------

    async def _list_collections(self) -> None:
        """Update `collections`, and add those whose definitions have changed to `written`."""
        before, self.collections = (
            self.collections,
            select_compatible(await self.source.list_collections(), self.misfits),
        )
        self.misfits.check()
        self.written |= before.keys() ^ self.collections.keys()
        self.written |= {
            name
            for name, each in self.collections.items()
            if not have_same_definitions([each], [before.get(name, each)])
        }

    async def copy_all(self) -> None:
        """Copy the missing collections, and update all options and indexes. The stream reports none of these."""
        await self._list_collections()
        for name in self.present.keys() - self.collections.keys():
            await self.drop_for_recopy(name)
        missing = [name for name in self.collections if name not in self.present]
        for name in missing if self._state.collection is None else [self._state.collection, *missing]:
            await self._copy_collection(name)
        await self._sync_definitions()

    async def _copy_collection(self, name: str) -> None:
        # Safety: another collection may have taken the name since the listing, and that event may be applied already.
        collection = select_compatible(await self.source.list_collections(name), self.misfits).get(name)
        self.misfits.check()
        if collection is not None:
            self.collections[name] = collection
        if collection is None or is_view(collection):
            await self.drop_for_recopy(name)
            return
        if self._state.collection != name:
            self._state = self._state._replace(collection=name, last=None)
            await self._checkpoint()
            await self.target.create_collection(collection)
            self.present[name] = CollectionTracking()
        await self._copy_documents(collection)
        self._state = self._state._replace(collection=None, last=None)
        await self._checkpoint()

    async def _copy_documents(self, collection: StoredCollection) -> None:
        name, last = collection.name, self._state.last
        count = 0 if last is None else (await self.target.fetch_document_counts())[name]
        total = await self.source.estimate_count(name)
        self.progress.begin(f"documents of {name} copied", count)
        async with aclosing(scan(self.source, collection, None if last is None else bytes.fromhex(last))) as pages:
            while name in self.present and (page := await anext(pages, None)):
                records = self.misfits.convert_documents(name, page)
                self.misfits.check()
                await self.target.new.add(records)
                if not is_time_series(collection):
                    self._state = self._state._replace(last=extract_key(page[-1]).hex())
                count += len(page)
                self.progress.show(count, count / max(1, total))
                await self.catch_up_if_due()

    async def _sync_definitions(self) -> None:
        """Set the options and indexes that changed in the source, or were removed after rejecting a write."""
        new = self.target.new
        if new.has_lifted:
            self._aligned.clear()
        there = [each for each in self.collections.values() if is_view(each) or each.name in self.present]
        changed = [each for each in there if not self._has_synced_definition(each)]
        if not changed:
            return
        await new.wait_for_writes()
        # All views are set together, because an old definition could form a cycle with a new one.
        differing = await new.sync_definitions(
            [with_time_index(each) for each in there if is_view(each) or each in changed]
        )
        for each in there:
            self.present.setdefault(each.name, CollectionTracking())
        self._aligned |= {each.name: each for each in changed}
        for name in differing:
            await self.drop_for_recopy(name)

    def _has_synced_definition(self, collection: StoredCollection) -> bool:
        return collection.name in self._aligned and have_same_definitions(
            [collection], [self._aligned[collection.name]]
        )

    @property
    def synced_collections(self) -> list[StoredCollection]:
        """The collections of the copy that have their options and indexes."""
        return [*self._aligned.values()]

    @property
    def missing_collections(self) -> list[str]:
        """The listed collections that the copy lacks, because the source has replaced them since."""
        return [name for name in self.collections if name not in self._aligned]

    async def restore_indexes(self) -> None:
        """Create the indexes that have failed, or that were removed because they rejected a write."""
        self._aligned.clear()
        await self._sync_definitions()

    # Changes ----------------------------------------------------------------------------------------

    async def catch_up_if_due(self) -> None:
        if time.monotonic() - self._caught_up_s >= self._catch_up_s:
            await self.catch_up()

    async def catch_up(self) -> None:
        """Apply the changes that the stream can report without waiting, and store a checkpoint."""
        if self.stream is not None:
            await self._apply_until(self.stream, await self.source.fetch_cluster_time(), waits=False)
        await self._checkpoint()
        self._caught_up_s = time.monotonic()

    async def catch_up_fully(self) -> None:
        """Apply every write that the source has acknowledged so far."""
        if self.stream is not None:
            await self._apply_until(self.stream, await self.source.fetch_barrier_time(), waits=True)

    async def find_later_writes(self) -> set[str]:
        """Return the collections that the application has changed since the last catch-up.

        The changes are not applied, so the follower cannot continue afterwards. Its checkpoint stays valid.
        """
        await self._list_collections()
        if self.stream is not None:
            async with aclosing(self.stream.read_until(await self.source.fetch_barrier_time(), waits=True)) as batches:
                async for batch in batches:
                    for name, run in groupby(batch, key=lambda change: change.collection):
                        changes, series = list(run), name.removeprefix(BUCKETS_PREFIX)
                        keys = {change.key for change in changes if change.key is not None}
                        if name == series:
                            is_expiry = await self._are_expirations(name, changes, keys)
                        else:
                            expires = (
                                series in self.collections and "expire_after_s" in self.collections[series].options
                            )
                            is_expiry = expires and all(change.operation == "delete" for change in changes)
                        if series in self.collections and not is_expiry:
                            self.written.add(series)
        return self.written

    async def _apply_until(self, stream: ChangeStream, until: Timestamp, *, waits: bool) -> None:
        async with aclosing(stream.read_until(until, waits=waits)) as batches:
            async for batch in batches:
                await self._apply(batch)
                self._state = self._state._replace(token=stream.token)
                await self._checkpoint()

    async def _apply(self, batch: Sequence[MongoChangeEvent]) -> None:
        self.change_count += len(batch)
        writes: dict[str, list[MongoChangeEvent]] = defaultdict(list)
        for change in batch:
            self.source.advance_read_time(change.time)
            name = change.collection.removeprefix(BUCKETS_PREFIX)
            # MongoDB may not report the drop of a view, whose name a collection can have now.
            if change.key is None or (name in self._aligned and is_view(self._aligned[name])):
                self.written.add(name)
                await self.drop_for_recopy(name)
            elif name not in self.present:
                # The collection is skipped as a misfit, or the next listing will find it.
                continue
            elif name != change.collection:
                self.present[name].changed_buckets_s.add(_bucket_start_s(change.key))
            else:
                writes[name].append(change)
        for name in writes.keys() & self.present.keys():
            await self._apply_writes(name, writes[name])

    async def _apply_writes(self, name: str, changes: Sequence[MongoChangeEvent]) -> None:
        keys = {change.key for change in changes if change.key is not None}
        if name not in self.written and not await self._are_expirations(name, changes, keys):
            self.written.add(name)
        existing = await self.recopy_documents(name, keys)
        tracking = self.present[name]
        if tracking.last_order is None:
            return
        # A document loses its position if it is deleted and stored again: that happens when the type of its id changes,
        # when it competes for a unique value, and when it does not fit for a while.
        has_unique = any(index.get("unique") for index in self.collections[name].indexes)
        is_updated = any(change.operation in ("update", "replace") for change in changes)
        if is_updated and (existing - keys or has_unique or self.misfits.has_any):
            tracking.last_order = None
        else:
            inserted = [change.key for change in changes if change.operation == "insert" and change.key is not None]
            tracking.last_order = await self.append_in_order(name, inserted, tracking.last_order)

    async def _are_expirations(self, name: str, changes: Sequence[MongoChangeEvent], keys: set[bytes]) -> bool:
        if name not in self.collections or any(change.operation != "delete" for change in changes):
            return False
        # A cluster time has the whole seconds of the primary's clock.
        now_ms = (changes[-1].time.time + 1) * SECOND_MS
        return not await self.target.new.has_unexpired(
            self.collections[name], make_id_records("delete", name, keys), now_ms
        )

    async def recopy_documents(self, name: str, keys: set[bytes]) -> set[bytes]:
        """Store the documents with these ids as the source has them now, and return their current keys."""
        tracking, new = self.present[name], self.target.new
        existing = await self.source.existing_keys(name, keys)
        duplicates = await self.source.duplicate_keys(name, keys) if self.source.is_sharded else set()
        self.misfits.add_duplicates(name, duplicates)
        self.misfits.check()
        tracking.duplicates = tracking.duplicates - keys - existing | duplicates
        if tracking.suspects:
            for record in make_id_records("delete", name, keys | existing):
                tracking.suspects.pop(storage_key(record.id), None)
        # Deletions go first. Another document may have taken the unique value of a deleted one, or an equal id.
        await new.take(make_id_records("delete", name, keys - existing | duplicates))
        async with aclosing(self.source.pages_by_keys(name, existing - duplicates)) as pages:
            async for page in pages:
                records = [self.misfits.convert_document(name, raw) for raw in page]
                self.misfits.check()
                unfit = [extract_key(raw) for raw, record in zip(page, records, strict=True) if record is None]
                await new.take([*make_id_records("delete", name, unfit), *filter(None, records)])
        return existing

    async def append_in_order(self, name: str, keys: Sequence[bytes], last_order: int) -> int:
        """Number documents of a capped collection from `last_order + 1` on, and return the last number."""
        records = make_id_records("replace", name, keys)
        placed = [record._replace(order=order) for order, record in enumerate(records, last_order + 1)]
        await self.target.new.restore_insertion_order(name, placed)
        return last_order + len(placed)

    def is_unordered(self, collection: StoredCollection) -> bool:
        """Return whether a capped collection of the copy still has to be put in insertion order."""
        tracking = self.present.get(collection.name)
        return is_capped(collection) and tracking is not None and tracking.last_order is None


def _bucket_start_s(key: bytes) -> int:
    """Return the time with which a bucket's ObjectId begins: that of its oldest measurement, rounded down."""
    return int.from_bytes(extract_id(key).binary[:4], "big")
