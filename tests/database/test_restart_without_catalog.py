"""What a restarted node serves before its catalog has caught up with the cluster."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from raftdoc.auth.accounts import UserChange
from raftdoc.auth.authenticator import NO_CREDENTIAL
from raftdoc.errors import RaftdocError, Unfinished
from raftdoc.ids import CATALOG_GROUP, TERM_BLOCK, NodeId, Term
from raftdoc.limits import MIB
from raftdoc.raft.messages import HardState
from raftdoc.routing.fast_path import maybe_await
from raftdoc.routing.requests import Consistency
from raftdoc.statemachine.catalog.records import LOST_SHARDS_FIELD
from raftdoc.storage.log.log import LogRecord, SharedLog
from raftdoc.storage.memory import MemoryEngine
from tests.database.world import InProcessCluster

N1 = NodeId("n1")


async def create_shop_and_stop(cluster: InProcessCluster) -> None:
    await cluster.database(N1).create_database(cluster.request(), "shop", {"parts": 2})
    for id in cluster.ids:
        await cluster.stop(id)


def set_term_of_recovery(cluster: InProcessCluster) -> None:
    files = cluster.members[N1].files
    with closing(SharedLog.open(Path("unused"), segment_bytes=MIB, reserve_bytes=0, files=files)) as log:
        hard_state = HardState(Term(3 * TERM_BLOCK), None, log.groups[CATALOG_GROUP].hard_state.commit)
        log.write([log.append([LogRecord(CATALOG_GROUP, hard_state=hard_state)])])


async def test_sharded_database_needs_no_quorum_of_the_catalog_after_a_restart() -> None:
    async with InProcessCluster() as cluster:
        await create_shop_and_stop(cluster)
        process = await cluster.start(N1)
        await cluster.wait_until("the log is applied", lambda: "shop" in process.directory.catalog.databases)
        await process.database.check_not_restoring(cluster.request(), "shop")
        # Otherwise a change stream of the cluster would report the database as dropped.
        assert not process.database.may_be_restoring("shop")


@pytest.mark.parametrize("consistency", ["linearizable", "stale"])
async def test_requests_wait_until_the_catalog_has_applied_a_recovery(consistency: Consistency) -> None:
    async with InProcessCluster() as cluster:
        await create_shop_and_stop(cluster)
        set_term_of_recovery(cluster)
        database = (await cluster.start(N1)).database
        request = cluster.request()._replace(consistency=consistency)
        with pytest.raises(RaftdocError):
            await database.check_not_restoring(request, "shop")
        await cluster.start(NodeId("n2"))
        await database.check_not_restoring(cluster.request(), "shop")
        assert not database.may_be_restoring("shop")


@pytest.mark.parametrize("consistency", ["linearizable", "stale"])
async def test_closed_database_is_rejected_by_a_survivor_that_does_not_know_it_yet(consistency: Consistency) -> None:
    async with InProcessCluster() as cluster:
        await cluster.stop(N1)
        await cluster.create("shop", on="n2")
        await cluster.database("n2").record_restore(cluster.request(), "shop", {LOST_SHARDS_FIELD: True}, None)
        for id in list(cluster.processes):
            await cluster.stop(id)
        set_term_of_recovery(cluster)
        process = await cluster.start(N1)
        assert "shop" not in process.directory.catalog.databases
        request = cluster.request(timeout_ms=60_000)._replace(consistency=consistency)
        check = asyncio.create_task(process.database.check_not_restoring(request, "shop"))
        await asyncio.sleep(0)
        for id in cluster.ids[1:]:
            await cluster.start(id)
        with pytest.raises(Unfinished, match="has lost data"):
            await check


@pytest.mark.parametrize("has_user", [True, False])
async def test_node_that_restarts_without_a_quorum_is_open_only_if_it_was_before(has_user: bool) -> None:
    async with InProcessCluster() as cluster:
        await cluster.create("shop")
        if has_user:
            ada = UserChange(password="correct horse", roles=("root",))
            await cluster.database(N1).accounts.set_user(cluster.request(), "ada", ada, must_exist=False)
        for id in cluster.ids:
            await cluster.kill(id)
        # The state has never been flushed, so a crash can lose all of it.
        cluster.members[N1].engine = MemoryEngine()
        process = await cluster.start(N1)
        catalog = process.directory.catalog
        core = process.node.replicas[CATALOG_GROUP].core
        await cluster.wait_until("the log is applied", lambda: catalog.applied_index == core.commit_index)
        # The node has the user's entry, but has forgotten that it is committed.
        assert (catalog.cluster_id is not None, len(catalog.access.users)) == (True, 0)
        assert process.database.access.is_open != has_user


@pytest.mark.parametrize("is_restarted", [True, False])
async def test_node_that_missed_the_first_user_is_ready_only_once_it_knows_that_user(is_restarted: bool) -> None:
    async with InProcessCluster() as cluster:
        late = next(id for id in cluster.ids if not cluster.node(id).replicas[CATALOG_GROUP].is_leader)
        others = [id for id in cluster.ids if id != late]
        if is_restarted:
            await cluster.stop(late)
        else:
            for other in others:
                cluster.hub.cut(late, other)
            await cluster.wait_until("it is not ready", cluster.database(late).unready_reasons)
        ada = UserChange(password="correct horse", roles=("root",))
        await cluster.database(others[0]).accounts.set_user(cluster.request(), "ada", ada, must_exist=False)
        if is_restarted:
            await cluster.start(late)
        else:
            cluster.hub.heal()
        database = cluster.database(late)
        while database.unready_reasons():  # noqa: ASYNC110  # virtual time
            await asyncio.sleep(0.0001)
        assert not database.access.is_open


async def test_a_starting_node_of_a_cluster_without_users_does_not_ask_for_a_login() -> None:
    async with InProcessCluster() as cluster:
        gate = cluster.database(N1).access
        await cluster.wait_until("it has heard from the leader", gate.is_access_state_fresh)
        # As in the moment before the node has applied the first entries of the catalog.
        cluster.processes[N1].directory.is_open = False
        assert await maybe_await(gate.authenticate(NO_CREDENTIAL, "127.0.0.1", cluster.request().deadline_ns)) is None
