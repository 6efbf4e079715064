"""Planted bugs for cross-shard transactions. Each breaks one rule, and `sharded_world` must detect it."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from typing import NamedTuple

from tests.support.planting import SourcePatch, import_with_patch

WORLD = "tests.database.sharded_world"
COORDINATOR = "raftdoc.database.transactions.coordinator"
SETTLER = "raftdoc.database.transactions.intent_resolver"
READING = "raftdoc.database.transactions.reading"
LOCKS = "raftdoc.statemachine.transactions.locks"
PREPARE = "raftdoc.statemachine.transactions.prepare"
DECIDE = "raftdoc.statemachine.transactions.decide"


class PlantedTransactionBug(NamedTuple):
    name: str
    piece: SourcePatch
    seed: int = 0
    """The seed to try first. It exposed the bug when this was written, and each seed takes about a second."""


FAULTS = (
    PlantedTransactionBug(
        "a commit is forgotten before all groups have finished it",
        SourcePatch(SETTLER, "deadline_ns) for group in groups])\n", "deadline_ns) for group in groups[:1]])\n"),
        seed=10,
    ),
    PlantedTransactionBug(
        "an ended transaction is forgotten before its time is over",
        SourcePatch(LOCKS, "staged.time_ms.to_bytes(DEADLINE", "(1 << 62).to_bytes(DEADLINE"),
        seed=11,
    ),
    PlantedTransactionBug(
        "no tombstone remains of a finished transaction",
        SourcePatch(
            PREPARE,
            "        progress.prepared_count -= 1\n        record_ended(target, id, is_committed=is_committed)\n",
            "        progress.prepared_count -= 1\n",
        ),
        seed=6,
    ),
    PlantedTransactionBug(
        "a refusal is answered without asking the home group for the key",
        SourcePatch(
            COORDINATOR,
            "                _check_decided(refused)\n",
            "                _check_decided(refused)\n                return TwoPhaseDecision(refused, {})\n",
        ),
        seed=3,
    ),
    PlantedTransactionBug(
        "a lock is released by time",
        SourcePatch(
            SETTLER,
            "    decision = await ask(primary, commands.resolve(id), deadline_ns)\n",
            "    decision = await ask(group, commands.finish(id, is_committed=False), deadline_ns)\n",
        ),
    ),
    PlantedTransactionBug(
        "a question leaves the transaction undecided and calls it aborted",
        SourcePatch(DECIDE, "        record_ended(target, id, is_committed=False)\n", "        pass\n"),
    ),
    PlantedTransactionBug(
        "a commit after its time",
        SourcePatch(PREPARE, "    return staged.time_ms > deadline_ms(id) or staged.get(", "    return staged.get("),
        seed=15,
    ),
    PlantedTransactionBug(
        "a read passes over a lock",
        SourcePatch(READING, "    decisions = await question(waiting)\n", "    return frozenset()\n"),
        seed=7,
    ),
    PlantedTransactionBug(
        "a single write passes over a lock",
        SourcePatch(
            LOCKS,
            "        if lock is not None:\n            raise _build_locked_error(target, lock.holders[0])\n    watched",
            "    watched",
        ),
    ),
    PlantedTransactionBug(
        "conditions about a collection are not held",
        SourcePatch(LOCKS, "    if not staged.progress.condition_count:\n", "    if True:\n"),
        seed=15,
    ),
    PlantedTransactionBug(
        "conditions are not judged by what is already prepared",
        SourcePatch(PREPARE, "        validate_against_locks(target, command)\n", "        pass\n"),
    ),
    PlantedTransactionBug(
        "a repeated commit is done again",
        SourcePatch(
            "raftdoc.statemachine.idempotency.records",
            "        stored = staged.get(record_key)\n        if stored is not None:",
            "        stored = staged.get(record_key)\n        if stored is not None and False:",
        ),
        seed=10,
    ),
)


def find_failing_seed(fault: PlantedTransactionBug, seeds: Sequence[int]) -> tuple[int, str] | None:
    """Return the first seed that fails with the bug planted, and the violation that it found."""
    with import_with_patch(fault.piece, lambda name: name == WORLD or name.startswith("raftdoc.")):
        make = import_module(WORLD).TransactionSimulation
        for seed in seeds:
            try:
                wrong = make(seed).run()
            except AssertionError as error:
                wrong = f"an assertion: {error}"
            if wrong is not None:
                return seed, wrong
    return None
