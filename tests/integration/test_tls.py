"""Real nodes switch to TLS, and rotate their certificates and CA, while clients write and read."""

from __future__ import annotations

import asyncio
import shutil
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftdoc import AsyncClient
from raftdoc.levels import CLUSTER_VERSIONS, SERVED_VERSION_MIN
from tests.integration.processes import FAST, Cluster, NodeProcess, wait_until
from tests.support.certificates import Certificates, cert_path, key_path
from tests.support.releases import release_or_skip

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(300)]

WRITERS = 4


class TlsFiles:
    """The certificate, key and CA files of all nodes, at the paths that their settings use."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.issuer = Certificates(directory / "issuer")
        self.ca = directory / "ca.crt"

    def issue(self, issuer: Certificates, nodes: Sequence[NodeProcess], **validity: int) -> None:
        """Give each node a new certificate."""
        for node in nodes:
            pair = issuer.node(node.id, **validity)
            shutil.copy(key_path(pair), self.directory / f"{node.id}.key")
            shutil.copy(cert_path(pair), self.directory / f"{node.id}.crt")

    def trust(self, *issuers: Certificates) -> None:
        self.ca.write_bytes(b"".join(issuer.ca.read_bytes() for issuer in issuers))

    def flags(self, node: NodeProcess, peer_tls: str) -> list[str]:
        pair = self.directory / node.id
        files = ["--peer-tls-cert", f"{pair}.crt", "--peer-tls-key", f"{pair}.key", "--peer-tls-ca", str(self.ca)]
        return ["--peer-tls", peer_tls, *files]


class ClientLoad:
    """Clients that write and read continuously, and record each failed call."""

    def __init__(self, cluster: Cluster, client: AsyncClient) -> None:
        self._cluster = cluster
        self.count = 0
        self.failures: list[str] = []
        self._documents = client.database("shop").collection("orders").with_options(timeout_s=60)

    async def run(self, writer: int) -> None:
        number = 0
        while True:
            try:
                await self._documents.put(f"w{writer}", {"n": number})
                found = await self._documents.get(f"w{writer}")
                assert found["n"] == number, (found, number)
            except Exception as error:  # noqa: BLE001  # every kind of failure counts
                self.failures.append(repr(error))
            number += 1
            self.count += 1
            await asyncio.sleep(self._cluster.load_pause_s)

    async def more(self, count: int = 100) -> None:
        """Wait until `count` more calls have completed."""
        wanted = self.count + count

        async def is_done() -> bool:
            return self.count >= wanted

        await wait_until("the load goes on", is_done)


@asynccontextmanager
async def run_load(cluster: Cluster, ca: Path | None = None) -> AsyncIterator[ClientLoad]:
    async with AsyncClient([node.url for node in cluster.nodes], tls_ca=ca) as client:
        await client.create_database("shop")
        running = ClientLoad(cluster, client)
        tasks = [asyncio.create_task(running.run(writer)) for writer in range(WRITERS)]
        try:
            yield running
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
    assert running.failures == []


async def fetch_metric(cluster: Cluster, node: NodeProcess, sample: str) -> float:
    async with cluster.session.get(f"{node.url}/metrics") as answer:
        lines = (await answer.text()).splitlines()
    return float(next(line.rpartition(" ")[2] for line in lines if line.startswith(f"{sample} ")))


async def wait_for_metric_on_all_nodes(
    cluster: Cluster, what: str, sample: str, holds: Callable[[float], bool]
) -> None:
    async def is_true_on_all_nodes() -> bool:
        return all([holds(await fetch_metric(cluster, node, sample)) for node in cluster.nodes])

    await wait_until(what, is_true_on_all_nodes)


@pytest.mark.long
async def test_tls_between_nodes_is_turned_on_node_by_node_without_a_failed_request(tmp_path: Path) -> None:
    cluster = Cluster.plan(tmp_path, extra=FAST)
    files = TlsFiles(tmp_path)
    files.issue(files.issuer, cluster.nodes)
    files.trust(files.issuer)
    plain = {node.id: node.arguments for node in cluster.nodes}
    async with cluster, run_load(cluster) as running:
        for peer_tls in ("accept", "require"):
            for node in cluster.nodes:
                node.stop()
                node.arguments = [*plain[node.id], *files.flags(node, peer_tls)]
                node.start()
                await cluster.wait_until_ready()
                await running.more()
            await wait_for_metric_on_all_nodes(
                cluster, "all links use TLS", "raftdoc_peer_links_without_tls", lambda count: not count
            )


async def test_certificates_and_their_ca_are_replaced_without_a_failed_request(tmp_path: Path) -> None:
    cluster = Cluster.plan(tmp_path, extra=FAST)
    files, successor = TlsFiles(tmp_path), Certificates(tmp_path / "successor", "next CA of a test")
    files.issue(files.issuer, cluster.nodes)
    files.trust(files.issuer)
    for node in cluster.nodes:
        pair = files.directory / node.id
        node.arguments += [*files.flags(node, "require"), "--tls-cert", f"{pair}.crt", "--tls-key", f"{pair}.key"]
        node.scheme = "https"
    both = files.issuer.client_tls()
    both.load_verify_locations(successor.ca)
    cluster.tls = both
    renewed = 0

    async def reload_tls_files() -> None:
        """Make every node reload its TLS files, and wait until it has renewed its four peer links."""
        nonlocal renewed
        renewed += 4
        for node in cluster.nodes:
            node.signal(signal.SIGHUP)
        await wait_for_metric_on_all_nodes(
            cluster, "links are renewed", "raftdoc_peer_links_renewed_total", lambda count: count >= renewed
        )

    async with cluster, run_load(cluster, files.ca) as running:
        await running.more()
        files.issue(files.issuer, cluster.nodes)
        await reload_tls_files()
        await running.more()
        # Rotate the CA in three steps: trust both CAs, issue certificates from the new CA, and drop the old CA.
        files.trust(files.issuer, successor)
        await reload_tls_files()
        files.issue(successor, cluster.nodes)
        await reload_tls_files()
        await running.more()
        files.trust(successor)
        await reload_tls_files()
        await running.more()
        async with AsyncClient([cluster.nodes[0].url], tls_ca=successor.ca) as client:
            assert await client.list_database_names() == ["shop"]


async def test_cluster_starts_with_expired_certificates_and_loads_new_ones(tmp_path: Path) -> None:
    cluster = Cluster.plan(tmp_path, extra=FAST)
    files = TlsFiles(tmp_path)
    files.trust(files.issuer)
    files.issue(files.issuer, cluster.nodes, begins_in_days=-20, days=10)
    for node in cluster.nodes:
        node.arguments += files.flags(node, "require")
        node.start()

    async def has_logged_expiry() -> bool:
        logs = [node.log_path.read_text() for node in cluster.nodes]
        return all("a certificate must be replaced" in log and "it expired 10 days ago" in log for log in logs)

    await wait_until("every node says that its certificate has expired", has_logged_expiry)
    files.issue(files.issuer, cluster.nodes)
    for node in cluster.nodes:
        node.signal(signal.SIGHUP)
    async with cluster:
        await cluster.create_database("shop")


async def test_node_in_tls_accept_mode_works_with_nodes_of_the_previous_release(tmp_path: Path) -> None:
    previous_release = release_or_skip(CLUSTER_VERSIONS[SERVED_VERSION_MIN].release)
    cluster = Cluster.plan(tmp_path, extra=FAST)
    files = TlsFiles(tmp_path)
    files.trust(files.issuer)
    files.issue(files.issuer, cluster.nodes)
    newest, *others = cluster.nodes
    newest.arguments += files.flags(newest, "accept")
    for node in others:
        node.source = previous_release
    async with cluster:
        await cluster.create_database("shop")

        async def has_all_plaintext_links() -> bool:
            return await fetch_metric(cluster, newest, "raftdoc_peer_links_without_tls") == 4

        await wait_until("all links of the newest node", has_all_plaintext_links)


async def test_a_node_joins_over_https_with_a_ca_of_its_own(tmp_path: Path) -> None:
    cluster = Cluster.plan(tmp_path, count=1, extra=FAST)
    files = TlsFiles(tmp_path)
    newcomer = NodeProcess("n2", 0, 0, tmp_path / "n2", [])
    files.issue(files.issuer, [*cluster.nodes, newcomer])
    files.trust(files.issuer)
    cluster.tls = files.issuer.client_tls()

    def all_flags(node: NodeProcess) -> list[str]:
        pair = files.directory / node.id
        https = ["--tls-cert", f"{pair}.crt", "--tls-key", f"{pair}.key", "--tls-ca", str(files.ca)]
        return [*files.flags(node, "require"), *https]

    (first,) = cluster.nodes
    first.scheme = "https"
    first.arguments += all_flags(first)
    async with cluster:
        newcomer = cluster.plan_joining_node(first, extra=[*FAST, *all_flags(newcomer)])
        newcomer.scheme = "https"
        newcomer.start()
        cluster.nodes.append(newcomer)
        await cluster.wait_until_ready()
        _, shown, _ = await cluster.request(newcomer, "GET", "/v1/cluster/members")
        assert [member["http"] for member in shown["members"]] == [first.url, newcomer.url]
