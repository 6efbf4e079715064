"""Numbers the copies (incarnations) of a group in the state engine, and deletes the obsolete ones.

The log records which incarnation of a group is live. Any other was left behind by a snapshot install, or by a group
that has left this node. Such leftovers are found at startup, and deleted in slices in the background.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable

from raftdoc.ids import GroupId, Incarnation
from raftdoc.limits import INCARNATION_DROP_KEYS, INCARNATION_DROP_PAUSE_MS
from raftdoc.statemachine.staging import STATE_META_NAME
from raftdoc.storage.engine import Engine, EngineBusy, KeyChanges
from raftdoc.storage.keyspace import GroupKeys, group_range, parse_head

log = logging.getLogger("raftdoc.node")


class IncarnationManager:
    """Allocates and removes incarnations. Must be called on the event loop."""

    def __init__(
        self, engine: Engine, is_needed: Callable[[GroupId, Incarnation], bool] = lambda group, incarnation: False
    ) -> None:
        """`is_needed` returns whether a restart right now could open an incarnation. If so, its removal is deferred."""
        self.dropped_keys = 0
        """The number of keys deleted since this node started."""
        self._engine = engine
        self._is_needed = is_needed
        self._given: dict[GroupId, Incarnation] = {}
        """The highest incarnation of each group that this process knows of, whether or not it has stored data."""
        self._doomed: deque[GroupKeys] = deque()
        self._position = b""
        """The key at which deletion of the first queued incarnation resumes.

        Rescanning its tombstones would be slow.
        """
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    @property
    def pending_removal_count(self) -> int:
        """How many incarnations are still to be removed."""
        return len(self._doomed)

    def is_removing(self, groups: Collection[GroupId]) -> bool:
        """Return whether an incarnation of one of these groups is still to be removed."""
        return not {keys.group for keys in self._doomed}.isdisjoint(groups)

    def allocate(self, group: GroupId, above: int = 0) -> Incarnation:
        """Return a new incarnation that has no stored data, and has never been used by this process.

        Safety: `above` is the last incarnation recorded in the log. It must not be reused, because its data reappears
        if the engine reopens at an earlier flush.
        """
        known = GroupKeys(group, Incarnation(max(above, self._given.get(group, 0))))
        # Scan forward. A reverse scan would traverse all tombstones before the group, such as those of a dropped
        # database.
        newest = [known, *self._list_stored(known.range()[1], group_range(group)[1])][-1].incarnation
        incarnation = Incarnation(newest + 1)
        self._given[group] = incarnation
        return incarnation

    def recover(self, live: Iterable[tuple[GroupId, Incarnation]]) -> list[GroupKeys]:
        """Start removing every stored incarnation that is not live, and return those incarnations.

        This must be called before any other method.
        """
        wanted = set(live)
        for group, incarnation in wanted:
            self._given[group] = incarnation
        leftovers = [keys for keys in self._list_stored() if (keys.group, keys.incarnation) not in wanted]
        for keys in leftovers:
            log.info("leftover of an unfinished install group=%d incarnation=%d", keys.group, keys.incarnation)
            self.drop(keys)
        return leftovers

    def drop(self, keys: GroupKeys) -> None:
        """Remove an incarnation in the background, a limited number of keys at a time.

        After a crash, `recover` resumes the removal.
        """
        self._given[keys.group] = max(keys.incarnation, self._given.get(keys.group, Incarnation(0)))
        self._doomed.append(keys)
        self._schedule_removal()

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _list_stored(self, start: bytes = b"", stop: bytes = b"\xff" * 9) -> list[GroupKeys]:
        """Return every incarnation stored in a key range, using one seek per incarnation."""
        found: list[GroupKeys] = []
        while (first := next(iter(self._engine.scan(start, stop)), None)) is not None:
            head = parse_head(first[0])
            found.append(GroupKeys(head.group, head.incarnation))
            start = found[-1].range()[1]
        return found

    def _schedule_removal(self) -> None:
        if self._timer is None and self._doomed and not self._is_closed:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(INCARNATION_DROP_PAUSE_MS / 1000, self._remove_next_batch)

    def _remove_next_batch(self) -> None:
        self._timer = None
        keys = self._doomed[0]
        if self._is_needed(keys.group, keys.incarnation):
            # Safety: the engine may make the deletions durable before the log has the tombstone. So defer this
            # incarnation, and delete the others first.
            self._doomed.rotate(-1)
            self._position = b""
            self._schedule_removal()
            return
        start, stop = keys.range()
        changes: KeyChanges = {}
        byte_count = 0
        for key, value in self._engine.scan(max(start, self._position), stop):
            byte_count += len(value)
            changes[key] = None
            if len(changes) == INCARNATION_DROP_KEYS:
                break
        try:
            if changes:
                # Safety: delete the applied index first. Otherwise the rest of this incarnation could be mistaken for a
                # complete one.
                self._engine.write({**changes, keys.meta_key(STATE_META_NAME): None})
        except EngineBusy:
            self._schedule_removal()
            return
        self.dropped_keys += len(changes)
        self._engine.freed_bytes += byte_count
        if len(changes) == INCARNATION_DROP_KEYS:
            self._position = next(reversed(changes)) + b"\x00"
        else:
            self._engine.shrunk_ranges.record(start, freed_bytes=byte_count, remaining_bytes=0)
            self._doomed.popleft()
            self._position = b""
        self._schedule_removal()
