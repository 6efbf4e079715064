"""Layers import only lower layers, and importing a pure layer loads no module that does I/O."""

from __future__ import annotations

import ast
import subprocess
import sys
from graphlib import CycleError, TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

import pytest

from tests.support.long import long_case

from .source_tree import PACKAGE, PURE_PACKAGES, REPOSITORY, product_sources

FORBIDDEN_IN_PURE_LAYERS = (
    "aiohttp",
    "asyncio",
    "rocksdict",
    "uvloop",
    "raftdoc.storage.rocksdb",
    "raftdoc.storage.log",
)
PURE_FOLDERS = [name for name in PURE_PACKAGES if (PACKAGE / name).is_dir()]


def test_import_linter_contracts_hold() -> None:
    lint = Path(sys.executable).with_name("lint-imports")
    run = subprocess.run([lint, "--no-cache"], cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr


@pytest.mark.parametrize(
    "packages", [pytest.param(PURE_FOLDERS, id="all"), *(long_case([name], id=name) for name in PURE_FOLDERS)]
)
def test_importing_a_pure_layer_loads_no_io_modules(packages: list[str]) -> None:
    """One interpreter checks all layers together. The long cases show which layer loads the module."""
    modules = ", ".join(
        f"raftdoc.{package}" + ("" if path.stem == "__init__" else f".{path.stem}")
        for package in packages
        for path in sorted((PACKAGE / package).glob("*.py"))
    )
    program = f"import sys, {modules}\nprint(*sorted(set({FORBIDDEN_IN_PURE_LAYERS!r}) & set(sys.modules)))"
    run = subprocess.run([sys.executable, "-c", program], cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr
    assert run.stdout.split() == [], f"importing {modules} loads {run.stdout}"


def test_importing_raftdoc_loads_no_submodules() -> None:
    program = "import raftdoc, sys; print(*(name for name in sys.modules if name.startswith('raftdoc.')))"
    run = subprocess.run([sys.executable, "-c", program], cwd=REPOSITORY, capture_output=True, text=True, check=True)
    assert run.stdout.split() == []


def test_importing_the_server_does_not_load_aiohttp() -> None:
    """Few nodes need the HTTP client, and a slower start means longer downtime after a failure."""
    program = "import sys, raftdoc.server.server; print('aiohttp' in sys.modules)"
    run = subprocess.run([sys.executable, "-c", program], cwd=REPOSITORY, capture_output=True, text=True, check=True)
    assert run.stdout.split() == ["False"]


@pytest.mark.extended
def test_there_are_no_circular_imports() -> None:
    """Imports inside functions and under TYPE_CHECKING count too: they hide a cycle but don't remove it."""
    by_name = {
        source.name.removesuffix(".py").removesuffix("/__init__").replace("/", "."): source
        for source in product_sources()
    }
    imported: dict[str, set[str]] = {name: set() for name in by_name}
    for name, source in by_name.items():
        for node in source.nodes:
            if isinstance(node, ast.Import):
                imported[name].update(alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                package = name if source.path.stem == "__init__" else name.rpartition(".")[0]
                module = resolve_name("." * node.level + (node.module or ""), package)
                members = [f"{module}.{alias.name}" for alias in node.names]
                imported[name].update(member if member in by_name else module for member in members)
    try:
        TopologicalSorter(imported).prepare()
    except CycleError as error:
        pytest.fail(" imports ".join(reversed(error.args[1])))
