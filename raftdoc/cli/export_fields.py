"""Finds the `--fields` of an export that no document has: they may be misspelt."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from raftdoc.cli.commands import complain
from raftdoc.cli.files.table_output import value_at


def looked_for(names: set[str], documents: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Hand documents on, and take away from `names` what has a value in one of them."""
    for document in documents:
        if names:
            names -= {name for name in names if value_at(document, name.split(".")) is not None}
        yield document


def tell_missing(names: set[str], document_count: int) -> None:
    if document_count and names:
        complain(f"no document has a value in {', '.join(sorted(names))}")
