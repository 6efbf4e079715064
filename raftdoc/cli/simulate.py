"""`raftdoc simulate`: runs seeded simulations of whole clusters under faults, and reports invariant violations."""

from __future__ import annotations

import argparse
import sys
from time import monotonic
from typing import TYPE_CHECKING

from raftdoc.cli.commands import Subparsers, add_command, integer_in_range, parse_path_argument
from raftdoc.tools.console import EXIT_FAILURE, CannotRun, CommandFailed

if TYPE_CHECKING:
    from raftdoc.simulation.seed_result import SeedResult
    from raftdoc.simulation.sweep import SweepResults

DESCRIPTION = """\
Runs a cluster in virtual time, with faults that are derived from one number, the seed. Checks every invariant after
every step, and checks what the clients saw. The same seed gives the same run on every machine with the same Python.

  raftdoc simulate --seed 7 --trace                       draw one run, with a column per node
  raftdoc simulate --seed 0 --seeds 5000 --jobs 2         run many seeds (a sweep)
  raftdoc simulate --seed 0 --seeds 5000 --resume FILE    a sweep that can be interrupted, and continues from FILE

  raftdoc simulate --level nodes --seed 0 --seeds 300     simulate whole nodes, with their tasks, timers and locks
  raftdoc simulate --level regions --seed 0 --seeds 200   the same in several regions, with changes of placement

If a seed fails, the command that repeats it is printed, and the run is reduced to the faults that are needed for the
failure.

Exit code 0: no fault was found. 1: an invariant was broken, or the sweep never met a situation that it should test.
"""
PROGRESS_INTERVAL_S = 5.0
FAILURES_SHRUNK_MAX = 3
TRACE_TAIL_LINES = 60
"""How many trailing lines of the trace to print for a failed seed when --trace is not given."""


def add_parser(commands: Subparsers) -> None:
    parser = add_command(
        commands, "simulate", run, summary="run simulated clusters under faults", description=DESCRIPTION
    )
    parser.add_argument("--seed", type=integer_in_range(0, 1 << 62), required=True, metavar="N", help="the first seed")
    parser.add_argument(
        "--seeds", type=integer_in_range(1, 1 << 31), default=1, metavar="K", help="number of seeds (1)"
    )
    parser.add_argument(
        "--level", choices=("cores", "nodes", "regions"), default="cores", help="what is simulated (cores)"
    )
    parser.add_argument("--jobs", type=integer_in_range(1, 256), default=1, metavar="J", help="processes (1)")
    parser.add_argument("--trace", action="store_true", help="draw the run; needs a single seed")
    parser.add_argument(
        "--resume",
        type=parse_path_argument,
        metavar="FILE",
        help="add the results to FILE, and skip seeds that are already in it",
    )


def run(arguments: argparse.Namespace) -> int:
    if arguments.trace and arguments.seeds > 1:
        raise CannotRun("--trace draws one seed: leave --seeds out")
    if arguments.trace:
        return _print_trace(arguments.level, arguments.seed)
    return _run_sweep(arguments)


def _print_trace(level: str, seed: int) -> int:
    from raftdoc.simulation.levels import SIMULATION_LEVELS

    result = SIMULATION_LEVELS[level].run_seed(seed, trace=True)
    print(*result.trace, sep="\n")
    print(f"seed {seed}: {result.verdict} ({result.steps} events, trace hash {result.trace_hash})")
    return 0 if result.is_ok else EXIT_FAILURE


def _run_sweep(arguments: argparse.Namespace) -> int:
    from raftdoc.simulation.sweep import WorkerDied, run_sweep

    seeds = range(arguments.seed, arguments.seed + arguments.seeds)
    progress = _Progress(len(seeds))
    try:
        found = run_sweep(arguments.level, seeds, jobs=arguments.jobs, resume=arguments.resume, on_result=progress.show)
    except (ValueError, OSError) as error:
        raise CannotRun(f"--resume: {error}") from None
    except WorkerDied as error:
        raise CommandFailed(str(error)) from None
    progress.finish(found)
    for result in found.failed:
        print(f"seed {result.seed}: {result.verdict}\n  repeat: {_format_replay_command(result)}")
    for result in found.failed[:FAILURES_SHRUNK_MAX]:
        _print_shrunk_failure(result)
    missing = found.missing_counters()
    if missing:
        print(f"this sweep does not prove much: it never met {', '.join(missing)}")
    return EXIT_FAILURE if found.failed or missing else 0


def _format_replay_command(result: SeedResult) -> str:
    return f"raftdoc simulate --level {result.level} --seed {result.seed} --trace"


def _print_shrunk_failure(result: SeedResult) -> None:
    from raftdoc.simulation.consensus.drawing import drop_repeated_heartbeats
    from raftdoc.simulation.levels import SIMULATION_LEVELS
    from raftdoc.simulation.shrink import shrink

    run_seed = SIMULATION_LEVELS[result.level].run_seed
    shrunk = shrink(result, run_seed)
    drawn = drop_repeated_heartbeats(run_seed(result.seed, suppressed=shrunk.suppressed, trace=True).trace)
    print(
        f"\nseed {result.seed}, shrunk to {len(shrunk.needed)} of {result.decision_count} fault decisions "
        f"{list(shrunk.needed)} in {shrunk.run_count} runs: {shrunk.result.verdict}"
    )
    print(*drawn[:1], *drawn[1:][-TRACE_TAIL_LINES:], sep="\n")


class _Progress:
    """Prints the progress of a sweep to stderr."""

    def __init__(self, seed_count: int) -> None:
        self._seed_count = seed_count
        self._began_s = self._shown_s = monotonic()

    def show(self, found: SweepResults) -> None:
        now_s = monotonic()
        if now_s - self._shown_s >= PROGRESS_INTERVAL_S:
            self._shown_s = now_s
            print(self._format_line(found), file=sys.stderr, flush=True)

    def finish(self, found: SweepResults) -> None:
        print(self._format_line(found))
        shown = " ".join(f"{name}={count}" for name, count in sorted(found.counters.items()))
        print(f"counters: {shown}")

    def _format_line(self, found: SweepResults) -> str:
        elapsed_s = max(monotonic() - self._began_s, 1e-9)
        fresh = found.done_count - found.resumed_count
        return (
            f"{found.done_count} of {self._seed_count} seeds, {len(found.failed)} failed, {fresh / elapsed_s:.1f} "
            f"seeds/s, {found.steps / elapsed_s:,.0f} events/s"
        )
