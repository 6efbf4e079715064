"""Checks what the clients of a world saw, at its end (I13)."""

from __future__ import annotations

from raftdoc.raft.invariants import require
from raftdoc.simulation.checkers.feeds import check_feeds
from raftdoc.simulation.checkers.linearizability import Limits, check_linearizability
from raftdoc.simulation.checkers.list_append import check_list_append
from raftdoc.simulation.checkers.models import REGISTER
from raftdoc.simulation.checkers.outputs import check_outputs
from raftdoc.simulation.checkers.resolution import resolve, settled
from raftdoc.simulation.checkers.sanity import check_sanity
from raftdoc.simulation.checkers.sessions import check_sessions
from raftdoc.simulation.checkers.sets import check_counter
from raftdoc.simulation.checkers.verdict import Verdict
from raftdoc.simulation.checkers.witness import check_witness
from raftdoc.simulation.history import Operation, operations
from raftdoc.simulation.nodes.clients import COUNTER, session_of_process
from raftdoc.simulation.nodes.duty import DUTY
from raftdoc.simulation.nodes.lists import LISTS
from raftdoc.simulation.nodes.outputs import REPORT
from raftdoc.simulation.nodes.parts import OWN
from raftdoc.simulation.nodes.world import World

WEAK_READS = frozenset(("stale-get", "min-get"))
LIMITS = Limits(configurations_max=200_000, steps_max=2_000_000)


def judge(world: World) -> None:
    """Check the history of a finished world.

    Raises:
        InvariantBroken: I13 does not hold, or it is impossible to tell.
    """
    events = world.recorder.events
    if world.readers:
        world.ledger.check()
    history = operations(events)
    effects = world.watch.effects
    if world.plan.out_client_count:
        # Nodes make keys of their own for the steps of an $out.
        sent = {operation.id for operation in history}
        effects = {key: places for key, places in effects.items() if key in sent}
    resolution = resolve(history, effects)
    registers = [operation for operation in history if operation.key not in {COUNTER, LISTS, DUTY, OWN, REPORT}]
    strong = [operation for operation in registers if operation.f not in WEAK_READS]
    counted = [operation for operation in history if operation.key == COUNTER]
    reports = (
        resolution.report,
        check_witness(registers, REGISTER, placed=resolution.placed, stale_reads=WEAK_READS),
        check_linearizability(settled(strong, resolution), REGISTER, LIMITS),
        check_counter(counted),
        check_list_append(history),
        check_outputs(history),
        check_feeds(world.ledger.changes, [reading for reader in world.readers for reading in reader.readings]),
        *[check_feeds(ledger.changes, [one]) for reader in world.part_readers for ledger, one in reader.readings()],
        check_sessions(history, _session_of),
        check_sanity(events, ok_min={"get": 1}),
    )
    world.counts["unknown_applied"] += resolution.applied_count
    world.counts["unknown_never"] += resolution.never_count
    for report in reports:
        require(report.verdict is Verdict.OK, f"I13: {report.checker}: {report.verdict.value}", *report.details[:3])


def _session_of(operation: Operation) -> object:
    return None if operation.f == "stale-get" else session_of_process(operation.process)
