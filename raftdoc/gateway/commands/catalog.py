"""The commands on databases and collections."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from bson.int64 import Int64

from raftdoc.access.grants import Verb
from raftdoc.database.database import Database
from raftdoc.database.store import ensure_collection
from raftdoc.document import JsonValue
from raftdoc.errors import (
    NOT_NOW,
    Conflict,
    NotFound,
)
from raftdoc.errors.mongo_codes import BAD_VALUE, INVALID_OPTIONS, TYPE_MISMATCH
from raftdoc.gateway.codec.values import bson_of, json_of
from raftdoc.gateway.commands.index_changes import INDEX_FIELDS, change_index
from raftdoc.gateway.monitoring.collection_stats import collection_stats
from raftdoc.gateway.protocol.failures import (
    ILLEGAL_OPERATION,
    NAMESPACE_NOT_FOUND,
    CommandRefused,
)
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import Command, Row, checked_namespace, parse_namespace, shown_bson
from raftdoc.gateway.request.databases import in_database
from raftdoc.gateway.transactions.open_transactions import Transactions
from raftdoc.limits import NS_PER_S
from raftdoc.node.replica import FULL_AND_BEHIND
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.indexes.definition import ID_INDEX_NAME
from raftdoc.query.plans.inline_cost import is_brief
from raftdoc.query.spec_size import SHORT
from raftdoc.query.validation.rules import REFUSE, WARN
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Consistency
from raftdoc.statemachine.commands import encode_options

NAMESPACE_EXISTS: Final = 48
SIZED_AT_ONCE: Final = 64
"""How many databases are asked for their sizes concurrently."""
SIZE_READS: Final[tuple[Consistency, ...]] = ("linearizable", "stale")
SIZE_PATIENCE_NS: Final = NS_PER_S
"""The timeout of each of these reads: a database without a leader must not hide the others."""

SCHEMA_OPTIONS: Final = frozenset({"validator", "validationLevel", "validationAction"})
ACTIONS: Final = {"error": REFUSE, "warn": WARN}
"""The values of `validationAction`, and raftdoc's names for them."""
ID_INDEX: Final[Body] = {"v": 2, "key": {"_id": 1}, "name": ID_INDEX_NAME}
"""The order of the documents themselves: clients expect to see it among the indexes."""


class Catalog:
    """Lists, creates, changes and drops databases and collections."""

    def __init__(self, database: Database, transactions: Transactions) -> None:
        self._database = database
        self._transactions = transactions

    def rows(self) -> Mapping[str, Row]:
        read, schema = (Verb.READ,), (Verb.SCHEMA,)
        stats = Row(self.database_stats, frozenset({"scale"}), read, is_of_database=True)
        return {
            "listDatabases": Row(self.list_databases, frozenset({"nameOnly", "filter"})),
            "dropDatabase": Row(self.drop_database, needs=schema, is_of_database=True),
            "listCollections": Row(self.list_collections, frozenset({"filter", "nameOnly", "cursor"})),
            "create": Row(self.create, SCHEMA_OPTIONS, schema),
            "collMod": Row(self.modify, SCHEMA_OPTIONS | INDEX_FIELDS, schema),
            "drop": Row(self.drop, needs=schema),
            "renameCollection": Row(self.rename, frozenset({"to", "dropTarget"}), does=schema),
            "dbStats": stats,
            "dbstats": stats,
            "collStats": Row(self.collection_stats, frozenset({"scale"}), read),
            "collstats": Row(self.collection_stats, frozenset({"scale"}), read),
        }

    # Databases ------------------------------------------------------------------------------------

    async def list_databases(self, command: Command) -> Body:
        matches = _filter(command.json("filter"), self._database)
        names = sorted(info.name for info in await self._database.databases(command.request))
        if command.flag("nameOnly"):
            return {"databases": [{"name": name} for name in names if await matches({"name": name})], "ok": 1.0}
        shown: list[Body] = []
        for start in range(0, len(names), SIZED_AT_ONCE):
            some = await fan_out(self._with_size(command, name) for name in names[start : start + SIZED_AT_ONCE])
            shown += [each for each in some if each is not None and await matches(each)]
        total = sum(each["sizeOnDisk"] for each in shown)
        return {"databases": shown, "totalSize": Int64(total), "totalSizeMb": Int64(total >> 20), "ok": 1.0}

    async def _with_size(self, command: Command, name: str) -> Body | None:
        """Return the entry of a database, or None if it was dropped meanwhile.

        Without a leader, its size is the one that a replica has, or 0 if no replica answers. It is not reported as
        empty then, because a program may drop such a database.
        """
        for consistency in SIZE_READS:
            request = command.step()
            request.consistency = consistency
            request.deadline_ns = min(request.deadline_ns, self._database.now_ns() + SIZE_PATIENCE_NS)
            try:
                size = sum(info.document_bytes for info in await self._database.collections(request, name))
            except NotFound:
                return None
            except NOT_NOW as error:
                # The size at a full node stays old, and another node knows the true one.
                if request.deadline_ns == command.request.deadline_ns or error.detail == FULL_AND_BEHIND:
                    raise
                continue
            return {"name": name, "sizeOnDisk": Int64(size), "empty": not size and consistency != "stale"}
        return {"name": name, "sizeOnDisk": Int64(0), "empty": False}

    async def drop_database(self, command: Command) -> Body:
        checked_namespace(command.database)
        # Safety: `drop` takes a name here, so the caller may mean another database.
        if (value := command.body[command.name]) != 1:
            detail = f"dropDatabase must be 1, not {shown_bson(value)}: it drops the database that it is sent to"
            raise CommandRefused(detail, BAD_VALUE)
        try:
            await self._database.drop_database(command.request, command.database)
        except NotFound:
            return {"ok": 1.0}
        return {"dropped": command.database, "ok": 1.0}

    async def database_stats(self, command: Command) -> Body:
        scale = command.integer("scale", 1) or 1
        infos = await self._collections(command)
        count, size = sum(info.document_count for info in infos), sum(info.document_bytes for info in infos)
        return {
            "db": command.database,
            "collections": len(infos),
            "views": 0,
            "objects": Int64(count),
            "avgObjSize": size / count if count else 0.0,
            "dataSize": size / scale,
            "storageSize": size / scale,
            "ok": 1.0,
        }

    # Collections ----------------------------------------------------------------------------------

    async def _collections(self, command: Command, only: str | None = None) -> list[Any]:
        try:
            return await self._database.collections(command.request, command.database, only)
        except NotFound:
            return []

    async def list_collections(self, command: Command) -> Body:
        checked_namespace(command.database)
        _check_listing(command)
        wanted = command.json("filter")
        matches = _filter(wanted, self._database)
        # Drivers ask for a name before they create it, and a database can have thousands of others.
        name = wanted.get("name") if isinstance(wanted, dict) else None
        documents = []
        for info in await self._collections(command, name if isinstance(name, str) else None):
            shown: Body = {"name": info.name, "type": "collection"}
            options = bson_of(_shown_options(info.options))
            whole = {**shown, "options": options, "info": {"readOnly": False}, "idIndex": ID_INDEX}
            if await matches(whole):
                documents.append(shown if command.flag("nameOnly") else whole)
        return in_one_batch(documents, command.namespace("$cmd.listCollections"))

    async def create(self, command: Command) -> Body:
        collection = command.collection()
        options = _schema_options(command)
        found = next(iter(await self._collections(command, collection)), None)
        if (transaction := self._transactions.around(command)) is not None:
            # Safety: another client may drop a collection that exists now, and no check would notice.
            self._transactions.make_later(transaction, self.create, command)
        if found is None and (
            transaction is not None or await create_collection(self._database, command, collection, options)
        ):
            return {"ok": 1.0}
        wanted = _shown_options({"on_violation": REFUSE, **options})
        # Compare the stored form: the order of names does not count, and a schema for 1 differs from one for true.
        if found is None or encode_options(_shown_options(found.options)) != encode_options(wanted):
            raise CommandRefused(f"Collection {command.namespace(collection)} already exists.", NAMESPACE_EXISTS)
        return {"ok": 1.0}

    async def modify(self, command: Command) -> Body:
        """Change the schema of a collection, or an index. An empty validator removes the schema."""
        collection, options = command.collection(), _schema_options(command)
        if command.body.get("validator") == {}:
            # Without a schema, the validation action has no meaning.
            options = {"schema": None}
        answer = {**await change_index(self._database, command, collection), "ok": 1.0}
        if command.body.get("index") is not None and not options:
            return answer
        try:
            await self._database.set_collection(command.request, command.database, collection, options)
        except NotFound as error:
            if error.outcome == "applied":
                # The schema was set, and somebody else has dropped or renamed the collection since then.
                return answer
            raise CommandRefused(f"ns does not exist: {command.namespace(collection)}", NAMESPACE_NOT_FOUND) from None
        return answer

    async def drop(self, command: Command) -> Body:
        collection = command.collection()
        try:
            await self._database.drop_collection(command.request, command.database, collection)
        except NotFound:
            return {"ok": 1.0}
        return {"nIndexesWas": 1, "ns": command.namespace(collection), "ok": 1.0}

    async def rename(self, command: Command) -> Body:
        """Rename a collection. The command is sent to `admin`, and has the names with their databases."""
        named = [command.body.get(name) for name in (command.name, "to")]
        names = [parse_namespace(name) for name in named if isinstance(name, str)]
        if len(names) < len(named):
            raise CommandRefused(
                "renameCollection and to must be strings: a database, a dot, a collection", TYPE_MISMATCH
            )
        (database, collection), (other, to) = names
        command.to = f"{other}.{to}"
        if database != other:
            detail = (
                f"a collection cannot be renamed from {database} to {other}, as that would copy it during writes: "
                'copy it with {$out: {db: "...", coll: "..."}}, and drop it when no client writes to it any more'
            )
            raise CommandRefused(detail, ILLEGAL_OPERATION)
        await self._database.refuse_unfinished(command.request, database)
        drops_target = command.flag("dropTarget")
        try:
            await self._database.rename_collection(command.request, database, collection, to, drop_target=drops_target)
        except NotFound as error:
            if error.outcome == "applied":
                # It was renamed, and somebody else has dropped or renamed it since then.
                return {"ok": 1.0}
            raise CommandRefused(f"Source collection {named[0]} does not exist", NAMESPACE_NOT_FOUND) from None
        except Conflict as error:
            if error.code != Conflict.code:
                # Something else than the new name is in the way.
                raise
            raise CommandRefused(f"target namespace exists: {error.detail}", NAMESPACE_EXISTS) from None
        return {"ok": 1.0}

    async def collection_stats(self, command: Command) -> Body:
        collection = command.collection()
        asked = {"storageStats": {"scale": command.body.get("scale")}}
        stats = await collection_stats(self._database, command, collection, asked)
        return {"ns": stats["ns"], **stats["storageStats"], "ok": 1.0}


async def create_collection(database: Database, command: Command, collection: str, options: dict[str, object]) -> bool:
    """Create a collection. If its database does not exist, create that first.

    Return False if another client has created it meanwhile, with other options.
    """
    return await in_database(
        database,
        command,
        lambda: ensure_collection(database, command.step(), command.database, collection, options),
    )


def _schema_options(command: Command) -> dict[str, object]:
    """Return the schema options of a command under raftdoc's names.

    Raises:
        CommandRefused: an option is not valid or not supported.
    """
    level, action = command.body.get("validationLevel", "strict"), command.body.get("validationAction")
    # Migrations remove a validator in this way. Without one, all levels mean the same.
    is_removal = command.body.get("validator") == {} and level in ("off", "moderate")
    if level != "strict" and not is_removal:
        raise CommandRefused(f"validationLevel can only be strict, not {shown_bson(level)}", INVALID_OPTIONS)
    if action is not None and action not in [*ACTIONS]:
        raise CommandRefused(f"validationAction must be error or warn, not {shown_bson(action)}", BAD_VALUE)
    options: dict[str, object] = {}
    validator = command.json("validator")
    if validator is not None and not isinstance(validator, dict):
        raise CommandRefused(f"validator must be an object, not {shown_bson(validator)}", TYPE_MISMATCH)
    if action == "warn" and not validator and command.name == "create":
        raise CommandRefused("validationAction: warn needs a validator, which collMod can set with it", INVALID_OPTIONS)
    if action is not None and (validator or command.name == "collMod"):
        options["on_violation"] = ACTIONS[action]
    if validator:
        if validator.keys() != {"$jsonSchema"}:
            raise CommandRefused("a validator can only have a $jsonSchema", INVALID_OPTIONS)
        # HTTP can set the schema `true`, so a dump can have it.
        if not isinstance(schema := validator["$jsonSchema"], dict) and schema is not True:
            raise CommandRefused(f"$jsonSchema must be an object, not {shown_bson(schema)}", TYPE_MISMATCH)
        options["schema"] = schema
    return options


def _shown_options(options: Mapping[str, Any]) -> Body:
    if not options.get("schema"):
        return {}
    action = next(name for name, own in ACTIONS.items() if own == options["on_violation"])
    return {"validator": {"$jsonSchema": options["schema"]}, "validationLevel": "strict", "validationAction": action}


def in_one_batch(documents: list[Any], namespace: str) -> Body:
    return {"cursor": {"firstBatch": documents, "id": Int64(0), "ns": namespace}, "ok": 1.0}


def _check_listing(command: Command) -> None:
    """Refuse to list a database, or one collection by its name, if the caller has no right there.

    Tools take an empty list for proof that there is nothing to copy.

    Raises:
        AccessDenied: the same whether the namespace exists or not.
    """
    caller, wanted = command.request.caller, command.body.get("filter")
    name = wanted.get("name") if isinstance(wanted, dict) else None
    collection = name if isinstance(name, str) else None
    if caller is not None and not caller.rights.sees(command.database, collection):
        namespace = command.database if collection is None else command.namespace(collection)
        raise caller.rights.refusal(f"has no right in {namespace}")


def _filter(wanted: JsonValue, database: Database) -> Callable[[Body], Awaitable[bool]]:
    """Return the function that tells whether a description matches the filter of a command."""
    parsed = parse_filter(wanted, "/filter", limits=SHORT).checked() if wanted else None
    is_short = is_brief(wanted)

    async def matches(shown: Body) -> bool:
        # A pattern may backtrack, which must not hold the event loop.
        return parsed is None or await database.aside_if_large(0, parsed.matches, json_of(shown), is_brief=is_short)

    return matches
