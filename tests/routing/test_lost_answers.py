"""A request without an idempotency key that is applied, but loses its response, is never reported as not applied."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import orjson
import pytest

from raftdoc.access.passwords import PasswordKeys
from raftdoc.auth.accounts import UserChange
from raftdoc.database.database import Database
from raftdoc.database.outputs.spec import split_output_stage
from raftdoc.database.store import find_first_page
from raftdoc.errors import NotFound, OutcomeUnknown
from raftdoc.ids import CATALOG_GROUP
from raftdoc.limits import MIB
from raftdoc.node.node import Node
from raftdoc.node.proposals import Proposal
from raftdoc.node.replica import Replica
from raftdoc.node.waiters import ProposalWaiter
from raftdoc.routing.requests import Request
from raftdoc.routing.router import Router
from raftdoc.statemachine.commands import Op
from raftdoc.statemachine.outcome import Outcome
from tests.database.world import DayOffsetClock, InProcessCluster
from tests.database.writing_outputs import pipeline_returning


class ResponseDroppingWaiter:
    """A waiter that replaces the outcome of its command with `OutcomeUnknown`."""

    def __init__(self, waiter: ProposalWaiter) -> None:
        self._waiter = waiter
        self.done = waiter.done
        self.set_exception = waiter.set_exception

    def set_result(self, result: Outcome, /) -> None:
        self._waiter.set_exception(OutcomeUnknown("the link broke after the write was sent"))


async def make_role(database: Database, request: Request) -> bool:
    return (await database.accounts.set_role(request, "clerk", ())).created


async def drop_role(database: Database, request: Request) -> None:
    await database.accounts.drop_role(request, "clerk")


async def set_backup_schedule(database: Database, request: Request) -> bool:
    return (await database.backups.set(request, "shop", "s3://a", {}))[0]


async def drop_backup_schedule(database: Database, request: Request) -> None:
    await database.backups.drop(request, "shop")


def drop_next_response(monkeypatch: pytest.MonkeyPatch, *, to: Op | None = None) -> None:
    propose = Node.propose

    def propose_and_drop_response(node: Node, replica: Replica, proposal: Proposal, **options: Any) -> None:
        if to in (None, proposal.command[1]):
            monkeypatch.setattr(Node, "propose", propose)
            proposal.waiter = ResponseDroppingWaiter(proposal.waiter)
        propose(node, replica, proposal, **options)

    monkeypatch.setattr(Node, "propose", propose_and_drop_response)


@pytest.mark.parametrize(("make", "drop"), [(make_role, drop_role), (set_backup_schedule, drop_backup_schedule)])
async def test_delete_with_a_lost_response_is_not_reported_as_not_found(
    make: Callable[..., Awaitable[bool]], drop: Callable[..., Awaitable[None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with InProcessCluster(1) as world:
        await world.create("shop")
        database = world.database("n1")
        drop_next_response(monkeypatch)
        await make(database, world.request())
        drop_next_response(monkeypatch)
        await drop(database, world.request())
        with pytest.raises(NotFound):
            await drop(database, world.request())


async def make_new_role(database: Database, request: Request) -> None:
    await database.accounts.set_role(request, "clerk", (), must_be_new=True)


async def make_new_user(database: Database, request: Request) -> None:
    ada = UserChange(keys=PasswordKeys(b"s", 9, b"k", b"v"), roles=("root",))
    await database.accounts.set_user(request, "ada", ada, must_exist=False, must_be_new=True)


async def test_create_with_a_lost_response_is_not_reported_as_already_existing(monkeypatch: pytest.MonkeyPatch) -> None:
    async with InProcessCluster(1) as world:
        await world.create("shop")
        drop_next_response(monkeypatch)
        await make_new_role(world.database("n1"), world.request())
        drop_next_response(monkeypatch)
        # The first user locks the cluster, and so rejects the anonymous retry.
        with pytest.raises(OutcomeUnknown):
            await make_new_user(world.database("n1"), world.request())


async def test_cross_shard_merge_does_not_repeat_a_step_whose_decision_was_resent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    documents = [orjson.dumps({"_id": id, "n": 1}) for id in "abcdef"]
    stage = {"$merge": {"into": "report", "whenMatched": [{"$set": {"n": {"$add": ["$n", "$$new.n"]}}}]}}
    _, output = split_output_stage([stage], "shop")
    assert output is not None
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": 2})
        await database.outputs.write(world.request(), output, pipeline_returning(documents), new_id=str, bytes_max=MIB)
        drop_next_response(monkeypatch, to=Op.DECIDE)
        await database.outputs.write(world.request(), output, pipeline_returning(documents), new_id=str, bytes_max=MIB)
        merged, _ = await find_first_page(database, world.request(), "shop", "report", {})
        assert [document["n"] for document in merged] == [2] * len(documents)


async def make_user(database: Database, request: Request) -> bool:
    return (await database.accounts.set_user(request, "bob", UserChange(roles=("root",)), must_exist=False)).created


async def drop_user(database: Database, request: Request) -> None:
    await database.accounts.drop_user(request, "bob")


async def make_token(database: Database, request: Request) -> bool:
    return (await database.accounts.add_token(request, "web", "ada", roles=None, expires_ms=None))[1].created


async def drop_token(database: Database, request: Request) -> None:
    await database.accounts.drop_token(request, "web")


async def test_retried_create_does_not_resurrect_a_deleted_object(monkeypatch: pytest.MonkeyPatch) -> None:
    back_off = Router.back_off
    drops = [drop_user, drop_token, drop_role, drop_backup_schedule]

    async def drop_before_retry(router: Router, *arguments: Any, **options: Any) -> None:
        monkeypatch.setattr(Router, "back_off", back_off)
        await drops[0](database, database.build_internal_request(world.request()))

    async with InProcessCluster(1) as world:
        await world.create("shop")
        database = world.database("n1")
        await make_new_user(database, world.request())
        request = partial(database.build_internal_request, world.request())
        for make in (make_user, make_token, make_role, set_backup_schedule):
            drop_next_response(monkeypatch)
            monkeypatch.setattr(Router, "back_off", drop_before_retry)
            try:
                is_created = await make(database, request())
            except NotFound as error:
                # Setting a schedule returns its current state, so it raises `NotFound` after the deletion.
                is_created = error.outcome == "applied"
            assert is_created
            with pytest.raises(NotFound):
                await drops.pop(0)(database, request())


@pytest.mark.parametrize("make", [make_role, set_backup_schedule])
async def test_a_creation_that_is_sent_again_is_reported_as_a_creation(
    make: Callable[..., Awaitable[bool]], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with InProcessCluster(1) as world:
        await world.create("shop")
        drop_next_response(monkeypatch)
        assert await make(world.database("n1"), world.request())


async def test_node_with_a_fast_clock_can_change_a_role() -> None:
    """With only two clocks, no node knows which is wrong. The node's generated key must not be ahead of log time."""
    async with InProcessCluster(2, clock=DayOffsetClock()) as world:
        name = next(id for id in world.ids if not world.node(id).replicas[CATALOG_GROUP].is_leader)
        node = world.node(name)
        node.clock = clock = DayOffsetClock()
        clock.days = 1
        await world.wait_until(
            "it knows the other clock", lambda: clock.wall_ms() - node.time_lower_bound_ms() > 3_600_000
        )
        assert await make_role(world.database(name), world.request())


async def test_node_with_a_fast_clock_can_commit_across_shards_without_an_idempotency_key() -> None:
    async with InProcessCluster(2, clock=DayOffsetClock()) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 2})
        await world.database("n1").create_collection(world.request(), "shop", "c", {})
        primary = world.database("n1").primary_shard_of("shop")
        name = next(id for id in world.ids if not world.node(id).replicas[primary].is_leader)
        node = world.node(name)
        node.clock = clock = DayOffsetClock()
        clock.days = 1
        await world.wait_until(
            "it knows the other clock", lambda: clock.wall_ms() - node.time_lower_bound_ms() > 3_600_000
        )
        items = [(id, b'{"_id":%d}' % id) for id in range(8)]
        assert await world.database(name).create_documents(world.request(), "shop", "c", items, atomic=True)
