"""Connects clients to processes. Requests and responses take time, and responses may be lost.

The server's side of a call is a task of the process. It dies with the process, and waits while the process is paused.
If a client gives up, it closes the connection and the task is cancelled, like the task of an HTTP request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from random import Random
from typing import Any, Final, TypeAlias

from raftdoc.database.database import Database
from raftdoc.errors import RaftdocError
from raftdoc.ids import NodeId
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.routing.fast_path import maybe_await
from raftdoc.routing.requests import Request
from raftdoc.simulation.nodes.event_loop import VirtualLoop
from raftdoc.simulation.nodes.network import Network
from raftdoc.simulation.nodes.process import SimulatedProcess

ProcessCall: TypeAlias = Callable[[SimulatedProcess], Awaitable[Any] | Any]


DatabaseAction: TypeAlias = Callable[[Database, Request], Awaitable[Any]]
"""The server's side of a request."""


class SimulatedConnectionRefused(Exception):
    """Nothing is listening at the address, so the request had no effect."""


class SimulatedConnectionLost(Exception):
    """The connection broke: the outcome is unknown."""


CALL_ERRORS: Final = (RaftdocError, SimulatedConnectionRefused, SimulatedConnectionLost, TimeoutError)
"""The ways in which a call can fail without a bug."""


class ClientGateway:
    def __init__(
        self, loop: VirtualLoop, network: Network, processes: Mapping[NodeId, SimulatedProcess], random: Random
    ) -> None:
        self._loop = loop
        self._network = network
        self._processes = processes
        self._random = random
        self.loses_answers = False
        self.lost_count = 0

    async def call(self, node: NodeId, ask: ProcessCall) -> Any:
        """Run `ask` in a node's process, and return its result.

        Raises:
            SimulatedConnectionRefused: the node has no running process.
            SimulatedConnectionLost: its process died during the call.
            Exception: any error raised by the production code.
        """
        await asyncio.sleep(self._network.random_delay_ns() / NS_PER_S)
        process = self._processes.get(node)
        if process is None or not process.is_serving:
            raise SimulatedConnectionRefused(node)
        answer: asyncio.Future[Any] = self._loop.create_future()
        process.calls[answer] = None
        task = self._loop.create_task(_serve(process, ask), context=process.context.copy())
        process.serving[task] = None
        task.add_done_callback(partial(self._send_response, process, answer))
        try:
            return await answer
        except asyncio.CancelledError:
            process.calls.pop(answer, None)
            self._loop.call_soon(task.cancel, context=process.context.copy())
            raise

    async def request(self, node: NodeId, act: DatabaseAction, deadline_ms: int, timeout_ns: int | None = None) -> Any:
        """Like `call`, for a request with a deadline. Raises TimeoutError after `timeout_ns`, or else the deadline."""
        async with asyncio.timeout((timeout_ns or deadline_ms * NS_PER_MS) / NS_PER_S):
            return await self.call(node, lambda process: act(process.database, process.new_request(deadline_ms)))

    def _send_response(self, process: SimulatedProcess, answer: asyncio.Future[Any], task: asyncio.Task[Any]) -> None:
        """Send the response back to the client. It may be lost on the way."""
        process.serving.pop(task, None)
        error = None if task.cancelled() else task.exception()
        if answer.done() or task.cancelled():
            process.calls.pop(answer, None)
        elif self.loses_answers and self._random.random() < 0.5:
            self.lost_count += 1
        else:
            value = None if error is not None else task.result()
            self._loop.call_later_ns(
                self._network.random_delay_ns(), self._deliver_response, process, answer, value, error
            )

    def _deliver_response(
        self, process: SimulatedProcess, answer: asyncio.Future[Any], value: Any, error: BaseException | None
    ) -> None:
        process.calls.pop(answer, None)
        if answer.done():
            return
        if error is None:
            answer.set_result(value)
        else:
            answer.set_exception(error)

    def fail_pending_calls(self, process: SimulatedProcess) -> None:
        """Fail all pending calls to a process that has ended."""
        calls, process.calls = process.calls, {}
        for answer in calls:
            if not answer.done():
                answer.set_exception(SimulatedConnectionLost(process.id))


async def _serve(process: SimulatedProcess, ask: ProcessCall) -> Any:
    answer = ask(process)
    return await maybe_await(answer)
