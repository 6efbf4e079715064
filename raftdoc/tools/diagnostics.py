"""Fetches diagnostics from the nodes, and formats them as human-readable text."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, urlencode

from raftdoc.client.errors import error_of_problem
from raftdoc.tools.console import format_table

if TYPE_CHECKING:
    from raftdoc.client.control import AdminClient

ROOT: Final = "/v1/diagnostics"
BARS: Final = " ▁▂▃▄▅▆▇█"
COLUMNS: Final = 60


def request_diagnostics(
    control: AdminClient,
    path: str,
    method: str = "GET",
    body: dict[str, Any] | None = None,
    about: str | None = None,
    **query: str | None,
) -> Any:
    """Send a diagnostics request. Return the JSON of the response, or None if it has no body.

    `about` names the node that the request concerns, if it concerns only one.

    Raises:
        RaftdocError: the node rejected the request.
    """
    from raftdoc.client.control import NodeFailed

    if len(control.urls) > 1:
        # Ignore a failure here: the response to the actual request will give a more useful error.
        with suppress(NodeFailed):
            control.fetch_best_view(about or query.get("node"))
    given = urlencode({name: value for name, value in query.items() if value is not None})
    response = control.call_any_node(method, f"{ROOT}/{path}{'?' if given else ''}{given}", body)
    if response.status >= HTTPStatus.BAD_REQUEST:
        raise error_of_problem(response.status, response.json())
    return response.json() if response.body else None


def require_database(control: AdminClient, database: str) -> None:
    """Raise a `RaftdocError` if the database is missing or hidden from the user, which an
    empty list would not reveal.
    """
    response = control.call_any_node("GET", f"/v1/dbs/{quote(database, safe='')}")
    # Ignore server errors: diagnostics must work without a leader, but this request needs one.
    if HTTPStatus.BAD_REQUEST <= response.status < HTTPStatus.INTERNAL_SERVER_ERROR:
        raise error_of_problem(response.status, response.json())


def describe_health(health: Mapping[str, Any]) -> str:
    """Format the health findings, each with its advice."""
    findings = [f"{each['severity'].upper()}: {each['text']}\n  {each['help']}" for each in health["findings"]]
    return "\n".join(findings) if findings else "all is well"


def describe_history(history: Mapping[str, Any]) -> str:
    """Format the history as a table with a sparkline in each row."""
    rows = []
    for node in history["nodes"]:
        for name, numbers in node["series"].items():
            known = [number for number in numbers if number is not None]
            if known:
                rows.append(
                    (node["node"], name, _format_number(known[-1]), _format_number(max(known)), sparkline(numbers))
                )
    return format_table(("NODE", "SERIES", "NOW", "MOST", "LAST HOUR"), rows) if rows else "the nodes have just started"


def sparkline(numbers: Sequence[float | None], columns: int = COLUMNS) -> str:
    """Return a sparkline with one bar for the maximum of each section of `numbers`, or a blank if it has no data."""
    width = max(1, -(-len(numbers) // columns))
    parts = [numbers[place : place + width] for place in range(0, len(numbers), width)]
    heights = [max((number for number in part if number is not None), default=None) for part in parts]
    most = max((height for height in heights if height is not None), default=0) or 1
    return "".join(" " if each is None else BARS[max(1, round(each / most * (len(BARS) - 1)))] for each in heights)


def describe_usage(usage: Mapping[str, Any], *, is_total: bool, limit: int | None) -> str:
    """Return a table of the databases and one of the users, each with at most `limit` rows."""
    period, unit = ("total", "") if is_total else ("per_s", "/S")
    columns = [f"{name}{unit}" for name in ("REQUESTS", "DOCS READ", "DOCS WRITTEN", "BYTES IN", "BYTES OUT")]
    tables = []
    for kind in ("database", "user"):
        entries = sorted(usage[f"{kind}s"], key=lambda each: each[period]["cpu_s"] or 0, reverse=True)
        rows = [
            (each[kind] or f"(group {each['group']})", *_format_amounts(each[period], is_total=is_total))
            for each in entries[:limit]
        ]
        if rows:
            omitted = f"\n... and {len(entries) - len(rows)} more" if len(entries) > len(rows) else ""
            tables.append(format_table((kind.upper(), "CPU", *columns), rows) + omitted)
    return "\n\n".join(tables) or "no database that you may see has been used since the nodes started"


def _format_amounts(amounts: Mapping[str, Any], *, is_total: bool) -> list[str | None]:
    cpu_s = amounts["cpu_s"]
    cpu = None if cpu_s is None else f"{cpu_s:,.2f} s" if is_total else f"{100 * cpu_s:.1f} %"
    fields = ("requests", "documents_read", "documents_written", "bytes_received", "bytes_sent")
    return [cpu, *(None if amounts[field] is None else _format_number(amounts[field]) for field in fields)]


def describe_requests(requests: Sequence[Mapping[str, Any]]) -> str:
    """Return a table of the requests that are in flight."""
    rows = [
        (
            each["id"],
            _format_age(each["age_ms"]),
            each["operation"],
            _namespace(each),
            each["user"] or "-",
            _examined(each),
        )
        for each in requests
    ]
    head = ("ID", "AGE", "OPERATION", "COLLECTION", "USER", "DOCUMENTS READ")
    return format_table(head, rows) if rows else "the nodes are not working on any request"


def describe_slow(slow: Mapping[str, Any]) -> str:
    """Format a slow request, its plan and its query, each on its own line."""
    began, took, user = _local_time(slow["started_ms"]), f"{slow['took_ms']:.0f} ms", slow["user"] or "-"
    lines = ["  ".join((began, took, slow["operation"], _namespace(slow), user, slow["node"], slow["request_id"]))]
    if "trace_id" in slow:
        lines.append(f"  trace {slow['trace_id']}")
    plan = slow["plan"]
    if plan is not None:
        # A scan with a limit may stop long before the end of the collection.
        how = "without an index" if plan["access"] == "scan" else f"index {plan['index']}"
        lines.append(
            f"  read {how}, {slow['docs_examined']} documents, {slow['keys_examined']} keys; sort: {plan['sort']}"
        )
    if scatter := slow.get("scatter"):
        lines.append(f"  asked all {scatter['shards']} shards. {scatter['advice']}")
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
            "never" if each["last_used_ms"] is None else _local_time(each["last_used_ms"]),
            rules_of(each),
        )
        for each in indexes
    ]
    head = ("COLLECTION", "INDEX", "STATE", "ENTRIES", "BYTES", "USED", "LAST", "RULE")
    return format_table(head, rows) if rows else "there are no indexes that you may see"


def rules_of(index: Mapping[str, Any]) -> str:
    """Describe the rules that an index enforces besides serving queries, and which documents it covers."""
    seconds = index.get("expire_after_s")
    rules = ["unique"] * index["unique"] + [f"expires after {seconds} s"] * (seconds is not None)
    words = {"prepare_unique": "no new duplicates", "sparse": "sparse", "hidden": "hidden"}
    rules += [word for option, word in words.items() if index.get(option)]
    if index.get("partial"):
        rules.append(f"only for {json.dumps(index['partial'], ensure_ascii=False, separators=(',', ':'))}")
    return ", ".join(rules) or "-"


def _namespace(told: Mapping[str, Any]) -> str:
    return ".".join(name for name in (told["database"], told["collection"]) if name) or "-"


def _examined(told: Mapping[str, Any]) -> str:
    return "-" if told["docs_examined"] is None else str(told["docs_examined"])


def _format_age(ms: int) -> str:
    return f"{ms} ms" if ms < 1000 else f"{ms / 1000:.1f} s"


def _local_time(ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(ms / 1000))


def _format_number(number: float) -> str:
    return f"{number:,.0f}" if number >= 100 else f"{number:.3g}"
