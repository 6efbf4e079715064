"""Slows a driver's commands down to the rate quotas. Drivers have no way to be told to wait, so the node waits.

Commands that need no login, such as the `hello` and `ping` of monitoring connections, never get here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from raftdoc.database.quotas.traffic import TrafficLimiter
from raftdoc.errors import DeadlineExceeded, Unavailable
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.limits import NS_PER_S
from raftdoc.telemetry.tracing import child_span
from raftdoc.transport.pause_detector import CLIENT_GONE_DETAIL
from raftdoc.transport.tasks import ensure_task

RELEASING_COMMANDS: Final = frozenset({"commitTransaction", "abortTransaction", "killCursors"})
"""These commands are not counted, because a delay would hold on to what they release."""


def try_admit(traffic: TrafficLimiter, command: MongoCommand, databases: Sequence[str]) -> bool:
    """Admit a command that need not wait. Otherwise the caller must call `wait_for_admission`."""
    if command.name in RELEASING_COMMANDS:
        return True
    return len(databases) == 1 and traffic.try_admit_in_order(databases[0], command.request.caller)


async def wait_for_admission(
    traffic: TrafficLimiter, command: MongoCommand, databases: Sequence[str], now_ns: int
) -> None:
    """Wait until the rates of a command's user and databases admit it.

    Raises:
        DeadlineExceeded: the command's `maxTimeMS` has passed.
        Unavailable: its client has stopped waiting, and may have written something newer since.
    """
    try:
        with child_span(command.request.span, "rate_quota"):
            await ensure_task()
            async with asyncio.timeout((command.request.deadline_ns - now_ns) / NS_PER_S):
                for database in databases:
                    await traffic.wait_for_admission(database, command.request.caller)
    except TimeoutError:
        raise DeadlineExceeded("the deadline passed while the command waited for its rate quota") from None
    concern = command.body.get("writeConcern")
    if command.session.is_gone and not (isinstance(concern, dict) and concern.get("w") == 0):
        raise Unavailable(CLIENT_GONE_DETAIL)
