"""Finds the contents of documents at a past time, in a change log that keeps history.

The wanted version of a document is the old document in its first change after that time. Every group dates a
cross-shard transaction at its commit time, so either all groups include the transaction or none does. While history is
on, log times are advanced so that a commit is no earlier than any shard's PREPARE, and no later than any shard's
FINISH. The times of one document's changes therefore never decrease.

There are two special cases. If a shard applied a FINISH before history was on, the shard's history starts no earlier
than that transaction's commit. If one group's log time is too far behind another's to be advanced, reads at the times
between the two are rejected (`ChangeLog.unordered_ms`).

Times are operation times. The times of different groups are comparable only to the millisecond, so a read of a sharded
database must use the last operation time of a millisecond.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, islice, takewhile
from typing import Final, NamedTuple, TypeAlias

from raftdoc.document.shard_hash import HashRange
from raftdoc.document.shard_keys import read_shard_value
from raftdoc.errors import Compacted
from raftdoc.ids import REVISION_ORDINAL_BITS, GroupId
from raftdoc.limits import MIB
from raftdoc.statemachine.changes.log import NAME_CHANGES, ChangeView, LoggedChange, decode_transaction_tag
from raftdoc.statemachine.changes.retention import entry_end_position
from raftdoc.statemachine.changes.rewind import REWOUND_BYTES_MAX, REWOUND_DOCUMENTS_MAX, OldDocument, OldDocuments
from raftdoc.statemachine.operation_time import operation_time
from raftdoc.statemachine.shards.service import Distribution

CHANGES_PER_STEP: Final = 32
"""The number of changes that are decoded before the generator yields, so that the caller can pause.

Decoding this many takes about as long as scanning one batch of the history index.
"""
PAGE_DOCUMENTS: Final = 2000
PAGE_BYTES: Final = MIB
"""The size limits of a page. The page ends with the document that reaches either limit."""

OldPage: TypeAlias = tuple[list[tuple[bytes, bytes | None]], bytes | None]
"""Id keys with their old documents, and the id key after which the next page continues, or None at the end."""


class WantedCollection(NamedTuple):
    id: int
    id_keys: Collection[bytes] | None
    """The id keys of the wanted documents, or None for all documents."""


class PastChanges:
    """Reads one group's changes after a given time. The generators yield None where the caller may pause."""

    def __init__(self, view: ChangeView, group: GroupId, time: int) -> None:
        self._view, self._group, self._time = view, group, time
        self._end = entry_end_position(view.applied_index) + 1

    def find_old_documents(
        self, wanted: Mapping[str, WantedCollection], found: OldDocumentCollector
    ) -> Generator[OldDocuments | None]:
        """Add to `found` the version that each wanted document had at the snapshot time, if it has changed since.

        Yield None at each pause, and `found.documents` as the last item.

        Raises:
            Compacted: a collection was dropped or renamed since, or too many documents have changed.
        """
        yield from self._check_names(wanted)
        for name, (collection_id, listed) in wanted.items():
            after, id_keys = 0, {*(listed or ())}
            if listed is None:
                after = self._find_last_position()
                # The log and the history index each list all changed ids, so scan both in lockstep, and stop when
                # either ends. The log is shorter if the time is recent, and the index is shorter if few documents have
                # history.
                from_index = self._view.scan_changed_ids(collection_id, after, b"")
                for ids in chain.from_iterable(zip(self._scan_log(collection_id, after), from_index, strict=False)):
                    id_keys.update(ids)
                    _check_size(len(id_keys), 0)
                    yield None
            for id_key in id_keys:
                if (name, id_key) not in found.documents and (old := self._find_old(collection_id, id_key, after)):
                    found.add(name, id_key, old)
                yield None
        yield found.documents

    def read_page(
        self, name: str, wanted: WantedCollection, after_id: bytes, distribution: Distribution, span: HashRange
    ) -> Generator[OldPage | None]:
        """Yield a page of the old versions of changed documents, on behalf of a shard that did not exist at that time.

        A later split created that shard, and `span` is its hash range. An old version whose hash is outside the range
        is reported as None. Between the steps of the work, the generator yields None so that the caller can pause.

        Raises:
            Compacted: the collection was dropped or renamed since, or an old document has no valid shard key.
        """
        yield from self._check_names([name])
        batches: Iterable[list[bytes]]
        if wanted.id_keys is None:
            after = self._find_last_position()
            batches = self._view.scan_changed_ids(wanted.id, after, after_id)
        else:
            after, batches = 0, [sorted([id_key for id_key in wanted.id_keys if id_key > after_id])]
        page, byte_count = list[tuple[bytes, bytes | None]](), 0
        for ids in batches:
            for id_key in ids:
                if old := self._find_old(wanted.id, id_key, after):
                    is_inside = old.body and span.lo <= _hash_old_document(distribution, id_key, old.body) < span.hi
                    page.append((id_key, body := old.body if is_inside else None))
                    byte_count += len(id_key) + len(body or b"")
                yield (page, id_key) if len(page) >= PAGE_DOCUMENTS or byte_count >= PAGE_BYTES else None
            yield None
        yield page, None

    def _check_names(self, names: Collection[str]) -> Iterator[None]:
        for change in takewhile(self._is_later, self._view.read_versions(*NAME_CHANGES, self._end)):
            if (name := next(filter(change.is_in_collection, names), None)) is not None:
                raise Compacted(0, 0, f"the collection {name} was dropped, replaced or renamed after that time")
            yield None

    def _find_old(self, collection_id: int, id_key: bytes, after: int) -> OldDocument | None:
        """Return the version that a document had at `self._time`, or None if it has not changed since.

        This is a binary search over the document's changes after the position `after`. The changes up to that position
        must not be later than `self._time`.
        """
        scan = partial(self._view.scan_versions, collection_id, id_key)
        start, stop, found = after + 1, self._end, None
        while first := next(scan(start, stop), None):
            if self._is_later(first):
                found = first
                break
            last = next(scan(start, stop, reverse=True))
            if not self._is_later(last):
                break
            middle = next(scan((first.position + last.position + 1) // 2, stop))
            if self._is_later(middle):
                found, start, stop = middle, first.position + 1, middle.position
            else:
                found, start, stop = last, middle.position + 1, last.position
        return found and OldDocument(None if found.is_arrival else found.old, found.order)

    def _find_last_position(self) -> int:
        """Return the position of the last change that was logged at or before `self._time`.

        A change commits no later than it is logged, so all changes up to that position were also committed by then.
        """

        def precedes_later_change(position: int) -> bool:
            change = self._view.first_after(position)
            return change is None or self._logged_time(change) > self._time

        first = self._view.first_history_position
        return first + bisect_left(range(first, self._end), True, key=precedes_later_change)

    def _scan_log(self, collection_id: int, after: int) -> Iterator[list[bytes]]:
        """Yield in batches the id keys of a collection's changes after a position."""
        changes = ((each.collection_id, each.id_key) for each in self._view.scan(after))
        while step := [*islice(changes, CHANGES_PER_STEP)]:
            yield [id_key for its_collection, id_key in step if id_key and its_collection == collection_id]

    def _is_later(self, change: LoggedChange) -> bool:
        return (decode_transaction_tag(change.over_groups)[1] or self._logged_time(change)) > self._time

    def _logged_time(self, change: LoggedChange) -> int:
        return operation_time(self._group, change.position >> REVISION_ORDINAL_BITS, change.time_ms)


class OldDocumentCollector:
    """Collects the old documents for one read, and enforces its memory limits."""

    def __init__(self) -> None:
        self.documents: OldDocuments = {}
        self._byte_count = 0

    def add(self, collection: str, id_key: bytes, old: OldDocument) -> None:
        self.documents[collection, id_key] = old
        self._byte_count += len(id_key) + len(old.body or b"")
        _check_size(len(self.documents), self._byte_count)


def _check_size(document_count: int, byte_count: int) -> None:
    if document_count > REWOUND_DOCUMENTS_MAX or byte_count > REWOUND_BYTES_MAX:
        bounds = f"more than {REWOUND_DOCUMENTS_MAX} documents or {REWOUND_BYTES_MAX // MIB} MiB"
        raise Compacted(0, 0, f"too much has changed after that time: {bounds}. Select documents by their _id")


def _hash_old_document(distribution: Distribution, id_key: bytes, document: bytes) -> int:
    if (field := distribution.shard_key) is not None and read_shard_value(document, field) is None:
        # Safety: reject the read. This old version has no valid shard key, so it belongs to no shard, and a query that
        # is routed by the shard key would silently miss it.
        raise Compacted(0, 0, f"{field} is the shard key now, but had an array or a regular expression at that time")
    return distribution.hash_of(id_key, document)
