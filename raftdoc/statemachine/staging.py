"""The pending changes of one `apply` call: a write overlay on the engine, and a copy of the counters.

Applying entries does not modify a machine's in-memory state directly. The machine adopts the copies only after the
engine has written the changes. If the engine write fails, the copies are discarded and the call can be repeated. This
also allows an entry to be computed before it is committed: the result is invisible, and is discarded if the entry never
commits.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import repeat
from operator import add
from typing import Any, Final, Generic, NamedTuple, TypeVar

import msgpack
from xxhash import xxh3_64_digest, xxh3_128, xxh3_128_intdigest

from raftdoc.errors import FormatTooNew, StateCorrupt
from raftdoc.ids import Index, make_revision
from raftdoc.levels import CLUSTER_VERSION_MAX, Feature
from raftdoc.limits import APPLY_FETCH_KEYS, KIB, MIB
from raftdoc.primitives.records import Record, factory
from raftdoc.raft.messages import Entry
from raftdoc.statemachine.effort import UNLIMITED_EFFORT, EffortExceeded
from raftdoc.statemachine.idempotency.queues import EvictionQueue, QueueSlice
from raftdoc.statemachine.operation_time import operation_time, slot_of
from raftdoc.statemachine.outcome import Outcome
from raftdoc.storage.engine import Engine, EngineReads, KeyChanges
from raftdoc.storage.keyspace import HEAD_BYTES, GroupKeys

STATE_FORMAT_MAX: Final = 2
"""The highest state format that this release supports. The cluster version decides which is
used: see `state_format`.
"""
STATE_META_NAME: Final = "state"
"""The name of the META record that stores Progress."""

DIGEST_MASK: Final = (1 << 128) - 1
DIGEST_BYTES: Final = 16
KEY_SCOPE_BYTES: Final = 8
"""The length of the group and incarnation prefix of a key. It is excluded from the digest, so that replicas can compare
digests.
"""

NONE_APPLIED: Final = Index(0)

INDEX_PREFIX_BYTES: Final = HEAD_BYTES + 8
"""The length of the key prefix that all entries of one index have in common."""

REQUEST_COUNTER_COUNT: Final = 5
"""The number of counters that cluster version 2 adds to the Progress record. They are followed by the change log
counters, the transaction counters, and `session_count`. Trailing sections that are unused are omitted.
"""
CHANGE_COUNTER_COUNT: Final = 4

LONG_KEY_BYTES: Final = 16 * KIB
"""Keys above this length count as long. Only indexes have such keys, and only from cluster version 3 on."""
LONG_KEYS_BYTES_MAX: Final = MIB

_PREFETCHED_KEYS_MIN: Final = 8
"""Fewer keys are read faster one by one than in a batch."""
_SINGLE_SORT_KEYS_MAX: Final = 4096
"""Sorting this many keys takes about a millisecond."""
_CHECKSUM_BYTES: Final = 8
_COPIED_BYTES_MAX: Final = 64 * KIB
"""Longer values are hashed without concatenating them to their key, because the copy would take several times as long
as the hash.
"""


class MachineProgress(Record):
    """The counters of a machine, in the META record `state`. They are written with every slice."""

    applied_index: Index = NONE_APPLIED
    log_time_ms: int = 0
    """The log time of the last applied entry. It never decreases."""
    feature_level: int = 0
    """The cluster version as seen by this group: the highest version of any applied command."""
    request_count: int = 0
    request_ticket: int = 0
    """The ticket of the newest idempotency record: see `idempotency.records`."""
    request_horizon_ms: int = 0
    """The latest timestamp of any UUIDv7 idempotency key that has been evicted."""
    request_digest: int = 0
    meta_digest: int = 0
    """The digest of the META and COLLECTION records, excluding the Progress record itself."""
    request_bytes: int = 0
    """The size of the idempotency records in the main eviction queue. This and the following fields are maintained from
    cluster version 2 on.
    """
    kept_count: int = 0
    """The number of records with caller-chosen keys that were moved out of the main eviction queue."""
    kept_bytes: int = 0
    answer_count: int = 0
    """The number of returned documents that are stored separately from their idempotency records."""
    answer_bytes: int = 0
    change_position: int = 0
    """The position of the last change in the change log, or 0 while the log is disabled or empty. The `change_` fields
    describe the log's open segment.
    """
    change_ms: int = 0
    """The log time of the last change."""
    change_bytes: int = 0
    change_digest: int = 0
    prepared_count: int = 0
    """The number of prepared cross-shard transactions that hold locks in this group."""
    condition_count: int = 0
    """The number of collection-wide conditions held by those transactions, one per transaction and collection."""
    decision_count: int = 0
    """The number of transactions that were committed here, and that other groups still have to finish."""
    ended_count: int = 0
    """The number of ended transactions whose records are still retained."""
    session_count: int = 0
    """How many of the `kept_count` records are in the DEDUP_SESSION queue."""
    held_bytes: int = 0
    """The total size of the changes that the current `Hold` has retained for undoing migrations.

    It includes the changes that have expired since.
    """

    def copy(self) -> MachineProgress:
        return self._replace()


@dataclass(slots=True)
class LockCache:
    """Data that this replica has derived from a prepared transaction's locks. The cache never affects a result."""

    unique_keys: dict[bytes, dict[bytes, bytes]] = field(default_factory=dict, compare=False)
    """For each unique index, by its prefix: a map from each new document's index key to its id key."""


class TransactionLocks(NamedTuple):
    """What a prepared transaction has locked in this group.

    It is cached in memory, because an engine scan would pass over every record deleted since the last compaction.
    """

    since_ms: int
    """The log time of the PREPARE."""
    byte_count: int
    """The size of the documents that the transaction's writes read or wrote, plus the index
    entries for their arrays.
    """
    documents: tuple[tuple[str, bytes], ...]
    """The collection and id key of each locked document."""
    conditions: tuple[str, ...]
    """The collections on which the transaction holds conditions."""
    cache: LockCache
    key: str = ""
    """The idempotency key that this group will record if the transaction commits."""
    departing: frozenset[tuple[str, bytes]] = frozenset()
    """The documents that will move to other shards."""


class PieceBuffer(NamedTuple):
    """The in-memory copy of a large command whose pieces are stored (see `pieces`). May differ between replicas."""

    buffer: bytearray | None = None
    """A buffer for the whole command, filled with the pieces received so far."""
    command: Sequence[Any] | None = None
    """The decoded command, which replaces the buffer once all pieces have arrived."""


EMPTY_PIECE_BUFFER: Final = PieceBuffer()


class ChangedKeys(NamedTuple):
    """A sorted cache of the keys in a slice's changes that have one prefix."""

    changes: KeyChanges
    seen_count: int
    """The number of changes when the cache was last updated."""
    keys: list[bytes]


_T = TypeVar("_T")


class PrecomputedEntry(Generic[_T]):
    """Holds at most one entry that was computed ahead of being applied. `_T` is a machine's slice type."""

    __slots__ = ("_entry", "_outcomes", "_target")

    def __init__(self) -> None:
        self._entry: Entry | None = None
        self._target: _T | None = None
        self._outcomes: list[Outcome] = []

    def prepare(self, entry: Entry, begin: Callable[[], _T], apply: Callable[[_T, Entry], list[Outcome]]) -> None:
        """Compute an entry in a new slice, unless it is already computed. Replaces any other held slice."""
        if self._entry is not entry:
            target = begin()
            self._entry, self._target, self._outcomes = entry, target, apply(target, entry)

    def take(self, entry: Entry, begin: Callable[[], _T]) -> tuple[_T, list[list[Outcome]]]:
        """Return the slice and outcomes precomputed for this exact entry, or else a new slice and no outcomes.

        In both cases the held slice is released.
        """
        prepared, target, outcomes = self._entry, self._target, self._outcomes
        self._entry, self._target, self._outcomes = None, None, []
        if target is not None and prepared is entry:
            return target, [outcomes]
        return begin(), []

    def put_back(self, entry: Entry, target: _T, outcomes: list[Outcome]) -> None:
        """Hold a one-entry slice that could not be written yet, so that slow work is not repeated."""
        self._entry, self._target, self._outcomes = entry, target, outcomes


class StagedWrites(Record, eq=False):
    """A slice's pending writes (`changes`). `index`, `time_ms` and `ordinal` describe the current entry."""

    engine: EngineReads
    keys: GroupKeys
    progress: MachineProgress
    """The slice's own copy of the counters that it was created with."""
    effort_max: int = UNLIMITED_EFFORT
    """The budget for one entry (see `effort`)."""
    changes: KeyChanges = factory(dict)
    changed_keys: dict[bytes, ChangedKeys] = factory(dict)
    """Sorted changed keys, by index prefix. See `indexes.holders`."""
    is_sealed: bool = False
    """Whether the changes are final. See `Engine.seal`."""
    foreseen: list[bytes] = factory(list)
    """The keys that `get` will probably need next, in this order."""
    fetched: dict[bytes, bytes | None] = factory(dict)
    """Prefetched engine values for some of the `foreseen` keys. They cannot change before this slice is written."""
    reread: dict[bytes, bytes | None] = factory(dict)
    """Cache of the values that `get_repeatedly` has read from the engine."""
    index: Index = NONE_APPLIED
    time_ms: int = 0
    time_before_ms: int = 0
    """The log times of the current entry and of the previous entry."""
    is_alone: bool = False
    """Whether the current command is the only one in its entry."""
    ordinal: int = 0
    command: int = 0
    """The number of the current command in its entry."""
    request: Sequence[Any] | None = None
    """The fields of the current command's `Idempotency`, if it has one."""
    transaction: bytes | None = None
    """The cross-shard transaction whose writes are currently being applied, if any."""
    session: bytes = b""
    """The `LoggedChange.session` of the writes that are currently being applied."""
    move: tuple[int, str, int] | None = None
    """If the write being logged moves a document between shards, the fields of its `MoveTag`."""
    needs_author: bool = False
    """Whether commands must name their author, because the group keeps history or holds the changes of migrations."""
    is_atomic: bool = False
    """Whether the current command applies all of its writes or none."""
    author: Sequence[Any] = ()
    """The author (user and label) that the change log records for the writes that are currently being applied."""
    prepared: Mapping[bytes, TransactionLocks] = factory(dict)
    """The prepared cross-shard transactions that await their decision. The mapping is replaced, never mutated."""
    gathered: PieceBuffer = EMPTY_PIECE_BUFFER
    revisions_above: int = 0
    """An offset added to the log index to form revisions. See the command BEGIN_RESTORE."""
    revisions_begin: int = 0
    """Another offset added to the log index, derived from the time of the group's first command."""
    queues: dict[EvictionQueue, QueueSlice] = factory(partial(defaultdict, QueueSlice))
    """This slice's changes to those eviction queues of idempotency records that it has used."""
    _work_bytes_before: int = 0
    work_bytes: int = 0
    """The size of the documents examined, not counting those in the commands themselves."""
    freed_bytes: int = 0
    """The size of the stored values that `first_keys` has scanned. It may differ between replicas."""
    precomputed_key_count: int = 0
    """The number of stored index entries that the leader had computed and sent in the Raft log."""
    effort: int = 0
    _effort_stop: int = 0
    work_keys: int = 0
    """The number of document and index entry writes and deletes. Repeated writes of one key count separately."""
    index_bytes: int = 0
    """The memory of the array index entries that the current entry has added or removed: see `indexes.room`."""
    violations: tuple[int, str] | None = None
    """The current command's schema violations. See `Outcome`."""

    def __post_init__(self) -> None:
        self.progress = progress = self.progress.copy()
        self.index, self._effort_stop = progress.applied_index, self.effort_max
        self.time_ms = self.time_before_ms = progress.log_time_ms

    def begin_entry(self, entry: Entry) -> None:
        """Advance to the next entry."""
        progress = self.progress
        assert entry.index == progress.applied_index + 1, (entry.index, progress.applied_index)
        progress.applied_index = self.index = entry.index
        self.time_before_ms = progress.log_time_ms
        if not slot_of(self.keys.group, entry.index) and progress.feature_level >= Feature.OPERATION_TIMES:
            # The slot has wrapped around, so advance the time, or the operation time could decrease.
            progress.log_time_ms += 1
        progress.log_time_ms = self.time_ms = max(progress.log_time_ms, entry.time_ms)
        self.ordinal = 0
        self._effort_stop = self.effort + self.effort_max
        self._work_bytes_before = self.work_bytes
        self.index_bytes = 0

    def advance_time(self, time_ms: int) -> None:
        """Advance the log time to at least `time_ms`, so that later writes do not predate an event in another group."""
        self.progress.log_time_ms = self.time_ms = max(self.time_ms, time_ms)

    @property
    def operation_time(self) -> int:
        """The operation time of the current entry."""
        return operation_time(self.keys.group, self.index, self.time_ms)

    @property
    def entry_work_bytes(self) -> int:
        """The part of `work_bytes` that belongs to the current entry. It is the same on every replica."""
        return self.work_bytes - self._work_bytes_before

    def charge_effort(self, effort: int) -> None:
        """Charge the effort of the next piece of work to the entry's budget.

        Raises:
            EffortExceeded: the budget is exceeded. The caller must discard the slice.
        """
        self.effort += effort
        if self.effort > self._effort_stop:
            raise EffortExceeded

    def check_effort_budget(self, effort: int) -> None:
        """Check that the budget covers a worst-case effort, without charging it, because the worst case is rare.

        Raises:
            EffortExceeded: the budget would be exceeded. The caller must discard the slice.
        """
        if self.effort + effort > self._effort_stop:
            raise EffortExceeded

    def set_effort_budget(self, effort: int) -> None:
        """Set the remaining effort budget."""
        self._effort_stop = self.effort + effort

    def record_violation(self, text: str) -> None:
        """Record that a document was stored although it violates a validation rule."""
        count, first = self.violations or (0, text)
        self.violations = count + 1, first

    def allocate_revisions(self, count: int = 1) -> int:
        """Allocate `count` consecutive revisions in this entry, and return the first."""
        made = make_revision(Index(self.index + self.revisions_begin + self.revisions_above), self.ordinal)
        self.ordinal += count
        return made

    def get(self, key: bytes) -> bytes | None:
        """Return a key's value, including this slice's pending writes."""
        if key in self.changes:
            return self.changes[key]
        if key not in self.fetched and len(self.foreseen) >= _PREFETCHED_KEYS_MIN:
            self._prefetch(key)
        if key in self.fetched:
            return self.fetched.pop(key)
        return self.engine.get(key)

    def get_repeatedly(self, key: bytes) -> bytes | None:
        """Like `get`, for a key that most commands read. The engine is read once for the whole slice."""
        if key not in self.reread:
            self.reread[key] = self.engine.get(key)
        return self.changes.get(key, self.reread[key])

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        """Return the keys' values, including this slice's pending writes."""
        return [*map(self.changes.get, keys, self.engine.get_many(keys))]

    def are_keys_free(self, keys: list[bytes]) -> bool:
        """Return whether the keys are all distinct and none of them exists."""
        for start in range(0, len(keys), APPLY_FETCH_KEYS):
            some = keys[start : start + APPLY_FETCH_KEYS]
            if self.get_many(some).count(None) < len(some):
                return False
        return len(set(keys)) == len(keys)

    def _prefetch(self, key: bytes) -> None:
        """If the key is in `foreseen`, fetch it in one batch with the keys that follow it."""
        try:
            start = self.foreseen.index(key)
        except ValueError:
            return
        keys = self.foreseen[start : start + APPLY_FETCH_KEYS]
        del self.foreseen[: start + APPLY_FETCH_KEYS]
        self.fetched = dict(zip(keys, self.engine.get_many(keys), strict=True))

    def sort_changes(self) -> None:
        """Sort the changes by key, because the engine writes a large sorted batch three times as fast.

        Many changes are sorted one key prefix at a time, because a sort holds the GIL until it finishes.
        """
        changes, parts = self.changes, dict[bytes, list[bytes]]()
        if len(changes) <= _SINGLE_SORT_KEYS_MAX:
            keys = sorted(changes)
        else:
            for key in changes:
                parts.setdefault(key[:INDEX_PREFIX_BYTES], []).append(key)
            keys = [key for part in sorted(parts) for key in sorted(parts[part])]
        self.changes = {key: changes[key] for key in keys}

    def put_meta(self, key: bytes, value: bytes | None) -> None:
        """Set or delete a META, COLLECTION or transaction record, and update `meta_digest`."""
        digest = self.progress.meta_digest
        old = self.get(key)
        if old is not None:
            digest -= digest_of(key, old)
        if value is not None:
            digest += digest_of(key, value)
        self.progress.meta_digest = digest & DIGEST_MASK
        self.changes[key] = value

    def first_keys(self, start: bytes, stop: bytes, count_max: int) -> list[bytes]:
        """Return the first keys with start <= key < stop, including pending writes, for the caller to delete.

        Fewer than `count_max` keys are returned if long keys reach the memory limit (`has_reached_long_key_limit`).
        """
        staged = {key: value for key, value in self.changes.items() if start <= key < stop}
        found = [key for key, value in staged.items() if value is not None]
        room, long_bytes = len(found) + count_max, 0
        for key, value in self.engine.scan(start, stop):
            if len(found) == room or long_bytes >= LONG_KEYS_BYTES_MAX:
                break
            if key not in staged:
                found.append(key)
                self.freed_bytes += len(value)
                if len(key) > LONG_KEY_BYTES:
                    long_bytes += len(key)
        found.sort()
        del found[count_max:]
        if has_reached_long_key_limit(found):
            # Safety: the cutoff must not depend on which keys are already in the engine and which are still pending.
            del found[next(count for count in range(len(found) + 1) if has_reached_long_key_limit(found[:count])) :]
        return found

    def read_range(self, start: bytes, stop: bytes) -> list[tuple[bytes, bytes]]:
        """Return all (key, value) with start <= key < stop, including pending writes. Use only for short ranges."""
        staged = {key: value for key, value in self.changes.items() if start <= key < stop}
        stored = self.engine.scan(start, stop)
        if not staged:
            return list(stored)
        merged = dict(stored) | staged
        return [(key, value) for key, value in sorted(merged.items()) if value is not None]

    def finish(self) -> None:
        """Add the counters to the changes."""
        self.changes[self.keys.meta_key(STATE_META_NAME)] = encode_progress(self.progress)


def has_reached_long_key_limit(keys: list[bytes]) -> bool:
    """Return whether the long keys among `keys` reach the memory limit for one deletion step."""
    return sum([len(key) for key in keys if len(key) > LONG_KEY_BYTES]) >= LONG_KEYS_BYTES_MAX


def digest_of(key: bytes, value: bytes) -> int:
    """Return the 128-bit hash that one stored key-value pair contributes to the digest."""
    if len(value) > _COPIED_BYTES_MAX:
        hasher = xxh3_128(key[KEY_SCOPE_BYTES:])
        hasher.update(value)
        return hasher.intdigest()
    share: int = xxh3_128_intdigest(key[KEY_SCOPE_BYTES:] + value)
    return share


def digest_of_all(keys: Iterable[bytes], values: Iterable[bytes], prefix: bytes = b"") -> int:
    """Return the sum of `digest_of(prefix + key, value)` over the pairs of `keys` and `values`."""
    hashed = map(add, repeat(prefix[KEY_SCOPE_BYTES:]), keys) if prefix else [key[KEY_SCOPE_BYTES:] for key in keys]
    return sum(map(xxh3_128_intdigest, map(add, hashed, values)))


def state_format(level: int) -> int:
    """Return the state format for a cluster version. A node must support it to open or receive the state."""
    return STATE_FORMAT_MAX if level >= Feature.EXTENDED_STATE else 1


def encode_progress(progress: MachineProgress) -> bytes:
    later: tuple[int | bytes, ...] = ()
    if progress.feature_level >= Feature.EXTENDED_STATE:
        later = (
            progress.request_bytes,
            progress.kept_count,
            progress.kept_bytes,
            progress.answer_count,
            progress.answer_bytes,
        )
    # The optional counters are stored in sets, in a fixed order. Omit the trailing sets whose counters are all zero. If
    # a set is stored, all sets before it must be stored too.
    has_sessions = progress.session_count or progress.held_bytes
    has_transactions = progress.prepared_count or progress.decision_count or progress.ended_count or has_sessions
    if progress.change_position or has_transactions:
        digest = progress.change_digest.to_bytes(DIGEST_BYTES, "big")
        later += progress.change_position, progress.change_ms, progress.change_bytes, digest
    if has_transactions:
        later += progress.prepared_count, progress.condition_count, progress.decision_count, progress.ended_count
    if has_sessions:
        later += (progress.session_count, progress.held_bytes) if progress.held_bytes else (progress.session_count,)
    record: bytes = msgpack.packb(
        (
            state_format(progress.feature_level),
            progress.feature_level,
            progress.applied_index,
            progress.log_time_ms,
            progress.request_count,
            progress.request_ticket,
            progress.request_horizon_ms,
            progress.request_digest.to_bytes(DIGEST_BYTES, "big"),
            progress.meta_digest.to_bytes(DIGEST_BYTES, "big"),
            *later,
        )
    )
    check: bytes = xxh3_64_digest(record)
    return record + check


def load_number(engine: Engine, keys: GroupKeys, name: str, default: int) -> int:
    """Return the number in a META record, or default if there is none.

    Raises:
        StateCorrupt: the record is not a number.
    """
    stored = engine.get(keys.meta_key(name))
    if stored is None:
        return default
    if not stored.isdigit():
        raise StateCorrupt(f"group {keys.group}: the record META {name!r} holds {stored!r}")
    return int(stored)


def load_progress(engine: Engine, keys: GroupKeys) -> MachineProgress:
    """Return the stored counters, or those of an empty machine if there are none.

    Raises:
        StateCorrupt: the record is damaged.
        FormatTooNew: a newer version wrote it, or applied commands that this version does not support.
    """
    stored = engine.get(keys.meta_key(STATE_META_NAME))
    if stored is None:
        return MachineProgress()
    record, check = stored[:-_CHECKSUM_BYTES], stored[-_CHECKSUM_BYTES:]
    if xxh3_64_digest(record) != check:
        raise StateCorrupt(f"group {keys.group}: the record META {STATE_META_NAME!r} fails its checksum")
    state_format, level, *rest = msgpack.unpackb(record)
    if state_format > STATE_FORMAT_MAX or level > CLUSTER_VERSION_MAX:
        raise FormatTooNew(
            f"group {keys.group}: the state has format {state_format} and level {level}, and this version knows "
            f"{STATE_FORMAT_MAX} and {CLUSTER_VERSION_MAX}; run the version that wrote it"
        )
    applied_index, log_time_ms, count, ticket, horizon_ms, request_digest, meta_digest, *later = rest
    if len(later) > REQUEST_COUNTER_COUNT:
        last = REQUEST_COUNTER_COUNT + CHANGE_COUNTER_COUNT - 1
        later[last] = int.from_bytes(later[last], "big")
    return MachineProgress(
        Index(applied_index),
        log_time_ms,
        level,
        count,
        ticket,
        horizon_ms,
        int.from_bytes(request_digest, "big"),
        int.from_bytes(meta_digest, "big"),
        *later,
    )
