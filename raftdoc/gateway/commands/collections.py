"""The commands that create, change, rename and drop collections and views."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from bson.binary import UUID_SUBTYPE, Binary

from raftdoc.access.grants import Verb
from raftdoc.database.database import Database
from raftdoc.database.store import ensure_collection
from raftdoc.errors import Conflict, InvalidName, InvalidQuery, InvalidRequest, NotFound
from raftdoc.errors.mongo_codes import FAILED_TO_PARSE, INVALID_NAMESPACE, INVALID_OPTIONS, TYPE_MISMATCH
from raftdoc.gateway.commands.catalog import count_indexes, uuid_of
from raftdoc.gateway.commands.index_changes import INDEX_FIELDS, change_index
from raftdoc.gateway.commands.moves import CollectionMover, Namespace
from raftdoc.gateway.options.collection_options import (
    CREATE_OPTION_TYPES,
    MODIFY_OPTION_TYPES,
    parse_cap_bytes,
    parse_create_options,
    parse_modify_options,
)
from raftdoc.gateway.options.field_types import NUMBER, coerce_to_int64, wrong_value_error
from raftdoc.gateway.protocol.failures import ILLEGAL_OPERATION, MISSING_FIELD, NAMESPACE_NOT_FOUND, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import CommandSpec, MongoCommand, parse_namespace, validate_namespace
from raftdoc.gateway.request.databases import find_collection, is_ordered_by_default, write_creating_database
from raftdoc.gateway.transactions.open_transactions import TransactionRegistry
from raftdoc.query.collections.options import (
    SHARDING_OPTIONS,
    build_initial_options,
    check_options,
    collection_kind,
    keeps_insertion_order,
)
from raftdoc.statemachine.commands import encode_collection_options
from raftdoc.statemachine.outcome import CollectionInfo

NAMESPACE_EXISTS: Final = 48
UUID_MISMATCH: Final = 361


class CollectionCommands:
    def __init__(self, database: Database, transactions: TransactionRegistry, mover: CollectionMover) -> None:
        self._mover = mover
        self._database = database
        self._transactions = transactions

    def command_specs(self) -> Mapping[str, CommandSpec]:
        define = (Verb.DEFINE,)
        return {
            "create": CommandSpec(self.create, frozenset(CREATE_OPTION_TYPES), define),
            "collMod": CommandSpec(self.modify, INDEX_FIELDS.union(MODIFY_OPTION_TYPES), (Verb.ALTER,)),
            "drop": CommandSpec(self.drop, needs=define),
            "renameCollection": CommandSpec(
                self.rename, frozenset({"to", "dropTarget", "collectionUUID"}), does=define
            ),
            "convertToCapped": CommandSpec(self.convert_to_capped, frozenset({"size"}), define),
            "cloneCollectionAsCapped": CommandSpec(self.clone_as_capped, frozenset({"toCollection", "size"}), define),
        }

    async def create(self, command: MongoCommand) -> Body:
        collection = command.collection_name()
        options = parse_create_options(command.body, self._database.wall_ms())
        with _translate_option_errors():
            check_options(options)
            wanted = build_initial_options(options)
        found = await find_collection(self._database, command.request, command.database, collection)
        if (transaction := self._transactions.get_for_running_command(command)) is not None:
            # Safety: defer the create to the commit even if the collection exists now. Another client may drop it, and
            # no commit check would notice.
            self._transactions.defer_to_commit(transaction, self.create, command)
            if found is None:
                initial = build_initial_options(_add_default_order(command, collection, options))
                transaction.keeps_order[collection] = keeps_insertion_order(initial)
                return {"ok": 1.0}
        if found is None and await create_collection(self._database, command, collection, options):
            await create_time_series_index(self._database, command, collection, options.get("time_series", {}))
        elif found is None or not _has_options(found, wanted, is_order_given="insertion_order" in options):
            raise CommandRefused(f"Collection {command.namespace(collection)} already exists.", NAMESPACE_EXISTS)
        return {"ok": 1.0}

    async def modify(self, command: MongoCommand) -> Body:
        """Change the options of a collection or of an index. An empty validator removes the current one."""
        collection = command.collection_name()
        found = await find_collection(self._database, command.request, command.database, collection)
        if found is None:
            raise _namespace_not_found_error(command, collection)
        changes = parse_modify_options(command.body, found.options, self._database.wall_ms())
        if "view_on" in found.options and command.body.get("index") is not None:
            raise CommandRefused("a view has no indexes", INVALID_OPTIONS)
        with _translate_option_errors():
            check_options(changes)
        answer = {**await change_index(self._database, command, collection), "ok": 1.0}
        if command.body.get("index") is not None and not changes:
            return answer
        try:
            with _translate_option_errors():
                await self._database.set_collection_options(command.request, command.database, collection, changes)
        except NotFound as error:
            # If the change was applied, another client has since dropped or renamed the collection. That is not an
            # error.
            if error.outcome != "applied":
                raise _namespace_not_found_error(command, collection) from None
        return answer

    async def drop(self, command: MongoCommand) -> Body:
        collection = command.collection_name()
        index_count = await count_indexes(self._database, command, collection) or 1
        try:
            await self._database.drop_collection(command.request, command.database, collection)
        except NotFound:
            return {"ok": 1.0}
        return {"nIndexesWas": index_count, "ns": command.namespace(collection), "ok": 1.0}

    async def rename(self, command: MongoCommand) -> Body:
        """Rename a collection. The command is sent to `admin`, and both names include the database."""
        (database, collection), (other, to) = (
            parse_namespace(_require_string(command, name)) for name in (command.name, "to")
        )
        command.to = f"{other}.{to}"
        drop_target = command.body.get("dropTarget", False)
        if drop_target is None:
            raise CommandRefused("dropTarget must be true, false or a UUID, not null", TYPE_MISMATCH)
        await self._database.check_not_restoring(command.request, database)
        await self._check_uuid(command, database, collection, command.body.get("collectionUUID"))
        await self._check_uuid(command, other, to, None if isinstance(drop_target, bool) else drop_target)
        if (other, to) == (database, collection) or to.startswith("system.") or collection.startswith("system."):
            raise CommandRefused(f"{collection} cannot be renamed to {to}", ILLEGAL_OPERATION)
        with _translate_rename_errors(f"Source collection {database}.{collection} does not exist"):
            if other == database:
                await self._database.rename_collection(
                    command.request, database, collection, to, drop_target=bool(drop_target)
                )
            else:
                source, target = Namespace(database, collection), Namespace(other, to)
                await self._mover.move(command, source, target, drop_target=bool(drop_target))
        return {"ok": 1.0}

    async def _check_uuid(self, command: MongoCommand, database: str, collection: str, uuid: object) -> None:
        """Reject the command if `uuid` is given and is not the UUID of the named collection."""
        if uuid is None:
            return
        if not isinstance(uuid, Binary) or uuid.subtype != UUID_SUBTYPE:
            raise wrong_value_error("a collection", "named by a UUID here", uuid, TYPE_MISMATCH)
        found = await find_collection(self._database, command.request, database, collection)
        if found is None or uuid_of(found) != uuid:
            raise CommandRefused(f"{database}.{collection} does not have this UUID", UUID_MISMATCH)

    async def convert_to_capped(self, command: MongoCommand) -> Body:
        collection = command.collection_name()
        return await self._copy_capped(command, collection, collection)

    async def clone_as_capped(self, command: MongoCommand) -> Body:
        for name in (command.name, "toCollection"):
            if not isinstance(value := command.body.get(name), str):
                raise wrong_value_error(name, "a string", value, TYPE_MISMATCH)
        collection, to = command.collection_name(), validate_namespace(command.database, command.body["toCollection"])
        command.to = command.namespace(to)
        if (
            to == collection
            and await find_collection(self._database, command.request, command.database, to) is not None
        ):
            raise CommandRefused(f"Collection {command.to} already exists.", NAMESPACE_EXISTS)
        return await self._copy_capped(command, collection, to)

    async def _copy_capped(self, command: MongoCommand, collection: str, to: str) -> Body:
        size = command.body.get("size")
        if not NUMBER.accepts(size) or coerce_to_int64(size) < 1:
            raise wrong_value_error("size", "a number of 1 or more", size, INVALID_OPTIONS)
        bytes_max = parse_cap_bytes(size, "size")
        with _translate_rename_errors(f"Source collection {command.namespace(collection)} does not exist"):
            await self._database.copy_capped(command.request, command.database, collection, to, bytes_max)
        return {"ok": 1.0}


async def create_collection(
    database: Database, command: MongoCommand, collection: str, options: dict[str, object]
) -> bool:
    """Create a collection. If its database does not exist, create that first.

    Return False if another client concurrently created the collection with different options.
    """
    options = _add_default_order(command, collection, options)
    return await write_creating_database(
        database,
        command,
        lambda: ensure_collection(database, command.build_step_request(), command.database, collection, options),
    )


async def create_time_series_index(
    database: Database, command: MongoCommand, collection: str, series: Mapping[str, str]
) -> None:
    """Create the index that MongoDB gives a new time series."""
    if "meta_field" in series:
        index: dict[str, object] = {"fields": {series["meta_field"]: 1, series["time_field"]: 1}}
        await database.create_index(command.build_step_request(), command.database, collection, index)


def _add_default_order(command: MongoCommand, collection: str, options: dict[str, object]) -> dict[str, object]:
    is_default = is_ordered_by_default(command, collection) and collection_kind(options) in (None, "time_series")
    return {"insertion_order": True} | options if is_default and "shard_key" not in options else options


def _has_options(found: CollectionInfo, wanted: Mapping[str, Any], *, is_order_given: bool) -> bool:
    """Return whether a collection has the options that a driver asks for."""
    ignored = (*SHARDING_OPTIONS, "sorted_meta", *(() if is_order_given else ("insertion_order",)))
    # Compare encodings: as dicts, a schema containing 1 would equal one containing true.
    has, wants = (
        encode_collection_options({name: value for name, value in options.items() if name not in ignored})
        for options in (found.options, wanted)
    )
    return has == wants


def _namespace_not_found_error(command: MongoCommand, collection: str) -> CommandRefused:
    return CommandRefused(f"ns does not exist: {command.namespace(collection)}", NAMESPACE_NOT_FOUND)


def _require_string(command: MongoCommand, name: str) -> str:
    value = command.body.get(name)
    if not isinstance(value, str):
        detail = "renameCollection and to must be strings: a database, a dot, a collection"
        raise CommandRefused(detail, MISSING_FIELD if value is None else TYPE_MISMATCH)
    return value


@contextmanager
def _translate_option_errors() -> Iterator[None]:
    """Translate errors in collection options to MongoDB error codes, unless they already have one."""
    try:
        yield
    except InvalidName as error:
        raise CommandRefused(f"Invalid namespace: {error.detail}", INVALID_NAMESPACE) from None
    except InvalidRequest as error:
        if isinstance(error, InvalidQuery) or error.code not in (InvalidRequest.code, "unknown_option"):
            raise
        code = FAILED_TO_PARSE if (error.pointer or "").startswith("/schema") else INVALID_OPTIONS
        refusal = CommandRefused(error.detail, code)
        refusal.pointer = error.pointer
        raise refusal from None


@contextmanager
def _translate_rename_errors(missing: str) -> Iterator[None]:
    """Translate the errors of a command that renames or copies a collection.

    `missing` is the error message to use if the source collection does not exist.
    """
    try:
        yield
    except NotFound as error:
        # If the command was applied, another client has since dropped or renamed the new collection. That is not an
        # error.
        if error.outcome != "applied":
            raise CommandRefused(missing, NAMESPACE_NOT_FOUND) from None
    except Conflict as error:
        if error.code != Conflict.code:
            # The conflict is not about the target name.
            raise
        raise CommandRefused(f"target namespace exists: {error.detail}", NAMESPACE_EXISTS) from None
