"""The jobs of one search index. A job is a generator, and one thread runs the steps of all jobs.

- A *repair* compares the segments on disk with the documents. It is the first job after a restart, a snapshot
  installation or a restore, and for a new index, which has no segments yet.
- A *flush* builds a segment from the pending documents (the delta).
- A *merge* combines several segments into one. It can take minutes, so flushes run between its steps.
"""

from __future__ import annotations

import sys
from collections.abc import Generator, Sequence
from heapq import merge
from typing import Final, Literal, TypeAlias

from raftdoc.document.json_writer import encode_json
from raftdoc.limits import MIB, NS_PER_MS, SEARCH_STEP_ROWS
from raftdoc.locales.collators import collation_tables_version
from raftdoc.query.search_indexes.generation import LiveSegment, Segment, SegmentGeneration, rebuild_generation
from raftdoc.query.search_indexes.library import (
    LeftOutCounts,
    MergingSearchLibrary,
    SearchLibrary,
    SelectiveSearchLibrary,
)
from raftdoc.query.search_indexes.marks import WriteMark
from raftdoc.query.search_indexes.merging import SEGMENT_ROWS_MAX, choose_segments_to_merge, renumber_rows
from raftdoc.query.search_indexes.rows import SegmentRows
from raftdoc.query.search_indexes.view import DELTA_DOCUMENTS_MAX, LocalSearchIndex
from raftdoc.statemachine.indexes.records import CollectionIndex
from raftdoc.statemachine.reader import CollectionReader
from raftdoc.storage.segments import SealedSegment, SegmentStore

JobKind: TypeAlias = Literal["repair", "flush", "merge"]
JobSteps: TypeAlias = Generator[None, None, None]

SEGMENT_FORMAT_VERSION: Final = 2
"""The format version of `SegmentRows`."""
FLUSH_ROWS: Final = 64
"""The delta size that triggers a flush if the index is being read. Searching a delta of this size costs about as much
as flushing it.

Without reads, a flush waits for DELTA_DOCUMENTS_MAX rows, because a row costs less in a larger segment.
"""
FLUSH_AFTER_NS: Final = 500 * NS_PER_MS
"""A smaller delta is flushed after this time."""
IDLE_AFTER_NS: Final = 2000 * NS_PER_MS
STEP_BYTES: Final = 1 * MIB
ROW_OVERHEAD_BYTES: Final = 150
"""The memory needed for a row's id and revision while its segment is written."""
MERGE_SHRINK_FACTOR: Final = 0.9
"""A merge that exceeds the memory limit is discarded. So later merges take only this fraction of the row count that
last hit the limit.
"""


class SearchIndexBuilder:
    """Chooses and runs the jobs of one search index.

    `next_job` runs on the event loop, never concurrently with a step. At most one merge and one other job may be in
    progress.
    """

    def __init__(
        self,
        index: LocalSearchIndex,
        stored: CollectionIndex,
        name: str,
        library: SearchLibrary,
        store: SegmentStore,
        job_bytes_max: int,
        step_rows: int = SEARCH_STEP_ROWS,
    ) -> None:
        """`name` is the name of the index's directory. `job_bytes_max` limits the memory of a flush or a merge."""
        self.index = index
        index.library = library
        self._definition = stored.definition
        self._name = name
        self._library = library
        self._store = store
        self._job_bytes_max = job_bytes_max
        self._step_rows = step_rows
        self._merged_rows_max = SEGMENT_ROWS_MAX
        """The maximum number of rows in a merge. It is lowered when a segment hits the memory limit."""
        made_for = [
            SEGMENT_FORMAT_VERSION,
            library.format_version,
            sys.byteorder,
            stored.created_ms,
            stored.definition.to_specification(),
        ]
        if stored.definition.segmented:
            # Segmented indexes fold characters with the tables of ICU.
            made_for.append(collation_tables_version())
        self._fingerprint = encode_json(made_for)
        self._lagging_since_ns: int | None = None
        self._flushed_ns = 0
        self._abandoned: list[str] = []
        self._recent: set[str] | None = None
        """The folders of the segments that were begun after `request_rewrites`. None until that is called."""

    def request_rewrites(self) -> None:
        """Have the existing segments rewritten if they contain deleted or changed documents."""
        self._recent = set()

    def _choose_sources(self, generation: SegmentGeneration, *, is_idle: bool) -> list[LiveSegment]:
        chosen = choose_segments_to_merge(generation.segments, is_idle=is_idle, rows_max=self._merged_rows_max)
        return self.list_pending_rewrites(generation)[:1] or chosen

    def list_pending_rewrites(self, generation: SegmentGeneration | None) -> list[LiveSegment]:
        if (recent := self._recent) is None or generation is None:
            return []
        return [each for each in generation.segments if each.segment.folder not in recent and 0 in each.live]

    def next_job(self, mark: WriteMark, running: Sequence[JobKind], now_ns: int) -> JobKind | None:
        """Return the job that is due in addition to the running ones, given that the collection is at `mark`."""
        generation = self.index.generation
        if generation is None:
            return None if running else "repair"
        lag = self.index.lag(mark)
        if lag and "flush" not in running:
            if self._lagging_since_ns is None:
                self._lagging_since_ns = now_ns
            rows_min = FLUSH_ROWS if self.index.is_read else DELTA_DOCUMENTS_MAX
            if lag >= rows_min or now_ns - self._lagging_since_ns >= FLUSH_AFTER_NS:
                return "flush"
        if "merge" not in running and self._choose_sources(generation, is_idle=self._is_idle(now_ns)):
            return "merge"
        return None

    def is_up_to_date(self, mark: WriteMark) -> bool:
        """Return whether no job will become due, however much time passes, while the collection stays at `mark`."""
        generation = self.index.generation
        if generation is None or self.index.lag(mark):
            return False
        return not self._choose_sources(generation, is_idle=True)

    def _is_idle(self, now_ns: int) -> bool:
        return now_ns - self._flushed_ns >= IDLE_AFTER_NS

    def create_job(self, kind: JobKind, documents: CollectionReader, mark: WriteMark, now_ns: int) -> JobSteps:
        """Return the steps of a job over the snapshot at `mark`.

        The first step must run before any job with a later mark.

        A step raises OSError if a file cannot be written. The index remains consistent in that case.
        """
        if kind == "repair":
            return self._repair(documents, mark)
        if kind == "flush":
            self._lagging_since_ns, self._flushed_ns = None, now_ns
            self.index.is_read = False
            return self._flush(documents, mark)
        return self._merge(documents, mark, is_idle=self._is_idle(now_ns))

    def _repair(self, documents: CollectionReader, mark: WriteMark) -> JobSteps:
        segments = []
        for sealed in self._store.load(self._name, self._fingerprint):
            segments.append(self._open_segment(sealed))
            yield
        self._publish((yield from rebuild_generation(mark, segments, documents.revisions())))

    def _flush(self, documents: CollectionReader, mark: WriteMark) -> JobSteps:
        yield from self._build_segment(
            documents, mark, self._advance_generation(mark).pending[:SEGMENT_ROWS_MAX], sources=()
        )

    def _merge(self, documents: CollectionReader, mark: WriteMark, *, is_idle: bool) -> JobSteps:
        if sources := self._choose_sources(self._advance_generation(mark), is_idle=is_idle):
            id_keys = list(merge(*[each.live_ids() for each in sources]))
            yield from self._build_segment(documents, mark, id_keys, sources)

    def _advance_generation(self, mark: WriteMark) -> SegmentGeneration:
        return self._publish(self._current_generation().advance_to(mark))

    def _build_segment(
        self, documents: CollectionReader, mark: WriteMark, id_keys: Sequence[bytes], sources: Sequence[LiveSegment]
    ) -> JobSteps:
        while self._abandoned:
            self._store.remove(self._abandoned.pop())
        folder, segment = self._store.create(self._name), None
        replaced = [each.segment.folder for each in sources]
        if self._recent is not None:
            self._recent.add(folder)
        # A rewrite has fewer rows than its source, which did fit. If it could be discarded, it would repeat forever.
        bytes_max = sys.maxsize if len(sources) == 1 else self._job_bytes_max
        try:
            combined = yield from self._merge_segments_directly(folder, sources, id_keys)
            rows, done_count = combined or (yield from self._write_segment(folder, documents, id_keys, bytes_max))
            if done_count < len(id_keys):
                self._merged_rows_max = int(done_count * MERGE_SHRINK_FACTOR)
                if replaced:
                    return
            segment = self._open_segment(self._store.seal(folder, self._fingerprint, rows))
        finally:
            # Defer the deletion: a job is closed on the event loop, which must not block on the disk.
            if segment is None:
                self._abandoned.append(folder)
        self._publish(self._current_generation().with_segment(segment, mark, id_keys[:done_count], replaced))

    def _merge_segments_directly(
        self, folder: str, sources: Sequence[LiveSegment], id_keys: Sequence[bytes]
    ) -> Generator[None, None, tuple[bytes, int] | None]:
        """Merge segments directly, with the same result as `_write_segment`.

        Return None if a rebuild from documents is needed.
        """
        library, searchers = self._library, [each.segment.searcher for each in sources]
        if not sources or not isinstance(library, MergingSearchLibrary):
            return None
        row_count = sum([len(each.live) for each in sources])
        if library.estimate_merge_bytes(searchers) + ROW_OVERHEAD_BYTES * row_count >= self._job_bytes_max:
            return None
        numbers, revisions = renumber_rows(sources, id_keys)
        yield
        yield from library.merge_segments([*zip(searchers, numbers, strict=True)], folder)
        return SegmentRows.encode_rows(id_keys, revisions), len(id_keys)

    def _write_segment(
        self, folder: str, documents: CollectionReader, id_keys: Sequence[bytes], bytes_max: int
    ) -> Generator[None, None, tuple[bytes, int]]:
        """Write a segment for as many of the ids as memory allows.

        Return its encoded rows and the number of ids covered.
        """
        writer = self._library.create_writer(self._definition, folder)
        found: list[bytes] = []
        revisions: list[int] = []
        bodies: list[bytes] = []
        byte_count = number = 0
        for number, (id_key, revision, body) in enumerate(documents.iter_versions(id_keys), 1):
            if body is not None:
                found.append(id_key)
                revisions.append(revision)
                bodies.append(body)
                byte_count += len(body)
            if not number % self._step_rows or byte_count >= STEP_BYTES or number == len(id_keys):
                writer.add(bodies)
                bodies, byte_count = [], 0
                self._store.check_free_space()
                if writer.peak_memory_bytes + ROW_OVERHEAD_BYTES * number >= bytes_max:
                    break
                yield
        writer.finish()
        return SegmentRows.encode_rows(found, revisions), number

    def _open_segment(self, sealed: SealedSegment) -> Segment:
        searcher = self._library.open_searcher(self._definition, sealed.folder)
        return Segment(sealed.folder, SegmentRows(sealed.rows), searcher, sealed.byte_count)

    def _current_generation(self) -> SegmentGeneration:
        assert self.index.generation is not None, self._name
        return self.index.generation

    def _publish(self, generation: SegmentGeneration) -> SegmentGeneration:
        """Make a generation visible to reads, and delete the files that it does not need."""
        before = () if self.index.generation is None else self.index.generation.segments
        pruned = generation.without_dead_segments()
        if isinstance(self._library, SelectiveSearchLibrary):
            # Count in the builder's thread, so that describing an index costs the event loop nothing.
            counts = [self._library.count_left_out(segment.searcher, live) for segment, live in pruned.segments]
            self.index.left_out = LeftOutCounts.combine(counts)
        self.index.generation = pruned
        kept = {each.segment.folder for each in pruned.segments}
        for folder in sorted({each.segment.folder for each in (*before, *generation.segments)} - kept):
            self._store.remove(folder)
        return pruned
