"""The catalog's records of database splits. A *layout* is a database's list of shards, numbered from 0."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Literal, NamedTuple

from raftdoc.ids import GroupId, Index

SplitState = Literal["copying", "frozen", "switching", "cancelled"]

STALLED_PREFIX: Final = "stalled: "
"""The prefix of the note of a split that is making no progress, or that cancelled itself for that reason."""


class RunningSplit(NamedTuple):
    """A split in progress."""

    parts: tuple[GroupId, ...]
    """The new shards, in the order of their hash ranges."""
    state: SplitState
    begun_ms: int
    reason: str
    """Why the split started automatically, or "" if a user requested it."""


class PastLayout(NamedTuple):
    """An earlier layout: the shards that a database had before one of its splits."""

    parts: tuple[GroupId, ...]
    """The shards' groups. Empty if the database was unsharded."""
    ends: tuple[Index, ...]
    """The index of this layout's last entry in the primary shard, then in each other shard."""
    starts: tuple[Index, ...]
    """The index of the entry that opened each shard of the next layout."""
    ended_ms: int
    """The latest log time at which one of this layout's groups retired."""
    keep_ms: int
    """How long this layout's groups retained their change logs."""
    is_forgotten: bool = False
    """Whether this layout's shards have been removed."""
    archive_expires_ms: int | None = None
    """When the last idempotency record of these shards expires, or None if the primary shard has no complete copy of
    the records.
    """

    @property
    def is_archived(self) -> bool:
        """Whether the primary shard serves retried requests on behalf of this layout's shards."""
        return self.archive_expires_ms is not None


class ArchiveLocation(NamedTuple):
    """Where the idempotency records of a retired shard are archived."""

    primary: GroupId
    layout: int
    end: Index
    """The index of the entry at which the shard retired."""


class ReshardingState(NamedTuple):
    is_auto: bool = False
    """Whether the database is split automatically as it grows."""
    ticket: int = 0
    """A counter that increases with each split and with each attempt to switch to the new shards."""
    split: RunningSplit | None = None
    layouts: tuple[PastLayout, ...] = ()
    """The earlier layouts, indexed by layout number."""
    note: str = ""
    """During a split, what it is waiting for. Afterwards, why it was cancelled or why it started automatically."""
    ended_ms: int = 0
    """When the last split completed or was cancelled."""
    has_failed: bool = False
    """Whether the last split was cancelled."""
    queued_count: int = 0
    """Not 0 if another split is to follow, for shard keys that the current one does not place. It keeps the number of
    shards, or creates this many if there are none.
    """

    def to_stored_fields(self) -> tuple[Any, ...]:
        """Return the fields in stored form. A layout without an archive uses the format of cluster version 3."""
        layouts: Any = tuple([each if each.is_archived else each[:-1] for each in self.layouts])
        fields = self._replace(layouts=layouts)
        return fields if self.queued_count else fields[:-1]

    @classmethod
    def decode(cls, fields: Sequence[Any]) -> ReshardingState:
        found = cls(*fields)
        layouts = tuple([PastLayout(*each) for each in found.layouts])
        return found._replace(split=found.split and RunningSplit(*found.split), layouts=layouts)


NEVER_SPLIT: Final = ReshardingState()
