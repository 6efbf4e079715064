"""A snapshot is sent only once over a low-bandwidth link. The tests run in virtual time."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import pytest

from raftdoc.ids import NodeId
from raftdoc.limits import KIB, MIB
from raftdoc.node.outbox import BULK_LANE_MESSAGE_TYPES
from raftdoc.transport.memory import MemoryHub, MemoryTransport
from raftdoc.wire.codec import Item, encode_messages
from raftdoc.wire.messages import SnapshotChunk
from tests.database.virtual_time import SteadyLoop
from tests.database.world import InProcessCluster

AWAY = NodeId("n3")


class SlowHub(MemoryHub):
    """A hub that delivers heartbeats immediately, and queues bulk frames at a limited bandwidth."""

    def __init__(self) -> None:
        super().__init__(asyncio.get_running_loop().call_soon)
        self.bytes_per_s = 1000 * MIB
        self.sent_bytes: Counter[type] = Counter()
        self.chunks_to_lose = 0
        self._free_s: dict[tuple[NodeId, NodeId], float] = {}

    def schedule_delivery(self, sender: MemoryTransport, receiver: NodeId, items: list[Item]) -> None:
        loop, link, first = asyncio.get_running_loop(), (sender.node, receiver), items[0][1]
        if not self.is_up(*link) or not (type(first) in BULK_LANE_MESSAGE_TYPES or getattr(first, "entries", ())):
            super().schedule_delivery(sender, receiver, items)
        elif self.chunks_to_lose and isinstance(first, SnapshotChunk):
            self.chunks_to_lose -= 1
        else:
            byte_count = len(encode_messages(items))
            self.sent_bytes[type(first)] += byte_count
            self._free_s[link] = max(self._free_s.get(link, 0), loop.time()) + byte_count / self.bytes_per_s
            loop.call_at(self._free_s[link], super().schedule_delivery, sender, receiver, items)


class SlowWorld(InProcessCluster):
    hub: SlowHub

    def __init__(self, log_bytes_max: int = 4 * MIB) -> None:
        super().__init__(flush_bytes=256 * KIB, log_bytes_max=log_bytes_max)
        self.hub = SlowHub()

    async def wait_until(self, what: str, condition: Callable[[], object], timeout_s: float = 300) -> None:
        for _ in range(int(timeout_s * 10)):
            if condition():
                return
            await asyncio.sleep(0.1)
        raise AssertionError(what, self.hub.sent_bytes)

    async def fill(self, database: str, count: int, byte_count: int) -> None:
        """Write `count` documents of about `byte_count` bytes each after compression."""
        for n in range(count):
            items = [(f"d{n}", b'{"_id":"d%d","a":"%b"}' % (n, b64encode(Random(n).randbytes(byte_count))))]
            await self.database("n1").create_documents(self.request(), database, "c", items, atomic=True)
            await asyncio.sleep(0.1)

    def digests_agree(self, database: str) -> bool:
        replicas = [process.directory.database_replica(database) for process in self.processes.values()]
        return len({replica and str(replica.machine.digest()) for replica in replicas}) == 1


def run(work: Coroutine[Any, Any, None]) -> None:
    loop = SteadyLoop(0)
    try:
        loop.run_until_complete(work)
    finally:
        loop.close()
    assert not loop.errors


@pytest.mark.extended
@pytest.mark.parametrize(("byte_count", "bytes_per_s"), [(700_000, 500_000), (180_000, 250_000)])
@pytest.mark.parametrize("lost_count", [0, 1, 40])
@pytest.mark.extended_cases(2)
def test_snapshot_over_a_slow_link_is_not_retransmitted_needlessly(
    byte_count: int, bytes_per_s: int, lost_count: int
) -> None:
    total_bytes = 12_000_000

    async def catch_up() -> None:
        async with SlowWorld() as world:
            await world.create()
            await world.stop(AWAY)
            await world.wait_for_leader()
            await world.fill("shop", total_bytes // byte_count, byte_count)
            world.hub.bytes_per_s, world.hub.chunks_to_lose = bytes_per_s, lost_count
            await world.start(AWAY)
            await world.wait_until("the digests agree", lambda: world.digests_agree("shop"))
            # After a lost chunk, the rest of the send window is transmitted twice.
            assert 0.9 < world.hub.sent_bytes[SnapshotChunk] / total_bytes < (1.7 if lost_count else 1.1)

    run(catch_up())
