"""A request may wait for 10 minutes, which is thousands of attempts, and 2**1024 would overflow a float."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from raftdoc.database.files.versions import FileVersions
from raftdoc.database.snapshots import coordinator
from raftdoc.errors import DeadlineExceeded, NoLeader
from raftdoc.query.reads.prepared import READ_KINDS, PreparedRead
from tests.database.world import InProcessCluster


async def test_backoff_after_a_thousand_attempts_still_ends_at_the_deadline() -> None:
    async with InProcessCluster(1) as world:
        request = world.request(timeout_ms=0)
        with pytest.raises(DeadlineExceeded):
            await world.router("n1").back_off(1100, request.deadline_ns, NoLeader("none"))
        with pytest.raises(DeadlineExceeded):
            await FileVersions(world.database("n1"), Random(1))._sleep_backoff(request, 1100, NoLeader("none"))


async def test_a_snapshot_is_read_after_a_thousand_snapshots_have_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    hold, failures = coordinator.SnapshotCoordinator._hold_writes, [NoLeader("none") for _ in range(1100)]

    async def fail(*arguments: Any) -> Any:
        if failures:
            raise failures.pop()
        return await hold(*arguments)

    monkeypatch.setattr(coordinator, "SNAPSHOT_DELAY_S_MAX", 0.0)
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "bank", {"parts": 2})
        await database.create_collection(world.request(), "bank", "accounts", {})
        monkeypatch.setattr(coordinator.SnapshotCoordinator, "_hold_writes", fail)
        request = world.request(timeout_ms=60_000)._replace(consistency="snapshot")
        parse, make = READ_KINDS["find"]
        await database.run_query(
            request, "bank", "accounts", PreparedRead.from_request(parse({}), make), max_time_ms=None
        )
    assert not failures
