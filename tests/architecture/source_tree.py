"""The parsed Python files of the project, which the architecture tests inspect."""

from __future__ import annotations

import ast
import gc
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

REPOSITORY = Path(__file__).resolve().parents[2]
PACKAGE = REPOSITORY / "raftdoc"
LINUX_ONLY_MODULE = "raftdoc/server/cores/supervisor.py"
"""The supervisor of `--cores`, which `raftdoc serve` does not import on other systems."""
PURE_PACKAGES = ("raft", "document", "statemachine", "wire", "http", "read_sets", "query", "placement", "access")
TREES = ("raftdoc", "tests", "examples", "jepsen-lite")


class Source(NamedTuple):
    path: Path
    tree: ast.Module
    nodes: tuple[ast.AST, ...]
    """Every node of the tree. Cached because walking all files takes longer than checking them."""

    @property
    def name(self) -> str:
        return str(self.path.relative_to(REPOSITORY))

    @property
    def package(self) -> str:
        """The first directory under raftdoc/ (or the module's own name), or "" for other trees."""
        parts = self.path.relative_to(REPOSITORY).parts
        return parts[1].removesuffix(".py") if parts[0] == "raftdoc" else ""


@cache
def sources(*trees: str, named: str = "*.py", containing: str = "") -> tuple[Source, ...]:
    """Return the Python files below the named directories of the repository.

    `containing` is a regular expression. Files without a match are left out, which saves parsing them.
    """
    paths = [path for tree in trees for path in sorted((REPOSITORY / tree).rglob(named))]
    # Everything parsed here stays cached, so garbage collection frees nothing and would double the time.
    gc.disable()
    try:
        return tuple(read_source(path) for path in paths if re.search(containing, path.read_text(encoding="utf-8")))
    finally:
        gc.enable()


def clear_caches() -> None:
    """Free all cached syntax trees.

    While the trees are in memory, a full garbage collection pauses the process for a second. Such a pause makes the
    nodes of later tests in the same process elect a new leader.
    """
    for kept in (sources, read_source, _imports):
        kept.cache_clear()


def product_sources() -> tuple[Source, ...]:
    return sources("raftdoc")


@cache
def read_source(path: Path) -> Source:
    text = path.read_text(encoding="utf-8")
    tree = ast.parse(text, str(path))
    return Source(path, tree, tuple(ast.walk(tree)))


def calls(source: Source) -> Iterator[tuple[str, int]]:
    """Yield the dotted name and the line of every call."""
    for node in source.nodes:
        if isinstance(node, ast.Call):
            yield ast.unparse(node.func), node.lineno


def imports(source: Source) -> tuple[tuple[str, int], ...]:
    """Return the name and line number of every import, except those under TYPE_CHECKING."""
    return _imports(source.path)


@cache
def _imports(path: Path) -> tuple[tuple[str, int], ...]:
    return tuple(_read_imports(read_source(path)))


def _read_imports(source: Source) -> Iterator[tuple[str, int]]:
    skipped = _type_checking_lines(source.nodes)
    for node in source.nodes:
        if isinstance(node, ast.Import) and node.lineno not in skipped:
            yield from ((alias.name, node.lineno) for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and node.lineno not in skipped:
            yield from ((f"{node.module}.{alias.name}", node.lineno) for alias in node.names)


def _type_checking_lines(nodes: tuple[ast.AST, ...]) -> set[int]:
    lines: set[int] = set()
    for node in nodes:
        if isinstance(node, ast.If) and ast.unparse(node.test).endswith("TYPE_CHECKING"):
            lines.update(range(node.lineno, (node.end_lineno or node.lineno) + 1))
    return lines
