"""`raftdoc inspect`: reads the data directory of a stopped node."""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import TYPE_CHECKING

from raftdoc.cli.commands import Subparsers, add_command, integer_in_range
from raftdoc.errors import Fatal
from raftdoc.ids import GroupId, Index
from raftdoc.tools.console import EXIT_CONFIGURATION, EXIT_FAILURE, CommandFailed, print_error

if TYPE_CHECKING:
    from raftdoc.tools.recovery.stopped_node import StoppedNode

DESCRIPTION = """\
Reads the log and the state of one node as a start would, and changes nothing. The node must be stopped. Its
volume may be mounted read-only.

  raftdoc inspect raftdoc-data/n1                               the log, and every group
  raftdoc inspect raftdoc-data/n1 --entries 1 --first 40        the log entries of group 1 from index 40 on
  raftdoc inspect raftdoc-data/n1 --digest                      compares every stored byte with the digest of the state

An applied index is that of the state on disk: the next start applies the later entries of the log again.

Exit code 0: no fault was found. 1: a digest differs, so the collection that is named is damaged on this node. 65: a
checksum is wrong (only --digest reads the whole log), or the log is incomplete or does not fit the state. 78: this is
not a data directory, it or its log is an old copy, or its node is running.
"""


def add_parser(commands: Subparsers) -> None:
    parser = add_command(
        commands, "inspect", run, summary="read the data directory of a stopped node", description=DESCRIPTION
    )
    parser.add_argument("data", type=Path, metavar="DIR", help="the node's data directory")
    parser.add_argument(
        "--entries", type=integer_in_range(0, 1 << 31), metavar="GROUP", help="print the log entries of a group"
    )
    parser.add_argument(
        "--first",
        type=integer_in_range(1, 1 << 62),
        default=1,
        metavar="INDEX",
        help="the first index to print, with --entries (1)",
    )
    parser.add_argument(
        "--count",
        type=integer_in_range(1, 1 << 31),
        default=20,
        metavar="COUNT",
        help="number of entries to print (20)",
    )
    parser.add_argument("--digest", action="store_true", help="compute every digest from the stored data, and compare")
    parser.add_argument("--json", action="store_true", help="print JSON")


def run(arguments: argparse.Namespace) -> int:
    from raftdoc.server.crash import exit_code
    from raftdoc.tools.recovery.inspection import describe, find_startup_error, summary_of
    from raftdoc.tools.recovery.stopped_node import open_stopped

    try:
        with open_stopped(arguments.data) as node:
            if arguments.entries is not None:
                return _print_entries(node, GroupId(arguments.entries), Index(arguments.first), arguments.count)
            report = summary_of(node, with_digest=arguments.digest)
            fault = find_startup_error(node, with_entries=arguments.digest)
    except Fatal as error:
        print_error(f"{error.title}: {error.detail}")
        return exit_code(error)
    except OSError as error:
        print_error(str(error))
        return EXIT_CONFIGURATION
    print(json.dumps(report, indent=2) if arguments.json else describe(report))
    if fault is not None:
        print_error(f"{fault.title}: {fault.detail}")
        return exit_code(fault)
    return EXIT_FAILURE if any(group["differing"] for group in report["groups"]) else 0


def _print_entries(node: StoppedNode, group: GroupId, first: Index, count: int) -> int:
    from raftdoc.tools.recovery.stopped_node import describe_entry

    if group not in node.log.groups:
        raise CommandFailed(
            f"the log has no group {group}; it has {', '.join(map(str, sorted(node.log.groups))) or 'none'}"
        )
    shown = first - 1
    for entry in node.entries(group, first, count):
        print(describe_entry(entry))
        shown = entry.index
    left = node.log.groups[group].last_index - shown
    if left > 0:
        print_error(f"{left} more follow: use --first {shown + 1}, or a greater --count")
    return 0
