"""The pinned states of snapshots. Each is retained on the node that led the group when the snapshot was taken."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from raftdoc.errors import NoLeader
from raftdoc.ids import GroupId, Index
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import Request, SnapshotPin
from raftdoc.statemachine.draft import Draft, DraftSource
from raftdoc.statemachine.reader import DatabaseReader

PIN_LIFETIME_MS_MAX: Final = 60_000
"""The maximum lifetime of a pin. A pinned state costs memory and disk, because overwritten and deleted data cannot be
freed.
"""


@dataclass(slots=True)
class _PinnedState:
    """The state of one group, pinned for one request."""

    replica: Replica
    index: Index
    reader: DatabaseReader
    source: DraftSource
    alarm: asyncio.TimerHandle
    is_read: bool = False
    is_over: bool = False


class SnapshotPins:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._kept: dict[SnapshotPin, dict[GroupId, _PinnedState]] = {}
        node.call_on_close(self.close)

    def __len__(self) -> int:
        return sum(map(len, self._kept.values()))

    def pin_state(self, pin: SnapshotPin, replica: Replica, keep_ms: int) -> None:
        """Pin the replica's current state for at most `keep_ms`."""
        machine = database_machine(replica)
        source, unused = machine.draft_source()
        unused.close()
        loop, group = asyncio.get_running_loop(), replica.group
        delay_s = min(keep_ms, PIN_LIFETIME_MS_MAX) * NS_PER_MS / NS_PER_S
        alarm = loop.call_later(delay_s, self._drop_pinned_state, pin, group)
        self._kept.setdefault(pin, {})[group] = _PinnedState(
            replica, machine.applied_index, machine.open_reader(), source, alarm
        )

    @contextmanager
    def open_reader(self, request: Request, group: GroupId) -> Iterator[DatabaseReader]:
        """Provide a reader for the group's state that is pinned for a request, and record its index in the request.

        Raises:
            NoLeader: the state is not pinned on this node, or has expired. The caller has to take a new snapshot.
        """
        assert request.snapshot is not None, request
        kept = self._kept.get(request.snapshot.pin, {}).get(group)
        if kept is None or kept.is_read or not self._node.is_hosting(kept.replica):
            raise NoLeader(f"this node does not keep the state of group {group} that is asked for, or not any more")
        request.report.group, request.report.leader = group, kept.replica.core.leader
        request.report.indexes = ((group, kept.index),)
        kept.is_read = True
        try:
            yield kept.reader
        finally:
            kept.is_read = False
            if kept.is_over:
                kept.reader.close()

    def create_draft(self, request: Request, group: GroupId) -> Draft:
        """Return a draft on top of the state that `open_reader` provides. It is valid until that context exits."""
        assert request.snapshot is not None, request
        kept = self._kept.get(request.snapshot.pin, {}).get(group)
        assert kept is not None, group
        return kept.source.create_draft(kept.reader.borrow_snapshot())

    def release_pin(self, pin: SnapshotPin) -> None:
        """Release all states that are pinned for one request."""
        for group in list(self._kept.get(pin, ())):
            self._drop_pinned_state(pin, group)

    def release_snapshot(self, name: str) -> None:
        """Release all states that are pinned for a snapshot."""
        for pin in [pin for pin in self._kept if pin.snapshot == name]:
            self.release_pin(pin)

    def _drop_pinned_state(self, pin: SnapshotPin, group: GroupId) -> None:
        groups = self._kept[pin]
        kept = groups.pop(group)
        if not groups:
            del self._kept[pin]
        kept.alarm.cancel()
        kept.is_over = True
        if not kept.is_read:
            kept.reader.close()

    def close(self) -> None:
        for pin in list(self._kept):
            self.release_pin(pin)
