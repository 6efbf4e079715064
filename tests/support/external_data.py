"""Locates the test data of other projects, which is not in the repository. See docs/internals/testing.md."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import pytest

VARIABLE: Final = "CONFORMANCE_DATA"
"""It has no `RAFTDOC_` prefix, because the nodes that tests start would reject it as an unknown setting."""


def find(name: str) -> Path | None:
    """Return the path of a data set, or None if it is not available."""
    if not (folder := os.environ.get(VARIABLE)):
        return None
    if not Path(folder).is_dir():
        raise NotADirectoryError(f"{VARIABLE} must name a folder, not {folder!r}")
    path = Path(folder, name)
    return path if path.exists() else None


def skip_reason(name: str) -> str:
    return f"needs {name} in the folder that {VARIABLE} names: see docs/internals/testing.md"


def find_or_skip(name: str) -> Path:
    """Return the path of a data set, or skip the test."""
    return find(name) or pytest.skip(skip_reason(name))
