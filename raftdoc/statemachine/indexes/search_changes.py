"""Tracks the ids that apply writes in a collection with search indexes. Not replicated or stored.

The tracking state is attached to the `Collection` object, which apply replaces on every change. So every reader, pinned
snapshot and draft has the `WriteMark` for its own state, and the search indexes follow a collection through a rename.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from raftdoc.query.search_indexes.marks import WriteMark
from raftdoc.query.search_indexes.view import LocalSearchIndex, SearchIndexProgress
from raftdoc.statemachine.indexes.records import CollectionIndex


class SearchIndexTracker(NamedTuple):
    mark: WriteMark
    indexes: Mapping[int, LocalSearchIndex]
    """The search indexes, by index id."""
    successors: Mapping[int, LocalSearchIndex]
    """For each index with an old analysis, its build with the next one. Reads use it once SET_INDEX has switched."""
    analyses: Mapping[int, int]
    """The analysis of each of `indexes`."""

    def index_infos(self, document_count: int) -> dict[int, SearchIndexProgress]:
        return {id_: index.get_progress(self.mark, document_count) for id_, index in self.indexes.items()}


def track_written_keys(
    before: SearchIndexTracker | None, indexes: Iterable[CollectionIndex], prefix: bytes, written_keys: Iterable[bytes]
) -> SearchIndexTracker | None:
    """Return a collection's tracking state after a batch wrote these keys, or None if it has no search index."""
    definitions = [each.definition for each in indexes if each.definition.is_locally_built]
    if not definitions:
        return None
    if before is None:
        before = SearchIndexTracker(WriteMark(), {}, {}, {})
        mark = before.mark
    else:
        # Safety: the ids come from the engine batch itself, so no write path can bypass the tracking.
        mark = before.mark.append_batch([key[len(prefix) :] for key in written_keys if key.startswith(prefix)])
    served: dict[int, LocalSearchIndex] = {}
    successors: dict[int, LocalSearchIndex] = {}
    for each in definitions:
        current, successor = before.indexes.get(each.id), before.successors.get(each.id)
        if steps := each.analysis - before.analyses.get(each.id, each.analysis):
            # Safety: if the index has skipped an analysis, neither build has the right terms.
            current, successor = successor if steps == 1 else None, None
        if each.next_analysis_option:
            successors[each.id] = successor or LocalSearchIndex()
        served[each.id] = current or LocalSearchIndex()
    return SearchIndexTracker(mark, served, successors, {each.id: each.analysis for each in definitions})
