"""Every metric and label in the alerts and on the dashboard is one that a node has."""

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

from raftdoc.testing import LocalCluster

from .deployment import DEPLOY, documents

PROMTOOL = shutil.which("promtool")
OF_PROMETHEUS = {"job", "instance"}
SAMPLE = re.compile(r"(\w+)(?:\{(.*)\})? ")
LABEL = re.compile(r'(\w+)="')


def alerts() -> dict[str, str]:
    (rules,) = documents("prometheus/rules.yaml")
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
    with LocalCluster(nodes=2) as cluster, urlopen(cluster.url("n1") + "/metrics", timeout=60) as answer:
        found: dict[str, set[str]] = defaultdict(set)
        for line in answer.read().decode().splitlines():
            if line.startswith("# TYPE "):
                # Some have values only where there is something to tell.
                found[line.split()[2]] |= set()
            elif sample := SAMPLE.match(line):
                found[sample[1]] |= set(LABEL.findall(sample[2] or ""))
        yield found


@pytest.mark.processes
@pytest.mark.parametrize("expressions", [alerts, panels])
def test_nodes_have_what_is_asked_for(expressions: Any, metrics: dict[str, set[str]]) -> None:
    for name, expression in expressions().items():
        asked = set(re.findall(r"\braftdoc_\w+", expression)) - {"raftdoc"}
        assert asked <= metrics.keys(), name
        groups = re.findall(r"\bby \(([^)]*)\)", expression)
        labels = {label.strip() for group in groups for label in group.split(",")}
        labels |= set(re.findall(r"(\w+) *[=!]~?\"", expression))
        assert labels <= OF_PROMETHEUS.union(*[metrics[metric] for metric in asked]), name


def test_panels_do_not_cover_each_other() -> None:
    places = [panel["gridPos"] for panel in dashboard()["panels"]]
    cells = [(x, y) for p in places for x in range(p["x"], p["x"] + p["w"]) for y in range(p["y"], p["y"] + p["h"])]
    assert len(cells) == len(set(cells))
    assert max(x for x, _ in cells) < 24


@pytest.mark.skipif(PROMTOOL is None, reason="needs promtool, which comes with Prometheus")
def test_prometheus_accepts_the_alerts_and_the_panels(tmp_path: Path) -> None:
    assert PROMTOOL is not None
    rules = [{"record": f"panel:{number}", "expr": text} for number, text in enumerate(panels().values())]
    (tmp_path / "panels.yaml").write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    for file in (DEPLOY / "prometheus" / "rules.yaml", tmp_path / "panels.yaml"):
        done = subprocess.run(
            [PROMTOOL, "check", "rules", str(file)], capture_output=True, text=True, timeout=60, check=False
        )
        assert done.returncode == 0, done.stderr


@pytest.mark.skipif(PROMTOOL is None, reason="needs promtool, which comes with Prometheus")
def test_the_first_internal_error_of_an_operation_raises_the_alert(tmp_path: Path) -> None:
    assert PROMTOOL is not None
    # A node has no counter for a status until it has answered with it.
    series = {"series": 'raftdoc_http_requests_total{operation="get",status="500"}', "values": "_x20 1x20 2x20"}
    question = f"count({alerts()['RaftdocInternalErrors']}) or vector(0)"
    cases = [
        {"expr": question, "eval_time": f"{minute}m", "exp_samples": [{"labels": "{}", "value": count}]}
        for minute, count in {10: 0, 22: 1, 35: 0, 43: 1, 55: 0}.items()
    ]
    file = tmp_path / "test.yaml"
    file.write_text(
        yaml.safe_dump({"tests": [{"interval": "1m", "input_series": [series], "promql_expr_test": cases}]})
    )
    done = subprocess.run([PROMTOOL, "test", "rules", file], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
