"""Keeps a collection's schema compatible with the model classes that write to it.

A write never tightens a schema, because other programs may still run another version of the class:

- An empty collection without a schema gets the schema of the class.
- A schema that a write derived from a class of the same name is widened, so that it accepts both versions.
- Any other schema is left alone, including one that `set_schema` derived from a class.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from raftdoc.client.call import build_path
from raftdoc.client.errors import AccessDenied, Conflict, NotFound, RaftdocError, missing_is_answer
from raftdoc.client.model_schemas import DERIVED_COMMENT, Schema, schema_of, widen_schema
from raftdoc.client.options import CallOptions
from raftdoc.client.string_forms import SendRequest, check_unique_indexes
from raftdoc.client.values import encode

CHECKED_MAX: Final = 10_000
"""Bounds the cache of a program that keeps creating collections or classes. A miss costs only one read."""
_BINARY_ID_SCHEMAS: Final = ({"bsonType": "binData"}, {"anyOf": [{"bsonType": "binData"}, {"type": "null"}]})
_SCHEMALESS_OPTIONS: Final = frozenset({"view_on", "time_series"})


class CheckedSchemas:
    """The classes that one client has already checked against the schemas of their collections."""

    def __init__(self) -> None:
        self._checked: set[tuple[str, str, type]] = set()
        self._with_binary_ids: set[tuple[str, str]] = set()

    def requires_binary_ids(self, database: str, collection: str) -> bool:
        """Return whether a collection is known to have had a schema without string ids since it was empty."""
        return (database, collection) in self._with_binary_ids

    async def check(self, send: SendRequest, database: str, collection: str, kind: type, options: CallOptions) -> None:
        """Set or widen the schema before the client's first write with this class.

        Raises:
            RaftdocError: its `outcome` is `not_applied`, because it refers to the caller's write, which was not sent.
        """
        if (database, collection, kind) in self._checked:
            return
        try:
            own = options.never_stale().changed({"idempotency_key": None})
            derived = await _install(send, database, collection, kind, own)
            if derived.get("properties", {}).get("_id") in _BINARY_ID_SCHEMAS:
                self._with_binary_ids.add((database, collection))
        except AccessDenied:
            # This user may not set schemas. The write proceeds under the schema that the collection has, if any.
            pass
        except RaftdocError as error:
            error.outcome, error.idempotency_key = "not_applied", options.idempotency_key
            raise
        if len(self._checked) >= CHECKED_MAX:
            self._checked.clear()
            self._with_binary_ids.clear()
        self._checked.add((database, collection, kind))

    def invalidate(self, database: str, collection: str | None = None) -> None:
        """Check a collection again before its next write. Without a name, check all collections of the database."""
        self._checked -= {key for key in self._checked if key[0] == database and collection in (None, key[1])}
        self._with_binary_ids &= {key[:2] for key in self._checked}


def explicit_schema_of(kind: type) -> Schema:
    """Return the schema of a class for `set_schema`. Its comment differs from a write's, so no write changes it."""
    return {**schema_of(kind), "$comment": f"Set from the Python class {kind.__name__}"}


async def create_collection(
    send: SendRequest, database: str, collection: str, given: Mapping[str, Any], options: CallOptions
) -> None:
    """Create a collection, or succeed if it already exists with the `given` options.

    A write through a model class may have added a schema to the collection since it was created. That schema is kept,
    and does not count as a difference in the options.
    """
    path = build_path("dbs", database, "collections", collection)
    try:
        await send("PUT", path, options, database=database, is_write=True, body=encode(given, typed=options.typed))
    except Conflict as conflict:
        own = options.never_stale().changed({"idempotency_key": None})
        try:
            schema = (await send("GET", path, own, database=database)).member("options", dict).get("schema")
        except (AccessDenied, NotFound):
            raise conflict from None
        if "schema" in given or not isinstance(schema, dict) or DERIVED_COMMENT not in str(schema.get("$comment")):
            raise
        body = encode({**given, "schema": schema}, typed=options.typed)
        await send("PUT", path, own, database=database, is_write=True, body=body)


async def _install(send: SendRequest, database: str, collection: str, kind: type, options: CallOptions) -> Schema:
    """Set or widen the schema. Return it, or an empty one if it does not come from a write with this class."""
    path, schema = build_path("dbs", database, "collections", collection), schema_of(kind)

    async def describe() -> dict[str, Any] | None:
        with missing_is_answer("collection_not_found"):
            return (await send("GET", path, options, database=database)).json_object()
        return None

    async def store(method: str, stored: Schema) -> Schema:
        await send(method, path, options, database=database, is_write=True, body=encode({"schema": stored}))
        return stored

    found = await describe()
    if found is None:
        try:
            return await store("PUT", schema)
        except Conflict:
            # Another client created the collection concurrently.
            found = await describe()
    if found is None or found.get("options", {}).keys() & _SCHEMALESS_OPTIONS:
        return {}
    current = found.get("options", {}).get("schema")
    if current != schema and found.get("document_count"):
        await check_unique_indexes(send, database, path, options, kind)
    if current is None and not found.get("document_count"):
        return await store("PATCH", schema)
    if isinstance(current, dict) and current.get("$comment") == schema["$comment"]:
        widened = widen_schema(current, schema)
        return current if widened == current else await store("PATCH", widened)
    return {}
