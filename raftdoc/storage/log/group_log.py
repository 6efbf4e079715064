"""The in-memory state of one group's log: its latest metadata, and the position of each live entry.

Entry positions are arrays of 4-byte offsets, one array per group and segment (`EntrySpan`). A million entries take 4
MB.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from raftdoc.ids import NO_INDEX, NO_TERM, GroupId, Incarnation, Index, Term
from raftdoc.raft import Configuration
from raftdoc.raft.messages import Entry, EntryKind, HardState
from raftdoc.storage.log.records import LogRecord

NO_INCARNATION = Incarnation(0)
NO_MEMBERS = Configuration(())


@dataclass(slots=True)
class EntrySpan:
    """Consecutive entries of a group in one segment. offsets[i] is the offset of the frame with entry first + i."""

    segment: int
    first: Index
    offsets: array[int]
    payload_bytes: int
    """The total size of the span's payloads. It is only an estimate once some entries have been removed."""

    @property
    def stop(self) -> Index:
        return Index(self.first + len(self.offsets))


@dataclass(slots=True, eq=False)
class OldEntryPositions:
    """The previous positions of entries that are being relocated."""

    spans: list[EntrySpan]


class RecoveredGroup(NamedTuple):
    """The state with which a group starts."""

    hard_state: HardState
    configuration: Configuration
    """The configuration in force at `compacted_index`."""
    incarnation: Incarnation
    compacted_index: Index
    compacted_term: Term
    last_index: Index
    last_term: Term
    term_runs: tuple[tuple[Index, Term], ...]
    """The (first index, term) of each run of entries after compacted_index."""
    configuration_indexes: tuple[Index, ...]
    """The indexes of the CONFIGURATION entries after compacted_index, in ascending order."""
    floor: tuple[Term, Index]
    """Inherited from an earlier replica of the group on this node: see `RestoredRaftState.floor`."""


@dataclass(slots=True, eq=False)
class GroupLog:
    """One group's log metadata. It is changed only by `apply` on the event loop's thread, or by recovery."""

    group: GroupId
    hard_state: HardState = field(default_factory=HardState)
    configuration: Configuration = NO_MEMBERS
    incarnation: Incarnation = NO_INCARNATION
    compacted_index: Index = NO_INDEX
    compacted_term: Term = NO_TERM
    last_index: Index = NO_INDEX
    term_runs: list[tuple[Index, Term]] = field(default_factory=list)
    configuration_indexes: list[Index] = field(default_factory=list)
    """The indexes of the live CONFIGURATION entries, in ascending order."""
    floor: tuple[Term, Index] = (NO_TERM, NO_INDEX)
    has_left: bool = False
    """True if the replica has left this node. hard_state and floor then preserve its votes and acknowledgements."""
    # Invariant: the spans cover compacted_index + 1 .. last_index, in order, without gap or overlap. During recovery
    # there may be gaps for entries in deleted segments, until the record that compacts them is read.
    spans: list[EntrySpan] = field(default_factory=list)
    former: list[OldEntryPositions] = field(default_factory=list)
    """The previous positions of entries whose position in `spans` is not durable yet, oldest first."""
    pinned_segment: int = 0
    """The oldest segment that the group needs. It advances only once the record that allows that is durable."""
    unsettled_count: int = 0
    """The number of frames that are not durable yet and will change pinned_segment."""

    @property
    def needs_segments(self) -> bool:
        """Whether the group has entries, or had some in the last durable state."""
        return bool(self.spans) or self.unsettled_count > 0

    @property
    def last_term(self) -> Term:
        return self.term_runs[-1][1] if self.term_runs else self.compacted_term

    def to_recovered_group(self) -> RecoveredGroup:
        """Return the state with which the group starts. The commit index is a hint, limited to what exists (P11)."""
        commit = max(self.compacted_index, min(self.hard_state.commit, self.last_index))
        return RecoveredGroup(
            hard_state=self.hard_state._replace(commit=commit),
            configuration=self.configuration,
            incarnation=self.incarnation,
            compacted_index=self.compacted_index,
            compacted_term=self.compacted_term,
            last_index=self.last_index,
            last_term=self.last_term,
            term_runs=tuple(self.term_runs),
            configuration_indexes=tuple(self.configuration_indexes),
            floor=self.floor,
        )

    def remainder_after_tombstone(self, record: LogRecord) -> GroupLog | None:
        """Return what remains of this group after a tombstone.

        That is None, or the votes and acknowledgements of its replica.
        """
        if record.hard_state is None:
            return None
        floor = max(self.floor, (self.last_term, self.last_index))
        return GroupLog(
            self.group, hard_state=record.hard_state, incarnation=self.incarnation, floor=floor, has_left=True
        )

    def apply(self, record: LogRecord, segment: int, offset: int) -> bool:
        """Apply a record that is stored at (segment, offset).

        Returns:
            Whether entries were removed or moved, so that an older segment may become unneeded once this is durable.
        """
        self.has_left = False
        is_reset = record.compacted is not None and record.incarnation is not None
        if record.truncate_from is not None:
            self._truncate(record.truncate_from)
        if is_reset:
            # The entries after that point belong to a different history than the installed state.
            self._truncate(Index(self.compacted_index + 1))
        if record.compacted is not None:
            self._compact(*record.compacted)
        if record.relocated:
            offsets = array("I", [offset]) * len(record.entries)
            self.set_positions(EntrySpan(segment, record.entries[0][0], offsets, _payload_bytes(record.entries)))
        elif record.entries:
            self._append(record.entries, segment, offset)
        if record.hard_state is not None:
            self.hard_state = record.hard_state
        if record.configuration is not None:
            self.configuration = record.configuration
        if record.incarnation is not None:
            self.incarnation = record.incarnation
        return record.truncate_from is not None or record.compacted is not None or record.relocated

    def _append(self, entries: Sequence[Entry], segment: int, offset: int) -> None:
        first = Index(self.last_index + 1)
        assert entries[0][0] == first, (self.group, entries[0][0], first)
        assert entries[-1][0] == first + len(entries) - 1, (self.group, entries[-1][0], first, len(entries))
        spans = self.spans
        # During recovery, the last span may end before the last entry: see the invariant of `spans`.
        if not spans or spans[-1].segment != segment or spans[-1].stop != first:
            spans.append(EntrySpan(segment, first, array("I"), 0))
        span, runs = spans[-1], self.term_runs
        span.offsets.extend([offset] * len(entries))
        run_term = runs[-1][1] if runs else None
        for index, term, kind, _, payload in entries:
            span.payload_bytes += len(payload)
            if term != run_term:
                assert run_term is None or term > run_term, (self.group, index, term, run_term)
                run_term = term
                runs.append((index, term))
            if kind == EntryKind.CONFIGURATION:
                self.configuration_indexes.append(index)
        self.last_index = Index(self.last_index + len(entries))

    def _truncate(self, index: Index) -> None:
        assert self.compacted_index < index <= self.last_index + 1, (self.group, index, self.last_index)
        self.spans = _clip_spans(self.spans, Index(self.compacted_index + 1), index)
        for places in self.former:
            places.spans = _clip_spans(places.spans, NO_INDEX, index)
        while self.term_runs and self.term_runs[-1][0] >= index:
            self.term_runs.pop()
        while self.configuration_indexes and self.configuration_indexes[-1] >= index:
            self.configuration_indexes.pop()
        self.last_index = Index(index - 1)

    def _compact(self, index: Index, term: Term) -> None:
        if index <= self.compacted_index:
            return
        self.compacted_index, self.compacted_term = index, term
        self.configuration_indexes = [found for found in self.configuration_indexes if found > index]
        if index >= self.last_index:
            self.spans, self.term_runs, self.last_index = [], [], index
            return
        start = Index(index + 1)
        self.spans = _clip_spans(self.spans, start, Index(self.last_index + 1))
        run = bisect_right(self.term_runs, start, key=_run_first_index) - 1
        self.term_runs = [(start, self.term_runs[run][1]), *self.term_runs[run + 1 :]]

    def retain_old_positions(self, first: Index, stop: Index) -> OldEntryPositions:
        """Keep the current positions of entries until `drop_old_positions`, because their copies cannot be read until
        then.
        """
        places = OldEntryPositions(_clip_spans(self.spans, first, stop))
        self.former.append(places)
        return places

    def drop_old_positions(self, places: OldEntryPositions) -> None:
        """Forget the old positions, because the copies are durable."""
        self.former.remove(places)

    def set_positions(self, placed: EntrySpan) -> None:
        """Set the positions of a span of entries, replacing any earlier positions."""
        spans = self.spans
        before = _clip_spans(spans, spans[0].first, placed.first) if spans else []
        after = _clip_spans(spans, placed.stop, spans[-1].stop) if spans else []
        self.spans = [*before, placed, *after]

    def drop_dead_positions(self) -> None:
        """Remove the positions of entries that are not live."""
        self.spans = _clip_spans(self.spans, Index(self.compacted_index + 1), Index(self.last_index + 1))

    def first_missing_index(self) -> Index | None:
        """Return the index of the first live entry that has no position, or None."""
        index = Index(self.compacted_index + 1)
        for span in self.spans:
            if span.first != index:
                return index
            index = span.stop
        return None if index > self.last_index else index

    def locate(self, index: Index) -> tuple[int, int]:
        """Return the (segment, offset) of the frame from which a live entry can be read."""
        assert self.compacted_index < index <= self.last_index, (self.group, index)
        for places in self.former:
            for span in places.spans:
                if span.first <= index < span.stop:
                    return span.segment, span.offsets[index - span.first]
        span = self.spans[bisect_right(self.spans, index, key=_span_first_index) - 1]
        return span.segment, span.offsets[index - span.first]

    def payload_bytes_before(self, segment: int) -> int:
        """Return the number of payload bytes that the group has in segments before this one."""
        return sum([span.payload_bytes for span in self.spans if span.segment < segment])

    def oldest_segment(self, otherwise: int) -> int:
        """Return the oldest segment with a live entry, or `otherwise` if there is none."""
        return min((span.segment for span in self.spans), default=otherwise)


def apply_tombstone(groups: dict[GroupId, GroupLog], record: LogRecord) -> GroupLog | None:
    """Apply a tombstone. Return the log that it removes, if there was one."""
    gone = groups.pop(record.group, None)
    left = None if gone is None else gone.remainder_after_tombstone(record)
    if left is not None:
        groups[record.group] = left
    return gone


def _clip_spans(spans: Iterable[EntrySpan], start: Index, stop: Index) -> list[EntrySpan]:
    """Clip the spans to start <= index < stop. No result is empty, because an empty span would pin its segment."""
    if start >= stop:
        return []
    return [_clip_span(span, start, stop) for span in spans if span.first < stop and span.stop > start]


def _clip_span(span: EntrySpan, start: Index, stop: Index) -> EntrySpan:
    first, stop = max(span.first, start), min(span.stop, stop)
    if first == span.first and stop == span.stop:
        return span
    payload_bytes = span.payload_bytes * (stop - first) // len(span.offsets)
    return EntrySpan(span.segment, first, span.offsets[first - span.first : stop - span.first], payload_bytes)


def _payload_bytes(entries: Iterable[tuple[Any, ...]]) -> int:
    """Return the number of payload bytes in entries, which may be plain tuples."""
    return sum([len(entry[4]) for entry in entries])


def _run_first_index(run: tuple[Index, Term]) -> Index:
    return run[0]


def _span_first_index(span: EntrySpan) -> Index:
    return span.first
