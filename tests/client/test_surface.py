"""Every operation of the HTTP API is reachable through the client, and works against real nodes."""

from __future__ import annotations

import json
import urllib.request
from typing import Any

import pytest

from raftdoc.client import errors
from raftdoc.client.blocking import Client, Database, Portal
from raftdoc.client.client import AsyncClient
from raftdoc.client.collection import AsyncCollection
from raftdoc.client.cursor import AsyncCursor
from raftdoc.client.database import AsyncDatabase
from raftdoc.client.operations import DeleteOne, InsertOne, ReplaceOne, UpdateOne
from raftdoc.client.options import CallOptions
from raftdoc.testing import LocalCluster

REACHED_BY: dict[str, list[object]] = {
    "list_databases": [AsyncClient.databases],
    "create_database": [AsyncClient.create_database],
    "get_database": [AsyncDatabase.info],
    "set_database": [AsyncDatabase.keep_changes, AsyncDatabase.split],
    "cancel_split": [AsyncDatabase.cancel_split],
    "delete_database": [AsyncClient.drop_database],
    "list_collections": [AsyncDatabase.collections],
    "create_collection": [AsyncDatabase.create_collection],
    "get_collection": [AsyncCollection.estimated_document_count],
    "set_collection": [AsyncCollection.set_schema, AsyncCollection.set_options],
    "cap_collection": [AsyncCollection.cap],
    "set_order": [AsyncClient.call],
    "list_violations": [AsyncCollection.violations],
    "delete_collection": [AsyncDatabase.drop_collection],
    "list_documents": [AsyncCollection.find],
    "create_documents": [AsyncCollection.insert_one, AsyncCollection.insert_many],
    "get_document": [AsyncCollection.get, AsyncCollection.exists],
    "list_versions": [AsyncCollection.history],
    "put_document": [AsyncCollection.put],
    "patch_document": [AsyncCollection.patch],
    "delete_document": [AsyncCollection.delete],
    "update_documents": [AsyncCollection.update_one, AsyncCollection.update_many, AsyncCollection.replace_one],
    "dry_run_statement": [AsyncDatabase.transaction],
    "delete_documents": [AsyncCollection.delete_one, AsyncCollection.delete_many],
    "find_and_modify": [
        AsyncCollection.find_one_and_update,
        AsyncCollection.find_one_and_replace,
        AsyncCollection.find_one_and_delete,
    ],
    "write_bulk": [AsyncCollection.bulk_write],
    "import_file": [AsyncClient.call],
    "query_documents": [AsyncCollection.find, AsyncCollection.find_one],
    "count_documents": [AsyncCollection.count_documents],
    "distinct_values": [AsyncCollection.distinct],
    "aggregate_documents": [AsyncCollection.aggregate],
    "explain_query": [AsyncCursor.explain],
    "get_documents": [AsyncCollection.get_many],
    "follow_collection": [AsyncCollection.watch],
    "follow_database": [AsyncDatabase.watch],
    "follow_queries": [AsyncDatabase.live],
    "list_files": [AsyncDatabase.files],
    "get_file": [AsyncDatabase.download],
    "put_file": [AsyncDatabase.upload],
    "sign_url": [AsyncDatabase.signed_url],
    "delete_file": [AsyncDatabase.delete_file],
    "do_batch": [AsyncCollection.get, AsyncCollection.put],
    "commit_transaction": [AsyncDatabase.transaction, AsyncDatabase.commit],
    "take_snapshot": [AsyncDatabase.transaction, AsyncDatabase.snapshot],
    "list_indexes": [AsyncCollection.indexes],
    "create_index": [AsyncCollection.create_index],
    "create_indexes": [AsyncCollection.create_indexes],
    "change_index": [AsyncCollection.change_index],
    "get_index": [AsyncCollection.index],
    "delete_index": [AsyncCollection.drop_index],
    "get_request": [AsyncClient.request_outcome],
    "get_catalog_request": [AsyncClient.request_outcome],
    "get_cluster": [AsyncClient.cluster],
    "list_groups": [AsyncClient.cluster],
    "transfer_leader": [AsyncClient.transfer_leader],
    "list_members": [AsyncClient.members],
    "add_member": [AsyncClient.add_member],
    "get_member": [AsyncClient.member],
    "remove_member": [AsyncClient.remove_member],
    "drain_member": [AsyncClient.drain],
    "rebalance": [AsyncClient.rebalance],
    "get_default_placement": [AsyncClient.default_placement],
    "set_default_placement": [AsyncClient.set_default_placement],
    "finish_upgrade": [AsyncClient.finish_upgrade],
    "get_operation": [AsyncClient.operation],
    "get_me": [AsyncClient.whoami],
    "log_in": [AsyncClient.call],
    "list_users": [AsyncClient.users],
    "get_user": [AsyncClient.user],
    "put_user": [AsyncClient.create_user],
    "patch_user": [AsyncClient.change_user],
    "delete_user": [AsyncClient.drop_user],
    "list_issuers": [AsyncClient.issuers],
    "get_issuer": [AsyncClient.issuer],
    "put_issuer": [AsyncClient.create_issuer],
    "ban_user": [AsyncClient.ban_user],
    "unban_user": [AsyncClient.unban_user],
    "delete_issuer": [AsyncClient.drop_issuer],
    "list_roles": [AsyncClient.roles],
    "get_role": [AsyncClient.role],
    "put_role": [AsyncClient.create_role],
    "delete_role": [AsyncClient.drop_role],
    "list_tokens": [AsyncClient.tokens],
    "create_token": [AsyncClient.create_token],
    "delete_token": [AsyncClient.drop_token],
    "rename_database": [AsyncClient.call],
    "rename_collection": [AsyncCollection.rename],
    "note_restore": [AsyncClient.call],
    "list_layouts": [AsyncClient.call],
    "get_inventory": [AsyncClient.call],
    "get_checksums": [AsyncClient.call],
    "list_backups": [AsyncClient.backups],
    "get_backup": [AsyncClient.backups],
    "put_backup": [AsyncClient.schedule_backup],
    "delete_backup": [AsyncClient.end_backup],
    # Used by the JavaScript client.
    "write_sequence": [AsyncClient.call],
    # Used by the admin page and by `raftdoc diagnostics`.
    "find_page": [AsyncClient.call],
    "get_page": [AsyncClient.call],
    "get_page_file": [AsyncClient.call],
    "log_out": [AsyncClient.call],
    "get_health": [AsyncClient.call],
    "get_history": [AsyncClient.call],
    "list_requests": [AsyncClient.call],
    "cancel_request": [AsyncClient.call],
    "list_slow": [AsyncClient.call],
    "set_slow": [AsyncClient.call],
    "list_all_indexes": [AsyncClient.call],
    "get_usage": [AsyncClient.call],
    "list_hot_documents": [AsyncClient.call],
    "livez": [AsyncClient.call],
    "readyz": [AsyncClient.call],
    "metrics": [AsyncClient.call],
    "openapi": [AsyncClient.call],
    "welcome": [AsyncClient.call],
}


@pytest.mark.processes
def test_every_openapi_operation_has_a_client_method(raftdoc_cluster: LocalCluster) -> None:
    with urllib.request.urlopen(raftdoc_cluster.urls[0] + "/openapi.json", timeout=60) as answer:
        paths: dict[str, dict[str, Any]] = json.load(answer)["paths"]
    methods = [method for path in paths.values() for method in path.values() if "operationId" in method]
    # HEAD is GET without the body, so the two count as one operation.
    assert {method["operationId"].removesuffix("_head") for method in methods} == REACHED_BY.keys()


@pytest.mark.processes
def test_cluster_management_methods_reach_their_endpoints(raftdoc_cluster: LocalCluster) -> None:
    with Client(raftdoc_cluster.urls) as client:
        (leader,) = [group["leader"] for group in client.cluster()["groups"] if group["id"] == 0]
        client.transfer_leader(0, leader)
        assert client.rebalance(dry_run=True)["operation"] is None
        assert "operation" in client.drain(leader, undo=True)
        assert client.finish_upgrade()["raised"] is False
        with pytest.raises(errors.NotFound, match="n9"):
            client.remove_member("n9")
        with pytest.raises(errors.Conflict, match="cluster"):
            client.add_member(
                {"id": "n9", "store_id": "0" * 32, "cluster_id": "x", "http": "http://x:1", "peer": "x:1", "host": "x"}
            )


@pytest.mark.processes
def test_client_takes_call_options_and_its_views_have_its_methods(raftdoc_cluster: LocalCluster) -> None:
    with Client(raftdoc_cluster.urls, timeout_s=60, missing_is_empty=True) as client:
        assert {name for name in dir(client) if name[0] != "_"} - set(dir(client.with_options())) == {"close"}
        strict = client.with_options(missing_is_empty=False).with_options(timeout_s=90).create_database("views")
        assert client["views"]["none"].count_documents() == 0
        with pytest.raises(errors.NotFound):
            strict["none"].count_documents()
        assert client.with_options().drop_database("views")
    with Client(raftdoc_cluster.urls, read_only=True) as reader, pytest.raises(errors.AccessDenied):
        reader.create_database("views")
    with pytest.raises(errors.InvalidUse, match="no option timeout "):
        Client(raftdoc_cluster.urls, timeout=60)


@pytest.mark.processes
def test_put_patch_get_and_delete_by_id(raftdoc_database: Database) -> None:
    docs = raftdoc_database.collection("c")
    first = docs.put("a/b", {"x": 1})
    assert first.created
    assert docs.patch("a/b", {"y": 2}, if_revision=first.revision).revision != first.revision
    assert docs.patch("a/b", [{"op": "test", "path": "/y", "value": 2}, {"op": "remove", "path": "/x"}]).id == "a/b"
    assert docs.get("a/b") == {"_id": "a/b", "y": 2}
    with pytest.raises(errors.PreconditionFailed):
        docs.delete("a/b", if_revision=first.revision)
    with pytest.raises(errors.Conflict):
        docs.patch("a/b", [{"op": "test", "path": "/y", "value": 3}])
    assert (docs.delete("a/b"), docs.delete("a/b"), docs.exists("a/b")) == (True, False, False)


@pytest.mark.processes
def test_partly_failed_update_many_names_first_failure_and_its_reason(raftdoc_database: Database) -> None:
    docs = raftdoc_database.collection("c")
    docs.insert_many([{"_id": "a", "qty": 1}, {"_id": "b", "qty": "many"}])
    with pytest.raises(errors.BulkWriteError, match=r"1 did; the first is 'b': .*\$inc") as caught:
        docs.update_many({}, {"$inc": {"qty": 1}})
    assert caught.value.outcome == "applied"


@pytest.mark.processes
def test_updates_and_deletions_by_filter(raftdoc_database: Database) -> None:
    docs = raftdoc_database.collection("c")
    docs.insert_many([{"_id": n, "qty": n, "state": "new"} for n in range(6)])
    assert docs.update_many({"qty": {"$gte": 3}}, {"$set": {"state": "seen"}}).modified_count == 3
    assert docs.update_one({"_id": 9}, {"$inc": {"qty": 9}}, upsert=True).upserted_id == 9
    assert docs.replace_one({"_id": 0}, {"qty": 100}).modified_count == 1
    after = docs.find_one_and_update({"state": "seen"}, {"$inc": {"qty": 1}}, sort="qty", return_after=True)
    assert after == {"_id": 3, "qty": 4, "state": "seen"}
    assert docs.find_one_and_delete({"_id": 5}) == {"_id": 5, "qty": 5, "state": "seen"}
    assert docs.delete_one({"state": "new"}).deleted_count == 1
    assert docs.delete_many({"state": "new"}).deleted_count == 1
    with pytest.raises(errors.InvalidUse):
        docs.replace_one({"_id": 0}, {"$set": {"a": 1}})


@pytest.mark.processes
def test_bulk_write_reports_result_of_each_operation(raftdoc_database: Database) -> None:
    docs = raftdoc_database.collection("c")
    result = docs.bulk_write(
        [
            InsertOne({"_id": "a", "qty": 1}),
            ReplaceOne({"_id": "b"}, {"qty": 2}, upsert=True),
            UpdateOne({"_id": "a", "qty": {"$lt": 9}}, {"$inc": {"qty": 1}}),
            DeleteOne({"_id": "b"}),
        ]
    )
    assert (result.inserted_count, result.upserted_count, result.modified_count, result.deleted_count) == (1, 1, 1, 1)
    with pytest.raises(errors.BulkWriteError) as caught:
        docs.bulk_write([InsertOne({"_id": "z"}), InsertOne({"_id": "a"}), InsertOne({"_id": "y"})], ordered=False)
    assert [position for position, _ in caught.value.write_errors] == [1]
    assert caught.value.outcome == "applied"
    assert docs.exists("y")


@pytest.mark.processes
def test_indexes_are_created_listed_and_dropped(raftdoc_database: Database) -> None:
    docs = raftdoc_database.collection("c")
    docs.put("a", {"email": "x"})
    name = docs.create_index("email", unique=True)
    assert name in [index["name"] for index in docs.indexes()]
    assert docs.index(name)["unique"]
    assert (docs.drop_index(name), docs.drop_index(name)) == (True, False)


@pytest.mark.processes
def test_documents_are_validated_against_schema(raftdoc_database: Database) -> None:
    docs = raftdoc_database.collection("c")
    docs.insert_many([{"_id": n, "qty": n - 3} for n in range(5)])
    docs.set_schema({"properties": {"qty": {"minimum": 0}}})
    assert [(found.id, found.pointer) for found in docs.violations()] == [(0, "/qty"), (1, "/qty"), (2, "/qty")]
    assert [found.id for found in docs.violations(limit=2)] == [0, 1]
    with pytest.raises(errors.RaftdocError, match="/qty must be at least 0, not -1") as caught:
        docs.put("a", {"qty": -1})
    assert (caught.value.status, caught.value.code) == (422, "schema_violation")
    docs.set_schema({"properties": {"qty": {"minimum": 0}}}, on_violation="warn")
    assert docs.put("a", {"qty": -1}).violation == "/qty must be at least 0, not -1"
    assert docs.insert_one({"qty": 1}).violation is None
    docs.set_schema(None)
    assert docs.violations() == []


@pytest.mark.processes
def test_blocking_cursor_calls_into_event_loop_once_per_page(
    raftdoc_database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    docs = raftdoc_database.collection("c")
    docs.insert_many([{"_id": n} for n in range(2500)])
    waits: list[object] = []
    run = Portal.run

    def counting_run(portal: Portal, awaitable: Any) -> Any:
        waits.append(awaitable)
        return run(portal, awaitable)

    monkeypatch.setattr(Portal, "run", counting_run)
    assert [document["_id"] for document in docs.find()] == list(range(2500))
    assert len(waits) == 3
    assert [len(page) for page in docs.find(limit=1200).pages()] == [1000, 200]


@pytest.mark.processes
def test_keep_changes_sets_change_retention(raftdoc_database: Database) -> None:
    raftdoc_database.keep_changes("7d", old=True)
    told = raftdoc_database.info()["changes"]
    assert (told["keep"], told["old"], told["always"]) == ("7d", True, True)
    raftdoc_database.keep_changes(False)
    assert raftdoc_database.info()["changes"] is False


@pytest.mark.processes
async def test_never_split_database_has_no_split_to_cancel_and_no_past_layouts(
    raftdoc_cluster: LocalCluster, raftdoc_database: Database
) -> None:
    async with AsyncClient(raftdoc_cluster.urls) as client:
        database = client[raftdoc_database.name]
        assert (await database.split("auto"))["auto_parts"]
        with pytest.raises(errors.Conflict, match="is not being split"):
            await database.cancel_split()
        answer = await client.call("GET", f"/v1/dbs/{database.name}/layouts", CallOptions())
        assert answer.json_object() == {"layouts": []}


@pytest.mark.extended
@pytest.mark.processes
def test_find_count_distinct_and_aggregate_return_expected_results(raftdoc_database: Database) -> None:
    docs = raftdoc_database.collection("c")
    docs.insert_many([{"_id": n, "qty": n % 5, "text": "x" * 200} for n in range(2500)])
    found = docs.find({"qty": {"$gte": 3}}, ["qty"]).sort([("qty", -1), ("_id", 1)])
    assert found.limit(3).to_list() == [{"_id": 4, "qty": 4}, {"_id": 9, "qty": 4}, {"_id": 14, "qty": 4}]
    assert len(list(docs.find())) == 2500
    assert [d["_id"] for d in docs.find({"qty": 1}, limit=3, skip=2)] == [11, 16, 21]
    assert docs.find_one({"_id": 7}) == {"_id": 7, "qty": 2, "text": "x" * 200}
    assert docs.find({"qty": 99}).first() is None
    assert docs.count_documents({"qty": 0}) == 500
    assert [
        docs.count_documents({"qty": 0}, limit=limit, skip=skip) for limit, skip in ((7, 0), (0, 499), (9, 500))
    ] == [
        7,
        1,
        0,
    ]
    assert docs.find().to_list(0) == []
    assert len(docs.find().to_list(3)) == 3
    assert docs.estimated_document_count() == 2500
    assert sorted(docs.distinct("qty")) == [0, 1, 2, 3, 4]
    groups = docs.aggregate([{"$group": {"_id": "$qty", "n": {"$sum": 1}}}, {"$sort": {"_id": 1}}])
    assert groups == [{"_id": n, "n": 500} for n in range(5)]
    added = {"$merge": {"into": "groups", "whenMatched": [{"$set": {"n": {"$add": ["$n", "$$new.n"]}}}]}}
    for _ in range(2):
        assert docs.aggregate([{"$group": {"_id": "$qty", "n": {"$sum": 1}}}, added]) == []
    assert raftdoc_database.collection("groups").find().to_list() == [{"_id": n, "n": 1000} for n in range(5)]
    assert [d["_id"] for d in docs.get_many([3, 9999, 1])] == [3, 1]
    assert docs.find({"qty": 3}).explain()
    with pytest.raises(errors.InvalidRequest) as caught:
        docs.find({"qty": {"$near": 3}}).to_list()
    assert caught.value.code == "invalid_query"


def test_indexes_can_be_created_together_and_modified(raftdoc_database: Database) -> None:
    docs = raftdoc_database["docs"]
    docs.insert_one({"_id": 1, "url": "a", "at": 1})
    names = docs.create_indexes([{"fields": [("url", "hashed")]}, {"fields": "at", "expire_after_s": 60}])
    assert [docs.index(name)["state"] for name in names] == ["ready", "ready"]
    changed = docs.change_index("at_1", hidden=True, expire_after_s=None)
    assert (changed["hidden"], "expire_after_s" in changed) == (True, False)
    name = docs.create_index("$**", projection={"url": 0})
    assert docs.index(name)["projection"] == {"url": 0}
