"""Clients that flood one database, and a quiet client of another one. Both databases must make progress (I16).

Simulated work takes almost no time, so each request of the flood is charged as if it were expensive. That makes its
database heavy: its requests, proposals, entries and jobs in threads then wait for rounds (`node.fairness`).
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from raftdoc.database.statements.items import BulkItem
from raftdoc.document import id_key
from raftdoc.limits import KIB, MIB, NS_PER_MS, NS_PER_S
from raftdoc.node.tenants import WRITE_COST_NS
from raftdoc.routing.requests import Request
from raftdoc.simulation.nodes.clients import DATABASE, WrongResponse, aggregate
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.simulation.nodes.swaps import DatabaseSetupClient
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode

NEIGHBOUR_DATABASE: Final = "neighbour"
TENANT_COLLECTION: Final = "flooded"
LARGE_PADDING_BYTES: Final = 20 * KIB
"""A bulk of such documents exceeds the frame size above which a heavy tenant waits for the log."""


class QuietTenantClient(DatabaseSetupClient):
    """Writes documents, and checks that a pipeline then finds them."""

    request_cost_ns = WRITE_COST_NS
    document_count = 1
    served_ns = 0
    """The start time of the last operation in which every step succeeded."""
    _floods = False

    @property
    def tenant(self) -> str:
        return DATABASE if self._floods == self._plan.floods_main_database else NEIGHBOUR_DATABASE

    async def create_databases(self) -> None:
        await self._create_database(NEIGHBOUR_DATABASE, self._plan.neighbour_shard_count)

    async def read_final_state(self) -> None:
        await self._read_rows(NEIGHBOUR_DATABASE)

    async def _run_operation(self) -> None:
        began_ns = self._world.loop.now_ns
        self._made += 1
        ids = [f"{self._number}-{self._made}-{number}" for number in range(self.document_count)]
        is_large = self._floods and self._random.random() < 0.03
        written = await self._call_with_retries(partial(self._write_ids, ids, LARGE_PADDING_BYTES if is_large else 0))
        if not written.value:
            return
        read = await self._call_with_retries(partial(self._count_ids, ids))
        if read.is_ok:
            if read.value != len(ids):
                raise WrongResponse(f"I13: {self.tenant} has {read.value} of the acknowledged documents {ids}")
            self.served_ns = began_ns

    async def _begin_request(self, process: SimulatedProcess) -> Request:
        """Charge a request and wait for its round, as the HTTP API and the gateway do."""
        request = self._build_request(process, None)
        process.node.tenants.begin_request(self.tenant, self.request_cost_ns)
        if due := process.node.admission.admit(request, "", self.request_cost_ns):
            self._world.increment_counter("waited_for_round")
            await due
        return request

    async def _write_ids(self, ids: list[str], padding_bytes: int, process: SimulatedProcess) -> bool:
        bodies = {id: b'{"_id":"%s","padding":"%s"}' % (id.encode(), b"x" * padding_bytes) for id in ids}
        items = [
            BulkItem(id, update_steps.replace_step(id_key(id), body, upsert=True), None, len(body))
            for id, body in bodies.items()
        ]
        request = await self._begin_request(process)
        bulk = await process.database.write_bulk(
            request, self.tenant, TENANT_COLLECTION, items, mode=BulkMode.UNORDERED, bytes_max=MIB
        )
        return all(result.code == "ok" for result in bulk.results)

    async def _count_ids(self, ids: list[str], process: SimulatedProcess) -> int:
        """Count the documents with a pipeline that runs in a thread."""
        pipeline = [{"$match": {"_id": {"$in": ids}}}, {"$replaceWith": {"_id": "$_id"}}]
        request = await self._begin_request(process)
        return len(await aggregate(self.tenant, TENANT_COLLECTION, pipeline, process.database, request))


class FloodClient(QuietTenantClient):
    request_cost_ns = 5 * NS_PER_MS
    document_count = 4
    _floods = True

    async def run(self) -> None:
        """Run operations without a pause. Only a failed one is followed by a backoff."""
        while not self.is_stopped:
            served_ns = self.served_ns
            await self._run_operation()
            if self.served_ns == served_ns:
                await asyncio.sleep(self._plan.think_ns / NS_PER_S)
