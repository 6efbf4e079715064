"""Configuration shared by all tests: imports, Hypothesis profiles, and custom command-line options."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack
from functools import cache
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import pytest

from tests.support.tiers import TESTS, is_quick, mark_long_combinations, mark_long_repetitions, mark_repetitions

if TYPE_CHECKING:
    from raftdoc.testing import LocalCluster

EXTENDED_COUNT = pytest.StashKey[int]()
"""The number of collected cases that `--extended` would add to this run."""


class PlainImports(MetaPathFinder):
    """Imports raftdoc and hypothesis without pytest's assertion rewriting.

    Both ship a pytest plugin, so pytest would rewrite the assertions in all their modules. That takes seconds in every
    process, and the tested code would differ from the code that users run.
    """

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname.partition(".")[0] in {"raftdoc", "hypothesis"}:
            return PathFinder.find_spec(fullname, path, target)
        return None


sys.meta_path.insert(0, PlainImports())

# The tests start hundreds of nodes and commands. If the environment disables the bytecode cache, each of them
# recompiles raftdoc, which takes longer than the rest of its startup.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False


def pytest_configure(config: pytest.Config) -> None:
    from hypothesis import settings
    from hypothesis.internal.conjecture import providers
    from hypothesis.internal.entropy import deterministic_PRNG

    # Examples are the same in every run, so that a bad change fails for its author and not for someone else later.
    # There is no deadline, because a loaded machine can be arbitrarily slow. Speed is measured elsewhere.
    example_count = 100 if config.getoption("--long") else 33 if config.getoption("--extended") else 7
    settings.register_profile("raftdoc", max_examples=example_count, deadline=None, print_blob=True, derandomize=True)
    # To search for new bugs with random examples: pytest --hypothesis-profile=search
    settings.register_profile("search", deadline=None, print_blob=True)
    settings.load_profile("raftdoc")
    if config.getoption("--hypothesis-profile") is None:
        # Hypothesis also draws constants from the loaded modules, which vary between runs with several workers, and
        # take seconds to parse. Turn that off.
        no_constants = providers.Constants()
        providers._get_local_constants = lambda: no_constants
    # On first use, Hypothesis scans the whole heap for the referrers of its PRNG. Trigger that while the heap is small,
    # and before it is frozen: Python 3.14 omits frozen referrers.
    with deterministic_PRNG():
        pass


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_xdist_auto_num_workers() -> Generator[None, int, int]:
    """Make `-n auto` one more than the core count: many tests wait for elections, processes or a browser."""
    count = yield
    return count if "PYTEST_XDIST_AUTO_NUM_WORKERS" in os.environ else count + 1


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Collect the tests without the garbage collector, which would take a quarter of that time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Any, Any]:
    """Make each worker start collecting at a different folder.

    Otherwise, in a fresh clone, all workers would compile each module at the same time.
    """
    report = yield
    worker = getattr(collector.config, "workerinput", None)
    if worker is not None and collector.path == TESTS and report.passed:
        first = len(report.result) * int(worker["workerid"].removeprefix("gw")) // worker["workercount"]
        report.result = report.result[first:] + report.result[:first]
    return report


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip importing the folders that `--quick` excludes, which every worker would otherwise collect."""
    return True if config.getoption("--quick") and not is_quick(collection_path) else None


@pytest.hookimpl(tryfirst=True)  # `-m extended` must see the marks that are added here.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if hasattr(config, "workerinput"):
        # All workers must have the tests in the same order.
        items.sort(key=lambda item: item.path.parts[: len(TESTS.parts) + 1])
    mark_repetitions(items)
    mark_long_repetitions(items)
    mark_long_combinations(items)
    runs_long = config.getoption("--long")
    runs_extended = runs_long or config.getoption("--extended")
    for item in items:
        # Skip instead of deselecting, because with several workers the summary shows only skipped tests.
        if not runs_long and item.get_closest_marker("long"):
            item.add_marker(pytest.mark.skip(reason="takes long: give --long"))
    if not runs_extended:
        # Deselect these: there are thousands, and skipping one takes as long as running a small test.
        extended = [item for item in items if item.get_closest_marker("extended")]
        config.hook.pytest_deselected(items=extended)
        config.stash[EXTENDED_COUNT] = sum(not item.get_closest_marker("long") for item in extended)
        if hasattr(config, "workeroutput"):
            config.workeroutput["extended_count"] = config.stash[EXTENDED_COUNT]
        items[:] = [item for item in items if not item.get_closest_marker("extended")]
    # Tests that share a cluster run last, because its nodes use a tenth of a CPU while they are up.
    items.sort(key=shares_cluster)


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Take the count from a worker, because the controller collects no tests. A crashed worker reports nothing."""
    if count := getattr(node, "workeroutput", {}).get("extended_count"):
        node.config.stash[EXTENDED_COUNT] = count


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Report what this run left out. With several workers, pytest's own summary omits deselected tests."""
    if count := config.stash.get(EXTENDED_COUNT, 0):
        terminalreporter.write_line(f"{count} more cases were not run: add --extended to run them")


def shares_cluster(item: pytest.Item) -> bool:
    return "raftdoc_cluster" in getattr(item, "fixturenames", ()) and not has_one_node(item)


def has_one_node(tests: pytest.Item | pytest.Collector) -> bool:
    return tests.get_closest_marker("one_node") is not None and not tests.config.getoption("--long")


def pytest_collection_finish() -> None:
    """Freeze the ten thousand collected tests, so that the garbage collector never scans them.

    Each scan took a third of a second, and in-process nodes start an election after half of that time.
    """
    gc.freeze()
    # With this threshold, the nodes of most tests are garbage by the next collection, and so are scanned only once.
    gc.set_threshold(100_000)


def create_cluster(node_count: int) -> LocalCluster:
    # Import late, after `PlainImports` is installed.
    from tests.support.forked import ForkedCluster

    return ForkedCluster(node_count)


_running = ExitStack()


@cache
def shared_cluster() -> LocalCluster:
    _running.callback(shared_cluster.cache_clear)
    return _running.enter_context(create_cluster(3))


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Stop the shared cluster after its last test. The worker may go on to run other tests for minutes."""
    if nextitem is not None and nextitem.path != item.path and not shares_cluster(nextitem):
        _running.close()


def pytest_sessionfinish() -> None:
    _running.close()


@pytest.fixture(scope="session", autouse=True)
def isolate_user_files(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep nodes and commands away from the developer's own logins and peer secret."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CONFIG_HOME", str(tmp_path_factory.mktemp("config")))
        yield


@pytest.fixture(scope="module")
def raftdoc_cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    """Override the public fixture to use a `ForkedCluster`. The mark `one_node` selects a single node."""
    if has_one_node(request.node):
        with create_cluster(1) as cluster:
            yield cluster
    else:
        yield shared_cluster()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help="run only the folders that give a first verdict")
    parser.addoption("--extended", action="store_true", help="run the extended tests too, as .ci/run does")
    parser.addoption("--long", action="store_true", help="run the extended and the long tests too, as before a release")
    parser.addoption("--loop-seeds", type=int, default=1, help="run each test in tests/database with N timings")
    parser.addoption(
        "--update-scenarios", action="store_true", help="write the transcripts of tests/raft/scenarios anew"
    )
