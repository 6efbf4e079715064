"""A real node splits a database, under the command, the Python client, a driver and backups."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftdoc import Client
from raftdoc.cli.main import main
from raftdoc.client.errors import Conflict, DuplicateKey, InvalidRequest
from raftdoc.testing import LocalCluster
from raftdoc.testing.cluster import hold_port

pytestmark = pytest.mark.extended


class Served:
    def __init__(self, url: str, mongo_port: int) -> None:
        self.url = url
        self.mongo_port = mongo_port

    def run(self, *arguments: str) -> int:
        return main([*arguments, "--url", self.url])


@pytest.fixture(scope="module")
def served() -> Iterator[Served]:
    with closing(hold_port()) as held:
        port = held.getsockname()[1]
        with LocalCluster(1, settings={"mongo": f"127.0.0.1:{port}"}) as cluster:
            yield Served(cluster.urls[0], port)


def test_the_command_waits_for_the_shards_and_backups_go_on(
    served: Served, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with Client([served.url]) as client:
        shop = client.create_database("shop")
        users = shop["users"]
        users.create_index({"email": 1}, unique=True)
        users.insert_many([{"_id": number, "email": number} for number in range(50)])
        assert served.run("backup", "create", "shop", str(tmp_path)) == 0
        assert served.run("cluster", "split", "shop", "3") == 0
        assert "shop has 3 shards" in capsys.readouterr().out
        with pytest.raises(DuplicateKey):
            users.insert_one({"email": 7})
        users.insert_one({"email": 50})
        assert served.run("backup", "create", "shop", str(tmp_path)) == 0
        assert served.run("backup", "restore", "shop", str(tmp_path), "--as", "again") == 0
        assert client["again"]["users"].count_documents({}) == 51
        with pytest.raises(Conflict, match="is not being split"):
            shop.cancel_split()
        for parts in (0, 1, 65, "many", 2.5, None, True):
            with pytest.raises(InvalidRequest):
                shop.split(parts)  # type: ignore[arg-type]
        assert shop.split("auto")["auto_parts"]
        assert served.run("cluster", "split", "shop", "--cancel") == served.run("cluster", "split", "none", "2") == 1


def test_cursors_change_streams_and_transactions_of_a_driver_go_on(served: Served) -> None:
    pymongo = pytest.importorskip("pymongo")
    with pymongo.MongoClient(f"mongodb://127.0.0.1:{served.mongo_port}", timeoutMS=60_000) as driver:
        accounts, tries = driver.bank.accounts, list[int]()
        accounts.insert_many([{"_id": number, "n": 0} for number in range(10)])
        cursor, stream = accounts.find(batch_size=2).sort("_id"), accounts.watch()
        first = next(cursor)
        accounts.update_one({"_id": 0}, {"$inc": {"n": 1}})

        def transfer(session: Any) -> None:
            accounts.update_one({"_id": 1}, {"$inc": {"n": 1}}, session=session)
            if not tries:
                assert served.run("cluster", "split", "bank", "2") == 0
            tries.append(1)
            accounts.update_one({"_id": 2}, {"$inc": {"n": 1}}, session=session)

        with driver.start_session() as session:
            session.with_transaction(transfer)
        assert [each["_id"] for each in (first, *cursor)] == [*range(10)]
        assert sorted(next(stream)["documentKey"]["_id"] for _ in range(3)) == [0, 1, 2]
        assert stream.try_next() is None
        assert [each["n"] for each in accounts.find().sort("_id").limit(4)] == [1, 1, 1, 0]
