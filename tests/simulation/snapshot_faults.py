"""A planted bug for each rule of snapshots by the clock. Their races are rare in a simulation, so each has its test."""

from __future__ import annotations

from typing import Final

from .planting import InjectedBug

BY_CLOCK: Final = "raftdoc.database.snapshots.by_clock"
TESTS: Final = "database/snapshots/test_by_clock.py::test_"

SNAPSHOT_FAULTS: Final = (
    InjectedBug(
        "a commit that is invisible while it is prepared",
        BY_CLOCK,
        "return [id for id in ids if id in committed]",
        "return []",
        test=TESTS + "snapshot_has_a_commit_that_was_only_prepared_at_its_time",
    ),
    InjectedBug(
        "a read by id that passes over a prepared commit",
        BY_CLOCK,
        "and snapshot.undecided",
        "and False",
        test="gateway/test_default_isolation.py::test_snapshot_has_all_of_a_commit_that_its_shards_have_not_finished",
    ),
    InjectedBug(
        "a decision after the snapshot that counts",
        BY_CLOCK,
        "records, decided = machine.list_undo_records(index),",
        "records, decided = (),",
        test=TESTS + "snapshot_lacks_a_transaction_that_was_decided_after_its_time",
    ),
    InjectedBug(
        "shards that keep their own times",
        BY_CLOCK,
        "if cut.until < time]",
        "if False]",
        test=TESTS + "query_agrees_on_one_time_with_shards_that_respond_one_after_another",
    ),
    InjectedBug(
        "a time after the next entry of the first shard",
        BY_CLOCK,
        "if not snapshot.is_time_final:",
        "if False:",
        test=TESTS + "time_of_a_snapshot_precedes_what_its_first_replica_had_not_applied",
    ),
    InjectedBug(
        "a transaction that does not catch up with the leaders' clocks",
        "raftdoc.database.snapshots.peer_clocks",
        "self._node.cluster_clock.observe(response.time)",
        "pass",
        test=TESTS + "second_shard_has_what_its_leader_acknowledged_with_a_clock_that_is_ahead",
    ),
    InjectedBug(
        "a cut of a leader whose clock is unknown",
        BY_CLOCK,
        "snapshot.begun_by.get(cut.node, inf)",
        "0",
        test=TESTS + "leader_that_withholds_its_clock_costs_a_snapshot_only_if_it_has_committed_since",
    ),
    InjectedBug(
        "a frame that does not advance the cluster clock",
        "raftdoc.node.peer_messages",
        "node.cluster_clock.observe(message.time)",
        "pass",
        test=TESTS + "default_query_sees_whole_transfers_whatever_the_wall_clocks_say",
    ),
    InjectedBug(
        "a cut by the times of a follower",
        BY_CLOCK,
        "if records and records[0][0] <= found.last:",
        "if False:",
        test=TESTS + "lost_leader_costs_a_snapshot_only_if_it_has_committed_since",
    ),
)
