"""Resolves a hint, which is the name or the key of an index."""

from __future__ import annotations

from typing import Any

from raftdoc.database.database import Database
from raftdoc.document import JsonValue
from raftdoc.document.names import is_plain_name
from raftdoc.errors import NotFound
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.gateway.options.field_types import number_in
from raftdoc.gateway.options.index_names import shown_name
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.gateway.request.command import Command, shown_bson
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.indexes.definition import ID_INDEX_NAME, IndexDefinition
from raftdoc.query.plans.bounds import conjunction_of
from raftdoc.query.plans.implication import Implication

NATURAL = "$natural"


class UnusableIndex(CommandRefused):
    """The hint does not fit the current indexes of the collection."""


def in_order(sort: JsonValue, hint: object = None) -> JsonValue:
    """Return a sort in raftdoc's terms: the natural order of documents is that of their ids.

    Where there is no sort, a hint can reverse that order.
    """
    if isinstance(sort, dict) and sort.keys() == {NATURAL}:
        return {"_id": sort[NATURAL]}
    if not sort and isinstance(hint, dict) and len(hint) == 1 and next(iter(hint)) in (NATURAL, "_id"):
        (direction,) = hint.values()
        return {"_id": -1} if number_in(direction) == -1 else sort
    return sort


def order_of(index: IndexDefinition | None) -> JsonValue:
    """Return the sort that equals the order of an index, without its multikey fields. None means `_id` order."""
    fields = () if index is None else zip(index.fields, index.multikey_paths, strict=True)
    return {path: direction for (path, direction), is_multikey in fields if not is_multikey} or None


def check_has_all(index: IndexDefinition, filter_: JsonValue) -> None:
    """Refuse a write whose filter may match documents that the index of its hint lacks. MongoDB would spare those.

    Raises:
        CommandRefused: the filter does not imply the condition of the index.
        InvalidQuery: the filter is not valid.
    """
    root = parse_filter(filter_).root
    if not Implication(root, conjunction_of(root)).stays_in(index):
        raise UnusableIndex(
            f"the index {index.name} of the hint is sparse or partial, and may lack documents that the filter matches: "
            "add the condition of the index to the filter",
            BAD_VALUE,
        )


def _fields_of(hint: dict[str, Any]) -> tuple[tuple[str, Any], ...]:
    return tuple([(path, number_in(direction) or direction) for path, direction in hint.items()])


class Hints:
    def __init__(self, database: Database) -> None:
        self._database = database

    async def name(self, command: Command, collection: str, hint: object = None) -> str | None:
        """Return the name of the index that a hint means; None: there is no hint, or no such collection.

        Raises:
            CommandRefused: there is no such index.
        """
        hint = command.body.get("hint") if hint is None else hint
        if not hint:
            return None
        if hint == ID_INDEX_NAME or (isinstance(hint, dict) and hint.keys() <= {NATURAL, "_id"}):
            return ID_INDEX_NAME
        if isinstance(hint, str) and is_plain_name(hint):
            return hint
        if not isinstance(hint, str | dict):
            raise CommandRefused(f"hint must be a string or an object, not {shown_bson(hint)}", BAD_VALUE)
        index = await self._found(command, collection, hint)
        return None if index is None else index.name

    async def sort(self, command: Command, collection: str) -> JsonValue:
        """Return the sort by which the hint of a command without one gives its order. Raises as `index` does."""
        hint = command.body.get("hint")
        return in_order(None, hint) or order_of(await self.index(command, collection, hint))

    async def index(self, command: Command, collection: str, hint: object) -> IndexDefinition | None:
        """Return the index that a hint means; None: the documents themselves, or there is no hint.

        Raises:
            CommandRefused: there is no such index.
        """
        name = await self.name(command, collection, hint)
        return None if name is None or name == ID_INDEX_NAME else await self._found(command, collection, name)

    async def _found(self, command: Command, collection: str, wanted: str | dict[str, Any]) -> IndexDefinition | None:
        """Return the index with this name, or with these fields; None: there is no such collection."""
        try:
            found = await self._database.list_indexes(command.step(), command.database, collection)
        except NotFound:
            return None
        for definition in [status.info.definition for status in found if status.info.definition.state != "failed"]:
            if isinstance(wanted, dict) and definition.fields == _fields_of(wanted):
                return definition
            if wanted in (definition.name, shown_name(definition)):
                return definition
        raise UnusableIndex("hint provided does not correspond to an existing index", BAD_VALUE)
