"""Smoke tests: each comparison runs briefly on a few documents, and both systems return the same results."""

from __future__ import annotations

import json
import subprocess
import sys
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from . import shop_suite
from .compare_mongodb import is_same
from .machine import ComparisonFailed, find_program, output_of, summarize
from .systems import ROOT, postgres_bin_dir


def skip_unless_installed(*programs: str, postgres: bool = False) -> None:
    try:
        for name in programs:
            find_program(name)
        if postgres:
            postgres_bin_dir()
    except ComparisonFailed as error:
        pytest.skip(str(error))


def run_comparison(name: str, port: int, *flags: object) -> subprocess.CompletedProcess[str]:
    """Run a comparison script. Tests that may run concurrently must use different ports."""
    command = [sys.executable, "-m", f"tests.benchmarks.{name}", "--documents", 200, "--port", port, *flags]
    return subprocess.run(list(map(str, command)), cwd=ROOT, capture_output=True, text=True, check=False)


def run_and_load_results(name: str, port: int, place: Path, *flags: object) -> Any:
    done = run_comparison(name, port, "--json", place / "figures.json", *flags)
    assert (done.returncode, done.stderr) == (0, "")
    return json.loads((place / "figures.json").read_text())


def systems_with_throughput(rows: dict[str, Any]) -> dict[str, list[str]]:
    """Return, for each row, the systems with a rate above zero."""
    return {row: [name for name, figures in by_name.items() if figures["rate"] > 0] for row, by_name in rows.items()}


@pytest.mark.long
@pytest.mark.processes
def test_the_mongodb_comparison_covers_every_family_and_results_match(tmp_path: Path) -> None:
    skip_unless_installed("mongod")
    only = "transaction, 1 at|^page: newest 50 of a|^client: newest 50 of a|sum by country|read all"
    figures = run_and_load_results("compare_mongodb", 31000, tmp_path, "--only", only, "--seconds", 0.1)
    assert list(figures["families"]) == ["point", "bulk", "page", "client", "report"]
    assert {name: row["fault"] for name, row in figures["rows"].items() if "fault" in row} == {}


@pytest.mark.long
@pytest.mark.processes
def test_etcd_and_postgresql_are_compared(tmp_path: Path) -> None:
    skip_unless_installed("wrk", "etcd", postgres=True)
    rows = run_and_load_results("compare", 31100, tmp_path, "--connections", 2, "--seconds", 1, "--rounds", 1)
    assert systems_with_throughput(rows) == {row: ["raftdoc", "etcd", "postgres"] for row in ("put 2", "get 2")}


@pytest.mark.processes
def test_asyncpg_is_compared(tmp_path: Path) -> None:
    pytest.importorskip("asyncpg")
    skip_unless_installed(postgres=True)
    rows = run_and_load_results("compare_python", 31200, tmp_path, "--tasks", 4, "--seconds", 0.1, "--rounds", 1)
    assert systems_with_throughput(rows) == {row: ["raftdoc", "asyncpg"] for row in ("put 4", "get 4")}


@pytest.mark.long
@pytest.mark.processes
def test_two_checkouts_are_compared(tmp_path: Path) -> None:
    flags = "--only", "get 1 client", "--seconds", 1, "--rounds", 1
    assert systems_with_throughput(run_and_load_results("compare_checkouts", 31300, tmp_path, ROOT, *flags)) == {
        "get 1 client": ["there", "here"]
    }


@pytest.mark.long
@pytest.mark.processes
def test_both_systems_are_compared_on_a_slow_disk(tmp_path: Path) -> None:
    skip_unless_installed("mongod", "cc")
    rows = run_and_load_results("compare_cold", 31600, tmp_path, "--seconds", 0.05, "--rounds", 1)
    assert [min(row["rate"].values()) > 0 for row in rows.values()] == [True] * 8


@pytest.mark.long
@pytest.mark.processes
def test_three_nodes_are_measured_on_a_slow_disk(tmp_path: Path) -> None:
    skip_unless_installed("cc")
    assert len(run_and_load_results("measure_slow_disk", 31700, tmp_path)) == 6


@pytest.mark.long
@pytest.mark.processes
def test_growth_benchmark_runs_every_step_and_reports_the_peak_memory(tmp_path: Path) -> None:
    figures = run_and_load_results("compare_growth", 31700, tmp_path, "--alone", "--memory-mib", 1024)
    assert [*figures["raftdoc"]][-1] == "drop"
    assert 0 < figures["peak_mib"] < figures["memory_mib_max"]


@pytest.mark.long
@pytest.mark.processes
def test_aged_benchmark_measures_both_systems(tmp_path: Path) -> None:
    skip_unless_installed("mongod")
    flags = "--only", "retries", "--scale", 0.02, "--mongod", "mongod", "--port", 31900, "--json", tmp_path / "rows"
    output_of([sys.executable, "-m", "tests.benchmarks.compare_aged", *flags], cwd=ROOT)
    assert [list(row) for row in json.loads((tmp_path / "rows").read_text()).values()] == [["raftdoc", "MongoDB"]] * 2


@pytest.mark.long
@pytest.mark.processes
def test_a_failover_and_a_restart_are_measured(tmp_path: Path) -> None:
    assert list(run_and_load_results("measure_failover", 32200, tmp_path, "--rounds", 1)) == ["pause_s", "restart_s"]


def test_an_outlier_shows_in_the_range_of_a_summary_and_not_in_its_median() -> None:
    assert summarize([0.5, 9.0, 0.6]) == {"median": 0.6, "min": 0.5, "max": 9.0}


@pytest.mark.extended
def test_a_missing_comparison_system_is_reported(tmp_path: Path) -> None:
    done = run_comparison("compare_mongodb", 31400, "--mongod", tmp_path / "mongod")
    assert (done.returncode, f"{tmp_path}/mongod is not installed" in done.stderr) == (1, True)


def test_result_comparison_ignores_only_rounding_date_format_and_touched_field() -> None:
    (order, *_) = shop_suite.collections(10)["orders"]
    ours = order | {"at": {"$date": "2025-01-01T00:00:00.000Z"}, "total": order["total"] * (1 + 1e-12), "touched": 1}
    assert is_same([ours], [order])
    others = [{"at": datetime(2025, 1, 2)}, {"total": 1.5}, {"lines": order["lines"] * 2}, {"more": None}]
    assert [other for other in others if is_same([ours], [order | other])] == []


@pytest.mark.long
@pytest.mark.processes
def test_contention_benchmark_keeps_its_invariants(tmp_path: Path) -> None:
    flags = "--only", "flash sale: raftdoc 4 shards", "--seconds", 0.2, "--port", 32100, "--json", tmp_path / "rows"
    output_of([sys.executable, "-m", "tests.benchmarks.compare_contention", *flags], cwd=ROOT)
    assert [row["commits"] > 0 for row in json.loads((tmp_path / "rows").read_text())] == [True] * 2


@pytest.mark.long
@pytest.mark.processes
def test_help_desk_is_measured_with_and_without_shards(tmp_path: Path) -> None:
    flags = "--tenants", 4, "--no-key", "--seconds", 0.3, "--port", 32300, "--json", tmp_path / "rows"
    scale = "--shards", "1,2", "--only", "^get|transaction"
    output_of([sys.executable, "-m", "tests.benchmarks.compare_scale", *flags, *scale], cwd=ROOT)
    assert [len(rows) for rows in json.loads((tmp_path / "rows").read_text())["raftdoc"].values()] == [5, 5]


@pytest.mark.long
@pytest.mark.processes
def test_capacity_is_measured_on_slow_machines(tmp_path: Path) -> None:
    skip_unless_installed("faketime")
    flags = "--tenants", 4, "--seconds", 1, "--rounds", 1, "--slowdown", 2, "--port", 32400, "--json", tmp_path / "rows"
    output_of([sys.executable, "-m", "tests.benchmarks.compare_capacity", *flags, "--clusters", "1x1,1x2"], cwd=ROOT)
    assert [row["failed"] for row in json.loads((tmp_path / "rows").read_text())["mix"].values()] == [0, 0]


@pytest.mark.long
@pytest.mark.processes
def test_the_floor_returns_the_same_results_as_both_databases(tmp_path: Path) -> None:
    skip_unless_installed("mongod")
    rows = run_and_load_results("compare_floor", 32500, tmp_path, "--requests", 2)
    assert [list(row) for row in rows.values()] == [["mongodb", "raftdoc", "floor"]] * 4
