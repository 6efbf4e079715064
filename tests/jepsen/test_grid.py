"""The test grid covers every workload and fault, and resumes after an interruption."""

from __future__ import annotations

import subprocess
from collections import Counter
from pathlib import Path

import pytest
from jepsen_lite.edn import to_edn
from jepsen_lite.faults.registry import FAULTS
from jepsen_lite.grid import list_cells, run_grid
from jepsen_lite.judge import Judgement
from jepsen_lite.options import Options
from jepsen_lite.workloads.registry import WORKLOADS

from raftdoc.simulation.checkers.verdict import CheckVerdict
from raftdoc.simulation.history import HistoryRecorder

from .harness import run_harness
from .recorded import healthy_recording, write_run


def test_grid_has_at_least_sixty_uniquely_named_cells() -> None:
    names = [cell.name for cell in list_cells()]
    assert len(names) >= 60
    assert len(set(names)) == len(names)


def test_every_workload_and_every_fault_is_in_the_grid_twice() -> None:
    workloads = Counter(cell.workload for cell in list_cells())
    faults = Counter(name for cell in list_cells() for name in cell.nemesis)
    assert [name for name in WORKLOADS if workloads[name] < 2] == []
    assert [name for name in FAULTS if faults[name] < 2] == []
    assert set(faults) <= set(FAULTS)


def test_every_workload_runs_under_all_region_faults() -> None:
    cells = [cell for cell in list_cells() if cell.name.endswith("-in-regions/regions+placements")]
    assert sorted(name for cell in cells for name in cell.workload.split(",")) == sorted(WORKLOADS)


def test_interrupted_grid_resumes_with_the_next_cell(tmp_path: Path) -> None:
    ran: list[str] = []

    def execute(plan: Options, directory: Path) -> Judgement:
        ran.append(plan.nemesis[0])
        if len(ran) == 2:
            raise KeyboardInterrupt
        write_run(directory, healthy_recording())
        return Judgement(CheckVerdict.OK, [])

    chosen = ["register/kill", "set/term"]
    with pytest.raises(KeyboardInterrupt):
        run_grid(execute, tmp_path, seconds=1, seed=1, chosen=chosen)
    assert run_grid(execute, tmp_path, seconds=1, seed=1, chosen=chosen)
    assert ran == ["kill", "term", "term"]


def test_cells_that_were_not_ok_are_rerun_on_request(tmp_path: Path) -> None:
    ran: list[str] = []

    def execute(plan: Options, directory: Path) -> Judgement:
        ran.append(plan.nemesis[0])
        write_run(directory, healthy_recording())
        return Judgement(CheckVerdict.UNKNOWN if ran == ["kill"] else CheckVerdict.OK, [])

    chosen = ["register/kill", "set/term"]
    assert not run_grid(execute, tmp_path, seconds=1, seed=1, chosen=chosen)
    assert not run_grid(execute, tmp_path, seconds=1, seed=1, chosen=chosen)
    assert run_grid(execute, tmp_path, seconds=1, seed=1, chosen=chosen, is_again=True)
    assert ran == ["kill", "term", "kill"]
    assert "| register | kill 1 | 60 | 0 | 1 | ok |" in (tmp_path / "grid.md").read_text()


@pytest.mark.extended
def test_list_command_prints_all_workloads_and_faults() -> None:
    listed = run_harness("list").stdout
    assert all(name in listed for name in (*WORKLOADS, *FAULTS))


@pytest.mark.extended
@pytest.mark.parametrize(
    "arguments",
    [
        ("run", "--workload", "nothing"),
        ("run", "--workload", "set,set"),
        ("run", "--workload", "register", "--nemesis", "nothing"),
        ("run", "--workload", "register", "--nemesis", "partition-ring", "--nodes", "3"),
        ("run", "--workload", "register", "--nemesis", "pause", "--cores", "2"),
        ("run", "--workload", "set", "--soak"),
        ("run", "--workload", "application", "--days", "30"),
        ("run", "--workload", "set", "--nemesis", "region-kill"),
        ("run", "--workload", "set", "--regions", "eu,us"),
    ],
)
@pytest.mark.extended_cases(2)
def test_unknown_arguments_exit_with_a_usage_error(arguments: tuple[str, ...]) -> None:
    ran: subprocess.CompletedProcess[str] = run_harness(*arguments)
    assert ran.returncode == 2
    assert ran.stderr.startswith("usage")


def test_edn_export_matches_the_jepsen_format() -> None:
    recorder = HistoryRecorder()
    recorder.complete(recorder.invoke(5, 3, "cas", "r1", [1, None]), 9, "info", [1, None], error="timeout")
    assert list(to_edn(recorder.events)) == [
        '{:index 0, :time 5, :process 3, :type :invoke, :f :cas, :value ["r1" [1 nil]]}',
        '{:index 1, :time 9, :process 3, :type :info, :f :cas, :value ["r1" [1 nil]], :error "timeout"}',
    ]
