"""`raftdoc bench --workload neighbours`: how much each heavy request slows down small clients."""

from __future__ import annotations

import argparse
import json
import sys
from typing import TYPE_CHECKING, Final

from raftdoc.cli.commands import EXIT_BAD_NEWS, complain, table
from raftdoc.cli.connection import options_of, urls_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdoc.tools.bench.neighbours import Row

HEAD: Final = (
    "REQUEST",
    "STATUS",
    "TOOK",
    "OTHER: PUT P99",
    "GET P99",
    "SILENCE",
    "SAME: PUT P99",
    "GET P99",
    "SILENCE",
)


def run_neighbours(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.bench.neighbours import NeighboursFailed
    from raftdoc.tools.bench.neighbours import run_neighbours as drive

    try:
        rows = drive(
            urls_of(arguments),
            arguments.database,
            key_count=arguments.keys,
            only=arguments.only,
            options=options_of(arguments),
            on_row=_show_progress,
        )
    except NeighboursFailed as error:
        complain(str(error))
        return EXIT_BAD_NEWS
    print(json.dumps([as_dict(row) for row in rows], indent=2) if arguments.json else describe(rows))
    return EXIT_BAD_NEWS if any(_is_bad(row) for row in rows) else 0


def _show_progress(row: Row) -> None:
    worst = max(felt.silence_ms for felt in row.felt)
    print(f"{row.name}: {row.took_ms:.0f} ms, neighbours waited {worst:.0f} ms at most", file=sys.stderr, flush=True)


def describe(rows: Sequence[Row]) -> str:
    """Return the report for people: times in milliseconds."""
    lines = [table(HEAD, [_cells(row) for row in rows])]
    lines += [f"{row.name}: {row.refusal}" for row in rows if row.refusal]
    lines += [f"{row.name}: A LEADER CHANGED" for row in rows if row.leaders_changed]
    lines += [
        f"{row.name}: {felt.errors} bad answers to {felt.who}" for row in rows for felt in row.felt if felt.errors
    ]
    return "\n".join(lines)


def _cells(row: Row) -> list[object]:
    cells: list[object] = [row.name, row.status or "-", f"{row.took_ms:.0f}"]
    for put, get in (row.felt[:2], row.felt[2:]):
        cells += [f"{put.p99_ms:.1f}", f"{get.p99_ms:.1f}", f"{max(put.silence_ms, get.silence_ms):.0f}"]
    return cells


def as_dict(row: Row) -> dict[str, object]:
    """Return a row as JSON has it."""
    return row._asdict() | {"felt": [felt._asdict() for felt in row.felt]}


def _is_bad(row: Row) -> bool:
    """Return whether a small client got an error because of a heavy request, or a leader changed."""
    return row.leaders_changed or any(felt.errors for felt in row.felt)
