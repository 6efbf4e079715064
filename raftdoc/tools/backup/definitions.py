"""The options and indexes of the collections at a restore point.

A manifest has them as of the end of its backup, and lists their changes since the previous one. A restore to a time
within the backup replays these changes up to that time. Only an unsharded database has such restore points.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

import orjson

from raftdoc.access.staging import is_temporary_staging
from raftdoc.client.index_build import definition_of
from raftdoc.database.changes.scope import DEFINITION_CHANGES
from raftdoc.document import is_same_json
from raftdoc.query.collections.options import select_mutable_options
from raftdoc.query.indexes.definition import INTERNAL_INDEX_NAMES
from raftdoc.tools.backup.archive import BackupArchive
from raftdoc.tools.backup.chains import BackupChain, RestorePoint
from raftdoc.tools.backup.layouts import UNSHARDED_SHARD
from raftdoc.tools.backup.manifest import DefinitionChange, Manifest, StoredCollection, format_time
from raftdoc.tools.backup.records import Record


class Definitions(NamedTuple):
    collections: tuple[StoredCollection, ...]
    """The collections, under the names that they had at the restore point."""
    doubts: dict[str, str]
    """By the name of a collection, a message that names the options and indexes that may have been different."""


def to_listed_form(specification: dict[str, Any]) -> dict[str, Any]:
    """Return the definition of an index as a node lists it, which has two switches even if they are false."""
    return definition_of(specification | {name: specification.get(name, False) for name in ("unique", "sparse")})


def parse_definition_change(record: Record) -> DefinitionChange | None:
    """Return the change of a collection or an index that a record of the feed reports, or None."""
    if record.operation not in (*DEFINITION_CHANGES, "drop", "rename"):
        return None
    definition = {"to": record.to} if record.to else orjson.loads(record.line).get("definition", {})
    if record.operation.endswith("_index") and definition["name"] in INTERNAL_INDEX_NAMES:
        return None
    if record.operation == "create_index":
        definition = to_listed_form(definition)
    return DefinitionChange(record.position, record.time_ms, record.operation, record.collection, definition)


def find_definitions(archive: BackupArchive, moment: RestorePoint) -> Definitions:
    """Return the collections at a restore point, with their options and indexes.

    Raises:
        ArchiveError: a file is damaged.
    """
    *earlier, last = moment.chain.backups
    if moment.until_ms is None or not earlier:
        return Definitions(moment.collections, {})
    changes = last.definition_changes or ()
    replayed, listed = _replay(earlier[-1].collections, changes), {each.name: each for each in last.collections}
    # Changes can be missing if the cluster's version was raised during the backup.
    if not changes or replayed.keys() != listed.keys() or not all(_covers(replayed[n], listed[n]) for n in listed):
        return Definitions(*estimate_definitions(archive, moment))
    # No change reports a failed build, but the manifest omits such an index. It was not in force earlier either.
    failed = {
        id(index)
        for name, collection in replayed.items()
        for index in collection.indexes
        if all(index["name"] != each["name"] for each in listed[name].indexes)
    }
    included = [
        each for each in changes if moment.includes_position(UNSHARDED_SHARD, each.position, each.time_ms, last)
    ]
    found = _replay(earlier[-1].collections, included).values()
    return Definitions(tuple(c._replace(indexes=[i for i in c.indexes if id(i) not in failed]) for c in found), {})


def _covers(replayed: StoredCollection, listed: StoredCollection) -> bool:
    """Return whether a replayed collection has the options and all indexes of the one that a manifest lists."""
    indexes = {index["name"]: index for index in replayed.indexes}
    has_indexes = all(is_same_json(indexes.get(index["name"]), index) for index in listed.indexes)
    return has_indexes and is_same_json(replayed.options, listed.options)


def _replay(start: Iterable[StoredCollection], changes: Iterable[DefinitionChange]) -> dict[str, StoredCollection]:
    """Return the collections after the changes, by name. Only their names, options and indexes are meaningful."""
    found = {each.name: each for each in start}
    for _, _, operation, name, definition in changes:
        collection = found.pop(name, None) or StoredCollection(name, 0, {}, [], 0, 0, "")
        if operation == "rename":
            collection = collection._replace(name=definition["to"])
        elif operation in ("create_collection", "set_collection"):
            collection = collection._replace(options=definition)
        elif operation != "drop":
            others = [index for index in collection.indexes if index["name"] != definition["name"]]
            collection = collection._replace(indexes=[*others, definition] if operation == "create_index" else others)
        if operation != "drop":
            found[collection.name] = collection
    return found


def estimate_definitions(
    archive: BackupArchive, moment: RestorePoint
) -> tuple[tuple[StoredCollection, ...], dict[str, str]]:
    """Return the collections at a restore point, and a warning for each whose options or indexes are uncertain.

    This is for backups taken below cluster version 6, which record options and indexes only at their start and end. If
    these two records differ, the definition at any time in between is uncertain.
    """
    *_, start, end = moment.chain.backups
    collections, doubts = {each.name: each for each in _collections_at(archive, moment)}, {}
    if moment.until_ms is None or not start.until_ms < moment.until_ms < end.until_ms:
        return tuple(collections.values()), {}
    for name, collection in collections.items():
        before, after = _list_rules(start, collection) or {}, _list_rules(end, collection)
        if after is None:
            # It was dropped later, and has left no sign of a change. Only its TTL indexes are too risky to assume.
            expiring = [f"index {index['name']}" for index in collection.indexes if "expire_after_s" in index]
            after = {key: rule for key, rule in before.items() if key not in expiring}
        changed = sorted(key for key in before | after if not is_same_json(before.get(key), after.get(key)))
        if not changed:
            continue
        doubts[name] = (
            f"{name} may have had another {', '.join(changed)}: the backup does not record when that changed between "
            f"{format_time(start.until_ms)} and {format_time(end.until_ms)}. Check it, or restore one of these times"
        )
        # Safety: leave out a TTL rule that is in doubt, because it might delete documents that the source kept.
        indexes = [i for i in collection.indexes if "expire_after_s" not in i or f"index {i['name']}" not in changed]
        options = dict(collection.options)
        if "expire_after_s" in changed:
            options.pop("expire_after_s", None)
        collections[name] = collection._replace(options=options, indexes=indexes)
    return tuple(collections.values()), doubts


def _list_rules(backup: Manifest, collection: StoredCollection) -> dict[str, Any] | None:
    """Return a collection's indexes and mutable options at the end of a backup, or None if it did not exist."""
    same = next((each for each in backup.collections if each.id == collection.id), None)
    if same is None:
        return None
    # The creation time reveals a TTL index that was dropped and created again.
    since_ms = same.expiring_since_ms or {}
    indexes = {f"index {index['name']}": [index, since_ms.get(index["name"])] for index in same.indexes}
    return indexes | select_mutable_options(same.options)


def _collections_at(archive: BackupArchive, moment: RestorePoint) -> tuple[StoredCollection, ...]:
    """Return the collections at a restore point, under the names that they had then.

    Options and indexes are taken from the end of the backup `RestorePoint.schema_backup`. A collection that was
    dropped later within that backup gets its options and indexes from the start of the backup, even if another
    collection has its name at the end.
    """
    *earlier, last = moment.chain.backups
    kept = {collection.id for collection in last.collections}
    is_in_last = moment.schema_backup is last
    if is_in_last and kept.issuperset([each.id for each in earlier[-1].collections]):
        return moment.collections
    changed: set[str] = set()
    there = {collection.name: collection for collection in earlier[-1].collections}
    listed, dropped = {each.name for each in moment.collections}, dict[str, StoredCollection]()
    for _, records in archive.read_records(BackupChain((last,)), moment):
        for record in records:
            changed.add(record.to or record.collection)
            replaced, dropped = dropped.get(record.to), {}
            if record.operation == "drop" and record.collection in there:
                dropped[record.collection] = there.pop(record.collection)
            elif record.operation == "rename" and record.collection in there:
                there[record.to] = there.pop(record.collection)
            elif replaced and record.to not in listed and is_temporary_staging(record.collection):
                # An `$out` keeps the options and indexes of the collection that it replaces.
                there[record.to] = replaced
    found = {each.name: each for each in moment.collections if is_in_last or each.name in changed}
    found |= {name: each._replace(name=name) for name, each in there.items() if not is_in_last or each.id not in kept}
    return tuple(found.values())
