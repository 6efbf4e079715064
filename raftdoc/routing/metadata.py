"""The state that served a request, for the headers of its response. A request that spans groups merges several."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from raftdoc.ids import REVISION_ORDINAL_BITS, GroupId, Index, NodeId
from raftdoc.statemachine.outcome import Outcome


@dataclass(slots=True, kw_only=True)
class ResponseMetadata:
    """The database fills these fields in as it works."""

    group: GroupId | None = None
    """The group that served the request. None if no group has yet, or if more than one did."""
    indexes: tuple[tuple[GroupId, Index], ...] = ()
    """For each group that served the request, the applied index that the response reflects."""
    oldest: tuple[tuple[GroupId, Index], ...] = ()
    """Like `indexes`, but the lowest index that was read, if a group was read more than once.

    Data read at that index may have changed since. If empty, it is the same as `indexes`.
    """
    leader: NodeId | None = None
    staleness_ms: int | None = None
    violations: tuple[int, str] | None = None
    """How many documents were written despite violating the schema, and a description of the first violation."""

    def merge_metadata(self, other: ResponseMetadata) -> None:
        """Merge in the metadata of a subrequest for one group."""
        is_first = not self.indexes
        self.group, self.leader = (other.group, other.leader) if is_first else (None, None)
        reached, oldest = dict(self.indexes), dict(self.oldest)
        for group, index in other.indexes:
            reached[group] = max(index, reached.get(group, index))
        for group, index in other.oldest or other.indexes:
            oldest[group] = min(index, oldest.get(group, index))
        self.indexes, self.oldest = tuple(sorted(reached.items())), tuple(sorted(oldest.items()))
        self.merge_staleness(other)
        if other.violations is not None:
            self.add_violations(*other.violations)

    def merge_all_metadata(self, others: Sequence[ResponseMetadata]) -> None:
        """Like `merge_metadata`, but for the subrequests of several groups that have been read."""
        if len(others) > 1:
            indexes = tuple([index for other in others for index in other.indexes])
            oldest = tuple([index for other in others for index in other.oldest or other.indexes])
            staleness = [other.staleness_ms for other in others if other.staleness_ms is not None]
            merged = ResponseMetadata(indexes=indexes, oldest=oldest, staleness_ms=max(staleness, default=None))
            self.merge_metadata(merged)
        elif others:
            self.merge_metadata(others[0])

    def merge_outcome_index(self, group: GroupId, outcome: Outcome) -> None:
        """Make the response's token include the log entry that produced an outcome in a group."""
        self.merge_log_index(group, Index(outcome.entry_index or outcome.revision >> REVISION_ORDINAL_BITS))

    def merge_log_index(self, group: GroupId, index: Index) -> None:
        """Make the response's token include an entry of a group."""
        self.merge_metadata(ResponseMetadata(group=group, indexes=((group, index),)))

    def merge_staleness(self, other: ResponseMetadata) -> None:
        if other.staleness_ms is not None:
            self.staleness_ms = max(other.staleness_ms, self.staleness_ms or 0)

    def add_violations(self, count: int, first: str) -> None:
        before, first = self.violations or (0, first)
        self.violations = before + count, first
