"""Surveys: summaries of one group's state, for the coordinator of a split.

The first survey of a group covers all its collections. From cluster version 4 on, later surveys cover only the
collections modified since an earlier survey. So the surveys at the switch, while writes are blocked, do not grow with
the database.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import takewhile
from typing import Any, Final, NamedTuple

from raftdoc.ids import Index
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.commands import CollectionDescription
from raftdoc.statemachine.indexes.records import CollectionIndex
from raftdoc.statemachine.resharding.retiring import placed_options, unsharded_options
from raftdoc.statemachine.resharding.state import SplitParticipation, stays_in_primary
from raftdoc.statemachine.shards.handlers import describe_collection
from raftdoc.statemachine.shards.service import ShardRole

INCOMPLETE: Final = "incomplete"
"""The state that a survey reports for a ready index that has skipped duplicates. Only new shards have such indexes."""


class CollectionShare(NamedTuple):
    """A summary of one group's part of a collection whose documents move."""

    id: int
    name: str
    document_count: int
    document_bytes: int
    digest: str
    """In hex, because msgpack has no 128-bit integers."""
    indexes: tuple[tuple[str, str, str], ...]
    """(name, state, failure) of each index that is not ready and complete."""


class GroupSurvey(NamedTuple):
    applied_index: Index
    participation: SplitParticipation
    holdings: tuple[CollectionShare, ...]
    collections: tuple[tuple[str, CollectionDescription], ...]
    """The descriptions of the collections that the new shards must have. Set only for the primary shard."""
    next_collection_id: int
    has_locks: bool
    is_settled: bool
    """Whether no collection change is still being propagated to the shards, or logged for feeds."""
    request_count: int
    scope: tuple[str, ...] | None = None
    """The names of the collections that this survey covers, including dropped ones, or None if it covers all."""

    @property
    def document_count(self) -> int:
        return sum([holding.document_count for holding in self.holdings])

    def encode(self) -> tuple[Any, ...]:
        return self.applied_index, self.participation.encode(), *self[2:]

    @classmethod
    def decode(cls, fields: Sequence[Any]) -> GroupSurvey:
        index, participation, holdings, *rest = fields
        return cls(
            index, SplitParticipation.decode(participation), tuple([CollectionShare(*each) for each in holdings]), *rest
        )


class ModificationTracker:
    """Tracks which collections apply modifies during a split. This is neither replicated nor stored."""

    def __init__(self, applied_index: Index) -> None:
        self._first = applied_index
        self._indexes: dict[str, Index] = {}
        """The log index of each collection's last modification, by name, in ascending order of index."""

    def record(self, names: Iterable[str], applied_index: Index) -> None:
        for name in names:
            self._indexes.pop(name, None)
            self._indexes[name] = applied_index

    def modified_since(self, index: Index) -> tuple[str, ...] | None:
        """Return the names of the collections modified after a log index, or None if tracking began later."""
        if index < self._first:
            return None
        return tuple(takewhile(lambda name: self._indexes[name] > index, reversed(self._indexes)))


class SurveySource(NamedTuple):
    """An immutable snapshot from which a survey is computed, so the computation may run in a thread."""

    header: GroupSurvey
    """The survey without its holdings and collections."""
    collections: Mapping[str, Collection]
    """The existing collections in the scope of the survey."""
    service: ShardRole | None

    def compute_survey(self, has_shapes: bool) -> GroupSurvey:
        """Compute the survey. `has_shapes` adds the collection descriptions of the primary shard or only group."""
        holdings = tuple([_summarize_collection(each) for each in self._moving_collections()])
        return self.header._replace(holdings=holdings, collections=self._describe_collections() if has_shapes else ())

    def document_count(self) -> int:
        """Return the number of documents that move."""
        # Fast path, because clients poll this: all documents in a shard move, so its collections' options need no
        # parsing.
        is_shard = self.service is not None and self.service.span is not None
        return sum(
            [each.document_count for each in (self.collections.values() if is_shard else self._moving_collections())]
        )

    def _moving_collections(self) -> list[Collection]:
        is_sharded = self.service is not None
        return [each for each in self.collections.values() if not stays_in_primary(each, is_sharded=is_sharded)]

    def _describe_collections(self) -> tuple[tuple[str, CollectionDescription], ...]:
        if self.service is not None and self.service.span is not None:
            return ()
        shapes = []
        for name, collection in sorted(self.collections.items()):
            described = describe_collection(collection, ShardRole(None))
            assert described is not None, name
            if stays_in_primary(collection, is_sharded=self.service is not None):
                described = (*described[:2], unsharded_options(collection), *described[3:])
            elif collection.id in (own := self.header.participation).placing[1:]:
                described = (*described[:2], placed_options(collection, own.layout + 1), *described[3:])
            shapes.append((name, described))
        return tuple(shapes)


def _summarize_collection(collection: Collection) -> CollectionShare:
    unready = [index for index in collection.indexes if index.definition.state != "ready" or index.left_out]
    totals = collection.document_count, collection.document_bytes, f"{collection.digest:x}"
    return CollectionShare(collection.id, collection.name, *totals, tuple(map(_index_status, unready)))


def _index_status(index: CollectionIndex) -> tuple[str, str, str]:
    state = index.definition.state
    return index.definition.name, INCOMPLETE if state == "ready" else state, index.failure
