"""The archive: the primary shard's copy of the idempotency records of retired shards.

A retired shard accepts no writes, so its records are final. After a split they are copied to the primary shard, page by
page and in stored form. From then on the primary shard serves retries on the retired shard's behalf, and writes no
longer depend on that shard. A split never replaces the primary shard, so each record is copied only once.

The records of each retired shard are kept separate, and are grouped by *layout*: the set of shards that one split
replaced. A bulk write leaves a different record under the same key in every shard, and its retry must find all of them
(`database.bulks.interrupted`).

    key      ARCHIVE | layout | kind and rest of the original key | 0xff | retired shard
    META     archive/<layout>: the `ArchiveHeader`

With this key order, one scan finds all shards of a layout that have a record for an idempotency key. 0xff is a safe
separator because it never occurs in UTF-8.

A complete archive is immutable, and is dropped as a whole when its last record has expired. The copy is consistent
although it spans many pages, because from cluster version 4 on a retired shard stops evicting records.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

import msgpack

from raftdoc.ids import GroupId, Index, log_index_of_revision
from raftdoc.limits import KIB
from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.effort import DOCUMENT_EFFORT
from raftdoc.statemachine.idempotency.records import (
    ValueGetter,
    expires_ms_of,
    find_record,
    look_up_outcome,
    shared_record_key,
)
from raftdoc.statemachine.idempotency.sessions import find_session_slot
from raftdoc.statemachine.outcome import OK, IdempotencyRecord, Outcome
from raftdoc.statemachine.shards.service import MOVED, RESHARDED
from raftdoc.statemachine.staging import DIGEST_BYTES, DIGEST_MASK, KEY_SCOPE_BYTES, StagedWrites, digest_of
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import GroupKeys, KeyKind, prefix_stop

PAGE_RECORDS_MAX: Final = 1000
PAGE_BYTES_MAX: Final = 256 * KIB
"""A page ends with the record that reaches either limit. Reading or applying it takes a few milliseconds."""

_KEY_END: Final = b"\xff"
_GROUP_BYTES: Final = 4


class RetiredShardInfo(NamedTuple):
    """The state of a retired shard that is needed to interpret its records."""

    horizon_ms: int = 0
    """The latest time in any UUIDv7 key that the shard had evicted."""
    end: Index = Index(0)
    """The index of the entry at which the shard retired."""
    revisions_begin: int = 0
    revisions_above: int = 0


class ArchivePage(NamedTuple):
    """Consecutive records of a retired shard."""

    pairs: bytes
    """A msgpack array of [key without group and incarnation, value]."""
    next_cursor: bytes | None
    """The key at which the next page starts, or None if this is the last page."""
    expires_ms: int
    """The latest expiry of these records."""
    source: RetiredShardInfo


class ArchiveHeader(NamedTuple):
    """The state of the archive of one layout."""

    shards: Mapping[GroupId, tuple[bytes | None, RetiredShardInfo]]
    """For each shard whose copy has started: the cursor of its next page, or None if the copy is complete."""
    expires_ms: int = 0
    """The latest expiry of all records."""
    digest: int = 0
    """The archive's contribution to `MachineProgress.request_digest`."""
    is_dropped: bool = False

    def cursor(self, shard: GroupId) -> bytes | None:
        return None if self.is_dropped else self.shards[shard][0] if shard in self.shards else b""

    def shard_info(self, shard: GroupId) -> RetiredShardInfo:
        return self.shards[shard][1] if shard in self.shards else RetiredShardInfo()

    def encode(self) -> bytes:
        digest = self.digest.to_bytes(DIGEST_BYTES, "big")
        encoded: bytes = msgpack.packb((sorted(self.shards.items()), self.expires_ms, digest, self.is_dropped))
        return encoded


def read_page(engine: Engine, keys: GroupKeys, cursor: bytes, source: RetiredShardInfo) -> ArchivePage:
    """Return the page of a retired shard's records that starts at a cursor. The first cursor is empty."""
    first = keys.range()[0] + cursor
    ranges = map(keys.kind_range, (KeyKind.DEDUP, KeyKind.ANSWER))
    pairs: list[tuple[bytes, bytes]] = []
    byte_count = expires_ms = 0
    for key, value in chain.from_iterable(engine.scan(max(start, first), stop) for start, stop in ranges):
        name = key[KEY_SCOPE_BYTES:]
        if len(pairs) >= PAGE_RECORDS_MAX or byte_count >= PAGE_BYTES_MAX:
            return ArchivePage(msgpack.packb(pairs), name, expires_ms, source)
        pairs.append((name, value))
        byte_count += len(name) + len(value)
        if name[0] == KeyKind.DEDUP:
            expires_ms = max(expires_ms, expires_ms_of(value))
    return ArchivePage(msgpack.packb(pairs), None, expires_ms, source)


# Commands, in the primary shard -------------------------------------------------------------------


def archive_records(target: DatabaseSlice, command: Command) -> Outcome:
    """Store a page if it is the next one expected for its shard. Always return the next expected cursor."""
    staged, layout, shard = target.staged, command.layout, command.shard
    header = _load_header(staged.get, staged.keys, layout)
    if command.cursor == header.cursor(shard):
        records = msgpack.unpackb(command.pairs, use_list=False)
        staged.charge_effort(DOCUMENT_EFFORT * len(records))
        prefix, suffix = staged.keys.archive_prefix(layout), _shard_suffix(shard)
        added = {prefix + name + suffix: value for name, value in records}
        staged.changes.update(added)
        header = ArchiveHeader(
            {**header.shards, shard: (command.next_cursor, RetiredShardInfo(*command.source))},
            max(header.expires_ms, command.expires_ms),
            (header.digest + sum(map(digest_of, added, added.values()))) & DIGEST_MASK,
        )
        _store_header(staged, layout, header)
    return Outcome(OK, data=(header.cursor(shard), header.expires_ms), time_ms=staged.time_ms)


def look_up_archived_outcome(target: DatabaseSlice, command: Command) -> Outcome:
    """Return the outcome that a retired shard would give to a command with an idempotency key."""
    staged, layout, shard = target.staged, command.layout, command.shard
    header = _load_header(staged.get, staged.keys, layout)
    if not header.is_dropped:
        get = partial(_get_archived, staged.get, staged.keys, layout, shard)
        horizon_ms = header.shard_info(shard).horizon_ms
        outcome = look_up_outcome(staged.keys, get, command.key, command.fingerprint, staged.time_ms, horizon_ms)
        if outcome is not None:
            return outcome
    return Outcome(MOVED, data=RESHARDED, time_ms=staged.time_ms)


def drop_archive(target: DatabaseSlice, command: Command) -> Outcome:
    """Drop the archive of a layout. Its header remains, so that a late page is not stored."""
    staged, layout = target.staged, command.layout
    if not _load_header(staged.get, staged.keys, layout).is_dropped:
        _store_header(staged, layout, ArchiveHeader({}, is_dropped=True))
        target.drop_archive(layout)
    return Outcome(OK, time_ms=staged.time_ms)


# Reads, in the primary shard ----------------------------------------------------------------------


class ArchivedShard(NamedTuple):
    """The archived records of one retired shard, with the interface of that shard's own machine."""

    keys: GroupKeys
    get: ValueGetter
    source: RetiredShardInfo

    def request_outcome(self, key: str) -> IdempotencyRecord | None:
        return find_record(self.keys, self.get, key)

    def log_index_of_revision(self, revision: int) -> Index | None:
        return log_index_of_revision(
            revision, self.source.revisions_begin, self.source.revisions_above, self.source.end
        )


class IdempotencyArchive:
    """Reads the archive of one layout. Reopen it after any await, because it may have been dropped."""

    def __init__(self, engine: Engine, keys: GroupKeys, layout: int) -> None:
        self._engine = engine
        self._keys = keys
        self._layout = layout
        self.header = _load_header(engine.get, keys, layout)

    def find_shards_with_key(self, key: str) -> list[GroupId]:
        """Return the shards that have a record of an idempotency key, or another record that may include the key."""
        if self.header.is_dropped:
            return []
        slot = find_session_slot(key)
        names = key, shared_record_key(key) if slot is None else slot.name
        return sorted({shard for name in names if name is not None for shard in self._scan_shards(name)})

    def shard(self, shard: GroupId) -> ArchivedShard:
        get = partial(_get_archived, self._engine.get, self._keys, self._layout, shard)
        return ArchivedShard(self._keys, get, self.header.shard_info(shard))

    def _scan_shards(self, key: str) -> Iterator[GroupId]:
        prefix = self._keys.archive_prefix(self._layout) + self._keys.idempotency_key(key)[KEY_SCOPE_BYTES:] + _KEY_END
        for found, _ in self._engine.scan(prefix, prefix_stop(prefix)):
            yield GroupId(int.from_bytes(found[-_GROUP_BYTES:], "big"))


def _get_archived(get: ValueGetter, keys: GroupKeys, layout: int, shard: GroupId, key: bytes) -> bytes | None:
    return get(keys.archive_prefix(layout) + key[KEY_SCOPE_BYTES:] + _shard_suffix(shard))


def _shard_suffix(shard: GroupId) -> bytes:
    return _KEY_END + shard.to_bytes(_GROUP_BYTES, "big")


def _header_key(keys: GroupKeys, layout: int) -> bytes:
    return keys.meta_key(f"archive/{layout}")


def _load_header(get: ValueGetter, keys: GroupKeys, layout: int) -> ArchiveHeader:
    stored = get(_header_key(keys, layout))
    if stored is None:
        return ArchiveHeader({})
    shards, expires_ms, digest, is_dropped = msgpack.unpackb(stored, use_list=False)
    by_shard = {shard: (cursor, RetiredShardInfo(*source)) for shard, (cursor, source) in shards}
    return ArchiveHeader(by_shard, expires_ms, int.from_bytes(digest, "big"), is_dropped)


def _store_header(staged: StagedWrites, layout: int, header: ArchiveHeader) -> None:
    """Replace an archive's header, and update its contribution to the digest."""
    change = header.digest - _load_header(staged.get, staged.keys, layout).digest
    staged.progress.request_digest = (staged.progress.request_digest + change) & DIGEST_MASK
    staged.put_meta(_header_key(staged.keys, layout), header.encode())
