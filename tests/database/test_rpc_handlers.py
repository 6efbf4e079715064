"""The table of RPC handlers is complete."""

from __future__ import annotations

from raftdoc.cluster.diagnostics import nodes
from raftdoc.database import rpcs
from raftdoc.database.changes import rpcs as feed_rpcs
from raftdoc.database.changes import versions
from raftdoc.database.quotas import rpcs as quota_rpcs
from raftdoc.database.reads import past
from raftdoc.database.resharding import rpcs as split_rpcs
from raftdoc.database.rpc_handlers import build_rpc_handlers
from raftdoc.database.updates import rpcs as update_rpcs
from raftdoc.database.waits import rpcs as wait_rpcs
from raftdoc.routing.rpc.encoding import RpcKind
from tests.database.world import InProcessCluster


async def test_every_rpc_kind_has_a_handler_and_a_unique_name() -> None:
    modules = rpcs, feed_rpcs, versions, past, update_rpcs, wait_rpcs, split_rpcs, quota_rpcs, nodes
    declared = {kind for module in modules for kind in vars(module).values() if isinstance(kind, RpcKind)}
    async with InProcessCluster(1) as world:
        assert set(build_rpc_handlers(world.database("n1").components)) == declared
    assert len({kind.name for kind in declared}) == len(declared)
