"""Measure the transfer of a snapshot between real nodes on this machine:

    python -m tests.benchmarks.measure_snapshot [--documents 1000000] [--under-load] [--data DIR]

One of three nodes is killed, 400-byte documents are loaded until the log exceeds its budget, and the node is restarted.
The output is the receiver's log line for the installed snapshot, whose byte count covers keys and values. With
--under-load, 64 clients write through `raftdoc bench`, first with all three nodes up and then during the transfer.
"""

from __future__ import annotations

import argparse
import asyncio
import io
import os
import re
import sys
import tempfile
import time
from pathlib import Path

from tests.integration.processes import DOCS, Cluster, NodeProcess, wait_until

SMALL_LOG = ["--log-bytes-max", "64MiB"]
BULK_DOCUMENTS = 20_000
WORDS = ("amber", "birch", "cedar", "dune", "ember", "fjord", "grove", "heath", "isle", "juniper", "kelp", "larch")


def document(number: int) -> str:
    """Return a 400-byte document that compresses about as well as natural text."""
    text, state = "", number * 2654435761 % (1 << 32)
    while len(text) < 340:
        state = (state * 1103515245 + 12345) % (1 << 31)
        text += WORDS[state >> 16 & 7 | state >> 20 & 8 and 3] + format(state & 4095, "x") + " "
    return f'{{"_id":"order-{number:08d}","number":{number:8d},"text":"{text[:340]}"}}'


async def load(cluster: Cluster, node: NodeProcess, count: int) -> None:
    for start in range(0, count, BULK_DOCUMENTS):
        body = "\n".join(map(document, range(start, min(start + BULK_DOCUMENTS, count)))).encode()
        headers = {"Content-Type": "application/x-ndjson"}
        async with cluster.session.post(node.url + DOCS, data=io.BytesIO(body), headers=headers) as answer:
            assert answer.status == 200, await answer.text()
            await answer.read()


def log(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def cpu_s(node: NodeProcess) -> float:
    """Return the processor time that a node has used so far."""
    assert node.process is not None
    fields = Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def run_bench(node: NodeProcess) -> str:
    """Run `raftdoc bench` with 64 writing clients, and return its output."""
    command = [sys.executable, "-m", "raftdoc", "bench", "--url", node.url, "--connections", "64", "--seconds", "15"]
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    return output.decode()


async def measure(documents: int, directory: Path | None, *, under_load: bool) -> None:
    with tempfile.TemporaryDirectory(dir=directory) as place:
        async with Cluster.plan(Path(place), extra=SMALL_LOG) as cluster:
            await cluster.create_database("shop")
            leader = await cluster.wait_for_leader("shop")
            victim = next(node for node in cluster.nodes if node is not leader)
            if under_load:
                log("without a transfer:\n" + await run_bench(leader))
            victim.kill()
            began = time.monotonic()
            await load(cluster, leader, documents)
            log(f"loaded {documents} documents in {time.monotonic() - began:.1f} s")
            await asyncio.to_thread(time.sleep, 5)
            before = cpu_s(leader)
            victim.start()
            if under_load:
                log("with a transfer:\n" + await run_bench(leader))

            async def find_log_lines(what: str) -> list[str]:
                assert victim.process is not None
                if victim.process.poll() is not None:
                    raise RuntimeError(victim.log_path.read_text()[-3000:])
                return re.findall(rf'"snapshot {what}" group=[1-9].*', victim.log_path.read_text())

            await wait_until("the snapshot comes", lambda: find_log_lines("comes"), 100.0)
            before_receiver = cpu_s(victim)
            log((await wait_until("the state is installed", lambda: find_log_lines("installed"), 100.0))[-1])
            busy = os.getloadavg()[0]
            used = f"cpu seconds: sender {cpu_s(leader) - before:.2f}, receiver {cpu_s(victim) - before_receiver:.2f}"
            log(f"{used}; load average of the machine {busy:.1f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--documents", type=int, default=1_000_000, help="at least 200,000, to overflow the log")
    parser.add_argument("--under-load", action="store_true")
    parser.add_argument("--data", type=Path, help="directory on the file system to measure (that of temporary files)")
    arguments = parser.parse_args()
    asyncio.run(measure(arguments.documents, arguments.data, under_load=arguments.under_load))
