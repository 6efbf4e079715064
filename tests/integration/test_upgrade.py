"""A real cluster of the previous release is upgraded, rolled back, upgraded again and finalized under load."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest

from raftdoc.levels import CLUSTER_VERSION_MAX, CLUSTER_VERSIONS, SERVED_VERSION_MIN
from tests.document.later_values import LATER
from tests.integration.processes import FAST
from tests.integration.upgrades import COLLECTION, UpgradeRun
from tests.support.releases import release_or_skip

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]


@pytest.mark.extended
async def test_upgrade_rollback_and_upgrade_under_load_lose_and_duplicate_no_write(tmp_path: Path) -> None:
    level = SERVED_VERSION_MIN
    old, new = CLUSTER_VERSIONS[level], CLUSTER_VERSIONS[CLUSTER_VERSION_MAX]
    release_or_skip(old.release)
    async with UpgradeRun(tmp_path, old.release, writers=4, extra=FAST) as run:
        run.load.is_paced = True
        await run.load.wait_for_more_writes(50)
        await run.restart("n1", is_new=True)
        await run.load.wait_for_more_writes(50)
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
        assert f" up to {level}" in await run.try_join_older_release()
        outcome = await run.stop_and_count_writes()
        assert outcome.acknowledged > 0
        assert (outcome.lost, outcome.doubled) == (0, 0)
        first, *others = await run.stop_and_read_digests()
        assert others == [first, first]
        assert f"n1 has format {new.disk_format}, " in run.try_start_older_release("n1")
