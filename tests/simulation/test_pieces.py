"""Commands are split across log entries, while leaders change and replicas restart or install snapshots."""

from __future__ import annotations

from typing import Any, Final

import pytest

from raftdoc.limits import KIB
from raftdoc.simulation.nodes.plan import SNAPSHOT_FAULTS, NodeRunPlan
from raftdoc.simulation.nodes.run import run_seed
from tests.support.long import long_case

FAULTS: Final = ("isolate_leader", "transfer", "pause", "crash")
PLANS: Final[dict[str, dict[str, Any]]] = {
    "unsharded": {"faults": FAULTS, "list_client_count": 2, "reader_count": 1},
    "snapshots": {
        "faults": SNAPSHOT_FAULTS,
        "flush_bytes": 2 * KIB,
        "segment_bytes": 8 * KIB,
        "log_bytes_max": 16 * KIB,
    },
    "sharded": {"faults": FAULTS, "client_count": 1, "shard_client_count": 2, "shard_list_client_count": 3},
}


@pytest.mark.extended
@pytest.mark.parametrize("seed", [0, long_case(1)])
@pytest.mark.parametrize("name", PLANS)
def test_commands_in_pieces_are_linearizable_and_applied_once(name: str, seed: int) -> None:
    result = run_seed(seed, plan=NodeRunPlan(piece_bytes=20, **PLANS[name]))
    assert result.is_ok, result.verdict
    assert result.counters["assembled"] > 20
