"""Loads keys into the engine's cache in threads, so that the event loop does not wait for the disk.

A prefetch only warms the cache. Its values are discarded, and the caller reads the keys again as it would have without
the prefetch, so no result can depend on it. `storage.misses` decides which keys need one.

This is not a `ThreadPoolExecutor`, whose two futures and locks for each job cost as much as a whole read by id.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from queue import SimpleQueue
from threading import Thread
from typing import Final

from raftdoc.errors import Fatal
from raftdoc.platform.current import system
from raftdoc.storage.engine import Engine, UncachedKeys
from raftdoc.telemetry.metrics import Counter

PREFETCH_THREADS: Final = 32
"""About the queue depth at which an SSD or a cloud volume reaches its full rate. The threads wait without the GIL."""
LONE_PREFETCH_THREADS: Final = 8
"""A prefetch reads in parallel if no other is running. Otherwise the reads of different requests overlap anyway, and
each request should pay for at most one hand-over.
"""
JOB_KEYS_MAX: Final = 32
"""A job is one call of the engine, and holds this many values. Each may be a large document."""
SHARED_JOB_KEYS_MAX: Final = 8
"""The small prefetches of one event loop iteration share a job, because each job takes the GIL from the loop twice. An
iteration has several of them only if the loop is busy, and then the CPU limits the rate, and not the disk.
"""


@dataclass(slots=True)
class _Prefetch:
    future: asyncio.Future[None]
    jobs_left: int


@dataclass(slots=True)
class _Job:
    engine: Engine
    keys: list[bytes]
    prefetches: list[_Prefetch]
    failure: Fatal | None = None


class Prefetcher:
    """The threads are created when they are first needed. All methods must be called on the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, key_counter: Counter) -> None:
        self._loop = loop
        self._key_counter = key_counter
        self._threads: list[Thread] = []
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._job_count = 0
        """The jobs that are queued or running, or whose end the loop has not seen yet."""
        self._shared: _Job | None = None
        """The job that takes more keys until the end of this event loop iteration."""
        self._finished: deque[_Job] = deque()
        self._is_loop_notified = False
        self._is_closed = False

    def prefetch(self, uncached: UncachedKeys) -> asyncio.Future[None]:
        """Start loading the keys. The future fails if the engine reports damage. Cancelling it skips the rest."""
        engine, keys = uncached
        self._key_counter.value += len(keys)
        prefetch = _Prefetch(self._loop.create_future(), 1)
        if self._is_closed:
            prefetch.future.cancel()
        elif self._job_count and len(keys) < SHARED_JOB_KEYS_MAX:
            self._add_to_shared_job(engine, keys, prefetch)
        else:
            # Neighbouring keys often share a block, so each job takes a contiguous part.
            size = JOB_KEYS_MAX if self._job_count else min(JOB_KEYS_MAX, -(-len(keys) // LONE_PREFETCH_THREADS))
            starts = range(0, len(keys), size)
            prefetch.jobs_left = len(starts)
            for start in starts:
                self._submit(_Job(engine, [*keys[start : start + size]], [prefetch]))
        return prefetch.future

    def _add_to_shared_job(self, engine: Engine, keys: Sequence[bytes], prefetch: _Prefetch) -> None:
        job = self._shared
        if job is None or job.engine is not engine or len(job.keys) + len(keys) > SHARED_JOB_KEYS_MAX:
            self._submit_shared_job()
            job = self._shared = _Job(engine, [], [])
            self._loop.call_soon(self._submit_shared_job)
        job.keys += keys
        job.prefetches.append(prefetch)

    def _submit_shared_job(self) -> None:
        job, self._shared = self._shared, None
        if job is not None:
            self._submit(job)

    def _submit(self, job: _Job) -> None:
        self._job_count += 1
        if len(self._threads) < min(self._job_count, PREFETCH_THREADS):
            self._threads.append(Thread(target=self._run_jobs, name=f"prefetch_{len(self._threads)}", daemon=True))
            self._threads[-1].start()
        self._jobs.put(job)

    def _run_jobs(self) -> None:
        # A thread wakes up after each read, and would take the CPU from a busy event loop each time.
        system.disable_wakeup_preemption()
        for job in iter(self._jobs.get, None):
            try:
                if not (self._is_closed or all(each.future.done() for each in job.prefetches)):
                    job.engine.get_many(job.keys)
            except Fatal as error:
                job.failure = error
            finally:
                self._finished.append(job)
                # Safety: the loop clears the flag before it takes the finished jobs, so it cannot miss this one.
                if not self._is_loop_notified:
                    self._is_loop_notified = True
                    self._loop.call_soon_threadsafe(self._resolve_finished)

    def _resolve_finished(self) -> None:
        self._is_loop_notified = False
        while self._finished:
            job = self._finished.popleft()
            self._job_count -= 1
            for prefetch in job.prefetches:
                prefetch.jobs_left -= 1
                if prefetch.future.done():
                    continue
                if job.failure is not None:
                    prefetch.future.set_exception(job.failure)
                elif self._is_closed:
                    prefetch.future.cancel()
                elif not prefetch.jobs_left:
                    prefetch.future.set_result(None)

    def close(self) -> None:
        """Cancel the prefetches, and wait for the running reads, because the engine is closed next."""
        self._is_closed = True
        self._submit_shared_job()
        for _ in self._threads:
            self._jobs.put(None)
        for thread in self._threads:
            thread.join()
        self._threads.clear()
        self._resolve_finished()
