"""Compiles generated Python source into functions.

The source must never contain text from a user. Field names and values reach a function as variables. Besides being
safe, this lets all functions with the same structure share one compiled code object.
"""

from __future__ import annotations

import linecache
import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Any

SOURCES_MAX = 1024
"""The number of compiled sources that are cached. Compiling one costs as much as several small queries."""


def indent(lines: Sequence[str], depth: int = 1) -> list[str]:
    """Indent lines of source code by `depth` levels."""
    return [f"{'    ' * depth}{line}" for line in lines]


def compile_function(lines: Sequence[str], namespace: Mapping[str, object]) -> Callable[..., Any]:
    """Return the function that `lines` define. The first line is its `def`, and `namespace` has its free variables.

    A traceback through the function shows its source.
    """
    name = lines[0].removeprefix("def ").partition("(")[0]
    # Pass the variables through a closure, not as globals. The code object is shared, and CPython specialises it for
    # only one dictionary of globals.
    source = "\n    ".join([f"def create({', '.join(namespace)}):", *lines, f"return {name}\n"])
    return _compile_factory(source)(*namespace.values())


@lru_cache(maxsize=SOURCES_MAX)
def _compile_factory(source: str) -> Callable[..., Callable[..., Any]]:
    filename = f"<generated {blake2b(source.encode(), digest_size=8).hexdigest()}>"
    scope: dict[str, Any] = {}
    exec(compile(source, filename, "exec", dont_inherit=True), scope)
    create: Callable[..., Callable[..., Any]] = scope["create"]
    entry = linecache.cache[filename] = (len(source), None, source.splitlines(keepends=True), filename)
    # Keep the source in `linecache` until `create` is freed. Every generated function keeps `create` alive through its
    # globals.
    weakref.finalize(create, _evict_source, filename, entry)
    return create


def _evict_source(filename: str, entry: object) -> None:
    # Evict only our own entry: if the same source was compiled again, the cached entry belongs to the newer function.
    if linecache.cache.get(filename) is entry:
        del linecache.cache[filename]
