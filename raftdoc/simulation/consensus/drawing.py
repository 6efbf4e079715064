"""Draws a run as a text diagram, with a column per node and a line per event.

time ms     n1                  n2                  n3
1203.250    |---Vote(t3)------->|                   |          sent
1204.100    |                   X crash             |
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

COLUMN_WIDTH: Final = 22
TIME_WIDTH: Final = 12
LINES_MAX: Final = 4000
"""The maximum number of lines. The end of a run is kept, because it is the interesting part."""
TraceEvent = tuple[int, str, str, str, str]
"""(time in ns, kind, from, to, text)."""

_DISPLAYED_FIELDS: Final = (
    "term",
    "index",
    "commit_index",
    "prev_index",
    "match_index",
    "granted",
    "pre",
    "success",
    "read_round",
)
_FIELD_PATTERN: Final = re.compile(r"(\w+)=([^,()\[\]]+)")
_ENTRY_PATTERN: Final = re.compile(r"Entry\(index=(\d+), term=(\d+)")


def draw_trace(nodes: Sequence[str], trace: Sequence[TraceEvent]) -> list[str]:
    """Return the lines of the diagram."""
    if not trace:
        return []
    columns = {node: position for position, node in enumerate(nodes)}
    head = "time ms".rjust(TIME_WIDTH) + "  " + "".join(node.ljust(COLUMN_WIDTH) for node in nodes)
    lines = [head]
    if len(trace) > LINES_MAX:
        lines.append(f"... {len(trace) - LINES_MAX} earlier lines left out")
    lines += [_draw_line(columns, *one) for one in trace[-LINES_MAX:]]
    return lines


def drop_repeated_heartbeats(lines: Sequence[str]) -> list[str]:
    """Return a diagram without the heartbeats and heartbeat responses that repeat an earlier one."""
    seen: set[str] = set()
    kept = []
    for line in lines:
        said = line[TIME_WIDTH:]
        is_heartbeat = "HeartbeatResponse" in said or ("AppendEntries" in said and "[" not in said)
        if not (is_heartbeat and said in seen):
            kept.append(line)
        seen.add(said)
    return kept


def _draw_line(columns: dict[str, int], time_ns: int, kind: str, sender: str, peer: str, text: str) -> str:
    cells = "".join("|".ljust(COLUMN_WIDTH) for _ in columns)
    start, stop = columns.get(sender), columns.get(peer)
    if start is not None and stop is not None:
        body = _draw_arrow(cells, start, stop, abbreviate_repr(text), is_lost=kind == "lose")
    elif start is not None:
        body = _put_text(cells, start, f"* {kind} {abbreviate_repr(text)}")
    elif stop is not None:
        body = _put_text(cells, stop, f"* {kind} by {sender}: {text}")
    else:
        body = f"{cells} {kind} {sender} {peer} {text}"
    return f"{time_ns / 1e6:{TIME_WIDTH}.3f}  {body}".rstrip()


def _draw_arrow(cells: str, start: int, stop: int, label: str, *, is_lost: bool) -> str:
    left, right = min(start, stop) * COLUMN_WIDTH, max(start, stop) * COLUMN_WIDTH
    room = right - left - 3
    if room <= 0:
        return _put_text(cells, start, f"to itself: {label}")
    shaft = label[:room].center(room, "-")
    end = "x" if is_lost else ">" if start < stop else "<"
    drawn = f"-{shaft}{end}" if start < stop else f"{end}{shaft}-"
    rest = f"  {label}" if len(label) > room else ""
    return cells[: left + 1] + drawn + cells[left + 1 + len(drawn) :] + rest


def _put_text(cells: str, position: int, text: str) -> str:
    at = position * COLUMN_WIDTH
    return cells[:at] + text + cells[at + len(text) :]


def abbreviate_repr(text: str) -> str:
    """Return a short form of the repr of a message or a persist task."""
    name = text.split("(", 1)[0]
    if name == text:
        return text
    entries = _ENTRY_PATTERN.findall(text)
    plain = re.sub(r"entries=\(.*\)(?=, \w+=)", "", text)
    fields = [f"{field}={value}" for field, value in _FIELD_PATTERN.findall(plain) if field in _DISPLAYED_FIELDS]
    span = f" [{entries[0][0]}@{entries[0][1]}..{entries[-1][0]}@{entries[-1][1]}]" if entries else ""
    return f"{name}{span} {' '.join(dict.fromkeys(fields))}"
