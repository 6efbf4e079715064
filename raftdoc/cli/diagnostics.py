"""`raftdoc diagnostics`: reports cluster health and node activity."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import quote

from raftdoc.cli.commands import Subparsers, add_group, integer_in_range
from raftdoc.cli.connection import add_admin_command, format_client_error, get_admin_client
from raftdoc.client.errors import RaftdocError
from raftdoc.tools.console import EXIT_FAILURE, CommandFailed, print_error
from raftdoc.tools.diagnostics import (
    describe_health,
    describe_history,
    describe_indexes,
    describe_requests,
    describe_slow,
    request_diagnostics,
    require_database,
)

DESCRIPTION = """\
  raftdoc diagnostics health                 say what is wrong, and what helps
  raftdoc diagnostics history                show the last hour of every node
  raftdoc diagnostics requests               list the requests that the nodes are working on
  raftdoc diagnostics cancel n1-5f3a9c1c     cancel one of them
  raftdoc diagnostics slow                   list the requests that took long, and why (--set: from when on)
  raftdoc diagnostics indexes                list all indexes, with their sizes and their use

Any node reports on all. The same is at /v1/diagnostics, and on the admin page at /ui/.
Of several addresses, the first one counts whose node reaches a majority.
"""
HEALTH_DESCRIPTION = """\
Exit code 0: nothing serious. 1: something is wrong; the output says what helps.
77: a login or a right is missing.
"""
HISTORY_DESCRIPTION = """\
One line for each number of each node: now, at most, and the last hour from left to right. A node starts anew when it
starts. docs/reference/http-diagnostics.md explains the names.
"""
REQUESTS_DESCRIPTION = """\
The oldest request comes first. The costs are those so far.
"""
CANCEL_DESCRIPTION = """\
Its client gets an error. Updates and deletions by filter, bulks and uploads end before their next step, and what was
changed stays so. Other writes are done as a whole, and cannot be cancelled.
"""
SLOW_DESCRIPTION = """\
The newest request comes first. Values are shown as ? if you may not read the collection. `explain` in `raftdoc shell`
names the index that would help a query.
"""
INDEXES_DESCRIPTION = """\
USED counts the queries on all nodes since the last node has started. An index that is not used slows down every write.
An index with a RULE is needed also if no query uses it: the rule ends when the index is dropped.
"""


def add_parser(commands: Subparsers) -> None:
    parsers = add_group(
        commands, "diagnostics", summary="say what is wrong, and what the nodes do", description=DESCRIPTION
    )
    _add_subcommand(
        parsers, "health", _run_health, "say what is wrong in the cluster, and what helps", HEALTH_DESCRIPTION
    )
    history = _add_subcommand(parsers, "history", _run_history, "show the last hour of every node", HISTORY_DESCRIPTION)
    requests = _add_subcommand(parsers, "requests", _run_requests, "list the requests in flight", REQUESTS_DESCRIPTION)
    cancel = _add_subcommand(parsers, "cancel", _run_cancel, "cancel a request", CANCEL_DESCRIPTION)
    slow = _add_subcommand(parsers, "slow", _run_slow, "list the requests that took long", SLOW_DESCRIPTION)
    indexes = _add_subcommand(parsers, "indexes", _run_indexes, "list all indexes with their use", INDEXES_DESCRIPTION)
    for each in (history, requests, slow):
        each.add_argument("--node", metavar="NODE", help="ask only this node; exit code 1 if it does not answer")
    cancel.add_argument("request", metavar="ID", help="id of the request, from `raftdoc diagnostics requests`")
    slow.add_argument(
        "--set",
        type=integer_in_range(0, 600_000),
        metavar="MS",
        help="note requests that take at least this long, on all nodes until they start again; 0: none",
    )
    indexes.add_argument("database", nargs="?", metavar="DATABASE", help="only those of this database")


def _add_subcommand(
    parsers: Subparsers, name: str, run: Callable[[argparse.Namespace], int], summary: str, description: str
) -> argparse.ArgumentParser:
    parser = add_admin_command(parsers, name, run, summary, description)
    if name != "cancel":
        parser.add_argument("--json", action="store_true", help="print the response of the node as JSON")
    return parser


def _print_response(arguments: argparse.Namespace, told: Mapping[str, Any], text: str) -> int:
    """Print a response, and return the exit code."""
    # If --node names an unreachable node, don't print the empty result, which would be misleading.
    is_silent = getattr(arguments, "node", None) in told["unreachable"]
    if arguments.json:
        print(json.dumps(told, indent=2))
    elif not is_silent:
        print(text)
    if told["unreachable"]:
        print_error(f"no answer came from {', '.join(told['unreachable'])}")
    return EXIT_FAILURE if is_silent else 0


def _run_health(arguments: argparse.Namespace) -> int:
    try:
        health = request_diagnostics(get_admin_client(arguments), "health")
    except RaftdocError as error:
        if error.code not in ("no_leader", "deadline_exceeded") or arguments.secret_file:
            raise
        raise CommandFailed(
            format_client_error(arguments, error), "to ask this node, add --secret-file with the secret of the cluster"
        ) from None
    _print_response(arguments, health, describe_health(health))
    return 0 if health["status"] == "ok" else EXIT_FAILURE


def _run_history(arguments: argparse.Namespace) -> int:
    history = request_diagnostics(get_admin_client(arguments), "history", node=arguments.node)
    return _print_response(arguments, history, describe_history(history))


def _run_requests(arguments: argparse.Namespace) -> int:
    told = request_diagnostics(get_admin_client(arguments), "requests", node=arguments.node)
    return _print_response(arguments, told, describe_requests(told["requests"]))


def _run_cancel(arguments: argparse.Namespace) -> int:
    node = arguments.request.rpartition("-")[0]
    request_diagnostics(
        get_admin_client(arguments), f"requests/{quote(arguments.request, safe='')}", "DELETE", about=node
    )
    print(f"{arguments.request} is cancelled")
    return 0


def _run_slow(arguments: argparse.Namespace) -> int:
    if arguments.set is not None:
        if arguments.node is not None:
            arguments.command_parser.error("--set is for all nodes: leave out --node")
        told = request_diagnostics(get_admin_client(arguments), "slow", "PATCH", {"slow_ms": arguments.set})
        return _print_response(
            arguments, told, f"requests are slow from {arguments.set} ms on" if arguments.set else "no slow log"
        )
    told = request_diagnostics(get_admin_client(arguments), "slow", node=arguments.node)
    if told["requests"]:
        text = "\n\n".join(map(describe_slow, told["requests"]))
    elif told["slow_ms"]:
        text = f"no request has taken {told['slow_ms']} ms or longer"
    else:
        text = "there is no slow log: --set 100 begins one"
    return _print_response(arguments, told, text)


def _run_indexes(arguments: argparse.Namespace) -> int:
    told = request_diagnostics(get_admin_client(arguments), "indexes", database=arguments.database)
    if arguments.database and not told["indexes"]:
        require_database(get_admin_client(arguments), arguments.database)
    return _print_response(arguments, told, describe_indexes(told["indexes"]))
