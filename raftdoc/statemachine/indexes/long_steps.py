"""Long steps of an index build: the leader computes their index entries once, and sends them through the Raft log.

Reading and decoding the documents is most of the work of a step. The leader has to read them anyway, to find the end of
the step. So it also computes their entries, and the replicas only have to store them.

A write can enter the log between the leader's read and the step. So the step carries the collection's digest at the
time of the read. If the digest differs when the step is applied, the replicas ignore the leader's entries and compute
their own. Either way they store the same bytes.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, repeat
from operator import add
from typing import Final, NamedTuple

from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES, weigh_document
from raftdoc.levels import Feature
from raftdoc.limits import INDEX_LONG_STEP_DOCUMENTS_MAX, INDEX_STEP_BYTES_MAX, KIB, PIECE_BYTES
from raftdoc.statemachine.collection import DOCUMENT_HEADER, Collection, strip_headers
from raftdoc.statemachine.effort import STORED_ENTRY_EFFORT
from raftdoc.statemachine.indexes.batches import NARROW_BYTES_DIVISOR, compute_step_batch
from raftdoc.statemachine.indexes.reads import IndexBuild, scale_step_documents
from raftdoc.statemachine.indexes.records import CollectionIndex, measure_entries
from raftdoc.statemachine.staging import DIGEST_BYTES, DIGEST_MASK, StagedWrites, digest_of_all
from raftdoc.storage.engine import KeyValueBatch
from raftdoc.storage.keyspace import prefix_stop

BATCH_BYTES: Final = 48 * KIB
"""The leader decodes a step's documents in batches of this size, so that the decoded objects stay in the CPU cache."""


class StepEntries(NamedTuple):
    """The index entries of a build step, in the form that BUILD_INDEX carries."""

    documents_digest: bytes
    """The digest of the whole collection at the time when the leader read the step's documents."""
    document_count: int
    keys: list[bytes]
    """The keys, sorted for faster writes. They omit the index's prefix, which differs between replicas."""
    values: list[bytes]
    digest: bytes
    room_bytes: int
    multikey_paths: tuple[bool, ...]

    def is_current(self, collection: Collection) -> bool:
        return int.from_bytes(self.documents_digest) == collection.digest


class LongStep:
    """A step that the leader will propose. Create it on the event loop, and call `compute` once, in any thread."""

    def __init__(self, staged: StagedWrites, collection: Collection, index: CollectionIndex, build: IndexBuild) -> None:
        """`staged` is a read-only view of the applied state."""
        self._staged, self._prefix = staged, collection.prefix
        self._documents_max = scale_step_documents(collection, build.ref, INDEX_LONG_STEP_DOCUMENTS_MAX)
        # Copy the index record. The copy gets its own key maker, because `compute` may run in another thread. The
        # copy's key prefix is empty, because the keys are sent through the log without the prefix.
        self._index = index._replace(maker=index.definition.create_key_maker(), prefix=b"")
        self._index_prefix = index.prefix
        # Safety: take the digest and open the scan in one step. A scan sees the state as of its creation, so the digest
        # then describes the scanned documents.
        self._digest = collection.digest.to_bytes(DIGEST_BYTES)
        self._scan = staged.engine.scan(self._prefix + build.built_to, prefix_stop(self._prefix))
        self._stop: bytes | None = None

    def compute(self, level: int) -> tuple[bytes | None, StepEntries | None]:
        """Return the id key at which the step ends (None at the end of the collection), and the step's entries.

        The entries are None if each replica must compute them itself when it applies the step.
        """
        index, id_start, document_count, room_bytes = self._index, len(self._prefix), 0, 0
        is_computed = level >= Feature.PRECOMPUTED_STEPS and not index.definition.prepare_unique
        entries: dict[bytes, bytes] = {}
        for keys, values in self._iter_batches():
            if not is_computed:
                continue
            id_keys, count_before = [key[id_start:] for key in keys], len(entries)
            batch = compute_step_batch(self._staged, index, id_keys, strip_headers(values))
            if batch is not None:
                entries |= batch.entries
                index.record_multikey_paths(batch.multikey_paths)
                document_count, room_bytes = document_count + len(keys), room_bytes + batch.room_bytes
            # Give up if two batches have produced the same key, which is a duplicate in a unique index.
            is_computed = batch is not None and len(entries) == count_before + len(batch.entries)
        if not is_computed or measure_entries(entries) > PIECE_BYTES:
            return self._stop, None
        keys = sorted(entries)
        values = [*map(entries.__getitem__, keys)]
        digest = (digest_of_all(keys, values, self._index_prefix) & DIGEST_MASK).to_bytes(DIGEST_BYTES)
        multikey_paths = index.definition.multikey_paths
        return self._stop, StepEntries(self._digest, document_count, keys, values, digest, room_bytes, multikey_paths)

    def _iter_batches(self) -> Iterator[KeyValueBatch]:
        """Yield the step's stored documents in batches, and set `_stop` if another document follows them."""
        keys: list[bytes] = []
        values: list[bytes] = []
        names, bytes_left = self._index.maker.source_fields, NARROW_BYTES_DIVISOR * INDEX_STEP_BYTES_MAX
        batch_end = max(0, bytes_left - BATCH_BYTES)
        for key, value in islice(self._scan, self._documents_max):
            if (size := len(value)) > WIDE_DOCUMENT_BYTES:
                weight = size if names is None else weigh_document(value[DOCUMENT_HEADER.size :], names)
                size = NARROW_BYTES_DIVISOR * weight
            if (bytes_left := bytes_left - size) < batch_end and keys:
                if bytes_left < 0:
                    self._stop = key[len(self._prefix) :]
                    break
                yield keys, values
                keys, values, batch_end = [], [], max(0, bytes_left - BATCH_BYTES)
            keys.append(key)
            values.append(value)
        else:
            self._stop = next((key[len(self._prefix) :] for key, _ in self._scan), None)
        yield keys, values


def try_store_step_entries(
    staged: StagedWrites, collection: Collection, index: CollectionIndex, step: StepEntries
) -> bool:
    """Store the entries that the leader has computed for a build step.

    Return False if the collection has changed since, or if the entries may violate a uniqueness constraint.
    """
    if not step.is_current(collection) or index.definition.prepare_unique:
        return False
    staged.charge_effort(len(step.keys) * STORED_ENTRY_EFFORT * (1 + index.definition.unique))
    entries = dict(zip(map(add, repeat(index.prefix), step.keys), step.values, strict=True))
    if index.definition.unique and not staged.are_keys_free([*entries]):
        return False
    staged.precomputed_key_count += len(entries)
    staged.index_bytes += step.room_bytes
    index.add_encoded_entries(staged.changes, entries, int.from_bytes(step.digest))
    index.record_multikey_paths(step.multikey_paths)
    index.documents_done += step.document_count
    return True
