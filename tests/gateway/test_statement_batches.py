"""Filter-based statements batched into one log command behave as if run one by one, and apply only once."""

from __future__ import annotations

from functools import partial
from itertools import chain
from random import Random
from typing import Any
from uuid import UUID

import pytest
from bson import Binary, Int64
from pymongo import UpdateOne

from raftdoc.database.statements import batch as statement_batch
from raftdoc.database.statements.plan import MatchedDocument, UpdatePlan, UpdateSpec
from raftdoc.document import id_key
from raftdoc.errors import AccessDenied, LoginRequired, NotFound
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.writes import statements
from tests.database.world import InProcessCluster
from tests.support.long import long_case

from .wire import WireClient

KEYED = {"lsid": {"id": Binary(UUID(int=7).bytes, 4)}, "txnNumber": Int64(1)}


def random_update(random: Random, number: int, forms: int) -> dict[str, Any]:
    code, other = random.randrange(8), random.randrange(8)
    made = {"$setOnInsert": {"_id": random.randrange(1000) * 100 + number}}
    update = random.choices(
        [{"$inc": {"n": 1}}, {"$set": {"code": other}}, {"$set": {"n": 1}}, {"$push": {"n": 1}}], [6, 3, 3, 1]
    )[0]
    by_expression = {"code": code, "$expr": {"$lt": ["$n", other]}}
    filters = [{"code": code}, {"code": code, "n": other % 3}, {"n": {"$gt": code % 3}}, by_expression]
    filter = random.choice(filters[:forms])
    return {"q": filter, "u": update | made, "upsert": random.random() < 0.6 and filter is not by_expression}


def summarize_response(answer: dict[str, Any]) -> tuple[int, int, list[Any], list[Any]]:
    upserted = [each["_id"] for each in answer.get("upserted", ())]
    return answer["n"], answer.get("nModified", 0), upserted, [each["code"] for each in answer.get("writeErrors", ())]


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(("parts", "ordered"), [(1, True), (1, False), (2, True), long_case(2, False)])
async def test_batched_statements_match_running_them_one_by_one(
    world: InProcessCluster, gateway: GatewayServer, client: Any, parts: int, ordered: bool
) -> None:
    await world.database("n1").create_database(world.request(), "shop", {"parts": parts} if parts > 1 else {})
    wire, random = await WireClient.open(gateway.port), Random(1)
    for name in ("bulk", "alone"):
        await client.shop[name].create_index("code", unique=True)
    for turn in range(8):
        command, member, given = (
            "update",
            "updates",
            [random_update(random, number, 1 + turn // 2) for number in range(30)],
        )
        if turn % 3 == 2:
            command, member, given = "delete", "deletes", [{"q": each["q"], "limit": 1} for each in given[:8]]
        answers = []
        for statement in given:
            answers.append(summarize_response(await wire.command("shop", **{command: "alone", member: [statement]})))
            if ordered and answers[-1][3]:
                break
        counts, modified, upserted, errors = zip(*answers, strict=True)
        answer = await wire.command("shop", **{command: "bulk", member: given}, ordered=ordered)
        assert summarize_response(answer) == (sum(counts), sum(modified), [*chain(*upserted)], [*chain(*errors)])
        assert await client.shop.bulk.find().to_list() == await client.shop.alone.find().to_list()
    await wire.close()


async def test_upserts_by_a_unique_key_are_batched_into_few_log_entries(world: InProcessCluster, orders: Any) -> None:
    await orders.create_index("code", unique=True)
    (*_, replica) = world.node("n1").replicas.values()
    before = replica.machine.applied_index
    done = await orders.bulk_write([UpdateOne({"code": n % 200}, {"$inc": {"n": 1}}, upsert=True) for n in range(256)])
    assert (done.upserted_count, done.modified_count) == (200, 56)
    assert replica.machine.applied_index - before == 2


async def test_statements_without_an_index_share_one_scan(world: InProcessCluster, orders: Any) -> None:
    await orders.insert_many([{"_id": id, "row": id // 10, "seat": id % 10} for id in range(100)])
    first, *rest = [UpdateSpec(filter={"row": n, "seat": n}, update={"$set": {"sold": True}}) for n in range(10)]
    request, spec = world.request(), first._replace(following=tuple(rest))
    changed = await world.database("n1").change_documents(request, "shop", "orders", spec)
    assert (len(changed.following), request.report.work.costs.documents_examined) == (9, 100)


async def test_every_index_that_a_statement_reads_counts_as_used(world: InProcessCluster, orders: Any) -> None:
    await orders.insert_many([{"_id": id, "row": id, "seat": id} for id in range(100)])
    for field in ("row", "seat"):
        await orders.create_index(field)
    await orders.bulk_write([UpdateOne({field: 1}, {"$inc": {"n": 1}}) for field in ("row", "seat")])
    assert {name for *_, name in world.database("n1")._queries.index_uses.known} == {"row_1", "seat_1"}


def test_statement_with_an_expression_keeps_its_own_key_although_apply_could_run_it() -> None:
    """Release 0.6.0 runs it alone, so a retry there would not find it under the key of a bulk."""
    spec = UpdateSpec(filter={"_id": 1, "$expr": {"$eq": ["$n", 1]}}, update={"$inc": {"n": 1}})
    assert UpdatePlan(spec, 0).build_by_id_step() is not None
    assert statements._to_bulk_item(spec, {}, 0) is None


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("sizes", [(128, 128), (128, 1), (1, 128), (7, 5)])
async def test_retry_with_different_batch_sizes_applies_nothing_twice(
    gateway: GatewayServer, orders: Any, monkeypatch: pytest.MonkeyPatch, sizes: tuple[int, int]
) -> None:
    await orders.create_index("code", unique=True)
    updates = [{"q": {"code": n % 15}, "u": {"$inc": {"n": 1}}, "upsert": n != 3} for n in range(30)]
    updates[20]["u"] = {"$push": {"n": 1}}
    wire, answers = await WireClient.open(gateway.port), []
    for size in sizes:
        monkeypatch.setattr(statements, "STEPS_MAX", size)
        answers.append(await wire.command("shop", update="orders", updates=updates, ordered=False, **KEYED))
    assert summarize_response(answers[0]) == summarize_response(answers[1])
    assert sorted([each["n"] async for each in orders.find()]) == [1, 1, *[2] * 13]
    await wire.close()


@pytest.mark.parametrize("error", [NotFound("database", "shop"), AccessDenied("no right"), LoginRequired("no login")])
@pytest.mark.parametrize("attempt", [0, 1], ids=["in the first attempt", "in the retry"])
async def test_statement_failing_before_it_is_logged_causes_no_other_to_be_applied_twice(
    world: InProcessCluster,
    gateway: GatewayServer,
    orders: Any,
    monkeypatch: pytest.MonkeyPatch,
    error: Exception,
    attempt: int,
) -> None:
    await orders.insert_many([{"_id": id, "code": id, "n": 0} for id in range(3)])
    database = world.database("n1")
    change = database.change_documents

    def fail_once(*_: Any) -> None:
        monkeypatch.setattr(database, "change_documents", change)
        raise error

    updates = [{"q": {"code": code}, "u": {"$inc": {"n": 1}}} for code in range(3)]
    wire = await WireClient.open(gateway.port)
    for number in range(2):
        if number == attempt:
            monkeypatch.setattr(database, "change_documents", fail_once)
        await wire.command("shop", update="orders", updates=updates, ordered=False, **KEYED)
    await wire.close()
    assert await orders.distinct("n") == [1]


def test_ordered_statement_reports_no_match_only_after_earlier_writes_are_applied() -> None:
    """Otherwise it could miss a document written by a client that saw the earlier writes as not yet applied."""
    change = partial(UpdateSpec, update={"$inc": {"n": 1}}, is_ordered=True)
    documents = [MatchedDocument(id_key(id), 7, b'{"_id":%d,"code":%d}' % (id, id)) for id in (1, 2)]
    plans = [UpdatePlan(change(filter={"code": code}), 0) for code in (0, 1, 2, 3, 1)]
    decided = [*statement_batch.evaluate_statements(plans, documents)]
    assert [each.step is not None for each in decided] == [False, True, True]


async def test_a_document_with_several_entries_in_an_index_is_changed_once(orders: Any) -> None:
    await orders.create_index("tags")
    await orders.create_index("code")
    await orders.insert_many([{"_id": id, "code": id, "tags": [id, id + 1, id + 2]} for id in range(300)])
    for filter in ({"tags": {"$in": [2, 3]}}, {"$or": [{"tags": {"$gt": 1, "$lt": 4}}, {"code": {"$lt": 4}}]}):
        assert (await orders.update_many(filter, {"$inc": {"n": 1}})).modified_count == 4
    assert await orders.distinct("n") == [2]
