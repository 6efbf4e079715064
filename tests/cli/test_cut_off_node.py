"""With several addresses, `raftdoc status` and `raftdoc diagnostics` pass over a node that is cut off."""

from __future__ import annotations

import json
from typing import Any

import pytest

from raftdoc.cli.main import main
from raftdoc.client.control import Answer, NodeUnreachable

NODES = ("n1", "n2", "n3")
DEADLINE_S = 10
URLS = [f"--url=http://{node}:1" for node in NODES]


class Network:
    """Answers for three nodes, of which n1 is cut off."""

    def __init__(self) -> None:
        self.sides = [("n1",), ("n2", "n3")]
        """A node that is on no side is down."""
        self.refusals: dict[str, tuple[int, str]] = {}
        self.asked: list[str] = []
        self.diagnosed: list[str] = []

    def call(self, method: str, url: str, body: bytes | None, **options: Any) -> Answer:
        node = url.removeprefix("http://")[:2]
        self.asked.append(node)
        side = next((side for side in self.sides if node in side), None)
        if side is None:
            raise NodeUnreachable(url, "refused")
        headers = {"raftdoc-node": node}
        if node in self.refusals:
            status, code = self.refusals[node]
            if status == 504 and options["timeout_s"] <= DEADLINE_S:
                raise NodeUnreachable(url, "timed out")
            problem = json.dumps({"code": code, "detail": code, "outcome": "not_applied"}).encode()
            return Answer(status, headers | {"content-type": "application/problem+json"}, problem)
        if url.endswith("/v1/cluster"):
            return Answer(200, headers, json.dumps(view_from(side)).encode())
        self.diagnosed.append(node)
        lists = dict.fromkeys(("findings", "nodes", "requests", "indexes", "unreachable"), ())
        return Answer(200, headers, json.dumps({"status": "ok", "slow_ms": 1, **lists}).encode())


def view_from(side: tuple[str, ...]) -> dict[str, Any]:
    leader = side[0] if side[1:] else None
    return {
        "cluster_id": "shop",
        "members": [{"id": node, "http": "", "peer": "", "host": "", "alive": node in side} for node in NODES],
        "groups": [{"id": 0, "database": None, "leader": leader, "term": 1, "commit_index": 1, "replicas": []}],
    }


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Network:
    network = Network()
    monkeypatch.setattr("raftdoc.client.control.call", network.call)
    return network


def test_status_shows_the_first_view_of_the_majority(network: Network, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["status", "--json", *URLS]) == 0
    assert json.loads(capsys.readouterr().out) == view_from(("n2", "n3"))
    assert network.asked == ["n1", "n2"]


def test_the_view_of_a_minority_is_shown_as_such_if_there_is_no_other(
    network: Network, capsys: pytest.CaptureFixture[str]
) -> None:
    network.sides, network.refusals = [("n1",), ("n2",)], {"n2": (401, "login_required")}
    assert main(["status", *URLS]) == 1
    assert "the node that answered reaches no majority" in capsys.readouterr().out


@pytest.mark.parametrize("command", ["status", "diagnostics health"])
def test_a_dead_node_does_not_hide_the_refusal_of_a_living_one(
    network: Network, capsys: pytest.CaptureFixture[str], command: str
) -> None:
    network.sides, network.refusals = [("n1",)], {"n1": (503, "no_leader")}
    assert main([*command.split(), *URLS]) != 0
    assert "--secret-file" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["health", "history", "requests", "slow", "slow --set 5", "indexes", "cancel n3-1"])
def test_diagnostics_ask_a_node_of_the_majority(network: Network, command: str) -> None:
    assert main(["diagnostics", *command.split(), *URLS]) == 0
    assert network.diagnosed == ["n2"]


@pytest.mark.parametrize("command", ["requests --node n1", "cancel n1-1"])
def test_a_question_for_the_node_that_is_cut_off_goes_there(network: Network, command: str) -> None:
    assert main(["diagnostics", *command.split(), *reversed(URLS)]) == 0
    assert network.diagnosed == ["n1"]


@pytest.mark.parametrize("command", ["status", "diagnostics health"])
def test_a_node_that_waits_for_a_leader_until_its_deadline_is_not_taken_for_dead(
    network: Network, capsys: pytest.CaptureFixture[str], command: str
) -> None:
    """A node of a locked cluster does that if it has reached no other since its start."""
    network.refusals = {"n1": (504, "deadline_exceeded")}
    assert main([*command.split(), URLS[0]]) != 0
    assert "--secret-file" in capsys.readouterr().err
