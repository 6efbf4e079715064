"""Tests for how long the state of a removed replica stays on its node."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from random import Random

from raftdoc.cluster.factory import RaftTuning, ReplicaFactory
from raftdoc.ids import BootId, GroupId, Incarnation, NodeId
from raftdoc.limits import MIB
from raftdoc.node.clock import SystemClock
from raftdoc.raft import Configuration
from raftdoc.storage.keyspace import GroupKeys
from raftdoc.storage.log.log import LogRecord, SharedLog
from raftdoc.storage.log.memory_files import MemoryFiles
from raftdoc.storage.memory import MemoryEngine

N1 = NodeId("n1")
LEFT, OTHER = GroupId(1), GroupId(2)


def is_stored(engine: MemoryEngine, keys: GroupKeys) -> bool:
    return next(iter(engine.scan(*keys.range())), None) is not None


async def wait_until_deleted(engine: MemoryEngine, keys: GroupKeys) -> None:
    deadline = time.monotonic() + 60
    while is_stored(engine, keys):
        assert time.monotonic() < deadline
        await asyncio.sleep(0)


async def test_state_of_a_removed_replica_is_kept_until_its_tombstone_is_durable() -> None:
    engine = MemoryEngine()
    log = SharedLog.open(Path("unused"), segment_bytes=MIB, reserve_bytes=1, files=MemoryFiles())
    factory = ReplicaFactory(
        node=N1,
        boot_id=BootId(1),
        log=log,
        engine=engine,
        clock=SystemClock(),
        random=Random(1),
        tuning=RaftTuning(heartbeat_interval_ms=20, election_timeout_ms=150, leases_enabled=True, cache_bytes_max=MIB),
    )
    replica, record = factory.create_replica(LEFT, Configuration((N1,)))
    made = log.append([record])
    log.write([made])
    log.durable(made)
    left = GroupKeys(LEFT, replica.incarnation)
    others = [GroupKeys(OTHER, Incarnation(number)) for number in (1, 2)]
    for keys in (left, *others):
        engine.write({keys.document_key(1, b"a"): b"{}"})

    # The log still contains the replica, so a restart at this point would open its state.
    factory.incarnations.drop(left)
    factory.incarnations.drop(others[0])
    await wait_until_deleted(engine, others[0])
    assert is_stored(engine, left)

    # The tombstone is not durable yet, so the replica could reappear after a crash.
    tombstone = log.append([LogRecord(LEFT, tombstone=True)])
    factory.incarnations.drop(others[1])
    await wait_until_deleted(engine, others[1])
    assert is_stored(engine, left)

    log.write([tombstone])
    log.durable(tombstone)
    await wait_until_deleted(engine, left)
    factory.incarnations.close()
    log.close()
