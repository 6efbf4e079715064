"""Measure the overhead of authentication, and the effect of failed logins on other clients.

python -m tests.benchmarks.measure_access --rounds 5 --seconds 4

A node without authentication ("open") and a node with it ("locked") take turns, so that a slow phase of the machine
affects both. Then the locked node is measured with and without failed logins, sent at the rate of --wrong-logins.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import tempfile
from contextlib import suppress
from pathlib import Path

import aiohttp

from tests.benchmarks.measure_tls import Measurement, format_ratios, measure
from tests.integration.processes import Cluster, NodeProcess

PASSWORD = "a long password of the measurement"


async def enable_authentication(node: NodeProcess) -> str:
    """Create the first user, and return a token for the load generator."""
    async with aiohttp.ClientSession(node.url, raise_for_status=True) as session:
        await session.put("/v1/users/ada", json={"password": PASSWORD, "roles": ["root"]})
        login = {"Authorization": aiohttp.encode_basic_auth("ada", PASSWORD)}
        async with session.put("/v1/tokens/load", json={"roles": ["root"]}, headers=login) as answer:
            return str((await answer.json())["token"])


async def send_wrong_passwords(node: NodeProcess, rate: int) -> None:
    """Attempt `rate` logins per second with a wrong password, until cancelled."""
    loop = asyncio.get_running_loop()
    start_s, number, refused = loop.time(), 0, 0
    async with aiohttp.ClientSession(node.url, connector=aiohttp.TCPConnector(limit=64)) as session:

        async def log_in(wrong: int) -> None:
            nonlocal refused
            login = {"Authorization": aiohttp.encode_basic_auth("ada", f"wrong {wrong}")}
            async with session.get("/v1/me", headers=login) as answer:
                assert answer.status in (401, 429, 503), answer.status
                refused += 1

        tasks: set[asyncio.Task[None]] = set()
        try:
            while True:
                number += 1
                await asyncio.sleep(max(0.0, start_s + number / rate - loop.time()))
                if len(tasks) < 1000:
                    tasks.add(task := asyncio.create_task(log_in(number)))
                    task.add_done_callback(tasks.discard)
        finally:
            print(f"       {refused / (loop.time() - start_s):,.0f} wrong logins/s were refused", flush=True)
            for task in tasks:
                task.cancel()


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=4)
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--wrong-logins", type=int, default=1000, help="a second")
    parser.add_argument("--data", type=Path, help="where the data is written: a real disk")
    options = parser.parse_args()
    load = ["--connections", str(options.connections), "--json"]
    with tempfile.TemporaryDirectory(dir=options.data) as directory:
        clusters = {}
        for kind in ("open", "locked"):
            (Path(directory) / kind).mkdir()
            clusters[kind] = Cluster.plan(Path(directory) / kind, count=1)
        async with clusters["open"], clusters["locked"]:
            tokens = {"open": "", "locked": await enable_authentication(clusters["locked"].nodes[0])}

            async def run_workload(kind: str, workload: str, *more: str, seconds: int = options.seconds) -> Measurement:
                node = clusters[kind].nodes[0]
                flags = [*load, "--seconds", str(seconds), "--workload", workload, *more]
                found = await asyncio.to_thread(measure, node, flags, tokens[kind])
                print(
                    f"{workload} {kind:6}  {found.rate:8,.0f}/s  {found.cpu_us:.1f} us  p99 {found.p99_ms:.1f} ms",
                    flush=True,
                )
                return found

            for workload in ("get", "put"):
                for kind in clusters:
                    await run_workload(kind, workload, seconds=1)
                pairs = [
                    [await run_workload(kind, workload, "--no-fill") for kind in clusters]
                    for _ in range(options.rounds)
                ]
                print(
                    f"{workload}: rate of locked / open: "
                    f"{format_ratios([lock.rate / free.rate for free, lock in pairs])}"
                )

            latencies: dict[bool, list[float]] = {False: [], True: []}
            for _ in range(options.rounds):
                for is_attacked, p99s_ms in latencies.items():
                    wrong = asyncio.create_task(send_wrong_passwords(clusters["locked"].nodes[0], options.wrong_logins))
                    if not is_attacked:
                        wrong.cancel()
                    found = await run_workload("locked", "get", "--no-fill", "--connections", "4")
                    p99s_ms.append(found.p99_ms)
                    wrong.cancel()
                    with suppress(asyncio.CancelledError):
                        await wrong
            without, beside = (statistics.median(found) for found in latencies.values())
            print(json.dumps({"p99_ms": without, "p99_ms_beside_wrong_logins": beside}))


if __name__ == "__main__":
    asyncio.run(main())
