"""Parses client input: on the event loop if it is small, and in a thread if it is large.

Parsing takes about 10 ms per MiB, or 25 times that for a worst-case document, and the size limit can be 16 MiB. On the
loop, that would cost a leader its lease and then its leadership. A thread shares the GIL with the loop, which gets it
back every 0.2 ms.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final, NamedTuple, TypeVar

from raftdoc.errors import DeadlineExceeded, OverBudget
from raftdoc.limits import KIB, MIB, NS_PER_S, PARSE_QUEUE_BYTES_MAX, PARSED_AT_ONCE_BYTES_MAX
from raftdoc.node.tenants import (
    CURRENT_TENANT,
    PARSE_COST_NS_PER_BYTE,
    TenantLocks,
    charge_current_tenant,
    run_in_thread,
)
from raftdoc.primitives.shared_budget import SharedBudget
from raftdoc.transport.tasks import ensure_task

T = TypeVar("T")

LARGE_INPUT_BYTES: Final = 2 * MIB
CHARGED_BYTES_MIN: Final = KIB
"""The fixed cost of a request covers the parsing of a smaller input."""


class _ParserLane(NamedTuple):
    executor: ThreadPoolExecutor
    locks: TenantLocks


def is_large(text: bytes) -> bool:
    """Return whether parsing the text may block the loop for too long."""
    return len(text) > PARSED_AT_ONCE_BYTES_MAX


class InputParser:
    """The parser of a server. Its threads are created when they are first needed.

    One thread takes inputs above `LARGE_INPUT_BYTES`, which can take seconds, and one takes the rest. More threads
    would only compete for the GIL.
    """

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self._now_ns = now_ns
        self._short = _ParserLane(ThreadPoolExecutor(1, thread_name_prefix="parser"), TenantLocks())
        self._long = _ParserLane(ThreadPoolExecutor(1, thread_name_prefix="parser-long"), TenantLocks())
        self._waiting_bytes = SharedBudget()

    async def parse(
        self,
        parse: Callable[[bytes], T],
        text: bytes,
        deadline_ns: int,
        *,
        at_once_bytes: int = PARSED_AT_ONCE_BYTES_MAX,
    ) -> T:
        """Return `parse(text)`, and propagate its errors. `parse` must not touch objects of the event loop.

        Text of up to `at_once_bytes` is parsed inline on the event loop.

        Raises:
            OverBudget: too much input is already queued. The request had no effect.
            DeadlineExceeded: the text was not parsed in time. The request had no effect.
        """
        return await self.run(partial(parse, text), len(text), deadline_ns, at_once_bytes=at_once_bytes)

    async def run(
        self,
        work: Callable[[], T],
        byte_count: int,
        deadline_ns: int,
        *,
        at_once_bytes: int = PARSED_AT_ONCE_BYTES_MAX,
    ) -> T:
        """Like `parse`, but for any function that processes `byte_count` bytes."""
        if byte_count <= at_once_bytes:
            if byte_count >= CHARGED_BYTES_MIN:
                charge_current_tenant(byte_count * PARSE_COST_NS_PER_BYTE)
            return work()
        tenant = CURRENT_TENANT.get()
        if not self._waiting_bytes.admits(tenant, byte_count, PARSE_QUEUE_BYTES_MAX):
            raise OverBudget("too many large bodies wait to be parsed")
        self._waiting_bytes.take(tenant, byte_count)
        try:
            await ensure_task()
            async with asyncio.timeout((deadline_ns - self._now_ns()) / NS_PER_S):
                return await run_in_thread(tenant, self._select_lane(byte_count).executor, work)
        except TimeoutError:
            raise DeadlineExceeded("the body was not parsed before the deadline") from None
        finally:
            self._waiting_bytes.release(tenant, byte_count)

    async def run_without_rejecting(self, work: Callable[[], T], byte_count: int = 0) -> T:
        """Run work that must not be rejected, such as encoding the response to a completed write.

        Each tenant queues only one such job per thread at a time, so that request bodies do not wait for many.
        `byte_count` selects the thread.
        """
        lane = self._select_lane(byte_count)
        async with lane.locks.current():
            return await run_in_thread(CURRENT_TENANT.get(), lane.executor, work)

    def _select_lane(self, byte_count: int) -> _ParserLane:
        return self._long if byte_count > LARGE_INPUT_BYTES else self._short

    def close(self) -> None:
        """Cancel queued work. Running work is no longer needed, but the process waits for it to finish."""
        for lane in (self._short, self._long):
            lane.executor.shutdown(wait=False, cancel_futures=True)
