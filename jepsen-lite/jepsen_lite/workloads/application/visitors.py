"""Users, tokens, sessions, databases and collections that come and go. No name is ever used twice.

A node that keeps anything for each name that it has seen grows during these visits. Only their errors are checked.
"""

from __future__ import annotations

import secrets
from collections import deque
from datetime import UTC, datetime
from itertools import count
from typing import Any, Final

from jepsen_lite.clients import Client
from jepsen_lite.clock import Clock
from jepsen_lite.exchange import DATABASE_PATH, Reply, Request
from jepsen_lite.workloads.application.drivers import MongoDriver
from jepsen_lite.workloads.workload import ClusterNotRecovered, command_path, idempotency_headers, send_with_retries
from raftdoc.limits import S_PER_DAY

VISIT: Final = "visit"
PAGE_VIEWS: Final = "page_views"
"""A collection whose documents expire after a day."""
PAGE_VIEWS_PER_VISIT: Final = 20
VISITORS_MAX: Final = 5
"""How many of the latest visitors keep what they have created."""
TIMEOUT_S: Final = 4.0


class Visitors:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._numbers = count(1)
        self._present: deque[list[str]] = deque()
        """For each finished visit, oldest first, the paths of everything that it may have created."""

    async def prepare(self, client: Client) -> None:
        index = {"fields": {"at": 1}, "expire_after_s": S_PER_DAY}
        reply = await send_with_retries(client, Request("POST", command_path(PAGE_VIEWS, "indexes"), index))
        if reply.outcome != "ok":
            raise ClusterNotRecovered(f"the TTL index is rejected: {reply}")

    async def visit(self, client: Client) -> None:
        name = f"visitor{next(self._numbers)}"
        paths = [f"/v1/users/{name}", f"/v1/tokens/{name}", f"/v1/dbs/{name}", f"{DATABASE_PATH}/collections/{name}"]
        await client.perform_as_one_operation(VISIT, None, name, lambda: self._arrive(client, name, paths))
        self._present.append(paths)
        await self._delete_oldest(client)

    async def _arrive(self, client: Client, name: str, paths: list[str]) -> Reply:
        """Create a user with a token. As that user, create and write the rest, and then use a driver."""
        password, login = secrets.token_hex(16), dict[str, str]()
        bodies: list[Any] = [{"password": password, "roles": ["root"]}, {"user": name}, {}, {}]
        for path, body in zip(paths, bodies, strict=True):
            reply = await client.send(Request("PUT", path, body, idempotency_headers(client, **login), TIMEOUT_S))
            if reply.outcome != "ok":
                return reply
            if path.startswith("/v1/tokens/"):
                login = {"Authorization": f"Bearer {reply.body['token']}"}
        reply = await client.send(Request("PUT", f"/v1/dbs/{name}/collections/{name}/docs/1", {}, login, TIMEOUT_S))
        if reply.outcome != "ok":
            return reply
        driver = MongoDriver(client.shared.mongo_url, name, password)
        try:
            return await driver.await_reply(self._use_session(driver, name), is_write=True)
        finally:
            await driver.close()

    async def _use_session(self, driver: MongoDriver, name: str) -> None:
        at, own = datetime.fromtimestamp(self._clock.cluster_time_s(), UTC), driver.database[name]
        await driver.database[PAGE_VIEWS].insert_many([{"at": at, "by": name} for _ in range(PAGE_VIEWS_PER_VISIT)])
        await own.find_one_and_update({"_id": name}, {"$set": {name: at}}, upsert=True)

        async def query_and_update(session: Any) -> None:
            await own.find({name: at}, session=session).to_list()
            await own.update_one({"_id": name}, {"$inc": {"count": 1}}, session=session)

        async with driver.database.client.start_session() as session:
            await session.with_transaction(query_and_update)

    async def _delete_oldest(self, client: Client) -> None:
        """Delete what the oldest visits have created. After a failure, a later visit continues."""
        while len(self._present) > VISITORS_MAX:
            paths = self._present.popleft()
            for path in reversed(paths):
                reply = await client.send(Request("DELETE", path, timeout_s=TIMEOUT_S))
                if reply.outcome != "ok" and reply.status != 404:
                    self._present.appendleft(paths)
                    return
