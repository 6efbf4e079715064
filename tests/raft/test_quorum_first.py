"""A lone entry is sent immediately only to the fastest quorum.

The other peers receive it together with later entries, or on the next tick at the latest.
"""

from __future__ import annotations

from typing import Any

import pytest

from raftdoc.ids import BootId, NodeId
from raftdoc.raft.messages import AppendEntries, ReadIndexRequest, VoteRequest
from raftdoc.raft.quorum_first import HELD_ENTRIES_MAX, HELD_PAYLOAD_BYTES_MAX

from .lone import HEARTBEAT_MS, MS, N1, N2, N3, N4, N5, W_MS, SingleCore, entries

TICK_MS = 25


def leader(*quickest_first: NodeId, **changes: Any) -> SingleCore:
    """Return a leader whose peers have acknowledged an entry and a heartbeat, fastest peer first."""
    node = SingleCore(voters=(N1, *sorted(quickest_first)), holds_lone_entries=True, **changes).elect()
    acknowledge_all(node, *quickest_first)
    node.tick(HEARTBEAT_MS)
    for peer in quickest_first:
        node.heartbeat_response_from(peer, sent_ns=node.now_ns)
    node.sent.clear()
    return node


def acknowledge_all(node: SingleCore, *peers: NodeId) -> None:
    node.now_ms += 1
    node.propose()
    node.persist()
    sent_ns = node.now_ns
    for peer in peers:
        node.now_ms += 1
        node.ack_from(peer, node.core.last_index, sent_ns=sent_ns)
    assert node.core.commit_index == node.core.last_index
    node.sent.clear()


def take_sent_indexes(node: SingleCore, peer: NodeId) -> list[int]:
    """Remove the messages sent to a peer, and return the indexes of their entries."""
    sent = [message for message in node.take_sent_to(peer) if isinstance(message, AppendEntries)]
    return [entry.index for message in sent for entry in message.entries]


def commit_lone(node: SingleCore, quick: NodeId) -> int:
    """Commit one entry with only the leader and the given peer. Return its index."""
    node.propose()
    node.persist()
    node.ack_from(quick, node.core.last_index, sent_ns=node.now_ns)
    assert node.core.commit_index == node.core.last_index
    return node.core.last_index


def chosen_fast_peer(node: SingleCore) -> NodeId:
    """Return which of the two peers receives a lone entry after the leader next picks its fast quorum."""
    node.tick(HEARTBEAT_MS)
    node.sent.clear()
    node.propose()
    (peer,) = [peer for peer in (N2, N3) if take_sent_indexes(node, peer)]
    return peer


def fast_peer_after_appends(node: SingleCore, *, slow: NodeId, quick: NodeId) -> NodeId:
    """Return the peer that is chosen as fast after twenty rounds in which `slow` responded last."""
    for _ in range(20):
        node.propose()
        node.propose()
        node.persist()
        sent_ns = node.now_ns
        for peer in (quick, slow):
            node.now_ms += 5
            node.ack_from(peer, node.core.last_index, sent_ns=sent_ns)
    return chosen_fast_peer(node)


@pytest.mark.parametrize("quick", [N2, N3])
def test_lone_entry_goes_to_the_quickest_peer_and_to_the_other_at_the_next_tick(quick: NodeId) -> None:
    other = N3 if quick == N2 else N2
    node = leader(quick, other)
    index = commit_lone(node, quick)
    assert (take_sent_indexes(node, quick), take_sent_indexes(node, other)) == ([index], [])
    assert node.core.next_tick_due_ns() <= node.now_ns, "an idle group is not ticked"
    node.tick(TICK_MS)
    assert (take_sent_indexes(node, quick), take_sent_indexes(node, other)) == ([], [index])
    node.tick(TICK_MS)
    assert take_sent_indexes(node, other) == [], "once"


def test_group_of_five_sends_a_lone_entry_to_the_two_fastest_peers() -> None:
    node = leader(N4, N2, N3, N5)
    node.propose()
    assert {peer: len(take_sent_indexes(node, peer)) for peer in (N2, N3, N4, N5)} == {N2: 1, N3: 0, N4: 1, N5: 0}


@pytest.mark.parametrize(("remote", "is_held"), [({N2, N3}, False), ({N2}, False), ({N3}, True)])
def test_lone_entry_is_held_back_only_if_the_fastest_quorum_is_in_the_leaders_region(
    remote: set[NodeId], is_held: bool
) -> None:
    node = leader(N2, N3)
    node.core.set_remote_peers(frozenset(remote))
    node.propose()
    assert take_sent_indexes(node, N2) == [node.core.last_index]
    assert take_sent_indexes(node, N3) == ([] if is_held else [node.core.last_index])


def test_lone_entry_is_held_back_from_a_learner() -> None:
    node = leader(N2, learners=(N3,))
    acknowledge_all(node, N2, N3)
    node.propose()
    assert (len(take_sent_indexes(node, N2)), len(take_sent_indexes(node, N3))) == (1, 0)


def test_entries_are_not_held_back_unless_the_setting_is_enabled() -> None:
    node = SingleCore().elect()
    acknowledge_all(node, N2, N3)
    node.tick(HEARTBEAT_MS)
    node.sent.clear()
    node.propose()
    assert (len(take_sent_indexes(node, N2)), len(take_sent_indexes(node, N3))) == (1, 1)


def test_entry_after_an_uncommitted_one_is_sent_to_all_peers_with_held_entries() -> None:
    node = leader(N2, N3)
    node.propose()
    first = node.core.last_index
    assert (take_sent_indexes(node, N2), take_sent_indexes(node, N3)) == ([first], [])
    node.propose()
    assert (take_sent_indexes(node, N2), take_sent_indexes(node, N3)) == ([first + 1], [first, first + 1])


def test_entry_is_not_held_back_if_the_fast_peer_has_unacknowledged_entries() -> None:
    node = leader(N2, N3)
    node.propose()
    node.persist()
    node.tick(TICK_MS)
    node.ack_from(N3, node.core.last_index, sent_ns=node.now_ns)
    assert node.core.commit_index == node.core.last_index, "by the other one"
    node.sent.clear()
    node.propose()
    assert take_sent_indexes(node, N3) == [node.core.last_index]


def test_peer_that_becomes_slower_is_replaced_as_the_fast_peer() -> None:
    node = leader(N2, N3)
    assert fast_peer_after_appends(node, slow=N2, quick=N3) == N3


def test_clock_set_back_does_not_freeze_the_choice_of_the_fast_peer() -> None:
    node = leader(N2, N3)
    node.propose()
    node.propose()
    node.persist()
    index, sent_ns = node.core.last_index, node.now_ns
    node.now_ms -= 6000
    node.core.on_clock_suspect(node.now_ns)
    for peer in (N2, N3):
        node.ack_from(peer, index, sent_ns=sent_ns)
    assert fast_peer_after_appends(node, slow=N2, quick=N3) == N3


def test_local_delay_of_an_acknowledgement_does_not_count_as_peer_latency() -> None:
    """Nothing waits for a held-back peer's acknowledgement, so it is processed up to one tick late."""
    node = leader(N2, N3)
    for _ in range(20):
        node.propose()
        node.propose()
        node.persist()
        index, sent_ns = node.core.last_index, node.now_ns
        node.now_ms += 10
        node.ack_from(N2, index, sent_ns=sent_ns)
        late = node.ack(index, sent_ns=sent_ns)
        assert node.core.try_defer_ack(N3, late, sent_ns + 5 * MS)
        node.now_ms += TICK_MS
        node.step(N3, late)
    assert chosen_fast_peer(node) == N3


def test_held_entries_are_sent_once_there_are_too_many() -> None:
    node = leader(N2, N3)
    first = node.core.last_index + 1
    for _ in range(HELD_ENTRIES_MAX):
        commit_lone(node, N2)
    assert take_sent_indexes(node, N3) == []
    commit_lone(node, N2)
    assert take_sent_indexes(node, N3) == list(range(first, first + HELD_ENTRIES_MAX + 1))


def test_large_entry_is_not_held_back() -> None:
    node = leader(N2, N3)
    node.propose(b"x" * (HELD_PAYLOAD_BYTES_MAX + 1))
    assert (len(take_sent_indexes(node, N2)), len(take_sent_indexes(node, N3))) == (1, 1)


@pytest.mark.parametrize("broken", [N2, N3])
def test_entries_are_no_longer_held_back_after_a_link_breaks(broken: NodeId) -> None:
    node = leader(N2, N3)
    node.propose()
    node.take_sent_to(N2)
    node.core.on_unreachable(broken, node.now_ns)
    node.tick(TICK_MS)
    assert take_sent_indexes(node, N3) == ([node.core.last_index] if broken == N2 else [])
    node.persist()
    node.ack_from(N3 if broken == N2 else N2, node.core.last_index, sent_ns=node.now_ns)
    node.propose()
    assert take_sent_indexes(node, N3 if broken == N2 else N2) == [node.core.last_index]


def test_read_index_request_releases_the_entries_held_back_from_that_peer() -> None:
    node = leader(N2, N3)
    index = commit_lone(node, N2)
    request = ReadIndexRequest(node.core.term, 5, BootId(7))
    assert node.core.try_fast_read_request(N3, request, node.now_ns, commits_read_index=True) is None
    node.step(N3, request)
    assert take_sent_indexes(node, N3) == [index]


def await_commits(node: SingleCore, peer: NodeId) -> None:
    """Register that a client on the peer waits for commits during the next second."""
    node.core.push_commits_until(peer, node.now_ns + 1000 * MS, node.now_ns)
    node.take()
    node.sent.clear()


def take_sent_commit_indexes(node: SingleCore, peer: NodeId) -> list[int]:
    """Remove the messages sent to a peer, and return the commit index that each of them conveys."""
    sent = [message for message in node.take_sent_to(peer) if isinstance(message, AppendEntries)]
    return [min(one.commit_index, one.prev_index + len(one.entries)) for one in sent]


def test_peer_with_a_waiting_client_is_notified_of_commits_immediately() -> None:
    node = leader(N2, N3)
    await_commits(node, N2)
    await_commits(node, N3)
    index = commit_lone(node, N2)
    assert take_sent_commit_indexes(node, N2) == [index - 1, index], "the entry, then that it is committed"
    assert take_sent_commit_indexes(node, N3) == [index], "both in one message"
    node.ack_from(N3, index, sent_ns=node.now_ns)
    assert take_sent_commit_indexes(node, N3) == []
    node.now_ms += 1000
    index = commit_lone(node, N2)
    assert (take_sent_commit_indexes(node, N2), take_sent_commit_indexes(node, N3)) == ([index - 1], []), (
        "the time is over"
    )


def test_slow_peer_with_a_waiting_client_is_notified_once_it_has_the_entries() -> None:
    node = leader(N2, N3)
    await_commits(node, N3)
    node.propose()
    node.propose()
    node.persist()
    last = node.core.last_index
    node.ack_from(N2, last, sent_ns=node.now_ns)
    assert max(take_sent_commit_indexes(node, N3)) < last
    assert not node.core.try_defer_ack(N3, node.ack(last, sent_ns=node.now_ns), node.now_ns)
    node.ack_from(N3, last, sent_ns=node.now_ns)
    assert take_sent_commit_indexes(node, N3) == [last]


def test_responses_from_a_held_back_peer_do_not_release_its_entries() -> None:
    node = leader(N2, N3)
    before = node.core.last_index
    commit_lone(node, N2)
    node.ack_from(N3, before, sent_ns=node.now_ns)
    node.heartbeat_response_from(N3, sent_ns=node.now_ns)
    assert take_sent_indexes(node, N3) == []
    assert node.core.try_defer_ack(N3, node.ack(before, sent_ns=node.now_ns), node.now_ns), (
        "no cycle is begun for it either"
    )


def test_held_entries_are_not_sent_while_the_disk_is_stalled() -> None:
    node = leader(N2, N3)
    index = commit_lone(node, N2)
    node.core.on_disk_stalled(True, node.now_ns)
    node.tick(TICK_MS)
    assert take_sent_indexes(node, N3) == []
    node.core.on_disk_stalled(False, node.now_ns)
    node.tick(TICK_MS)
    assert take_sent_indexes(node, N3) == [index]


def test_membership_change_resets_the_choice_of_fast_peers() -> None:
    node = leader(N2, N3)
    node.change((N1, N2, N3), (N4,))
    node.persist()
    node.sent.clear()
    node.propose()
    assert (len(take_sent_indexes(node, N2)), len(take_sent_indexes(node, N3))) == (1, 1)


def test_follower_campaigns_early_after_rejecting_a_candidate_with_a_shorter_log() -> None:
    """Its own timeout could be a whole election timeout later, and in a group of three no other node can win."""
    node = SingleCore(log=entries(1, 1, 1))
    node.append_from(N2, 1, prev=(2, 1))
    node.tick(W_MS - 1)
    node.vote_request_from(N3, 2, last=(1, 1), pre=True)
    node.tick()
    assert not node.take_sent(VoteRequest), "the leader may be alive"
    node.tick(1)
    assert not node.take_sent(VoteRequest), "its own timeout is longer"
    node.vote_request_from(N3, 2, last=(2, 1), pre=True)
    node.tick()
    assert not node.take_sent(VoteRequest), "the other may win"
    node.vote_request_from(N3, 2, last=(1, 1), pre=True)
    node.tick()
    node.persist()
    assert [request.pre for request in node.take_sent(VoteRequest)] == [True, True]


def test_held_entries_are_not_sent_after_the_term_ends() -> None:
    node = leader(N2, N3)
    commit_lone(node, N2)
    node.append_from(N3, node.core.term + 1)
    node.tick(TICK_MS)
    assert take_sent_indexes(node, N3) == []
