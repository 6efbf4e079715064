"""Ends transactions over several groups whose coordinator is gone: the leader of each group does it for its own locks.

The coordinator of a transaction normally finishes it within milliseconds. So only what is left after a second is
touched here; after more, if it is large or earlier attempts took too long (`locks.patience_ms`). Nothing is kept in
memory, so any new leader can continue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeVar

from raftdoc.database.transactions.coordinator import Ask
from raftdoc.ids import GroupId
from raftdoc.limits import TRANSACTION_MS
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands.transactions import Verdict
from raftdoc.statemachine.transactions.locks import deadline_ms
from raftdoc.statemachine.transactions.open_transactions import OpenTransactions

T = TypeVar("T")

LEFT_AFTER_MS: Final = 1000
AT_ONCE_MAX: Final = 64
"""The number of transactions of one group that are ended at the same time."""


async def settle(
    ask: Ask, group: GroupId, primary: GroupId, left: OpenTransactions, time_ms: int, deadline_ns: int
) -> None:
    """End the transactions that a group has been waiting for too long. `time_ms` is the time of its next entry.

    Raises:
        RaftdocError: a group does not answer. The locks stay: silence decides nothing.
    """
    old_ms = time_ms - LEFT_AFTER_MS
    if group == primary:
        decided = [(id, groups) for id, groups in left.decided() if deadline_ms(id) - TRANSACTION_MS < old_ms]
        await _by_turns(
            [
                partial(_finish, ask, primary, id, groups, left.decision(id) or True, deadline_ns)
                for id, groups in decided
            ]
        )
    else:
        await end_prepared(ask, group, primary, left.prepared(old_ms), deadline_ns)


async def end_prepared(ask: Ask, group: GroupId, primary: GroupId, ids: Sequence[bytes], deadline_ns: int) -> None:
    """End these transactions in a shard. The primary shard aborts those that it has not decided. Raises as `settle`
    does."""
    await _by_turns([partial(_resolve, ask, group, primary, id, deadline_ns) for id in ids])


async def _resolve(ask: Ask, group: GroupId, primary: GroupId, id: bytes, deadline_ns: int) -> None:
    """Ask the primary shard what became of a transaction, and do that here."""
    decision = await ask(primary, commands.resolve(id), deadline_ns)
    if decision.is_ok:
        await ask(group, commands.finish(id, is_committed=decision.data), deadline_ns)


async def _finish(
    ask: Ask, primary: GroupId, id: bytes, groups: Sequence[GroupId], verdict: Verdict, deadline_ns: int
) -> None:
    """Have all groups finish a committed transaction, then forget it."""
    command = commands.finish(id, is_committed=verdict)
    answers = await _together([ask(group, command, deadline_ns) for group in groups])
    if all(answer.is_ok for answer in answers):
        await ask(primary, command, deadline_ns)


async def _by_turns(work: Sequence[Callable[[], Awaitable[None]]]) -> None:
    """Do everything, AT_ONCE_MAX at a time. After a failure there may be thousands, and readers wait for them."""
    turns = asyncio.Semaphore(AT_ONCE_MAX)

    async def do(each: Callable[[], Awaitable[None]]) -> None:
        async with turns:
            await each()

    await _together([do(each) for each in work])


async def _together(work: Sequence[Awaitable[T]]) -> list[T]:
    """Return all results, or raise the first error when everything has ended."""
    results = await asyncio.gather(*work, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return [result for result in results if not isinstance(result, BaseException)]
