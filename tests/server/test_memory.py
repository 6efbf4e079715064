"""Memory used by a request is returned to the operating system."""

from __future__ import annotations

import gc
import weakref
from pathlib import Path

import pytest

from raftdoc.client.blocking import Client
from raftdoc.client.errors import RaftdocError
from raftdoc.limits import MIB
from raftdoc.platform.current import system
from raftdoc.platform.linux import Linux
from raftdoc.server.memory import MemoryMonitor
from raftdoc.testing import LocalCluster

BODY_BYTES = 128 * MIB


class CyclicError(Exception):
    """An exception that forms a reference cycle with the frame that raised it."""


class LargeBody:
    """A large object that, unlike bytes, supports weak references."""

    def __init__(self) -> None:
        self.data = b"x" * BODY_BYTES


def allocate_cyclic_body(*, is_old: bool = False) -> weakref.ref[LargeBody]:
    """Allocate a large body that only a reference cycle keeps alive, and return a weak reference to it.

    If `is_old` is true, the cycle is first promoted to the garbage collector's oldest generation.
    """
    body = LargeBody()
    try:
        raise CyclicError
    except CyclicError as error:
        refusal = error
    assert refusal.__traceback__ is not None
    if is_old:
        gc.collect(0)
        gc.collect(1)
    return weakref.ref(body)


@pytest.mark.skipif(not Path("/proc/self/statm").exists(), reason="the system does not tell what a process takes")
def test_body_held_by_an_exception_cycle_is_returned_to_the_os() -> None:
    keeper = MemoryMonitor()
    before = system.resident_bytes()
    body = allocate_cyclic_body()
    keeper.release_memory()
    assert body() is None
    assert system.resident_bytes() - before < BODY_BYTES / 2


@pytest.mark.extended
@pytest.mark.skipif(not Path("/proc/self/statm").exists(), reason="the system does not tell what a process takes")
def test_large_old_generation_cycles_are_collected() -> None:
    keeper = MemoryMonitor()
    # Free the garbage of earlier tests first. It would otherwise be freed in the same step, and hide the growth.
    gc.collect()
    keeper.release_memory()
    bodies = [allocate_cyclic_body(is_old=True) for _ in range(3)]
    keeper.release_memory()
    assert all(body() is None for body in bodies)


@pytest.mark.parametrize(
    ("own", "limits", "expected"),
    [
        ("0::/", {"memory.max": 1000}, 900),
        ("0::/a/b", {"a/memory.max": 1000, "a/b/memory.max": "max", "c/memory.max": 10}, 900),
        ("0::/a/b:c", {"a/memory.max": 2000, "a/b:c/memory.max": 1000}, 900),
        ("5:cpu:/c\n4:memory:/docker/a\n0::/", {"memory/memory.limit_in_bytes": 1000}, 900),
        ("4:memory:/", {"memory/memory.limit_in_bytes": 2**63 - 4096}, None),
        ("0::/", {"memory.max": "max"}, None),
    ],
)
def test_the_default_limit_follows_the_tightest_cgroup_or_the_machine(
    tmp_path: Path, own: str, limits: dict[str, object], expected: int | None
) -> None:
    of_machine = Linux(tmp_path).usable_memory_bytes() * 9 // 10
    files = {"proc/self/cgroup": own, **{f"sys/fs/cgroup/{name}": limit for name, limit in limits.items()}}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert of_machine > 100 * MIB
    assert Linux(tmp_path).usable_memory_bytes() * 9 // 10 == (expected or of_machine)


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.skipif(not system.resident_bytes(), reason="this system does not tell how much memory a process takes")
def test_node_aborts_a_pipeline_over_its_memory_limit_and_keeps_running() -> None:
    with LocalCluster(1, settings={"memory-bytes-max": "1MiB"}) as cluster, Client(cluster.urls) as client:
        shop = client.create_database("shop")
        shop["orders"].insert_many([{"_id": id, "lines": [{}] * 1000} for id in range(2000)])
        # These 6 MB of JSON are too little to spill. A sort holds them as JSON, but a group holds two million objects.
        held = {"$group": {"_id": "$_id", "lines": {"$push": "$lines"}}}
        with pytest.raises(RaftdocError, match="its memory_bytes_max is 1 MiB") as refused:
            shop["orders"].aggregate([held, {"$out": "report"}])
        assert (refused.value.code, refused.value.outcome) == ("query_over_budget", "not_applied")
        assert shop.list_collection_names() == ["orders"]
        assert shop["orders"].aggregate([{"$count": "n"}]) == [{"n": 2000}]
