"""The random plan for one seed of the `nodes` level: sizes, speeds, workloads and enabled fault classes.

Each fault class is disabled with probability one half (swarm testing), because a fault that is always present can hide
bugs that appear only without it.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from importlib.util import find_spec
from random import Random
from typing import Final

from raftdoc.limits import APPEND_BYTES_MAX, KIB, LOG_SEGMENT_BYTES, MIB, NS_PER_MS, PIECE_BYTES, QUIESCE_AFTER_MS
from raftdoc.placement import PlacementPolicy
from raftdoc.storage.log.reading import READ_AHEAD_BYTES
from raftdoc.storage.log.recovery import CHUNK_BYTES

MS: Final = NS_PER_MS

FAULTS: Final = (
    "isolate_leader",
    "partition",
    "one_way",
    "silence",
    "break_link",
    "crash",
    "crash_on_write",
    "crash_on_flush",
    "crash_on_install",
    "crash_twice",
    "crash_all",
    "restart",
    "pause",
    "suspend",
    "set_wall",
    "transfer",
    "transfer_and_cut",
    "stall_disk",
    "fill_disk",
    "fail_disk",
    "busy_engine",
    "lose_answers",
    "join",
    "leave",
)
SNAPSHOT_FAULTS: Final = (
    "isolate_leader",
    "partition",
    "silence",
    "crash",
    "crash_on_write",
    "crash_on_flush",
    "crash_on_install",
    "pause",
    "join",
    "leave",
)
PERMANENT_FAULTS: Final = ("dead", "paused", "deaf", "mute", "cut_from_one", "full", "hung")
"""The faults that a cluster must survive indefinitely, as long as they hit only a minority of each group."""
REGION_FAULTS: Final = ("lose_region", "isolate_region", "slow_region", "drain", "replace_in_region")
REGION_LAYOUTS: Final = (
    ("eu/a", "uk/a", "us/a", "eu/b", "uk/b"),
    ("eu/a", "eu/b", "eu/c", "uk/a", "us/a"),
    ("eu/a", "eu/b", "uk/a", "uk/a", "us/a", "ap/a"),
    ("eu/a", "eu/b", "eu/c", "us/a", "us/b"),
)
"""The region and zone of each founding node."""
CONSISTENCY_LEVELS: Final = ("linearizable", "stale", "min_index")
CLIENT_COUNTS: Final = (2, 4, 6)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeRunPlan:
    """The parameters of one run. Times are in simulated time."""

    node_count: int = 3
    duration_ns: int = 6_000 * MS
    election_timeout_ms: int = 500
    timeouts_ms: tuple[int, ...] = ()
    """Election timeouts from which each node picks one at every start. None exceeds `election_timeout_ms`. If empty,
    all nodes use `election_timeout_ms`.
    """
    heartbeat_interval_ms: int = 50
    quiesce_after_ms: int = QUIESCE_AFTER_MS
    clock_rate_error: float = 0.01
    clock_read_ns: int = 0
    leases_enabled: bool = True
    is_shuffling: bool = True
    """Whether handles that are ready at the same time run in random order."""
    delay_ns: int = 2 * MS
    delay_tail_ns: int = 0
    drop: float = 0.0
    persist_ns: int = 2 * MS
    segment_bytes: int = 64 * KIB
    log_bytes_max: int = MIB
    flush_bytes: int = 32 * MIB
    """The number of bytes applied between two flushes. If it is small, the log is compacted early, and lagging nodes
    need a snapshot.
    """
    cache_bytes_max: int = 64 * KIB
    piece_bytes: int = PIECE_BYTES
    """The size of a large command's pieces. If it is tiny, even ordinary commands are appended in pieces."""
    client_count: int = 4
    list_client_count: int = 0
    """The number of additional clients that append to lists and read them in transactions."""
    interactive_list_client_count: int = 0
    """The number of such clients with projected reads and read-only transactions, which follow the splits."""
    has_interactive_shards: bool = False
    """Whether they use the sharded database instead."""
    driver_client_count: int = 0
    """The number of list clients that send a driver's commands, which follow the splits."""
    has_driver_shards: bool = False
    """Whether they use the sharded database instead."""
    mongo_isolation: str = "snapshot"
    driver_read_concern: str | None = None
    """The drivers' read concern. `linearizable` makes their transactions serializable despite `mongo_isolation`."""
    reader_count: int = 0
    """The number of feed readers. If non-zero, the plan also has clients that validate filters, and an operator that
    changes the retention of the change log.
    """
    shard_client_count: int = 0
    """The number of additional clients of a sharded database."""
    shard_list_client_count: int = 0
    """The number of additional clients whose transactions span several groups of the sharded database."""
    shard_reader_count: int = 0
    """The number of feed readers of the sharded database."""
    out_client_count: int = 0
    """The number of additional clients that replace the documents of one collection with `$out`."""
    has_outs_in_shards: bool = False
    large_out_position: int = 0
    """Which `$out` of each such client is too large for a transaction, counted from 1. Only one is, to save time."""
    has_merges: bool = False
    """Whether the `$out` clients add to the documents with `$merge` instead."""
    swapped_shard_counts: tuple[int, ...] = ()
    """The shard count of each database that takes turns holding a shared name. Additional clients use that name."""
    turn_client_count: int = 0
    """The number of additional clients that compete for one counter of the database that is split."""
    split_counts: tuple[int, ...] = ()
    """The initial shard count of a database that is split, followed by the counts that it cycles through."""
    has_local_unique_index: bool = False
    """Whether, in the database that the run splits, the unique index contains the shard key."""
    keyed_client_count: int = 0
    """The number of additional clients of a collection with a shard key, in the database that the run splits.

    If non-zero, the other collections of that database are given a shard key too.
    """
    search_client_count: int = 0
    """The number of additional clients of a collection with a search index."""
    unique_client_count: int = 0
    """The number of additional clients of a unique index across shards."""
    filtered_write_client_count: int = 0
    """The number of additional clients that compete with upserts and sorted updates."""
    has_filtered_writes_in_shards: bool = False
    flood_client_count: int = 0
    """The number of additional clients that flood a database. If non-zero, a quiet client uses another database."""
    has_overload: bool = False
    """Whether one node gets more writes than it can serve while the faults last."""
    floods_main_database: bool = False
    """Whether the flood hits the database of the ordinary clients, instead of its neighbour."""
    neighbour_shard_count: int = 1
    key_count: int = 4
    padding_bytes: int = 0
    """The size of the padding in every document."""
    paddings_bytes: tuple[int, ...] = ()
    """If set, each document picks its padding from these sizes instead."""
    think_ns: int = 40 * MS
    timeout_ns: int = 800 * MS
    """The client's timeout for one attempt."""
    deadline_ms: int = 1500
    """The deadline for one attempt that the client sends to the node."""
    attempts_max: int = 6
    levels: tuple[str, ...] = CONSISTENCY_LEVELS
    fault_interval_ns: int = 500 * MS
    faults: tuple[str, ...] = ()
    lasting_faults: tuple[str, ...] = ()
    """After the cluster has recovered, a minority gets some of these faults, and the other nodes must keep serving."""
    finish_within_ns: int = 60_000 * MS
    """The deadline of each background operation after the faults. An aborted replica move is retried after 30 s."""
    has_index: bool = True
    old_count: int = 0
    """The number of nodes that run an older release, until an operator upgrades them and finishes the upgrade."""
    has_collections: bool = True
    """Whether a second collection is repeatedly created and dropped."""
    localities: tuple[tuple[str, str], ...] = ()
    """The region and zone of each founding node. Empty for a cluster without labels."""
    policies: tuple[PlacementPolicy, ...] = ()
    """If set, a change of placement picks one of these instead of a random policy."""
    near_delay_ns: int = 15 * MS
    """The additional delay of a message between the first two regions."""
    far_delay_ns: int = 40 * MS
    """The additional delay of a message between any other two regions."""

    @property
    def has_inline_writes(self) -> bool:
        """Whether a write completes within the node's cycle when no other write is ahead of it."""
        return self.persist_ns <= MS


FIXED_SCENARIOS: Final = (
    # A write with an unknown outcome is retried, and rejected by a leader whose disk is stalled.
    NodeRunPlan(
        duration_ns=4_000 * MS,
        election_timeout_ms=1000,
        heartbeat_interval_ms=100,
        client_count=6,
        think_ns=10 * MS,
        timeout_ns=2_000 * MS,
        deadline_ms=1800,
        attempts_max=1,
        has_index=False,
        has_collections=False,
        fault_interval_ns=250 * MS,
        faults=("stall_disk", "break_link", "break_link"),
    ),
    # A paused leader resumes and cannot hear its successor. A follower of both asks it for the commit index.
    NodeRunPlan(
        duration_ns=15_000 * MS,
        election_timeout_ms=900,
        heartbeat_interval_ms=300,
        client_count=6,
        has_index=False,
        has_collections=False,
        fault_interval_ns=4_000 * MS,
        faults=("sleep_apart",),
    ),
)
"""Fixed plans in which two or three faults must coincide within milliseconds. Barely one random plan in a hundred has
these faults often enough, and no other faults that would end the situation.
"""
SCENARIO_SEED_PERIOD: Final = 6
"""One seed in this many uses one of the FIXED_SCENARIOS."""
PERMANENT_FAULT_SEED_PERIOD: Final = 4
LARGE_WRITE_SEED_PERIOD: Final = 24
LARGE_WRITE_SEED_OFFSET: Final = 22
WORKLOAD_SEED_PERIOD: Final = 24
OUT_SEED_OFFSET: Final = 19
MERGE_SEED_OFFSET: Final = 21
SWAP_SEED_OFFSET: Final = 18
SPLIT_SEED_OFFSET: Final = 13
REPLACEMENT_SEED_OFFSET: Final = 14
SEARCH_SEED_OFFSET: Final = 15
QUIESCENT_SEED_OFFSET: Final = 10
UNIQUE_SEED_OFFSET: Final = 9
FLOOD_SEED_PERIOD: Final = 48
FLOOD_SEED_OFFSET: Final = 31
FILTERED_WRITE_SEED_PERIOD: Final = 48
FILTERED_WRITE_SEED_OFFSET: Final = 27
INTERACTIVE_SEED_PERIOD: Final = 48
INTERACTIVE_SEED_OFFSET: Final = 26
DRIVER_SEED_OFFSET: Final = 30
KEYED_SEED_PERIOD: Final = 48
KEYED_SEED_OFFSET: Final = 25


def plan_for_seed(seed: int, random: Random) -> NodeRunPlan:
    """Return the plan of a seed."""
    for period, offset, build_plan in (
        (LARGE_WRITE_SEED_PERIOD, LARGE_WRITE_SEED_OFFSET, random_large_write_plan),
        (WORKLOAD_SEED_PERIOD, OUT_SEED_OFFSET, random_out_plan),
        (WORKLOAD_SEED_PERIOD, MERGE_SEED_OFFSET, random_merge_plan),
        (WORKLOAD_SEED_PERIOD, SWAP_SEED_OFFSET, random_name_swap_plan),
        (WORKLOAD_SEED_PERIOD, SPLIT_SEED_OFFSET, random_split_plan),
        (KEYED_SEED_PERIOD, KEYED_SEED_OFFSET, random_keyed_plan),
        (WORKLOAD_SEED_PERIOD, REPLACEMENT_SEED_OFFSET, random_replacement_plan),
        (WORKLOAD_SEED_PERIOD, SEARCH_SEED_OFFSET, random_search_plan),
        (WORKLOAD_SEED_PERIOD, QUIESCENT_SEED_OFFSET, random_quiescent_plan),
        (WORKLOAD_SEED_PERIOD, UNIQUE_SEED_OFFSET, random_unique_index_plan),
        (FLOOD_SEED_PERIOD, FLOOD_SEED_OFFSET, random_flood_plan),
        (FILTERED_WRITE_SEED_PERIOD, FILTERED_WRITE_SEED_OFFSET, random_filtered_write_plan),
        (INTERACTIVE_SEED_PERIOD, INTERACTIVE_SEED_OFFSET, random_interactive_plan),
        (INTERACTIVE_SEED_PERIOD, DRIVER_SEED_OFFSET, random_driver_plan),
    ):
        if seed % period == offset:
            return build_plan(random)
    if seed % PERMANENT_FAULT_SEED_PERIOD == 0:
        return replace(random_plan(random), lasting_faults=PERMANENT_FAULTS)
    number, rest = divmod(seed, SCENARIO_SEED_PERIOD)
    return FIXED_SCENARIOS[number % len(FIXED_SCENARIOS)] if rest == SCENARIO_SEED_PERIOD - 1 else random_plan(random)


def random_large_write_plan(random: Random) -> NodeRunPlan:
    """Return a plan with crashes and a few writes whose frames exceed what the log reads or sends at a time."""
    segment_bytes = random.choice((MIB, LOG_SEGMENT_BYTES, LOG_SEGMENT_BYTES))
    return NodeRunPlan(
        node_count=random.choice((1, 3)),
        duration_ns=3_000 * MS,
        election_timeout_ms=300,
        persist_ns=random.choice((1, 15)) * MS,
        segment_bytes=segment_bytes,
        log_bytes_max=random.choice((2, 64)) * segment_bytes,
        flush_bytes=random.choice((4, 32)) * MIB,
        # With the default, the largest documents enter the log in pieces, and no frame exceeds CHUNK_BYTES.
        piece_bytes=random.choice((PIECE_BYTES, CHUNK_BYTES, CHUNK_BYTES)),
        client_count=3,
        key_count=2,
        paddings_bytes=(READ_AHEAD_BYTES, APPEND_BYTES_MAX, CHUNK_BYTES, CHUNK_BYTES, CHUNK_BYTES),
        think_ns=100 * MS,
        fault_interval_ns=400 * MS,
        faults=("crash", "crash_on_write", "crash_on_flush", "crash_twice", "crash_all", "restart", "fail_disk"),
        has_index=False,
        has_collections=False,
    )


def random_out_plan(random: Random) -> NodeRunPlan:
    """Return a plan with `$out` clients. The run and some of its pauses last longer than their leases."""
    return NodeRunPlan(
        duration_ns=14_000 * MS,
        election_timeout_ms=1000,
        heartbeat_interval_ms=200,
        delay_tail_ns=random.choice((0, 0, 100)) * MS,
        client_count=1,
        out_client_count=3,
        has_outs_in_shards=random.random() < 0.5,
        large_out_position=2,
        # A full disk has space only for frames that fit in a segment.
        segment_bytes=MIB,
        log_bytes_max=4 * MIB,
        think_ns=300 * MS,
        fault_interval_ns=random.choice((1_000, 3_000)) * MS,
        faults=("long_pause", *random.sample(FAULTS, 4)),
        has_index=False,
        has_collections=False,
    )


def random_merge_plan(random: Random) -> NodeRunPlan:
    """Return a plan with `$merge` clients. They have no lease to outlast, but must conflict often."""
    return replace(
        random_out_plan(random),
        has_merges=True,
        segment_bytes=NodeRunPlan().segment_bytes,
        log_bytes_max=NodeRunPlan().log_bytes_max,
        duration_ns=6_000 * MS,
        election_timeout_ms=500,
        heartbeat_interval_ms=100,
        think_ns=50 * MS,
        fault_interval_ns=random.choice((400, 1_000)) * MS,
        faults=("break_link", *random.sample(FAULTS, 5)),
    )


def random_replacement_plan(random: Random) -> NodeRunPlan:
    """Return a plan in which nodes join while others leave."""
    return NodeRunPlan(
        client_count=2,
        fault_interval_ns=random.choice((200, 500)) * MS,
        faults=("leave_and_join", "leave_and_join", "leave", "crash", *random.sample(FAULTS, 2)),
        has_index=False,
        has_collections=False,
    )


def random_search_plan(random: Random) -> NodeRunPlan:
    """Return a plan with a search index. The log is short, so that a node that was down needs a snapshot."""
    return NodeRunPlan(
        heartbeat_interval_ms=100,
        segment_bytes=16 * KIB,
        log_bytes_max=32 * KIB,
        flush_bytes=random.choice((4, 16)) * KIB,
        client_count=1,
        search_client_count=4,
        fault_interval_ns=random.choice((500, 1_200)) * MS,
        faults=("isolate_leader", "crash", *random.sample(SNAPSHOT_FAULTS, 3)),
        has_index=False,
        has_collections=False,
    )


def random_flood_plan(random: Random) -> NodeRunPlan:
    """Return a plan in which one of two databases is flooded, and one node is overloaded."""
    return NodeRunPlan(
        node_count=random.choice((1, 3, 3, 4)),
        duration_ns=4_000 * MS,
        heartbeat_interval_ms=100,
        is_shuffling=random.random() < 0.6,
        persist_ns=random.choice((1, 4, 15)) * MS,
        flush_bytes=random.choice((16 * KIB, 32 * MIB)),
        client_count=3,
        flood_client_count=6,
        floods_main_database=random.random() < 0.5,
        neighbour_shard_count=random.choice((1, 2)),
        fault_interval_ns=random.choice((500, 1_200)) * MS,
        faults=tuple(random.sample(FAULTS, 6)),
        has_overload=True,
    )


def random_quiescent_plan(random: Random) -> NodeRunPlan:
    """Return a plan with so few requests that most faults hit quiescent or nearly quiescent groups."""
    choice, plan = random.choice, random_plan(random)
    return replace(
        plan,
        quiesce_after_ms=choice((1, 100, 300)),
        duration_ns=2 * plan.duration_ns,
        think_ns=choice((1_000, 3_000)) * MS,
        fault_interval_ns=choice((500, 1_500)) * MS,
        lasting_faults=choice(((), PERMANENT_FAULTS)),
        old_count=0,
    )


def random_unique_index_plan(random: Random) -> NodeRunPlan:
    """Return a plan with clients that compete for the values of a unique index, and with reordered messages."""
    return NodeRunPlan(
        node_count=random.choice((3, 3, 4)),
        heartbeat_interval_ms=100,
        delay_ns=random.choice((2, 10)) * MS,
        delay_tail_ns=random.choice((0, 100)) * MS,
        client_count=1,
        unique_client_count=6,
        think_ns=20 * MS,
        fault_interval_ns=random.choice((600, 1_200)) * MS,
        faults=("isolate_leader", "crash", *random.sample(FAULTS, 3)),
        has_index=False,
        has_collections=False,
    )


def random_filtered_write_plan(random: Random) -> NodeRunPlan:
    """Return a plan with clients that compete with upserts and sorted updates, and with reordered messages."""
    return replace(
        random_unique_index_plan(random),
        unique_client_count=0,
        filtered_write_client_count=6,
        has_filtered_writes_in_shards=random.random() < 0.5,
    )


def random_split_plan(random: Random) -> NodeRunPlan:
    """Return a plan with a database that is split repeatedly."""
    return NodeRunPlan(
        node_count=random.choice((3, 3, 5)),
        duration_ns=4_000 * MS,
        heartbeat_interval_ms=100,
        delay_tail_ns=random.choice((0, 0, 100)) * MS,
        client_count=1,
        split_counts=random.choice(((1, 2, 3), (1, 3, 2), (2, 4, 2), (2, 3, 2))),
        turn_client_count=3,
        think_ns=100 * MS,
        timeout_ns=3_500 * MS,
        deadline_ms=3_000,
        fault_interval_ns=random.choice((400, 1_000)) * MS,
        faults=("miss_catalog", "isolate_leader", "crash", "join", *random.sample(FAULTS, 3)),
        has_index=False,
        has_collections=False,
    )


def random_keyed_plan(random: Random) -> NodeRunPlan:
    """Return a plan with splits of collections that have a shard key, or get one meanwhile."""
    plan = replace(random_split_plan(random), keyed_client_count=10, turn_client_count=0)
    return replace(plan, has_local_unique_index=random.random() < 0.5)


def random_interactive_plan(random: Random) -> NodeRunPlan:
    """Return a plan with projected reads and read-only transactions. In half of them, their database is split."""
    plan = replace(random_split_plan(random), interactive_list_client_count=4)
    return (
        plan if random.random() < 0.5 else replace(plan, split_counts=(), has_interactive_shards=random.random() < 0.5)
    )


def random_driver_plan(random: Random) -> NodeRunPlan:
    """Return a plan with splits and drivers' transactions, at either isolation level. They need the extra `mongo`."""
    setting, concern = random.choice(
        (("snapshot", None), ("snapshot", None), ("serializable", None), ("snapshot", "linearizable"))
    )
    plan = replace(random_split_plan(random), mongo_isolation=setting, driver_read_concern=concern)
    return replace(plan, driver_client_count=5 if find_spec("bson") else 0)


def random_name_swap_plan(random: Random) -> NodeRunPlan:
    """Return a plan with databases that take turns holding one name. Requests wait long enough to see several."""
    return NodeRunPlan(
        node_count=random.choice((3, 3, 5)),
        heartbeat_interval_ms=100,
        delay_tail_ns=random.choice((0, 0, 100, 400)) * MS,
        client_count=1,
        swapped_shard_counts=random.choice(((1, 1), (1, 2), (2, 2))),
        think_ns=100 * MS,
        timeout_ns=3_500 * MS,
        deadline_ms=3_000,
        fault_interval_ns=random.choice((400, 1_000)) * MS,
        faults=("miss_catalog", "miss_catalog", "isolate_leader", "pause", *random.sample(FAULTS, 2)),
        has_index=False,
        has_collections=False,
    )


def random_region_plan(random: Random) -> NodeRunPlan:
    """Return a plan with faults of whole regions, in which the placements of databases change."""
    choice, layout = random.choice, random.choice(REGION_LAYOUTS)
    is_small_log = random.random() < 0.5
    # Only `replace_in_region` changes the members, so that every placement can still be met.
    node_faults = [fault for fault in FAULTS if fault not in ("join", "leave")]
    plan = NodeRunPlan(
        node_count=len(layout),
        localities=tuple((locality.partition("/")[0], locality.partition("/")[2]) for locality in layout),
        duration_ns=choice((5_000, 8_000)) * MS,
        election_timeout_ms=choice((500, 1000)),
        heartbeat_interval_ms=150,
        delay_ns=MS,
        delay_tail_ns=choice((0, 0, 100)) * MS,
        drop=choice((0.0, 0.0, 0.02)),
        segment_bytes=8 * KIB if is_small_log else 64 * KIB,
        log_bytes_max=16 * KIB if is_small_log else MIB,
        flush_bytes=KIB if is_small_log else 32 * MIB,
        padding_bytes=200 if is_small_log else 0,
        client_count=3,
        think_ns=150 * MS,
        timeout_ns=2_000 * MS,
        fault_interval_ns=choice((500, 1_000)) * MS,
        faults=(*["change_placement"] * 3, *random.sample(REGION_FAULTS, 3), random.choice(node_faults)),
        lasting_faults=choice(((), ("cut_from_one",), ("dead_region",))),
        has_index=False,
        has_collections=False,
    )
    return choice(
        (
            replace(plan, list_client_count=2),
            replace(plan, reader_count=2),
            replace(plan, quiesce_after_ms=choice((1, 300)), think_ns=1_000 * MS),
            replace(plan, client_count=1, shard_client_count=2, shard_list_client_count=1, shard_reader_count=1),
            replace(
                plan, client_count=1, split_counts=(1, 2, 3), think_ns=900 * MS, timeout_ns=3_500 * MS, deadline_ms=3000
            ),
        )
    )


def random_plan(random: Random) -> NodeRunPlan:
    """Return a general random plan."""
    choice = random.choice
    is_small_log = random.random() < 0.5
    faults = SNAPSHOT_FAULTS if is_small_log and random.random() < 0.5 else FAULTS
    node_count = choice((1, 3, 4, 5)) if random.random() < 0.5 else 3
    plan = NodeRunPlan(
        node_count=node_count,
        duration_ns=choice((3_000, 6_000, 8_000)) * MS,
        election_timeout_ms=choice((300, 500, 1000)),
        clock_rate_error=choice((0.0, 0.01)),
        clock_read_ns=choice((0, 0, 1_000, 100_000)),
        leases_enabled=random.random() < 0.8,
        is_shuffling=random.random() < 0.6,
        delay_ns=choice((1, 2, 10)) * MS,
        delay_tail_ns=choice((0, 0, 100, 400)) * MS,
        drop=choice((0.0, 0.0, 0.02, 0.1)),
        persist_ns=choice((1, 4, 15)) * MS,
        segment_bytes=choice((8, 16)) * KIB if is_small_log else 64 * KIB,
        log_bytes_max=16 * KIB if is_small_log else MIB,
        flush_bytes=choice((1, 4)) * KIB if is_small_log else choice((16 * KIB, 32 * MIB)),
        cache_bytes_max=choice((1, 64 * KIB)),
        client_count=choice(CLIENT_COUNTS),
        key_count=choice((1, 3, 6)),
        padding_bytes=choice((0, 200)) if is_small_log else 0,
        think_ns=choice((10, 40, 100)) * MS,
        timeout_ns=choice((200, 800, 2000)) * MS,
        attempts_max=choice((1, 6)),
        levels=tuple(level for level in CONSISTENCY_LEVELS if random.random() < 0.7) or CONSISTENCY_LEVELS,
        fault_interval_ns=choice((250, 500, 1200)) * MS,
        faults=tuple(fault for fault in faults if random.random() < 0.5),
        has_index=random.random() < 0.6,
        has_collections=random.random() < 0.5,
        old_count=choice((0, 0, 1, node_count)),
    )
    plan = replace(plan, list_client_count=3 if plan.client_count == min(CLIENT_COUNTS) else 0)
    plan = replace(plan, reader_count=choice((0, 0, 3)))
    has_shards = plan.client_count == max(CLIENT_COUNTS) and not plan.reader_count and plan.node_count > 1
    return replace(plan, shard_client_count=2, shard_list_client_count=2, shard_reader_count=1) if has_shards else plan
