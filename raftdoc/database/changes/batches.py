"""Reads the next batch of a feed from the change log and the documents of one state, in steps. No I/O.

After the initial snapshot, a batch holds the changes of the next log entries. During the snapshot, let the feed be at
position a with watermark w, and the state at position b. The batch holds the changes in (a, b] to documents at or below
w and the deletions above w, followed by the documents in (w, w'] as of b. The feed is then at (w', b). See invariant 5
in the package docstring.
"""

from __future__ import annotations

from collections.abc import Container, Generator, Iterator, Sequence
from typing import Any, Final, NamedTuple, Protocol

from raftdoc.database.changes.head_start import SplitHeadStart, Watermark
from raftdoc.database.changes.scope import DEFINITION_CHANGES, FeedScope
from raftdoc.database.changes.token import FeedPosition, ShardedFeedPosition, is_in_id_order, rank_collection
from raftdoc.document import decode_key, encode_json
from raftdoc.document.document import id_json
from raftdoc.document.types import KEY_STRING
from raftdoc.errors import Compacted
from raftdoc.ids import REVISION_ORDINAL_BITS, GroupId, Index
from raftdoc.primitives.batching import fill_batches
from raftdoc.query.context import QueryBudget
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.statemachine.changes.log import LoggedChange
from raftdoc.statemachine.changes.retention import entry_end_position
from raftdoc.statemachine.outcome import StoredDocument

BATCH_BYTES: Final = 256 * 1024
"""The target size of a batch, counting documents plus a fixed size per event. The entry that
reaches it ends the batch.
"""
EVENT_OVERHEAD_BYTES: Final = 256
POSITION_BYTES: Final = 32
"""The estimated size of one shard's position in the token that each event carries."""
EXAMINED_COUNT_MAX: Final = 20_000
"""The maximum number of changes and documents that one batch examines, whether or not it reports them. This lets a feed
with few matching events still advance its token.
"""
EXAMINED_BYTES_MAX: Final = 16 * 1024 * 1024
"""The maximum number of bytes that one batch examines. A feed that cannot read one batch within its deadline would
never make progress.
"""
EXAMINED_INLINE_MAX: Final = 64
"""The number of changes and documents that are examined on the event loop before the work moves to a thread."""
SHARD_BYTES_MIN: Final = 16 * 1024
"""The shards divide BATCH_BYTES among themselves, but each shard's batch gets at least this size."""
CONCURRENT_SNAPSHOTS_MAX: Final = 2
"""How many groups send their initial snapshot concurrently. The token holds a watermark for each, so this bounds its
size.
"""
OPERATIONS_ABOVE_WATERMARK: Final = frozenset({"delete", "leave"})
"""The writes that are reported even above the snapshot's watermark, because a reader that resumed from an older
token may already have those documents.
"""
UNBOUNDED: Final = 1 << 62
INDEX_BEFORE_ALL: Final = Index(0)
INDEX_AFTER_ALL: Final = Index(UNBOUNDED)


class ChangeFeedEvent(NamedTuple):
    """One event of a feed. It holds only plain values, because it is sent between nodes."""

    operation: str
    """One of the operations listed in `scope`, or `ready`, which marks the end of the initial snapshot."""
    reached: FeedPosition | ShardedFeedPosition
    """The position of the feed after this event."""
    collection: str = ""
    id: bytes = b""
    """The document's id, as JSON."""
    revision: int = 0
    time_ms: int = 0
    document: bytes | None = None
    """The document after the change."""
    transaction: int = 1
    """The number of documents that the same command changed."""
    old: bytes | None = None
    """The document before the change, if the feed requested it."""
    over_groups: bytes = b""
    """Identifies the cross-group transaction that the change belongs to, if any: see `decode_transaction_tag`."""
    to: str = ""
    """The new name of a collection that was renamed."""
    order: int = 0
    """The document's insertion sequence number, if its collection keeps that order."""
    session: bytes = b""
    """See `LoggedChange.session`."""
    paths: bytes = b""
    """See `LoggedChange.paths`."""
    history: tuple[Sequence[Any], int | None] | None = None
    """Who made the change, and the number of its command within the log entry if that command was atomic.

    None if the database kept no history at the time.
    """

    @property
    def byte_count(self) -> int:
        """The size of the new and the old document together."""
        return len(self.document or b"") + len(self.old or b"")


class EventBatch(NamedTuple):
    events: tuple[ChangeFeedEvent, ...]
    reached: FeedPosition | ShardedFeedPosition

    def slice_up_to(self, end: int) -> EventBatch:
        """Return the events up to a position."""
        if self.reached.position <= end:
            return self
        return EventBatch(tuple([event for event in self.events if event.reached.position <= end]), FeedPosition(end))

    def slice_after(self, position: int) -> EventBatch:
        """Return the events after a position."""
        return EventBatch(tuple([event for event in self.events if event.reached.position > position]), self.reached)

    def split_by_size(self, piece_bytes: int) -> list[EventBatch]:
        """Split this batch into one or more batches.

        Each ends with the event at which its size reaches `piece_bytes`.
        """
        *full, last = split_events_by_size(self.events, piece_bytes) or [()]
        return [*(EventBatch(events, events[-1].reached) for events in full), EventBatch(last, self.reached)]


def split_events_by_size(
    events: Sequence[ChangeFeedEvent], piece_bytes: int, *, event_bytes: int = 0
) -> list[tuple[ChangeFeedEvent, ...]]:
    """Split events into runs of about `piece_bytes`. An event's size is its documents plus `event_bytes`."""
    return [*map(tuple, fill_batches(events, lambda event: event_bytes + event.byte_count, piece_bytes))]


class FeedBatch(NamedTuple):
    """The next batch of a feed, and the epoch of the database that it belongs to."""

    epoch: bytes
    batch: EventBatch
    aligned: Index = INDEX_BEFORE_ALL
    """For a shard with no changes after this batch: the primary shard's index that the shard's collections are aligned
    with. INDEX_AFTER_ALL if the feed ends with this batch.
    """
    missing: tuple[GroupId, ...] = ()
    """For a sharded database, the groups that currently have no leader. Their changes are reported later."""
    ends: tuple[int, ...] = (0,)
    """The current end position of each group's change log, or 0 if it is unknown."""

    def is_before(self, ends: tuple[int, ...]) -> bool:
        """Return whether the feed has not yet reached `ends`, which come from this response or an earlier one."""
        reached = self.batch.reached
        groups = reached.groups if isinstance(reached, ShardedFeedPosition) else (reached,)
        return any(each.position < end for each, end in zip(groups, ends, strict=False))


class ChangeLogSource(Protocol):
    """A view of the change log at one applied index."""

    @property
    def applied_index(self) -> Index: ...

    def read_in_steps(self, after: int, bytes_max: int) -> Iterator[LoggedChange | None]:
        """Yield the changes after a position. Within a long command, yield None at points where the caller may pause.

        Raises:
            Compacted: some of these changes are no longer retained.
        """
        ...


class DocumentSource(Protocol):
    """A view of the documents at the same applied index as the `ChangeLogSource`."""

    def collection_ids(self) -> dict[str, int]: ...

    def iter_after(self, collection: str, id_key: bytes) -> Iterator[tuple[bytes, StoredDocument]]:
        """Yield the (id key, document) pairs of a collection in key order, after `id_key`."""
        ...

    def insertion_order_of(self, collection: str, id_key: bytes) -> int:
        """Return a document's insertion sequence number, or 0 if its collection keeps no order."""
        ...


def read_batch(
    changes: ChangeLogSource,
    documents: DocumentSource | None,
    scope: FeedScope,
    start: FeedPosition,
    budget: QueryBudget,
    head_start: SplitHeadStart | None = None,
    departing: Container[tuple[str, bytes]] = (),
) -> Generator[EventBatch | None, None, None]:
    """Yield None at pause points, and finally the batch of events after `start`. It is empty if nothing is new.

    `documents` is required while the feed is still sending the existing documents (the initial scan). `head_start`
    tells which documents were already sent before a shard split: the scan skips them, but their changes are reported.
    `departing` holds the documents that a transaction is moving to another shard. The batch ends before such a
    document, because the other shard may already have reported a newer version of it.

    Raises:
        Compacted: the changes after `start` are no longer retained.
        QueryOverBudget: evaluating the filter on a document exceeds the work limit.
    """
    end = entry_end_position(changes.applied_index)
    if start.position > end:
        # This replica is behind: it reports nothing until it has caught up.
        yield EventBatch((), start)
        return
    position, watermark, changed_ms = start
    writer = _BatchBuilder(
        scope, budget, head_start, has_documents=watermark is not None and not scope.subject.is_put_off
    )
    entry = position >> REVISION_ORDINAL_BITS
    for change in _read_retained_changes(changes, position):
        if change is None:
            budget.on_loop = False
            yield None
            continue
        its_entry = change.position >> REVISION_ORDINAL_BITS
        if its_entry != entry:
            if writer.is_full:
                yield EventBatch(
                    tuple(writer.events), FeedPosition(entry_end_position(Index(entry)), watermark, changed_ms)
                )
                return
            entry = its_entry
        changed_ms = change.time_ms
        if writer.count_and_should_pause(change.byte_count):
            yield None
        if watermark is not None and not is_in_id_order(watermark) and change.new_name and scope.covers_change(change):
            watermark = writer.add_rename(change, watermark)
        else:
            writer.add_change(change, watermark)
    reached = FeedPosition(end, watermark, changed_ms)
    if watermark is not None and not scope.subject.is_put_off:
        assert documents is not None
        least = watermark if head_start is None else head_start.least
        left = iter(()) if least is None else _iter_documents_after(documents, scope, max(watermark, least))
        reached = yield from _add_snapshot_documents(writer, documents, left, reached, departing)
    yield EventBatch(tuple(writer.events), reached)


def _iter_documents_after(
    state: DocumentSource, scope: FeedScope, start: Watermark
) -> Iterator[tuple[str, Watermark, StoredDocument]]:
    """Yield the documents that the snapshot sends after `start`, each with its collection and its watermark."""
    ids = state.collection_ids()
    ranks = {rank_collection(start, name, ids[name]): name for name in filter(scope.covers_collection, ids)}
    for rank in sorted([rank for rank in ranks if rank >= start[0]]):
        for id_key, document in state.iter_after(ranks[rank], start[1] if rank == start[0] else b""):
            yield ranks[rank], (rank, id_key), document


def _add_snapshot_documents(
    writer: _BatchBuilder,
    state: DocumentSource,
    documents: Iterator[tuple[str, Watermark, StoredDocument]],
    reached: FeedPosition,
    departing: Container[tuple[str, bytes]],
) -> Generator[None, None, FeedPosition]:
    """Fill a batch with the next documents of the initial snapshot, and return the feed's new position."""
    end, _, changed_ms = reached
    for collection, watermark, document in documents:
        if writer.is_full or (collection, watermark[1]) in departing:
            return reached
        if writer.count_and_should_pause(len(document.body)):
            yield None
        reached = FeedPosition(end, watermark, changed_ms)
        writer.add_document(collection, document, reached, state.insertion_order_of(collection, watermark[1]))
    reached = FeedPosition(end, None, changed_ms)
    writer.events.append(ChangeFeedEvent("ready", reached))
    return reached


def _read_retained_changes(changes: ChangeLogSource, position: int) -> Iterator[LoggedChange | None]:
    try:
        yield from changes.read_in_steps(position, UNBOUNDED)
    except Compacted as error:
        detail = (
            "the changes that follow are no longer kept: begin again, with snapshot=true where documents are needed"
        )
        raise Compacted(error.index, error.first, detail) from None


class _BatchBuilder:
    """Accumulates the events of one batch."""

    __slots__ = (
        "_budget",
        "_byte_count",
        "_bytes_max",
        "_event_bytes",
        "_head_start",
        "_looked_at",
        "_read_bytes",
        "_scope",
        "events",
    )

    def __init__(
        self, scope: FeedScope, budget: QueryBudget, head_start: SplitHeadStart | None, *, has_documents: bool
    ) -> None:
        self._head_start = head_start
        self._scope = scope
        self._budget = budget
        self._byte_count = 0
        self._event_bytes = EVENT_OVERHEAD_BYTES + POSITION_BYTES * scope.subject.shard_count
        sharing = (
            min(scope.subject.shard_count, CONCURRENT_SNAPSHOTS_MAX) if has_documents else scope.subject.shard_count
        )
        self._bytes_max = min(BATCH_BYTES, max(SHARD_BYTES_MIN, BATCH_BYTES // max(sharing, 1)))
        self._looked_at = 0
        self._read_bytes = 0
        """The bytes examined so far, including changes and documents that the feed does not report."""
        self.events: list[ChangeFeedEvent] = []

    @property
    def is_full(self) -> bool:
        return (
            self._byte_count >= self._bytes_max
            or self._looked_at >= EXAMINED_COUNT_MAX
            or self._read_bytes >= EXAMINED_BYTES_MAX
        )

    def count_and_should_pause(self, byte_count: int) -> bool:
        """Count a document that is about to be examined, and return whether the caller should pause first."""
        self._looked_at += 1
        self._read_bytes += byte_count
        is_large = byte_count > LARGE_DOCUMENT_BYTES and (
            self._scope.parses_documents or self._read_bytes > BATCH_BYTES
        )
        if is_large or self._looked_at > EXAMINED_INLINE_MAX:
            self._budget.on_loop = False
        return is_large or self._looked_at % EXAMINED_INLINE_MAX == 0

    def add_change(self, change: LoggedChange, watermark: tuple[str, bytes] | None) -> None:
        scope = self._scope
        if not scope.covers_change(change):
            return
        operation = scope.operation_of(change)
        is_to_come = False
        if watermark is not None and change.id_key:
            key = rank_collection(watermark, change.collection, change.collection_id), change.id_key
            is_to_come = key > watermark and not self._was_reported(*key, change.document)
        if is_to_come and change.is_arrival and operation in ("update", "replace"):
            # The document has moved here from another shard, and this shard's initial scan has yet to send it. Safety:
            # the reader may already have a copy from the old shard, so a `leave` tells it to drop that copy.
            operation = "leave"
        if operation is not None and (not is_to_come or operation in OPERATIONS_ABOVE_WATERMARK):
            self._append_event(build_event(change, operation, scope, watermark))

    def add_rename(self, change: LoggedChange, watermark: tuple[str, bytes]) -> tuple[str, bytes]:
        """Report a collection rename during a snapshot in name order, and return the new watermark.

        The reader has all documents of the collections before the watermark's collection, and some documents of that
        collection. If it resumed from an older token, it may have any others too.

        Raises:
            Compacted: the reader lacks some documents of the collection, and the snapshot is already past the new name.
        """
        old, new, reached = change.collection, change.new_name, watermark[0]
        # Each shard has its own watermark, so in a sharded database no single event would be correct for all shards.
        operation, is_alone = None, not self._scope.subject.shard_count
        if is_alone and (self._scope.collection == old or (old < reached and new < reached)):
            operation = "rename"
        elif is_alone and new >= reached:
            # The snapshot will still reach the documents under the new name, or restarts that collection. Any previous
            # collection with the new name was dropped just before the rename.
            operation = "drop" if self._scope.collection is None else None
            watermark = (new, b"") if new == reached else watermark
        else:
            detail = f"{old} was renamed to {new} before all its documents were sent: begin again, with snapshot=true"
            raise Compacted(change.position, change.position, detail)
        if operation is not None:
            self._append_event(build_event(change, operation, self._scope, watermark))
        return watermark

    def add_document(self, collection: str, document: StoredDocument, reached: FeedPosition, order: int) -> None:
        assert reached.watermark is not None
        rank, id_key = reached.watermark
        if not self._was_reported(rank, id_key, document.body) and self._scope.matches_filter(document.body):
            id = _id_as_json(id_key, document.body)
            self._append_event(
                ChangeFeedEvent(
                    "insert", reached, collection, id, document.revision, document.time_ms, document.body, order=order
                )
            )

    def _was_reported(self, rank: str, id_key: bytes, document: bytes | None) -> bool:
        return self._head_start is not None and self._head_start.is_already_reported(rank, id_key, document)

    def _append_event(self, event: ChangeFeedEvent) -> None:
        self.events.append(event)
        self._byte_count += self._event_bytes + event.byte_count


def build_event(
    change: LoggedChange, operation: str, scope: FeedScope, watermark: tuple[str, bytes] | None = None
) -> ChangeFeedEvent:
    """Return the event for a change that the feed reports as `operation`.

    A document that no longer matches is omitted, because the filter may express the reader's access rights.
    """
    is_definition = scope.subject.with_definitions and operation in DEFINITION_CHANGES
    is_shown = is_definition or (bool(change.id_key) and operation != "leave")
    return ChangeFeedEvent(
        operation,
        FeedPosition(change.position, watermark, change.time_ms),
        change.collection,
        change.id or (_id_as_json(change.id_key, change.document or change.old) if change.id_key else b""),
        change.revision,
        change.time_ms,
        change.document if is_shown else None,
        change.transaction,
        change.old if scope.subject.with_old else None,
        change.over_groups,
        change.new_name if operation in ("rename", "rename_collection") else "",
        change.order if is_shown else 0,
        change.session,
        change.paths if scope.subject.with_old and operation == "update" else b"",
        None if change.author is None else (change.author, change.atomic_command),
    )


def _id_as_json(id_key: bytes, document: bytes | None) -> bytes:
    """Return an id as JSON. Take it from the document if possible, because a key does not distinguish 1 from 1.0."""
    if id_key[0] == KEY_STRING or document is None:
        return encode_json(decode_key(id_key)[0])
    return id_json(document)
