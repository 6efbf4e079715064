"""A first node that was started without `peers` founds a cluster of its own, which never mixes with another one."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import NoReturn

import pytest

from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.server.config import load_settings
from raftdoc.server.runtime import Runtime
from raftdoc.transport.handshake import WRONG_CLUSTER
from tests.integration.processes import free_port

N1, N2 = NodeId("n1"), NodeId("n2")


def fail(error: BaseException) -> NoReturn:
    raise error


class Founders:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._peers = {node: f"127.0.0.1:{free_port()}" for node in (N1, N2)}

    def open(self, node: NodeId, *, has_peers: bool, data: str = "") -> Runtime:
        values = {
            "node": node,
            "cluster_id": "c",
            "data": str(self._path / (data or node)),
            "http": f"127.0.0.1:{free_port()}",
            "peer": self._peers[node],
            "log_segment_bytes": "1MiB",
        }
        if has_peers:
            values["peers"] = ",".join(f"{id}={address}" for id, address in self._peers.items())
        return Runtime.open(load_settings(values), on_fatal=fail)


async def test_the_other_first_nodes_wait_and_are_told_why_until_the_mistake_is_mended(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    founders = Founders(tmp_path)
    alone, other = founders.open(N2, has_peers=False), founders.open(N1, has_peers=True)
    await alone.start()
    starting = asyncio.ensure_future(other.start())
    while not (refusal := other._transport.refusal(N2)) and not starting.done():  # noqa: ASYNC110  # no event tells
        await asyncio.sleep(0)
    has_founded = CATALOG_GROUP in other.node.replicas
    await alone.close()
    try:
        assert not has_founded
        assert refusal is not None
        assert refusal.code == WRONG_CLUSTER
        assert "node n2 was first started without other nodes in `peers`" in refusal.detail

        again = founders.open(N2, has_peers=True)
        try:
            await again.start()
            assert "has founded a cluster of its own, which n1 has not joined" in caplog.text
            assert N1 not in again._directory.addresses()
        finally:
            await again.close()

        empty = founders.open(N2, has_peers=True, data="empty")
        await asyncio.gather(empty.start(), starting)
        await empty.close()
    finally:
        starting.cancel()
        await other.close()
