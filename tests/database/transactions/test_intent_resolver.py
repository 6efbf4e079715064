"""Transactions that were left behind are all ended, however many they are, and a few at a time."""

from __future__ import annotations

import asyncio
from typing import cast

import msgpack

from raftdoc.database.transactions.intent_resolver import AT_ONCE_MAX, settle
from raftdoc.ids import GroupId
from raftdoc.statemachine.commands import Op
from raftdoc.statemachine.open_transactions import OpenTransactions
from raftdoc.statemachine.outcome import Outcome

HOME, PART = GroupId(1), GroupId(2)
COUNT = 1000


class LeftBehind:
    """The transactions that a group has prepared long ago."""

    def prepared(self, before_ms: int) -> list[bytes]:
        return [number.to_bytes(16, "big") for number in range(COUNT)]


async def test_one_round_ends_everything_that_was_left_behind() -> None:
    asked: list[tuple[GroupId, int]] = []
    running = most = 0

    async def ask(group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await asyncio.sleep(0)
        running -= 1
        asked.append((group, msgpack.unpackb(command, strict_map_key=False)[0]))
        return Outcome("ok", data=True)

    await settle(ask, PART, HOME, cast("OpenTransactions", LeftBehind()), time_ms=10_000, deadline_ns=0)
    assert asked.count((HOME, Op.RESOLVE)) == asked.count((PART, Op.FINISH)) == COUNT
    assert most == AT_ONCE_MAX
