"""Chooses the replicas that one round of periodic work looks at, so that its cost does not grow with idle groups.

The state of a quiescent replica does not change, but time passes for it: documents and keys expire. So each round also
gets a few of the quiescent replicas, in turn.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from raftdoc.ids import GroupId
from raftdoc.node.replica import Replica

QUIESCENT_PER_ROUND: Final = 128
"""A node with no more quiescent replicas than this has all of them in each round. A Ping names this number."""
TIMED_PER_ROUND: Final = 32
"""How many have their turn in a round of work that becomes due by time alone."""
UNTIMED_PER_ROUND: Final = 4
"""The same for work that only new entries cause. Its task calls `keep` while work is left, so this is a safety net."""


class Patrol:
    """Belongs to one periodic task, which gets it from `QuiescentGroups.patrol`."""

    def __init__(self, replicas: Mapping[GroupId, Replica], awake: Mapping[GroupId, Replica], turn_count: int) -> None:
        """`turn_count`: how many quiescent replicas have their turn in a round."""
        assert turn_count <= QUIESCENT_PER_ROUND, turn_count
        self._turn_count = turn_count
        self._replicas = replicas
        self._awake = awake
        self._kept: dict[GroupId, None] = {}
        self._left: list[GroupId] = []
        """The groups that have not had their turn yet."""

    def keep(self, replica: Replica) -> None:
        """Include a replica in the next round, even if it is quiescent."""
        self._kept[replica.group] = None

    def round(self) -> list[Replica]:
        """Return the replicas that were awake at any time since the last round, those that were kept, and some others.

        A round has all replicas, or at least `turn_count` of them.
        """
        replicas = self._replicas
        kept, self._kept = self._kept, {}
        if len(replicas) - len(self._awake) <= QUIESCENT_PER_ROUND:
            return list(replicas.values())
        in_turn: dict[GroupId, None] = {}
        while len(in_turn) < self._turn_count:
            self._left = self._left or list(replicas)
            group = self._left.pop()
            if group in replicas and group not in self._awake:
                in_turn[group] = None
        return [replicas[group] for group in {**self._awake, **kept, **in_turn} if group in replicas]
