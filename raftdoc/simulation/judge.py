"""Checks the clients' history at the end of a run (invariant I13)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence

from raftdoc.raft.invariants import require
from raftdoc.simulation.checkers.linearizability import SearchLimits, check_linearizability
from raftdoc.simulation.checkers.models import REGISTER_MODEL
from raftdoc.simulation.checkers.resolution import apply_resolution, resolve_writes
from raftdoc.simulation.checkers.sanity import check_sanity
from raftdoc.simulation.checkers.sessions import check_sessions
from raftdoc.simulation.checkers.verdict import CheckReport, CheckVerdict
from raftdoc.simulation.checkers.witness import check_witness
from raftdoc.simulation.history import (
    PROCESS_NUMBER_STRIDE,
    HistoryEvent,
    Operation,
    RaftPosition,
    events_to_operations,
)

WEAK_READ_OPERATIONS = frozenset(("stale-get", "min-get"))
SEARCH_LIMITS = SearchLimits(configurations_max=200_000, steps_max=2_000_000)


def check_history(
    events: Sequence[HistoryEvent],
    effects: Mapping[str, Sequence[RaftPosition]],
    counts: Counter[str],
    *,
    other_keys: Collection[str] = (),
    check_others: Callable[[list[Operation]], list[CheckReport]] = lambda _: [],
) -> None:
    """Check the history of a finished world, and count how its unknown outcomes were resolved.

    `effects` has the log positions where each idempotency key's write took effect. Every key of the history is a
    register, except for `other_keys`, which are left to `check_others`.

    Raises:
        InvariantBroken: I13 does not hold, or a checker could not decide.
    """
    history = events_to_operations(events)
    resolution = resolve_writes(history, effects)
    registers = [operation for operation in history if operation.key not in other_keys]
    strong = [operation for operation in registers if operation.f not in WEAK_READ_OPERATIONS]
    reports = (
        resolution.report,
        check_witness(registers, REGISTER_MODEL, placed=resolution.placed, stale_reads=WEAK_READ_OPERATIONS),
        check_linearizability(apply_resolution(strong, resolution), REGISTER_MODEL, SEARCH_LIMITS),
        *check_others(history),
        check_sessions(history, _session_of),
        check_sanity(events, ok_min={"get": 1}),
    )
    counts["unknown_applied"] += resolution.applied_count
    counts["unknown_never"] += resolution.never_count
    for report in reports:
        require(
            report.verdict is CheckVerdict.OK, f"I13: {report.checker}: {report.verdict.value}", *report.details[:3]
        )


def _session_of(operation: Operation) -> object:
    return None if operation.f == "stale-get" else operation.process % PROCESS_NUMBER_STRIDE
