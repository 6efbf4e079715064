"""The client learns which node leads the shard of a document."""

from __future__ import annotations

import pytest

from raftdoc.client.exchange import path_end
from raftdoc.client.shard_leaders import SLICE_BITS, ShardLeaders, slice_of
from raftdoc.document import id_key
from raftdoc.document.shard_hash import hash_of, shard_of

COLLECTION = "/v1/dbs/shop/collections/docs"


def path(id: str | int) -> str:
    return f"{COLLECTION}/docs/" + (path_end(id, "id_type") if isinstance(id, str) else f"{id}?id_type=json")


@pytest.mark.parametrize("id", ["ada", "a/docs/b?c", "größe", 0, 17, 999_999_999_999_999])
def test_the_client_hashes_an_id_as_the_nodes_do(id: str | int) -> None:
    assert slice_of(path(id)) == (COLLECTION, hash_of(id_key(id)) >> (64 - SLICE_BITS))


def test_other_requests_have_no_slice() -> None:
    assert [slice_of(each) for each in (f"{COLLECTION}/query", "/v1/cluster", path(-1))] == [None] * 3


def test_answers_about_some_documents_tell_the_leaders_of_all_others() -> None:
    def leader(id: int) -> str:
        return f"n{shard_of(hash_of(id_key(id)), 4)}"

    leaders = ShardLeaders()
    for id in range(3000):
        leaders.note(path(id), leader(id))
    assert all(leaders.leader(path(id)) == leader(id) for id in range(3000, 3200))
