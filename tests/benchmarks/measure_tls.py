"""Compare reads over HTTPS with reads over plain HTTP.

python -m tests.benchmarks.measure_tls --rounds 5 --seconds 4

One node serves each protocol. The nodes take turns, so that a slow phase of the machine affects both. The node's CPU
time per request is less sensitive to other load than the rate is.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple


class Measurement(NamedTuple):
    rate: float
    cpu_us: float
    """The node's CPU time per request."""
    p99_ms: float


async def main() -> None:
    from tests.integration.processes import Cluster
    from tests.support.certificates import Certificates, cert_path, key_path

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=4)
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--workload", default="get")
    parser.add_argument("--data", type=Path, help="where the data is written: a real disk")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=options.data) as directory:
        certificates = Certificates(Path(directory) / "certificates")
        pair = certificates.node("n1")
        files = ["--tls-cert", str(cert_path(pair)), "--tls-key", str(key_path(pair))]
        clusters = {}
        for scheme, extra in (("http", []), ("https", files)):
            (Path(directory) / scheme).mkdir()
            clusters[scheme] = cluster = Cluster.plan(Path(directory) / scheme, count=1, extra=extra)
            cluster.nodes[0].scheme = scheme
            cluster.tls = certificates.client_tls()
        load = ["--tls-ca", str(certificates.ca), "--workload", options.workload]
        load += ["--connections", str(options.connections), "--json"]
        found: dict[str, list[Measurement]] = {scheme: [] for scheme in clusters}
        async with clusters["http"], clusters["https"]:
            for number in range(options.rounds):
                for scheme, cluster in clusters.items():
                    if not number:
                        await asyncio.to_thread(measure, cluster.nodes[0], [*load, "--seconds", "1"])
                    timed = [*load, "--seconds", str(options.seconds), "--no-fill"]
                    found[scheme].append(await asyncio.to_thread(measure, cluster.nodes[0], timed))
                    print(
                        f"{scheme:5}  {found[scheme][-1].rate:8,.0f}/s  {found[scheme][-1].cpu_us:.1f} us", flush=True
                    )
    pairs = list(zip(found["http"], found["https"], strict=True))
    print(f"rate of https / http: {format_ratios([secure.rate / plain.rate for plain, secure in pairs])}")
    print(f"processor time of http / https: {format_ratios([plain.cpu_us / secure.cpu_us for plain, secure in pairs])}")


def measure(node: Any, load: list[str], token: str = "") -> Measurement:
    """Run `raftdoc bench` against a node, and return the results."""
    before_us = cpu_us(node.process.pid)
    command = [sys.executable, "-m", "raftdoc", "bench", "--url", node.url, *load]
    environment = os.environ | {"RAFTDOC_TOKEN": token}
    ended = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, check=True, env=environment)
    report = json.loads(ended.stdout)
    used_us = cpu_us(node.process.pid) - before_us
    return Measurement(report["requests_per_s"], used_us / report["requests"], report["latency_ms"]["p99"])


def cpu_us(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) * 1e6 / os.sysconf("SC_CLK_TCK")


def format_ratios(ratios: list[float]) -> str:
    return f"median {statistics.median(ratios):.2f}, from {min(ratios):.2f} to {max(ratios):.2f}"


if __name__ == "__main__":
    asyncio.run(main())
