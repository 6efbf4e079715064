"""Checks whether the libraries for columnar execution are installed, without importing them."""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from typing import Final

from raftdoc.query.reads.columnar import ColumnarEngine

REQUIRED_PACKAGES: Final = ("numpy", "pyarrow")


def _create_engine(bytes_max: int, documents_min: int) -> ColumnarEngine:
    from raftdoc.columns.engine import ColumnEngine

    return ColumnEngine(bytes_max, documents_min)


def column_engine_factory() -> Callable[[int, int], ColumnarEngine] | None:
    """Return a function that creates a node's column engine, or None if a required package is not installed."""
    return _create_engine if all(map(find_spec, REQUIRED_PACKAGES)) else None
