"""Fail an HTTP request at each of its steps, and compare the response with what clients see afterwards.

A step is a write, a read barrier or a call to a peer. Each trial starts new nodes in virtual time, so it repeats the
same steps as the previous trial.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count, product
from pathlib import Path
from typing import Any, Literal, NamedTuple

import orjson
import pytest
from aiohttp import encode_basic_auth

from raftdoc.api.connection import Connection
from raftdoc.api.server import HttpServer, HttpSettings
from raftdoc.cluster.group_calls import GroupCalls
from raftdoc.errors import DeadlineExceeded, OutcomeUnknown, RaftdocError, Unavailable
from raftdoc.node.node import Node
from raftdoc.routing.router import Router
from raftdoc.routing.rpc.client import RpcClient
from raftdoc.telemetry.metrics import Registry
from tests.api.wire import Wire, WireResponse
from tests.database.virtual_time import SteadyLoop, let_pass
from tests.database.world import InProcessCluster

SHOP = "/v1/dbs/shop"
ORDERS = f"{SHOP}/collections/orders"
IMPLIED = f"{SHOP}/collections/implied"
PASSWORD = "correct horse"
SETTLE_S = 3

Fault = Literal["unavailable", "late", "lost", "once"]
"""With `lost`, the step is executed but its response is lost. Later steps fail too, except with `once`."""


class HttpCall(NamedTuple):
    method: str
    path: str
    body: Any = None
    """A list is sent as NDJSON, and bytes are sent unchanged."""
    media: str = "application/json"


class Case(NamedTuple):
    ask: HttpCall
    before: tuple[HttpCall, ...] = ()
    nodes_min: int = 1
    shows_leader: bool = False
    """If true, the compared state includes whether the leader of `shop` has changed."""


class Layout(NamedTuple):
    nodes: int = 1
    parts: int = 1
    has_key: bool = False


class Trial(NamedTuple):
    answer: WireResponse
    state: dict[str, Any]
    step_count: int


class LostResponse:
    """Drops the response to one write, like a broken link. The node has time left and may resend the write."""

    def __init__(self, number: int = 0) -> None:
        self.step_count: int | None = None
        """The number of steps so far when the response was dropped, or None if the request had too few writes."""
        self._left = number

    def install(self, patch: pytest.MonkeyPatch, step_count: Callable[[], int]) -> None:
        attempt = Router._attempt

        def write(router: Router, group: Any, command: bytes, deadline_ns: int, waiter: Any, request: Any) -> None:
            def lose(done: asyncio.Future[Any]) -> None:
                self.step_count = step_count()
                if not waiter.done():
                    waiter.set_exception(done.exception() or OutcomeUnknown("planted"))

            self._left -= 1
            deaf = asyncio.get_running_loop().create_future()
            deaf.add_done_callback(lose)
            attempt(router, group, command, deadline_ns, waiter if self._left else deaf, request)

        patch.setattr(Router, "_attempt", write)


class FaultInjector:
    def __init__(self, fault: Fault, step: int) -> None:
        self.step_count = 0
        self._fault = fault
        self._step = step

    def install(self, patch: pytest.MonkeyPatch) -> None:
        attempt, call = Router._attempt, GroupCalls._call_peer

        def write(router: Router, group: Any, command: bytes, deadline_ns: int, waiter: Any, request: Any) -> None:
            loop, error = asyncio.get_running_loop(), self._next_error(is_write=True)
            if error is None:
                attempt(router, group, command, deadline_ns, waiter, request)
                return
            if error.outcome == "unknown":
                attempt(router, group, command, deadline_ns, loop.create_future(), request)
            loop.call_later(0.05, lambda: waiter.done() or waiter.set_exception(error))

        async def call_group(*arguments: Any) -> Any:
            error = self._next_error(is_write=True)
            answer = await call(*arguments) if error is None or error.outcome == "unknown" else None
            return answer if error is None else None

        patch.setattr(GroupCalls, "_call_peer", call_group)
        patch.setattr(Router, "_attempt", write)
        for owner, name in (Node, "read_barrier"), (RpcClient, "call"):
            patch.setattr(owner, name, self._wrap_with_fault(getattr(owner, name)))

    def _wrap_with_fault(self, act: Callable[..., Any]) -> Callable[..., Any]:
        async def step(*arguments: Any, **options: Any) -> Any:
            error = self._next_error(is_write=options.get("is_write", False))
            if error is None:
                return await act(*arguments, **options)
            if error.outcome == "unknown":
                # The peer executes the write, and the steps that it takes for that must not fail.
                planned, self._step = self._step, 0
                with suppress(RaftdocError):
                    await act(*arguments, **options)
                self._step = planned
            await let_pass(0.05)
            raise error

        return step

    def _next_error(self, *, is_write: bool) -> Unavailable | DeadlineExceeded | None:
        self.step_count += 1
        is_first = self.step_count == self._step
        if not 0 < self._step <= self.step_count or (self._fault == "once" and not is_first):
            return None
        if self._fault == "lost" and is_first and is_write:
            return DeadlineExceeded("planted", outcome="unknown")
        return DeadlineExceeded("planted") if self._fault == "late" else Unavailable("planted")


class Pipe(asyncio.Transport):
    """Connects a client to a server connection in memory, because the virtual-time loop has no sockets."""

    def __init__(self, take: Callable[[bytes], None]) -> None:
        super().__init__({"peername": ("127.0.0.1", 1), "sockname": ("127.0.0.1", 2)})
        self._take = take

    def write(self, data: Any) -> None:
        self._take(bytes(data))

    def _do_nothing(self, **_: object) -> Any:
        return False

    close = abort = is_closing = is_reading = can_write_eof = _do_nothing
    pause_reading = resume_reading = set_write_buffer_limits = get_write_buffer_size = _do_nothing

    async def drain(self) -> None:
        pass


class Client:
    def __init__(self, world: InProcessCluster, node: str) -> None:
        self.world, self.node = world, node
        # No backups run here, so the folder is never used.
        settings = HttpSettings(backup_folder=Path("/backups"))
        self.server = HttpServer(world.database(node), settings, Registry(), world.members[node].fatal.append)

    async def send(self, ask: HttpCall, **headers: str) -> WireResponse:
        reader, connection = asyncio.StreamReader(), Connection(self.server, asyncio.get_running_loop())
        connection.connection_made(Pipe(reader.feed_data))
        body, media = ask.body, ask.media
        if isinstance(body, list):
            body, media = b"".join(orjson.dumps(line) + b"\n" for line in body), "application/x-ndjson"
        elif isinstance(body, dict):
            body = orjson.dumps(body)
        headers |= {"Host": "localhost", "Authorization": encode_basic_auth("ada", PASSWORD), "Content_Type": media}
        try:
            return await Wire(reader, Pipe(connection.data_received)).call(ask.method, ask.path, body, **headers)
        finally:
            connection.connection_lost(None)

    async def _list(self, path: str, *members: str) -> list[Any]:
        answer = await self.send(HttpCall("GET", path))
        assert answer.status == 200, (path, answer.body)
        rows = next(value for value in answer.json().values() if isinstance(value, list))
        return [[row.get(member) for member in members] for row in rows] if members else rows

    async def state(self) -> dict[str, Any]:
        """Return what clients can see, without times and revisions."""
        directory = self.world.processes[self.node].directory
        state: dict[str, Any] = {
            "members": [
                id for id, state in await self._list("/v1/cluster/members", "id", "state") if state == "member"
            ],
            "nodes": sorted(directory.catalog.nodes),
            "users": await self._list("/v1/users", "name", "roles"),
            "roles": await self._list("/v1/roles", "name"),
            "tokens": await self._list("/v1/tokens", "name"),
            "issuers": await self._list("/v1/issuers", "name", "banned"),
            "backups": await self._list("/v1/backups", "database"),
            "placement": (await self.send(HttpCall("GET", "/v1/cluster/placement"))).json(),
        }
        for (name,) in await self._list("/v1/dbs", "name"):
            state |= await self._database_state(f"/v1/dbs/{name}")
        return state

    async def _database_state(self, path: str) -> dict[str, Any]:
        if (answer := await self.send(HttpCall("GET", f"{path}/collections"))).status != 200:
            return {path: answer.code}
        answer = await self.send(HttpCall("GET", path))
        state: dict[str, Any] = {path: bool(answer.json()["changes"])}
        state |= {f"{path}/{name}": value for name in ("placement", "quota") if (value := answer.json().get(name))}
        for (name,) in await self._list(f"{path}/files", "name"):
            state[f"{path}/files/{name}"] = (await self.send(HttpCall("GET", f"{path}/files/{name}"))).body
        for name, options in await self._list(f"{path}/collections", "name", "options"):
            if name.startswith("fs."):
                continue
            collection = f"{path}/collections/{name}"
            # In a sharded database, the first write creates its collection in a separate step. The empty collection
            # remains if the write then fails.
            if not IMPLIED.endswith(f"/{name}"):
                state[collection] = options, await self._list(f"{collection}/indexes", "name", "hidden", "unique")
            state |= {f"{collection}/docs/{each['_id']}": each for each in await self._list(f"{collection}/docs")}
        return state


async def _run_trial(case: Case, layout: Layout, breaker: FaultInjector, loss: LostResponse) -> Trial:
    async with InProcessCluster(max(layout.nodes, case.nodes_min), leases=False) as world:
        _, shop = await world.database("n1").create_database(world.request(), "shop", {"parts": layout.parts})
        # Prefer a node without a replica, because it has to call its peers.
        client = Client(world, next((id for id in world.ids if id not in shop.replicas), "n1"))
        try:
            for ask in HttpCall("POST", f"{ORDERS}/docs", [{"_id": id, "n": 1} for id in "abcdef"]), *case.before:
                assert (answer := await client.send(ask)).status < 300, answer.body
            core = world.node(shop.replicas[0]).replicas[shop.group].core
            term = core.term
            with pytest.MonkeyPatch.context() as patch:
                loss.install(patch, lambda: breaker.step_count)
                breaker.install(patch)
                answer = await client.send(case.ask, **({"Idempotency_Key": "k"} if layout.has_key else {}))
            step_count = breaker.step_count
            await let_pass(SETTLE_S)
            state = await client.state() | {"new leader": case.shows_leader and core.term > term}
            return Trial(answer, state, step_count)
        finally:
            await client.server.close(drain_s=0)


def run_trial(
    case: Case, layout: Layout, fault: Fault = "once", step: int = 0, loss: LostResponse | None = None
) -> Trial:
    with asyncio.Runner(loop_factory=lambda: SteadyLoop(0)) as runner:
        return runner.run(_run_trial(case, layout, FaultInjector(fault, step), loss or LostResponse()))


def steps_after_each_loss(count_steps: Callable[[LostResponse], int], after_loss: int) -> Iterator[tuple[int, int]]:
    """Yield (write number, step) for each write whose response can be lost and up to `after_loss` later steps."""
    for lost in count(1):
        last = count_steps(loss := LostResponse(lost))
        if loss.step_count is None:
            assert lost > 1, "the request has no write"
            return
        # With step 0, the lost response is the only fault.
        yield from product([lost], [0, *range(loss.step_count + 1, last + 1)[:after_loss]])


def find_wrong_outcomes(case: Case, layout: Layout, *faults: Fault, after_loss: int = 0) -> Iterator[str]:
    """Yield a description of each response whose outcome contradicts the resulting state.

    If `after_loss` is set, the faults are injected in up to that many steps after a `LostResponse`.
    """
    before, whole = run_trial(case._replace(ask=HttpCall("GET", "/livez")), layout).state, run_trial(case, layout)
    assert whole.answer.status < 300, whole.answer.body
    assert whole.state != before, "the request changes nothing"
    steps = [(0, step + 1) for step in range(whole.step_count)]
    if after_loss:
        steps = [*steps_after_each_loss(lambda loss: run_trial(case, layout, loss=loss).step_count, after_loss)]
    for fault, (lost, step) in product(faults, steps):
        answer, state, _ = run_trial(case, layout, fault, step, LostResponse(lost))
        for outcome, names in claimed_outcomes(case.ask, answer, {*before, *whole.state, *state}):
            wanted = {"applied": whole.state, "not_applied": before, "unknown": state}[outcome]
            wrong = {
                name: state.get(name, "missing") for name in names if state.get(name, ...) != wanted.get(name, ...)
            }
            if wrong or answer.status == 500:
                yield f"{lost=}, {fault} at {step=}: {answer.status} {answer.body[:300]!r} is {outcome}, but {wrong}"


def claimed_outcomes(ask: HttpCall, answer: WireResponse, names: set[str]) -> Iterator[tuple[str, set[str]]]:
    """Yield each outcome in a response, with the keys of the state that it applies to."""
    if answer.status >= 400:
        yield answer.json()["outcome"], names
    elif isinstance(ask.body, list) and b'"error"' in answer.body:
        for position, line in enumerate(answer.json_lines()):
            asked = ask.body[line.get("n", position)]
            id = line.get("_id") or (asked.get("insert") or asked["replace"])["_id"]
            outcome = line["error"]["outcome"] if "error" in line else "applied"
            yield outcome, {name for name in names if name.endswith(f"/docs/{id}")}
    else:
        yield "applied", names
