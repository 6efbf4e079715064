"""The effect of committed entries: the same entries give the same bytes on every replica. Pure, on top of an Engine.

    machine = DatabaseMachine(engine, GroupKeys(group, incarnation))     # or CatalogMachine for group 0
    payload = batch([put("orders", "42", document), ...])                # encoded once, at the edge
    outcomes = machine.apply(entries)                                    # one engine batch
    document = machine.get("orders", id_key("42"))

`commands` encodes each command, and `dispatch` runs those of one entry. A module `*_commands` has their effect, a
`*_slice` collects the changes, and `*_records` says how something is stored. `document_writes` stores and removes every
document; `validation` checks its rules, and `index_maintenance` updates its indexes. The modules `*_batches` are short
cuts to the same bytes for many documents.

The caller's duties:
1. Apply every committed entry once and in order, whatever its kind, from applied_index + 1 on.
2. After EngineBusy, call `apply` again later with the same entries, or more. Any other exception must stop the node.
3. Make every choice (ids, keys, placement, retention) before the proposal. Apply uses no clock except log time, no
   random numbers and no settings.
4. Do the read barrier before a read. Reads show the last applied state, never a part of a batch.
5. Never propose a command that `is_known` refuses: it would stop every replica that does not know it.
6. Propose `sweep` now and then while `has_to_forget` is true and there are no other writes.
7. Propose `build_index` while there are `index_builds`, from the position of each to `next_stop`. Propose `expire` for
   the indexes that `expired` returns. Both may be proposed twice, and by any leader.

Texts of refusals that apply returns are stored under the idempotency key, and a failed index keeps its reason. They are
part of the replicated state. Changing such a text needs a new level (`raftdoc.levels`).

The state machine does not route, replicate, wait or log, and knows only one group.
"""
