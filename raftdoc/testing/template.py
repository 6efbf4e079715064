"""Copies a small database many times. Creating a copy takes far fewer requests than running its migrations again."""

from __future__ import annotations

from typing import Any, NamedTuple

import orjson

from raftdoc.client.blocking import Client, Database
from raftdoc.client.frames import split_into_batches
from raftdoc.client.index_build import definition_of
from raftdoc.client.migrations.lease import STEPS_COLLECTION
from raftdoc.client.values import CollectionInfo, Document
from raftdoc.query.collections.options import select_creation_time_options, select_mutable_options
from raftdoc.query.indexes.definition import EXPIRY_INDEX_NAME


class CollectionTemplate(NamedTuple):
    name: str
    options: dict[str, Any]
    batches: list[list[Document]]
    """The documents in their natural order, split into batches that each fit into one insert request."""
    indexes: list[dict[str, Any]]


class DatabaseTemplate:
    """The settings, collections, documents and indexes of a database, held in memory."""

    def __init__(self, database: Database) -> None:
        # Use `exact`, so that every value keeps its type when it is read and written back.
        database = database.with_options(exact=True)
        self._info = database.info()
        # Don't copy the journal of migration steps. The migration runner needs it only while a migration is unfinished.
        self._collections = [
            _read_collection(database, info) for info in database.collections() if info.name != STEPS_COLLECTION
        ]

    def create_copy(self, client: Client, name: str) -> Database:
        """Create a database with the template's contents, and return it when its indexes are ready."""
        # A migration may have started a split that is still running. If so, use the shard count after that split.
        shard_count = self._info.get("split", {}).get("parts") or len(self._info.get("parts", ()))
        database = client.create_database(name, {"parts": shard_count} if shard_count else None)
        exact = database.with_options(exact=True)
        for collection in self._collections:
            _fill_collection(exact, collection)
        # Create the indexes only after all collections, because a text index can read its synonyms from another
        # collection.
        for collection in self._collections:
            if collection.indexes:
                exact[collection.name].create_indexes(collection.indexes)
        # Copy the change log's settings only if the log is permanently on (`always`). A log without `always` is on only
        # temporarily, because a migration ran a transaction.
        if (changes := self._info.get("changes")) and changes["always"]:
            database.keep_changes(changes["keep"], old=changes["old"], history=changes.get("history"))
        if quota := self._info.get("quota"):
            database.set_quota(**quota)
        return database


def _read_collection(database: Database, info: CollectionInfo) -> CollectionTemplate:
    if "view_on" in info.options:
        return CollectionTemplate(info.name, dict(info.options), [], [])
    collection = database[info.name]
    batches = [[*map(orjson.loads, lines)] for lines in split_into_batches([*map(orjson.dumps, collection.find())])]
    indexes = [
        definition_of(index)
        for index in collection.indexes()
        # Skip the expiry index, because the collection option `expire_after_s` creates it.
        if index["name"] != EXPIRY_INDEX_NAME and index["state"] != "failed"
    ]
    return CollectionTemplate(info.name, dict(info.options), batches, indexes)


def _fill_collection(database: Database, template: CollectionTemplate) -> None:
    """Create a collection and insert its documents. Set its schema last, because old documents may violate it."""
    first = select_creation_time_options(template.options) if template.batches else template.options
    # Save a request: a collection that needs no options is created implicitly by its first write or index.
    if first or not (template.batches or template.indexes):
        database.create_collection(template.name, first)
    collection = database[template.name]
    for documents in template.batches:
        collection.insert_many(documents)
    if later := {name: value for name, value in select_mutable_options(template.options).items() if name not in first}:
        collection.set_options(later)
