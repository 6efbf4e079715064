"""Injected bugs for mutation testing of the simulator, and the number of seeds needed to find each.

A fault is a source patch (module, exact old text, new text), which is applied while fresh copies of all product modules
are imported. So the product needs no test switches. Old text that does not occur exactly once raises an error. Faults
in the Raft core are defined by the core's own tests, and are referenced here by name.

    python -m tests.simulation.mutants [SEEDS] [NAME ...]      prints which rule finds each fault
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from time import process_time

from tests.raft.edge_mutants import EDGE_MUTANTS
from tests.raft.mutants import MUTANTS as CORE_MUTANTS

from .edge_faults import EDGES
from .planting import InjectedBug, find_first_failing_seed
from .quiescence_faults import QUIESCENCE
from .region_faults import REGION_FAULTS
from .search_faults import SEARCH_FAULTS
from .shard_key_faults import SHARD_KEY_FAULTS
from .snapshot_faults import SNAPSHOT_FAULTS

CORE = (
    "a lease without the clock check",
    "a lease from the time of the reply",
    "a lease kept after a transfer (L1)",
    "no vote refusal after boot (L3)",
    "no vote refusal while a leader is heard",
    "a lease kept by a clock that slept (L4)",
    "no new promise by a clock that jumped (L4)",
    "the commit of an older term by counting",
    "a vote that is not persisted",
    "an append acknowledged before its fsync (P1)",
    "a vote request before persist (P3)",
    "two votes in a term",
    "a vote for a log that is behind",
    "the leader's own log counted before its fsync (P2)",
    "apply before it is durable here (P7)",
    "no truncation of a conflict",
    "truncation of matching entries",
    "a commit that is not clamped to what was verified",
    "a configuration in force only at commit",
    "a single-level rollback of configurations",
    "a joint configuration left before it is committed",
    "voters changed without a joint configuration",
    "a quorum off by one",
    "ReadIndex on a round in flight",
    "ReadIndex before the no-op",
    "a read answered without a round",
    "a stale reply of an earlier life accepted",
    "a snapshot without its configuration",
    "a snapshot older than commit installed",
)
"""The names of the faults in the Raft core."""

ELSEWHERE = (
    InjectedBug(
        "applied index outside the batch (P8)",
        "raftdoc.statemachine.applier",
        "            self._state.engine.write(staged.changes)\n",
        "            state = staged.keys.meta('state')\n"
        "            self._state.engine.write({key: value for key, value in staged.changes.items() if key != state})\n"
        "            self._state.engine.write({state: staged.changes[state]})\n",
    ),
    InjectedBug(
        "log let go above what is durably applied (P8)",
        "raftdoc.simulation.consensus.host",
        "        self.disk_model.engine.flush()\n        replica.durable_applied_index",
        "        replica.durable_applied_index",
    ),
    InjectedBug(
        "no memory of idempotency keys",
        "raftdoc.statemachine.idempotency.records",
        "        stored = staged.get(record_key)\n        if stored is not None:",
        "        stored = staged.get(record_key)\n        if stored is not None and False:",
    ),
    InjectedBug(
        "idempotency keys lost in snapshots",
        "raftdoc.storage.snapshot",
        "            rest = key[KEY_SCOPE_BYTES:]\n",
        "            rest = key[KEY_SCOPE_BYTES:]\n            if rest[0] >= 0x40:\n                continue\n",
    ),
    InjectedBug(
        "idempotency keys expire by the local clock",
        "raftdoc.statemachine.idempotency.records",
        "is_expired = oldest.expires_ms <= staged.time_ms",
        "is_expired = oldest.expires_ms <= __import__('time').time_ns() // 1_000_000",
    ),
    InjectedBug(
        "proposals resolved at truncation",
        "raftdoc.node.proposals",
        'OutcomeUnknown("a new leader replaced the entry on this node; another node may still have it")',
        "NotLeader(self.group, None)",
    ),
    InjectedBug(
        "apply that asks the local clock",
        "raftdoc.statemachine.staging",
        "max(progress.log_time_ms, entry.time_ms)",
        "max(progress.log_time_ms, __import__('time').time_ns() // 1000)",
    ),
    InjectedBug(
        "apply that depends on the order of a set",
        "raftdoc.statemachine.staging",
        "make_revision(Index(self.index + self.revisions_begin + self.revisions_above), self.ordinal)",
        "make_revision(Index(self.index), self.ordinal + next(iter({object()})).__hash__() % 2)",
    ),
    InjectedBug(
        "a torn tail read as data",
        "raftdoc.storage.log.frames",
        "    return bool(checksum == xxh3_64_intdigest(view[HEADER_BYTES:], seed))",
        "    return bool(checksum or seed)",
    ),
)
"""Faults outside the Raft core. Some are in the simulator's host, which stands in for the node."""


OVER_SHARDS = "simulation/test_nodes.py::test_sharded_databases_keep_every_invariant"
"""A test with sharded databases, which few of the randomly drawn plans have."""

NODES = (
    InjectedBug(
        "a read on the leader that does not ask the lease",
        "raftdoc.database.reads.documents",
        "not replica.can_serve_lease_read(self._now_ns())",
        "not replica.is_leader or replica.machine.applied_index < replica.core.commit_index",
    ),
    InjectedBug(
        "a read that does not wait for what it needs to be applied",
        "raftdoc.node.node",
        "if replica.machine.applied_index >= index:",
        "if replica.core.commit_index >= index:",
        test="database/test_database.py::test_a_new_leader_serves_no_reads_until_it_has_applied_acknowledged_writes",
    ),
    InjectedBug(
        "reads answered when their entries are committed, not applied",
        "raftdoc.node.replica",
        "        if ready.reads:\n            self.reads.on_applied(self.machine.applied_index)\n",
        "        if ready.reads:\n            self.reads.on_applied(self.core.commit_index)\n",
    ),
    InjectedBug(
        "a read that does not wait for the index it names",
        "raftdoc.database.reads.documents",
        "                await self._wait_for_session(request, other, index)\n",
        "                pass\n",
    ),
    InjectedBug(
        "forwarded writes said not to have happened when the link breaks",
        "raftdoc.node.forwarding",
        'OutcomeUnknown(f"the link to {peer} broke after the write was sent")',
        "NotLeader(GroupId(1), None)",
    ),
    InjectedBug(
        "proposals resolved at truncation, in whole nodes",
        "raftdoc.node.proposals",
        'OutcomeUnknown("a new leader replaced the entry on this node; another node may still have it")',
        "NotLeader(self.group, None)",
    ),
    InjectedBug(
        "a retry that fails hides that the attempt before is unknown",
        "raftdoc.routing.router",
        'if is_unknown and error.outcome != "unknown":',
        "if False:",
    ),
    InjectedBug(
        "what is applied during a flush counted as flushed",
        "raftdoc.node.maintenance",
        "        applied = self._applied_indexes()\n        await self._flush_engine()\n",
        "        await self._flush_engine()\n        applied = self._applied_indexes()\n",
    ),
    InjectedBug(
        "an install that does not wait for the flush of its state",
        "raftdoc.node.maintenance",
        "        return asyncio.ensure_future(self._flush_engine())\n",
        "        return asyncio.ensure_future(asyncio.sleep(0))\n",
    ),
    InjectedBug(
        "an index that keeps what was deleted",
        "raftdoc.statemachine.indexes.records",
        "removed[1])\n            changes[key] = None\n",
        "removed[1])\n",
    ),
    InjectedBug(
        "a node that has caught up is never let in",
        "raftdoc.cluster.members.replica_scheduler",
        "if state.fitness.get(node.id) == CAUGHT_UP and node.is_alive:",
        "if state.fitness.get(node.id) == CAUGHT_UP and not node.is_alive:",
    ),
    InjectedBug(
        "what is new proposed while an older node is there",
        "raftdoc.node.replica",
        "encode_batch(self.proposals.entry_commands(proposals), level)",
        "encode_batch(self.proposals.entry_commands(proposals))",
    ),
    InjectedBug(
        "checks of a transaction that nobody judges",
        "raftdoc.statemachine.transactions.handlers",
        "time_ms=staged.time_ms) if failed else None",
        "time_ms=staged.time_ms) if False else None",
    ),
    InjectedBug(
        "a check of what a filter finds that sees no phantoms",
        "raftdoc.statemachine.changes.since",
        "documents = parse_documents(change.old, change.document)",
        "documents = parse_documents(change.old)",
    ),
    InjectedBug(
        "a check of what a filter finds, from the commit on",
        "raftdoc.statemachine.transactions.handlers",
        "dict(argument).get(staged.keys.group)",
        "staged.index - 1",
    ),
    InjectedBug(
        "a check of what a filter finds that misses its own entry",
        "raftdoc.statemachine.changes.since",
        "    for key in sorted([key for key in staged.changes if start <= key < stop]):\n",
        "    for key in ():\n",
    ),
    InjectedBug(
        "a check of what a filter finds over a log that began later",
        "raftdoc.statemachine.changes.since",
        "    return log.first <= after and (not with_old or (log.first_old is not None and log.first_old <= after))\n",
        "    return log.first_old is not None\n",
    ),
    InjectedBug(
        "a feed that goes on from revisions, not positions",
        "raftdoc.database.changes.batches",
        "        FeedPosition(change.position, watermark, change.time_ms),\n        change.collection,",
        "        FeedPosition(change.revision or change.position, watermark),\n        change.collection,",
    ),
    InjectedBug(
        "a feed that does not look whether its changes are still there",
        "raftdoc.statemachine.changes.log",
        "        if after < self.first_position:\n",
        "        if after < 0:\n",
    ),
    InjectedBug(
        "a feed that is told again what it read by itself",
        "raftdoc.database.changes.tail",
        "if batch is not None and waiter.start > after:",
        "if batch is not None and waiter.start < 0:",
    ),
    InjectedBug(
        "a feed that misses changes of documents it has told",
        "raftdoc.database.changes.batches",
        "is_to_come = key > watermark",
        "is_to_come = key >= watermark",
    ),
    InjectedBug(
        "a snapshot that tells no removals above its watermark",
        "raftdoc.database.changes.batches",
        "(not is_to_come or operation in OPERATIONS_ABOVE_WATERMARK)",
        "not is_to_come",
        test="database/changes/test_older_tokens.py",
    ),
    InjectedBug(
        "a feed that does not say what enters its filter",
        "raftdoc.database.changes.scope",
        'return operation if change.old is None or self.matches_filter(change.old, parse) else "enter"',
        "return operation",
    ),
    InjectedBug(
        "a part that denies documents of others",
        "raftdoc.statemachine.database_machine",
        "            self._check_serves_document(state.service, found, id_key, routes)\n",
        "            pass\n",
        test=OVER_SHARDS,
    ),
    InjectedBug(
        "a part that is made like an earlier home",
        "raftdoc.statemachine.shards.handlers",
        "    if (command.epoch, command.as_of) < (service.epoch, service.aligned):\n",
        "    if False:\n",
        test="statemachine/shards/test_shards.py::test_a_late_alignment_does_not_bring_back_a_dropped_collection",
    ),
    InjectedBug(
        "a part that answers a query as of an earlier state",
        "raftdoc.database.shards.queries",
        "RequestReport(), request.consistency, ",
        'RequestReport(), "stale", ',
        test="database/shards/test_shards.py::test_a_query_waits_for_a_shard_that_lags_on_its_node",
    ),
    InjectedBug(
        "collections said to be dropped before every part has done it",
        "raftdoc.database.writes.writes",
        "                await self._primary.propagate_to_shards(record, request.deadline_ns)\n",
        "                pass\n",
        test=OVER_SHARDS,
    ),
    InjectedBug(
        "changes lost in snapshots",
        "raftdoc.storage.snapshot",
        "            rest = key[KEY_SCOPE_BYTES:]\n",
        "            rest = key[KEY_SCOPE_BYTES:]\n            if rest[0] == 0x30:\n                continue\n",
    ),
    InjectedBug(
        "a node with a wrong clock that never campaigns",
        "raftdoc.node.replica",
        "may_campaign and core.is_campaign_overdue(now_ns)",
        "False",
    ),
    InjectedBug(
        "a leader that does not notice that its disk hangs",
        "raftdoc.node.replica",
        "core.on_disk_stalled(verdict.stall_changed, now_ns)",
        "pass",
    ),
    InjectedBug(
        "a relay that forwards nothing",
        "raftdoc.node.relays",
        "self._send(message.target, CATALOG_GROUP, message)",
        "pass",
    ),
    InjectedBug(
        "a large frame behind another one read in part",
        "raftdoc.storage.log.recovery",
        "if header.end_offset > base + len(data):",
        "if header.end_offset > base + len(data) and base < offset:",
    ),
    InjectedBug(
        "a large $out that switches to a partial result",
        "raftdoc.database.outputs.switching",
        "self._progress.build_step_request(), name, items)",
        "self._progress.build_step_request(), name, items[:-1])",
    ),
)
"""Faults in the coordination of a node's tasks and in the database layer. Only whole-node simulation runs this code."""


def all_mutations() -> tuple[InjectedBug, ...]:
    """Return all faults, starting with those in the Raft core."""
    known = {mutant.name: mutant for mutant in CORE_MUTANTS}
    core = [*(known[name] for name in CORE), *EDGE_MUTANTS]
    of_core = [InjectedBug(one.name, f"raftdoc.raft.{one.module}", one.old, one.new) for one in core]
    nodes = [one._replace(level="nodes") for one in NODES]
    return (
        *of_core,
        *ELSEWHERE,
        *nodes,
        *QUIESCENCE,
        *EDGES,
        *SEARCH_FAULTS,
        *REGION_FAULTS,
        *SHARD_KEY_FAULTS,
        *SNAPSHOT_FAULTS,
    )


def main(arguments: Sequence[str]) -> None:
    """Print a table with each fault, the seeds needed to find it, the first violation, and the time taken."""
    seeds = range(int(arguments[0]) if arguments else 2000)
    names = arguments[1:]
    print("| fault | seeds | what breaks first | s |\n|---|---|---|---|")  # noqa: T201
    for fault in all_mutations():
        if names and fault.name not in names:
            continue
        start = process_time()
        caught = find_first_failing_seed(fault, seeds)
        seconds = process_time() - start
        found = f"none of {len(seeds)}" if caught is None else str(caught.seed + 1)
        verdict = "" if caught is None else caught.verdict.replace("|", " ")[:60]
        print(f"| {fault.name} | {found} | {verdict} | {seconds:.1f} |", flush=True)  # noqa: T201


if __name__ == "__main__":
    main(sys.argv[1:])
