"""Numbers the copies (incarnations) of a group in the state engine, and deletes the obsolete ones.

A group's live incarnation is what the log says. Every other one is what an install left behind, or a group that
left this node: found at the start, and removed in slices beside everything else.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable

from raftdoc.ids import GroupId, Incarnation
from raftdoc.limits import INCARNATION_DROP_KEYS, INCARNATION_DROP_PAUSE_MS
from raftdoc.statemachine.staging import STATE_NAME
from raftdoc.storage.engine import Changes, Engine, EngineBusy
from raftdoc.storage.keyspace import GroupKeys, group_range, parse_head

log = logging.getLogger("raftdoc.node")


class Incarnations:
    """Allocates and removes incarnations. Called on the loop only."""

    def __init__(
        self, engine: Engine, is_needed: Callable[[GroupId, Incarnation], bool] = lambda group, incarnation: False
    ) -> None:
        """`is_needed` says whether a node that starts now may open an incarnation: it is not removed before."""
        self.dropped_keys = 0
        """Since this node started."""
        self._engine = engine
        self._is_needed = is_needed
        self._given: dict[GroupId, Incarnation] = {}
        """The highest number per group that this process knows, whether or not anything is stored under it."""
        self._doomed: deque[GroupKeys] = deque()
        self._position = b""
        """Where the removal of the first one continues. A scan over keys that were just deleted is slow."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    @property
    def doomed_count(self) -> int:
        """How many incarnations are still to be removed."""
        return len(self._doomed)

    def fresh(self, group: GroupId, above: int = 0) -> Incarnation:
        """Return an incarnation of which nothing is stored, and never was in this process.

        Safety: `above` is the last one that the log knows. If the state opens at an earlier flush, that one is back.
        """
        known = GroupKeys(group, Incarnation(max(above, self._given.get(group, 0))))
        # A reverse scan would go over all deleted keys in front of the group, such as those of a dropped database.
        newest = [known, *self._stored(known.range()[1], group_range(group)[1])][-1].incarnation
        incarnation = Incarnation(newest + 1)
        self._given[group] = incarnation
        return incarnation

    def recover(self, live: Iterable[tuple[GroupId, Incarnation]]) -> list[GroupKeys]:
        """Start to remove every stored incarnation that is not live, and return them. Call this before any other
        method."""
        wanted = set(live)
        for group, incarnation in wanted:
            self._given[group] = incarnation
        leftovers = [keys for keys in self._stored() if (keys.group, keys.incarnation) not in wanted]
        for keys in leftovers:
            log.info("leftover of an unfinished install group=%d incarnation=%d", keys.group, keys.incarnation)
            self.drop(keys)
        return leftovers

    def drop(self, keys: GroupKeys) -> None:
        """Remove an incarnation in the background, a limited number of keys at a time; after a crash `recover`
        continues."""
        self._given[keys.group] = max(keys.incarnation, self._given.get(keys.group, Incarnation(0)))
        self._doomed.append(keys)
        self._schedule()

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _stored(self, start: bytes = b"", stop: bytes = b"\xff" * 9) -> list[GroupKeys]:
        """Return every incarnation that is stored in a range of keys; one seek each."""
        found: list[GroupKeys] = []
        while (first := next(iter(self._engine.scan(start, stop)), None)) is not None:
            head = parse_head(first[0])
            found.append(GroupKeys(head.group, head.incarnation))
            start = found[-1].range()[1]
        return found

    def _schedule(self) -> None:
        if self._timer is None and self._doomed and not self._is_closed:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(INCARNATION_DROP_PAUSE_MS / 1000, self._slice)

    def _slice(self) -> None:
        self._timer = None
        keys = self._doomed[0]
        if self._is_needed(keys.group, keys.incarnation):
            # Safety: the engine may make deletions durable before the log has the tombstone. The others go first.
            self._doomed.rotate(-1)
            self._position = b""
            self._schedule()
            return
        start, stop = keys.range()
        changes: Changes = {}
        byte_count = 0
        for key, value in self._engine.scan(max(start, self._position), stop):
            byte_count += len(value)
            changes[key] = None
            if len(changes) == INCARNATION_DROP_KEYS:
                break
        try:
            if changes:
                # Safety: the applied index goes first. With it, the rest of this copy could pass for the whole.
                self._engine.write({**changes, keys.meta(STATE_NAME): None})
        except EngineBusy:
            self._schedule()
            return
        self.dropped_keys += len(changes)
        self._engine.freed_bytes += byte_count
        if len(changes) == INCARNATION_DROP_KEYS:
            self._position = next(reversed(changes)) + b"\x00"
        else:
            self._doomed.popleft()
            self._position = b""
        self._schedule()
