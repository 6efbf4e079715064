"""Read-only transactions of the real client and of a driver, on three nodes, beside writes and across a failover."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from functools import partial
from random import Random
from typing import Any

import pytest
import pytest_asyncio
from pymongo import AsyncMongoClient

from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.client.client import AsyncClient
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster

from .test_serial_order import CollectionCall, run_step

ACCOUNTS = range(6)


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        yield world


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("is_driver", [False, True], ids=["client", "driver"])
@pytest.mark.parametrize("by_id", [True, False], ids=["by id", "by query"])
@pytest.mark.parametrize("parts", [3, 1])
async def test_audit_sees_one_recent_state_by_its_second_run(
    world: InProcessCluster, parts: int, by_id: bool, is_driver: bool
) -> None:
    async with AsyncExitStack() as stack:
        servers = {
            id: HttpServer(world.database(id), HttpSettings(), Registry(), world.members[id].fatal.append)
            for id in world.ids
        }
        for server in servers.values():
            await server.start("127.0.0.1", 0)
            stack.push_async_callback(server.close, drain_s=0)
        own = await stack.enter_async_context(AsyncClient([f"http://127.0.0.1:{s.port}" for s in servers.values()]))
        bank = await own.create_database("bank", {"parts": parts})
        await bank["accounts"].insert_many([{"_id": id, "n": 0} for id in ACCOUNTS])
        _, leader = max((sum(each.is_leader for each in world.node(id).replicas.values()), id) for id in world.ids)
        follower = next(id for id in world.ids if id != leader)
        on_fatal = world.members[follower].fatal.append
        gateway = GatewayServer(world.database(follower), GatewaySettings(), Registry(), Random(1), on_fatal)
        await gateway.start("127.0.0.1", 0)
        stack.push_async_callback(gateway.close, drain_s=0)
        driver = await stack.enter_async_context(AsyncMongoClient[Any]("127.0.0.1", gateway.port))
        increments = [
            {"collection": "accounts", "update": {"_id": id, "update": {"$inc": {"n": 1}}}} for id in ACCOUNTS
        ]
        count = run_count = 0

        async def audit(has_failover: bool, database: Any, **session: Any) -> set[int]:
            nonlocal count, run_count
            run_count += 1
            seen = set()
            for id in ACCOUNTS:
                arguments = [id] if by_id else [{"_id": {"$gte": id}}, {"n": 1}]
                read = CollectionCall("accounts", "get" if by_id else "find_one", arguments, {})
                seen.add((await run_step(database, read, **session))["n"])
                if has_failover and id == 2 and leader in world.processes:
                    await asyncio.gather(servers[leader].close(drain_s=0), world.kill(leader))
                await bank.commit(increments)
                count += 1
            return seen

        async def transact(has_failover: bool) -> Any:
            if not is_driver:
                return await bank.transaction(partial(audit, has_failover))
            async with driver.start_session() as session:
                return await session.with_transaction(lambda each: audit(has_failover, driver.bank, session=each))

        for has_failover in (False, True, False):
            before, run_count = count, 0
            seen = await transact(has_failover)
            assert len(seen) == 1
            assert min(seen) >= before
            assert run_count <= 2
