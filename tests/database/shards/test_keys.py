"""Collections that are placed by a shard key: bindings, routing by value, and what requests cost."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.database.statements.commits import TransactionCheck
from raftdoc.errors import DuplicateKey, InvalidRequest, KeyExpired, NotFound, TransactionConflict
from raftdoc.statemachine.documents.update_steps import BulkMode
from raftdoc.statemachine.transactions.checks import unchanged_check
from tests.database.shards.keyed import (
    INCREMENT,
    KEYED,
    Desk,
    absence_check,
    check_digests,
    delete_item,
    find_values,
    increment_item,
    insert_item,
    with_fresh_key,
)
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

A, B = next(find_values(4, 0)), next(find_values(4, 1))
"""Two tenants in different shards."""
X, Y = next(find_values(4, 2)), next(find_values(4, 3))
"""Two ids whose homes are in the other shards."""


@pytest_asyncio.fixture
async def desk() -> AsyncIterator[Desk]:
    async with InProcessCluster(1) as world:
        yield await Desk(world).create(4)
        check_digests(world)


def retrying(desk: Desk) -> Callable[[], Desk]:
    """Return a function that gives the client for each attempt of one request."""
    build_request = with_fresh_key(desk.world)
    return lambda: Desk(desk.world, request=build_request())


async def count_work(desk: Desk, act: Callable[[Desk], Awaitable[object]]) -> tuple[int, Counter[str], int]:
    """Return the log entries of a request, its RPCs by kind, and the number of groups in its token."""
    replicas, handlers = desk.world.node("n1").replicas.values(), desk.store.components.dispatcher._here
    rpcs, originals = Counter[str](), dict(handlers)

    def handle(kind: str, *arguments: Any) -> Any:
        rpcs[kind] += 1
        return originals[kind](*arguments)

    before, client = sum([each.machine.applied_index for each in replicas]), retrying(desk)()
    handlers.update({kind: partial(handle, kind) for kind in handlers})
    await act(client)
    handlers.update(originals)
    return sum([each.machine.applied_index for each in replicas]) - before, rpcs, len(client.target[0].report.indexes)


async def measure_requests(parts: int) -> dict[str, object]:
    # Each of these has its home in another shard than the tenant's, at any of the shard counts.
    ids, tenant = find_values(4, 2), next(find_values(4, 0))
    id, own = next(ids), {"tenant": tenant}
    requests: dict[str, Callable[[Desk], Awaitable[object]]] = {
        "insert": lambda desk: desk.insert(id, tenant, n=0),
        "page": lambda desk: desk.find(own, sort={"n": -1}),
        "get": lambda desk: desk.find({**own, "_id": id}),
        "get by id alone": lambda desk: desk.get(id),
        "update": lambda desk: desk.change({**own, "_id": id}, INCREMENT),
        "update by id alone": lambda desk: desk.change({"_id": id}, INCREMENT),
        "claim": lambda desk: desk.change(own, INCREMENT, sort={"n": 1}),
        "update many": lambda desk: desk.change(own, INCREMENT, multi=True),
        "upsert": lambda desk: desk.change({**own, "day": 1}, INCREMENT, upsert=True, new_id=next(ids)),
        "transaction": lambda desk: desk.commit(increment_item(id), insert_item(next(ids), tenant)),
    }
    async with InProcessCluster(1) as world:
        desk = await Desk(world).create(parts)
        await desk.find({})
        await let_pass(2)
        return {name: await count_work(desk, act) for name, act in requests.items()}


async def test_keyed_request_has_the_same_log_entries_and_rpcs_at_any_number_of_shards() -> None:
    few = await measure_requests(4)
    assert few == await measure_requests(16) == await measure_requests(64)
    entries = {name: work[0] for name, work in few.items()}  # type: ignore[index]
    assert [entries[name] for name in ("page", "update", "update by id alone", "claim", "insert", "upsert")] == [
        0,
        1,
        1,
        1,
        2,
        2,
    ]


async def test_equal_values_share_a_shard_across_collections(desk: Desk) -> None:
    await desk.store.create_collection(desk.target[0], "desk", "comments", {"shard_key": "of"})
    groups = set()
    for id, (collection, value) in enumerate([("tickets", b'"tenant":7'), ("comments", b'"of":7.0')] * 4):
        request = desk.target[0]
        await desk.store.create_document(request, "desk", collection, id, b'{"_id":%d,%s}' % (id, value))
        groups.add(request.report.group)
    groups.discard(None)  # A request that was redirected names no single group.
    assert len(groups) == 1


async def test_query_by_value_finds_what_a_scan_finds(desk: Desk) -> None:
    values: list[Any] = [None, 1, 2.5, "a", "", True, {"of": 1}, {"$date": "2027-01-01T00:00:00Z"}]
    values += [{"$numberDecimal": "1"}, {"$undefined": True}, {"$minKey": 1}, {"$symbol": "a"}]
    await desk.insert_many(dict(enumerate(values)))
    conditions = [*values, [1], [], {"$in": [1, "a", None]}, {"$in": []}, {"$eq": [1]}, {"$gte": 1}, {"$all": [1]}]
    conditions += [{"$in": [{"$regularExpression": {"pattern": "a", "options": ""}}, 1]}]
    for condition in conditions:
        try:
            scanned = await desk.find({"$nor": [{"$nor": [{"tenant": condition}]}]})
        except InvalidRequest:
            continue
        assert await desk.find({"tenant": condition}) == scanned, condition
        assert (await desk.change({"tenant": condition}, INCREMENT, multi=True)).matched == len(scanned), condition
    collation = {"locale": "en", "strength": 1}
    assert await desk.find({"tenant": "A"}, collation=collation) == await desk.find({"tenant": "a"})


async def test_id_is_taken_exactly_while_a_document_has_it(desk: Desk) -> None:
    writes: list[Callable[[], Awaitable[object]]] = [
        lambda: desk.insert(X, B),
        lambda: desk.change({"_id": X, "tenant": B}, {"$set": {"tenant": B}}, upsert=True),
        lambda: desk.change({"tenant": B}, {"$set": {"tenant": B}}, upsert=True, new_id=X),
        lambda: desk.commit(insert_item(X, B)),
    ]
    for write in writes:
        await desk.insert(X, A)
        with pytest.raises(DuplicateKey):
            await write()
        assert await desk.insert_many({X: B}) == ["duplicate_key"]
        await desk.delete(X)
        await write()
        assert await desk.find({}) == [await desk.get(X)] == [{"_id": X, "tenant": B}]
        await desk.delete(X)


async def test_one_of_two_concurrent_inserts_gets_the_id(desk: Desk) -> None:
    results = await asyncio.gather(desk.insert(X, A), desk.insert(X, B), return_exceptions=True)
    assert sorted(type(each).__name__ for each in results) == ["DuplicateKey", "NoneType"]
    assert await desk.find({}) == [await desk.get(X)]


@pytest.mark.parametrize("multi", [False, True])
@pytest.mark.parametrize("filter", [{"n": None}, {"_id": X}, {"tenant": {"$in": [A, B]}}, {"tenant": A}])
async def test_upsert_may_name_its_value_anywhere(desk: Desk, filter: Any, multi: bool) -> None:
    for update in ({"$set": {"tenant": B}}, [{"$set": {"tenant": {"$concat": [B]}}}]):
        await desk.change(filter, update, upsert=True, multi=multi, new_id=X)
        assert [(each["_id"], each["tenant"]) for each in await desk.find({"tenant": B})] == [(X, B)]
        await desk.delete(X)


async def test_row_filter_holds_on_every_route(desk: Desk) -> None:
    grants = [Grant("desk", "*", {Verb.READ: {"tenant": A}, Verb.WRITE: {"tenant": A}})]
    ada = Caller(Identity("ada", "password"), Rights("ada", grants), 0)

    def as_ada() -> Desk:
        return Desk(desk.world, request=desk.target[0].fork()._replace(caller=ada))

    await desk.insert(Y, B)
    await as_ada().insert(X, A)
    assert await as_ada().insert_many({0: A, 1: B}) == ["ok", "access_denied"]
    await as_ada().commit(increment_item(X))
    for filter, count in (({"_id": X}, 1), ({"_id": Y}, 0), ({"tenant": B}, 0), ({"tenant": A}, 2), ({}, 2)):
        assert (await as_ada().change(filter, INCREMENT, multi=True)).matched == count
        assert len(await as_ada().find(filter)) == count
    assert (await as_ada().get(Y), await as_ada().get(X)) == (None, {"_id": X, "tenant": A, "n": 4})


async def test_unique_index_covers_all_values(desk: Desk) -> None:
    await desk.insert(X, A, u=1)
    await desk.store.create_index(*desk.target, {"name": "u", "fields": {"u": 1}, "unique": True})
    await let_pass(2)
    await desk.insert(Y, B, u=2)
    for write in (desk.insert(0, B, u=1), desk.change({"_id": X}, {"$set": {"u": 2}})):
        with pytest.raises(DuplicateKey):
            await write
    assert (await desk.change({"u": 1}, {"$set": {"u": 3}})).modified == 1
    await desk.insert(1, B, u=1)


@pytest.mark.parametrize("forgets", [False, True])
@pytest.mark.parametrize(
    "write",
    [
        lambda desk: desk.delete(X),
        lambda desk: desk.change({"_id": X}, INCREMENT),
        lambda desk: desk.change({"_id": X}, [{"$set": {"n": 1}}]),
        lambda desk: desk.change({"_id": X}, INCREMENT, multi=True),
        lambda desk: desk.change({"_id": X, "tenant": A}, INCREMENT),
        lambda desk: desk.change({"_id": X, "tenant": A}, [{"$set": {"n": 1}}]),
        lambda desk: desk.change({"tenant": A, "n": 0}, INCREMENT),
        lambda desk: desk.change({"tenant": A, "n": 0}, INCREMENT, multi=True),
        lambda desk: desk.commit(increment_item(X)),
        lambda desk: desk.commit(increment_item(Y), increment_item(X)),
        lambda desk: desk.bulk(increment_item(X), delete_item(0)),
        lambda desk: desk.bulk(increment_item(X), mode=BulkMode.ATOMIC),
    ],
)
async def test_retry_of_a_write_that_found_nothing_does_not_change_a_later_document(
    desk: Desk, write: Callable[[Desk], Awaitable[object]], forgets: bool
) -> None:
    await desk.insert(Y, A, n=5)
    attempt = retrying(desk)
    for is_first in (True, False):
        if forgets == is_first:
            desk.forget_key()
        with suppress(NotFound):
            await write(attempt())
        if is_first:
            await desk.insert(X, A, n=0)
    assert [(each["_id"], each["n"]) for each in await desk.find({}, sort={"n": 1})] == [(X, 0), (Y, 5)]


async def test_retry_of_a_transaction_that_relied_on_an_unbound_id_is_replayed(desk: Desk) -> None:
    await desk.insert(Y, A, n=0)
    attempt = retrying(desk)
    await attempt().commit(increment_item(Y), checks=[absence_check(X)])
    await desk.insert(X, A)
    await desk.delete(X)
    await attempt().commit(increment_item(Y), checks=[absence_check(X)])
    assert await desk.find({}) == [{"_id": Y, "tenant": A, "n": 1}]


async def test_two_transactions_cannot_each_insert_what_the_other_found_absent(desk: Desk) -> None:
    for number in range(12):
        x, y = f"x{number}", f"y{number}"

        async def insert_later(id: str, other: str, delay_s: float) -> None:
            await let_pass(delay_s)
            with suppress(TransactionConflict):
                await retrying(desk)().commit(insert_item(id, id), checks=[absence_check(other)])

        await asyncio.gather(insert_later(x, y, 0), insert_later(y, x, number / 1000))
        assert len(await desk.find({"_id": {"$in": [x, y]}})) == 1


async def test_query_by_value_is_validated_in_its_shard_alone(desk: Desk) -> None:
    await desk.insert(X, A, n=0)
    for tenant, conflicts in ((A, None), (B, False), (A, True)):
        reader = Desk(desk.world, request=desk.target[0])
        await reader.find({"tenant": A})
        await desk.insert(str(conflicts), tenant)
        check = TransactionCheck("tickets", None, unchanged_check({"tenant": A}, reader.target[0].report.indexes))
        try:
            await desk.commit(increment_item(X), checks=[check])
        except TransactionConflict:
            assert conflicts is not False
        else:
            assert conflicts is False


async def test_unordered_bulk_by_ids_continues_after_a_rejected_line(desk: Desk) -> None:
    await desk.insert_many({X: A, Y: B}, n=0)
    lines = [increment_item(X), insert_item(Y, A), increment_item(0), insert_item(0, B), increment_item(0)]
    attempt = retrying(desk)
    for _ in range(2):
        assert await attempt().bulk(*lines) == ["ok", "duplicate_key", "document_not_found", "ok", "ok"]
    assert {each["_id"]: each["n"] for each in await desk.find({})} == {X: 1, Y: 0, 0: 1}


@pytest.mark.parametrize("options", [KEYED, {}, {"shard_key": "other"}])
@pytest.mark.parametrize(
    "spec", [{"filter": {"_id": X}}, {"filter": {"tenant": A}}, {"filter": {"tenant": A}, "multi": True}]
)
async def test_retry_does_not_change_a_recreated_collection(desk: Desk, options: Any, spec: Any) -> None:
    await desk.insert(X, A, n=0)
    attempt = retrying(desk)
    await attempt().change(update=INCREMENT, **spec)
    await desk.store.drop_collection(*desk.target)
    await desk.store.create_collection(*desk.target, options)
    await desk.store.create_document(*desk.target, X, body := orjson.dumps({"_id": X, "tenant": A, "other": B}))
    with suppress(KeyExpired):
        await attempt().change(update=INCREMENT, **spec)
    assert await desk.find({}) == [orjson.loads(body)]
