"""A tour of the API, with a client from `openapi-generator -g python`. Arguments: a database and node URLs."""

import json
import sys

import pytest
from openapi_client import (
    ApiClient,
    ApiException,
    Configuration,
    DefaultApi,
    Document,
    IndexRequest,
    QueryRequest,
    TransactionRequest,
    UpdateRequest,
)

db, *urls = sys.argv[1:]
first, last = (DefaultApi(ApiClient(Configuration(host=url))) for url in (urls[0], urls[-1]))
orders = (db, "orders")

assert first.create_database(db).name == db

ada = {"customer": "ada", "total": 9.5}
written = first.put_document(*orders, "42", Document.from_dict(ada))
assert last.get_document(*orders, "42").to_dict() == {"_id": "42", **ada}

twelve, one, three = (Document.from_dict({"total": total}) for total in (12, 1, 3))
assert last.put_document(*orders, "42", twelve, if_match=written.etag).etag != written.etag
with pytest.raises(ApiException) as refused:
    last.put_document(*orders, "42", twelve, if_match=written.etag)
assert (refused.value.data.status, refused.value.data.outcome) == (412, "not_applied")
assert last.put_document_with_http_info(*orders, "43", one, if_none_match="*").status_code == 201

once, again = (node.create_documents(*orders, three, idempotency_key="7f3a") for node in (first, last))
assert once == again

# The generator keeps only the first media type of a body, so create_documents takes one document.
results = first.write_bulk(*orders, b'{"insert":{"_id":"a"}}\n{"insert":{"_id":"b"}}\n')
assert [json.loads(line)["status"] for line in results.splitlines()] == [201, 201]
assert len(first.list_documents(*orders, limit=10).documents) == 5
assert first.delete_document_with_http_info(*orders, "a").status_code == 204

query = QueryRequest(filter={"total": {"$gt": 2}}, sort={"total": -1})
assert [each["total"] for each in first.query_documents(*orders, query).documents] == [12, 3]
for update in ({"$inc": {"total": -1}}, [{"$set": {"paid": True}}]):
    request = UpdateRequest.from_dict({"filter": {"_id": "42", "total": {"$gte": 1}}, "update": update})
    assert last.update_documents(*orders, request).modified == 1
fields = {"customer": 1, "total": -1}
assert last.create_index(*orders, IndexRequest.from_dict({"fields": fields})).to_dict()["fields"] == fields

feed = last.follow_collection_without_preload_content(*orders)
assert feed.status == 200

transaction = {
    "checks": [{"collection": "orders", "id": "42", "filter": {"total": {"$gte": 1}}}],
    "writes": [
        {"collection": "orders", "delete": {"_id": "42"}},
        {"collection": "archive", "insert": {"_id": {"n": 42}}},
    ],
}
committed = first.commit_transaction(db, TransactionRequest.from_dict(transaction))
assert [result.to_dict()["_id"] for result in committed.results] == ["42", {"n": 42}]

assert any(b'"delete"' in line for line in feed)
