"""`raftdoc dev` with real processes: readiness, shutdown, and persistence across restarts."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftdoc.cli.dev import PEER_PORT_OFFSET
from raftdoc.cli.main import main
from raftdoc.client.control import call
from tests.cli.dev_process import READY_TIMEOUT_S, DevProcess, is_alive, reserve_ports, wait_until
from tests.support.forked import run_forked
from tests.support.long import long_case

pytestmark = pytest.mark.processes
DOCUMENT = "/v1/dbs/shop/collections/orders/docs/42"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevProcess]:
    # Use a long election timeout so that a busy machine causes no leader change, whose errors `bench` would count.
    patient = {"RAFTDOC_ELECTION_TIMEOUT_MS": "3000"}
    with DevProcess("--data", str(tmp_path_factory.mktemp("dev")), **patient) as dev:
        yield dev.wait_until_ready()


@pytest.mark.extended
def test_example_commands_printed_with_tls_work_unchanged(tmp_path: Path) -> None:
    if shutil.which("curl") is None:
        pytest.skip("needs curl")
    with DevProcess("--tls", "--data", str(tmp_path / "dev data"), node_count=1) as dev:
        dev.wait_until_ready()
        printed = [line.strip() for line in dev.stdout.splitlines() if line.strip().startswith("curl")]
        assert len(printed) == 3
        for line in printed:
            ended = subprocess.run(
                f"{line} --fail-with-body -sS", shell=True, capture_output=True, text=True, check=False
            )
            assert ended.returncode == 0, (line, ended.stdout, ended.stderr)
        url, ca = dev.urls[0].replace("http:", "https:"), str(tmp_path / "dev data" / "certs" / "ca.crt")
        assert run_forked("status", "--url", url, "--tls-ca", ca).returncode == 0
        exported = re.findall(r"^ *export (\w+)=(.*)$", dev.stdout, re.MULTILINE)
        with pytest.MonkeyPatch.context() as patch:
            for name, value in exported:
                patch.setenv(name, shlex.split(value)[0])
            assert run_forked("status").returncode == 0
        load = ("--seconds", "1", "--connections", "2", "--keys", "100")
        assert run_forked("bench", "--url", url, "--tls-ca", ca, "--workload", "get", *load).returncode == 0
        untrusted = run_forked("status", "--url", url)
        assert untrusted.returncode == os.EX_UNAVAILABLE
        assert "give the file of this CA as tls_ca=, --tls-ca or RAFTDOC_TLS_CA" in untrusted.stderr
        assert "is the cluster running" not in untrusted.stderr
    with DevProcess("--data", str(tmp_path / "dev data"), node_count=1) as dev:
        assert "it speaks plain HTTP" in dev.wait_until_ready().stderr


def test_all_nodes_are_ready_when_dev_reports_ready(cluster: DevProcess) -> None:
    assert [call("GET", f"{url}/readyz").status for url in cluster.urls] == [200, 200, 200]
    assert list(cluster.pids()) == ["n1", "n2", "n3"]
    assert all(url in cluster.stdout for url in cluster.urls)
    assert "curl -X PUT" in cluster.stdout
    assert cluster.stdout.count(f"{cluster.urls[0]}/ui/") == 1


@pytest.mark.extended
def test_status_shows_every_node_and_a_leader_of_every_group(cluster: DevProcess) -> None:
    call("PUT", f"{cluster.urls[0]}/v1/dbs/shop")

    def count_leaders() -> int:
        groups = call("GET", f"{cluster.urls[1]}/v1/cluster").json()["groups"]
        return len(groups) if all(group["leader"] for group in groups) else 0

    wait_until(lambda: count_leaders() > 1, "the second node to hear of the database, and of all leaders")
    ended = run_forked("status", "--url", cluster.urls[1])
    assert ended.returncode == 0, ended.stderr
    for word in ("n1", "n2", "n3", *cluster.urls, "(catalog)", "shop"):
        assert word in ended.stdout
    assert "NONE" not in ended.stdout


@pytest.mark.extended
@pytest.mark.parametrize("workload", [long_case("put"), long_case("get"), "mixed", "bulk"])
def test_bench_reports_rate_latency_fsyncs_and_file_system(cluster: DevProcess, workload: str) -> None:
    ended = run_forked(
        *("bench", "--url", cluster.urls[2], "--workload", workload, "--seconds", "1"),
        *("--connections", "4", "--keys", "100", "--batch", "50"),
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "errors     none" in ended.stdout
    assert "not reported by the node" not in ended.stdout
    assert ended.stderr.count("/s  p50") == 1


@pytest.mark.extended
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="this system has no /dev/full")
def test_bench_prints_report_even_if_plot_cannot_be_written(cluster: DevProcess) -> None:
    ended = run_forked(
        *("bench", "--url", cluster.urls[2], "--seconds", "1"),
        *("--connections", "4", "--keys", "100", "--plot", "/dev/full"),
    )
    assert "documents/s" in ended.stdout
    assert "the picture cannot be written" in ended.stderr
    assert ended.returncode == os.EX_IOERR


@pytest.mark.extended
def test_bench_mixed_scan_reports_reads_with_and_without_scans(cluster: DevProcess) -> None:
    ended = run_forked(
        *("bench", "--url", cluster.urls[2], "--workload", "mixed-scan", "--seconds", "2"),
        *("--connections", "4", "--keys", "500", "--scans", "2"),
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "errors     none" in ended.stdout
    assert "p99 of reads with / without: " in ended.stdout
    assert " 0 ended" not in ended.stdout


@pytest.mark.extended
def test_http_port_in_use_is_reported_before_any_node_starts(cluster: DevProcess, tmp_path: Path) -> None:
    with DevProcess("--data", str(tmp_path), port=cluster.port + 2) as second:
        assert second.process.wait(READY_TIMEOUT_S) == 1
    assert f"port {cluster.port + 2} of 127.0.0.1 (HTTP of n1) cannot be used" in second.stderr
    assert not (tmp_path / "n1").exists()


@pytest.mark.long
def test_killed_node_is_reported_while_others_keep_serving_and_restart_recovers_all(tmp_path: Path) -> None:
    with DevProcess("--data", str(tmp_path)) as first:
        first.wait_until_ready()
        assert call("PUT", f"{first.urls[0]}/v1/dbs/shop").status == 201
        written = call("PUT", first.urls[0] + DOCUMENT, b'{"total": 9.5}', content_type="application/json")
        assert written.status == 201, written
        pids = first.pids()
        os.kill(pids["n2"], signal.SIGKILL)
        wait_until(lambda: f"node n2 (pid {pids['n2']}) was ended by SIGKILL" in first.stderr, "the report of the end")
        wait_until(lambda: call("GET", first.urls[2] + DOCUMENT).status == 200, "the others to go on")
        assert first.stop() == 0
        assert f"starts the cluster again, with the data in {tmp_path}" in first.stderr
        assert f"export RAFTDOC_URL={first.urls[0]}" in first.stdout
    assert not any(map(is_alive, pids.values()))

    with DevProcess("--data", str(tmp_path), port=first.port) as again:
        again.wait_until_ready()
        assert [call("GET", url + DOCUMENT).json() for url in again.urls] == [{"_id": "42", "total": 9.5}] * 3
        assert again.stop() == 0


@pytest.mark.extended
def test_cluster_restarts_on_new_ports_with_current_membership(tmp_path: Path) -> None:
    with DevProcess("--data", str(tmp_path)) as first:
        first.wait_until_ready()
        assert "level=warning" not in first.stderr
        assert call("PUT", f"{first.urls[0]}/v1/dbs/shop").status == 201
        removed = run_forked("cluster", "remove", "n3", "--url", first.urls[0])
        assert removed.returncode == 0, removed.stderr
        assert first.stop() == 0

    with DevProcess("--data", str(tmp_path)) as again:
        again.wait_until_ready()
        assert list(again.pids()) == ["n1", "n2"]
        assert "raftdoc serve --node n4" in again.stdout
        written = call("PUT", again.urls[1] + DOCUMENT, b'{"total": 9.5}', content_type="application/json")
        assert written.status == 201, written


@pytest.mark.extended
def test_ephemeral_cluster_cleans_up_on_sighup() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # under nohup, dev would inherit the ignored SIGHUP
    try:
        dev = DevProcess("--ephemeral", node_count=1)
    finally:
        signal.signal(signal.SIGHUP, before)
    with dev:
        dev.wait_until_ready()
        place, (pid,) = Path(dev.stdout.split("data in ")[1].split("\n")[0]), dev.pids().values()
        assert place.is_dir()
        assert dev.stop(signal.SIGHUP) == 0
    assert not place.exists()
    assert not is_alive(pid)


@pytest.mark.extended
def test_dev_exits_with_the_nodes_error_if_a_node_cannot_start(tmp_path: Path) -> None:
    with DevProcess("--data", str(tmp_path), node_count=1) as dev:
        dev.wait_until_ready()
        assert dev.stop() == 0
    (tmp_path / "n1/format.json").write_text('{"format": 99}')
    with DevProcess("--data", str(tmp_path), node_count=1) as dev:
        assert dev.process.wait(READY_TIMEOUT_S) == 1
    words = dev.stderr.splitlines()[-1]
    assert words.startswith("raftdoc: node n1 ended with exit code 78 before all nodes were ready: ")
    assert "format 99" in words


@pytest.mark.extended
def test_peer_port_in_use_is_reported(tmp_path: Path) -> None:
    port = reserve_ports(1)
    taken = port - PEER_PORT_OFFSET
    with (
        socket.create_server(("127.0.0.1", taken)),
        DevProcess("--data", str(tmp_path), node_count=1, port=port) as dev,
    ):
        assert dev.process.wait(READY_TIMEOUT_S) == 1
    assert f"port {taken} of 127.0.0.1 (peers of n1) cannot be used" in dev.stderr


@pytest.mark.extended
def test_regions_label_the_nodes_and_delay_their_links() -> None:
    def round_trip_s(url: str, peer: str) -> float:
        sample = f'raftdoc_peer_round_trip_seconds{{peer="{peer}"}} '
        return float(call("GET", f"{url}/metrics").body.decode().partition(sample)[2].partition("\n")[0] or 0)

    with DevProcess("--ephemeral", "--regions", "eu,uk,us", "--round-trips", "eu:uk=10,40") as dev:
        dev.wait_until_ready()
        assert "eu - uk  10 ms\n  eu - us  40 ms\n" in dev.stdout
        assert wait_until(lambda: round_trip_s(dev.urls[0], "n2"), "a round trip") >= 0.01
        assert wait_until(lambda: round_trip_s(dev.urls[0], "n3"), "a round trip") >= 0.04
        assert dev.stop() == 0
        assert re.findall(r"region (\w+)$", dev.stdout, re.MULTILINE) == ["eu", "uk", "us"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--regions", "eu,uk,us", "--nodes", "2"], "3 regions need 3 nodes, not 2"),
        (["--regions", "eu,uk", "--round-trips", "eu:us=5"], "eu:us is not a pair of the regions eu, uk"),
        (["--regions", "eu,uk", "--cores", "2"], "leave --cores out"),
    ],
)
def test_invalid_regions_are_reported_before_the_directory_is_created(
    arguments: list[str], message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["dev", "--data", str(tmp_path / "data"), *arguments]) == 1
    assert message in capsys.readouterr().err
    assert not (tmp_path / "data").exists()
