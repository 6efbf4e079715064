"""Clients. Each runs one operation at a time under a process id, which it retires after an unknown outcome."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

from jepsen_lite.clock import Clock
from jepsen_lite.exchange import Reply, Request, send
from raftdoc.simulation.history import HistoryRecorder

TIMEOUT_S = 2.0
FAILED_NODE_BACKOFF_S = 1.0


@dataclass(slots=True)
class SharedClientState:
    """Everything that the clients of a run share."""

    recorder: HistoryRecorder
    clock: Clock
    client_count: int
    credentials: Mapping[str, str]
    """The authentication headers for requests. Empty if the cluster needs no authentication."""
    exchanges: list[tuple[int, int, int]] = field(default_factory=list)
    """Timings measured by the senders: (index of the invocation, time of the request, time of the response)."""
    timeout_s: float = TIMEOUT_S
    mongo_url: str = ""
    """A connection string with all nodes, for a MongoDB driver."""
    password: str = ""
    """The password of the harness's user, if the cluster needs authentication."""
    has_upgrade: bool = False
    has_splits: bool = False
    """Whether the database is split during the run."""
    urls: Sequence[str] = ()
    """The URL of each node, for the Python client."""
    backup_folder: Path | None = None
    run_command: Callable[[Sequence[str], float], Awaitable[tuple[int, str]]] | None = None
    """Runs `raftdoc` against the cluster with arguments and a timeout, and returns its exit code and output."""


class Client:
    """One client. `ports` maps each node to the port to use: the client's own proxy, or the node itself."""

    def __init__(self, number: int, ports: Mapping[str, int], shared: SharedClientState, random: Random) -> None:
        self.number = number
        self.random = random
        self.shared = shared
        self.ports = dict(ports)
        self.process = number
        self.write_count = 0
        self._avoided_until_s: dict[str, float] = {}

    @property
    def nodes(self) -> Sequence[str]:
        return tuple(self.ports)

    def new_idempotency_key(self) -> str:
        """Return a new idempotency key."""
        self.write_count += 1
        return f"c{self.number}-{self.write_count}"

    def pick_node(self) -> str:
        """Return a random node, preferably one that has not failed recently."""
        now_s = time.monotonic()
        good = [node for node in self.ports if self._avoided_until_s.get(node, 0.0) <= now_s]
        return self.random.choice(good or list(self.ports))

    async def send(self, request: Request, node: str | None = None, *, listen_s: float | None = None) -> Reply:
        """Send a request without recording it. A streaming response is read for `listen_s` seconds."""
        node = node or self.pick_node()
        shared = self.shared
        port = self.ports[node]
        timeout_s = request.timeout_s or shared.timeout_s
        answer = await send(port, node, request, timeout_s, shared.credentials, listen_s=listen_s)
        if answer.status in {0, 503, 507}:
            self._avoided_until_s[node] = time.monotonic() + FAILED_NODE_BACKOFF_S
        return answer

    async def perform(
        self,
        f: str,
        key: str | None,
        value: Any,
        request: Request,
        *,
        read: Callable[[Reply], Any] | None = None,
        revise: Callable[[Reply], Reply] | None = None,
        node: str | None = None,
    ) -> Reply:
        """Record the invocation, send the request, and record the completion.

        Args:
            read: extracts the result from an ok response. By default the result is the request's value.
            revise: reinterprets a response for this operation, for example a 404 as "the document does not exist".
        """
        shared = self.shared
        invoked = shared.recorder.invoke(shared.clock.now_ns(), self.process, f, key, value, id=request.idempotency_key)
        sent_ns = shared.clock.now_ns()
        answer = await self.send(request, node)
        shared.exchanges.append((invoked.index, sent_ns, shared.clock.now_ns()))
        answer = revise(answer) if revise else answer
        result = read(answer) if read and answer.outcome == "ok" else value
        shared.recorder.complete(
            invoked,
            shared.clock.now_ns(),
            answer.outcome,
            result,
            error=answer.error,
            revision=answer.revision if answer.outcome == "ok" else None,
            raft=answer.raft_position if request.is_read else None,
        )
        if answer.outcome == "info":
            self.retire_process_id()
        return answer

    async def perform_as_one_operation(
        self, f: str, key: str | None, value: Any, act: Callable[[], Awaitable[Reply]], *, id: str | None = None
    ) -> Reply:
        """Record several requests as one operation. The body of the reply that `act` returns is the result."""
        shared = self.shared
        invoked = shared.recorder.invoke(shared.clock.now_ns(), self.process, f, key, value, id=id)
        sent_ns = shared.clock.now_ns()
        answer = await act()
        shared.exchanges.append((invoked.index, sent_ns, shared.clock.now_ns()))
        result = answer.body if answer.outcome == "ok" else value
        shared.recorder.complete(invoked, shared.clock.now_ns(), answer.outcome, result, error=answer.error)
        if answer.outcome == "info":
            self.retire_process_id()
        return answer

    def retire_process_id(self) -> None:
        """Retire the current process id, and continue under a new one."""
        self.process += self.shared.client_count


async def sleep_until_next_arrival(random: Random, rate_per_s: float) -> None:
    """Sleep for an exponentially distributed time, to simulate independent arrivals."""
    await asyncio.sleep(min(random.expovariate(rate_per_s), 2.0))
