"""Reads the documents that a split copies next from an old group to the new shards. Each step reads one snapshot.

A cursor records the progress: a position in the change log, and a *watermark*, the last document key that was scanned.
A step carries the current versions of the documents that were changed after that position, and then of the next
documents above the watermark (the *scan*). Only ids are taken from the log, so a step may safely be applied twice, or
after a later step was lost.

The scan has its own budget, STEP_BYTES or a third of the step, so writers cannot starve it. A document that is inserted
above the watermark is left to the scan, whose budget grows by the size of that document. So as long as the copy keeps
up with the log, each step reduces the amount that is left to scan, even while writers append to a collection.

With a shard key, a document goes to the shard that its key value hashes to. Its *binding*, the record by which its id
finds that shard, goes to the shard that the id hashes to. The key value can change, so versions of one document may
come from different old shards, in any order. Later versions always have higher revisions. So the new shards keep the
version with the highest revision, and a logged update or delete makes every new shard remove any older copy.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final, NamedTuple

import msgpack

from raftdoc.document.shard_hash import hash_of, place_of, shard_of, shard_of_place
from raftdoc.document.shard_keys import read_shard_value
from raftdoc.errors import InvalidDocument
from raftdoc.ids import Index
from raftdoc.limits import DOCUMENT_BYTES_CEILING, KIB, MIB
from raftdoc.statemachine.changes.log import LoggedChange, decode_change
from raftdoc.statemachine.changes.retention import entry_end_position
from raftdoc.statemachine.claims.keys import compute_claims
from raftdoc.statemachine.claims.table import CLAIM_KEY_BYTES
from raftdoc.statemachine.collection import DOCUMENT_HEADER, Collection, revision_of
from raftdoc.statemachine.commands.bindings import Places
from raftdoc.statemachine.resharding.retiring import placed_options
from raftdoc.statemachine.resharding.state import ALL_SCANNED, CopyCursor, stays_in_primary
from raftdoc.statemachine.shards.service import distribution_of
from raftdoc.storage.engine import EngineSnapshot
from raftdoc.storage.keyspace import (
    COLLECTION_ID_BYTES,
    HEAD_BYTES,
    GroupKeys,
    KeyKind,
    parse_change_position,
    prefix_stop,
)

STEP_BYTES: Final = 256 * KIB
"""The minimum size of the documents that one step scans. The step ends with the document that reaches it."""
CHANGED_BYTES_MAX: Final = 4 * MIB
"""How many bytes of changed documents one step takes from the log. Larger, so that the copy outpaces the writers."""
STEP_CHANGES_MAX: Final = 4096
STEP_LOG_BYTES_MAX: Final = 32 * MIB
"""The maximum number of records and bytes of the change log that a step reads. They are high because skipping a record
is much cheaper than copying it.
"""
SHARE_BYTES_MAX: Final = DOCUMENT_BYTES_CEILING + 512 * KIB
"""The maximum size of a step, all of whose documents may go to one shard in one command. A document that would exceed
it waits for the next step.
"""
DOCUMENT_OVERHEAD_BYTES: Final = 128
"""The overhead charged for each document, in addition to its size."""
CLAIM_BYTES: Final = CLAIM_KEY_BYTES + 6
"""The encoded size of a claim in a share, without the id key of its document."""


class CopyStep(NamedTuple):
    until: CopyCursor
    shares: tuple[bytes, ...]
    """One msgpack share for each new shard. It contains the documents, [[collection id, [id key, stored value or nil,
    ...]]]; their claims, [[table, claims]]; and the claim tables that the old group has. A table is a collection id and
    a table id. Only the tables of the step's collections are listed, and then those collections: [[id, name]]. If there
    are bindings, they follow: [[collection id, [id key, place or nil, ...]]]. From cluster version 7 on, a last element
    lists the collections that have or had a shard key. In those collections, a removed document has a revision instead
    of nil, and a binding is [place or nil, revision].
    """
    change_count: int
    """The number of changes that the step read."""
    read_bytes: int
    """The size of the changes that the step has read from the change log."""
    log_bytes: int
    """The size of the whole change log."""

    @property
    def is_at_log_end(self) -> bool:
        return self.until.position == entry_end_position(self.until.as_of)

    @property
    def is_complete(self) -> bool:
        """Whether applying this step brings the new shards up to the snapshot that it was read from."""
        return self.until.watermark == ALL_SCANNED and self.is_at_log_end


@dataclass(slots=True)
class _StepDocuments:
    """The documents collected for one step."""

    scan_bytes: int
    values: dict[int, dict[bytes, bytes | None]] = field(default_factory=dict)
    """The stored values by collection id and id key. None means that the document does not exist."""
    collections: dict[int, Collection] = field(default_factory=dict)
    superseded: dict[tuple[int, bytes], int] = field(default_factory=dict)
    """The revision of the last logged update or delete, by collection id and id key, in collections with a shard key.

    The new shards remove older copies of these documents.
    """
    byte_count: int = 0
    deferred_bytes: int = 0
    """The size of the inserts that were left to the scan."""
    change_count: int = 0
    read_bytes: int = 0
    revisions: dict[bytes, int] = field(default_factory=dict)
    """The stored revisions of the documents that were skipped because the log has a later change, by key."""

    @property
    def has_enough_changes(self) -> bool:
        return (
            self.change_count >= STEP_CHANGES_MAX
            or self.read_bytes >= STEP_LOG_BYTES_MAX
            or self.byte_count + self.deferred_bytes >= CHANGED_BYTES_MAX
        )

    def add(self, collection: Collection, id_key: bytes, value: bytes | None) -> bool:
        """Add a document if it fits. Return whether the step now contains it."""
        if id_key in self.values.get(collection.id, ()):
            return True
        byte_count = self.byte_count + _charged_bytes(collection, id_key, value or b"")
        if self.values and byte_count > SHARE_BYTES_MAX:
            return False
        self.values.setdefault(collection.id, {})[id_key], self.byte_count = value, byte_count
        self.collections[collection.id] = collection
        return True


class SplitExport:
    """A snapshot of an old group, for one copy step. It may be read in a thread. The creator must close it."""

    def __init__(
        self,
        snapshot: EngineSnapshot,
        keys: GroupKeys,
        collections: Mapping[str, Collection],
        index: Index,
        log_bytes: int,
        *,
        is_sharded: bool,
        has_free_ids: bool = True,
    ) -> None:
        self._snapshot = snapshot
        self._keys = keys
        self._collections = dict(collections)
        self._index = index
        self._log_bytes = log_bytes
        self._is_sharded = is_sharded
        self._has_free_ids = has_free_ids

    def read_step(
        self, since: CopyCursor, shard_count: int, scan_factor: int = 1, placing: Container[int] = ()
    ) -> CopyStep:
        """Return the step that follows a cursor. The change log must still have all changes after the cursor.

        `scan_factor` multiplies STEP_BYTES. `placing` has the ids of the collections whose new shard keys take effect
        with this split.

        Raises:
            InvalidDocument: a document that predates its collection's shard key has an invalid shard key value.
        """
        found = _StepDocuments(scan_bytes=STEP_BYTES * scan_factor)
        position = self._collect_changes(since, found)
        watermark = ALL_SCANNED if since.watermark == ALL_SCANNED else self._scan_documents(since.watermark, found)
        shares = self._partition_by_shard(found, shard_count, placing)
        until = CopyCursor(position, watermark, self._index)
        return CopyStep(until, shares, found.change_count, found.read_bytes, self._log_bytes)

    def close(self) -> None:
        self._snapshot.close()

    @cached_property
    def _moving_collections(self) -> dict[int, Collection]:
        """The collections whose documents move, by id. Computed lazily, because steps rarely need it after the scan."""
        collections = self._collections.values()
        return {each.id: each for each in collections if not stays_in_primary(each, is_sharded=self._is_sharded)}

    def _moving_collection(self, change: LoggedChange) -> Collection | None:
        collection = self._collections.get(change.collection)
        if collection is None or collection.id != change.collection_id:
            return self._moving_collections.get(change.collection_id)
        return None if stays_in_primary(collection, is_sharded=self._is_sharded) else collection

    def _collect_changes(self, since: CopyCursor, found: _StepDocuments) -> int:
        """Add the changed documents, and return the position that was reached in the log."""
        keys = self._keys
        for key, record in self._snapshot.scan(keys.change_key(since.position + 1), keys.kind_range(KeyKind.CHANGE)[1]):
            position = parse_change_position(key)
            if found.has_enough_changes or not self._add_change(
                decode_change(position, record)[0], since.watermark, found
            ):
                return position - 1
            found.change_count += 1
            found.read_bytes += len(key) + len(record)
        return entry_end_position(self._index)

    def _add_change(self, change: LoggedChange, watermark: bytes, found: _StepDocuments) -> bool:
        """Add a change's document, unless the scan or a later change covers it. Return False if it does not fit."""
        collection = self._moving_collection(change) if change.id_key else None
        if collection is None:
            return True
        key = self._keys.document_key(collection.id, change.id_key)
        # Safety: in a collection with a shard key, copy a delete or an update even if the scan has not reached its
        # document yet. A new shard may be ahead of this cursor and already have an old version of the document. That
        # version must be removed if the document was deleted, or if the update changed its shard key.
        may_move = self._has_free_ids and change.operation != "insert"
        if _has_shard_key(collection) and (change.document is None or may_move):
            is_known = (collection.id, change.id_key) in found.superseded
            if not is_known and not found.add(collection, change.id_key, self._snapshot.get(key)):
                return False
            found.superseded[collection.id, change.id_key] = change.revision
            return True
        if key[HEAD_BYTES:] > watermark and change.document is not None:
            if change.operation == "insert":
                found.deferred_bytes += _charged_bytes(collection, change.id_key, change.document)
            return True
        if found.revisions.get(key, 0) > change.revision:
            return True
        value = self._snapshot.get(key)
        if revision_of(value) > change.revision:
            # Skip it, so that a frequently written document is copied only once, at its last change.
            found.revisions[key] = revision_of(value)
            return True
        return found.add(collection, change.id_key, value)

    def _scan_documents(self, watermark: bytes, found: _StepDocuments) -> bytes:
        """Add the next documents above a watermark, and return the new watermark."""
        first_key = self._keys.prefix(KeyKind.DOCUMENT) + watermark + b"\0"
        enough_bytes = found.byte_count + found.deferred_bytes + max(found.scan_bytes, found.byte_count // 2)
        for _, collection in sorted(self._moving_collections.items()):
            start, stop = max(first_key, collection.prefix), prefix_stop(collection.prefix)
            for key, value in self._snapshot.scan(start, stop) if start < stop else ():
                if not found.add(collection, key[HEAD_BYTES + COLLECTION_ID_BYTES :], value):
                    return watermark
                watermark = key[HEAD_BYTES:]
                if found.byte_count >= enough_bytes:
                    return watermark
        return ALL_SCANNED

    def _partition_by_shard(
        self, found: _StepDocuments, shard_count: int, placing: Container[int]
    ) -> tuple[bytes, ...]:
        shares: list[dict[int, list[object]]] = [{} for _ in range(shard_count)]
        bindings: list[dict[int, list[object]]] = [{} for _ in range(shard_count)]
        places: dict[int, dict[bytes, int | None]] = {}
        versioned = [id_ for id_, each in found.collections.items() if self._has_free_ids and _has_shard_key(each)]
        for id_, documents in found.values.items():
            collection, is_versioned = found.collections[id_], id_ in versioned
            options = placed_options(collection, 0) if id_ in placing else collection.options
            near, _, shard_key = distribution_of(options)
            for id_key, value in documents.items():
                superseded = found.superseded.get((id_, id_key))
                revision = revision_of(value) or superseded or 0
                home = shard_of(hash_of(id_key, near), shard_count)
                own, told = home, range(home, home + 1)
                if shard_key is not None:
                    place = places.setdefault(id_, {})[id_key] = _find_place(collection, shard_key, value)
                    bindings[home].setdefault(id_, []).extend((id_key, (place, revision) if is_versioned else place))
                    own = home if place is None else shard_of_place(place, shard_count)
                    told = range(shard_count) if place is None or superseded is not None else range(own, own + 1)
                for shard in told:
                    sent = value if shard == own and value is not None else revision if is_versioned else None
                    shares[shard].setdefault(id_, []).extend((id_key, sent))
        tables = [
            (id_, ref.table_id)
            for id_, each in found.collections.items()
            for ref in compute_claims(each, (), includes_local=True)
        ]
        names = [(id_, each.name) for id_, each in found.collections.items()]
        claims = _compute_shard_claims(found, shard_count, places)
        encoded = []
        for share, its, bound in zip(shares, claims, bindings, strict=True):
            optional = [[*bound.items()], versioned] if versioned else [[*bound.items()]] if bound else []
            encoded.append(msgpack.packb(([*share.items()], its, tables, names, *optional)))
        return tuple(encoded)


def _has_shard_key(collection: Collection) -> bool:
    """Return whether a collection is distributed by a shard key now, or will be after a split."""
    return collection.shard_key is not None or collection.bindings is not None


def _find_place(collection: Collection, shard_key: str, stored: bytes | None) -> int | None:
    if stored is None:
        return None
    if (value := read_shard_value(stored[DOCUMENT_HEADER.size :], shard_key)) is None:
        raise InvalidDocument(
            f"a document of {collection.name} has an invalid value of the shard key {shard_key}: "
            "change or delete it, and begin the split again"
        )
    return place_of(value)


def _charged_bytes(collection: Collection, id_key: bytes, document: bytes) -> int:
    """Return how much a document counts towards the budgets of a step.

    A unique index on an array needs a claim for each element, and each claim repeats the id key. These claims can be
    many times as large as the document.
    """
    # An index that is being built does not know yet which of its fields have arrays.
    array_index_count = sum(
        definition.state == "building" or True in definition.multikey_paths
        for definition in [index.definition for index in collection.indexes]
        if definition.rejects_duplicates and definition.state != "failed"
    )
    claim_count = array_index_count and array_index_count * document.count(b",")
    # With a shard key, a binding repeats the id key.
    key_bytes = len(id_key) * (2 if collection.shard_key else 1)
    return DOCUMENT_OVERHEAD_BYTES + key_bytes + len(document) + claim_count * (CLAIM_BYTES + len(id_key))


def _compute_shard_claims(found: _StepDocuments, shard_count: int, places: Mapping[int, Places]) -> list[list[Any]]:
    """Return the claims that each new shard must store for a step's documents. Extra claims are harmless."""
    claims: list[dict[tuple[int, int], list[tuple[Any, ...]]]] = [{} for _ in range(shard_count)]
    for id_, documents in found.values.items():
        if not any(index.definition.rejects_duplicates for index in found.collections[id_].indexes):
            continue
        bodies = [(key, value[DOCUMENT_HEADER.size :]) for key, value in documents.items() if value is not None]
        # Also include the claims of *local* unique indexes, which contain the shard key. Such an index needs no claims
        # today, because equal keys are always in one shard. But that may no longer be true once the split has
        # redistributed the documents.
        for table, holdings in compute_claims(found.collections[id_], bodies, includes_local=True).items():
            for holding in holdings:
                its = claims[shard_of(hash_of(holding[0]), shard_count)]
                place = places[id_][holding[1]] if id_ in places else None
                its.setdefault((id_, table.table_id), []).append(holding if place is None else (*holding, place))
    return [[*each.items()] for each in claims]
