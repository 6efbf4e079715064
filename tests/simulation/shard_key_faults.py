"""Injected bugs in shard keys: at least one for each of their rules. See `statemachine.shards.bindings`."""

from __future__ import annotations

from functools import partial

from .planting import InjectedBug

_fault = partial(InjectedBug, level="nodes")
KEYS = "database/shards/test_keys.py::test_"
FEEDS = "database/shards/test_keyed_feeds.py::test_"
RACES = "database/shards/test_key_races.py::test_"

SHARD_KEY_FAULTS = (
    _fault(
        "a binding that the next writer replaces",
        "raftdoc.statemachine.shards.routes",
        " if place is not None and bound[id_key] is None}",
        " if place is not None}",
        test=KEYS + "id_stays_reserved_for_its_first_value",
    ),
    _fault(
        "a document created at another place than its binding",
        "raftdoc.statemachine.documents.shard_keys",
        "if bound not in (None, place) or not",
        "if not",
        test=KEYS + "id_stays_reserved_for_its_first_value",
    ),
    _fault(
        "a value of a shard key that can change",
        "raftdoc.statemachine.documents.shard_keys",
        "before not in (None, value):",
        "False:",
        test="database/shards/test_key_values.py::test_no_write_changes_the_value",
    ),
    _fault(
        "a binding used in a later collection",
        "raftdoc.statemachine.shards.bindings",
        "        and route.collection_id in (0, collection.id)\n",
        "",
        test=RACES + "delayed_insert_does_not_use_its_binding[recreate]",
    ),
    _fault(
        "a binding used in a later layout",
        "raftdoc.database.writes.locator",
        "        if KeyExpired.code in located",
        "        located = located._replace(shards=(await self._get_record(request, database)).parts)\n"
        "        if KeyExpired.code in located",
        test=RACES + "delayed_insert_does_not_use_its_binding[split]",
    ),
    _fault(
        "a home that reports a bound id as absent",
        "raftdoc.statemachine.shards.bindings",
        "if bound is None else service.serves_place(bound)",
        "if bound is None else True",
        test=RACES + "node_that_does_not_know_the_key_finds_a_document_by_id",
    ),
    _fault(
        "a lookup that ignores the idempotency record in the home",
        "raftdoc.database.writes.locator",
        "recorded[home] = code",
        "pass",
        test=KEYS + "retry_of_a_write_that_found_nothing_does_not_change_a_later_document",
    ),
    _fault(
        "a commit check that chooses its shards without the key",
        "raftdoc.database.transactions.cross_shard",
        "shards = to_query_shards(groups, distribution)",
        "shards = to_query_shards(groups, Distribution())",
        test=RACES + "commit_checks_the_shards_that_its_query_has_read",
    ),
    _fault(
        "a subscription that chooses another shard than its query",
        "raftdoc.database.changes.scope",
        "return shards.pop()",
        "return (shards.pop() + 1) % shard_count",
        test=FEEDS + "readers_of_one_value_hold_back_no_writes_and_send_only_its_documents",
    ),
)
