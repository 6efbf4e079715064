"""Sum accounts with default settings while drivers' transactions move money between shards:

    python -m tests.benchmarks.measure_sums [--checkout PATH] [--sums 10000] [--writers 4] [--accounts 64] [--shards 6]

The three nodes run the source in `--checkout`, such as that of an earlier release. The writers use all of them, and the
reader the last one. The output has the rate of the transfers alone and beside the sums, and the CPU time of the nodes.
The run fails if a sum was wrong.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections import Counter
from pathlib import Path
from random import Random
from typing import Any

from pymongo import AsyncMongoClient
from pymongo.uri_parser import parse_uri

from raftdoc import Client

from .machine import ComparisonFailed, Machine, argument_parser, processor_s, run
from .systems import ROOT, Raftdoc

BALANCE = 100
SUM = [{"$group": {"_id": None, "sum": {"$sum": "$balance"}}}]


async def transfer_forever(client: Any, account_count: int, seed: int, counts: Counter[str]) -> None:
    random = Random(seed)

    async def transfer(session: Any) -> None:
        counts["runs"] += 1
        for id, amount in zip(random.sample(range(account_count), 2), (-1, 1), strict=True):
            await client.bank.accounts.update_one({"_id": id}, {"$inc": {"balance": amount}}, session=session)

    async with client.start_session() as session:
        while True:
            await session.with_transaction(transfer)
            counts["transfers"] += 1


async def measure(cluster: Raftdoc, arguments: argparse.Namespace) -> None:
    ((host, port),) = parse_uri(cluster.mongo_uri)["nodelist"]
    clients: list[Any] = [AsyncMongoClient(host, port + node) for node in range(len(cluster.urls))]
    accounts, counts = clients[-1].bank.accounts, Counter[str]()
    await accounts.insert_many([{"_id": id, "balance": BALANCE} for id in range(arguments.accounts)])
    writers = [
        asyncio.create_task(transfer_forever(clients[seed % len(clients)], arguments.accounts, seed, counts))
        for seed in range(arguments.writers)
    ]

    async def sum_accounts() -> None:
        for _ in range(arguments.sums):
            counts["sums"] += 1
            counts["wrong"] += (await (await accounts.aggregate(SUM)).next())["sum"] != BALANCE * arguments.accounts

    await asyncio.wait(writers, timeout=1)
    print(f"{'':14}{'transfers/s':>12}{'runs each':>11}{'sums/s':>8}{'wrong sums':>16}{'CPU ms/transfer':>17}")
    for name, work in (
        ("alone", lambda: asyncio.wait(writers, timeout=arguments.alone)),
        ("beside sums", sum_accounts),
    ):
        counts.clear()
        started, cpu_s = time.monotonic(), processor_s(cluster.process_ids)
        await work()
        took_s, done = time.monotonic() - started, max(1, counts["transfers"])
        wrong = f"{counts['wrong']} of {counts['sums']}"
        rates = f"{done / took_s:12.1f}{counts['runs'] / done:11.2f}{counts['sums'] / took_s:8.0f}"
        print(
            f"{name:14}{rates}{wrong:>16}{(processor_s(cluster.process_ids) - cpu_s) * 1000 / done:17.2f}", flush=True
        )
    for writer in writers:
        if writer.done():
            writer.result()
        writer.cancel()
    await asyncio.gather(*writers, return_exceptions=True)
    await asyncio.gather(*[client.close() for client in clients])
    if counts["wrong"]:
        raise ComparisonFailed(f"{counts['wrong']} sums were wrong")


def compare(machine: Machine, arguments: argparse.Namespace) -> None:
    cluster = Raftdoc(machine, arguments.checkout, with_gateway=True, is_replica_set=False)
    with Client(cluster.urls) as client:
        client.create_database("bank", {"parts": arguments.shards})
    asyncio.run(measure(cluster, arguments))


if __name__ == "__main__":
    parser = argument_parser(__doc__, document_count=None)
    parser.add_argument("--checkout", type=Path, default=ROOT)
    for name, default in {"sums": 10_000, "writers": 4, "accounts": 64, "shards": 6}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--alone", type=float, default=10.0, metavar="SECONDS", help="of transfers without sums (10)")
    run(compare, parser)
