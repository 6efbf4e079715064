"""Short runs against real nodes, and runs of a mutated harness, which must detect its own bugs."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from jepsen_lite.resources import COST_TOLERANCES, TOLERANCES

from tests.support.long import long_case

from .harness import copy_mutated_harness, run_harness
from .recorded import healthy_recording, write_run

pytestmark = pytest.mark.processes


@pytest.mark.extended
@pytest.mark.parametrize(
    ("workload", "nemesis", "options"),
    [
        long_case("register", "kill", ()),
        ("register", "partition-leader", ("--locked",)),
        long_case("counter", "pause,clock-jump,loss", ()),
        ("set", "power-loss", ()),
        long_case("set,bank,queue,expiry", "chores", ()),
        ("duplicates", "answers-lost", ()),
        long_case("index-scan", "membership-churn", ("--locked",)),
        long_case("change-feed", "kill,partition-leader", ()),
        long_case("list-append", "pause", ()),
        long_case("bank", "term", ()),
        long_case("list-append", "moves", ("--parts", "4", "--nodes", "4")),
        long_case("duplicates", "kill", ("--parts", "3")),
        long_case("driver-snapshot,driver-serializable", "kill,splits", ()),
        long_case("tickets", "transfer", ()),
        long_case("out", "kill", ()),
        long_case("out", "partition-leader", ("--parts", "2")),
        long_case("register,sessions", "regions,placements", ("--regions", "eu,uk,us", "--nodes", "4")),
        long_case("list-append", "region-partition", ("--regions", "eu,uk,us", "--parts", "3")),
        long_case("change-feed", "region-slow,placements", ("--regions", "eu,uk,us", "--nodes", "5")),
        long_case("availability", "region-kill", ("--regions", "eu,uk,us", "--nodes", "5", "--replicas", "5")),
    ],
)
@pytest.mark.extended_cases(1)
def test_a_short_run_is_ok(tmp_path: Path, workload: str, nemesis: str, options: tuple[str, ...]) -> None:
    named = ("--workload", workload, "--nemesis", nemesis, "--seed", "1", "--seconds", "8", "--store", str(tmp_path))
    ran = run_harness("run", *named, *options)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    (directory,) = (path for path in tmp_path.iterdir() if path.is_dir())
    assert (directory / "report.html").exists()
    again = run_harness("check", str(directory))
    assert again.returncode == 0, again.stdout + again.stderr


@pytest.mark.long
def test_the_application_is_ok_with_splits_kills_and_several_cores(tmp_path: Path) -> None:
    pytest.importorskip("pymongo")
    pytest.importorskip("tantivy")
    options = ("--nemesis", "splits,kill", "--cores", "2", "--seed", "1", "--seconds", "12", "--store", str(tmp_path))
    ran = run_harness("run", "--workload", "application", *options)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    (path,) = tmp_path.glob("*/resources.json")
    assert {sample["node"] for sample in json.loads(path.read_text())} == {"n1", "n2", "n3"}


@pytest.mark.long
def test_the_application_is_ok_while_four_days_pass(tmp_path: Path) -> None:
    """The run is too short for a verdict on resources, but it measures all of them."""
    pytest.importorskip("pymongo")
    pytest.importorskip("tantivy")
    options = ("--soak", "--days", "4", "--seed", "1", "--seconds", "60", "--store", str(tmp_path))
    ran = run_harness("run", "--workload", "application", *options)
    (path,) = tmp_path.glob("*/results.json")
    verdicts = {report["checker"]: report["verdict"] for report in json.loads(path.read_text())["reports"]}
    assert {name: verdict for name, verdict in verdicts.items() if verdict != "ok"} == {"resources": "unknown"}, (
        ran.stdout
    )
    assert [name for name in (*TOLERANCES, *COST_TOLERANCES) if name not in ran.stdout] == []


@pytest.mark.extended
def test_a_history_is_exported_for_other_checkers(tmp_path: Path) -> None:
    exported = run_harness("export", "--edn", str(write_run(tmp_path / "run", healthy_recording())))
    assert exported.returncode == 0, exported.stderr
    assert ":process :nemesis" in exported.stdout


@pytest.mark.extended
def test_checker_that_drops_indeterminate_operations_fails_the_run(tmp_path: Path) -> None:
    directory = write_run(tmp_path / "run", healthy_recording())
    assert run_harness("check", str(directory)).returncode == 0
    harness = copy_mutated_harness(
        tmp_path,
        "judge.py",
        "        events_to_operations(events),\n",
        "        [one for one in events_to_operations(events) if one.type != 'info'],\n",
    )
    ran = run_harness("check", str(directory), harness=harness)
    assert ran.returncode == 1, ran.stdout + ran.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    ("module", "old", "new", "nemesis", "red"),
    [
        pytest.param(
            "clients.py",
            "        answer = await self.send(request, node)\n        shared.exchanges",
            "        answer = await self.send(request, node)\n"
            "        shared.recorder.events[invoked.index] = invoked._replace(time=shared.clock.now_ns())\n"
            "        shared.exchanges",
            "kill",
            "was recorded after its request had left",
            id="a recorder that stamps late",
        ),
        pytest.param(
            "nemesis.py",
            "value: Any = await fault.start(self._world)",
            "value: Any = None",
            "kill",
            "no node noticed kill",
            id="a nemesis that does nothing",
        ),
        pytest.param(
            "exchange.py",
            'None, "fail" if request.is_read else "info", error',
            'None, "fail", error',
            "answers-lost",
            "failed for certain, and took effect",
            id="a swallowed exception",
        ),
        pytest.param(
            "run.py",
            "while not stop.is_set():",
            "while not stop.is_set() and all(event.process >= 0 for event in self._recorder.events):",
            "kill",
            "no operation was begun during kill",
            id="clients that stop when a fault begins",
        ),
    ],
)
def test_mutated_harness_fails_the_run(tmp_path: Path, module: str, old: str, new: str, nemesis: str, red: str) -> None:
    harness = copy_mutated_harness(tmp_path, module, old, new)
    store = str(tmp_path / "runs")
    options = ("--workload", "register", "--nemesis", nemesis, "--seed", "1", "--seconds", "5", "--store", store)
    ran = run_harness("run", *options, harness=harness)
    assert ran.returncode == 1, ran.stdout + ran.stderr
    assert red in ran.stdout


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--parts", "2")])
def test_large_result_that_is_written_in_steps_fails_the_run(tmp_path: Path, options: tuple[str, ...]) -> None:
    in_steps = '{"$out" if collection == SMALL_COLLECTION else "$merge": collection}'
    harness = copy_mutated_harness(tmp_path, "workloads/outputs.py", '{"$out": collection}', in_steps)
    named = (
        "--workload",
        "out",
        "--nemesis",
        "kill",
        "--seed",
        "1",
        "--seconds",
        "8",
        "--store",
        str(tmp_path / "runs"),
    )
    ran = run_harness("run", *named, *options, harness=harness)
    assert ran.returncode == 1, ran.stdout + ran.stderr
    assert "results are mixed" in ran.stdout or "no result is whole" in ran.stdout
