"""`raftdoc dev` waits for nodes to become ready, reports what it waits for, and fails if they make no progress."""

from __future__ import annotations

from raftdoc.tools.dev.cluster import STUCK_S, NotReady, StartupWait

STARTING = [NotReady("n1", "")]
LEADERLESS = [NotReady("n1", "group 0 has no leader"), NotReady("n2", "group 0 has no leader")]


def test_a_node_that_is_starting_may_take_any_time() -> None:
    waiting = StartupWait(0)
    assert not waiting.is_stuck(0, STARTING)
    assert not waiting.is_stuck(1000 * STUCK_S, STARTING)


def test_nodes_with_an_unchanged_wait_reason_are_eventually_stuck() -> None:
    waiting = StartupWait(0)
    assert not waiting.is_stuck(5, LEADERLESS)
    assert not waiting.is_stuck(STUCK_S, LEADERLESS)
    assert not waiting.is_stuck(STUCK_S + 4, LEADERLESS[:1])
    assert not waiting.is_stuck(STUCK_S + 5, LEADERLESS[:1])
    assert waiting.is_stuck(2 * STUCK_S + 4, LEADERLESS[:1])


def test_wait_reasons_are_reported_at_doubling_intervals() -> None:
    waiting = StartupWait(100)
    waiting.is_stuck(101, [*STARTING, LEADERLESS[1]])
    told = {seconds: waiting.progress_message(100 + seconds) for seconds in range(100)}
    assert [seconds for seconds, line in told.items() if line] == [10, 20, 40, 80]
    assert told[20] == "not ready after 20 s: n1 (starting), n2 (group 0 has no leader)"
