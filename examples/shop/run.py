"""Start three nodes and the shop, buy under load, kill a node and a worker meanwhile, and check the books.

    python examples/shop/run.py                      20 seconds of load, then the audit
    python examples/shop/run.py --keep               and continue to serve the page until Ctrl-C

Exit code 0: no order was lost or duplicated, nothing was oversold, and every order got one parcel and one mail.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from aiohttp import web
from buyers import CARTS, Tally, audit, buy, leave_carts, stock_up
from model import DATABASE, Shop
from page import make_app

from raftdoc import AsyncClient, CallOptions, Client, undo
from raftdoc.testing import LocalCluster


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=20.0, help="how long the buyers buy (20)")
    parser.add_argument("--buyers", type=int, default=16, help="how many buy at once (16)")
    parser.add_argument("--port", type=int, default=8090, help="of the page; 0 is any (8090)")
    parser.add_argument("--seed", type=int, default=1, help="of what is bought")
    parser.add_argument("--keep", action="store_true", help="serve the page until Ctrl-C")
    return parser.parse_args()


async def serve(shop: Shop, port: int) -> web.AppRunner:
    runner = web.AppRunner(make_app(shop))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port).start()
    host, bound = runner.addresses[0][:2]
    print(f"the page: http://{host}:{bound}/", flush=True)
    return runner


async def leader_of(client: AsyncClient) -> str:
    while True:
        groups = (await client.cluster())["groups"]
        leader = next(group["leader"] for group in groups if group["database"] == DATABASE)
        if leader:
            return str(leader)
        # An election is in progress.
        await asyncio.sleep(0.1)


@contextmanager
def running_worker(cluster: LocalCluster, mail: Path) -> Iterator[None]:
    """Run a worker process, and kill it without warning at the end of the block."""
    command = [sys.executable, str(Path(__file__).with_name("worker.py")), str(mail), *cluster.urls]
    # In its own session, the worker does not get the terminal's Ctrl-C.
    with subprocess.Popen(command, stderr=sys.stdout, start_new_session=True) as worker:
        try:
            yield
        finally:
            worker.kill()


def ruin_and_restore_prices(urls: list[str]) -> None:
    """Run a script that takes the prices for euros, and undo it. The stock that was sold meanwhile stays sold."""
    with Client(urls, timeout_s=60) as client:
        shop = client[DATABASE]
        shop.keep_changes(history=True)
        prices = {product["_id"]: product["price_cents"] for product in shop["products"].find()}
        shop["products"].with_options(label="prices in cents").update_many({}, {"$mul": {"price_cents": 100}})
        undone = undo(shop, label="prices in cents")
        assert {product["_id"]: product["price_cents"] for product in shop["products"].find()} == prices
    print(f"a script ruined {undone.counts.total()} prices, and undo restored them", flush=True)


async def under_load(cluster: LocalCluster, client: AsyncClient, shop: Shop, arguments: argparse.Namespace) -> Tally:
    """Run the buyers and a bad script. Kill the leader after a third of the time, and restart it after two thirds."""
    tally, random = Tally(), Random(arguments.seed)
    until_s = time.monotonic() + arguments.seconds
    async with asyncio.TaskGroup() as tasks:
        for number in range(arguments.buyers):
            tasks.create_task(buy(shop, f"u{number}", until_s, Random(random.getrandbits(32)), tally))
        tasks.create_task(asyncio.to_thread(ruin_and_restore_prices, cluster.urls))
        await asyncio.sleep(arguments.seconds / 3)
        leader, before = await leader_of(client), len(tally.confirmed)
        cluster.kill(leader)
        print(f"killed {leader}, which led, after {before} orders", flush=True)
        await asyncio.sleep(arguments.seconds / 3)
        print(f"started {leader} again after {len(tally.confirmed)} orders", flush=True)
        await asyncio.to_thread(cluster.start, leader)
    return tally


async def until_interrupted() -> None:
    interrupted = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, interrupted.set)
    print("serving the page; Ctrl-C ends", flush=True)
    await interrupted.wait()


async def run(cluster: LocalCluster, mail: Path, arguments: argparse.Namespace) -> int:
    async with AsyncClient(cluster.urls, call_options=CallOptions(timeout_s=15)) as client:
        shop = Shop(client)
        await shop.set_up()
        await stock_up(shop, arguments.buyers)
        # Use a lifetime short enough to see carts expire. The default is half an hour.
        await leave_carts(Shop(client, cart_lifetime=timedelta(seconds=arguments.seconds / 2)))
        runner = await serve(shop, arguments.port)
        try:
            with running_worker(cluster, mail):
                with running_worker(cluster, mail):
                    tally = await under_load(cluster, client, shop, arguments)
                print("killed a worker; the other takes over its jobs", flush=True)
                faults = await audit(shop, tally, mail)
                report(tally, faults, arguments.seconds)
                if arguments.keep:
                    await until_interrupted()
        finally:
            await runner.cleanup()
    return 1 if faults else 0


def report(tally: Tally, faults: list[str], seconds: float) -> None:
    goods = sum(sum(bought.values()) for bought in tally.confirmed.values())
    print(f"{len(tally.confirmed)} orders confirmed ({len(tally.confirmed) / seconds:.0f}/s), {goods} goods sold")
    print(f"{tally.sold_out} orders refused because something was sold out")
    print(f"{tally.interrupted} orders interrupted and taken up again; the slowest took {tally.slowest_s:.1f} s")
    if not faults:
        print(f"{CARTS} carts that were left standing are forgotten")
        print("the books agree: no order lost, none doubled, nothing oversold, all packed and mailed once", flush=True)
    for fault in faults:
        print(f"WRONG: {fault}", flush=True)


def main() -> int:
    arguments = parse_arguments()
    # Turn SIGTERM into Ctrl-C, so that the nodes and workers always stop with this program. On SIGINT, asyncio cancels
    # at an `await`. Raising KeyboardInterrupt directly could interrupt the start of a worker, and leave it running.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    with LocalCluster(nodes=3) as cluster, TemporaryDirectory() as mail:
        print("three nodes:", *cluster.urls, flush=True)
        try:
            return asyncio.run(run(cluster, Path(mail), arguments))
        except KeyboardInterrupt:
            # The books were not checked.
            return 130


if __name__ == "__main__":
    sys.exit(main())
