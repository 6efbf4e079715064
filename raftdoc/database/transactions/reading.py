"""Reads in a group where transactions over several groups are open.

A transaction counts as done when the primary shard has committed it. Its documents become visible in their groups
shortly after that. So a read first has the primary shard asked about those that are open here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any, TypeAlias

from raftdoc.errors import DeadlineExceeded
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_S
from raftdoc.statemachine.commands.transactions import Verdict

Question: TypeAlias = Callable[[Sequence[bytes]], Awaitable[Sequence[Verdict | None]]]
"""Returns the primary shard's decisions, without causing one. None: not decided yet. False: the transaction cannot be
committed any more; or it was, and the primary shard has forgotten that, because all groups have finished it
meanwhile."""
Look: TypeAlias = Callable[[Sequence[bytes], int], Awaitable[Collection[bytes]]]
"""`look(ids, deadline_ns)` makes visible what was committed of some transactions. Returns those that it has ended."""


async def see_committed(
    waiting: Sequence[bytes], question: Question, finish: Callable[[bytes, Verdict], Awaitable[object]]
) -> frozenset[bytes]:
    """Make visible in a group what was committed before this call of the transactions that it waits for. Return those
    that have ended.

    What is undecided may be passed over: it was not answered when this read began. `finish` ends a transaction in the
    group, as committed or not, and returns when that is applied here.
    """
    decisions = await question(waiting)
    # Safety: also those with False. If the primary shard has forgotten a commit, this replica may still be behind it.
    ended = [(id, decision) for id, decision in zip(waiting, decisions, strict=True) if decision is not None]
    await asyncio.gather(*[finish(id, is_committed) for id, is_committed in ended])
    return frozenset([id for id, _ in ended])


class _Line:
    """The readers of one group."""

    def __init__(self) -> None:
        self.turn = asyncio.Lock()
        self.ids: dict[bytes, None] = {}
        """What the next look is about."""
        self.deadline_ns = 0
        self.next: asyncio.Future[Collection[bytes]] | None = None


class SharedReading:
    """Lets many readers share one look at the open transactions of a group.

    After a failure, a group may have thousands of open transactions, and every read of all its documents needs their
    decisions. So there is one look at a time. A reader that comes meanwhile shares the next.
    """

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self._now_ns = now_ns
        self._lines: dict[GroupId, _Line] = {}

    async def see(self, group: GroupId, ids: Sequence[bytes], look: Look, deadline_ns: int) -> bool:
        """Have transactions looked at by a look that begins after this call; return whether some have ended by it.

        Raises:
            DeadlineExceeded: that took too long.
            RaftdocError: whatever the look raises.
        """
        line = self._lines.setdefault(group, _Line())
        line.ids.update(dict.fromkeys(ids))
        line.deadline_ns = max(line.deadline_ns, deadline_ns)
        if line.next is None:
            line.next = asyncio.ensure_future(self._look(group, line, look))
            line.next.add_done_callback(_take_note)
        looking = line.next
        await asyncio.wait({looking}, timeout=max(0, deadline_ns - self._now_ns()) / NS_PER_S)
        if not looking.done():
            raise DeadlineExceeded("the deadline passed before it was known which open transactions are committed")
        ended = looking.result()
        return any(id in ended for id in ids)

    async def _look(self, group: GroupId, line: _Line, look: Look) -> Collection[bytes]:
        async with line.turn:
            ids, deadline_ns = tuple(line.ids), line.deadline_ns
            # Safety: for a reader that comes from now on, something may have been committed that this look does not
            # see.
            line.ids, line.deadline_ns, line.next = {}, 0, None
            try:
                return await look(ids, deadline_ns)
            finally:
                if line.next is None:
                    del self._lines[group]


def _take_note(looking: asyncio.Future[Any]) -> None:
    """See the error of a look whose readers may all have gone: asyncio reports what nobody has seen."""
    if not looking.cancelled():
        looking.exception()
