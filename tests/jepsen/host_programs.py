"""The programs that `test_hosts.py` runs on its hosts: `python host_programs.py FUNCTION ARGUMENT ...`."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import ssl
import sys
from contextlib import suppress

from raftdoc import AsyncClient
from raftdoc.client.control import NodeUnreachable, call
from raftdoc.client.errors import AccessDenied
from raftdoc.client.options import CallOptions, ClientOptions

CA = os.environ["RAFTDOC_TLS_CA"]
WRITERS = 4
PATIENT = CallOptions(timeout_s=120)


def create_client(url: str, **options: object) -> AsyncClient:
    trusting = ClientOptions(tls_ca=CA, **options)
    return AsyncClient([url], trusting, PATIENT, token=os.environ.get("RAFTDOC_TOKEN"))


async def wait_until_ready(*urls: str) -> None:
    """Wait until these nodes are ready."""
    tls = ssl.create_default_context(cafile=CA)
    async with asyncio.timeout(PATIENT.timeout_s):
        for url in urls:
            while True:
                with suppress(NodeUnreachable):
                    if call("GET", f"{url}/readyz", tls=tls).status == 200:
                        break
                await asyncio.sleep(0.05)


async def list_databases(*hosts: str) -> None:
    """For each host, print the database names (or the error) that the HTTP client and pymongo receive."""
    from pymongo import MongoClient
    from pymongo.errors import OperationFailure

    for host in hosts:
        async with create_client(f"https://{host}:7111", discover=False) as client:
            try:
                print("HTTP:", await client.list_database_names())
            except AccessDenied as error:
                print("HTTP:", error)
        with MongoClient(host, 7121, tls=True, tlsCAFile=CA) as driver:
            try:
                print("MongoDB:", driver.list_database_names())
            except OperationFailure as error:
                print("MongoDB:", error)


async def create(url: str) -> None:
    """Create the database and its collection, and print the database's Raft group."""
    async with create_client(url) as client:
        shop = await client.create_database("shop")
        await shop.create_collection("orders")
        print((await client.databases())[0].group)


async def write(url: str) -> None:
    """Increment one new document after another until stdin closes, and print each acknowledged id."""
    ended = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
    ids = map(str, itertools.count())

    async def work(client: AsyncClient) -> None:
        while not ended.done():
            id = next(ids)
            await client["shop"]["orders"].update_one({"_id": id}, {"$inc": {"n": 1}}, upsert=True)
            print(id, flush=True)

    # The second client spreads its requests over all the nodes that it discovers.
    async with create_client(url) as plain, create_client(url, balance="round_robin") as spreading:
        await asyncio.gather(*(work(client) for client in (plain, spreading) for _ in range(WRITERS)))


async def read(*urls: str) -> None:
    """For each node, print a JSON object that maps document ids to their counters."""
    for url in urls:
        async with create_client(url, discover=False) as client:
            print(json.dumps({order["_id"]: order["n"] async for order in client["shop"]["orders"].find({})}))


if __name__ == "__main__":
    asyncio.run(globals()[sys.argv[1]](*sys.argv[2:]))
