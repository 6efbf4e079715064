"""Undoes the last migration, including its changes to collection options and indexes.

The migration's writes are found by their label in the change log, and the old options and indexes in its record.

The undo has three idempotent steps. It removes the new indexes and schemas, which the old documents may violate. It
reverts the documents. Then it restores the old indexes and schemas, which the converted documents may have violated.
Until the undo finishes, the migration's record prevents any migration from running.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing
from hashlib import blake2b
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.client.blocking import Database
from raftdoc.client.errors import InvalidUse
from raftdoc.client.migrations.journal import Journal
from raftdoc.client.migrations.lease import RECORDS_COLLECTION, Lease
from raftdoc.client.migrations.runner import LEASE_S, TIMEOUT_S, call_with_database, store_record
from raftdoc.client.migrations.undo_data import build_label, read_definition
from raftdoc.client.values import Document
from raftdoc.document import is_same_json
from raftdoc.limits import CHANGES_HOLD_MS
from raftdoc.query.collections.options import VALIDATION_OPTIONS, select_mutable_options
from raftdoc.tools.undo.reverting import Inverse, UndoConflict
from raftdoc.tools.undo.runner import Progress, Undo, UndoReport, Winner
from raftdoc.tools.undo.selection import Selection

_NO_SCHEMA: Final = {"schema": None, "validator": None}
_DOCUMENTS: Final = "documents"
_DEFINITIONS: Final = "definitions"
"""The two phases of an undo. The migration's record stores the current phase in its field `is_undoing`."""


class Restoration(NamedTuple):
    """One part of a collection's definition that the undo restores to its old value."""

    collection: str
    kind: str
    """`index`, `option`, `schema` (all validation options), or `collection` (the migration created the collection)."""
    name: str
    old: Any


class MigrationUndoReport(NamedTuple):
    name: str
    documents: UndoReport
    """The report on the reverted documents. Its conflicts also include conflicts in options and indexes."""
    restorations: list[Restoration]


def undo_migration(
    database: Database,
    name: str | None = None,
    *,
    wins: Winner | None = None,
    dry_run: bool = False,
    report: Callable[[str], None] = lambda _: None,
    show: Progress = lambda *_: None,
) -> MigrationUndoReport:
    """Undo the last migration, which must be `name` if that is given. After a failure, call again to resume.

    Raises:
        InvalidUse: the migration cannot be undone. Nothing was written.
        UndoConflicts: there are conflicts, and `wins` is None.
    """
    plain = database.with_options(timeout_s=TIMEOUT_S, exact=True, typed=False, missing_is_empty=True)
    lease, results = Lease(plain._inner, LEASE_S), list[MigrationUndoReport]()

    def run(handle: Database) -> None:
        results.append(_undo_last(handle, None if dry_run else lease, name, wins, show))

    async def run_under_lease() -> None:
        async with lease.hold(report, LEASE_S):
            await call_with_database(run, plain._inner)

    if dry_run:
        run(plain)
    else:
        plain._portal.run(run_under_lease())
    return results[0]


def _undo_last(
    database: Database, lease: Lease | None, name: str | None, wins: Winner | None, show: Progress
) -> MigrationUndoReport:
    record = _find_last_record(database, name)
    id, run = record["_id"], database._portal.run
    restorations, conflicts = _plan_definitions(database, record, wins)
    selection = Selection(build_label(id), since_ms=record["undo"]["until_ms"] - CHANGES_HOLD_MS)
    with closing(Undo(database.with_options(hold=lease is not None), selection, wins)) as undo:
        # If an earlier attempt reached the phase that restores options and indexes, the documents are already reverted.
        # Don't plan them again: that phase may have dropped a collection, which would make planning fail.
        has_documents, documents = record.get("is_undoing") != _DEFINITIONS, UndoReport(undo.label)
        if has_documents:
            indexes = {(each.collection, each.name) for each in restorations if each.kind == "index"}
            _check_held(database, record)
            documents = undo.plan_held(indexes, show)
            # Check again that the change log retains the migration's changes: they may have expired during the read.
            _check_held(database, record)
        documents.add(Inverse([], conflicts))
        if lease is None:
            return MigrationUndoReport(id, documents, restorations)
        undo.check_decided(documents)
        run(store_record(lease, {"is_undoing": _DOCUMENTS} | record))
        for each in restorations:
            if each.kind == "index":
                database[each.collection].drop_index(each.name)
            elif each.kind == "schema":
                database[each.collection].set_options(_NO_SCHEMA)
        documents = undo.apply(show)
    run(store_record(lease, record | {"is_undoing": _DEFINITIONS}))
    documents.add(Inverse([], conflicts))
    for each in restorations:
        _restore(database, each, record["seed"])
    run(Journal(lease, id).discard_steps())
    run(lease.commit(lambda transaction: transaction[RECORDS_COLLECTION].delete(id)))
    return MigrationUndoReport(id, documents, restorations)


def _find_last_record(database: Database, name: str | None) -> Document:
    record = database[RECORDS_COLLECTION].find_one(sort={"number": -1})
    if record is None:
        raise InvalidUse(f"no migration has run in {database.name}")
    if name not in (None, record["_id"]):
        raise InvalidUse(f"the last migration is now {record['_id']}, not {name}")
    if "undo" not in record or ("finished_ms" in record and "after" not in record["undo"]):
        raise InvalidUse(
            f"{record['_id']} cannot be undone: it was marked as done, its definitions were too large, or it "
            "ran below cluster version 7 or without the right to change the database"
        )
    return record


def _check_held(database: Database, record: Document) -> None:
    hold, needed = database.info().get("hold"), record["undo"]
    if hold is None or hold["since_ms"] != needed["since_ms"] or time.time() * 1000 >= needed["until_ms"]:
        raise InvalidUse(
            f"the change log no longer retains the old documents of {record['_id']}: a week has passed, they were too "
            "large, the log was deleted, or this database is a copy"
        )


def _plan_definitions(
    database: Database, record: Document, wins: Winner | None
) -> tuple[list[Restoration], list[UndoConflict]]:
    restorations, conflicts = list[Restoration](), list[UndoConflict]()
    final = orjson.loads(record["undo"].get("after") or record["undo"].get("at_failure", "{}"))
    for collection, before in orjson.loads(record["undo"]["before"]).items():
        present = database._portal.run(read_definition(database._inner, collection))
        # A migration that was killed has not saved the options and indexes that it left behind, so use the collection's
        # current ones.
        after = final.get(collection, present)
        created_ms = None if present is None else present["created_ms"]
        if before is not None and created_ms != before["created_ms"]:
            raise InvalidUse(f"{collection} was dropped or renamed by {record['_id']} or since, which cannot be undone")
        if present is not None and after is not None and created_ms == after["created_ms"]:
            old, new, now = map(_list_parts, (before, after, present))
            for part in old | new:
                if is_same_json(old.get(part), new.get(part)) or (before is None and part[0] == "option"):
                    continue
                # An option or index that is missing now does not count as a conflict, because an earlier attempt of
                # this undo may have removed it.
                is_changed = part in now and not any(is_same_json(now[part], each.get(part)) for each in (old, new))
                if is_changed:
                    conflicts.append(UndoConflict(collection, part[1], f"the {part[0]} was changed again"))
                if not is_changed or wins == "undo":
                    restorations.append(Restoration(collection, *part, old.get(part)))
        if before is None and (present is None or (after is not None and created_ms == after["created_ms"])):
            restorations.append(Restoration(collection, "collection", collection, None))
    return restorations, conflicts


def _list_parts(definition: Document | None) -> dict[tuple[str, str], Any]:
    if definition is None:
        return {}
    options = select_mutable_options(definition["options"])
    parts = {("option", name): value for name, value in options.items() if name not in VALIDATION_OPTIONS}
    if validation := {name: options[name] for name in VALIDATION_OPTIONS if name in options}:
        parts["schema", "schema"] = validation
    return parts | {("index", name): index for name, index in definition["indexes"].items()}


def _restore(database: Database, part: Restoration, seed: str) -> None:
    collection = database[part.collection]
    if part.kind == "collection":
        _drop_if_empty(
            database, part.collection, f"_undone.{seed}.{blake2b(part.name.encode(), digest_size=8).hexdigest()}"
        )
    elif part.kind == "option":
        collection.set_options({part.name: part.old})
    elif part.old is not None and part.kind == "schema":
        collection.set_options(part.old)
    elif part.old is not None:
        collection.create_indexes([part.old])


def _drop_if_empty(database: Database, name: str, aside: str) -> None:
    """Drop a view, or a collection if it is empty.

    The collection is renamed to `aside` and checked again before the drop, so that a concurrent insert is never lost.
    """
    options = {info.name: info.options for info in database.collections()}
    if "view_on" in options.get(name, {}):
        database.drop_collection(name)
    elif name in options and aside not in options and database[name].find_one() is None:
        database[name].rename(aside)
    elif aside not in options:
        return
    if database[aside].find_one() is None:
        database.drop_collection(aside)
    else:
        database[aside].rename(name)
