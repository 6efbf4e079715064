"""Runs one seed of the `cores` level, checks it, and reports the result."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from xxhash import xxh3_64_hexdigest

from raftdoc.errors import RaftdocError
from raftdoc.simulation.consensus.drawing import draw_trace
from raftdoc.simulation.consensus.world import ConsensusWorld
from raftdoc.simulation.history import HistoryEvent, encode_event
from raftdoc.simulation.judge import check_history
from raftdoc.simulation.seed_result import SeedResult
from raftdoc.storage.engine import EngineBusy

SIMULATION_LEVEL: Final = "cores"
BUG_EXCEPTIONS: Final = (
    AssertionError,
    ArithmeticError,
    AttributeError,
    EngineBusy,
    LookupError,
    OSError,
    RaftdocError,
    RuntimeError,
    TypeError,
    ValueError,
)
"""The exceptions that buggy code may raise. Any of them becomes the seed's verdict."""


def run_seed(seed: int, *, suppressed: frozenset[int] = frozenset(), trace: bool = False) -> SeedResult:
    """Run and check the world for a seed. `suppressed` has the numbers of the fault decisions to omit."""
    world = ConsensusWorld(seed, suppressed=suppressed)
    if trace:
        world.trace = []
    verdict = "ok"
    try:
        world.run()
        check_history(world.recorder.events, world.effects, world.counts)
    except BUG_EXCEPTIONS as error:
        verdict = f"{type(error).__name__}: {' '.join(map(str, error.args))}"
        world.trace_event("broken", "", "", verdict)
    return SeedResult(
        seed=seed,
        level=SIMULATION_LEVEL,
        is_ok=verdict == "ok",
        verdict=verdict,
        steps=world.steps,
        trace_hash=hash_run(world.hash, world.recorder.events, world.counts),
        counters=dict(world.counts),
        decision_count=world.nemesis.decision_count,
        trace=draw_trace(list(world.hosts), world.trace or []),
    )


def hash_run(steps_hash: int, events: Iterable[HistoryEvent], counts: Mapping[str, int]) -> str:
    """Return the hash of every step, of the history, and of the counters."""
    lines = [*map(encode_event, events), repr(sorted(counts.items())).encode(), b"%d" % steps_hash]
    digest: str = xxh3_64_hexdigest(b"\n".join(lines))
    return digest
