"""Idempotency records, which make writes exactly-once by storing each outcome under its key.

All state machines use this module.

A record is stored under its key (DEDUP). It also has a position in the eviction queue (DEDUP_EXPIRY), ordered by a
ticket. The ticket is the log time, or the last ticket plus one if that is higher, so the queue is in log order. Each
command entry starts by evicting records that have expired at its log time or that exceed the bounds, oldest first and
at most EVICTIONS_PER_ENTRY_MAX of them. So every replica evicts the same records, and the work per entry is small even
if many records expire together.

A record that is due for eviction is still replayed to retries, unless it has a custom key (see below) and has expired.
A record can contain a deleted document, so an idle group must propose entries to evict it
(`IdempotencyRecords.has_eviction_backlog`).

There are two kinds of key. A UUIDv7 key contains a timestamp. The *horizon* is the latest timestamp of any evicted
UUIDv7 key. An unknown key at or below the horizon may have been used, so it is rejected. An unknown key above the
horizon was certainly not used. It is therefore safe to evict these records early. If a key's timestamp is ahead of log
time, its record and all later records stay until log time catches up. So the horizon is never ahead of log time, and
the bounds are exceeded by at most IDEMPOTENCY_KEY_AHEAD_MS_MAX worth of records. If an update by filter runs for
minutes and its key falls below the horizon, the record of its latest command proves that the next command has not been
applied (`_is_next_chunk_key`).

All other keys are *custom keys*, chosen by the caller. Evicting such a record early could let the write be applied
twice. When space is needed, the record instead moves to another queue (DEDUP_KEPT or DEDUP_SESSION), where it stays
until it expires. When those queues are full, new custom keys are rejected. Keys derived from another key are exempt, so
that requests in progress can finish.

In a cluster with users, a record has an *owner*, and one owner cannot crowd out the others. The size of each owner's
records in those two queues is counted (DEDUP_OWNER), and there is a reserve for the owners that have little. An owner's
UUIDv7 stays for at least IDEMPOTENCY_KEY_AGE_MS_MIN after its timestamp, or a flood could move the horizon to the
present.

A caller may reuse a custom key for another request after the key has expired. If a request has several commands, the
record of the first command expires first. The remaining records are not replayed to the new request, which overwrites
them with its own. The first record may be in another group, or have a derived key itself. The later commands and their
records then carry its time (`Idempotency.begun_ms`), so that the key expires for all of them at the same moment.

Puts that are batched together (PUT_MANY) share one record, if their keys are UUIDv7s that end in `00` plus two more
digits, and differ only in those two digits. The shared record is stored under a key derived from the common prefix
(`shared_record_key`). It maps each key's suffix to the fingerprint and outcome of that put. So the record for such a
key is either its own or an item in the shared record. Every command checks both, so a retried put may be batched with
any other puts.

The keys of a driver's session share a record too, from cluster version 5 on (see `sessions`). Such a key has its own
record only if it was used before that version, or after a higher number of its session.

If a command returns a large document, the document is stored separately from the record (ANSWER), and has its own
eviction queue (ANSWER_EXPIRY). If the document is evicted before its record, a retry is told that the write was applied
but that the document is no longer available.

Cluster version 1 has only the first queue: keys of both kinds are evicted early, and large responses are rejected. In
that version every record is replayed until it is evicted.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple, Protocol, TypeAlias, TypeVar

import msgpack

from raftdoc.access.issuers import issuer_of, limit_for
from raftdoc.levels import Feature
from raftdoc.limits import (
    ENTRY_COMMANDS_MAX,
    IDEMPOTENCY_ANSWERS_BYTES_MAX,
    IDEMPOTENCY_KEPT_BYTES_MAX,
    IDEMPOTENCY_KEY_AGE_MS_MIN,
    IDEMPOTENCY_KEY_AHEAD_MS_MAX,
    IDEMPOTENCY_RECENT_BYTES_MAX,
    IDEMPOTENCY_RECORDS_MAX,
)
from raftdoc.primitives.shared_budget import is_within_share
from raftdoc.statemachine.documents.results import compact_data, expand_data
from raftdoc.statemachine.idempotency.queues import EvictionQueue, QueuePosition
from raftdoc.statemachine.idempotency.sessions import (
    EARLIER_RESULT_BYTES_MAX,
    QUEUED_BYTES,
    RESULTS_MAX,
    SESSION_PREFIX,
    SESSION_RECORD_SUFFIX,
    SESSION_RETENTION_MS_MAX,
    SessionRecord,
    SessionSlot,
    decode_session_record,
    find_session_slot,
)
from raftdoc.statemachine.outcome import OK, IdempotencyRecord, MultiCommandRequest, Outcome
from raftdoc.statemachine.refusal import LOCKED, CommandRejected
from raftdoc.statemachine.staging import DIGEST_MASK, MachineProgress, StagedWrites, digest_of
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import GroupKeys, KeyKind, parse_ticketed_key

EVICTIONS_PER_ENTRY_MAX: Final = 2 * ENTRY_COMMANDS_MAX
"""The maximum number of records that one entry evicts. It is more than one entry can add, so the bounds are exceeded by
at most one entry's worth.
"""
RESPONSE_EVICTIONS_MAX: Final = 4
"""The maximum number of large responses that one entry evicts. It is small because each must be read to update the
digest, but more than one entry can add.
"""
INLINE_BYTES_MAX: Final = 60 * 1024
"""The maximum size of a document stored inside a record. Larger documents are stored separately."""
SMALL_OWNER_DIVISOR: Final = 64
"""An owner with less than `IdempotencyLimits.kept_bytes` divided by this is admitted even if the reserve is used up.

Records are counted only when they leave the main queue, so a burst of another owner can overshoot its share.
"""
SHARED_PREFIX_LENGTH: Final = 34
"""The length of the prefix that the keys of a shared record have in common."""
SHARED_KEY_BYTES: Final = IDEMPOTENCY_RECENT_BYTES_MAX // IDEMPOTENCY_RECORDS_MAX
"""The minimum size charged for each key of a shared record, so that the byte bound retains as many keys as the record
count bound would.
"""
DERIVED_KEY_SEPARATOR: Final = "\x1f"
"""Separates a caller's key from the suffix of a derived key. A caller's key never contains this character."""
SHARED_KEY_SUFFIX: Final = f"00{DERIVED_KEY_SEPARATOR}*"
DISCARDED_RESULT: Final = Outcome(
    "key_expired",
    data={"detail": "this txnNumber was already used, and its result was discarded when the session used a higher one"},
)
"""The outcome of a driver's write that a session record remembers only as used."""
EXTENDED_RECORD_TAG: Final = -1
"""A marker in place of the `OutcomeFormat` tag. The record's optional fields follow it, and then the real tag."""
BEGUN_RECORD_TAG: Final = -2
"""Precedes the other tags, together with the record's `begun_ms`."""

_UUID7 = re.compile(
    r"([0-9a-f]{8})-([0-9a-f]{4})-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}(?:\x1f.*)?", re.ASCII | re.IGNORECASE
)
_KEY_OF: Final = attrgetter("key")
_T = TypeVar("_T")
_C = TypeVar("_C")

ValueGetter: TypeAlias = Callable[[bytes], bytes | None]
"""Reads the value of an engine key: from the engine, from a slice, or from an archive."""


class RecordSource(Protocol):
    """A source of one group's records: its state machine, or an archive."""

    def request_outcome(self, key: str) -> IdempotencyRecord | None: ...


class IdempotencyLimits(NamedTuple):
    """Limits on the records that one group retains. They must be the same on every replica."""

    records: int = IDEMPOTENCY_RECORDS_MAX
    """Above this many records, or above `recent_bytes`, the oldest UUIDv7 keys are evicted before they expire."""
    recent_bytes: int = IDEMPOTENCY_RECENT_BYTES_MAX
    kept_bytes: int = IDEMPOTENCY_KEPT_BYTES_MAX
    """The maximum total size of the custom key records that are retained beyond the two limits above."""
    answer_bytes: int = IDEMPOTENCY_ANSWERS_BYTES_MAX
    """The maximum total size of separately stored large responses."""


DEFAULT_LIMITS: Final = IdempotencyLimits()


def uuid7_time_ms(key: str) -> int | None:
    """Return the time in a UUIDv7, in ms since 1970, or None if key is not a UUIDv7.

    A key derived from a UUIDv7, with DERIVED_KEY_SEPARATOR and more after it, has the same time.
    """
    match = _UUID7.fullmatch(key)
    return None if match is None else int(match[1] + match[2], 16)


def shared_record_key(key: str) -> str | None:
    """Return the key of the shared record that may contain `key`, or None if the key cannot be shared."""
    if (
        len(key) != SHARED_PREFIX_LENGTH + 2
        or not key.startswith("00", SHARED_PREFIX_LENGTH - 2)
        or uuid7_time_ms(key) is None
    ):
        return None
    return key[:SHARED_PREFIX_LENGTH] + SHARED_KEY_SUFFIX


def has_expired(record: IdempotencyRecord, time_ms: int) -> bool:
    """Return whether a record has a custom key and has expired. It may not have been evicted yet."""
    return record.expires_ms <= time_ms and uuid7_time_ms(record.key) is None


def has_request_expired(record: IdempotencyRecord, time_ms: int) -> bool:
    """Like `has_expired`, but also true if the first record of the request has expired, wherever that is."""
    return has_expired(record, time_ms) or is_superseded(record, record.fingerprint, time_ms)


def can_be_reused(key: str) -> bool:
    """Return whether a caller may use a key for another request once it has expired."""
    return uuid7_time_ms(key) is None and not key.startswith(SESSION_PREFIX)


def is_superseded(record: IdempotencyRecord, fingerprint: bytes, begun_ms: int) -> bool:
    """Return whether a record is from an expired use of a key, given the `begun_ms` of the key's current use."""
    if record.begun_ms:
        return record.begun_ms + record.expires_ms - record.outcome.time_ms <= begun_ms
    # A single-command write has no `begun_ms`. It cannot own the key any more, since the current use has been accepted.
    return bool(begun_ms) and record.fingerprint != fingerprint and DERIVED_KEY_SEPARATOR not in record.key


class IdempotencyRecords:
    """One machine's idempotency records. They are in the engine, with only the queue heads cached in memory."""

    def __init__(self, engine: Engine, keys: GroupKeys, bounds: IdempotencyLimits) -> None:
        self._engine = engine
        self._keys = keys
        self._bounds = bounds
        self._recent = EvictionQueue(engine, keys, KeyKind.DEDUP_EXPIRY)
        self._kept = EvictionQueue(engine, keys, KeyKind.DEDUP_KEPT)
        self._sessions = EvictionQueue(engine, keys, KeyKind.DEDUP_SESSION)
        self._answers = EvictionQueue(engine, keys, KeyKind.ANSWER_EXPIRY)

    def get(self, key: str) -> IdempotencyRecord | None:
        """Return the record for a key, without loading a separately stored document."""
        return find_record(self._keys, self._engine.get, key)

    def run_once(
        self,
        staged: StagedWrites,
        request: Sequence[Any],
        handler: Callable[[_T, _C], Outcome],
        target: _T,
        command: _C,
        is_admitted: bool = False,
    ) -> Outcome:
        """Return the stored outcome for the request's key. If the key is new, run the handler and store its outcome.

        `is_admitted` means that the key was accepted when its command was prepared, and must not be rejected now.
        """
        key, fingerprint, retention_ms, *more = request
        if staged.prepared and key in map(_KEY_OF, staged.prepared.values()):
            # Safety: another attempt with this key is prepared. Wait for it, because its outcome is stored only when it
            # commits.
            return Outcome(LOCKED, time_ms=staged.time_ms)
        record_key = self._keys.idempotency_key(key)
        slot = session = None
        begun_ms = more[2] if more[2:] else 0
        stored = staged.get(record_key)
        if stored is not None:
            known = _decode(key, stored)
            if staged.progress.feature_level < Feature.RETAINED_KEYS or not (
                _is_key_reusable(self._keys, staged.get, known, staged.time_ms)
                or is_superseded(known, fingerprint, begun_ms)
            ):
                return _replay(self._keys, staged.get, known, fingerprint, staged.time_ms)
        elif key.startswith(SESSION_PREFIX) and (slot := find_session_slot(key)) is not None:
            session = _load_session_record(self._keys, staged.get, slot)
            if (used := _find_in_session(key, slot, session)) is not None and used.expires_ms > staged.time_ms:
                return _replay(self._keys, staged.get, used, fingerprint, staged.time_ms)
        elif (shared := _find_in_shared_record(self._keys, staged.get, key)) is not None:
            return _replay(self._keys, staged.get, shared, fingerprint, staged.time_ms)
        owner = more[1] if len(more) > 1 and staged.progress.feature_level >= Feature.KEY_OWNERS else ""
        refusal = None if is_admitted else self._reject_new_key(key, owner, staged)
        if refusal is not None:
            return refusal
        try:
            outcome = handler(target, command)
        except CommandRejected as refused:
            outcome = refused.outcome
        expires_ms = staged.time_ms + retention_ms
        whole = MultiCommandRequest(*more[0]) if more and more[0] else None
        record = IdempotencyRecord(key, fingerprint, outcome, expires_ms, whole, 0, begun_ms)
        if slot is None or not self._try_store_in_session(staged, record, slot, session, owner):
            self._store_record(staged, record, record_key, owner, replaces=stored is not None)
        return outcome

    def can_record(self, staged: StagedWrites, key: str, owner: str) -> bool:
        """Return whether `run_once` is certain to store a record for a key, even after doing so for other such keys."""
        return (
            not key.startswith(SESSION_PREFIX)
            and staged.get(self._keys.idempotency_key(key)) is None
            and _find_in_shared_record(self._keys, staged.get, key) is None
            and self._reject_new_key(key, owner, staged) is None
        )

    def evict(self, staged: StagedWrites) -> None:
        """Evict records that have expired or exceed the bounds. Called at the start of each command entry."""
        progress = staged.progress
        if progress.request_count > progress.kept_count:
            self._evict_recent(staged)
        if progress.kept_count:
            self._evict_retained(staged, self._kept, progress.kept_count - progress.session_count)
            progress.session_count -= self._evict_retained(staged, self._sessions, progress.session_count)
        if progress.answer_count:
            self._evict_responses(staged)

    def has_eviction_backlog(self, progress: MachineProgress, time_ms: int) -> bool:
        """Return whether records have expired at `time_ms`, and are not evicted yet."""
        # Wait this long after expiry, so that a UUIDv7 timestamp ahead of log time cannot block the eviction.
        expired_ms = time_ms - IDEMPOTENCY_KEY_AHEAD_MS_MAX
        counts = (
            (self._recent, progress.request_count - progress.kept_count),
            (self._kept, progress.kept_count - progress.session_count),
            (self._sessions, progress.session_count),
            (self._answers, progress.answer_count),
        )
        return any(count and queue.oldest_expires_ms() <= expired_ms for queue, count in counts)

    def commit(self, staged: StagedWrites) -> None:
        """Apply a slice's changes to the in-memory queues, after the engine has written the slice."""
        for queue, slice_ in staged.queues.items():
            queue.commit(slice_)

    def _evict_recent(self, staged: StagedWrites) -> None:
        progress = staged.progress
        for _ in range(EVICTIONS_PER_ENTRY_MAX):
            if progress.request_count == progress.kept_count:
                return
            oldest = self._recent.oldest(staged.queues[self._recent])
            is_expired = oldest.expires_ms <= staged.time_ms
            if not is_expired and not self._is_over_limits(staged):
                return
            _, key = parse_ticketed_key(oldest.key)
            key_time_ms = uuid7_time_ms(key)
            if key_time_ms is None and not is_expired and progress.feature_level >= Feature.RETAINED_KEYS:
                self._move_to_retained(staged, oldest, key)
                continue
            age_ms_min = IDEMPOTENCY_KEY_AGE_MS_MIN if oldest.owner and not is_expired else 0
            if (key_time_ms or 0) > staged.time_ms - age_ms_min:
                # Evicting this key would move the horizon near or ahead of log time, and every caller's new keys would
                # then be rejected as too old.
                return
            self._evict_record(staged, oldest)
            progress.request_bytes -= oldest.byte_count or 0
            _dequeue(staged, self._recent, oldest)
            progress.request_horizon_ms = max(progress.request_horizon_ms, key_time_ms or 0)

    def _evict_retained(self, staged: StagedWrites, queue: EvictionQueue, length: int) -> int:
        """Evict only expired custom keys from a queue. Return how many positions were dequeued."""
        progress, count_max = staged.progress, min(length, EVICTIONS_PER_ENTRY_MAX)
        for count in range(count_max):
            oldest = queue.oldest(staged.queues[queue])
            if oldest.expires_ms > staged.time_ms:
                return count
            self._evict_record(staged, oldest)
            _count_retained(staged, oldest.owner, -(oldest.byte_count or 0))
            progress.kept_count -= 1
            _dequeue(staged, queue, oldest)
        return count_max

    def _evict_responses(self, staged: StagedWrites) -> None:
        progress = staged.progress
        for _ in range(RESPONSE_EVICTIONS_MAX):
            if progress.answer_count == 0:
                return
            oldest = self._answers.oldest(staged.queues[self._answers])
            if oldest.expires_ms > staged.time_ms and progress.answer_bytes <= self._bounds.answer_bytes:
                return
            _remove_large_document(staged, *parse_ticketed_key(oldest.key))
            progress.answer_count -= 1
            _dequeue(staged, self._answers, oldest)

    def _is_over_limits(self, staged: StagedWrites) -> bool:
        """Return whether the records exceed the bounds, not counting retained custom keys."""
        progress, bounds = staged.progress, self._bounds
        return progress.request_count - progress.kept_count > bounds.records or (
            progress.request_bytes > bounds.recent_bytes
        )

    def _reject_new_key(self, key: str, owner: str, staged: StagedWrites) -> Outcome | None:
        """Return an error if a new key is too old or too new, or if there is no space. The error is not recorded."""
        time_ms = uuid7_time_ms(key)
        if time_ms is None:
            limit = limit_for(owner, self._bounds.kept_bytes)
            is_full = staged.progress.kept_bytes >= limit and DERIVED_KEY_SEPARATOR not in key
            if is_full and not self._may_use_reserve(staged, owner, limit):
                return Outcome("keys_full", time_ms=staged.time_ms)
            return None
        if time_ms <= staged.progress.request_horizon_ms and (
            staged.progress.feature_level < Feature.RETAINED_KEYS or not _is_next_chunk_key(self._keys, staged.get, key)
        ):
            return Outcome("key_expired", time_ms=staged.time_ms)
        if time_ms > staged.time_ms + IDEMPOTENCY_KEY_AHEAD_MS_MAX:
            return Outcome("key_ahead", time_ms=staged.time_ms)
        return None

    def _may_use_reserve(self, staged: StagedWrites, owner: str, limit: int) -> bool:
        if not owner:
            return False
        held = int.from_bytes(staged.get(self._keys.key_owner_key(owner)) or b"")
        # An issuer can have any number of users, so this exemption would make their records unbounded.
        is_small = held < limit // SMALL_OWNER_DIVISOR and not issuer_of(owner)
        return is_small or is_within_share(held=held, used=staged.progress.kept_bytes + 1, limit=limit)

    def _store_record(
        self, staged: StagedWrites, record: IdempotencyRecord, record_key: bytes, owner: str, *, replaces: bool
    ) -> None:
        progress, ticket = staged.progress, _allocate_ticket(staged)
        is_counted = progress.feature_level >= Feature.RETAINED_KEYS
        document = _large_document(record.outcome) if is_counted else None
        if document is not None:
            record = self._store_large_document(staged, ticket, record, document)
        value = _encode(record)
        if replaces:
            # The new record inherits the old record's queue position. See `_evict_record`.
            _remove(staged, record_key)
            _put(staged, record_key, value)
            return
        _put(staged, record_key, value)
        byte_count = len(record_key) + len(value) if is_counted else None
        if record.key.endswith(SHARED_KEY_SUFFIX) and record.outcome.is_ok:
            byte_count = max(byte_count or 0, SHARED_KEY_BYTES * len(record.outcome.data))
        self._enqueue_record(staged, ticket, record.key, record.expires_ms, byte_count, owner)
        progress.request_count += 1

    def _try_store_in_session(
        self,
        staged: StagedWrites,
        record: IdempotencyRecord,
        slot: SessionSlot,
        previous: SessionRecord | None,
        owner: str,
    ) -> bool:
        """Make a record the latest of its session record. Return False if it has to be stored under its own key."""
        used, earlier = 0, []
        if previous is not None and previous.expires_ms > staged.time_ms:
            used, earlier = int.from_bytes(previous.used), [*previous.results[: RESULTS_MAX - 1]]
        # Safety: a delayed write with a lower number must not displace the result that the driver may still ask for.
        if (
            used >> slot.bit
            or record.expires_ms - staged.time_ms > SESSION_RETENTION_MS_MAX
            or staged.progress.feature_level < Feature.SESSION_RECORDS
        ):
            return False
        record_key, expires_ms, excess_bytes = self._keys.idempotency_key(slot.name), record.expires_ms, 0
        if previous is None:
            self._enqueue_record(staged, _allocate_ticket(staged), slot.name, expires_ms, QUEUED_BYTES, owner)
            staged.progress.request_count += 1
        else:
            # The record keeps its queue position: see `_evict_record`.
            _add_to_digest(staged, -digest_of(record_key, msgpack.packb(previous)))
            expires_ms = max(expires_ms, previous.expires_ms)
            owner, excess_bytes = previous.owner, previous.excess_bytes
            if previous.answer is not None:
                _remove_large_document(staged, *previous.answer)
        if (document := _large_document(record.outcome)) is not None:
            record = self._store_large_document(staged, _allocate_ticket(staged), record, document)
        answer = (record.answer_ticket, record.key) if record.answer_ticket else None
        bitmap = (used | 1 << slot.bit).to_bytes(slot.bit // 8 + 1)
        if earlier and len(earlier[0]) > EARLIER_RESULT_BYTES_MAX:
            earlier[0] = b""
        session = SessionRecord((_encode(record), *earlier), expires_ms, bitmap, owner, answer)
        _put(staged, record_key, msgpack.packb(session))
        if growth_bytes := session.excess_bytes - excess_bytes:
            _count_retained(staged, owner, growth_bytes)
        return True

    def _store_large_document(
        self, staged: StagedWrites, ticket: int, record: IdempotencyRecord, document: bytes
    ) -> IdempotencyRecord:
        """Store a returned document separately, and return the record without it."""
        _put(staged, self._keys.ticketed_key(KeyKind.ANSWER, ticket, record.key), document)
        _enqueue(
            staged, self._answers, self._answers.build_position(ticket, record.key, record.expires_ms, len(document))
        )
        staged.progress.answer_bytes += len(document)
        staged.progress.answer_count += 1
        data = {**record.outcome.data, "document": None}
        return record._replace(outcome=record.outcome._replace(data=data), answer_ticket=ticket)

    def _move_to_retained(self, staged: StagedWrites, oldest: QueuePosition, key: str) -> None:
        """Move a record that must not be evicted yet to a separate queue, so that it does not block others."""
        progress = staged.progress
        byte_count = oldest.byte_count
        if byte_count is None:
            record_key = self._keys.idempotency_key(key)
            byte_count = len(record_key) + len(_get_existing(staged, record_key))
        progress.request_bytes -= oldest.byte_count or 0
        _dequeue(staged, self._recent, oldest)
        ticket, _ = parse_ticketed_key(oldest.key)
        is_of_session = key.startswith(SESSION_PREFIX)
        queue = self._sessions if is_of_session else self._kept
        _enqueue(staged, queue, queue.build_position(ticket, key, oldest.expires_ms, byte_count, oldest.owner))
        progress.session_count += is_of_session
        _count_retained(staged, oldest.owner, byte_count)
        progress.kept_count += 1

    def _evict_record(self, staged: StagedWrites, position: QueuePosition) -> None:
        """Evict the record at a queue position. If a later request has replaced it, requeue the new record instead."""
        _, key = parse_ticketed_key(position.key)
        record_key = self._keys.idempotency_key(key)
        if DERIVED_KEY_SEPARATOR in key or uuid7_time_ms(key) is None:
            value = _get_existing(staged, record_key)
            expires_ms, is_session_record = expires_ms_of(value), key.endswith(SESSION_RECORD_SUFFIX)
            if expires_ms > position.expires_ms:
                byte_count = QUEUED_BYTES if is_session_record else len(record_key) + len(value)
                self._enqueue_record(staged, _allocate_ticket(staged), key, expires_ms, byte_count, position.owner)
                return
            if is_session_record:
                _count_retained(staged, position.owner, -decode_session_record(value).excess_bytes)
        _remove(staged, record_key)
        staged.progress.request_count -= 1

    def _enqueue_record(
        self, staged: StagedWrites, ticket: int, key: str, expires_ms: int, byte_count: int | None, owner: str
    ) -> None:
        """Append a record to the main eviction queue."""
        _enqueue(staged, self._recent, self._recent.build_position(ticket, key, expires_ms, byte_count, owner))
        staged.progress.request_bytes += byte_count or 0


def find_record(keys: GroupKeys, get: ValueGetter, key: str) -> IdempotencyRecord | None:
    """Return the record for a key, without loading a separately stored document."""
    stored = get(keys.idempotency_key(key))
    if stored is None:
        if key.startswith(SESSION_PREFIX) and (slot := find_session_slot(key)) is not None:
            return _find_in_session(key, slot, _load_session_record(keys, get, slot))
        return _find_in_shared_record(keys, get, key)
    record = _decode(key, stored)
    return None if _is_left_over(keys, get, record) else record


def look_up_outcome(
    keys: GroupKeys, get: ValueGetter, key: str, fingerprint: bytes, time_ms: int, horizon_ms: int
) -> Outcome | None:
    """Return the outcome that `IdempotencyRecords.run_once` would give without running the command.

    Return None if the key has certainly not been used.
    """
    record = find_record(keys, get, key)
    if record is not None and not _is_key_reusable(keys, get, record, time_ms):
        return _replay(keys, get, record, fingerprint, time_ms)
    if is_below_horizon(key, horizon_ms) and not _is_next_chunk_key(keys, get, key):
        return Outcome("key_expired", time_ms=time_ms)
    return None


def is_below_horizon(key: str, horizon_ms: int) -> bool:
    """Return whether a key without a record is a UUIDv7 that may have been used and evicted."""
    time_ms = uuid7_time_ms(key)
    return time_ms is not None and time_ms <= horizon_ms


def _find_in_shared_record(keys: GroupKeys, get: ValueGetter, key: str) -> IdempotencyRecord | None:
    """Look up a key in its shared record, and return the record that a single PUT would have stored."""
    name = shared_record_key(key)
    stored = None if name is None else get(keys.idempotency_key(name))
    if stored is None:
        return None
    shared = _decode(key, stored)
    done = shared.outcome.data.get(key[SHARED_PREFIX_LENGTH:]) if shared.outcome.is_ok else None
    if done is None:
        return None
    fingerprint, revision, created, _ = done
    outcome = Outcome(OK, revision, created, time_ms=shared.outcome.time_ms)
    return IdempotencyRecord(key, fingerprint, outcome, shared.expires_ms)


def _load_session_record(keys: GroupKeys, get: ValueGetter, slot: SessionSlot) -> SessionRecord | None:
    stored = get(keys.idempotency_key(slot.name))
    return None if stored is None else decode_session_record(stored)


def _find_in_session(key: str, slot: SessionSlot, session: SessionRecord | None) -> IdempotencyRecord | None:
    """Return the record of a driver's key, or None if the key is unused. The outcome may be DISCARDED_RESULT."""
    from_number = 0 if session is None else int.from_bytes(session.used) >> slot.bit
    if session is None or not from_number & 1:
        return None
    later_count = from_number.bit_count() - 1
    if later_count < len(session.results) and session.results[later_count]:
        return _decode(key, session.results[later_count])
    latest = _decode(key, session.results[0])
    outcome = DISCARDED_RESULT._replace(time_ms=latest.outcome.time_ms)
    return IdempotencyRecord(key, latest.fingerprint, outcome, session.expires_ms)


def is_discarded(outcome: Outcome) -> bool:
    """Return whether a record's outcome only says that its key was used. The write may have been applied."""
    return outcome.code == DISCARDED_RESULT.code and outcome.data == DISCARDED_RESULT.data


def _is_key_reusable(keys: GroupKeys, get: ValueGetter, record: IdempotencyRecord, time_ms: int) -> bool:
    """Return whether a key can be reused, although its record has not been evicted yet."""
    if _is_left_over(keys, get, record):
        return True
    if not has_expired(record, time_ms):
        return False
    # Safety: a later command may have come from a retry with a shorter retention. Its record stays valid as long as the
    # first command's.
    first = _find_original_record(keys, get, record)
    return first is None or has_expired(first, time_ms) or record.outcome.time_ms < first.outcome.time_ms


def _find_original_record(keys: GroupKeys, get: ValueGetter, record: IdempotencyRecord) -> IdempotencyRecord | None:
    """For a record with a derived key, return the record of the original key."""
    first_key, mark, _ = record.key.partition(DERIVED_KEY_SEPARATOR)
    stored = get(keys.idempotency_key(first_key)) if mark else None
    return None if stored is None else _decode(first_key, stored)


def _is_left_over(keys: GroupKeys, get: ValueGetter, record: IdempotencyRecord) -> bool:
    """Return whether a record is left over from an earlier request that used the same custom key."""
    first = _find_original_record(keys, get, record)
    # A UUIDv7 is never reused for a second request.
    if first is None or uuid7_time_ms(first.key) is not None:
        return False
    # In cluster version 1, the commands of a bulk write may be applied in any order.
    has_order = first.whole is not None or record.key.count(DERIVED_KEY_SEPARATOR) > 1 or is_chunk(first.outcome)
    return has_order and record.outcome.time_ms < first.outcome.time_ms


def _is_next_chunk_key(keys: GroupKeys, get: ValueGetter, key: str) -> bool:
    """Return whether an unknown key belongs to the next, not yet applied, command of an update by filter.

    These commands run in sequence, and records are evicted oldest first. So if the previous command's record still
    exists, this command's record would too, had it been applied. Without this check, an update that takes minutes would
    fail in a busy database.
    """
    first_key, _, part = key.partition(DERIVED_KEY_SEPARATOR)
    if not part.isdecimal():
        return False
    before = first_key if part == "1" else f"{first_key}{DERIVED_KEY_SEPARATOR}{int(part) - 1}"
    stored = get(keys.idempotency_key(before))
    return stored is not None and is_chunk(_decode(before, stored).outcome)


def _replay(keys: GroupKeys, get: ValueGetter, record: IdempotencyRecord, fingerprint: bytes, time_ms: int) -> Outcome:
    if record.fingerprint != fingerprint and not is_discarded(record.outcome):
        return Outcome("key_reused", time_ms=time_ms)
    outcome = record.outcome._replace(replayed=True)
    if not record.answer_ticket:
        return outcome
    document = get(keys.ticketed_key(KeyKind.ANSWER, record.answer_ticket, record.key))
    return outcome._replace(data={**outcome.data, "document": document, "is_forgotten": document is None})


def _remove_large_document(staged: StagedWrites, ticket: int, key: str) -> None:
    """Remove a separately stored document, unless its eviction or its session's next write has already done so."""
    answer_key = staged.keys.ticketed_key(KeyKind.ANSWER, ticket, key)
    if (document := staged.get(answer_key)) is not None:
        _add_to_digest(staged, -digest_of(answer_key, document))
        staged.changes[answer_key] = None
        staged.progress.answer_bytes -= len(document)


def _count_retained(staged: StagedWrites, owner: str, change_bytes: int) -> None:
    """Adjust the size of the retained custom keys, in total and for their owner."""
    staged.progress.kept_bytes += change_bytes
    if owner:
        key = staged.keys.key_owner_key(owner)
        if before := staged.get(key) or b"":
            _remove(staged, key)
        if held := int.from_bytes(before) + change_bytes:
            _put(staged, key, held.to_bytes(8))


def _allocate_ticket(staged: StagedWrites) -> int:
    ticket = staged.progress.request_ticket = max(staged.progress.request_ticket + 1, staged.time_ms)
    return ticket


def _enqueue(staged: StagedWrites, queue: EvictionQueue, position: QueuePosition) -> None:
    _put(staged, position.key, position.value)
    staged.queues[queue].added.append(position)


def _dequeue(staged: StagedWrites, queue: EvictionQueue, oldest: QueuePosition) -> None:
    _add_to_digest(staged, -digest_of(oldest.key, oldest.value))
    staged.changes[oldest.key] = None
    staged.queues[queue].taken += 1


def _put(staged: StagedWrites, key: bytes, value: bytes) -> None:
    """Store a new key-value pair and update the digest."""
    _add_to_digest(staged, digest_of(key, value))
    staged.changes[key] = value


def _remove(staged: StagedWrites, key: bytes) -> None:
    """Remove a stored key-value pair and update the digest."""
    _add_to_digest(staged, -digest_of(key, _get_existing(staged, key)))
    staged.changes[key] = None


def _get_existing(staged: StagedWrites, key: bytes) -> bytes:
    value = staged.get(key)
    assert value is not None, key
    return value


def _add_to_digest(staged: StagedWrites, share: int) -> None:
    staged.progress.request_digest = (staged.progress.request_digest + share) & DIGEST_MASK


def _large_document(outcome: Outcome) -> bytes | None:
    """Return the document of an outcome if it is too large for a record."""
    document = outcome.data.get("document") if isinstance(outcome.data, dict) else None
    return document if isinstance(document, bytes) and len(document) > INLINE_BYTES_MAX else None


def is_chunk(outcome: Outcome) -> bool:
    """Return whether an outcome is from one chunk of an update by filter, and so carries a resume position."""
    return isinstance(outcome.data, dict) and outcome.data.get("resume") is not None


def _encode(record: IdempotencyRecord) -> bytes:
    """Encode a record for storage. It may quote a user's id or key, which can be as long as a document."""
    outcome = record.outcome
    data = compact_data(outcome.data)
    if record.whole is not None or record.answer_ticket:
        data = (EXTENDED_RECORD_TAG, record.whole, record.answer_ticket, *data)
    if record.begun_ms:
        data = (BEGUN_RECORD_TAG, record.begun_ms, *data)
    value: bytes = msgpack.packb(
        (
            record.fingerprint,
            record.expires_ms,
            outcome.code,
            outcome.revision,
            outcome.created,
            outcome.time_ms,
            *data,
        )
    )
    return value


def expires_ms_of(value: bytes) -> int:
    """Return when a stored record expires."""
    return int(msgpack.unpackb(value, use_list=False)[1])


def _decode(key: str, value: bytes) -> IdempotencyRecord:
    fingerprint, expires_ms, code, revision, created, time_ms, *data = msgpack.unpackb(value, use_list=False)
    whole, answer_ticket, begun_ms = None, 0, 0
    if data[0] == BEGUN_RECORD_TAG:
        _, begun_ms, *data = data
    if data[0] == EXTENDED_RECORD_TAG:
        _, whole, answer_ticket, *data = data
    outcome = Outcome(code, revision, created, False, expand_data(*data), time_ms)
    whole = None if whole is None else MultiCommandRequest(*whole)
    return IdempotencyRecord(key, fingerprint, outcome, expires_ms, whole, answer_ticket, begun_ms)
