"""Full-text search through the client, HTTP and a transaction."""

from __future__ import annotations

import json
from urllib.request import ProxyHandler, build_opener

import pytest

from raftdoc import Database
from raftdoc.client.transaction_reads import SEND_ALL_WRITES_MAX
from raftdoc.testing import LocalCluster

pytestmark = [pytest.mark.one_node, pytest.mark.extended]


def test_search_ranks_by_relevance_and_sees_writes_of_its_transaction(
    raftdoc_cluster: LocalCluster, raftdoc_database: Database
) -> None:
    places = raftdoc_database["places"]
    name = places.create_index({"name": "text", "about": "text"}, weights={"name": 5}, default_language="en")
    places.insert_many([{"_id": 1, "about": "a cafe", "open": True}, {"_id": 2, "name": "Cafés"}, {"_id": 3}])
    assert [each["_id"] for each in places.search("cafe near station")] == [2, 1]
    assert [each["_id"] for each in places.search("cafe", {"open": True})] == [1]
    assert places.index(name)["derived"]["failure"] is None
    url = f"{raftdoc_cluster.urls[0]}/v1/dbs/{raftdoc_database.name}/collections/places/docs?search=cafe+station"
    with build_opener(ProxyHandler({})).open(url) as response:
        assert [each["_id"] for each in json.load(response)["documents"]] == [2, 1]
    with build_opener(ProxyHandler({})).open(f"{raftdoc_cluster.urls[0]}/metrics") as response:
        assert b"\nraftdoc_search_index" in response.read()

    attempts = []

    def rewrite_matches(transaction):
        for place in transaction["places"].search("cafe").to_list():
            transaction["places"].put(place["_id"], {"about": "tea"})
        attempts.append([each["_id"] for each in transaction["places"].search("tea")])
        if len(attempts) == 1:
            places.insert_one({"_id": 4, "about": "tea"})

    raftdoc_database.transaction(rewrite_matches)
    assert attempts == [[1, 2], [1, 2, 4]]


@pytest.mark.parametrize(("segmented", "ids"), [(None, [1]), (False, [])])
def test_search_finds_words_in_chinese_text_by_default(
    raftdoc_database: Database, segmented: bool | None, ids: list[int]
) -> None:
    orders = raftdoc_database["orders"]
    orders.create_index({"note": "text"}, segmented=segmented)
    orders.insert_many([{"_id": 1, "note": "仓库已经发货了"}, {"_id": 2, "note": "货到付款"}])
    assert [each["_id"] for each in orders.search("发货")] == ids


SOFA = {"$search": {"text": {"query": "sofa", "path": "t", "synonyms": "s"}}}
COUCH = {"_id": "couch", "mappingType": "equivalent", "synonyms": ["sofa", "couch"]}


@pytest.fixture
def furniture(raftdoc_database: Database) -> Database:
    raftdoc_database["goods"].create_search_index(synonyms={"s": "words"})
    raftdoc_database["goods"].insert_one({"_id": 1, "t": "couch"})
    raftdoc_database["words"].insert_one(COUCH)
    # The first transaction with a query starts the change log, and may be rerun for that reason alone.
    raftdoc_database.transaction(lambda each: each["reports"].put("all", {"count": each["goods"].count_documents({})}))
    return raftdoc_database


@pytest.mark.parametrize("case", ["collation", "many checks"])
def test_changed_synonyms_rerun_a_transaction_with_wide_read_sets(
    furniture: Database, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    if case == "many checks":
        monkeypatch.setattr("raftdoc.client.transaction_reads.NARROW_READ_SET_BYTES_MAX", 0)
    options = {"collation": {"locale": "en"}} if case == "collation" else {}
    counts = []

    def count_sofas(transaction):
        counts.append(len(transaction["goods"].aggregate([SOFA], **options)))
        transaction["reports"].put("sofas", {"count": counts[-1]})
        furniture["words"].delete_many({})

    furniture.transaction(count_sofas)
    assert counts == [1, 0]


def test_transaction_with_many_writes_searches_with_its_own_synonyms(furniture: Database) -> None:
    def remove_synonym(transaction):
        transaction["log"].insert_many([{"_id": n} for n in range(SEND_ALL_WRITES_MAX)])
        transaction["words"].delete_one({"_id": "couch"})
        return transaction["goods"].aggregate([SOFA])

    assert furniture.transaction(remove_synonym) == []
