"""Runs one seed of the levels `nodes` and `regions`, checks it, and reports the result."""

from __future__ import annotations

import gc
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from typing import Final

from raftdoc.simulation.consensus.drawing import draw_trace
from raftdoc.simulation.consensus.run import BUG_EXCEPTIONS, hash_run
from raftdoc.simulation.nodes.judge import check_world
from raftdoc.simulation.nodes.plan import NodeRunPlan, random_region_plan
from raftdoc.simulation.nodes.world import World
from raftdoc.simulation.seed_result import SeedResult

SIMULATION_LEVEL: Final = "nodes"
REGIONS_LEVEL: Final = "regions"


def run_seed(
    seed: int, *, suppressed: frozenset[int] = frozenset(), trace: bool = False, plan: NodeRunPlan | None = None
) -> SeedResult:
    """Run and check the world for a seed.

    Args:
        suppressed: the numbers of the fault decisions to omit.
        trace: whether the result includes a diagram of the run.
        plan: used instead of the seed's random plan. The events still come from the seed.
    """
    world = World(seed, suppressed=suppressed, plan=plan)
    if world.plan.paddings_bytes:
        # Reference cycles keep earlier worlds alive, and the collector is triggered by object counts, not by their
        # hundreds of megabytes.
        gc.collect()
    if trace:
        world.trace = []
    verdict = "ok"
    with _silence_logging():
        try:
            world.run()
            check_world(world)
        except BUG_EXCEPTIONS as error:
            verdict = f"{type(error).__name__}: {' '.join(map(str, error.args))}"
            world.trace_event("broken", "", "", verdict)
    world.counts["frames_lost"] += world.network.lost_count
    world.counts["answers_lost"] += world.gateway.lost_count
    return SeedResult(
        seed=seed,
        level=SIMULATION_LEVEL,
        is_ok=verdict == "ok",
        verdict=verdict,
        steps=world.loop.steps,
        trace_hash=hash_run(world.watch.hash, world.recorder.events, world.counts),
        counters=dict(world.counts),
        decision_count=world.nemesis.decision_count,
        trace=draw_trace(list(world.machines), world.trace or []),
    )


def run_region_seed(
    seed: int, *, suppressed: frozenset[int] = frozenset(), trace: bool = False, plan: NodeRunPlan | None = None
) -> SeedResult:
    """Like `run_seed`, for a cluster in several regions."""
    result = run_seed(seed, suppressed=suppressed, trace=trace, plan=plan or random_region_plan(Random(seed)))
    return result._replace(level=REGIONS_LEVEL)


@contextmanager
def _silence_logging() -> Iterator[None]:
    """Silence the production log, which would only warn about the intended faults."""
    before = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        yield
    finally:
        logging.disable(before)
