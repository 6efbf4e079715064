"""Starts tasks: for long-running work of the transport, and for a request that began without a task."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine


async def ensure_task() -> None:
    """If the request is running without a task (`routing.fast_path`), suspend once so that it gets one.

    `asyncio.timeout` and `asyncio.TaskGroup` need a current task.
    """
    if asyncio.current_task() is None:
        await asyncio.sleep(0)


def spawn(work: Coroutine[object, object, None], name: str) -> asyncio.Task[None]:
    """Run work as a task. A failure is a bug, and is reported to the event loop's exception handler immediately.

    Links come and go with `set_peers`, so no TaskGroup block could contain their tasks.
    """
    task = asyncio.get_running_loop().create_task(work, name=name)
    task.add_done_callback(_report_failure)
    return task


def _report_failure(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and task.exception() is not None:
        task.get_loop().call_exception_handler({"message": f"{task.get_name()} failed", "exception": task.exception()})
