"""The composition root of a real node: starts the components, waits for a signal, drains and stops them.

To stop, the node rejects new proposals and hands over leadership, lets requests in progress finish, and then closes
everything from the top down. A second signal ends the node immediately, like `kill -9`, which is also safe.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import sys
from collections.abc import Callable
from itertools import count
from typing import Any, Protocol

from raftdoc.errors import Fatal, InvalidSettings
from raftdoc.limits import DESCRIPTORS_MIN
from raftdoc.platform.current import system
from raftdoc.platform.distributions import reject_mixed_versions
from raftdoc.server import systemd
from raftdoc.server.crash import EXIT_INTERRUPTED, crash, reject_optimised_python, watch_threads
from raftdoc.server.first_user import create_first_user, read_first_user
from raftdoc.server.memory import MemoryMonitor
from raftdoc.server.runtime import Runtime
from raftdoc.server.settings import Settings
from raftdoc.telemetry.interpreter import UNOPTIMISED_WARNING, is_unoptimised
from raftdoc.telemetry.log import end_startup

log = logging.getLogger("raftdoc.server")

GIL_SWITCH_INTERVAL_S = 0.0002
"""With the default of 5 ms, a finished fsync waits that long for a busy loop. Measured: 5.6 ms, against 0.6 ms."""

GC_ALLOCATION_THRESHOLD = 20_000
READY_POLL_S = 0.1


class NodeLifecycle(Protocol):
    """The hooks through which a process reports to the program that started it, and is stopped by that program."""

    async def monitor(self, runtime: Runtime, stop: Callable[[], None]) -> None:
        """Run from the opening of the data until the end of the drain. `stop` has the effect of a first SIGTERM."""

    async def start(self, runtime: Runtime) -> None:
        """Call `Runtime.start`."""

    async def on_ready(self, runtime: Runtime) -> None:
        """Run from when the process first becomes ready. It is cancelled when the drain begins."""

    def on_stop(self) -> None:
        """Handle the start of the drain."""


class StandaloneLifecycle:
    """The `NodeLifecycle` of a single-process node. It only reports to systemd."""

    async def monitor(self, runtime: Runtime, stop: Callable[[], None]) -> None:
        """Do nothing, because only signals stop a single-process node."""

    async def start(self, runtime: Runtime) -> None:
        await runtime.start()

    async def on_ready(self, runtime: Runtime) -> None:
        systemd.notify(systemd.READY)

    def on_stop(self) -> None:
        systemd.notify(systemd.STOPPING)


def run(settings: Settings, oversight: NodeLifecycle | None = None) -> int:
    """Run one node until SIGTERM or SIGINT; return the exit code.

    Raises:
        Fatal: the node could not be started. The next start repairs anything that was changed.
    """
    reject_optimised_python()
    reject_mixed_versions()
    raise_descriptor_limit()
    watch_threads()
    sys.setswitchinterval(GIL_SWITCH_INTERVAL_S)
    with asyncio.Runner(loop_factory=system.new_event_loop) as runner:
        return runner.run(_serve(settings, oversight))


async def _serve(settings: Settings, oversight: NodeLifecycle | None = None) -> int:
    oversight = oversight or StandaloneLifecycle()
    stopping = asyncio.Event()
    _install_signal_handlers(stopping)
    asyncio.get_running_loop().set_exception_handler(_on_unhandled_exception)
    runtime = Runtime.open(settings, on_fatal=crash)
    try:
        async with asyncio.TaskGroup() as tasks:
            living = tasks.create_task(_start_and_run(runtime, settings, oversight))
            attending = tasks.create_task(oversight.monitor(runtime, stopping.set))
            await stopping.wait()
            log.info("node drains node=%s", settings.node)
            living.cancel()
            oversight.on_stop()
            await runtime.drain(settings.drain_timeout_ms)
            attending.cancel()
    except BaseExceptionGroup as errors:
        # Avoid `except*`: in Debian 12's Python 3.11.2, an exception raised inside it is wrapped in a group again.
        fatal, _ = errors.split(Fatal)
        if fatal is None:
            crash(errors)
        raise _first_error(fatal) from None
    finally:
        await runtime.close()
    log.info("node stopped node=%s", settings.node)
    return 0


def _first_error(errors: BaseExceptionGroup[Fatal]) -> BaseException:
    """Return the first error in a group, however deeply it is nested."""
    error: BaseException = errors
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


async def _start_and_run(runtime: Runtime, settings: Settings, oversight: NodeLifecycle) -> None:
    """Start the node, then run its background tasks until cancelled."""
    first_user = None if settings.first_user_file is None else read_first_user(settings.first_user_file)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(runtime.watch_certificates())
        tasks.create_task(runtime.watch_secret_file())
        await oversight.start(runtime)
        _tune_garbage_collector()
        if is_unoptimised():
            log.info("%s", UNOPTIMISED_WARNING)
        log.info("node serves node=%s http=%s peer=%s", settings.node, settings.http_advertise, settings.peer)
        end_startup()
        for worker in runtime.workers:
            tasks.create_task(worker.run())
        tasks.create_task(runtime.watch_for_duplicate_node())
        tasks.create_task(runtime.wait_out_vote_promises())
        tasks.create_task(runtime.rotate_peer_addresses())
        tasks.create_task(runtime.save_known_addresses())
        tasks.create_task(runtime.serve_ready_port())
        tasks.create_task(MemoryMonitor().run())
        # Safety: an overlay's history diverges from the folder's, so it must not extend the folder's backups.
        if not runtime.node.is_read_only:
            tasks.create_task(runtime.backups.run())
        tasks.create_task(runtime.process.run())
        looks = count(1)
        while runtime.database.unready_reasons():  # noqa: ASYNC110  # no one event tells
            # Poll quickly at first: a single-node cluster is ready within moments, and a program may be waiting for it.
            await asyncio.sleep(min(READY_POLL_S, next(looks) * READY_POLL_S / 200))
        if first_user is not None:
            await create_first_user(runtime.database, first_user)
        await runtime.listen_on_shared_mongo_port()
        await oversight.on_ready(runtime)


def _tune_garbage_collector() -> None:
    """Freeze the permanent objects, and collect garbage less often, because requests create no cycles."""
    gc.collect()
    gc.freeze()
    # Collect the middle generation often, so that each collection is short, because it blocks everything else.
    gc.set_threshold(GC_ALLOCATION_THRESHOLD, 2, 200)


def _on_unhandled_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Handle an exception that nothing awaits. It is fatal if it means that the state cannot be trusted."""
    error = context.get("exception")
    if isinstance(error, AssertionError | Fatal):
        crash(error)
    # The message includes a callback's arguments, and a task's repr includes its result. Both can quote documents, so
    # log neither.
    message, task = context["message"].partition("(")[0], context.get("task")
    name = None if task is None else getattr(task.get_coro(), "__qualname__", None)
    log.error("unexpected error message=%s task=%s", message, name, exc_info=error)


def _install_signal_handlers(stopping: asyncio.Event) -> None:
    """Set `stopping` on the first SIGTERM or SIGINT. A second signal exits the process immediately."""
    signalled = asyncio.Event()

    def on_signal() -> None:
        if signalled.is_set():
            log.warning("a second signal: the node ends at once")
            os._exit(EXIT_INTERRUPTED)
        signalled.set()
        stopping.set()

    system.on_stop_signal(on_signal)


def raise_descriptor_limit() -> None:
    """Raise the limit of open descriptors of this process as far as possible.

    This runs before the event loop is created, because with too few descriptors libuv aborts without a message.

    Raises:
        InvalidSettings: even the hard limit is too low for a node.
    """
    system.raise_descriptor_limit()
    limit = system.descriptor_limit()
    if limit is not None and limit < DESCRIPTORS_MIN:
        raise InvalidSettings(
            f"this process may open {limit} files and connections, but a node needs {DESCRIPTORS_MIN}, and one more "
            "for each client: raise `ulimit -Hn`, or LimitNOFILE of its service"
        )
