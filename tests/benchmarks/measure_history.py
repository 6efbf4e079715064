"""Measure what history costs, on one real node.

    python -m tests.benchmarks.measure_history writes
    python -m tests.benchmarks.measure_history log --changes 1000000 --shards 2

`writes` compares the node's CPU time for writes with history and with only old documents, in alternating rounds.
`tests/database/test_call_budgets.py` limits the calls of a write without either.

`log` reads one document's history and undoes a script of 100 changes, first in a short log, and again after later
changes of other documents have made it long. It also compares the peak memory of `raftdoc undo` for two scripts, one
with ten times the changes of the other.
"""

from __future__ import annotations

import argparse
import re
import sys
import time
from collections.abc import Callable
from datetime import UTC, datetime

from raftdoc import Client, Collection, Database, undo
from raftdoc.statemachine.changes.times import FINISH_LAG_MS
from tests.benchmarks.machine import (
    ComparisonFailed,
    Machine,
    argument_parser,
    describe_spread,
    exact_cpu_s,
    output_of,
    run,
    summarize,
)
from tests.benchmarks.systems import SingleNodeRaftdoc

DOCUMENT = {"n": 0, "text": "x" * 100}
WRITTEN_DOCUMENTS = 200
SCRIPT_CHANGES = 100
FILLING_DOCUMENTS = 10_000
COMMAND_WITH_STATUS = "from raftdoc.cli.main import main; main(); print(open('/proc/self/status').read())"
"""Prints the peak memory of the command. That of `getrusage` would include the memory of the parent process."""
INCREMENT = {"$inc": {"n": 1}}
WRITES: dict[str, Callable[[Collection, int], object]] = {
    "put": lambda items, n: [items.put(id, DOCUMENT | {"n": n}) for id in range(WRITTEN_DOCUMENTS)],
    "update_one": lambda items, n: [items.update_one({"_id": id}, INCREMENT) for id in range(WRITTEN_DOCUMENTS)],
    "update_many of 200": lambda items, n: [items.update_many({}, INCREMENT) for _ in range(10)],
}


def measure_cpu_ms(node: SingleNodeRaftdoc, work: Callable[..., object], *arguments: object) -> float:
    before_s = exact_cpu_s(node.process_id)
    work(*arguments)
    return (exact_cpu_s(node.process_id) - before_s) * 1000


def fill(items: Collection, count: int) -> Collection:
    for start in range(0, count, 1000):
        items.insert_many([{"_id": id, **DOCUMENT} for id in range(start, min(count, start + 1000))])
    return items


def measure_writes(node: SingleNodeRaftdoc, client: Client, rounds: int) -> None:
    old, history = [client.create_database(name) for name in ("old", "history")]
    old.keep_changes(old=True)
    history.keep_changes(history=True)
    sides = [fill(each["items"], WRITTEN_DOCUMENTS).with_options(label="a script") for each in (old, history)]
    for name, write in WRITES.items():
        times = [[measure_cpu_ms(node, write, items, number) for items in sides] for number in range(1, rounds + 2)]
        # The first round warms up.
        ratios = [with_history / with_old for with_old, with_history in times[1:]]
        print(f"{name}: CPU time with history, relative to old documents: {describe_spread(summarize(ratios))}")


def run_script(items: Collection, label: str) -> tuple[datetime, datetime]:
    """Change all documents, and return a range of time that has no other change."""
    since = datetime.now(UTC)
    items.with_options(label=label).update_many({}, INCREMENT)
    until = datetime.now(UTC)
    time.sleep(FINISH_LAG_MS / 1000 + 0.1)
    return since, until


def measure_undo_mib(node: SingleNodeRaftdoc, database: Database, change_count: int) -> float:
    label = f"script{change_count}"
    since, _ = run_script(fill(database[label], change_count), label)
    selection = ["--label", label, "--since", since.isoformat(), "--yes"]
    output = output_of(
        [sys.executable, "-c", COMMAND_WITH_STATUS, "undo", "--url", node.url, database.name, *selection]
    )
    if database[label].count_documents({"n": 1}):
        raise ComparisonFailed(f"the undo of {label} has failed")
    return int(re.findall(r"VmHWM:\s*(\d+) kB", output)[0]) / 1024


def measure_log(node: SingleNodeRaftdoc, client: Client, arguments: argparse.Namespace) -> None:
    database = client.create_database("shop", {"parts": arguments.shards})
    database.keep_changes(history=True)
    scripted = [fill(database[name], SCRIPT_CHANGES) for name in ("warm", "short", "long")]
    ranges = [run_script(items, "script") for items in scripted]

    def measure(number: int, size: str) -> None:
        since, until = ranges[number]
        history_ms = min(measure_cpu_ms(node, scripted[number].history, id) for id in range(10))
        undo_ms = measure_cpu_ms(node, lambda: undo(database, since=since, until=until, label="script"))
        if scripted[number].count_documents({"n": 1}):
            raise ComparisonFailed("the undo has failed")
        if size:
            print(f"{size}: the node computes {history_ms:.2f} ms for a history, and {undo_ms:.0f} ms for the undo")

    measure(0, "")
    measure(1, "a short log")
    others = fill(database["others"], FILLING_DOCUMENTS)
    for _ in range(arguments.changes // FILLING_DOCUMENTS - 1):
        others.update_many({}, INCREMENT)
    measure(2, f"{arguments.changes:,} more changes, {database.info()['changes']['bytes'] >> 20} MiB")
    for count in (arguments.undone // 10, arguments.undone):
        print(f"an undo of {count:,} changes takes {measure_undo_mib(node, database, count):.0f} MiB")


def measure(machine: Machine, arguments: argparse.Namespace) -> None:
    node = SingleNodeRaftdoc(machine)
    with Client([node.url], timeout_s=300) as client:
        if arguments.subject == "writes":
            measure_writes(node, client, arguments.rounds)
        else:
            measure_log(node, client, arguments)


if __name__ == "__main__":
    parser = argument_parser(__doc__, None)
    parser.add_argument("subject", choices=("writes", "log"))
    parser.add_argument("--rounds", type=int, default=9, help="(%(default)s)")
    parser.add_argument("--changes", type=int, default=1_000_000, help="in the long log (%(default)s)")
    parser.add_argument("--shards", type=int, default=2, help="(%(default)s)")
    parser.add_argument("--undone", type=int, default=100_000, help="changes of the larger script (%(default)s)")
    run(measure, parser)
