"""Which processes a multi-core node runs, with which settings, and what happens when one exits."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftdoc.errors import InvalidSettings, WrongStore
from raftdoc.ids import NodeId
from raftdoc.limits import MIB
from raftdoc.platform.linux import Linux
from raftdoc.server import memory
from raftdoc.server.config import SettingsLayer, parse_settings
from raftdoc.server.cores.link import ProcessReport, unready_processes
from raftdoc.server.cores.machine import AUTO_PROCESSES_MAX, auto_process_count
from raftdoc.server.cores.processes import (
    FIRST_PROCESS,
    DiscoveredProcesses,
    ProcessSlot,
    choose_processes,
    discover_processes,
    mark_removed,
)
from raftdoc.server.cores.restarts import FAILURES_MAX, STABLE_AFTER_S, RestartPolicy
from raftdoc.server.cores.shares import check_ports, derive_process_settings
from raftdoc.server.crash import EXIT_BUG, EXIT_DATA
from raftdoc.server.settings import Settings

N1 = NodeId("n1")


def node_settings(**values: Any) -> Settings:
    needed = {"node": "n1", "cluster_id": "c", "data": "d", "memory_bytes_max": "8GiB", "cores": 4}
    return parse_settings([SettingsLayer("a test", needed | values)])


@pytest.mark.parametrize("cores", [0, 33, "all", True])
def test_cores_is_a_count_or_auto(cores: object) -> None:
    with pytest.raises(InvalidSettings, match="must be auto, or a whole number from 1 to 32"):
        node_settings(cores=cores)


def test_auto_core_count_is_limited_by_cpus_and_memory() -> None:
    machines = [(8, 65536), (8, 1800), (8, 100), (96, 65536)]
    assert [auto_process_count(cores, mib * MIB) for cores, mib in machines] == [8, 3, 1, AUTO_PROCESSES_MAX]


def test_usable_cores_respects_the_container_cpu_limit(tmp_path: Path) -> None:
    for name, text in {"proc/self/cgroup": "0::/pod/node", "sys/fs/cgroup/pod/cpu.max": "150000 100000"}.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    assert Linux(tmp_path).usable_cores() == 1


def test_a_process_with_data_is_never_left_out() -> None:
    found = DiscoveredProcesses(joined=[ProcessSlot(2), ProcessSlot(3)])
    with pytest.raises(InvalidSettings, match=r"data of 3 processes.*remove` for n1~3,"):
        choose_processes(N1, found, 2)
    assert choose_processes(N1, found, 1, is_auto=True) == [FIRST_PROCESS, ProcessSlot(2), ProcessSlot(3)]


def test_a_new_process_takes_the_ports_of_a_removed_one_but_not_its_name() -> None:
    found = DiscoveredProcesses(joined=[ProcessSlot(3)], removed=[ProcessSlot(2)])
    assert [each.node_id(N1) for each in choose_processes(N1, found, 2)] == ["n1", "n1~3"]
    assert [each.node_id(N1) for each in choose_processes(N1, found, 4)] == ["n1", "n1~2.2", "n1~3", "n1~4"]


def test_only_processes_that_have_written_a_log_count_as_existing(tmp_path: Path) -> None:
    for process, segment in ((ProcessSlot(2), 1), (ProcessSlot(3), 0), (ProcessSlot(4, 2), 1)):
        process.data_folder(tmp_path).mkdir(parents=True)
        (process.data_folder(tmp_path) / "start.json").write_text(f'{{"log_segment": {segment}}}')
    mark_removed(ProcessSlot(4, 2).data_folder(tmp_path), "it was removed")
    with pytest.raises(WrongStore, match="no identity"):
        discover_processes(tmp_path)
    (tmp_path / "identity.json").touch()
    assert discover_processes(tmp_path) == ([ProcessSlot(2)], [ProcessSlot(4, 2)])


def test_each_process_has_its_own_ports_and_files() -> None:
    settings = node_settings(mongo="127.0.0.1:27017", peer_advertise="db1:7001", audit_file="audit.log")
    first, third = (
        derive_process_settings(FIRST_PROCESS, settings, 4),
        derive_process_settings(ProcessSlot(3), settings, 4),
    )
    assert (first.node, first.data, first.peer, first.mongo) == ("n1", Path("d"), settings.peer, settings.mongo)
    assert (first.http_advertise, third.http_advertise) == ("http://127.0.0.1:8201", "http://127.0.0.1:8203")
    assert (third.peer.port, third.peer_advertise, str(third.mongo)) == (7203, "db1:7103", "127.0.0.1:27119")
    assert (third.node, third.data, third.audit_file) == ("n1~3", Path("d/cores/3"), Path("audit~3.log"))


@pytest.mark.parametrize("url", ["https://example.com", "http://example.com:8101/db"])
def test_behind_a_proxy_all_processes_advertise_the_proxy(url: str) -> None:
    assert derive_process_settings(ProcessSlot(2), node_settings(http_advertise=url), 2).http_advertise == url


@pytest.mark.parametrize(
    ("values", "cache_mib"),
    [
        ({}, 1152),
        ({"memory_bytes_max": "0"}, 1152),
        ({"memory_bytes_max": "2GiB"}, 256),
        ({"memory_bytes_max": "400MiB"}, 64),
        ({"memory_bytes_max": "128MiB"}, 32),
        ({"block_cache_bytes": "48MiB"}, 48),
    ],
)
def test_block_cache_follows_the_memory_limit_and_is_divided_among_processes(
    monkeypatch: pytest.MonkeyPatch, values: dict[str, str], cache_mib: int
) -> None:
    monkeypatch.setattr(memory, "default_memory_limit", lambda: 9216 * MIB)
    settings = node_settings(**values)
    node = memory.with_memory_defaults(
        settings if "memory_bytes_max" in values else replace(settings, memory_bytes_max=None)
    )
    assert node.block_cache_bytes == cache_mib * MIB
    assert derive_process_settings(FIRST_PROCESS, node, 2).block_cache_bytes == cache_mib * MIB // 2


def test_memory_budgets_are_divided_among_processes() -> None:
    own = derive_process_settings(FIRST_PROCESS, node_settings(block_cache_bytes="1GiB", log_cache_bytes="2MiB"), 16)
    assert (own.memory_bytes_max, own.block_cache_bytes) == (512 * MIB, 64 * MIB)
    assert (own.log_cache_bytes, own.search_build_bytes) == (2 * MIB, 64 * MIB)


@pytest.mark.parametrize("values", [{"peer": "127.0.0.1:8100"}, {"http": "127.0.0.1:65500"}])
def test_overlapping_or_out_of_range_ports_are_rejected(values: dict[str, str]) -> None:
    with pytest.raises(InvalidSettings, match="core_port_offset"):
        check_ports(node_settings(**values), [FIRST_PROCESS, ProcessSlot(2)])


@pytest.mark.parametrize(
    "values", [{}, {"mongo": "127.0.0.1:27016"}, {"mongo": "127.0.0.1:27017", "mongo_replica_set": "rs0"}]
)
def test_shared_port_for_drivers_needs_routers_with_another_port(values: dict[str, str]) -> None:
    with pytest.raises(InvalidSettings, match="mongo_shared_port needs"):
        node_settings(mongo_shared_port="27016", **values)


def test_process_is_restarted_until_it_fails_too_often_or_needs_an_operator() -> None:
    restarts = RestartPolicy()
    pauses = [restarts.next_backoff_s(EXIT_BUG, 1) or 0 for _ in range(FAILURES_MAX - 1)]
    assert 0 < pauses[0] < pauses[-1]
    assert restarts.next_backoff_s(-9, STABLE_AFTER_S) == pauses[0]
    assert [restarts.next_backoff_s(-9, 1) for _ in range(FAILURES_MAX - 1)][-1] is None
    assert RestartPolicy().next_backoff_s(EXIT_DATA, STABLE_AFTER_S) is None


def test_a_node_waits_for_all_its_processes() -> None:
    reports = {
        "n1": ProcessReport(is_ready=True, verdicts={"b": {"code": "change_pending"}}),
        "n1~3": ProcessReport(application={"store_id": "b"}),
        "n1~4": ProcessReport(),
    }
    assert unready_processes(reports) == ["n1~3", "n1~4"]
