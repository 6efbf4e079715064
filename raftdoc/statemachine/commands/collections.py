"""Encoders for the commands on collections and their indexes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from raftdoc.document.json_writer import encode_json
from raftdoc.levels import SERVED_VERSION_MIN, Feature
from raftdoc.query.collections.options import OPTIONS
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.statemachine.commands.envelope import encode, encode_options, optional_field, sort_keys_deeply
from raftdoc.statemachine.commands.ops import Op
from raftdoc.statemachine.outcome import Idempotency


def create_collection(
    name: str,
    options: dict[str, Any] | None = None,
    *,
    tables: str | None = None,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Create a collection. Outcome: ok, created or not, data = its id; conflict (other options); limit_reached;
    invalid_query with the reason (a view would read itself)."""
    fields = name, encode_collection_options(options or {})
    return encode(
        Op.CREATE_COLLECTION, idempotency, *fields, *optional_field(tables), needs=_version_for(options or {})
    )


def set_collection(name: str, changes: dict[str, Any], *, idempotency: Idempotency | None = None) -> bytes:
    """Change options of a collection; null removes one. Outcome: ok, data = its id; collection_not_found;
    invalid_request with the reason (the resulting options contradict each other)."""
    return encode(Op.SET_COLLECTION, idempotency, name, encode_collection_options(changes), needs=_version_for(changes))


def _version_for(options: Mapping[str, Any]) -> int:
    if (key := options.get("shard_key")) is not None and ("." in key or "collation" in options):
        return Feature.FREE_IDS
    return Feature.SORTED_META if "sorted_meta" in options else SERVED_VERSION_MIN


def encode_collection_options(options: Mapping[str, Any]) -> bytes:
    """Encode options canonically, for comparison and storage. Keys are sorted unless their order matters."""
    ordered = {name for name in options if name in OPTIONS and OPTIONS[name].keeps_order}
    return encode_json(
        {name: options[name] if name in ordered else sort_keys_deeply(options[name]) for name in sorted(options)}
    )


def copy_capped(name: str, to: str, bytes_max: int, *, idempotency: Idempotency | None = None) -> bytes:
    """Create a capped collection from the newest documents of `name`, without indexes. `to` may be `name`.

    Outcome: ok, data = its id; collection_not_found; conflict, is_view, limit_reached or one_part_only with a reason.
    """
    return encode(Op.COPY_CAPPED, idempotency, name, to, bytes_max)


def set_order(name: str, numbers: Sequence[tuple[bytes, int]]) -> bytes:
    """Restore the insertion order of a capped collection, given (id key, sequence number) pairs.

    Outcome: ok; collection_not_found; conflict with the reason (the collection is not capped).
    """
    return encode(Op.SET_ORDER, None, name, numbers)


def drop_collection(name: str, *, idempotency: Idempotency | None = None) -> bytes:
    """Drop a collection with its documents. Outcome: ok; collection_not_found."""
    return encode(Op.DROP_COLLECTION, idempotency, name)


def rename_collection(
    name: str, to: str, *, drop_target: bool = False, idempotency: Idempotency | None = None
) -> bytes:
    """Rename a collection. With `drop_target`, an existing collection named `to` is dropped first.

    Outcome: ok, data = its id; collection_not_found; conflict with the reason (the new name is taken); one_part_only
    with the reason.
    """
    return encode(Op.RENAME_COLLECTION, idempotency, name, to, drop_target)


def watch_collection(name: str) -> bytes:
    """Watch a collection for changes. Outcome: ok, data = (log index, its watch or 0 if it does not exist)."""
    return encode(Op.WATCH_COLLECTION, None, name)


def create_staging(name: str, model: str, *, idempotency: Idempotency | None = None) -> bytes:
    """Create a collection with the options and indexes of `model`. Outcome: as for `create_collection`."""
    return encode(Op.CREATE_STAGING, idempotency, name, model)


def switch_collection(
    name: str, to: str, id: int, epoch: int, watch: int | None, answer: bytes, *, idempotency: Idempotency | None = None
) -> bytes:
    """Replace the collection `to` with the staging collection that has this name and id, under the lease `epoch`.

    Outcome: as for an empty transaction with this `answer`. It is transaction_conflict if the two differ in options or
    indexes, and moved if `to` has lost its `watch` or the shards have yet to close both collections.
    """
    return encode(Op.SWITCH_COLLECTION, idempotency, name, to, id, epoch, watch, answer)


def sweep(keys_max: int) -> bytes:
    """Delete up to `keys_max` keys of dropped collections and indexes, or log that many replaced documents.

    Outcome: ok, data = whether any work remains; created if it has logged documents.
    """
    return encode(Op.SWEEP, None, keys_max)


def erase_index_failures() -> bytes:
    """Erase the failure messages of all indexes, because they may quote deleted documents. Outcome: ok."""
    return encode(Op.SWEEP, None, 0, True, needs=Feature.ERASED_FAILURES)


def create_index(collection: str, definition: IndexDefinition, *, idempotency: Idempotency | None = None) -> bytes:
    """Create an index, and its collection if it does not exist. An index whose build failed is built again.

    Outcome: ok, created or not; conflict (another index has the name, or the index has another name); limit_reached.
    If shards build the index, the data of ok is the `last_request` for `drop_failed_index`.
    """
    specification = encode_json(definition.to_specification())
    return encode(Op.CREATE_INDEX, idempotency, collection, specification, needs=_version_for_indexes([definition]))


def create_indexes(
    collection: str,
    definitions: Sequence[IndexDefinition],
    failed: Sequence[tuple[str, int]] = (),
    *,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Atomically create those of the indexes that are missing, replacing conflicting failed indexes.

    `failed` lists the name and creation time of each index whose build has failed in other shards.

    Outcome: ok, data = {"last_request" for `drop_failed_index`, "names" of the new indexes}; conflict with the reason;
    limit_reached.
    """
    specifications = [encode_json(definition.to_specification()) for definition in definitions]
    return encode(
        Op.CREATE_INDEXES, idempotency, collection, specifications, failed, needs=_version_for_indexes(definitions)
    )


def _version_for_indexes(definitions: Sequence[IndexDefinition]) -> int:
    return Feature.POSITIONAL_INDEXES if any(each.positional for each in definitions) else SERVED_VERSION_MIN


def set_index(collection: str, name: str, changes: dict[str, Any], *, idempotency: Idempotency | None = None) -> bytes:
    """Change options of an index; null removes an option.

    To set `unique`, the index is replaced by a ready index that has the same entries.

    Outcome: ok, data = the earlier specification (JSON); index_not_found; collection_not_found; conflict or
    invalid_query with the reason.
    """
    return encode(Op.SET_INDEX, idempotency, collection, name, encode_options(changes))


def rebuild_index(collection: str, name: str, tables: str | None, *, idempotency: Idempotency | None = None) -> bytes:
    """Rebuild a collated index with other collation tables, or suspend it if `tables` is None.

    This also adds the index of the ids to a collection that lacks it.

    Outcome: as for `set_index`.
    """
    return encode(Op.REBUILD_INDEX, idempotency, collection, name, tables)


def drop_index(collection: str, name: str, *, idempotency: Idempotency | None = None) -> bytes:
    """Drop an index immediately, and delete its entries later. Outcome: ok; index_not_found; collection_not_found."""
    return encode(Op.DROP_INDEX, idempotency, collection, name)


def drop_index_with_fields(
    collection: str, name: str, fields: Sequence[tuple[str, int | str]], *, idempotency: Idempotency | None = None
) -> bytes:
    """Drop an index if it has these fields. Outcome: ok; index_not_found; collection_not_found."""
    return encode(Op.DROP_INDEX, idempotency, collection, name, fields)


def drop_failed_index(collection: str, name: str, last_request: str | None) -> bytes:
    """Drop an index whose build the proposer has seen fail, unless it was requested again.

    `last_request` is the data of the proposer's CREATE_INDEX. Outcome: ok; index_not_found; collection_not_found.
    """
    return encode(Op.DROP_INDEX, None, collection, name, last_request)


def build_index(
    collection: str, collection_id: int, index_id: int, start: bytes, stop: bytes | None, entries: Any = None
) -> bytes:
    """Index the documents with start <= id key < stop. If `stop` is None, index the rest and finish.

    The command has no effect unless `start` is the current position of the build. So a step may be proposed twice, and
    several steps may be in flight together. Outcome: ok, data = state of the index, or None if the index no longer
    exists.
    """
    needs = SERVED_VERSION_MIN if entries is None else Feature.PRECOMPUTED_STEPS
    fields = collection, collection_id, index_id, start, stop, *optional_field(entries)
    return encode(Op.BUILD_INDEX, None, *fields, needs=needs)


def expire(
    collection: str, collection_id: int, index_id: int, documents_max: int, bounds: tuple[bytes, int] | None = None
) -> bytes:
    """Delete up to `documents_max` documents that a TTL index marks as expired at the current log time.

    A large document counts as several.

    `bounds` is the index entry at which to start, and the leader's current time. The start entry saves every replica
    from scanning past all previously deleted entries. The leader's time is needed because log time never decreases:
    after a clock has been ahead, log time alone would expire documents too early.

    Outcome: ok, data = the number of deleted documents.
    """
    return encode(Op.EXPIRE, None, collection, collection_id, index_id, documents_max, *(bounds or ()))
