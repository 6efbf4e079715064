"""What apply checks of a new document besides the write filter as such: arrays, folders and its size."""

from __future__ import annotations

from typing import Any

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftdoc.access.issuers import DEFAULT_DOCUMENT_BYTES_MAX
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.filters.unknown import assume_unknown, match_unexpected_array
from tests.api.wire import Wire
from tests.auth.conftest import SendHttpRequest
from tests.auth.provider import Provider
from tests.auth.test_issuers import Serve

SHOP = "/v1/dbs/shop"
POSTS = f"{SHOP}/collections/posts"
CHUNKS_GRANT = {"database": "shop", "collection": "fs.chunks", "verbs": ["read", "write"]}
OWN_FOLDER = {"metadata.folder": "$user.name"}


async def admit_eve(ask: SendHttpRequest, collection: str, writable: Any, **settings: Any) -> str:
    """Return the token of a user who may read all of a collection, and write what matches a filter."""
    grant = {"database": "shop", "collection": collection, "verbs": {"read": {}, "write": {"filter": writable}}}
    assert (await ask("PUT", "/v1/roles/member", {"grants": [grant, CHUNKS_GRANT]}, by="ada")).status < 300
    provider = Provider()
    assert (await ask("PUT", "/v1/issuers/web", provider.fixed_settings("member", **settings), by="ada")).status < 300
    return provider.token("eve")


def passes(spec: Any, document: Any) -> bool:
    return Filter(assume_unknown(parse_filter(spec).root, match_unexpected_array, result=False)).matches(document)


CONDITIONS = st.sampled_from([1, {"$ne": 1}, {"$in": [1, 2]}, {"$nin": [2]}, {"$not": {"$gt": 1}}, {"$exists": False}])
FILTERS = st.recursive(
    st.dictionaries(st.sampled_from(["a", "b.c"]), CONDITIONS, min_size=1),
    lambda inner: st.dictionaries(st.sampled_from(["$and", "$or", "$nor"]), st.lists(inner, min_size=1, max_size=2)),
    max_leaves=4,
)
SCALARS = st.integers(1, 3)


@given(FILTERS, st.lists(SCALARS, min_size=1, max_size=2), st.lists(SCALARS, min_size=1, max_size=2))
def test_arrays_pass_only_if_each_of_their_elements_would(spec: Any, firsts: list[int], seconds: list[int]) -> None:
    plain = [{"a": first, "b": {"c": second}} for first in firsts for second in seconds]
    matches = [parse_filter(spec).matches(document) for document in plain]  # type: ignore[arg-type]
    assert [passes(spec, document) for document in plain] == matches
    for nested in ({"c": seconds}, [{"c": second} for second in seconds]):
        assert all(matches) or not passes(spec, {"a": firsts, "b": nested})


@pytest.mark.parametrize(
    ("condition", "value", "is_accepted"),
    [
        ({"$all": ["eve"]}, ["eve", "ada"], True),
        ({"$size": 1}, ["ada"], True),
        ({"$type": "array"}, [], True),
        (["eve"], ["eve"], True),
        (["eve"], [["eve"], "ada"], False),
        ({"$elemMatch": {"$eq": "eve"}}, ["eve", "ada"], True),
        ({"$elemMatch": {"name": "eve"}}, [{"name": "eve"}, {"name": "ada"}], True),
        ({"$not": {"$elemMatch": {"name": {"$ne": "eve"}}}}, [{"name": "eve"}], True),
        ({"$not": {"$elemMatch": {"name": {"$ne": "eve"}}}}, [{"name": ["eve", "ada"]}], False),
        ({"$all": [{"$elemMatch": {"name": "eve"}}]}, [{"name": ["eve", "ada"]}], False),
        ({"$ne": "ada"}, [], False),
    ],
)
def test_an_array_passes_where_the_filter_asks_for_one(condition: Any, value: Any, is_accepted: bool) -> None:
    assert passes({"readers": condition}, {"readers": value}) == is_accepted


async def test_a_stored_array_can_be_repaired_or_deleted_but_not_kept(locked: SendHttpRequest) -> None:
    eve = await admit_eve(locked, "posts", {"owner": "$user.name"})
    for id in "ab":
        await locked("PUT", f"{POSTS}/docs/{id}", {"owner": ["web:eve", "web:ada"]}, by="ada")
    rejected = await locked("POST", f"{POSTS}/update", {"filter": {"_id": "a"}, "update": {"$set": {"n": 1}}}, by=eve)
    assert (rejected.status, "$all" in rejected.json()["detail"]) == (403, True)
    assert (await locked("PUT", f"{POSTS}/docs/a", {"owner": "web:eve"}, by=eve)).status == 200
    assert (await locked("DELETE", f"{POSTS}/docs/b", by=eve)).status == 204


async def test_a_wrong_folder_voids_only_the_conditions_on_the_folder(locked: SendHttpRequest) -> None:
    eve = await admit_eve(locked, "fs.files", {"$or": [OWN_FOLDER, {"metadata.owner": "$user.name"}]})
    path = f"{SHOP}/collections/fs.files/docs/1"
    rejected = await locked("PUT", path, {"filename": "logo.png", "metadata": {"folder": "web:eve"}}, by=eve)
    assert (rejected.status, "metadata.folder" in rejected.json()["detail"]) == (403, True)
    assert (await locked("PUT", path, {"filename": "a/b", "metadata": {"owner": "web:eve"}}, by=eve)).status == 201


@pytest.mark.parametrize("name", ["web:ada/a", "web:eve/a"], ids=["before_the_body", "after_the_body"])
async def test_a_rejected_upload_leaves_no_chunks(locked: SendHttpRequest, serve: Serve, name: str) -> None:
    eve = await admit_eve(locked, "fs.files", OWN_FOLDER | {"length": {"$gt": 0, "$lt": 600_000}})
    wire, headers = await Wire.open((await serve("n1")).port), {"Authorization": f"Bearer {eve}"}
    assert (await wire.call("PUT", f"{SHOP}/files/web:eve/kept", bytes(550_000), **headers)).status == 201
    assert (await wire.call("PUT", f"{SHOP}/files/{name}", bytes(800_000), **headers)).status == 403
    await wire.close()
    assert (await locked("POST", f"{SHOP}/collections/fs.chunks/count", {}, by="ada")).json()["count"] == 3
    notes = await locked(
        "POST", f"{SHOP}/collections/fs.upkeep/count", {"filter": {"delete_after": {"$ne": None}}}, by="ada"
    )
    assert notes.json()["count"] == (name == "web:eve/a")


@pytest.mark.parametrize("writable", [{}, {"n": {"$ne": 1}}], ids=["all", "filtered"])
async def test_a_user_of_an_issuer_cannot_make_a_large_document_in_any_way(
    locked: SendHttpRequest, serve: Serve, writable: Any
) -> None:
    eve, half = await admit_eve(locked, "posts", writable), "x" * (DEFAULT_DOCUMENT_BYTES_MAX // 2)
    large, doubling = {"a": half * 2}, [{"$set": {"b": "$a"}}]
    assert (await locked("PUT", f"{POSTS}/docs/half", {"a": half}, by=eve)).status == 201
    requests: list[tuple[str, str, Any]] = [
        ("PUT", f"{POSTS}/docs/new", large),
        ("POST", f"{POSTS}/docs", large),
        ("POST", f"{POSTS}/update", {"filter": {"_id": "half"}, "update": {"$set": {"b": half}}}),
        ("POST", f"{POSTS}/update", {"filter": {}, "update": doubling}),
        ("POST", f"{POSTS}/aggregate", {"pipeline": [*doubling, {"$merge": "posts"}]}),
        ("POST", f"{SHOP}/txn", {"writes": [{"collection": "posts", "insert": large}]}),
    ]
    for method, path, body in requests:
        assert (await locked(method, path, body, by=eve)).status == 413, path
    wire = await Wire.open((await serve("n1")).port)
    headers = {"Authorization": f"Bearer {eve}", "Content_Type": "application/x-ndjson"}
    for path, line in (
        (f"{POSTS}/docs", large),
        (f"{POSTS}/docs?atomic=true", large),
        (f"{POSTS}/bulk", {"insert": large}),
    ):
        assert b"too_large" in (await wire.call("POST", path, (orjson.dumps(line) + b"\n") * 2, **headers)).body, path
    await wire.close()
    assert (await locked("POST", f"{POSTS}/query", {}, by=eve)).json()["documents"] == [{"_id": "half", "a": half}]


async def test_the_size_limit_belongs_to_the_issuer_and_lets_a_larger_document_shrink(locked: SendHttpRequest) -> None:
    eve = await admit_eve(locked, "posts", {}, document_bytes_max=100)
    assert (await locked("GET", "/v1/issuers/web", by="ada")).json()["document_bytes_max"] == 100
    assert (await locked("PUT", f"{POSTS}/docs/a", {"a": "x" * 200}, by="ada")).status == 201
    assert (await locked("PUT", f"{POSTS}/docs/a", {"a": "x" * 150}, by=eve)).status == 200
    assert (await locked("PUT", f"{POSTS}/docs/a", {"a": "x" * 151}, by=eve)).status == 413
