"""Renders documents as an HTML table for notebooks."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Any, Final

from raftdoc.client import models
from raftdoc.client.model_types import is_model
from raftdoc.client.options import CallOptions

ROWS_MAX: Final = 20
COLUMNS_MAX: Final = 30
CELL_CHARACTERS_MAX: Final = 100


class NotebookDocuments(list[Any]):
    """A list of documents that a notebook shows as a table."""

    __slots__ = ()

    def _repr_html_(self) -> str | None:
        # The caller may have put anything into the list.
        is_table = all(isinstance(each, dict) or is_model(type(each)) for each in self[:ROWS_MAX])
        return render_html_table(self, len(self)) if is_table else None


def wrap_for_notebook(documents: list[Any], options: CallOptions) -> list[Any]:
    return NotebookDocuments(documents) if options.notebook_tables else documents


def render_html_table(documents: Sequence[Any], count: int | None = None) -> str:
    """Render the first ROWS_MAX documents as an HTML table. `count` is the total number, if it is known."""
    rows = [each if isinstance(each, dict) else models.model_to_document(each) for each in documents[:ROWS_MAX]]
    names = list(dict.fromkeys(chain.from_iterable(rows)))
    head = "".join(f"<th>{_format_cell(name)}</th>" for name in names[:COLUMNS_MAX])
    cells = ["".join(f"<td>{_format_cell(row.get(name, ''))}</td>" for name in names[:COLUMNS_MAX]) for row in rows]
    body = "".join(f"<tr>{each}</tr>" for each in cells)
    note = f"{len(rows)} document{'' if len(rows) == 1 else 's'}"
    if len(documents) > ROWS_MAX:
        note = f"The first {note}" + ("" if count is None else f" of {count:,}")
    if len(names) > COLUMNS_MAX:
        note += f", with {COLUMNS_MAX} of {len(names)} fields"
    # Jupyter would render the text between two dollar signs as a formula.
    ignored = "tex2jax_ignore mathjax_ignore"
    return f'<table class="{ignored}"><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table><p>{note}</p>'


def _format_cell(value: object) -> str:
    from html import escape

    text = str(value)
    return escape(text if len(text) <= CELL_CHARACTERS_MAX else text[: CELL_CHARACTERS_MAX - 1] + "…")
