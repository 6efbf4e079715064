"""Reads in a group where transactions over several groups are open.

A transaction counts as done when the primary shard has committed it. Its documents become visible in their groups
shortly after that. So a read first has the primary shard asked about those that are open here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeAlias

Question: TypeAlias = Callable[[Sequence[bytes]], Awaitable[Sequence[bool | None]]]
"""Returns the primary shard's decisions, without causing one. None: not decided yet. False: the transaction cannot be
committed any more; or it was, and the primary shard has forgotten that, because all groups have finished it
meanwhile."""


async def see_committed(
    waiting: Sequence[bytes], question: Question, finish: Callable[[bytes, bool], Awaitable[object]]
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
