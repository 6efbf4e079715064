"""Injected bugs in quiescence. They are found by seeds whose plans have few requests."""

from __future__ import annotations

from .planting import InjectedBug

KEEPS_LEASE = (
    "raftdoc.raft.leader",
    "            self.quiescence.broadcast_quiesce(now_ns)\n",
    "            self.quiescence.broadcast_quiesce(now_ns)\n            self.lease.until_ns = 1 << 62\n",
)
IGNORES_DEATH = ("raftdoc.raft.core", "        if state.leader in live:\n", "        if True:\n")

QUIESCENCE = (
    InjectedBug("a quiescent leader that keeps its lease", *KEEPS_LEASE),
    InjectedBug("a quiescent leader that keeps its lease, among whole nodes", *KEEPS_LEASE, level="nodes"),
    InjectedBug("nobody wakes on a death", *IGNORES_DEATH),
    InjectedBug("nobody wakes on a death, among whole nodes", *IGNORES_DEATH, level="nodes"),
    InjectedBug(
        "a lease that is renewed by a wake",
        "raftdoc.raft.leader",
        "                self._progress[peer].heard_ns = now_ns\n",
        "                self._record_peer_response(peer, self._progress[peer], now_ns, self._replication.round, "
        "now_ns)\n",
    ),
    InjectedBug(
        "a dead node that stays live",
        "raftdoc.node.quiescent_groups",
        "if now_ns - at_ns < self._timeout_ns}",
        "if True}",
    ),
    InjectedBug(
        "a write that does not wake its leader",
        "raftdoc.raft.core",
        "            self.wake(now_ns)\n        return self._leader.propose(",
        "            pass\n        return self._leader.propose(",
        test="raft/test_quiescence.py::test_a_leader_that_wakes_gives_its_peers_one_timeout_to_answer",
    ),
    InjectedBug(
        "a leader that stays quiescent for a peer that is back",
        "raftdoc.raft.quiescence",
        "        return not is_missed and self._has_live_quorum()",
        "        return self._has_live_quorum()",
        test="raft/test_quiescence.py::test_q5_a_dead_peer_that_lags_is_caught_up_when_it_is_back",
    ),
    InjectedBug(
        "a parked replica that gets no ticks for its work",
        "raftdoc.node.cycle",
        "if replica.is_parked or replica.core.can_skip_ticks:",
        "if replica.core.can_skip_ticks:",
        level="nodes",
    ),
    InjectedBug(
        "a node with a stalled disk that counts as live",
        "raftdoc.node.peer_messages",
        "if not alive.is_disk_stalled and",
        "if",
        level="nodes",
        test="node/in_cluster/test_quiescence.py::test_quiescent_group_replaces_a_failed_leader_without_any_request[stall]",
    ),
)
