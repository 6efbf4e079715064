"""Constructs that are forbidden in the source. Each rule prevents a known kind of bug."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import pytest

from raftdoc.server.settings import SETTINGS

from .source_tree import PURE_PACKAGES, TREES, Source, calls, imports, product_sources, sources

CATCH_ALL_MODULES = [
    "raftdoc/api/dispatcher.py",
    "raftdoc/gateway/server.py",
    "raftdoc/routing/rpc/server.py",
    "raftdoc/node/background_tasks.py",
    "raftdoc/node/node.py",
]
"""Modules that may catch `Exception`: around a request, a peer RPC, a background task and the node's turn."""
READ_ONLY_IN_CONFIG = {"insecure", "secret_file"}
"""Settings that are read only in `config.py`, to validate other settings."""
ALWAYS_IN_A_TASK = {
    "raftdoc/auth/issuer_keys.py",
    "raftdoc/cluster/group_calls.py",
    "raftdoc/database/dependencies.py",
    "raftdoc/database/files/upload.py",
    "raftdoc/database/indexes/driver.py",
    "raftdoc/database/live/hub.py",
    "raftdoc/database/quotas/traffic.py",
    "raftdoc/gateway/topology/monitors.py",
}
"""Modules whose timeouts and task groups no query and no command of a transaction reaches."""
BLOCKING_SLEEP = "time.sleep"
TIMED_BENCHMARKS = (
    "tests/benchmarks/compare_scale.py",
    "tests/benchmarks/compare_capacity.py",
    "tests/benchmarks/measure_history.py",
)
"""These assert nothing about time. They measure what nodes do in an interval."""


def _handlers(source: Source, caught: str) -> Iterator[ast.ExceptHandler]:
    for node in source.nodes:
        if isinstance(node, ast.ExceptHandler) and node.type and caught in ast.unparse(node.type).split("."):
            yield node


def test_generic_exception_is_caught_only_in_allowed_modules() -> None:
    edges = [
        source.name
        for source in product_sources()
        for node in _handlers(source, "Exception")
        # Handlers that re-raise are allowed. A transaction uses one to retry the caller's function or propagate its
        # error.
        if not isinstance(node.body[-1], ast.Raise)
    ]
    assert sorted(edges) == sorted(CATCH_ALL_MODULES)


def test_no_handler_swallows_base_exception() -> None:
    swallowed = [
        f"{source.name}:{node.lineno}"
        for source in product_sources()
        for node in source.nodes
        if isinstance(node, ast.ExceptHandler)
        and (node.type is None or "BaseException" in ast.unparse(node.type))
        and not isinstance(node.body[-1], ast.Raise)
    ]
    assert swallowed == []


def test_request_gets_a_task_before_a_timeout_or_task_group() -> None:
    """A request may begin without a task (`routing.fast_path`), and these would then raise RuntimeError."""
    unguarded = [
        f"{source.name}:{node.lineno}"
        for source in product_sources()
        if source.package in ("gateway", "database", "cluster", "auth", "routing", "node")
        and source.name not in ALWAYS_IN_A_TASK
        for node in source.nodes
        if isinstance(node, ast.AsyncFunctionDef)
        and re.search(r"asyncio\.(timeout|timeout_at|TaskGroup)\(", ast.unparse(node).partition("ensure_task()")[0])
    ]
    assert unguarded == []


def test_no_timeout_can_swallow_a_cancellation() -> None:
    """Use `asyncio.timeout`, which preserves cancellation.

    In Python 3.11, `wait_for` loses a cancellation that arrives together with the result. The `total` timeout of
    aiohttp loses one that arrives together with the timeout.
    """
    swallowing = [
        f"{source.name}:{node.lineno}"
        for source in sources("raftdoc", "examples", "jepsen-lite")
        for node in source.nodes
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in {"wait_for", "ClientTimeout"}
        if ast.unparse(node).startswith(("asyncio.", "aiohttp.")) and "total=None" not in ast.unparse(node)
    ]
    assert swallowing == []


@pytest.mark.extended
def test_nothing_is_raised_within_except_star() -> None:
    """Python 3.11.2 (Debian 12) wraps such an exception in a group, which outer handlers don't catch."""
    raised = [
        f"{source.name}:{node.lineno}"
        for source in sources(*TREES, containing=r"except\*")
        for group in source.nodes
        if isinstance(group, ast.TryStar)
        for handler in group.handlers
        for node in ast.walk(handler)
        if isinstance(node, ast.Raise) and node.exc is not None
    ]
    assert raised == []


def test_environment_variables_are_read_only_in_config() -> None:
    readers = [
        source.name
        for source in sources("raftdoc", containing="environ|getenv")
        if source.name != "raftdoc/server/config.py"
        for node in source.nodes
        if isinstance(node, ast.Attribute | ast.Name) and ast.unparse(node) in {"os.environ", "os.getenv", "environ"}
    ]
    # These two uses copy the environment for a child process, and interpret no variable.
    assert readers == ["raftdoc/platform/child_processes.py"] * 2


def test_every_setting_is_used() -> None:
    read = {
        node.attr
        for source in product_sources()
        if source.name != "raftdoc/server/config.py"
        for node in source.nodes
        if isinstance(node, ast.Attribute) and ast.unparse(node.value).endswith(("settings", "tuning"))
    }
    ignored = {setting.name for setting in SETTINGS} - read - READ_ONLY_IN_CONFIG
    assert ignored == set()


def test_pure_layers_import_neither_logging_nor_telemetry() -> None:
    acting = [
        f"{source.name}:{line} {name}"
        for source in product_sources()
        if source.package in PURE_PACKAGES
        for name, line in imports(source)
        if name.split(".")[0] == "logging" or name.startswith("raftdoc.telemetry")
    ]
    assert acting == []


@pytest.mark.extended
def test_tests_do_not_call_time_sleep() -> None:
    asleep = [
        f"{source.name}:{line}"
        for source in sources("tests", containing=BLOCKING_SLEEP)
        if source.name not in TIMED_BENCHMARKS
        for name, line in calls(source)
        if name == BLOCKING_SLEEP
    ]
    assert asleep == []


@pytest.mark.extended
def test_tests_call_asyncio_sleep_only_in_polling_loops() -> None:
    outside = [
        f"{source.name}:{node.lineno}"
        for source in sources("tests", containing="asyncio.sleep")
        if source.name not in TIMED_BENCHMARKS
        for node in _walk_outside_loops(source.tree)
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "asyncio.sleep" and ast.unparse(node.args[0]) != "0"
    ]
    assert outside == []


def _walk_outside_loops(node: ast.AST) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.While | ast.For | ast.AsyncFor):
            yield child
            yield from _walk_outside_loops(child)


@pytest.mark.extended
def test_no_mock_library_is_imported() -> None:
    mocked = [
        f"{source.name}:{line} {name}"
        for source in sources(*TREES, containing="mock")
        for name, line in imports(source)
        if "mock" in name.split(".")
    ]
    assert mocked == []


@pytest.mark.extended
def test_pickle_eval_and_exec_are_not_used() -> None:
    dangerous = {"pickle", "marshal", "shelve", "dill"}
    found = [
        f"{source.name}:{line} {name}"
        for source in sources(*TREES, containing="pickle|marshal|shelve|dill")
        for name, line in imports(source)
        if name.split(".")[0] in dangerous
    ]
    found += [
        f"{source.name}:{line} {name}"
        for source in product_sources()
        for name, line in calls(source)
        # A migration is the user's own program. Generated source contains no text from a user.
        if name in {"eval", "exec"}
        and source.name not in {"raftdoc/client/migrations/files.py", "raftdoc/primitives/generated.py"}
    ]
    assert found == []


def test_replicated_json_is_serialized_only_by_json_writer() -> None:
    """Two versions of a library may format a number differently, which would make replicas diverge."""
    floors = {"access", "document", "query", "statemachine", "routing", "auth", "cluster", "database"}
    writers = [
        f"{source.name}:{line} {name}"
        for source in product_sources()
        if source.package in floors and source.name != "raftdoc/document/json_writer.py"
        for name, line in calls(source)
        if name in {"orjson.dumps", "json.dumps", "json.dump"}
    ]
    assert writers == []
