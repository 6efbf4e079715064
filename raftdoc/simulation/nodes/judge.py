"""Runs the shared checkers of `simulation.judge`, and the checkers of this level's workloads."""

from __future__ import annotations

from functools import partial

from raftdoc.raft.invariants import require
from raftdoc.simulation.checkers.feeds import check_feeds
from raftdoc.simulation.checkers.filtered_writes import HISTORY_KEYS as FILTERED_WRITE_KEYS
from raftdoc.simulation.checkers.filtered_writes import check_filtered_writes
from raftdoc.simulation.checkers.list_append import check_list_append, check_queries, check_snapshot_isolation
from raftdoc.simulation.checkers.outputs import check_outputs
from raftdoc.simulation.checkers.sets import check_counter
from raftdoc.simulation.checkers.shard_keys import KEYED_OPERATIONS, check_shard_keys
from raftdoc.simulation.checkers.swaps import check_swaps
from raftdoc.simulation.checkers.unique import check_unique
from raftdoc.simulation.checkers.verdict import CheckReport
from raftdoc.simulation.history import Operation, RaftPosition
from raftdoc.simulation.judge import SEARCH_LIMITS, check_history
from raftdoc.simulation.nodes.clients import COUNTER_ID
from raftdoc.simulation.nodes.duty import DUTY_COLLECTION
from raftdoc.simulation.nodes.filtered_writes import FilteredWriteClient
from raftdoc.simulation.nodes.lists import LISTS_COLLECTION
from raftdoc.simulation.nodes.outputs import REPORT_COLLECTION, OutStageClient
from raftdoc.simulation.nodes.searches import SearchClient
from raftdoc.simulation.nodes.shards import PRIVATE_HISTORY_KEY
from raftdoc.simulation.nodes.swaps import SHARED_NAME, DatabaseSetupClient, SwapClient
from raftdoc.simulation.nodes.turns import TurnClient
from raftdoc.simulation.nodes.unique import UNIQUE_COLLECTION, UniqueClient
from raftdoc.simulation.nodes.world import World
from raftdoc.statemachine.idempotency.records import DERIVED_KEY_SEPARATOR
from raftdoc.statemachine.idempotency.sessions import SESSION_PREFIX

NON_REGISTER_KEYS = {
    COUNTER_ID,
    LISTS_COLLECTION,
    DUTY_COLLECTION,
    PRIVATE_HISTORY_KEY,
    REPORT_COLLECTION,
    SHARED_NAME,
    UNIQUE_COLLECTION,
    *FILTERED_WRITE_KEYS,
}


def check_world(world: World) -> None:
    """Check the history of a finished world. Raises like `check_history`."""
    if world.readers:
        world.ledger.check()
    effects, check_others = _effects_to_resolve(world), partial(_check_workloads, world)
    events = world.recorder.events
    other_keys = NON_REGISTER_KEYS | {str(event.key) for event in events if event.f in KEYED_OPERATIONS}
    check_history(events, effects, world.counts, other_keys=other_keys, check_others=check_others)


def _check_workloads(world: World, history: list[Operation]) -> list[CheckReport]:
    plan = world.plan
    allows_write_skew = plan.driver_client_count and plan.mongo_isolation == "snapshot" and not plan.driver_read_concern
    return [
        check_counter([operation for operation in history if operation.key == COUNTER_ID]),
        (check_snapshot_isolation if allows_write_skew else check_list_append)(history),
        check_queries(history, allows_write_skew=bool(allows_write_skew)),
        check_outputs(history),
        check_swaps(history),
        check_unique(history),
        check_filtered_writes(history, SEARCH_LIMITS),
        check_shard_keys(history, SEARCH_LIMITS),
        check_feeds(world.ledger.changes, [reading for reader in world.readers for reading in reader.readings]),
        *[check_feeds(ledger.changes, [one]) for reader in world.shard_readers for ledger, one in reader.transcripts()],
    ]


def _effects_to_resolve(world: World) -> dict[str, list[RaftPosition]]:
    """Return the effects of all keys, except those of multi-step requests, which the history does not name.

    Raises:
        InvariantBroken: a step of such a request took effect twice.
    """
    senders = [
        client
        for client in world.clients
        if isinstance(
            client,
            OutStageClient
            | SwapClient
            | DatabaseSetupClient
            | SearchClient
            | UniqueClient
            | FilteredWriteClient
            | TurnClient,
        )
    ]
    sent = {key for client in senders for key in client.idempotency_keys}
    # Only these clients send writes without a key, for which a node generates one. So does a read refresh in shards.
    made = world.watch.node_keys if senders or world.plan.has_interactive_shards else set()
    effects = {}
    for key, positions in world.watch.effects.items():
        if world.plan.driver_client_count and key.startswith(SESSION_PREFIX):
            # The checker of lists finds a commit that was lost or applied twice.
            continue
        # The steps of a driver's session have another separator: see `database.updates.targets.step_key`.
        if key in made or key.partition(DERIVED_KEY_SEPARATOR)[0].partition("/pin")[0] in sent:
            # The shards of a database apply their shares of a bulk write under the same key. `check_swaps` and
            # `check_outputs` count what they wrote.
            is_staged = key in made and world.plan.has_outs_in_shards and not world.plan.has_merges
            is_once = (
                len(positions) == 1 or is_staged or bool(world.plan.swapped_shard_counts or world.plan.split_counts)
            )
            require(is_once, "I13: a step of a pipeline took effect twice", key, positions)
        else:
            effects[key] = positions
    return effects
