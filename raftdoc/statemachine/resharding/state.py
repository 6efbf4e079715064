"""A group's role in a split, stored in the META record `resharding`, which is absent before the first split.

a new shard         FILLING -> SERVING
an old shard        SERVING <-> FROZEN -> RETIRED
the primary shard   SERVING <-> FROZEN -> SERVING
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, Final, NamedTuple

import msgpack

from raftdoc.document.names import FILE_COLLECTIONS
from raftdoc.ids import Index
from raftdoc.limits import CHANGES_HOLD_MS
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.shards.service import distribution_of
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import GroupKeys

RESHARDING_META_NAME: Final = "resharding"
NONEXISTENT_COLLECTION_ID: Final = 0
"""No collection has this id, so no key has its prefix."""
ALL_SCANNED: Final = b"\xff"
"""The watermark above all collection ids."""
OUTDATED: Final = "outdated"
"""The outcome code for a command that does not match its group's progress. The coordinator
must survey the group again.
"""

_FILES, _, _UPKEEP = FILE_COLLECTIONS


class SplitStage(IntEnum):
    SERVING = 0
    FILLING = 1
    """The group receives copied documents. No requests are routed to it."""
    FROZEN = 2
    """Writes are blocked, and reads continue. In the primary shard of a sharded database, only collection changes are
    blocked.
    """
    RETIRED = 3
    """The group serves only its idempotency records and its change log. Sweeps delete the rest."""


class CopyCursor(NamedTuple):
    """A new shard's progress in copying the documents of one old group.

    Invariant: if the shard's copy of a document differs from the original, then either the document appears in the old
    group's change log after `position`, or the original exists and is above `watermark`.
    """

    position: int
    watermark: bytes = b""
    """A collection id (4 B) and an id key."""
    as_of: Index = Index(0)
    """The old group's log index at which the last step was read."""

    def reaches(self, other: CopyCursor) -> bool:
        return self.position >= other.position and self.watermark >= other.watermark


class RetiredGroupState(NamedTuple):
    """The final state of a retired group, from which the new shards continue."""

    end: Index
    """The log index of the RETIRE."""
    revisions: int
    """A revision base that makes new revisions higher than all of this group's revisions."""
    time_ms: int
    log: tuple[Any, ...] | None
    """The change log's settings, as a tuple of up to six elements:

    1. Whether the log stays on without readers.
    2. Whether the log stores old documents.
    3. The retention in ms, or 0 if the log is off.
    4. Whether the log keeps history. Omitted if it does not and nothing follows.
    5. Since when the changes of migrations are retained for `migrate --undo`. Omitted if none are.
    6. Until when they are retained. Omitted together with 5.

    None if the log is off and no such changes are retained.
    """

    @property
    def retention_ms(self) -> int:
        """How long the group retains changes, for its change log or for `migrate --undo`. 0 if it retains none."""
        return 0 if self.log is None else int(max(self.log[2], CHANGES_HOLD_MS if self.log[4:] else 0))


class SplitParticipation(NamedTuple):
    stage: SplitStage = SplitStage.SERVING
    ticket: int = 0
    """The highest ticket of any FREEZE, THAW or RETIRE. Commands with a lower ticket are stale."""
    layout: int = 0
    """The number of the last layout that began with a RETIRE of this group."""
    retirement: RetiredGroupState | None = None
    """The state recorded by that RETIRE."""
    was_undivided: bool = False
    """Whether this primary shard was originally the only group of its database."""
    cursors: tuple[CopyCursor, ...] = ()
    """During filling, one cursor for each old group that has documents."""
    shaped: tuple[int, ...] = (0, 0)
    """During filling, the ticket and the primary shard's log index from the last SHAPE or RESHAPE. For a RESHAPE, a
    third element is that command's own log index.
    """
    next_collection_id: int = 0
    """During filling, every collection with a lower id either exists here or has been dropped."""
    opened: Index = Index(0)
    """The index of the entry at which this new shard started serving."""
    placing: tuple[int, ...] = ()
    """In the primary shard: the last split that has sent PLACE_KEYS, followed by the ids of the collections that it
    places by their new shard keys.
    """

    def encode(self) -> bytes:
        encoded: bytes = msgpack.packb((int(self.stage), *(self[1:] if self.placing else self[1:-1])))
        return encoded

    @classmethod
    def decode(cls, encoded: bytes) -> SplitParticipation:
        found = cls(*msgpack.unpackb(encoded, use_list=False))
        return found._replace(
            stage=SplitStage(found.stage),
            retirement=found.retirement and RetiredGroupState(*found.retirement),
            cursors=tuple([CopyCursor(*each) for each in found.cursors]),
        )


NOT_IN_SPLIT: Final = SplitParticipation()


def load_participation(engine: Engine, keys: GroupKeys) -> SplitParticipation:
    stored = engine.get(keys.meta_key(RESHARDING_META_NAME))
    return NOT_IN_SPLIT if stored is None else SplitParticipation.decode(stored)


def stays_in_primary(collection: Collection, *, is_sharded: bool) -> bool:
    """Return whether the documents of a collection stay in the primary shard."""
    return distribution_of(collection.options).is_whole or (not is_sharded and collection.name in (_FILES, _UPKEEP))


def hide_moved_documents(keys: GroupKeys, collection: Collection) -> None:
    """Hide the documents that a primary shard has handed over to new shards. A sweep removes them gradually."""
    if not distribution_of(collection.options).is_whole:
        collection.prefix = keys.document_prefix(NONEXISTENT_COLLECTION_ID)
        for index in collection.indexes:
            index.prefix = keys.index_prefix(NONEXISTENT_COLLECTION_ID, index.definition.id)
