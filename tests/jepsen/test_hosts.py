"""Clusters on separate hosts, which cover what loopback tests cannot.

The setup of docs/operate/security.md is a single test, because each step needs the state that the previous one leaves.
"""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from jepsen_lite.network.commands import run_scenario
from jepsen_lite.network.hosts import HostsUnavailable, SimulatedHosts, create_hosts
from jepsen_lite.network.scenarios import SCENARIOS

from tests.integration.processes import PATIENT, wait_until
from tests.support.certificates import LOOPBACK, Certificates

pytestmark = pytest.mark.processes

RAFTDOC = (sys.executable, "-m", "raftdoc")
PROGRAM = (sys.executable, str(Path(__file__).with_name("host_programs.py")))
NODES = {"n1": "db1", "n2": "db2", "n3": "db3"}
"""The host of each node. Client programs and commands run on a fourth host, `app`."""
URLS = [f"https://{host}.test:7111" for host in NODES.values()]
LOCAL_URL = "https://127.0.0.1:7111"
PASSWORD = "only for this test\n"
WRITES = 100
"""The number of writes in each phase: before, during and after the network partition."""
SETTINGS = """
node = "{node}"
cluster_id = "shop"
data = "data"
secret_file = "secret"
http = "0.0.0.0:7111"
mongo = "0.0.0.0:7121"
tls_cert = "{node}.crt"
tls_key = "{node}.key"
tls_ca = "ca.crt"

peer = "0.0.0.0:7101"
peer_advertise = "{host}.test:7101"
peer_tls = "require"
peer_tls_cert = "{node}.crt"
peer_tls_key = "{node}.key"
peer_tls_ca = "ca.crt"

[peers]
n1 = "db1.test:7101"
n2 = "db2.test:7101"
n3 = "db3.test:7101"
"""


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[SimulatedHosts]:
    with ExitStack() as stack:
        try:
            made = stack.enter_context(create_hosts(tmp_path, *NODES.values(), "app"))
        except HostsUnavailable as error:
            pytest.skip(str(error))
        made.variables["PYTHONPATH"] = str(Path(__file__).parents[2])
        yield made


@pytest.mark.long
@pytest.mark.parametrize("name", SCENARIOS)
def test_network_scenario_holds(name: str) -> None:
    try:
        holds, seen = run_scenario(name)
    except HostsUnavailable as error:
        pytest.skip(str(error))
    assert holds, seen


@pytest.mark.extended
async def test_multi_host_cluster_rejects_outsiders_and_applies_each_write_once(hosts: SimulatedHosts) -> None:
    start_nodes(hosts)
    check_remote_access_is_denied(hosts)
    create_user_and_token(hosts)
    acknowledged = await write_during_leader_partition(hosts)
    *counts, decoy = map(json.loads, hosts.run("app", *PROGRAM, "read", *URLS, LOCAL_URL).splitlines())
    assert decoy == {}, "the client has written to the cluster on its own host"
    assert counts == [dict.fromkeys(acknowledged, 1)] * len(NODES)


def start_nodes(hosts: SimulatedHosts) -> None:
    """Start the cluster, and a decoy on `app`: a cluster without users but with the same id, CA, port and database."""
    certificates = Certificates(hosts.home("app") / "certs")
    hosts.variables["RAFTDOC_TLS_CA"] = str(certificates.ca)
    # n2 derives its advertised URL from `peer_advertise`. n3 is misconfigured: it advertises a loopback URL, which
    # points each client at the client's own host.
    advertised = {"n1": ["--http-advertise", URLS[0]], "n2": [], "n3": ["--http-advertise", LOCAL_URL]}
    for node, host in NODES.items():
        home = hosts.home(host)
        certificates.node(node, hosts=[f"{host}.test", *LOOPBACK])
        for name in ("ca.crt", f"{node}.crt", f"{node}.key"):
            shutil.copy(certificates.directory / name, home)
        (home / "secret").touch(mode=0o600)
        (home / "secret").write_text("of the tests\n")
        (home / "node.toml").write_text(SETTINGS.format(node=node, host=host))
        hosts.start(host, *RAFTDOC, "serve", "--config", "node.toml", *advertised[node], *PATIENT)
    decoy = ["--node", "n3", "--cluster-id", "shop", "--data", "data", "--log-level", "error", *PATIENT]
    decoy += ["--http", "127.0.0.1:7111", "--peer", "127.0.0.1:7101"]
    hosts.start("app", *RAFTDOC, "serve", *decoy, "--tls-cert", "certs/n3.crt", "--tls-key", "certs/n3.key")
    hosts.run("app", *PROGRAM, "wait_until_ready", *URLS, LOCAL_URL)
    hosts.run("app", *PROGRAM, "create", LOCAL_URL)


def check_remote_access_is_denied(hosts: SimulatedHosts) -> None:
    answers = hosts.run("db1", *PROGRAM, "list_databases", "db1.test", "db2.test").splitlines()
    assert answers[:2] == ["HTTP: []", "MongoDB: []"]
    assert ["only answers its own machines" in answer for answer in answers[2:]] == [True, True], answers


def create_user_and_token(hosts: SimulatedHosts) -> None:
    """Create the first user on the host of a node, and give the programs on `app` a token."""
    user = ("ada", "--password-stdin", "--url", URLS[0])
    hosts.run("db1", *RAFTDOC, "user", "add", *user, "--role", "root", typed=PASSWORD)
    hosts.run("app", *RAFTDOC, "login", *user, typed=PASSWORD)
    # The saved login covers all nodes, except for the loopback URL that n3 advertises.
    assert LOCAL_URL not in (hosts.home("app") / ".config/raftdoc/credentials").read_text()
    token = hosts.run("app", *RAFTDOC, "token", "create", "web", "--url", URLS[1])
    hosts.variables["RAFTDOC_TOKEN"] = token.strip()


async def write_during_leader_partition(hosts: SimulatedHosts) -> list[str]:
    """Partition the leader away from a writer that was given only its URL. Return the acknowledged ids."""
    group = hosts.run("app", *PROGRAM, "create", URLS[0]).strip()
    hosts.run("app", *RAFTDOC, "cluster", "transfer", group, "--to", "n1", "--url", URLS[0])
    output = hosts.home("app") / "acknowledged"
    writer = hosts.start("app", *PROGRAM, "write", URLS[0], output=output)

    async def wait_for_more_writes(when: str) -> None:
        count = len(output.read_text().split()) + WRITES

        async def has_enough() -> bool:
            if writer.poll() is not None:
                pytest.fail(f"the program has ended {when}")
            return len(output.read_text().split()) >= count

        await wait_until(f"writes are acknowledged {when}", has_enough)

    await wait_for_more_writes("before the cut")
    # Drop the responses first, so that in-flight writes are applied but the client has to retry them.
    ways = [way for other in ("app", "db2", "db3") for way in (("db1", other), (other, "db1"))]
    for way in ways:
        hosts.drop_packets(*way)
    await wait_for_more_writes("during the cut")
    hosts.heal()
    await wait_for_more_writes("after the cut")
    writer.communicate()
    assert writer.returncode == 0
    return output.read_text().split()
