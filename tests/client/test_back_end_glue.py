"""Page tokens, previous documents, missing downloads and conditional deletes: what a web back end needs."""

from __future__ import annotations

from itertools import islice

import pytest

from raftdoc import InvalidRequest, NotFound

pytestmark = [pytest.mark.one_node, pytest.mark.processes]


def test_page_tokens_lead_through_one_query_only(raftdoc_database):
    items = raftdoc_database["items"]
    items.insert_many({"_id": id, "n": id % 3} for id in range(8))
    pages = [items.find().sort("n").skip(1).page(3)]
    while token := pages[-1].token:
        pages.append(items.find().sort("n").skip(1).page(3, after=token))
    assert [[each["_id"] for each in page.documents] for page in pages] == [[3, 6, 1], [4, 7, 2], [5]]
    token = pages[0].token
    for filter, after in (({"n": 1}, token), ({}, token[::-1])):
        with pytest.raises(InvalidRequest, match="cursor"):
            items.find(filter).sort("n").page(3, after=after)


def test_change_has_the_previous_document_unless_that_did_not_match(raftdoc_database):
    items = raftdoc_database["items"]
    items.put(1, {"n": 0})
    watch = items.watch({"n": {"$gt": 0}}, previous=True)
    for n in (1, 2, 0, 3):
        items.put(1, {"n": n})
    items.delete(1)
    seen = [(each.operation, each.previous and each.previous["n"]) for each in islice(watch, 5)]
    assert seen == [("enter", None), ("replace", 1), ("leave", 2), ("enter", None), ("delete", 3)]


def test_download_of_a_missing_file_fails_before_it_is_read(raftdoc_database):
    with pytest.raises(NotFound, match=r"a\.txt"):
        raftdoc_database.download("a.txt")


async def test_awaited_download_has_checked_its_file(raftdoc_async_database):
    with pytest.raises(NotFound):
        await raftdoc_async_database.download("a.txt")
    for content in (b"ink", b""):
        await raftdoc_async_database.upload("a.txt", content)
        assert await (await raftdoc_async_database.download("a.txt")).read() == content


def test_delete_in_a_transaction_needs_its_conditions(raftdoc_database):
    def delete(txn, tenant):
        txn["items"].delete_one({"_id": 1, "tenant": tenant})
        return txn["items"].get(1)

    raftdoc_database["items"].put(1, {"tenant": "a"})
    with pytest.raises(NotFound):
        raftdoc_database.transaction(lambda txn: txn["items"].delete_one({"_id": 1, "tenant": "b"}))
    assert raftdoc_database.transaction(lambda txn: delete(txn, "a")) is None
    assert raftdoc_database["items"].count_documents() == 0
