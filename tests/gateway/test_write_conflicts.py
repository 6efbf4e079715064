"""Where possible, a conflict is reported at the write, because MongoDB libraries mishandle a rejected commit."""

from __future__ import annotations

from collections.abc import AsyncIterator
from random import Random
from typing import Any
from uuid import UUID

import bson
import pytest
import pytest_asyncio
from pymongo import AsyncMongoClient

from raftdoc.access.grants import parse_grants
from raftdoc.database.interactive import write_checks, write_conflicts
from raftdoc.database.interactive.transaction import InteractiveTransaction
from raftdoc.database.waits import leader
from raftdoc.database.waits.writers import find_home
from raftdoc.document import id_key
from raftdoc.errors import OutcomeUnknown
from raftdoc.gateway.commands.commits import CommitCommands
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster
from tests.support.long import long_case

from .users import PASSWORD, add_user
from .wire import WireClient

CONFLICT = (112, ["TransientTransactionError"])
DONE = (None, None)


def update_command(id: object, collection: str = "stock", **filter: Any) -> dict[str, Any]:
    return {"update": collection, "updates": [{"q": {"_id": id, **filter}, "u": {"$inc": {"qty": 1}}}]}


def insert_command(id: object, collection: str = "stock") -> dict[str, Any]:
    return {"insert": collection, "documents": [{"_id": id}]}


WRITES: dict[str, dict[str, Any]] = {
    "update": update_command("ink"),
    "update by version": update_command("ink", qty=3),
    "same result": {"update": "stock", "updates": [{"q": {"_id": "ink"}, "u": {"$set": {"qty": 4}}}]},
    "update many": {"update": "stock", "updates": [{"q": {}, "u": {"$inc": {"qty": 1}}, "multi": True}]},
    "second statement": {
        "update": "stock",
        "updates": update_command("pen")["updates"] + update_command("ink")["updates"],
    },
    "delete": {"delete": "stock", "deletes": [{"q": {"_id": "ink"}, "limit": 1}]},
    "find and modify": {"findAndModify": "stock", "query": {"_id": "ink"}, "update": {"qty": 9}},
    "insert": insert_command("red"),
}


class WireSession:
    """A session on one node. Each command returns its error code and its labels."""

    def __init__(self, node: str, server: GatewayServer, wire: WireClient) -> None:
        self.node, self.server, self.wire = node, server, wire
        self.session = {"id": bson.Binary(UUID(int=server.port).bytes, 4)}
        self.number = 0

    async def begin(self, command: dict[str, Any]) -> tuple[Any, Any]:
        self.number += 1
        return await self.run_command(command | {"startTransaction": True})

    async def run_command(self, command: dict[str, Any]) -> tuple[Any, Any]:
        told = await self.wire.command(
            **command, lsid=self.session, txnNumber=bson.Int64(self.number), autocommit=False
        )
        return told.get("writeErrors", [told])[0].get("code"), told.get("errorLabels")

    async def commit(self) -> tuple[Any, Any]:
        return await self.run_command({"commitTransaction": 1})

    async def read_stock(self) -> dict[str, int]:
        return {each["_id"]: each["qty"] for each in (await self.wire.command(find="stock"))["cursor"]["firstBatch"]}


async def wait_for_keeper_of_hold(world: InProcessCluster) -> str:
    """Return the node that keeps the holds on the document `ink`."""

    def keepers() -> set[str | None]:
        return {world.router(node).leader_and_applied_index(group)[0] for node in world.processes}

    group = find_home(world.database("n1").record_of("shop"), id_key("ink"))
    await world.wait_until("the nodes know the leader", lambda: len(keepers()) == 1 and None not in keepers())
    return str(keepers().pop())


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Most of these tests leave a transaction open, for which a rerun would wait a second."""
    monkeypatch.setattr(leader, "STALL_NS", leader.STALL_NS // 20)


@pytest_asyncio.fixture(params=[1, 3], ids=["one part", "three parts"])
async def world(request: Any) -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": request.param})
        yield world


sharded = pytest.mark.parametrize("world", [long_case(1), 3], ids=["one part", "three parts"], indirect=True)
"""For rules that do not depend on the number of shards. The unsharded case runs only with `--long`."""


@pytest_asyncio.fixture
async def programs(world: InProcessCluster, client: Any) -> AsyncIterator[list[WireSession]]:
    """Return two sessions, on the nodes that do not keep the holds on `ink`."""
    await client.shop.stock.insert_many([{"_id": "ink", "qty": 3}, {"_id": "pen", "qty": 5}])
    programs = []
    for node in sorted({*world.members} - {await wait_for_keeper_of_hold(world)}):
        server = GatewayServer(
            world.database(node), GatewaySettings(), Registry(), Random(2), world.members[node].fatal.append
        )
        await server.start("127.0.0.1", 0)
        programs.append(WireSession(node, server, await WireClient.open(server.port)))
    yield programs
    for program in programs:
        await program.wire.close()
        await program.server.close(drain_s=5)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("name", WRITES)
async def test_second_transaction_writing_a_document_is_rejected_at_its_write(
    programs: list[WireSession], name: str
) -> None:
    one, other = programs
    assert await one.begin(update_command("ink")) == await one.run_command(insert_command("red")) == DONE
    assert await other.begin(WRITES[name]) == CONFLICT
    assert await one.run_command(update_command("pen")) == await one.commit() == DONE


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("name", WRITES)
async def test_write_to_a_document_changed_since_it_was_read_is_rejected(
    programs: list[WireSession], name: str
) -> None:
    one, other = programs
    assert await one.begin({"find": "stock"}) == DONE
    for write in (update_command("ink"), insert_command("red")):
        await other.wire.command(**write)
    assert await one.run_command(WRITES[name]) == CONFLICT


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("equal", [["$_id", {"$literal": "ink"}], ["$qty", 3]])
@pytest.mark.usefixtures("serializable")
async def test_a_read_by_an_equality_in_an_expression_conflicts_only_with_its_documents(
    programs: list[WireSession], equal: list[Any]
) -> None:
    one, other = programs
    read = {"aggregate": "stock", "pipeline": [{"$match": {"$expr": {"$eq": equal}}}], "cursor": {}}
    for changed, outcome in (("pen", DONE), ("ink", CONFLICT)):
        assert await one.begin(read) == await one.run_command(insert_command(changed, "orders")) == DONE
        await other.wire.command(**update_command(changed))
        assert await one.commit() == outcome


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("how", ["insert", "update", "upsert"])
async def test_second_transaction_claiming_a_unique_value_is_rejected_at_its_write(
    world: InProcessCluster, programs: list[WireSession], client: Any, how: str
) -> None:
    def claim_command(name: str) -> dict[str, Any]:
        if how == "insert":
            return {"insert": "people", "documents": [{"_id": 3, "name": name}]}
        change = {"q": {"_id": 0 if how == "update" else 3}, "u": {"$set": {"name": name}}, "upsert": True}
        return {"update": "people", "updates": [change]}

    one, other = programs
    await world.database("n1").create_collection(world.request(), "shop", "people", {"whole": True})
    await client.shop.people.create_index("name", unique=True)
    await client.shop.people.insert_many([{"_id": 0, "name": "eve"}, {"_id": 1, "name": "bob"}])
    assert await one.begin({"insert": "people", "documents": [{"_id": 2, "name": "ada"}]}) == DONE
    assert await one.run_command(update_command(1, "people")) == DONE
    assert await other.begin(claim_command("ada")) == CONFLICT
    assert await other.begin(claim_command("bob")) == (11000, None)
    assert await other.begin(claim_command("joe")) == await other.commit() == await one.commit() == DONE


@pytest.mark.usual_cases(1)
@sharded
async def test_a_long_transaction_still_notices_that_its_first_read_is_outdated(programs: list[WireSession]) -> None:
    one, other = programs
    assert await one.begin({"find": "stock"}) == DONE
    for id in range(40):
        assert await one.run_command(update_command(id)) == DONE
    await other.wire.command(**update_command("ink"))
    assert await one.run_command(update_command("ink")) == CONFLICT


@pytest.mark.usual_cases(1)
@sharded
async def test_first_query_of_a_transaction_may_be_a_later_statement_of_a_command(
    world: InProcessCluster, programs: list[WireSession]
) -> None:
    """Until the first such query, a database with one shard does not record its changes."""
    one, _ = programs
    query = {"q": {"qty": 5}, "u": {"$inc": {"qty": 1}}}
    assert await one.begin(update_command("ink")) == await one.commit() == DONE
    database = world.database(one.node)
    info = await database.database_info(world.request(), "shop")
    assert info.parts or not info.changes.is_on
    assert await one.begin({"update": "stock", "updates": [*update_command("new")["updates"], query]}) == DONE
    assert await one.commit() == DONE
    assert await one.read_stock() == {"ink": 4, "pen": 6}


@pytest.mark.usual_cases(1)
@sharded
async def test_transactions_that_write_different_documents_are_both_committed(programs: list[WireSession]) -> None:
    one, other = programs
    assert await one.begin(update_command("ink")) == await other.begin(update_command("pen")) == DONE
    assert await other.run_command(insert_command("ink", "orders")) == await other.commit() == DONE
    assert await one.run_command(update_command("ink")) == await one.commit() == DONE
    assert await one.read_stock() == {"ink": 5, "pen": 6}


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("end", ["commit", "abort", "error", "next transaction", "unknown commit"])
async def test_ended_transaction_blocks_no_other_writer(
    programs: list[WireSession], end: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def raise_outcome_unknown(*_: object) -> None:
        raise OutcomeUnknown("no answer")

    one, other = programs
    assert await one.begin(update_command("ink")) == DONE
    if end == "error":
        assert await one.run_command(insert_command("pen")) == (11000, None)
    elif end == "next transaction":
        assert await one.begin(update_command("pen")) == DONE
    elif end == "unknown commit":
        with monkeypatch.context() as patch:
            patch.setattr(CommitCommands, "_commit", raise_outcome_unknown)
            assert await one.commit() != DONE
    else:
        assert await one.run_command({f"{end}Transaction": 1}) == DONE
    assert await other.begin(update_command("ink")) == await other.commit() == DONE


@pytest.mark.parametrize("end", ["commitTransaction", "abortTransaction"])
async def test_transaction_ended_with_an_invalid_option_blocks_no_other_writer(
    programs: list[WireSession], end: str
) -> None:
    one, other = programs
    assert await one.begin(update_command("ink")) == DONE
    assert await one.run_command({end: 1, "writeConcern": {"w": "east"}}) == (79, None)
    assert await other.begin(update_command("ink")) == await other.commit() == DONE


async def test_transaction_that_ends_during_its_write_blocks_no_other_writer(
    programs: list[WireSession], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = programs

    async def end_transaction(_: object, transaction: InteractiveTransaction, __: object) -> None:
        transaction.abort()

    with monkeypatch.context() as patch:
        patch.setattr(write_checks, "take_holds", end_transaction)
        assert await one.begin(update_command("ink")) != DONE
    assert await other.begin(update_command("ink")) == await other.commit() == DONE


async def test_session_retrying_on_another_node_does_not_conflict_with_itself(programs: list[WireSession]) -> None:
    one, other = programs
    assert await one.begin(update_command("ink")) == DONE
    other.session, other.number = one.session, one.number
    assert await other.begin(update_command("ink")) == await other.commit() == DONE


@sharded
async def test_transaction_on_a_dead_node_blocks_no_other_writer(
    world: InProcessCluster, programs: list[WireSession]
) -> None:
    one, other = programs
    assert await one.begin(update_command("ink")) == DONE
    await world.kill(one.node)
    assert await other.begin(update_command("ink")) == await other.commit() == DONE


@pytest.mark.parametrize("lost", ["connection", "leader"])
async def test_commit_detects_a_conflict_after_its_holds_are_lost(
    world: InProcessCluster, programs: list[WireSession], lost: str
) -> None:
    one, other = programs
    assert await one.begin(update_command("ink")) == DONE
    if lost == "leader":
        await world.kill(await wait_for_keeper_of_hold(world))
    else:
        await one.wire.close()
        one.wire = await WireClient.open(one.server.port)
    assert await other.begin(update_command("ink")) == await other.commit() == DONE
    assert await one.commit() == CONFLICT
    assert await one.read_stock() == {"ink": 4, "pen": 5}


@pytest.mark.usual_cases(1)
@sharded
async def test_change_hidden_by_a_grant_causes_no_write_conflict(
    world: InProcessCluster, client: Any, gateway: GatewayServer
) -> None:
    await client.shop.stock.insert_many([{"_id": id, "owner": "bob" if id else "ada"} for id in range(20)])
    own = {"filter": {"owner": "$user.name"}}
    grants = [{"database": "shop", "collection": "stock", "verbs": {"read": own, "write": own}}]
    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=parse_grants(grants))
    async with (
        AsyncMongoClient("127.0.0.1", gateway.port, username="ada", password=PASSWORD) as ada,
        AsyncMongoClient("127.0.0.1", gateway.port, username="bob", password=PASSWORD) as bob,
    ):
        async with bob.start_session() as session, await session.start_transaction():
            await bob.shop.stock.count_documents({}, session=session)
            await ada.shop.stock.delete_one({"_id": 0})
            await bob.shop.stock.delete_many({}, session=session)
        assert await ada.shop.stock.count_documents({}) == 0


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("has_successor", [False, True])
@pytest.mark.usefixtures("serializable")
async def test_transaction_that_repeats_a_query_while_its_database_is_renamed_cannot_commit(
    world: InProcessCluster, programs: list[WireSession], client: Any, has_successor: bool
) -> None:
    one, _ = programs
    database = world.database(one.node)
    assert (
        await one.begin({"find": "stock", "filter": {"_id": "ink"}})
        == await one.run_command(update_command("pen"))
        == DONE
    )
    await database.rename_database(world.request(), "shop", "store")
    if has_successor:
        await client.shop.stock.insert_one({"_id": "pen"})
    assert await one.run_command(update_command("ink")) == DONE
    await client.drop_database("shop")
    await database.rename_database(world.request(), "store", "shop")
    assert await one.commit() == CONFLICT
    assert await one.read_stock() == {"ink": 3, "pen": 5}


@pytest.mark.usual_cases(1)
@pytest.mark.usefixtures("serializable")
@sharded
async def test_error_that_is_caused_by_an_outdated_read_is_reported_as_a_conflict(programs: list[WireSession]) -> None:
    one, other = programs
    for failing in (insert_command("pen"), {"find": "stock", "filter": {"$expr": {"$divide": ["$qty", 0]}}}):
        assert await one.begin({"find": "stock"}) == DONE
        await other.wire.command(**update_command("ink"))
        assert await one.run_command(failing) == CONFLICT


@pytest.mark.parametrize("world", [1], indirect=True)
async def test_conflict_that_a_full_wait_table_misses_is_detected_at_commit(
    programs: list[WireSession], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = programs
    monkeypatch.setattr(leader, "DOCUMENTS_MAX", 2)
    assert await one.begin(update_command("ink")) == DONE
    for write in (insert_command("red"), update_command("ink"), update_command("pen")):
        assert await one.run_command(write) == DONE
    assert await other.begin(update_command("ink")) == await other.begin(insert_command("red")) == CONFLICT
    assert await other.begin(update_command("pen")) == await other.commit() == DONE
    assert await one.commit() == CONFLICT
    assert await one.read_stock() == {"ink": 3, "pen": 6}


@pytest.mark.usual_cases(1)
@sharded
async def test_unique_values_over_the_limit_of_holds_are_checked_at_commit(
    world: InProcessCluster, programs: list[WireSession], client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def claim_command(*names: str) -> dict[str, Any]:
        return {"insert": "people", "documents": [{"_id": "+".join(names), "names": names}]}

    one, other = programs
    monkeypatch.setattr(write_conflicts, "HELD_VALUES_MAX", 2)
    await world.database("n1").create_collection(world.request(), "shop", "people", {"whole": True})
    await client.shop.people.create_index("names", unique=True)
    assert await one.begin(claim_command("ada", "bob", "eve")) == DONE
    assert await other.begin(claim_command("bob")) == CONFLICT
    assert await other.begin(claim_command("eve")) == await other.commit() == DONE
    assert await one.commit() == CONFLICT
    assert await client.shop.people.distinct("_id") == ["eve"]
