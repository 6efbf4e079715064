"""The code that guards data, the tests that face its mutants, and the mutants that change nothing."""

from __future__ import annotations

from pathlib import Path

MODULES = (
    # Rights and row filters
    "raftdoc.access.caller",
    "raftdoc.access.grants",
    "raftdoc.access.passwords",
    "raftdoc.access.rights",
    "raftdoc.access.roles",
    "raftdoc.access.scram",
    "raftdoc.access.staging",
    "raftdoc.access.tokens",
    "raftdoc.database.access.permits",
    # Locks and two-phase commit
    "raftdoc.statemachine.locks",
    "raftdoc.statemachine.prepare_commands",
    "raftdoc.statemachine.decide_commands",
    "raftdoc.database.transactions.coordinator",
    "raftdoc.database.transactions.settler",
    # Consistent snapshots over shards
    "raftdoc.database.cuts.cuts",
    "raftdoc.database.cuts.holds",
    "raftdoc.database.cuts.pins",
    # Feed tokens
    "raftdoc.database.feeds.token",
    # Backup chains
    "raftdoc.backup.chains",
    "raftdoc.backup.tidying",
    "raftdoc.backup.latest",
    # Idempotency
    "raftdoc.statemachine.requests",
    "raftdoc.database.fingerprints",
    "raftdoc.api.protocol.idempotency",
)

TESTS = (
    "tests/access",
    "tests/api/test_idempotency.py",
    "tests/backup",
    "tests/database/test_bulk_retries.py",
    "tests/database/test_cut_queue.py",
    "tests/database/test_cuts.py",
    "tests/database/test_feed_batches.py",
    "tests/database/test_feed_older_tokens.py",
    "tests/database/test_feed_tokens.py",
    "tests/database/test_feeds.py",
    "tests/database/test_feeds_after_images.py",
    "tests/database/test_lost_answers.py",
    "tests/database/test_part_changes.py",
    "tests/database/test_part_feeds.py",
    "tests/database/test_part_found.py",
    "tests/database/test_part_recreations.py",
    "tests/database/test_part_transactions.py",
    "tests/database/test_request_fates.py",
    "tests/database/test_retries.py",
    "tests/database/test_second_faults.py",
    "tests/database/test_settler.py",
    "tests/database/test_snapshots.py",
    "tests/database/test_spread_transactions.py",
    "tests/database/test_staged_outputs.py",
    "tests/database/test_transactions.py",
    "tests/database/test_true_outcomes.py",
    "tests/database/test_unique_outputs.py",
    "tests/database/test_wrong_clocks.py",
    "tests/statemachine/test_access_records.py",
    "tests/statemachine/test_database_machine.py",
    "tests/statemachine/test_fences.py",
    "tests/statemachine/test_first_release.py",
    "tests/statemachine/test_long_bulks.py",
    "tests/statemachine/test_parts.py",
    "tests/statemachine/test_prepared.py",
    "tests/statemachine/test_renames.py",
    "tests/statemachine/test_requests.py",
    "tests/statemachine/test_rules.py",
    "tests/statemachine/test_second_release.py",
    "tests/statemachine/test_shared_puts.py",
    "tests/statemachine/test_slices.py",
    "tests/statemachine/test_transactions.py",
    "tests/statemachine/test_update_commands.py",
)
"""Of these, the tests that run in one process and are not marked `long`."""

EQUIVALENT = Path(__file__).with_name("equivalent.txt")


def read_equivalent() -> dict[str, str]:
    """Return why a mutant changes nothing, by its key."""
    lines = [line for line in EQUIVALENT.read_text().splitlines() if line and not line.startswith("#")]
    return dict(line.rsplit(" :: ", 1) for line in lines)
