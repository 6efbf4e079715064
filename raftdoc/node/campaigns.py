"""Limits how many groups of a node start an election in one tick.

After a restart or a pause, all groups of a node can miss their leaders at once. An election takes each node some half a
millisecond, so a thousand of them together last longer than the election timeout: all begin again, and none ends. So a
few begin with each tick, first those that have waited longest.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftdoc.ids import CATALOG_GROUP, GroupId
from raftdoc.node.replica import Replica

CAMPAIGNS_PER_TICK: Final = 16
"""A third of a node's time. Three nodes elect leaders for 1,000 groups in a second."""


def put_off(replicas: Iterable[Replica], now_ns: int) -> frozenset[GroupId]:
    """Return the groups that may not begin a campaign with this tick. The catalog always may."""
    due = [(at_ns, replica.group) for replica in replicas if (at_ns := replica.core.campaigns_at_ns()) <= now_ns]
    if len(due) <= CAMPAIGNS_PER_TICK:
        return frozenset()
    return frozenset(group for _, group in sorted(due)[CAMPAIGNS_PER_TICK:] if group != CATALOG_GROUP)
