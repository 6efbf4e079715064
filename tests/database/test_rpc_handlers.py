"""The table of RPC handlers is complete."""

from __future__ import annotations

from raftdoc.cluster.diagnostics import nodes
from raftdoc.database import rpcs
from raftdoc.database.changes import rpcs as feed_rpcs
from raftdoc.database.resharding import rpcs as split_rpcs
from raftdoc.database.rpc_handlers import rpc_handlers
from raftdoc.database.updates import rpcs as update_rpcs
from raftdoc.routing.rpc.encoding import Kind
from tests.database.world import World


async def test_every_kind_of_rpc_has_a_row_and_a_name_of_its_own() -> None:
    modules = rpcs, feed_rpcs, update_rpcs, split_rpcs, nodes
    declared = {kind for module in modules for kind in vars(module).values() if isinstance(kind, Kind)}
    async with World(1) as world:
        assert set(rpc_handlers(world.database("n1").components)) == declared
    assert len({kind.name for kind in declared}) == len(declared)
