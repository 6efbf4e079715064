"""createSearchIndexes, updateSearchIndex, dropSearchIndex and `$listSearchIndexes`.

As in Atlas, these commands return without waiting for the build, and the ordinary index commands do not see search
indexes. Unlike in Atlas, a search waits until its index contains every document.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from raftdoc.access.grants import Verb
from raftdoc.database.database import Database
from raftdoc.database.descriptions import IndexStatus
from raftdoc.errors import NotFound, format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.gateway.options.search_indexes import (
    SEARCH_INDEX_TYPES,
    check_and_copy_fields,
    parse_search_index_model,
    search_type_of,
)
from raftdoc.gateway.protocol.failures import (
    INDEX_NOT_FOUND,
    NAMESPACE_NOT_FOUND,
    NOT_SUPPORTED_IN_TRANSACTION,
    CommandRefused,
    report_conflict_as,
)
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import CommandSpec, MongoCommand
from raftdoc.query.expressions.calendar import tagged_date
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.search_indexes.view import DELTA_DOCUMENTS_MAX

LIST_STAGE: Final = "$listSearchIndexes"
INDEX_ALREADY_EXISTS: Final = 68


class SearchIndexCommands:
    def __init__(self, database: Database) -> None:
        self._database = database

    def command_specs(self) -> Mapping[str, CommandSpec]:
        define = (Verb.DEFINE,)
        return {
            "createSearchIndexes": CommandSpec(self.create, frozenset({"indexes"}), define),
            "updateSearchIndex": CommandSpec(self.update, frozenset({"id", "name", "definition"}), define),
            "dropSearchIndex": CommandSpec(self.drop, frozenset({"id", "name"}), define),
        }

    async def create(self, command: MongoCommand) -> Body:
        command.get_list("indexes")
        models: Any = command.get_json("indexes")
        specifications = [*map(parse_search_index_model, models)]
        await self._list_existing(command)
        with report_conflict_as(INDEX_ALREADY_EXISTS):
            made = await self._database.create_indexes(
                command.build_step_request(), command.database, command.collection_name(), specifications
            )
        return {"indexesCreated": [*map(_id_and_name_of, made.indexes)], "ok": 1.0}

    async def update(self, command: MongoCommand) -> Body:
        index = await self._find_requested_index(command)
        changes = SEARCH_INDEX_TYPES[search_type_of(index)].specification_of(command.get_json("definition"))
        await self._database.change_index(
            command.build_step_request(), command.database, command.collection_name(), index.name, changes
        )
        return {"ok": 1.0}

    async def drop(self, command: MongoCommand) -> Body:
        index = await self._find_requested_index(command)
        # Safety: pass the fields, so that this cannot drop an ordinary index that has taken the name in the meantime.
        await self._database.drop_index(
            command.build_step_request(), command.database, command.collection_name(), index.name, index.fields
        )
        return {"ok": 1.0}

    async def _list_existing(self, command: MongoCommand) -> list[IndexStatus]:
        """Return the collection's search indexes.

        Raises CommandRefused if the collection does not exist, or if the command is in a transaction.
        """
        if command.is_in_transaction:
            raise CommandRefused(
                f"{command.name} cannot be in a multi-document transaction.", NOT_SUPPORTED_IN_TRANSACTION
            )
        try:
            return await _get_search_indexes(self._database, command, command.collection_name())
        except NotFound:
            detail = f"Collection '{command.namespace(command.collection_name())}' does not exist."
            raise CommandRefused(detail, NAMESPACE_NOT_FOUND) from None

    async def _find_requested_index(self, command: MongoCommand) -> IndexDefinition:
        wanted = {member: command.get_json(member) for member in ("id", "name") if member in command.body}
        if len(wanted) != 1:
            raise CommandRefused(f"{command.name} needs either a name or an id", BAD_VALUE)
        for status in await self._list_existing(command):
            if wanted.items() <= _id_and_name_of(status).items():
                return status.info.definition
        raise CommandRefused(f"there is no search index {format_for_message(*wanted.values())}", INDEX_NOT_FOUND)


async def list_search_indexes(database: Database, command: MongoCommand, collection: str, asked: Any) -> list[Body]:
    """Return the output of `$listSearchIndexes` as JSON. Raises CommandRefused for an invalid option."""
    wanted = check_and_copy_fields(asked, LIST_STAGE, (), ("id", "name"))
    try:
        found = await _get_search_indexes(database, command, collection)
    except NotFound:
        return []
    return [_format_search_index(status) for status in found if wanted.items() <= _id_and_name_of(status).items()]


async def _get_search_indexes(database: Database, command: MongoCommand, collection: str) -> list[IndexStatus]:
    found = await database.list_indexes(command.build_step_request(), command.database, collection)
    return [status for status in found if status.info.definition.is_atlas_search]


def _id_and_name_of(status: IndexStatus) -> dict[str, str]:
    """Return an index's id and name. The id is derived from the name, so it survives updates and restores."""
    name = status.info.definition.name
    return {"id": name.encode().hex(), "name": name}


def _format_search_index(status: IndexStatus) -> Body:
    index, derived = status.info.definition, status.derived
    is_ready = index.state == "ready" and derived is not None and derived.lag <= DELTA_DOCUMENTS_MAX
    failure = "" if derived is None else derived.failure
    return {
        **_id_and_name_of(status),
        "type": search_type_of(index),
        "status": "FAILED" if failure else "READY" if is_ready else "BUILDING",
        "queryable": is_ready and not failure,
        **({"message": failure} if failure else {}),
        "latestDefinitionVersion": {"createdAt": tagged_date(status.info.created_ms, "")},
        "latestDefinition": SEARCH_INDEX_TYPES[search_type_of(index)].definition_of(index),
    }
