"""The command line: run, check, report, export, list, grid, network."""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Sequence
from pathlib import Path

from jepsen_lite.cluster import CORES_MAX
from jepsen_lite.edn import to_edn
from jepsen_lite.faults.registry import (
    FAULT_NODE_COUNTS_MIN,
    FAULTS,
    MULTICORE_FAULTS,
    OPT_IN_FAULTS,
    REGION_FAULTS,
    SOAK_FAULTS,
)
from jepsen_lite.grid import run_grid
from jepsen_lite.judge import Judgement, check_run
from jepsen_lite.month import DAYS_MAX
from jepsen_lite.network.commands import run_scenarios
from jepsen_lite.network.scenarios import SCENARIOS
from jepsen_lite.options import PACKAGE_NEMESIS, Options
from jepsen_lite.regions import REGION_COUNT_MIN
from jepsen_lite.run import delete_run_data, run
from jepsen_lite.views.report import write_report
from jepsen_lite.workloads.registry import BOUNDED_WORKLOADS, WORKLOAD_RATES, WORKLOADS
from raftdoc.simulation.checkers.verdict import CheckVerdict
from raftdoc.simulation.history import read_history

DEFAULT_RUNS_DIRECTORY = Path("jepsen-runs")
NO_NEMESIS = "none"
DEFAULT_RATE: float = Options._field_defaults["rate"]


def main(arguments: Sequence[str] | None = None) -> int:
    """Return 0 on success, 1 if a run failed its checks, and 2 for an invalid command line."""
    parser = argparse.ArgumentParser(
        prog="jepsen-lite", description="Inject faults into a raftdoc cluster, and check what it did."
    )
    commands = parser.add_subparsers(dest="command", required=True)
    _add_run_arguments(commands.add_parser("run", help="run one workload under faults"))
    check = commands.add_parser("check", help="check a run directory again, offline")
    check.add_argument("directory", type=Path)
    report = commands.add_parser("report", help="draw the pages of a run directory")
    report.add_argument("directory", type=Path)
    export = commands.add_parser("export", help="print a history in another form")
    export.add_argument("--edn", action="store_true", required=True, help="Jepsen's form")
    export.add_argument("directory", type=Path)
    grid = commands.add_parser("grid", help="run the named cells of workload and faults; continues an interrupted grid")
    grid.add_argument("cells", nargs="*", help="parts of names; none: all")
    grid.add_argument("--seconds", type=float, default=30.0)
    grid.add_argument("--seed", type=int, default=1)
    grid.add_argument("--store", type=Path, default=DEFAULT_RUNS_DIRECTORY)
    grid.add_argument("--again", action="store_true", help="run those again that were not ok")
    network = commands.add_parser("network", help="run scenarios on separate hosts, which are network namespaces")
    network.add_argument("scenarios", nargs="*", help=f"none: all of {', '.join(SCENARIOS)}")
    commands.add_parser("list", help="show workloads and faults, and what cannot be had here")
    options = parser.parse_args(arguments)
    if options.command == "run":
        return _handle_run_command(parser, options)
    if options.command == "check":
        return _print_judgement(options.directory, check_run(options.directory))
    if options.command == "report":
        print(write_report(options.directory))
        return 0
    if options.command == "export":
        for line in to_edn(read_history(options.directory / "history.jsonl")):
            print(line)
        return 0
    if options.command == "grid":
        is_ok = run_grid(
            run_and_check,
            options.store,
            seconds=options.seconds,
            seed=options.seed,
            chosen=options.cells,
            is_again=options.again,
        )
        return 0 if is_ok else 1
    if options.command == "network":
        if unknown := [name for name in options.scenarios if name not in SCENARIOS]:
            parser.error(f"no scenario {unknown[0]!r}; `network --help` shows them")
        return 0 if run_scenarios(options.scenarios or list(SCENARIOS)) else 1
    return _list_workloads_and_faults()


def _add_run_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--workload", required=True, help="a name, or several with commas between them: all at once")
    parser.add_argument(
        "--nemesis", default=NO_NEMESIS, help=f"names with commas between them, {NO_NEMESIS}, or {PACKAGE_NEMESIS}"
    )
    parser.add_argument("--seed", type=int, default=int(time.time()))
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--replicas", type=int, default=3, help="of the database; other nodes pass requests on")
    parser.add_argument("--parts", type=int, default=1, help="of the database")
    parser.add_argument(
        "--regions", default="", help="three or more names with commas between them; nodes are assigned to them in turn"
    )
    parser.add_argument("--clients", type=int, default=10)
    parser.add_argument(
        "--rate", type=float, help=f"operations a second (default: {DEFAULT_RATE:.0f}, unless the workload has its own)"
    )
    parser.add_argument("--cores", type=int, default=1, choices=range(1, CORES_MAX + 1), help="processes of each node")
    parser.add_argument("--soak", action="store_true", help="require the use of resources to level off")
    parser.add_argument(
        "--days", type=int, default=0, help="with --soak: let this many days pass on the nodes' clock; implies --locked"
    )
    parser.add_argument("--store", type=Path, default=DEFAULT_RUNS_DIRECTORY, help="where the directories of runs are")
    parser.add_argument("--locked", action="store_true", help="lock the cluster: all requests bring a token")
    parser.add_argument("--keep", action="store_true", help="keep the nodes' data also when all is well")


def _handle_run_command(parser: argparse.ArgumentParser, options: argparse.Namespace) -> int:
    regions = tuple(options.regions.split(",")) if options.regions else ()
    names = _parse_nemesis(options.nemesis, options.nodes, has_regions=bool(regions))
    workloads = options.workload.split(",")
    unknown = [name for name in workloads if name not in WORKLOADS]
    if unknown:
        parser.error(f"no workload {unknown[0]!r}; `list` shows them")
    if len(set(workloads)) < len(workloads) or len(workloads) > options.clients:
        parser.error("each workload is named once, and needs a client")
    strange = [name for name in names if name not in FAULTS]
    if strange:
        parser.error(f"no fault {strange[0]!r}; `list` shows them")
    narrow = [name for name in names if options.nodes < FAULT_NODE_COUNTS_MIN.get(name, 1)]
    if narrow:
        parser.error(f"{narrow[0]} needs {FAULT_NODE_COUNTS_MIN[narrow[0]]} nodes")
    if options.cores > 1 and not MULTICORE_FAULTS.issuperset(names):
        parser.error(f"--cores supports only the faults {', '.join(sorted(MULTICORE_FAULTS))}")
    if options.soak and not (
        BOUNDED_WORKLOADS.issuperset(workloads) and SOAK_FAULTS.issuperset(names) and options.nodes > 1
    ):
        parser.error(
            f"--soak needs several nodes, and supports only the workloads {', '.join(sorted(BOUNDED_WORKLOADS))}"
            f" and the faults {', '.join(sorted(SOAK_FAULTS))}"
        )
    if options.days and not (options.soak and 0 < options.days <= DAYS_MAX):
        parser.error(f"--days needs --soak, and a number from 1 to {DAYS_MAX}")
    _check_regions(parser, options, regions, names)
    default_rate = min(WORKLOAD_RATES.get(name, DEFAULT_RATE) for name in workloads)
    plan = Options(
        options.workload,
        names,
        options.seed,
        options.seconds,
        options.nodes,
        options.clients,
        options.rate or default_rate,
        has_packages=options.nemesis == PACKAGE_NEMESIS,
        replicas=options.replicas,
        is_locked=options.locked or options.days > 0,
        parts=options.parts,
        is_kept=options.keep,
        cores=options.cores,
        is_soak=options.soak,
        regions=regions,
        days=options.days,
    )
    directory = options.store / f"{time.strftime('%Y%m%d-%H%M%S')}-{plan.workload}-{options.nemesis}-{plan.seed}"
    return _print_judgement(directory, run_and_check(plan, directory))


def _check_regions(
    parser: argparse.ArgumentParser, options: argparse.Namespace, regions: Sequence[str], faults: Sequence[str]
) -> None:
    if not regions:
        for name in REGION_FAULTS.intersection(faults):
            parser.error(f"{name} needs --regions")
    elif not REGION_COUNT_MIN <= len(set(regions) - {""}) == len(regions) <= options.nodes:
        parser.error(f"--regions needs at least {REGION_COUNT_MIN} different names, and a node for each")
    elif options.cores > 1 or any(name.startswith("upgrade") for name in faults):
        parser.error("--regions supports neither --cores nor upgrades")


def _parse_nemesis(text: str, nodes: int, *, has_regions: bool) -> tuple[str, ...]:
    """Return the fault names. For a package, these are all faults available here with this many nodes."""
    if text == NO_NEMESIS:
        return ()
    if text != PACKAGE_NEMESIS:
        return tuple(text.split(","))
    return tuple(
        name
        for name, make in FAULTS.items()
        if name not in OPT_IN_FAULTS
        and (has_regions or name not in REGION_FAULTS)
        and make().unavailable_reason() is None
        and nodes >= FAULT_NODE_COUNTS_MIN.get(name, 1)
    )


def run_and_check(plan: Options, directory: Path) -> Judgement:
    """Run a test, check it, and write the report pages."""
    asyncio.run(run(plan, directory))
    judgement = check_run(directory)
    write_report(directory)
    if judgement.verdict is CheckVerdict.OK and not plan.is_kept:
        delete_run_data(directory)
    return judgement


def _print_judgement(directory: Path, judgement: Judgement) -> int:
    for one in judgement.reports:
        print(f"{one.verdict.value:8} {one.checker}")
        for detail in one.details:
            print(f"         {detail}")
    for trend in judgement.trends:
        print(f"         {trend}")
    print(f"{judgement.verdict.value.upper()}: {directory}")
    return 0 if judgement.verdict is CheckVerdict.OK else 1


def _list_workloads_and_faults() -> int:
    print("workloads")
    for name, make in WORKLOADS.items():
        first = (type(make()).__doc__ or "").strip().splitlines()[0]
        print(f"  {name:20} {first}")
    print("faults")
    for name, fault in FAULTS.items():
        print(f"  {name:20} {fault().unavailable_reason() or ''}".rstrip())
    return 0
