"""Helpers that read the manual's pages, and extract from the source what they must document."""

from __future__ import annotations

import ast
import importlib
import re
from functools import cache
from pathlib import Path
from typing import NamedTuple

REPOSITORY = Path(__file__).resolve().parents[2]
METRIC_MAKERS = {"counter", "gauge", "histogram", "counter_family", "gauge_family", "histogram_family"}


class SourceMetric(NamedTuple):
    name: str
    help: str
    kind: str
    labels: tuple[str, ...]


def read_page(name: str) -> str:
    """Return the text of a file, given its path from the repository root, such as `docs/guide/start.md`."""
    return (REPOSITORY / name).read_text(encoding="utf-8")


def list_pages() -> list[str]:
    """Return the path of every page under docs/, in the form that `read_page` accepts."""
    return sorted(path.relative_to(REPOSITORY).as_posix() for path in (REPOSITORY / "docs").rglob("*.md"))


def read_section(name: str, title: str) -> str:
    """Return the text under a heading of a page, with its subsections."""
    found = re.search(rf"^(#+) {re.escape(title)}\n", read_page(name), re.M)
    assert found, f"{name} has no heading {title!r}"
    # A line that begins with `#` inside a code block is a comment, not a heading.
    body = re.match(rf"(?:```.*?^```\n|(?!#{{1,{len(found[1])}}} )[^\n]*\n)*", found.string[found.end() :], re.M | re.S)
    assert body
    return body[0]


def code_blocks(text: str, language: str) -> list[str]:
    """Return the fenced code blocks of one language, in order."""
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.M | re.S)


@cache
def find_source_metrics() -> list[SourceMetric]:
    """Return every metric defined in the source by a call like `registry.counter("raftdoc_x_total", "Xes.")`."""
    found = set()
    for path in (REPOSITORY / "raftdoc").rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        if "raftdoc_" not in text:
            continue
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in METRIC_MAKERS:
                name = getattr(node.args[0], "value", None) if len(node.args) > 1 else None
                if isinstance(name, str) and re.fullmatch(r"raftdoc_\w+", name):
                    kind, _, family = node.func.attr.partition("_")
                    labels = ast.literal_eval(node.args[-1]) if family else ()
                    found.add(SourceMetric(name, _evaluate_text(node.args[1], path), kind, labels))
    return sorted(found)


def _evaluate_text(text: ast.expr, path: Path) -> str:
    """Return the value of a string in the source. An f-string may use the constants of its module."""
    if isinstance(text, ast.Constant):
        return str(text.value)
    module = importlib.import_module(".".join(path.relative_to(REPOSITORY).with_suffix("").parts))
    return str(eval(ast.unparse(text), dict(vars(module))))
