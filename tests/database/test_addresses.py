"""Where a node looks for a peer that it has lost."""

from __future__ import annotations

from world import World

from raftdoc.ids import NodeId

N1, N2 = NodeId("n1"), NodeId("n2")


async def test_a_node_looks_for_a_lost_peer_by_turns_at_every_address_that_it_knows() -> None:
    """A peer that has moved says so only when it dials in. It cannot register that until the leader reaches it."""
    async with World(2) as world:
        directory = world.processes[N1].directory
        await world.until("n2 is registered", lambda: N2 in directory.nodes())
        assert not directory.seek(N2)
        directory.meet({N2: "settings:1"})
        assert directory.hear(N2, "moved:1")
        dialled = [directory.addresses()[N2] for _ in range(6) if directory.seek(N2)]
        assert dialled == 2 * [directory.nodes()[N2].peer, "settings:1", "moved:1"]
