"""Checks the clients' history at the end of a run (invariant I13)."""

from __future__ import annotations

from raftdoc.raft.invariants import require
from raftdoc.simulation.checkers.feeds import check_feeds
from raftdoc.simulation.checkers.filtered_writes import HISTORY_KEYS as FILTERED_WRITE_KEYS
from raftdoc.simulation.checkers.filtered_writes import check_filtered_writes
from raftdoc.simulation.checkers.linearizability import SearchLimits, check_linearizability
from raftdoc.simulation.checkers.list_append import check_list_append
from raftdoc.simulation.checkers.models import REGISTER_MODEL
from raftdoc.simulation.checkers.outputs import check_outputs
from raftdoc.simulation.checkers.resolution import apply_resolution, resolve_writes
from raftdoc.simulation.checkers.sanity import check_sanity
from raftdoc.simulation.checkers.sessions import check_sessions
from raftdoc.simulation.checkers.sets import check_counter
from raftdoc.simulation.checkers.swaps import check_swaps
from raftdoc.simulation.checkers.unique import check_unique
from raftdoc.simulation.checkers.verdict import CheckVerdict
from raftdoc.simulation.checkers.witness import check_witness
from raftdoc.simulation.history import Operation, RaftPosition, events_to_operations
from raftdoc.simulation.nodes.clients import COUNTER_ID, session_of_process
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

WEAK_READ_OPERATIONS = frozenset(("stale-get", "min-get"))
SEARCH_LIMITS = SearchLimits(configurations_max=200_000, steps_max=2_000_000)


def check_history(world: World) -> None:
    """Check the history of a finished world.

    Raises:
        InvariantBroken: I13 does not hold, or a checker could not decide.
    """
    events = world.recorder.events
    if world.readers:
        world.ledger.check()
    history = events_to_operations(events)
    resolution = resolve_writes(history, _effects_to_resolve(world))
    registers = [
        operation
        for operation in history
        if operation.key
        not in {
            COUNTER_ID,
            LISTS_COLLECTION,
            DUTY_COLLECTION,
            PRIVATE_HISTORY_KEY,
            REPORT_COLLECTION,
            SHARED_NAME,
            UNIQUE_COLLECTION,
            *FILTERED_WRITE_KEYS,
        }
    ]
    strong = [operation for operation in registers if operation.f not in WEAK_READ_OPERATIONS]
    counted = [operation for operation in history if operation.key == COUNTER_ID]
    reports = (
        resolution.report,
        check_witness(registers, REGISTER_MODEL, placed=resolution.placed, stale_reads=WEAK_READ_OPERATIONS),
        check_linearizability(apply_resolution(strong, resolution), REGISTER_MODEL, SEARCH_LIMITS),
        check_counter(counted),
        check_list_append(history),
        check_outputs(history),
        check_swaps(history),
        check_unique(history),
        check_filtered_writes(history, SEARCH_LIMITS),
        check_feeds(world.ledger.changes, [reading for reader in world.readers for reading in reader.readings]),
        *[check_feeds(ledger.changes, [one]) for reader in world.shard_readers for ledger, one in reader.transcripts()],
        check_sessions(history, _session_of),
        check_sanity(events, ok_min={"get": 1}),
    )
    world.counts["unknown_applied"] += resolution.applied_count
    world.counts["unknown_never"] += resolution.never_count
    for report in reports:
        require(
            report.verdict is CheckVerdict.OK, f"I13: {report.checker}: {report.verdict.value}", *report.details[:3]
        )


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
        if key in made or key.partition(DERIVED_KEY_SEPARATOR)[0] in sent:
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


def _session_of(operation: Operation) -> object:
    return None if operation.f == "stale-get" else session_of_process(operation.process)
