"""Tests of the Prometheus alerts and the Grafana dashboard, including the metrics and labels that they use."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
import yaml

from tests.support.forked import ForkedCluster

from .deployment import DEPLOY, load_yaml_documents

PROMTOOL = shutil.which("promtool")
OF_PROMETHEUS = {"job", "instance", "alertname"}
SAMPLE = re.compile(r"(\w+)(?:\{(.*)\})? ")
LABEL = re.compile(r'(\w+)="')
N1, N2 = 'job="raftdoc",instance="n1"', 'job="raftdoc",instance="n2"'
CRITICAL = 'count(ALERTS{severity="critical",alertstate="firing"})'
needs_promtool = pytest.mark.skipif(PROMTOOL is None, reason="needs promtool, which comes with Prometheus")


def alerts() -> dict[str, str]:
    (rules,) = load_yaml_documents("prometheus/rules.yaml")
    return {rule["alert"]: rule["expr"] for group in rules["groups"] for rule in group["rules"]}


def dashboard() -> dict[str, Any]:
    board: dict[str, Any] = json.loads((DEPLOY / "grafana" / "dashboard.json").read_text(encoding="utf-8"))
    return board


def panels() -> dict[str, str]:
    found = {}
    for panel in dashboard()["panels"]:
        for target in panel["targets"]:
            text = target["expr"].replace("$__rate_interval", "5m").replace("$job", "raftdoc")
            found[f"{panel['title']} {target['refId']}"] = text
    return found


@pytest.fixture(scope="module")
def metrics() -> Iterator[dict[str, set[str]]]:
    """The labels of each metric of a running node."""
    with ForkedCluster(nodes=2) as cluster, urlopen(cluster.url("n1") + "/metrics", timeout=60) as answer:
        found: dict[str, set[str]] = defaultdict(set)
        for line in answer.read().decode().splitlines():
            if line.startswith("# TYPE "):
                # Some metrics have no samples until there is something to report.
                found[line.split()[2]] |= set()
            elif sample := SAMPLE.match(line):
                found[sample[1]] |= set(LABEL.findall(sample[2] or ""))
        yield found


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize("expressions", [alerts, panels])
def test_alerts_and_panels_use_only_existing_metrics_and_labels(expressions: Any, metrics: dict[str, set[str]]) -> None:
    for name, expression in expressions().items():
        asked = set(re.findall(r"\braftdoc_\w+", expression)) - {"raftdoc"}
        assert asked <= metrics.keys(), name
        groups = re.findall(r"\bby \(([^)]*)\)", expression)
        labels = {label.strip() for group in groups for label in group.split(",")}
        labels |= set(re.findall(r"(\w+) *[=!]~?\"", expression))
        assert labels <= OF_PROMETHEUS.union(*[metrics[metric] for metric in asked]), name


def test_panels_do_not_overlap() -> None:
    places = [panel["gridPos"] for panel in dashboard()["panels"]]
    cells = [(x, y) for p in places for x in range(p["x"], p["x"] + p["w"]) for y in range(p["y"], p["y"] + p["h"])]
    assert len(cells) == len(set(cells))
    assert max(x for x, _ in cells) < 24


@needs_promtool
def test_prometheus_accepts_the_alerts_and_the_panels(tmp_path: Path) -> None:
    assert PROMTOOL is not None
    rules = [{"record": f"panel:{number}", "expr": text} for number, text in enumerate(panels().values())]
    (tmp_path / "panels.yaml").write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    for file in (DEPLOY / "prometheus" / "rules.yaml", tmp_path / "panels.yaml"):
        done = subprocess.run(
            [PROMTOOL, "check", "rules", str(file)], capture_output=True, text=True, timeout=60, check=False
        )
        assert done.returncode == 0, done.stderr


def check_values(folder: Path, series: dict[str, str], expression: str, by_minute: dict[int, int]) -> None:
    """Assert an expression's values with promtool, on series with one sample per minute. Empty counts as 0."""
    assert PROMTOOL is not None
    question = f"({expression}) or vector(0)"
    cases = [
        {"expr": question, "eval_time": f"{minute}m", "exp_samples": [{"labels": "{}", "value": value}]}
        for minute, value in by_minute.items()
    ]
    given = [{"series": name, "values": values} for name, values in series.items()]
    file = folder / "test.yaml"
    test = {"interval": "1m", "input_series": given, "promql_expr_test": cases}
    file.write_text(yaml.safe_dump({"rule_files": [str(DEPLOY / "prometheus" / "rules.yaml")], "tests": [test]}))
    done = subprocess.run([PROMTOOL, "test", "rules", file], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@needs_promtool
def test_the_first_internal_error_of_an_operation_raises_the_alert(tmp_path: Path) -> None:
    # The counter for a status code does not exist until the node has returned that code.
    series = {'raftdoc_http_requests_total{operation="get",status="500"}': "_x20 1x20 2x20"}
    check_values(tmp_path, series, f"count({alerts()['RaftdocInternalErrors']})", {10: 0, 22: 1, 35: 0, 43: 1, 55: 0})


@needs_promtool
@pytest.mark.parametrize(
    ("alert", "panel"),
    [("RaftdocGroupWithoutLeader", "Groups without a leader A"), ("RaftdocDiskFull", "Nodes with a full disk A")],
)
def test_a_fault_stays_visible_while_its_node_cannot_be_scraped(tmp_path: Path, alert: str, panel: str) -> None:
    # The fault starts at minute 1, scrapes fail from minute 2, and the node recovers at minute 60.
    node = '{job="raftdoc",instance="n1"}'
    removed = '{job="raftdoc",instance="n2"}'
    series = {
        f"up{node}": "1 1 0x57 1",
        f"raftdoc_cluster_groups{node}": "1 1 stale _x57 1",
        f"raftdoc_groups_led{node}": "1 0 stale _x57 1",
        f"raftdoc_disk_full{node}": "0 1 stale _x57 0",
        f"up{removed}": "_x30 1 stale",
        f"raftdoc_disk_full{removed}": "_x30 1 stale",
    }
    for expression in (f"count({alerts()[alert]})", panels()[panel]):
        check_values(tmp_path, series, expression, {0: 0, 1: 1, 2: 1, 59: 1, 60: 0})


@needs_promtool
def test_only_a_lasting_overload_raises_the_alert(tmp_path: Path) -> None:
    series = {f"raftdoc_requests_rejected_total{{{N1}}}": "0 50x19 60+10x19 250x10"}
    check_values(tmp_path, series, 'count(ALERTS{alertstate="firing"})', {3: 0, 15: 0, 35: 1, 50: 0})


@needs_promtool
def test_only_a_lasting_expiry_lag_raises_the_alert(tmp_path: Path) -> None:
    series = {f"raftdoc_expiry_lag_seconds{{{N1}}}": "0 86400 0x8 700x20 0"}
    check_values(tmp_path, series, 'count(ALERTS{alertstate="firing"})', {1: 0, 20: 0, 30: 1, 32: 0})


@needs_promtool
def test_a_hung_disk_stays_critical_while_its_node_cannot_be_scraped(tmp_path: Path) -> None:
    series = {
        f"up{{{N1}}}": "1x20",
        f"up{{{N2}}}": "1x4 0x14 1",
        f"raftdoc_disk_hung{{{N2}}}": "0 1x3 stale _x14 0",
    }
    check_values(tmp_path, series, CRITICAL, {1: 0, 2: 1, 19: 1, 20: 0})


@needs_promtool
def test_a_dropped_database_raises_no_alert_through_a_node_that_has_missed_the_drop(tmp_path: Path) -> None:
    series = {
        f"raftdoc_groups_led{{{N1}}}": "1x30",
        f"raftdoc_cluster_groups{{{N1}}}": "1x30",
        f"raftdoc_groups_led{{{N2}}}": "0x30",
        f"raftdoc_cluster_groups{{{N2}}}": "2x30",
        f'raftdoc_backup_until_seconds{{{N2},database="shop"}}': "0x30",
        f'raftdoc_backup_verified_until_seconds{{{N2},database="shop"}}': "-200000x30",
    }
    for expression in ("count(ALERTS)", panels()["Groups without a leader A"]):
        check_values(tmp_path, series, expression, {30: 0})


@needs_promtool
def test_placement_alerts_ignore_the_view_of_a_partitioned_node(tmp_path: Path) -> None:
    # n2 leads nothing, and sees no problem. The problems that n1 sees end at minute 40.
    names = ("raftdoc_cluster_groups_exposed", "raftdoc_cluster_groups_unplaceable", "raftdoc_groups_led_away")
    series = {f"raftdoc_groups_led{{{N1}}}": "3x45", f"raftdoc_groups_led{{{N2}}}": "0x45"}
    series |= {f"{name}{{{N1}}}": "2x39 0x5" for name in names} | {f"{name}{{{N2}}}": "0x45" for name in names}
    check_values(tmp_path, series, 'count(ALERTS{alertstate="firing"})', {5: 0, 15: 2, 35: 3, 42: 0})


@needs_promtool
def test_the_late_backup_alert_keeps_firing_while_no_node_leads_or_responds(tmp_path: Path) -> None:
    # There is no leader from minute 25, scrapes fail from minute 30, and the node recovers at minute 60.
    series = {
        f"up{{{N1}}}": "1x29 0x29 1",
        f"raftdoc_groups_led{{{N1}}}": "3x24 0x4 stale _x29 2",
        f'raftdoc_backup_until_seconds{{{N1},database="shop"}}': "0x29 stale _x29 3600",
        f'raftdoc_backup_until_seconds{{{N1},database="dropped"}}': "0x22 stale",
    }
    late = 'count(ALERTS{alertname="RaftdocBackupLate",alertstate="firing"})'
    check_values(tmp_path, series, late, {10: 0, 22: 2, 24: 1, 29: 1, 30: 1, 59: 1, 60: 0})


@needs_promtool
def test_the_alerts_watch_the_metrics_file_of_backup_keep(tmp_path: Path) -> None:
    labels = '{job="node",instance="nas",database="shop"}'
    series = {
        f"raftdoc_backup_until_seconds{labels}": "0x20",
        f"raftdoc_backup_verified_until_seconds{labels}": "-200000x20",
    }
    check_values(tmp_path, series, "count(ALERTS)", {20: 2})


def test_alerts_have_distinct_names():
    (rules,) = load_yaml_documents("prometheus/rules.yaml")
    names = [rule["alert"] for group in rules["groups"] for rule in group["rules"]]
    assert len(names) == len(set(names))
