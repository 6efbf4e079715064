"""Injects a bug for mutation tests, by importing fresh copies of modules with one source snippet replaced.

This way the product code needs no test switches. A snippet that does not occur exactly once raises an error.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any, NamedTuple

import raftdoc


class StaleMutation(Exception):
    """The snippet does not occur exactly once in the module. The mutation must be updated to match the code."""


class SourcePatch(NamedTuple):
    """A snippet of a module's source, and its replacement."""

    module: str
    old: str
    new: str


class _Loader(SourceFileLoader):
    """Loads a module from patched source."""

    def __init__(self, fullname: str, path: str, piece: SourcePatch) -> None:
        super().__init__(fullname, path)
        self._piece = piece

    def get_code(self, fullname: str) -> CodeType:
        path = self.get_filename(fullname)
        source, piece = self.get_data(path).decode(), self._piece
        if source.count(piece.old) != 1:
            raise StaleMutation(f"found {source.count(piece.old)} times in {path}: {piece.old}")
        return compile(source.replace(piece.old, piece.new), path, "exec", dont_inherit=True)


class _Finder(MetaPathFinder):
    def __init__(self, piece: SourcePatch) -> None:
        self._piece = piece

    def find_spec(self, fullname: str, path: Any, target: ModuleType | None = None) -> ModuleSpec | None:
        if fullname != self._piece.module:
            return None
        spec = PathFinder.find_spec(fullname, path)
        assert spec is not None
        assert spec.origin is not None
        spec.loader = _Loader(fullname, spec.origin, self._piece)
        return spec


@contextmanager
def import_with_patch(piece: SourcePatch, is_fresh: Callable[[str], bool]) -> Iterator[None]:
    """Within the context, re-import the modules selected by `is_fresh`, with `piece` applied to its module."""
    kept = {name: sys.modules.pop(name) for name in list(sys.modules) if is_fresh(name)}
    attributes = dict(vars(raftdoc))
    finder = _Finder(piece)
    sys.meta_path.insert(0, finder)
    try:
        import_module(piece.module)
        yield
    finally:
        sys.meta_path.remove(finder)
        for name in [name for name in sys.modules if is_fresh(name)]:
            del sys.modules[name]
        sys.modules.update(kept)
        vars(raftdoc).update(attributes)
