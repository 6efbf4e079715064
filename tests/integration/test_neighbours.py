"""A short run of `raftdoc bench --workload neighbours`: heavy requests do not block other clients."""

from __future__ import annotations

import json

import pytest

from raftdoc.client import control
from raftdoc.client.blocking import Client
from raftdoc.testing import LocalCluster
from raftdoc.tools.bench import exposition
from raftdoc.tools.bench.neighbours import BASELINE_NAME, NeighboursFailed, run_neighbours
from tests.support.forked import ForkedCluster

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(300)]

PATIENT = {"election-timeout-ms": "8000"}
"""A long election timeout, so that a brief stall of the machine causes no election."""
REQUESTS = ("sort by arrays", "$map", "JSON Patch", "8 indexes of 32 fields")


def keep_leaders(url: str) -> None:
    """Pin each group to its current leader. Otherwise a busy node would transfer some leaderships after 20 s."""
    for group in control.call("GET", f"{url}/v1/cluster").json()["groups"]:
        wanted = json.dumps({"group": group["id"], "to": group["leader"]}).encode()
        kept = control.call("POST", f"{url}/v1/cluster/transfer-leader", wanted, content_type="application/json")
        assert kept.status == 202, kept


@pytest.mark.long
def test_heavy_requests_run_off_the_event_loop_and_cause_no_leader_change() -> None:
    with LocalCluster(3, settings=PATIENT) as cluster:
        rows = run_neighbours(
            cluster.urls, "busy", key_count=100, only=REQUESTS, on_row=lambda _: keep_leaders(cluster.urls[0])
        )
        assert [row.name for row in rows] == [BASELINE_NAME, *REQUESTS]
        assert [(row.name, row.status, row.refusal) for row in rows[1:] if row.status not in (200, 201)] == []
        assert [row.name for row in rows if row.leaders_changed] == []
        assert [(row.name, felt) for row in rows for felt in row.felt if felt.errors] == []
        counted = [
            exposition.parse_metrics(control.call("GET", f"{url}/metrics").body.decode()) for url in cluster.urls
        ]
        slices = [exposition.sum_metric(metrics, "raftdoc_query_slices_beside_total") or 0 for metrics in counted]
        assert sum(slices) > 0
        assert all(exposition.sum_metric(metrics, "raftdoc_entries_beside_total") for metrics in counted)


def test_heavy_requests_change_no_collection_of_an_application() -> None:
    with ForkedCluster(1) as cluster, Client(cluster.urls) as client:

        def run() -> None:
            run_neighbours(cluster.urls, "shop", key_count=1, only=["deletion by range"], on_row=lambda _: None)

        shop = client.create_database("shop")
        shop["rows"].insert_one({"n": 1})
        for _ in range(2):
            with pytest.raises(NeighboursFailed, match="collection rows"):
                run()
        assert shop["rows"].count_documents({}) == 1
        shop["rows"].rename("orders")
        run()
        # The second run must accept the collection that the first run left behind.
        run()
