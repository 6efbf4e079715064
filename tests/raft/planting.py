"""Inject a mutant into freshly imported copies of the Raft core and of this test package."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any, NamedTuple

from tests.support.planting import SourcePatch, import_with_patch

TREE = "tests.raft"
"""The test package. Its modules refer to the core, so they are re-imported together with it."""
KEPT = ("planting", "mutants")
"""The modules of the test package that are not re-imported, because they do not refer to the core."""


class Mutant(NamedTuple):
    name: str
    module: str
    old: str
    new: str
    test: str
    """A directed test that catches the mutant, as `module:function`."""
    first_seed: int | None = None
    """The first seed that caught the mutant when last measured. The test suite starts its search there, or skips the
    search if this is None.
    """


@contextmanager
def mutant_applied(mutant: Mutant) -> Iterator[None]:
    """Within this context, the core and this test package are imported afresh, with the mutant applied."""

    def should_reimport(name: str) -> bool:
        return name.startswith("raftdoc.raft") or (name.startswith(f"{TREE}.") and not name.endswith(KEPT))

    with import_with_patch(SourcePatch(f"raftdoc.raft.{mutant.module}", mutant.old, mutant.new), should_reimport):
        yield


def seed_that_catches(mutant: Mutant, seeds: Iterable[int]) -> int | None:
    """Return the first seed whose simulation violates an invariant, or None if there is no such seed."""
    with mutant_applied(mutant):
        world = import_module(f"{TREE}.world")
        for seed in seeds:
            try:
                world.RaftSimulation(seed).run()
            except AssertionError:
                return seed
    return None


def directed_test_catches(mutant: Mutant) -> bool:
    """Return whether the mutant's directed test fails on it."""
    module, function = mutant.test.split(":")
    with mutant_applied(mutant):
        test = getattr(import_module(f"{TREE}.{module}"), function)
        marks = [mark for mark in getattr(test, "pytestmark", ()) if mark.name == "parametrize"]
        for arguments in _arguments(marks):
            try:
                test(**arguments)
            except AssertionError:
                return True
    return False


def _arguments(marks: list[Any]) -> list[dict[str, Any]]:
    """Return the keyword arguments of every case of a parametrized test."""
    cases: list[dict[str, Any]] = [{}]
    for mark in marks:
        names = [mark.args[0]] if isinstance(mark.args[0], str) else list(mark.args[0])
        rows = [dict(zip(names, row if len(names) > 1 else (row,), strict=True)) for row in mark.args[1]]
        cases = [{**case, **row} for case in cases for row in rows]
    return cases
