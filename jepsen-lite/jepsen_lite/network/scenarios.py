"""The scenarios. Each injects one kind of fault, and returns whether the cluster coped with it, and what it saw."""

from __future__ import annotations

import json
import math
import os
import random
import re
import signal
import time
import uuid
from collections import Counter
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

from jepsen_lite.network.hosts import SimulatedHosts
from jepsen_lite.network.nodes import (
    ADDRESSES,
    CLIENT,
    DATABASE,
    HOSTS,
    HTTP_PORT,
    MONGO_PORT,
    NODE_HOSTS,
    ORDERS,
    PEER_PORT,
    PROXY,
    RAFTDOC,
    Cluster,
    login_header,
    request,
    require,
    seconds_until,
)
from jepsen_lite.network.services import BEHIND_PROXY, DelayingRelay, NameServer, run_in_background, start_nginx
from raftdoc import Client, ClientOptions
from raftdoc.client.errors import RaftdocError

FAILOVER_S: Final = 6
"""The time allowed for a client to leave a node. An election takes about 2 s of it."""
RECOVERY_S: Final = 10
"""The time allowed for detecting a broken link, and working around it."""
OTHER_CLIENT_ADDRESS: Final = "10.0.0.100"
SHARED_NAME: Final = "db.example"
"""A name with the addresses of all three nodes, as a headless service of Kubernetes has."""
RECORDS: Final = {
    SHARED_NAME: [ADDRESSES[node] for node in NODE_HOSTS[:3]],
    **{f"{node}.example": [ADDRESSES[node]] for node in NODE_HOSTS},
}

Result: TypeAlias = tuple[bool, str]


def isolated_node_behind_proxy(hosts: SimulatedHosts) -> Result:
    """A node behind nginx is cut from its peers. Soon every request through nginx succeeds promptly."""
    cluster = Cluster(hosts, *BEHIND_PROXY)
    start_nginx(hosts)
    cluster.isolate("n3")
    time.sleep(RECOVERY_S)
    began_s = time.monotonic()
    statuses = Counter(request(PROXY, "PUT", f"{ORDERS}/docs/{number}", {}).status for number in range(30))
    took_s = time.monotonic() - began_s
    return statuses.keys() == {201} and took_s < FAILOVER_S, f"statuses {dict(statuses)} in {took_s:.1f} s"


def login_lockout_behind_proxy(hosts: SimulatedHosts) -> Result:
    """A client behind nginx guesses passwords, and claims another's address. Only the guesser is throttled."""
    Cluster(hosts, *BEHIND_PROXY).lock()
    start_nginx(hosts)
    hosts.run(CLIENT, "ip", "address", "add", f"{OTHER_CLIENT_ADDRESS}/24", "dev", "eth0")
    log_in, claim = partial(request, PROXY, "POST", "/v1/login"), {"X-Forwarded-For": ADDRESSES[CLIENT]}
    guesses = [login_header(f"guess {number}") | claim for number in range(60)]
    wrong = Counter(log_in(headers=headers, source=OTHER_CLIENT_ADDRESS).status for headers in guesses)
    right = Counter(log_in(headers=login_header()).status for _ in range(9))
    return right.keys() == {200} and 429 in wrong, f"right password {dict(right)}, wrong ones {dict(wrong)}"


def partial_partition_driver(hosts: SimulatedHosts) -> Result:
    """The link between a driver's primary and the database's leader is cut. The driver's writes continue."""
    from pymongo import MongoClient
    from pymongo.errors import PyMongoError

    seeds = {node: f"{ADDRESSES[node]}:{MONGO_PORT}" for node in NODE_HOSTS[:3]}
    cluster = Cluster(hosts, "--mongo-replica-set", "rs0", flags_of=lambda node: ("--mongo", seeds[node]))
    cluster.set_leaders(catalog="n1", shop="n2")
    driver = MongoClient[dict[str, object]](list(seeds.values()), replicaSet="rs0", timeoutMS=2000)
    insert = partial(_succeeds, lambda: driver.shop.orders.insert_one({}), PyMongoError)
    require("the driver writes", insert)
    hosts.cut("n1", "n2")
    return _within(RECOVERY_S, "pymongo and HTTP write", lambda: insert() and cluster.can_write("n1"))


def readiness_of_node_without_replica(hosts: SimulatedHosts) -> Result:
    """A node without a replica is cut from the database's leader. It serves the database, or fails /readyz."""
    cluster = Cluster(hosts, count=4, flags_of=_regions("eu", "eu", "eu", "us"), placement={"regions": ["eu"]})
    cluster.set_leaders(catalog="n1", shop="n2")
    hosts.cut("n4", "n2")
    time.sleep(RECOVERY_S)
    is_ready, can_write = cluster.is_ready("n4"), cluster.can_write("n4", timeout_s=5)
    return can_write or not is_ready, f"ready: {is_ready}, accepts a write: {can_write}"


def health_report_of_cut_link(hosts: SimulatedHosts) -> Result:
    """The link between two followers is cut. Every node's health report names both ends, and no dead node."""
    cluster = Cluster(hosts)
    cluster.set_leaders(catalog="n1", shop="n1")
    hosts.cut("n2", "n3")
    time.sleep(RECOVERY_S)
    reports = [
        [
            (each["code"], each["text"])
            for each in cluster.findings(node)
            if each["code"] in ("link_broken", "node_gone")
        ]
        for node in cluster.nodes
    ]
    is_named = [code == "link_broken" and "n2" in text and "n3" in text for each in reports for code, text in each]
    return all(reports) and all(is_named), f"findings by node: {reports}"


def client_on_dead_connections(hosts: SimulatedHosts) -> Result:
    """The Python client knows one name for all nodes. The node that has its connections goes silent."""
    _, put_concurrently = _connect_by_shared_name(hosts)
    hosts.cut(_find_busiest_node(hosts), *HOSTS)
    return _within(FAILOVER_S, "all calls succeed", put_concurrently)


def client_on_frozen_node(hosts: SimulatedHosts) -> Result:
    """The Python client knows one name for all nodes. The process that has its connections is stopped."""
    cluster, put_concurrently = _connect_by_shared_name(hosts)
    cluster.process(_find_busiest_node(hosts)).send_signal(signal.SIGSTOP)
    return _within(FAILOVER_S, "all calls succeed", put_concurrently)


def firewall_forgets_connections(hosts: SimulatedHosts) -> Result:
    """A firewall drops the packets of the client's idle connections, but admits new ones. Each call retries once."""
    _, put_concurrently = _connect_by_shared_name(hosts)
    ports = ", ".join(re.findall(rf":(\d+)\s+\S+:{HTTP_PORT}\b", hosts.run(CLIENT, "ss", "-Htn4")))
    chain = f"chain lost {{ type filter hook input priority 0; tcp sport {{ {ports} }} drop; }}"
    hosts.run(_find_busiest_node(hosts), "nft", "-f", "-", typed=f"table inet firewall {{\n{chain}\n}}\n")
    return _within(FAILOVER_S / 2, "all calls succeed", put_concurrently)


def command_on_silent_node(hosts: SimulatedHosts) -> Result:
    """The first address of a command's URL goes silent. The command does not wait for its response timeout."""
    NameServer(hosts, RECORDS)
    Cluster(hosts, "--http-names", SHARED_NAME).set_leaders(catalog="n2", shop="n2")
    hosts.cut("n1", *HOSTS)
    status = partial(
        hosts.run, CLIENT, *RAFTDOC, "cluster", "placement", "shop", "--url", f"http://{SHARED_NAME}:{HTTP_PORT}"
    )
    return _within(RECOVERY_S, "the command ends", status)


def feed_failover(hosts: SimulatedHosts) -> Result:
    """The node that serves a change feed goes silent. The feed delivers the next write from another node."""
    cluster, received = Cluster(hosts), list[object]()
    watch = Client(cluster.urls)["shop"]["orders"].watch(snapshot=True)
    run_in_background(lambda: received.extend(change.id or change.operation for change in watch))
    require("the feed starts", lambda: "ready" in received)
    # A large change marks the connection that carries the feed.
    request("n1", "PUT", f"{ORDERS}/docs/before", {"padding": os.urandom(100_000).hex()})
    require("the feed delivers a change", lambda: "before" in received)
    silent = _find_busiest_node(hosts)
    hosts.cut(silent, *HOSTS)
    other = next(node for node in cluster.nodes if node != silent)
    run_in_background(partial(request, other, "PUT", f"{ORDERS}/docs/after", {}, headers={"Idempotency-Key": "after"}))
    return _within(FAILOVER_S, "the feed continues", lambda: "after" in received)


def resolver_outage(hosts: SimulatedHosts) -> Result:
    """DNS is down, and a short outage breaks all links. The nodes reconnect to the last addresses of their peers."""
    cluster = _start_and_lose_dns(hosts)
    for node in cluster.nodes:
        cluster.isolate(node)
    time.sleep(6)
    hosts.heal()
    return _within(RECOVERY_S, "all nodes accept writes", lambda: all(map(cluster.can_write, cluster.nodes)))


def restart_during_resolver_outage(hosts: SimulatedHosts) -> Result:
    """DNS is down, and a node is killed and started. It uses the last addresses of its own name and its peers'."""
    cluster = _start_and_lose_dns(hosts)
    require("the addresses are stored", (hosts.home("n3") / "data/known_addresses.json").exists)
    cluster.kill("n3")
    cluster.start("n3")
    require("n3 listens", lambda: request("n3", "GET", "/livez").status == 200)
    return _within(RECOVERY_S, "the restarted node accepts writes", lambda: cluster.can_write("n3"))


def ipv6_only_init(hosts: SimulatedHosts) -> Result:
    """`raftdoc init` is given names that have only IPv6 addresses. The nodes form a cluster with its files."""
    addresses = {host: f"fd00::{number}" for number, host in enumerate(HOSTS, 1)}
    for host, address in addresses.items():
        hosts.run(host, "ip", "-batch", "-", typed=f"address flush dev eth0\naddress add {address}/64 dev eth0 nodad\n")
    names, files = {node: f"{node}.example" for node in NODE_HOSTS[:3]}, hosts.home(CLIENT) / "cluster"
    NameServer(hosts, {name: [addresses[node]] for node, name in names.items()}, addresses[CLIENT])
    hosts.run(CLIENT, *RAFTDOC, "init", *names.values(), "--dir", str(files), "--cores", "1")
    for node in names:
        config, home = files / node / f"{node}.toml", hosts.home(node)
        text = config.read_text().replace("/etc/raftdoc", str(config.parent))
        config.write_text(text.replace("/var/lib/raftdoc", str(home)).replace("/mnt/backups", str(home / "backups")))
        hosts.start(node, *RAFTDOC, "serve", "--config", str(config), errors=home / "log")
    urls, password = [f"https://{name}:{HTTP_PORT}" for name in names.values()], (files / "password").read_text()
    client = Client(urls, tls_ca=files / "certs/ca.crt", user="admin", password=password.strip(), timeout_s=3)
    write = partial(_succeeds, lambda: client.create_database("shop")["orders"].put("a", {}), RaftdocError)
    return _within(30, "a write succeeds", write)


def slow_handshake(hosts: SimulatedHosts) -> Result:
    """A node restarts behind a link with a round trip of 1.2 s, for which its election timeout allows. It connects."""
    ports = {node: PEER_PORT + number for number, node in enumerate(NODE_HOSTS[:3], 1)}

    def dial_through_relay(node: str) -> list[str]:
        peers = [peer for peer in ports if peer != node and "n3" in (node, peer)]
        return ["--dial", ",".join(f"{peer}={ADDRESSES[CLIENT]}:{ports[peer]}" for peer in peers)]

    relay = DelayingRelay({port: (ADDRESSES[node], PEER_PORT) for node, port in ports.items()})
    cluster = Cluster(hosts, "--election-timeout-ms", "6s", flags_of=dial_through_relay)
    cluster.process("n3").terminate()
    cluster.process("n3").wait()
    relay.delay_s = 0.6
    cluster.start("n3")
    return _within(30, "the distant node accepts writes", lambda: cluster.can_write("n3", timeout_s=6))


def data_left_in_region(hosts: SimulatedHosts) -> Result:
    """A placement moves a database out of a region. Once the health report says so, no file there has its data."""
    flags_of, placement = _regions("eu", "us", "us"), {"replicas": 1, "regions": ["eu"]}
    cluster = Cluster(
        hosts, "--log-segment-bytes", "1MiB", "--flush-bytes", "1MiB", flags_of=flags_of, placement=placement
    )
    marker, orders = os.urandom(16).hex(), Client(cluster.urls)["shop"]["orders"]
    orders.create_index({"passport": 1})
    for batch in range(5):
        documents = [{"_id": f"{marker}{batch}-{number}", "passport": marker} for number in range(500)]
        orders.insert_many([document | {"padding": os.urandom(1000).hex()} for document in documents])

    def list_files_with_marker() -> list[str]:
        files = [
            file
            for file in hosts.home("n1").glob("data/*/**/*")
            if file.suffix == ".sst" or file.parent.name != "state"
        ]
        return [file.name for file in files if marker.encode() in _read_if_exists(file)]

    require("n1 has the data", list_files_with_marker)
    request("n1", "PATCH", DATABASE, {"placement": {"regions": ["us"]}})
    wait_s = seconds_until(lambda: "data_leaving" not in [each["code"] for each in cluster.findings("n1")])
    left = list_files_with_marker()
    is_moved = orders.count_documents({"passport": marker}) == 2500
    return is_moved and wait_s < math.inf and not left, f"complete after {wait_s:.1f} s, files with the data: {left}"


def clock_step_ends_grace(hosts: SimulatedHosts) -> Result:
    """The clock of an isolated node of a locked cluster steps forward by 2 s. The node still serves stale reads."""
    clock = hosts.home("n3") / "clock.json"
    clock.write_text("{}")
    cluster = Cluster(hosts, flags_of=lambda node: ("--clock-file", str(clock)) if node == "n3" else ())
    cluster.lock()
    headers = login_header() | {"Raftdoc-Consistency": "stale", "Raftdoc-Timeout": "2s"}
    read = partial(request, "n3", "GET", f"{ORDERS}/docs/probe", headers=headers)
    require("the user can read", lambda: request("n3", "GET", "/v1/me").status == 401 and read().status == 200)
    cluster.isolate("n3")
    time.sleep(5)
    clock.write_text(json.dumps({"offset_ms": 2000}))
    time.sleep(2)
    status = read().status
    return status == 200, f"a stale read has the status {status}"


def counters_through_partitions(hosts: SimulatedHosts) -> Result:
    """Clients increment counters with retries, while random links are cut. No increment is lost or repeated."""
    cluster, counters = Cluster(hosts), ("a", "b", "c", "d")
    for counter in counters:
        request("n1", "PUT", f"{ORDERS}/docs/{counter}", {"n": 0})
    until_s = time.monotonic() + 20

    def increment_until_end(counter: str) -> int:
        body, count = {"filter": {"_id": counter}, "update": {"$inc": {"n": 1}}}, 0

        def send(key: str) -> bool:
            node, headers = random.choice(cluster.nodes), {"Idempotency-Key": key}
            return request(node, "POST", f"{ORDERS}/update", body, headers=headers, timeout_s=0.5).status == 200

        while time.monotonic() < until_s:
            require("an increment succeeds", partial(send, str(uuid.uuid4())))
            count += 1
            time.sleep(0.01)
        return count

    with ThreadPoolExecutor(len(counters)) as pool:
        counts = pool.map(increment_until_end, counters)
        while time.monotonic() < until_s:
            node, other = random.sample(cluster.nodes, 2)
            hosts.cut(node, *random.choice([(other,), cluster.nodes, HOSTS]))
            time.sleep(random.uniform(1, 4))
            hosts.heal()
            time.sleep(random.uniform(0.5, 1.5))
        acknowledged = list(counts)
    stored = [request("n1", "GET", f"{ORDERS}/docs/{counter}").body["n"] for counter in counters]
    return stored == acknowledged and all(stored), f"acknowledged {acknowledged}, stored {stored}"


def _within(limit_s: float, what: str, condition: Callable[[], object]) -> Result:
    wait_s = seconds_until(condition, 2 * limit_s)
    return wait_s < limit_s, f"{what} after {wait_s:.1f} s"


def _succeeds(work: Callable[[], object], error: type[Exception]) -> bool:
    with suppress(error):
        work()
        return True
    return False


def _regions(*regions: str) -> Callable[[str], tuple[str, str]]:
    return lambda node: ("--region", regions[NODE_HOSTS.index(node)])


def _read_if_exists(file: Path) -> bytes:
    with suppress(FileNotFoundError, IsADirectoryError):
        return file.read_bytes()
    return b""


def _start_and_lose_dns(hosts: SimulatedHosts) -> Cluster:
    name_server = NameServer(hosts, RECORDS)
    cluster = Cluster(hosts, name_of="{}.example".format)
    name_server.is_down = True
    return cluster


def _connect_by_shared_name(hosts: SimulatedHosts, count: int = 8) -> tuple[Cluster, Callable[[], object]]:
    """Return a cluster, and a function that makes concurrent calls over connections that are open already."""
    NameServer(hosts, RECORDS)
    cluster = Cluster(hosts, "--http-names", SHARED_NAME)
    orders = Client([f"http://{SHARED_NAME}:{HTTP_PORT}"], options=ClientOptions(discover=False))["shop"]["orders"]

    def put_concurrently() -> object:
        with ThreadPoolExecutor(count) as pool:
            return list(pool.map(lambda number: orders.put(f"o{number}", {}), range(count)))

    for _ in range(5):
        put_concurrently()
    return cluster, put_concurrently


def _find_busiest_node(hosts: SimulatedHosts) -> str:
    """Return the node from which the client's open connections have received the most bytes."""
    received = Counter[str]()
    connections = hosts.run(CLIENT, "ss", "-HtniO4", "state", "established")
    for address, byte_count in re.findall(rf"(\S+):{HTTP_PORT}\s.*bytes_received:(\d+)", connections):
        received[address] += int(byte_count)
    return max(NODE_HOSTS, key=lambda node: received[ADDRESSES[node]])


SCENARIOS: Final[Mapping[str, Callable[[SimulatedHosts], Result]]] = {
    scenario.__name__: scenario
    for scenario in (
        isolated_node_behind_proxy,
        login_lockout_behind_proxy,
        partial_partition_driver,
        readiness_of_node_without_replica,
        health_report_of_cut_link,
        client_on_dead_connections,
        client_on_frozen_node,
        firewall_forgets_connections,
        command_on_silent_node,
        feed_failover,
        resolver_outage,
        restart_during_resolver_outage,
        ipv6_only_init,
        slow_handshake,
        data_left_in_region,
        clock_step_ends_grace,
        counters_through_partitions,
    )
}
TOOLS: Final = {
    isolated_node_behind_proxy.__name__: ("nginx",),
    login_lockout_behind_proxy.__name__: ("nginx",),
    firewall_forgets_connections.__name__: ("nft",),
}
"""The programs that some scenarios need, in addition to those of the hosts."""
