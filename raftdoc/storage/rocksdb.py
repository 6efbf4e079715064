"""The Engine of a node: one RocksDB with one column family and no WAL. Only this module imports rocksdict.

The Raft log serves as the write-ahead log, so RocksDB needs none. With a single column family, a memtable flush always
persists a prefix of the writes, so after a crash a group's applied index matches its data.

These behaviors of rocksdict 0.3.29 shape this module (measured with CPython 3.11):

- `write`, `put` and `get` hold the GIL, so a write stall would stop the whole node. With `no_slowdown`, RocksDB rejects
  the write instead (EngineBusy). `flush`, `compact_range` and a `get` of a list release the GIL. Iterators hold it
  while they wait for the disk, so long scans read ahead.
- `key_may_exist(key, True)` does no I/O, and returns `(True, None)` if the key's data block is not cached. If its
  index block is not cached either, it returns `(True, b"")`, as it does for a cached empty value.
- Native iteration (`items`) takes 0.5 us per step, and RdictIter with its four calls 1.2 us. But `items` ends
  *silently* at a block that fails its checksum: it returned 177,707 of 200,000 keys without an error. So every scan
  that runs to its end checks with an RdictIter created at the same moment, the *witness*, that this really was the end.
- Every iterator shows the state at its creation. That includes the iterators of a `Snapshot`, which should show the
  snapshot's state. So a snapshot here uses the `Snapshot` only for gets, and creates its iterators before any write.
- `compact_range` returns normally if the compaction fails, because RocksDB's C API drops the status. Only the counter
  of background errors shows the failure.
- It raises bare `Exception`, and `OSError` if it cannot open one of its own files. `_ErrorTranslator` converts them to
  our errors, based on their messages.
- `set_iterate_lower_bound` has no effect, and a snapshot's iterators exist before their ranges are known. An unbounded
  iterator skips over all tombstones beyond its range, up to the next live key. So the database has a prefix extractor,
  and a *confined* iterator ends with the prefix of its last seek. Every other iterator must request total order.
- An iterator does not copy its upper bound, and ends at a wrong key if those bytes are freed. So scans keep a reference
  to `stop`.
- If the MANIFEST is truncated, or a length in it is too large, RocksDB silently opens an earlier flush. The node then
  replays the log, or finds that the log does not match. With other damage to the MANIFEST, opening never returns.
- Unless it is opened read-only, RocksDB deletes every table that the MANIFEST does not list. If the file CURRENT is
  missing, it starts an empty MANIFEST, even if it then refuses to open.
"""

from __future__ import annotations

import re
import shutil
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, filterfalse, islice, repeat, takewhile
from operator import itemgetter
from pathlib import Path
from struct import Struct
from tempfile import TemporaryDirectory
from threading import Lock
from time import perf_counter_ns
from types import TracebackType
from typing import Any, Final, Self

from raftdoc.errors import DiskFailed, DiskFull, Fatal, StateCorrupt
from raftdoc.limits import BLOCK_CACHE_BYTES, KIB, MIB, STATE_OPEN_FILES_MAX
from raftdoc.platform.current import system
from raftdoc.primitives.records import Record, factory
from raftdoc.storage.engine import (
    EngineBusy,
    KeyChanges,
    KeyRanges,
    KeyValueBatch,
    RangesRead,
    group_into_batches,
    select_large_values,
)
from raftdoc.storage.estimate import COUNT_EXACT_MAX, SAMPLE_KEY_COUNT, estimate_key_count
from raftdoc.storage.keyspace import COLLECTION_PREFIX_BYTES, prefix_stop
from raftdoc.storage.misses import MissDetector
from raftdoc.storage.shrunk_ranges import ShrunkRanges

try:
    from rocksdict import (
        AccessType,
        BlockBasedIndexType,
        BlockBasedOptions,
        BottommostLevelCompaction,
        Cache,
        ChecksumType,
        CompactOptions,
        DataBlockIndexType,
        DBCompressionType,
        Options,
        Rdict,
        RdictIter,
        ReadOptions,
        SliceTransform,
        WriteBatch,
        WriteOptions,
    )
except ImportError as error:
    # The wheels for Windows need MSVCP140.dll, and do not include it. Python's message does not name the missing file.
    if "DLL load failed" in str(error):
        raise Fatal(f"install the Microsoft Visual C++ Redistributable (x64), which RocksDB needs: {error}") from None
    raise

WRITE_BUFFER_BYTES: Final = 48 * MIB
"""Larger than what is applied between two of the node's flushes, so that RocksDB starts no flush of its own."""
WRITE_BUFFERS_MAX: Final = 2
UNCACHE_AGGRESSIVENESS: Final = 300
"""Evict the cached blocks of a deleted table, unless hardly any are cached.

Otherwise constant updates of a few documents would fill the whole block cache with blocks that nobody can read.
"""
BASE_LEVEL_BYTES: Final = 32 * MIB
"""The capacity of the level below the flushed files.

A flushed file spans almost all keys, from a group's counters to its idempotency records, so its compaction rewrites
this whole level. Cold documents must therefore be in the levels below, where only the overlapping files are rewritten.
"""
TABLE_FILE_BYTES: Final = 8 * MIB
"""The size of the files in the base level and the next. It doubles with each further level, which bounds their number.

While idempotency records or changes expire, every flush has dense deletions, and so rewrites the files that they hit.
"""
ERASE_STEP_BYTES: Final = 128 * MIB
"""A node that stops has to wait for a compaction, and a compaction needs free space for a copy of its files."""
ERASE_SECTIONS: Final = 16
"""A restart repeats about one section of an erasure, and readers keep the replaced files of about one on the disk."""
COMPACTED_TABLE_PATTERN: Final = re.compile(r"^ (\d+):\d+\[0 \.\. 0\]", re.MULTILINE)
"""Matches a table whose sequence numbers are all 0, which means that it has no tombstone and no old version."""
DELETE_BATCH_KEYS: Final = 1000
BLOCK_BYTES: Final = 16 * KIB
"""A disk reads this about as fast as 4 KiB. A cold cache then fills with a quarter of the reads."""
BLOCK_RESTART_KEYS: Final = 4
"""RocksDB's restart interval: a block stores one in this many keys in full, and a hash table points to these keys.

From the nearest such key, a lookup steps over the documents in between, each with a CPU cache miss. With RocksDB's
default of 16 and no hash table, fetching a cached document takes nearly 50 % longer.
"""
READAHEAD_BYTES: Final = 256 * KIB
SHORT_READAHEAD_BYTES: Final = 64 * KIB
"""For scans of unknown length. A disk reads this much about as fast as one block."""
KEYS_BEFORE_READAHEAD: Final = 128
"""A snapshot's scans read ahead after this many keys. Most scans of an index for a page end before that."""
READAHEAD_READ_KEYS_MIN: Final = 64
KEYS_BEFORE_NATIVE_READ: Final = 32
"""After this many keys, a read switches to native iteration, which is 40 % faster per key but needs a new iterator."""
MISSING_KEY_MESSAGE: Final = "key not found"
"""The message of the exception with which a `Snapshot` reports that a key has no value."""
INDEX_BLOCK_BYTES: Final = 8 * KIB
"""The size of an index or filter partition.

It must hold several of the longest keys, or the top level lists most keys.
"""
INDEX_RESTART_KEYS: Final = 4
"""A file's index stores one in this many keys in full. The others omit the prefix shared with the previous key,
and a lookup decodes them one by one.
"""
PREFIX_BYTES: Final = COLLECTION_PREFIX_BYTES
"""Safety: this must never change. The bloom filters of existing files contain the prefixes, but not their length."""
DELETION_WINDOW_KEYS: Final = 1000
DELETIONS_PER_WINDOW_TRIGGER: Final = 750
"""A file with this many deletions among DELETION_WINDOW_KEYS adjacent keys is compacted, however few files there are.

Until then, a scan skips over every tombstone, at 0.3 us each. Queues that are consumed from the front of an index, and
expiring documents, would leave hundreds of thousands of them.
"""
DELETION_RATIO_TRIGGER: Final = 0.5
"""A file with this fraction of deletions is compacted too.

A few deletions of large documents free much space, and a node with a full disk gets no writes that would trigger a
compaction.
"""
UNTRACKED_SEEKS: Final = 2
"""A snapshot starts caching *gaps*, which are key ranges without live keys, only after this many seeks.

Most queries make fewer seeks.
"""
SEEKS_BEFORE_CACHING_GAP: Final = 4
"""After this many seeks into the same gap, a snapshot finds both ends of the gap and caches them."""
CACHED_GAPS_MAX: Final = 1024
"""A snapshot clears its gap cache once it has seen this many gaps."""
_SHORT, _LONG, _UNCONFINED = range(3)
"""The iterators of a snapshot. The first two are confined to a prefix, and the last two read ahead."""
_FIRST_ITEM: Final = itemgetter(0)

UNFLUSHED_KEY_PROPERTIES: Final = ("rocksdb.num-entries-active-mem-table", "rocksdb.num-entries-imm-mem-tables")
UNFLUSHED_DELETE_PROPERTIES: Final = ("rocksdb.num-deletes-active-mem-table", "rocksdb.num-deletes-imm-mem-tables")

OS_ERROR_PATTERN: Final = re.compile(r"\(os error \d+\)")
"""Matches the binding's errors about the files that it reads and writes itself, outside RocksDB."""
BINDING_CONFIG_FILE: Final = "rocksdict-config.json"
"""The binding writes this file whenever it opens a database, even read-only."""

MANIFEST_BLOCK_BYTES: Final = 32 * KIB
MANIFEST_RECORD_HEADER: Final = Struct("<4xHB")
"""The length and the type of a record, after its checksum. No record crosses a block boundary."""
RECYCLED_RECORD_TYPES: Final = frozenset({5, 6, 7, 8, 11})
"""Only a damaged MANIFEST has these record types. RocksDB 9.8.4 rereads such a record in an infinite loop."""

_GAUGES: Final = {
    "block_cache_bytes": "rocksdb.block-cache-usage",
    "memtable_bytes": "rocksdb.cur-size-all-mem-tables",
    "table_reader_bytes": "rocksdb.estimate-table-readers-mem",
    "sst_bytes": "rocksdb.total-sst-files-size",
    "live_data_bytes": "rocksdb.estimate-live-data-size",
    "pending_compaction_bytes": "rocksdb.estimate-pending-compaction-bytes",
    "key_count_estimate": "rocksdb.estimate-num-keys",
    "immutable_memtable_count": "rocksdb.num-immutable-mem-table",
    "background_error_count": "rocksdb.background-errors",
}


class _ErrorTranslator:
    """A context manager that converts RocksDB's bare Exception and OSError into our errors. Others pass through."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.on_fatal: Callable[[Fatal], None] | None = None

    def __enter__(self) -> None:
        return None

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is not None:
            self.raise_if_from_rocksdb(error)

    def raise_if_from_rocksdb(self, error: BaseException) -> None:
        """Raise the translation of a caught error, if it has one. Unlike `with`, a `try` is free if nothing fails."""
        if type(error) is Exception or isinstance(error, OSError):
            raise self.translate_and_report(error) from error
        self._report_if_fatal(error)

    def translate_and_report(self, error: BaseException | None) -> Exception:
        translated = self.translate(str(error))
        self._report_if_fatal(translated)
        return translated

    def _report_if_fatal(self, error: BaseException) -> None:
        if isinstance(error, Fatal) and self.on_fatal is not None:
            self.on_fatal(error)

    def build_flaky_read_error(self) -> DiskFailed:
        """Return the error for a read that succeeded on the second attempt.

        That success shows that the files are not damaged.
        """
        return DiskFailed(
            f"the state in {self._directory}: a read failed, and succeeded when it was repeated. Check the disk, then "
            "start the node again"
        )

    def translate(self, text: str) -> Exception:
        if "Write stall" in text or text.startswith(("Result incomplete", "Incomplete")):
            return EngineBusy(text)
        if "No space left" in text:
            return DiskFull(f"the state in {self._directory} cannot be written: {text}")
        if "Direct I/O is not supported" in text:
            # RocksDB reports this if it can open CURRENT only on the second attempt. No option here requests direct
            # I/O.
            return self.build_flaky_read_error()
        is_of_disk = "IO error" in text or OS_ERROR_PATTERN.search(text)
        if is_of_disk and "No such file" not in text:
            return DiskFailed(f"the state in {self._directory}: {text}")
        return StateCorrupt(
            f"the state in {self._directory} is damaged: {text}. Nothing was changed. Stop this node, move its data"
            " directory away and let it join again with an empty one, as a replacement"
        )


def _build_read_options(*, stop: bytes | None = None, is_confined: bool = False, readahead: int = 0) -> ReadOptions:
    """Return the options for an iterator. The caller must keep a reference to `stop` for as long as it iterates."""
    options = ReadOptions()
    options.set_total_order_seek(not is_confined)
    options.set_prefix_same_as_start(is_confined)
    options.set_readahead_size(readahead)
    if stop is not None:
        options.set_iterate_upper_bound(stop)
    return options


def _is_within_prefix(start: bytes, stop: bytes, *, reverse: bool) -> bool:
    """Return whether a confined iterator can read a non-empty range. It starts at `stop` if it reads in reverse."""
    prefix = start[:PREFIX_BYTES]
    return len(prefix) == PREFIX_BYTES and (stop.startswith(prefix) or (not reverse and stop == prefix_stop(prefix)))


class RocksSnapshot(Record, eq=False):
    """See EngineSnapshot. Its scans share three native iterators, and reposition them.

    Reading the live database is faster than reading through a RocksDB snapshot. So this class reads the live database
    until `pin` is called. After `pin`, multi-gets and long scans still do so if the database has not been written.

    A seek into the *gap* between two live keys skips over all tombstones up to the next key. A query for many deleted
    values would repeat that for each of them. So a snapshot caches the gaps that it hits repeatedly.
    """

    _db: Rdict
    _options: Sequence[ReadOptions]
    """The read options of the iterators _SHORT, _LONG and _UNCONFINED."""
    _translated: _ErrorTranslator
    _borrow: Lock
    _iterators: list[RdictIter | None]
    """The iterators, which are created on first use or by `pin`. The list is empty once the snapshot is closed."""
    _movers: list[object]
    """The scan that last moved each iterator. Any other scan must seek back to its own position."""
    _pinned: Any = None
    """The native snapshot, or None before `pin`."""
    _sequence_number: int = 0
    """The sequence number of the pinned state."""
    _requested_count: int = 0
    _untracked_seeks_left: int = UNTRACKED_SEEKS
    _gaps: dict[bytes | None, list[tuple[bytes, bytes | None, bytes | None]]] = factory(dict)
    """The cached gaps in order: the start of each, and the live keys before and after it, if there are any.

    A confined iterator sees only the keys of one prefix, so each prefix has its own list. None is for _UNCONFINED.
    """
    _seek_counts: dict[tuple[bytes | None, bytes | None, bool], int] = factory(dict)
    """How many seeks into a gap have ended at each key, by prefix and direction."""

    def get(self, key: bytes) -> bytes | None:
        assert self._iterators, "the snapshot is closed"
        # Not a seek, which ignores the bloom filters and reads a block of every level.
        try:
            value: bytes | None = self._db.get(key) if self._pinned is None else self._pinned[key]
        except Exception as error:  # A native snapshot raises a bare Exception for a missing key too.
            if error.args == (MISSING_KEY_MESSAGE,):
                return None
            raise self._translated.translate_and_report(error) from error
        return value

    def _is_current(self) -> bool:
        """Return whether the live database still equals this snapshot, so that a read may use the live database.

        Safety: another thread may write at any time. So the caller must check again after reading, or after creating
        its iterator.
        """
        assert self._iterators, "the snapshot is closed"
        return self._pinned is None or self._db.latest_sequence_number() == self._sequence_number

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        if start >= stop:
            return iter(())
        return self._scan_reverse(start, stop) if reverse else self._scan_forward(start, stop)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        if len(keys) > 1 and self._is_current() and self._borrow.acquire(False):
            try:
                values: list[bytes | None] = self._db.get(list(keys))  # type: ignore[assignment]  # a list for a list
                if self._is_current():
                    return values
            except Exception as error:
                self._translated.raise_if_from_rocksdb(error)
                raise
            finally:
                self._borrow.release()
        return [*map(self.get, keys)]

    def keys(self, start: bytes, stop: bytes, count: int) -> list[bytes]:
        if count < 4 * KEYS_BEFORE_NATIVE_READ or not self._is_current():
            return self._step_through_keys(start, stop, count)
        found = self._step_through_keys(start, stop, KEYS_BEFORE_NATIVE_READ)
        if len(found) < KEYS_BEFORE_NATIVE_READ:
            return found
        is_confined = _is_within_prefix(start, stop, reverse=False)
        options = _build_read_options(stop=stop, is_confined=is_confined, readahead=SHORT_READAHEAD_BYTES)
        native: Any = self._db.keys(from_key=found[-1] + b"\0", read_opt=options)
        found += islice(native, count - len(found) if self._is_current() else 0)
        if len(found) < count:
            # Safety: native iteration ends silently at a damaged block. So continue with a checked iterator, which
            # raises an error if the early end was due to damage.
            found += self._step_through_keys(found[-1] + b"\0", stop, count - len(found))
        return found

    def _step_through_keys(self, start: bytes, stop: bytes, count: int) -> list[bytes]:
        iterator = self._take_iterator(start, stop, count)
        if start >= stop or self._seek(iterator, start, False) is None:
            return []
        # No Python code runs per key. Safety: `zip` advances the iterator only after a key was read, because
        # advancing from the end would crash.
        keys = islice(takewhile(stop.__gt__, iter(iterator.key, None)), count)
        found = list(map(_FIRST_ITEM, zip(keys, iter(iterator.next, True), strict=False)))
        if not iterator.valid():
            self._check_status(iterator)
        return found

    def read_ranges(self, prefix: bytes, ranges: KeyRanges, count: int, reverse: bool) -> RangesRead:
        found: list[tuple[bytes, bytes]] = []
        iterator, key, left = None, None, count
        for number, (first, end) in enumerate(ranges):
            start, stop = prefix + first, prefix_stop(prefix) if end is None else prefix + end
            if reverse and (end is None or len(prefix) < PREFIX_BYTES):
                stop = self._move_into_prefix(start, stop)
            if start >= stop:
                continue
            # An iterator can be confined to keys that share their first PREFIX_BYTES bytes. If `prefix` is at least
            # that long, one iterator covers all ranges. Otherwise each range needs its own.
            if iterator is None or len(prefix) < PREFIX_BYTES:
                iterator = self._take_iterator(start, stop, 0 if reverse else count, reverse=reverse)
                get_key, get_value, step = iterator.key, iterator.value, iterator.prev if reverse else iterator.next
                key = self._step_or_seek(iterator, stop if reverse else start, reverse)
            elif key is not None and (key > stop if reverse else key < start):
                # Seek only if the iterator is still before this range. If it is already in or past the range, or at the
                # end, it can stay.
                key = self._seek(iterator, stop if reverse else start, reverse)
            if key is None:
                continue
            if key == stop and reverse:
                step()
                key = get_key()
            # Safety: test for the end (a key of None) first. Reading or advancing an exhausted iterator would crash.
            while key is not None and start <= key < stop:
                found.append((key, get_value()))
                if not (left := left - 1):
                    return found, number
                step()
                key = get_key()
            if key is None:
                self._check_status(iterator)
        return found, len(ranges)

    def skip_scan(
        self, start: bytes, stop: bytes, count: int, next_start: Callable[[bytes], bytes]
    ) -> list[tuple[bytes, bytes]]:
        iterator, found = self._take_iterator(start, stop, 0), list[tuple[bytes, bytes]]()
        key = self._seek(iterator, start, False)
        while key is not None and key < stop:
            found.append((key, iterator.value()))
            if len(found) == count:
                break
            # These seeks only go forward, so none crosses a gap twice.
            key = self._seek_natively(iterator, next_start(key), False)
        return found

    def _take_iterator(self, start: bytes, stop: bytes, count: int, *, reverse: bool = False) -> RdictIter:
        """Return the iterator for a read of a range. `count` is the number of keys that it could read ahead."""
        if start < stop and not _is_within_prefix(start, stop, reverse=reverse):
            number = _UNCONFINED
        elif count >= READAHEAD_READ_KEYS_MIN and self._requested_count >= KEYS_BEFORE_READAHEAD:
            number = _LONG
        else:
            number = _SHORT
        self._requested_count += count
        self._movers[number] = None
        return self._require_iterator(number)

    def _move_into_prefix(self, start: bytes, stop: bytes) -> bytes:
        """If `stop` is the end of the prefix of `start`, try to return an equivalent bound that has this prefix."""
        if start < stop and not stop.startswith(start[:PREFIX_BYTES]) and _is_within_prefix(start, stop, reverse=False):
            bound = start[:PREFIX_BYTES] + b"\xff"
            if self._seek_natively(self._take_iterator(bound, stop, 0), bound, False) is None:
                return max(start, bound)
        return stop

    def batches(self, start: bytes, stop: bytes, bytes_min: int) -> Iterator[KeyValueBatch]:
        items: Any = ()  # The stubs of the binding do not describe an iterator of pairs.
        if self._is_current() and start < stop:
            # Iterate with rocksdict's native `items`, bypassing the block cache. That takes half the time of `scan`.
            options = _build_read_options(stop=stop, readahead=READAHEAD_BYTES)
            options.fill_cache(False)  # type: ignore[call-arg]  # the stub lacks the argument
            items = self._db.items(from_key=start, read_opt=options)
        for keys, values in group_into_batches(items if self._is_current() else (), bytes_min):
            start = keys[-1] + b"\0"
            yield keys, values
        # Safety: `items` ends silently at a damaged block. This scan then hits the damage, and raises.
        yield from group_into_batches(self.scan(start, stop), bytes_min)

    def _scan_forward(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        me, movers, last = object(), self._movers, None
        numbers = (_SHORT, _LONG) if _is_within_prefix(start, stop, reverse=False) else (_UNCONFINED, _UNCONFINED)
        for number, steps in zip(numbers, (range(KEYS_BEFORE_READAHEAD), repeat(0)), strict=True):
            iterator = self._require_iterator(number)
            for _ in steps:
                if movers[number] is me:
                    iterator.next()
                    key = iterator.key()
                    if key is None:
                        self._check_status(iterator)
                else:
                    movers[number] = me
                    key = self._seek(iterator, start if last is None else last + b"\0", False)
                if key is None or key >= stop:
                    return
                last = key
                yield key, iterator.value()

    def _scan_reverse(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        # RocksDB cannot read ahead backwards.
        me, movers, last = object(), self._movers, self._move_into_prefix(start, stop)
        number = _SHORT if _is_within_prefix(start, last, reverse=True) else _UNCONFINED
        iterator = self._require_iterator(number)
        while True:
            key: bytes | None = last
            if movers[number] is not me:
                movers[number] = me
                key = self._seek(iterator, last, True)
            if key == last:
                iterator.prev()
                key = iterator.key()
                if key is None:
                    self._check_status(iterator)
            if key is None or key < start:
                return
            last = key
            yield key, iterator.value()

    def _step_or_seek(self, iterator: RdictIter, key: bytes, reverse: bool) -> bytes | None:
        """Like `_seek`, but step if `key` directly follows the iterator's position. A step costs a tenth of a seek."""
        current: bytes | None = iterator.key()
        if current is None or key != (current if reverse else current + b"\0"):
            return self._seek(iterator, key, reverse)
        if not reverse:
            iterator.next()
            if (current := iterator.key()) is None:
                self._check_status(iterator)
        return current

    def _seek(self, iterator: RdictIter, key: bytes, reverse: bool) -> bytes | None:
        """Seek to a key, or to the nearest one in the given direction, and return the key found.

        If the result is None, the iterator's position is undefined.
        """
        if self._untracked_seeks_left:
            self._untracked_seeks_left -= 1
            return self._seek_natively(iterator, key, reverse)
        prefix = None if iterator is self._iterators[_UNCONFINED] else key[:PREFIX_BYTES]
        if (gaps := self._gaps.get(prefix)) and (place := bisect_left(gaps, key, key=_FIRST_ITEM)):
            _, before, after = gaps[place - 1]
            if after is None or key < after:
                end = before if reverse else after
                return None if end is None else self._seek_natively(iterator, end, reverse)
        found = self._seek_natively(iterator, key, reverse)
        if found == key:
            return found
        counts = self._seek_counts
        if len(counts) >= CACHED_GAPS_MAX:
            counts.clear()
            self._gaps.clear()
        counts[prefix, found, reverse] = count = counts.get((prefix, found, reverse), 0) + 1
        if count != SEEKS_BEFORE_CACHING_GAP:
            return found
        # Find the other end of the gap, cache both ends, and seek back.
        other = self._seek_natively(iterator, key, not reverse)
        before, after = (found, other) if reverse else (other, found)
        insort(self._gaps.setdefault(prefix, []), (before or b"", before, after), key=_FIRST_ITEM)
        return None if found is None else self._seek_natively(iterator, found, reverse)

    def _seek_natively(self, iterator: RdictIter, key: bytes, reverse: bool) -> bytes | None:
        # These calls never raise. After an error, the iterator just has no key.
        if reverse:
            iterator.seek_for_prev(key)
        else:
            iterator.seek(key)
        found: bytes | None = iterator.key()
        if found is None:
            self._check_status(iterator)
        return found

    def _check_status(self, iterator: RdictIter) -> None:
        """Raise if an iterator has no key because of an error, and not because it is at the end."""
        with self._translated:
            iterator.status()

    def pin(self) -> None:
        assert self._iterators, "the snapshot is closed"
        db, used = self._db, self._iterators
        while self._pinned is None:
            sequence_number, pinned = db.latest_sequence_number(), db.snapshot()
            iterators = [db.iter(self._options[at]) if each is None else each for at, each in enumerate(used)]
            # Safety: if another thread wrote meanwhile, the iterators could show different states, so try again.
            if db.latest_sequence_number() == sequence_number:
                self._sequence_number, self._pinned, used[:] = sequence_number, pinned, iterators

    def close(self) -> None:
        self._pinned = None
        self._iterators = []

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def _require_iterator(self, number: int) -> RdictIter:
        assert self._iterators, "the snapshot is closed"
        if (iterator := self._iterators[number]) is None:
            iterator = self._iterators[number] = self._db.iter(self._options[number])
        return iterator


def _build_write_batch(changes: KeyChanges) -> WriteBatch:
    batch = WriteBatch(True)
    put = batch.put
    for key, value in changes.items():
        if value is None:
            batch.delete(key)
        else:
            put(key, value)
    return batch


class _SealedChanges(dict[bytes, bytes | None]):
    """Changes with a prebuilt WriteBatch. Building it takes longer than writing it, and lets other threads run."""

    def __init__(self, changes: KeyChanges) -> None:
        super().__init__(changes)
        # A batch is one buffer, which is copied whenever it grows. So put the large values last.
        large = select_large_values(changes)
        in_order = {key: value for key, value in changes.items() if key not in large} | large if large else changes
        self._batch: WriteBatch | None = _build_write_batch(in_order)

    def take_batch(self) -> WriteBatch:
        """Return the batch. A write consumes it, even a rejected write."""
        batch, self._batch = self._batch, None
        return _build_write_batch(self) if batch is None else batch


class RocksEngine:
    """See Engine."""

    def __init__(
        self,
        directory: Path,
        *,
        block_cache_bytes: int = BLOCK_CACHE_BYTES,
        write_buffer_bytes: int = WRITE_BUFFER_BYTES,
        write_buffers_max: int = WRITE_BUFFERS_MAX,
        open_files_max: int = STATE_OPEN_FILES_MAX,
        read_only: bool = False,
    ) -> None:
        """Open the database in `directory`, and create it if it does not exist.

        Raises:
            StateCorrupt: the database is damaged. The message says how to recover.
        """
        self.freed_bytes = self.precomputed_key_count = 0
        self.shrunk_ranges = ShrunkRanges()
        self._translated = _ErrorTranslator(directory)
        if fault := _describe_manifest_damage(directory):
            raise self._translated.translate(fault)
        options = _build_options(write_buffer_bytes, write_buffers_max, open_files_max)
        options.set_block_based_table_factory(_build_table_options(block_cache_bytes))
        options.create_if_missing(not read_only)
        access = AccessType.read_only(False) if read_only else AccessType.read_write()
        self._directory = directory
        self._links: TemporaryDirectory[str] | None = None
        # Without `column_families`, the binding opens an existing database with the options stored next to it, which
        # have no cache and no filters.
        open_at = partial(Rdict, options=options, column_families={"default": options}, access_type=access)
        with self._translated:
            try:
                self._db = open_at(str(directory))
            except OSError:
                if not read_only:
                    raise
                self._links = _create_symlink_directory(directory)
                self._db = open_at(self._links.name)
            if not read_only:
                # The binding has no setter for this option.
                self._db.set_options({"uncache_aggressiveness": str(UNCACHE_AGGRESSIVENESS)})
        self._write_options = WriteOptions()
        self._write_options.disable_wal = True  # type: ignore[assignment, method-assign]  # a property, whatever the stub says
        self._write_options.no_slowdown = True
        self._snapshot_options = (
            _build_read_options(is_confined=True),
            _build_read_options(is_confined=True, readahead=READAHEAD_BYTES),
            _build_read_options(readahead=READAHEAD_BYTES),
        )
        self._borrow = Lock()
        """Held during a snapshot's multi-get. `close` would fail then, and a node does not wait for its queries."""
        self.misses = MissDetector(self._needs_disk, self.get, perf_counter_ns)

    def _needs_disk(self, key: bytes) -> bool:
        probed: object = self._db.key_may_exist(key, True)
        # No document is empty. A cached key that is empty is prefetched needlessly, which does no harm.
        return probed in ((True, None), (True, b""))

    def set_fatal_handler(self, on_fatal: Callable[[Fatal], None]) -> None:
        """Call `on_fatal` for each corruption or disk failure before it is raised, in the thread that hits it."""
        self._translated.on_fatal = on_fatal

    def get(self, key: bytes) -> bytes | None:
        # This translates errors as `with self._translated` does, and saves its two calls on the hottest read.
        try:
            value: bytes | None = self._db.get(key)
        except Exception as error:
            self._translated.raise_if_from_rocksdb(error)
            raise
        return value

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        with self._translated:
            values: list[bytes | None] = self._db.get(list(keys))  # type: ignore[assignment]  # a list for a list
            return values

    def seal(self, changes: KeyChanges) -> KeyChanges:
        return _SealedChanges(changes)

    def write(self, changes: KeyChanges) -> None:
        batch = changes.take_batch() if isinstance(changes, _SealedChanges) else _build_write_batch(changes)
        try:
            with self._translated:
                self._db.write(batch, self._write_options)
        except DiskFull as error:
            # RocksDB rejects all writes while a flush lacks space, and resumes by itself a few seconds after space is
            # freed.
            raise EngineBusy(error.detail) from error

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        if start >= stop:
            return iter(())
        items: Any  # The stubs of the binding do not describe an iterator of pairs.
        if reverse:
            options = _build_read_options(stop=stop, is_confined=_is_within_prefix(start, stop, reverse=True))
            items = self._db.items(backwards=True, from_key=stop, read_opt=options)
        else:
            options = _build_read_options(stop=stop, readahead=SHORT_READAHEAD_BYTES)
            items = self._db.items(from_key=start, read_opt=options)
        # Safety: create the witness after `items`, so that a delete_range in between cannot leave it with keys that
        # `items` lacks. It is bounded, or at the end of an empty range it would skip over all the tombstones that
        # follow.
        witness = self._db.iter(options)
        if reverse:
            return self._scan_reverse(items, witness, start, stop)
        # `append` returns None, so this passes every item on and remembers the last one, without running Python code.
        last: deque[Any] = deque(maxlen=1)
        return chain(filterfalse(last.append, items), self._check_scan_end(last, witness, start, stop))

    def snapshot(self, *, is_deferred: bool = False) -> RocksSnapshot:
        snapshot = RocksSnapshot(
            self._db, self._snapshot_options, self._translated, self._borrow, [None, None, None], [None, None, None]
        )
        if not is_deferred:
            snapshot.pin()
        return snapshot

    def _check_scan_end(
        self, last: deque[tuple[Any, Any]], witness: RdictIter, start: bytes, stop: bytes
    ) -> Iterator[tuple[bytes, bytes]]:
        """Use the witness iterator to verify that a forward scan did not end early. Yields nothing."""
        yield from ()
        key = last[0][0] if last else None
        with self._translated:
            witness.seek(start if key is None else key)
            if witness.valid() and witness.key() == key:
                witness.next()
            if witness.valid() and witness.key() < stop:
                raise self._translated.build_flaky_read_error()
            witness.status()

    def _scan_reverse(
        self, items: Iterator[tuple[Any, Any]], witness: RdictIter, start: bytes, stop: bytes
    ) -> Iterator[tuple[bytes, bytes]]:
        key = stop
        for item in items:
            if item[0] < start:
                return
            key = item[0]
            yield item
        with self._translated:
            witness.seek_for_prev(key)
            if witness.valid() and witness.key() == key:
                witness.prev()
            if witness.valid() and witness.key() >= start:
                raise self._translated.build_flaky_read_error()
            witness.status()

    def delete_range(self, start: bytes, stop: bytes) -> None:
        changes: KeyChanges = {}
        for key, _ in self.scan(start, stop):
            changes[key] = None
            if len(changes) == DELETE_BATCH_KEYS:
                self._delete_with_retry(changes)
                changes = {}
        self._delete_with_retry(changes)

    def _delete_with_retry(self, changes: KeyChanges) -> None:
        while True:
            try:
                return self.write(changes)
            except EngineBusy:
                # This runs in its own thread, so it can wait for the flush that the write stall needs.
                self.flush()

    def flush(self) -> None:
        with self._translated:
            self._db.flush(wait=True)
            # Safety: the log is deleted up to what is flushed, so the flush must survive a power loss.
            system.complete_library_syncs(self._directory)

    def compact(self, ranges: Sequence[tuple[bytes, bytes]]) -> int:
        self.flush()
        before_bytes = self.statistics()["sst_bytes"]
        for start, stop in ranges:
            self._compact_range(start, stop, CompactOptions())
        # Concurrent writes can add more than the compaction has freed.
        return max(0, before_bytes - self.statistics()["sst_bytes"])

    def erase(self, ranges: Sequence[tuple[bytes, bytes]]) -> Iterator[bytes | None]:
        deleted_at = self._db.latest_sequence_number()
        self.flush()
        # A compaction keeps everything that a snapshot can read. The property is 0 if there is no snapshot.
        while 0 < (self._db.property_int_value("rocksdb.oldest-snapshot-sequence") or 0) < deleted_at:
            yield None
        compacted = {*map(int, COMPACTED_TABLE_PATTERN.findall(self._db.property_value("rocksdb.sstables") or ""))}
        is_clean = {file["name"]: int(Path(file["name"]).stem) in compacted for file in self._db.live_files()}
        for start, stop in ranges:
            first, ends = start, [*self._find_step_ends(start, stop)]
            for count, last in enumerate(ends, 1):
                self._erase_step(first, last, is_clean)
                # A compaction includes its last key.
                first = last + b"\0"
                if count % (len(ends) // ERASE_SECTIONS + 1) == 0:
                    # Safety: otherwise one long reader would keep a second copy of the whole state on the disk.
                    yield from self._wait_for_replaced_tables()
                    yield first
                yield None
            self._erase_step(first, stop, is_clean)
            yield None
        # The MANIFEST still has the first and last keys of the files that its last change has deleted. So rewrite one
        # more file.
        if keys := [file["start_key"] for file in self._db.live_files()]:
            self._rewrite_range(min(keys), min(keys))
        yield from self._wait_for_replaced_tables()

    def _erase_step(self, first: bytes, last: bytes, is_clean: Mapping[str, bool]) -> None:
        """Erase an inclusive range. `is_clean` covers the tables that existed at the start of the erasure."""
        # This leaves alone the lowest tables that nothing overlaps, and those that it only moves down.
        self._compact_range(first, last, CompactOptions())
        files = [file for file in self._db.live_files() if file["start_key"] <= last and file["end_key"] >= first]
        lowest = max((file["level"] for file in files), default=0)
        files = [file for file in files if file["level"] == lowest]
        # A newer table has no old versions, but can have old tombstones. Its counts are 0 until RocksDB has read them.
        files = [
            file for file in files if not is_clean.get(file["name"], file["num_entries"] and not file["num_deletions"])
        ]
        if files:
            start, end = min(file["start_key"] for file in files), max(file["end_key"] for file in files)
            self._rewrite_range(max(first, start), min(last, end))

    def _rewrite_range(self, first: bytes, last: bytes) -> None:
        options = CompactOptions()
        options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
        self._compact_range(first, last, options)

    def _wait_for_replaced_tables(self) -> Iterator[None]:
        """Yield until the tables that have been replaced so far are deleted, which is after their last iterator."""
        replaced = self._list_unused_tables()
        while replaced := replaced & self._list_unused_tables():
            yield

    def _find_step_ends(self, start: bytes, stop: bytes) -> Iterator[bytes]:
        """Yield keys that divide a range into steps of about ERASE_STEP_BYTES."""
        byte_count = 0
        for key, size in sorted({file["end_key"]: file["size"] for file in self._db.live_files()}.items()):
            if start < key < stop and (byte_count := byte_count + size) >= ERASE_STEP_BYTES:
                byte_count = 0
                yield key

    def _compact_range(self, start: bytes, stop: bytes, options: CompactOptions) -> None:
        """Compact a range, and raise if that, or any other background work in the meantime, has failed."""
        error_count = self.statistics()["background_error_count"]
        # Safety: after an earlier error, `compact_range` can return without an attempt, which would not be counted.
        self.flush()
        with self._translated:
            self._db.compact_range(start, stop, options)
        if self.statistics()["background_error_count"] != error_count:
            # RocksDB keeps every error except a lack of space, and a flush raises it.
            self.flush()
            raise DiskFull(f"the state in {self._directory} has no space for a compaction")

    def _list_unused_tables(self) -> set[str]:
        stored = {path.name for path in self._directory.glob("*.sst")}
        return stored - {Path(file["name"]).name for file in self._db.live_files()}

    def is_full(self) -> bool:
        # An empty write is rejected like any other.
        try:
            with self._translated:
                self._db.write(WriteBatch(True), self._write_options)
        except DiskFull:
            return True
        except EngineBusy:
            pass  # only a write stall, not a full disk
        return False

    def approximate_count(self, start: bytes, stop: bytes) -> int:
        first = self._read_edge_keys(start, stop, COUNT_EXACT_MAX, reverse=False)
        counted = len(first)
        if counted < COUNT_EXACT_MAX:
            return counted
        start = first[0]  # a seek from an earlier key would skip over tombstones
        within, touching = 0, self.unflushed_key_count()
        for file in self._db.live_files():
            if file["start_key"] < stop and file["end_key"] >= start:
                # Each deletion also cancels another entry, in this file or in a lower level.
                count = file["num_entries"] - 2 * file["num_deletions"]
                touching += file["num_entries"]
                within += count if start <= file["start_key"] and file["end_key"] < stop else 0
        estimated = estimate_key_count(self._sample_keys, start, stop)
        return max(counted, within, min(estimated, touching))

    def _sample_keys(self, start: bytes, stop: bytes, reverse: bool) -> list[bytes]:
        return self._read_edge_keys(start, stop, SAMPLE_KEY_COUNT, reverse=reverse)

    def _read_edge_keys(self, start: bytes, stop: bytes, count: int, *, reverse: bool) -> list[bytes]:
        """Return up to `count` keys from one end of a range."""
        if start >= stop:
            return []
        options = _build_read_options(stop=stop, is_confined=_is_within_prefix(start, stop, reverse=reverse))
        if reverse:
            keys = self._iter_keys(count, backwards=True, from_key=stop, read_opt=options)
            return [key for key in keys if key >= start]
        return list(self._iter_keys(count, from_key=start, read_opt=options))

    def _iter_keys(self, count: int, **options: Any) -> Iterator[bytes]:
        keys: Any = self._db.keys(**options)
        return islice(keys, count)

    def unflushed_key_count(self) -> int:
        return sum([self._db.property_int_value(name) or 0 for name in UNFLUSHED_KEY_PROPERTIES])

    def unflushed_deletion_count(self) -> int:
        return sum([self._db.property_int_value(name) or 0 for name in UNFLUSHED_DELETE_PROPERTIES])

    def statistics(self) -> dict[str, int]:
        return {name: self._db.property_int_value(gauge) or 0 for name, gauge in _GAUGES.items()}

    def close(self) -> None:
        """Close the database, flushing if there is space. Anything that is not flushed is still in the Raft log."""
        self._translated.on_fatal = None
        with self._borrow, suppress(DiskFull), self._translated:
            self._db.close()
        if self._links is not None:
            self._links.cleanup()


def has_tables(directory: Path) -> bool:
    """Return whether an engine has flushed anything to a directory.

    Raises:
        DiskFailed: it cannot be listed.
    """
    try:
        return any(directory.glob("*.sst"))
    except OSError as error:
        raise DiskFailed(f"the state in {directory}: {error}") from error


def _describe_manifest_damage(directory: Path) -> str | None:
    """Describe any damage that would make RocksDB hang or delete all tables, or return None.

    Other damage, and unreadable files, are left for RocksDB to report.
    """
    with suppress(OSError, ValueError):
        if not (directory / "CURRENT").exists() and has_tables(directory):
            return "the file CURRENT is missing"
        name = (directory / "CURRENT").read_text(encoding="ascii").strip()
        with (directory / name).open("rb") as file:
            while block := file.read(MANIFEST_BLOCK_BYTES):
                if not RECYCLED_RECORD_TYPES.isdisjoint(_record_types(block)):
                    return f"{name} has a record of a wrong type"
    return None


def _record_types(block: bytes) -> Iterator[int]:
    offset = 0
    while offset + MANIFEST_RECORD_HEADER.size <= len(block):
        length, kind = MANIFEST_RECORD_HEADER.unpack_from(block, offset)
        if not length and not kind:
            # A crash can leave zeros. RocksDB skips the rest of their block.
            return
        yield kind
        offset += MANIFEST_RECORD_HEADER.size + length


def _create_symlink_directory(directory: Path) -> TemporaryDirectory[str]:
    """Return a temporary directory with symlinks to the database's files, where the binding can write its own file."""
    names = [path.name for path in directory.iterdir() if path.name != BINDING_CONFIG_FILE]
    links = TemporaryDirectory(prefix="raftdoc-state-")
    for name in names:
        try:
            Path(links.name, name).symlink_to(directory.absolute() / name)
        except OSError:
            # On Windows, creating a symlink needs a privilege.
            shutil.copyfile(directory / name, Path(links.name, name))
    return links


def _build_options(write_buffer_bytes: int, write_buffers_max: int, open_files_max: int) -> Options:
    options = Options(raw_mode=True)
    options.set_paranoid_checks(True)
    options.set_max_open_files(open_files_max)
    options.set_max_background_jobs(2)
    options.set_write_buffer_size(write_buffer_bytes)
    options.set_max_write_buffer_number(write_buffers_max)
    options.set_prefix_extractor(SliceTransform.create_max_len_prefix(PREFIX_BYTES))
    # Lookups of idempotency keys nearly always miss, and the memtable's bloom filter answers them quickly.
    options.set_memtable_prefix_bloom_ratio(0.02)
    options.set_memtable_whole_key_filtering(True)
    options.set_level_compaction_dynamic_level_bytes(True)
    options.set_max_bytes_for_level_base(BASE_LEVEL_BYTES)
    options.set_target_file_size_base(TABLE_FILE_BYTES)
    options.set_target_file_size_multiplier(2)
    options.set_bytes_per_sync(1 * MIB)
    # Levels are counted from the base level of a small state, so only the files that a flush writes stay uncompressed.
    options.set_compression_per_level([DBCompressionType.none()] + [DBCompressionType.lz4()] * 6)
    options.add_compact_on_deletion_collector_factory(
        DELETION_WINDOW_KEYS, DELETIONS_PER_WINDOW_TRIGGER, DELETION_RATIO_TRIGGER
    )
    options.set_keep_log_file_num(4)
    options.set_max_log_file_size(4 * MIB)
    # RocksDB's LOG and MANIFEST contain keys, which `erase` cannot remove. So the LOG is rotated daily, and each change
    # of the files starts a new MANIFEST. That costs a background thread 2 us and 160 bytes per table.
    options.set_log_file_time_to_roll(24 * 3600)
    options.set_max_manifest_file_size(1)
    options.set_stats_dump_period_sec(0)
    options.set_stats_persist_period_sec(0)
    return options


def _build_table_options(block_cache_bytes: int) -> BlockBasedOptions:
    table = BlockBasedOptions()
    # A hit costs 2.5 us with this cache, and 4.3 us with the older one, which takes locks. Without an estimate of the
    # entry size, its hash table grows with the contents, instead of taking 4 % of the capacity from the start.
    table.set_block_cache(Cache.new_hyper_clock_cache(block_cache_bytes, 0))
    table.set_block_size(BLOCK_BYTES)
    table.set_block_restart_interval(BLOCK_RESTART_KEYS)
    table.set_data_block_index_type(DataBlockIndexType.binary_and_hash())
    table.set_bloom_filter(10, False)
    table.set_cache_index_and_filter_blocks(True)
    # Unpartitioned, a file's index and filter can be megabytes. Once those of all files no longer fit into the cache,
    # most lookups would reread them.
    table.set_index_type(BlockBasedIndexType.two_level_index_search())
    table.set_partition_filters(True)
    table.set_metadata_block_size(INDEX_BLOCK_BYTES)
    # If stored in full, a few 2 KiB keys fill an index partition, so the top level would hold a large share of all
    # keys.
    table.set_index_block_restart_interval(INDEX_RESTART_KEYS)
    # If long keys rarely share a prefix, the top-level indexes are still megabytes. By default, RocksDB pins them all
    # in memory, whatever the size of the cache.
    table.set_pin_top_level_index_and_filter(False)
    table.set_pin_l0_filter_and_index_blocks_in_cache(True)
    table.set_checksum_type(ChecksumType.xxh3())
    # From format version 6 on, a checksum also covers the file and the position of its block. Release 0.1.0 can read it
    # too.
    table.set_format_version(6)
    return table
