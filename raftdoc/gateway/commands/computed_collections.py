"""find, count and aggregate on collections that are computed on request: `system.profile`, and those of `config`.

Each command runs as a pipeline over the computed documents.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import orjson

from raftdoc.access.grants import Verb
from raftdoc.database.database import Database
from raftdoc.gateway.codec.converter import BsonBatchConverter
from raftdoc.gateway.codec.values import bson_to_json
from raftdoc.gateway.commands.batches import CursorDependencies, open_pipeline_cursor
from raftdoc.gateway.monitoring.profiler import ENTRIES_MAX
from raftdoc.gateway.protocol.failures import NOT_SUPPORTED, NOT_SUPPORTED_IN_TRANSACTION, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.reads.cursors import CursorRegistry
from raftdoc.gateway.reads.without_input import run_on_documents
from raftdoc.gateway.request.command import CommandSpec, MongoCommand
from raftdoc.gateway.request.databases import find_collection
from raftdoc.gateway.topology.sharded_cluster import EmulatedShardedCluster
from raftdoc.node.parser import InputParser
from raftdoc.query.pipeline_specs import has_write_stage
from raftdoc.query.reads.answers import FindResult
from raftdoc.query.sort import NATURAL
from raftdoc.routing.fast_path import MaybeAwaitable, maybe_await


class ComputedCollectionReads:
    def __init__(
        self,
        database: Database,
        list_documents: Callable[[MongoCommand], MaybeAwaitable[list[Any]]],
        cursors: CursorRegistry,
        parser: InputParser,
    ) -> None:
        """`list_documents` returns the documents of a command's collection, as JSON."""
        self._database = database
        self._list_documents = list_documents
        self._sources = CursorDependencies(database, BsonBatchConverter(parser), cursors)

    def command_specs(self) -> Mapping[str, CommandSpec]:
        """Return the command specs that replace the usual ones for a computed collection."""
        monitor, page = (Verb.MONITOR,), frozenset({"skip", "limit"})
        return {
            "find": CommandSpec(
                self.find, page | {"filter", "sort", "projection", "batchSize", "singleBatch"}, monitor
            ),
            "count": CommandSpec(self.count, page | {"query"}, monitor),
            "aggregate": CommandSpec(self.aggregate, frozenset({"pipeline", "cursor"}), monitor),
        }

    async def find(self, command: MongoCommand) -> Body:
        sort = command.get_json("sort")
        is_natural = sort in ({NATURAL: 1}, {NATURAL: -1})
        stages = _build_stages(
            command, command.get_json("filter"), None if is_natural else sort, command.get_json("projection")
        )
        found = await self._run_pipeline(command, stages, is_reversed=sort == {NATURAL: -1})
        return await open_pipeline_cursor(self._sources, command, command.collection_name(), found, ENTRIES_MAX)

    async def count(self, command: MongoCommand) -> Body:
        found = await self._run_pipeline(
            command, [*_build_stages(command, command.get_json("query"), None, None), {"$count": "n"}]
        )
        return {"n": sum(orjson.loads(text)["n"] for text in found.documents), "ok": 1.0}

    async def aggregate(self, command: MongoCommand) -> Body:
        command.get_list("pipeline")
        stages: Any = command.get_json("pipeline")
        if has_write_stage(stages):
            raise CommandRefused(
                f"a pipeline over {command.collection_name()} cannot have $out or $merge", NOT_SUPPORTED
            )
        found = await self._run_pipeline(command, stages)
        return await open_pipeline_cursor(self._sources, command, command.collection_name(), found, ENTRIES_MAX)

    async def _run_pipeline(self, command: MongoCommand, stages: list[Any], *, is_reversed: bool = False) -> FindResult:
        if command.is_in_transaction:
            raise CommandRefused(
                f"{command.collection_name()} cannot be read in a multi-document transaction.",
                NOT_SUPPORTED_IN_TRANSACTION,
            )
        entries = (await maybe_await(self._list_documents(command)))[:: -1 if is_reversed else 1]
        return await run_on_documents(self._database, command, entries, stages)


class ClusterCollectionReads:
    """Serves the collections that describe the cluster, to users with the `monitor` right.

    `config` and `local` are valid names for a user's database. So a stored collection takes precedence over the
    computed one, and other users and transactions see only stored collections.
    """

    def __init__(
        self, database: Database, cluster: EmulatedShardedCluster, cursors: CursorRegistry, parser: InputParser
    ) -> None:
        self._database = database
        self._collections = cluster.collections
        self._computed = ComputedCollectionReads(database, self._list_documents, cursors, parser).command_specs()

    def command_specs(self, usual: Mapping[str, CommandSpec]) -> Mapping[str, CommandSpec]:
        """Return the command specs that replace the `usual` ones if `is_target` is true."""
        return {
            name: replace(usual[name], handle=partial(self._read, usual[name]), needs=(), does=usual[name].needs)
            for name in self._computed
        }

    def is_target(self, command: MongoCommand) -> bool:
        named = command.body[command.name]
        return isinstance(named, str) and command.namespace(named) in self._collections

    async def _read(self, usual: CommandSpec, command: MongoCommand) -> Body:
        collection, caller = command.collection_name(), command.request.caller
        may_monitor = caller is None or caller.rights.is_allowed(Verb.MONITOR)
        if may_monitor and not command.is_in_transaction:
            stored = await find_collection(self._database, command.build_step_request(), command.database, collection)
            if stored is None:
                return await maybe_await(self._computed[command.name].handle(command))
        command.require_right(Verb.READ, collection)
        return await maybe_await(usual.handle(command))

    async def _list_documents(self, command: MongoCommand) -> list[Any]:
        documents = await self._collections[command.namespace(command.collection_name())](command)
        return [*map(bson_to_json, documents)]


def _build_stages(command: MongoCommand, filter_: object, sort: object, projection: object) -> list[Any]:
    stages = {
        "$match": filter_,
        "$sort": sort,
        "$skip": command.get_integer("skip", 0),
        "$limit": command.get_integer("limit", 0),
        "$project": projection,
    }
    return [{name: value} for name, value in stages.items() if value]
