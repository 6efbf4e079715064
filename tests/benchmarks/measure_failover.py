"""Kill the leader of three nodes under writes, and measure the pause of the writes and the restart of that node.

    python -m tests.benchmarks.measure_failover [--documents 400000] [--rounds 5]

The nodes have the default settings. In each round, 16 connections write for `--seconds`, and the leader is killed with
SIGKILL while they do. The pause is the longest time without a successful response. The node is then started again, and
its restart lasts until `/readyz` succeeds.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from .compare import fill
from .contention_systems import RaftdocCluster
from .machine import LOOPBACK, ComparisonFailed, Machine, argument_parser, describe_spread, run, summarize
from .systems import NODES, is_ready

KILL_AFTER_S: Final = 2.5
"""Enough for `raftdoc bench` to start, and to write for a while."""


def run_bench(urls: list[str], seconds: float) -> float:
    """Write for `seconds`, and return the longest pause in seconds."""
    flags = [*(f"--url={url}" for url in urls), f"--seconds={seconds}", "--connections=16", "--json"]
    # The exit code is 1, because the requests that were in flight on the leader fail.
    done = subprocess.run([sys.executable, "-m", "raftdoc", "bench", *flags], capture_output=True, check=False)
    if not done.stdout:
        raise ComparisonFailed(f"raftdoc bench has failed: {done.stderr.decode()}")
    return float(json.loads(done.stdout)["longest_silence_ms"]) / 1000


def measure_round(cluster: RaftdocCluster, urls: list[str], seconds: float) -> tuple[float, float]:
    """Return the pause of the writes and the duration of the restart, in seconds."""
    machine, leader = cluster.machine, asyncio.run(cluster.leader())
    with ThreadPoolExecutor(1) as thread:
        pause = thread.submit(run_bench, urls, seconds)
        machine.watch(KILL_AFTER_S)
        os.kill(cluster.processes[leader], signal.SIGKILL)
        pause_s = pause.result()
    began_s = time.monotonic()
    cluster.processes[leader] = machine.crash_and_restart(cluster.processes[leader])
    machine.wait_until("the node is ready again", lambda: is_ready(urls[leader]))
    return pause_s, time.monotonic() - began_s


def measure(machine: Machine, arguments: argparse.Namespace) -> None:
    cluster = RaftdocCluster(machine, len(NODES), None)
    asyncio.run(cluster.start())
    urls = [f"http://{LOOPBACK}:{cluster.http_port + node}" for node in NODES]
    fill(urls, arguments.documents)
    rounds = [measure_round(cluster, urls, arguments.seconds) for _ in range(arguments.rounds)]
    figures = {"pause_s": summarize([each[0] for each in rounds]), "restart_s": summarize([each[1] for each in rounds])}
    for name, spread in figures.items():
        print(f"{name:10} {describe_spread(spread)}")
    if arguments.json:
        arguments.json.write_text(json.dumps(figures, indent=1))


if __name__ == "__main__":
    parser = argument_parser(__doc__, document_count=400_000)
    parser.add_argument("--seconds", type=float, default=7, help="of the writes of each round (7)")
    parser.add_argument("--rounds", type=int, default=5, help="(5)")
    run(measure, parser)
