"""The thread of a blocking client. It runs an event loop, to which any number of threads submit their calls."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import (
    Awaitable,
    Coroutine,
)
from concurrent.futures import Future
from contextlib import suppress
from typing import TypeVar

from raftdoc.client.errors import InvalidUse

T = TypeVar("T")


class Portal:
    """Runs awaitables on a background event loop thread. A forked process gets its own thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        """`loop` is the running loop, if the portal is to use that instead of a thread of its own."""
        self._threads: dict[int, LoopThread] = {} if loop is None else {os.getpid(): LoopThread(loop)}
        """Keyed by process id. After a fork, the parent's entry is left untouched: the parent owns that loop and its
        sockets.
        """
        self.is_closed = False

    def __reduce__(self) -> tuple[type[Portal], tuple[()]]:
        """Pickle as a new portal, which starts its own thread in the other process."""
        return CopiedPortal, ()

    def run(self, awaitable: Awaitable[T]) -> T:
        """Run the awaitable on the loop thread, and block until its result is available.

        Raises:
            InvalidUse: the client is closed, or this was called from the loop thread, which would deadlock.
        """
        if self._get_loop_thread().is_current:
            _close_unawaited(awaitable)
            raise InvalidUse(
                "this was called in the thread of the client, as by `__del__` or a handler of log lines: "
                "make the call in another thread"
            )
        future = self._submit(awaitable)
        try:
            return future.result()
        finally:
            # If Ctrl-C interrupts the wait, cancel the call so that it does not keep running in the background.
            future.cancel()

    def leave(self, end: Awaitable[None]) -> None:
        """Run the cleanup of an abandoned stream or of the client, and wait for it if possible.

        The garbage collector may trigger this on the loop thread, where waiting would deadlock.
        """
        with suppress(InvalidUse):  # the client is already closed, and so are its streams
            future = self._submit(end)
            if not self._get_loop_thread().is_current:
                future.result()

    def _submit(self, awaitable: Awaitable[T]) -> Future[T]:
        try:
            return self._get_loop_thread().begin(awaitable)
        except InvalidUse:
            _close_unawaited(awaitable)
            raise

    def _get_loop_thread(self) -> LoopThread:
        process = os.getpid()
        # If several threads race to make the first call in a new process, all must get the same LoopThread.
        return self._threads.get(process) or self._threads.setdefault(process, LoopThread())

    def close(self) -> None:
        """Stop the loop thread. Idempotent."""
        self.is_closed = True
        self._get_loop_thread().end()


class CopiedPortal(Portal):
    """The portal of an unpickled object.

    Its thread stops when the portal is garbage collected, because a task that receives a pickled cursor has no client
    to close.
    """

    def __del__(self) -> None:
        if not sys.is_finalizing() and (thread := self._threads.get(os.getpid())) is not None:
            thread.end(wait=False)


class LoopThread:
    """An event loop in a background thread, which is started lazily by the first call."""

    def __init__(self, borrowed: asyncio.AbstractEventLoop | None = None) -> None:
        self._lock = threading.RLock()
        """Reentrant, because the garbage collector may close an abandoned stream in the middle of `begin`, which calls
        `begin` again.
        """
        self._loop: asyncio.AbstractEventLoop | None = borrowed
        self._thread = None if borrowed is None else threading.current_thread()
        self._is_borrowed = borrowed is not None
        self._has_ended = False

    @property
    def is_current(self) -> bool:
        return threading.current_thread() is self._thread

    def begin(self, awaitable: Awaitable[T]) -> Future[T]:
        """Schedule an awaitable on the loop, and return a future for its result.

        Raises:
            InvalidUse: the loop has been stopped.
        """
        if sys.is_finalizing():
            raise InvalidUse("Python is ending: the thread of the client has stopped, and would never answer")
        with self._lock:
            if self._has_ended:
                raise InvalidUse("the client is closed")
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                self._thread = threading.Thread(
                    target=_run_loop, args=(self._loop,), name="raftdoc-client", daemon=True
                )
                self._thread.start()
            # Submit while holding the lock. A loop that is stopping would never run it, and the caller would hang.
            return asyncio.run_coroutine_threadsafe(_as_coroutine(awaitable), self._loop)

    def end(self, *, wait: bool = True) -> None:
        with self._lock:
            self._has_ended = True
            loop, thread, self._loop = self._loop, self._thread, None
        if loop is not None and thread is not None and not self._is_borrowed:
            loop.call_soon_threadsafe(loop.stop)
            if wait and not self.is_current:
                thread.join()


def _run_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Run a loop until it is stopped, then clean up its tasks and close it."""
    try:
        loop.run_forever()
        loop.run_until_complete(_clean_up_loop(loop))
    finally:
        loop.close()


async def _clean_up_loop(loop: asyncio.AbstractEventLoop) -> None:
    left = asyncio.all_tasks() - {asyncio.current_task()}
    for task in left:
        task.cancel()
    await asyncio.gather(*left, return_exceptions=True)
    # An abandoned stream releases its connection here.
    await loop.shutdown_asyncgens()
    # A transport closes its socket in the next iteration of the event loop.
    await asyncio.sleep(0)


def _close_unawaited(awaitable: Awaitable[object]) -> None:
    if isinstance(awaitable, Coroutine):
        awaitable.close()  # else Python warns that it was never awaited


async def _as_coroutine(awaitable: Awaitable[T]) -> T:
    return await awaitable
