"""Overload as a fault: while the other faults last, writes arrive at three times the rate that a node can serve.

Each write first occupies its node's query thread, so `node.admission` finds the node saturated. A write that was
rejected, or dropped from the queue, must never be applied (I13). Afterwards no request may keep a slot (I16).
"""

from __future__ import annotations

import asyncio
from functools import partial
from random import Random
from typing import Final
from weakref import WeakKeyDictionary

from raftdoc.errors import RaftdocError
from raftdoc.ids import NodeId
from raftdoc.limits import NS_PER_S
from raftdoc.node.admission import Slot
from raftdoc.node.tenants import WRITE_COST_NS
from raftdoc.simulation.nodes.actors import ActorWorld
from raftdoc.simulation.nodes.clients import DATABASE, WrongResponse, aggregate, put_document
from raftdoc.simulation.nodes.event_loop import THREAD_DELAY_NS_MAX
from raftdoc.simulation.nodes.gateway import SimulatedConnectionLost, SimulatedConnectionRefused
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.simulation.nodes.swaps import DatabaseSetupClient

OVERLOADED_COLLECTION: Final = "overloaded"
OVERLOAD_FACTOR: Final = 3


class OverloadClient(DatabaseSetupClient):
    def __init__(self, world: ActorWorld, number: int, random: Random) -> None:
        super().__init__(world, number, random)
        self._cpus = WeakKeyDictionary[SimulatedProcess, asyncio.Lock]()
        self._applied: set[int] = set()
        self._not_applied: set[int] = set()

    async def create_databases(self) -> None:
        await self._retry_until_decided(partial(put_document, DATABASE, OVERLOADED_COLLECTION, 0, b'{"_id":0}'))

    async def run(self) -> None:
        node = self._random.choice(self._world.addresses())
        while not self._world.is_calm:
            self._made += 1
            self._world.spawn(self._offer_write(node, self._made))
            # A job in a thread takes THREAD_DELAY_NS_MAX on average.
            await asyncio.sleep(self._random.expovariate(OVERLOAD_FACTOR * NS_PER_S / THREAD_DELAY_NS_MAX))

    async def read_final_state(self) -> None:
        rows = await self._retry_until_decided(partial(aggregate, DATABASE, OVERLOADED_COLLECTION, []))
        stored = {row["_id"] for row in rows}
        if wrong := stored & self._not_applied | self._applied - stored:
            raise WrongResponse(f"I13: under overload, the writes {sorted(wrong)} got the wrong outcome")
        for process in self._world.processes.values():
            if count := process.node.admission.count_requests():
                raise WrongResponse(f"I16: after the overload, {count} requests of {process.id} have not ended")

    async def _offer_write(self, node: NodeId, id: int) -> None:
        try:
            async with asyncio.timeout(self._plan.timeout_ns / NS_PER_S):
                await self._world.gateway.call(node, partial(self._serve_write, id))
        except (TimeoutError, SimulatedConnectionLost, SimulatedConnectionRefused):
            self._world.increment_counter("overload_unanswered")
        except RaftdocError as error:
            self._world.increment_counter(f"overload_{error.code}")
            if error.outcome == "not_applied":
                self._not_applied.add(id)
        else:
            self._applied.add(id)

    async def _serve_write(self, id: int, process: SimulatedProcess) -> None:
        """Serve a write as the HTTP API does. The simulated gateway cancels this when the client leaves."""
        request, node = self._build_request(process, None), process.node
        departure = self._world.loop.create_future()
        request = request._replace(slot=Slot(departure))
        node.tenants.begin_request(DATABASE, WRITE_COST_NS)
        try:
            if due := node.admission.admit(request, "put_document", WRITE_COST_NS):
                await due
            async with self._cpus.setdefault(process, asyncio.Lock()):
                await node.executors.run_query(int)
            body = b'{"_id":%d}' % id
            await put_document(DATABASE, OVERLOADED_COLLECTION, id, body, process.database, request)
        except asyncio.CancelledError:
            departure.cancel()
            raise
        finally:
            node.admission.finish(request.slot)
