"""The change log: an ordered record of all document changes, for clients that follow a database.

    with machine.changes.change_view() as view:                 # None: the log is off
        for change in view.read(after, bytes_max): ...  # whole entries
        after = change.position

Each change is one record, written in the same engine batch as the data that it describes:

    CHANGE | position -> msgpack [operation, collection id, collection, id key, revision, log time, command,
                                  document or nil, and where old documents are kept: old document or nil,
                                  and there for an update with operators: its paths,
                                  and with history: the paths or empty, the author, and whether the command is atomic]

With history, each change of a document also has an empty record VERSION | collection id | id key | position, which
indexes the changes by document. Drops and renames are indexed under NAME_CHANGES. A change that is retained for undoing
a migration has the fields of history even if history is off.

The command field is the command's number within the entry. In a cross-shard transaction it is [number, transaction],
and with an insertion order it is [number, empty, insertion sequence number]. The session of a driver's transaction
follows as a fourth element, and a `MoveTag` as a fifth. For a deletion, the document field holds the JSON of the id, if
the id is not a string and old documents are not kept.

A position is `log index << 20 | ordinal`. Ordinals start at 1, so `index << 20` precedes all changes of an entry. A
position is not a revision: a change gets its revision when it is decided, and its position when it becomes visible.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping, Sequence
from enum import IntEnum
from functools import partial
from itertools import product
from types import TracebackType
from typing import Any, Final, NamedTuple, Self, TypeAlias

import msgpack
import orjson

from raftdoc.document.document import leading_id_json
from raftdoc.errors import Compacted, StateCorrupt
from raftdoc.ids import REVISION_ORDINAL_BITS, Index
from raftdoc.limits import SCAN_SLICE_BYTES
from raftdoc.statemachine.changes.hold import Hold, is_held
from raftdoc.statemachine.changes.retention import ChangeLog, entry_end_position
from raftdoc.statemachine.collection import DOCUMENT_HEADER, Collection
from raftdoc.statemachine.effort import CHANGE_LOG_EFFORT
from raftdoc.statemachine.staging import DIGEST_MASK, StagedWrites, digest_of
from raftdoc.storage.engine import Engine, EngineSnapshot
from raftdoc.storage.keyspace import GroupKeys, KeyKind, parse_change_position, parse_version_id, prefix_stop

INSERT: Final = 0
UPDATE: Final = 1
REPLACE: Final = 2
DELETE: Final = 3
CREATE_COLLECTION: Final = 4
DROP_COLLECTION: Final = 5
CREATE_INDEX: Final = 6
DROP_INDEX: Final = 7
SET_COLLECTION: Final = 8
ALIGN: Final = 9
"""Marks the point in a shard's log from which its collections match those of the primary shard at log index `revision`.
Feeds use these markers to order the changes of all groups.
"""
RENAME_COLLECTION: Final = 10
FOLLOW: Final = 11
"""A marker that makes feeds report this shard's later changes only after a given log index of another shard.

When a document id moves from that shard to this one, the marker keeps the id's changes in order. The marker's
`revision` field is `log index * SHARD_NUMBERS + number of the other shard`.
"""
SHARD_NUMBERS: Final = 1 << 8
OPERATIONS: Final = (
    "insert",
    "update",
    "replace",
    "delete",
    "create_collection",
    "drop_collection",
    "create_index",
    "drop_index",
    "set_collection",
    "align",
    "rename_collection",
    "follow",
)
"""The operation names, indexed by the number stored in a record. The meaning of a number never changes."""
Operation: TypeAlias = int | bytes
"""One of these numbers, or the `Update.paths` of an UPDATE. Those are used from cluster version 6 on."""
FOR_COLLECTION_FEEDS: Final = 32
FOR_DATABASE_FEEDS: Final = 64
"""Flags in the number of an operation: see `LoggedChange.feeds`."""
_FEED_FLAGS: Final = FOR_COLLECTION_FEEDS | FOR_DATABASE_FEEDS
_NAME_OPERATIONS: Final = DROP_COLLECTION, RENAME_COLLECTION
NAME_CHANGES: Final = 0, b""
"""The (collection id, id key) pair under which the history index lists the drops and renames of collections.

No document has this pair.
"""
VERSION_KEYS_PER_STEP: Final = 128
TRANSACTION_ID_BYTES: Final = 16
TIME_BYTES: Final = 8
RECORDS_PER_YIELD: Final = 128
"""The maximum number of records that `read_in_steps` reads between two yields."""


class DocumentWrite(NamedTuple):
    """One write of a document, as the change log reports it."""

    revision: int
    operation: Operation
    collection: str
    id_key: bytes
    document: bytes | None
    """The new document as normalised JSON, or None if it was deleted."""


class MoveRole(IntEnum):
    """The part that a change plays when a transaction moves a document between shards.

    The old and the new shard both log the transaction's writes to the document.
    """

    LEAVES = 0
    REMOVED = 1
    """The deletion from the old shard, which follows the transaction's writes. Feeds do not report it."""
    ARRIVES = 2
    """One of the transaction's writes to the document, as logged by the new shard.

    The first such write has the old shard's version of the document as its old document.
    """


class MoveTag(NamedTuple):
    role: int
    shard_key: str
    place: int
    """A shard key hash within the range of the shard that logged the change. It identifies that shard."""


class LoggedChange(NamedTuple):
    position: int
    operation: str
    """One of OPERATIONS."""
    collection: str
    collection_id: int
    """Distinguishes the collection from earlier ones with the same name."""
    id_key: bytes
    """Empty for changes of collections and indexes."""
    revision: int
    """0 for changes of collections and indexes."""
    time_ms: int
    """The log time."""
    document: bytes | None
    """The document after the change, as normalised JSON. For a collection change: all its options, or `{"to"}` for a
    rename. For an index change: its specification, or `{"name"}` for a drop.
    """
    old: bytes | None
    """The document before the change, if old documents are kept."""
    transaction: int
    """The number of documents that the same command changed atomically. 1 for a single write."""
    over_groups: bytes = b""
    """The cross-shard transaction that the change belongs to, or empty. See `decode_transaction_tag`."""
    id: bytes | None = None
    """The JSON of a deleted document's id, if it cannot be recovered from `old` or from the key."""
    order: int = 0
    """The document's insertion sequence number, if its collection keeps that order."""
    session: bytes = b""
    """If a driver's transaction made the change, the UUID of its session and its number (8 bytes, signed)."""
    move: Sequence[Any] = ()
    """The fields of a `MoveTag`, if the document has moved between shards."""
    feeds: int = 0
    """The only kind of feed that reports the change, or 0 for both kinds. See `changes.replacements`."""
    paths: bytes = b""
    """The `Update.paths` of an update, if they are known and old documents are kept."""
    author: Sequence[Any] | None = None
    """The user and label of the write, as the fields of an `Author`.

    None if history is off and the change is not retained for undoing a migration. Empty if the transaction was prepared
    before history was turned on.
    """
    atomic_command: int | None = None
    """The number of the change's command in its Raft entry. None if the command is not atomic, or `author` is None."""

    @property
    def byte_count(self) -> int:
        """The size of the new and the old document together."""
        return len(self.document or b"") + len(self.old or b"")

    @property
    def is_arrival(self) -> bool:
        """Whether the document was in another shard before the transaction of this change."""
        return bool(self.move) and self.move[0] == MoveRole.ARRIVES

    @property
    def new_name(self) -> str:
        """The collection's new name if this change is a rename, otherwise ""."""
        if self.operation != "rename_collection" or self.document is None:
            return ""
        name: str = orjson.loads(self.document)["to"]
        return name

    def is_in_collection(self, collection: str) -> bool:
        """Return whether the change is in the named collection, or renames a collection to that name."""
        return self.collection == collection or (not self.id_key and self.new_name == collection)


class ChangeWriter(NamedTuple):
    """Adds changes to the log, for the commands of one entry."""

    is_on: bool
    """Whether the change log is enabled. If False, only the changes needed to undo migrations are logged."""
    keeps_old: bool
    keeps_history: bool
    has_hold: bool

    def add(
        self,
        staged: StagedWrites,
        operation: Operation,
        collection: Collection,
        id_key: bytes,
        revision: int,
        document: bytes | None,
        old: bytes | None,
        order: int = 0,
    ) -> None:
        """Append a change. `old` is the previous stored value. For `order`, see `LoggedChange`."""
        is_retained = self.has_hold and is_held(id_key, staged.author)
        has_author = self.keeps_history or is_retained
        if not (self.is_on or has_author):
            return
        staged.charge_effort(CHANGE_LOG_EFFORT)
        has_old = self.keeps_old or has_author
        if document is None and old is not None and not has_old:
            # The key does not distinguish 1 from 1.0, or different spellings of a date. Readers look up their copy of
            # the document by the id's JSON, so log that.
            id = leading_id_json(memoryview(old)[DOCUMENT_HEADER.size :])
            document = None if id is None or id.startswith(b'"') else id
        command: Any = staged.command if staged.transaction is None else (staged.command, staged.transaction)
        if order:
            command = staged.command, staged.transaction or b"", order
        if staged.session:
            command = staged.command, staged.transaction or b"", order, staged.session
        if staged.move:
            command = staged.command, staged.transaction or b"", order, staged.session, staged.move
        fields: tuple[Any, ...] = (
            UPDATE if type(operation) is bytes else operation,
            collection.id,
            collection.name,
            id_key,
            revision,
            staged.time_ms,
            command,
            document,
        )
        if has_old:
            fields += (None if old is None else old[DOCUMENT_HEADER.size :],)
            if has_author:
                fields += operation if type(operation) is bytes else b"", staged.author, staged.is_atomic
            elif type(operation) is bytes:
                fields += (operation,)
        byte_count = self._append_record(staged, fields)
        if is_retained:
            staged.progress.held_bytes += byte_count
        if self.keeps_history and (
            not fields[0] & _FEED_FLAGS if id_key else fields[0] & ~_FEED_FLAGS in _NAME_OPERATIONS
        ):
            progress, subject = staged.progress, (collection.id, id_key) if id_key else NAME_CHANGES
            key = staged.keys.version_key(*subject, progress.change_position)
            staged.changes[key] = b""
            progress.change_bytes += len(key)
            progress.change_digest = (progress.change_digest + digest_of(key, b"")) & DIGEST_MASK

    def add_schema_change(
        self, staged: StagedWrites, operation: int, collection: Collection, document: bytes | None = None
    ) -> None:
        """Append a change to a collection or an index."""
        self.add(staged, operation, collection, b"", 0, document, None)

    def add_alignment(self, staged: StagedWrites, as_of: Index) -> None:
        """Append an ALIGN marker: the shard's collections now match the primary shard's at index `as_of`."""
        self._append_record(staged, (ALIGN, 0, "", b"", as_of, staged.time_ms, staged.command, None))

    def add_predecessor(self, staged: StagedWrites, number: int, index: int) -> None:
        """Append a marker that orders this shard's later changes after log entry `index` of shard `number`."""
        revision = index * SHARD_NUMBERS + number
        self._append_record(staged, (FOLLOW, 0, "", b"", revision, staged.time_ms, staged.command, None))

    def _append_record(self, staged: StagedWrites, fields: tuple[Any, ...]) -> int:
        """Append a record to the log, and return the size of its value."""
        progress = staged.progress
        value: bytes = msgpack.packb(fields)
        position = max(progress.change_position, staged.index << REVISION_ORDINAL_BITS) + 1
        assert position >> REVISION_ORDINAL_BITS == staged.index, position
        key = staged.keys.change_key(position)
        staged.changes[key] = value
        progress.change_position = position
        if self.is_on:
            progress.change_ms = staged.time_ms
            progress.change_bytes += len(key) + len(value)
            progress.change_digest = (progress.change_digest + digest_of(key, value)) & DIGEST_MASK
        return len(value)


WRITERS: Final[Mapping[tuple[bool, ...], ChangeWriter]] = {
    fields: ChangeWriter(*fields) for fields in product((False, True), repeat=len(ChangeWriter._fields))
}
"""Every possible `ChangeWriter`, keyed by its fields. A lookup saves a constructor call for each log entry."""


class ChangeView:
    """A snapshot of the change log. It pins an engine snapshot, so close it soon."""

    __slots__ = ("_keys", "_log", "_snapshot", "applied_index")

    def __init__(self, snapshot: EngineSnapshot, keys: GroupKeys, log: ChangeLog, applied_index: Index) -> None:
        self._snapshot = snapshot
        self._keys = keys
        self._log = log
        self.applied_index = applied_index

    @property
    def first_position(self) -> int:
        """The lowest position from which a reader can continue: every change above it is in the log."""
        return self._log.first

    @property
    def first_time(self) -> int:
        """See `ChangeLog.first_time`."""
        return self._log.first_time

    @property
    def first_position_with_old(self) -> int | None:
        """Every change above this position has its old document. None if old documents are not kept."""
        return self._log.first_old

    @property
    def first_history_position(self) -> int:
        """The position after which history is complete, so that every change can be looked up by its document."""
        return max(self._log.first, self._log.first_history)

    def scan(self, after: int) -> Iterator[LoggedChange]:
        """Yield the changes after a position, without computing the transaction size in their `transaction` field."""
        _, stop = self._keys.kind_range(KeyKind.CHANGE)
        for key, value in self._snapshot.scan(self._keys.change_key(after + 1), stop):
            yield decode_change(parse_change_position(key), value)[0]

    def first_after(self, position: int) -> LoggedChange | None:
        return next(self.scan(position), None)

    def read_versions(self, collection_id: int, id_key: bytes, before: int) -> Generator[LoggedChange]:
        """Yield the changes of one document before a position, newest first. Their transaction size is not computed."""
        return self.scan_versions(collection_id, id_key, 0, before, reverse=True)

    def scan_versions(
        self, collection_id: int, id_key: bytes, start: int, stop: int, *, reverse: bool = False
    ) -> Generator[LoggedChange]:
        """Yield the history of one document in a range of positions."""
        keys, start = self._keys, max(start, self.first_history_position + 1)
        if self._log.first_history and start < stop:
            bounds = [keys.version_key(collection_id, id_key, position) for position in (start, stop)]
            for key, _ in self._snapshot.scan(*bounds, reverse=reverse):
                position = parse_change_position(key)
                yield decode_change(position, self._snapshot.get(keys.change_key(position)) or b"")[0]

    def scan_changed_ids(self, collection_id: int, after: int, after_id: bytes) -> Iterator[list[bytes]]:
        """Yield, in batches and in key order, the id keys of the documents that changed after the position `after`.

        The scan resumes after the id key `after_id`.
        """
        key_of, end = partial(self._keys.version_key, collection_id), entry_end_position(self.applied_index) + 1
        prefix = self._keys.version_prefix(collection_id)
        start = key_of(after_id, end) if after_id else prefix
        while keys := self._snapshot.keys(start, prefix_stop(prefix), VERSION_KEYS_PER_STEP):
            # Seek past the last document's remaining versions, of which there can be millions.
            last_id = parse_version_id(keys[-1])
            start = key_of(last_id, end)
            keys += self._snapshot.keys(key_of(last_id, after + 1), start, 1)
            yield [*dict.fromkeys([parse_version_id(key) for key in keys if parse_change_position(key) > after])]

    def read(self, after: int, bytes_max: int) -> Iterator[LoggedChange]:
        """Yield the changes after a position, in order, until they total `bytes_max`.

        Only whole entries are yielded, and at least one.

        Raises:
            Compacted: some of the changes have been trimmed. Raised on the first iteration, before anything is yielded.
            StateCorrupt: a record cannot be read.
        """
        return (change for change in self.read_in_steps(after, bytes_max) if change is not None)

    def read_in_steps(self, after: int, bytes_max: int) -> Iterator[LoggedChange | None]:
        """Like `read`, but also yield None at intervals so that the caller can pause.

        This is needed because all changes of a command, however many, are read before the first is yielded.
        """
        if after < self.first_position:
            raise Compacted(Index(after), Index(self.first_position))
        # If `after` is in the middle of an entry, read from the start of the entry, in order to count all changes of
        # each command.
        entry = after + 1 >> REVISION_ORDINAL_BITS
        start = self._keys.change_key(entry << REVISION_ORDINAL_BITS)
        _, stop = self._keys.kind_range(KeyKind.CHANGE)
        byte_count, index, command = 0, 0, 0
        together: list[LoggedChange] = []
        step_count = step_bytes = 0
        for key, value in self._snapshot.scan(start, stop):
            position = parse_change_position(key)
            change, its_command = decode_change(position, value)
            its_index = position >> REVISION_ORDINAL_BITS
            # The members of a group commit share a command, but each has its own tag.
            is_next_member = (
                change.over_groups and together and together[-1].over_groups not in (b"", change.over_groups)
            )
            if (its_index, its_command) != (index, command) or is_next_member:
                yield from _with_transaction_size(together, after)
                if together and together[-1].position > after:
                    step_count = step_bytes = 0
                together = []
                if its_index != index and byte_count >= bytes_max:
                    return
                index, command = its_index, its_command
            if step_count >= RECORDS_PER_YIELD or step_bytes >= SCAN_SLICE_BYTES:
                step_count = step_bytes = 0
                yield None
            step_count, step_bytes = step_count + 1, step_bytes + len(value)
            together.append(change)
            if position > after:
                byte_count += len(value)
        yield from _with_transaction_size(together, after)

    def close(self) -> None:
        self._snapshot.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


def encode_transaction_tag(id: bytes, time: int) -> bytes:
    """Encode a transaction id and its commit's operation time, as stored in a shard's change records."""
    return id + time.to_bytes(TIME_BYTES, "big")


def tag_for_member(tag: bytes, number: int) -> bytes:
    """Return the tag of one member of a group commit. It differs from the group's in two random bytes of the id."""
    start = TRANSACTION_ID_BYTES - 3
    return tag[:start] + (int.from_bytes(tag[start : start + 2]) ^ number).to_bytes(2) + tag[start + 2 :]


def decode_transaction_tag(over_groups: bytes) -> tuple[bytes, int]:
    """Return a change's transaction id and commit time. Time 0 means the time of the change's own entry."""
    if len(over_groups) < TRANSACTION_ID_BYTES + TIME_BYTES:
        return over_groups, 0
    return over_groups[:-TIME_BYTES], int.from_bytes(over_groups[-TIME_BYTES:], "big")


def last_change_ms(engine: Engine, keys: GroupKeys, log: ChangeLog, position: int) -> int | None:
    """Return the log time of the last change up to a position: 0 if there was none, None if trimmed."""
    if position > log.first:
        for key, value in engine.scan(keys.change_key(log.first + 1), keys.change_key(position + 1), reverse=True):
            change, _ = decode_change(parse_change_position(key), value)
            return change.time_ms
    # In a log that was never trimmed, `first_position` is the end of an entry. Trimming sets it to the position of a
    # change.
    return 0 if log.first == entry_end_position(Index(log.first >> REVISION_ORDINAL_BITS)) else None


def decode_change(position: int, value: bytes) -> tuple[LoggedChange, int]:
    """Decode a record into (change, command number within the entry). `transaction` is not filled in.

    Raises:
        StateCorrupt: the record is not a change.
    """
    try:
        operation, collection_id, name, id_key, revision, time_ms, command, document, *old = msgpack.unpackb(value)
        number, transaction, *optional = command if isinstance(command, list) else (command, b"")
        feeds, operation = operation & _FEED_FLAGS, operation & ~_FEED_FLAGS
        change = LoggedChange(
            position,
            OPERATIONS[operation],
            name,
            collection_id,
            id_key,
            revision,
            time_ms,
            None if operation == DELETE else document,
            old[0] if old else None,
            1,
            transaction,
            document if operation == DELETE else None,
            *optional,
        )
    except (ValueError, TypeError, IndexError) as error:
        raise StateCorrupt(f"the change at position {position} cannot be read: {error}") from error
    if feeds or old[1:]:
        paths, author, is_atomic = old[1:] + [b"", None, False][len(old[1:]) :]
        change = change._replace(feeds=feeds, paths=paths, author=author, atomic_command=number if is_atomic else None)
    return change, number


def delete_trimmed(staged: StagedWrites, trimmed: list[bytes], hold: Hold | None) -> list[bytes]:
    """Delete trimmed changes and their entries in the history index. Return the keys processed in this step.

    A change that `hold` retains for undoing a migration loses only its index entry.
    """
    bytes_left = SCAN_SLICE_BYTES
    for count, key in enumerate(trimmed):
        if bytes_left <= 0:
            return trimmed[:count]
        record = staged.get(key) or b""
        change, _ = decode_change(parse_change_position(key), record)
        if change.author is not None:
            subject = (change.collection_id, change.id_key) if change.id_key else NAME_CHANGES
            staged.changes[staged.keys.version_key(*subject, change.position)] = None
        if hold is None or change.position <= hold.first or not is_held(change.id_key, change.author):
            staged.changes[key] = None
        bytes_left -= len(record)
    return trimmed


def _with_transaction_size(together: list[LoggedChange], after: int) -> Iterator[LoggedChange]:
    """Yield one command's changes after a position, with `transaction` set to its total document count."""
    document_count = sum([1 for change in together if change.id_key])
    for change in together:
        if change.position > after:
            yield change._replace(transaction=document_count) if change.id_key and document_count > 1 else change
