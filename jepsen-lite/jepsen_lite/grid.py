"""The test grid: named cells, each a workload with faults, run in sequence. An interrupted grid can resume."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from jepsen_lite.faults.registry import FAULT_NODE_COUNTS_MIN, FAULTS, REGION_FAULTS
from jepsen_lite.judge import Judgement, summarize_run
from jepsen_lite.options import Options
from jepsen_lite.workloads.registry import WORKLOAD_RATES, WORKLOAD_SETTINGS, WORKLOADS

DEFAULT_NODE_COUNT: Final = 3
RESULTS_FILE: Final = "grid.jsonl"
TABLE_FILE: Final = "grid.md"
COMBINATIONS: Final = (
    ("membership", "membership-churn,partition-halves"),
    ("membership", "membership-churn,kill"),
    ("register", "snapshot-storm,kill"),
    ("duplicates", "snapshot-storm,answers-lost"),
    ("register", "pause,partition-leader"),
    ("register", "clock-jump,pause"),
    ("register", "clock-rate,partition-one-way"),
    ("register", "wall-clock-jump,partition-leader"),
    ("duplicates", "wall-clock-jump,power-loss"),
    ("counter", "clock-skew,transfer"),
    ("set", "power-loss,term"),
    ("queue", "torn-tail,partition-node"),
    ("filtered-writes", "kill,partition-leader"),
    ("counter", "disk-full,transfer"),
    ("set", "write-error,slow-sync"),
    ("unique-ids", "sync-error,partition-halves"),
    ("register", "bit-flip,latency"),
    ("set", "truncation,jitter"),
    ("index-scan", "wipe,loss"),
    ("sessions", "partition-ring,cut-frame"),
    ("long-fork", "partition-bridge,half-open"),
    ("duplicates", "partition-lasting,pause"),
    ("change-feed", "partition-link,kill"),
    ("causal-reverse", "client-half-open,partition-leader"),
    ("queries", "rolling-restart,answers-lost"),
    ("create-drop", "crash-loop,partition-one-way"),
    ("availability", "descriptors,transfer"),
    ("availability", "crash-loop"),
    ("index-scan", "membership-churn"),
    ("create-drop", "term,latency"),
    ("queries", "partition-halves"),
    ("change-feed", "snapshot-storm,partition-leader"),
    ("change-feed", "power-loss,answers-lost"),
    ("list-append", "kill,partition-halves"),
    ("read-only", "kill,partition-leader"),
    ("driver-snapshot", "kill,splits"),
    ("driver-serializable", "kill,splits"),
    ("bank", "pause,clock-jump"),
    ("tickets", "kill,chores"),
    ("tickets", "partition-leader,latency"),
    ("list-append", "upgrade,kill"),
    ("large-writes", "kill"),
    ("large-writes", "torn-tail"),
    ("large-writes", "snapshot-storm"),
    ("out", "kill"),
    ("out", "pause,partition-leader"),
    ("searches", "kill,snapshot-storm"),
    ("bank-sums", "kill,snapshot-storm"),
    ("shard-keys", "kill,splits"),
    ("application", "kill,splits"),
    ("application", "partition-leader"),
)
"""Combinations that are known to find bugs. Every fault occurs at least twice, here or on its own."""
SHARDED_COMBINATIONS: Final = (
    ("list-append", "moves,kill"),
    ("driver-snapshot", "moves,kill"),
    ("driver-serializable", "moves,kill"),
    ("set", "moves,partition-leader"),
    ("counter", "moves,pause"),
    ("duplicates", "moves,answers-lost"),
    ("index-scan", "moves,term"),
    ("bank", "moves,transfer"),
    ("change-feed", "moves,kill"),
    ("availability", "pause"),
    ("large-writes", "moves,kill"),
    ("out", "partition-leader"),
    ("searches", "moves,kill"),
    ("bank-sums", "moves,kill"),
    ("unique", "moves,kill"),
    ("unique", "pause,partition-leader"),
    ("filtered-writes", "moves,kill"),
    ("shard-keys", "moves,kill"),
    ("shard-keys", "partition-leader,splits"),
)
"""Combinations for a sharded database. In most of them its groups move. Otherwise, each group still has a node without
a replica.
"""
REGION_COMBINATIONS: Final = (
    ("register", "region-kill"),
    ("list-append", "region-partition"),
    ("sessions", "region-slow,placements"),
    ("availability", "regions"),
    ("set", "region-kill,placements"),
    ("bank", "region-partition,splits"),
    ("change-feed", "region-slow,snapshot-storm"),
    ("duplicates", "placements,splits"),
)
"""Combinations for a cluster in several regions."""
WORKLOAD_BATCHES: Final = (
    "register,set,counter,duplicates,unique-ids,queue,availability",
    "long-fork,causal-reverse,sessions,index-scan,queries,create-drop,membership",
    "list-append,read-only,bank,bank-sums,change-feed,tickets",
    "expiry,out,searches,unique,filtered-writes,shard-keys",
    "driver-snapshot,driver-serializable",
    "large-writes",
    "application",
)
"""Every workload once, in batches that run concurrently: under all region faults, and with a link cut for good."""
BATCH_CLIENTS_PER_WORKLOAD: Final = 4
REGIONS: Final = ("eu", "uk", "us")
REGION_NODE_COUNT: Final = 5
"""Enough nodes for five replicas, for read replicas, and for a placement that leaves out any one region."""
SHARDS: Final = 4
REPLICAS: Final = 3
"""The replica count of the sharded database. It is below the node count, so that groups can move."""


class GridCell(NamedTuple):
    workload: str
    nemesis: tuple[str, ...]
    parts: int = 1
    regions: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        place = self.workload if self.parts == 1 else f"{self.workload}-over-parts"
        return f"{place}{'-in-regions' if self.regions else ''}/{'+'.join(self.nemesis)}"

    @property
    def node_count(self) -> int:
        if self.regions:
            return REGION_NODE_COUNT
        return max(
            [
                DEFAULT_NODE_COUNT if self.parts == 1 else REPLICAS + 1,
                *(FAULT_NODE_COUNTS_MIN.get(name, DEFAULT_NODE_COUNT) for name in self.nemesis),
            ]
        )


def list_cells() -> list[GridCell]:
    """Return all cells: first every fault alone, cycling through the workloads, and then the combinations."""
    # A workload with its own settings runs only with the faults chosen for it. So do `out`, which is slow, and
    # those that older releases do not support.
    chosen = {*WORKLOAD_SETTINGS, "out", "searches", "unique", "filtered-writes", "read-only"}
    chosen |= {"driver-snapshot", "driver-serializable", "shard-keys"}
    workloads = [name for name in WORKLOADS if name not in chosen]
    # Only some workloads can be checked across a split.
    faults = [name for name in FAULTS if name != "splits" and name not in REGION_FAULTS]
    alone = [GridCell(workloads[at % len(workloads)], (name,)) for at, name in enumerate(faults)]
    alone += [
        GridCell(workload, ("splits",))
        for workload in ("bank", "list-append", "read-only", "change-feed", "duplicates", "unique")
    ]
    pairs = [GridCell(workload, tuple(names.split(","))) for workload, names in COMBINATIONS]
    return (
        alone
        + pairs
        + [GridCell(workload, tuple(names.split(",")), SHARDS) for workload, names in SHARDED_COMBINATIONS]
        + [GridCell(workload, tuple(names.split(",")), regions=REGIONS) for workload, names in REGION_COMBINATIONS]
        + [GridCell(workloads, ("regions", "placements"), regions=REGIONS) for workloads in WORKLOAD_BATCHES]
        + [GridCell(workloads, ("partition-lasting",)) for workloads in WORKLOAD_BATCHES]
    )


def run_grid(
    execute: Callable[[Options, Path], Judgement],
    store: Path,
    *,
    seconds: float,
    seed: int,
    chosen: Sequence[str],
    is_again: bool = False,
) -> bool:
    """Run the cells that have no result for this duration and seed. Print the table. Return whether all are ok.

    Args:
        chosen: substrings of the names of the cells to run. Empty means all cells.
        is_again: also rerun the cells that were not ok.
    """
    store.mkdir(parents=True, exist_ok=True)
    path = store / RESULTS_FILE
    done = {row["cell"]: row for row in _read_rows(path) if (row["seconds"], row["seed"]) == (seconds, seed)}
    if is_again:
        done = {name: row for name, row in done.items() if row["verdict"] == "ok"}
    wanted = [cell for cell in list_cells() if not chosen or any(part in cell.name for part in chosen)]
    for cell in wanted:
        if cell.name not in done:
            done[cell.name] = _run_cell(execute, store, cell, seconds, seed)
            with path.open("a") as file:
                file.write(json.dumps(done[cell.name]) + "\n")
        _print_row(done[cell.name])
    (store / TABLE_FILE).write_text("\n".join(_format_table([done[cell.name] for cell in wanted])) + "\n")
    verdicts = [done[cell.name]["verdict"] for cell in wanted]
    print(f"{verdicts.count('ok')} of {len(wanted)} cells are ok")
    return all(verdict == "ok" for verdict in verdicts)


def _run_cell(
    execute: Callable[[Options, Path], Judgement], store: Path, cell: GridCell, seconds: float, seed: int
) -> dict[str, Any]:
    # Put a replica on every node, because a ring of five nodes would not affect a group on only three.
    replicas = cell.node_count if cell.parts == 1 and not cell.regions else REPLICAS
    plan = Options(cell.workload, cell.nemesis, seed, seconds, cell.node_count, replicas=replicas, parts=cell.parts)
    if cell.regions or len(plan.workloads) > 1:
        clients = max(plan.clients, BATCH_CLIENTS_PER_WORKLOAD * len(plan.workloads))
        plan = plan._replace(regions=cell.regions, clients=clients, rate=WORKLOAD_RATES.get(cell.workload, plan.rate))
    directory = store / f"{time.strftime('%Y%m%d-%H%M%S')}-{cell.name.replace('/', '-')}"
    row: dict[str, Any] = {"cell": cell.name, "seconds": seconds, "seed": seed, "directory": directory.name}
    judgement = execute(plan, directory)
    bad = {one.checker: list(one.details[:3]) for one in judgement.reports if one.details}
    return {**row, **summarize_run(directory), "verdict": judgement.verdict.value, "reports": bad}


def _format_table(rows: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield the lines of a Markdown table."""
    yield "| workload | faults, and how often others noticed them | ok | failed | unknown | verdict |"
    yield "|---|---|---|---|---|---|"
    for row in rows:
        workload, _, nemesis = row["cell"].partition("/")
        seen = ", ".join(f"{name} {row['seen'].get(name, 0)}" for name in nemesis.split("+"))
        counts = " | ".join(str(row["operations"].get(type_, 0)) for type_ in ("ok", "fail", "info"))
        yield f"| {workload} | {seen} | {counts} | {row['verdict']} |"


def _read_rows(path: Path) -> Iterator[dict[str, Any]]:
    if path.exists():
        for line in path.read_text().splitlines():
            yield json.loads(line)


def _print_row(row: dict[str, Any]) -> None:
    counts = " ".join(f"{count} {type_}" for type_, count in sorted(row["operations"].items()))
    starved = f", starved for {row['starved_s']:.0f} s" if row["starved_s"] >= 1 else ""
    print(f"{row['verdict']:8} {row['cell']:52} {row['directory']} ({counts}{starved})", flush=True)
    for checker, details in row["reports"].items():
        print(f"         {checker}: {str(details)[:300]}", flush=True)
