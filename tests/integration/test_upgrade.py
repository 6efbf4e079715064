"""A real cluster of an earlier release is upgraded, rolled back, upgraded again and finalized under load."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest

from raftdoc.client.blocking import Client
from raftdoc.client.errors import RaftdocError
from raftdoc.client.generated_ids import IdempotencyKeyGenerator
from raftdoc.levels import CLUSTER_VERSION_MAX, CLUSTER_VERSION_MIN, CLUSTER_VERSIONS, Feature
from raftdoc.testing import LocalCluster
from tests.document.later_values import LATER
from tests.integration.processes import FAST, PATIENT, Cluster
from tests.integration.upgrades import COLLECTION, UpgradeRun
from tests.long import long_case
from tests.releases import ROOT, release_or_skip

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]


@pytest.mark.extended
@pytest.mark.parametrize(
    "level",
    [
        CLUSTER_VERSION_MIN,
        *map(long_case, range(CLUSTER_VERSION_MIN + 1, CLUSTER_VERSION_MAX - 1)),
        CLUSTER_VERSION_MAX - 1,
    ],
)
async def test_upgrade_rollback_and_upgrade_under_load_lose_and_duplicate_no_write(tmp_path: Path, level: int) -> None:
    old, new = CLUSTER_VERSIONS[level], CLUSTER_VERSIONS[CLUSTER_VERSION_MAX]
    release_or_skip(old.release, tmp_path)
    async with UpgradeRun(tmp_path, old.release, writers=4, extra=FAST) as run:
        run.load.is_paced = True
        await run.load.wait_for_more_writes(50)
        await run.restart("n1", is_new=True)
        await run.load.wait_for_more_writes(50)
        for name, value in LATER.items() if level < Feature.EXTENDED_TYPES else ():
            assert (await run.put(name, {"t": value}, on="n1"))["code"] == "upgrade_unfinished"
        refusal = await run.finish_upgrade(expected=409)
        assert f"node n2 runs raftdoc {old.release}; node n3 runs raftdoc {old.release}" in refusal["detail"]
        # Roll back: the older release must open the data that the new release wrote.
        await run.restart("n1", is_new=False)
        await run.load.wait_for_more_writes(50)
        await run.restart_all(is_new=True)
        await run.load.wait_for_more_writes(50)
        assert (await run.status("n2"))["level"] == level
        assert await run.finish_upgrade() == {"level": CLUSTER_VERSION_MAX, "raised": True}
        assert (await run.status("n1"))["level"] == CLUSTER_VERSION_MAX
        await run.wait_for_cluster_version(CLUSTER_VERSION_MAX)
        for name, value in LATER.items():
            assert "code" not in await run.put(name, {"v": value}, on="n1")
            await run.load.send(
                "POST", f"{COLLECTION}/update", {"filter": {"_id": name}, "update": {"$set": {"w": value}}}
            )
        await run.load.send("POST", f"{COLLECTION}/indexes", {"fields": {"v": 1, "w": -1}})
        for node, (name, value) in product(run.cluster.nodes, LATER.items()):
            assert await run.get_with_exact_types(name, on=node.id) == {"_id": name, "v": value, "w": value}
        await run.load.wait_for_more_writes(50)
        # Release 0.1.0 predates cluster versions, so the cluster rejects it. Later releases detect the mismatch
        # themselves.
        told = f"node n4 has to run raftdoc {new.release} or later" if level == 1 else f" up to {level}"
        assert told in await run.try_join_older_release()
        outcome = await run.stop_and_count_writes()
        assert outcome.acknowledged > 0
        assert (outcome.lost, outcome.doubled) == (0, 0)
        first, *others = await run.stop_and_read_digests()
        assert others == [first, first]
        assert f"n1 has format {new.disk_format}, " in run.try_start_older_release("n1")


def run_keyed_program(package: Path, url: str, prefix: str) -> list[str]:
    command = [sys.executable, str(Path(__file__).with_name("keyed_program.py")), url, prefix]
    return subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(package)}, text=True).splitlines()


@pytest.mark.extended
@pytest.mark.parametrize("options", [{}, {"parts": 2}], ids=["whole", "parts"])
def test_current_client_can_retry_each_keyed_write_of_the_first_release(
    tmp_path: Path, options: dict[str, int]
) -> None:
    prefix = IdempotencyKeyGenerator().next_key()[:32]
    with LocalCluster(1) as cluster, Client(cluster.urls) as client:
        orders = client.create_database("shop", options)["orders"]
        first = run_keyed_program(release_or_skip("0.1.0", tmp_path), cluster.urls[0], prefix)
        assert run_keyed_program(ROOT, cluster.urls[0], prefix) == first
        with pytest.raises(RaftdocError) as refused:
            orders.with_options(idempotency_key=f"{prefix}0001").insert_one({"n": "another"})
        assert refused.value.code == "key_reused"


@pytest.mark.extended
def test_current_import_does_not_duplicate_an_import_by_the_first_release(tmp_path: Path) -> None:
    file = tmp_path / "orders.ndjson"
    file.write_text('{"n": 1}\n{"n": 2}\n')
    with LocalCluster(1) as cluster, Client(cluster.urls) as client:
        shop = client.create_database("shop")

        def run_import(package: Path, *flags: str) -> tuple[int, int, bool]:
            command = [sys.executable, "-m", "raftdoc", "import", "--url", cluster.urls[0], "shop", "orders", str(file)]
            done = subprocess.run([*command, *flags], cwd=package, capture_output=True, text=True, check=False)
            return done.returncode, shop["orders"].count_documents({}), "0.1.0 has imported" in done.stderr

        assert run_import(release_or_skip("0.1.0", tmp_path)) == (0, 2, False)
        assert run_import(ROOT) == (2, 2, True)
        assert run_import(ROOT, "--drop") == (0, 2, False)
        # `--drop` removed the documents of release 0.1.0 along with their collection, so the import is now allowed.
        assert run_import(ROOT) == (0, 4, False)


@pytest.mark.extended
async def test_current_bench_runs_against_a_node_of_the_first_release(tmp_path: Path) -> None:
    cluster = Cluster.plan(tmp_path, count=1, extra=PATIENT)
    (node,) = cluster.nodes
    node.source = release_or_skip("0.1.0", tmp_path)
    async with cluster:
        flags = ["--url", node.url, "--seconds", "1", "--connections", "1"]
        bench = await asyncio.create_subprocess_exec(sys.executable, "-m", "raftdoc", "bench", *flags)
        assert await bench.wait() == 0
