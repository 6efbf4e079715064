"""Restores and copies preserve the kind of each collection, and its insertion order."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from raftdoc.cli.main import main
from raftdoc.client.blocking import Client, Database
from tests.support.forked import ForkedCluster

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.timeout(300)]


def _contents(database: Database) -> dict[str, Any]:
    return {name: list(database[name].find()) for name in database.list_collection_names()}


def test_restore_preserves_insertion_order_views_and_validators(tmp_path: Path) -> None:
    with ForkedCluster(settings={"backup-folder": str(tmp_path)}) as cluster, Client(cluster.urls) as client:

        def run(*arguments: str) -> None:
            assert main([*arguments, "--url", cluster.urls[0]]) == 0

        shop, place = client.create_database("shop"), str(tmp_path / "shop")
        log = shop["log"]
        log.insert_one({"_id": 100})
        log.cap(100_000)
        log.set_options({"cap_documents": 4})
        log.insert_many([{"_id": id} for id in (9, 2, 7, 4)])
        jobs = shop.create_collection("jobs", {"insertion_order": True})
        jobs.insert_many([{"_id": id} for id in (9, 2, 7, 4)])
        shop["people"].insert_one({"_id": "before the rule"})
        shop["people"].set_options({"validator": {"name": {"$exists": True}}})
        shop.create_collection("high", {"view_on": "log", "pipeline": [{"$match": {"_id": {"$gt": 4}}}]})
        _, after = log.tail()
        run("backup", "create", "shop", place)
        log.insert_many([{"_id": 8}, {"_id": 1}])
        jobs.delete_many({"_id": {"$in": [9, 7]}})
        jobs.insert_many([{"_id": 9}, {"_id": 1}])
        log.update_one({"_id": 7}, {"$set": {"seen": True}})
        assert log.tail(after=after)[0] == [{"_id": 8}, {"_id": 1}]
        run("backup", "create", "shop", place)
        run("backup", "restore", "shop", place, "--as", "restored", "--parts", "2")
        run("copy", "restored", "copied", "--parts", "1")

        before = _contents(shop)
        assert [each["_id"] for each in before["log"]] == [7, 4, 8, 1]
        assert [each["_id"] for each in before["jobs"]] == [2, 4, 9, 1]
        for database in (client["restored"], client["copied"]):
            assert _contents(database) == before
            assert [each.options.get("validator") for each in database.collections()] == [
                each.options.get("validator") for each in shop.collections()
            ]
            database["log"].insert_one({"_id": 0})
            assert [each["_id"] for each in database["log"].find()] == [4, 8, 1, 0]
