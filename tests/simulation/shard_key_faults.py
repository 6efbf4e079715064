"""Injected bugs in shard keys: at least one for each of their rules. See `statemachine.shards.bindings`."""

from __future__ import annotations

from functools import partial

from .planting import InjectedBug

_fault = partial(InjectedBug, level="nodes")
KEYS = "database/shards/test_keys.py::test_"
FEEDS = "database/shards/test_keyed_feeds.py::test_"
FREE = "database/shards/test_free_ids.py::test_"
RACES = "database/shards/test_key_races.py::test_"
LOCAL = "database/shards/test_local_writes.py::test_"

SHARD_KEY_FAULTS = (
    _fault(
        "a binding that the next writer replaces",
        "raftdoc.statemachine.shards.binding_handlers",
        "are_stored.append(is_stored)",
        "are_stored.append(False)",
        test=KEYS + "id_is_taken_exactly_while_a_document_has_it",
    ),
    _fault(
        "a document created at another place than its binding",
        "raftdoc.statemachine.documents.shard_keys",
        "if permit is not None and not service.serves_place(permit.place):",
        "if False:",
        test=KEYS + "id_is_taken_exactly_while_a_document_has_it",
    ),
    _fault(
        "a revoked permit that stays valid",
        "raftdoc.statemachine.shards.binding_handlers",
        "    raise_floors(staged, command.floors)\n",
        "",
        test=RACES + "delayed_insert_does_not_use_its_binding[do_nothing]",
    ),
    _fault(
        "a takeover of a binding that was granted again",
        "raftdoc.statemachine.shards.binding_handlers",
        " and old.ballot == expected:",
        ":",
        test=FREE + "takeover_fails_if_the_binding_was_granted_again",
    ),
    _fault(
        "a move that leaves its permit valid",
        "raftdoc.statemachine.transactions.moves",
        "    raise_floors(target.staged, voided)\n",
        "",
        test=FREE + "delayed_insert_does_not_duplicate_a_document_that_has_left",
    ),
    _fault(
        "a retry that ignores the former shards of its id",
        "raftdoc.database.writes.locator",
        "if key is None or not formers:",
        "if True:",
        test=FREE + "retry_by_id_finds_its_record_in_a_former_shard",
    ),
    _fault(
        "an attempt that is accepted after its document has returned",
        "raftdoc.statemachine.shards.routes",
        "return bool(permit.seen) and",
        "return False and",
        test=FREE + "delayed_attempt_is_not_applied_after_its_document_has_returned",
    ),
    _fault(
        "a retry that overtakes a prepared move",
        "raftdoc.statemachine.idempotency.records",
        "if staged.prepared and key in",
        "if False and key in",
        test=FREE + "retry_waits_for_an_attempt_that_is_moving_another_document",
    ),
    _fault(
        "a read by id that trusts its first lookup",
        "raftdoc.database.shards.operations",
        "            known = bound\n",
        "            return None\n",
        test=FREE + "read_by_id_follows_a_document_that_moves_meanwhile",
    ),
    _fault(
        "revisions that begin again in a new shard",
        "raftdoc.statemachine.shards.binding_handlers",
        "staged.revisions_begin += lag + 1",
        "pass",
        test=FREE + "revisions_of_an_id_rise_across_shards",
    ),
    _fault(
        "a feed that does not wait for the former shard",
        "raftdoc.database.changes.joining",
        "return find_awaited(groups[number]) is None",
        "return True",
        test=FREE + "feed_reports_the_old_shard_first_although_it_lags",
    ),
    _fault(
        "a new unique value of a moving document that counts as free",
        "raftdoc.statemachine.claims.handlers",
        "now | compute_claim_keys(writes[-1].document), set()",
        "now, set()",
        test=FREE + "unique_value_is_not_taken_from_a_moving_document[2]",
    ),
    _fault(
        "a moved document that loses its claims",
        "raftdoc.statemachine.transactions.moves",
        "    return [(table, key) for table, holdings",
        "    return [] and [(table, key) for table, holdings",
        test=FREE + "moved_document_keeps_its_unique_value",
    ),
    _fault(
        "an update that each shard runs although it moves documents",
        "raftdoc.database.updates.sharded",
        "if self._placements.has_free_ids and await",
        "if False and await",
        test=FREE + "update_of_many_changes_a_document_once_that_another_client_moves",
    ),
    _fault(
        "an update of a unique field that each shard runs",
        "raftdoc.database.updates.keyed",
        "if not index.rejects_duplicates:",
        "if True:",
        test="database/shards/test_ordered_updates.py::test_lowest_id_gets_a_unique_value_that_all_matches_want",
    ),
    _fault(
        "a sweep that removes the way to an idempotency record",
        "raftdoc.database.shards.sweeper",
        " + self._retention_ms * any(each.has_records for each in results)",
        "",
        test=FREE + "binding_stays_while_a_retry_may_need_it",
    ),
    _fault(
        "a split that removes the newer copy of a moved document",
        "raftdoc.statemachine.resharding.filling",
        "0 < revision_of(old) < value:",
        "0 < revision_of(old):",
        test="database/resharding/test_shard_keys.py::test_documents_that_move_between_old_shards_during_the_copy_are_copied_once",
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
        "raftdoc.database.writes.writes",
        "        return await self._send_routed(request, command, names, group, route)",
        "        group = await locator.locate_place(request._replace(layout=None), database, use.place)\n"
        "        return await self._send_routed(request._replace(layout=None), command, names, group, route)",
        test=RACES + "delayed_insert_does_not_use_its_binding[split]",
    ),
    _fault(
        "a home that reports a bound id as absent",
        "raftdoc.statemachine.shards.bindings",
        "return service.serves_place(bound.place) and bound.target is None",
        "return True",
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
    _fault(
        "a home that creates a document without binding its id",
        "raftdoc.statemachine.shards.routes",
        "            store_binding(staged, collection, id_key, Binding(place, ballot), is_new=True)\n",
        "",
        test=LOCAL + "insert_in_the_home_of_its_id_takes_one_entry",
    ),
    _fault(
        "a write that takes the local key of a prepared document",
        "raftdoc.statemachine.claims.local",
        "for transaction in staged.prepared if waits else ():",
        "for transaction in ():",
        test=LOCAL + "key_of_a_prepared_document_is_not_taken[insert]",
    ),
    _fault(
        "a document that arrives with a local key that is taken",
        "raftdoc.statemachine.transactions.moves",
        "if not all(can_keys_arrive(",
        "if False and not all(can_keys_arrive(",
        test=LOCAL + "move_fails_if_its_key_is_taken_before_it_arrives[alone]",
    ),
)
