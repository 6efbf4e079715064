"""An event loop whose clock stands still while it has something to do, and hurries while it waits.

For tests with both ends of a connection in one loop: how much of its time a call has used depends on what it waited for
then, and not on how long the machine was busy with other things.
"""

from __future__ import annotations

import asyncio
from selectors import SelectorKey
from typing import Any

HASTE = 20
"""The factor by which an idle loop shortens its waits."""


def pass_only_idle_time(loop: Any) -> None:
    """Take over the clock of a loop that selects, from now on."""
    if "time" in vars(loop):
        return
    now_s, helper_count = loop.time(), 0
    really_select, really_run = loop._selector.select, loop.run_in_executor

    def select(timeout: float | None = None) -> list[tuple[SelectorKey, int]]:
        nonlocal now_s
        if not timeout or timeout < 0:
            return really_select(timeout)
        # What a thread does takes its time.
        events = really_select(timeout if helper_count else timeout / HASTE)
        if not events:
            now_s += timeout
        return events

    def run_in_executor(*arguments: Any) -> asyncio.Future[Any]:
        nonlocal helper_count
        helper_count += 1
        future = really_run(*arguments)
        future.add_done_callback(helped)
        return future

    def helped(_: object) -> None:
        nonlocal helper_count
        helper_count -= 1

    loop._selector.select, loop.run_in_executor, loop.time = select, run_in_executor, lambda: now_s
