"""`raftdoc bench`: puts load on a cluster, and reports how it performed."""

from __future__ import annotations

import argparse
import json
import sys
from typing import TYPE_CHECKING

from raftdoc.cli.commands import Subparsers, add_command, integer_in_range, parse_database_argument, parse_path_argument
from raftdoc.cli.connection import add_connection_options, build_client_options, get_admin_client, resolve_urls
from raftdoc.limits import SHARDS_MAX
from raftdoc.tools.console import EXIT_FAILURE, EXIT_IO_ERROR, CannotRun, CommandFailed, print_error

if TYPE_CHECKING:
    from raftdoc.tools.bench.neighbours import HeavyResult
    from raftdoc.tools.bench.plan import LoadProgress

DESCRIPTION = """\
Each connection sends one request at a time. The requests write or read documents of --document-bytes, with --keys
random ids, in the database --database, which is created if it does not exist. The report names the file system of the
nodes' data, because the figures depend on it: on tmpfs, for example, an fsync costs nothing.

Use a database without other data. The requests overwrite the documents k1, k2, ... of the collection c, and some
workloads write to more collections. All that they write stays.

  put          PUT of one document, created or replaced
  get          linearizable GET of one document
  mixed        half put, half get
  bulk         POST of --batch new documents as NDJSON
  query        a query by an index that finds 20 documents
  txn          a transaction that changes two documents, in two shards if the database has several
  mixed-scan   get; in the second half of the time, --scans queries at a time also read the whole collection
  neighbours   one heavy request after the other, while small clients use the same database and another one; shows how
               long these clients had to wait, and whether a leader changed. Uses --keys, --database, --only, --json

Exit code 0: every response was good. 1: some were not (they are listed), or none came. 69: no node answers.
"""


def add_parser(commands: Subparsers) -> None:
    parser = add_command(commands, "bench", run, summary="measure rate and latency under load", description=DESCRIPTION)
    add_connection_options(parser)
    parser.add_argument(
        "--workload",
        choices=("put", "get", "mixed", "bulk", "query", "txn", "mixed-scan", "neighbours"),
        default="put",
        help="(put)",
    )
    number = integer_in_range
    for flag, parse, default, text in (
        ("--connections", number(1, 10_000), 64, "number of connections; each sends one request at a time"),
        ("--document-bytes", number(14, 16 << 20), 400, "size of a document"),
        ("--keys", number(1, 10_000_000), 100_000, "number of different ids"),
        ("--seconds", number(1, 86_400), 10, "how long"),
        ("--batch", number(1, 100_000), 1000, "documents in one request of the workload bulk"),
        ("--scans", number(1, 1000), 8, "scans at a time in the workload mixed-scan"),
        ("--seed", number(0, 1 << 62), 0, "seed for the choice of ids; 0: a different one each time"),
    ):
        metavar = flag[2:].upper().replace("-", "_")
        parser.add_argument(flag, type=parse, default=default, metavar=metavar, help=f"{text} ({default})")
    parser.add_argument(
        "--database", type=parse_database_argument, default="bench", metavar="NAME", help="database to use (bench)"
    )
    parser.add_argument(
        "--parts",
        type=number(1, SHARDS_MAX),
        metavar="PARTS",
        help="create the database with this many shards; each connection uses the documents of one shard (1)",
    )
    parser.add_argument(
        "--any-node",
        action="store_true",
        help="spread the connections over --url, for all documents, instead of using only leaders",
    )
    parser.add_argument(
        "--through",
        choices=("http", "client"),
        default="http",
        help="for put, get, mixed: send ready-made HTTP requests, or call the Python client from --connections tasks "
        "(http)",
    )
    parser.add_argument(
        "--no-fill", action="store_true", help="for all but put and bulk: do not create the documents first"
    )
    parser.add_argument(
        "--only",
        action="append",
        default=[],
        metavar="NAME",
        help="for neighbours: only this request; can be repeated (default: all)",
    )
    parser.add_argument(
        "--plot",
        type=parse_path_argument,
        metavar="FILE.svg",
        help="draw the rate, and the load of each node over time; nodes may join or leave meanwhile",
    )
    parser.add_argument("--json", action="store_true", help="print the report as JSON")


def run(arguments: argparse.Namespace) -> int:
    if arguments.workload == "neighbours":
        return _run_neighbours(arguments)
    from raftdoc.tools.bench.load import LoadFailed, run_load
    from raftdoc.tools.bench.monitor import LoadWatch
    from raftdoc.tools.bench.plan import CLIENT_WORKLOADS, LoadPlan
    from raftdoc.tools.bench.plot import plot
    from raftdoc.tools.bench.report import as_json, describe

    if arguments.through == "client" and arguments.workload not in CLIENT_WORKLOADS:
        raise CannotRun(
            f"--through client is for the workloads {', '.join(CLIENT_WORKLOADS)}, not for {arguments.workload}"
        )
    plan = LoadPlan(
        urls=resolve_urls(arguments),
        options=build_client_options(arguments),
        workload=arguments.workload,
        connections=arguments.connections,
        document_bytes=arguments.document_bytes,
        keys=arguments.keys,
        seconds=arguments.seconds,
        batch=arguments.batch,
        database=arguments.database,
        parts=arguments.parts,
        any_node=arguments.any_node,
        fill=not arguments.no_fill,
        scans=arguments.scans,
        seed=arguments.seed,
        through=arguments.through,
    )
    if arguments.plot is not None:
        try:
            # Check that the file is writable now, so that a failure does not waste a whole run.
            arguments.plot.touch()
        except OSError as error:
            raise CannotRun(f"the picture cannot be written: {error}") from None
    watch = None if arguments.plot is None else LoadWatch(get_admin_client(arguments))
    seconds: list[LoadProgress] = []

    def on_progress(progress: LoadProgress) -> None:
        seconds.append(progress)
        _show_progress(progress)

    try:
        report = run_load(plan, on_progress, watch=watch)
    except (LoadFailed, ValueError) as error:
        raise CommandFailed(str(error)) from None
    try:
        if watch is not None:
            arguments.plot.write_text(plot(seconds, watch.stop()))
    except OSError as error:
        print_error(f"the picture cannot be written: {error}")
        return EXIT_IO_ERROR
    finally:
        print(as_json(report) if arguments.json else describe(report))
    return EXIT_FAILURE if report.errors or not report.requests else 0


def _show_progress(progress: LoadProgress) -> None:
    latency = f"p50 {progress.p50_ms:7.2f} ms  p99 {progress.p99_ms:7.2f} ms"
    errors = f"  errors {progress.errors}" if progress.errors else ""
    print(f"{progress.second:5d} s  {progress.documents:8d}/s  {latency}{errors}", file=sys.stderr, flush=True)


def _run_neighbours(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.bench.neighbours import run_neighbours
    from raftdoc.tools.bench.report import as_dict, describe_neighbours

    rows = run_neighbours(
        resolve_urls(arguments),
        arguments.database,
        key_count=arguments.keys,
        only=arguments.only,
        options=build_client_options(arguments),
        on_row=_show_row,
    )
    print(json.dumps([as_dict(row) for row in rows], indent=2) if arguments.json else describe_neighbours(rows))
    return EXIT_FAILURE if any(_has_disturbed_neighbours(row) for row in rows) else 0


def _show_row(row: HeavyResult) -> None:
    worst = max(felt.silence_ms for felt in row.felt)
    print(f"{row.name}: {row.took_ms:.0f} ms, neighbours waited {worst:.0f} ms at most", file=sys.stderr, flush=True)


def _has_disturbed_neighbours(row: HeavyResult) -> bool:
    """Return whether a heavy request caused an error for one of the light clients, or a leader change."""
    return row.leaders_changed or any(felt.errors for felt in row.felt)
