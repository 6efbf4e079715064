"""A stale read honours its session token and reports its true staleness, even on a lagging node."""

from __future__ import annotations

import asyncio

import pytest

from raftdoc.api.protocol.request_fields import parse_index_token
from raftdoc.api.protocol.responses import format_state_headers
from raftdoc.ids import CATALOG_GROUP, GroupId, Index, NodeId
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.statemachine.outcome import StoredDocument
from tests.database.broken_requests import ORDERS, SHOP, Client, HttpCall
from tests.database.world import InProcessCluster

TURNS = 50
"""Event loop iterations that are enough to finish a read that waits for nothing."""
OLD, NEW = b'{"_id":"x","v":1}', b'{"_id":"x","v":2}'


async def put(world: InProcessCluster, database: str, body: bytes) -> Request:
    request = world.request()
    await world.database("n1").put_document(request, database, "orders", "x", body, if_match=None, if_none_match=False)
    return request


async def read(world: InProcessCluster, on: str, token: tuple[tuple[GroupId, Index], ...]) -> bytes | None:
    request = world.request()._replace(consistency="stale", min_index=token)
    found = world.database(on).get_document(request, "shop", "orders", "x")
    document = found if found is None or isinstance(found, StoredDocument) else await found
    return None if document is None else document.body


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("way", ["created", "renamed", "restored", "restored unheard"])
async def test_a_session_token_prevents_reading_a_replaced_database(way: str, parts: int) -> None:
    async with InProcessCluster() as world:
        database = world.database("n1")
        await database.create_database(world.request(), "next", {"parts": parts})
        if way == "restored":
            await database.record_restore(world.request(), "next", {"of": "shop"}, None)
        await database.create_database(world.request(), "shop", {"parts": parts})
        assert await read(world, "n3", (await put(world, "shop", OLD)).report.indexes) == OLD
        for other in world.ids[:2]:
            world.hub.cut(NodeId("n3"), other)
        replicas = world.node("n1").replicas.values()
        await world.wait_until("the others lead", lambda: all(each.core.leader in ("n1", "n2") for each in replicas))
        if way == "restored unheard":
            await database.record_restore(world.request(), "next", {"of": "shop"}, None)
        await database.rename_database(world.request(), "shop", "before")
        if way == "created":
            await database.create_database(world.request(), "shop", {})
        else:
            await database.rename_database(world.request(), "next", "shop")
        fields = format_state_headers(await put(world, "shop", NEW), database.last_rename_index)
        token = parse_index_token("token", fields.splitlines()[0].removeprefix("Raftdoc-Index: ").encode())
        reading = asyncio.ensure_future(read(world, "n3", token))
        for _ in range(TURNS):
            await asyncio.sleep(0)
        world.hub.heal()
        assert await reading == NEW


async def test_a_token_of_a_group_that_never_existed_is_not_waited_for() -> None:
    async with InProcessCluster(1) as world:
        await world.create()
        await put(world, "shop", OLD)
        assert await read(world, "n1", ((GroupId(99), Index(5)),)) == OLD


@pytest.mark.parametrize(("age_ms", "told"), [(70, ["Raftdoc-Staleness: 70ms"]), (None, [])])
async def test_a_response_reports_staleness_only_if_every_shard_does(
    monkeypatch: pytest.MonkeyPatch, age_ms: int | None, told: list[str]
) -> None:
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 2})
        node = world.node("n1")
        last = max(node.replicas)
        monkeypatch.setattr(node.staleness, "staleness_ms", lambda replica, _: age_ms if replica.group == last else 5)
        request = world.request()._replace(consistency="stale")
        await world.database("n1").list_collections(request, "shop")
        fields = format_state_headers(request, world.database("n1").last_rename_index)
        assert [line for line in fields.splitlines() if "Staleness" in line] == told


GET, PUT, COUNT = (
    HttpCall("GET", f"{ORDERS}/docs/x"),
    HttpCall("PUT", f"{ORDERS}/docs/x", OLD),
    HttpCall("POST", f"{ORDERS}/count", {}),
)
GET_FILE = HttpCall("GET", f"{SHOP}/files/f")
PUT_FILE, DELETE_FILE = GET_FILE._replace(method="PUT", body=b"text"), GET_FILE._replace(method="DELETE")
WHOLE = HttpCall("PUT", ORDERS, {"whole": True})


async def status_on_lagging_node(
    parts: int, before: list[HttpCall], missed: list[HttpCall], ask: HttpCall, *, nodes: int = 3, **fields: str
) -> int:
    """Return the status of a stale read on a node that has missed some requests, using the last one's token.

    With four nodes, the lagging node is the one without a replica. `fields` are headers for the last two missed
    requests.
    """
    async with InProcessCluster(nodes) as world:
        _, shop = await world.database("n1").create_database(world.request(), "shop", {"parts": parts})
        *others, last = sorted(world.ids, key=lambda id: id not in shop.replicas)
        ahead, behind = Client(world, others[0]), Client(world, last)
        for each in before:
            assert (await ahead.send(each)).status < 300
        await behind.send(ask)
        for other in others:
            world.hub.cut(last, other)
        replicas = world.node(others[0]).replicas.values()
        await world.wait_until("the others lead", lambda: all(each.core.leader in others for each in replicas))
        for each in missed[:-2]:
            await ahead.send(each)
        token = [await ahead.send(each, **fields) for each in missed[-2:]][-1]["Raftdoc-Index"]
        asyncio.get_running_loop().call_later(0.1, world.hub.heal)
        answer = await behind.send(ask, Raftdoc_Consistency="stale", Raftdoc_Min_Index=token)
        for client in ahead, behind:
            await client.server.close(drain_s=0)
        return answer.status


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(("missed", "ask"), [([WHOLE, PUT], GET), ([WHOLE, PUT], COUNT)])
async def test_a_shard_that_lacks_a_new_collection_does_not_hide_a_write_to_the_primary_shard(
    missed: list[HttpCall], ask: HttpCall
) -> None:
    assert await status_on_lagging_node(2, [], missed, ask) == 200


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize(
    ("parts", "write", "missed", "ask"),
    [
        (1, PUT, [HttpCall("DELETE", SHOP), GET], GET),
        (2, PUT, [HttpCall("POST", f"{SHOP}/rename", {"to": "other"}), PUT], GET),
        (2, PUT, [HttpCall("DELETE", ORDERS)] * 2, GET),
        (1, PUT_FILE, [DELETE_FILE, DELETE_FILE], GET_FILE),
        (2, PUT, [HttpCall("DELETE", ORDERS), HttpCall("POST", f"{ORDERS}/delete", {"filter": {"v": 1}})], GET),
    ],
)
async def test_a_document_reported_as_missing_does_not_reappear_in_a_stale_read(
    parts: int, write: HttpCall, missed: list[HttpCall], ask: HttpCall
) -> None:
    assert await status_on_lagging_node(parts, [write], missed, ask) == 404


@pytest.mark.parametrize(
    "write",
    [
        HttpCall(
            "POST", f"{ORDERS}/bulk?atomic=true", [{"delete": {"_id": "x"}}, *[{"insert": {"_id": id}} for id in "abc"]]
        ),
        HttpCall("POST", f"{ORDERS}/aggregate", {"pipeline": [{"$match": {"v": 2}}, {"$out": "orders"}]}),
        HttpCall("DELETE", ORDERS),
    ],
)
async def test_the_token_of_a_retry_covers_the_first_attempts_shard_writes(write: HttpCall) -> None:
    assert await status_on_lagging_node(2, [PUT], [write, write], GET, Idempotency_Key="k") == 404


@pytest.mark.parametrize("parts", [1, 2])
async def test_a_file_that_a_retry_reported_as_missing_does_not_reappear(parts: int) -> None:
    assert await status_on_lagging_node(parts, [PUT_FILE], [DELETE_FILE] * 3, GET_FILE, Idempotency_Key="k") == 404


async def test_a_collection_that_a_keyed_multi_delete_found_missing_does_not_reappear() -> None:
    delete = HttpCall("POST", f"{ORDERS}/delete", {"filter": {}, "multi": True})
    assert (
        await status_on_lagging_node(2, [PUT], [HttpCall("DELETE", ORDERS), delete, delete], GET, Idempotency_Key="k")
        == 404
    )


@pytest.mark.parametrize("ask", [GET, COUNT])
async def test_the_token_of_a_drop_hides_the_documents_in_every_shard(ask: HttpCall) -> None:
    assert await status_on_lagging_node(2, [PUT], [HttpCall("DELETE", ORDERS)], ask) == 404


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("path", [ORDERS, f"{ORDERS}/indexes"])
async def test_a_stale_read_with_the_token_of_a_write_finds_the_collection_that_it_has_created(path: str) -> None:
    assert await status_on_lagging_node(2, [], [PUT], HttpCall("GET", path)) == 200


async def test_a_session_reads_its_write_in_a_collection_recreated_with_other_sharding() -> None:
    assert (
        await status_on_lagging_node(2, [HttpCall("PUT", ORDERS, {})], [HttpCall("DELETE", ORDERS), WHOLE, PUT], GET)
        == 200
    )


async def test_a_read_that_waits_for_a_peer_follows_the_name_to_a_sharded_database() -> None:
    missed = [HttpCall("DELETE", SHOP), HttpCall("PUT", SHOP, {"parts": 2}), PUT]
    assert await status_on_lagging_node(1, [], missed, GET, nodes=4) == 200


async def test_the_outcome_lookup_of_a_database_drop_returns_a_token_that_covers_it() -> None:
    async with InProcessCluster(1) as world:
        await world.create()
        client = Client(world, world.ids[0])
        deleted = await client.send(HttpCall("DELETE", SHOP), Idempotency_Key="k")
        told = await client.send(HttpCall("GET", "/v1/requests/k"))
        await client.server.close(drain_s=0)
    before, after = (dict(parse_index_token("token", each["Raftdoc-Index"].encode())) for each in (deleted, told))
    assert after[CATALOG_GROUP] >= before[CATALOG_GROUP]


def test_a_token_includes_the_last_rename_of_any_of_its_groups() -> None:
    request = Request(0, RequestReport(indexes=((GroupId(1), Index(5)), (GroupId(2), Index(6)))))
    assert format_state_headers(request, {GroupId(1): Index(9)}.get) == "Raftdoc-Index: 1:5,2:6,0:9\r\n"
