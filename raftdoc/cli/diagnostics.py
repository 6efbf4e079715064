"""`raftdoc diagnostics`: what is wrong in the cluster, and what its nodes do."""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import quote, urlencode

from raftdoc.cli.commands import EXIT_BAD_NEWS, Subparsers, add_group, complain, table, whole_number
from raftdoc.cli.connection import add_action, control_of, refusal, urls_of
from raftdoc.client.errors import RaftdocError, error_of_problem

DESCRIPTION = """\
  raftdoc diagnostics health                 say what is wrong, and what helps
  raftdoc diagnostics history                show the last hour of every node
  raftdoc diagnostics requests               list the requests that the nodes are working on
  raftdoc diagnostics cancel n1-5f3a9c1c     cancel one of them
  raftdoc diagnostics slow                   list the requests that took long, and why (--set: from when on)
  raftdoc diagnostics indexes                list all indexes, with their sizes and their use

Any node tells of all. The same is at /v1/diagnostics, and on the admin page at /ui/.
Of several addresses, the first one counts whose node reaches a majority.
"""
HEALTH = """\
Exit code 0: nothing serious. 1: something is wrong; the output says what helps.
77: a login or a right is missing.
"""
HISTORY = """\
One line for each number of each node: now, at most, and the last hour from left to right. A node begins anew when it
starts. docs/reference/http-diagnostics.md explains the names.
"""
REQUESTS = """\
The oldest request comes first. The costs are those so far.
"""
CANCEL = """\
Its client gets an error. Updates and deletions by filter, bulks and uploads end before their next step, and what was
changed stays so. Other writes are done as a whole, and cannot be cancelled.
"""
SLOW = """\
The newest request comes first. Values are shown as ? if you may not read the collection. `explain` in `raftdoc shell`
names the index that would help a query.
"""
INDEXES = """\
USED counts the queries on all nodes since the last node has started. An index that is not used slows down every write.
An index with a RULE is needed also if no query uses it: the rule ends when the index is dropped.
"""
ROOT: Final = "/v1/diagnostics"
BAD_STATUS: Final = 400
BARS: Final = " ▁▂▃▄▅▆▇█"
COLUMNS: Final = 60


def add_parser(commands: Subparsers) -> None:
    parsers = add_group(
        commands, "diagnostics", summary="say what is wrong, and what the nodes do", description=DESCRIPTION
    )
    _add(parsers, "health", _health, "say what is wrong in the cluster, and what helps", HEALTH)
    history = _add(parsers, "history", _history, "show the last hour of every node", HISTORY)
    requests = _add(parsers, "requests", _requests, "list the requests under way", REQUESTS)
    cancel = _add(parsers, "cancel", _cancel, "cancel a request", CANCEL)
    slow = _add(parsers, "slow", _slow, "list the requests that took long", SLOW)
    indexes = _add(parsers, "indexes", _indexes, "list all indexes with their use", INDEXES)
    for each in (history, requests, slow):
        each.add_argument("--node", metavar="NODE", help="ask only this node; exit code 1 if it does not answer")
    cancel.add_argument("request", metavar="ID", help="id of the request, from `raftdoc diagnostics requests`")
    slow.add_argument(
        "--set",
        type=whole_number(0, 600_000),
        metavar="MS",
        help="note requests that take at least so long, on all nodes until they start again; 0: none",
    )
    indexes.add_argument("database", nargs="?", metavar="DATABASE", help="only those of this database")


def _add(
    parsers: Subparsers, name: str, run: Callable[[argparse.Namespace], int], summary: str, description: str
) -> argparse.ArgumentParser:
    parser = add_action(parsers, name, run, summary, description)
    if name != "cancel":
        parser.add_argument("--json", action="store_true", help="print the answer of the node as JSON")
    return parser


def _ask(
    arguments: argparse.Namespace,
    path: str,
    method: str = "GET",
    body: dict[str, Any] | None = None,
    about: str | None = None,
    **query: str | None,
) -> Any:
    """Return the answer of a node; None: it has no body. `about`: the only node that the request concerns.

    Raises:
        RaftdocError: the node refuses.
    """
    from raftdoc.client.control import NodeFailed

    if len(urls_of(arguments)) > 1:
        # If the nodes refuse this, their answer to the request itself says more.
        with suppress(NodeFailed):
            control_of(arguments).best_view(about or query.get("node"))
    given = urlencode({name: value for name, value in query.items() if value is not None})
    answer = control_of(arguments).ask(method, f"{ROOT}/{path}{'?' if given else ''}{given}", body)
    if answer.status >= BAD_STATUS:
        raise error_of_problem(answer.status, answer.json())
    return answer.json() if answer.body else None


def _show(arguments: argparse.Namespace, told: Mapping[str, Any], text: str) -> int:
    """Print an answer, and return the exit code."""
    # If the only node that was asked is silent, an empty list says nothing about it.
    is_silent = getattr(arguments, "node", None) in told["unreachable"]
    if arguments.json:
        print(json.dumps(told, indent=2))
    elif not is_silent:
        print(text)
    if told["unreachable"]:
        complain(f"no answer came from {', '.join(told['unreachable'])}")
    return EXIT_BAD_NEWS if is_silent else 0


def _health(arguments: argparse.Namespace) -> int:
    try:
        health = _ask(arguments, "health")
    except RaftdocError as error:
        if error.code not in ("no_leader", "deadline_exceeded") or arguments.secret_file:
            raise
        complain(refusal(arguments, error), "to ask this node, add --secret-file with the secret of the cluster")
        return EXIT_BAD_NEWS
    _show(arguments, health, describe_health(health))
    return 0 if health["status"] == "ok" else EXIT_BAD_NEWS


def _history(arguments: argparse.Namespace) -> int:
    history = _ask(arguments, "history", node=arguments.node)
    return _show(arguments, history, describe_history(history))


def _requests(arguments: argparse.Namespace) -> int:
    told = _ask(arguments, "requests", node=arguments.node)
    rows = [
        (each["id"], _age(each["age_ms"]), each["operation"], _place(each), each["user"] or "-", _examined(each))
        for each in told["requests"]
    ]
    head = ("ID", "AGE", "OPERATION", "COLLECTION", "USER", "DOCUMENTS READ")
    return _show(arguments, told, table(head, rows) if rows else "the nodes are not working on any request")


def _cancel(arguments: argparse.Namespace) -> int:
    node = arguments.request.rpartition("-")[0]
    _ask(arguments, f"requests/{quote(arguments.request, safe='')}", "DELETE", about=node)
    print(f"{arguments.request} is cancelled")
    return 0


def _slow(arguments: argparse.Namespace) -> int:
    if arguments.set is not None:
        if arguments.node is not None:
            arguments.command_parser.error("--set is for all nodes: leave out --node")
        told = _ask(arguments, "slow", "PATCH", {"slow_ms": arguments.set})
        return _show(
            arguments, told, f"requests are slow from {arguments.set} ms on" if arguments.set else "no slow log"
        )
    told = _ask(arguments, "slow", node=arguments.node)
    if told["requests"]:
        text = "\n\n".join(map(describe_slow, told["requests"]))
    elif told["slow_ms"]:
        text = f"no request has taken {told['slow_ms']} ms or longer"
    else:
        text = "there is no slow log: --set 100 begins one"
    return _show(arguments, told, text)


def _indexes(arguments: argparse.Namespace) -> int:
    told = _ask(arguments, "indexes", database=arguments.database)
    if arguments.database and not told["indexes"]:
        _require_database(arguments)
    return _show(arguments, told, describe_indexes(told["indexes"]))


def _require_database(arguments: argparse.Namespace) -> None:
    """Raise a `RaftdocError` if the database does not exist, or is hidden from the user: its list is empty too."""
    answer = control_of(arguments).ask("GET", f"/v1/dbs/{quote(arguments.database, safe='')}")
    # Diagnostics must work without a leader, and this question needs one.
    if BAD_STATUS <= answer.status < HTTPStatus.INTERNAL_SERVER_ERROR:
        raise error_of_problem(answer.status, answer.json())


# Texts --------------------------------------------------------------------------------------------


def describe_health(health: Mapping[str, Any]) -> str:
    """Return what is wrong, in lines."""
    findings = [f"{each['severity'].upper()}: {each['text']}\n  {each['help']}" for each in health["findings"]]
    return "\n".join(findings) if findings else "all is well"


def describe_history(history: Mapping[str, Any]) -> str:
    """Return a table with a small plot in each line."""
    rows = []
    for node in history["nodes"]:
        for name, numbers in node["series"].items():
            known = [number for number in numbers if number is not None]
            if known:
                rows.append((node["node"], name, _short(known[-1]), _short(max(known)), plot(numbers)))
    return table(("NODE", "SERIES", "NOW", "MOST", "LAST HOUR"), rows) if rows else "the nodes have just started"


def plot(numbers: Sequence[float | None], columns: int = COLUMNS) -> str:
    """Return bars for the greatest number in each part of a list; a blank where there is none."""
    width = max(1, -(-len(numbers) // columns))
    parts = [numbers[place : place + width] for place in range(0, len(numbers), width)]
    heights = [max((number for number in part if number is not None), default=None) for part in parts]
    most = max((height for height in heights if height is not None), default=0) or 1
    return "".join(" " if each is None else BARS[max(1, round(each / most * (len(BARS) - 1)))] for each in heights)


def describe_slow(slow: Mapping[str, Any]) -> str:
    """Return a slow request, its plan and its query, each in a line."""
    began, took, user = _moment(slow["started_ms"]), f"{slow['took_ms']:.0f} ms", slow["user"] or "-"
    lines = ["  ".join((began, took, slow["operation"], _place(slow), user, slow["node"], slow["request_id"]))]
    plan = slow["plan"]
    if plan is not None:
        how = "all documents" if plan["access"] == "scan" else f"index {plan['index']}"
        lines.append(
            f"  read {how}, {slow['docs_examined']} documents, {slow['keys_examined']} keys; sort: {plan['sort']}"
        )
    if slow["query"] is not None:
        lines.append(f"  {json.dumps(slow['query'], ensure_ascii=False)}")
    return "\n".join(lines)


def describe_indexes(indexes: Sequence[Mapping[str, Any]]) -> str:
    """Return a table of indexes."""
    rows = [
        (
            f"{each['database']}.{each['collection']}",
            each["name"],
            each["state"],
            each["entry_count"],
            each["bytes"],
            each["use_count"],
            "never" if each["last_used_ms"] is None else _moment(each["last_used_ms"]),
            rules_of(each),
        )
        for each in indexes
    ]
    head = ("COLLECTION", "INDEX", "STATE", "ENTRIES", "BYTES", "USED", "LAST", "RULE")
    return table(head, rows) if rows else "there are no indexes that you may see"


def rules_of(index: Mapping[str, Any]) -> str:
    """Return what an index does beside serving queries, and for which documents."""
    seconds = index.get("expire_after_s")
    rules = ["unique"] * index["unique"] + [f"expires after {seconds} s"] * (seconds is not None)
    if index.get("sparse"):
        rules.append("sparse")
    if index.get("partial"):
        rules.append(f"only for {json.dumps(index['partial'], ensure_ascii=False, separators=(',', ':'))}")
    return ", ".join(rules) or "-"


def _place(told: Mapping[str, Any]) -> str:
    return ".".join(name for name in (told["database"], told["collection"]) if name) or "-"


def _examined(told: Mapping[str, Any]) -> str:
    return "-" if told["docs_examined"] is None else str(told["docs_examined"])


def _age(ms: int) -> str:
    return f"{ms} ms" if ms < 1000 else f"{ms / 1000:.1f} s"


def _moment(ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(ms / 1000))


def _short(number: float) -> str:
    return f"{number:,.0f}" if number >= 100 else f"{number:.3g}"
