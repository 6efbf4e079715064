"""A cache of recent states of this node's replicas, used as starting points for snapshot reads.

A snapshot read undoes the changes between its snapshot and its starting state. Starting from the current state, each
read of a transaction would have to undo everything that others have written since the snapshot. So a node caches a
state whenever a snapshot is taken or read. On a miss, the read starts from the current state and returns the same
result, provided that the change log or the undo log has those changes.

In contrast, the states in `snapshots.pins` are not a cache: a read fails if its pinned state is gone.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from raftdoc.database.reads.pinned_snapshots import PINNED_UNDO_BYTES_MAX, PinnedSnapshot, PinnedState
from raftdoc.ids import Index
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import RecentSnapshot
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.draft import Draft

IDLE_TIMEOUT_S: Final = 10
LIFETIME_S_MAX: Final = 60
"""A state is cached for IDLE_TIMEOUT_S after its last read, and at most this long in total.

A cached state keeps the write buffers of that moment in memory.
"""
STATES_MAX: Final = 64
"""The maximum number of cached states per replica."""
UNLOGGED_STATES_FACTOR: Final = 16
"""Without a change log, evicting a state costs its transaction a rerun. So the cache is larger by this factor."""
UNLOGGED_COLLECTIONS_MAX: Final = 256
"""A state has a copy of the table of collections, so the factor does not apply to a larger database."""

_APPLIED_INDEX: Final = attrgetter("pinned.source.applied_index")


@dataclass(slots=True, eq=False)
class _CachedState:
    pinned: PinnedState
    kept_ns: int
    used_ns: int
    alarm: asyncio.TimerHandle | None = None
    """The expiry timer, or None once the state has been evicted."""


class RecentStateCache:
    def __init__(self, node: Node) -> None:
        self._now_ns = node.clock.now_ns
        self._states: dict[Replica, list[_CachedState]] = {}
        """The cached states of each replica, oldest first."""
        self._undo_bytes = 0
        node.call_on_close(self.close)

    def cache_current_state(self, replica: Replica) -> None:
        """Cache the current state of a replica, because a snapshot of it is being taken."""
        self.keep(replica, replica.machine.applied_index)

    def keep(self, replica: Replica, index: Index) -> PinnedState:
        """Cache the state at `index`, or renew its lifetime. Raise Compacted if it cannot be restored."""
        state = self._find(replica, index) or self._add_state(replica, index)
        state.kept_ns = state.used_ns = self._now_ns()
        if self._undo_bytes > PINNED_UNDO_BYTES_MAX:
            # The cache is over its size limit, so evict this state again. The caller then receives a closed state, for
            # which `can_serve` is false.
            self._evict(replica, state)
        else:
            self._evict_excess(replica)
        return state.pinned

    def _find(self, replica: Replica, index: Index) -> _CachedState | None:
        states = self._states.get(replica, [])
        later = states[bisect_left(states, index, key=_APPLIED_INDEX) :]
        return next((each for each in later if each.pinned.index == index), None)

    def find_source(
        self, snapshot: RecentSnapshot, replica: Replica, collections: Collection[str]
    ) -> PinnedState | DatabaseMachine:
        """Return the state from which to read a snapshot: a pinned or cached one if possible, or else the current one.

        The replica must already have applied the snapshot's log index.
        """
        index = snapshot.indexes[replica.group]
        if isinstance(snapshot, PinnedSnapshot):
            state = snapshot.get_state(replica, collections)
        elif snapshot.is_lasting:
            state = self.keep(replica, index)
        else:
            state = cached.pinned if (cached := self._find(replica, index)) else None
        # Let a short query read the old version of a collection that was replaced after the snapshot. If the query had
        # to restart instead, a frequent `$out` into that collection could keep it from ever finishing.
        if state and state.can_serve(replica, collections, allows_replaced=not snapshot.is_lasting):
            return state
        return database_machine(replica)

    def create_draft(self, replica: Replica, index: Index, collections: Iterable[str]) -> Draft:
        """Return a draft of the earliest usable state at or after `index`.

        A state is usable if the collections have their current definitions in it.

        Raises:
            NotFound: the database is closed.
        """
        states, now = self._states.get(replica, []), database_machine(replica).definitions_of(collections)
        later = states[bisect_left(states, index, key=_APPLIED_INDEX) :]
        state = next(
            (each for each in later if not each.pinned.is_lent and each.pinned.source.has_definitions(now)), None
        ) or self._add_state(replica, replica.machine.applied_index)
        draft, state.used_ns = state.pinned.open_draft(), self._now_ns()
        self._evict_excess(replica)
        return draft

    def _add_state(self, replica: Replica, index: Index) -> _CachedState:
        now_ns = self._now_ns()
        state = _CachedState(PinnedState(replica, index), now_ns, now_ns)
        state.alarm = asyncio.get_running_loop().call_later(IDLE_TIMEOUT_S, self._evict_if_expired, replica, state)
        self._states.setdefault(replica, []).append(state)
        self._undo_bytes += state.pinned.undo_bytes
        return state

    def _evict_if_expired(self, replica: Replica, state: _CachedState) -> None:
        """Evict a state, unless a read has extended its lifetime."""
        left_ns = (
            min(state.used_ns + IDLE_TIMEOUT_S * NS_PER_S, state.kept_ns + LIFETIME_S_MAX * NS_PER_S) - self._now_ns()
        )
        if left_ns < NS_PER_MS:
            self._evict(replica, state)
        else:
            state.alarm = asyncio.get_running_loop().call_later(
                left_ns / NS_PER_S, self._evict_if_expired, replica, state
            )

    def _evict_excess(self, replica: Replica) -> None:
        states, now_ns = self._states[replica], self._now_ns()
        if len(states) <= STATES_MAX:
            return
        if database_machine(replica).keeps_old_documents:
            position = choose_state_to_evict([(_APPLIED_INDEX(state), now_ns - state.used_ns) for state in states])
            self._evict(replica, states[position])
        elif (
            len(states) > STATES_MAX * UNLOGGED_STATES_FACTOR
            or len(states[-1].pinned.source.collections) > UNLOGGED_COLLECTIONS_MAX
        ):
            # Without a change log, a state serves only its own snapshot, so its neighbours do not matter.
            self._evict(replica, min(states[: STATES_MAX + 1], key=attrgetter("used_ns")))

    def _evict(self, replica: Replica, state: _CachedState) -> None:
        assert state.alarm is not None, replica.group
        state.alarm.cancel()
        state.alarm = None
        self._states[replica].remove(state)
        self._undo_bytes -= state.pinned.undo_bytes
        if not self._states[replica]:
            del self._states[replica]
        state.pinned.close()

    def close(self) -> None:
        for replica, states in [*self._states.items()]:
            for state in [*states]:
                self._evict(replica, state)


def choose_state_to_evict(states: Sequence[tuple[int, int]]) -> int:
    """Return the position of the state to evict. `states` has the log index and the idle time of each state.

    Choose the state with the smallest gap between its neighbours, relative to its idle time. So a stream of short
    transactions does not evict the state of a long one that is still reading. The newest state is chosen only if it is
    the only one.
    """
    indexes = [index for index, _ in states]
    gaps = [after - before for before, after in zip([indexes[0], *indexes], indexes[1:], strict=False)]
    losses = [gap / (1 + idle_ns) for gap, (_, idle_ns) in zip(gaps, states, strict=False)]
    return losses.index(min(losses)) if losses else 0
