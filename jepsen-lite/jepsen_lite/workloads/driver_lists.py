"""List-append through a MongoDB driver, at each of its two isolation levels."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from jepsen_lite.clients import Client
from jepsen_lite.exchange import DATABASE_PATH, Reply
from jepsen_lite.workloads.application.drivers import TIMEOUT_S, failure_reply, is_transient, success_reply
from jepsen_lite.workloads.transactions import STEPS_MAX, ListAppendWorkload
from jepsen_lite.workloads.workload import RunEvidence
from raftdoc.simulation.checkers.list_append import check_snapshot_isolation
from raftdoc.simulation.checkers.verdict import CheckReport


class DriverSerializableWorkload(ListAppendWorkload):
    """Read and append to lists through a driver, with the read concern `linearizable`: it is serializable."""

    ok_min: ClassVar[Mapping[str, int]] = {"txn": 4}
    is_resolved: ClassVar[bool] = False
    collection: ClassVar[str] = "serializable-lists"
    read_concern: ClassVar[str | None] = "linearizable"

    def __init__(self) -> None:
        super().__init__()
        self._driver: Any = None

    async def prepare(self, client: Client) -> None:
        # The other workloads run without the driver.
        from pymongo import AsyncMongoClient

        await super().prepare(client)
        self._driver = AsyncMongoClient(client.shared.mongo_url, serverSelectionTimeoutMS=TIMEOUT_S * 1000)

    async def step(self, client: Client) -> None:
        steps = [self._generate_step(client) for _ in range(client.random.randint(2, STEPS_MAX))]
        await client.perform_as_one_operation("txn", None, steps, lambda: self._run_once(client, steps))

    async def finish(self, client: Client) -> Any:
        await self._driver.close()
        await super().finish(client)

    async def _run_once(self, client: Client, steps: list[list[Any]]) -> Reply:
        """Run a transaction without reruns, so that the history also shows each run that must have had no effect."""
        import pymongo
        from pymongo.errors import PyMongoError
        from pymongo.read_concern import ReadConcern

        is_at_commit = False
        try:
            with pymongo.timeout(TIMEOUT_S):
                async with self._driver.start_session() as session:
                    await session.start_transaction(ReadConcern(self.read_concern))
                    results = [await self._run_step(client, session, *step) for step in steps]
                    is_at_commit = True
                    await session.commit_transaction()
        except PyMongoError as error:
            if error.has_error_label("TransientTransactionError"):
                return failure_reply("transaction_conflict", may_have_happened=False)
            code = "unavailable" if is_transient(error) else f"{type(error).__name__}: {error}"
            return failure_reply(code, may_have_happened=is_at_commit)
        return success_reply(results)

    async def _run_step(self, client: Client, session: Any, f: str, key: str, value: int | None) -> list[Any]:
        lists = self._driver[DATABASE_PATH.rpartition("/")[2]][self.collection]
        if f == "append":
            await lists.update_one({"_id": key}, {"$push": {"values": value}}, upsert=True, session=session)
            return [f, key, value]
        # A read by id and a query get their snapshots in different ways.
        found = await lists.find_one({"_id": client.random.choice((key, {"$gte": key, "$lte": key}))}, session=session)
        return [f, key, found["values"] if found else []]


class DriverSnapshotWorkload(DriverSerializableWorkload):
    """Read and append to lists through a driver, with its defaults: it has snapshot isolation."""

    collection: ClassVar[str] = "snapshot-lists"
    read_concern: ClassVar[str | None] = None

    @staticmethod
    def check(evidence: RunEvidence) -> list[CheckReport]:
        return [check_snapshot_isolation([one._replace(f="txn") for one in evidence.operations])]
