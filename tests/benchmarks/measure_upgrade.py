"""Upgrade a local cluster from the previous release under load, roll back, upgrade again and finalize:

    python -m tests.benchmarks.measure_upgrade [--writers 16] [--calm 10]

The cluster has three nodes with the default timeouts. Each writer increments a counter in its own document, one write
at a time and through any node, and retries with the same idempotency key until the write is acknowledged. For each
phase, the output shows the number of acknowledged writes, the longest gap between any two acknowledgements, and the
write latency. The exit code is 1 if a write was lost or applied twice, or if the replicas differ.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from tests.integration.upgrades import UpgradeRun
from tests.support.releases import COMMITS, ReleaseNotFound


async def wait_idle(seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await asyncio.Event().wait()


async def measure(writers: int, calm_s: float) -> int:
    with tempfile.TemporaryDirectory(prefix="raftdoc-upgrade-") as place:
        async with UpgradeRun(Path(place), list(COMMITS)[-1], writers=writers) as run:
            steps = {
                "older release": lambda: wait_idle(calm_s),
                "upgraded, node by node": lambda: run.restart_all(is_new=True),
                "rolled back, node by node": lambda: run.restart_all(is_new=False),
                "upgraded again": lambda: run.restart_all(is_new=True),
                "new release, old level": lambda: wait_idle(calm_s),
                "finished": run.finish_upgrade,
                "new release, new level": lambda: wait_idle(calm_s),
            }
            print(f"{'':28}{'s':>7}{'writes':>9}{'silence ms':>12}{'p50 ms':>9}{'p99 ms':>9}")
            for what, step in steps.items():
                phase = await run.run_phase(what, step)
                figures = f"{phase.took_s:7.1f}{phase.write_count:9d}{phase.silence_ms:12.0f}"
                print(f"{what:28}{figures}{phase.p50_ms:9.1f}{phase.p99_ms:9.1f}", flush=True)
            outcome = await run.stop_and_count_writes()
            digests = await run.stop_and_read_digests()
            print(f"acknowledged {outcome.acknowledged}, lost {outcome.lost}, done twice {outcome.doubled}")
            is_same = all(digest == digests[0] for digest in digests)
            print("the replicas agree" if is_same else f"THE REPLICAS DIFFER: {digests}")
            return int(bool(outcome.lost or outcome.doubled or not is_same))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--writers", type=int, default=16)
    parser.add_argument("--calm", type=float, default=10.0, metavar="SECONDS", help="of the phases between (10)")
    arguments = parser.parse_args()
    try:
        sys.exit(asyncio.run(measure(arguments.writers, arguments.calm)))
    except ReleaseNotFound as error:
        sys.exit(str(error))
