"""Real nodes rotate the cluster secret under writes, without a failed request or a lost link."""

from __future__ import annotations

import asyncio
import time
from itertools import count
from pathlib import Path

import pytest

from raftdoc.access.tokens import CLUSTER_TOKEN_PREFIX, TokenClaims, sign_token
from tests.integration.processes import DOCS, PATIENT, Cluster, NodeProcess, wait_until

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(300)]

OLD, NEW = "the old secret", "the new secret"
BOTH = f"{NEW}\nprevious: {OLD}\n"


def write_secret(node: NodeProcess, text: str) -> None:
    """Write the node's own secret file, and make the node use it instead of `--secret`."""
    file = node.data.with_suffix(".secret")
    file.write_text(text)
    if "--secret" in node.arguments:
        at = node.arguments.index("--secret")
        node.arguments[at : at + 2] = ["--secret-file", str(file)]


def proof_of(secret: str) -> dict[str, str]:
    token = sign_token(CLUSTER_TOKEN_PREFIX, TokenClaims("operator", int(time.time() + 600) * 1000), secret.encode())
    return {"Authorization": f"Bearer {token}"}


@pytest.mark.long
async def test_the_secret_rotates_under_writes_while_a_node_joins(tmp_path: Path) -> None:
    cluster = Cluster.plan(tmp_path, 2, PATIENT)
    n1, n2 = cluster.nodes
    n3 = cluster.plan_joining_node(n2, extra=PATIENT)
    for node, text in ((n1, OLD), (n2, OLD), (n3, BOTH)):
        write_secret(node, text)
    async with cluster:
        await cluster.create_database("shop")
        await cluster.write_until_accepted("PUT", DOCS.removesuffix("/docs"), body={})
        await cluster.write_until_accepted("PUT", "/v1/users/ada", body={"password": "x" * 12, "roles": ["root"]})
        _, created, _ = await cluster.request(n1, "PUT", "/v1/tokens/ci", body={"user": "ada"}, headers=proof_of(OLD))
        ada = {"Authorization": f"Bearer {created['token']}"}

        async def wait_for_findings(*codes: str) -> None:
            async def has_them() -> bool:
                _, health, _ = await cluster.request(n1, "GET", "/v1/diagnostics/health", headers=ada)
                found = [each["code"] for each in health["findings"] if each["code"].startswith(("secret", "node_"))]
                await asyncio.to_thread(time.sleep, 0.2)
                return found == list(codes)

            await wait_until(f"the findings are {codes}", has_them)

        async def write() -> None:
            for number in count():
                node = (n1, n2)[number % 2]
                status, body, _ = await cluster.request(node, "PUT", f"{DOCS}/{number}", body={}, headers=ada)
                assert status == 201, body
                await asyncio.to_thread(time.sleep, 0.01)

        # n3 joins through a node that has only the old secret.
        n3.start()
        cluster.nodes.append(n3)
        await cluster.wait_until_ready([n3])
        await wait_for_findings("secret_rotation_incomplete")
        async with asyncio.TaskGroup() as tasks:
            writer = tasks.create_task(write())
            for text, findings in ((BOTH, ["secret_rotation_unfinished"]), (NEW, [])):
                for node in cluster.nodes:
                    write_secret(node, text)
                await wait_for_findings(*findings)
            writer.cancel()
        for node in cluster.nodes:
            for secret, status in ((OLD, 401), (NEW, 200)):
                assert (await cluster.request(node, "GET", "/v1/cluster", headers=proof_of(secret)))[0] == status
            after_first_change = node.log_path.read_text().partition("the secret file has changed")[2]
            assert after_first_change
            assert "peer not connected" not in after_first_change
            assert "connection refused" not in after_first_change
