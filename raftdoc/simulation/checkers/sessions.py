"""What one client may expect after its own operations, whichever node answers: its reads never go back before its
writes (read-your-writes) or its earlier reads (monotonic reads).

This is checked by the raft index in the answers. A read is wrong if it saw less than an answer that the same client had
before it asked. Whether the value is really the state at that index is checked by the witness checker.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from raftdoc.simulation.checkers.verdict import Report, report
from raftdoc.simulation.history import Operation


def check_sessions(operations: Sequence[Operation], session_of: Callable[[Operation], object]) -> Report:
    """Return whether no session ever went back.

    Args:
        session_of: returns the client of an operation, because a client lives longer than its processes. None: the
            operation promises nothing. A plain stale read may see any state.
    """
    floors: dict[tuple[object, int], Operation] = {}
    illegal = []
    for operation in operations:
        session = session_of(operation)
        position = operation.raft
        if session is None or position is None or operation.type == "info":
            continue
        slot = session, int(position.group)
        before = floors.get(slot)
        if before is not None:
            assert before.raft is not None
            is_before = before.stop is not None and before.stop < operation.start
            if is_before and position.index < before.raft.index:
                illegal.append(f"session {session} went back: {operation} after {before}")
        if before is None or before.raft is None or position.index > before.raft.index:
            floors[slot] = operation
    return report("sessions", illegal)
