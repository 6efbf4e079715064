"""A cluster of an old release stops all its nodes, and starts this release with `--upgrade-offline`."""

from __future__ import annotations

import asyncio
import json
import shutil
import uuid
from pathlib import Path
from typing import Any

import pytest

from raftdoc import AsyncClient
from raftdoc.levels import CLUSTER_VERSION_MAX, SERVED_VERSION_MIN
from raftdoc.server.crash import EXIT_SETTINGS
from tests.integration.processes import PATIENT, Cluster, NodeProcess, wait_until
from tests.support.releases import release_or_skip

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(300)]

FLAG = f"--upgrade-offline={CLUSTER_VERSION_MAX}"
ACCOUNTS = range(12)
DOCUMENTS = [{"_id": n, "n": n} for n in range(200)]
INCREMENTS = {"writes": [{"collection": "c", "update": {"_id": n, "update": {"$inc": {"n": 1}}}} for n in ACCOUNTS]}
STALL = """

async def _stall(*_, **__):
    open({marker!r}, "w").close()
    await asyncio.Event().wait()

{method} = _stall
"""


def plan_old_cluster(place: Path, count: int = 3, version: str = "0.4.0") -> Cluster:
    cluster = Cluster.plan(place, count=count, extra=[*PATIENT, "--log-segment-bytes", "1MiB"])
    # A copy, because `stall_at` modifies it.
    release = shutil.copytree(release_or_skip(version), place / "release")
    for node in cluster.nodes:
        node.source = release
    return cluster


def stall_at(node: NodeProcess, package: str, method: str) -> Path:
    """Make a coordinator of the old release wait forever in a method. Return a file that exists once it waits."""
    assert node.source is not None
    marker = node.source / method
    with (node.source / "raftdoc" / "database" / package / "coordinator.py").open("a") as module:
        module.write(STALL.format(marker=str(marker), method=method))
    return marker


def start_upgraded(node: NodeProcess) -> None:
    node.source = None
    node.arguments.append(FLAG)
    node.start()


def read_format(node: NodeProcess) -> int:
    return int(json.loads((node.data / "format.json").read_text())["format"])


def read_files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


async def wait_for_text(node: NodeProcess, text: str) -> None:
    await wait_until(f"{node.id} logs {text}", lambda: asyncio.to_thread(lambda: text in node.log_path.read_text()))


@pytest.mark.parametrize("flags", [[], [f"--upgrade-offline={CLUSTER_VERSION_MAX - 1}"]], ids=["none", "outdated"])
@pytest.mark.extended_cases(1)
async def test_without_the_flag_an_old_directory_is_unchanged_and_its_release_still_opens_it(
    tmp_path: Path, flags: list[str]
) -> None:
    cluster = plan_old_cluster(tmp_path, count=1)
    (node,) = cluster.nodes
    async with cluster:
        await cluster.create_database("shop")
    release, node.source, before = node.source, None, read_files(node.data)
    arguments, node.arguments = node.arguments, [*node.arguments, *flags]
    node.start()
    assert await asyncio.to_thread(node.wait) == EXIT_SETTINGS
    assert f"start each node once with {FLAG}" in node.log_path.read_text()
    assert read_files(node.data) == before
    node.source, node.arguments = release, arguments
    async with cluster, AsyncClient([node.url]) as client:
        assert (await client["shop"].info())["name"] == "shop"


@pytest.mark.parametrize(
    ("split_step", "commit_step"),
    [("_verify", "_record_decision"), ("_commit_switch", "_broadcast_decision")],
    ids=["frozen and undecided", "switching and committed"],
)
@pytest.mark.extended_cases(1)
async def test_split_and_prepared_transaction_finish_despite_a_crash_and_a_missing_node(
    tmp_path: Path, split_step: str, commit_step: str
) -> None:
    cluster = plan_old_cluster(tmp_path)
    first, second, missing = cluster.nodes
    in_split = stall_at(first, "resharding", f"SplitCoordinator.{split_step}")
    in_commit = stall_at(first, "transactions", f"TwoPhaseCoordinator.{commit_step}")
    key = {"Idempotency-Key": str(uuid.uuid4()), "Raftdoc-Timeout": "20s"}

    async def increment() -> bool:
        async with cluster.session.post(f"{first.url}/v1/dbs/bank/txn", json=INCREMENTS, headers=key) as response:
            assert response.status == 200, await response.text()
            return True

    async def read(client: AsyncClient, database: str) -> list[Any]:
        return await client[database]["c"].find({}).sort("_id").to_list()

    async with cluster, AsyncClient([first.url]) as client:
        await (await client.create_database("grown", {"parts": 2}))["c"].insert_many(DOCUMENTS)
        await cluster.create_database("bank", parts=3)
        for n in ACCOUNTS:
            await client["bank"]["c"].put(n, {"n": 0})
        await client["grown"].split(3)
        await wait_until("the split stalls", lambda: asyncio.to_thread(in_split.exists))
        attempt = asyncio.create_task(increment())
        await wait_until("the transaction is prepared", lambda: asyncio.to_thread(in_commit.exists))
        for node in cluster.nodes:
            node.kill()
        await asyncio.gather(attempt, return_exceptions=True)

    # The first start ends in a crash, just after the point of no return.
    start_upgraded(first)
    start_upgraded(second)
    await wait_until("the format is raised", lambda: asyncio.to_thread(lambda: read_format(first) > 4))
    first.kill()
    cluster.nodes.remove(missing)
    async with cluster, AsyncClient([first.url, second.url]) as client:

        async def is_split() -> bool:
            return (await client["grown"].info())["options"]["parts"] == 3

        async def is_finished() -> bool:
            return (await client.cluster())["level"] == CLUSTER_VERSION_MAX

        await wait_until("the transaction commits", increment)
        assert await read(client, "bank") == [{"_id": n, "n": 1} for n in ACCOUNTS]
        assert (await client.cluster())["level"] == SERVED_VERSION_MIN

        cluster.nodes.append(missing)
        missing.start()
        for node in first, missing:
            await wait_for_text(node, "too old for this cluster")
        missing.kill()

        start_upgraded(missing)
        await wait_until("the upgrade is finished", is_finished)
        await wait_until("the split is finished", is_split)
        await cluster.wait_until_ready()
        async with AsyncClient([missing.url]) as late:
            assert await read(late, "grown") == DOCUMENTS
            assert await read(late, "bank") == [{"_id": n, "n": 1} for n in ACCOUNTS]


async def test_shards_that_retired_at_cluster_version_3_are_archived_with_their_keys(tmp_path: Path) -> None:
    cluster = plan_old_cluster(tmp_path, count=1, version="0.3.0")
    (node,) = cluster.nodes

    async def increment() -> None:
        url = f"{node.url}/v1/dbs/bank/collections/c/docs/a"
        headers = {"Idempotency-Key": "once", "Content-Type": "application/vnd.raftdoc.update+json"}
        async with cluster.session.patch(url, json={"$inc": {"n": 1}}, headers=headers) as response:
            assert response.status == 200, await response.text()

    async with cluster, AsyncClient([node.url]) as client:
        await cluster.create_database("bank", parts=2)
        await client["bank"]["c"].put("a", {"n": 0})
        await increment()
        await client["bank"].split(3)
        await wait_for_text(node, "a database has new shards")
    start_upgraded(node)
    async with cluster, AsyncClient([node.url]) as client:
        await wait_for_text(node, "writes no longer need the retired shards")
        await increment()
        assert await client["bank"]["c"].get("a") == {"_id": "a", "n": 1}
