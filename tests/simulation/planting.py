"""Injects a bug into the product, either for a simulator run or, as a pytest plugin, for a whole test run.

The plugin lets any test detect the bug:

    python -m pytest -p tests.simulation.planting --plant "NAME OF THE FAULT" tests/...
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import Any, NamedTuple

import pytest

from tests.support.planting import SourcePatch, import_with_patch


class InjectedBug(NamedTuple):
    name: str
    module: str
    old: str
    new: str
    level: str = "cores"
    """The simulator level that should detect the fault."""
    test: str = ""
    """A targeted test that detects the fault, as a path relative to tests/."""


class BugDetection(NamedTuple):
    seed: int
    verdict: str


@contextmanager
def inject_bug(fault: InjectedBug) -> Iterator[None]:
    """Within the context, re-import the product's modules with the fault applied."""
    with import_with_patch(SourcePatch(fault.module, fault.old, fault.new), lambda name: name.startswith("raftdoc.")):
        yield


def find_first_failing_seed(fault: InjectedBug, seeds: Sequence[int], **options: object) -> BugDetection | None:
    """Return the first seed that fails with the fault injected, or None. `options` go to `run_seed`."""
    with inject_bug(fault):
        run_seed = import_module("raftdoc.simulation.levels").SIMULATION_LEVELS[fault.level].run_seed
        for seed in seeds:
            result = run_seed(seed, **options)
            if not result.is_ok:
                return BugDetection(seed, result.verdict)
    return None


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--plant", metavar="NAME", help="plant a fault of tests.simulation.mutants for the whole run")


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Inject the fault before any test or conftest imports the product. It stays for the whole run."""
    name = early_config.known_args_namespace.plant
    if name is not None:
        known = {fault.name: fault for fault in import_module("tests.simulation.mutants").all_mutations()}
        early_config.add_cleanup(_inject_for_session(known[name]))


def pytest_configure(config: pytest.Config) -> None:
    """Turn off Hypothesis's shrinking and example database: a fault only has to be detected, and shrinking is slow."""
    if config.getoption("plant") is not None:
        # Import late, after tests/conftest.py has turned off the assertion rewriting that takes seconds.
        from hypothesis import Phase, settings

        settings.register_profile("planted", phases=(Phase.explicit, Phase.generate), database=None)
        settings.load_profile("planted")


def _inject_for_session(fault: InjectedBug) -> Any:
    context = inject_bug(fault)
    context.__enter__()
    return lambda: context.__exit__(None, None, None)
