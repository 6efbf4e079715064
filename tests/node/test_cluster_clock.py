"""The cluster clock never falls behind a cause, and a replica reports only the commit times that it knows exactly."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from raftdoc.ids import Index
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.node.cluster_clock import ClusterClock, CommitTimes


class ManualClock:
    ns = NS_PER_S

    def now_ns(self) -> int:
        return self.ns

    def wall_ms(self) -> int:
        return 0


def start() -> tuple[Any, ClusterClock]:
    local: Any = ManualClock()
    return local, ClusterClock(local, NS_PER_S)


def commit(times: CommitTimes, index: int, *, term: int = 0, start: int = 0, has_lease: bool = False) -> None:
    core = SimpleNamespace(commit_index=index, term=term, term_start_index=start, is_lease_valid=lambda _: has_lease)
    times.record(core, lambda: 0)  # type: ignore[arg-type]


def test_clock_continues_from_the_reading_of_a_faster_peer_and_never_goes_back() -> None:
    local, clock = start()
    clock.observe(5 * NS_PER_MS)
    clock.observe(NS_PER_MS)
    local.ns += NS_PER_MS
    assert (clock.now(), clock.jumped_to) == (6 * NS_PER_MS, 0)
    local.ns -= NS_PER_S
    assert clock.now() > 6 * NS_PER_MS


def test_times_before_a_jump_have_no_cut() -> None:
    _, clock = start()
    times, before = CommitTimes(clock, Index(3)), clock.now()
    clock.observe(NS_PER_S)
    assert times.find(before, None) is times.find(NS_PER_S - 1, None) is None
    assert times.find(clock.now(), None) == (3, 3, NS_PER_S)


def test_cut_is_exact_only_before_a_commit_of_this_node_as_the_certain_leader() -> None:
    _, clock = start()
    times, moments = CommitTimes(clock, Index(1)), []
    for index, terms in enumerate(
        [{}, {"term": 2, "start": 4}, {"term": 2, "start": 4}, {"term": 2, "start": 4, "has_lease": True}], 2
    ):
        moments.append(clock.now())
        commit(times, index, **terms)
    assert [times.find(each, 2)[:2] for each in moments] == [(1, 3), (2, 3), (3, 3), (4, 4)]
    assert [times.find(each, None)[:2] for each in moments] == [(1, 4), (2, 4), (3, 4), (4, 4)]
    assert times.find(times.find_time_before_next(Index(4), clock.now()), None)[:2] == (4, 4)
    assert (times.trim(moments[2]), times.find(moments[1], 2)) == (3, None)
