"""Measure the upload and download of a file: throughput, and each node's CPU time and memory.

python -m tests.benchmarks.measure_files [MIB] [NODES] [PARTS]
"""

from __future__ import annotations

import http.client
import os
import sys
import time
from pathlib import Path

from raftdoc import Client
from raftdoc.testing import LocalCluster

PIECE = 1 << 20
TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_S


def memory_mib(pid: int, name: str) -> float:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(name)) / 1024


def main() -> None:
    mib, nodes, parts = (int(value) for value in (*sys.argv[1:], *("64", "3", "1")[len(sys.argv) - 1 :]))
    # The default block cache follows the machine's memory, and would hide what a transfer itself takes.
    with LocalCluster(nodes, settings={"block-cache-bytes": "64MiB"}) as cluster, Client(cluster.urls) as client:
        info = client.create_database("shop", {"parts": parts} if parts > 1 else {}).info()
        print(f"{nodes} nodes, {parts} parts, database {info['group']}")
        connection = http.client.HTTPConnection(cluster.url("n1").removeprefix("http://"), timeout=60)
        path = "/v1/dbs/shop/files/film"

        def upload(count: int) -> None:
            content = (os.urandom(PIECE) for _ in range(count))
            connection.request("PUT", path, body=content, headers={"Content-Length": str(count * PIECE)})
            answer = connection.getresponse()
            answer.read()
            assert answer.status in (200, 201), answer.status

        def download() -> None:
            connection.request("GET", path)
            answer = connection.getresponse()
            while answer.read(PIECE):
                pass

        def measure(what: str, size_mib: float, act: object) -> None:
            pids = [cluster.pid(node) for node in cluster.nodes]
            before, started = [cpu_s(pid) for pid in pids], time.perf_counter()
            act()  # type: ignore[operator]
            took = time.perf_counter() - started
            used = [cpu_s(pid) - was for pid, was in zip(pids, before, strict=True)]
            peaks = [memory_mib(pid, "VmHWM") for pid in pids]
            print(
                f"{what}: {size_mib / took:.1f} MiB/s; processor ms per MiB: "
                f"{', '.join(f'{1000 * each / size_mib:.1f}' for each in used)}; "
                f"largest memory MiB: {', '.join(f'{peak:.0f}' for peak in peaks)}"
            )

        measure("first 4 MiB up", 4, lambda: upload(4))
        measure(f"{mib} MiB up", mib, lambda: upload(mib))
        measure(f"{mib} MiB down", mib, download)


if __name__ == "__main__":
    main()
