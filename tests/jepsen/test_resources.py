"""A soak test samples each node's resource use, and fails if it keeps growing."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from jepsen_lite.faults.fault import ANY_TARGETS, FaultContext
from jepsen_lite.resources import COST_TOLERANCES, TOLERANCES, ResourceSample, check_resources, measure_resources

from raftdoc.limits import MIB
from raftdoc.simulation.checkers.verdict import CheckVerdict

LEVELS = {"memory_bytes": 250 * MIB, "descriptors": 120, "disk_bytes": 30 * MIB}
COSTS = {"cpu_us": 30_000, "written_bytes": 50_000}
OPERATIONS_PER_SAMPLE = 24
SECONDS = 1800
DURATIONS = [(SECONDS, 0), (600, 30)]
"""The real seconds and the days on the nodes' clock, of a soak in real time and of a month."""


def samples(
    node: str = "n1", *, seconds: int = SECONDS, growing: str = "", is_restarted: bool = False
) -> list[ResourceSample]:
    """Return a sawtooth that rises for a third of the time and levels off, except for the resource that is growing."""

    def value(resource: str, time_s: int) -> int:
        trend = 3 * time_s / seconds if resource == growing else min(1, 3 * time_s / seconds)
        return int((LEVELS | COSTS)[resource] * (0.2 + trend * 0.8 + time_s % 100 / 500))

    found, totals = [], Counter[tuple[int, str]]()
    for number, time_s in enumerate(range(0, seconds, 2)):
        pid = time_s // 60 if is_restarted else 1
        totals.update({(pid, name): OPERATIONS_PER_SAMPLE * value(name, time_s) for name in COSTS})
        values = {name: value(name, time_s) for name in LEVELS} | {name: totals[pid, name] for name in COSTS}
        found.append(ResourceSample(time_s, node, pid, **values, operation_count=number * OPERATIONS_PER_SAMPLE))
    return found


@pytest.mark.parametrize(("seconds", "days"), DURATIONS)
def test_a_sawtooth_that_levels_off_after_the_warm_up_is_ok(seconds: int, days: int) -> None:
    both = [*samples(seconds=seconds), *samples("n2", seconds=seconds, is_restarted=True)]
    assert check_resources(both, days).verdict is CheckVerdict.OK


@pytest.mark.parametrize(("seconds", "days"), DURATIONS)
@pytest.mark.parametrize("resource", [*TOLERANCES, *COST_TOLERANCES])
def test_a_resource_that_keeps_growing_is_reported(resource: str, seconds: int, days: int) -> None:
    report = check_resources(samples(seconds=seconds, growing=resource), days)
    subject = "of n1" if resource in TOLERANCES else "per operation of the cluster"
    assert report.verdict is CheckVerdict.ILLEGAL
    assert [detail.partition(":")[0] for detail in report.details] == [f"{resource} {subject} does not level off"]


def test_disk_use_is_also_judged_on_a_node_that_was_restarted() -> None:
    growing = samples("n2", growing="disk_bytes", is_restarted=True)
    assert check_resources([*samples(), *growing]).verdict is CheckVerdict.ILLEGAL


def test_the_verdict_is_unknown_if_the_samples_cannot_show_a_leak() -> None:
    cases = [[], samples(seconds=600), samples(is_restarted=True), [*samples(), *samples("n2", seconds=600)]]
    cases.append([sample._replace(operation_count=0) for sample in samples()])
    assert {check_resources(case).verdict for case in cases} == {CheckVerdict.UNKNOWN}
    assert check_resources(samples(), days=3).verdict is CheckVerdict.UNKNOWN
    assert check_resources(samples(seconds=60), days=30).verdict is CheckVerdict.UNKNOWN


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_sample_includes_child_processes_and_nested_folders(tmp_path: Path) -> None:
    (tmp_path / "cores").mkdir()
    (tmp_path / "cores" / "file").write_bytes(os.urandom(MIB))

    def measure_shell(script: str) -> tuple[int, ...]:
        with subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            process.stdout.readline()
            usage = measure_resources(process.pid, tmp_path)
        assert usage is not None
        return usage

    alone, with_child = measure_shell("echo; read line"), measure_shell("sh -c 'echo; read line'; true")
    assert with_child[0] > alone[0]
    assert with_child[1] > alone[1]
    assert alone[2] >= MIB
    assert with_child[4] == len("\n")


def test_a_spared_node_is_never_a_target() -> None:
    cluster: Any = SimpleNamespace(founders=("n1", "n2", "n3"))
    observer: Any = SimpleNamespace(leader="n1")
    world = FaultContext(cluster, cluster, observer, Random(0), spared=frozenset({"n1"}))
    assert {frozenset(world.pick_targets(ANY_TARGETS)) for _ in range(100)} == {
        *map(frozenset, (["n2"], ["n3"], ["n2", "n3"]))
    }
