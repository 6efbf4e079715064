"""Threads for work that would hold the loop: what takes long goes on beside it.

A thread shares Python's lock with the loop, which has it back every 0.2 ms; so others hardly notice, but for single
calls that keep the lock. Queries come in slices and take turns: a long one does not hold up those that come after it.
Entries that take long to apply have a thread of their own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar, TypeVarTuple

Ts = TypeVarTuple("Ts")
T = TypeVar("T")

QUERY_THREADS: Final = 2
"""With only one thread, a single long step would delay every other query; more threads would only compete with the
loop for Python's lock."""


class Executors:
    """The threads of one node; each is created when it is first needed."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._queries = ThreadPoolExecutor(QUERY_THREADS, thread_name_prefix="query")
        self._applier = ThreadPoolExecutor(1, thread_name_prefix="apply")
        self._hasher = ThreadPoolExecutor(1, thread_name_prefix="hash")

    def query(self, work: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        """Run a slice of a query."""
        return self._loop.run_in_executor(self._queries, work, *args)

    def apply(self, work: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        """Compute the effects of an entry."""
        return self._loop.run_in_executor(self._applier, work, *args)

    def hash(self, work: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        """Hash a password: one at a time, so that logins leave the queries their time."""
        return self._loop.run_in_executor(self._hasher, work, *args)

    def close(self) -> None:
        """Start nothing more, and wait for the applier. Running queries and hashes end by themselves."""
        self._queries.shutdown(wait=False, cancel_futures=True)
        self._hasher.shutdown(wait=False, cancel_futures=True)
        self._applier.shutdown(wait=True, cancel_futures=True)
